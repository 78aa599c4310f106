//! The checks of `open`, and the creation of files without a name.
//!
//! Source: open(2), memfd_create(2).

use crate::abi::Errno;
use crate::context::Context;
use crate::fs::FileSystem;
use crate::fs::contents::FileContents;
use crate::fs::file::{FileKind, O_ACCMODE, O_RDWR, O_WRONLY, is_writable};
use crate::fs::mount::INTERNAL_MOUNT;
use crate::fs::path::PathLookup;
use crate::fs::permission::{MODE_BITS, Permissions};
use crate::fs::vfs::{FIRST_MINOR, InodeData, S_IFREG};
use crate::fs::volume::id_of;
use crate::ids::FileId;
use crate::node::{Node, ProcNode, ProcessFile};
use crate::task::Tasks;
use alloc::format;
use linux_raw_sys::general::{O_CREAT, O_DIRECTORY, O_EXCL, O_LARGEFILE, O_NOATIME, O_PATH, O_TRUNC, R_OK, W_OK};

/// The flags of the new open file, the mode of its inode, and whether `linkat` may name it.
pub(crate) struct TmpfileOptions {
    pub(crate) flags: u32,
    pub(crate) mode: u32,
    pub(crate) may_link: bool,
}

impl FileSystem {
    /// Returns the node to open and whether it is new, after checking that the process may open it with `flags`.
    pub(crate) fn find_or_create(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        pid: u32,
        lookup: &PathLookup,
        flags: u32,
        mode: u32,
    ) -> Result<(Node, bool), Errno> {
        let node = match lookup.node {
            _ if flags & O_CREAT != 0 && lookup.must_be_directory && !lookup.name.is_empty() => {
                return Err(Errno::EISDIR);
            }
            Some(_) if flags & (O_CREAT | O_EXCL) == O_CREAT | O_EXCL => return Err(Errno::EEXIST),
            Some(node) => node,
            None if flags & O_CREAT == 0 => return Err(Errno::ENOENT),
            None => {
                let data = InodeData::File(FileContents::default());
                let ino = self.create_file(context, tasks, pid, lookup, S_IFREG | mode & MODE_BITS, data)?;
                let Node::File(_, mount) = lookup.parent else { return Err(Errno::EPERM) };
                return Ok((Node::File(ino, mount), true));
            }
        };
        match self.is_directory(node) {
            false if flags & O_DIRECTORY != 0 || lookup.must_be_directory => return Err(Errno::ENOTDIR),
            true if flags & (O_ACCMODE | O_CREAT | O_TRUNC) != 0 => return Err(Errno::EISDIR),
            _ if flags & O_PATH == 0 => self.check_open(context, tasks, pid, node, flags)?,
            _ => {}
        }
        Ok((node, false))
    }

    fn check_open(&self, context: &Context, tasks: &Tasks, pid: u32, node: Node, flags: u32) -> Result<(), Errno> {
        let read = if flags & O_ACCMODE == O_WRONLY { 0 } else { R_OK };
        let write = if flags & (O_ACCMODE | O_TRUNC) == 0 { 0 } else { W_OK };
        // A thread may rename its siblings even if the files of its process belong to root.
        if let Node::Proc(at @ ProcNode::ProcessFile(subject, file)) = node
            && (subject.pid, file) != (pid, ProcessFile::Comm)
        {
            return Permissions::from(self.proc_stat(context, tasks, at))
                .check(tasks.credentials_of(pid)?, read | write);
        }
        let Some(ino) = self.ino_of(node) else { return Ok(()) };
        // Any user may reopen the workload's console through `/dev/stdout`, regardless of the device's permissions.
        if let Node::Open(file) = node
            && self.files.get(file).is_some_and(|file| matches!(file.kind, FileKind::Terminal(_)))
        {
            return Ok(());
        }
        if write != 0 && self.vfs.get(ino)?.kind() == S_IFREG {
            self.check_writable(node)?;
        }
        self.check_permission(tasks, pid, ino, read | write)?;
        if flags & O_NOATIME != 0 {
            self.permissions(ino)?.require_owner(tasks.credentials_of(pid)?)?;
        }
        if is_writable(flags) || flags & O_TRUNC != 0 { self.check_not_executing(tasks, ino) } else { Ok(()) }
    }

    /// `O_TMPFILE`.
    pub(crate) fn open_tmpfile(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        pid: u32,
        directory: Node,
        options: TmpfileOptions,
    ) -> Result<FileId, Errno> {
        let TmpfileOptions { flags, mode, may_link } = options;
        if !self.is_directory(directory) {
            return Err(Errno::ENOTDIR);
        }
        let Some(Node::File(parent, mount)) = self.underlying_node(directory) else { return Err(Errno::EOPNOTSUPP) };
        self.check_writable(directory)?;
        let ino = self.create_inode(
            context,
            tasks,
            pid,
            parent,
            S_IFREG | mode & MODE_BITS,
            InodeData::File(FileContents::default()),
        )?;
        if may_link {
            self.vfs.linkable.insert(ino);
        }
        let path = [self.path_of(directory), format!("/#{} (deleted)", id_of(ino)).into_bytes()].concat();
        self.open_file(context, tasks, FileKind::File(ino), flags, Some(Node::File(ino, mount)), path)
            .inspect_err(|_| self.vfs.queue_if_orphaned(ino))
    }

    pub(crate) fn open_memfd(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        name: &[u8],
        allows_seals: bool,
    ) -> Result<FileId, Errno> {
        if self.vfs.is_full() {
            return Err(Errno::ENFILE);
        }
        let data = InodeData::File(FileContents::for_memfd(allows_seals));
        let ino = self.vfs.add(FIRST_MINOR, S_IFREG | 0o777, data, context.wall_clock());
        let owner = tasks.current_owner();
        let inode = self.vfs.get_mut(ino)?;
        (inode.uid, inode.gid) = owner;
        let path = [b"/memfd:", name, b" (deleted)"].concat();
        self.open_file(
            context,
            tasks,
            FileKind::File(ino),
            O_RDWR | O_LARGEFILE,
            Some(Node::File(ino, INTERNAL_MOUNT)),
            path,
        )
        .inspect_err(|_| self.vfs.queue_if_orphaned(ino))
    }
}

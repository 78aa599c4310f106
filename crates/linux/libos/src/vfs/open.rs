//! `openat` and `memfd_create`.
//!
//! A task that waits for the other end of a FIFO keeps its own end open, so that the peer can see it.

use super::contents::FileContents;
use super::proc::ProcNode;
use super::{Ino, InodeData, Node, S_IFREG};
use crate::context::{SyscallContext, SyscallResult};
use crate::errno::Errno;
use crate::file::{
    FileKind, O_ACCMODE, O_CLOEXEC, O_CREAT, O_DIRECTORY, O_EXCL, O_LARGEFILE, O_NOCTTY, O_NOFOLLOW, O_NONBLOCK,
    O_PATH, O_RDWR, O_TMPFILE, O_TRUNC, O_WRONLY, Readiness,
};
use crate::wait_queue::WaitKey;
use alloc::format;

/// Flags that affect only `open` and are not stored in the open file.
const CREATION_FLAGS: u32 = O_CREAT | O_EXCL | O_NOCTTY | O_TRUNC | O_CLOEXEC;

impl SyscallContext<'_> {
    pub(crate) fn openat(&mut self, fd: u64, path: u64, flags: u64, mode: u64) -> SyscallResult {
        let flags = flags as u32;
        if let Some(file) = self.task().opening_fifo.take() {
            return self.wait_for_fifo_peer(file, flags);
        }
        let lookup =
            self.resolve(fd, path, flags & O_NOFOLLOW == 0 && flags & (O_CREAT | O_EXCL) != O_CREAT | O_EXCL)?;
        let name = match lookup.node {
            Some(node @ Node::Open(_)) => self.os.path_of(node),
            _ => self.os.lookup_path(&lookup),
        };
        if flags & O_TMPFILE == O_TMPFILE {
            return self.open_tmpfile(lookup.existing_node()?, flags, mode as u32);
        }
        let (node, is_new) = match lookup.node {
            Some(_) if flags & (O_CREAT | O_EXCL) == O_CREAT | O_EXCL => return Err(Errno::EEXIST.into()),
            Some(node) => (node, false),
            None if flags & O_CREAT == 0 => return Err(Errno::ENOENT.into()),
            None if lookup.must_be_directory => return Err(Errno::EISDIR.into()),
            None => {
                let (directory, name) = lookup.parent_and_name()?;
                let data = InodeData::File(FileContents::default());
                (Node::File(self.create_node(directory, name, S_IFREG | mode as u32 & 0o7777, data)?), true)
            }
        };
        let is_directory = self.os.is_directory(node);
        if !is_directory && (flags & O_DIRECTORY != 0 || lookup.must_be_directory) {
            return Err(Errno::ENOTDIR.into());
        }
        if flags & O_PATH != 0 {
            let kind = if is_directory { FileKind::Directory(node) } else { FileKind::Path };
            let file = self.os.open_file(kind, O_PATH, self.underlying_node(node), name)?;
            return Ok(self.install_fd(file, flags & O_CLOEXEC != 0, 0)?);
        }
        if is_directory && (flags & (O_ACCMODE | O_CREAT | O_TRUNC) != 0) {
            return Err(Errno::EISDIR.into());
        }
        if !is_new {
            self.check_open_permission(node, flags)?;
        }
        let kind = self.open_kind(node, flags)?;
        if let (FileKind::File(ino), true) = (&kind, flags & O_TRUNC != 0 && !is_new) {
            self.os.resize_file(*ino, 0, self.backend)?;
            self.os.vfs.touch(*ino, self.os.wall_clock());
        }
        let file = self.os.open_file(kind, flags & !CREATION_FLAGS, self.underlying_node(node), name)?;
        self.wait_for_fifo_peer(file, flags)
    }

    /// Checks the permissions that the access mode and `O_TRUNC` need.
    fn check_open_permission(&mut self, node: Node, flags: u32) -> Result<(), Errno> {
        let Some(Node::File(ino)) = self.underlying_node(node) else { return Ok(()) };
        // Any user may reopen the workload's console through `/dev/stdout`, regardless of the device's permissions.
        if matches!(node, Node::Open(_)) && matches!(self.os.vfs.get(ino)?.data, InodeData::Device(_)) {
            return Ok(());
        }
        let read = if flags & O_ACCMODE != O_WRONLY { 4 } else { 0 };
        let write = if flags & (O_ACCMODE | O_TRUNC) != 0 { 2 } else { 0 };
        self.os.check_permission(self.pid, ino, read | write)
    }

    /// Resolves a `/proc/self/fd` link to its node, because the new file may outlive that descriptor.
    pub(super) fn underlying_node(&self, node: Node) -> Option<Node> {
        match node {
            Node::Open(file) => self.os.files.get(file)?.node,
            _ => Some(node),
        }
    }

    /// Installs a descriptor for `file`. For a blocking FIFO, first waits until the other end has been
    /// opened, even briefly.
    fn wait_for_fifo_peer(&mut self, file: u32, flags: u32) -> SyscallResult {
        if let Some(kind @ &(FileKind::PipeReader(id) | FileKind::PipeWriter(id))) =
            self.os.files.get(file).map(|file| &file.kind)
            && let Some(pipe) = self.os.pipes.get(id).filter(|pipe| pipe.ino.is_some() && flags & O_NONBLOCK == 0)
        {
            let (peers, peer_open_count) = match kind {
                FileKind::PipeReader(_) => (pipe.writers, pipe.open_counts[1]),
                _ => (pipe.readers, pipe.open_counts[0]),
            };
            let previous_marker = core::mem::replace(&mut self.task().progress.done, peer_open_count + 1);
            if peers == 0 && (previous_marker == 0 || previous_marker == peer_open_count + 1) {
                self.task().opening_fifo = Some(file);
                return Err(self.block_on(WaitKey::Pipe(id)));
            }
        }
        Ok(self.install_fd(file, flags & O_CLOEXEC != 0, 0)?)
    }

    fn set_owner_to_caller(&mut self, ino: Ino) -> Result<(), Errno> {
        let [_, uid, gid] = self.credentials();
        let inode = self.os.vfs.get_mut(ino)?;
        (inode.uid, inode.gid) = (uid, gid);
        Ok(())
    }

    fn open_tmpfile(&mut self, directory: Node, flags: u32, mode: u32) -> SyscallResult {
        if !self.os.is_directory(directory) {
            return Err(Errno::ENOTDIR.into());
        }
        if flags & O_ACCMODE == 0 {
            return Err(Errno::EINVAL.into());
        }
        let (now, mode) = (self.os.wall_clock(), mode & 0o7777 & !self.process().umask);
        let Node::File(directory) = directory else { return Err(Errno::EOPNOTSUPP.into()) };
        self.os.check_permission(self.pid, directory, 3)?;
        let ino =
            self.os.vfs.add_on_same_volume(directory, S_IFREG | mode, InodeData::File(FileContents::default()), now);
        self.set_owner_to_caller(ino)?;
        let name = format!("/tmp/#{ino} (deleted)").into_bytes();
        let file = self.os.open_file(
            FileKind::File(ino),
            flags & !CREATION_FLAGS & !O_TMPFILE,
            Some(Node::File(ino)),
            name,
        )?;
        Ok(self.install_fd(file, flags & O_CLOEXEC != 0, 0)?)
    }

    pub(crate) fn memfd_create(&mut self, name: u64, flags: u64) -> SyscallResult {
        if flags & !3 != 0 {
            return Err(Errno::EINVAL.into());
        }
        let name = self.read_string(name, 250)?.ok_or(Errno::EINVAL)?;
        let now = self.os.wall_clock();
        let ino = self.os.vfs.add(S_IFREG | 0o777, InodeData::File(FileContents::for_memfd(flags & 2 != 0)), now);
        self.set_owner_to_caller(ino)?;
        let name = [b"/memfd:", &name[..], b" (deleted)"].concat();
        let file = self.os.open_file(FileKind::File(ino), O_RDWR | O_LARGEFILE, Some(Node::File(ino)), name)?;
        Ok(self.install_fd(file, flags & 1 != 0, 0)?)
    }

    fn open_kind(&mut self, node: Node, flags: u32) -> Result<FileKind, Errno> {
        if self.os.is_directory(node) {
            return Ok(FileKind::Directory(node));
        }
        let ino = match node {
            Node::File(ino) => ino,
            Node::Proc(ProcNode::ProcessFile(pid, item)) => {
                return Ok(FileKind::Synthetic(self.os.render_process_file(pid, item)?));
            }
            Node::Proc(_) => return Err(Errno::ELOOP),
            Node::Open(file) => {
                // Reopen the object behind `/proc/self/fd/N`.
                let description = self.os.files.get(file).ok_or(Errno::ENOENT)?.clone();
                if let Some(node) = description.node.filter(|node| !matches!(node, Node::Open(_))) {
                    return self.open_kind(node, flags);
                }
                let (FileKind::PipeReader(pipe) | FileKind::PipeWriter(pipe) | FileKind::PipeReadWrite(pipe)) =
                    description.kind
                else {
                    return if matches!(description.kind, FileKind::Device(_)) {
                        Ok(description.kind)
                    } else {
                        Err(Errno::ENXIO)
                    };
                };
                return Ok(self.open_pipe(pipe, flags));
            }
        };
        match &mut self.os.vfs.get_mut(ino)?.data {
            InodeData::File(_) => Ok(FileKind::File(ino)),
            InodeData::Directory(_) => Ok(FileKind::Directory(node)),
            InodeData::Symlink(_) => Err(Errno::ELOOP),
            &mut InodeData::Device(device) => self.open_device(device, flags),
            InodeData::Socket => Err(Errno::ENXIO),
            InodeData::Synthetic(system_file) => {
                let system_file = *system_file;
                Ok(FileKind::Synthetic(self.os.render_system_file(system_file)))
            }
            InodeData::Pipe(Some(pipe)) => {
                let pipe = *pipe;
                let readers = self.os.pipes.get(pipe).map_or(0, |pipe| pipe.readers);
                if flags & (O_ACCMODE | O_NONBLOCK) == O_WRONLY | O_NONBLOCK && readers == 0 {
                    return Err(Errno::ENXIO);
                }
                Ok(self.open_pipe(pipe, flags))
            }
            InodeData::Pipe(None) => {
                if flags & (O_ACCMODE | O_NONBLOCK) == O_WRONLY | O_NONBLOCK {
                    return Err(Errno::ENXIO);
                }
                let pipe = self.os.new_pipe()?;
                self.os.vfs.get_mut(ino)?.data = InodeData::Pipe(Some(pipe));
                if let Some(pipe) = self.os.pipes.get_mut(pipe) {
                    pipe.ino = Some(ino);
                }
                Ok(self.open_pipe(pipe, flags))
            }
        }
    }

    fn open_pipe(&mut self, id: u32, flags: u32) -> FileKind {
        let (reads, writes) = (flags & O_ACCMODE != O_WRONLY, flags & O_ACCMODE != 0);
        if let Some(pipe) = self.os.pipes.get_mut(id) {
            pipe.readers += u32::from(reads);
            pipe.writers += u32::from(writes);
            pipe.open_counts = [pipe.open_counts[0] + u64::from(reads), pipe.open_counts[1] + u64::from(writes)];
        }
        self.os.notify(WaitKey::Pipe(id), Readiness::ALL);
        match (reads, writes) {
            (true, true) => FileKind::PipeReadWrite(id),
            (true, false) => FileKind::PipeReader(id),
            _ => FileKind::PipeWriter(id),
        }
    }
}

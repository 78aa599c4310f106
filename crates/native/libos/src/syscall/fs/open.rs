//! The `open` syscalls and `memfd_create`.
//!
//! A task that waits for the other end of a FIFO keeps its own end open, so that the peer can see it.
//!
//! Source: open(2), openat2(2), memfd_create(2), fifo(7).

use crate::abi::{Errno, abi_structs};
use crate::fs::file::FileKind;
use crate::fs::open::TmpfileOptions;
use crate::fs::path::{Follow, Resolve};
use crate::fs::permission::MODE_BITS;
use crate::fs::vfs::{Device, InodeData, S_IFLNK, S_IFMT};
use crate::ids::{FileId, Ino};
use crate::node::{Node, ProcNode, ProcessFile};
use crate::syscall::context::{SyscallContext, SyscallResult};
use crate::tty::console::console_owner;
use crate::wait_queue::WaitKey;
use alloc::vec::Vec;
use linux_raw_sys::general::{
    self, __O_SYNC, __O_TMPFILE, AT_FDCWD, FASYNC, MFD_ALLOW_SEALING, MFD_CLOEXEC, MFD_HUGETLB, O_ACCMODE, O_APPEND,
    O_CLOEXEC, O_CREAT, O_DIRECT, O_DIRECTORY, O_DSYNC, O_EXCL, O_LARGEFILE, O_NOATIME, O_NOCTTY, O_NOFOLLOW,
    O_NONBLOCK, O_PATH, O_SYNC, O_TMPFILE, O_TRUNC, O_WRONLY,
};

/// Flags that affect only `open` and are not stored in the open file.
const CREATION_FLAGS: u32 = O_CREAT | O_EXCL | O_NOCTTY | O_TRUNC | O_CLOEXEC;
/// The flags that count together with `O_PATH`.
const PATH_FLAGS: u32 = O_PATH | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC;
const VALID_FLAGS: u32 = CREATION_FLAGS
    | PATH_FLAGS
    | O_ACCMODE
    | O_APPEND
    | O_NONBLOCK
    | O_SYNC
    | FASYNC
    | O_DIRECT
    | O_LARGEFILE
    | O_NOATIME
    | O_TMPFILE;
/// Including the NUL terminator.
const MAX_MEMFD_NAME: usize = 250;

abi_structs! {
    struct OpenHow = general::open_how {
        flags: u64,
        mode: u64,
        resolve: u64,
    }
}

impl SyscallContext<'_> {
    pub(crate) fn sys_open(&mut self, path: u64, flags: u32, mode: u32) -> SyscallResult {
        self.sys_openat(AT_FDCWD, path, flags, mode)
    }

    pub(crate) fn sys_creat(&mut self, path: u64, mode: u32) -> SyscallResult {
        self.sys_open(path, O_CREAT | O_WRONLY | O_TRUNC, mode)
    }

    pub(crate) fn sys_openat(&mut self, fd: i32, path: u64, flags: u32, mode: u32) -> SyscallResult {
        self.open(fd, path, flags & if flags & O_PATH == 0 { VALID_FLAGS } else { PATH_FLAGS }, mode, Resolve::empty())
    }

    pub(crate) fn sys_openat2(&mut self, fd: i32, path: u64, how: u64, size: u64) -> SyscallResult {
        if size < size_of::<OpenHow>() as u64 {
            return Err(Errno::EINVAL.into());
        }
        let how: OpenHow = self.read_extensible(how, size)?;
        let [Ok(flags), Ok(mode), Ok(resolve)] = [how.flags, how.mode, how.resolve].map(u32::try_from) else {
            return Err(Errno::EINVAL.into());
        };
        let resolve = Resolve::parse(resolve)?;
        let valid_flags = if flags & O_PATH == 0 { VALID_FLAGS } else { PATH_FLAGS };
        let valid_mode = if flags & (O_CREAT | __O_TMPFILE) == 0 { 0 } else { MODE_BITS };
        if flags & !valid_flags != 0 || mode & !valid_mode != 0 || resolve.contains(Resolve::SCOPED) {
            return Err(Errno::EINVAL.into());
        }
        if resolve.contains(Resolve::RESOLVE_CACHED) && flags & (O_CREAT | O_TRUNC | __O_TMPFILE) != 0 {
            return Err(Errno::EAGAIN.into());
        }
        self.open(fd, path, flags, mode, resolve)
    }

    fn open(&mut self, fd: i32, path: u64, flags: u32, mode: u32, resolve: Resolve) -> SyscallResult {
        if let Some(file) = self.task().opening_fifo.take() {
            return self.wait_for_fifo_peer(file, flags);
        }
        let is_tmpfile = flags & __O_TMPFILE != 0;
        if flags & (O_CREAT | O_DIRECTORY) == O_CREAT | O_DIRECTORY
            || (is_tmpfile && (flags & O_DIRECTORY == 0 || flags & O_ACCMODE == 0))
        {
            return Err(Errno::EINVAL.into());
        }
        // Nothing is created or truncated if no descriptor is free.
        self.lowest_free_fd(0)?;
        let follow = match flags & O_CREAT {
            0 if flags & O_NOFOLLOW == 0 => Follow::Always,
            0 => Follow::IfTrailingSlash,
            _ if flags & (O_NOFOLLOW | O_EXCL) == 0 => Follow::UnlessTrailingSlash,
            _ => Follow::Never,
        };
        let lookup = self.resolve(fd, path, follow, resolve)?;
        let implied =
            if flags & O_PATH == 0 { O_LARGEFILE } else { 0 } | if flags & __O_SYNC == 0 { 0 } else { O_DSYNC };
        let status_flags = flags & !CREATION_FLAGS | implied;
        if is_tmpfile {
            let file = self.os.fs.open_tmpfile(
                &mut self.os.context,
                &self.os.tasks,
                self.pid,
                lookup.existing_node()?,
                TmpfileOptions { flags: status_flags, mode, may_link: flags & O_EXCL == 0 },
            )?;
            return Ok(self.install_fd(file, flags & O_CLOEXEC != 0, 0)?);
        }
        let (node, is_new) =
            self.os.fs.find_or_create(&mut self.os.context, &self.os.tasks, self.pid, &lookup, flags, mode)?;
        let name = if let Node::Open(_) = node { self.os.fs.path_of(node) } else { self.os.fs.lookup_path(&lookup) };
        let kind = self.open_kind(node, flags)?;
        if let (&FileKind::File(ino), false) = (&kind, is_new) {
            self.wait_for_leases(ino, flags)?;
            if flags & O_TRUNC != 0 {
                self.resize(ino, 0)?;
            }
        }
        // The new file may outlive the descriptor behind `/proc/self/fd/N`, so it refers to the node itself.
        let file = self
            .os
            .fs
            .open_file(
                &mut self.os.context,
                &self.os.tasks,
                kind.clone(),
                status_flags,
                self.os.fs.underlying_node(node),
                name,
            )
            .inspect_err(|_| self.os.release_object_of(&kind))?;
        self.wait_for_fifo_peer(file, flags)
    }

    fn open_kind(&mut self, node: Node, flags: u32) -> Result<FileKind, Errno> {
        // `/dev/stderr` stays the standard error.
        if let Node::Open(file) = node
            && let Some(&FileKind::Terminal(end)) = self.os.fs.file(file).map(|file| &file.kind)
            && console_owner(&self.os.context, end).is_some()
            && flags & O_PATH == 0
        {
            return Ok(FileKind::Terminal(end));
        }
        match self.os.fs.underlying_node(node).unwrap_or(node) {
            node if self.os.fs.is_directory(node) => Ok(FileKind::Directory(node)),
            _ if flags & O_PATH != 0 => Ok(FileKind::Path),
            node @ Node::Proc(_)
                if self.os.fs.stat(&self.os.context, &self.os.tasks, node)?.mode & S_IFMT == S_IFLNK =>
            {
                Err(Errno::ELOOP)
            }
            Node::Proc(ProcNode::ProcessFile(subject, ProcessFile::Memory)) => {
                self.os.tasks.open_process_memory(subject.pid).map(FileKind::Memory)
            }
            Node::Proc(_) => Ok(FileKind::Synthetic(Vec::new())),
            Node::Open(file) => match self.os.fs.file(file).ok_or(Errno::ENOENT)?.kind.clone() {
                kind @ FileKind::Device(_) => Ok(kind),
                kind => self.os.fs.open_pipe(&mut self.os.context, kind.pipe().ok_or(Errno::ENXIO)?, flags),
            },
            Node::File(ino, _) => match self.os.fs.vfs().get(ino)?.data {
                InodeData::File(_) => Ok(FileKind::File(ino)),
                InodeData::Synthetic(_) => Ok(FileKind::Synthetic(Vec::new())),
                InodeData::Pipe(pipe) => self.os.fs.open_fifo(&mut self.os.context, &self.os.tasks, ino, pipe, flags),
                InodeData::Device(device) => self.open_device(device, flags),
                InodeData::Symlink(_) => Err(Errno::ELOOP),
                InodeData::Socket | InodeData::Directory(_) => Err(Errno::ENXIO),
            },
        }
    }

    /// Installs a descriptor for `file`. For a blocking FIFO, first waits until the other end has been opened, even
    /// briefly.
    fn wait_for_fifo_peer(&mut self, file: FileId, flags: u32) -> SyscallResult {
        if let Some(kind @ &(FileKind::PipeReader(id) | FileKind::PipeWriter(id))) =
            self.os.fs.file(file).map(|file| &file.kind)
            && let Some(pipe) = self.os.fs.pipe(id).filter(|pipe| pipe.ino.is_some() && flags & O_NONBLOCK == 0)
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

    pub(crate) fn sys_memfd_create(&mut self, name: u64, flags: u32) -> SyscallResult {
        if flags & MFD_HUGETLB != 0 {
            return Err(self.refuse("MFD_HUGETLB", Errno::EINVAL).into());
        }
        if flags & !(MFD_CLOEXEC | MFD_ALLOW_SEALING) != 0 {
            return Err(Errno::EINVAL.into());
        }
        let name = self.read_string(name, MAX_MEMFD_NAME)?.ok_or(Errno::EINVAL)?;
        let file =
            self.os.fs.open_memfd(&mut self.os.context, &self.os.tasks, &name, flags & MFD_ALLOW_SEALING != 0)?;
        Ok(self.install_fd(file, flags & MFD_CLOEXEC != 0, 0)?)
    }

    /// Returns the inode to map for `fd`, or `None` for `/dev/zero`.
    pub(crate) fn mapped_file(&mut self, fd: i32) -> Result<Option<Ino>, Errno> {
        match self.file_description(fd)?.kind {
            FileKind::File(ino) => Ok(Some(ino)),
            FileKind::Device(Device::Zero) => Ok(None),
            _ => Err(Errno::ENODEV),
        }
    }
}

//! File descriptors, the open file descriptions that they share, and readiness notification.
//!
//! An open file lives while a descriptor, an in-flight message or a blocked syscall refers to it. The
//! underlying pipe end or socket closes with it.

use crate::backend::Backend;
use crate::context::{SyscallContext, SyscallResult};
use crate::errno::Errno;
use crate::inotify;
use crate::kernel::Libos;
use crate::process::RLIMIT_NOFILE;
use crate::table::Table;
use crate::vfs::{Device, Ino, Node};
use crate::wait_queue::WaitKey;
use alloc::vec::Vec;

pub(crate) const O_ACCMODE: u32 = 3;
pub(crate) const O_WRONLY: u32 = 1;
pub(crate) const O_RDWR: u32 = 2;
pub(crate) const O_CREAT: u32 = 0o100;
pub(crate) const O_EXCL: u32 = 0o200;
pub(crate) const O_NOCTTY: u32 = 0o400;
pub(crate) const O_TRUNC: u32 = 0o1000;
pub(crate) const O_APPEND: u32 = 0o2000;
pub(crate) const O_NONBLOCK: u32 = 0o4000;
pub(crate) const O_DSYNC: u32 = 0o10000;
pub(crate) const O_ASYNC: u32 = 0o20000;
pub(crate) const O_DIRECT: u32 = 0o40000;
pub(crate) const O_LARGEFILE: u32 = 0o100_000;
pub(crate) const O_DIRECTORY: u32 = 0o200_000;
pub(crate) const O_NOFOLLOW: u32 = 0o400_000;
pub(crate) const O_NOATIME: u32 = 0o1_000_000;
pub(crate) const O_CLOEXEC: u32 = 0o2_000_000;
pub(crate) const O_PATH: u32 = 0o10_000_000;
pub(crate) const O_TMPFILE: u32 = 0o20_000_000;

/// Whether open flags allow reading. Access mode 3 allows neither reading nor writing (open(2), NOTES).
pub(crate) fn is_readable(flags: u32) -> bool {
    matches!(flags & O_ACCMODE, 0 | O_RDWR)
}

/// Whether open flags allow writing.
pub(crate) fn is_writable(flags: u32) -> bool {
    matches!(flags & O_ACCMODE, O_WRONLY | O_RDWR)
}

/// `poll` and `epoll` event bits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Readiness(pub(crate) u32);

impl Readiness {
    pub(crate) const IN: Self = Self(1);
    pub(crate) const OUT: Self = Self(4);
    pub(crate) const ERR: Self = Self(8);
    pub(crate) const HUP: Self = Self(0x10);
    pub(crate) const RDHUP: Self = Self(0x2000);
    pub(crate) const ALL: Self = Self(u32::MAX);

    #[must_use]
    pub(crate) fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    #[must_use]
    pub(crate) fn when(self, condition: bool) -> Self {
        if condition { self } else { Self(0) }
    }

    /// Adds `POLLRDNORM` to `POLLIN`, and `POLLWRNORM` to `POLLOUT`.
    #[must_use]
    pub(crate) fn with_norm_flags(self) -> Self {
        let read = if self.0 & 1 != 0 { 0x40 } else { 0 };
        let write = if self.0 & 4 != 0 { 0x100 } else { 0 };
        Self(self.0 | read | write)
    }
}

/// The object behind an open file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum FileKind {
    File(Ino),
    Directory(Node),
    /// Generated content, such as a `/proc` file.
    Synthetic(Vec<u8>),
    Device(Device),
    Terminal(crate::terminal::TerminalEnd),
    PidFd(crate::pidfd::ProcessHandle),
    PipeReader(u32),
    PipeWriter(u32),
    /// A FIFO opened with `O_RDWR`.
    PipeReadWrite(u32),
    EventFd(u32),
    TimerFd(u32),
    Epoll(u32),
    Socket(u32),
    /// A signalfd with its signal mask.
    SignalFd(u64),
    Inotify(u32),
    /// Opened with `O_PATH`.
    Path,
}

/// An open file description.
#[derive(Clone, Debug)]
pub(crate) struct OpenFile {
    refs: u32,
    pub(crate) kind: FileKind,
    /// Access mode and status flags.
    pub(crate) flags: u32,
    pub(crate) offset: u64,
    /// The file system node, if the file was opened by name.
    pub(crate) node: Option<Node>,
    pub(crate) path: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Fd {
    pub(crate) file: u32,
    pub(crate) close_on_exec: bool,
}

/// A descriptor number, and the open file that it referred to when a syscall looked it up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResolvedFd {
    fd: u32,
    file: u32,
}

#[derive(Default)]
pub(crate) struct OpenFiles {
    table: Table<OpenFile>,
    /// Files that the running syscall resolved before it blocked. Each entry holds a reference. A restarted
    /// syscall uses these, because another thread may have closed or reused the descriptors.
    pub(crate) pinned: Vec<ResolvedFd>,
    /// Files that the running syscall has resolved in this attempt. They are pinned only if it blocks.
    pub(crate) resolved: Vec<ResolvedFd>,
}

const MAX_OPEN_FILES: usize = 1 << 20;

impl OpenFiles {
    pub(crate) fn get(&self, file: u32) -> Option<&OpenFile> {
        self.table.get(file)
    }

    pub(crate) fn get_mut(&mut self, file: u32) -> Option<&mut OpenFile> {
        self.table.get_mut(file)
    }

    pub(crate) fn add_ref(&mut self, file: u32) {
        if let Some(file) = self.table.get_mut(file) {
            file.refs += 1;
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, &OpenFile)> {
        self.table.iter()
    }
}

impl Libos {
    /// Creates an open file with one reference.
    pub(crate) fn open_file(
        &mut self,
        kind: FileKind,
        flags: u32,
        node: Option<Node>,
        path: Vec<u8>,
    ) -> Result<u32, Errno> {
        if self.files.table.len() >= MAX_OPEN_FILES {
            return Err(Errno::ENFILE);
        }
        if let Some(node) = node {
            self.vfs.acquire(node);
        }
        if let (Some(Node::File(ino)), 0) = (node, flags & O_PATH) {
            self.notify_file(ino, inotify::OPEN);
        }
        Ok(self.files.table.insert(OpenFile { refs: 1, kind, flags, offset: 0, node, path }))
    }

    /// Drops one reference, and closes the file if it was the last.
    pub(crate) fn close_file(&mut self, file: u32) {
        let Some(description) = self.files.table.get_mut(file) else { return };
        description.refs -= 1;
        if description.refs > 0 {
            return;
        }
        let Some(OpenFile { kind, node, flags, .. }) = self.files.table.remove(file) else { return };
        self.epolls.remove_file(file);
        match kind {
            FileKind::PipeReader(pipe) => self.close_pipe(pipe, true, false),
            FileKind::PipeWriter(pipe) => self.close_pipe(pipe, false, true),
            FileKind::PipeReadWrite(pipe) => self.close_pipe(pipe, true, true),
            FileKind::EventFd(event) => {
                self.timer_tables.eventfds.remove(event);
            }
            FileKind::Terminal(end) => self.close_terminal(end),
            FileKind::TimerFd(timer) => self.close_timerfd(timer),
            FileKind::Epoll(epoll) => self.epolls.close(epoll),
            FileKind::Socket(socket) => self.close_socket(socket),
            FileKind::Inotify(id) => self.inotify.close(id),
            _ => {}
        }
        self.drop_locks(file);
        if let (Some(Node::File(ino)), 0) = (node, flags & O_PATH) {
            self.notify_file(ino, if flags & O_ACCMODE == 0 { inotify::CLOSE_NOWRITE } else { inotify::CLOSE_WRITE });
        }
        if let Some(node) = node {
            self.vfs.release(node);
        }
    }

    /// Drops the references of a syscall that no longer blocks.
    pub(crate) fn unpin(&mut self, pinned: Vec<ResolvedFd>, backend: &mut dyn Backend) {
        if !pinned.is_empty() {
            pinned.into_iter().for_each(|entry| self.close_file(entry.file));
            self.reap_orphans(backend);
        }
    }

    /// Closes all descriptors of a process.
    pub(crate) fn close_all(&mut self, pid: u32) {
        let fds = self.processes.get_mut(&pid).map(|process| core::mem::take(&mut process.fds)).unwrap_or_default();
        self.drop_process_locks(pid);
        fds.into_iter().flatten().for_each(|fd| self.close_file(fd.file));
    }

    /// Wakes the tasks and epoll instances that wait for `key`.
    pub(crate) fn notify(&mut self, key: WaitKey, ready: Readiness) {
        self.wake_all(key);
        let notified = self.epolls.propagate(key, ready);
        notified.into_iter().for_each(|epoll| self.notify(WaitKey::Epoll(epoll), Readiness::IN));
    }
}

impl SyscallContext<'_> {
    /// Returns the open file of a descriptor. `O_PATH` descriptors fail with `EBADF`.
    pub(crate) fn file(&mut self, fd: u64) -> Result<u32, Errno> {
        let file = self.file_or_path(fd)?;
        let is_path = self.os.files.get(file).is_none_or(|file| file.flags & O_PATH != 0);
        if is_path { Err(Errno::EBADF) } else { Ok(file) }
    }

    /// Returns the open file of any descriptor, including `O_PATH` descriptors.
    pub(crate) fn file_or_path(&mut self, fd: u64) -> Result<u32, Errno> {
        if let Some(entry) = self.os.files.pinned.iter().find(|entry| entry.fd == fd as u32) {
            return Ok(entry.file);
        }
        let file = self.installed_file(fd)?;
        self.os.files.resolved.push(ResolvedFd { fd: fd as u32, file });
        Ok(file)
    }

    /// Returns the open file currently in the descriptor table, ignoring pinned files.
    pub(crate) fn installed_file(&mut self, fd: u64) -> Result<u32, Errno> {
        self.process().fds.get(fd as u32 as usize).copied().flatten().map(|fd| fd.file).ok_or(Errno::EBADF)
    }

    /// Keeps references to all resolved files while the syscall blocks.
    pub(crate) fn pin_files(&mut self) {
        let mut pinned = core::mem::take(&mut self.os.files.pinned);
        while let Some(entry) = self.os.files.resolved.pop() {
            if pinned.iter().all(|other| other.fd != entry.fd) {
                self.os.files.add_ref(entry.file);
                pinned.push(entry);
            }
        }
        self.task().pinned_files = pinned;
    }

    pub(crate) fn file_description(&mut self, fd: u64) -> Result<&mut OpenFile, Errno> {
        let file = self.file(fd)?;
        self.os.files.get_mut(file).ok_or(Errno::EBADF)
    }

    /// Returns the lowest free descriptor that is at least `min`.
    pub(crate) fn lowest_free_fd(&mut self, min: usize) -> Result<usize, Errno> {
        let process = self.process();
        let fds = &process.fds;
        let fd = (min..fds.len()).find(|&fd| fds[fd].is_none()).unwrap_or(fds.len().max(min));
        if fd < process.limits[RLIMIT_NOFILE][0] as usize { Ok(fd) } else { Err(Errno::EMFILE) }
    }

    /// Assigns a descriptor to an open file. Closes the file if no descriptor is free.
    pub(crate) fn install_fd(&mut self, file: u32, close_on_exec: bool, min: usize) -> Result<u64, Errno> {
        let fd = self.lowest_free_fd(min).inspect_err(|_| self.os.close_file(file))?;
        let fds = &mut self.process().fds;
        if fd >= fds.len() {
            fds.resize(fd + 1, None);
        }
        fds[fd] = Some(Fd { file, close_on_exec });
        Ok(fd as u64)
    }

    /// Opens an anonymous file, honoring `O_NONBLOCK` and `O_CLOEXEC` in `flags`.
    pub(crate) fn open_anonymous(&mut self, kind: FileKind, flags: u32, path: &[u8]) -> Result<u64, Errno> {
        let file = self.os.open_file(kind, flags & !O_CLOEXEC, None, path.to_vec())?;
        self.install_fd(file, flags & O_CLOEXEC != 0, 0)
    }

    pub(crate) fn close(&mut self, fd: u64) -> SyscallResult {
        let file = self.installed_file(fd)?;
        self.process().fds[fd as u32 as usize] = None;
        let (pid, node) = (self.pid, self.os.files.get(file).and_then(|file| file.node));
        if let Some(Node::File(ino)) = node {
            self.os.drop_record_locks(pid, ino);
        }
        self.os.close_file(file);
        self.os.reap_orphans(self.backend);
        Ok(0)
    }

    pub(crate) fn close_range(&mut self, first: u64, last: u64, flags: u64) -> SyscallResult {
        const UNSHARE: u64 = 2;
        const CLOEXEC: u64 = 4;
        if first > last || flags & !(UNSHARE | CLOEXEC) != 0 {
            return Err(Errno::EINVAL.into());
        }
        let end = self.process().fds.len() as u64;
        for fd in first..end.min(last.saturating_add(1)) {
            if flags & CLOEXEC == 0 {
                let _ = self.close(fd);
            } else if let Some(Some(fd)) = self.process().fds.get_mut(fd as usize) {
                fd.close_on_exec = true;
            }
        }
        Ok(0)
    }

    pub(crate) fn dup(&mut self, fd: u64, min: u64, close_on_exec: bool) -> SyscallResult {
        let file = self.file_or_path(fd)?;
        if min >= self.process().limits[RLIMIT_NOFILE][0] {
            return Err(Errno::EINVAL.into());
        }
        self.os.files.add_ref(file);
        Ok(self.install_fd(file, close_on_exec, min as usize)?)
    }

    /// Implements `dup2` and `dup3`. Only `dup2` allows equal descriptors.
    pub(crate) fn dup_to(&mut self, fd: u64, to: u64, flags: u64, is_dup2: bool) -> SyscallResult {
        let to = u64::from(to as u32);
        if !is_dup2 && (fd as u32 as u64 == to || flags & !u64::from(O_CLOEXEC) != 0) {
            return Err(Errno::EINVAL.into());
        }
        let file = self.file_or_path(fd)?;
        if fd as u32 as u64 == to {
            return Ok(to);
        }
        if to >= self.process().limits[RLIMIT_NOFILE][0] {
            return Err(Errno::EBADF.into());
        }
        self.os.files.add_ref(file);
        let _ = self.close(to);
        Ok(self.install_fd(file, flags & u64::from(O_CLOEXEC) != 0, to as usize)?)
    }
}

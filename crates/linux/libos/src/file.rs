//! Open files: descriptors, the descriptions that they share, and who is told when one becomes ready.
//!
//! Invariant: a description lives as long as a descriptor of some process, a message on its way, or a blocked syscall
//! refers to it; what it is of (a pipe's end, a socket) ends with it.

use crate::backend::Backend;
use crate::errno::Errno;
use crate::inotify;
use crate::kernel::Libos;
use crate::process::LIMIT_FILES;
use crate::table::Table;
use crate::turn::{Answer, Turn};
use crate::vfs::{Device, Ino, Node};
use crate::waits::Key;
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

/// What a file is ready for, as `poll` and `epoll` have it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Ready(pub(crate) u32);

impl Ready {
    pub(crate) const IN: Self = Self(1);
    pub(crate) const OUT: Self = Self(4);
    pub(crate) const ERR: Self = Self(8);
    pub(crate) const HUP: Self = Self(0x10);
    pub(crate) const RDHUP: Self = Self(0x2000);
    pub(crate) const ALL: Self = Self(u32::MAX);

    #[must_use]
    pub(crate) fn and(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    #[must_use]
    pub(crate) fn when(self, holds: bool) -> Self {
        if holds { self } else { Self(0) }
    }

    /// `POLLRDNORM` and its like go with the plain ones.
    #[must_use]
    pub(crate) fn with_bands(self) -> Self {
        let read = if self.0 & 1 != 0 { 0x40 } else { 0 };
        let write = if self.0 & 4 != 0 { 0x100 } else { 0 };
        Self(self.0 | read | write)
    }
}

/// What is open.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    File(Ino),
    Folder(Node),
    /// What the kernel says, as it was when it was opened.
    Text(Vec<u8>),
    Device(Device),
    Terminal(crate::terminal::End),
    Process(crate::pidfd::Handle),
    PipeIn(u32),
    PipeOut(u32),
    /// A named pipe that was opened for both.
    PipeBoth(u32),
    Event(u32),
    Timer(u32),
    Epoll(u32),
    Socket(u32),
    /// Signals of this mask.
    Signals(u64),
    /// An instance of `inotify`.
    Watch(u32),
    /// Opened with `O_PATH`.
    Path,
}

/// An open file.
#[derive(Clone, Debug)]
pub(crate) struct Description {
    refs: u32,
    pub(crate) kind: Kind,
    /// Access mode and what `fcntl` may change.
    pub(crate) flags: u32,
    pub(crate) offset: u64,
    /// What it was opened as, if by name.
    pub(crate) node: Option<Node>,
    pub(crate) path: Vec<u8>,
}

/// A descriptor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Fd {
    pub(crate) file: u32,
    pub(crate) closes_on_exec: bool,
}

/// A descriptor number, and the open file that it referred to when a syscall looked it up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resolved {
    fd: u32,
    file: u32,
}

/// All open files.
#[derive(Default)]
pub(crate) struct Descriptions {
    table: Table<Description>,
    /// What the running syscall resolved before it blocked. Each entry counts as a reference. A restarted syscall finds
    /// its files here, because another thread may have closed or reused the numbers since.
    pub(crate) pinned: Vec<Resolved>,
    /// What the running syscall has resolved in this attempt. These become pinned only if it blocks.
    pub(crate) resolved: Vec<Resolved>,
}

/// Most open files of a machine.
const DESCRIPTIONS_MAX: usize = 1 << 20;

impl Descriptions {
    pub(crate) fn get(&self, file: u32) -> Option<&Description> {
        self.table.get(file)
    }

    pub(crate) fn get_mut(&mut self, file: u32) -> Option<&mut Description> {
        self.table.get_mut(file)
    }

    pub(crate) fn share(&mut self, file: u32) {
        if let Some(file) = self.table.get_mut(file) {
            file.refs += 1;
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, &Description)> {
        self.table.iter()
    }
}

impl Libos {
    /// A new open file that one refers to.
    pub(crate) fn open_file(
        &mut self,
        kind: Kind,
        flags: u32,
        node: Option<Node>,
        path: Vec<u8>,
    ) -> Result<u32, Errno> {
        if self.files.table.len() >= DESCRIPTIONS_MAX {
            return Err(Errno::ENFILE);
        }
        if let Some(node) = node {
            self.vfs.hold(node);
        }
        if let (Some(Node::File(ino)), 0) = (node, flags & O_PATH) {
            self.tell_file(ino, inotify::OPEN);
        }
        Ok(self.files.table.insert(Description { refs: 1, kind, flags, offset: 0, node, path }))
    }

    /// One refers to it no more.
    pub(crate) fn close_file(&mut self, file: u32) {
        let Some(description) = self.files.table.get_mut(file) else { return };
        description.refs -= 1;
        if description.refs > 0 {
            return;
        }
        let Some(Description { kind, node, flags, .. }) = self.files.table.remove(file) else { return };
        self.epolls.forget(file);
        match kind {
            Kind::PipeIn(pipe) => self.close_pipe(pipe, true, false),
            Kind::PipeOut(pipe) => self.close_pipe(pipe, false, true),
            Kind::PipeBoth(pipe) => self.close_pipe(pipe, true, true),
            Kind::Event(event) => {
                self.clocks.events.remove(event);
            }
            Kind::Terminal(end) => self.close_terminal(end),
            Kind::Timer(timer) => self.close_timer(timer),
            Kind::Epoll(epoll) => self.epolls.close(epoll),
            Kind::Socket(socket) => self.close_socket(socket),
            Kind::Watch(id) => self.inotify.close(id),
            _ => {}
        }
        self.drop_locks(file);
        if let (Some(Node::File(ino)), 0) = (node, flags & O_PATH) {
            self.tell_file(
                ino,
                if flags & O_ACCMODE == 0 { inotify::CLOSE_NOWRITE } else { inotify::CLOSE_WRITE },
            );
        }
        if let Some(node) = node {
            self.vfs.let_go(node);
        }
    }

    /// Drops the references of a syscall that no longer blocks.
    pub(crate) fn unpin(&mut self, pinned: Vec<Resolved>, back: &mut dyn Backend) {
        if !pinned.is_empty() {
            pinned.into_iter().for_each(|entry| self.close_file(entry.file));
            self.sweep(back);
        }
    }

    /// All of a process's.
    pub(crate) fn close_all(&mut self, pid: u32) {
        let fds =
            self.processes.get_mut(&pid).map(|process| core::mem::take(&mut process.fds)).unwrap_or_default();
        self.drop_process_locks(pid);
        fds.into_iter().flatten().for_each(|fd| self.close_file(fd.file));
    }

    /// Something has become ready: who waits for it looks again, and so do epolls.
    pub(crate) fn notify(&mut self, key: Key, ready: Ready) {
        self.wake_all(key);
        let told = self.epolls.tell(key, ready);
        told.into_iter().for_each(|epoll| self.notify(Key::Epoll(epoll), Ready::IN));
    }
}

impl Turn<'_> {
    /// The description behind a descriptor that is more than a path.
    pub(crate) fn file(&mut self, fd: u64) -> Result<u32, Errno> {
        let file = self.any_file(fd)?;
        let is_path = self.os.files.get(file).is_none_or(|file| file.flags & O_PATH != 0);
        if is_path { Err(Errno::EBADF) } else { Ok(file) }
    }

    /// The same of any descriptor, also one opened with `O_PATH`.
    pub(crate) fn any_file(&mut self, fd: u64) -> Result<u32, Errno> {
        if let Some(entry) = self.os.files.pinned.iter().find(|entry| entry.fd == fd as u32) {
            return Ok(entry.file);
        }
        let file = self.installed_file(fd)?;
        self.os.files.resolved.push(Resolved { fd: fd as u32, file });
        Ok(file)
    }

    /// The open file that the descriptor table has under this number now, whatever the syscall has pinned.
    pub(crate) fn installed_file(&mut self, fd: u64) -> Result<u32, Errno> {
        self.process().fds.get(fd as u32 as usize).copied().flatten().map(|fd| fd.file).ok_or(Errno::EBADF)
    }

    /// The syscall blocks: its task keeps every open file that it has resolved.
    pub(crate) fn pin_files(&mut self) {
        let mut pinned = core::mem::take(&mut self.os.files.pinned);
        while let Some(entry) = self.os.files.resolved.pop() {
            if pinned.iter().all(|other| other.fd != entry.fd) {
                self.os.files.share(entry.file);
                pinned.push(entry);
            }
        }
        self.task().pinned = pinned;
    }

    pub(crate) fn description(&mut self, fd: u64) -> Result<&mut Description, Errno> {
        let file = self.file(fd)?;
        self.os.files.get_mut(file).ok_or(Errno::EBADF)
    }

    /// The lowest free descriptor from `least` on.
    pub(crate) fn free_fd(&mut self, least: usize) -> Result<usize, Errno> {
        let process = self.process();
        let fds = &process.fds;
        let fd = (least..fds.len()).find(|&fd| fds[fd].is_none()).unwrap_or(fds.len().max(least));
        if fd < process.limits[LIMIT_FILES][0] as usize { Ok(fd) } else { Err(Errno::EMFILE) }
    }

    /// Gives that to an open file, which is closed if there is none.
    pub(crate) fn new_fd(&mut self, file: u32, closes_on_exec: bool, least: usize) -> Result<u64, Errno> {
        let fd = self.free_fd(least).inspect_err(|_| self.os.close_file(file))?;
        let fds = &mut self.process().fds;
        if fd >= fds.len() {
            fds.resize(fd + 1, None);
        }
        fds[fd] = Some(Fd { file, closes_on_exec });
        Ok(fd as u64)
    }

    /// Opens something that has no name, with `O_NONBLOCK` and `O_CLOEXEC` as in `flags`.
    pub(crate) fn open_new(&mut self, kind: Kind, flags: u32, path: &[u8]) -> Result<u64, Errno> {
        let file = self.os.open_file(kind, flags & !O_CLOEXEC, None, path.to_vec())?;
        self.new_fd(file, flags & O_CLOEXEC != 0, 0)
    }

    pub(crate) fn close(&mut self, fd: u64) -> Answer {
        let file = self.installed_file(fd)?;
        self.process().fds[fd as u32 as usize] = None;
        let (pid, inode) = (self.pid, self.os.files.get(file).and_then(|file| file.node));
        if let Some(Node::File(ino)) = inode {
            self.os.drop_record_locks(pid, ino);
        }
        self.os.close_file(file);
        self.os.sweep(self.back);
        Ok(0)
    }

    pub(crate) fn close_range(&mut self, first: u64, last: u64, flags: u64) -> Answer {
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
                fd.closes_on_exec = true;
            }
        }
        Ok(0)
    }

    pub(crate) fn dup(&mut self, fd: u64, least: u64, closes_on_exec: bool) -> Answer {
        let file = self.any_file(fd)?;
        if least >= self.process().limits[LIMIT_FILES][0] {
            return Err(Errno::EINVAL.into());
        }
        self.os.files.share(file);
        Ok(self.new_fd(file, closes_on_exec, least as usize)?)
    }

    /// `dup3`; `dup2` allows both to be the same.
    pub(crate) fn dup_to(&mut self, fd: u64, to: u64, flags: u64, is_dup2: bool) -> Answer {
        let to = u64::from(to as u32);
        if !is_dup2 && (fd as u32 as u64 == to || flags & !u64::from(O_CLOEXEC) != 0) {
            return Err(Errno::EINVAL.into());
        }
        let file = self.any_file(fd)?;
        if fd as u32 as u64 == to {
            return Ok(to);
        }
        if to >= self.process().limits[LIMIT_FILES][0] {
            return Err(Errno::EBADF.into());
        }
        self.os.files.share(file);
        let _ = self.close(to);
        Ok(self.new_fd(file, flags & u64::from(O_CLOEXEC) != 0, to as usize)?)
    }
}

//! File descriptors, the open file descriptions that they share, and readiness notification.
//!
//! An open file lives while a descriptor, an in-flight message or a blocked syscall refers to it. The
//! underlying pipe end or socket closes with it.

use crate::abi::Errno;
use crate::backend::Backend;
use crate::fs::dnotify::DirectoryWatches;
use crate::fs::lease::Leases;
use crate::fs::sigio::SignalOwners;
use crate::fs::vfs::Device;
use crate::ids::{
    EpollId, EventFdId, FileId, Ino, InotifyId, PipeId, ProcessHandle, ProgramHandle, QueueId, SocketId, TerminalEnd,
    TimerId,
};
use crate::kernel::Libos;
use crate::node::Node;
use crate::table::Table;
use crate::task::descriptors::ResolvedFd;
use crate::wait_queue::{Readiness, WaitKey};
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use linux_raw_sys::general::{IN_CLOSE_NOWRITE, IN_CLOSE_WRITE, IN_OPEN};
use serde::{Deserialize, Serialize};

pub(crate) use linux_raw_sys::general::{
    O_ACCMODE, O_CLOEXEC, O_NOCTTY, O_NONBLOCK, O_PATH, O_RDONLY, O_RDWR, O_WRONLY,
};

/// Whether open flags allow reading. Access mode 3 allows neither reading nor writing (open(2), NOTES).
pub(crate) fn is_readable(flags: u32) -> bool {
    matches!(flags & O_ACCMODE, O_RDONLY | O_RDWR)
}

/// Whether open flags allow writing.
pub(crate) fn is_writable(flags: u32) -> bool {
    matches!(flags & O_ACCMODE, O_WRONLY | O_RDWR)
}

/// The object behind an open file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum FileKind {
    File(Ino),
    Directory(Node),
    /// Generated content, such as a `/proc` file.
    Synthetic(#[serde(with = "serde_bytes")] Vec<u8>),
    /// `/proc/PID/mem`.
    Memory(ProgramHandle),
    Device(Device),
    Terminal(TerminalEnd),
    PidFd(ProcessHandle),
    PipeReader(PipeId),
    PipeWriter(PipeId),
    /// A FIFO opened with `O_RDWR`.
    PipeReadWrite(PipeId),
    EventFd(EventFdId),
    TimerFd(TimerId),
    Epoll(EpollId),
    Socket(SocketId),
    /// A signalfd with its signal mask.
    SignalFd(u64),
    Inotify(InotifyId),
    MessageQueue(QueueId),
    OrbitPort,
    /// Opened with `O_PATH`.
    Path,
}

impl FileKind {
    pub(crate) fn pipe(&self) -> Option<PipeId> {
        match *self {
            Self::PipeReader(id) | Self::PipeWriter(id) | Self::PipeReadWrite(id) => Some(id),
            _ => None,
        }
    }

    /// Returns whether the file has an offset. Such a file is always ready, and `epoll` rejects it.
    pub(crate) fn has_offset(&self) -> bool {
        matches!(
            self,
            Self::File(_) | Self::Synthetic(_) | Self::Memory(_) | Self::Device(_) | Self::Directory(_) | Self::Path
        )
    }
}

/// An open file description.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct OpenFile {
    refs: u32,
    pub(crate) kind: FileKind,
    /// Access mode and status flags.
    pub(crate) flags: u32,
    pub(crate) offset: u64,
    /// The file system node, if the file was opened by name.
    pub(crate) node: Option<Node>,
    #[serde(with = "serde_bytes")]
    pub(crate) path: Vec<u8>,
    /// The user and group that own a file without a node.
    pub(crate) owner: (u32, u32),
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct OpenFiles {
    table: Table<OpenFile, FileId>,
    /// Files that the running syscall resolved before it blocked. Each entry holds a reference. A restarted
    /// syscall uses these, because another thread may have closed or reused the descriptors.
    pub(crate) pinned: Vec<ResolvedFd>,
    /// Files that the running syscall has resolved in this attempt. They are pinned only if it blocks.
    pub(crate) resolved: Vec<ResolvedFd>,
    pub(crate) signal_owners: SignalOwners,
    pub(crate) leases: Leases,
    pub(super) directory_watches: DirectoryWatches,
    /// Files that have lost their last reference. The first one is being released.
    closing: VecDeque<FileId>,
}

const MAX_OPEN_FILES: usize = 1 << 20;

impl OpenFiles {
    pub(crate) fn get(&self, file: FileId) -> Option<&OpenFile> {
        self.table.get(file)
    }

    pub(crate) fn get_mut(&mut self, file: FileId) -> Option<&mut OpenFile> {
        self.table.get_mut(file)
    }

    pub(crate) fn add_ref(&mut self, file: FileId) {
        if let Some(file) = self.table.get_mut(file) {
            file.refs += 1;
        }
    }

    pub(crate) fn reference_count(&self, file: FileId) -> u32 {
        self.table.get(file).map_or(0, |file| file.refs)
    }

    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (FileId, &OpenFile)> {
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
    ) -> Result<FileId, Errno> {
        if self.files.table.len() >= MAX_OPEN_FILES {
            return Err(Errno::ENFILE);
        }
        if let Some(node) = node {
            self.vfs.acquire(node);
        }
        if let (Some(Node::File(ino, _)), 0) = (node, flags & O_PATH) {
            self.notify_file(ino, IN_OPEN);
        }
        if let FileKind::File(ino) = kind {
            self.vfs.usage.add_open_file(ino, is_writable(flags));
        }
        let owner = self.current_owner();
        Ok(self.files.table.insert(OpenFile { refs: 1, kind, flags, offset: 0, node, path, owner }))
    }

    /// Drops one reference, and closes the file if it was the last.
    ///
    /// Closing a socket closes the files in its unread messages, which may be sockets again. Those wait in a queue, so
    /// the depth of calls does not depend on the guest.
    pub(crate) fn close_file(&mut self, file: FileId) {
        let Some(description) = self.files.table.get_mut(file) else { return };
        description.refs -= 1;
        if description.refs > 0 {
            return;
        }
        self.files.closing.push_back(file);
        if self.files.closing.len() == 1 {
            while let Some(&file) = self.files.closing.front() {
                self.release_file(file);
                self.files.closing.pop_front();
            }
        }
    }

    fn release_file(&mut self, file: FileId) {
        self.drop_file_locks(file);
        self.epolls.remove_file(file);
        let Some(OpenFile { kind, node, flags, .. }) = self.files.table.remove(file) else { return };
        self.files.signal_owners.remove(file);
        match kind {
            FileKind::File(ino) => {
                self.vfs.usage.remove_open_file(ino, is_writable(flags));
                self.drop_lease(ino, file);
            }
            FileKind::Directory(Node::File(ino, _)) => self.files.directory_watches.remove(ino, file),
            _ => {}
        }
        self.release_object_of(&kind);
        if let (Some(Node::File(ino, _)), 0) = (node, flags & O_PATH) {
            self.notify_file(ino, if is_writable(flags) { IN_CLOSE_WRITE } else { IN_CLOSE_NOWRITE });
        }
        if let Some(node) = node {
            self.vfs.release(node);
        }
    }

    /// Drops the references of a syscall that no longer blocks.
    pub(crate) fn unpin(&mut self, pinned: Vec<ResolvedFd>, backend: &mut dyn Backend) {
        if !pinned.is_empty() {
            for entry in pinned {
                self.close_file(entry.file);
            }
            self.reap_orphans(backend);
        }
    }

    /// Closes all descriptors of a process.
    pub(crate) fn close_all(&mut self, pid: u32) {
        let fds = self.processes.get_mut(&pid).map(|process| core::mem::take(&mut process.fds)).unwrap_or_default();
        self.drop_process_locks(pid);
        for fd in fds.iter().flatten() {
            self.close_file(fd.file);
        }
    }

    /// Wakes the tasks and epoll instances that wait for `key`, and signals the owners of files with `O_ASYNC`.
    pub(crate) fn notify(&mut self, key: WaitKey, ready: Readiness) {
        self.wake_for_event(key, ready);
        self.notify_epolls(key, ready);
        self.aio.wake_polls(key);
        self.signal_owners(key, ready);
    }
}

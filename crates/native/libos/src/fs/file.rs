//! File descriptors, the open file descriptions that they share, and readiness notification.
//!
//! An open file lives while a descriptor, an in-flight message or a blocked syscall refers to it. The
//! underlying pipe end or socket closes with it.

use crate::abi::Errno;
use crate::context::Context;
use crate::fs::FileSystem;
use crate::fs::dnotify::DirectoryWatches;
use crate::fs::lease::Leases;
use crate::fs::sigio::SignalOwners;
use crate::fs::vfs::Device;
use crate::ids::{
    EpollId, EventFdId, FileId, Ino, InotifyId, PipeId, ProcessHandle, ProgramHandle, QueueId, SocketId, TerminalEnd,
    TimerId,
};
use crate::node::Node;
use crate::table::Table;
use crate::task::Tasks;
use crate::task::descriptors::ResolvedFd;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use linux_raw_sys::general::{
    IN_CLOSE_NOWRITE, IN_CLOSE_WRITE, IN_OPEN, SEEK_CUR, SEEK_DATA, SEEK_END, SEEK_HOLE, SEEK_MAX, SEEK_SET,
};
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
    pinned: Vec<ResolvedFd>,
    /// Files that the running syscall has resolved in this attempt. They are pinned only if it blocks.
    resolved: Vec<ResolvedFd>,
    pub(super) signal_owners: SignalOwners,
    pub(super) leases: Leases,
    pub(super) directory_watches: DirectoryWatches,
    /// The permission bits of the sockets on which `fchmod` was called.
    pub(super) socket_modes: BTreeMap<SocketId, u32>,
}

const MAX_OPEN_FILES: usize = 1 << 20;

impl OpenFiles {
    pub(crate) fn get(&self, file: FileId) -> Option<&OpenFile> {
        self.table.get(file)
    }

    pub(crate) fn get_mut(&mut self, file: FileId) -> Option<&mut OpenFile> {
        self.table.get_mut(file)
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

impl FileSystem {
    /// Creates an open file with one reference.
    pub(crate) fn open_file(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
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
            self.notify_file(context, ino, IN_OPEN);
        }
        if let FileKind::File(ino) = kind {
            self.vfs.usage.add_open_file(ino, is_writable(flags));
        }
        let owner = tasks.current_owner();
        Ok(self.files.table.insert(OpenFile { refs: 1, kind, flags, offset: 0, node, path, owner }))
    }

    /// Drops one reference. If it was the last, closes the file, and returns the object that the caller must release.
    pub(crate) fn drop_reference(&mut self, context: &mut Context, tasks: &Tasks, file: FileId) -> Option<FileKind> {
        let description = self.files.table.get_mut(file)?;
        description.refs = description.refs.checked_sub(1).expect("an open file has a reference");
        if description.refs > 0 {
            return None;
        }
        self.drop_file_locks(context, tasks, file);
        self.epolls.remove_file(file);
        let OpenFile { kind, node, flags, .. } = self.files.table.remove(file)?;
        self.files.signal_owners.remove(file);
        match kind {
            FileKind::File(ino) => {
                self.vfs.usage.remove_open_file(ino, is_writable(flags));
                self.drop_lease(context, ino, file);
            }
            FileKind::Directory(Node::File(ino, _)) => self.files.directory_watches.remove(ino, file),
            FileKind::Socket(id) => _ = self.files.socket_modes.remove(&id),
            _ => {}
        }
        if let (Some(Node::File(ino, _)), 0) = (node, flags & O_PATH) {
            self.notify_file(context, ino, if is_writable(flags) { IN_CLOSE_WRITE } else { IN_CLOSE_NOWRITE });
        }
        if let Some(node) = node {
            self.vfs.release(node);
        }
        Some(kind)
    }

    #[inline]
    pub(crate) fn file(&self, file: FileId) -> Option<&OpenFile> {
        self.files.table.get(file)
    }

    #[inline]
    pub(crate) fn file_mut(&mut self, file: FileId) -> Option<&mut OpenFile> {
        self.files.table.get_mut(file)
    }

    pub(crate) fn open_files(&self) -> &OpenFiles {
        &self.files
    }

    /// Adds a reference, which [`Event::CloseFile`] drops.
    pub(crate) fn hold_file(&mut self, file: FileId) {
        if let Some(file) = self.files.table.get_mut(file) {
            file.refs += 1;
        }
    }

    /// Returns the permission bits that `fstat` reports, and that `bind` gives to the socket's file.
    pub(crate) fn socket_mode(&self, id: SocketId) -> u32 {
        self.files.socket_modes.get(&id).copied().unwrap_or(0o777)
    }

    /// Starts an attempt of a syscall, which has pinned these files if it has blocked before.
    #[inline]
    pub(crate) fn begin_attempt(&mut self, pinned: Vec<ResolvedFd>) {
        self.files.pinned = pinned;
        self.files.resolved.clear();
    }

    /// Returns the files that earlier attempts of the running syscall have resolved.
    #[inline]
    pub(crate) fn pinned_files(&self) -> &[ResolvedFd] {
        &self.files.pinned
    }

    #[inline]
    pub(crate) fn note_resolved(&mut self, entry: ResolvedFd) {
        self.files.resolved.push(entry);
    }

    /// Pins what the running syscall has resolved in this attempt, because it blocks.
    pub(crate) fn pin_resolved(&mut self) {
        while let Some(entry) = self.files.resolved.pop() {
            self.hold_file(entry.file);
            self.files.pinned.push(entry);
        }
    }

    /// Ends an attempt. The caller gets one reference to each file.
    #[inline]
    pub(crate) fn take_pinned(&mut self) -> Vec<ResolvedFd> {
        core::mem::take(&mut self.files.pinned)
    }

    /// Moves the file offset, and returns it.
    pub(crate) fn seek(&mut self, file: FileId, offset: i64, whence: u32) -> Result<u64, Errno> {
        let description = self.files.get(file).ok_or(Errno::EBADF)?;
        let from =
            |base: u64| (base as i64).checked_add(offset).and_then(|new| u64::try_from(new).ok()).ok_or(Errno::EINVAL);
        let new = match (&description.kind, whence) {
            _ if whence > SEEK_MAX => return Err(Errno::EINVAL),
            (
                FileKind::EventFd(_)
                | FileKind::TimerFd(_)
                | FileKind::Epoll(_)
                | FileKind::SignalFd(_)
                | FileKind::Inotify(_)
                | FileKind::Device(_),
                _,
            ) => 0,
            (kind, _) if !kind.has_offset() => return Err(Errno::ESPIPE),
            (_, SEEK_SET) => from(0)?,
            (_, SEEK_CUR) => from(description.offset)?,
            (FileKind::Directory(Node::Proc(_)), SEEK_END) => from(0)?,
            (FileKind::Synthetic(text), SEEK_END) => from(text.len() as u64)?,
            (&FileKind::File(ino), SEEK_END) => from(self.contents(ino)?.size())?,
            (&FileKind::File(ino), SEEK_DATA) => self.contents(ino)?.next_data(offset as u64).ok_or(Errno::ENXIO)?,
            (&FileKind::File(ino), SEEK_HOLE) => {
                let contents = self.contents(ino)?;
                if offset as u64 >= contents.size() {
                    return Err(Errno::ENXIO);
                }
                contents.next_hole(offset as u64..contents.size())
            }
            _ => return Err(Errno::EINVAL),
        };
        self.files.get_mut(file).ok_or(Errno::EBADF)?.offset = new;
        Ok(new)
    }

    /// Releases a pipe end, an epoll instance or an inotify instance.
    pub(crate) fn release_own_object(&mut self, context: &mut Context, kind: &FileKind) {
        match *kind {
            FileKind::PipeReader(pipe) => self.close_pipe(context, pipe, true, false),
            FileKind::PipeWriter(pipe) => self.close_pipe(context, pipe, false, true),
            FileKind::PipeReadWrite(pipe) => self.close_pipe(context, pipe, true, true),
            FileKind::Epoll(epoll) => self.epolls.close(epoll),
            FileKind::Inotify(id) => self.inotify.close(id),
            _ => {}
        }
    }
}

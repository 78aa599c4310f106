//! The operations on an open file, dispatched by its kind: read, write, poll, seek and release.
//!
//! None of them blocks. Each returns the key to wait for, and the syscall layer decides whether to wait.
//!
//! Source: read(2), write(2), poll(2), lseek(2).

use crate::abi::Errno;
use crate::fs::file::FileKind;
use crate::fs::vfs::Device;
use crate::ids::FileId;
use crate::kernel::Libos;
use crate::node::Node;
use crate::wait_queue::{Readiness, WaitKey};
use alloc::vec::Vec;
use linux_raw_sys::general::{O_DIRECT, SEEK_CUR, SEEK_DATA, SEEK_END, SEEK_HOLE, SEEK_MAX, SEEK_SET};

impl Libos {
    /// Reads up to `max` bytes from a file that can block. Returns `None` if there is no data yet.
    pub(crate) fn read_stream(&mut self, kind: &FileKind, max: usize) -> Result<(Option<Vec<u8>>, WaitKey), Errno> {
        Ok(match *kind {
            FileKind::PipeReader(id) | FileKind::PipeReadWrite(id) => (self.read_pipe(id, max)?, WaitKey::Pipe(id)),
            FileKind::Socket(id) => (self.receive_bytes(id, max, false)?, WaitKey::Socket(id)),
            FileKind::EventFd(id) => (self.read_eventfd(id, max)?, WaitKey::Event(id)),
            FileKind::TimerFd(id) => (self.read_timerfd(id, max)?, WaitKey::Timer(id)),
            FileKind::Inotify(id) => (self.inotify.read(id, max)?, WaitKey::Inotify(id)),
            FileKind::OrbitPort => (self.read_orbit_port(max), WaitKey::OrbitPort),
            _ => return Err(Errno::EINVAL),
        })
    }

    /// Writes to a file that can block, and returns how many bytes it accepted. Returns `None` for other files.
    pub(crate) fn write_stream(
        &mut self,
        kind: &FileKind,
        flags: u32,
        bytes: &[u8],
    ) -> Option<(Result<usize, Errno>, WaitKey)> {
        Some(match *kind {
            FileKind::PipeWriter(id) | FileKind::PipeReadWrite(id) => {
                (self.write_pipe_as(id, bytes, flags & O_DIRECT != 0), WaitKey::Pipe(id))
            }
            FileKind::Socket(id) => (self.send_bytes(id, bytes), WaitKey::Socket(id)),
            FileKind::Terminal(end) => (self.write_terminal(end, bytes), WaitKey::Terminal(end.id)),
            FileKind::EventFd(id) => (self.write_eventfd(id, bytes), WaitKey::Event(id)),
            FileKind::OrbitPort => (Ok(self.write_orbit_port(bytes)), WaitKey::OrbitPort),
            _ => return None,
        })
    }

    /// Returns a file's readiness and the wait key that signals changes.
    pub(crate) fn poll_file(&self, file: FileId) -> (Readiness, Option<WaitKey>) {
        let Some(description) = self.files.get(file) else { return (Readiness::ERR, None) };
        match description.kind {
            FileKind::PipeReader(id) => (self.pipe_ready(id, true, false), Some(WaitKey::Pipe(id))),
            FileKind::PipeWriter(id) => (self.pipe_ready(id, false, true), Some(WaitKey::Pipe(id))),
            FileKind::PipeReadWrite(id) => (self.pipe_ready(id, true, true), Some(WaitKey::Pipe(id))),
            FileKind::EventFd(id) => (self.eventfd_ready(id), Some(WaitKey::Event(id))),
            FileKind::TimerFd(id) => (self.timerfd_ready(id), Some(WaitKey::Timer(id))),
            FileKind::Socket(id) => (self.socket_ready(id), Some(WaitKey::Socket(id))),
            FileKind::MessageQueue(id) => (self.posix_queues.readiness(id), Some(WaitKey::Queue(id))),
            FileKind::Epoll(id) => (Readiness::IN.when(self.has_ready_events(id)), Some(WaitKey::Epoll(id))),
            FileKind::Terminal(end) => (self.terminal_ready(end), Some(WaitKey::Terminal(end.id))),
            FileKind::PidFd(handle) => (self.process_ready(handle), Some(WaitKey::Exited(handle.pid))),
            FileKind::SignalFd(mask) => self.signalfd_ready(mask),
            FileKind::Inotify(id) => {
                (Readiness::IN.when(self.inotify.queued_bytes(id) > 0), Some(WaitKey::Inotify(id)))
            }
            FileKind::OrbitPort => {
                (Readiness::IN.when(!self.orbit_input.is_empty()).union(Readiness::OUT), Some(WaitKey::OrbitPort))
            }
            _ => (Readiness::IN.union(Readiness::OUT), None),
        }
    }

    /// Like [`Self::poll_file`], with `POLLRDNORM` and `POLLWRNORM` for the files that report them.
    pub(crate) fn poll_events(&self, file: FileId) -> (Readiness, Option<WaitKey>) {
        match self.poll_file(file) {
            plain @ (_, Some(WaitKey::Event(_) | WaitKey::Timer(_) | WaitKey::Signal(_))) => plain,
            (ready, key) => (ready.with_norm_flags(), key),
        }
    }

    /// Returns whether a read at `offset` would return data rather than end of file.
    pub(crate) fn has_data(&self, file: FileId, offset: u64) -> bool {
        match self.files.get(file).map(|file| &file.kind) {
            Some(FileKind::PipeReader(id) | FileKind::PipeReadWrite(id)) => self.pipe_len(*id) > 0,
            Some(FileKind::Socket(id)) => self.socket_readable_bytes(*id) > 0,
            Some(FileKind::File(ino)) => self.vfs.stat(*ino).is_ok_and(|stat| stat.size > offset),
            Some(FileKind::Device(Device::Null)) => false,
            _ => self.poll_file(file).0.0 & Readiness::IN.0 != 0,
        }
    }

    /// `FIONREAD`. The result is negative if the offset is beyond the end of a regular file.
    pub(crate) fn readable_bytes(&self, file: FileId) -> Result<i32, Errno> {
        let description = self.files.get(file).ok_or(Errno::EBADF)?;
        Ok(match description.kind {
            FileKind::PipeReader(id) | FileKind::PipeWriter(id) | FileKind::PipeReadWrite(id) => {
                self.pipe_len(id) as i32
            }
            FileKind::Terminal(end) => self.terminal_readable_bytes(end) as i32,
            FileKind::Socket(id) if self.socket(id)?.is_listening() => return Err(Errno::EINVAL),
            FileKind::Socket(id) => self.socket_readable_bytes(id) as i32,
            FileKind::Inotify(id) => self.inotify.queued_bytes(id) as i32,
            FileKind::File(ino) => self.vfs.stat(ino)?.size.wrapping_sub(description.offset) as i32,
            _ => return Err(Errno::ENOTTY),
        })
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

    /// Releases the object behind an open file after its last close.
    pub(crate) fn release_object_of(&mut self, kind: &FileKind) {
        match *kind {
            FileKind::PipeReader(pipe) => self.close_pipe(pipe, true, false),
            FileKind::PipeWriter(pipe) => self.close_pipe(pipe, false, true),
            FileKind::PipeReadWrite(pipe) => self.close_pipe(pipe, true, true),
            FileKind::EventFd(event) => {
                self.eventfds.remove(event);
            }
            FileKind::Terminal(end) => self.close_terminal(end),
            FileKind::TimerFd(timer) => self.delete_timer(timer),
            FileKind::Epoll(epoll) => self.epolls.close(epoll),
            FileKind::Socket(socket) => self.close_socket(socket),
            FileKind::MessageQueue(id) => self.release_queue(id),
            FileKind::Inotify(id) => self.inotify.close(id),
            _ => {}
        }
    }
}

//! The operations on an open file, dispatched by its kind: read, write, poll, seek and release.
//!
//! None of them blocks. Each returns the key to wait for, and the syscall layer decides whether to wait.
//!
//! Source: read(2), write(2), poll(2), lseek(2).

use crate::abi::Errno;
use crate::backend::Backend;
use crate::context::Event;
use crate::fs::file::FileKind;
use crate::fs::vfs::Device;
use crate::ids::{EpollId, FileId, PipeId, TerminalEnd};
use crate::kernel::Libos;
use crate::net::rights::Rights;
use crate::task::descriptors::ResolvedFd;
use crate::wait_queue::{Readiness, WaitKey};
use alloc::vec::Vec;
use linux_raw_sys::general::O_DIRECT;

impl Libos {
    /// Reads up to `max` bytes from a file that can block. Returns `None` if there is no data yet.
    pub(crate) fn read_stream(&mut self, kind: &FileKind, max: usize) -> Result<(Option<Vec<u8>>, WaitKey), Errno> {
        Ok(match *kind {
            FileKind::PipeReader(id) | FileKind::PipeReadWrite(id) => (self.read_pipe(id, max)?, WaitKey::Pipe(id)),
            FileKind::Socket(id) => {
                let bytes = self.network.receive_bytes(&mut self.context, id, max, false)?;
                // The message may have carried the last reference to the sender.
                self.handle_events();
                (bytes, WaitKey::Socket(id))
            }
            FileKind::EventFd(id) => (self.ipc.eventfds.read_eventfd(&mut self.context, id, max)?, WaitKey::Event(id)),
            FileKind::TimerFd(id) => {
                (self.timers.read_timerfd(&mut self.context, &self.tasks, id, max)?, WaitKey::Timer(id))
            }
            FileKind::Inotify(id) => (self.fs.read_inotify(id, max)?, WaitKey::Inotify(id)),
            FileKind::OrbitPort => (self.fs.read_orbit_port(max), WaitKey::OrbitPort),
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
            FileKind::Socket(id) => {
                (self.network.send_bytes(&mut self.context, &self.tasks, id, bytes), WaitKey::Socket(id))
            }
            FileKind::Terminal(end) => (self.write_terminal(end, bytes), WaitKey::Terminal(end.id)),
            FileKind::EventFd(id) => {
                (self.ipc.eventfds.write_eventfd(&mut self.context, id, bytes), WaitKey::Event(id))
            }
            FileKind::OrbitPort => (Ok(self.fs.write_orbit_port(&mut self.context, bytes)), WaitKey::OrbitPort),
            _ => return None,
        })
    }

    /// Returns a file's readiness and the wait key that signals changes.
    pub(crate) fn poll_file(&self, file: FileId) -> (Readiness, Option<WaitKey>) {
        let Some(description) = self.fs.file(file) else { return (Readiness::ERR, None) };
        match description.kind {
            FileKind::PipeReader(id) => (self.fs.pipe_ready(id, true, false), Some(WaitKey::Pipe(id))),
            FileKind::PipeWriter(id) => (self.fs.pipe_ready(id, false, true), Some(WaitKey::Pipe(id))),
            FileKind::PipeReadWrite(id) => (self.fs.pipe_ready(id, true, true), Some(WaitKey::Pipe(id))),
            FileKind::EventFd(id) => (self.ipc.eventfds.eventfd_ready(id), Some(WaitKey::Event(id))),
            FileKind::TimerFd(id) => (self.timers.timerfd_ready(id), Some(WaitKey::Timer(id))),
            FileKind::Socket(id) => (self.network.socket_ready(id), Some(WaitKey::Socket(id))),
            FileKind::MessageQueue(id) => (self.ipc.posix_queues.readiness(id), Some(WaitKey::Queue(id))),
            FileKind::Epoll(id) => (Readiness::IN.when(self.has_ready_events(id)), Some(WaitKey::Epoll(id))),
            FileKind::Terminal(end) => {
                (self.terminals.terminal_ready(&self.context, end), Some(WaitKey::Terminal(end.id)))
            }
            FileKind::PidFd(handle) => (self.tasks.process_ready(handle), Some(WaitKey::Exited(handle.pid))),
            FileKind::SignalFd(mask) => self.tasks.signalfd_ready(mask),
            FileKind::Inotify(id) => (Readiness::IN.when(self.fs.inotify_bytes(id) > 0), Some(WaitKey::Inotify(id))),
            FileKind::OrbitPort => {
                (Readiness::IN.when(self.fs.has_orbit_input()).union(Readiness::OUT), Some(WaitKey::OrbitPort))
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
        match self.fs.file(file).map(|file| &file.kind) {
            Some(FileKind::PipeReader(id) | FileKind::PipeReadWrite(id)) => self.fs.pipe_len(*id) > 0,
            Some(FileKind::Socket(id)) => self.network.socket_readable_bytes(*id) > 0,
            Some(FileKind::File(ino)) => self.fs.vfs().stat(*ino).is_ok_and(|stat| stat.size > offset),
            Some(FileKind::Device(Device::Null)) => false,
            _ => self.poll_file(file).0.0 & Readiness::IN.0 != 0,
        }
    }

    /// `FIONREAD`. The result is negative if the offset is beyond the end of a regular file.
    pub(crate) fn readable_bytes(&self, file: FileId) -> Result<i32, Errno> {
        let description = self.fs.file(file).ok_or(Errno::EBADF)?;
        Ok(match description.kind {
            FileKind::PipeReader(id) | FileKind::PipeWriter(id) | FileKind::PipeReadWrite(id) => {
                self.fs.pipe_len(id) as i32
            }
            FileKind::Terminal(end) => self.terminals.terminal_readable_bytes(end) as i32,
            FileKind::Socket(id) if self.network.socket(id)?.is_listening() => return Err(Errno::EINVAL),
            FileKind::Socket(id) => self.network.socket_readable_bytes(id) as i32,
            FileKind::Inotify(id) => self.fs.inotify_bytes(id) as i32,
            FileKind::File(ino) => self.fs.vfs().stat(ino)?.size.wrapping_sub(description.offset) as i32,
            _ => return Err(Errno::ENOTTY),
        })
    }

    /// Drops one reference to an open file, and releases its object if that was the last.
    pub(super) fn release_file(&mut self, file: FileId) {
        if let Some(kind) = self.fs.drop_reference(&mut self.context, &self.tasks, file) {
            self.release_object_of(&kind);
        }
    }

    /// Releases the pipe end, socket or other object of a file that has closed, or that could not be opened.
    pub(crate) fn release_object_of(&mut self, kind: &FileKind) {
        let context = &mut self.context;
        match *kind {
            FileKind::EventFd(id) => self.ipc.eventfds.close_eventfd(id),
            FileKind::Terminal(end) => self.terminals.close_terminal(context, &mut self.tasks, &mut self.fs, end),
            FileKind::TimerFd(id) => self.timers.delete_timer(context, &mut self.tasks, id),
            FileKind::Socket(id) => self.network.close_socket(context, id),
            FileKind::MessageQueue(id) => self.ipc.posix_queues.release_queue(context, &self.tasks, &self.fs, id),
            _ => self.fs.release_own_object(context, kind),
        }
    }

    /// Drops the references of a syscall that no longer blocks.
    pub(crate) fn unpin(&mut self, pinned: Vec<ResolvedFd>, backend: &mut dyn Backend) {
        if !pinned.is_empty() {
            for entry in pinned {
                self.close_file(entry.file);
            }
            self.fs.reap_orphans(&mut self.context, backend);
        }
    }

    /// Closes all descriptors of a process.
    pub(crate) fn close_all(&mut self, pid: u32) {
        let fds = self.tasks.process_mut(pid).map(|process| core::mem::take(&mut process.fds)).unwrap_or_default();
        self.fs.drop_process_locks(&mut self.context, &self.tasks, pid);
        for fd in fds.iter().flatten() {
            self.close_file(fd.file);
        }
    }

    /// Returns the number of bytes written.
    pub(crate) fn write_pipe(&mut self, id: PipeId, bytes: &[u8]) -> Result<usize, Errno> {
        self.write_pipe_as(id, bytes, false)
    }

    /// Lets the exec agent refill a terminal whose input has been read or discarded.
    pub(crate) fn refill_terminal(&mut self, id: u32) {
        if let Some(session) = self.terminals.find_terminal(id).and_then(|terminal| terminal.exec_session) {
            self.forward_stdin(session);
        }
    }

    /// Drops one reference to an open file, and closes the file if it was the last.
    pub(crate) fn close_file(&mut self, file: FileId) {
        self.context.emit(Event::CloseFile(file));
        self.handle_events();
    }

    /// Closes the files of a message that the receiver does not get.
    pub(crate) fn close_rights(&mut self, rights: Rights) {
        self.network.discard_rights(&mut self.context, rights);
        self.handle_events();
    }

    /// Fails with `ETOOMANYREFS` if `user` has more than `limit` files in messages that can still be received.
    pub(crate) fn check_files_in_flight(&mut self, user: u32, limit: u64) -> Result<(), Errno> {
        if self.network.exceeds_files_in_flight(user, limit) {
            self.context.emit(Event::CollectSockets);
            self.handle_events();
        }
        if self.network.exceeds_files_in_flight(user, limit) { Err(Errno::ETOOMANYREFS) } else { Ok(()) }
    }

    /// Reads from a pipe, and refills it if it is the input of an exec session. Returns `None` if the reader must wait.
    pub(crate) fn read_pipe(&mut self, id: PipeId, max: usize) -> Result<Option<Vec<u8>>, Errno> {
        let bytes = self.fs.take_from_pipe(&mut self.context, id, max)?;
        if bytes.is_some()
            && let Some((session, true)) = self.fs.pipe(id).and_then(|pipe| pipe.exec_session)
        {
            self.forward_stdin(session);
        }
        Ok(bytes)
    }

    /// Writes as much as fits into a pipe. The output of an exec session is forwarded meanwhile, which makes room.
    fn write_pipe_as(&mut self, id: PipeId, bytes: &[u8], is_packet: bool) -> Result<usize, Errno> {
        let mut done = self.fs.put_into_pipe(&mut self.context, id, bytes, is_packet)?;
        let Some((session, false)) = self.fs.pipe(id).and_then(|pipe| pipe.exec_session) else { return Ok(done) };
        let mut len = done;
        while len > 0 {
            self.forward_output(session);
            len = self.fs.put_into_pipe(&mut self.context, id, &bytes[done..], is_packet).unwrap_or(0);
            done += len;
        }
        Ok(done)
    }

    /// Writes as much as fits into a terminal. The output of an exec session is forwarded meanwhile, which makes room.
    pub(crate) fn write_terminal(&mut self, end: TerminalEnd, bytes: &[u8]) -> Result<usize, Errno> {
        let mut done = self.terminals.put_into_terminal(&mut self.context, &mut self.tasks, end, bytes)?;
        if end.is_master {
            return Ok(done);
        }
        let Some(session) = self.terminals.find_terminal(end.id).and_then(|terminal| terminal.exec_session) else {
            return Ok(done);
        };
        let mut len = done;
        while len > 0 {
            self.forward_output(session);
            len =
                self.terminals.put_into_terminal(&mut self.context, &mut self.tasks, end, &bytes[done..]).unwrap_or(0);
            done += len;
        }
        Ok(done)
    }

    /// Takes up to `max` events of an epoll instance, each as its bits and the data of its watch.
    pub(crate) fn take_events(&mut self, id: EpollId, max: usize) -> Vec<(u32, u64)> {
        // A watch that is reported goes to the end of the ready list, and must not be visited again.
        let mut remaining = self.fs.ready_list_len(id);
        let mut events = Vec::with_capacity(remaining.min(max));
        while remaining > 0 && events.len() < max {
            remaining -= 1;
            let Some((watch, file)) = self.fs.pop_ready_watch(id) else { continue };
            let ready = self.poll_events(file).0;
            events.extend(self.fs.report_watch(id, watch, ready));
        }
        events
    }

    /// Returns whether `epoll_wait` would report an event.
    pub(crate) fn has_ready_events(&self, id: EpollId) -> bool {
        self.fs.has_ready_events(id, |file| self.poll_events(file).0)
    }
}

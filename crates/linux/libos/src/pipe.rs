//! Pipes and FIFOs.
//!
//! Writes of up to 4096 bytes are atomic. As on Linux, capacity is counted in pages: a small write may share
//! the last page, and other writes start new pages. Programs can observe this through when a write blocks.

use crate::context::{SyscallContext, SyscallResult};
use crate::errno::Errno;
use crate::file::{FileKind, O_CLOEXEC, O_DIRECT, O_NONBLOCK, O_WRONLY, Readiness};
use crate::kernel::Libos;
use crate::vfs::Ino;
use crate::wait_queue::WaitKey;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

const DEFAULT_CAPACITY: usize = 64 << 10;
const MAX_CAPACITY: usize = 1 << 20;
/// Page size, which is also the atomic write limit (`PIPE_BUF`).
const PAGE: usize = 4096;
const MAX_PIPES: usize = 1 << 16;

#[derive(Clone, Debug)]
pub(crate) struct Pipe {
    bytes: VecDeque<u8>,
    /// Start and end offset of the data in each page, oldest first.
    pages: VecDeque<(usize, usize)>,
    capacity: usize,
    pub(crate) readers: u32,
    pub(crate) writers: u32,
    /// How many times the FIFO has been opened for reading and for writing.
    pub(crate) open_counts: [u64; 2],
    /// The inode of a FIFO.
    pub(crate) ino: Option<Ino>,
    /// Permissions, used only by `fstat`.
    pub(crate) mode: u32,
    /// The `pollux exec` session at the other end, and whether the session is the writer.
    pub(crate) exec_session: Option<(u64, bool)>,
}

/// Copies up to `max` bytes from the front of a queue.
pub(crate) fn copy_front(bytes: &VecDeque<u8>, max: usize) -> Vec<u8> {
    let (first, second) = bytes.as_slices();
    let first = &first[..max.min(first.len())];
    [first, &second[..(max - first.len()).min(second.len())]].concat()
}

impl Pipe {
    fn is_full(&self) -> bool {
        self.pages.len() >= self.capacity / PAGE
    }

    fn take(&mut self, max: usize) -> Vec<u8> {
        let taken = copy_front(&self.bytes, max);
        self.bytes.drain(..taken.len());
        let mut remaining = taken.len();
        while let Some((start, end)) = self.pages.front_mut().filter(|_| remaining > 0) {
            let chunk = remaining.min(*end - *start);
            *start += chunk;
            remaining -= chunk;
            if start == end {
                self.pages.pop_front();
            }
        }
        taken
    }

    /// Appends as much as fits, and returns the number of bytes.
    fn put(&mut self, bytes: &[u8]) -> usize {
        let partial = bytes.len() % PAGE;
        let mut done = 0;
        if let Some((_, end)) = self.pages.back_mut().filter(|page| partial > 0 && page.1 + partial <= PAGE) {
            *end += partial;
            done = partial;
        }
        while done < bytes.len() && !self.is_full() {
            let chunk = (bytes.len() - done).min(PAGE);
            self.pages.push_back((0, chunk));
            done += chunk;
        }
        self.bytes.extend(&bytes[..done]);
        done
    }
}

impl Libos {
    pub(crate) fn new_pipe(&mut self) -> Result<u32, Errno> {
        if self.pipes.len() >= MAX_PIPES {
            return Err(Errno::ENFILE);
        }
        Ok(self.pipes.insert(Pipe {
            bytes: VecDeque::new(),
            pages: VecDeque::new(),
            capacity: DEFAULT_CAPACITY,
            readers: 0,
            writers: 0,
            open_counts: [0; 2],
            ino: None,
            mode: 0o600,
            exec_session: None,
        }))
    }

    /// Returns up to `max` bytes without consuming them.
    pub(crate) fn peek_pipe(&self, id: u32, max: usize) -> Vec<u8> {
        self.pipes.get(id).map(|pipe| copy_front(&pipe.bytes, max)).unwrap_or_default()
    }

    pub(crate) fn read_pipe(&mut self, id: u32, max: usize) -> Result<Option<Vec<u8>>, Errno> {
        let pipe = self.pipes.get_mut(id).ok_or(Errno::EBADF)?;
        if pipe.bytes.is_empty() {
            return Ok((pipe.writers == 0 || max == 0).then(Vec::new));
        }
        let (was_full, taken, exec_session) = (pipe.is_full(), pipe.take(max), pipe.exec_session);
        if was_full {
            self.notify(WaitKey::Pipe(id), Readiness::OUT);
        }
        if let Some((session, true)) = exec_session {
            self.forward_stdin(session);
        }
        Ok(Some(taken))
    }

    /// Returns the number of bytes written.
    pub(crate) fn write_pipe(&mut self, id: u32, bytes: &[u8]) -> Result<usize, Errno> {
        let pipe = self.pipes.get_mut(id).ok_or(Errno::EBADF)?;
        if pipe.readers == 0 {
            return Err(Errno::EPIPE);
        }
        let (len, exec_session) = (pipe.put(bytes), pipe.exec_session);
        if len > 0 {
            self.notify(WaitKey::Pipe(id), Readiness::IN);
        }
        if let Some((session, false)) = exec_session {
            self.forward_output(session);
        }
        Ok(len)
    }

    pub(crate) fn pipe_ready(&self, id: u32, reads: bool, writes: bool) -> Readiness {
        let Some(pipe) = self.pipes.get(id) else { return Readiness::ERR };
        let has_space = !pipe.is_full();
        let had_writer = pipe.ino.is_none() || pipe.open_counts[1] > 0;
        let readable =
            Readiness::IN.when(!pipe.bytes.is_empty()).union(Readiness::HUP.when(pipe.writers == 0 && had_writer));
        let writable = Readiness::OUT.when(has_space).union(Readiness::ERR.when(pipe.readers == 0));
        match (reads, writes) {
            (true, false) => readable,
            (false, _) => writable,
            (true, true) => readable.union(writable),
        }
    }

    pub(crate) fn close_pipe(&mut self, id: u32, reads: bool, writes: bool) {
        let Some(pipe) = self.pipes.get_mut(id) else { return };
        pipe.readers -= u32::from(reads);
        pipe.writers -= u32::from(writes);
        if pipe.readers + pipe.writers == 0 {
            let ino = self.pipes.remove(id).and_then(|pipe| pipe.ino);
            ino.into_iter().for_each(|ino| self.vfs.detach_pipe(ino));
        }
        self.notify(WaitKey::Pipe(id), Readiness::ALL);
    }

    /// Returns the number of buffered bytes.
    pub(crate) fn pipe_len(&self, id: u32) -> usize {
        self.pipes.get(id).map_or(0, |pipe| pipe.bytes.len())
    }
}

impl SyscallContext<'_> {
    pub(crate) fn pipe(&mut self, to: u64, flags: u64) -> SyscallResult {
        let flags = flags as u32;
        if flags & !(O_CLOEXEC | O_NONBLOCK | O_DIRECT) != 0 {
            return Err(Errno::EINVAL.into());
        }
        let id = self.os.new_pipe()?;
        if let Some(pipe) = self.os.pipes.get_mut(id) {
            (pipe.readers, pipe.writers) = (1, 1);
        }
        let path = alloc::format!("pipe:[{id}]").into_bytes();
        let reader = match self.open_anonymous(FileKind::PipeReader(id), flags, &path) {
            Ok(fd) => fd,
            Err(errno) => {
                self.os.close_pipe(id, false, true);
                return Err(errno.into());
            }
        };
        let writer = match self.open_anonymous(FileKind::PipeWriter(id), flags | O_WRONLY, &path) {
            Ok(fd) => fd,
            Err(errno) => {
                let _ = self.close(reader);
                return Err(errno.into());
            }
        };
        if let Err(errno) = self.write_u64(to, reader | writer << 32) {
            let _ = (self.close(reader), self.close(writer));
            return Err(errno.into());
        }
        Ok(0)
    }

    /// `F_GETPIPE_SZ` and `F_SETPIPE_SZ`.
    pub(crate) fn pipe_capacity(&mut self, kind: &FileKind, requested: Option<u64>) -> SyscallResult {
        let (FileKind::PipeReader(id) | FileKind::PipeWriter(id) | FileKind::PipeReadWrite(id)) = *kind else {
            return Err(Errno::EBADF.into());
        };
        let pipe = self.os.pipes.get_mut(id).ok_or(Errno::EBADF)?;
        if let Some(requested) = requested {
            if requested > MAX_CAPACITY as u64 {
                return Err(Errno::EPERM.into());
            }
            let capacity = (requested as usize).max(PAGE).next_power_of_two();
            if capacity < pipe.pages.len() * PAGE {
                return Err(Errno::EBUSY.into());
            }
            pipe.capacity = capacity;
        }
        let capacity = pipe.capacity as u64;
        if requested.is_some() {
            self.os.notify(WaitKey::Pipe(id), Readiness::OUT);
        }
        Ok(capacity)
    }
}

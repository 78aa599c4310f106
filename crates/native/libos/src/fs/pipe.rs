//! Pipes and FIFOs.
//!
//! Writes of up to 4096 bytes are atomic. As on Linux, capacity is counted in pages: a small write may share
//! the last page, and other writes start new pages. Programs can observe this through when a write blocks.
//!
//! Source: pipe(7), fifo(7), pipe(2) for packet mode.

use crate::abi::Errno;
use crate::context::Context;
use crate::fs::FileSystem;
use crate::fs::file::{FileKind, O_ACCMODE, O_NONBLOCK, O_RDONLY, O_WRONLY};
use crate::fs::vfs::InodeData;
use crate::ids::{Ino, PipeId};
use crate::task::Tasks;
use crate::wait_queue::{Readiness, WaitKey};
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

const DEFAULT_CAPACITY: usize = 64 << 10;
/// `/proc/sys/fs/pipe-max-size`.
const MAX_CAPACITY: usize = 1 << 20;
/// Page size, which is also the atomic write limit (`PIPE_BUF`).
const PAGE: usize = 4096;
const MAX_PIPES: usize = 1 << 16;

/// The unread part of one page.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Buffer {
    start: usize,
    end: usize,
    /// Written with `O_DIRECT`: a read ends with this buffer, and discards the rest of it.
    is_packet: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Pipe {
    #[serde(with = "crate::serde_support::byte_queue")]
    bytes: VecDeque<u8>,
    /// Oldest first.
    pages: VecDeque<Buffer>,
    capacity: usize,
    pub(crate) readers: u32,
    pub(crate) writers: u32,
    /// How many times the FIFO has been opened for reading and for writing.
    pub(crate) open_counts: [u64; 2],
    /// The inode of a FIFO.
    pub(crate) ino: Option<Ino>,
    /// Permissions, used only by `fstat`.
    pub(crate) mode: u32,
    pub(crate) owner: (u32, u32),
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
        let mut len = 0;
        let mut discarded = 0;
        while let Some(page) = self.pages.front_mut()
            && len < max
        {
            let chunk = (max - len).min(page.end - page.start);
            page.start += chunk;
            len += chunk;
            let Buffer { start, end, is_packet } = *page;
            if start == end || is_packet {
                self.pages.pop_front();
            }
            if is_packet {
                discarded = end - start;
                break;
            }
        }
        let taken = copy_front(&self.bytes, len);
        self.bytes.drain(..len + discarded);
        if self.bytes.is_empty() && self.bytes.capacity() > PAGE {
            self.bytes = VecDeque::new();
        }
        taken
    }

    /// Appends as much as fits, and returns the number of bytes.
    fn put(&mut self, bytes: &[u8], is_packet: bool) -> usize {
        let partial = bytes.len() % PAGE;
        let mut done = 0;
        if let Some(page) = self.pages.back_mut().filter(|page| !page.is_packet && page.end + partial <= PAGE) {
            page.end += partial;
            done = partial;
        }
        while done < bytes.len() && !self.is_full() {
            let chunk = (bytes.len() - done).min(PAGE);
            self.pages.push_back(Buffer { start: 0, end: chunk, is_packet });
            done += chunk;
        }
        self.bytes.extend(&bytes[..done]);
        done
    }
}

impl FileSystem {
    pub(crate) fn new_pipe(&mut self, tasks: &Tasks) -> Result<PipeId, Errno> {
        if self.pipes.len() >= MAX_PIPES {
            return Err(Errno::ENFILE);
        }
        let owner = tasks.current_owner();
        Ok(self.pipes.insert(Pipe {
            owner,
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

    /// Adds a reader, a writer or both, as the access mode in `flags` says.
    pub(crate) fn open_pipe(&mut self, context: &mut Context, id: PipeId, flags: u32) -> Result<FileKind, Errno> {
        let reads = flags & O_ACCMODE != O_WRONLY;
        let writes = flags & O_ACCMODE != O_RDONLY;
        let pipe = self.pipes.get_mut(id).ok_or(Errno::ENXIO)?;
        pipe.readers += u32::from(reads);
        pipe.writers += u32::from(writes);
        pipe.open_counts = [pipe.open_counts[0] + u64::from(reads), pipe.open_counts[1] + u64::from(writes)];
        context.wake_all(WaitKey::Pipe(id));
        Ok(match (reads, writes) {
            (true, true) => FileKind::PipeReadWrite(id),
            (true, false) => FileKind::PipeReader(id),
            _ => FileKind::PipeWriter(id),
        })
    }

    /// Opens the FIFO `ino`, whose pipe is `existing` if it is already open.
    pub(crate) fn open_fifo(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        ino: Ino,
        existing: Option<PipeId>,
        flags: u32,
    ) -> Result<FileKind, Errno> {
        let readers = existing.and_then(|id| self.pipes.get(id)).map_or(0, |pipe| pipe.readers);
        if flags & O_ACCMODE == O_ACCMODE {
            return Err(Errno::EINVAL);
        }
        if flags & (O_ACCMODE | O_NONBLOCK) == O_WRONLY | O_NONBLOCK && readers == 0 {
            return Err(Errno::ENXIO);
        }
        let id = existing.map_or_else(|| self.new_pipe(tasks), Ok)?;
        self.vfs.get_mut(ino)?.data = InodeData::Pipe(Some(id));
        self.pipes.get_mut(id).ok_or(Errno::ENXIO)?.ino = Some(ino);
        self.open_pipe(context, id, flags)
    }

    /// `F_GETPIPE_SZ`.
    pub(crate) fn pipe_capacity(&self, id: PipeId) -> usize {
        self.pipes.get(id).map_or(0, |pipe| pipe.capacity)
    }

    /// `F_SETPIPE_SZ`. Returns the new capacity.
    pub(crate) fn resize_pipe(&mut self, context: &mut Context, id: PipeId, requested: u32) -> Result<usize, Errno> {
        let pipe = self.pipes.get_mut(id).ok_or(Errno::EBADF)?;
        let capacity =
            requested.checked_next_power_of_two().map(|capacity| PAGE.max(capacity as usize)).ok_or(Errno::EINVAL)?;
        if capacity > MAX_CAPACITY {
            return Err(Errno::EPERM);
        }
        if capacity < pipe.pages.len() * PAGE {
            return Err(Errno::EBUSY);
        }
        pipe.capacity = capacity;
        context.notify(WaitKey::Pipe(id), Readiness::OUT);
        Ok(capacity)
    }

    /// Returns up to `max` bytes without consuming them.
    pub(crate) fn peek_pipe(&self, id: PipeId, max: usize) -> Vec<u8> {
        self.pipes.get(id).map(|pipe| copy_front(&pipe.bytes, max)).unwrap_or_default()
    }

    pub(crate) fn take_from_pipe(
        &mut self,
        context: &mut Context,
        id: PipeId,
        max: usize,
    ) -> Result<Option<Vec<u8>>, Errno> {
        let pipe = self.pipes.get_mut(id).ok_or(Errno::EBADF)?;
        if pipe.bytes.is_empty() {
            return Ok((pipe.writers == 0 || max == 0).then(Vec::new));
        }
        let was_full = pipe.is_full();
        let taken = pipe.take(max);
        if was_full {
            context.notify(WaitKey::Pipe(id), Readiness::OUT);
        }
        Ok(Some(taken))
    }

    pub(crate) fn put_into_pipe(
        &mut self,
        context: &mut Context,
        id: PipeId,
        bytes: &[u8],
        is_packet: bool,
    ) -> Result<usize, Errno> {
        let pipe = self.pipes.get_mut(id).ok_or(Errno::EBADF)?;
        if pipe.readers == 0 {
            return Err(Errno::EPIPE);
        }
        // A pipe whose reader keeps up still works, and a writer still waits for a full one.
        if context.is_memory_short && pipe.bytes.len() >= PAGE && !pipe.is_full() && pipe.exec_session.is_none() {
            return Err(Errno::ENOMEM);
        }
        let done = pipe.put(bytes, is_packet);
        if done > 0 {
            context.notify(WaitKey::Pipe(id), Readiness::IN);
        }
        Ok(done)
    }

    pub(crate) fn pipe_ready(&self, id: PipeId, reads: bool, writes: bool) -> Readiness {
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

    pub(crate) fn close_pipe(&mut self, context: &mut Context, id: PipeId, reads: bool, writes: bool) {
        let Some(pipe) = self.pipes.get_mut(id) else { return };
        pipe.readers -= u32::from(reads);
        pipe.writers -= u32::from(writes);
        if pipe.readers + pipe.writers == 0 {
            let ino = self.pipes.remove(id).and_then(|pipe| pipe.ino);
            if let Some(ino) = ino {
                self.vfs.detach_pipe(ino);
            }
        }
        context.notify(WaitKey::Pipe(id), Readiness::ALL);
    }

    /// Returns the number of buffered bytes.
    pub(crate) fn pipe_len(&self, id: PipeId) -> usize {
        self.pipes.get(id).map_or(0, |pipe| pipe.bytes.len())
    }

    pub(crate) fn pipe(&self, id: PipeId) -> Option<&Pipe> {
        self.pipes.get(id)
    }

    /// Creates a pipe with both ends open, of which an exec session has one.
    pub(crate) fn new_session_pipe(&mut self, tasks: &Tasks, session: u64, is_input: bool) -> Result<PipeId, Errno> {
        let id = self.new_pipe(tasks)?;
        let pipe = self.pipes.get_mut(id).expect("the pipe has just been created");
        pipe.readers = 1;
        pipe.writers = 1;
        pipe.exec_session = Some((session, is_input));
        Ok(id)
    }
}

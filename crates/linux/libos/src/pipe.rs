//! Pipes, named or not.
//!
//! Invariant: a write of up to 4096 bytes goes in as a whole or not at all; a pipe never holds more than its capacity.
//! That is counted as Linux counts it, in pages, which small writes share and others begin anew: programs see it when a
//! write would wait.

use crate::errno::Errno;
use crate::file::{Kind, O_CLOEXEC, O_DIRECT, O_NONBLOCK, O_WRONLY, Ready};
use crate::kernel::Libos;
use crate::turn::{Answer, Turn};
use crate::vfs::Ino;
use crate::waits::Key;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

const CAPACITY: usize = 64 << 10;
const CAPACITY_MAX: usize = 1 << 20;
/// Writes up to here are not torn (`PIPE_BUF`): they fit into a page.
const PAGE: usize = 4096;
/// Most pipes of a machine.
const PIPES_MAX: usize = 1 << 16;

#[derive(Clone, Debug)]
pub(crate) struct Pipe {
    bytes: VecDeque<u8>,
    /// Its pages, oldest first: where in each the bytes begin, and end.
    pages: VecDeque<(usize, usize)>,
    capacity: usize,
    pub(crate) readers: u32,
    pub(crate) writers: u32,
    /// How often it has been opened by name: for reading, and for writing.
    pub(crate) opened: [u64; 2],
    /// Its name in the tree, if it has one.
    pub(crate) ino: Option<Ino>,
    /// Its permissions, which nobody asks about but `fstat`.
    pub(crate) mode: u32,
    /// The session of the desk at its other end, and whether that writes.
    pub(crate) desk: Option<(u64, bool)>,
}

/// A copy of a queue's first bytes, made by slices.
pub(crate) fn front(bytes: &VecDeque<u8>, max: usize) -> Vec<u8> {
    let (first, second) = bytes.as_slices();
    let first = &first[..max.min(first.len())];
    [first, &second[..(max - first.len()).min(second.len())]].concat()
}

impl Pipe {
    fn is_full(&self) -> bool {
        self.pages.len() >= self.capacity / PAGE
    }

    fn take(&mut self, max: usize) -> Vec<u8> {
        let taken = front(&self.bytes, max);
        self.bytes.drain(..taken.len());
        let mut left = taken.len();
        while let Some((begin, end)) = self.pages.front_mut().filter(|_| left > 0) {
            let piece = left.min(*end - *begin);
            *begin += piece;
            left -= piece;
            if begin == end {
                self.pages.pop_front();
            }
        }
        taken
    }

    /// How many bytes went in.
    fn put(&mut self, bytes: &[u8]) -> usize {
        let odd = bytes.len() % PAGE;
        let mut done = 0;
        if let Some((_, end)) = self.pages.back_mut().filter(|page| odd > 0 && page.1 + odd <= PAGE) {
            *end += odd;
            done = odd;
        }
        while done < bytes.len() && !self.is_full() {
            let piece = (bytes.len() - done).min(PAGE);
            self.pages.push_back((0, piece));
            done += piece;
        }
        self.bytes.extend(&bytes[..done]);
        done
    }
}

impl Libos {
    pub(crate) fn new_pipe(&mut self) -> Result<u32, Errno> {
        if self.pipes.len() >= PIPES_MAX {
            return Err(Errno::ENFILE);
        }
        Ok(self.pipes.insert(Pipe {
            bytes: VecDeque::new(),
            pages: VecDeque::new(),
            capacity: CAPACITY,
            readers: 0,
            writers: 0,
            opened: [0; 2],
            ino: None,
            mode: 0o600,
            desk: None,
        }))
    }

    /// `None`: nothing there yet.
    /// What a read would take, left where it is.
    pub(crate) fn peek_pipe(&self, id: u32, max: usize) -> Vec<u8> {
        self.pipes.get(id).map(|pipe| front(&pipe.bytes, max)).unwrap_or_default()
    }

    pub(crate) fn read_pipe(&mut self, id: u32, max: usize) -> Result<Option<Vec<u8>>, Errno> {
        let pipe = self.pipes.get_mut(id).ok_or(Errno::EBADF)?;
        if pipe.bytes.is_empty() {
            return Ok((pipe.writers == 0 || max == 0).then(Vec::new));
        }
        let (was_full, taken, desk) = (pipe.is_full(), pipe.take(max), pipe.desk);
        if was_full {
            self.notify(Key::Pipe(id), Ready::OUT);
        }
        if let Some((session, true)) = desk {
            self.feed(session);
        }
        Ok(Some(taken))
    }

    /// How many bytes went in.
    pub(crate) fn write_pipe(&mut self, id: u32, bytes: &[u8]) -> Result<usize, Errno> {
        let pipe = self.pipes.get_mut(id).ok_or(Errno::EBADF)?;
        if pipe.readers == 0 {
            return Err(Errno::EPIPE);
        }
        let (len, desk) = (pipe.put(bytes), pipe.desk);
        if len > 0 {
            self.notify(Key::Pipe(id), Ready::IN);
        }
        if let Some((session, false)) = desk {
            self.listen_to(session);
        }
        Ok(len)
    }

    /// What an end is ready for.
    pub(crate) fn pipe_ready(&self, id: u32, reads: bool, writes: bool) -> Ready {
        let Some(pipe) = self.pipes.get(id) else { return Ready::ERR };
        let has_room = !pipe.is_full();
        let had_writer = pipe.ino.is_none() || pipe.opened[1] > 0;
        let in_ =
            Ready::IN.when(!pipe.bytes.is_empty()).and(Ready::HUP.when(pipe.writers == 0 && had_writer));
        let out = Ready::OUT.when(has_room).and(Ready::ERR.when(pipe.readers == 0));
        match (reads, writes) {
            (true, false) => in_,
            (false, _) => out,
            (true, true) => in_.and(out),
        }
    }

    pub(crate) fn close_pipe(&mut self, id: u32, reads: bool, writes: bool) {
        let Some(pipe) = self.pipes.get_mut(id) else { return };
        pipe.readers -= u32::from(reads);
        pipe.writers -= u32::from(writes);
        if pipe.readers + pipe.writers == 0 {
            let ino = self.pipes.remove(id).and_then(|pipe| pipe.ino);
            ino.into_iter().for_each(|ino| self.vfs.forget_pipe(ino));
        }
        self.notify(Key::Pipe(id), Ready::ALL);
    }

    /// Bytes that could be read.
    pub(crate) fn pipe_len(&self, id: u32) -> usize {
        self.pipes.get(id).map_or(0, |pipe| pipe.bytes.len())
    }
}

impl Turn<'_> {
    pub(crate) fn pipe(&mut self, to: u64, flags: u64) -> Answer {
        let flags = flags as u32;
        if flags & !(O_CLOEXEC | O_NONBLOCK | O_DIRECT) != 0 {
            return Err(Errno::EINVAL.into());
        }
        let id = self.os.new_pipe()?;
        if let Some(pipe) = self.os.pipes.get_mut(id) {
            (pipe.readers, pipe.writers) = (1, 1);
        }
        let path = alloc::format!("pipe:[{id}]").into_bytes();
        let reader = match self.open_new(Kind::PipeIn(id), flags, &path) {
            Ok(fd) => fd,
            Err(errno) => {
                self.os.close_pipe(id, false, true);
                return Err(errno.into());
            }
        };
        let writer = match self.open_new(Kind::PipeOut(id), flags | O_WRONLY, &path) {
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
    pub(crate) fn pipe_capacity(&mut self, kind: &Kind, wanted: Option<u64>) -> Answer {
        let (Kind::PipeIn(id) | Kind::PipeOut(id) | Kind::PipeBoth(id)) = *kind else {
            return Err(Errno::EBADF.into());
        };
        let pipe = self.os.pipes.get_mut(id).ok_or(Errno::EBADF)?;
        if let Some(wanted) = wanted {
            if wanted > CAPACITY_MAX as u64 {
                return Err(Errno::EPERM.into());
            }
            let capacity = (wanted as usize).max(PAGE).next_power_of_two();
            if capacity < pipe.pages.len() * PAGE {
                return Err(Errno::EBUSY.into());
            }
            pipe.capacity = capacity;
        }
        let capacity = pipe.capacity as u64;
        if wanted.is_some() {
            self.os.notify(Key::Pipe(id), Ready::OUT);
        }
        Ok(capacity)
    }
}

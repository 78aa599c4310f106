//! `splice`, `tee` and `vmsplice`: bytes into a pipe or out of one. They are copied.
//!
//! Invariant: what the target does not take stays in the source.

use crate::errno::Errno;
use crate::file::{Kind, O_APPEND, O_NONBLOCK};
use crate::socket::STREAM;
use crate::turn::{Answer, Halt, Turn};
use alloc::vec::Vec;

/// Most bytes of one call.
const SPLICE_MAX: u64 = 64 << 10;
const SPLICE_F_NONBLOCK: u64 = 2;

fn pipe_of(kind: &Kind) -> Option<u32> {
    match *kind {
        Kind::PipeIn(id) | Kind::PipeOut(id) | Kind::PipeBoth(id) => Some(id),
        _ => None,
    }
}

impl Turn<'_> {
    /// `splice`; or `tee`, which leaves all in the source.
    pub(crate) fn splice(
        &mut self,
        [from, from_place, to, to_place, count, flags]: [u64; 6],
        is_tee: bool,
    ) -> Answer {
        if count == 0 {
            return Ok(0);
        }
        self.may_transfer(from, false)?;
        self.may_transfer(to, true)?;
        let (source, target) = (self.description(from)?.clone(), self.description(to)?.clone());
        let pipes = [pipe_of(&source.kind), pipe_of(&target.kind)];
        if pipes[0].is_some() && from_place != 0 || pipes[1].is_some() && to_place != 0 {
            return Err(Errno::ESPIPE.into());
        }
        if flags > 0xf
            || pipes[0] == pipes[1]
            || is_tee && pipes.contains(&None)
            || target.flags & O_APPEND != 0
        {
            return Err(Errno::EINVAL.into());
        }
        let count = count.min(SPLICE_MAX);
        if matches!(source.kind, Kind::File(_)) {
            return self.sendfile(to, from, from_place, count);
        }
        let more =
            pipes.map(|pipe| if pipe.is_some() && flags & SPLICE_F_NONBLOCK != 0 { O_NONBLOCK } else { 0 });
        let bytes = self.peek(&source.kind, source.flags | more[0], count as usize)?;
        let given = match target.kind {
            _ if bytes.is_empty() => return Ok(0),
            Kind::File(ino) => {
                let at = if to_place == 0 { target.offset } else { self.read_u64(to_place)? };
                if at > i64::MAX as u64 {
                    return Err(Errno::EINVAL.into());
                }
                self.wait_for_room(ino)?;
                self.os.write_file(ino, at, &bytes, self.back)?;
                self.os.vfs.touch(ino, self.os.wall_clock());
                let end = at + bytes.len() as u64;
                if to_place == 0 {
                    self.description(to)?.offset = end;
                } else {
                    self.write_u64(to_place, end)?;
                }
                bytes.len() as u64
            }
            _ => self.give_all(to, &bytes, more[1])?,
        };
        if !is_tee {
            self.take_stream(&source.kind, O_NONBLOCK, given as usize)?;
        }
        self.end_write(to, given)
    }

    /// What a read would take.
    fn peek(&mut self, kind: &Kind, flags: u32, max: usize) -> Result<Vec<u8>, Halt> {
        let bytes = match *kind {
            Kind::PipeIn(pipe) | Kind::PipeBoth(pipe) => self.os.peek_pipe(pipe, max),
            Kind::Socket(id) if self.os.socket(id)?.kind == STREAM => {
                self.os.receive_bytes(id, max, true)?.unwrap_or_default()
            }
            _ => return Err(Errno::EINVAL.into()),
        };
        // Where there is nothing, a read waits, or says why not.
        if bytes.is_empty() { self.take_stream(kind, flags, max) } else { Ok(bytes) }
    }

    pub(crate) fn vmsplice(&mut self, fd: u64, pieces: u64, count: u64, flags: u64) -> Answer {
        match self.description(fd)?.kind {
            Kind::PipeIn(_) => self.readv(fd, pieces, count, None, 0),
            Kind::PipeOut(_) | Kind::PipeBoth(_) => {
                let pieces = self.read_pieces(pieces, count).and_then(|pieces| self.usable(pieces, false))?;
                let bytes = self.gather(&crate::io::window(&pieces, 0, SPLICE_MAX))?;
                let more = if flags & SPLICE_F_NONBLOCK != 0 { O_NONBLOCK } else { 0 };
                if bytes.is_empty() { Ok(0) } else { self.give_all(fd, &bytes, more) }
            }
            _ => Err(Errno::EBADF.into()),
        }
    }
}

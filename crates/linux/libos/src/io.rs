//! `read` and `write` and their kin, whatever is open.
//!
//! Invariant: what cannot be put into the guest's memory is not taken from a pipe or a socket: buffers are looked at first,
//! and cut where they end. A write that waits remembers what it has written already.

use crate::errno::Errno;
use crate::file::{
    Description, Kind, O_APPEND, O_DSYNC, O_NONBLOCK, O_PATH, Ready, is_readable, is_writable,
};
use crate::inotify;
use crate::signal::{self, Info, SIGPIPE};
use crate::socket::STREAM;
use crate::turn::{Answer, Halt, TRANSFER_MAX, Turn};
use crate::vfs::{Device, Ino};
use crate::waits::Key;
use alloc::vec;
use alloc::vec::Vec;

/// Most bytes that are held between a file and the guest.
const BUFFER: usize = 64 << 10;
/// Most bytes that one call moves of what is no file.
const STREAM_MAX: u64 = 1 << 20;

/// A hint to poll for completion, which has no effect on buffered I/O.
const RWF_HIPRI: u32 = 1;
const RWF_DSYNC: u32 = 2;
const RWF_SYNC: u32 = 4;
const RWF_NOWAIT: u32 = 8;
const RWF_APPEND: u32 = 0x10;
const RWF_NOAPPEND: u32 = 0x20;

/// The open flags that hold for one transfer with these flags of `preadv2` or `pwritev2`.
fn transfer_flags(mut flags: u32, rwf: u32) -> Result<u32, Errno> {
    if rwf & !(RWF_HIPRI | RWF_DSYNC | RWF_SYNC | RWF_NOWAIT | RWF_APPEND | RWF_NOAPPEND) != 0 {
        return Err(Errno::EOPNOTSUPP);
    }
    if rwf & RWF_APPEND != 0 && rwf & RWF_NOAPPEND != 0 {
        return Err(Errno::EINVAL);
    }
    for (given, flag) in [(RWF_DSYNC | RWF_SYNC, O_DSYNC), (RWF_NOWAIT, O_NONBLOCK), (RWF_APPEND, O_APPEND)] {
        if rwf & given != 0 {
            flags |= flag;
        }
    }
    Ok(if rwf & RWF_NOAPPEND != 0 { flags & !O_APPEND } else { flags })
}

/// Pieces of guest memory: address and length.
pub(crate) type Pieces = Vec<(u64, u64)>;

pub(crate) fn total(pieces: &Pieces) -> u64 {
    pieces.iter().map(|piece| piece.1).sum()
}

/// Whether it was opened with `O_PATH`.
fn is_path(description: &Description) -> bool {
    description.kind == Kind::Path || description.flags & O_PATH != 0
}

/// Pieces without their first `skip` bytes, cut to `max`.
pub(crate) fn window(pieces: &Pieces, mut skip: u64, mut max: u64) -> Pieces {
    let mut left = Vec::new();
    for &(addr, len) in pieces {
        let skipped = skip.min(len);
        skip -= skipped;
        let len = (len - skipped).min(max);
        max -= len;
        if len > 0 {
            left.push((addr + skipped, len));
        }
    }
    left
}

impl Turn<'_> {
    /// The pieces up to where the guest's memory ends. `EFAULT` if that is nothing.
    pub(crate) fn usable(&mut self, pieces: Pieces, is_write: bool) -> Result<Pieces, Errno> {
        let mut usable = Vec::with_capacity(pieces.len());
        for (addr, len) in pieces {
            let there = self.accessible(addr, len, is_write);
            if there > 0 {
                usable.push((addr, there));
            }
            if there < len {
                return if usable.is_empty() { Err(Errno::EFAULT) } else { Ok(usable) };
            }
        }
        Ok(usable)
    }

    /// Puts bytes into pieces that are usable.
    pub(crate) fn scatter(&mut self, pieces: &Pieces, bytes: &[u8]) -> Result<(), Errno> {
        let mut rest = bytes;
        for &(addr, len) in pieces {
            let (now, later) = rest.split_at(rest.len().min(len as usize));
            if now.is_empty() {
                break;
            }
            self.back.write(self.space, addr, now).map_err(|_| Errno::EFAULT)?;
            rest = later;
        }
        Ok(())
    }

    /// What is in pieces that are usable, together.
    pub(crate) fn gather(&mut self, pieces: &Pieces) -> Result<Vec<u8>, Errno> {
        let mut bytes = vec![0; total(pieces) as usize];
        let mut at = 0;
        for &(addr, len) in pieces {
            let end = at + len as usize;
            self.back.read(self.space, addr, &mut bytes[at..end]).map_err(|_| Errno::EFAULT)?;
            at = end;
        }
        Ok(bytes)
    }

    pub(crate) fn sys_read(&mut self, fd: u64, addr: u64, len: u64) -> Answer {
        self.read_pieces_of(fd, vec![(addr, len.min(TRANSFER_MAX))], None, 0)
    }

    pub(crate) fn sys_write(&mut self, fd: u64, addr: u64, len: u64) -> Answer {
        self.write_pieces_of(fd, vec![(addr, len.min(TRANSFER_MAX))], None, 0)
    }

    pub(crate) fn pread(&mut self, fd: u64, addr: u64, len: u64, at: u64) -> Answer {
        self.read_pieces_of(fd, vec![(addr, len.min(TRANSFER_MAX))], Some(at), 0)
    }

    pub(crate) fn pwrite(&mut self, fd: u64, addr: u64, len: u64, at: u64) -> Answer {
        self.write_pieces_of(fd, vec![(addr, len.min(TRANSFER_MAX))], Some(at), 0)
    }

    /// `readv`, `preadv` and `preadv2`, where an offset of -1 is none.
    pub(crate) fn readv(&mut self, fd: u64, pieces: u64, count: u64, at: Option<u64>, rwf: u32) -> Answer {
        self.may_transfer(fd, false)?;
        let pieces = self.read_pieces(pieces, count)?;
        if total(&pieces) == 0 {
            return Ok(0);
        }
        self.read_pieces_of(fd, pieces, at, rwf)
    }

    pub(crate) fn writev(&mut self, fd: u64, pieces: u64, count: u64, at: Option<u64>, rwf: u32) -> Answer {
        self.may_transfer(fd, true)?;
        let pieces = self.read_pieces(pieces, count)?;
        if total(&pieces) == 0 {
            return Ok(0);
        }
        self.write_pieces_of(fd, pieces, at, rwf)
    }

    /// `fadvise64` and `readahead`: all files are in memory, and need no advice.
    pub(crate) fn advise(&mut self, fd: u64, reads_ahead: bool) -> Answer {
        match self.description(fd)?.kind {
            Kind::File(_) => Ok(0),
            _ if reads_ahead => Err(Errno::EINVAL.into()),
            Kind::PipeIn(_) | Kind::PipeOut(_) | Kind::PipeBoth(_) => Err(Errno::ESPIPE.into()),
            _ => Ok(0),
        }
    }

    /// Whether a descriptor was opened for reading, or writing.
    pub(crate) fn may_transfer(&mut self, fd: u64, writes: bool) -> Result<(), Errno> {
        let description = self.description(fd)?;
        let may = if writes { is_writable(description.flags) } else { is_readable(description.flags) };
        if may && !is_path(description) { Ok(()) } else { Err(Errno::EBADF) }
    }

    /// Looks at an offset before anything else, as Linux does.
    fn check_offset(&mut self, fd: u64, at: Option<u64>) -> Result<(), Errno> {
        let Some(at) = at else { return Ok(()) };
        if at > i64::MAX as u64 {
            return Err(Errno::EINVAL);
        }
        match self.description(fd)?.kind {
            Kind::File(_) | Kind::Text(_) | Kind::Device(_) | Kind::Folder(_) | Kind::Path => Ok(()),
            _ => Err(Errno::ESPIPE),
        }
    }

    fn read_pieces_of(&mut self, fd: u64, pieces: Pieces, at: Option<u64>, rwf: u32) -> Answer {
        self.check_offset(fd, at)?;
        self.may_transfer(fd, false)?;
        let file = self.file(fd)?;
        let description = self.description(fd)?;
        let (kind, offset) = (description.kind.clone(), description.offset);
        let flags = transfer_flags(description.flags, rwf)?;
        if total(&pieces) == 0
            && !matches!(kind, Kind::Folder(_) | Kind::Event(_) | Kind::Timer(_) | Kind::Signals(_))
        {
            return Ok(0);
        }
        if matches!(kind, Kind::Folder(_)) {
            return Err(Errno::EISDIR.into());
        }
        let wanted = total(&pieces);
        let pieces = match self.usable(pieces, true) {
            // Where there is nothing, nobody looks where it would go.
            Err(Errno::EFAULT) if !self.os.has_data(file) => Vec::new(),
            Err(Errno::EFAULT) => {
                // A message or a count that does not find its place is lost.
                let is_lost = match kind {
                    Kind::Socket(socket) => self.os.socket(socket)?.kind != STREAM,
                    _ => matches!(kind, Kind::Event(_) | Kind::Timer(_)),
                };
                if is_lost && self.take_stream(&kind, flags, wanted as usize)?.is_empty() {
                    return Ok(0);
                }
                return Err(Errno::EFAULT.into());
            }
            usable => usable?,
        };
        let from = at.unwrap_or(offset);
        let read = match kind {
            Kind::File(ino) => self.read_from_file(ino, from, &pieces)?,
            Kind::Text(text) => {
                let text = if from == 0 { self.os.renew_text(file, self.back).unwrap_or(text) } else { text };
                let rest = text.get(usize::try_from(from).unwrap_or(usize::MAX)..).unwrap_or(&[]);
                let len = rest.len().min(total(&pieces) as usize);
                self.scatter(&pieces, &rest[..len])?;
                len as u64
            }
            Kind::Device(device @ (Device::Zero | Device::Full | Device::Random)) => {
                self.read_device(device, &pieces)?
            }
            Kind::Device(Device::Null) => 0,
            Kind::Device(Device::None(_)) => return Err(Errno::ENXIO.into()),
            _ => {
                let max = wanted.min(STREAM_MAX) as usize;
                let max = if pieces.is_empty() { max } else { max.min(total(&pieces) as usize) };
                let bytes = self.take_stream(&kind, flags, max)?;
                self.scatter(&pieces, &bytes)?;
                return Ok(bytes.len() as u64);
            }
        };
        if at.is_none()
            && let Some(description) = self.os.files.get_mut(file)
        {
            description.offset = from + read;
        }
        Ok(read)
    }

    fn read_from_file(&mut self, ino: Ino, from: u64, pieces: &Pieces) -> Result<u64, Errno> {
        let mut buffer = vec![0; BUFFER.min(total(pieces) as usize)];
        let mut done = 0;
        loop {
            let now = window(pieces, done, buffer.len() as u64);
            let len = total(&now) as usize;
            let read = self.os.read_file(ino, from.saturating_add(done), &mut buffer[..len], self.back)?;
            self.scatter(&now, &buffer[..read])?;
            done += read as u64;
            if read < len || read == 0 {
                if done > 0 {
                    self.os.tell_file(ino, inotify::ACCESS);
                }
                return Ok(done);
            }
        }
    }

    /// Endless ones.
    fn read_device(&mut self, device: Device, pieces: &Pieces) -> Result<u64, Errno> {
        let len = total(pieces);
        let mut done = 0;
        while done < len {
            let piece = (len - done).min(BUFFER as u64) as usize;
            let bytes = if device == Device::Random { self.os.random_bytes(piece) } else { vec![0; piece] };
            self.scatter(&window(pieces, done, piece as u64), &bytes)?;
            done += piece as u64;
        }
        Ok(done)
    }

    /// Up to `max` bytes of what comes when it comes.
    pub(crate) fn take_stream(&mut self, kind: &Kind, flags: u32, max: usize) -> Result<Vec<u8>, Halt> {
        let waits = flags & O_NONBLOCK == 0;
        let (taken, key) = match *kind {
            Kind::PipeIn(pipe) | Kind::PipeBoth(pipe) => (self.os.read_pipe(pipe, max)?, Key::Pipe(pipe)),
            Kind::Terminal(end) => (self.read_terminal(end, max)?, Key::Terminal(end.id)),
            Kind::Event(event) => (self.os.read_event(event, max)?, Key::Event(event)),
            Kind::Timer(timer) => (self.os.read_timer(timer, max)?, Key::Timer(timer)),
            Kind::Signals(mask) => (self.take_signals(mask, max)?, Key::Signal(self.id)),
            Kind::Socket(socket) => {
                let is_late = self.task().progress.is_late;
                let taken = self.os.receive_bytes(socket, max, false)?;
                if taken.is_none() && (is_late || !waits) {
                    return Err(Errno::EAGAIN.into());
                }
                if let Some(limit) = self.os.socket_timeout(socket, true).filter(|_| taken.is_none()) {
                    self.wait_until(limit);
                }
                (taken, Key::Socket(socket))
            }
            Kind::Watch(id) => (self.os.inotify.read(id, max)?, Key::Watch(id)),
            _ => return Err(Errno::EINVAL.into()),
        };
        match taken {
            Some(bytes) => Ok(bytes),
            None if waits => Err(self.wait(key)),
            None => Err(Errno::EAGAIN.into()),
        }
    }

    pub(crate) fn write_pieces_of(&mut self, fd: u64, pieces: Pieces, at: Option<u64>, rwf: u32) -> Answer {
        self.check_offset(fd, at)?;
        self.may_transfer(fd, true)?;
        let file = self.file(fd)?;
        let description = self.description(fd)?;
        let (kind, offset) = (description.kind.clone(), description.offset);
        let flags = transfer_flags(description.flags, rwf)?;
        if total(&pieces) == 0
            && matches!(kind, Kind::File(_) | Kind::Device(_) | Kind::PipeOut(_) | Kind::PipeBoth(_))
        {
            return Ok(0);
        }
        let len = total(&pieces);
        let pieces = match (self.usable(pieces, false), &kind) {
            (Err(_), Kind::PipeOut(pipe) | Kind::PipeBoth(pipe))
                if self.os.pipe_ready(*pipe, false, true).0 & Ready::ERR.0 != 0 =>
            {
                return self.after_giving(Err(Errno::EPIPE), 0, 1, false, Key::Pipe(*pipe));
            }
            (Err(_), Kind::Socket(id)) => {
                let error = self.os.refusal(*id).unwrap_or(Errno::EFAULT);
                return self.after_giving(Err(error), 0, 1, false, Key::Socket(*id));
            }
            (Err(_), Kind::Event(_)) if len != 8 => return Err(Errno::EINVAL.into()),
            (usable, _) => usable?,
        };
        match kind {
            // A write to a file may have to wait for its volume. Linux refuses this for buffered writes, too.
            Kind::File(_) if rwf & RWF_NOWAIT != 0 => Err(Errno::EOPNOTSUPP.into()),
            Kind::File(ino) => {
                let size = self.os.vfs.stat(ino)?.size;
                self.wait_for_room(ino)?;
                let from = if flags & O_APPEND != 0 { size } else { at.unwrap_or(offset) };
                let written = self.write_to_file(ino, from, &pieces)?;
                if at.is_none()
                    && let Some(description) = self.os.files.get_mut(file)
                {
                    description.offset = from + written;
                }
                if flags & O_DSYNC != 0 { self.save(ino, written) } else { Ok(written) }
            }
            Kind::Text(_) => {
                let bytes = self.gather(&window(&pieces, 0, 64))?;
                self.os.write_text(file, &bytes)?;
                Ok(total(&pieces))
            }
            Kind::Device(Device::Null | Device::Zero | Device::Random) => Ok(total(&pieces)),
            Kind::Device(Device::Full) => Err(Errno::ENOSPC.into()),
            Kind::Device(Device::None(_)) => Err(Errno::ENXIO.into()),
            Kind::Folder(_) => Err(Errno::EBADF.into()),
            _ => self.give_stream(&kind, flags, &pieces),
        }
    }

    fn write_to_file(&mut self, ino: Ino, from: u64, pieces: &Pieces) -> Result<u64, Errno> {
        let (len, now) = (total(pieces).min(self.room_from(from)?), self.os.wall_clock());
        let mut done = 0;
        while done < len {
            let bytes = self.gather(&window(pieces, done, (len - done).min(BUFFER as u64)))?;
            match self.os.write_file(ino, from.saturating_add(done), &bytes, self.back) {
                Ok(()) => done += bytes.len() as u64,
                Err(errno) if done == 0 => return Err(errno),
                Err(_) => break,
            }
        }
        self.os.vfs.touch(ino, now);
        Ok(done)
    }

    /// The end of a syscall that copies into a descriptor: with `O_SYNC` it comes back when that is durable.
    pub(crate) fn end_write(&mut self, fd: u64, written: u64) -> Answer {
        match *self.description(fd)? {
            Description { kind: Kind::File(ino), flags, .. } if flags & O_DSYNC != 0 => {
                self.save(ino, written)
            }
            _ => Ok(written),
        }
    }

    /// Writes to what takes things when there is room.
    fn give_stream(&mut self, kind: &Kind, flags: u32, pieces: &Pieces) -> Answer {
        let done = self.task().progress.done;
        let max =
            if let Kind::Socket(id) = *kind { self.os.worth_sending(id, STREAM_MAX) } else { STREAM_MAX };
        let bytes = self.gather(&window(pieces, done, max))?;
        let (taken, key) = match *kind {
            Kind::PipeOut(pipe) | Kind::PipeBoth(pipe) => (self.os.write_pipe(pipe, &bytes), Key::Pipe(pipe)),
            Kind::Terminal(end) => (self.os.write_terminal(end, &bytes), Key::Terminal(end.id)),
            Kind::Event(event) => {
                // Each piece is a write of its own, and the first that fails is the last.
                let first = pieces.first().map_or(0, |piece| piece.1 as usize);
                return match self.os.write_event(event, bytes.get(..first).unwrap_or(&bytes)) {
                    Ok(0) if flags & O_NONBLOCK == 0 => Err(self.wait(Key::Event(event))),
                    Ok(0) => Err(Errno::EAGAIN.into()),
                    taken => Ok(taken? as u64),
                };
            }
            Kind::Socket(socket) => {
                self.os.socket_timeout(socket, false).into_iter().for_each(|limit| self.wait_until(limit));
                (self.os.send_bytes(socket, &bytes), Key::Socket(socket))
            }
            _ => return Err(Errno::EINVAL.into()),
        };
        self.after_giving(taken, done, total(pieces), flags & O_NONBLOCK == 0, key)
    }

    /// What a write comes to that had `done` bytes behind it and has got rid of `taken` more, of `len` in all.
    pub(crate) fn after_giving(
        &mut self,
        taken: Result<usize, Errno>,
        done: u64,
        len: u64,
        waits: bool,
        key: Key,
    ) -> Answer {
        let done = match taken {
            Ok(taken) => done + taken as u64,
            Err(_) if done > 0 => return Ok(done),
            Err(errno) => {
                let is_message = matches!(key, Key::Socket(id) if self.os.socket(id)?.kind != STREAM);
                if errno == Errno::EPIPE && !is_message {
                    signal::send_task(self.os, self.id, Info::kernel(SIGPIPE));
                }
                return Err(errno.into());
            }
        };
        if done >= len {
            return Ok(done);
        }
        if !waits || self.task().progress.is_late || done > 0 && self.has_signal() {
            return if done > 0 { Ok(done) } else { Err(Errno::EAGAIN.into()) };
        }
        self.task().progress.done = done;
        Err(self.wait(key))
    }

    /// `sendfile`, and `copy_file_range` without offsets into pipes.
    pub(crate) fn sendfile(&mut self, to: u64, from: u64, place: u64, count: u64) -> Answer {
        self.may_transfer(from, false)?;
        self.may_transfer(to, true)?;
        let target = self.description(to)?;
        let (into, target_flags) = (target.kind.clone(), target.flags);
        // As Linux: the target is looked at even if there is nothing to send.
        if let Kind::PipeOut(pipe) | Kind::PipeBoth(pipe) = into {
            let ready = self.os.pipe_ready(pipe, false, true);
            if ready.0 != Ready::OUT.0 {
                let taken = if ready.0 & Ready::ERR.0 != 0 { Err(Errno::EPIPE) } else { Ok(0) };
                return self.after_giving(taken, 0, 1, target_flags & O_NONBLOCK == 0, Key::Pipe(pipe));
            }
        } else if target_flags & O_APPEND != 0 {
            return Err(Errno::EINVAL.into());
        }
        if count == 0 {
            return Ok(0);
        }
        let description = self.description(from)?;
        let (Kind::File(ino), offset) = (description.kind.clone(), description.offset) else {
            return Err(Errno::EINVAL.into());
        };
        let start = if place == 0 { offset } else { self.read_u64(place)? };
        if start > i64::MAX as u64 {
            return Err(Errno::EINVAL.into());
        }
        let count = count.min(TRANSFER_MAX);
        let mut done = self.task().progress.done;
        while done < count {
            let mut buffer = vec![0; BUFFER.min((count - done) as usize)];
            let read = self.os.read_file(ino, start.saturating_add(done), &mut buffer, self.back)?;
            if read == 0 {
                break;
            }
            match self.give_all(to, &buffer[..read], 0) {
                Ok(0) => break,
                Ok(written) => done += written,
                Err(Halt::Error(_)) if done > 0 => break,
                Err(Halt::Wait(_)) if done > 0 => {
                    self.leave_queues();
                    break;
                }
                Err(halt) => return Err(halt),
            }
        }
        if place == 0 {
            self.description(from)?.offset = start + done;
        } else {
            self.write_u64(place, start + done)?;
        }
        self.end_write(to, done)
    }

    /// Writes bytes of the machine's own to a descriptor, as many as go.
    pub(crate) fn give_all(&mut self, to: u64, bytes: &[u8], more_flags: u32) -> Answer {
        let file = self.file(to)?;
        let description = self.description(to)?;
        let (kind, flags, offset) = (description.kind.clone(), description.flags, description.offset);
        let (taken, key) = match kind {
            Kind::File(ino) => {
                self.os.write_file(ino, offset, bytes, self.back)?;
                if let Some(description) = self.os.files.get_mut(file) {
                    description.offset = offset + bytes.len() as u64;
                }
                return Ok(bytes.len() as u64);
            }
            Kind::Device(Device::Null) => return Ok(bytes.len() as u64),
            Kind::Terminal(end) => (self.os.write_terminal(end, bytes), Key::Terminal(end.id)),
            Kind::PipeOut(pipe) | Kind::PipeBoth(pipe) => (self.os.write_pipe(pipe, bytes), Key::Pipe(pipe)),
            Kind::Socket(socket) => (self.os.send_bytes(socket, bytes), Key::Socket(socket)),
            _ => return Err(Errno::EINVAL.into()),
        };
        match taken {
            Ok(0) if (flags | more_flags) & O_NONBLOCK == 0 => Err(self.wait(key)),
            Ok(0) => Err(Errno::EAGAIN.into()),
            Ok(taken) => Ok(taken as u64),
            Err(errno) => self.after_giving(Err(errno), 0, 1, false, key),
        }
    }

    pub(crate) fn copy_file_range(&mut self, a: [u64; 6]) -> Answer {
        let [from, from_place, to, to_place, count, flags] = a;
        if flags != 0 {
            return Err(Errno::EINVAL.into());
        }
        let (source, target) = (self.description(from)?.clone(), self.description(to)?.clone());
        if matches!(source.kind, Kind::Folder(_)) || matches!(target.kind, Kind::Folder(_)) {
            return Err(Errno::EISDIR.into());
        }
        let (Kind::File(ino), Kind::File(into)) = (source.kind, target.kind) else {
            return Err(Errno::EINVAL.into());
        };
        if target.flags & O_APPEND != 0 || !is_writable(target.flags) || !is_readable(source.flags) {
            return Err(Errno::EBADF.into());
        }
        let start = if from_place == 0 { source.offset } else { self.read_u64(from_place)? };
        let begin = if to_place == 0 { target.offset } else { self.read_u64(to_place)? };
        let left = self.os.vfs.stat(ino)?.size.saturating_sub(start);
        let count = count.min(TRANSFER_MAX).min(left);
        if ino == into && start < begin.saturating_add(count) && begin < start.saturating_add(count) {
            return Err(Errno::EINVAL.into());
        }
        let mut done = 0;
        let mut buffer = vec![0; BUFFER];
        while done < count {
            let piece = BUFFER.min((count - done) as usize);
            let read = self.os.read_file(ino, start + done, &mut buffer[..piece], self.back)?;
            if read == 0 {
                break;
            }
            self.os.write_file(into, begin + done, &buffer[..read], self.back)?;
            done += read as u64;
        }
        for (fd, place, end) in [(from, from_place, start + done), (to, to_place, begin + done)] {
            if place == 0 {
                self.description(fd)?.offset = end;
            } else {
                self.write_u64(place, end)?;
            }
        }
        self.end_write(to, done)
    }
}

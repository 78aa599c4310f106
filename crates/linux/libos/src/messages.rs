//! Messages between sockets: what `send` and `recv` and their kin take and give, with addresses and open files.
//!
//! Invariant: an open file in a message is held by it, and by nobody once the message is gone unread.

use crate::arch::{get_u32, get_u64};
use crate::errno::Errno;
use crate::file::{O_NONBLOCK, Ready};
use crate::io::{Pieces, total, window};
use crate::socket::{AF_UNIX, Address, DATAGRAM, Message, STREAM};
use crate::socket_calls::address_bytes;
use crate::turn::{Answer, Halt, TRANSFER_MAX, Turn};
use crate::waits::Key;
use alloc::vec;
use alloc::vec::Vec;

const MSG_OOB: u32 = 1;
const MSG_PEEK: u32 = 2;
const MSG_CTRUNC: u32 = 8;
const MSG_TRUNC: u32 = 0x20;
const MSG_DONTWAIT: u32 = 0x40;
const MSG_WAITALL: u32 = 0x100;
const MSG_ERRQUEUE: u32 = 0x2000;
const MSG_NOSIGNAL: u32 = 0x4000;
const MSG_CMSG_CLOEXEC: u32 = 0x4000_0000;

/// Most bytes of one call.
const MESSAGE_MAX: u64 = 1 << 20;

/// `struct msghdr`.
struct Header {
    name: u64,
    name_len: u32,
    pieces: Pieces,
    control: u64,
    control_len: u64,
}

impl Turn<'_> {
    pub(crate) fn sendto(
        &mut self,
        fd: u64,
        addr: u64,
        len: u64,
        flags: u64,
        place: u64,
        name_len: u64,
    ) -> Answer {
        let header = Header {
            name: place,
            name_len: name_len as u32,
            pieces: vec![(addr, len.min(TRANSFER_MAX))],
            control: 0,
            control_len: 0,
        };
        self.send(fd, header, flags as u32)
    }

    fn read_header(&mut self, place: u64) -> Result<Header, Errno> {
        let bytes = self.read(place, 56)?;
        let word = |i: usize| get_u64(&bytes, i * 8);
        let pieces = self.read_pieces(word(2), word(3))?;
        let name_len = get_u32(&bytes, 8);
        Ok(Header { name: word(0), name_len, pieces, control: word(4), control_len: word(5) })
    }

    pub(crate) fn sendmsg(&mut self, fd: u64, place: u64, flags: u64) -> Answer {
        let header = self.read_header(place)?;
        self.send(fd, header, flags as u32)
    }

    fn send(&mut self, fd: u64, header: Header, flags: u32) -> Answer {
        let (id, open_flags) = self.socket_of(fd)?;
        let waits = open_flags & O_NONBLOCK == 0 && flags & MSG_DONTWAIT == 0;
        let (family, kind) = (self.os.socket(id)?.family, self.os.socket(id)?.kind);
        let to = match header.name {
            0 => None,
            _ if header.name_len == 0 => None,
            _ => Some(self.read_address(header.name, u64::from(header.name_len), family)?),
        };
        if flags & MSG_OOB != 0 {
            self.miss("urgent data (MSG_OOB)".into(), [fd, 0, 0, 0, 0, 0]);
        }
        let len = total(&header.pieces);
        let pieces = if len == 0 { Vec::new() } else { self.usable(header.pieces.clone(), false)? };
        let done = self.task().progress.done;
        let bytes = self.gather(&window(&pieces, done, self.os.worth_sending(id, MESSAGE_MAX)))?;
        let is_late = self.task().progress.is_late;
        if is_late {
            return if done > 0 { Ok(done) } else { Err(Errno::EAGAIN.into()) };
        }
        let target = match &to {
            Some(Address::Unix(name)) if kind == DATAGRAM => Some(self.named_socket(name)?),
            _ => None,
        };
        let (files, who) =
            self.read_ancillary(header.control, if done == 0 { header.control_len } else { 0 }, family)?;
        let sent_files = files.clone();
        let sent = match (target, to.filter(|_| kind == DATAGRAM)) {
            (Some(target), _) => self.send_to_socket(id, target, &bytes, files, who),
            (_, Some(address)) => self.os.send_datagram(id, &address, &bytes, files, who),
            _ => self.os.send_message(id, &bytes, files, who),
        };
        let is_whole = kind != STREAM && sent == Ok(bytes.len());
        if !matches!(sent, Ok(sent) if sent > 0 || is_whole && bytes.is_empty()) {
            sent_files.into_iter().for_each(|file| self.os.close_file(file));
        }
        if is_whole && (!bytes.is_empty() || sent == Ok(0)) {
            return Ok(bytes.len() as u64);
        }
        if sent == Err(Errno::EPIPE) && flags & MSG_NOSIGNAL != 0 {
            return if done > 0 { Ok(done) } else { Err(Errno::EPIPE.into()) };
        }
        if waits && let Some(limit) = self.os.socket_timeout(id, false) {
            self.wait_until(limit);
        }
        self.after_giving(sent, done, total(&pieces), waits, Key::Socket(target.unwrap_or(id)))
    }

    /// A message for a UNIX datagram socket by its file.
    fn send_to_socket(
        &mut self,
        id: u32,
        target: u32,
        bytes: &[u8],
        files: Vec<u32>,
        who: [u32; 3],
    ) -> Result<usize, Errno> {
        let from = self.os.socket(id)?.local.clone();
        let other = self.os.socket_mut(target)?;
        if other.kind != DATAGRAM {
            return Err(Errno::EPROTOTYPE);
        }
        if !other.has_room(bytes.len()) {
            return if bytes.is_empty() { Err(Errno::EAGAIN) } else { Ok(0) };
        }
        other.inbox.push_back(Message { bytes: bytes.iter().copied().collect(), files, from, who });
        other.inbox_bytes += bytes.len();
        self.os.notify(Key::Socket(target), Ready::IN);
        Ok(bytes.len())
    }

    pub(crate) fn recvfrom(
        &mut self,
        fd: u64,
        addr: u64,
        len: u64,
        flags: u64,
        place: u64,
        len_place: u64,
    ) -> Answer {
        let family = self.socket_of(fd).and_then(|(id, _)| Ok(self.os.socket(id)?.family))?;
        let pieces = vec![(addr, len.min(TRANSFER_MAX))];
        let (message, whole) = self.receive(fd, &pieces, flags as u32)?;
        self.drop_files(message.files);
        if message.from != Address::None {
            self.write_address(&message.from, family, place, len_place)?;
        } else if place != 0 {
            self.write_u32(len_place, 0)?;
        }
        let taken = message.bytes.len() as u64;
        Ok(if flags as u32 & MSG_TRUNC != 0 { whole } else { taken })
    }

    fn drop_files(&mut self, files: Vec<u32>) {
        files.into_iter().for_each(|file| self.os.close_file(file));
    }

    /// Takes a message into the guest's memory; and how long it was.
    fn receive(&mut self, fd: u64, pieces: &Pieces, flags: u32) -> Result<(Message, u64), Halt> {
        let (id, open_flags) = self.socket_of(fd)?;
        let (family, kind) = (self.os.socket(id)?.family, self.os.socket(id)?.kind);
        // Nothing is ever urgent, and no error is queued.
        if flags & MSG_OOB != 0 && kind == STREAM {
            return Err(Errno::EINVAL.into());
        }
        if flags & MSG_ERRQUEUE != 0 && family != AF_UNIX {
            return Err(Errno::EAGAIN.into());
        }
        let pieces = if total(pieces) == 0 { Vec::new() } else { self.usable(pieces.clone(), true)? };
        let done = if kind == STREAM { self.task().progress.done } else { 0 };
        let left = window(&pieces, done, MESSAGE_MAX);
        let max = total(&left) as usize;
        // A datagram is taken whole, to know how long it was.
        let asked = if kind == STREAM { max } else { usize::MAX };
        let peeks = flags & MSG_PEEK != 0;
        let waits = open_flags & O_NONBLOCK == 0 && flags & MSG_DONTWAIT == 0;
        let Some(mut message) = self.os.receive_message(id, asked, peeks)? else {
            let is_late = self.task().progress.is_late;
            if done > 0 && (!waits || is_late || self.has_signal()) {
                return Ok((Message { bytes: vec![0; done as usize].into(), ..Message::default() }, done));
            }
            if !waits || is_late {
                return Err(Errno::EAGAIN.into());
            }
            if self.os.socket(id)?.shut[0] {
                return Ok((Message::default(), 0));
            }
            if let Some(limit) = self.os.socket_timeout(id, true) {
                self.wait_until(limit);
            }
            return Err(self.wait(Key::Socket(id)));
        };
        if kind == STREAM && family != AF_UNIX {
            message.from = Address::None;
        }
        let whole = message.bytes.len() as u64;
        message.bytes.truncate(max);
        self.scatter(&left, message.bytes.make_contiguous())?;
        if done > 0 || flags & MSG_WAITALL != 0 && kind == STREAM && !peeks && whole > 0 && whole < max as u64
        {
            let all = done + whole;
            if whole > 0
                && all < total(&pieces)
                && waits
                && message.files.is_empty()
                && !self.os.socket(id)?.is_ended
            {
                self.task().progress.done = all;
                return Err(self.wait(Key::Socket(id)));
            }
            message.bytes.resize(all as usize, 0);
            return Ok((message, all));
        }
        Ok((message, whole))
    }

    pub(crate) fn recvmsg(&mut self, fd: u64, place: u64, flags: u64) -> Answer {
        let header = self.read_header(place)?;
        let (id, _) = self.socket_of(fd)?;
        let socket = self.os.socket(id)?;
        let (family, kind) = (socket.family, socket.kind);
        let (message, whole) = self.receive(fd, &header.pieces, flags as u32)?;
        let taken = message.bytes.len() as u64;
        let mut out_flags = if kind != STREAM && whole > taken { MSG_TRUNC } else { 0 };
        let room = if header.control == 0 { 0 } else { header.control_len as usize };
        let control = self.ancillary(id, &message, room, flags as u32 & MSG_CMSG_CLOEXEC != 0)?;
        if control.is_cut {
            out_flags |= MSG_CTRUNC;
        }
        let name = match &message.from {
            Address::None => Vec::new(),
            from => address_bytes(from, family),
        };
        if header.name != 0 {
            self.write(header.name, &name[..name.len().min(header.name_len as usize)])?;
            self.write_u32(place + 8, name.len() as u32)?;
        }
        self.write(header.control, &control.bytes)?;
        self.write_u64(place + 40, control.bytes.len() as u64)?;
        self.write_u32(place + 48, out_flags | flags as u32 & MSG_CMSG_CLOEXEC)?;
        Ok(if flags as u32 & MSG_TRUNC != 0 { whole } else { taken })
    }

    /// `sendmmsg` and `recvmmsg`: as many as go without waiting, but for the first.
    pub(crate) fn many_messages(
        &mut self,
        fd: u64,
        place: u64,
        count: u64,
        flags: u64,
        sends: bool,
    ) -> Answer {
        let mut done = 0;
        for i in 0..count.min(1024) {
            let at = place.wrapping_add(i * 64);
            let flags = if i > 0 { flags | u64::from(MSG_DONTWAIT) } else { flags };
            let answer = if sends { self.sendmsg(fd, at, flags) } else { self.recvmsg(fd, at, flags) };
            match answer {
                Ok(len) => self.write_u32(at.wrapping_add(56), len as u32)?,
                Err(halt) if done == 0 => return Err(halt),
                Err(_) => break,
            }
            done += 1;
        }
        Ok(done)
    }
}

//! The `send` and `recv` syscall families, with addresses and file descriptor passing.
//!
//! A queued message holds a reference to each passed file. Discarding the message drops these references.

use crate::arch::{get_u32, get_u64};
use crate::context::{MAX_RW_COUNT, SyscallContext, SyscallExit, SyscallResult};
use crate::errno::Errno;
use crate::file::{O_NONBLOCK, Readiness};
use crate::io::{IoVecs, slice_iovecs, total_len};
use crate::socket::{AF_UNIX, Address, Message, SOCK_DGRAM, SOCK_STREAM};
use crate::socket_calls::encode_sockaddr;
use crate::wait_queue::WaitKey;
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

const MAX_MESSAGE_BYTES: u64 = 1 << 20;

/// `struct msghdr`.
struct MsgHeader {
    name: u64,
    name_len: u32,
    iovecs: IoVecs,
    control: u64,
    control_len: u64,
}

impl SyscallContext<'_> {
    pub(crate) fn sendto(
        &mut self,
        fd: u64,
        addr: u64,
        len: u64,
        flags: u64,
        user_addr: u64,
        name_len: u64,
    ) -> SyscallResult {
        let header = MsgHeader {
            name: user_addr,
            name_len: name_len as u32,
            iovecs: vec![(addr, len.min(MAX_RW_COUNT))],
            control: 0,
            control_len: 0,
        };
        self.send(fd, header, flags as u32)
    }

    fn read_header(&mut self, user_addr: u64) -> Result<MsgHeader, Errno> {
        let bytes = self.read(user_addr, 56)?;
        let word = |i: usize| get_u64(&bytes, i * 8);
        let iovecs = self.read_iovecs(word(2), word(3))?;
        let name_len = get_u32(&bytes, 8);
        Ok(MsgHeader { name: word(0), name_len, iovecs, control: word(4), control_len: word(5) })
    }

    pub(crate) fn sendmsg(&mut self, fd: u64, user_addr: u64, flags: u64) -> SyscallResult {
        let header = self.read_header(user_addr)?;
        self.send(fd, header, flags as u32)
    }

    fn send(&mut self, fd: u64, header: MsgHeader, flags: u32) -> SyscallResult {
        let (id, open_flags) = self.socket_of(fd)?;
        let blocking = open_flags & O_NONBLOCK == 0 && flags & MSG_DONTWAIT == 0;
        let (family, kind) = (self.os.socket(id)?.family, self.os.socket(id)?.kind);
        let to = match header.name {
            0 => None,
            _ if header.name_len == 0 => None,
            _ => Some(self.read_address(header.name, u64::from(header.name_len), family)?),
        };
        if flags & MSG_OOB != 0 {
            self.report_unsupported("urgent data (MSG_OOB)".into(), [fd, 0, 0, 0, 0, 0]);
        }
        let len = total_len(&header.iovecs);
        let iovecs = if len == 0 { Vec::new() } else { self.accessible_prefix(header.iovecs.clone(), false)? };
        let done = self.task().progress.done;
        let bytes = self.gather(&slice_iovecs(&iovecs, done, self.os.send_size_limit(id, MAX_MESSAGE_BYTES)))?;
        let timed_out = self.task().progress.timed_out;
        if timed_out {
            return if done > 0 { Ok(done) } else { Err(Errno::EAGAIN.into()) };
        }
        let target = match &to {
            Some(Address::Unix(name)) if kind == SOCK_DGRAM => Some(self.lookup_unix_socket(name)?),
            _ => None,
        };
        let (files, creds) =
            self.read_ancillary(header.control, if done == 0 { header.control_len } else { 0 }, family)?;
        let sent_files = files.clone();
        let sent = match (target, to.filter(|_| kind == SOCK_DGRAM)) {
            (Some(target), _) => self.send_to_socket(id, target, &bytes, files, creds),
            (_, Some(address)) => self.os.send_datagram(id, &address, &bytes, files, creds),
            _ => self.os.send_message(id, &bytes, files, creds),
        };
        let is_complete = kind != SOCK_STREAM && sent == Ok(bytes.len());
        if !matches!(sent, Ok(sent) if sent > 0 || is_complete && bytes.is_empty()) {
            sent_files.into_iter().for_each(|file| self.os.close_file(file));
        }
        if is_complete && (!bytes.is_empty() || sent == Ok(0)) {
            return Ok(bytes.len() as u64);
        }
        if sent == Err(Errno::EPIPE) && flags & MSG_NOSIGNAL != 0 {
            return if done > 0 { Ok(done) } else { Err(Errno::EPIPE.into()) };
        }
        if blocking && let Some(deadline) = self.os.socket_deadline(id, false) {
            self.set_wait_deadline(deadline);
        }
        self.complete_stream_write(sent, done, total_len(&iovecs), blocking, WaitKey::Socket(target.unwrap_or(id)))
    }

    /// Sends a datagram to a UNIX socket that was resolved by name.
    fn send_to_socket(
        &mut self,
        id: u32,
        target: u32,
        bytes: &[u8],
        files: Vec<u32>,
        creds: [u32; 3],
    ) -> Result<usize, Errno> {
        let from = self.os.socket(id)?.local.clone();
        let receiver = self.os.socket_mut(target)?;
        if receiver.kind != SOCK_DGRAM {
            return Err(Errno::EPROTOTYPE);
        }
        if !receiver.has_space(bytes.len()) {
            return if bytes.is_empty() { Err(Errno::EAGAIN) } else { Ok(0) };
        }
        receiver.recv_queue.push_back(Message { bytes: bytes.iter().copied().collect(), files, from, creds });
        receiver.recv_queue_bytes += bytes.len();
        self.os.notify(WaitKey::Socket(target), Readiness::IN);
        Ok(bytes.len())
    }

    pub(crate) fn recvfrom(
        &mut self,
        fd: u64,
        addr: u64,
        len: u64,
        flags: u64,
        user_addr: u64,
        len_addr: u64,
    ) -> SyscallResult {
        let family = self.socket_of(fd).and_then(|(id, _)| Ok(self.os.socket(id)?.family))?;
        let iovecs = vec![(addr, len.min(MAX_RW_COUNT))];
        let (message, full_len) = self.receive(fd, &iovecs, flags as u32)?;
        self.close_files(message.files);
        if message.from != Address::None {
            self.write_address(&message.from, family, user_addr, len_addr)?;
        } else if user_addr != 0 {
            self.write_u32(len_addr, 0)?;
        }
        let received_len = message.bytes.len() as u64;
        Ok(if flags as u32 & MSG_TRUNC != 0 { full_len } else { received_len })
    }

    fn close_files(&mut self, files: Vec<u32>) {
        files.into_iter().for_each(|file| self.os.close_file(file));
    }

    /// Receives a message into guest memory. Returns it with its untruncated length.
    fn receive(&mut self, fd: u64, iovecs: &IoVecs, flags: u32) -> Result<(Message, u64), SyscallExit> {
        let (id, open_flags) = self.socket_of(fd)?;
        let (family, kind) = (self.os.socket(id)?.family, self.os.socket(id)?.kind);
        // There is never urgent data or a queued error.
        if flags & MSG_OOB != 0 && kind == SOCK_STREAM {
            return Err(Errno::EINVAL.into());
        }
        if flags & MSG_ERRQUEUE != 0 && family != AF_UNIX {
            return Err(Errno::EAGAIN.into());
        }
        let iovecs = if total_len(iovecs) == 0 { Vec::new() } else { self.accessible_prefix(iovecs.clone(), true)? };
        let done = if kind == SOCK_STREAM { self.task().progress.done } else { 0 };
        let remaining = slice_iovecs(&iovecs, done, MAX_MESSAGE_BYTES);
        let max = total_len(&remaining) as usize;
        // Take the whole datagram to learn its full length.
        let limit = if kind == SOCK_STREAM { max } else { usize::MAX };
        let peek = flags & MSG_PEEK != 0;
        let blocking = open_flags & O_NONBLOCK == 0 && flags & MSG_DONTWAIT == 0;
        let Some(mut message) = self.os.receive_message(id, limit, peek)? else {
            let timed_out = self.task().progress.timed_out;
            if done > 0 && (!blocking || timed_out || self.has_signal()) {
                return Ok((Message { bytes: vec![0; done as usize].into(), ..Message::default() }, done));
            }
            if !blocking || timed_out {
                return Err(Errno::EAGAIN.into());
            }
            if self.os.socket(id)?.shutdown_flags[0] {
                return Ok((Message::default(), 0));
            }
            if let Some(limit) = self.os.socket_deadline(id, true) {
                self.set_wait_deadline(limit);
            }
            return Err(self.block_on(WaitKey::Socket(id)));
        };
        if kind == SOCK_STREAM && family != AF_UNIX {
            message.from = Address::None;
        }
        let full_len = message.bytes.len() as u64;
        message.bytes.truncate(max);
        self.scatter(&remaining, message.bytes.make_contiguous())?;
        if done > 0 || flags & MSG_WAITALL != 0 && kind == SOCK_STREAM && !peek && full_len > 0 && full_len < max as u64
        {
            let total = done + full_len;
            if full_len > 0
                && total < total_len(&iovecs)
                && blocking
                && message.files.is_empty()
                && !self.os.socket(id)?.peer_finished
            {
                self.task().progress.done = total;
                return Err(self.block_on(WaitKey::Socket(id)));
            }
            message.bytes.resize(total as usize, 0);
            return Ok((message, total));
        }
        Ok((message, full_len))
    }

    pub(crate) fn recvmsg(&mut self, fd: u64, user_addr: u64, flags: u64) -> SyscallResult {
        let header = self.read_header(user_addr)?;
        let (id, _) = self.socket_of(fd)?;
        let socket = self.os.socket(id)?;
        let (family, kind) = (socket.family, socket.kind);
        let (message, full_len) = self.receive(fd, &header.iovecs, flags as u32)?;
        let received_len = message.bytes.len() as u64;
        let mut out_flags = if kind != SOCK_STREAM && full_len > received_len { MSG_TRUNC } else { 0 };
        let space_left = if header.control == 0 { 0 } else { header.control_len as usize };
        let control = self.build_ancillary(id, &message, space_left, flags as u32 & MSG_CMSG_CLOEXEC != 0)?;
        if control.is_truncated {
            out_flags |= MSG_CTRUNC;
        }
        let name = match &message.from {
            Address::None => Vec::new(),
            from => encode_sockaddr(from, family),
        };
        if header.name != 0 {
            self.write(header.name, &name[..name.len().min(header.name_len as usize)])?;
            self.write_u32(user_addr + 8, name.len() as u32)?;
        }
        self.write(header.control, &control.bytes)?;
        self.write_u64(user_addr + 40, control.bytes.len() as u64)?;
        self.write_u32(user_addr + 48, out_flags | flags as u32 & MSG_CMSG_CLOEXEC)?;
        Ok(if flags as u32 & MSG_TRUNC != 0 { full_len } else { received_len })
    }

    /// Implements `sendmmsg` and `recvmmsg`. Only the first message may block.
    pub(crate) fn transfer_mmsg(
        &mut self,
        fd: u64,
        user_addr: u64,
        count: u64,
        flags: u64,
        is_send: bool,
    ) -> SyscallResult {
        let mut done = 0;
        for i in 0..count.min(1024) {
            let at = user_addr.wrapping_add(i * 64);
            let flags = if i > 0 { flags | u64::from(MSG_DONTWAIT) } else { flags };
            let result = if is_send { self.sendmsg(fd, at, flags) } else { self.recvmsg(fd, at, flags) };
            match result {
                Ok(len) => self.write_u32(at.wrapping_add(56), len as u32)?,
                Err(exit) if done == 0 => return Err(exit),
                Err(_) => break,
            }
            done += 1;
        }
        Ok(done)
    }
}

//! The `send` and `recv` families of syscalls.
//!
//! Source: send(2), recv(2), sendmmsg(2), recvmmsg(2).

use super::ancillary::ControlBuffer;
use crate::abi::time::Timespec;
use crate::abi::{Errno, abi_structs};
use crate::ids::SocketId;
use crate::net::address::{AF_UNIX, Address};
use crate::net::buffers::MAX_DATAGRAM_BYTES;
use crate::net::datagram::QueuedError;
use crate::net::rights::Rights;
use crate::net::socket::{Envelope, SOCK_DGRAM, SOCK_SEQPACKET, SOCK_STREAM, Socket, SocketState};
use crate::net::transfer::SendOptions;
use crate::syscall::context::{MAX_RW_COUNT, SyscallContext, SyscallExit, SyscallResult};
use crate::syscall::fs::io::{IoVecs, single_buffer, slice_iovecs, total_len};
use crate::vma::PAGE;
use crate::wait_queue::WaitKey;
use alloc::vec;
use core::mem::offset_of;
use linux_raw_sys::general::UIO_MAXIOV;
use linux_raw_sys::net::{
    MSG_CMSG_CLOEXEC, MSG_CTRUNC, MSG_DONTWAIT, MSG_ERRQUEUE, MSG_MORE, MSG_NOSIGNAL, MSG_OOB, MSG_PEEK, MSG_TRUNC,
    MSG_WAITALL, mmsghdr, msghdr,
};

const MSG_WAITFORONE: u32 = 0x1_0000;
const MSG_FASTOPEN: u32 = 0x2000_0000;
/// The most that is copied at once. It is more than any datagram has.
const MAX_MESSAGE_BYTES: u64 = MAX_DATAGRAM_BYTES as u64 + 1;

abi_structs! {
    struct MessageHeader = msghdr {
        name: u64,
        name_len: i32,
        padding: u32,
        iovecs: u64,
        iovec_count: u64,
        control: u64,
        control_len: u64,
        flags: u32,
        end_padding: u32,
    }
}

/// The outcome of a receive.
#[derive(Default)]
struct Received {
    /// The syscall's result.
    len: u64,
    is_truncated: bool,
    envelope: Envelope,
    rights: Rights,
    /// The entry of the error queue, if that was read.
    error: Option<QueuedError>,
}

impl SyscallContext<'_> {
    /// Returns a descriptor's socket, and `flags` with `MSG_DONTWAIT` added if the file does not block.
    fn socket_with_flags(&mut self, fd: i32, flags: u32) -> Result<(SocketId, u32), Errno> {
        let (id, is_blocking) = self.socket_of(fd)?;
        Ok((id, if is_blocking { flags } else { flags | MSG_DONTWAIT }))
    }

    fn read_header(&mut self, addr: u64) -> Result<(MessageHeader, IoVecs), Errno> {
        let header: MessageHeader = self.read_value(addr)?;
        if header.name != 0 && header.name_len < 0 {
            return Err(Errno::EINVAL);
        }
        if header.iovec_count > UIO_MAXIOV.into() {
            return Err(Errno::EMSGSIZE);
        }
        Ok((header, self.read_iovecs(header.iovecs, header.iovec_count)?))
    }

    pub(crate) fn sys_sendto(
        &mut self,
        fd: i32,
        addr: u64,
        len: u64,
        flags: u32,
        name: u64,
        name_len: i32,
    ) -> SyscallResult {
        let (id, flags) = self.socket_with_flags(fd, flags)?;
        let header = MessageHeader { name, name_len, ..MessageHeader::default() };
        self.send(id, &header, single_buffer(addr, len.min(MAX_RW_COUNT)), flags)
    }

    pub(crate) fn sys_sendmsg(&mut self, fd: i32, addr: u64, flags: u32) -> SyscallResult {
        let (id, flags) = self.socket_with_flags(fd, flags)?;
        let (header, iovecs) = self.read_header(addr)?;
        self.send(id, &header, iovecs, flags)
    }

    /// Applies the address that a sender has named.
    fn read_destination(
        &mut self,
        id: SocketId,
        header: &MessageHeader,
        options: &mut SendOptions,
    ) -> Result<(), Errno> {
        if header.name == 0 || header.name_len == 0 {
            return Ok(());
        }
        let bytes = self.read_sockaddr(header.name, header.name_len)?;
        let socket = self.os.network.socket(id)?;
        match (socket.family, socket.kind) {
            (AF_UNIX, SOCK_STREAM) if socket.state == SocketState::Connected => return Err(Errno::EISCONN),
            (AF_UNIX, SOCK_STREAM) => return Err(Errno::EOPNOTSUPP),
            (family, SOCK_DGRAM) => match Address::parse(&bytes, family)? {
                Address::Unix(name) => {
                    self.os.network.socket_mut(id)?.take_own_send_error().map_or(Ok(()), Err)?;
                    options.receiver = Some(self.find_unix_socket(&name)?);
                }
                Address::None if family != AF_UNIX => {}
                Address::None => return Err(Errno::EINVAL),
                Address::Inet(_, 0) if socket.icmp.is_none() => return Err(Errno::EINVAL),
                address => {
                    options.to = Some(address);
                    options.interface = options.interface.or(Address::parse_scope(&bytes));
                }
            },
            _ => {}
        }
        Ok(())
    }

    fn send(&mut self, id: SocketId, header: &MessageHeader, iovecs: IoVecs, flags: u32) -> SyscallResult {
        let &Socket { family, kind, .. } = self.os.network.socket(id)?;
        match kind {
            SOCK_SEQPACKET => {
                self.read_sockaddr(header.name, if header.name == 0 { 0 } else { header.name_len })?;
                let socket = self.os.network.socket_mut(id)?;
                let unconnected = (socket.state != SocketState::Connected).then_some(Errno::ENOTCONN);
                let urgent = (flags & MSG_OOB != 0).then_some(Errno::EOPNOTSUPP);
                socket.error.take().or(unconnected).or(urgent).map_or(Ok(()), Err)?;
            }
            SOCK_STREAM if flags & MSG_OOB != 0 => return Err(self.refuse("MSG_OOB", Errno::EOPNOTSUPP).into()),
            SOCK_STREAM if flags & MSG_FASTOPEN != 0 && family != AF_UNIX => {
                return Err(self.refuse("MSG_FASTOPEN", Errno::EOPNOTSUPP).into());
            }
            _ if flags & MSG_OOB != 0 => return Err(Errno::EOPNOTSUPP.into()),
            _ => {}
        }
        let mut done = self.task().progress.done;
        if let Some(errno) = self.take_error_after_wait(id) {
            return if done > 0 { Ok(done) } else { Err(errno.into()) };
        }
        // Control messages go with the first byte.
        let mut options = self.read_ancillary(id, header.control, if done == 0 { header.control_len } else { 0 })?;
        options.has_more = flags & MSG_MORE != 0;
        self.read_destination(id, header, &mut options)?;
        // A stream sends the bytes before a bad address, and a datagram is sent whole or not at all.
        let iovecs = match kind {
            SOCK_STREAM => self.accessible_prefix(iovecs, false)?,
            _ => self.accessible_buffers(&iovecs, MAX_MESSAGE_BYTES, false)?,
        };
        loop {
            let bytes =
                self.gather(&slice_iovecs(&iovecs, done, self.os.network.send_size_limit(id, MAX_MESSAGE_BYTES)))?;
            let sent = match self.os.network.send_message(&mut self.os.context, &self.os.tasks, id, &bytes, &options) {
                Ok(Some(sent)) => sent,
                Ok(None) => break,
                Err(_) if done > 0 => return Ok(done),
                Err(errno) => {
                    if errno == Errno::EPIPE && kind == SOCK_STREAM && flags & MSG_NOSIGNAL == 0 {
                        self.raise_sigpipe();
                    }
                    return Err(errno.into());
                }
            };
            done += sent as u64;
            if done >= total_len(&iovecs) {
                return Ok(done);
            }
            if sent == 0 {
                break;
            }
            // The stream may have more space, and then signals none.
            options = SendOptions::default();
        }
        self.os.fs.await_space(WaitKey::Socket(id));
        if self.must_return(flags, done) {
            return if done > 0 { Ok(done) } else { Err(Errno::EAGAIN.into()) };
        }
        self.task().progress.done = done;
        Err(self.wait_to_send(id, options.receiver))
    }

    /// Returns the error that ends a wait for space in a UNIX stream. Unlike a new send, the wait reports a reset, and
    /// raises no `SIGPIPE`.
    pub(crate) fn take_error_after_wait(&mut self, id: SocketId) -> Option<Errno> {
        let socket = self.is_retry().then(|| self.os.network.socket_mut(id).ok())??;
        if (socket.family, socket.kind) != (AF_UNIX, SOCK_STREAM) {
            return None;
        }
        socket.take_own_send_error()
    }

    /// Returns whether a transfer that has moved `done` bytes must return instead of blocking.
    fn must_return(&mut self, flags: u32, done: u64) -> bool {
        flags & MSG_DONTWAIT != 0 || self.task().progress.timed_out || (done > 0 && self.has_signal())
    }

    pub(crate) fn sys_recvfrom(
        &mut self,
        fd: i32,
        addr: u64,
        len: u64,
        flags: u32,
        name: u64,
        len_addr: u64,
    ) -> SyscallResult {
        let (id, flags) = self.socket_with_flags(fd, flags)?;
        let family = self.os.network.socket(id)?.family;
        let received = self.receive(id, single_buffer(addr, len.min(MAX_RW_COUNT)), flags)?;
        self.os.close_rights(received.rights);
        if name != 0 {
            self.write_sender(&received.envelope.from, family, name, len_addr)?;
        }
        Ok(received.len)
    }

    fn write_sender(&mut self, from: &Address, family: u16, addr: u64, len_addr: u64) -> Result<(), Errno> {
        self.write_sockaddr(&if *from == Address::None { vec![] } else { from.encode(family) }, addr, len_addr)
    }

    pub(crate) fn sys_recvmsg(&mut self, fd: i32, addr: u64, flags: u32) -> SyscallResult {
        let (id, flags) = self.socket_with_flags(fd, flags)?;
        self.receive_with_header(id, addr, flags)
    }

    fn receive_with_header(&mut self, id: SocketId, addr: u64, flags: u32) -> SyscallResult {
        let (header, iovecs) = self.read_header(addr)?;
        let family = self.os.network.socket(id)?.family;
        self.page_in_result(addr, size_of::<MessageHeader>() as u64)?;
        self.page_in_result(header.name, PAGE)?;
        self.page_in_result(header.control, header.control_len.min(MAX_MESSAGE_BYTES))?;
        let Received { len, is_truncated, envelope, rights, error } = self.receive(id, iovecs, flags)?;
        let mut control = ControlBuffer::new(if header.control == 0 { 0 } else { header.control_len as usize });
        match &error {
            Some(error) => control.add_error(family, error),
            None => self.describe_message(id, &envelope, &mut control),
        }
        let files = self.os.network.take_files(rights);
        self.install_rights(files, flags & MSG_CMSG_CLOEXEC != 0, &mut control);
        if header.name != 0 {
            self.write_sender(&envelope.from, family, header.name, addr + offset_of!(MessageHeader, name_len) as u64)?;
        }
        self.write(header.control, &control.bytes)?;
        let flags = flags & MSG_CMSG_CLOEXEC
            | if error.is_some() { MSG_ERRQUEUE } else { 0 }
            | if is_truncated { MSG_TRUNC } else { 0 }
            | if control.is_truncated { MSG_CTRUNC } else { 0 };
        self.write_value(addr + offset_of!(MessageHeader, control_len) as u64, &control.bytes.len())?;
        self.write_value(addr + offset_of!(MessageHeader, flags) as u64, &flags)?;
        Ok(len)
    }

    /// Returns whether a blocking read of `max` bytes must wait because of `SO_RCVLOWAT`.
    pub(crate) fn is_below_low_water(&mut self, id: SocketId, max: usize) -> bool {
        let low_water = self.os.network.socket(id).map_or(0, |socket| socket.options.low_water());
        self.os.network.is_short_of(id, low_water.min(max)) && !self.must_return(0, 1)
    }

    fn receive(&mut self, id: SocketId, iovecs: IoVecs, flags: u32) -> Result<Received, SyscallExit> {
        let &Socket { family, kind, .. } = self.os.network.socket(id)?;
        // There is never urgent data.
        match (family, kind) {
            (_, SOCK_STREAM) if flags & MSG_OOB != 0 => return Err(Errno::EINVAL.into()),
            (AF_UNIX, _) if flags & MSG_OOB != 0 => return Err(Errno::EOPNOTSUPP.into()),
            _ if flags & MSG_ERRQUEUE != 0 && family != AF_UNIX => return Ok(self.receive_error(id, &iovecs)?),
            (_, SOCK_STREAM) => return self.receive_stream(id, iovecs, flags, family != AF_UNIX),
            _ => {}
        }
        // The syscall could not start again after it has taken the message.
        if self.os.fs.has_paged_files()
            && self.accessible_buffers(&iovecs, MAX_MESSAGE_BYTES, true) == Err(Errno::WAIT_FOR_DISK)
        {
            return Err(SyscallExit::WaitForDisk);
        }
        let Some(mut message) =
            self.os.network.receive_message(&mut self.os.context, id, usize::MAX, flags & MSG_PEEK != 0)?
        else {
            return match self.must_return(flags, 0) {
                true => Err(Errno::EAGAIN.into()),
                false if self.os.network.socket(id)?.is_read_shut => Ok(Received::default()),
                false => Err(self.wait_to_receive(id)),
            };
        };
        let full_len = message.bytes.len() as u64;
        let copied = full_len.min(total_len(&iovecs));
        let buffers = self.accessible_buffers(&iovecs, copied, true);
        if let Err(errno) = buffers.and_then(|buffers| self.scatter(&buffers, message.bytes.make_contiguous())) {
            self.os.close_rights(message.rights);
            return Err(errno.into());
        }
        let len = if flags & MSG_TRUNC != 0 { full_len } else { copied };
        Ok(Received {
            len,
            is_truncated: copied < full_len,
            envelope: message.envelope,
            rights: message.rights,
            error: None,
        })
    }

    /// Reads the error queue, which never blocks.
    fn receive_error(&mut self, id: SocketId, iovecs: &IoVecs) -> Result<Received, Errno> {
        let error = self.os.network.socket_mut(id)?.take_queued_error().ok_or(Errno::EAGAIN)?;
        let len = total_len(iovecs).min(error.bytes.len() as u64);
        let buffers = self.accessible_buffers(iovecs, len, true)?;
        self.scatter(&buffers, &error.bytes)?;
        let envelope = Envelope { from: error.destination.clone(), ..Envelope::default() };
        Ok(Received {
            len,
            is_truncated: len < error.bytes.len() as u64,
            envelope,
            error: Some(error),
            ..Default::default()
        })
    }

    fn receive_stream(
        &mut self,
        id: SocketId,
        iovecs: IoVecs,
        flags: u32,
        is_tcp: bool,
    ) -> Result<Received, SyscallExit> {
        let peek = flags & MSG_PEEK != 0;
        let discards = is_tcp && flags & MSG_TRUNC != 0;
        let iovecs = match if discards { Ok(iovecs) } else { self.accessible_prefix(iovecs, true) } {
            Ok(usable) => usable,
            Err(Errno::WAIT_FOR_DISK) => return Err(SyscallExit::WaitForDisk),
            // A bad buffer is no error while there is no data to copy.
            Err(_) if self.os.network.socket_readable_bytes(id) == 0 => IoVecs::new(),
            Err(errno) => return Err(errno.into()),
        };
        let total = total_len(&iovecs);
        let mut received = Received { len: self.task().progress.done, ..Default::default() };
        let waits_for_all = flags & MSG_WAITALL != 0;
        let is_short = match (waits_for_all, peek) {
            _ if flags & MSG_DONTWAIT != 0 => false,
            (true, true) => is_tcp && self.os.network.is_short_of(id, total as usize) && !self.must_return(flags, 1),
            (true, false) => false,
            (false, _) => self.is_below_low_water(id, total as usize),
        };
        if is_short {
            return Err(self.wait_to_receive(id));
        }
        loop {
            // After some data, TCP keeps an error for the next call, and a UNIX socket discards it.
            if received.len > 0
                && self.os.network.socket(id)?.error.is_some()
                && self.os.network.socket_readable_bytes(id) == 0
            {
                self.os.network.socket_mut(id)?.error.take_if(|_| !is_tcp);
                return Ok(received);
            }
            let max = total.saturating_sub(received.len).min(MAX_MESSAGE_BYTES);
            let Some(mut message) = self.os.network.receive_message(&mut self.os.context, id, max as usize, peek)?
            else {
                break;
            };
            let len = message.bytes.len() as u64;
            let bytes = message.bytes.make_contiguous();
            if !discards && let Err(errno) = self.scatter(&slice_iovecs(&iovecs, received.len, len), bytes) {
                self.os.close_rights(message.rights);
                return Err(errno.into());
            }
            if len == 0 && received.len > 0 {
                return Ok(received);
            }
            received.len += len;
            received.envelope = message.envelope;
            received.rights = message.rights;
            if !waits_for_all || peek || len == 0 || received.len == total || !received.rights.is_empty() {
                return Ok(received);
            }
        }
        if self.must_return(flags, received.len) {
            return if received.len > 0 { Ok(received) } else { Err(Errno::EAGAIN.into()) };
        }
        self.task().progress.done = received.len;
        Err(self.wait_to_receive(id))
    }

    pub(crate) fn sys_sendmmsg(&mut self, fd: i32, addr: u64, count: u32, flags: u32) -> SyscallResult {
        let (id, flags) = self.socket_with_flags(fd, flags)?;
        self.transfer_batch(addr, count.min(UIO_MAXIOV), |context, at, _| {
            let (header, iovecs) = context.read_header(at)?;
            let total = total_len(&iovecs);
            context.send(id, &header, iovecs, flags).map(|len| (len, len < total))
        })
    }

    pub(crate) fn sys_recvmmsg(&mut self, fd: i32, addr: u64, count: u32, flags: u32, timeout: u64) -> SyscallResult {
        let deadline = self.read_timeout(timeout)?;
        let deadline = deadline.map(|deadline| *self.task().progress.batch.1.get_or_insert(deadline));
        let (id, flags) = self.socket_with_flags(fd, flags)?;
        // An error may remain from the previous batch, and comes before any data.
        if flags & MSG_ERRQUEUE == 0 && !self.is_retry() {
            self.os.network.socket_mut(id)?.error.take().map_or(Ok(()), Err)?;
        }
        let received = self.transfer_batch(addr, count.min(UIO_MAXIOV), |context, at, index| {
            let flags = if index > 0 && flags & MSG_WAITFORONE != 0 { flags | MSG_DONTWAIT } else { flags };
            match context.receive_with_header(id, at, flags) {
                // As on Linux, the time limit is checked only after a message.
                Ok(len) => Ok((len, deadline.is_some_and(|deadline| deadline <= context.os.context.now))),
                Err(SyscallExit::Error(errno)) if index > 0 && errno != Errno::EAGAIN => {
                    context.os.network.socket_mut(id)?.error = Some(errno);
                    Err(errno.into())
                }
                Err(exit) => Err(exit),
            }
        })?;
        if let Some(deadline) = deadline
            && received > 0
        {
            self.write_value(timeout, &Timespec::from_ns(deadline.0.saturating_sub(self.os.context.now.0)))?;
        }
        Ok(received)
    }

    /// Runs `transfer` on each `mmsghdr` of an array, with its address and index. It returns the message's length, and
    /// whether the batch ends there.
    fn transfer_batch(
        &mut self,
        addr: u64,
        count: u32,
        transfer: impl Fn(&mut Self, u64, u32) -> Result<(u64, bool), SyscallExit>,
    ) -> SyscallResult {
        for index in self.task().progress.batch.0..count {
            let at = addr.wrapping_add(u64::from(index) * size_of::<mmsghdr>() as u64);
            self.page_in_result(at, size_of::<mmsghdr>() as u64)?;
            let result = transfer(self, at, index).and_then(|(len, is_last)| {
                self.write_value(at + offset_of!(mmsghdr, msg_len) as u64, &(len as u32))?;
                Ok(is_last)
            });
            match result {
                Ok(true) => return Ok(u64::from(index) + 1),
                Ok(false) => {}
                Err(SyscallExit::WaitForDisk) => return Err(SyscallExit::WaitForDisk),
                Err(exit) if index == 0 || (matches!(exit, SyscallExit::Block(_)) && !self.has_signal()) => {
                    return Err(exit);
                }
                Err(_) => return Ok(index.into()),
            }
            // Each message has its own byte count and socket timeout.
            let progress = &mut self.task().progress;
            progress.batch.0 = index + 1;
            progress.done = 0;
            progress.deadline = None;
            progress.timed_out = false;
        }
        Ok(count.into())
    }
}

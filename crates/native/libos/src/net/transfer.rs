//! Sending and receiving. Nothing here blocks: a result of `None` tells the caller to wait.
//!
//! Source: send(2), recv(2), unix(7), udp(7).

use crate::abi::Errno;
use crate::context::Context;
use crate::fs::pipe::copy_front;
use crate::ids::{FileId, SocketId};
use crate::net::Network;
use crate::net::address::{AF_UNIX, Address, Ip};
use crate::net::nic::update_alarm;
use crate::net::pacer::Pacer;
use crate::net::socket::{Envelope, Message, SOCK_DGRAM, SOCK_STREAM, Socket, SocketState, Transport, Ucred};
use crate::task::Tasks;
use crate::wait_queue::{Alarm, Readiness, WaitKey, WaitMode};
use alloc::vec::Vec;
use core::num::NonZeroU64;
use linux_raw_sys::net::{SO_PASSCRED, SOL_SOCKET};

/// What a sender gives besides the data.
#[derive(Default)]
pub(crate) struct SendOptions {
    pub(crate) files: Vec<FileId>,
    pub(crate) credentials: Option<Ucred>,
    /// The destination of a UDP, ICMP or netlink datagram, if it is not the peer.
    pub(crate) to: Option<Address>,
    /// The receiver of a UNIX datagram, if it is not the peer.
    pub(crate) receiver: Option<SocketId>,
    pub(crate) source: Option<Ip>,
    /// The index of the interface for multicast.
    pub(crate) interface: Option<u32>,
    pub(crate) hop_limit: Option<u8>,
    pub(crate) traffic_class: Option<u8>,
    /// `UDP_SEGMENT`.
    pub(crate) segment_bytes: Option<u16>,
    /// `MSG_MORE`.
    pub(crate) has_more: bool,
}

/// What a socket may still receive while memory is short.
const GUARANTEED_BYTES: usize = 4096;
const GUARANTEED_MESSAGES: usize = 8;
/// Stream data is appended only to a smaller message, so that the reader frees memory as it goes.
const MAX_EXTENDED_BYTES: usize = 128 << 10;

impl Socket {
    /// Returns whether the socket gets no more data while memory is short.
    pub(super) fn has_backlog(&self) -> bool {
        self.recv_queue_bytes >= GUARANTEED_BYTES || self.recv_queue.len() >= GUARANTEED_MESSAGES
    }

    /// Returns how many bytes one read of a stream takes from each queued message.
    ///
    /// A read ends after a message that carries files, and with `SO_PASSCRED` before one from another sender.
    fn readable_parts(&self, mut max: usize) -> impl Iterator<Item = (usize, &Message)> {
        let mut previous: Option<&Message> = None;
        self.recv_queue.iter().map_while(move |message| {
            let is_separate = previous.replace(message).is_some_and(|previous| {
                max == 0
                    || !previous.rights.is_empty()
                    || (previous.envelope.credentials != message.envelope.credentials
                        && self.options.is_on(SOL_SOCKET, SO_PASSCRED))
            });
            let len = message.bytes.len().min(max);
            max -= len;
            (!is_separate).then_some((len, message))
        })
    }

    /// Removes up to `max` bytes of a stream.
    fn take_stream(&mut self, max: usize) -> Option<Message> {
        let mut taken: Option<Message> = None;
        for _ in 0..self.readable_parts(max).count() {
            let room = max - taken.as_ref().map_or(0, |taken| taken.bytes.len());
            let next = self.recv_queue.front_mut()?;
            let mut part = if next.bytes.len() <= room {
                self.recv_queue.pop_front()?
            } else {
                let bytes = copy_front(&next.bytes, room).into();
                next.bytes.drain(..room);
                Message { bytes, rights: core::mem::take(&mut next.rights), envelope: next.envelope.clone() }
            };
            self.recv_queue_bytes -= part.bytes.len();
            match &mut taken {
                None => taken = Some(part),
                Some(taken) => {
                    taken.bytes.append(&mut part.bytes);
                    taken.rights = part.rights;
                }
            }
        }
        taken
    }
}

impl Network {
    /// Receives up to `max` bytes, and closes any files that came with them. End of file is an empty result.
    pub(crate) fn receive_bytes(
        &mut self,
        context: &mut Context,
        id: SocketId,
        max: usize,
        peek: bool,
    ) -> Result<Option<Vec<u8>>, Errno> {
        Ok(self.receive_message(context, id, max, peek)?.map(|mut message| {
            self.discard_rights(context, message.rights);
            message.bytes.truncate(max);
            message.bytes.into()
        }))
    }

    /// Receives up to `max` bytes of a stream, or a whole datagram.
    pub(crate) fn receive_message(
        &mut self,
        context: &mut Context,
        id: SocketId,
        max: usize,
        peek: bool,
    ) -> Result<Option<Message>, Errno> {
        let socket = self.sockets.get_mut(id).ok_or(Errno::EBADF)?;
        if let Transport::Tcp(handle) = socket.transport {
            return self.receive_tcp(context, id, handle, max, peek);
        }
        let is_stream = socket.kind == SOCK_STREAM;
        // A stream reports an error only after its queued data. `EPIPE` is reported only to writers.
        let is_error_due = !is_stream || socket.recv_queue.is_empty();
        if let Some(error) = socket.error.take_if(|error| is_error_due && *error != Errno::EPIPE) {
            return Err(error);
        }
        if socket.kind != SOCK_DGRAM && socket.state != SocketState::Connected && !socket.peer_finished {
            return Err(if socket.family == AF_UNIX && is_stream { Errno::EINVAL } else { Errno::ENOTCONN });
        }
        if socket.recv_queue.is_empty() {
            let is_finished = socket.peer_finished || (socket.is_read_shut && socket.kind != SOCK_DGRAM);
            return Ok(is_finished.then(Message::default));
        }
        if peek {
            return self.peek_message(context, id, max).map(Some);
        }
        let message = if is_stream {
            socket.take_stream(max)
        } else {
            socket.recv_queue.pop_front().inspect(|message| socket.recv_queue_bytes -= message.bytes.len())
        };
        if socket.recv_queue.is_empty() {
            self.growth.release(socket);
        }
        self.notify_senders(context, id);
        Ok(message)
    }

    /// Copies what a read would return. The copy has its own references to the files.
    fn peek_message(&mut self, context: &mut Context, id: SocketId, max: usize) -> Result<Message, Errno> {
        let socket = self.socket(id)?;
        let first = socket.recv_queue.front().ok_or(Errno::EAGAIN)?;
        let mut copy = Message { envelope: first.envelope.clone(), ..Message::default() };
        let mut last = first;
        if socket.kind == SOCK_STREAM {
            for (len, message) in socket.readable_parts(max) {
                copy.bytes.extend(copy_front(&message.bytes, len));
                last = message;
            }
        } else {
            copy.bytes.clone_from(&first.bytes);
        }
        let (files, user) = last.rights.parts();
        copy.rights = self.hold_files(context, &files, user);
        Ok(copy)
    }

    /// Applies a new `SO_SNDBUF` or `SO_RCVBUF`, which may have made space for a sender.
    pub(crate) fn apply_buffer_sizes(&mut self, context: &mut Context, id: SocketId) {
        self.apply_tcp_options(context, id);
        if let Ok(&Socket { transport: Transport::Peer(peer), .. }) = self.socket(id) {
            self.notify_senders(context, id);
            self.notify_senders(context, peer);
        }
    }

    /// Notifies senders that the receive queue has space again.
    fn notify_senders(&mut self, context: &mut Context, id: SocketId) {
        let Ok(socket) = self.socket_mut(id) else { return };
        // Any socket can send to a UNIX datagram socket that has a name.
        let has_other_senders = core::mem::take(&mut socket.was_full)
            && (socket.family, socket.kind) == (AF_UNIX, SOCK_DGRAM)
            && socket.local != Address::None;
        let has_exclusive_senders = socket.family == AF_UNIX && socket.kind != SOCK_STREAM;
        if let Transport::Peer(peer) = socket.transport {
            context.notify(WaitKey::Socket(peer), Readiness::OUT);
        }
        if has_exclusive_senders {
            context.wake_one(WaitKey::Socket(id), WaitMode::Producer);
        }
        if has_other_senders {
            self.notify_datagram_senders(context, id);
        }
    }

    /// Notifies the tasks and epoll instances that poll the sockets connected to `id`.
    pub(super) fn notify_datagram_senders(&mut self, context: &mut Context, id: SocketId) {
        for sender in self.senders_to(id) {
            context.notify(WaitKey::Socket(sender), Readiness::OUT);
        }
    }

    /// Sends to the peer. Returns the number of bytes accepted.
    pub(crate) fn send_bytes(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        id: SocketId,
        bytes: &[u8],
    ) -> Result<usize, Errno> {
        match self.send_message(context, tasks, id, bytes, &SendOptions::default())? {
            None if bytes.is_empty() => Err(Errno::EAGAIN),
            sent => Ok(sent.unwrap_or(0)),
        }
    }

    /// Sends a datagram, or as much of a stream as fits. Returns the number of bytes accepted.
    pub(crate) fn send_message(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        id: SocketId,
        bytes: &[u8],
        options: &SendOptions,
    ) -> Result<Option<usize>, Errno> {
        let error = if options.to.is_some() || options.receiver.is_some() {
            self.socket_mut(id)?.take_own_send_error()
        } else {
            self.take_send_error(context, id)
        };
        error.map_or(Ok(()), Err)?;
        if self.would_be_reset(id) {
            if !bytes.is_empty() {
                self.reset_local_tcp(context, id);
            }
            return Ok(Some(bytes.len()));
        }
        let socket = self.socket(id)?;
        match (options.receiver.map_or(socket.transport, Transport::Peer), socket.kind) {
            (Transport::Tcp(handle), _) => {
                Ok(Some(self.send_tcp(context, id, handle, bytes)?).filter(|&sent| sent > 0 || bytes.is_empty()))
            }
            (Transport::Peer(_), SOCK_STREAM) if bytes.is_empty() => Ok(Some(0)),
            (Transport::Peer(receiver), _) => match socket.options.pacing_rate() {
                Some(rate) if socket.is_local_tcp() => self.send_paced(context, tasks, id, receiver, bytes, rate),
                _ => self.send_locally(context, tasks, id, receiver, bytes, options),
            },
            _ => match *options.to.as_ref().unwrap_or(&socket.remote) {
                _ if socket.corked.is_some() => self.send_or_cork(context, id, Default::default(), bytes, options),
                Address::Inet(ip, _) if socket.icmp.is_some() => self.send_icmp(context, id, ip, bytes, options),
                Address::Inet(ip, port) => self.send_or_cork(context, id, (ip, port), bytes, options),
                Address::Netlink(0) => self.handle_netlink_request(context, id, bytes),
                Address::Netlink(_) => Err(Errno::ECONNREFUSED),
                _ => Err(Errno::EDESTADDRREQ),
            }
            .map(|()| Some(bytes.len())),
        }
    }

    /// Sends on a local TCP connection at `rate` bytes a second. It has no send buffer of its own, so the sender waits.
    fn send_paced(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        id: SocketId,
        to: SocketId,
        bytes: &[u8],
        rate: NonZeroU64,
    ) -> Result<Option<usize>, Errno> {
        if self.socket(id)?.pacing_alarm.is_some() {
            return Ok(None);
        }
        let len = bytes.len().min(Pacer::quantum_bytes(rate) as usize);
        let sent = self.send_locally(context, tasks, id, to, &bytes[..len], &SendOptions::default())?;
        let socket = self.sockets.get_mut(id).ok_or(Errno::EBADF)?;
        socket.pacer.record_sent(sent.unwrap_or(0) as u64, rate, context.now.0);
        let resumes_at = socket.pacer.paused_until(context.now.0);
        update_alarm(&mut context.alarms, &mut socket.pacing_alarm, resumes_at, Alarm::Pacing(id));
        Ok(sent)
    }

    /// Lets a local TCP socket send again, because its time has come or its rate has changed.
    pub(crate) fn end_pacing_pause(&mut self, context: &mut Context, id: SocketId) {
        if let Some(alarm) = self.sockets.get_mut(id).and_then(|socket| socket.pacing_alarm.take()) {
            context.alarms.cancel(alarm);
            context.notify(WaitKey::Socket(id), Readiness::OUT);
        }
    }

    /// `SO_MAX_PACING_RATE`.
    pub(crate) fn set_pacing_rate(&mut self, context: &mut Context, id: SocketId, rate: u64) -> Result<(), Errno> {
        let socket = self.socket_mut(id)?;
        if socket.options.max_pacing_rate.replace(rate) != Some(rate) {
            socket.pacer = Pacer::default();
            self.end_pacing_pause(context, id);
            self.apply_tcp_options(context, id);
        }
        Ok(())
    }

    /// Sends on a UNIX socket or a local TCP connection.
    fn send_locally(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        id: SocketId,
        to: SocketId,
        bytes: &[u8],
        options: &SendOptions,
    ) -> Result<Option<usize>, Errno> {
        // A UNIX stream reports a pending error only now, when it has data to queue.
        self.socket_mut(id)?.error.take().map_or(Ok(()), Err)?;
        let sender = self.socket(id)?;
        let time_ns = context.wall_clock();
        let kind = sender.kind;
        let is_unix = sender.family == AF_UNIX;
        let tcp_source = sender.ip();
        let may_grow = !is_unix && sender.options.send_buffer_bytes().is_none();
        let capacity = self.socket(to).map_err(|_| Errno::EPIPE)?.capacity_for(sender);
        let max_datagram_bytes = sender.max_datagram_bytes();
        let own = if is_unix { self.real_credentials(tasks) } else { Ucred::default() };
        let credentials = options.credentials.unwrap_or(own);
        if is_unix && sender.local == Address::None && sender.options.is_on(SOL_SOCKET, SO_PASSCRED) {
            self.bind_abstract(id, &[])?;
        }
        let is_memory_short = context.is_memory_short;
        let receiver = self.socket_mut(to).map_err(|_| Errno::EPIPE)?;
        let len = match kind {
            SOCK_STREAM => capacity.saturating_sub(receiver.recv_queue_bytes).min(bytes.len()),
            _ if bytes.len() > max_datagram_bytes => return Err(Errno::EMSGSIZE),
            _ if receiver.is_read_shut => return receiver.check_sender(id, kind).and(Err(Errno::EPIPE)),
            _ => receiver.check_sender(id, kind).map(|()| bytes.len())?,
        };
        if !receiver.has_space(len, capacity) || (len == 0 && kind == SOCK_STREAM) {
            receiver.was_full = true;
            return Ok(None);
        }
        if is_memory_short && receiver.has_backlog() {
            return Err(Errno::ENOBUFS);
        }
        receiver.local_traffic.received_bytes += len as u64;
        receiver.local_traffic.has_received_last = true;
        let can_extend = |last: &&mut Message| {
            kind == SOCK_STREAM
                && last.bytes.len() < MAX_EXTENDED_BYTES
                && options.files.is_empty()
                && last.rights.is_empty()
                && last.envelope.credentials == credentials
        };
        if let Some(last) = receiver.recv_queue.back_mut().filter(can_extend) {
            last.bytes.extend(&bytes[..len]);
            receiver.recv_queue_bytes += len;
            context.notify(WaitKey::Socket(to), Readiness::IN);
        } else {
            let from = if is_unix { self.socket(id)?.local.clone() } else { Address::None };
            let envelope = Envelope { from, credentials, time_ns, ..Envelope::default() };
            let rights = self.hold_files(context, &options.files, own.uid);
            self.deliver(context, to, Message { bytes: bytes[..len].to_vec().into(), rights, envelope });
        }
        if let Some(receiver) = self.sockets.get_mut(to) {
            receiver.was_full |= !receiver.is_writable_with(capacity);
            if may_grow && !is_memory_short {
                self.growth.grow(receiver, context.config.max_memory);
            }
        }
        if let Ok(Socket { local_traffic, .. }) = self.socket_mut(id) {
            local_traffic.sent_bytes += len as u64;
            local_traffic.has_received_last = false;
        }
        if let Some(ip) = tcp_source {
            self.counters.add_local_segment(ip, len);
        }
        Ok(Some(len))
    }

    /// Returns the default of `SCM_CREDENTIALS` for the running task.
    fn real_credentials(&self, tasks: &Tasks) -> Ucred {
        tasks.current_task().and_then(|id| tasks.task(id)).map_or(Ucred::default(), |task| Ucred {
            pid: task.process,
            uid: task.credentials.uid().real,
            gid: task.credentials.gid().real,
        })
    }

    /// Queues a message for which the socket has space.
    pub(super) fn deliver(&mut self, context: &mut Context, to: SocketId, message: Message) {
        let Ok(receiver) = self.socket_mut(to) else { return self.discard_rights(context, message.rights) };
        receiver.recv_queue_bytes += message.bytes.len();
        receiver.recv_queue.push_back(message);
        context.notify(WaitKey::Socket(to), Readiness::IN);
    }
}

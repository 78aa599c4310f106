//! `shutdown` and `close` for connections between local sockets.
//!
//! A UNIX socket's peer sees a close immediately. A TCP peer sees only end of file, and learns that the reader is gone
//! from the reset that follows its next send (RFC 9293, 3.6.1).
//!
//! Source: shutdown(2), unix(7).

use crate::abi::Errno;
use crate::context::{Context, Event};
use crate::ids::SocketId;
use crate::net::Network;
use crate::net::address::{AF_NETLINK, AF_UNIX, Address};
use crate::net::socket::{SOCK_DGRAM, SOCK_STREAM, Socket, SocketState, Transport};
use crate::wait_queue::{Readiness, WaitKey};

impl Socket {
    /// Returns whether this is a TCP socket that is emulated with local queues.
    pub(crate) fn is_local_tcp(&self) -> bool {
        self.kind == SOCK_STREAM && self.family != AF_UNIX && !matches!(self.transport, Transport::Tcp(_))
    }

    /// Returns the error that a send fails with whatever its destination is. Clears a pending error.
    pub(crate) fn take_own_send_error(&mut self) -> Option<Errno> {
        self.error.take().or(self.is_write_shut.then_some(Errno::EPIPE))
    }

    /// Returns whether both directions are shut down.
    pub(crate) fn is_fully_closed(&self) -> bool {
        self.peer_finished && self.is_write_shut
    }
}

impl Network {
    /// Returns the error that any send on this socket would fail with. Clears a pending socket error that it returns.
    pub(crate) fn take_send_error(&mut self, context: &mut Context, id: SocketId) -> Option<Errno> {
        let Ok(socket) = self.socket_mut(id) else { return Some(Errno::EBADF) };
        let family = socket.family;
        let kind = socket.kind;
        if (family, kind) != (AF_UNIX, SOCK_STREAM)
            && !matches!(socket.transport, Transport::Tcp(_))
            && let Some(error) = socket.error.take()
        {
            return Some(error);
        }
        if family == AF_UNIX && kind != SOCK_DGRAM && socket.state != SocketState::Connected {
            return Some(Errno::ENOTCONN);
        }
        if socket.is_write_shut {
            return Some(Errno::EPIPE);
        }
        match (socket.transport, family) {
            (Transport::Tcp(_), _) => None,
            (Transport::Peer(peer), _) => {
                self.socket(peer).is_ok_and(|other| other.is_read_shut && family == AF_UNIX).then_some(Errno::EPIPE)
            }
            (_, AF_UNIX) if kind != SOCK_DGRAM && socket.peer_finished => Some(Errno::EPIPE),
            (_, AF_UNIX) if core::mem::take(&mut socket.has_lost_peer) => {
                // Discard unread messages from the closed peer.
                socket.state = SocketState::Idle;
                socket.remote = Address::None;
                let discarded = socket.take_queue();
                self.discard_messages(context, discarded);
                Some(Errno::ECONNREFUSED)
            }
            (_, AF_UNIX) => Some(Errno::ENOTCONN),
            _ if kind != SOCK_DGRAM => (!socket.peer_finished).then_some(Errno::EPIPE),
            _ => (socket.remote == Address::None && socket.corked.is_none()).then_some(Errno::EDESTADDRREQ),
        }
    }

    /// Returns whether TCP would respond to a send with a reset.
    pub(crate) fn would_be_reset(&self, id: SocketId) -> bool {
        self.socket(id).is_ok_and(|socket| {
            socket.is_local_tcp()
                && match socket.transport {
                    Transport::Peer(peer) => {
                        self.socket(peer).is_ok_and(|other| other.is_read_shut && other.is_write_shut)
                    }
                    _ => true,
                }
        })
    }

    /// Resets both ends of a local TCP connection.
    pub(crate) fn reset_local_tcp(&mut self, context: &mut Context, id: SocketId) {
        let Ok(socket) = self.socket_mut(id) else { return };
        let was_open = !socket.is_fully_closed();
        if was_open {
            socket.error = Some(if socket.peer_finished { Errno::EPIPE } else { Errno::ECONNRESET });
        }
        socket.peer_finished = true;
        socket.is_read_shut = true;
        socket.is_write_shut = true;
        if let Transport::Peer(peer) = core::mem::replace(&mut socket.transport, Transport::None) {
            self.reset_local_tcp(context, peer);
        }
        self.counters.tcp.established_resets += u64::from(was_open);
        context.notify(WaitKey::Socket(id), Readiness::ALL);
    }

    /// Disconnects the datagram sockets that were connected to a closed socket.
    fn disconnect_datagram_peers(&mut self, context: &mut Context, id: SocketId, has_unread: bool) {
        for peer in self.senders_to(id) {
            self.datagram_senders.remove(&(id, peer));
            if let Some(socket) = self.sockets.get_mut(peer) {
                socket.transport = Transport::None;
                socket.has_lost_peer = true;
            }
            if has_unread {
                context.notify(WaitKey::Socket(peer), Readiness::OUT);
            }
        }
    }

    /// Notifies `peer` that the other end has closed.
    fn disconnect_peer(&mut self, context: &mut Context, peer: SocketId, has_unread: bool, abort: bool) {
        let Ok(other) = self.socket_mut(peer) else { return };
        other.transport = Transport::None;
        if other.family == AF_UNIX {
            other.is_write_shut = true;
            other.error = (has_unread || abort).then_some(Errno::ECONNRESET).or(other.error);
        } else if has_unread || abort {
            return self.reset_local_tcp(context, peer);
        }
        other.peer_finished = true;
        context.notify(WaitKey::Socket(peer), Readiness::ALL);
    }

    /// Resets the connections that were not yet accepted, and wakes the waiters.
    fn stop_listening(&mut self, context: &mut Context, id: SocketId) {
        let Some(socket) = self.sockets.get_mut(id).filter(|socket| socket.is_listening()) else { return };
        let state = core::mem::replace(&mut socket.state, SocketState::Idle);
        socket.deferred_syns.clear();
        for &id in core::mem::take(&mut socket.pending_handshakes).iter() {
            self.close_tcp(context, id, true);
        }
        self.update_receiver(id);
        if let SocketState::Listening { queue, .. } = state {
            for unaccepted in queue {
                self.release_socket(context, unaccepted, true);
            }
        }
        context.notify(WaitKey::Socket(id), Readiness::ALL);
    }

    pub(crate) fn shut_down_socket(
        &mut self,
        context: &mut Context,
        id: SocketId,
        reads: bool,
        writes: bool,
    ) -> Result<(), Errno> {
        let socket = self.socket_mut(id)?;
        let is_unconnected = socket.state != SocketState::Connected && socket.remote == Address::None;
        match socket.family {
            AF_UNIX => {}
            AF_NETLINK => return Err(Errno::EOPNOTSUPP),
            // Servers use this to wake a thread that is blocked in `accept`.
            _ if socket.is_listening() => return if reads { self.disconnect_tcp(context, id) } else { Ok(()) },
            _ if socket.state == SocketState::Connecting => {
                return self.disconnect_tcp(context, id).and_then(|()| self.socket_mut(id)).map(|socket| {
                    socket.error = Some(Errno::ECONNRESET);
                });
            }
            _ if socket.kind == SOCK_DGRAM => {}
            _ if is_unconnected || (socket.is_local_tcp() && socket.is_fully_closed()) => return Err(Errno::ENOTCONN),
            _ => {}
        }
        socket.is_read_shut |= reads;
        socket.is_write_shut |= writes;
        let is_unix = socket.family == AF_UNIX;
        match socket.transport {
            Transport::Tcp(handle) if writes => self.shutdown_tcp(context, handle),
            Transport::Peer(peer) if socket.kind != SOCK_DGRAM => {
                let other = self.socket_mut(peer)?;
                other.peer_finished |= writes;
                other.is_write_shut |= reads && is_unix;
                context.notify(WaitKey::Socket(peer), Readiness::ALL);
            }
            _ if is_unix && reads && socket.kind == SOCK_DGRAM && socket.was_full => {
                self.notify_datagram_senders(context, id)
            }
            _ => {}
        }
        context.notify(WaitKey::Socket(id), Readiness::ALL);
        // An unconnected UDP socket reports an error, and is shut down all the same.
        if is_unconnected && !is_unix { Err(Errno::ENOTCONN) } else { Ok(()) }
    }

    /// Aborts a TCP socket's connection or stops its listening, so that it can connect again.
    pub(crate) fn disconnect_tcp(&mut self, context: &mut Context, id: SocketId) -> Result<(), Errno> {
        self.stop_listening(context, id);
        let socket = self.socket_mut(id)?;
        let groups = core::mem::take(&mut socket.groups);
        let fresh = Socket { local: socket.local.clone(), groups, ..socket.new_connection() };
        let mut old = core::mem::replace(socket, fresh);
        self.release_flow_control(context, &mut old);
        match old.transport {
            Transport::Tcp(handle) => self.close_tcp(context, handle, true),
            Transport::Peer(peer) => self.disconnect_peer(context, peer, false, true),
            _ => {}
        }
        context.notify(WaitKey::Socket(id), Readiness::ALL);
        Ok(())
    }

    pub(crate) fn close_socket(&mut self, context: &mut Context, id: SocketId) {
        let Ok(socket) = self.socket(id) else { return };
        let is_unix = socket.family == AF_UNIX;
        let abort = socket.options.aborts_on_close();
        self.stop_listening(context, id);
        self.release_socket(context, id, abort && !is_unix);
        if is_unix {
            self.note_unix_close(context);
        }
    }

    /// Takes back what a socket's connection to a local peer has reserved.
    fn release_flow_control(&mut self, context: &mut Context, socket: &mut Socket) {
        self.growth.release(socket);
        if let Some(alarm) = socket.pacing_alarm.take() {
            context.alarms.cancel(alarm);
        }
    }

    /// Frees a socket that is not listening. With `abort`, its peer sees a reset.
    fn release_socket(&mut self, context: &mut Context, id: SocketId, abort: bool) {
        let Some(mut socket) = self.sockets.remove(id) else { return };
        self.release_flow_control(context, &mut socket);
        if let Some(port) = socket.port() {
            self.ports.remove(&(socket.port_space(), port, id));
        }
        if let Some(key) = socket.receiver_key {
            self.receivers.remove(key, id);
        }
        for &group in socket.groups.keys() {
            self.remove_member(context, id, group);
        }
        if let Address::Unix(name) = &socket.local
            && self.by_abstract_name.get(name) == Some(&id)
        {
            self.by_abstract_name.remove(name);
        }
        if let Some(ino) = socket.ino {
            self.by_inode.remove(&ino);
            context.emit(Event::ReleaseInode(ino));
        }
        let has_unread = !socket.recv_queue.is_empty();
        if socket.kind == SOCK_DGRAM && socket.family == AF_UNIX {
            self.disconnect_datagram_peers(context, id, has_unread);
            context.wake_all(WaitKey::Socket(id));
        }
        match socket.transport {
            Transport::Peer(peer) if socket.kind != SOCK_DGRAM => {
                self.disconnect_peer(context, peer, has_unread, abort)
            }
            Transport::Peer(peer) => _ = self.datagram_senders.remove(&(peer, id)),
            Transport::Tcp(handle) => self.close_tcp(context, handle, abort),
            Transport::None => {}
        }
        self.discard_messages(context, socket.recv_queue);
    }
}

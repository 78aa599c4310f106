//! `shutdown` and `close` for connections between local sockets.
//!
//! A UNIX socket's peer sees a close immediately. A TCP peer sees only end of file, and learns that the reader is gone
//! from the reset that follows its next send (RFC 9293, 3.6.1).

use crate::context::{SyscallContext, SyscallResult};
use crate::errno::Errno;
use crate::file::Readiness;
use crate::kernel::Libos;
use crate::socket::{AF_UNIX, Address, SOCK_DGRAM, SOCK_STREAM, Socket, SocketState, Transport};
use crate::wait_queue::WaitKey;
use alloc::vec::Vec;

impl Socket {
    /// Returns whether this is a TCP socket that is emulated with local queues.
    pub(crate) fn is_local_tcp(&self) -> bool {
        self.kind == SOCK_STREAM && self.family != AF_UNIX && !matches!(self.transport, Transport::Tcp(_))
    }

    /// Returns whether both directions are shut down.
    pub(crate) fn is_fully_closed(&self) -> bool {
        self.peer_finished && self.shutdown_flags[1]
    }
}

impl Libos {
    /// Returns the error that any send on this socket would fail with. Clears a pending socket error that it returns.
    pub(crate) fn take_send_error(&mut self, id: u32) -> Option<Errno> {
        let Ok(socket) = self.socket_mut(id) else { return Some(Errno::EBADF) };
        let (family, kind) = (socket.family, socket.kind);
        if (family, kind) != (AF_UNIX, SOCK_STREAM)
            && !matches!(socket.transport, Transport::Tcp(_))
            && let Some(error) = socket.error.take()
        {
            return Some(error);
        }
        if socket.shutdown_flags[1] {
            return Some(Errno::EPIPE);
        }
        match (socket.transport, family) {
            (Transport::Tcp(_), _) => None,
            (Transport::Peer(peer), _) => self
                .socket(peer)
                .is_ok_and(|other| other.shutdown_flags[0] && family == AF_UNIX)
                .then_some(Errno::EPIPE),
            (_, AF_UNIX) if kind != SOCK_DGRAM && socket.peer_finished => Some(Errno::EPIPE),
            (_, AF_UNIX) if core::mem::take(&mut socket.has_lost_peer) => {
                // Discard unread messages from the closed peer.
                let discarded = core::mem::take(&mut socket.recv_queue);
                socket.recv_queue_bytes = 0;
                discarded.into_iter().flat_map(|message| message.files).for_each(|file| self.close_file(file));
                Some(Errno::ECONNREFUSED)
            }
            (_, AF_UNIX) => Some(Errno::ENOTCONN),
            _ if kind != SOCK_DGRAM => (!socket.peer_finished).then_some(Errno::EPIPE),
            _ => (socket.remote == Address::None).then_some(Errno::EDESTADDRREQ),
        }
    }

    /// Returns whether TCP would respond to a send with a reset.
    pub(crate) fn would_be_reset(&self, id: u32) -> bool {
        self.socket(id).is_ok_and(|socket| {
            socket.is_local_tcp()
                && match socket.transport {
                    Transport::Peer(peer) => self.socket(peer).is_ok_and(|other| other.shutdown_flags == [true; 2]),
                    _ => true,
                }
        })
    }

    /// Resets both ends of a local TCP connection.
    pub(crate) fn reset_local_tcp(&mut self, id: u32) {
        let Ok(socket) = self.socket_mut(id) else { return };
        if !socket.is_fully_closed() {
            socket.error = Some(if socket.peer_finished { Errno::EPIPE } else { Errno::ECONNRESET });
        }
        (socket.peer_finished, socket.shutdown_flags) = (true, [true; 2]);
        if let Transport::Peer(peer) = core::mem::replace(&mut socket.transport, Transport::None) {
            self.reset_local_tcp(peer);
        }
        self.notify(WaitKey::Socket(id), Readiness::ALL);
    }

    /// Returns the sockets connected to `id`, which need not be connected back to them.
    pub(crate) fn senders_to(&self, id: u32) -> Vec<u32> {
        self.sockets.table.iter().filter(|(_, s)| s.transport == Transport::Peer(id)).map(|s| s.0).collect()
    }

    /// Disconnects the datagram sockets that were connected to a closed socket.
    fn disconnect_datagram_peers(&mut self, id: u32, has_unread: bool) {
        for peer in self.senders_to(id) {
            if let Some(socket) = self.sockets.table.get_mut(peer) {
                (socket.transport, socket.has_lost_peer) = (Transport::None, true);
            }
            self.notify(WaitKey::Socket(peer), Readiness::OUT.when(has_unread));
        }
    }

    /// Notifies `peer` that the other end has closed.
    fn disconnect_peer(&mut self, peer: u32, has_unread: bool, abort: bool) {
        let Ok(other) = self.socket_mut(peer) else { return };
        other.transport = Transport::None;
        if other.family == AF_UNIX {
            (other.shutdown_flags[1], other.error) = (true, has_unread.then_some(Errno::ECONNRESET));
        } else if has_unread || abort {
            return self.reset_local_tcp(peer);
        }
        other.peer_finished = true;
        self.notify(WaitKey::Socket(peer), Readiness::ALL);
    }

    /// Closes connections that were not yet accepted, and wakes the waiters.
    fn stop_listening(&mut self, id: u32, socket: &mut Socket) {
        core::mem::take(&mut socket.pending_handshakes).iter().for_each(|&id| self.close_tcp(id, true));
        if let SocketState::Listening { queue, .. } = core::mem::replace(&mut socket.state, SocketState::Idle) {
            queue.into_iter().for_each(|unaccepted| self.close_socket(unaccepted));
            self.notify(WaitKey::Socket(id), Readiness::ALL);
        } else if socket.kind == SOCK_DGRAM {
            self.wake_all(WaitKey::Socket(id));
        }
    }

    pub(crate) fn close_socket(&mut self, id: u32) {
        let Some(mut socket) = self.sockets.table.remove(id) else { return };
        if let Some(port) = socket.port() {
            self.sockets.ports.remove(&(socket.kind, port, id));
        }
        if let Address::Unix(name) = &socket.local
            && self.sockets.by_abstract_name.get(name) == Some(&id)
        {
            self.sockets.by_abstract_name.remove(name);
        }
        if let Some(ino) = socket.ino {
            self.sockets.by_inode.remove(&ino);
        }
        // `SO_LINGER` with a zero timeout aborts the connection.
        let (has_unread, abort) = (!socket.recv_queue.is_empty(), socket.options.get(&(1, 13)) == Some(&1));
        if socket.kind == SOCK_DGRAM && socket.family == AF_UNIX {
            self.disconnect_datagram_peers(id, has_unread);
        }
        match socket.transport {
            Transport::Peer(peer) if socket.kind != SOCK_DGRAM => self.disconnect_peer(peer, has_unread, abort),
            Transport::Tcp(handle) => self.close_tcp(handle, abort),
            Transport::Udp(handle) => self.close_udp(handle),
            Transport::Peer(_) | Transport::None => {}
        }
        self.stop_listening(id, &mut socket);
        let files = socket.recv_queue.into_iter().flat_map(|message| message.files);
        files.collect::<Vec<_>>().into_iter().for_each(|file| self.close_file(file));
    }
}

impl SyscallContext<'_> {
    pub(crate) fn shutdown(&mut self, fd: u64, how: u64) -> SyscallResult {
        let (id, _) = self.socket_of(fd)?;
        if how > 2 {
            return Err(Errno::EINVAL.into());
        }
        let socket = self.os.socket_mut(id)?;
        // Servers use this to wake a thread that is blocked in `accept`.
        if matches!(socket.state, SocketState::Listening { .. }) {
            if how != 1 {
                let mut listener = socket.clone();
                socket.state = SocketState::Idle;
                socket.pending_handshakes.clear();
                self.os.stop_listening(id, &mut listener);
            }
            return Ok(0);
        }
        let is_unconnected = socket.state != SocketState::Connected && socket.remote == Address::None;
        if socket.family != AF_UNIX && is_unconnected || socket.is_local_tcp() && socket.is_fully_closed() {
            return Err(Errno::ENOTCONN.into());
        }
        let (reads, writes) = (how != 1, how != 0);
        socket.shutdown_flags = [socket.shutdown_flags[0] || reads, socket.shutdown_flags[1] || writes];
        match socket.transport {
            Transport::Tcp(handle) if writes => self.os.shutdown_tcp(handle),
            Transport::Peer(peer) if socket.kind != SOCK_DGRAM => {
                let other = self.os.socket_mut(peer)?;
                other.peer_finished |= writes;
                other.shutdown_flags[1] |= reads && other.family == AF_UNIX;
                self.os.notify(WaitKey::Socket(peer), Readiness::ALL);
            }
            _ => {}
        }
        self.os.notify(WaitKey::Socket(id), Readiness::ALL);
        Ok(0)
    }
}

//! How connections between two sockets of this machine end: `shutdown`, `close`, and what the other end is told.
//!
//! A UNIX socket's peer knows at once what has happened. One of TCP hears only that nothing more is sent; that nobody reads
//! it learns by a reset, when it has sent something (RFC 9293, 3.6.1).

use crate::errno::Errno;
use crate::file::Ready;
use crate::kernel::Libos;
use crate::socket::{AF_UNIX, Address, DATAGRAM, Link, STREAM, Socket, State};
use crate::turn::{Answer, Turn};
use crate::waits::Key;
use alloc::vec::Vec;

impl Socket {
    /// Whether it stands for TCP, which is not spoken within the machine.
    pub(crate) fn is_local_tcp(&self) -> bool {
        self.kind == STREAM && self.family != AF_UNIX && !matches!(self.link, Link::Tcp(_))
    }

    /// Neither end sends any more.
    pub(crate) fn is_over(&self) -> bool {
        self.is_ended && self.shut[1]
    }
}

impl Libos {
    /// Why nothing can be sent to the other end, whatever it is.
    pub(crate) fn refusal(&mut self, id: u32) -> Option<Errno> {
        let Ok(socket) = self.socket_mut(id) else { return Some(Errno::EBADF) };
        let (family, kind) = (socket.family, socket.kind);
        if (family, kind) != (AF_UNIX, STREAM)
            && !matches!(socket.link, Link::Tcp(_))
            && let Some(error) = socket.error.take()
        {
            return Some(error);
        }
        if socket.shut[1] {
            return Some(Errno::EPIPE);
        }
        match (socket.link, family) {
            (Link::Tcp(_), _) => None,
            (Link::Peer(peer), _) => self
                .socket(peer)
                .is_ok_and(|other| other.shut[0] && family == AF_UNIX)
                .then_some(Errno::EPIPE),
            (_, AF_UNIX) if kind != DATAGRAM && socket.is_ended => Some(Errno::EPIPE),
            (_, AF_UNIX) if core::mem::take(&mut socket.has_lost_peer) => {
                // What the lost one had sent is lost, too.
                let lost = core::mem::take(&mut socket.inbox);
                socket.inbox_bytes = 0;
                lost.into_iter().flat_map(|message| message.files).for_each(|file| self.close_file(file));
                Some(Errno::ECONNREFUSED)
            }
            (_, AF_UNIX) => Some(Errno::ENOTCONN),
            _ if kind != DATAGRAM => (!socket.is_ended).then_some(Errno::EPIPE),
            _ => (socket.remote == Address::None).then_some(Errno::EDESTADDRREQ),
        }
    }

    /// Whether TCP would answer what is sent with a reset.
    pub(crate) fn sends_in_vain(&self, id: u32) -> bool {
        self.socket(id).is_ok_and(|socket| {
            socket.is_local_tcp()
                && match socket.link {
                    Link::Peer(peer) => self.socket(peer).is_ok_and(|other| other.shut == [true; 2]),
                    _ => true,
                }
        })
    }

    /// A reset of TCP, to both ends.
    pub(crate) fn reset(&mut self, id: u32) {
        let Ok(socket) = self.socket_mut(id) else { return };
        if !socket.is_over() {
            socket.error = Some(if socket.is_ended { Errno::EPIPE } else { Errno::ECONNRESET });
        }
        (socket.is_ended, socket.shut) = (true, [true; 2]);
        if let Link::Peer(peer) = core::mem::replace(&mut socket.link, Link::None) {
            self.reset(peer);
        }
        self.notify(Key::Socket(id), Ready::ALL);
    }

    /// Sockets that are connected to one, which need not be connected to them.
    pub(crate) fn senders_to(&self, id: u32) -> Vec<u32> {
        self.sockets.table.iter().filter(|(_, s)| s.link == Link::Peer(id)).map(|s| s.0).collect()
    }

    /// Datagram sockets that were connected to one that is closed have lost it.
    fn leave_datagram_peers(&mut self, id: u32, has_unread: bool) {
        for peer in self.senders_to(id) {
            if let Some(socket) = self.sockets.table.get_mut(peer) {
                (socket.link, socket.has_lost_peer) = (Link::None, true);
            }
            self.notify(Key::Socket(peer), Ready::OUT.when(has_unread));
        }
    }

    /// The other end of a connection is closed.
    fn leave_peer(&mut self, peer: u32, has_unread: bool, aborts: bool) {
        let Ok(other) = self.socket_mut(peer) else { return };
        other.link = Link::None;
        if other.family == AF_UNIX {
            (other.shut[1], other.error) = (true, has_unread.then_some(Errno::ECONNRESET));
        } else if has_unread || aborts {
            return self.reset(peer);
        }
        other.is_ended = true;
        self.notify(Key::Socket(peer), Ready::ALL);
    }

    /// Who has not been accepted is turned away, and who waits at the socket looks again.
    fn stop_listening(&mut self, id: u32, socket: &mut Socket) {
        core::mem::take(&mut socket.handshakes).iter().for_each(|&id| self.close_tcp(id, true));
        if let State::Listening { queue, .. } = core::mem::replace(&mut socket.state, State::Idle) {
            queue.into_iter().for_each(|waiting| self.close_socket(waiting));
            self.notify(Key::Socket(id), Ready::ALL);
        } else if socket.kind == DATAGRAM {
            self.wake_all(Key::Socket(id));
        }
    }

    pub(crate) fn close_socket(&mut self, id: u32) {
        let Some(mut socket) = self.sockets.table.remove(id) else { return };
        if let Some(port) = socket.port() {
            self.sockets.ports.remove(&(socket.kind, port, id));
        }
        if let Address::Unix(name) = &socket.local
            && self.sockets.names.get(name) == Some(&id)
        {
            self.sockets.names.remove(name);
        }
        if let Some(ino) = socket.ino {
            self.sockets.files.remove(&ino);
        }
        // `SO_LINGER` without time.
        let (has_unread, aborts) = (!socket.inbox.is_empty(), socket.options.get(&(1, 13)) == Some(&1));
        if socket.kind == DATAGRAM && socket.family == AF_UNIX {
            self.leave_datagram_peers(id, has_unread);
        }
        match socket.link {
            Link::Peer(peer) if socket.kind != DATAGRAM => self.leave_peer(peer, has_unread, aborts),
            Link::Tcp(handle) => self.close_tcp(handle, aborts),
            Link::Udp(handle) => self.close_udp(handle),
            Link::Peer(_) | Link::None => {}
        }
        self.stop_listening(id, &mut socket);
        let files = socket.inbox.into_iter().flat_map(|message| message.files);
        files.collect::<Vec<_>>().into_iter().for_each(|file| self.close_file(file));
    }
}

impl Turn<'_> {
    pub(crate) fn shutdown(&mut self, fd: u64, how: u64) -> Answer {
        let (id, _) = self.socket_of(fd)?;
        if how > 2 {
            return Err(Errno::EINVAL.into());
        }
        let socket = self.os.socket_mut(id)?;
        // That is how a server gets its thread out of `accept`.
        if matches!(socket.state, State::Listening { .. }) {
            if how != 1 {
                let mut listener = socket.clone();
                socket.state = State::Idle;
                socket.handshakes.clear();
                self.os.stop_listening(id, &mut listener);
            }
            return Ok(0);
        }
        let is_alone = socket.state != State::Connected && socket.remote == Address::None;
        if socket.family != AF_UNIX && is_alone || socket.is_local_tcp() && socket.is_over() {
            return Err(Errno::ENOTCONN.into());
        }
        let (reads, writes) = (how != 1, how != 0);
        socket.shut = [socket.shut[0] || reads, socket.shut[1] || writes];
        match socket.link {
            Link::Tcp(handle) if writes => self.os.finish_tcp(handle),
            Link::Peer(peer) if socket.kind != DATAGRAM => {
                let other = self.os.socket_mut(peer)?;
                other.is_ended |= writes;
                other.shut[1] |= reads && other.family == AF_UNIX;
                self.os.notify(Key::Socket(peer), Ready::ALL);
            }
            _ => {}
        }
        self.os.notify(Key::Socket(id), Ready::ALL);
        Ok(0)
    }
}

//! Binding, listening and connecting.
//!
//! Source: bind(2), listen(2), accept(2), connect(2), socket(7), ip(7), unix(7).

use crate::abi::Errno;
use crate::context::Context;
use crate::ids::{Ino, SocketId};
use crate::net::Network;
use crate::net::address::{AF_INET6, AF_UNIX, Address, Ip};
use crate::net::socket::{Identity, SOCK_DGRAM, SOCK_RAW, SOCK_STREAM, Socket, SocketState, Transport};
use crate::table::Key;
use crate::wait_queue::{Readiness, WaitKey, WaitMode};
use alloc::collections::VecDeque;
use alloc::format;
use linux_raw_sys::net::{IP_FREEBIND, IPV6_FREEBIND, SO_REUSEADDR, SO_REUSEPORT, SOL_IP, SOL_IPV6, SOL_SOCKET};

impl Socket {
    /// Returns whether binding this socket to `ip` conflicts with `other`, which has the same port.
    fn conflicts_with(&self, ip: Ip, other: &Self) -> bool {
        let Some(other_ip) = other.ip() else { return false };
        let covers = |socket: &Self, wide: Ip, narrow: Ip| {
            wide.is_any() && (wide.is_v4() == narrow.is_v4() || (!wide.is_v4() && !socket.is_v6_only()))
        };
        let both = |name| self.options.is_on(SOL_SOCKET, name) && other.options.is_on(SOL_SOCKET, name);
        let may_share =
            (both(SO_REUSEPORT) && self.owner == other.owner) || (both(SO_REUSEADDR) && !other.is_listening());
        let shares_device = self.options.device == 0 || other.options.allows_interface(self.options.device);
        shares_device && (ip == other_ip || covers(self, ip, other_ip) || covers(other, other_ip, ip)) && !may_share
    }

    /// Checks that the UNIX socket `sender`, of type `kind`, may connect or send to this one.
    pub(super) fn check_sender(&self, sender: SocketId, kind: u32) -> Result<(), Errno> {
        match self.transport {
            _ if self.kind != kind => Err(Errno::EPROTOTYPE),
            Transport::Peer(peer) if peer != sender => Err(Errno::EPERM),
            _ if self.has_lost_peer => Err(Errno::EPERM),
            _ => Ok(()),
        }
    }
}

impl Network {
    /// Binds a UNIX socket to an abstract name. Chooses an unused one if `name` is empty.
    pub(crate) fn bind_abstract(&mut self, id: SocketId, name: &[u8]) -> Result<(), Errno> {
        let names = &mut self.by_abstract_name;
        let name = match name {
            [] => (id.index()..).map(|n| format!("\0{n:05x}").into_bytes()).find(|name| !names.contains_key(name)),
            _ => (!names.contains_key(name)).then(|| name.to_vec()),
        };
        let name = name.ok_or(Errno::EADDRINUSE)?;
        names.insert(name.clone(), id);
        self.name_unix_socket(id, Address::Unix(name))
    }

    /// Records a UNIX socket's name. If the socket is already connected, its peer learns the name too.
    pub(crate) fn name_unix_socket(&mut self, id: SocketId, name: Address) -> Result<(), Errno> {
        let socket = self.socket_mut(id)?;
        socket.local = name.clone();
        if let Transport::Peer(peer) = socket.transport
            && let Some(peer) = self.sockets.get_mut(peer).filter(|peer| peer.transport == Transport::Peer(id))
        {
            for message in peer.recv_queue.iter_mut() {
                message.envelope.from = name.clone();
            }
            peer.remote = name;
        }
        Ok(())
    }

    /// Any user may bind any port, as in a Docker container.
    pub(crate) fn bind_inet(&mut self, context: &Context, id: SocketId, ip: Ip, port: u16) -> Result<(), Errno> {
        let socket = self.socket(id)?;
        let is_free_bind = socket.options.is_on(SOL_IP, IP_FREEBIND) || socket.options.is_on(SOL_IPV6, IPV6_FREEBIND);
        let receives_groups = matches!(socket.port_space(), SOCK_DGRAM | SOCK_RAW);
        let is_available =
            self.is_local_address(context, ip) || is_free_bind || (receives_groups && self.is_group_address(ip));
        if !is_available {
            return Err(Errno::EADDRNOTAVAIL);
        }
        if let (SOCK_RAW, Some(protocol)) = (socket.port_space(), socket.port()) {
            self.socket_mut(id)?.local = Address::Inet(ip, protocol);
            return Ok(());
        }
        if socket.local != Address::None || (socket.family == AF_INET6 && ip.is_v4() && socket.is_v6_only()) {
            return Err(Errno::EINVAL);
        }
        self.check_port(id, ip, port)?;
        self.take_port(id, ip, port).map(drop)
    }

    fn check_port(&self, id: SocketId, ip: Ip, port: u16) -> Result<(), Errno> {
        let socket = self.socket(id)?;
        let mut others = self.bound_to(socket.port_space(), port).filter(|&(other, _)| other != id);
        if others.any(|(_, other)| socket.conflicts_with(ip, other)) { Err(Errno::EADDRINUSE) } else { Ok(()) }
    }

    /// Records a binding, and returns its port. Chooses an ephemeral port if `port` is 0.
    pub(super) fn take_port(&mut self, id: SocketId, ip: Ip, port: u16) -> Result<u16, Errno> {
        let space = self.socket(id)?.port_space();
        let port = if port == 0 { self.allocate_port(space)? } else { port };
        self.ports.insert((space, port, id));
        self.socket_mut(id)?.local = Address::Inet(ip, port);
        self.update_receiver(id);
        Ok(port)
    }

    /// Binds the socket to an ephemeral port if it has none. Returns its port.
    pub(super) fn autobind(&mut self, id: SocketId) -> Result<u16, Errno> {
        let socket = self.socket(id)?;
        let any = Ip::any(socket.family);
        socket.port().map_or_else(|| self.take_port(id, any, 0), Ok)
    }

    pub(crate) fn listen(
        &mut self,
        context: &mut Context,
        id: SocketId,
        backlog: usize,
        caller: Identity,
    ) -> Result<(), Errno> {
        let socket = self.socket(id)?;
        match (&socket.state, &socket.local) {
            _ if socket.kind == SOCK_DGRAM => return Err(Errno::EOPNOTSUPP),
            (SocketState::Connecting | SocketState::Connected, _) => return Err(Errno::EINVAL),
            (_, Address::None) if socket.family == AF_UNIX => return Err(Errno::EINVAL),
            (_, Address::None) => self.autobind(id).map(drop)?,
            (SocketState::Idle, &Address::Inet(ip, port)) => self.check_port(id, ip, port)?,
            _ => {}
        }
        self.forget_failed_connection(context, id)?;
        let backlog = backlog.min(context.sysctls.somaxconn);
        let socket = self.socket_mut(id)?;
        match &mut socket.state {
            SocketState::Listening { backlog: old, .. } => *old = backlog,
            state => *state = SocketState::Listening { queue: VecDeque::new(), backlog },
        }
        socket.peer_identity = (socket.family == AF_UNIX).then_some(caller);
        self.update_receiver(id);
        // A larger backlog admits waiting clients.
        self.admit_clients(context, id);
        Ok(())
    }

    /// Releases what remains of an external connection that was never established.
    fn forget_failed_connection(&mut self, context: &mut Context, id: SocketId) -> Result<(), Errno> {
        let socket = self.socket_mut(id)?;
        if let Transport::Tcp(failed) = socket.transport {
            socket.transport = Transport::None;
            socket.remote = Address::None;
            self.close_tcp(context, failed, true);
        }
        Ok(())
    }

    /// Takes the oldest connection from a listener's queue.
    pub(crate) fn accept(&mut self, context: &mut Context, id: SocketId) -> Result<Option<SocketId>, Errno> {
        let socket = self.socket_mut(id)?;
        let SocketState::Listening { queue, .. } = &mut socket.state else {
            return Err(if socket.kind == SOCK_DGRAM { Errno::EOPNOTSUPP } else { Errno::EINVAL });
        };
        let accepted = queue.pop_front();
        if accepted.is_some() {
            self.admit_clients(context, id);
        }
        Ok(accepted)
    }

    /// Continues with the clients that wait for space in a listener's queue, if it has some.
    fn admit_clients(&mut self, context: &mut Context, id: SocketId) {
        if self.socket(id).is_ok_and(Socket::admits_peers) {
            context.wake_one(WaitKey::Socket(id), WaitMode::Producer);
            self.receive_deferred_syns(context, id);
        }
    }

    /// Sets the default destination of a UDP or ICMP socket, or with `None` removes it.
    pub(crate) fn connect_udp(&mut self, context: &Context, id: SocketId, to: Option<(Ip, u16)>) -> Result<(), Errno> {
        let mut source = None;
        if let Some((ip, _)) = to {
            self.autobind(id)?;
            self.check_destination(context, self.socket(id)?, ip)?;
            source = Some(self.choose_source(context, self.socket(id)?, ip, None)?);
        }
        let socket = self.socket_mut(id)?;
        if let Address::Inet(ip, _) = &mut socket.local
            && let Some(wildcard) = socket.wildcard.or(ip.is_any().then_some(*ip))
        {
            socket.wildcard = Some(wildcard);
            *ip = source.unwrap_or(wildcard);
        }
        socket.remote = to.map_or(Address::None, |(ip, port)| Address::Inet(ip, port));
        self.update_receiver(id);
        Ok(())
    }

    /// Sets the peer of a UNIX datagram socket, or with `None` removes it.
    pub(crate) fn connect_unix_datagram(
        &mut self,
        context: &mut Context,
        id: SocketId,
        to: Option<SocketId>,
    ) -> Result<(), Errno> {
        let (transport, state, remote) = match to {
            Some(to) => {
                self.socket(to)?.check_sender(id, SOCK_DGRAM)?;
                (Transport::Peer(to), SocketState::Connected, self.socket(to)?.local.clone())
            }
            None => (Transport::None, SocketState::Idle, Address::None),
        };
        let socket = self.sockets.get_mut(id).ok_or(Errno::EBADF)?;
        let old = socket.transport;
        if let Transport::Peer(peer) = old {
            self.datagram_senders.remove(&(peer, id));
        }
        if let Some(peer) = to {
            self.datagram_senders.insert((peer, id));
        }
        let had_lost_peer = socket.has_lost_peer;
        socket.transport = transport;
        socket.state = state;
        socket.remote = remote;
        socket.has_lost_peer = false;
        // Unread messages of the previous peer are discarded. If that peer is connected to this socket, it sees a reset.
        if (had_lost_peer || (old != Transport::None && old != transport)) && !socket.recv_queue.is_empty() {
            let discarded = socket.take_queue();
            self.discard_messages(context, discarded);
            if let Transport::Peer(peer) = old
                && let Some(other) = self.sockets.get_mut(peer).filter(|it| it.transport == Transport::Peer(id))
            {
                other.error = Some(Errno::ECONNRESET);
                context.notify(WaitKey::Socket(peer), Readiness::ERR);
            }
        }
        context.notify(WaitKey::Socket(id), Readiness::OUT);
        self.notify_datagram_senders(context, id);
        // Tasks that wait to send to this socket or through it may have to fail, or have another receiver.
        context.wake_all(WaitKey::Socket(id));
        Ok(())
    }

    /// Starts a TCP connection. Returns the listener if it is local; [`Network::connect_local`] must then follow.
    ///
    /// A refusal becomes the socket's pending error, as if a reset had arrived.
    pub(crate) fn start_tcp(
        &mut self,
        context: &mut Context,
        id: SocketId,
        ip: Ip,
        port: u16,
    ) -> Result<Option<SocketId>, Errno> {
        self.check_destination(context, self.socket(id)?, ip)?;
        self.forget_failed_connection(context, id)?;
        if !self.is_local_address(context, ip) {
            return self.connect_tcp(context, id, ip, port).map(|()| None);
        }
        let source_port = self.autobind(id).map_err(|_| Errno::EADDRNOTAVAIL)?;
        let listener = self.find_receiver(SOCK_STREAM, (ip, port), (ip, source_port), self.interface_to(ip).index);
        if listener.is_none() {
            let counters = &mut self.counters.tcp;
            counters.active_opens += 1;
            counters.failed_attempts += 1;
            counters.resets_sent += 1;
            self.socket_mut(id)?.error = Some(Errno::ECONNREFUSED);
            context.notify(WaitKey::Socket(id), Readiness::ALL);
        }
        Ok(listener)
    }

    /// Connects to a local listener at the address `to`. Returns `false` if its queue is full.
    ///
    /// A TCP client that cannot wait would retransmit its SYN, so `may_exceed_backlog` admits it at once.
    pub(crate) fn connect_local(
        &mut self,
        context: &mut Context,
        id: SocketId,
        (listener_id, to): (SocketId, Address),
        caller: Identity,
        may_exceed_backlog: bool,
    ) -> Result<bool, Errno> {
        let listener = self.socket(listener_id)?;
        if listener.kind != self.socket(id)?.kind {
            return Err(Errno::EPROTOTYPE);
        }
        let (SocketState::Listening { queue, backlog }, false) = (&listener.state, listener.is_read_shut) else {
            return Err(Errno::ECONNREFUSED);
        };
        // On Linux, as many clients can retransmit as there are ephemeral ports.
        let max_clients = context.sysctls.somaxconn.max(context.sysctls.local_ports.len());
        if queue.len() > if may_exceed_backlog { max_clients } else { *backlog } {
            return Ok(false);
        }
        match self.socket(id)?.state {
            SocketState::Idle => {}
            SocketState::Connected => return Err(Errno::EISCONN),
            _ => return Err(Errno::EINVAL),
        }
        let mut server = listener.new_connection();
        let listener_identity = listener.peer_identity.clone();
        server.remote = self.socket(id)?.local.clone();
        match (&mut server.remote, &to) {
            (Address::Inet(ip, _), &Address::Inet(to, _)) if ip.is_any() => {
                *ip = self.source_for(context, to).unwrap_or(to)
            }
            (_, Address::Inet(..)) => {}
            _ => server.peer_identity = Some(caller),
        }
        server.local = if listener.family == AF_UNIX { listener.local.clone() } else { to };
        let local = server.remote.clone();
        let remote = server.local.clone();
        let server = self.new_socket(server)?;
        let client = self.socket_mut(id)?;
        client.local = local;
        client.remote = remote;
        client.peer_identity = listener_identity;
        if client.family != AF_UNIX {
            self.counters.tcp.active_opens += 1;
            self.counters.tcp.passive_opens += 1;
        }
        self.connect_pair(id, server);
        if let SocketState::Listening { queue, .. } = &mut self.socket_mut(listener_id)?.state {
            queue.push_back(server);
        }
        context.notify(WaitKey::Socket(listener_id), Readiness::IN);
        context.notify(WaitKey::Socket(id), Readiness::OUT);
        Ok(true)
    }

    pub(crate) fn connect_pair(&mut self, a: SocketId, b: SocketId) {
        for (id, peer) in [(a, b), (b, a)] {
            if let Ok(socket) = self.socket_mut(id) {
                socket.transport = Transport::Peer(peer);
                socket.state = SocketState::Connected;
                if socket.kind == SOCK_DGRAM {
                    self.datagram_senders.insert((peer, id));
                }
            }
        }
    }

    /// Lets the socket file `ino` lead to a socket. The socket releases the inode when it closes.
    pub(crate) fn bind_inode(&mut self, id: SocketId, ino: Ino) -> Result<(), Errno> {
        self.socket_mut(id)?.ino = Some(ino);
        let previous = self.by_inode.insert(ino, id);
        assert_eq!(previous, None, "a socket file is created by the `bind` of one socket");
        Ok(())
    }

    /// Returns the socket that is bound to a socket file.
    pub(crate) fn socket_at(&self, ino: Ino) -> Option<SocketId> {
        self.by_inode.get(&ino).copied()
    }

    /// Returns the socket that is bound to an abstract name, which starts with a NUL.
    pub(crate) fn socket_named(&self, name: &[u8]) -> Option<SocketId> {
        self.by_abstract_name.get(name).copied()
    }

    pub(crate) fn all_sockets(&self) -> impl Iterator<Item = (SocketId, &Socket)> {
        self.sockets.iter()
    }
}

//! The state of sockets, and their readiness.
//!
//! Two connected local sockets of any family are a pair of queues. Real TCP is used only for external peers
//! (`tcp_socket`). Receive queues and accept queues are bounded.
//!
//! Source: socket(7), unix(7), poll(2).

use crate::NicConfig;
use crate::abi::{Errno, abi_structs};
use crate::context::Context;
use crate::credentials::Credentials;
use crate::ids::{Ino, SocketId};
use crate::net::Network;
use crate::net::address::{AF_INET, AF_INET6, AF_NETLINK, AF_UNIX, Address, Ip};
use crate::net::buffers::{MAX_DATAGRAM_BYTES, QueueGrowth};
use crate::net::counters::Counters;
use crate::net::datagram::QueuedError;
use crate::net::multicast::{Group, SourceFilter};
use crate::net::nic::Nic;
use crate::net::options::Options;
use crate::net::pacer::Pacer;
use crate::net::receivers::{ReceiverKey, Receivers};
use crate::net::rights::{InFlight, Rights};
use crate::net::tcp::Endpoints;
use crate::net::tcp::connection::Connection;
use crate::net::tcp::segment::Segment;
use crate::sysctl::Sysctls;
use crate::table::Table;
use crate::wait_queue::{AlarmId, Readiness};
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use linux_raw_sys::net::{IPV6_V6ONLY, SOL_IPV6, ucred};
use pollux_types::VirtTime;
use serde::{Deserialize, Serialize};

pub(crate) use linux_raw_sys::net::{SOCK_DGRAM, SOCK_RAW, SOCK_SEQPACKET, SOCK_STREAM};

/// The port space of ping sockets. The other spaces have the numbers of their socket types.
pub(crate) const PING_PORTS: u32 = 0;

const MAX_SOCKETS: usize = 1 << 17;

abi_structs! {
    #[derive(Serialize, Deserialize)]
    struct Ucred = ucred {
        pid: u32,
        uid: u32,
        gid: u32,
    }
}

/// The process that listened, connected or created a pair, with its credentials at that time.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) pid: u32,
    pub(crate) credentials: Arc<Credentials>,
}

/// What a receiver can learn about a message.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Envelope {
    pub(crate) from: Address,
    pub(crate) credentials: Ucred,
    /// The wall-clock time of arrival.
    pub(crate) time_ns: u64,
    /// The index of the interface on which an IP packet has arrived.
    pub(crate) interface: u32,
    /// Fields of its IP header.
    pub(crate) to: Ip,
    pub(crate) hop_limit: u8,
    pub(crate) traffic_class: u8,
    /// For `SO_RXQ_OVFL`: the datagrams that the socket had dropped before this one. It wraps.
    pub(crate) dropped: u32,
    /// For `UDP_GRO`: the size of the datagrams that the message consists of, if they are several.
    pub(crate) segment_bytes: Option<u16>,
}

/// An entry in a receive queue.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Message {
    #[serde(with = "crate::serde_support::byte_queue")]
    pub(crate) bytes: VecDeque<u8>,
    pub(crate) rights: Rights,
    pub(crate) envelope: Envelope,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum SocketState {
    Idle,
    Listening { queue: VecDeque<SocketId>, backlog: usize },
    Connecting,
    Connected,
}

/// How a socket reaches its peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Transport {
    None,
    /// Another local socket.
    Peer(SocketId),
    Tcp(u32),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum IcmpKind {
    /// Sends echo requests, and receives their replies.
    Ping,
    /// Sends and receives any ICMP message.
    Raw,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Socket {
    pub(crate) family: u16,
    /// The socket type. A raw socket has `SOCK_DGRAM` here, because it behaves like one.
    pub(crate) kind: u32,
    pub(crate) icmp: Option<IcmpKind>,
    pub(crate) state: SocketState,
    pub(crate) transport: Transport,
    pub(crate) local: Address,
    pub(crate) remote: Address,
    /// The wildcard address that the socket had before `connect` chose a local address.
    pub(crate) wildcard: Option<Ip>,
    /// Its entry in [`Network::receivers`].
    pub(super) receiver_key: Option<ReceiverKey>,
    pub(crate) recv_queue: VecDeque<Message>,
    pub(crate) recv_queue_bytes: usize,
    /// How far the queue of a local TCP connection has grown beyond its initial capacity.
    pub(super) grown_bytes: usize,
    /// The datagrams for which the queue had no room.
    pub(super) dropped: u64,
    pub(crate) error_queue: VecDeque<QueuedError>,
    pub(super) groups: BTreeMap<Group, SourceFilter>,
    /// What it has exchanged with local peers.
    pub(crate) local_traffic: pollux_view::Traffic,
    pub(super) pacer: Pacer,
    /// Set while the pacer keeps the socket from sending to its local peer.
    pub(super) pacing_alarm: Option<AlarmId>,
    /// A sender ran out of space and must be notified when space frees up.
    pub(crate) was_full: bool,
    /// The peer will send no more data.
    pub(crate) peer_finished: bool,
    /// The peer has closed, and no send has reported that yet.
    pub(crate) has_lost_peer: bool,
    pub(crate) is_read_shut: bool,
    pub(crate) is_write_shut: bool,
    pub(crate) error: Option<Errno>,
    /// `connect` has not yet reported its result.
    pub(crate) connect_unreported: bool,
    pub(crate) options: Options,
    /// For `SO_PEERCRED`. A listener keeps its own identity here.
    pub(crate) peer_identity: Option<Identity>,
    /// The user who created the socket.
    pub(super) owner: u32,
    /// The destination and the start of a UDP datagram that is not yet complete.
    pub(super) corked: Option<((Ip, u16), Vec<u8>)>,
    /// External connections to this listener that are still in the handshake.
    pub(crate) pending_handshakes: Vec<u32>,
    /// The SYNs that arrived while the listener's queue was full.
    pub(super) deferred_syns: BTreeMap<Endpoints, Segment>,
    /// Until when a SYN cookie of this listener can return, in nanoseconds of virtual time.
    pub(super) accepts_cookies_until: u64,
    /// The inode that a UNIX socket is bound to.
    pub(crate) ino: Option<Ino>,
}

impl Socket {
    pub(crate) fn new(family: u16, kind: u32, owner: u32) -> Self {
        Self {
            family,
            kind,
            icmp: None,
            dropped: 0,
            error_queue: VecDeque::new(),
            groups: BTreeMap::new(),
            state: SocketState::Idle,
            transport: Transport::None,
            local: Address::None,
            wildcard: None,
            receiver_key: None,
            remote: if family == AF_NETLINK { Address::Netlink(0) } else { Address::None },
            recv_queue: VecDeque::new(),
            recv_queue_bytes: 0,
            grown_bytes: 0,
            local_traffic: Default::default(),
            pacer: Pacer::default(),
            pacing_alarm: None,
            was_full: false,
            peer_finished: false,
            has_lost_peer: false,
            is_read_shut: false,
            is_write_shut: false,
            error: None,
            connect_unreported: false,
            options: Options::default(),
            peer_identity: None,
            owner,
            corked: None,
            pending_handshakes: Vec::new(),
            deferred_syns: BTreeMap::new(),
            accepts_cookies_until: 0,
            ino: None,
        }
    }

    /// Returns the server's end of a new connection to this listener.
    pub(super) fn new_connection(&self) -> Self {
        Self { options: self.options.clone(), ..Self::new(self.family, self.kind, self.owner) }
    }

    /// Returns the set of sockets among which its port is unique.
    pub(crate) fn port_space(&self) -> u32 {
        match self.icmp {
            None => self.kind,
            Some(IcmpKind::Ping) => PING_PORTS,
            Some(IcmpKind::Raw) => SOCK_RAW,
        }
    }

    pub(crate) fn is_listening(&self) -> bool {
        matches!(self.state, SocketState::Listening { .. })
    }

    /// Returns whether an event wakes only one task that waits to read or accept. The readers of a stream can wait for
    /// different amounts.
    pub(crate) fn has_exclusive_readers(&self) -> bool {
        self.kind != SOCK_STREAM || self.is_listening()
    }

    /// Returns whether a local peer that waits to connect or to send should try again.
    pub(crate) fn admits_peers(&self) -> bool {
        match &self.state {
            SocketState::Listening { queue, backlog } => queue.len() <= *backlog,
            _ => !self.was_full,
        }
    }

    pub(super) fn is_v6_only(&self) -> bool {
        self.options.is_on(SOL_IPV6, IPV6_V6ONLY)
    }

    pub(super) fn take_queue(&mut self) -> VecDeque<Message> {
        self.recv_queue_bytes = 0;
        core::mem::take(&mut self.recv_queue)
    }

    /// Returns whether the bound address matches `to`.
    pub(super) fn is_bound_to(&self, to: Ip) -> bool {
        // `::` also matches IPv4, unless `IPV6_V6ONLY` is set.
        self.ip().is_some_and(|ip| {
            ip == to || (ip.is_any() && (ip.is_v4() == to.is_v4() || (!ip.is_v4() && !self.is_v6_only())))
        })
    }

    /// Returns whether the socket was bound to a loopback address, in which case it cannot use the NIC.
    pub(crate) fn is_on_loopback(&self) -> bool {
        self.wildcard.is_none() && matches!(self.local, Address::Inet(ip, _) if ip.is_loopback())
    }

    pub(super) fn ip(&self) -> Option<Ip> {
        match self.local {
            Address::Inet(ip, _) => Some(ip),
            _ => None,
        }
    }

    pub(crate) fn port(&self) -> Option<u16> {
        match self.local {
            Address::Inet(_, port) => Some(port),
            _ => None,
        }
    }
}

impl Network {
    pub(crate) fn new(nic: Option<&NicConfig>, sysctls: &Sysctls, seed: &[u8; 32]) -> Self {
        Self {
            sockets: Table::default(),
            by_inode: BTreeMap::new(),
            by_abstract_name: BTreeMap::new(),
            ports: BTreeSet::new(),
            receivers: Receivers::default(),
            datagram_senders: BTreeSet::new(),
            ephemeral_ports: sysctls.local_ports.clone(),
            next_port: *sysctls.local_ports.start(),
            members: BTreeSet::new(),
            counters: Counters::default(),
            in_flight: InFlight::default(),
            growth: QueueGrowth::default(),
            nic: nic.map(|nic| Nic::new(nic, sysctls.has_ipv6_on_nic, seed)),
        }
    }

    /// Returns the sockets bound to a port.
    pub(crate) fn bound_to(&self, kind: u32, port: u16) -> impl Iterator<Item = (SocketId, &Socket)> {
        let entries = self.ports.range((kind, port, SocketId::MIN)..=(kind, port, SocketId::MAX));
        entries.filter_map(|&(.., id)| Some((id, self.sockets.get(id)?)))
    }

    /// Returns the UNIX datagram sockets connected to `id`, which need not be connected back to them.
    pub(super) fn senders_to(&self, id: SocketId) -> Vec<SocketId> {
        self.datagram_senders.range((id, SocketId::MIN)..=(id, SocketId::MAX)).map(|&(_, sender)| sender).collect()
    }

    /// Returns an unused ephemeral port.
    pub(super) fn allocate_port(&mut self, kind: u32) -> Result<u16, Errno> {
        let ports = self.ephemeral_ports.clone();
        for _ in ports.clone() {
            let port = self.next_port;
            self.next_port = if port >= *ports.end() { *ports.start() } else { port + 1 };
            if self.bound_to(kind, port).next().is_none() {
                return Ok(port);
            }
        }
        Err(Errno::EADDRINUSE)
    }

    pub(crate) fn socket(&self, id: SocketId) -> Result<&Socket, Errno> {
        self.sockets.get(id).ok_or(Errno::EBADF)
    }

    pub(crate) fn socket_mut(&mut self, id: SocketId) -> Result<&mut Socket, Errno> {
        self.sockets.get_mut(id).ok_or(Errno::EBADF)
    }

    pub(super) fn is_at_socket_limit(&self) -> bool {
        self.sockets.len() >= MAX_SOCKETS
    }

    pub(crate) fn new_socket(&mut self, socket: Socket) -> Result<SocketId, Errno> {
        if self.is_at_socket_limit() {
            return Err(Errno::ENFILE);
        }
        let raw_address = (socket.icmp == Some(IcmpKind::Raw)).then(|| (Ip::any(socket.family), socket.icmp_version()));
        let id = self.sockets.insert(socket);
        if let Some((any, version)) = raw_address {
            self.take_port(id, any, version.protocol.into())?;
        }
        Ok(id)
    }

    pub(crate) fn is_local_address(&self, context: &Context, ip: Ip) -> bool {
        let is_on_loopback = ip.is_loopback() && (ip.is_v4() || context.sysctls.has_ipv6_on_loopback);
        is_on_loopback || ip.is_any() || self.routes().is_some_and(|routes| routes.has_address(ip))
    }

    /// Returns the source address for packets to `to`.
    pub(crate) fn source_for(&self, context: &Context, to: Ip) -> Option<Ip> {
        if to.is_loopback() || to.is_any() {
            let source = Ip::any(if to.is_v4() { AF_INET } else { AF_INET6 }).or_loopback();
            return self.is_local_address(context, source).then_some(source);
        }
        let routes = self.routes()?;
        if routes.has_address(to) { Some(to) } else { routes.source_for(to, context.now.0) }
    }

    pub(crate) fn socket_ready(&self, id: SocketId) -> Readiness {
        let Some(socket) = self.sockets.get(id) else { return Readiness::ERR };
        // Linux's UNIX sockets ignore `SO_RCVLOWAT` here.
        let is_short = socket.family != AF_UNIX && self.is_short_of(id, socket.options.low_water());
        Readiness(self.readiness_of(socket).0 & !Readiness::IN.when(is_short).0)
    }

    fn readiness_of(&self, socket: &Socket) -> Readiness {
        let error = Readiness::ERR.when(socket.error.is_some() || !socket.error_queue.is_empty());
        if let (Transport::Tcp(handle), SocketState::Connected | SocketState::Connecting) =
            (socket.transport, &socket.state)
        {
            return self.tcp_ready(socket, handle).union(error);
        }
        let read_closed = socket.peer_finished || socket.is_read_shut;
        let hangup = Readiness::HUP.when(read_closed && socket.is_write_shut);
        let reads =
            Readiness::IN.when(!socket.recv_queue.is_empty() || read_closed).union(Readiness::RDHUP.when(read_closed));
        match (&socket.state, socket.transport) {
            (SocketState::Listening { queue, .. }, _) => {
                Readiness::IN.when(!queue.is_empty()).union(reads).union(hangup)
            }
            (SocketState::Connecting, _) => error,
            (SocketState::Idle, _) if socket.kind != SOCK_DGRAM => {
                let failed = Readiness::IN.union(Readiness::RDHUP).when(socket.error.is_some());
                Readiness::OUT.union(Readiness::HUP).union(reads).union(failed).union(error)
            }
            (_, Transport::Peer(peer)) => {
                let other = self.sockets.get(peer);
                let has_space = other.is_none_or(|other| other.is_writable_with(other.capacity_for(socket)));
                let writes = Readiness::OUT.when(has_space && socket.pacing_alarm.is_none());
                reads.union(writes).union(hangup).union(error)
            }
            _ => reads.union(Readiness::OUT).union(hangup).union(error),
        }
    }

    /// Returns the readable bytes. For a datagram socket, this is the size of the first message.
    pub(crate) fn socket_readable_bytes(&self, id: SocketId) -> usize {
        let Some(socket) = self.sockets.get(id) else { return 0 };
        match (socket.transport, socket.kind) {
            (Transport::Tcp(handle), _) => self.tcp(handle).map_or(0, Connection::readable_bytes),
            (_, SOCK_DGRAM) => socket.recv_queue.front().map_or(0, |message| message.bytes.len()),
            _ => socket.recv_queue_bytes,
        }
    }

    /// Returns the bytes that the peer has not yet taken or acknowledged (`SIOCOUTQ`).
    pub(crate) fn socket_unsent_bytes(&self, id: SocketId) -> Result<usize, Errno> {
        let socket = self.socket(id)?;
        Ok(match socket.transport {
            Transport::Tcp(handle) => self.tcp(handle).map_or(0, Connection::queued_bytes),
            Transport::Peer(peer) if socket.family == AF_UNIX => self.socket(peer)?.recv_queue_bytes,
            _ if socket.is_listening() && socket.family != AF_UNIX => return Err(Errno::EINVAL),
            _ => 0,
        })
    }

    /// Returns whether a stream has some data but less than `wanted` bytes, and can still get more.
    pub(crate) fn is_short_of(&self, id: SocketId, wanted: usize) -> bool {
        let Some(socket) = self.sockets.get(id) else { return false };
        if wanted <= 1 {
            return false;
        }
        let can_grow = match socket.transport {
            Transport::Tcp(handle) => self.tcp(handle).is_some_and(Connection::can_receive_more),
            Transport::Peer(peer) => {
                let has_space = self.socket(peer).is_ok_and(|peer| socket.is_writable_with(socket.capacity_for(peer)));
                has_space && !socket.peer_finished
            }
            _ => false,
        };
        socket.kind == SOCK_STREAM
            && can_grow
            && !socket.is_read_shut
            && (1..wanted).contains(&self.socket_readable_bytes(id))
    }

    /// Returns how many bytes to copy from the guest for a send: one more than fits, and for a stream at most `max`.
    pub(crate) fn send_size_limit(&self, id: SocketId, max: u64) -> u64 {
        let Ok(socket) = self.socket(id) else { return max };
        let space = match socket.transport {
            _ if socket.kind != SOCK_STREAM => return MAX_DATAGRAM_BYTES as u64 + 1,
            Transport::Tcp(handle) => self.tcp(handle).map_or(0, Connection::send_space),
            Transport::Peer(_) if socket.pacing_alarm.is_some() => 0,
            Transport::Peer(peer) => {
                self.socket(peer).map_or(0, |peer| peer.capacity_for(socket).saturating_sub(peer.recv_queue_bytes))
            }
            Transport::None => return max,
        };
        max.min(space as u64 + 1)
    }

    /// Returns the deadline from `SO_RCVTIMEO` or `SO_SNDTIMEO`.
    pub(crate) fn socket_deadline(&self, context: &Context, id: SocketId, is_read: bool) -> Option<VirtTime> {
        let options = &self.sockets.get(id)?.options;
        let limit = if is_read { options.receive_timeout_ns } else { options.send_timeout_ns }?;
        Some(VirtTime(context.now.0.saturating_add(limit)))
    }
}

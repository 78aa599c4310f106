//! What UDP and ICMP sockets share: the route of a datagram, its place in a receive queue, and the error queue.
//!
//! Source: ip(7), ipv6(7); RFC 1122, 4.1.3.3.

use crate::abi::Errno;
use crate::context::Context;
use crate::ids::SocketId;
use crate::net::Network;
use crate::net::address::{AF_INET6, Address, Ip, LOOPBACK_INDEX, NIC_INDEX};
use crate::net::ip::icmp::{ErrorMessage, PathError, Problem};
use crate::net::ip::packet::{Header, header_len};
use crate::net::ip::routes::MIN_MTU_V6;
use crate::net::multicast::Group;
use crate::net::socket::{Envelope, Message, SOCK_DGRAM, Socket};
use crate::net::transfer::SendOptions;
use crate::wait_queue::{Readiness, WaitKey};
use alloc::vec::Vec;
use linux_raw_sys::net::{
    IP_MTU_DISCOVER, IP_MULTICAST_LOOP, IP_PMTUDISC_DO, IP_PMTUDISC_PROBE, IP_PMTUDISC_WANT, IPV6_DONTFRAG,
    IPV6_MTU_DISCOVER, IPV6_MULTICAST_LOOP, SO_BROADCAST, SOL_IP, SOL_IPV6, SOL_SOCKET,
};
use serde::{Deserialize, Serialize};

const MAX_QUEUED_ERRORS: usize = 64;

/// Where a datagram goes. One to a group or to all hosts can go both ways.
pub(super) struct Route {
    pub(super) header: Header,
    /// The index of the interface on which local receivers see it.
    pub(super) interface: u32,
    pub(super) is_local: bool,
    pub(super) uses_nic: bool,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum ErrorOrigin {
    Icmp(ErrorMessage),
    /// The datagram has not left the machine, because it exceeds this MTU.
    Local {
        mtu: u32,
    },
}

/// An entry of the error queue (`MSG_ERRQUEUE`).
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct QueuedError {
    pub(crate) errno: Errno,
    pub(crate) origin: ErrorOrigin,
    /// The destination and the start of the datagram that was not delivered.
    pub(crate) destination: Address,
    #[serde(with = "serde_bytes")]
    pub(crate) bytes: Vec<u8>,
}

impl Socket {
    /// Removes the oldest queued error. The next one becomes the socket's error, if ICMP has reported it.
    pub(crate) fn take_queued_error(&mut self) -> Option<QueuedError> {
        let error = self.error_queue.pop_front()?;
        match (error.origin, self.error_queue.front()) {
            (_, Some(&QueuedError { errno, origin: ErrorOrigin::Icmp(_), .. })) => self.error = Some(errno),
            (ErrorOrigin::Icmp(_), _) => self.error = None,
            (ErrorOrigin::Local { .. }, _) => {}
        }
        Some(error)
    }
}

impl Network {
    pub(crate) fn is_broadcast(&self, ip: Ip) -> bool {
        ip == Ip::v4([u8::MAX; 4]) || self.routes().is_some_and(|routes| routes.is_broadcast(ip))
    }

    /// Returns whether an address stands for several hosts.
    pub(crate) fn is_group_address(&self, ip: Ip) -> bool {
        ip.is_multicast() || self.is_broadcast(ip)
    }

    /// Returns whether a socket that is bound to the interface `device`, or to none with 0, has a route to `ip`.
    fn is_reachable_through(&self, context: &Context, device: u32, ip: Ip) -> bool {
        match device {
            0 => true,
            LOOPBACK_INDEX => self.is_local_address(context, ip) || ip.is_multicast(),
            _ => self.check_interface(device).is_ok() && !ip.is_loopback(),
        }
    }

    /// Checks that a socket may address `ip`.
    pub(super) fn check_destination(&self, context: &Context, socket: &Socket, ip: Ip) -> Result<(), Errno> {
        let is_broadcast = self.is_broadcast(ip);
        match () {
            () if socket.family == AF_INET6 && ip.is_v4() && socket.is_v6_only() => Err(Errno::ENETUNREACH),
            () if is_broadcast && socket.kind != SOCK_DGRAM => Err(Errno::ENETUNREACH),
            () if is_broadcast && !socket.options.is_on(SOL_SOCKET, SO_BROADCAST) => Err(Errno::EACCES),
            () if socket.is_on_loopback() && !self.is_local_address(context, ip) && !ip.is_multicast() => {
                Err(Errno::EINVAL)
            }
            () if !self.is_reachable_through(context, socket.options.device, ip) => Err(Errno::ENETUNREACH),
            () => Ok(()),
        }
    }

    /// Returns the source address that a socket without one of its own uses for `to`.
    pub(super) fn choose_source(
        &self,
        context: &Context,
        socket: &Socket,
        to: Ip,
        interface: Option<u32>,
    ) -> Result<Ip, Errno> {
        if !to.is_multicast() {
            return self.source_for(context, to).ok_or(Errno::ENETUNREACH);
        }
        let configured = Ip::v4(socket.options.multicast_source);
        if to.is_v4() && !configured.is_any() && interface.is_none() {
            return Ok(configured);
        }
        let interface = interface.unwrap_or_else(|| self.multicast_interface(context, socket, to, None));
        self.multicast_source(context, Group { interface, ip: to }).ok_or(Errno::ENETUNREACH)
    }

    pub(super) fn route_datagram(
        &self,
        context: &Context,
        socket: &Socket,
        to: Ip,
        protocol: u8,
        options: &SendOptions,
    ) -> Result<Route, Errno> {
        self.check_destination(context, socket, to)?;
        if let Some(index) = options.interface {
            self.check_interface(index)?;
        }
        let source = options.source.or(socket.ip()).filter(|&ip| !ip.is_any() && !self.is_group_address(ip));
        let from = source.map_or_else(|| self.choose_source(context, socket, to, options.interface), Ok)?;
        let (hop_limit, traffic_class) = socket.options.ip_fields(to);
        let hop_limit = options.hop_limit.unwrap_or(hop_limit);
        let traffic_class = options.traffic_class.unwrap_or(traffic_class);
        let header = Header { from, to, protocol, hop_limit, traffic_class };
        if !to.is_multicast() {
            let is_own = self.is_local_address(context, to);
            let interface = self.interface_to(to).index;
            return Ok(Route { header, interface, is_local: is_own || self.is_broadcast(to), uses_nic: !is_own });
        }
        let interface = options.interface.unwrap_or_else(|| self.multicast_interface(context, socket, to, source));
        if from.is_v4() != to.is_v4() || (from.is_loopback() && interface != LOOPBACK_INDEX) {
            return Err(Errno::EINVAL);
        }
        let (level, name) = if to.is_v4() { (SOL_IP, IP_MULTICAST_LOOP) } else { (SOL_IPV6, IPV6_MULTICAST_LOOP) };
        let returns = interface == LOOPBACK_INDEX || socket.options.get(level, name) == Some(1);
        Ok(Route {
            header,
            interface,
            is_local: returns && self.accepts_multicast(Group { interface, ip: to }, from),
            uses_nic: interface == NIC_INDEX && hop_limit > 0 && !to.is_interface_local(),
        })
    }

    /// Checks that the NIC can send a packet with `payload_len` bytes to `port`. Returns whether routers must not
    /// fragment it.
    pub(super) fn check_path(
        &mut self,
        context: &mut Context,
        id: SocketId,
        header: &Header,
        port: u16,
        payload_len: usize,
    ) -> Result<bool, Errno> {
        let options = &self.socket(id)?.options;
        let is_v4 = header.to.is_v4();
        let routes = self.routes().filter(|routes| routes.next_hop(header.to).is_some()).ok_or(Errno::ENETUNREACH)?;
        if !routes.has_address(header.from) || header.from.is_v4() != is_v4 {
            return Err(Errno::ENETUNREACH);
        }
        let mode = if is_v4 { options.get(SOL_IP, IP_MTU_DISCOVER) } else { options.get(SOL_IPV6, IPV6_MTU_DISCOVER) };
        let mode = mode.unwrap_or(0) as u32;
        let must_fit =
            matches!(mode, IP_PMTUDISC_DO | IP_PMTUDISC_PROBE) || (!is_v4 && options.is_on(SOL_IPV6, IPV6_DONTFRAG));
        let mtu = routes.path_mtu(header.to, context.now.0);
        if must_fit && header_len(header.to) + payload_len > mtu {
            if options.wants_errors(header.to) {
                let origin = ErrorOrigin::Local { mtu: mtu as u32 };
                let destination = Address::Inet(header.to, port);
                self.queue_error(
                    context,
                    id,
                    QueuedError { errno: Errno::EMSGSIZE, origin, destination, bytes: Vec::new() },
                );
                context.notify(WaitKey::Socket(id), Readiness::ERR);
            }
            return Err(Errno::EMSGSIZE);
        }
        Ok(must_fit || mode == IP_PMTUDISC_WANT)
    }

    /// Describes a packet that arrives now.
    pub(super) fn envelope_of(&self, context: &Context, header: &Header, source_port: u16, interface: u32) -> Envelope {
        let &Header { from, to, hop_limit, traffic_class, .. } = header;
        let from = Address::Inet(from, source_port);
        Envelope { from, to, interface, time_ns: context.wall_clock(), hop_limit, traffic_class, ..Envelope::default() }
    }

    /// Queues a datagram. Returns `false` if it is dropped because the socket has no room.
    pub(super) fn offer_datagram(
        &mut self,
        context: &mut Context,
        id: SocketId,
        bytes: &[u8],
        envelope: Envelope,
    ) -> bool {
        let is_memory_short = context.is_memory_short;
        let Ok(socket) = self.socket_mut(id) else { return false };
        if !socket.has_space(bytes.len(), socket.datagram_capacity()) || (is_memory_short && socket.has_backlog()) {
            socket.dropped += 1;
            return false;
        }
        let envelope = Envelope { dropped: socket.dropped as u32, ..envelope };
        self.deliver(context, id, Message { bytes: bytes.to_vec().into(), envelope, ..Message::default() });
        true
    }

    /// Drops the error if the queue is full.
    fn queue_error(&mut self, context: &Context, id: SocketId, error: QueuedError) {
        let max_errors = if context.is_memory_short { 1 } else { MAX_QUEUED_ERRORS };
        if let Some(socket) = self.sockets.get_mut(id).filter(|socket| socket.error_queue.len() < max_errors) {
            socket.error_queue.push_back(error);
        }
    }

    /// Tells a socket that its datagram to `destination`, which starts with `bytes`, was not delivered.
    ///
    /// As on Linux, a socket learns of hard errors if it is connected, and of all errors with `IP_RECVERR`.
    pub(super) fn report_path_error(
        &mut self,
        context: &mut Context,
        id: SocketId,
        error: &PathError,
        destination: Address,
        bytes: &[u8],
    ) {
        let ip = error.remote.0;
        let now = context.now.0;
        let errno = match error.problem {
            Problem::TooBig(mtu) => {
                self.with_ip(context, |layer, _| layer.routes.reduce_path_mtu(ip, mtu, now));
                Errno::EMSGSIZE
            }
            Problem::Hard(errno) | Problem::Soft(errno) => errno,
        };
        let Ok(socket) = self.socket_mut(id) else { return };
        let wants_errors = socket.options.wants_errors(ip);
        if !wants_errors && (matches!(error.problem, Problem::Soft(_)) || socket.remote == Address::None) {
            return;
        }
        socket.error = Some(errno);
        if wants_errors {
            let bytes = bytes[..bytes.len().min(MIN_MTU_V6)].to_vec();
            self.queue_error(
                context,
                id,
                QueuedError { errno, origin: ErrorOrigin::Icmp(error.message), destination, bytes },
            );
        }
        context.notify(WaitKey::Socket(id), Readiness::ERR);
    }
}

//! UDP, between local sockets and with peers beyond the NIC.
//!
//! Source: udp(7), ip(7); RFC 1122, 4.1.

use crate::abi::Errno;
use crate::context::Context;
use crate::ids::SocketId;
use crate::net::Network;
use crate::net::address::{Address, Ip, NIC_INDEX};
use crate::net::ip::icmp::PathError;
use crate::net::ip::packet::{Header, UDP, header_len};
use crate::net::ip::{Datagram, parse_udp};
use crate::net::multicast::Group;
use crate::net::options::{UDP_CORK, UDP_GRO, UDP_SEGMENT};
use crate::net::socket::{Envelope, SOCK_DGRAM, Socket};
use crate::net::transfer::SendOptions;
use alloc::vec::Vec;
use linux_raw_sys::net::{SO_NO_CHECK, SOL_SOCKET, SOL_UDP};
use smoltcp::wire::UDP_HEADER_LEN;

/// The largest payloads.
const MAX_UDP_V4_BYTES: usize = 65507;
const MAX_UDP_V6_BYTES: usize = 65527;
/// Linux's `UDP_MAX_SEGMENTS`.
const MAX_SEGMENTS: usize = 128;

/// The payload of one send, which `UDP_SEGMENT` may divide into several datagrams.
#[derive(Clone, Copy)]
struct Payload<'a> {
    bytes: &'a [u8],
    /// Not 0, and less than the length.
    segment_bytes: Option<u16>,
}

impl<'a> Payload<'a> {
    /// Returns at least one datagram. Only the last can be shorter than a segment.
    fn datagrams(self) -> impl Iterator<Item = &'a [u8]> {
        let size = self.segment_bytes.map_or(usize::MAX, usize::from);
        self.bytes.chunks(size).chain(self.bytes.is_empty().then_some(self.bytes))
    }
}

impl Network {
    /// Sends a datagram, or with `MSG_MORE` or `UDP_CORK` keeps the bytes as the start of the next one.
    pub(super) fn send_or_cork(
        &mut self,
        context: &mut Context,
        id: SocketId,
        to: (Ip, u16),
        bytes: &[u8],
        options: &SendOptions,
    ) -> Result<(), Errno> {
        let socket = self.socket_mut(id)?;
        let corked = socket.corked.take();
        // The first part has chosen the destination.
        let (to, start) = corked.as_ref().map_or((to, &[][..]), |(to, start)| (*to, start));
        if start.len() + bytes.len() > if to.0.is_v4() { MAX_UDP_V4_BYTES } else { MAX_UDP_V6_BYTES } {
            return Err(Errno::EMSGSIZE);
        }
        if options.has_more || socket.options.is_on(SOL_UDP, UDP_CORK) {
            socket.corked = Some((to, [start, bytes].concat()));
            return Ok(());
        }
        let whole = if start.is_empty() { bytes } else { &[start, bytes].concat() };
        self.send_udp(context, id, to, whole, options)
    }

    /// Sends what `UDP_CORK` has held back.
    pub(crate) fn uncork(&mut self, context: &mut Context, id: SocketId) -> Result<(), Errno> {
        let Some((to, bytes)) = self.socket_mut(id)?.corked.take() else { return Ok(()) };
        self.send_udp(context, id, to, &bytes, &SendOptions::default())
    }

    /// Applies `UDP_SEGMENT` to a send. Segments are never fragmented.
    fn divide<'a>(
        &self,
        context: &Context,
        socket: &Socket,
        to: Ip,
        bytes: &'a [u8],
        options: &SendOptions,
    ) -> Result<Payload<'a>, Errno> {
        let size =
            options.segment_bytes.unwrap_or_else(|| socket.options.get(SOL_UDP, UDP_SEGMENT).unwrap_or(0) as u16);
        if size == 0 {
            return Ok(Payload { bytes, segment_bytes: None });
        }
        let mtu = match self.routes() {
            Some(routes) if !self.is_local_address(context, to) => routes.path_mtu(to, context.now.0),
            _ => self.interface_to(to.or_loopback()).mtu as usize,
        };
        if header_len(to) + UDP_HEADER_LEN + bytes.len().min(size.into()) > mtu {
            return Err(Errno::EMSGSIZE);
        }
        if bytes.len() > usize::from(size) * MAX_SEGMENTS || socket.options.is_on(SOL_SOCKET, SO_NO_CHECK) {
            return Err(Errno::EINVAL);
        }
        Ok(Payload { bytes, segment_bytes: (bytes.len() > size.into()).then_some(size) })
    }

    fn send_udp(
        &mut self,
        context: &mut Context,
        id: SocketId,
        (ip, port): (Ip, u16),
        bytes: &[u8],
        options: &SendOptions,
    ) -> Result<(), Errno> {
        let ports = [self.autobind(id)?, port];
        let socket = self.socket(id)?;
        let route = self.route_datagram(context, socket, ip.or_loopback(), UDP, options)?;
        let header = &route.header;
        let payload = self.divide(context, socket, header.to, bytes, options)?;
        if route.uses_nic && port == 0 {
            return Err(Errno::EINVAL);
        }
        for datagram in payload.datagrams() {
            let payload_len = UDP_HEADER_LEN + datagram.len();
            if route.uses_nic {
                let discovers_mtu = self.check_path(context, id, header, port, payload_len)?;
                self.with_ip(context, |ip, io| ip.send_udp(io, header, ports, datagram, discovers_mtu));
            } else {
                self.counters.add_local_packet(header.to, payload_len);
            }
            self.counters.ip(header.to).udp_sent += 1;
        }
        if route.is_local
            && self.deliver_udp(context, header, ports, payload, route.interface) == Err(Errno::ECONNREFUSED)
        {
            let destination = Address::Inet(header.to, port);
            let socket = self.socket(id)?;
            if socket.remote == destination || socket.options.wants_errors(header.to) {
                self.report_path_error(context, id, &PathError::port_unreachable(header, ports), destination, bytes);
            }
        }
        Ok(())
    }

    pub(super) fn receive_udp(&mut self, context: &mut Context, datagram: &Datagram<'_>) {
        let Some((from_port, port, bytes)) = parse_udp(&datagram.payload) else { return };
        let header = &datagram.header;
        let group = Group { interface: NIC_INDEX, ip: header.to };
        if header.to.is_multicast() && !self.accepts_multicast(group, header.from) {
            return;
        }
        if self
            .deliver_udp(context, header, [from_port, port], Payload { bytes, segment_bytes: None }, NIC_INDEX)
            .is_err()
        {
            self.with_ip(context, |ip, io| ip.reject_port(io, datagram));
        }
    }

    /// Queues a datagram from the first port to the second. Every matching socket gets one that is for several hosts.
    /// Fails with `ECONNREFUSED` if it is for this host alone, and no socket is bound to its destination.
    fn deliver_udp(
        &mut self,
        context: &mut Context,
        header: &Header,
        ports: [u16; 2],
        payload: Payload<'_>,
        interface: u32,
    ) -> Result<(), Errno> {
        let [source_port, port] = ports;
        let to = header.to;
        let envelope = self.envelope_of(context, header, source_port, interface);
        let receivers: Vec<SocketId> = if self.is_group_address(to) {
            let wants = |socket: &Socket| {
                (socket.remote == Address::None || socket.remote == envelope.from)
                    && socket.is_bound_to(to)
                    && socket.options.allows_interface(interface)
                    && (!to.is_multicast() || socket.admits_multicast(Group { interface, ip: to }, header.from))
            };
            self.bound_to(SOCK_DGRAM, port).filter(|(_, socket)| wants(socket)).map(|(id, _)| id).collect()
        } else if let Some(id) = self.find_receiver(SOCK_DGRAM, (to, port), (header.from, source_port), interface) {
            Vec::from([id])
        } else {
            self.counters.ip(to).udp_without_port += 1;
            return Err(Errno::ECONNREFUSED);
        };
        for id in receivers {
            if payload.segment_bytes.is_some() && self.socket(id)?.options.is_on(SOL_UDP, UDP_GRO) {
                self.offer_udp(
                    context,
                    id,
                    payload.bytes,
                    Envelope { segment_bytes: payload.segment_bytes, ..envelope.clone() },
                );
                continue;
            }
            for datagram in payload.datagrams() {
                self.offer_udp(context, id, datagram, envelope.clone());
            }
        }
        Ok(())
    }

    fn offer_udp(&mut self, context: &mut Context, id: SocketId, bytes: &[u8], envelope: Envelope) {
        let to = envelope.to;
        if self.offer_datagram(context, id, bytes, envelope) {
            self.counters.ip(to).udp_received += 1;
        } else {
            self.counters.ip(to).udp_dropped += 1;
        }
    }

    pub(super) fn handle_udp_error(&mut self, context: &mut Context, error: &PathError) {
        let (ip, port) = error.remote;
        let destination = Address::Inet(ip, port);
        if let Some(id) = self.find_receiver(SOCK_DGRAM, error.local, error.remote, NIC_INDEX) {
            self.report_path_error(
                context,
                id,
                error,
                destination,
                error.payload.get(UDP_HEADER_LEN..).unwrap_or_default(),
            );
        }
    }
}

//! The NIC's link and network layers, for IPv4 and IPv6.
//!
//! The layer is sans-I/O, and knows no sockets. Its state is plain data. Times are nanoseconds of virtual time.
//!
//! Source: RFC 1122, sections 2 and 3; RFC 8504; RFC 768 for the UDP header.

mod arp;
mod dhcp;
mod fragments;
pub(crate) mod groups;
pub(crate) mod icmp;
mod ndp;
mod neighbors;
pub(crate) mod packet;
pub(crate) mod routes;

use crate::NicConfig;
use crate::net::address::Ip;
use crate::net::counters::Counters;
use crate::random::KeyedHash;
use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::net::Ipv4Addr;
use icmp::PathError;
use neighbors::{Expiry, Neighbors};
use packet::{
    ETHERNET_HEADER_LEN, ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6, FRAGMENT_HEADER_LEN, Fragment, Frame, Header,
    ICMP, ICMPV6, IGMP, Mac, NO_NEXT_HEADER, Packet, TCP, UDP, bytes_at, header_len, u16_at,
};
use pollux_types::{Output, SlotId};
use routes::{Ipv4Config, Routes};
use serde::{Deserialize, Serialize};
use smoltcp::wire::{DHCP_CLIENT_PORT, DHCP_SERVER_PORT, UDP_HEADER_LEN, UdpPacket};

pub(crate) const MILLISECOND: u64 = 1_000_000;
pub(crate) const SECOND: u64 = 1000 * MILLISECOND;
/// The largest IP packet on the link, in bytes.
pub(crate) const MTU: usize = 1500;
const BROADCAST_MAC: Mac = [0xff; 6];

/// The time of an operation, where its frames go, and where they are counted.
pub(crate) struct Io<'a> {
    pub(crate) now: u64,
    pub(crate) outputs: &'a mut VecDeque<Output>,
    pub(crate) counters: &'a mut Counters,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Event {
    /// DHCP has assigned or changed the address or the DNS servers.
    Configured {
        resolvers: Vec<Ipv4Addr>,
    },
    /// A known neighbor has announced its address. It may have restarted or moved.
    Announced(Ip),
    Error(PathError),
}

/// A complete incoming IP packet.
pub(crate) struct Datagram<'a> {
    pub(crate) header: Header,
    pub(crate) payload: Cow<'a, [u8]>,
}

/// Returns the source port, the destination port and the data. The host has verified the checksum.
pub(crate) fn parse_udp(payload: &[u8]) -> Option<(u16, u16, &[u8])> {
    let packet = UdpPacket::new_checked(payload).ok()?;
    Some((packet.src_port(), packet.dst_port(), packet.payload()))
}

/// Makes room in a full table by removing the entry after `key`. This spreads evictions without a scan.
fn evict_near<T>(table: &mut BTreeMap<Ip, T>, key: Ip) -> Option<(Ip, T)> {
    let victim = *table.range(key..).chain(table.iter()).next()?.0;
    table.remove_entry(&victim)
}

#[derive(Serialize, Deserialize)]
pub(crate) struct IpLayer {
    slot: SlotId,
    pub(crate) mac: Mac,
    has_ipv6: bool,
    pub(crate) routes: Routes,
    /// The source of all numbers that peers must not be able to predict.
    pub(crate) secret: KeyedHash,
    neighbors: Neighbors,
    groups: groups::Groups,
    reassembly: fragments::Reassembly,
    dhcp: Option<dhcp::DhcpClient>,
    autoconfiguration: ndp::Autoconfiguration,
    /// The caller empties this after each call.
    events: VecDeque<Event>,
    id_count: u64,
    /// The state of the rate limit for ICMP errors.
    next_error_at: u64,
}

impl IpLayer {
    pub(crate) fn new(nic: &NicConfig, has_ipv6: bool, seed: &[u8; 32]) -> Self {
        let mut routes = Routes::default();
        routes.v4 = nic.address.map(|(address, prefix, gateway)| Ipv4Config {
            address,
            prefix: prefix.min(32),
            gateway: (gateway != [0; 4]).then_some(gateway),
        });
        Self {
            slot: nic.slot,
            mac: nic.mac,
            has_ipv6,
            routes,
            secret: KeyedHash::new(seed),
            neighbors: Neighbors::default(),
            groups: Default::default(),
            reassembly: Default::default(),
            dhcp: nic.address.is_none().then(Default::default),
            autoconfiguration: Default::default(),
            events: VecDeque::new(),
            id_count: 0,
            next_error_at: 0,
        }
    }

    /// Starts DHCP and IPv6 autoconfiguration.
    pub(crate) fn start(&mut self, io: &mut Io<'_>) {
        self.send_dhcp_if_due(io);
        self.announce_groups(io);
        if self.has_ipv6 {
            self.start_ipv6(io);
        }
        self.handle_timeout(io);
    }

    /// Announces the addresses on a new attachment to the network, and repeats unanswered requests.
    pub(crate) fn handle_link_up(&mut self, io: &mut Io<'_>) {
        if let Some(config) = self.routes.v4 {
            self.send_arp(io, config.address, None);
        }
        self.announce_groups(io);
        if self.has_ipv6 {
            self.announce_ipv6(io);
        }
        self.neighbors.restart(io.now);
        if let Some(client) = &mut self.dhcp {
            client.retry(io.now);
        }
        self.handle_timeout(io);
    }

    pub(crate) fn neighbors(&self) -> impl Iterator<Item = (Ip, Option<Mac>)> {
        self.neighbors.list()
    }

    pub(crate) fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    pub(crate) fn poll_timeout(&self) -> Option<u64> {
        let dhcp = self.dhcp.as_ref().map(|client| client.send_at);
        let solicitation = self.autoconfiguration.solicitation.map(|(time, _)| time);
        [self.neighbors.poll_timeout(), self.routes.poll_timeout(), dhcp, solicitation, self.groups.report_at]
            .into_iter()
            .flatten()
            .min()
    }

    pub(crate) fn handle_timeout(&mut self, io: &mut Io<'_>) {
        self.routes.handle_timeout(io.now);
        self.send_dhcp_if_due(io);
        self.solicit_router_if_due(io);
        self.report_groups_if_due(io);
        while let Some(expiry) = self.neighbors.poll_expiry(io.now) {
            match expiry {
                Expiry::Request(ip) => self.request_neighbor(io, ip),
                Expiry::Unreachable(ip, frames) => {
                    // Another default router, if there is one, gets the next packets (RFC 4861, 6.3.6).
                    self.routes.routers.sort_by_key(|router| router.ip == ip);
                    let errors = frames.iter().filter_map(|it| PathError::host_unreachable(it.packet()));
                    self.events.extend(errors.map(Event::Error));
                }
            }
        }
    }

    /// Processes a frame from the NIC. Returns the TCP, UDP or ICMP packet that it completes.
    pub(crate) fn handle_frame<'a>(&mut self, io: &mut Io<'_>, frame: &'a [u8]) -> Option<Datagram<'a>> {
        let to_mac: Mac = bytes_at(frame, 0)?;
        let ethertype = u16_at(frame, 12)?;
        if to_mac != self.mac && to_mac[0] & 1 == 0 {
            return None;
        }
        io.counters.nic.received.add(frame.len());
        io.counters.nic.received_multicast += u64::from(to_mac != self.mac && to_mac != BROADCAST_MAC);
        if ethertype == ETHERTYPE_ARP {
            self.handle_arp(io, &frame[ETHERNET_HEADER_LEN..]);
        }
        if ethertype != ETHERTYPE_IPV4 && !(ethertype == ETHERTYPE_IPV6 && self.has_ipv6) {
            return None;
        }
        let is_v4 = ethertype == ETHERTYPE_IPV4;
        let counters = if is_v4 { &mut io.counters.v4 } else { &mut io.counters.v6 };
        counters.received.add(frame.len() - ETHERNET_HEADER_LEN);
        let packet = Packet::parse(&frame[ETHERNET_HEADER_LEN..], false).filter(|it| it.header.to.is_v4() == is_v4);
        let Some(Packet { header, fragment, payload }) = packet else {
            counters.header_errors += 1;
            return None;
        };
        // A server may send to an address that it has only offered.
        if header.protocol == UDP
            && self.dhcp.is_some()
            && header.to.is_v4()
            && fragment.is_none()
            && let Some((DHCP_SERVER_PORT, DHCP_CLIENT_PORT, message)) = parse_udp(payload)
        {
            self.handle_dhcp(io, message);
            return None;
        }
        if !self.accepts(&header) {
            counters.address_errors += u64::from(!header.to.is_multicast());
            return None;
        }
        let payload = match fragment {
            None => Cow::Borrowed(payload),
            Some(fragment) => {
                counters.fragments_received += 1;
                let whole = self.reassemble(&header, fragment, payload, io.now)?;
                counters.reassembled += 1;
                Cow::Owned(whole)
            }
        };
        let datagram = Datagram { header, payload };
        let is_for_sockets = match (header.protocol, is_v4) {
            (TCP | UDP, _) => true,
            (ICMP, true) | (ICMPV6, false) => self.receive_icmp(io, &header, &datagram.payload),
            (IGMP, true) => {
                self.handle_query(io, &header, &datagram.payload);
                false
            }
            (NO_NEXT_HEADER, false) => false,
            _ => {
                counters.unknown_protocols += 1;
                self.reject_protocol(io, &datagram);
                return None;
            }
        };
        io.counters.ip(header.to).delivered += 1;
        is_for_sockets.then_some(datagram)
    }

    fn accepts(&self, header: &Header) -> bool {
        let &Header { from, to, protocol, .. } = header;
        if self.routes.has_address(to) {
            return self.routes.is_peer(from);
        }
        let is_group = self.routes.is_broadcast(to) || (self.is_member(to) && !to.is_interface_local());
        // A host may announce an address that this machine has just chosen too.
        let is_duplicate = protocol == ICMPV6 && self.routes.has_address(from);
        is_group && protocol != TCP && (self.routes.is_peer(from) || from.is_any() || is_duplicate)
    }

    /// The host cannot verify the checksum of a fragmented packet, so that is done here.
    fn reassemble(&mut self, header: &Header, fragment: Fragment, bytes: &[u8], now: u64) -> Option<Vec<u8>> {
        self.reassembly.add(header, fragment, bytes, now).filter(|payload| match header.protocol {
            UDP if header.to.is_v4() && u16_at(payload, 6) == Some(0) => true,
            TCP | UDP => header.checksum(payload) == 0,
            // Neighbor discovery must not be fragmented (RFC 6980).
            ICMPV6 => payload[0] < 130,
            _ => true,
        })
    }

    /// Returns an unpredictable identifier.
    fn next_id(&mut self) -> u32 {
        self.id_count += 1;
        self.secret.hash(&[b"id", &self.mac, &self.id_count.to_le_bytes()]) as u32
    }

    /// Sends a UDP datagram from the first port to the second. With `discovers_mtu`, routers must not fragment it.
    pub(crate) fn send_udp(
        &mut self,
        io: &mut Io<'_>,
        header: &Header,
        ports: [u16; 2],
        data: &[u8],
        discovers_mtu: bool,
    ) {
        let fields = [ports[0], ports[1], (UDP_HEADER_LEN + data.len()) as u16, 0].map(u16::to_be_bytes);
        let mut payload = [fields.as_flattened(), data].concat();
        // Zero would mean that there is no checksum.
        let checksum = Some(header.checksum(&payload)).filter(|&sum| sum != 0).unwrap_or(u16::MAX);
        payload[6..8].copy_from_slice(&checksum.to_be_bytes());
        self.send_packet(io, header, &payload, discovers_mtu);
    }

    /// Sends a packet, in fragments if it exceeds the path MTU.
    pub(crate) fn send_packet(&mut self, io: &mut Io<'_>, header: &Header, payload: &[u8], discovers_mtu: bool) {
        let room = self.routes.path_mtu(header.to, io.now) - header_len(header.to);
        if payload.len() <= room && (discovers_mtu || !header.to.is_v4()) {
            return self.send_frame(io, header.to, header.frame(payload, None));
        }
        let room = if header.to.is_v4() { room } else { room - FRAGMENT_HEADER_LEN };
        let id = self.next_id();
        let size = if payload.len() <= room { room } else { room & !7 };
        if payload.len() > size {
            let counters = io.counters.ip(header.to);
            counters.fragmented += 1;
            counters.fragments_sent += payload.len().div_ceil(size) as u64;
        }
        for (index, part) in payload.chunks(size).enumerate() {
            let fragment = Fragment { id, offset: index * size, has_more: (index + 1) * size < payload.len() };
            self.send_frame(io, header.to, header.frame(part, Some(fragment)));
        }
    }

    /// Sends a frame to the next hop for `to`, once its address is known. Drops it if there is no route.
    pub(crate) fn send_frame(&mut self, io: &mut Io<'_>, to: Ip, frame: Frame) {
        let Some(hop) = self.routes.next_hop(to) else { return };
        io.counters.ip(to).sent.add(frame.packet().len());
        let [.., a, b, c, d] = hop.0;
        let (mac, needs_request) = match (hop.is_multicast(), hop.is_v4()) {
            (true, true) => (Some([1, 0, 0x5e, b & 0x7f, c, d]), false),
            (true, false) => (Some([0x33, 0x33, a, b, c, d]), false),
            _ if self.routes.is_broadcast(hop) => (Some(BROADCAST_MAC), false),
            _ => self.neighbors.resolve(hop, io.now),
        };
        match mac {
            Some(mac) => self.emit(io, mac, if to.is_v4() { ETHERTYPE_IPV4 } else { ETHERTYPE_IPV6 }, frame),
            None => self.neighbors.enqueue(hop, frame),
        }
        if needs_request {
            self.request_neighbor(io, hop);
        }
    }

    fn request_neighbor(&mut self, io: &mut Io<'_>, ip: Ip) {
        match ip.as_v4() {
            Some(ip) => self.send_arp(io, ip, None),
            None => self.solicit_neighbor(io, ip),
        }
    }

    fn learn_neighbor(&mut self, io: &mut Io<'_>, ip: Ip, mac: Mac) {
        for frame in self.neighbors.learn(ip, mac, io.now) {
            self.emit(io, mac, if ip.is_v4() { ETHERTYPE_IPV4 } else { ETHERTYPE_IPV6 }, frame);
        }
    }

    fn emit(&self, io: &mut Io<'_>, to: Mac, ethertype: u16, frame: Frame) {
        io.counters.nic.sent.add(frame.len());
        io.outputs.push_back(Output::Frames { slot: self.slot, frames: frame.finish(self.mac, to, ethertype) });
    }
}

//! The gateway that guests see at 10.0.2.2, built from host sockets and a user-space TCP/IP stack.
//!
//! [`Gateway::handle_frame`] dispatches each frame to smoltcp (`stack`: ping, TCP), the DHCP server
//! (`dhcp`), `dns` and `dns_forwarder`, or the UDP mappings (`udp`, after reassembly in `fragments`). `tcp` connects smoltcp sockets to
//! host sockets.
//!
//! Invariants: apart from DHCP, a packet is accepted only if its source is a guest address in the subnet. A
//! guest reaches the host's loopback only through the gateway's address, and only if configured. Nothing here
//! blocks.

mod client_address;
mod dhcp;
pub(crate) mod dns;
mod dns_forwarder;
pub mod echo;
mod flow;
mod fragments;
#[cfg(test)]
mod fuzz_tests;
mod handshakes;
mod host_socket;
#[cfg(test)]
mod isolation_tests;
mod name_servers;
pub(crate) mod packet;
mod probe;
mod proxy_protocol;
#[cfg(test)]
mod scale_tests;
mod stack;
pub(crate) mod static_lease;
mod tcp;
pub(crate) mod translation;
mod udp;
mod udp_clients;
mod udp_socket;

use crate::config::{Config, MacAddr, Proto, ProxyVersion};
use crate::conntrack::{FlowChange, FlowKey};
use crate::control::OpenConnection;
use crate::egress::EgressRule;
use crate::fabric::{PortId, frame_addresses, is_group};
use crate::owners::AddressOwners;
use crate::poller::{Event, Interest, Poller};
use crate::stats::{Stats, increment};
use client_address::ClientAddresses;
use dhcp::DhcpServer;
use dns_forwarder::{DnsForwarder, Response};
use flow::Preamble;
use fragments::{DatagramKey, IdentGenerator, Reassembly};
use name_servers::{DNS_PORT, MAX_SERVERS, NameServers};
use packet::{Arp, FlowPacket, Fragment, Packet, ParsedFrame};
use probe::ForwardProber;
use smoltcp::wire::IpProtocol;
use stack::{Stack, UNRESOLVED_MAC};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream, UdpSocket};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};
use tcp::{ClientAddress, TcpFlows};
use tracing::{debug, info};
use udp::{GuestDatagram, UdpFlows, VirtualAddresses};

const MAX_NEIGHBORS: usize = 1024;
/// Minimum time between the retransmissions that a guest's announcements force.
const MIN_RETRANSMIT_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between scans for idle UDP mappings.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);
/// The least time between two log lines about refused destinations.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The gateway and all connections through it.
#[derive(Debug)]
pub(crate) struct Gateway {
    config: Config,
    mac: MacAddr,
    /// The resolver's address as guests see it.
    dns: Option<Ipv4Addr>,
    dns_forwarder: DnsForwarder,
    pub(crate) names: dns::Names,
    /// See [`crate::Directory::egress`].
    pub(crate) egress: BTreeMap<Ipv4Addr, Vec<EgressRule>>,
    /// See [`crate::Directory::internal`].
    pub(crate) internal: std::collections::BTreeSet<Ipv4Addr>,
    pub(crate) client_addresses: ClientAddresses,
    stack: Stack,
    /// Each guest's MAC, and when its last announcement forced a retransmission. Empty in a cluster, where the mesh
    /// knows the MACs.
    neighbors: BTreeMap<Ipv4Addr, (MacAddr, Option<Instant>)>,
    dhcp: Option<DhcpServer>,
    /// IP address ownership, for anti-spoofing.
    pub(crate) owners: AddressOwners,
    tcp: TcpFlows,
    /// Tracks which TCP forwards have a responsive guest.
    pub(crate) prober: ForwardProber,
    udp: UdpFlows,
    /// Incomplete fragmented datagrams from guests.
    reassembly: Reassembly,
    ip_ids: IdentGenerator,
    stats: Stats,
    expire_at: Instant,
    log_refusal_at: Instant,
}

/// Derives a locally administered MAC from the gateway's IPv4 address, as QEMU's user network does.
pub(crate) fn mac_of(gateway: Ipv4Addr) -> MacAddr {
    let [a, b, c, d] = gateway.octets();
    [0x52, 0x55, a, b, c, d]
}

impl Gateway {
    /// Creates a gateway. `config` must have passed validation.
    pub(crate) fn new(config: Config, stats: Stats, now: Instant) -> Self {
        // Seed from std's random hash keys, because initial sequence numbers must be unpredictable.
        Self::seeded(config, stats, RandomState::new().hash_one(0u64), now)
    }

    fn seeded(config: Config, stats: Stats, seed: u64, now: Instant) -> Self {
        let mac = mac_of(config.gateway);
        let mut name_servers = match config.dns_upstream {
            _ if !config.nat => NameServers::fixed(Vec::new(), now),
            Some(server) => NameServers::fixed(vec![server], now),
            None => NameServers::from_file(crate::config::RESOLV_CONF.into(), now),
        };
        let has_upstream = !name_servers.in_order(now).is_empty();
        let dns = if has_upstream || config.cluster_address.is_some() { config.dns } else { None };
        let virtual_addresses =
            VirtualAddresses { gateway: config.gateway, source: config.source(), subnet: config.subnet };
        Self {
            mac,
            dns,
            dns_forwarder: DnsForwarder::new(name_servers, config.max_udp_flows / MAX_SERVERS),
            names: dns::Names::default(),
            egress: BTreeMap::new(),
            internal: Default::default(),
            client_addresses: ClientAddresses::new(&config),
            stack: Stack::new(mac, seed, now),
            neighbors: BTreeMap::new(),
            dhcp: DhcpServer::new(&config, dns),
            owners: AddressOwners::new(&config),
            tcp: TcpFlows::new(&config, seed),
            prober: ForwardProber::new(config.connect_timeout, seed, now),
            udp: UdpFlows::new(virtual_addresses, config.max_udp_flows),
            reassembly: Reassembly::default(),
            ip_ids: IdentGenerator::new(),
            stats,
            expire_at: now + EXPIRY_INTERVAL,
            log_refusal_at: now,

            config,
        }
    }

    /// Returns the next outgoing frame. If a guest's MAC is unknown, an ARP request replaces the frame. Pass
    /// the buffer to [`Gateway::recycle`] afterwards.
    pub(crate) fn next_frame(&mut self) -> Option<Vec<u8>> {
        let mut frame = self.stack.queues.next_outbound()?;
        while self.config.cluster_address.is_none()
            && frame.starts_with(&UNRESOLVED_MAC)
            && let Some((_, guest)) = packet::ipv4_addresses(&frame)
        {
            if let Some(mac) = self.mac_of_guest(guest) {
                frame[..6].copy_from_slice(&mac);
                break;
            }
            self.request_mac(guest);
            frame = self.stack.queues.next_outbound()?;
        }
        increment(&self.stats.gateway().frames_out, 1);
        Some(frame)
    }

    pub(crate) fn recycle(&mut self, frame: Vec<u8>) {
        self.stack.queues.recycle(frame);
    }

    /// Returns the time until the gateway next needs polling.
    pub(crate) fn next_timeout(&self, now: Instant) -> Option<Duration> {
        let udp = (!self.udp.is_empty()).then_some(self.expire_at);
        let deadlines = [
            self.tcp.deadline(now),
            udp,
            self.prober.next_deadline(),
            self.reassembly.next_deadline(),
            self.dns_forwarder.next_deadline(),
        ];
        deadlines.into_iter().flatten().min().map(|deadline| deadline.saturating_duration_since(now))
    }

    /// Probes the target guests of forwards. `is_present` gets a guest's address and its MAC, if known, and returns
    /// whether it has a port. `has_ports` is whether any port is connected.
    pub(crate) fn probe_guests(
        &mut self,
        is_present: impl Fn(Ipv4Addr, Option<MacAddr>) -> bool,
        has_ports: bool,
        now: Instant,
    ) {
        for guest in self.tcp.take_failed_connects() {
            self.prober.connect_failed(guest, now);
        }
        for (guest, flows) in self.tcp.take_unanswered() {
            self.request_mac(guest);
            if is_present(guest, self.mac_of_guest(guest)) {
                self.tcp.retry_connects(&mut self.stack, flows, now);
            }
        }
        let is_present = |guest| is_present(guest, self.neighbors.get(&guest).map(|(mac, _)| *mac));
        self.prober.poll(&mut self.stack.queues, (self.mac, self.config.source()), is_present, has_ports, now);
    }

    /// Copies data between host sockets and the stack, and runs timers.
    pub(crate) fn poll(&mut self, now: Instant) {
        self.tcp.poll(&mut self.stack, self.stats.gateway(), now);
        increment(&self.stats.gateway().refused, self.reassembly.expire(now));
        if now >= self.expire_at {
            self.expire_at = now + EXPIRY_INTERVAL;
            self.udp.expire(now);
        }
    }

    /// Handles a frame addressed to the gateway or to a group address.
    pub(crate) fn handle_frame(&mut self, poller: &Poller, from: PortId, frame: &[u8], now: Instant) {
        increment(&self.stats.gateway().frames_in, 1);
        let handled = match (packet::parse(frame), frame_addresses(frame)) {
            (Some(ParsedFrame::Arp(arp)), _) => self.handle_arp(arp, now),
            (Some(ParsedFrame::Ipv4(packet)), Some((_, source))) => {
                self.handle_ipv4(poller, packet, (from, source), frame, now)
            }
            (Some(ParsedFrame::Fragment(fragment)), Some((_, source))) => {
                self.handle_fragment(poller, fragment, (from, source), frame, now)
            }
            (Some(ParsedFrame::Rarp), Some((_, source))) => {
                self.guest_announced(source, now);
                true
            }
            (Some(ParsedFrame::Other), _) => true, // Ignore IPv6 and other flooded traffic.
            _ => false,
        };
        if !handled {
            increment(&self.stats.gateway().refused, 1);
        }
    }

    /// Returns whether `address` is a valid guest address.
    fn is_guest(&self, address: Ipv4Addr) -> bool {
        self.config.subnet.has_host(address) && !self.is_gateway_address(address)
    }

    fn is_gateway_address(&self, address: Ipv4Addr) -> bool {
        address == self.config.gateway || address == self.config.source() || self.dns == Some(address)
    }

    fn handle_arp(&mut self, arp: Arp, now: Instant) -> bool {
        if !self.is_guest(arp.sender) {
            // An address probe (RFC 5227, 2.1.1) has no sender. It needs no reply, because DHCP never assigns
            // the gateway's address.
            return arp.sender.is_unspecified();
        }
        self.learn_neighbor(arp.sender, arp.sender_mac, now);
        if arp.sender == arp.target {
            // A gratuitous ARP (RFC 5227, 3), for example after a failover.
            self.guest_announced(arp.sender_mac, now);
        } else if arp.is_request && (self.is_gateway_address(arp.target) || self.config.cluster_address.is_some()) {
            // In a cluster the gateway answers for every address (RFC 1027), and the mesh routes the reply.
            let destination = if self.config.cluster_address.is_some() { mac_of(arp.sender) } else { arp.sender_mac };
            packet::emit_arp_reply(
                &mut self.stack.queues,
                destination,
                (self.mac, arp.target),
                (arp.sender_mac, arp.sender),
            );
        }
        true
    }

    fn handle_ipv4(
        &mut self,
        poller: &Poller,
        packet: Packet<'_>,
        sender: (PortId, MacAddr),
        frame: &[u8],
        now: Instant,
    ) -> bool {
        if packet.protocol == IpProtocol::Udp
            && let Some((_, dhcp::SERVER_PORT, payload)) = packet::parse_udp(&packet)
            && (packet.destination.is_broadcast() || packet.destination == self.config.gateway)
        {
            return self.handle_dhcp(sender, payload, now);
        }
        if !self.is_guest(packet.source) {
            return false;
        }
        self.learn_neighbor(packet.source, sender.1, now);
        match packet.protocol {
            IpProtocol::Tcp if is_unicast(packet.destination) => {
                self.handle_tcp(poller, packet, frame, now);
                true
            }
            IpProtocol::Udp if is_unicast(packet.destination) => self.handle_udp(poller, packet, now),
            IpProtocol::Icmp if self.is_gateway_address(packet.destination) => {
                self.stack.respond(frame);
                true
            }
            // Ignore broadcasts and multicasts (mDNS, IGMP) between guests.
            _ => !is_unicast(packet.destination) || self.config.subnet.broadcast() == packet.destination,
        }
    }

    /// Stores a fragment, and handles the datagram once it is complete.
    fn handle_fragment(
        &mut self,
        poller: &Poller,
        fragment: Fragment<'_>,
        sender: (PortId, MacAddr),
        frame: &[u8],
        now: Instant,
    ) -> bool {
        let Fragment { packet, ident, data } = fragment;
        let Packet { source, destination, protocol, .. } = packet;
        let subnet = self.config.subnet;
        if !is_unicast(destination) || destination == subnet.broadcast() {
            return true; // Ignored, like unfragmented broadcasts.
        }
        // Do not buffer fragments of a datagram that would be rejected anyway.
        let is_allowed = self.is_gateway_address(destination) || (self.config.nat && !subnet.contains(destination));
        if protocol != IpProtocol::Udp || !self.is_guest(source) || !is_allowed {
            return false;
        }
        let key = DatagramKey { mac: sender.1, source, destination, ident };
        match self.reassembly.insert(sender.0, key, data, now) {
            Ok(None) => true,
            Ok(Some(payload)) => {
                let packet = Packet { payload: &payload, ..packet };
                self.handle_ipv4(poller, packet, sender, frame, now)
            }
            Err(reason) => {
                debug!(guest = %source, to = %destination, ident, "dropped fragment: {reason}");
                false
            }
        }
    }

    fn handle_tcp(&mut self, poller: &Poller, packet: Packet<'_>, frame: &[u8], now: Instant) {
        let Some((from, to, syn)) = packet::parse_tcp(&packet) else {
            return;
        };
        if !crate::offload::is_intact_on_switch(frame) {
            return;
        }
        let tuple = (SocketAddrV4::new(packet.source, from), SocketAddrV4::new(packet.destination, to));
        if let Some(sequence) = syn
            && let Some(server) = self.allowed_destination(packet.source, Proto::Tcp, tuple.1, now)
        {
            return self.tcp.handle_syn(&mut self.stack, poller, (tuple, sequence), frame, server, now);
        }
        if tuple.1 == SocketAddrV4::new(self.config.source(), probe::PROBE_PORT)
            && let Some((_, _, response)) = packet::parse_syn_response(&packet)
        {
            self.prober.handle_response(tuple.0, response, now);
        }
        self.tcp.handle_segment(&mut self.stack, tuple, frame, now);
    }

    fn handle_udp(&mut self, poller: &Poller, packet: Packet<'_>, now: Instant) -> bool {
        let Some((from, to, payload)) = packet::parse_udp(&packet) else { return false };
        let guest = SocketAddrV4::new(packet.source, from);
        let to = SocketAddrV4::new(packet.destination, to);
        if self.dns == Some(*to.ip()) && to.port() == DNS_PORT {
            return self.handle_dns_query(poller, (guest, to), payload, now);
        }
        let server = self.allowed_destination(packet.source, Proto::Udp, to, now);
        match self.udp.send_from_guest(poller, (guest, to), server, payload, now) {
            Ok(()) => {
                increment(&self.stats.gateway().udp_datagrams, 1);
                true
            }
            Err(error) => {
                debug!(%guest, %to, %error, "dropped datagram");
                false
            }
        }
    }

    fn handle_dns_query(
        &mut self,
        poller: &Poller,
        (guest, resolver): (SocketAddrV4, SocketAddrV4),
        query: &[u8],
        now: Instant,
    ) -> bool {
        let own_server = self.own_name_server(*guest.ip(), resolver);
        let servers = own_server.map_or_else(|| self.dns_forwarder.servers.in_order(now), |server| vec![server]);
        if let Some(response) = dns::respond(query, (&self.names, *guest.ip()), !servers.is_empty()) {
            packet::emit_udp(&mut self.stack.queues, (UNRESOLVED_MAC, self.mac), resolver, guest, &response);
            return true;
        }
        let is_forwarded = self.allowed_destination(*guest.ip(), Proto::Udp, resolver, now).is_some()
            && self.dns_forwarder.forward(poller, guest, query, servers, now);
        increment(&self.stats.gateway().udp_datagrams, is_forwarded.into());
        is_forwarded
    }

    /// Sends the queries that a name server has not answered in time to the next one.
    pub(crate) fn poll_dns(&mut self, poller: &Poller, now: Instant) {
        self.dns_forwarder.poll(poller, now);
        self.deliver_dns_responses();
    }

    pub(crate) fn handle_dns_event(&mut self, poller: &Poller, id: u64, now: Instant) {
        self.dns_forwarder.receive(poller, id, now);
        self.deliver_dns_responses();
    }

    fn deliver_dns_responses(&mut self) {
        while let Some(Response { guest, message }) = self.dns_forwarder.take_response() {
            let resolver = self.dns.expect("only a gateway with a resolver forwards queries");
            let datagram = GuestDatagram { from: SocketAddrV4::new(resolver, DNS_PORT), to: guest, payload: &message };
            deliver(&mut self.stack, &mut self.ip_ids, &self.stats, self.mac, datagram);
        }
    }

    fn handle_dhcp(&mut self, sender: (PortId, MacAddr), payload: &[u8], now: Instant) -> bool {
        let Self { dhcp: Some(dhcp), owners, .. } = self else { return true };
        let is_taken = |address, mac| owners.is_owned_by_other(address, mac);
        let Some(reply) = dhcp.handle(payload, sender, is_taken, now) else { return false };
        let from = SocketAddrV4::new(self.config.gateway, dhcp::SERVER_PORT);
        let to = SocketAddrV4::new(reply.address, dhcp::CLIENT_PORT);
        packet::emit_udp(&mut self.stack.queues, (reply.mac, self.mac), from, to, &reply.payload);
        if let Some((guest, mac)) = reply.binding {
            self.owners.record_lease(guest, mac, now);
            self.learn_neighbor(guest, mac, now);
        }
        true
    }

    /// Returns the name server that `guest` has chosen, if `to` is the resolver.
    fn own_name_server(&self, guest: Ipv4Addr, to: SocketAddrV4) -> Option<SocketAddr> {
        let is_for_resolver = self.config.nat && self.dns == Some(*to.ip()) && to.port() == DNS_PORT;
        is_for_resolver.then(|| self.names.servers.get(&guest)).flatten().map(|&ip| SocketAddr::new(ip, DNS_PORT))
    }

    /// Like [`Gateway::host_destination`], and also applies the egress rules of `guest`.
    fn allowed_destination(
        &mut self,
        guest: Ipv4Addr,
        proto: Proto,
        to: SocketAddrV4,
        now: Instant,
    ) -> Option<SocketAddr> {
        // The gateway's own address leads to the upstream resolver, through which data could leave too.
        if self.internal.contains(&guest) {
            return None;
        }
        let own_name_server = self.own_name_server(guest, to);
        let server = own_name_server.or_else(|| self.host_destination(to, now))?;
        let rules = self.egress.get(&guest).unwrap_or(&self.config.egress);
        // The upstream resolver is often on the host, or link-local.
        let is_exempt = own_name_server.is_none() && self.is_gateway_address(*to.ip());
        if is_exempt || self.config.addresses.read().allows(rules, proto, server) {
            return Some(server);
        }
        if now >= self.log_refusal_at {
            self.log_refusal_at = now + REFUSAL_LOG_INTERVAL;
            info!(%guest, %to, "refused a restricted destination; `allow-egress` allows it");
        }
        None
    }

    /// Translates a guest's destination to a host address. Returns `None` if the destination is forbidden.
    fn host_destination(&mut self, to: SocketAddrV4, now: Instant) -> Option<SocketAddr> {
        let address = *to.ip();
        if !self.config.nat || to.port() == 0 {
            return None;
        }
        if self.dns == Some(address) {
            if to.port() != DNS_PORT {
                return None;
            }
            return self.dns_forwarder.servers.preferred(now);
        }
        if address == self.config.gateway {
            let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, to.port()));
            return self.config.host_loopback.then_some(loopback);
        }
        let reachable = is_unicast(address) && !address.is_loopback() && !self.config.subnet.contains(address);
        reachable.then_some(SocketAddr::V4(to))
    }

    fn mac_of_guest(&self, guest: Ipv4Addr) -> Option<MacAddr> {
        self.neighbors.get(&guest).map(|(mac, _)| *mac)
    }

    fn request_mac(&mut self, guest: Ipv4Addr) {
        packet::emit_arp_request(&mut self.stack.queues, ([0xff; 6], self.mac), self.config.gateway, guest);
    }

    fn learn_neighbor(&mut self, guest: Ipv4Addr, mac: MacAddr, now: Instant) {
        if self.config.cluster_address.is_some()
            || is_group(mac)
            || mac == self.mac
            || self.mac_of_guest(guest) == Some(mac)
        {
            return;
        }
        if self.neighbors.len() >= MAX_NEIGHBORS && !self.neighbors.contains_key(&guest) {
            self.neighbors.pop_first();
        }
        self.neighbors.insert(guest, (mac, None));
        self.guest_reachable(guest, now);
    }

    /// Probes `guest`, and retransmits the data that it has not acknowledged.
    pub(crate) fn guest_reachable(&mut self, guest: Ipv4Addr, now: Instant) {
        self.prober.guest_seen(guest, now);
        self.tcp.force_retransmit(guest);
    }

    /// Handles a guest that has moved to another port.
    pub(crate) fn guest_moved(&mut self, mac: MacAddr, now: Instant) {
        increment(&self.stats.gateway().moves, 1);
        info!(mac = ?MacHex(mac), "guest moved to another port");
        self.guest_announced(mac, now);
    }

    /// Like [`Gateway::guest_reachable`], but rate-limited, because a guest can send announcements at will.
    fn guest_announced(&mut self, mac: MacAddr, now: Instant) {
        self.prober.probe_now(now);
        for (guest, (_, announced_at)) in self.neighbors.iter_mut().filter(|(_, (known, _))| *known == mac) {
            if announced_at.is_none_or(|at| now >= at + MIN_RETRANSMIT_INTERVAL) {
                *announced_at = Some(now);
                self.tcp.force_retransmit(*guest);
            }
        }
    }

    /// Resets the connections of `guest`.
    pub(crate) fn reset_guest(&mut self, guest: Ipv4Addr, now: Instant) {
        self.tcp.reset_guest(&mut self.stack, guest, now);
    }

    /// Checks that `guest` still has the connections that it has opened.
    pub(crate) fn probe_outbound(&mut self, guest: Ipv4Addr) {
        self.tcp.probe_outbound(guest);
    }

    /// Moves the changes of the flows since the last call to `changes`, in their order for each flow.
    pub(crate) fn take_flow_changes(&mut self, changes: &mut Vec<FlowChange>) {
        changes.append(&mut self.tcp.changes);
        changes.append(&mut self.udp.changes);
    }

    /// Returns the changes that would open all flows of `guest`.
    pub(crate) fn flows_of(&self, guest: Ipv4Addr) -> Vec<FlowChange> {
        let mut flows = self.tcp.list(guest);
        flows.extend(self.udp.keys_of(guest).into_iter().map(FlowChange::Opened));
        flows
    }

    /// Returns whether a guest may open the flow of `frame`. A later fragment is of no use without the first.
    pub(crate) fn allows_egress(&mut self, frame: &[u8], now: Instant) -> bool {
        let (proto, guest, to) = match packet::parse_flow(frame) {
            Some(FlowPacket::Tcp { source, destination, .. }) => (Proto::Tcp, source, destination),
            Some(FlowPacket::Udp { source, destination, .. }) => (Proto::Udp, source, destination),
            Some(FlowPacket::LaterFragment { .. }) | None => return true,
        };
        self.allowed_destination(*guest.ip(), proto, to, now).is_some()
    }

    /// Gives up a flow that belongs to another gateway.
    pub(crate) fn handle_conflict(&mut self, key: FlowKey) {
        match key.proto {
            Proto::Tcp => self.tcp.handle_conflict((key.guest, key.remote)),
            Proto::Udp => self.udp.handle_conflict(key),
        }
    }

    /// See [`crate::Control::connections`].
    pub(crate) fn open_connections(&self) -> BTreeMap<OpenConnection, usize> {
        self.tcp.connections()
    }

    /// Sends `guest` a gratuitous ARP for `address`, through the mesh. A native workload then probes its connections
    /// through that address, and the gateway resets those that it does not have.
    pub(crate) fn announce(&mut self, address: Ipv4Addr, guest: Ipv4Addr) {
        packet::emit_arp_request(&mut self.stack.queues, (mac_of(guest), self.mac), address, address);
    }

    /// Returns whether `guest` may have another TCP connection.
    pub(crate) fn has_capacity_for(&self, guest: Ipv4Addr) -> bool {
        self.tcp.has_capacity_for(guest)
    }

    /// Returns true only if every guest may.
    pub(crate) fn has_capacity_for_all(&self) -> bool {
        self.tcp.has_capacity_for_all()
    }

    pub(crate) fn connections(&self) -> usize {
        self.tcp.count()
    }

    /// Opens a flow to `guest` for a client accepted on a TCP forward.
    pub(crate) fn accept_client(
        &mut self,
        poller: &Poller,
        client: TcpStream,
        (guest, proxy): (SocketAddrV4, Option<ProxyVersion>),
        now: Instant,
    ) {
        let open = || {
            host_socket::configure(&client)?;
            let peer = client.peer_addr()?;
            let shown = self.client_addresses.shown_to(*guest.ip(), peer.ip()).unwrap_or(self.config.source());
            let address = ClientAddress { actual: peer.ip().to_canonical(), shown };
            let mut preamble = Preamble::default();
            if let Some(version) = proxy {
                preamble.to_guest = proxy_protocol::header(version, peer, client.local_addr()?);
            }
            poller.add(&client, self.tcp.next_token(), Interest::EdgeTriggered)?;
            self.tcp.open_forward(Box::new(client), address, guest, preamble, now)
        };
        if let Err(error) = open() {
            debug!(%guest, %error, "rejected forwarded connection");
            increment(&self.stats.gateway().tcp_failed, 1);
        }
    }

    /// Opens a flow to `guest` for a local process, which receives `on_accept` once the guest has accepted.
    pub(crate) fn accept_local(
        &mut self,
        poller: &Poller,
        client: UnixStream,
        (guest, on_accept): (SocketAddrV4, Vec<u8>),
        now: Instant,
    ) -> io::Result<()> {
        client.set_nonblocking(true)?;
        poller.add(&client, self.tcp.next_token(), Interest::EdgeTriggered)?;
        let preamble = Preamble { to_host: on_accept, ..Preamble::default() };
        self.tcp.open_local(Box::new(client), guest, preamble, now)
    }

    pub(crate) fn remove_forward(&mut self, index: usize) {
        self.udp.remove_forward(index);
        self.prober.remove(index);
    }

    pub(crate) fn add_udp_forward(
        &mut self,
        poller: &Poller,
        index: usize,
        socket: UdpSocket,
        guest: SocketAddrV4,
    ) -> io::Result<()> {
        self.udp.add_forward(poller, index, socket, guest)
    }

    pub(crate) fn handle_tcp_event(&mut self, id: u64, event: Event, now: Instant) {
        self.tcp.handle_event(&mut self.stack, id, event, now);
    }

    pub(crate) fn handle_udp_event(&mut self, id: u64, now: Instant) {
        let Self { udp, stack, ip_ids, stats, mac, .. } = self;
        let dropped = udp.receive_outbound(id, now, |datagram| deliver(stack, ip_ids, stats, *mac, datagram));
        increment(&stats.gateway().refused, dropped);
    }

    pub(crate) fn handle_udp_forward_event(&mut self, index: usize, now: Instant) {
        let Self { udp, stack, ip_ids, stats, mac, client_addresses, .. } = self;
        let dropped =
            udp.receive_forward(index, client_addresses, now, |datagram| deliver(stack, ip_ids, stats, *mac, datagram));
        increment(&stats.gateway().refused, dropped);
    }
}

/// Sends a datagram to a guest, from the gateway's `mac`.
fn deliver(stack: &mut Stack, ip_ids: &mut IdentGenerator, stats: &Stats, mac: MacAddr, datagram: GuestDatagram<'_>) {
    let queues = &mut stack.queues;
    let macs = (UNRESOLVED_MAC, mac);
    let GuestDatagram { from, to, payload } = datagram;
    if payload.len() <= packet::MAX_UNFRAGMENTED_UDP_PAYLOAD {
        packet::emit_udp(queues, macs, from, to, payload);
    } else {
        let ident = ip_ids.next(*from.ip(), *to.ip());
        packet::emit_udp_fragmented(queues, macs, from, to, payload, ident);
    }
    increment(&stats.gateway().udp_datagrams, 1);
}

fn is_unicast(address: Ipv4Addr) -> bool {
    // 0.0.0.0/8 is "this network", 240.0.0.0/4 is reserved, the last of it the broadcast (RFC 6890).
    !address.is_multicast() && address.octets()[0] != 0 && address.octets()[0] < 240
}

/// Formats a MAC address as colon-separated hex.
pub(crate) struct MacHex(pub(crate) MacAddr);

impl std::fmt::Debug for MacHex {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guest_may_choose_a_name_server_that_it_is_allowed_to_reach() {
        let mut config = Config::new("unused".into());
        config.dns_upstream = Some("127.0.0.53:53".parse().unwrap());
        let mut gateway = Gateway::new(config, Stats::default(), Instant::now());
        let guests = [15, 16, 17].map(|host| Ipv4Addr::new(10, 0, 2, host));
        gateway.names.servers = [(guests[0], [192, 0, 2, 7].into()), (guests[1], [169, 254, 169, 254].into())].into();
        let resolver = "10.0.2.3:53".parse().unwrap();
        let servers = guests.map(|guest| gateway.allowed_destination(guest, Proto::Udp, resolver, Instant::now()));
        assert_eq!(servers, ["192.0.2.7:53".parse().ok(), None, "127.0.0.53:53".parse().ok()]);
    }

    #[test]
    fn loopback_is_reachable_only_via_gateway() {
        let mut config = Config::new("unused".into());
        config.dns_upstream = Some("127.0.0.53:53".parse().unwrap());
        let gateway = |config: &Config| Gateway::new(config.clone(), Stats::default(), Instant::now());
        let host_destination =
            |config: &Config, to: &str| gateway(config).host_destination(to.parse().unwrap(), Instant::now());
        assert_eq!(host_destination(&config, "10.0.2.2:80"), None, "disabled by default");
        config.host_loopback = true;
        assert_eq!(host_destination(&config, "10.0.2.2:80"), Some("127.0.0.1:80".parse().unwrap()));
        assert_eq!(host_destination(&config, "10.0.2.3:53"), Some("127.0.0.53:53".parse().unwrap()));
        assert_eq!(host_destination(&config, "192.0.2.7:80"), Some("192.0.2.7:80".parse().unwrap()));
        for forbidden in
            ["127.0.0.1:80", "10.0.2.3:80", "10.0.2.15:80", "0.0.0.0:80", "224.0.0.1:80", "255.255.255.255:80"]
        {
            assert_eq!(host_destination(&config, forbidden), None, "{forbidden}");
        }
        config.host_loopback = false;
        assert_eq!(host_destination(&config, "10.0.2.2:80"), None);
        config.nat = false;
        assert_eq!(host_destination(&config, "192.0.2.7:80"), None);
        assert_eq!(host_destination(&config, "10.0.2.3:53"), None);
    }
}

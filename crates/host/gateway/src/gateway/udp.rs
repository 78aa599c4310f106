//! UDP NAT and UDP port forwards.
//!
//! Each guest port gets one host socket for all destinations (endpoint-independent mapping, RFC 4787, REQ-1).
//! As behind Linux's masquerading, it receives only from the addresses and ports to which it has recently sent (address
//! and port-dependent filtering, RFC 4787, 5). A mapping stays at its gateway when the guest moves, and so do its peers.
//! The clients of forwards are in `udp_clients`.
//!
//! The number of mappings is bounded, and idle ones expire after [`IDLE_TIMEOUT`]. A guest that has few loses none to
//! another guest, or to that one's clients.
//! This module sees only complete datagrams (see `fragments`).

use crate::config::{Proto, Subnet};
use crate::conntrack::{FlowChange, FlowKey};
use crate::gateway::client_address::ClientAddresses;
use crate::gateway::packet::MAX_UDP_PAYLOAD;
use crate::gateway::udp_clients::{Client, UdpClients};
use crate::gateway::udp_socket::{self, Peer};
use crate::poller::{Interest, Poller, Token};
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::time::{Duration, Instant};

/// RFC 4787, REQ-5, requires at least two minutes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The peers of one mapping. A further one replaces the least recently used.
const MAX_PEERS: usize = 1024;
/// Datagrams read from one socket per event loop iteration.
const MAX_BATCH_DATAGRAMS: usize = 64;
/// Reading from a socket stops for this iteration once it reaches this many bytes.
const MAX_BATCH_BYTES: usize = 256 * 1024;

/// The NAT mapping of a guest's port.
#[derive(Debug)]
struct OutboundMapping {
    guest: SocketAddrV4,
    socket: UdpSocket,
    last_used: Instant,
    /// The destinations of the guest's datagrams, and when each has last sent or received one.
    peers: BTreeMap<SocketAddr, Instant>,
}

impl OutboundMapping {
    fn record_peer(&mut self, peer: SocketAddr, now: Instant) {
        self.last_used = now;
        if self.peers.len() >= MAX_PEERS
            && !self.peers.contains_key(&peer)
            && let Some((&oldest, _)) = self.peers.iter().min_by_key(|(_, last_used)| **last_used)
        {
            self.peers.remove(&oldest);
        }
        self.peers.insert(peer, now);
    }
}

#[derive(Debug)]
struct UdpForward {
    socket: UdpSocket,
    guest: SocketAddrV4,
}

/// A datagram for a guest.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GuestDatagram<'a> {
    pub(crate) from: SocketAddrV4,
    pub(crate) to: SocketAddrV4,
    pub(crate) payload: &'a [u8],
}

/// Guest-visible addresses that the gateway translates.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VirtualAddresses {
    pub(crate) gateway: Ipv4Addr,
    /// The source of the datagrams of clients whose own address a guest does not see.
    pub(crate) source: Ipv4Addr,
    pub(crate) subnet: Subnet,
}

/// All UDP mappings.
#[derive(Debug)]
pub(crate) struct UdpFlows {
    addresses: VirtualAddresses,
    forwards: BTreeMap<usize, UdpForward>,
    outbound: BTreeMap<u64, OutboundMapping>,
    by_guest: BTreeMap<SocketAddrV4, u64>,
    /// By guest.
    clients: BTreeMap<Ipv4Addr, UdpClients>,
    /// The flows that have been opened and closed since the caller has last taken them.
    pub(crate) changes: Vec<FlowChange>,
    next_id: u64,
    max_flows: usize,
    /// One byte larger than the maximum IPv4 payload, to detect truncated IPv6 datagrams.
    buffer: Vec<u8>,
}

impl UdpFlows {
    pub(crate) fn new(addresses: VirtualAddresses, max_flows: usize) -> Self {
        Self {
            addresses,
            forwards: BTreeMap::new(),
            outbound: BTreeMap::new(),
            by_guest: BTreeMap::new(),
            clients: BTreeMap::new(),
            changes: Vec::new(),
            next_id: 0,
            max_flows,
            buffer: vec![0; MAX_UDP_PAYLOAD + 1],
        }
    }

    /// Adds forward number `index`, whose socket is bound and non-blocking.
    pub(crate) fn add_forward(
        &mut self,
        poller: &Poller,
        index: usize,
        socket: UdpSocket,
        guest: SocketAddrV4,
    ) -> io::Result<()> {
        udp_socket::report_local_addresses(&socket)?;
        poller.add(&socket, Token::UdpForward(index), Interest::Read)?;
        self.forwards.insert(index, UdpForward { socket, guest });
        Ok(())
    }

    pub(crate) fn remove_forward(&mut self, index: usize) {
        self.forwards.remove(&index);
    }

    /// Sends a guest's datagram to a client of a forward, or else to the translated address `server`.
    pub(crate) fn send_from_guest(
        &mut self,
        poller: &Poller,
        endpoints: (SocketAddrV4, SocketAddrV4),
        server: Option<SocketAddr>,
        payload: &[u8],
        now: Instant,
    ) -> io::Result<()> {
        let (guest, to) = endpoints;
        let find_client = |clients: &UdpClients| match *to.ip() == self.addresses.source {
            true => clients.client_at(to.port()),
            false => clients.client_with(FlowKey { proto: Proto::Udp, guest, remote: to }),
        };
        if let Some(clients) = self.clients.get_mut(guest.ip())
            && let Some(client) = find_client(clients)
            && let Some(forward) = self.forwards.get(&client.forward)
            && forward.guest == guest
        {
            clients.record_use(client, now);
            return udp_socket::send(&forward.socket, payload, client.peer);
        }
        let server = server.ok_or(io::ErrorKind::AddrNotAvailable)?;
        let id = match self.by_guest.get(&guest) {
            Some(&id) => id,
            None => self.create_mapping(poller, guest, now)?,
        };
        let outbound = self.outbound.get_mut(&id).ok_or(io::ErrorKind::NotFound)?;
        outbound.record_peer(server, now);
        outbound.socket.send_to(payload, server).map(drop)
    }

    /// Creates a host socket for a guest's port.
    fn create_mapping(&mut self, poller: &Poller, guest: SocketAddrV4, now: Instant) -> io::Result<u64> {
        if self.outbound.len() >= self.max_flows
            && let Some(oldest) = self.mapping_to_evict()
        {
            self.remove_mapping(oldest);
        }
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.set_nonblocking(true)?;
        let id = self.next_id;
        poller.add(&socket, Token::UdpFlow(id), Interest::Read)?;
        self.next_id += 1;
        self.by_guest.insert(guest, id);
        self.changes.push(FlowChange::Opened(FlowKey::udp_mapping(guest)));
        self.outbound.insert(id, OutboundMapping { guest, socket, last_used: now, peers: BTreeMap::new() });
        Ok(id)
    }

    /// Returns the least recently used mapping of the guest that has the most.
    fn mapping_to_evict(&self) -> Option<u64> {
        let mut counts = BTreeMap::<&Ipv4Addr, usize>::new();
        for guest in self.by_guest.keys() {
            *counts.entry(guest.ip()).or_default() += 1;
        }
        let (guest, _) = counts.into_iter().max_by_key(|(_, count)| *count)?;
        let own = self.outbound.iter().filter(|(_, mapping)| mapping.guest.ip() == guest);
        own.min_by_key(|(_, mapping)| mapping.last_used).map(|(id, _)| *id)
    }

    fn remove_mapping(&mut self, id: u64) {
        if let Some(outbound) = self.outbound.remove(&id) {
            self.by_guest.remove(&outbound.guest);
            self.changes.push(FlowChange::Closed(FlowKey::udp_mapping(outbound.guest)));
        }
    }

    pub(crate) fn keys_of(&self, guest: Ipv4Addr) -> Vec<FlowKey> {
        let mappings = self.by_guest.range(SocketAddrV4::new(guest, 0)..=SocketAddrV4::new(guest, u16::MAX));
        let clients = self.clients.get(&guest).into_iter().flat_map(UdpClients::keys);
        mappings.map(|(port, _)| FlowKey::udp_mapping(*port)).chain(clients).collect()
    }

    /// Forgets a mapping or a client that has moved to another gateway.
    pub(crate) fn handle_conflict(&mut self, key: FlowKey) {
        if key == FlowKey::udp_mapping(key.guest) {
            if let Some(&id) = self.by_guest.get(&key.guest) {
                self.remove_mapping(id);
            }
        } else if let Some(clients) = self.clients.get_mut(key.guest.ip()) {
            clients.remove_key(key);
            self.changes.append(&mut clients.changes);
        }
    }

    /// Delivers the datagrams received for mapping `id`. Returns the number dropped as too long.
    pub(crate) fn receive_outbound(
        &mut self,
        id: u64,
        now: Instant,
        mut deliver: impl FnMut(GuestDatagram<'_>),
    ) -> u64 {
        let Some(outbound) = self.outbound.get_mut(&id) else { return 0 };
        let guest = outbound.guest;
        let addresses = self.addresses;
        receive(&outbound.socket, &mut self.buffer, |sender, payload| {
            let is_recent = |last_used: &&mut Instant| now.saturating_duration_since(**last_used) < IDLE_TIMEOUT;
            let Some(last_used) = outbound.peers.get_mut(&sender.address).filter(is_recent) else { return };
            *last_used = now;
            outbound.last_used = now;
            let from = match sender.address {
                SocketAddr::V4(sender) if sender.ip().is_loopback() => {
                    SocketAddrV4::new(addresses.gateway, sender.port())
                }
                // A sender outside must not pass for another guest, or for the resolver.
                SocketAddr::V4(sender) if !addresses.subnet.contains(*sender.ip()) => sender,
                _ => return,
            };
            deliver(GuestDatagram { from, to: guest, payload });
        })
    }

    /// Like [`UdpFlows::receive_outbound`], for forward `index`. Also counts those of clients that get no port.
    pub(crate) fn receive_forward(
        &mut self,
        index: usize,
        addresses: &ClientAddresses,
        now: Instant,
        mut deliver: impl FnMut(GuestDatagram<'_>),
    ) -> u64 {
        let Some(forward) = self.forwards.get(&index) else { return 0 };
        let clients = self.clients.entry(*forward.guest.ip()).or_insert_with(UdpClients::new);
        let mut refused = 0;
        let too_long = receive(&forward.socket, &mut self.buffer, |peer, payload| {
            let shown = addresses.shown_to(*forward.guest.ip(), peer.address.ip());
            let own_source = shown.map(|ip| SocketAddrV4::new(ip, peer.address.port()));
            let key = own_source.map(|remote| FlowKey { proto: Proto::Udp, guest: forward.guest, remote });
            let Some(port) = clients.record_use(Client { forward: index, peer, key }, now) else {
                refused += 1;
                return;
            };
            let from = own_source.unwrap_or(SocketAddrV4::new(self.addresses.source, port));
            deliver(GuestDatagram { from, to: forward.guest, payload });
        });
        self.changes.append(&mut clients.changes);
        too_long + refused
    }

    /// Removes idle mappings.
    pub(crate) fn expire(&mut self, now: Instant) {
        let idle = |last_used: Instant| now.saturating_duration_since(last_used) >= IDLE_TIMEOUT;
        let outbound: Vec<u64> = self.outbound.iter().filter(|(_, o)| idle(o.last_used)).map(|(&id, _)| id).collect();
        for id in outbound {
            self.remove_mapping(id);
        }
        for clients in self.clients.values_mut() {
            clients.expire(IDLE_TIMEOUT, now);
            self.changes.append(&mut clients.changes);
        }
        let has_forward = |guest: &Ipv4Addr| self.forwards.values().any(|forward| forward.guest.ip() == guest);
        self.clients.retain(|guest, clients| !clients.is_empty() || has_forward(guest));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.outbound.is_empty() && self.clients.values().all(UdpClients::is_empty)
    }
}

/// Reads one batch of datagrams. Returns the number that were too long for IPv4.
fn receive(socket: &UdpSocket, buffer: &mut [u8], mut on_datagram: impl FnMut(Peer, &[u8])) -> u64 {
    let mut too_long = 0;
    let mut received_bytes = 0;
    for _ in 0..MAX_BATCH_DATAGRAMS {
        match udp_socket::receive(socket, buffer) {
            Ok((n, _)) if n > MAX_UDP_PAYLOAD => too_long += 1,
            Ok((n, sender)) => {
                on_datagram(sender, &buffer[..n]);
                received_bytes += n;
                if received_bytes >= MAX_BATCH_BYTES {
                    break;
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            // Reading clears a pending error, such as an ICMP error for an earlier datagram.
            Err(_) => {}
        }
    }
    too_long
}

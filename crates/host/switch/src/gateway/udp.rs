//! UDP NAT, DNS forwarding and UDP port forwards.
//!
//! Each guest port gets one host socket for all destinations (endpoint-independent mapping, RFC 4787, REQ-1)
//! and another for the resolver. Each client of a forward gets a gateway port, which routes the guest's
//! replies back.
//!
//! The number of mappings is bounded, with LRU eviction, and idle mappings expire after [`IDLE_TIMEOUT`].
//! This module sees only complete datagrams (see `fragments`).

use crate::gateway::packet::MAX_UDP_PAYLOAD;
use crate::poller::{Interest, Poller, Token};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::time::{Duration, Instant};

/// RFC 4787, REQ-5, requires at least two minutes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Start of the dynamic port range (RFC 6335), used for clients of forwards.
const FIRST_PORT: u16 = 49_152;
/// Datagrams read from one socket per event loop iteration.
const MAX_BATCH_DATAGRAMS: usize = 64;
/// Reading from a socket stops for this iteration once it reaches this many bytes.
const MAX_BATCH_BYTES: usize = 256 * 1024;

/// The NAT mapping of a guest's port.
#[derive(Debug)]
struct OutboundMapping {
    key: (SocketAddrV4, bool),
    socket: UdpSocket,
    last_used: Instant,
}

/// A client of a forward.
#[derive(Clone, Copy, Debug)]
struct InboundMapping {
    forward: usize,
    client: SocketAddr,
    last_used: Instant,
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
    /// The source address of forwarded datagrams.
    pub(crate) source: Ipv4Addr,
    pub(crate) dns: Option<Ipv4Addr>,
}

/// All UDP mappings.
#[derive(Debug)]
pub(crate) struct UdpFlows {
    addresses: VirtualAddresses,
    forwards: Vec<(usize, UdpForward)>,
    outbound: BTreeMap<u64, OutboundMapping>,
    by_guest: BTreeMap<(SocketAddrV4, bool), u64>,
    inbound: BTreeMap<u16, InboundMapping>,
    by_client: BTreeMap<(usize, SocketAddr), u16>,
    next_id: u64,
    next_port: u16,
    max_flows: usize,
    /// One byte larger than the maximum IPv4 payload, to detect truncated IPv6 datagrams.
    buffer: Vec<u8>,
}

impl UdpFlows {
    pub(crate) fn new(addresses: VirtualAddresses, max_flows: usize) -> Self {
        Self {
            addresses,
            forwards: Vec::new(),
            outbound: BTreeMap::new(),
            by_guest: BTreeMap::new(),
            inbound: BTreeMap::new(),
            by_client: BTreeMap::new(),
            next_id: 0,
            next_port: FIRST_PORT,
            // Each client of a forward needs its own port.
            max_flows: max_flows.clamp(1, usize::from(u16::MAX - FIRST_PORT)),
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
        poller.add(&socket, Token::UdpForward(index), Interest::Read)?;
        self.forwards.push((index, UdpForward { socket, guest }));
        Ok(())
    }

    pub(crate) fn remove_forward(&mut self, index: usize) {
        self.forwards.retain(|(other, _)| *other != index);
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
        if *to.ip() == self.addresses.source
            && let Some(inbound) = self.inbound.get_mut(&to.port())
            && let Some((_, forward)) = self.forwards.iter().find(|(index, _)| *index == inbound.forward)
            && forward.guest == guest
        {
            inbound.last_used = now;
            return forward.socket.send_to(payload, inbound.client).map(drop);
        }
        let server = server.ok_or(io::ErrorKind::AddrNotAvailable)?;
        let to_resolver = self.addresses.dns == Some(*to.ip());
        let id = match self.by_guest.get(&(guest, to_resolver)) {
            Some(&id) => id,
            None => self.create_mapping(poller, (guest, to_resolver), server, now)?,
        };
        let outbound = self.outbound.get_mut(&id).ok_or(io::ErrorKind::NotFound)?;
        outbound.last_used = now;
        if to_resolver { outbound.socket.send(payload) } else { outbound.socket.send_to(payload, server) }.map(drop)
    }

    /// Creates a host socket for a guest's port.
    fn create_mapping(
        &mut self,
        poller: &Poller,
        key: (SocketAddrV4, bool),
        server: SocketAddr,
        now: Instant,
    ) -> io::Result<u64> {
        if self.outbound.len() >= self.max_flows
            && let Some(oldest) = self.outbound.iter().min_by_key(|(_, o)| o.last_used).map(|(&id, _)| id)
        {
            self.remove_mapping(oldest);
        }
        let wildcard: IpAddr =
            if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind((wildcard, 0))?;
        socket.set_nonblocking(true)?;
        if key.1 {
            socket.connect(server)?;
        }
        let id = self.next_id;
        poller.add(&socket, Token::UdpFlow(id), Interest::Read)?;
        self.next_id += 1;
        self.by_guest.insert(key, id);
        self.outbound.insert(id, OutboundMapping { key, socket, last_used: now });
        Ok(id)
    }

    fn remove_mapping(&mut self, id: u64) {
        if let Some(outbound) = self.outbound.remove(&id) {
            self.by_guest.remove(&outbound.key);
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
        let (guest, from_resolver) = outbound.key;
        let addresses = self.addresses;
        receive(&outbound.socket, &mut self.buffer, |sender, payload| {
            outbound.last_used = now;
            let from = match (from_resolver, addresses.dns, sender) {
                (true, Some(dns), _) => SocketAddrV4::new(dns, 53),
                (false, _, SocketAddr::V4(sender)) if sender.ip().is_loopback() => {
                    SocketAddrV4::new(addresses.gateway, sender.port())
                }
                (false, _, SocketAddr::V4(sender)) => sender,
                _ => return,
            };
            deliver(GuestDatagram { from, to: guest, payload });
        })
    }

    /// Like [`UdpFlows::receive_outbound`], for forward `index`.
    pub(crate) fn receive_forward(
        &mut self,
        index: usize,
        now: Instant,
        mut deliver: impl FnMut(GuestDatagram<'_>),
    ) -> u64 {
        let Some(position) = self.forwards.iter().position(|(i, _)| *i == index) else { return 0 };
        let (_, forward) = self.forwards.remove(position);
        let mut buffer = std::mem::take(&mut self.buffer);
        let too_long = receive(&forward.socket, &mut buffer, |client, payload| {
            let port = self.port_for(index, client, now);
            let from = SocketAddrV4::new(self.addresses.source, port);
            deliver(GuestDatagram { from, to: forward.guest, payload });
        });
        self.buffer = buffer;
        self.forwards.insert(position, (index, forward));
        too_long
    }

    fn port_for(&mut self, forward: usize, client: SocketAddr, now: Instant) -> u16 {
        if let Some(&port) = self.by_client.get(&(forward, client)) {
            if let Some(inbound) = self.inbound.get_mut(&port) {
                inbound.last_used = now;
            }
            return port;
        }
        if self.inbound.len() >= self.max_flows
            && let Some(oldest) = self.inbound.iter().min_by_key(|(_, i)| i.last_used).map(|(&port, _)| port)
        {
            self.remove_client(oldest);
        }
        let port = loop {
            let port = self.next_port;
            self.next_port = port.checked_add(1).unwrap_or(FIRST_PORT);
            // Terminates because there are fewer mappings than ports.
            if !self.inbound.contains_key(&port) {
                break port;
            }
        };
        self.inbound.insert(port, InboundMapping { forward, client, last_used: now });
        self.by_client.insert((forward, client), port);
        port
    }

    fn remove_client(&mut self, port: u16) {
        if let Some(inbound) = self.inbound.remove(&port) {
            self.by_client.remove(&(inbound.forward, inbound.client));
        }
    }

    /// Removes idle mappings.
    pub(crate) fn expire(&mut self, now: Instant) {
        let idle = |last_used: Instant| now.saturating_duration_since(last_used) >= IDLE_TIMEOUT;
        let outbound: Vec<u64> = self.outbound.iter().filter(|(_, o)| idle(o.last_used)).map(|(&id, _)| id).collect();
        for id in outbound {
            self.remove_mapping(id);
        }
        let inbound: Vec<u16> = self.inbound.iter().filter(|(_, i)| idle(i.last_used)).map(|(&port, _)| port).collect();
        for port in inbound {
            self.remove_client(port);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.outbound.is_empty() && self.inbound.is_empty()
    }
}

/// Reads one batch of datagrams. Returns the number that were too long for IPv4.
fn receive(socket: &UdpSocket, buffer: &mut [u8], mut on_datagram: impl FnMut(SocketAddr, &[u8])) -> u64 {
    let mut too_long = 0;
    let mut received_bytes = 0;
    for _ in 0..MAX_BATCH_DATAGRAMS {
        match socket.recv_from(buffer) {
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

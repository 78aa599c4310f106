//! The destinations outside its own network that a guest may reach.
//!
//! Invariant: unless a rule allows it, a guest reaches no server of the store, no address of a host except on a published
//! port, and no link-local address (RFC 3927, RFC 4291), where clouds serve credentials.
//!
//! A gateway checks each connection and datagram. A NIC on a TAP device has a [`FrameFilter`].

use crate::config::{Proto, Subnet};
use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

/// The metadata services that are not link-local: Alibaba Cloud's, Azure's and, for IPv6, Amazon's.
const METADATA_SERVICES: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
];
/// How many UDP clients on restricted addresses a [`FrameFilter`] remembers.
const MAX_UDP_CLIENTS: usize = 1024;
const ICMP: u8 = 1;
const TCP: u8 = 6;
const UDP: u8 = 17;
const ICMPV6: u8 = 58;
const TCP_SYN: u8 = 0x02;
const TCP_ACK: u8 = 0x10;

/// Allows a guest to reach destinations that are otherwise restricted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EgressRule {
    /// `None` stands for every address of every host.
    pub network: Option<Subnet>,
    /// `None` stands for every port except the store's.
    pub port: Option<u16>,
}

/// The IPv4 or IPv6 addresses whose first `prefix` bits are those of `address`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IpNetwork {
    pub address: IpAddr,
    pub prefix: u8,
}

impl IpNetwork {
    fn contains(self, ip: IpAddr) -> bool {
        let equal_bits = match (self.address, ip) {
            (IpAddr::V4(own), IpAddr::V4(ip)) => (own.to_bits() ^ ip.to_bits()).leading_zeros(),
            (IpAddr::V6(own), IpAddr::V6(ip)) => (own.to_bits() ^ ip.to_bits()).leading_zeros(),
            _ => return false,
        };
        equal_bits >= u32::from(self.prefix)
    }
}

/// What a host knows about the addresses of its cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClusterAddresses {
    /// Every address of every host.
    pub hosts: BTreeSet<IpAddr>,
    /// The networks that a local route makes a host's own. They count like `hosts`.
    pub host_networks: Vec<IpNetwork>,
    /// The addresses of the other hosts that are up.
    pub neighbors: BTreeSet<IpAddr>,
    pub store: BTreeSet<SocketAddr>,
    /// The published ports. An unspecified address stands for every address of a host.
    pub published: Vec<(Proto, SocketAddr)>,
}

impl ClusterAddresses {
    fn is_host(&self, ip: IpAddr) -> bool {
        self.hosts.contains(&ip) || self.host_networks.iter().any(|network| network.contains(ip))
    }

    fn is_restricted(&self, ip: IpAddr) -> bool {
        let is_link_local = match ip {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        is_link_local || METADATA_SERVICES.contains(&ip) || self.is_host(ip)
    }

    /// Returns whether a guest with `rules` may open a connection, or send a datagram, to `to`.
    #[must_use]
    pub fn allows(&self, rules: &[EgressRule], proto: Proto, to: SocketAddr) -> bool {
        let is_host = self.is_host(to.ip());
        let has_address = |rule: &&EgressRule| match (rule.network, to.ip()) {
            (None, _) => is_host,
            (Some(network), IpAddr::V4(ip)) => network.contains(ip),
            (Some(_), IpAddr::V6(_)) => false,
        };
        let mut ports = rules.iter().filter(has_address).map(|rule| rule.port);
        if self.store.contains(&to) {
            return ports.any(|port| port == Some(to.port()));
        }
        let is_published = |(own_proto, published): &(Proto, SocketAddr)| {
            *own_proto == proto
                && published.port() == to.port()
                && (published.ip().is_unspecified() || published.ip() == to.ip())
        };
        !self.is_restricted(to.ip())
            || (is_host && self.published.iter().any(is_published))
            || ports.any(|port| port.is_none_or(|port| port == to.port()))
    }
}

/// [`ClusterAddresses`] that another thread keeps up to date. All clones refer to the same value.
#[derive(Clone, Debug, Default)]
pub struct SharedAddresses(Arc<RwLock<ClusterAddresses>>);

impl SharedAddresses {
    /// Returns the current value.
    pub fn read(&self) -> RwLockReadGuard<'_, ClusterAddresses> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the value.
    pub fn set(&self, addresses: ClusterAddresses) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = addresses;
    }

    /// Returns whether another clone exists.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

/// Returns the EtherType of a frame, and its payload.
fn split_frame(frame: &[u8]) -> Option<(&[u8; 2], &[u8])> {
    let mut rest = frame.get(12..)?;
    // Linux treats VLAN 0 as untagged.
    while let [0x81, 0x00, ..] | [0x88, 0xa8, ..] = rest {
        rest = rest.get(4..)?;
    }
    rest.split_first_chunk()
}

/// Returns the source address of an IPv4 packet, or the sender's address in an ARP packet (RFC 826).
fn ipv4_source(frame: &[u8]) -> Option<Ipv4Addr> {
    let address = match split_frame(frame)? {
        ([0x08, 0x00], ip) => ip.get(12..)?,
        ([0x08, 0x06], arp) => arp.get(14..)?,
        _ => return None,
    };
    Some(Ipv4Addr::from(*address.first_chunk::<4>()?))
}

/// The IP packet in a frame.
struct IpPacket<'a> {
    source: IpAddr,
    destination: IpAddr,
    protocol: u8,
    /// In units of 8 bytes. An IPv6 fragment has the protocol of its extension header instead.
    fragment_offset: u16,
    payload: &'a [u8],
}

impl<'a> IpPacket<'a> {
    /// Returns `None` for other protocols, and for a packet that is too short for its header.
    fn parse(frame: &'a [u8]) -> Option<Self> {
        let (ethertype, ip) = split_frame(frame)?;
        match ethertype {
            [0x08, 0x00] => Some(Self {
                source: IpAddr::from(*ip.get(12..)?.first_chunk::<4>()?),
                destination: IpAddr::from(*ip.get(16..)?.first_chunk::<4>()?),
                protocol: ip[9],
                fragment_offset: u16::from_be_bytes([ip[6], ip[7]]) & 0x1fff,
                // Bytes after the packet's length are padding, which the receiver does not take for a header.
                payload: match usize::from(u16::from_be_bytes([ip[2], ip[3]])) {
                    0 => ip.get(4 * usize::from(ip[0] & 15)..),
                    length => ip.get(4 * usize::from(ip[0] & 15)..length.min(ip.len())),
                }
                .unwrap_or_default(),
            }),
            [0x86, 0xdd] => Some(Self {
                source: IpAddr::from(*ip.get(8..)?.first_chunk::<16>()?),
                destination: IpAddr::from(*ip.get(24..)?.first_chunk::<16>()?),
                protocol: ip[6],
                fragment_offset: 0,
                payload: &ip[40..],
            }),
            _ => None,
        }
    }

    /// Returns the source port and the destination port.
    fn ports(&self) -> Option<(u16, u16)> {
        let [a, b, c, d] = *self.payload.first_chunk()?;
        Some((u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d])))
    }
}

/// Applies the rules to the frames of one guest, which can still respond to clients on restricted addresses.
///
/// For TCP it drops only the opening SYN, and so has no state that a failover could lose.
#[derive(Debug)]
pub struct FrameFilter {
    addresses: SharedAddresses,
    rules: Vec<EgressRule>,
    source: Option<Ipv4Addr>,
    /// The restricted senders of recent datagrams, each with the guest's port, oldest first.
    udp_clients: VecDeque<(SocketAddr, u16)>,
}

impl FrameFilter {
    /// Creates the filter of a guest with `rules`.
    #[must_use]
    pub fn new(addresses: SharedAddresses, rules: Vec<EgressRule>) -> Self {
        Self { addresses, rules, source: None, udp_clients: VecDeque::new() }
    }

    /// Lets the guest send IPv4 and ARP packets only from `address`, and from 0.0.0.0, as DHCP and ARP probes do.
    pub fn restrict_source(&mut self, address: Ipv4Addr) {
        self.source = Some(address);
    }

    /// Processes a frame for the guest.
    pub fn handle_inbound(&mut self, frame: &[u8]) {
        if let Some(packet @ IpPacket { protocol: UDP, fragment_offset: 0, .. }) = IpPacket::parse(frame)
            && let Some((from, to)) = packet.ports()
            && self.addresses.read().is_restricted(packet.source)
        {
            let client = (SocketAddr::new(packet.source, from), to);
            if self.udp_clients.contains(&client) {
                return;
            }
            if self.udp_clients.len() == MAX_UDP_CLIENTS {
                self.udp_clients.pop_front();
            }
            self.udp_clients.push_back(client);
        }
    }

    /// Returns whether the guest may send `frame`.
    #[must_use]
    pub fn allows(&self, frame: &[u8]) -> bool {
        if let Some(own) = self.source
            && ipv4_source(frame).is_some_and(|source| source != own && !source.is_unspecified())
        {
            return false;
        }
        let Some(packet) = IpPacket::parse(frame) else { return true };
        let addresses = self.addresses.read();
        let is_store = addresses.store.iter().any(|server| server.ip() == packet.destination);
        if !is_store && !addresses.is_restricted(packet.destination) {
            return true;
        }
        let to = |port| SocketAddr::new(packet.destination, port);
        match (packet.protocol, packet.fragment_offset, packet.ports()) {
            (ICMP | ICMPV6, ..) => true,
            // The first fragment decides. One with offset 1 could replace the flags of TCP (RFC 1858, 3.2).
            (TCP, 2.., _) | (UDP, 1.., _) => true,
            (TCP, 0, Some((_, port))) => packet.payload.get(13).is_some_and(|flags| {
                flags & (TCP_SYN | TCP_ACK) != TCP_SYN || addresses.allows(&self.rules, Proto::Tcp, to(port))
            }),
            (UDP, 0, Some((own, port))) => {
                self.udp_clients.contains(&(to(port), own)) || addresses.allows(&self.rules, Proto::Udp, to(port))
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: [u8; 4] = [192, 0, 2, 1];
    const GUEST: [u8; 4] = [192, 0, 2, 50];

    fn addresses() -> ClusterAddresses {
        ClusterAddresses {
            hosts: [HOST.into()].into(),
            host_networks: vec![IpNetwork { address: [203, 0, 113, 0].into(), prefix: 25 }],
            store: ["192.0.2.1:2379", "192.0.2.9:2379"].map(|text| text.parse().unwrap()).into(),
            published: ["0.0.0.0:80", "127.0.0.1:81"].map(|text| (Proto::Tcp, text.parse().unwrap())).into(),
            ..ClusterAddresses::default()
        }
    }

    fn frame(protocol: u8, from: ([u8; 4], u16), to: ([u8; 4], u16), flags: u8) -> Vec<u8> {
        let header = [8, 0, 0x45, 0, 0, 40, 0, 0, 0, 0, 64, protocol, 0, 0];
        let ports = [from.1.to_be_bytes(), to.1.to_be_bytes()].concat();
        [&[2; 12][..], &header, &from.0, &to.0, &ports, &[0; 9], &[flags], &[0; 6]].concat()
    }

    #[test]
    fn restricted_destinations_need_a_rule() {
        let any_host = EgressRule { network: None, port: None };
        let everything = EgressRule { network: Some("0.0.0.0/0".parse().unwrap()), port: None };
        let store = EgressRule { port: Some(2379), ..everything };
        for (to, expected) in [
            ("198.51.100.1:22", [true, true, true, true]),
            ("192.0.2.9:22", [true, true, true, true]),
            ("192.0.2.1:80", [true, true, true, true]),
            ("192.0.2.1:81", [false, true, true, false]),
            ("203.0.113.127:22", [false, true, true, false]),
            ("203.0.113.128:22", [true, true, true, true]),
            ("169.254.169.254:80", [false, false, true, false]),
            ("192.0.2.1:2379", [false, false, false, true]),
            ("192.0.2.9:2379", [false, false, false, true]),
            ("[fe80::1]:22", [false, false, false, false]),
        ] {
            let allows = |rules: &[EgressRule]| addresses().allows(rules, Proto::Tcp, to.parse().unwrap());
            assert_eq!([&[][..], &[any_host], &[everything], &[store]].map(allows), expected, "{to}");
        }
        assert!(!addresses().allows(&[], Proto::Udp, "192.0.2.1:80".parse().unwrap()));
    }

    #[test]
    fn filter_passes_responses_and_no_disguised_request() {
        let shared = SharedAddresses::default();
        shared.set(addresses());
        let mut filter = FrameFilter::new(shared, Vec::new());
        let syn = frame(TCP, (GUEST, 1), (HOST, 22), TCP_SYN);
        assert!(!filter.allows(&syn) && filter.allows(&frame(TCP, (GUEST, 1), (HOST, 22), TCP_SYN | TCP_ACK)));
        assert!(!filter.allows(&[&syn[..12], &[0x81, 0, 0, 0], &syn[12..]].concat()), "a VLAN tag");
        let mut fragment = frame(TCP, (GUEST, 1), (HOST, 22), TCP_ACK);
        fragment[17] = 28;
        assert!(!filter.allows(&fragment), "the flags are in the padding");
        fragment[21] = 1;
        assert!(!filter.allows(&fragment), "the fragment replaces the flags");
        assert!((34..syn.len()).all(|length| !filter.allows(&syn[..length])));

        let response = frame(UDP, (GUEST, 53), (HOST, 4000), 0);
        assert!(!filter.allows(&response));
        filter.handle_inbound(&frame(UDP, (HOST, 4000), (GUEST, 53), 0));
        assert!(filter.allows(&response) && !filter.allows(&frame(UDP, (GUEST, 53), (HOST, 4001), 0)));
    }

    #[test]
    fn filter_drops_frames_with_a_foreign_source() {
        let mut filter = FrameFilter::new(SharedAddresses::default(), Vec::new());
        filter.restrict_source(GUEST.into());
        for (source, expected) in [(GUEST, true), ([0; 4], true), ([192, 0, 2, 51], false)] {
            let datagram = frame(UDP, (source, 1), ([198, 51, 100, 1], 53), 0);
            let tagged = [&datagram[..12], &[0x81, 0, 0, 0], &datagram[12..]].concat();
            let arp = [&[2; 12][..], &[8, 6, 0, 1, 8, 0, 6, 4, 0, 2], &[2; 6], &source, &[2; 6], &HOST].concat();
            assert_eq!([datagram, tagged, arp].map(|frame| filter.allows(&frame)), [expected; 3], "{source:?}");
        }
    }
}

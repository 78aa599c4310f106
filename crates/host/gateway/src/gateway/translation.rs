//! Lets a guest with one NIC and a floating address also use the cluster network. A replica runs this at the NIC: it
//! replaces the guest's address by the workload's cluster address in the frames for that network, and back.
//!
//! The translation has no state, so a failover loses none. Source: RFC 3022, 2.1 (basic NAT); RFC 1624 (checksums).

use super::mac_of;
use super::packet::{self, ParsedFrame};
use super::static_lease::StaticLease;
use crate::config::{MacAddr, Subnet};
use std::net::Ipv4Addr;

/// Offsets in an Ethernet frame with an IPv4 packet (RFC 791, 3.1).
const IP_HEADER: usize = 14;
const FRAGMENT_OFFSET: usize = IP_HEADER + 6;
const PROTOCOL: usize = IP_HEADER + 9;
const HEADER_CHECKSUM: usize = IP_HEADER + 10;
const SOURCE: usize = IP_HEADER + 12;
const DESTINATION: usize = IP_HEADER + 16;
const TCP: u8 = 6;
const UDP: u8 = 17;

/// The addresses of one guest on both networks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Translation {
    guest: (MacAddr, Ipv4Addr),
    cluster_address: Ipv4Addr,
    cluster_subnet: Subnet,
    /// The MAC address of the cluster network's router.
    router_mac: MacAddr,
    /// The address at which the guest finds that router, if its own network has none.
    router_alias: Option<Ipv4Addr>,
}

impl Translation {
    /// Creates the translation for a guest with `mac`, and changes its lease `own` to use the resolver of `cluster`. If
    /// `own` has no router, it gets the one of `cluster`, under the first address of its network, which no host has.
    pub fn new(own: &mut StaticLease, cluster: &StaticLease, mac: MacAddr) -> Self {
        let subnet = |lease: &StaticLease| {
            let subnet = Subnet { network: lease.address, prefix: lease.prefix };
            Subnet { network: lease.address & subnet.mask(), ..subnet }
        };
        let router_alias = own.router.is_none().then_some(subnet(own).network);
        own.router = own.router.or(router_alias);
        own.dns = cluster.dns.clone();
        let router_mac = mac_of(cluster.router.unwrap_or(Ipv4Addr::UNSPECIFIED));
        let guest = (mac, own.address);
        let cluster_address = cluster.address;
        Self { guest, cluster_address, cluster_subnet: subnet(cluster), router_mac, router_alias }
    }

    /// Returns whether the guest's `frame` is for the cluster network.
    #[must_use]
    pub fn carries(&self, frame: &[u8]) -> bool {
        match packet::ipv4_addresses(frame) {
            Some((_, destination)) => self.cluster_subnet.contains(destination) || frame.starts_with(&self.router_mac),
            None => {
                matches!(packet::parse(frame), Some(ParsedFrame::Arp(arp)) if Some(arp.target) == self.router_alias)
            }
        }
    }

    /// Returns whether the source address of `frame` is on the cluster network.
    #[must_use]
    pub fn has_cluster_source(&self, frame: &[u8]) -> bool {
        packet::ipv4_addresses(frame).is_some_and(|(source, _)| self.cluster_subnet.contains(source))
    }

    /// Translates a frame from the guest, and returns whether to send it. Passes a response for the guest to `deliver`.
    pub fn outbound(&self, frame: &mut [u8], deliver: impl FnOnce(Vec<u8>)) -> bool {
        if packet::ipv4_addresses(frame).is_some_and(|(source, _)| source == self.guest.1) {
            frame[..6].copy_from_slice(&self.router_mac);
            return replace_address(frame, SOURCE, self.cluster_address).is_some();
        }
        match packet::parse(frame) {
            Some(ParsedFrame::Arp(arp)) => {
                if arp.is_request {
                    deliver(packet::arp_reply((self.router_mac, arp.target), self.guest));
                }
                false
            }
            // The replica's announcement after a takeover has no address.
            _ => packet::ipv4_addresses(frame).is_none(),
        }
    }

    /// Translates a frame from the cluster network, and returns whether the guest gets it. Passes a response for that
    /// network to `send`.
    pub fn inbound(&self, frame: &mut [u8], send: impl FnOnce(Vec<u8>)) -> bool {
        if packet::ipv4_addresses(frame).is_some_and(|(_, destination)| destination == self.cluster_address) {
            return replace_address(frame, DESTINATION, self.guest.1).is_some();
        }
        if let Some(ParsedFrame::Arp(arp)) = packet::parse(frame)
            && arp.is_request
            && arp.target == self.cluster_address
        {
            send(packet::arp_reply((self.guest.0, self.cluster_address), (arp.sender_mac, arp.sender)));
        }
        false
    }
}

/// Replaces the address at `offset`, and updates the checksums that cover it. Returns `None` for a truncated packet.
fn replace_address(frame: &mut [u8], offset: usize, new: Ipv4Addr) -> Option<()> {
    let old = std::mem::replace(frame.get_mut(offset..)?.first_chunk_mut::<4>()?, new.octets());
    let words = |[a, b, c, d]: [u8; 4]| [u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d])];
    let update = |checksum: [u8; 2]| {
        let terms =
            [!u16::from_be_bytes(checksum)].into_iter().chain(words(old).map(|word| !word)).chain(words(new.octets()));
        let add = |sum: u16, term| sum.checked_add(term).unwrap_or_else(|| sum.wrapping_add(term) + 1);
        (!terms.fold(0, add)).to_be_bytes()
    };
    let checksum = frame.get_mut(HEADER_CHECKSUM..)?.first_chunk_mut()?;
    *checksum = update(*checksum);
    let is_first_fragment = u16::from_be_bytes(*frame.get(FRAGMENT_OFFSET..)?.first_chunk()?) & 0x1fff == 0;
    let payload = IP_HEADER + 4 * usize::from(frame[IP_HEADER] & 15);
    let protocol = frame[PROTOCOL];
    let checksum = match protocol {
        TCP if is_first_fragment => frame.get_mut(payload + 16..)?.first_chunk_mut()?,
        UDP if is_first_fragment => frame.get_mut(payload + 6..)?.first_chunk_mut()?,
        _ => return Some(()),
    };
    // In UDP, zero means that there is no checksum (RFC 768).
    *checksum = match (protocol, *checksum, update(*checksum)) {
        (UDP, [0, 0], _) => [0, 0],
        (UDP, _, [0, 0]) => [0xff, 0xff],
        (.., updated) => updated,
    };
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::stack::Queues;
    use std::net::SocketAddrV4;

    const GUEST: MacAddr = [2, 0, 0, 0, 0, 1];
    const FLOATING: Ipv4Addr = Ipv4Addr::new(192, 168, 255, 50);
    const MEMBER: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 15);
    const PEER: Ipv4Addr = Ipv4Addr::new(10, 0, 3, 16);

    fn datagram(macs: (MacAddr, MacAddr), from: Ipv4Addr, to: Ipv4Addr, port: u16) -> Vec<u8> {
        let mut queues = Queues::default();
        packet::emit_udp(&mut queues, macs, SocketAddrV4::new(from, port), SocketAddrV4::new(to, 53), b"payload");
        queues.next_outbound().unwrap()
    }

    #[test]
    fn translated_frame_equals_one_that_was_built_with_the_other_address() {
        let lease =
            |address, prefix, router| StaticLease { address, prefix, router, dns: Vec::new(), in_cluster: false };
        let router = Ipv4Addr::new(10, 0, 2, 2);
        let translation = Translation::new(&mut lease(FLOATING, 24, None), &lease(MEMBER, 23, Some(router)), GUEST);
        let [out, back] = [(mac_of(router), GUEST), (GUEST, mac_of(router))];
        assert!(!translation.carries(&datagram(([4; 6], GUEST), FLOATING, Ipv4Addr::new(192, 168, 255, 1), 1)));
        // The ports produce every value of the checksum.
        for port in 1..=u16::MAX {
            let mut frame = datagram(([4; 6], GUEST), FLOATING, PEER, port);
            assert!(translation.carries(&frame) && translation.outbound(&mut frame, drop));
            assert_eq!(frame, datagram(out, MEMBER, PEER, port));
            let mut frame = datagram(back, PEER, MEMBER, port);
            assert!(translation.inbound(&mut frame, drop));
            assert_eq!(frame, datagram(back, PEER, FLOATING, port));
        }
        let frame = datagram(out, FLOATING, PEER, 1);
        assert!((34..42).all(|length| !translation.outbound(&mut frame[..length].to_vec(), drop)));
    }
}

//! IPv4 anti-spoofing: tracks which guest owns each address. The caller supplies the time.
//!
//! An address belongs to a MAC and a MAC to a port (`fabric`), so addresses follow the MAC in a failover. A
//! MAC acquires an address by DHCP lease, by reservation or by first use, and keeps it until its port
//! disconnects. No guest can use the gateway's addresses.
//!
//! A port has at most [`MAX_ADDRESSES_PER_PORT`] addresses, with LRU eviction.
//!
//! IPv6, including neighbour discovery, is not inspected.

use crate::config::{Config, MacAddr, Subnet};
use crate::fabric::{Fabric, PortId, frame_addresses};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Instant;

pub(crate) const MAX_ADDRESSES_PER_PORT: usize = 32;
const MAX_OWNERS: usize = 256 * MAX_ADDRESSES_PER_PORT;
/// The UDP port of DHCP servers.
const DHCP_SERVER_PORT: u16 = 67;
const ETHERTYPE_IPV4: [u8; 2] = [0x08, 0x00];
const ETHERTYPE_ARP: [u8; 2] = [0x08, 0x06];
/// VLAN tags (IEEE 802.1Q). Linux treats VLAN 0 as untagged.
const ETHERTYPE_TAGS: [[u8; 2]; 2] = [[0x81, 0x00], [0x88, 0xa8]];

#[derive(Clone, Copy, Debug)]
struct Owner {
    mac: MacAddr,
    last_seen: Instant,
}

/// The owners of all addresses.
#[derive(Debug)]
pub(crate) struct AddressOwners {
    subnet: Subnet,
    /// The gateway and resolver addresses.
    gateway_addresses: [Option<Ipv4Addr>; 2],
    /// If the gateway serves DHCP, guests must not.
    has_dhcp: bool,
    reserved: BTreeMap<Ipv4Addr, MacAddr>,
    table: BTreeMap<Ipv4Addr, Owner>,
}

/// The sender's identity as stated in a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Sender {
    address: Ipv4Addr,
    /// The sender hardware address of an ARP packet.
    arp_mac: Option<MacAddr>,
    /// Whether the packet comes from the DHCP server port.
    serves_dhcp: bool,
}

/// Extracts the sender from an ARP or IPv4 frame, skipping VLAN tags.
fn sender(frame: &[u8]) -> Option<Sender> {
    let mut rest = frame.get(12..)?;
    loop {
        let (ethertype, payload) = rest.split_first_chunk::<2>()?;
        if ETHERTYPE_TAGS.contains(ethertype) {
            rest = payload.get(2..)?;
            continue;
        }
        let ip = |at: usize| Some(Ipv4Addr::from(*payload.get(at..)?.first_chunk::<4>()?));
        return match *ethertype {
            ETHERTYPE_ARP => {
                let at = Some(*payload.get(8..)?.first_chunk::<6>()?);
                Some(Sender { address: ip(14)?, arp_mac: at, serves_dhcp: false })
            }
            ETHERTYPE_IPV4 => Some(Sender { address: ip(12)?, arp_mac: None, serves_dhcp: serves_dhcp(payload) }),
            _ => None,
        };
    }
}

/// Returns whether an IPv4 packet is UDP from the DHCP server port. Checking the first fragment suffices: it
/// has at least 8 bytes, and receivers must not let an overlap rewrite them (RFC 5722, 3).
fn serves_dhcp(packet: &[u8]) -> bool {
    let header = packet.first().map_or(0, |first| usize::from(first & 15) * 4);
    let is_first_fragment = packet.get(6..8).is_some_and(|word| word[0] & 0x1f == 0 && word[1] == 0);
    is_first_fragment
        && packet.get(9) == Some(&17)
        && packet.get(header..header + 2) == Some(&DHCP_SERVER_PORT.to_be_bytes()[..])
}

impl AddressOwners {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            subnet: config.subnet,
            gateway_addresses: [Some(config.gateway), config.dns],
            has_dhcp: config.dhcp_first.is_some(),
            reserved: config.reservations.iter().map(|&(mac, address)| (address, mac)).collect(),
            table: BTreeMap::new(),
        }
    }

    /// Checks the sender of a frame whose source MAC is already verified. The error names the impersonated
    /// party.
    pub(crate) fn check_sender(
        &mut self,
        fabric: &Fabric,
        from: PortId,
        frame: &[u8],
        now: Instant,
    ) -> Result<(), &'static str> {
        let (Some((_, source)), Some(sender)) = (frame_addresses(frame), sender(frame)) else { return Ok(()) };
        let Sender { address, arp_mac, serves_dhcp } = sender;
        if arp_mac.is_some_and(|stated_mac| stated_mac != source) {
            return Err("another MAC");
        }
        if serves_dhcp && self.has_dhcp {
            return Err("the DHCP server");
        }
        if self.gateway_addresses.contains(&Some(address)) {
            return Err("the gateway");
        }
        if address.is_unspecified() {
            return Ok(());
        }
        if self.reserved.get(&address).is_some_and(|&mac| mac != source) {
            return Err("the owner of a reserved address");
        }
        match self.table.get_mut(&address) {
            Some(owner) if owner.mac == source => owner.last_seen = now,
            Some(owner) if fabric.is_on_other_port(owner.mac, from, now) => return Err("another guest"),
            // The guest is routing this packet from another network and does not own its source.
            _ if arp_mac.is_none() && !self.subnet.has_host(address) => {}
            _ => self.assign(fabric, address, source, now),
        }
        Ok(())
    }

    /// Records a DHCP lease. The DHCP server bounds the number of these entries.
    pub(crate) fn record_lease(&mut self, address: Ipv4Addr, mac: MacAddr, now: Instant) {
        self.table.insert(address, Owner { mac, last_seen: now });
    }

    /// Returns whether a different MAC owns `address`.
    pub(crate) fn is_owned_by_other(&self, address: Ipv4Addr, mac: MacAddr) -> bool {
        self.table.get(&address).is_some_and(|owner| owner.mac != mac)
    }

    fn assign(&mut self, fabric: &Fabric, address: Ipv4Addr, mac: MacAddr, now: Instant) {
        let port = fabric.port_of(mac);
        let port_entries = self.table.iter().filter(|(_, owner)| fabric.port_of(owner.mac) == port);
        let evicted = if port_entries.clone().count() >= MAX_ADDRESSES_PER_PORT {
            port_entries.min_by_key(|(_, owner)| owner.last_seen)
        } else if self.table.len() >= MAX_OWNERS {
            self.table.iter().min_by_key(|(_, owner)| owner.last_seen)
        } else {
            None
        };
        if let Some(evicted) = evicted.map(|(&address, _)| address) {
            self.table.remove(&evicted);
        }
        self.table.insert(address, Owner { mac, last_seen: now });
    }

    /// Removes the addresses of MACs that the fabric no longer holds.
    pub(crate) fn prune(&mut self, fabric: &Fabric, now: Instant) {
        self.table.retain(|_, owner| fabric.is_held(owner.mac, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fabric::FAILOVER_HOLD_TIME;
    use crate::wire::MacRegistration;

    const GATEWAY: MacAddr = [0x52, 0x55, 10, 0, 2, 2];
    const A: PortId = PortId(1);
    const B: PortId = PortId(2);

    struct TestNetwork {
        fabric: Fabric,
        owners: AddressOwners,
        now: Instant,
    }

    fn mac(last_octet: u8) -> MacAddr {
        [2, 0, 0, 0, 0, last_octet]
    }

    fn ip(last_octet: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 2, last_octet)
    }

    fn net() -> TestNetwork {
        let mut config = Config::new("unused".into());
        config.reservations = vec![(mac(9), ip(99))];
        TestNetwork { fabric: Fabric::new(GATEWAY), owners: AddressOwners::new(&config), now: Instant::now() }
    }

    fn arp(operation: u8, source: MacAddr, stated_mac: MacAddr, address: Ipv4Addr) -> Vec<u8> {
        let header = [8, 6, 0, 1, 8, 0, 6, 4, 0, operation];
        [&[0xff; 6][..], &source, &header, &stated_mac, &address.octets(), &[0; 6], &address.octets()].concat()
    }

    impl TestNetwork {
        fn send(&mut self, from: PortId, frame: &[u8]) -> Result<(), &'static str> {
            assert_ne!(self.fabric.forward(from, frame, self.now).1, crate::fabric::LearnResult::Refused);
            self.owners.check_sender(&self.fabric, from, frame, self.now)
        }
    }

    #[test]
    fn spoofed_frames_are_rejected() {
        let mut net = net();
        assert_eq!(net.send(A, &arp(1, mac(1), mac(1), ip(15))), Ok(()));
        for operation in [1, 2] {
            let frame = arp(operation, mac(2), mac(2), ip(15));
            assert_eq!(net.send(B, &frame), Err("another guest"));
            let tagged = [&frame[..12], &[0x81, 0, 0, 0], &frame[12..]].concat();
            assert_eq!(net.send(B, &tagged), Err("another guest"), "Linux treats VLAN 0 as untagged");
            assert_eq!(net.send(B, &arp(operation, mac(2), mac(2), ip(2))), Err("the gateway"));
            assert_eq!(net.send(B, &arp(operation, mac(2), mac(1), ip(16))), Err("another MAC"));
            let reserved = net.send(B, &arp(operation, mac(2), mac(2), ip(99)));
            assert!(reserved.is_err_and(|impersonated| impersonated.contains("reserved")));
        }
        let mut packet = [&GATEWAY[..], &mac(2), &[8, 0, 0x45], &[0; 19]].concat();
        packet[26..30].copy_from_slice(&ip(15).octets());
        assert_eq!(net.send(B, &packet), Err("another guest"));
        packet[26..30].copy_from_slice(&ip(16).octets());
        packet[23] = 17;
        packet.extend([0, 67, 0, 68]);
        assert_eq!(net.send(B, &packet), Err("the DHCP server"));
        assert_eq!(net.send(B, &arp(1, mac(2), mac(2), Ipv4Addr::UNSPECIFIED)), Ok(()), "an address probe is allowed");
        assert_eq!(net.send(B, &arp(1, mac(2), mac(2), ip(16))), Ok(()));
    }

    #[test]
    fn address_is_freed_on_disconnect_except_during_failover() {
        let mut net = net();
        net.send(A, &arp(1, mac(1), mac(1), ip(15))).unwrap();
        net.fabric.remove_port(A, net.now);
        assert_eq!(net.send(B, &arp(1, mac(2), mac(2), ip(15))), Ok(()));

        let claim = MacRegistration {
            has_booted: false,
            generation: 1,
            instance: [0; 8],
            mac: mac(3),
            workload: b"vm".to_vec(),
        };
        net.fabric.register_mac(PortId(3), claim);
        net.send(PortId(3), &arp(1, mac(3), mac(3), ip(17))).unwrap();
        net.fabric.remove_port(PortId(3), net.now);
        assert_eq!(net.send(B, &arp(1, mac(2), mac(2), ip(17))), Err("another guest"));
        net.now += FAILOVER_HOLD_TIME;
        assert_eq!(net.send(B, &arp(1, mac(2), mac(2), ip(17))), Ok(()));
    }

    #[test]
    fn addresses_per_port_are_bounded() {
        let mut net = net();
        for last_octet in 0..200 {
            net.now += std::time::Duration::from_millis(1);
            net.send(A, &arp(1, mac(1), mac(1), Ipv4Addr::new(10, 0, 2, 20 + last_octet % 60))).unwrap();
            assert!(net.owners.table.len() <= MAX_ADDRESSES_PER_PORT);
        }
        assert_eq!(net.owners.table.len(), MAX_ADDRESSES_PER_PORT);
        net.fabric.remove_port(A, net.now);
        net.owners.prune(&net.fabric, net.now);
        assert!(net.owners.table.is_empty());
    }
}

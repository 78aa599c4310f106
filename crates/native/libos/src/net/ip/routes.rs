//! The NIC's addresses, the routes that follow from them, and path MTUs.
//!
//! Source: RFC 1122, 3.3.1; RFC 4861, 5.2; RFC 6724, 5; RFC 1191; RFC 8201.

use crate::net::address::Ip;
use crate::net::ip::{MTU, SECOND};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// How long a learned path MTU is valid.
pub(crate) const PATH_MTU_LIFETIME: u64 = 600 * SECOND;
const MAX_PATHS: usize = 1024;
pub(crate) const MIN_MTU_V6: usize = 1280;

/// Returns the smallest path MTU that is believed.
pub(crate) fn min_mtu(to: Ip) -> usize {
    if to.is_v4() { 552 } else { MIN_MTU_V6 }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Ipv4Config {
    pub(crate) address: [u8; 4],
    pub(crate) prefix: u8,
    pub(crate) gateway: Option<[u8; 4]>,
}

impl Ipv4Config {
    fn host_mask(&self) -> u32 {
        u32::MAX.checked_shr(self.prefix.into()).unwrap_or(0)
    }
}

/// An IPv6 address, prefix or router, with the times until which it is valid and preferred.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) ip: Ip,
    pub(crate) prefix: u8,
    pub(super) valid_until: u64,
    pub(super) preferred_until: u64,
}

impl Entry {
    fn covers(&self, ip: Ip) -> bool {
        (u128::from_be_bytes(self.ip.0) ^ u128::from_be_bytes(ip.0)).leading_zeros() >= self.prefix.into()
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Routes {
    pub(crate) v4: Option<Ipv4Config>,
    /// The IPv6 addresses, including the link-local one.
    pub(crate) addresses: Vec<Entry>,
    /// The IPv6 prefixes that are on the link.
    pub(crate) prefixes: Vec<Entry>,
    pub(crate) routers: Vec<Entry>,
    /// The MTU that a router has advertised.
    pub(super) mtu_v6: Option<usize>,
    /// The MTU and its expiry, by destination.
    paths: BTreeMap<Ip, (usize, u64)>,
}

impl Routes {
    pub(crate) fn has_address(&self, ip: Ip) -> bool {
        match ip.as_v4() {
            Some(ip) => self.v4.is_some_and(|config| config.address == ip),
            None => self.addresses.iter().any(|entry| entry.ip == ip),
        }
    }

    pub(crate) fn is_broadcast(&self, ip: Ip) -> bool {
        let of_subnet = |config: Ipv4Config| (u32::from_be_bytes(config.address) | config.host_mask()).to_be_bytes();
        ip.as_v4()
            .is_some_and(|ip| ip == [u8::MAX; 4] || self.v4.filter(|it| it.prefix < 31).map(of_subnet) == Some(ip))
    }

    /// Returns whether `ip` can be the address of one other host (RFC 1122, 3.2.1.3).
    pub(super) fn is_peer(&self, ip: Ip) -> bool {
        !(ip.is_any() || ip.is_loopback() || ip.is_multicast() || self.is_broadcast(ip) || self.has_address(ip))
    }

    /// Returns the neighbor through which `to` is reached, or `to` itself.
    pub(crate) fn next_hop(&self, to: Ip) -> Option<Ip> {
        if let Some(octets) = to.as_v4() {
            let is_on_link =
                |it: Ipv4Config| u32::from_be_bytes(it.address) ^ u32::from_be_bytes(octets) <= it.host_mask();
            let is_direct = self.v4.is_some_and(is_on_link) || to.is_multicast() || self.is_broadcast(to);
            return if is_direct { Some(to) } else { self.v4?.gateway.map(Ip::v4) };
        }
        let is_direct = to.is_link_local() || to.is_multicast() || self.prefixes.iter().any(|it| it.covers(to));
        if is_direct { Some(to) } else { self.routers.first().map(|router| router.ip) }
    }

    /// Returns the source address for packets to `to`, or `None` if there is no route.
    pub(crate) fn source_for(&self, to: Ip, now: u64) -> Option<Ip> {
        self.next_hop(to)?;
        if to.is_v4() {
            return self.v4.map(|config| Ip::v4(config.address));
        }
        let common_bits = |ip: Ip| (u128::from_be_bytes(ip.0) ^ u128::from_be_bytes(to.0)).leading_zeros();
        let in_scope = self.addresses.iter().filter(|entry| entry.ip.is_link_local() == to.is_link_local());
        in_scope.max_by_key(|entry| (entry.preferred_until > now, common_bits(entry.ip))).map(|entry| entry.ip)
    }

    pub(crate) fn link_mtu(&self, to: Ip) -> usize {
        if to.is_v4() { MTU } else { self.mtu_v6.unwrap_or(MTU) }
    }

    pub(crate) fn path_mtu(&self, to: Ip, now: u64) -> usize {
        let learned = self.paths.get(&to).filter(|(_, expiry)| *expiry > now);
        learned.map_or(MTU, |(mtu, _)| *mtu).min(self.link_mtu(to))
    }

    pub(crate) fn reduce_path_mtu(&mut self, to: Ip, mtu: usize, now: u64) {
        if mtu < self.path_mtu(to, now) {
            if self.paths.len() >= MAX_PATHS {
                super::evict_near(&mut self.paths, to);
            }
            self.paths.insert(to, (mtu, now.saturating_add(PATH_MTU_LIFETIME)));
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<u64> {
        let entries = self.addresses.iter().chain(&self.prefixes).chain(&self.routers);
        entries.map(|entry| entry.valid_until).filter(|&time| time < u64::MAX).min()
    }

    pub(super) fn handle_timeout(&mut self, now: u64) {
        for entries in [&mut self.addresses, &mut self.prefixes, &mut self.routers] {
            entries.retain(|entry| entry.valid_until > now);
        }
    }
}

//! The layout of the cluster network's addresses.

use pollux_api::spec::InterfaceAddress;
use serde::{Deserialize, Serialize};
use std::net::Ipv4Addr;
use std::str::FromStr;

/// The cluster network. As in QEMU's user network, host 2 is the router, 3 the resolver, and workloads start at 15. The
/// hosts' gateways have the last eighth.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Subnet {
    /// The router's address.
    router: InterfaceAddress,
}

impl Default for Subnet {
    fn default() -> Self {
        Self::of(InterfaceAddress { ip: Ipv4Addr::new(10, 0, 2, 0), prefix: 23 })
    }
}

impl FromStr for Subnet {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let subnet = text.parse().ok().filter(|subnet: &pollux_gateway::Subnet| (16..=26).contains(&subnet.prefix));
        let subnet = subnet.map(|subnet| Self::of(InterfaceAddress { ip: subnet.network, prefix: subnet.prefix }));
        let is_valid = |subnet: &Self| subnet.router.to_string().parse::<InterfaceAddress>().is_ok();
        subnet.filter(is_valid).ok_or_else(|| "expected ADDRESS/PREFIX with a prefix of 16 to 26".into())
    }
}

impl Subnet {
    /// The network that contains `address`.
    pub(super) fn of(address: InterfaceAddress) -> Self {
        let mask = pollux_gateway::Subnet { network: address.ip, prefix: address.prefix }.mask();
        Self { router: InterfaceAddress { ip: ((address.ip & mask).to_bits() + 2).into(), ..address } }
    }

    fn size(self) -> u32 {
        1 << (32 - self.router.prefix)
    }

    fn host(self, number: u32) -> InterfaceAddress {
        InterfaceAddress { ip: self.router.ip.to_bits().wrapping_sub(2).wrapping_add(number).into(), ..self.router }
    }

    pub(super) fn router(self) -> InterfaceAddress {
        self.router
    }

    pub(super) fn resolver(self) -> Ipv4Addr {
        self.host(3).ip
    }

    pub(super) fn workloads(self) -> impl Iterator<Item = InterfaceAddress> {
        (15..self.size() / 8 * 7).map(move |number| self.host(number))
    }

    /// Returns the addresses for the hosts' gateways, in the order in which they are assigned.
    pub fn gateways(self) -> impl Iterator<Item = InterfaceAddress> {
        (self.size() / 8 * 7..self.size() - 1).rev().map(move |number| self.host(number))
    }
}

impl std::fmt::Display for Subnet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.host(0).fmt(f)
    }
}

//! Decides whether a guest sees the address of a client of a published port, or the gateway's.
//!
//! As under Docker, it sees the client's address whenever its responses to that address come back to the gateway.

use crate::config::{Config, Subnet};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

#[derive(Debug)]
pub(crate) struct ClientAddresses {
    is_enabled: bool,
    subnet: Subnet,
    /// See [`crate::Directory::multihomed`].
    pub(crate) multihomed: BTreeSet<Ipv4Addr>,
}

impl ClientAddresses {
    pub(super) fn new(config: &Config) -> Self {
        Self { is_enabled: config.shows_clients, subnet: config.subnet, multihomed: BTreeSet::new() }
    }

    /// Returns the address of `client`, or `None` if `guest` must see the gateway's.
    pub(super) fn shown_to(&self, guest: Ipv4Addr, client: IpAddr) -> Option<Ipv4Addr> {
        let IpAddr::V4(client) = client.to_canonical() else { return None };
        // A guest takes a loopback address for its own, and one of the subnet for another workload's.
        let is_outside = super::is_unicast(client) && !client.is_loopback() && !self.subnet.contains(client);
        (self.is_enabled && is_outside && !self.multihomed.contains(&guest)).then_some(client)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guest_sees_only_the_addresses_that_it_routes_to_the_gateway() {
        let [plain, multihomed] = [15, 16].map(|host| Ipv4Addr::new(10, 0, 2, host));
        let mut addresses = ClientAddresses::new(&Config::new("unused".into()));
        addresses.multihomed.insert(multihomed);
        let shown = |guest, client: &str| addresses.shown_to(guest, client.parse().unwrap());
        assert_eq!([shown(plain, "192.0.2.7"), shown(plain, "::ffff:192.0.2.7")], [Some([192, 0, 2, 7].into()); 2]);
        assert_eq!(shown(multihomed, "192.0.2.7"), None);
        for client in ["127.0.0.1", "10.0.2.16", "2001:db8::1", "0.0.0.0"] {
            assert_eq!(shown(plain, client), None, "{client}");
        }
    }
}

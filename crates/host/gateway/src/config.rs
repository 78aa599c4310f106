//! Switch configuration: listening address, gateway addresses and port forwards.
//!
//! A [`Config`] that passes `check` has distinct addresses inside its subnet. The defaults match QEMU's user
//! network (10.0.2.0/24, gateway .2, DNS .3, first guest .15), so that images built for it work unchanged.

use crate::egress::{EgressRule, SharedAddresses};
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

/// The file that names the host's name servers.
pub const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The smallest buffer of a TCP connection.
pub(crate) const MIN_TCP_BUFFER_BYTES: usize = 4096;

/// Upper bound for [`Config::max_tcp_flows`]. It is below the number of the gateway's source ports.
const MAX_TCP_FLOWS: usize = 55_000;
/// The DNS domain of a cluster's workloads.
pub(crate) const CLUSTER_DOMAIN: &str = "pollux.internal";

/// An Ethernet address.
pub type MacAddr = [u8; 6];

/// Returns below how many TCP connections a guest gets another one, while `used` of `limit` are open. The share shrinks
/// with the free connections, so some remain for other guests. The last ones are kept for health checks.
///
/// Source: Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998.
#[must_use]
pub fn connection_share(limit: usize, used: usize) -> usize {
    const SHARE_PER_FREE_CONNECTION: usize = 16;
    let reserved = limit / 128;
    (limit - reserved).saturating_sub(used).saturating_mul(SHARE_PER_FREE_CONNECTION)
}

/// The switch's configuration. [`Config::new`] returns the defaults.
#[derive(Clone, Debug)]
pub struct Config {
    /// The Unix socket that ports connect to.
    pub listen: PathBuf,
    /// The subnet of the gateway and the guests.
    pub subnet: Subnet,
    /// The gateway's address. With `host_loopback`, it maps to the host's loopback.
    pub gateway: Ipv4Addr,
    /// Makes this switch one of a cluster's gateways, with this address of its own. See [`crate::Control`]. An
    /// ingress gateway has one outside the subnet.
    pub cluster_address: Option<Ipv4Addr>,
    /// The addresses that the cluster's other gateways can have. A guest's TCP connections to them are not reset while
    /// they have no route, as after a restart of this gateway.
    pub other_gateways: Vec<Ipv4Addr>,
    /// The resolver address offered to guests, if any.
    pub dns: Option<Ipv4Addr>,
    /// The upstream resolver. `None` selects the name servers in `/etc/resolv.conf`.
    pub dns_upstream: Option<SocketAddr>,
    /// Start of the DHCP pool, which extends to the end of the subnet, and the default target of forwards.
    /// `None` disables DHCP.
    pub dhcp_first: Option<Ipv4Addr>,
    /// Static DHCP reservations.
    pub reservations: Vec<(MacAddr, Ipv4Addr)>,
    /// Host ports forwarded to guests.
    pub forwards: Vec<Forward>,
    /// Whether guests may open outbound connections.
    pub nat: bool,
    /// Whether guests can reach the host's loopback through the gateway's address (requires `nat`). Off by
    /// default, because loopback services often trust every client.
    pub host_loopback: bool,
    /// The addresses that guests may reach only with a rule. By default, these are only the link-local ones.
    pub addresses: SharedAddresses,
    /// The rules of every guest. See also [`crate::Directory::egress`].
    pub egress: Vec<EgressRule>,
    /// Whether guests see the IPv4 addresses of their clients. Their default route must then lead to this switch. See
    /// also [`crate::Directory::multihomed`].
    pub shows_clients: bool,
    /// How long a forwarded connection waits for a guest that has no port, before its client is reset.
    pub connect_timeout: Duration,
    /// Maximum number of connected ports.
    pub max_ports: usize,
    /// Maximum number of TCP connections. At the limit, clients wait in the backlog and guests' SYNs are
    /// dropped.
    pub max_tcp_flows: usize,
    /// Maximum number of outbound TCP connections per guest.
    pub max_tcp_flows_per_guest: usize,
    /// Maximum number of UDP ports from which guests send to the outside. The guest with the most loses its oldest.
    pub max_udp_flows: usize,
    /// Size of each port's output queue. Frames that do not fit are dropped and counted.
    pub port_queue_bytes: usize,
    /// Bytes of buffer in the gateway per TCP connection and direction. A new connection gets a quarter if its
    /// guest or the gateway already has many.
    pub tcp_buffer_bytes: usize,
}

impl Config {
    /// Returns the default configuration, without forwards.
    #[must_use]
    pub fn new(listen: PathBuf) -> Self {
        Self {
            listen,
            subnet: Subnet { network: Ipv4Addr::new(10, 0, 2, 0), prefix: 24 },
            gateway: Ipv4Addr::new(10, 0, 2, 2),
            dns: Some(Ipv4Addr::new(10, 0, 2, 3)),
            dns_upstream: None,
            cluster_address: None,
            other_gateways: Vec::new(),
            dhcp_first: Some(Ipv4Addr::new(10, 0, 2, 15)),
            reservations: Vec::new(),
            forwards: Vec::new(),
            nat: true,
            host_loopback: false,
            addresses: SharedAddresses::default(),
            egress: Vec::new(),
            shows_clients: true,
            connect_timeout: Duration::from_secs(5),
            max_ports: 256,
            max_tcp_flows: 55_000,
            max_tcp_flows_per_guest: 16_384,
            max_udp_flows: 1024,
            port_queue_bytes: 4 * 1024 * 1024,
            tcp_buffer_bytes: 512 * 1024,
        }
    }

    /// Sets the subnet. If the gateway, DNS and first DHCP addresses are not all inside it, they become hosts
    /// 2, 3 and 15 (4 in a small subnet).
    pub fn set_subnet(&mut self, subnet: Subnet) {
        self.subnet = subnet;
        let current = [Some(self.gateway), self.dns, self.dhcp_first];
        if current.into_iter().flatten().all(|address| subnet.has_host(address)) {
            return;
        }
        let network_address = subnet.network.to_bits() & subnet.mask().to_bits();
        let nth_host = |number| Ipv4Addr::from(network_address.wrapping_add(number));
        self.gateway = nth_host(2);
        self.dns = self.dns.map(|_| nth_host(3));
        self.dhcp_first =
            self.dhcp_first.map(|_| if subnet.has_host(nth_host(15)) { nth_host(15) } else { nth_host(4) });
    }

    /// Returns the address from which probes reach a guest, and the clients whose own address it does not see.
    pub(crate) fn source(&self) -> Ipv4Addr {
        self.cluster_address.unwrap_or(self.gateway)
    }

    /// Returns the target of forwards that have no guest address.
    pub(crate) fn default_guest(&self) -> Option<Ipv4Addr> {
        self.dhcp_first
    }

    /// Validates the configuration.
    pub(crate) fn check(&self) -> Result<(), String> {
        if !(8..=30).contains(&self.subnet.prefix) {
            return Err(format!("the subnet {} must have a prefix of 8 to 30 bits", self.subnet));
        }
        let gateway_addresses = [Some(self.gateway), self.dns];
        let configured = gateway_addresses.into_iter().chain([self.dhcp_first]).flatten();
        for address in configured.chain(self.reservations.iter().map(|&(_, address)| address)) {
            if !self.subnet.has_host(address) {
                return Err(format!("{address} is not a host address in subnet {}", self.subnet));
            }
        }
        if self.dns == Some(self.gateway) {
            return Err("the gateway and the resolver must have different addresses".to_owned());
        }
        let is_gateway_address = |address: Ipv4Addr| gateway_addresses.contains(&Some(address));
        if self.dhcp_first.is_some_and(is_gateway_address)
            || self.reservations.iter().any(|&(_, a)| is_gateway_address(a))
        {
            return Err("the first DHCP address and reservations must differ from the gateway and resolver addresses"
                .to_owned());
        }
        for forward in &self.forwards {
            match forward.guest.or(self.default_guest()) {
                None => return Err(format!("forward {forward}: a guest address is required when DHCP is disabled")),
                Some(guest) if !self.subnet.has_host(guest) || is_gateway_address(guest) => {
                    return Err(format!("forward {forward}: {guest} is not a guest address in {}", self.subnet));
                }
                Some(_) if forward.guest_port == 0 => {
                    return Err(format!("forward {forward}: the guest port must not be 0"));
                }
                Some(_) => {}
            }
        }
        if self.max_tcp_flows > MAX_TCP_FLOWS {
            return Err(format!("the TCP connection limit must not exceed {MAX_TCP_FLOWS}"));
        }
        if !(MIN_TCP_BUFFER_BYTES..=1 << 20).contains(&self.tcp_buffer_bytes) {
            return Err("the TCP buffer must have 4096 to 1048576 bytes".to_owned());
        }
        Ok(())
    }
}

/// An IPv4 network.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Subnet {
    /// Any address in the network.
    pub network: Ipv4Addr,
    /// Length of the network part, in bits.
    pub prefix: u8,
}

impl Subnet {
    /// The netmask.
    #[must_use]
    pub fn mask(&self) -> Ipv4Addr {
        let host_bits = 32 - u32::from(self.prefix.min(32));
        Ipv4Addr::from(u32::MAX.checked_shl(host_bits).unwrap_or(0))
    }

    /// Whether `address` lies in the network.
    #[must_use]
    pub fn contains(&self, address: Ipv4Addr) -> bool {
        address.to_bits() & self.mask().to_bits() == self.network.to_bits() & self.mask().to_bits()
    }

    /// The broadcast address.
    #[must_use]
    pub fn broadcast(&self) -> Ipv4Addr {
        Ipv4Addr::from(self.network.to_bits() | !self.mask().to_bits())
    }

    /// Returns whether `address` is in the subnet and is neither its network nor its broadcast address.
    #[must_use]
    pub fn has_host(&self, address: Ipv4Addr) -> bool {
        let network_address = Ipv4Addr::from(self.network.to_bits() & self.mask().to_bits());
        self.contains(address) && address != network_address && address != self.broadcast()
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.network, self.prefix)
    }
}

impl FromStr for Subnet {
    type Err = ParseError;

    /// `ADDRESS/PREFIX`.
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let invalid = || ParseError::Subnet(text.to_owned());
        let (network, prefix) = text.split_once('/').ok_or_else(invalid)?;
        Ok(Self {
            network: network.parse().map_err(|_| invalid())?,
            prefix: prefix.parse().ok().filter(|&prefix| prefix <= 32).ok_or_else(invalid)?,
        })
    }
}

/// The transport protocol of a forward.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Proto {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// A version of the PROXY protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProxyVersion {
    /// A line of text.
    V1,
    /// Binary.
    V2,
}

/// A host port forwarded to a guest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Forward {
    /// The transport protocol.
    pub proto: Proto,
    /// The host address to listen on. With port 0, the kernel chooses one (see [`crate::BoundAddresses`]).
    pub host: SocketAddr,
    /// The guest's address. `None` selects the first DHCP address.
    pub guest: Option<Ipv4Addr>,
    /// The port on the guest.
    pub guest_port: u16,
    /// Starts each TCP connection with a header that has the client's address.
    pub proxy: Option<ProxyVersion>,
}

impl Forward {
    /// Publishes `guest_port` of the first guest on a port of 127.0.0.1 that the kernel chooses.
    #[must_use]
    pub fn loopback(proto: Proto, guest_port: u16) -> Self {
        Self { proto, host: (Ipv4Addr::LOCALHOST, 0).into(), guest: None, guest_port, proxy: None }
    }
}

impl fmt::Display for Forward {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let guest = self.guest.map(|guest| format!("{guest}:")).unwrap_or_default();
        let proto = if self.proto == Proto::Udp { "/udp" } else { "" };
        write!(f, "{}:{guest}{}{proto}", self.host, self.guest_port)
    }
}

/// An error from parsing a configuration value.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ParseError {
    /// Invalid subnet.
    #[error("invalid subnet `{0}`: expected ADDRESS/PREFIX, such as 10.0.2.0/24")]
    Subnet(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_subnet_assigns_valid_addresses() {
        for (subnet, expected) in [
            ("10.0.2.0/24", ["10.0.2.2", "10.0.2.3", "10.0.2.15"]),
            ("10.0.0.0/16", ["10.0.2.2", "10.0.2.3", "10.0.2.15"]),
            ("192.168.7.0/24", ["192.168.7.2", "192.168.7.3", "192.168.7.15"]),
            ("172.16.9.77/16", ["172.16.0.2", "172.16.0.3", "172.16.0.15"]),
            ("10.0.2.0/28", ["10.0.2.2", "10.0.2.3", "10.0.2.4"]),
        ] {
            let mut config = Config::new("x".into());
            config.set_subnet(subnet.parse().unwrap());
            assert_eq!(config.check(), Ok(()), "{subnet}");
            let addresses = [Some(config.gateway), config.dns, config.dhcp_first];
            assert_eq!(addresses, expected.map(|address| Some(address.parse().unwrap())), "{subnet}");
        }
        let mut config = Config::new("x".into());
        config.set_subnet("10.9.9.0/30".parse().unwrap());
        assert!(config.check().is_err(), "the subnet is too small for a guest");
    }

    #[test]
    fn addresses_outside_the_subnet_are_refused() {
        let valid = Config::new("x".into());
        assert_eq!(valid.check(), Ok(()));
        let assert_invalid = |change: &dyn Fn(&mut Config)| {
            let mut config = valid.clone();
            change(&mut config);
            assert!(config.check().is_err(), "{config:?}");
        };
        assert_invalid(&|c| c.gateway = Ipv4Addr::new(10, 0, 3, 2));
        assert_invalid(&|c| c.gateway = Ipv4Addr::new(10, 0, 2, 255));
        assert_invalid(&|c| c.dns = Some(c.gateway));
        assert_invalid(&|c| c.dhcp_first = Some(c.gateway));
        assert_invalid(&|c| c.subnet.prefix = 31);
        assert_invalid(&|c| c.forwards = vec![Forward { guest: Some(c.gateway), ..Forward::loopback(Proto::Tcp, 1) }]);
        assert_invalid(&|c| {
            c.dhcp_first = None;
            c.forwards = vec![Forward::loopback(Proto::Tcp, 1)];
        });
    }
}

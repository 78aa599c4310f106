//! The rules for a workload's network interfaces and published ports.

use super::validate::{ValidationResult, ensure};
use super::{Clock, Machine, Net, Port, Spec};
use crate::units::serde_as_text;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

const MAX_DNS_SERVERS: usize = 3;

/// Addresses and ports that a workload may reach, written as `IP[/PREFIX][:PORT]` or `host[:PORT]`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Destination {
    /// An address and the length of its prefix. `None` stands for every address of every host.
    pub network: Option<(Ipv4Addr, u8)>,
    pub port: Option<u16>,
}

impl Destination {
    fn parse(text: &str) -> Option<Self> {
        let (network, port) = match text.split_once(':') {
            Some((network, port)) => (network, Some(port.parse().ok().filter(|port| *port != 0)?)),
            None => (text, None),
        };
        if network == "host" {
            return Some(Self { network: None, port });
        }
        let (ip, prefix) = network.split_once('/').unwrap_or((network, "32"));
        let ip = ip.parse().ok().filter(|ip: &Ipv4Addr| !ip.is_loopback())?;
        Some(Self { network: Some((ip, prefix.parse().ok().filter(|prefix| *prefix <= 32)?)), port })
    }
}

impl FromStr for Destination {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text).ok_or_else(|| {
            format!("invalid destination {text:?}: expected IP[/PREFIX][:PORT] outside 127.0.0.0/8, or host[:PORT]")
        })
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.network {
            None => f.write_str("host")?,
            Some((ip, 32)) => write!(f, "{ip}")?,
            Some((ip, prefix)) => write!(f, "{ip}/{prefix}")?,
        }
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))
    }
}

serde_as_text!(Destination);

/// Whether `name` fits DNS (RFC 1035, 2.3.4). Like Docker, it allows `_`.
pub(super) fn is_dns_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..64).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    name.len() <= 253 && name.split('.').all(is_label)
}

impl Spec {
    /// The number of the machine's interfaces. `ports` without `net` implies one.
    #[must_use]
    pub fn interface_count(&self) -> usize {
        self.nets.len().max(usize::from(!self.ports.is_empty())) - usize::from(self.shares_interface())
    }

    /// Whether this is a native workload whose interface has a fixed address and also leads to the cluster network.
    #[must_use]
    pub fn shares_interface(&self) -> bool {
        let has_own_address = |net: &Net| !net.cluster && net.ip.is_some();
        matches!(self.machine, Machine::Native(_))
            && self.nets.len() == 2
            && self.cluster_net().is_some()
            && self.nets.iter().any(has_own_address)
    }

    /// Attaches a workload that a daemon runs to the cluster network, unless it has `net`. A snapshot's machine cannot
    /// gain an interface, and a virtual clock cannot keep connections.
    pub fn add_default_net(&mut self) {
        if self.nets.is_empty() && self.machine.snapshot().is_none() && self.clock == Clock::Real {
            self.nets.push(Net { cluster: true, ..Net::default() });
        }
    }

    /// The interface on the cluster network.
    #[must_use]
    pub fn cluster_net(&self) -> Option<&Net> {
        self.nets.iter().find(|net| net.cluster)
    }

    /// The interface with a floating address.
    #[must_use]
    pub fn floating_net(&self) -> Option<&Net> {
        self.nets.iter().find(|net| net.is_floating())
    }

    pub(super) fn validate_network(&self) -> ValidationResult {
        for net in &self.nets {
            let is_attached_once = net.tap.is_none() || !net.cluster;
            ensure(is_attached_once, "net.tap", "the interface also has `cluster`", "keep one of them")?;
            ensure(net.ip.is_some() || net.gateway.is_none(), "net.gateway", "it needs `ip`", "add --ip")?;
            ensure(net.ip.is_some() || net.dns.is_empty(), "net.dns", "it needs `ip`", "add --ip")?;
            ensure(net.dns.len() <= MAX_DNS_SERVERS, "net.dns", "more than three servers", "remove some")?;
            if let (Some(address), Some(gateway)) = (net.ip, net.gateway) {
                let cause = format!("{gateway} is not another host in the network of {address}");
                ensure(address.has_host(gateway) && gateway != address.ip, "net.gateway", cause, "check the prefix")?;
            }
        }
        if let Some(alias) = self.aliases.iter().find(|alias| !is_dns_name(alias) || !alias.contains('.')) {
            ensure(false, "aliases", format!("{alias:?} is not NAME.GROUP"), "use letters, digits, '-' and '_'")?;
        }
        let is_attached = self.aliases.is_empty() || self.nets.is_empty() || self.cluster_net().is_some();
        ensure(is_attached, "aliases", "they are names on the cluster network", "add --net cluster")?;
        let is_attached = !self.isolate || self.nets.is_empty() || self.cluster_net().is_some();
        ensure(is_attached, "isolate", "it applies to the cluster network", "add --net cluster")?;
        let has_other_net = self.nets.iter().any(|net| !net.cluster);
        ensure(!self.internal || !has_other_net, "internal", "it applies only to the cluster network", "remove `net`")?;
        let cause = "an internal workload reaches no destination outside the cluster network";
        ensure(!self.internal || self.allow_egress.is_empty(), "allow-egress", cause, "remove one of the keys")?;
        let has_own_resolver =
            self.shares_interface() && self.nets.iter().any(|net| !net.cluster && !net.dns.is_empty());
        ensure(!has_own_resolver, "net.dns", "the cluster network has its own resolver", "remove it")?;
        let is_unique = |a: &Port| self.ports.iter().filter(|b| a.conflicts_with(b)).count() < 2;
        ensure(self.ports.iter().all(is_unique), "ports", "a host port is published twice", "remove one of the two")
    }

    pub(super) fn validate_foreground_network(&self) -> ValidationResult {
        ensure(self.cluster_net().is_none(), "net.cluster", "only a daemon has a cluster network", "add -d")?;
        ensure(self.aliases.is_empty(), "aliases", "only a daemon has a cluster network", "add -d")?;
        ensure(!self.isolate, "isolate", "only a daemon has a cluster network", "add -d")?;
        ensure(!self.internal, "internal", "only a daemon has a cluster network", "add -d")?;
        if self.ports.is_empty() {
            ensure(self.allow_egress.is_empty(), "allow-egress", "the workload has no gateway", "add -p or -d")?;
            let hint = "add -d, or name a device with --net tap=NAME";
            return ensure(
                self.floating_net().is_none(),
                "net.ip",
                "only a daemon creates the device for an address",
                hint,
            );
        }
        let Some(net) = self.nets.first() else { return Ok(()) };
        let cause = "ports are published only from a single interface without `tap`";
        ensure(
            self.nets.len() == 1 && net.tap.is_none(),
            "ports",
            cause,
            "remove -p: clients reach a device directly",
        )?;
        let cause = "the network behind published ports has its own router and resolver";
        ensure(net.gateway.is_none(), "net.gateway", cause, "remove it")?;
        ensure(net.dns.is_empty(), "net.dns", cause, "remove it")
    }

    pub(super) fn validate_managed_network(&self) -> ValidationResult {
        let count = |filter: fn(&&Net) -> bool| self.nets.iter().filter(filter).count();
        ensure(count(|net| net.cluster) < 2, "net.cluster", "on more than one interface", "keep one")?;
        ensure(count(|net| net.is_floating()) < 2, "net.ip", "more than one floating address", "keep one")?;
        let cluster = self.cluster_net();
        let is_restricted = self.nets.is_empty() || cluster.is_some() || self.floating_net().is_some();
        let cause = "it applies to the cluster network and to floating addresses";
        ensure(is_restricted || self.allow_egress.is_empty(), "allow-egress", cause, "remove it")?;
        ensure(
            cluster.is_none_or(|net| net.gateway.is_none() && net.dns.is_empty()),
            "net.cluster",
            "the interface also has `gateway` or `dns`",
            "remove them; the cluster network has its own",
        )?;
        ensure(
            self.machine.snapshot().is_none() || cluster.map_or(self.ports.is_empty(), |net| net.ip.is_some()),
            "net",
            "the guest in a snapshot keeps the address that it had",
            "name that address, as in --net cluster,ip=10.0.2.15/23",
        )?;
        ensure(
            self.ports.is_empty() || self.nets.is_empty() || cluster.is_some(),
            "ports",
            "with `net` or --ip, ports are published only from the cluster network",
            "remove -p: clients reach an address directly; or add --net cluster",
        )
    }
}

//! A service's `ports`, `expose` and `networks`. All services are on the cluster network, so a Compose network is a group
//! of aliases there.

use crate::Scope;
use crate::yaml::{Node, Parsed};
use pollux_api::spec::Port;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// The gateway of each host opens a socket for each published port.
const MAX_PORTS: usize = 1024;

/// Parses `PORT` or `FIRST-LAST`.
fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|range| !range.is_empty())
}

/// Parses `[[IP:][HOST_PORTS]:]PORTS[/PROTOCOL]`. Without host ports, free ones are chosen.
fn short_ports(text: &str) -> Option<Vec<Port>> {
    let (text, protocol) = text.rsplit_once('/').unwrap_or((text, "tcp"));
    let (host, guest_ports) = text.rsplit_once(':').unwrap_or(("", text));
    let (ip, host_ports) = host.rsplit_once(':').unwrap_or(("0.0.0.0", host));
    let guest_ports = range(guest_ports)?;
    let host_ports: Vec<_> = match host_ports {
        "" => vec![0; guest_ports.len()],
        ports => range(ports).filter(|own| own.len() == guest_ports.len())?.collect(),
    };
    host_ports
        .into_iter()
        .zip(guest_ports)
        .map(|(host, guest)| format!("{ip}:{host}:{guest}/{protocol}").parse().ok())
        .collect()
}

/// Converts the long syntax of a port to the short one.
fn long_port(node: &Node) -> Parsed<String> {
    node.check_keys(|key| ["target", "published", "host_ip", "protocol", "mode"].contains(&key))?;
    node.require_default("mode", "ingress")?;
    let value = |key, default: &str| Ok(node.parse_key::<String>(key)?.unwrap_or_else(|| default.into()));
    let ip = value("host_ip", "0.0.0.0")?;
    let published = value("published", "")?;
    let protocol = value("protocol", "tcp")?;
    Ok(format!("{ip}:{published}:{}/{protocol}", node.require("target")?.text()?))
}

/// Returns the published ports of a service, sorted.
pub(crate) fn ports(service: &Node) -> Parsed<Vec<Port>> {
    // As under Docker, every port is open to the other services anyway.
    for node in service.get("expose").map(Node::items).transpose()?.unwrap_or_default() {
        let text = node.text()?;
        let ports = short_ports(&text).filter(|_| !text.contains(':'));
        ports.ok_or_else(|| node.invalid(format!("{text:?} is not PORT[-PORT][/udp]"), "correct it"))?;
    }
    let mut ports = Vec::new();
    for node in service.get("ports").map(Node::items).transpose()?.unwrap_or_default() {
        let text = if node.is_map() { long_port(node)? } else { node.text()? };
        let cause = format!("{text:?} is not [[IP:]HOST_PORT:]PORT[/udp]");
        ports.extend(
            short_ports(&text)
                .ok_or_else(|| node.invalid(cause, "give both ranges the same length, if there are any"))?,
        );
        if ports.len() > MAX_PORTS {
            return Err(
                node.invalid(format!("more than {MAX_PORTS} ports"), "give the service an address with `x-pollux.ip`")
            );
        }
    }
    ports.sort_by_key(|port| (port.guest_port, port.to_string()));
    Ok(ports)
}

impl Scope<'_> {
    /// Returns the service's name, its host name and its aliases, in the group of each of its networks.
    pub(crate) fn aliases(&self, name: &str, service: &Node) -> Parsed<Vec<String>> {
        let mut networks = service.get("networks").map(Node::named_entries).transpose()?.unwrap_or_default();
        networks
            .iter()
            .filter(|(_, node)| node.is_map())
            .try_for_each(|(_, node)| node.check_keys(|key| key == "aliases"))?;
        if networks.is_empty() {
            networks.push(("default".into(), service));
        }
        let mut aliases = BTreeSet::new();
        for (network, node) in networks {
            let definition = match Self::definition(self.top, "networks", &network, node) {
                Err(_) if network == "default" => None,
                definition => Some(definition?),
            };
            let is_external = definition.map(|own| own.parse_key("external")).transpose()?.flatten().unwrap_or(false);
            let default_group = if is_external { network } else { format!("{}_{network}", self.project) };
            let group = definition.map(|own| own.parse_key("name")).transpose()?.flatten().unwrap_or(default_group);
            let others = node
                .get("aliases")
                .map(Node::items)
                .transpose()?
                .unwrap_or_default()
                .iter()
                .chain(service.get("hostname"));
            for name in others.map(Node::text).chain([Ok(name.into())]) {
                aliases.insert(format!("{}.{}", name?, group.replace('.', "_")));
            }
        }
        Ok(aliases.into_iter().collect())
    }
}

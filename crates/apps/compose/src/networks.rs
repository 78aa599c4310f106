//! A service's ports, networks and name resolution. All services are on the cluster network, so a Compose network is a
//! group of aliases there.

use crate::draft::{Draft, Membership, NetworkMode, Reference, Scope, host_access};
use crate::yaml::{Node, Parsed};
use pollux_api::spec::{Port, Protocol};
use std::net::IpAddr;
use std::ops::RangeInclusive;

/// The most ports that one workload may publish. The gateway of each host opens a socket for each.
pub const MAX_PORTS: usize = 1024;
const ADDRESS_HINT: &str =
    "publish its ports, or give it an address in your network with `x-pollux: { ip: IP/PREFIX }`";

/// Parses `PORT` or `FIRST-LAST`.
fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|range| !range.is_empty())
}

/// Parses `[[IP:][HOST_PORTS]:]PORTS[/PROTOCOL]`. Without host ports, free ones are chosen. Of a range of host ports for
/// one port, the first is. Returns `None` if `text` has another form, or its two ranges differ in length.
#[must_use]
pub fn parse_ports(text: &str) -> Option<Vec<Port>> {
    let (text, protocol) = text.rsplit_once('/').unwrap_or((text, "tcp"));
    let protocol = protocol.to_ascii_lowercase();
    let (host, guest_ports) = text.rsplit_once(':').unwrap_or(("", text));
    let (ip, host_ports) = host.rsplit_once(':').unwrap_or(("", host));
    let ip = if ip.is_empty() { "0.0.0.0" } else { ip };
    let guest_ports = range(guest_ports)?;
    let host_ports: Vec<_> = match host_ports {
        "" => vec![0; guest_ports.len()],
        ports => {
            range(ports).filter(|host_ports| host_ports.len() == guest_ports.len() || guest_ports.len() == 1)?.collect()
        }
    };
    let port = |(host, guest)| format!("{ip}:{host}:{guest}/{protocol}").parse().ok();
    host_ports.into_iter().zip(guest_ports).map(port).collect()
}

/// Converts the long syntax of a port to the short one.
fn long_port(node: &Node) -> Parsed<String> {
    // Every host publishes the port, whatever `mode` says. `name` and `app_protocol` only describe it.
    node.check_keys(&["target", "published", "host_ip", "protocol", "mode", "name", "app_protocol"])?;
    let value = |key, default: &str| Ok(node.parse_key::<String>(key)?.unwrap_or_else(|| default.into()));
    let ip = value("host_ip", "0.0.0.0")?;
    let published = value("published", "")?;
    let protocol = value("protocol", "tcp")?;
    Ok(format!("{ip}:{published}:{}/{protocol}", node.require("target")?.text()?))
}

fn listening_port(port: &Port) -> String {
    format!("{}/{}", port.guest_port, if port.protocol == Protocol::Udp { "udp" } else { "tcp" })
}

pub(crate) fn read_port<'a>(_: Scope<'a>, draft: &mut Draft<'a>, node: &'a Node) -> Parsed<()> {
    let text = if node.is_map() { long_port(node)? } else { node.text()? };
    let cause = format!("{text:?} is not [[IP:]HOST_PORT:]PORT[/udp]");
    let ports =
        parse_ports(&text).ok_or_else(|| node.invalid(cause, "give both ranges the same length, if there are any"))?;
    if draft.ports.len() + ports.len() > MAX_PORTS {
        return Err(
            node.invalid(format!("more than {MAX_PORTS} ports"), "give the service an address with `x-pollux.ip`")
        );
    }
    if let [port] = ports[..]
        && text.contains('-')
    {
        draft.note(format_args!("of the range in {text}, it gets the host port {}", port.host.port()));
    }
    for port in ports {
        draft.listening_ports.insert(listening_port(&port));
        if !draft.ports.contains(&port) {
            draft.ports.push(port);
        }
    }
    Ok(())
}

/// Reads `key` and returns true, if it is one of this module's.
pub(crate) fn read_key<'a>(draft: &mut Draft<'a>, key: &str, node: &'a Node) -> Parsed<bool> {
    match key {
        // As under Docker, every port is open to the other services anyway.
        "expose" => {
            for item in node.items()? {
                let text = item.text()?;
                let ports = parse_ports(&text);
                let ports =
                    ports.ok_or_else(|| item.invalid(format!("{text:?} is not PORT[-PORT][/udp]"), "correct it"))?;
                draft.listening_ports.extend(ports.iter().map(listening_port));
            }
        }
        "dns" => {
            for item in node.items_or_self().iter().filter(|item| !item.text().is_ok_and(|text| text.is_empty())) {
                draft.resolver.servers.push(item.parse()?);
            }
        }
        "dns_search" => draft.resolver.search = node.texts()?.into_iter().filter(|domain| domain != ".").collect(),
        "dns_opt" => draft.resolver.options = node.texts()?,
        "domainname" => _ = draft.sysctls.insert("kernel.domainname".into(), node.text()?),
        "extra_hosts" => read_extra_hosts(draft, node)?,
        "links" => {
            for item in node.items()? {
                let text = item.text()?;
                let (service, alias) = text.split_once(':').unwrap_or((&text, &text));
                let other = Reference { service: service.into(), node: item };
                draft.start_after(other.clone());
                if alias != service {
                    draft.links.push((other, alias.into()));
                }
            }
        }
        // A workload's name resolves for all that share a network with it.
        "external_links" => {
            for text in node.texts()? {
                if let Some((name, alias)) = text.split_once(':').filter(|(name, alias)| name != alias) {
                    draft.note(format_args!("the name {alias} does not resolve; use {name}"));
                }
            }
        }
        "mac_address" => draft.note("`mac_address` has no effect; no other machine sees that address"),
        "network_mode" => read_network_mode(draft, node)?,
        _ => return Ok(false),
    }
    Ok(true)
}

fn read_extra_hosts(draft: &mut Draft<'_>, node: &Node) -> Parsed<()> {
    for (name, item) in node.named_entries()? {
        let entries =
            if node.is_map() { item.texts()?.iter().map(|ip| format!("{name}={ip}")).collect() } else { vec![name] };
        for entry in entries {
            let (name, address) = entry.split_once('=').or_else(|| entry.split_once(':')).unwrap_or((&entry, ""));
            if address == "host-gateway" {
                let hint = "write the address of one host, and allow it with `x-pollux: { allow-egress: [IP:PORT] }`";
                return Err(host_access(item, "`host-gateway` is the network of the local host", hint));
            }
            let address = address.trim_matches(['[', ']']).parse::<IpAddr>();
            let address = address.map_err(|_| item.invalid(format!("{entry:?} is not NAME=IP"), "correct it"))?;
            draft.resolver.hosts.push(format!("{name}={address}"));
        }
    }
    draft.resolver.hosts.sort();
    Ok(())
}

fn read_network_mode<'a>(draft: &mut Draft<'a>, node: &'a Node) -> Parsed<()> {
    let mode = node.text()?;
    match mode.split_once(':').unwrap_or((&mode, "")) {
        ("host", "") => return Err(host_access(node, "it is the network of the host", ADDRESS_HINT)),
        ("none", "") => draft.network_mode = NetworkMode::None,
        ("service" | "container", service) => {
            let other = Reference { service: service.into(), node };
            draft.network_mode = NetworkMode::Shared;
            draft.start_after(other.clone());
            draft.joins.push(other);
        }
        ("default" | "", "") => {}
        // Any other value names a network outside the project, such as Docker's `bridge`.
        (network, _) => {
            draft.networks.push(Membership { group: network.into(), aliases: Vec::new(), is_internal: false })
        }
    }
    Ok(())
}

/// Reads `networks`, after `network_mode`.
pub(crate) fn read_networks(scope: Scope<'_>, draft: &mut Draft<'_>) -> Parsed<()> {
    let listed = draft.node.get("networks");
    let mut networks = listed.map(Node::named_entries).transpose()?.unwrap_or_default();
    if draft.network_mode != NetworkMode::Networks || !draft.networks.is_empty() {
        return match listed {
            Some(node) if !networks.is_empty() => Err(node.invalid("it excludes `network_mode`", "remove one of them")),
            _ => Ok(()),
        };
    }
    let no_options = draft.node.with_value(crate::yaml::Value::Map(Vec::new()));
    if networks.is_empty() {
        networks.push(("default".into(), &no_options));
    }
    for (network, options) in networks {
        let definition = match scope.definition("networks", &network, options) {
            Err(_) if network == "default" => &no_options,
            definition => definition?,
        };
        check_definition(draft, &network, definition)?;
        if options.is_map() {
            check_options(draft, options)?;
        }
        draft.networks.push(Membership {
            group: scope.external_name(&network, definition)?.0,
            aliases: options.get("aliases").map(Node::texts).transpose()?.unwrap_or_default(),
            is_internal: definition.is_set("internal")?,
        });
    }
    Ok(())
}

fn check_definition(draft: &mut Draft<'_>, network: &str, definition: &Node) -> Parsed<()> {
    let keys = [
        "name",
        "external",
        "internal",
        "driver",
        "driver_opts",
        "ipam",
        "attachable",
        "labels",
        "enable_ipv4",
        "enable_ipv6",
    ];
    definition.check_keys(&keys)?;
    if let Some(driver) = definition.get("driver")
        && !["bridge", "overlay", "default"].contains(&&*driver.text()?)
    {
        return Err(host_access(driver, "it is a network of the host", ADDRESS_HINT));
    }
    if definition.get("ipam").is_some_and(|ipam| ipam.get("config").is_some()) {
        draft.note(format_args!(
            "the network {network} has the addresses of the cluster network, and not those of `ipam`"
        ));
    }
    if definition.is_set("enable_ipv6")? || definition.get("enable_ipv4").map(Node::flag).transpose()? == Some(false) {
        draft.note(format_args!("on the network {network}, the names of services resolve to IPv4 addresses only"));
    }
    if definition.get("driver_opts").is_some() {
        draft.note(format_args!("the `driver_opts` of the network {network} have no effect; it has no bridge"));
    }
    Ok(())
}

fn check_options(draft: &mut Draft<'_>, options: &Node) -> Parsed<()> {
    for (key, value) in options.entries()?.iter().filter(|(key, value)| !value.is_null() && !key.starts_with("x-")) {
        match &**key {
            // A service has one interface, so the priorities have nothing to choose from.
            "aliases" | "priority" | "gw_priority" => {}
            "ipv4_address" | "ipv6_address" => {
                let address: IpAddr = value.parse()?;
                draft.note(format_args!(
                    "it gets an address of the cluster network, and not {address}; other services must use its name"
                ));
            }
            "link_local_ips" | "mac_address" | "driver_opts" | "interface_name" => {
                draft.note(format_args!("`{key}` has no effect; the service has one interface for all its networks"));
            }
            _ => return Err(value.unknown_key()),
        }
    }
    Ok(())
}

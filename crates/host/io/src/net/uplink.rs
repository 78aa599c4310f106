//! How a host connects floating addresses to the operator's network, and whether that connection works.

use super::netlink::Link;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The host's device for floating addresses, written as `bridge=NAME`, `interface=NAME` or `routed=NAME`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Uplink {
    pub mode: UplinkMode,
    pub device: String,
}

/// How a guest's device is attached to the [`Uplink`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum UplinkMode {
    /// A TAP device is a port of the bridge.
    Bridge,
    /// A macvtap device is on the interface.
    Interface,
    /// The host routes the address to a TAP device, and answers ARP for it on the interface.
    Routed,
}

const MODES: [(UplinkMode, &str); 3] =
    [(UplinkMode::Bridge, "bridge"), (UplinkMode::Interface, "interface"), (UplinkMode::Routed, "routed")];

impl FromStr for Uplink {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, device) = text.split_once('=').unwrap_or_default();
        let (mode, _) = MODES.into_iter().find(|(_, known)| *known == name).ok_or("expected MODE=DEVICE")?;
        if !(1..16).contains(&device.len()) || device.contains(['/', '\0', ' ']) {
            return Err(format!("{device:?} is not the name of a network device"));
        }
        Ok(Self { mode, device: device.into() })
    }
}

impl fmt::Display for Uplink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        MODES
            .iter()
            .filter(|(mode, _)| *mode == self.mode)
            .try_for_each(|(_, name)| write!(f, "{name}={}", self.device))
    }
}

impl Uplink {
    /// Returns the device, or why no frame can leave the host through it. `bridge_port` caches the index of a bridge's
    /// working port between calls.
    ///
    /// Fails if the device is missing, is down or has no carrier, or if a bridge is required and it is none or has no
    /// working port.
    pub fn check(&self, bridge_port: &mut Option<u32>) -> Result<Link, String> {
        let link = find(&self.device)?;
        match self.mode {
            UplinkMode::Bridge if link.kind != "bridge" => Err(format!("{} is not a bridge", link.name)),
            UplinkMode::Bridge => check_bridge(&link, bridge_port, true),
            UplinkMode::Interface | UplinkMode::Routed => check_carrier(&link),
        }
        .map(|()| link)
    }
}

pub(super) fn find(name: &str) -> Result<Link, String> {
    Link::by_name(name).map_err(|error| format!("cannot find the device {name}: {error}"))
}

pub(super) fn check_carrier(link: &Link) -> Result<(), String> {
    match (link.is_up, link.has_carrier) {
        (false, _) => Err(format!("{} is down", link.name)),
        (true, false) => Err(format!("{} has no carrier", link.name)),
        (true, true) => Ok(()),
    }
}

/// Checks a bridge and its ports. Its own carrier proves nothing, because any guest's TAP device provides one.
pub(super) fn check_bridge(bridge: &Link, working_port: &mut Option<u32>, needs_port: bool) -> Result<(), String> {
    if !bridge.is_up {
        return Err(format!("the bridge {} is down", bridge.name));
    }
    let works = |port: &Link| port.master == Some(bridge.index) && port.has_carrier;
    if working_port.is_some_and(|index| Link::by_index(index).is_ok_and(|port| works(&port))) {
        return Ok(());
    }
    let mut ports = bridge.ports().map_err(|error| format!("cannot list the ports of {}: {error}", bridge.name))?;
    ports.retain(|port| port.kind != "tun");
    // Next to any other kind of port, a veth device leads to a container.
    if ports.iter().any(|port| port.kind != "veth") {
        ports.retain(|port| port.kind != "veth");
    }
    match ports.iter().find(|port| works(port)) {
        Some(port) => *working_port = Some(port.index),
        None if ports.is_empty() && !needs_port && working_port.is_none() => {}
        None => return Err(format!("the bridge {} has no uplink with a carrier", bridge.name)),
    }
    Ok(())
}

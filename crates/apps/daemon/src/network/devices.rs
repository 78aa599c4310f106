//! The TAP and macvtap devices of floating addresses. The daemon creates one before it starts a replica, repairs it
//! while the replica runs, and removes it afterwards. The replica activates it once it is the primary.
//!
//! Each device has a file, so that a restarted daemon needs no store to continue.

use pollux_api::spec::Mac;
use pollux_io::net::{Link, Uplink, UplinkMode};
use serde::{Deserialize, Serialize};
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};

/// The MAC address of the guest's next hop in routed mode. It is the same on all hosts, so that the guest's neighbor
/// cache stays valid after a failover.
const ROUTER_MAC: Mac = Mac([0xfe, 0x50, 0x4c, 0x58, 0, 1]);
/// The MAC address of a TAP device in a bridge: the highest unicast address, as in Xen. A bridge takes the lowest address
/// of its ports. If it took this one, which is local on each host of the workload, those could not reach its host.
const BRIDGE_PORT_MAC: Mac = Mac([0xfe, 0xff, 0xff, 0xff, 0xff, 0xff]);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Device {
    pub(super) name: String,
    pub(super) address: Ipv4Addr,
    /// The guest's MAC address.
    pub(super) mac: Mac,
}

/// Runs `ip` with `args`, which are separated by spaces.
pub(super) fn ip(args: &str) -> Result<(), String> {
    let output = Command::new("ip").args(args.split(' ')).stdin(Stdio::null()).output();
    match output.map_err(|error| format!("cannot run `ip`: {error}"))? {
        output if output.status.success() => Ok(()),
        output => Err(format!("`ip {args}` has failed: {}", String::from_utf8_lossy(&output.stderr).trim())),
    }
}

/// Sets `net.ipv4.TABLE.DEVICE.KEY`.
fn sysctl(table: &str, device: &str, key: &str, value: &str) -> Result<(), String> {
    let path = format!("/proc/sys/net/ipv4/{table}/{device}/{key}");
    std::fs::write(&path, value).map_err(|error| format!("cannot write {path}: {error}"))
}

impl Device {
    /// `host` is the address of this host's gateway, which keeps the names of hosts on one machine apart.
    pub(super) fn new(address: Ipv4Addr, mac: [u8; 6], host: Option<Ipv4Addr>) -> Self {
        let name = format!("px{:08x}-{:x}", address.to_bits(), host.map_or(0, |host| host.to_bits() as u16));
        Self { name, address, mac: Mac(mac) }
    }

    fn is_intact(&self, uplink: &Uplink) -> bool {
        let Ok(link) = Link::by_name(&self.name) else { return false };
        match uplink.mode {
            UplinkMode::Bridge => {
                link.is_up && Link::by_name(&uplink.device).is_ok_and(|bridge| link.master == Some(bridge.index))
            }
            UplinkMode::Interface => true,
            UplinkMode::Routed => link.is_up,
        }
    }

    /// Creates the device, or restores its configuration.
    pub(super) fn ensure(&self, uplink: &Uplink) -> Result<(), String> {
        if self.is_intact(uplink) {
            return Ok(());
        }
        let Self { name, address, mac } = self;
        let device = &uplink.device;
        tracing::info!(name, %address, "setting up a device");
        if Link::by_name(name).is_err() {
            ip(&match uplink.mode {
                UplinkMode::Interface => {
                    // Once the replica has exited, the device's frames reach the host. Without `arp off`, the host would
                    // answer requests for its own addresses with the guest's MAC address, and attract the guest's traffic.
                    // The host does not know which multicast groups the guest joins, so it must pass all.
                    let flags = "arp off allmulticast on";
                    format!("link add link {device} name {name} address {mac} {flags} type macvtap mode bridge")
                }
                UplinkMode::Bridge | UplinkMode::Routed => format!("tuntap add dev {name} mode tap"),
            })?;
            // Otherwise the host would send IPv6 solicitations from the device. Without IPv6, this fails.
            let _ = ip(&format!("link set dev {name} addrgenmode none"));
        }
        match uplink.mode {
            UplinkMode::Bridge => ip(&format!("link set dev {name} address {BRIDGE_PORT_MAC} master {device} up")),
            // While it is up, other macvtap devices on this host cannot reach a primary on another host.
            UplinkMode::Interface => Ok(()),
            UplinkMode::Routed => {
                for interface in [name, device] {
                    sysctl("conf", interface, "forwarding", "1")?;
                    sysctl("neigh", interface, "proxy_delay", "0")?;
                }
                sysctl("conf", name, "proxy_arp", "1")?;
                // The route of a killed replica stops counting at once.
                sysctl("conf", name, "ignore_routes_with_linkdown", "1")?;
                ip(&format!("link set dev {name} address {ROUTER_MAC} up"))?;
                ip(&format!("neigh replace {address} lladdr {mac} dev {name} nud permanent"))?;
                self.answer_arp(uplink)
            }
        }
    }

    /// Makes the uplink answer ARP requests for the address, while the route leads to the device. The kernel drops this
    /// entry when the uplink goes down.
    pub(super) fn answer_arp(&self, uplink: &Uplink) -> Result<(), String> {
        ip(&format!("neigh replace proxy {} dev {}", self.address, uplink.device))
    }

    pub(super) fn remove(&self, uplink: &Uplink) -> Result<(), String> {
        if uplink.mode == UplinkMode::Routed {
            // The entry may be gone already.
            let _ = ip(&format!("neigh del proxy {} dev {}", self.address, uplink.device));
        }
        if Link::by_name(&self.name).is_ok() { ip(&format!("link del dev {}", self.name)) } else { Ok(()) }
    }
}

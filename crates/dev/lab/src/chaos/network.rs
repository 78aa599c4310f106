//! Simulates several hosts on one machine. Each host is a network namespace, connected to the clients by one
//! bridge and to the other hosts, through its own [`Wire`], by a second bridge.
//!
//! ```text
//!  clients, switch ── bridge 198.18.N.1 ─┬─ veth ─ host a 198.18.N.2 ── tap 198.19.N.1 ── wire ─┐
//!                                        ├─ veth ─ host b 198.18.N.3 ── tap 198.19.N.2 ── wire ─┼─ bridge
//!                                        └─ veth ─ host c 198.18.N.4 ── tap 198.19.N.3 ── wire ─┘
//! ```
//!
//! The addresses are in the range that RFC 2544 reserves for tests. TAP devices are opened in this process's
//! namespace and stay open when they are moved. Dropping the [`Network`] removes everything that it created.

use super::wire::{LinkConditions, Wire};
use anyhow::{Context, Result, bail};
use pollux_store::test_cluster::MemberHost;
use std::process::Command;

/// Port of the backups and the switch. These networks are private, so it is always free.
const PORT: u16 = 7878;
/// Suffixes that form the namespace names.
const HOST_SUFFIXES: [&str; 3] = ["a", "b", "c"];

/// The hosts' namespaces and links.
pub struct Network {
    name_prefix: String,
    subnet: u32,
    /// Each host's link to the other hosts.
    wires: Vec<Wire>,
}

/// Returns the reason that network namespaces are unavailable, if they are.
pub fn unavailable_reason() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("network namespaces need root".into());
    }
    if ip("netns list").is_err() {
        return Some("`ip netns` is not available (Debian package iproute2)".into());
    }
    if !std::path::Path::new("/dev/net/tun").exists() {
        return Some("/dev/net/tun does not exist".into());
    }
    None
}

fn ip(args: &str) -> Result<()> {
    let output = Command::new("ip").args(args.split(' ')).output().context("cannot start `ip`")?;
    if !output.status.success() {
        bail!("ip {args}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

/// Deletes the namespaces and bridges with the given name prefix on drop, if the flag is set.
struct CleanupGuard<'a>(&'a str, bool);

impl Drop for CleanupGuard<'_> {
    fn drop(&mut self) {
        if self.1 {
            delete_devices(self.0);
        }
    }
}

fn delete_devices(name_prefix: &str) {
    for host in HOST_SUFFIXES {
        let _ = ip(&format!("netns del {name_prefix}{host}"));
    }
    for bridge in ["", "l"] {
        let _ = ip(&format!("link del {name_prefix}{bridge}"));
    }
}

impl Network {
    /// Creates the network for two or three hosts.
    pub fn create(seed: u64, hosts: usize) -> Result<Self> {
        let pid = std::process::id();
        let (name_prefix, subnet) = (format!("pxc{pid}"), pid % 250);
        let mut guard = CleanupGuard(&name_prefix, true);
        for bridge in ["", "l"] {
            ip(&format!("link add {name_prefix}{bridge} type bridge"))?;
            ip(&format!("link set {name_prefix}{bridge} up"))?;
        }
        ip(&format!("addr add 198.18.{subnet}.1/24 dev {name_prefix}"))?;
        let mut wires = Vec::new();
        for (host, number) in HOST_SUFFIXES.iter().zip(1..).take(hosts) {
            let name = format!("{name_prefix}{host}");
            ip(&format!("netns add {name}"))?;
            ip(&format!("link add {name} type veth peer name eth0 netns {name}"))?;
            ip(&format!("link set {name} master {name_prefix} up"))?;
            ip(&format!("-n {name} link set lo up"))?;
            ip(&format!("-n {name} addr add 198.18.{subnet}.{}/24 dev eth0", number + 1))?;
            ip(&format!("-n {name} link set eth0 up"))?;
            let [inner, outer] = ["r", "l"].map(|end| format!("{name}{end}"));
            let ends = [&inner, &outer].map(|end| pollux_io::open_tap(end).context("cannot create a TAP device"));
            let [inner_tap, outer_tap] = ends;
            ip(&format!("link set {outer} mtu 9000 master {name_prefix}l up"))?;
            ip(&format!("link set {inner} netns {name}"))?;
            ip(&format!("-n {name} addr add 198.19.{subnet}.{number}/24 dev {inner}"))?;
            ip(&format!("-n {name} link set {inner} mtu 9000 up"))?;
            wires.push(Wire::connect(inner_tap?, outer_tap?, seed.wrapping_add(number))?);
        }
        guard.1 = false;
        drop(guard);
        Ok(Self { name_prefix, subnet, wires })
    }

    /// Changes the conditions on the link between `host` and the other hosts.
    pub fn set_conditions(&self, host: usize, update: impl FnOnce(&mut LinkConditions)) {
        self.wires[host].update_conditions(update);
    }

    /// Removes all link faults.
    pub fn clear_link_faults(&self) {
        self.wires.iter().for_each(|wire| wire.update_conditions(|conditions| *conditions = LinkConditions::default()));
    }

    /// Returns the numbers of delivered and dropped frames.
    pub fn frame_counts(&self) -> [u64; 2] {
        self.wires.iter().map(Wire::frame_counts).fold([0; 2], |sum, frames| [sum[0] + frames[0], sum[1] + frames[1]])
    }

    /// Connects `host` to the client network or disconnects it.
    pub fn set_client_link(&self, host: usize, up: bool) -> Result<()> {
        let (suffix, state) = (HOST_SUFFIXES[host], if up { "up" } else { "down" });
        ip(&format!("link set {}{suffix} {state}", self.name_prefix))
    }

    /// Returns the command prefix that runs a program on `host`.
    pub fn command_prefix(&self, host: usize) -> Vec<String> {
        ["ip", "netns", "exec", &format!("{}{}", self.name_prefix, HOST_SUFFIXES[host])].map(String::from).to_vec()
    }

    /// Returns the listen address of the backup on `host`.
    pub fn backup_listen_address(&self, host: usize) -> String {
        format!("198.19.{}.{}:{PORT}", self.subnet, host + 1)
    }

    /// Returns the IP address of the clients.
    pub fn client_address(&self) -> String {
        format!("198.18.{}.1", self.subnet)
    }

    /// Returns the command prefix and address for an etcd member on `host`. If that host does not exist, the member
    /// runs in the clients' namespace.
    pub fn etcd_member_host(&self, host: usize) -> MemberHost {
        if host >= self.wires.len() {
            return MemberHost { command_prefix: Vec::new(), address: self.client_address() };
        }
        MemberHost {
            command_prefix: self.command_prefix(host),
            address: format!("198.18.{}.{}", self.subnet, host + 2),
        }
    }

    /// Returns the listen address of the switch.
    pub fn switch_listen_address(&self) -> String {
        format!("tcp:{}:{PORT}", self.client_address())
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        delete_devices(&self.name_prefix);
    }
}

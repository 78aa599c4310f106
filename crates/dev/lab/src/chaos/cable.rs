//! Hosts on one machine: a network namespace each, joined to the clients' side by a bridge, and to each other by a second
//! one, to which each has a [`Wire`] of its own.
//!
//! ```text
//!  clients, switch ── bridge 198.18.N.1 ─┬─ veth ─ host a 198.18.N.2 ── tap 198.19.N.1 ── wire ─┐
//!                                        ├─ veth ─ host b 198.18.N.3 ── tap 198.19.N.2 ── wire ─┼─ bridge
//!                                        └─ veth ─ host c 198.18.N.4 ── tap 198.19.N.3 ── wire ─┘
//! ```
//!
//! The addresses are those that RFC 2544 keeps for tests. The devices are made in this process's own namespace and moved:
//! an open TAP device stays open. Invariant: everything made here is gone when the value is.

use super::wire::{Weather, Wire};
use anyhow::{Context, Result, bail};
use pollux_store::trial::Site;
use std::process::Command;

/// The port of backups, and of the switch; nobody else is in these networks.
const PORT: u16 = 7878;
/// What is added to the tag for the name of a host.
const HOSTS: [&str; 3] = ["a", "b", "c"];

/// The hosts and what is between them.
pub struct Cable {
    tag: String,
    net: u32,
    /// Each host's, from it to the others and back.
    wires: Vec<Wire>,
}

/// Why there can be no namespaces here; `None`: there can.
pub fn obstacle() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("network namespaces need root".into());
    }
    if run("netns list").is_err() {
        return Some("there is no `ip netns` (Debian's package iproute2)".into());
    }
    if !std::path::Path::new("/dev/net/tun").exists() {
        return Some("there is no /dev/net/tun".into());
    }
    None
}

fn run(words: &str) -> Result<()> {
    let output = Command::new("ip").args(words.split(' ')).output().context("cannot start `ip`")?;
    if !output.status.success() {
        bail!("ip {words}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

/// Takes the namespaces and the bridges away again.
struct Cleaner<'a>(&'a str, bool);

impl Drop for Cleaner<'_> {
    fn drop(&mut self) {
        if self.1 {
            clean(self.0);
        }
    }
}

fn clean(tag: &str) {
    for host in HOSTS {
        let _ = run(&format!("netns del {tag}{host}"));
    }
    for bridge in ["", "l"] {
        let _ = run(&format!("link del {tag}{bridge}"));
    }
}

impl Cable {
    /// Makes it all, for two or three hosts.
    pub fn lay(seed: u64, hosts: usize) -> Result<Self> {
        let pid = std::process::id();
        let (tag, net) = (format!("pxc{pid}"), pid % 250);
        let mut cleaner = Cleaner(&tag, true);
        for bridge in ["", "l"] {
            run(&format!("link add {tag}{bridge} type bridge"))?;
            run(&format!("link set {tag}{bridge} up"))?;
        }
        run(&format!("addr add 198.18.{net}.1/24 dev {tag}"))?;
        let mut wires = Vec::new();
        for (host, number) in HOSTS.iter().zip(1..).take(hosts) {
            let name = format!("{tag}{host}");
            run(&format!("netns add {name}"))?;
            run(&format!("link add {name} type veth peer name eth0 netns {name}"))?;
            run(&format!("link set {name} master {tag} up"))?;
            run(&format!("-n {name} link set lo up"))?;
            run(&format!("-n {name} addr add 198.18.{net}.{}/24 dev eth0", number + 1))?;
            run(&format!("-n {name} link set eth0 up"))?;
            let [inner, outer] = ["r", "l"].map(|end| format!("{name}{end}"));
            let ends =
                [&inner, &outer].map(|end| pollux_io::open_tap(end).context("cannot make a TAP device"));
            let [near, far] = ends;
            run(&format!("link set {outer} mtu 9000 master {tag}l up"))?;
            run(&format!("link set {inner} netns {name}"))?;
            run(&format!("-n {name} addr add 198.19.{net}.{number}/24 dev {inner}"))?;
            run(&format!("-n {name} link set {inner} mtu 9000 up"))?;
            wires.push(Wire::lay(near?, far?, seed.wrapping_add(number))?);
        }
        cleaner.1 = false;
        drop(cleaner);
        Ok(Self { tag, net, wires })
    }

    /// Changes the weather between a host and all others.
    pub fn change(&self, host: usize, change: impl FnOnce(&mut Weather)) {
        self.wires[host].change(change);
    }

    /// Lets everything through between all hosts.
    pub fn clear(&self) {
        self.wires.iter().for_each(|wire| wire.change(|weather| *weather = Weather::default()));
    }

    /// Frames carried and lost so far.
    pub fn frames(&self) -> [u64; 2] {
        self.wires
            .iter()
            .map(Wire::frames)
            .fold([0; 2], |sum, frames| [sum[0] + frames[0], sum[1] + frames[1]])
    }

    /// Plugs a host into the clients' network, or out of it.
    pub fn plug_service(&self, host: usize, plugged: bool) -> Result<()> {
        let (end, state) = (HOSTS[host], if plugged { "up" } else { "down" });
        run(&format!("link set {}{end} {state}", self.tag))
    }

    /// What goes before a command that runs on a host.
    pub fn wrapper(&self, host: usize) -> Vec<String> {
        ["ip", "netns", "exec", &format!("{}{}", self.tag, HOSTS[host])].map(String::from).to_vec()
    }

    /// Where a host's backup listens.
    pub fn backup_listen(&self, host: usize) -> String {
        format!("198.19.{}.{}:{PORT}", self.net, host + 1)
    }

    /// The address of the clients' own side.
    pub fn outside(&self) -> String {
        format!("198.18.{}.1", self.net)
    }

    /// Where a process runs that belongs to a host, or beside the clients if there is no such host.
    pub fn site(&self, host: usize) -> Site {
        if host >= self.wires.len() {
            return Site { wrapper: Vec::new(), address: self.outside() };
        }
        Site { wrapper: self.wrapper(host), address: format!("198.18.{}.{}", self.net, host + 2) }
    }

    /// Where the switch listens.
    pub fn switch_listen(&self) -> String {
        format!("tcp:{}:{PORT}", self.outside())
    }
}

impl Drop for Cable {
    fn drop(&mut self) {
        clean(&self.tag);
    }
}

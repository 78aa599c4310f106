//! A network namespace for each member, so that members can be cut off from each other and still be reached by clients.
//!
//! The addresses are those that RFC 2544 keeps for tests. Everything made here is gone when the value is.

use crate::trial::Site;
use std::io;
use std::process::Command;

fn ip(words: &str) -> io::Result<()> {
    let output = Command::new("ip").args(words.split(' ')).output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("ip {words}: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

pub(super) struct Net {
    /// Of all names that are made.
    tag: String,
    net: u32,
    hosts: usize,
}

impl Net {
    pub(super) fn lay(hosts: usize) -> io::Result<Self> {
        let pid = std::process::id();
        let net = Self { tag: format!("pxe{pid}"), net: pid % 250, hosts };
        let tag = &net.tag;
        ip(&format!("link add {tag} type bridge"))?;
        ip(&format!("addr add 198.19.{}.1/24 dev {tag}", net.net))?;
        ip(&format!("link set {tag} up"))?;
        for host in 0..hosts {
            let (name, address) = (format!("{tag}{host}"), net.address(host));
            ip(&format!("netns add {name}"))?;
            ip(&format!("link add {name} type veth peer name eth0 netns {name}"))?;
            ip(&format!("link set {name} master {tag} up"))?;
            ip(&format!("-n {name} link set lo up"))?;
            ip(&format!("-n {name} addr add {address}/24 dev eth0"))?;
            ip(&format!("-n {name} link set eth0 up"))?;
        }
        Ok(net)
    }

    fn address(&self, host: usize) -> String {
        format!("198.19.{}.{}", self.net, host + 2)
    }

    pub(super) fn sites(&self) -> Vec<Site> {
        let wrapper =
            |host| ["ip", "netns", "exec", &format!("{}{host}", self.tag)].map(String::from).to_vec();
        (0..self.hosts).map(|host| Site { wrapper: wrapper(host), address: self.address(host) }).collect()
    }

    /// Cuts a host off from the others, and not from this process; or joins it again.
    pub(super) fn set_isolated(&self, host: usize, isolated: bool) {
        let verb = if isolated { "add" } else { "del" };
        for other in (0..self.hosts).filter(|other| *other != host) {
            let name = format!("{}{host}", self.tag);
            ip(&format!("-n {name} route {verb} blackhole {}/32", self.address(other))).expect("a route");
        }
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        for host in 0..self.hosts {
            let _ = ip(&format!("netns del {}{host}", self.tag));
        }
        let _ = ip(&format!("link del {}", self.tag));
    }
}

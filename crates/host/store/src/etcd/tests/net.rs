//! One network namespace per etcd member, so that members can be partitioned from each other while clients
//! still reach them.
//!
//! The addresses are from the test range of RFC 2544. Dropping [`TestNetwork`] removes all namespaces and
//! links.

use crate::test_cluster::MemberHost;
use std::io;
use std::process::Command;

fn ip(args: &str) -> io::Result<()> {
    let output = Command::new("ip").args(args.split(' ')).output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("ip {args}: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

pub(super) struct TestNetwork {
    /// The prefix of all namespace and link names.
    name_prefix: String,
    subnet: u32,
    hosts: usize,
}

impl TestNetwork {
    pub(super) fn create(hosts: usize) -> io::Result<Self> {
        let pid = std::process::id();
        let net = Self { name_prefix: format!("pxe{pid}"), subnet: pid % 250, hosts };
        let name_prefix = &net.name_prefix;
        ip(&format!("link add {name_prefix} type bridge"))?;
        ip(&format!("addr add 198.19.{}.1/24 dev {name_prefix}", net.subnet))?;
        ip(&format!("link set {name_prefix} up"))?;
        for host in 0..hosts {
            let name = format!("{name_prefix}{host}");
            let address = net.address(host);
            ip(&format!("netns add {name}"))?;
            ip(&format!("link add {name} type veth peer name eth0 netns {name}"))?;
            ip(&format!("link set {name} master {name_prefix} up"))?;
            ip(&format!("-n {name} link set lo up"))?;
            ip(&format!("-n {name} addr add {address}/24 dev eth0"))?;
            ip(&format!("-n {name} link set eth0 up"))?;
        }
        Ok(net)
    }

    fn address(&self, host: usize) -> String {
        format!("198.19.{}.{}", self.subnet, host + 2)
    }

    pub(super) fn member_hosts(&self) -> Vec<MemberHost> {
        let wrapper = |host| ["ip", "netns", "exec", &format!("{}{host}", self.name_prefix)].map(String::from).to_vec();
        (0..self.hosts).map(|host| MemberHost { command_prefix: wrapper(host), address: self.address(host) }).collect()
    }

    /// Partitions `host` from the other members, but not from this process, or heals the partition.
    pub(super) fn set_isolated(&self, host: usize, isolated: bool) {
        let verb = if isolated { "add" } else { "del" };
        for other in (0..self.hosts).filter(|other| *other != host) {
            let name = format!("{}{host}", self.name_prefix);
            ip(&format!("-n {name} route {verb} blackhole {}/32", self.address(other))).expect("change the route");
        }
    }
}

impl Drop for TestNetwork {
    fn drop(&mut self) {
        for host in 0..self.hosts {
            let _ = ip(&format!("netns del {}{host}", self.name_prefix));
        }
        let _ = ip(&format!("link del {}", self.name_prefix));
    }
}

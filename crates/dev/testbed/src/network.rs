//! Hosts and a hub as network namespaces, with two Ethernet segments between them. It needs root and iproute2.
//!
//! `eth0` (10.78.0.0/24) carries the cluster's own traffic, and `eth1` (10.79.0.0/24) that of clients. In the hub both
//! are bridges, whose ports are named `eth0-HOST` and `eth1-HOST`. The hub's index follows the last host's, and each
//! namespace has the addresses that end in its index plus one. A *container* is a further namespace on a host's bridge.

use anyhow::{Context, Result, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::io::Write;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::process::{Command, Stdio};

/// The namespaces. Dropping the value deletes them.
#[derive(Debug)]
pub struct HostNetwork {
    prefix: String,
    hub: usize,
    /// The number of containers. Their indices follow the hub's.
    containers: usize,
}

/// Runs `ip` with `flags`, and one command for each line of `commands`. Returns its output.
fn ip(flags: &[&str], commands: &str) -> Result<String> {
    let mut command = Command::new("ip");
    command.args(flags).args(["-batch", "-"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().context("cannot start `ip`")?;
    writeln!(child.stdin.take().context("cannot write to `ip`")?, "{commands}")?;
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "cannot run `ip {commands}`: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

impl HostNetwork {
    /// The segment between the hosts.
    pub const CLUSTER_SEGMENT: usize = 0;
    /// The segment of the clients.
    pub const SERVICE_SEGMENT: usize = 1;
    pub const SEGMENTS: [usize; 2] = [Self::CLUSTER_SEGMENT, Self::SERVICE_SEGMENT];

    /// Creates `hosts` hosts and the hub. `name` must be unique in this process.
    pub fn create(name: &str, hosts: usize) -> Result<Self> {
        let network = Self { prefix: format!("px-{name}-{}-", std::process::id()), hub: hosts, containers: 0 };
        for host in (0..=hosts).rev() {
            let namespace = network.namespace(host);
            ip(&[], &format!("netns add {namespace}"))?;
            for segment in Self::SEGMENTS {
                let device = format!("eth{segment}");
                let port = format!("eth{segment}-{host}");
                let add = match host == hosts {
                    true => format!("link add {device} address 02:00:00:00:0{segment}:04 type bridge"),
                    false => {
                        format!("link add {port} up master {device} type veth peer name {device} netns {namespace}")
                    }
                };
                network.ip(hosts, &add)?;
                let address = format!("address add 10.{}.0.{}/24 dev {device}", 78 + segment, host + 1);
                network.ip(host, &format!("{address}\nlink set {device} up\nlink set lo up"))?;
            }
        }
        Ok(network)
    }

    /// The index of the hub, which is also the number of hosts.
    #[must_use]
    pub fn hub(&self) -> usize {
        self.hub
    }

    /// The address of a host or the hub on [`Self::CLUSTER_SEGMENT`].
    #[must_use]
    pub fn cluster_ip(host: usize) -> Ipv4Addr {
        Ipv4Addr::new(10, 78, 0, host as u8 + 1)
    }

    /// The address of a host or the hub on [`Self::SERVICE_SEGMENT`].
    #[must_use]
    pub fn service_ip(host: usize) -> Ipv4Addr {
        Ipv4Addr::new(10, 79, 0, host as u8 + 1)
    }

    /// Moves the calling thread into a namespace. Threads and processes that it starts later are there too.
    pub fn enter(&self, host: usize) -> Result<()> {
        let path = format!("/run/netns/{}", self.namespace(host));
        let namespace = File::open(&path).with_context(|| format!("cannot open {path}"))?;
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
            .with_context(|| format!("cannot enter {path}"))
    }

    /// Calls `work` on a thread in a namespace. Sockets that it opens stay in that namespace.
    pub fn run_in<T: Send>(&self, host: usize, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                self.enter(host)?;
                work()
            });
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// The name of a host's namespace, or the hub's.
    #[must_use]
    pub fn namespace(&self, host: usize) -> String {
        format!("{}{host}", self.prefix)
    }

    /// Runs each line of `commands` as a command of `ip -brief` in a namespace, and returns the output.
    pub fn ip(&self, host: usize, commands: &str) -> Result<String> {
        ip(&["-brief", "-n", &self.namespace(host)], commands)
    }

    /// A command that executes its further arguments in a namespace.
    #[must_use]
    pub fn exec_prefix(&self, host: usize) -> Vec<String> {
        vec!["ip".into(), "netns".into(), "exec".into(), self.namespace(host)]
    }

    /// Makes a host's `eth1` the uplink of a new bridge `br0`, which takes over its address.
    pub fn add_bridge(&self, host: usize) -> Result<()> {
        let bridge = "address flush dev eth1\nlink add br0 type bridge\nlink set eth1 master br0";
        self.ip(host, &format!("{bridge}\naddress add 10.79.0.{}/24 dev br0\nlink set br0 up", host + 1)).map(drop)
    }

    /// Adds a container to the bridge of [`Self::add_bridge`], and returns its index. Its device `eth0` has `address`,
    /// which must be on [`Self::SERVICE_SEGMENT`]. A host can have one container, whose port is named `container`.
    pub fn add_container(&mut self, host: usize, address: Ipv4Addr) -> Result<usize> {
        let index = self.hub + self.containers + 1;
        let namespace = self.namespace(index);
        ip(&[], &format!("netns add {namespace}"))?;
        self.containers += 1;
        self.ip(host, &format!("link add name container up master br0 type veth peer name eth0 netns {namespace}"))?;
        self.ip(index, &format!("address add {address}/24 dev eth0\nlink set eth0 up\nlink set lo up"))?;
        Ok(index)
    }

    /// Removes the devices that a host's daemon has created for floating addresses, as a reboot does.
    pub(crate) fn remove_workload_devices(&self, host: usize) -> Result<()> {
        for line in self.ip(host, "link")?.lines() {
            let device = line.split([' ', '@']).next().unwrap_or_default();
            if device.starts_with("px") {
                self.ip(host, &format!("link del {device}"))?;
            }
        }
        Ok(())
    }

    /// Connects `hosts` to `segments` (0 and 1), or disconnects them, with one process and so almost at once.
    pub fn set_links(&self, hosts: &[usize], segments: &[usize], is_up: bool) -> Result<()> {
        let state = if is_up { "up" } else { "down" };
        let mut commands = String::new();
        for segment in segments {
            for host in hosts {
                commands += &format!("link set eth{segment}-{host} {state}\n");
            }
        }
        self.ip(self.hub, &commands)?;
        Ok(())
    }
}

impl Drop for HostNetwork {
    fn drop(&mut self) {
        for host in 0..=self.hub + self.containers {
            if let Err(error) = ip(&[], &format!("netns del {}", self.namespace(host))) {
                eprintln!("{error}");
            }
        }
    }
}

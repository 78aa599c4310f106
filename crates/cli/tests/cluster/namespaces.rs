//! Three hosts and a hub as network namespaces, with two Ethernet segments between them.
//!
//! `eth0` (10.78.0.0/24) carries the cluster's own traffic, and `eth1` (10.79.0.0/24) that of clients. In the hub both
//! are bridges, whose ports are named `eth0-HOST` and `eth1-HOST`.

use crate::common::cluster::Cluster;
use crate::common::{POLLUX, Signal, strings};
use pollux_demo::cluster::{HostOptions, LocalCluster};
use std::path::Path;
use std::process::Command;

/// The index of the hub. Like the hosts, it has the addresses that end in its index plus one.
pub const HUB: usize = 3;

/// The namespaces, identified by their common name prefix. Dropping the value deletes them.
pub struct Network(String);

impl Network {
    /// `name` must be unique among the tests.
    pub fn create(name: &str) -> Self {
        let network = Self(format!("px-{name}-{}-", std::process::id()));
        for host in (0..=HUB).rev() {
            let namespace = format!("{}{host}", network.0);
            assert!(Command::new("ip").args(["netns", "add", &namespace]).status().expect("run ip").success());
            network.ip(host, "link set lo up");
            for segment in 0..2 {
                if host == HUB {
                    network.ip(HUB, &format!("link add eth{segment} address 02:00:00:00:0{segment}:04 type bridge"));
                } else {
                    network.ip(
                        HUB,
                        &format!("link add eth{segment}-{host} type veth peer name eth{segment} netns {namespace}"),
                    );
                    network.ip(HUB, &format!("link set eth{segment}-{host} master eth{segment} up"));
                }
                network.ip(host, &format!("address add 10.{}.0.{}/24 dev eth{segment}", 78 + segment, host + 1));
                network.ip(host, &format!("link set eth{segment} up"));
            }
        }
        network
    }

    /// Runs `ip` in a namespace, and returns its output.
    #[track_caller]
    pub fn ip(&self, host: usize, args: &str) -> String {
        let output = Command::new("ip").args(["-n", &format!("{}{host}", self.0)]).args(args.split(' ')).output();
        let output = output.expect("run ip");
        assert!(output.status.success(), "ip {args}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    pub fn exec_prefix(&self, host: usize) -> Vec<String> {
        strings(&["ip", "netns", "exec", &format!("{}{host}", self.0)])
    }

    /// Makes a host's `eth1` the uplink of a new bridge `br0`, which takes over its address.
    pub fn add_bridge(&self, host: usize) {
        let address = format!("address add 10.79.0.{}/24 dev br0", host + 1);
        for args in [
            "address flush dev eth1",
            "link add br0 type bridge",
            "link set eth1 master br0",
            &address,
            "link set br0 up",
        ] {
            self.ip(host, args);
        }
    }

    /// Starts a daemon on each host. `flags` are further flags of `cluster init` and `join`.
    pub fn start_cluster(&self, flags: &[&str], store: Option<&str>) -> Cluster {
        let host = |host| HostOptions {
            prefix: self.exec_prefix(host),
            address: format!("10.78.0.{}:7878", host + 1),
            flags: strings(flags),
        };
        Cluster(
            LocalCluster::start_with(Path::new(POLLUX), (0..HUB).map(host).collect(), store)
                .expect("start the cluster"),
        )
    }

    /// Connects or disconnects both of a host's cables.
    pub fn set_connected(&self, host: usize, is_connected: bool) {
        for segment in 0..2 {
            self.ip(HUB, &format!("link set eth{segment}-{host} {}", if is_connected { "up" } else { "down" }));
        }
    }

    /// The links go down first, so the other hosts receive no TCP reset and must rely on timeouts.
    pub fn power_off(&self, cluster: &Cluster, host: usize) {
        self.set_connected(host, false);
        cluster.signal(host, Signal::KILL);
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for host in 0..=HUB {
            let _ = Command::new("ip").args(["netns", "del", &format!("{}{host}", self.0)]).status();
        }
    }
}

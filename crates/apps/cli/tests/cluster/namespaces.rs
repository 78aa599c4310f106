//! Three hosts and a hub as network namespaces: [`HostNetwork`] with methods that panic on failure.

use crate::common::cluster::Cluster;
use crate::common::{POLLUX, Signal};
use pollux_testbed::{HostNetwork, Layout, StoreKind, Testbed};
use std::path::Path;
use std::sync::Arc;

/// The index of the hub. Like the hosts, it has the addresses that end in its index plus one.
pub const HUB: usize = 3;

pub struct Network(Arc<HostNetwork>);

impl Network {
    /// `name` must be unique among the tests.
    pub fn create(name: &str) -> Self {
        Self(Arc::new(HostNetwork::create(name, HUB).expect("create the namespaces")))
    }

    /// Runs `ip -brief` in a namespace, and returns its output.
    #[track_caller]
    pub fn ip(&self, host: usize, args: &str) -> String {
        self.0.ip(host, args).expect("run ip")
    }

    pub fn exec_prefix(&self, host: usize) -> Vec<String> {
        self.0.exec_prefix(host)
    }

    /// Makes a host's `eth1` the uplink of a new bridge `br0`, which takes over its address.
    pub fn add_bridge(&self, host: usize) {
        self.0.add_bridge(host).expect("create the bridge");
    }

    /// Starts a daemon on each host. `flags` are further flags of `cluster init` and `join`.
    pub fn start_cluster(&self, flags: &[&str], store: Option<&str>) -> Cluster {
        let mut layout = Layout::namespaces(Path::new(POLLUX), self.0.clone());
        layout.flags = flags.iter().map(ToString::to_string).collect();
        if let Some(store) = store {
            layout.store = StoreKind::External(store.into());
        }
        Cluster(Testbed::start_with(layout).expect("start the cluster"))
    }

    /// Connects or disconnects both of a host's cables.
    pub fn set_connected(&self, host: usize, is_connected: bool) {
        self.0.set_links(&[host], &[0, 1], is_connected).expect("change the links");
    }

    /// The links go down first, so the other hosts receive no TCP reset and must rely on timeouts.
    pub fn power_off(&self, cluster: &Cluster, host: usize) {
        self.set_connected(host, false);
        cluster.signal(host, Signal::KILL);
    }
}

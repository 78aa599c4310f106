//! The file in which a daemon lists the addresses of its cluster, and the thread that reads it for a gateway or a NIC.
//!
//! The file outlives the daemon, so the restrictions need neither the daemon nor the store.

use pollux_api::spec::{self, Port, Protocol};
use pollux_fs::FileVersion;
use pollux_gateway::{ClusterAddresses, EgressRule, IpNetwork, Proto, SharedAddresses, Subnet};
use pollux_io::net::NetworkMonitor;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

const RELOAD_INTERVAL: Duration = Duration::from_millis(500);

/// The content of the file. See [`ClusterAddresses`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AddressFile {
    pub hosts: BTreeSet<IpAddr>,
    /// Each is an address and the length of its prefix.
    pub host_networks: BTreeSet<(IpAddr, u8)>,
    pub neighbors: BTreeSet<IpAddr>,
    pub store: BTreeSet<SocketAddr>,
    pub published: Vec<Port>,
}

impl AddressFile {
    /// Returns the path of the file in a host's state directory.
    #[must_use]
    pub fn path(host_dir: &Path) -> PathBuf {
        host_dir.join("network/addresses.json")
    }

    /// Reads the file. A host that is in no cluster has none, which counts as an empty one.
    ///
    /// Fails if the file exists and cannot be read or parsed.
    pub fn read(host_dir: &Path) -> io::Result<Self> {
        match pollux_fs::broker::files::read(&Self::path(host_dir)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            bytes => Ok(serde_json::from_slice(&bytes?)?),
        }
    }
}

/// The addresses that are this host's own.
#[derive(Debug)]
pub struct LocalAddresses {
    /// The addresses of its interfaces, except those of the loopback network.
    pub addresses: BTreeSet<IpAddr>,
    /// The other networks that are its own through a local route. Each is an address and the length of its prefix.
    pub networks: BTreeSet<(IpAddr, u8)>,
    monitor: NetworkMonitor,
    /// Whether a change has not been listed yet.
    is_stale: bool,
}

impl LocalAddresses {
    /// Fails if the interfaces or the routes cannot be listed.
    pub fn list() -> io::Result<Self> {
        let monitor = NetworkMonitor::subscribe()?;
        let mut local = Self { addresses: BTreeSet::new(), networks: BTreeSet::new(), monitor, is_stale: true };
        local.update()?;
        Ok(local)
    }

    /// Lists them again if the kernel has reported a change. After an error, the next call tries again.
    pub fn update(&mut self) -> io::Result<()> {
        self.is_stale |= self.monitor.take_change();
        if self.is_stale {
            let interfaces = if_addrs::get_if_addrs()?;
            self.addresses = interfaces.iter().map(if_addrs::Interface::ip).filter(|ip| !ip.is_loopback()).collect();
            self.networks = local_networks(&self.addresses)?;
            self.is_stale = false;
        }
        Ok(())
    }
}

/// Returns the networks of the local routes, except the loopback network and the single `addresses`.
fn local_networks(addresses: &BTreeSet<IpAddr>) -> io::Result<BTreeSet<(IpAddr, u8)>> {
    let mut networks = BTreeSet::new();
    for IpNetwork { address, prefix } in pollux_io::net::local_routes()? {
        let is_single = prefix == if address.is_ipv4() { 32 } else { 128 };
        let is_listed = is_single && addresses.contains(&address);
        if !is_listed && !address.is_loopback() {
            networks.insert((address, prefix));
        }
    }
    Ok(networks)
}

/// Where the addresses come from.
#[derive(Clone, Debug)]
pub struct AddressSource {
    pub host_dir: PathBuf,
    /// Whether to add the [`LocalAddresses`], which the file lacks if no daemon runs.
    pub lists_interfaces: bool,
    /// Further published ports.
    pub ports: Vec<Port>,
}

impl AddressSource {
    fn combine(&self, file: AddressFile, local: Option<&LocalAddresses>) -> ClusterAddresses {
        let AddressFile { mut hosts, mut host_networks, neighbors, store, published } = file;
        if let Some(local) = local {
            hosts.extend(&local.addresses);
            host_networks.extend(&local.networks);
        }
        let host_networks = host_networks.into_iter().map(|(address, prefix)| IpNetwork { address, prefix }).collect();
        let proto = |port: &Port| if port.protocol == Protocol::Udp { Proto::Udp } else { Proto::Tcp };
        let published = published.iter().chain(&self.ports).map(|port| (proto(port), port.host)).collect();
        ClusterAddresses { hosts, host_networks, neighbors, store, published }
    }

    /// Returns the addresses, and updates them for as long as they are in use.
    ///
    /// Fails if the address file is invalid or unreadable, except for lack of permission, if the interfaces cannot be
    /// listed, or if the thread cannot be started. A failed update keeps the old addresses.
    pub fn watch(self) -> io::Result<SharedAddresses> {
        let path = AddressFile::path(&self.host_dir);
        let mut version = FileVersion::of(&path).ok();
        let mut file = match AddressFile::read(&self.host_dir) {
            // A user who is not the daemon's runs a workload in the foreground.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => AddressFile::default(),
            file => file?,
        };
        let addresses = SharedAddresses::default();
        let mut local = if self.lists_interfaces { Some(LocalAddresses::list()?) } else { None };
        addresses.set(self.combine(file.clone(), local.as_ref()));
        let shared = addresses.clone();
        std::thread::Builder::new().name("addresses".into()).spawn(move || {
            while shared.is_shared() {
                std::thread::sleep(RELOAD_INTERVAL);
                let current = FileVersion::of(&path).ok();
                // Reading wakes the broker. After an error, the last addresses stay restricted.
                if current != version
                    && let Ok(content) = AddressFile::read(&self.host_dir)
                {
                    file = content;
                    version = current;
                }
                if let Some(local) = &mut local
                    && let Err(error) = local.update()
                {
                    tracing::debug!(%error, "cannot list this host's addresses");
                }
                shared.set(self.combine(file.clone(), local.as_ref()));
            }
        })?;
        Ok(addresses)
    }
}

/// Converts the key `allow-egress` of a specification.
#[must_use]
pub fn rules(destinations: &[spec::Destination]) -> Vec<EgressRule> {
    let rule = |destination: &spec::Destination| EgressRule {
        network: destination.network.map(|(network, prefix)| Subnet { network, prefix }),
        port: destination.port,
    };
    destinations.iter().map(rule).collect()
}

//! Keeps the file with the addresses that workloads may not reach ([`AddressFile`]) up to date.

use super::{lock, plan};
use crate::host::config::HostDir;
use crate::store::records::ClusterRecords;
use pollux_cluster::{DesiredState, Host, HostName};
use pollux_replica::egress::{AddressFile, LocalAddresses};
use pollux_store::{ClusterStore, StoreUrl};
use std::collections::BTreeSet;
use std::fs::DirBuilder;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::os::unix::fs::DirBuilderExt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How often this host's interfaces are checked for a change, and the names of the store's servers are resolved.
const LIST_INTERVAL: Duration = Duration::from_millis(500);
const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);
const MAX_REPORTED_NETWORKS: usize = 256;
/// The port at which the members of etcd serve each other by default.
const ETCD_PEER_PORT: u16 = 2380;

/// The sources of the file.
#[derive(Debug, Default)]
struct Sources {
    /// What the cluster's records say. `None` until they were read.
    records: Option<AddressFile>,
    local: BTreeSet<IpAddr>,
    local_networks: BTreeSet<(IpAddr, u8)>,
    store: BTreeSet<SocketAddr>,
}

#[derive(Debug)]
pub(super) struct Addresses {
    dir: HostDir,
    sources: Mutex<Sources>,
    written: Mutex<AddressFile>,
}

/// Returns the addresses of the store's servers. A name that does not resolve is left out.
fn resolve(store: &StoreUrl) -> BTreeSet<SocketAddr> {
    let resolve = |server: &String| server.to_socket_addrs().into_iter().flatten();
    match store {
        StoreUrl::Witness(server) => resolve(server).collect(),
        StoreUrl::Etcd(url) => {
            let members = url.endpoints.iter().flat_map(resolve);
            members.flat_map(|member| [member, SocketAddr::new(member.ip(), ETCD_PEER_PORT)]).collect()
        }
        // A host's ports are closed anyway. A pod may use the API server, with credentials of its own.
        StoreUrl::Host { .. } | StoreUrl::Directory(_) | StoreUrl::Kubernetes(_) => BTreeSet::new(),
    }
}

impl Addresses {
    /// Starts the threads that update the file.
    pub(super) fn start(dir: HostDir, store: ClusterStore) -> io::Result<Arc<Self>> {
        let mut url = store.url();
        // A damaged file is replaced.
        let written = Mutex::new(AddressFile::read(dir.path()).unwrap_or_default());
        let sources = Mutex::new(Sources { store: resolve(&url), ..Sources::default() });
        let addresses = Arc::new(Self { dir, sources, written });
        let mut local = LocalAddresses::list()?;
        addresses.set_local(&local);
        let shared = addresses.clone();
        std::thread::Builder::new().name("resolve".into()).spawn(move || {
            loop {
                let started = Instant::now();
                while started.elapsed() < RESOLVE_INTERVAL && store.url() == url {
                    std::thread::sleep(LIST_INTERVAL);
                }
                url = store.url();
                // Earlier addresses stay, because the resolver may be down.
                let found = resolve(&url);
                lock(&shared.sources).store.extend(found);
            }
        })?;
        let shared = addresses.clone();
        std::thread::Builder::new().name("addresses".into()).spawn(move || {
            loop {
                std::thread::sleep(LIST_INTERVAL);
                let listed = local.update();
                shared.set_local(&local);
                if let Err(error) = listed.and_then(|()| shared.write()) {
                    tracing::debug!(%error, "cannot update the list of addresses");
                }
            }
        })?;
        Ok(addresses)
    }

    fn set_local(&self, local: &LocalAddresses) {
        let mut sources = lock(&self.sources);
        sources.local.clone_from(&local.addresses);
        sources.local_networks.clone_from(&local.networks);
    }

    /// Returns the networks that are this host's through a local route, as many as a report can have.
    pub(super) fn local_networks(&self) -> Vec<(IpAddr, u8)> {
        lock(&self.sources).local_networks.iter().copied().take(MAX_REPORTED_NETWORKS).collect()
    }

    /// Returns the addresses of this host's interfaces.
    pub(super) fn local(&self) -> Vec<IpAddr> {
        lock(&self.sources).local.iter().copied().collect()
    }

    /// Passes on the cluster's records, and the hosts that are up. Performs no I/O.
    pub(super) fn set_records(&self, records: &ClusterRecords, alive: &BTreeSet<HostName>) {
        let mut file = AddressFile::default();
        for host in records.hosts.iter().filter(|host| !host.is_removed) {
            let reported = records.reports.get(&host.name).map_or(&[][..], |(_, report)| &report.addresses);
            file.hosts.extend(reported);
            if let Some((_, report)) = records.reports.get(&host.name) {
                file.host_networks.extend(&report.local_networks);
            }
            file.hosts.extend(host.address.parse::<SocketAddr>().ok().map(|address| address.ip()));
            if alive.contains(&host.name) {
                file.neighbors.extend(reported);
            }
        }
        // A port that a gateway could not bind belongs to a service of its host.
        let faults = records.reports.values().flat_map(|(_, report)| &report.faults);
        let unpublished: BTreeSet<_> =
            faults.filter(|fault| fault.is_port_unpublished).filter_map(|fault| fault.workload.as_ref()).collect();
        for record in records.known_workloads() {
            if record.state.requested.desired == DesiredState::Running && !unpublished.contains(&record.state.name) {
                file.published.extend(&record.spec.ports);
            }
        }
        let mut sources = lock(&self.sources);
        // A store that has lost the reports must not open the hosts' addresses to the workloads.
        let lacks_report = |host: &Host| !host.is_removed && !records.reports.contains_key(&host.name);
        if records.hosts.iter().any(lacks_report)
            && let Some(previous) = &sources.records
        {
            file.hosts.extend(&previous.hosts);
            file.host_networks.extend(&previous.host_networks);
        }
        sources.records = Some(file);
    }

    /// Replaces the file if its content has changed.
    pub(super) fn write(&self) -> io::Result<()> {
        let mut written = lock(&self.written);
        let sources = lock(&self.sources);
        let Some(mut file) = sources.records.clone() else { return Ok(()) };
        file.hosts.extend(&sources.local);
        file.host_networks.extend(&sources.local_networks);
        file.neighbors.retain(|ip| !sources.local.contains(ip));
        file.store.clone_from(&sources.store);
        drop(sources);
        if file != *written {
            DirBuilder::new().recursive(true).mode(0o700).create(plan::path(&self.dir, ""))?;
            pollux_fs::replace(&AddressFile::path(self.dir.path()), 0o600, &serde_json::to_vec(&file)?)?;
            *written = file;
        }
        Ok(())
    }
}

//! A running cluster, and the power switches of its hosts.

use crate::store::outside_prefix;
use crate::{HostNetwork, Layout, LocalCluster, Signal, Store, StoreKind, free_address, timeout_flags};
use anyhow::{Context, Result, ensure};
use pollux_api::{ReplicaStatus, WorkloadInfo};
use pollux_demo::cluster::{HostOptions, NO_REPLICAS_FLAG};
use pollux_demo::processes::command_with_prefix;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::{Deref, Range};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

const DAEMON_PORT: u16 = 7878;
/// Copies the small files of the directory `$0`, which may be a mount that disappears, to `$0.saved`.
const SAVE_SCRIPT: &str =
    r#"mkdir -p "$0.saved" && cd "$0" && find . -type f -size -9M -exec cp --parents {} "$0.saved" \;"#;

/// The hosts of a [`Layout`]. It has all methods of [`LocalCluster`]. Dropping it kills all processes.
#[derive(Debug)]
pub struct Testbed {
    // The fields are dropped in this order, so the namespaces in `layout` outlive all processes.
    store: Store,
    cluster: LocalCluster,
    layout: Layout,
    is_on: Vec<AtomicBool>,
}

impl Deref for Testbed {
    type Target = LocalCluster;

    fn deref(&self) -> &LocalCluster {
        &self.cluster
    }
}

impl Testbed {
    /// Starts the cluster of [`Layout::loopback`].
    pub fn start(pollux: &Path, hosts: usize) -> Result<Self> {
        Self::start_with(Layout::loopback(pollux, hosts))
    }

    /// Starts the store and all daemons.
    pub fn start_with(layout: Layout) -> Result<Self> {
        let testbed = Self::create(layout)?;
        testbed.form_cluster()?;
        Ok(testbed)
    }

    /// Starts only the store, so that the caller can prepare the hosts' directories before [`Self::form_cluster`].
    pub fn create(layout: Layout) -> Result<Self> {
        let mut hosts = Vec::new();
        for (index, host) in layout.hosts.iter().enumerate() {
            let mut prefix = host.wrapper.clone();
            let mut flags = layout.flags.clone();
            if !host.runs_replicas {
                flags.push(NO_REPLICAS_FLAG.into());
            }
            let address = match &layout.network {
                Some(network) => {
                    prefix.extend(network.exec_prefix(index));
                    format!("{}:{DAEMON_PORT}", HostNetwork::cluster_ip(index))
                }
                None => {
                    flags.push(format!("--publish-address={}", LocalCluster::publish_address(index)));
                    free_address()?
                }
            };
            hosts.push(HostOptions { pollux: host.pollux.clone(), prefix, address, flags });
        }
        let is_on = hosts.iter().map(|_| AtomicBool::new(true)).collect();
        let cluster = LocalCluster::create(&layout.parent_directory, hosts)?;
        let store = Store::start(&layout, &cluster)?;
        Ok(Self { store, cluster, layout, is_on })
    }

    /// Makes the hosts join, and starts their daemons.
    pub fn form_cluster(&self) -> Result<()> {
        self.cluster.initialize(self.store.url())
    }

    /// The indices of all hosts.
    #[must_use]
    pub fn hosts(&self) -> Range<usize> {
        0..self.layout.hosts.len()
    }

    #[must_use]
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The hosts' namespaces. Fails on the loopback interface.
    pub fn network(&self) -> Result<&HostNetwork> {
        self.layout.network.as_deref().context("the test bed has no network namespaces")
    }

    /// Where clients reach the published `port` of a host. With namespaces, the clients must be in the hub.
    #[must_use]
    pub fn published(&self, host: usize, port: u16) -> SocketAddr {
        let ip: Ipv4Addr = match self.layout.network {
            Some(_) => HostNetwork::service_ip(host),
            None => LocalCluster::publish_address(host),
        };
        SocketAddr::from((ip, port))
    }

    /// Returns a command for `program` that runs beside the hosts, in the hub if there is one. The process is killed
    /// with the cluster.
    #[must_use]
    pub fn helper_command(&self, program: impl AsRef<Path>) -> Command {
        command_with_prefix(&outside_prefix(&self.layout, &self.cluster), program.as_ref())
    }

    /// Runs `pollux run -d ARGS` on a host, with the [`timeout_flags`]. Returns its standard output.
    pub fn run_detached(&self, host: usize, args: &[impl AsRef<str>]) -> Result<String> {
        let timeout_flags = timeout_flags();
        let mut all = vec!["run", "-d"];
        all.extend(timeout_flags.iter().map(String::as_str));
        all.extend(args.iter().map(AsRef::as_ref));
        self.run(host, &all)
    }

    /// Whether a host has power.
    #[must_use]
    pub fn is_on(&self, host: usize) -> bool {
        self.is_on[host].load(Ordering::Relaxed)
    }

    /// Kills all processes of `hosts`. With namespaces, the links go down first, so the other hosts receive no TCP
    /// reset and must rely on timeouts. The page cache is not lost.
    pub fn power_off(&self, hosts: &[usize]) -> Result<()> {
        if let Some(network) = &self.layout.network {
            // A host without links still reaches a directory, where it could win an election before it is killed.
            if self.layout.store == StoreKind::Directory {
                self.signal_hosts(hosts, Signal::STOP)?;
            }
            network.set_links(hosts, &HostNetwork::SEGMENTS, false)?;
        }
        self.signal_hosts(hosts, Signal::KILL)?;
        for &host in hosts {
            self.is_on[host].store(false, Ordering::Relaxed);
            if self.store.has_member_on(host) {
                self.store.etcd()?.kill(host);
            }
        }
        Ok(())
    }

    /// Connects a host, and starts its member of etcd if the host was off. [`Self::start_daemon`] completes the boot.
    pub fn power_on(&self, host: usize) -> Result<()> {
        let was_on = self.is_on[host].swap(true, Ordering::Relaxed);
        if let Some(network) = &self.layout.network {
            if !was_on {
                network.remove_workload_devices(host)?;
            }
            network.set_links(&[host], &HostNetwork::SEGMENTS, true)?;
        }
        if !was_on && self.store.has_member_on(host) {
            self.store.etcd()?.spawn_member(host)?;
        }
        Ok(())
    }

    /// Starts a host's daemon unless it runs. Fails if the daemon exits.
    pub fn start_daemon(&self, host: usize) -> Result<()> {
        if self.client(host).daemon().is_listening() {
            return Ok(());
        }
        self.restart_host(host)
    }

    /// The hosts that are on and have a replica of workload `name`, each with the replica's status.
    #[must_use]
    pub fn replicas(&self, name: &str) -> Vec<(usize, ReplicaStatus)> {
        let mut replicas = Vec::new();
        for host in self.hosts().filter(|host| self.is_on(*host)) {
            if let Ok(status) = self.replica(host, name).status() {
                replicas.push((host, status));
            }
        }
        replicas
    }

    /// The file of the first volume on `host` that is, or was last, labeled for workload `name`. It need not exist.
    #[must_use]
    pub fn volume_file(&self, host: usize, name: &str) -> Option<std::path::PathBuf> {
        for entry in self.host_dir(host).join("volumes").read_dir().ok()?.flatten() {
            let bytes = std::fs::read(entry.path().join("user.json")).unwrap_or_default();
            if serde_json::from_slice(&bytes).is_ok_and(|user: serde_json::Value| user["workload"] == name) {
                return Some(entry.path().join("data/volume.img"));
            }
        }
        None
    }

    /// The hosts of a workload's primary and of its backups, in this order.
    pub fn placement(&self, info: &WorkloadInfo) -> Result<Vec<usize>> {
        info.primary.iter().chain(&info.backups).map(|host| self.host_index(Some(host))).collect()
    }

    /// Keeps the cluster's directory, and adds each host's view of the cluster and a copy of its small files.
    pub fn save_logs(&self) -> Result<()> {
        self.keep_directory();
        for host in self.hosts() {
            let mut view = String::new();
            for args in [&["ls"][..], &["--json", "ls"], &["cluster", "hosts"], &["events", "--until=0s"]] {
                view += &self.run(host, args).unwrap_or_else(|error| format!("{error}\n"));
            }
            std::fs::write(self.host_dir(host).with_extension("txt"), view)?;
            let status = Command::new("sh").args(["-c", SAVE_SCRIPT]).arg(self.host_dir(host)).status()?;
            ensure!(status.success(), "cannot copy the files of {}", LocalCluster::host_name(host));
        }
        Ok(())
    }
}

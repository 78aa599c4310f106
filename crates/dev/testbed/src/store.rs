//! The store of a test bed, and its outages.

use crate::{HostNetwork, Layout, LocalCluster, Signal, free_address, wait_until};
use anyhow::{Context, Result, bail};
use pollux_store::directory::ID_FILE_NAME;
use pollux_store::test_cluster::{self, EtcdCluster, MemberHost};
use pollux_store::{DirectoryStore, StoreUrl};
use rustix::process::{Pid, kill_process};
use serde_json::json;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How long a witness may take to write its tokens.
const WITNESS_START_TIMEOUT: Duration = Duration::from_secs(30);
const WITNESS_PORT: u16 = 7879;
/// The members of [`StoreKind::Etcd`].
const ETCD_MEMBERS: usize = 3;

/// Which store a test bed has. A store outside the hosts runs in the hub, if there is one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoreKind {
    /// The built-in store of the first host.
    BuiltIn,
    /// A directory that all hosts share.
    Directory,
    /// `pollux serve witness`, outside the hosts.
    Witness,
    /// etcd with a member on each of the first three hosts, which fails with its host.
    Etcd,
    /// etcd with one member, outside the hosts.
    SingleEtcd,
    /// The value of `cluster init --store` for a store that the caller runs.
    External(String),
}

/// A running store. Dropping it kills its processes.
#[derive(Debug)]
pub struct Store {
    url: String,
    backend: Backend,
}

#[derive(Debug)]
enum Backend {
    Directory(PathBuf),
    Witness { process: Child, directory: PathBuf },
    Etcd { cluster: Mutex<EtcdCluster>, members: usize },
    External,
}

impl Store {
    pub(crate) fn start(layout: &Layout, cluster: &LocalCluster) -> Result<Self> {
        match &layout.store {
            StoreKind::BuiltIn => Ok(Self { url: String::new(), backend: Backend::External }),
            StoreKind::Directory => {
                let directory = cluster.directory().join("store");
                Ok(Self { url: directory.display().to_string(), backend: Backend::Directory(directory) })
            }
            StoreKind::Witness => Self::start_witness(layout, cluster),
            StoreKind::Etcd => {
                let mut members = Vec::new();
                for host in 0..ETCD_MEMBERS {
                    members
                        .push(MemberHost { command_prefix: cluster.exec_prefix(host), address: ip_of(layout, host) });
                }
                Self::start_etcd(layout, cluster, members)
            }
            StoreKind::SingleEtcd => {
                let address = ip_of(layout, layout.hosts.len());
                let member = MemberHost { command_prefix: outside_prefix(layout, cluster), address };
                Self::start_etcd(layout, cluster, vec![member])
            }
            StoreKind::External(url) => Ok(Self { url: url.clone(), backend: Backend::External }),
        }
    }

    fn start_witness(layout: &Layout, cluster: &LocalCluster) -> Result<Self> {
        let directory = cluster.directory().join("witness");
        fs::create_dir(&directory)?;
        DirectoryStore::init(&directory.join("store"))?;
        let listen = match &layout.network {
            Some(network) => format!("{}:{WITNESS_PORT}", HostNetwork::cluster_ip(network.hub())),
            None => free_address()?,
        };
        let first_host = layout.hosts.first().context("cannot start a witness for no hosts")?;
        let log_path = directory.with_extension("log");
        let log = File::create(&log_path)?;
        let mut command =
            pollux_demo::processes::command_with_prefix(&outside_prefix(layout, cluster), &first_host.pollux);
        command.args(["serve", "witness", "--listen", &listen]);
        command.args(["--dir", "store", "--trust", "trust", "--token-file", "tokens"]);
        command.current_dir(&directory).env("POLLUX_RUN_DIR", &directory);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let process = command.spawn().context("cannot start the witness")?;
        let mut store =
            Self { url: String::new(), backend: Backend::Witness { process, directory: directory.join("store") } };
        let first_token = || {
            let tokens = fs::read_to_string(directory.join("tokens")).unwrap_or_default();
            Ok(tokens.split_once('\n').map(|(first, _)| first.to_owned()))
        };
        store.url = wait_until(WITNESS_START_TIMEOUT, first_token).with_context(|| {
            format!("cannot start the witness: {}", fs::read_to_string(&log_path).unwrap_or_default())
        })?;
        Ok(store)
    }

    fn start_etcd(layout: &Layout, cluster: &LocalCluster, hosts: Vec<MemberHost>) -> Result<Self> {
        if let Some(reason) = test_cluster::unavailable_reason() {
            bail!("cannot start etcd: {reason}");
        }
        let members = hosts.len();
        let start = || Ok(EtcdCluster::start(cluster.directory(), hosts)?);
        let etcd = match &layout.network {
            Some(network) => network.run_in(network.hub(), start)?,
            None => start()?,
        };
        let url = StoreUrl::Etcd(etcd.url("pollux")).to_string();
        Ok(Self { url, backend: Backend::Etcd { cluster: Mutex::new(etcd), members } })
    }

    /// The value of `cluster init --store`. Empty for the built-in store.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The members of etcd. Fails for another kind of store.
    pub fn etcd(&self) -> Result<MutexGuard<'_, EtcdCluster>> {
        let Backend::Etcd { cluster, .. } = &self.backend else { bail!("the store is not etcd") };
        Ok(cluster.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Whether `host` runs a member of etcd.
    pub(crate) fn has_member_on(&self, host: usize) -> bool {
        matches!(self.backend, Backend::Etcd { members: ETCD_MEMBERS, .. }) && host < ETCD_MEMBERS
    }

    /// Raises or clears the alarm with which etcd refuses writes when it has reached its quota. Fails for another store.
    pub fn set_full(&self, is_full: bool) -> Result<()> {
        let action = if is_full { "ACTIVATE" } else { "DEACTIVATE" };
        Ok(self.etcd()?.post("maintenance/alarm", &json!({ "action": action, "memberID": "1", "alarm": "NOSPACE" }))?)
    }

    /// Deletes the whole content, as if the store's disk were replaced. Fails for an external store.
    pub fn erase(&self) -> Result<()> {
        match &self.backend {
            Backend::Directory(directory) => erase_directory(directory),
            Backend::Witness { directory, .. } => {
                erase_directory(directory)?;
                DirectoryStore::init(directory)?;
                Ok(())
            }
            // From the key 0 to the end 0 is every key.
            Backend::Etcd { .. } => {
                Ok(self.etcd()?.post("kv/deleterange", &json!({ "key": "AA==", "range_end": "AA==" }))?)
            }
            Backend::External => bail!("cannot control an external store"),
        }
    }

    /// Starts an outage for all hosts, or ends it. Fails for an external store.
    pub fn set_available(&self, is_available: bool) -> Result<()> {
        match &self.backend {
            // Replicas keep the directory open, so renaming the directory itself would have no effect.
            Backend::Directory(directory) => {
                let id_file = directory.join(ID_FILE_NAME);
                let hidden = id_file.with_extension("hidden");
                if is_available {
                    fs::rename(hidden, id_file)?;
                } else {
                    fs::rename(id_file, hidden)?;
                }
            }
            Backend::Witness { process, .. } => {
                let signal = if is_available { Signal::CONT } else { Signal::STOP };
                kill_process(Pid::from_child(process), signal).context("cannot signal the witness")?;
            }
            Backend::Etcd { members, .. } => {
                let etcd = self.etcd()?;
                for member in 0..*members {
                    etcd.set_stopped(member, !is_available);
                }
            }
            Backend::External => bail!("cannot control an external store"),
        }
        Ok(())
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        if let Backend::Witness { process, .. } = &mut self.backend
            && let Err(error) = process.kill().and_then(|()| process.wait())
        {
            eprintln!("cannot kill the witness: {error}");
        }
    }
}

fn erase_directory(directory: &Path) -> Result<()> {
    // Without this file, no host starts another write.
    fs::remove_file(directory.join(ID_FILE_NAME))?;
    let remove_files = || {
        let mut is_empty = true;
        for entry in fs::read_dir(directory)? {
            is_empty = false;
            // A temporary file may be gone already, and the next pass finds any other that is left.
            _ = fs::remove_file(entry?.path());
        }
        Ok(is_empty.then_some(()))
    };
    wait_until(WITNESS_START_TIMEOUT, remove_files)
}

/// The address at which the hosts reach a host or the hub.
fn ip_of(layout: &Layout, index: usize) -> String {
    match layout.network {
        Some(_) => HostNetwork::cluster_ip(index).to_string(),
        None => "127.0.0.1".into(),
    }
}

/// A command that executes its further arguments outside the hosts, as a process that ends with the cluster.
pub(crate) fn outside_prefix(layout: &Layout, cluster: &LocalCluster) -> Vec<String> {
    let mut prefix = cluster.helper_prefix();
    if let Some(network) = &layout.network {
        prefix.extend(network.exec_prefix(network.hub()));
    }
    prefix
}

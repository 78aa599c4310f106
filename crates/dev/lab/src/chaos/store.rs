//! Runs the store that elects the primary, and injects outages into it. The store is a directory, a witness (a
//! tie-breaker process) or a three-member etcd cluster.
//!
//! See `hosts` for outages that affect one host, and `bounds` for the allowed delays.

use super::network::Network;
use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use pollux_demo::processes::spawn;
use pollux_store::test_cluster::{self, EtcdCluster, MemberHost};
use pollux_store::{AnyStore, DirectoryStore, StoreUrl};
use pollux_trust::Policy;
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Size of the etcd cluster. It tolerates the loss of one member.
const ETCD_MEMBERS: usize = 3;
/// The witness's port in the clients' network.
const WITNESS_PORT: u16 = 7879;
/// Time allowed for the store to respond after it starts.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// Type of the store that elects the primary.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum StoreKind {
    /// A directory shared by all hosts
    #[default]
    Directory,
    /// A `pollux serve witness` process
    Witness,
    /// A three-member etcd cluster (Debian package etcd-server)
    Etcd,
}

/// How a process is made unavailable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum OutageKind {
    /// SIGKILL, followed by a restart.
    Killed,
    /// SIGSTOP, and SIGCONT.
    Stopped,
}

/// The running store. Its processes are killed on drop.
pub struct Store {
    url: StoreUrl,
    policy: Policy,
    backend: Mutex<Backend>,
}

enum Backend {
    Directory(PathBuf),
    Witness(Witness),
    /// The cluster and its failed member, if any.
    Etcd(EtcdCluster, Option<(usize, OutageKind)>),
}

struct Witness {
    directory: PathBuf,
    listen: String,
    trust_dir: Option<PathBuf>,
    process: Child,
}

/// Returns the reason that this type of store is unavailable, if it is.
pub fn unavailable_reason(kind: StoreKind) -> Option<String> {
    if kind == StoreKind::Etcd { test_cluster::unavailable_reason() } else { None }
}

impl Store {
    /// Starts the store with its files in `directory`. Each host gets one etcd member; any others run next to
    /// the clients.
    pub fn start(
        kind: StoreKind,
        directory: &Path,
        network: Option<&Network>,
        trust_dir: Option<&PathBuf>,
    ) -> Result<Self> {
        let policy = Policy::new(trust_dir.cloned(), false);
        let store_dir = directory.join("arbiter");
        let (url, backend) = match kind {
            StoreKind::Directory => {
                DirectoryStore::init(&store_dir)?;
                (StoreUrl::Directory(store_dir.clone()), Backend::Directory(store_dir))
            }
            StoreKind::Witness => {
                DirectoryStore::init(&store_dir)?;
                let listen = match network {
                    Some(network) => format!("{}:{WITNESS_PORT}", network.client_address()),
                    None => TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string(),
                };
                let process = Witness::spawn_process(directory, &listen, trust_dir)?;
                let witness = Witness {
                    directory: directory.into(),
                    listen: listen.clone(),
                    trust_dir: trust_dir.cloned(),
                    process,
                };
                (StoreUrl::Witness(listen), Backend::Witness(witness))
            }
            StoreKind::Etcd => {
                let member_host =
                    |number| network.map_or_else(MemberHost::local, |network| network.etcd_member_host(number));
                let cluster = EtcdCluster::start(directory, (0..ETCD_MEMBERS).map(member_host).collect())?;
                (StoreUrl::Etcd(cluster.url("chaos")), Backend::Etcd(cluster, None))
            }
        };
        let store = Self { url, policy, backend: Mutex::new(backend) };
        let started = Instant::now();
        while let Err(error) = store.url.init(&store.policy) {
            ensure!(started.elapsed() < START_TIMEOUT, "cannot reach the store: {error}");
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(store)
    }

    /// Returns the URL that the hosts use.
    pub fn url(&self) -> &StoreUrl {
        &self.url
    }

    /// Opens a client for the store.
    pub fn open(&self) -> Result<AnyStore> {
        Ok(self.url.open(&self.policy)?)
    }

    fn backend(&self) -> MutexGuard<'_, Backend> {
        self.backend.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the store unreachable for all hosts. Replicas keep a directory store open, so renaming the directory would
    /// have no effect; the file that holds the store ID is renamed instead.
    pub fn start_outage(&self, outage: OutageKind) -> Result<()> {
        match &mut *self.backend() {
            Backend::Directory(directory) => {
                std::fs::rename(directory.join(pollux_store::directory::ID_FILE_NAME), directory.join("away"))?;
            }
            Backend::Witness(witness) => witness.start_outage(outage)?,
            Backend::Etcd(cluster, _) => (0..ETCD_MEMBERS).for_each(|member| cluster.set_stopped(member, true)),
        }
        Ok(())
    }

    /// Ends the outage. An individually failed etcd member stays down.
    pub fn end_outage(&self) -> Result<()> {
        match &mut *self.backend() {
            Backend::Directory(directory) => {
                let (marker, renamed) = (directory.join(pollux_store::directory::ID_FILE_NAME), directory.join("away"));
                if renamed.exists() {
                    std::fs::rename(renamed, marker)?;
                }
            }
            Backend::Witness(witness) => witness.end_outage()?,
            Backend::Etcd(cluster, failed_member) => {
                let is_stopped = |member| *failed_member == Some((member, OutageKind::Stopped));
                (0..ETCD_MEMBERS).for_each(|member| cluster.set_stopped(member, is_stopped(member)));
            }
        }
        Ok(())
    }

    /// Kills or suspends the etcd member on host `on_host`, or the leader if `on_host` is `None`.
    pub fn fail_member(&self, on_host: Option<usize>, outage: OutageKind) {
        if let Backend::Etcd(cluster, failed_member) = &mut *self.backend() {
            let member = on_host.or_else(|| cluster.leader()).unwrap_or(0);
            match outage {
                OutageKind::Killed => cluster.kill(member),
                OutageKind::Stopped => cluster.set_stopped(member, true),
            }
            *failed_member = Some((member, outage));
        }
    }

    /// Restores the failed etcd member and waits until it responds.
    pub fn restore_member(&self) -> Result<()> {
        let Backend::Etcd(cluster, failed_member) = &mut *self.backend() else { return Ok(()) };
        if let Some((member, outage)) = failed_member.take() {
            match outage {
                OutageKind::Killed => cluster.spawn_member(member)?,
                OutageKind::Stopped => cluster.set_stopped(member, false),
            }
            cluster.wait_until_healthy(member)?;
        }
        Ok(())
    }
}

impl Witness {
    fn spawn_process(directory: &Path, listen: &str, trust_dir: Option<&PathBuf>) -> Result<Child> {
        spawn(directory, "witness", |c| {
            c.args(["serve", "witness", "--listen", listen, "--dir"]).arg(directory.join("arbiter"));
            c.envs(trust_dir.map(|trust_dir| ("POLLUX_TRUST", trust_dir)));
        })
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let pid = i32::try_from(self.process.id()).ok().and_then(Pid::from_raw).context("invalid process ID")?;
        Ok(kill_process(pid, signal)?)
    }

    fn start_outage(&mut self, outage: OutageKind) -> Result<()> {
        match outage {
            OutageKind::Stopped => self.signal(Signal::STOP),
            OutageKind::Killed => {
                self.process.kill()?;
                self.process.wait()?;
                Ok(())
            }
        }
    }

    fn end_outage(&mut self) -> Result<()> {
        if self.process.try_wait()?.is_some() {
            self.process = Self::spawn_process(&self.directory, &self.listen, self.trust_dir.as_ref())?;
            return Ok(());
        }
        self.signal(Signal::CONT)
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_store_is_unavailable_during_outage() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let store = Store::start(StoreKind::Directory, directory.path(), None, None).unwrap();
        for outage in [OutageKind::Killed, OutageKind::Stopped] {
            assert!(store.open().is_ok());
            store.start_outage(outage).expect("start the outage");
            assert!(store.open().is_err());
            store.end_outage().unwrap();
        }
        store.end_outage().expect("ending an outage twice is harmless");
        assert!(store.open().is_ok());
    }
}

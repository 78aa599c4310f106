//! A test bed in network namespaces, with workloads and one checking client for each.
//!
//! The calling thread moves into the hub's network namespace, where the clients run.

use super::Report;
use super::client::Client;
use super::workload::{Access, Workload};
use crate::disk::{Disk, DiskSpeed};
use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use pollux_api::WorkloadInfo;
use pollux_demo::processes::binary;
use pollux_testbed::{HostNetwork, Layout, Signal, StoreKind, Testbed, wait_until};
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long the cluster may take to protect all workloads once every fault is repaired.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(100);
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// The last byte of the first workload's floating address, and the first workload's published port.
const FIRST_FLOATING_HOST: u8 = 50;
const FIRST_PUBLISHED_PORT: u16 = 20_000;
/// A workload serves once its client has received this many further responses.
const SERVING_RESPONSES: u64 = 3;

/// The values of `--store`.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum StoreChoice {
    /// etcd with a member on each of three hosts
    Etcd,
    /// etcd with one member, outside the hosts
    SingleEtcd,
    /// A witness outside the hosts
    Witness,
    /// A directory that all hosts share
    Directory,
}

/// Where the hosts' state directories are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HostStorage {
    /// In `/tmp`, which may be in memory.
    Temporary,
    /// In `/var/tmp`.
    Disk,
    /// Each host for replicas has a file system of its own, in [`Deployment::disks`].
    Breakable,
}

/// What a [`Deployment`] consists of.
pub struct Plan {
    /// The number of hosts for replicas. If a workload needs a gateway, one more host has nothing else.
    pub replica_hosts: usize,
    pub store: StoreChoice,
    pub storage: HostStorage,
    pub workloads: Vec<Workload>,
    /// A client's pause between a response and its next request.
    pub pause: Duration,
}

impl Plan {
    fn has_gateway_host(&self) -> bool {
        // An experiment that starts its own workloads publishes their ports.
        self.workloads.is_empty() || self.workloads.iter().any(|workload| workload.access == Access::Gateway)
    }
}

pub struct Deployment {
    /// In the order of [`Plan::workloads`].
    pub clients: Vec<Client>,
    /// Empty without [`HostStorage::Breakable`]. They are dropped before the test bed, which removes their directories.
    pub disks: Vec<Disk>,
    pub testbed: Testbed,
    pub network: Arc<HostNetwork>,
    plan: Plan,
}

impl Deployment {
    /// Runs `experiment` on a new cluster. If it fails, the logs are kept.
    pub fn run(plan: Plan, experiment: impl FnOnce(&Self) -> Result<Report>) -> Result<Report> {
        let mut deployment = Self::create(plan)?;
        let directory = deployment.testbed.directory().display().to_string();
        tracing::info!("the cluster is in {directory}");
        let result = deployment.start().and_then(|()| experiment(&deployment));
        deployment.clients.clear();
        // The commands that save the logs could wait for a frozen disk.
        for disk in &deployment.disks {
            if let Err(error) = disk.set_speed(DiskSpeed::Normal) {
                tracing::warn!("{error:#}");
            }
        }
        if !result.as_ref().is_ok_and(|report| report.failures.is_empty()) {
            if let Err(error) = deployment.testbed.save_logs() {
                tracing::warn!("cannot save all logs: {error:#}");
            }
            tracing::error!("the logs are in {directory}");
        }
        result
    }

    fn create(plan: Plan) -> Result<Self> {
        let hosts = plan.replica_hosts + usize::from(plan.has_gateway_host());
        let network = Arc::new(HostNetwork::create("lab", hosts)?);
        for host in 0..hosts {
            network.add_bridge(host)?;
        }
        network.enter(network.hub())?;
        let mut layout = Layout::namespaces(&binary()?, network.clone());
        layout.flags.push("--bridge=br0".into());
        for host in &mut layout.hosts[plan.replica_hosts..] {
            host.runs_replicas = false;
        }
        layout.store = match plan.store {
            StoreChoice::Etcd => StoreKind::Etcd,
            StoreChoice::SingleEtcd => StoreKind::SingleEtcd,
            StoreChoice::Witness => StoreKind::Witness,
            StoreChoice::Directory => StoreKind::Directory,
        };
        if plan.storage == HostStorage::Disk {
            layout.parent_directory = "/var/tmp".into();
        }
        Ok(Self { clients: Vec::new(), disks: Vec::new(), testbed: Testbed::create(layout)?, network, plan })
    }

    fn start(&mut self) -> Result<()> {
        if self.plan.storage == HostStorage::Breakable {
            for host in self.replica_hosts() {
                self.disks.push(Disk::create(&self.testbed.host_dir(host))?);
            }
        }
        self.testbed.form_cluster()?;
        for (index, workload) in self.plan.workloads.iter().enumerate() {
            let address = self.address_of(index, workload)?;
            let args = self.run_args(index)?;
            self.testbed.run_detached(index % self.plan.replica_hosts, &args)?;
            self.clients.push(Client::start(&workload.name, workload.service, address, self.plan.pause));
        }
        Ok(())
    }

    pub fn workload(&self, index: usize) -> &Workload {
        &self.plan.workloads[index]
    }

    /// Returns the arguments of `pollux run -d` for a workload of the plan.
    pub fn run_args(&self, index: usize) -> Result<Vec<String>> {
        let workload = self.workload(index);
        let address = self.address_of(index, workload)?;
        let network_flag = match workload.access {
            Access::FloatingAddress => format!("--ip={}/24", address.ip()),
            Access::Gateway => format!("--publish={}:{}", address.port(), workload.service.port()),
        };
        Ok(workload.run_args(network_flag))
    }

    fn address_of(&self, index: usize, workload: &Workload) -> Result<SocketAddr> {
        if workload.access == Access::Gateway {
            return Ok(self.published(index));
        }
        let last_byte = u8::try_from(usize::from(FIRST_FLOATING_HOST) + index).context("too many workloads")?;
        Ok((Ipv4Addr::new(10, 79, 0, last_byte), workload.service.port()).into())
    }

    /// A distinct address on the host without replicas for each `index`.
    pub fn published(&self, index: usize) -> SocketAddr {
        self.testbed.published(self.plan.replica_hosts, FIRST_PUBLISHED_PORT + index as u16)
    }

    pub fn replica_hosts(&self) -> Range<usize> {
        0..self.plan.replica_hosts
    }

    /// Shuts `hosts` down at the same time. With `uses_daemon`, etcd keeps running until the host's replicas have exited.
    pub fn shut_down(&self, hosts: &[usize], uses_daemon: bool) -> Result<()> {
        let testbed = &self.testbed;
        let started = Instant::now();
        let shut_down_host = |host: usize| {
            if uses_daemon {
                testbed.run(host, &["serve", "daemon", "--shutdown"])?;
            }
            testbed.signal_host(host, Signal::TERM)
        };
        std::thread::scope(|scope| -> Result<()> {
            let threads: Vec<_> = hosts.iter().map(|host| scope.spawn(|| shut_down_host(*host))).collect();
            for thread in threads {
                thread.join().ok().context("cannot shut a host down")??;
            }
            Ok(())
        })?;
        tracing::info!("  shut down in {:.1?}", started.elapsed());
        testbed.power_off(hosts)
    }

    /// Waits until a join of workload `name` has sent `bytes` of the machine, and returns the target's host.
    pub fn wait_for_join(&self, name: &str, bytes: u64, timeout: Duration) -> Result<usize> {
        let target = || {
            let join = self.testbed.replicas(name).into_iter().find_map(|(_, status)| status.join)?;
            if join.sent_bytes < bytes {
                return None;
            }
            self.replica_hosts().find(|host| join.backup.starts_with(&format!("{}:", HostNetwork::cluster_ip(*host))))
        };
        wait_until(timeout, || Ok(target())).context("no join has started")
    }

    /// The number of connections that have ended, of all clients. Fails if a response was wrong.
    pub fn disconnects(&self) -> Result<u64> {
        self.clients.iter().map(|client| Ok(client.observations()?.disconnects)).sum()
    }

    /// Returns whether all workloads serve within `timeout`. Fails if a response was wrong.
    pub fn is_serving(&self, timeout: Duration) -> Result<bool> {
        are_served(&self.clients.iter().collect::<Vec<_>>(), timeout)
    }

    /// Checks that no workload has a task, and that all are protected.
    fn check_protected(&self) -> Result<Vec<WorkloadInfo>> {
        let mut workloads = Vec::new();
        for client in &self.clients {
            let info = self.testbed.check_protected(&client.name)?;
            ensure!(info.task.is_none(), "{} has a task", client.name);
            workloads.push(info);
        }
        Ok(workloads)
    }

    /// Boots all hosts, and checks once that the workloads serve and are protected.
    fn check_recovered(&self) -> Result<Vec<WorkloadInfo>> {
        for host in self.testbed.hosts().filter(|host| !self.testbed.is_on(*host)) {
            self.testbed.power_on(host)?;
        }
        for host in self.testbed.hosts() {
            self.testbed.start_daemon(host)?;
        }
        self.check_protected()?;
        ensure!(self.is_serving(Duration::from_secs(1))?, "the workloads are protected, but do not serve");
        self.check_protected()
    }

    /// Boots all hosts, and waits until the workloads serve and are protected. `on_wait` receives each reason to wait.
    pub fn recover_with(&self, mut on_wait: impl FnMut(&str)) -> Result<Vec<WorkloadInfo>> {
        let started = Instant::now();
        let mut logged_at = started;
        loop {
            let result = self.check_recovered();
            // A wrong response ends the wait.
            self.disconnects()?;
            let reason = match result {
                Err(error) if started.elapsed() < RECOVERY_TIMEOUT => error.to_string(),
                result => return result.context("the cluster has not recovered"),
            };
            if logged_at.elapsed() > LOG_INTERVAL {
                tracing::info!("  waiting: {}", reason.lines().last().unwrap_or_default());
                logged_at = Instant::now();
            }
            on_wait(&reason);
            std::thread::sleep(RECOVERY_POLL_INTERVAL);
        }
    }

    pub fn recover(&self) -> Result<Vec<WorkloadInfo>> {
        self.recover_with(|_| {})
    }
}

/// Returns whether each of `clients` receives a few more responses within `timeout`. Fails if a response was wrong.
pub fn are_served(clients: &[&Client], timeout: Duration) -> Result<bool> {
    let deadline = Instant::now() + timeout;
    let mut goals = Vec::new();
    for client in clients {
        goals.push(client.observations()?.responses + SERVING_RESPONSES);
    }
    for (client, goal) in clients.iter().zip(goals) {
        while client.observations()?.responses < goal {
            if Instant::now() > deadline {
                return Ok(false);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
    Ok(true)
}

//! Starts each fault, and repairs it.

use super::Chaos;
use super::fault::Fault;
use super::round::Target;
use crate::cluster::client::connect_to_redis;
use crate::cluster::deployment::StoreChoice;
use crate::cluster::sleep_up_to;
use crate::cluster::workload::Service;
use crate::disk::DiskSpeed;
use crate::process::{kill, run_tool};
use crate::wire::{LinkConditions, Loss};
use anyhow::{Context, Result};
use pollux_api::Role;
use pollux_testbed::{HostNetwork, LocalCluster, Signal, Testbed, wait_until};
use std::time::Duration;

/// A join that was not seen within this time has finished between two queries.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a restored etcd may take to accept a request.
const STORE_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest delays between the boots of two hosts. A long one lets a host act without the others.
const BOOT_DELAYS: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(8)];
const ETCD_MEMBERS: usize = 3;
/// The longest wait of a write on a disk that is slow in addition to a fault.
const SHORT_STALL: Duration = Duration::from_millis(30);

/// The host that ran a workload last, which an operator may have to name after a restore of the store.
pub struct LastPrimary {
    pub name: String,
    pub host: usize,
}

impl Chaos<'_> {
    /// Slows down a host's link or its disk, by far less than any timeout. [`Self::repair`] ends that.
    pub(super) fn slow_down(&mut self, host: usize) -> Result<()> {
        if self.choose(2) == 0 {
            tracing::info!("  its disk is slow");
            return self.deployment.disks[host].set_speed(DiskSpeed::Slow(SHORT_STALL));
        }
        let delay = Duration::from_millis(self.random.between(1, 20));
        let jitter = Duration::from_millis(self.random.below(15));
        tracing::info!("  its link has a delay of {delay:?}, and up to {jitter:?} more");
        self.links[host].set_conditions(LinkConditions { delay, jitter, ..LinkConditions::default() })
    }

    /// Starts a fault. The result is empty unless the store is to be restored.
    pub(super) fn inject(&mut self, fault: Fault, target: &Target) -> Result<Vec<LastPrimary>> {
        let deployment = self.deployment;
        let testbed = &deployment.testbed;
        let host = target.host;
        let all_hosts: Vec<_> = deployment.replica_hosts().collect();
        let any_replica = self.random.pick(&target.placement);
        let coin = self.choose(2) == 0;
        match fault {
            Fault::PowerOff | Fault::LostDisk | Fault::ReplaceHost => testbed.power_off(&[host])?,
            Fault::PowerOffTwo => {
                let hosts: Vec<_> = target.placement.iter().copied().filter(|host| *host != any_replica).collect();
                testbed.power_off(&hosts)?;
            }
            Fault::PowerOffAll => testbed.power_off(&all_hosts)?,
            Fault::Terminate | Fault::ShutDown => deployment.shut_down(&[host], fault == Fault::ShutDown)?,
            Fault::TerminateAll | Fault::ShutDownAll => {
                deployment.shut_down(&all_hosts, fault == Fault::ShutDownAll)?
            }
            Fault::Pause => {
                testbed.signal_host(host, Signal::STOP)?;
            }
            Fault::KillReplica => self.kill_replica(target, any_replica)?,
            Fault::KillDaemon => kill_daemon(testbed, host)?,
            Fault::CrashGuest => self.crash_guest(target)?,
            Fault::Partition => {
                let segments: &[usize] = if coin { &HostNetwork::SEGMENTS } else { &[HostNetwork::CLUSTER_SEGMENT] };
                deployment.network.set_links(&[host], segments, false)?;
            }
            Fault::OneWayCut => {
                let loss = if coin { Loss::forward(1000) } else { Loss::reverse(1000) };
                self.links[host].set_conditions(LinkConditions { loss, ..LinkConditions::default() })?;
            }
            Fault::LossyLink => {
                let loss = Loss::both(self.random.between(2, 50));
                self.links[host].set_conditions(LinkConditions { loss, ..LinkConditions::default() })?;
            }
            Fault::SlowLink => self.links[host].set_bandwidth(Some(self.random.between(2, 32) as u32))?,
            Fault::ClientNetwork => deployment.network.set_links(&[host], &[HostNetwork::SERVICE_SEGMENT], false)?,
            Fault::FullDisk => {
                self.break_host(fault, host)?;
                // The full host is then a candidate for the next backup. After a command, it may be the primary's.
                if coin && !target.has_command && host != target.placement[0] {
                    self.kill_replica(target, target.placement[1])?;
                }
            }
            Fault::HungDisk | Fault::SlowDisk | Fault::ReadOnlyDisk | Fault::OneWayLoss | Fault::LargeFrameLoss => {
                self.break_host(fault, host)?;
            }
            Fault::DuringDrain => self.break_during_drain(target)?,
            Fault::DuringReboot => self.break_during_reboot(target)?,
            Fault::DamagedBlock => self.damage_volume(target, any_replica, false)?,
            Fault::DamagedMetadata => self.damage_volume(target, any_replica, true)?,
            Fault::LostWrites => self.restore_older_copy(target, any_replica, true)?,
            Fault::OlderCopy => self.restore_older_copy(target, any_replica, false)?,
            Fault::FullStore => self.fill_store()?,
            Fault::EmptyStore => testbed.store().erase()?,
            Fault::StoreOutage => testbed.store().set_available(false)?,
            Fault::KillWithoutStore => {
                testbed.store().set_available(false)?;
                self.kill_replica(target, any_replica)?;
            }
            Fault::RestoreStore => return self.power_off_for_restore(),
            Fault::JoinTarget => self.power_off_join_target(target)?,
            // The round has run their commands.
            Fault::Command
            | Fault::StopStart
            | Fault::RemoveRun
            | Fault::AddVolume
            | Fault::ExportImport
            | Fault::ResizeIdle
            | Fault::LiveVolume
            | Fault::RejoinHost => {}
        }
        Ok(Vec::new())
    }

    /// Does nothing if a command has just ended that replica.
    pub(super) fn kill_replica(&self, target: &Target, host: usize) -> Result<()> {
        let name = &self.deployment.clients[target.workload].name;
        match self.deployment.testbed.replica(host, name).status() {
            Ok(status) => kill(status.pid)?,
            Err(error) => tracing::info!("  there is no replica to kill: {error}"),
        }
        Ok(())
    }

    fn crash_guest(&self, target: &Target) -> Result<()> {
        let client = &self.deployment.clients[target.workload];
        let result = if client.service == Service::Postgres {
            let script = "read pid < /data/pg/postmaster.pid; kill -KILL $pid";
            self.deployment.testbed.run(target.host, &["exec", &client.name, "--", "bash", "-c", script]).map(drop)
        } else {
            connect_to_redis(client.address).and_then(|mut redis| redis.call(&["DEBUG", "SEGFAULT"])).map(drop)
        };
        // The guest usually exits before it responds.
        tracing::debug!("the request to crash has returned {result:?}");
        Ok(())
    }

    fn power_off_for_restore(&self) -> Result<Vec<LastPrimary>> {
        let testbed = &self.deployment.testbed;
        let hosts: Vec<_> = testbed.hosts().collect();
        self.deployment.network.set_links(&hosts, &HostNetwork::SEGMENTS, false)?;
        let mut primaries = Vec::new();
        for client in &self.deployment.clients {
            let mut replicas = testbed.replicas(&client.name);
            replicas.retain(|(_, status)| !matches!(status.role, Role::Waiting | Role::Joining));
            let newest = replicas.iter().max_by_key(|(_, status)| (status.generation, status.role.is_primary()));
            if let Some((host, _)) = newest {
                primaries.push(LastPrimary { name: client.name.clone(), host: *host });
            }
        }
        testbed.power_off(&hosts)?;
        Ok(primaries)
    }

    fn power_off_join_target(&mut self, target: &Target) -> Result<()> {
        self.kill_replica(target, target.placement[1])?;
        let name = &self.deployment.clients[target.workload].name;
        // A join without its image has only a few MiB, and may end between two queries.
        let sent_bytes = self.random.pick(&[0, 1, 1 << 20]);
        let Ok(host) = self.deployment.wait_for_join(name, sent_bytes, JOIN_TIMEOUT) else {
            self.statistics.missed_joins += 1;
            return Ok(());
        };
        tracing::info!("  the target is {}", LocalCluster::host_name(host));
        self.deployment.testbed.power_off(&[host])
    }

    /// Ends a fault, and powers all hosts on. The daemons may still be down.
    pub(super) fn repair(&mut self, fault: Fault, target: &Target) -> Result<()> {
        let testbed = &self.deployment.testbed;
        let host = target.host;
        self.repair_host(fault, host)?;
        match fault {
            Fault::Pause => {
                testbed.signal_host(host, Signal::CONT)?;
            }
            Fault::SlowLink => self.links[host].set_bandwidth(None)?,
            Fault::LostDisk => {
                for directory in ["workloads", "volumes"] {
                    for entry in std::fs::read_dir(testbed.host_dir(host).join(directory)).into_iter().flatten() {
                        std::fs::remove_dir_all(entry?.path())?;
                    }
                }
            }
            Fault::ReplaceHost => self.replace_host(target)?,
            Fault::StoreOutage | Fault::KillWithoutStore => testbed.store().set_available(true)?,
            Fault::FullStore => testbed.store().set_full(false)?,
            Fault::EmptyStore => {
                let url = testbed.client(host).daemon().store()?.url;
                testbed.run(host, &["cluster", "store", "move", "--force", "--yes", &url])?;
            }
            Fault::RestoreStore => self.restore_store()?,
            _ => {}
        }
        if fault.stops_all_hosts() {
            self.boot_one_by_one(fault)?;
        }
        for host in testbed.hosts() {
            testbed.power_on(host)?;
        }
        Ok(())
    }

    /// Boots all hosts for replicas but one, in a random order and with delays.
    fn boot_one_by_one(&mut self, fault: Fault) -> Result<()> {
        let testbed = &self.deployment.testbed;
        let mut remaining: Vec<_> = self.deployment.replica_hosts().collect();
        let mut booted = Vec::new();
        while remaining.len() > 1 {
            let host = remaining.swap_remove(self.choose(remaining.len()));
            testbed.power_on(host)?;
            booted.push(host);
            let members = booted.iter().filter(|host| **host < ETCD_MEMBERS).count();
            let has_store = self.args.store != StoreChoice::Etcd || fault == Fault::RestoreStore || members >= 2;
            if has_store {
                for &host in &booted {
                    if let Err(error) = testbed.start_daemon(host) {
                        tracing::info!(
                            "  the daemon of {} is started again later: {error}",
                            LocalCluster::host_name(host)
                        );
                    }
                }
            }
            let limit = self.random.pick(&BOOT_DELAYS);
            sleep_up_to(&mut self.random, limit);
        }
        Ok(())
    }

    fn snapshot_path(&self) -> String {
        self.deployment.testbed.directory().join("snapshot").display().to_string()
    }

    /// Saves the snapshot that [`Fault::RestoreStore`] restores, if that fault applies.
    pub(super) fn save_store(&self) -> Result<()> {
        if !Fault::RestoreStore.applies_to(self.args) {
            return Ok(());
        }
        tracing::info!("  saving a snapshot of the store");
        let endpoint = self.deployment.testbed.store().etcd()?.endpoint(0);
        run_tool("etcdctl", &["--endpoints", &endpoint, "snapshot", "save", &self.snapshot_path()])?;
        Ok(())
    }

    /// Restores etcd as its manual describes, and initializes the store again. No daemon runs.
    fn restore_store(&self) -> Result<()> {
        let testbed = &self.deployment.testbed;
        self.restore_etcd_directories()?;
        for host in testbed.hosts() {
            testbed.power_on(host)?;
        }
        for member in 0..ETCD_MEMBERS {
            testbed.store().etcd()?.wait_until_healthy(member)?;
        }
        let init = ["cluster", "store", "init", testbed.store().url()];
        wait_until(STORE_TIMEOUT, || Ok(testbed.run(0, &init).is_ok().then_some(())))
            .context("cannot initialize the store")
    }

    fn restore_etcd_directories(&self) -> Result<()> {
        let mut etcd = self.deployment.testbed.store().etcd()?;
        let token = format!("restored-{}", self.round);
        etcd.set_token(&token);
        let members = etcd.initial_cluster();
        for (index, member) in members.split(',').enumerate() {
            let (name, peer) = member.split_once('=').context("cannot parse the list of members")?;
            let data = etcd.data_directory(index);
            std::fs::remove_dir_all(&data)?;
            let args = format!(
                "snapshot restore {} --data-dir {} --name {name} --initial-cluster {members} \
                 --initial-cluster-token {token} --initial-advertise-peer-urls {peer}",
                self.snapshot_path(),
                data.display()
            );
            run_tool("etcdctl", &args.split(' ').collect::<Vec<_>>())?;
        }
        Ok(())
    }
}

fn kill_daemon(testbed: &Testbed, host: usize) -> Result<()> {
    for pid in testbed.processes(host) {
        if std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|args| args.ends_with(b"serve\0daemon\0")) {
            kill(pid.try_into()?)?;
        }
    }
    Ok(())
}

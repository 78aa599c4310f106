//! Hosts that are up, and have a bad disk or a bad link. Such a fault may also hit during a drain or a reboot.
//!
//! These faults last until the cluster has reacted as "Faulty hosts" in `docs/explanation/clusters.md` describes.

use super::Chaos;
use super::fault::Fault;
use super::round::Target;
use super::steps::STEP_TIMEOUT;
use crate::cluster::deployment::StoreChoice;
use crate::cluster::sleep_up_to;
use crate::disk::DiskSpeed;
use crate::wire::{LinkConditions, Loss};
use anyhow::{Context, Result, ensure};
use pollux_api::{HostState, State};
use pollux_testbed::{LocalCluster, Signal, wait_until};
use std::fs::{self, File};
use std::process::Stdio;
use std::time::{Duration, Instant};

const DISK_FAULTS: [Fault; 4] = [Fault::FullDisk, Fault::HungDisk, Fault::SlowDisk, Fault::ReadOnlyDisk];
const LINK_FAULTS: [Fault; 2] = [Fault::LargeFrameLoss, Fault::OneWayLoss];
/// What a tunnel or a port with a wrong MTU may carry.
const MAX_FRAME_BYTES: usize = 1400;
/// The time within which the state must show a fault.
const DETECTION_TIME: Duration = Duration::from_secs(15);
/// How long the cluster may take to detect a faulty host, and to replace all its replicas.
const EVACUATION_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the daemons remember that a link has lost frames.
const LINK_RECOVERY_TIME: Duration = Duration::from_secs(20);
/// The longest times between the start of a drain or a shutdown and the fault. Moves may take only the shorter one.
const MAX_FAULT_DELAYS: [Duration; 2] = [Duration::from_millis(300), Duration::from_secs(2)];

impl Chaos<'_> {
    /// Starts a fault of a host's disk or link.
    pub(super) fn break_host(&mut self, fault: Fault, host: usize) -> Result<()> {
        let disk = &self.deployment.disks[host];
        match fault {
            Fault::FullDisk => disk.fill(),
            Fault::HungDisk => disk.set_speed(DiskSpeed::Hung),
            Fault::ReadOnlyDisk => disk.make_read_only(),
            Fault::SlowDisk => {
                let stall = Duration::from_millis(self.random.between(100, 500));
                tracing::info!("  writes wait for up to {stall:?}");
                disk.set_speed(DiskSpeed::Slow(stall))
            }
            Fault::LargeFrameLoss => {
                let max_frame_bytes = Some(MAX_FRAME_BYTES);
                self.links[host].set_conditions(LinkConditions { max_frame_bytes, ..LinkConditions::default() })
            }
            Fault::OneWayLoss => {
                let permille = self.random.between(80, 150);
                let loss = self.random.pick(&[Loss::forward(permille), Loss::reverse(permille)]);
                tracing::info!("  {loss:?}");
                self.links[host].set_conditions(LinkConditions { loss, ..LinkConditions::default() })
            }
            _ => unreachable!("{fault:?} is not a fault of a disk or a link"),
        }
    }

    /// Ends `fault`, and any slowness of the host. A host with a read-only disk is off afterwards.
    pub(super) fn repair_host(&mut self, fault: Fault, host: usize) -> Result<()> {
        let disk = &self.deployment.disks[host];
        disk.set_speed(DiskSpeed::Normal)?;
        disk.free_space()?;
        self.links[host].set_conditions(LinkConditions::default())?;
        if fault.loses_frames() {
            self.link_repaired_at = Some(Instant::now());
        }
        if fault == Fault::ReadOnlyDisk {
            self.deployment.testbed.power_off(&[host])?;
            disk.check()?;
        }
        Ok(())
    }

    /// Waits until no host is faulty. A host stays so for some seconds after its repair, and takes no replica meanwhile.
    pub(super) fn wait_for_sound_hosts(&self) -> Result<()> {
        let daemon = self.deployment.testbed.client(0).daemon();
        let mut unsound = Vec::new();
        let result = wait_until(EVACUATION_TIMEOUT, || {
            unsound = daemon.hosts()?.hosts;
            unsound.retain(|host| host.state != HostState::Up);
            Ok(unsound.is_empty().then_some(()))
        });
        result.with_context(|| format!("a host that was repaired is not up: {unsound:?}"))
    }

    /// Waits until all workloads are protected without `host`, which still has its fault.
    pub(super) fn wait_for_evacuation(&self, host: usize) -> Result<()> {
        let started = Instant::now();
        let mut reason = String::new();
        let result = wait_until(EVACUATION_TIMEOUT, || {
            let Err(error) = self.check_evacuated(host) else { return Ok(Some(())) };
            reason = format!("{error:#}");
            Ok(None)
        });
        let name = LocalCluster::host_name(host);
        result.with_context(|| format!("the workloads are not protected without {name}: {reason}"))?;
        tracing::info!("  protected without {name} after {:.1?}", started.elapsed());
        Ok(())
    }

    fn check_evacuated(&self, host: usize) -> Result<()> {
        let testbed = &self.deployment.testbed;
        for info in testbed.client(self.host_other_than(host)).daemon().list()? {
            let name = &info.name;
            let is_protected = info.diagnosis.state == State::Protected && info.has_requested_backups();
            ensure!(is_protected, "{name} is {}: {}", info.diagnosis.state, info.diagnosis.cause);
            ensure!(!testbed.placement(&info)?.contains(&host), "{name} still has a replica there");
        }
        Ok(())
    }

    fn host_other_than(&self, host: usize) -> usize {
        (host + 1) % self.deployment.replica_hosts().len()
    }

    /// Gives the backups time to fall behind. If the workload is still called protected then, its primary is killed.
    pub(super) fn test_takeover(&self, target: &Target) -> Result<()> {
        std::thread::sleep(DETECTION_TIME);
        let testbed = &self.deployment.testbed;
        match testbed.check_protected(&self.deployment.clients[target.workload].name) {
            Ok(info) => {
                let placement = testbed.placement(&info)?;
                tracing::info!("  killing the primary; the replicas are on {placement:?}");
                self.kill_replica(target, placement[0])?;
            }
            Err(error) => tracing::info!("  {error}"),
        }
        Ok(())
    }

    /// Drains a host of the workload, and breaks that host or another one meanwhile.
    pub(super) fn break_during_drain(&mut self, target: &Target) -> Result<()> {
        let testbed = &self.deployment.testbed;
        let drained = self.random.pick(&target.placement);
        let broken = target.host;
        let fault = self.choose_fault(true);
        let name = LocalCluster::host_name(drained).0;
        let operator = self.host_other_than(broken);
        tracing::info!("  pollux cluster drain {name}");
        testbed.run(operator, &["cluster", "drain", &name, "--no-wait"])?;
        self.statistics.count_command("drain");
        self.break_soon(fault, broken)?;
        if broken == drained {
            self.wait_for_evacuation(drained)?;
        } else {
            // Too few hosts are left for the drain to finish.
            sleep_up_to(&mut self.random, DETECTION_TIME);
        }
        self.run_until_accepted(operator, &format!("cluster drain {name} --undo"))?;
        self.finish_fault(fault, broken)
    }

    /// Reboots a host of the workload, and breaks that host or another one during the shutdown.
    pub(super) fn break_during_reboot(&mut self, target: &Target) -> Result<()> {
        let testbed = &self.deployment.testbed;
        let rebooted = self.random.pick(&target.placement);
        let broken = target.host;
        // With one member off and another on a bad link, etcd would have no quorum.
        let fault = self.choose_fault(broken == rebooted || self.args.store != StoreChoice::Etcd);
        // The reboot and the fault take two hosts. A single bad link shows in no host's state, but excludes the third.
        if let Some(repaired_at) = self.link_repaired_at {
            std::thread::sleep(LINK_RECOVERY_TIME.saturating_sub(repaired_at.elapsed()));
        }
        let started = Instant::now();
        tracing::info!("  {}: pollux serve daemon --shutdown", LocalCluster::host_name(rebooted));
        let log = testbed.directory().join("command.log");
        let mut command = testbed.command(rebooted);
        command.args(["serve", "daemon", "--shutdown"]).stdout(Stdio::null()).stderr(File::create(&log)?);
        // A `Process` would wait for the command when it is dropped, also if the command waits for a frozen disk.
        let mut shutdown = command.spawn().context("cannot start pollux")?;
        self.break_soon(fault, broken)?;
        let status = wait_until(STEP_TIMEOUT, || Ok(shutdown.try_wait()?)).context("the shutdown has not ended")?;
        let output = fs::read_to_string(&log)?;
        ensure!(status.success(), "cannot shut down ({status}): {output}");
        tracing::info!("  shut down in {:.1?}: {}", started.elapsed(), output.trim().replace('\n', "; "));
        self.statistics.count_command("serve daemon --shutdown");

        if broken == rebooted {
            // A process that waits for a frozen disk exits only after the thaw, and must not continue then.
            testbed.signal_host(rebooted, Signal::STOP)?;
            self.deployment.disks[rebooted].set_speed(DiskSpeed::Normal)?;
            testbed.power_off(&[rebooted])?;
            return self.repair_host(fault, broken);
        }
        testbed.power_off(&[rebooted])?;
        testbed.power_on(rebooted)?;
        testbed.start_daemon(rebooted)?;
        self.finish_fault(fault, broken)
    }

    fn choose_fault(&mut self, allows_link_faults: bool) -> Fault {
        let mut faults = DISK_FAULTS.to_vec();
        if allows_link_faults {
            faults.extend(LINK_FAULTS);
        }
        self.random.pick(&faults)
    }

    fn break_soon(&mut self, fault: Fault, host: usize) -> Result<()> {
        let limit = self.random.pick(&MAX_FAULT_DELAYS);
        sleep_up_to(&mut self.random, limit);
        tracing::info!("  {fault:?} of {}", LocalCluster::host_name(host));
        self.break_host(fault, host)
    }

    /// Checks the cluster's reaction to `fault`, and repairs it. All other hosts must be eligible.
    fn finish_fault(&mut self, fault: Fault, host: usize) -> Result<()> {
        if fault.makes_host_faulty() {
            self.wait_for_evacuation(host)?;
        }
        self.repair_host(fault, host)
    }
}

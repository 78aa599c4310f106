//! Runs one chaos round: starts the clients, injects the planned faults and checks the results. [`run_round`] uses a
//! new pair; `long_lived` reuses one VM.

use super::bounds::max_wait_ms;
use super::checker::check_histories;
use super::clients::{ClientConnections, Clients, wait_ready};
use super::hosts::{BACKUP, Hosts, PRIMARY, ROLE_NAMES, ROLES, Setup, VM_NAME};
use super::plan::{BackgroundFault, Fault, Phase, Plan};
use super::split_brain::SplitBrainMonitor;
use super::stalls::{Resource, StallMonitor};
use super::store::{OutageKind, StoreKind};
use super::wire::{Cut, LinkConditions};
use anyhow::{Context, Result};
use pollux_api::describe;
use pollux_arbiter::Arbiter;
use pollux_io::clock;
use pollux_types::Generation;
use pollux_vmm::exit;
use rustix::process::Signal;
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

/// Maximum duration of a service outage.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(25);
/// Prefix of the failure message for a longer outage.
const OUTAGE_MESSAGE_PREFIX: &str = "the service did not come back";
/// Time allowed for the replicas to reach their final roles.
const FINAL_ROLES_TIMEOUT: Duration = Duration::from_secs(8);
/// Replies that each client must receive after the last fault.
const REPLIES_AFTER_FAULT: u64 = 60;

/// How a round ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum RoundEnd {
    /// The backup runs the VM.
    Failover,
    /// The primary runs the VM unprotected.
    PrimaryUnprotected,
    /// The pair is intact.
    PairIntact,
    /// The replica that won the primary election was then killed, so no host may run the VM.
    DoubleFault,
    /// Any other state, which is a violation.
    Invalid,
}

/// Counters of one round, or their sums over all rounds.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize)]
pub struct Counts {
    /// Guest instructions of the surviving VM.
    pub instructions: u64,
    /// State digests that matched between the replicas.
    pub digests: u64,
    /// Client replies that were checked.
    pub checked: u64,
    /// Acknowledged writes that are missing.
    pub lost: u64,
    /// Replies that are inconsistent with other replies.
    pub inconsistent: u64,
    /// Indications of split brain.
    pub split_brain: u64,
    /// Objects whose linearizability search exceeded its limit.
    pub undecided: u64,
}

impl Counts {
    /// Adds the counters of one round.
    pub fn add(&mut self, round: &Self) {
        self.instructions += round.instructions;
        self.digests += round.digests;
        self.checked += round.checked;
        self.lost += round.lost;
        self.inconsistent += round.inconsistent;
        self.split_brain += round.split_brain;
        self.undecided += round.undecided;
    }
}

/// Result of a round.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Outcome {
    pub plan: Plan,
    /// Faults that were injected, by name.
    pub injected: Vec<&'static str>,
    pub ending: RoundEnd,
    /// Time from the main fault to the takeover, or 0 without a takeover.
    pub takeover_ms: f64,
    /// Longest client wait after the first fault.
    pub longest_wait_ms: f64,
    /// Upper bound on the longest client wait with these faults.
    pub wait_limit_ms: f64,
    /// Start of the longest client wait, relative to the main fault.
    pub longest_wait_at_ms: f64,
    /// Longest client wait before the first fault, as a baseline.
    pub baseline_wait_ms: f64,
    /// CPU and disk stalls of the test machine during the longest wait.
    pub stalled_ms: [f64; 2],
    /// Time from the main fault until a long-lived VM had a new backup.
    pub reprotect_ms: Option<f64>,
    /// The guest's longest pause during the copy to that backup.
    pub pause_ms: Option<f64>,
    #[serde(flatten)]
    pub counts: Counts,
    /// Descriptions of the failed checks.
    pub failures: Vec<String>,
}

/// A round in progress.
pub struct Round<'a, 'b> {
    pub(super) plan: &'a Plan,
    pub(super) hosts: &'a mut Hosts<'b>,
    split_brain_monitor: &'a SplitBrainMonitor,
    pub(super) clients: Clients,
    pub(super) outcome: Outcome,
    store_kind: StoreKind,
    /// Longest client wait before any fault in earlier rounds.
    baseline_wait_ms: f64,
    stalls: &'a StallMonitor,
    /// The VM's generation (failover number) when the round began.
    generation: Generation,
    /// The guest's instruction count and the backup's matched digests at the start of the round.
    icount_before: u64,
    digests_before: u64,
    /// Times of the first fault and of the main fault.
    pub(super) started_ns: u64,
    pub(super) fault_ns: u64,
    /// Roles whose process was killed.
    killed: BTreeSet<usize>,
}

/// Parameters shared by all rounds of a run.
#[derive(Clone, Copy)]
pub struct RunContext<'a> {
    /// Seed of the run.
    pub seed: u64,
    /// Type of the store that elects the primary.
    pub store_kind: StoreKind,
    /// Longest client wait before any fault so far.
    pub baseline_wait_ms: f64,
    /// Stall monitor of the test machine.
    pub stalls: &'a StallMonitor,
}

/// Runs a round with a new pair in `directory`. Fails if the round cannot be set up.
pub fn run_round(
    setup: &Setup<'_>,
    plan: &Plan,
    run_context: RunContext<'_>,
    directory: &Path,
    boot_timeout: Duration,
) -> Result<Outcome> {
    if let Some(network) = setup.network {
        network.clear_link_faults();
        network.set_client_link(PRIMARY, true)?;
    }
    let mut hosts = Hosts::start(setup, directory)?;
    wait_ready(hosts.service_address(), boot_timeout, || hosts.ensure_running()).context("the guest did not start")?;
    let split_brain_monitor = SplitBrainMonitor::start(directory, hosts.stats())?;
    let connections = ClientConnections::open(hosts.service_address())?;
    let mut round = Round::start(plan, run_context, &mut hosts, &split_brain_monitor, connections)?;
    if setup.base.is_none() {
        // Count the boot's instructions in this round. Those before a snapshot are never counted.
        round.icount_before = 0;
    }
    round.inject_faults()?;
    Ok(round.finish().0)
}

pub(super) fn sleep_ms(ms: u64) {
    std::thread::sleep(Duration::from_millis(ms));
}

impl<'a, 'b> Round<'a, 'b> {
    /// Starts the clients.
    pub fn start(
        plan: &'a Plan,
        run_context: RunContext<'a>,
        hosts: &'a mut Hosts<'b>,
        split_brain_monitor: &'a SplitBrainMonitor,
        connections: ClientConnections,
    ) -> Result<Self> {
        let RunContext { seed, store_kind, baseline_wait_ms, stalls } = run_context;
        let clients = Clients::start(connections, seed, plan.round)?;
        let outcome = Outcome {
            plan: plan.clone(),
            injected: Vec::new(),
            ending: RoundEnd::Invalid,
            takeover_ms: 0.0,
            longest_wait_ms: 0.0,
            wait_limit_ms: 0.0,
            longest_wait_at_ms: 0.0,
            baseline_wait_ms: 0.0,
            stalled_ms: [0.0; 2],
            reprotect_ms: None,
            pause_ms: None,
            counts: Counts::default(),
            failures: Vec::new(),
        };
        let status = hosts.status(PRIMARY).unwrap_or_default();
        let digests_before = hosts.status(BACKUP).map_or(0, |status| status.log.digests_agreed);
        Ok(Self {
            plan,
            hosts,
            split_brain_monitor,
            clients,
            outcome,
            store_kind,
            baseline_wait_ms,
            stalls,
            generation: Generation(status.generation),
            icount_before: status.machine.icount,
            digests_before,
            started_ns: 0,
            fault_ns: 0,
            killed: BTreeSet::new(),
        })
    }

    /// Injects the planned faults and waits for the final roles.
    pub fn inject_faults(&mut self) -> Result<()> {
        self.hosts.request_strategy(self.plan.strategy)?;
        sleep_ms(self.plan.warm_up_ms);
        self.started_ns = clock::now().0;
        self.inject_background_faults()?;
        self.fault_ns = self.inject_main_fault()?;
        self.wait_for_final_roles();
        self.collect_results();
        Ok(())
    }

    /// Changes the link between the primary and the other hosts.
    fn set_link_conditions(&self, change: impl FnOnce(&mut LinkConditions)) {
        if let Some(network) = self.hosts.network() {
            network.set_conditions(self.hosts.host_of(PRIMARY), change);
        }
    }

    /// Stops a replica for `ms` milliseconds.
    fn stop_for(&self, role_index: usize, ms: u64) -> Result<()> {
        self.hosts.signal(role_index, Signal::STOP)?;
        sleep_ms(ms);
        self.hosts.signal(role_index, Signal::CONT)
    }

    fn disk_fault_for(&self, role_index: usize, fault: &str, ms: u64) -> Result<()> {
        self.hosts.set_disk_fault(role_index, fault)?;
        sleep_ms(ms);
        self.hosts.set_disk_fault(role_index, "")
    }

    fn inject_background_faults(&mut self) -> Result<()> {
        for background in &self.plan.background_faults {
            if !self.is_pair_intact() {
                break;
            }
            self.outcome.injected.push(background.name());
            match *background {
                BackgroundFault::Delay { ms, jitter_ms } => self.set_link_conditions(|conditions| {
                    conditions.delay = Duration::from_millis(ms);
                    conditions.jitter = Duration::from_millis(jitter_ms);
                }),
                BackgroundFault::Loss { permille } => {
                    self.set_link_conditions(|conditions| conditions.loss_permille = permille)
                }
                BackgroundFault::ShortCut { ms } => {
                    self.set_link_conditions(|conditions| conditions.cut = Cut::BOTH);
                    sleep_ms(ms);
                    self.set_link_conditions(|conditions| conditions.cut = Cut::NONE);
                }
                BackgroundFault::ShortStopPrimary { ms } => self.stop_for(PRIMARY, ms)?,
                BackgroundFault::ShortStopBackup { ms } => self.stop_for(BACKUP, ms)?,
                BackgroundFault::HangPrimaryDisk { ms } => self.disk_fault_for(PRIMARY, "hang", ms)?,
                BackgroundFault::HangBackupDisk { ms } => self.disk_fault_for(BACKUP, "hang", ms)?,
                BackgroundFault::SlowBackupDisk { ms } => self.disk_fault_for(BACKUP, "slow", ms)?,
                BackgroundFault::StalledLog { side: role_index } => self.hosts.stall_log(role_index)?,
                BackgroundFault::SlowLink { kib_per_s } => {
                    self.set_link_conditions(|conditions| conditions.bytes_per_s = kib_per_s << 10);
                }
            }
            // Let the replicas detect the fault and the traffic resume.
            sleep_ms(120);
        }
        Ok(())
    }

    /// Returns whether both replicas report their initial roles.
    fn is_pair_intact(&self) -> bool {
        let has_initial_role = |role_index| self.hosts.status(role_index).is_ok_and(|s| s.role == ROLES[role_index]);
        self.hosts.ensure_running().is_ok() && (0..ROLE_NAMES.len()).all(has_initial_role)
    }

    /// Waits for the planned protocol phase.
    fn wait_for_phase(&self) {
        match self.plan.phase {
            Phase::Idle => self.clients.pause(),
            Phase::Writes | Phase::Takeover => {}
            Phase::Digest => {
                let digests = || self.hosts.status(BACKUP).map_or(0, |status| status.log.digests_agreed);
                let (started, before) = (Instant::now(), digests());
                while digests() == before && started.elapsed() < Duration::from_secs(2) {
                    sleep_ms(2);
                }
                // A digest has just been compared; the next one is due after the interval.
                sleep_ms(self.plan.digest_interval_ms.saturating_sub(5));
            }
        }
    }

    /// Kills or stops an etcd member if the plan says so.
    fn fail_etcd_member(&mut self) {
        let Some(kind) = self.plan.etcd_member_outage.filter(|_| self.store_kind == StoreKind::Etcd) else { return };
        // If a host is cut off, choose its member so that a majority remains.
        let is_cut_off = matches!(self.plan.fault, Fault::CrashPrimary | Fault::CutService);
        self.hosts.store().fail_member(is_cut_off.then(|| self.hosts.host_of(PRIMARY)), kind);
        let (killed, stopped) = ("SIGKILL of an etcd member", "SIGSTOP of an etcd member");
        self.outcome.injected.push(if kind == OutageKind::Killed { killed } else { stopped });
    }

    /// Injects the main fault and any second fault, and reverts the temporary ones. Returns the time of the
    /// main fault.
    fn inject_main_fault(&mut self) -> Result<u64> {
        let plan = self.plan;
        let started_ns = clock::now().0;
        if self.is_pair_intact() {
            self.wait_for_phase();
        }
        if !self.is_pair_intact() {
            // The background faults have already caused one replica to exit. Injecting the main fault into the other
            // would be a double fault.
            self.clients.resume();
            self.wait_for_service();
            return Ok(started_ns);
        }
        let outage_thread = match plan.store_outage {
            Some(outage) => {
                self.outcome.injected.push(outage.name());
                Some(self.hosts.start_store_outage(outage)?)
            }
            None => None,
        };
        self.fail_etcd_member();
        let fault_ns = clock::now().0;
        let started = Instant::now();
        if plan.fault != Fault::Switchover || self.hosts.request_switchover().is_ok() {
            self.outcome.injected.push(plan.fault.name());
        }
        if let Some((role_index, fault)) = plan.fault.disk_fault() {
            self.hosts.set_disk_fault(role_index, fault)?;
        }
        if let Some(network) = self.hosts.network().filter(|_| plan.fault == Fault::CutService) {
            network.set_client_link(self.hosts.host_of(PRIMARY), false)?;
        }
        let cut = match plan.fault {
            Fault::CrashPrimary | Fault::CutBoth => Cut::BOTH,
            Fault::CutToBackup => Cut { forward: true, reverse: false },
            Fault::CutToPrimary => Cut { forward: false, reverse: true },
            _ => Cut::NONE,
        };
        self.set_link_conditions(|conditions| conditions.cut = cut);
        let (target, signal) = match plan.fault {
            Fault::KillPrimary | Fault::CrashPrimary => (PRIMARY, Some(Signal::KILL)),
            Fault::StopPrimary => (PRIMARY, Some(Signal::STOP)),
            Fault::KillBackup => (BACKUP, Some(Signal::KILL)),
            Fault::StopBackup => (BACKUP, Some(Signal::STOP)),
            _ => (PRIMARY, None),
        };
        if let Some(signal) = signal {
            self.hosts.signal(target, signal)?;
            self.killed.extend((signal == Signal::KILL).then_some(target));
        }
        self.clients.resume();
        if let Some((at_ms, for_ms)) = plan.second_fault {
            sleep_ms(at_ms);
            self.outcome.injected.push("SIGSTOP of the backup at the takeover");
            self.stop_for(BACKUP, for_ms)?;
        }
        let is_temporary = signal == Some(Signal::STOP) || plan.fault != Fault::CrashPrimary && cut != Cut::NONE;
        if is_temporary {
            std::thread::sleep(Duration::from_millis(plan.restore_after_ms).saturating_sub(started.elapsed()));
            if signal.is_some() {
                self.hosts.signal(target, Signal::CONT)?;
            }
            self.set_link_conditions(|conditions| conditions.cut = Cut::NONE);
        }
        if let Some(thread) = outage_thread {
            let _ = thread.join();
        }
        self.wait_for_service();
        Ok(fault_ns)
    }

    fn wait_for_service(&mut self) {
        self.clients.reset_reply_counts();
        let mut may_be_cut_off = self.plan.fault == Fault::CutService;
        let started = Instant::now();
        while self.clients.min_reply_count() < REPLIES_AFTER_FAULT && !self.clients.any_exited() {
            if started.elapsed() > SERVICE_TIMEOUT {
                self.outcome.failures.push(format!("the service did not come back within {SERVICE_TIMEOUT:?}"));
                return;
            }
            may_be_cut_off = may_be_cut_off && !self.reconnect_unprotected_primary();
            sleep_ms(5);
        }
    }

    /// Handles a double fault: if the replication link also failed, the primary may have won the election before it
    /// noticed that clients cannot reach it. Reconnects that primary to the clients and returns whether it did.
    fn reconnect_unprotected_primary(&self) -> bool {
        let is_unprotected = self.hosts.exit_status(PRIMARY).is_none() && self.hosts.exit_status(BACKUP).is_some();
        let network = self.hosts.network().filter(|_| is_unprotected);
        network.is_some_and(|network| network.set_client_link(self.hosts.host_of(PRIMARY), true).is_ok())
    }

    /// Waits until the replicas reach their final roles.
    fn wait_for_final_roles(&mut self) {
        if let Some(network) = self.hosts.network() {
            network.clear_link_faults();
            if self.store_kind != StoreKind::Directory {
                // The store is on the client network, and a host must reach the store to learn that it has lost the
                // election.
                let _ = network.set_client_link(self.hosts.host_of(PRIMARY), true);
            }
        }
        let started = Instant::now();
        loop {
            let exit_statuses: Vec<_> =
                (0..ROLE_NAMES.len()).map(|role_index| self.hosts.exit_status(role_index)).collect();
            let query = |role_index: usize| {
                if exit_statuses[role_index].is_none() { self.hosts.status(role_index).ok() } else { None }
            };
            let status: Vec<_> = (0..ROLE_NAMES.len()).map(query).collect();
            let live_roles: Vec<_> =
                (0..ROLE_NAMES.len()).filter(|role_index| exit_statuses[*role_index].is_none()).collect();
            let role = |role_index: usize| status[role_index].as_ref().map(|s| s.role);
            let is_primary = |role_index: usize| role(role_index).is_some_and(pollux_api::Role::is_primary);
            let has_initial_role = |role_index: &usize| role(*role_index) == Some(ROLES[*role_index]);
            self.outcome.ending = match live_roles.as_slice() {
                [] if self.winner_was_killed() => RoundEnd::DoubleFault,
                [PRIMARY] if is_primary(PRIMARY) => RoundEnd::PrimaryUnprotected,
                [other] if *other != PRIMARY && is_primary(*other) => RoundEnd::Failover,
                all if all.len() == ROLE_NAMES.len()
                    && all.iter().all(has_initial_role)
                    && !self.must_lose_a_replica() =>
                {
                    RoundEnd::PairIntact
                }
                _ => RoundEnd::Invalid,
            };
            if self.outcome.ending != RoundEnd::Invalid {
                return;
            }
            if started.elapsed() > FINAL_ROLES_TIMEOUT {
                let roles: Vec<_> = (0..ROLE_NAMES.len())
                    .map(|role_index| format!("{:?} {:?}", role(role_index), exit_statuses[role_index]))
                    .collect();
                self.outcome.failures.push(format!("the replicas did not reach final roles: {}", roles.join("; ")));
                return;
            }
            sleep_ms(10);
        }
    }

    /// Returns whether the main fault was injected and is one after which a replica always exits.
    fn must_lose_a_replica(&self) -> bool {
        let fault = self.plan.fault;
        (fault.disk_fault().is_some() || fault.causes_handover()) && self.outcome.injected.contains(&fault.name())
    }

    /// Returns whether `code` is a valid exit status for a replica in this round.
    fn is_expected_exit(&self, role_index: usize, code: i32) -> bool {
        let fault = self.plan.fault;
        match u8::try_from(code) {
            Ok(exit::HALTED) => true,
            Ok(0) => role_index == PRIMARY && self.must_lose_a_replica() && fault.causes_handover(),
            Ok(exit::DISK) => {
                role_index == BACKUP && self.must_lose_a_replica() && matches!(fault.disk_fault(), Some((BACKUP, _)))
            }
            _ => false,
        }
    }

    /// Returns whether the replica that won the election for the next generation was killed.
    fn winner_was_killed(&self) -> bool {
        let Ok(mut arbiter) = self.hosts.store().open() else { return false };
        let mut claim_of = |generation| arbiter.get_claim(VM_NAME, generation).ok().flatten();
        let (current_claim, next_claim) = (claim_of(self.generation), claim_of(self.generation.next()));
        let (Some(current_claim), Some(next_claim)) = (current_claim, next_claim) else { return false };
        self.killed.contains(&if current_claim.holder == next_claim.holder { PRIMARY } else { BACKUP })
    }

    /// Checks the exit statuses and collects the survivor's statistics.
    fn collect_results(&mut self) {
        for (role_index, role_name) in ROLE_NAMES.iter().enumerate() {
            let code = self.hosts.exit_status(role_index).and_then(|status| status.code());
            if let Some(code) = code.filter(|code| !self.is_expected_exit(role_index, *code)) {
                self.outcome.failures.push(format!("the {role_name} exited with status {code}"));
            }
        }
        let is_failover = self.outcome.ending == RoundEnd::Failover;
        if let Ok(status) = self.hosts.status(if is_failover { BACKUP } else { PRIMARY }) {
            self.outcome.counts.instructions = status.machine.icount.saturating_sub(self.icount_before);
            if is_failover {
                self.outcome.takeover_ms = status.timeline.live_ns.saturating_sub(self.fault_ns) as f64 / 1e6;
            }
        }
        let digests = self.split_brain_monitor.matched_digests(self.hosts.host_of(BACKUP));
        self.outcome.counts.digests = digests.saturating_sub(self.digests_before);
    }

    /// Runs the final checks. Also returns the clients' connections, unless one has broken.
    pub fn finish(mut self) -> (Outcome, Option<ClientConnections>) {
        let (started_ns, fault_ns) = (self.started_ns, self.fault_ns);
        let (result, mut connections) = (self.clients.finish(), None);
        let outcome = &mut self.outcome;
        let split_brain = self.split_brain_monitor.violations();
        outcome.counts.split_brain = split_brain.len() as u64;
        outcome.failures.extend(split_brain);
        match result {
            // After a double fault the outage is expected and no readback is possible.
            _ if outcome.ending == RoundEnd::DoubleFault => {
                outcome.failures.retain(|fault| !fault.starts_with(OUTAGE_MESSAGE_PREFIX));
            }
            Err(error) => outcome.failures.push(describe(&error)),
            Ok((histories, readback, open_connections)) => {
                connections = Some(open_connections);
                let waits = || histories.iter().flat_map(|client| &client.times).map(|(from, to)| (to - from, *from));
                let ms = |ns: u64| ns as f64 / 1e6;
                if let Some((wait, from)) = waits().filter(|(wait, from)| from + wait >= started_ns).max() {
                    outcome.longest_wait_ms = ms(wait);
                    outcome.longest_wait_at_ms = (from as f64 - fault_ns as f64) / 1e6;
                    outcome.stalled_ms = [Resource::Cpu, Resource::Disk]
                        .map(|resource| self.stalls.stalled_ms(resource, from, from + wait));
                }
                let longest_baseline_wait = waits().filter(|(wait, from)| from + wait < started_ns).max();
                outcome.baseline_wait_ms = longest_baseline_wait.map_or(0.0, |(wait, _)| ms(wait));
                let baseline_wait_ms = outcome.baseline_wait_ms.max(self.baseline_wait_ms);
                outcome.wait_limit_ms =
                    max_wait_ms(self.plan, self.store_kind, baseline_wait_ms) + outcome.stalled_ms[0];
                if outcome.longest_wait_ms > outcome.wait_limit_ms {
                    let (longest_wait, allowed) = (outcome.longest_wait_ms, outcome.wait_limit_ms);
                    outcome.failures.push(format!(
                        "a client waited {longest_wait:.0} ms for a reply; the limit is {allowed:.0} ms"
                    ));
                }
                let result = check_histories(&histories, &readback);
                outcome.counts.checked = result.checked;
                outcome.counts.lost = result.lost;
                outcome.counts.inconsistent = result.inconsistent;
                outcome.counts.undecided = result.undecided;
                outcome.failures.extend(result.failures);
            }
        }
        (self.outcome, connections)
    }
}

//! One round: runs the clients, injects the planned faults and checks the results. [`run_round`] uses a new
//! pair; `long_lived` reuses one VM.

use super::bounds::allowed_ms;
use super::checker::check_histories;
use super::clients::{ClientConnections, Clients, wait_ready};
use super::hosts::{BACKUP, Hosts, PRIMARY, ROLE_NAMES, ROLES, Setup, VM};
use super::plan::{BackgroundFault, Fault, Phase, Plan};
use super::stalls::{Resource, StallMonitor};
use super::store::{OutageKind, StoreKind};
use super::watch::SplitBrainMonitor;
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
const SETTLE_TIMEOUT: Duration = Duration::from_secs(8);
/// Replies that each client must receive after the last fault.
const REPLIES_AFTER: u64 = 60;

/// How a round ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Ending {
    /// The backup runs the VM.
    Failover,
    /// The primary runs the VM unprotected.
    Alone,
    /// The pair is intact.
    Whole,
    /// The winner was killed after its claim, so no host may run the VM.
    Double,
    /// Any other state, which is a violation.
    Wrong,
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
    /// Replies that contradict others.
    pub contradicted: u64,
    /// Indications of split brain.
    pub two_at_once: u64,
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
        self.contradicted += round.contradicted;
        self.two_at_once += round.two_at_once;
        self.undecided += round.undecided;
    }
}

/// Result of a round.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Outcome {
    pub plan: Plan,
    /// Faults that were injected, by name.
    pub injected: Vec<&'static str>,
    pub ending: Ending,
    /// Time from the main fault to the takeover, or 0 without a takeover.
    pub takeover_ms: f64,
    /// Longest client wait after the first fault.
    pub gap_ms: f64,
    /// Limit for `gap_ms` with these faults.
    pub allowed_ms: f64,
    /// Start of that wait, relative to the main fault.
    pub gap_at_ms: f64,
    /// Longest client wait before the first fault, as a baseline.
    pub quiet_ms: f64,
    /// CPU and disk stalls of the test machine during the longest wait.
    pub stalled_ms: [f64; 2],
    /// Time from the main fault until a long-lived VM had a new backup.
    pub protected_ms: Option<f64>,
    /// The guest's longest pause during the copy to that backup.
    pub pause_ms: Option<f64>,
    #[serde(flatten)]
    pub counts: Counts,
    /// Descriptions of the failed checks.
    pub faults: Vec<String>,
}

/// A round in progress.
pub struct Round<'a, 'b> {
    pub(super) plan: &'a Plan,
    pub(super) hosts: &'a mut Hosts<'b>,
    watch: &'a SplitBrainMonitor,
    pub(super) clients: Clients,
    pub(super) outcome: Outcome,
    arbiter: StoreKind,
    /// Longest client wait before any fault in earlier rounds.
    quiet_ms: f64,
    stalls: &'a StallMonitor,
    /// The VM's generation when the round began.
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
    /// Type of the arbiter's store.
    pub arbiter: StoreKind,
    /// Longest client wait before any fault so far.
    pub quiet_ms: f64,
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
        network.clear();
        network.set_service_link(PRIMARY, true)?;
    }
    let mut hosts = Hosts::start(setup, directory)?;
    wait_ready(hosts.service(), boot_timeout, || hosts.ensure_running()).context("the guest did not start")?;
    let watch = SplitBrainMonitor::start(directory, hosts.stats())?;
    let connections = ClientConnections::open(hosts.service())?;
    let mut round = Round::start(plan, run_context, &mut hosts, &watch, connections)?;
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
        watch: &'a SplitBrainMonitor,
        connections: ClientConnections,
    ) -> Result<Self> {
        let RunContext { seed, arbiter, quiet_ms, stalls } = run_context;
        let clients = Clients::start(connections, seed, plan.round)?;
        let outcome = Outcome {
            plan: plan.clone(),
            injected: Vec::new(),
            ending: Ending::Wrong,
            takeover_ms: 0.0,
            gap_ms: 0.0,
            allowed_ms: 0.0,
            gap_at_ms: 0.0,
            quiet_ms: 0.0,
            stalled_ms: [0.0; 2],
            protected_ms: None,
            pause_ms: None,
            counts: Counts::default(),
            faults: Vec::new(),
        };
        let status = hosts.status(PRIMARY).unwrap_or_default();
        let digests_before = hosts.status(BACKUP).map_or(0, |status| status.log.digests_agreed);
        Ok(Self {
            plan,
            hosts,
            watch,
            clients,
            outcome,
            arbiter,
            quiet_ms,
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
        sleep_ms(self.plan.before_ms);
        self.started_ns = clock::now().0;
        self.inject_background_faults()?;
        self.fault_ns = self.inject_main_fault()?;
        self.settle();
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
    fn stop_for(&self, side: usize, ms: u64) -> Result<()> {
        self.hosts.signal(side, Signal::STOP)?;
        sleep_ms(ms);
        self.hosts.signal(side, Signal::CONT)
    }

    fn disk_fault_for(&self, side: usize, fault: &str, ms: u64) -> Result<()> {
        self.hosts.set_disk_fault(side, fault)?;
        sleep_ms(ms);
        self.hosts.set_disk_fault(side, "")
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
                BackgroundFault::StalledLog { side } => self.hosts.stall_log(side)?,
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
        let role = |side| self.hosts.status(side).is_ok_and(|s| s.role == ROLES[side]);
        self.hosts.ensure_running().is_ok() && (0..ROLE_NAMES.len()).all(role)
    }

    /// Waits for the planned protocol phase.
    fn await_phase(&self) {
        match self.plan.phase {
            Phase::Idle => self.clients.pause(),
            Phase::Writes | Phase::GoLive => {}
            Phase::Digest => {
                let digests = || self.hosts.status(BACKUP).map_or(0, |status| status.log.digests_agreed);
                let (started, before) = (Instant::now(), digests());
                while digests() == before && started.elapsed() < Duration::from_secs(2) {
                    sleep_ms(2);
                }
                // A digest has just been compared; the next one is due after the interval.
                sleep_ms(self.plan.digest_ms.saturating_sub(5));
            }
        }
    }

    /// Kills or stops an etcd member if the plan says so.
    fn lose_member(&mut self) {
        let Some(kind) = self.plan.member.filter(|_| self.arbiter == StoreKind::Etcd) else { return };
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
            self.await_phase();
        }
        if !self.is_pair_intact() {
            // The background faults have already split the pair. Hitting the winner would be a double fault.
            self.clients.resume();
            self.wait_for_service();
            return Ok(started_ns);
        }
        let outage_thread = match plan.arbiter_loss {
            Some(loss) => {
                self.outcome.injected.push(loss.name());
                Some(self.hosts.start_arbiter_outage(loss)?)
            }
            None => None,
        };
        self.lose_member();
        let fault_ns = clock::now().0;
        let started = Instant::now();
        if plan.fault != Fault::Switchover || self.hosts.request_switchover().is_ok() {
            self.outcome.injected.push(plan.fault.name());
        }
        if let Some((side, fault)) = plan.fault.disk_fault() {
            self.hosts.set_disk_fault(side, fault)?;
        }
        if let Some(network) = self.hosts.network().filter(|_| plan.fault == Fault::CutService) {
            network.set_service_link(self.hosts.host_of(PRIMARY), false)?;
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
        if let Some((at_ms, for_ms)) = plan.second {
            sleep_ms(at_ms);
            self.outcome.injected.push("SIGSTOP of the backup at the takeover");
            self.stop_for(BACKUP, for_ms)?;
        }
        let is_temporary = signal == Some(Signal::STOP) || plan.fault != Fault::CrashPrimary && cut != Cut::NONE;
        if is_temporary {
            std::thread::sleep(Duration::from_millis(plan.back_ms).saturating_sub(started.elapsed()));
            if signal.is_some() {
                self.hosts.signal(target, Signal::CONT)?;
            }
            self.set_link_conditions(|conditions| conditions.cut = Cut::NONE);
        }
        if let Some(back) = outage_thread {
            let _ = back.join();
        }
        self.wait_for_service();
        Ok(fault_ns)
    }

    fn wait_for_service(&mut self) {
        self.clients.reset_reply_counts();
        let mut may_be_cut_off = self.plan.fault == Fault::CutService;
        let started = Instant::now();
        while self.clients.replies() < REPLIES_AFTER && !self.clients.any_exited() {
            if started.elapsed() > SERVICE_TIMEOUT {
                self.outcome.faults.push(format!("the service did not come back within {SERVICE_TIMEOUT:?}"));
                return;
            }
            may_be_cut_off = may_be_cut_off && !self.reconnect_solo_primary();
            sleep_ms(5);
        }
    }

    /// Handles a double fault: if the link also failed, the primary may have won before it noticed that
    /// clients cannot reach it. Reconnects that primary and returns whether it did.
    fn reconnect_solo_primary(&self) -> bool {
        let is_solo = self.hosts.exit_status(PRIMARY).is_none() && self.hosts.exit_status(BACKUP).is_some();
        let network = self.hosts.network().filter(|_| is_solo);
        network.is_some_and(|network| network.set_service_link(self.hosts.host_of(PRIMARY), true).is_ok())
    }

    /// Waits until the replicas reach their final roles.
    fn settle(&mut self) {
        if let Some(network) = self.hosts.network() {
            network.clear();
            if self.arbiter != StoreKind::Directory {
                // The arbiter is on the client network, and a host must reach it to learn that it has lost.
                let _ = network.set_service_link(self.hosts.host_of(PRIMARY), true);
            }
        }
        let started = Instant::now();
        loop {
            let ended: Vec<_> = (0..ROLE_NAMES.len()).map(|side| self.hosts.exit_status(side)).collect();
            let query = |side: usize| if ended[side].is_none() { self.hosts.status(side).ok() } else { None };
            let status: Vec<_> = (0..ROLE_NAMES.len()).map(query).collect();
            let running_sides: Vec<_> = (0..ROLE_NAMES.len()).filter(|side| ended[*side].is_none()).collect();
            let role = |side: usize| status[side].as_ref().map(|s| s.role);
            let running = |side: usize| role(side).is_some_and(pollux_api::Role::is_primary);
            let has_initial_role = |side: &usize| role(*side) == Some(ROLES[*side]);
            self.outcome.ending = match running_sides.as_slice() {
                [] if self.winner_was_killed() => Ending::Double,
                [PRIMARY] if running(PRIMARY) => Ending::Alone,
                [other] if *other != PRIMARY && running(*other) => Ending::Failover,
                all if all.len() == ROLE_NAMES.len() && all.iter().all(has_initial_role) && !self.must_split() => {
                    Ending::Whole
                }
                _ => Ending::Wrong,
            };
            if self.outcome.ending != Ending::Wrong {
                return;
            }
            if started.elapsed() > SETTLE_TIMEOUT {
                let roles: Vec<_> =
                    (0..ROLE_NAMES.len()).map(|side| format!("{:?} {:?}", role(side), ended[side])).collect();
                self.outcome.faults.push(format!("the replicas did not reach final roles: {}", roles.join("; ")));
                return;
            }
            sleep_ms(10);
        }
    }

    /// Returns whether the main fault is one that always splits the pair.
    fn must_split(&self) -> bool {
        let fault = self.plan.fault;
        (fault.disk_fault().is_some() || fault.causes_handover()) && self.outcome.injected.contains(&fault.name())
    }

    /// Returns whether `code` is a valid exit status for a replica in this round.
    fn is_expected_exit(&self, side: usize, code: i32) -> bool {
        let fault = self.plan.fault;
        match u8::try_from(code) {
            Ok(exit::HALTED) => true,
            Ok(0) => side == PRIMARY && self.must_split() && fault.causes_handover(),
            Ok(exit::DISK) => side == BACKUP && self.must_split() && matches!(fault.disk_fault(), Some((BACKUP, _))),
            _ => false,
        }
    }

    /// Returns whether the holder of the next generation was killed after it won.
    fn winner_was_killed(&self) -> bool {
        let Ok(mut arbiter) = self.hosts.store().open() else { return false };
        let mut holder = |generation| arbiter.get_claim(VM, generation).ok().flatten();
        let (first, second) = (holder(self.generation), holder(self.generation.next()));
        let (Some(first), Some(second)) = (first, second) else { return false };
        self.killed.contains(&if first.holder == second.holder { PRIMARY } else { BACKUP })
    }

    /// Checks the exit statuses and collects the survivor's statistics.
    fn collect_results(&mut self) {
        for (side, role_name) in ROLE_NAMES.iter().enumerate() {
            let code = self.hosts.exit_status(side).and_then(|status| status.code());
            if let Some(code) = code.filter(|code| !self.is_expected_exit(side, *code)) {
                self.outcome.faults.push(format!("the {role_name} exited with status {code}"));
            }
        }
        let is_failover = self.outcome.ending == Ending::Failover;
        if let Ok(status) = self.hosts.status(if is_failover { BACKUP } else { PRIMARY }) {
            self.outcome.counts.instructions = status.machine.icount.saturating_sub(self.icount_before);
            if is_failover {
                self.outcome.takeover_ms = status.timeline.live_ns.saturating_sub(self.fault_ns) as f64 / 1e6;
            }
        }
        let digests = self.watch.digests(self.hosts.host_of(BACKUP));
        self.outcome.counts.digests = digests.saturating_sub(self.digests_before);
    }

    /// Runs the final checks. Also returns the clients' connections, unless one has broken.
    pub fn finish(mut self) -> (Outcome, Option<ClientConnections>) {
        let (started_ns, fault_ns) = (self.started_ns, self.fault_ns);
        let (result, mut connections) = (self.clients.finish(), None);
        let outcome = &mut self.outcome;
        let split_brain = self.watch.faults();
        outcome.counts.two_at_once = split_brain.len() as u64;
        outcome.faults.extend(split_brain);
        match result {
            // After a double fault the outage is expected and no readback is possible.
            _ if outcome.ending == Ending::Double => {
                outcome.faults.retain(|fault| !fault.starts_with(OUTAGE_MESSAGE_PREFIX));
            }
            Err(error) => outcome.faults.push(describe(&error)),
            Ok((histories, back, connected)) => {
                connections = Some(connected);
                let waits = || histories.iter().flat_map(|client| &client.times).map(|(from, to)| (to - from, *from));
                let ms = |ns: u64| ns as f64 / 1e6;
                if let Some((wait, from)) = waits().filter(|(wait, from)| from + wait >= started_ns).max() {
                    outcome.gap_ms = ms(wait);
                    outcome.gap_at_ms = (from as f64 - fault_ns as f64) / 1e6;
                    outcome.stalled_ms =
                        [Resource::Cpu, Resource::Disk].map(|of| self.stalls.stalled_ms(of, from, from + wait));
                }
                let quiet = waits().filter(|(wait, from)| from + wait < started_ns).max();
                outcome.quiet_ms = quiet.map_or(0.0, |(wait, _)| ms(wait));
                let quiet_ms = outcome.quiet_ms.max(self.quiet_ms);
                outcome.allowed_ms = allowed_ms(self.plan, self.arbiter, quiet_ms) + outcome.stalled_ms[0];
                if outcome.gap_ms > outcome.allowed_ms {
                    let (gap, allowed) = (outcome.gap_ms, outcome.allowed_ms);
                    outcome.faults.push(format!("the VM stalled for {gap:.0} ms; the limit is {allowed:.0} ms"));
                }
                let result = check_histories(&histories, &back);
                outcome.counts.checked = result.checked;
                outcome.counts.lost = result.lost;
                outcome.counts.contradicted = result.contradicted;
                outcome.counts.undecided = result.undecided;
                outcome.faults.extend(result.faults);
            }
        }
        (self.outcome, connections)
    }
}

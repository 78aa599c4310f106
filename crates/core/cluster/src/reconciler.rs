//! Decides the next step of one host for each workload of its cluster.
//!
//! One host makes the decisions for a workload: the host of its primary or, without a primary, the host with its newest
//! disks. The other hosts only start the backups that are assigned to them, and stop processes that are no longer
//! assigned.
//!
//! ```text
//!  no primary ── start ──► unprotected ── place ──► backup assigned ── join ──► protected
//!       ▲                       ▲                          │ failure, timeout        │
//!       │ exit, all hosts lost  └──────────────────────────┴──── backup lost ────────┘
//! ```
//!
//! In a *join*, a new backup gets a copy of the running workload. A *claim* is the record in the shared store that makes a process the
//! primary; it is *released* on a clean exit. Each replica process has a *number* that is unique for its workload.
//!
//! The reconciler is level-triggered: each step follows from the observed state, not from earlier steps. Its own state
//! (timers, recent failures) may be lost at any time. [`crate::backups`] has the rules for backups, and [`crate::start`]
//! those for a workload without a primary.

use crate::backups::SlowHosts;
use crate::copies::Recovery;
use crate::desired::{
    DesiredState, Event, EventKind, HostName, RestartPolicy, Task, TaskKind, WorkloadName, WorkloadState,
};
use crate::fitness::Fitness;
use crate::invariants;
use crate::lineage::Containment;
use crate::numbers::OperationNumber;
use crate::placement::less_loaded_host;
use crate::report::{FailedAttempt, Health, ReplicaFault, ReplicaReport, ReplicaState};
use crate::start::REPORT_DELAY;
use crate::view::{ClusterView, PrimaryInfo};
use crate::volumes::{LocalVolume, VolumeKey, VolumeRecord};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;
use pollux_types::Generation;

/// A run of this length resets the back-off, as in Docker.
const STABLE_RUN: Duration = Duration::from_secs(10);
/// A run of this length ends a crash loop.
pub const CRASH_FREE_RUN: Duration = Duration::from_secs(60);
/// How long a primary may take to exit after its stop timeout, before it is killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// An action that the daemon of this host must execute for one workload. A `u64` is the number of a replica process.
#[derive(Clone, PartialEq, Debug)]
pub enum Step {
    /// Replace the workload's record if it is unchanged, and then log the event.
    Update(Box<WorkloadState>, Option<Event>),
    /// Delete the workload's record if it is unchanged.
    DeleteRecord,
    /// Release the claim of this host's dead process, if it is still the newest. No backup can take over afterwards.
    ReleaseClaim,
    /// Make this host the last primary in a store that has lost that information.
    Recover(Recovery),
    /// Start the workload from this host's disks, if the newest claim and the owners of its volumes are unchanged.
    Start(OperationNumber),
    /// Report that the start with this number has failed.
    FailStart { number: OperationNumber, cause: String },
    /// Replace each of these records of volumes if it is unchanged.
    UpdateVolumes(Vec<VolumeRecord>),
    /// Start a backup process that waits for the primary, if the store still has the workload with this record's ID.
    StartBackup(OperationNumber),
    /// Move this host's disks to where no join overwrites them, for this reason.
    SetAside(String),
    /// Delete this host's disks, which are far behind those of two other hosts.
    DeleteCopy,
    /// Tell the local replica that no later generation than this one was granted. It writes its claim again if the store has
    /// lost that, and no longer defers the next one.
    RestoreClaim { generation: Generation },
    /// Write this host's report, and then tell the local primary to let the backup at `address` join. The report
    /// lets the host recognise every copy of the store that lacks the backup's assignment.
    AddBackup {
        address: String,
        /// Whether the backup's host has the files from which the primary's run has started.
        has_boot_files: bool,
    },
    /// Tell the local primary to run the workload without waiting for its first backup. A join continues.
    RunWithoutBackup,
    /// Tell the local primary to abort its join.
    CancelJoin,
    /// Tell the local primary to release the backup at this address.
    RemoveBackup(String),
    /// Tell the local primary to release all its backups, and to abort its join.
    Unprotect,
    /// Tell the local primary to exchange roles with the backup at this address.
    SwitchOver(String),
    /// Shut down the workload, whose primary is on this host.
    Stop,
    /// Stop a local process that is no longer assigned.
    StopReplica(OperationNumber),
    /// Kill a local process.
    Kill(OperationNumber),
    /// Kill the local process of an earlier workload with this name, which uses a volume of this one.
    KillPredecessor,
    /// Remove the workload's directory on this host. Its volumes stay.
    RemoveFiles,
}

pub(crate) fn update_step(workload: WorkloadState, event: Option<Event>) -> Step {
    Step::Update(Box::new(workload), event)
}

/// A condition of a workload whose duration the reconciler measures.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Timer {
    Running,
    Stopping,
    StartPending,
    CopyUnusable,
    BackupAwaited,
    BackupMissing,
    BackupPending,
    BackupFaulty,
    JoinRequested,
    Handover,
    HandoverRetry,
    HandoverRefused,
    ClaimMissing,
    ClaimOutdated,
    Orphaned,
    Rival,
    Forked,
    Rollout,
    Healthy,
    Blocked,
    Reachable,
}

/// A running [`Timer`].
#[derive(Clone, Copy, Debug)]
struct StartedTimer {
    key: TimerKey,
    since: Duration,
}

/// What a timer runs for. Another key restarts it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TimerKey {
    Operation(OperationNumber),
    Generation(Generation),
}

impl From<OperationNumber> for TimerKey {
    fn from(number: OperationNumber) -> Self {
        Self::Operation(number)
    }
}

impl From<Generation> for TimerKey {
    fn from(generation: Generation) -> Self {
        Self::Generation(generation)
    }
}

/// Whether a host is alive, and since when this host has seen it in that state.
#[derive(Clone, Copy, Debug)]
struct Liveness {
    is_alive: bool,
    since: Duration,
}

/// A failed attempt to start a backup on a host.
#[derive(Clone, Debug)]
pub(crate) struct RecentFailure {
    /// The host is not chosen again before this time.
    pub(crate) until: Duration,
    pub(crate) cause: String,
}

/// The reconciler of one host.
#[derive(Clone, Debug, Default)]
pub struct Reconciler {
    pub(crate) local_host: HostName,
    pub(crate) now: Duration,
    /// Milliseconds since 1970.
    pub(crate) now_ms: u64,
    pub(crate) volumes: BTreeMap<VolumeKey, LocalVolume>,
    /// Since when each volume has had too few copies, by its ID.
    pub(crate) lacks_copy_since: BTreeMap<u64, Duration>,
    /// Since when this host has read the store without interruption.
    connected_at: Option<Duration>,
    liveness: BTreeMap<HostName, Liveness>,
    timers: BTreeMap<WorkloadName, BTreeMap<Timer, StartedTimer>>,
    pub(crate) failures: BTreeMap<WorkloadName, BTreeMap<HostName, RecentFailure>>,
    pub(crate) slow_hosts: BTreeMap<WorkloadName, SlowHosts>,
}

impl Reconciler {
    /// Creates the reconciler of the host `local_host`. Create a new one after each failure to read the store.
    #[must_use]
    pub fn new(local_host: HostName) -> Self {
        Self { local_host, ..Self::default() }
    }

    /// Processes the view that was read at `now`.
    pub fn observe(&mut self, now: Duration, view: &ClusterView) {
        self.now = now;
        self.connected_at.get_or_insert(now);
        self.liveness.retain(|host, known| view.hosts.contains_key(host) && known.is_alive == view.is_alive(host));
        for host in view.hosts.keys() {
            self.liveness.entry(host.clone()).or_insert(Liveness { is_alive: view.is_alive(host), since: now });
        }
        for failures in self.failures.values_mut() {
            failures.retain(|_, failure| failure.until > now);
        }
        self.failures.retain(|_, failures| !failures.is_empty());
        self.slow_hosts.retain(|_, slow| slow.is_recent(now));
        self.timers.retain(|workload, _| view.workloads.contains_key(workload));
        let earlier = core::mem::take(&mut self.lacks_copy_since);
        for volume in view.volumes.values().filter(|volume| view.missing_copies(volume) > 0) {
            self.lacks_copy_since.insert(volume.id, earlier.get(&volume.id).copied().unwrap_or(now));
        }
    }

    /// Returns the recent failed attempts to start a backup of `workload`, for this host's report.
    #[must_use]
    pub fn failed_attempts(&self, workload: &WorkloadName) -> Vec<FailedAttempt> {
        let failures = self.failures.get(workload).into_iter().flatten();
        failures.map(|(host, failure)| FailedAttempt { host: host.clone(), cause: failure.cause.clone() }).collect()
    }

    /// Returns how long this host has read the store without interruption.
    pub(crate) fn connected_for(&self) -> Duration {
        self.now.saturating_sub(self.connected_at.unwrap_or(self.now))
    }

    /// Returns whether every host has had the time to write back the records that the store has lost.
    #[must_use]
    pub fn have_all_hosts_reported(&self, view: &ClusterView) -> bool {
        view.hosts.keys().all(|host| view.is_alive(host) && self.unchanged_for(host) > REPORT_DELAY)
    }

    /// Returns how long `host` has been up, or down, as far as this host has seen it.
    pub(crate) fn unchanged_for(&self, host: &HostName) -> Duration {
        self.liveness.get(host).map_or(Duration::ZERO, |known| self.now.saturating_sub(known.since))
    }

    /// Returns the time since the first call with this `timer` and `key`.
    pub(crate) fn elapsed(&mut self, workload: &WorkloadState, timer: Timer, key: impl Into<TimerKey>) -> Duration {
        let timers = self.timers.entry(workload.name.clone()).or_default();
        let key = key.into();
        let restarted = StartedTimer { key, since: self.now };
        let started = timers.entry(timer).or_insert(restarted);
        if started.key != key {
            *started = restarted;
        }
        self.now.saturating_sub(started.since)
    }

    pub(crate) fn is_timer_running(&self, workload: &WorkloadState, timer: Timer, key: impl Into<TimerKey>) -> bool {
        self.timers
            .get(&workload.name)
            .and_then(|timers| timers.get(&timer))
            .is_some_and(|timer| timer.key == key.into())
    }

    pub(crate) fn stop_timer(&mut self, workload: &WorkloadState, timer: Timer) {
        if let Some(timers) = self.timers.get_mut(&workload.name) {
            timers.remove(&timer);
        }
    }

    /// Returns this host's next step for `workload`, if any. A host that is shutting down takes no step.
    pub fn next_step(&mut self, view: &ClusterView, workload: &WorkloadState) -> Option<Step> {
        let step = self.choose_step(view, workload)?;
        invariants::check_step(view, &self.local_host, workload, &step);
        Some(step)
    }

    fn choose_step(&mut self, view: &ClusterView, workload: &WorkloadState) -> Option<Step> {
        if workload.has_other_format() || view.reports.get(&self.local_host)?.is_shutting_down {
            return None;
        }
        if let Some(step) = self.reconcile_local_process(view, workload) {
            return Some(step);
        }
        if let Some(step) = self.reconcile_rollout(view, workload) {
            return Some(step);
        }
        if view.primary_host(&workload.name).is_some_and(|host| *host != self.local_host) {
            self.stop_timer(workload, Timer::Handover);
        }
        match view.primary(&workload.name) {
            Some(primary) if *primary.host == self.local_host => self.reconcile_primary(view, workload, primary),
            Some(_) => None,
            None => self.reconcile_without_primary(view, workload),
        }
    }

    /// Starts a backup that is assigned to this host, or stops a local process that is not assigned.
    fn reconcile_local_process(&mut self, view: &ClusterView, workload: &WorkloadState) -> Option<Step> {
        let local = view.replica(&self.local_host, &workload.name);
        let absent = ReplicaReport::default();
        let replica @ ReplicaReport { number, state, .. } = local.unwrap_or(&absent);
        if workload.requested.desired == DesiredState::Deleted && !state.has_process() {
            return local.map(|_| Step::RemoveFiles);
        }
        if !state.has_process() && self.is_volume_open(workload) {
            return Some(Step::KillPredecessor);
        }
        let should_run = workload.requested.desired == DesiredState::Running;
        let assignment = if should_run { workload.backup_on(&self.local_host) } else { None };
        // A backup that waits for a lost primary would block a recovery. One that has stalled is not lost.
        let may_have_primary = view.primary(&workload.name).is_some()
            || view.replicas(&workload.name).any(|(_, other)| other.state == ReplicaState::Unresponsive);
        let is_orphaned = *state == ReplicaState::Waiting && !may_have_primary;
        // A record that is older than the process cannot say whether the process is assigned. In a restored store, it
        // stays older.
        let mut is_record_current = *number <= workload.last_number;
        if is_orphaned && !is_record_current {
            is_record_current = self.elapsed(workload, Timer::Orphaned, *number) > REPORT_DELAY;
        }
        let is_pending_start = should_run && workload.phase.start() == Some(*number);
        let is_assigned_backup = !is_orphaned && assignment.is_some_and(|backup| backup.number == *number);
        let is_wanted = is_pending_start || is_assigned_backup;
        if is_record_current
            && !is_wanted
            && matches!(state, ReplicaState::Starting | ReplicaState::Waiting | ReplicaState::Joining)
        {
            return Some(Step::StopReplica(*number));
        }
        let primary = view.primary(&workload.name);
        let is_replaced =
            self.is_replaced(workload, replica, primary) || view.has_forgotten_successor(workload, replica);
        let is_test_target = matches!(state, ReplicaState::Backup { .. })
            && workload.task.as_ref().is_some_and(|task| task.kind == TaskKind::TestBackupLoss { number: *number });
        // A process that hangs, or that waits for a store without its claim, does not carry out a shutdown.
        let must_stop = !should_run || workload.phase.replaces(*number);
        let mut is_stuck = false;
        if must_stop && matches!(state, ReplicaState::TakingOver { .. } | ReplicaState::Unresponsive) {
            is_stuck = self.is_stop_overdue(workload, *number);
        }
        let is_outdated = self.is_claim_outdated(view, workload, replica);
        if is_replaced || is_test_target || is_stuck || is_outdated {
            return Some(Step::Kill(*number));
        }
        // The attempts fail for ever if the store has granted the generation twice, and must not prevent a shutdown.
        let is_stopping = must_stop && matches!(state, ReplicaState::Primary { .. }) && !replica.lacks_boot_files;
        let has_rival = self.is_timer_running(workload, Timer::Rival, *number);
        if !is_stopping && !has_rival && self.may_restore_claim(view, workload, replica) {
            return Some(Step::RestoreClaim { generation: replica.generation() });
        }
        if primary.is_some()
            && let Some(fork) = self.unrecorded_volume_fork(view, workload)
        {
            return Some(self.record_fork(workload, fork));
        }
        let primary = if state.has_process() { None } else { primary };
        let Some(primary) = primary else {
            self.stop_timer(workload, Timer::Forked);
            return None;
        };
        let pending = assignment.filter(|backup| backup.number > *number);
        let is_forked = self.is_copy_forked(workload, replica, primary);
        if (pending.is_some() || is_forked)
            && let Some(copy) = &replica.copy
            && let Some(reason) = copy.reason_to_keep(primary.replica.copy.as_ref())
        {
            return Some(match view.unrecorded_fork(workload, &self.local_host) {
                Some(fork) => self.record_fork(workload, fork),
                None => Step::SetAside(reason),
            });
        }
        // A restart may change the volumes, and a recovery may choose any copy.
        let is_settled =
            should_run && !workload.phase.is_restarting() && primary.generation > workload.recovered_generation;
        if assignment.is_none() && is_settled && view.is_copy_obsolete(workload, &self.local_host) {
            return Some(Step::DeleteCopy);
        }
        let number = pending?.number;
        self.are_copies_attached(workload).then_some(Step::StartBackup(number))
    }

    /// Returns whether another primary has replaced the local replica, as after a recovery while this host was unreachable.
    fn is_replaced(
        &mut self,
        workload: &WorkloadState,
        local: &ReplicaReport,
        primary: Option<PrimaryInfo<'_>>,
    ) -> bool {
        if local.faults.contains(&ReplicaFault::ClaimSuperseded) {
            return true;
        }
        let rival = primary.filter(|primary| local.lacks_claim() && !primary.replica.lacks_claim());
        let Some(rival) = rival.filter(|rival| !rival.replica.is_succeeded_by(local, workload)) else {
            self.stop_timer(workload, Timer::Rival);
            return false;
        };
        // A restored store shows the primary of its own time, until that host has reported again.
        rival.generation >= local.generation() || self.elapsed(workload, Timer::Rival, local.number) > REPORT_DELAY
    }

    /// Returns whether this host's idle copy has left the history on which the primary runs. Setting it aside at once
    /// tells the operator, and keeps it from blocking the next start.
    fn is_copy_forked(&mut self, workload: &WorkloadState, local: &ReplicaReport, primary: PrimaryInfo<'_>) -> bool {
        let copies = local.copy.as_ref().zip(primary.replica.copy.as_ref());
        let is_forked = copies.is_some_and(|(copy, source)| copy.containment_in(source) == Containment::Forked);
        // A report from before this copy was written, or was chosen in a recovery, says nothing about it.
        let is_current = primary.generation >= local.generation() && primary.generation > workload.recovered_generation;
        if !is_forked || !is_current || primary.replica.lacks_claim() {
            self.stop_timer(workload, Timer::Forked);
            return false;
        }
        self.elapsed(workload, Timer::Forked, primary.replica.number) > REPORT_DELAY
    }

    /// Returns whether the local replica waits for a claim that it may never write back, because another host has a copy of a
    /// later generation. The workload can start from that copy only after this replica has ended.
    fn is_claim_outdated(&mut self, view: &ClusterView, workload: &WorkloadState, local: &ReplicaReport) -> bool {
        let is_waiting = matches!(local.state, ReplicaState::TakingOver { .. })
            && local.faults.contains(&ReplicaFault::ClaimMissing);
        let has_later_copy = view.last_reports(&workload.name).any(|(host, other)| {
            // Without data, a workload restarts in a low generation, whatever a failed host has last reported.
            let is_report_valid = workload.requirements.has_data || view.is_alive(host);
            is_report_valid && other.generation() > local.generation()
        });
        if !is_waiting || !has_later_copy {
            self.stop_timer(workload, Timer::ClaimOutdated);
            return false;
        }
        self.elapsed(workload, Timer::ClaimOutdated, local.number) > REPORT_DELAY
    }

    /// Returns whether the store has lost the claim of the local replica's generation or may have lost a later one, and no
    /// later one was granted.
    fn may_restore_claim(&mut self, view: &ClusterView, workload: &WorkloadState, local: &ReplicaReport) -> bool {
        let is_deferred = local.faults.contains(&ReplicaFault::ClaimDeferred);
        let is_doubtful = is_deferred || local.faults.contains(&ReplicaFault::ClaimMissing);
        // A primary that serves has not been replaced, or it would have lost a backup and be waiting for the store. Of
        // a replica that is waiting, only the reports of all hosts show that.
        let is_proven = match local.state {
            ReplicaState::Primary { .. } if !is_deferred => true,
            ReplicaState::Primary { .. } | ReplicaState::TakingOver { .. } => {
                view.hosts.keys().all(|host| view.is_accounted_for(host))
            }
            _ => false,
        };
        let is_newest = view.last_reports(&workload.name).all(|(_, other)| other.generation() <= local.generation());
        if !is_doubtful || !is_proven || !is_newest {
            self.stop_timer(workload, Timer::ClaimMissing);
            return false;
        }
        self.elapsed(workload, Timer::ClaimMissing, local.number) > REPORT_DELAY
    }

    fn is_stop_overdue(&mut self, workload: &WorkloadState, number: OperationNumber) -> bool {
        self.elapsed(workload, Timer::Stopping, number) > workload.stop_timeout() + EXIT_TIMEOUT
    }

    /// Reconciles a workload whose primary is on this host.
    fn reconcile_primary(
        &mut self,
        view: &ClusterView,
        workload: &WorkloadState,
        primary: PrimaryInfo<'_>,
    ) -> Option<Step> {
        if let Some(step) = self.record_observed_state(view, workload, primary) {
            return Some(step);
        }
        let number = primary.replica.number;
        // The old primary keeps serving while this host fetches the files for the restart.
        let can_restart = workload.phase.is_restarting() && !primary.replica.lacks_boot_files;
        if workload.requested.desired != DesiredState::Running || can_restart {
            return Some(if self.is_stop_overdue(workload, number) { Step::Kill(number) } else { Step::Stop });
        }
        if let Some(Health::Unhealthy(cause)) = &primary.replica.health
            && workload.requirements.restart != RestartPolicy::No
            && !workload.requirements.has_containers
            && !workload.phase.is_restarting()
        {
            let note = format!("its health check has failed: {cause}");
            let event = Event::new(EventKind::Restarted, format!("{} is restarted: {note}", workload.name));
            let mut updated = view.with_current_number(workload);
            updated.schedule_restart(workload.phase.backup_wait());
            updated.count_restart();
            updated.crashes = workload.crashes.saturating_add(1);
            updated.note = Some(note);
            return Some(update_step(updated, Some(event)));
        }
        if let Some(step) = self.end_backup_wait(view, workload, primary) {
            return Some(step);
        }
        // The store would refuse every join and every handover.
        if primary.replica.lacks_claim() {
            return None;
        }
        if let Some(step) = self.leave_unreachable_host(view, workload, primary) {
            return Some(step);
        }
        match self.placement_target(view, workload, primary) {
            Ok(target) => self.reconcile_backups(view, workload, primary, &target),
            Err(step) => Some(step),
        }
    }

    /// Updates the record with the primary's host and the state of protection.
    fn record_observed_state(
        &mut self,
        view: &ClusterView,
        workload: &WorkloadState,
        primary: PrimaryInfo<'_>,
    ) -> Option<Step> {
        let mut observed = workload.clone();
        let number = primary.replica.number;
        observed.home.clone_from(&self.local_host);
        observed.backups.retain(|backup| backup.host != self.local_host);
        observed.backups.extend(crate::backups::former_primary(view, workload, primary));
        observed.last_number = observed.last_number.max(number);
        observed.phase = workload.phase.with_primary(number, primary.backups.len(), workload.requirements.backups);
        if observed.phase.start().is_none() && workload.requested.desired == DesiredState::Running {
            observed.note = None;
            observed.requested.stop_timeout_ms = None;
            let is_healthy = primary.replica.health.as_ref().is_none_or(|health| *health == Health::Healthy);
            if self.elapsed(workload, Timer::Running, number) > STABLE_RUN && is_healthy {
                observed.recent_failures = 0;
            }
            if self.elapsed(workload, Timer::Running, number) > CRASH_FREE_RUN && is_healthy {
                observed.crashes = 0;
            }
        }
        let name = &workload.name;
        let local_host = &self.local_host;
        let event = if workload.home != *local_host {
            let had_to_leave = view.hosts.contains_key(&workload.home) && view.must_leave(&workload.home, workload);
            let is_requested = workload.has_handover_task() || had_to_leave;
            observed.failovers = observed.failovers.saturating_add(u64::from(!is_requested));
            observed.is_pinned &= is_requested;
            let hosts = format!("from {} to {local_host}", workload.home);
            Some(match is_requested {
                true => Event::new(EventKind::SwitchedOver, format!("{name} has switched over {hosts}")),
                false => Event::new(EventKind::FailedOver, format!("{name} has failed over {hosts}")),
            })
        } else if workload.phase.start() != observed.phase.start() {
            Some(Event::new(EventKind::Started, format!("{name} runs on {local_host}")))
        } else if observed.phase.has_backup() && !workload.phase.has_backup() {
            let host = observed.backups.last().map_or_else(String::new, |backup| format!(" by {}", backup.host));
            Some(Event::new(EventKind::Protected, format!("{name} runs on {local_host} and is protected{host}")))
        } else if workload.phase.has_backup() && !observed.phase.has_backup() {
            let text = format!("{name} has lost its backup and continues on {local_host}");
            Some(Event::new(EventKind::Unprotected, text))
        } else {
            None
        };
        // A workload starts where it was created. It is cheap to move while it has no clients yet.
        let is_first_backup =
            workload.phase.awaits_backup() && !observed.phase.awaits_backup() && observed.phase.has_backup();
        let should_run = workload.requested.desired == DesiredState::Running;
        if is_first_backup && should_run && workload.runs.is_empty() && workload.task.is_none() {
            let is_sound = |host: &&HostName| view.judge(host, name) == Fitness::Sound && !view.has_store(host);
            let backup_hosts = workload.backups.iter().map(|backup| &backup.host).filter(is_sound);
            if let Some(to) = less_loaded_host(view, local_host, backup_hosts, 2).cloned() {
                observed.task = Some(Task { number: observed.allocate_number(), kind: TaskKind::MovePrimary { to } });
            }
        }
        (observed != *workload).then(|| update_step(observed, event))
    }
}

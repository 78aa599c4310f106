//! Decides the next step of one host for each workload of its cluster.
//!
//! One host makes the decisions for a workload: the host of its primary or, without a primary, the host with its newest
//! disks. The other hosts only start the backups that are assigned to them, and stop processes that are no longer
//! assigned.
//!
//! ```text
//!  no primary ── start ──► unprotected ── place ──► backup assigned ── clone ──► protected
//!       ▲                       ▲                          │ failure, timeout        │
//!       │ both hosts lost       └──────────────────────────┴──── backup lost ────────┘
//! ```
//!
//! A *clone* is the initial sync of a new backup. A *claim* is the record in the shared store that makes a process the
//! primary; it is *released* on a clean exit. Each replica process has a *number* that is unique for its workload.
//!
//! The reconciler is level-triggered: each step follows from the observed state, not from earlier steps. Its own state
//! (heartbeat times, recent failures) may be lost at any time.

use crate::desired::{
    BackupAssignment, DesiredState, Event, EventKind, HostName, RECORD_FORMAT, TaskKind, WorkloadName, WorkloadState,
};
use crate::placement::{RejectReason, check_eligible, choose_host};
use crate::report::{FailedAttempt, ReplicaReport, ReplicaState};
use crate::view::{ClaimState, ClusterView, PrimaryInfo};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use core::time::Duration;

/// A host is considered down when its report has not changed for this long.
pub const HOST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a restart waits for a backup on an unreachable host, which may be taking over. A restart after that is
/// still safe, because it invalidates the claim that the backup would need.
pub const PARTITION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an assigned backup may take until its clone starts.
const BACKUP_START_TIMEOUT: Duration = Duration::from_secs(20);
/// Every running daemon sends a heartbeat within this time. The interval is 500 ms.
const HEARTBEAT_WINDOW: Duration = Duration::from_millis(800);
/// How long the result of a clone may take to appear in the reports.
const CLONE_RESULT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a host is not chosen again after a failure on it.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// An action that the daemon of this host must execute. A `u64` is the number of a replica process.
#[derive(Clone, PartialEq, Debug)]
pub enum Step {
    /// Replace the workload's record if it is unchanged, and then log the event.
    Update(Box<WorkloadState>, Option<Event>),
    /// Delete the workload's record if it is unchanged.
    DeleteRecord(WorkloadName),
    /// Start the workload from this host's disks. If a dead process of this host still holds the claim,
    /// release the claim first.
    Start(WorkloadName, u64),
    /// Start a backup process that waits for the primary.
    StartBackup(WorkloadName, u64),
    /// Tell the local primary to clone itself to the backup at this address.
    Protect(WorkloadName, String),
    /// Tell the local primary to drop its backup, or to abort its clone.
    Unprotect(WorkloadName),
    /// Tell the local primary to hand over to its backup.
    SwitchOver(WorkloadName),
    /// Shut down the workload, whose primary is on this host.
    Stop(WorkloadName),
    /// Stop a local process that is no longer assigned.
    StopReplica(WorkloadName, u64),
    /// Kill a local process, for `pollux test-failover`.
    Kill(WorkloadName, u64),
    /// Remove the workload's files on this host.
    RemoveFiles(WorkloadName),
}

pub(crate) fn update_step(workload: WorkloadState, event: Option<Event>) -> Step {
    Step::Update(Box::new(workload), event)
}

/// The reconciler of one host.
#[derive(Clone, Debug)]
pub struct Reconciler {
    local_host: HostName,
    now: Duration,
    started_at: Option<Duration>,
    /// Each host's last heartbeat value, and the time at which this host last saw it change.
    heartbeats: BTreeMap<HostName, (u64, Option<Duration>)>,
    /// The time at which each local primary was first seen without a backup.
    unprotected_since: BTreeMap<WorkloadName, Duration>,
    /// The assigned backups that do not protect their workloads yet.
    pending_backups: BTreeMap<WorkloadName, PendingBackup>,
    failures: BTreeMap<(WorkloadName, HostName), (Duration, String)>,
}

/// The progress of an assigned backup.
#[derive(Clone, Copy, Debug)]
struct PendingBackup {
    number: u64,
    since: Duration,
    /// When its clone was requested, or last seen in progress.
    clone_seen_at: Option<Duration>,
}

/// Where a task or a drain requires a workload's replicas to be.
#[derive(Clone, Debug, Default)]
pub(crate) struct PlacementTarget {
    /// The host that must run the backup.
    pub(crate) backup_host: Option<HostName>,
    /// Whether the primary must hand over to the backup.
    pub(crate) switch_over: bool,
}

impl Reconciler {
    /// Creates the reconciler of the host `local_host`.
    #[must_use]
    pub fn new(local_host: HostName) -> Self {
        let (heartbeats, unprotected_since, pending_backups, failures) = Default::default();
        Self {
            local_host,
            now: Duration::ZERO,
            started_at: None,
            heartbeats,
            unprotected_since,
            pending_backups,
            failures,
        }
    }

    pub(crate) fn local_host(&self) -> &HostName {
        &self.local_host
    }

    /// Processes the reports that were read at `now`: fills in the heartbeat ages of `view`, and adds recent
    /// failures to this host's report.
    pub fn observe(&mut self, now: Duration, view: &mut ClusterView) {
        self.now = now;
        self.started_at.get_or_insert(now);
        for (host, report) in &view.reports {
            let heartbeat = self.heartbeats.entry(host.clone()).or_insert((report.heartbeat, None));
            if heartbeat.0 != report.heartbeat || *host == self.local_host {
                *heartbeat = (report.heartbeat, Some(now));
            }
        }
        self.heartbeats.retain(|host, _| view.reports.contains_key(host));
        let heartbeat_age = |(host, (_, at)): (&HostName, &(u64, Option<Duration>))| {
            at.map(|at| (host.clone(), now.saturating_sub(at)))
        };
        view.heartbeat_age = self.heartbeats.iter().filter_map(heartbeat_age).collect();
        self.failures.retain(|_, (until, _)| *until > now);
        self.unprotected_since.retain(|workload, _| view.workloads.contains_key(workload));
        self.pending_backups.retain(|workload, _| view.workloads.contains_key(workload));
        let local_report = view.reports.get_mut(&self.local_host);
        for replica in local_report.into_iter().flat_map(|report| &mut report.replicas) {
            let failures = self.failures.iter().filter(|((workload, _), _)| *workload == replica.vm);
            replica.failures = failures
                .map(|((_, host), (_, cause))| FailedAttempt { host: host.clone(), cause: cause.clone() })
                .collect();
        }
    }

    /// Records that an attempt to run `workload` on `host` has failed. The host is not chosen again for
    /// [`RETRY_DELAY`].
    pub fn record_failure(&mut self, workload: &WorkloadName, host: &HostName, cause: String) {
        self.failures.insert((workload.clone(), host.clone()), (self.now + RETRY_DELAY, cause));
    }

    /// Returns this host's next step for `workload`, if any.
    pub fn next_step(&mut self, view: &ClusterView, workload: &WorkloadState) -> Option<Step> {
        if workload.format > RECORD_FORMAT {
            return None;
        }
        if let Some(step) = self.reconcile_local_process(view, workload) {
            return Some(step);
        }
        match view.primary(&workload.name) {
            Some(primary) if *primary.host == self.local_host => self.reconcile_primary(view, workload, primary),
            Some(_) => None,
            None => self.reconcile_without_primary(view, workload),
        }
    }

    /// Starts a backup that is assigned to this host, or stops a local process that is not assigned.
    fn reconcile_local_process(&self, view: &ClusterView, workload: &WorkloadState) -> Option<Step> {
        let local = view.replica(&self.local_host, &workload.name);
        let (number, state) = local.map_or((0, &ReplicaState::Absent), |local| (local.number, &local.state));
        let name = || workload.name.clone();
        if workload.desired == DesiredState::Deleted && !state.has_process() {
            return local.map(|_| Step::RemoveFiles(name()));
        }
        let should_run = workload.desired == DesiredState::Running;
        let assignment = workload.backup.as_ref().filter(|backup| should_run && backup.host == self.local_host);
        // A record that is older than the process cannot say whether the process is assigned.
        let is_record_current = number <= workload.last_number;
        let is_wanted =
            should_run && workload.start == Some(number) || assignment.is_some_and(|backup| backup.number == number);
        if is_record_current
            && !is_wanted
            && matches!(state, ReplicaState::Starting | ReplicaState::Waiting | ReplicaState::Joining)
        {
            return Some(Step::StopReplica(name(), number));
        }
        let targets_this_backup =
            |kind: &TaskKind| matches!(kind, TaskKind::TestBackupLoss { number: n } if *n == number);
        if workload.task.as_ref().is_some_and(|task| targets_this_backup(&task.kind))
            && matches!(state, ReplicaState::Backup { .. })
        {
            return Some(Step::Kill(name(), number));
        }
        let pending = assignment.filter(|backup| backup.number > number && !state.has_process());
        pending.map(|backup| Step::StartBackup(name(), backup.number))
    }

    /// Reconciles a workload whose primary is on this host.
    fn reconcile_primary(
        &mut self,
        view: &ClusterView,
        workload: &WorkloadState,
        primary: PrimaryInfo<'_>,
    ) -> Option<Step> {
        if let Some(step) = self.record_observed_state(workload, primary) {
            return Some(step);
        }
        let name = || workload.name.clone();
        if workload.desired != DesiredState::Running {
            return Some(Step::Stop(name()));
        }
        if primary.backup.is_some() {
            self.unprotected_since.remove(&workload.name);
        } else {
            self.unprotected_since.entry(name()).or_insert(self.now);
        }
        let target = match self.placement_target(view, workload, primary) {
            Ok(target) => target,
            Err(step) => return Some(step),
        };
        let needs_backup = workload.requirements.needs_backup || target.switch_over;
        match &workload.backup {
            Some(_) if !needs_backup => Some(update_step(WorkloadState { backup: None, ..workload.clone() }, None)),
            None if !needs_backup => (primary.backup.is_some() || primary.is_cloning).then(|| Step::Unprotect(name())),
            None => self.adopt_backup(view, workload, primary).or_else(|| self.assign_backup(view, workload, &target)),
            Some(backup) => self.reconcile_backup(view, workload, primary, backup, &target),
        }
    }

    /// Updates the record with the primary's host and the state of protection.
    fn record_observed_state(&self, workload: &WorkloadState, primary: PrimaryInfo<'_>) -> Option<Step> {
        let mut observed = workload.clone();
        observed.home.clone_from(&self.local_host);
        observed.is_protected = primary.backup.is_some();
        // A start that was requested during a shutdown must still wait for its own first backup.
        let is_last_start = workload.start.is_none_or(|start| start <= primary.replica.number);
        observed.awaits_backup &= !(is_last_start && (observed.is_protected || !workload.requirements.needs_backup));
        // A start that was requested during a shutdown is executed after the shutdown.
        observed.start = workload.start.filter(|start| *start > primary.replica.number);
        observed.note = observed.note.filter(|_| workload.desired != DesiredState::Running);
        observed.backup = observed.backup.filter(|backup| backup.host != self.local_host);
        if observed == *workload {
            return None;
        }
        let (name, local_host) = (&workload.name, &self.local_host);
        let event = if workload.home != *local_host {
            Some(Event::new(EventKind::Moved, format!("{name} has moved to {local_host} from {}", workload.home)))
        } else if workload.start != observed.start {
            Some(Event::new(EventKind::Started, format!("{name} runs on {local_host}")))
        } else if observed.is_protected && !workload.is_protected {
            let backup_host =
                observed.backup.as_ref().map_or_else(String::new, |backup| format!(" by {}", backup.host));
            Some(Event::new(EventKind::Protected, format!("{name} runs on {local_host} and is protected{backup_host}")))
        } else if workload.is_protected && !observed.is_protected {
            Some(Event::new(
                EventKind::Unprotected,
                format!("{name} has lost its backup and continues on {local_host}"),
            ))
        } else {
            None
        };
        Some(update_step(observed, event))
    }

    /// Records a working backup that the record does not list, for example after the store was restored.
    fn adopt_backup(&self, view: &ClusterView, workload: &WorkloadState, primary: PrimaryInfo<'_>) -> Option<Step> {
        let is_current_backup =
            |replica: &ReplicaReport| primary.backup.is_some() && replica.address.as_deref() == primary.backup;
        let (host, replica) = view.replicas(&workload.name).find(|(_, replica)| is_current_backup(replica))?;
        let backup = BackupAssignment { host: host.clone(), number: replica.number, address: replica.address.clone() };
        let last_number = workload.last_number.max(replica.number);
        Some(update_step(WorkloadState { backup: Some(backup), last_number, ..workload.clone() }, None))
    }

    /// Assigns the backup to a host. A host is eligible only if it has sent a heartbeat since the last backup
    /// was lost, because both may have failed together.
    fn assign_backup(&self, view: &ClusterView, workload: &WorkloadState, target: &PlacementTarget) -> Option<Step> {
        let unprotected_for = self
            .unprotected_since
            .get(&workload.name)
            .map_or(HOST_TIMEOUT, |unprotected_for| self.now.saturating_sub(*unprotected_for));
        let host = match &target.backup_host {
            None => {
                let host = choose_host(view, workload, &self.local_host, unprotected_for).ok()?;
                // The heartbeat of a better host may be about to arrive.
                if unprotected_for < HEARTBEAT_WINDOW
                    && choose_host(view, workload, &self.local_host, HEARTBEAT_WINDOW).as_ref() != Ok(&host)
                {
                    return None;
                }
                host
            }
            Some(host) => match check_eligible(view, workload, &self.local_host, host, unprotected_for) {
                Ok(()) => host.clone(),
                Err(RejectReason::Down) if view.is_alive(host) => return None,
                Err(cause) => {
                    return Some(
                        self.fail_task_step(workload, format!("{host} is not eligible for the backup: {cause}")),
                    );
                }
            },
        };
        let mut updated = workload.clone();
        // A number that a host has used is never reused, even if the store has lost it.
        let max_reported_number = view.replicas(&workload.name).map(|(_, replica)| replica.number).max();
        updated.last_number = updated.last_number.max(max_reported_number.unwrap_or(0));
        let text = format!("{host} was chosen for the backup of {}, which runs on {}", workload.name, self.local_host);
        updated.backup = Some(BackupAssignment { number: updated.allocate_number(), host, address: None });
        Some(update_step(updated, Some(Event::new(EventKind::BackupRequested, text))))
    }

    /// Advances the assigned backup until it protects the workload, or abandons it.
    fn reconcile_backup(
        &mut self,
        view: &ClusterView,
        workload: &WorkloadState,
        primary: PrimaryInfo<'_>,
        backup: &BackupAssignment,
        target: &PlacementTarget,
    ) -> Option<Step> {
        let replica = view.replica(&backup.host, &workload.name).filter(|replica| replica.number == backup.number);
        let address = replica.and_then(|replica| replica.address.as_deref());
        if primary.backup.is_some() && (backup.address.as_deref() == primary.backup || address == primary.backup) {
            self.pending_backups.remove(&workload.name);
            return self.reconcile_protected(view, workload, primary, backup, target);
        }
        let new_pending = PendingBackup { number: backup.number, since: self.now, clone_seen_at: None };
        let pending = self.pending_backups.entry(workload.name.clone()).or_insert(new_pending);
        if pending.number != backup.number {
            *pending = new_pending;
        }
        if primary.is_cloning {
            pending.clone_seen_at = Some(self.now);
            return None;
        }
        let pending = *pending;
        let cause = match replica.map(|replica| &replica.state) {
            Some(ReplicaState::Failed { cause }) => cause.clone(),
            Some(ReplicaState::Absent) => "its process has exited".into(),
            _ if !view.is_alive(&backup.host) => "its host is down".into(),
            _ if self.has_recent_failure(workload, &backup.host) => "the clone has failed".into(),
            _ if pending.clone_seen_at.is_some() && primary.failure.is_some() => {
                primary.failure.unwrap_or_default().into()
            }
            _ if pending.clone_seen_at.is_some_and(|at| self.now.saturating_sub(at) > CLONE_RESULT_TIMEOUT) => {
                "the clone has ended without a result".into()
            }
            // An existing backup remains until the new one has caught up.
            Some(ReplicaState::Waiting) if pending.clone_seen_at.is_none() => {
                let address = address?;
                self.pending_backups
                    .insert(workload.name.clone(), PendingBackup { clone_seen_at: Some(self.now), ..pending });
                return Some(Step::Protect(workload.name.clone(), address.into()));
            }
            _ if self.now.saturating_sub(pending.since) > BACKUP_START_TIMEOUT => {
                format!("it was not ready within {} s", BACKUP_START_TIMEOUT.as_secs())
            }
            _ => return None,
        };
        self.pending_backups.remove(&workload.name);
        let updated = WorkloadState { backup: None, ..workload.clone() };
        // A backup that has protected the workload does not count as a failed attempt, and its host has the
        // disks.
        let event = if backup.address.is_some() {
            Event::new(
                EventKind::BackupLost,
                format!("the backup of {} on {} is lost: {cause}", workload.name, backup.host),
            )
        } else {
            if !self.has_recent_failure(workload, &backup.host) {
                self.record_failure(&workload.name, &backup.host, cause.clone());
            }
            Event::new(
                EventKind::BackupFailed,
                format!("the backup on {} of {} has failed: {cause}", backup.host, workload.name),
            )
        };
        Some(update_step(updated, Some(event)))
    }

    fn has_recent_failure(&self, workload: &WorkloadState, host: &HostName) -> bool {
        self.failures.contains_key(&(workload.name.clone(), host.clone()))
    }

    /// Moves the backup or the primary of a protected workload, if a task or a drain requires it.
    fn reconcile_protected(
        &self,
        view: &ClusterView,
        workload: &WorkloadState,
        primary: PrimaryInfo<'_>,
        backup: &BackupAssignment,
        target: &PlacementTarget,
    ) -> Option<Step> {
        if backup.address.as_deref() != primary.backup {
            let backup = BackupAssignment { address: primary.backup.map(Into::into), ..backup.clone() };
            return Some(update_step(WorkloadState { backup: Some(backup), ..workload.clone() }, None));
        }
        let is_draining = |host| view.hosts.get(host).is_some_and(|host| host.draining);
        if target.backup_host.as_ref().is_some_and(|host| *host != backup.host) || is_draining(&backup.host) {
            return self.assign_backup(view, workload, target);
        }
        target.switch_over.then(|| Step::SwitchOver(workload.name.clone()))
    }

    /// Reconciles a workload for which no host reports a primary.
    fn reconcile_without_primary(&mut self, view: &ClusterView, workload: &WorkloadState) -> Option<Step> {
        if workload.desired == DesiredState::Deleted {
            // Any host may delete the workload, because the host that ran it last may never return.
            return self.reconcile_stopped(view, workload);
        }
        let claim_state = view.claims.get(&workload.name)?;
        if claim_state.last_primary_host().unwrap_or(&workload.home) != &self.local_host {
            return None;
        }
        let local = view.replica(&self.local_host, &workload.name);
        let state = local.map_or(&ReplicaState::Absent, |local| &local.state);
        let number = local.map_or(0, |local| local.number);
        if workload.desired != DesiredState::Running {
            return self.reconcile_stopped(view, workload);
        }
        // A backup without a primary would wait forever, and would block the start on this host.
        if workload.backup.as_ref().is_some_and(|backup| backup.host == self.local_host) {
            return Some(update_step(WorkloadState { backup: None, ..workload.clone() }, None));
        }
        if state.has_process() || matches!(claim_state, ClaimState::Held { is_dead: false, .. }) {
            return None;
        }
        if self.may_be_taken_over(view, workload) {
            return None;
        }
        match (workload.start, claim_state, state) {
            (Some(start), ..) if start > number => Some(Step::Start(workload.name.clone(), start)),
            (Some(_), _, ReplicaState::Failed { cause }) => self.retry_start(workload, number, cause.clone()),
            // Only a process that ran the workload can have released the claim.
            (None, ClaimState::Released { .. }, _) => Some(self.exit_step(workload, state)),
            (Some(_), ClaimState::Released { number: released_number, .. }, _) if *released_number == number => {
                Some(self.exit_step(workload, state))
            }
            // The process died before it made its claim.
            (Some(_), ClaimState::Unclaimed | ClaimState::Released { .. }, _) => {
                self.retry_start(workload, number, "its process has exited before the workload ran".into())
            }
            (_, ClaimState::Held { .. }, _) | (None, ClaimState::Unclaimed, _) => {
                let text = format!("{} is restarted because all its replicas were lost", workload.name);
                Some(self.restart_step(workload, number, Event::new(EventKind::Restarted, text)))
            }
        }
    }

    fn exit_step(&self, workload: &WorkloadState, replica: &ReplicaState) -> Step {
        let text = format!("{} has exited", workload.name);
        let note = Some(match replica {
            ReplicaState::Failed { cause } => format!("the guest has exited with {cause}"),
            _ => "the guest has exited".into(),
        });
        let updated = WorkloadState { desired: DesiredState::Stopped, start: None, note, ..workload.clone() };
        update_step(updated, Some(Event::new(EventKind::Exited, text)))
    }

    /// Retries a failed start after [`RETRY_DELAY`].
    fn retry_start(&mut self, workload: &WorkloadState, number: u64, cause: String) -> Option<Step> {
        if self.has_recent_failure(workload, &self.local_host) {
            return None;
        }
        let text = format!("{} cannot start on {}: {cause}", workload.name, self.local_host);
        let local_host = self.local_host.clone();
        self.record_failure(&workload.name, &local_host, cause);
        Some(self.restart_step(workload, number, Event::new(EventKind::StartFailed, text)))
    }

    fn restart_step(&self, workload: &WorkloadState, number: u64, event: Event) -> Step {
        let mut updated =
            WorkloadState { home: self.local_host.clone(), backup: None, is_protected: false, ..workload.clone() };
        updated.last_number = updated.last_number.max(number);
        updated.start = Some(updated.allocate_number());
        update_step(updated, Some(event))
    }

    /// Returns whether a backup on another host may be about to take over. A restart would discard its state.
    fn may_be_taken_over(&self, view: &ClusterView, workload: &WorkloadState) -> bool {
        let others = view.hosts.keys().filter(|host| **host != self.local_host);
        others.into_iter().any(|host| {
            let reported = view.reports.get(host).and_then(|report| report.replica(&workload.name));
            let can_take_over = reported.is_some_and(|replica| replica.state.may_become_primary());
            if view.is_alive(host) {
                return can_take_over;
            }
            let is_assigned = workload.backup.as_ref().is_some_and(|backup| backup.host == *host);
            let uptime = || self.now.saturating_sub(self.started_at.unwrap_or(self.now));
            let heartbeat_age = view.heartbeat_age.get(host).copied().unwrap_or_else(uptime);
            (can_take_over || is_assigned) && heartbeat_age < PARTITION_TIMEOUT
        })
    }

    /// Reconciles a workload that should not run and has no primary.
    fn reconcile_stopped(&self, view: &ClusterView, workload: &WorkloadState) -> Option<Step> {
        // A host that is down removes its files when it returns. Removed hosts are not waited for.
        let mut members = view.hosts.keys().filter_map(|host| view.reports.get(host));
        let has_files = members.any(|report| report.replica(&workload.name).is_some());
        if workload.desired == DesiredState::Deleted && !has_files {
            return Some(Step::DeleteRecord(workload.name.clone()));
        }
        let mut updated = workload.clone();
        (updated.start, updated.backup, updated.is_protected) = (None, None, false);
        if updated.task.is_some() {
            let Step::Update(failed, _) = self.fail_task_step(&updated, "the workload was stopped".into()) else {
                return None;
            };
            updated = *failed;
        }
        let text = format!("{} has stopped", workload.name);
        (updated != *workload).then(|| update_step(updated, Some(Event::new(EventKind::Stopped, text))))
    }
}

//! The rules for the backups of a workload whose primary is on this host: assign, add, replace and release them.
//!
//! Invariant: the record lists every host that may have a backup. An assignment is written before its join starts, and
//! is removed only after the primary has reported that it neither counts that backup nor lets it join. A cold start relies
//! on this list ([`crate::copies`]). A primary may hand over at any time, so `home` stands for its assignment.
//!
//! Invariant: a working backup is released only while the primary has more than the workload needs. To replace one, the
//! reconciler first adds another.

use crate::desired::{BackupAssignment, Event, EventKind, HostName, Task, TaskKind, WorkloadName, WorkloadState};
use crate::fitness::{Defect, Fitness};
use crate::handover::choose_successor;
use crate::placement::{
    MAX_JOINS_PER_HOST, RejectReason, Replicas, check_eligible, choose_host, choose_host_among, less_loaded_host,
    suitability,
};
use crate::reconciler::{RecentFailure, Reconciler, Step, Timer, update_step};
use crate::report::ReplicaState;
use crate::task::PlacementTarget;
use crate::view::{ClusterView, PrimaryInfo};
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

/// How long an assigned backup may take until its join starts.
const BACKUP_START_TIMEOUT: Duration = Duration::from_secs(20);
/// How long placement waits for a more suitable host to report that its earlier replica has exited.
const EXIT_REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the result of a join may take to appear in the primary's status.
const JOIN_RESULT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a host is not chosen again after a failure on it.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// How long a backup may have a fault before it is replaced, and how long its host is then not chosen again.
const FAULT_TIMEOUT: Duration = Duration::from_secs(5);
const FAULT_RETRY_DELAY: Duration = Duration::from_secs(60);
/// How long a host whose backup was too slow does not replace another slow backup.
pub const SLOW_RETRY_DELAY: Duration = Duration::from_secs(600);
/// A handover keeps the successor and one other backup. With more, the reconciler first chooses the one to release.
const MAX_BACKUPS_IN_HANDOVER: usize = 2;
/// A running primary moves to a host that has this many primaries fewer, and has been up for this long.
pub const BALANCE_DIFFERENCE: u64 = 4;
const BALANCE_UPTIME: Duration = Duration::from_secs(60);

/// The hosts on which a backup of one workload was too slow, and when it last was.
#[derive(Clone, Debug, Default)]
pub(crate) struct SlowHosts(BTreeMap<HostName, Duration>);

impl SlowHosts {
    pub(crate) fn is_recent(&self, now: Duration) -> bool {
        self.0.values().any(|at| now.saturating_sub(*at) < SLOW_RETRY_DELAY)
    }
}

/// Why a working backup should be replaced, from the least urgent to the most.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Objection {
    /// The store would fail together with it, and another host is eligible.
    HasStore,
    Limiting,
    /// Its daemon is down. That may be a restart, and the backup still follows the primary.
    Silent,
    /// Clients could not reach the workload when it last ran on that host.
    Unreached,
    /// Its host is drained or lacks the memory, or it is in the rack of another replica.
    Misplaced,
    Behind,
    /// It could not take over, for this reason.
    Unfit(String),
}

/// A working backup, and what speaks against it.
#[derive(Clone, Debug)]
struct RatedBackup<'a> {
    backup: &'a BackupAssignment,
    objection: Option<Objection>,
}

fn share_rack(view: &ClusterView, first: &HostName, second: &HostName) -> bool {
    let rack = |host| view.hosts.get(host)?.rack.as_ref();
    rack(first).is_some() && rack(first) == rack(second)
}

fn objection_to(
    view: &ClusterView,
    workload: &WorkloadState,
    primary: PrimaryInfo<'_>,
    host: &HostName,
) -> Option<Objection> {
    let others = workload.backups.iter().filter(|other| other.address.is_some()).map(|other| &other.host);
    let shares_rack = others.chain([primary.host]).any(|other| other != host && share_rack(view, other, host));
    let failure = primary.replica.failures.iter().find(|failure| failure.host == *host);
    let defect = match view.judge(host, &workload.name) {
        // A fault that both replicas have is unlikely to be specific to their hosts.
        Fitness::Unfit(Defect::Replica(_)) if !primary.replica.faults.is_empty() => None,
        Fitness::Unfit(Defect::Silent) => Some(Objection::Silent),
        Fitness::Unfit(Defect::Behind) => Some(Objection::Behind),
        Fitness::Unfit(defect) => Some(Objection::Unfit(defect.to_string())),
        Fitness::Limiting => Some(Objection::Limiting),
        Fitness::Slow | Fitness::Sound => None,
    };
    let misplaced = (shares_rack || view.must_leave(host, workload)).then_some(Objection::Misplaced);
    // A backup that has failed a handover would fail the next one too.
    let failed = failure.map(|failure| Objection::Unfit(failure.cause.clone()));
    let unreached = workload.unreachable_hosts.contains(host).then_some(Objection::Unreached);
    let has_store = (view.has_store(host) && view.is_leaving_store_host(workload)).then_some(Objection::HasStore);
    [defect, misplaced, failed, unreached, has_store].into_iter().flatten().max()
}

/// Returns the working backup that is the first to be replaced or released. Of equal ones, that is the oldest.
fn least_wanted<'a>(
    view: &ClusterView,
    workload: &'a WorkloadState,
    primary: PrimaryInfo<'_>,
    target: &PlacementTarget,
) -> Option<RatedBackup<'a>> {
    let working = workload.backups.iter().rev().filter(|backup| backup.address.is_some());
    let rated =
        working.map(|backup| RatedBackup { backup, objection: objection_to(view, workload, primary, &backup.host) });
    rated.max_by_key(|RatedBackup { backup: BackupAssignment { host, .. }, objection }| {
        // A backup that cannot take over does not replace one that can, even on request.
        let is_broken = matches!(objection, Some(Objection::Behind | Objection::Unfit(_)));
        let is_required = target.backup_host.as_ref() == Some(host);
        (is_broken, !is_required, objection.clone(), view.must_leave(host, workload), suitability(view, workload, host))
    })
}

fn without_backup(workload: &WorkloadState, backup: &BackupAssignment, event: Option<Event>) -> Step {
    let mut updated = workload.clone();
    updated.backups.retain(|other| other != backup);
    update_step(updated, event)
}

/// Makes the record list the backups that the primary counts, also after the store was restored.
fn record_backups(view: &ClusterView, workload: &WorkloadState, primary: PrimaryInfo<'_>) -> Option<Step> {
    let is_lost =
        |backup: &&BackupAssignment| backup.address.as_ref().is_some_and(|address| !primary.backups.contains(address));
    if let Some(backup) = workload.backups.iter().find(is_lost) {
        let text = format!("the backup of {} on {} has left", workload.name, backup.host);
        return Some(without_backup(workload, backup, Some(Event::new(EventKind::BackupLost, text))));
    }
    let is_recorded = |address: &String| workload.backups.iter().any(|backup| backup.address.as_ref() == Some(address));
    let (host, replica) = view.last_reports(&workload.name).find(|(_, replica)| {
        replica.address.iter().any(|address| primary.backups.contains(address) && !is_recorded(address))
    })?;
    let mut updated = view.with_current_number(workload);
    updated.backups.retain(|backup| backup.host != *host);
    updated.backups.push(BackupAssignment {
        host: host.clone(),
        number: replica.number,
        address: replica.address.clone(),
    });
    Some(update_step(updated, None))
}

/// Returns the assignment of the old primary, if it has handed over to `primary` and the record does not show that yet.
pub(crate) fn former_primary(
    view: &ClusterView,
    workload: &WorkloadState,
    primary: PrimaryInfo<'_>,
) -> Option<BackupAssignment> {
    let host = &workload.home;
    if host == primary.host || workload.backup_on(host).is_some() {
        return None;
    }
    let replica = view.last_report(host, &workload.name)?;
    let address = replica.address.clone().filter(|address| primary.backups.contains(address))?;
    Some(BackupAssignment { host: host.clone(), number: replica.number, address: Some(address) })
}

impl ClusterView {
    /// Returns whether a new backup is being created, or a host is eligible for one in place of `replaced`.
    pub(crate) fn is_backup_expected(
        &self,
        workload: &WorkloadState,
        primary: PrimaryInfo<'_>,
        replaced: Option<&HostName>,
    ) -> bool {
        if primary.has_join || workload.pending_backup().is_some() {
            return true;
        }
        let is_transient = |reason: &RejectReason| matches!(reason, RejectReason::Busy | RejectReason::HasProcess);
        match choose_host(self, workload, Replicas { primary_host: primary.host, replaced }) {
            Ok(_) => true,
            Err(reasons) => reasons.iter().any(|(_, why)| is_transient(why)),
        }
    }
}

impl Reconciler {
    /// Records that an attempt to start a backup of `workload` on `host` has failed. The host is not chosen again for
    /// 10 s.
    pub fn record_failure(&mut self, workload: &WorkloadName, host: &HostName, cause: String) {
        self.avoid_host(workload, host, RETRY_DELAY, cause);
    }

    pub(crate) fn avoid_faulty_host(&mut self, workload: &WorkloadState, host: &HostName, cause: String) {
        self.avoid_host(&workload.name, host, FAULT_RETRY_DELAY, cause);
    }

    fn avoid_host(&mut self, workload: &WorkloadName, host: &HostName, duration: Duration, cause: String) {
        let failure = RecentFailure { until: self.now + duration, cause };
        self.failures.entry(workload.clone()).or_default().insert(host.clone(), failure);
    }

    fn recent_failure(&self, workload: &WorkloadState, host: &HostName) -> Option<&String> {
        self.failures.get(&workload.name)?.get(host).map(|failure| &failure.cause)
    }

    pub(crate) fn reconcile_backups(
        &mut self,
        view: &ClusterView,
        workload: &WorkloadState,
        primary: PrimaryInfo<'_>,
        target: &PlacementTarget,
    ) -> Option<Step> {
        if let Some(step) = record_backups(view, workload, primary) {
            return Some(step);
        }
        let wanted = workload.requirements.backups.max(usize::from(target.switch_over));
        if wanted == 0 && (primary.has_join || !primary.backups.is_empty()) {
            return Some(Step::Unprotect);
        }
        let successor = if target.switch_over { choose_successor(view, workload, target) } else { None };
        if successor.is_none() {
            self.stop_timer(workload, Timer::Handover);
            if let Some(step) = self.refuse_handover(view, workload, primary, target) {
                return Some(step);
            }
        }
        let worst = least_wanted(view, workload, primary, target);
        let objection = worst.as_ref().and_then(|worst| self.confirm_objection(workload, worst));
        if let Some(pending) = workload.pending_backup() {
            return match wanted {
                0 => Some(without_backup(workload, pending, None)),
                _ => self.advance_backup(view, workload, primary, pending),
            };
        }
        if let Some(successor) = successor
            && primary.backups.len() <= MAX_BACKUPS_IN_HANDOVER
        {
            return self.hand_over(workload, successor);
        }
        if primary.backups.len() > wanted {
            return self.release_backup(view, workload, &worst?, objection.as_ref(), target);
        }
        let is_missing = primary.backups.len() < wanted;
        let is_requested = target.backup_host.iter().any(|host| workload.backup_on(host).is_none());
        let objection = match objection {
            Some(Objection::Silent) if !target.switch_over => None,
            _ => objection,
        };
        if !is_missing && !is_requested && objection.is_none() {
            self.stop_timer(workload, Timer::BackupMissing);
            return if target.switch_over { None } else { self.balance(view, workload) };
        }
        if primary.has_join {
            return None;
        }
        // The new backup may be in the rack of the one that it replaces.
        let replaced = if is_missing { None } else { worst.map(|worst| &worst.backup.host) };
        let objection = if is_missing { None } else { objection };
        let hosts = self.hosts_to_try(view, workload, objection.as_ref());
        self.assign_backup(view, workload, target, replaced, &hosts)
    }

    /// Returns the objection to a backup, unless that may still prove to be transient.
    fn confirm_objection(&mut self, workload: &WorkloadState, rated: &RatedBackup<'_>) -> Option<Objection> {
        let BackupAssignment { host, number, .. } = rated.backup;
        if matches!(rated.objection, None | Some(Objection::Misplaced | Objection::Unreached | Objection::HasStore)) {
            self.stop_timer(workload, Timer::BackupFaulty);
        } else if self.elapsed(workload, Timer::BackupFaulty, *number) <= FAULT_TIMEOUT {
            return None;
        }
        if matches!(rated.objection, Some(Objection::Limiting | Objection::Behind)) {
            self.slow_hosts.entry(workload.name.clone()).or_default().0.insert(host.clone(), self.now);
        }
        rated.objection.clone()
    }

    /// Releases a backup that the workload does not need. `confirmed` is the objection to it.
    fn release_backup(
        &mut self,
        view: &ClusterView,
        workload: &WorkloadState,
        rated: &RatedBackup<'_>,
        confirmed: Option<&Objection>,
        target: &PlacementTarget,
    ) -> Option<Step> {
        let host = &rated.backup.host;
        // It may be the new backup, which is still catching up.
        if rated.objection.as_ref() != confirmed {
            return None;
        }
        if target.backup_host.as_ref() == Some(host) {
            let cause = match confirmed {
                Some(Objection::Unfit(cause)) => cause.clone(),
                _ => Defect::Behind.to_string(),
            };
            return Some(self.fail_task_step(workload, format!("{host} is not eligible for a backup: {cause}")));
        }
        // A fault that the probes show keeps the host from being chosen for exactly as long as it lasts.
        if let Some(Objection::Unfit(cause)) = confirmed
            && view.host_defect(host).is_none()
        {
            self.avoid_faulty_host(workload, host, cause.clone());
        }
        rated.backup.address.clone().map(Step::RemoveBackup)
    }

    /// Returns the hosts that may get a new backup, if it replaces one because of `objection`.
    fn hosts_to_try<'a>(
        &self,
        view: &'a ClusterView,
        workload: &WorkloadState,
        objection: Option<&Objection>,
    ) -> Vec<&'a HostName> {
        let slow_at = |host: &HostName| self.slow_hosts.get(&workload.name)?.0.get(host).copied();
        let may_be_fast =
            |host: &HostName| slow_at(host).is_none_or(|at| self.now.saturating_sub(at) > SLOW_RETRY_DELAY);
        let is_worth_trying = |host: &&HostName| match objection {
            Some(Objection::Limiting | Objection::Behind | Objection::HasStore)
                if view.judge_host(host) != Fitness::Sound =>
            {
                false
            }
            // The workload may outrun every host. It is protected meanwhile, so each host is tried only once.
            Some(Objection::Limiting) => slow_at(host).is_none() && !view.has_store(host),
            Some(Objection::Behind) => may_be_fast(host),
            Some(Objection::HasStore) => !workload.unreachable_hosts.contains(host) && may_be_fast(host),
            Some(Objection::Unreached) => !workload.unreachable_hosts.contains(host) && slow_at(host).is_none(),
            // The last replacement may have been released because it was behind.
            Some(Objection::Misplaced) => {
                slow_at(host).is_none_or(|at| self.now.saturating_sub(at) > FAULT_RETRY_DELAY)
            }
            _ => true,
        };
        view.hosts.keys().filter(is_worth_trying).collect()
    }

    /// Assigns a new backup to a host, unless this host's joins are at their limit.
    fn assign_backup(
        &mut self,
        view: &ClusterView,
        workload: &WorkloadState,
        target: &PlacementTarget,
        replaced: Option<&HostName>,
        hosts: &[&HostName],
    ) -> Option<Step> {
        let missing_for = self.elapsed(workload, Timer::BackupMissing, workload.last_number);
        if view.load(&self.local_host).outgoing_joins >= MAX_JOINS_PER_HOST {
            return None;
        }
        let replicas = Replicas { primary_host: &self.local_host, replaced };
        let host = match target.backup_host.as_ref().filter(|host| workload.backup_on(host).is_none()) {
            None => {
                let host = choose_host_among(view, workload, replicas, hosts.iter().copied()).ok()?;
                let is_about_to_be_better = |other: &HostName| {
                    suitability(view, workload, other) < suitability(view, workload, &host)
                        && check_eligible(view, workload, replicas, other) == Err(RejectReason::HasProcess)
                };
                let mut others = view.replicas(&workload.name).map(|(other, _)| other);
                if missing_for < EXIT_REPORT_TIMEOUT && others.any(is_about_to_be_better) {
                    return None;
                }
                host
            }
            Some(host) => match check_eligible(view, workload, replicas, host) {
                Ok(()) => host.clone(),
                Err(RejectReason::Busy) => return None,
                // A host that has just started, or whose replica has just exited, is eligible in a moment.
                Err(RejectReason::HasProcess | RejectReason::Down) if missing_for < JOIN_RESULT_TIMEOUT => {
                    return None;
                }
                Err(cause) => {
                    return Some(
                        self.fail_task_step(workload, format!("{host} is not eligible for a backup: {cause}")),
                    );
                }
            },
        };
        // The view may be older than the failure.
        if self.recent_failure(workload, &host).is_some() {
            return None;
        }
        let mut updated = view.with_current_number(workload);
        let text = format!("{host} was chosen for a backup of {}, which runs on {}", workload.name, self.local_host);
        let number = updated.allocate_number();
        updated.backups.push(BackupAssignment { host, number, address: None });
        // This backup continues the old run, so it must be older than a pending restart.
        if workload.phase.start().is_some() {
            updated.schedule_start();
        }
        Some(update_step(updated, Some(Event::new(EventKind::BackupRequested, text))))
    }

    /// Advances an assigned backup until it protects the workload, or abandons it.
    fn advance_backup(
        &mut self,
        view: &ClusterView,
        workload: &WorkloadState,
        primary: PrimaryInfo<'_>,
        backup: &BackupAssignment,
    ) -> Option<Step> {
        let BackupAssignment { host, number, .. } = backup;
        let replica = view.replica(host, &workload.name).filter(|replica| replica.number == *number);
        let is_requested = self.is_timer_running(workload, Timer::JoinRequested, *number);
        let pending_for = self.elapsed(workload, Timer::BackupPending, *number);
        let report = view.reports.get(host);
        let defect = view.host_defect(host).map(|defect| defect.to_string());
        let known_cause = self.recent_failure(workload, host).cloned().or(defect);
        let cause = match replica.map(|replica| &replica.state) {
            _ if known_cause.is_some() => known_cause?,
            Some(ReplicaState::Failed { cause }) => cause.clone(),
            _ if !view.is_alive(host) => "its host is down".into(),
            _ if report.is_some_and(|report| report.is_leaving || report.is_shutting_down) => {
                "its host is shutting down".into()
            }
            // The backup that it was chosen to replace has taken over.
            _ if share_rack(view, host, &self.local_host) => "the primary has moved into its rack".into(),
            _ if primary.has_join => {
                self.stop_timer(workload, Timer::JoinRequested);
                self.elapsed(workload, Timer::JoinRequested, *number);
                return None;
            }
            _ if is_requested && primary.failure.is_some() => primary.failure?.into(),
            Some(ReplicaState::Absent) => "its process has exited".into(),
            _ if is_requested && self.elapsed(workload, Timer::JoinRequested, *number) > JOIN_RESULT_TIMEOUT => {
                "the join has ended without a result".into()
            }
            _ if is_requested => return None,
            // The join would send the same image a second time.
            Some(ReplicaState::Waiting) if replica?.is_fetching && !workload.phase.is_restarting() => return None,
            Some(ReplicaState::Waiting) => {
                let address = replica?.address.clone()?;
                self.elapsed(workload, Timer::JoinRequested, *number);
                // Before a restart, the record may name other files. After a failure, the backup's files may be the cause.
                let has_boot_files =
                    !replica?.lacks_boot_files && !workload.phase.is_restarting() && primary.failure.is_none();
                return Some(Step::AddBackup { address, has_boot_files });
            }
            _ if pending_for > BACKUP_START_TIMEOUT => {
                format!("it was not ready within {} s", BACKUP_START_TIMEOUT.as_secs())
            }
            _ => return None,
        };
        self.record_failure(&workload.name, host, cause.clone());
        if primary.has_join {
            return Some(Step::CancelJoin);
        }
        let text = format!("the backup of {} on {host} has failed: {cause}", workload.name);
        Some(without_backup(workload, backup, Some(Event::new(EventKind::BackupFailed, text))))
    }

    /// Moves a primary off the store's host, or one at a time to a host that has far fewer, such as one that has returned
    /// after a failure.
    fn balance(&self, view: &ClusterView, workload: &WorkloadState) -> Option<Step> {
        let is_movable = !workload.is_pinned && workload.task.is_none() && workload.phase.start().is_none();
        if !is_movable || workload.backups.is_empty() || view.load(&self.local_host).outgoing_joins > 0 {
            return None;
        }
        if let Some(updated) = view.with_primary_off_store_host(workload) {
            return Some(update_step(updated, None));
        }
        less_loaded_host(view, &self.local_host, view.alive.iter(), BALANCE_DIFFERENCE)?;
        let is_moving = |other: &WorkloadState| other.home == self.local_host && other.task.is_some();
        let replaced = workload.backups.last().map(|backup| &backup.host);
        let replicas = Replicas { primary_host: &self.local_host, replaced };
        let can_run = |host: &&HostName| match workload.backup_on(host) {
            _ if view.judge(host, &workload.name) != Fitness::Sound || view.has_store(host) => false,
            Some(_) => view.check_successor(host, workload).is_ok(),
            None => {
                workload.requirements.preferred_hosts.is_empty()
                    && check_eligible(view, workload, replicas, host).is_ok()
            }
        };
        let candidates = view.alive.iter().filter(|host| self.unchanged_for(host) > BALANCE_UPTIME).filter(can_run);
        let to = less_loaded_host(view, &self.local_host, candidates, BALANCE_DIFFERENCE)?.clone();
        if view.workloads.values().any(is_moving) {
            return None;
        }
        let mut updated = workload.clone();
        updated.task = Some(Task { number: updated.allocate_number(), kind: TaskKind::MovePrimary { to } });
        Some(update_step(updated, None))
    }
}

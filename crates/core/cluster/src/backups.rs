//! The rules for the backups of a workload whose primary is on this host: assign, clone, replace and release them.
//!
//! Invariant: the record lists every host that may have a backup. An assignment is written before its clone starts, and
//! is removed only after the primary has reported that it neither counts nor clones to that backup. A cold start relies
//! on this list ([`crate::copies`]). During a handover, the task stands for the assignment of the old primary.

use crate::desired::{BackupAssignment, Event, EventKind, HostName, Task, TaskKind, WorkloadName, WorkloadState};
use crate::placement::{
    MAX_CLONES_PER_HOST, RejectReason, Replicas, check_eligible, choose_host, less_loaded_host, suitability,
};
use crate::reconciler::{RecentFailure, Reconciler, Step, Timer, update_step};
use crate::report::ReplicaState;
use crate::task::PlacementTarget;
use crate::view::{ClusterView, PrimaryInfo};
use alloc::format;
use alloc::string::String;
use core::time::Duration;

/// How long an assigned backup may take until its clone starts.
const BACKUP_START_TIMEOUT: Duration = Duration::from_secs(20);
/// How long placement waits for a more suitable host to report that its earlier replica has exited.
const EXIT_REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the result of a clone may take to appear in the primary's status.
const CLONE_RESULT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a host is not chosen again after a failure on it.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// How long a backup may have a fault before it is replaced, and how long its host is then not chosen again.
const FAULT_TIMEOUT: Duration = Duration::from_secs(5);
const FAULT_RETRY_DELAY: Duration = Duration::from_secs(60);
/// A running primary moves to a host that has this many primaries fewer, and has been up for this long.
pub const BALANCE_DIFFERENCE: u64 = 4;
const BALANCE_UPTIME: Duration = Duration::from_secs(60);

pub(crate) fn has_fault(view: &ClusterView, workload: &WorkloadState, host: &HostName) -> bool {
    view.replica(host, &workload.name).is_some_and(|replica| !replica.faults.is_empty())
        || view.reports.get(host).is_some_and(|report| report.is_disk_full)
}

fn share_rack(view: &ClusterView, first: &HostName, second: &HostName) -> bool {
    let rack = |host| view.hosts.get(host)?.rack.as_ref();
    rack(first).is_some() && rack(first) == rack(second)
}

/// Returns the working backup that is the first to be replaced or released.
fn least_wanted<'a>(
    view: &ClusterView,
    workload: &'a WorkloadState,
    target: &PlacementTarget,
) -> Option<&'a BackupAssignment> {
    workload.backups.iter().filter(|backup| backup.address.is_some()).max_by_key(|BackupAssignment { host, .. }| {
        let is_required = target.backup_host.as_ref() == Some(host);
        (!is_required, view.is_draining(host), has_fault(view, workload, host), suitability(view, workload, host))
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

/// Returns the assignment of the old primary, if `primary` has just taken over from it and is making it a backup.
pub(crate) fn rejoining_backup(
    view: &ClusterView,
    workload: &WorkloadState,
    primary: PrimaryInfo<'_>,
) -> Option<BackupAssignment> {
    let host = workload.rejoining_host()?;
    let has_backup = primary.is_cloning || !primary.backups.is_empty();
    if host == primary.host || !has_backup || workload.backup_on(host).is_some() {
        return None;
    }
    let replica = view.last_report(host, &workload.name)?;
    let address = replica.address.clone().filter(|address| primary.backups.contains(address));
    Some(BackupAssignment { host: host.clone(), number: replica.number, address })
}

impl Reconciler {
    /// Records that an attempt to start a backup of `workload` on `host` has failed. The host is not chosen again for
    /// 10 s.
    pub fn record_failure(&mut self, workload: &WorkloadName, host: &HostName, cause: String) {
        self.avoid_host(workload, host, RETRY_DELAY, cause);
    }

    /// Records that the primary is busy with a snapshot, so that [`Step::AddBackup`] has had no effect and is returned again.
    pub fn postpone_clone(&mut self, workload: &WorkloadState) {
        self.stop_timer(workload, Timer::CloneRequested);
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
        if wanted == 0 && (primary.is_cloning || !primary.backups.is_empty()) {
            return Some(Step::Unprotect);
        }
        let worst = least_wanted(view, workload, target);
        // A new backup may share the rack of the one that it was chosen to replace.
        let in_same_rack = workload.pending_backup().and_then(|pending| {
            workload
                .backups
                .iter()
                .find(|backup| backup.address.is_some() && share_rack(view, &backup.host, &pending.host))
        });
        let replaced = if primary.backups.len() >= wanted { in_same_rack.or(worst) } else { in_same_rack };
        if let Some(pending) = workload.pending_backup() {
            return match wanted {
                0 => Some(without_backup(workload, pending, None)),
                _ => self.advance_backup(view, workload, primary, pending, replaced),
            };
        }
        if primary.backups.len() > wanted {
            return worst?.address.clone().map(Step::RemoveBackup);
        }
        let needs_host = primary.backups.len() < wanted
            || target.backup_host.iter().any(|host| workload.backup_on(host).is_none())
            || worst.is_some_and(|worst| self.must_replace(view, workload, primary, worst));
        if !needs_host {
            self.stop_timer(workload, Timer::BackupMissing);
        } else if !primary.is_cloning {
            let step = self.assign_backup(view, workload, target, replaced.map(|backup| &backup.host));
            if step.is_some() {
                return step;
            }
        }
        if !target.switch_over {
            return if needs_host { None } else { self.balance(view, workload) };
        }
        let can_take_over = |backup: &&BackupAssignment| match &target.backup_host {
            Some(host) => backup.host == *host,
            None => !view.is_draining(&backup.host) && !has_fault(view, workload, &backup.host),
        };
        let address = workload.backups.iter().find(can_take_over)?.address.clone()?;
        Some(if self.should_keep_replica(view, workload) {
            Step::ExchangeRoles(address)
        } else {
            Step::SwitchOver(address)
        })
    }

    /// Returns whether this host should have a backup after its primary has handed over.
    fn should_keep_replica(&self, view: &ClusterView, workload: &WorkloadState) -> bool {
        let host = &self.local_host;
        let preferred = &workload.requirements.preferred_hosts;
        workload.rejoining_host() == Some(host)
            && workload.requirements.backups > 0
            && !view.is_draining(host)
            && !has_fault(view, workload, host)
            && (preferred.is_empty() || preferred.contains(host))
    }

    /// Returns whether a working backup must move, because its host is drained or could not serve the workload.
    fn must_replace(
        &mut self,
        view: &ClusterView,
        workload: &WorkloadState,
        primary: PrimaryInfo<'_>,
        backup: &BackupAssignment,
    ) -> bool {
        // A fault that both replicas have is unlikely to be specific to their hosts.
        if !has_fault(view, workload, &backup.host) || !primary.replica.faults.is_empty() {
            self.stop_timer(workload, Timer::BackupFaulty);
        } else if self.elapsed(workload, Timer::BackupFaulty, backup.number) > FAULT_TIMEOUT {
            let cause = "its network, its disk or its process did not work".into();
            self.avoid_host(&workload.name, &backup.host, FAULT_RETRY_DELAY, cause);
            return true;
        }
        view.is_draining(&backup.host)
    }

    /// Assigns a new backup to a host, unless this host's clones are at their limit.
    fn assign_backup(
        &mut self,
        view: &ClusterView,
        workload: &WorkloadState,
        target: &PlacementTarget,
        replaced: Option<&HostName>,
    ) -> Option<Step> {
        let missing_for = self.elapsed(workload, Timer::BackupMissing, workload.last_number);
        if view.load(&self.local_host).outgoing_clones >= MAX_CLONES_PER_HOST {
            return None;
        }
        let replicas = Replicas { primary_host: &self.local_host, replaced };
        let host = match target.backup_host.as_ref().filter(|host| workload.backup_on(host).is_none()) {
            None => {
                let host = choose_host(view, workload, replicas).ok()?;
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
                Err(RejectReason::HasProcess | RejectReason::Down) if missing_for < CLONE_RESULT_TIMEOUT => {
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
        replaced: Option<&BackupAssignment>,
    ) -> Option<Step> {
        let BackupAssignment { host, number, .. } = backup;
        let replica = view.replica(host, &workload.name).filter(|replica| replica.number == *number);
        let is_requested = self.is_timer_running(workload, Timer::CloneRequested, *number);
        let pending_for = self.elapsed(workload, Timer::BackupPending, *number);
        let report = view.reports.get(host);
        let known_cause = self.recent_failure(workload, host).cloned();
        let cause = match replica.map(|replica| &replica.state) {
            _ if known_cause.is_some() => known_cause?,
            Some(ReplicaState::Failed { cause }) => cause.clone(),
            _ if !view.is_alive(host) => "its host is down".into(),
            _ if report.is_some_and(|report| report.is_leaving || report.is_shutting_down) => {
                "its host is shutting down".into()
            }
            _ if report.is_some_and(|report| report.is_disk_full) => "its host's disk is full".into(),
            // The backup that it was chosen to replace has taken over.
            _ if share_rack(view, host, &self.local_host) => "the primary has moved into its rack".into(),
            _ if primary.is_cloning => {
                self.stop_timer(workload, Timer::CloneRequested);
                self.elapsed(workload, Timer::CloneRequested, *number);
                return None;
            }
            _ if is_requested && primary.failure.is_some() => primary.failure?.into(),
            Some(ReplicaState::Absent) => "its process has exited".into(),
            _ if is_requested && self.elapsed(workload, Timer::CloneRequested, *number) > CLONE_RESULT_TIMEOUT => {
                "the clone has ended without a result".into()
            }
            _ if is_requested => return None,
            // The clone would send the same image a second time.
            Some(ReplicaState::Waiting) if replica?.is_fetching && !workload.phase.is_restarting() => return None,
            Some(ReplicaState::Waiting) => {
                let address = replica?.address.clone()?;
                self.elapsed(workload, Timer::CloneRequested, *number);
                // Before a restart, the record may name other files. After a failure, the backup's files may be the cause.
                let has_boot_files =
                    !replica?.lacks_boot_files && !workload.phase.is_restarting() && primary.failure.is_none();
                let replaces = replaced.and_then(|old| old.address.clone());
                return Some(Step::AddBackup { address, replaces, has_boot_files });
            }
            _ if pending_for > BACKUP_START_TIMEOUT => {
                format!("it was not ready within {} s", BACKUP_START_TIMEOUT.as_secs())
            }
            _ => return None,
        };
        // A new process on the old primary's host may well succeed.
        if !self.is_timer_running(workload, Timer::Rejoining, *number) {
            self.record_failure(&workload.name, host, cause.clone());
        }
        if primary.is_cloning {
            return Some(Step::CancelClone);
        }
        let text = format!("the backup of {} on {host} has failed: {cause}", workload.name);
        Some(without_backup(workload, backup, Some(Event::new(EventKind::BackupFailed, text))))
    }

    /// Moves one primary at a time to a host that has far fewer, such as one that has returned after a failure.
    fn balance(&self, view: &ClusterView, workload: &WorkloadState) -> Option<Step> {
        let is_movable = !workload.is_pinned && workload.task.is_none() && workload.phase.start().is_none();
        if !is_movable || workload.backups.is_empty() || view.load(&self.local_host).outgoing_clones > 0 {
            return None;
        }
        less_loaded_host(view, &self.local_host, view.alive.iter(), BALANCE_DIFFERENCE)?;
        let is_moving = |other: &WorkloadState| other.home == self.local_host && other.task.is_some();
        let replaced = workload.backups.last().map(|backup| &backup.host);
        let replicas = Replicas { primary_host: &self.local_host, replaced };
        let can_run = |host: &&HostName| match workload.backup_on(host) {
            Some(_) => !has_fault(view, workload, host),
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

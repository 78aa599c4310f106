//! The rules for a workload without a primary: record the end of its run, apply the restart policy, and start it.
//!
//! ```text
//!  claim held by a dead process ── no backup can take over ──► released ──► run recorded ── back-off ──► start
//! ```
//!
//! Invariant: a run counts as ended only once its claim is released, so a late takeover cannot contradict the record.

use crate::copies::StartBlock;
use crate::desired::{DesiredState, Event, EventKind, MAX_RUNS, RestartPolicy, Run, WorkloadState};
use crate::equal_copies::FinalDisks;
use crate::phase::Phase;
use crate::reconciler::{Reconciler, Step, Timer, update_step};
use crate::report::{ExitReason, ReplicaReport, ReplicaState};
use crate::view::{ClaimState, ClusterView};
use alloc::format;
use alloc::string::String;
use core::time::Duration;

/// How long a restart waits for a backup on an unreachable host, which may be taking over. A restart after that is
/// still safe, because it invalidates the claim that the backup would need.
pub const PARTITION_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a host must have read the store before it relies on other hosts' reports about their disks. A host that
/// has gone down while the store was away still counts as up for a heartbeat's timeout.
pub const REPORT_DELAY: Duration = Duration::from_secs(5);
/// How long a daemon must have read the store before it takes this host's primary for dead. If this host is a clone of
/// one that runs, the original replaces this host's report in that time, and this daemon then stops acting.
const CLONED_HOST_DELAY: Duration = Duration::from_secs(1);
/// The delay of the first restart. It doubles with each further one, up to [`MAX_RESTART_DELAY`].
const FIRST_RESTART_DELAY: Duration = Duration::from_millis(250);
pub const MAX_RESTART_DELAY: Duration = Duration::from_secs(60);

/// Returns how long the pending start of `workload` is delayed.
pub(crate) fn restart_delay(workload: &WorkloadState) -> Duration {
    let delay = |doublings: u32| FIRST_RESTART_DELAY.saturating_mul(1 << doublings.min(16)).min(MAX_RESTART_DELAY);
    workload.recent_failures.checked_sub(1).map_or(Duration::ZERO, delay)
}

fn with_start(view: &ClusterView, workload: &WorkloadState) -> WorkloadState {
    let mut updated = view.with_current_number(workload);
    updated.schedule_start();
    updated
}

impl WorkloadState {
    /// Counts the pending start as an automatic restart.
    pub(crate) fn count_restart(&mut self) {
        self.restarts = self.restarts.saturating_add(1);
        self.recent_failures = self.recent_failures.saturating_add(1);
    }
}

impl Reconciler {
    /// Reconciles a workload for which no host reports a primary.
    pub(crate) fn reconcile_without_primary(&mut self, view: &ClusterView, workload: &WorkloadState) -> Option<Step> {
        if workload.requested.desired == DesiredState::Deleted {
            // Any host may delete the record, because the host that ran the workload last may never return. A host that
            // is down removes its files when it returns.
            return view.last_reports(&workload.name).next().is_none().then_some(Step::DeleteRecord);
        }
        let claim = view.claims.get(&workload.name)?;
        let absent = ReplicaReport::default();
        let local = view.replica(&self.local_host, &workload.name).unwrap_or(&absent);
        if local.state.has_process() {
            return None;
        }
        let block = view.check_start(workload, claim).err();
        if (block.is_some() || !view.is_member_up(view.disk_host(workload)))
            && let Some(step) = self.exchange_without_disks(view, workload)
        {
            return Some(step);
        }
        if let Some(recovery) = view.start_from_equal_copy(workload, claim) {
            // A host that works may be about to report its copy.
            let is_settled = !view.can_start_on(view.disk_host(workload))
                || self.elapsed(workload, Timer::CopyUnusable, claim.generation) > REPORT_DELAY;
            let is_due = is_settled && self.connected_for() > REPORT_DELAY;
            return (is_due && recovery.host == self.local_host).then_some(Step::Recover(recovery));
        }
        self.stop_timer(workload, Timer::CopyUnusable);
        let can_move = !workload.requirements.has_data && view.automatic_recovery(workload, claim).is_some();
        if can_move || block.as_ref().is_some_and(StartBlock::allows_automatic_recovery) {
            let recovery =
                if self.connected_for() > REPORT_DELAY { view.automatic_recovery(workload, claim) } else { None };
            return recovery.filter(|recovery| recovery.host == self.local_host).map(Step::Recover);
        }
        if *view.disk_host(workload) != self.local_host || block.is_some() {
            return None;
        }
        if !view.hosts_with_possible_copies(workload, claim).is_empty() && self.connected_for() <= REPORT_DELAY {
            return None;
        }
        if claim.is_held {
            let is_dead = claim.host.is_some() && self.connected_for() > CLONED_HOST_DELAY;
            return (is_dead && !self.may_be_taken_over(view, workload)).then_some(Step::ReleaseClaim);
        }
        if claim.number > workload.ended_number {
            return Some(self.end_run(view, workload, claim, local));
        }
        if workload.requested.desired != DesiredState::Running {
            return self.clear_stopped(workload).or_else(|| self.exchange_volumes(view, workload, claim));
        }
        let Some(start) = workload.phase.start() else { return Some(update_step(with_start(view, workload), None)) };
        if start > local.number {
            if local.is_fetching {
                return None;
            }
            let is_due = self.elapsed(workload, Timer::StartPending, start) >= restart_delay(workload);
            if !is_due {
                return None;
            }
            if workload.phase.awaits_backup() && workload.requirements.backups == 0 {
                let phase = workload.phase.without_backup_wait();
                return Some(update_step(WorkloadState { phase, ..workload.clone() }, None));
            }
            return self
                .exchange_volumes(view, workload, claim)
                .or_else(|| self.start_with_volumes(view, workload, start));
        }
        let cause = match &local.state {
            ReplicaState::Failed { cause } => cause,
            _ => "its process has exited before the workload ran",
        };
        let text = format!("{} cannot start on {}: {cause}", workload.name, self.local_host);
        let recent_failures = workload.recent_failures.saturating_add(1);
        let updated = WorkloadState { recent_failures, ..with_start(view, workload) };
        Some(update_step(updated, Some(Event::new(EventKind::StartFailed, text))))
    }

    /// Returns whether a backup on another host may be about to take over. A restart would discard its state.
    fn may_be_taken_over(&self, view: &ClusterView, workload: &WorkloadState) -> bool {
        let mut candidates =
            view.last_reports(&workload.name).filter(|(_, replica)| replica.state.may_become_primary());
        let is_recently_down = |host| !view.is_alive(host) && self.unchanged_for(host) < PARTITION_TIMEOUT;
        let mut assigned = workload.backups.iter().filter(|backup| view.hosts.contains_key(&backup.host));
        candidates.any(|(host, _)| view.is_alive(host) || is_recently_down(host))
            || assigned.any(|backup| is_recently_down(&backup.host))
    }

    /// Records the end of the run that has released `claim`, and applies the restart policy.
    fn end_run(&self, view: &ClusterView, workload: &WorkloadState, claim: &ClaimState, local: &ReplicaReport) -> Step {
        let exit = if local.number == claim.number { local.exit } else { None };
        let has_next_start = workload.phase.start().is_some_and(|start| start > claim.number);
        let is_requested = has_next_start || workload.requested.desired != DesiredState::Running;
        let reason = exit.map(|exit| exit.reason);
        let is_host_shutdown = reason == Some(ExitReason::HostShutdown);
        let cause: String = match (exit, &local.state) {
            _ if is_requested => workload.note.clone().unwrap_or_else(|| "an operator has restarted it".into()),
            _ if is_host_shutdown => "its host has shut down".into(),
            _ if reason == Some(ExitReason::Requested) => "its primary was told to stop".into(),
            (Some(exit), _) => format!("it has exited with status {}", exit.status),
            (None, ReplicaState::Failed { cause }) => format!("its primary has failed: {cause}"),
            (None, _) => "all its replicas were lost".into(),
        };
        let mut updated =
            WorkloadState { home: self.local_host.clone(), phase: workload.phase.after_run(), ..workload.clone() };
        updated.ended_number = claim.number;
        updated.last_number = workload.last_number.max(claim.number);
        updated.final_disks = local.copy.as_ref().and_then(|copy| FinalDisks::of(copy, claim.generation));
        updated.backups.clear();
        updated.runs.push(Run { number: claim.number, host: self.local_host.clone(), exit, cause: cause.clone() });
        updated.runs.drain(..updated.runs.len().saturating_sub(MAX_RUNS));
        let restarts = match workload.requirements.restart {
            _ if reason == Some(ExitReason::Requested) => false,
            RestartPolicy::No => false,
            RestartPolicy::OnFailure => exit.is_none_or(|exit| exit.status != 0),
            RestartPolicy::Always => true,
        };
        let name = &workload.name;
        let (kind, text) = if is_requested {
            (EventKind::Stopped, format!("{name} has stopped: {cause}"))
        } else if is_host_shutdown || restarts {
            // Only an operator's start waits for a backup.
            updated.phase = Phase::Idle;
            updated = with_start(view, &updated);
            if !is_host_shutdown {
                updated.count_restart();
            }
            updated.crashes = updated.crashes.saturating_add(u32::from(reason == Some(ExitReason::Guest)));
            updated.note = Some(cause.clone());
            (EventKind::Restarted, format!("{name} is restarted: {cause}"))
        } else {
            updated.requested.desired = DesiredState::Stopped;
            // A store that is rebuilt from the hosts' copies must not run the workload again.
            updated.requested.changed_ms = updated.requested.changed_ms.saturating_add(1);
            updated.phase = Phase::Idle;
            updated.note = Some(cause.clone());
            (EventKind::Exited, format!("{name} has stopped: {cause}"))
        };
        update_step(updated, Some(Event::new(kind, text)))
    }

    /// Removes the start, the backups and the task of a workload that should not run.
    fn clear_stopped(&self, workload: &WorkloadState) -> Option<Step> {
        if workload.task.is_some() {
            return Some(self.fail_task_step(workload, "the workload was stopped".into()));
        }
        let mut updated = WorkloadState { phase: workload.phase.stopped(), ..workload.clone() };
        updated.backups.clear();
        (updated != *workload).then(|| update_step(updated, None))
    }
}

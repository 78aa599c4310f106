//! The thread that compares each running job's goal with the cluster's state, and the cancellation of jobs.

use crate::requests::handler::{Handler, find_record};
use crate::requests::info;
use crate::requests::jobs::{Goal, SubmittedJob, Undo, job_not_found};
use crate::state::ClusterSnapshot;
use crate::store::events;
use crate::store::records::{self, Store, WorkloadRecord};
use pollux_api::{Diagnosis, Error, ErrorCode, Job, JobState, RolloutState, Side, State, WorkloadInfo};
use pollux_cluster::{
    ClusterView, Departure, DesiredState, Event, EventKind, HostFault, HostName, OperationNumber, RETURN_TIMEOUT,
    RecordId, TaskKind, TaskResult, WorkloadName, WorkloadState,
};
use std::collections::BTreeMap;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

/// The pause between two reads of the store while a job runs.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long, in total, a workload may stay in states that need an operator. The daemon retries failed attempts every
/// 10 s.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(8);
/// How long the diagnosis may stay unchanged. It is long because comparing large disks reports no progress.
const STALLED_TIMEOUT: Duration = Duration::from_secs(600);
/// How long the hosts may take to remove a workload's files.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(20);

/// The working state of a running job.
#[derive(Debug)]
struct Tracker {
    job: Job,
    goal: Goal,
    started: Instant,
    checked_at: Instant,
    blocked_for: Duration,
    /// How long the workload has run without one of its ports.
    unpublished_for: Duration,
    last_diagnosis: Option<(Diagnosis, Instant)>,
    /// The restart count of each workload when it was first seen restarting.
    first_restarts: BTreeMap<String, u64>,
}

impl Tracker {
    fn new(submitted: SubmittedJob) -> Self {
        Self {
            job: submitted.job,
            goal: submitted.goal,
            started: submitted.at,
            checked_at: submitted.at,
            blocked_for: Duration::ZERO,
            unpublished_for: Duration::ZERO,
            last_diagnosis: None,
            first_restarts: BTreeMap::new(),
        }
    }

    fn error(&self, cause: impl std::fmt::Display) -> Error {
        Error::new(ErrorCode::StateNotReached, format!("cannot {} {}: {cause}", self.job.action, self.job.subject))
    }

    /// Records the state of a workload that has not reached the goal. Fails with the cause if further waiting is futile.
    fn check_progress(&mut self, info: &WorkloadInfo, elapsed: Duration) -> Result<bool, Error> {
        let Diagnosis { state, cause, hint } = &info.diagnosis;
        // An unprotected workload has a hint even while it is being moved.
        let is_replacing = !info.backups.is_empty() && info.processes.len() > 1 + info.desired_backups();
        let is_moving = is_replacing || (info.task.is_some() && info.processes.len() > 1);
        let may_be_blocked =
            matches!(state, State::Down | State::Blocked | State::Unprotected | State::Degraded | State::Stopping);
        if may_be_blocked && hint.is_some() && !is_moving {
            self.blocked_for += elapsed;
        }
        self.last_diagnosis.take_if(|(last, _)| *last != info.diagnosis);
        let since = self.last_diagnosis.get_or_insert_with(|| (info.diagnosis.clone(), Instant::now())).1;
        // A workload that has failed after the request would only fail again.
        let has_failed = matches!(state, State::Restarting | State::CrashLoop)
            && info.restarts > *self.first_restarts.entry(info.name.clone()).or_insert(info.restarts);
        let is_stopped = has_failed || (*state == State::Stopped && info.desired != DesiredState::Running);
        let subject = if info.name == self.job.subject { "it" } else { &info.name };
        self.job.progress = format!("{subject} is {state}: {cause}");
        if is_stopped || self.blocked_for > BLOCKED_TIMEOUT || since.elapsed() > STALLED_TIMEOUT {
            return Err(Error { hint: hint.clone(), ..self.error(&self.job.progress) });
        }
        Ok(false)
    }

    /// Records that the replica of `name` cannot leave the drained host. Fails if further waiting is futile.
    fn check_blocked_drain(&mut self, name: &str, cause: &str, elapsed: Duration) -> Result<bool, Error> {
        self.blocked_for += elapsed;
        self.job.progress = format!("{name} stays: {cause}");
        if self.blocked_for <= BLOCKED_TIMEOUT {
            return Ok(false);
        }
        let hint = format!(
            "the replica moves as soon as a host is eligible; `pollux unprotect {name}` gives up a backup, and so does \
             `pollux serve daemon --shutdown` on that host"
        );
        Err(self.error(&self.job.progress).hint(hint))
    }

    /// Records that the drained host still has the store. Fails if further waiting is futile.
    fn check_store_departure(&mut self, view: &ClusterView, elapsed: Duration) -> Result<bool, Error> {
        self.blocked_for += elapsed;
        self.job.progress = match view.store_successor() {
            Some(successor) => format!("the store has not moved to {successor} yet"),
            None => "the store stays: no other host is up, sound and not drained".into(),
        };
        if self.blocked_for <= BLOCKED_TIMEOUT {
            return Ok(false);
        }
        Err(self
            .error(&self.job.progress)
            .hint("the daemon keeps trying; `pollux cluster store move HOST` shows the cause"))
    }

    /// Records that `host` cannot publish a port of the running workload. Fails if that lasts.
    fn check_unpublished(&mut self, host: &HostName, fault: &HostFault, elapsed: Duration) -> Result<bool, Error> {
        self.unpublished_for += elapsed;
        self.job.progress = format!("it runs, but {host} {}", fault.cause);
        if self.unpublished_for <= BLOCKED_TIMEOUT {
            return Ok(false);
        }
        Err(self.error(&self.job.progress).hint(&fault.hint))
    }

    /// Like [`Self::check_progress`], for a start. That has succeeded if the workload serves, although no backup follows.
    fn check_start(&mut self, info: &WorkloadInfo, elapsed: Duration) -> Result<bool, Error> {
        match self.check_progress(info, elapsed) {
            Err(_) if info.diagnosis.state == State::Unprotected => Ok(true),
            result => result,
        }
    }

    /// Returns whether rollout `number` has succeeded. After a revert, fails once the previous version runs.
    fn check_rollout(
        &mut self,
        info: &WorkloadInfo,
        number: OperationNumber,
        elapsed: Duration,
    ) -> Result<bool, Error> {
        let Some(rollout) = info.rollout.as_ref().filter(|rollout| rollout.number == number) else {
            return Err(self.error("another command has changed it again"));
        };
        let cause = rollout.cause.as_deref().unwrap_or_default();
        let logs_hint = format!("`pollux logs --previous {}` shows the output of its last run", info.name);
        match rollout.state {
            RolloutState::Succeeded if info.has_requested_backups() => Ok(true),
            RolloutState::Succeeded => self.check_start(info, elapsed),
            // The cluster decides nothing while the workload's host is down, or waits for the new files.
            RolloutState::Pending if matches!(info.diagnosis.state, State::Down | State::Restarting) => {
                self.first_restarts.clear();
                self.check_progress(info, elapsed)
            }
            RolloutState::Pending => {
                self.job.progress = "waiting until it has been healthy for `min-healthy-time`".into();
                Ok(false)
            }
            RolloutState::Reverted if !info.has_requested_backups() && self.check_progress(info, elapsed).is_ok() => {
                Ok(false)
            }
            RolloutState::Reverted => {
                let state = info.diagnosis.state;
                Err(self
                    .error(format!("{cause}; it has its previous specification again, and is {state}"))
                    .hint(logs_hint))
            }
            RolloutState::Failed => {
                let hint = format!("{logs_hint}; `pollux rollback {}` undoes the change", info.name);
                Err(self.error(format!("{cause}; it keeps the new specification")).hint(hint))
            }
        }
    }

    /// Returns whether the workload with this `id` is gone, although the store has `record` under its name.
    fn check_removal<S: Store>(
        &self,
        handler: &Handler<S>,
        view: &ClusterView,
        record: &WorkloadRecord,
        id: RecordId,
    ) -> Result<bool, Error> {
        let state = &record.state;
        let is_deleted = state.requested.desired == DesiredState::Deleted;
        // A host that is down removes its files when it returns. Otherwise the record is about to be deleted.
        let has_files_left = view.last_reports(&state.name).next().is_some();
        if record.id != id || (has_files_left && handler.clone().is_gone(view, state)?) {
            return Ok(true);
        }
        if !is_deleted && !state.requested.is_removal_requested {
            return Err(self.error("another command has started or changed it"));
        }
        if self.started.elapsed() < REMOVE_TIMEOUT {
            return Ok(false);
        }
        if !is_deleted {
            let host = view.disk_host(state);
            let hint = format!("the cluster keeps trying; the log of the daemon on {host} has the cause");
            return Err(self.error(format!("{host} has not detached its volumes")).hint(hint));
        }
        let hint = "they are removed when that host returns, or after `pollux cluster remove HOST --force`, which gives \
            up the data on it";
        Err(self.error("a host that is down still has its files").hint(hint))
    }

    /// Returns whether the goal is reached.
    fn check<S: Store>(
        &mut self,
        handler: &Handler<S>,
        view: &ClusterView,
        snapshot: &ClusterSnapshot,
    ) -> Result<bool, Error> {
        let elapsed = std::mem::replace(&mut self.checked_at, Instant::now()).elapsed();
        if let Goal::Drained(moved) = &mut self.goal {
            let host = HostName(self.job.subject.clone());
            if view.store_host.as_ref() == Some(&host) && view.hosts.len() > 1 {
                return self.check_store_departure(view, elapsed);
            }
            let all: Vec<_> = snapshot
                .records
                .workloads
                .values()
                .map(|(_, stored)| info::stored_workload_info(view, stored))
                .collect();
            moved.extend(all.iter().filter(|info| info.uses_host(&host)).map(|info| info.name.clone()));
            let is_converging =
                |info: &WorkloadInfo| info.desired == DesiredState::Running && !info.has_requested_backups();
            let pending =
                all.iter().find(|info| info.uses_host(&host) || (moved.contains(&info.name) && is_converging(info)));
            let Some(info) = pending else { return Ok(true) };
            let workload = view.workloads.get(&WorkloadName(info.name.clone()));
            return match workload.map(|workload| view.departure(workload, &host, RETURN_TIMEOUT)) {
                Some(Departure::Blocked(cause)) => self.check_blocked_drain(&info.name, &cause, elapsed),
                _ => self.check_progress(info, elapsed),
            };
        }
        let info = match (find_record(snapshot, &self.job.subject), &self.goal) {
            (Ok(record), &Goal::Removed(id)) => return self.check_removal(handler, view, record, id),
            (Ok(record), _) => info::workload_info(view, record).redacted(),
            (Err(error), Goal::Removed(_)) if error.code == ErrorCode::NotFound && snapshot.error.is_none() => {
                return Ok(true);
            }
            (Err(error), _) => return Err(snapshot.error.clone().unwrap_or(error)),
        };
        self.job.workload = Some(info.clone());
        let must_serve = matches!(self.goal, Goal::Started | Goal::Changed(_));
        if must_serve
            && info.has_requested_backups()
            && let Some((host, fault)) = find_port_fault(view, &info.name)
        {
            return self.check_unpublished(host, fault, elapsed);
        }
        let is_reached = match self.goal {
            _ if info.is_stale => false,
            Goal::Running | Goal::Drained(_) => info.has_requested_backups(),
            Goal::Started if info.has_requested_backups() => true,
            Goal::Started => return self.check_start(&info, elapsed),
            Goal::Changed(number) => return self.check_rollout(&info, number, elapsed),
            Goal::Configured => {
                let strategy = info.spec.protection.strategy().with_defaults();
                let has_strategy = || {
                    handler.replica_status(&info.name, Side::Primary).is_ok_and(|status| status.strategy == strategy)
                };
                info.desired != DesiredState::Running || (info.has_requested_backups() && has_strategy())
            }
            Goal::Recovered => info.has_requested_backups() || info.diagnosis.state == State::Unprotected,
            Goal::Stopped if info.desired == DesiredState::Running => {
                return Err(self.error("another command has started it again"));
            }
            Goal::Stopped => info.diagnosis.state == State::Stopped,
            Goal::Removed(_) => false,
            Goal::Task(number) => {
                self.job.is_cancellable &= info.task == Some(number);
                if let Some(cause) = info.done.clone().filter(|done| done.task == number).and_then(|done| done.failure)
                {
                    return Err(self.error(cause));
                }
                info.has_finished_task(number) && info.has_requested_backups()
            }
        };
        if is_reached { Ok(true) } else { self.check_progress(&info, elapsed) }
    }

    fn end(&mut self, result: Result<(), Error>) {
        let job = &mut self.job;
        // A task that waits for an operator keeps other tasks out until it is cancelled.
        job.is_cancellable &= result.is_err() && matches!(self.goal, Goal::Task(_));
        match result {
            Ok(()) => {
                job.state = JobState::Succeeded;
                job.progress = "done".into();
            }
            Err(error) => {
                job.state = JobState::Failed;
                job.error = Some(error);
            }
        }
    }
}

impl<S: Store> Handler<S> {
    /// Updates the running jobs until the process exits.
    pub(crate) fn track_jobs(mut self, submitted: &Receiver<SubmittedJob>) {
        let mut trackers = Vec::new();
        loop {
            if trackers.is_empty() {
                let Ok(first) = submitted.recv() else { return };
                trackers.push(Tracker::new(first));
            }
            // The view must be newer than each request.
            trackers.extend(submitted.try_iter().map(Tracker::new));
            let view = self.current_view();
            for mut tracker in std::mem::take(&mut trackers) {
                let is_reached = match &view {
                    Ok((view, snapshot)) => tracker.check(&self, view, snapshot),
                    Err(error) => Err(error.clone()),
                };
                let waits_for_store = tracker.started.elapsed() < BLOCKED_TIMEOUT;
                match is_reached {
                    Ok(false) => {}
                    Ok(true) => tracker.end(Ok(())),
                    Err(error) if error.code == ErrorCode::StoreUnavailable && waits_for_store => {}
                    Err(error) => tracker.end(Err(error)),
                }
                let is_running = self.jobs.update(&tracker.job);
                if is_running {
                    trackers.push(tracker);
                }
            }
            if !trackers.is_empty() {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }

    /// Withdraws the request of a job.
    pub(crate) fn cancel_job(&mut self, id: u64) -> Result<Job, Error> {
        let (mut job, undo) = self.jobs.table.borrow().get(&id).cloned().ok_or_else(|| job_not_found(id))?;
        let refuse = |cause: &str| Error::new(ErrorCode::WrongState, format!("cannot cancel job {id}: {cause}"));
        let name = job.subject.clone();
        let undo = if job.is_cancellable { undo } else { None };
        match undo {
            None if job.state == JobState::Running => return Err(refuse("its request cannot be withdrawn any more")),
            None => return Err(refuse("it has ended")),
            Some(Undo::Start) => _ = self.stop(&name, None)?,
            Some(Undo::Protect) => _ = self.protect(&name, false, None)?,
            Some(Undo::Drain) => self.set_draining(&HostName(name), false)?,
            Some(Undo::Task(task)) => {
                records::modify_workload(&mut self.store, &self.key, &name, |WorkloadRecord { state, .. }| {
                    cancel_task(state, task).map_err(refuse)
                })?;
                let text = format!("task {task} of {name} was cancelled");
                events::log(&mut self.store, &name, &Event::new(EventKind::TaskFailed, text))?;
            }
        }
        job.state = JobState::Cancelled;
        job.is_cancellable = false;
        job.error = None;
        self.jobs.table.send_modify(|table| _ = table.insert(id, (job.clone(), None)));
        Ok(job)
    }
}

/// Returns a host that is up and cannot publish a port of the workload `name`, and its report of that.
fn find_port_fault<'a>(view: &'a ClusterView, name: &str) -> Option<(&'a HostName, &'a HostFault)> {
    // A port that names the address of one host is not expected on the others.
    let foreign_address = std::io::Error::from(rustix::io::Errno::ADDRNOTAVAIL).to_string();
    for (host, report) in view.reports.iter().filter(|(host, _)| view.is_alive(host)) {
        for fault in report.faults.iter().filter(|fault| fault.is_port_unpublished) {
            let is_own = fault.workload.as_ref().is_some_and(|workload| workload.0 == name);
            if is_own && !fault.cause.ends_with(&foreign_address) {
                return Some((host, fault));
            }
        }
    }
    None
}

/// Withdraws the task `number`, or returns why it is too late.
///
/// A primary hands over as soon as the record has the address of a backup on the destination.
fn cancel_task(state: &mut WorkloadState, number: OperationNumber) -> Result<(), &'static str> {
    let task = state.task.as_ref().filter(|task| task.number == number).ok_or("its task is done")?;
    if let TaskKind::MovePrimary { to } = &task.kind {
        let is_destination_ready = state.backup_on(to).is_some_and(|backup| backup.address.is_some());
        if is_destination_ready || state.home == *to {
            return Err("the primary may have handed over already");
        }
    }
    state.task = None;
    state.done = Some(TaskResult { task: number, failure: Some("an operator has cancelled it".into()) });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_cluster::{BackupAssignment, Task};

    #[test]
    fn migration_can_be_cancelled_only_until_its_handover_may_begin() {
        let to = HostName("b".into());
        let mut state = WorkloadState {
            task: Some(Task { number: OperationNumber(3), kind: TaskKind::MovePrimary { to: to.clone() } }),
            backups: vec![BackupAssignment { host: to.clone(), number: OperationNumber(4), address: None }],
            ..WorkloadState::default()
        };
        assert_eq!(cancel_task(&mut state.clone(), OperationNumber(3)), Ok(()));
        state.backups[0].address = Some("b:1".into());
        assert!(cancel_task(&mut state, OperationNumber(3)).is_err());
        state.backups.clear();
        state.home = to;
        assert!(cancel_task(&mut state, OperationNumber(3)).is_err());
        assert!(state.task.is_some());
    }
}

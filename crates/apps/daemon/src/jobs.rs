//! Jobs: each follows one accepted request until the cluster has carried it out, or cannot without an operator.
//!
//! A job only observes. The request is in the store, so the cluster continues with it if this daemon exits.

use crate::handler::{Handler, find_record};
use crate::records::{self, Store, WorkloadRecord};
use crate::state::ClusterSnapshot;
use crate::{events, info};
use pollux_api::{Diagnosis, Error, ErrorCode, Job, JobState, Side, State, WorkloadInfo};
use pollux_cluster::{ClusterView, DesiredState, Event, EventKind, HostName, TaskResult};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The pause between two reads of the store while a job runs.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long, in total, a workload may stay in states that need an operator. The daemon retries failed attempts every
/// 10 s.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(8);
/// How long the diagnosis may stay unchanged. It is long because comparing large disks reports no progress.
const STALLED_TIMEOUT: Duration = Duration::from_secs(600);
/// How long the hosts may take to remove a workload's files.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(20);
/// How many jobs that have ended are kept.
const MAX_ENDED_JOBS: usize = 500;

/// The state that a job waits for.
#[derive(Clone, Debug)]
pub(crate) enum Goal {
    /// The workload runs with its backups.
    Running,
    /// The same, with its strategy; or it is not meant to run.
    Configured,
    /// The workload runs, if necessary without a backup.
    Recovered,
    Stopped,
    Removed,
    /// The task with this number is done, and the workload has its backups again.
    Task(u64),
    /// The host has no replicas, and these workloads, which had one there, have their backups again.
    Drained(BTreeSet<String>),
}

/// How a request is withdrawn.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Undo {
    Start,
    Protect,
    Task(u64),
    Drain,
}

/// The jobs of this daemon by ID. All clones refer to the same jobs.
#[derive(Clone, Debug)]
pub(crate) struct Jobs {
    pub(crate) table: watch::Sender<BTreeMap<u64, (Job, Option<Undo>)>>,
    trackers: Sender<Tracker>,
}

/// The working state of a running job.
#[derive(Debug)]
pub(crate) struct Tracker {
    job: Job,
    goal: Goal,
    started: Instant,
    checked_at: Instant,
    blocked_for: Duration,
    last_diagnosis: Option<(Diagnosis, Instant)>,
    /// The restart count of each workload when it was first seen restarting.
    first_restarts: BTreeMap<String, u64>,
}

pub(crate) fn job_not_found(id: u64) -> Error {
    Error::new(ErrorCode::NotFound, format!("cannot find job {id}"))
        .hint("a job is known only on the host that has accepted its request; `pollux cluster jobs` lists those")
}

impl Jobs {
    /// Returns the jobs, and the argument for [`Handler::track_jobs`].
    pub(crate) fn new() -> (Self, Receiver<Tracker>) {
        let (trackers, receiver) = channel();
        (Self { table: watch::Sender::default(), trackers }, receiver)
    }

    /// Starts a job for a request that the store has.
    pub(crate) fn submit(&self, (action, subject): (&str, &str), goal: Goal, undo: Option<Undo>) -> Job {
        let mut job = Job {
            id: 0,
            action: action.into(),
            subject: subject.into(),
            state: JobState::Running,
            progress: "the cluster has accepted the request".into(),
            error: None,
            is_cancellable: undo.is_some(),
            created_ms: records::now_ms(),
            workload: None,
        };
        self.table.send_modify(|table| {
            // IDs start at the time, so that a restarted daemon reuses none.
            job.id = table.last_key_value().map_or(job.created_ms, |(last, _)| last + 1);
            table.insert(job.id, (job.clone(), undo));
            let ended = table.iter().rev().filter(|(_, (job, _))| job.state != JobState::Running);
            let oldest: Vec<_> = ended.skip(MAX_ENDED_JOBS).map(|(id, _)| *id).collect();
            oldest.iter().for_each(|id| _ = table.remove(id));
        });
        let (now, first_restarts) = (Instant::now(), BTreeMap::new());
        let (started, checked_at, blocked_for) = (now, now, Duration::ZERO);
        let tracker =
            Tracker { job: job.clone(), goal, started, checked_at, blocked_for, last_diagnosis: None, first_restarts };
        let _ = self.trackers.send(tracker);
        job
    }

    /// Replaces a running job. Returns whether it still runs.
    fn update(&self, job: &Job) -> bool {
        let mut is_running = false;
        self.table.send_if_modified(|table| {
            let Some((old, _)) = table.get_mut(&job.id).filter(|(old, _)| old.state == JobState::Running) else {
                return false;
            };
            (*old, is_running) = (job.clone(), job.state == JobState::Running);
            !is_running
        });
        is_running
    }
}

impl Tracker {
    fn error(&self, cause: impl std::fmt::Display) -> Error {
        Error::new(ErrorCode::StateNotReached, format!("cannot {} {}: {cause}", self.job.action, self.job.subject))
    }

    /// Records the state of a workload that has not reached the goal. Fails with the cause if further waiting is futile.
    fn check_progress(&mut self, info: &WorkloadInfo, elapsed: Duration) -> Result<bool, Error> {
        let Diagnosis { state, cause, hint } = &info.diagnosis;
        // An unprotected workload has a hint even while it is being moved.
        let is_moving = info.task.is_some() && info.processes.len() > 1;
        let may_be_blocked =
            matches!(state, State::Down | State::Blocked | State::Unprotected | State::Degraded | State::Stopping);
        if may_be_blocked && hint.is_some() && !is_moving {
            self.blocked_for += elapsed;
        }
        self.last_diagnosis.take_if(|(last, _)| *last != info.diagnosis);
        let since = self.last_diagnosis.get_or_insert_with(|| (info.diagnosis.clone(), Instant::now())).1;
        // A workload that has failed after the request would only fail again.
        let has_failed = *state == State::Restarting
            && info.restarts > *self.first_restarts.entry(info.name.clone()).or_insert(info.restarts);
        let is_stopped = has_failed || *state == State::Stopped && info.desired != DesiredState::Running;
        let subject = if info.name == self.job.subject { "it" } else { &info.name };
        self.job.progress = format!("{subject} is {state}: {cause}");
        if is_stopped || self.blocked_for > BLOCKED_TIMEOUT || since.elapsed() > STALLED_TIMEOUT {
            return Err(Error { hint: hint.clone(), ..self.error(&self.job.progress) });
        }
        Ok(false)
    }

    /// Returns whether the goal is reached.
    fn check<S: Store>(
        &mut self,
        handler: &Handler<S>,
        (view, snapshot): &(ClusterView, ClusterSnapshot),
    ) -> Result<bool, Error> {
        let elapsed = std::mem::replace(&mut self.checked_at, Instant::now()).elapsed();
        if let Goal::Drained(moved) = &mut self.goal {
            let host = HostName(self.job.subject.clone());
            let all: Vec<_> =
                snapshot.records.workloads.values().map(|(_, record)| info::workload_info(view, record)).collect();
            moved.extend(all.iter().filter(|info| info.uses_host(&host)).map(|info| info.name.clone()));
            let is_converging =
                |info: &WorkloadInfo| info.desired == DesiredState::Running && !info.has_requested_backups();
            let pending =
                all.iter().find(|info| info.uses_host(&host) || moved.contains(&info.name) && is_converging(info));
            return pending.map_or(Ok(true), |info| self.check_progress(info, elapsed));
        }
        let info = match (find_record(snapshot, &self.job.subject), &self.goal) {
            (Ok(record), _) => info::workload_info(view, record).with_hidden_env(),
            (Err(_), Goal::Removed) if snapshot.error.is_none() => return Ok(true),
            (Err(error), _) => return Err(snapshot.error.clone().unwrap_or(error)),
        };
        self.job.workload = Some(info.clone());
        let is_reached = match self.goal {
            _ if info.is_stale => false,
            Goal::Running | Goal::Drained(_) => info.has_requested_backups(),
            Goal::Configured => {
                let strategy = info.spec.protection.strategy().with_defaults();
                let has_strategy =
                    || handler.replica_status(&info.name, Side::Primary).is_ok_and(|own| own.strategy == strategy);
                info.desired != DesiredState::Running || info.has_requested_backups() && has_strategy()
            }
            Goal::Recovered => info.has_requested_backups() || info.diagnosis.state == State::Unprotected,
            Goal::Stopped if info.desired == DesiredState::Running => {
                return Err(self.error("another command has started it again"));
            }
            Goal::Stopped => info.diagnosis.state == State::Stopped,
            // Another workload has the name now.
            Goal::Removed if info.desired != DesiredState::Deleted => true,
            Goal::Removed if self.started.elapsed() < REMOVE_TIMEOUT => return Ok(false),
            Goal::Removed => {
                let hint = "they are removed when that host returns, or after `pollux cluster remove HOST --force`, which \
                    gives up the data on it";
                return Err(self.error("a host that is down still has its files").hint(hint));
            }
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
            Ok(()) => (job.state, job.progress) = (JobState::Succeeded, "done".into()),
            Err(error) => (job.state, job.error) = (JobState::Failed, Some(error)),
        }
    }
}

impl<S: Store> Handler<S> {
    /// Updates the running jobs until the process exits.
    pub(crate) fn track_jobs(mut self, submitted: &Receiver<Tracker>) {
        let mut trackers = Vec::new();
        loop {
            if trackers.is_empty() {
                let Ok(first) = submitted.recv() else { return };
                trackers.push(first);
            }
            // The view must be newer than each request.
            trackers.extend(submitted.try_iter());
            let view = self.current_view();
            trackers.retain_mut(|tracker| {
                match view.as_ref().map_err(Error::clone).and_then(|view| tracker.check(&self, view)) {
                    Ok(false) => {}
                    Err(error)
                        if error.code == ErrorCode::StoreUnavailable && tracker.started.elapsed() < BLOCKED_TIMEOUT => {
                    }
                    result => tracker.end(result.map(drop)),
                }
                self.jobs.update(&tracker.job)
            });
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
        match undo.filter(|_| job.is_cancellable) {
            None if job.state == JobState::Running => return Err(refuse("its request cannot be withdrawn any more")),
            None => return Err(refuse("it has ended")),
            Some(Undo::Start) => _ = self.stop(&name, None)?,
            Some(Undo::Protect) => _ = self.protect(&name, false, None)?,
            Some(Undo::Drain) => self.set_draining(&HostName(name), false)?,
            Some(Undo::Task(task)) => {
                records::modify_workload(&mut self.store, &self.key, &name, |WorkloadRecord { state, .. }| {
                    state.task.take_if(|own| own.number == task).ok_or_else(|| refuse("its task is done"))?;
                    state.done = Some(TaskResult { task, failure: Some("an operator has cancelled it".into()) });
                    Ok(())
                })?;
                let text = format!("task {task} of {name} was cancelled");
                events::log(&mut self.store, &name, &Event::new(EventKind::TaskFailed, text))?;
            }
        }
        (job.state, job.is_cancellable, job.error) = (JobState::Cancelled, false, None);
        self.jobs.table.send_modify(|table| _ = table.insert(id, (job.clone(), None)));
        Ok(job)
    }
}

//! Jobs: each follows one accepted request until the cluster has carried it out, or cannot without an operator.
//!
//! A job only observes. The request is in the store, so the cluster continues with it if this daemon exits.

use crate::store::records;
use pollux_api::{Error, ErrorCode, Job, JobState};
use pollux_cluster::{OperationNumber, RecordId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Instant;
use tokio::sync::watch;

/// How many jobs that have ended are kept.
const MAX_ENDED_JOBS: usize = 500;

/// The state that a job waits for.
#[derive(Clone, Debug)]
pub(crate) enum Goal {
    /// The workload runs with its backups.
    Running,
    /// The same; or it runs, and no host has become eligible for a backup.
    Started,
    /// The workload runs with its backups and its strategy; or it is not meant to run.
    Configured,
    /// The rollout with this number has succeeded, and the workload runs with its backups.
    Changed(OperationNumber),
    /// The workload runs, if necessary without a backup.
    Recovered,
    Stopped,
    /// The workload whose record has this ID is gone.
    Removed(RecordId),
    /// The task with this number is done, and the workload has its backups again.
    Task(OperationNumber),
    /// The host has no replicas, and these workloads, which had one there, have their backups again.
    Drained(BTreeSet<String>),
}

/// How a request is withdrawn.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Undo {
    Start,
    Protect,
    Task(OperationNumber),
    Drain,
}

/// The jobs of this daemon by ID. All clones refer to the same jobs.
#[derive(Clone, Debug)]
pub(crate) struct Jobs {
    pub(crate) table: watch::Sender<BTreeMap<u64, (Job, Option<Undo>)>>,
    submitted: Sender<SubmittedJob>,
}

/// A new job, on its way to the thread that tracks it.
#[derive(Debug)]
pub(crate) struct SubmittedJob {
    pub(crate) job: Job,
    pub(crate) goal: Goal,
    pub(crate) at: Instant,
}

pub(crate) fn job_not_found(id: u64) -> Error {
    Error::new(ErrorCode::NotFound, format!("cannot find job {id}"))
        .hint("a job is known only on the host that has accepted its request; `pollux cluster jobs` lists those")
}

impl Jobs {
    /// Returns the jobs, and the argument for `Handler::track_jobs`.
    pub(crate) fn new() -> (Self, Receiver<SubmittedJob>) {
        let (submitted, receiver) = channel();
        (Self { table: watch::Sender::default(), submitted }, receiver)
    }

    /// Starts a job for a request that the store has.
    pub(crate) fn submit(&self, action: &str, subject: &str, goal: Goal, undo: Option<Undo>) -> Job {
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
            for id in oldest.iter() {
                _ = table.remove(id);
            }
        });
        if self.submitted.send(SubmittedJob { job: job.clone(), goal, at: Instant::now() }).is_err() {
            tracing::error!(job = job.id, "cannot track the job, because the tracking thread has exited");
        }
        job
    }

    /// Replaces a running job. Returns whether it still runs.
    pub(crate) fn update(&self, job: &Job) -> bool {
        let mut is_running = false;
        self.table.send_if_modified(|table| {
            let Some((old, _)) = table.get_mut(&job.id).filter(|(old, _)| old.state == JobState::Running) else {
                return false;
            };
            *old = job.clone();
            is_running = job.state == JobState::Running;
            !is_running
        });
        is_running
    }
}

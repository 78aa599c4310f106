//! The cluster's records in the shared store: hosts, workloads and events. Every update is a compare-and-swap.
//!
//! Each start, backup process and task of a workload is identified by a *number* from one counter per workload.

use crate::equal_copies::FinalDisks;
use crate::forks::Fork;
use crate::numbers::{OperationNumber, RecordId};
use crate::phase::{BackupWait, Phase};
use crate::report::Exit;
use crate::rollout::{Rollout, RolloutState};
use crate::volumes::Attachment;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::time::Duration;
use pollux_types::Generation;
use serde::{Deserialize, Serialize};

/// The format of a workload's record that this version reads. A host never writes a record of another
/// format, because it would drop the fields that it does not know.
pub const RECORD_FORMAT: u32 = 7;
/// Stands for the format of a record that has a key or a variant which this version does not know. It is never stored.
pub const EXTENDED_FORMAT: u32 = u32::MAX;
/// How many ended runs a workload's record lists. The hosts keep the output of these runs.
pub const MAX_RUNS: usize = 5;

/// A host's name in its cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(transparent)]
pub struct HostName(pub String);

/// A workload's name, as used by the cluster, the store and the command line.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct WorkloadName(pub String);

impl fmt::Display for HostName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for WorkloadName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The configuration of a cluster member.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Host {
    pub name: HostName,
    /// `IP:PORT` of the host's daemon.
    pub address: String,
    /// The host's public key.
    #[serde(default)]
    pub key: String,
    /// When this name has got `key`, in milliseconds since 1970. It increases with each key, even if clocks differ.
    /// `None` if a build without this field has written the record.
    #[serde(default)]
    pub key_since_ms: Option<u64>,
    /// The host's failure domain. The replicas of a workload never share one.
    #[serde(default)]
    pub rack: Option<String>,
    /// Whether all replicas must move to other hosts.
    #[serde(default)]
    pub draining: bool,
    /// Whether the host was removed from the cluster. The record remains, so that every host learns of the removal.
    #[serde(default)]
    pub is_removed: bool,
}

impl Host {
    /// Replaces this record with `new`, and records the time of a change of the key.
    pub fn replace(&mut self, new: Self, now_ms: u64) {
        let key_since_ms = match self.key_since_ms {
            Some(since_ms) if new.key == self.key => since_ms,
            Some(since_ms) => now_ms.max(since_ms.saturating_add(1)),
            None => now_ms,
        };
        *self = Self { key_since_ms: Some(key_since_ms), ..new };
    }

    /// Repeats a removal or a change of the key that `known` has and this record lacks. Both records have the same name.
    pub fn restore_revocations(&mut self, known: &Self) {
        assert_eq!(self.name, known.name);
        let is_older = self.key_since_ms.is_some() && self.key_since_ms < known.key_since_ms;
        if self.key == known.key {
            self.is_removed |= known.is_removed;
        } else if is_older {
            self.clone_from(known);
        }
    }
}

/// The state that the operator has requested for a workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum DesiredState {
    Running,
    #[default]
    Stopped,
    /// The workload is to be removed.
    Deleted,
}

/// A host that was chosen for a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupAssignment {
    pub host: HostName,
    /// The number of this attempt to start a backup process. Numbers are never reused.
    pub number: OperationNumber,
    /// The backup's address, once it has protected the workload.
    #[serde(default)]
    pub address: Option<String>,
}

/// A one-time operation that an operator has requested.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Task {
    /// Identifies the task in [`TaskResult`].
    pub number: OperationNumber,
    pub kind: TaskKind,
}

/// The operation of a [`Task`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
pub enum TaskKind {
    /// The primary and a backup exchange their roles.
    SwitchOver {
        /// The host of the primary before the task.
        from: HostName,
    },
    /// Move the primary.
    MovePrimary {
        /// The destination.
        to: HostName,
    },
    /// Move the backup.
    MoveBackup {
        /// The destination.
        to: HostName,
    },
    /// Kill the primary.
    TestFailover {
        /// The host of the primary before the task.
        from: HostName,
    },
    /// Kill the backup.
    TestBackupLoss {
        /// The number of the backup process.
        number: OperationNumber,
    },
}

/// The result of the last task.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TaskResult {
    /// The task's number.
    pub task: OperationNumber,
    /// The cause, if the task failed.
    #[serde(default)]
    pub failure: Option<String>,
}

/// When a workload is started again after its run has ended without an operator's request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum RestartPolicy {
    No,
    /// After an exit status other than 0, a failed health check, or the loss of all replicas.
    #[default]
    OnFailure,
    Always,
}

/// An execution of a workload from its start to its exit. A failover does not end a run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Run {
    /// The number of the last primary's process.
    pub number: OperationNumber,
    /// The host of the last primary.
    pub host: HostName,
    /// `None` if all replicas were lost.
    pub exit: Option<Exit>,
    /// Why the run has ended, as a phrase.
    pub cause: String,
}

/// The parts of a workload's specification that the reconciler needs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Requirements {
    /// The memory of each replica.
    pub memory_bytes: u64,
    /// The number of backups; 0 if protection is disabled.
    pub backups: usize,
    /// Whether the workload has a replicated disk that it can write to.
    pub has_data: bool,
    /// The number of volumes and disks in the specification.
    pub disks: usize,
    /// The names of those volumes, in slot order.
    pub volumes: Vec<String>,

    pub record_id: RecordId,
    pub needs_kvm: bool,
    /// Whether clients reach the workload through the gateways of the hosts.
    pub has_published_ports: bool,
    /// Whether a primary that clients cannot reach stays where it is.
    pub stays_on_net_loss: bool,
    pub restart: RestartPolicy,
    /// Whether the workload has several containers, which it restarts itself when they are unhealthy.
    pub has_containers: bool,
    /// How long the guest may take to shut down.
    pub stop_timeout: Duration,
    /// How long a changed workload must be healthy, and by when after its start.
    pub min_healthy_time: Duration,
    pub healthy_deadline: Duration,
    /// Hosts for backups, best first.
    pub preferred_hosts: Vec<HostName>,
}

/// What an operator has requested for a workload, apart from its specification.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Requested {
    /// When an operator has last changed the record, in milliseconds since 1970. Each change increases it, and so do the
    /// end of a rollout and the end of the last run. Each host then replaces its own copy of the record.
    pub changed_ms: u64,
    /// The state that the operator has requested.
    pub desired: DesiredState,
    /// The operator's timeout for the current shutdown in milliseconds, which overrides the specification's.
    pub stop_timeout_ms: Option<u64>,
    /// Whether the stopped workload is removed as soon as its volumes are detached.
    pub is_removal_requested: bool,
}

/// A workload's record: the operator's requests, and the decisions of the reconcilers.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkloadState {
    /// See [`RECORD_FORMAT`].
    pub format: u32,
    pub name: WorkloadName,
    /// Derived from the specification in the same record, and not stored.
    #[serde(skip)]
    pub requirements: Requirements,
    pub requested: Requested,
    pub phase: Phase,
    /// The volumes that the copies of its disks consist of, in slot order. They follow the specification while the
    /// workload does not run.
    pub attached: Vec<Attachment>,
    /// The host on which the workload was created or last ran. That host has the newest disks.
    pub home: HostName,
    /// The last number used by a removed workload with the same name. Primary elections won by processes with numbers
    /// up to this one are ignored.
    pub base_number: OperationNumber,
    /// The last number that was assigned to a start, a backup or a task.
    pub last_number: OperationNumber,
    /// The hosts that were chosen for backups. At most one of them has not protected the workload yet.
    pub backups: Vec<BackupAssignment>,
    /// Whether an operator has chosen the primary's host, which excludes the workload from balancing.
    pub is_pinned: bool,
    /// The last [`MAX_RUNS`] runs that have ended, oldest first.
    pub runs: Vec<Run>,
    /// The end of every run whose last primary had a number up to this one has been processed.
    pub ended_number: OperationNumber,
    /// What the last run has left, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub final_disks: Option<FinalDisks>,
    /// The number of automatic restarts since the workload was created.
    pub restarts: u64,
    /// The number of consecutive short runs and failed starts, which determines the back-off.
    pub recent_failures: u32,
    /// The number of restarts after an exit or a failed health check since the workload has last run for a minute.
    pub crashes: u32,
    /// The last change of the specification while the workload was meant to run.
    pub rollout: Option<Rollout>,
    /// The number of takeovers that no task or drain has requested.
    pub failovers: u64,
    /// The generation of the last recovery. Copies up to this generation no longer prevent a start.
    pub recovered_generation: Generation,
    /// The last copy of each host that has left the workload's history without an operator's decision.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub forks: BTreeMap<HostName, Fork>,
    /// The hosts that were tried since clients could last not reach the primary.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreachable_hosts: Vec<HostName>,
    /// The task in progress.
    pub task: Option<Task>,
    /// The result of the last task.
    pub done: Option<TaskResult>,
    /// Why the workload has stopped, or is being restarted.
    pub note: Option<String>,
}

impl WorkloadState {
    /// Whether a version of Pollux with another format has written the record. Only its name and format are then known.
    #[must_use]
    pub fn has_other_format(&self) -> bool {
        self.format != RECORD_FORMAT
    }

    /// Allocates an unused number for a start, a backup or a task.
    pub fn allocate_number(&mut self) -> OperationNumber {
        self.last_number = self.last_number.next();
        self.last_number
    }

    /// Requests a start without delay. A running primary shuts down first, and the new one waits for a backup.
    pub fn request_start(&mut self) {
        self.request_start_with(if self.phase.is_new() { BackupWait::Unlimited } else { BackupWait::Limited });
    }

    /// Like [`Self::request_start`], with the given wait for a backup.
    pub fn request_start_with(&mut self, wait: BackupWait) {
        self.requested.desired = DesiredState::Running;
        self.requested.is_removal_requested = false;
        self.note = None;
        self.recent_failures = 0;
        self.crashes = 0;
        self.schedule_restart(wait);
    }

    /// Records a start for which a running primary shuts down.
    pub(crate) fn schedule_restart(&mut self, wait: BackupWait) {
        self.phase = Phase::Restarting { number: self.allocate_number(), wait, has_backup: self.phase.has_backup() };
    }

    /// Records a start with a new number, instead of any pending one.
    pub(crate) fn schedule_start(&mut self) {
        self.phase = self.phase.with_start(self.allocate_number());
    }

    /// Requests a shutdown. The workload then stays stopped, regardless of its restart policy.
    pub fn request_stop(&mut self) {
        self.end_rollout(RolloutState::Failed, Some("an operator has stopped it".into()));
        if self.requested.desired == DesiredState::Running {
            self.requested.desired = DesiredState::Stopped;
            self.note = Some("an operator has stopped it".into());
        }
    }

    /// Returns whether a host replaces `saved`, its own copy of this record. A former home would otherwise keep the space
    /// that it has promised to a running workload.
    #[must_use]
    pub fn supersedes(&self, saved: &Self) -> bool {
        if self.requested.changed_ms == saved.requested.changed_ms {
            return self.home != saved.home;
        }
        self.requested.changed_ms > saved.requested.changed_ms
    }

    /// Takes over the operator's requests from `newer`, a host's own copy of a record that the store has rolled back.
    pub fn restore_requests(&mut self, newer: &Self) {
        self.requested = newer.requested.clone();
        self.attached.clone_from(&newer.attached);
        self.note.clone_from(&newer.note);
        self.forks.extend(newer.forks.clone());
        // The copy may be older than the end of its rollout.
        self.rollout = None;
        self.recovered_generation = self.recovered_generation.max(newer.recovered_generation);
    }

    /// Returns whether the workload should run, and has crashed repeatedly without a long run in between.
    #[must_use]
    pub fn is_crash_looping(&self) -> bool {
        self.crashes > 1 && self.requested.desired == DesiredState::Running
    }

    /// Returns how long the guest may take for the current shutdown.
    #[must_use]
    pub fn stop_timeout(&self) -> Duration {
        self.requested.stop_timeout_ms.map_or(self.requirements.stop_timeout, Duration::from_millis)
    }

    /// Returns the assignment of a backup to `host`.
    #[must_use]
    pub fn backup_on(&self, host: &HostName) -> Option<&BackupAssignment> {
        self.backups.iter().find(|backup| backup.host == *host)
    }

    /// Returns the assigned backup that has not protected the workload yet.
    #[must_use]
    pub fn pending_backup(&self) -> Option<&BackupAssignment> {
        self.backups.iter().find(|backup| backup.address.is_none())
    }
}

/// An entry in the cluster's event log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Event {
    pub kind: EventKind,
    /// One sentence for an operator.
    pub text: String,
}

impl Event {
    /// Creates an event.
    #[must_use]
    pub fn new(kind: EventKind, text: String) -> Self {
        Self { kind, text }
    }
}

/// What an [`Event`] reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    Created,
    Started,
    StartFailed,
    /// The workload is started again, after an exit, a failed health check or the loss of all replicas.
    Restarted,
    /// An operator has changed the specification.
    Applied,
    /// The workload has been healthy with that specification.
    ChangeSucceeded,
    /// The workload has failed with that specification.
    ChangeFailed,
    /// The workload continues from the copy of another host, or in a generation that the store had lost.
    Recovered,
    /// A host has renamed its copy of the disks instead of overwriting or deleting it.
    SetAside,
    /// A host has found that the store is older than what the host has written to it.
    StoreRestored,
    /// The store has moved to another location.
    StoreMoved,
    /// A host has written back a record that was forged, deleted or replaced by an older one.
    RecordRepaired,
    /// A second daemon has started with the name of a running one.
    HostCloned,
    /// A failover or a switchover that an earlier version has logged.
    Moved,
    /// A backup has taken over, because the primary or its host has failed.
    FailedOver,
    /// The primary has handed over to a backup, for a switchover, a migration or a drain.
    SwitchedOver,
    /// Clients cannot reach the primary, so it moves.
    Unreachable,
    /// A host was chosen for the backup.
    BackupRequested,
    /// The chosen host did not become the backup.
    BackupFailed,
    BackupLost,
    /// Backups have diverged repeatedly, so the workload now uses a strategy that needs no determinism.
    FellBack,
    /// A workload has changed to `remus` for a computation, or back to its own strategy afterwards.
    StrategyAdapted,
    Protected,
    Unprotected,
    /// The guest has exited on its own.
    Exited,
    Stopped,
    TaskDone,
    TaskFailed,
    /// The workload's observer has found a problem in the guest.
    Finding,
    /// The last of those problems is resolved.
    FindingsCleared,
    /// An observer restarts, stops or pauses the workload because of a finding.
    ActionStarted,
    /// An action for a finding has failed, or the observer's host has not allowed it.
    ActionFailed,
    /// A native workload has reached a limit, such as that of its memory or its descriptors.
    LimitReached,
    HostDown,
    HostUp,
    /// An operator has set the cluster's webhook. It is the first event that a new webhook receives.
    WebhookSet,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(key: &str) -> Host {
        Host { key: key.into(), ..Host::default() }
    }

    #[test]
    fn later_record_of_a_host_prevails_in_either_order() {
        let mut record = Host { key_since_ms: Some(1000), ..host("first") };
        let mut history = alloc::vec![record.clone()];
        for next in [host("rotated"), Host { is_removed: true, ..host("rotated") }, host("reinstalled")] {
            // This host's clock is behind.
            record.replace(next, 500);
            history.push(record.clone());
        }
        for (stored_index, stored) in history.iter().enumerate() {
            for (known_index, known) in history.iter().enumerate() {
                let mut restored = stored.clone();
                restored.restore_revocations(known);
                assert_eq!(restored, history[stored_index.max(known_index)]);
            }
        }
    }

    #[test]
    fn new_key_prevails_if_it_was_written_to_an_empty_store_or_by_an_earlier_build() {
        let mut known = host("first");
        known.replace(host("second"), 1000);
        for key_since_ms in [Some(2000), None] {
            let stored = Host { key_since_ms, ..host("third") };
            let mut restored = stored.clone();
            restored.restore_revocations(&known);
            assert_eq!(restored, stored);
        }
    }
}

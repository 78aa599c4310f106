//! The cluster's records in the shared store: hosts, workloads and events. Every update is a compare-and-swap.
//!
//! Each start, backup process and task of a workload is identified by a *number* from one counter per workload.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use serde::{Deserialize, Serialize};

/// The newest format of a workload's record that this version reads. A host never writes a record of a newer
/// format, because it would drop the fields that it does not know.
pub const RECORD_FORMAT: u32 = 2;

/// A host's name in its cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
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

/// The state that the operator has requested for a workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DesiredState {
    Running,
    #[default]
    Stopped,
    /// The workload and its disks are to be removed.
    Deleted,
}

/// The host that was chosen for the backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupAssignment {
    pub host: HostName,
    /// The number of this attempt to start a backup process. Numbers are never reused.
    pub number: u64,
    /// The backup's address, once it has protected the workload.
    #[serde(default)]
    pub address: Option<String>,
}

/// A one-time operation that an operator has requested.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Task {
    /// Identifies the task in [`TaskResult`].
    pub number: u64,
    pub kind: TaskKind,
}

/// The operation of a [`Task`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
pub enum TaskKind {
    /// The backup becomes the primary, and a new backup is placed.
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
        number: u64,
    },
}

/// The result of the last task.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TaskResult {
    /// The task's number.
    pub task: u64,
    /// The cause, if the task failed.
    #[serde(default)]
    pub failure: Option<String>,
}

/// The parts of a workload's specification that decide its placement.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Requirements {
    /// The memory of each replica.
    pub memory_bytes: u64,
    /// Whether the workload needs a backup.
    pub needs_backup: bool,
    /// Hosts for backups, best first.
    pub preferred_hosts: Vec<HostName>,
}

/// A workload's record: the desired state, and the decisions of the reconcilers.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct WorkloadState {
    /// See [`RECORD_FORMAT`].
    pub format: u32,
    pub name: WorkloadName,
    /// Derived from the specification in the same record, and not stored.
    #[serde(skip)]
    pub requirements: Requirements,
    /// The state that the operator has requested.
    pub desired: DesiredState,
    /// How long the guest may take to shut down, in milliseconds.
    #[serde(default)]
    pub stop_timeout_ms: u64,
    /// Set from an operator's start until the first backup exists. A workload that requires a backup does not run while
    /// this is set.
    #[serde(default)]
    pub awaits_backup: bool,
    /// The host on which the workload was created or last ran. That host has the newest disks.
    pub home: HostName,
    /// Whether the workload had a backup when the record was written.
    #[serde(default)]
    pub is_protected: bool,
    /// The last number used by a removed workload with the same name. Primary elections won by processes with numbers
    /// up to this one are ignored.
    #[serde(default)]
    pub base_number: u64,
    /// The last number that was assigned to a start, a backup or a task.
    #[serde(default)]
    pub last_number: u64,
    /// The number of the pending start, which the host `home` must execute.
    #[serde(default)]
    pub start: Option<u64>,
    /// The host that was chosen for the backup.
    #[serde(default)]
    pub backup: Option<BackupAssignment>,
    /// The task in progress.
    #[serde(default)]
    pub task: Option<Task>,
    /// The result of the last task.
    #[serde(default)]
    pub done: Option<TaskResult>,
    /// Why the workload has stopped.
    #[serde(default)]
    pub note: Option<String>,
}

impl WorkloadState {
    /// Allocates an unused number for a start, a backup or a task.
    pub fn allocate_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

/// An entry in the cluster's event log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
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
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    Created,
    Started,
    StartFailed,
    /// The workload was started again because all its replicas were lost.
    Restarted,
    /// The primary is on another host, after a failover or a switchover.
    Moved,
    /// A host was chosen for the backup.
    BackupRequested,
    /// The chosen host did not become the backup.
    BackupFailed,
    BackupLost,
    Protected,
    Unprotected,
    /// The guest has exited on its own.
    Exited,
    Stopped,
    TaskDone,
    TaskFailed,
    /// `pollux observe watch` has found a problem in the guest.
    Finding,
    FindingsCleared,
    HostDown,
    HostUp,
}

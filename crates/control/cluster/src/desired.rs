//! The records that the cluster keeps: hosts, VMs, and what has happened. Whoever changes one writes it back only if it
//! is still as it was read.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use serde::{Deserialize, Serialize};

/// The newest format of a VM's record that this version reads. A host writes no record of a newer one: what it does not
/// know of would be lost.
pub const FORMAT: u32 = 2;

/// A host's name in its cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct HostName(pub String);

/// A VM's name: the same for the cluster, the arbiter and `pollux status`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct VmName(pub String);

impl fmt::Display for HostName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for VmName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A member of the cluster, as its operator wants it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Host {
    /// Its name.
    pub name: HostName,
    /// Where the other hosts reach its daemon.
    pub address: String,
    /// What it proves itself by.
    #[serde(default)]
    pub key: String,
    /// What fails together with it: no two replicas of a VM are in one rack.
    #[serde(default)]
    pub rack: Option<String>,
    /// Whether everything is to move off it.
    #[serde(default)]
    pub drains: bool,
    /// Whether it serves a switch, at which the other hosts may plug in.
    #[serde(default)]
    pub has_switch: bool,
    /// Whether it is no member any more. The record stays, so that every host hears of it.
    #[serde(default)]
    pub is_removed: bool,
}

/// What an operator wants of a VM as a whole.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DesiredState {
    /// It runs.
    Running,
    /// It does not.
    #[default]
    Stopped,
    /// It is no more, and neither are its disks.
    Deleted,
}

/// Who is to be the backup. A number names one attempt at one process, and is never given again.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Backup {
    /// On which host.
    pub host: HostName,
    /// Which process.
    pub number: u64,
    /// Where that is reached, once it has protected the VM.
    #[serde(default)]
    pub address: Option<String>,
}

/// What is to be done once.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Task {
    /// Its name, for whoever waits for it.
    pub number: u64,
    /// What.
    pub kind: TaskKind,
}

/// See [`Task`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
pub enum TaskKind {
    /// The VM goes on at its backup, and has a new backup afterwards.
    SwitchOver {
        /// Where it runs before.
        from: HostName,
    },
    /// The live side moves.
    MovePrimary {
        /// Where to.
        to: HostName,
    },
    /// The backup moves.
    MoveBackup {
        /// Where to.
        to: HostName,
    },
    /// The live side is killed.
    TestFailover {
        /// Where it runs before.
        from: HostName,
    },
    /// The backup is killed.
    TestBackupLoss {
        /// Which one.
        number: u64,
    },
}

/// How the last task went.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Done {
    /// Which one.
    pub task: u64,
    /// Why it could not be done, if so.
    #[serde(default)]
    pub failure: Option<String>,
}

/// The parts of a workload's specification that decide its placement.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Needs {
    /// The memory of each replica.
    pub memory_bytes: u64,
    /// Whether the workload needs a backup.
    pub backup: bool,
    /// Hosts for backups, best first.
    pub prefer: Vec<HostName>,
}

/// A VM: what is wanted of it, and what has been decided.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Vm {
    /// See [`FORMAT`].
    pub format: u32,
    /// Its name.
    pub name: VmName,
    /// What the specification in the same record demands. It is derived from that, and not stored.
    #[serde(skip)]
    pub needs: Needs,
    /// Whether it is to run.
    pub wanted: DesiredState,
    /// How many milliseconds its guest may take to shut down.
    #[serde(default)]
    pub stop_timeout_ms: u64,
    /// An operator has started it, and it has not had a backup since. If it needs one, its guest does not run until then.
    #[serde(default)]
    pub awaits_backup: bool,
    /// Where it was made, or ran last: there its newest disks are.
    pub home: HostName,
    /// Whether it has a backup, as of the last that was seen.
    #[serde(default)]
    pub is_protected: bool,
    /// The newest number of an earlier VM of this name, which was deleted: what the arbiter says of that one says nothing of
    /// this.
    #[serde(default)]
    pub born: u64,
    /// The newest number that was given to a start, a backup or a task.
    #[serde(default)]
    pub last_number: u64,
    /// The start that is to be carried out at home.
    #[serde(default)]
    pub start: Option<u64>,
    /// Who is to back it up.
    #[serde(default)]
    pub backup: Option<Backup>,
    /// What is to be done once.
    #[serde(default)]
    pub task: Option<Task>,
    /// How the last task went.
    #[serde(default)]
    pub done: Option<Done>,
    /// Why it stopped, if nobody asked for it.
    #[serde(default)]
    pub note: Option<String>,
}

impl Vm {
    /// A number that nothing has had.
    pub fn take_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

/// Something that has happened to a workload or a host.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Event {
    pub kind: EventKind,
    /// One sentence for an operator.
    pub text: String,
}

impl Event {
    /// An event of `kind`.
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
    /// An observer has found a problem in the guest.
    Finding,
    FindingsCleared,
    HostDown,
    HostUp,
}

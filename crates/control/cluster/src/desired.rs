//! The records that the cluster keeps: hosts, VMs, and what has happened. Whoever changes one writes it back only if it
//! is still as it was read.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use serde::{Deserialize, Serialize};

/// The newest format of a VM's record that this version reads. A host writes no record of a newer one: what it does not
/// know of would be lost.
pub const FORMAT: u32 = 1;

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
pub enum Wanted {
    /// It runs.
    Running,
    /// It does not.
    #[default]
    Stopped,
    /// It is no more, and neither are its disks.
    Deleted,
}

/// Whether a VM is to have a backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Protection {
    /// Always.
    #[default]
    On,
    /// Not until somebody says so again.
    Paused,
    /// Never.
    Off,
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

/// A VM: what is wanted of it, and what has been decided.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Vm {
    /// See [`FORMAT`].
    pub format: u32,
    /// Its name.
    pub name: VmName,
    /// Its RAM, which each replica needs.
    pub memory_bytes: u64,
    /// Its machine, for whoever starts it.
    pub description: String,
    /// Whether it is to run.
    pub wanted: Wanted,
    /// How many seconds its guest may take to shut down, if that was said.
    #[serde(default)]
    pub stop_within_s: Option<u64>,
    /// Whether it is to have a backup.
    #[serde(default)]
    pub protection: Protection,
    /// Where its replicas are best, the best first.
    #[serde(default)]
    pub prefer: Vec<HostName>,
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

/// Something that has happened to a VM.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Event {
    /// One word for programs.
    pub what: String,
    /// One sentence for people.
    pub text: String,
}

impl Event {
    /// A word and its sentence.
    #[must_use]
    pub fn new(what: &str, text: String) -> Self {
        Self { what: what.into(), text }
    }
}

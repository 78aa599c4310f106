//! What a host says of itself, again and again. A host that is alive changes its report; nobody's clock is compared with
//! anybody else's.

use crate::desired::{HostName, VmName};
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The versions of what replicas say to each other that somebody understands.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VersionRange {
    /// The oldest.
    pub oldest: u32,
    /// The newest.
    pub newest: u32,
}

/// What this version understands: machines of its own revision (`pollux_types::REVISION`), for two replicas of different ones
/// would part.
pub const SPEAKS: VersionRange = VersionRange { oldest: 5, newest: 5 };

impl VersionRange {
    /// Whether there is a version that both understand.
    #[must_use]
    pub fn meets(self, other: Self) -> bool {
        self.oldest <= other.newest && other.oldest <= self.newest
    }
}

/// A host's report.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// Whose.
    pub host: HostName,
    /// Another one each time: a report that does not change is of a host that is gone.
    pub beat: u64,
    /// The host's boot, which ends every process of it.
    pub boot: String,
    /// What it runs.
    pub software: String,
    /// What its replicas understand.
    pub speaks: VersionRange,
    /// Memory for VMs.
    pub memory_bytes: u64,
    /// Processors.
    pub cpus: u32,
    /// What it knows of VMs, one entry each: a host has at most one process of a VM.
    pub replicas: Vec<Replica>,
}

/// One VM on one host.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Replica {
    /// The VM.
    pub vm: VmName,
    /// The newest number that was started here.
    pub number: u64,
    /// What has become of it.
    pub place: ReplicaState,
    /// Where it waits, or waited, for its live side.
    #[serde(default)]
    pub address: Option<String>,
    /// Attempts of this live side to get a backup that came to nothing, the newest of each host.
    #[serde(default)]
    pub setbacks: Vec<FailedAttempt>,
}

/// What a process of a VM is.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "kebab-case")]
pub enum ReplicaState {
    /// Not there: never started, or ended. Its disks may be.
    #[default]
    Absent,
    /// Ended with a failure.
    Failed {
        /// The last of what it said.
        why: String,
    },
    /// Started; it has not said anything yet.
    Starting,
    /// A backup that waits for its live side.
    Waiting,
    /// Being cloned into.
    Joining,
    /// Able to take over.
    Backup {
        /// The generation that it backs up.
        generation: u64,
    },
    /// About to take over, or to go on alone: it asks the arbiter, or does what is left of the log.
    Taking {
        /// The generation that it comes from.
        generation: u64,
    },
    /// The VM runs here.
    Live {
        /// In this generation.
        generation: u64,
        /// Where the backup is that could take over, if there is one.
        backup: Option<String>,
        /// How far a clone to a new backup is.
        clone: Option<Progress>,
        /// Why the last one came to nothing.
        #[serde(default)]
        failure: Option<String>,
    },
    /// There, and not answering.
    Silent,
}

/// How far a clone is.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Progress {
    /// The step that it is at.
    pub stage: String,
    /// What has been sent of the machine and its disks.
    pub sent_mib: u64,
    /// Seconds until all that is known of is sent, about.
    #[serde(default)]
    pub left_s: Option<u64>,
}

/// An attempt to get a backup that came to nothing.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct FailedAttempt {
    /// On which host.
    pub host: HostName,
    /// Why.
    pub why: String,
}

impl ReplicaState {
    /// Whether there is a process.
    #[must_use]
    pub fn is_running(&self) -> bool {
        !matches!(self, Self::Absent | Self::Failed { .. })
    }

    /// Whether this process may be live without a word to anybody but the arbiter.
    #[must_use]
    pub fn may_go_live(&self) -> bool {
        matches!(self, Self::Backup { .. } | Self::Taking { .. } | Self::Live { .. } | Self::Silent)
    }
}

impl Report {
    /// What this host knows of a VM.
    #[must_use]
    pub fn replica(&self, vm: &VmName) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.vm == *vm)
    }
}

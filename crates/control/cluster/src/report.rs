//! The report that each host writes to the shared store periodically. A host is alive while its report changes, so
//! clocks are never compared between hosts.
//!
//! A *clone* is the initial sync of a new backup. A *generation* is the workload's failover number.

use crate::desired::{HostName, WorkloadName};
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// An inclusive range of versions of the replication protocol and the machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VersionRange {
    pub oldest: u32,
    pub newest: u32,
}

/// The versions that this build supports: only `pollux_types::MACHINE_REVISION`, because replicas of
/// different revisions would diverge.
pub const SUPPORTED_VERSIONS: VersionRange = VersionRange { oldest: 5, newest: 5 };

impl VersionRange {
    /// Returns whether the ranges have a version in common.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.oldest <= other.newest && other.oldest <= self.newest
    }
}

/// A host's report.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct HostReport {
    pub host: HostName,
    /// Changes with every report. The values need not increase.
    pub heartbeat: u64,
    /// The host's boot ID.
    pub boot: String,
    /// The host's version of Pollux.
    pub software: String,
    /// The versions that the host's replicas support.
    pub versions: VersionRange,
    /// The memory that is available for workloads.
    pub memory_bytes: u64,
    /// The number of CPUs.
    pub cpus: u32,
    /// One entry per workload that has files on the host. A host runs at most one process per workload.
    pub replicas: Vec<ReplicaReport>,
}

/// The state of one workload on one host.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct ReplicaReport {
    pub vm: WorkloadName,
    /// The sequence number of the workload's last process that was started on this host.
    pub number: u64,
    /// The state of that process.
    pub state: ReplicaState,
    /// The address on which that process listens, or listened, for the primary.
    #[serde(default)]
    pub address: Option<String>,
    /// This primary's recent failed attempts to start a backup, at most one per host.
    #[serde(default)]
    pub failures: Vec<FailedAttempt>,
}

/// The state of a replica's process.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "kebab-case")]
pub enum ReplicaState {
    /// Never started, or exited. The disks may exist.
    #[default]
    Absent,
    /// Exited with an error.
    Failed {
        /// The end of the process's error output.
        cause: String,
    },
    /// Started, but not yet responding.
    Starting,
    /// A backup that waits for the primary to connect.
    Waiting,
    /// A backup that receives a clone.
    Joining,
    /// A backup that can take over.
    Backup {
        /// The primary's generation.
        generation: u64,
    },
    /// Has lost its peer, and is trying to become primary for the next generation or replaying the rest of the log.
    TakingOver {
        /// The generation before the takeover.
        generation: u64,
    },
    /// The primary.
    Primary {
        /// The current generation.
        generation: u64,
        /// The address of the backup that can take over, if there is one.
        backup: Option<String>,
        /// The progress of a clone to a new backup.
        clone: Option<CloneProgress>,
        /// Why the last clone failed.
        #[serde(default)]
        failure: Option<String>,
    },
    /// The process exists, but does not respond.
    Unresponsive,
}

/// The progress of a clone.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct CloneProgress {
    /// The name of the current stage.
    pub stage: String,
    /// Memory and disk data sent so far.
    pub sent_mib: u64,
    /// The estimated remaining time in seconds.
    #[serde(default)]
    pub left_s: Option<u64>,
}

/// A failed attempt to start a backup.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct FailedAttempt {
    pub host: HostName,
    pub cause: String,
}

impl ReplicaState {
    /// Returns whether a process exists.
    #[must_use]
    pub fn has_process(&self) -> bool {
        !matches!(self, Self::Absent | Self::Failed { .. })
    }

    /// Returns whether this process could become the primary without any help from a daemon.
    #[must_use]
    pub fn may_become_primary(&self) -> bool {
        matches!(self, Self::Backup { .. } | Self::TakingOver { .. } | Self::Primary { .. } | Self::Unresponsive)
    }
}

impl HostReport {
    /// Returns this host's entry for `vm`.
    #[must_use]
    pub fn replica(&self, workload: &WorkloadName) -> Option<&ReplicaReport> {
        self.replicas.iter().find(|replica| replica.vm == *workload)
    }
}

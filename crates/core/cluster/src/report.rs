//! The report that each host keeps in the shared store. A host writes it only when it changes, and the last report of
//! a host that is down stays readable.
//!
//! In a *join*, a new backup gets a copy of the running workload. A *generation* is the workload's failover number.

use crate::desired::{HostName, WorkloadName};
use crate::fitness::HostEvidence;
use crate::lineage::DiskVersion;
use crate::numbers::{OperationNumber, RecordId};
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::{CpuFeatures, Generation};
use serde::{Deserialize, Serialize};

/// An inclusive range of versions of the replication protocol and the machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VersionRange {
    pub oldest: u32,
    pub newest: u32,
}

/// The versions that this build supports: only `pollux_types::MACHINE_REVISION`, because replicas of
/// different revisions would diverge.
pub const SUPPORTED_VERSIONS: VersionRange = VersionRange { oldest: 6, newest: 6 };

impl VersionRange {
    /// Returns whether the ranges have a version in common.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.oldest <= other.newest && other.oldest <= self.newest
    }
}

/// A host's report.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostReport {
    /// Increases with every report. The host also keeps it locally, and so recognises a store that was restored.
    pub sequence: u64,
    /// The last sequence number that the host is known to have kept. With a lower one, the host itself was restored.
    pub saved_sequence: u64,
    /// The sequence number of the running daemon's first report. Two daemons with one name differ in it.
    pub first_sequence: u64,
    /// When the host has found that the store was restored, in milliseconds since 1970. It is reset once
    /// [`crate::Reconciler::have_all_hosts_reported`].
    pub restore_found_ms: Option<u64>,
    /// The host's version of Pollux.
    pub software: String,
    /// Where the host serves the HTTP API on TCP.
    pub api_url: Option<String>,
    /// The versions that the host's replicas support.
    pub versions: VersionRange,
    /// The digest of the runner with which the host starts native workloads.
    pub current_runner: Option<String>,
    /// The digests of all runners that it may execute.
    pub runners: Vec<String>,
    /// The memory that is available for workloads.
    pub memory_bytes: u64,
    /// The number of CPUs.
    pub cpus: u32,
    /// What its CPU offers to native workloads. `None` if it is not an x86-64 CPU.
    pub cpu: Option<CpuFeatures>,
    /// The distinct CPUs of the native workloads whose primaries it runs.
    pub guest_cpus: Vec<CpuFeatures>,
    /// The address of its gateway on the cluster network.
    pub gateway: Option<core::net::Ipv4Addr>,
    /// The only address on which it publishes ports, if it does not use all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub publish_address: Option<core::net::IpAddr>,
    /// Whether the host could run a VM on KVM when its daemon started.
    pub has_kvm: bool,
    /// Whether the file system of the state directory is almost full.
    pub is_disk_full: bool,
    /// For the hosts that receive no heartbeats from it.
    pub evidence: HostEvidence,
    /// Whether the host is about to go down. Until it reports again after its start, it counts as drained.
    pub is_leaving: bool,
    /// Whether the host is stopping its replicas, and starts no others.
    pub is_shutting_down: bool,
    /// Another host has set this in a forced move of the store, after an operator has confirmed that this one is off. The
    /// host's next report ends it.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub is_confirmed_off: bool,
    /// The addresses of the host's interfaces, which workloads may not reach.
    pub addresses: Vec<core::net::IpAddr>,
    /// The networks that are the host's through a local route, each an address and the length of its prefix.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub local_networks: Vec<(core::net::IpAddr, u8)>,
    /// The free space of the state directory that is not promised to a disk, rounded down.
    pub unpromised_bytes: u64,
    /// The problems of the host's network attachment and of its space.
    pub faults: Vec<HostFault>,
    /// One entry per workload that has files on the host. A host runs at most one process per workload.
    pub replicas: BTreeMap<WorkloadName, ReplicaReport>,
    /// The newest copies that the host has set aside.
    pub set_aside: Vec<SetAsideCopy>,
}

/// A problem of a host that an operator must fix.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HostFault {
    /// The affected workload, if the problem is specific to one.
    pub workload: Option<WorkloadName>,
    pub cause: String,
    pub hint: String,
    /// The gateway cannot bind a port of the workload, so that port may belong to a service of the host.
    #[serde(default)]
    pub is_port_unpublished: bool,
    /// The host of a replica to which the gateway has no route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreachable_host: Option<HostName>,
}

impl HostFault {
    #[must_use]
    pub fn new(workload: Option<WorkloadName>, cause: String, hint: String) -> Self {
        Self { workload, cause, hint, is_port_unpublished: false, unreachable_host: None }
    }
}

/// The state of one workload on one host.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaReport {
    /// The ID of the record that the host's directory belongs to, by which a later workload with the same name ignores
    /// the last report of a host that is down.
    pub record_id: Option<RecordId>,
    /// The sequence number of the workload's last process that was started on this host.
    pub number: OperationNumber,
    /// The state of that process.
    pub state: ReplicaState,
    /// The address on which that process listens, or listened, for the primary.
    pub address: Option<String>,
    /// The digest of its runner, if it runs a native workload.
    pub runner: Option<String>,
    /// For the primary of a native workload, the index of its CPU in [`HostReport::guest_cpus`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guest_cpu: Option<usize>,
    /// How that process has exited, if it ran the workload to its end.
    pub exit: Option<Exit>,
    /// The replicated disks, if all of them exist.
    pub copy: Option<DiskCopy>,
    /// Whether the host lacks a file that a start with the current specification needs.
    pub lacks_boot_files: bool,
    /// Whether the host is copying those files from another host, and has not failed to.
    pub is_fetching: bool,
    /// Whether the primary executes nothing until its first backup has joined.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub awaits_backup: bool,
    pub faults: Vec<ReplicaFault>,
    /// The space that the host has promised to the workload's disks, including what they have taken.
    #[serde(default)]
    pub promised_bytes: u64,
    /// The error of a [`ReplicaFault::StoreUnusable`].
    pub store_error: Option<String>,
    /// The first file of a [`ReplicaFault::DiskDamaged`].
    pub damaged_file: Option<String>,
    /// The result of the health check, on the primary's host.
    pub health: Option<Health>,
    /// `None` unless the workload has a `[watch]`, and this host a replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observer: Option<crate::ObserverReport>,
    /// This primary's recent failed attempts to start a backup, at most one per host.
    pub failures: Vec<FailedAttempt>,
}

/// The end of a run, as its last primary has recorded it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Exit {
    /// The guest's exit status, or 128 plus the number of the signal that has killed it.
    pub status: u8,
    pub reason: ExitReason,
    /// Milliseconds since 1970.
    pub at_ms: u64,
    /// The size of the saved output.
    pub log_bytes: u64,
}

/// What has made a guest exit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ExitReason {
    /// It has exited on its own.
    #[default]
    Guest,
    /// Its primary has received a request or a signal to stop it.
    Requested,
    /// Its host was shutting down, and no backup could take over.
    HostShutdown,
}

/// One host's copy of a workload's replicated disks, according to their labels and their content.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct DiskCopy {
    /// The generation in which the disks were last written; 0 before the first start.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub generation: Generation,
    /// Whether the primary of that generation wrote them. A backup's disks may lack the last writes.
    pub is_from_primary: bool,
    /// Whether a join into the disks was interrupted, which leaves them inconsistent.
    pub is_incomplete: bool,
    /// Whether the store was restored after the disks were written, so that it may not know their generation.
    pub predates_restore: bool,
    /// Whether the metadata of a volume is damaged, so that no workload can start from it.
    pub is_damaged: bool,
    /// Whether a join has refused to overwrite the disks, because its source lacks something that they have.
    pub must_be_kept: bool,
    /// What each disk holds.
    pub versions: Vec<DiskVersion>,
    /// The time of the last write by the host's clock, in milliseconds since 1970. `None` while a process runs.
    pub written_ms: Option<u64>,
}

/// Disks that a host has moved to a directory of their own, where Pollux never changes them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetAsideCopy {
    pub workload: WorkloadName,
    pub directory: String,
    pub copy: DiskCopy,
}

/// A reason why a running replica does not serve, or could not take over. The text is a phrase about the replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub enum ReplicaFault {
    /// A network interface does not reach the clients.
    #[error("has no network")]
    NetworkDown,
    /// The hook that routes the floating address to this primary has failed.
    #[error("has a failing address hook")]
    HookFailed,
    /// No neighbor confirms the announcements of the floating address.
    #[error("has an unreachable address")]
    AddressUnreachable,
    /// A disk request is older than the disk timeout.
    #[error("has a disk that does not respond")]
    DiskHung,
    /// A disk image was deleted or truncated under the process.
    #[error("has lost a disk image")]
    DiskMissing,
    /// A volume has damaged data that no other replica could supply.
    #[error("has a damaged volume")]
    DiskDamaged,
    /// The replica could not write a claim to the store now.
    #[error("cannot write to the store")]
    StoreUnusable,
    /// An operator has paused the guest.
    #[error("is paused")]
    Paused,
    /// The machine makes no progress although it is not idle.
    #[error("makes no progress")]
    Stalled,
    /// The store lacks the claim of this replica's generation, and so decides no failover.
    #[error("has no claim in the store")]
    ClaimMissing,
    /// The store has just started, and the replica claims only when that cannot have forgotten a takeover.
    #[error("waits for a store that has just started")]
    ClaimDeferred,
    /// The store has granted a later generation to another process.
    #[error("has been replaced")]
    ClaimSuperseded,
}

/// The result of a workload's health check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Health {
    /// No check has ended yet.
    Starting,
    /// No check has succeeded yet, and the last one has failed with this cause. That does not cause a restart yet.
    NotReady(String),
    Healthy,
    /// Too many consecutive checks have failed; the last one for this reason.
    Unhealthy(String),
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
    /// A backup whose join is in progress.
    Joining,
    /// A backup that can take over.
    Backup {
        /// The primary's generation.
        generation: Generation,
    },
    /// Has lost its peer, and is trying to become primary for the next generation or replaying the rest of the log.
    TakingOver {
        /// The generation before the takeover.
        generation: Generation,
    },
    /// The primary.
    Primary {
        /// The current generation.
        generation: Generation,
        /// The addresses of the backups that can take over.
        backups: Vec<String>,
        /// Those of them that do not keep up.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        slow_backups: Vec<SlowBackup>,
        /// The progress of a new backup's join.
        join: Option<JoinProgress>,
        /// Why the last join failed.
        #[serde(default)]
        failure: Option<String>,
    },
    /// The process exists, but does not respond.
    Unresponsive,
}

/// A backup that does not keep up with its primary.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SlowBackup {
    pub address: String,
    pub pace: BackupPace,
}

/// How a backup fails to keep up.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BackupPace {
    /// A takeover would be in time, but only because the guest's disk requests are persistently delayed.
    Limiting,
    /// A takeover would replay for longer than the bound.
    Behind,
}

/// The progress of a join.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct JoinProgress {
    /// The name of the current stage.
    pub stage: String,
    /// Memory and disk data sent so far.
    pub sent_mib: u64,
    /// The estimated remaining time in seconds.
    #[serde(default)]
    pub left_s: Option<u64>,
    /// Why and how far the workload is slowed down so that the join ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slowdown: Option<String>,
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

fn limit_text(text: &mut String, max_bytes: usize) {
    if text.len() > max_bytes {
        text.truncate(text.floor_char_boundary(max_bytes));
        text.push_str("...");
    }
    // JSON needs six bytes for one of these, and a terminal may obey it.
    *text = text.replace(|character: char| character.is_control() && character != '\n', "?");
}

impl ReplicaReport {
    /// Cuts the causes and file names, which may come from the guest, after `max_bytes` each.
    pub fn limit_texts(&mut self, max_bytes: usize) {
        let mut texts = Vec::new();
        match &mut self.state {
            ReplicaState::Failed { cause } => texts.push(cause),
            ReplicaState::Primary { failure, .. } => texts.extend(failure),
            _ => {}
        }
        if let Some(Health::NotReady(cause) | Health::Unhealthy(cause)) = &mut self.health {
            texts.push(cause);
        }
        texts.extend(self.observer.as_mut().and_then(|observer| observer.warning.as_mut()));
        texts.extend(&mut self.store_error);
        texts.extend(&mut self.damaged_file);
        texts.extend(self.failures.iter_mut().map(|failure| &mut failure.cause));
        for text in texts {
            limit_text(text, max_bytes);
        }
    }

    /// Returns the newest generation that this host is known to have taken part in.
    #[must_use]
    pub fn generation(&self) -> Generation {
        let labeled = self.copy.as_ref().map_or(Generation(0), |copy| copy.generation);
        match self.state {
            ReplicaState::Backup { generation }
            | ReplicaState::TakingOver { generation }
            | ReplicaState::Primary { generation, .. } => generation.max(labeled),
            _ => labeled,
        }
    }

    /// Returns whether this is a primary, or a replica that is taking over, whose generation the store does not list
    /// as the current one.
    #[must_use]
    pub fn lacks_claim(&self) -> bool {
        self.faults.iter().any(|fault| matches!(fault, ReplicaFault::ClaimMissing | ReplicaFault::ClaimSuperseded))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::{format, vec};

    fn reports(text: &str) -> [ReplicaReport; 2] {
        let failed = ReplicaReport {
            state: ReplicaState::Failed { cause: text.into() },
            health: Some(Health::Unhealthy(text.into())),
            store_error: Some(text.into()),
            damaged_file: Some(text.into()),
            failures: vec![FailedAttempt { cause: text.into(), ..FailedAttempt::default() }],
            ..ReplicaReport::default()
        };
        let primary = ReplicaReport {
            state: ReplicaState::Primary {
                generation: Generation(1),
                backups: Vec::new(),
                slow_backups: Vec::new(),
                join: None,
                failure: Some(text.into()),
            },
            health: Some(Health::NotReady(text.into())),
            ..ReplicaReport::default()
        };
        [failed, primary]
    }

    #[test]
    fn guest_cannot_make_a_report_large() {
        let mut limited = reports(&format!("\x1b\n{}", "€".repeat(10_000)));
        for report in &mut limited {
            report.limit_texts(1024);
        }
        assert_eq!(limited, reports(&format!("?\n{}...", "€".repeat(340))));
    }
}

//! Chooses the host for a backup.
//!
//! The two replicas never share a host or a rack. Every host that is rejected has a [`RejectReason`].

use crate::desired::{Host, HostName, WorkloadState};
use crate::report::{HostReport, VersionRange};
use crate::view::ClusterView;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

/// The limit of replicas per CPU. An idle workload uses almost no CPU time, and a busy one uses a whole CPU.
pub const MAX_REPLICAS_PER_CPU: u32 = 8;

/// Why a host is not eligible for a backup.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RejectReason {
    #[error("the primary is there")]
    HostOfPrimary,
    #[error("it is in rack {0}, like the primary")]
    SameRack(String),
    /// The host's daemon has sent no recent heartbeat.
    #[error("it is down: its daemon sends no heartbeats")]
    Down,
    /// The host is not a member, or has never reported.
    #[error("there is no such host in this cluster")]
    Unknown,
    #[error("it is being drained (see `pollux cluster drain {0} --undo`)")]
    Draining(HostName),
    /// The host's Pollux version is incompatible with that of the primary's host.
    #[error("it runs {software}, which is too {age} for the primary's host: {hint}")]
    IncompatibleVersion {
        /// The host's version of Pollux.
        software: String,
        /// `old` or `new`.
        age: &'static str,
        /// Which host to upgrade.
        hint: &'static str,
    },
    #[error("it has {free_mib} MiB of free memory, and the workload needs {needed_mib} MiB")]
    InsufficientMemory { free_mib: u64, needed_mib: u64 },
    #[error("it already has {replicas} replicas on {cpus} CPUs")]
    TooManyReplicas { replicas: u32, cpus: u32 },
    /// A recent attempt to start a backup there has failed.
    #[error("a backup there has just failed, and will be retried: {0}")]
    Failed(String),
}

/// Checks whether `host` may run the backup of `workload`, whose primary is on `primary_host`. The host's last
/// heartbeat must be younger than `max_age`.
pub fn check_eligible(
    view: &ClusterView,
    workload: &WorkloadState,
    primary_host: &HostName,
    host: &HostName,
    max_age: Duration,
) -> Result<(), RejectReason> {
    if host == primary_host {
        return Err(RejectReason::HostOfPrimary);
    }
    let Some(member) = view.hosts.get(host) else { return Err(RejectReason::Unknown) };
    let rack = |member: &Host| member.rack.clone();
    if let Some(shared_rack) =
        rack(member).filter(|own| view.hosts.get(primary_host).and_then(rack).as_ref() == Some(own))
    {
        return Err(RejectReason::SameRack(shared_rack));
    }
    if member.draining {
        return Err(RejectReason::Draining(host.clone()));
    }
    let is_recent = view.is_alive(host) && view.heartbeat_age.get(host).is_some_and(|age| *age < max_age);
    let Some(report) = view.reports.get(host).filter(|_| is_recent) else { return Err(RejectReason::Down) };
    let versions = view.reports.get(primary_host).map_or(report.versions, |report| report.versions);
    if let Some(reason) = version_mismatch(report, versions) {
        return Err(reason);
    }
    let free = free_memory_bytes(view, host, workload);
    if free < workload.requirements.memory_bytes {
        return Err(RejectReason::InsufficientMemory {
            free_mib: free >> 20,
            needed_mib: workload.requirements.memory_bytes >> 20,
        });
    }
    let replicas = other_workloads(view, host, workload).count() as u32;
    if replicas >= report.cpus.saturating_mul(MAX_REPLICAS_PER_CPU) {
        return Err(RejectReason::TooManyReplicas { replicas, cpus: report.cpus });
    }
    let failures = view.replica(primary_host, &workload.name).map(|primary| &primary.failures);
    match failures.into_iter().flatten().find(|failure| failure.host == *host) {
        Some(failure) => Err(RejectReason::Failed(failure.cause.clone())),
        None => Ok(()),
    }
}

fn version_mismatch(report: &HostReport, primary_versions: VersionRange) -> Option<RejectReason> {
    let (age, hint) = match report.versions {
        own if own.overlaps(primary_versions) => return None,
        own if own.newest < primary_versions.oldest => ("old", "upgrade it"),
        _ => ("new", "upgrade the primary's host"),
    };
    Some(RejectReason::IncompatibleVersion { software: report.software.to_string(), age, hint })
}

/// Returns the other workloads that have, or are about to have, a replica on `host`.
fn other_workloads<'a>(
    view: &'a ClusterView,
    host: &'a HostName,
    workload: &'a WorkloadState,
) -> impl Iterator<Item = &'a WorkloadState> {
    view.workloads.values().filter(move |other| {
        let is_assigned = other.backup.as_ref().is_some_and(|backup| backup.host == *host);
        let is_starting = other.start.is_some() && other.home == *host;
        let has_process = || view.replica(host, &other.name).is_some_and(|replica| replica.state.has_process());
        other.name != workload.name && (is_assigned || is_starting || has_process())
    })
}

/// Returns the memory on `host` that other workloads have not reserved.
#[must_use]
pub fn free_memory_bytes(view: &ClusterView, host: &HostName, workload: &WorkloadState) -> u64 {
    let reserved_bytes = other_workloads(view, host, workload).map(|other| other.requirements.memory_bytes).sum();
    view.reports.get(host).map_or(0, |report| report.memory_bytes.saturating_sub(reserved_bytes))
}

/// Returns the best host for the backup of `workload`, or the reason why each host was rejected. Preferred hosts come
/// first, then hosts that already have the disks, then the least loaded.
pub fn choose_host(
    view: &ClusterView,
    workload: &WorkloadState,
    primary_host: &HostName,
    max_age: Duration,
) -> Result<HostName, Vec<(HostName, RejectReason)>> {
    let mut reasons = Vec::new();
    let mut eligible = Vec::new();
    for host in view.hosts.keys() {
        match check_eligible(view, workload, primary_host, host, max_age) {
            Ok(()) => eligible.push(host),
            Err(reason) => reasons.push((host.clone(), reason)),
        }
    }
    let rank = |host: &&&HostName| {
        let preferred =
            workload.requirements.preferred_hosts.iter().position(|other| other == **host).unwrap_or(usize::MAX);
        let lacks_disks = view.replica(host, &workload.name).is_none();
        (
            preferred,
            lacks_disks,
            other_workloads(view, host, workload).count(),
            Reverse(free_memory_bytes(view, host, workload)),
        )
    };
    eligible.iter().min_by_key(rank).map(|host| (*host).clone()).ok_or(reasons)
}

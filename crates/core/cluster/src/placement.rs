//! Chooses the host for a backup, and the host to which a primary moves so that primaries are spread evenly.
//!
//! The replicas of a workload never share a host. They share a rack only while one of them replaces the other. Every host
//! that is rejected has a [`RejectReason`].

use crate::desired::{HostName, WorkloadName, WorkloadState};
use crate::fitness::{Defect, Fitness};
use crate::numbers::OperationNumber;
use crate::report::{HostReport, VersionRange};
use crate::view::ClusterView;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::cmp::Reverse;

/// The limit of replicas per CPU. An idle workload uses almost no CPU time, and a busy one uses a whole CPU.
pub const MAX_REPLICAS_PER_CPU: u32 = 64;
/// The limit of workloads and their disks on a host, whether they run or not. Each takes about 500 bytes of the host's
/// report, which must fit into one value of the store.
pub const MAX_REPORT_ENTRIES: usize = 400;
/// How many joins a host sends at a time, and how many it is chosen for. Further joins wait.
pub const MAX_JOINS_PER_HOST: u64 = 3;
/// How many of the equally suitable hosts are compared by load. If all were, every primary that loses its backup would
/// choose the same host (Mitzenmacher, *The Power of Two Choices in Randomized Load Balancing*, 2001).
const SAMPLE_SIZE: usize = 3;

/// Why a host is not eligible for a backup.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RejectReason {
    #[error("the primary is there")]
    HostOfPrimary,
    #[error("it has a backup already")]
    HostOfBackup,
    #[error("it is in rack {0}, like another replica")]
    SameRack(String),
    #[error("it is shutting down")]
    ShuttingDown,
    #[error("{0}")]
    Unfit(Defect),
    #[error("its daemon cannot use KVM (see `pollux doctor` there)")]
    NoKvm,
    #[error("its CPU lacks features that the workload uses: {0}")]
    MissingCpuFeatures(String),
    /// The host has not reported the exit of an earlier replica, so it may have failed.
    #[error("its earlier replica has not exited")]
    HasProcess,
    #[error("it is receiving {MAX_JOINS_PER_HOST} other joins")]
    Busy,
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
    /// The host may not execute the runner with this digest, which the primary uses.
    #[error("it lacks the workload's runner {0:.12}")]
    MissingRunner(String),
    #[error("it has {free_mib} MiB of free memory, and the workload needs {needed_mib} MiB")]
    InsufficientMemory { free_mib: u64, needed_mib: u64 },
    #[error("it already has {replicas} replicas on {cpus} CPUs")]
    TooManyReplicas { replicas: u64, cpus: u32 },
    #[error("it would have more than {MAX_REPORT_ENTRIES} workloads and volumes")]
    TooManyEntries,
    /// A recent attempt to start a backup there has failed.
    #[error("a backup there has just failed, and will be retried: {0}")]
    Failed(String),
}

/// The replicas of a workload that matter for the choice of a new backup.
#[derive(Clone, Copy, Debug)]
pub struct Replicas<'a> {
    pub primary_host: &'a HostName,
    /// The host of the backup that the new one would replace.
    pub replaced: Option<&'a HostName>,
}

/// Checks whether `host` may run a new backup of `workload`.
///
/// Fails with the first [`RejectReason`] that applies.
pub fn check_eligible(
    view: &ClusterView,
    workload: &WorkloadState,
    Replicas { primary_host, replaced }: Replicas<'_>,
    host: &HostName,
) -> Result<(), RejectReason> {
    let require = |condition: bool, reason| if condition { Ok(()) } else { Err(reason) };
    require(host != primary_host, RejectReason::HostOfPrimary)?;
    let member = view.hosts.get(host).ok_or(RejectReason::Unknown)?;
    require(workload.backup_on(host).is_none(), RejectReason::HostOfBackup)?;
    let remaining = workload.backups.iter().map(|backup| &backup.host).filter(|other| Some(*other) != replaced);
    let mut racks = remaining.chain([primary_host]).filter_map(|other| view.hosts.get(other)?.rack.as_ref());
    if let Some(rack) = racks.find(|rack| member.rack.as_ref() == Some(rack)) {
        return Err(RejectReason::SameRack(rack.clone()));
    }
    require(!member.draining, RejectReason::Draining(host.clone()))?;
    match view.judge(host, &workload.name).defect() {
        Some(Defect::Silent) => return Err(RejectReason::Down),
        // These concern an earlier replica, and not a new one.
        None | Some(Defect::Replica(_) | Defect::Behind) => {}
        Some(defect) => return Err(RejectReason::Unfit(defect)),
    }
    let report = view.reports.get(host).ok_or(RejectReason::Down)?;
    require(!report.is_leaving && !report.is_shutting_down, RejectReason::ShuttingDown)?;
    require(report.has_kvm || !workload.requirements.needs_kvm, RejectReason::NoKvm)?;
    let versions = view.reports.get(primary_host).map_or(report.versions, |report| report.versions);
    if let Some(reason) = version_mismatch(report, versions) {
        return Err(reason);
    }
    let missing = view.missing_cpu_features(&workload.name, host);
    require(missing.is_empty(), RejectReason::MissingCpuFeatures(missing.join(", ")))?;
    let runner = view.replica(primary_host, &workload.name).and_then(|primary| primary.runner.as_ref());
    if let Some(runner) = runner.filter(|runner| !report.runners.contains(runner)) {
        return Err(RejectReason::MissingRunner(runner.clone()));
    }
    let failures = view.replica(primary_host, &workload.name).map(|primary| &primary.failures);
    if let Some(failure) = failures.into_iter().flatten().find(|failure| failure.host == *host) {
        return Err(RejectReason::Failed(failure.cause.clone()));
    }
    let has_process = report.replicas.get(&workload.name).is_some_and(|replica| replica.state.has_process());
    require(!has_process, RejectReason::HasProcess)?;
    let load = view.load(host);
    let needed = workload.requirements.memory_bytes;
    let free = report.memory_bytes.saturating_sub(load.memory_bytes);
    require(free >= needed, RejectReason::InsufficientMemory { free_mib: free >> 20, needed_mib: needed >> 20 })?;
    let has_cpu = load.replicas < u64::from(report.cpus) * u64::from(MAX_REPLICAS_PER_CPU);
    require(has_cpu, RejectReason::TooManyReplicas { replicas: load.replicas, cpus: report.cpus })?;
    require(has_report_space(view, host, &workload.name, workload.requirements.disks), RejectReason::TooManyEntries)?;
    require(load.incoming_joins < MAX_JOINS_PER_HOST, RejectReason::Busy)
}

/// Returns whether `host` may have the workload `name` with this many disks. It may always keep what it has.
#[must_use]
pub fn has_report_space(view: &ClusterView, host: &HostName, name: &WorkloadName, disks: usize) -> bool {
    let mut entries = 1 + disks + view.load(host).unreported_entries as usize;
    for other in view.reports.get(host).iter().flat_map(|report| report.replicas.keys()) {
        let other_disks = view.workloads.get(other).map_or(0, |workload| workload.requirements.disks);
        if other != name {
            entries += 1 + other_disks;
        } else if disks <= other_disks {
            return true;
        }
    }
    entries <= MAX_REPORT_ENTRIES
}

fn version_mismatch(report: &HostReport, primary_versions: VersionRange) -> Option<RejectReason> {
    let (age, hint) = match report.versions {
        own if own.overlaps(primary_versions) => return None,
        own if own.newest < primary_versions.oldest => ("old", "upgrade it"),
        _ => ("new", "upgrade the primary's host"),
    };
    Some(RejectReason::IncompatibleVersion { software: report.software.to_string(), age, hint })
}

/// Orders hosts, best first. Each field outweighs the following ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Suitability {
    was_unreachable: bool,
    is_slow: bool,
    preference: usize,
    has_store: bool,
    needs_whole_copy: bool,
}

pub(crate) fn suitability(view: &ClusterView, workload: &WorkloadState, host: &HostName) -> Suitability {
    let preferred = workload.requirements.preferred_hosts.iter().position(|other| other == host);
    let has_run = view.last_report(host, &workload.name).is_some_and(|replica| replica.number > OperationNumber(0));
    let lacks_disks = workload.requirements.has_data && view.last_copy(host, workload).is_none();
    let mut volumes = workload.attached.iter().filter_map(|attachment| view.volumes.get(&attachment.name));
    let has_volume = volumes.any(|volume| volume.copies.contains_key(host));
    Suitability {
        was_unreachable: workload.unreachable_hosts.contains(host),
        is_slow: matches!(view.judge(host, &workload.name), Fitness::Slow | Fitness::Limiting),
        preference: preferred.unwrap_or(usize::MAX),
        has_store: view.has_store(host),
        needs_whole_copy: !has_volume && (!has_run || lacks_disks),
    }
}

/// Returns the best host for a new backup of `workload`, or the reason why each host was rejected.
pub fn choose_host(
    view: &ClusterView,
    workload: &WorkloadState,
    replicas: Replicas<'_>,
) -> Result<HostName, Vec<(HostName, RejectReason)>> {
    choose_host_among(view, workload, replicas, view.hosts.keys())
}

pub(crate) fn choose_host_among<'a>(
    view: &ClusterView,
    workload: &WorkloadState,
    replicas: Replicas<'_>,
    hosts: impl Iterator<Item = &'a HostName>,
) -> Result<HostName, Vec<(HostName, RejectReason)>> {
    let mut reasons = Vec::new();
    let mut eligible = Vec::new();
    for host in hosts {
        match check_eligible(view, workload, replicas, host) {
            Ok(()) => eligible.push(host),
            Err(reason) => reasons.push((host.clone(), reason)),
        }
    }
    // FNV-1a.
    let hash = |host: &HostName| {
        let bytes = host.0.bytes().chain(workload.name.0.bytes());
        bytes.fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
    };
    eligible.sort_by_cached_key(|host| (suitability(view, workload, host), hash(host)));
    let rank = |host: &&HostName| {
        let load = view.load(host);
        let total = view.reports.get(host).map_or(0, |report| report.memory_bytes);
        // The first backup may become the primary.
        let primaries = if workload.phase.awaits_backup() { load.primaries } else { 0 };
        let free = Reverse(total.saturating_sub(load.memory_bytes));
        (suitability(view, workload, host), primaries, load.replicas, free, (*host).clone())
    };
    eligible.into_iter().take(SAMPLE_SIZE).min_by_key(rank).cloned().ok_or(reasons)
}

/// Returns the one of `candidates` with the fewest primaries, if `primary_host` has at least `difference` more.
pub(crate) fn less_loaded_host<'a>(
    view: &ClusterView,
    primary_host: &HostName,
    candidates: impl Iterator<Item = &'a HostName>,
    difference: u64,
) -> Option<&'a HostName> {
    let own = view.load(primary_host).primaries;
    candidates.min_by_key(|host| view.load(host).primaries).filter(|host| view.load(host).primaries + difference <= own)
}

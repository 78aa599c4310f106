//! Where a backup may be, and where it is best.
//!
//! Invariant: never both replicas on one host, nor in one rack; whatever speaks against a host is said by name.

use crate::desired::{Host, HostName, Vm};
use crate::report::{Report, VersionRange};
use crate::view::View;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

/// How many replicas a processor may have: an idle VM needs next to nothing, a busy one a whole processor.
pub const REPLICAS_PER_CPU_MAX: u32 = 8;

/// What speaks against a host.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RejectReason {
    /// It is the live side's.
    #[error("the primary is there")]
    Same,
    /// The live side's rack.
    #[error("it is in rack {0}, like the primary")]
    Rack(String),
    /// It has not been heard.
    #[error("it is away: its daemon has not said anything lately")]
    Away,
    /// It is no member, or has never reported.
    #[error("there is no such host in this cluster")]
    Unknown,
    /// Its operator wants it empty.
    #[error("it is being drained (pollux cluster drain {0} --undo ends that)")]
    Drains(HostName),
    /// The live side's version is too far from its own.
    #[error("it runs {software}, which is too {age} for the primary's host: {todo}")]
    Version {
        /// What it runs.
        software: String,
        /// Old or new.
        age: &'static str,
        /// What to upgrade.
        todo: &'static str,
    },
    /// No room.
    #[error("it has {free_mib} MiB of memory left, and the workload needs {needed_mib}")]
    Memory {
        /// What is left.
        free_mib: u64,
        /// What is needed.
        needed_mib: u64,
    },
    /// Busy.
    #[error("it has {replicas} replicas already, on {cpus} processors")]
    Cpus {
        /// How many.
        replicas: u32,
        /// On how many.
        cpus: u32,
    },
    /// It was tried a moment ago.
    #[error("a backup there has just failed, and will be tried again: {0}")]
    Failed(String),
}

/// Whether a backup of `vm`, which runs on `beside`, may be on `host`, which has to have been heard within `lately`.
pub fn may_host(
    view: &View,
    vm: &Vm,
    beside: &HostName,
    host: &HostName,
    lately: Duration,
) -> Result<(), RejectReason> {
    if host == beside {
        return Err(RejectReason::Same);
    }
    let Some(member) = view.hosts.get(host) else { return Err(RejectReason::Unknown) };
    let rack = |member: &Host| member.rack.clone();
    if let Some(shared) =
        rack(member).filter(|own| view.hosts.get(beside).and_then(rack).as_ref() == Some(own))
    {
        return Err(RejectReason::Rack(shared));
    }
    if member.drains {
        return Err(RejectReason::Drains(host.clone()));
    }
    let heard = view.is_alive(host) && view.silence.get(host).is_some_and(|silence| *silence < lately);
    let Some(report) = view.reports.get(host).filter(|_| heard) else { return Err(RejectReason::Away) };
    let speaks = view.reports.get(beside).map_or(report.speaks, |report| report.speaks);
    if let Some(obstacle) = too_far(report, speaks) {
        return Err(obstacle);
    }
    let free = free_memory_bytes(view, host, vm);
    if free < vm.needs.memory_bytes {
        return Err(RejectReason::Memory { free_mib: free >> 20, needed_mib: vm.needs.memory_bytes >> 20 });
    }
    let replicas = others(view, host, vm).count() as u32;
    if replicas >= report.cpus.saturating_mul(REPLICAS_PER_CPU_MAX) {
        return Err(RejectReason::Cpus { replicas, cpus: report.cpus });
    }
    let setbacks = view.replica(beside, &vm.name).map(|live| &live.setbacks);
    match setbacks.into_iter().flatten().find(|setback| setback.host == *host) {
        Some(setback) => Err(RejectReason::Failed(setback.why.clone())),
        None => Ok(()),
    }
}

fn too_far(report: &Report, beside: VersionRange) -> Option<RejectReason> {
    let (age, todo) = match report.speaks {
        own if own.meets(beside) => return None,
        own if own.newest < beside.oldest => ("old", "upgrade it"),
        _ => ("new", "upgrade the VM's host"),
    };
    Some(RejectReason::Version { software: report.software.to_string(), age, todo })
}

/// The other VMs that have, or are about to have, a replica on a host.
fn others<'a>(view: &'a View, host: &'a HostName, vm: &'a Vm) -> impl Iterator<Item = &'a Vm> {
    view.vms.values().filter(move |other| {
        let is_assigned = other.backup.as_ref().is_some_and(|backup| backup.host == *host);
        let starts = other.start.is_some() && other.home == *host;
        let is_there = || view.replica(host, &other.name).is_some_and(|replica| replica.place.is_running());
        other.name != vm.name && (is_assigned || starts || is_there())
    })
}

/// The memory that a host has left for `vm`.
#[must_use]
pub fn free_memory_bytes(view: &View, host: &HostName, vm: &Vm) -> u64 {
    let taken = others(view, host, vm).map(|other| other.needs.memory_bytes).sum();
    view.reports.get(host).map_or(0, |report| report.memory_bytes.saturating_sub(taken))
}

/// The best host for a backup of `vm`, or what speaks against each: first those that are preferred, then one that has
/// had its disks before, then the emptiest.
pub fn place(
    view: &View,
    vm: &Vm,
    beside: &HostName,
    lately: Duration,
) -> Result<HostName, Vec<(HostName, RejectReason)>> {
    let mut obstacles = Vec::new();
    let mut fit = Vec::new();
    for host in view.hosts.keys() {
        match may_host(view, vm, beside, host, lately) {
            Ok(()) => fit.push(host),
            Err(obstacle) => obstacles.push((host.clone(), obstacle)),
        }
    }
    let rank = |host: &&&HostName| {
        let preferred = vm.needs.prefer.iter().position(|other| other == **host).unwrap_or(usize::MAX);
        let is_new_to_it = view.replica(host, &vm.name).is_none();
        (preferred, is_new_to_it, others(view, host, vm).count(), Reverse(free_memory_bytes(view, host, vm)))
    };
    fit.iter().min_by_key(rank).map(|host| (*host).clone()).ok_or(obstacles)
}

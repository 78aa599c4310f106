//! Decides how much of a host's space is promised to disks and volumes. Their images are sparse, so the file system does
//! not account for that. All sizes are in bytes.
//!
//! Invariants:
//! - A host accepts new data, or a larger capacity, only if all its disks can then still be filled.
//! - A promise follows a volume's capacity, and the capacity of a volume without a size follows its files in both
//!   directions. Space that is freed therefore becomes free again.
//! - A replica needs no space for the data that its host has already.

use crate::{ClusterView, HostFault, HostName, ReplicaReport, VolumeRecord, WorkloadName, WorkloadState};
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::vec::Vec;

/// How many leading bits of the unpromised space a host reports, so that its report rarely changes.
const REPORTED_BITS: u32 = 4;
/// Automatic growth leaves this much for logs and records.
const GROWTH_MARGIN_BYTES: u64 = 64 << 20;
const MIB: u64 = 1 << 20;

/// Returns the most space that a volume takes. Its data and the freed blocks that it keeps take 7/6 of the capacity, and
/// its logs 1/8.
#[must_use]
pub fn volume_bytes(capacity: u64) -> u64 {
    capacity.saturating_add(capacity / 3)
}

/// Returns by how much volumes with a total of `capacity` may grow if they may take `limit_bytes`.
#[must_use]
pub fn headroom(capacity: u64, limit_bytes: u64) -> u64 {
    let max_capacity = limit_bytes.saturating_sub(GROWTH_MARGIN_BYTES) / 4 * 3;
    max_capacity.saturating_sub(capacity) / MIB * MIB
}

/// Returns the capacity to which a volume without a size shrinks, if at most a third is used. At most half is used
/// afterwards, and it grows again at three quarters.
#[must_use]
pub fn shrunk_capacity(capacity: u64, used_bytes: u64, min_capacity: u64) -> Option<u64> {
    if used_bytes > capacity / 3 {
        return None;
    }
    let shrunk = min_capacity.max((2 * used_bytes).next_multiple_of(MIB));
    (shrunk.saturating_add(MIB) <= capacity).then_some(shrunk)
}

/// Returns the space that `host` must have before a workload there may take `volume`.
#[must_use]
pub fn bytes_to_take(volume: &VolumeRecord, host: &HostName) -> u64 {
    if volume.is_empty() {
        return volume_bytes(volume.content.capacity_bytes);
    }
    if volume.copies.contains_key(host) { 0 } else { volume.content.allocated_bytes }
}

/// Returns the space that the disks of `workload` may take on `local_host` and on each backup's host, if one has reported it.
#[must_use]
pub fn growth_limit(view: &ClusterView, workload: &WorkloadState, local_host: &HostName) -> Option<u64> {
    // Growth does not change this sum, so a report from before it cannot grant the same space again.
    let limit_of = |host: &HostName| {
        let report = view.reports.get(host)?;
        Some(report.unpromised_bytes.saturating_add(report.replicas.get(&workload.name)?.promised_bytes))
    };
    let hosts = workload.backups.iter().map(|backup| &backup.host).chain([local_host]);
    hosts.filter_map(limit_of).min()
}

/// Returns the space that a host must have for a new backup of `workload`. The disks need `min_bytes` without their growth,
/// and the host's own copies may take `present_bytes` already.
#[must_use]
pub fn bytes_for_backup(view: &ClusterView, workload: &WorkloadState, min_bytes: u64, present_bytes: u64) -> u64 {
    let primary = view.replica(view.disk_host(workload), &workload.name);
    let wanted_bytes = min_bytes.max(primary.map_or(0, |primary| primary.promised_bytes));
    wanted_bytes.saturating_sub(present_bytes)
}

/// What a host knows about the capacity of one of a workload's volumes.
#[derive(Clone, Copy, Debug)]
pub struct VolumeCapacity {
    /// The capacity of a new image.
    pub initial: u64,
    /// The last one that an operator has set. The image may not have it yet.
    pub requested: Option<u64>,
    /// That of the host's image.
    pub stored: Option<u64>,
    /// Whether the volume has no size.
    pub grows: bool,
}

impl VolumeCapacity {
    /// Returns the capacity below which the volume does not shrink by itself.
    #[must_use]
    pub fn minimum(&self) -> u64 {
        self.requested.unwrap_or(self.initial)
    }

    /// Returns the capacity that is promised. Only a replica shrinks an image, so an idle one loses its growth.
    #[must_use]
    pub fn promised(&self, is_idle: bool) -> u64 {
        let mut capacity = self.stored.unwrap_or(self.minimum());
        if self.grows && is_idle {
            capacity = capacity.min(self.minimum());
        }
        capacity.max(self.requested.unwrap_or(0))
    }
}

/// What a host has promised to the disks of one workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Promise {
    /// What they take when they are full.
    pub total_bytes: u64,
    /// The part of that which they have not taken yet.
    pub outstanding_bytes: u64,
}

impl Promise {
    /// Adds a disk that may take `bytes`, and has taken `allocated_bytes`.
    pub fn add_disk(&mut self, bytes: u64, allocated_bytes: u64) {
        self.total_bytes = self.total_bytes.saturating_add(bytes);
        self.outstanding_bytes = self.outstanding_bytes.saturating_add(bytes.saturating_sub(allocated_bytes));
    }
}

/// The free space of a host, and what it must cover. Every other file counts with its current size.
#[derive(Clone, Debug, Default)]
pub struct Budget {
    pub free_bytes: u64,
    pub promises: BTreeMap<WorkloadName, Promise>,
    /// For the operations in progress, whose promises or files do not exist yet.
    pub reserved_bytes: u64,
}

impl Budget {
    /// Returns the part of the free space that is promised or reserved. It may exceed the free space.
    #[must_use]
    pub fn promised_bytes(&self) -> u64 {
        self.promises.values().map(|promise| promise.outstanding_bytes).fold(self.reserved_bytes, u64::saturating_add)
    }

    /// Returns whether some promise might not be kept.
    #[must_use]
    pub fn is_exceeded(&self) -> bool {
        self.promised_bytes() > self.free_bytes
    }

    /// Returns whether the host can promise `bytes` more. Even an exceeded budget admits 0.
    #[must_use]
    pub fn admits(&self, bytes: u64) -> bool {
        bytes <= self.unpromised_bytes()
    }

    fn unpromised_bytes(&self) -> u64 {
        self.free_bytes.saturating_sub(self.promised_bytes())
    }

    /// Returns the value for [`crate::HostReport::unpromised_bytes`].
    #[must_use]
    pub fn rounded_unpromised_bytes(&self) -> u64 {
        let bytes = self.unpromised_bytes();
        let shift = (u64::BITS - bytes.leading_zeros()).saturating_sub(REPORTED_BITS);
        bytes >> shift << shift
    }

    /// Returns a fault for each workload whose promise `host` might not keep. It affects the workload only while one of
    /// the host's `replicas` uses that space, because an old copy is no part of the workload's protection.
    #[must_use]
    pub fn faults(&self, host: &HostName, replicas: &BTreeMap<WorkloadName, ReplicaReport>) -> Vec<HostFault> {
        let mut faults = Vec::new();
        if self.is_exceeded() {
            for (name, _) in self.promises.iter().filter(|(_, promise)| promise.outstanding_bytes > 0) {
                let is_in_use = replicas.get(name).is_some_and(|replica| replica.state.has_process());
                faults.push(HostFault::new(
                    is_in_use.then(|| name.clone()),
                    "the disk has less free space than is promised to volumes and disks".into(),
                    format!("free some space on {host}: old copies (`pollux volume ls`) or other files"),
                ));
            }
        }
        faults
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ReplicaState;

    const GIB: u64 = 1 << 30;
    const NEW: VolumeCapacity = VolumeCapacity { initial: GIB, requested: None, stored: Some(GIB), grows: true };

    #[test]
    fn volume_that_has_filled_its_host_gives_the_space_back() {
        for limit_bytes in [2200 * MIB, 3000 * MIB, 1000 * GIB] {
            let full = GIB + headroom(GIB, limit_bytes);
            assert!(full > GIB && volume_bytes(full) < limit_bytes);
            assert_eq!(headroom(full, limit_bytes), 0);
            let grown = VolumeCapacity { stored: Some(full), ..NEW };
            assert_eq!(grown.promised(false), full);
            assert_eq!(grown.promised(true), GIB);
            assert_eq!(shrunk_capacity(full, MIB, grown.minimum()), Some(GIB));
        }
    }

    #[test]
    fn volume_neither_shrinks_after_growth_nor_grows_after_shrinking() {
        assert_eq!(shrunk_capacity(12 * GIB, 6 * GIB, GIB), None);
        assert_eq!(shrunk_capacity(12 * GIB, 4 * GIB, GIB), Some(8 * GIB));
        assert_eq!(shrunk_capacity(GIB, 0, GIB), None);
    }

    #[test]
    fn resize_raises_the_promise_at_once_and_lowers_it_with_the_image() {
        let larger = VolumeCapacity { requested: Some(5 * GIB), ..NEW };
        assert_eq!(larger.promised(true), 5 * GIB);
        assert_eq!(shrunk_capacity(5 * GIB, 0, larger.minimum()), None);
        let smaller = VolumeCapacity { requested: Some(MIB), ..NEW };
        assert_eq!(smaller.promised(false), GIB);
        assert_eq!(VolumeCapacity { stored: Some(MIB), ..smaller }.promised(false), MIB);
    }

    #[test]
    fn other_files_that_take_promised_space_degrade_the_workloads_that_could_still_grow() {
        let mut budget = Budget { free_bytes: 133, ..Budget::default() };
        budget.promises.entry(WorkloadName("empty".into())).or_default().add_disk(100, 0);
        budget.promises.entry(WorkloadName("full".into())).or_default().add_disk(100, 101);
        assert!(budget.admits(33) && !budget.admits(34));
        assert_eq!(budget.rounded_unpromised_bytes(), 32);
        let replica = ReplicaReport { state: ReplicaState::Joining, ..ReplicaReport::default() };
        let replicas = budget.promises.keys().map(|name| (name.clone(), replica.clone())).collect();
        assert!(budget.faults(&HostName::default(), &replicas).is_empty());
        budget.free_bytes = 99;
        assert!(budget.admits(0));
        let degraded = budget.faults(&HostName::default(), &replicas).into_iter().filter_map(|fault| fault.workload);
        assert!(degraded.eq([WorkloadName("empty".into())]));
    }

    #[test]
    fn lack_of_space_for_an_old_copy_is_a_fault_of_the_host_alone() {
        let name = WorkloadName("moved".into());
        let mut budget = Budget::default();
        budget.promises.entry(name.clone()).or_default().add_disk(100, 0);
        let absent = ReplicaReport { state: ReplicaState::Absent, ..ReplicaReport::default() };
        for replicas in [BTreeMap::new(), BTreeMap::from([(name, absent)])] {
            let affected = budget.faults(&HostName::default(), &replicas).into_iter().map(|fault| fault.workload);
            assert!(affected.eq([None]));
        }
    }
}

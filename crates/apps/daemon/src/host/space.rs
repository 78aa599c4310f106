//! Accounts for the space that a host has promised to disks and volumes. Their images are sparse, so the file system
//! does not.
//!
//! Invariant: a host accepts a disk, a larger volume or a new image only if all disks can then still be filled. Every
//! other file on the file system, such as a history or a copy that was set aside, counts with its current size. If such
//! files take promised space, the workloads are degraded.

use crate::host::config::HostDir;
use crate::store::records::WorkloadRecord;
use pollux_api::spec::MachineKind;
use pollux_api::{Error, ErrorCode};
use pollux_cluster::{HostFault, HostName, VolumeRecord, WorkloadName};
use pollux_vmm::ErrorExt;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// How many leading bits of the unpromised space a host reports, so that its report rarely changes.
const REPORTED_BITS: u32 = 4;
pub(crate) const SPACE_HINT: &str =
    "choose a smaller size, or free some space; `pollux volume ls` lists the old copies";

/// Returns the length of the image of a volume with `capacity` bytes, apart from a constant.
pub(crate) fn volume_image_bytes(capacity: u64) -> u64 {
    (capacity / 8).saturating_mul(17)
}

/// Returns the space that is promised to an image of this length.
///
/// A volume's image is 17/8 of its capacity. Its data and the freed blocks that it keeps take 7/6 of the capacity, and
/// its logs 1/8.
pub(crate) fn promised_bytes(kind: MachineKind, image_bytes: u64) -> u64 {
    if kind == MachineKind::Native { image_bytes / 8 * 5 } else { image_bytes }
}

/// Returns the space that `host` must have before a workload there may take `volume`. Data that the host has already
/// needs none.
pub(crate) fn required_bytes(volume: &VolumeRecord, host: &HostName) -> u64 {
    if volume.is_empty() {
        return promised_bytes(MachineKind::Native, volume.content.image_bytes);
    }
    if volume.copies.contains_key(host) { 0 } else { volume.content.allocated_bytes }
}

impl WorkloadRecord {
    /// Returns the length that the image `file` has on every host.
    pub(crate) fn image_bytes(&self, file: &Path) -> u64 {
        self.created_bytes(file).max(self.grown.get(file).copied()).unwrap_or(0)
    }

    /// Returns how much more space the disks may take, if the copies in `directory` are used.
    pub(crate) fn outstanding_bytes(&self, directory: Option<&Path>) -> u64 {
        let mut total = 0u64;
        for file in self.data_files() {
            let found = directory.and_then(|directory| directory.join(&file).metadata().ok());
            let length = self.image_bytes(&file).max(found.as_ref().map_or(0, MetadataExt::size));
            let allocated = found.map_or(0, |found| found.blocks().saturating_mul(512));
            total = total.saturating_add(promised_bytes(self.spec.machine.kind(), length).saturating_sub(allocated));
        }
        total
    }
}

/// The free space of a host, and the promises that it must cover.
#[derive(Clone, Debug, Default)]
pub(crate) struct Budget {
    free_bytes: u64,
    /// How much more the disks of each workload may take.
    outstanding: BTreeMap<WorkloadName, u64>,
}

impl Budget {
    fn promised_bytes(&self) -> u64 {
        self.outstanding.values().copied().fold(0, u64::saturating_add)
    }

    pub(crate) fn is_exceeded(&self) -> bool {
        self.promised_bytes() > self.free_bytes
    }

    pub(crate) fn unpromised_bytes(&self) -> u64 {
        self.free_bytes.saturating_sub(self.promised_bytes())
    }

    pub(crate) fn rounded_unpromised_bytes(&self) -> u64 {
        let bytes = self.unpromised_bytes();
        let shift = (u64::BITS - bytes.leading_zeros()).saturating_sub(REPORTED_BITS);
        bytes >> shift << shift
    }

    /// Returns a fault for each workload whose promise `host` might not keep.
    pub(crate) fn faults(&self, host: &HostName) -> Vec<HostFault> {
        if !self.is_exceeded() {
            return Vec::new();
        }
        let fault = |(name, _): (&WorkloadName, _)| {
            HostFault::new(
                Some(name.clone()),
                "the disk has less free space than is promised to volumes and disks".into(),
                format!("free some space on {host}: histories, old copies (`pollux volume ls`) or other files"),
            )
        };
        self.outstanding.iter().filter(|(_, bytes)| **bytes > 0).map(fault).collect()
    }

    /// Fails with `NoSpace` unless `needed_bytes` are free and not promised.
    pub(crate) fn require(&self, needed_bytes: u64, subject: &str) -> Result<(), Error> {
        if needed_bytes <= self.unpromised_bytes() {
            return Ok(());
        }
        let [needed, free, promised] = [needed_bytes, self.free_bytes, self.promised_bytes()].map(|bytes| bytes >> 20);
        let cause =
            format!("it needs {needed} MiB more; {free} MiB are free, and {promised} MiB are promised to others");
        Err(Error::new(ErrorCode::NoSpace, format!("cannot find space for {subject}: {cause}")).hint(SPACE_HINT))
    }
}

/// Decides on the promises to new workloads, and to volumes that are attached or grow.
#[derive(Debug)]
pub(crate) struct SpaceAccount {
    pub(super) dir: HostDir,
}

impl SpaceAccount {
    /// Like [`Budget::require`], for the current budget.
    pub(crate) fn require(&self, needed_bytes: u64, subject: &str) -> Result<(), Error> {
        self.dir.budget().map_err(|error| Error::from_chain(&error))?.require(needed_bytes, subject)
    }
}

impl HostDir {
    /// Returns the budget, given this host's own copies of the records.
    pub(crate) fn budget_of<'a>(&self, saved: impl Iterator<Item = &'a WorkloadRecord>) -> io::Result<Budget> {
        let mut outstanding = BTreeMap::new();
        for record in saved {
            let process = self.replica(&record.state.name);
            let files = record.data_files();
            let has_image = files.iter().any(|file| process.directory().join(file).exists());
            // A new backup has no image yet.
            if has_image || !files.is_empty() && !process.is_dead() {
                outstanding.insert(record.state.name.clone(), record.outstanding_bytes(Some(process.directory())));
            }
        }
        Ok(Budget { free_bytes: self.space()?.free.0, outstanding })
    }

    pub(crate) fn budget(&self) -> io::Result<Budget> {
        let saved: Vec<_> =
            self.list_workloads()?.iter().filter_map(|name| self.replica(name).saved_record()).collect();
        self.budget_of(saved.iter())
    }

    /// Fails with `NoSpace` unless a backup of `record` fits: its disks, and the boot files that this host lacks.
    pub(crate) fn check_space(&self, record: &WorkloadRecord, reuses_copy: bool) -> Result<(), Error> {
        let process = self.replica(&record.state.name);
        let stored = self.list_images();
        let mut needed = record.outstanding_bytes(reuses_copy.then_some(process.directory()));
        for (file, digest) in &record.digests {
            if !stored.contains(digest) && !record.has_file(process.directory(), file) {
                needed = needed.saturating_add(record.image_bytes(file));
            }
        }
        if needed == 0 {
            return Ok(());
        }
        let mut budget = self.budget().map_err(|error| Error::from_chain(&error))?;
        budget.outstanding.remove(&record.state.name);
        budget.require(needed, "a backup")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_files_that_take_promised_space_degrade_the_workloads_that_could_still_grow() {
        let outstanding = [("empty", 100), ("full", 0)].map(|(name, bytes)| (WorkloadName(name.into()), bytes)).into();
        let mut budget = Budget { free_bytes: 133, outstanding };
        let degraded = |budget: &Budget| {
            Vec::from_iter(budget.faults(&HostName::default()).into_iter().filter_map(|fault| fault.workload))
        };
        assert!(budget.require(33, "").is_ok() && budget.require(34, "").is_err());
        assert_eq!((budget.rounded_unpromised_bytes(), degraded(&budget)), (32, Vec::new()));
        budget.free_bytes = 99;
        assert_eq!((budget.rounded_unpromised_bytes(), degraded(&budget)), (0, vec![WorkloadName("empty".into())]));
    }
}

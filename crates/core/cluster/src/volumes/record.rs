//! The record of a volume, and a workload's reference to it.

use crate::desired::{HostName, WorkloadName};
use crate::lineage::{BranchId, Containment, DiskVersion, Lineage};
use crate::numbers::RecordId;
use crate::report::DiskCopy;
use alloc::collections::BTreeMap;
use alloc::string::String;
use pollux_types::Generation;
use serde::{Deserialize, Serialize};

/// The record of a volume in the store. Each host that has a copy also keeps the record, and repairs the store from it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VolumeRecord {
    pub name: String,
    /// A random number that distinguishes this volume from an earlier one with its name.
    pub id: u64,
    /// The ID of the deleted volume whose record this one has replaced.
    pub replaced_id: Option<u64>,
    /// Milliseconds since 1970.
    pub created_ms: u64,
    /// When a field other than `copies` has last changed, in milliseconds since 1970. Each change increases it, even if
    /// clocks differ.
    pub changed_ms: u64,
    pub format: DiskFormat,
    pub labels: BTreeMap<String, String>,
    /// The capacity in bytes. `None` if it grows as needed.
    pub size: Option<u64>,
    pub is_anonymous: bool,
    /// The directory or file of a client's machine that it stands for.
    pub host_path: Option<String>,
    /// It got the files of that path only at its creation.
    pub is_copied_once: bool,
    pub owner: Option<Owner>,
    pub content: VolumeContent,
    /// What each host had when no process was last using its copy.
    pub copies: BTreeMap<HostName, VolumeCopy>,
    /// The record only remains so that the hosts delete their copies.
    pub is_deleted: bool,
}

/// What a volume file contains.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskFormat {
    /// Whatever a VM has written.
    #[default]
    Raw,
    /// The files of a native workload, with checksums.
    Volume,
}

/// The workload that has taken a volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Owner {
    pub workload: WorkloadName,
    /// See [`crate::Requirements::record_id`].
    pub record_id: RecordId,
    /// The volume's `changed_ms` when it was taken, which identifies this ownership.
    pub since_ms: u64,
    /// The content has all writes of the workload up to this generation.
    pub generation: Generation,
    /// Whether the workload has run since. Its claims show that too, unless the store has lost them.
    pub has_written: bool,
}

/// A version of a volume's data, and its sizes in bytes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VolumeContent {
    /// It has no commit number if the metadata is damaged.
    pub version: DiskVersion,
    /// The length of the sparse volume file.
    pub image_bytes: u64,
    pub capacity_bytes: u64,
    /// What the files take.
    pub used_bytes: u64,
    /// What the volume file takes on its host.
    pub allocated_bytes: u64,
}

/// Whether the data of a copy matches its checksums. A raw one has none, and is intact if it can be read. Later variants
/// are better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Integrity {
    Damaged,
    /// It has not been read completely since it was written.
    #[default]
    Unverified,
    Intact,
}

/// One host's copy of a volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeCopy {
    pub version: DiskVersion,
    pub integrity: Integrity,
}

/// A volume that is one of a workload's disks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attachment {
    pub name: String,
    pub id: u64,
    /// See [`Owner::since_ms`].
    pub since_ms: u64,
    /// The least length of the volume file in bytes.
    pub image_bytes: u64,
    /// The workload's last generation before it has got the volume.
    pub after_generation: Generation,
}

impl Attachment {
    /// Whether both refer to one ownership of one volume.
    pub(crate) fn is_same_ownership(&self, other: &Self) -> bool {
        self.id == other.id && self.since_ms == other.since_ms
    }
}

impl VolumeRecord {
    /// Makes the record newer than all its earlier states. Call it with each change of a field other than `copies`.
    pub fn mark_changed(&mut self, now_ms: u64) {
        self.changed_ms = now_ms.max(self.changed_ms.saturating_add(1));
    }

    /// Returns the version of the volume before its first write.
    #[must_use]
    pub fn empty_version(&self) -> DiskVersion {
        let branch = BranchId((self.id as u32).max(1));
        DiskVersion {
            generation: Generation(0),
            lineage: Lineage::default().after_start(branch, Generation(0), 0),
            commit: Some(0),
        }
    }

    /// Whether the content has no write, so that any host can create it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.is_current(&self.empty_version())
    }

    /// Whether a copy with `version` equals the content.
    #[must_use]
    pub fn is_current(&self, version: &DiskVersion) -> bool {
        self.content.version.has_same_data(version)
    }

    /// Whether a copy with `version` is proved to have all writes of the content.
    pub(crate) fn is_contained_in(&self, version: &DiskVersion) -> bool {
        let is_comparable = version.commit.is_some() && !self.content.version.is_unlabeled();
        let is_successor = is_comparable && self.content.version.containment_in(version) == Containment::Contained;
        self.is_current(version) || is_successor
    }

    /// Makes the copy on `host` the content.
    pub fn set_content(&mut self, host: &HostName, content: VolumeContent, integrity: Integrity) {
        self.copies.insert(host.clone(), VolumeCopy { version: content.version.clone(), integrity });
        // Damaged metadata shows no sizes.
        if content.version.commit.is_some() {
            self.content = content;
        } else {
            self.content.version = content.version;
        }
    }

    /// Returns an empty volume with the settings of this deleted one.
    pub(crate) fn recreated(&self, now_ms: u64) -> Self {
        assert!(self.is_deleted, "only a deleted volume is replaced");
        let mut new = Self { replaced_id: Some(self.id), created_ms: now_ms, ..self.clone() };
        new.id = self.id.wrapping_add(now_ms | 1);
        new.is_deleted = false;
        new.is_copied_once = false;
        new.owner = None;
        new.copies.clear();
        new.content.version = new.empty_version();
        new.content.used_bytes = 0;
        new.content.allocated_bytes = 0;
        new
    }
}

impl VolumeCopy {
    /// Returns why this copy must be kept although `successor` exists. See [`DiskCopy::reason_to_keep`].
    pub(crate) fn reason_to_keep(&self, successor: &Self) -> Option<String> {
        self.to_disk_copy().reason_to_keep(Some(&successor.to_disk_copy()))
    }

    fn to_disk_copy(&self) -> DiskCopy {
        let mut version = self.version.clone();
        // Without its label or its metadata, nothing shows which writes a copy has.
        if version.is_unlabeled() || version.commit.is_none() {
            version.lineage = Lineage::default();
            version.generation = version.generation.max(Generation(1));
        }
        let is_damaged = self.integrity == Integrity::Damaged;
        DiskCopy { generation: version.generation, is_damaged, versions: alloc::vec![version], ..DiskCopy::default() }
    }
}

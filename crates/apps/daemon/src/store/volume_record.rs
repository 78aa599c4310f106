//! The record of a volume, `volumes/NAME`, and a workload's reference to it.
//!
//! A volume is *attached* while a workload's record lists it. Its data is then one of that workload's disks, with all the
//! rules for those. Otherwise it is *detached*: hosts keep copies that never change, and its record says which copies
//! are current.
//!
//! Invariant: a volume is attached to at most one workload, and gets a new serial number before it leaves that workload.

use pollux_api::spec::Volume;
use pollux_api::{ByteSize, VolumeUsage};
use pollux_cluster::{DiskVersion, HostName, WorkloadName};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The start of the key of each [`VolumeRecord`].
pub(crate) const VOLUME_PREFIX: &str = "volumes/";

/// The record of a volume.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct VolumeRecord {
    pub(crate) name: String,
    /// A random number that distinguishes this volume from an earlier one with its name.
    pub(crate) id: u64,
    /// The ID of the deleted volume whose record this one has replaced.
    pub(crate) replaced_id: Option<u64>,
    /// Milliseconds since 1970.
    pub(crate) created_ms: u64,
    /// When it was deleted or has got its serial number, in milliseconds since 1970.
    pub(crate) changed_ms: u64,
    pub(crate) labels: BTreeMap<String, String>,
    /// `None` if it grows as needed.
    pub(crate) size: Option<ByteSize>,
    pub(crate) is_anonymous: bool,
    /// The directory or file of a client's machine that it stands for.
    pub(crate) host_path: Option<PathBuf>,
    /// It got the files of that path only at its creation.
    pub(crate) is_copied_once: bool,
    /// The last workload that has started to attach it. No other may do so while that one uses it.
    pub(crate) taken_by: Option<WorkloadName>,
    /// Counts its contents. While it is 0, the volume is empty and needs no copy.
    pub(crate) serial: u64,
    /// What the copies with that serial number hold.
    pub(crate) content: VolumeContent,
    /// The hosts that have such a copy.
    pub(crate) hosts: Vec<HostName>,
    /// The record only remains so that the hosts delete their copies.
    pub(crate) is_deleted: bool,
}

/// Describes the image of a detached volume.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct VolumeContent {
    pub(crate) version: DiskVersion,
    pub(crate) image_bytes: u64,
    pub(crate) usage: VolumeUsage,
}

impl VolumeRecord {
    /// The capacity in bytes with which an empty volume starts.
    pub(crate) fn initial_capacity(&self) -> u64 {
        self.size.map_or(Volume::INITIAL_CAPACITY, |size| size.0)
    }
}

/// A volume that is one of a workload's disks.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct AttachedVolume {
    /// The name of the image in the workload's directory. It is never used for another volume.
    pub(crate) file: PathBuf,
    /// The length of the image in bytes when it was attached.
    pub(crate) image_bytes: u64,
    /// The workload's last generation before that. A copy of its disks up to this generation lacks the image.
    pub(crate) after_generation: u64,
    /// The volume's record at that time, from which a store that has lost it is repaired.
    pub(crate) volume: VolumeRecord,
}

//! What a host has of each volume, and the steps with which it changes that.

use super::record::{Attachment, Integrity, VolumeContent, VolumeCopy, VolumeRecord};
use crate::desired::{HostName, WorkloadName};
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

/// Identifies a volume among all that have ever had its name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct VolumeKey {
    pub name: String,
    pub id: u64,
}

impl VolumeRecord {
    #[must_use]
    pub fn key(&self) -> VolumeKey {
        VolumeKey { name: self.name.clone(), id: self.id }
    }
}

impl Attachment {
    #[must_use]
    pub fn key(&self) -> VolumeKey {
        VolumeKey { name: self.name.clone(), id: self.id }
    }
}

/// Where on a host an image of a volume is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ImageLocation {
    /// It has just arrived, and may replace the host's copy.
    Incoming,
    Detached,
    /// In a workload's directory. The fields are those of the host's own copy of that workload's record.
    Workload {
        name: WorkloadName,
        changed_ms: u64,
        attachment: Attachment,
    },
}

/// An image of a volume on this host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LocalImage {
    pub location: ImageLocation,
    /// Whether a process may be using it. The other fields are then unknown.
    pub is_open: bool,
    /// `None` if it has no data, because the first join into it has not ended.
    pub content: Option<VolumeContent>,
    /// The result of this daemon's last scrub.
    pub integrity: Integrity,
    pub is_scrub_due: bool,
}

impl LocalImage {
    /// Returns the copy that the image is. A daemon that has restarted takes its integrity from `registered`.
    pub(crate) fn to_copy(&self, registered: Option<&VolumeCopy>) -> Option<VolumeCopy> {
        let version = self.content.as_ref()?.version.clone();
        let was_damaged =
            registered.is_some_and(|copy| copy.integrity == Integrity::Damaged && copy.version.has_same_data(&version));
        let is_damaged = version.commit.is_none() || was_damaged && self.integrity == Integrity::Unverified;
        Some(VolumeCopy { version, integrity: if is_damaged { Integrity::Damaged } else { self.integrity } })
    }
}

/// What this host has of one volume.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LocalVolume {
    /// The host's own copy of the record.
    pub saved: Option<VolumeRecord>,
    /// Normally at most one.
    pub images: Vec<LocalImage>,
    pub is_fetching: bool,
    /// Why a recent step has failed. The daemon pauses before it repeats that step.
    pub failure: Option<String>,
}

/// An action that the daemon of this host must execute for one volume. [`VolumeStep::Fetch`] and [`VolumeStep::Scrub`]
/// take long, and continue only while the reconciler keeps returning them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum VolumeStep {
    /// Replace the store's record, or its absence, if it is unchanged.
    Update(Box<VolumeRecord>),
    /// Delete the store's record if it is unchanged.
    DeleteRecord,
    /// Replace this host's own copy of the record with the store's.
    SaveRecord,
    /// Remove this host's own copy of the record.
    ForgetRecord,
    /// Create an empty image as the incoming one.
    Create,
    /// Copy the content from `sources`, verify it, and make it the incoming image. Each current copy, including this
    /// host's, supplies the blocks that are damaged in the others.
    Fetch {
        sources: Vec<HostName>,
        /// Whether a result with damaged blocks is better than what this host has.
        accepts_damage: bool,
    },
    /// Check all data of an image against its checksums.
    Scrub(ImageLocation),
    /// Move an image to [`ImageLocation::Detached`].
    Detach(ImageLocation),
    /// Give the detached image a label with this generation and role, and move it into a workload's directory.
    Attach {
        workload: WorkloadName,
        attachment: Attachment,
        generation: u64,
        is_from_primary: bool,
    },
    Delete(ImageLocation),
    /// Move an image to where Pollux never changes it, for this reason.
    SetAside(ImageLocation, String),
}

/// A step, and its volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlannedVolumeStep {
    pub volume: VolumeKey,
    pub step: VolumeStep,
}

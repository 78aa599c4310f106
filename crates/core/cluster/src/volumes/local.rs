//! What a host has of each volume, and the steps with which it changes that.

use super::record::{Attachment, Integrity, VolumeContent, VolumeCopy, VolumeRecord};
use crate::desired::{DesiredState, HostName, WorkloadName};
use crate::lineage::DiskVersion;
use crate::view::ClusterView;
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::Generation;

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

/// This host's copy of a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LocalCopy {
    /// `None` if a process may be using the copy, or if it has no data, because the first resync into it has not ended.
    pub content: Option<VolumeContent>,
    /// The result of this daemon's last scrub.
    pub integrity: Integrity,
    pub is_scrub_due: bool,
}

impl LocalCopy {
    /// Returns its entry for the record. A daemon that has restarted takes its integrity from `registered`.
    pub(crate) fn to_entry(&self, registered: Option<&VolumeCopy>) -> Option<VolumeCopy> {
        let version = self.content.as_ref()?.version.clone();
        let was_damaged =
            registered.is_some_and(|copy| copy.integrity == Integrity::Damaged && copy.version.has_same_data(&version));
        let is_still_damaged = was_damaged && self.integrity == Integrity::Unverified;
        let is_damaged = version.commit.is_none() || is_still_damaged;
        Some(VolumeCopy { version, integrity: if is_damaged { Integrity::Damaged } else { self.integrity } })
    }

    /// Returns why this copy on `host` must be set aside instead of deleted, when a new one with the content of `volume`
    /// replaces it. `integrity` is the result of reading the new one back.
    #[must_use]
    pub fn reason_to_keep(&self, host: &HostName, volume: &VolumeRecord, integrity: Integrity) -> Option<String> {
        assert_ne!(integrity, Integrity::Unverified, "a new copy is read back before it replaces another");
        // The new copy is not labeled for a workload yet.
        let version = DiskVersion { generation: Generation(0), ..volume.content.version.clone() };
        self.to_entry(volume.copies.get(host))?.reason_to_keep(&VolumeCopy { version, integrity })
    }
}

/// The workload for which a host has labeled its copy, if the host's own record of that workload lists the volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeUser {
    pub workload: WorkloadName,
    pub attachment: Attachment,
}

/// What this host has of one volume.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LocalVolume {
    /// The host's own copy of the record.
    pub saved: Option<VolumeRecord>,
    pub copy: Option<LocalCopy>,
    pub user: Option<VolumeUser>,
    /// Whether a process may be using the copy, or creating it.
    pub is_open: bool,
    pub is_fetching: bool,
    /// Why a recent step has failed. The daemon pauses before it repeats that step.
    pub failure: Option<String>,
}

impl LocalVolume {
    /// Returns whether the copy is the disk that `attachment` names.
    pub(crate) fn is_labeled_for(&self, attachment: &Attachment) -> bool {
        self.user.as_ref().is_some_and(|user| user.attachment.is_same_ownership(attachment))
    }

    /// Returns whether no process and no workload has a use for the copy.
    pub(crate) fn is_released(&self, view: &ClusterView) -> bool {
        if self.is_open {
            return false;
        }
        let Some(VolumeUser { workload, attachment }) = &self.user else { return true };
        if let Some(workload) = view.workloads.get(workload) {
            let is_listed = workload.attached.iter().any(|listed| listed.is_same_ownership(attachment));
            let is_needed = is_listed && workload.requested.desired != DesiredState::Deleted;
            if is_needed || workload.has_other_format() {
                return false;
            }
        }
        // The workload's record may be older than the attachment.
        view.volumes.get(&attachment.name).is_none_or(|volume| volume.has_left(attachment))
    }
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
    /// Create an empty copy. It replaces this host's, which [`LocalCopy::reason_to_keep`] may save.
    Create,
    /// Copy the content from `sources`, and verify it. The result replaces this host's copy, as with `Create`. Each
    /// current copy, including this host's, supplies the blocks that are damaged in the others.
    Fetch {
        sources: Vec<HostName>,
        /// Whether a result with damaged blocks is better than what this host has.
        accepts_damage: bool,
    },
    /// Check all data of the copy against its checksums.
    Scrub,
    /// Make the copy a disk of `workload`. Each workload counts its own generations, so the copy needs a new label.
    Relabel {
        workload: WorkloadName,
        attachment: Attachment,
        generation: Generation,
        is_from_primary: bool,
    },
    Delete,
    /// Move the copy to where Pollux never changes it, for this reason.
    SetAside(String),
}

/// A step, and its volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlannedVolumeStep {
    pub volume: VolumeKey,
    pub step: VolumeStep,
}

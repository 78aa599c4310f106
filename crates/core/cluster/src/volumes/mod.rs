//! Decides about volumes, including the disks of VMs: which workload owns each, which content is the right one, and where its copies are.
//!
//! A host has one copy of a volume, which keeps its place and its lineage ([`crate::lineage`]) for its whole life. Once
//! the host has labeled the copy for the volume's owner, it is one of that workload's disks, and the rules of
//! [`crate::copies`] apply.
//!
//! ```text
//!             take                          start
//!  detached ───────► owned, content final ─────────► owned, written by a primary
//!           ◄───────                      ◄─────────
//!            release                         seal
//! ```
//!
//! The record's *content* names a version of the data. It is *final* if no primary has written the volume since, and a
//! copy that equals it is *current*. The host with a stopped workload's newest disks *seals* the volume: it makes its own
//! version the content. From then on, any current copy is as good as that host's.
//!
//! `ownership` has these transitions, `upkeep` each host's steps for its copies, and `recovery` an operator's choices.
//!
//! Invariants:
//! - A volume has at most one owner, and leaves it only with a final content, or by an operator's decision.
//! - A workload starts from a final content only if its host's copy contains that.
//! - These steps delete a copy of an existing volume only if [`crate::DiskCopy::reason_to_keep`] finds no reason against
//!   it, and all data of its successor has been verified.

mod local;
mod ownership;
mod queries;
mod record;
mod recovery;
mod upkeep;

pub use local::{LocalCopy, LocalVolume, PlannedVolumeStep, VolumeKey, VolumeStep, VolumeUser};
pub use queries::WANTED_COPIES;
pub use record::{Attachment, DiskFormat, Integrity, Owner, VolumeContent, VolumeCopy, VolumeRecord};

//! Finds damaged blocks in a volume that a workload is using, and repairs them from another replica.
//!
//! A block is intact if it matches the checksum in the volume's log. All replicas store a block at the same offset, so
//! any of them may supply it, and the checksum decides whether its data is accepted. The model is the scrub of ZFS
//! (zpool-scrub(8)).
//!
//! - [`Scan`] reads the blocks. The background [`Scrubber`], a resync and `pollux volume verify` use it.
//! - [`DamageMap`] has the damaged blocks of one disk, and writes their replacements.
//!
//! Invariant: a repair never overwrites data that the workload has written since the block was found to be damaged.

mod damage_map;
mod scan;
mod scrubber;
#[cfg(test)]
mod tests;

pub(crate) use damage_map::DamageMap;
pub(crate) use scan::{Caching, Scan};
pub use scrubber::{MAX_BYTES_PER_S, RepairAction, Scrubber, interval};

/// Stands for the log in a list of damaged files.
pub(crate) const METADATA: &str = "the metadata";

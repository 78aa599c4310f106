//! Persistent volumes. Their names, attributes and block numbers are in the in-memory tree, and their data is on disk,
//! behind a page cache. `pollux-volume` defines the format.
//!
//! A durability request (`fsync`, `O_SYNC`, `msync`) waits for a *commit* of all changes on that volume. After a power
//! failure, a volume therefore holds its state at one instant, no earlier than the last completed request.
//!
//! An operation that needs data from the disk requests it and fails with [`crate::abi::Errno::WAIT_FOR_DISK`], before
//! it has changed anything. Its syscall then blocks, and runs again.

pub(crate) mod cache;
mod compaction;
pub(crate) mod disk;
pub(crate) mod file;
pub(crate) mod growth;
mod host_files;
pub(crate) mod layer;
mod mapped;
mod mount;
pub(crate) mod paging;
pub(crate) mod writeback;

use crate::ids::Ino;

/// Bit position of the volume index in an inode number.
const VOLUME_SHIFT: u32 = pollux_volume::ID_BITS;

/// Returns the index of the volume that holds an inode.
pub(crate) fn volume_of(ino: Ino) -> Option<usize> {
    ((ino >> VOLUME_SHIFT) as usize).checked_sub(1)
}

/// Returns an inode number without its volume bits.
pub(crate) fn id_of(ino: Ino) -> u64 {
    ino & ((1 << VOLUME_SHIFT) - 1)
}

pub(super) fn ino_of(volume: usize, id: u64) -> Ino {
    (volume as u64 + 1) << VOLUME_SHIFT | id
}

/// Returns the minor device number of a volume.
pub(super) fn minor(volume: usize) -> u16 {
    volume as u16 + 16
}

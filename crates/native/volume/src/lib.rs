//! Persistent volumes: a file tree in a disk image, as data blocks and a log of metadata changes.
//!
//! The crate performs no I/O. [`VolumeReader`] and [`VolumeWriter`] emit disk requests and consume their completions.
//! The caller keeps the metadata in memory. It is either the library OS or a host tool that inspects an image.
//!
//! # Disk layout
//!
//! ```text
//! | superblock 0 | superblock 1 | data blocks | area 0: transaction, ... | area 1: ... |
//! ```
//!
//! Everything is aligned to 4096 bytes. A **transaction** ([`Transaction`]) is a numbered, checksummed header followed
//! by [`Record`]s. One area holds the log, and the newer **superblock** names that area. When the log grows long, the
//! writer compacts it: it writes a full copy of the metadata (a *checkpoint*) to the other area, then a superblock
//! that names that area. A large checkpoint is written in parts, between which commits continue.
//!
//! # Invariants
//!
//! - **Crash consistency.** After a power failure, the volume holds its state at one instant. Transactions apply
//!   atomically and in order, and each starts only after the previous one is durable.
//! - **No overwrite.** Data goes to free blocks. A block is free once the transaction that dropped it is durable. The
//!   log has each block's checksum, so a lost or misplaced write is detected like any other damage.
//! - **No silent loss.** An invalid transaction counts as an interrupted final write only if no later transaction
//!   follows it. Otherwise [`VolumeReader`] reports corruption. To decide, the reader scans up to the superblock's
//!   `horizon` (an upper bound on the end of the log), and requires every transaction up to `last_durable`.
//! - **No stale data.** An area gets a new generation number each time it is rewritten. These numbers are never reused
//!   (`max_generation`), even if a checkpoint was abandoned.
//!
//! Path lookup and permissions are in `pollux-libos`; host image files are in `pollux-storage`.
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;

mod block;
mod entries;
mod packed_map;
mod page_map;
mod reader;
mod record;
mod space;
mod superblock;
mod tree;
mod writer;
mod written_log;

pub use block::{Block, BlockMap, Extent, MAX_REQUEST_BLOCKS, extent_checksum, extents};
pub use entries::{Entries, EntriesByName, Entry};
pub use packed_map::PackedMap;
pub use page_map::PageMap;
pub use reader::{Corruption, LogPosition, VolumeReader};
pub use record::{Checkpoint, FileMetadata, Record, Transaction, Xattrs, inode_bytes, name_bytes, xattr_bytes};
pub use superblock::{CAPACITY_BYTES, Geometry, NEWER_VERSION};
pub use tree::{ID_BITS, MAX_FILE_SIZE, NAME_MAX, ROOT, VolumeInode, VolumeTree};
pub use writer::{VolumeWriter, WriterState};
pub use written_log::WrittenLog;

/// Alignment of all on-disk structures, so that no write touches a block of an earlier write.
pub const BLOCK_BYTES: u64 = 4096;

/// Computes the checksum used throughout the format. It detects corruption, not tampering.
#[must_use]
pub fn checksum(bytes: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(bytes)
}

/// Reads a little-endian `u64` at byte `at`, or 0 if out of bounds.
fn read_u64(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..at + 8).and_then(|field| field.try_into().ok()).map_or(0, u64::from_le_bytes)
}

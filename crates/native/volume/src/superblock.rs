//! The two superblocks of an image, and the sizes of its parts.
//!
//! A new superblock always overwrites the older of the two, so one of them survives any crash.

use crate::{BLOCK_BYTES, checksum, read_u64};
use alloc::vec::Vec;
use core::ops::{Range, RangeInclusive};
use serde::{Deserialize, Serialize};

/// The smallest and the largest capacity in bytes. Block numbers have 32 bits.
pub const CAPACITY_BYTES: RangeInclusive<u64> = 256 << 10..=4 << 40;
const MAX_DATA_BLOCKS: u64 = 1 << 32;

const MAGIC: u64 = u64::from_le_bytes(*b"PXVOLUME");
const VERSION: u64 = 3;
/// The reason of a [`crate::Corruption`] that is none.
pub const NEWER_VERSION: &str = "written by a newer version of Pollux";
/// Number of 64-bit fields in a superblock, excluding the checksum.
const FIELD_COUNT: usize = 14;

/// The sizes of a volume and its parts, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Geometry {
    /// How much the files may take.
    pub capacity: u64,
    /// The length of the image, which is a sparse file.
    pub image_bytes: u64,
    /// The length of each of the two log areas.
    pub(crate) area_bytes: u64,
}

impl Geometry {
    /// Returns the geometry of a new volume, or `None` if `capacity` is outside [`CAPACITY_BYTES`].
    #[must_use]
    pub fn new(capacity: u64) -> Option<Self> {
        Self::default().resized(capacity)
    }

    /// Returns the geometry in the newer valid one of an image's first two blocks. `None` if neither is valid, or if a
    /// newer version has written one. The image may be shorter than the result says.
    #[must_use]
    pub fn from_superblocks(superblocks: &[u8]) -> Option<Self> {
        let (superblock, _) = Superblock::select_newest(superblocks, u64::MAX).ok()?;
        Some(superblock.geometry)
    }

    /// Returns the geometry after a change of the capacity. The image never shrinks.
    #[must_use]
    pub fn resized(self, capacity: u64) -> Option<Self> {
        let capacity = CAPACITY_BYTES.contains(&capacity).then(|| capacity.next_multiple_of(BLOCK_BYTES))?;
        // One commit may replace every block.
        let data_end = 2 * BLOCK_BYTES + 2 * capacity;
        let area_bytes = Self::area_bytes_for(capacity);
        if data_end <= self.data_blocks().end * BLOCK_BYTES && area_bytes <= self.area_bytes {
            return Some(Self { capacity, ..self });
        }
        // The new log must not overwrite the old one.
        Some(Self { capacity, image_bytes: data_end.max(self.image_bytes) + 2 * area_bytes, area_bytes })
    }

    fn area_bytes_for(capacity: u64) -> u64 {
        (capacity / 16 + (256 << 10)).next_multiple_of(BLOCK_BYTES)
    }

    /// Returns the limit on the sum of [`crate::inode_bytes`], [`crate::name_bytes`] and [`crate::xattr_bytes`]. The
    /// other half of a log area is for block numbers and later transactions.
    #[must_use]
    pub fn max_metadata_bytes(self) -> u64 {
        self.area_bytes / 2
    }

    pub(crate) fn data_blocks(self) -> Range<u64> {
        2..((self.image_bytes - 2 * self.area_bytes) / BLOCK_BYTES).min(MAX_DATA_BLOCKS)
    }

    fn is_valid(self) -> bool {
        let Self { capacity, image_bytes, area_bytes } = self;
        image_bytes < 1 << 60
            && area_bytes < image_bytes / 2
            // A reader may need memory for a whole area, and an image is twice as long as its largest capacity.
            && area_bytes <= Self::area_bytes_for(image_bytes / 2)
            && (image_bytes | area_bytes).is_multiple_of(BLOCK_BYTES)
            && self.resized(capacity) == Some(self)
    }

    /// Returns the first blocks of a new image; the rest is zeros. New images of equal size are identical, so the
    /// primary's host and the backup's host can each create their own.
    #[must_use]
    pub fn initial_superblocks(self) -> Vec<u8> {
        let first = Superblock { geometry: self, sequence: 1, generation: 1, max_generation: 1, ..Default::default() };
        let mut superblocks = Superblock { horizon: first.log_area().start, ..first }.to_block();
        superblocks.resize(2 * BLOCK_BYTES as usize, 0);
        superblocks
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Superblock {
    /// Volume ID, or 0 if the volume has never been written.
    pub(crate) id: u64,
    pub(crate) geometry: Geometry,
    /// Higher in the newer superblock.
    pub(crate) sequence: u64,
    /// Generation of the current log. An area gets a new generation each time it is rewritten.
    pub(crate) generation: u64,
    /// Index of the area that holds the log.
    pub(crate) area: u64,
    /// Number of the last transaction that was durable when this superblock was written.
    pub(crate) last_durable: u64,
    /// Image offset that no transaction extends beyond.
    pub(crate) horizon: u64,
    /// Highest generation ever started.
    pub(crate) max_generation: u64,
    /// No data block from this number on had been written.
    pub(crate) high_water_mark: u64,
    /// The commit number minus the number of transactions in the log, modulo 2^64.
    pub(crate) commit_offset: u64,
}

impl Superblock {
    /// Returns the volume's commit number if its log ends before the transaction `next_transaction`.
    pub(crate) fn commit_number(&self, next_transaction: u64) -> u64 {
        self.commit_offset.wrapping_add(next_transaction - 1)
    }

    /// Returns the byte range of the area that holds the log.
    pub(crate) fn log_area(&self) -> Range<u64> {
        let start = self.geometry.image_bytes - (2 - self.area) * self.geometry.area_bytes;
        start..start + self.geometry.area_bytes
    }

    /// Returns the fields that follow the magic number and the version, in their order on disk.
    fn fields(&mut self) -> [&mut u64; FIELD_COUNT - 2] {
        let Self {
            id,
            geometry,
            sequence,
            generation,
            area,
            last_durable,
            horizon,
            max_generation,
            high_water_mark,
            commit_offset,
        } = self;
        let Geometry { capacity, image_bytes, area_bytes } = geometry;
        [
            id,
            capacity,
            image_bytes,
            area_bytes,
            sequence,
            generation,
            area,
            last_durable,
            horizon,
            max_generation,
            high_water_mark,
            commit_offset,
        ]
    }

    pub(crate) fn to_block(mut self) -> Vec<u8> {
        let words = [MAGIC, VERSION].into_iter().chain(self.fields().map(|field| *field));
        let mut block: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();
        block.extend_from_slice(&checksum(&block).to_le_bytes());
        block.resize(BLOCK_BYTES as usize, 0);
        block
    }

    pub(crate) fn parse(block: &[u8]) -> Option<Self> {
        let mut superblock = Self::default();
        for (field, index) in superblock.fields().into_iter().zip(2..) {
            *field = read_u64(block, index * 8);
        }
        let is_valid = block.len() == BLOCK_BYTES as usize
            && checksum(&block[..FIELD_COUNT * 8]) == read_u64(block, FIELD_COUNT * 8)
            && [read_u64(block, 0), read_u64(block, 8)] == [MAGIC, VERSION];
        (is_valid && superblock.is_consistent()).then_some(superblock)
    }

    fn is_consistent(&self) -> bool {
        self.geometry.is_valid()
            && self.area < 2
            && self.horizon.is_multiple_of(BLOCK_BYTES)
            && (self.log_area().start..=self.log_area().end).contains(&self.horizon)
            && self.max_generation >= self.generation
            && self.sequence < u64::MAX / 2
            && self.max_generation < u64::MAX / 2
            && self.last_durable < u64::MAX / 2
    }

    /// Returns whether `slot` holds a torn or corrupt superblock, as opposed to a valid one or zeros.
    pub(crate) fn is_corrupt(superblocks: &[u8], slot: u64) -> bool {
        let block = &superblocks[(slot * BLOCK_BYTES) as usize..][..BLOCK_BYTES as usize];
        Self::parse(block).is_none() && block.iter().any(|&byte| byte != 0)
    }

    /// Returns the newer valid superblock and its slot.
    pub(crate) fn select_newest(superblocks: &[u8], image_bytes: u64) -> Result<(Self, u64), &'static str> {
        let blocks = superblocks.chunks(BLOCK_BYTES as usize);
        let has_magic = |block: &[u8]| read_u64(block, 0) == MAGIC;
        // A newer version may have overwritten only one of the two superblocks.
        if blocks.clone().any(|block| has_magic(block) && read_u64(block, 8) > VERSION) {
            return Err(NEWER_VERSION);
        }
        let candidates =
            blocks.clone().map(Self::parse).zip(0..).filter_map(|(superblock, slot)| Some((superblock?, slot)));
        let Some((superblock, slot)) = candidates.max_by_key(|(superblock, _)| superblock.sequence) else {
            return Err(if blocks.clone().any(|block| has_magic(block) && read_u64(block, 8) < VERSION) {
                "written by an older version of Pollux"
            } else if blocks.clone().any(has_magic) {
                "both superblocks are corrupt"
            } else {
                "not a volume image"
            });
        };
        // An interrupted resize leaves a longer image.
        if superblock.geometry.image_bytes > image_bytes {
            return Err("image is truncated");
        }
        Ok((superblock, slot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_area_is_no_larger_than_any_capacity_needs() {
        let large = Geometry::new(100 << 30).expect("a valid capacity");
        let shrunk = large.resized(*CAPACITY_BYTES.start()).expect("a valid capacity");
        assert!(large.is_valid() && shrunk.is_valid());
        assert!(!Geometry { area_bytes: 90 << 30, ..shrunk }.is_valid());
    }
}

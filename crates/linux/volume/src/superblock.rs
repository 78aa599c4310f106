//! The two superblocks of an image, and the location of its two log areas.
//!
//! A new superblock always overwrites the older of the two, so one of them survives any crash.

use crate::{BLOCK_BYTES, checksum, read_u64};
use alloc::vec::Vec;
use core::ops::Range;

pub const MIN_IMAGE_BYTES: u64 = 1 << 20;
/// Ratio of image size to capacity. An image has two areas, each with space for a checkpoint followed by a
/// log.
const IMAGE_TO_CAPACITY_RATIO: u64 = 5;

const MAGIC: u64 = u64::from_le_bytes(*b"PXVOLUME");
const VERSION: u64 = 1;
/// Number of 64-bit fields in a superblock, excluding the checksum.
const FIELD_COUNT: usize = 10;

/// Returns how many bytes of file data an image of this size can hold.
#[must_use]
pub fn capacity(image_bytes: u64) -> u64 {
    image_bytes / IMAGE_TO_CAPACITY_RATIO
}

/// Returns the image size in bytes needed for `capacity` bytes of file data.
#[must_use]
pub fn image_bytes(capacity: u64) -> u64 {
    capacity.saturating_mul(IMAGE_TO_CAPACITY_RATIO).clamp(MIN_IMAGE_BYTES, 1 << 60).next_multiple_of(BLOCK_BYTES)
}

/// Returns the first blocks of a new image of size `bytes`; the rest is zeros. New images of equal size are identical,
/// so the primary's host and the backup's host can each create their own.
#[must_use]
pub fn initial_superblocks(bytes: u64) -> Vec<u8> {
    let horizon = area(bytes, 0).start;
    let superblock =
        Superblock { id: 0, bytes, sequence: 1, generation: 1, area: 0, last_durable: 0, horizon, max_generation: 1 };
    let mut superblocks = superblock.to_block();
    superblocks.resize(2 * BLOCK_BYTES as usize, 0);
    superblocks
}

/// Returns the byte range of area `index` in an image of size `bytes`.
pub(crate) fn area(bytes: u64, index: u64) -> Range<u64> {
    let len = bytes.saturating_sub(2 * BLOCK_BYTES) / 2 / BLOCK_BYTES * BLOCK_BYTES;
    let start = 2 * BLOCK_BYTES + index * len;
    start..start + len
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Superblock {
    /// Volume ID, or 0 if the volume has never been written.
    pub(crate) id: u64,
    /// Image size.
    pub(crate) bytes: u64,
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
}

impl Superblock {
    pub(crate) fn to_block(self) -> Vec<u8> {
        let Self { id, bytes, sequence, generation, area, last_durable, horizon, max_generation } = self;
        let words: [u64; FIELD_COUNT] =
            [MAGIC, VERSION, id, bytes, sequence, generation, area, last_durable, horizon, max_generation];
        let mut block: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        block.extend_from_slice(&checksum(&block).to_le_bytes());
        block.resize(BLOCK_BYTES as usize, 0);
        block
    }

    fn parse(block: &[u8]) -> Option<Self> {
        let [magic, version, id, bytes, sequence, generation, area, last_durable, horizon, max_generation]: [u64;
            FIELD_COUNT] = core::array::from_fn(|i| read_u64(block, i * 8));
        let is_valid = block.len() == BLOCK_BYTES as usize
            && checksum(&block[..FIELD_COUNT * 8]) == read_u64(block, FIELD_COUNT * 8);
        let superblock = Self { id, bytes, sequence, generation, area, last_durable, horizon, max_generation };
        (is_valid && magic == MAGIC && version == VERSION && superblock.is_consistent()).then_some(superblock)
    }

    fn is_consistent(&self) -> bool {
        let area = area(self.bytes, self.area.min(1));
        self.bytes >= MIN_IMAGE_BYTES
            && self.bytes < 1 << 62
            && self.area < 2
            && self.horizon.is_multiple_of(BLOCK_BYTES)
            && (area.start..=area.end).contains(&self.horizon)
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
            return Err("written by a newer version of Pollux");
        }
        let candidates =
            blocks.clone().map(Self::parse).zip(0..).filter_map(|(superblock, slot)| Some((superblock?, slot)));
        let Some((superblock, slot)) = candidates.max_by_key(|(superblock, _)| superblock.sequence) else {
            return Err(if blocks.clone().any(has_magic) {
                "both superblocks are corrupt"
            } else {
                "not a volume image"
            });
        };
        if superblock.bytes != image_bytes {
            return Err("image was truncated or extended after its creation");
        }
        Ok((superblock, slot))
    }
}

//! The heads of an image, and where its areas are.
//!
//! Invariant: a head is written over the older one of the two, so that one of them is whole whatever happens.

use crate::{BLOCK_BYTES, sum, word};
use alloc::vec::Vec;
use core::ops::Range;

/// The smallest image.
pub const IMAGE_BYTES_MIN: u64 = 1 << 20;
/// An image is so many times as large as what it holds: two areas, and room in each for a log behind a base.
const SHARE: u64 = 5;

const MAGIC: u64 = u64::from_le_bytes(*b"PXVOLUME");
const VERSION: u64 = 1;
/// Words of a head, without its checksum.
const WORDS: usize = 10;

/// Bytes that an image of this size can hold.
#[must_use]
pub fn capacity(image_bytes: u64) -> u64 {
    image_bytes / SHARE
}

/// Bytes of the image that can hold so much.
#[must_use]
pub fn image_bytes(capacity: u64) -> u64 {
    capacity.saturating_mul(SHARE).clamp(IMAGE_BYTES_MIN, 1 << 60).next_multiple_of(BLOCK_BYTES)
}

/// What a new image begins with; the rest of its `bytes` is zeros. New images of one size are equal, so that each host of a
/// pair can make its own.
#[must_use]
pub fn new_heads(bytes: u64) -> Vec<u8> {
    let horizon = area(bytes, 0).start;
    let head = Head { id: 0, bytes, sequence: 1, generation: 1, area: 0, solid: 0, horizon, spent: 1 };
    let mut heads = head.to_block();
    heads.resize(2 * BLOCK_BYTES as usize, 0);
    heads
}

/// Where an area is on an image of so many bytes.
pub(crate) fn area(bytes: u64, index: u64) -> Range<u64> {
    let len = bytes.saturating_sub(2 * BLOCK_BYTES) / 2 / BLOCK_BYTES * BLOCK_BYTES;
    let start = 2 * BLOCK_BYTES + index * len;
    start..start + len
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Head {
    /// Tells the volume from others; 0: nobody has written to it.
    pub(crate) id: u64,
    /// Of the image.
    pub(crate) bytes: u64,
    /// The newer head has the higher one.
    pub(crate) sequence: u64,
    /// Of the log.
    pub(crate) generation: u64,
    /// Which area the log is in.
    pub(crate) area: u64,
    /// The last transaction that was on stable storage when this was written.
    pub(crate) solid: u64,
    /// No transaction reaches beyond this byte of the image.
    pub(crate) horizon: u64,
    /// The highest generation that was ever begun.
    pub(crate) spent: u64,
}

impl Head {
    pub(crate) fn to_block(self) -> Vec<u8> {
        let Self { id, bytes, sequence, generation, area, solid, horizon, spent } = self;
        let words: [u64; WORDS] =
            [MAGIC, VERSION, id, bytes, sequence, generation, area, solid, horizon, spent];
        let mut block: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        block.extend_from_slice(&sum(&block).to_le_bytes());
        block.resize(BLOCK_BYTES as usize, 0);
        block
    }

    fn read(block: &[u8]) -> Option<Self> {
        let [magic, version, id, bytes, sequence, generation, area, solid, horizon, spent]: [u64; WORDS] =
            core::array::from_fn(|i| word(block, i * 8));
        let is_whole =
            block.len() == BLOCK_BYTES as usize && sum(&block[..WORDS * 8]) == word(block, WORDS * 8);
        let head = Self { id, bytes, sequence, generation, area, solid, horizon, spent };
        (is_whole && magic == MAGIC && version == VERSION && head.is_sound()).then_some(head)
    }

    fn is_sound(&self) -> bool {
        let area = area(self.bytes, self.area.min(1));
        self.bytes >= IMAGE_BYTES_MIN
            && self.bytes < 1 << 62
            && self.area < 2
            && self.horizon.is_multiple_of(BLOCK_BYTES)
            && (area.start..=area.end).contains(&self.horizon)
            && self.spent >= self.generation
            && self.sequence < u64::MAX / 2
            && self.spent < u64::MAX / 2
            && self.solid < u64::MAX / 2
    }

    /// Whether there was a head that cannot be read: its write was cut off, or it is damaged.
    pub(crate) fn is_lost(heads: &[u8], slot: u64) -> bool {
        let block = &heads[(slot * BLOCK_BYTES) as usize..][..BLOCK_BYTES as usize];
        Self::read(block).is_none() && block.iter().any(|&byte| byte != 0)
    }

    /// The newer of the two heads, and which one it is.
    pub(crate) fn choose(heads: &[u8], image_bytes: u64) -> Result<(Self, u64), &'static str> {
        let blocks = heads.chunks(BLOCK_BYTES as usize);
        let is_ours = |block: &[u8]| word(block, 0) == MAGIC;
        // Who knows more has written over one head, and left the other.
        if blocks.clone().any(|block| is_ours(block) && word(block, 8) > VERSION) {
            return Err("a newer version of Pollux has written it");
        }
        let found = blocks.clone().map(Self::read).zip(0..).filter_map(|(head, slot)| Some((head?, slot)));
        let Some((head, slot)) = found.max_by_key(|(head, _)| head.sequence) else {
            return Err(if blocks.clone().any(is_ours) {
                "both of its heads are damaged"
            } else {
                "it holds no volume"
            });
        };
        if head.bytes != image_bytes {
            return Err("it has been cut off, or made longer, since it was made");
        }
        Ok((head, slot))
    }
}

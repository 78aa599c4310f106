//! Sums of a part of a disk at one instant, while the guest goes on writing.
//!
//! The instant is a marker in the disk's queue. Pieces are summed one after the other by a thread of its own; a piece that
//! is about to be written first is summed before that. So two hosts whose disks were asked for the same up to a record of
//! the log get equal sums there, or their images differ.
//!
//! Not here: who compares them (`crate::verify`).

use super::blocks::Blocks;
use crate::image::Image;
use pollux_codec::mirror::{BLOCK_BYTES, EXTENT_BYTES};
use pollux_types::DiskRange;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Most sums of one part: what an answer may have.
pub const SUMS_MAX: u64 = 1024;

/// How long the pieces of a part are that get a sum each.
#[must_use]
pub const fn piece_bytes(len: u64) -> u64 {
    let unit = unit_bytes(len);
    let piece = len.div_ceil(SUMS_MAX).next_multiple_of(unit);
    if piece == 0 { unit } else { piece }
}

/// What is read at a time: so small that a write does not wait for long.
const fn unit_bytes(len: u64) -> u64 {
    if len > SUMS_MAX * BLOCK_BYTES { EXTENT_BYTES } else { BLOCK_BYTES }
}

/// What an answer is given to; no sums: the disk cannot be read.
pub(crate) type Answer = Box<dyn FnOnce(Vec<u64>) + Send>;

/// A part that is being summed.
pub(crate) struct Summing {
    part: DiskRange,
    /// Units that are still to be summed.
    left: Blocks,
    /// All before this one are.
    at: u64,
    sums: Vec<u64>,
    answer: Option<Answer>,
}

impl std::fmt::Debug for Summing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Summing").field("part", &self.part).finish_non_exhaustive()
    }
}

impl Summing {
    pub(crate) fn new(part: DiskRange, image: &Image, answer: Answer) -> Self {
        let len = part.len.min(image.bytes().saturating_sub(part.offset));
        let part = DiskRange { len, ..part };
        let units = len.div_ceil(unit_bytes(len));
        let mut left = Blocks::new(units);
        left.insert(0..units);
        let sums = vec![0; len.div_ceil(piece_bytes(len)) as usize];
        Self { part, left, at: 0, sums, answer: Some(answer) }
    }

    /// These bytes of the disk are about to be written.
    pub(crate) fn before(&mut self, image: &Image, bytes: &Range<u64>) {
        let (unit, start) = (unit_bytes(self.part.len), self.part.offset);
        let first = bytes.start.saturating_sub(start) / unit;
        let end = bytes.end.saturating_sub(start).div_ceil(unit);
        let mut at = first;
        while let Some(run) = self.left.first_run(at..end, 1) {
            at = run.end;
            self.sum(image, run.start);
        }
    }

    /// Sums the next piece; false if that was the last one, and the answer is given.
    pub(crate) fn go_on(&mut self, image: &Image) -> bool {
        if let Some(run) = self.left.next_run(self.at, 1) {
            self.at = run.end;
            self.sum(image, run.start);
        }
        if self.left.count() == 0
            && let Some(answer) = self.answer.take()
        {
            answer(std::mem::take(&mut self.sums));
        }
        self.answer.is_some()
    }

    fn sum(&mut self, image: &Image, number: u64) {
        let DiskRange { id, offset, len, .. } = self.part;
        let (unit, piece) = (unit_bytes(len), piece_bytes(len));
        let at = number * unit;
        let Ok(content) = image.read(offset + at, unit.min(len - at) as usize) else {
            // Nobody can say what is there.
            (self.left, self.sums) = (Blocks::default(), Vec::new());
            return;
        };
        self.left.remove(number..number + 1);
        // The order in which a piece's units are summed does not matter.
        if let Some(sum) = self.sums.get_mut((at / piece) as usize) {
            *sum = sum.wrapping_add(xxh3_64_with_seed(&content, id ^ number));
        }
    }
}

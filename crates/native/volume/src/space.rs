//! Free data blocks: which of them the next write uses, and which are returned to the host.
//!
//! A write into a hole of the image costs the host's file system a journal commit, so some freed blocks stay allocated
//! for reuse. They are discarded when they exceed a sixth of the blocks in use.

use alloc::collections::{BTreeMap, BTreeSet};
use core::ops::Range;
use serde::{Deserialize, Serialize};

/// This many freed blocks are kept even in an empty volume.
const MIN_KEPT_BLOCKS: u64 = 256;

/// Disjoint ranges of block numbers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct RangeSet {
    ends: BTreeMap<u64, u64>,
    /// The length and the start of each range.
    by_len: BTreeSet<(u64, u64)>,
    total: u64,
}

impl RangeSet {
    fn insert(&mut self, mut range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        while let Some((&start, &end)) = self.ends.range(..=range.end).next_back()
            && end >= range.start
        {
            assert!(end == range.start || start == range.end, "the blocks {range:?} are free already");
            self.remove(start..end);
            range = start.min(range.start)..end.max(range.end);
        }
        self.ends.insert(range.start, range.end);
        self.by_len.insert((range.end - range.start, range.start));
        self.total += range.end - range.start;
    }

    fn remove(&mut self, range: Range<u64>) {
        let end = self.ends.remove(&range.start);
        assert_eq!(end, Some(range.end), "only whole ranges are removed");
        self.by_len.remove(&(range.end - range.start, range.start));
        self.total -= range.end - range.start;
    }

    fn overlaps(&self, range: &Range<u64>) -> bool {
        !range.is_empty() && self.ends.range(..range.end).next_back().is_some_and(|(_, end)| *end > range.start)
    }

    /// Takes `count` blocks from the shortest range that has them. If none has, `may_be_short` takes the longest.
    fn take(&mut self, count: u64, may_be_short: bool) -> Option<Range<u64>> {
        let &(len, start) = match self.by_len.range((count, 0)..).next() {
            Some(long_enough) => long_enough,
            None if may_be_short => self.by_len.last()?,
            None => return None,
        };
        self.remove(start..start + len);
        self.insert(start + count..start + len);
        Some(start..start + count.min(len))
    }
}

/// The free blocks of a volume.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct FreeSpace {
    /// Blocks that may occupy space on the host.
    written: RangeSet,
    holes: RangeSet,
    pub(crate) used: u64,
    /// No block from here on has been allocated.
    pub(crate) high_water_mark: u64,
}

impl FreeSpace {
    /// Returns the part of `blocks` that is not `used`. Fails if a block is used twice, or lies outside.
    pub(crate) fn new(
        blocks: Range<u64>,
        high_water_mark: u64,
        used: impl Iterator<Item = u64>,
    ) -> Result<Self, &'static str> {
        let mut runs = alloc::vec::Vec::<Range<u64>>::new();
        for number in used {
            match runs.last_mut() {
                Some(last) if last.end == number => last.end += 1,
                _ => runs.push(number..number + 1),
            }
        }
        runs.sort_unstable_by_key(|run| run.start);
        let mut space = Self::default();
        let mut at = blocks.start;
        for run in runs {
            if run.start < at || run.end > blocks.end {
                return Err("a data block is used twice, or lies outside the data area");
            }
            space.written.insert(at..run.start);
            space.used += run.end - run.start;
            at = run.end;
        }
        space.high_water_mark = high_water_mark.clamp(at, blocks.end);
        space.written.insert(at..space.high_water_mark);
        space.add_holes(space.high_water_mark..blocks.end);
        Ok(space)
    }

    pub(crate) fn add_holes(&mut self, blocks: Range<u64>) {
        assert!(!self.written.overlaps(&blocks), "the blocks {blocks:?} are free already");
        self.holes.insert(blocks);
    }

    pub(crate) fn available(&self) -> u64 {
        self.written.total + self.holes.total
    }

    /// Allocates between 1 and `count` consecutive blocks.
    pub(crate) fn allocate(&mut self, count: u64) -> Option<Range<u64>> {
        // Scattered blocks need several requests, so they are used only when there are many.
        let uses_fragments = self.written.total > self.max_kept() / 2 || self.holes.total == 0;
        let blocks = match self.written.take(count, uses_fragments) {
            Some(blocks) => blocks,
            None => self.holes.take(count, true)?,
        };
        assert!((1..=count).contains(&(blocks.end - blocks.start)), "an allocation makes progress");
        self.used += blocks.end - blocks.start;
        self.high_water_mark = self.high_water_mark.max(blocks.end);
        Some(blocks)
    }

    /// Frees blocks that are in use. A block that was freed twice would later belong to two files.
    pub(crate) fn free(&mut self, blocks: Range<u64>) {
        let count = blocks.end - blocks.start;
        assert!(count <= self.used && blocks.end <= self.high_water_mark, "the blocks {blocks:?} were never allocated");
        assert!(!self.holes.overlaps(&blocks), "the blocks {blocks:?} are free already");
        self.used -= count;
        self.written.insert(blocks);
    }

    fn max_kept(&self) -> u64 {
        self.used / 6 + MIN_KEPT_BLOCKS
    }

    /// Returns at most `max` blocks that the caller must discard before any later write.
    pub(crate) fn next_discard(&mut self, max: u64) -> Option<Range<u64>> {
        if self.written.total <= self.max_kept() {
            return None;
        }
        let blocks = self.written.take(max, true)?;
        self.holes.insert(blocks.clone());
        Some(blocks)
    }
}

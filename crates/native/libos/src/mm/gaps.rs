//! An index of the free addresses from which `mmap` allocates, so that finding some does not visit every mapping.
//!
//! Invariant: the gaps are exactly the maximal ranges within [`MMAP_AREAS`] that no mapping overlaps.

use crate::mm::address_space::MMAP_AREAS;
use crate::mm::ranges::RangeMap;
use crate::vma::{PAGE, Vma};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::ops::Range;
use serde::{Deserialize, Serialize};

/// A size class has the lengths whose page counts start with the same bits, of which there are this many.
const CLASS_BITS: u32 = 3;

/// Returns the shortest length in the size class of `len`, which is at least a page.
fn size_class(len: u64) -> u64 {
    let dropped_bits = (len.max(PAGE).ilog2() + 1).saturating_sub(CLASS_BITS);
    len >> dropped_bits << dropped_bits
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Gaps {
    /// The end of each gap, by its start.
    ends: BTreeMap<u64, u64>,
    /// The size class and the start of each gap.
    by_class: BTreeSet<(u64, u64)>,
}

impl Default for Gaps {
    fn default() -> Self {
        let mut gaps = Self { ends: BTreeMap::new(), by_class: BTreeSet::new() };
        for area in MMAP_AREAS {
            gaps.insert(area);
        }
        gaps
    }
}

impl Gaps {
    fn insert(&mut self, gap: Range<u64>) {
        if !gap.is_empty() {
            self.ends.insert(gap.start, gap.end);
            self.by_class.insert((size_class(gap.end - gap.start), gap.start));
        }
    }

    /// Follows a change of `vmas` that has mapped or unmapped addresses in `changed`.
    pub(crate) fn update(&mut self, vmas: &RangeMap<Vma>, changed: &Range<u64>) {
        for area in MMAP_AREAS {
            let part = changed.start.max(area.start)..changed.end.min(area.end);
            if !part.is_empty() {
                self.rebuild(vmas, part);
            }
        }
    }

    fn rebuild(&mut self, vmas: &RangeMap<Vma>, mut range: Range<u64>) {
        let touching = self.ends.range(..=range.end).rev().take_while(|(_, end)| **end >= range.start);
        for gap in Vec::from_iter(touching.map(|(start, end)| *start..*end)) {
            self.ends.remove(&gap.start);
            self.by_class.remove(&(size_class(gap.end - gap.start), gap.start));
            range = range.start.min(gap.start)..range.end.max(gap.end);
        }
        let mut at = range.start;
        for (mapped, _) in vmas.overlapping(range.clone()) {
            self.insert(at..mapped.start);
            at = mapped.end;
        }
        self.insert(at..range.end);
    }

    /// Returns the start of the highest free range of `len` bytes.
    pub(crate) fn highest(&self, len: u64) -> Option<u64> {
        let mut best_end = None;
        let mut next_class = size_class(len);
        while let Some(&(class, _)) = self.by_class.range((next_class, 0)..).next() {
            let higher = self.by_class.range((class, best_end.unwrap_or(0))..=(class, u64::MAX));
            let mut gaps = higher.rev().map(|(_, start)| *start..self.ends[start]);
            if let Some(gap) = gaps.find(|gap| gap.end - gap.start >= len) {
                best_end = Some(gap.end);
            }
            next_class = class + 1;
        }
        best_end.map(|end| end - len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mm::address_space::READ_WRITE;
    use crate::vma::VmaName;

    #[test]
    fn index_finds_what_a_search_of_all_mappings_finds() {
        let mut vmas = RangeMap::default();
        let mut gaps = Gaps::default();
        let mut state = 1u64;
        let mut random_bytes = |max_pages: u64| {
            state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            ((state >> 33) % max_pages + 1) * PAGE
        };
        for round in 0..5000 {
            let start = MMAP_AREAS[0].end - random_bytes(2000);
            let range = start..start + random_bytes(40);
            if round % 3 == 0 {
                vmas.remove(range.clone());
            } else {
                vmas.insert(range.clone(), Vma::private(READ_WRITE, VmaName::None));
            }
            gaps.update(&vmas, &range);
            let len = random_bytes(50);
            assert_eq!(gaps.highest(len), vmas.highest_gap(MMAP_AREAS[0].clone(), len), "round {round}");
        }
        assert_eq!(gaps.highest(u64::MAX / PAGE * PAGE), None);
    }
}

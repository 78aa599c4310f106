//! An interval map from address ranges to values, used by the library OS and by backends.
//!
//! Ranges are never empty and never overlap. Inserting a range splits or replaces the ranges that it
//! overlaps.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::cell::Cell;
use core::ops::Range;
use serde::{Deserialize, Serialize};

/// Syscalls mostly access a few ranges, such as a stack and a heap.
const CACHED_RANGES: usize = 8;

/// A value whose range can be split.
pub trait Split: Copy {
    /// Returns the value for the same range without its first `bytes`.
    #[must_use]
    fn skip_bytes(&self, bytes: u64) -> Self;
}

/// A map from disjoint address ranges to values.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RangeMap<T: Copy> {
    /// Maps each start address to the exclusive end and the value.
    ranges: BTreeMap<u64, (u64, T)>,
    /// The last results of [`RangeMap::get_cached`], newest first. Every change empties it.
    #[serde(skip, default = "Default::default")]
    cache: [Cell<Option<(u64, u64, T)>>; CACHED_RANGES],
}

impl<T: Copy> Default for RangeMap<T> {
    fn default() -> Self {
        Self { ranges: BTreeMap::new(), cache: Default::default() }
    }
}

impl<T: Split> RangeMap<T> {
    /// Returns the range that contains `addr`.
    #[must_use]
    pub fn get(&self, addr: u64) -> Option<(Range<u64>, &T)> {
        let (&start, (end, value)) = self.ranges.range(..=addr).next_back()?;
        (addr < *end).then_some((start..*end, value))
    }

    /// Like [`RangeMap::get`], and faster for a range that it has returned recently.
    #[must_use]
    #[inline]
    pub fn get_cached(&self, addr: u64) -> Option<(Range<u64>, T)> {
        let cached = self.cache.iter().map_while(Cell::get).find(|(start, end, _)| (*start..*end).contains(&addr));
        let (start, end, value) = cached.or_else(|| {
            let found = self.get(addr).map(|(range, value)| (range.start, range.end, *value))?;
            self.cache.iter().try_fold(found, |newer, slot| slot.replace(Some(newer)));
            Some(found)
        })?;
        Some((start..end, value))
    }

    /// Returns the ranges that overlap `range`, unclipped and in ascending order.
    pub fn overlapping(&self, range: Range<u64>) -> impl DoubleEndedIterator<Item = (Range<u64>, &T)> {
        let first = self.get(range.start).map_or(range.start, |(found, _)| found.start);
        let end = range.end.max(first);
        self.ranges.range(first..end).map(|(&start, (end, value))| (start..*end, value))
    }

    /// Returns all ranges in ascending order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (Range<u64>, &T)> {
        self.ranges.iter().map(|(&start, (end, value))| (start..*end, value))
    }

    /// Returns the number of ranges.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    /// Returns whether the map is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Removes the parts that lie within `range`, and returns them in ascending order.
    pub fn remove(&mut self, range: Range<u64>) -> Vec<(Range<u64>, T)> {
        if range.is_empty() {
            return Vec::new();
        }
        self.cache = Default::default();
        let mut removed = Vec::new();
        // From the top down, one search finds each part. A `fork` and an `exit` do this for every region.
        while let Some((&start, entry)) = self.ranges.range_mut(..range.end).next_back() {
            let (end, value) = *entry;
            if end <= range.start {
                break;
            }
            if start < range.start {
                *entry = (range.start, value);
            } else {
                self.ranges.remove(&start);
            }
            if end > range.end {
                self.ranges.insert(range.end, (end, value.skip_bytes(range.end - start)));
            }
            let part = start.max(range.start)..end.min(range.end);
            removed.push((part.clone(), value.skip_bytes(part.start - start)));
            if start <= range.start {
                break;
            }
        }
        removed.reverse();
        removed
    }

    /// Sets the value of `range`, replacing any overlapped parts.
    pub fn insert(&mut self, range: Range<u64>, value: T) {
        if !range.is_empty() {
            self.remove(range.clone());
            self.ranges.insert(range.start, (range.end, value));
        }
    }

    /// Modifies the values within `range`, splitting at its bounds.
    pub fn update(&mut self, range: Range<u64>, mut change: impl FnMut(&mut T)) {
        for (range, mut value) in self.remove(range) {
            change(&mut value);
            self.ranges.insert(range.start, (range.end, value));
        }
    }

    /// Merges adjacent ranges in and around `range` if `can_merge` allows it.
    pub fn merge(&mut self, range: Range<u64>, can_merge: impl Fn(&Range<u64>, &T, &T) -> bool) {
        self.cache = Default::default();
        let first = self.ranges.range(..range.start).next_back().map_or(range.start, |(&start, _)| start);
        let mut candidates = self.ranges.range_mut(first..=range.end.max(first));
        let Some((&first_start, mut left)) = candidates.next() else { return };
        let mut left_start = first_start;
        let mut merged_starts = Vec::new();
        for (&right_start, right) in candidates {
            let (left_end, left_value) = *left;
            let (right_end, right_value) = *right;
            if left_end == right_start && can_merge(&(left_start..left_end), &left_value, &right_value) {
                *left = (right_end, left_value);
                merged_starts.push(right_start);
            } else {
                left_start = right_start;
                left = right;
            }
        }
        for start in merged_starts {
            self.ranges.remove(&start);
        }
    }

    /// Returns the start of the highest gap of `len` bytes in `bounds`.
    #[must_use]
    pub fn highest_gap(&self, bounds: Range<u64>, len: u64) -> Option<u64> {
        let mut end = bounds.end;
        for (&start, (range_end, _)) in self.ranges.range(..bounds.end).rev() {
            if end.checked_sub(*range_end).is_some_and(|gap| gap >= len) && end - len >= bounds.start {
                return Some(end - len);
            }
            end = end.min(start);
            if end <= bounds.start {
                return None;
            }
        }
        end.checked_sub(len).filter(|&start| start >= bounds.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Split for u64 {
        fn skip_bytes(&self, bytes: u64) -> Self {
            self + bytes
        }
    }

    #[test]
    fn insert_splits_overlapped_ranges() {
        let mut ranges = RangeMap::default();
        ranges.insert(0..100, 0);
        ranges.insert(30..40, 1000);
        let all: Vec<_> = ranges.iter().map(|(range, &value)| (range, value)).collect();
        assert_eq!(all, [(0..30, 0), (30..40, 1000), (40..100, 40)]);
        assert_eq!(ranges.overlapping(35..45).count(), 2);
        assert_eq!(ranges.highest_gap(0..100, 1), None);
        ranges.remove(50..60);
        assert_eq!(ranges.highest_gap(0..100, 10), Some(50));
        assert_eq!(ranges.highest_gap(0..100, 11), None);
        ranges.merge(0..100, |previous, a, b| *a + (previous.end - previous.start) == *b);
        assert_eq!(ranges.len(), 4);
        ranges.insert(30..40, 30);
        ranges.merge(30..40, |previous, a, b| *a + (previous.end - previous.start) == *b);
        assert_eq!(ranges.get(45).map(|(range, _)| range), Some(0..50));
    }

    /// The start, the end and the first value of three ranges, of which the last two can merge.
    const PARTS: [(u64, u64, u64); 3] = [(1, 4, 100), (5, 8, 200), (8, 11, 203)];

    fn value_at(ranges: &RangeMap<u64>, addr: u64) -> Option<u64> {
        ranges.get(addr).map(|(range, value)| value + (addr - range.start))
    }

    #[test]
    fn removal_and_merge_keep_the_value_of_every_address() {
        let mut whole = RangeMap::default();
        for (start, end, value) in PARTS {
            whole.insert(start..end, value);
        }
        for start in 0..13 {
            for end in start..13 {
                let mut rest = whole.clone();
                let removed = rest.remove(start..end);
                assert!(removed.is_sorted_by_key(|(part, _)| part.start));
                assert!(rest.iter().all(|(part, _)| !part.is_empty()));
                for addr in 0..13 {
                    let expected = if (start..end).contains(&addr) { None } else { value_at(&whole, addr) };
                    assert_eq!(value_at(&rest, addr), expected);
                }
                for (part, value) in removed {
                    assert!(start <= part.start && part.start < part.end && part.end <= end);
                    rest.insert(part, value);
                }
                rest.merge(0..13, |left, first, second| first + (left.end - left.start) == *second);
                assert_eq!(Vec::from_iter(rest.iter()), [(1..4, &100), (5..11, &200)]);
            }
        }
    }

    #[test]
    fn cached_lookup_sees_every_change() {
        let mut ranges = RangeMap::default();
        let changes: [fn(&mut RangeMap<u64>); 5] = [
            |ranges| ranges.insert(0..100, 0),
            |ranges| ranges.insert(30..40, 30),
            |ranges| ranges.merge(0..100, |_, _, _| true),
            |ranges| ranges.update(10..20, |value| *value += 1),
            |ranges| drop(ranges.remove(50..60)),
        ];
        for change in changes {
            change(&mut ranges);
            for addr in (0..110).rev().chain(0..110) {
                assert_eq!(ranges.get_cached(addr), ranges.get(addr).map(|(range, value)| (range, *value)));
            }
        }
    }
}

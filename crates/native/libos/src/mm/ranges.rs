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

    /// Splits the range that contains `addr` at that address.
    fn split(&mut self, addr: u64) {
        let Some((start, value)) =
            self.get(addr).map(|(found, value)| (found.start, value.skip_bytes(addr - found.start)))
        else {
            return;
        };
        if start == addr {
            return;
        }
        if let Some(previous) = self.ranges.get_mut(&start) {
            let end = core::mem::replace(&mut previous.0, addr);
            self.ranges.insert(addr, (end, value));
        }
    }

    /// Removes and returns the parts that lie within `range`.
    pub fn remove(&mut self, range: Range<u64>) -> Vec<(Range<u64>, T)> {
        if range.is_empty() {
            return Vec::new();
        }
        self.cache = Default::default();
        self.split(range.start);
        self.split(range.end);
        let starts: Vec<u64> = self.ranges.range(range).map(|(&start, _)| start).collect();
        let taken = starts.into_iter().filter_map(|start| {
            let (end, value) = self.ranges.remove(&start)?;
            Some((start..end, value))
        });
        taken.collect()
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
        let starts: Vec<u64> = self.ranges.range(first..=range.end.max(first)).map(|(&start, _)| start).collect();
        let mut previous = None;
        for start in starts {
            let Some((end, value)) = self.ranges.get(&start) else { continue };
            let merged = previous.and_then(|previous: u64| {
                let (left_end, left_value) = self.ranges.get(&previous)?;
                (*left_end == start && can_merge(&(previous..start), left_value, value)).then_some((previous, *end))
            });
            match merged {
                Some((into, end)) => {
                    self.ranges.remove(&start);
                    if let Some(into) = self.ranges.get_mut(&into) {
                        into.0 = end;
                    }
                }
                None => previous = Some(start),
            }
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

//! A map from ranges of addresses to what is there: areas of an address space, for the library OS and for back ends.
//!
//! Invariant: ranges never overlap and are never empty. What is put over others takes their place; they are split.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::Range;

/// What can be cut in two.
pub trait Cut: Clone {
    /// What is left of it without its first `bytes`.
    #[must_use]
    fn behind(&self, bytes: u64) -> Self;
}

/// Ranges with values.
#[derive(Clone, Debug)]
pub struct Ranges<T> {
    /// By first address: the first one behind, and the value.
    ranges: BTreeMap<u64, (u64, T)>,
}

impl<T> Default for Ranges<T> {
    fn default() -> Self {
        Self { ranges: BTreeMap::new() }
    }
}

impl<T: Cut> Ranges<T> {
    /// The range that `addr` is in.
    #[must_use]
    pub fn at(&self, addr: u64) -> Option<(Range<u64>, &T)> {
        let (&start, (end, value)) = self.ranges.range(..=addr).next_back()?;
        (addr < *end).then_some((start..*end, value))
    }

    /// The ranges that have an address in common with `range`, whole, rising.
    pub fn over(&self, range: Range<u64>) -> impl DoubleEndedIterator<Item = (Range<u64>, &T)> {
        let first = self.at(range.start).map_or(range.start, |(found, _)| found.start);
        let end = range.end.max(first);
        self.ranges.range(first..end).map(|(&start, (end, value))| (start..*end, value))
    }

    /// All ranges, rising.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (Range<u64>, &T)> {
        self.ranges.iter().map(|(&start, (end, value))| (start..*end, value))
    }

    /// How many there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Makes `addr` a border, if a range goes over it.
    fn split(&mut self, addr: u64) {
        let Some((start, value)) =
            self.at(addr).map(|(found, value)| (found.start, value.behind(addr - found.start)))
        else {
            return;
        };
        if start == addr {
            return;
        }
        if let Some(left) = self.ranges.get_mut(&start) {
            let end = core::mem::replace(&mut left.0, addr);
            self.ranges.insert(addr, (end, value));
        }
    }

    /// Takes out what is in `range`, cut to it.
    pub fn take(&mut self, range: Range<u64>) -> Vec<(Range<u64>, T)> {
        if range.is_empty() {
            return Vec::new();
        }
        self.split(range.start);
        self.split(range.end);
        let starts: Vec<u64> = self.ranges.range(range).map(|(&start, _)| start).collect();
        let taken = starts.into_iter().filter_map(|start| {
            let (end, value) = self.ranges.remove(&start)?;
            Some((start..end, value))
        });
        taken.collect()
    }

    /// Puts a value over a range.
    pub fn put(&mut self, range: Range<u64>, value: T) {
        if !range.is_empty() {
            self.take(range.clone());
            self.ranges.insert(range.start, (range.end, value));
        }
    }

    /// Changes what is in `range`.
    pub fn change(&mut self, range: Range<u64>, mut change: impl FnMut(&mut T)) {
        for (range, mut value) in self.take(range) {
            change(&mut value);
            self.ranges.insert(range.start, (range.end, value));
        }
    }

    /// Joins neighbours of which `joins` says that they are one, around `range`.
    pub fn join(&mut self, range: Range<u64>, joins: impl Fn(&Range<u64>, &T, &T) -> bool) {
        let first = self.ranges.range(..range.start).next_back().map_or(range.start, |(&start, _)| start);
        let starts: Vec<u64> =
            self.ranges.range(first..=range.end.max(first)).map(|(&start, _)| start).collect();
        let mut left = None;
        for start in starts {
            let Some((end, value)) = self.ranges.get(&start) else { continue };
            let joined = left.and_then(|left: u64| {
                let (left_end, left_value) = self.ranges.get(&left)?;
                (*left_end == start && joins(&(left..start), left_value, value)).then_some((left, *end))
            });
            match joined {
                Some((into, end)) => {
                    self.ranges.remove(&start);
                    if let Some(into) = self.ranges.get_mut(&into) {
                        into.0 = end;
                    }
                }
                None => left = Some(start),
            }
        }
    }

    /// The highest free range of `len` bytes in `within`.
    #[must_use]
    pub fn highest_gap(&self, within: Range<u64>, len: u64) -> Option<u64> {
        let mut end = within.end;
        for (&start, (range_end, _)) in self.ranges.range(..within.end).rev() {
            if end.checked_sub(*range_end).is_some_and(|gap| gap >= len) && end - len >= within.start {
                return Some(end - len);
            }
            end = end.min(start);
            if end <= within.start {
                return None;
            }
        }
        end.checked_sub(len).filter(|&start| start >= within.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Cut for u64 {
        fn behind(&self, bytes: u64) -> Self {
            self + bytes
        }
    }

    #[test]
    fn what_is_put_over_others_splits_them_and_leaves_no_gap() {
        let mut ranges = Ranges::default();
        ranges.put(0..100, 0);
        ranges.put(30..40, 1000);
        let all: Vec<_> = ranges.iter().map(|(range, &value)| (range, value)).collect();
        assert_eq!(all, [(0..30, 0), (30..40, 1000), (40..100, 40)]);
        assert_eq!(ranges.over(35..45).count(), 2);
        assert_eq!(ranges.highest_gap(0..100, 1), None);
        ranges.take(50..60);
        assert_eq!(ranges.highest_gap(0..100, 10), Some(50));
        assert_eq!(ranges.highest_gap(0..100, 11), None);
        ranges.join(0..100, |left, a, b| *a + (left.end - left.start) == *b);
        assert_eq!(ranges.len(), 4);
        ranges.put(30..40, 30);
        ranges.join(30..40, |left, a, b| *a + (left.end - left.start) == *b);
        assert_eq!(ranges.at(45).map(|(range, _)| range), Some(0..50));
    }
}

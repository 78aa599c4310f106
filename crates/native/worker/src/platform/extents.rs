//! Allocates extents in the private part of the memory file, and counts their users.
//!
//! Offsets are taken in ascending order from an *arena*, so that a snapshot need not protect what is allocated after its
//! start. When the arena is used up, the largest range without a user becomes the next one. The guest cannot observe
//! offsets, so replicas need not agree on them.
//!
//! Invariant: no extent crosses the end of an arena for which a snapshot or the write log has left memory unprotected.

use pollux_libos::{RangeMap, Split};
use pollux_runner_interface::memory_file::{OBJECTS, PAGE, UnusedOffsets};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The largest page size that the host may use for the file.
const HUGE_PAGE: u64 = 2 << 20;
/// The distance between a new arena and any extent. It exceeds each hole that `cow` fills.
pub(super) const GUARD_BYTES: u64 = 8 << 20;

/// The number of regions and caches that use an extent.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Users(u32);

impl Split for Users {
    fn skip_bytes(&self, _: u64) -> Self {
        *self
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct Extents {
    users: RangeMap<Users>,
    /// What remains of the arena.
    arena: Range<u64>,
}

impl Extents {
    /// The first `reserved_bytes` of the file are always in use.
    pub(super) fn new(reserved_bytes: u64) -> Self {
        let mut extents = Self { users: RangeMap::default(), arena: reserved_bytes..OBJECTS - GUARD_BYTES };
        extents.add_user(0..reserved_bytes);
        extents
    }

    /// Takes `len` bytes from the arena, without a user. Returns `None` if it has no room.
    pub(super) fn reserve(&mut self, len: u64) -> Option<u64> {
        let offset = self.arena.start;
        if len > self.arena.end - offset {
            return None;
        }
        self.arena.start += len;
        Some(offset)
    }

    /// Returns the offsets of all later allocations from this arena. They lie in other huge pages of the host than the
    /// earlier ones (see `memory_file::data_ranges`), and no region among them merges with an earlier one.
    pub(super) fn end_allocations(&mut self) -> UnusedOffsets {
        self.arena.start = (self.arena.start + PAGE).next_multiple_of(HUGE_PAGE).min(self.arena.end);
        UnusedOffsets { start: self.arena.start, end: self.arena.end }
    }

    /// Makes the largest range that has no user and avoids `excluded` the arena, and returns it.
    pub(super) fn replace_arena(&mut self, mut excluded: Vec<Range<u64>>) -> Range<u64> {
        excluded.extend(self.users.iter().map(|(extent, _)| extent));
        excluded.push(OBJECTS..OBJECTS);
        excluded.sort_unstable_by_key(|extent| extent.start);
        let mut largest = 0..0;
        let mut at = 0;
        for extent in excluded {
            if extent.start.saturating_sub(at) > largest.end - largest.start {
                largest = at..extent.start;
            }
            at = at.max(extent.end);
        }
        let start = (largest.start + GUARD_BYTES).next_multiple_of(HUGE_PAGE);
        let end = largest.end.saturating_sub(GUARD_BYTES) / HUGE_PAGE * HUGE_PAGE;
        self.arena = start..end.max(start);
        self.arena.clone()
    }

    pub(super) fn add_user(&mut self, extent: Range<u64>) {
        let used = self.users.remove(extent.clone());
        self.users.insert(extent.clone(), Users(1));
        for (part, Users(count)) in used {
            self.users.insert(part, Users(count + 1));
        }
        self.merge(extent);
    }

    /// Removes a user of `extent`, and appends the parts that have no other to `unused`.
    pub(super) fn remove_user(&mut self, extent: Range<u64>, unused: &mut Vec<Range<u64>>) {
        let mut is_still_used = false;
        for (part, Users(count)) in self.users.remove(extent.clone()) {
            if count > 1 {
                self.users.insert(part, Users(count - 1));
                is_still_used = true;
            } else {
                unused.push(part);
            }
        }
        if is_still_used {
            self.merge(extent);
        }
    }

    fn merge(&mut self, extent: Range<u64>) {
        self.users.merge(extent, |_, first, second| first == second);
    }

    /// Returns whether a part of `extent` has several users.
    pub(super) fn is_shared(&self, extent: Range<u64>) -> bool {
        self.users.overlapping(extent).any(|(_, users)| users.0 > 1)
    }

    pub(super) fn is_unused(&self, extent: Range<u64>) -> bool {
        self.users.overlapping(extent).next().is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extent_is_freed_with_its_last_user() {
        let mut extents = Extents::new(0);
        for extent in [0..100, 0..100, 40..60] {
            extents.add_user(extent);
        }
        let mut unused = Vec::new();
        extents.remove_user(0..100, &mut unused);
        assert!(unused.is_empty() && extents.is_shared(50..70) && !extents.is_shared(60..70));
        extents.remove_user(0..100, &mut unused);
        assert_eq!(unused, [0..40, 60..100]);
        assert!(extents.is_unused(0..40) && !extents.is_unused(0..41));
    }

    #[test]
    fn next_arena_is_the_largest_range_that_nothing_needs() {
        let mut extents = Extents::new(PAGE);
        let quarter = OBJECTS / 4;
        extents.reserve(OBJECTS - GUARD_BYTES - 2 * PAGE).expect("the first arena has nearly all offsets");
        assert_eq!(extents.reserve(2 * PAGE), None);
        extents.add_user(quarter - PAGE..quarter);
        assert_eq!(extents.replace_arena(Vec::new()), quarter + GUARD_BYTES..OBJECTS - GUARD_BYTES);
        let protected_from = 3 * quarter;
        let arena = extents.replace_arena(Vec::from_iter(Some(protected_from..protected_from)));
        assert_eq!(arena, quarter + GUARD_BYTES..protected_from - GUARD_BYTES);
        assert_eq!(extents.reserve(quarter), Some(arena.start));
    }
}

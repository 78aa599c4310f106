//! Decides which worker serves which address space.
//!
//! If there are too few workers, replacing the least recently used one would leave none of the processes that take turns
//! with a worker of its own. An address space therefore displaces that one only if it has itself run more recently, and
//! otherwise shares the *overflow worker*.
//!
//! Source: Jiang and Zhang, "LIRS: An Efficient Low Inter-reference Recency Set Replacement Policy", 2002.

use pollux_libos::AddressSpaceId;
use std::collections::{BTreeMap, BTreeSet};

/// The number of recently released workers among which a new address space looks for that of a sibling.
const MAX_CANDIDATES: usize = 16;

#[derive(Clone, Copy, Default)]
struct Slot {
    space: Option<AddressSpaceId>,
    /// The parent of the last address space that it had, whose other children need nearly the same mappings.
    parent: Option<AddressSpaceId>,
    last_use: u64,
}

#[derive(Default)]
pub(super) struct Assignment {
    slots: Vec<Slot>,
    by_space: BTreeSet<(AddressSpaceId, usize)>,
    /// The workers without an address space, in the order in which they became so.
    unassigned: Vec<usize>,
    /// The last use of each address space that has lost its worker.
    displaced: BTreeMap<AddressSpaceId, u64>,
    overflow: Option<usize>,
    uses: u64,
    /// An address space has been displaced since the caller last cleared this.
    pub(super) has_displaced: bool,
}

impl Assignment {
    /// Adds workers, or removes the last ones.
    pub(super) fn resize(&mut self, count: usize) {
        self.unassigned.extend(self.slots.len()..count);
        if count < self.slots.len() {
            self.by_space.retain(|&(_, worker)| worker < count);
            self.unassigned.retain(|&worker| worker < count);
            self.overflow = None;
        }
        self.slots.resize(count, Slot::default());
    }

    #[inline]
    pub(super) fn space_of(&self, worker: usize) -> Option<AddressSpaceId> {
        self.slots[worker].space
    }

    pub(super) fn workers_of(&self, space: AddressSpaceId) -> impl Iterator<Item = usize> {
        self.by_space.range((space, 0)..=(space, usize::MAX)).map(|&(_, worker)| worker)
    }

    pub(super) fn unassigned(&self) -> &[usize] {
        &self.unassigned
    }

    pub(super) fn last_use(&self, worker: usize) -> u64 {
        self.slots[worker].last_use
    }

    pub(super) fn record_use(&mut self, worker: usize) {
        self.uses += 1;
        self.slots[worker].last_use = self.uses;
    }

    /// Frees the workers of a destroyed address space.
    pub(super) fn release(&mut self, space: AddressSpaceId) {
        self.displaced.remove(&space);
        for (_, worker) in self.by_space.extract_if((space, 0)..=(space, usize::MAX), |_| true) {
            self.slots[worker].space = None;
            self.unassigned.push(worker);
        }
    }

    /// Assigns one of the workers that `is_free` accepts to `space`, which is a copy of `parent`.
    pub(super) fn assign(
        &mut self,
        space: AddressSpaceId,
        parent: Option<AddressSpaceId>,
        is_free: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let last_use = self.displaced.remove(&space).unwrap_or(0);
        let worker = match self.take_unassigned(parent, &is_free) {
            Some(worker) => worker,
            None => self.choose_displaced(last_use, &is_free)?,
        };
        let slot = &mut self.slots[worker];
        if let Some(previous) = slot.space.replace(space) {
            self.by_space.remove(&(previous, worker));
            self.displaced.insert(previous, slot.last_use);
            self.has_displaced = true;
        }
        slot.parent = parent;
        self.by_space.insert((space, worker));
        Some(worker)
    }

    /// Prefers the former worker of a sibling, and then the least recently used.
    fn take_unassigned(&mut self, parent: Option<AddressSpaceId>, is_free: impl Fn(usize) -> bool) -> Option<usize> {
        let rank = |slot: &Slot| {
            if slot.last_use != 0 && slot.parent == parent { (0, u64::MAX - slot.last_use) } else { (1, slot.last_use) }
        };
        let newest_first = self.unassigned.iter().enumerate().rev();
        let candidates = newest_first.filter(|(_, worker)| is_free(**worker)).take(MAX_CANDIDATES);
        let (position, _) = candidates.min_by_key(|(_, worker)| rank(&self.slots[**worker]))?;
        Some(self.unassigned.remove(position))
    }

    /// Returns the worker for an address space that has last run at `last_use`, if all have one.
    fn choose_displaced(&mut self, last_use: u64, is_free: impl Fn(usize) -> bool) -> Option<usize> {
        let free = (0..self.slots.len()).filter(|&worker| is_free(worker));
        let oldest = free.min_by_key(|&worker| self.slots[worker].last_use)?;
        if last_use > self.slots[oldest].last_use {
            return Some(oldest);
        }
        if !self.overflow.is_some_and(is_free) {
            self.overflow = Some(oldest);
        }
        self.overflow
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs each of `spaces` in turn, and returns how many had no worker.
    fn count_misses(assignment: &mut Assignment, spaces: impl Iterator<Item = u32>) -> usize {
        let mut misses = 0;
        for space in spaces.map(AddressSpaceId) {
            let own = assignment.workers_of(space).next();
            misses += usize::from(own.is_none());
            let worker = own.or_else(|| assignment.assign(space, None, |_| true)).expect("a worker is free");
            assignment.record_use(worker);
        }
        misses
    }

    #[test]
    fn processes_that_take_turns_keep_all_workers_but_one() {
        let mut assignment = Assignment::default();
        assignment.resize(10);
        count_misses(&mut assignment, (0..12).chain(0..12));
        assert_eq!(count_misses(&mut assignment, 0..12), 3);
    }

    #[test]
    fn busy_processes_get_the_workers_of_idle_ones() {
        let mut assignment = Assignment::default();
        assignment.resize(10);
        count_misses(&mut assignment, (0..10).chain(20..28).chain(20..28).chain(20..28));
        assert_eq!(count_misses(&mut assignment, 20..28), 0);
    }

    #[test]
    fn removed_workers_are_not_assigned() {
        let mut assignment = Assignment::default();
        assignment.resize(4);
        count_misses(&mut assignment, 0..3);
        assignment.resize(1);
        count_misses(&mut assignment, 0..3);
        assert!(assignment.by_space.iter().eq(&[(AddressSpaceId(2), 0)]));
    }
}

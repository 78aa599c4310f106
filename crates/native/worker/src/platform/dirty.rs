//! Finds, hashes and reads the pages that a thread may have changed since its last step, for a preemption.
//!
//! Without tracking, these are all allocated pages that it can write. With tracking, the first write to each page
//! faults. Tracking starts at a step, so its pages include those of all later intervals between steps.

use super::Platform;
use pollux_libos::AddressSpaceId;
use pollux_runner_interface::memory_file::{CHUNK, PAGE, UnusedOffsets};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_128_with_seed;

/// The pages that an address space has written since tracking started.
#[derive(Serialize, Deserialize)]
pub(super) struct DirtyTracker {
    /// The extents that are allocated later count as dirty.
    unused: UnusedOffsets,
    /// Indices of pages in the file.
    pages: BTreeSet<u64>,
}

impl DirtyTracker {
    pub(super) fn covers(&self, offset: u64) -> bool {
        !self.unused.contains(offset)
    }

    fn ranges(&self, extent: Range<u64>) -> Vec<Range<u64>> {
        let mut ranges = Vec::<Range<u64>>::new();
        for page in self.pages.range(extent.start / PAGE..extent.end.div_ceil(PAGE)) {
            match ranges.last_mut() {
                Some(last) if last.end == page * PAGE => last.end += PAGE,
                _ => ranges.push(page * PAGE..(page + 1) * PAGE),
            }
        }
        ranges
    }
}

impl Platform {
    pub(super) fn tracker(&self, space: AddressSpaceId) -> Option<&DirtyTracker> {
        self.spaces.get(&space)?.tracker.as_ref()
    }

    /// Starts or restarts tracking in the running address space.
    pub(crate) fn start_dirty_tracking(&mut self) {
        let unused = self.extents.end_allocations();
        if let Some(space) = self.spaces.get_mut(&self.space) {
            space.tracker = Some(DirtyTracker { unused, pages: BTreeSet::new() });
            space.copies.forget_windows();
            self.workers.invalidate(Some(self.space));
        }
    }

    /// Stops tracking in all address spaces.
    pub(crate) fn stop_dirty_tracking(&mut self) {
        for (&id, space) in self.spaces.iter_mut() {
            if space.tracker.take().is_some() {
                self.workers.invalidate(Some(id));
            }
        }
    }

    /// Records a write to the page at `offset` in the file, between two steps.
    pub(super) fn mark_dirty(&mut self, offset: u64) {
        let tracker = self.spaces.get_mut(&self.space).and_then(|space| space.tracker.as_mut());
        if let Some(tracker) = tracker.filter(|tracker| tracker.covers(offset)) {
            _ = tracker.pages.insert(offset / PAGE);
        }
    }

    /// Returns the number of dirty pages of the running address space, if tracking is on.
    pub(crate) fn dirty_pages(&self) -> Option<u64> {
        self.tracker(self.space).map(|tracker| tracker.pages.len() as u64)
    }

    /// Returns the addresses of the pages that may have changed, or `None` if they exceed `max_bytes`. A page that has
    /// its old content again still counts, because it may have differed at the last step.
    pub(crate) fn dirty_ranges(&self, max_bytes: u64, shared_only: bool) -> Option<Vec<Range<u64>>> {
        let mut ranges = Vec::new();
        let mut total = 0;
        for (range, region) in self.regions_of(self.space)?.iter() {
            if !region.effective_protection().write || (shared_only && region.object.is_none()) {
                continue;
            }
            let backed = region.offset..region.offset + self.backed_len(&range, region);
            let tracker = self.tracker(self.space).filter(|tracker| tracker.covers(region.offset));
            for extent in
                tracker.map_or_else(|| self.ram.allocated_ranges(backed.clone()), |it| it.ranges(backed.clone()))
            {
                total += extent.end - extent.start;
                if total > max_bytes {
                    return None;
                }
                ranges.push(range.start + (extent.start - region.offset)..range.start + (extent.end - region.offset));
            }
        }
        Some(ranges)
    }

    /// Appends a 16-byte hash for each page of `range` in the running address space.
    pub(crate) fn hash_pages(&self, range: Range<u64>, seed: u64, hashes: &mut Vec<u8>) {
        let mut buffer = [0; CHUNK as usize];
        let mut at = range.start;
        while at < range.end {
            // A page that still shows its file must be sent even if it is equal, since that makes it a private copy.
            let found = self.region_at(at).filter(|(_, region)| !(region.is_cow && region.object.is_some()));
            let len = found.as_ref().map_or(PAGE, |(found, _)| (found.end.min(range.end) - at).min(CHUNK));
            let bytes = &mut buffer[..len as usize];
            // Reading the file allocates no page, unlike reading the mapping.
            let is_read =
                found.is_some_and(|(found, region)| self.ram.read(region.offset + (at - found.start), bytes).is_ok());
            for page in bytes.chunks(PAGE as usize) {
                hashes.extend(if is_read { xxh3_128_with_seed(page, seed) } else { 0 }.to_le_bytes());
            }
            at = at.saturating_add(len);
        }
    }
}

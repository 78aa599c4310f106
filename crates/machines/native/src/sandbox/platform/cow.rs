//! Memory shared between processes: copy-on-write after `fork` and for private file mappings.
//!
//! An extent with several users is marked `is_cow` in each of their regions and is never written. Code
//! patches are the exception, because they are valid for all users. The guest cannot observe where a region
//! was split for a copy.

use super::{Platform, Region, to_oom};
use crate::memory_file::PAGE;
use crate::sandbox::sys::memory::GuestMemory;
use pollux_libos::{AddressSpaceId, OutOfMemory, RangeMap, Split};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

/// A write fault copies this much, and twice as much as the previous one if it is right behind that copy.
const MIN_COPY_BYTES: u64 = 16 << 10;
const MAX_COPY_BYTES: u64 = 256 << 10;
/// The minimum doubles with each multiple of this many regions, because the host allows only about 65,000 mappings.
const MANY_REGIONS: usize = 4096;
/// Copies within an aligned range of this size get the same layout in the file, so that adjacent ones merge.
const WINDOW_BYTES: u64 = 4 << 20;
/// Checking more regions at once would delay the thread by milliseconds.
const MAX_RECLAIMED_REGIONS: usize = 1024;
const FILE_COPY_BYTES: u64 = 128 << 10;
/// Private file mappings are copied page by page, as on Linux, until this many bytes have been copied. After that, a
/// fault copies `FILE_COPY_BYTES`. The guest can observe the difference, so the rule depends on nothing but this total
/// of the address space.
const MAX_PAGEWISE_FILE_BYTES: u64 = 64 << 20;

/// Number of references to an extent beyond the first.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct ExtraRefs(u32);

impl Split for ExtraRefs {
    fn skip_bytes(&self, _: u64) -> Self {
        *self
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct CowState {
    extra_refs: RangeMap<ExtraRefs>,
    /// The number of address spaces that have been destroyed.
    pub(super) dropped_spaces: u64,
}

/// The copies that an address space has made since it last shared its pages.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct CopyState {
    /// The extent for each window of addresses. An address is copied at most once between two resets.
    windows: BTreeMap<u64, u64>,
    last_copy: Range<u64>,
    /// The value of `dropped_spaces` when all regions were last checked for other users.
    checked_at: u64,
}

impl CopyState {
    pub(super) fn reset(&mut self) {
        self.windows = Default::default();
        self.last_copy = Default::default();
    }
}

impl CowState {
    /// Adds or drops a reference to an extent. Returns the parts that had only one reference.
    pub(super) fn adjust_refs(&mut self, extent: Range<u64>, change: i32) -> Vec<Range<u64>> {
        let mut at = extent.start;
        let mut exclusive = Vec::new();
        for (range, ExtraRefs(extra_refs)) in self.extra_refs.remove(extent.clone()) {
            exclusive.push(at..range.start);
            at = range.end;
            if let extra_refs @ 1.. = extra_refs.saturating_add_signed(change) {
                self.extra_refs.insert(range, ExtraRefs(extra_refs));
            }
        }
        exclusive.push(at..extent.end);
        exclusive.retain(|range| !range.is_empty());
        exclusive
    }

    pub(super) fn add_ref(&mut self, extent: Range<u64>) {
        for exclusive in self.adjust_refs(extent, 1) {
            self.extra_refs.insert(exclusive, ExtraRefs(1));
        }
    }
}

impl Region {
    fn is_private_data(&self) -> bool {
        self.object.is_none() && self.protection.write && !self.protection.execute
    }
}

impl Platform {
    pub(super) fn is_shared(&self, extent: Range<u64>) -> bool {
        self.cow.extra_refs.overlapping(extent).next().is_some()
    }

    /// Returns what a write fault at `addr` copies of the private file mapping at `mapping`.
    pub(super) fn file_pages_to_copy(&self, addr: u64, mapping: &Range<u64>) -> Range<u64> {
        let copied = self.spaces.get(&self.space).map_or(0, |space| space.copied_file_bytes);
        let bytes = if copied < MAX_PAGEWISE_FILE_BYTES { PAGE } else { FILE_COPY_BYTES };
        let start = addr / bytes * bytes;
        self.paged_in_around(addr, start.max(mapping.start)..(start + bytes).min(mapping.end))
    }

    /// Returns copy-on-write regions for a child of `parent`.
    pub(super) fn fork(&mut self, parent: AddressSpaceId) -> Result<RangeMap<Region>, OutOfMemory> {
        self.workers.invalidate(Some(parent));
        let mut copy = self.regions(parent)?.clone();
        let private: Vec<_> = copy.iter().filter(|(_, region)| region.object.is_none()).map(|(r, v)| (r, *v)).collect();
        for (range, region) in private {
            if region.protection.execute && region.protection.write {
                // Copy writable code eagerly. Code is scanned per region, so a later split would be
                // observable.
                copy.insert(range.clone(), self.copy_of(&range, region)?);
                continue;
            }
            self.cow.add_ref(region.file_range(&range));
            if !region.is_cow {
                let shared = Region { is_cow: true, ..region };
                copy.insert(range.clone(), shared);
                self.regions(parent)?.insert(range.clone(), shared);
            }
        }
        self.spaces.get_mut(&parent).ok_or(OutOfMemory)?.copies.reset();
        Ok(copy)
    }

    fn copy_of(&mut self, range: &Range<u64>, region: Region) -> Result<Region, OutOfMemory> {
        let offset = self.allocate(range.end - range.start)?;
        self.start_faulting_for(region.file_range(range));
        self.ram.copy(region.file_range(range), offset).map_err(to_oom)?;
        Ok(Region { offset, is_cow: false, ..region })
    }

    /// Gives an address space a private copy of a range before a write.
    pub(super) fn unshare(&mut self, space: AddressSpaceId, target: Range<u64>) -> Result<(), OutOfMemory> {
        let is_private = |(range, region): (Range<u64>, Region)| !region.is_cow && range.end >= target.end;
        if self.regions(space)?.get_cached(target.start).is_some_and(is_private) {
            return Ok(());
        }
        let shared = self.regions(space)?.overlapping(target.clone()).filter(|(_, region)| region.is_cow);
        let mut has_exclusive = false;
        for (range, region) in shared.map(|(r, v)| (r, *v)).collect::<Vec<_>>() {
            if region.object.is_some() {
                self.copy_from_file(space, (range, region), &target)?;
            } else if self.is_shared(region.file_range(&range)) {
                self.copy_shared(space, (range, region), &target)?;
            } else {
                self.insert_exclusive(space, range, region)?;
                has_exclusive = true;
            }
        }
        if has_exclusive { self.reclaim_exclusive(space) } else { Ok(()) }
    }

    /// Makes a region writable that has no other user, and merges it with its neighbors if they continue it.
    fn insert_exclusive(
        &mut self,
        space: AddressSpaceId,
        range: Range<u64>,
        region: Region,
    ) -> Result<(), OutOfMemory> {
        let region = Region { is_cow: false, ..region };
        let regions = self.regions(space)?;
        regions.insert(range.clone(), region);
        if region.is_private_data() {
            regions.merge(range.clone(), |left, a, b| *b == a.skip_bytes(left.end - left.start) && a.is_private_data());
        }
        self.map_region(space, &range, &region)
    }

    /// After a child has exited, ends copy-on-write for all its parent's data at once, instead of with a fault each.
    fn reclaim_exclusive(&mut self, space: AddressSpaceId) -> Result<(), OutOfMemory> {
        let state = self.spaces.get_mut(&space).ok_or(OutOfMemory)?;
        if std::mem::replace(&mut state.copies.checked_at, self.cow.dropped_spaces) == self.cow.dropped_spaces
            || state.regions.len() > MAX_RECLAIMED_REGIONS
        {
            return Ok(());
        }
        let regions = state.regions.iter().filter(|(_, region)| region.is_cow && region.is_private_data());
        for (range, region) in regions.map(|(range, region)| (range, *region)).collect::<Vec<_>>() {
            if !self.is_shared(region.file_range(&range)) {
                self.insert_exclusive(space, range, region)?;
            }
        }
        Ok(())
    }

    /// Replaces the part of a shared region that overlaps `target`, and some bytes around it, with a copy.
    fn copy_shared(
        &mut self,
        space: AddressSpaceId,
        (range, region): (Range<u64>, Region),
        target: &Range<u64>,
    ) -> Result<(), OutOfMemory> {
        let state = self.spaces.get_mut(&space).ok_or(OutOfMemory)?;
        let granularity = (MIN_COPY_BYTES << (state.regions.len() / MANY_REGIONS).min(8)).min(WINDOW_BYTES);
        let start = range.start.max(target.start / granularity * granularity);
        let last = &state.copies.last_copy;
        let ahead = if start == last.end { ((last.end - last.start) * 2).min(MAX_COPY_BYTES) } else { 0 };
        let chunk = start..range.end.min(target.end.max(start + ahead).next_multiple_of(granularity));
        let window = chunk.start / WINDOW_BYTES;
        if !region.is_private_data() || window != (chunk.end - 1) / WINDOW_BYTES {
            // Code must be split in the same way on all replicas, so it gets no more than was asked for.
            let pages = target.start / PAGE * PAGE..target.end.next_multiple_of(PAGE);
            let chunk =
                if region.is_private_data() { chunk } else { range.start.max(pages.start)..range.end.min(pages.end) };
            let copy = self.copy_of(&chunk, region.skip_bytes(chunk.start - range.start))?;
            return self.insert_region(space, chunk, copy);
        }
        state.copies.last_copy = chunk.clone();
        let base = match state.copies.windows.get(&window) {
            Some(&base) => base,
            None => self.allocate(WINDOW_BYTES)?,
        };
        self.spaces.get_mut(&space).ok_or(OutOfMemory)?.copies.windows.insert(window, base);
        let source = region.skip_bytes(chunk.start - range.start).file_range(&chunk);
        let offset = base + chunk.start % WINDOW_BYTES;
        self.start_faulting_for(source.clone());
        self.ram.copy(source.clone(), offset).map_err(to_oom)?;
        self.insert_exclusive(space, chunk, Region { offset, ..region })?;
        self.unref_extent(source)
    }

    /// Replaces the pages of a private file mapping that overlap `target` with copies.
    fn copy_from_file(
        &mut self,
        space: AddressSpaceId,
        (range, region): (Range<u64>, Region),
        target: &Range<u64>,
    ) -> Result<(), OutOfMemory> {
        let end = (range.start + self.backed_len(&range, &region)).min(target.end.next_multiple_of(PAGE));
        let pages = range.start.max(target.start / PAGE * PAGE)..end;
        if pages.is_empty() {
            return Ok(());
        }
        let offset = self.allocate(pages.end - pages.start)?;
        let source = region.skip_bytes(pages.start - range.start).file_range(&pages);
        let len = pages.end - pages.start;
        // A preemption sends only allocated pages, and the other replica must copy exactly the same ones. Larger copies
        // come from syscalls, which both replicas execute, and must not fill the holes of a huge file.
        let copy = if len <= FILE_COPY_BYTES { GuestMemory::copy_dense } else { GuestMemory::copy };
        copy(&self.ram, source, offset).map_err(to_oom)?;
        let total = &mut self.spaces.get_mut(&space).ok_or(OutOfMemory)?.copied_file_bytes;
        *total = total.saturating_add(len);
        self.insert_region(space, pages, Region { offset, object: None, is_cow: false, ..region })
    }

    /// Copies adjacent private regions into one.
    pub(super) fn merge(&mut self, space: AddressSpaceId, run: &[(Range<u64>, Region)]) -> Result<(), OutOfMemory> {
        let merged_range = run[0].0.start..run[run.len() - 1].0.end;
        let offset = self.allocate(merged_range.end - merged_range.start)?;
        // A write during the copy would be lost.
        self.workers.stop_others();
        for (range, region) in run {
            self.start_faulting_for(region.file_range(range));
            self.ram.copy(region.file_range(range), offset + (range.start - merged_range.start)).map_err(to_oom)?;
        }
        self.insert_region(
            space,
            merged_range,
            Region {
                offset,
                is_scanned: run.iter().all(|(_, region)| region.is_scanned),
                is_file_code: run.iter().all(|(_, region)| region.is_file_code),
                was_writable: run.iter().any(|(_, region)| region.was_writable),
                ..run[0].1
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extent_is_freed_with_last_reference() {
        let mut cow = CowState::default();
        cow.add_ref(0..100);
        cow.add_ref(40..60);
        assert_eq!(cow.adjust_refs(0..100, -1), []);
        assert_eq!(cow.adjust_refs(0..100, -1), [0..40, 60..100]);
        assert!(cow.extra_refs.is_empty());
    }
}

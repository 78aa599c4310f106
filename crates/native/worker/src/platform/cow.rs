//! Memory shared between processes: copy-on-write after `fork` and for private file mappings.
//!
//! An extent with several users is marked `is_cow` in each of their regions and is never written. Code
//! patches are the exception, because they are valid for all users. The guest cannot observe where a region
//! was split for a copy.

use super::extents::GUARD_BYTES;
use super::{Platform, Region, clip, to_oom};
use crate::sys::memory::GuestMemory;
use pollux_libos::{AddressSpaceId, OutOfMemory, RangeMap, Split};
use pollux_runner_interface::memory_file::PAGE;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// A write fault copies one page, and twice as much as the previous one if it is right behind that copy.
const MAX_COPY_BYTES: u64 = 256 << 10;
/// The first faults after `fork` copy more, because they are all that a short-lived child has.
const FIRST_COPIES: u32 = 32;
const FIRST_COPY_BYTES: u64 = 16 << 10;
/// The host allows only about 65,000 mappings, and a region beyond those costs a fault whenever it is used. Copies
/// therefore double in size at `MANY_REGIONS`, and again after each `REGIONS_PER_DOUBLING`.
const MANY_REGIONS: usize = 32 << 10;
const REGIONS_PER_DOUBLING: usize = 2 << 10;
/// That ends when an address space has copied this fraction of the machine's memory size without need.
const EXCESS_DIVISOR: u64 = 4;
/// Copies within an aligned range of this size get the same layout in the file, so that adjacent ones merge.
const WINDOW_BYTES: u64 = 4 << 20;
/// Checking more regions at once would delay the thread by milliseconds.
const MAX_RECLAIMED_REGIONS: usize = 1024;
/// `fork` consolidates no further window when it has moved this many regions.
const MAX_MOVES_PER_FORK: usize = 8 << 10;
const _: () = assert!(WINDOW_BYTES < GUARD_BYTES, "a hole between two extents of a window is in no arena");
const FILE_COPY_BYTES: u64 = 128 << 10;
/// Private file mappings are copied page by page, as on Linux, until this many bytes have been copied. After that, a
/// fault copies `FILE_COPY_BYTES`. The guest can observe the difference, so the rule depends on nothing but this total
/// of the address space.
const MAX_PAGEWISE_FILE_BYTES: u64 = 64 << 20;

#[derive(Serialize, Deserialize)]
pub(super) struct CowState {
    /// The number of address spaces that have been destroyed.
    pub(super) dropped_spaces: u64,
    max_excess_bytes: u64,
}

/// The copies that an address space has made since it last shared its pages.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct CopyState {
    /// The extent for each window of addresses. An address is copied at most once while its window has an extent.
    windows: BTreeMap<u64, u64>,
    last_copy: Range<u64>,
    count: u32,
    /// The bytes that were copied only to save regions.
    excess_bytes: u64,
    /// The value of `dropped_spaces` when all regions were last checked for other users.
    checked_at: u64,
}

impl CowState {
    pub(super) fn new(memory_bytes: u64) -> Self {
        Self { dropped_spaces: 0, max_excess_bytes: memory_bytes / EXCESS_DIVISOR }
    }
}

impl CopyState {
    /// Makes the next copies use new extents.
    pub(super) fn forget_windows(&mut self) {
        self.windows = Default::default();
        self.last_copy = Default::default();
    }

    /// Returns the addresses to copy for a write to `target` in the region at `range`, one of `region_count`.
    fn choose(&mut self, target: &Range<u64>, range: &Range<u64>, region_count: usize, cow: &CowState) -> Range<u64> {
        let saves_regions = region_count >= MANY_REGIONS && self.excess_bytes < cow.max_excess_bytes;
        let granularity = if saves_regions {
            let doublings = 1 + (region_count - MANY_REGIONS) / REGIONS_PER_DOUBLING;
            PAGE << doublings.min((WINDOW_BYTES / PAGE).ilog2() as usize)
        } else if self.count < FIRST_COPIES {
            FIRST_COPY_BYTES
        } else {
            PAGE
        };
        let start = range.start.max(target.start / granularity * granularity);
        let last = &self.last_copy;
        let ahead = if start == last.end { ((last.end - last.start) * 2).min(MAX_COPY_BYTES) } else { 0 };
        let chunk = start..range.end.min(target.end.max(start + ahead).next_multiple_of(granularity));
        if saves_regions {
            self.excess_bytes += (chunk.end - chunk.start).saturating_sub((target.end - target.start).max(PAGE));
        }
        self.count = self.count.saturating_add(1);
        self.last_copy = chunk.clone();
        chunk
    }
}

/// Returns the distance from the addresses of a region to its offsets. Adjacent regions can merge only if theirs are equal.
fn displacement(range: &Range<u64>, region: &Region) -> u64 {
    region.offset.wrapping_sub(range.start)
}

impl Region {
    fn is_private_data(&self) -> bool {
        self.object.is_none() && self.protection.write && !self.protection.execute
    }
}

impl Platform {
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
        self.consolidate_before_fork(parent)?;
        let mut copy = self.regions(parent)?.clone();
        let private: Vec<_> = copy.iter().filter(|(_, region)| region.object.is_none()).map(|(r, v)| (r, *v)).collect();
        for (range, region) in private {
            if region.protection.execute && region.protection.write {
                // Copy writable code eagerly. Code is scanned per region, so a later split would be
                // observable.
                copy.insert(range.clone(), self.copy_of(&range, region)?);
                continue;
            }
            self.extents.add_user(region.file_range(&range));
            if !region.is_cow {
                let shared = Region { is_cow: true, ..region };
                copy.insert(range.clone(), shared);
                self.regions(parent)?.insert(range.clone(), shared);
            }
        }
        let copies = &mut self.spaces.get_mut(&parent).ok_or(OutOfMemory)?.copies;
        *copies = CopyState { checked_at: copies.checked_at, ..CopyState::default() };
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
            } else if self.extents.is_shared(region.file_range(&range)) {
                self.copy_shared(space, (range, region), &target)?;
            } else {
                self.insert_exclusive(space, range, region)?;
                has_exclusive = true;
            }
        }
        if !has_exclusive {
            return Ok(());
        }
        if self.regions(space)?.len() <= MAX_RECLAIMED_REGIONS {
            return self.reclaim_exclusive(space);
        }
        self.consolidate(space, target.start / WINDOW_BYTES).map(drop)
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
        if std::mem::replace(&mut state.copies.checked_at, self.cow.dropped_spaces) == self.cow.dropped_spaces {
            return Ok(());
        }
        let regions = state.regions.iter().filter(|(_, region)| region.is_cow && region.is_private_data());
        for (range, region) in regions.map(|(range, region)| (range, *region)).collect::<Vec<_>>() {
            if !self.extents.is_shared(region.file_range(&range)) {
                self.insert_exclusive(space, range, region)?;
            }
        }
        Ok(())
    }

    /// Undoes the fragmentation that earlier children have caused, which would otherwise grow with each `fork`.
    fn consolidate_before_fork(&mut self, space: AddressSpaceId) -> Result<(), OutOfMemory> {
        let regions = &self.spaces.get(&space).ok_or(OutOfMemory)?.regions;
        if regions.len() <= MAX_RECLAIMED_REGIONS {
            return Ok(());
        }
        // A copy is writable, and lies between two regions that continue each other.
        let mut windows = BTreeSet::new();
        let mut previous = [None; 2];
        for (range, region) in regions.iter() {
            let own = region.is_private_data().then(|| displacement(&range, region));
            if own.is_some() && own == previous[0] && own != previous[1] {
                windows.insert(range.start / WINDOW_BYTES);
            }
            previous = [previous[1], own];
        }
        let mut moves = 0;
        for window in windows {
            if moves >= MAX_MOVES_PER_FORK {
                break;
            }
            moves += self.consolidate(space, window)?;
        }
        Ok(())
    }

    /// Ends copy-on-write for the data in a window that has no other user, and moves its copies back into the holes that
    /// their originals have left, so that the regions merge. Returns the number of moves.
    fn consolidate(&mut self, space: AddressSpaceId, window: u64) -> Result<usize, OutOfMemory> {
        let bounds = window * WINDOW_BYTES..(window + 1) * WINDOW_BYTES;
        let with_neighbors = bounds.start.saturating_sub(PAGE)..bounds.end + PAGE;
        let mut exclusive = Vec::new();
        let mut bytes_by_displacement = BTreeMap::new();
        for (range, region) in self.regions_of(space).ok_or(OutOfMemory)?.overlapping(with_neighbors.clone()) {
            let (range, region) = clip(&range, region, &with_neighbors);
            if region.is_private_data() && !self.extents.is_shared(region.file_range(&range)) {
                *bytes_by_displacement.entry(displacement(&range, &region)).or_insert(0) += range.end - range.start;
                exclusive.push((range, region));
            }
        }
        let Some((&main, _)) = bytes_by_displacement.iter().max_by_key(|(_, bytes)| **bytes) else { return Ok(0) };
        let is_main = |(range, region): &(Range<u64>, Region)| displacement(range, region) == main;
        let first = exclusive.iter().position(is_main).expect("a region has that displacement");
        let last = exclusive.iter().rposition(is_main).expect("a region has that displacement");
        // A snapshot may still need what is in a hole, and a tracker knows the dirty pages by their offsets.
        let may_move = !self.ram.has_snapshot() && self.tracker(space).is_none();
        // Another CPU must not write to a page that moves.
        self.workers.invalidate_range(space, &with_neighbors);
        let mut moves = 0;
        for (index, (range, region)) in exclusive.into_iter().enumerate() {
            let moved = Region { offset: range.start.wrapping_add(main), ..region };
            let source = region.file_range(&range);
            let fits = may_move
                && (first..last).contains(&index)
                && self.extents.is_unused(moved.file_range(&range))
                && self.ram.unfilled.is_filled(&source);
            if !fits {
                self.insert_exclusive(space, range, region)?;
                continue;
            }
            self.start_faulting_for(source.clone());
            // A preemption sends the allocated pages, so one that was overwritten with zeros must stay allocated.
            for part in self.ram.allocated_ranges(source.clone()) {
                self.ram.copy_dense(part.clone(), moved.offset + (part.start - source.start)).map_err(to_oom)?;
            }
            self.extents.add_user(moved.file_range(&range));
            self.insert_exclusive(space, range, moved)?;
            self.release_extent(source)?;
            moves += 1;
        }
        Ok(moves)
    }

    /// Replaces the part of a shared region that overlaps `target`, and some bytes around it, with a copy.
    fn copy_shared(
        &mut self,
        space: AddressSpaceId,
        (range, region): (Range<u64>, Region),
        target: &Range<u64>,
    ) -> Result<(), OutOfMemory> {
        let state = self.spaces.get_mut(&space).ok_or(OutOfMemory)?;
        let chunk = state.copies.choose(target, &range, state.regions.len(), &self.cow);
        let window = chunk.start / WINDOW_BYTES;
        if !region.is_private_data() || window != (chunk.end - 1) / WINDOW_BYTES {
            // Code must be split in the same way on all replicas, so it gets no more than was asked for.
            let pages = target.start / PAGE * PAGE..target.end.next_multiple_of(PAGE);
            let chunk =
                if region.is_private_data() { chunk } else { range.start.max(pages.start)..range.end.min(pages.end) };
            let copy = self.copy_of(&chunk, region.skip_bytes(chunk.start - range.start))?;
            return self.insert_region(space, chunk, copy);
        }
        // The extent of a window looks like any other hole, so a consolidation may have moved pages into it.
        let place = |base: u64| base + chunk.start % WINDOW_BYTES..base + (chunk.end - 1) % WINDOW_BYTES + 1;
        let base = match state.copies.windows.get(&window) {
            Some(&base) if self.extents.is_unused(place(base)) => base,
            _ => self.reserve(WINDOW_BYTES)?,
        };
        self.spaces.get_mut(&space).ok_or(OutOfMemory)?.copies.windows.insert(window, base);
        let source = region.skip_bytes(chunk.start - range.start).file_range(&chunk);
        let offset = base + chunk.start % WINDOW_BYTES;
        self.start_faulting_for(source.clone());
        self.ram.copy(source.clone(), offset).map_err(to_oom)?;
        self.extents.add_user(offset..offset + (chunk.end - chunk.start));
        self.insert_exclusive(space, chunk, Region { offset, ..region })?;
        self.release_extent(source)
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
    fn copies_are_pages_unless_regions_run_out_and_memory_remains() {
        let cow = CowState::new(4 << 20);
        let mut copies = CopyState { count: FIRST_COPIES, ..CopyState::default() };
        let mut copied_bytes = |mib: u64, region_count| {
            let addr = mib << 20;
            let chunk = copies.choose(&(addr..addr + 1), &(0..u64::MAX), region_count, &cow);
            chunk.end - chunk.start
        };
        assert_eq!(copied_bytes(1, MANY_REGIONS - 1), PAGE);
        assert_eq!(copied_bytes(2, MANY_REGIONS), 2 * PAGE);
        assert_eq!(copied_bytes(3, MANY_REGIONS + 7 * REGIONS_PER_DOUBLING), 1 << 20);
        assert_eq!(copied_bytes(5, MANY_REGIONS + 7 * REGIONS_PER_DOUBLING), PAGE, "a quarter of the memory is used");
    }
}

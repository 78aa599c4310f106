//! Memory shared between processes: copy-on-write after `fork` and for private file mappings, and a cache of
//! repeatedly loaded programs.
//!
//! Regions common to two address spaces stay mapped across a context switch.
//!
//! An extent with several users is marked `is_cow` in each of their regions and is never written. Code
//! patches are the exception, because they are valid for all users. The guest cannot observe where a region
//! was split for a copy.

use super::{Platform, Region, to_oom};
use crate::memory_file::PAGE;
use crate::native::sys::memory::{GUEST, GuestMemory};
use pollux_libos::{AddressSpaceId, Backend, OutOfMemory, RangeMap, Split};
use std::collections::BTreeMap;
use std::ops::Range;

/// Bytes copied per write fault. Each copy becomes one host mapping.
const COPY_BYTES: u64 = 128 << 10;
/// Above this many regions, copies are larger, because the host allows only about 65,000 mappings.
const MANY_REGIONS: usize = 8192;
const COPY_BYTES_LARGE: u64 = 4 << 20;
/// Private file mappings are copied page by page, as on Linux, until this many bytes have been copied. After that, a
/// fault copies `COPY_BYTES`. The guest can observe the difference, so the rule depends on nothing but this total.
const MAX_PAGEWISE_FILE_BYTES: u64 = 64 << 20;
/// Adjacent regions are merged if there are at least this many within `COALESCE_MAX_BYTES`.
const COALESCE_MIN_REGIONS: usize = 4;
const COALESCE_MAX_BYTES: u64 = 4 << 20;
/// Size limit of the program cache.
const MAX_CACHED_BYTES: u64 = 32 << 20;

/// Number of references to an extent beyond the first.
#[derive(Clone, Copy)]
struct ExtraRefs(u32);

impl Split for ExtraRefs {
    fn skip_bytes(&self, _: u64) -> Self {
        *self
    }
}

#[derive(Default)]
pub(super) struct CowState {
    extra_refs: RangeMap<ExtraRefs>,
    /// Bytes copied from files for private mappings.
    copied_file_bytes: u64,
    /// Cached extents, keyed by root image offset, length and, for code, the address that it is patched for.
    image_cache: BTreeMap<(u64, usize, Option<u64>), Range<u64>>,
}

impl CowState {
    /// Adds or drops a reference to an extent. Returns the parts that had only one reference.
    pub(super) fn adjust_refs(&mut self, extent: Range<u64>, change: i32) -> Vec<Range<u64>> {
        let (mut at, mut exclusive) = (extent.start, Vec::new());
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

    /// Returns what a write fault at `addr` copies of the private file mapping at `mapping`.
    pub(super) fn file_pages_to_copy(&self, addr: u64, mapping: &Range<u64>) -> Range<u64> {
        let bytes = if self.copied_file_bytes < MAX_PAGEWISE_FILE_BYTES { PAGE } else { COPY_BYTES };
        let start = addr / bytes * bytes;
        start.max(mapping.start)..(start + bytes).min(mapping.end)
    }

    fn add_ref(&mut self, extent: Range<u64>) {
        self.adjust_refs(extent, 1).into_iter().for_each(|exclusive| self.extra_refs.insert(exclusive, ExtraRefs(1)));
    }
}

impl Platform {
    pub(super) fn is_shared(&self, extent: Range<u64>) -> bool {
        self.cow.extra_refs.overlapping(extent).next().is_some()
    }

    /// The total that decides how much a write to a private file mapping copies. It must be equal on all replicas.
    pub(crate) fn copied_file_bytes(&mut self) -> &mut u64 {
        &mut self.cow.copied_file_bytes
    }

    /// Returns copy-on-write regions for a child of `parent`.
    pub(super) fn fork(&mut self, parent: AddressSpaceId) -> Result<RangeMap<Region>, OutOfMemory> {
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
                if region.protection.write {
                    self.refresh_protection(parent, &range, &shared)?;
                }
            }
        }
        Ok(copy)
    }

    fn copy_of(&mut self, range: &Range<u64>, region: Region) -> Result<Region, OutOfMemory> {
        let offset = self.allocate(range.end - range.start)?;
        self.ram.copy(region.file_range(range), offset).map_err(to_oom)?;
        Ok(Region { offset, is_cow: false, ..region })
    }

    /// Gives an address space a private copy of a range before a write.
    pub(super) fn unshare(&mut self, space: AddressSpaceId, target: Range<u64>) -> Result<(), OutOfMemory> {
        let regions = self.regions(space)?;
        let granularity = if regions.len() > MANY_REGIONS { COPY_BYTES_LARGE } else { COPY_BYTES };
        let shared = regions.overlapping(target.clone()).filter(|(_, region)| region.is_cow);
        for (range, region) in shared.map(|(r, v)| (r, *v)).collect::<Vec<_>>() {
            if region.object.is_some() {
                self.copy_from_file(space, (range, region), &target)?;
            } else if self.is_shared(region.file_range(&range)) {
                let chunk = range.start.max(target.start / granularity * granularity)
                    ..range.end.min(target.end.next_multiple_of(granularity));
                let copy = self.copy_of(&chunk, region.skip_bytes(chunk.start - range.start))?;
                self.insert_region(space, chunk, copy)?;
            } else {
                let region = Region { is_cow: false, ..region };
                self.regions(space)?.insert(range.clone(), region);
                self.refresh_protection(space, &range, &region)?;
            }
        }
        Ok(())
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
        let (source, len) = (region.skip_bytes(pages.start - range.start).file_range(&pages), pages.end - pages.start);
        // A preemption sends only allocated pages, and the other replica must copy exactly the same ones. Larger copies
        // come from syscalls, which both replicas execute, and must not fill the holes of a huge file.
        let copy = if len <= COPY_BYTES { GuestMemory::copy_dense } else { GuestMemory::copy };
        copy(&self.ram, source, offset).map_err(to_oom)?;
        self.cow.copied_file_bytes = self.cow.copied_file_bytes.saturating_add(len);
        self.insert_region(space, pages, Region { offset, object: None, is_cow: false, ..region })
    }

    /// Implements [`Backend::load_from_image`]. A single-process machine caches nothing, since that would only enlarge
    /// its snapshots.
    pub(super) fn load_shared(
        &mut self,
        space: AddressSpaceId,
        addr: u64,
        image_offset: u64,
        from: &[u8],
    ) -> Result<(), OutOfMemory> {
        let protection = self.regions(space)?.get(addr).ok_or(OutOfMemory)?.1.protection;
        let len = (from.len() as u64).next_multiple_of(PAGE);
        if !self.has_shared_pages || protection.write || len > MAX_CACHED_BYTES / 4 {
            return self.write(space, addr, from);
        }
        let key = (image_offset, from.len(), protection.execute.then_some(addr));
        // Cached code was scanned right after it was first loaded.
        let is_cached = self.cow.image_cache.contains_key(&key);
        if !is_cached {
            if self.cow.image_cache.values().map(|extent| extent.end - extent.start).sum::<u64>() + len
                > MAX_CACHED_BYTES
            {
                std::mem::take(&mut self.cow.image_cache)
                    .into_values()
                    .try_for_each(|extent| self.unref_extent(extent))?;
            }
            let offset = self.allocate(len)?;
            self.ram.write(offset, from).map_err(to_oom)?;
            self.cow.image_cache.insert(key, offset..offset + len);
        }
        let extent = self.cow.image_cache[&key].clone();
        let is_scanned = protection.execute && is_cached;
        let region = Region { offset: extent.start, protection, object: None, is_scanned, is_cow: true };
        self.cow.add_ref(extent);
        self.insert_region(space, addr..addr + len, region)
    }

    /// Merges small adjacent regions of an unmapped address space. Copy-on-write and `brk` create many, and
    /// each costs a host syscall per context switch.
    pub(super) fn coalesce(&mut self, space: AddressSpaceId) -> Result<(), OutOfMemory> {
        if self.is_mapped_on_demand(space) {
            return Ok(());
        }
        let is_private = |region: &Region| {
            region.object.is_none()
                && region.effective_protection().write
                && !region.protection.execute
                && !region.is_scanned
        };
        let private: Vec<_> =
            self.regions(space)?.iter().filter(|(_, region)| is_private(region)).map(|(r, v)| (r, *v)).collect();
        let is_adjacent = |a: &Range<u64>, b: &Range<u64>| {
            a.end == b.start && a.start / COALESCE_MAX_BYTES == (b.end - 1) / COALESCE_MAX_BYTES
        };
        // Merge one run at a time, to bound the delay of a context switch.
        let mut runs = private.chunk_by(|a, b| is_adjacent(&a.0, &b.0) && a.1.protection == b.1.protection);
        let Some(run) = runs.find(|run| run.len() >= COALESCE_MIN_REGIONS) else { return Ok(()) };
        self.merge(space, run)
    }

    /// Copies adjacent private regions into one.
    pub(super) fn merge(&mut self, space: AddressSpaceId, run: &[(Range<u64>, Region)]) -> Result<(), OutOfMemory> {
        let merged_range = run[0].0.start..run[run.len() - 1].0.end;
        let offset = self.allocate(merged_range.end - merged_range.start)?;
        for (range, region) in run {
            self.ram.copy(region.file_range(range), offset + (range.start - merged_range.start)).map_err(to_oom)?;
        }
        self.insert_region(
            space,
            merged_range,
            Region { offset, is_scanned: run.iter().all(|(_, region)| region.is_scanned), ..run[0].1 },
        )
    }

    /// Maps another address space, changing only the mappings that differ.
    pub(super) fn switch_mappings(&mut self, space: AddressSpaceId) -> Result<(), OutOfMemory> {
        let stale = std::mem::take(&mut self.stale_mappings);
        if self.is_partly_mapped() || self.is_mapped_on_demand(space) {
            self.space = space;
            return self.map_active_space();
        }
        let previous_regions = self.spaces.get(&std::mem::replace(&mut self.space, space));
        // The objects of a destroyed address space may have been resized since.
        let is_unchanged = |(_, region): &(Range<u64>, &Region)| previous_regions.is_some() || region.object.is_none();
        let mut old = previous_regions.unwrap_or(&stale).iter().peekable();
        let (mut kept_end, mut is_stale, mut missing) = (GUEST.start, false, Vec::new());
        for new in self.spaces.get(&space).ok_or(OutOfMemory)?.iter() {
            while old.next_if(|(range, _)| range.start < new.0.start).is_some() {
                is_stale = true;
            }
            if old.next_if(|old| *old == new && is_unchanged(old)).is_some() {
                if std::mem::take(&mut is_stale) {
                    self.unmap_on_host(kept_end..new.0.start)?;
                }
                kept_end = new.0.end;
            } else {
                // A mapping that is replaced completely need not be unmapped first.
                old.next_if(|(range, _)| *range == new.0 && new.1.object.is_none());
                missing.push(new);
            }
        }
        if is_stale || old.next().is_some() {
            self.unmap_on_host(kept_end..GUEST.end)?;
        }
        missing.iter().try_for_each(|(range, region)| self.map_region(space, range, region))
    }

    /// Unmaps the leftovers of a destroyed address space.
    pub(super) fn unmap_stale(&mut self) {
        if !std::mem::take(&mut self.stale_mappings).is_empty() {
            GuestMemory::unmap(GUEST).expect("unmap guest memory");
        }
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

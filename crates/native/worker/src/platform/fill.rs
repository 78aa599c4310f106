//! Fills extents (`unfilled`) when the guest needs them, so that memory that is only mapped or read as zeros costs none.

use super::{Platform, Region, STUB_BYTES, clip, to_oom};
use crate::unfilled::Source;
use pollux_libos::{Access, AddressSpaceId, OutOfMemory, Protection};
use pollux_runner_interface::memory_file::{CHUNK, HEAP};
use std::ops::Range;

/// A smaller range of new memory is mapped as writable at once, which saves a fault.
const MIN_UNTOUCHED_BYTES: u64 = 1 << 20;
/// A first write fills this much, and twice as much as the previous one if it is right behind that. Within such a range,
/// the host allocates a page when it is accessed.
const MIN_FILL_BYTES: u64 = 256 << 10;
const MAX_FILL_BYTES: u64 = 8 << 20;
/// The minimum doubles with each multiple of this many extents, because the host limits the number of mappings.
const MANY_EXTENTS: usize = 4096;
const MAX_DOUBLINGS: usize = 8;

impl Platform {
    /// Records that this machine is a copy, whose guest memory is still in the original.
    pub(crate) fn mark_memory_in_original(&mut self) {
        let unused = self.end_allocations();
        self.ram.unfilled.mark_in_original(0..unused.start);
        self.ram.unfilled.mark_in_original(unused.end..HEAP);
        // The stubs are mapped already, and so never fault.
        self.ram.unfilled.fill_from_original(0..STUB_BYTES);
    }

    /// Records that a private region has no allocated page. The caller must map it.
    pub(super) fn mark_untouched(&mut self, range: &Range<u64>, region: &Region) -> bool {
        let is_worthwhile = range.end - range.start >= MIN_UNTOUCHED_BYTES && !region.protection.execute;
        if is_worthwhile {
            self.ram.unfilled.insert(region.file_range(range), Source::Zeros);
        }
        is_worthwhile
    }

    /// Fills the untouched memory in `range` before a change of its protection, unless it should stay so. The caller must
    /// map it.
    pub(super) fn fill_for_protection(&mut self, range: &Range<u64>, region: &Region) {
        // Code is patched through the file.
        if region.protection.execute || (region.protection.write && range.end - range.start < MIN_UNTOUCHED_BYTES) {
            self.take_untouched(range, region);
        }
    }

    /// Fills the untouched memory of a region, and returns its addresses.
    fn take_untouched(&mut self, range: &Range<u64>, region: &Region) -> Vec<Range<u64>> {
        let mut filled = Vec::new();
        for part in self.ram.unfilled.parts(region.file_range(range)) {
            if part.source == Some(Source::Zeros) {
                let start = range.start + (part.extent.start - region.offset);
                filled.push(start..start + (part.extent.end - part.extent.start));
                self.ram.unfilled.remove(part.extent);
            }
        }
        filled
    }

    /// Fills the untouched memory in and around `target` before a write.
    pub(super) fn fill_untouched(&mut self, space: AddressSpaceId, target: Range<u64>) -> Result<(), OutOfMemory> {
        let state = self.spaces.get(&space).ok_or(OutOfMemory)?;
        let mut regions = Vec::new();
        for (range, region) in state.regions.overlapping(target.clone()) {
            let (written, clipped) = clip(&range, region, &target);
            if region.object.is_none() && !self.ram.unfilled.is_filled(&clipped.file_range(&written)) {
                regions.push((range, *region));
            }
        }
        if regions.is_empty() {
            return Ok(());
        }
        let granularity = MIN_FILL_BYTES << (self.ram.unfilled.count() / MANY_EXTENTS).min(MAX_DOUBLINGS);
        let start = target.start / granularity * granularity;
        let last = &state.last_fill;
        let ahead = if start == last.end { ((last.end - last.start) * 2).min(MAX_FILL_BYTES) } else { 0 };
        let widened = start..target.end.max(start + ahead).next_multiple_of(granularity);
        for (range, region) in regions {
            let (range, region) = clip(&range, &region, &widened);
            for filled in self.take_untouched(&range, &region) {
                let (filled, region) = clip(&range, &region, &filled);
                self.map_region(space, &filled, &region)?;
            }
        }
        self.spaces.get_mut(&space).ok_or(OutOfMemory)?.last_fill = widened;
        Ok(())
    }

    fn source_at(&self, addr: u64) -> Option<Source> {
        let (range, region) = self.region_at(addr)?;
        self.ram.unfilled.source_at(region.offset + (addr - range.start))
    }

    /// Returns whether the page at `addr` of the running address space is only on a volume.
    pub(crate) fn is_paged_out(&self, addr: u64) -> bool {
        self.source_at(addr) == Some(Source::Volume)
    }

    /// Returns the part of `target` around `addr` in which no page is only on a volume. `target` lies in one region.
    pub(super) fn paged_in_around(&self, addr: u64, mut target: Range<u64>) -> Range<u64> {
        let Some((range, region)) = self.region_at(addr) else { return target };
        let (clipped, region) = clip(&range, &region, &target);
        for part in self.ram.unfilled.parts(region.file_range(&clipped)) {
            let start = clipped.start + (part.extent.start - region.offset);
            if part.source == Some(Source::Volume) && start > addr {
                target.end = target.end.min(start);
            } else if part.source == Some(Source::Volume) {
                target.start = start + (part.extent.end - part.extent.start);
            }
        }
        target
    }

    /// Resolves a fault in a page that is unfilled, or not mapped yet. Returns `false` for any other fault.
    pub(crate) fn map_missing(&mut self, addr: u64, access: Access) -> bool {
        let Some((range, region)) = self.region_at(addr) else { return false };
        let is_allowed = match access {
            Access::Load => region.protection != Protection::default(),
            Access::Store => region.protection.write,
            Access::Fetch => region.protection.execute,
        };
        if !is_allowed || self.is_beyond_eof(addr) {
            return false;
        }
        match self.source_at(addr) {
            Some(Source::Volume) => return false,
            Some(Source::Zeros) if access == Access::Store && !region.is_cow => {
                return self.fill_untouched(self.space, addr..addr + 1).is_ok();
            }
            Some(Source::Image(_)) if self.fill_chunk_from_image(&range, &region, addr).is_err() => return false,
            Some(Source::Original) => {
                let offset = region.offset + (addr - range.start);
                self.ram.unfilled.fill_from_original(offset..offset + 1);
            }
            Some(Source::Zeros | Source::Image(_)) | None => {}
        }
        self.map_unmapped_part(addr, &range, &region)
    }

    fn fill_chunk_from_image(&mut self, range: &Range<u64>, region: &Region, addr: u64) -> Result<(), OutOfMemory> {
        let start = (region.offset + (addr - range.start)) / CHUNK * CHUNK;
        let extent = region.file_range(range);
        self.ram.fill_from_image(start.max(extent.start)..(start + CHUNK).min(extent.end)).map_err(to_oom)?;
        if region.object.is_none() {
            self.count_cached_bytes();
        }
        Ok(())
    }
}

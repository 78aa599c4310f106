//! Shares the read-only segments of programs and libraries between address spaces.
//!
//! A segment has one extent, which is copy-on-write for all its users and is filled from the root image on demand. Code is
//! patched once, for all of them.
//!
//! Invariant: all replicas keep the same segments, because a guest can observe whether its code already has patches.

use super::{Platform, Region, to_oom};
use crate::unfilled::Source;
use pollux_libos::{AddressSpaceId, Backend, OutOfMemory};
use pollux_runner_interface::memory_file::PAGE;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Segments without a user may have this fraction of the machine's memory size, and at least `MIN_UNUSED_BYTES`. As many
/// clean pages are never evicted, so that a workload near its limit keeps the code that it runs.
const UNUSED_DIVISOR: u64 = 8;
const MIN_UNUSED_BYTES: u64 = 32 << 20;
const MAX_UNUSED_SEGMENTS: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
struct Segment {
    image_offset: u64,
    len: usize,
    /// For code, the address that it is patched for.
    code_address: Option<u64>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ImageCache {
    extents: BTreeMap<Segment, Range<u64>>,
    /// The starts of the extents whose code has been scanned.
    scanned: BTreeSet<u64>,
    /// The total size of those extents, and of their filled parts when they were last counted.
    total_bytes: u64,
    filled_bytes: u64,
    max_unused_bytes: u64,
}

impl ImageCache {
    pub(super) fn new(memory_bytes: u64) -> Self {
        let max_unused_bytes = MIN_UNUSED_BYTES.max(memory_bytes / UNUSED_DIVISOR);
        Self { extents: BTreeMap::new(), scanned: BTreeSet::new(), total_bytes: 0, filled_bytes: 0, max_unused_bytes }
    }

    /// Records that the code in `extent` has been scanned, if that is a cached segment.
    pub(super) fn mark_scanned(&mut self, extent: Range<u64>) {
        if self.extents.iter().any(|(segment, cached)| *cached == extent && segment.code_address.is_some()) {
            self.scanned.insert(extent.start);
        }
    }
}

impl Platform {
    /// Returns the memory of the cache. Like Linux's page cache, it must not cause a process to be killed.
    pub(crate) fn cached_bytes(&self) -> u64 {
        self.image_cache.filled_bytes
    }

    /// Returns the size of the clean pages, of segments and of mapped files, that [`Platform::evict_clean_pages`] can free.
    pub(crate) fn evictable_bytes(&self) -> u64 {
        self.ram.clean_bytes().saturating_sub(self.image_cache.max_unused_bytes)
    }

    /// Frees up to `bytes` of those pages. No worker may be running guest code. The guest cannot observe this.
    pub(crate) fn evict_clean_pages(&mut self, bytes: u64) {
        self.workers.invalidate(None);
        self.ram.evict_clean_pages(bytes.min(self.evictable_bytes())).expect("free clean pages");
        self.count_cached_bytes();
    }

    pub(super) fn count_cached_bytes(&mut self) {
        let unfilled = self.image_cache.extents.values().flat_map(|extent| self.ram.unfilled.in_image(extent.clone()));
        let unfilled_bytes: u64 = unfilled.map(|extent| extent.end - extent.start).sum();
        self.image_cache.filled_bytes = self.image_cache.total_bytes - unfilled_bytes;
    }

    /// Makes a hole at `offset` show `from`, which is at `image_offset` in the root image.
    pub(super) fn show_image(&mut self, offset: u64, image_offset: u64, from: &[u8]) -> std::io::Result<()> {
        let whole_pages = from.len() as u64 / PAGE * PAGE;
        self.ram.unfilled.insert(offset..offset + whole_pages, Source::Image(image_offset));
        self.ram.write(offset + whole_pages, &from[whole_pages as usize..])
    }

    /// Implements [`Backend::load_from_image`].
    pub(super) fn load_shared(
        &mut self,
        space: AddressSpaceId,
        addr: u64,
        image_offset: u64,
        from: &[u8],
    ) -> Result<(), OutOfMemory> {
        let protection = self.regions(space)?.get(addr).ok_or(OutOfMemory)?.1.protection;
        if protection.write {
            return self.write(space, addr, from);
        }
        let len = (from.len() as u64).next_multiple_of(PAGE);
        let segment = Segment { image_offset, len: from.len(), code_address: protection.execute.then_some(addr) };
        if !self.image_cache.extents.contains_key(&segment) {
            self.evict_unused()?;
            let offset = self.allocate(len)?;
            self.show_image(offset, image_offset, from).map_err(to_oom)?;
            self.image_cache.extents.insert(segment, offset..offset + len);
            self.image_cache.total_bytes += len;
        }
        let extent = self.image_cache.extents[&segment].clone();
        let is_scanned = self.image_cache.scanned.contains(&extent.start);
        let region = Region {
            offset: extent.start,
            protection,
            object: None,
            is_scanned,
            is_file_code: is_scanned,
            was_writable: false,
            is_cow: true,
        };
        self.extents.add_user(extent);
        self.spaces.get_mut(&space).ok_or(OutOfMemory)?.copies.forget_windows();
        self.insert_region(space, addr..addr + len, region)
    }

    /// Drops all segments without a user if they are too large or too many.
    fn evict_unused(&mut self) -> Result<(), OutOfMemory> {
        let cache = &self.image_cache;
        if cache.total_bytes <= cache.max_unused_bytes && cache.extents.len() <= MAX_UNUSED_SEGMENTS {
            return Ok(());
        }
        // Replicas differ in which pages of a region they have copied once it has been writable.
        let regions = self.spaces.values().flat_map(|space| space.regions.iter());
        let users = regions.filter(|(_, region)| region.is_cow && !region.protection.write && !region.was_writable);
        let used_offsets: BTreeSet<u64> = users.map(|(_, region)| region.offset).collect();
        let mut unused = Vec::new();
        let mut unused_bytes = 0;
        for (segment, extent) in &cache.extents {
            if used_offsets.range(extent.clone()).next().is_none() {
                unused.push((*segment, extent.clone()));
                unused_bytes += extent.end - extent.start;
            }
        }
        if unused_bytes <= cache.max_unused_bytes && unused.len() <= MAX_UNUSED_SEGMENTS {
            return Ok(());
        }
        self.image_cache.total_bytes -= unused_bytes;
        for (segment, extent) in unused {
            self.image_cache.extents.remove(&segment);
            self.image_cache.scanned.remove(&extent.start);
            self.release_extent(extent)?;
        }
        self.count_cached_bytes();
        Ok(())
    }
}

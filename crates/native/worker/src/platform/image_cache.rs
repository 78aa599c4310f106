//! Shares the read-only segments of programs and libraries between address spaces.
//!
//! A segment has one extent, which is copy-on-write for all its users and is filled from the root image on demand. A
//! segment of a file on a disk is filled at once. Code is scanned and patched once, for all of them.
//!
//! Invariant: all replicas keep the same segments, because a guest can observe whether its code already has patches.

use super::{Platform, Region, to_oom};
use crate::generator::Generator;
use crate::unfilled::Source;
use pollux_libos::{AddressSpaceId, Backend, FileReader, FileSegment, OutOfMemory, Protection, copy_segment};
use pollux_runner_interface::memory_file::PAGE;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Segments without a user may have this fraction of the machine's memory size, and at least `MIN_UNUSED_BYTES`. As many
/// clean pages are never evicted, so that a workload near its limit keeps the code that it runs.
const UNUSED_DIVISOR: u64 = 8;
const MIN_UNUSED_BYTES: u64 = 32 << 20;
const MAX_UNUSED_SEGMENTS: usize = 1024;
const ROOT_IMAGE: u64 = 0;
const COPY_BYTES: u64 = 64 << 10;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
struct Segment {
    /// A [`FileSegment::file`], or [`ROOT_IMAGE`].
    #[serde(default)]
    file: u64,
    /// The offset in that.
    image_offset: u64,
    len: usize,
    /// For code, the address that it is patched for.
    code_address: Option<u64>,
}

impl Segment {
    fn of_file(FileSegment { file, offset, len }: FileSegment, code_address: Option<u64>) -> Self {
        Self { file, image_offset: offset, len: len as usize, code_address }
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct ImageCache {
    extents: BTreeMap<Segment, Range<u64>>,
    /// The starts of the extents whose code has been scanned.
    scanned: BTreeSet<u64>,
    /// The compilers that those extents contain.
    #[serde(default)]
    generators: BTreeMap<u64, Generator>,
    /// The total size of those extents, and of their filled parts when they were last counted.
    total_bytes: u64,
    filled_bytes: u64,
    max_unused_bytes: u64,
}

impl ImageCache {
    pub(super) fn new(memory_bytes: u64) -> Self {
        let max_unused_bytes = MIN_UNUSED_BYTES.max(memory_bytes / UNUSED_DIVISOR);
        Self {
            extents: BTreeMap::new(),
            scanned: BTreeSet::new(),
            generators: BTreeMap::new(),
            total_bytes: 0,
            filled_bytes: 0,
            max_unused_bytes,
        }
    }

    /// Implements [`Backend::has_code`].
    pub(super) fn has_scanned(&self, segment: FileSegment, addr: u64) -> bool {
        let extent = self.extents.get(&Segment::of_file(segment, Some(addr)));
        extent.is_some_and(|extent| self.scanned.contains(&extent.start))
    }

    /// Records that the code in `extent` has been scanned, if that is a cached segment.
    pub(super) fn mark_scanned(&mut self, extent: Range<u64>, generator: Option<Generator>) {
        if self.extents.iter().any(|(segment, cached)| *cached == extent && segment.code_address.is_some()) {
            self.scanned.insert(extent.start);
            self.generators.extend(generator.map(|generator| (extent.start, generator)));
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
        // The segments of files on a disk cannot be evicted, so only as many count as a cache may always keep.
        let of_files = self.image_cache.extents.iter().filter(|(segment, _)| segment.file != ROOT_IMAGE);
        let file_bytes: u64 = of_files.map(|(_, extent)| extent.end - extent.start).sum();
        let charged_bytes = file_bytes.saturating_sub(self.image_cache.max_unused_bytes);
        self.image_cache.filled_bytes = self.image_cache.total_bytes - unfilled_bytes - charged_bytes;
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
        let code_address = protection.execute.then_some(addr);
        let segment = Segment { file: ROOT_IMAGE, image_offset, len: from.len(), code_address };
        if !self.image_cache.extents.contains_key(&segment) {
            let offset = self.add_segment(segment)?;
            self.show_image(offset, image_offset, from).map_err(to_oom)?;
        }
        self.map_segment(space, addr, segment, protection)
    }

    /// Implements [`Backend::load_segment`].
    pub(super) fn load_shared_from_file(
        &mut self,
        space: AddressSpaceId,
        addr: u64,
        part: FileSegment,
        read_file: &mut FileReader<'_>,
    ) -> Result<(), OutOfMemory> {
        let protection = self.regions(space)?.get(addr).ok_or(OutOfMemory)?.1.protection;
        if protection.write {
            return copy_segment(self, space, addr, part, read_file);
        }
        let segment = Segment::of_file(part, protection.execute.then_some(addr));
        if !self.image_cache.extents.contains_key(&segment) {
            let offset = self.add_segment(segment)?;
            let mut buffer = vec![0; COPY_BYTES as usize];
            for done in (0..part.len).step_by(buffer.len()) {
                let len = read_file(self, part.offset + done, &mut buffer[..COPY_BYTES.min(part.len - done) as usize]);
                // A sparse file may be larger than the memory.
                if buffer[..len].iter().any(|&byte| byte != 0) {
                    self.ram.write(offset + done, &buffer[..len]).map_err(to_oom)?;
                }
            }
            self.count_cached_bytes();
        }
        self.map_segment(space, addr, segment, protection)
    }

    /// Allocates the extent of a new segment, and returns its offset.
    fn add_segment(&mut self, segment: Segment) -> Result<u64, OutOfMemory> {
        self.evict_unused()?;
        let len = (segment.len as u64).next_multiple_of(PAGE);
        let offset = self.allocate(len)?;
        self.image_cache.extents.insert(segment, offset..offset + len);
        self.image_cache.total_bytes += len;
        Ok(offset)
    }

    fn map_segment(
        &mut self,
        space: AddressSpaceId,
        addr: u64,
        segment: Segment,
        protection: Protection,
    ) -> Result<(), OutOfMemory> {
        let extent = self.image_cache.extents[&segment].clone();
        let len = extent.end - extent.start;
        let is_scanned = self.image_cache.scanned.contains(&extent.start);
        let region = Region {
            is_scanned,
            is_file_code: is_scanned && self.patches_code(),
            is_cow: true,
            generator: self.image_cache.generators.get(&extent.start).copied(),
            ..Region::new(extent.start, protection)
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
        self.drop_segments(unused)
    }

    /// Implements [`Backend::forget_segments`].
    pub(super) fn drop_segments_of(&mut self, file: u64) -> Result<(), OutOfMemory> {
        let of_file = self.image_cache.extents.iter().filter(|(segment, _)| segment.file == file);
        self.drop_segments(of_file.map(|(segment, extent)| (*segment, extent.clone())).collect())
    }

    fn drop_segments(&mut self, segments: Vec<(Segment, Range<u64>)>) -> Result<(), OutOfMemory> {
        for (segment, extent) in segments {
            self.image_cache.total_bytes -= extent.end - extent.start;
            self.image_cache.extents.remove(&segment);
            self.image_cache.scanned.remove(&extent.start);
            self.image_cache.generators.remove(&extent.start);
            self.release_extent(extent)?;
        }
        self.count_cached_bytes();
        Ok(())
    }
}

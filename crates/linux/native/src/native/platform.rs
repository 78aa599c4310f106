//! The library OS backend: address spaces, shared memory objects and vector registers.
//!
//! All memory lives in one file ([`GuestMemory`]), and an address space maps addresses to extents of that file. Only
//! the running task's space is mapped in the host. Each extent belongs to one region, except for shared objects,
//! copy-on-write extents (`cow`), and the first extent, which holds the syscall stubs (`patch`).
//!
//! A region may execute only after it has been *scanned* for non-deterministic instructions (`scan`).

mod backend;
mod cow;
mod host_map;
mod scan;

use crate::memory_file::{OBJECTS, PAGE};
use crate::native::sys::enter::{SseState, VectorState};
use crate::native::sys::memory::{self, GUEST, GuestMemory, HIGH_STUBS, LOW_STUBS};
use pollux_libos::{AddressSpaceId, OutOfMemory, Protection, RangeMap, SharedMemoryId, Split, TaskId};
use pollux_types::{Clock, Icount};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Spacing of objects in the file, equal to the maximum file size.
const OBJECT_BYTES: u64 = 1 << 43;
/// The largest page size that the host may use for the file.
const HUGE_PAGE: u64 = 2 << 20;
/// Approximate number of pages sampled per digest.
const DIGEST_PAGES: u64 = 1024;

/// One contiguous mapping.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Region {
    /// Offset in the memory file.
    offset: u64,
    protection: Protection,
    object: Option<SharedMemoryId>,
    /// The code has been scanned for non-deterministic instructions and may execute.
    is_scanned: bool,
    /// The extent is copied before it is written, because other regions or `object` may use it.
    is_cow: bool,
}

impl Split for Region {
    fn skip_bytes(&self, bytes: u64) -> Self {
        Self { offset: self.offset + bytes, ..*self }
    }
}

impl Region {
    /// Returns the host protection. Code is executable only after scanning, and copy-on-write pages are
    /// read-only.
    fn effective_protection(&self) -> Protection {
        Protection {
            execute: self.protection.execute && self.is_scanned,
            write: self.protection.write && !self.is_cow,
            ..self.protection
        }
    }

    /// Returns the file extent of this region when it is mapped at `range`.
    fn file_range(&self, range: &Range<u64>) -> Range<u64> {
        self.offset..self.offset + (range.end - range.start)
    }
}

/// A shared memory object.
#[derive(Clone, Copy, Debug)]
struct SharedObject {
    offset: u64,
    len: u64,
}

pub(crate) struct Platform {
    ram: GuestMemory,
    spaces: BTreeMap<AddressSpaceId, RangeMap<Region>>,
    objects: BTreeMap<SharedMemoryId, SharedObject>,
    cow: cow::CowState,
    /// Copy-on-write has been used, by a second address space or by a private file mapping.
    has_shared_pages: bool,
    /// The host traps `cpuid`, so it is not patched.
    has_cpuid_faulting: bool,
    /// `Some` while regions are mapped on demand (`host_map`).
    changes_since_eviction: Cell<Option<usize>>,
    /// The arguments of each `scan_code` since the running address space was last changed or switched.
    pub(crate) recent_scans: Vec<(u64, u64)>,
    /// Host mappings left over from a destroyed address space.
    stale_mappings: RangeMap<Region>,
    /// Address spaces whose last quantum ended by preemption.
    pub(crate) preempted_spaces: BTreeSet<AddressSpaceId>,
    /// File offsets of destroyed objects, for reuse.
    free_objects: Vec<u64>,
    object_slots_used: u64,
    /// Start of the unused part of the file.
    next_offset: u64,
    /// Saved vector registers of the tasks that are not running.
    saved_fpstates: BTreeMap<TaskId, VectorState>,
    sse: &'static mut SseState,
    current_task: Option<TaskId>,
    /// The address space that is mapped in the host.
    pub(crate) space: AddressSpaceId,
    /// The number of syscalls and traps so far, which `clock` converts to virtual time.
    pub(crate) steps: Icount,
    pub(crate) clock: Clock,
}

fn to_oom(_: std::io::Error) -> OutOfMemory {
    OutOfMemory
}

fn map_stubs(ram: &GuestMemory) -> std::io::Result<()> {
    let read_execute = Protection { read: true, write: false, execute: true };
    ram.map(LOW_STUBS, 0, read_execute)?;
    ram.map(HIGH_STUBS, LOW_STUBS.end - LOW_STUBS.start, read_execute)
}

impl Platform {
    pub(crate) fn new(ram: GuestMemory, sse: &'static mut SseState, has_cpuid_faulting: bool) -> std::io::Result<Self> {
        map_stubs(&ram)?;
        Ok(Self {
            ram,
            spaces: BTreeMap::new(),
            objects: BTreeMap::new(),
            cow: cow::CowState::default(),
            has_shared_pages: false,
            has_cpuid_faulting,
            recent_scans: Vec::new(),
            changes_since_eviction: Cell::new(None),
            stale_mappings: RangeMap::default(),
            preempted_spaces: BTreeSet::new(),
            free_objects: Vec::new(),
            object_slots_used: 0,
            next_offset: (LOW_STUBS.end - LOW_STUBS.start) + (HIGH_STUBS.end - HIGH_STUBS.start),
            saved_fpstates: BTreeMap::new(),
            sse,
            current_task: None,
            space: AddressSpaceId(0),
            steps: Icount(0),
            clock: Clock::default(),
        })
    }

    /// Saves the running task's vector registers to the heap.
    pub(crate) fn save_fpstate(&mut self) {
        if let Some(task) = self.current_task {
            self.saved_fpstates.insert(task, VectorState::save(self.sse));
        }
    }

    /// Resumes in this process from the state that [`Platform::save_fpstate`] saved in another.
    pub(crate) fn resume(&mut self, ram: GuestMemory) -> std::io::Result<()> {
        // The old descriptor belongs to another process and must not be closed.
        std::mem::forget(std::mem::replace(&mut self.ram, ram));
        self.unmap_stale();
        map_stubs(&self.ram)?;
        self.map_active_space().map_err(|OutOfMemory| std::io::ErrorKind::OutOfMemory)?;
        if let Some(vectors) = self.current_task.and_then(|task| self.saved_fpstates.remove(&task)) {
            vectors.load(self.sse);
        }
        Ok(())
    }

    /// Starts a copy-on-write snapshot that lasts until [`Platform::discard_snapshot`]. The first write to each chunk
    /// faults into [`Platform::handle_write_fault`].
    pub(crate) fn begin_snapshot(&mut self) {
        // Keep new allocations off the host's huge pages that hold snapshot data. See
        // `memory_file::data_ranges`.
        self.next_offset = self.next_offset.next_multiple_of(HUGE_PAGE);
        self.ram.begin_snapshot(self.next_offset);
        self.refresh_all_protections();
    }

    /// Starts tracking guest writes for [`Platform::dirty_ranges`].
    pub(crate) fn start_dirty_tracking(&mut self) {
        self.ram.start_dirty_tracking(self.next_offset);
        self.refresh_all_protections();
    }

    pub(crate) fn discard_snapshot(&mut self) {
        if self.ram.discard_snapshot().expect("free the snapshot's memory") {
            self.refresh_all_protections();
        }
    }

    pub(crate) fn stop_dirty_tracking(&mut self) {
        if self.ram.stop_dirty_tracking() {
            self.refresh_all_protections();
        }
    }

    /// Returns the number of dirty pages, if tracking is on.
    pub(crate) fn dirty_pages(&self) -> Option<u64> {
        self.ram.dirty_pages()
    }

    /// Reapplies the host protection of all writable regions.
    fn refresh_all_protections(&mut self) {
        self.unmap_stale();
        if self.is_partly_mapped() {
            return self.evict().expect("unmap guest memory");
        }
        for (range, region) in self.active_regions().iter().filter(|(_, region)| region.effective_protection().write) {
            self.refresh_protection(self.space, range, region).expect("protect a mapped region");
        }
    }

    /// Resolves a write fault caused by copy-on-write, a snapshot or dirty tracking. Returns `false` for a
    /// real fault.
    pub(crate) fn handle_write_fault(&mut self, addr: u64) -> bool {
        let found = self.spaces.get(&self.space).and_then(|regions| regions.get(addr));
        let Some((range, &region)) = found else { return false };
        if region.protection.write && region.is_cow {
            let target =
                if region.object.is_some() { self.cow.file_pages_to_copy(addr, &range) } else { addr..addr + 1 };
            return !self.is_beyond_eof(addr) && self.unshare(self.space, target).is_ok();
        }
        if !region.protection.write || !self.ram.is_write_protected(region.offset) || self.is_beyond_eof(addr) {
            return false;
        }
        let offset = region.offset + (addr - range.start);
        let end = region.offset + self.backed_len(&range, &region);
        let granularity = self.ram.fault_granularity();
        let chunk = offset / granularity * granularity;
        let extent = chunk.max(region.offset)..(chunk + granularity).min(end);
        let to_addr = |offset| range.start + (offset - region.offset);
        let pages = to_addr(extent.start)..to_addr(extent.end);
        self.ram.prepare_write(extent.clone()).is_ok()
            && self.protect_on_host(pages, extent.start, region.effective_protection()).is_ok()
    }

    /// Returns a region's host protection, including write protection for snapshots and dirty tracking.
    fn effective_protection(&self, region: &Region) -> Protection {
        let effective_protection = region.effective_protection();
        Protection {
            write: effective_protection.write && !self.ram.is_write_protected(region.offset),
            ..effective_protection
        }
    }

    /// Returns the regions of the mapped address space.
    fn active_regions(&self) -> Vec<(Range<u64>, Region)> {
        self.spaces.get(&self.space).iter().flat_map(|r| r.iter()).map(|(r, v)| (r, *v)).collect()
    }

    /// Writes a syscall stub, which appears at the same address in every address space.
    pub(crate) fn write_stub(&self, addr: u64, bytes: &[u8]) -> bool {
        let offset = if LOW_STUBS.contains(&addr) {
            addr - LOW_STUBS.start
        } else {
            LOW_STUBS.end - LOW_STUBS.start + (addr - HIGH_STUBS.start)
        };
        self.ram.write(offset, bytes).is_ok()
    }

    /// Patches code for all processes that share it. Shared file mappings are never patched.
    pub(crate) fn patch_code(&self, addr: u64, bytes: &[u8]) {
        let found = self.spaces.get(&self.space).and_then(|regions| regions.get(addr));
        if let Some((range, region)) = found
            && region.object.is_none()
            && addr + bytes.len() as u64 <= range.end
        {
            // If this fails, the syscall keeps trapping.
            let _ = self.ram.write(region.offset + (addr - range.start), bytes);
        }
    }

    /// Allocates a zeroed extent.
    fn allocate(&mut self, len: u64) -> Result<u64, OutOfMemory> {
        let offset = self.next_offset;
        self.next_offset = offset.checked_add(len).filter(|&end| end <= OBJECTS).ok_or(OutOfMemory)?;
        Ok(offset)
    }

    /// Returns how many bytes of a region lie within its backing object.
    fn backed_len(&self, range: &Range<u64>, region: &Region) -> u64 {
        let len = range.end - range.start;
        let Some(object) = region.object else { return len };
        let end = self.objects.get(&object).map_or(0, |object| object.offset + object.len);
        end.saturating_sub(region.offset).min(len)
    }

    /// Releases the extents of removed regions.
    fn free_regions(&mut self, removed: &[(Range<u64>, Region)]) -> Result<(), OutOfMemory> {
        let mut private = removed.iter().filter(|(_, region)| region.object.is_none());
        private.try_for_each(|(range, region)| self.unref_extent(region.file_range(range)))
    }

    /// Drops one reference to an extent, and frees the unreferenced parts.
    fn unref_extent(&mut self, extent: Range<u64>) -> Result<(), OutOfMemory> {
        self.cow.adjust_refs(extent, -1).into_iter().try_for_each(|free| self.ram.free(free)).map_err(to_oom)
    }

    fn regions(&mut self, space: AddressSpaceId) -> Result<&mut RangeMap<Region>, OutOfMemory> {
        self.spaces.get_mut(&space).ok_or(OutOfMemory)
    }

    /// Inserts a region, replacing any that overlap.
    fn insert_region(&mut self, space: AddressSpaceId, range: Range<u64>, region: Region) -> Result<(), OutOfMemory> {
        if range.start < GUEST.start || range.end > GUEST.end {
            return Err(OutOfMemory);
        }
        let removed = self.regions(space)?.remove(range.clone());
        if space == self.space && !removed.is_empty() && region.object.is_some() {
            self.unmap_on_host(range.clone())?;
        }
        self.free_regions(&removed)?;
        self.regions(space)?.insert(range.clone(), region);
        self.map_region(space, &range, &region)
    }

    /// Calls `visit` for each chunk of a guest range, with the matching buffer range. The location is
    /// `Ok(address)` if the chunk is directly accessible, and `Err(file offset)` otherwise.
    fn for_each_chunk(
        &self,
        space: AddressSpaceId,
        (addr, len): (u64, usize),
        writes: bool,
        mut visit: impl FnMut(Result<u64, u64>, Range<usize>) -> std::io::Result<()>,
    ) -> Result<(), OutOfMemory> {
        let regions = self.spaces.get(&space).ok_or(OutOfMemory)?;
        let mut done = 0;
        while done < len {
            let at = addr + done as u64;
            let (range, region) = regions.get(at).ok_or(OutOfMemory)?;
            let chunk = (len - done).min((range.end - at) as usize);
            let allowed = if writes { region.protection.write } else { region.protection.read };
            let is_mapped = space == self.space && !self.is_partly_mapped();
            let is_direct = allowed && is_mapped && !(writes && self.ram.is_write_protected(region.offset));
            let location = if is_direct { Ok(at) } else { Err(region.offset + (at - range.start)) };
            visit(location, done..done + chunk).map_err(to_oom)?;
            done += chunk;
        }
        Ok(())
    }

    /// Writes to the running task's private memory if a plain store suffices. `writable` caches the last such
    /// range.
    #[inline]
    pub(crate) fn try_store(&self, writable: &mut Range<u64>, addr: u64, bytes: [u8; 16]) -> bool {
        if !writable.contains(&addr) {
            let found = self.spaces.get(&self.space).and_then(|regions| regions.get(addr));
            let found = found.filter(|(_, region)| {
                region.object.is_none() && self.effective_protection(region).write && !self.is_partly_mapped()
            });
            *writable = found.map_or(0..0, |(range, _)| range.start..range.end - bytes.len() as u64);
        }
        writable.contains(&addr).then(|| memory::write(addr, &bytes)).is_some()
    }

    /// Returns whether `addr` is mapped but beyond the end of its object.
    pub(crate) fn is_beyond_eof(&self, addr: u64) -> bool {
        let found = self.spaces.get(&self.space).and_then(|regions| regions.get(addr));
        found.is_some_and(|(range, region)| addr - range.start >= self.backed_len(&range, region))
    }

    /// Returns the writable pages modified since tracking started, or all allocated ones without tracking.
    /// Returns `None` if they exceed `max_bytes`.
    pub(crate) fn dirty_ranges(&self, max_bytes: u64, shared_only: bool) -> Option<Vec<Range<u64>>> {
        let (mut ranges, mut total) = (Vec::new(), 0);
        let is_wanted =
            |region: &Region| region.effective_protection().write && (region.object.is_some() || !shared_only);
        for (range, region) in self.active_regions().iter().filter(|(_, region)| is_wanted(region)) {
            let end = region.offset + self.backed_len(range, region);
            for extent in self.ram.dirty_ranges(region.offset..end) {
                let len = extent.end - extent.start;
                total += len;
                if total > max_bytes {
                    return None;
                }
                let addr = range.start + (extent.start - region.offset);
                ranges.push(addr..addr + len);
            }
        }
        Some(ranges)
    }

    /// Returns the bytes of an address space that occupy host memory. The result can differ between replicas.
    pub(crate) fn resident_bytes(&self, space: AddressSpaceId) -> u64 {
        let regions = self.spaces.get(&space).into_iter().flat_map(RangeMap::iter);
        let extents = regions.map(|(range, region)| region.offset..region.offset + self.backed_len(&range, region));
        let mut extents: Vec<_> = extents.filter(|extent| !extent.is_empty()).collect();
        extents.sort_by_key(|extent| extent.start);
        // Finding the end of an allocated run costs its whole length, so each run is looked up only once.
        let (mut total, mut run) = (0, 0..0);
        for extent in extents {
            let mut at = extent.start;
            while at < extent.end {
                if run.end <= at {
                    run = self.ram.next_data_run(at);
                }
                total += run.end.min(extent.end).saturating_sub(run.start.max(at));
                at = run.end;
            }
        }
        total
    }

    /// Hashes guest memory. If there are many pages, `salt` selects a sample.
    pub(crate) fn hash_memory(&self, salt: u64) -> u64 {
        let readable_regions =
            || self.spaces.values().flat_map(RangeMap::iter).filter(|(_, region)| region.protection.read);
        let pages: u64 = readable_regions().map(|(range, region)| self.backed_len(&range, region) / PAGE).sum();
        let stride = pages.div_ceil(DIGEST_PAGES).max(1);
        let (mut page, mut hash) = ([0; PAGE as usize], 0u64);
        for (range, region) in readable_regions() {
            let (mut at, end) = (region.offset, region.offset + self.backed_len(&range, region));
            let page_number = |offset: u64| (range.start + (offset - region.offset)) / PAGE;
            loop {
                at += (salt % stride + stride - page_number(at) % stride) % stride * PAGE;
                if at >= end {
                    break;
                }
                // Skip zero pages, which may or may not be allocated after a read.
                if self.ram.read(at, &mut page).is_ok() && page != [0; PAGE as usize] {
                    hash = hash.wrapping_add(xxh3_64_with_seed(&page, page_number(at)));
                    at += PAGE;
                } else {
                    at = self.ram.next_data(at + PAGE..end).unwrap_or(end);
                }
            }
        }
        hash
    }

    /// Hashes the running task's vector registers.
    pub(crate) fn hash_fpstate(&self) -> u64 {
        xxh3_64_with_seed(VectorState::save(self.sse).frame(), 0)
    }
}

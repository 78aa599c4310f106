//! The library OS backend: address spaces, shared memory objects and vector registers.
//!
//! All memory lives in one file ([`GuestMemory`]), and an address space maps addresses to extents of that file. Each
//! worker maps one address space (`host_map`). Each extent belongs to one region, except for shared objects,
//! copy-on-write extents (`cow`, `image_cache`), and the first extent, which holds the syscall stubs (`patch`). Pages are
//! allocated when they are needed (`fill`).
//!
//! A region may execute only after it has been *scanned* for non-deterministic instructions (`scan`).

mod assignment;
mod backend;
mod copies;
mod cow;
mod dirty;
mod extents;
mod fill;
mod host_map;
mod image_cache;
mod objects;
mod scan;
mod shared_code;

pub(crate) use copies::UnlockedCopies;
pub(crate) use host_map::CONTROL_WORKER;

use pollux_runner_interface::memory_file::{CHUNK, PAGE, UnusedOffsets};
use serde::{Deserialize, Serialize};

use crate::generator::Generator;
use crate::sys::memory::{self, GuestMemory, HIGH_STUBS, LOW_STUBS};
use crate::sys::vectors::VectorState;
use crate::tracking;
use pollux_libos::{
    AddressSpaceId, IdMap, LibosConfig, OutOfMemory, Protection, RangeMap, SharedMemoryId, Split, TaskId,
};
use pollux_runner_interface::write_log::WriteKind;
use pollux_types::{Clock, Icount};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The size of the first extent, which holds the stubs.
const STUB_BYTES: u64 = (LOW_STUBS.end - LOW_STUBS.start) + (HIGH_STUBS.end - HIGH_STUBS.start);

/// Approximate number of pages sampled per digest.
const DIGEST_PAGES: u64 = 1024;

/// While writes are logged, a fault opens its whole chunk if so many of the chunk's pages are open already.
const DENSE_PAGES: u64 = 4;
/// If it follows an open chunk, it opens this much.
const SEQUENTIAL_BYTES: u64 = 256 << 10;

/// One contiguous mapping.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Region {
    /// Offset in the memory file.
    offset: u64,
    protection: Protection,
    object: Option<SharedMemoryId>,
    /// The code has been scanned for non-deterministic instructions and may execute.
    is_scanned: bool,
    /// The code is from an ELF file, and has not been writable. Generated code may be read, moved and rewritten.
    is_file_code: bool,
    /// An earlier protection has allowed writes, so the content may differ from its file's.
    was_writable: bool,
    /// The extent is copied before it is written, because other regions or `object` may use it.
    is_cow: bool,
    /// The compiler that this code from an ELF file contains.
    #[serde(default)]
    generator: Option<Generator>,
    /// The region is one patched page of a shared mapping.
    #[serde(default)]
    copy_of: Option<shared_code::CopiedPage>,
}

impl Split for Region {
    fn skip_bytes(&self, bytes: u64) -> Self {
        Self { offset: self.offset + bytes, ..*self }
    }
}

impl Region {
    /// Returns private memory that has not been scanned.
    fn new(offset: u64, protection: Protection) -> Self {
        Self {
            offset,
            protection,
            object: None,
            is_scanned: false,
            is_file_code: false,
            was_writable: false,
            is_cow: false,
            generator: None,
            copy_of: None,
        }
    }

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

#[derive(Default, Serialize, Deserialize)]
struct Space {
    regions: RangeMap<Region>,
    /// The address space of which it was a copy.
    parent: Option<AddressSpaceId>,
    copies: cow::CopyState,
    tracker: Option<dirty::DirtyTracker>,
    /// The arguments of each `scan_code` since the memory map was last changed.
    recent_scans: Vec<(u64, u64)>,
    /// Bytes copied from files for private mappings.
    copied_file_bytes: u64,
    /// The addresses that the last first write to untouched memory has filled.
    last_fill: Range<u64>,
    /// The indices of the stubs to which counters in its generated code may lead.
    #[serde(default)]
    counter_stubs: BTreeSet<usize>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Platform {
    ram: GuestMemory,
    spaces: IdMap<AddressSpaceId, Space>,
    #[serde(skip)]
    workers: host_map::Workers,
    objects: objects::SharedObjects,
    extents: extents::Extents,
    cow: cow::CowState,
    image_cache: image_cache::ImageCache,
    #[serde(default)]
    shared_code: shared_code::SharedCode,
    has_several_spaces: bool,
    /// The machine has several CPUs.
    is_parallel: bool,
    #[serde(skip)]
    pending_copies: Option<copies::PendingCopies>,
    /// See [`LibosConfig::no_code_patches`].
    #[serde(default)]
    no_code_patches: bool,
    /// The host can trap `cpuid`.
    has_cpuid_faulting: bool,
    /// Some code may contain `rdtsc` or `cpuid` without a patch.
    needs_faulting: bool,
    /// All such code is in `uncertain_pages`, and the host does not execute those.
    is_faulting_deferred: bool,
    /// Offsets in the memory file.
    uncertain_pages: BTreeSet<u64>,
    /// The step after which a scan last changed code.
    patched_at: Option<Icount>,
    /// The vector registers of each task. Those of `loaded_task` are in the CPU instead.
    fpstates: BTreeMap<TaskId, Box<VectorState>>,
    loaded_task: Option<TaskId>,
    current_task: Option<TaskId>,
    /// The address space of the running task.
    pub(crate) space: AddressSpaceId,
    /// The number of syscalls and traps so far, which `clock` converts to virtual time.
    pub(crate) steps: Icount,
    pub(crate) clock: Clock,
}

fn to_oom(_: std::io::Error) -> OutOfMemory {
    OutOfMemory
}

/// Returns the part of a region that lies within `target`.
fn clip(range: &Range<u64>, region: &Region, target: &Range<u64>) -> (Range<u64>, Region) {
    let start = range.start.max(target.start);
    (start..range.end.min(target.end).max(start), region.skip_bytes(start - range.start))
}

/// Maps the stubs in this process. Call it once.
pub(crate) fn map_stubs() -> std::io::Result<()> {
    let read_execute = Protection { read: true, write: false, execute: true };
    GuestMemory::map(LOW_STUBS, 0, read_execute)?;
    GuestMemory::map(HIGH_STUBS, LOW_STUBS.end - LOW_STUBS.start, read_execute)
}

/// Code that a patch has replaced.
#[derive(Serialize, Deserialize)]
pub(crate) struct AppliedPatch {
    offset: u64,
    #[serde(with = "serde_bytes")]
    old: Vec<u8>,
    #[serde(with = "serde_bytes")]
    new: Vec<u8>,
}

impl Platform {
    pub(crate) fn new(config: &LibosConfig, has_cpuid_faulting: bool) -> Self {
        Self {
            ram: GuestMemory::new(config.root.clone()),
            spaces: IdMap::default(),
            workers: host_map::Workers::default(),
            objects: objects::SharedObjects::default(),
            extents: extents::Extents::new(STUB_BYTES),
            cow: cow::CowState::new(config.max_memory),
            image_cache: image_cache::ImageCache::new(config.max_memory),
            shared_code: shared_code::SharedCode::default(),
            has_several_spaces: false,
            is_parallel: config.cpus > 1,
            pending_copies: None,
            no_code_patches: config.no_code_patches,
            has_cpuid_faulting,
            needs_faulting: config.no_code_patches,
            is_faulting_deferred: false,
            uncertain_pages: BTreeSet::new(),
            patched_at: None,
            fpstates: BTreeMap::new(),
            loaded_task: None,
            current_task: None,
            space: AddressSpaceId(0),
            steps: Icount(0),
            clock: Clock::default(),
        }
    }

    /// Completes a state that was deserialized.
    pub(crate) fn set_root_image(&mut self, image: pollux_libos::RootImage) {
        self.ram.image = image;
    }

    /// Returns the saved vector registers of a task. They are up to date unless the task is loaded.
    pub(crate) fn saved_fpstate(&mut self, task: TaskId) -> &mut VectorState {
        self.fpstates.entry(task).or_insert_with(|| Box::new(VectorState::initial()))
    }

    /// Moves the vector registers from the CPU to the heap, where another worker or a snapshot finds them.
    pub(crate) fn unload_fpstate(&mut self) {
        if let Some(task) = self.loaded_task.take() {
            self.saved_fpstate(task).save();
        }
    }

    /// Loads the vector registers of the running task.
    #[inline]
    pub(crate) fn load_fpstate(&mut self) {
        if let Some(task) = self.current_task.filter(|&task| Some(task) != self.loaded_task) {
            self.unload_fpstate();
            self.saved_fpstate(task).load();
            self.loaded_task = Some(task);
        }
    }

    /// Records that this process has the vector registers of the running task, although another has used the heap.
    pub(crate) fn adopt_fpstate(&mut self) {
        self.loaded_task = self.current_task;
    }

    /// Loads the vector registers of the running task, for guest code that runs while other workers use the heap.
    pub(crate) fn lend_fpstate(&mut self) {
        self.load_fpstate();
        self.loaded_task = None;
    }

    /// Forgets the workers of the host process that saved this machine. If `keeps_snapshot`, starts a snapshot before
    /// anything changes, and returns the offsets that it does not cover. Otherwise ends any that the machine had.
    pub(crate) fn resume(&mut self, keeps_snapshot: bool) -> Option<UnusedOffsets> {
        self.workers = Default::default();
        self.stop_dirty_tracking();
        if keeps_snapshot {
            return Some(self.restart_snapshot());
        }
        self.discard_snapshot();
        None
    }

    /// Returns the offsets of the next allocations, which need no write protection.
    pub(crate) fn end_allocations(&mut self) -> UnusedOffsets {
        for space in self.spaces.values_mut() {
            space.copies.forget_windows();
        }
        self.extents.end_allocations()
    }

    /// Starts a copy-on-write snapshot that lasts until [`Platform::discard_snapshot`]. The first write to each chunk
    /// faults into [`Platform::handle_write_fault`]. Returns the offsets that it does not cover.
    pub(crate) fn begin_snapshot(&mut self) -> UnusedOffsets {
        self.ram.free_retained().expect("free the earlier snapshot's memory");
        self.restart_snapshot()
    }

    fn restart_snapshot(&mut self) -> UnusedOffsets {
        let unused = self.end_allocations();
        self.workers.invalidate(None);
        self.ram.begin_snapshot(unused);
        unused
    }

    pub(crate) fn discard_snapshot(&mut self) {
        if self.ram.discard_snapshot().expect("free the snapshot's memory") {
            self.workers.invalidate(None);
        }
    }

    /// Resolves a write fault caused by copy-on-write, a snapshot, a checkpoint or dirty tracking. Returns `false`
    /// for a real fault.
    pub(crate) fn handle_write_fault(&mut self, addr: u64) -> bool {
        let found = self.region_at(addr).filter(|(_, region)| region.protection.write && !self.is_beyond_eof(addr));
        let Some((range, region)) = found else { return false };
        if region.is_cow {
            let target = if region.object.is_some() { self.file_pages_to_copy(addr, &range) } else { addr..addr + 1 };
            return self.unshare(self.space, target).is_ok();
        }
        if self.host_protection(self.space, &region).write {
            return false;
        }
        let offset = region.offset + (addr - range.start);
        let page = addr / PAGE * PAGE;
        let wanted = if self.tracker(self.space).is_some() {
            page..page + PAGE
        } else if tracking::covers(offset) {
            self.pages_to_open(page)
        } else {
            let chunk_start = addr.saturating_sub(offset % CHUNK);
            chunk_start..addr + (CHUNK - offset % CHUNK)
        };
        let backed = range.start..range.start + self.backed_len(&range, &region);
        let (pages, region) = clip(&backed, &region, &wanted);
        self.mark_dirty(offset);
        self.ram.prepare_write(WriteKind::Opened, region.file_range(&pages)).is_ok()
            && self.allow_writes(&pages, &region).is_ok()
    }

    /// Returns what a write to `page` opens. Each open page costs a comparison at each checkpoint, and each fault as much as
    /// many of those.
    fn pages_to_open(&self, page: u64) -> Range<u64> {
        let chunk_start = page / CHUNK * CHUNK;
        if self.workers.writable_bytes(page.saturating_sub(CHUNK)..page) == CHUNK {
            page..page + SEQUENTIAL_BYTES
        } else if self.workers.writable_bytes(chunk_start..chunk_start + CHUNK) >= DENSE_PAGES * PAGE {
            chunk_start..chunk_start + CHUNK
        } else {
            page..page + PAGE
        }
    }

    /// Returns a region's host protection, including write protection for snapshots, checkpoints and dirty tracking.
    fn host_protection(&self, space: AddressSpaceId, region: &Region) -> Protection {
        let protection = region.effective_protection();
        let is_tracked = || self.tracker(space).is_some_and(|tracker| tracker.covers(region.offset));
        Protection {
            write: protection.write && !self.ram.is_write_protected(region.offset) && !is_tracked(),
            ..protection
        }
    }

    fn regions_of(&self, space: AddressSpaceId) -> Option<&RangeMap<Region>> {
        self.spaces.get(&space).map(|space| &space.regions)
    }

    /// Returns the region of the running address space that contains `addr`.
    fn region_at(&self, addr: u64) -> Option<(Range<u64>, Region)> {
        self.regions_of(self.space)?.get(addr).map(|(range, region)| (range, *region))
    }

    /// Writes a stub, which appears at the same address in every address space.
    pub(crate) fn write_stub(&self, addr: u64, bytes: &[u8]) -> bool {
        let offset = if LOW_STUBS.contains(&addr) {
            addr - LOW_STUBS.start
        } else {
            LOW_STUBS.end - LOW_STUBS.start + (addr - HIGH_STUBS.start)
        };
        self.ram.write(offset, bytes).is_ok()
    }

    /// Returns the file offset of `len` bytes at `addr`, if they are private memory within one region.
    fn private_offset(&self, space: AddressSpaceId, addr: u64, len: usize) -> Option<u64> {
        let (range, region) = self.regions_of(space)?.get_cached(addr)?;
        (region.object.is_none() && len as u64 <= range.end - addr).then(|| region.offset + (addr - range.start))
    }

    /// Returns whether the code at `addr` is from a file, so that a counter may be added there.
    pub(crate) fn is_file_code(&self, space: AddressSpaceId, addr: u64) -> bool {
        self.regions_of(space).and_then(|regions| regions.get(addr)).is_some_and(|(_, region)| region.is_file_code)
    }

    pub(crate) fn patches_code(&self) -> bool {
        !self.no_code_patches
    }

    /// Returns the addresses within `distance` of `addr` that are in its region.
    pub(crate) fn code_around(&self, addr: u64, distance: u64) -> Option<Range<u64>> {
        let (range, _) = self.region_at(addr)?;
        Some(range.start.max(addr.saturating_sub(distance))..range.end.min(addr + distance))
    }

    /// Returns the compiler that an address space has loaded, if it is a known one.
    pub(crate) fn generator(&self, space: AddressSpaceId) -> Option<Generator> {
        self.regions_of(space)?.iter().find_map(|(_, region)| region.generator)
    }

    /// Returns whether `addr` is in a mapping of a shared memory object.
    pub(crate) fn is_shared_object(&self, space: AddressSpaceId, addr: u64) -> bool {
        self.private_offset(space, addr, 1).is_none()
    }

    /// Returns whether the second address space may share the first one's code at `addr`. If it can write there, only
    /// some replicas may have copied the page.
    pub(crate) fn shares_code(&self, spaces: [AddressSpaceId; 2], addr: u64) -> bool {
        self.regions_of(spaces[1])
            .and_then(|regions| regions.get(addr))
            .is_some_and(|(_, region)| region.protection.write)
            || matches!(spaces.map(|space| self.private_offset(space, addr, 1)), [Some(a), Some(b)] if a == b)
    }

    /// Patches code for all processes that share it. Shared file mappings are never patched.
    pub(crate) fn patch_code(&self, space: AddressSpaceId, addr: u64, new: Vec<u8>) -> Option<AppliedPatch> {
        let offset = self.private_offset(space, addr, new.len())?;
        let mut old = vec![0; new.len()];
        self.workers.stop_others();
        self.ram.read(offset, &mut old).and_then(|()| self.ram.write(offset, &new)).ok()?;
        Some(AppliedPatch { offset, old, new })
    }

    /// Records that the generated code at `addr` leads to the stub `index`, in `space` and wherever it shares that page.
    pub(crate) fn add_counter_stub(&mut self, space: AddressSpaceId, addr: u64, index: usize) {
        let offset = self.private_offset(space, addr, 1);
        let ids = self.spaces.iter().map(|(id, _)| *id);
        for id in Vec::from_iter(ids.filter(|&id| self.private_offset(id, addr, 1) == offset)) {
            if let Some(space) = self.spaces.get_mut(&id) {
                space.counter_stubs.insert(index);
            }
        }
    }

    /// Returns the stubs to which generated code of any address space may lead.
    pub(crate) fn used_counter_stubs(&self) -> BTreeSet<usize> {
        self.spaces.values().flat_map(|space| &space.counter_stubs).copied().collect()
    }

    /// Restores the original code, unless its memory has been freed or rewritten.
    pub(crate) fn revert_patch(&self, patch: &AppliedPatch) {
        let mut current = vec![0; patch.new.len()];
        if self.ram.read(patch.offset, &mut current).is_ok() && current == patch.new {
            // If this fails, the patch keeps working.
            let _ = self.ram.write(patch.offset, &patch.old);
        }
    }

    /// Allocates a zeroed extent with one user.
    fn allocate(&mut self, len: u64) -> Result<u64, OutOfMemory> {
        let offset = self.reserve(len)?;
        self.extents.add_user(offset..offset + len);
        Ok(offset)
    }

    /// Allocates a zeroed extent without a user. It stays reserved as long as a window of `cow` names it.
    fn reserve(&mut self, len: u64) -> Result<u64, OutOfMemory> {
        if let Some(offset) = self.extents.reserve(len) {
            return Ok(offset);
        }
        // A tracker would take the copies in the new arena for unchanged.
        self.stop_dirty_tracking();
        for space in self.spaces.values_mut() {
            space.copies.forget_windows();
        }
        let arena = self.extents.replace_arena(self.ram.reserved_extents());
        self.uncertain_pages.retain(|page| !arena.contains(page));
        self.extents.reserve(len).ok_or(OutOfMemory)
    }

    /// Returns how many bytes of a region lie within its backing object.
    fn backed_len(&self, range: &Range<u64>, region: &Region) -> u64 {
        let len = range.end - range.start;
        let Some(object) = region.object else { return len };
        let end = self.objects.get(object).map_or(0, |object| object.offset + object.len);
        end.saturating_sub(region.offset).min(len)
    }

    /// Releases the extents of removed regions.
    fn free_regions(&mut self, removed: &[(Range<u64>, Region)]) -> Result<(), OutOfMemory> {
        let mut unused = Vec::new();
        for (range, region) in removed.iter().filter(|(_, region)| region.object.is_none()) {
            self.extents.remove_user(region.file_range(range), &mut unused);
        }
        // Adjacent extents are freed with one syscall.
        unused.sort_unstable_by_key(|extent| extent.start);
        let mut runs = unused.chunk_by(|a, b| a.end == b.start);
        runs.try_for_each(|run| self.ram.free(run[0].start..run[run.len() - 1].end)).map_err(to_oom)
    }

    /// Removes one user of an extent, and frees the parts that have no other.
    fn release_extent(&mut self, extent: Range<u64>) -> Result<(), OutOfMemory> {
        let mut unused = Vec::new();
        self.extents.remove_user(extent, &mut unused);
        unused.into_iter().try_for_each(|free| self.ram.free(free)).map_err(to_oom)
    }

    fn regions(&mut self, space: AddressSpaceId) -> Result<&mut RangeMap<Region>, OutOfMemory> {
        self.spaces.get_mut(&space).map(|space| &mut space.regions).ok_or(OutOfMemory)
    }

    /// Inserts a region, replacing any that overlap.
    fn insert_region(&mut self, space: AddressSpaceId, range: Range<u64>, region: Region) -> Result<(), OutOfMemory> {
        if !memory::is_guest_address(range.start) || !memory::is_guest_range(&range) {
            return Err(OutOfMemory);
        }
        let removed = self.regions(space)?.remove(range.clone());
        self.regions(space)?.insert(range.clone(), region);
        if let Some(object) = region.object {
            self.objects.add_mapping(object, space, &range);
        }
        let mapped = self.map_region(space, &range, &region);
        self.free_regions(&removed).and(mapped)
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
        let mut done = 0;
        while done < len {
            let at = addr + done as u64;
            let (location, available) = match self.workers.direct_len(space, at, writes) {
                0 => {
                    let (range, region) =
                        self.regions_of(space).and_then(|regions| regions.get_cached(at)).ok_or(OutOfMemory)?;
                    (Err(region.offset + (at - range.start)), range.end - at)
                }
                available => (Ok(at), available),
            };
            let chunk = (len - done).min(available as usize);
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
            let is_private = self.private_offset(self.space, addr, bytes.len()).is_some();
            let len = if is_private { self.workers.direct_len(self.space, addr, true) } else { 0 };
            *writable = addr..addr + len.saturating_sub(bytes.len() as u64 - 1);
        }
        writable.contains(&addr).then(|| memory::write(addr, &bytes)).is_some()
    }

    /// Returns whether `addr` is mapped but beyond the end of its object.
    pub(crate) fn is_beyond_eof(&self, addr: u64) -> bool {
        self.region_at(addr).is_some_and(|(range, region)| addr - range.start >= self.backed_len(&range, &region))
    }

    /// Returns the bytes of an address space that occupy host memory. The result can differ between replicas.
    pub(crate) fn resident_bytes(&self, space: AddressSpaceId) -> u64 {
        let regions = self.regions_of(space).into_iter().flat_map(RangeMap::iter);
        let extents = regions.map(|(range, region)| region.offset..region.offset + self.backed_len(&range, region));
        let mut extents: Vec<_> = extents.filter(|extent| !extent.is_empty()).collect();
        extents.sort_by_key(|extent| extent.start);
        for extent in &extents {
            self.ram.unfilled.fill_from_original(extent.clone());
        }
        // Finding the end of an allocated run costs its whole length, so each run is looked up only once.
        let mut total = 0;
        let mut run = 0..0;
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

    /// Hashes the address spaces that `is_included` accepts. If there are many pages, `salt` selects a sample.
    pub(crate) fn hash_memory(&self, salt: u64, is_included: impl Fn(AddressSpaceId) -> bool) -> u64 {
        let spaces = || self.spaces.iter().filter(|(id, _)| is_included(**id));
        let readable_regions =
            || spaces().flat_map(|(_, space)| space.regions.iter()).filter(|(_, region)| region.protection.read);
        let pages: u64 = readable_regions().map(|(range, region)| self.backed_len(&range, region) / PAGE).sum();
        let stride = pages.div_ceil(DIGEST_PAGES).max(1);
        let mut page = [0; PAGE as usize];
        let mut hash = 0u64;
        for (range, region) in readable_regions() {
            let mut at = region.offset;
            let end = region.offset + self.backed_len(&range, region);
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
    pub(crate) fn hash_fpstate(&mut self) -> u64 {
        self.load_fpstate();
        xxh3_64_with_seed(VectorState::current().frame(), 0)
    }
}

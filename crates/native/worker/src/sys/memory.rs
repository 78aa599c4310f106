//! Guest memory: a memfd whose extents are mapped at guest addresses.
//!
//! All mappings and direct accesses lie in [`GUEST_RANGES`] or the stub ranges, where this process has no memory of
//! its own ([`is_guest_range_free`]). No function here can therefore modify Rust memory.

use crate::clean_pages::{CleanPages, EvictedPages};
use crate::file_writes::FileWrites;
use crate::tracking;
use crate::unfilled::{Part, Source, Unfilled};
use crate::written_pages;
use pollux_libos::{Protection, RESERVED_ADDRESSES, RootImage, USER_ADDRESSES};
use pollux_runner_interface::memory_file::{self, CHUNK, PAGE, PRESERVED, PRESERVED_FLAGS, UnusedOffsets};
use pollux_runner_interface::write_log::WriteKind;
use rustix::mm::{Advice, MapFlags, MprotectFlags, ProtFlags};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// The addresses that the guest may map.
pub(crate) const GUEST_RANGES: [Range<u64>; 2] =
    [USER_ADDRESSES.start..RESERVED_ADDRESSES.start, RESERVED_ADDRESSES.end..USER_ADDRESSES.end];
/// Syscall stubs (`patch`) within jump range of fixed-address executables.
pub(crate) const LOW_STUBS: Range<u64> = 0x6_0000..0x10_0000;
/// Syscall stubs within jump range of shared libraries.
pub(crate) const HIGH_STUBS: Range<u64> = USER_ADDRESSES.end..USER_ADDRESSES.end + 0xa_0000;

/// Where the page cache of volumes is mapped, if it fits.
const PAGE_CACHE: Range<u64> = 0x5656_0000_0000..RESERVED_ADDRESSES.end;
/// Where the host's kernel may have placed the launcher, its libraries and its stack. These contain all the places that it
/// chooses with the usual 28 random bits. The upper range leaves room for the mappings that follow.
const LAUNCHER_RANGES: [Range<u64>; 2] =
    [0x5555_0000_0000..PAGE_CACHE.start, USER_ADDRESSES.end + (16 << 30)..u64::MAX];

/// Copies pass through a buffer of this size on the stack, whose pages each worker keeps.
const COPY_BYTES: u64 = 16 << 10;

/// Whether this process has copied pages of the root image since [`MappedRootImage::release_copied_pages`].
static HAS_COPIED_FROM_IMAGE: AtomicBool = AtomicBool::new(false);

/// Returns the memory file, which is a worker's standard output.
pub(crate) fn file() -> &'static File {
    static FILE: OnceLock<File> = OnceLock::new();
    // SAFETY: the descriptor is open, and a static is never dropped.
    FILE.get_or_init(|| unsafe { rustix::stdio::take_stdout() }.into())
}

/// The memory file, with the state of a snapshot.
///
/// During a snapshot, data is preserved before it changes, and for checkpoints the change is logged. Guest stores fault for
/// these purposes ([`GuestMemory::is_write_protected`]), and the writing methods do both themselves.
#[derive(Serialize, Deserialize)]
pub(crate) struct GuestMemory {
    snapshot: RefCell<Option<SnapshotState>>,
    /// Unlike a snapshot, the other fields belong to the machine's state.
    pub(crate) file_writes: FileWrites,
    pub(crate) unfilled: Unfilled,
    clean: RefCell<CleanPages>,
    #[serde(skip, default = "pollux_libos::empty_root_image")]
    pub(crate) image: RootImage,
}

/// The state of a copy-on-write snapshot.
#[derive(Serialize, Deserialize)]
struct SnapshotState {
    unused: UnusedOffsets,
    /// Indices of the preserved chunks.
    preserved: BTreeSet<u64>,
    /// Unmapped extents to free when the snapshot ends.
    deferred_frees: Vec<Range<u64>>,
}

fn flags(protection: Protection) -> ProtFlags {
    let mut flags = ProtFlags::empty();
    flags.set(ProtFlags::READ, protection.read);
    flags.set(ProtFlags::WRITE, protection.write);
    flags.set(ProtFlags::EXEC, protection.execute);
    flags
}

/// Returns whether the guest may map `addr`.
pub(crate) fn is_guest_address(addr: u64) -> bool {
    GUEST_RANGES.iter().any(|range| range.contains(&addr))
}

/// Returns whether `range` lies in one of [`GUEST_RANGES`], or of the stubs' ranges.
pub(crate) fn is_guest_range(range: &Range<u64>) -> bool {
    let [low, high] = GUEST_RANGES;
    let contains = |allowed: &Range<u64>| allowed.start <= range.start && range.end <= allowed.end;
    range.start <= range.end && [high, low, LOW_STUBS, HIGH_STUBS].iter().any(contains)
}

/// Returns whether the host's kernel may have placed the launcher or its libraries at `addr`.
pub(super) fn is_launcher_address(addr: u64) -> bool {
    LAUNCHER_RANGES.iter().any(|range| range.contains(&addr))
}

/// Returns whether the mappings of this process leave all addresses free that the guest and the runner need.
pub(crate) fn is_guest_range_free() -> io::Result<bool> {
    let maps = std::fs::read_to_string("/proc/self/maps")?;
    let start = |line: &str| u64::from_str_radix(line.split('-').next().unwrap_or_default(), 16).ok();
    Ok(maps.lines().all(|line| start(line).is_some_and(is_launcher_address)))
}

fn punch_hole(extent: Range<u64>) -> io::Result<()> {
    tracking::record(WriteKind::Cleared, extent.clone());
    memory_file::clear(file(), extent)
}

impl GuestMemory {
    pub(crate) fn new(image: RootImage) -> Self {
        Self {
            snapshot: RefCell::default(),
            file_writes: FileWrites::default(),
            unfilled: Unfilled::default(),
            clean: RefCell::default(),
            image,
        }
    }

    /// Starts a snapshot of all private memory outside `unused` and of all shared objects. The extents that an earlier
    /// snapshot has retained stay. The host process frees that snapshot's preserved chunks.
    pub(crate) fn begin_snapshot(&self, unused: UnusedOffsets) {
        let deferred_frees = self.snapshot.take().map_or_else(Vec::new, |earlier| earlier.deferred_frees);
        self.snapshot.replace(Some(SnapshotState { unused, preserved: BTreeSet::new(), deferred_frees }));
    }

    pub(crate) fn has_snapshot(&self) -> bool {
        self.snapshot.borrow().is_some()
    }

    /// Returns what a new arena must not include: the extents that a snapshot retains, and the offsets at which write
    /// protection begins.
    pub(crate) fn reserved_extents(&self) -> Vec<Range<u64>> {
        let mut extents = Vec::from_iter(tracking::untracked().map(|unused| unused.end..unused.end));
        if let Some(snapshot) = &*self.snapshot.borrow() {
            extents.push(snapshot.unused.end..snapshot.unused.end);
            extents.extend_from_slice(&snapshot.deferred_frees);
        }
        extents
    }

    /// Frees the extents that the snapshot has retained. It must have no reader.
    pub(crate) fn free_retained(&self) -> io::Result<()> {
        let retained = self.snapshot.borrow_mut().as_mut().map(|snapshot| std::mem::take(&mut snapshot.deferred_frees));
        retained.into_iter().flatten().try_for_each(punch_hole)
    }

    /// Ends the snapshot. Returns whether one was active.
    pub(crate) fn discard_snapshot(&self) -> io::Result<bool> {
        let Some(snapshot) = self.snapshot.take() else { return Ok(false) };
        self.clear(PRESERVED..PRESERVED_FLAGS + memory_file::END / CHUNK)?;
        snapshot.deferred_frees.into_iter().try_for_each(|extent| self.clear(extent))?;
        Ok(true)
    }

    /// Returns whether writes at `offset` need [`GuestMemory::prepare_write`] first.
    pub(crate) fn is_write_protected(&self, offset: u64) -> bool {
        self.file_writes.is_tracked(offset)
            || tracking::covers(offset)
            || self.snapshot.borrow().as_ref().is_some_and(|snapshot| !snapshot.unused.contains(offset))
    }

    /// Precedes one write to an extent with [`WriteKind::Written`], and any number with [`WriteKind::Opened`].
    pub(crate) fn prepare_write(&self, kind: WriteKind, extent: Range<u64>) -> io::Result<()> {
        if tracking::covers(extent.start) {
            tracking::record(kind, extent.clone());
        }
        self.preserve(extent)
    }

    /// Preserves an extent for the snapshot.
    fn preserve(&self, extent: Range<u64>) -> io::Result<()> {
        self.file_writes.record(extent.clone());
        let mut snapshot = self.snapshot.borrow_mut();
        let Some(snapshot) = &mut *snapshot else { return Ok(()) };
        for chunk in extent.start / CHUNK..extent.end.div_ceil(CHUNK) {
            let offset = chunk * CHUNK;
            if snapshot.unused.contains(offset) || !snapshot.preserved.insert(chunk) {
                continue;
            }
            self.preserve_chunk(offset)?;
        }
        Ok(())
    }

    /// It is not inlined, so that a worker touches the stack for its buffer only during a snapshot.
    #[inline(never)]
    fn preserve_chunk(&self, offset: u64) -> io::Result<()> {
        let mut bytes = [0; CHUNK as usize];
        file().read_exact_at(&mut bytes, offset)?;
        self.write_sparse(PRESERVED + offset, &bytes)?;
        // Set the flag before the original changes. See `memory_file::read_snapshot_pages`.
        file().write_all_at(&[1], PRESERVED_FLAGS + offset / CHUNK)
    }

    /// Maps the file at `offset` to `range`, replacing any existing mapping.
    pub(crate) fn map(range: Range<u64>, offset: u64, protection: Protection) -> io::Result<()> {
        assert!(is_guest_range(&range), "{range:x?} is outside the guest address range");
        // SAFETY: the range holds no Rust memory, and all other mappings are placed far from it.
        unsafe {
            rustix::mm::mmap(
                std::ptr::with_exposed_provenance_mut(range.start as usize),
                (range.end - range.start) as usize,
                flags(protection),
                MapFlags::SHARED | MapFlags::FIXED | MapFlags::NORESERVE,
                file(),
                offset,
            )?;
        }
        Ok(())
    }

    pub(crate) fn protect(range: Range<u64>, protection: Protection) -> io::Result<()> {
        assert!(is_guest_range(&range), "{range:x?} is outside the guest address range");
        let bits = MprotectFlags::from_bits_retain(flags(protection).bits());
        // SAFETY: as for `map`.
        unsafe {
            rustix::mm::mprotect(
                std::ptr::with_exposed_provenance_mut(range.start as usize),
                (range.end - range.start) as usize,
                bits,
            )?;
        }
        Ok(())
    }

    /// Maps read-only zeros that use no memory, replacing any existing mapping.
    pub(crate) fn map_zeros(range: Range<u64>) -> io::Result<()> {
        assert!(is_guest_range(&range), "{range:x?} is outside the guest address range");
        // SAFETY: as for `map`.
        unsafe {
            rustix::mm::mmap_anonymous(
                std::ptr::with_exposed_provenance_mut(range.start as usize),
                (range.end - range.start) as usize,
                ProtFlags::READ,
                MapFlags::PRIVATE | MapFlags::FIXED | MapFlags::NORESERVE,
            )?;
        }
        Ok(())
    }

    /// Removes the guest's mappings in `range`, which may include other addresses.
    pub(crate) fn unmap(range: Range<u64>) -> io::Result<()> {
        for allowed in GUEST_RANGES {
            let start = range.start.max(allowed.start);
            let end = range.end.min(allowed.end);
            if start < end {
                // SAFETY: as for `map`.
                unsafe {
                    rustix::mm::munmap(std::ptr::with_exposed_provenance_mut(start as usize), (end - start) as usize)?;
                }
            }
        }
        Ok(())
    }

    fn image_bytes(&self, offset: u64, len: u64) -> io::Result<&[u8]> {
        HAS_COPIED_FROM_IMAGE.store(true, Ordering::Relaxed);
        let bytes = (*self.image).as_ref().get(offset as usize..(offset + len) as usize);
        bytes.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    /// Reads from the file, and fills it only from the original. An extent that is on a volume reads as zeros.
    pub(crate) fn read(&self, offset: u64, to: &mut [u8]) -> io::Result<()> {
        super::heap::prepare_write(to);
        let whole = offset..offset + to.len() as u64;
        self.unfilled.fill_from_original(whole.clone());
        if self.unfilled.is_filled(&whole) {
            return file().read_exact_at(to, offset);
        }
        for Part { extent, source } in self.unfilled.parts(whole) {
            let to = &mut to[(extent.start - offset) as usize..(extent.end - offset) as usize];
            match source {
                None => file().read_exact_at(to, extent.start)?,
                Some(Source::Image(at)) => to.copy_from_slice(self.image_bytes(at, to.len() as u64)?),
                Some(Source::Zeros | Source::Volume) => to.fill(0),
                Some(Source::Original) => unreachable!("the extent has been filled from the original"),
            }
        }
        Ok(())
    }

    /// Writes to the file, and thus to all its mappings. The extent must not have the source [`Source::Zeros`].
    pub(crate) fn write(&self, offset: u64, from: &[u8]) -> io::Result<()> {
        let extent = offset..offset + from.len() as u64;
        let pages = extent.start / PAGE * PAGE..extent.end.next_multiple_of(PAGE);
        self.unfilled.fill_from_original(pages.clone());
        self.fill_from_image(pages.clone())?;
        self.mark_changed(pages);
        self.prepare_write(WriteKind::Written, extent)?;
        written_pages::write(offset, from)
    }

    /// Fills the parts of `extent`, which has whole pages, whose content is in the root image.
    pub(crate) fn fill_from_image(&self, extent: Range<u64>) -> io::Result<()> {
        if self.unfilled.is_filled(&extent) {
            return Ok(());
        }
        for Part { extent, source } in self.unfilled.parts(extent) {
            if let Some(Source::Image(at)) = source {
                self.prepare_write(WriteKind::Written, extent.clone())?;
                file().write_all_at(self.image_bytes(at, extent.end - extent.start)?, extent.start)?;
                self.unfilled.remove(extent.clone());
                self.clean.borrow_mut().insert(extent, Source::Image(at));
            }
        }
        Ok(())
    }

    /// Keeps whole pages from being evicted. Call it before they change, or before a worker maps them as writable.
    pub(crate) fn mark_changed(&self, extent: Range<u64>) {
        self.clean.borrow_mut().remove(extent);
    }

    /// Returns the size of the pages that were filled from the root image and have not changed.
    pub(crate) fn clean_bytes(&self) -> u64 {
        self.clean.borrow().bytes()
    }

    /// Frees up to `bytes` of those pages, rounded up to whole chunks. No worker may use its mappings of them afterwards.
    pub(crate) fn evict_clean_pages(&self, bytes: u64) -> io::Result<()> {
        let mut remaining = bytes.next_multiple_of(CHUNK);
        while remaining > 0 {
            let Some(EvictedPages { extent, source }) = self.clean.borrow_mut().evict(remaining) else { break };
            remaining -= extent.end - extent.start;
            self.clear(extent.clone())?;
            self.unfilled.insert(extent, source);
        }
        Ok(())
    }

    /// Writes whole pages into a hole, skipping zero pages.
    fn write_sparse(&self, mut offset: u64, from: &[u8]) -> io::Result<()> {
        let (pages, _) = from.as_chunks::<{ PAGE as usize }>();
        for run in pages.split(|page| page == &[0; PAGE as usize]) {
            file().write_all_at(run.as_flattened(), offset)?;
            offset += (run.len() as u64 + 1) * PAGE;
        }
        Ok(())
    }

    /// Frees an unused extent, or defers that until the snapshot ends.
    pub(crate) fn free(&self, extent: Range<u64>) -> io::Result<()> {
        self.unfilled.remove(extent.clone());
        self.mark_changed(extent.clone());
        if let Some(snapshot) = &mut *self.snapshot.borrow_mut()
            && !snapshot.unused.contains(extent.start)
        {
            snapshot.deferred_frees.push(extent);
            return Ok(());
        }
        self.clear(extent)
    }

    /// Zeroes an extent and frees its memory.
    pub(crate) fn clear(&self, extent: Range<u64>) -> io::Result<()> {
        self.unfilled.fill_from_original(extent.clone());
        self.mark_changed(extent.clone());
        for part in self.unfilled.in_image(extent.clone()) {
            self.unfilled.remove(part);
        }
        if self.snapshot.borrow().is_some() {
            self.allocated_ranges(extent.clone()).into_iter().try_for_each(|range| self.preserve(range))?;
        }
        punch_hole(extent)
    }

    /// Returns the first offset in an extent that is allocated, or whose content is in the root image.
    pub(crate) fn next_data(&self, extent: Range<u64>) -> Option<u64> {
        self.unfilled.fill_from_original(extent.clone());
        let allocated = memory_file::next_data(file(), extent.clone());
        self.unfilled.next_in_image(extent.start..allocated.unwrap_or(extent.end)).or(allocated)
    }

    /// Returns the first allocated run at or after `offset`, or an empty one at the highest offset.
    pub(crate) fn next_data_run(&self, offset: u64) -> Range<u64> {
        memory_file::next_data_run(file(), offset..u64::MAX).unwrap_or(u64::MAX..u64::MAX)
    }

    /// Returns the allocated parts of an extent.
    pub(crate) fn allocated_ranges(&self, extent: Range<u64>) -> Vec<Range<u64>> {
        self.unfilled.fill_from_original(extent.clone());
        memory_file::data_ranges(file(), extent)
    }

    /// Returns the parts of an extent that are allocated, or whose content is in the root image.
    pub(crate) fn data_ranges(&self, extent: Range<u64>) -> Vec<Range<u64>> {
        let mut ranges = [self.allocated_ranges(extent.clone()), self.unfilled.in_image(extent)].concat();
        ranges.sort_unstable_by_key(|range| range.start);
        ranges.chunk_by(|a, b| a.end >= b.start).map(|run| run[0].start..run[run.len() - 1].end).collect()
    }

    /// Copies an extent into a hole at `to`, and allocates every page there, even if it contains only zeros.
    pub(crate) fn copy_dense(&self, extent: Range<u64>, to: u64) -> io::Result<()> {
        let mut buffer = [0; COPY_BYTES as usize];
        let target = to..to + (extent.end - extent.start);
        self.unfilled.fill_from_original(target.clone());
        self.prepare_write(WriteKind::Written, target)?;
        for at in extent.clone().step_by(buffer.len()) {
            let chunk = &mut buffer[..COPY_BYTES.min(extent.end - at) as usize];
            self.read(at, chunk)?;
            file().write_all_at(chunk, to + (at - extent.start))?;
        }
        Ok(())
    }

    /// Copies an extent into a hole at `to`, and allocates only the pages that the extent has.
    pub(crate) fn copy(&self, whole: Range<u64>, to: u64) -> io::Result<()> {
        self.unfilled.fill_from_original(whole.clone());
        self.unfilled.fill_from_original(to..to + (whole.end - whole.start));
        for Part { extent, source } in self.unfilled.parts(whole.clone()) {
            let start = to + (extent.start - whole.start);
            match source {
                None => self.copy_allocated(extent, start)?,
                Some(Source::Image(at)) => {
                    self.unfilled.insert(start..start + (extent.end - extent.start), Source::Image(at))
                }
                Some(Source::Zeros | Source::Volume) => {}
                Some(Source::Original) => unreachable!("the extent has been filled from the original"),
            }
        }
        Ok(())
    }

    fn copy_allocated(&self, extent: Range<u64>, to: u64) -> io::Result<()> {
        let mut buffer = [0; COPY_BYTES as usize];
        let mut at = extent.start;
        // Avoid `data_ranges`: `SEEK_HOLE` scans all contiguous data, even beyond the range.
        while let Some(start) = memory_file::next_data(file(), at..extent.end) {
            let chunk = &mut buffer[..COPY_BYTES.min(extent.end - start) as usize];
            let target = to + (start - extent.start);
            self.read(start, chunk)?;
            self.prepare_write(WriteKind::Written, target..target + chunk.len() as u64)?;
            self.write_sparse(target, chunk)?;
            at = start + chunk.len() as u64;
        }
        Ok(())
    }
}

/// Passes a byte range of the volumes' page cache, which lies at `extent` in the file, to `read`. This saves a syscall and
/// a copy. Returns `None` if the range is not mapped. `read` must not change the cache.
pub(crate) fn with_page_cache<T>(extent: Range<u64>, range: Range<u64>, read: impl FnOnce(&[u8]) -> T) -> Option<T> {
    static MAPPED: OnceLock<Option<Range<u64>>> = OnceLock::new();
    let mapped = MAPPED.get_or_init(|| {
        let addr = std::ptr::with_exposed_provenance_mut(PAGE_CACHE.start as usize);
        let extent = extent.start..extent.end.min(extent.start + (PAGE_CACHE.end - PAGE_CACHE.start));
        let len = (extent.end - extent.start) as usize;
        let mode = MapFlags::SHARED | MapFlags::FIXED_NOREPLACE;
        // SAFETY: `FIXED_NOREPLACE` fails if the range is in use, and the mapping is never removed.
        unsafe { rustix::mm::mmap(addr, len, ProtFlags::READ | ProtFlags::WRITE, mode, file(), extent.start) }
            .ok()
            .map(|_| extent.clone())
    });
    mapped.as_ref().filter(|mapped| mapped.start == extent.start && range.end <= mapped.end - mapped.start)?;
    let start = (PAGE_CACHE.start + range.start) as usize;
    let len = range.end.checked_sub(range.start)? as usize;
    // SAFETY: the range is mapped. Only the worker with the token or the lock changes it, and waits for the others' copies.
    Some(read(unsafe { std::slice::from_raw_parts(std::ptr::with_exposed_provenance(start), len) }))
}

/// Writes `from` at `offset` in the page cache, which lies at `extent` in the file, through this process's mapping.
/// Returns `false` and writes nothing if a syscall is cheaper, because the pages would fault.
pub(crate) fn write_page_cache(extent: Range<u64>, offset: u64, from: &[u8]) -> bool {
    /// The cache fills from its start, and this process has probably used the pages before this offset.
    static USED_END: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
    let end = offset + from.len() as u64;
    if end > USED_END.fetch_max(end.next_multiple_of(PAGE), std::sync::atomic::Ordering::Relaxed) {
        return false;
    }
    let Some(addr) = with_page_cache(extent, offset..end, |bytes| bytes.as_ptr().addr()) else { return false };
    // SAFETY: the range is mapped and writable, no reference points into it, and this worker holds the token.
    unsafe { std::ptr::with_exposed_provenance_mut::<u8>(addr).copy_from(from.as_ptr(), from.len()) };
    true
}

/// Reads guest memory directly. The caller must check the memory map, because an unreadable address kills the
/// process.
pub(crate) fn read(addr: u64, to: &mut [u8]) {
    assert!(
        is_guest_range(&(addr..addr.saturating_add(to.len() as u64))),
        "{addr:#x} is outside the guest address range"
    );
    let from: *const u8 = std::ptr::with_exposed_provenance(addr as usize);
    // SAFETY: the range holds no Rust memory. Another CPU of the guest may change it, and any bytes are valid.
    unsafe { from.copy_to_nonoverlapping(to.as_mut_ptr(), to.len()) };
}

/// Writes guest memory directly. See [`read`].
pub(crate) fn write(addr: u64, from: &[u8]) {
    assert!(
        is_guest_range(&(addr..addr.saturating_add(from.len() as u64))),
        "{addr:#x} is outside the guest address range"
    );
    let to: *mut u8 = std::ptr::with_exposed_provenance_mut(addr as usize);
    // SAFETY: as for `read`.
    unsafe {
        match <[u8; 4]>::try_from(from) {
            // It may be a futex, which a copy would store twice.
            Ok(word) if to.cast::<u32>().is_aligned() => to.cast::<u32>().write_volatile(u32::from_ne_bytes(word)),
            _ => to.copy_from_nonoverlapping(from.as_ptr(), from.len()),
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct MappedRootImage(&'static [u8]);

impl MappedRootImage {
    /// Returns the root image that the launcher has mapped. `bytes` must be the size that it has passed.
    pub(crate) fn new(bytes: usize) -> Self {
        let start = std::ptr::with_exposed_provenance(memory_file::ROOT_ADDRESS as usize);
        // SAFETY: the mapping is never removed, and its files do not change.
        Self(unsafe { std::slice::from_raw_parts(start, bytes) })
    }

    /// Removes the image's pages from this process after it has loaded a program. The host would otherwise count them
    /// beside their copies, and keep them as if they were in use.
    pub(crate) fn release_copied_pages(self) {
        if HAS_COPIED_FROM_IMAGE.swap(false, Ordering::Relaxed) {
            // SAFETY: the mapping is read-only, so the next access finds the same content. A failure costs only memory.
            let _ =
                unsafe { rustix::mm::madvise(self.0.as_ptr().cast_mut().cast(), self.0.len(), Advice::LinuxDontNeed) };
        }
    }
}

impl AsRef<[u8]> for MappedRootImage {
    fn as_ref(&self) -> &[u8] {
        self.0
    }
}

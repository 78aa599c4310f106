//! Guest memory: a memfd whose extents are mapped at guest addresses.
//!
//! All mappings and direct accesses lie in [`GUEST`] or the stub ranges, where this process has no memory of
//! its own ([`is_guest_range_free`]). No function here can therefore modify Rust memory.

use crate::memory_file::{self, CHUNK, OBJECTS, PAGE, PRESERVED, PRESERVED_FLAGS};
use crate::native::file_writes::FileWrites;
use pollux_libos::Protection;
use rustix::mm::{MapFlags, MprotectFlags, ProtFlags};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;

/// Addresses that the guest may map. It matches the range in the library OS.
pub(crate) const GUEST: Range<u64> = 0x10_0000..0x5000_0000_0000;
/// Syscall stubs (`patch`) within jump range of fixed-address executables.
pub(crate) const LOW_STUBS: Range<u64> = 0x6_0000..0x10_0000;
/// Syscall stubs within jump range of shared libraries.
pub(crate) const HIGH_STUBS: Range<u64> = GUEST.end..GUEST.end + 0xa_0000;

/// Address of the page cache of volumes, which has at most 1 TiB.
const PAGE_CACHE: usize = 0x5400_0000_0000;

/// Returns the memory file, which is a worker's standard output.
pub(crate) fn file() -> &'static File {
    static FILE: OnceLock<File> = OnceLock::new();
    // SAFETY: the descriptor is open, and a static is never dropped.
    FILE.get_or_init(|| unsafe { rustix::stdio::take_stdout() }.into())
}

/// The memory file, with the state of a snapshot.
///
/// During a snapshot, data is preserved before it changes. Guest stores fault for this purpose
/// ([`GuestMemory::is_write_protected`]), and the writing methods preserve data themselves.
#[derive(Default)]
pub(crate) struct GuestMemory {
    snapshot: RefCell<Option<SnapshotState>>,
    /// Unlike a snapshot, this belongs to the machine's state.
    pub(crate) file_writes: FileWrites,
}

/// Returns whether `offset` was in use when allocation had reached `allocated_end`.
pub(crate) fn existed_at(offset: u64, allocated_end: u64) -> bool {
    offset < allocated_end || offset >= OBJECTS
}

/// The state of a copy-on-write snapshot.
struct SnapshotState {
    /// The file was unused from here to [`OBJECTS`] when the snapshot started.
    allocated_end: u64,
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

fn is_guest_range(range: &Range<u64>) -> bool {
    range.start <= range.end
        && [GUEST, LOW_STUBS, HIGH_STUBS].iter().any(|allowed| allowed.start <= range.start && range.end <= allowed.end)
}

/// Returns whether this process has no mappings in the guest address range.
pub(crate) fn is_guest_range_free() -> io::Result<bool> {
    let maps = std::fs::read_to_string("/proc/self/maps")?;
    let start = |line: &str| u64::from_str_radix(line.split('-').next().unwrap_or_default(), 16).ok();
    Ok(maps.lines().all(|line| start(line).is_some_and(|start| start >= HIGH_STUBS.end)))
}

impl GuestMemory {
    /// Starts a snapshot of all private memory below `allocated_end` and of all shared objects. Frees the extents that
    /// an earlier snapshot has retained, and returns them. The host process frees that snapshot's preserved chunks.
    pub(crate) fn begin_snapshot(&self, allocated_end: u64) -> io::Result<Vec<Range<u64>>> {
        let state = SnapshotState { allocated_end, preserved: BTreeSet::new(), deferred_frees: Vec::new() };
        let freed = self.snapshot.replace(Some(state)).map_or_else(Vec::new, |earlier| earlier.deferred_frees);
        freed.iter().try_for_each(|extent| memory_file::clear(file(), extent.clone())).map(|()| freed)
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
            || self.snapshot.borrow().as_ref().is_some_and(|snapshot| existed_at(offset, snapshot.allocated_end))
    }

    /// Preserves an extent for the snapshot.
    pub(crate) fn prepare_write(&self, extent: Range<u64>) -> io::Result<()> {
        self.file_writes.record(extent.clone());
        let mut snapshot = self.snapshot.borrow_mut();
        let Some(snapshot) = &mut *snapshot else { return Ok(()) };
        for chunk in extent.start / CHUNK..extent.end.div_ceil(CHUNK) {
            let offset = chunk * CHUNK;
            if offset >= snapshot.allocated_end && offset < OBJECTS || !snapshot.preserved.insert(chunk) {
                continue;
            }
            let mut bytes = [0; CHUNK as usize];
            file().read_exact_at(&mut bytes, offset)?;
            self.write_sparse(PRESERVED + offset, &bytes)?;
            // Set the flag before the original changes. See `memory_file::read_snapshot_pages`.
            file().write_all_at(&[1], PRESERVED_FLAGS + chunk)?;
        }
        Ok(())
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

    pub(crate) fn unmap(range: Range<u64>) -> io::Result<()> {
        assert!(is_guest_range(&range), "{range:x?} is outside the guest address range");
        // SAFETY: as for `map`.
        unsafe {
            rustix::mm::munmap(
                std::ptr::with_exposed_provenance_mut(range.start as usize),
                (range.end - range.start) as usize,
            )?;
        }
        Ok(())
    }

    pub(crate) fn read(&self, offset: u64, to: &mut [u8]) -> io::Result<()> {
        super::heap::prepare_write(to);
        file().read_exact_at(to, offset)
    }

    /// Writes to the file, and thus to all its mappings.
    pub(crate) fn write(&self, offset: u64, from: &[u8]) -> io::Result<()> {
        self.prepare_write(offset..offset + from.len() as u64)?;
        file().write_all_at(from, offset)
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
        if let Some(snapshot) = &mut *self.snapshot.borrow_mut()
            && existed_at(extent.start, snapshot.allocated_end)
        {
            snapshot.deferred_frees.push(extent);
            return Ok(());
        }
        self.clear(extent)
    }

    /// Zeroes an extent and frees its memory.
    pub(crate) fn clear(&self, extent: Range<u64>) -> io::Result<()> {
        if self.snapshot.borrow().is_some() {
            self.data_ranges(extent.clone()).into_iter().try_for_each(|range| self.prepare_write(range))?;
        }
        memory_file::clear(file(), extent)
    }

    /// Returns the first allocated offset in an extent.
    pub(crate) fn next_data(&self, extent: Range<u64>) -> Option<u64> {
        memory_file::next_data(file(), extent)
    }

    /// Returns the first allocated run at or after `offset`, or an empty one at the highest offset.
    pub(crate) fn next_data_run(&self, offset: u64) -> Range<u64> {
        memory_file::next_data_run(file(), offset..u64::MAX).unwrap_or(u64::MAX..u64::MAX)
    }

    /// Returns the allocated parts of an extent.
    pub(crate) fn data_ranges(&self, extent: Range<u64>) -> Vec<Range<u64>> {
        memory_file::data_ranges(file(), extent)
    }

    /// Copies an extent into a hole at `to`, and allocates every page there, even if it contains only zeros.
    pub(crate) fn copy_dense(&self, extent: Range<u64>, to: u64) -> io::Result<()> {
        let mut buffer = [0; CHUNK as usize];
        extent.clone().step_by(buffer.len()).try_for_each(|at| {
            let chunk = &mut buffer[..CHUNK.min(extent.end - at) as usize];
            self.read(at, chunk)?;
            file().write_all_at(chunk, to + (at - extent.start))
        })
    }

    /// Copies the allocated parts of an extent into a hole at `to`.
    pub(crate) fn copy(&self, extent: Range<u64>, to: u64) -> io::Result<()> {
        let mut buffer = [0; CHUNK as usize];
        let mut at = extent.start;
        // Avoid `data_ranges`: `SEEK_HOLE` scans all contiguous data, even beyond the range.
        while let Some(start) = self.next_data(at..extent.end) {
            let chunk = &mut buffer[..CHUNK.min(extent.end - start) as usize];
            self.read(start, chunk)?;
            self.write_sparse(to + (start - extent.start), chunk)?;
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
        let addr = std::ptr::with_exposed_provenance_mut(PAGE_CACHE);
        let len = (extent.end - extent.start) as usize;
        let mode = MapFlags::SHARED | MapFlags::FIXED_NOREPLACE;
        // SAFETY: `FIXED_NOREPLACE` fails if the range is in use, and the mapping is never removed.
        unsafe { rustix::mm::mmap(addr, len, ProtFlags::READ | ProtFlags::WRITE, mode, file(), extent.start) }
            .ok()
            .map(|_| extent.clone())
    });
    mapped.as_ref().filter(|mapped| mapped.start == extent.start && range.end <= mapped.end - mapped.start)?;
    let start = PAGE_CACHE + range.start as usize;
    let len = range.end.checked_sub(range.start)? as usize;
    // SAFETY: the range is mapped, and only the worker with the token, which is this one, changes the cache.
    Some(read(unsafe { std::slice::from_raw_parts(std::ptr::with_exposed_provenance(start), len) }))
}

/// Writes `from` at `offset` in the page cache, which lies at `extent` in the file, through this process's mapping.
/// Returns `false` and writes nothing if a syscall is cheaper, because the pages would fault.
pub(crate) fn write_page_cache(extent: Range<u64>, offset: u64, from: &[u8]) -> bool {
    /// The cache fills from its start, and this process has probably used the pages before this offset.
    static USED_END: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
    let end = offset + from.len() as u64;
    if end > USED_END.fetch_max(end, std::sync::atomic::Ordering::Relaxed) || (from.len() as u64) < CHUNK / 2 {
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
    // SAFETY: the range holds no Rust memory, and guest code is not running.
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
    unsafe { to.copy_from_nonoverlapping(from.as_ptr(), from.len()) };
}

pub(crate) struct MappedRootImage(&'static [u8]);

impl MappedRootImage {
    /// Returns the root image that the launcher has mapped. `bytes` must be the size that it has passed.
    pub(crate) fn new(bytes: usize) -> Self {
        let start = std::ptr::with_exposed_provenance(memory_file::ROOT_ADDRESS as usize);
        // SAFETY: the mapping is never removed, and its files do not change.
        Self(unsafe { std::slice::from_raw_parts(start, bytes) })
    }
}

impl AsRef<[u8]> for MappedRootImage {
    fn as_ref(&self) -> &[u8] {
        self.0
    }
}

//! The library OS heap, which lives in the memory file at a fixed address.
//!
//! All library OS state, including TCP connections and files, can thus be copied as raw bytes and used by another
//! process with the same runner. No serialization is needed. Rust allocates from this heap inside [`with_machine_heap`],
//! and from the system allocator otherwise.
//!
//! All workers map the heap, and only the one that holds the token or the lock uses it. It never points into the system
//! allocator's memory. Its pointers to code and constants are valid in any process with the same runner, because the
//! launcher maps that at a fixed address.
//!
//! The heap counts against the memory limit, so it returns unused memory to the host: a large block when it is freed, and
//! the slabs of small blocks in [`trim`].

use crate::tracking;
use pollux_runner_interface::memory_file::{self, CHUNK, HEAP_ADDRESS, HEAP_BYTES, PAGE, PRESERVED, PRESERVED_FLAGS};
use pollux_runner_interface::write_log::WriteKind;
use rustix::mm::{Advice, MapFlags, MprotectFlags, ProtFlags};
use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::ptr::{null_mut, with_exposed_provenance_mut};
use std::sync::atomic::{AtomicUsize, Ordering};

/// The heap's address range: above guest memory and below the host kernel's mappings.
const HEAP: Range<usize> = HEAP_ADDRESS as usize..(HEAP_ADDRESS + HEAP_BYTES) as usize;

/// Size of the slabs that new blocks are carved from.
const SLAB_BYTES: usize = CHUNK as usize;
const SLABS: usize = HEAP_BYTES as usize / SLAB_BYTES;
/// Blocks from this class on release their pages when freed. Syscall buffers are smaller, so they do not
/// fault on each use.
const FIRST_LARGE_CLASS: usize = class_of(2 << 20);
/// Size classes are multiples of 16 up to 128 bytes, then four per power of two.
const SMALL_CLASSES: usize = 8;
const CLASSES: usize = SMALL_CLASSES + 4 * (HEAP_BYTES.ilog2() as usize - 7);

/// Allocator state at the start of the heap.
#[repr(C)]
struct HeapHeader {
    /// Start of the never-used space, or 0 before initialization.
    next: usize,
    /// Head of each size class's free list.
    free: [usize; CLASSES],
    /// The next block and the end of each size class's current slab.
    slabs: [[usize; 2]; CLASSES],
    /// See [`set_root`].
    root: usize,
    /// The size of the blocks in use, and of those on the free lists.
    live_bytes: usize,
    idle_bytes: usize,
    /// The value of `idle_bytes` after the last [`trim`], or any lower one that a later call has found.
    untrimmable_bytes: usize,
    /// The number of bits in `released`.
    released_count: usize,
    /// A bit for each slab below `next` that is unused and has no memory.
    released: [u64; SLABS / 64],
}

impl HeapHeader {
    /// Returns the index of the first of `count` consecutive released slabs.
    fn find_released(&self, count: usize) -> Option<usize> {
        if self.released_count < count {
            return None;
        }
        let mut run = 0;
        for (index, &word) in self.released[..slab_of(self.next).div_ceil(64)].iter().enumerate() {
            if word == 0 {
                run = 0;
                continue;
            }
            for bit in 0..64 {
                run = if word >> bit & 1 == 0 { 0 } else { run + 1 };
                if run == count {
                    return Some(index * 64 + bit + 1 - count);
                }
            }
        }
        None
    }

    /// Returns the address of `count` consecutive, zeroed slabs.
    #[cold]
    fn take_slabs(&mut self, count: usize) -> Option<usize> {
        if let Some(first) = self.find_released(count) {
            for slab in first..first + count {
                self.released[slab / 64] &= !(1 << (slab % 64));
            }
            self.released_count -= count;
            return Some(HEAP.start + first * SLAB_BYTES);
        }
        let start = self.next;
        self.next = Some(start + count * SLAB_BYTES).filter(|&end| end <= HEAP.end)?;
        Some(start)
    }

    /// Frees the memory of `count` slabs from the index `first` on.
    ///
    /// # Safety
    /// No block in them may be in use or on a free list.
    #[cold]
    unsafe fn release_slabs(&mut self, first: usize, count: usize) {
        let range = HEAP.start + first * SLAB_BYTES..HEAP.start + (first + count) * SLAB_BYTES;
        let mut is_removed = true;
        for slab in first..first + count {
            is_removed &= preserve_chunk(HEAP.start + slab * SLAB_BYTES);
            self.released[slab / 64] |= 1 << (slab % 64);
        }
        self.released_count += count;
        tracking::record(WriteKind::Cleared, file_offset(range.start)..file_offset(range.end));
        let start = with_exposed_provenance_mut::<u8>(range.start);
        // Before Linux 6.7, only a writable mapping can free its pages.
        let protected = range.start..range.end.min(protected_end());
        is_removed &= set_writable(protected.clone(), true);
        // SAFETY: the slabs are mapped and unused.
        is_removed =
            is_removed && unsafe { rustix::mm::madvise(start.cast(), range.len(), Advice::LinuxRemove) }.is_ok();
        assert!(set_writable(protected, false) || protect_all(), "cannot change the protection of the heap");
        if !is_removed {
            // SAFETY: as above.
            unsafe { start.write_bytes(0, range.len()) };
        }
    }

    /// Releases the slabs of a class whose blocks are all free. `free_blocks` has a zero for each slab.
    ///
    /// # Safety
    /// As for [`allocate`].
    unsafe fn trim_class(&mut self, class: usize, free_blocks: &mut [u16]) {
        let bytes = class_bytes(class);
        let blocks_per_slab = (SLAB_BYTES / bytes).max(1);
        let link_of = with_exposed_provenance_mut::<usize>;
        let mut unused = Vec::new();
        // SAFETY: each free block starts with the address of the next, and a slab is released after its blocks have left
        // the list.
        unsafe {
            let mut block = self.free[class];
            while block != 0 {
                free_blocks[slab_of(block)] += 1;
                if usize::from(free_blocks[slab_of(block)]) == blocks_per_slab {
                    unused.push(slab_of(block));
                }
                block = link_of(block).read();
            }
            let mut link = &raw mut self.free[class];
            while link.read() != 0 {
                let block = link.read();
                if usize::from(free_blocks[slab_of(block)]) == blocks_per_slab {
                    link.write(link_of(block).read());
                } else {
                    link = link_of(block);
                }
            }
            for slab in unused {
                self.idle_bytes -= blocks_per_slab * bytes;
                self.release_slabs(slab, bytes.div_ceil(SLAB_BYTES));
            }
        }
    }
}

fn slab_of(addr: usize) -> usize {
    (addr - HEAP.start) / SLAB_BYTES
}

thread_local! {
    static USE_MACHINE_HEAP: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work` with all its allocations in the machine's heap.
pub(crate) fn with_machine_heap<T>(work: impl FnOnce() -> T) -> T {
    USE_MACHINE_HEAP.set(true);
    let result = work();
    USE_MACHINE_HEAP.set(false);
    result
}

/// Runs `work` with all its allocations in this process's own memory, also within [`with_machine_heap`].
pub(crate) fn with_process_heap(work: impl FnOnce()) {
    let was_in_use = USE_MACHINE_HEAP.replace(false);
    work();
    USE_MACHINE_HEAP.set(was_in_use);
}

/// Maps the heap, which may already hold data. Call it once per process.
pub(crate) fn map(file: &File) -> io::Result<()> {
    // SAFETY: `FIXED_NOREPLACE` fails if the range is in use, and the mapping is never removed.
    unsafe {
        rustix::mm::mmap(
            with_exposed_provenance_mut(HEAP.start),
            HEAP.len(),
            ProtFlags::READ | ProtFlags::WRITE,
            MapFlags::SHARED | MapFlags::FIXED_NOREPLACE | MapFlags::NORESERVE,
            file,
            memory_file::HEAP,
        )?;
        let header = &mut *header();
        if header.next == 0 {
            header.next = HEAP.start + size_of::<HeapHeader>().next_multiple_of(SLAB_BYTES);
        }
    }
    Ok(())
}

/// Maps the pages with which the heap starts, as far as `file` has them. On a read fault, Linux maps the present pages of
/// a whole chunk ("fault-around"), and on a write fault only one.
pub(crate) fn map_allocated_pages(file: &File) {
    let Some(run) = memory_file::next_data_run(file, file_offset(HEAP.start)..file_offset(HEAP.end)) else { return };
    for offset in run.step_by(CHUNK as usize) {
        let addr = HEAP.start + (offset - memory_file::HEAP) as usize;
        // SAFETY: callers have mapped the heap, and hold the token.
        unsafe { with_exposed_provenance_mut::<u8>(addr).read_volatile() };
    }
}

/// Stores the root object, for the other workers and for a process that resumes the machine.
pub(crate) fn set_root<T>(root: &'static mut T) {
    // SAFETY: callers have mapped the heap, and hold the token.
    unsafe { (*header()).root = std::ptr::from_mut(root).expose_provenance() }
}

/// The ends of the parts that this process has write-protected for a snapshot and for the write log, or 0.
static SNAPSHOT_END: AtomicUsize = AtomicUsize::new(0);
static TRACKED_END: AtomicUsize = AtomicUsize::new(0);
/// The end and the size of the pages that the last write fault has opened.
static OPENED_END: AtomicUsize = AtomicUsize::new(0);
static OPENED_BYTES: AtomicUsize = AtomicUsize::new(0);

fn protected_end() -> usize {
    SNAPSHOT_END.load(Ordering::Relaxed).max(TRACKED_END.load(Ordering::Relaxed))
}

fn is_protected(addr: usize) -> bool {
    (HEAP.start..protected_end()).contains(&addr)
}

fn file_offset(addr: usize) -> u64 {
    memory_file::HEAP + (addr - HEAP.start) as u64
}

fn set_writable(range: Range<usize>, is_writable: bool) -> bool {
    let flags = if is_writable { MprotectFlags::READ | MprotectFlags::WRITE } else { MprotectFlags::READ };
    // SAFETY: the range is part of the heap, and `handle_write_fault` resolves each write fault in it.
    range.is_empty()
        || unsafe { rustix::mm::mprotect(with_exposed_provenance_mut(range.start), range.len(), flags).is_ok() }
}

fn protect_all() -> bool {
    set_writable(HEAP.start..protected_end(), false)
}

/// Makes the part that `end` bounds `bytes` long, and lets this process write what neither part covers any more.
fn set_protected_bytes(end: &AtomicUsize, bytes: u64) {
    let previous_end = protected_end();
    end.store(if bytes == 0 { 0 } else { HEAP.start + bytes.min(HEAP_BYTES) as usize }, Ordering::SeqCst);
    let uncovered = protected_end().max(HEAP.start)..previous_end;
    let is_writable = set_writable(uncovered.clone(), true) || (protect_all() && set_writable(uncovered, true));
    assert!(is_writable, "cannot change the protection of the heap");
}

/// Starts or ends copy-on-write for a snapshot in this process. Each worker must do so before it uses the heap again.
pub(crate) fn set_copy_on_write(is_enabled: bool) {
    set_protected_bytes(&SNAPSHOT_END, if is_enabled { high_water_mark() } else { 0 });
    assert!(protect_all(), "cannot protect the heap");
}

/// Likewise restarts or ends the logging of writes to the first `bytes`. Hot pages stay as they are.
pub(crate) fn set_tracked_bytes(bytes: u64) {
    set_protected_bytes(&TRACKED_END, bytes);
    let address = |offset: u64| HEAP.start + (offset - memory_file::HEAP) as usize;
    let mut is_protected = true;
    tracking::for_each_closed_part(memory_file::HEAP..memory_file::HEAP + bytes.min(HEAP_BYTES), |part| {
        is_protected &= set_writable(address(part.start)..address(part.end), false);
    });
    // At the host's limit of mappings, protecting everything merges them again.
    assert!(is_protected || protect_all(), "cannot protect the heap");
}

/// Saves the chunk at `start` for the snapshot, unless some worker has or the snapshot lacks it.
fn preserve_chunk(start: usize) -> bool {
    if start >= SNAPSHOT_END.load(Ordering::Relaxed) {
        return true;
    }
    let file = rustix::stdio::stdout();
    let offset = file_offset(start);
    let mut flag = [0];
    // SAFETY: the chunk is mapped, and this thread is the only one that uses the heap.
    let bytes = unsafe { std::slice::from_raw_parts(with_exposed_provenance_mut::<u8>(start), CHUNK as usize) };
    // Set the flag before the original changes. See `memory_file::read_snapshot_pages`.
    rustix::io::pread(file, &mut flag, PRESERVED_FLAGS + offset / CHUNK) == Ok(1)
        && (flag[0] != 0
            || (rustix::io::pwrite(file, bytes, PRESERVED + offset) == Ok(bytes.len())
                && rustix::io::pwrite(file, &[1], PRESERVED_FLAGS + offset / CHUNK) == Ok(1)))
}

/// Returns the page at `addr`. In a sequence of writes, returns twice as many as the last time, up to `limit`.
fn pages_to_open(addr: usize, limit: usize) -> Range<usize> {
    let start = addr / PAGE as usize * PAGE as usize;
    let is_sequential = start == OPENED_END.load(Ordering::Relaxed);
    let bytes = if is_sequential { 2 * OPENED_BYTES.load(Ordering::Relaxed) } else { PAGE as usize };
    let end = limit.min(start + bytes);
    OPENED_BYTES.store(bytes.min(CHUNK as usize), Ordering::Relaxed);
    OPENED_END.store(end, Ordering::Relaxed);
    start..end
}

/// Preserves and logs the page at `addr` as needed, and makes it writable. Returns `false` if `addr` is not write-protected.
/// A signal handler may call this.
pub(super) fn handle_write_fault(addr: usize) -> bool {
    let chunk_start = addr / CHUNK as usize * CHUNK as usize;
    if !is_protected(addr) || !preserve_chunk(chunk_start) {
        return false;
    }
    let mut pages = chunk_start..chunk_start + CHUNK as usize;
    if addr < TRACKED_END.load(Ordering::Relaxed) {
        pages = pages_to_open(addr, pages.end);
        tracking::record(WriteKind::Opened, file_offset(pages.start)..file_offset(pages.end));
    }
    // At the host's limit of mappings, protecting everything merges them again.
    set_writable(pages.clone(), true) || (protect_all() && set_writable(pages, true))
}

/// Makes a buffer writable for the host's kernel, whose writes raise no signal.
pub(super) fn prepare_write(buffer: &mut [u8]) {
    let start = buffer.as_ptr().addr();
    let mut index = 0;
    while index < buffer.len() && is_protected(start + index) {
        // SAFETY: the pointer comes from a reference.
        unsafe { (&raw mut buffer[index]).write_volatile(0) };
        index += PAGE as usize - (start + index) % PAGE as usize;
    }
}

/// Returns the number of heap bytes ever used.
pub(crate) fn high_water_mark() -> u64 {
    // SAFETY: as for `set_root`.
    unsafe { (*header()).next.saturating_sub(HEAP.start) as u64 }
}

/// Returns the size of the blocks in use. It can differ between replicas.
#[inline]
pub(crate) fn live_bytes() -> u64 {
    // SAFETY: as for `set_root`.
    unsafe { (*header()).live_bytes as u64 }
}

/// Returns unused slabs to the host, if the free lists have grown by more than `slack_bytes` since the last time. Call it
/// outside [`with_machine_heap`].
pub(crate) fn trim(slack_bytes: u64) {
    assert!(!USE_MACHINE_HEAP.get(), "trimming must not allocate from the heap");
    // SAFETY: as for `set_root`.
    let header = unsafe { &mut *header() };
    if header.idle_bytes < header.untrimmable_bytes {
        header.untrimmable_bytes = header.idle_bytes;
    }
    if (header.idle_bytes - header.untrimmable_bytes) as u64 <= slack_bytes {
        return;
    }
    // A slab belongs to one class, so the classes can share the counts.
    let mut free_blocks = vec![0; slab_of(header.next)];
    for class in 0..FIRST_LARGE_CLASS {
        // SAFETY: as above.
        unsafe { header.trim_class(class, &mut free_blocks) };
    }
    header.untrimmable_bytes = header.idle_bytes;
}

/// Returns the root object, which this process or another has stored.
///
/// The caller must request the stored type. A forged heap gains no more
/// than guest code already has, because the process is sandboxed (`sandbox`).
pub(crate) fn root<T>() -> Option<&'static mut T> {
    // SAFETY: as for `set_root`.
    let addr = unsafe { (*header()).root };
    let is_present = HEAP.contains(&addr)
        && HEAP.contains(&addr.saturating_add(size_of::<T>()))
        && addr.is_multiple_of(align_of::<T>());
    // SAFETY: the same runner stored a `T` there. A worker takes the reference when it gets the token, and drops it
    // before it passes the token on.
    is_present.then(|| unsafe { &mut *with_exposed_provenance_mut::<T>(addr) })
}

fn header() -> *mut HeapHeader {
    with_exposed_provenance_mut(HEAP.start)
}

/// Returns the size class for `bytes`.
const fn class_of(bytes: usize) -> usize {
    if bytes <= 16 * SMALL_CLASSES {
        return bytes.div_ceil(16).saturating_sub(1);
    }
    let top = (bytes - 1).ilog2() as usize;
    SMALL_CLASSES + (top - 7) * 4 + ((bytes - 1) >> (top - 2) & 3)
}

/// Returns the block size of a class. It is a multiple of every alignment that divides the requested size.
const fn class_bytes(class: usize) -> usize {
    if class < SMALL_CLASSES {
        return (class + 1) * 16;
    }
    let top = 7 + (class - SMALL_CLASSES) / 4;
    let quarter = (class - SMALL_CLASSES) % 4;
    (5 + quarter) << (top - 2)
}

fn class_for(layout: Layout) -> usize {
    class_of(layout.pad_to_align().size())
}

/// Allocates a block, and returns whether it is zeroed.
///
/// # Safety
/// The heap must be mapped, and only this thread may use it.
#[inline]
unsafe fn allocate(layout: Layout) -> (*mut u8, bool) {
    let class = class_for(layout);
    if class >= CLASSES || layout.align() > SLAB_BYTES {
        return (null_mut(), false);
    }
    // SAFETY: the header is mapped, and each free block starts with the address of the next.
    unsafe {
        let header = &mut *header();
        let bytes = class_bytes(class);
        if header.free[class] != 0 {
            let ptr = with_exposed_provenance_mut::<usize>(header.free[class]);
            header.free[class] = ptr.read();
            header.idle_bytes -= bytes;
            header.live_bytes += bytes;
            return (ptr.cast(), false);
        }
        let [at, end] = header.slabs[class];
        if end - at < bytes {
            let count = bytes.div_ceil(SLAB_BYTES);
            let Some(start) = header.take_slabs(count) else { return (null_mut(), false) };
            header.slabs[class] = [start, start + count * SLAB_BYTES];
        }
        let ptr = header.slabs[class][0];
        header.slabs[class][0] += bytes;
        header.live_bytes += bytes;
        (with_exposed_provenance_mut(ptr), true)
    }
}

/// Frees a block.
///
/// # Safety
/// The block must come from [`allocate`] with this layout and must no longer be in use.
unsafe fn deallocate(ptr: *mut u8, layout: Layout) {
    let class = class_for(layout);
    // SAFETY: the block is unused and large enough to hold an address.
    unsafe {
        let header = &mut *header();
        let bytes = class_bytes(class);
        header.live_bytes -= bytes;
        if class >= FIRST_LARGE_CLASS {
            // A large block covers whole slabs, which hold nothing else.
            return header.release_slabs(slab_of(ptr.addr()), bytes / SLAB_BYTES);
        }
        header.idle_bytes += bytes;
        ptr.cast::<usize>().write(header.free[class]);
        header.free[class] = ptr.expose_provenance();
    }
}

/// The number of allocations and reallocations in this process. `pollux-lab` finds it by its section, and reads it
/// through `/proc/PID/mem`.
// SAFETY: nothing else uses a section of this name.
#[unsafe(link_section = ".pollux.allocations")]
#[used]
static ALLOCATIONS: AtomicUsize = AtomicUsize::new(0);

/// Two threads may lose a count. A locked instruction would cost as much as the allocation.
#[inline]
fn count_allocation() {
    ALLOCATIONS.store(ALLOCATIONS.load(Ordering::Relaxed).wrapping_add(1), Ordering::Relaxed);
}

/// Dispatches between the machine's heap and the system allocator.
struct Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

// SAFETY: heap blocks come from `allocate` and always return to `deallocate`. All other blocks belong to the
// system allocator.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count_allocation();
        // SAFETY: `with_machine_heap` runs only on the thread that mapped the heap.
        unsafe { if USE_MACHINE_HEAP.get() { allocate(layout).0 } else { System.alloc(layout) } }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count_allocation();
        if !USE_MACHINE_HEAP.get() {
            // SAFETY: the caller's guarantees are forwarded.
            return unsafe { System.alloc_zeroed(layout) };
        }
        // SAFETY: as for `alloc`. The block has at least `layout.size()` bytes.
        unsafe {
            let (ptr, is_zero) = allocate(layout);
            if !is_zero && !ptr.is_null() {
                ptr.write_bytes(0, layout.size());
            }
            ptr
        }
    }

    #[inline]
    unsafe fn dealloc(&self, ptr: *mut u8, layout: Layout) {
        // SAFETY: the address determines which allocator owns the block.
        unsafe { if HEAP.contains(&ptr.addr()) { deallocate(ptr, layout) } else { System.dealloc(ptr, layout) } }
    }

    #[inline]
    unsafe fn realloc(&self, ptr: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count_allocation();
        if !HEAP.contains(&ptr.addr()) {
            // SAFETY: the caller's guarantees are forwarded.
            return unsafe { System.realloc(ptr, layout, size) };
        }
        // SAFETY: the caller guarantees that the new size is valid for this alignment. Both blocks cover the
        // copied bytes.
        unsafe {
            let new = Layout::from_size_align_unchecked(size, layout.align());
            if class_for(new) == class_for(layout) {
                return ptr;
            }
            let (to, _) = allocate(new);
            if !to.is_null() {
                to.copy_from_nonoverlapping(ptr, size.min(layout.size()));
                deallocate(ptr, layout);
            }
            to
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_classes_are_ordered_and_aligned() {
        let mut before = 0;
        for class in 0..CLASSES {
            let bytes = class_bytes(class);
            assert!(bytes > before);
            assert_eq!((class_of(before + 1), class_of(bytes)), (class, class));
            before = bytes;
        }
        assert_eq!(before, HEAP.len());
        for align in [1usize, 16, 32, 64, 4096] {
            for size in (1..100_000usize).map(|size| size.next_multiple_of(align)) {
                assert!(class_bytes(class_of(size)).is_multiple_of(align), "{size} {align}");
            }
        }
    }

    #[test]
    fn blocks_are_disjoint_and_zeroed_and_return_to_the_host() {
        let file = memory_file::create().expect("create the memory file");
        map(&file).expect("map the heap");
        let mut state = 7u64;
        let mut rng = |below: u64| {
            state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            (state >> 33) % below
        };
        let mut blocks: Vec<(Vec<u8>, u8)> = Vec::new();
        for round in 0..5_000u32 {
            let size = 1 << if round % 100 == 0 { 21 } else { rng(18) } | rng(64);
            let pattern = round as u8;
            let block = with_machine_heap(|| {
                let mut block = vec![0u8; size as usize];
                assert!(block.iter().all(|&byte| byte == 0));
                block.fill(pattern);
                block.resize(block.len() + rng(100) as usize, pattern);
                block
            });
            assert!(HEAP.contains(&block.as_ptr().addr()));
            blocks.push((block, pattern));
            if blocks.len() > 50 {
                let (block, pattern) = blocks.swap_remove(rng(50) as usize);
                assert!(block.iter().all(|&byte| byte == pattern));
            }
            if round % 50 == 0 {
                trim(0);
            }
        }
        drop(blocks);
        assert_eq!(live_bytes(), 0);
        let allocated = || rustix::fs::fstat(&file).expect("query the memory file").st_blocks as usize * 512;
        let mut ends = Vec::new();
        for size in [48, 5000, 100_000] {
            drop(with_machine_heap(|| vec![vec![1u8; size]; (16 << 20) / size]));
            assert!(allocated() > 16 << 20);
            trim(0);
            assert!(allocated() < FIRST_LARGE_CLASS * SLAB_BYTES, "{size}: {}", allocated());
            ends.push(high_water_mark());
        }
        assert!(ends[2] < ends[0] + (16 << 20), "released slabs are reused: {ends:?}");
    }
}

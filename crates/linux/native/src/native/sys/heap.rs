//! The library OS's memory: a heap of its own at an address of its own, in the machine's file.
//!
//! So all that the library OS knows, its TCP connections and files too, can be copied as it is and be found again by another
//! process of the same build: there is nothing to serialise, and nothing that could be forgotten. It is Rust's allocator
//! while [`within`] runs. All else of this process, and every process that is no guest's, has the system's.
//!
//! Invariants: one thread uses it. Nothing in it points to what the system's allocator has given; what it has of this
//! program's code and constants is where [`identity`](super::program::identity) says.

use crate::file::{self, HEAP_BYTES};
use rustix::mm::{Advice, MapFlags, ProtFlags};
use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::ptr::{null_mut, with_exposed_provenance_mut};

/// Where it is mapped: behind what is the guest's, before what the host's kernel chooses.
const HEAP: Range<usize> = 0x6000_0000_0000..0x6000_0000_0000 + HEAP_BYTES as usize;

/// Fresh blocks of one size come out of so many bytes.
const SLAB: usize = 64 << 10;
/// A block of this size or more gives its pages back when it is free. The buffer of a call is smaller, and would fault each time.
const LARGE: usize = 2 << 20;
/// Sizes: each sixteenth byte up to 128, then four for each doubling.
const SIXTEENTHS: usize = 8;
const CLASSES: usize = SIXTEENTHS + 4 * (HEAP_BYTES.ilog2() as usize - 7);

/// What the heap begins with.
#[repr(C)]
struct Head {
    /// From here on nothing has ever been used; 0 if there is nothing in the heap yet.
    next: usize,
    /// The first free block of each size; each names the next one.
    free: [usize; CLASSES],
    /// Fresh blocks of each size: where the next one is, and where they end.
    fresh: [[usize; 2]; CLASSES],
    /// See [`leave`].
    left: [usize; 2],
}

thread_local! {
    static IS_WITHIN: Cell<bool> = const { Cell::new(false) };
}

/// What `work` allocates is in the heap.
pub(crate) fn within<T>(work: impl FnOnce() -> T) -> T {
    IS_WITHIN.set(true);
    let done = work();
    IS_WITHIN.set(false);
    done
}

/// Maps the heap, which may have something in it. Once in a process.
pub(crate) fn map(file: &File) -> io::Result<()> {
    // SAFETY: nothing is there, or this fails; and nobody unmaps it.
    unsafe {
        rustix::mm::mmap(
            with_exposed_provenance_mut(HEAP.start),
            HEAP.len(),
            ProtFlags::READ | ProtFlags::WRITE,
            MapFlags::SHARED | MapFlags::FIXED_NOREPLACE | MapFlags::NORESERVE,
            file,
            file::HEAP,
        )?;
        let head = &mut *head();
        if head.next == 0 {
            head.next = HEAP.start + size_of::<Head>().next_multiple_of(SLAB);
        }
    }
    Ok(())
}

/// Where what was put there can be found again.
pub(crate) fn leave(places: [usize; 2]) {
    // SAFETY: whoever calls this has a heap, and this is the one thread that uses it.
    unsafe { (*head()).left = places }
}

/// What [`leave`] was told, here or in the process that the heap comes from.
pub(crate) fn left() -> [usize; 2] {
    // SAFETY: as for `leave`.
    unsafe { (*head()).left }
}

/// Bytes that have ever been used.
pub(crate) fn extent() -> u64 {
    // SAFETY: as for `leave`.
    unsafe { (*head()).next.saturating_sub(HEAP.start) as u64 }
}

/// What [`leave`] has named, as what it is.
///
/// Whoever calls has compared identities (`program`) and asks for what was left. A heap that says something false makes this process do
/// what its guest could make it do as well, and the process may do no more than a guest's (`sandbox`).
pub(crate) fn found<T>(place: usize) -> Option<&'static mut T> {
    let is_there = HEAP.contains(&place)
        && HEAP.contains(&place.saturating_add(size_of::<T>()))
        && place.is_multiple_of(align_of::<T>());
    // SAFETY: the same build has left it there, and it is asked for once in a process.
    is_there.then(|| unsafe { &mut *with_exposed_provenance_mut::<T>(place) })
}

fn head() -> *mut Head {
    with_exposed_provenance_mut(HEAP.start)
}

/// Which size a block of so many bytes has.
const fn class_of(bytes: usize) -> usize {
    if bytes <= 16 * SIXTEENTHS {
        return bytes.div_ceil(16).saturating_sub(1);
    }
    let top = (bytes - 1).ilog2() as usize;
    SIXTEENTHS + (top - 7) * 4 + ((bytes - 1) >> (top - 2) & 3)
}

/// Bytes of a size. Each is a multiple of every alignment that divides what was asked for.
const fn bytes_of(class: usize) -> usize {
    if class < SIXTEENTHS {
        return (class + 1) * 16;
    }
    let (top, quarter) = (7 + (class - SIXTEENTHS) / 4, (class - SIXTEENTHS) % 4);
    (5 + quarter) << (top - 2)
}

fn class_for(layout: Layout) -> usize {
    class_of(layout.size().next_multiple_of(layout.align()))
}

/// A block, and whether it is all zero.
///
/// # Safety
/// The heap is mapped, and this is the thread that uses it.
unsafe fn take(layout: Layout) -> (*mut u8, bool) {
    let class = class_for(layout);
    if class >= CLASSES || layout.align() > SLAB {
        return (null_mut(), false);
    }
    let bytes = bytes_of(class);
    // SAFETY: the head is the heap's own, and a free block has the next one's address in its first bytes.
    unsafe {
        let head = &mut *head();
        if head.free[class] != 0 {
            let place = with_exposed_provenance_mut::<usize>(head.free[class]);
            head.free[class] = place.read();
            place.write(0);
            return (place.cast(), bytes >= LARGE);
        }
        let [at, end] = head.fresh[class];
        if end - at < bytes {
            let (start, len) = (head.next, bytes.next_multiple_of(SLAB));
            if len > HEAP.end - start {
                return (null_mut(), false);
            }
            head.next = start + len;
            head.fresh[class] = [start, start + len];
        }
        let place = head.fresh[class][0];
        head.fresh[class][0] += bytes;
        (with_exposed_provenance_mut(place), true)
    }
}

/// Takes a block back.
///
/// # Safety
/// It came from [`take`] with this layout, and nobody uses it any more.
unsafe fn give(place: *mut u8, layout: Layout) {
    let class = class_for(layout);
    let bytes = bytes_of(class);
    // SAFETY: the block is nobody's now, and large enough for an address.
    unsafe {
        // Whole pages of this file: nothing else is in them.
        if bytes >= LARGE && rustix::mm::madvise(place.cast(), bytes, Advice::LinuxRemove).is_err() {
            place.write_bytes(0, bytes);
        }
        let head = &mut *head();
        place.cast::<usize>().write(head.free[class]);
        head.free[class] = place.expose_provenance();
    }
}

/// Rust's allocator in this program.
struct Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

// SAFETY: blocks of the heap come from `take` and go back to `give`, whoever frees them; all others are the system's.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: `within` is called on the thread that has mapped the heap.
        unsafe { if IS_WITHIN.get() { take(layout).0 } else { System.alloc(layout) } }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if !IS_WITHIN.get() {
            // SAFETY: handed on.
            return unsafe { System.alloc_zeroed(layout) };
        }
        // SAFETY: as for `alloc`; the block is as large as the layout says.
        unsafe {
            let (place, is_zero) = take(layout);
            if !is_zero && !place.is_null() {
                place.write_bytes(0, layout.size());
            }
            place
        }
    }

    #[inline]
    unsafe fn dealloc(&self, place: *mut u8, layout: Layout) {
        // SAFETY: whose it is, is told by where it is.
        unsafe {
            if HEAP.contains(&place.addr()) { give(place, layout) } else { System.dealloc(place, layout) }
        }
    }

    #[inline]
    unsafe fn realloc(&self, place: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if !HEAP.contains(&place.addr()) {
            // SAFETY: handed on.
            return unsafe { System.realloc(place, layout, size) };
        }
        // SAFETY: whoever calls says that the new size is a size for this alignment; both blocks have the bytes that are
        // copied.
        unsafe {
            let new = Layout::from_size_align_unchecked(size, layout.align());
            if class_for(new) == class_for(layout) {
                return place;
            }
            let (to, _) = take(new);
            if !to.is_null() {
                to.copy_from_nonoverlapping(place, size.min(layout.size()));
                give(place, layout);
            }
            to
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_has_room_for_what_was_asked_and_not_much_more() {
        let mut before = 0;
        for class in 0..CLASSES {
            let bytes = bytes_of(class);
            assert!(bytes > before);
            assert_eq!((class_of(before + 1), class_of(bytes)), (class, class));
            before = bytes;
        }
        assert_eq!(before, HEAP.len());
        for align in [1usize, 16, 32, 64, 4096] {
            for size in (1..100_000usize).map(|size| size.next_multiple_of(align)) {
                assert!(bytes_of(class_of(size)).is_multiple_of(align), "{size} {align}");
            }
        }
    }

    #[test]
    fn blocks_overlap_nobody_and_are_zero_when_they_should_be() {
        let file = file::new().expect("memory");
        map(&file).expect("nothing is there");
        let mut state = 7u64;
        let mut draw = |below: u64| {
            state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            (state >> 33) % below
        };
        let mut blocks: Vec<(Vec<u8>, u8)> = Vec::new();
        for round in 0..5_000u32 {
            let size = 1 << if round % 100 == 0 { 21 } else { draw(18) } | draw(64);
            let mark = round as u8;
            let block = within(|| {
                let mut block = vec![0u8; size as usize];
                assert!(block.iter().all(|&byte| byte == 0));
                block.fill(mark);
                block.resize(block.len() + draw(100) as usize, mark);
                block
            });
            assert!(HEAP.contains(&block.as_ptr().addr()));
            blocks.push((block, mark));
            if blocks.len() > 50 {
                let (block, mark) = blocks.swap_remove(draw(50) as usize);
                assert!(block.iter().all(|&byte| byte == mark));
            }
        }
    }
}

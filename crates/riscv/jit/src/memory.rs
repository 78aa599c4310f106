//! Memory that holds translated code: one file mapped twice, once to write and once to execute, so that no address
//! is ever both (W^X).
//!
//! Code executes from large pages where the host has them: a guest that boots runs through megabytes of it, and each
//! small page would have to be looked up.

use rustix::fs::{MemfdFlags, ftruncate, memfd_create};
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, mmap_anonymous, munmap};
use std::ffi::{c_int, c_void};
use std::io;

/// A large page of x86-64.
const LARGE_PAGE_BYTES: usize = 2 << 20;
/// Advice to `madvise`: make large pages of what is there, at once, whatever the system's settings for files like this
/// (`linux/mman.h`; Linux 6.1).
const MADV_COLLAPSE: c_int = 25;

unsafe extern "C" {
    /// The C library's; `rustix` has no name for the advice that is needed here.
    #[link_name = "madvise"]
    fn advise(address: *mut c_void, len: usize, advice: c_int) -> c_int;
}

/// The memory. Offsets in it are what `pollux-codegen` speaks of.
#[derive(Debug)]
pub(crate) struct CodeMemory {
    /// Where it is written, and where it executes.
    writable: usize,
    executable: usize,
    len: usize,
    /// The addresses that the executable mapping lies in, so that it begins with a large page.
    room: usize,
    /// Whether the host was asked for a large page, for each.
    is_asked: Vec<bool>,
}

impl CodeMemory {
    /// `len` bytes of it; the host provides pages on first use.
    pub(crate) fn new(len: usize) -> io::Result<Self> {
        let file = memfd_create("pollux-code", MemfdFlags::CLOEXEC)?;
        ftruncate(&file, len as u64)?;
        let none = std::ptr::null_mut();
        // SAFETY: a fresh mapping at an address of the kernel's choice overlaps nothing.
        let writable =
            unsafe { mmap(none, len, ProtFlags::READ | ProtFlags::WRITE, MapFlags::SHARED, &file, 0)? };
        // From here on, what is mapped is unmapped when it is dropped.
        let is_asked = vec![false; len.div_ceil(LARGE_PAGE_BYTES)];
        let mut memory = Self { writable: writable as usize, executable: 0, len, room: 0, is_asked };
        let reserved = len + LARGE_PAGE_BYTES;
        // SAFETY: as above.
        let room = unsafe { mmap_anonymous(none, reserved, ProtFlags::empty(), MapFlags::PRIVATE)? };
        memory.room = room as usize;
        memory.executable = memory.room.next_multiple_of(LARGE_PAGE_BYTES);
        let flags = MapFlags::SHARED | MapFlags::FIXED;
        // SAFETY: it replaces a part of what was reserved above, of which nobody has the address yet.
        unsafe {
            mmap(memory.executable as *mut _, len, ProtFlags::READ | ProtFlags::EXEC, flags, &file, 0)?
        };
        // A copy of this process would share it, and could write the code that runs here.
        // SAFETY: advice changes nothing of the mapping in this process.
        unsafe { madvise(writable, len, Advice::LinuxDontFork)? };
        Ok(memory)
    }

    /// Its size.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Writes code at an offset. Nothing of what is written over may be executing but a jump's displacement.
    pub(crate) fn write(&mut self, offset: u32, bytes: &[u8]) {
        let end = offset as usize + bytes.len();
        assert!(end <= self.len, "code memory ends at {} and not at {end}", self.len);
        // SAFETY: the range lies in the writable mapping, which is this value's alone, and no Rust reference to it
        // exists anywhere.
        unsafe {
            std::ptr::copy_nonoverlapping(
                bytes.as_ptr(),
                (self.writable + offset as usize) as *mut u8,
                bytes.len(),
            );
        }
        for page in offset as usize / LARGE_PAGE_BYTES..end.div_ceil(LARGE_PAGE_BYTES) {
            if !std::mem::replace(&mut self.is_asked[page], true) {
                self.ask_for_large_page(page);
            }
        }
    }

    /// Has the host put a large page under code that is about to grow there. Where it cannot, small ones serve.
    fn ask_for_large_page(&self, page: usize) {
        let first = page * LARGE_PAGE_BYTES;
        if first + LARGE_PAGE_BYTES <= self.len {
            // SAFETY: it changes neither content nor protection of a range of the executable mapping.
            unsafe { advise((self.executable + first) as *mut c_void, LARGE_PAGE_BYTES, MADV_COLLAPSE) };
        }
    }

    /// The address at which the code at an offset executes.
    pub(crate) fn address(&self, offset: u32) -> u64 {
        (self.executable + offset as usize) as u64
    }
}

/// Asks the host for large pages for a guest's RAM. Whether it gives any does not show.
pub(crate) fn prefer_large_pages(ram: *mut u8, len: usize) {
    let first = ram as usize;
    let (first, end) = (first.next_multiple_of(LARGE_PAGE_BYTES), first + len);
    if let Some(len) = end.checked_sub(first) {
        // SAFETY: advice changes neither content nor protection of the range, which lies within the guest's RAM.
        let _ = unsafe { madvise(first as *mut _, len & !(LARGE_PAGE_BYTES - 1), Advice::LinuxHugepage) };
    }
}

impl Drop for CodeMemory {
    fn drop(&mut self) {
        for (address, len) in [(self.writable, self.len), (self.room, self.len + LARGE_PAGE_BYTES)] {
            if address == 0 {
                // `new` came no further.
                continue;
            }
            // SAFETY: mapped by `new` with this length and not unmapped since; translated code runs only while its
            // engine, which owns this value, is borrowed.
            let unmapped = unsafe { munmap(address as *mut _, len) };
            debug_assert!(unmapped.is_ok(), "a mapping of our own can be unmapped");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_across_large_pages_is_what_executes() {
        let mut memory = CodeMemory::new(2 * LARGE_PAGE_BYTES + 4096).expect("memory");
        assert!(memory.address(0).is_multiple_of(LARGE_PAGE_BYTES as u64));
        // The last one is no whole page, and stays a small one.
        for place in [LARGE_PAGE_BYTES as u32 - 2, 2 * LARGE_PAGE_BYTES as u32 - 1] {
            memory.write(place, &[1, 2, 3, 4]);
            // SAFETY: four bytes that were just written, mapped to be read.
            let there = unsafe { *(memory.address(place) as *const [u8; 4]) };
            assert_eq!(there, [1, 2, 3, 4]);
        }
        assert_eq!(memory.is_asked, [true; 3]);
    }
}

//! Memory for translated code: one memfd mapped twice, once writable and once executable, so that no address
//! is both (W^X).
//!
//! The executable mapping uses large pages where possible, because a booting guest runs megabytes of code and
//! would cause many TLB misses.

use rustix::fs::{MemfdFlags, ftruncate, memfd_create};
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, mmap_anonymous, munmap};
use std::ffi::{c_int, c_void};
use std::io;

/// Size of an x86-64 large page.
const LARGE_PAGE_BYTES: usize = 2 << 20;
/// `madvise` advice that collapses a range into large pages immediately, regardless of the system's shmem
/// settings (`linux/mman.h`; Linux 6.1).
const MADV_COLLAPSE: c_int = 25;

unsafe extern "C" {
    /// The C library's `madvise`, because `rustix` lacks `MADV_COLLAPSE`.
    #[link_name = "madvise"]
    fn libc_madvise(address: *mut c_void, len: usize, advice: c_int) -> c_int;
}

/// The code memory. `pollux-codegen` refers to code by its offset in it.
#[derive(Debug)]
pub(crate) struct CodeMemory {
    /// Addresses of the writable and the executable mapping.
    writable: usize,
    executable: usize,
    len: usize,
    /// Start of the reserved range in which the executable mapping is aligned to a large page.
    reservation: usize,
    /// For each large page, whether it has been requested.
    large_page_requested: Vec<bool>,
}

impl CodeMemory {
    /// Maps `len` bytes of code memory. The host allocates pages on first use.
    pub(crate) fn new(len: usize) -> io::Result<Self> {
        let file = memfd_create("pollux-code", MemfdFlags::CLOEXEC)?;
        ftruncate(&file, len as u64)?;
        let any_address = std::ptr::null_mut();
        // SAFETY: a fresh mapping at an address of the kernel's choice overlaps nothing.
        let writable =
            unsafe { mmap(any_address, len, ProtFlags::READ | ProtFlags::WRITE, MapFlags::SHARED, &file, 0)? };
        // From here on, `Drop` unmaps the memory on failure.
        let large_page_requested = vec![false; len.div_ceil(LARGE_PAGE_BYTES)];
        let mut memory = Self { writable: writable as usize, executable: 0, len, reservation: 0, large_page_requested };
        let reservation_len = len + LARGE_PAGE_BYTES;
        // SAFETY: a fresh mapping at an address of the kernel's choice overlaps nothing.
        let reservation =
            unsafe { mmap_anonymous(any_address, reservation_len, ProtFlags::empty(), MapFlags::PRIVATE)? };
        memory.reservation = reservation as usize;
        memory.executable = memory.reservation.next_multiple_of(LARGE_PAGE_BYTES);
        let flags = MapFlags::SHARED | MapFlags::FIXED;
        // SAFETY: this replaces part of the range reserved above, which nothing references yet.
        unsafe { mmap(memory.executable as *mut _, len, ProtFlags::READ | ProtFlags::EXEC, flags, &file, 0)? };
        // A forked child would share this mapping and could modify the code that runs here.
        // SAFETY: the advice does not change the mapping in this process.
        unsafe { madvise(writable, len, Advice::LinuxDontFork)? };
        Ok(memory)
    }

    /// Returns the size in bytes.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Writes code at `offset`. The only live code that may be overwritten is a jump displacement.
    pub(crate) fn write(&mut self, offset: u32, bytes: &[u8]) {
        let end = offset as usize + bytes.len();
        assert!(end <= self.len, "code memory has {} bytes, but the write ends at {end}", self.len);
        // SAFETY: the range is within the writable mapping, which this value owns exclusively, and no Rust
        // reference to it exists.
        unsafe {
            std::ptr::copy_nonoverlapping(bytes.as_ptr(), (self.writable + offset as usize) as *mut u8, bytes.len());
        }
        for page in offset as usize / LARGE_PAGE_BYTES..end.div_ceil(LARGE_PAGE_BYTES) {
            if !std::mem::replace(&mut self.large_page_requested[page], true) {
                self.request_large_page(page);
            }
        }
    }

    /// Asks the kernel to back a range of code with a large page. On failure, small pages remain in use.
    fn request_large_page(&self, page: usize) {
        let first = page * LARGE_PAGE_BYTES;
        if first + LARGE_PAGE_BYTES <= self.len {
            // SAFETY: the range lies within the executable mapping, and the advice changes neither its content nor its
            // protection.
            unsafe { libc_madvise((self.executable + first) as *mut c_void, LARGE_PAGE_BYTES, MADV_COLLAPSE) };
        }
    }

    /// Returns the executable address of the code at `offset`.
    pub(crate) fn address(&self, offset: u32) -> u64 {
        (self.executable + offset as usize) as u64
    }
}

/// Requests large pages for guest RAM. The outcome is not visible to the guest.
pub(crate) fn prefer_large_pages(ram: *mut u8, len: usize) {
    let first = ram as usize;
    let end = first + len;
    let first = first.next_multiple_of(LARGE_PAGE_BYTES);
    if let Some(len) = end.checked_sub(first) {
        // SAFETY: advice changes neither content nor protection of the range, which lies within the guest's RAM.
        let _ = unsafe { madvise(first as *mut _, len & !(LARGE_PAGE_BYTES - 1), Advice::LinuxHugepage) };
    }
}

impl Drop for CodeMemory {
    fn drop(&mut self) {
        for (address, len) in [(self.writable, self.len), (self.reservation, self.len + LARGE_PAGE_BYTES)] {
            if address == 0 {
                // `new` failed before it created this mapping.
                continue;
            }
            // SAFETY: mapped by `new` with this length and not unmapped since; translated code runs only while its
            // engine, which owns this value, is borrowed.
            let result = unsafe { munmap(address as *mut _, len) };
            debug_assert!(result.is_ok(), "unmap the code memory");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_across_large_pages_reach_executable_mapping() {
        let mut memory = CodeMemory::new(2 * LARGE_PAGE_BYTES + 4096).expect("map the code memory");
        assert!(memory.address(0).is_multiple_of(LARGE_PAGE_BYTES as u64));
        // The last range is smaller than a large page and keeps small pages.
        for offset in [LARGE_PAGE_BYTES as u32 - 2, 2 * LARGE_PAGE_BYTES as u32 - 1] {
            memory.write(offset, &[1, 2, 3, 4]);
            // SAFETY: these four bytes were just written and are mapped readable.
            let actual = unsafe { *(memory.address(offset) as *const [u8; 4]) };
            assert_eq!(actual, [1, 2, 3, 4]);
        }
        assert_eq!(memory.large_page_requested, [true; 3]);
    }
}

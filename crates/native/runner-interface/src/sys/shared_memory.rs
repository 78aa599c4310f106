//! A mapping of a file that other processes change at any time.
//!
//! The host process uses the mapping only through atomics and copies, so its content never has to be valid.

use rustix::mm::{MapFlags, ProtFlags};
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicU32, AtomicU64};

/// A shared, writable mapping.
#[derive(Debug)]
pub struct SharedMemory {
    addr: usize,
    len: usize,
}

impl SharedMemory {
    /// Maps `len` bytes at `offset`. The file must be sealed against shrinking, or an access can raise `SIGBUS`.
    pub fn map(file: &File, offset: u64, len: usize) -> io::Result<Self> {
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        let flags = MapFlags::SHARED | MapFlags::NORESERVE;
        // SAFETY: the kernel chooses an unused range.
        let addr = unsafe { rustix::mm::mmap(std::ptr::null_mut(), len, protection, flags, file, offset)? };
        Ok(Self { addr: addr.expose_provenance(), len })
    }

    #[inline]
    fn pointer(&self, offset: usize, len: usize) -> *mut u8 {
        assert!(offset <= self.len && len <= self.len - offset, "{offset:#x}+{len:#x} is outside the mapping");
        std::ptr::with_exposed_provenance_mut(self.addr + offset)
    }

    /// Returns the 32-bit word with this index.
    #[inline]
    pub fn word(&self, index: usize) -> &AtomicU32 {
        // SAFETY: the word is aligned, and is mapped for as long as `self` lives.
        unsafe { AtomicU32::from_ptr(self.pointer(index * size_of::<u32>(), size_of::<u32>()).cast()) }
    }

    /// Returns the 64-bit word with this index. It must not overlap a 32-bit word that is in use.
    #[inline]
    pub fn wide_word(&self, index: usize) -> &AtomicU64 {
        // SAFETY: as for `word`.
        unsafe { AtomicU64::from_ptr(self.pointer(index * size_of::<u64>(), size_of::<u64>()).cast()) }
    }

    /// Replaces the content of `to` with a copy of `len` bytes.
    #[inline]
    pub fn read(&self, offset: usize, len: usize, to: &mut Vec<u8>) {
        let from = self.pointer(offset, len);
        to.clear();
        to.reserve(len);
        // SAFETY: both ranges have `len` bytes and do not overlap. Any bytes are valid, also during a change.
        unsafe {
            from.copy_to_nonoverlapping(to.as_mut_ptr(), len);
            to.set_len(len);
        }
    }

    /// Fills `to` with a copy of the bytes at `offset`.
    #[inline]
    pub fn read_exact(&self, offset: usize, to: &mut [u8]) {
        // SAFETY: as for `read`.
        unsafe { self.pointer(offset, to.len()).copy_to_nonoverlapping(to.as_mut_ptr(), to.len()) };
    }

    /// Returns whether `bytes` are at `offset`. During a change, the result is arbitrary.
    #[inline]
    pub fn equals(&self, offset: usize, bytes: &[u8]) -> bool {
        // SAFETY: both ranges are readable, and the function accesses nothing else, whatever they contain.
        unsafe { libc::memcmp(self.pointer(offset, bytes.len()).cast(), bytes.as_ptr().cast(), bytes.len()) == 0 }
    }

    /// Passes `len` bytes to `read`. This is for a worker, which trusts the host process not to change them meanwhile.
    pub fn with_bytes(&self, offset: usize, len: usize, read: impl FnOnce(&[u8])) {
        // SAFETY: the range is mapped, and the host process waits for the response. A guest that writes there from
        // another worker could as well write to the worker's heap.
        read(unsafe { std::slice::from_raw_parts(self.pointer(offset, len), len) });
    }

    #[inline]
    pub fn write(&self, offset: usize, from: &[u8]) {
        // SAFETY: the range is mapped, and no reference points into it except to atomics.
        unsafe { self.pointer(offset, from.len()).copy_from_nonoverlapping(from.as_ptr(), from.len()) };
    }
}

impl Drop for SharedMemory {
    fn drop(&mut self) {
        // SAFETY: all references into the mapping borrow from `self`.
        let _ = unsafe { rustix::mm::munmap(self.pointer(0, self.len).cast(), self.len) };
    }
}

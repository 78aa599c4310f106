//! Allocation of guest memory, either from the heap or from a host mapping that another process can share.
//!
//! Invariant: the owner of a [`Memory`] has exclusive access within this process. The host must ensure that
//! other processes do not write to it.

use alloc::boxed::Box;
use alloc::vec;
use core::ops::{Deref, DerefMut};

/// Guest memory.
#[derive(Debug)]
pub enum Memory {
    /// Heap memory, private to this process.
    Owned(Box<[u8]>),
    /// Memory provided by the host.
    Borrowed(&'static mut [u8]),
}

impl Deref for Memory {
    type Target = [u8];

    // Both variants store the slice at the same offset, so the match compiles to no branch.
    #[inline(always)]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Owned(bytes) => bytes,
            Self::Borrowed(bytes) => bytes,
        }
    }
}

impl DerefMut for Memory {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut [u8] {
        match self {
            Self::Owned(bytes) => bytes,
            Self::Borrowed(bytes) => bytes,
        }
    }
}

/// Allocates guest memory when a machine is built, and again at each in-place reboot.
pub trait MemorySource {
    /// Allocates `bytes` zeroed bytes. Returns `None` if the host has too little memory.
    fn allocate(&mut self, bytes: usize) -> Option<Memory>;

    /// Returns whether unused memory from this source is paged out to disk. If so, a machine should also
    /// store rarely used data in it.
    fn is_disk_backed(&self) -> bool {
        false
    }

    /// Releases memory that the machine no longer needs.
    fn release(&mut self, _memory: Memory) {}
}

/// Allocates from the heap of this process.
#[derive(Clone, Copy, Debug, Default)]
pub struct HeapMemory;

impl MemorySource for HeapMemory {
    fn allocate(&mut self, bytes: usize) -> Option<Memory> {
        // A failed allocation aborts the process, so probe with a fallible one first.
        let mut probe = alloc::vec::Vec::<u8>::new();
        let can_allocate = probe.try_reserve_exact(bytes).is_ok();
        // The optimiser may remove an unused allocation, which would make the probe always succeed.
        core::hint::black_box(&probe);
        drop(probe);
        can_allocate.then(|| Memory::Owned(vec![0; bytes].into_boxed_slice()))
    }
}

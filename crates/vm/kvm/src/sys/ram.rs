//! Guest RAM, which vCPUs, devices and the replication loop access concurrently.
//!
//! Invariants: no Rust reference to its bytes is used. Every write by the host marks its pages as dirty, because KVM
//! logs only the writes of vCPUs. The mark follows the write, so a reader that clears the mark first misses nothing.

use crate::config::{PAGE, address_of, ram_regions};
use kvm_bindings::{KVM_MEM_LOG_DIRTY_PAGES, kvm_userspace_memory_region};
use kvm_ioctls::VmFd;
use pollux_machine::{Memory, MemorySource};
use pollux_types::GuestAddr;
use pollux_virtio::{BadAddress, GuestMemory};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering, fence};
use vm_memory::{Bytes, VolatileSlice};

/// The bytes of RAM. A *page number* is an offset in them, divided by the page size.
pub(crate) struct Ram {
    backing: Option<Memory>,
    /// The first page-aligned host address in `backing`.
    base: usize,
    len: usize,
    dirty: Vec<AtomicU64>,
}

impl Ram {
    fn bytes(&self) -> VolatileSlice<'_> {
        // SAFETY: `backing` contains the range while `self` is borrowed, and is accessed in no other way.
        unsafe { VolatileSlice::new(self.base as *mut u8, self.len) }
    }

    pub(crate) fn pages(&self) -> usize {
        self.len / PAGE
    }

    pub(crate) fn host_address(&self, page: u32) -> usize {
        self.base + page as usize * PAGE
    }

    /// Returns the offset of a range of guest physical addresses.
    pub(crate) fn offset(&self, GuestAddr(addr): GuestAddr, len: u64) -> Result<usize, BadAddress> {
        let in_region = |(start, region_len)| {
            let offset = addr.checked_sub(address_of(start))?;
            (offset.checked_add(len)? <= region_len).then(|| (start + offset) as usize)
        };
        ram_regions(self.len as u64).find_map(in_region).ok_or(BadAddress { addr, len })
    }

    /// Panics if the range is outside RAM.
    pub(crate) fn read_at(&self, offset: usize, to: &mut [u8]) {
        if to.len() == 2
            && let Ok(value) = self.bytes().load::<u16>(offset, Ordering::Relaxed)
        {
            return to.copy_from_slice(&value.to_le_bytes());
        }
        self.bytes().read_slice(to, offset).expect("the caller has checked the range");
    }

    /// Panics if the page is outside RAM.
    pub(crate) fn read_page(&self, page: u32, to: &mut [u8; PAGE]) {
        self.read_at(page as usize * PAGE, to);
    }

    /// Panics if the range is outside RAM.
    pub(crate) fn write_at(&self, offset: usize, from: &[u8]) {
        let store = |bytes| self.bytes().store(u16::from_le_bytes(bytes), offset, Ordering::Relaxed).is_ok();
        if !from.try_into().is_ok_and(store) {
            self.bytes().write_slice(from, offset).expect("the caller has checked the range");
        }
        for page in offset / PAGE..(offset + from.len()).div_ceil(PAGE) {
            self.dirty[page / 64].fetch_or(1 << (page % 64), Ordering::Release);
        }
    }

    /// Clears the dirty bitmap, and returns the index and the value of its non-zero words.
    pub(crate) fn take_dirty(&self) -> impl Iterator<Item = (usize, u64)> {
        let words = self.dirty.iter().enumerate().filter(|(_, word)| word.load(Ordering::Relaxed) != 0);
        words.map(|(index, word)| (index, word.swap(0, Ordering::Acquire)))
    }
}

impl GuestMemory for &Ram {
    fn contains(&self, addr: GuestAddr, len: u64) -> bool {
        self.offset(addr, len).is_ok()
    }

    fn read(&self, addr: GuestAddr, to: &mut [u8]) -> Result<(), BadAddress> {
        self.offset(addr, to.len() as u64).map(|offset| self.read_at(offset, to))
    }

    fn write(&mut self, addr: GuestAddr, from: &[u8]) -> Result<(), BadAddress> {
        self.offset(addr, from.len() as u64).map(|offset| self.write_at(offset, from))
    }

    fn fence(&self) {
        fence(Ordering::SeqCst);
    }
}

/// Returns RAM to its source. It must be dropped after the other references to the RAM.
pub(crate) struct OwnedRam {
    ram: Arc<Ram>,
    source: Box<dyn MemorySource>,
}

impl OwnedRam {
    /// Allocates `len` zeroed bytes, a multiple of 64 pages.
    pub(crate) fn allocate(len: usize, mut source: Box<dyn MemorySource>) -> Option<Self> {
        let backing = source.allocate(len + PAGE).filter(|backing| backing.len() >= len + PAGE)?;
        let dirty = (0..len / PAGE / 64).map(|_| AtomicU64::new(0)).collect();
        let mut ram = Arc::new(Ram { backing: Some(backing), base: 0, len, dirty });
        let placed = Arc::get_mut(&mut ram)?;
        placed.base = (placed.backing.as_mut()?.as_mut_ptr() as usize).next_multiple_of(PAGE);
        Some(Self { ram, source })
    }

    /// Returns whether a child process gets a copy of the RAM, and does not share it.
    pub(crate) fn is_private(&self) -> bool {
        matches!(self.ram.backing, Some(Memory::Owned(_)))
    }
}

impl Deref for OwnedRam {
    type Target = Arc<Ram>;

    fn deref(&self) -> &Arc<Ram> {
        &self.ram
    }
}

impl Drop for OwnedRam {
    fn drop(&mut self) {
        if let Some(backing) = Arc::get_mut(&mut self.ram).and_then(|ram| ram.backing.take()) {
            self.source.release(backing);
        }
    }
}

/// A VM with one memory slot for each region of RAM.
pub(crate) struct MappedVm {
    pub(crate) fd: VmFd,
    ram: Arc<Ram>,
}

impl MappedVm {
    pub(crate) fn new(fd: VmFd, ram: Arc<Ram>) -> Result<Self, kvm_ioctls::Error> {
        for (slot, (offset, memory_size)) in (0..).zip(ram_regions(ram.len as u64)) {
            let region = kvm_userspace_memory_region {
                slot,
                flags: KVM_MEM_LOG_DIRTY_PAGES,
                guest_phys_addr: address_of(offset),
                memory_size,
                userspace_addr: ram.base as u64 + offset,
            };
            // SAFETY: the regions are disjoint parts of `ram`. The result keeps `ram` allocated, and every thread that
            // uses a vCPU holds a reference to the result.
            unsafe { fd.set_user_memory_region(region) }?;
        }
        Ok(Self { fd, ram })
    }

    /// Moves KVM's dirty log to the RAM's bitmap.
    pub(crate) fn sync_dirty_log(&self) -> Result<(), kvm_ioctls::Error> {
        for (slot, (offset, len)) in (0..).zip(ram_regions(self.ram.len as u64)) {
            let log = self.fd.get_dirty_log(slot, len as usize)?;
            for (word, bits) in self.ram.dirty[offset as usize / PAGE / 64..].iter().zip(log) {
                if bits != 0 {
                    word.fetch_or(bits, Ordering::Release);
                }
            }
        }
        Ok(())
    }
}

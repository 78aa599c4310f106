//! Guest RAM, with one byte of flags per page for cache invalidation.
//!
//! Caches (translations, decoded instructions, page hashes, checkpoints) must not be visible to the guest.
//! Each cache flags the pages it depends on. Every store checks the flags, and only stores to flagged pages
//! take a slow path.
//!
//! RAM changes only through [`Ram::write`] and the related methods in this module. They record what a store
//! invalidated, and the hart drops it before its next instruction.
//!
//! The caches are in `mmu`, `hart::code` and `digest`. Memory-mapped devices are in `board`.

mod cow;
mod debug;
mod dirty;
mod dma;
mod tables;

use alloc::vec;
use alloc::vec::Vec;
use cow::CowState;
pub use debug::{DebugTriggers, TriggerHit};
use dirty::DirtyTracker;
use pollux_machine::Memory;
use pollux_types::{GuestAddr, PAGE_BYTES};
pub use pollux_virtio::BadAddress;
pub(crate) use tables::{StaleTranslation, TableRole};

/// Guest physical address of the first byte of RAM, as on QEMU's `virt` board.
pub const RAM_BASE: u64 = 0x8000_0000;

/// Page size in bytes, as a `usize`.
pub(crate) const PAGE: usize = PAGE_BYTES as usize;

/// Bytes that devices may copy in one run before control returns to the host. Takes about 10 ms.
const MAX_DEVICE_WORK: u64 = 16 << 20;

/// Page flag bits.
pub(crate) mod flag {
    /// Instructions decoded from this page are cached.
    pub(crate) const CODE: u8 = 1;
    /// Cached translations were read from page table entries in this page.
    pub(crate) const PAGE_TABLE: u8 = 2;
    /// The page's hash in the digest is up to date.
    pub(crate) const DIGEST_CLEAN: u8 = 4;
    /// Not written since the last checkpoint.
    pub(crate) const CHECKPOINT_CLEAN: u8 = 8;
    /// Part of a copy-on-write snapshot: copy the page before the first write.
    pub(crate) const SNAPSHOT_COW: u8 = 16;
    /// A root page table whose upper half may share TLB entries with other address spaces (`mmu`).
    pub(crate) const SHARED_ROOT: u8 = 32;
    /// Contains a debugger watchpoint.
    pub(crate) const WATCHED: u8 = 64;
    /// Part of a checkpoint that has not been read yet: copy the page before the first write.
    pub(crate) const CHECKPOINT_COW: u8 = 128;
}

/// A written range of a code page, as byte offsets in the page.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StaleCode {
    pub(crate) page: u32,
    pub(crate) first: u16,
    pub(crate) last: u16,
}

/// The machine's RAM.
pub struct Ram {
    bytes: Memory,
    flags: Vec<u8>,
    /// Incremented whenever a page is flagged as a page table or as code.
    flag_count: u64,
    /// Pages with `PAGE_TABLE` set.
    table_pages: Vec<u32>,
    /// The role of each page that has `PAGE_TABLE` set.
    table_roles: Vec<TableRole>,
    /// Writes to page tables since their flags were last cleared.
    table_writes: u32,
    /// A bit for each page that was ever written; all others are zero.
    written: Vec<u64>,
    /// Pages written since the digest last hashed them.
    digest_dirty: Vec<u32>,
    /// Dirty tracking for checkpoints.
    dirty_tracker: DirtyTracker,
    /// State of the copy-on-write snapshot.
    cow_snapshot: CowState,
    /// Not machine state: breakpoints and watchpoints.
    debug: debug::DebugState,
    stale_code: Vec<StaleCode>,
    /// Individual stale translations. If the flag below is set, all translations are stale.
    stale_translation_list: Vec<StaleTranslation>,
    stale_translations: bool,
    /// Set if any code or translation is stale, so that the store path checks only one field.
    stale: bool,
    /// Bytes that devices have copied in the current run.
    device_work: u64,
}

impl Ram {
    /// Creates zero-filled RAM of `bytes` bytes, rounded down to whole pages. The host maps pages on first
    /// use.
    #[must_use]
    pub fn new(bytes: u64) -> Self {
        let pages = usize::try_from(bytes / PAGE_BYTES).unwrap_or(0);
        Self::from_memory(Memory::Owned(vec![0; pages * PAGE].into_boxed_slice()))
    }

    /// Creates RAM backed by `memory`, which must be zero-filled and a multiple of the page size.
    pub(crate) fn from_memory(memory: Memory) -> Self {
        let pages = memory.len() / PAGE;
        Self {
            bytes: memory,
            flags: vec![flag::DIGEST_CLEAN; pages],
            flag_count: 0,
            table_pages: Vec::new(),
            table_roles: vec![TableRole::Other; pages],
            table_writes: 0,
            written: vec![0; pages.div_ceil(64)],
            digest_dirty: Vec::new(),
            dirty_tracker: DirtyTracker::default(),
            cow_snapshot: CowState::default(),
            debug: debug::DebugState::default(),
            stale_code: Vec::new(),
            stale_translation_list: Vec::new(),
            stale_translations: false,
            stale: false,
            device_work: 0,
        }
    }

    /// Counts bytes that a device copied towards the limit for this run; see [`Self::is_work_budget_spent`].
    pub(crate) fn charge_device_work(&mut self, bytes: u64) {
        self.device_work = self.device_work.saturating_add(bytes);
    }

    /// Resets the device work counter, which is not machine state.
    pub(crate) fn begin_run(&mut self) {
        self.device_work = 0;
    }

    /// Returns whether the machine should return to the host. Without this limit, a few guest instructions could make
    /// devices copy for seconds.
    pub(crate) fn is_work_budget_spent(&self) -> bool {
        self.device_work >= MAX_DEVICE_WORK
    }

    /// Replaces the contents with `next` on reboot. Returns the old memory, unless a copy-on-write snapshot
    /// still needs it.
    pub(crate) fn replace(&mut self, next: Self) -> Option<Memory> {
        let flagged = self.flag_count + next.flag_count + 1;
        let old = core::mem::replace(self, next);
        self.flag_count = flagged;
        self.cow_snapshot = old.cow_snapshot;
        self.debug = old.debug;
        self.flag_watched_pages();
        self.check_watched_reboot(&old.bytes);
        self.dirty_tracker = old.dirty_tracker;
        self.track_reboot(&old.bytes, &old.written);
        self.cow_snapshot.retain_on_reboot(old.bytes, old.written)
    }

    /// Size in bytes.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.bytes.len() as u64
    }

    /// Whether there is no RAM at all.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Number of pages.
    #[must_use]
    pub fn pages(&self) -> usize {
        self.flags.len()
    }

    /// Returns the RAM offset of `addr`, if all `len` bytes are in RAM.
    #[inline(always)]
    pub(crate) fn offset(&self, addr: u64, len: u64) -> Option<usize> {
        let offset = addr.wrapping_sub(RAM_BASE);
        let size = self.bytes.len() as u64;
        (len <= size && offset <= size - len).then_some(offset as usize)
    }

    fn checked_offset(&self, addr: GuestAddr, len: usize) -> Result<usize, BadAddress> {
        self.offset(addr.0, len as u64).ok_or(BadAddress { addr: addr.0, len: len as u64 })
    }

    /// The `len` bytes at `addr`, if they are RAM.
    #[must_use]
    pub fn slice(&self, addr: GuestAddr, len: u64) -> Option<&[u8]> {
        let at = self.offset(addr.0, len)?;
        self.bytes.get(at..at + len as usize)
    }

    /// Copies RAM at `addr` out into `to`.
    ///
    /// Fails with [`BadAddress`] unless the whole range is RAM.
    pub fn read(&self, addr: GuestAddr, to: &mut [u8]) -> Result<(), BadAddress> {
        let at = self.checked_offset(addr, to.len())?;
        to.copy_from_slice(&self.bytes[at..at + to.len()]);
        Ok(())
    }

    /// Copies `from` into RAM at `addr`, and records the resulting cache invalidations.
    ///
    /// Fails with [`BadAddress`], and writes nothing, unless the whole range is RAM.
    pub fn write(&mut self, addr: GuestAddr, from: &[u8]) -> Result<(), BadAddress> {
        let start = self.checked_offset(addr, from.len())?;
        let mut at = start;
        let mut rest = from;
        while !rest.is_empty() {
            let len = rest.len().min(PAGE - at % PAGE);
            let (chunk, remainder) = rest.split_at(len);
            if self.flags[at / PAGE] != 0 {
                self.before_write(at, chunk, true);
            }
            self.bytes[at..at + len].copy_from_slice(chunk);
            at += len;
            rest = remainder;
        }
        Ok(())
    }

    /// Reads a little-endian halfword.
    ///
    /// Fails with [`BadAddress`] unless the whole range is RAM.
    pub fn read_u16(&self, addr: GuestAddr) -> Result<u16, BadAddress> {
        self.checked_offset(addr, 2).map(|at| u16::from_le_bytes(self.load(at)))
    }

    /// Reads a little-endian word.
    ///
    /// Fails with [`BadAddress`] unless the whole range is RAM.
    pub fn read_u32(&self, addr: GuestAddr) -> Result<u32, BadAddress> {
        self.checked_offset(addr, 4).map(|at| u32::from_le_bytes(self.load(at)))
    }

    /// Reads a little-endian doubleword.
    ///
    /// Fails with [`BadAddress`] unless the whole range is RAM.
    pub fn read_u64(&self, addr: GuestAddr) -> Result<u64, BadAddress> {
        self.checked_offset(addr, 8).map(|at| u64::from_le_bytes(self.load(at)))
    }

    /// Writes a little-endian halfword.
    ///
    /// Fails with [`BadAddress`], and writes nothing, unless the whole range is RAM.
    pub fn write_u16(&mut self, addr: GuestAddr, value: u16) -> Result<(), BadAddress> {
        self.write(addr, &value.to_le_bytes())
    }

    /// Writes a little-endian word.
    ///
    /// Fails with [`BadAddress`], and writes nothing, unless the whole range is RAM.
    pub fn write_u32(&mut self, addr: GuestAddr, value: u32) -> Result<(), BadAddress> {
        self.write(addr, &value.to_le_bytes())
    }

    /// Writes a little-endian doubleword.
    ///
    /// Fails with [`BadAddress`], and writes nothing, unless the whole range is RAM.
    pub fn write_u64(&mut self, addr: GuestAddr, value: u64) -> Result<(), BadAddress> {
        self.write(addr, &value.to_le_bytes())
    }

    /// Loads `N` bytes at an offset that is known to be in RAM. Returns zeros if it is not.
    #[inline(always)]
    pub(crate) fn load<const N: usize>(&self, at: usize) -> [u8; N] {
        match self.bytes.get(at..at.wrapping_add(N)).and_then(|b| b.first_chunk::<N>()) {
            Some(bytes) => *bytes,
            None => [0; N],
        }
    }

    /// Stores `N` bytes at an offset within one page. Returns whether any cache is now stale.
    #[inline(always)]
    pub(crate) fn store<const N: usize>(&mut self, at: usize, value: [u8; N]) -> bool {
        match self.flags.get(at / PAGE) {
            Some(0) => {}
            Some(_) => self.before_write(at, &value, true),
            None => return false,
        }
        if let Some(bytes) = self.bytes.get_mut(at..at.wrapping_add(N)) {
            bytes.copy_from_slice(&value);
        }
        self.stale
    }

    /// Returns whether stores to the page at offset `at` need the slow path.
    #[inline(always)]
    pub(crate) fn is_flagged(&self, at: usize) -> bool {
        self.flags.get(at / PAGE).is_none_or(|flags| *flags != 0)
    }

    /// Sets accessed and dirty bits in a page-table entry. A cached translation never depends on those bits
    /// being clear (it is cached only once they are set), so this makes no translation stale.
    pub(crate) fn store_pte(&mut self, at: usize, pte: u64) {
        let value = pte.to_le_bytes();
        if self.flags[at / PAGE] != 0 {
            self.before_write(at, &value, false);
        }
        self.bytes[at..at + 8].copy_from_slice(&value);
    }

    /// Handles the page's flags before `new` overwrites the bytes at `at`.
    #[cold]
    #[inline(never)]
    fn before_write(&mut self, at: usize, new: &[u8], invalidates_translations: bool) {
        let page = at / PAGE;
        let flags = self.flags[page];
        if flags & flag::CODE != 0 && !new.is_empty() {
            let first = (at % PAGE) as u16;
            let last = first + (new.len() - 1) as u16;
            self.stale_code.push(StaleCode { page: page as u32, first, last });
            self.stale = true;
        }
        if flags & (flag::PAGE_TABLE | flag::SHARED_ROOT) != 0 && invalidates_translations {
            self.before_table_write(at, new);
        }
        if flags & flag::SNAPSHOT_COW != 0 {
            self.copy_snapshot_page(page);
        }
        if flags & flag::WATCHED != 0 {
            self.check_watched_write(at, new);
        }
        if flags & flag::DIGEST_CLEAN != 0 {
            self.digest_dirty.push(page as u32);
            // Every page starts with this flag, so its first write always gets here.
            self.written[page / 64] |= 1 << (page % 64);
        }
        if flags & flag::CHECKPOINT_COW != 0 {
            self.copy_captured_page(page);
        }
        if flags & flag::CHECKPOINT_CLEAN != 0 {
            self.dirty_tracker.dirty.push(page as u32);
        }
        self.flags[page] &= flag::CODE | flag::PAGE_TABLE | flag::SHARED_ROOT | flag::WATCHED;
    }

    /// Returns pointers to the bytes and the flags, for the JIT, which stores directly to pages without flags.
    pub(crate) fn addresses(&mut self) -> (*mut u8, *const u8) {
        (self.bytes.as_mut_ptr(), self.flags.as_ptr())
    }

    /// Flags a page as having cached decoded instructions.
    pub(crate) fn mark_code(&mut self, page: usize) {
        self.flag_count += u64::from(self.flags[page] & flag::CODE == 0);
        self.flags[page] |= flag::CODE;
    }

    /// Returns how many times a page has been flagged as a page table or as code.
    pub(crate) fn flag_count(&self) -> u64 {
        self.flag_count
    }

    /// Clears the code flag of a page.
    pub(crate) fn unmark_code(&mut self, page: usize) {
        self.flags[page] &= !flag::CODE;
    }

    /// Clears the code flag of every page.
    pub(crate) fn clear_code_flags(&mut self) {
        for f in self.flags.iter_mut() {
            *f &= !flag::CODE;
        }
        self.stale_code.clear();
        self.stale = self.stale_translations();
    }

    /// Returns whether a store has invalidated any cached code or translation.
    #[inline(always)]
    pub(crate) fn is_stale(&self) -> bool {
        self.stale
    }

    /// Returns whether any cached translation is stale.
    pub(crate) fn stale_translations(&self) -> bool {
        self.stale_translations || !self.stale_translation_list.is_empty()
    }

    /// Takes one range of stale decoded instructions.
    pub(crate) fn take_stale_code(&mut self) -> Option<StaleCode> {
        let stale = self.stale_code.pop();
        self.stale = self.stale_translations() || !self.stale_code.is_empty();
        stale
    }

    /// Returns the number and contents of each page that was ever written. The others are zero and need no
    /// host memory.
    pub(crate) fn written_pages(&self) -> impl Iterator<Item = (u32, &[u8; PAGE])> {
        let is_written = |page: &usize| self.written[page / 64] >> (page % 64) & 1 != 0;
        let pages = (0..self.pages()).filter(is_written);
        pages.filter_map(|page| Some((page as u32, self.page(page)?)))
    }

    /// One page's bytes.
    pub(crate) fn page(&self, page: usize) -> Option<&[u8; PAGE]> {
        self.bytes.get(page.checked_mul(PAGE)?..)?.first_chunk()
    }

    /// Takes the list of pages written since their hashes were taken, and flags them clean.
    pub(crate) fn take_digest_dirty(&mut self) -> Vec<u32> {
        let dirty = core::mem::take(&mut self.digest_dirty);
        for &page in &dirty {
            self.flags[page as usize] |= flag::DIGEST_CLEAN;
        }
        dirty
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: GuestAddr = GuestAddr(RAM_BASE);

    #[test]
    fn out_of_range_addresses_are_rejected() {
        let mut ram = Ram::new(8192);
        for addr in [0, RAM_BASE - 1, RAM_BASE + 8185, RAM_BASE + 8192, u64::MAX, u64::MAX - 7] {
            assert!(ram.read_u64(GuestAddr(addr)).is_err(), "{addr:#x}");
            assert!(ram.write_u64(GuestAddr(addr), 1).is_err(), "{addr:#x}");
        }
        assert!(ram.read_u64(GuestAddr(RAM_BASE + 8184)).is_ok());
        assert!(ram.slice(BASE, u64::MAX).is_none());
    }

    #[test]
    fn a_write_across_pages_dirties_each_page_once() {
        let mut ram = Ram::new(4 * PAGE_BYTES);
        ram.write(GuestAddr(RAM_BASE + 4090), &[1; 5000]).unwrap();
        ram.write(GuestAddr(RAM_BASE + 4090), &[2; 5000]).unwrap();
        assert_eq!(ram.take_digest_dirty(), [0, 1, 2]);
        ram.write_u16(GuestAddr(RAM_BASE + 4095), 7).unwrap();
        assert_eq!(ram.take_digest_dirty(), [0, 1]);
    }
}

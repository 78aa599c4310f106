//! The decode cache: one packed instruction per halfword of every RAM page that has been executed.
//!
//! A slot is either empty or equal to the result of decoding RAM. A store to a page flagged as code clears
//! the slots it touches, including that of an instruction starting two bytes earlier. Instructions that
//! straddle two pages are never cached, because their second half is translated separately.
//!
//! Slots are atomics only so that the hart can clear them while it holds a reference to the page. There is no
//! second thread, and relaxed loads are free.

use crate::ram::{Ram, StaleCode};
use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};
use core::sync::atomic::{AtomicU64, Ordering};
use pollux_isa::{Format, Inst};

/// Slots per page: one per halfword.
pub(crate) const SLOTS: usize = 2048;
/// Maximum number of decoded pages (16 KiB of host memory each). When it is reached, all are dropped.
const MAX_PAGES: usize = 8192;

/// Initial number of writes after which a code page is treated as data.
const INITIAL_WRITE_LIMIT: u32 = 16;

/// A decoded page.
pub(crate) type CodePage = [AtomicU64; SLOTS];

/// The register that receives writes to x0. It is never read.
pub(crate) const X0_SINK: u8 = 32;

/// A decoded instruction in eight bytes. From the low end: opcode, rd, rs1, rs2, length, 24-bit immediate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PackedInst(pub(crate) u64);

impl PackedInst {
    /// Not decoded yet.
    pub(crate) const EMPTY: Self = Self(0);

    #[inline(always)]
    pub(crate) fn kind(self) -> u8 {
        self.0 as u8
    }
    #[inline(always)]
    pub(crate) fn rd(self) -> usize {
        usize::from((self.0 >> 8) as u8)
    }
    #[inline(always)]
    pub(crate) fn rs1(self) -> usize {
        usize::from((self.0 >> 16) as u8)
    }
    #[inline(always)]
    pub(crate) fn rs2(self) -> usize {
        usize::from((self.0 >> 24) as u8)
    }
    #[inline(always)]
    pub(crate) fn len(self) -> u64 {
        u64::from((self.0 >> 32) as u8)
    }
    #[inline(always)]
    pub(crate) fn imm(self) -> u64 {
        (self.0 as i64 >> 40) as u64
    }
    /// The third source of a fused multiply-add.
    pub(crate) fn rs3(self) -> usize {
        (self.0 >> 40) as usize & 31
    }
    /// The rounding mode of a floating-point operation.
    pub(crate) fn rm(self) -> u8 {
        (self.0 >> 45) as u8 & 7
    }

    /// Packs a decoded instruction. U-type immediates lose their twelve zero bits.
    pub(crate) fn new(inst: &Inst) -> Self {
        let format = inst.opcode.info().map_or(Format::Bare, |info| info.format);
        let imm = match format {
            Format::U => inst.imm >> 12,
            Format::F4 | Format::FRound1 | Format::FRound2 | Format::FToIntRound | Format::FFromIntRound => {
                i32::from(inst.rs3 & 31) | i32::from(inst.rm) << 5
            }
            _ => inst.imm,
        };
        let float_rd = matches!(
            format,
            Format::FLoad
                | Format::F4
                | Format::FRound1
                | Format::FRound2
                | Format::F2
                | Format::FFromInt
                | Format::FFromIntRound
                | Format::FConstant
        );
        let rd = if inst.rd == 0 && !float_rd { X0_SINK } else { inst.rd };
        let fields = [inst.opcode as u8, rd, inst.rs1, inst.rs2, inst.len, 0, 0, 0];
        Self(u64::from_le_bytes(fields) | (imm as u64) << 40)
    }
}

/// All decoded pages. Not machine state.
pub(crate) struct CodeCache {
    pages: Vec<Box<CodePage>>,
    origins: Vec<PageOrigin>,
    /// Per decoded page: the number of writes that hit no decoded instruction, and the limit for that number.
    write_counts: Vec<Cell<(u32, u32)>>,
    /// For each RAM page, the index of its decoded page plus one, or 0 if it has none.
    by_ram_page: Vec<u32>,
    /// Incremented whenever all pages are dropped.
    epoch: u64,
    /// Whether to record written ranges of decoded pages in `written`, so that the JIT can drop its translations.
    tracks_writes: bool,
    written: RefCell<Vec<(u32, u16, u16)>>,
}

/// The guest page that a decoded page was built from.
#[derive(Clone, Copy)]
pub(crate) struct PageOrigin {
    /// Guest physical address.
    pub(crate) physical: u64,
    /// Whether decoded instructions may be cached.
    pub(crate) is_cacheable: bool,
}

impl CodeCache {
    pub(crate) fn new(ram_pages: usize) -> Self {
        Self {
            pages: Vec::new(),
            origins: Vec::new(),
            write_counts: Vec::new(),
            by_ram_page: vec![0; ram_pages],
            epoch: 0,
            tracks_writes: false,
            written: RefCell::default(),
        }
    }

    /// Returns the decoded page at `index`.
    #[inline(always)]
    pub(crate) fn page(&self, index: u32) -> Option<&CodePage> {
        self.pages.get(index as usize).map(|page| &**page)
    }

    /// Returns the guest physical address of a decoded page.
    pub(crate) fn physical(&self, index: u32) -> u64 {
        self.origin(index).map_or(0, |origin| origin.physical)
    }

    /// Returns the origin of the decoded page at `index`.
    pub(crate) fn origin(&self, index: u32) -> Option<PageOrigin> {
        self.origins.get(index as usize).copied()
    }

    /// Enables or disables recording of writes to decoded pages.
    pub(crate) fn set_write_tracking(&mut self, enabled: bool) {
        self.tracks_writes = enabled;
        self.written.get_mut().clear();
        // A new engine must not rely on any earlier page index.
        self.epoch += 1;
    }

    /// Returns a counter that changes when pages are renumbered.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Takes one range of a decoded page that was written to.
    pub(crate) fn take_written(&self) -> Option<(u32, u16, u16)> {
        self.written.borrow_mut().pop()
    }

    /// Returns whether [`CodeCache::take_written`] would return a range.
    #[inline(always)]
    pub(crate) fn has_written(&self) -> bool {
        !self.written.borrow().is_empty()
    }

    /// Whether the next new page needs [`CodeCache::clear`] first.
    pub(crate) fn is_full(&self) -> bool {
        self.pages.len() >= MAX_PAGES
    }

    /// Returns the decoded page for a RAM page, and creates an empty one if needed.
    pub(crate) fn find_or_create_page(&mut self, ram: &mut Ram, ram_page: usize, physical: u64) -> u32 {
        let index_plus_one = self.by_ram_page[ram_page];
        if index_plus_one != 0 {
            return index_plus_one - 1;
        }
        let index = self.push(physical, true);
        self.by_ram_page[ram_page] = index + 1;
        ram.mark_code(ram_page);
        index
    }

    /// The decoded page of a RAM page, if there is one.
    pub(crate) fn find_page(&self, ram_page: usize) -> Option<u32> {
        self.by_ram_page.get(ram_page)?.checked_sub(1)
    }

    /// Creates a decoded page whose slots stay empty, so that every fetch is checked. Used for ROM and for
    /// pages that PMP allows only in part.
    pub(crate) fn create_uncached_page(&mut self, physical: u64) -> u32 {
        self.push(physical, false)
    }

    fn push(&mut self, physical: u64, is_cacheable: bool) -> u32 {
        self.pages.push(Box::new([const { AtomicU64::new(0) }; SLOTS]));
        self.origins.push(PageOrigin { physical, is_cacheable });
        self.write_counts.push(Cell::new((0, INITIAL_WRITE_LIMIT)));
        self.pages.len() as u32 - 1
    }

    /// Caches a decoded instruction, unless its page is uncached.
    pub(crate) fn insert(&self, index: u32, slot: usize, packed: PackedInst) {
        if let (Some(page), Some(PageOrigin { is_cacheable: true, .. })) = (self.page(index), self.origin(index)) {
            page[slot % SLOTS].store(packed.0, Ordering::Relaxed);
        }
    }

    /// Clears the slots that a store invalidated. Returns true if the page should lose its code flag: it is
    /// written repeatedly without being executed, and the flag slows down stores. The page's write limit then
    /// doubles, in case it is executed again.
    fn invalidate(&self, stale: StaleCode) -> bool {
        let Some(&index_plus_one) = self.by_ram_page.get(stale.page as usize) else { return false };
        let Some(index) = index_plus_one.checked_sub(1) else { return false };
        let (Some(page), Some(write_counts)) = (self.page(index), self.write_counts.get(index as usize)) else {
            return false;
        };
        if self.tracks_writes {
            self.written.borrow_mut().push((index, stale.first, stale.last));
        }
        let first = (stale.first / 2).saturating_sub(1);
        let mut cleared_any = false;
        for slot in first..=stale.last / 2 {
            cleared_any |=
                page[usize::from(slot) % SLOTS].swap(PackedInst::EMPTY.0, Ordering::Relaxed) != PackedInst::EMPTY.0;
        }
        let (writes, write_limit) = write_counts.get();
        if cleared_any || writes < write_limit {
            write_counts.set((if cleared_any { 0 } else { writes + 1 }, write_limit));
            return false;
        }
        write_counts.set((0, write_limit.saturating_mul(2)));
        for slot in page.iter() {
            slot.store(PackedInst::EMPTY.0, Ordering::Relaxed);
        }
        if self.tracks_writes {
            self.written.borrow_mut().push((index, 0, (2 * SLOTS - 1) as u16));
        }
        true
    }

    /// Clears the slots of all code ranges that `ram` reports as written.
    pub(crate) fn invalidate_written(&self, ram: &mut Ram) {
        while let Some(stale) = ram.take_stale_code() {
            if self.invalidate(stale) {
                ram.unmark_code(stale.page as usize);
            }
        }
    }

    /// Drops every decoded page. The caller must flush all fetch translations, which hold page indices.
    pub(crate) fn clear(&mut self, ram: &mut Ram) {
        self.pages.clear();
        self.origins.clear();
        self.write_counts.clear();
        self.by_ram_page.fill(0);
        self.written.get_mut().clear();
        self.epoch += 1;
        ram.clear_code_flags();
    }
}

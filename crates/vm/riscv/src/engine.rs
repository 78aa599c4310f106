//! The interface through which a binary translator (an *engine*) replaces the interpreter's inner loop.
//!
//! An engine must not be visible to the guest: its effect on the hart and RAM must equal the interpreter's after every
//! *step* (attempted instruction). It can fall back to [`Guest::interpret`] for any instruction.
//!
//! A *context* is a number in a TLB tag that identifies one half of an address space and its privileges. A *decoded
//! page* is a page in the interpreter's decode cache.
//!
//! This crate contains no `unsafe` code. It only hands out raw addresses, described by [`layout`], and the engine is
//! responsible for using them safely. Translation is in `pollux-codegen`, and executable memory is in `pollux-jit`.

use crate::hart::code::PageOrigin;
use crate::hart::csr::{envcfg, status};
use crate::hart::execute::{self, Env};
use crate::hart::memory;
use crate::hart::{Access, Hart, Mode, fetch, single_step, system};
use crate::mmu::PAGE_MASK;
use crate::ram::{PAGE, Ram};
use pollux_isa::csr;

/// An execution engine that replaces the interpreter.
pub trait Engine: Send {
    /// Runs the hart from its `pc` for at most `limit` steps, exactly as [`Guest::interpret`] would. Returns
    /// the number of steps, which may be below `limit` (or zero) only if [`Guest::must_exit`] is true.
    fn run(&mut self, guest: &mut Guest<'_, '_>, limit: u64) -> u64;
    /// Drops all translated code. Tests use this to verify that it is not visible to the guest.
    fn clear(&mut self);
}

/// Byte offsets of hart fields from [`Guest::hart_address`]. Fields are little-endian doublewords unless
/// noted.
pub mod layout {
    use crate::hart::Hart;
    use crate::hart::csr::Csrs;
    use crate::mmu::{Contexts, ENTRIES, Entry, FetchEntry, Tlb};
    use core::mem::offset_of;

    /// Integer registers: `X + 8 * n`.
    pub const X: usize = offset_of!(Hart, x);
    /// Floating-point registers: `F + 8 * n`.
    pub const F: usize = offset_of!(Hart, f);
    /// The program counter.
    pub const PC: usize = offset_of!(Hart, pc);
    /// Accrued floating-point exceptions, as in `fflags`.
    pub const FFLAGS: usize = offset_of!(Hart, csrs) + offset_of!(Csrs, fflags);
    /// `mstatus`, without SD.
    pub const MSTATUS: usize = offset_of!(Hart, csrs) + offset_of!(Csrs, mstatus);
    /// `mie`.
    pub const MIE: usize = offset_of!(Hart, csrs) + offset_of!(Csrs, mie);
    /// `mip`, without the interrupt lines.
    pub const MIP: usize = offset_of!(Hart, csrs) + offset_of!(Csrs, mip);
    /// `sscratch`.
    pub const SSCRATCH: usize = offset_of!(Hart, csrs) + offset_of!(Csrs, sscratch);
    /// `sepc`, always even.
    pub const SEPC: usize = offset_of!(Hart, csrs) + offset_of!(Csrs, sepc);
    /// `scause`.
    pub const SCAUSE: usize = offset_of!(Hart, csrs) + offset_of!(Csrs, scause);
    /// `stval`.
    pub const STVAL: usize = offset_of!(Hart, csrs) + offset_of!(Csrs, stval);
    /// The privilege mode, one byte: 0 is U, 1 is S.
    pub const MODE: usize = offset_of!(Hart, mode);
    /// `medeleg`.
    pub const MEDELEG: usize = offset_of!(Hart, csrs) + offset_of!(Csrs, medeleg);
    /// `stvec`.
    pub const STVEC: usize = offset_of!(Hart, csrs) + offset_of!(Csrs, stvec);
    /// `frm`.
    pub const FRM: usize = offset_of!(Hart, csrs) + offset_of!(Csrs, frm);
    /// Number of steps that trapped instead of retiring.
    pub const TRAP_COUNT: usize = offset_of!(Hart, trapped);
    /// Guest physical address of the doubleword that `lr` reserved; 0 if there is none.
    pub const RESERVATION: usize = offset_of!(Hart, reservation);
    /// Scratch area of [`ENGINE_WORDS`] words owned by the engine.
    pub const ENGINE: usize = offset_of!(Hart, engine);
    /// Size of the engine's scratch area, in words.
    pub const ENGINE_WORDS: usize = 240;
    /// The load TLB: an array of two-word entries, each a tag and the delta from virtual address to RAM offset.
    ///
    /// The index for an address is `(address ^ hash) >> 12` modulo [`TLB_ENTRIES`]. The entry is valid if its tag
    /// equals `address & (!0xfff | bytes - 1) | context`. The hash and context are those of the address's half (lower
    /// or upper) in [`DATA_INDEX_HASHES`] and [`DATA_CONTEXTS`]. Using the other half's context cannot produce a false
    /// hit, because a lower half never shares its context with another address space's upper half.
    pub const TLB_READ: usize = offset_of!(Hart, tlb) + offset_of!(Tlb, read);
    /// The store TLB, laid out like [`TLB_READ`].
    pub const TLB_WRITE: usize = offset_of!(Hart, tlb) + offset_of!(Tlb, write);
    /// The fetch TLB, used with [`FETCH_INDEX_HASHES`] and [`FETCH_CONTEXTS`]. The low 32 bits of an entry's second
    /// word are the index of the decoded page.
    pub const TLB_FETCH: usize = offset_of!(Hart, tlb) + offset_of!(Tlb, fetch);
    /// Number of entries in each TLB.
    pub const TLB_ENTRIES: usize = ENTRIES;
    /// TLB contexts for loads and stores: first for the lower half of the address space, then for the upper
    /// half.
    pub const DATA_CONTEXTS: usize = offset_of!(Hart, data) + offset_of!(Contexts, tags);
    /// Precomputed contexts, each pair followed by its index hashes: for U-mode, for S-mode, and for S-mode data
    /// accesses with SUM. They are valid while MXR and MPRV are clear, and until the interpreter runs.
    pub const MODE_CONTEXTS: usize = offset_of!(Hart, views);
    /// Size of one entry of [`MODE_CONTEXTS`]: two contexts and two index hashes.
    pub const MODE_CONTEXTS_BYTES: usize = size_of::<Contexts>();
    /// TLB contexts for fetches. A virtual address keeps its mapping while the context of its half is
    /// unchanged.
    pub const FETCH_CONTEXTS: usize = offset_of!(Hart, fetches) + offset_of!(Contexts, tags);
    /// See [`TLB_READ`].
    pub const DATA_INDEX_HASHES: usize = offset_of!(Hart, data) + offset_of!(Contexts, mixes);
    /// See [`TLB_FETCH`].
    pub const FETCH_INDEX_HASHES: usize = offset_of!(Hart, fetches) + offset_of!(Contexts, mixes);

    /// Virtual nanoseconds per tick of `time`.
    pub const NS_PER_TICK: u64 = crate::hart::csr::NS_PER_TICK;

    /// Bits of `sstatus`.
    pub mod sstatus {
        use crate::hart::csr::status;

        /// The writable bits.
        pub const WRITABLE: u64 = status::S_WRITABLE;
        /// The readable bits, without SD.
        pub const READABLE: u64 = status::S_WRITABLE | status::UXL;
        /// S-mode interrupts are enabled.
        pub const SIE: u64 = status::SIE;
        /// The value of [`SIE`] before the trap.
        pub const SPIE: u64 = status::SPIE;
        /// The trap came from S-mode.
        pub const SPP: u64 = status::SPP;
        /// Whether S-mode may access user pages.
        pub const SUM: u64 = status::SUM;
        /// The bits, other than SUM, that affect address translation.
        pub const MXR_OR_MPRV: u64 = status::MXR | status::MPRV;
        /// The `mstatus` bit that makes `sret` trap.
        pub const TSR: u64 = status::TSR;
        /// The `mstatus` bit that makes `sfence.vma` trap.
        pub const TVM: u64 = status::TVM;
        /// Floating-point state. All ones means dirty.
        pub const FS: u64 = status::FS;
        /// Reads as set if the floating-point state is dirty.
        pub const SD: u64 = status::SD;
    }

    const _: () = assert!(size_of::<Entry>() == 16 && offset_of!(Entry, tag) == 0);
    const _: () = assert!(DATA_INDEX_HASHES == DATA_CONTEXTS + 16 && FETCH_INDEX_HASHES == FETCH_CONTEXTS + 16);
    const _: () = assert!(size_of::<FetchEntry>() == 16 && offset_of!(FetchEntry, code_page) == 8);
}

/// The result of looking up `pc` in the fetch TLB.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FetchPage {
    /// The index of a decoded page whose translated code may be cached.
    Cached(u32),
    /// A page whose instructions must be fetched one by one.
    Uncached,
    /// TLB miss. The interpreter will report it, and the machine will fill the TLB.
    TlbMiss,
}

/// The result of [`Guest::refill_data_tlb`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TlbFill {
    /// The access needs the slow path, or the page may not be cached.
    Miss,
    /// The page is in the TLB.
    Cached,
    /// The page is in the TLB, and the walk flagged more pages as page tables. Stores to those must be
    /// interpreted.
    CachedWithNewTables,
}

/// A hart and its environment, borrowed by an engine for one run.
pub struct Guest<'a, 'b> {
    hart: &'a mut Hart,
    ram: &'a mut Ram,
    env: &'a mut Env<'b>,
    icount_base: u64,
    steps_base: u64,
}

impl<'a, 'b> Guest<'a, 'b> {
    pub(crate) fn new(hart: &'a mut Hart, ram: &'a mut Ram, env: &'a mut Env<'b>) -> Self {
        let icount_base = env.icount_base;
        let steps_base = env.steps_base;
        Self { hart, ram, env, icount_base, steps_base }
    }

    /// Interprets at most `limit` steps. `steps_done` is the number of steps that the engine has already executed in
    /// this call. With `one_block`, stops after the first jump.
    pub fn interpret(&mut self, steps_done: u64, limit: u64, one_block: bool) -> u64 {
        self.env.icount_base = self.icount_base + steps_done;
        self.env.steps_base = self.steps_base.wrapping_add(steps_done);
        if one_block {
            execute::run::<true>(self.hart, self.ram, self.env, limit)
        } else {
            execute::run::<false>(self.hart, self.ram, self.env, limit)
        }
    }

    /// Executes the instruction at `pc` like [`Guest::interpret`] if it is a floating-point computation or a
    /// page-crossing RAM access that hits the TLB. Returns whether it did. The engine must then advance `pc`
    /// and the step count.
    pub fn try_single_step(&mut self, pc: u64) -> bool {
        single_step::execute(self.hart, self.ram, self.env.code, pc)
    }

    /// Returns whether the machine has only one hart, in which case `pause` and `wrs` do nothing.
    #[must_use]
    pub fn is_single_hart(&self) -> bool {
        self.env.is_single_hart
    }

    /// Returns whether the engine must return now so that the machine can handle an event.
    #[must_use]
    pub fn must_exit(&self) -> bool {
        self.env.must_exit || self.env.fetch_miss || self.env.yielded
    }

    /// Returns the program counter.
    #[must_use]
    pub fn pc(&self) -> u64 {
        self.hart.pc
    }

    /// Sets the program counter.
    pub fn set_pc(&mut self, pc: u64) {
        self.hart.pc = pc;
    }

    /// Returns the hart ID.
    #[must_use]
    pub fn hart_index(&self) -> usize {
        self.hart.csrs.hart_id as usize
    }

    /// See [`layout::FETCH_CONTEXTS`].
    #[must_use]
    pub fn fetch_contexts(&self) -> [u64; 2] {
        self.hart.fetches.tags
    }

    /// See [`layout::DATA_CONTEXTS`].
    #[must_use]
    pub fn data_contexts(&self) -> [u64; 2] {
        self.hart.data.tags
    }

    /// Returns a counter that changes when context numbers are reassigned. The engine must then discard the context
    /// numbers that it has stored.
    #[must_use]
    pub fn context_epoch(&self) -> u64 {
        self.hart.tlb.epoch()
    }

    /// Fills the fetch TLB for `pc`, if a page table walk without side effects suffices. Returns whether it
    /// did.
    pub fn refill_fetch_tlb(&mut self) -> bool {
        let pc = self.hart.pc;
        fetch::try_refill_tlb(self.hart, self.ram, self.env.code, pc)
    }

    /// Fills the TLB for an upcoming load or store. Never sets an accessed or dirty bit, because the entry
    /// could be in a page of running code.
    pub fn refill_data_tlb(&mut self, addr: u64, store: bool) -> TlbFill {
        let flagged = self.ram.flag_count();
        let access = if store { Access::Store } else { Access::Load };
        let is_ram = memory::prefill_tlb(self.hart, self.ram, addr, access);
        let entries = if store { &self.hart.tlb.write } else { &self.hart.tlb.read };
        let is_cached = entries[self.hart.data.slot(addr)].tag == addr & PAGE_MASK | self.hart.data.tag(addr);
        match is_ram && is_cached {
            true if self.ram.flag_count() == flagged => TlbFill::Cached,
            true => TlbFill::CachedWithNewTables,
            false => TlbFill::Miss,
        }
    }

    /// Looks up `pc` in the fetch TLB.
    #[must_use]
    pub fn fetch_page(&self) -> FetchPage {
        let pc = self.hart.pc;
        let entry = &self.hart.tlb.fetch[self.hart.fetches.slot(pc)];
        if entry.tag != pc & PAGE_MASK | self.hart.fetches.tag(pc) {
            return FetchPage::TlbMiss;
        }
        match self.env.code.origin(entry.code_page) {
            Some(PageOrigin { is_cacheable: true, .. }) => FetchPage::Cached(entry.code_page),
            Some(_) => FetchPage::Uncached,
            None => FetchPage::TlbMiss,
        }
    }

    /// Returns the index and RAM offset of the decoded page that follows the page of `pc`, if its translated code may
    /// be cached, and puts that page in the TLB. To avoid guest-visible effects, it finds only pages that have already
    /// been executed.
    pub fn next_page(&mut self) -> Option<(u32, u64)> {
        let next = (self.hart.pc & PAGE_MASK).wrapping_add(PAGE as u64);
        let slot = self.hart.fetches.slot(next);
        let is_in_tlb = self.hart.tlb.fetch[slot].tag == next | self.hart.fetches.tag(next);
        if !is_in_tlb && !fetch::try_refill_tlb(self.hart, self.ram, self.env.code, next) {
            return None;
        }
        let entry = &self.hart.tlb.fetch[slot];
        let origin = self.env.code.origin(entry.code_page).filter(|origin| origin.is_cacheable)?;
        Some((entry.code_page, self.ram.offset(origin.physical, PAGE as u64)? as u64))
    }

    /// Returns the bytes of a decoded page.
    #[must_use]
    pub fn page_bytes(&self, page: u32) -> Option<&[u8; PAGE]> {
        let origin = self.env.code.origin(page)?;
        self.ram.page(self.ram.offset(origin.physical, PAGE as u64)? / PAGE)
    }

    /// Flags a decoded page as code, so that [`Guest::take_overwritten_code`] reports stores to it.
    pub fn mark_code(&mut self, page: u32) {
        if let Some(origin) = self.env.code.origin(page)
            && let Some(at) = self.ram.offset(origin.physical, PAGE as u64)
        {
            self.ram.mark_code(at / PAGE);
        }
    }

    /// Takes a written range of a decoded page: (page, first byte, last byte).
    pub fn take_overwritten_code(&mut self) -> Option<(u32, u16, u16)> {
        self.env.code.take_written()
    }

    /// Returns a counter that changes whenever a page is flagged as code or as a page table. Stores to such a page must
    /// be interpreted.
    #[must_use]
    pub fn page_flag_count(&self) -> u64 {
        self.ram.flag_count()
    }

    /// Returns whether [`Guest::take_overwritten_code`] would return a range.
    #[must_use]
    pub fn has_overwritten_code(&self) -> bool {
        self.env.code.has_written()
    }

    /// Returns a counter that changes when decoded pages are renumbered.
    #[must_use]
    pub fn page_epoch(&self) -> u64 {
        self.env.code.epoch()
    }

    /// Returns whether floating point is enabled and dirty, and `frm` is round to nearest even.
    #[must_use]
    pub fn has_default_fp_state(&self) -> bool {
        self.hart.csrs.mstatus & status::FS == status::FS && self.hart.csrs.frm == 0
    }

    /// Returns whether the hart is in S-mode or M-mode.
    #[must_use]
    pub fn is_supervisor(&self) -> bool {
        self.hart.mode >= Mode::Supervisor
    }

    /// Returns whether `cbo.zero` is enabled in the current mode, in U-mode and in S-mode.
    #[must_use]
    pub fn cbo_zero_enabled(&self) -> [bool; 3] {
        [self.hart.mode, Mode::User, Mode::Supervisor]
            .map(|mode| system::is_cache_block_op_enabled(self.hart, mode, envcfg::CBZE))
    }

    /// Returns whether each mode may read `time`, indexed by mode number. Index 2 is reserved.
    #[must_use]
    pub fn time_readable(&self) -> [bool; 4] {
        let can_read = |mode| self.hart.may_read_counter(mode, csr::TIME);
        [can_read(Mode::User), can_read(Mode::Supervisor), false, can_read(Mode::Machine)]
    }

    /// Returns the linear mapping from steps to virtual time: the steps between its origin and this run, the
    /// time at the origin in nanoseconds, and the nanoseconds per 2^32 steps. Returns `None` if the origin is
    /// after the start of the run.
    #[must_use]
    pub fn clock_params(&self) -> Option<(u64, u64, u64)> {
        let clock = &self.env.clock;
        let steps = self.icount_base.checked_sub(clock.base_icount.0)?;
        Some((steps, clock.base.0, clock.rate.0))
    }

    /// Returns the fetch contexts of U-mode and S-mode ([`layout::MODE_CONTEXTS`]).
    #[must_use]
    pub fn mode_contexts(&self) -> [[u64; 2]; 2] {
        [self.hart.views[0].tags, self.hart.views[1].tags]
    }

    /// Returns the interrupt lines into `mip`, which are constant during a run.
    #[must_use]
    pub fn irq_lines(&self) -> u64 {
        self.env.lines
    }

    /// ORs accrued exceptions into `fflags`. The floating-point state must already be dirty.
    pub fn accrue_fflags(&mut self, fflags: u64) {
        self.hart.csrs.fflags |= fflags & 31;
    }

    /// Returns the engine's scratch area.
    #[must_use]
    pub fn engine_words(&mut self) -> &mut [u64; layout::ENGINE_WORDS] {
        &mut self.hart.engine
    }

    /// Returns the base address for the offsets in [`layout`].
    #[must_use]
    pub fn hart_address(&mut self) -> *mut u8 {
        core::ptr::from_mut(self.hart).cast()
    }

    /// Returns the RAM size in bytes.
    #[must_use]
    pub fn ram_len(&self) -> u64 {
        self.ram.len()
    }

    /// Returns the addresses of RAM and of its page flags. Stores to a page with any flag set must go through
    /// [`Guest::interpret`].
    #[must_use]
    pub fn ram_addresses(&mut self) -> (*mut u8, *const u8) {
        self.ram.addresses()
    }
}

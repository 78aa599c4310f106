//! Executes one hart up to an instruction limit, alternating between translated code and the interpreter.
//!
//! A *step* is one attempted instruction. *Engine words* are the JIT's scratch slots in the hart, and a *context* is
//! the part of a TLB tag that identifies the address space (see `pollux_codegen::state`).

use crate::cache::Cache;
use crate::enter::enter;
use pollux_codegen::state::{self, StepInfo, step_result};
use pollux_riscv::engine::{FetchPage, Guest, TlbFill};

const PAGE: u64 = 4096;

/// The state of one call to the engine.
pub(crate) struct Run<'r, 'g, 'a, 'b> {
    pub(crate) guest: &'g mut Guest<'a, 'b>,
    cache: &'r mut Cache,
    limit: u64,
    /// Remaining steps. While translated code runs, the current value is in the engine's scratch area.
    budget: u64,
    /// Translated code exited in the middle of a block, and execution resumes there.
    resumes_mid_block: bool,
    /// The data contexts at the last exit from translated code, for which the inline caches are valid.
    data_contexts: [u64; 2],
    /// The value of [`Guest::page_flag_count`] for which the inline store caches are valid.
    page_flag_count: u64,
}

impl<'r, 'g, 'a, 'b> Run<'r, 'g, 'a, 'b> {
    pub(crate) fn new(guest: &'g mut Guest<'a, 'b>, cache: &'r mut Cache, limit: u64) -> Self {
        Self { guest, cache, limit, budget: limit, resumes_mid_block: false, data_contexts: [0; 2], page_flag_count: 0 }
    }

    /// Runs to the step limit or until the machine must handle an event, and returns the steps taken. A block
    /// is translated once it has been reached `hot_threshold` times.
    pub(crate) fn run(mut self, hot_threshold: u8) -> u64 {
        self.cache.drop_invalidated(self.guest);
        self.init_engine_words();
        while self.budget > 0 && !self.guest.must_exit() {
            match self.find_code(hot_threshold) {
                Some(code) => self.run_translated(code),
                None => self.run_interpreted(true),
            }
            if self.guest.has_overwritten_code() {
                self.cache.drop_invalidated(self.guest);
            }
        }
        self.limit - self.budget
    }

    fn init_engine_words(&mut self) {
        let (ram, flags) = self.guest.ram_addresses();
        self.cache.prefer_large_pages_for_ram(ram, self.guest.ram_len());
        self.cache.ensure_jump_tables(self.guest.hart_index());
        let lines = self.guest.irq_lines();
        let is_single_hart = self.guest.is_single_hart();
        let clock = self.guest.clock_params();
        let words = self.guest.engine_words();
        words[state::RAM] = ram as u64;
        words[state::PAGE_FLAGS] = flags as u64;
        words[state::MXCSR_RESET_VALUE] = state::MXCSR_CLEAN;
        [words[state::NAN_DOUBLE], words[state::NAN_SINGLE]] = state::CANONICAL_NANS;
        if let Some((steps, base, rate)) = clock {
            words[state::TIME_STEPS] = steps.wrapping_add(self.limit);
            words[state::TIME_BASE] = base;
            words[state::TIME_RATE] = rate;
        }
        words[state::FFLAGS_LOOKUP..][..state::FFLAGS_TABLE.len()].copy_from_slice(&state::FFLAGS_TABLE);
        words[state::SINGLE_HART] = u64::from(is_single_hart);
        words[state::BUDGET_EXHAUSTED] = 0;
        words[state::TLB_MISS] = 0;
        words[state::INTERRUPT_LINES] = lines;
        words[state::LOAD_TAGS..state::TAGS_END].fill(state::NO_TAG);
    }

    /// Refreshes the engine words that the interpreter may have invalidated. `same_contexts` means that the data
    /// contexts are unchanged. Returns whether floating point is in its default state.
    fn refresh_engine_words(&mut self, same_contexts: bool) -> bool {
        let has_default_fp_state = self.guest.has_default_fp_state();
        let supervisor = self.guest.is_supervisor();
        let cbo_zero_enabled = self.guest.cbo_zero_enabled();
        let flag_count = self.guest.page_flag_count();
        let has_clock = self.guest.clock_params().is_some();
        let time_readable = self.guest.time_readable().map(|can_read| u64::from(can_read && has_clock));
        let words = self.guest.engine_words();
        words[state::FLOAT_FAST_PATH] = u64::from(has_default_fp_state);
        words[state::SUPERVISOR] = u64::from(supervisor);
        words[state::TIME_READABLE_BY_MODE..][..state::MODE_COUNT].copy_from_slice(&time_readable);
        words[state::CBO_ZERO] = u64::from(cbo_zero_enabled[0]);
        words[state::CBO_ZERO_BY_MODE] = u64::from(cbo_zero_enabled[1]);
        words[state::CBO_ZERO_BY_MODE + 1] = u64::from(cbo_zero_enabled[2]);
        // The interpreter may have flagged more pages as page tables or code.
        let no_new_page_flags = flag_count == std::mem::replace(&mut self.page_flag_count, flag_count);
        match (same_contexts, no_new_page_flags) {
            (true, true) => {}
            (true, false) => words[state::STORE_TAGS..state::TAGS_END].fill(state::NO_TAG),
            (false, _) => words[state::LOAD_TAGS..state::TAGS_END].fill(state::NO_TAG),
        }
        has_default_fp_state
    }

    /// Returns the translated code for the hart's `pc`, if there is any.
    fn find_code(&mut self, hot_threshold: u8) -> Option<u64> {
        let page = match self.guest.fetch_page() {
            FetchPage::TlbMiss if self.guest.refill_fetch_tlb() => self.guest.fetch_page(),
            page => page,
        };
        let FetchPage::Cached(page) = page else { return None };
        let code = self.cache.find_or_translate(
            self.guest,
            page,
            hot_threshold,
            !std::mem::take(&mut self.resumes_mid_block),
        )?;
        self.cache.insert_jump_target(self.guest, code);
        Some(code)
    }

    fn run_interpreted(&mut self, one_block: bool) {
        let steps = self.guest.interpret(self.limit - self.budget, self.budget, one_block);
        self.budget -= steps;
        self.cache.sync_contexts(self.guest);
    }

    fn run_translated(&mut self, code: u64) {
        let pc = self.guest.pc();
        self.refresh_engine_words(self.guest.data_contexts() == self.data_contexts);
        self.cache.write_table_addresses(self.guest);
        let words = self.guest.engine_words();
        words[state::PAGE_BASE] = pc & !0xfff;
        words[state::BUDGET] = self.budget;
        let stub = self.cache.enter_address();
        enter(self, stub, code);
        self.data_contexts = self.guest.data_contexts();
        self.accrue_fflags();
        let words = self.guest.engine_words();
        self.budget = words[state::BUDGET];
        if std::mem::take(&mut words[state::BUDGET_EXHAUSTED]) != 0 {
            // Fewer steps are left than the next block has.
            self.run_interpreted(false);
        }
    }

    /// Merges the host's floating-point exception flags into `fflags`.
    fn accrue_fflags(&mut self) {
        let flags = state::mxcsr_to_fflags(self.guest.engine_words()[state::MXCSR]);
        if flags != 0 {
            self.guest.accrue_fflags(flags);
        }
    }

    /// Fills the TLB after a miss if the access needs nothing else, and returns whether translated code should retry
    /// the access. If the page table walk flagged more pages as tables and `can_resume` is false, there is no retry,
    /// because earlier checks of other pages may no longer hold.
    fn handle_tlb_miss(&mut self, can_resume: bool) -> bool {
        let words = self.guest.engine_words();
        words[state::RETRY] = 0;
        let miss_kind = std::mem::take(&mut words[state::TLB_MISS]);
        let addr = words[state::TLB_MISS_ADDRESS];
        if miss_kind == 0 {
            return false;
        }
        match self.guest.refill_data_tlb(addr, miss_kind == 2) {
            TlbFill::Miss => return false,
            TlbFill::CachedWithNewTables if !can_resume => return false,
            TlbFill::CachedWithNewTables => {
                self.guest.engine_words()[state::STORE_TAGS..state::TAGS_END].fill(state::NO_TAG);
            }
            TlbFill::Cached => {}
        }
        self.guest.engine_words()[state::RETRY] = 1;
        true
    }

    /// Interprets one instruction on behalf of translated code.
    pub(crate) fn step(&mut self, info: u32) -> u32 {
        let info = StepInfo::unpack(info);
        self.accrue_fflags();
        if self.handle_tlb_miss(info.can_resume) {
            return step_result::NEXT;
        }
        let words = self.guest.engine_words();
        let budget_after_block = words[state::BUDGET];
        let budget_before_step = budget_after_block.wrapping_add(u64::from(info.unexecuted));
        let pc = words[state::PAGE_BASE].wrapping_add(u64::from(info.offset));
        if self.guest.try_single_step(pc) {
            return self.after_single_step(info, pc, budget_before_step - 1);
        }
        self.guest.set_pc(pc);
        if pc % PAGE == PAGE - 2 && info.len == 4 {
            // The instruction ends in the next page, whose fetch TLB entry may have been evicted.
            self.guest.next_page();
        }
        let contexts = self.guest.fetch_contexts();
        let data_contexts = self.guest.data_contexts();
        let mode_contexts = self.guest.mode_contexts();
        let steps = self.guest.interpret(self.limit - budget_before_step, 1, false);
        let budget = budget_before_step - steps;
        let renumbered = self.cache.sync_contexts(self.guest);
        // The jump tables depend on the per-mode contexts, so a change requires new tables.
        let context_changed =
            renumbered || self.guest.fetch_contexts() != contexts || self.guest.mode_contexts() != mode_contexts;
        if context_changed {
            self.cache.write_table_addresses(self.guest);
        }
        let has_default_fp_state = self.refresh_engine_words(self.guest.data_contexts() == data_contexts);
        let code_overwritten = self.guest.has_overwritten_code() && self.cache.drop_overwritten(self.guest);
        let must_exit = self.guest.must_exit() || code_overwritten || steps == 0;
        let sequential = self.guest.pc() == pc.wrapping_add(u64::from(info.len))
            && !context_changed
            && (has_default_fp_state || !info.needs_float)
            && info.can_resume;
        if !must_exit && sequential {
            return step_result::NEXT;
        }
        self.resumes_mid_block = !info.can_resume;
        self.guest.engine_words()[state::BUDGET] = budget;
        if must_exit || budget == 0 { step_result::EXIT } else { step_result::JUMP }
    }

    /// Returns how translated code continues after an instruction that `try_single_step` executed. Such an instruction
    /// changes no mode bits, except that it may mark floating point dirty.
    fn after_single_step(&mut self, info: StepInfo, pc: u64, budget: u64) -> u32 {
        let has_default_fp_state = self.guest.has_default_fp_state();
        self.guest.engine_words()[state::FLOAT_FAST_PATH] = u64::from(has_default_fp_state);
        if info.can_resume && (has_default_fp_state || !info.needs_float) {
            return step_result::NEXT;
        }
        self.guest.set_pc(pc.wrapping_add(u64::from(info.len)));
        self.resumes_mid_block = !info.can_resume;
        self.guest.engine_words()[state::BUDGET] = budget;
        if budget == 0 { step_result::EXIT } else { step_result::JUMP }
    }
}

//! The RV64 machine: harts, RAM and board behind the [`Machine`] trait, and the loop that runs them.
//!
//! A *step* is one attempted instruction, and the *icount* is the total number of steps. A *run* is one call to
//! [`Machine::run`]. Invariants:
//!
//! - A run stops exactly at the requested icount.
//! - The icount at which an interrupt is taken does not depend on where runs stopped.
//! - Harts run round-robin with a fixed quantum. The current hart and its remaining quantum are machine state.
//! - Every decision (switching harts, waking a hart, taking an interrupt) is made only when the next step will execute,
//!   so stopping a run has no effect on the state.
//!
//! See also `hart` (instructions), `board` (devices), `board::load` (boot files), `boot_image` (reboot), `snapshot` and
//! `digest`.

pub(crate) mod state;

use crate::board::{self, Board, BootError};
use crate::boot_image::{BootImage, RetiredRam};
use crate::config::{Boot, Config};
use crate::digest::RamHasher;
use crate::engine::{Engine, Guest};
use crate::hart::code::CodeCache;
use crate::hart::csr::{NS_PER_TICK, envcfg, irq};
use crate::hart::execute::{self, Env};
use crate::hart::{Activity, Hart, NO_RESERVATION, fetch, trap};
use crate::ram::{DebugTriggers, PAGE, Ram, TriggerHit};
use crate::snapshot::cow::CowSnapshotState;
use alloc::boxed::Box;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use pollux_machine::{
    HeapMemory, Machine, Memory, MemorySource, PageEncoder, Preempt, Replayable, StopReason, TrackChanges,
};
use pollux_types::{Clock, ConsoleId, Digest, Icount, Input, Output, SlotId, VirtTime};

/// Steps per scheduling quantum on a machine with several harts.
pub(crate) const QUANTUM_STEPS: u64 = 20_000;

/// A complete RISC-V machine.
pub struct RiscvMachine {
    pub(crate) config: Config,
    pub(crate) harts: Vec<Hart>,
    pub(crate) ram: Ram,
    pub(crate) board: Board,
    pub(crate) clock: Clock,
    pub(crate) icount: u64,
    /// Index of the scheduled hart.
    pub(crate) current_hart_index: usize,
    /// Steps left in the scheduled hart's quantum.
    pub(crate) quantum_left: u64,
    /// The built-in SBI handles `ecall` from S-mode.
    pub(crate) builtin_sbi: bool,
    /// Initial RAM contents, if the machine reboots in place.
    pub(crate) boot_image: Option<BootImage>,
    /// Not machine state: the allocator for guest RAM.
    pub(crate) memory_source: Box<dyn MemorySource>,
    /// Not machine state: the copy-on-write snapshot in progress.
    pub(crate) cow_snapshot: Option<Box<CowSnapshotState>>,
    /// Not machine state: the non-RAM state of the pending checkpoint, until it is read.
    pub(crate) checkpoint_state: Vec<u8>,
    pub(crate) page_encoder: PageEncoder,
    /// Not machine state: the checkpoint being applied, and the number of bytes applied so far.
    pub(crate) incoming_checkpoint: Option<(Vec<u8>, usize)>,
    /// Not machine state: the next boot's RAM, and the number of pages filled so far.
    pub(crate) next_ram: Option<(Ram, usize)>,
    /// Not machine state: the part of the previous boot's RAM that is not freed yet.
    pub(crate) retired_ram: RetiredRam,
    /// Not machine state: decoded instructions.
    pub(crate) code: CodeCache,
    /// Not machine state: page hashes.
    pub(crate) digester: RamHasher,
    /// Not machine state: the execution engine, or `None` for the interpreter.
    pub(crate) engine: Option<Box<dyn Engine>>,
}

/// Lower bound on the ratio of RAM size to the size of its per-page metadata.
const RAM_BYTES_PER_METADATA_BYTE: usize = 64;

/// Allocates RAM from `memory`. Returns `None` if the host cannot provide the RAM and its per-page metadata.
pub(crate) fn new_ram(memory: &mut dyn MemorySource, bytes: u64) -> Option<Ram> {
    let bytes = usize::try_from(bytes).ok()?;
    let allocation = memory.allocate(bytes).filter(|allocation| allocation.len() == bytes)?;
    // Probe first, because a failed allocation of the metadata would abort the process.
    HeapMemory.allocate(bytes / RAM_BYTES_PER_METADATA_BYTE)?;
    Some(Ram::from_memory(allocation))
}

impl RiscvMachine {
    /// Creates a machine in its reset state and loads the files in `boot`.
    ///
    /// Fails with `NoMemory` if the RAM cannot be allocated, or as [`board::load()`] does.
    pub fn new(config: &Config, boot: Boot<'_>) -> Result<Self, BootError> {
        Self::new_in(config, boot, Box::new(HeapMemory))
    }

    /// Like [`Self::new`], but allocates RAM from `memory`.
    ///
    /// Fails as [`Self::new`] does.
    pub fn new_in(config: &Config, boot: Boot<'_>, mut memory: Box<dyn MemorySource>) -> Result<Self, BootError> {
        let no_memory = BootError::NoMemory { bytes: config.ram_bytes };
        let ram = new_ram(&mut *memory, config.ram_bytes & !(PAGE as u64 - 1)).ok_or(no_memory)?;
        let mut machine = Self::assemble_in(config, Board::new(config), ram, memory);
        let state = board::load(config, &boot, &mut machine.ram, &mut machine.board)?;
        machine.boot_image = BootImage::capture(config, &state, &machine.ram);
        machine.enter_reset_state(&state);
        Ok(machine)
    }

    /// Like [`Self::assemble_in`], but allocates RAM from the heap.
    #[cfg(test)]
    pub(crate) fn assemble(config: &Config, board: Board) -> Self {
        Self::assemble_in(config, board, Ram::new(config.ram_bytes), Box::new(HeapMemory))
    }

    /// Creates a machine with nothing loaded and every hart at address 0 in M-mode.
    pub(crate) fn assemble_in(config: &Config, board: Board, ram: Ram, memory: Box<dyn MemorySource>) -> Self {
        let pages = ram.pages();
        let harts = u64::from(config.harts.clamp(1, crate::config::MAX_HARTS));
        Self {
            config: config.clone(),
            harts: (0..harts).map(Hart::new).collect(),
            ram,
            board,
            clock: Clock::default(),
            icount: 0,
            current_hart_index: 0,
            quantum_left: 0,
            builtin_sbi: false,
            boot_image: None,
            memory_source: memory,
            cow_snapshot: None,
            checkpoint_state: Vec::new(),
            page_encoder: PageEncoder::default(),
            incoming_checkpoint: None,
            next_ram: None,
            retired_ram: RetiredRam::default(),
            code: CodeCache::new(pages),
            digester: RamHasher::new(pages),
            engine: None,
        }
    }

    /// Sets the execution engine. `None` selects the interpreter. The choice is not visible to the guest.
    pub fn set_engine(&mut self, engine: Option<Box<dyn Engine>>) {
        self.code.set_write_tracking(engine.is_some());
        self.engine = engine;
    }

    /// Removes the engine. The machine uses the interpreter until another engine is set.
    pub fn take_engine(&mut self) -> Option<Box<dyn Engine>> {
        self.code.set_write_tracking(false);
        self.engine.take()
    }

    /// Returns the machine config.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Returns whether the guest has requested a reboot, and still has the memory of its last boot.
    #[must_use]
    pub fn is_reboot_pending(&self) -> bool {
        self.board.is_reboot_pending()
    }

    /// Returns the guest RAM.
    #[must_use]
    pub fn ram(&self) -> &Ram {
        &self.ram
    }

    /// Returns the guest RAM for dirty tracking. Its contents can change only through the write methods of
    /// `Ram`.
    pub fn ram_mut(&mut self) -> &mut Ram {
        &mut self.ram
    }

    /// Sets breakpoints and watchpoints, which are not visible to the guest. A run returns when one is hit, and
    /// [`Self::take_trigger_hit`] reports the hit once. With `skip_current`, breakpoints at the harts' current
    /// positions are ignored.
    pub fn set_debug_triggers(&mut self, triggers: &DebugTriggers, skip_current: bool) {
        let current_position = || (Icount(self.icount), self.harts.iter().map(|hart| hart.pc).collect());
        if self.ram.set_debug_triggers(triggers, skip_current.then(current_position)) {
            self.clear_caches();
        }
    }

    /// Takes the breakpoint or watchpoint hit that ended the last run, if any.
    pub fn take_trigger_hit(&mut self) -> Option<TriggerHit> {
        self.ram.take_trigger_hit()
    }

    /// Returns the hart that executed the last step or is about to execute the next one.
    #[must_use]
    pub fn current_hart(&self) -> usize {
        self.current_hart_index
    }

    /// Releases guest RAM that is no longer in use.
    pub(crate) fn release_memory(&mut self, memory: Option<Memory>) {
        match memory {
            Some(Memory::Owned(bytes)) => self.retired_ram = RetiredRam::new(bytes),
            Some(external) => self.memory_source.release(external),
            None => {}
        }
    }

    /// Returns the current virtual time.
    pub(crate) fn now(&self) -> VirtTime {
        self.clock.time_at(Icount(self.icount))
    }

    /// Returns the steps per quantum. A single hart is never switched out, so its quantum is long.
    fn quantum(&self) -> u64 {
        if self.harts.len() == 1 { 1 << 20 } else { QUANTUM_STEPS }
    }

    /// Returns the interrupt lines into a hart's `mip`: those of the board and the expired timers.
    pub(crate) fn irq_lines(&self, hart: usize) -> u64 {
        let board = self.board.pending_interrupts(hart) & (irq::MSI | irq::SEI | irq::MEI);
        board | self.harts[hart].csrs.timer_lines(self.board.mtimecmp(hart), self.now())
    }

    /// Returns the deadline of the hart's next timer interrupt that is enabled and not yet pending.
    fn next_timer(&self, hart: usize, irq_lines: u64) -> Option<VirtTime> {
        let csrs = &self.harts[hart].csrs;
        let armed_interrupts = csrs.mie & !irq_lines;
        let machine_deadline = (armed_interrupts & irq::MTI != 0).then(|| self.board.mtimecmp(hart));
        let supervisor_deadline =
            (armed_interrupts & irq::STI != 0 && csrs.menvcfg & envcfg::STCE != 0).then_some(csrs.stimecmp);
        let ticks = machine_deadline.unwrap_or(u64::MAX).min(supervisor_deadline.unwrap_or(u64::MAX));
        ticks.checked_mul(NS_PER_TICK).map(VirtTime)
    }

    /// Returns whether a hart would execute a step if scheduled.
    fn is_runnable(&self, hart: usize) -> bool {
        match self.harts[hart].activity {
            Activity::Running => true,
            Activity::Stopped => false,
            Activity::Waiting => {
                let csrs = &self.harts[hart].csrs;
                (csrs.mip | self.irq_lines(hart)) & csrs.mie != 0
            }
        }
    }

    /// Returns the hart that executes the next step, if any is runnable.
    fn next_hart(&self) -> Option<usize> {
        let count = self.harts.len();
        if self.quantum_left > 0 && self.is_runnable(self.current_hart_index) {
            return Some(self.current_hart_index);
        }
        (1..=count).map(|i| (self.current_hart_index + i) % count).find(|&hart| self.is_runnable(hart))
    }

    /// Makes `hart` the current hart. A switch or an expired quantum starts a full quantum.
    pub(crate) fn schedule_hart(&mut self, hart: usize) {
        if hart != self.current_hart_index {
            self.harts[self.current_hart_index].reservation = NO_RESERVATION;
        }
        if hart != self.current_hart_index || self.quantum_left == 0 {
            self.quantum_left = self.quantum();
        }
        self.current_hart_index = hart;
        self.harts[hart].activity = Activity::Running;
    }

    /// Returns the earliest timer deadline that would wake a hart.
    fn wake_time(&self) -> Option<VirtTime> {
        (0..self.harts.len())
            .filter(|&hart| self.harts[hart].activity == Activity::Waiting)
            .filter_map(|hart| self.next_timer(hart, self.irq_lines(hart)))
            .min()
    }

    /// Drops the cached translations and decoded instructions that page table writes, or stores outside the interpreter
    /// loop, have invalidated.
    pub(crate) fn invalidate_stale_caches(&mut self) {
        if !self.ram.is_stale() {
            return;
        }
        self.code.invalidate_written(&mut self.ram);
        while let Some(stale) = self.ram.take_stale_translation() {
            for hart in self.harts.iter_mut() {
                hart.invalidate_translation(&mut self.ram, stale);
            }
        }
        if self.ram.stale_translations() {
            self.flush_translations();
        }
    }

    fn flush_translations(&mut self) {
        self.ram.clear_table_flags();
        for hart in self.harts.iter_mut() {
            hart.flush_translations(&mut self.ram);
        }
    }

    /// Drops every cache. Tests use this to verify that caches are not visible to the guest.
    pub fn clear_caches(&mut self) {
        self.invalidate_stale_caches();
        self.code.clear(&mut self.ram);
        self.flush_translations();
        if let Some(engine) = &mut self.engine {
            engine.clear();
        }
    }

    /// Runs the current hart until its next event: at least one step, at most up to `until`.
    pub(crate) fn run_current_hart(&mut self, until: u64) {
        let index = self.current_hart_index;
        let irq_lines = self.irq_lines(index);
        if let Some((number, mode)) = trap::deliverable_interrupt(&self.harts[index], irq_lines) {
            trap::take_interrupt(&mut self.harts[index], number, mode);
        }
        let timer = self.next_timer(index, irq_lines).map_or(u64::MAX, |time| self.clock.icount_reaching(time).0);
        let is_single_hart = self.harts.len() == 1;
        let end =
            until.min(timer.max(self.icount.saturating_add(1))).min(self.icount.saturating_add(self.quantum_left));
        while self.icount < end {
            let hart = &mut self.harts[index];
            let mut env = Env {
                board: &mut self.board,
                code: &self.code,
                clock: self.clock,
                icount_base: self.icount,
                steps_base: hart.steps,
                lines: irq_lines,
                builtin_sbi: self.builtin_sbi,
                is_single_hart,
                steps_started: 0,
                must_exit: false,
                fetch_miss: false,
                sbi_call: false,
                yielded: false,
            };
            let limit = end - self.icount;
            let steps = match &mut self.engine {
                Some(engine) => engine.run(&mut Guest::new(hart, &mut self.ram, &mut env), limit),
                None => execute::run::<false>(hart, &mut self.ram, &mut env, limit),
            };
            let must_exit = env.must_exit;
            let fetch_miss = env.fetch_miss;
            let sbi = env.sbi_call;
            let yielded = env.yielded;
            self.count_steps(steps);
            if yielded {
                self.quantum_left = 0;
            }
            if sbi {
                self.sbi_call();
            }
            if !fetch_miss || must_exit {
                return;
            }
            self.fill_fetch_tlb();
            self.invalidate_stale_caches();
        }
    }

    /// Counts steps of the current hart.
    fn count_steps(&mut self, steps: u64) {
        self.icount += steps;
        self.quantum_left = self.quantum_left.saturating_sub(steps);
        let hart = &mut self.harts[self.current_hart_index];
        hart.steps = hart.steps.wrapping_add(steps);
    }

    /// Fills the fetch TLB for the current hart's `pc`, or executes the faulting step.
    fn fill_fetch_tlb(&mut self) {
        if self.code.is_full() {
            self.code.clear(&mut self.ram);
            for hart in self.harts.iter_mut() {
                hart.flush_translations(&mut self.ram);
            }
        }
        let hart = &mut self.harts[self.current_hart_index];
        if let Err(exception) = fetch::fill_tlb(hart, &mut self.ram, &mut self.code) {
            trap::exception(hart, exception);
            self.count_steps(1);
        }
    }
}

impl Machine for RiscvMachine {
    fn icount(&self) -> Icount {
        Icount(self.icount)
    }

    fn time(&self) -> VirtTime {
        self.now()
    }

    fn run(&mut self, until: Icount) -> StopReason {
        let mut end = until.0;
        self.ram.begin_run();
        loop {
            if !self.board.outputs.is_empty() {
                return StopReason::Output;
            }
            if self.board.is_halted() {
                return StopReason::Halted;
            }
            self.retired_ram.free_batch();
            if self.board.is_reboot_pending() {
                if self.icount >= end {
                    return StopReason::Limit;
                }
                if !self.continue_reboot() {
                    return StopReason::Limit;
                }
                // Execute one step, so that no input can be applied between the reboot and that step. Then
                // return, because the reboot took as long as a million steps.
                end = self.icount + 1;
                continue;
            }
            let Some(hart) = self.next_hart() else { return StopReason::Idle { wake: self.wake_time() } };
            if self.icount >= end || self.ram.is_work_budget_spent() {
                return StopReason::Limit;
            }
            self.invalidate_stale_caches();
            self.schedule_hart(hart);
            self.run_current_hart(end);
        }
    }

    fn apply(&mut self, input: &Input) {
        for hart in self.harts.iter_mut() {
            hart.reservation = NO_RESERVATION;
        }
        match *input {
            Input::Clock { time, rate } => {
                self.clock = self.clock.adjusted(Icount(self.icount), time, rate);
            }
            _ => {
                let now = self.now();
                self.board.apply(&mut self.ram, now, input);
            }
        }
    }

    fn is_mid_step(&self) -> bool {
        self.incoming_checkpoint.is_some()
    }

    fn reboot_count(&self) -> u64 {
        self.board.reboot_count()
    }

    fn take_output(&mut self) -> Option<Output> {
        self.board.outputs.pop_front()
    }

    fn can_receive_packet(&self, slot: SlotId) -> bool {
        self.board.can_receive_packet(&self.ram, slot)
    }

    fn console_capacity(&self, console: ConsoleId) -> usize {
        self.board.console_capacity(console)
    }

    fn pending_requests(&self) -> Vec<Output> {
        self.board.pending_requests()
    }

    fn preemption(&self) -> Option<&dyn Preempt> {
        None
    }

    fn preemption_mut(&mut self) -> Option<&mut dyn Preempt> {
        None
    }
}

impl Replayable for RiscvMachine {
    fn prepare_digest(&mut self, max_pages: usize) -> bool {
        self.digester.prepare(&mut self.ram, max_pages)
    }

    fn digest(&mut self) -> Digest {
        self.state_digest()
    }

    fn boot_time_ns(&self) -> Option<u64> {
        Some(self.config.rtc_base_ns)
    }

    fn change_tracker(&mut self) -> Option<&mut dyn TrackChanges> {
        Some(self)
    }
}

impl TrackChanges for RiscvMachine {
    fn page_encoder(&mut self) -> Option<&mut PageEncoder> {
        Some(&mut self.page_encoder)
    }

    fn start_tracking(&mut self) {
        self.checkpoint_state = Default::default();
        self.page_encoder = Default::default();
        self.ram.start_tracking();
    }

    fn capture_changes(&mut self) {
        self.capture_checkpoint();
    }

    fn read_changes(&mut self, max_pages: usize, out: &mut Vec<u8>) -> bool {
        self.read_checkpoint(max_pages, out)
    }

    fn begin_apply_changes(&mut self, changes: Vec<u8>) -> Result<(), String> {
        self.begin_apply_checkpoint(changes).map_err(|error| error.to_string())
    }

    fn continue_apply_changes(&mut self, max_pages: usize) -> bool {
        self.apply_checkpoint_pages(max_pages)
    }

    fn stop_tracking(&mut self) {
        self.checkpoint_state = Default::default();
        self.page_encoder = Default::default();
        self.ram.stop_tracking();
    }
}

//! Out-of-line slow paths. On an exit from the middle of a block, they restore the hart's exact state: they
//! write back floating-point registers, reload spilled integer registers and identify the instruction to
//! [`crate::stubs::Stubs::emit_interpret`].

use super::Emitter;
use super::exits::{call_interpreter, exit_at, jump_via_table};
use super::float_cache::{CachedFloat, canonicalize, write_back};
use super::registers::{reapply_allocation, restore_default_allocation};
use super::tlb::TlbMiss;
use crate::asm::float::sse;
use crate::asm::{Alu, Asm, Cond, Fixup, R15, RAX, RCX, Width, Xmm};
use crate::block::PlannedInst;
use crate::block::registers::Allocation;
use crate::state::{self, StepInfo, engine_word};
use crate::stubs::Stubs;
use alloc::vec::Vec;

/// The slow path of the instruction being emitted.
#[derive(Default)]
pub(crate) struct PendingSlowPath {
    /// The jumps to the slow path.
    jumps: Vec<Fixup>,
    /// The TLB miss handler of the instruction's memory access.
    pub(super) miss: Option<TlbMiss>,
    /// The start of the access code, for retries.
    pub(super) start: u32,
    /// The floating-point registers that are dirty before the instruction.
    dirty: Vec<CachedFloat>,
    /// If set, the block must not resume after a call to the interpreter.
    pub(super) in_check_group: bool,
}

impl PendingSlowPath {
    pub(super) fn new(dirty: Vec<CachedFloat>, in_check_group: bool) -> Self {
        Self { dirty, in_check_group, ..Self::default() }
    }
}

pub(crate) enum SlowPath<'p> {
    /// Interprets one instruction and resumes.
    Interpret {
        from: Vec<Fixup>,
        miss: Option<TlbMiss>,
        info: StepInfo,
        /// The retry position, and the position after the instruction.
        start: u32,
        resume_at: u32,
        /// The floating-point registers that are dirty before the instruction, and those cached after it.
        dirty: Vec<CachedFloat>,
        cached: Vec<CachedFloat>,
        /// The block's allocation, unless it is the default.
        allocation: Option<&'p Allocation>,
    },
    /// Interprets a page-crossing instruction and continues in the next page.
    InterpretAcrossPage { from: Vec<Fixup>, info: StepInfo },
    /// The budget is too small for the block at `offset`, which has already subtracted `inst_count`.
    BudgetExhausted { from: Fixup, offset: u16, inst_count: u16, allocation: Option<&'p Allocation> },
    /// At least one of these registers is a NaN.
    CanonicalizeNan { from: Fixup, resume_at: u32, first: CachedFloat, second: Option<CachedFloat> },
    /// A fused multiply-add produced a NaN in `to`.
    FmaNan { from: Fixup, resume_at: u32, factors: [Xmm; 2], to: Xmm, double: bool },
    /// `fmin` or `fmax` of a NaN, with the operands' bits in rax and rcx, and the first one in xmm0.
    MinMaxNan { from: Fixup, resume_at: u32, second: u8, double: bool },
    /// A taken branch to another page, at `offset` from this page's start.
    BranchToOtherPage { from: Fixup, offset: i32 },
}

impl<'p> Emitter<'_, 'p> {
    /// Jumps to the instruction's slow path if `cond` holds.
    pub(super) fn slow_if(&mut self, cond: Cond) {
        let jump = self.asm.jcc(cond as u8);
        self.pending_slow_path.jumps.push(jump);
    }

    /// Ends the instruction's fast path and records its slow path, if any.
    pub(super) fn end_fast_path(&mut self, planned: &PlannedInst, needs_float: bool) {
        let PendingSlowPath { jumps, miss, start, dirty, in_check_group } =
            core::mem::take(&mut self.pending_slow_path);
        if jumps.is_empty() && miss.is_none() {
            return;
        }
        let info = StepInfo { needs_float, can_resume: !in_check_group, ..planned.step_info() };
        let resume_at = self.asm.here();
        let cached = self.floats.entries().collect();
        let allocation = self.allocation();
        self.slow_paths.push(SlowPath::Interpret {
            from: jumps,
            miss,
            info,
            start,
            resume_at,
            dirty,
            cached,
            allocation,
        });
    }

    /// Returns the block's allocation, unless it is the default.
    pub(super) fn allocation(&self) -> Option<&'p Allocation> {
        Some(&self.block.allocation).filter(|allocation| !allocation.is_default())
    }
}

struct SlowPathEmitter<'e, 'p> {
    asm: &'e mut Asm,
    stubs: &'e Stubs,
    /// The most recent allocation, with the offsets of the routines that undo and reapply it.
    allocation_routines: Option<(&'p Allocation, [u32; 2])>,
}

/// Emits a region's slow paths.
pub(super) fn emit(asm: &mut Asm, stubs: &Stubs, paths: Vec<SlowPath<'_>>) {
    let mut emitter = SlowPathEmitter { asm, stubs, allocation_routines: None };
    for path in paths {
        emitter.emit_path(path);
    }
}

impl<'p> SlowPathEmitter<'_, 'p> {
    fn emit_path(&mut self, path: SlowPath<'p>) {
        match path {
            SlowPath::Interpret { .. } => self.emit_interpret(path),
            SlowPath::InterpretAcrossPage { from, info } => {
                self.bind(from);
                call_interpreter(self.asm, self.stubs, info);
                jump_via_table(self.asm, self.stubs, i32::from(info.offset + info.len));
            }
            SlowPath::BudgetExhausted { from, offset, inst_count, allocation } => {
                let routines = allocation.map(|allocation| self.allocation_routines(allocation));
                self.asm.bind_here(from);
                if let Some([restore, _]) = routines {
                    self.asm.call(restore);
                }
                self.asm.alu_imm(Alu::Add, Width::Q, R15, i32::from(inst_count));
                self.asm.store_imm(Width::Q, engine_word(state::BUDGET_EXHAUSTED), 1);
                exit_at(self.asm, self.stubs, offset);
            }
            SlowPath::CanonicalizeNan { from, resume_at, first, second } => {
                self.asm.bind_here(from);
                for cached in [Some(first), second].into_iter().flatten() {
                    canonicalize(self.asm, cached);
                }
                self.asm.jmp_to(resume_at);
            }
            SlowPath::FmaNan { from, resume_at, factors, to, double } => {
                self.asm.bind_here(from);
                self.fma_nan(factors, to, double);
                self.asm.jmp_to(resume_at);
            }
            SlowPath::MinMaxNan { from, resume_at, second, double } => {
                self.asm.bind_here(from);
                self.min_max_nan(second, double);
                self.asm.jmp_to(resume_at);
            }
            SlowPath::BranchToOtherPage { from, offset } => {
                self.asm.bind_here(from);
                jump_via_table(self.asm, self.stubs, offset);
            }
        }
    }

    fn bind(&mut self, from: Vec<Fixup>) {
        for jump in from {
            self.asm.bind_here(jump);
        }
    }

    /// Emits a [`SlowPath::Interpret`].
    fn emit_interpret(&mut self, path: SlowPath<'p>) {
        let SlowPath::Interpret { mut from, miss, info, start, resume_at, dirty, cached, allocation } = path else {
            return;
        };
        let routines = allocation.map(|allocation| self.allocation_routines(allocation));
        if let Some(miss) = &miss {
            from.extend(&miss.failure_jumps);
            miss.emit(self.asm, self.stubs, &mut from);
        }
        self.bind(from);
        for &cached in dirty.iter() {
            write_back(self.asm, cached);
        }
        if let Some([restore, _]) = routines {
            self.asm.call(restore);
        }
        call_interpreter(self.asm, self.stubs, info);
        if !info.can_resume && miss.is_none() {
            return;
        }
        if let Some([_, reapply]) = routines {
            self.asm.call(reapply);
        }
        let is_free = |dirty: &CachedFloat| cached.iter().all(|other| other.xmm != dirty.xmm);
        // A retry may reach this path again and repeat the write-back, so reload these too.
        let for_retry = dirty.iter().filter(|dirty| miss.is_some() && is_free(dirty));
        for &CachedFloat { guest, double, xmm, .. } in cached.iter().chain(for_retry) {
            self.asm.load_xmm(double, xmm, state::float_register_slot(guest));
        }
        if miss.is_some() {
            self.asm.jcc_to(Cond::Ne, start);
        }
        if info.can_resume {
            self.asm.jmp_to(resume_at);
        }
    }

    /// Sets `to` to the canonical NaN. RISC-V raises invalid for infinity times zero with any addend, but the
    /// host does not if the addend is a quiet NaN. So compute the product alone, and keep its flags only if
    /// it is a NaN.
    fn fma_nan(&mut self, [first, second]: [Xmm; 2], to: Xmm, double: bool) {
        const PRODUCT: Xmm = Xmm(0);
        self.asm.store_or_load_mxcsr(true, engine_word(state::MXCSR));
        self.asm.mov_xmm(PRODUCT, first);
        self.asm.sse(sse::MUL, double, PRODUCT, second);
        self.asm.compare_float(true, double, PRODUCT, PRODUCT);
        let product_is_nan = self.asm.jcc(Cond::P as u8);
        self.asm.store_or_load_mxcsr(false, engine_word(state::MXCSR));
        self.asm.bind_here(product_is_nan);
        self.asm.load_xmm(double, to, engine_word(if double { state::NAN_DOUBLE } else { state::NAN_SINGLE }));
    }

    /// Sets rax to the operand that is not a NaN, or else to the canonical NaN. See [`SlowPath::MinMaxNan`].
    fn min_max_nan(&mut self, second: u8, double: bool) {
        const FIRST: Xmm = Xmm(0);
        self.asm.compare_float(true, double, FIRST, FIRST);
        let first_is_number = self.asm.jcc(Cond::Np as u8);
        self.asm.mov(RAX, RCX);
        self.asm.load_xmm(double, FIRST, state::float_register_slot(second));
        self.asm.compare_float(true, double, FIRST, FIRST);
        let second_is_number = self.asm.jcc(Cond::Np as u8);
        self.asm.mov_imm(RAX, state::CANONICAL_NANS[usize::from(!double)]);
        self.asm.bind_here(second_is_number);
        self.asm.bind_here(first_is_number);
    }

    /// Returns the routines that undo and reapply `allocation` around a call to the interpreter, emitting them if
    /// necessary.
    fn allocation_routines(&mut self, allocation: &'p Allocation) -> [u32; 2] {
        if let Some((cached_allocation, offsets)) = self.allocation_routines
            && core::ptr::eq(cached_allocation, allocation)
        {
            return offsets;
        }
        let restore_routine = self.asm.here();
        restore_default_allocation(self.asm, allocation);
        self.asm.ret();
        let reapply_routine = self.asm.here();
        reapply_allocation(self.asm, allocation);
        self.asm.ret();
        self.allocation_routines = Some((allocation, [restore_routine, reapply_routine]));
        [restore_routine, reapply_routine]
    }
}

//! Out-of-line slow paths. On an exit from the middle of a block, they restore the hart's exact state: they
//! write back floating-point registers, reload spilled integer registers and identify the instruction to
//! [`crate::stubs::Stubs::step`].

use super::Emitter;
use super::exits::{exit_at, jump_far, step};
use super::float_cache::{CachedFloat, canonicalize, write_back};
use super::registers::{reassign, restore};
use super::tlb::TlbMiss;
use crate::asm::float::sse;
use crate::asm::{Alu, Asm, Cond, Fixup, R15, RAX, RCX, Width, Xmm};
use crate::block::PlannedInst;
use crate::block::registers::Allocation;
use crate::state::{self, StepInfo, word};
use crate::stubs::Stubs;
use alloc::vec::Vec;

/// The slow path of the instruction being emitted.
#[derive(Default)]
pub(crate) struct PendingSlowPath {
    /// The jumps to the slow path.
    from: Vec<Fixup>,
    /// The TLB miss handler of the instruction's memory access.
    pub(super) miss: Option<TlbMiss>,
    /// The start of the access code, for retries.
    pub(super) start: u32,
    /// The floating-point registers that are dirty before the instruction.
    dirty: Vec<CachedFloat>,
    /// If set, the block must not resume after an interpreted step.
    pub(super) in_check_group: bool,
}

impl PendingSlowPath {
    pub(super) fn new(dirty: Vec<CachedFloat>, in_check_group: bool) -> Self {
        Self { dirty, in_check_group, ..Self::default() }
    }
}

pub(crate) enum SlowPath<'p> {
    /// Interprets one instruction and resumes.
    Step {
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
    StepAcrossPage { from: Vec<Fixup>, info: StepInfo },
    /// The budget is too small for the block at `offset`, which has already subtracted `steps`.
    BudgetExhausted { from: Fixup, offset: u16, steps: u16, allocation: Option<&'p Allocation> },
    /// At least one of these registers is a NaN.
    CanonicalizeNan { from: Fixup, resume_at: u32, first: CachedFloat, second: Option<CachedFloat> },
    /// A fused multiply-add produced a NaN in `to`.
    FmaNan { from: Fixup, resume_at: u32, factors: [Xmm; 2], to: Xmm, double: bool },
    /// `fmin` or `fmax` of a NaN, with the operands' bits in rax and rcx, and the first one in xmm0.
    MinMaxNan { from: Fixup, resume_at: u32, second: u8, double: bool },
    /// A taken branch to another page, at `offset` from this page's start.
    Far { from: Fixup, offset: i32 },
}

impl<'p> Emitter<'_, 'p> {
    /// Jumps to the instruction's slow path if `cond` holds.
    pub(super) fn slow_if(&mut self, cond: Cond) {
        let jump = self.asm.jcc(cond as u8);
        self.pending.from.push(jump);
    }

    /// Ends the instruction's fast path and records its slow path, if any.
    pub(super) fn end_fast_path(&mut self, planned: &PlannedInst, needs_float: bool) {
        let PendingSlowPath { from, miss, start, dirty, in_check_group } = core::mem::take(&mut self.pending);
        if from.is_empty() && miss.is_none() {
            return;
        }
        let info = StepInfo { needs_float, can_resume: !in_check_group, ..planned.info() };
        let (resume_at, cached, allocation) = (self.asm.here(), self.floats.all().collect(), self.allocation());
        self.slow_paths.push(SlowPath::Step { from, miss, info, start, resume_at, dirty, cached, allocation });
    }

    /// Returns the block's allocation, unless it is the default.
    pub(super) fn allocation(&self) -> Option<&'p Allocation> {
        Some(&self.block.allocation).filter(|allocation| !allocation.is_default())
    }
}

struct SlowPathEmitter<'e, 'p> {
    asm: &'e mut Asm,
    stubs: &'e Stubs,
    /// The most recent allocation, with the offsets of its restore and reassign routines.
    routines: Option<(&'p Allocation, [u32; 2])>,
}

/// Emits a region's slow paths.
pub(super) fn emit(asm: &mut Asm, stubs: &Stubs, paths: Vec<SlowPath<'_>>) {
    let mut emitter = SlowPathEmitter { asm, stubs, routines: None };
    for path in paths {
        emitter.emit_path(path);
    }
}

impl<'p> SlowPathEmitter<'_, 'p> {
    fn emit_path(&mut self, path: SlowPath<'p>) {
        match path {
            SlowPath::Step { .. } => self.step(path),
            SlowPath::StepAcrossPage { from, info } => {
                self.bind(from);
                step(self.asm, self.stubs, info);
                jump_far(self.asm, self.stubs, i32::from(info.offset + info.len));
            }
            SlowPath::BudgetExhausted { from, offset, steps, allocation } => {
                let routines = allocation.map(|allocation| self.routines(allocation));
                self.asm.bind_here(from);
                routines.into_iter().for_each(|[restore, _]| self.asm.call(restore));
                self.asm.alu_imm(Alu::Add, Width::Q, R15, i32::from(steps));
                self.asm.store_imm(Width::Q, word(state::BUDGET_EXHAUSTED), 1);
                exit_at(self.asm, self.stubs, offset);
            }
            SlowPath::CanonicalizeNan { from, resume_at, first, second } => {
                self.asm.bind_here(from);
                [Some(first), second].into_iter().flatten().for_each(|cached| canonicalize(self.asm, cached));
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
            SlowPath::Far { from, offset } => {
                self.asm.bind_here(from);
                jump_far(self.asm, self.stubs, offset);
            }
        }
    }

    fn bind(&mut self, from: Vec<Fixup>) {
        from.into_iter().for_each(|jump| self.asm.bind_here(jump));
    }

    /// Emits a [`SlowPath::Step`].
    fn step(&mut self, path: SlowPath<'p>) {
        let SlowPath::Step { mut from, miss, info, start, resume_at, dirty, cached, allocation } = path else {
            return;
        };
        let routines = allocation.map(|allocation| self.routines(allocation));
        if let Some(miss) = &miss {
            from.extend(&miss.failure_jumps);
            miss.emit(self.asm, self.stubs, &mut from);
        }
        self.bind(from);
        dirty.iter().for_each(|&cached| write_back(self.asm, cached));
        routines.into_iter().for_each(|[restore, _]| self.asm.call(restore));
        step(self.asm, self.stubs, info);
        if !info.can_resume && miss.is_none() {
            return;
        }
        routines.into_iter().for_each(|[_, assign_again]| self.asm.call(assign_again));
        let is_free = |dirty: &CachedFloat| cached.iter().all(|other| other.xmm != dirty.xmm);
        // A retry may reach this path again and repeat the write-back, so reload these too.
        let for_retry = dirty.iter().filter(|dirty| miss.is_some() && is_free(dirty));
        for &CachedFloat { guest, double, xmm, .. } in cached.iter().chain(for_retry) {
            self.asm.load_xmm(double, xmm, state::f(guest));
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
        self.asm.mxcsr(true, word(state::MXCSR));
        self.asm.mov_xmm(PRODUCT, first);
        self.asm.sse(sse::MUL, double, PRODUCT, second);
        self.asm.compare(true, double, PRODUCT, PRODUCT);
        let product_is_nan = self.asm.jcc(Cond::P as u8);
        self.asm.mxcsr(false, word(state::MXCSR));
        self.asm.bind_here(product_is_nan);
        self.asm.load_xmm(double, to, word(if double { state::NAN_DOUBLE } else { state::NAN_SINGLE }));
    }

    /// Sets rax to the operand that is not a NaN, or else to the canonical NaN. See [`SlowPath::MinMaxNan`].
    fn min_max_nan(&mut self, second: u8, double: bool) {
        const FIRST: Xmm = Xmm(0);
        self.asm.compare(true, double, FIRST, FIRST);
        let first_is_number = self.asm.jcc(Cond::Np as u8);
        self.asm.mov(RAX, RCX);
        self.asm.load_xmm(double, FIRST, state::f(second));
        self.asm.compare(true, double, FIRST, FIRST);
        let second_is_number = self.asm.jcc(Cond::Np as u8);
        self.asm.mov_imm(RAX, state::CANONICAL_NANS[usize::from(!double)]);
        self.asm.bind_here(second_is_number);
        self.asm.bind_here(first_is_number);
    }

    /// Returns the routines that restore and reassign `allocation` around a step, emitting them if necessary.
    fn routines(&mut self, allocation: &'p Allocation) -> [u32; 2] {
        if let Some((known, offsets)) = self.routines
            && core::ptr::eq(known, allocation)
        {
            return offsets;
        }
        let before = self.asm.here();
        restore(self.asm, allocation);
        self.asm.ret();
        let after = self.asm.here();
        reassign(self.asm, allocation);
        self.asm.ret();
        self.routines = Some((allocation, [before, after]));
        [before, after]
    }
}

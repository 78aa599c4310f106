//! Emits host code from block plans. An [`Emitter`] appends one block to the region's [`RegionOutput`]. It tracks the
//! cached floating-point registers, the content of rax and the current instruction's slow path.
//!
//! - `integer`, `bits`, `float`, `convert`, `atomic`, `system`, `float_csr`, `clock`, `memory`: instructions.
//! - `select`: fused pairs and conditional moves.
//! - `registers`, `float_cache`: integer and floating-point operands.
//! - `tlb`: address translation.
//! - `straddle`: page-crossing instructions.
//! - `exits`: block exits.
//! - `slow`: out-of-line slow paths.

mod atomic;
mod bits;
mod clock;
mod convert;
mod exits;
mod float;
mod float_cache;
mod float_csr;
mod integer;
mod memory;
mod registers;
mod select;
mod slow;
mod straddle;
mod system;
mod tlb;

use crate::asm::{Alu, Asm, Cond, Fixup, R15, Reg, Width};
use crate::block::classify::{is_atomic_or_cbo_zero, is_csr, is_float_compute};
use crate::block::{Block, BlockOp, Execution, PlannedInst, Successor};
use crate::region::{Region, UnresolvedJump};
use crate::state::{self, engine_word};
use crate::stubs::Stubs;
use alloc::vec::Vec;
use float_cache::FloatCache;
use pollux_isa::Opcode as Op;
use slow::{PendingSlowPath, SlowPath};

/// Loops are aligned for the host's instruction fetch.
const LOOP_ALIGNMENT: u32 = 32;

/// Settings shared by all blocks of a region.
#[derive(Clone, Copy)]
pub(crate) struct EmitContext<'a> {
    pub(crate) stubs: &'a Stubs,
    /// The half of the address space (0 or 1) that probably contains the code.
    pub(crate) address_half: usize,
}

/// The region emitted so far.
pub(crate) struct RegionOutput<'p> {
    asm: Asm,
    entries: Vec<(u16, u32)>,
    /// Jumps to blocks of this page.
    jumps: Vec<(u16, Fixup)>,
    slow_paths: Vec<SlowPath<'p>>,
    /// The floating-point register cache. Cleared for each block, except for its round-robin position.
    floats: FloatCache,
}

/// The emission state of one block.
pub(crate) struct Emitter<'o, 'p> {
    context: EmitContext<'p>,
    block: &'p Block,
    asm: &'o mut Asm,
    jumps: &'o mut Vec<(u16, Fixup)>,
    slow_paths: &'o mut Vec<SlowPath<'p>>,
    /// Floating-point registers in xmm registers.
    floats: &'o mut FloatCache,
    /// Whether the block has already checked that floating point is enabled.
    float_checked: bool,
    /// If rax holds an addend (the offset from a virtual to a host address), the index of the engine word (see `state`)
    /// that it came from.
    addend_in_rax: Option<usize>,
    /// A guest register that is temporarily in another host register.
    register_override: Option<(u8, Reg)>,
    /// The current instruction's slow path.
    pending_slow_path: PendingSlowPath,
}

/// Emits a region's hot and cold code at `bases`. `translated_block_at` looks up previously translated blocks.
pub(crate) fn emit_region(
    blocks: &[Block],
    bases: (u32, u32),
    context: EmitContext<'_>,
    translated_block_at: &dyn Fn(u16) -> Option<u32>,
) -> Region {
    let mut output = RegionOutput {
        asm: Asm::new(bases.0),
        entries: Vec::with_capacity(blocks.len()),
        jumps: Vec::new(),
        slow_paths: Vec::new(),
        floats: FloatCache::default(),
    };
    for block in blocks {
        if block.is_self_loop && block.allocation.is_default() {
            output.asm.align(LOOP_ALIGNMENT);
        }
        output.entries.push((block.offset, output.asm.here()));
        Emitter::new(&mut output, context, block).block();
    }
    let RegionOutput { mut asm, entries, jumps, slow_paths, .. } = output;
    asm.start_section(bases.1);
    slow::emit(&mut asm, context.stubs, slow_paths);
    let position_of = |target: u16| {
        let local = entries.iter().find(|(offset, _)| *offset == target).map(|&(_, position)| position);
        local.or_else(|| translated_block_at(target))
    };
    let links = link_jumps(&mut asm, context.stubs, jumps, &position_of);
    let ranges = blocks.iter().map(|block| (block.offset, block.end)).collect();
    let (bytes, cold) = asm.finish();
    Region { hot: bytes, cold, entries, unresolved_jumps: links, ranges }
}

/// Binds jumps to their blocks. Jumps to untranslated blocks exit translated code and are returned for later
/// patching.
fn link_jumps(
    asm: &mut Asm,
    stubs: &Stubs,
    jumps: Vec<(u16, Fixup)>,
    position_of: &dyn Fn(u16) -> Option<u32>,
) -> Vec<UnresolvedJump> {
    let mut links: Vec<UnresolvedJump> = Vec::new();
    let mut exits: Vec<(u16, u32)> = Vec::new();
    for (target, jump) in jumps {
        if let Some(position) = position_of(target) {
            asm.bind(jump, position);
            continue;
        }
        let existing_exit = exits.iter().find(|(exit, _)| *exit == target).map(|&(_, position)| position);
        let exit = existing_exit.unwrap_or_else(|| {
            let position = asm.here();
            exits::exit_at(asm, stubs, target);
            exits.push((target, position));
            position
        });
        asm.bind(jump, exit);
        links.push(UnresolvedJump { target, position: jump.0 });
    }
    links
}

impl<'o, 'p> Emitter<'o, 'p> {
    fn new(output: &'o mut RegionOutput<'p>, context: EmitContext<'p>, block: &'p Block) -> Self {
        let RegionOutput { asm, jumps, slow_paths, floats, .. } = output;
        floats.clear();
        Self {
            context,
            block,
            asm,
            jumps,
            slow_paths,
            floats,
            float_checked: false,
            addend_in_rax: None,
            register_override: None,
            pending_slow_path: PendingSlowPath::default(),
        }
    }

    /// Emits the block. The generated code subtracts the block's instructions from the budget on entry, or exits if the
    /// budget is too small.
    fn block(&mut self) {
        let block = self.block;
        self.asm.alu_imm(Alu::Sub, Width::Q, R15, i32::from(block.inst_count));
        let from = self.asm.jcc(Cond::L as u8);
        let offset = block.offset;
        let steps = block.inst_count;
        self.slow_paths.push(SlowPath::BudgetExhausted { from, offset, inst_count: steps, allocation: None });
        if let Some(next_page) = block.next_page {
            self.check_next_page(next_page);
        }
        registers::apply_allocation(self.asm, &block.allocation);
        if block.is_self_loop && !block.allocation.is_default() {
            self.asm.align(LOOP_ALIGNMENT);
        }
        let body = self.asm.here();
        for op in &block.ops {
            match op {
                BlockOp::Single(planned) => self.emit_single(planned),
                BlockOp::Fused(fused) => self.fused_pair(*fused),
                BlockOp::ConditionalMove { branch, first, skipped, instructions } => {
                    self.conditional_move(*branch, *first, skipped, *instructions);
                }
            }
        }
        self.write_back_all();
        self.terminate(body);
        match block.successor {
            Successor::NextInPlan(_) | Successor::Indirect => {}
            Successor::SamePage(target) => {
                let jump = self.asm.jmp();
                self.jumps.push((target, jump));
            }
            Successor::ViaJumpTable(offset) => exits::jump_via_table(self.asm, self.context.stubs, offset),
        }
    }

    /// Prepares the float cache and slow path, then emits a non-jump instruction.
    fn emit_single(&mut self, planned: &PlannedInst) {
        if let Some(guest) = self.floats.begin_instruction() {
            self.write_back(guest);
        }
        self.pending_slow_path = PendingSlowPath::new(self.floats.dirty().collect(), planned.in_check_group);
        self.emit_instruction(planned);
    }

    /// Emits a non-jump instruction.
    fn emit_instruction(&mut self, planned: &PlannedInst) {
        let inst = planned.decoded.inst;
        if !self.preserves_rax(inst) {
            self.addend_in_rax = None;
        }
        match planned.execution {
            Execution::Nop => {}
            Execution::Interpreted => self.emit_interpreter_call(planned),
            Execution::Translated => self.emit_translated(planned),
        }
    }

    fn emit_translated(&mut self, planned: &PlannedInst) {
        let inst = planned.decoded.inst;
        match inst.opcode {
            Op::Lb => self.load(planned, 1, true),
            Op::Lh => self.load(planned, 2, true),
            Op::Lw => self.load(planned, 4, true),
            Op::Lbu => self.load(planned, 1, false),
            Op::Lhu => self.load(planned, 2, false),
            Op::Lwu => self.load(planned, 4, false),
            Op::Ld => self.load(planned, 8, false),
            Op::Sb => self.store(planned, 1),
            Op::Sh => self.store(planned, 2),
            Op::Sw => self.store(planned, 4),
            Op::Sd => self.store(planned, 8),
            Op::Flw => self.load_float(planned, false),
            Op::Fld => self.load_float(planned, true),
            Op::Fsw => self.store_float(planned, false),
            Op::Fsd => self.store_float(planned, true),
            Op::Pause | Op::WrsNto | Op::WrsSto => self.pause(planned),
            Op::SfenceVma => self.sfence_vma(planned),
            opcode if is_float_compute(opcode) => self.emit_float(planned),
            opcode if is_atomic_or_cbo_zero(opcode) => self.atomic(planned),
            opcode if is_csr(opcode) => self.emit_csr(planned),
            _ => {
                let emitted = self.try_emit_base_integer(planned.decoded)
                    || self.try_emit_mul_div(inst)
                    || self.try_emit_bitmanip(inst);
                assert!(emitted, "{inst:?} is neither translated nor interpreted");
            }
        }
    }

    /// Emits an unconditional call to the interpreter.
    fn emit_interpreter_call(&mut self, planned: &PlannedInst) {
        self.write_back_all();
        exits::call_interpreter(self.asm, self.context.stubs, planned.step_info());
        self.float_checked = false;
        self.floats.clear();
    }

    /// Emits `pause` or `wrs`, which yield the rest of the hart's time slice if there are other harts.
    fn pause(&mut self, planned: &PlannedInst) {
        self.asm.cmp_byte(engine_word(state::SINGLE_HART), 0);
        self.slow_if(Cond::E);
        self.end_fast_path(planned, false);
        self.float_checked = false;
    }

    /// Returns whether an instruction's code preserves rax or updates `addend_in_rax` itself.
    fn preserves_rax(&self, inst: pollux_isa::Inst) -> bool {
        match inst.opcode {
            Op::Lb | Op::Lh | Op::Lw | Op::Lbu | Op::Lhu | Op::Lwu | Op::Ld => true,
            Op::Sb | Op::Sh | Op::Sw | Op::Sd | Op::Flw | Op::Fld | Op::Fsw | Op::Fsd => true,
            Op::Addi => self.host_register(inst.rd).is_some(),
            _ => false,
        }
    }
}

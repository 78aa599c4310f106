//! Emits `rdtime`. Virtual time is a linear function of the instruction count, which translated code derives from the
//! remaining instruction budget.
//!
//! Source: unprivileged specification, "Zicntr"; `pollux_types::Clock`.

use super::Emitter;
use crate::asm::{Alu, Cond, R15, RAX, RCX, RDX, Shift, Unary, Width, indexed};
use crate::block::PlannedInst;
use crate::state::{self, engine_word, hart_field};
use pollux_riscv::engine::layout;

impl Emitter<'_, '_> {
    /// Translates a read of `time`.
    pub(super) fn read_time(&mut self, planned: &PlannedInst) {
        self.asm.load_extended(1, false, RAX, hart_field(layout::MODE).into());
        self.asm.alu_imm(Alu::Cmp, Width::Q, indexed(engine_word(state::TIME_READABLE_BY_MODE), RAX, 3), 0);
        self.slow_if(Cond::E);
        self.asm.load(Width::Q, RAX, engine_word(state::TIME_STEPS));
        self.asm.alu(Alu::Sub, Width::Q, RAX, R15);
        self.asm.alu_imm(Alu::Sub, Width::Q, RAX, i32::from(planned.unexecuted));
        self.asm.unary(Unary::Mul, Width::Q, engine_word(state::TIME_RATE));
        self.asm.mov(RCX, RDX);
        self.asm.shift_imm(Shift::Shr, Width::Q, RCX, 32);
        self.slow_if(Cond::Ne);
        self.asm.shift_imm(Shift::Shr, Width::Q, RAX, 32);
        self.asm.shift_imm(Shift::Shl, Width::Q, RDX, 32);
        self.asm.alu(Alu::Or, Width::Q, RAX, RDX);
        self.asm.alu(Alu::Add, Width::Q, RAX, engine_word(state::TIME_BASE));
        self.slow_if(Cond::B);
        self.asm.mov_imm(RDX, 0);
        self.asm.mov_imm(RCX, layout::NS_PER_TICK);
        self.asm.unary(Unary::Div, Width::Q, RCX);
        self.write_register(planned.decoded.inst.rd, RAX);
        self.end_fast_path(planned, false);
        self.float_checked = false;
    }
}

//! Emits accesses to `fflags`, `frm` and `fcsr`, which compilers place around quiet comparisons, square roots and
//! emulated operations.
//!
//! The fast path requires floating point to be enabled, dirty and rounding to nearest, so `frm` is zero and stays zero.
//! The exception flags are the union of the hart's and MXCSR's. Source: unprivileged specification, "Floating-Point
//! Control and Status Register".

use super::Emitter;
use crate::asm::{Alu, Cond, RAX, RCX, Width, indexed};
use crate::block::PlannedInst;
use crate::block::classify::{FRM_BITS, csr_number};
use crate::block::registers::X0;
use crate::state::{self, engine_word, hart_field};
use pollux_isa::{Inst, Opcode as Op, csr};
use pollux_riscv::engine::layout;

const FFLAGS_MASK: i32 = 31;
const FCSR_FRM_SHIFT: u8 = 5;

impl Emitter<'_, '_> {
    /// Emits an access to `fflags`, `frm` or `fcsr`.
    pub(super) fn float_csr(&mut self, planned: &PlannedInst) {
        let inst = planned.decoded.inst;
        self.require_float_fast_path();
        self.check_rounding_unchanged(inst);
        if csr_number(inst) == csr::FRM {
            self.asm.mov_imm(RAX, 0);
        } else {
            self.access_fflags(inst);
        }
        self.write_register(inst.rd, RAX);
        self.end_fast_path(planned, true);
        self.float_checked = true;
    }

    /// Takes the slow path if the instruction would change the rounding mode.
    fn check_rounding_unchanged(&mut self, inst: Inst) {
        let bits = match csr_number(inst) {
            csr::FRM => FRM_BITS,
            csr::FCSR => FRM_BITS << FCSR_FRM_SHIFT,
            _ => return,
        };
        // Clearing bits, or setting them from x0, leaves `frm` at zero.
        if inst.opcode == Op::Csrrw || (inst.opcode == Op::Csrrs && inst.rs1 != X0) {
            self.copy_register(inst.rs1, RCX);
            self.asm.alu_imm(Alu::And, Width::D, RCX, bits);
            self.slow_if(Cond::Ne);
        }
    }

    /// Reads the old exception flags into rax and applies the instruction's write.
    fn access_fflags(&mut self, inst: Inst) {
        let immediate = matches!(inst.opcode, Op::Csrrwi | Op::Csrrsi | Op::Csrrci);
        let swaps = matches!(inst.opcode, Op::Csrrw | Op::Csrrwi);
        let writes = swaps || inst.rs1 != X0;
        if !swaps || inst.rd != X0 {
            self.asm.store_or_load_mxcsr(true, engine_word(state::MXCSR));
            self.asm.load(Width::D, RAX, engine_word(state::MXCSR));
            self.asm.alu_imm(Alu::And, Width::D, RAX, state::MXCSR_EXCEPTIONS as i32);
            self.asm.load_extended(1, false, RAX, indexed(engine_word(state::FFLAGS_LOOKUP), RAX, 0).into());
            self.asm.alu(Alu::Or, Width::Q, RAX, hart_field(layout::FFLAGS));
        }
        if !writes {
            return;
        }
        if immediate {
            self.asm.mov_imm(RCX, u64::from(inst.rs1));
        } else {
            self.copy_register(inst.rs1, RCX);
            self.asm.alu_imm(Alu::And, Width::D, RCX, FFLAGS_MASK);
        }
        match inst.opcode {
            Op::Csrrs | Op::Csrrsi => self.asm.alu(Alu::Or, Width::D, RCX, RAX),
            Op::Csrrc | Op::Csrrci => {
                // Keep the flags that are not in the mask.
                self.asm.alu_imm(Alu::Xor, Width::D, RCX, FFLAGS_MASK);
                self.asm.alu(Alu::And, Width::D, RCX, RAX);
            }
            _ => {}
        }
        self.asm.store(Width::Q, hart_field(layout::FFLAGS), RCX);
        self.asm.store_or_load_mxcsr(false, engine_word(state::MXCSR_RESET_VALUE));
    }
}

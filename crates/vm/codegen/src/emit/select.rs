//! Emits fused instruction pairs and if-conversion. A branch over a few instructions becomes a conditional move, which
//! needs no branch prediction.
//!
//! The block charges the skippable instructions to the instruction budget and refunds them if they are skipped. They
//! only compute one register, so the speculation is not observable.

use super::Emitter;
use crate::asm::{R15, RAX, RCX, RDX, Shift, Width, at};
use crate::block::BlockOp;
use crate::block::fuse::Fused;
use crate::block::registers::source_registers;
use pollux_isa::Inst;

impl Emitter<'_, '_> {
    /// Emits a branch and the instructions that it may skip, all of which write the `rd` of `first`.
    pub(super) fn conditional_move(&mut self, branch: Inst, first: Inst, skipped: &[BlockOp], instructions: u8) {
        let rd = first.rd;
        self.addend_in_rax = None;
        if source_registers(first).contains(&Some(rd)) {
            self.copy_register(rd, RDX);
        }
        self.register_override = Some((rd, RDX));
        for op in skipped {
            match op {
                BlockOp::Single(planned) => self.emit_instruction(planned),
                BlockOp::Fused(fused) => self.fused_pair(*fused),
                BlockOp::ConditionalMove { .. } => debug_assert!(false, "skipped instructions cannot contain a branch"),
            }
        }
        self.register_override = None;
        let taken = self.emit_branch_compare(branch);
        self.asm.lea(RCX, at(R15, i32::from(instructions)));
        self.asm.cmov(taken, Width::Q, R15, RCX);
        self.write_register_if(taken ^ 1, rd, RDX);
    }

    /// Emits a fused pair.
    pub(super) fn fused_pair(&mut self, fused: Fused) {
        self.addend_in_rax = None;
        match fused {
            Fused::Constant { rd, value } => {
                let to = self.dest_register(rd, false, RAX);
                self.asm.mov_imm(to, value as u64);
                self.write_register(rd, to);
            }
            Fused::Address { rd, offset } => {
                let to = self.dest_register(rd, false, RAX);
                self.page_relative_address(to, offset);
                self.write_register(rd, to);
            }
            Fused::Extend { rd, rs1, bytes, signed, shift } => {
                let to = self.dest_register(rd, false, RAX);
                let from = self.operand(rs1);
                self.asm.load_extended(bytes, signed, to, from);
                match (shift, signed) {
                    (0, _) => {}
                    (1.., _) => self.asm.shift_imm(Shift::Shl, Width::Q, to, shift as u8),
                    (_, true) => self.asm.shift_imm(Shift::Sar, Width::Q, to, shift.unsigned_abs() as u8),
                    (_, false) => self.asm.shift_imm(Shift::Shr, Width::Q, to, shift.unsigned_abs() as u8),
                }
                self.write_register(rd, to);
            }
        }
    }
}

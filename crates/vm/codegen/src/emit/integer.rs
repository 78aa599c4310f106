//! Emits the I and M extensions, in the order of the specification's chapters. See `bits` for bit manipulation and
//! `exits` for jumps.

use super::Emitter;
use crate::asm::{Alu, Cond, RAX, RCX, RDX, Shift, Unary, Width, at, at_indexed};
use crate::block::DecodedInst;
use crate::block::registers::X0;
use crate::state::{self, engine_word};
use pollux_isa::{Inst, Opcode as Op};

impl Emitter<'_, '_> {
    /// Emits a base integer instruction. Returns `false` for other opcodes.
    pub(super) fn try_emit_base_integer(&mut self, decoded: DecodedInst) -> bool {
        let inst = decoded.inst;
        let Inst { rd, rs1, rs2, imm, .. } = inst;
        match inst.opcode {
            Op::Lui => {
                let to = self.dest_register(rd, false, RAX);
                self.asm.mov_imm(to, i64::from(imm) as u64);
                self.write_register(rd, to);
            }
            Op::Auipc => {
                let to = self.dest_register(rd, false, RAX);
                self.asm.load(Width::Q, to, engine_word(state::PAGE_BASE));
                self.asm.alu_imm(Alu::Add, Width::Q, to, imm + i32::from(decoded.offset));
                self.write_register(rd, to);
            }
            Op::Addi => self.add_immediate(rd, rs1, imm),
            Op::Slti => self.set_less_immediate(inst, Cond::L),
            Op::Sltiu => self.set_less_immediate(inst, Cond::B),
            Op::Xori => self.alu_immediate(Alu::Xor, inst),
            Op::Ori => self.alu_immediate(Alu::Or, inst),
            Op::Andi => self.alu_immediate(Alu::And, inst),
            Op::Slli => self.shift_immediate(Shift::Shl, Width::Q, inst),
            Op::Srli => self.shift_immediate(Shift::Shr, Width::Q, inst),
            Op::Srai => self.shift_immediate(Shift::Sar, Width::Q, inst),
            Op::Add => self.alu_register(Alu::Add, Width::Q, rd, rs1, rs2),
            Op::Sub => self.alu_register(Alu::Sub, Width::Q, rd, rs1, rs2),
            Op::Xor => self.alu_register(Alu::Xor, Width::Q, rd, rs1, rs2),
            Op::Or => self.alu_register(Alu::Or, Width::Q, rd, rs1, rs2),
            Op::And => self.alu_register(Alu::And, Width::Q, rd, rs1, rs2),
            Op::Sll => self.shift_register(Shift::Shl, Width::Q, inst),
            Op::Srl => self.shift_register(Shift::Shr, Width::Q, inst),
            Op::Sra => self.shift_register(Shift::Sar, Width::Q, inst),
            Op::Slt => self.set_less(inst, Cond::L),
            Op::Sltu => self.set_less(inst, Cond::B),
            Op::Addiw => {
                let to = self.dest_register(rd, false, RAX);
                match self.host_register(rs1) {
                    _ if imm == 0 => {
                        let from = self.operand(rs1);
                        self.asm.load_extended(4, true, to, from);
                    }
                    Some(from) if rd != rs1 => {
                        self.asm.lea(to, at(from, imm));
                        self.asm.load_extended(4, true, to, to.into());
                    }
                    _ => {
                        self.copy_register(rs1, to);
                        self.asm.alu_imm(Alu::Add, Width::D, to, imm);
                        self.asm.load_extended(4, true, to, to.into());
                    }
                }
                self.write_register(rd, to);
            }
            Op::Slliw => self.shift_immediate(Shift::Shl, Width::D, inst),
            Op::Srliw => self.shift_immediate(Shift::Shr, Width::D, inst),
            Op::Sraiw => self.shift_immediate(Shift::Sar, Width::D, inst),
            Op::Addw => self.alu_register(Alu::Add, Width::D, rd, rs1, rs2),
            Op::Subw => self.alu_register(Alu::Sub, Width::D, rd, rs1, rs2),
            Op::Sllw => self.shift_register(Shift::Shl, Width::D, inst),
            Op::Srlw => self.shift_register(Shift::Shr, Width::D, inst),
            Op::Sraw => self.shift_register(Shift::Sar, Width::D, inst),
            _ => return false,
        }
        true
    }

    fn add_immediate(&mut self, rd: u8, rs1: u8, imm: i32) {
        if rd == rs1 {
            let operand = self.read_write_operand(rd);
            return self.asm.alu_imm(Alu::Add, Width::Q, operand, imm);
        }
        let to = self.dest_register(rd, false, RAX);
        match self.host_register(rs1) {
            _ if rs1 == X0 => self.asm.mov_imm(to, i64::from(imm) as u64),
            Some(reg) if imm != 0 => self.asm.lea(to, at(reg, imm)),
            _ => {
                self.copy_register(rs1, to);
                if imm != 0 {
                    self.asm.alu_imm(Alu::Add, Width::Q, to, imm);
                }
            }
        }
        self.write_register(rd, to);
    }

    fn alu_immediate(&mut self, op: Alu, inst: Inst) {
        let to = self.dest_register(inst.rd, false, RAX);
        self.copy_register(inst.rs1, to);
        self.asm.alu_imm(op, Width::Q, to, inst.imm);
        self.write_register(inst.rd, to);
    }

    /// rd = rs1 op rs2; a word result is sign-extended.
    fn alu_register(&mut self, op: Alu, width: Width, rd: u8, rs1: u8, rs2: u8) {
        let commutes = op != Alu::Sub;
        let (a, b) = if rd == rs2 && commutes { (rs2, rs1) } else { (rs1, rs2) };
        if a == X0 && width == Width::Q && matches!(op, Alu::Add | Alu::Or | Alu::Xor) {
            // One operand is x0, so the instruction is a register move.
            let to = self.dest_register(rd, false, RAX);
            self.copy_register(b, to);
            return self.write_register(rd, to);
        }
        let to = self.dest_register(rd, rd == b && rd != a, RAX);
        match (self.host_register(a), self.host_register(b)) {
            (Some(first), Some(second)) if op == Alu::Add && rd != a => {
                self.asm.lea(to, at_indexed(first, second, 0));
            }
            _ => {
                self.copy_register(a, to);
                let second = self.operand(b);
                self.asm.alu(op, width, to, second);
            }
        }
        if width == Width::D {
            self.asm.load_extended(4, true, to, to.into());
        }
        self.write_register(rd, to);
    }

    pub(super) fn shift_immediate(&mut self, op: Shift, width: Width, inst: Inst) {
        let to = self.dest_register(inst.rd, false, RAX);
        let count = inst.imm as u8 & if width == Width::Q { 63 } else { 31 };
        if op == Shift::Sar && width == Width::D {
            let from = self.operand(inst.rs1);
            self.asm.load_extended(4, true, to, from);
            if count != 0 {
                self.asm.shift_imm(op, Width::Q, to, count);
            }
            return self.write_register(inst.rd, to);
        }
        self.copy_register(inst.rs1, to);
        if count != 0 {
            self.asm.shift_imm(op, width, to, count);
        }
        // A logical right shift clears a word's sign bit, so zero extension is already correct.
        if width == Width::D && (op != Shift::Shr || count == 0) {
            self.asm.load_extended(4, true, to, to.into());
        }
        self.write_register(inst.rd, to);
    }

    /// Like RISC-V, the host masks the count to five or six bits.
    pub(super) fn shift_register(&mut self, op: Shift, width: Width, inst: Inst) {
        self.copy_register(inst.rs2, RCX);
        self.copy_register(inst.rs1, RAX);
        self.asm.shift_cl(op, width, RAX);
        if width == Width::D {
            self.asm.load_extended(4, true, RAX, RAX.into());
        }
        self.write_register(inst.rd, RAX);
    }

    fn set_less(&mut self, inst: Inst, cond: Cond) {
        self.compare_registers(inst.rs1, inst.rs2);
        self.put_condition(inst.rd, cond);
    }

    fn put_condition(&mut self, rd: u8, cond: Cond) {
        let to = self.dest_register(rd, false, RAX);
        self.asm.setcc(cond, to);
        self.write_register(rd, to);
    }

    fn set_less_immediate(&mut self, inst: Inst, cond: Cond) {
        let first = self.read_register(inst.rs1, RAX);
        self.asm.alu_imm(Alu::Cmp, Width::Q, first, inst.imm);
        self.put_condition(inst.rd, cond);
    }

    /// Emits a multiplication or division. Returns `false` for other opcodes.
    pub(super) fn try_emit_mul_div(&mut self, inst: Inst) -> bool {
        let Inst { rd, rs1, rs2, .. } = inst;
        match inst.opcode {
            Op::Mul | Op::Mulw => {
                let width = if inst.opcode == Op::Mul { Width::Q } else { Width::D };
                let to = self.dest_register(rd, rd == rs2 && rd != rs1, RAX);
                self.copy_register(rs1, to);
                let second = self.operand(rs2);
                self.asm.imul(width, to, second);
                if width == Width::D {
                    self.asm.load_extended(4, true, to, to.into());
                }
                self.write_register(rd, to);
            }
            Op::Mulh | Op::Mulhu => {
                self.copy_register(rs1, RAX);
                let second = self.operand(rs2);
                self.asm.unary(if inst.opcode == Op::Mulh { Unary::Imul } else { Unary::Mul }, Width::Q, second);
                self.write_register(rd, RDX);
            }
            Op::Mulhsu => {
                // Subtract rs2 from the unsigned product's upper half if rs1 is negative.
                self.copy_register(rs1, RAX);
                let second = self.operand(rs2);
                self.asm.unary(Unary::Mul, Width::Q, second);
                self.copy_register(rs1, RCX);
                self.asm.shift_imm(Shift::Sar, Width::Q, RCX, 63);
                self.asm.alu(Alu::And, Width::Q, RCX, second);
                self.asm.alu(Alu::Sub, Width::Q, RDX, RCX);
                self.write_register(rd, RDX);
            }
            Op::Div => self.divide(inst, true, false, false),
            Op::Divu => self.divide(inst, false, false, false),
            Op::Rem => self.divide(inst, true, true, false),
            Op::Remu => self.divide(inst, false, true, false),
            Op::Divw => self.divide(inst, true, false, true),
            Op::Divuw => self.divide(inst, false, false, true),
            Op::Remw => self.divide(inst, true, true, true),
            Op::Remuw => self.divide(inst, false, true, true),
            _ => return false,
        }
        true
    }

    /// Emits a 64-bit division, also for words. The host traps on division by zero and on overflow, where
    /// RISC-V defines results, so the divisors 0 and -1 are handled separately.
    fn divide(&mut self, inst: Inst, signed: bool, remainder: bool, is_32_bit: bool) {
        let bytes = if is_32_bit { 4 } else { 8 };
        let dividend = self.operand(inst.rs1);
        let divisor = self.operand(inst.rs2);
        self.asm.load_extended(bytes, signed, RAX, dividend);
        self.asm.load_extended(bytes, signed, RCX, divisor);
        let special_divisor = if signed {
            // Adding 1 maps the divisors 0 and -1 to 1 and 0, so one unsigned comparison detects both.
            self.asm.lea(RDX, at(RCX, 1));
            self.asm.alu_imm(Alu::Cmp, Width::Q, RDX, 1);
            self.asm.jcc(Cond::A.not())
        } else {
            self.asm.test(Width::Q, RCX, RCX);
            self.asm.jcc(Cond::E as u8)
        };
        if signed {
            self.asm.sign_extend_into_rdx(Width::Q);
            self.asm.unary(Unary::Idiv, Width::Q, RCX);
        } else {
            self.asm.mov_imm(RDX, 0);
            self.asm.unary(Unary::Div, Width::Q, RCX);
        }
        if remainder {
            self.asm.mov(RAX, RDX);
        }
        let done = self.asm.jmp();
        self.asm.bind_here(special_divisor);
        let mut jumps_to_end = alloc::vec![done];
        if signed {
            self.asm.test(Width::Q, RCX, RCX);
            let by_zero = self.asm.jcc(Cond::E as u8);
            if remainder {
                self.asm.mov_imm(RAX, 0);
            } else {
                self.asm.unary(Unary::Neg, Width::Q, RAX);
            }
            jumps_to_end.push(self.asm.jmp());
            self.asm.bind_here(by_zero);
        }
        if !remainder {
            self.asm.mov_imm(RAX, u64::MAX);
        }
        for end in jumps_to_end {
            self.asm.bind_here(end);
        }
        if is_32_bit {
            self.asm.load_extended(4, true, RAX, RAX.into());
        }
        self.write_register(inst.rd, RAX);
    }
}

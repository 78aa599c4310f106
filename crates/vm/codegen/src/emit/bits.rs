//! Emits the bit-manipulation extensions (Zicond, Zba, Zbb, Zbc, Zbs and Zbkb), in the order of the specification's
//! chapters.

use super::Emitter;
use crate::asm::{Alu, Cond, RAX, RCX, RDX, Shift, Unary, Width, Xmm, scaled};
use pollux_isa::{Inst, Opcode as Op};

impl Emitter<'_, '_> {
    /// Emits a bit-manipulation instruction. Returns `false` for other opcodes.
    pub(super) fn try_emit_bitmanip(&mut self, inst: Inst) -> bool {
        let Inst { rd, rs1, rs2, imm, .. } = inst;
        match inst.opcode {
            Op::AddUw => self.shifted_add(inst, 0, true),
            Op::Sh1add => self.shifted_add(inst, 1, false),
            Op::Sh1addUw => self.shifted_add(inst, 1, true),
            Op::Sh2add => self.shifted_add(inst, 2, false),
            Op::Sh2addUw => self.shifted_add(inst, 2, true),
            Op::Sh3add => self.shifted_add(inst, 3, false),
            Op::Sh3addUw => self.shifted_add(inst, 3, true),
            Op::SlliUw => {
                let from = self.operand(rs1);
                self.asm.load_extended(4, false, RAX, from);
                self.asm.shift_imm(Shift::Shl, Width::Q, RAX, imm as u8 & 63);
                self.write_register(rd, RAX);
            }
            Op::Andn => self.alu_with_inverted(Alu::And, inst),
            Op::Orn => self.alu_with_inverted(Alu::Or, inst),
            Op::Xnor => {
                self.copy_register(rs1, RAX);
                let second = self.operand(rs2);
                self.asm.alu(Alu::Xor, Width::Q, RAX, second);
                self.asm.unary(Unary::Not, Width::Q, RAX);
                self.write_register(rd, RAX);
            }
            Op::Clz => self.count_zeros(inst, true, Width::Q),
            Op::Clzw => self.count_zeros(inst, true, Width::D),
            Op::Ctz => self.count_zeros(inst, false, Width::Q),
            Op::Ctzw => self.count_zeros(inst, false, Width::D),
            Op::Cpop | Op::Cpopw => {
                let width = if inst.opcode == Op::Cpop { Width::Q } else { Width::D };
                let from = self.operand(rs1);
                self.asm.count_ones(width, RAX, from);
                self.write_register(rd, RAX);
            }
            Op::Max => self.min_max(inst, Cond::L),
            Op::Maxu => self.min_max(inst, Cond::B),
            Op::Min => self.min_max(inst, Cond::G),
            Op::Minu => self.min_max(inst, Cond::A),
            Op::SextB => self.extend(inst, 1, true),
            Op::SextH => self.extend(inst, 2, true),
            Op::ZextH => self.extend(inst, 2, false),
            Op::Rol => self.shift_register(Shift::Rol, Width::Q, inst),
            Op::Rolw => self.shift_register(Shift::Rol, Width::D, inst),
            Op::Ror => self.shift_register(Shift::Ror, Width::Q, inst),
            Op::Rorw => self.shift_register(Shift::Ror, Width::D, inst),
            Op::Rori => self.shift_immediate(Shift::Ror, Width::Q, inst),
            Op::Roriw => self.shift_immediate(Shift::Ror, Width::D, inst),
            Op::OrcB => self.or_combine(inst),
            Op::Rev8 => {
                self.copy_register(rs1, RAX);
                self.asm.byte_swap(RAX);
                self.write_register(rd, RAX);
            }
            Op::MopR | Op::MopRr => {
                self.asm.mov_imm(RAX, 0);
                self.write_register(rd, RAX);
            }
            Op::CzeroEqz => self.zero_if(inst, Cond::E),
            Op::CzeroNez => self.zero_if(inst, Cond::Ne),
            Op::Pack | Op::Packh | Op::Packw | Op::Brev8 => self.pack(inst),
            Op::Clmul | Op::Clmulh | Op::Clmulr => self.carryless_multiply(inst),
            _ => return self.try_emit_zbs(inst),
        }
        true
    }

    /// Emits a Zbc instruction, which returns bits 0 to 63, 64 to 127, or 63 to 126 of the carry-less product.
    fn carryless_multiply(&mut self, inst: Inst) {
        const PRODUCT: Xmm = Xmm(0);
        const FACTOR: Xmm = Xmm(1);
        let first = self.operand(inst.rs1);
        let second = self.operand(inst.rs2);
        self.asm.bits_to_xmm(PRODUCT, first);
        self.asm.bits_to_xmm(FACTOR, second);
        self.asm.carryless_multiply(PRODUCT, FACTOR);
        if inst.opcode == Op::Clmulr {
            self.asm.bits_from_xmm(RCX, PRODUCT);
            self.asm.shift_imm(Shift::Shr, Width::Q, RCX, 63);
        }
        if inst.opcode != Op::Clmul {
            self.asm.move_high_qword_to_low(PRODUCT);
        }
        let to = self.dest_register(inst.rd, false, RAX);
        self.asm.bits_from_xmm(to, PRODUCT);
        if inst.opcode == Op::Clmulr {
            self.asm.lea(to, scaled(RCX, to, 1));
        }
        self.write_register(inst.rd, to);
    }

    /// Sets `rd` to zero if comparing `rs2` with zero gives `cond`, else to `rs1`.
    fn zero_if(&mut self, inst: Inst, cond: Cond) {
        self.copy_register(inst.rs1, RAX);
        let condition = self.read_register(inst.rs2, RCX);
        self.asm.mov_imm(RDX, 0);
        self.asm.test(Width::Q, condition, condition);
        self.asm.cmov(cond, Width::Q, RAX, RDX);
        self.write_register(inst.rd, RAX);
    }

    /// Emits a Zbkb instruction.
    fn pack(&mut self, inst: Inst) {
        let source_bytes = match inst.opcode {
            Op::Pack => 4,
            Op::Packw => 2,
            Op::Packh => 1,
            _ => return self.reverse_in_bytes(inst),
        };
        self.copy_register(inst.rs1, RAX);
        self.copy_register(inst.rs2, RCX);
        self.asm.load_extended(source_bytes, false, RAX, RAX.into());
        self.asm.load_extended(source_bytes, false, RCX, RCX.into());
        self.asm.shift_imm(Shift::Shl, Width::Q, RCX, 8 * source_bytes);
        self.asm.alu(Alu::Or, Width::Q, RAX, RCX);
        if inst.opcode == Op::Packw {
            self.asm.load_extended(4, true, RAX, RAX.into());
        }
        self.write_register(inst.rd, RAX);
    }

    /// `brev8`: swaps nibbles, then bit pairs, then bits.
    fn reverse_in_bytes(&mut self, inst: Inst) {
        self.copy_register(inst.rs1, RAX);
        for (mask, shift) in [(0x0f0f_0f0f_0f0f_0f0f, 4), (0x3333_3333_3333_3333, 2), (0x5555_5555_5555_5555, 1)] {
            self.asm.mov_imm(RDX, mask);
            self.asm.mov(RCX, RAX);
            self.asm.alu(Alu::And, Width::Q, RCX, RDX);
            self.asm.shift_imm(Shift::Shl, Width::Q, RCX, shift);
            self.asm.shift_imm(Shift::Shr, Width::Q, RAX, shift);
            self.asm.alu(Alu::And, Width::Q, RAX, RDX);
            self.asm.alu(Alu::Or, Width::Q, RAX, RCX);
        }
        self.write_register(inst.rd, RAX);
    }

    /// Emits a Zbs (single-bit) instruction. Returns `false` for other opcodes.
    fn try_emit_zbs(&mut self, inst: Inst) -> bool {
        let Inst { rd, rs1, imm, .. } = inst;
        match inst.opcode {
            Op::Bclr | Op::Bclri => self.modify_single_bit(inst, Alu::And),
            Op::Binv | Op::Binvi => self.modify_single_bit(inst, Alu::Xor),
            Op::Bset | Op::Bseti => self.modify_single_bit(inst, Alu::Or),
            Op::Bext => {
                self.shift_register_into_rax(inst);
                self.asm.alu_imm(Alu::And, Width::D, RAX, 1);
                self.write_register(rd, RAX);
            }
            Op::Bexti => {
                self.copy_register(rs1, RAX);
                self.asm.shift_imm(Shift::Shr, Width::Q, RAX, imm as u8 & 63);
                self.asm.alu_imm(Alu::And, Width::D, RAX, 1);
                self.write_register(rd, RAX);
            }
            _ => return false,
        }
        true
    }

    fn shift_register_into_rax(&mut self, inst: Inst) {
        self.copy_register(inst.rs2, RCX);
        self.copy_register(inst.rs1, RAX);
        self.asm.shift_cl(Shift::Shr, Width::Q, RAX);
    }

    /// Emits `rd = rs2 + (rs1 << shift)`. With `word`, only the low 32 bits of `rs1` are used.
    fn shifted_add(&mut self, inst: Inst, shift: u8, word: bool) {
        let first = self.operand(inst.rs1);
        self.asm.load_extended(if word { 4 } else { 8 }, false, RAX, first);
        self.copy_register(inst.rs2, RCX);
        self.asm.lea(RAX, scaled(RCX, RAX, shift));
        self.write_register(inst.rd, RAX);
    }

    fn alu_with_inverted(&mut self, op: Alu, inst: Inst) {
        self.copy_register(inst.rs2, RAX);
        self.asm.unary(Unary::Not, Width::Q, RAX);
        let first = self.operand(inst.rs1);
        self.asm.alu(op, Width::Q, RAX, first);
        self.write_register(inst.rd, RAX);
    }

    fn extend(&mut self, inst: Inst, bytes: u8, signed: bool) {
        self.copy_register(inst.rs1, RAX);
        self.asm.load_extended(bytes, signed, RAX, RAX.into());
        self.write_register(inst.rd, RAX);
    }

    /// Counts leading (`highest`) or trailing zeros. The host's bit scans are undefined for zero.
    fn count_zeros(&mut self, inst: Inst, highest: bool, width: Width) {
        let bits: i32 = if width == Width::Q { 64 } else { 32 };
        self.copy_register(inst.rs1, RCX);
        self.asm.bit_scan(highest, width, RAX, RCX);
        // Leading zeros are (bits - 1) xor the number of the highest bit.
        self.asm.mov_imm(RDX, (if highest { 2 * bits - 1 } else { bits }) as u64);
        self.asm.cmov(Cond::E, Width::Q, RAX, RDX);
        if highest {
            self.asm.alu_imm(Alu::Xor, Width::Q, RAX, bits - 1);
        }
        self.write_register(inst.rd, RAX);
    }

    /// Sets `rd` to `rs2` if `rs1 cond rs2`, else to `rs1`.
    fn min_max(&mut self, inst: Inst, cond: Cond) {
        self.copy_register(inst.rs1, RAX);
        let second = self.operand(inst.rs2);
        self.asm.alu(Alu::Cmp, Width::Q, RAX, second);
        self.asm.cmov(cond, Width::Q, RAX, second);
        self.write_register(inst.rd, RAX);
    }

    /// `orc.b`: bytes that are not zero become all ones. Adding 7f to the low seven bits of a byte carries into its
    /// top bit unless they are zero.
    fn or_combine(&mut self, inst: Inst) {
        const LOW: u64 = 0x7f7f_7f7f_7f7f_7f7f;
        self.copy_register(inst.rs1, RAX);
        self.asm.mov_imm(RDX, LOW);
        self.asm.mov(RCX, RAX);
        self.asm.alu(Alu::And, Width::Q, RCX, RDX);
        self.asm.alu(Alu::Add, Width::Q, RCX, RDX);
        self.asm.alu(Alu::Or, Width::Q, RAX, RCX);
        self.asm.unary(Unary::Not, Width::Q, RDX);
        self.asm.alu(Alu::And, Width::Q, RAX, RDX);
        self.asm.shift_imm(Shift::Shr, Width::Q, RAX, 7);
        self.asm.mov_imm(RCX, 0xff);
        self.asm.imul(Width::Q, RAX, RCX);
        self.write_register(inst.rd, RAX);
    }

    fn modify_single_bit(&mut self, inst: Inst, op: Alu) {
        let immediate = matches!(inst.opcode, Op::Bclri | Op::Binvi | Op::Bseti);
        if immediate {
            self.asm.mov_imm(RAX, 1 << (inst.imm & 63));
        } else {
            self.copy_register(inst.rs2, RCX);
            self.asm.mov_imm(RAX, 1);
            self.asm.shift_cl(Shift::Shl, Width::Q, RAX);
        }
        if op == Alu::And {
            self.asm.unary(Unary::Not, Width::Q, RAX);
        }
        let first = self.operand(inst.rs1);
        self.asm.alu(op, Width::Q, RAX, first);
        self.write_register(inst.rd, RAX);
    }
}

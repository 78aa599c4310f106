//! Generates straight-line floating-point code. Results feed later instructions, are overwritten unused, become NaN, or
//! are stored to memory.

use super::asm::{Fields, encode};
use super::program::ProgramBuilder;
use super::rng::Rng;
use pollux_isa::{Opcode as Op, csr};

/// Bit position of the `rm` field.
const RM_SHIFT: u32 = 12;
/// The dynamic rounding mode, taken from `frm`.
const DYNAMIC_ROUNDING: u32 = 7;

impl ProgramBuilder<'_> {
    /// Loads a special value: an infinity, a NaN with any payload, a subnormal or a zero.
    fn load_special_value(&mut self, rd: u8, double: bool) {
        let scratch = self.free_register();
        let (max_exponent, exponent_shift) = if double { (2047, 52) } else { (255, 23) };
        let exponent = self.rng.pick(&[max_exponent, max_exponent, max_exponent, max_exponent - 1, 0, 0]);
        let fraction = self.rng.pick(&[0, 0, 0, 1, 5, -1]);
        self.emit(Op::Addi, scratch, 0, 0, exponent);
        self.emit(Op::Slli, scratch, scratch, 0, exponent_shift);
        self.emit(Op::Addi, scratch, scratch, 0, fraction);
        if self.rng.percent(30) {
            self.emit(Op::Sub, scratch, 0, scratch, 0);
        }
        self.emit(if double { Op::FmvDX } else { Op::FmvWX }, rd, scratch, 0, 0);
    }

    fn emit_with_rounding(&mut self, op: Op, fields: Fields) {
        let mode = self.rounding_mode();
        self.push_word(encode(op, fields) | mode << RM_SHIFT);
    }

    /// Returns a rounding mode: usually dynamic, sometimes static, rarely reserved.
    fn rounding_mode(&mut self) -> u32 {
        if self.rng.percent(80) { DYNAMIC_ROUNDING } else { self.rng.pick(&[0, 1, 1, 2, 2, 3, 3, 4, 1, 2, 3, 5]) }
    }

    /// Emits accesses to `fflags`, `frm` or `fcsr`, as compilers do around quiet comparisons.
    fn emit_fcsr_access(&mut self, int_register: u8) {
        let csr_number = self.rng.pick(&[csr::FFLAGS, csr::FFLAGS, csr::FCSR, csr::FRM]);
        let scratch = self.free_register();
        let op = self.rng.pick(&[Op::Csrrs, Op::Csrrs, Op::Csrrw, Op::Csrrc, Op::Csrrwi, Op::Csrrsi, Op::Csrrci]);
        let immediate = matches!(op, Op::Csrrwi | Op::Csrrsi | Op::Csrrci);
        let source = match self.rng.below(4) {
            0 if immediate => self.rng.below(32) as u8,
            _ if immediate => 8 * self.rng.below(4) as u8,
            0 => scratch,
            1 => 0,
            _ => {
                // Most programs write back the flags they read, or single exceptions.
                let mask = self.rng.pick(&[31, 16, 1, 8, 0x3f]);
                self.emit(Op::Andi, scratch, int_register, 0, mask);
                scratch
            }
        };
        self.emit(op, int_register, source, 0, i32::from(csr_number));
        if csr_number != csr::FFLAGS {
            self.emit(Op::Csrrwi, 0, 0, 0, i32::from(csr::FRM));
        }
    }

    /// Emits conversions of values near the integer limits, in all rounding modes.
    fn emit_conversion(&mut self, rd: u8, rs1: u8, int_register: u8, double: bool) {
        let by_precision =
            |singles: &[Op], doubles: &[Op], rng: &mut Rng| rng.pick(if double { doubles } else { singles });
        if self.rng.percent(60) {
            let scratch = self.free_register();
            let shift = self.rng.pick(&[0, 0, 0, 22, 23, 30, 31, 32, 51, 52, 53, 62, 63]);
            let offset = self.rng.between(-5, 5) as i32;
            let bits = self.rng.pick(&[1, 1, 3, -1, -5, 0]);
            self.emit(Op::Addi, scratch, 0, 0, bits);
            self.emit(Op::Slli, scratch, scratch, 0, shift);
            self.emit(Op::Addi, scratch, scratch, 0, offset);
            let op = by_precision(
                &[Op::FcvtSL, Op::FcvtSLu, Op::FcvtSW, Op::FcvtSWu],
                &[Op::FcvtDL, Op::FcvtDLu, Op::FcvtDW, Op::FcvtDWu],
                self.rng,
            );
            let mode = self.rng.pick(&[7, 7, 0, 1, 2, 3, 4, 5]);
            self.push_word(encode(op, Fields { rd: rs1, rs1: scratch, rs2: 0, imm: 0 }) | mode << RM_SHIFT);
            if self.rng.percent(60) {
                // Combine with another register to get fractional values.
                let op = by_precision(&[Op::FdivS, Op::FaddS], &[Op::FdivD, Op::FaddD], self.rng);
                self.emit_with_rounding(op, Fields { rd: rs1, rs1, rs2: rd, imm: 0 });
            }
        }
        if self.rng.percent(30) {
            self.emit(Op::Csrrwi, 0, 0, 0, i32::from(csr::FFLAGS));
        }
        let op = by_precision(
            &[Op::FcvtWS, Op::FcvtLS, Op::FcvtWuS, Op::FcvtLuS, Op::FclassS],
            &[Op::FcvtWD, Op::FcvtLD, Op::FcvtWuD, Op::FcvtLuD, Op::FclassD],
            self.rng,
        );
        let mode =
            if matches!(op, Op::FclassS | Op::FclassD) { 0 } else { self.rng.pick(&[7, 0, 1, 1, 2, 2, 3, 4, 4, 6]) };
        self.push_word(encode(op, Fields { rd: int_register, rs1, rs2: 0, imm: 0 }) | mode << RM_SHIFT);
    }

    /// Emits one arithmetic, comparison or bit-level operation.
    fn emit_float_op(&mut self, registers: &[u8], double: bool) {
        let [rd, rs1, rs2, rs3] = [0; 4].map(|_| self.rng.pick(registers));
        let fields = Fields { rd, rs1, rs2, imm: 0 };
        let int_register = self.free_register();
        let by_precision = |single: Op, double_op: Op| if double { double_op } else { single };
        match self.rng.below(28) {
            22 | 23 => self.emit_fcsr_access(int_register),
            24..27 => self.emit_conversion(rd, rs1, int_register, double),
            0..4 => self.emit_with_rounding(by_precision(Op::FaddS, Op::FaddD), fields),
            4..7 => self.emit_with_rounding(by_precision(Op::FsubS, Op::FsubD), fields),
            7..10 => self.emit_with_rounding(by_precision(Op::FmulS, Op::FmulD), fields),
            10 => self.emit_with_rounding(by_precision(Op::FdivS, Op::FdivD), fields),
            11 => self.emit_with_rounding(by_precision(Op::FsqrtS, Op::FsqrtD), Fields { rs2: 0, ..fields }),
            12..14 => {
                let op = self.rng.pick(&[
                    by_precision(Op::FmaddS, Op::FmaddD),
                    by_precision(Op::FmsubS, Op::FmsubD),
                    by_precision(Op::FnmaddS, Op::FnmaddD),
                    by_precision(Op::FnmsubS, Op::FnmsubD),
                ]);
                let mode = self.rounding_mode();
                if self.rng.percent(20) {
                    // Aim for infinity times zero plus any addend.
                    self.load_special_value(rs1, double);
                    self.load_special_value(rs3, double);
                }
                self.push_word(encode(op, fields) | mode << RM_SHIFT | u32::from(rs3) << 27);
            }
            14 => {
                let op = self.rng.pick(&[
                    by_precision(Op::FsgnjS, Op::FsgnjD),
                    by_precision(Op::FsgnjnS, Op::FsgnjnD),
                    by_precision(Op::FsgnjxS, Op::FsgnjxD),
                ]);
                self.emit(op, rd, rs1, rs2, 0);
            }
            15 => self.emit(by_precision(Op::FsgnjS, Op::FsgnjD), rd, rs1, rs1, 0),
            16 => {
                let op = self.rng.pick(&[by_precision(Op::FminS, Op::FminD), by_precision(Op::FmaxS, Op::FmaxD)]);
                self.emit(op, rd, rs1, rs2, 0);
            }
            17 => {
                let op = self.rng.pick(&[
                    by_precision(Op::FeqS, Op::FeqD),
                    by_precision(Op::FltS, Op::FltD),
                    by_precision(Op::FleS, Op::FleD),
                    by_precision(Op::FclassS, Op::FclassD),
                    by_precision(Op::FmvXW, Op::FmvXD),
                ]);
                let is_unary = matches!(op, Op::FclassS | Op::FclassD | Op::FmvXW | Op::FmvXD);
                self.emit(op, int_register, rs1, if is_unary { 0 } else { rs2 }, 0);
            }
            18 => self.emit_with_rounding(by_precision(Op::FcvtDS, Op::FcvtSD), Fields { rs2: 0, ..fields }),
            19 => self.emit_with_rounding(
                by_precision(Op::FcvtWS, Op::FcvtLD),
                Fields { rd: int_register, rs2: 0, ..fields },
            ),
            _ => self.load_special_value(rd, double),
        }
    }

    /// Emits a long computation on few or many registers, mixed with memory and integer instructions.
    pub(super) fn emit_float_sequence(&mut self) {
        let count = self.rng.pick(&[2, 4, 4, 8, 14, 24]);
        let first = self.rng.below(32 - count) as u8;
        let registers: Vec<u8> = (first..first + count as u8).collect();
        let double = self.rng.percent(60);
        for &register in &registers {
            if self.rng.percent(30) {
                self.load_special_value(register, double);
            }
        }
        if self.rng.percent(40) {
            // Clear `fflags`, because accrued exceptions would hide new ones.
            self.emit(Op::Csrrwi, 0, 0, 0, i32::from(pollux_isa::csr::FFLAGS));
        }
        for _ in 0..self.rng.between(6, 36) {
            let is_double = if self.rng.percent(95) { double } else { !double };
            match self.rng.below(20) {
                0..13 => self.emit_float_op(&registers, is_double),
                13..16 => {
                    let base = self.pick_base();
                    let imm = 8 * self.rng.between(-8, 8) as i32;
                    let ops = if is_double { [Op::Fld, Op::Fsd, Op::Fsd] } else { [Op::Flw, Op::Fsw, Op::Fsw] };
                    let op = self.rng.pick(&ops);
                    let register = self.rng.pick(&registers);
                    self.emit(op, register, base, register, imm);
                }
                16 => {
                    let base = self.pick_base();
                    let imm = self.rng.between(-64, 64) as i32;
                    let op = self.rng.pick(&[Op::Ld, Op::Lw, Op::Sd, Op::Sb]);
                    let value = self.free_register();
                    self.emit(op, value, base, value, imm);
                }
                _ => {
                    let rd = self.free_register();
                    let rs1 = self.free_register();
                    let rs2 = self.rng.below(32) as u8;
                    let op = self.rng.pick(&[Op::Add, Op::Xor, Op::Addw]);
                    self.emit(op, rd, rs1, rs2, 0);
                }
            }
        }
    }
}

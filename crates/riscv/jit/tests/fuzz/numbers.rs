//! Generates straight-line floating-point code with chained, dead, NaN and observed results.

use super::asm::{Fields, word};
use super::program::Program;
use super::rng::Rng;
use pollux_isa::{Opcode as Op, csr};

/// Bit position of the `rm` field.
const RM: u32 = 12;
/// The dynamic rounding mode, taken from `frm`.
const DYNAMIC: u32 = 7;

impl Program<'_> {
    /// Loads a special value: an infinity, a NaN with any payload, a subnormal or a zero.
    fn special_value(&mut self, rd: u8, double: bool) {
        let scratch = self.free_register();
        let (ones, up) = if double { (2047, 52) } else { (255, 23) };
        let exponent = self.rng.pick(&[ones, ones, ones, ones - 1, 0, 0]);
        let fraction = self.rng.pick(&[0, 0, 0, 1, 5, -1]);
        self.emit(Op::Addi, scratch, 0, 0, exponent);
        self.emit(Op::Slli, scratch, scratch, 0, up);
        self.emit(Op::Addi, scratch, scratch, 0, fraction);
        if self.rng.percent(30) {
            self.emit(Op::Sub, scratch, 0, scratch, 0);
        }
        self.emit(if double { Op::FmvDX } else { Op::FmvWX }, rd, scratch, 0, 0);
    }

    fn rounded(&mut self, op: Op, fields: Fields) {
        let mode = self.rounding_mode();
        self.word(word(op, fields) | mode << RM);
    }

    /// Returns a rounding mode: usually dynamic, sometimes static, rarely reserved.
    fn rounding_mode(&mut self) -> u32 {
        if self.rng.percent(80) { DYNAMIC } else { self.rng.pick(&[0, 1, 1, 2, 2, 3, 3, 4, 1, 2, 3, 5]) }
    }

    /// Emits accesses to `fflags`, `frm` or `fcsr`, as compilers do around quiet comparisons.
    fn flags(&mut self, integer: u8) {
        let number = self.rng.pick(&[csr::FFLAGS, csr::FFLAGS, csr::FCSR, csr::FRM]);
        let other = self.free_register();
        let op = self.rng.pick(&[Op::Csrrs, Op::Csrrs, Op::Csrrw, Op::Csrrc, Op::Csrrwi, Op::Csrrsi, Op::Csrrci]);
        let immediate = matches!(op, Op::Csrrwi | Op::Csrrsi | Op::Csrrci);
        let source = match self.rng.below(4) {
            0 if immediate => self.rng.below(32) as u8,
            _ if immediate => 8 * self.rng.below(4) as u8,
            0 => other,
            1 => 0,
            _ => {
                // Most programs write back the flags they read, or single exceptions.
                let mask = self.rng.pick(&[31, 16, 1, 8, 0x3f]);
                self.emit(Op::Andi, other, integer, 0, mask);
                other
            }
        };
        self.emit(op, integer, source, 0, i32::from(number));
        if number != csr::FFLAGS {
            self.emit(Op::Csrrwi, 0, 0, 0, i32::from(csr::FRM));
        }
    }

    /// Emits conversions of values near the integer limits, in all rounding modes.
    fn conversion(&mut self, rd: u8, rs1: u8, integer: u8, double: bool) {
        let of = |singles: &[Op], doubles: &[Op], rng: &mut Rng| rng.pick(if double { doubles } else { singles });
        if self.rng.percent(60) {
            let near = self.free_register();
            let up = self.rng.pick(&[0, 0, 0, 22, 23, 30, 31, 32, 51, 52, 53, 62, 63]);
            let offset = self.rng.between(-5, 5) as i32;
            let bits = self.rng.pick(&[1, 1, 3, -1, -5, 0]);
            self.emit(Op::Addi, near, 0, 0, bits);
            self.emit(Op::Slli, near, near, 0, up);
            self.emit(Op::Addi, near, near, 0, offset);
            let op = of(
                &[Op::FcvtSL, Op::FcvtSLu, Op::FcvtSW, Op::FcvtSWu],
                &[Op::FcvtDL, Op::FcvtDLu, Op::FcvtDW, Op::FcvtDWu],
                self.rng,
            );
            let mode = self.rng.pick(&[7, 7, 0, 1, 2, 3, 4, 5]);
            self.word(word(op, Fields { rd: rs1, rs1: near, rs2: 0, imm: 0 }) | mode << RM);
            if self.rng.percent(60) {
                // Combine with another register to get fractional values.
                let op = of(&[Op::FdivS, Op::FaddS], &[Op::FdivD, Op::FaddD], self.rng);
                self.rounded(op, Fields { rd: rs1, rs1, rs2: rd, imm: 0 });
            }
        }
        if self.rng.percent(30) {
            self.emit(Op::Csrrwi, 0, 0, 0, i32::from(csr::FFLAGS));
        }
        let op = of(
            &[Op::FcvtWS, Op::FcvtLS, Op::FcvtWuS, Op::FcvtLuS, Op::FclassS],
            &[Op::FcvtWD, Op::FcvtLD, Op::FcvtWuD, Op::FcvtLuD, Op::FclassD],
            self.rng,
        );
        let mode =
            if matches!(op, Op::FclassS | Op::FclassD) { 0 } else { self.rng.pick(&[7, 0, 1, 1, 2, 2, 3, 4, 4, 6]) };
        self.word(word(op, Fields { rd: integer, rs1, rs2: 0, imm: 0 }) | mode << RM);
    }

    /// Emits one arithmetic, comparison or bit-level operation.
    fn calculation(&mut self, registers: &[u8], double: bool) {
        let [rd, rs1, rs2, rs3] = [0; 4].map(|_| self.rng.pick(registers));
        let fields = Fields { rd, rs1, rs2, imm: 0 };
        let integer = self.free_register();
        let of = |single: Op, other: Op| if double { other } else { single };
        match self.rng.below(28) {
            22 | 23 => self.flags(integer),
            24..27 => self.conversion(rd, rs1, integer, double),
            0..4 => self.rounded(of(Op::FaddS, Op::FaddD), fields),
            4..7 => self.rounded(of(Op::FsubS, Op::FsubD), fields),
            7..10 => self.rounded(of(Op::FmulS, Op::FmulD), fields),
            10 => self.rounded(of(Op::FdivS, Op::FdivD), fields),
            11 => self.rounded(of(Op::FsqrtS, Op::FsqrtD), Fields { rs2: 0, ..fields }),
            12..14 => {
                let op = self.rng.pick(&[
                    of(Op::FmaddS, Op::FmaddD),
                    of(Op::FmsubS, Op::FmsubD),
                    of(Op::FnmaddS, Op::FnmaddD),
                    of(Op::FnmsubS, Op::FnmsubD),
                ]);
                let mode = self.rounding_mode();
                if self.rng.percent(20) {
                    // Aim for infinity times zero plus any addend.
                    self.special_value(rs1, double);
                    self.special_value(rs3, double);
                }
                self.word(word(op, fields) | mode << RM | u32::from(rs3) << 27);
            }
            14 => {
                let op = self.rng.pick(&[
                    of(Op::FsgnjS, Op::FsgnjD),
                    of(Op::FsgnjnS, Op::FsgnjnD),
                    of(Op::FsgnjxS, Op::FsgnjxD),
                ]);
                self.emit(op, rd, rs1, rs2, 0);
            }
            15 => self.emit(of(Op::FsgnjS, Op::FsgnjD), rd, rs1, rs1, 0),
            16 => {
                let op = self.rng.pick(&[of(Op::FminS, Op::FminD), of(Op::FmaxS, Op::FmaxD)]);
                self.emit(op, rd, rs1, rs2, 0);
            }
            17 => {
                let op = self.rng.pick(&[
                    of(Op::FeqS, Op::FeqD),
                    of(Op::FltS, Op::FltD),
                    of(Op::FleS, Op::FleD),
                    of(Op::FclassS, Op::FclassD),
                    of(Op::FmvXW, Op::FmvXD),
                ]);
                let is_unary = matches!(op, Op::FclassS | Op::FclassD | Op::FmvXW | Op::FmvXD);
                self.emit(op, integer, rs1, if is_unary { 0 } else { rs2 }, 0);
            }
            18 => self.rounded(of(Op::FcvtDS, Op::FcvtSD), Fields { rs2: 0, ..fields }),
            19 => self.rounded(of(Op::FcvtWS, Op::FcvtLD), Fields { rd: integer, rs2: 0, ..fields }),
            _ => self.special_value(rd, double),
        }
    }

    /// Emits a long computation on few or many registers, mixed with memory and integer instructions.
    pub(super) fn calculations(&mut self) {
        let count = self.rng.pick(&[2, 4, 4, 8, 14, 24]);
        let first = self.rng.below(32 - count) as u8;
        let registers: Vec<u8> = (first..first + count as u8).collect();
        let double = self.rng.percent(60);
        for &register in &registers {
            if self.rng.percent(30) {
                self.special_value(register, double);
            }
        }
        if self.rng.percent(40) {
            // Clear `fflags`, because accrued exceptions would hide new ones.
            self.emit(Op::Csrrwi, 0, 0, 0, i32::from(pollux_isa::csr::FFLAGS));
        }
        for _ in 0..self.rng.between(6, 36) {
            let precision = if self.rng.percent(95) { double } else { !double };
            match self.rng.below(20) {
                0..13 => self.calculation(&registers, precision),
                13..16 => {
                    let (base, imm) = (self.base(), 8 * self.rng.between(-8, 8) as i32);
                    let ops = if precision { [Op::Fld, Op::Fsd, Op::Fsd] } else { [Op::Flw, Op::Fsw, Op::Fsw] };
                    let (op, register) = (self.rng.pick(&ops), self.rng.pick(&registers));
                    self.emit(op, register, base, register, imm);
                }
                16 => {
                    let (base, imm) = (self.base(), self.rng.between(-64, 64) as i32);
                    let (op, value) = (self.rng.pick(&[Op::Ld, Op::Lw, Op::Sd, Op::Sb]), self.free_register());
                    self.emit(op, value, base, value, imm);
                }
                _ => {
                    let (rd, rs1, rs2) = (self.free_register(), self.free_register(), self.rng.below(32) as u8);
                    let op = self.rng.pick(&[Op::Add, Op::Xor, Op::Addw]);
                    self.emit(op, rd, rs1, rs2, 0);
                }
            }
        }
    }
}

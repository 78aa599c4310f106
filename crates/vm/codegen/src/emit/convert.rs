//! Emits conversions between floating point and integers, and `fclass`.
//!
//! The host converts to signed integers by truncating or rounding to nearest, and the other variants build on that. An
//! out-of-range result must not raise the inexact flag, so those variants first check the range with an integer
//! comparison of the operand's bits, which are ordered like its magnitude.
//!
//! Source: unprivileged specification, "F", tables "Domains of float-to-integer conversions" and "Format of result of
//! FCLASS instruction".

use super::Emitter;
use crate::asm::float::sse;
use crate::asm::{Alu, Cond, RAX, RCX, RDX, Shift, Width, Xmm};
use crate::block::classify::{DYN, RDN, RNE, RTZ, RUP};
use crate::state;
use pollux_isa::{Inst, Opcode as Op};

const XMM0: Xmm = Xmm(0);
const XMM1: Xmm = Xmm(1);
/// Whether an instruction converts from an integer.
pub(super) fn is_from_integer(opcode: Op) -> bool {
    matches!(opcode, Op::FcvtSW | Op::FcvtDW | Op::FcvtSWu | Op::FcvtDWu)
        || matches!(opcode, Op::FcvtSL | Op::FcvtDL | Op::FcvtSLu | Op::FcvtDLu)
}

const TWO_POW_31: f32 = 2_147_483_648.0;
const TWO_POW_32: f32 = 4_294_967_296.0;
const TWO_POW_63: f64 = 9_223_372_036_854_775_808.0;
/// Integers up to these powers of two are exactly representable.
const DOUBLE_PRECISION_BITS: u8 = 53;
const SINGLE_PRECISION_BITS: u8 = 24;

impl Emitter<'_, '_> {
    /// Converts to a signed integer.
    pub(super) fn convert_to_integer(&mut self, inst: Inst, double: bool, width: Width) {
        let from = self.get_float(inst.rs1, double);
        if matches!(inst.rm, RNE | RTZ | DYN) {
            self.convert_saturating(inst, double, width, from);
        } else {
            self.convert_directed(inst, double, width, from);
        }
        self.write_register(inst.rd, RAX);
    }

    /// Converts with saturation. The host returns the minimum for any out-of-range value, but RISC-V requires
    /// the maximum for positive values and NaN.
    fn convert_saturating(&mut self, inst: Inst, double: bool, width: Width, from: Xmm) {
        self.asm.convert_to_int(double, inst.rm == RTZ, width, RAX, from);
        if width == Width::D {
            self.asm.alu_imm(Alu::Cmp, Width::D, RAX, i32::MIN);
        } else {
            self.asm.mov_imm(RCX, 1 << 63);
            self.asm.alu(Alu::Cmp, Width::Q, RAX, RCX);
        }
        let in_range = self.asm.jcc(Cond::Ne as u8);
        self.asm.zero_xmm(XMM0);
        // Sets carry if the operand is positive or NaN.
        self.asm.compare_float(true, double, XMM0, from);
        self.asm.alu_imm(Alu::Sbb, width, RAX, 0);
        self.asm.bind_here(in_range);
        if width == Width::D {
            self.asm.load_extended(4, true, RAX, RAX.into());
        }
    }

    /// Loads a floating-point register's bits into rax.
    fn load_float_bits(&mut self, register: u8, double: bool) {
        self.write_back(register);
        self.asm.load(if double { Width::Q } else { Width::D }, RAX, state::float_register_slot(register));
    }

    /// Rounds down, up or to nearest with ties away from zero: truncates, then adjusts by the discarded
    /// fraction, which is exactly representable.
    fn convert_directed(&mut self, inst: Inst, double: bool, width: Width, from: Xmm) {
        let bound = match (double, width) {
            (true, Width::Q) => TWO_POW_63.to_bits() << 1,
            (true, Width::D) => f64::from(i32::MAX).to_bits() << 1,
            (false, Width::Q) => u64::from((TWO_POW_63 as f32).to_bits() << 1),
            (false, Width::D) => u64::from(TWO_POW_31.to_bits() << 1),
        };
        let bits = if double { Width::Q } else { Width::D };
        self.load_float_bits(inst.rs1, double);
        self.asm.alu(Alu::Add, bits, RAX, RAX);
        self.asm.mov_imm(RCX, bound);
        self.asm.alu(Alu::Cmp, bits, RAX, RCX);
        self.slow_if(Cond::Ae);
        self.asm.convert_to_int(double, true, Width::Q, RAX, from);
        self.asm.zero_xmm(XMM0);
        self.asm.convert_from_int(double, Width::Q, XMM0, RAX);
        match inst.rm {
            RDN => {
                self.asm.compare_float(true, double, from, XMM0);
                self.asm.alu_imm(Alu::Sbb, Width::Q, RAX, 0);
            }
            RUP => {
                self.asm.compare_float(true, double, XMM0, from);
                self.asm.alu_imm(Alu::Adc, Width::Q, RAX, 0);
            }
            _ => {
                // Twice the fraction truncates to ±1 exactly when rounding goes away from zero.
                self.asm.mov_xmm(XMM1, from);
                self.asm.sse(sse::SUB, double, XMM1, XMM0);
                self.asm.sse(sse::ADD, double, XMM1, XMM1);
                self.asm.convert_to_int(double, true, Width::Q, RCX, XMM1);
                self.asm.alu(Alu::Add, Width::Q, RAX, RCX);
            }
        }
    }

    /// Converts to an unsigned integer. Negative values and values beyond `i64` take the slow path.
    pub(super) fn convert_to_unsigned(&mut self, inst: Inst, double: bool, width: Width) {
        let from = self.get_float(inst.rs1, double);
        let bound = match (double, width) {
            (true, Width::Q) => TWO_POW_63.to_bits(),
            (true, Width::D) => f64::from(u32::MAX).to_bits() + 1,
            (false, Width::Q) => u64::from((TWO_POW_63 as f32).to_bits()),
            (false, Width::D) => u64::from(TWO_POW_32.to_bits()),
        };
        self.load_float_bits(inst.rs1, double);
        self.asm.mov_imm(RCX, bound);
        self.asm.alu(Alu::Cmp, if double { Width::Q } else { Width::D }, RAX, RCX);
        self.slow_if(Cond::Ae);
        match inst.rm {
            RTZ => self.asm.convert_to_int(double, true, Width::Q, RAX, from),
            rm => self.with_rounding_mode(rm, |asm| asm.convert_to_int(double, false, Width::Q, RAX, from)),
        }
        if width == Width::D {
            self.asm.load_extended(4, true, RAX, RAX.into());
        }
        self.write_register(inst.rd, RAX);
    }

    /// Converts from an integer.
    pub(super) fn convert_from_integer(&mut self, inst: Inst, double: bool) {
        match inst.opcode {
            Op::FcvtSL | Op::FcvtDL => self.convert_long(inst, double),
            Op::FcvtSLu | Op::FcvtDLu => self.convert_unsigned_long(inst, double),
            _ => self.convert_word(inst, double),
        }
    }

    fn convert_word(&mut self, inst: Inst, double: bool) {
        let signed = matches!(inst.opcode, Op::FcvtSW | Op::FcvtDW);
        let from = self.operand(inst.rs1);
        self.asm.load_extended(4, signed, RAX, from);
        if !double {
            self.require_exact(inst, SINGLE_PRECISION_BITS);
        }
        self.convert_rax(inst.rd, double);
    }

    fn convert_long(&mut self, inst: Inst, double: bool) {
        self.copy_register(inst.rs1, RAX);
        self.require_exact(inst, if double { DOUBLE_PRECISION_BITS } else { SINGLE_PRECISION_BITS });
        self.convert_rax(inst.rd, double);
    }

    /// Converts from a `u64`. Values beyond `i64` take the slow path.
    fn convert_unsigned_long(&mut self, inst: Inst, double: bool) {
        self.copy_register(inst.rs1, RAX);
        self.asm.alu_imm(Alu::Cmp, Width::Q, RAX, 0);
        self.slow_if(Cond::L);
        self.require_exact(inst, if double { DOUBLE_PRECISION_BITS } else { SINGLE_PRECISION_BITS });
        self.convert_rax(inst.rd, double);
    }

    /// Takes the slow path if rax needs rounding in a mode other than the host's.
    fn require_exact(&mut self, inst: Inst, bits: u8) {
        if matches!(inst.rm, RNE | DYN) {
            return;
        }
        self.asm.mov_imm(RCX, 1 << bits);
        self.asm.alu(Alu::Add, Width::Q, RCX, RAX);
        self.asm.shift_imm(Shift::Shr, Width::Q, RCX, bits + 1);
        self.slow_if(Cond::Ne);
    }

    fn convert_rax(&mut self, rd: u8, double: bool) {
        let to = self.floats.allocate();
        self.asm.zero_xmm(to);
        self.asm.convert_from_int(double, Width::Q, to, RAX);
        self.floats.insert_dirty(rd, double, to, false);
    }

    /// `fclass`. Ignoring the sign, the classes from zero to quiet NaN are 4 to 9, in the order of their bit
    /// patterns. Negative values mirror them to 3 to 0.
    pub(super) fn classify(&mut self, inst: Inst, double: bool) {
        const POSITIVE_ZERO_CLASS: u64 = 4;
        const FIRST_NAN_CLASS: i32 = 8;
        let (width, exponent, sign) = if double { (Width::Q, 52, 63) } else { (Width::D, 23, 31) };
        let infinity: u64 = if double { f64::INFINITY.to_bits() } else { f32::INFINITY.to_bits().into() };
        self.check_nan_boxing(double, &[inst.rs1]);
        self.asm.load(width, RCX, state::float_register_slot(inst.rs1));
        self.asm.alu(Alu::Add, width, RCX, RCX);
        self.asm.mov_imm(RAX, POSITIVE_ZERO_CLASS);
        let quiet = infinity | 1 << (exponent - 1);
        for lower_bound in [1, 1 << exponent, infinity, infinity + 1, quiet] {
            self.asm.mov_imm(RDX, lower_bound << 1);
            self.asm.alu(Alu::Cmp, width, RCX, RDX);
            // Increment the class unless the operand is below the bound.
            self.asm.alu_imm(Alu::Sbb, Width::D, RAX, -1);
        }
        self.asm.load(width, RDX, state::float_register_slot(inst.rs1));
        self.asm.shift_imm(Shift::Sar, width, RDX, sign);
        self.asm.alu_imm(Alu::And, Width::D, RDX, 7);
        self.asm.alu_imm(Alu::Cmp, Width::D, RAX, FIRST_NAN_CLASS);
        self.asm.alu(Alu::Sbb, Width::D, RCX, RCX);
        self.asm.alu(Alu::And, Width::D, RCX, RDX);
        self.asm.alu(Alu::Xor, Width::D, RCX, RAX);
        self.asm.mov_imm(RAX, 1);
        self.asm.shift_cl(Shift::Shl, Width::D, RAX);
        self.write_register(inst.rd, RAX);
    }
}

//! Emits the F and D extensions with scalar SSE2 and FMA3, which implement IEEE 754 (Intel SDM volume 1, chapter 11).
//!
//! The interpreter handles the differences: operands that are not NaN-boxed, rounding with ties away from zero, and
//! untranslated instructions. `float_cache` canonicalizes NaN results. Exception flags accumulate in MXCSR. If the
//! interpreter repeats an instruction, the flags that the host already raised are a subset of the interpreter's.

use super::Emitter;
use super::convert::is_from_integer;
use super::slow::SlowPath;
use crate::asm::float::sse;
use crate::asm::{Alu, Asm, Cond, RAX, RCX, RDX, Unary, Width, Xmm};
use crate::block::PlannedInst;
use crate::block::classify::{RDN, RTZ, RUP};
use crate::state::{self, engine_word};
use pollux_isa::{Inst, Opcode as Op};

const XMM0: Xmm = Xmm(0);
/// The upper half of a NaN-boxed single-precision value.
pub(super) const NAN_BOX: i32 = -1;

impl Emitter<'_, '_> {
    /// Takes the slow path unless floating point is enabled, dirty and rounding to nearest. Skips the check
    /// if already done.
    pub(super) fn require_float_fast_path(&mut self) {
        if !self.float_checked {
            self.asm.cmp_byte(engine_word(state::FLOAT_FAST_PATH), 0);
            self.slow_if(Cond::E);
        }
    }

    /// Writes `registers` back to the hart. For single precision, takes the slow path unless they are
    /// NaN-boxed.
    pub(super) fn check_nan_boxing(&mut self, double: bool, registers: &[u8]) {
        for &register in registers.iter() {
            self.write_back(register);
        }
        if double {
            return;
        }
        for &register in registers {
            self.asm.alu_imm(Alu::Cmp, Width::D, state::float_register_high_half(register), NAN_BOX);
            self.slow_if(Cond::Ne);
            // The rest of the block assumes NaN-boxing, so the block must not resume after a fallback to the
            // interpreter.
            self.pending_slow_path.in_check_group = true;
        }
    }

    /// Emits a floating-point computation.
    pub(super) fn emit_float(&mut self, planned: &PlannedInst) {
        let inst = planned.decoded.inst;
        let double = inst.opcode >= Op::FmaddD;
        self.require_float_fast_path();
        match inst.opcode {
            Op::FaddS | Op::FaddD => self.arithmetic(inst, double, sse::ADD),
            Op::FsubS | Op::FsubD => self.arithmetic(inst, double, sse::SUB),
            Op::FmulS | Op::FmulD => self.arithmetic(inst, double, sse::MUL),
            Op::FdivS | Op::FdivD => self.arithmetic(inst, double, sse::DIV),
            Op::FsqrtS | Op::FsqrtD => {
                let from = self.get_float(inst.rs1, double);
                let to = self.floats.allocate();
                self.with_rounding_mode(inst.rm, |asm| asm.sse(sse::SQRT, double, to, from));
                self.floats.insert_dirty(inst.rd, double, to, true);
            }
            Op::FmaddS | Op::FmaddD => self.fused_multiply_add(inst, double, 0xa9),
            Op::FmsubS | Op::FmsubD => self.fused_multiply_add(inst, double, 0xab),
            Op::FnmsubS | Op::FnmsubD => self.fused_multiply_add(inst, double, 0xad),
            Op::FnmaddS | Op::FnmaddD => self.fused_multiply_add(inst, double, 0xaf),
            Op::FsgnjS | Op::FsgnjnS | Op::FsgnjxS | Op::FsgnjD | Op::FsgnjnD | Op::FsgnjxD => {
                self.sign_injection(inst, double);
            }
            Op::FminS | Op::FminD => self.float_min_max(inst, double, true),
            Op::FmaxS | Op::FmaxD => self.float_min_max(inst, double, false),
            Op::FeqS | Op::FeqD => self.emit_equal(inst, double),
            Op::FltS | Op::FltD => self.emit_less(inst, double, Cond::A),
            Op::FleS | Op::FleD => self.emit_less(inst, double, Cond::Ae),
            Op::FcvtWS | Op::FcvtWD => self.convert_to_integer(inst, double, Width::D),
            Op::FcvtLS | Op::FcvtLD => self.convert_to_integer(inst, double, Width::Q),
            Op::FcvtWuS | Op::FcvtWuD => self.convert_to_unsigned(inst, double, Width::D),
            Op::FcvtLuS | Op::FcvtLuD => self.convert_to_unsigned(inst, double, Width::Q),
            Op::FclassS | Op::FclassD => self.classify(inst, double),
            opcode if is_from_integer(opcode) => self.convert_from_integer(inst, double),
            Op::FcvtSD => {
                let from = self.get_float(inst.rs1, true);
                let to = self.floats.allocate();
                self.with_rounding_mode(inst.rm, |asm| asm.sse(sse::CONVERT_FLOAT, true, to, from));
                self.floats.insert_dirty(inst.rd, false, to, true);
            }
            Op::FcvtDS => {
                let from = self.get_float(inst.rs1, false);
                let to = self.floats.allocate();
                self.asm.sse(sse::CONVERT_FLOAT, false, to, from);
                self.floats.insert_dirty(inst.rd, true, to, true);
            }
            Op::FmvXW => {
                self.write_back(inst.rs1);
                self.asm.load_extended(4, true, RAX, state::float_register_slot(inst.rs1).into());
                self.write_register(inst.rd, RAX);
            }
            Op::FmvXD => {
                self.write_back(inst.rs1);
                self.asm.load(Width::Q, RAX, state::float_register_slot(inst.rs1));
                self.write_register(inst.rd, RAX);
            }
            Op::FmvWX | Op::FmvDX => {
                let from = self.read_register(inst.rs1, RAX);
                self.put_float_bits(inst.rd, from, double);
            }
            _ => unreachable!("{inst:?} is neither translated nor interpreted"),
        }
        self.end_fast_path(planned, true);
        self.float_checked = true;
    }

    /// Returns the xmm register for a guest register, loading it and checking NaN-boxing if necessary.
    pub(super) fn get_float(&mut self, register: u8, double: bool) -> Xmm {
        if let Some(xmm) = self.floats.find(register, double) {
            return xmm;
        }
        self.check_nan_boxing(double, &[register]);
        let xmm = self.floats.allocate();
        self.asm.load_xmm(double, xmm, state::float_register_slot(register));
        self.floats.insert_clean(register, double, xmm);
        xmm
    }

    fn arithmetic(&mut self, inst: Inst, double: bool, opcode: u8) {
        let first = self.get_float(inst.rs1, double);
        let second = self.get_float(inst.rs2, double);
        let to = self.floats.allocate();
        self.asm.mov_xmm(to, first);
        self.with_rounding_mode(inst.rm, |asm| asm.sse(opcode, double, to, second));
        self.floats.insert_dirty(inst.rd, double, to, true);
    }

    fn fused_multiply_add(&mut self, inst: Inst, double: bool, opcode: u8) {
        let first = self.get_float(inst.rs1, double);
        let second = self.get_float(inst.rs2, double);
        let third = self.get_float(inst.rs3, double);
        let to = self.floats.allocate();
        self.asm.mov_xmm(to, first);
        self.with_rounding_mode(inst.rm, |asm| asm.fma213(opcode, double, to, second, third));
        self.asm.compare_float(true, double, to, to);
        let from = self.asm.jcc(Cond::P as u8);
        self.slow_paths.push(SlowPath::FmaNan {
            from,
            resume_at: self.asm.here(),
            factors: [first, second],
            to,
            double,
        });
        self.floats.insert_dirty(inst.rd, double, to, false);
    }

    /// Emits `compute` under rounding mode `rm`. `compute` must not jump.
    pub(super) fn with_rounding_mode(&mut self, rm: u8, compute: impl FnOnce(&mut Asm)) {
        let stubs = self.context.stubs;
        let stub = match rm {
            RTZ => stubs.round_to_zero,
            RDN => stubs.round_down,
            RUP => stubs.round_up,
            _ => return compute(self.asm),
        };
        self.asm.call(stub);
        compute(self.asm);
        self.asm.call(stubs.round_to_nearest);
    }

    /// Emits sign injection with integer operations.
    fn sign_injection(&mut self, inst: Inst, double: bool) {
        let is_move = inst.rs1 == inst.rs2 && matches!(inst.opcode, Op::FsgnjS | Op::FsgnjD);
        if is_move {
            let from = self.get_float(inst.rs1, double);
            let to = self.floats.allocate();
            self.asm.mov_xmm(to, from);
            let is_raw = self.floats.needs_nan_check(from);
            return self.floats.insert_dirty(inst.rd, double, to, is_raw);
        }
        self.check_nan_boxing(double, &[inst.rs1, inst.rs2]);
        let (width, sign) = if double { (Width::Q, 1 << 63) } else { (Width::D, 1 << 31) };
        self.asm.load(width, RAX, state::float_register_slot(inst.rs1));
        self.asm.load(width, RCX, state::float_register_slot(inst.rs2));
        self.asm.mov_imm(RDX, sign);
        match inst.opcode {
            Op::FsgnjxS | Op::FsgnjxD => {
                self.asm.alu(Alu::And, width, RCX, RDX);
                self.asm.alu(Alu::Xor, width, RAX, RCX);
            }
            _ => {
                if matches!(inst.opcode, Op::FsgnjnS | Op::FsgnjnD) {
                    self.asm.unary(Unary::Not, width, RCX);
                }
                self.asm.alu(Alu::And, width, RCX, RDX);
                self.asm.unary(Unary::Not, width, RDX);
                self.asm.alu(Alu::And, width, RAX, RDX);
                self.asm.alu(Alu::Or, width, RAX, RCX);
            }
        }
        self.put_float_bits(inst.rd, RAX, double);
    }

    /// `fmin` and `fmax`. Equal operands have the same bits or are zeros, of which `fmin` picks the negative
    /// one.
    fn float_min_max(&mut self, inst: Inst, double: bool, min: bool) {
        self.check_nan_boxing(double, &[inst.rs1, inst.rs2]);
        let width = if double { Width::Q } else { Width::D };
        self.asm.load(width, RAX, state::float_register_slot(inst.rs1));
        self.asm.load(width, RCX, state::float_register_slot(inst.rs2));
        self.asm.mov(RDX, RAX);
        self.asm.alu(if min { Alu::Or } else { Alu::And }, width, RDX, RCX);
        self.asm.load_xmm(double, XMM0, state::float_register_slot(inst.rs1));
        self.asm.compare_float(true, double, XMM0, state::float_register_slot(inst.rs2));
        let from = self.asm.jcc(Cond::P as u8);
        self.asm.cmov(if min { Cond::A } else { Cond::B }, Width::Q, RAX, RCX);
        self.asm.cmov(Cond::E, Width::Q, RAX, RDX);
        self.slow_paths.push(SlowPath::MinMaxNan { from, resume_at: self.asm.here(), second: inst.rs2, double });
        self.put_float_bits(inst.rd, RAX, double);
    }

    /// `feq`: quiet; unordered is not equal.
    fn emit_equal(&mut self, inst: Inst, double: bool) {
        let first = self.get_float(inst.rs1, double);
        let second = self.get_float(inst.rs2, double);
        self.asm.compare_float(true, double, first, second);
        self.asm.setcc(Cond::E, RAX);
        self.asm.setcc(Cond::Np, RCX);
        self.asm.alu(Alu::And, Width::D, RAX, RCX);
        self.write_register(inst.rd, RAX);
    }

    /// `flt` and `fle`. Swaps the operands, so that unordered compares as false.
    fn emit_less(&mut self, inst: Inst, double: bool, cond: Cond) {
        let first = self.get_float(inst.rs1, double);
        let second = self.get_float(inst.rs2, double);
        self.asm.compare_float(false, double, second, first);
        self.asm.setcc(cond, RAX);
        self.write_register(inst.rd, RAX);
    }
}

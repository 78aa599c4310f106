//! Emits the A extension and `cbo.zero`. All harts share one thread, so an atomic is a plain load, operation and store.
//! Accesses that fail their checks, including misaligned ones, go to the interpreter.

use super::Emitter;
use crate::asm::{Alu, Cond, RAX, RCX, RDX, Width, Xmm, at};
use crate::block::PlannedInst;
use crate::state::{self, engine_word, hart_field};
use pollux_isa::{Inst, Opcode as Op};
use pollux_riscv::RAM_BASE;
use pollux_riscv::engine::layout;

const CACHE_BLOCK_BYTES: i32 = 64;

impl Emitter<'_, '_> {
    /// Emits an atomic instruction or `cbo.zero`.
    pub(super) fn atomic(&mut self, planned: &PlannedInst) {
        let inst = planned.decoded.inst;
        let bytes = if inst.opcode >= Op::LrD { 8 } else { 4 };
        self.pending_slow_path.start = self.asm.here();
        match inst.opcode {
            Op::LrW | Op::LrD => self.load_reserved(inst, bytes),
            Op::ScW | Op::ScD => self.store_conditional(inst, bytes),
            Op::CboZero => self.zero_block(inst),
            _ => self.read_modify_write(inst, bytes),
        }
        self.end_fast_path(planned, false);
    }

    /// Sets rcx to the guest physical address of the doubleword at host address rax. Clobbers rdx.
    fn compute_reservation_address(&mut self) {
        self.asm.mov(RCX, RAX);
        self.asm.alu(Alu::Sub, Width::Q, RCX, engine_word(state::RAM));
        self.asm.alu_imm(Alu::And, Width::Q, RCX, -8);
        self.asm.mov_imm(RDX, RAM_BASE);
        self.asm.alu(Alu::Add, Width::Q, RCX, RDX);
    }

    fn load_reserved(&mut self, inst: Inst, bytes: u8) {
        self.copy_register(inst.rs1, RAX);
        self.translate_aligned(inst.rs1, bytes, false);
        self.compute_reservation_address();
        self.asm.store(Width::Q, hart_field(layout::RESERVATION), RCX);
        self.asm.load_extended(bytes, true, RAX, at(RAX, 0).into());
        self.write_register(inst.rd, RAX);
    }

    fn store_conditional(&mut self, inst: Inst, bytes: u8) {
        self.copy_register(inst.rs1, RAX);
        self.asm.alu_imm(Alu::Cmp, Width::Q, hart_field(layout::RESERVATION), 0);
        let has_reservation = self.asm.jcc(Cond::Ne as u8);
        // There is no reservation. Kernels execute such an `sc` on trap return. The address must be aligned, but memory
        // is not accessed.
        self.asm.alu_imm(Alu::And, Width::D, RAX, i32::from(bytes) - 1);
        self.slow_if(Cond::Ne);
        self.asm.mov_imm(RDX, 1);
        let no_reservation = self.asm.jmp();
        self.asm.bind_here(has_reservation);
        self.translate_aligned(inst.rs1, bytes, true);
        self.compute_reservation_address();
        self.asm.alu(Alu::Cmp, Width::Q, RCX, hart_field(layout::RESERVATION));
        self.asm.store_imm(Width::Q, hart_field(layout::RESERVATION), 0);
        self.asm.mov_imm(RDX, 1);
        let reservation_mismatch = self.asm.jcc(Cond::Ne as u8);
        let value = self.read_register(inst.rs2, RCX);
        self.asm.store_sized(bytes, at(RAX, 0), value);
        self.asm.mov_imm(RDX, 0);
        self.asm.bind_here(reservation_mismatch);
        self.asm.bind_here(no_reservation);
        self.write_register(inst.rd, RDX);
    }

    fn read_modify_write(&mut self, inst: Inst, bytes: u8) {
        self.copy_register(inst.rs1, RAX);
        self.translate_aligned(inst.rs1, bytes, true);
        self.asm.load_extended(bytes, true, RCX, at(RAX, 0).into());
        let source = self.operand(inst.rs2);
        self.asm.load_extended(bytes, true, RDX, source);
        match inst.opcode {
            Op::AmoswapW | Op::AmoswapD => {}
            Op::AmoaddW | Op::AmoaddD => self.asm.alu(Alu::Add, Width::Q, RDX, RCX),
            Op::AmoxorW | Op::AmoxorD => self.asm.alu(Alu::Xor, Width::Q, RDX, RCX),
            Op::AmoandW | Op::AmoandD => self.asm.alu(Alu::And, Width::Q, RDX, RCX),
            Op::AmoorW | Op::AmoorD => self.asm.alu(Alu::Or, Width::Q, RDX, RCX),
            Op::AmominW | Op::AmominD => self.keep_old_if(Cond::L),
            Op::AmomaxW | Op::AmomaxD => self.keep_old_if(Cond::G),
            Op::AmominuW | Op::AmominuD => self.keep_old_if(Cond::B),
            Op::AmomaxuW | Op::AmomaxuD => self.keep_old_if(Cond::A),
            _ => unreachable!("{inst:?} is neither translated nor interpreted"),
        }
        self.asm.store_sized(bytes, at(RAX, 0), RDX);
        self.write_register(inst.rd, RCX);
    }

    /// Sets rdx to the old value in rcx if `rcx cond rdx`. Sign extension preserves both the signed and the
    /// unsigned order of words.
    fn keep_old_if(&mut self, cond: Cond) {
        self.asm.alu(Alu::Cmp, Width::Q, RCX, RDX);
        self.asm.cmov(cond, Width::Q, RDX, RCX);
    }

    fn zero_block(&mut self, inst: Inst) {
        self.asm.cmp_byte(engine_word(state::CBO_ZERO), 0);
        self.slow_if(Cond::E);
        self.copy_register(inst.rs1, RAX);
        self.asm.alu_imm(Alu::And, Width::Q, RAX, -CACHE_BLOCK_BYTES);
        self.translate_aligned(inst.rs1, 1, true);
        let zero = Xmm(0);
        self.asm.zero_xmm(zero);
        for offset in (0..CACHE_BLOCK_BYTES).step_by(16) {
            self.asm.store_vector(at(RAX, offset), zero);
        }
    }
}

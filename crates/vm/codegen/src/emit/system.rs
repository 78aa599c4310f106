//! Emits the privileged instructions that kernels execute on every syscall and lock: `ecall` and `sret` (as stubs),
//! `sfence.vma`, and accesses to `sscratch`, `sepc`, `scause`, `stval` and `sstatus`. See `float_csr` for `fcsr` and
//! `clock` for `time`. The interpreter handles all other CSRs and the unusual cases: a pending interrupt, MXR, or a
//! kernel in the lower half of the address space.
//!
//! The hart holds precomputed TLB contexts (address space tags) for U-mode and S-mode
//! (`engine::layout::MODE_CONTEXTS`), so a mode change is a copy plus a flush of the inline caches. Source: privileged
//! specification, "Supervisor CSRs", "Trap Return", "SFENCE.VMA".

use super::Emitter;
use crate::asm::{Alu, Cond, RAX, RCX, RDX, Unary, Width};
use crate::block::PlannedInst;
use crate::block::classify::csr_number;
use crate::block::registers::X0;
use crate::state::{self, engine_word, hart_field};
use pollux_isa::{Inst, Opcode as Op, csr};
use pollux_riscv::engine::layout::{self, sstatus};

impl Emitter<'_, '_> {
    /// Emits a CSR instruction.
    pub(super) fn emit_csr(&mut self, planned: &PlannedInst) {
        let inst = planned.decoded.inst;
        match csr_number(inst) {
            csr::FFLAGS..=csr::FCSR => return self.float_csr(planned),
            csr::TIME => return self.read_time(planned),
            _ => {}
        }
        self.asm.cmp_byte(engine_word(state::SUPERVISOR), 0);
        self.slow_if(Cond::E);
        match csr_number(inst) {
            csr::SSTATUS => self.emit_sstatus_access(inst),
            csr::SSCRATCH => self.plain_csr(inst, layout::SSCRATCH),
            csr::SEPC => self.plain_csr(inst, layout::SEPC),
            csr::SCAUSE => self.plain_csr(inst, layout::SCAUSE),
            csr::STVAL => self.plain_csr(inst, layout::STVAL),
            _ => unreachable!("{inst:?} is neither translated nor interpreted"),
        }
        self.end_fast_path(planned, false);
        // The interpreter may turn floating point off.
        self.float_checked = false;
    }

    /// Emits an access to a CSR without side effects.
    fn plain_csr(&mut self, inst: Inst, offset: usize) {
        self.asm.load(Width::Q, RAX, hart_field(offset));
        if inst.opcode == Op::Csrrw {
            self.copy_register(inst.rs1, RCX);
            if offset == layout::SEPC {
                self.asm.alu_imm(Alu::And, Width::Q, RCX, -2);
            }
            self.asm.store(Width::Q, hart_field(offset), RCX);
        }
        self.write_register(inst.rd, RAX);
    }

    /// Emits an access to `sstatus`, computing the changed bits in rcx.
    fn emit_sstatus_access(&mut self, inst: Inst) {
        let immediate = matches!(inst.opcode, Op::Csrrwi | Op::Csrrsi | Op::Csrrci);
        let swaps = matches!(inst.opcode, Op::Csrrw | Op::Csrrwi);
        self.asm.load(Width::Q, RAX, hart_field(layout::MSTATUS));
        if swaps || inst.rs1 != X0 {
            if immediate {
                self.asm.mov_imm(RCX, u64::from(inst.rs1));
            } else {
                self.copy_register(inst.rs1, RCX);
            }
            match inst.opcode {
                Op::Csrrw | Op::Csrrwi => self.asm.alu(Alu::Xor, Width::Q, RCX, RAX),
                Op::Csrrs | Op::Csrrsi => {
                    self.asm.mov(RDX, RAX);
                    self.asm.unary(Unary::Not, Width::Q, RDX);
                    self.asm.alu(Alu::And, Width::Q, RCX, RDX);
                }
                _ => self.asm.alu(Alu::And, Width::Q, RCX, RAX),
            }
            self.asm.alu_imm(Alu::And, Width::Q, RCX, sstatus::WRITABLE as i32);
            self.change_sstatus();
        }
        if inst.rd != X0 {
            self.read_sstatus(inst.rd);
        }
    }

    /// Applies `mstatus ^= rcx`. Takes the slow path if an interrupt is pending or translation depends on
    /// more than the mode and SUM.
    fn change_sstatus(&mut self) {
        self.asm.mov(RDX, RCX);
        self.asm.alu(Alu::Or, Width::D, RDX, RAX);
        self.asm.alu_imm(Alu::And, Width::D, RDX, sstatus::MXR_OR_MPRV as i32);
        self.slow_if(Cond::Ne);
        // A pending, enabled interrupt may become deliverable, which the interpreter must handle.
        self.asm.load(Width::Q, RDX, hart_field(layout::MIP));
        self.asm.alu(Alu::Or, Width::Q, RDX, engine_word(state::INTERRUPT_LINES));
        self.asm.alu(Alu::And, Width::Q, RDX, hart_field(layout::MIE));
        self.slow_if(Cond::Ne);
        self.asm.mov(RDX, RAX);
        self.asm.alu(Alu::Xor, Width::Q, RDX, RCX);
        self.asm.store(Width::Q, hart_field(layout::MSTATUS), RDX);
        self.asm.alu_imm(Alu::And, Width::D, RCX, (sstatus::FS | sstatus::SUM) as i32);
        let unchanged = self.asm.jcc(Cond::E as u8);
        self.asm.call(self.context.stubs.status_changed);
        self.asm.bind_here(unchanged);
    }

    /// Emits `sfence.vma`, which needs only a privilege check.
    pub(super) fn sfence_vma(&mut self, planned: &PlannedInst) {
        self.asm.cmp_byte(engine_word(state::SUPERVISOR), 0);
        self.slow_if(Cond::E);
        self.asm.load(Width::D, RAX, hart_field(layout::MSTATUS));
        self.asm.alu_imm(Alu::And, Width::D, RAX, sstatus::TVM as i32);
        self.slow_if(Cond::Ne);
        self.end_fast_path(planned, false);
        self.float_checked = false;
    }

    /// Sets `rd` to the `sstatus` view of the `mstatus` value in rax.
    fn read_sstatus(&mut self, rd: u8) {
        self.asm.mov_imm(RDX, sstatus::READABLE);
        self.asm.alu(Alu::And, Width::Q, RDX, RAX);
        self.asm.alu_imm(Alu::And, Width::D, RAX, sstatus::FS as i32);
        self.asm.alu_imm(Alu::Cmp, Width::D, RAX, sstatus::FS as i32);
        let clean = self.asm.jcc(Cond::Ne as u8);
        self.asm.mov_imm(RCX, sstatus::SD);
        self.asm.alu(Alu::Or, Width::Q, RDX, RCX);
        self.asm.bind_here(clean);
        self.write_register(rd, RDX);
    }
}

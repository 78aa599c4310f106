//! Emits block exits: to other blocks, to other pages and to the interpreter.

use super::{Emitter, registers, slow::SlowPath};
use crate::asm::{Alu, Asm, Cond, R15, RAX, RCX, Reg, Width};
use crate::block::registers::X0;
use crate::block::{DecodedInst, PAGE_BYTES, Terminator};
use crate::state::{self, StepInfo, engine_word};
use crate::stubs::{Stubs, emit_jump_table_lookup};
use pollux_isa::{Inst, Opcode as Op};

impl Emitter<'_, '_> {
    /// Emits the block's last instruction, but not the jump to the block that follows it. `body` is the start of the
    /// block's body.
    pub(super) fn terminate(&mut self, body: u32) {
        match self.block.terminator {
            Terminator::FallThrough => self.restore_allocation(),
            Terminator::Jump(decoded) => self.jump(decoded, body),
            Terminator::Interpreted { offset, len, opcode } => {
                self.restore_allocation();
                if let Some(opcode) = opcode {
                    self.call_trap_stub(opcode, offset);
                }
                let info = StepInfo { offset, len, unexecuted: 1, needs_float: false, can_resume: true };
                call_interpreter(self.asm, self.context.stubs, info);
            }
        }
    }

    /// Restores the default register allocation. Preserves flags, rax, rcx and rdx.
    fn restore_allocation(&mut self) {
        registers::restore_default_allocation(self.asm, &self.block.allocation);
    }

    /// Emits the jump that ends the block.
    fn jump(&mut self, decoded: DecodedInst, body: u32) {
        let inst = decoded.inst;
        match inst.opcode {
            Op::Jal => {
                self.write_return_address(decoded);
                self.restore_allocation();
            }
            Op::Jalr => {
                self.compute_jalr_target(decoded);
                self.restore_allocation();
                emit_jump_table_lookup(self.asm, self.context.stubs.find);
            }
            _ => {
                let cond = self.emit_branch_compare(inst);
                if self.block.is_self_loop && !self.block.allocation.is_default() {
                    return self.loop_back(cond, body);
                }
                self.restore_allocation();
                let from = self.asm.jcc(cond);
                let target = decoded.target();
                match u16::try_from(target) {
                    Ok(target) if target < PAGE_BYTES => self.jumps.push((target, from)),
                    _ => self.slow_paths.push(SlowPath::BranchToOtherPage { from, offset: target }),
                }
            }
        }
    }

    /// Emits a self-loop's backward branch, which keeps the block's allocation.
    fn loop_back(&mut self, cond: u8, body: u32) {
        let block = self.block;
        let loop_exit = self.asm.jcc(cond ^ 1);
        self.asm.alu_imm(Alu::Sub, Width::Q, R15, i32::from(block.inst_count));
        self.asm.jcc_to(Cond::Ge, body);
        let from = self.asm.jmp();
        let offset = block.offset;
        let steps = block.inst_count;
        let allocation = self.allocation();
        self.slow_paths.push(SlowPath::BudgetExhausted { from, offset, inst_count: steps, allocation });
        self.asm.bind_here(loop_exit);
        self.restore_allocation();
    }

    /// Writes the return address of a jump.
    fn write_return_address(&mut self, decoded: DecodedInst) {
        let rd = decoded.inst.rd;
        if rd != X0 {
            let to = self.dest_register(rd, false, RCX);
            self.page_relative_address(to, i32::from(decoded.next_offset()));
            self.write_register(rd, to);
        }
    }

    /// Computes the `jalr` target in rax and writes the return address.
    fn compute_jalr_target(&mut self, decoded: DecodedInst) {
        self.copy_register(decoded.inst.rs1, RAX);
        if decoded.inst.imm != 0 {
            self.asm.alu_imm(Alu::Add, Width::Q, RAX, decoded.inst.imm);
        }
        self.asm.alu_imm(Alu::And, Width::Q, RAX, -2);
        self.write_return_address(decoded);
    }

    /// Emits a branch's comparison and returns the condition under which it is taken.
    pub(super) fn emit_branch_compare(&mut self, inst: Inst) -> u8 {
        if inst.rs1 == X0 && inst.rs2 != X0 {
            self.compare_registers(inst.rs2, X0);
            let cond = match inst.opcode {
                Op::Beq | Op::Bgeu => Cond::E,
                Op::Bne | Op::Bltu => Cond::Ne,
                Op::Blt => Cond::G,
                _ => return Cond::G.not(),
            };
            return cond as u8;
        }
        self.compare_registers(inst.rs1, inst.rs2);
        let cond = match inst.opcode {
            Op::Beq => Cond::E,
            Op::Bne => Cond::Ne,
            Op::Blt => Cond::L,
            Op::Bge => Cond::Ge,
            Op::Bltu => Cond::B,
            _ => Cond::Ae,
        };
        cond as u8
    }

    pub(super) fn compare_registers(&mut self, a: u8, b: u8) {
        let first = self.read_register(a, RAX);
        if b == X0 {
            self.asm.test(Width::Q, first, first);
        } else {
            let second = self.operand(b);
            self.asm.alu(Alu::Cmp, Width::Q, first, second);
        }
    }

    /// Calls the `ecall` or `sret` stub, which returns if the interpreter is needed.
    fn call_trap_stub(&mut self, opcode: Op, offset: u16) {
        let stub = match opcode {
            Op::Ecall => self.context.stubs.ecall,
            Op::Sret => self.context.stubs.sret,
            _ => return,
        };
        self.page_relative_address(RAX, i32::from(offset));
        self.asm.call(stub);
    }
}

/// Computes the virtual address at `offset` from the page start.
pub(super) fn page_relative_address(asm: &mut Asm, to: Reg, offset: i32) {
    asm.load(Width::Q, to, engine_word(state::PAGE_BASE));
    if offset != 0 {
        asm.alu_imm(Alu::Add, Width::Q, to, offset);
    }
}

/// Jumps to `offset` from the page start through the jump target table.
pub(super) fn jump_via_table(asm: &mut Asm, stubs: &Stubs, offset: i32) {
    page_relative_address(asm, RAX, offset);
    emit_jump_table_lookup(asm, stubs.find);
}

/// Exits translated code at an instruction in this page.
pub(super) fn exit_at(asm: &mut Asm, stubs: &Stubs, offset: u16) {
    page_relative_address(asm, RAX, i32::from(offset));
    asm.jmp_to(stubs.leave_at);
}

/// Calls the interpreter for one instruction.
pub(super) fn call_interpreter(asm: &mut Asm, stubs: &Stubs, info: StepInfo) {
    asm.mov_imm(RAX, u64::from(info.pack()));
    asm.call(stubs.step);
}

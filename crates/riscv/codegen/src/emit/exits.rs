//! Block exits: to other blocks, to other pages and to the interpreter.

use super::{Emitter, registers, slow::SlowPath};
use crate::asm::{Alu, Asm, Cond, R15, RAX, RCX, Reg, Width};
use crate::block::registers::X0;
use crate::block::{DecodedInst, PAGE_BYTES, Terminator};
use crate::state::{self, StepInfo, word};
use crate::stubs::{Stubs, lookup};
use pollux_isa::{Inst, Opcode as Op};

impl Emitter<'_, '_> {
    /// Emits the terminator, up to the fall-through point. `body` is the start of the block's body.
    pub(super) fn terminate(&mut self, body: u32) {
        match self.block.terminator {
            Terminator::FallThrough => self.restore(),
            Terminator::Jump(decoded) => self.jump(decoded, body),
            Terminator::Step { offset, len, opcode } => {
                self.restore();
                opcode.into_iter().for_each(|opcode| self.trap(opcode, offset));
                let info = StepInfo { offset, len, unexecuted: 1, needs_float: false, can_resume: true };
                step(self.asm, self.context.stubs, info);
            }
        }
    }

    /// Restores the default register allocation. Preserves flags, rax, rcx and rdx.
    fn restore(&mut self) {
        registers::restore(self.asm, &self.block.allocation);
    }

    /// Emits the jump that ends the block.
    fn jump(&mut self, decoded: DecodedInst, body: u32) {
        let inst = decoded.inst;
        match inst.opcode {
            Op::Jal => {
                self.link_register(decoded);
                self.restore();
            }
            Op::Jalr => {
                self.jump_target(decoded);
                self.restore();
                lookup(self.asm, self.context.stubs.find);
            }
            _ => {
                let cond = self.compare(inst);
                if self.block.is_self_loop && !self.block.allocation.is_default() {
                    return self.loop_back(cond, body);
                }
                self.restore();
                let from = self.asm.jcc(cond);
                let target = decoded.target();
                match u16::try_from(target) {
                    Ok(target) if target < PAGE_BYTES => self.jumps.push((target, from)),
                    _ => self.slow_paths.push(SlowPath::Far { from, offset: target }),
                }
            }
        }
    }

    /// Emits a self-loop's backward branch, which keeps the block's allocation.
    fn loop_back(&mut self, cond: u8, body: u32) {
        let block = self.block;
        let out = self.asm.jcc(cond ^ 1);
        self.asm.alu_imm(Alu::Sub, Width::Q, R15, i32::from(block.steps));
        self.asm.jcc_to(Cond::Ge, body);
        let from = self.asm.jmp();
        let (offset, steps, allocation) = (block.offset, block.steps, self.allocation());
        self.slow_paths.push(SlowPath::BudgetExhausted { from, offset, steps, allocation });
        self.asm.bind_here(out);
        self.restore();
    }

    /// Writes the return address of a jump.
    fn link_register(&mut self, decoded: DecodedInst) {
        let rd = decoded.inst.rd;
        if rd != X0 {
            let to = self.dest_register(rd, false, RCX);
            self.address(to, i32::from(decoded.next()));
            self.put(rd, to);
        }
    }

    /// Computes the `jalr` target in rax and writes the return address.
    fn jump_target(&mut self, decoded: DecodedInst) {
        self.copy(decoded.inst.rs1, RAX);
        if decoded.inst.imm != 0 {
            self.asm.alu_imm(Alu::Add, Width::Q, RAX, decoded.inst.imm);
        }
        self.asm.alu_imm(Alu::And, Width::Q, RAX, -2);
        self.link_register(decoded);
    }

    /// Emits a branch's comparison and returns the condition under which it is taken.
    pub(super) fn compare(&mut self, inst: Inst) -> u8 {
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
        let first = self.get(a, RAX);
        if b == X0 {
            self.asm.test(Width::Q, first, first);
        } else {
            let second = self.operand(b);
            self.asm.alu(Alu::Cmp, Width::Q, first, second);
        }
    }

    /// Calls the `ecall` or `sret` stub, which returns if the interpreter is needed.
    fn trap(&mut self, opcode: Op, offset: u16) {
        let stub = match opcode {
            Op::Ecall => self.context.stubs.ecall,
            Op::Sret => self.context.stubs.sret,
            _ => return,
        };
        self.address(RAX, i32::from(offset));
        self.asm.call(stub);
    }
}

/// Computes the virtual address at `offset` from the page start.
pub(super) fn address(asm: &mut Asm, to: Reg, offset: i32) {
    asm.load(Width::Q, to, word(state::PAGE_BASE));
    if offset != 0 {
        asm.alu_imm(Alu::Add, Width::Q, to, offset);
    }
}

/// Jumps to `offset` from the page start through the jump target table.
pub(super) fn jump_far(asm: &mut Asm, stubs: &Stubs, offset: i32) {
    address(asm, RAX, offset);
    lookup(asm, stubs.find);
}

/// Exits translated code at an instruction in this page.
pub(super) fn exit_at(asm: &mut Asm, stubs: &Stubs, offset: u16) {
    address(asm, RAX, i32::from(offset));
    asm.jmp_to(stubs.leave_at);
}

/// Calls the interpreter for one instruction.
pub(super) fn step(asm: &mut Asm, stubs: &Stubs, info: StepInfo) {
    asm.mov_imm(RAX, u64::from(info.pack()));
    asm.call(stubs.step);
}

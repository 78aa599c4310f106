//! Executes single instructions with the CPU's trap flag. To the rest of the machine, this looks like an interrupted run.

use super::preempt::{FLAGS, TRAP_FLAG};
use super::query::{is_in_stub, visible_pc};
use super::{Core, RSP, RunState};
use crate::counter::{MAX_INSTRUCTION_BYTES, decode};
use crate::sys::enter::{
    self, DEBUG_TRAP, ENTRY_CANCELLED, INTERRUPTED, LEAVE_ADDRESS, PC_ADDRESS, STUB_INDEX_ADDRESS, Trap,
};
use crate::sys::memory;
use iced_x86::{FlowControl, Instruction, Mnemonic, Register};
use pollux_libos::Backend;
use pollux_runner_interface::stepping::{DebugStops, RunningThread, Stepped};

/// Far more than the bytes in a block of a string instruction.
const MAX_REMAINING_ITERATIONS: usize = 8192;

/// Returns whether the instruction calls the library OS, or begins a stub's exit, which a trap would disturb.
fn leaves_guest(instruction: &Instruction) -> bool {
    instruction.flow_control() == FlowControl::Interrupt
        || matches!(instruction.mnemonic(), Mnemonic::Syscall | Mnemonic::Sysenter)
        || (instruction.memory_base() == Register::None
            && [PC_ADDRESS, STUB_INDEX_ADDRESS, LEAVE_ADDRESS].contains(&instruction.memory_displacement32()))
}

impl Core {
    /// The worker of the running address space must hold the token, as it does after a run.
    pub(crate) fn single_step(&mut self, max_instructions: u64, stops: &DebugStops) -> Stepped {
        let mut state = self.debug_state(0, stops);
        while state.instructions < max_instructions {
            if state.running.is_none() || self.execute_instruction().is_err() {
                return Stepped { is_at_step: true, ..state };
            }
            let next = self.debug_state(state.instructions + 1, stops);
            let is_at_breakpoint =
                next.running.is_some_and(|it| it.pid == stops.pid && stops.breakpoints.contains(&it.pc));
            if is_at_breakpoint || next.watched != state.watched {
                return next;
            }
            state = next;
        }
        state
    }

    fn debug_state(&mut self, instructions: u64, stops: &DebugStops) -> Stepped {
        let ids =
            if self.state == RunState::Running { self.os.current_pid().zip(self.os.current_task()) } else { None };
        let running =
            ids.map(|(pid, task)| RunningThread { pid, tid: task.0, pc: visible_pc(&self.regs, &self.counters) });
        let watched = stops.watchpoints.iter().map(|range| self.os.peek_memory(stops.pid, range, &mut self.platform));
        Stepped { instructions, is_at_step: false, running, watched: watched.collect() }
    }

    fn next_instruction(&mut self) -> Instruction {
        let pc = self.regs.pc;
        let mut code = [0; MAX_INSTRUCTION_BYTES];
        if is_in_stub(pc) && is_in_stub(pc + code.len() as u64) {
            memory::read(pc, &mut code);
        } else {
            // At the end of a mapping, the rest stays zero.
            let _ = self.platform.read(self.platform.space, pc, &mut code);
        }
        decode(&code, pc)
    }

    /// After a fault in a repeated string instruction, executes the iterations before the one that faults. The CPU copies
    /// in blocks, and may stop some iterations earlier on one replica than on another. Returns the fault of
    /// that iteration, or `first` for any other instruction.
    pub(super) fn finish_iterations(&mut self, first: Trap) -> Trap {
        let instruction = self.next_instruction();
        if !instruction.is_string_instruction() || (!instruction.has_rep_prefix() && !instruction.has_repne_prefix()) {
            return first;
        }
        for _ in 0..MAX_REMAINING_ITERATIONS {
            if let Err(trap) = self.execute_instruction() {
                return trap.unwrap_or(first);
            }
        }
        first
    }

    /// Executes one instruction, and any stub that it jumps to. Fails if that needs a step, with the trap if there
    /// was one.
    fn execute_instruction(&mut self) -> Result<(), Option<Trap>> {
        self.take_detached();
        self.enter_computation();
        loop {
            self.platform.refresh_mappings();
            self.platform.refresh_faulting();
            self.platform.load_fpstate();
            let instruction = self.next_instruction();
            if leaves_guest(&instruction) || self.regs.general[FLAGS] & TRAP_FLAG != 0 {
                return Err(None);
            }
            enter::clear_exit_request();
            self.regs.general[FLAGS] |= TRAP_FLAG;
            let trap = enter::run(&mut self.regs, &mut self.countdown, |_, _| false);
            self.regs.general[FLAGS] &= !TRAP_FLAG;
            if (trap.signal, trap.number) == (libc::SIGTRAP as u64, DEBUG_TRAP) {
                if matches!(instruction.mnemonic(), Mnemonic::Pushf | Mnemonic::Pushfq) {
                    // Hide the trap flag, which is in the second byte.
                    let byte = (self.regs.general[FLAGS] >> 8) as u8;
                    let _ = self.platform.write(self.platform.space, self.regs.general[RSP] + 1, &[byte]);
                }
                if !is_in_stub(self.regs.pc) {
                    return Ok(());
                }
            } else if !matches!(trap.signal, ENTRY_CANCELLED | INTERRUPTED) && !self.resolve_trap(trap) {
                // The fault has had no effect, and happens again in the next run.
                return Err(Some(trap));
            }
        }
    }
}

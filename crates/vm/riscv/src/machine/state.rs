//! Snapshot format of the machine-wide state: clock, instruction count and hart scheduler.

use super::RiscvMachine;
use pollux_persist::{ClockV1, Persist, fields};
use pollux_types::Clock;

fields!(
    /// Version 2. In version 1 the scheduling quantum was shorter, and a hart could end its quantum early even on a
    /// single-hart machine.
    MachineV2 {
        clock: ClockV1,
        icount: u64,
        current: u32,
        quantum_left: u64,
        builtin_sbi: bool,
    }
);

impl MachineV2 {
    pub(crate) fn capture(machine: &RiscvMachine) -> Self {
        Self {
            clock: machine.clock.save(),
            icount: machine.icount,
            current: machine.current_hart_index as u32,
            quantum_left: machine.quantum_left,
            builtin_sbi: machine.builtin_sbi,
        }
    }

    /// Restores this state into `machine`.
    pub(crate) fn apply(self, machine: &mut RiscvMachine) {
        machine.clock = Clock::from_state(self.clock);
        machine.icount = self.icount;
        machine.current_hart_index = self.current as usize;
        machine.quantum_left = self.quantum_left;
        machine.builtin_sbi = self.builtin_sbi;
    }
}

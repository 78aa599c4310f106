//! Snapshot format of the machine-wide state: clock, icount and scheduler.

use super::Computer;
use crate::state::{ClockV1, Saved, fields};
use pollux_types::Clock;

fields!(
    /// Version 2. Version 1 had a shorter quantum, and a single hart could yield it.
    MachineV2 {
        clock: ClockV1,
        icount: u64,
        current: u32,
        quantum_left: u64,
        builtin_sbi: bool,
    }
);

impl MachineV2 {
    pub(crate) fn capture(computer: &Computer) -> Self {
        Self {
            clock: computer.clock.save(),
            icount: computer.icount,
            current: computer.current as u32,
            quantum_left: computer.quantum_left,
            builtin_sbi: computer.builtin_sbi,
        }
    }

    /// Restores this state into `computer`.
    pub(crate) fn apply(self, computer: &mut Computer) {
        computer.clock = Clock::from_state(self.clock);
        computer.icount = self.icount;
        computer.current = self.current as usize;
        computer.quantum_left = self.quantum_left;
        computer.builtin_sbi = self.builtin_sbi;
    }
}

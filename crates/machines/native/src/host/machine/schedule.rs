//! Inputs for later steps, with which a backup replays many of the primary's runs in one.
//!
//! Invariant: the host process keeps a scheduled input until a run reports that it has applied it. A worker forgets the
//! others when its run ends.

use super::*;
use crate::ipc::ScheduledInput;
use pollux_machine::ScheduleInputs;

impl ScheduleInputs for NativeMachine {
    fn can_schedule(&self, input: &Input) -> bool {
        // An Orbit task needs a snapshot at the step of its call. A preemption event needs this process at its step.
        match input {
            _ if self.libos_config.has_orbit_port => false,
            Input::ControlEvent { bytes } => !ControlEvent::is_preemption(bytes),
            Input::DiskDone { .. } => false,
            _ => true,
        }
    }

    fn schedule(&mut self, icount: Icount, input: Input) {
        self.scheduled.push(ScheduledInput { icount, input });
    }
}

impl NativeMachine {
    /// Follows the `count` scheduled inputs that a run has applied on its way to step `end`.
    pub(super) fn accept_scheduled(&mut self, count: usize, end: Icount) {
        let due = self.scheduled.partition_point(|scheduled| scheduled.icount <= end);
        if count != due {
            self.pool.abort("invalid number of scheduled inputs");
        }
        let remaining = self.scheduled.split_off(count);
        for ScheduledInput { icount, input } in std::mem::replace(&mut self.scheduled, remaining) {
            self.steps = icount;
            self.observe_input(&input);
        }
    }
}

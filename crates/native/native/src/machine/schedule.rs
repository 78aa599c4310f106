//! Inputs for later steps, with which a backup replays many of the primary's runs in one.
//!
//! Invariant: the host process keeps a scheduled input until a run reports that it has applied it. A worker forgets the
//! others when its run ends.

use super::*;
use pollux_machine::ScheduleInputs;
use pollux_runner_interface::ipc::ScheduledInput;

impl ScheduleInputs for NativeMachine {
    fn can_schedule(&self, input: &Input) -> bool {
        // An Orbit task needs a snapshot at the step of its call. A preemption event needs this process at its step.
        match input {
            _ if self.libos_config.has_orbit_port => false,
            Input::ControlEvent { bytes } => !ControlEvent::is_preemption(bytes),
            Input::DiskDone { data, .. } => data.is_empty(),
            _ => true,
        }
    }

    fn schedule(&mut self, icount: Icount, input: Input) {
        self.scheduled.push(ScheduledInput { icount, input });
    }

    fn take_completions(&mut self) -> usize {
        self.outputs.take_completions()
    }
}

impl NativeMachine {
    /// Follows the scheduled inputs that a run has applied. Call this before its outputs are queued.
    pub(super) fn accept_scheduled(&mut self, report: &RunReport) {
        let count = report.applied_inputs as usize;
        let due = self.scheduled.partition_point(|scheduled| scheduled.icount <= report.steps);
        if count != due {
            self.pool.abort("invalid number of scheduled inputs");
        }

        let mut positions = report.completion_positions.iter();
        let remaining = self.scheduled.split_off(count);
        for ScheduledInput { icount, input } in std::mem::replace(&mut self.scheduled, remaining) {
            self.steps = icount;
            if let Input::DiskDone { slot, request, .. } = input {
                match positions.next() {
                    Some(&position) if position as usize <= report.outputs.len() => {
                        self.outputs.defer_completion(slot, request, position)
                    }
                    _ => self.pool.abort("invalid position of a disk completion"),
                }
            } else {
                self.observe_input(&input);
            }
        }
    }
}

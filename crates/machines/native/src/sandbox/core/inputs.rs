//! Applies the inputs that are scheduled for later steps of a run, and disk completions.

use super::Core;
use crate::ipc::ScheduledInput;
use pollux_types::{DiskStatus, Icount, RequestId, SlotId};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// The scheduled inputs of the run in progress.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct ScheduledInputs {
    remaining: VecDeque<ScheduledInput>,
    pub(super) applied: u32,
}

impl ScheduledInputs {
    /// Returns whether the run has any. No client then waits for its outputs.
    pub(super) fn is_replaying(&self) -> bool {
        self.applied > 0 || !self.remaining.is_empty()
    }
}

impl Core {
    /// Copies the scheduled inputs of a run into the machine's heap, where the next worker finds them.
    pub(crate) fn schedule_inputs(&mut self, inputs: &[ScheduledInput]) {
        self.scheduled.remaining.extend(inputs.iter().cloned());
    }

    /// Applies the inputs that are scheduled for the current step. Returns the step of the next one.
    #[inline]
    pub(super) fn apply_due_inputs(&mut self) -> Option<Icount> {
        while self.scheduled.remaining.front()?.icount <= self.platform.steps {
            let scheduled = self.scheduled.remaining.pop_front()?;
            // The outputs so far belong to the thread that has made this step.
            self.collect_outputs();
            self.apply(&scheduled.input);
            self.scheduled.applied += 1;
            self.first_output_step = self.platform.steps.0;
        }
        self.scheduled.remaining.front().map(|scheduled| scheduled.icount)
    }

    pub(crate) fn complete_disk_request(&mut self, slot: SlotId, request: RequestId, status: DiskStatus, data: &[u8]) {
        self.os.complete_disk_request(slot, request, status, data, &mut self.platform);
    }
}

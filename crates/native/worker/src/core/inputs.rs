//! Applies the inputs that are scheduled for later steps of a run, and disk completions.

use super::Core;
use pollux_runner_interface::ipc::ScheduledInput;
use pollux_types::{DiskOp, DiskRequest, DiskStatus, Icount, Input, Output, RequestId, SlotId};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// A run ends at a scheduled completion once it has written this much. Each completion lets the guest write more.
const MAX_WRITTEN_BYTES: usize = 1 << 20;

/// The scheduled inputs of the run in progress.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct ScheduledInputs {
    remaining: VecDeque<ScheduledInput>,
    pub(super) applied: u32,
    /// See [`pollux_runner_interface::ipc::RunReport::completion_positions`].
    #[serde(skip)]
    pub(super) completion_positions: Vec<u32>,
    /// The run has reached [`MAX_WRITTEN_BYTES`].
    #[serde(skip)]
    pub(super) has_many_writes: bool,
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
            if matches!(scheduled.input, Input::DiskDone { .. }) {
                self.scheduled.completion_positions.push(self.outputs.len() as u32);
                self.scheduled.has_many_writes = self.written_bytes() >= MAX_WRITTEN_BYTES;
            }
            self.apply(&scheduled.input);
            self.scheduled.applied += 1;
            self.first_output_step = self.platform.steps.0;
        }
        self.scheduled.remaining.front().map(|scheduled| scheduled.icount)
    }

    fn written_bytes(&self) -> usize {
        let mut bytes = 0;
        for (output, _) in &self.outputs {
            if let Output::Disk(DiskRequest { op: DiskOp::Write { data, .. }, .. }) = output {
                bytes += data.len();
            }
        }
        bytes
    }

    pub(crate) fn complete_disk_request(&mut self, slot: SlotId, request: RequestId, status: DiskStatus, data: &[u8]) {
        self.os.complete_disk_request(slot, request, status, data, &mut self.platform);
    }
}

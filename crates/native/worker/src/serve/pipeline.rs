//! Starts the next run of an open pipeline, without a request. See [`pollux_runner_interface::ipc::PipelineOptions`].

use super::Worker;
use crate::core::Core;
use crate::sys::heap::with_machine_heap;
use pollux_runner_interface::ipc::{RunOptions, RunReport, RunnerStop};
use pollux_runner_interface::mailbox::{Queue, Word};
use pollux_types::Input;
use std::io;
use std::sync::atomic::Ordering::Relaxed;

/// An idle worker waits this long for input before it closes the pipeline. That covers a round trip to a client.
const MAX_POLL_NS: u64 = 200_000;

/// Returns whether the host process must act on `report` before the guest continues.
fn needs_host(report: &RunReport) -> bool {
    let is_computing = report.is_cpu_bound || report.computation.is_some() || !report.detached.is_empty();
    is_computing || report.memory_request.is_some() || report.reason == RunnerStop::Halted
}

impl Worker {
    fn is_closing(&self) -> bool {
        self.mailbox.get(Word::Close) != 0 || self.mailbox.get(Word::Stop) != 0
    }

    fn has_queued_input(&self) -> bool {
        self.mailbox.queue_end(Queue::Inputs) != self.mailbox.get(Word::InputsStart) as usize
    }

    /// Queues `report` for the host process. Returns `false` if it must be the response instead.
    pub(super) fn queue_report(&mut self, report: &RunReport) -> bool {
        if needs_host(report) || self.is_closing() {
            return false;
        }
        if self.mailbox.append(Queue::Reports, self.mailbox.queue_end(Queue::Reports), report).is_none() {
            return false;
        }
        self.wake_host();
        true
    }

    /// Starts the run that follows a queued report with `reason`.
    pub(super) fn start_next_run(
        &mut self,
        core: &mut Core,
        mut options: RunOptions,
        reason: RunnerStop,
    ) -> io::Result<()> {
        if reason != RunnerStop::Limit && !self.poll_for_input(core) {
            // This run ends at once, and its report is the response.
            options.until = core.steps();
            options.pipeline = None;
        }
        let mut start = self.mailbox.get(Word::InputsStart) as usize;
        let inputs: Vec<Input> = self.mailbox.take_queued(Queue::Inputs, &mut start)?;
        self.mailbox.word(Word::InputsStart).store(start as u32, Relaxed);
        with_machine_heap(|| core.start_next_run(options, &inputs));
        Ok(())
    }

    /// Returns whether an input has been queued within [`MAX_POLL_NS`].
    fn poll_for_input(&self, core: &mut Core) -> bool {
        let started_ns = core.host_time_ns();
        let mut polled_ns = 0;
        while !self.has_queued_input() && !self.is_closing() && polled_ns < MAX_POLL_NS {
            std::hint::spin_loop();
            polled_ns = core.host_time_ns().saturating_sub(started_ns);
        }
        self.mailbox.word(Word::PolledNs).fetch_add(polled_ns as u32, Relaxed);
        self.has_queued_input()
    }
}

//! The runs of an open pipeline. See [`pollux_runner_interface::ipc::PipelineOptions`].
//!
//! The host's clock decides where such a run ends, which the guest cannot observe.

use super::Core;
use crate::sys::heap;
use pollux_runner_interface::ipc::{PipelineOptions, RunOptions};
use pollux_types::Input;

/// A run that has lasted this long ends at its first output, so that the host process and the clients have work while the
/// guest serves the next ones. Each report costs the worker a few microseconds, and the host process some more.
const MIN_RUN_NS: u64 = 20_000;

/// The part of a run's state that only a pipeline needs.
#[derive(Default)]
pub(super) struct PipelinedRun {
    /// On the host's clock.
    pub(super) started_ns: u64,
    /// See [`pollux_runner_interface::ipc::RunReport::taken_inputs`].
    pub(super) taken_inputs: u32,
}

impl Core {
    pub(crate) fn host_time_ns(&mut self) -> u64 {
        self.clock_reader.host_time_ns(self.platform.needs_faulting())
    }

    /// Returns whether the run in progress belongs to a pipeline, and is long enough to end at an output.
    pub(super) fn is_report_due(&mut self) -> bool {
        if self.run.is_none_or(|run| run.pipeline.is_none()) {
            return false;
        }
        self.host_time_ns().saturating_sub(self.pipelined.started_ns) >= MIN_RUN_NS
    }

    /// Returns the options of the run that may follow the one that has just stopped. Call this before [`Core::report`].
    pub(crate) fn next_run(&self) -> Option<RunOptions> {
        let run = self.run?;
        let PipelineOptions { further_runs, steps } = run.pipeline?;
        if heap::live_bytes() > self.max_heap_bytes {
            return None;
        }
        Some(RunOptions {
            until: self.steps().after(steps),
            release_snapshot: false,
            stop_dirty_tracking: false,
            pipeline: Some(PipelineOptions { further_runs: further_runs.checked_sub(1)?, steps }),
            ..run
        })
    }

    /// Starts a run from [`Core::next_run`]. The limit on the growth of the heap applies to the whole pipeline.
    pub(crate) fn start_next_run(&mut self, options: RunOptions, inputs: &[Input]) {
        let max_heap_bytes = self.max_heap_bytes;
        self.start_run(options);
        self.max_heap_bytes = max_heap_bytes;
        self.pipelined.taken_inputs = inputs.len() as u32;
        for input in inputs {
            self.apply(input);
        }
        self.reschedule();
    }
}

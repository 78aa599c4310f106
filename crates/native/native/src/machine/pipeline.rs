//! Implements [`Pipeline`] for [`NativeMachine`], on the queues of its mailbox.
//!
//! Invariant: a worker says only how many inputs a run has taken. What the caller logs is this process's own copy of them.

use super::run::Run;
use super::*;
use pollux_runner_interface::ipc::PipelineOptions;
use pollux_runner_interface::mailbox::{QUEUE_BYTES, Queue, Word};

/// Bounds the reports that this process must read. The caller closes a pipeline long before.
const MAX_FURTHER_RUNS: u32 = 1024;
/// More than an encoded input has besides its frames or its data.
const INPUT_OVERHEAD_BYTES: usize = 64;

/// This process's side of the queues.
#[derive(Default)]
pub(super) struct Queues {
    /// The inputs that no reported run has taken, oldest first.
    inputs: VecDeque<Input>,
    inputs_end: usize,
    /// Where the next report starts.
    pub(super) reports_start: usize,
    is_open: bool,
    /// See [`NativeMachine::force_pipeline`].
    is_forced: bool,
}

impl NativeMachine {
    /// For tests: opens a pipeline whenever that is possible, whether it pays or not.
    #[doc(hidden)]
    pub fn force_pipeline(&mut self) {
        self.queues.is_forced = true;
    }

    /// Opens a pipeline with a run up to `until`, if the caller allows that and the guest needs nothing from this process.
    pub(super) fn open_pipeline(&mut self, until: Icount) -> Option<PipelineOptions> {
        // An Orbit task needs a snapshot at the step of its call.
        let is_possible = self.next_run.may_open && !self.is_parallel() && !self.libos_config.has_orbit_port;
        let is_computing = self.report.is_cpu_bound || self.report.computation.is_some();
        let needs_attention = is_computing || self.has_detached_threads() || self.report.is_memory_short;
        let is_wanted = self.pool.is_overlapping() || self.queues.is_forced;
        if !is_possible || needs_attention || !is_wanted {
            return None;
        }
        assert!(self.queues.inputs.is_empty(), "the last pipeline has returned its inputs");
        if self.queues.is_forced && self.queues.reports_start > 0 {
            tracing::info!("the last pipeline has had several runs");
        }
        self.pool.wake();
        self.pool.mailbox.reset_queues();
        self.queues = Queues { is_open: true, is_forced: self.queues.is_forced, ..Queues::default() };
        Some(PipelineOptions { further_runs: MAX_FURTHER_RUNS, steps: until.since(self.steps) })
    }

    /// Makes the run in progress the last one.
    pub(super) fn begin_closing(&mut self) {
        if std::mem::take(&mut self.queues.is_open) {
            self.pool.mailbox.set(Word::Close, 1);
        }
    }

    /// Accepts the queued reports. Returns whether there were any.
    pub(super) fn accept_queued_reports(&mut self, now: Instant) -> bool {
        if self.run.is_none_or(|run| run.pipeline.is_none()) {
            return false;
        }
        let reports = self.pool.receive_reports(&mut self.queues.reports_start);
        let has_reports = !reports.is_empty();
        for report in reports {
            let run = self.run.expect("a queued report is followed by a run");
            let Some(PipelineOptions { further_runs: runs @ 1.., steps }) = run.pipeline else {
                self.pool.abort("too many reports")
            };
            self.accept_report(report, run, now);
            self.run = Some(Run {
                until: self.steps.after(steps),
                started: now,
                stop_at: if run.is_stopping { run.stop_at } else { now + self.run_limit(now) },
                pipeline: Some(PipelineOptions { further_runs: runs - 1, steps }),
                ..run
            });
        }
        has_reports
    }

    /// Follows the `count` queued inputs with which a run has started, at the current step.
    pub(super) fn accept_taken_inputs(&mut self, count: u32) {
        for _ in 0..count {
            let Some(input) = self.queues.inputs.pop_front() else {
                self.pool.abort("invalid number of queued inputs")
            };
            self.observe_input(&input);
            self.applied_inputs.push_back(AppliedInput { icount: self.steps, input });
        }
    }

    /// Applies the inputs that the last run of a pipeline has left in the queue. That run has started at `last_start`.
    pub(super) fn end_pipeline(&mut self, last_start: Icount) {
        self.queues.is_open = false;
        let inputs = std::mem::take(&mut self.queues.inputs);
        if inputs.is_empty() || self.report.reason == RunnerStop::Halted {
            return;
        }
        for input in inputs {
            self.apply(&input);
            self.applied_inputs.push_back(AppliedInput { icount: self.steps, input });
        }
        // A backup applies all inputs of one step together, so their outputs must get the same barrier.
        if last_start == self.steps {
            self.next_run.may_open = false;
            self.start_run(self.steps);
            self.finish_run();
        }
    }
}

impl Pipeline for NativeMachine {
    fn is_running(&self) -> bool {
        self.run.is_some()
    }

    fn allow_opening(&mut self) {
        self.next_run.may_open = true;
    }

    fn is_open(&self) -> bool {
        self.queues.is_open
    }

    fn has_room(&self, bytes: usize) -> bool {
        self.queues.inputs_end + INPUT_OVERHEAD_BYTES + bytes <= QUEUE_BYTES
    }

    fn queue(&mut self, input: Input) {
        assert!(self.queues.is_open, "only an open pipeline takes inputs");
        let end = self.pool.mailbox.append(Queue::Inputs, self.queues.inputs_end, &input);
        self.queues.inputs_end = end.expect("the caller has checked that there is room");
        self.queues.inputs.push_back(input);
    }

    fn close(&mut self) {
        self.begin_closing();
        self.wait_for_run(false);
    }

    fn take_applied_input(&mut self) -> Option<AppliedInput> {
        self.applied_inputs.pop_front()
    }
}

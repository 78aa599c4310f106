//! The iterations of the primary during which its machine keeps running. [`pollux_machine::Pipeline`] has the picture.
//!
//! The loop queues frames, disk completions and clock adjustments, and logs each when the machine reports the step at
//! which it has applied it. For everything else, the loop closes the pipeline first.
//!
//! Invariant: the inputs of a run are in the log before its outputs are in the gate.

use crate::NextStep;
use crate::host_io::HostIo;
use crate::pacer::Pacing;
use crate::primary_loop::{MAX_COUNTED_NATIVE_SLICE, PrimaryLoop};
use core::time::Duration;
use pollux_machine::{AppliedInput, Pipeline, Replayable};
use pollux_protocol::{HostTime, RunMode, Strategy};
use pollux_types::{Input, RecordBody};

/// The longest time for which a pipeline stays open. Some work needs a machine that stands still, and does not ask for
/// that: the checks of its memory, and an observer's query.
const MAX_OPEN_TIME: Duration = Duration::from_millis(5);

/// What the loop knows about a pipeline whose last run it has not collected.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PipelineState {
    opened_at: HostTime,
    /// The guest's run time has been counted up to this time.
    counted_at: HostTime,
    /// The disk completions that are queued and not logged.
    pub(crate) queued_completions: usize,
}

impl<M: Replayable> PrimaryLoop<M> {
    pub(crate) fn is_machine_running(&self) -> bool {
        self.machine.pipeline().is_some_and(Pipeline::is_running)
    }

    pub(crate) fn is_pipeline_open(&self) -> bool {
        self.machine.pipeline().is_some_and(Pipeline::is_open)
    }

    /// Returns whether this loop needs nothing of the machine but that it runs at full speed.
    pub(crate) fn may_overlap(&self, now: HostTime) -> bool {
        // The other strategies stop the machine for each output.
        let is_logged = matches!(self.protocol.strategy(), Strategy::Lockstep | Strategy::Checkpoint(_));
        let follows_steps = self.config.pacing == Pacing::Virtual || self.config.digest_interval_steps > 0;
        if !is_logged || follows_steps {
            return false;
        }
        let needs_boundary = self.wants_step_boundary || self.force_step_boundary || self.machine_needs_step_boundary();
        let is_stopping = self.is_paused || self.awaits_backup || self.shutdown.is_stop_requested();
        if needs_boundary || is_stopping || self.handover.is_pending() {
            return false;
        }
        // The limit on the log of a join must see each input before it admits the next.
        let is_log_limited =
            self.protocol.input_burst_bytes() != u64::MAX || self.protocol.join_wait_end(now).is_some();
        let awaits_backups = is_log_limited || self.is_waiting_for_checkpoint();
        let is_at_full_speed = self.protocol.run_mode(now) == RunMode::Run { share_permille: 1000 };
        is_at_full_speed && !awaits_backups && !self.inbox.needs_stopped_machine(&self.machine)
    }

    /// Notes a pipeline that the last run has opened.
    pub(crate) fn observe_opening(&mut self, now: HostTime) {
        if self.is_pipeline_open() {
            self.pipeline = Some(PipelineState { opened_at: now, counted_at: now, queued_completions: 0 });
        }
    }

    /// Runs one iteration while the pipeline is open.
    pub(crate) fn step_pipeline(&mut self, io: &mut impl HostIo, now: HostTime) -> NextStep {
        self.has_run = true;
        let is_overdue = self.pipeline.is_none_or(|state| now.since(state.opened_at) >= MAX_OPEN_TIME);
        let stays_open = !is_overdue && self.may_overlap(now) && self.queue_pending_input(now);
        if stays_open {
            let until = self.machine.icount().after(self.slice_steps());
            self.advance_pipeline(io, |machine| _ = machine.run(until));
        } else {
            self.close_pipeline(io);
        }
        let now = io.now();
        if self.shutdown.has_exited() {
            return self.step_shutdown(io, now);
        }
        self.flush_log(now);
        match self.process_protocol_effects(io) {
            Some(outcome) => NextStep::Finished(outcome),
            None => NextStep::Continue,
        }
    }

    /// Closes the pipeline if it is open, and collects its runs. Returns whether it was open.
    pub(crate) fn close_pipeline(&mut self, io: &mut impl HostIo) -> bool {
        if !self.is_pipeline_open() {
            return false;
        }
        self.advance_pipeline(io, |machine| machine.pipeline_mut().expect("its pipeline is open").close());
        true
    }

    /// Collects the runs that the machine reports during `wait`.
    fn advance_pipeline(&mut self, io: &mut impl HostIo, wait: impl FnOnce(&mut M)) {
        let from = self.machine.icount();
        wait(&mut self.machine);
        let now = io.now();
        if let Some(state) = &mut self.pipeline {
            let run_time = now.since(core::mem::replace(&mut state.counted_at, now));
            self.pacer.handle_sample(self.machine.icount().since(from), run_time);
            self.count_run_time(run_time.min(MAX_COUNTED_NATIVE_SLICE), from);
        }
        self.collect_runs(io);
    }

    /// Logs the inputs of the reported runs, and puts their outputs into the gate.
    pub(crate) fn collect_runs(&mut self, io: &mut impl HostIo) {
        self.log_applied_inputs(io);
        self.take_outputs(io);
        self.log_output_hash(io);
        if !self.is_machine_running() {
            self.pipeline = None;
        }
    }

    /// Logs each input that the machine has applied by itself, at the icount at which its run has started.
    pub(crate) fn log_applied_inputs(&mut self, io: &mut impl HostIo) {
        while let Some(AppliedInput { icount, input }) =
            self.machine.pipeline_mut().and_then(Pipeline::take_applied_input)
        {
            if matches!(input, Input::DiskDone { .. }) {
                if let Some(state) = &mut self.pipeline {
                    state.queued_completions = state.queued_completions.saturating_sub(1);
                }
                self.log_completion(io, icount, input);
            } else {
                let record = self.protocol.append_record(icount, RecordBody::Input(input));
                io.append_to_recording(&record, None);
            }
        }
    }
}

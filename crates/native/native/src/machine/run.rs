//! Starts runs, waits for them, and ends those that last too long.
//!
//! A worker has no timer. The host process interrupts it when an input waits, a timer of the guest
//! expires, or the guest's clock needs an adjustment.

use super::*;
use crate::changes::PageSource;
use crate::process::RESPONSE_TIMEOUT;
use pollux_runner_interface::clock_advance::MAX_ADVANCES;
use pollux_runner_interface::ipc::{PipelineOptions, RunOptions};
use pollux_runner_interface::mailbox::StopCause;
use std::os::fd::AsFd;

/// The longest run of a primary that has had to interrupt one within [`BUSY_PERIOD`].
const BUSY_RUN: Duration = Duration::from_millis(1);
const BUSY_PERIOD: Duration = Duration::from_millis(20);
/// The longest run otherwise. Most end by themselves, and a timeout after its next tick costs the kernel less.
const LONG_RUN: Duration = Duration::from_millis(5);
/// The shortest run before a timer of the guest.
const MIN_RUN: Duration = Duration::from_micros(200);

/// Far more than there can be, since each needs a worker until it is about to run.
const MAX_DETACHED_THREADS: usize = 4096;

/// Descriptors that are readable while the replication loop has an event.
pub struct EventFds {
    /// For the links to other replicas, disks and consoles.
    pub control: Box<dyn AsFd + Send>,
    /// For network frames.
    pub nic: Box<dyn AsFd + Send>,
}

/// A run in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Run {
    pub(super) until: Icount,
    pub(super) started: Instant,
    /// When to interrupt the worker.
    pub(super) stop_at: Instant,
    pub(super) is_stopping: bool,
    /// See [`RunOptions::suspends`].
    pub(super) suspends: bool,
    pub(super) pipeline: Option<PipelineOptions>,
}

impl NativeMachine {
    /// Makes [`Machine::run`] return as soon as the caller has an event to handle. Only the first call has an effect.
    pub fn watch_events(&mut self, fds: impl FnOnce() -> EventFds) {
        self.event_fds.get_or_insert_with(fds);
    }

    /// Tells the primary's machine what replays its log from now on. A machine that replays needs no call.
    pub fn set_log_readers(&mut self, readers: LogReaders) {
        self.readers = Some(readers);
        // A primary applies no checkpoint to the snapshot from which it has started.
        if self.phase == Phase::JoinSnapshot {
            self.phase = Phase::Started;
        }
    }

    /// Makes a primary's machine replay a log from now on. It must be at a step boundary. Has no effect on a backup's.
    pub fn begin_replay(&mut self) {
        if self.readers.take().is_some() {
            self.computations = Default::default();
            // A backup's bound on a long step applies only to what it has computed itself.
            self.timer = Default::default();
            self.watchdog = Default::default();
            self.budget.begin_replay();
        }
    }

    /// Finishes any run in progress, sends a request and waits for its response.
    pub(super) fn round_trip(&mut self, request: &GuestRequest) -> GuestResponse {
        self.stop_cpus();
        self.finish_run();
        self.pool.send(request);
        loop {
            self.pool.wait(&[], RESPONSE_TIMEOUT);
            if let Some(response) = self.pool.receive() {
                return response;
            }
        }
    }

    /// Implements [`Machine::run`].
    pub(super) fn run_until(&mut self, until: Icount) -> StopReason {
        let reason = self.run_or_wait(until);
        self.next_run = NextRun::default();
        reason
    }

    fn run_or_wait(&mut self, until: Icount) -> StopReason {
        loop {
            if !self.outputs.is_empty() {
                return StopReason::Output;
            }
            if !self.wait_for_query(true) || !self.wait_for_fork(true) {
                return StopReason::Limit;
            }
            if self.run.is_none() {
                if !self.can_run(until) {
                    return self.stop_reason(true);
                }
                if !self.wait_for_attention() {
                    return StopReason::Limit;
                }
                self.limit_replay_memory();
                self.start_run(until);
                // The caller has outputs to send meanwhile.
                if self.is_open() {
                    return StopReason::Limit;
                }
            }
            let is_pipelined = self.run.is_some_and(|run| run.pipeline.is_some());
            self.wait_for_run(true);
            // Also return after a run that started earlier. If all runs are long, this is the caller's only
            // opportunity to apply inputs.
            if self.run.is_some() || is_pipelined {
                return StopReason::Limit;
            } else if self.outputs.is_empty() && self.inputs.is_empty() {
                return self.stop_reason(false);
            }
        }
    }

    fn can_run(&self, until: Icount) -> bool {
        match self.report.reason {
            RunnerStop::Halted => false,
            _ if self.transfer.is_some() => false,
            reason => !self.inputs.is_empty() || (reason == RunnerStop::Limit && until > self.steps),
        }
    }

    /// Returns why the machine does not run. A primary that waits for a detached thread or for the backup's hashes is
    /// not idle, because no input would wake it; with `may_wait`, it waits here for a moment.
    fn stop_reason(&mut self, may_wait: bool) -> StopReason {
        let is_idle = matches!(self.report.reason, RunnerStop::Idle(_)) && self.report.memory_request.is_none();
        let awaits_thread = is_idle && self.readers.is_some() && !self.report.detached.is_empty();
        if may_wait && (awaits_thread || self.transfer.as_ref().is_some_and(Transfer::is_waiting)) {
            let fds =
                self.event_fds.as_ref().map_or([None; 2], |fds| [Some(fds.control.as_fd()), Some(fds.nic.as_fd())]);
            let waiting = self.report.detached.iter().filter(|detached| awaits_thread && !detached.is_attached);
            let workers: Vec<_> = waiting.map(|detached| detached.worker).collect();
            let has_arrival =
                |pool: &WorkerPool| workers.iter().any(|it| it.is_none_or(|it| pool.has_arrived(it.into())));
            self.pool.wait_unless(has_arrival, &fds, BUSY_RUN);
        }
        let is_halted = self.report.reason == RunnerStop::Halted;
        if !is_halted && (awaits_thread || self.transfer.is_some()) {
            StopReason::Limit
        } else {
            self.report.reason.into()
        }
    }

    /// Returns how long the next run may last.
    pub(super) fn run_limit(&self, now: Instant) -> Duration {
        let is_alone = self.report.computation.as_ref().is_some_and(|computation| !computation.is_contended);
        let is_busy = self.report.is_cpu_bound || self.interrupted_at.is_some_and(|at| now < at + BUSY_PERIOD);
        let limit = if is_busy { BUSY_RUN } else { LONG_RUN };
        let limit = match self.report.reason {
            _ if self.readers.is_none() || self.is_parallel() => return RESPONSE_TIMEOUT,
            RunnerStop::Idle(_) => return limit,
            _ if is_alone && self.inputs.iter().all(|input| matches!(input, Input::Clock { .. })) => RESPONSE_TIMEOUT,
            _ => limit,
        };
        let timer = self.report.wake_time.and_then(|time| time.0.checked_sub(self.time().0));
        timer.map_or(if self.report.wake_time.is_some() { BUSY_RUN } else { limit }, |ns| {
            Duration::from_nanos(ns).clamp(MIN_RUN, limit)
        })
    }

    /// Sends the queued inputs, and lets the guest run up to step `until`.
    pub(super) fn start_run(&mut self, until: Icount) {
        self.send_run(until, false);
    }

    pub(super) fn send_run(&mut self, mut until: Icount, suspends: bool) {
        self.finish_run();
        self.phase = Phase::Started;
        if self.is_parallel() {
            self.pool.prepare_cpus();
            self.publish_clock();
        }
        self.pool.set_replaying(self.readers.is_none());
        self.budget.begin_run();
        let started = Instant::now();
        let is_mid_step = self.report.computation.is_some() || self.site_thread().is_some_and(|it| it.is_attached);
        if is_mid_step && self.has_counter_change(started) {
            until = until.min(self.steps.after(1));
        }
        self.hash_request.take_if(|_| until > self.steps);
        let pipeline = self.open_pipeline(until);
        let options = RunOptions {
            until,
            release_snapshot: self.take_cow_release(),
            stop_dirty_tracking: self.policy.take_tracking_expiry(started),
            may_preempt: self.readers == Some(LogReaders::None),
            clock_origin_ns: if self.is_parallel() { None } else { self.next_run.clock_origin_ns },
            suspends,
            pipeline,
        };
        let stop_at = started + self.run_limit(started);
        self.run = Some(Run { until, started, stop_at, is_stopping: false, suspends, pipeline });
        let mut inputs = self.take_inputs();
        let mut attachments = Vec::new();
        for input in &mut inputs {
            if let Input::DiskDone { data, .. } = input {
                attachments.push(std::mem::take(data));
            }
        }
        let attached = attachments.iter().map(|data| data.len() as u32).collect();
        let request = GuestRequest::Run { inputs, attached, scheduled: std::mem::take(&mut self.scheduled), options };
        self.pool.send_with_attachments(&request, &attachments);
        if let GuestRequest::Run { scheduled, .. } = request {
            self.scheduled = scheduled;
        }
    }

    /// Interrupts the worker, and returns the updated run.
    pub(super) fn stop_run(&mut self, run: Run, cause: StopCause, now: Instant) -> Run {
        self.begin_closing();
        self.pool.stop_run(cause);
        self.interrupted_at = Some(now);
        *self.run.insert(Run { stop_at: now + 2 * BUSY_RUN, is_stopping: true, ..run })
    }

    /// Ends the run, the query, the fork or the capture in progress.
    pub(super) fn finish_run(&mut self) {
        self.encode_pages(PageSource::File, usize::MAX);
        while !self.wait_for_query(false) || !self.wait_for_fork(false) {}
        self.begin_closing();
        while self.run.is_some() {
            self.wait_for_run(false);
        }
    }

    /// Waits for the run in progress to end. Returns earlier after a timeout, and with `watches_events` for an event or a
    /// queued report.
    pub(super) fn wait_for_run(&mut self, watches_events: bool) {
        let mut now = Instant::now();
        let return_at = now + RESPONSE_TIMEOUT;
        while let Some(mut run) = self.run {
            let reports_start = run.pipeline.map(|_| self.queues.reports_start);
            let has_report =
                |pool: &WorkerPool| pool.has_response() || reports_start.is_some_and(|it| pool.has_reports(it));
            // This thread may only have been late in reading a report.
            if now >= run.stop_at && !has_report(&self.pool) {
                if run.is_stopping {
                    self.abort_if_far_over_limit();
                }
                run = self.stop_run(run, StopCause::Timeout, now);
            } else if !run.is_stopping && self.has_arrival() {
                run = self.stop_run(run, StopCause::Input, now);
            }
            let fds = if watches_events && !run.is_stopping { self.event_fds.as_ref() } else { None };
            // A frame interrupts only a computation. Other threads soon take it, together with later ones.
            let takes_frames = self.is_open() || (self.readers.is_some() && self.report.is_cpu_bound);
            let nic = if takes_frames { fds.map(|fds| fds.nic.as_fd()) } else { None };
            let timeout = run.stop_at.saturating_duration_since(now);
            let has_event = self.pool.wait_unless(has_report, &[fds.map(|fds| fds.control.as_fd()), nic], timeout);
            now = Instant::now();
            // The queue is complete only once the response has arrived.
            let response = self.pool.receive();
            let has_queued_report = self.accept_queued_reports(now);
            match response {
                Some(GuestResponse::Ran(report)) => {
                    let run = self.run.expect("a queued report is followed by a run");
                    let last_start = self.steps;
                    self.accept_report(report, run, now);
                    return self.end_pipeline(last_start);
                }
                Some(_) => self.pool.abort("unexpected response"),
                None if has_event || now >= return_at || (has_queued_report && watches_events) => return,
                None => {}
            }
        }
    }

    /// Adopts the clock of a run. That of a primary has started at the current step.
    fn accept_clock(&mut self, report: &mut RunReport, start_time: VirtTime) {
        let (base_icount, mut base) = report.clock_base;
        if self.is_parallel() {
            // Its CPUs get no clock inputs, and their estimate of the host's clock may be behind.
            base = base.max(start_time);
        }
        let clock = Clock { base_icount, base, rate: self.clock.rate };
        if clock.time_at(report.steps) < start_time || report.clock_advances.len() > MAX_ADVANCES {
            self.pool.abort("invalid clock");
        }
        self.clock = clock;
        if self.readers.is_some() && !report.clock_advances.is_empty() {
            let input = ControlEvent::AdvanceClock(std::mem::take(&mut report.clock_advances)).into_input();
            self.applied_inputs.push_back(AppliedInput { icount: self.steps, input });
        }
    }

    pub(super) fn accept_report(
        &mut self,
        mut report: RunReport,
        Run { until, started, suspends, .. }: Run,
        now: Instant,
    ) {
        if report.steps < self.steps || (report.steps > until.max(self.steps) && !self.is_parallel()) {
            self.pool.abort("invalid step count");
        }
        self.accept_taken_inputs(report.taken_inputs);
        let start_time = self.time();
        self.accept_scheduled(&report);
        if report.detached.len() > MAX_DETACHED_THREADS {
            self.pool.abort("too many detached threads");
        }
        self.accept_clock(&mut report, start_time);
        self.pool.count_outputs(report.outputs.iter().map(|(output, _)| output));
        let is_hashed = self.readers != Some(LogReaders::None);
        if let Err(cause) =
            self.outputs.accept(std::mem::take(&mut report.outputs), &self.libos_config.volumes, is_hashed)
        {
            self.pool.abort(cause);
        }
        // A worker that has just started is still unassigned, but the next one need not wait for another report.
        let needs_worker = report.needs_worker || report.has_shared_worker;
        if needs_worker && !self.pool.is_full() && self.can_afford_worker() {
            self.pool.grow();
        } else if report.needs_worker && report.has_shared_worker {
            self.host_limit_counts.record(LimitKind::Workers);
        }
        self.budget.set_cache_bytes(report.cache_bytes);
        let stepless = if report.steps == self.steps { now - started } else { Duration::ZERO };
        self.steps = report.steps;
        self.run = None;
        self.is_active = self.is_parallel() && !suspends && report.reason == RunnerStop::Limit;
        self.reported_at = now;
        self.report = report;
        self.observe_computations(stepless, now);
        let is_logged = self.readers.is_some_and(|readers| readers != LogReaders::None);
        let blocking = self.report.computation.as_ref().filter(|computation| is_logged && computation.is_contended);
        if blocking.is_some_and(|computation| !computation.was_detached) {
            self.max_compute_time = self.max_compute_time.max(self.computations.time);
        }
        if let Some(warning) = self.watchdog.observe(self.steps, blocking.map(|it| it.thread.clone()), now) {
            tracing::warn!("{warning}");
        }
    }
}

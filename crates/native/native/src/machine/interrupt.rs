//! Implements [`Preempt`] for [`NativeMachine`]: the inputs that the primary generates itself.

use super::computation_timer::{TOLERATED_TIME, excess};
use super::*;
use pollux_machine::ComputationTimes;
use pollux_runner_interface::ipc::{Computation, DetachedThread, RunnerStop};
use pollux_runner_interface::mailbox::StopCause;
use pollux_runner_interface::preemption::{
    COUNT_AFTER, CounterSite, DETACH_AFTER, MAX_DETACHED_STATE_BYTES, MAX_REPLAYED_STEP, max_dirty_bytes,
};

/// Searches that fail take at most the inverse of this share of the time.
const FAILED_SEARCH_FACTOR: u32 = 50;
const MAX_SEARCH_DELAY: Duration = Duration::from_secs(2);

/// What the primary knows about the threads that compute.
#[derive(Debug, Default)]
pub(super) struct Computations {
    /// The [`Computation::id`] that was reported last, its worker, and that worker's CPU time then.
    last: Option<(u64, usize, Duration)>,
    /// The CPU time of that computation, counted from its first report or from its last logged preemption.
    pub(super) time: Duration,
    has_searched: bool,
    /// That computation may have changed more than [`MAX_DETACHED_STATE_BYTES`].
    is_state_large: bool,
    /// No counter is searched for before this time, because the last search has failed.
    next_search_at: Option<Instant>,
    /// A counter that is added at the next step boundary.
    pub(super) site: Option<CounterSite>,
    /// That counter is for a thread that could stay detached, and is dropped if little of its memory has changed.
    pub(super) is_site_optional: bool,
    /// The thread whose loop has that site.
    site_thread: u32,
    detached: BTreeMap<u32, Detachment>,
    /// An event has been logged since the last report, which no longer describes the running thread.
    is_report_stale: bool,
    /// The last logged preemption cost so little that a detached thread needs no counter.
    pub(super) is_state_small: bool,
}

/// What the primary knows about a detached thread.
#[derive(Clone, Copy, Debug)]
struct Detachment {
    /// When its computation would have started without pauses.
    since: Instant,
    /// When it is interrupted.
    until: Instant,
    worker: Option<usize>,
}

impl NativeMachine {
    /// Updates the times after a run. `stepless` is its length if it has made no step.
    pub(super) fn observe_computations(&mut self, stepless: Duration, now: Instant) {
        let state = &mut self.computations;
        let worker = self.pool.holder();
        state.is_report_stale = false;
        self.policy.record_counters(self.report.has_costly_counters, self.report.has_used_counter, now);
        self.timer.observe(&self.report, worker, |worker| self.pool.cpu_time(worker));
        if let Some(computation) = self.report.computation.as_ref()
            && let Some(cpu_time) = self.timer.worker_time(worker)
            && let Some(readers) = self.readers
        {
            match state.last.replace((computation.id, worker, cpu_time)) {
                Some((id, last_worker, before)) if id == computation.id => {
                    let added = if last_worker == worker { cpu_time.saturating_sub(before) } else { Duration::ZERO };
                    state.time += added;
                    if readers != LogReaders::None {
                        let tolerated = if computation.is_contended { TOLERATED_TIME } else { MAX_REPLAYED_STEP };
                        self.timer.add_delay(excess(added, state.time, tolerated), state.site.as_ref(), now);
                    }
                }
                _ => {
                    // Detaching costs so little that the wall clock may decide it.
                    state.time = stepless.min(DETACH_AFTER);
                    state.has_searched = false;
                    state.is_state_large = false;
                    self.policy.start_computation();
                }
            }
            if let Some(Detachment { since, .. }) = state.detached.get(&computation.thread.thread)
                && computation.was_detached
            {
                state.time = state.time.max(now.saturating_duration_since(*since));
            }
        }
        state.detached.retain(|&thread, Detachment { worker, .. }| {
            let reported = self.report.detached.iter().find(|detached| detached.thread == thread);
            if reported.is_none_or(|detached| detached.worker.is_none())
                && let Some(worker) = worker.take()
            {
                self.pool.set_detached(worker, false);
            }
            reported.is_some()
        });
    }

    /// Updates the host's state for a logged event. Returns the input for the worker, if it needs one.
    pub(super) fn apply_preemption_event(&mut self, event: PreemptionEvent, input: &Input) -> Option<Input> {
        let has_executed = self.report.computation.is_some();
        match event {
            PreemptionEvent::Checkpoint => return None,
            PreemptionEvent::Upgrade { runner } => {
                self.apply_upgrade(runner);
                return None;
            }
            PreemptionEvent::Compare { .. } | PreemptionEvent::Pages { .. } if has_executed => return None,
            PreemptionEvent::Compare { seed, ranges } => {
                self.hash_request = Some(HashRequest { seed, ranges, chunk: 0 });
                return None;
            }
            PreemptionEvent::Pages { .. } => {
                // All chunks together would not fit in one message.
                let inputs = self.take_inputs();
                self.round_trip(&GuestRequest::ApplyInputs { inputs });
            }
            PreemptionEvent::Preempt { kill, track, .. } => {
                self.computations.last = None;
                self.computations.time = Duration::ZERO;
                self.report.computation = None;
                self.watchdog = Watchdog::default();
                if has_executed {
                    return Some(PreemptionEvent::Preempt { state: None, kill, track }.into_input());
                }
            }
            PreemptionEvent::Detach => {
                self.report.computation = None;
                self.computations.last = None;
                self.computations.is_report_stale = true;
            }
            PreemptionEvent::Attach { thread } => {
                let detached = self.report.detached.iter_mut().filter(|detached| detached.thread == thread);
                for detached in detached {
                    detached.is_attached = true;
                }
            }
            PreemptionEvent::AddCounter(_) | PreemptionEvent::RemoveCostlyCounters => {}
        }
        self.hash_request = None;
        Some(input.clone())
    }

    fn has_arrived(&self, detached: &DetachedThread) -> bool {
        !detached.is_attached && detached.worker.is_none_or(|worker| self.pool.has_arrived(worker.into()))
    }

    /// Returns whether a detached thread waits to be attached.
    pub(super) fn has_arrival(&self) -> bool {
        self.readers.is_some() && self.report.detached.iter().any(|detached| self.has_arrived(detached))
    }

    /// Returns whether a worker may be running a detached thread.
    pub(super) fn has_background_threads(&self) -> bool {
        self.computations.is_report_stale || self.report.detached.iter().any(|detached| detached.worker.is_some())
    }

    /// Attaches a detached thread that has stopped, and interrupts those that must stop.
    fn attach(&mut self, is_needed: bool, now: Instant) -> Option<PreemptionEvent> {
        for detached in self.report.detached.iter().filter(|detached| !detached.is_attached) {
            if self.has_arrived(detached) {
                return Some(PreemptionEvent::Attach { thread: detached.thread });
            }
            let is_overdue = self.computations.detached.get(&detached.thread).is_none_or(|entry| now >= entry.until);
            if (is_needed || detached.is_awaited || is_overdue)
                && let Some(worker) = detached.worker
            {
                self.pool.interrupt(worker.into());
            }
        }
        None
    }

    /// Returns whether a change of counters waits for a step boundary.
    pub(super) fn has_counter_change(&self, now: Instant) -> bool {
        self.computations.site.is_some() || (self.policy.have_counters_expired(now) && self.report.detached.is_empty())
    }

    /// Returns the thread for which a counter waits, if it is detached. Its code must not change until its next step.
    pub(super) fn site_thread(&self) -> Option<&DetachedThread> {
        self.computations.site.as_ref()?;
        self.report.detached.iter().find(|detached| detached.thread == self.computations.site_thread)
    }

    fn change_counters(&mut self, now: Instant) -> Option<PreemptionEvent> {
        if !self.has_counter_change(now) || self.computations.is_report_stale || self.site_thread().is_some() {
            return None;
        }
        let Some(site) = self.computations.site.take() else {
            self.policy.record_counters(false, false, now);
            return Some(PreemptionEvent::RemoveCostlyCounters);
        };
        tracing::debug!(addr = format_args!("{:#x}", site.addr), site.is_costly, "adding a counter");
        self.policy.record_counters(true, true, now);
        Some(PreemptionEvent::AddCounter(site))
    }

    /// Returns how long `computation` may last while its thread is detached.
    fn detached_limit(&mut self, computation: &Computation, readers: LogReaders) -> Duration {
        let limit = self.policy.detached_limit();
        let needs_size = (limit..MAX_REPLAYED_STEP).contains(&self.computations.time)
            && readers != LogReaders::None
            && (computation.should_detach || computation.was_detached);
        if needs_size && !self.computations.is_state_large {
            let request = GuestRequest::DirtyRanges { shared_only: false, max_bytes: MAX_DETACHED_STATE_BYTES };
            let GuestResponse::DirtyRanges(ranges) = self.round_trip(&request) else {
                self.pool.abort("unexpected response")
            };
            self.computations.is_state_large = ranges.is_none();
        }
        if self.computations.is_state_large { limit.max(MAX_REPLAYED_STEP) } else { limit }
    }

    /// Chooses how other work gets to run beside `computation`. See [`pollux_runner_interface::preemption`].
    fn share_cpu(&mut self, computation: &Computation, force: bool, now: Instant) -> Option<PreemptionEvent> {
        let time = self.computations.time;
        let readers = self.readers.unwrap_or(LogReaders::Deferred);
        let limit = self.detached_limit(computation, readers);
        let is_overdue = readers != LogReaders::None && time >= limit;
        let may_detach = !force && !is_overdue && !self.budget.is_exceeded() && self.pool.has_several_cpus();
        if computation.should_detach && may_detach && time >= DETACH_AFTER {
            let since = if readers == LogReaders::None { now } else { now.checked_sub(time).unwrap_or(now) };
            let detachment = Detachment { since, until: since + limit, worker: Some(self.pool.holder()) };
            self.computations.detached.insert(computation.thread.thread, detachment);
            self.pool.set_detached(self.pool.holder(), true);
            return Some(PreemptionEvent::Detach);
        }
        if readers == LogReaders::None {
            return force.then(|| self.begin_preemption(false, 0))?;
        }
        let must_end = computation.is_contended || (readers == LogReaders::Backup && time >= MAX_REPLAYED_STEP);
        let was_detached_too_long = computation.was_detached && is_overdue;
        if !(must_end || force || was_detached_too_long) {
            return None;
        }
        // A thread was detached because others had work, and they will have more.
        let could_stay_parallel = computation.should_detach || (computation.was_detached && !computation.is_contended);
        let stays_parallel = could_stay_parallel && self.computations.is_state_small;
        if (must_end || was_detached_too_long) && !stays_parallel && time >= COUNT_AFTER {
            self.search_counter_site(computation, was_detached_too_long && could_stay_parallel, now);
        }
        self.policy.is_due(time).then(|| self.begin_preemption(false, max_dirty_bytes(time, readers)))?
    }

    /// Searches once in each computation.
    fn search_counter_site(&mut self, computation: &Computation, is_optional: bool, now: Instant) {
        if self.computations.has_searched || self.computations.next_search_at.is_some_and(|at| now < at) {
            return;
        }
        let GuestResponse::CounterSite(site) = self.round_trip(&GuestRequest::FindCounterSite) else {
            self.pool.abort("unexpected response")
        };
        let may_be_costly = computation.is_contended || computation.was_detached;
        let state = &mut self.computations;
        state.has_searched = true;
        state.site = site.filter(|site| site.code.len() < 16 && (may_be_costly || !site.is_costly));
        state.site_thread = computation.thread.thread;
        state.is_site_optional = is_optional;
        let delay = (now.elapsed() * FAILED_SEARCH_FACTOR).min(MAX_SEARCH_DELAY);
        state.next_search_at = state.site.is_none().then(|| now + delay);
    }
}

impl Preempt for NativeMachine {
    fn computation_times(&self) -> ComputationTimes {
        self.timer.times
    }

    fn state_bytes(&self) -> u64 {
        self.allocated_bytes()
    }

    fn is_idle(&self) -> bool {
        let has_work =
            self.run.is_some() || self.transfer.is_some() || !self.inputs.is_empty() || !self.outputs.is_empty();
        matches!(self.report.reason, RunnerStop::Idle(_)) && !has_work && self.report.detached.is_empty()
    }

    fn request_stop(&mut self) {
        // A thread that serves requests soon blocks, and serves them faster in batches.
        if let Some(run) = self.run.filter(|run| self.report.is_cpu_bound && !run.is_stopping) {
            self.stop_run(run, StopCause::Input, Instant::now());
        }
    }

    fn follow_host_clock(&mut self, time: VirtTime) {
        self.next_run.clock_origin_ns = Some(pollux_runner_interface::sys::monotonic_ns().wrapping_sub(time.0));
    }

    fn limit_wait(&mut self, timeout: Duration) {
        self.next_run.wait_deadline = Instant::now().checked_add(timeout);
    }

    fn has_detached_threads(&self) -> bool {
        !self.report.detached.is_empty() || self.computations.is_report_stale
    }

    fn needs_step_boundary(&self) -> bool {
        self.upgrade.needs_step_boundary()
    }

    fn interrupt(&mut self, force: bool) -> Option<Input> {
        if self.run.is_some() {
            return None;
        }
        if self.transfer.is_some() {
            return self.continue_preemption().map(PreemptionEvent::into_input);
        }
        let now = Instant::now();
        if let Some(input) = self.enforce_memory_limit(now).or_else(|| self.measure_memory()) {
            return Some(input);
        }
        let event =
            self.attach(force || self.budget.is_exceeded(), now).or_else(|| match self.report.computation.clone() {
                _ if self.transfer.is_some() => None,
                Some(computation) => self.share_cpu(&computation, force, now),
                None => self.change_counters(now),
            });
        event.or_else(|| self.begin_upgrade()).map(PreemptionEvent::into_input)
    }
}

//! Implements [`Preempt`] for [`NativeMachine`]: the inputs that the primary generates itself.

use super::*;
use crate::ipc::{Computation, DetachedThread, RunnerStop};
use crate::mailbox::StopCause;
use crate::preemption::{COUNT_AFTER, CounterSite, DETACH_AFTER, MAX_REPLAYED_STEP, max_dirty_bytes};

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
    /// No counter is searched for before this time, because the last search has failed.
    next_search_at: Option<Instant>,
    /// A counter that is added at the next step boundary.
    pub(super) site: Option<CounterSite>,
    /// For each detached thread: when its computation would have started without pauses, and its worker.
    detached: BTreeMap<u32, (Instant, Option<usize>)>,
    /// An event has been logged since the last report, which no longer describes the running thread.
    is_report_stale: bool,
    /// The last logged preemption cost so little that a detached thread needs no counter.
    pub(super) is_state_small: bool,
}

impl NativeMachine {
    /// Updates the times after a run. `stepless` is its length if it has made no step.
    pub(super) fn observe_computations(&mut self, stepless: Duration, now: Instant) {
        let state = &mut self.computations;
        let worker = self.pool.holder();
        state.is_report_stale = false;
        self.policy.record_counters(self.report.has_costly_counters, self.report.has_used_counter, now);
        if let Some(computation) = self.report.computation.as_ref()
            && self.readers.is_some()
        {
            // The wall clock would also count the time that a busy host spends elsewhere.
            let cpu_time = self.pool.cpu_time(worker);
            match state.last.replace((computation.id, worker, cpu_time)) {
                Some((id, last_worker, before)) if id == computation.id => {
                    state.time += if last_worker == worker { cpu_time.saturating_sub(before) } else { Duration::ZERO };
                }
                _ => {
                    // Detaching costs so little that the wall clock may decide it.
                    state.time = stepless.min(DETACH_AFTER);
                    state.has_searched = false;
                    self.policy.start_computation();
                }
            }
            if let Some((since, _)) = state.detached.get(&computation.thread.thread)
                && computation.was_detached
            {
                state.time = state.time.max(now.saturating_duration_since(*since));
            }
        }
        state.detached.retain(|&thread, (_, worker)| {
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
            let since = self.computations.detached.get(&detached.thread).map(|entry| entry.0);
            if (is_needed
                || detached.is_awaited
                || since.is_none_or(|since| now - since >= self.policy.detached_limit()))
                && let Some(worker) = detached.worker
            {
                self.pool.interrupt(worker.into());
            }
        }
        None
    }

    /// Returns whether a change of counters waits for a step boundary.
    pub(super) fn has_counter_change(&self, now: Instant) -> bool {
        self.computations.site.is_some() || self.policy.have_counters_expired(now) && self.report.detached.is_empty()
    }

    fn change_counters(&mut self, now: Instant) -> Option<PreemptionEvent> {
        if !self.has_counter_change(now) || self.computations.is_report_stale {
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

    /// Chooses how other work gets to run beside `computation`. See [`crate::preemption`].
    fn share_cpu(&mut self, computation: &Computation, force: bool, now: Instant) -> Option<PreemptionEvent> {
        let time = self.computations.time;
        let readers = self.readers.unwrap_or(LogReaders::Deferred);
        let is_overdue = readers != LogReaders::None && time >= self.policy.detached_limit();
        let may_detach = !force && !is_overdue && !self.is_over_memory_limit && self.pool.has_several_cpus();
        if computation.should_detach && may_detach && time >= DETACH_AFTER {
            let since = if readers == LogReaders::None { now } else { now.checked_sub(time).unwrap_or(now) };
            self.computations.detached.insert(computation.thread.thread, (since, Some(self.pool.holder())));
            self.pool.set_detached(self.pool.holder(), true);
            return Some(PreemptionEvent::Detach);
        }
        if readers == LogReaders::None {
            return force.then(|| self.begin_preemption(false, 0))?;
        }
        let must_end = computation.is_contended || readers == LogReaders::Backup && time >= MAX_REPLAYED_STEP;
        if !(must_end || force || computation.was_detached && is_overdue) {
            return None;
        }
        let can_stay_parallel = computation.should_detach && self.computations.is_state_small;
        let needs_counter = must_end
            && !can_stay_parallel
            && time >= COUNT_AFTER
            && self.computations.next_search_at.is_none_or(|at| now >= at);
        if needs_counter && !std::mem::replace(&mut self.computations.has_searched, true) {
            let GuestResponse::CounterSite(site) = self.round_trip(&GuestRequest::FindCounterSite) else {
                self.pool.abort("unexpected response")
            };
            self.computations.site =
                site.filter(|site| site.code.len() < 16 && (computation.is_contended || !site.is_costly));
            self.computations.next_search_at = self
                .computations
                .site
                .is_none()
                .then(|| now + (now.elapsed() * FAILED_SEARCH_FACTOR).min(MAX_SEARCH_DELAY));
        }
        self.policy.is_due(time).then(|| self.begin_preemption(false, max_dirty_bytes(time, readers)))?
    }
}

impl Preempt for NativeMachine {
    fn is_in_long_step(&self) -> bool {
        self.run.is_some()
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
        self.clock_origin_ns = Some(crate::sys::monotonic_ns().wrapping_sub(time.0));
    }

    fn limit_wait(&mut self, timeout: Duration) {
        self.wait_deadline = Instant::now().checked_add(timeout);
    }

    fn take_generated_input(&mut self) -> Option<GeneratedInput> {
        self.generated_inputs.pop_front()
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
            self.attach(force || self.is_over_memory_limit, now).or_else(|| match self.report.computation.clone() {
                _ if self.transfer.is_some() => None,
                Some(computation) => self.share_cpu(&computation, force, now),
                None => self.change_counters(now),
            });
        event.or_else(|| self.begin_upgrade()).map(PreemptionEvent::into_input)
    }
}

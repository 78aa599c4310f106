//! Measures the [`ComputationTimes`] of a machine from the reports of its runs.
//!
//! The times are CPU times of the workers, because the wall clock would also count what a busy host spends elsewhere.

use pollux_machine::ComputationTimes;
use pollux_runner_interface::ipc::RunReport;
use pollux_runner_interface::preemption::CounterSite;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A computation, and a wait for its preemption, count from this length on. With checkpoints, a response takes as long.
pub(super) const TOLERATED_TIME: Duration = Duration::from_millis(12);
/// A wait that ends with a new counter does not recur, so checkpoints would only add their cost. This much of such waits
/// is not counted in each [`COUNTER_PERIOD`]. More means that the state is large, or that the counters do not help.
const TOLERATED_FOR_COUNTERS: Duration = Duration::from_millis(1500);
const COUNTER_PERIOD: Duration = Duration::from_secs(60);
/// A report is not trusted, and a thread that has ended is not reported.
const MAX_THREADS: usize = 1024;

/// What one thread has computed since its last step. Unlike a time slice, this continues after a preemption.
#[derive(Clone, Copy, Debug)]
struct ThreadTime {
    computation: u64,
    cpu_time: Duration,
}

#[derive(Debug, Default)]
pub(super) struct ComputationTimer {
    threads: BTreeMap<u32, ThreadTime>,
    /// The CPU times of the workers that had a computing thread at the last report.
    worker_times: BTreeMap<usize, Duration>,
    /// The waits for counters in the current [`COUNTER_PERIOD`], and its start.
    counter_delay: Duration,
    counter_period_start: Option<Instant>,
    pub(super) times: ComputationTimes,
}

/// Returns how much of the `added` time at the end of `total` lies beyond `tolerated`.
pub(super) fn excess(added: Duration, total: Duration, tolerated: Duration) -> Duration {
    added.min(total.saturating_sub(tolerated))
}

impl ComputationTimer {
    /// `holder` has made the run, and `cpu_time` returns the CPU time of a worker.
    pub(super) fn observe(&mut self, report: &RunReport, holder: usize, cpu_time: impl Fn(usize) -> Duration) {
        let earlier_times = std::mem::take(&mut self.worker_times);
        self.times.current = Duration::ZERO;
        for detached in &report.detached {
            if let Some(worker) = detached.worker.map(usize::from) {
                let added = self.sample(&earlier_times, worker, cpu_time(worker));
                self.add_time(detached.thread, added);
            }
        }
        let Some(computation) = &report.computation else { return };
        let added = self.sample(&earlier_times, holder, cpu_time(holder));
        let thread = computation.thread.thread;
        if self.threads.get(&thread).is_some_and(|known| known.computation == computation.id) {
            self.times.current = self.add_time(thread, added);
            return;
        }
        if self.threads.len() >= MAX_THREADS {
            self.threads.clear();
        }
        self.threads.insert(thread, ThreadTime { computation: computation.id, cpu_time: Duration::ZERO });
    }

    /// Counts a time for which other work has waited. `site` is the counter that the preemption will add.
    pub(super) fn add_delay(&mut self, delay: Duration, site: Option<&CounterSite>, now: Instant) {
        if site.is_none() {
            self.times.delay += delay;
            return;
        }
        if self.counter_period_start.is_none_or(|start| now >= start + COUNTER_PERIOD) {
            self.counter_period_start = Some(now);
            self.counter_delay = Duration::ZERO;
        }
        self.counter_delay += delay;
        self.times.delay += excess(delay, self.counter_delay, TOLERATED_FOR_COUNTERS);
    }

    /// Returns the CPU time of `worker` at the last report, if it had a computing thread then.
    pub(super) fn worker_time(&self, worker: usize) -> Option<Duration> {
        self.worker_times.get(&worker).copied()
    }

    /// Returns the CPU time that `worker` has used since the previous report.
    fn sample(&mut self, earlier_times: &BTreeMap<usize, Duration>, worker: usize, time: Duration) -> Duration {
        self.worker_times.insert(worker, time);
        earlier_times.get(&worker).map_or(Duration::ZERO, |&earlier| time.saturating_sub(earlier))
    }

    /// Returns the thread's new time.
    fn add_time(&mut self, thread: u32, added: Duration) -> Duration {
        let Some(thread) = self.threads.get_mut(&thread) else { return Duration::ZERO };
        thread.cpu_time += added;
        self.times.total += excess(added, thread.cpu_time, TOLERATED_TIME);
        thread.cpu_time
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_runner_interface::ipc::{BusyThread, Computation};

    /// Observes runs of 5 ms, each of which ends in the given computation of the given thread.
    fn observe(runs: impl Iterator<Item = (u32, u64)>) -> ComputationTimes {
        let mut timer = ComputationTimer::default();
        for (index, (thread, id)) in (0..).zip(runs) {
            let computation = Computation {
                id,
                thread: BusyThread { thread, name: String::new(), pc: 0 },
                is_contended: true,
                should_detach: false,
                was_detached: false,
                dirty_pages: None,
            };
            let report = RunReport { computation: Some(computation), ..RunReport::default() };
            timer.observe(&report, 0, |_| Duration::from_millis(5) * index);
        }
        timer.times
    }

    #[test]
    fn thread_that_takes_steps_does_not_compute() {
        assert_eq!(observe((0..100).map(|run| (1, run / 3))).total, Duration::ZERO);
    }

    #[test]
    fn waits_for_counters_count_only_if_they_add_up() {
        let site = CounterSite { space: 0, addr: 0, code: Vec::new(), is_costly: false };
        let second = Duration::from_secs(1);
        let start = Instant::now();
        let mut timer = ComputationTimer::default();
        timer.add_delay(second, Some(&site), start);
        assert_eq!(timer.times.delay, Duration::ZERO);
        timer.add_delay(second, Some(&site), start + second);
        assert_eq!(timer.times.delay, second / 2);
        timer.add_delay(second, Some(&site), start + COUNTER_PERIOD);
        assert_eq!(timer.times.delay, second / 2);
    }

    #[test]
    fn computation_continues_after_another_thread_has_run() {
        let times = observe((0..100).map(|run| (run % 2, u64::from(run % 2))));
        assert_eq!(times.current, Duration::from_millis(245));
        assert_eq!(times.total, 2 * (times.current - TOLERATED_TIME));
    }
}

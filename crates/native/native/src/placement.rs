//! Chooses the host's CPUs for a busy machine with one CPU.
//!
//! Only one worker runs at a time. The kernel would spread them over idle CPUs, where each wake-up costs an interrupt
//! and the caches. They are therefore pinned while they are busy, and move if another CPU has less other work. The host
//! thread belongs to that group, unless it gains more from running beside it (`overlap`).
//!
//! Source: sched_setaffinity(2), proc_stat(5).

mod overlap;

use crate::child::Child;
use overlap::{OutputCounts, OverlapRule, Usage};
use pollux_runner_interface::sys::{SchedulingHint, cpu_time, set_scheduling_hint};
use pollux_types::Output;
use rustix::thread::{CpuSet, sched_getaffinity, sched_getcpu, sched_setaffinity};
use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

/// How often the choice is revised. `/proc/stat` counts in units of 10 ms.
const INTERVAL: Duration = Duration::from_millis(100);
const STAT_UNIT: Duration = Duration::from_millis(10);
/// A group that makes fewer requests per second is left to the kernel.
const MIN_REQUESTS_PER_S: f64 = 300.0;
/// The share of time by which another CPU must be less used.
const MIN_GAIN: f64 = 0.25;

pub(crate) struct Placement {
    allowed: CpuSet,
    /// The workers of a machine with several CPUs run at once, and are left to the kernel.
    is_parallel: bool,
    /// The CPU to which the group is pinned.
    cpu: Option<usize>,
    overlap: OverlapRule,
    /// The workers that run a detached thread, and the one that starts.
    detached: BTreeSet<usize>,
    /// A worker that starts on the other CPUs.
    starting: Option<usize>,
    has_short_slice: bool,
    /// How many workers, from the first on, have [`SchedulingHint::Background`].
    background_workers: usize,
    sampled_at: Instant,
    requests: u32,
    outputs: OutputCounts,
    /// The idle time of each allowed CPU, and the CPU time of the host thread and of each worker, at that instant.
    idle: Vec<(usize, Duration)>,
    used: Vec<Duration>,
    /// The time for which the workers had polled then, modulo 2^32.
    polled_ns: u32,
}

impl Placement {
    pub(crate) fn new(is_parallel: bool) -> Self {
        // The calling thread may have inherited the single CPU of another machine.
        static ALLOWED: std::sync::OnceLock<CpuSet> = std::sync::OnceLock::new();
        let allowed = *ALLOWED.get_or_init(|| sched_getaffinity(None).unwrap_or_default());
        Self {
            allowed,
            is_parallel,
            cpu: None,
            overlap: OverlapRule::default(),
            detached: BTreeSet::new(),
            starting: None,
            has_short_slice: false,
            background_workers: 0,
            sampled_at: Instant::now(),
            requests: 0,
            outputs: OutputCounts::default(),
            idle: Vec::new(),
            used: Vec::new(),
            polled_ns: 0,
        }
    }
}

/// Returns the idle time of each CPU in the text of `/proc/stat`.
fn idle_times(stat: &str) -> impl Iterator<Item = (usize, Duration)> {
    stat.lines().filter_map(|line| {
        let mut fields = line.strip_prefix("cpu")?.split(' ');
        let cpu = fields.next()?.parse().ok()?;
        let units: u64 = fields.skip(3).take(2).filter_map(|field| field.parse::<u64>().ok()).sum();
        Some((cpu, Duration::from_millis(units * STAT_UNIT.as_millis() as u64)))
    })
}

/// Returns a better CPU than `cpu`, given the share of time that each was idle, and that the group has used.
fn better_cpu(cpu: usize, idle: &[(usize, f64)], used: f64, min_gain: f64) -> Option<usize> {
    let available = idle.iter().find(|entry| entry.0 == cpu)?.1 + used;
    let best = idle.iter().filter(|entry| entry.0 != cpu).max_by(|a, b| a.1.total_cmp(&b.1))?;
    (best.1 > available + min_gain).then_some(best.0)
}

impl Placement {
    pub(crate) fn cpu_count(&self) -> usize {
        self.allowed.count() as usize
    }

    pub(crate) fn has_several_cpus(&self) -> bool {
        self.cpu_count() > 1
    }

    /// Returns the CPUs for the group, or for a thread that runs beside it.
    fn cpus(&self, is_detached: bool) -> CpuSet {
        let mut cpus = if self.cpu.is_none() || is_detached { self.allowed } else { CpuSet::new() };
        if let Some(cpu) = self.cpu {
            if is_detached { cpus.unset(cpu) } else { cpus.set(cpu) }
        }
        cpus
    }

    pub(crate) fn set_detached(&mut self, workers: &[Child], worker: usize, is_detached: bool) {
        let Some(child) = workers.get(worker) else { return };
        if is_detached {
            self.detached.insert(worker);
        } else {
            self.detached.remove(&worker);
        }
        // An error leaves the affinity as it was, which costs only speed.
        let _ = sched_setaffinity(Some(child.pid()), &self.cpus(is_detached));
    }

    /// Moves a new worker to the other CPUs. Its start takes milliseconds, which the group need not give up.
    pub(crate) fn set_starting(&mut self, workers: &[Child], worker: usize) {
        self.starting = Some(worker);
        self.set_detached(workers, worker, true);
    }

    /// Leaves a child that is no worker to the kernel.
    pub(crate) fn release(&self, child: &Child) {
        let _ = sched_setaffinity(Some(child.pid()), &self.allowed);
    }

    /// Moves the worker of [`Placement::set_starting`] into the group, if it is among `started`.
    pub(crate) fn add_started(&mut self, started: &[Child]) {
        if let Some(worker) = self.starting.take_if(|worker| *worker < started.len()) {
            self.set_detached(started, worker, false);
        }
    }

    /// Lets the host's other threads preempt the workers of a machine that replays, because no client waits for those.
    /// `workers` must have started, because each sets its own hint until then.
    pub(crate) fn set_replaying(&mut self, workers: &[Child], is_replaying: bool) {
        let count = if is_replaying && !self.is_parallel { workers.len() } else { 0 };
        for worker in workers.iter().take(count).skip(self.background_workers) {
            set_scheduling_hint(Some(worker.id()), SchedulingHint::Background);
        }
        for worker in workers.iter().take(self.background_workers).skip(count) {
            set_scheduling_hint(Some(worker.id()), SchedulingHint::Batch);
        }
        self.background_workers = count;
    }

    /// Records that the workers from `first` on have exited.
    pub(crate) fn forget_workers(&mut self, first: usize) {
        self.background_workers = self.background_workers.min(first);
        if let Some(worker) = self.starting.take_if(|worker| *worker >= first) {
            self.detached.remove(&worker);
        }
    }

    /// Returns whether the host thread has other CPUs than the workers.
    pub(crate) fn is_overlapping(&self) -> bool {
        self.overlap.is_overlapping()
    }

    /// Counts runs that have needed no request.
    pub(crate) fn count_runs(&mut self, count: usize) {
        self.requests = self.requests.saturating_add(count as u32);
    }

    /// Counts the outputs of one run.
    pub(crate) fn count_outputs<'a>(&mut self, outputs: impl Iterator<Item = &'a Output>) {
        self.outputs.add_run(outputs);
    }

    /// Counts a request, and revises the choice if that is due. `polled_ns` is the untrusted total of the workers.
    pub(crate) fn update(&mut self, workers: &[Child], polled_ns: u32, now: Instant) {
        self.count_runs(1);
        let elapsed = now.saturating_duration_since(self.sampled_at);
        if elapsed < INTERVAL {
            return;
        }
        let is_busy = f64::from(std::mem::take(&mut self.requests)) >= MIN_REQUESTS_PER_S * elapsed.as_secs_f64();
        self.sampled_at = now;
        if !std::mem::replace(&mut self.has_short_slice, true) {
            // The host thread must be able to interrupt a worker that computes on its CPU.
            set_scheduling_hint(None, SchedulingHint::Urgent);
        }
        let polled =
            Duration::from_nanos(polled_ns.wrapping_sub(std::mem::replace(&mut self.polled_ns, polled_ns)).into());
        let outputs = std::mem::take(&mut self.outputs);
        if !is_busy || self.is_parallel || !self.has_several_cpus() {
            return self.set_cpu(workers, None);
        }
        let was_overlapping = self.is_overlapping();
        let cpu = self.choose_cpu(workers, elapsed, polled, &outputs);
        self.set_cpu(workers, Some(cpu));
        if self.is_overlapping() != was_overlapping {
            tracing::debug!(is_overlapping = self.is_overlapping(), "moving the replica's thread");
            self.pin_host_thread();
        }
    }

    /// Leaves the group, and the processes that it starts, to the kernel until it has been busy for another interval.
    pub(crate) fn unpin(&mut self, workers: &[Child]) {
        self.sampled_at = Instant::now();
        self.requests = 0;
        self.set_cpu(workers, None);
    }

    fn set_cpu(&mut self, workers: &[Child], cpu: Option<usize>) {
        if self.cpu == cpu {
            return;
        }
        self.cpu = cpu;
        if cpu.is_none() {
            self.overlap = OverlapRule::default();
        }
        self.pin_host_thread();
        for worker in 0..workers.len() {
            self.set_detached(workers, worker, self.detached.contains(&worker));
        }
    }

    fn pin_host_thread(&self) {
        let _ = sched_setaffinity(None, &self.cpus(self.is_overlapping()));
    }

    /// Returns the CPU for the workers, and revises whether the host thread shares it.
    fn choose_cpu(&mut self, workers: &[Child], elapsed: Duration, polled: Duration, outputs: &OutputCounts) -> usize {
        let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
        let idle: Vec<_> =
            idle_times(&stat).filter(|&(cpu, _)| cpu < CpuSet::MAX_CPU && self.allowed.is_set(cpu)).collect();
        let used: Vec<_> =
            std::iter::once(None).chain(workers.iter().map(|child| Some(child.id()))).map(cpu_time).collect();
        let share = |now: Duration, before: Duration| now.saturating_sub(before).div_duration_f64(elapsed);
        let idle_shares: Vec<_> =
            idle.iter().zip(&self.idle).map(|(now, before)| (now.0, share(now.1, before.1))).collect();
        let is_in_group = |index: &usize| *index == 0 || !self.detached.contains(&(index - 1));
        let used_share: f64 = (0..self.used.len().min(used.len()))
            .filter(is_in_group)
            .map(|index| share(used[index], self.used[index]))
            .sum();
        let host = self.used.first().map_or(0.0, |before| share(used[0], *before));
        self.idle = idle;
        self.used = used;
        let Some(cpu) = self.cpu else { return sched_getcpu() };
        let others = idle_shares.iter().filter(|entry| entry.0 != cpu);
        let other_idle = others.map(|entry| entry.1).fold(0.0, f64::max);
        let was_overlapping = self.is_overlapping();
        let workers = used_share - host - polled.div_duration_f64(elapsed);
        let output_rate = outputs.rate(elapsed);
        let frames_per_run = outputs.frames_per_run();
        self.overlap.update(Usage { workers, host, other_idle, output_rate, frames_per_run });
        if was_overlapping {
            return cpu;
        }
        if self.is_overlapping() {
            // The workers need a whole CPU more than the host thread does.
            return better_cpu(cpu, &idle_shares, used_share, 0.0).unwrap_or(cpu);
        }
        // Two machines on one CPU must not both move.
        let may_move = RandomState::new().hash_one(elapsed) & 1 == 0;
        if may_move { better_cpu(cpu, &idle_shares, used_share, MIN_GAIN).unwrap_or(cpu) } else { cpu }
    }
}

impl Drop for Placement {
    fn drop(&mut self) {
        if self.cpu.is_some() {
            let _ = sched_setaffinity(None, &self.allowed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_has_a_long_time_slice_only_while_it_replays() {
        let mut workers = [Child::spawn(std::process::Command::new("sleep").arg("60")).expect("start a process")];
        let mut placement = Placement::new(false);
        let mut slice_after = |is_replaying| {
            placement.set_replaying(&workers, is_replaying);
            pollux_runner_interface::sys::time_slice(workers[0].id())
        };
        let [before, during, after] = [false, true, false].map(&mut slice_after);
        workers[0].kill().expect("kill the process");
        workers[0].wait().expect("reap the process");
        // Before Linux 6.12, each is zero.
        assert!(during > before || during.is_zero(), "{before:?}, then {during:?}");
        assert_eq!(after, before);
    }

    #[test]
    fn group_moves_only_away_from_other_work() {
        let stat = "cpu  9 9 9 9 9\ncpu0 1 2 3 4 5 6\ncpu3 0 0 0 70 0 0\nintr 5\n";
        assert_eq!(
            idle_times(stat).map(|(cpu, idle)| (cpu, idle.as_millis())).collect::<Vec<_>>(),
            [(0, 90), (3, 700)]
        );
        assert_eq!(better_cpu(0, &[(0, 0.0), (3, 1.0)], 1.0, MIN_GAIN), None, "the group itself fills its CPU");
        assert_eq!(better_cpu(0, &[(0, 0.0), (3, 1.0)], 0.5, MIN_GAIN), Some(3));
        assert_eq!(better_cpu(0, &[(0, 0.0), (3, 0.6)], 0.5, MIN_GAIN), None);
    }
}

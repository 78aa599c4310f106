//! Schedules replay-ahead for the `journal` strategy (the `warm` setting): a checkpoint-based backup executes its log
//! while the host has a spare CPU, which shortens a takeover.
//!
//! The executing thread also sends the acknowledgements that clients wait for, so it cannot run at a low priority.
//! Instead it pauses execution when the host is busy. It executes in bursts, so that an idle workload's memory can be
//! paged out in between.
//!
//! Source: proc_loadavg(5). `pollux-replica` explains why checkpoints still apply to a machine that has executed.

use pollux_api::spec::MachineKind;
use pollux_replica::HostTime;

/// A burst starts when the backup lags by more than this many steps (instructions, for a VM), a few tenths of a second
/// of execution.
const LAG_THRESHOLD_STEPS: u64 = 100_000_000;
/// The same for a native workload, whose steps are syscalls.
const NATIVE_LAG_THRESHOLD_STEPS: u64 = 10_000;
/// How often the host's load is sampled.
const LOAD_CHECK_INTERVAL_NS: u64 = 20_000_000;
/// Number of consecutive overloaded samples that pauses execution. Brief overload is normal.
const BUSY_SAMPLES: u32 = 5;

/// Decides when a checkpoint-based backup executes its log.
#[derive(Debug)]
pub(crate) struct ReplayAheadScheduler {
    cpus: usize,
    lag_threshold: u64,
    is_behind: bool,
    next_load_check: HostTime,
    busy_samples: u32,
}

/// Returns the number of runnable threads on this host, including the caller.
pub(crate) fn runnable_threads() -> Option<usize> {
    let text = std::fs::read_to_string("/proc/loadavg").ok()?;
    text.split(' ').nth(3)?.split_once('/')?.0.parse().ok()
}

impl ReplayAheadScheduler {
    pub(crate) fn new(cpus: usize, kind: MachineKind) -> Self {
        let lag_threshold = if kind == MachineKind::Native { NATIVE_LAG_THRESHOLD_STEPS } else { LAG_THRESHOLD_STEPS };
        Self { cpus, lag_threshold, is_behind: false, next_load_check: HostTime(0), busy_samples: 0 }
    }

    /// Creates a scheduler for all CPUs of the host, because [`runnable_threads`] also counts the threads of the entire
    /// host.
    pub(crate) fn for_host(kind: MachineKind) -> Self {
        let text = std::fs::read_to_string("/proc/stat").unwrap_or_default();
        // The first `cpu` line is the total.
        Self::new(text.lines().filter(|line| line.starts_with("cpu")).skip(1).count(), kind)
    }

    /// Returns whether to execute in this iteration. A host with unknown load counts as idle.
    pub(crate) fn should_execute(
        &mut self,
        now: HostTime,
        steps_behind: u64,
        runnable: impl FnOnce() -> Option<usize>,
    ) -> bool {
        self.is_behind = steps_behind > if self.is_behind { 0 } else { self.lag_threshold };
        if self.is_behind && now >= self.next_load_check {
            self.next_load_check = now.after(LOAD_CHECK_INTERVAL_NS);
            let is_busy = runnable().is_some_and(|threads| threads > self.cpus);
            self.busy_samples = if is_busy { self.busy_samples.saturating_add(1) } else { 0 };
        }
        self.is_behind && self.busy_samples < BUSY_SAMPLES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catch_up_starts_at_threshold_and_yields_to_load() {
        let (mut scheduler, mut now) = (ReplayAheadScheduler::new(2, MachineKind::Riscv), HostTime(0));
        let mut decide = |behind, threads| {
            now = now.after(LOAD_CHECK_INTERVAL_NS);
            scheduler.should_execute(now, behind, || Some(threads))
        };
        assert!(!decide(LAG_THRESHOLD_STEPS, 1), "a small lag must not start a burst");
        assert!(decide(LAG_THRESHOLD_STEPS + 1, 2) && decide(1, 2));
        assert_eq!([3; 6].map(|threads| decide(1, threads)), [true, true, true, true, false, false]);
        assert!(decide(1, 2), "execution must resume when the load drops");
        assert!(!decide(0, 1) && !decide(1, 1));
    }

    #[test]
    fn host_reports_load_and_cpus() {
        assert!(runnable_threads().is_some() && ReplayAheadScheduler::for_host(MachineKind::Riscv).cpus > 0);
    }
}

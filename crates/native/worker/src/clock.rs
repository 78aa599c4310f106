//! Changes the guest's clock at the steps that read it. See [`pollux_runner_interface::clock_advance`].
//!
//! The fast path calls this module, which must therefore not allocate when the guest reads the clock.

use crate::host_clock::HostClock;
use pollux_runner_interface::clock_advance::{ClockAdvance, MAX_ADVANCES};
use pollux_types::{Clock, Icount, VirtTime};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// A clock that is less behind the host's is not advanced.
const MIN_ADVANCE_NS: u64 = 1000;
/// Bounds the log: on average there is at most one advance in this time, and `MAX_BURST` after a pause.
const ADVANCE_INTERVAL_NS: u64 = 20_000;
const MAX_BURST: u64 = 512;

/// An advance from the log that is not due yet.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
struct PendingAdvance {
    step: Icount,
    ns: u64,
}

/// How the primary's worker compares the clocks during one run.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Comparison {
    first_step: Icount,
    /// The host's `CLOCK_MONOTONIC` at virtual time 0, modulo 2^64.
    origin_ns: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ClockReader {
    /// In the order of their steps.
    pending: VecDeque<PendingAdvance>,
    /// The last step that has read the clock.
    last_step: Icount,
    comparison: Option<Comparison>,
    /// The advances of the current run.
    #[serde(skip, default = "reserve_advances")]
    advances: Vec<ClockAdvance>,
    /// The virtual time from which on the next advance is allowed.
    allowed_at_ns: u64,
    #[serde(skip)]
    host_clock: HostClock,
}

/// The fast path adds advances, and must not allocate.
fn reserve_advances() -> Vec<ClockAdvance> {
    Vec::with_capacity(MAX_ADVANCES)
}

impl Default for ClockReader {
    fn default() -> Self {
        Self {
            pending: VecDeque::new(),
            last_step: Icount(0),
            comparison: None,
            advances: reserve_advances(),
            allowed_at_ns: 0,
            host_clock: HostClock::default(),
        }
    }
}

impl ClockReader {
    /// Queues the advances that were logged at step `steps`.
    pub(crate) fn apply(&mut self, steps: Icount, advances: &[ClockAdvance]) {
        // A former primary may have logged advances for a run that the log does not contain.
        self.pending.truncate(MAX_ADVANCES);
        for advance in advances {
            self.pending.push_back(PendingAdvance { step: steps.after(advance.step), ns: advance.ns });
        }
        self.pending.make_contiguous().sort_unstable();
    }

    /// Starts a run at `first_step`. `origin_ns` is `None` on a machine that replays.
    pub(crate) fn start_run(&mut self, first_step: Icount, origin_ns: Option<u64>) {
        assert!(self.advances.capacity() >= MAX_ADVANCES, "the fast path must not allocate");
        self.comparison = origin_ns.map(|origin_ns| Comparison { first_step, origin_ns });
    }

    /// Returns the advances of the run.
    pub(crate) fn end_run(&mut self) -> Vec<ClockAdvance> {
        let advances = self.advances.clone();
        self.advances.clear();
        self.comparison = None;
        advances
    }

    /// See [`HostClock::now_ns`].
    #[inline]
    pub(crate) fn host_time_ns(&mut self, is_faulting: bool) -> u64 {
        self.host_clock.now_ns(is_faulting)
    }

    /// Returns whether [`ClockReader::read`] has been called for `step`.
    #[inline]
    pub(crate) fn has_read(&self, step: Icount) -> bool {
        self.last_step == step
    }

    /// Sets the time of `step`, which reads the clock. `noise` is random, and the same on all replicas.
    #[inline]
    pub(crate) fn read(&mut self, clock: &mut Clock, step: Icount, noise: u8, is_faulting: bool) {
        self.last_step = step;
        // The step takes from a half to three halves of its usual time. Generators of entropy refuse a regular clock.
        let before_ns = clock.time_at(Icount(step.0 - 1)).0;
        let usual_ns = clock.time_at(step).0 - before_ns;
        let mut now_ns = before_ns.saturating_add(usual_ns.saturating_mul(128 + u64::from(noise)).div_ceil(256));
        while let Some(advance) = self.pending.front().filter(|advance| advance.step <= step) {
            now_ns = now_ns.saturating_add(advance.ns);
            self.pending.pop_front();
        }
        if let Some(comparison) = self.comparison {
            let host_ns = self.host_clock.now_ns(is_faulting).wrapping_sub(comparison.origin_ns);
            now_ns = self.catch_up(now_ns, host_ns, step.since(comparison.first_step));
        }
        *clock = Clock { base_icount: step, base: VirtTime(now_ns), rate: clock.rate };
    }

    /// Returns the time after an advance from `now_ns` to `host_ns`, or `now_ns` if there is none.
    fn catch_up(&mut self, now_ns: u64, host_ns: u64, step: u64) -> u64 {
        let ns = host_ns.saturating_sub(now_ns);
        if ns < MIN_ADVANCE_NS || host_ns < self.allowed_at_ns || self.advances.len() >= MAX_ADVANCES {
            return now_ns;
        }
        let burst_start_ns = host_ns.saturating_sub(MAX_BURST * ADVANCE_INTERVAL_NS);
        self.allowed_at_ns = self.allowed_at_ns.max(burst_start_ns).saturating_add(ADVANCE_INTERVAL_NS);
        self.advances.push(ClockAdvance { step, ns });
        host_ns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_applies_an_advance_at_its_step_and_never_goes_back() {
        let mut reader = ClockReader::default();
        let mut clock = Clock::default();
        reader.apply(Icount(10), &[ClockAdvance { step: 5, ns: 500_000 }]);
        let mut previous_ns = 0;
        for step in 11..20 {
            reader.read(&mut clock, Icount(step), if step % 2 == 0 { 0 } else { u8::MAX }, false);
            let now_ns = clock.time_at(Icount(step)).0;
            assert!(now_ns > previous_ns);
            assert_eq!(now_ns > 500_000, step >= 15);
            previous_ns = now_ns;
        }
    }

    #[test]
    fn advances_are_bounded_and_a_long_computation_is_never_missed() {
        let mut reader = ClockReader::default();
        let mut now_ns = 0;
        let start_ns = 1_000_000_000;
        for step in 0..5000 {
            let host_ns = start_ns + step * 2000;
            now_ns = reader.catch_up(now_ns, host_ns, step);
            assert!(host_ns - now_ns <= ADVANCE_INTERVAL_NS);
        }
        assert!(reader.advances.len() as u64 <= MAX_BURST + 5000 * 2000 / ADVANCE_INTERVAL_NS + 1);
        assert_eq!(reader.catch_up(now_ns, now_ns + 500_000, 5000), now_ns + 500_000);
    }
}

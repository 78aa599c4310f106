//! Preempts a CPU-bound thread while other work waits.
//!
//! Only *steps* (syscalls and traps) are counted, not guest instructions, so a replica cannot stop at the same
//! instruction as the primary. The primary instead logs the thread's resulting state: its registers and the pages
//! modified since the last step. This is an ordinary input at that step, and a replica applies it without executing the
//! preempted code.
//!
//! ```text
//! host process:  GuestRequest::Preempt ──► PreemptionChunk ──► log ──► Core::apply_preemption
//! guest process: tracks dirty pages from some step on
//! ```
//!
//! This module defines the policy and the encoding. State is captured between two steps, and dirty tracking starts only
//! at a step boundary.

use pollux_types::ConsoleId;
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};

/// The console whose input carries preemption state.
pub(crate) const PREEMPTION_CONSOLE: ConsoleId = ConsoleId::Virtio(10);
/// This much state may always be logged. More is allowed only if the thread has run as long as the transfer
/// takes.
pub(crate) const BASE_STATE_BYTES: u64 = 96 << 20;
/// State is logged one chunk per iteration of the replication loop, so that heartbeats and flow control keep
/// working.
pub(crate) const CHUNK_BYTES: u64 = 2 << 20;
/// Flags in the first byte of a chunk.
pub(crate) const FIRST_CHUNK: u8 = 1;
pub(crate) const LAST_CHUNK: u8 = 2;
/// With `LAST_CHUNK`: the preempted process has run out of memory and is killed. Only its shared memory was sent.
pub(crate) const KILL_PROCESS: u8 = 4;

/// Minimum run time before preemption.
const MIN_TIME_SLICE: Duration = Duration::from_millis(10);
/// Minimum run time without dirty tracking, when all of the process's memory must be logged.
const UNTRACKED_TIME_SLICE: Duration = Duration::from_millis(300);
/// A thread runs for at least this multiple of the cost of preempting it.
const COST_FACTOR: u32 = 5;
/// Estimated cost of sending one byte to a replica.
const NS_PER_BYTE: u32 = 10;
/// Estimated cost of one tracking fault. Tracking restarts only after `FAULT_COST_FACTOR` times the total
/// cost.
const FAULT_COST: Duration = Duration::from_micros(10);
const FAULT_COST_FACTOR: u32 = 20;
/// Minimum time between restarts of dirty tracking.
const MIN_TRACKING_PERIOD: Duration = Duration::from_millis(200);
/// Dirty tracking stays on for this long after the last contention.
const TRACKING_TIMEOUT: Duration = Duration::from_secs(5);

/// One chunk of a preempted thread's state. In the log, a flags byte precedes it.
#[derive(Serialize, Deserialize)]
pub(crate) struct PreemptionChunk {
    /// The general registers, followed by `pc`.
    pub(crate) registers: Vec<u64>,
    #[serde(with = "serde_bytes")]
    pub(crate) vectors: Vec<u8>,
    /// See `Platform::recent_scans`.
    pub(crate) scans: Vec<(u64, u64)>,
    /// See `Platform::copied_file_bytes`. The pages of a killed process are not sent, but have counted.
    pub(crate) copied_file_bytes: u64,
    pub(crate) dirty_ranges: Vec<DirtyRange>,
}

/// A run of modified pages.
#[derive(Serialize, Deserialize)]
pub(crate) struct DirtyRange {
    pub(crate) addr: u64,
    #[serde(with = "serde_bytes")]
    pub(crate) bytes: Vec<u8>,
}

/// Returns the state size limit for a thread that has run for `compute_time`.
pub(crate) fn max_state_bytes(compute_time: Duration) -> u64 {
    BASE_STATE_BYTES.max((compute_time.as_nanos() / u128::from(NS_PER_BYTE)) as u64)
}

/// A preemption whose chunks are still being logged. The guest is paused meanwhile.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PreemptionTransfer {
    pub(crate) started: Instant,
    pub(crate) bytes: usize,
    /// The current iteration of the replication loop has already produced a chunk.
    pub(crate) should_yield: bool,
}

/// Decides in the host process when to preempt and when to track dirty pages.
#[derive(Debug, Default)]
pub(crate) struct PreemptionPolicy {
    /// When a restart of dirty tracking was last requested.
    tracking_since: Option<Instant>,
    /// Number of dirty pages, if tracking is on.
    dirty_pages: Option<u64>,
    /// When a CPU-bound thread last delayed other work.
    last_contention: Option<Instant>,
    /// A CPU-bound thread is delaying other work now.
    is_contended: bool,
    /// Estimated cost of the last preemption.
    cost: Duration,
    /// The thread's run time when its state was last too large to log.
    oversized_at: Duration,
}

impl PreemptionPolicy {
    /// Records the end of a run. `compute_time` is the time since the last step.
    pub(crate) fn observe_run(
        &mut self,
        other_work_waits: bool,
        compute_time: Duration,
        dirty_pages: Option<u64>,
        now: Instant,
    ) {
        (self.is_contended, self.dirty_pages) = (other_work_waits, dirty_pages);
        if compute_time < self.oversized_at {
            self.oversized_at = Duration::ZERO;
        }
        if other_work_waits && compute_time >= MIN_TIME_SLICE / 2 {
            self.last_contention = Some(now);
        }
    }

    /// Returns whether to preempt now. `force` means that a step boundary is needed even without contention.
    pub(crate) fn is_due(&self, compute_time: Duration, force: bool) -> bool {
        let minimum = if self.dirty_pages.is_some() { MIN_TIME_SLICE } else { UNTRACKED_TIME_SLICE };
        (self.is_contended || force) && compute_time >= minimum.max(self.cost * COST_FACTOR).max(self.oversized_at * 2)
    }

    /// Records the cost of a completed transfer.
    pub(crate) fn record_transfer(&mut self, bytes: usize, elapsed: Duration) {
        // A full memory transfer does not predict the cost of the next one.
        if let Some(pages) = self.dirty_pages {
            let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
            self.cost = elapsed + Duration::from_nanos(NS_PER_BYTE.into()) * bytes + tracking_cost(pages);
        }
    }

    /// Records that the state exceeded the size limit.
    pub(crate) fn record_oversized(&mut self, compute_time: Duration) {
        self.oversized_at = compute_time;
    }

    /// Records that the preemption was applied and another thread runs.
    pub(crate) fn record_applied(&mut self) {
        self.is_contended = false;
        // Restart tracking, so that the pages just logged are not sent again.
        self.tracking_since = None;
    }

    /// Returns the tracking change for the next run: `Some(true)` to restart, or `Some(false)` to stop.
    pub(crate) fn tracking_request(&mut self) -> Option<bool> {
        let last_contention = self.last_contention?;
        let now = Instant::now();
        if now.saturating_duration_since(last_contention) >= TRACKING_TIMEOUT {
            (self.last_contention, self.tracking_since) = (None, None);
            return Some(false);
        }
        let period = MIN_TRACKING_PERIOD.max(tracking_cost(self.dirty_pages.unwrap_or(0)) * FAULT_COST_FACTOR);
        // A switch to another process ends tracking.
        let needs_restart = self.is_contended && self.dirty_pages.is_none();
        if !needs_restart
            && self.tracking_since.is_some_and(|tracking_since| now.saturating_duration_since(tracking_since) < period)
        {
            return None;
        }
        self.tracking_since = Some(now);
        Some(true)
    }
}

/// Returns the estimated cost of the faults for this many dirty pages.
fn tracking_cost(pages: u64) -> Duration {
    FAULT_COST * u32::try_from(pages).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn lone_thread_is_not_preempted_or_tracked() {
        let mut policy = PreemptionPolicy::default();
        policy.observe_run(false, UNTRACKED_TIME_SLICE * 100, None, Instant::now());
        assert!(!policy.is_due(UNTRACKED_TIME_SLICE * 100, false));
        assert!(policy.is_due(UNTRACKED_TIME_SLICE, true), "a forced preemption must not need contention");
        assert_eq!(policy.tracking_request(), None);
    }

    #[test]
    fn dirty_tracking_shortens_time_slice() {
        let mut policy = PreemptionPolicy::default();
        let now = Instant::now;
        policy.observe_run(true, 20 * MS, None, now());
        policy.record_transfer(50_000_000, 100 * MS);
        let is_due = |policy: &PreemptionPolicy, ms| policy.is_due(ms * MS, false);
        assert!(!is_due(&policy, 299) && is_due(&policy, 300));
        policy.record_oversized(300 * MS);
        policy.observe_run(true, 400 * MS, None, now());
        assert!(!is_due(&policy, 599) && is_due(&policy, 600));
        policy.observe_run(true, 20 * MS, Some(100), now());
        assert_eq!((policy.tracking_request(), policy.tracking_request()), (Some(true), None));
        assert!(!is_due(&policy, 9) && is_due(&policy, 10));
        policy.record_transfer(1_000_000, 2 * MS);
        assert!(!is_due(&policy, 64) && is_due(&policy, 65), "the time slice must be five times the cost of 13 ms");
        policy.record_applied();
        assert!(!is_due(&policy, 1000));
        assert_eq!(policy.tracking_request(), Some(true));
    }

    #[test]
    fn dirty_tracking_expires() {
        let mut policy = PreemptionPolicy::default();
        let long_ago = Instant::now().checked_sub(TRACKING_TIMEOUT).expect("the host's uptime exceeds the timeout");
        policy.observe_run(true, 20 * MS, Some(1), long_ago);
        assert_eq!((policy.tracking_request(), policy.tracking_request()), (Some(false), None));
    }
}

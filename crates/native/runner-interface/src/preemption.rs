//! Lets other work run while a thread computes.
//!
//! Only *steps* (syscalls and traps) are counted, not guest instructions, so a replica cannot stop at the same
//! instruction as the primary. From the cheapest to the most expensive, the primary therefore:
//!
//! 1. preempts the thread without a record, if the log has no reader;
//! 2. *detaches* the thread, which then computes in parallel, if its process shares no memory;
//! 3. adds a *counter* to the thread's loop, so that it takes steps from then on;
//! 4. logs the thread's registers and the pages that it has changed, which a replica applies instead of computing. If
//!    those may be many, the backup hashes its own copies, and only the pages that differ are logged.
//!
//! This module defines the logged events and the policy.

use pollux_machine::LogReaders;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::time::{Duration, Instant};

/// This much state may always be logged. More is allowed only if the thread has run as long as the transfer takes.
pub const BASE_STATE_BYTES: u64 = 96 << 20;
/// Pages are logged, and hashed, one chunk per iteration of the replication loop, so that heartbeats and flow control
/// keep working.
pub const CHUNK_BYTES: u64 = 2 << 20;
pub const HASHED_CHUNK_BYTES: u64 = 16 << 20;
/// Up to this much is logged without comparing hashes.
pub const SMALL_STATE_BYTES: u64 = 4 << 20;

/// CPU time without a step after which a thread is detached, gets a counter, and has its state logged.
pub const DETACH_AFTER: Duration = Duration::from_micros(800);
pub const COUNT_AFTER: Duration = Duration::from_millis(2);
const MIN_TIME_SLICE: Duration = Duration::from_millis(4);
/// CPU time after which [`BASE_STATE_BYTES`] may be logged.
const LONG_TIME_SLICE: Duration = Duration::from_millis(300);
/// A replica computes a detached thread's work only when the thread is attached again. This bounds its lag.
const MIN_DETACHED_LIMIT: Duration = Duration::from_millis(100);
/// A backup starts a step only when the primary has finished it. A longer one would delay a takeover as much, and
/// finally count as a stall.
pub const MAX_REPLAYED_STEP: Duration = Duration::from_millis(500);
/// A detached thread that may have changed more memory than this stays detached until [`MAX_REPLAYED_STEP`]. Most such
/// computations end by themselves in less time than logging their state would take.
pub const MAX_DETACHED_STATE_BYTES: u64 = 16 << 20;
/// A thread runs for at least this multiple of the cost of preempting it.
const COST_FACTOR: u32 = 5;
/// Estimated cost of sending one byte to a replica, and of one tracking fault.
const NS_PER_BYTE: u32 = 10;
const FAULT_COST: Duration = Duration::from_micros(10);
/// Hashing starts when the thread has computed for about half the time that it takes.
const HASHED_BYTES_PER_NS: u64 = 8;
/// A comparison also waits until the backup has replayed its log. Most computations end by themselves in less time.
const MIN_TIME_BEFORE_COMPARISON: Duration = Duration::from_millis(30);
/// Dirty tracking and costly counters stay for this long after they were last needed.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(5);
/// A counter has not helped if the state is logged again within this time.
const REPEAT_WINDOW: Duration = Duration::from_secs(1);

/// The state of a thread between two steps, except for its memory.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ThreadState {
    /// The general registers, followed by `pc`.
    pub registers: Vec<u64>,
    #[serde(with = "serde_bytes")]
    pub vectors: Vec<u8>,
    /// See `Platform::side_effects`.
    pub scans: Vec<(u64, u64)>,
    pub copied_file_bytes: u64,
}

/// A run of modified pages.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DirtyRange {
    pub addr: u64,
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

/// An instruction of a loop, at which to count.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CounterSite {
    pub space: u32,
    pub addr: u64,
    /// The instruction, which must still be there.
    pub code: Vec<u8>,
    /// The loop is so short that the counter is removed when it is no longer needed.
    pub is_costly: bool,
}

/// A decision of the primary about a thread that computes. Addresses are those of the running thread.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PreemptionEvent {
    /// Asks a backup for [`PageHashes`], and changes nothing.
    Compare {
        seed: u64,
        ranges: Vec<Range<u64>>,
    },
    /// Pages for the next `Preempt`. They are only buffered, because the primary may fail before it.
    Pages {
        is_first: bool,
        ranges: Vec<DirtyRange>,
    },
    /// Ends the running thread's quantum between two steps.
    Preempt {
        /// `None` for the machine that has executed the code.
        state: Option<ThreadState>,
        /// The process has run out of memory and is killed. Only its shared memory was sent.
        kill: bool,
        /// That machine tracks the pages that the process writes from now on.
        track: bool,
    },
    Detach,
    Attach {
        thread: u32,
    },
    AddCounter(CounterSite),
    RemoveCostlyCounters,
    /// Announces a checkpoint, and changes nothing.
    Checkpoint,
    /// The machine continues with this runner. No thread is between two steps.
    Upgrade {
        runner: crate::runner::RunnerId,
    },
}

/// A backup's reply to [`PreemptionEvent::Compare`], for one chunk of [`HASHED_CHUNK_BYTES`].
#[derive(Debug, Serialize, Deserialize)]
pub struct PageHashes {
    pub seed: u64,
    pub chunk: usize,
    /// 16 bytes for each page.
    #[serde(with = "serde_bytes")]
    pub hashes: Vec<u8>,
}

impl PageHashes {
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}

/// Removes and returns up to `max_bytes` of `ranges`.
pub fn take_chunk(ranges: &mut Vec<Range<u64>>, max_bytes: u64) -> Vec<Range<u64>> {
    let mut chunk = Vec::new();
    let mut budget = max_bytes;
    while budget > 0
        && let Some(range) = ranges.pop()
    {
        let end = range.start + budget.min(range.end.saturating_sub(range.start));
        ranges.extend(Some(end..range.end).filter(|rest| !rest.is_empty()));
        budget -= end - range.start;
        chunk.push(range.start..end);
    }
    chunk
}

/// Returns how much state may be logged for a thread that has computed for `compute_time`.
pub fn max_state_bytes(compute_time: Duration) -> u64 {
    BASE_STATE_BYTES.max((compute_time.as_nanos() / u128::from(NS_PER_BYTE)) as u64)
}

/// Returns how much memory may have changed, for a preemption to be worth its cost after `compute_time`.
pub fn max_dirty_bytes(compute_time: Duration, readers: LogReaders) -> u64 {
    let ns = compute_time.as_nanos() as u64;
    match readers {
        LogReaders::Backup if compute_time < MIN_TIME_BEFORE_COMPARISON => SMALL_STATE_BYTES,
        LogReaders::Backup => ns.saturating_mul(HASHED_BYTES_PER_NS),
        _ if compute_time >= LONG_TIME_SLICE => max_state_bytes(compute_time),
        _ => SMALL_STATE_BYTES.max(ns / u64::from(NS_PER_BYTE)),
    }
}

/// Decides in the host process when to log a thread's state, and when tracking and counters are no longer needed.
#[derive(Debug, Default)]
pub struct PreemptionPolicy {
    /// Estimated cost of the last preemption with tracking.
    cost: Duration,
    /// The current computation's length when its state was last too large to log.
    oversized_at: Duration,
    preempted_at: Option<Instant>,
    is_tracking: bool,
    /// When a counter was last needed, if there are costly ones.
    counter_needed_at: Option<Instant>,
}

impl PreemptionPolicy {
    pub fn start_computation(&mut self) {
        self.oversized_at = Duration::ZERO;
    }

    /// Returns whether to log the state of a thread that has computed for `compute_time` while other work waits.
    pub fn is_due(&self, compute_time: Duration) -> bool {
        compute_time >= MIN_TIME_SLICE.max(self.cost * COST_FACTOR).max(self.oversized_at * 2)
    }

    /// Returns how long a thread may stay detached.
    pub fn detached_limit(&self) -> Duration {
        MIN_DETACHED_LIMIT.max(self.cost * COST_FACTOR)
    }

    pub fn record_oversized(&mut self, compute_time: Duration) {
        self.oversized_at = compute_time;
    }

    /// Records that `bytes` were logged in `elapsed`. `dirty_pages` is `None` without tracking. Returns whether to
    /// track from now on.
    pub fn record_preemption(
        &mut self,
        (bytes, elapsed): (u64, Duration),
        dirty_pages: Option<u64>,
        has_counter: bool,
        now: Instant,
    ) -> bool {
        let saturate = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        // A transfer without tracking does not predict the cost of the next one.
        self.cost = dirty_pages.map_or(Duration::ZERO, |pages| {
            elapsed + Duration::from_nanos(NS_PER_BYTE.into()) * saturate(bytes) + FAULT_COST * saturate(pages)
        });
        let is_repeated = self.preempted_at.replace(now).is_some_and(|at| now - at < REPEAT_WINDOW + elapsed);
        let tracks = !has_counter
            || (is_repeated && bytes > 0 && dirty_pages.is_some())
            || (is_repeated && elapsed > MIN_TIME_SLICE);
        self.is_tracking |= tracks;
        tracks
    }

    /// Returns `true` once when tracking should stop.
    pub fn take_tracking_expiry(&mut self, now: Instant) -> bool {
        let has_expired = self.is_tracking && self.preempted_at.is_some_and(|at| now - at >= UNUSED_TIMEOUT);
        if has_expired {
            self.is_tracking = false;
            self.cost = Duration::ZERO;
        }
        has_expired
    }

    /// Records whether costly counters exist, and whether any counter was needed just now.
    pub fn record_counters(&mut self, has_costly: bool, was_needed: bool, now: Instant) {
        self.counter_needed_at =
            has_costly.then(|| if was_needed { now } else { self.counter_needed_at.unwrap_or(now) });
    }

    pub fn have_counters_expired(&self, now: Instant) -> bool {
        self.counter_needed_at.is_some_and(|at| now - at >= UNUSED_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn time_slice_grows_with_the_cost() {
        let mut policy = PreemptionPolicy::default();
        let now = Instant::now();
        assert!(!policy.is_due(3 * MS) && policy.is_due(4 * MS));
        policy.record_oversized(300 * MS);
        assert!(!policy.is_due(599 * MS) && policy.is_due(600 * MS));
        policy.start_computation();
        policy.record_preemption((1_000_000, 2 * MS), Some(100), false, now);
        assert!(!policy.is_due(64 * MS) && policy.is_due(65 * MS), "five times the cost of 13 ms");
    }

    #[test]
    fn tracking_outlasts_a_slow_preemption() {
        let mut policy = PreemptionPolicy::default();
        let started = Instant::now();
        let ended = started + 4 * UNUSED_TIMEOUT;
        assert!(policy.record_preemption((700 << 20, ended - started), None, false, ended));
        assert!(!policy.take_tracking_expiry(ended + MS), "the next preemption would log all memory again");
        assert!(
            policy.take_tracking_expiry(ended + UNUSED_TIMEOUT) && !policy.take_tracking_expiry(ended + UNUSED_TIMEOUT)
        );
    }

    #[test]
    fn tracking_starts_only_if_counters_do_not_help() {
        let mut policy = PreemptionPolicy::default();
        let now = Instant::now();
        assert!(!policy.record_preemption((4096, 200 * MS), None, true, now));
        assert!(policy.record_preemption((4096, 200 * MS), None, true, now + 400 * MS));
    }

    #[test]
    fn chunks_cover_the_ranges_once() {
        let mut ranges = vec![0..10, 20..25];
        let chunks: Vec<_> = (0..3).map(|_| take_chunk(&mut ranges, 8)).collect();
        assert_eq!(chunks, [vec![20..25, 0..3], std::iter::once(3..10).collect(), vec![]]);
    }
}

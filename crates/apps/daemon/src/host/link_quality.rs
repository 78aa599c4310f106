//! Judges the path to one other host from the results of padded heartbeats. Performs no I/O.
//!
//! Only what the kernels do counts, so a busy peer causes no fault: its kernel acknowledges frames at once. A loss while
//! the path's queues are full is congestion, such as a join causes, and does not count either.

use pollux_cluster::LinkFault;
use pollux_io::TcpStats;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The full frames in a padded heartbeat: normally, and while a recent one has lost a frame.
const FEW_FRAMES: usize = 3;
const MANY_FRAMES: usize = 16;
/// How many padded heartbeats are considered.
const WINDOW: usize = 16;
/// The link loses frames once this many of them have lost one, and until at most this many have.
const LOSSY_TO_FAIL: usize = 5;
const LOSSY_TO_RECOVER: usize = 1;
/// The least share of lost frames in the window that makes a link faulty.
const MIN_LOSS_PERCENT: u32 = 4;
/// With a longer delay in its queues, a path is congested.
const MAX_QUEUEING_DELAY: Duration = Duration::from_millis(10);
/// The link drops large frames after this many stalls, with a small heartbeat after each and no large one in between.
const STALLS_TO_FAIL: u32 = 2;
/// It no longer does after this many large heartbeats in a row.
const SUCCESSES_TO_RECOVER: u32 = 4;
/// How long all connections to a host that is up must fail. One that has just died counts as up for less time.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The frames of one padded heartbeat.
#[derive(Clone, Copy, Debug)]
struct Sample {
    sent: u32,
    lost: u32,
}

#[derive(Debug, Default)]
pub(crate) struct LinkQuality {
    samples: VecDeque<Sample>,
    loses_frames: bool,
    /// Whether the last heartbeat has stalled.
    has_stalled: bool,
    stalls: u32,
    successes: u32,
    drops_large_frames: bool,
    failing_since: Option<Instant>,
    is_unreachable: bool,
}

impl LinkQuality {
    pub(crate) fn fault(&self) -> Option<LinkFault> {
        if self.drops_large_frames {
            Some(LinkFault::DropsLargeFrames)
        } else if self.loses_frames {
            Some(LinkFault::LosesFrames)
        } else {
            self.is_unreachable.then_some(LinkFault::Unreachable)
        }
    }

    /// Whether the next heartbeats must be padded even in a large cluster.
    pub(crate) fn is_suspect(&self) -> bool {
        self.stalls > 0 || self.lossy_samples() > 0
    }

    /// Returns how many full frames the next padded heartbeat has.
    pub(crate) fn frames(&self) -> usize {
        if self.lossy_samples() > 0 { MANY_FRAMES } else { FEW_FRAMES }
    }

    fn lossy_samples(&self) -> usize {
        self.samples.iter().filter(|sample| sample.lost > 0).count()
    }

    /// Records a response to a heartbeat without padding.
    pub(crate) fn record_small(&mut self) {
        self.failing_since = None;
        self.is_unreachable = false;
        if std::mem::take(&mut self.has_stalled) {
            self.stalls = self.stalls.saturating_add(1);
            self.drops_large_frames |= self.stalls >= STALLS_TO_FAIL;
        }
    }

    /// Records a response to a padded heartbeat, with the connection's statistics from before and after it.
    pub(crate) fn record_padded(&mut self, before: TcpStats, after: TcpStats) {
        self.stalls = 0;
        self.successes = self.successes.saturating_add(1);
        self.drops_large_frames &= self.successes < SUCCESSES_TO_RECOVER;
        let lost = after.lost.saturating_sub(before.lost);
        let is_congested = before.queueing_delay.min(after.queueing_delay) > MAX_QUEUEING_DELAY;
        // Counting only the heartbeats without a loss would understate it. They may still end a fault.
        if is_congested && (lost > 0 || !self.loses_frames) {
            return;
        }
        if self.samples.len() == WINDOW {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample { sent: after.sent.wrapping_sub(before.sent), lost });
        let all_sent: u64 = self.samples.iter().map(|sample| u64::from(sample.sent)).sum();
        let all_lost: u64 = self.samples.iter().map(|sample| u64::from(sample.lost)).sum();
        let is_lossy =
            self.lossy_samples() >= LOSSY_TO_FAIL && all_lost * 100 >= all_sent * u64::from(MIN_LOSS_PERCENT);
        self.loses_frames = is_lossy || (self.loses_frames && self.lossy_samples() > LOSSY_TO_RECOVER);
    }

    /// Records that the peer's kernel has not acknowledged a padded heartbeat in time.
    pub(crate) fn record_stall(&mut self) {
        self.has_stalled = true;
        self.successes = 0;
    }

    /// Records that a connection has failed. `is_peer_up` says whether the peer is known to work by other means.
    pub(crate) fn record_failure(&mut self, is_peer_up: bool, now: Instant) {
        // Small frames do not arrive either.
        self.has_stalled = false;
        if is_peer_up {
            let since = *self.failing_since.get_or_insert(now);
            self.is_unreachable = now.saturating_duration_since(since) >= UNREACHABLE_TIMEOUT;
        } else {
            self.failing_since = None;
            self.is_unreachable = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exchange(link: &mut LinkQuality, lost: u32, delay_ms: u64) {
        let before = TcpStats { queueing_delay: Duration::from_millis(delay_ms), ..TcpStats::default() };
        link.record_padded(before, TcpStats { sent: link.frames() as u32 + lost, lost, ..before });
    }

    #[test]
    fn steady_loss_is_a_fault_until_it_has_ended() {
        let mut link = LinkQuality::default();
        for _ in 0..LOSSY_TO_FAIL {
            assert_eq!(link.fault(), None);
            exchange(&mut link, 2, 0);
        }
        for _ in 0..WINDOW - LOSSY_TO_RECOVER {
            assert_eq!(link.fault(), Some(LinkFault::LosesFrames));
            exchange(&mut link, 0, 0);
        }
        assert_eq!(link.fault(), None);
    }

    #[test]
    fn congestion_and_rare_bursts_are_no_fault() {
        let mut link = LinkQuality::default();
        for round in 0..100 {
            exchange(&mut link, 3, 20);
            exchange(&mut link, if round % 5 == 0 { 16 } else { 0 }, 0);
            assert_eq!(link.fault(), None);
        }
    }

    #[test]
    fn stalls_count_only_while_small_frames_arrive() {
        let mut link = LinkQuality::default();
        for _ in 0..5 {
            link.record_stall();
            link.record_failure(false, Instant::now());
            link.record_small();
        }
        for _ in 0..STALLS_TO_FAIL {
            assert_eq!(link.fault(), None);
            link.record_stall();
            link.record_small();
        }
        assert_eq!(link.fault(), Some(LinkFault::DropsLargeFrames));
    }

    #[test]
    fn only_a_host_that_is_up_is_unreachable() {
        let start = Instant::now();
        for (is_up, fault) in [(false, None), (true, Some(LinkFault::Unreachable))] {
            let mut link = LinkQuality::default();
            link.record_failure(true, start);
            link.record_failure(is_up, start + UNREACHABLE_TIMEOUT);
            assert_eq!(link.fault(), fault);
        }
    }
}

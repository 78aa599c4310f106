//! Measures how far the backup's execution lags, and throttles the primary accordingly (Scales et al. 2010, 2.3). The
//! primary is slowed gradually while its backup lags, and recovers afterwards.
//!
//! The lag is the difference in virtual time between the two machines, capped at the age of the oldest unexecuted
//! record minus the link's round-trip time (RTT). The cap is needed because a ten-second idle wait advances virtual
//! time by ten seconds in a single record. The RTT is subtracted because a backup that is 60 ms away and executes
//! immediately does not lag.

use crate::types::HostTime;
use alloc::collections::VecDeque;
use core::time::Duration;
use pollux_types::{Lsn, nanos};

/// Interval between adjustments of the CPU share.
const ADJUST_INTERVAL: Duration = Duration::from_millis(10);
/// Minimum CPU share of the primary, in permille.
pub const MIN_SHARE_PERMILLE: u16 = 50;
/// The CPU share while the lag exceeds half of [`crate::ProtocolConfig::max_replay`] even so.
pub const LAST_SHARE_PERMILLE: u16 = 10;
/// Increase of the CPU share per adjustment when there is no lag, in permille of full speed.
const RECOVER_PERMILLE: u64 = 20;
/// Maximum decrease per adjustment, in permille of the current CPU share.
const MAX_CUT_PERMILLE: u64 = 200;
/// Approximate number of adjustments in the moving average of the CPU share.
const AVERAGE_WINDOW: u16 = 32;
/// Records sent within this interval form one batch.
const BATCH_GRANULARITY: Duration = Duration::from_millis(1);
/// Maximum number of tracked batches. Further records are merged into the last batch, which overestimates
/// their age.
const MAX_BATCHES: usize = 4096;

/// The RTT is the minimum over the current and the previous window of this length.
const RTT_WINDOW: Duration = Duration::from_millis(500);

/// Send times of the records that the backup has not executed.
#[derive(Clone, Hash, Debug, Default)]
pub(crate) struct UnexecutedRecords {
    /// For each batch, the sequence number of its last record and the send time of its first record.
    batches: VecDeque<(Lsn, HostTime)>,
    rtt: RttEstimator,
}

/// Estimates the link's RTT as a windowed minimum, which filters out acknowledgements that a busy backup
/// delayed.
#[derive(Clone, Hash, Debug, Default)]
struct RttEstimator {
    /// Prevents a repeated acknowledgement from producing another sample.
    last_sampled_lsn: Lsn,
    window_start: HostTime,
    min: Option<Duration>,
    previous_min: Option<Duration>,
}

impl RttEstimator {
    fn handle_sample(&mut self, now: HostTime, sample: Duration) {
        if now.since(self.window_start) >= RTT_WINDOW {
            self.previous_min = self.min;
            self.min = None;
            self.window_start = now;
        }
        self.min = Some(self.min.map_or(sample, |min| min.min(sample)));
    }

    fn rtt(&self) -> Duration {
        self.min.into_iter().chain(self.previous_min).min().unwrap_or_default()
    }
}

impl UnexecutedRecords {
    pub(crate) fn handle_sent(&mut self, now: HostTime, newest: Lsn) {
        let full = self.batches.len() >= MAX_BATCHES;
        match self.batches.back_mut() {
            Some((last, sent_at)) if full || now.since(*sent_at) < BATCH_GRANULARITY => *last = newest,
            _ => self.batches.push_back((newest, now)),
        }
    }

    /// Handles an acknowledgement of all records up to `received`. Call this before
    /// [`Self::handle_executed`].
    pub(crate) fn handle_received(&mut self, now: HostTime, received: Lsn) {
        let acked_count = self.batches.partition_point(|(last, _)| *last <= received);
        if let Some((last, sent_at)) = acked_count.checked_sub(1).and_then(|index| self.batches.get(index))
            && *last > self.rtt.last_sampled_lsn
        {
            self.rtt.last_sampled_lsn = *last;
            self.rtt.handle_sample(now, now.since(*sent_at));
        }
    }

    pub(crate) fn handle_executed(&mut self, executed: Lsn) {
        while self.batches.front().is_some_and(|(last, _)| *last <= executed) {
            self.batches.pop_front();
        }
    }

    /// Returns the host time since the oldest unexecuted record was sent, minus the RTT. Returns zero if
    /// all records are executed.
    pub(crate) fn age(&self, now: HostTime) -> Duration {
        let age = self.batches.front().map_or(Duration::ZERO, |(_, sent_at)| now.since(*sent_at));
        age.saturating_sub(self.rtt.rtt())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }
}

/// Computes the primary's CPU share from the measured lag.
#[derive(Clone, Hash, Debug)]
pub struct LagController {
    /// Lag above which the primary is throttled.
    threshold: Duration,
    lag: Duration,
    share_permille: u16,
    /// Moving average of the CPU share, multiplied by [`AVERAGE_WINDOW`]. It estimates the speed that the
    /// backup can sustain.
    scaled_average: u16,
    adjusted_at: HostTime,
}

impl LagController {
    /// Creates a controller that keeps the lag below `target`. Throttling starts at half the target,
    /// because measurements arrive late.
    #[must_use]
    pub fn new(target: Duration) -> Self {
        Self {
            threshold: (target / 2).max(Duration::from_nanos(1)),
            lag: Duration::ZERO,
            share_permille: 1000,
            scaled_average: 1000 * AVERAGE_WINDOW,
            adjusted_at: HostTime(0),
        }
    }

    /// Records a lag measurement, and adjusts the CPU share if an adjustment is due.
    pub fn handle_measurement(&mut self, now: HostTime, lag: Duration) {
        self.lag = lag;
        if now.since(self.adjusted_at) < ADJUST_INTERVAL {
            return;
        }
        self.adjusted_at = now;
        self.scaled_average = self.scaled_average - self.scaled_average / AVERAGE_WINDOW + self.share_permille();
        self.share_permille = if self.lag > self.threshold {
            // Cut in proportion to the excess, so that a small excess causes a small correction.
            let excess = self.scale(MAX_CUT_PERMILLE, self.lag - self.threshold);
            let cut = u64::from(self.share_permille) * excess.min(MAX_CUT_PERMILLE) / 1000;
            self.share_permille.saturating_sub((cut as u16).max(1)).max(MIN_SHARE_PERMILLE)
        } else {
            // Recover in proportion too, so that the CPU share is stable near the threshold.
            let increase = self.scale(RECOVER_PERMILLE, self.threshold - self.lag);
            // Cuts overshoot, because they affect the lag only after a delay. Jump back to the average;
            // recovering in small steps would leave both replicas idle.
            (self.share_permille + (increase as u16).max(1)).max(self.scaled_average / AVERAGE_WINDOW).min(1000)
        };
    }

    /// Multiplies `permille` by the ratio of `part` to the threshold.
    fn scale(&self, permille: u64, part: Duration) -> u64 {
        permille.saturating_mul(nanos(part)) / nanos(self.threshold)
    }

    /// Returns the last measured lag.
    #[must_use]
    pub fn lag(&self) -> Duration {
        self.lag
    }

    /// Returns the primary's CPU share in permille. To react to fast-growing lag, the share is also capped by
    /// a limit that falls as the lag approaches the target.
    #[must_use]
    pub fn share_permille(&self) -> u16 {
        let excess = self.lag.saturating_sub(self.threshold).min(self.threshold);
        let cut = self.scale(u64::from(1000 - MIN_SHARE_PERMILLE), excess);
        self.share_permille.min(1000 - cut as u16)
    }

    /// Restores full speed after the primary has lost its backup.
    pub fn reset(&mut self) {
        self.lag = Duration::ZERO;
        self.share_permille = 1000;
        self.scaled_average = 1000 * AVERAGE_WINDOW;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn primary_is_throttled_only_while_backup_lags() {
        let mut lag = LagController::new(Duration::from_millis(100));
        // The backup executes at 60 % of the primary's full speed.
        let mut now = 0u64;
        let mut primary = 0f64;
        let mut backup = 0f64;
        let mut max_lag: f64 = 0.0;
        for _ in 0..3000 {
            now += 10_000_000;
            primary += 10e6 * f64::from(lag.share_permille()) / 1000.0;
            backup = (backup + 6e6).min(primary);
            lag.handle_measurement(HostTime(now), Duration::from_nanos((primary - backup) as u64));
            max_lag = max_lag.max(primary - backup);
        }
        assert!(max_lag < 100e6, "the lag stays below its target: {max_lag}");
        assert!(primary / (now as f64) > 0.5, "the primary is not over-throttled: {}", primary / now as f64);
        for _ in 0..200 {
            now += 10_000_000;
            lag.handle_measurement(HostTime(now), Duration::ZERO);
        }
        assert_eq!(lag.share_permille(), 1000, "the primary returns to full speed");
    }

    #[test]
    fn throughput_stays_close_to_backup_speed() {
        // Speed of the backup at each millisecond, in permille of the primary's full speed.
        let backup_speeds: [fn(u64) -> u64; 3] =
            [|_| 600, |ms| if ms / 400 % 2 == 0 { 1000 } else { 550 }, |ms| if ms % 1000 < 80 { 0 } else { 1000 }];
        for speed in backup_speeds {
            let mut lag = LagController::new(Duration::from_millis(80));
            let mut log = UnexecutedRecords::default();
            let mut sent = 0;
            let mut executed = 0;
            let mut backup_capacity = 0;
            for ms in 0..20_000 {
                let now = HostTime(ms * 1_000_000);
                lag.handle_measurement(now, log.age(now));
                assert!(lag.lag() <= Duration::from_millis(100), "{:?} at {ms}", lag.lag());
                sent += u64::from(lag.share_permille());
                log.handle_sent(now, Lsn(sent));
                executed = sent.min(executed + speed(ms));
                backup_capacity += speed(ms);
                if ms % 10 == 3 {
                    log.handle_executed(Lsn(executed));
                }
            }
            assert!(executed * 100 >= backup_capacity * 95, "{executed} of {backup_capacity}");
        }
    }

    #[test]
    fn lag_near_target_throttles_immediately() {
        let mut lag = LagController::new(Duration::from_millis(100));
        let share_at = |lag: &mut LagController, ms: u64| {
            lag.handle_measurement(HostTime(1), Duration::from_millis(ms));
            lag.share_permille()
        };
        assert_eq!([0, 50, 75, 100, 1000].map(|ms| share_at(&mut lag, ms)), [1000, 1000, 525, 50, 50]);
    }

    #[test]
    fn age_is_that_of_oldest_unexecuted_record() {
        let at = |ms: u64| HostTime(ms * 1_000_000);
        let mut log = UnexecutedRecords::default();
        log.handle_sent(at(1), Lsn(1));
        log.handle_sent(at(5), Lsn(2));
        assert_eq!(log.age(at(10)), Duration::from_millis(9));
        log.handle_executed(Lsn(1));
        assert_eq!(log.age(at(10)), Duration::from_millis(5));
        log.handle_executed(Lsn(2));
        assert_eq!(log.age(at(10)), Duration::ZERO);
    }

    #[test]
    fn link_latency_is_not_lag() {
        let mut log = UnexecutedRecords::default();
        let mut max_lag = Duration::ZERO;
        // The RTT grows by 60 ms. Two seconds later it drops to 2 ms, and the backup takes 70 ms to execute.
        let delays = |ms: u64| match ms {
            ..1000 => (1, 0),
            1000..3000 => (61, 0),
            _ => (2, 70),
        };
        for ms in 0..6000u64 {
            let now = HostTime(ms * 1_000_000);
            log.handle_sent(now, Lsn(ms));
            let (rtt_ms, execute_ms) = delays(ms);
            log.handle_received(now, Lsn(ms.saturating_sub(rtt_ms)));
            log.handle_executed(Lsn(ms.saturating_sub(rtt_ms + execute_ms)));
            if (2100..3000).contains(&ms) {
                max_lag = max_lag.max(log.age(now));
            }
        }
        assert!(max_lag <= Duration::from_millis(2), "the backup has executed every received record: {max_lag:?}");
        assert_eq!(log.age(HostTime(5_999_000_000)), Duration::from_millis(69), "slow execution counts as lag");
    }

    #[test]
    fn repeated_ack_does_not_inflate_rtt() {
        let at = |ms: u64| HostTime(ms * 1_000_000);
        let mut log = UnexecutedRecords::default();
        log.handle_sent(at(1), Lsn(1));
        // The backup receives the record after 2 ms, then acknowledges every 5 ms for three seconds without
        // executing it.
        for ms in (3..3000).step_by(5) {
            log.handle_received(at(ms), Lsn(1));
            log.handle_executed(Lsn(0));
        }
        assert_eq!(log.age(at(3000)), Duration::from_millis(2997));
    }

    #[test]
    fn batch_list_is_bounded() {
        let mut log = UnexecutedRecords::default();
        for n in 1..20_000 {
            log.handle_sent(HostTime(n * nanos(BATCH_GRANULARITY)), Lsn(n));
        }
        assert_eq!(log.batches.len(), MAX_BATCHES);
        log.handle_executed(Lsn(19_999));
        assert_eq!(log.age(HostTime(u64::MAX)), Duration::ZERO);
    }
}

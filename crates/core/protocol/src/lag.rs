//! Measures how far the backup's execution lags, and throttles the primary accordingly (Scales et al. 2010, 2.3). The
//! primary is slowed gradually while its backup lags, and recovers afterwards.
//!
//! The lag is the difference in virtual time between the two machines, capped at the age of the oldest unexecuted
//! record minus the link's round-trip time (RTT). The cap is needed because a ten-second idle wait advances virtual
//! time by ten seconds in a single record. The RTT is subtracted because a backup that is 60 ms away and executes
//! immediately does not lag.

use crate::types::HostTime;
use alloc::collections::VecDeque;
use pollux_types::Lsn;

/// Interval between adjustments of the CPU share.
const ADJUST_INTERVAL_NS: u64 = 10_000_000;
/// Minimum CPU share of the primary, in permille.
pub const MIN_SHARE_PERMILLE: u16 = 50;
/// Increase of the CPU share per adjustment when there is no lag, in permille of full speed.
const RECOVER_PERMILLE: u64 = 20;
/// Maximum decrease per adjustment, in permille of the current CPU share.
const MAX_CUT_PERMILLE: u64 = 200;
/// Approximate number of adjustments in the moving average of the CPU share.
const AVERAGE_WINDOW: u16 = 32;
/// Records sent within this interval form one batch.
const BATCH_GRANULARITY_NS: u64 = 1_000_000;
/// Maximum number of tracked batches. Further records are merged into the last batch, which overestimates
/// their age.
const MAX_BATCHES: usize = 4096;

/// The RTT is the minimum over the current and the previous window of this length.
const RTT_WINDOW_NS: u64 = 500_000_000;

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
    min_ns: Option<u64>,
    previous_min_ns: Option<u64>,
}

impl RttEstimator {
    fn handle_sample(&mut self, now: HostTime, ns: u64) {
        if now.since(self.window_start) >= RTT_WINDOW_NS {
            self.previous_min_ns = self.min_ns;
            self.min_ns = None;
            self.window_start = now;
        }
        self.min_ns = Some(self.min_ns.map_or(ns, |min| min.min(ns)));
    }

    fn rtt_ns(&self) -> u64 {
        self.min_ns.into_iter().chain(self.previous_min_ns).min().unwrap_or(0)
    }
}

impl UnexecutedRecords {
    pub(crate) fn handle_sent(&mut self, now: HostTime, newest: Lsn) {
        let full = self.batches.len() >= MAX_BATCHES;
        match self.batches.back_mut() {
            Some((last, sent_at)) if full || now.since(*sent_at) < BATCH_GRANULARITY_NS => *last = newest,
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

    /// Returns the host nanoseconds since the oldest unexecuted record was sent, minus the RTT. Returns 0 if
    /// all records are executed.
    pub(crate) fn age_ns(&self, now: HostTime) -> u64 {
        let age = self.batches.front().map_or(0, |(_, sent_at)| now.since(*sent_at));
        age.saturating_sub(self.rtt.rtt_ns())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }
}

/// Computes the primary's CPU share from the measured lag.
#[derive(Clone, Hash, Debug)]
pub struct LagController {
    /// Lag above which the primary is throttled.
    threshold_ns: u64,
    lag_ns: u64,
    share_permille: u16,
    /// Moving average of the CPU share, multiplied by [`AVERAGE_WINDOW`]. It estimates the speed that the
    /// backup can sustain.
    scaled_average: u16,
    adjusted_at: HostTime,
}

impl LagController {
    /// Creates a controller that keeps the lag below `target_ns`. Throttling starts at half the target,
    /// because measurements arrive late.
    #[must_use]
    pub fn new(target_ns: u64) -> Self {
        Self {
            threshold_ns: (target_ns / 2).max(1),
            lag_ns: 0,
            share_permille: 1000,
            scaled_average: 1000 * AVERAGE_WINDOW,
            adjusted_at: HostTime(0),
        }
    }

    /// Records a lag measurement, and adjusts the CPU share if an adjustment is due.
    pub fn handle_measurement(&mut self, now: HostTime, lag_ns: u64) {
        self.lag_ns = lag_ns;
        if now.since(self.adjusted_at) < ADJUST_INTERVAL_NS {
            return;
        }
        self.adjusted_at = now;
        self.scaled_average = self.scaled_average - self.scaled_average / AVERAGE_WINDOW + self.share_permille();
        self.share_permille = if self.lag_ns > self.threshold_ns {
            // Cut in proportion to the excess, so that a small excess causes a small correction.
            let excess = (self.lag_ns - self.threshold_ns).saturating_mul(MAX_CUT_PERMILLE) / self.threshold_ns;
            let cut = u64::from(self.share_permille) * excess.min(MAX_CUT_PERMILLE) / 1000;
            self.share_permille.saturating_sub((cut as u16).max(1)).max(MIN_SHARE_PERMILLE)
        } else {
            // Recover in proportion too, so that the CPU share is stable near the threshold.
            let increase = RECOVER_PERMILLE.saturating_mul(self.threshold_ns - self.lag_ns) / self.threshold_ns;
            // Cuts overshoot, because they affect the lag only after a delay. Jump back to the average;
            // recovering in small steps would leave both replicas idle.
            (self.share_permille + (increase as u16).max(1)).max(self.scaled_average / AVERAGE_WINDOW).min(1000)
        };
    }

    /// Returns the last measured lag.
    #[must_use]
    pub fn lag_ns(&self) -> u64 {
        self.lag_ns
    }

    /// Returns the primary's CPU share in permille. To react to fast-growing lag, the share is also capped by
    /// a limit that falls as the lag approaches the target.
    #[must_use]
    pub fn share_permille(&self) -> u16 {
        let excess = self.lag_ns.saturating_sub(self.threshold_ns).min(self.threshold_ns);
        let cut = u64::from(1000 - MIN_SHARE_PERMILLE).saturating_mul(excess) / self.threshold_ns;
        self.share_permille.min(1000 - cut as u16)
    }

    /// Restores full speed after the primary has lost its backup.
    pub fn reset(&mut self) {
        self.lag_ns = 0;
        self.share_permille = 1000;
        self.scaled_average = 1000 * AVERAGE_WINDOW;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn primary_is_throttled_only_while_backup_lags() {
        let mut lag = LagController::new(100_000_000);
        // The backup executes at 60 % of the primary's full speed.
        let mut now = 0u64;
        let mut primary = 0f64;
        let mut backup = 0f64;
        let mut max_lag: f64 = 0.0;
        for _ in 0..3000 {
            now += 10_000_000;
            primary += 10e6 * f64::from(lag.share_permille()) / 1000.0;
            backup = (backup + 6e6).min(primary);
            lag.handle_measurement(HostTime(now), (primary - backup) as u64);
            max_lag = max_lag.max(primary - backup);
        }
        assert!(max_lag < 100e6, "the lag stays below its target: {max_lag}");
        assert!(primary / (now as f64) > 0.5, "the primary is not over-throttled: {}", primary / now as f64);
        for _ in 0..200 {
            now += 10_000_000;
            lag.handle_measurement(HostTime(now), 0);
        }
        assert_eq!(lag.share_permille(), 1000, "the primary returns to full speed");
    }

    #[test]
    fn throughput_stays_close_to_backup_speed() {
        // Speed of the backup at each millisecond, in permille of the primary's full speed.
        let backup_speeds: [fn(u64) -> u64; 3] =
            [|_| 600, |ms| if ms / 400 % 2 == 0 { 1000 } else { 550 }, |ms| if ms % 1000 < 80 { 0 } else { 1000 }];
        for speed in backup_speeds {
            let mut lag = LagController::new(80_000_000);
            let mut log = UnexecutedRecords::default();
            let mut sent = 0;
            let mut executed = 0;
            let mut backup_capacity = 0;
            for ms in 0..20_000 {
                let now = HostTime(ms * 1_000_000);
                lag.handle_measurement(now, log.age_ns(now));
                assert!(lag.lag_ns() <= 100_000_000, "{} at {ms}", lag.lag_ns());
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
        let mut lag = LagController::new(100_000_000);
        let share_at = |lag: &mut LagController, ms: u64| {
            lag.handle_measurement(HostTime(1), ms * 1_000_000);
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
        assert_eq!(log.age_ns(at(10)), 9_000_000);
        log.handle_executed(Lsn(1));
        assert_eq!(log.age_ns(at(10)), 5_000_000);
        log.handle_executed(Lsn(2));
        assert_eq!(log.age_ns(at(10)), 0);
    }

    #[test]
    fn link_latency_is_not_lag() {
        let mut log = UnexecutedRecords::default();
        let mut max_lag = 0;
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
                max_lag = max_lag.max(log.age_ns(now));
            }
        }
        assert!(max_lag <= 2_000_000, "the backup has executed every received record: {max_lag}");
        assert_eq!(log.age_ns(HostTime(5_999_000_000)), 69_000_000, "slow execution counts as lag");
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
        assert_eq!(log.age_ns(at(3000)), 2_997_000_000);
    }

    #[test]
    fn batch_list_is_bounded() {
        let mut log = UnexecutedRecords::default();
        for n in 1..20_000 {
            log.handle_sent(HostTime(n * BATCH_GRANULARITY_NS), Lsn(n));
        }
        assert_eq!(log.batches.len(), MAX_BATCHES);
        log.handle_executed(Lsn(19_999));
        assert_eq!(log.age_ns(HostTime(u64::MAX)), 0);
    }
}

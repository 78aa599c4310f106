//! Limits and measures the bandwidth of a copy to a new backup. Disks and machine share one limit.

use std::time::{Duration, Instant};

/// Unused bandwidth accumulates for at most this long.
const BURST: Duration = Duration::from_millis(20);
/// How often the transfer rate is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The weight of the latest sample in the exponential moving average of the rate.
const SMOOTHING_FACTOR: f64 = 0.1;

/// A bandwidth limiter with an optional limit in bytes per second.
#[derive(Debug)]
pub(crate) struct Throttle {
    max_bytes_per_s: Option<u64>,
    /// The earliest time at which more bytes may be sent.
    ready_at: Instant,
    /// The start of the current sample, and the bytes sent since then.
    current_sample: (Instant, u64),
    speed: Option<f64>,
}

impl Throttle {
    pub(crate) fn new(now: Instant, max_bytes_per_s: Option<u64>) -> Self {
        Self { max_bytes_per_s, ready_at: now, current_sample: (now, 0), speed: None }
    }

    /// Returns how long to wait before sending more, or `None` if sending is allowed now.
    pub(crate) fn delay(&self, now: Instant) -> Option<Duration> {
        self.ready_at.checked_duration_since(now).filter(|wait| !wait.is_zero())
    }

    /// Returns the smoothed rate in bytes per second, or `None` if the sampling interval has not elapsed.
    pub(crate) fn sample_rate(&mut self, now: Instant) -> Option<u64> {
        let (since, bytes) = self.current_sample;
        let elapsed = now.saturating_duration_since(since);
        if elapsed < SAMPLE_INTERVAL {
            return None;
        }
        let latest = bytes as f64 / elapsed.as_secs_f64();
        let speed = self.speed.map_or(latest, |speed| speed + SMOOTHING_FACTOR * (latest - speed));
        self.speed = Some(speed);
        self.current_sample = (now, 0);
        Some(speed as u64)
    }

    pub(crate) fn record(&mut self, now: Instant, bytes: usize) {
        self.current_sample.1 += bytes as u64;
        if let Some(bytes_per_s) = self.max_bytes_per_s {
            let duration = Duration::from_secs_f64(bytes as f64 / bytes_per_s.max(1) as f64);
            self.ready_at = self.ready_at.max(now.checked_sub(BURST).unwrap_or(now)) + duration;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enforces_limit_without_accumulating_credit() {
        let started = Instant::now();
        let mut now = started;
        let mut throttle = Throttle::new(started, Some(1_000_000));
        let mut sent = 0;
        while now < started + Duration::from_secs(10) {
            match throttle.delay(now) {
                Some(wait) => now += wait,
                None => {
                    throttle.record(now, 65_536);
                    sent += 65_536;
                }
            }
        }
        assert!((9_900_000..=10_100_000).contains(&sent), "{sent}");
        now += Duration::from_secs(100);
        throttle.record(now, 1_000_000);
        assert!(throttle.delay(now).is_some_and(|wait| wait > Duration::from_millis(900)));
        let mut unlimited = Throttle::new(now, None);
        unlimited.record(now, 1 << 40);
        assert_eq!(unlimited.delay(now), None);
    }

    #[test]
    fn rate_follows_recent_samples() {
        let started = Instant::now();
        let mut throttle = Throttle::new(started, None);
        let mut speed = None;
        for tick in 1..=200 {
            let now = started + SAMPLE_INTERVAL * tick;
            throttle.record(now, if tick <= 100 { 100_000 } else { 1_000_000 });
            speed = throttle.sample_rate(now);
            assert_eq!(throttle.sample_rate(now), None, "the sampling interval has not elapsed");
            assert!(tick > 100 || speed == Some(1_000_000), "{speed:?}");
        }
        assert!(speed.is_some_and(|speed| (9_900_000..=10_000_000).contains(&speed)), "{speed:?}");
    }
}

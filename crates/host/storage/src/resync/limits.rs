//! The limits that make every resync terminate. It is aborted if the peer does not respond. A guest that changes blocks as
//! fast as they are sent is slowed down, as by QEMU's *auto-converge*.

use pollux_protocol::pairing::HANDSHAKE_TIMEOUT;
use std::time::{Duration, Instant};

const RESPONSE_TIMEOUT: Duration = HANDSHAKE_TIMEOUT;
/// How often the rate of the copy is compared with that of the guest's writes.
const RATE_INTERVAL: Duration = Duration::from_secs(1);
/// The lowest limit of a guest's writes, in bytes per second.
const MIN_WRITE_RATE: u64 = 64 << 10;
/// After so many intervals in a row in which the remaining bytes have not shrunk, the limit is assumed to have no effect.
const MAX_STALLED_INTERVALS: u32 = 60;
/// A shorter delay of a write is added to the next one. A longer one, as after a large discard, is cut.
const MIN_WRITE_DELAY: Duration = Duration::from_millis(1);
const MAX_WRITE_DELAY: Duration = Duration::from_secs(1);

/// Measures how long a response has been pending.
#[derive(Debug, Default)]
pub(super) struct ResponseTimer {
    since: Option<Instant>,
}

impl ResponseTimer {
    /// Returns true if a response has been pending for [`RESPONSE_TIMEOUT`]. Call this periodically.
    pub(super) fn is_overdue(&mut self, now: Instant, is_pending: bool) -> bool {
        self.since = is_pending.then(|| self.since.unwrap_or(now));
        self.since.is_some_and(|since| now.saturating_duration_since(since) >= RESPONSE_TIMEOUT)
    }

    /// Restarts the timer after a response.
    pub(super) fn reset(&mut self) {
        self.since = None;
    }
}

/// The state of a copy at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct CopySample {
    pub(super) at: Instant,
    pub(super) copied_bytes: u64,
    pub(super) remaining_bytes: u64,
}

/// Chooses a limit for the guest's writes under which the remaining bytes shrink.
#[derive(Debug, Default)]
pub(super) struct ConvergenceMonitor {
    previous: Option<CopySample>,
    /// How many bytes per second the guest may add to the remaining ones.
    write_rate: Option<u64>,
    stalled_intervals: u32,
}

impl ConvergenceMonitor {
    /// Limits the writes to half the rate of the copy, from the first interval in which they have reached three quarters of
    /// it. Call this while too many bytes remain to start the final snapshot.
    pub(super) fn add_sample(&mut self, sample: CopySample) {
        let previous = *self.previous.get_or_insert(sample);
        let elapsed = sample.at.saturating_duration_since(previous.at);
        if elapsed < RATE_INTERVAL {
            return;
        }
        self.previous = Some(sample);
        let copied_bytes = sample.copied_bytes - previous.copied_bytes;
        let is_shrinking = sample.remaining_bytes + copied_bytes / 4 < previous.remaining_bytes;
        if !is_shrinking || self.write_rate.is_some() {
            let half_rate = copied_bytes as f64 / elapsed.as_secs_f64() / 2.0;
            self.write_rate = Some(MIN_WRITE_RATE.max(half_rate as u64));
        }
        self.stalled_intervals = if is_shrinking { 0 } else { self.stalled_intervals + 1 };
    }

    pub(super) fn write_rate(&self) -> Option<u64> {
        self.write_rate
    }

    pub(super) fn has_stalled(&self) -> bool {
        self.stalled_intervals >= MAX_STALLED_INTERVALS
    }
}

/// Delays the writes to one disk.
#[derive(Debug, Default)]
pub(super) struct WriteThrottle {
    /// In bytes per second.
    pub(super) rate: Option<u64>,
    /// When the writes so far would have ended at that rate.
    due_at: Option<Instant>,
}

impl WriteThrottle {
    /// Returns the delay after a write that has added `bytes` to the remaining ones.
    pub(super) fn delay(&mut self, now: Instant, bytes: u64) -> Duration {
        let Some(rate) = self.rate else { return Duration::ZERO };
        if bytes == 0 {
            return Duration::ZERO;
        }
        let start = self.due_at.map_or(now, |due_at| due_at.max(now));
        let delay = (start - now + Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64)).min(MAX_WRITE_DELAY);
        self.due_at = Some(now + delay);
        if delay < MIN_WRITE_DELAY { Duration::ZERO } else { delay }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_restarts_for_each_response() {
        let started = Instant::now();
        let mut timer = ResponseTimer::default();
        let almost_timeout = RESPONSE_TIMEOUT - Duration::from_millis(1);
        assert!(!timer.is_overdue(started, true) && !timer.is_overdue(started + almost_timeout, true));
        timer.reset();
        assert!(
            !timer.is_overdue(started + almost_timeout, true) && !timer.is_overdue(started + 2 * almost_timeout, true)
        );
        assert!(timer.is_overdue(started + 3 * almost_timeout, true));
        assert!(!timer.is_overdue(started + 4 * almost_timeout, false), "no response is pending");
        assert!(!timer.is_overdue(started + 5 * almost_timeout, true));
    }

    const MIB: u64 = 1 << 20;

    /// Copies 1000 MiB at 100 MiB/s, while the guest would write `write_rate`. Returns the seconds until the end, or `None`
    /// if the copy stalls, and the last limit.
    fn simulate(write_rate: u64, obeys_limit: bool) -> (Option<u32>, Option<u64>) {
        let mut monitor = ConvergenceMonitor::default();
        let mut sample = CopySample { at: Instant::now(), copied_bytes: 0, remaining_bytes: 1000 * MIB };
        let mut seconds = 0;
        while sample.remaining_bytes > 0 && !monitor.has_stalled() {
            monitor.add_sample(sample);
            let written =
                if obeys_limit { monitor.write_rate().unwrap_or(u64::MAX).min(write_rate) } else { write_rate };
            sample.remaining_bytes = (sample.remaining_bytes + written).saturating_sub(100 * MIB);
            sample.copied_bytes += 100 * MIB;
            sample.at += RATE_INTERVAL;
            seconds += 1;
        }
        ((!monitor.has_stalled()).then_some(seconds), monitor.write_rate())
    }

    #[test]
    fn only_a_guest_that_outruns_the_copy_is_slowed() {
        assert_eq!(simulate(60 * MIB, true), (Some(25), None));
        assert_eq!(simulate(500 * MIB, true), (Some(29), Some(50 * MIB)));
        assert_eq!(simulate(500 * MIB, false).0, None);
        assert!(simulate(10_000 * MIB, true).0 > Some(MAX_STALLED_INTERVALS), "a burst does not end the copy");
    }

    #[test]
    fn delays_add_up_to_the_rate_and_each_is_bounded() {
        let mut now = Instant::now();
        let start = now;
        let mut throttle = WriteThrottle::default();
        assert_eq!(throttle.delay(now, MIB), Duration::ZERO);
        throttle.rate = Some(16 * MIB);
        for _ in 0..4096 {
            now += throttle.delay(now, 4096);
        }
        assert!((998..=1000).contains(&(now - start).as_millis()));
        assert_eq!(throttle.delay(now, 1 << 40), MAX_WRITE_DELAY);
        assert_eq!(throttle.delay(now, 0), Duration::ZERO, "the copy has to send these blocks anyway");
        assert_eq!(throttle.delay(now + MAX_WRITE_DELAY, 4096), Duration::ZERO, "no later write pays for that one");
    }
}

//! Stall detection. A replica can send heartbeats and acknowledgements and still make no progress, for
//! example when its disk hangs.

use crate::types::HostTime;
use core::time::Duration;

/// Watches a value that must keep changing while there is work.
#[derive(Clone, Hash, Debug)]
pub(crate) struct StallDetector<T> {
    timeout: Duration,
    /// Maximum time counted between two checks, so that a pause of this process does not count as a stall.
    max_check_interval: Duration,
    checked_at: HostTime,
    last_position: Option<T>,
    stalled: Duration,
}

impl<T: PartialEq> StallDetector<T> {
    pub(crate) fn new(timeout: Duration, max_check_interval: Duration, now: HostTime) -> Self {
        Self { timeout, max_check_interval, checked_at: now, last_position: None, stalled: Duration::ZERO }
    }

    /// Records the current `position`, which is `None` if there is no work. Returns true if it has been
    /// unchanged for the timeout.
    pub(crate) fn check(&mut self, now: HostTime, position: Option<T>) -> bool {
        let elapsed = now.since(self.checked_at).min(self.max_check_interval);
        self.checked_at = now;
        self.stalled = match &position {
            Some(_) if self.last_position == position => self.stalled.saturating_add(elapsed),
            _ => Duration::ZERO,
        };
        self.last_position = position;
        self.stalled >= self.timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_observed_time_without_progress_counts() {
        let mut detector = StallDetector::new(Duration::from_nanos(100), Duration::from_nanos(50), HostTime(0));
        assert!(!detector.check(HostTime(40), Some(1)), "first observation");
        assert!(!detector.check(HostTime(80), Some(1)));
        assert!(!detector.check(HostTime(130), Some(2)), "progress");
        assert!(!detector.check(HostTime(180), None) && !detector.check(HostTime(200), Some(2)), "no work");
        assert!(!detector.check(HostTime(900), Some(2)), "a pause of this process is capped");
        assert!(!detector.check(HostTime(949), Some(2)));
        assert!(detector.check(HostTime(950), Some(2)));
    }
}

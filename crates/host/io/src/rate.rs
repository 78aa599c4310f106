//! Rate limiting for log messages and other work that a guest can trigger at will.

use crate::clock;
use pollux_replication::HostTime;
use std::time::Duration;

const MAX_LINES_PER_WINDOW: u32 = 10;
const WINDOW: Duration = Duration::from_secs(10);

/// Limits one source of log messages to [`MAX_LINES_PER_WINDOW`] lines per [`WINDOW`].
#[derive(Debug, Default)]
pub struct RateLimiter {
    window_start: HostTime,
    logged: u32,
    suppressed: u64,
}

impl RateLimiter {
    /// Returns `None` if the message must be suppressed, and otherwise the number of messages suppressed
    /// since the last one logged.
    pub fn try_acquire(&mut self) -> Option<u64> {
        self.try_acquire_at(clock::now())
    }

    fn try_acquire_at(&mut self, now: HostTime) -> Option<u64> {
        if now.since(self.window_start) >= WINDOW {
            self.window_start = now;
            self.logged = 0;
        }
        if self.logged >= MAX_LINES_PER_WINDOW {
            self.suppressed += 1;
            return None;
        }
        self.logged += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

/// Allows a burst of operations, and then one in each period.
#[derive(Clone, Debug)]
pub struct TokenBucket {
    burst: u32,
    period: Duration,
    /// When the bucket will be full again.
    full_at: HostTime,
}

impl TokenBucket {
    /// Returns a full bucket.
    #[must_use]
    pub const fn new(burst: u32, period: Duration) -> Self {
        Self { burst, period, full_at: HostTime(0) }
    }

    /// Takes a token, if there is one.
    pub fn try_take(&mut self) -> bool {
        self.try_take_at(clock::now())
    }

    fn try_take_at(&mut self, now: HostTime) -> bool {
        let full_at = self.full_at.max(now).after(self.period);
        let has_token = full_at.since(now) <= self.period * self.burst;
        if has_token {
            self.full_at = full_at;
        }
        has_token
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_types::nanos;

    #[test]
    fn bucket_allows_its_burst_and_then_one_in_each_period() {
        let mut bucket = TokenBucket::new(3, WINDOW);
        let mut taken_at =
            |periods: u64| (0..10).take_while(|_| bucket.try_take_at(HostTime(periods * nanos(WINDOW)))).count();
        assert_eq!([taken_at(0), taken_at(1), taken_at(100)], [3, 1, 3]);
    }

    #[test]
    fn flood_is_limited_and_counted() {
        let mut rate = RateLimiter::default();
        let start = HostTime(nanos(WINDOW));
        let logged = (0..1000).filter_map(|_| rate.try_acquire_at(start)).count();
        assert_eq!(logged, MAX_LINES_PER_WINDOW as usize);
        assert_eq!(rate.try_acquire_at(HostTime(2 * nanos(WINDOW))), Some(1000 - u64::from(MAX_LINES_PER_WINDOW)));
        assert_eq!(rate.try_acquire_at(HostTime(2 * nanos(WINDOW) + 1)), Some(0));
    }
}

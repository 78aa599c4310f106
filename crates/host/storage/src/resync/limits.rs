//! The limits that make every resync terminate: it is aborted if the peer does not respond, or if the guest
//! dirties blocks as fast as they are sent.

use pollux_protocol::pairing::HANDSHAKE_TIMEOUT;
use std::time::{Duration, Instant};

const RESPONSE_TIMEOUT: Duration = HANDSHAKE_TIMEOUT;
/// Number of rounds without progress after which the guest's write rate is assumed not to drop.
pub(super) const MAX_STALLED_ROUNDS: u32 = 8;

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

/// Detects whether successive rounds reduce the amount of dirty data.
#[derive(Debug)]
pub(super) struct ConvergenceMonitor {
    /// The last round that reduced the remaining bytes by at least a quarter, and the bytes that remained.
    last_improvement: (u32, u64),
}

impl ConvergenceMonitor {
    /// Starts monitoring at `round`.
    pub(super) fn starting_at(round: u32) -> Self {
        Self { last_improvement: (round, u64::MAX) }
    }

    /// Returns false after [`MAX_STALLED_ROUNDS`] rounds without progress. Call this while `remaining_bytes` is too
    /// large to start the final snapshot.
    pub(super) fn is_converging(&mut self, rounds: u32, remaining_bytes: u64) -> bool {
        if remaining_bytes <= self.last_improvement.1 / 4 * 3 {
            self.last_improvement = (rounds, remaining_bytes);
        }
        rounds < self.last_improvement.0.saturating_add(MAX_STALLED_ROUNDS)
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

    #[test]
    fn resync_without_progress_is_aborted() {
        let abort_round = |remaining: fn(u32) -> u64| {
            let mut monitor = ConvergenceMonitor::starting_at(0);
            (0..1000).find(|round| !monitor.is_converging(*round, remaining(*round)))
        };
        assert_eq!(abort_round(|_| 1 << 30), Some(MAX_STALLED_ROUNDS), "a constant backlog must abort the resync");
        assert_eq!(abort_round(|round| (1 << 30) + u64::from(round % 3)), Some(MAX_STALLED_ROUNDS));
        let shrinking = |round: u32| (1 << 40) >> (round / 4).min(20);
        assert_eq!(
            abort_round(shrinking),
            Some(80 + MAX_STALLED_ROUNDS),
            "the resync must continue while the backlog shrinks"
        );
    }
}

//! Retry logic for a *claim*: a replica's attempt to become primary for the next generation (failover number). The
//! request is repeated until the arbiter, the shared store's election interface, decides.
//!
//! ```text
//!  created ──► sent ── won ──► this replica is the primary
//!              │ ▲  ── lost ─► another replica is the primary
//!              ▼ │
//!           unreachable or no response: retry, with backoff from 100 ms to 1 s
//! ```
//!
//! The primary and the backup claim in the same way and differ only in how they use the result. Retries are safe,
//! because the winner wins again.

use crate::types::{ClaimResult, HostTime, ProtocolConfig};
use core::time::Duration;
use pollux_types::Generation;

/// A delay of zero could not double.
const MIN_RETRY: Duration = Duration::from_nanos(1);

/// The arbiter's decision on the requested generation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ClaimOutcome {
    /// This replica holds the generation.
    Won,
    /// Another replica holds the generation.
    Lost,
}

/// A claim that the arbiter has not decided yet.
#[derive(Clone, Hash, Debug)]
pub(crate) struct PendingClaim {
    requested: Generation,
    retry: Duration,
    max_retry: Duration,
    next_attempt_at: HostTime,
    is_sent: bool,
}

impl PendingClaim {
    /// Starts a claim on generation `requested`.
    ///
    /// If `has_network` is false, the first attempt is delayed, so that a replica that clients can reach
    /// claims first.
    pub(crate) fn new(config: &ProtocolConfig, now: HostTime, requested: Generation, has_network: bool) -> Self {
        let max_retry = config.max_claim_retry.max(MIN_RETRY);
        let retry = config.claim_retry.clamp(MIN_RETRY, max_retry);
        let next_attempt_at = if has_network { now } else { now.after(config.isolated_claim_delay) };
        Self { requested, retry, max_retry, next_attempt_at, is_sent: false }
    }

    /// Cancels the delay because this host could serve clients again.
    pub(crate) fn end_delay(&mut self, now: HostTime) {
        self.next_attempt_at = now;
    }

    /// Returns the generation to claim if an attempt is due. Without a response, the next attempt follows
    /// after the maximum retry interval.
    pub(crate) fn poll_request(&mut self, now: HostTime) -> Option<Generation> {
        let due = now >= self.next_attempt_at;
        if due {
            self.next_attempt_at = now.after(self.max_retry);
        }
        due.then_some(self.requested)
    }

    /// Handles a response from the arbiter. Returns `None` if it does not decide this claim.
    pub(crate) fn handle_result(
        &mut self,
        now: HostTime,
        generation: Generation,
        result: ClaimResult,
    ) -> Option<ClaimOutcome> {
        match result {
            _ if generation != self.requested => None,
            ClaimResult::Won => Some(ClaimOutcome::Won),
            ClaimResult::Lost | ClaimResult::LostToPrimary | ClaimResult::LostToSuccessor => Some(ClaimOutcome::Lost),
            // Neither replica may proceed while the arbiter is unreachable. Retry with backoff.
            ClaimResult::Unreachable => {
                self.next_attempt_at = now.after(self.retry);
                self.retry = self.retry.saturating_mul(2).min(self.max_retry);
                None
            }
        }
    }

    /// Moves on to the following generation. A claim that was already sent is due again at once.
    pub(crate) fn advance(&mut self, now: HostTime) {
        self.requested = self.requested.next();
        if self.is_sent {
            self.next_attempt_at = now;
        }
    }

    /// Records that the claim was sent. From now on this replica may have won, regardless of other messages.
    pub(crate) fn handle_sent(&mut self) {
        self.is_sent = true;
    }

    /// Returns whether the claim was sent.
    pub(crate) fn is_sent(&self) -> bool {
        self.is_sent
    }

    /// Returns when the next attempt is due.
    pub(crate) fn next_attempt_at(&self) -> HostTime {
        self.next_attempt_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUESTED_GENERATION: Generation = Generation(2);

    fn new_claim(has_network: bool) -> PendingClaim {
        let config = ProtocolConfig {
            claim_retry: Duration::from_nanos(10),
            max_claim_retry: Duration::from_nanos(40),
            isolated_claim_delay: Duration::from_nanos(100),
            ..ProtocolConfig::default()
        };
        PendingClaim::new(&config, HostTime(0), REQUESTED_GENERATION, has_network)
    }

    fn attempt_times(claim: &mut PendingClaim, times: impl IntoIterator<Item = u64>) -> Vec<u64> {
        times.into_iter().filter(|now_ns| claim.poll_request(HostTime(*now_ns)) == Some(REQUESTED_GENERATION)).collect()
    }

    use alloc::vec::Vec;

    #[test]
    fn unanswered_claim_is_resent_at_max_interval() {
        assert_eq!(attempt_times(&mut new_claim(true), 0..100), [0, 40, 80]);
    }

    #[test]
    fn unreachable_arbiter_is_retried_with_backoff() {
        let mut claim = new_claim(true);
        let mut attempts = Vec::new();
        for now_ns in 0..130 {
            if claim.poll_request(HostTime(now_ns)).is_some() {
                attempts.push(now_ns);
                assert_eq!(claim.handle_result(HostTime(now_ns), REQUESTED_GENERATION, ClaimResult::Unreachable), None);
            }
        }
        assert_eq!(attempts, [0, 10, 30, 70, 110]);
    }

    #[test]
    fn result_for_other_generation_is_ignored() {
        let mut claim = new_claim(true);
        for other in [Generation(1), Generation(3)] {
            assert_eq!(claim.handle_result(HostTime(1), other, ClaimResult::Won), None);
        }
        assert_eq!(claim.handle_result(HostTime(1), REQUESTED_GENERATION, ClaimResult::Lost), Some(ClaimOutcome::Lost));
        assert_eq!(claim.handle_result(HostTime(1), REQUESTED_GENERATION, ClaimResult::Won), Some(ClaimOutcome::Won));
    }

    #[test]
    fn claim_is_delayed_without_service_network() {
        assert_eq!(attempt_times(&mut new_claim(false), 0..120), [100]);
        let mut claim = new_claim(false);
        assert_eq!(attempt_times(&mut claim, 0..50), []);
        claim.end_delay(HostTime(50));
        assert_eq!(attempt_times(&mut claim, 50..60), [50]);
    }
}

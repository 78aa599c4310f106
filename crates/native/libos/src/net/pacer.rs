//! Limits the rate at which a TCP socket sends. UDP is not paced, as on Linux without the `fq` queueing discipline.
//!
//! Invariant: a sender is ahead of its rate by at most [`SLACK_NS`] and one quantum.
//!
//! Source: socket(7), `SO_MAX_PACING_RATE`.

use crate::net::ip::{MILLISECOND, SECOND};
use core::num::NonZeroU64;
use serde::{Deserialize, Serialize};

/// A sender continues this much before its time, so that a late timer does not lower the rate.
const SLACK_NS: u64 = 5 * MILLISECOND;
/// A quantum takes longer than the slack, so a sender pauses after it.
const QUANTA_PER_SECOND: u64 = 100;
const MIN_QUANTUM_BYTES: u64 = 1460;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Pacer {
    /// When the bytes sent so far would have left at the rate, in nanoseconds of virtual time.
    busy_until: u64,
}

impl Pacer {
    /// Returns the most bytes to send at once, at `rate` bytes a second.
    pub(super) fn quantum_bytes(rate: NonZeroU64) -> u64 {
        (rate.get() / QUANTA_PER_SECOND).max(MIN_QUANTUM_BYTES)
    }

    pub(super) fn record_sent(&mut self, bytes: u64, rate: NonZeroU64, now: u64) {
        self.busy_until = self.busy_until.max(now).saturating_add(bytes.saturating_mul(SECOND) / rate);
    }

    /// Returns when the sender may continue, or `None` if it may now.
    pub(super) fn paused_until(self, now: u64) -> Option<u64> {
        Some(self.busy_until.saturating_sub(SLACK_NS)).filter(|&time| time > now)
    }
}

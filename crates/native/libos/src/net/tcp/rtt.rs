//! The round-trip time and the retransmission timeout.
//!
//! Source: RFC 6298. As in Linux, the minimum of 200 ms applies to the variance term.

use crate::net::ip::{MILLISECOND, SECOND};
use serde::{Deserialize, Serialize};

const INITIAL_TIMEOUT: u64 = SECOND;
pub(super) const MIN_TIMEOUT: u64 = 200 * MILLISECOND;
const MAX_TIMEOUT: u64 = 120 * SECOND;

/// All values are 0 before the first sample.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
pub(super) struct Rtt {
    pub(super) smoothed: u64,
    pub(super) variance: u64,
    pub(super) min: u64,
}

impl Rtt {
    pub(super) fn add_sample(&mut self, sample: u64) {
        let sample = sample.clamp(1, MAX_TIMEOUT);
        if self.smoothed == 0 {
            *self = Self { smoothed: sample, variance: sample / 2, min: sample };
        } else {
            self.variance = (3 * self.variance + self.smoothed.abs_diff(sample)) / 4;
            self.smoothed = (7 * self.smoothed + sample) / 8;
            self.min = self.min.min(sample);
        }
    }

    /// Returns the timeout after `backoff` consecutive ones.
    pub(super) fn timeout(&self, backoff: u8) -> u64 {
        let base =
            if self.smoothed == 0 { INITIAL_TIMEOUT } else { self.smoothed + MIN_TIMEOUT.max(4 * self.variance) };
        (base << backoff.min(16)).min(MAX_TIMEOUT)
    }
}

//! A histogram of durations with fixed buckets, from which the daemon's metrics are made.

use serde::{Deserialize, Serialize};

/// The base-2 logarithm of the first bucket's upper bound in nanoseconds: 33 µs.
const FIRST_BOUND_LOG2: u32 = 15;

/// Counts durations in buckets whose upper bounds double from 33 µs to 8.6 s. The last bucket has no bound.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Histogram {
    /// The number of samples in each bucket; not cumulative.
    pub counts: [u64; 20],
    pub sum_ns: u64,
}

impl Histogram {
    /// Adds `count` samples to the bucket of the duration `ns`, without changing the sum.
    pub fn count(&mut self, ns: u64, count: u64) {
        let bucket = (ns >> FIRST_BOUND_LOG2).checked_ilog2().map_or(0, |log| log as usize + 1);
        let last = self.counts.len() - 1;
        self.counts[bucket.min(last)] += count;
    }

    /// Adds one sample.
    pub fn observe(&mut self, ns: u64) {
        self.count(ns, 1);
        self.sum_ns = self.sum_ns.saturating_add(ns);
    }

    /// Returns each bucket's upper bound in seconds, and its count. The last bound is `f64::MAX`.
    #[must_use]
    pub fn buckets(&self) -> Vec<(f64, u64)> {
        let bounds = (FIRST_BOUND_LOG2..).take(self.counts.len() - 1).map(|log| (1u64 << log) as f64 / 1e9);
        bounds.chain([f64::MAX]).zip(self.counts).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_is_counted_in_the_first_bucket_whose_bound_is_greater() {
        for ns in [0, 32_767, 32_768, 300_000_000, u64::MAX] {
            let mut histogram = Histogram::default();
            histogram.observe(ns);
            assert_eq!(
                histogram.buckets().iter().find(|(bound, _)| *bound > ns as f64 / 1e9).map(|bucket| bucket.1),
                Some(1)
            );
        }
    }
}

//! Statistics on how long the primary holds outputs before it releases them: a fixed-size histogram with eight buckets
//! per power of two.

use core::hash::{Hash, Hasher};
use core::time::Duration;
use pollux_types::nanos;

const SUB_BITS: u32 = 3;
const BUCKETS: usize = 64 << SUB_BITS;
const OCTAVES: usize = 32;

/// A histogram of durations in nanoseconds.
#[derive(Clone, Debug)]
pub struct HoldStats {
    buckets: [u32; BUCKETS],
    count: u64,
    sum_ns: u64,
    max_ns: u64,
}

/// Percentiles of [`HoldStats`] in nanoseconds. Each overestimates by at most 12.5 %.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HoldSummary {
    /// Median.
    pub p50_ns: u64,
    /// 99th percentile.
    pub p99_ns: u64,
    /// Maximum, exact.
    pub max_ns: u64,
    /// The sum of all samples, exact.
    pub sum_ns: u64,
    /// Element `n` counts the samples from 2^(n+3) to below 2^(n+4) ns. The first also counts all shorter samples, and the
    /// last all longer ones.
    pub octaves: [u64; OCTAVES],
}

impl Hash for HoldStats {
    /// Hashes nothing. Statistics do not affect behaviour, so states that differ only in them must hash
    /// equally.
    fn hash<H: Hasher>(&self, _hasher: &mut H) {}
}

impl Default for HoldStats {
    fn default() -> Self {
        Self { buckets: [0; BUCKETS], count: 0, sum_ns: 0, max_ns: 0 }
    }
}

fn bucket_of(ns: u64) -> usize {
    if ns < (1 << SUB_BITS) {
        return ns as usize;
    }
    let exponent = ns.ilog2();
    let sub = (ns >> (exponent - SUB_BITS)) & ((1 << SUB_BITS) - 1);
    (((exponent - SUB_BITS + 1) << SUB_BITS) + sub as u32) as usize
}

fn upper_bound(bucket: usize) -> u64 {
    let octave = (bucket >> SUB_BITS) as u32;
    let sub = (bucket & ((1 << SUB_BITS) - 1)) as u64;
    if octave == 0 {
        return sub;
    }
    ((1 << SUB_BITS) + sub + 1).checked_shl(octave - 1).map_or(u64::MAX, |bound| bound.wrapping_sub(1))
}

impl HoldStats {
    /// Adds one sample.
    pub fn add_sample(&mut self, sample: Duration) {
        let ns = nanos(sample);
        let bucket = &mut self.buckets[bucket_of(ns).min(BUCKETS - 1)];
        *bucket = bucket.saturating_add(1);
        self.count += 1;
        self.sum_ns = self.sum_ns.saturating_add(ns);
        self.max_ns = self.max_ns.max(ns);
    }

    /// Returns the number of samples.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.count
    }

    /// Returns whether there are no samples.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the percentiles of all samples so far.
    #[must_use]
    pub fn summary(&self) -> HoldSummary {
        let percentile = |permille: u64| {
            let rank = (self.count * permille).div_ceil(1000);
            let mut cumulative = 0;
            for (bucket, count) in self.buckets.iter().enumerate() {
                cumulative += u64::from(*count);
                if cumulative >= rank {
                    return upper_bound(bucket).min(self.max_ns);
                }
            }
            self.max_ns
        };
        let mut octaves = [0; OCTAVES];
        if self.count > 0 {
            for (octave, buckets) in self.buckets.chunks(1 << SUB_BITS).enumerate() {
                octaves[octave.clamp(1, OCTAVES) - 1] += buckets.iter().map(|count| u64::from(*count)).sum::<u64>();
            }
        }
        HoldSummary {
            p50_ns: percentile(500),
            p99_ns: percentile(990),
            max_ns: self.max_ns,
            sum_ns: self.sum_ns,
            octaves,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_upper_bound_is_within_one_eighth_of_sample() {
        for ns in (0..2000).chain([12_345_678, u64::from(u32::MAX), 1 << 40]) {
            let bound = upper_bound(bucket_of(ns));
            assert!(bound >= ns && bound <= ns + ns / 8 + 1, "{ns} in a bucket up to {bound}");
        }
    }

    #[test]
    fn percentiles_match_uniform_samples() {
        let mut stats = HoldStats::default();
        for micros in 1..=1000 {
            stats.add_sample(Duration::from_micros(micros));
        }
        let summary = stats.summary();
        assert_eq!(summary.octaves.iter().sum::<u64>(), stats.len());
        assert!(summary.octaves[summary.max_ns.ilog2() as usize - 3] > 0);
        assert!((500_000..=570_000).contains(&summary.p50_ns), "{summary:?}");
        assert!((990_000..=1_000_000).contains(&summary.p99_ns), "{summary:?}");
        assert_eq!(summary.max_ns, 1_000_000);
    }
}

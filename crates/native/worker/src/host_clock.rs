//! Reads the host's `CLOCK_MONOTONIC` in a worker.
//!
//! The sandbox lets a worker read that clock only with a syscall, which costs more than most of the guest's. Between
//! two such *samples*, the time is therefore estimated from the time-stamp counter.
//!
//! Invariant: while that counter has a constant rate, an estimate is never ahead of the host's clock.

use crate::sys::enter;

/// How long a sample is used, in ticks of the time-stamp counter. That is about 1 ms.
const SAMPLE_LIFETIME_TICKS: u64 = 1 << 21;
/// A sample that has taken longer was interrupted, and would make the rate too low.
const MAX_SAMPLE_TICKS: u64 = SAMPLE_LIFETIME_TICKS / 32;
/// A rate is in nanoseconds per tick, with so many fractional bits.
const RATE_BITS: u32 = 24;
/// The rates of counters with 0.5 to 8 GHz. Samples from two hosts give any other.
const PLAUSIBLE_RATES: std::ops::RangeInclusive<u64> = 1 << (RATE_BITS - 3)..=2 << RATE_BITS;

/// A reading of the host's clock, between two of the time-stamp counter.
#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    ticks_before: u64,
    ns: u64,
    ticks_after: u64,
}

impl Sample {
    fn is_precise(&self) -> bool {
        self.ticks_after.wrapping_sub(self.ticks_before) <= MAX_SAMPLE_TICKS
    }
}

#[derive(Debug, Default)]
pub(crate) struct HostClock {
    sample: Sample,
    /// A lower bound, if one is known.
    rate: Option<u64>,
}

impl HostClock {
    /// Returns the time in nanoseconds. `is_faulting` tells that the time-stamp counter cannot be read.
    #[inline]
    pub(crate) fn now_ns(&mut self, is_faulting: bool) -> u64 {
        if is_faulting {
            return enter::host_time_ns();
        }
        let ticks_before = enter::host_time_stamp();
        if let Some(ns) = self.estimate_ns(ticks_before) {
            return ns;
        }
        let ns = enter::host_time_ns();
        self.add_sample(Sample { ticks_before, ns, ticks_after: enter::host_time_stamp() });
        ns
    }

    #[inline]
    fn estimate_ns(&self, ticks: u64) -> Option<u64> {
        let rate = self.rate?;
        let elapsed_ticks = ticks.wrapping_sub(self.sample.ticks_after);
        if elapsed_ticks >= SAMPLE_LIFETIME_TICKS {
            return None;
        }
        Some(self.sample.ns.wrapping_add((elapsed_ticks * rate) >> RATE_BITS))
    }

    fn add_sample(&mut self, sample: Sample) {
        let elapsed_ticks = sample.ticks_after.wrapping_sub(self.sample.ticks_before);
        if elapsed_ticks < SAMPLE_LIFETIME_TICKS {
            // The first rate needs a longer interval.
            return;
        }
        if sample.is_precise() && self.sample.is_precise() {
            let elapsed_ns = sample.ns.wrapping_sub(self.sample.ns);
            let rate = elapsed_ns.checked_mul(1 << RATE_BITS).map(|scaled_ns| scaled_ns / elapsed_ticks);
            self.rate = rate.filter(|rate| PLAUSIBLE_RATES.contains(rate));
        }
        self.sample = sample;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICKS_PER_NS: u64 = 3;

    /// Returns a sample at `ns` that has taken `delay_ns` on each side.
    fn sample(ns: u64, delay_ns: u64) -> Sample {
        Sample { ticks_before: (ns - delay_ns) * TICKS_PER_NS, ns, ticks_after: (ns + delay_ns) * TICKS_PER_NS }
    }

    #[test]
    fn estimate_is_close_and_never_ahead_even_after_an_interrupted_sample() {
        let mut clock = HostClock::default();
        assert_eq!(clock.estimate_ns(1), None);
        let mut ns = 1_000_000_000;
        clock.add_sample(sample(ns, 500));
        for delay_ns in [500, 500, 300_000, 500, 500] {
            ns += 2_000_000;
            clock.add_sample(sample(ns, delay_ns));
            let start_ns = clock.estimate_ns((ns + delay_ns) * TICKS_PER_NS).unwrap();
            let end_ns = clock.estimate_ns((ns + delay_ns + 500_000) * TICKS_PER_NS).unwrap();
            assert_eq!(start_ns, ns);
            assert!((499_000..=500_000).contains(&(end_ns - start_ns)), "{}", end_ns - start_ns);
        }
        assert_eq!(clock.estimate_ns((ns + 1_000_000) * TICKS_PER_NS), None);
    }

    #[test]
    fn sample_from_another_host_gives_no_rate() {
        let mut clock = HostClock::default();
        clock.add_sample(sample(1_000_000_000, 500));
        clock.add_sample(sample(1_002_000_000, 500));
        let other = Sample { ticks_before: 1 << 50, ns: 7, ticks_after: (1 << 50) + 1000 };
        clock.add_sample(other);
        assert_eq!(clock.estimate_ns(other.ticks_after + 1000), None);
    }
}

//! Seeded SplitMix64 generator, the only source of randomness in a simulation.
//!
//! Each component uses its own named stream, so removing a fault from a schedule (see [`crate::shrink`]) does
//! not change the random choices of unrelated components.

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A pseudorandom number stream.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates the stream `name` of `seed`.
    #[must_use]
    pub fn new(seed: u64, name: &str) -> Self {
        Self(xxh3_64_with_seed(name.as_bytes(), seed))
    }

    /// Returns the next number.
    #[expect(clippy::should_implement_trait, reason = "the stream is infinite and is never used as an iterator")]
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number in `0..n`, or 0 if `n` is 0.
    pub fn below(&mut self, n: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(n)) >> 64) as u64
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high.saturating_sub(low) + 1)
    }

    /// Returns true with probability `permille` / 1000.
    pub fn chance(&mut self, permille: u64) -> bool {
        self.below(1000) < permille
    }

    /// Returns a random element of `items`.
    pub fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len() as u64) as usize]
    }

    /// Returns an approximately log-uniform number in `low..=high`.
    pub fn log_between(&mut self, low: u64, high: u64) -> u64 {
        let low = low.max(1);
        let high = high.max(1);
        let bits = self.between(u64::from(low.ilog2()), u64::from(high.ilog2()));
        (1u64 << bits).saturating_add(self.below(1 << bits)).clamp(low, high)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_distinct_and_reproducible() {
        let draw = |seed, name| {
            let mut random = Rng::new(seed, name);
            [random.next(), random.next()]
        };
        assert_eq!(draw(1, "link"), draw(1, "link"));
        assert_ne!(draw(1, "link"), draw(1, "disk"));
        assert_ne!(draw(1, "link"), draw(2, "link"));
    }

    #[test]
    fn values_stay_in_range() {
        let mut random = Rng::new(7, "bounds");
        for _ in 0..10_000 {
            assert!((3..=9).contains(&random.between(3, 9)));
            assert!((5..=5000).contains(&random.log_between(5, 5000)));
        }
    }
}

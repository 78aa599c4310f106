//! A seeded random number generator.

#[path = "../../../../../tests/prng.rs"]
mod prng;

pub struct Rng(u64);

impl Rng {
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub fn next(&mut self) -> u64 {
        prng::splitmix(&mut self.0)
    }

    /// Returns a random number in `0..end`.
    pub fn below(&mut self, end: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(end)) >> 64) as u64
    }
}

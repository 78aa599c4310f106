//! Seeded random number generators for tests. A test in any crate includes this file with `#[path]`. The sequences
//! never change, so a seed is enough to reproduce a failure.
//!
//! The simulator has its own generator in `pollux_sim::random`.

#![allow(dead_code, unreachable_pub, reason = "each test uses only some of these generators")]

/// Returns the next SplitMix64 value (Steele, Lea, Flood: "Fast splittable pseudorandom number generators").
pub fn splitmix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (*state ^ *state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ z >> 31
}

/// Marsaglia's xorshift64*. The state must not be 0.
#[derive(Clone)]
pub struct Xorshift(pub u64);

impl Xorshift {
    pub fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    /// Returns a number in `0..end`.
    pub fn below(&mut self, end: u64) -> u64 {
        self.next() % end
    }

    pub fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }
}

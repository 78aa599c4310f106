//! Reproducible random values for test cases: the seed and the case number are enough to reproduce a failure.

#[path = "../prng.rs"]
mod prng;

pub(crate) struct Random(u64);

impl Random {
    /// Creates the stream for case `index` of `seed`.
    pub(crate) fn for_case(seed: u64, index: usize) -> Self {
        let mut random = Self(seed ^ (index as u64).wrapping_mul(0xd134_2543_de82_ef95));
        random.next();
        random
    }

    pub(crate) fn next(&mut self) -> u64 {
        prng::splitmix(&mut self.0)
    }

    /// Returns a number in `0..n`.
    pub(crate) fn below(&mut self, n: usize) -> usize {
        (self.next() % n as u64) as usize
    }

    /// Returns true with probability `percent` / 100.
    pub(crate) fn chance(&mut self, percent: u64) -> bool {
        self.next() % 100 < percent
    }

    /// Returns a random element of `choices`.
    pub(crate) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Returns an integer biased toward edge cases.
    pub(crate) fn integer(&mut self) -> u64 {
        let shift = self.below(64);
        match self.below(12) {
            0 => 0,
            1 => u64::MAX,
            2 => self.pick(&[1, 2, 63, 64, 31, 32, 0x8000_0000, 0x7fff_ffff, 0xffff_ffff]),
            3 => self.pick(&[i32::MIN as u64, i64::MIN as u64, i64::MAX as u64, i16::MIN as u64, i8::MIN as u64]),
            4 => (1u64 << shift).wrapping_sub(1),
            5 => 1 << shift,
            6 => (1u64 << shift).wrapping_neg(),
            7 => self.next() as i32 as u64,
            8 => self.next() as u32 as u64,
            9 => self.next() >> shift,
            _ => self.next(),
        }
    }

    /// Returns a floating-point register value: a special or random double, or a narrower value that is
    /// usually NaN-boxed.
    pub(crate) fn float(&mut self) -> u64 {
        if self.chance(45) {
            return self.float_with_format(52, 11);
        }
        if self.chance(10) {
            return self.float_with_format(10, 5) | !0xffff;
        }
        let single = self.float_with_format(23, 8);
        if self.chance(4) { single | self.next() << 32 } else { single | 0xffff_ffff << 32 }
    }

    fn float_with_format(&mut self, fraction_bits: u32, exponent_bits: u32) -> u64 {
        let max_exponent = (1 << exponent_bits) - 1;
        let exponent = match self.below(16) {
            0 => 0,
            1 => max_exponent,
            2 => 1 + self.next() % 3,
            3 => max_exponent - 1 - self.next() % 3,
            4 | 5 => self.next() % max_exponent,
            // Near the integer limits, to test conversions.
            6 | 7 => max_exponent / 2 + 28 + self.next() % 40,
            _ => max_exponent / 2 - 4 + self.next() % 8,
        }
        .min(max_exponent);
        let mask = (1 << fraction_bits) - 1;
        let shift = self.next() % u64::from(fraction_bits);
        let fraction = match self.below(8) {
            0 | 1 => 0,
            2 => 1 << shift,
            3 => mask << shift,
            4 => self.next() << shift,
            5 => self.next() % 3,
            _ => self.next(),
        };
        (self.next() & 1) << (fraction_bits + exponent_bits) | exponent << fraction_bits | fraction & mask
    }
}

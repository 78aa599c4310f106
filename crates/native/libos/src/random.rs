//! Guest randomness: ChaCha20 keyed with the machine's seed, so it is identical on every replica.
//!
//! ChaCha20 is implemented here because existing crates use SIMD instructions, which would clobber the guest's live
//! vector registers in `pollux-native`.
//!
//! Source: D. J. Bernstein, "ChaCha, a variant of Salsa20", with a 64-bit counter and a zero nonce.

use serde::{Deserialize, Serialize};

const ROUNDS: usize = 20;
const BLOCK: usize = 64;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ChaChaRng {
    key: [u32; 8],
    counter: u64,
    #[serde(with = "serde_bytes")]
    block: [u8; BLOCK],
    /// Bytes of `block` already consumed.
    used: usize,
}

fn quarter_round(s: &mut [u32; 16], [a, b, c, d]: [usize; 4]) {
    for (x, y, z, by) in [(a, b, d, 16), (c, d, b, 12), (a, b, d, 8), (c, d, b, 7)] {
        s[x] = s[x].wrapping_add(s[y]);
        s[z] = (s[z] ^ s[x]).rotate_left(by);
    }
}

impl ChaChaRng {
    pub(crate) fn new(seed: &[u8; 32]) -> Self {
        let word = |i: usize| u32::from_le_bytes(core::array::from_fn(|byte| seed[i * 4 + byte]));
        Self { key: core::array::from_fn(word), counter: 0, block: [0; BLOCK], used: BLOCK }
    }

    fn next_block(&mut self) {
        let mut initial = [0; 16];
        initial[..4].copy_from_slice(&[0x6170_7865, 0x3320_646e, 0x7962_2d32, 0x6b20_6574]);
        initial[4..12].copy_from_slice(&self.key);
        initial[12] = self.counter as u32;
        initial[13] = (self.counter >> 32) as u32;
        let mut state = initial;
        for _ in 0..ROUNDS / 2 {
            for i in 0..4 {
                quarter_round(&mut state, [i, i + 4, i + 8, i + 12]);
            }
            for i in 0..4 {
                quarter_round(&mut state, [i, (i + 1) % 4 + 4, (i + 2) % 4 + 8, (i + 3) % 4 + 12]);
            }
        }
        for ((bytes, word), initial) in self.block.chunks_exact_mut(4).zip(state).zip(initial) {
            bytes.copy_from_slice(&word.wrapping_add(initial).to_le_bytes());
        }
        self.counter += 1;
        self.used = 0;
    }

    pub(crate) fn fill(&mut self, to: &mut [u8]) {
        for byte in to {
            if self.used == BLOCK {
                self.next_block();
            }
            *byte = self.block[self.used];
            self.used += 1;
        }
    }

    /// Returns the number of bytes generated so far.
    pub(crate) fn position(&self) -> u64 {
        (self.counter * BLOCK as u64).wrapping_sub((BLOCK - self.used) as u64)
    }
}

/// A hash function that only holders of the seed can compute (SipHash-2-4).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct KeyedHash([u64; 2]);

impl KeyedHash {
    pub(crate) fn new(seed: &[u8; 32]) -> Self {
        // The guest sees the stream of the seed itself.
        let mut random = ChaChaRng::new(&seed.map(|byte| !byte));
        let mut key = [[0; 8]; 2];
        random.fill(key.as_flattened_mut());
        Self(key.map(u64::from_le_bytes))
    }

    /// Hashes the concatenation of `parts`.
    #[allow(deprecated, reason = "its replacement takes no key, and needs `std`")]
    pub(crate) fn hash(&self, parts: &[&[u8]]) -> u64 {
        use core::hash::{Hasher, SipHasher};
        let mut hasher = SipHasher::new_with_keys(self.0[0], self.0[1]);
        for part in parts.iter() {
            hasher.write(part);
        }
        hasher.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// RFC 8439, A.1, test vector 1: the first block for a zero key and nonce.
    #[test]
    fn matches_chacha20_test_vectors() {
        let mut random = ChaChaRng::new(&[0; 32]);
        assert_eq!(random.position(), 0);
        let mut bytes = [0; 70];
        random.fill(&mut bytes);
        let initial = [0x76, 0xb8, 0xe0, 0xad, 0xa0, 0xf1, 0x3d, 0x90, 0x40, 0x5d, 0x6a, 0xe5, 0x53, 0x86, 0xbd, 0x28];
        assert_eq!(bytes[..16], initial);
        assert_eq!(bytes[60..64], [0xb2, 0xee, 0x65, 0x86]);
        // Test vector 2: the second block.
        assert_eq!(bytes[64..], [0x9f, 0x07, 0xe7, 0xbe, 0x55, 0x51]);
        assert_eq!(random.position(), 70);
    }
}

//! Unsigned LEB128 integers and a bounds-checked cursor.
//!
//! Each byte holds seven bits, least significant first, and the high bit is the continuation flag. A value
//! takes at most ten bytes. Only the shortest form is valid, so the encoding is canonical.

use alloc::vec::Vec;

/// Maximum encoded size of a `u64` in bytes.
pub const MAX_VARINT_BYTES: usize = 10;

/// Appends `value`.
pub fn put(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Appends the length of `bytes`, then `bytes`.
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Returns the zigzag encoding of `to - from` (modulo 2^64), which is small for small deltas of either sign.
#[must_use]
pub const fn zigzag(from: u64, to: u64) -> u64 {
    let delta = to.wrapping_sub(from) as i64;
    ((delta << 1) ^ (delta >> 63)) as u64
}

/// Applies a delta encoded by [`zigzag`] to `from`.
#[must_use]
pub const fn unzigzag(from: u64, delta: u64) -> u64 {
    let delta = ((delta >> 1) as i64) ^ -((delta & 1) as i64);
    from.wrapping_add(delta as u64)
}

/// A forward-only reader. Its methods return `None` if the input is too short or malformed.
#[derive(Clone, Debug)]
pub struct Cursor<'a> {
    bytes: &'a [u8],
    position: usize,
}

impl<'a> Cursor<'a> {
    #[must_use]
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, position: 0 }
    }
    /// Returns the number of bytes read.
    #[must_use]
    pub const fn position(&self) -> usize {
        self.position
    }
    /// Returns the number of unread bytes.
    #[must_use]
    pub const fn remaining(&self) -> usize {
        self.bytes.len() - self.position
    }
    /// Reads the next `len` bytes.
    pub fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let end = self.position.checked_add(len)?;
        let taken = self.bytes.get(self.position..end)?;
        self.position = end;
        Some(taken)
    }
    /// Reads all remaining bytes.
    pub fn rest(&mut self) -> &'a [u8] {
        let rest = &self.bytes[self.position..];
        self.position = self.bytes.len();
        rest
    }
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }
    /// Reads one byte.
    pub fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_le_bytes)
    }
    /// Reads a little-endian `u16`.
    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }
    /// Reads a little-endian `u32`.
    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }
    /// Reads a little-endian `u64`.
    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }
    /// Reads a value written by [`put`].
    pub fn varint(&mut self) -> Option<u64> {
        let mut value = 0u64;
        for shift in (0..70).step_by(7) {
            let byte = self.u8()?;
            let bits = u64::from(byte & 0x7f);
            // The tenth byte holds only one bit. A final zero byte is not the shortest form.
            if (shift == 63 && byte > 1) || (shift > 0 && byte == 0) {
                return None;
            }
            value |= bits << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }
    /// Reads a length-prefixed slice written by [`put_bytes`].
    pub fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.varint()?).ok()?;
        self.take(len)
    }
    /// Reads a count of items that each take at least `min_item_bytes`. Rejects a count that the remaining
    /// input cannot hold, which bounds allocations.
    pub fn count(&mut self, min_item_bytes: usize) -> Option<usize> {
        let count = usize::try_from(self.varint()?).ok()?;
        (count <= self.remaining() / min_item_bytes.max(1)).then_some(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn varint_round_trips_within_ten_bytes(value: u64, shift in 0u32..64) {
            let value = value >> shift;
            let mut out = Vec::new();
            put(&mut out, value);
            prop_assert!(out.len() <= MAX_VARINT_BYTES);
            let mut cursor = Cursor::new(&out);
            prop_assert_eq!(cursor.varint(), Some(value));
            prop_assert_eq!(cursor.remaining(), 0);
        }

        #[test]
        fn zigzag_round_trips(from: u64, to: u64) {
            prop_assert_eq!(unzigzag(from, zigzag(from, to)), to);
        }

        #[test]
        fn varint_encoding_is_canonical(bytes in proptest::collection::vec(any::<u8>(), 0..12)) {
            let mut cursor = Cursor::new(&bytes);
            if let Some(value) = cursor.varint() {
                let mut out = Vec::new();
                put(&mut out, value);
                prop_assert_eq!(&out[..], &bytes[..cursor.position()]);
            }
        }
    }

    #[test]
    fn zigzag_keeps_small_deltas_small() {
        assert_eq!(zigzag(1000, 1001), 2);
        assert_eq!(zigzag(1000, 999), 1);
        assert_eq!(zigzag(u64::MAX, 0), 2);
    }

    #[test]
    fn count_exceeding_input_is_rejected() {
        assert_eq!(Cursor::new(&[3, 0, 0, 0]).count(1), Some(3));
        assert_eq!(Cursor::new(&[4, 0, 0, 0]).count(1), None);
    }
}

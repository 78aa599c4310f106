//! Reads a fuzzer's input as a sequence of decisions. After the end of the input every value is zero, so
//! every input is valid and a shorter input is a simpler scenario.

/// The unread part of the input.
#[derive(Clone, Copy, Debug)]
pub struct Choices<'a>(pub &'a [u8]);

impl<'a> Choices<'a> {
    /// Returns whether the input is exhausted.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reads up to `len` bytes.
    pub fn take(&mut self, len: usize) -> &'a [u8] {
        let (taken, rest) = self.0.split_at(len.min(self.0.len()));
        self.0 = rest;
        taken
    }

    fn array<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        let taken = self.take(N);
        bytes[..taken.len()].copy_from_slice(taken);
        bytes
    }

    /// Reads a byte.
    pub fn u8(&mut self) -> u8 {
        self.array::<1>()[0]
    }

    /// Reads a little-endian `u16`.
    pub fn u16(&mut self) -> u16 {
        u16::from_le_bytes(self.array())
    }

    /// Reads a little-endian `u32`.
    pub fn u32(&mut self) -> u32 {
        u32::from_le_bytes(self.array())
    }

    /// Reads a little-endian `u64`.
    pub fn u64(&mut self) -> u64 {
        u64::from_le_bytes(self.array())
    }

    /// Returns a number below `end`, using as few bytes as possible.
    pub fn below(&mut self, end: u64) -> u64 {
        match end {
            0..=1 => 0,
            2..=0x100 => u64::from(self.u8()) % end,
            0x101..=0x1_0000 => u64::from(self.u16()) % end,
            0x1_0001..=0x1_0000_0000 => u64::from(self.u32()) % end,
            _ => self.u64() % end,
        }
    }

    /// Returns true for one in `n` inputs.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == n - 1
    }

    /// Reads a length byte, and then that many bytes.
    pub fn bytes(&mut self) -> &'a [u8] {
        let len = usize::from(self.u8());
        self.take(len)
    }
}

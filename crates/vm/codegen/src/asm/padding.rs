//! Aligns generated code by padding it with multi-byte NOPs.

use super::Asm;

/// NOPs of 1 to 9 bytes (Intel SDM volume 2, `NOP`).
const NOPS: [&[u8]; 9] = [
    &[0x90],
    &[0x66, 0x90],
    &[0x0f, 0x1f, 0x00],
    &[0x0f, 0x1f, 0x40, 0],
    &[0x0f, 0x1f, 0x44, 0, 0],
    &[0x66, 0x0f, 0x1f, 0x44, 0, 0],
    &[0x0f, 0x1f, 0x80, 0, 0, 0, 0],
    &[0x0f, 0x1f, 0x84, 0, 0, 0, 0, 0],
    &[0x66, 0x0f, 0x1f, 0x84, 0, 0, 0, 0, 0],
];

impl Asm {
    /// Pads with NOPs to a multiple of `bytes`, a power of two.
    pub(crate) fn align(&mut self, bytes: u32) {
        let mut missing = (self.here().wrapping_neg() & (bytes - 1)) as usize;
        while missing > 0 {
            let nop = NOPS[missing.min(NOPS.len()) - 1];
            for &byte in nop.iter() {
                self.byte(byte);
            }
            missing -= nop.len();
        }
    }
}

//! The test finisher, which lets a guest halt the machine with a status.
//!
//! Source: SiFive test device, as on QEMU's `virt`. The low 16 bits of a write select the action, and the
//! next 16 bits hold the failure status.

use pollux_types::Output;

/// Size of the register window, in bytes.
pub const MMIO_SIZE: u64 = 0x1000;
const FAIL: u64 = 0x3333;
const PASS: u64 = 0x5555;
const RESET: u64 = 0x7777;

/// Returns the power-off or reset that a write requests, if any.
#[must_use]
pub fn decode_write(offset: u64, value: u64) -> Option<Output> {
    match (offset, value & 0xffff) {
        (0, PASS) => Some(Output::PowerOff { status: 0 }),
        (0, FAIL) => Some(Output::PowerOff { status: ((value >> 16) & 0xffff) as i32 }),
        (0, RESET) => Some(Output::Reset),
        _ => None,
    }
}

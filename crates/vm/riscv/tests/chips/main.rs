//! Register-level tests of the device models, and tests of the built-in SBI.

use crate::harness;

mod bus;
mod clocks;
mod plic;
mod sbi;
mod uart;

//! A deterministic RISC-V machine: a pure function from a state and events to a new state and outputs.
//!
//! The crate is `no_std` and forbids `unsafe`, so it cannot use a clock, a thread, a file or a randomly seeded map. The
//! compiler thus enforces determinism.
//!
//! [`RiscvMachine`] implements the machine traits of `pollux-machine` for RV64. It consists of [`hart`]s (registers,
//! traps, execution), the `mmu` (address translation), [`ram`] (memory and page flags) and a [`board`] (devices). An
//! [`engine`] such as the JIT can replace the interpreter. [`sbi`] replaces firmware. `snapshot` and `digest` serialize
//! and hash the state.
//!
//! A *step* is one attempted instruction, whether it retires or traps. The *icount* is the machine's total number of
//! steps.
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;
#[cfg(test)]
extern crate std;

pub mod board;
mod boot_image;
pub mod config;
pub mod device;
pub mod digest;
pub mod engine;
pub mod hart;
pub mod machine;
mod mmu;
pub mod ram;
pub mod sbi;
mod sbi_host;
pub mod snapshot;
#[cfg(test)]
mod tests;

pub use config::{Boot, Config, DeviceConfig, OnPanic, OnReset};
pub use machine::RiscvMachine;
/// The traits used to run a [`RiscvMachine`].
pub use pollux_machine::{Machine, Replayable, StopReason, TrackChanges};
pub use pollux_virtio as virtio;
pub use ram::{BadAddress, DebugTriggers, RAM_BASE, Ram, TriggerHit};

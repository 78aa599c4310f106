//! Seeking and reverse execution in recordings, and isolated copies of a VM.
//!
//! An *instant* is a point in a recording, identified by its icount (the number of instructions executed). [`Timeline`]
//! moves to any instant, breakpoint or watchpoint in both directions, and [`gdb`] exposes it to a debugger.
//! [`isolated`] runs a copy of a VM without I/O, and [`orbit`] runs a guest function in such a copy.
//!
//! Invariant: the state at an instant does not depend on how it was reached. An instant includes all inputs logged at
//! its icount.
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;

pub mod gdb;
pub mod isolated;
pub mod orbit;
mod snapshots;
mod timeline;

pub use timeline::{EngineFactory, Hit, RecordSource, SeekError, StopReason, Timeline};

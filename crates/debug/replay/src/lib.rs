//! Time travel: a recording that one can go back and forth in, and a debugger's view of it.
//!
//! Map: [`Timeline`] goes to any instant and to whatever is waited for, forwards and backwards; `snapshots` are where it
//! starts from; [`gdb`] lets a debugger drive it; a [`trial`] runs a copy on, apart from the world, and [`orbit`] a task in one.
//!
//! Invariant: an instant looks the same however one has come to it. It is a step's number with all applied that entered
//! the machine before that step.
//!
//! Not here: files and sockets (`pollux`), how a machine stops where it is waited for (`pollux_riscv::Stops`).
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;

pub mod gdb;
pub mod orbit;
mod snapshots;
mod timeline;
mod traffic;
pub mod trial;

pub use timeline::{Engines, Halt, Met, Records, Timeline, TravelError};
pub use traffic::Traffic;

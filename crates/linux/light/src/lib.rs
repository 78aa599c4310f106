//! A light machine: one hart that runs RISC-V Linux programs in U-mode, with the library OS (`pollux-libos`) in the place of
//! a kernel. It starts in milliseconds, and is a [`Machine`](pollux_machine::Machine) like every other: recorded, replayed,
//! protected and simulated as it is.
//!
//! Map: [`LightMachine`] drives hart and library OS; `board` is what the library OS calls (its `Backend`); `space` the address
//! spaces, as page tables that the hart walks; `frames` which pages of memory are free.
//!
//! Not here: system calls (`pollux-libos`), instructions (`pollux-riscv`), snapshots (`pollux-recipe`).
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;
#[cfg(test)]
extern crate std;

mod board;
mod frames;
mod machine;
mod space;

pub use machine::{BuildError, LightMachine};

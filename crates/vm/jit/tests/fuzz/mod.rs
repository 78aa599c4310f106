//! Differential fuzzing of the JIT against the interpreter with random programs.
//!
//! - `rng` and `choose` provide seeded randomness, and `asm` encodes instructions.
//! - `layout` is the guest memory map, and `boot` builds the reset code, trap handlers, page tables and initial
//!   registers.
//! - `program` generates code with the help of `straight` (straight-line sequences), `numbers` (floating point),
//!   `privileged` (system instructions) and `tangled` (pages that are code, data and page tables at once).
//! - `duel` runs both machines and finds the instruction where they diverge, and `trace` prints the instructions before
//!   that point.
//!
//! The interpreter is the reference. Its own tests are in `crates/vm/riscv`.

#![allow(dead_code, unreachable_pub, reason = "each test module uses only some of these helpers")]

pub mod asm;
pub mod boot;
mod choose;
pub mod duel;
pub mod layout;
mod numbers;
mod privileged;
pub mod program;
pub mod rng;
mod straight;
mod tangled;
mod trace;

//! Translates RISC-V guest instructions to x86-64 code and entry tables. This crate executes nothing.
//!
//! The contract with the runtime (`pollux-jit`):
//!
//! - Code memory is one range, and all positions are offsets in it. [`stubs`] generates its start and [`translate`]
//!   appends to it.
//! - A translation covers a *region*: the instructions reachable from an entry within one page. It depends only on the
//!   page's bytes and reads its virtual address from [`state::PAGE_BASE`], so it serves every address space.
//! - [`state`] defines the host register assignment and the *engine words*: 64-bit slots in the hart struct that the
//!   JIT runtime owns.
//! - Translated code handles the common cases. Otherwise it calls the *step* stub, which interprets one instruction and
//!   resumes the block if possible.
//!
//! Invariant: the instruction budget in [`state::BUDGET`] is exact whenever it is observable. A block subtracts its
//! instruction count on entry, and does not run if the budget is too small. Each call to the step stub passes the
//! number of the block's instructions that have not executed yet.
//!
//! `block` builds an immutable plan for each block, and `emit` turns plans into code with the assembler `asm`. `region`
//! drives both. `stubs` holds the code that all translations share.
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;
#[cfg(test)]
extern crate std;

mod asm;
mod block;
mod emit;
mod region;
pub mod state;
mod stubs;

#[cfg(test)]
mod step_tests;

pub use block::find::NextPage;
pub use region::{HostFeatures, MAX_REGION_BYTES, Region, TranslateOptions, UnresolvedJump, translate};
pub use stubs::{Stubs, stubs};

/// Returns the displacement to write at `position` so that the jump there goes to `target`. Both are offsets
/// in code memory.
#[must_use]
pub fn jump_displacement(position: u32, target: u32) -> [u8; 4] {
    asm::displacement(position, target)
}

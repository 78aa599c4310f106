//! Differential tests of the JIT against the interpreter, built as one binary to save compile time.

// Other hosts have no JIT.
#![cfg(all(target_arch = "x86_64", target_os = "linux"))]

mod accessed_bit;
mod contexts;
mod cow_snapshot;
mod fuzz;
mod guest;
mod lockstep;
mod page_flags;
mod pair;
mod permissions;
mod random;
mod retry;
mod straddle;

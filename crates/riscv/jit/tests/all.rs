//! Differential tests of the JIT against the interpreter, built as one binary to save compile time.

// Other hosts have no JIT.
#![cfg(all(target_arch = "x86_64", target_os = "linux"))]

mod accessed;
mod contexts;
mod flags;
mod freeze;
mod fuzz;
mod guest;
mod lockstep;
mod pair;
mod permissions;
mod random;
mod retry;
mod straddle;

//! The translator beside the interpreter.
//!
//! These files are one program, because each of its own would compile the same code again.

// Elsewhere there is no JIT to hold against the interpreter.
#![cfg(all(target_arch = "x86_64", target_os = "linux"))]

mod accessed;
mod again;
mod contexts;
mod flags;
mod freeze;
mod fuzz;
mod guest;
mod lockstep;
mod pair;
mod random;
mod rights;
mod straddle;

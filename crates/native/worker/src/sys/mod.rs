//! Low-level CPU and host kernel interfaces of the guest process.
//!
//! These functions are safe for any arguments. Accessing an unmapped guest address terminates the process
//! with a diagnostic and never touches Rust memory.

pub(crate) mod enter;
pub(crate) mod heap;
pub(crate) mod launcher;
pub(crate) mod memory;
pub(crate) mod sandbox;
mod segments;
pub(crate) mod vectors;

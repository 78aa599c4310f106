//! Low-level CPU and host kernel interfaces of the guest process. All of the crate's `unsafe` code is here.
//!
//! These functions are safe for any arguments. Accessing an unmapped guest address terminates the process
//! with a diagnostic and never touches Rust memory.

pub(crate) mod enter;
pub(crate) mod heap;
pub(crate) mod memory;
pub(crate) mod program;
pub(crate) mod sandbox;

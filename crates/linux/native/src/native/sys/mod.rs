//! All that the guest's process asks of the CPU and of the host's kernel, and the crate's only `unsafe`.
//!
//! Invariant: the functions here are safe to call whatever their arguments are; a guest address that is not mapped ends the
//! process, by name, and touches nothing of Rust's.

pub(crate) mod enter;
pub(crate) mod heap;
pub(crate) mod memory;
pub(crate) mod program;
pub(crate) mod sandbox;

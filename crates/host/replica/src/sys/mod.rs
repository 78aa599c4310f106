//! Syscalls that have no safe binding: the only `unsafe` code of this crate.

pub(crate) mod file_memory;
pub(crate) mod fork;
mod heap;
pub(crate) mod merged_memory;
#[cfg(debug_assertions)]
pub(crate) mod trace;

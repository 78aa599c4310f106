//! System calls that have no safe binding: the only `unsafe` of this crate.

pub mod file_memory;
pub(crate) mod fork;
pub mod heap;
pub mod merged_memory;
pub mod shared_memory;
pub mod tap;

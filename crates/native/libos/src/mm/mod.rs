//! Address spaces, their mappings, and memory usage.

pub(crate) mod address_space;
mod gaps;
pub(crate) mod libraries;
mod mapping;
pub(crate) mod ranges;
pub(crate) mod usage;

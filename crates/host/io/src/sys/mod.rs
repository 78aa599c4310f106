//! Syscalls that have no safe binding: the only `unsafe` code of this crate.

pub(crate) mod file;
pub(crate) mod memory;
pub(crate) mod netlink;
pub(crate) mod tap;
pub(crate) mod tcp;

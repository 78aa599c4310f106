//! Syscalls of the `mm` subsystem.

mod advice;
pub(crate) mod file_mapping;
pub(crate) mod mapping;

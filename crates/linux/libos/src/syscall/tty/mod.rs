//! Syscalls of the `tty` subsystem.

pub(crate) mod ioctl;
pub(crate) mod open;

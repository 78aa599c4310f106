//! Syscalls of the `tty` subsystem.

pub(crate) mod io;
mod ioctl;
pub(crate) mod open;

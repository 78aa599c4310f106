//! Syscalls of the `net` subsystem.

mod ancillary;
mod ioctl;
mod messages;
mod options;
mod socket;

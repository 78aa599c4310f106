//! Syscalls of the `net` subsystem.

mod ancillary;
mod ioctl;
mod messages;
mod multicast;
mod options;
mod socket;

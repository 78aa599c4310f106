//! Syscalls of the `time` subsystem.

mod clock;
mod timer;

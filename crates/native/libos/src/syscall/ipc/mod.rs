//! Syscalls of the `ipc` subsystem.

mod eventfd;
mod futex;
mod mqueue;
mod msg;
mod sem;
mod shm;

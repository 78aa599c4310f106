//! System V and POSIX interprocess communication.

pub(crate) mod eventfd;
pub(crate) mod mqueue;
pub(crate) mod msg;
mod proc;
pub(crate) mod sem;
pub(crate) mod shm;
pub(crate) mod sysv;

//! Threads, processes, credentials and signals.

pub(crate) mod credentials;
pub(crate) mod elf;
pub(crate) mod exit;
pub(crate) mod limits;
pub(crate) mod pidfd;
pub(crate) mod process;
pub(crate) mod signal;
pub(crate) mod start;
pub(crate) mod thread;
pub(crate) mod user;

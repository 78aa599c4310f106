//! Threads and processes.

pub(crate) mod bpf;
pub(crate) mod container;
pub(crate) mod elf;
pub(crate) mod exit;
pub(crate) mod hook;
pub(crate) mod limits;
pub(crate) mod personality;
pub(crate) mod pidfd;
pub(crate) mod process;
pub(crate) mod process_table;
pub(crate) mod seccomp;
pub(crate) mod sharing;
pub(crate) mod start_error;
pub(crate) mod thread;
pub(crate) mod user;

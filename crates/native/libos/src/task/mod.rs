//! Threads and processes.

pub(crate) mod bpf;
pub(crate) mod clock;
pub(crate) mod cpus;
pub(crate) mod descriptors;
pub(crate) mod limits;
pub(crate) mod personality;
pub(crate) mod pidfd;
pub(crate) mod process;
pub(crate) mod process_table;
pub(crate) mod run_queue;
pub(crate) mod scheduler;
pub(crate) mod seccomp;
pub(crate) mod sharing;
pub(crate) mod signal;
pub(crate) mod start_error;
pub(crate) mod thread;
mod wakeup;

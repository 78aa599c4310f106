//! Syscalls of the `task` subsystem.

pub(crate) mod agent_exec;
pub(crate) mod clone;
mod core_dump;
pub(crate) mod credentials;
pub(crate) mod exec;
pub(crate) mod exit;
mod first_process;
mod ids;
pub(crate) mod pidfd;
mod prctl;
mod resources;
mod robust_futex;
pub(crate) mod sched;
mod seccomp;
pub(crate) mod signal;
pub(crate) mod signal_delivery;

//! The code that runs in the replica's process, outside the sandbox. It trusts nothing that a worker has written.
//!
//! `machine` drives the workers, which `process` spawns. `snapshot` and `changes` copy their memory. `watchdog` reports
//! threads that cannot be preempted.

pub(crate) mod change_tracker;
pub(crate) mod changes;
mod child;
pub(crate) mod fork_server;
mod interrupter;
pub(crate) mod machine;
mod mapped_pages;
mod memory_budget;
mod outputs;
mod placement;
pub(crate) mod process;
pub(crate) mod progress;
pub(crate) mod snapshot;
mod watchdog;
mod worker_memory;

//! What a replica (`pollux-native`) and the workers of its native workload (`pollux-worker`) share.
//!
//! `ipc` defines their messages, `mailbox` carries them, `memory_file` lays out the memory, and `preemption` says how
//! CPU-bound threads give way. A replica may be newer than its runner, so [`runner::INTERFACE_VERSION`] covers all of
//! this. `sys` holds all `unsafe` code.

pub mod clock_advance;
pub mod config;
pub mod control_event;
pub mod cpu;
pub mod image;
pub mod ipc;
pub mod launch;
pub mod mailbox;
pub mod memory_file;
pub mod memory_usage;
pub mod model;
pub mod output_hash;
pub mod preemption;
pub mod runner;
pub mod stepping;
pub mod sys;
pub mod write_log;

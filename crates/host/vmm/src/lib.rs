//! The life cycle of a replica (a workload's primary or backup process), as a library: startup, connecting to the peer,
//! role changes, adding a new backup, snapshots, recorded history, exec and shutdown.
//!
//! [`Replica::run`] is the entry point. [`machine`] is the interface that each type of machine (RISC-V VM, native
//! workload) implements. [`snapshot`] and [`restore`] copy a workload from outside its process. `unsafe` is confined to
//! `sys`.

mod arbiter;
mod auth;
mod backup;
mod claim;
mod compression;
mod context;
mod control;
mod devices;
pub mod engine;
mod error_code;
mod exec;
pub mod exit;
pub mod history;
pub mod host_io;
pub mod inspect;
mod join;
mod listener;
pub mod machine;
mod machine_copy;
mod memory;
mod orbit;
mod orbit_port;
mod pairing;
mod primary;
pub mod publish;
pub mod readonly_disks;
mod receiver;
mod recorder;
pub mod recording;
mod replica;
mod reprotect;
pub mod restore;
mod run_loop;
pub mod sandbox;
mod settings;
mod shutdown;
pub mod snapshot;
mod stall_monitor;
mod status;
mod sys;
pub mod termination;
mod throttle;

pub use context::HostSettings;
pub use error_code::error_code;
pub use machine::{PackedFiles, pack_files};
pub use replica::{Replica, StartAs};

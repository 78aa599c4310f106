//! The life cycle of a replica, as a library: startup, pairing, role changes, re-protection, snapshots,
//! history, exec and shutdown.
//!
//! [`Replica::run`] is the entry point. [`machine`] is the interface that each kind of machine implements.
//! [`snapshot`] and [`restore`] copy a workload from outside its process. `unsafe` is confined to `sys`.

mod arbiter;
mod auth;
mod auto;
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
pub mod snapshot;
mod status;
mod sys;
pub mod termination;
mod throttle;
mod warm;

pub use context::HostSettings;
pub use error_code::error_code;
pub use machine::{bundle, serve_if_runner};
pub use replica::{Replica, StartAs};

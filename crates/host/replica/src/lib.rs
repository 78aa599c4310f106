//! The life cycle of a replica (a workload's primary or backup process), as a library: startup, connecting to the peer,
//! role changes, adding a new backup, snapshots, recorded history, exec and shutdown.
//!
//! [`Replica`] is the entry point. Each module imports only modules that follow it in this list:
//!
//! | Module | Job |
//! |---|---|
//! | `replica` | starts a primary or a backup, and runs its main loop |
//! | [`confinement`] | derives the sandbox of a replica or of the gateway |
//! | [`broker`] | does for such a process what its sandbox forbids |
//! | [`history`] | records a workload, and copies or restores it from outside its process |
//! | [`control`] | serves the replica's API, and stops the guest |
//! | [`inspect`] | lets observers read the guest |
//! | `join` | copies the workload to a new backup |
//! | [`machine`] | the interface that each type of machine implements |
//! | `orbit` | runs guest functions in a forked copy |
//! | [`host_io`] | the devices and links of a replica |
//! | `election` | the replica's claims in the store |
//!
//! The remaining modules are shared by these. `unsafe` is confined to `sys`.

pub mod broker;
pub mod confinement;
pub mod control;
pub mod egress;
mod election;
mod errors;
pub mod exit;
pub mod file_session;
pub mod history;
pub mod host_io;
mod host_settings;
pub mod inspect;
mod join;
pub mod layer;
pub mod machine;
mod memory;
mod orbit;
pub mod publish;
mod replica;
mod runner_upgrade;
mod settings;
mod status;
mod sys;

pub use errors::{ErrorExt, error_code, error_line, hint_of};
pub use host_settings::HostSettings;
pub use machine::{PackedFiles, pack_files};
pub use memory::MemoryCapacity;
pub use pollux_libos::LimitKind;
pub use replica::{Replica, StartAs};

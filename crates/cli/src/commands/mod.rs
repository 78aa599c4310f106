//! One module for each command, or group of commands. Documentation comments on their arguments are the `--help` text.

pub mod api;
pub mod apply;
pub mod cluster;
pub mod compose;
mod compose_logs;
mod daemon;
pub mod doctor;
pub mod image;
mod image_cache;
mod image_import;
pub mod image_installer;
pub mod manual;
mod network;
pub mod protection;
pub mod recover;
pub mod run;
pub mod serve;
pub mod session;
pub mod snapshot;
pub mod ssh;
pub mod status;
mod store;
mod switch;
mod trust;
pub mod volume;
mod witness;
pub mod workload;

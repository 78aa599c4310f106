//! One module for each command, or group of commands. Documentation comments on their arguments are the `--help` text.

pub mod api;
pub mod apply;
pub mod cluster;
pub mod compose;
pub mod copy;
pub mod dashboard;
pub mod doctor;
pub mod events;
pub mod image;
pub mod inspect;
pub mod list;
pub mod logs;
pub mod manual;
pub mod protection;
pub mod run;
pub mod runner;
pub mod serve;
pub mod session;
pub mod snapshot;
pub mod ssh;
pub mod stats;
pub mod status;
pub mod volume;
pub mod webhook;
pub mod workload;

//! What the requests of clients and of other daemons do. `http` maps its routes to these.

pub(crate) mod apply;
pub mod doctor;
pub(crate) mod forward;
pub(crate) mod handler;
pub(crate) mod info;
pub(crate) mod job_tracking;
pub(crate) mod jobs;
mod maintenance;
pub(crate) mod metrics;
pub(crate) mod peers;
mod preflight;
pub(crate) mod recover;
mod runners;
pub(crate) mod storage;
pub(crate) mod tokens;
pub(crate) mod upload;
mod volume_changes;
mod volume_files;
mod volumes;
mod webhook;

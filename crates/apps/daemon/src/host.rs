//! This host: its configuration, its state directory, its replica processes, and its connections to other daemons.

pub(crate) mod cgroup;
pub(crate) mod cleanup;
pub(crate) mod config;
pub(crate) mod consent;
pub(crate) mod disk_probe;
pub(crate) mod facts;
pub(crate) mod files;
pub(crate) mod histories;
pub(crate) mod images;
pub(crate) mod link_quality;
pub(crate) mod liveness;
pub(crate) mod locks;
pub(crate) mod members;
pub(crate) mod process;
pub(crate) mod remote;
pub(crate) mod revocations;
pub(crate) mod space;
pub(crate) mod store_access;
pub(crate) mod volume_copies;
pub(crate) mod volume_transfer;

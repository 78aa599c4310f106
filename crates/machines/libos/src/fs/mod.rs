//! The file system, open files, pipes and readiness notification.

pub(crate) mod aio;
pub(crate) mod attributes;
pub(crate) mod contents;
pub(crate) mod directory;
pub(crate) mod dnotify;
pub(crate) mod epoll;
pub(crate) mod file;
pub(crate) mod image;
pub(crate) mod inotify;
pub(crate) mod lease;
pub(crate) mod locks;
pub(crate) mod mount;
mod namespace;
pub(crate) mod open;
pub(crate) mod operations;
pub(crate) mod orbit_port;
pub(crate) mod path;
pub(crate) mod permission;
pub(crate) mod pipe;
pub(crate) mod populate;
pub(crate) mod proc;
pub(crate) mod sigio;
pub(crate) mod stat;
pub(crate) mod tree;
pub(crate) mod vfs;
pub(crate) mod volume;
pub(crate) mod xattr;

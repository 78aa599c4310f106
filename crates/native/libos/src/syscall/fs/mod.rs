//! Syscalls of the `fs` subsystem.

mod aio;
mod attributes;
mod buffers;
mod directory;
mod epoll;
mod fcntl;
pub(crate) mod fd;
pub(super) mod file_server;
mod inotify;
pub(crate) mod io;
mod locks;
mod names;
mod open;
pub(super) mod path;
mod pipe;
mod poll;
mod proc;
mod size;
mod splice;
mod stat;
mod sync;
mod volume_io;
mod xattr;

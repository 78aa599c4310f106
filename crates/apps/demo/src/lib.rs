//! `pollux demo`: runs a real service on a cluster, kills and shuts down its hosts, and checks what the clients saw.
//!
//! The test bed and `pollux-lab` also use the [`cluster`], the guest images ([`guest_files`]), the process
//! helpers ([`processes`]) and the [`redis`] client.

// The private module `demo` uses `pub` between its files.
#![allow(unreachable_pub)]

pub mod cluster;
mod demo;
pub mod guest_files;
pub mod processes;
mod progress;
pub mod redis;

pub use demo::{DemoArgs, run};
pub use processes::{PARENT_PID_ENV, free_address};
pub use progress::ProgressDisplay;

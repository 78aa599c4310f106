//! `pollux demo`: runs a real service on a cluster, kills and shuts down its hosts, and checks what the clients saw.
//!
//! The tests and `pollux-lab` share the [`cluster`], the guest images ([`guest_files`]), the process helpers
//! ([`processes`]) and the [`redis`] client.

// Inside `demo`, `pub` means "visible to the other files".
#![allow(unreachable_pub)]

mod bar;
pub mod cluster;
mod demo;
pub mod guest_files;
pub mod processes;
pub mod redis;

pub use bar::Bar;
pub use demo::{DemoArgs, run};
pub use processes::{PARENT, free};

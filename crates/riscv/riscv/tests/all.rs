//! The machine, from outside.
//!
//! These files are one program, because each of its own would compile the same code again.

mod boot_files;
mod bound;
mod changes;
#[path = "chips/main.rs"]
mod chips;
mod freeze;
mod golden;
mod hostile;
mod isa_tests;
mod reset;
mod snapshots;
mod tiny;
#[path = "virtio/main.rs"]
mod virtio;
mod world;

//! Integration tests of the machine, built as one binary to save compile time.

mod boot_files;
mod changes;
#[path = "chips/main.rs"]
mod chips;
mod freeze;
mod golden;
mod hostile;
mod isa_tests;
mod reset;
mod run_latency;
mod snapshots;
mod tiny;
#[path = "virtio/main.rs"]
mod virtio;
mod world;

//! Integration tests of the machine, built as one binary to save compile time.

mod boot_files;
mod checkpoints;
#[path = "chips/main.rs"]
mod chips;
mod cow_snapshot;
mod golden;
mod harness;
mod hostile;
mod isa_tests;
mod reset;
mod run_latency;
mod snapshots;
mod tiny;
#[path = "virtio/main.rs"]
mod virtio;

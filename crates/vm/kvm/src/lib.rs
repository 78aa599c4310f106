//! An x86-64 machine on KVM. It boots a Linux kernel directly, and has a serial port, ACPI and virtio-mmio devices.
//!
//! [`KvmMachine`] implements the traits of `pollux-machine`. It is not deterministic, so only checkpoints can replicate
//! it. Only creating and running a machine need `/dev/kvm`. `docs/internals/kvm.md` describes the design.
//!
//! On other host architectures, the crate is empty.
#![cfg(target_arch = "x86_64")]

mod acpi;
mod board;
mod boot;
mod builder;
mod checkpoint;
mod cmos;
mod config;
mod cpu_model;
mod digest;
mod error;
mod hardware;
mod machine;
mod page_set;
mod seccomp;
mod snapshot;
mod state;
mod sys;
#[cfg(test)]
mod tests;
mod vm;

pub use boot::{Boot, is_bzimage};
pub use builder::Builder;
pub use config::{Config, MAX_RAM_BYTES, MAX_VCPUS, Reboot, VIRTIO_SLOTS};
pub use cpu_model::check_host;
pub use error::{BootError, HostError, SnapshotError};
pub use machine::KvmMachine;
pub use pollux_virtio::DeviceConfig;
pub use snapshot::FIRST_SECTION;
pub use vm::FAILURE_STATUS;

//! Host-side storage for the disks and volumes of workloads.
//!
//! - [`image`]: raw disk images, served by the threads of [`disk`].
//! - [`label`]: records which workload last wrote to an image.
//! - [`resync`]: copies disks to a new backup.
//! - [`verify`]: compares the disks of two replicas.
//! - [`volume`]: volume images of native workloads (sandboxed processes).
#![forbid(unsafe_code)]

mod dirty_map;
pub mod disk;
#[cfg(any(test, feature = "fault-injection"))]
pub mod fault;
pub mod image;
pub mod label;
pub mod resync;
pub mod verify;
pub mod volume;

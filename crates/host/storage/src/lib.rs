//! Host-side storage for the disks and volumes of workloads.
//!
//! - [`image`]: raw disk images, served by the threads of [`disk`].
//! - [`label`]: records which workload last wrote to an image.
//! - [`commit`]: how far an image is along its history.
//! - [`resync`]: copies disks to a new backup.
//! - [`scrub`]: finds and repairs damaged blocks.
//! - [`undo`]: rolls an interrupted resync back.
//! - [`verify`]: compares the disks of two replicas.
//! - [`volume`]: volume images of native workloads (sandboxed processes).
#![forbid(unsafe_code)]

pub mod commit;
mod dirty_map;
pub mod disk;
#[cfg(any(test, debug_assertions))]
pub mod fault;
pub mod image;
pub mod label;
pub mod resync;
pub mod scrub;
pub mod undo;
pub mod verify;
pub mod volume;

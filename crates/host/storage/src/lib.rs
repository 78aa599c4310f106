//! Disks on the host: raw [`image`]s and the threads that serve them ([`disk`]), the [`label`] that says which workload
//! wrote an image last, the copy to a joining backup ([`resync`]), the comparison between replicas ([`verify`]), and the
//! images of native workloads' [`volume`]s.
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

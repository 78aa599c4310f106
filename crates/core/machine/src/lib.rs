//! Traits that every kind of machine implements.
//!
//! Replication, recording and observation use only these traits, so they do not depend on a particular kind
//! of machine.
//!
//! Every machine can be run ([`Machine`]), replayed ([`Replayable`]), snapshotted while it runs ([`Freeze`])
//! and built from a snapshot ([`Restore`]). Each optional capability is a separate trait that a required
//! method returns as an `Option`: [`Preempt`], [`TrackChanges`], [`Inspect`]. None of these traits has a
//! default method, and all except [`Restore`] are object-safe.
//!
//! [`MemorySource`] allocates guest memory. [`Difference`] describes how two machines differ.
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;

mod boxed;
mod difference;
mod freeze;
mod machine;
mod memory;
mod replay;
mod restore;

pub use difference::Difference;
pub use freeze::{DeviceState, Freeze, Inspect, SnapshotChunks};
pub use machine::{Machine, Preempt, StopReason};
pub use memory::{HeapMemory, Memory, MemorySource};
pub use replay::{Replayable, TrackChanges};
pub use restore::{DiskLayout, MachineLayout, Restore, RestoreBuilder};

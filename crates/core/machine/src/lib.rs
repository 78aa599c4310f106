//! Traits that every kind of machine implements. A *machine* is a RISC-V VM or a native workload (a sandboxed Linux
//! process on a library OS).
//!
//! Replication, recording and observation use only these traits, so they do not depend on a particular kind of machine.
//!
//! Every machine can be run ([`Machine`]), replayed ([`Replayable`]), snapshotted while it runs ([`CowSnapshot`]) and
//! built from a snapshot ([`Restore`]). The optional capabilities are [`Preempt`], [`TrackChanges`] and [`Inspect`]; an
//! accessor returns `None` if the machine lacks the capability. All traits except [`Restore`] are object-safe.
//!
//! [`MemorySource`] allocates guest memory. [`Difference`] describes how two machines differ.
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;

mod boxed;
mod cow_snapshot;
mod difference;
mod machine;
mod memory;
mod pages;
mod pipeline;
mod replay;
mod restore;

pub use cow_snapshot::{CowSnapshot, DeviceState, Inspect, SnapshotChunks};
pub use difference::Difference;
pub use machine::{ComputationTimes, Machine, Preempt, StopReason};
pub use memory::{HeapMemory, Memory, MemorySource};
pub use pages::{LINE_BYTES, PageChange, PageEncoder, encode_page};
pub use pipeline::{AppliedInput, Pipeline};
pub use replay::{LogReaders, Replayable, ScheduleInputs, TrackChanges};
pub use restore::{DiskLayout, MachineLayout, Restore, RestoreBuilder};

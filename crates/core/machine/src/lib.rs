//! What Pollux needs of a machine, whatever kind of machine it is (DESIGN 1).
//!
//! Replication, recording and observation are written against these traits, so that none of them drags a kind of
//! machine along.
//!
//! Every machine can be run ([`Machine`]), replayed ([`Replayable`]), snapshotted while it runs ([`Freeze`]) and built from
//! a snapshot ([`Restore`]). A capability that only some kinds have is a trait of its own, which a required method returns
//! as an `Option`: [`Preempt`], [`TrackChanges`], [`Inspect`]. No trait has a default method, and all but [`Restore`] are
//! object-safe.
//!
//! [`MemorySource`] lends a machine memory; [`Difference`] says in what two machines differ.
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
pub use freeze::{DeviceState, Freeze, Inspect, Pieces};
pub use machine::{Machine, Preempt, Stop};
pub use memory::{Memory, MemorySource, OwnMemory};
pub use replay::{Replayable, TrackChanges};
pub use restore::{Build, DiskPart, Parts, Restore};

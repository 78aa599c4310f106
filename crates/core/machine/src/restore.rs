//! Restores a machine from a streamed snapshot, so that the snapshot is never held in memory next to the
//! machine.

use crate::{MemorySource, Replayable};
use alloc::boxed::Box;
use pollux_types::SlotId;

/// A machine that can be built from a snapshot.
pub trait Restore: Replayable + Sized {
    /// Name of this kind of machine. Two hosts compare it when they pair.
    const KIND: &'static str;

    /// Consumes the snapshot.
    type Builder: RestoreBuilder<Machine = Self>;

    /// Returns a builder that allocates guest memory from `memory`.
    fn builder(memory: Box<dyn MemorySource>) -> Self::Builder;

    /// Returns the properties that the host needs to run the machine.
    fn layout(&self) -> MachineLayout;
}

/// Builds a machine from a snapshot stream.
pub trait RestoreBuilder {
    /// The restored machine.
    type Machine;
    /// The reason for rejecting a snapshot.
    type Error: core::error::Error + Send + Sync + 'static;

    /// Consumes the next chunk of the snapshot.
    ///
    /// Fails if the bytes so far are not the start of a valid snapshot of this kind of machine, or if the host lacks a
    /// resource for it, such as memory.
    fn push(&mut self, bytes: &[u8]) -> Result<(), Self::Error>;

    /// Ends the stream and returns the machine.
    ///
    /// Fails if the snapshot is incomplete or invalid, or if the host cannot create the machine.
    fn finish(self) -> Result<Self::Machine, Self::Error>;
}

/// The properties of a machine that a host needs to run it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MachineLayout {
    /// Number of virtual CPUs.
    pub harts: u32,
    /// Size of guest memory in bytes.
    pub memory_bytes: u64,
    pub disks: alloc::vec::Vec<DiskLayout>,
}

/// A disk of a machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskLayout {
    pub slot: SlotId,
    /// Size in bytes.
    pub bytes: u64,
    /// Whether the disk is read-only for the guest.
    pub read_only: bool,
}

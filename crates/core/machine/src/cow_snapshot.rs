//! Copy-on-write snapshots. A snapshot is read as a stream while the machine continues to run.
//!
//! Invariants: the stream contains the state at the time when the snapshot began, regardless of later execution. The
//! extra memory is limited to one chunk of the stream, plus one copy of each page that the guest overwrote before the
//! page was read.
//!
//! The stream contains all state except memory, then the non-zero pages in ascending order, each with its page number.
//! The content is machine-specific and is wrapped in a versioned, checksummed container (`pollux_codec::snapshot`).

use crate::Replayable;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;
use pollux_types::{GuestAddr, Icount};

/// Pages per chunk of [`SnapshotChunks`]: 1 MiB, plus the page numbers.
const CHUNK_PAGES: usize = 256;

/// A machine that supports one copy-on-write snapshot at a time.
pub trait CowSnapshot: Replayable {
    /// Takes a copy-on-write snapshot of the current state and discards any earlier one. Excludes caches,
    /// host resources and queued outputs. Takes negligible time.
    fn begin_snapshot(&mut self);

    /// Scans up to `max_pages` more pages of the snapshot. Returns the encoded size in bytes once all pages
    /// have been scanned.
    fn compute_snapshot_size(&mut self, max_pages: usize) -> Option<u64>;

    /// Appends the next chunk of the snapshot: either non-memory state or up to `max_pages` pages, which are then
    /// freed. Returns false at the end. [`CowSnapshot::compute_snapshot_size`] must have completed first.
    fn read_snapshot(&mut self, max_pages: usize, out: &mut Vec<u8>) -> bool;

    /// Discards the snapshot.
    fn discard_snapshot(&mut self);

    /// Returns `Some` if the snapshot has a guest kernel and physical memory that can be inspected.
    fn inspector(&self) -> Option<&dyn Inspect>;
}

/// Read access to a copy-on-write snapshot. Pages that [`CowSnapshot::read_snapshot`] has freed are no longer
/// available.
pub trait Inspect: CowSnapshot {
    /// Returns whether every hart (virtual CPU) is in user mode or asleep. Kernel data structures are more likely to be
    /// consistent in a snapshot taken at such a time.
    fn is_quiescent(&self) -> bool;

    /// Returns the machine's logical clock at the time of the snapshot, or `None` if there is no snapshot to inspect.
    fn snapshot_icount(&self) -> Option<Icount>;

    /// Returns the guest physical address range of the snapshot's memory.
    fn inspect_range(&self) -> Range<u64>;

    /// Copies memory at a guest physical address into `buf`. Returns false if any part is outside the
    /// snapshot.
    #[must_use]
    fn inspect_memory(&self, addr: GuestAddr, buf: &mut [u8]) -> bool;

    /// Returns the registers of each hart as (name, value) pairs.
    fn inspect_harts(&self) -> Vec<Vec<(String, u64)>>;

    /// Returns the device sections as they are encoded in a snapshot.
    fn inspect_devices(&self) -> Vec<DeviceState>;
}

/// The state of one device, or of several devices of the same kind.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeviceState {
    /// Human-readable name.
    pub name: &'static str,
    /// Format version of `bytes`.
    pub version: u16,
    /// Encoded state.
    pub bytes: Vec<u8>,
}

/// Iterates over the snapshot of a paused machine in chunks.
#[derive(Debug)]
pub struct SnapshotChunks<'a, M: CowSnapshot + ?Sized> {
    machine: &'a mut M,
    bytes: u64,
}

impl<'a, M: CowSnapshot + ?Sized> SnapshotChunks<'a, M> {
    /// Begins a snapshot and computes its size.
    pub fn new(machine: &'a mut M) -> Self {
        machine.begin_snapshot();
        let bytes = loop {
            if let Some(bytes) = machine.compute_snapshot_size(usize::MAX) {
                break bytes;
            }
        };
        Self { machine, bytes }
    }

    /// Returns the total size of all chunks in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn machine(&mut self) -> &mut M {
        self.machine
    }
}

impl<M: CowSnapshot + ?Sized> Iterator for SnapshotChunks<'_, M> {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let mut chunk = Vec::new();
        while self.machine.read_snapshot(CHUNK_PAGES, &mut chunk) {
            if !chunk.is_empty() {
                return Some(chunk);
            }
        }
        None
    }
}

impl<M: CowSnapshot + ?Sized> Drop for SnapshotChunks<'_, M> {
    fn drop(&mut self) {
        self.machine.discard_snapshot();
    }
}

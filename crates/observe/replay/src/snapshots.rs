//! The in-memory snapshots from which a replay can restart.
//!
//! Pages are deduplicated by content. If the snapshots exceed their memory limit, every second one is
//! dropped.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use pollux_machine::{CowSnapshot, Machine, MemorySource, Restore, RestoreBuilder};
use pollux_riscv::RiscvMachine;
use pollux_types::Icount;
use xxhash_rust::xxh3::xxh3_128;

/// The approximate memory use of a saved position in a recording.
const POSITION_BYTES: usize = 1 << 20;

/// A page, or other state, of a snapshot.
type Chunk = Arc<[u8]>;

/// A machine at one instant, and its position in the recording.
pub(crate) struct Snapshot<P> {
    pub(crate) at: Icount,
    pub(crate) position: P,
    chunks: Vec<Chunk>,
}

/// All snapshots, in icount order.
pub(crate) struct Snapshots<P> {
    snapshots: Vec<Snapshot<P>>,
    chunks: BTreeMap<u128, Chunk>,
    bytes: usize,
    max_bytes: usize,
}

impl<P> Snapshots<P> {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self { snapshots: Vec::new(), chunks: BTreeMap::new(), bytes: 0, max_bytes }
    }

    /// Returns the latest snapshot at or before `at`.
    pub(crate) fn latest(&self, at: Icount) -> Option<&Snapshot<P>> {
        let next = self.snapshots.partition_point(|snapshot| snapshot.at <= at);
        self.snapshots.get(next.checked_sub(1)?)
    }

    /// Takes a snapshot of the machine's current state.
    pub(crate) fn take(&mut self, machine: &mut RiscvMachine, position: P) {
        let at = machine.icount();
        let index = self.snapshots.partition_point(|snapshot| snapshot.at < at);
        if self.snapshots.get(index).is_some_and(|existing| existing.at == at) {
            return;
        }
        machine.begin_snapshot();
        while machine.compute_snapshot_size(usize::MAX).is_none() {}
        let mut chunks = Vec::new();
        let mut chunk = Vec::new();
        while machine.read_snapshot(1, &mut chunk) {
            if !chunk.is_empty() {
                chunks.push(self.intern(&chunk));
                chunk.clear();
            }
        }
        machine.discard_snapshot();
        self.snapshots.insert(index, Snapshot { at, position, chunks });
        while self.bytes() > self.max_bytes && self.drop_every_second() {}
    }

    fn intern(&mut self, chunk: &[u8]) -> Chunk {
        let existing = self.chunks.entry(xxh3_128(chunk)).or_insert_with(|| {
            self.bytes += chunk.len();
            Arc::from(chunk)
        });
        // The hash is not cryptographic, so a guest could construct a collision.
        if **existing == *chunk { Arc::clone(existing) } else { Arc::from(chunk) }
    }

    /// Returns the total memory use.
    fn bytes(&self) -> usize {
        let lists = self.snapshots.iter().map(|snapshot| snapshot.chunks.len() * size_of::<Chunk>() + POSITION_BYTES);
        self.bytes + lists.sum::<usize>()
    }

    /// Drops every second snapshot, keeping the first. Returns false if none was dropped.
    fn drop_every_second(&mut self) -> bool {
        let count = self.snapshots.len();
        let mut index = 0;
        self.snapshots.retain(|_| {
            index += 1;
            index % 2 == 1
        });
        self.chunks.retain(|_, chunk| Arc::strong_count(chunk) > 1);
        self.bytes = self.chunks.values().map(|chunk| chunk.len()).sum();
        self.snapshots.len() < count
    }
}

impl<P> Snapshot<P> {
    /// Rebuilds the machine.
    pub(crate) fn restore(
        &self,
        memory: alloc::boxed::Box<dyn MemorySource>,
    ) -> Result<RiscvMachine, <<RiscvMachine as Restore>::Builder as RestoreBuilder>::Error> {
        let mut builder = RiscvMachine::builder(memory);
        self.chunks.iter().try_for_each(|chunk| builder.push(chunk))?;
        builder.finish()
    }
}

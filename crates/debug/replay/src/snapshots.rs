//! Instants that a replay can start from.
//!
//! Snapshots of one machine have most pages in common, so each page is kept once, by its content. What they may take
//! together is bounded: when it is too much, every second one goes.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use pollux_machine::{Build, Freeze, Machine, MemorySource, Restore};
use pollux_riscv::Computer;
use pollux_types::Icount;
use xxhash_rust::xxh3::xxh3_128;

/// Bytes that a place in a recording takes, about.
const PLACE_BYTES: usize = 1 << 20;

/// A piece of a snapshot: state, or a page.
type Piece = Arc<[u8]>;

/// A machine at an instant, and what its replay went on with.
pub(crate) struct Snapshot<P> {
    pub(crate) at: Icount,
    pub(crate) place: P,
    pieces: Vec<Piece>,
}

/// All of them, rising.
pub(crate) struct Snapshots<P> {
    all: Vec<Snapshot<P>>,
    pieces: BTreeMap<u128, Piece>,
    bytes: usize,
    bytes_max: usize,
}

impl<P> Snapshots<P> {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { all: Vec::new(), pieces: BTreeMap::new(), bytes: 0, bytes_max }
    }

    /// The latest one at or before an instant.
    pub(crate) fn latest(&self, at: Icount) -> Option<&Snapshot<P>> {
        let behind = self.all.partition_point(|snapshot| snapshot.at <= at);
        self.all.get(behind.checked_sub(1)?)
    }

    /// Takes one of the machine as it is.
    pub(crate) fn take(&mut self, machine: &mut Computer, place: P) {
        let at = machine.icount();
        let index = self.all.partition_point(|snapshot| snapshot.at < at);
        if self.all.get(index).is_some_and(|known| known.at == at) {
            return;
        }
        machine.freeze();
        while machine.measure_frozen(usize::MAX).is_none() {}
        let (mut pieces, mut piece) = (Vec::new(), Vec::new());
        while machine.read_frozen(1, &mut piece) {
            if !piece.is_empty() {
                pieces.push(self.keep(&piece));
                piece.clear();
            }
        }
        machine.thaw();
        self.all.insert(index, Snapshot { at, place, pieces });
        while self.bytes() > self.bytes_max && self.thin() {}
    }

    fn keep(&mut self, piece: &[u8]) -> Piece {
        let known = self.pieces.entry(xxh3_128(piece)).or_insert_with(|| {
            self.bytes += piece.len();
            Arc::from(piece)
        });
        // A guest may know two pages with one hash.
        if **known == *piece { Arc::clone(known) } else { Arc::from(piece) }
    }

    /// What all of them take, with their lists of pieces and what was read of the recording.
    fn bytes(&self) -> usize {
        let lists = self.all.iter().map(|snapshot| snapshot.pieces.len() * size_of::<Piece>() + PLACE_BYTES);
        self.bytes + lists.sum::<usize>()
    }

    /// Lets every second one go, but for the first. False: there is no other.
    fn thin(&mut self) -> bool {
        let count = self.all.len();
        let mut index = 0;
        self.all.retain(|_| {
            index += 1;
            index % 2 == 1
        });
        self.pieces.retain(|_, piece| Arc::strong_count(piece) > 1);
        self.bytes = self.pieces.values().map(|piece| piece.len()).sum();
        self.all.len() < count
    }
}

impl<P> Snapshot<P> {
    /// The machine again.
    pub(crate) fn restore(
        &self,
        memory: alloc::boxed::Box<dyn MemorySource>,
    ) -> Result<Computer, <<Computer as Restore>::Builder as Build>::Error> {
        let mut builder = Computer::builder(memory);
        self.pieces.iter().try_for_each(|piece| builder.push(piece))?;
        builder.finish()
    }
}

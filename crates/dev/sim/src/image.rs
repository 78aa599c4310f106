//! What a host's disk holds, and the map of changes beside it: the shipped one (`pollux_codec::changes`), so that a host
//! that was away gets only what differs.
//!
//! As on a host, a map outlives the process that kept it, and not a loss of power, nor a copy that somebody makes by hand.

use crate::machines::BLOCK;
use pollux_codec::changes::Map;
use pollux_codec::mirror::Point;
use std::collections::BTreeSet;
use std::ops::Range;

/// An image. What the map calls an extent is a block here.
#[derive(Clone, Debug)]
pub(crate) struct Image {
    pub(crate) bytes: Vec<u8>,
    changes: Map,
}

impl Image {
    /// Somebody has put this there.
    pub(crate) fn new(bytes: Vec<u8>) -> Self {
        Self { changes: Map::new(bytes.len().div_ceil(BLOCK)), bytes }
    }

    /// The host has lost its power: the map may lack what was written last.
    pub(crate) fn forget_changes(&mut self) {
        self.changes = Map::new(self.changes.stamps.len());
    }

    /// These bytes are about to be written.
    pub(crate) fn mark(&mut self, bytes: &Range<u64>) {
        self.changes.mark(bytes.start as usize / BLOCK..(bytes.end as usize).div_ceil(BLOCK));
    }

    /// A copy that is made writes this.
    pub(crate) fn take(&mut self, offset: u64, bytes: &[u8]) {
        self.mark(&(offset..offset + bytes.len() as u64));
        self.bytes[offset as usize..][..bytes.len()].copy_from_slice(bytes);
    }

    /// It is equal to another host's now.
    pub(crate) fn begin(&mut self, point: Point) {
        self.changes.begin(point);
    }

    /// Where it may differ from another host's, by what both have written since they were equal. `None`: nobody knows.
    pub(crate) fn since_equal(&self, other: &Self) -> Option<Vec<Range<usize>>> {
        let common = |point: &Point| other.changes.since(point).zip(self.changes.since(point));
        let (theirs, ours) = self.changes.head.points.iter().find_map(common)?;
        let runs = theirs.into_iter().chain(ours);
        let blocks: BTreeSet<_> = runs.flat_map(|(first, number)| first..first + number).collect();
        Some(blocks.into_iter().map(|block| block as usize * BLOCK..(block as usize + 1) * BLOCK).collect())
    }
}

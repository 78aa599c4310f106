//! A host's disk image and its dirty map (the production `pollux_codec::dirty_map`), which lets a returning
//! host resync only the changed blocks.
//!
//! As on a real host, the dirty map survives a process exit, but not a power loss or a manual copy.

use crate::machines::BLOCK_BYTES;
use pollux_codec::dirty_map::DirtyMap;
use pollux_codec::resync::SyncPoint;
use std::collections::BTreeSet;
use std::ops::Range;

/// A disk image. Each extent in the dirty map is one block.
#[derive(Clone, Debug)]
pub(crate) struct Image {
    pub(crate) bytes: Vec<u8>,
    dirty_map: DirtyMap,
}

impl Image {
    /// Creates an image with an empty dirty map.
    pub(crate) fn new(bytes: Vec<u8>) -> Self {
        Self { dirty_map: DirtyMap::new(bytes.len().div_ceil(BLOCK_BYTES)), bytes }
    }

    /// Discards the dirty map after a power loss, because it may lack the latest writes.
    pub(crate) fn reset_dirty_map(&mut self) {
        self.dirty_map = DirtyMap::new(self.dirty_map.extent_eras.len());
    }

    /// Marks a byte range as dirty before it is written.
    pub(crate) fn mark_dirty(&mut self, bytes: &Range<u64>) {
        self.dirty_map.mark_dirty(bytes.start as usize / BLOCK_BYTES..(bytes.end as usize).div_ceil(BLOCK_BYTES));
    }

    /// Writes data received during a resync.
    pub(crate) fn write(&mut self, offset: u64, bytes: &[u8]) {
        self.mark_dirty(&(offset..offset + bytes.len() as u64));
        self.bytes[offset as usize..][..bytes.len()].copy_from_slice(bytes);
    }

    /// Records that the image now equals another host's image.
    pub(crate) fn add_sync_point(&mut self, point: SyncPoint) {
        self.dirty_map.begin_era(point);
    }

    /// Returns the ranges that either image wrote since a common sync point, or `None` if they have no such
    /// point.
    pub(crate) fn differing_ranges(&self, other: &Self) -> Option<Vec<Range<usize>>> {
        let dirty_since = |point: &SyncPoint| other.dirty_map.dirty_since(point).zip(self.dirty_map.dirty_since(point));
        let (remote, local) = self.dirty_map.header.sync_points.iter().find_map(dirty_since)?;
        let runs = remote.into_iter().chain(local);
        let blocks: BTreeSet<_> = runs.flat_map(|(first, count)| first..first + count).collect();
        Some(blocks.into_iter().map(|block| block as usize * BLOCK_BYTES..(block as usize + 1) * BLOCK_BYTES).collect())
    }
}

//! One pass over the data of a volume that a workload is using.

use crate::resync::WriteTracker;
use crate::volume::{Volume, VolumeError};
use pollux_volume::{BLOCK_BYTES, Extent, checksum, extents};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::PoisonError;

/// The most blocks that one pass adds to the damage map. The next pass finds the others.
const MAX_SUSPECTS: usize = 1 << 16;

/// Where a scan reads from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Caching {
    /// From the host's page cache, as the workload and a resync do.
    Cached,
    /// From the device, if the file system allows that. A cached page would hide damage below it.
    Direct,
}

/// A pass in progress. Call [`Scan::step`] until it returns `None`, and then [`Scan::finish`].
pub(crate) struct Scan {
    tracker: WriteTracker,
    caching: Caching,
    volume: Volume,
    /// The extents that are left, with their inodes. The last one has the lowest offset.
    remaining: Vec<(u64, Extent)>,
    /// The checksum of each block that does not match it, by offset.
    suspects: BTreeMap<u64, u32>,
}

fn open_volume(tracker: &WriteTracker, caching: Caching) -> Result<Volume, VolumeError> {
    let closed = |error| VolumeError::File { path: tracker.path().into(), source: io::Error::other(error) };
    let written = *tracker.written_log();
    let volume = Volume::open_live(&*tracker.image().map_err(closed)?, caching == Caching::Direct)?;
    volume.check_contains(&written)?;
    Ok(volume)
}

impl Scan {
    /// Reads the log, and plans to check the extents for whose bytes `is_wanted` returns true. Fails with
    /// [`VolumeError::Damaged`] if the log is damaged, or lacks a commit that this replica has flushed.
    pub(crate) fn start(
        tracker: &WriteTracker,
        caching: Caching,
        is_wanted: impl Fn(&Range<u64>) -> bool,
    ) -> Result<Self, VolumeError> {
        let volume = open_volume(tracker, caching)?;
        let mut remaining = Vec::new();
        for (id, node) in volume.tree.nodes.iter() {
            for extent in extents(node.blocks.range(0..u64::MAX)) {
                if is_wanted(&(extent.offset..extent.offset + u64::from(extent.bytes()))) {
                    remaining.push((id, extent));
                }
            }
        }
        remaining.sort_unstable_by_key(|(_, extent)| std::cmp::Reverse(extent.offset));
        Ok(Self { tracker: tracker.clone(), caching, volume, remaining, suspects: BTreeMap::new() })
    }

    /// Checks the next extent, and returns its length in bytes.
    pub(crate) fn step(&mut self) -> Option<u64> {
        let (id, extent) = self.remaining.pop()?;
        let is_intact = matches!(self.volume.read(extent), Ok((_, true)));
        if !is_intact && self.suspects.len() < MAX_SUSPECTS {
            let blocks = self.volume.tree.nodes[&id].blocks.range(extent.page..extent.page + extent.pages);
            for (_, block) in blocks {
                let offset = u64::from(block.number) * BLOCK_BYTES;
                if !is_block_intact(&self.volume, offset, block.checksum) {
                    self.suspects.insert(offset, block.checksum);
                }
            }
        }
        Some(extent.bytes().into())
    }

    /// Makes the damage map list the blocks that are still damaged, of this pass and of earlier ones.
    pub(crate) fn finish(self) -> Result<(), VolumeError> {
        let damage = self.tracker.damage();
        let _confirming = damage.confirmation.lock().unwrap_or_else(PoisonError::into_inner);
        let suspects = damage.add_suspects(self.suspects);
        if suspects.is_empty() {
            return Ok(());
        }
        drop(self.volume);
        let volume = open_volume(&self.tracker, self.caching)?;
        let mut files = BTreeMap::new();
        for (path, node) in volume.inodes() {
            for (_, block) in node.blocks.range(0..u64::MAX) {
                let offset = u64::from(block.number) * BLOCK_BYTES;
                if suspects.get(&offset) == Some(&block.checksum) && !is_block_intact(&volume, offset, block.checksum) {
                    files.insert(offset, path.clone());
                }
            }
        }
        damage.confirm(files);
        Ok(())
    }

    /// Runs the rest of the pass without a pause.
    pub(crate) fn run(mut self) -> Result<(), VolumeError> {
        while self.step().is_some() {}
        self.finish()
    }
}

/// A block that the device cannot read counts as damaged: writing it makes the device replace the sector.
fn is_block_intact(volume: &Volume, offset: u64, expected: u32) -> bool {
    volume.read_bytes(offset, BLOCK_BYTES as usize).is_ok_and(|data| checksum(&data) as u32 == expected)
}

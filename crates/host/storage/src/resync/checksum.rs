//! Checksums of a disk range at one instant, computed while the guest keeps writing.
//!
//! A marker in the disk's queue defines the instant. A background thread reads the range in order, and the
//! disk thread checksums any unread part before overwriting it. Two hosts that have performed the same
//! requests up to a log record therefore get equal checksums unless their images differ. [`crate::verify`]
//! compares them.

use super::blocks::BlockSet;
use crate::image::DiskImage;
use pollux_codec::resync::{BLOCK_BYTES, EXTENT_BYTES};
use pollux_types::DiskRange;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum number of checksums for one range.
pub const MAX_CHECKSUMS: u64 = 1024;

/// Returns the number of bytes that each checksum covers in a range of `len` bytes.
#[must_use]
pub const fn chunk_bytes(len: u64) -> u64 {
    let unit = unit_bytes(len);
    let chunk = len.div_ceil(MAX_CHECKSUMS).next_multiple_of(unit);
    if chunk == 0 { unit } else { chunk }
}

/// Returns the size of one read, which is small so that a concurrent write is delayed only briefly.
const fn unit_bytes(len: u64) -> u64 {
    if len > MAX_CHECKSUMS * BLOCK_BYTES { EXTENT_BYTES } else { BLOCK_BYTES }
}

/// Receives the checksums. An empty vector means that the disk could not be read.
pub(crate) type ChecksumCallback = Box<dyn FnOnce(Vec<u64>) + Send>;

/// A checksum computation in progress.
pub(crate) struct ChecksumJob {
    range: DiskRange,
    /// Read units that have not been checksummed yet.
    pending: BlockSet,
    /// All units before this one are done.
    cursor: u64,
    checksums: Vec<u64>,
    callback: Option<ChecksumCallback>,
}

impl std::fmt::Debug for ChecksumJob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ChecksumJob").field("range", &self.range).finish_non_exhaustive()
    }
}

impl ChecksumJob {
    pub(crate) fn new(range: DiskRange, image: &DiskImage, callback: ChecksumCallback) -> Self {
        let len = range.len.min(image.bytes().saturating_sub(range.offset));
        let range = DiskRange { len, ..range };
        let units = len.div_ceil(unit_bytes(len));
        let mut pending = BlockSet::new(units);
        pending.insert(0..units);
        let checksums = vec![0; len.div_ceil(chunk_bytes(len)) as usize];
        Self { range, pending, cursor: 0, checksums, callback: Some(callback) }
    }

    /// Checksums the pending units in `bytes` before they are overwritten.
    pub(crate) fn before_write(&mut self, image: &DiskImage, bytes: &Range<u64>) {
        let unit = unit_bytes(self.range.len);
        let start = self.range.offset;
        let first = bytes.start.saturating_sub(start) / unit;
        let end = bytes.end.saturating_sub(start).div_ceil(unit);
        let mut position = first;
        while let Some(run) = self.pending.first_run(position..end, 1) {
            position = run.end;
            self.checksum_unit(image, run.start);
        }
    }

    /// Checksums the next unit. Returns false once the job is complete and the callback has been called.
    pub(crate) fn step(&mut self, image: &DiskImage) -> bool {
        if let Some(run) = self.pending.next_run(self.cursor, 1) {
            self.cursor = run.end;
            self.checksum_unit(image, run.start);
        }
        if self.pending.count() == 0
            && let Some(callback) = self.callback.take()
        {
            callback(std::mem::take(&mut self.checksums));
        }
        self.callback.is_some()
    }

    fn checksum_unit(&mut self, image: &DiskImage, index: u64) {
        let DiskRange { id, offset, len, .. } = self.range;
        let unit = unit_bytes(len);
        let chunk = chunk_bytes(len);
        let position = index * unit;
        let Ok(content) = image.read(offset + position, unit.min(len - position) as usize) else {
            // Report the read error as an empty result.
            self.pending = BlockSet::default();
            self.checksums = Vec::new();
            return;
        };
        self.pending.remove(index..index + 1);
        // Addition is commutative, so the units of a chunk can be processed in any order.
        if let Some(checksum) = self.checksums.get_mut((position / chunk) as usize) {
            *checksum = checksum.wrapping_add(xxh3_64_with_seed(&content, id ^ index));
        }
    }
}

//! Reads a volume: selects the current log, replays it and finds its tail.
//!
//! The caller performs the read that [`VolumeReader::next_read`] returns and passes the data to [`VolumeReader::feed`],
//! until no read is left. A partly written last transaction is discarded, and corruption before it is reported. No
//! input causes a panic.
//!
//! The *horizon* is the offset in the superblock that no transaction extends beyond.

use crate::record::{HEADER_BYTES, TransactionHeader};
use crate::superblock::{Superblock, area};
use crate::writer::LogTail;
use crate::{BLOCK_BYTES, Record, VolumeTree, checksum};
use alloc::vec::Vec;
use core::fmt;
use core::ops::Range;

/// Maximum size of one read.
const READ_BYTES: u64 = 1 << 20;

/// The error returned when a volume cannot be read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Corruption {
    /// Image offset at which the corruption starts.
    pub offset: u64,
    /// Description of the problem.
    pub reason: &'static str,
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (byte {})", self.reason, self.offset)
    }
}

impl core::error::Error for Corruption {}

/// The position at which a writer continues the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogPosition {
    pub(crate) superblock: Superblock,
    /// Slot of the current superblock.
    pub(crate) slot: u64,
    pub(crate) tail: LogTail,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReadStage {
    Superblocks,
    Log,
    /// The next transaction is invalid. Scan from this offset for a later one.
    Scan(u64),
    Done,
}

/// Replays a volume image into a [`VolumeTree`].
#[derive(Debug)]
pub struct VolumeReader {
    image_bytes: u64,
    stage: ReadStage,
    tree: VolumeTree,
    /// Data that has been read but not yet consumed.
    buffer: Vec<u8>,
    buffer_offset: u64,
    position: Option<LogPosition>,
    /// Image offset that no transaction extends beyond.
    horizon: u64,
}

impl VolumeReader {
    /// Creates a reader for an image of `image_bytes` whose files may use up to `max_pages` pages.
    #[must_use]
    pub fn new(image_bytes: u64, max_pages: u64) -> Self {
        let tree = VolumeTree::new(max_pages);
        Self {
            image_bytes,
            stage: ReadStage::Superblocks,
            tree,
            buffer: Vec::new(),
            buffer_offset: 0,
            position: None,
            horizon: 0,
        }
    }

    /// Returns the offset and length of the next read, or `None` when done.
    #[must_use]
    pub fn next_read(&self) -> Option<(u64, u32)> {
        let at = self.buffer_offset + self.buffer.len() as u64;
        let area = self.position.map_or(0..0, |position| area(self.image_bytes, position.superblock.area));
        let len = match self.stage {
            ReadStage::Superblocks => 2 * BLOCK_BYTES,
            ReadStage::Done => return None,
            ReadStage::Scan(_) => (self.horizon - at.min(self.horizon)).min(READ_BYTES),
            // Only the rest of a started transaction is expected beyond the horizon.
            ReadStage::Log if at >= self.horizon && self.buffer.is_empty() => BLOCK_BYTES,
            ReadStage::Log => (area.end - at).min(READ_BYTES),
        };
        Some((at, len as u32))
    }

    /// Consumes the data of the read that [`Self::next_read`] requested.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<(), Corruption> {
        self.buffer.extend_from_slice(bytes);
        loop {
            let progressed = match (self.stage, self.position) {
                (ReadStage::Superblocks, _) | (_, None) => self.read_superblocks()?,
                (ReadStage::Log, Some(position)) => self.read_transaction(position)?,
                (ReadStage::Scan(at), Some(position)) => self.scan_for_later_transaction(at, position)?,
                (ReadStage::Done, _) => false,
            };
            if !progressed {
                return Ok(());
            }
        }
    }

    /// Returns the files and the log position. After corruption, returns the files recovered so far and no
    /// position.
    #[must_use]
    pub fn into_parts(mut self) -> (VolumeTree, Option<LogPosition>) {
        if self.stage != ReadStage::Done {
            self.tree.salvage();
            self.position = None;
        }
        (self.tree, self.position)
    }

    fn read_superblocks(&mut self) -> Result<bool, Corruption> {
        let (superblock, slot) = Superblock::select_newest(&self.buffer, self.image_bytes)
            .map_err(|reason| Corruption { offset: 0, reason })?;
        let Range { start: at, end: area_end } = area(self.image_bytes, superblock.area);
        // The corrupt superblock may have been the newer one, with a larger horizon.
        self.horizon = if Superblock::is_corrupt(&self.buffer, 1 - slot) { area_end } else { superblock.horizon };
        self.position = Some(LogPosition { superblock, slot, tail: LogTail { sequence_number: 1, offset: at } });
        (self.buffer, self.buffer_offset, self.stage) = (Vec::new(), at, ReadStage::Log);
        Ok(false)
    }

    /// Applies the next transaction. Returns `false` if more data is needed.
    fn read_transaction(&mut self, position: LogPosition) -> Result<bool, Corruption> {
        let LogPosition { superblock, tail, .. } = position;
        let remaining = area(self.image_bytes, superblock.area).end - tail.offset;
        let available = &self.buffer[(tail.offset - self.buffer_offset) as usize..];
        if available.is_empty() && remaining > 0 {
            self.discard_before(tail.offset);
            return Ok(false);
        }
        let header = TransactionHeader::parse(available).filter(|header| {
            let is_next = (header.sequence_number, header.offset) == (tail.sequence_number, tail.offset);
            // The initial superblock has no volume ID. If a log exists anyway, the superblock with the ID was
            // corrupted.
            let is_match = header.volume_id == superblock.id || superblock.id == 0 && header.sequence_number == 1;
            is_next && is_match && header.generation == superblock.generation
        });
        let Some(header) = header else { return self.handle_log_end(position) };
        let padded_len = header.len.saturating_add(HEADER_BYTES as u64).checked_next_multiple_of(BLOCK_BYTES);
        let Some(padded_len) = padded_len.filter(|&padded_len| padded_len <= remaining) else {
            return self.handle_log_end(position);
        };
        if (available.len() as u64) < padded_len {
            self.discard_before(tail.offset);
            return Ok(false);
        }
        let mut records = &available[HEADER_BYTES..HEADER_BYTES + header.len as usize];
        if checksum(records) != header.checksum {
            return self.handle_log_end(position);
        }
        while !records.is_empty() {
            let (record, rest) = postcard::take_from_bytes::<Record<'_>>(records)
                .map_err(|_| Corruption { offset: tail.offset, reason: "unknown record type" })?;
            self.tree.apply(&record).map_err(|reason| Corruption { offset: tail.offset, reason })?;
            records = rest;
        }
        let tail = LogTail { sequence_number: tail.sequence_number + 1, offset: tail.offset + padded_len };
        self.position =
            Some(LogPosition { tail, superblock: Superblock { id: header.volume_id, ..superblock }, ..position });
        Ok(true)
    }

    fn discard_before(&mut self, at: u64) {
        self.buffer.drain(..(at - self.buffer_offset) as usize);
        self.buffer_offset = at;
    }

    /// Handles a missing or invalid transaction at the tail of the log.
    fn handle_log_end(&mut self, position: LogPosition) -> Result<bool, Corruption> {
        // An unused volume must be all zeros.
        let is_new = position.superblock.id == 0;
        if position.tail.sequence_number <= position.superblock.last_durable
            || is_new && self.buffer.iter().any(|&byte| byte != 0)
        {
            return Err(Corruption { offset: position.tail.offset, reason: "log is corrupt" });
        }
        self.stage = ReadStage::Scan(position.tail.offset + BLOCK_BYTES);
        Ok(true)
    }

    /// Scans for a later transaction. If one exists, the invalid transaction was once durable, so the log is
    /// corrupt.
    fn scan_for_later_transaction(&mut self, mut at: u64, position: LogPosition) -> Result<bool, Corruption> {
        let LogPosition { superblock, tail, .. } = position;
        while at < self.horizon {
            let Some(available) =
                self.buffer.get((at - self.buffer_offset) as usize..).filter(|available| !available.is_empty())
            else {
                (self.buffer, self.buffer_offset, self.stage) = (Vec::new(), at, ReadStage::Scan(at));
                return Ok(false);
            };
            let is_later = |header: TransactionHeader| {
                (header.volume_id, header.generation, header.offset) == (superblock.id, superblock.generation, at)
                    && header.sequence_number > tail.sequence_number
            };
            if TransactionHeader::parse(available).is_some_and(is_later) {
                return Err(Corruption { offset: tail.offset, reason: "log is corrupt" });
            }
            at += BLOCK_BYTES;
        }
        self.tree.prune_and_validate().map_err(|reason| Corruption { offset: tail.offset, reason })?;
        (self.buffer, self.stage) = (Vec::new(), ReadStage::Done);
        Ok(false)
    }
}

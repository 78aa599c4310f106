//! Reads a volume: selects the current log, replays it and finds its tail.
//!
//! The caller performs the read that [`VolumeReader::next_read`] returns and passes the data to [`VolumeReader::feed`],
//! until no read is left. A partly written last transaction is discarded, and corruption before it is reported. No
//! input causes a panic.
//!
//! The *horizon* is the offset in the superblock that no transaction extends beyond.

use crate::record::{HEADER_BYTES, TransactionHeader};
use crate::space::FreeSpace;
use crate::superblock::Superblock;
use crate::writer::LogTail;
use crate::{BLOCK_BYTES, Block, Extent, Geometry, Record, VolumeTree, checksum, extent_checksum, extents};
use alloc::vec::Vec;
use core::fmt;
use core::ops::Range;
use serde::{Deserialize, Serialize};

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

/// The state from which a writer continues.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LogPosition {
    pub(crate) superblock: Superblock,
    /// Slot of the current superblock.
    pub(crate) slot: u64,
    pub(crate) tail: LogTail,
    pub(crate) space: FreeSpace,
    /// At the tail is a valid transaction whose data is not all on the disk.
    pub(crate) has_incomplete_transaction: bool,
}

impl LogPosition {
    /// Returns the sizes of the volume.
    #[must_use]
    pub fn geometry(&self) -> Geometry {
        self.superblock.geometry
    }

    /// Returns how many commits and compactions the volume has had.
    #[must_use]
    pub fn commit_number(&self) -> u64 {
        self.superblock.commit_number(self.tail.sequence_number)
    }
}

/// The latest transaction that has been read. It is applied once it is known to be complete.
#[derive(Debug, Serialize, Deserialize)]
struct Unapplied {
    start: LogTail,
    #[serde(with = "serde_bytes")]
    records: Vec<u8>,
}

impl Unapplied {
    fn for_each_record(&self, mut visit: impl FnMut(Record<'_>) -> Result<(), &'static str>) -> Result<(), Corruption> {
        let mut rest = &self.records[..];
        let corruption = |reason| Corruption { offset: self.start.offset, reason };
        while !rest.is_empty() {
            let record;
            (record, rest) = postcard::take_from_bytes(rest).map_err(|_| corruption("unknown record type"))?;
            visit(record).map_err(corruption)?;
        }
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum ReadStage {
    Superblocks,
    Log,
    /// The next transaction is invalid. Scan from this offset for a later one.
    Scan(u64),
    /// One flush covers a transaction and its data, so the data of the last one may be missing.
    Data,
    Done,
}

/// Replays a volume image into a [`VolumeTree`].
#[derive(Debug, Serialize, Deserialize)]
pub struct VolumeReader {
    image_bytes: u64,
    stage: ReadStage,
    tree: VolumeTree,
    /// Data that has been read but not yet consumed.
    #[serde(with = "serde_bytes")]
    buffer: Vec<u8>,
    buffer_offset: u64,
    position: LogPosition,
    /// Image offset that no transaction extends beyond.
    horizon: u64,
    unapplied: Option<Unapplied>,
    /// The data of the last transaction that has yet to be checked.
    unchecked: Vec<Extent>,
    /// The last invalid transaction that was read a second time.
    reread_offset: Option<u64>,
    is_live: bool,
}

impl VolumeReader {
    /// Creates a reader for an image of `image_bytes`.
    #[must_use]
    pub fn new(image_bytes: u64) -> Self {
        let superblock = Superblock::default();
        let space = FreeSpace::default();
        let tail = LogTail { sequence_number: 1, offset: 0 };
        Self {
            image_bytes,
            stage: ReadStage::Superblocks,
            tree: VolumeTree::default(),
            buffer: Vec::new(),
            buffer_offset: 0,
            position: LogPosition { superblock, slot: 0, tail, space, has_incomplete_transaction: false },
            horizon: 0,
            unapplied: None,
            unchecked: Vec::new(),
            reread_offset: None,
            is_live: false,
        }
    }

    /// Creates a reader for an image that a workload is writing. No power failure has interrupted its last transaction,
    /// so that one is kept even if its data is damaged.
    #[must_use]
    pub fn for_live_image(image_bytes: u64) -> Self {
        Self { is_live: true, ..Self::new(image_bytes) }
    }

    /// Returns the offset and length of the next read, or `None` when done.
    #[must_use]
    pub fn next_read(&self) -> Option<(u64, u32)> {
        let at = self.buffer_offset + self.buffer.len() as u64;
        let area = self.position.superblock.log_area();
        let len = match self.stage {
            ReadStage::Superblocks => 2 * BLOCK_BYTES,
            ReadStage::Data | ReadStage::Done => return self.unchecked.last().map(|next| (next.offset, next.bytes())),
            ReadStage::Scan(_) => (self.horizon - at.min(self.horizon)).min(READ_BYTES),
            // Only the rest of a started transaction is expected beyond the horizon.
            ReadStage::Log if at >= self.horizon && self.buffer.is_empty() => BLOCK_BYTES,
            ReadStage::Log => (area.end - at).min(READ_BYTES),
        };
        Some((at, len as u32))
    }

    /// Consumes the data of the read that [`Self::next_read`] requested.
    ///
    /// Fails with the offset and the reason if no superblock is usable, if the log is damaged before its end, or if
    /// its records do not form a valid tree. An incomplete last transaction is no error.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<(), Corruption> {
        if let Some(extent) = self.unchecked.pop() {
            if let Some(last) = &self.unapplied
                && extent_checksum(bytes) != extent.checksum
            {
                self.position.tail = last.start;
                self.unapplied = None;
                self.position.has_incomplete_transaction = true;
                self.unchecked.clear();
            }
        } else {
            self.buffer.extend_from_slice(bytes);
        }
        loop {
            let progressed = match self.stage {
                ReadStage::Superblocks => self.read_superblocks()?,
                ReadStage::Log => self.read_transaction()?,
                ReadStage::Scan(at) => self.scan_for_later_transaction(at)?,
                ReadStage::Data if self.unchecked.is_empty() => return self.finish(),
                ReadStage::Data | ReadStage::Done => false,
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
            // The caller has seen the corruption already. The records before it are still worth salvaging.
            let _ = self.apply_transaction();
            self.tree.salvage();
        }
        (self.tree, (self.stage == ReadStage::Done).then_some(self.position))
    }

    fn read_superblocks(&mut self) -> Result<bool, Corruption> {
        let (superblock, slot) = Superblock::select_newest(&self.buffer, self.image_bytes)
            .map_err(|reason| Corruption { offset: 0, reason })?;
        let Range { start: at, end: area_end } = superblock.log_area();
        // The corrupt superblock may have been the newer one, with a larger horizon.
        self.horizon = if Superblock::is_corrupt(&self.buffer, 1 - slot) { area_end } else { superblock.horizon };
        self.position.superblock = superblock;
        self.position.slot = slot;
        self.position.tail.offset = at;
        self.buffer = Vec::new();
        self.buffer_offset = at;
        self.stage = ReadStage::Log;
        Ok(false)
    }

    /// Reads the next transaction. Returns `false` if more data is needed.
    fn read_transaction(&mut self) -> Result<bool, Corruption> {
        let LogPosition { superblock, tail, .. } = self.position;
        let remaining = superblock.log_area().end - tail.offset;
        let available = &self.buffer[(tail.offset - self.buffer_offset) as usize..];
        if available.is_empty() && remaining > 0 {
            self.discard_before(tail.offset);
            return Ok(false);
        }
        let header = TransactionHeader::parse(available).filter(|header| {
            let is_next = (header.sequence_number, header.offset) == (tail.sequence_number, tail.offset);
            // The initial superblock has no volume ID. If a log exists anyway, the superblock with the ID was
            // corrupted.
            let is_match = header.volume_id == superblock.id || (superblock.id == 0 && header.sequence_number == 1);
            is_next && is_match && header.generation == superblock.generation
        });
        let Some(header) = header else { return self.handle_log_end() };
        let padded_len = header.len.saturating_add(HEADER_BYTES as u64).checked_next_multiple_of(BLOCK_BYTES);
        let Some(padded_len) = padded_len.filter(|&padded_len| padded_len <= remaining) else {
            return self.handle_log_end();
        };
        if (available.len() as u64) < padded_len {
            self.discard_before(tail.offset);
            return Ok(false);
        }
        let records = &available[HEADER_BYTES..HEADER_BYTES + header.len as usize];
        if checksum(records) != header.checksum {
            return self.handle_log_end();
        }
        let records = records.to_vec();
        self.apply_transaction()?;
        self.unapplied = Some(Unapplied { start: tail, records });
        self.position.tail = LogTail { sequence_number: tail.sequence_number + 1, offset: tail.offset + padded_len };
        self.position.superblock.id = header.volume_id;
        Ok(true)
    }

    fn apply_transaction(&mut self) -> Result<(), Corruption> {
        let Some(transaction) = self.unapplied.take() else { return Ok(()) };
        transaction.for_each_record(|record| {
            if let Record::Blocks { entries, .. } = record {
                let mark = &mut self.position.superblock.high_water_mark;
                *mark = Block::decode(entries).map(|block| u64::from(block.number) + 1).fold(*mark, u64::max);
            }
            self.tree.apply(&record)
        })
    }

    fn discard_before(&mut self, at: u64) {
        self.buffer.drain(..(at - self.buffer_offset) as usize);
        self.buffer_offset = at;
    }

    /// Handles a missing or invalid transaction at the tail of the log.
    fn handle_log_end(&mut self) -> Result<bool, Corruption> {
        let position = &self.position;
        // An unused volume must be all zeros.
        let is_new = position.superblock.id == 0;
        if position.tail.sequence_number <= position.superblock.last_durable
            || (is_new && self.buffer.iter().any(|&byte| byte != 0))
        {
            return Err(Corruption { offset: position.tail.offset, reason: "log is corrupt" });
        }
        self.stage = ReadStage::Scan(position.tail.offset + BLOCK_BYTES);
        Ok(true)
    }

    /// Scans for a later transaction. If one exists, the invalid transaction was once durable, so the log is
    /// corrupt.
    fn scan_for_later_transaction(&mut self, mut at: u64) -> Result<bool, Corruption> {
        let LogPosition { superblock, tail, .. } = self.position;
        while at < self.horizon {
            let Some(available) =
                self.buffer.get((at - self.buffer_offset) as usize..).filter(|available| !available.is_empty())
            else {
                self.buffer = Vec::new();
                self.buffer_offset = at;
                self.stage = ReadStage::Scan(at);
                return Ok(false);
            };
            let is_later = |header: TransactionHeader| {
                (header.volume_id, header.generation, header.offset) == (superblock.id, superblock.generation, at)
                    && header.sequence_number > tail.sequence_number
            };
            if TransactionHeader::parse(available).is_some_and(is_later) {
                // A workload may have appended both since the tail was read.
                if self.reread_offset != Some(tail.offset) {
                    self.reread_offset = Some(tail.offset);
                    self.buffer = Vec::new();
                    self.buffer_offset = tail.offset;
                    self.stage = ReadStage::Log;
                    return Ok(false);
                }
                return Err(Corruption { offset: tail.offset, reason: "log is corrupt" });
            }
            at += BLOCK_BYTES;
        }
        self.buffer = Vec::new();
        self.stage = ReadStage::Data;
        let mut blocks = Vec::new();
        if let Some(last) = &self.unapplied
            && last.start.sequence_number > superblock.last_durable
            && !self.is_live
        {
            last.for_each_record(|record| {
                if let Record::Blocks { entries, .. } = record {
                    blocks.extend(Block::decode(entries).map(|block| (u64::from(block.number), block)));
                }
                Ok(())
            })?;
        }
        // `finish` reports the others.
        blocks.retain(|(number, _)| superblock.geometry.data_blocks().contains(number));
        self.unchecked = extents(blocks.into_iter()).collect();
        Ok(true)
    }

    fn finish(&mut self) -> Result<(), Corruption> {
        self.apply_transaction()?;
        let LogPosition { superblock, tail, .. } = self.position;
        let corruption = |reason| Corruption { offset: tail.offset, reason };
        self.tree.prune_and_validate().map_err(corruption)?;
        let blocks = self.tree.nodes.values().flat_map(|node| node.blocks.range(0..u64::MAX));
        let used = blocks.map(|(_, block)| block.number.into());
        self.position.space =
            FreeSpace::new(superblock.geometry.data_blocks(), superblock.high_water_mark, used).map_err(corruption)?;
        self.stage = ReadStage::Done;
        Ok(())
    }
}

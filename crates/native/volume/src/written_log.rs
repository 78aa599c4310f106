//! Follows the writes to a volume's log, so that a later reading can be checked against them.
//!
//! A reader takes a log that ends early for one whose last write a power failure has interrupted. The process that has
//! flushed those writes knows that the disk has lost or damaged them.

use crate::record::TransactionHeader;
use crate::superblock::Superblock;
use crate::{BLOCK_BYTES, Corruption, LogPosition};
use pollux_types::DiskOp;

/// The newest superblock and transaction among some writes.
#[derive(Clone, Copy, Debug, Default)]
struct LogEnd {
    superblock_sequence: u64,
    transaction: Option<TransactionHeader>,
}

/// What the log on a disk must at least contain.
#[derive(Clone, Copy, Debug, Default)]
pub struct WrittenLog {
    /// The commit number that the volume had when it was opened.
    initial_commit: u64,
    written: LogEnd,
    flushed: LogEnd,
}

impl WrittenLog {
    /// Records the commit number of the volume before this process has written it, or any later one.
    pub fn set_initial_commit(&mut self, commit: u64) {
        self.initial_commit = commit;
    }

    /// Records a request of a [`crate::VolumeWriter`] that the disk has performed.
    pub fn handle_success(&mut self, op: &DiskOp) {
        match op {
            DiskOp::Write { offset, data } if *offset < 2 * BLOCK_BYTES => {
                if let Some(superblock) = Superblock::parse(data) {
                    self.written.superblock_sequence = superblock.sequence;
                }
            }
            // A file may contain a header too, but the transaction that names its blocks is written after them.
            DiskOp::Write { offset, data } => {
                if let Some(header) = TransactionHeader::parse(data).filter(|header| header.offset == *offset) {
                    self.written.transaction = Some(header);
                }
            }
            DiskOp::Flush => self.flushed = self.written,
            DiskOp::Read { .. } | DiskOp::ReadChecked { .. } | DiskOp::Zero { .. } => {}
        }
    }

    /// Records that a request has failed. The writer repeats everything since the last flush.
    pub fn handle_failure(&mut self) {
        self.written = self.flushed;
    }

    /// Fails if the log that ends at `position` lacks a flushed write. Copy this value before the log is read.
    pub fn check(&self, position: &LogPosition) -> Result<(), Corruption> {
        let LogPosition { superblock, tail, .. } = position;
        // During a compaction, the last transaction belongs to a generation that no superblock names yet.
        let lacks_transaction = self.flushed.transaction.is_some_and(|header| {
            header.generation == superblock.generation && header.sequence_number >= tail.sequence_number
        });
        let lacks_superblock = superblock.sequence < self.flushed.superblock_sequence;
        if lacks_transaction || lacks_superblock || position.commit_number() < self.initial_commit {
            return Err(Corruption { offset: tail.offset, reason: "the log lacks commits that were flushed" });
        }
        Ok(())
    }
}

//! Writes a volume, one job at a time, by emitting disk requests and consuming their completions.
//!
//! A *commit* writes data to free blocks, and appends a transaction that names them. A *compaction* instead writes all
//! metadata to the other log area. It may do so in *parts*, each of which is written together with a commit. Only its
//! last superblock makes the new log valid. The *horizon* is the offset in the superblock that no transaction extends beyond.
//!
//! ```text
//! open:     [erase an incomplete transaction]  flush
//! commit:   [superblock, flush, if past the horizon]  data, transaction, flush
//! compact:  superblock (reserves a generation), flush;  data, transactions, flush;  superblock, flush
//! part:     [superblock (reserves a generation), flush, if the first]  transactions of the new log;  commit
//! close:    superblock (horizon = tail), flush
//! ```
//!
//! The disk must perform requests in order. The requests after a flush wait until all earlier ones have succeeded. After
//! a failure, nothing is known about the writes since the last flush, so [`VolumeWriter::retry`] repeats them.

use crate::space::FreeSpace;
use crate::superblock::Superblock;
use crate::{BLOCK_BYTES, Block, Geometry, LogPosition, MAX_REQUEST_BLOCKS, Transaction, checksum};
use alloc::collections::{BTreeSet, VecDeque};
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use pollux_types::{DiskOp, RequestId};
use serde::{Deserialize, Serialize};

const WRITE_BYTES: u64 = MAX_REQUEST_BLOCKS * BLOCK_BYTES;
/// The size of one discard request. Reads and commits wait behind it.
const DISCARD_BLOCKS: u64 = 4096;
/// The most requests and bytes of a job that are in flight. More would be copied outside the CPU's cache.
const MAX_IN_FLIGHT: usize = 32;
const MAX_IN_FLIGHT_BYTES: usize = 768 << 10;
/// How far the log may grow before a new superblock must extend the horizon.
const HORIZON_STEP_BYTES: u64 = 16 << 20;
/// The bounds on how much longer than necessary the log may be. Between them, it is a sixteenth of the data.
const LOG_SLACK_BYTES: Range<u64> = 1 << 20..64 << 20;

/// The number and image offset of the next transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct LogTail {
    pub(crate) sequence_number: u64,
    pub(crate) offset: u64,
}

/// The log that a compaction has started to write.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct NewLog {
    geometry: Geometry,
    generation: u64,
    tail: LogTail,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Job {
    /// The requests since the last successful flush, and how many of them have been issued.
    ops: VecDeque<DiskOp>,
    issued: usize,
    in_flight: BTreeSet<RequestId>,
    has_failed: bool,
    /// Blocks that are free once the job has succeeded.
    released: Vec<Range<u64>>,
    /// The bytes of a log that the job replaces.
    old_log: Range<u64>,
    /// Blocks that the job adds to the data area.
    added: Range<u64>,
}

/// What a writer is doing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriterState {
    /// Every job so far is durable, and another may start.
    Idle,
    /// A job is in progress.
    Busy,
    /// A request has failed. The job continues after [`VolumeWriter::retry`].
    Failed,
}

/// Stores data, appends transactions to a volume's log, and compacts it. Jobs may start only while it is idle.
#[derive(Debug, Serialize, Deserialize)]
pub struct VolumeWriter {
    /// The state of the disk after the current job.
    superblock: Superblock,
    slot: u64,
    tail: LogTail,
    /// The log area has no holes before this offset.
    written_end: u64,
    space: FreeSpace,
    /// The data of the next job.
    data: Vec<DiskOp>,
    job: Job,
    old_log: Range<u64>,
    discard: Option<RequestId>,
    new_log: Option<NewLog>,
}

impl VolumeWriter {
    /// Creates a writer that continues at `position`. `id` becomes the volume ID if the volume has none yet.
    ///
    /// Its first job makes what was read durable. That may have come from the host's cache, and a block must not be
    /// reused while a power failure could bring back its old owner.
    #[must_use]
    pub fn new(position: LogPosition, id: u64) -> Self {
        let LogPosition { mut superblock, slot, tail, space, has_incomplete_transaction } = position;
        if superblock.id == 0 {
            superblock.id = id;
        }
        let mut job = Job::default();
        if has_incomplete_transaction {
            // Writing the same data again would complete it.
            job.ops.push_back(DiskOp::Write { offset: tail.offset, data: vec![0; BLOCK_BYTES as usize] });
        }
        job.ops.push_back(DiskOp::Flush);
        let written_end = tail.offset;
        Self {
            superblock,
            slot,
            tail,
            written_end,
            space,
            data: Vec::new(),
            job,
            old_log: 0..0,
            discard: None,
            new_log: None,
        }
    }

    /// Creates an idle writer for a blank image that holds only data. Its only job is [`Self::commit_data`].
    #[must_use]
    pub fn without_log(geometry: Geometry) -> Self {
        let mut space = FreeSpace::default();
        space.add_holes(geometry.data_blocks());
        let superblock = Superblock { geometry, ..Superblock::default() };
        let tail = LogTail { sequence_number: 1, offset: 0 };
        let position = LogPosition { superblock, slot: 0, tail, space, has_incomplete_transaction: false };
        Self { job: Job::default(), ..Self::new(position, 1) }
    }

    /// Starts to write the stored data alone, and adopts `geometry`, to which the image has been extended. `released` is
    /// as for [`Self::commit`].
    pub fn commit_data(&mut self, released: Vec<Range<u64>>, geometry: Geometry) {
        assert_eq!(self.state(), WriterState::Idle, "a job starts after the previous one");
        self.job.ops.extend(self.data.drain(..));
        self.job.ops.push_back(DiskOp::Flush);
        self.job.released = released;
        self.job.added = self.geometry().data_blocks().end..geometry.data_blocks().end;
        self.superblock.geometry = geometry;
    }

    /// Returns the sizes of the volume.
    #[must_use]
    pub fn geometry(&self) -> Geometry {
        self.superblock.geometry
    }

    /// Returns the next disk request to issue, which gets the ID `request`.
    pub fn poll_request(&mut self, request: RequestId) -> Option<DiskOp> {
        let discard =
            |bytes: Range<u64>| DiskOp::Zero { offset: bytes.start, len: bytes.end - bytes.start, unmap: true };
        // This comes first, because the next job may write there.
        if !self.old_log.is_empty() {
            return Some(discard(core::mem::take(&mut self.old_log)));
        }
        let job = &mut self.job;
        let is_flushing = job.issued > 0 && job.ops[job.issued - 1] == DiskOp::Flush;
        let len = |op: &DiskOp| if let DiskOp::Write { data, .. } = op { data.len() } else { 0 };
        let bytes: usize = job.ops.range(job.issued - job.in_flight.len()..job.issued).map(len).sum();
        let has_room = job.in_flight.len() < MAX_IN_FLIGHT && bytes < MAX_IN_FLIGHT_BYTES;
        if !job.has_failed && !is_flushing && has_room && job.issued < job.ops.len() {
            let is_new = job.in_flight.insert(request);
            assert!(is_new, "request {request} is in flight already");
            job.issued += 1;
            return Some(job.ops[job.issued - 1].clone());
        }
        if self.discard.is_some() || job.has_failed {
            return None;
        }
        let blocks = self.space.next_discard(DISCARD_BLOCKS)?;
        self.discard = Some(request);
        Some(discard(blocks.start * BLOCK_BYTES..blocks.end * BLOCK_BYTES))
    }

    /// Records the completion of a disk request.
    pub fn handle_completion(&mut self, request: RequestId, succeeded: bool) {
        if self.discard == Some(request) {
            self.discard = None;
        }
        let job = &mut self.job;
        let belongs_to_job = job.in_flight.remove(&request);
        if !belongs_to_job {
            return;
        }
        job.has_failed |= !succeeded;
        if !job.has_failed && job.in_flight.is_empty() && job.ops[job.issued - 1] == DiskOp::Flush {
            job.ops.drain(..job.issued);
            job.issued = 0;
        }
        if job.ops.is_empty() {
            assert!(!job.has_failed && job.in_flight.is_empty(), "blocks are reused only after a durable job");
            let job = core::mem::take(job);
            for blocks in job.released {
                self.space.free(blocks);
            }
            self.space.add_holes(job.added);
            self.old_log = job.old_log;
        }
    }

    /// Returns the state of the current job.
    #[must_use]
    pub fn state(&self) -> WriterState {
        match self.job.ops.is_empty() {
            true => WriterState::Idle,
            false if self.job.has_failed && self.job.in_flight.is_empty() => WriterState::Failed,
            false => WriterState::Busy,
        }
    }

    /// Continues a job that has failed.
    pub fn retry(&mut self) {
        if self.state() == WriterState::Failed {
            self.job.issued = 0;
            self.job.has_failed = false;
        }
    }

    /// Returns how many pages [`Self::store`] accepts. Unless the volume exceeds its capacity, that is all of them.
    #[must_use]
    pub fn free_blocks(&self) -> u64 {
        self.space.available()
    }

    /// Allocates blocks for `data`, a whole number of pages, which the next job writes. Returns a block for each page,
    /// or fewer if no block is left.
    pub fn store(&mut self, mut data: Vec<u8>) -> Vec<Block> {
        assert!(data.len().is_multiple_of(BLOCK_BYTES as usize), "data is stored in whole pages");
        let mut blocks = Vec::new();
        let pages = data.len() / BLOCK_BYTES as usize;
        while blocks.len() < pages
            && let Some(run) = self.space.allocate(MAX_REQUEST_BLOCKS.min((pages - blocks.len()) as u64))
        {
            let part = match ((run.end - run.start) * BLOCK_BYTES) as usize {
                len if len == data.len() => core::mem::take(&mut data),
                len => data[blocks.len() * BLOCK_BYTES as usize..][..len].to_vec(),
            };
            let block = |(page, number)| Block { number: number as u32, checksum: checksum(page) as u32 };
            blocks.extend(part.chunks(BLOCK_BYTES as usize).zip(run.clone()).map(block));
            self.data.push(DiskOp::Write { offset: run.start * BLOCK_BYTES, data: part });
        }
        blocks
    }

    /// Takes the writes of the stored data, for a caller that performs them itself before the next job.
    pub fn take_data(&mut self) -> Vec<DiskOp> {
        core::mem::take(&mut self.data)
    }

    /// Queues a superblock that overwrites the older one.
    fn write_superblock(&mut self) {
        assert!(
            self.job.ops.back().is_none_or(|op| !matches!(op, DiskOp::Write { .. })),
            "a superblock names only flushed data"
        );
        self.superblock.sequence += 1;
        self.superblock.last_durable = self.tail.sequence_number - 1;
        self.superblock.high_water_mark = self.space.high_water_mark;
        self.slot = 1 - self.slot;
        let write = DiskOp::Write { offset: self.slot * BLOCK_BYTES, data: self.superblock.to_block() };
        self.job.ops.extend([write, DiskOp::Flush]);
    }

    /// Queues the write of a transaction at `tail`, and returns the new tail.
    fn write_transaction(&mut self, transaction: Transaction, generation: u64, tail: LogTail) -> LogTail {
        let LogTail { sequence_number, offset } = tail;
        let bytes = transaction.encode(self.superblock.id, generation, sequence_number, offset);
        let parts = (offset..).step_by(WRITE_BYTES as usize).zip(bytes.chunks(WRITE_BYTES as usize));
        self.job.ops.extend(parts.map(|(offset, part)| DiskOp::Write { offset, data: part.to_vec() }));
        LogTail { sequence_number: sequence_number + 1, offset: offset + bytes.len() as u64 }
    }

    /// Queues the stored data, the transactions and a flush.
    fn append(&mut self, transactions: impl IntoIterator<Item = Transaction>) {
        self.job.ops.extend(self.data.drain(..));
        for transaction in transactions {
            self.tail = self.write_transaction(transaction, self.superblock.generation, self.tail);
        }
        // A flush after a write into a hole takes about twice as long, so the space for the next commits is filled now.
        let offset = self.tail.offset;
        let end = self.superblock.log_area().end;
        assert!(offset <= end, "the log stays within its area");
        if offset > self.written_end && offset < end {
            self.written_end = end.min(offset + WRITE_BYTES);
            self.job.ops.push_back(DiskOp::Write { offset, data: vec![0; (self.written_end - offset) as usize] });
        }
        self.job.ops.push_back(DiskOp::Flush);
    }

    /// Returns whether a compaction should start instead of a plain commit of `transaction`. `metadata_bytes` is an
    /// estimate of the size of all inodes and names. A quarter of the area remains for the commits during its parts.
    #[must_use]
    pub fn needs_compaction(&self, transaction: &Transaction, metadata_bytes: u64) -> bool {
        let needed = metadata_bytes + self.space.used * size_of::<Block>() as u64;
        let slack = (self.space.used * BLOCK_BYTES / 16).clamp(LOG_SLACK_BYTES.start, LOG_SLACK_BYTES.end);
        let max_bytes = (self.geometry().area_bytes / 4 * 3).min(2 * needed + slack);
        self.tail.offset + transaction.padded_len() > self.superblock.log_area().start + max_bytes
    }

    /// Returns whether the log has room for a transaction.
    #[must_use]
    pub fn can_commit(&self, transaction: &Transaction) -> bool {
        self.tail.offset + transaction.padded_len() <= self.superblock.log_area().end
    }

    /// Lets the log reach to the end of a transaction.
    fn extend_horizon(&mut self, transaction: &Transaction) {
        let end = self.tail.offset + transaction.padded_len();
        if end > self.superblock.horizon {
            self.superblock.horizon = self.superblock.log_area().end.min(end + HORIZON_STEP_BYTES);
            self.write_superblock();
        }
    }

    /// Starts to append a transaction, for which [`Self::can_commit`] must be true. `released` has the numbers of the
    /// blocks that it replaces or drops.
    pub fn commit(&mut self, transaction: Transaction, released: Vec<Range<u64>>) {
        assert_eq!(self.state(), WriterState::Idle, "a transaction starts after the previous one is durable");
        assert!(self.new_log.is_none(), "a compaction includes every commit");
        self.extend_horizon(&transaction);
        self.append([transaction]);
        self.job.released = released;
    }

    /// Returns the bytes of the area that a compaction writes.
    fn other_area(&self, geometry: Geometry) -> Range<u64> {
        Superblock { geometry, area: 1 - self.superblock.area, ..self.superblock }.log_area()
    }

    /// Returns whether the new log has room for `transactions` after the earlier parts.
    #[must_use]
    pub fn can_compact(&self, transactions: &[Transaction], geometry: Geometry) -> bool {
        let area = self.other_area(geometry);
        let start = self.new_log.map_or(area.start, |log| log.tail.offset);
        start + transactions.iter().map(Transaction::padded_len).sum::<u64>() <= area.end
    }

    /// Takes the log of the running compaction, or queues the start of one.
    fn take_new_log(&mut self, geometry: Geometry) -> NewLog {
        assert_eq!(self.state(), WriterState::Idle, "a compaction proceeds after the previous job is durable");
        if let Some(log) = self.new_log.take() {
            assert_eq!(log.geometry, geometry, "all parts of a compaction have one geometry");
            return log;
        }
        if geometry.image_bytes > self.geometry().image_bytes {
            self.job.ops.push_back(DiskOp::Zero {
                offset: geometry.image_bytes - BLOCK_BYTES,
                len: BLOCK_BYTES,
                unmap: true,
            });
        }
        self.superblock.max_generation += 1;
        self.write_superblock();
        let tail = LogTail { sequence_number: 1, offset: self.other_area(geometry).start };
        NewLog { geometry, generation: self.superblock.max_generation, tail }
    }

    /// Like [`Self::commit`], and also writes a part of a compaction, for which [`Self::can_compact`] must be true.
    /// Each part after the first must repeat the records of its `transaction`. [`Self::compact`] writes the last.
    pub fn commit_with_part(
        &mut self,
        transaction: Transaction,
        released: Vec<Range<u64>>,
        part: Vec<Transaction>,
        geometry: Geometry,
    ) {
        assert!(self.can_compact(&part, geometry), "the new log stays within its area");
        let mut log = self.take_new_log(geometry);
        self.extend_horizon(&transaction);
        for transaction in part {
            log.tail = self.write_transaction(transaction, log.generation, log.tail);
        }
        self.new_log = Some(log);
        self.append([transaction]);
        self.job.released = released;
    }

    /// Forgets the parts that have been written.
    pub fn abandon_compaction(&mut self) {
        self.new_log = None;
    }

    /// Starts to replace the log with the earlier parts and `transactions`, which together describe all files, and
    /// adopts `geometry`. A request beyond the end extends the image. Returns `false` and changes nothing if they do
    /// not fit.
    pub fn compact(&mut self, transactions: Vec<Transaction>, released: Vec<Range<u64>>, geometry: Geometry) -> bool {
        if !self.can_compact(&transactions, geometry) {
            return false;
        }
        let log = self.take_new_log(geometry);
        let old = self.superblock;
        self.job.old_log = old.log_area().start..old.log_area().end.min(self.tail.offset + WRITE_BYTES);
        self.job.released = released;
        self.job.added = old.geometry.data_blocks().end..geometry.data_blocks().end;
        self.superblock = Superblock { geometry, area: 1 - old.area, generation: log.generation, ..old };
        // A compaction is one commit, however many transactions it has.
        let commit_number = old.commit_number(self.tail.sequence_number).wrapping_add(1);
        self.tail = log.tail;
        self.written_end = log.tail.offset;
        self.append(transactions);
        self.superblock.commit_offset = commit_number.wrapping_sub(self.tail.sequence_number - 1);
        self.superblock.horizon = self.superblock.log_area().end.min(self.tail.offset + HORIZON_STEP_BYTES);
        self.write_superblock();
        true
    }

    /// Starts to record the exact end of the log, unless it is recorded. A reader then takes no damage for an
    /// interrupted write.
    pub fn close(&mut self) {
        assert_eq!(self.state(), WriterState::Idle, "the end of the log is recorded after it is durable");
        let is_recorded = self.superblock.horizon == self.tail.offset
            && self.superblock.last_durable == self.tail.sequence_number - 1;
        if !is_recorded {
            self.superblock.horizon = self.tail.offset;
            self.write_superblock();
        }
    }

    /// Returns a hash of the writer's position, for divergence detection.
    #[must_use]
    pub fn state_hash(&self) -> u64 {
        let words = [self.space.used, self.tail.offset, self.tail.sequence_number, self.superblock.sequence];
        words.iter().fold(self.superblock.generation, |hash, word| hash.wrapping_mul(0x100_0000_01b3) ^ word)
    }
}

//! Writes a volume's log, one job at a time, by emitting disk requests and consuming their completions.
//!
//! A *commit* appends a transaction. When the log fills most of its area, the writer copies the full state (a
//! *checkpoint*) to the other area while commits continue. The *switch* then appends the changes made in the meantime,
//! and writes a superblock that names the new area. The *horizon* is the offset in the superblock that no transaction
//! extends beyond.
//!
//! ```text
//! commit:           [superblock, flush, if past the horizon]  transaction, flush
//! start_checkpoint: superblock (reserves a generation), flush; then append_checkpoint
//! switch_area:      transaction, flush, superblock, flush; then discard the old area
//! close:            superblock (horizon = tail), flush
//! ```
//!
//! A flush is a barrier: it is issued after all earlier writes of its queue complete, and later writes wait for it. A
//! failed write may or may not be on disk. The next job overwrites it, and first rewrites the superblock if that write
//! failed.

use crate::superblock::{Superblock, area};
use crate::{BLOCK_BYTES, LogPosition, Transaction};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use pollux_types::{DiskOp, RequestId};

/// Maximum size of one write request.
const WRITE_BYTES: usize = 1 << 20;
/// Maximum size of one discard request.
const ZERO_BYTES: u64 = 64 << 20;
/// Maximum number of requests in flight per queue.
const MAX_IN_FLIGHT: usize = 8;
/// How far the log may grow before a new superblock must extend the horizon.
const HORIZON_STEP_BYTES: u64 = 16 << 20;

/// The number and image offset of the next transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LogTail {
    pub(crate) sequence_number: u64,
    pub(crate) offset: u64,
}

#[derive(Debug)]
enum QueuedOp {
    Write { offset: u64, data: Vec<u8>, done: usize },
    Flush,
    Zero { offset: u64, len: u64 },
}

/// An ordered queue of disk operations. Writes between two flushes run concurrently.
#[derive(Debug, Default)]
struct RequestQueue {
    ops: VecDeque<QueuedOp>,
    in_flight: usize,
    is_flushing: bool,
    has_failed: bool,
}

impl RequestQueue {
    fn next(&mut self) -> Option<DiskOp> {
        if self.has_failed || self.is_flushing || self.in_flight >= MAX_IN_FLIGHT {
            return None;
        }
        let (op, is_finished) = match self.ops.front_mut()? {
            QueuedOp::Flush if self.in_flight > 0 => return None,
            QueuedOp::Flush => (DiskOp::Flush, true),
            QueuedOp::Write { offset, data, done } => {
                let end = data.len().min(*done + WRITE_BYTES);
                let chunk = DiskOp::Write { offset: *offset + *done as u64, data: data[*done..end].to_vec() };
                *done = end;
                (chunk, end == data.len())
            }
            QueuedOp::Zero { offset, len } => {
                let chunk = ZERO_BYTES.min(*len);
                let op = DiskOp::Zero { offset: *offset, len: chunk, unmap: true };
                (*offset, *len) = (*offset + chunk, *len - chunk);
                (op, *len == 0)
            }
        };
        if is_finished {
            self.ops.pop_front();
        }
        self.is_flushing = op == DiskOp::Flush;
        self.in_flight += 1;
        Some(op)
    }

    fn write(&mut self, offset: u64, data: Vec<u8>) {
        self.ops.push_back(QueuedOp::Write { offset, data, done: 0 });
    }

    fn is_finished(&self) -> bool {
        self.in_flight == 0 && (self.ops.is_empty() || self.has_failed)
    }
}

/// Indices of the request queues.
const LOG: usize = 0;
const CHECKPOINT: usize = 1;
const DISCARD: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum JobKind {
    Commit,
    StartCheckpoint,
    Switch,
    Close,
}

/// The job in progress, and the state to adopt if it succeeds.
#[derive(Debug)]
struct Job {
    kind: JobKind,
    superblock: Option<Superblock>,
    tail: LogTail,
}

/// Progress of the checkpoint being written.
#[derive(Clone, Copy, Debug)]
struct Checkpoint {
    generation: u64,
    tail: LogTail,
}

/// Appends transactions to a volume and compacts its log.
#[derive(Debug)]
pub struct VolumeWriter {
    superblock: Superblock,
    slot: u64,
    /// Greater than the sequence number of every superblock write attempted so far.
    next_sequence: u64,
    /// Set while it is unknown which superblock is on disk.
    superblock_write_failed: bool,
    tail: LogTail,
    checkpoint: Option<Checkpoint>,
    job: Option<Job>,
    queues: [RequestQueue; 3],
    requests: BTreeMap<RequestId, (usize, DiskOp)>,
    next_request: RequestId,
}

impl VolumeWriter {
    /// Creates a writer that continues at `position` and numbers its requests from `next_request`. `id`
    /// becomes the volume ID if the volume has none yet.
    #[must_use]
    pub fn new(position: LogPosition, next_request: RequestId, id: u64) -> Self {
        let LogPosition { mut superblock, slot, tail } = position;
        superblock.id = if superblock.id == 0 { id } else { superblock.id };
        Self {
            superblock,
            slot,
            next_sequence: superblock.sequence + 1,
            superblock_write_failed: false,
            tail,
            checkpoint: None,
            job: None,
            queues: Default::default(),
            requests: BTreeMap::new(),
            next_request,
        }
    }

    /// Returns the next disk request to issue.
    pub fn poll_request(&mut self) -> Option<(RequestId, DiskOp)> {
        let (queue, op) = (0..3).find_map(|queue| Some((queue, self.queues[queue].next()?)))?;
        let request = self.next_request;
        self.next_request += 1;
        self.requests.insert(request, (queue, op.clone()));
        Some((request, op))
    }

    /// Records the completion of a disk request.
    pub fn handle_completion(&mut self, request: RequestId, succeeded: bool) {
        let Some((queue, op)) = self.requests.remove(&request) else { return };
        let queue = &mut self.queues[queue];
        queue.in_flight -= 1;
        queue.has_failed |= !succeeded;
        if op == DiskOp::Flush {
            queue.is_flushing = false;
        }
    }

    /// Returns the outstanding requests, oldest first.
    pub fn pending(&self) -> impl Iterator<Item = (RequestId, &DiskOp)> {
        self.requests.iter().map(|(&request, (_, op))| (request, op))
    }

    /// Returns whether a new job can start.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.job.is_none()
    }

    /// Returns whether the current job succeeded, or `None` if no job has just finished.
    pub fn poll_result(&mut self) -> Option<bool> {
        if !self.queues[LOG].is_finished() {
            return None;
        }
        let job = self.job.take()?;
        let succeeded = !core::mem::take(&mut self.queues[LOG]).has_failed;
        if !succeeded {
            self.superblock_write_failed |= job.superblock.is_some();
            if job.kind == JobKind::Switch {
                self.checkpoint = None;
            }
            return Some(false);
        }
        let old_superblock = self.superblock;
        if let Some(superblock) = job.superblock {
            (self.superblock, self.slot, self.superblock_write_failed) = (superblock, 1 - self.slot, false);
        }
        match job.kind {
            JobKind::StartCheckpoint => {
                let at = area(old_superblock.bytes, 1 - old_superblock.area).start;
                self.checkpoint = Some(Checkpoint {
                    generation: self.superblock.max_generation,
                    tail: LogTail { sequence_number: 1, offset: at },
                });
            }
            JobKind::Switch => {
                let (offset, old_tail) = (area(old_superblock.bytes, old_superblock.area).start, self.tail.offset);
                if old_tail > offset {
                    self.queues[DISCARD].ops.push_back(QueuedOp::Zero { offset, len: old_tail - offset });
                }
                self.checkpoint = None;
            }
            JobKind::Commit | JobKind::Close => {}
        }
        self.tail = job.tail;
        Some(true)
    }

    /// Queues a superblock that overwrites the older one.
    fn write_superblock(&mut self, change: impl FnOnce(&mut Superblock)) -> Superblock {
        let mut superblock =
            Superblock { sequence: self.next_sequence, last_durable: self.tail.sequence_number - 1, ..self.superblock };
        self.next_sequence += 1;
        change(&mut superblock);
        let log = &mut self.queues[LOG];
        log.write((1 - self.slot) * BLOCK_BYTES, superblock.to_block());
        log.ops.push_back(QueuedOp::Flush);
        superblock
    }

    /// Returns the horizon for a log that ends at `at` in area `index`.
    fn horizon(&self, index: u64, at: u64) -> u64 {
        area(self.superblock.bytes, index).end.min(at + HORIZON_STEP_BYTES)
    }

    /// Starts appending a transaction. Returns `false` if a job is running, or if the area is full and needs
    /// a switch.
    pub fn commit(&mut self, transaction: Transaction) -> bool {
        let new_tail = self.tail.offset + transaction.padded_len();
        if !self.is_idle() || new_tail > area(self.superblock.bytes, self.superblock.area).end {
            return false;
        }
        let horizon = self.horizon(self.superblock.area, new_tail);
        let needs_superblock = self.superblock_write_failed || new_tail > self.superblock.horizon;
        let superblock = needs_superblock
            .then(|| self.write_superblock(|superblock| superblock.horizon = horizon.max(superblock.horizon)));
        let bytes = transaction.encode(
            self.superblock.id,
            self.superblock.generation,
            self.tail.sequence_number,
            self.tail.offset,
        );
        self.queues[LOG].write(self.tail.offset, bytes);
        self.queues[LOG].ops.push_back(QueuedOp::Flush);
        let tail = LogTail { sequence_number: self.tail.sequence_number + 1, offset: new_tail };
        self.job = Some(Job { kind: JobKind::Commit, superblock, tail });
        true
    }

    /// Returns whether the log is long enough to need a checkpoint.
    #[must_use]
    pub fn needs_compaction(&self) -> bool {
        let area = area(self.superblock.bytes, self.superblock.area);
        self.tail.offset - area.start > (area.end - area.start) / 4 * 3
    }

    /// Starts a checkpoint. Returns `false` if earlier work must finish first.
    pub fn start_checkpoint(&mut self) -> bool {
        if !self.is_idle()
            || self.checkpoint.is_some()
            || !self.queues[CHECKPOINT].is_finished()
            || !self.queues[DISCARD].is_finished()
        {
            return false;
        }
        (self.queues[CHECKPOINT], self.queues[DISCARD]) = Default::default();
        let superblock = Some(self.write_superblock(|superblock| superblock.max_generation += 1));
        self.job = Some(Job { kind: JobKind::StartCheckpoint, superblock, tail: self.tail });
        true
    }

    /// Returns whether a checkpoint is in progress.
    #[must_use]
    pub fn has_checkpoint(&self) -> bool {
        self.checkpoint.is_some()
    }

    /// Returns whether the checkpoint can accept another transaction now.
    #[must_use]
    pub fn can_append_checkpoint(&self) -> bool {
        self.checkpoint.is_some() && !self.queues[CHECKPOINT].has_failed && self.queues[CHECKPOINT].ops.len() < 2
    }

    /// Appends a transaction to the checkpoint. Returns `false` if it does not fit.
    pub fn append_checkpoint(&mut self, transaction: Transaction) -> bool {
        let (id, limit) = (self.superblock.id, area(self.superblock.bytes, 1 - self.superblock.area).end);
        let Some(Checkpoint { generation, tail }) = &mut self.checkpoint else { return false };
        let new_tail = tail.offset + transaction.padded_len();
        if new_tail > limit {
            return false;
        }
        self.queues[CHECKPOINT]
            .write(tail.offset, transaction.encode(id, *generation, tail.sequence_number, tail.offset));
        *tail = LogTail { sequence_number: tail.sequence_number + 1, offset: new_tail };
        true
    }

    /// Returns whether the checkpoint's writes succeeded, or `None` if there is no checkpoint or writes are
    /// pending.
    #[must_use]
    pub fn checkpoint_result(&self) -> Option<bool> {
        let queue = &self.queues[CHECKPOINT];
        (self.checkpoint.is_some() && queue.is_finished()).then_some(!queue.has_failed)
    }

    /// Abandons the checkpoint.
    pub fn abort_checkpoint(&mut self) {
        self.checkpoint = None;
        self.queues[CHECKPOINT].ops.clear();
    }

    /// Appends the changes made since the checkpoint started, and makes its area current. Returns `false` if
    /// the checkpoint is not ready or the changes do not fit.
    pub fn switch_area(&mut self, transaction: Transaction) -> bool {
        let index = 1 - self.superblock.area;
        let is_ready = self.is_idle() && self.checkpoint_result() == Some(true);
        let Some(Checkpoint { generation, tail }) = self.checkpoint.filter(|_| is_ready) else { return false };
        let new_tail = tail.offset + transaction.padded_len();
        if new_tail > area(self.superblock.bytes, index).end {
            return false;
        }
        let log = &mut self.queues[LOG];
        log.write(tail.offset, transaction.encode(self.superblock.id, generation, tail.sequence_number, tail.offset));
        log.ops.push_back(QueuedOp::Flush);
        let (last_durable, horizon) = (tail.sequence_number, self.horizon(index, new_tail));
        let superblock = self.write_superblock(|superblock| {
            (superblock.area, superblock.generation, superblock.last_durable, superblock.horizon) =
                (index, generation, last_durable, horizon);
        });
        self.job = Some(Job {
            kind: JobKind::Switch,
            superblock: Some(superblock),
            tail: LogTail { sequence_number: tail.sequence_number + 1, offset: new_tail },
        });
        true
    }

    /// Records the exact end of the log, so that readers need not scan further. Returns `false` if it is
    /// already recorded or work is in progress.
    pub fn close(&mut self) -> bool {
        if !self.is_idle()
            || !self.requests.is_empty()
            || !self.superblock_write_failed && self.superblock.horizon == self.tail.offset
        {
            return false;
        }
        let at = self.tail.offset;
        let superblock = Some(self.write_superblock(|superblock| superblock.horizon = at));
        self.job = Some(Job { kind: JobKind::Close, superblock, tail: self.tail });
        true
    }

    /// Returns a hash of the writer's position, for divergence detection.
    #[must_use]
    pub fn state_hash(&self) -> u64 {
        let words = [self.next_request, self.tail.offset, self.tail.sequence_number, self.next_sequence];
        words.iter().fold(self.superblock.generation, |hash, word| hash.wrapping_mul(0x100_0000_01b3) ^ word)
    }
}

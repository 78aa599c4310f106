//! Writes a volume's log: one job at a time, as disk requests whose answers it is told.
//!
//! A *commit* appends a transaction. When the log has taken most of its area, a *base*, which is all that there is, is written to the
//! other one while commits go on; the *switch* adds what has changed meanwhile, and a head that names that area.
//!
//! ```text
//! commit:     [head, flush, if the log goes beyond the horizon]  transaction, flush
//! begin_base: head (a new generation is spent), flush            then put_base, as often as it takes
//! switch:     transaction, flush, head, flush                    then the old area's room is given back
//! close:      head (the log ends right here), flush
//! ```
//!
//! Invariants: a flush is asked for when all before it has been written, and nothing after it until it is done. What has failed
//! may be on the disk or not: the next job writes over it, and a head that has failed is written again first.

use crate::head::{Head, area};
use crate::{BLOCK_BYTES, Payload, Place};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use pollux_types::{DiskOp, RequestId};

/// Bytes of one write.
const WRITE_BYTES: usize = 1 << 20;
/// Bytes of which one request gives the room back.
const ZERO_BYTES: u64 = 64 << 20;
/// Requests of one kind in flight.
const IN_FLIGHT_MAX: usize = 8;
/// How far the log may go on before a head must say so.
const AHEAD_BYTES: u64 = 16 << 20;

/// Where a log ends: the next transaction's number, and its place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct End {
    pub(crate) number: u64,
    pub(crate) at: u64,
}

#[derive(Debug)]
enum Step {
    Write { offset: u64, data: Vec<u8>, done: usize },
    Flush,
    Zero { offset: u64, len: u64 },
}

/// Steps one after the other; writes go together until a flush.
#[derive(Debug, Default)]
struct Stream {
    steps: VecDeque<Step>,
    in_flight: usize,
    is_flushing: bool,
    has_failed: bool,
}

impl Stream {
    fn next(&mut self) -> Option<DiskOp> {
        if self.has_failed || self.is_flushing || self.in_flight >= IN_FLIGHT_MAX {
            return None;
        }
        let (op, is_over) = match self.steps.front_mut()? {
            Step::Flush if self.in_flight > 0 => return None,
            Step::Flush => (DiskOp::Flush, true),
            Step::Write { offset, data, done } => {
                let end = data.len().min(*done + WRITE_BYTES);
                let piece = DiskOp::Write { offset: *offset + *done as u64, data: data[*done..end].to_vec() };
                *done = end;
                (piece, end == data.len())
            }
            Step::Zero { offset, len } => {
                let piece = ZERO_BYTES.min(*len);
                let op = DiskOp::Zero { offset: *offset, len: piece, unmap: true };
                (*offset, *len) = (*offset + piece, *len - piece);
                (op, *len == 0)
            }
        };
        if is_over {
            self.steps.pop_front();
        }
        self.is_flushing = op == DiskOp::Flush;
        self.in_flight += 1;
        Some(op)
    }

    fn write(&mut self, offset: u64, data: Vec<u8>) {
        self.steps.push_back(Step::Write { offset, data, done: 0 });
    }

    fn is_over(&self) -> bool {
        self.in_flight == 0 && (self.steps.is_empty() || self.has_failed)
    }
}

/// Whose request one is.
const LOG: usize = 0;
const BASE: usize = 1;
const TIDY: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Commit,
    BeginBase,
    Switch,
    Close,
}

/// What is under way, and how things are if it succeeds.
#[derive(Debug)]
struct Job {
    kind: Kind,
    head: Option<Head>,
    end: End,
}

/// What of a base is written.
#[derive(Clone, Copy, Debug)]
struct Base {
    generation: u64,
    end: End,
}

/// Writes a volume.
#[derive(Debug)]
pub struct Writer {
    head: Head,
    slot: u64,
    /// Heads that were begun, successful or not, have lower ones.
    next_sequence: u64,
    /// A head has failed: nobody knows which one is on the disk.
    is_unsure: bool,
    end: End,
    base: Option<Base>,
    job: Option<Job>,
    streams: [Stream; 3],
    requests: BTreeMap<RequestId, (usize, DiskOp)>,
    next_request: RequestId,
}

impl Writer {
    /// Goes on at `place`. Its requests are numbered from `next_request` on. `id` is the name of a volume that has none yet.
    #[must_use]
    pub fn new(place: Place, next_request: RequestId, id: u64) -> Self {
        let Place { mut head, slot, end } = place;
        head.id = if head.id == 0 { id } else { head.id };
        Self {
            head,
            slot,
            next_sequence: head.sequence + 1,
            is_unsure: false,
            end,
            base: None,
            job: None,
            streams: Default::default(),
            requests: BTreeMap::new(),
            next_request,
        }
    }

    /// The next request for the disk.
    pub fn poll_request(&mut self) -> Option<(RequestId, DiskOp)> {
        let (stream, op) = (0..3).find_map(|stream| Some((stream, self.streams[stream].next()?)))?;
        let request = self.next_request;
        self.next_request += 1;
        self.requests.insert(request, (stream, op.clone()));
        Some((request, op))
    }

    /// The disk has answered.
    pub fn handle_done(&mut self, request: RequestId, is_done: bool) {
        let Some((stream, op)) = self.requests.remove(&request) else { return };
        let stream = &mut self.streams[stream];
        stream.in_flight -= 1;
        stream.has_failed |= !is_done;
        if op == DiskOp::Flush {
            stream.is_flushing = false;
        }
    }

    /// What has been asked and not answered, oldest first.
    pub fn pending(&self) -> impl Iterator<Item = (RequestId, &DiskOp)> {
        self.requests.iter().map(|(&request, (_, op))| (request, op))
    }

    /// Whether a job may begin.
    #[must_use]
    pub fn is_free(&self) -> bool {
        self.job.is_none()
    }

    /// Whether the job under way has succeeded, once it has ended.
    pub fn poll_ended(&mut self) -> Option<bool> {
        if !self.streams[LOG].is_over() {
            return None;
        }
        let job = self.job.take()?;
        let is_done = !core::mem::take(&mut self.streams[LOG]).has_failed;
        if !is_done {
            self.is_unsure |= job.head.is_some();
            if job.kind == Kind::Switch {
                self.base = None;
            }
            return Some(false);
        }
        let before = self.head;
        if let Some(head) = job.head {
            (self.head, self.slot, self.is_unsure) = (head, 1 - self.slot, false);
        }
        match job.kind {
            Kind::BeginBase => {
                let at = area(before.bytes, 1 - before.area).start;
                self.base = Some(Base { generation: self.head.spent, end: End { number: 1, at } });
            }
            Kind::Switch => {
                let (offset, old) = (area(before.bytes, before.area).start, self.end.at);
                if old > offset {
                    self.streams[TIDY].steps.push_back(Step::Zero { offset, len: old - offset });
                }
                self.base = None;
            }
            Kind::Commit | Kind::Close => {}
        }
        self.end = job.end;
        Some(true)
    }

    /// A head that replaces the older one.
    fn write_head(&mut self, change: impl FnOnce(&mut Head)) -> Head {
        let mut head = Head { sequence: self.next_sequence, solid: self.end.number - 1, ..self.head };
        self.next_sequence += 1;
        change(&mut head);
        let log = &mut self.streams[LOG];
        log.write((1 - self.slot) * BLOCK_BYTES, head.to_block());
        log.steps.push_back(Step::Flush);
        head
    }

    /// Where the log may go before the next head, if it ends at `at`.
    fn horizon(&self, index: u64, at: u64) -> u64 {
        area(self.head.bytes, index).end.min(at + AHEAD_BYTES)
    }

    /// Appends a transaction. `false`: there is no room; a switch makes some.
    pub fn commit(&mut self, payload: Payload) -> bool {
        let at = self.end.at + payload.room();
        if !self.is_free() || at > area(self.head.bytes, self.head.area).end {
            return false;
        }
        let horizon = self.horizon(self.head.area, at);
        let needs_head = self.is_unsure || at > self.head.horizon;
        let head = needs_head.then(|| self.write_head(|head| head.horizon = horizon.max(head.horizon)));
        let bytes = payload.seal(self.head.id, self.head.generation, self.end.number, self.end.at);
        self.streams[LOG].write(self.end.at, bytes);
        self.streams[LOG].steps.push_back(Step::Flush);
        let end = End { number: self.end.number + 1, at };
        self.job = Some(Job { kind: Kind::Commit, head, end });
        true
    }

    /// Whether the log has become so long that a base is due.
    #[must_use]
    pub fn is_crowded(&self) -> bool {
        let area = area(self.head.bytes, self.head.area);
        self.end.at - area.start > (area.end - area.start) / 4 * 3
    }

    /// Begins a base. `false`: not yet.
    pub fn begin_base(&mut self) -> bool {
        if !self.is_free()
            || self.base.is_some()
            || !self.streams[BASE].is_over()
            || !self.streams[TIDY].is_over()
        {
            return false;
        }
        (self.streams[BASE], self.streams[TIDY]) = Default::default();
        let head = Some(self.write_head(|head| head.spent += 1));
        self.job = Some(Job { kind: Kind::BeginBase, head, end: self.end });
        true
    }

    /// Whether there is one that can still be switched to.
    #[must_use]
    pub fn has_base(&self) -> bool {
        self.base.is_some()
    }

    /// Whether the next part of the base may come.
    #[must_use]
    pub fn wants_base(&self) -> bool {
        self.base.is_some() && !self.streams[BASE].has_failed && self.streams[BASE].steps.len() < 2
    }

    /// Adds a part to the base. `false`: there is no room.
    pub fn put_base(&mut self, payload: Payload) -> bool {
        let (id, limit) = (self.head.id, area(self.head.bytes, 1 - self.head.area).end);
        let Some(Base { generation, end }) = &mut self.base else { return false };
        let at = end.at + payload.room();
        if at > limit {
            return false;
        }
        self.streams[BASE].write(end.at, payload.seal(id, *generation, end.number, end.at));
        *end = End { number: end.number + 1, at };
        true
    }

    /// Whether all that was put into the base has been written; `Some(false)`: it has failed.
    #[must_use]
    pub fn is_base_written(&self) -> Option<bool> {
        let stream = &self.streams[BASE];
        (self.base.is_some() && stream.is_over()).then_some(!stream.has_failed)
    }

    /// Gives a base up.
    pub fn drop_base(&mut self) {
        self.base = None;
        self.streams[BASE].steps.clear();
    }

    /// The base is written: adds what has changed since it was begun, and lets the volume go on there. `false`: no room.
    pub fn switch(&mut self, payload: Payload) -> bool {
        let index = 1 - self.head.area;
        let is_ready = self.is_free() && self.is_base_written() == Some(true);
        let Some(Base { generation, end }) = self.base.filter(|_| is_ready) else { return false };
        let at = end.at + payload.room();
        if at > area(self.head.bytes, index).end {
            return false;
        }
        let log = &mut self.streams[LOG];
        log.write(end.at, payload.seal(self.head.id, generation, end.number, end.at));
        log.steps.push_back(Step::Flush);
        let (solid, horizon) = (end.number, self.horizon(index, at));
        let head = self.write_head(|head| {
            (head.area, head.generation, head.solid, head.horizon) = (index, generation, solid, horizon);
        });
        self.job =
            Some(Job { kind: Kind::Switch, head: Some(head), end: End { number: end.number + 1, at } });
        true
    }

    /// Says that the log ends here, so that who reads it need not look further. `false`: there is nothing to say, or something
    /// is under way.
    pub fn close(&mut self) -> bool {
        if !self.is_free() || !self.requests.is_empty() || !self.is_unsure && self.head.horizon == self.end.at
        {
            return false;
        }
        let at = self.end.at;
        let head = Some(self.write_head(|head| head.horizon = at));
        self.job = Some(Job { kind: Kind::Close, head, end: self.end });
        true
    }

    /// A number that differs where two volumes do, before long.
    #[must_use]
    pub fn state_hash(&self) -> u64 {
        let words = [self.next_request, self.end.at, self.end.number, self.next_sequence];
        words.iter().fold(self.head.generation, |sum, word| sum.wrapping_mul(0x100_0000_01b3) ^ word)
    }
}

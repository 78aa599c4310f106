//! The model machine: a small disk-backed service with a timer.
//!
//! Each input is mixed into a state hash together with its icount, and each output contains that hash. Any
//! difference between two histories, even in the timing of one event, therefore changes the outputs.
//!
//! As with every machine, the points at which `run` stops do not affect execution.

mod snapshot;

use super::frames::model::{Request, reply};
use super::{BLOCK, DISK, NET};
use crate::service::{Op, Response};
use pollux_machine::{Machine, Preempt, Replayable, StopReason, TrackChanges};
use pollux_types::{
    Clock, ConsoleId, Digest, DiskOp, DiskRequest, DiskStatus, Icount, Input, Output, RequestId, SlotId, VirtTime,
};
use std::collections::{BTreeMap, VecDeque};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum number of requests in progress. At the limit, the machine accepts no packets.
const MAX_JOBS: usize = 6;
/// Timer period in virtual time. Each tick emits an unsolicited packet.
const TICK_NS: u64 = 25_000_000;
/// Maximum steps for one work item: 2 ms on a typical host.
const MAX_WORK_STEPS: u64 = 200_000;

/// A work item, which completes after a number of steps.
#[derive(Clone)]
enum Work {
    Begin(Request),
    Finish(Request, Response),
    Tick,
}

/// Progress of a client request that needs the disk.
#[derive(Clone, Copy)]
enum Stage {
    Writing,
    Flushing,
    Reading,
}

impl Stage {
    /// Returns the disk request for this stage.
    fn disk_request(self, id: RequestId, request: &Request) -> DiskRequest {
        let (key, value) = match request.op {
            Op::Write { key, value } => (key, value),
            Op::Read { key } => (key, 0),
            Op::Add | Op::Total | Op::Other => (0, 0),
        };
        let offset = key * BLOCK as u64;
        let op = match self {
            Self::Writing => DiskOp::Write { offset, data: pattern(value) },
            Self::Flushing => DiskOp::Flush,
            Self::Reading => DiskOp::Read { offset, len: BLOCK as u32 },
        };
        DiskRequest { slot: DISK, request: id, op }
    }
}

#[derive(Clone, Default)]
pub(crate) struct Model {
    icount: u64,
    clock: Clock,
    hash: u64,
    counter: u64,
    /// Sequence number and value of the newest response to each client.
    last_responses: BTreeMap<u64, (u64, Response)>,
    work: VecDeque<Work>,
    /// Steps left for the first item in `work`.
    steps_left: u64,
    waiting: BTreeMap<RequestId, (DiskRequest, Request, Stage)>,
    next_request: RequestId,
    next_tick: u64,
    outputs: VecDeque<Output>,
    halted: bool,
    /// Unread part of the snapshot.
    snapshot: Option<Vec<u8>>,
    /// Unread part of the checkpoint.
    checkpoint: Vec<u8>,
}

impl Model {
    pub(crate) fn new() -> Self {
        Self { next_request: 1, next_tick: TICK_NS, ..Self::default() }
    }

    fn mix_into_hash(&mut self, bytes: &[u8]) {
        let at = xxh3_64_with_seed(&self.icount.to_le_bytes(), self.hash);
        self.hash = xxh3_64_with_seed(bytes, at);
    }

    fn push(&mut self, work: Work) {
        if self.work.is_empty() {
            self.steps_left = self.cost();
        }
        self.work.push_back(work);
    }

    /// Returns the steps for the next work item: usually few, sometimes more than a time slice.
    fn cost(&self) -> u64 {
        let shift = self.hash % 8;
        (MAX_WORK_STEPS >> shift) / 2 + (self.hash >> 8) % (MAX_WORK_STEPS >> shift)
    }

    /// Returns the icount of the next tick.
    fn tick_at(&self) -> u64 {
        self.clock.icount_reaching(VirtTime(self.next_tick)).0.max(self.icount)
    }

    fn receive_frame(&mut self, frame: &[u8]) {
        self.mix_into_hash(frame);
        let Some(request) = Request::parse(frame) else { return };
        if let Some((seq, answer)) = self.last_responses.get(&request.client) {
            let (seq, answer) = (*seq, *answer);
            if request.seq == seq {
                self.outputs.push_back(packet(&request, answer, 0));
            }
            if request.seq <= seq {
                return;
            }
        }
        let same = |other: &Request| other.client == request.client && other.seq == request.seq;
        let in_progress = self.work.iter().any(|work| match work {
            Work::Begin(other) | Work::Finish(other, _) => same(other),
            Work::Tick => false,
        });
        if !in_progress && !self.waiting.values().any(|(_, other, _)| same(other)) {
            self.push(Work::Begin(request));
        }
    }

    /// Returns whether a request to this block is in flight. Like the real machines, the model never overlaps
    /// such requests: reissuing them on a copied disk could give different results.
    fn is_block_busy(&self, key: u64) -> bool {
        let touches = |op| matches!(op, Op::Write { key: other, .. } | Op::Read { key: other } if other == key);
        self.waiting.values().any(|(_, other, stage)| touches(other.op) && !matches!(stage, Stage::Flushing))
    }

    fn submit_disk(&mut self, request: Request, stage: Stage) {
        let disk = stage.disk_request(self.next_request, &request);
        self.next_request += 1;
        self.waiting.insert(disk.request, (disk.clone(), request, stage));
        self.outputs.push_back(Output::Disk(disk));
    }

    fn do_work(&mut self, work: Work) {
        self.mix_into_hash(b"work");
        match work {
            Work::Begin(request) => match request.op {
                Op::Write { key, .. } | Op::Read { key } if self.is_block_busy(key) => {
                    self.push(Work::Begin(request));
                }
                Op::Write { .. } => self.submit_disk(request, Stage::Writing),
                Op::Read { .. } => self.submit_disk(request, Stage::Reading),
                Op::Add => {
                    self.counter += 1;
                    self.finish(request, Response::Value(self.counter));
                }
                Op::Total => self.finish(request, Response::Value(self.counter)),
                Op::Other => self.finish(request, Response::Value(self.hash)),
            },
            Work::Finish(request, answer) => self.finish(request, answer),
            Work::Tick => {
                let beacon = reply(u64::MAX, self.next_tick, Response::Value(self.hash), self.hash);
                self.outputs.push_back(Output::Packet { slot: NET, frame: beacon });
                if self.hash.is_multiple_of(4) {
                    let bytes = self.hash.to_le_bytes().to_vec();
                    self.outputs.push_back(Output::Console { console: ConsoleId::Uart, bytes });
                }
            }
        }
    }

    fn finish(&mut self, request: Request, answer: Response) {
        self.last_responses.insert(request.client, (request.seq, answer));
        self.outputs.push_back(packet(&request, answer, self.hash));
    }

    fn disk_done(&mut self, id: RequestId, status: DiskStatus, data: &[u8]) {
        let Some((_, request, stage)) = self.waiting.remove(&id) else { return };
        self.mix_into_hash(&[status as u8]);
        self.mix_into_hash(data);
        let answer = match (stage, status) {
            (_, DiskStatus::IoError) => Response::DiskError,
            (Stage::Writing, DiskStatus::Ok) => {
                return self.submit_disk(request, Stage::Flushing);
            }
            (Stage::Flushing, DiskStatus::Ok) => Response::Done,
            (Stage::Reading, DiskStatus::Ok) => value_of(data).map_or(Response::DiskError, Response::Value),
        };
        self.push(Work::Finish(request, answer));
    }
}

/// Builds a response packet. Repeated responses pass 0 as `hash`.
fn packet(request: &Request, answer: Response, hash: u64) -> Output {
    Output::Packet { slot: NET, frame: reply(request.client, request.seq, answer, hash) }
}

/// Returns a block filled with a pattern derived from `value`.
pub(crate) fn pattern(value: u64) -> Vec<u8> {
    (0..BLOCK as u64 / 8).flat_map(|word| (value.wrapping_add(word)).to_le_bytes()).collect()
}

/// Inverts [`pattern`]. Returns `None` if the block is corrupt.
fn value_of(block: &[u8]) -> Option<u64> {
    let value = u64::from_le_bytes(*block.first_chunk()?);
    (pattern(value) == block).then_some(value)
}

impl Machine for Model {
    fn icount(&self) -> Icount {
        Icount(self.icount)
    }

    fn time(&self) -> VirtTime {
        self.clock.time_at(Icount(self.icount))
    }

    fn run(&mut self, until: Icount) -> StopReason {
        loop {
            if !self.outputs.is_empty() {
                return StopReason::Output;
            }
            if self.halted {
                return StopReason::Halted;
            }
            let tick = self.tick_at();
            if self.work.is_empty() && tick > self.icount {
                return StopReason::Idle { wake: Some(VirtTime(self.next_tick)) };
            }
            if self.icount >= until.0 {
                return StopReason::Limit;
            }
            if tick <= self.icount {
                self.next_tick += TICK_NS;
                self.push(Work::Tick);
                continue;
            }
            let steps = self.steps_left.min(until.0 - self.icount).min(tick - self.icount);
            self.icount += steps;
            self.steps_left -= steps;
            if self.steps_left == 0
                && let Some(work) = self.work.pop_front()
            {
                self.do_work(work);
                self.steps_left = self.cost();
            }
        }
    }

    fn apply(&mut self, input: &Input) {
        match input {
            Input::Packet { slot: NET, frame } if self.can_receive_packet(NET) => self.receive_frame(frame),
            Input::Packet { .. } => {}
            Input::DiskDone { request, status, data, .. } => self.disk_done(*request, *status, data),
            Input::Console { bytes, .. } | Input::Entropy { bytes, .. } => self.mix_into_hash(bytes),
            Input::Clock { time, rate } => {
                self.mix_into_hash(&time.0.to_le_bytes());
                self.clock = self.clock.adjusted(Icount(self.icount), *time, *rate);
            }
            Input::PowerButton => {
                self.halted = true;
                self.outputs.push_back(Output::PowerOff { status: 0 });
            }
        }
    }

    fn take_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn can_receive_packet(&self, _slot: SlotId) -> bool {
        self.work.len() + self.waiting.len() < MAX_JOBS
    }

    fn console_capacity(&self, _console: ConsoleId) -> usize {
        16
    }

    fn pending_requests(&self) -> Vec<Output> {
        self.waiting.values().map(|(disk, ..)| Output::Disk(disk.clone())).collect()
    }

    fn is_mid_step(&self) -> bool {
        false
    }

    fn reboot_count(&self) -> u64 {
        0
    }

    fn preemption(&self) -> Option<&dyn Preempt> {
        None
    }

    fn preemption_mut(&mut self) -> Option<&mut dyn Preempt> {
        None
    }
}

impl Replayable for Model {
    fn prepare_digest(&mut self, _pages_max: usize) -> bool {
        true
    }

    fn digest(&mut self) -> Digest {
        let words = [self.icount, self.time().0, self.hash, self.counter, self.steps_left, self.work.len() as u64];
        Digest { harts: words.to_vec(), devices: vec![self.waiting.len() as u64], ..Digest::default() }
    }
    fn change_tracker(&mut self) -> Option<&mut dyn TrackChanges> {
        Some(self)
    }
}

impl TrackChanges for Model {
    fn start_tracking(&mut self) {
        self.checkpoint.clear();
    }

    fn capture_changes(&mut self) {
        self.checkpoint = self.encode();
    }

    fn read_changes(&mut self, max_pages: usize, out: &mut Vec<u8>) -> bool {
        let bytes = self.checkpoint.len().min(max_pages.saturating_mul(snapshot::BYTES_PER_PAGE));
        out.extend(self.checkpoint.drain(..bytes));
        bytes > 0
    }

    fn begin_apply_changes(&mut self, changes: Vec<u8>) -> Result<(), String> {
        *self = Self::restore(&changes).ok_or("invalid model checkpoint")?;
        Ok(())
    }

    fn continue_apply_changes(&mut self, _pages_max: usize) -> bool {
        false
    }

    fn stop_tracking(&mut self) {
        self.checkpoint.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the outputs and their icounts for fixed inputs, stopping the machine every `stop` steps.
    fn outputs(stop: u64) -> Vec<(Icount, Output)> {
        let mut machine = Model::new();
        let mut outputs = Vec::new();
        for (at, client) in [(10u64, 1u64), (70_000, 2), (70_000, 3), (400_001, 1)] {
            let feed = |machine: &mut Model, outputs: &mut Vec<_>| {
                while machine.icount < at {
                    let next = at.min(machine.icount + stop);
                    let reason = machine.run(Icount(next));
                    while let Some(output) = machine.take_output() {
                        outputs.push((machine.icount(), output));
                    }
                    if let StopReason::Idle { .. } = reason {
                        let (time, rate) = (VirtTime(machine.next_tick), Default::default());
                        machine.apply(&Input::Clock { time, rate });
                    }
                }
            };
            feed(&mut machine, &mut outputs);
            let frame = Request { client, seq: at, op: Op::Add }.frame();
            machine.apply(&Input::Packet { slot: NET, frame });
        }
        outputs
    }

    #[test]
    fn stop_points_do_not_affect_outputs() {
        let expected = outputs(1 << 40);
        assert!(expected.len() > 3);
        for stop in [1_000, 7_777, 100_001] {
            assert_eq!(outputs(stop), expected);
        }
    }
}

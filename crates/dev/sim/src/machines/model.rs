//! The model machine: a fast stand-in for a VM that implements a small disk-backed service with a timer.
//!
//! Each input is mixed into a state hash together with its icount (the number of steps executed so far), and each
//! output contains that hash. Any difference between two histories, even in the timing of one event, therefore changes
//! the outputs.
//!
//! As with every machine, the points at which `run` stops do not affect execution.

mod snapshot;

use super::frames::model::{Request, encode_response};
use super::{BLOCK_BYTES, DISK_SLOT, NET_SLOT};
use crate::service::{Op, Response};
use pollux_machine::{Machine, PageEncoder, Preempt, Replayable, StopReason, TrackChanges};
use pollux_types::{
    Clock, ConsoleId, Digest, DiskOp, DiskRequest, DiskStatus, Icount, Input, Output, RequestId, SlotId, VirtTime,
};
use std::collections::{BTreeMap, VecDeque};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum number of requests in progress. At the limit, the machine accepts no packets.
const MAX_PENDING_REQUESTS: usize = 6;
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
enum DiskStage {
    Writing,
    Flushing,
    Reading,
}

impl DiskStage {
    /// Returns the disk request for this stage.
    fn disk_request(self, id: RequestId, request: &Request) -> DiskRequest {
        let (key, value) = match request.op {
            Op::Write { key, value } => (key, value),
            Op::Read { key } => (key, 0),
            Op::Increment | Op::ReadCounter | Op::Nondeterministic => (0, 0),
        };
        let offset = key * BLOCK_BYTES as u64;
        let op = match self {
            Self::Writing => DiskOp::Write { offset, data: block_pattern(value) },
            Self::Flushing => DiskOp::Flush,
            Self::Reading => DiskOp::Read { offset, len: BLOCK_BYTES as u32 },
        };
        DiskRequest { slot: DISK_SLOT, request: id, op }
    }
}

#[derive(Clone, Default)]
pub(crate) struct ModelMachine {
    icount: u64,
    clock: Clock,
    hash: u64,
    counter: u64,
    /// Sequence number and value of the newest response to each client.
    last_responses: BTreeMap<u64, (u64, Response)>,
    work: VecDeque<Work>,
    /// Steps left for the first item in `work`.
    steps_left: u64,
    disk_requests: BTreeMap<RequestId, (DiskRequest, Request, DiskStage)>,
    next_request: RequestId,
    next_tick: u64,
    outputs: VecDeque<Output>,
    halted: bool,
    /// Unread part of the snapshot.
    snapshot: Option<Vec<u8>>,
    /// Unread part of the checkpoint.
    checkpoint: Vec<u8>,
    /// It gets no pages, because each checkpoint has the whole state.
    page_encoder: PageEncoder,
}

impl ModelMachine {
    pub(crate) fn new() -> Self {
        Self { next_request: 1, next_tick: TICK_NS, ..Self::default() }
    }

    fn mix_into_hash(&mut self, bytes: &[u8]) {
        let seed = xxh3_64_with_seed(&self.icount.to_le_bytes(), self.hash);
        self.hash = xxh3_64_with_seed(bytes, seed);
    }

    fn queue_work(&mut self, work: Work) {
        if self.work.is_empty() {
            self.steps_left = self.next_work_steps();
        }
        self.work.push_back(work);
    }

    /// Returns the steps for the next work item: usually few, sometimes more than a time slice.
    fn next_work_steps(&self) -> u64 {
        let shift = self.hash % 8;
        (MAX_WORK_STEPS >> shift) / 2 + (self.hash >> 8) % (MAX_WORK_STEPS >> shift)
    }

    /// Returns the icount of the next tick.
    fn next_tick_icount(&self) -> u64 {
        self.clock.icount_reaching(VirtTime(self.next_tick)).0.max(self.icount)
    }

    fn receive_frame(&mut self, frame: &[u8]) {
        self.mix_into_hash(frame);
        let Some(request) = Request::parse(frame) else { return };
        if let Some((seq, response)) = self.last_responses.get(&request.client) {
            let seq = *seq;
            let response = *response;
            if request.seq == seq {
                self.outputs.push_back(response_packet(&request, response, 0));
            }
            if request.seq <= seq {
                return;
            }
        }
        let is_same_request = |other: &Request| other.client == request.client && other.seq == request.seq;
        let in_progress = self.work.iter().any(|work| match work {
            Work::Begin(other) | Work::Finish(other, _) => is_same_request(other),
            Work::Tick => false,
        });
        if !in_progress && !self.disk_requests.values().any(|(_, other, _)| is_same_request(other)) {
            self.queue_work(Work::Begin(request));
        }
    }

    /// Returns whether a request to this block is in flight. Like the production machines, the model never overlaps
    /// such requests: reissuing them on a copied disk could give different results.
    fn is_block_busy(&self, key: u64) -> bool {
        let touches = |op| matches!(op, Op::Write { key: other, .. } | Op::Read { key: other } if other == key);
        self.disk_requests.values().any(|(_, other, stage)| touches(other.op) && !matches!(stage, DiskStage::Flushing))
    }

    fn submit_disk(&mut self, request: Request, stage: DiskStage) {
        let disk = stage.disk_request(self.next_request, &request);
        self.next_request += 1;
        self.disk_requests.insert(disk.request, (disk.clone(), request, stage));
        self.outputs.push_back(Output::Disk(disk));
    }

    fn do_work(&mut self, work: Work) {
        self.mix_into_hash(b"work");
        match work {
            Work::Begin(request) => match request.op {
                Op::Write { key, .. } | Op::Read { key } if self.is_block_busy(key) => {
                    self.queue_work(Work::Begin(request));
                }
                Op::Write { .. } => self.submit_disk(request, DiskStage::Writing),
                Op::Read { .. } => self.submit_disk(request, DiskStage::Reading),
                Op::Increment => {
                    self.counter += 1;
                    self.respond(request, Response::Value(self.counter));
                }
                Op::ReadCounter => self.respond(request, Response::Value(self.counter)),
                Op::Nondeterministic => self.respond(request, Response::Value(self.hash)),
            },
            Work::Finish(request, response) => self.respond(request, response),
            Work::Tick => {
                let tick_frame = encode_response(u64::MAX, self.next_tick, Response::Value(self.hash), self.hash);
                self.outputs.push_back(Output::Packet { slot: NET_SLOT, frame: tick_frame });
                if self.hash.is_multiple_of(4) {
                    let bytes = self.hash.to_le_bytes().to_vec();
                    self.outputs.push_back(Output::Console { console: ConsoleId::Uart, bytes });
                }
            }
        }
    }

    fn respond(&mut self, request: Request, response: Response) {
        self.last_responses.insert(request.client, (request.seq, response));
        self.outputs.push_back(response_packet(&request, response, self.hash));
    }

    fn disk_done(&mut self, id: RequestId, status: DiskStatus, data: &[u8]) {
        let Some((_, request, stage)) = self.disk_requests.remove(&id) else { return };
        self.mix_into_hash(&[status as u8]);
        self.mix_into_hash(data);
        let response = match (stage, status) {
            (_, DiskStatus::IoError) => Response::DiskError,
            (DiskStage::Writing, DiskStatus::Ok) => {
                return self.submit_disk(request, DiskStage::Flushing);
            }
            (DiskStage::Flushing, DiskStatus::Ok) => Response::Done,
            (DiskStage::Reading, DiskStatus::Ok) => block_value(data).map_or(Response::DiskError, Response::Value),
        };
        self.queue_work(Work::Finish(request, response));
    }
}

/// Builds a response packet. Repeated responses pass 0 as `hash`.
fn response_packet(request: &Request, response: Response, hash: u64) -> Output {
    Output::Packet { slot: NET_SLOT, frame: encode_response(request.client, request.seq, response, hash) }
}

/// Returns a block filled with a pattern derived from `value`.
pub(crate) fn block_pattern(value: u64) -> Vec<u8> {
    (0..BLOCK_BYTES as u64 / 8).flat_map(|word| (value.wrapping_add(word)).to_le_bytes()).collect()
}

/// Inverts [`block_pattern`]. Returns `None` if the block is corrupt.
fn block_value(block: &[u8]) -> Option<u64> {
    let value = u64::from_le_bytes(*block.first_chunk()?);
    (block_pattern(value) == block).then_some(value)
}

impl Machine for ModelMachine {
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
            let tick = self.next_tick_icount();
            if self.work.is_empty() && tick > self.icount {
                return StopReason::Idle { wake: Some(VirtTime(self.next_tick)) };
            }
            if self.icount >= until.0 {
                return StopReason::Limit;
            }
            if tick <= self.icount {
                self.next_tick += TICK_NS;
                self.queue_work(Work::Tick);
                continue;
            }
            let steps = self.steps_left.min(until.0 - self.icount).min(tick - self.icount);
            self.icount += steps;
            self.steps_left -= steps;
            if self.steps_left == 0
                && let Some(work) = self.work.pop_front()
            {
                self.do_work(work);
                self.steps_left = self.next_work_steps();
            }
        }
    }

    fn apply(&mut self, input: &Input) {
        match input {
            Input::Packet { slot: NET_SLOT, frame } if self.can_receive_packet(NET_SLOT) => self.receive_frame(frame),
            Input::Packet { .. } | Input::Frames { .. } | Input::LinkUp { .. } => {}
            Input::DiskDone { request, status, data, .. } => self.disk_done(*request, *status, data),
            Input::Console { bytes, .. } | Input::Entropy { bytes, .. } | Input::ControlEvent { bytes } => {
                self.mix_into_hash(bytes)
            }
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
        self.work.len() + self.disk_requests.len() < MAX_PENDING_REQUESTS
    }

    fn console_capacity(&self, _console: ConsoleId) -> usize {
        16
    }

    fn pending_requests(&self) -> Vec<Output> {
        self.disk_requests.values().map(|(disk, ..)| Output::Disk(disk.clone())).collect()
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

impl Replayable for ModelMachine {
    fn prepare_digest(&mut self, _max_pages: usize) -> bool {
        true
    }

    fn digest(&mut self) -> Digest {
        let words = [self.icount, self.time().0, self.hash, self.counter, self.steps_left, self.work.len() as u64];
        Digest { harts: words.to_vec(), devices: vec![self.disk_requests.len() as u64], ..Digest::default() }
    }
    fn change_tracker(&mut self) -> Option<&mut dyn TrackChanges> {
        Some(self)
    }
}

impl TrackChanges for ModelMachine {
    fn page_encoder(&mut self) -> Option<&mut PageEncoder> {
        Some(&mut self.page_encoder)
    }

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

    fn continue_apply_changes(&mut self, _max_pages: usize) -> bool {
        false
    }

    fn stop_tracking(&mut self) {
        self.checkpoint.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the outputs and their icounts for fixed inputs, stopping the machine every `stop_interval` steps.
    fn outputs(stop_interval: u64) -> Vec<(Icount, Output)> {
        let mut machine = ModelMachine::new();
        let mut outputs = Vec::new();
        for (input_icount, client) in [(10u64, 1u64), (70_000, 2), (70_000, 3), (400_001, 1)] {
            let run_to_input = |machine: &mut ModelMachine, outputs: &mut Vec<_>| {
                while machine.icount < input_icount {
                    let next = input_icount.min(machine.icount + stop_interval);
                    let reason = machine.run(Icount(next));
                    while let Some(output) = machine.take_output() {
                        outputs.push((machine.icount(), output));
                    }
                    if let StopReason::Idle { .. } = reason {
                        let time = VirtTime(machine.next_tick);
                        let rate = Default::default();
                        machine.apply(&Input::Clock { time, rate });
                    }
                }
            };
            run_to_input(&mut machine, &mut outputs);
            let frame = Request { client, seq: input_icount, op: Op::Increment }.encode();
            machine.apply(&Input::Packet { slot: NET_SLOT, frame });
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

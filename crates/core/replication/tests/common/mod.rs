//! A scripted machine and a recording host for testing the replication loop.
//!
//! Each test file uses only some of these helpers, hence the `allow`.
#![allow(dead_code)]

use pollux_machine::{ComputationTimes, Machine, Preempt, Replayable, ScheduleInputs, StopReason, TrackChanges};
use pollux_protocol::{Backup, ClaimResult, JoinFailure, Message, Primary, Role};
use pollux_replication::{
    BackupLoop, DiskCompletion, Event, HostIo, HostTime, JoinStart, NextStep, Pacing, PeerId, PrimaryLoop,
    ReplicaConfig, ReplicaEvent, Replicator,
};
use pollux_types::*;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

pub(crate) const GENERATION_1: Generation = Generation(1);
pub(crate) const GENERATION_2: Generation = Generation(2);
/// The other replica.
pub(crate) const PEER: PeerId = PeerId(7);

/// A machine whose outputs are scripted.
#[derive(Default)]
pub(crate) struct FakeMachine {
    pub(crate) icount: u64,
    pub(crate) time: u64,
    pub(crate) outputs: VecDeque<Output>,
    /// Outputs to produce at each step count (icount).
    pub(crate) outputs_at: BTreeMap<u64, Vec<Output>>,
    /// Outputs to produce immediately when each request completes.
    pub(crate) outputs_on_completion: BTreeMap<RequestId, Vec<Output>>,
    /// Icount at which the machine becomes idle, and its wake-up time.
    pub(crate) idle: Option<(u64, Option<VirtTime>)>,
    pub(crate) halted: bool,
    /// Uncompleted requests.
    pub(crate) pending: Vec<Output>,
    pub(crate) applied: Vec<(u64, Input)>,
    /// Pages that the next state digest must hash. `hash_batches` records how many each call hashed.
    pub(crate) dirty_pages: usize,
    pub(crate) hash_batches: Vec<usize>,
    pub(crate) pages_dirtied_per_run: usize,
    pub(crate) lacks_change_tracking: bool,
    /// Whether the machine can be preempted, like a native workload.
    pub(crate) is_native: bool,
    /// Whether such a machine is between two steps, and cannot leave that state.
    pub(crate) is_computing: bool,
    pub(crate) has_no_marker: bool,
    pub(crate) computation_times: ComputationTimes,
    /// `Some` makes the machine free-running, like a VM on KVM.
    pub(crate) encoder: Option<pollux_machine::PageEncoder>,
    pub(crate) uncopied_pages: usize,
    /// Whether the machine accepts disk completions for later steps. Those steps must have no outputs.
    pub(crate) schedules_inputs: bool,
    pub(crate) scheduled: VecDeque<(u64, Input)>,
    pub(crate) scheduled_count: usize,
    pub(crate) untaken_completions: usize,
}

impl FakeMachine {
    fn emit(&mut self, output: Output) {
        self.halted |= matches!(output, Output::PowerOff { .. } | Output::Reset);
        if matches!(output, Output::Disk(_) | Output::EntropyWanted { .. }) {
            self.pending.push(output.clone());
        }
        self.outputs.push_back(output);
    }
}

impl Machine for FakeMachine {
    fn icount(&self) -> Icount {
        Icount(self.icount)
    }
    fn time(&self) -> VirtTime {
        VirtTime(self.time)
    }
    fn run(&mut self, until: Icount) -> StopReason {
        assert_eq!(self.uncopied_pages, 0, "the guest waits for the capture");
        self.dirty_pages += self.pages_dirtied_per_run;
        loop {
            if !self.outputs.is_empty() {
                return StopReason::Output;
            }
            if self.is_computing {
                return StopReason::Limit;
            }
            if self.halted {
                return StopReason::Halted;
            }
            if let Some((at, wake)) = self.idle
                && self.icount >= at
            {
                return StopReason::Idle { wake };
            }
            if self.icount >= until.0 {
                return StopReason::Limit;
            }
            let next = self.outputs_at.range(self.icount + 1..).next().map_or(u64::MAX, |(at, _)| *at);
            let idle = self.idle.map_or(u64::MAX, |(at, _)| at);
            let next_input = self.scheduled.front().map_or(u64::MAX, |(at, _)| *at);
            self.icount = until.0.min(next).min(idle).min(next_input);
            if self.icount == next_input
                && let Some((_, input)) = self.scheduled.pop_front()
            {
                self.apply(&input);
                self.untaken_completions += 1;
            }
            for output in self.outputs_at.get(&self.icount).cloned().unwrap_or_default() {
                self.emit(output);
            }
        }
    }
    fn apply(&mut self, input: &Input) {
        self.applied.push((self.icount, input.clone()));
        match input {
            Input::DiskDone { request, .. } => {
                let completed = *request;
                self.pending.retain(|output| !matches!(output, Output::Disk(r) if r.request == completed));
                for output in self.outputs_on_completion.get(request).cloned().unwrap_or_default() {
                    self.emit(output);
                }
            }
            Input::PowerButton => self.emit(Output::PowerOff { status: 0 }),
            Input::Clock { time, .. } => {
                self.time = self.time.max(time.0);
                if let Some((_, Some(wake))) = self.idle
                    && self.time >= wake.0
                {
                    self.idle = None;
                }
            }
            _ => {}
        }
    }
    fn take_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }
    fn can_receive_packet(&self, _slot: SlotId) -> bool {
        true
    }
    fn console_capacity(&self, _console: ConsoleId) -> usize {
        usize::MAX
    }
    fn pending_requests(&self) -> Vec<Output> {
        self.pending.clone()
    }

    fn is_mid_step(&self) -> bool {
        self.is_computing || !self.scheduled.is_empty()
    }

    fn is_free_running(&self) -> bool {
        self.encoder.is_some()
    }

    fn keeps_own_time(&self) -> bool {
        self.is_free_running() && !self.is_native
    }

    fn reboot_count(&self) -> u64 {
        0
    }

    fn preemption(&self) -> Option<&dyn Preempt> {
        self.is_native.then_some(self)
    }

    fn preemption_mut(&mut self) -> Option<&mut dyn Preempt> {
        None
    }
}

impl Preempt for FakeMachine {
    fn computation_times(&self) -> ComputationTimes {
        self.computation_times
    }
    fn state_bytes(&self) -> u64 {
        100 << 20
    }
    fn is_idle(&self) -> bool {
        self.outputs.is_empty() && !self.halted && self.idle.is_some_and(|(at, _)| self.icount >= at)
    }
    fn request_stop(&mut self) {}
    fn follow_host_clock(&mut self, _time: VirtTime) {}
    fn has_detached_threads(&self) -> bool {
        false
    }
    fn interrupt(&mut self, _force: bool) -> Option<Input> {
        None
    }
}

impl ScheduleInputs for FakeMachine {
    fn can_schedule(&self, input: &Input) -> bool {
        matches!(input, Input::DiskDone { .. })
    }
    fn schedule(&mut self, icount: Icount, input: Input) {
        self.scheduled.push_back((icount.0, input));
        self.scheduled_count += 1;
    }
    fn take_completions(&mut self) -> usize {
        std::mem::take(&mut self.untaken_completions)
    }
}

impl Replayable for FakeMachine {
    fn input_scheduler(&mut self) -> Option<&mut dyn ScheduleInputs> {
        if self.schedules_inputs { Some(self) } else { None }
    }
    fn prepare_digest(&mut self, max_pages: usize) -> bool {
        let batch = self.dirty_pages.min(max_pages);
        self.dirty_pages -= batch;
        self.hash_batches.push(batch);
        batch < max_pages
    }
    fn digest(&mut self) -> Digest {
        self.hash_batches.push(core::mem::take(&mut self.dirty_pages));
        Digest { harts: vec![self.icount], ..Digest::default() }
    }
    fn change_tracker(&mut self) -> Option<&mut dyn TrackChanges> {
        if self.lacks_change_tracking { None } else { Some(self) }
    }
}

/// The tests build checkpoints by hand, so the machine reports no changes.
impl TrackChanges for FakeMachine {
    fn marker(&self) -> Option<Input> {
        (self.is_native && !self.is_free_running() && !self.has_no_marker).then_some(Input::PowerButton)
    }
    fn start_tracking(&mut self) {}
    fn start_speculation(&mut self) -> bool {
        self.is_native || self.is_free_running()
    }
    fn page_encoder(&mut self) -> Option<&mut pollux_machine::PageEncoder> {
        self.encoder.as_mut()
    }
    fn capture_changes(&mut self) {
        self.uncopied_pages = if self.is_free_running() { self.pages_dirtied_per_run } else { 0 };
    }
    fn continue_capture(&mut self, max_pages: usize) -> bool {
        self.uncopied_pages = self.uncopied_pages.saturating_sub(max_pages);
        self.uncopied_pages > 0
    }
    fn read_changes(&mut self, _max_pages: usize, _out: &mut Vec<u8>) -> bool {
        false
    }

    /// `changes` is one byte: the new icount. Pending requests are cleared.
    fn begin_apply_changes(&mut self, changes: Vec<u8>) -> Result<(), String> {
        self.icount = changes[0].into();
        self.pending = Vec::new();
        Ok(())
    }
    fn continue_apply_changes(&mut self, _max_pages: usize) -> bool {
        false
    }

    fn stop_tracking(&mut self) {}
}

/// A host that records every call.
#[derive(Default)]
pub(crate) struct FakeHost {
    pub(crate) now: u64,
    /// Each clock read advances the time by this many nanoseconds.
    pub(crate) clock_step_ns: u64,
    /// The time that passes while the next event is polled.
    pub(crate) poll_delay_ns: u64,
    pub(crate) events: VecDeque<Event>,
    /// Returned endlessly once `events` is empty, to detect a step that polls without a limit.
    pub(crate) repeated_event: Option<Event>,
    pub(crate) repeated_event_polls: usize,
    pub(crate) sent: Vec<Message>,
    pub(crate) released: Vec<Output>,
    pub(crate) submitted: Vec<RequestId>,
    pub(crate) recorded: Vec<Record>,
    pub(crate) claims: Vec<Generation>,
    pub(crate) join_results: Vec<Result<(), JoinFailure>>,
    /// Whether to stop the machine at every console output.
    pub(crate) stops_on_console_output: bool,
    /// Whether a primary may continue as a backup after a handover.
    pub(crate) exchanges_roles: bool,
    /// The safety-relevant calls, in order.
    pub(crate) calls: Vec<HostCall>,
}

/// A host call whose order matters for safety.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HostCall {
    HoldFences,
    OpenFences(Generation),
    LabelDisks(Generation),
    Claim(Generation),
    PrepareTakeover,
    Follow(Generation),
    Send,
    Release,
    SetLease(HostTime),
}

impl HostIo for FakeHost {
    fn now(&mut self) -> HostTime {
        self.now += self.clock_step_ns;
        HostTime(self.now)
    }
    fn poll_event(&mut self) -> Option<Event> {
        self.now += std::mem::take(&mut self.poll_delay_ns);
        let event = self.events.pop_front().or_else(|| self.repeated_event.clone());
        self.repeated_event_polls += usize::from(self.repeated_event.is_some());
        assert!(self.repeated_event_polls < 100_000, "a step polls events without a limit");
        event
    }
    fn send_message(&mut self, to: PeerId, message: Message) {
        assert_eq!(to, PEER);
        self.sent.push(message);
        self.calls.push(HostCall::Send);
    }
    fn emit_output(&mut self, output: Output) {
        self.released.push(output);
        self.calls.push(HostCall::Release);
    }
    fn submit_disk(&mut self, request: DiskRequest) {
        self.submitted.push(request.request);
    }
    fn claim(&mut self, generation: Generation) {
        self.claims.push(generation);
        self.calls.push(HostCall::Claim(generation));
    }
    fn hold_fences(&mut self) {
        self.calls.push(HostCall::HoldFences);
    }
    fn open_fences(&mut self, generation: Generation) {
        self.calls.push(HostCall::OpenFences(generation));
    }
    fn label_disks(&mut self, generation: Generation) {
        self.calls.push(HostCall::LabelDisks(generation));
    }
    fn set_lease(&mut self, until: HostTime) {
        self.calls.push(HostCall::SetLease(until));
    }
    fn finish_join(&mut self, result: Result<(), JoinFailure>) {
        self.join_results.push(result);
    }
    fn on_console_output(&mut self, _: ConsoleId, _: &[u8]) -> bool {
        self.stops_on_console_output
    }
    fn can_become_backup(&self) -> bool {
        self.exchanges_roles
    }
    fn prepare_takeover(&mut self, _: PeerId, _: Option<PeerId>) {
        self.calls.push(HostCall::PrepareTakeover);
    }
    fn adopt_link(&mut self, _: pollux_types::LinkToken) -> Option<PeerId> {
        None
    }
    fn identity(&mut self) -> PrimaryIdentity {
        PrimaryIdentity::default()
    }
    fn expect_successor(&mut self, _: &PrimaryIdentity) {}
    fn follow_successor(&mut self, generation: Generation, _: &pollux_protocol::Successor) -> bool {
        self.calls.push(HostCall::Follow(generation));
        true
    }

    fn announce_addresses(&mut self) {}
    fn append_to_recording(&mut self, record: &Record, _read_data: Option<&[u8]>) {
        self.recorded.push(record.clone());
    }
    fn report_event(&mut self, _event: ReplicaEvent) {}
}

impl FakeHost {
    /// Returns the number of digests in the recording.
    pub(crate) fn digest_count(&self) -> usize {
        self.recorded.iter().filter(|record| matches!(record.body, RecordBody::Digest(_))).count()
    }

    /// Returns the records sent to the backup, in order.
    pub(crate) fn sent_records(&self) -> Vec<Record> {
        let records = self.sent.iter().filter_map(|message| match message {
            Message::Records { records, .. } => Some(records.clone()),
            _ => None,
        });
        records.flatten().collect()
    }
}

/// Returns the largest number of pages that the machine hashed in one call.
pub(crate) fn max_hash_batch(replicator: &mut Replicator<FakeMachine>) -> usize {
    replicator.machine().hash_batches.iter().copied().max().unwrap_or(0)
}

pub(crate) fn test_config() -> ReplicaConfig {
    ReplicaConfig {
        configured_strategy: Default::default(),
        allows_temporary_remus: true,
        follow_wall_clock: false,
        protocol: pollux_protocol::ProtocolConfig::default(),
        pacing: Pacing::RealTime,
        disk_modes: Vec::new(),
        digest_interval: Duration::ZERO,
        digest_interval_steps: 0,
    }
}

pub(crate) fn unprotected_primary(machine: FakeMachine, config: ReplicaConfig) -> Replicator<FakeMachine> {
    let protocol = Primary::new_unprotected(config.protocol.clone(), GENERATION_1, HostTime(0), Lsn(1));
    Replicator::Primary(Box::new(PrimaryLoop::new(machine, protocol, config, HostTime(0), Vec::new())))
}

pub(crate) fn protected_primary(machine: FakeMachine, config: ReplicaConfig) -> Replicator<FakeMachine> {
    let protocol = Primary::new_protected(config.protocol.clone(), GENERATION_1, HostTime(0), PEER);
    Replicator::Primary(Box::new(PrimaryLoop::new(machine, protocol, config, HostTime(0), Vec::new())))
}

pub(crate) fn backup_loop(machine: FakeMachine) -> Replicator<FakeMachine> {
    let config = test_config();
    let protocol = Backup::new(config.protocol.clone(), GENERATION_1, HostTime(0), PEER);
    Replicator::Backup(Box::new(BackupLoop::new(machine, protocol, config)))
}

/// Returns a backup that is still in its join.
pub(crate) fn joining_backup(machine: FakeMachine) -> Replicator<FakeMachine> {
    let config = test_config();
    let protocol = Backup::new_joining(config.protocol.clone(), GENERATION_1, HostTime(0), PEER, Lsn(0));
    Replicator::Backup(Box::new(BackupLoop::new(machine, protocol, config)))
}

/// Adds a backup to an unprotected primary, and acknowledges all records until the backup has joined.
pub(crate) fn add_backup(replicator: &mut Replicator<FakeMachine>, host: &mut FakeHost) {
    let requested_at = HostTime(host.now);
    while replicator.begin_join(host, requested_at) == JoinStart::Retry {
        replicator.step(host);
    }
    replicator.handle_joining_backup_ready(HostTime(host.now), PEER);
    for _ in 0..1000 {
        host.now += 100_000;
        let lsn = host.sent_records().last().map_or(Lsn(0), |record| record.lsn);
        let icount = replicator.machine().icount();
        let time = replicator.machine().time();
        let generation = replicator.status().generation;
        let ack = Message::Ack { generation, received: lsn, executed: lsn, icount, time, buffered_bytes: 0 };
        host.events.push_back(Event::Message(PEER, ack));
        replicator.step(host);
        if replicator.status().role == Role::Primary {
            break;
        }
    }
    assert_eq!(replicator.status().role, Role::Primary);
    assert_eq!(host.join_results, [Ok(())], "the host is notified of the join");
}

/// Steps until the replicator waits or finishes.
pub(crate) fn run_until_blocked(replicator: &mut Replicator<FakeMachine>, host: &mut FakeHost) -> NextStep {
    for _ in 0..10_000 {
        match replicator.step(host) {
            NextStep::Continue => {}
            next => return next,
        }
    }
    panic!("the replicator never blocks")
}

/// Queues the loss of the primary and a won primary election.
pub(crate) fn queue_takeover_events(host: &mut FakeHost) {
    host.events.push_back(Event::LinkLost(PEER));
    host.events.push_back(Event::ClaimResult(GENERATION_2, ClaimResult::Won));
}

/// Returns a Records message whose log sequence numbers start at `first`.
pub(crate) fn records_event(first: u64, released: u64, bodies: &[(u64, RecordBody)]) -> Event {
    let numbered = bodies.iter().zip(first..).map(|((icount, body), lsn)| Record {
        lsn: Lsn(lsn),
        icount: Icount(*icount),
        body: body.clone(),
    });
    Event::Message(
        PEER,
        Message::Records { generation: GENERATION_1, released: Lsn(released), records: numbered.collect() },
    )
}

pub(crate) fn console_byte(byte: u8) -> Output {
    Output::Console { console: ConsoleId::Uart, bytes: vec![byte] }
}

pub(crate) fn flush_request(request: RequestId) -> Output {
    Output::Disk(DiskRequest { slot: 1, request, op: DiskOp::Flush })
}

pub(crate) fn completion(request: RequestId) -> DiskCompletion {
    DiskCompletion { slot: 1, request, status: DiskStatus::Ok, data: Vec::new() }
}

pub(crate) fn completion_record(request: RequestId) -> RecordBody {
    RecordBody::DiskDoneWithoutData { slot: 1, request, status: DiskStatus::Ok }
}

//! Queues of pending guest input: packets, console input, disk completions, random bytes and the power button.
//!
//! Invariants: the queues are bounded. An event is delivered only if the replication strategy allows it at this point
//! and both the guest and the log have capacity. The event is logged and applied to the machine at the same logical
//! time (icount).

use crate::disks::DiskMode;
use crate::host_io::{DiskCompletion, HostIo};
use crate::primary_loop::PrimaryLoop;
use alloc::collections::{BTreeSet, VecDeque};
use alloc::vec::Vec;
use pollux_machine::Replayable;
use pollux_protocol::{HostTime, RunMode, Strategy};
use pollux_types::{
    ConsoleId, Control, DiskAction, DiskRange, DiskStatus, Frames, Icount, Input, RecordBody, RequestId, SlotId,
};

/// Maximum packets waiting for guest receive buffers. Further packets are dropped, as on a NIC.
const MAX_QUEUED_PACKETS: usize = 1024;
/// Maximum bytes of console input waiting for the guest. Further bytes are dropped, so the input windows of all
/// sessions of an exec agent must fit.
const MAX_QUEUED_CONSOLE_BYTES: usize = 8 << 20;
/// Maximum control events waiting for the log. Further events are dropped. A host sends a few in each second.
const MAX_QUEUED_CONTROL_EVENTS: usize = 1 << 16;

/// One frame or a batch, which waits for the guest.
#[derive(Debug)]
struct QueuedFrames {
    slot: SlotId,
    count: usize,
    bytes: usize,
    input: Input,
}

/// All pending input.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    packets: VecDeque<QueuedFrames>,
    /// The number of frames in `packets`.
    packet_count: usize,
    console_input: Vec<(ConsoleId, VecDeque<u8>)>,
    control_events: VecDeque<Vec<u8>>,
    completions: VecDeque<DiskCompletion>,
    pub(crate) completions_held_until: Option<HostTime>,
    entropy: VecDeque<(SlotId, RequestId, Vec<u8>)>,
    power_button: bool,
    /// The input that steps the guest's wall clock.
    pub(crate) wall_clock_step: Option<Input>,
    /// The NICs whose addresses were announced.
    links_up: BTreeSet<SlotId>,
    /// Disk ranges that an operator wants compared.
    checksum_requests: VecDeque<DiskRange>,
    /// A pending strategy change.
    pub(crate) strategy: Option<Strategy>,
}

impl Inbox {
    /// Creates an inbox. `unlogged_completions` contains disk completions from this host that are not in the log yet.
    pub(crate) fn new(unlogged_completions: Vec<DiskCompletion>, strategy: Option<Strategy>) -> Self {
        Self { completions: unlogged_completions.into(), strategy, ..Self::default() }
    }

    pub(crate) fn push_packet(&mut self, slot: SlotId, frame: Vec<u8>) {
        self.queue_frames(QueuedFrames { slot, count: 1, bytes: frame.len(), input: Input::Packet { slot, frame } });
    }

    pub(crate) fn push_frames(&mut self, slot: SlotId, frames: Frames) {
        let count = frames.count();
        let bytes = frames.as_bytes().len();
        self.queue_frames(QueuedFrames { slot, count, bytes, input: Input::Frames { slot, frames } });
    }

    fn queue_frames(&mut self, frames: QueuedFrames) {
        if self.packet_count < MAX_QUEUED_PACKETS {
            self.packet_count += frames.count;
            self.packets.push_back(frames);
        }
    }

    pub(crate) fn push_console_input(&mut self, console: ConsoleId, bytes: Vec<u8>) {
        let index = self.console_input.iter().position(|(id, _)| *id == console).unwrap_or_else(|| {
            self.console_input.push((console, VecDeque::new()));
            self.console_input.len() - 1
        });
        let queued = &mut self.console_input[index].1;
        let capacity = MAX_QUEUED_CONSOLE_BYTES.saturating_sub(queued.len());
        queued.extend(bytes.into_iter().take(capacity));
    }

    pub(crate) fn push_control_event(&mut self, bytes: Vec<u8>) {
        if self.control_events.len() < MAX_QUEUED_CONTROL_EVENTS {
            self.control_events.push_back(bytes);
        }
    }

    pub(crate) fn push_completion(&mut self, completion: DiskCompletion) {
        self.completions.push_back(completion);
    }

    pub(crate) fn take_completions(&mut self) -> Vec<DiskCompletion> {
        core::mem::take(&mut self.completions).into()
    }

    pub(crate) fn push_entropy(&mut self, slot: SlotId, request: RequestId, bytes: Vec<u8>) {
        self.entropy.push_back((slot, request, bytes));
    }

    pub(crate) fn push_checksum_request(&mut self, range: DiskRange) {
        self.checksum_requests.push_back(range);
    }

    pub(crate) fn push_strategy(&mut self, strategy: Strategy) {
        self.strategy = Some(strategy);
    }

    /// Logs the strategy again for a new backup, unless an operator's change is already pending.
    pub(crate) fn resend_strategy(&mut self, strategy: Strategy) {
        self.strategy.get_or_insert(strategy);
    }

    pub(crate) fn push_link_up(&mut self, slot: SlotId) {
        self.links_up.insert(slot);
    }

    pub(crate) fn press_power_button(&mut self) {
        self.power_button = true;
    }

    /// Returns whether the machine can accept any pending input other than a completion.
    fn has_deliverable_input(&self, machine: &impl Replayable) -> bool {
        self.has_rare_input(machine) || self.packets.iter().any(|queued| machine.can_receive_packet(queued.slot))
    }

    /// Returns whether the machine can accept a pending input that is neither a completion nor a packet.
    fn has_rare_input(&self, machine: &impl Replayable) -> bool {
        !self.entropy.is_empty()
            || !self.control_events.is_empty()
            || self.power_button
            || !self.links_up.is_empty()
            || !self.checksum_requests.is_empty()
            || self.console_input.iter().any(|(id, bytes)| !bytes.is_empty() && machine.console_capacity(*id) > 0)
    }

    /// Returns whether something waits that a pipeline cannot take.
    pub(crate) fn needs_stopped_machine(&self, machine: &impl Replayable) -> bool {
        self.has_rare_input(machine) || self.wall_clock_step.is_some() || self.strategy.is_some()
    }
}

impl<M: Replayable> PrimaryLoop<M> {
    pub(crate) fn has_pending_input(&self) -> bool {
        self.shutdown.is_stop_requested()
            || self.inbox.wall_clock_step.is_some()
            || self.machine_needs_step_boundary()
            || self.has_deliverable_completion()
            || self.inbox.has_deliverable_input(&self.machine)
            || (self.inbox.strategy.is_some() && !self.is_switching_speculation())
    }

    /// Returns whether the guest may get a disk completion. It waits for a backup whose disk is behind.
    fn has_deliverable_completion(&self) -> bool {
        let is_held = self.inbox.completions_held_until.is_some();
        !self.inbox.completions.is_empty() && !is_held && self.protocol.admits_disk_completion()
    }

    /// A backup that does not execute the log performs its disk requests only with a checkpoint.
    pub(crate) fn request_checkpoint_for_disks(&mut self, now: HostTime) {
        let is_due = self.protocol.has_large_disk_backlog() || self.protocol.has_old_disk_requests(now);
        if is_due && !self.protocol.has_checkpoint_in_flight() {
            self.request_checkpoint();
        }
    }

    /// Logs the pending strategy, if any.
    pub(crate) fn switch_strategy(&mut self, io: &mut impl HostIo) {
        if let Some(strategy) = self.inbox.strategy.take() {
            let strategy = if self.begin_strategy(io, strategy) { strategy } else { Strategy::Lockstep };
            self.log_and_apply(io, RecordBody::Control(strategy.control_record()));
            self.protocol.set_strategy(strategy);
        }
    }

    /// Pops the next item of `queue`, unless too much log or too many outputs are waiting for the backup.
    fn pop_if_deliverable<T>(&mut self, queue: impl Fn(&mut Inbox) -> &mut VecDeque<T>, now: HostTime) -> Option<T> {
        if queue(&mut self.inbox).is_empty() || self.protocol.run_mode(now) == RunMode::Pause {
            return None;
        }
        queue(&mut self.inbox).pop_front()
    }

    /// Logs and applies all pending input that the guest and the log can accept now.
    pub(crate) fn deliver_pending_input(&mut self, io: &mut impl HostIo) {
        if !self.may_deliver() || self.log_stop_request(io) {
            return;
        }
        if !self.is_switching_speculation() {
            self.switch_strategy(io);
        }
        // Do this before any input that could unblock a disk request, so that both replicas have submitted
        // the same requests at this record.
        while let Some(range) = self.inbox.checksum_requests.pop_front() {
            self.log_and_apply(io, RecordBody::Control(Control::ChecksumDisk(range)));
            self.record_disk_action(|| DiskAction::Checksum(range));
            io.checksum_disk(&range);
        }
        if let Some(step) = self.inbox.wall_clock_step.take() {
            self.log_and_apply(io, RecordBody::Input(step));
        }
        if core::mem::take(&mut self.inbox.power_button) {
            self.log_and_apply(io, RecordBody::Input(Input::PowerButton));
        }
        while let Some(slot) = self.inbox.links_up.pop_first() {
            self.log_and_apply(io, RecordBody::Input(Input::LinkUp { slot }));
        }
        let now = io.now();
        let mut burst_bytes = self.protocol.input_burst_bytes();
        while self.has_deliverable_completion()
            && burst_bytes > 0
            && let Some(completion) = self.pop_if_deliverable(|inbox| &mut inbox.completions, now)
        {
            if self.disks.mode(completion.slot) == DiskMode::Shared {
                burst_bytes = burst_bytes.saturating_sub(completion.data.len() as u64);
            }
            self.deliver_completion(io, completion);
        }
        while let Some((slot, request, bytes)) = self.pop_if_deliverable(|inbox| &mut inbox.entropy, now) {
            self.log_and_apply(io, RecordBody::Input(Input::Entropy { slot, request, bytes }));
        }
        self.deliver_packets(io, now);
        while let Some(bytes) = self.pop_if_deliverable(|inbox| &mut inbox.control_events, now) {
            self.log_and_apply(io, RecordBody::Input(Input::ControlEvent { bytes }));
        }
        for index in 0..self.inbox.console_input.len() {
            let (console, queued) = &self.inbox.console_input[index];
            let capacity = self.machine.console_capacity(*console).min(queued.len());
            let console = *console;
            if capacity > 0 && self.protocol.run_mode(now) != RunMode::Pause {
                let bytes = self.inbox.console_input[index].1.drain(..capacity).collect();
                self.log_and_apply(io, RecordBody::Input(Input::Console { console, bytes }));
            }
        }
    }

    fn deliver_packets(&mut self, io: &mut impl HostIo, now: HostTime) {
        let mut undelivered = Vec::new();
        let mut burst_bytes = self.protocol.input_burst_bytes();
        while burst_bytes > 0
            && let Some(queued) = self.pop_if_deliverable(|inbox| &mut inbox.packets, now)
        {
            if self.machine.can_receive_packet(queued.slot) {
                burst_bytes = burst_bytes.saturating_sub(queued.bytes as u64);
                self.inbox.packet_count -= queued.count;
                self.log_and_apply(io, RecordBody::Input(queued.input));
            } else {
                undelivered.push(queued);
            }
        }
        while let Some(queued) = undelivered.pop() {
            self.inbox.packets.push_front(queued);
        }
    }

    /// Passes the pending completions and packets to the open pipeline. Returns `false` if one needs a stopped machine.
    pub(crate) fn queue_pending_input(&mut self, now: HostTime) -> bool {
        let has_variable_steps = self.machine.preemption().is_some();
        if !self.pipeline_has_room(0) {
            return false;
        }
        if let Some(clock) = self.pacer.poll_adjustment(now, self.machine.time(), has_variable_steps) {
            self.queue_input(clock);
        }
        self.queue_completions() && self.queue_packets()
    }

    fn pipeline_has_room(&self, bytes: usize) -> bool {
        self.machine.pipeline().is_some_and(|pipeline| pipeline.has_room(bytes))
    }

    fn queue_input(&mut self, input: Input) {
        self.machine.pipeline_mut().expect("its pipeline is open").queue(input);
    }

    fn queue_completions(&mut self) -> bool {
        while self.has_deliverable_completion() {
            let next = &self.inbox.completions[0];
            let count = self.pipeline.map_or(0, |state| state.queued_completions) + 1;
            let fits = self.pipeline_has_room(next.data.len()) && self.protocol.admits_unlogged_completions(count);
            if next.status != DiskStatus::Ok || !fits {
                return false;
            }
            let DiskCompletion { slot, request, status, data } =
                self.inbox.completions.pop_front().expect("it is next");
            self.pipeline.as_mut().expect("the pipeline is open").queued_completions = count;
            self.queue_input(Input::DiskDone { slot, request, status, data });
        }
        true
    }

    fn queue_packets(&mut self) -> bool {
        while let Some(next) = self.inbox.packets.front() {
            if !self.pipeline_has_room(next.bytes) || !self.machine.can_receive_packet(next.slot) {
                return false;
            }
            let queued = self.inbox.packets.pop_front().expect("it is next");
            self.inbox.packet_count -= queued.count;
            self.queue_input(queued.input);
        }
        true
    }

    fn deliver_completion(&mut self, io: &mut impl HostIo, completion: DiskCompletion) {
        let DiskCompletion { slot, request, status, data } = completion;
        if status != DiskStatus::Ok && self.disks.mode(slot) == DiskMode::Replicated {
            self.record_disk_failure(slot, request);
        }
        self.log_wall_clock(io);
        let input = self.log_completion(io, self.machine.icount(), Input::DiskDone { slot, request, status, data });
        self.machine.apply_owned(input);
    }

    /// Logs the [`Input::DiskDone`] that the machine gets at `icount`, and returns it.
    pub(crate) fn log_completion(&mut self, io: &mut impl HostIo, icount: Icount, input: Input) -> Input {
        let &Input::DiskDone { slot, request, status, ref data } = &input else { unreachable!("it is a completion") };
        if self.disks.mode(slot) == DiskMode::Replicated {
            self.protocol.handle_disk_completion();
            // The backup needs nothing from its own disk to replay a plain input (`disk_queue`).
            let may_run_ahead = self.protocol.strategy().backup_executes() && !io.has_orbit_port();
            let is_plain_input = may_run_ahead && status == DiskStatus::Ok && data.is_empty();
            if !is_plain_input {
                let body = RecordBody::DiskDoneWithoutData { slot, request, status };
                io.append_to_recording(&self.protocol.append_record(icount, body), Some(data));
                return input;
            }
        }
        let record = self.protocol.append_record(icount, RecordBody::Input(input));
        io.append_to_recording(&record, None);
        let RecordBody::Input(input) = record.body else { unreachable!("a record keeps its body") };
        input
    }
}

//! Checkpoint creation on the primary. Changes are captured at a step boundary (between two instructions or syscalls).
//! Some pages are read immediately and the rest while the guest runs. The checkpoint is sent in *parts*, as flow
//! control allows.
//!
//! Invariant: a checkpoint describes a single point of execution, directly after the log was flushed. It contains the
//! machine state there and all earlier requests to replicated disks, in order.
//!
//! `checkpoint_install` is the receiving side. `pollux-protocol` decides when a checkpoint is due.

use crate::MAX_DIGEST_PAGES_PER_STEP;
use crate::group_commit::GroupCommit;
use crate::host_io::{HostIo, ReplicaEvent};
use crate::joining::is_between_steps;
use crate::primary_loop::PrimaryLoop;
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;
use pollux_machine::Replayable;
use pollux_protocol::{HoldStats, HoldSummary, HostTime, Recipients, Strategy, output_buffer_bytes};
use pollux_types::{CheckpointPart, Digest, DiskAction, DiskOp, DiskRequest, Icount, RecordBody, RequestId, SlotId};

/// Pages read at a time. If they are encoded as short differences, a part has up to [`MAX_PART_PAGES`].
const PART_PAGES: usize = 16;
const MAX_PART_PAGES: usize = 256;
/// Buffer size for one part: its pages plus space for the machine's other state.
const PART_CAPACITY: usize = 72 << 10;
/// Pages read before the guest resumes (8 MiB). Copying them in bulk is cheaper than copying on write.
const EAGER_PAGES: usize = 2048;
/// Target size in bytes of a part with disk requests or outputs. A single one may exceed it.
const PART_BYTES: u64 = 64 << 10;
/// Bytes of disk writes since the last checkpoint that trigger the next one. Above [`MAX_DISK_BYTES`], the workload
/// pauses.
const DISK_TRIGGER_BYTES: u64 = 16 << 20;
const MAX_DISK_BYTES: u64 = 64 << 20;
/// The longest that a disk write waits for a checkpoint. An idle guest causes none, and the backup's disk must not stay
/// behind: it is the copy from which the primary's is repaired, and repairs reach it as writes.
const MAX_WRITE_DELAY: Duration = Duration::from_secs(3);

/// Checkpoint statistics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CheckpointStats {
    /// Number of checkpoints started.
    pub count: u64,
    /// Total size in bytes before compression.
    pub bytes: u64,
    /// Guest pause times since the strategy was last set.
    pub pauses: HoldSummary,
}

/// Data for the next checkpoint and for the one being sent.
#[derive(Debug, Default)]
pub(crate) struct CheckpointBuilder {
    /// Disk operations since the last checkpoint.
    disks: DiskActions,
    /// With `remus`: the machine has a mark for a joining backup, which has not had its first checkpoint.
    pub(crate) has_join_mark: bool,
    /// The operations for that checkpoint, from the snapshot of the disks on.
    pub(crate) joining_disks: Option<DiskActions>,
    pub(crate) is_tracking: bool,
    /// When the guest was paused for the capture in progress, and when the last capture ended.
    capture_started_at: Option<HostTime>,
    pub(crate) captured_at: HostTime,
    /// When the checkpoint in flight began.
    pub(crate) began_at: Option<HostTime>,
    /// Whether the next checkpoint waits for further responses. Only a native workload uses it.
    pub(crate) group: GroupCommit,
    /// Parts that have been read but not sent.
    parts: VecDeque<(Recipients, CheckpointPart)>,
    /// Whether machine changes remain to be read, or End remains to be queued.
    is_reading: bool,
    /// Forces a checkpoint soon, even if little has changed.
    is_requested: bool,
    count: u64,
    bytes: u64,
    pauses: HoldStats,
}

/// Returns the digest that verifies a checkpoint.
pub(crate) fn checkpoint_digest(machine: &mut impl Replayable) -> Digest {
    let own = machine.change_tracker().and_then(|tracker| tracker.checkpoint_digest());
    own.unwrap_or_else(|| machine.digest())
}

fn action_bytes(action: &DiskAction) -> u64 {
    match action {
        DiskAction::Request(DiskRequest { op: DiskOp::Write { data, .. }, .. }) => 64 + data.len() as u64,
        _ => 64,
    }
}

/// Operations on replicated disks, in order, and their size.
#[derive(Debug, Default)]
pub(crate) struct DiskActions {
    actions: Vec<DiskAction>,
    pub(crate) bytes: u64,
    pub(crate) throttled_since: Option<HostTime>,
    has_writes: bool,
    /// When [`Self::has_overdue_write`] has first seen a write.
    written_at: Option<HostTime>,
}

impl DiskActions {
    pub(crate) fn push(&mut self, action: DiskAction) {
        self.bytes += action_bytes(&action);
        self.has_writes |= matches!(action, DiskAction::Request(DiskRequest { op: DiskOp::Write { .. }, .. }));
        self.actions.push(action);
    }

    fn has_overdue_write(&mut self, now: HostTime) -> bool {
        self.has_writes && now.since(*self.written_at.get_or_insert(now)) >= MAX_WRITE_DELAY
    }
}

impl CheckpointBuilder {
    /// Queues the operations since the last checkpoint. If `joining` is given, the joining backup gets those instead.
    fn queue_disk_parts(&mut self, joining: Option<DiskActions>) {
        let others = if joining.is_some() { Recipients::Backups } else { Recipients::All };
        for (to, disks) in
            [(others, core::mem::take(&mut self.disks)), (Recipients::Joining, joining.unwrap_or_default())]
        {
            self.queue_parts(to, disks.actions.into_iter(), action_bytes, CheckpointPart::Disks);
        }
    }

    fn queue_parts<T>(
        &mut self,
        to: Recipients,
        items: impl Iterator<Item = T>,
        size: fn(&T) -> u64,
        to_part: fn(Vec<T>) -> CheckpointPart,
    ) {
        let mut items = items.peekable();
        let mut part = Vec::new();
        let mut bytes = 0;
        while let Some(item) = items.next() {
            bytes += size(&item);
            part.push(item);
            if bytes >= PART_BYTES || items.peek().is_none() {
                self.parts.push_back((to, to_part(core::mem::take(&mut part))));
                self.bytes += core::mem::take(&mut bytes);
            }
        }
    }

    /// Returns the statistics so far.
    pub(crate) fn stats(&self) -> CheckpointStats {
        CheckpointStats { count: self.count, bytes: self.bytes, pauses: self.pauses.summary() }
    }
}

impl<M: Replayable> PrimaryLoop<M> {
    /// Prepares the machine for `strategy`, which the caller records in the log. Returns false if the machine
    /// does not support it.
    pub(crate) fn begin_strategy(&mut self, io: &mut impl HostIo, strategy: Strategy) -> bool {
        self.stop_checkpointing();
        // Pause times from another checkpoint interval are not comparable.
        self.checkpoints.pauses = HoldStats::default();
        let is_supported = strategy.checkpoint_interval().is_none() || self.start_tracking(strategy);
        if !is_supported {
            io.report_event(ReplicaEvent::StrategyUnsupported(strategy));
        }
        is_supported
    }

    /// Returns false if the machine cannot track changes as `strategy` needs.
    pub(crate) fn start_tracking(&mut self, strategy: Strategy) -> bool {
        let Some(tracker) = self.machine.change_tracker() else { return false };
        tracker.start_tracking();
        if strategy.is_speculative() && !tracker.start_speculation() {
            tracker.stop_tracking();
            return false;
        }
        self.checkpoints.is_tracking = true;
        true
    }

    /// Stops change tracking and discards pending checkpoint data.
    pub(crate) fn stop_checkpointing(&mut self) {
        let CheckpointBuilder { count, bytes, pauses, .. } = core::mem::take(&mut self.checkpoints);
        self.checkpoints = CheckpointBuilder { count, bytes, pauses, ..CheckpointBuilder::default() };
        if let Some(tracker) = self.machine.change_tracker() {
            tracker.stop_tracking();
        }
    }

    /// Returns whether the workload must pause until its disk writes have been sent.
    pub(crate) fn is_waiting_for_checkpoint(&self) -> bool {
        self.protocol.is_checkpointing() && self.checkpoints.disks.bytes > MAX_DISK_BYTES
    }

    /// Counts `ns` of execution since step `from` towards the next checkpoint.
    pub(crate) fn count_run_time(&mut self, time: Duration, from: Icount) {
        // A long computation can make a checkpoint due, but not late: throttling would only delay its preemption.
        let is_computing =
            self.machine.preemption().is_some() && self.machine.icount() == from && is_between_steps(&self.machine);
        if !(is_computing && self.protocol.is_checkpoint_due()) {
            self.protocol.add_run_time(time);
        }
    }

    /// Makes a checkpoint due, if the strategy has any.
    pub(crate) fn request_checkpoint(&mut self) {
        self.checkpoints.is_requested |= self.protocol.is_checkpointing();
    }

    /// Records an operation on a replicated disk, so that the next checkpoint repeats it on the backup.
    pub(crate) fn record_disk_action(&mut self, action: impl Fn() -> DiskAction) {
        if let Some(actions) = &mut self.checkpoints.joining_disks {
            actions.push(action());
        }
        if self.protocol.is_checkpointing() {
            let action = action();
            // A caller is waiting for the checksums from both replicas.
            self.checkpoints.is_requested |= matches!(action, DiskAction::Checksum(_));
            self.checkpoints.disks.push(action);
        }
    }

    /// Records that a failed write left its range undefined. Call this before applying the completion.
    pub(crate) fn record_disk_failure(&mut self, slot: SlotId, request: RequestId) {
        let pending = self.machine.pending_requests().into_iter();
        let failed = pending.filter_map(|output| match output {
            pollux_types::Output::Disk(failed) if (failed.slot, failed.request) == (slot, request) => Some(failed.op),
            _ => None,
        });
        for op in failed {
            match op {
                DiskOp::Write { offset, data } => {
                    self.record_disk_action(|| DiskAction::FailedWrite { slot, offset, len: data.len() as u64 });
                }
                DiskOp::Zero { offset, len, .. } => {
                    self.record_disk_action(|| DiskAction::FailedWrite { slot, offset, len });
                }
                DiskOp::Read { .. } | DiskOp::ReadChecked { .. } | DiskOp::Flush => {}
            }
        }
    }

    /// Continues the current checkpoint, or begins the next one if it is due or `force` is set.
    pub(crate) fn advance_checkpoint(&mut self, io: &mut impl HostIo, now: HostTime, force: bool) {
        if !self.protocol.is_checkpointing() {
            return;
        }
        self.adapt_interval(now);
        let is_due = force
            || self.checkpoints.is_requested
            || (self.protocol.is_checkpoint_due() && self.checkpoint_delay_end().is_none_or(|end| now >= end))
            || self.next_checkpoint_time().is_some_and(|at| now >= at)
            || self.checkpoints.disks.bytes > DISK_TRIGGER_BYTES
            || self.checkpoints.disks.has_overdue_write(now);
        if is_due && self.protocol.may_begin_checkpoint() {
            self.begin_checkpoint(io, now);
        }
        self.send_parts(io);
    }

    fn begin_checkpoint(&mut self, io: &mut impl HostIo, now: HostTime) {
        // A workload that was stopped or killed during a computation reaches no boundary, and its exit waits.
        let is_last = self.shutdown.has_exited() && self.protocol.is_speculating();
        if is_between_steps(&self.machine) && !is_last {
            self.wants_step_boundary = true;
            self.force_step_boundary = true;
            return;
        }
        let started_at = io.now();
        self.suspend(io);
        if let Some(marker) = self.machine.change_tracker().and_then(|tracker| tracker.marker()) {
            self.log_and_apply(io, RecordBody::Input(marker));
        }
        self.protocol.flush(now, self.machine.icount(), self.machine.time());
        // Each checkpoint ends with a record of its own. Use a state digest if one is due, so that the backup can
        // verify the result.
        if self.digests.is_due(now)
            && (self.machine.prepare_digest(MAX_DIGEST_PAGES_PER_STEP)
                || (self.digests.is_overdue(now) && self.can_force_digest()))
        {
            self.digests.handle_taken(now);
            let digest = checkpoint_digest(&mut self.machine);
            self.log_digest(io, digest);
        } else {
            self.log_and_apply(io, RecordBody::Progress);
        }
        self.protocol.flush(now, self.machine.icount(), self.machine.time());
        if self.protocol.begin_checkpoint().is_none() {
            return;
        }
        let joining_disks = self.checkpoints.joining_disks.take_if(|_| self.protocol.is_first_round());
        if self.checkpoints.has_join_mark && self.protocol.is_first_round() {
            assert!(joining_disks.is_some(), "the disks' snapshot precedes the first round");
            self.checkpoints.has_join_mark = false;
        }
        if let Some(tracker) = self.machine.change_tracker() {
            if joining_disks.is_some() {
                tracker.rewind();
            }
            tracker.capture_changes();
        }
        // Unsent parts of the previous checkpoint are obsolete, because the backup has executed past it.
        self.checkpoints.parts.clear();
        self.checkpoints.queue_disk_parts(joining_disks);
        let outputs = self.protocol.carried_outputs().cloned();
        self.checkpoints.queue_parts(Recipients::All, outputs, output_buffer_bytes, CheckpointPart::Outputs);
        self.checkpoints.is_reading = true;
        self.checkpoints.is_requested = false;
        self.checkpoints.count += 1;
        // A free-running machine copies its pages in `continue_capture`.
        let mut eager_pages = if self.machine.is_free_running() { 0 } else { EAGER_PAGES };
        while eager_pages > 0 && self.checkpoints.is_reading {
            eager_pages = eager_pages.saturating_sub(self.read_part());
        }
        self.checkpoints.capture_started_at = Some(started_at);
        self.checkpoints.began_at = Some(started_at);
        self.checkpoints.group.handle_begin();
        self.continue_capture(io);
    }

    /// Copies a batch of the captured pages, so that heartbeats continue. Returns true while the guest must wait for more.
    pub(crate) fn continue_capture(&mut self, io: &mut impl HostIo) -> bool {
        let Some(started_at) = self.checkpoints.capture_started_at else { return false };
        let has_more = self.machine.change_tracker().is_some_and(|tracker| tracker.continue_capture(EAGER_PAGES));
        if !has_more {
            self.checkpoints.capture_started_at = None;
            self.checkpoints.captured_at = io.now();
            let pause = self.checkpoints.captured_at.since(started_at);
            self.checkpoints.pauses.add_sample(pause);
            self.checkpoints.group.handle_resume(self.checkpoints.captured_at, pause);
        }
        has_more
    }

    /// Queues at least one more part, and returns about how many pages it has read.
    fn read_part(&mut self) -> usize {
        let max_pages = if self.protocol.is_speculating() { MAX_PART_PAGES } else { PART_PAGES };
        let mut part = Vec::with_capacity(PART_CAPACITY);
        let mut pages = 0;
        let checkpoints = &mut self.checkpoints;
        while checkpoints.is_reading && pages < max_pages && part.len() < PART_CAPACITY / 2 {
            checkpoints.is_reading =
                self.machine.change_tracker().is_some_and(|tracker| tracker.read_changes(PART_PAGES, &mut part));
            pages += if checkpoints.is_reading { PART_PAGES } else { 0 };
        }
        checkpoints.bytes += part.len() as u64;
        checkpoints.parts.extend((pages > 0).then_some((Recipients::All, CheckpointPart::Machine(part))));
        checkpoints.parts.extend((!checkpoints.is_reading).then_some((Recipients::All, CheckpointPart::End)));
        pages
    }

    fn send_parts(&mut self, io: &mut impl HostIo) {
        loop {
            if self.checkpoints.parts.is_empty() && self.checkpoints.is_reading {
                self.read_part();
            }
            let can_send = |(_, part): &&(_, CheckpointPart)| self.protocol.can_send_part(part);
            if self.checkpoints.parts.front().filter(can_send).is_none() {
                break;
            }
            if let Some((to, part)) = self.checkpoints.parts.pop_front() {
                self.protocol.queue_part_for(to, part);
            }
        }
        self.send_messages(io);
    }
}

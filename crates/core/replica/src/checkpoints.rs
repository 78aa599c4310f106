//! Checkpoints, as the live side makes them: what has changed is held between two steps, a part of it read at once, the
//! rest while the guest goes on; it is sent as the protocol has room.
//!
//! Invariant: a checkpoint is of one instant, behind a flush: the machine as it was there, and what replicated disks had
//! been asked for by then, in order.
//!
//! Mirrored by `installing`. Not here: when one is due (`pollux-protocol`), what has changed (`pollux-machine`).

use crate::DIGEST_PAGES_MAX;
use crate::live::Live;
use crate::ports::{Notice, Ports};
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use pollux_machine::Replayable;
use pollux_protocol::{HoldStats, HoldSummary, HostTime, Strategy};
use pollux_types::{CheckpointPart, DiskOp, DiskRequest, DiskStep, RecordBody, RequestId, SlotId};

/// Pages in a part.
const PART_PAGES: usize = 16;
/// Bytes of such a part, and room for a machine's state.
const PART_CAPACITY: usize = 72 << 10;
/// Pages that are read before the guest goes on: copying them at once is cheaper than when it writes to each. 8 MiB.
const PAGES_AT_ONCE: usize = 2048;
/// Bytes of requests in a part; one may be longer.
const PART_BYTES: u64 = 64 << 10;
/// Bytes written to disks since the last checkpoint that make the next one due, and that the VM waits at.
const STEP_BYTES: u64 = 16 << 20;
const STEP_BYTES_MAX: u64 = 64 << 20;

/// What checkpoints have cost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CheckpointStats {
    /// How many were begun.
    pub count: u64,
    /// Bytes that they had, before they were packed.
    pub bytes: u64,
    /// How long the guest stood still for each, since the strategy was last set.
    pub pauses: HoldSummary,
}

/// The next one, and the one under way.
#[derive(Debug, Default)]
pub(crate) struct Checkpoints {
    /// What disks were asked for since the last one.
    steps: Vec<DiskStep>,
    step_bytes: u64,
    /// Parts that are read and not sent.
    parts: VecDeque<CheckpointPart>,
    /// Not all of it has been read, or the end is still to be sent.
    is_open: bool,
    /// One is to be made soon, however little has changed.
    is_wanted: bool,
    count: u64,
    bytes: u64,
    pauses: HoldStats,
}

fn bytes_of(step: &DiskStep) -> u64 {
    match step {
        DiskStep::Request(DiskRequest { op: DiskOp::Write { data, .. }, .. }) => 64 + data.len() as u64,
        _ => 64,
    }
}

impl Checkpoints {
    fn note(&mut self, step: DiskStep) {
        self.step_bytes += bytes_of(&step);
        self.steps.push(step);
    }

    fn take_steps(&mut self) {
        let (mut part, mut bytes) = (Vec::new(), 0);
        for step in self.steps.drain(..) {
            bytes += bytes_of(&step);
            part.push(step);
            if bytes >= PART_BYTES {
                self.parts.push_back(CheckpointPart::Disks(core::mem::take(&mut part)));
                bytes = 0;
            }
        }
        if !part.is_empty() {
            self.parts.push_back(CheckpointPart::Disks(part));
        }
        self.bytes += core::mem::take(&mut self.step_bytes);
    }

    /// What they have cost so far.
    pub(crate) fn stats(&self) -> CheckpointStats {
        CheckpointStats { count: self.count, bytes: self.bytes, pauses: self.pauses.summary() }
    }
}

impl<M: Replayable> Live<M> {
    /// From here on the VM is kept one in this way; the log has just said so, or is about to. False: this machine cannot be.
    pub(crate) fn begin_strategy(&mut self, ports: &mut impl Ports, strategy: Strategy) -> bool {
        self.end_checkpoints();
        // Those of another interval say nothing of this one.
        self.checkpoints.pauses = HoldStats::default();
        let is_able = strategy.checkpoint_every_ns().is_none()
            || self.machine.change_tracker().map(|tracker| tracker.note_changes()).is_some();
        if !is_able {
            ports.notice(Notice::StrategyRefused(strategy));
        }
        is_able
    }

    /// The VM has no backup any more: nobody needs what is kept for one.
    pub(crate) fn end_checkpoints(&mut self) {
        let Checkpoints { count, bytes, pauses, .. } = core::mem::take(&mut self.checkpoints);
        self.checkpoints = Checkpoints { count, bytes, pauses, ..Checkpoints::default() };
        if let Some(tracker) = self.machine.change_tracker() {
            tracker.forget_changes();
        }
    }

    /// Whether the VM has to wait until what it wrote has been sent.
    pub(crate) fn awaits_checkpoint(&self) -> bool {
        self.protocol.makes_checkpoints() && self.checkpoints.step_bytes > STEP_BYTES_MAX
    }

    /// A replicated disk is asked for something: its backup's disk is to be, too.
    pub(crate) fn note_step(&mut self, step: impl FnOnce() -> DiskStep) {
        if self.protocol.makes_checkpoints() {
            let step = step();
            // Somebody waits for the sums of both sides.
            self.checkpoints.is_wanted |= matches!(step, DiskStep::Sum(_));
            self.checkpoints.note(step);
        }
    }

    /// A request has failed, and is about to be answered: a write may have left anything.
    pub(crate) fn note_failure(&mut self, slot: SlotId, request: RequestId) {
        let pending = self.machine.pending().into_iter();
        let asked = pending.filter_map(|output| match output {
            pollux_types::Output::Disk(asked) if (asked.slot, asked.request) == (slot, request) => {
                Some(asked.op)
            }
            _ => None,
        });
        for op in asked {
            match op {
                DiskOp::Write { offset, data } => {
                    self.note_step(|| DiskStep::Unknown { slot, offset, len: data.len() as u64 });
                }
                DiskOp::Zero { offset, len, .. } => {
                    self.note_step(|| DiskStep::Unknown { slot, offset, len });
                }
                DiskOp::Read { .. } | DiskOp::Flush => {}
            }
        }
    }

    /// Goes on with the one under way, or begins the next if that is due or `wanted`.
    pub(crate) fn work_on_checkpoint(&mut self, ports: &mut impl Ports, now: HostTime, wanted: bool) {
        if !self.protocol.makes_checkpoints() {
            return;
        }
        let is_due = wanted
            || self.checkpoints.is_wanted
            || self.protocol.is_checkpoint_due()
            || self.checkpoints.step_bytes > STEP_BYTES;
        if is_due && self.protocol.may_begin_checkpoint() {
            self.begin_checkpoint(ports, now);
        }
        self.send_parts(ports);
    }

    fn begin_checkpoint(&mut self, ports: &mut impl Ports, now: HostTime) {
        if self.machine.is_amid() {
            self.wants_rest = true;
            return;
        }
        let began = ports.now();
        self.protocol.flush(now, self.machine.icount(), self.machine.time());
        // The newest record that the checkpoint has seen is its own; a digest, if one is due, so that its backup can compare.
        if self.digests.is_due(now)
            && (self.machine.prepare_digest(DIGEST_PAGES_MAX) || self.digests.is_late(now))
        {
            self.digests.handle_taken(now);
            self.take_digest(ports);
        } else {
            self.admit(ports, RecordBody::Progress);
        }
        self.protocol.flush(now, self.machine.icount(), self.machine.time());
        if self.protocol.begin_checkpoint().is_none() {
            return;
        }
        if let Some(tracker) = self.machine.change_tracker() {
            tracker.hold_changes();
        }
        // What is left of the one before is for nobody: its backup has executed that itself.
        self.checkpoints.parts.clear();
        self.checkpoints.take_steps();
        (self.checkpoints.is_open, self.checkpoints.is_wanted) = (true, false);
        self.checkpoints.count += 1;
        for _ in 0..PAGES_AT_ONCE / PART_PAGES {
            if !self.read_part() {
                break;
            }
        }
        self.checkpoints.pauses.count(ports.now().since(began));
    }

    /// Reads the next part. False: that was all.
    fn read_part(&mut self) -> bool {
        let mut part = Vec::with_capacity(PART_CAPACITY);
        let is_more =
            self.machine.change_tracker().is_some_and(|tracker| tracker.read_changes(PART_PAGES, &mut part));
        let checkpoints = &mut self.checkpoints;
        if is_more {
            checkpoints.bytes += part.len() as u64;
            checkpoints.parts.push_back(CheckpointPart::Machine(part));
        } else if core::mem::take(&mut checkpoints.is_open) {
            checkpoints.parts.push_back(CheckpointPart::End);
        }
        is_more
    }

    fn send_parts(&mut self, ports: &mut impl Ports) {
        loop {
            if self.checkpoints.parts.is_empty() && self.checkpoints.is_open {
                self.read_part();
            }
            let room = |part: &&CheckpointPart| self.protocol.has_room_for(part);
            if self.checkpoints.parts.front().filter(room).is_none() {
                break;
            }
            self.checkpoints.parts.pop_front().into_iter().for_each(|part| self.protocol.queue_part(part));
        }
        self.send_messages(ports);
    }
}

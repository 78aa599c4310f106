//! Completions of replicated disks in the log, as the replaying side applies them: its own copy of the request has to be
//! done, and may have ended otherwise than the primary's.
//!
//! Invariants: what the guest reads here is what it read there, or this side ends; and a disk that fails for a moment
//! ends nobody. Whether the primary still lives does not matter: the answer is the same.
//!
//! - *Failed here, done there*: asked again, with patience and an end to it, once the disk has done all else that it was
//!   asked for; that is repeated behind it, in order, so that the last write to a place stays the last. While the arbiter
//!   is asked who may run, there is no end.
//! - *Failed there*: answered as it was there. A write that failed on either side may have left anything, and nobody
//!   knows what: the range is remembered until it is written again. A read from it that went well there cannot be
//!   repeated here.
//!
//! Not here: requests without a completion in the log (`Standby::go_live`).

use crate::ports::Ports;
use crate::standby::{Applied, Standby};
use crate::{HaltCause, Outcome};
use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;
use pollux_machine::Replayable;
use pollux_protocol::{HostTime, Role};
use pollux_types::{DiskOp, DiskRequest, DiskStatus, Input, Output, Record, RequestId, SlotId};

/// How soon a disk that has failed a request is asked again, in host nanoseconds.
pub(crate) const AGAIN_AFTER_NS: u64 = 20_000_000;
/// How long a backup asks before it leaves a pair that goes on without it.
const PATIENCE_BACKUP_NS: u64 = 1_000_000_000;
/// How long one asks who has won: there is nobody else.
const PATIENCE_WON_NS: u64 = 60_000_000_000;
/// Ranges of unknown content that are remembered; more become one.
const UNKNOWN_MAX: usize = 1024;

/// What is remembered of requests that have failed.
#[derive(Debug, Default)]
pub(crate) struct Failures {
    /// Where a failed write may have left anything.
    unknown: Vec<(SlotId, Range<u64>)>,
    again: Option<Again>,
}

/// A request that failed here and not on the primary.
#[derive(Clone, Copy, Debug)]
struct Again {
    role: Role,
    /// Since when it has been asked again in this role.
    since: HostTime,
    /// When it is due.
    at: HostTime,
}

/// How long a disk that fails is asked again, by who needs it.
pub(crate) fn patience_ns(role: Role) -> u64 {
    match role {
        Role::Joining | Role::Backup => PATIENCE_BACKUP_NS,
        Role::Claiming => u64::MAX,
        _ => PATIENCE_WON_NS,
    }
}

/// The bytes that an operation is about, and whether it changes them.
fn bytes(op: &DiskOp) -> (Range<u64>, bool) {
    match op {
        DiskOp::Read { offset, len } => (*offset..offset.saturating_add(u64::from(*len)), false),
        DiskOp::Write { offset, data } => (*offset..offset.saturating_add(data.len() as u64), true),
        DiskOp::Zero { offset, len, .. } => (*offset..offset.saturating_add(*len), true),
        DiskOp::Flush => (0..0, false),
    }
}

const fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start < b.end && b.start < a.end
}

impl Failures {
    /// When a request is due to be asked again.
    pub(crate) fn due(&self) -> Option<HostTime> {
        self.again.map(|again| again.at)
    }

    /// The completion that waited for a request which fails here is passed over: who takes the checkpoint asks again.
    pub(crate) fn pass_over(&mut self) {
        self.again = None;
    }

    fn forget(&mut self, slot: SlotId, written: &Range<u64>) {
        let mut left = Vec::new();
        for (other, range) in self.unknown.drain(..) {
            if other != slot || !overlap(&range, written) {
                left.push((other, range));
                continue;
            }
            let parts = [range.start..written.start.max(range.start), written.end.min(range.end)..range.end];
            left.extend(parts.into_iter().filter(|part| !part.is_empty()).map(|part| (slot, part)));
        }
        self.unknown = left;
    }

    /// This was written well: whatever was there before is known again.
    pub(crate) fn handle_written(&mut self, slot: SlotId, op: &DiskOp) {
        if let (written, true) = bytes(op) {
            self.forget(slot, &written);
        }
    }

    pub(crate) fn remember(&mut self, slot: SlotId, written: Range<u64>) {
        self.forget(slot, &written);
        self.unknown.push((slot, written));
        if self.unknown.len() > UNKNOWN_MAX {
            let all = self.unknown.extract_if(.., |(other, _)| *other == slot).map(|(_, range)| range);
            let whole = all.reduce(|a, b| a.start.min(b.start)..a.end.max(b.end));
            self.unknown.extend(whole.map(|whole| (slot, whole)));
        }
    }

    fn is_unknown(&self, slot: SlotId, read: &Range<u64>) -> bool {
        self.unknown.iter().any(|(other, range)| *other == slot && overlap(range, read))
    }
}

impl<M: Replayable> Standby<M> {
    /// The log says that the primary's copy of a request has ended like this.
    pub(crate) fn apply_done(
        &mut self,
        ports: &mut impl Ports,
        record: &Record,
        (slot, request): (SlotId, RequestId),
        there: DiskStatus,
    ) -> Result<Applied, Box<Outcome>> {
        let here = match self.begun.get(&(slot, request)) {
            None => {
                let what =
                    format!("the log completes request {request} of disk {slot}, which this side never made");
                return Err(self.diverged(what.into()));
            }
            Some(None) => return Ok(Applied::Waits),
            Some(Some(done)) => done.status,
        };
        if here != DiskStatus::Ok && there == DiskStatus::Ok {
            return self.ask_again(ports, (slot, request), here, there);
        }
        self.failures.again = None;
        if there != DiskStatus::Ok || !self.failures.unknown.is_empty() {
            match self.asked(slot, request).map(|asked| bytes(&asked.op)) {
                Some((written, true)) if there == DiskStatus::Ok => self.failures.forget(slot, &written),
                Some((written, true)) => self.failures.remember(slot, written),
                Some((read, false)) if there == DiskStatus::Ok && self.failures.is_unknown(slot, &read) => {
                    return Err(Outcome::Halted(HaltCause::DiskUnknown { slot, request }).into());
                }
                _ => {}
            }
        }
        if let Some(Some(done)) = self.begun.remove(&(slot, request)) {
            let data = if there == DiskStatus::Ok { done.data } else { Vec::new() };
            ports.record(record, Some(&data));
            self.machine.apply(&Input::DiskDone { slot, request, status: there, data });
        }
        Ok(Applied::Done)
    }

    /// A request that the machine has made and that is not answered.
    fn asked(&self, slot: SlotId, request: RequestId) -> Option<DiskRequest> {
        self.machine.pending().into_iter().find_map(|output| match output {
            Output::Disk(asked) if (asked.slot, asked.request) == (slot, request) => Some(asked),
            _ => None,
        })
    }

    fn ask_again(
        &mut self,
        ports: &mut impl Ports,
        (slot, request): (SlotId, RequestId),
        here: DiskStatus,
        there: DiskStatus,
    ) -> Result<Applied, Box<Outcome>> {
        let (now, role) = (ports.now(), self.protocol.report().state);
        let first = Again { role, since: now, at: now.after(AGAIN_AFTER_NS) };
        let again = *self.failures.again.get_or_insert(first);
        if again.role != role {
            self.failures.again = Some(first);
        } else if now.since(again.since) >= patience_ns(role) {
            return Err(Outcome::Halted(HaltCause::DiskDiffers { slot, request, here, there }).into());
        } else if now >= again.at
            && self.begun.iter().all(|((other, _), done)| *other != slot || done.is_some())
        {
            self.failures.again = Some(Again { at: now.after(AGAIN_AFTER_NS), ..again });
            self.repeat(ports, slot);
        }
        Ok(Applied::Waits)
    }

    /// Asks all disks again for that.
    pub(crate) fn repeat_all(&mut self, ports: &mut impl Ports) {
        let slots: BTreeSet<_> = self.begun.keys().map(|(slot, _)| *slot).collect();
        slots.into_iter().for_each(|slot| self.repeat(ports, slot));
    }

    /// Asks a disk again for all whose completion has not been applied.
    fn repeat(&mut self, ports: &mut impl Ports, slot: SlotId) {
        for output in self.machine.pending() {
            if let Output::Disk(asked) = output
                && asked.slot == slot
                && let Some(done) = self.begun.get_mut(&(slot, asked.request))
            {
                *done = None;
                ports.submit_disk(asked);
            }
        }
    }
}

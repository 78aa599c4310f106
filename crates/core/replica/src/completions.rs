//! Applies logged completions of replicated disks on the backup. The backup's own request must have finished, and its
//! result may differ from the primary's.
//!
//! Invariants: the guest reads the same data on both replicas, or the backup halts. A transient disk failure does not
//! halt a replica. Both hold whether or not the primary is alive.
//!
//! - *Failed on the backup only*: once the disk has finished its other requests, the backup retries the request until a
//!   timeout. It resubmits the other requests after it in order, so that overlapping writes keep their order. There is
//!   no timeout while a primary election is in progress.
//! - *Failed on the primary*: the guest gets the same error. A failed write leaves its range undefined until the range
//!   is overwritten. The backup cannot reproduce a successful read from such a range.
//!
//! `Standby::take_over` handles requests that have no completion in the log.

use crate::host_io::HostIo;
use crate::standby::{ApplyResult, Standby};
use crate::{HaltCause, Outcome};
use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;
use pollux_machine::Replayable;
use pollux_protocol::{HostTime, Role};
use pollux_types::{DiskOp, DiskRequest, DiskStatus, Input, Output, Record, RequestId, SlotId};

/// Delay before a failed disk request is retried.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// How long a backup retries before it leaves the pair.
const BACKUP_RETRY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a replica retries after winning the primary election. This is longer because no other replica remains.
const TAKEOVER_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of tracked undefined ranges. Beyond that, a disk's ranges are merged into one.
const MAX_UNDEFINED_RANGES: usize = 1024;

/// State about failed disk requests.
#[derive(Debug, Default)]
pub(crate) struct DiskFailures {
    /// Ranges whose content is undefined after a failed write.
    undefined: Vec<(SlotId, Range<u64>)>,
    retry: Option<Retry>,
}

/// Retry state of a request that failed locally but succeeded on the primary.
#[derive(Clone, Copy, Debug)]
struct Retry {
    role: Role,
    /// When the retries started in this role.
    since: HostTime,
    /// When the next retry is due.
    due_at: HostTime,
}

/// Returns how long a replica in `role` retries a failed disk request.
pub(crate) fn retry_timeout(role: Role) -> Duration {
    match role {
        Role::Joining | Role::Backup => BACKUP_RETRY_TIMEOUT,
        Role::Claiming => Duration::from_nanos(u64::MAX),
        _ => TAKEOVER_RETRY_TIMEOUT,
    }
}

/// Returns the byte range of an operation, and whether the operation modifies it.
fn byte_range(op: &DiskOp) -> (Range<u64>, bool) {
    match op {
        DiskOp::Read { offset, len } | DiskOp::ReadChecked { offset, len, .. } => {
            (*offset..offset.saturating_add(u64::from(*len)), false)
        }
        DiskOp::Write { offset, data } => (*offset..offset.saturating_add(data.len() as u64), true),
        DiskOp::Zero { offset, len, .. } => (*offset..offset.saturating_add(*len), true),
        DiskOp::Flush => (0..0, false),
    }
}

const fn ranges_overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start < b.end && b.start < a.end
}

impl DiskFailures {
    /// Returns when the next retry is due.
    pub(crate) fn retry_at(&self) -> Option<HostTime> {
        self.retry.map(|retry| retry.due_at)
    }

    /// Cancels the retry because a checkpoint skips its completion. The checkpoint installation retries the
    /// request instead.
    pub(crate) fn cancel_retry(&mut self) {
        self.retry = None;
    }

    fn mark_defined(&mut self, slot: SlotId, written: &Range<u64>) {
        let mut remaining = Vec::new();
        for (other_slot, range) in self.undefined.drain(..) {
            if other_slot != slot || !ranges_overlap(&range, written) {
                remaining.push((other_slot, range));
                continue;
            }
            let parts = [range.start..written.start.max(range.start), written.end.min(range.end)..range.end];
            remaining.extend(parts.into_iter().filter(|part| !part.is_empty()).map(|part| (slot, part)));
        }
        self.undefined = remaining;
    }

    /// Marks the range of a successful write as defined again.
    pub(crate) fn handle_written(&mut self, slot: SlotId, op: &DiskOp) {
        if let (written, true) = byte_range(op) {
            self.mark_defined(slot, &written);
        }
    }

    pub(crate) fn mark_undefined(&mut self, slot: SlotId, written: Range<u64>) {
        self.mark_defined(slot, &written);
        self.undefined.push((slot, written));
        if self.undefined.len() > MAX_UNDEFINED_RANGES {
            let ranges = self.undefined.extract_if(.., |(other_slot, _)| *other_slot == slot).map(|(_, range)| range);
            let merged = ranges.reduce(|a, b| a.start.min(b.start)..a.end.max(b.end));
            self.undefined.extend(merged.map(|merged| (slot, merged)));
        }
    }

    fn is_undefined(&self, slot: SlotId, read: &Range<u64>) -> bool {
        self.undefined.iter().any(|(other_slot, range)| *other_slot == slot && ranges_overlap(range, read))
    }
}

impl<M: Replayable> Standby<M> {
    /// Applies a logged completion whose status on the primary was `remote`.
    pub(crate) fn apply_completion(
        &mut self,
        io: &mut impl HostIo,
        record: &Record,
        slot: SlotId,
        request: RequestId,
        remote: DiskStatus,
    ) -> Result<ApplyResult, Box<Outcome>> {
        let local = match self.in_flight.get(&(slot, request)) {
            None => {
                let description =
                    format!("the log completes request {request} of disk {slot}, which this replica never issued");
                return Err(self.divergence_outcome(description.into()));
            }
            Some(None) => return Ok(ApplyResult::WaitingForDisk),
            Some(Some(completion)) => completion.status,
        };
        if local != DiskStatus::Ok && remote == DiskStatus::Ok {
            return self.retry_request(io, slot, request, local, remote);
        }
        self.failures.retry = None;
        if remote != DiskStatus::Ok || !self.failures.undefined.is_empty() {
            match self.pending_request(slot, request).map(|pending_request| byte_range(&pending_request.op)) {
                Some((written, true)) if remote == DiskStatus::Ok => self.failures.mark_defined(slot, &written),
                Some((written, true)) => self.failures.mark_undefined(slot, written),
                Some((read, false)) if remote == DiskStatus::Ok && self.failures.is_undefined(slot, &read) => {
                    return Err(Outcome::Halted(HaltCause::DiskContentUnknown { slot, request }).into());
                }
                _ => {}
            }
        }
        let completion = self.in_flight.remove(&(slot, request)).flatten().expect("the local request has completed");
        assert!(
            completion.status == DiskStatus::Ok || remote != DiskStatus::Ok,
            "the guest never gets data of a failed read"
        );
        let data = if remote == DiskStatus::Ok { completion.data } else { Vec::new() };
        io.append_to_recording(record, Some(&data));
        self.machine.apply_owned(Input::DiskDone { slot, request, status: remote, data });
        Ok(ApplyResult::Done)
    }

    /// Returns the machine's uncompleted request with this ID.
    fn pending_request(&self, slot: SlotId, request: RequestId) -> Option<DiskRequest> {
        self.machine.pending_requests().into_iter().find_map(|output| match output {
            Output::Disk(pending_request) if (pending_request.slot, pending_request.request) == (slot, request) => {
                Some(pending_request)
            }
            _ => None,
        })
    }

    fn retry_request(
        &mut self,
        io: &mut impl HostIo,
        slot: SlotId,
        request: RequestId,
        local: DiskStatus,
        remote: DiskStatus,
    ) -> Result<ApplyResult, Box<Outcome>> {
        let now = io.now();
        let role = self.protocol.status().role;
        let initial_retry = Retry { role, since: now, due_at: now.after(RETRY_INTERVAL) };
        let retry = *self.failures.retry.get_or_insert(initial_retry);
        if retry.role != role {
            self.failures.retry = Some(initial_retry);
        } else if now.since(retry.since) >= retry_timeout(role) {
            return Err(Outcome::Halted(HaltCause::DiskMismatch { slot, request, local, remote }).into());
        } else if now >= retry.due_at
            && self.in_flight.iter().all(|((other_slot, _), completion)| *other_slot != slot || completion.is_some())
        {
            self.failures.retry = Some(Retry { due_at: now.after(RETRY_INTERVAL), ..retry });
            self.resubmit(io, slot);
        }
        Ok(ApplyResult::WaitingForDisk)
    }

    /// Resubmits the unapplied requests of all disks.
    pub(crate) fn resubmit_all(&mut self, io: &mut impl HostIo) {
        let slots: BTreeSet<_> = self.in_flight.keys().map(|(slot, _)| *slot).collect();
        for slot in slots {
            self.resubmit(io, slot);
        }
    }

    /// Resubmits every request to this disk whose completion has not been applied.
    fn resubmit(&mut self, io: &mut impl HostIo, slot: SlotId) {
        for output in self.machine.pending_requests() {
            if let Output::Disk(pending_request) = output
                && pending_request.slot == slot
                && let Some(completion) = self.in_flight.get_mut(&(slot, pending_request.request))
            {
                *completion = None;
                io.submit_disk(pending_request);
            }
        }
    }
}

//! Matches the logged completions of replicated disks with the backup's own results, which may differ. The completion
//! of a read or of a failed request waits for the local one. The guest gets the others at once (`disk_queue`).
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
//! `BackupLoop::take_over` handles requests that have no completion in the log.

use crate::backup_loop::BackupLoop;
use crate::disk_queue::LoggedSuccess;
use crate::host_io::HostIo;
use crate::{HaltCause, Outcome};
use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;
use pollux_machine::Replayable;
use pollux_protocol::{HostTime, Role};
use pollux_types::{DiskOp, DiskRequest, DiskStatus, Output, RequestId, SlotId};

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

impl<M: Replayable> BackupLoop<M> {
    /// Submits the queued requests that wait for no completion.
    pub(crate) fn submit_queued(&mut self, io: &mut impl HostIo) {
        while let Some(request) = self.disk_queue.pop_request() {
            self.in_flight.insert((request.slot, request.request), None);
            self.last_submitted = Some((request.slot, request.request));
            self.submitted.push(request.clone());
            io.submit_disk(request);
        }
    }

    /// Confirms the queued completions whose requests have succeeded on this host, and submits what has waited for them.
    pub(crate) fn advance_disk_queue(&mut self, io: &mut impl HostIo) -> Result<(), Box<Outcome>> {
        while let Some(LoggedSuccess { slot, request, .. }) = self.disk_queue.awaited() {
            let result = self.finish_request(io, slot, request, DiskStatus::Ok)?;
            if result.is_none() {
                break;
            }
            self.disk_queue.confirm();
            self.submit_queued(io);
            self.report_disk_position();
        }
        Ok(())
    }

    pub(crate) fn report_disk_position(&mut self) {
        let oldest = self.disk_queue.oldest_unconfirmed();
        self.protocol.set_awaited_completion(oldest.map(|success| success.lsn));
    }

    /// Copies the requests in flight from a machine whose state this replica has not reached by replay.
    pub(crate) fn copy_submitted_from_machine(&mut self) {
        assert!(self.disk_queue.is_empty(), "the machine is not ahead of the disks");
        self.submitted.clear();
        for output in self.machine.pending_requests() {
            if let Output::Disk(request) = output
                && self.in_flight.contains_key(&(request.slot, request.request))
            {
                self.submitted.push(request);
            }
        }
    }

    /// Ends a request whose status on the primary was `remote`. Returns the data for the guest, or `None` while this
    /// host's disk has no usable result.
    pub(crate) fn finish_request(
        &mut self,
        io: &mut impl HostIo,
        slot: SlotId,
        request: RequestId,
        remote: DiskStatus,
    ) -> Result<Option<Vec<u8>>, Box<Outcome>> {
        let local = match self.in_flight.get(&(slot, request)) {
            None => {
                let description =
                    format!("the log completes request {request} of disk {slot}, which this replica never issued");
                return Err(self.divergence_outcome(description.into()));
            }
            Some(None) => return Ok(None),
            Some(Some(completion)) => completion.status,
        };
        if local != DiskStatus::Ok && remote == DiskStatus::Ok {
            self.retry_request(io, slot, request, local, remote)?;
            return Ok(None);
        }
        self.failures.retry = None;
        let submitted = self.take_submitted(slot, request);
        if remote != DiskStatus::Ok || !self.failures.undefined.is_empty() {
            match submitted.map(|submitted| byte_range(&submitted.op)) {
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
        Ok(Some(data))
    }

    fn take_submitted(&mut self, slot: SlotId, request: RequestId) -> Option<DiskRequest> {
        let index = self.submitted.iter().position(|other| other.slot == slot && other.request == request)?;
        Some(self.submitted.remove(index))
    }

    fn retry_request(
        &mut self,
        io: &mut impl HostIo,
        slot: SlotId,
        request: RequestId,
        local: DiskStatus,
        remote: DiskStatus,
    ) -> Result<(), Box<Outcome>> {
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
        Ok(())
    }

    /// Resubmits the requests in flight of all disks.
    pub(crate) fn resubmit_all(&mut self, io: &mut impl HostIo) {
        let slots: BTreeSet<_> = self.in_flight.keys().map(|(slot, _)| *slot).collect();
        for slot in slots {
            self.resubmit(io, slot);
        }
    }

    /// Resubmits every request in flight to this disk.
    fn resubmit(&mut self, io: &mut impl HostIo, slot: SlotId) {
        for request in &self.submitted {
            if request.slot == slot {
                self.in_flight.insert((slot, request.request), None);
                io.submit_disk(request.clone());
            }
        }
    }
}

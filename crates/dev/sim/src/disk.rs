//! A simulated disk with a request queue and fault injection. As in `pollux-host`, requests are served one at a time in
//! submission order, and a request takes effect when it starts.
//!
//! A shared image is fenced: a host starts no request while it waits for the result of a primary election, or after its
//! lease (the time during which the backup cannot have taken over) has expired.

use crate::fault::DiskFault;
use pollux_replication::fence::{Fence, FenceStatus};
use pollux_replication::{DiskCompletion, HostTime};
use pollux_types::{DiskOp, DiskRequest, DiskStatus};
use std::collections::VecDeque;
use std::ops::Range;

/// The disk queue of one host.
#[derive(Debug)]
pub(crate) struct Disk {
    queue: VecDeque<DiskRequest>,
    /// Number of queued requests that must complete before the image is copied.
    snapshot_after: Option<usize>,
    pub(crate) busy: bool,
    pub(crate) fence: Fence,
    /// Lease from the newest loop iteration. It takes effect when that iteration ends.
    lease: HostTime,
    fault: Option<(u64, DiskFault)>,
    /// A hang has been injected.
    pub(crate) has_hung: bool,
    /// A request has failed.
    pub(crate) failed: bool,
    /// Offset and old contents of the second half of the write in progress. A power loss restores them.
    torn_write_undo: Option<(usize, Vec<u8>)>,
}

impl Disk {
    pub(crate) fn new() -> Self {
        Self {
            queue: VecDeque::new(),
            snapshot_after: None,
            busy: false,
            fence: Fence::default(),
            lease: HostTime(u64::MAX),
            fault: None,
            has_hung: false,
            failed: false,
            torn_write_undo: None,
        }
    }

    /// Resets the queue for a new process. Device faults and the failure flag persist.
    pub(crate) fn reset_for_new_process(&mut self) {
        *self = Self { fault: self.fault, has_hung: self.has_hung, failed: self.failed, ..Self::new() };
    }

    pub(crate) fn submit(&mut self, request: DiskRequest) {
        self.queue.push_back(request);
    }

    /// Requests a copy that contains exactly the requests submitted so far.
    pub(crate) fn request_snapshot(&mut self) {
        self.snapshot_after = Some(self.queue.len());
    }

    /// Returns true, once, when the image has reached the state to copy.
    pub(crate) fn take_snapshot_due(&mut self) -> bool {
        !self.busy && self.snapshot_after.take_if(|before| *before == 0).is_some()
    }

    /// Stores the lease of the current iteration and activates the previous one.
    pub(crate) fn set_lease(&mut self, until: HostTime) {
        self.fence.set_lease(std::mem::replace(&mut self.lease, until));
    }

    /// Returns whether the next request can start at host time `now`.
    pub(crate) fn can_start(&mut self, now: HostTime, in_iteration: bool, shared: bool) -> bool {
        if !in_iteration {
            self.fence.set_lease(self.lease);
        }
        let is_open = self.fence.status(now) == FenceStatus::Open;
        !self.busy && !self.queue.is_empty() && (!shared || is_open)
    }

    /// Returns whether any queued request may still pass the fence.
    pub(crate) fn has_fenced_requests(&self, now: HostTime) -> bool {
        self.fence.status(now) != FenceStatus::Closed && !self.queue.is_empty()
    }

    /// Returns the byte range that the next request writes.
    pub(crate) fn next_write_range(&self) -> Option<Range<u64>> {
        match &self.queue.front()?.op {
            DiskOp::Write { offset, data } => Some(*offset..*offset + data.len() as u64),
            DiskOp::Zero { offset, len, .. } => Some(*offset..*offset + *len),
            _ => None,
        }
    }

    /// Starts the next request and returns its eventual completion.
    pub(crate) fn start_request(&mut self, now_ns: u64, image: &mut [u8]) -> Option<DiskCompletion> {
        let DiskRequest { slot, request, op } = self.queue.pop_front()?;
        self.snapshot_after = self.snapshot_after.map(|before| before.saturating_sub(1));
        self.busy = true;
        let fault = self.fault.filter(|(until, _)| now_ns < *until).map(|(_, fault)| fault);
        let mut data = Vec::new();
        let mut status = DiskStatus::Ok;
        match (op, fault) {
            (_, Some(DiskFault::Fails))
            | (DiskOp::Write { .. } | DiskOp::Zero { .. }, Some(DiskFault::Full))
            | (DiskOp::Write { .. } | DiskOp::Zero { .. } | DiskOp::Flush, Some(DiskFault::ReadOnly)) => {
                status = DiskStatus::IoError;
            }
            (DiskOp::Write { offset, data }, Some(DiskFault::Torn)) => {
                status = DiskStatus::IoError;
                let half = data.len() / 2;
                image[offset as usize..][..half].copy_from_slice(&data[..half]);
            }
            (DiskOp::Write { offset, data }, _) => {
                let target = &mut image[offset as usize..][..data.len()];
                let half = data.len() / 2;
                self.torn_write_undo = Some((offset as usize + half, target[half..].to_vec()));
                target.copy_from_slice(&data);
            }
            (DiskOp::Read { offset, len } | DiskOp::ReadChecked { offset, len, .. }, _) => {
                data = image[offset as usize..][..len as usize].to_vec()
            }
            (DiskOp::Zero { offset, len, .. }, _) => image[offset as usize..][..len as usize].fill(0),
            (DiskOp::Flush, _) => {}
        }
        self.failed |= status == DiskStatus::IoError;
        Some(DiskCompletion { slot, request, status, data })
    }

    /// Returns whether a small synced write would succeed.
    pub(crate) fn takes_writes(&self, now_ns: u64) -> bool {
        self.fault.is_none_or(|(until_ns, fault)| now_ns >= until_ns || matches!(fault, DiskFault::Slow(_)))
    }

    /// Replaces the current fault by one that lasts until `until_ns`.
    pub(crate) fn inject(&mut self, until_ns: u64, fault: DiskFault) {
        self.fault = Some((until_ns, fault));
        self.has_hung |= fault == DiskFault::Hangs;
    }

    pub(crate) fn complete_request(&mut self) {
        self.busy = false;
        self.torn_write_undo = None;
    }

    /// Drops the queue when the process exits. A power loss tears the write in progress.
    pub(crate) fn shut_down(&mut self, power_loss: bool, image: &mut [u8]) {
        self.queue.clear();
        self.snapshot_after = None;
        self.fence.close();
        if let Some((at, old)) = self.torn_write_undo.take()
            && power_loss
        {
            image[at..][..old.len()].copy_from_slice(&old);
        }
    }

    /// Returns how much longer than usual a label takes that is written now.
    pub(crate) fn label_latency_ns(&self, now_ns: u64) -> u64 {
        match self.fault {
            Some((until, DiskFault::Slow(extra))) if now_ns < until => extra,
            _ => 0,
        }
    }

    /// Returns the injected extra latency for a request that starts now.
    pub(crate) fn extra_latency_ns(&self, now_ns: u64) -> u64 {
        match self.fault {
            Some((until, DiskFault::Slow(extra))) if now_ns < until => extra,
            Some((until, DiskFault::Hangs)) => until.saturating_sub(now_ns),
            _ => 0,
        }
    }
}

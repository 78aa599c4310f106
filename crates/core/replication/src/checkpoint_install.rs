//! Checkpoint installation on the backup: updates the machine, and repeats the primary's disk requests in the
//! same order.
//!
//! Invariants: the machine state is updated before the checkpoint's disk writes are submitted, so the guest never reads
//! disk contents that are newer than its memory. Replay resumes only after the disks have completed the checkpoint's
//! requests, so a failed request can be retried in order. An installation begins only when `disk_queue` is empty.
//!
//! `checkpoints` is the sending side. `pollux-protocol` decides when a checkpoint may be used.

use crate::backup_loop::BackupLoop;
use crate::checkpoints::checkpoint_digest;
use crate::completions::{RETRY_INTERVAL, retry_timeout};
use crate::divergence::compare;
use crate::host_io::{DiskCompletion, HostIo, ReplicaEvent};
use crate::{HaltCause, MAX_DIGEST_PAGES_PER_STEP, Outcome};
use alloc::boxed::Box;
use alloc::collections::{BTreeSet, VecDeque};
use pollux_machine::Replayable;
use pollux_protocol::{Checkpoint, HostTime};
use pollux_types::{DiskAction, DiskOp, DiskRequest, DiskStatus, Lsn, Output, RecordBody, RequestId, SlotId};

/// Maximum pages applied before events are polled again. Disk-backed pages must be read in first, which is
/// slow.
const MAX_APPLY_PAGES_PER_STEP: usize = 256;

/// The remaining work of a checkpoint installation.
#[derive(Debug)]
pub(crate) struct CheckpointInstall {
    lsn: Lsn,
    /// Disk requests that completed on the primary and must be repeated here, each with its local result if known.
    /// Successful entries are popped from the front.
    requests: VecDeque<(DiskRequest, Option<DiskStatus>)>,
    /// Reads that completed on the primary and are still in flight here. Their results are not needed, but one that
    /// arrived after a takeover would be logged as the completion of a request that the machine no longer has.
    reads: BTreeSet<(SlotId, RequestId)>,
    /// When a request first failed, and when the next retry is due.
    retry: Option<(HostTime, HostTime)>,
}

impl CheckpointInstall {
    /// Records a local disk completion. Returns true if it belongs to this checkpoint.
    pub(crate) fn handle_completion(&mut self, completion: &DiskCompletion) -> bool {
        if self.reads.remove(&(completion.slot, completion.request)) {
            return true;
        }
        let matches_completion = |(request, _): &&mut (DiskRequest, _)| {
            (request.slot, request.request) == (completion.slot, completion.request)
        };
        let found = self.requests.iter_mut().find(matches_completion);
        let is_match = found.is_some();
        if let Some((_, status)) = found {
            *status = Some(completion.status);
        }
        self.drop_completed();
        is_match
    }

    fn drop_completed(&mut self) {
        while self.requests.front().is_some_and(|(_, status)| *status == Some(DiskStatus::Ok)) {
            self.requests.pop_front();
        }
    }

    /// Returns whether a request of the checkpoint has no result yet.
    pub(crate) fn has_requests_in_flight(&self) -> bool {
        self.requests.back().is_some_and(|(_, status)| status.is_none())
    }

    /// Returns when the next retry is due.
    pub(crate) fn retry_at(&self) -> Option<HostTime> {
        self.retry.map(|(_, at)| at)
    }
}

impl<M: Replayable> BackupLoop<M> {
    /// Starts or continues to install the newest checkpoint. Returns `Ok(false)` while replay must wait.
    pub(crate) fn advance_install(&mut self, io: &mut impl HostIo) -> Result<bool, Box<Outcome>> {
        if self.install.is_none()
            && self.disk_queue.is_empty()
            && let Some(checkpoint) = self.protocol.poll_checkpoint()
        {
            self.begin_install(io, checkpoint)?;
        }
        let Some(install) = &self.install else { return Ok(true) };
        let lsn = install.lsn;
        if self.machine.change_tracker().is_some_and(|tracker| tracker.continue_apply_changes(MAX_APPLY_PAGES_PER_STEP))
        {
            // Yield between batches, so that heartbeats are sent.
            self.has_more_work = true;
            return Ok(false);
        }
        if !install.requests.is_empty() {
            self.retry_failed_requests(io)?;
            return Ok(false);
        }
        if !install.reads.is_empty() {
            return Ok(false);
        }
        if let Some(RecordBody::Digest(remote)) = self.protocol.record(lsn).map(|record| &record.body) {
            if !self.machine.prepare_digest(MAX_DIGEST_PAGES_PER_STEP) {
                self.has_more_work = true;
                return Ok(false);
            }
            let local = checkpoint_digest(&mut self.machine);
            let difference = compare(&local, remote);
            io.on_digest(self.machine.icount(), &local);
            if let Some(mismatch) = difference {
                return Err(self.divergence_outcome(mismatch));
            }
            io.report_event(ReplicaEvent::DigestMatched(self.machine.icount()));
        }
        self.protocol.skip_to(lsn);
        self.install = None;
        Ok(true)
    }

    /// Ends the execution ahead of a checkpoint that the machine must not skip (`TrackChanges::marker`).
    pub(crate) fn stop_at_marker(&mut self) {
        if !self.protocol.strategy().backup_executes()
            && let Some(RecordBody::Input(input)) = self.protocol.next_record().map(|record| &record.body)
            && self.machine.change_tracker().and_then(|tracker| tracker.marker()).as_ref() == Some(input)
        {
            self.protocol.set_replay_ahead(false);
        }
    }

    fn begin_install(&mut self, io: &mut impl HostIo, checkpoint: Checkpoint) -> Result<(), Box<Outcome>> {
        let Checkpoint { lsn, disk_actions: actions, outputs, machine } = checkpoint;
        let previously_pending = self.machine.pending_requests();
        let result = match self.machine.change_tracker() {
            Some(tracker) => tracker.begin_apply_changes(machine),
            None => Err("this kind of machine does not track changes".into()),
        };
        if let Err(reason) = result {
            return Err(
                self.divergence_outcome(alloc::format!("cannot apply the checkpoint at record {lsn}: {reason}").into())
            );
        }
        // The checkpoint skips records and their disk read data, which leaves a gap in the recording.
        io.mark_recording_gap();
        self.replace_unconfirmed_outputs(lsn, outputs);
        let disk_key = |output| match output {
            Output::Disk(request) => Some((request.slot, request.request)),
            _ => None,
        };
        let pending: BTreeSet<_> = self.machine.pending_requests().into_iter().filter_map(disk_key).collect();
        // Requests that have completed on the primary may still be in flight here, or need a retry.
        let mut requests = VecDeque::new();
        let mut reads = BTreeSet::new();
        for output in previously_pending {
            if let Output::Disk(request) = output
                && let key = (request.slot, request.request)
                && !pending.contains(&key)
                && let Some(completion) = self.in_flight.remove(&key)
            {
                if !matches!(request.op, DiskOp::Read { .. } | DiskOp::ReadChecked { .. }) {
                    requests.push_back((request, completion.map(|completion| completion.status)));
                } else if completion.is_none() {
                    reads.insert(key);
                }
            }
        }
        self.in_flight.retain(|key, _| pending.contains(key));
        self.failures.cancel_retry();
        let executed_count = self.count_executed_actions(&actions);
        for (index, action) in actions.into_iter().enumerate() {
            match action {
                DiskAction::Request(request) if index < executed_count => {
                    if !pending.contains(&(request.slot, request.request)) {
                        self.failures.handle_written(request.slot, &request.op);
                    }
                }
                DiskAction::Checksum(_) if index < executed_count => {}
                DiskAction::Request(request) => {
                    let key = (request.slot, request.request);
                    if pending.contains(&key) {
                        self.in_flight.insert(key, None);
                    } else if matches!(request.op, DiskOp::Read { .. } | DiskOp::ReadChecked { .. }) {
                        continue;
                    } else {
                        requests.push_back((request.clone(), None));
                        self.failures.handle_written(request.slot, &request.op);
                    }
                    io.submit_disk(request);
                }
                DiskAction::FailedWrite { slot, offset, len } => {
                    self.failures.mark_undefined(slot, offset..offset.saturating_add(len));
                }
                DiskAction::Checksum(range) => io.checksum_disk(&range),
            }
        }
        self.copy_submitted_from_machine();
        let mut install = CheckpointInstall { lsn, requests, reads, retry: None };
        install.drop_completed();
        self.install = Some(install);
        Ok(())
    }

    /// Returns how many of the checkpoint's disk actions this backup already submitted while it replayed the log.
    ///
    /// These must not be repeated: an old write on top of a newer one would leave the disk in a state that
    /// never existed.
    fn count_executed_actions(&self, actions: &[DiskAction]) -> usize {
        let is_last_submitted = |action: &DiskAction| matches!(action, DiskAction::Request(pending_request) if Some((pending_request.slot, pending_request.request)) == self.last_submitted);
        actions.iter().position(is_last_submitted).map_or(0, |last| last + 1)
    }

    /// If the first request has failed and all others have finished, resubmits all of them in order.
    fn retry_failed_requests(&mut self, io: &mut impl HostIo) -> Result<(), Box<Outcome>> {
        let now = io.now();
        let role = self.protocol.status().role;
        let all_completed = self.in_flight.values().all(Option::is_some);
        let Some(CheckpointInstall { requests, retry, .. }) = &mut self.install else { return Ok(()) };
        let Some((first, Some(local))) = requests.front() else { return Ok(()) };
        let slot = first.slot;
        let request = first.request;
        let local = *local;
        let (first_failed_at, retry_at) = *retry.get_or_insert((now, now.after(RETRY_INTERVAL)));
        if now.since(first_failed_at) >= retry_timeout(role) {
            let remote = DiskStatus::Ok;
            return Err(Outcome::Halted(HaltCause::DiskMismatch { slot, request, local, remote }).into());
        }
        if now >= retry_at && all_completed && requests.iter().all(|(_, status)| status.is_some()) {
            *retry = Some((first_failed_at, now.after(RETRY_INTERVAL)));
            for (request, status) in requests {
                *status = None;
                io.submit_disk(request.clone());
            }
            self.resubmit_all(io);
        }
        Ok(())
    }
}

//! The primary's side of a resync, which copies a running workload's disks to a new backup. The part that runs in the
//! disk threads is in [`super::tracker`].

use super::blocks::BlockSet;
use super::limits::{ConvergenceMonitor, CopySample, ResponseTimer};
use super::tracker::DiskProgress;
use super::verification::Verification;
use super::{Checksummer, ResyncError, WriteTracker, extent_count};
use crate::commit::DiskFormat;
use pollux_codec::resync::{
    BLOCK_BYTES, EXTENT_BYTES, MismatchedExtent, ResyncMessage, SourceDisk, SyncPoint, TargetState,
};
use pollux_store::random::random_bytes;
use pollux_types::SlotId;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Number of extent checksums in one frame.
const CHECKSUMS_PER_FRAME: usize = 64;
/// Maximum number of checksum frames that await a response.
const MAX_PENDING_FRAMES: usize = 16;
/// The final snapshot may start once at most this many bytes remain.
const CONVERGED_BYTES: u64 = 4 << 20;
/// Delay before the next poll when there is nothing to send.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// What the caller of [`ResyncSource::poll`] must do next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SourceAction {
    /// Send this frame to the target.
    Send(Vec<u8>),
    /// Poll again after this time, or when a frame arrives.
    Wait(Duration),
    /// The target has the snapshot's content on stable storage.
    Done,
}

/// The progress of a resync.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ResyncProgress {
    /// Total size of the disks.
    pub disk_bytes: u64,
    /// Total size of the frames sent.
    pub sent_bytes: u64,
    /// Disk bytes that are known to need sending.
    pub remaining_bytes: u64,
    /// The comparison phase is over, so `remaining_bytes` is complete.
    pub is_compared: bool,
    /// Number of passes over the disks.
    pub rounds: u32,
    /// The limit of the guest's writes before the snapshot, if they have outrun the copy.
    pub write_limit_bytes_per_s: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Debug)]
enum Phase {
    /// Waiting for the target to describe its images.
    AwaitingTargetStates,
    /// Comparing the extents that may differ.
    Comparing,
    /// Checking that the blocks that differ are intact.
    Verifying,
    /// Sending the blocks that differ.
    Copying,
    /// All data is sent, and the target has not confirmed it yet.
    AwaitingAck,
    /// The target has confirmed completion.
    Done,
}

#[derive(Debug)]
struct DiskState {
    tracker: WriteTracker,
    /// Extents that still need to be compared.
    to_compare: BlockSet,
    /// All extents before this one have been compared.
    cursor: u64,
    /// Set for a volume whose target is blank.
    concurrent_verification: Option<Verification>,
}

/// Copies the disks of a running workload.
#[derive(Debug)]
pub struct ResyncSource {
    disks: Vec<DiskState>,
    phase: Phase,
    checksummer: Checksummer,
    /// Number of checksum frames and requests for blocks that await a response.
    pending_frames: usize,
    /// The volumes that have yet to be verified, and the one that is.
    unverified: Vec<WriteTracker>,
    verification: Option<Verification>,
    response_timer: ResponseTimer,
    convergence: ConvergenceMonitor,
    outbox: VecDeque<Vec<u8>>,
    sent_bytes: u64,
    sync_point: SyncPoint,
}

impl ResyncSource {
    /// Starts a resync of `disks`.
    ///
    /// Fails with `DiskClosed` if a disk is no longer served, and with `Protocol` if there are no random bytes.
    pub fn new(disks: Vec<WriteTracker>) -> Result<Self, ResyncError> {
        let rng_error = |_| ResyncError::Protocol("cannot read random bytes");
        let seed = u64::from_le_bytes(random_bytes().map_err(rng_error)?);
        let sync_point: SyncPoint = random_bytes().map_err(rng_error)?;
        let mut source_disks = Vec::new();
        let mut states = Vec::new();
        for tracker in &disks {
            let bytes = tracker.start_resync(sync_point);
            let to_compare = BlockSet::new(extent_count(bytes));
            states.push(DiskState { tracker: tracker.clone(), to_compare, cursor: 0, concurrent_verification: None });
            let image = tracker.image()?;
            let sync_points =
                image.with_dirty_map(|dirty_map| Ok(dirty_map.sync_points().to_vec())).unwrap_or_default();
            let data_bytes = image.allocated_bytes();
            let version = serde_json::to_vec(&tracker.version()?).unwrap_or_default();
            let slot = tracker.slot();
            source_disks.push(SourceDisk { slot, bytes, data_bytes, sync_points, version });
        }
        let begin = ResyncMessage::Begin { seed, disks: source_disks }.encode();
        Ok(Self {
            unverified: Vec::new(),
            verification: None,
            disks: states,
            phase: Phase::AwaitingTargetStates,
            checksummer: Checksummer::new(seed),
            pending_frames: 0,
            response_timer: ResponseTimer::default(),
            convergence: ConvergenceMonitor::default(),
            outbox: VecDeque::from([begin]),
            sent_bytes: 0,
            sync_point,
        })
    }

    /// Returns whether so little data remains that the final snapshot may start.
    #[must_use]
    pub fn has_converged(&self) -> bool {
        let ResyncProgress { remaining_bytes, is_compared, .. } = self.progress();
        is_compared && remaining_bytes <= CONVERGED_BYTES
    }

    /// Returns whether the target has yet to respond to a frame.
    pub(super) fn awaits_response(&self) -> bool {
        matches!(self.phase, Phase::AwaitingTargetStates | Phase::AwaitingAck) || self.pending_frames > 0
    }

    /// Lets the guest write at full speed, because the caller will not poll for some time.
    pub fn pause(&mut self) {
        self.convergence = ConvergenceMonitor::default();
        for disk in &self.disks {
            disk.tracker.set_write_rate(None);
        }
    }

    /// Slows the guest's writes down if the copy would otherwise not end.
    fn limit_writes(&mut self) -> Result<(), ResyncError> {
        let mut sample = CopySample { at: Instant::now(), copied_bytes: 0, remaining_bytes: 0 };
        for disk in &self.disks {
            let progress = disk.tracker.progress();
            if progress.has_snapshot {
                return Ok(());
            }
            sample.copied_bytes += progress.copied_bytes;
            sample.remaining_bytes += progress.remaining_bytes;
        }
        if sample.remaining_bytes <= CONVERGED_BYTES {
            return Ok(());
        }
        self.convergence.add_sample(sample);
        let trackers = self.disks.iter().map(|disk| &disk.tracker);
        for tracker in trackers.clone() {
            tracker.set_write_rate(self.convergence.write_rate().map(|rate| rate / self.disks.len() as u64));
        }
        if self.convergence.has_stalled()
            && let Some(busiest) = trackers.max_by_key(|tracker| tracker.progress().remaining_bytes)
        {
            return Err(ResyncError::TooSlow { path: busiest.path().into() });
        }
        Ok(())
    }

    #[must_use]
    pub fn progress(&self) -> ResyncProgress {
        let is_compared = self.phase >= Phase::Copying;
        let mut progress = ResyncProgress {
            sent_bytes: self.sent_bytes,
            is_compared,
            write_limit_bytes_per_s: self.convergence.write_rate(),
            ..ResyncProgress::default()
        };
        for disk in &self.disks {
            let DiskProgress { remaining_bytes, rounds, .. } = disk.tracker.progress();
            progress.disk_bytes += disk.tracker.bytes();
            progress.remaining_bytes += remaining_bytes;
            progress.rounds = progress.rounds.max(rounds);
        }
        progress
    }

    /// Returns the next action. Reads the disks, and may block on them.
    ///
    /// Fails with `PeerTimeout` if the target does not respond, with `Read` or `DiskClosed` if a disk cannot be read,
    /// with `TooSlow` if the guest writes faster than the copy proceeds, and with `NotConverged` if a disk's snapshot
    /// starts during the comparison.
    pub fn poll(&mut self) -> Result<SourceAction, ResyncError> {
        if self.response_timer.is_overdue(Instant::now(), self.awaits_response()) {
            return Err(ResyncError::PeerTimeout);
        }
        while self.outbox.is_empty() {
            let has_progressed = match self.phase {
                Phase::Done => return Ok(SourceAction::Done),
                Phase::AwaitingTargetStates | Phase::AwaitingAck => false,
                Phase::Comparing => self.compare()?,
                Phase::Verifying => self.verify()?,
                Phase::Copying => self.copy()?,
            };
            if !has_progressed {
                return Ok(SourceAction::Wait(POLL_INTERVAL));
            }
        }
        let frame = self.outbox.pop_front().unwrap_or_default();
        self.sent_bytes += frame.len() as u64;
        Ok(SourceAction::Send(frame))
    }

    /// Queues the next checksum frame. Returns false if a response must arrive first.
    fn compare(&mut self) -> Result<bool, ResyncError> {
        if self.disks.iter().any(|disk| disk.tracker.progress().has_snapshot) {
            return Err(ResyncError::NotConverged);
        }
        let Some(disk) = self.disks.iter_mut().find(|disk| disk.to_compare.count() > 0) else {
            if self.pending_frames == 0 {
                self.phase = Phase::Verifying;
            }
            return Ok(self.pending_frames == 0);
        };
        if self.pending_frames >= MAX_PENDING_FRAMES {
            return Ok(false);
        }
        let image = disk.tracker.image()?;
        let mut checksums = Vec::new();
        while let Some(run) = disk.to_compare.next_run(disk.cursor, 1)
            && checksums.len() < CHECKSUMS_PER_FRAME
        {
            disk.cursor = run.end;
            checksums.push((run.start, self.checksummer.extent_checksum(&image, run.start)?));
            disk.to_compare.remove(run);
        }
        self.outbox.push_back(ResyncMessage::Checksums { slot: disk.tracker.slot(), checksums }.encode());
        self.pending_frames += 1;
        Ok(true)
    }

    /// Continues the verification of the volumes. Returns false if a response must arrive first.
    fn verify(&mut self) -> Result<bool, ResyncError> {
        if self.pending_frames >= MAX_PENDING_FRAMES {
            return Ok(false);
        }
        let Some(verification) = &mut self.verification else {
            match self.unverified.pop() {
                Some(tracker) => self.verification = Some(Verification::start(&tracker)?),
                None => self.phase = Phase::Copying,
            }
            return Ok(true);
        };
        if let Some(request) = verification.next_request()? {
            self.outbox.push_back(request.encode());
            self.pending_frames += 1;
            return Ok(true);
        }
        if self.pending_frames > 0 {
            return Ok(false);
        }
        if let Some(report) = self.verification.take().and_then(Verification::finish) {
            self.outbox.push_back(report.encode());
        }
        Ok(true)
    }

    /// Queues the next data frames. Returns false if there is currently nothing to send.
    fn copy(&mut self) -> Result<bool, ResyncError> {
        self.limit_writes()?;
        for disk in &mut self.disks {
            disk.verify_ahead()?;
        }
        let mut disks: Vec<_> = self.disks.iter().map(|disk| (disk.tracker.progress(), &disk.tracker)).collect();
        // Serve the disk with the fewest rounds first, so that a busy disk does not starve the others.
        disks.sort_by_key(|(progress, _)| progress.rounds);
        let mut all_have_snapshot = true;
        for (DiskProgress { remaining_bytes, has_snapshot, .. }, tracker) in disks {
            all_have_snapshot &= has_snapshot;
            tracker.next_frames(&mut self.outbox)?;
            if remaining_bytes > 0 || !self.outbox.is_empty() {
                return Ok(true);
            }
        }
        if all_have_snapshot {
            let flushes = self.disks.iter().map(|disk| disk.tracker.flushes_at_snapshot()).collect();
            self.outbox.push_back(ResyncMessage::End { point: self.sync_point, flushes }.encode());
            self.phase = Phase::AwaitingAck;
        }
        Ok(all_have_snapshot)
    }

    /// Handles a frame from the target.
    ///
    /// Fails with `Peer` if the target reports a failure, with `Frame` or `Protocol` if the frame is invalid or
    /// unexpected, and with `Read` or `DiskClosed` if a disk cannot be read.
    pub fn handle_frame(&mut self, frame: &[u8]) -> Result<(), ResyncError> {
        self.response_timer.reset();
        match (ResyncMessage::decode(frame)?, self.phase) {
            (ResyncMessage::Failed { reason }, _) => Err(ResyncError::Peer(reason)),
            (ResyncMessage::TargetStates(target_state), Phase::AwaitingTargetStates)
                if target_state.len() == self.disks.len() =>
            {
                for (disk, target_state) in self.disks.iter_mut().zip(target_state) {
                    disk.handle_target_state(target_state)?;
                    if disk.tracker.format() == DiskFormat::Volume && disk.concurrent_verification.is_none() {
                        self.unverified.push(disk.tracker.clone());
                    }
                }
                self.phase = Phase::Comparing;
                Ok(())
            }
            (ResyncMessage::Mismatches { slot, extents }, Phase::Comparing | Phase::Verifying)
                if self.pending_frames > 0 =>
            {
                self.pending_frames -= 1;
                self.handle_mismatches(slot, &extents)
            }
            (ResyncMessage::Data { slot, offset, bytes }, Phase::Verifying) if self.pending_frames > 0 => {
                self.pending_frames -= 1;
                self.tracker(slot)?.repair(offset, bytes);
                Ok(())
            }
            (ResyncMessage::Complete, Phase::AwaitingAck) => {
                let ResyncProgress { disk_bytes, sent_bytes, .. } = self.progress();
                tracing::info!(disk_bytes, sent_bytes, "disk resync complete");
                self.phase = Phase::Done;
                Ok(())
            }
            _ => Err(ResyncError::Protocol("unexpected response")),
        }
    }

    fn tracker(&self, slot: SlotId) -> Result<&WriteTracker, ResyncError> {
        let disk = self.disks.iter().find(|disk| disk.tracker.slot() == slot);
        Ok(&disk.ok_or(ResyncError::Protocol("unknown disk slot"))?.tracker)
    }

    fn handle_mismatches(&self, slot: SlotId, extents: &[MismatchedExtent]) -> Result<(), ResyncError> {
        let tracker = self.tracker(slot)?;
        let image = tracker.image()?;
        for (extent, remote) in extents {
            if *extent >= extent_count(tracker.bytes()) {
                return Err(ResyncError::Protocol("extent is past the end of the disk"));
            }
            let local = self.checksummer.block_checksums(&image, *extent)?;
            for (block, (local, remote)) in local.iter().zip(remote).enumerate() {
                if local != remote {
                    let start = extent * EXTENT_BYTES + block as u64 * BLOCK_BYTES;
                    tracker.mark_pending(&(start..(start + BLOCK_BYTES).min(tracker.bytes())));
                }
            }
        }
        Ok(())
    }
}

impl DiskState {
    /// Keeps the verification just ahead of the copy, so that the device reads each block once and the link stays busy.
    fn verify_ahead(&mut self) -> Result<(), ResyncError> {
        let Some(verification) = &mut self.concurrent_verification else { return Ok(()) };
        let progress = self.tracker.progress();
        let is_at_end = progress.remaining_bytes <= CONVERGED_BYTES;
        verification.advance_to(if is_at_end { u64::MAX } else { progress.copied_bytes + CONVERGED_BYTES })
    }

    fn handle_target_state(&mut self, target_state: TargetState) -> Result<(), ResyncError> {
        match target_state {
            TargetState::Blank => {
                let image = self.tracker.image()?;
                let mut offset = 0;
                while let Some(data) = image.next_data(offset) {
                    offset = data.end;
                    self.tracker.mark_pending(&data);
                }
                if self.tracker.format() == DiskFormat::Volume {
                    self.concurrent_verification = Some(Verification::start(&self.tracker)?);
                }
            }
            TargetState::Unknown => self.to_compare.insert(0..extent_count(self.tracker.bytes())),
            // Compare the extents that either host has written since the sync point, when both images were last
            // identical.
            TargetState::Since(sync_point, remote) => {
                let local =
                    self.tracker.image()?.with_dirty_map(|dirty_map| Ok(dirty_map.dirty_since(&sync_point))).flatten();
                let local = local.ok_or(ResyncError::Protocol("unknown sync point"))?;
                for (first, count) in local.into_iter().chain(remote) {
                    self.to_compare.insert(first..first.saturating_add(count));
                }
            }
        }
        Ok(())
    }
}

impl Drop for ResyncSource {
    fn drop(&mut self) {
        for disk in self.disks.iter() {
            disk.tracker.end_resync();
        }
    }
}

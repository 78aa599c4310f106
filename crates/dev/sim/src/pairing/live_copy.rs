//! Copies a running VM's machine and disk to a new backup (a *join*). The copy advances between
//! iterations of the replication loop.
//!
//! Production code takes a copy-on-write snapshot of the machine, which is read in chunks between iterations; the
//! protocol retains the log from that instant. As in production, the disk snapshot is queued behind the pending disk
//! requests, so it includes their writes. Unlike `pollux-host`, the simulator sends the disk at once: the blocks
//! changed since the two disks were last equal (a sync point), or all blocks.

use super::primary::MachineSource;
use super::{PairingStep, sync_point_id};
use crate::check::Failure;
use crate::check::rules::SINGLE_JOIN;
use crate::fault::{Direction, HOST_NAMES, HostId};
use crate::host_io::SimIo;
use crate::machines::{DISK_SLOT, TracedMachine};
use crate::simulation::{SimEvent, Simulation};
use pollux_codec::message::WireMessage;
use pollux_codec::resync::{MAX_DATA_BYTES, ResyncMessage};
use pollux_machine::CowSnapshot;
use pollux_protocol::pairing::PrimaryInput;
use pollux_replication::{HostTime, JoinSnapshot, JoinStart, Replicator};
use pollux_types::Digest;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64;

/// Pages read between two iterations, and the time that this takes.
const PAGES_PER_CHUNK: usize = 64;
const CHUNK_NS: u64 = 50_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum CopyStage {
    #[default]
    Idle,
    /// A snapshot was requested at the given time.
    Requested(HostTime),
    /// The given number of snapshot bytes has been sent.
    Reading(u64),
    /// All snapshot bytes have been sent.
    Complete(u64),
}

/// A copy in progress.
#[derive(Debug, Default)]
pub(crate) struct LiveCopy {
    stage: CopyStage,
    snapshot: Option<JoinSnapshot>,
    /// The disk contents have been sent.
    disk_sent: bool,
}

impl LiveCopy {
    /// Requests a snapshot.
    pub(super) fn request(&mut self, now: HostTime) {
        self.stage = CopyStage::Requested(now);
    }

    /// Returns the machine's digest at the time of the snapshot.
    pub(super) fn digest(&self) -> Option<&Digest> {
        self.snapshot.as_ref().map(|snapshot| &snapshot.digest)
    }
}

impl Simulation {
    /// Returns the copy in progress on a host, with its destination and session ID.
    fn copy_in_progress(&mut self, host_id: HostId) -> Option<(&mut LiveCopy, HostId, u64)> {
        let session = self.hosts[host_id].primary_session.as_mut()?;
        let backup = session.backup;
        let session_id = session.session_id();
        match &mut session.source {
            MachineSource::Running(live_copy) => Some((live_copy, backup, session_id)),
            MachineSource::Initial(_) => None,
        }
    }

    /// Returns whether a copy needs another loop iteration soon.
    pub(crate) fn is_copying(&mut self, host_id: HostId) -> bool {
        let stage = self.copy_in_progress(host_id).map(|(live_copy, ..)| live_copy.stage);
        matches!(stage, Some(CopyStage::Requested(_) | CopyStage::Reading(_)))
    }

    /// Cancels the join and discards the snapshot.
    pub(crate) fn cancel_join(&mut self, host_id: HostId) {
        if let Some(replicator) = &mut self.hosts[host_id].replicator {
            replicator.cancel_join();
            if let Replicator::Primary(_) = replicator {
                replicator.machine().discard_snapshot();
            }
            self.wake(host_id, self.now);
        }
    }

    fn fail_copy(&mut self, host_id: HostId) {
        if let Some((live_copy, _, session_id)) = self.copy_in_progress(host_id) {
            live_copy.stage = CopyStage::Idle;
            self.schedule_step(0, host_id, session_id, PairingStep::Primary(Some(PrimaryInput::Failed)));
        }
    }

    /// Sends the disk once all requests before the snapshot have completed.
    pub(crate) fn send_disk_copy(&mut self, host_id: HostId) {
        let Some((live_copy, backup, session_id)) = self.copy_in_progress(host_id) else { return };
        live_copy.disk_sent = true;
        // Production requests the peer's dirty map. Reading it directly is equivalent, because nothing else
        // writes there during the session.
        let changed = self.images[host_id].differing_ranges(&self.images[backup]);
        self.stats.incremental_resyncs += u64::from(changed.is_some());
        let image = self.image(host_id);
        let all_ranges = || (0..image.len()).step_by(MAX_DATA_BYTES).map(|at| at..image.len().min(at + MAX_DATA_BYTES));
        let ranges = changed.unwrap_or_else(|| all_ranges().collect());
        let data = |range: Range<usize>| ResyncMessage::Data {
            slot: DISK_SLOT,
            offset: range.start as u64,
            bytes: image[range].to_vec(),
        };
        let mut frames: Vec<_> = ranges.into_iter().map(data).collect();
        let sync_point = sync_point_id(session_id);
        let checksum = xxh3_64(image);
        frames.push(ResyncMessage::End { point: sync_point, flushes: Vec::new() });
        self.images[host_id].add_sync_point(sync_point);
        self.set_disk_checksum(backup, host_id, checksum);
        for frame in frames {
            self.send_wire(
                self.now,
                Direction { from: host_id, to: backup },
                &WireMessage::Disks { frame: frame.encode() },
            );
        }
        self.finish_copy_if_complete(host_id);
    }

    /// Sends `StateEnd` once both the machine and the disk have been sent.
    fn finish_copy_if_complete(&mut self, host_id: HostId) {
        let Some((live_copy, backup, session_id)) = self.copy_in_progress(host_id) else { return };
        if let CopyStage::Complete(total) = live_copy.stage
            && live_copy.disk_sent
        {
            live_copy.stage = CopyStage::Idle;
            self.send_wire(self.now, Direction { from: host_id, to: backup }, &WireMessage::StateEnd { total });
            self.schedule_step(0, host_id, session_id, PairingStep::Primary(Some(PrimaryInput::Sent)));
        }
    }
}

impl SimIo<'_> {
    /// Advances the copy in progress, if any, between two iterations.
    pub(crate) fn advance_copy(&mut self, replicator: &mut Replicator<TracedMachine>) {
        let host_id = self.host_id;
        let log = replicator.join_log_status(self.sim.hosts[host_id].clock.read(self.now_ns()));
        self.sim.stats.limited_iterations += u64::from(log.is_some_and(|log| log.limit_bytes_per_s.is_some()));
        let Some((live_copy, backup, _)) = self.sim.copy_in_progress(host_id) else { return };
        match live_copy.stage {
            CopyStage::Requested(since) => match replicator.begin_join(self, since) {
                JoinStart::Ready(snapshot) => self.take_snapshot(replicator, backup, snapshot),
                JoinStart::Retry => {}
                JoinStart::Unavailable => self.sim.fail_copy(host_id),
            },
            CopyStage::Reading(_) if replicator.join_backlog_bytes().is_none() => self.sim.fail_copy(host_id),
            CopyStage::Reading(sent) => self.send_chunk(replicator, backup, sent),
            CopyStage::Idle | CopyStage::Complete(_) => {}
        }
    }

    /// Takes the snapshot. No machine step or disk request may occur between `begin_join` and this call.
    fn take_snapshot(&mut self, replicator: &mut Replicator<TracedMachine>, backup: HostId, snapshot: JoinSnapshot) {
        let host_id = self.host_id;
        let lsn = snapshot.lsn;
        let allows_later_disks = snapshot.allows_later_disks;
        replicator.machine().begin_snapshot();
        while replicator.machine().compute_snapshot_size(usize::MAX).is_none() {}
        let primary_trace = (self.sim.hosts[host_id].trace.borrow().clone(), self.sim.checks.digests.count(host_id));
        self.sim.inherit_execution_trace(backup, host_id, primary_trace);
        let shared = self.sim.plan.shared_disk;
        if let Some((live_copy, ..)) = self.sim.copy_in_progress(host_id) {
            live_copy.stage = CopyStage::Reading(0);
            live_copy.snapshot = Some(snapshot);
            live_copy.disk_sent = shared;
        }
        let at = self.now_ns();
        self.sim.timeline.log(at, HOST_NAMES[host_id], format_args!("takes a snapshot after record {lsn}"));
        self.sim.send_wire(at, Direction { from: host_id, to: backup }, &WireMessage::SnapshotLsn { lsn });
        if !allows_later_disks {
            self.take_disk_snapshot();
        }
    }

    fn take_disk_snapshot(&mut self) {
        if !self.sim.plan.shared_disk {
            self.sim.hosts[self.host_id].disk.request_snapshot();
            self.sim.schedule(self.now_ns(), SimEvent::Disk(self.host_id));
        }
    }

    fn send_chunk(&mut self, replicator: &mut Replicator<TracedMachine>, backup: HostId, sent: u64) {
        let host_id = self.host_id;
        let at = self.now_ns();
        let mut bytes = Vec::new();
        let has_more = replicator.machine().read_snapshot(PAGES_PER_CHUNK, &mut bytes);
        let total = sent + bytes.len() as u64;
        self.spend(CHUNK_NS);
        if !bytes.is_empty() {
            self.sim.send_wire(
                at,
                Direction { from: host_id, to: backup },
                &WireMessage::State { offset: sent, bytes },
            );
        }
        let stage = if has_more { CopyStage::Reading(total) } else { CopyStage::Complete(total) };
        let mut allows_later_disks = false;
        if let Some((live_copy, ..)) = self.sim.copy_in_progress(host_id) {
            live_copy.stage = stage;
            allows_later_disks = live_copy.snapshot.as_ref().is_some_and(|snapshot| snapshot.allows_later_disks);
        }
        if !has_more {
            if allows_later_disks {
                replicator.mark_join_disks(self);
                self.take_disk_snapshot();
            }
            replicator.machine().discard_snapshot();
            self.try_second_join(replicator);
            self.sim.finish_copy_if_complete(host_id);
        }
    }

    /// Sometimes requests a second join during the first and checks that it is refused.
    fn try_second_join(&mut self, replicator: &mut Replicator<TracedMachine>) {
        let now = self.sim.hosts[self.host_id].clock.read(self.now_ns());
        if self.sim.hosts[self.host_id].random.chance(300)
            && let JoinStart::Ready(_) = replicator.begin_join(self, now)
        {
            let description = format!("{} started a second join during the first", HOST_NAMES[self.host_id]);
            self.failure.get_or_insert(Failure(SINGLE_JOIN, description));
        }
    }
}

//! Copies a running VM's machine and disk, as of one instant, between iterations of the replication loop.
//!
//! Production code takes a copy-on-write snapshot of the machine, which is read in chunks between iterations;
//! the protocol retains the log from that instant. As in production, the disk snapshot is ordered in the
//! request queue, so it contains all earlier requests. Unlike `pollux-host`, the simulator sends the disk at
//! once: the blocks changed since a common sync point, or all blocks.

use super::primary::MachineSource;
use super::{PairingStep, sync_point_id};
use crate::check::Failure;
use crate::check::rules::SINGLE_JOIN;
use crate::fault::{Direction, HostId, NAMES};
use crate::host_io::SimIo;
use crate::machines::{DISK, TracedMachine};
use crate::world::{SimEvent, World};
use pollux_codec::message::WireMessage;
use pollux_codec::resync::{MAX_DATA_BYTES, ResyncMessage};
use pollux_machine::CowSnapshot;
use pollux_protocol::pairing::PrimaryInput;
use pollux_replica::{HostTime, JoinSnapshot, JoinStart, Replicator};
use pollux_types::Digest;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64;

/// Pages read between two iterations, and the time that this takes.
const PAGES_PER_CHUNK: usize = 64;
const CHUNK_NS: u64 = 50_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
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
    stage: Stage,
    copied: Option<JoinSnapshot>,
    /// The disk contents have been sent.
    disk_sent: bool,
}

impl LiveCopy {
    /// Requests a snapshot.
    pub(super) fn request(&mut self, now: HostTime) {
        self.stage = Stage::Requested(now);
    }

    /// Returns the machine's digest at the time of the snapshot.
    pub(super) fn digest(&self) -> Option<&Digest> {
        self.copied.as_ref().map(|copied| &copied.digest)
    }
}

impl World {
    /// Returns the copy in progress on a host, with its destination and session ID.
    fn copying(&mut self, host_id: HostId) -> Option<(&mut LiveCopy, HostId, u64)> {
        let outgoing = self.hosts[host_id].outgoing.as_mut()?;
        let (backup, session_id) = (outgoing.backup, outgoing.session_id());
        match &mut outgoing.source {
            MachineSource::Running(copying) => Some((copying, backup, session_id)),
            MachineSource::Initial(_) => None,
        }
    }

    /// Returns whether a copy needs another loop iteration soon.
    pub(crate) fn is_copying(&mut self, host_id: HostId) -> bool {
        let stage = self.copying(host_id).map(|(copying, ..)| copying.stage);
        matches!(stage, Some(Stage::Requested(_) | Stage::Reading(_)))
    }

    /// Cancels the join and discards the snapshot.
    pub(crate) fn cancel_join(&mut self, host_id: HostId) {
        if let Some(node) = &mut self.hosts[host_id].replicator {
            node.cancel_join();
            if let Replicator::Active(_) = node {
                node.machine().discard_snapshot();
            }
            self.wake(host_id, self.now);
        }
    }

    fn fail_copy(&mut self, host_id: HostId) {
        if let Some((copying, _, session_id)) = self.copying(host_id) {
            copying.stage = Stage::Idle;
            self.schedule_step(0, host_id, session_id, PairingStep::Primary(Some(PrimaryInput::Failed)));
        }
    }

    /// Sends the disk once all requests before the snapshot have completed.
    pub(crate) fn send_disk_copy(&mut self, host_id: HostId) {
        let Some((copying, backup, session_id)) = self.copying(host_id) else { return };
        copying.disk_sent = true;
        // Production requests the peer's dirty map. Reading it directly is equivalent, because nothing else
        // writes there during the session.
        let changed = self.images[host_id].differing_ranges(&self.images[backup]);
        self.stats.incremental_resyncs += u64::from(changed.is_some());
        let image = self.image(host_id);
        let all_ranges = || (0..image.len()).step_by(MAX_DATA_BYTES).map(|at| at..image.len().min(at + MAX_DATA_BYTES));
        let parts = changed.unwrap_or_else(|| all_ranges().collect());
        let data = |part: Range<usize>| ResyncMessage::Data {
            slot: DISK,
            offset: part.start as u64,
            bytes: image[part].to_vec(),
        };
        let mut frames: Vec<_> = parts.into_iter().map(data).collect();
        let (point, checksum) = (sync_point_id(session_id), xxh3_64(image));
        frames.push(ResyncMessage::End { point });
        self.images[host_id].add_sync_point(point);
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
        let Some((copying, backup, session_id)) = self.copying(host_id) else { return };
        if let Stage::Complete(total) = copying.stage
            && copying.disk_sent
        {
            copying.stage = Stage::Idle;
            self.send_wire(self.now, Direction { from: host_id, to: backup }, &WireMessage::StateEnd { total });
            self.schedule_step(0, host_id, session_id, PairingStep::Primary(Some(PrimaryInput::Sent)));
        }
    }
}

impl SimIo<'_> {
    /// Advances the copy in progress, if any, between two iterations.
    pub(crate) fn advance_copy(&mut self, node: &mut Replicator<TracedMachine>) {
        let host_id = self.host_id;
        let Some((copying, backup, _)) = self.world.copying(host_id) else { return };
        match copying.stage {
            Stage::Requested(since) => match node.begin_join(self, since) {
                JoinStart::Ready(copied) => self.freeze(node, backup, copied),
                JoinStart::Retry => {}
                JoinStart::Unavailable => self.world.fail_copy(host_id),
            },
            Stage::Reading(_) if node.join_backlog_bytes().is_none() => self.world.fail_copy(host_id),
            Stage::Reading(sent) => self.send_chunk(node, backup, sent),
            Stage::Idle | Stage::Complete(_) => {}
        }
    }

    /// Takes the snapshot. No machine step or disk request may occur between `begin_join` and this call.
    fn freeze(&mut self, node: &mut Replicator<TracedMachine>, backup: HostId, copied: JoinSnapshot) {
        let (host_id, lsn) = (self.host_id, copied.lsn);
        node.machine().begin_snapshot();
        while node.machine().compute_snapshot_size(usize::MAX).is_none() {}
        let source_trace = (self.world.hosts[host_id].trace.borrow().clone(), self.world.checks.digests.count(host_id));
        self.world.set_source_trace(backup, host_id, source_trace);
        let shared = self.world.plan.shared_disk;
        if let Some((copying, ..)) = self.world.copying(host_id) {
            (copying.stage, copying.copied, copying.disk_sent) = (Stage::Reading(0), Some(copied), shared);
        }
        let at = self.at_ns();
        self.world.timeline.log(at, NAMES[host_id], format_args!("takes a snapshot after record {lsn}"));
        self.world.send_wire(at, Direction { from: host_id, to: backup }, &WireMessage::SnapshotLsn { lsn });
        if !shared {
            self.world.hosts[host_id].disk.request_snapshot();
            self.world.schedule(at, SimEvent::Disk(host_id));
        }
    }

    fn send_chunk(&mut self, node: &mut Replicator<TracedMachine>, backup: HostId, sent: u64) {
        let (host_id, at) = (self.host_id, self.at_ns());
        let mut bytes = Vec::new();
        let has_more = node.machine().read_snapshot(PAGES_PER_CHUNK, &mut bytes);
        let total = sent + bytes.len() as u64;
        self.spend(CHUNK_NS);
        if !bytes.is_empty() {
            self.world.send_wire(
                at,
                Direction { from: host_id, to: backup },
                &WireMessage::State { offset: sent, bytes },
            );
        }
        let stage = if has_more { Stage::Reading(total) } else { Stage::Complete(total) };
        if let Some((copying, ..)) = self.world.copying(host_id) {
            copying.stage = stage;
        }
        if !has_more {
            node.machine().discard_snapshot();
            self.try_second_join(node);
            self.world.finish_copy_if_complete(host_id);
        }
    }

    /// Sometimes requests a second join during the first and checks that it is refused.
    fn try_second_join(&mut self, node: &mut Replicator<TracedMachine>) {
        let now = self.world.hosts[self.host_id].clock.read(self.at_ns());
        if self.world.hosts[self.host_id].random.chance(300)
            && let JoinStart::Ready(_) = node.begin_join(self, now)
        {
            let description = format!("{} started a second join during the first", NAMES[self.host_id]);
            self.failure.get_or_insert(Failure(SINGLE_JOIN, description));
        }
    }
}

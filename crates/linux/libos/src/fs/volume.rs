//! Disk I/O for persistent volumes: loading, commits and compaction.
//!
//! Volume files live in the in-memory tree, and the disk holds a log of their changes (`pollux-volume`). A durability
//! request (`fsync`, `O_SYNC`, `msync`) waits for a *commit* of all changes on that volume. After a power failure, a
//! volume therefore holds its state at one instant, no earlier than the last completed request. Compaction writes a
//! *checkpoint*, a full copy of the files, and then switches the log to it.
//!
//! Disk requests are issued only during a syscall, fault or tick, never while an input is applied. Replicas thus issue
//! the same requests however inputs are batched. The initial task starts after all volumes are loaded, and the machine
//! exits after all are flushed.
//!
//! Dirty tracking is in [`super::writeback`].

use crate::abi::Errno;
use crate::backend::Backend;
use crate::fs::writeback::{CheckpointCursor, DirtySet, VolumeState};
use crate::kernel::Libos;
use crate::wait_queue::{Alarm, WaitKey};
use alloc::boxed::Box;
use alloc::format;
use alloc::string::String;
use alloc::string::ToString;
use alloc::vec::Vec;
use pollux_types::{DiskOp, DiskRequest, DiskStatus, Output, RequestId, SlotId, VirtTime};
use pollux_volume::{VolumeReader, VolumeWriter};

/// Delay before changes are committed without an explicit sync.
const WRITEBACK_DELAY_NS: u64 = 5_000_000_000;
/// Writers block when a volume has more dirty bytes than this.
pub(crate) const MAX_DIRTY_BYTES: u64 = 64 << 20;
/// Replay may temporarily need this multiple of the page limit, for files that are deleted later in the log.
const REPLAY_MEMORY_FACTOR: u64 = 4;
/// Exit status when a volume cannot be loaded.
const EXIT_VOLUME_UNREADABLE: i32 = 1;

/// Request ID, offset and length.
type PendingRead = (RequestId, u64, u32);

enum DiskState {
    Loading { reader: Box<VolumeReader>, pending_read: Option<PendingRead>, next: RequestId },
    Open(Box<VolumeWriter>),
    Failed,
}

/// A checkpoint in progress.
struct Checkpoint {
    /// Changes committed since the checkpoint started.
    changes_since: DirtySet,
    cursor: CheckpointCursor,
    is_complete: bool,
}

pub(crate) struct Disk {
    slot: SlotId,
    state: DiskState,
    /// Sequence numbers of the latest requested, started, finished and failed commits.
    requested_commit: u64,
    started_commit: u64,
    finished_commit: u64,
    failed_commit: u64,
    /// The changes in the running commit.
    in_flight_changes: DirtySet,
    checkpoint: Option<Checkpoint>,
    /// After a failed checkpoint, the commit that must finish before the next attempt.
    checkpoint_retry_commit: u64,
    /// A commit did not fit, so a checkpoint is required.
    is_log_full: bool,
    /// The machine is shutting down.
    is_closing: bool,
    is_closed: bool,
}

#[derive(Default)]
pub(crate) struct Disks {
    pub(crate) list: Vec<Disk>,
    /// A completion or timer has not been processed yet.
    needs_poll: bool,
    /// Whether the write-back alarm is set.
    is_writeback_armed: bool,
}

impl Disks {
    pub(crate) fn new(volumes: &[crate::VolumeConfig], max_pages: u64) -> Self {
        let disk = |volume: &crate::VolumeConfig| Disk {
            slot: volume.slot,
            state: DiskState::Loading {
                reader: Box::new(VolumeReader::new(volume.bytes, max_pages.saturating_mul(REPLAY_MEMORY_FACTOR))),
                pending_read: None,
                next: 0,
            },
            requested_commit: 0,
            started_commit: 0,
            finished_commit: 0,
            failed_commit: 0,
            in_flight_changes: DirtySet::default(),
            checkpoint: None,
            checkpoint_retry_commit: 0,
            is_log_full: false,
            is_closing: false,
            is_closed: false,
        };
        Self { list: volumes.iter().map(disk).collect(), needs_poll: !volumes.is_empty(), is_writeback_armed: false }
    }

    pub(crate) fn needs_poll(&self) -> bool {
        self.needs_poll
    }

    /// Returns whether any volume is still loading.
    pub(crate) fn is_loading(&self) -> bool {
        self.list.iter().any(|disk| matches!(disk.state, DiskState::Loading { .. }))
    }

    /// Returns the outstanding requests, oldest first for each disk.
    pub(crate) fn pending(&self) -> Vec<Output> {
        let mut pending = Vec::new();
        for Disk { slot, state, .. } in &self.list {
            let mut push_request = |request, op| pending.push(Output::Disk(DiskRequest { slot: *slot, request, op }));
            match state {
                DiskState::Loading { pending_read: Some((request, offset, len)), .. } => {
                    push_request(*request, DiskOp::Read { offset: *offset, len: *len });
                }
                DiskState::Open(writer) => writer.pending().for_each(|(request, op)| push_request(request, op.clone())),
                _ => {}
            }
        }
        pending
    }

    pub(crate) fn state_hash(&self) -> u64 {
        self.list.iter().fold(0, |hash: u64, disk| match &disk.state {
            DiskState::Loading { next, .. } => hash.rotate_left(9) ^ next,
            DiskState::Open(writer) => hash.rotate_left(9) ^ writer.state_hash(),
            DiskState::Failed => hash.rotate_left(9),
        })
    }
}

impl Disk {
    /// Returns a commit's result, or `None` if it has not finished.
    pub(crate) fn commit_result(&self, commit: u64) -> Option<Result<(), Errno>> {
        let has_failed = self.failed_commit >= commit && self.failed_commit == self.finished_commit;
        (self.finished_commit >= commit).then_some(if has_failed { Err(Errno::EIO) } else { Ok(()) })
    }
}

impl Libos {
    pub(crate) fn handle_disk_completion(&mut self, slot: SlotId, request: RequestId, status: DiskStatus, data: &[u8]) {
        let Some(index) = self.disks.list.iter().position(|disk| disk.slot == slot) else { return };
        self.disks.needs_poll = true;
        match &mut self.disks.list[index].state {
            DiskState::Loading { reader, pending_read, .. } => {
                let Some((_, _, len)) = pending_read.take_if(|pending_read| pending_read.0 == request) else { return };
                let result = match status {
                    DiskStatus::Ok if data.len() == len as usize => reader.feed(data).map_err(|e| e.to_string()),
                    _ => Err("disk I/O error".into()),
                };
                if let Err(reason) = result {
                    self.fail_volume(index, &reason);
                }
            }
            DiskState::Open(writer) => writer.handle_completion(request, status == DiskStatus::Ok),
            DiskState::Failed => {}
        }
    }

    /// Shuts the machine down, since it cannot start without the volume.
    fn fail_volume(&mut self, index: usize, reason: &str) {
        self.disks.list[index].state = DiskState::Failed;
        self.report_volume_error(index, &format!("cannot be read: {reason}"));
        self.exit_status.get_or_insert(EXIT_VOLUME_UNREADABLE);
    }

    fn report_volume_error(&mut self, index: usize, message: &str) {
        let mount_path = String::from_utf8_lossy(&self.config.volumes[index].mount_path).into_owned();
        self.write_console(format!("pollux: the volume at {mount_path} {message}\n").as_bytes());
    }

    /// Schedules background write-back if any volume may be dirty.
    pub(crate) fn arm_writeback_timer(&mut self) {
        if !self.disks.is_writeback_armed && self.vfs.volumes.iter().any(VolumeState::may_be_dirty) {
            self.disks.is_writeback_armed = true;
            self.alarms.set(VirtTime(self.now.0 + WRITEBACK_DELAY_NS), Alarm::Writeback);
        }
    }

    /// Returns whether the next syscall has no disk work to do.
    pub(crate) fn disks_are_idle(&self) -> bool {
        !self.disks.needs_poll
            && (self.disks.is_writeback_armed || !self.vfs.volumes.iter().any(VolumeState::may_be_dirty))
    }

    pub(crate) fn fire_writeback_timer(&mut self) {
        self.disks.is_writeback_armed = false;
        for index in 0..self.disks.list.len() {
            self.request_commit(index);
        }
        self.disks.needs_poll = true;
    }

    /// Returns the commit that makes all current changes durable, or `None` if they already are.
    pub(crate) fn request_commit(&mut self, index: usize) -> Option<u64> {
        let disk = &mut self.disks.list[index];
        if self.vfs.volumes[index].may_be_dirty() {
            disk.requested_commit = disk.requested_commit.max(disk.started_commit + 1);
            return Some(disk.started_commit + 1);
        }
        (disk.finished_commit < disk.started_commit).then_some(disk.started_commit)
    }

    /// Advances each disk's state machine. Must run during a syscall, fault or tick, not while an input is applied.
    pub(crate) fn poll_disks(&mut self, backend: &mut dyn Backend) {
        self.disks.needs_poll = false;
        let mut list = core::mem::take(&mut self.disks.list);
        for (index, disk) in list.iter_mut().enumerate() {
            if let DiskState::Loading { reader, pending_read: pending_read @ None, next } = &mut disk.state {
                if let Some((offset, len)) = reader.next_read() {
                    *pending_read = Some((*next, offset, len));
                    let op = DiskOp::Read { offset, len };
                    self.outputs.push_back(Output::Disk(DiskRequest { slot: disk.slot, request: *next, op }));
                    *next += 1;
                } else {
                    self.open_disk(index, disk);
                }
            }
            if matches!(disk.state, DiskState::Open(_)) {
                self.poll_disk(index, disk, backend);
            }
        }
        self.disks.list = list;
        self.complete_durable_requests();
    }

    /// Mounts a volume whose log has been read.
    fn open_disk(&mut self, index: usize, disk: &mut Disk) {
        let DiskState::Loading { reader, next, .. } = core::mem::replace(&mut disk.state, DiskState::Failed) else {
            return;
        };
        let (tree, position) = reader.into_parts();
        let Some(position) = position else { return };
        match self.vfs.load_volume(index, tree) {
            Ok(()) => {
                let id = self.config.seed.iter().fold(1, |id: u64, &byte| id.wrapping_mul(257) ^ u64::from(byte));
                disk.state = DiskState::Open(Box::new(VolumeWriter::new(position, next, id.max(1))));
            }
            Err(reason) => {
                self.report_volume_error(index, &format!("cannot be mounted: {reason}"));
                self.exit_status.get_or_insert(EXIT_VOLUME_UNREADABLE);
            }
        }
    }

    fn poll_disk(&mut self, index: usize, disk: &mut Disk, backend: &mut dyn Backend) {
        self.finish_job(index, disk);
        loop {
            self.advance_checkpoint(index, disk, backend);
            if !self.start_job(index, disk, backend) {
                break;
            }
        }
        let Disk { state: DiskState::Open(writer), slot, .. } = disk else { return };
        while let Some((request, op)) = writer.poll_request() {
            self.outputs.push_back(Output::Disk(DiskRequest { slot: *slot, request, op }));
        }
        disk.is_closed |= disk.is_closing && writer.is_idle() && writer.pending().next().is_none();
    }

    fn finish_job(&mut self, index: usize, disk: &mut Disk) {
        let DiskState::Open(writer) = &mut disk.state else { return };
        let Some(succeeded) = writer.poll_result() else { return };
        // Failures during shutdown are not retried.
        disk.is_closed |= disk.is_closing && !succeeded;
        if disk.finished_commit < disk.started_commit {
            disk.finished_commit = disk.started_commit;
            let committed_changes = core::mem::take(&mut disk.in_flight_changes);
            if !succeeded {
                disk.failed_commit = disk.started_commit;
                self.restore_dirty(index, &committed_changes);
            }
            self.wake_all(WaitKey::Disk(index));
        }
        let has_checkpoint = writer.has_checkpoint();
        if disk.checkpoint.is_some() && !has_checkpoint {
            // The writer has either made the checkpoint the current log or abandoned it.
            (disk.checkpoint, disk.is_log_full) = (None, false);
        } else if has_checkpoint && disk.checkpoint.is_none() {
            let changes_since = DirtySet::default();
            disk.checkpoint =
                Some(Checkpoint { changes_since, cursor: CheckpointCursor::default(), is_complete: false });
        } else if !has_checkpoint && !succeeded {
            self.abandon_checkpoint(index, disk);
        }
    }

    /// Abandons the checkpoint, and fails the commits that needed it.
    fn abandon_checkpoint(&mut self, index: usize, disk: &mut Disk) {
        disk.checkpoint = None;
        if disk.is_log_full {
            disk.started_commit = disk.started_commit.max(disk.requested_commit);
            (disk.finished_commit, disk.failed_commit, disk.is_log_full) =
                (disk.started_commit, disk.started_commit, false);
            self.wake_all(WaitKey::Disk(index));
        }
        disk.checkpoint_retry_commit = disk.finished_commit + 1;
    }

    /// Starts the next commit, checkpoint or close if the writer is idle. Returns whether one started or completed
    /// immediately.
    fn start_job(&mut self, index: usize, disk: &mut Disk, backend: &mut dyn Backend) -> bool {
        let DiskState::Open(writer) = &mut disk.state else { return false };
        if !writer.is_idle() {
            return false;
        }
        let may_checkpoint = disk.finished_commit >= disk.checkpoint_retry_commit && !disk.is_closing;
        let needs_checkpoint = disk.is_log_full || writer.needs_compaction() && may_checkpoint;
        match (&mut disk.checkpoint, writer.checkpoint_result()) {
            (Some(checkpoint), Some(true)) if checkpoint.is_complete => {
                let changes_since = core::mem::take(&mut checkpoint.changes_since);
                return self.switch_to_checkpoint(index, disk, changes_since, backend);
            }
            (Some(_), Some(false)) => {
                writer.abort_checkpoint();
                self.abandon_checkpoint(index, disk);
                return true;
            }
            (None, _) if needs_checkpoint && writer.start_checkpoint() => return true,
            _ => {}
        }
        if disk.requested_commit > disk.started_commit && !disk.is_log_full {
            return self.commit(index, disk, backend);
        }
        if disk.is_closing && !disk.is_log_full {
            writer.abort_checkpoint();
            disk.checkpoint = None;
            return !disk.is_closed && writer.close();
        }
        false
    }

    fn commit(&mut self, index: usize, disk: &mut Disk, backend: &mut dyn Backend) -> bool {
        self.scan_mapped_files(index, backend);
        let changes = core::mem::take(&mut self.vfs.volumes[index].changes);
        let transaction = self.encode_changes(index, &changes, false, backend);
        let DiskState::Open(writer) = &mut disk.state else { return false };
        if transaction.is_empty() {
            disk.started_commit += 1;
            disk.finished_commit = disk.started_commit;
            self.wake_all(WaitKey::Disk(index));
        } else if writer.commit(transaction) {
            disk.started_commit += 1;
            disk.checkpoint.iter_mut().for_each(|checkpoint| checkpoint.changes_since.merge(&changes));
            disk.in_flight_changes = changes;
        } else {
            disk.is_log_full = true;
            self.restore_dirty(index, &changes);
        }
        true
    }

    /// Appends the changes made since the checkpoint started, and switches to it.
    fn switch_to_checkpoint(
        &mut self,
        index: usize,
        disk: &mut Disk,
        mut changes_since: DirtySet,
        backend: &mut dyn Backend,
    ) -> bool {
        self.scan_mapped_files(index, backend);
        changes_since.merge(&core::mem::take(&mut self.vfs.volumes[index].changes));
        let transaction = self.encode_changes(index, &changes_since, true, backend);
        let DiskState::Open(writer) = &mut disk.state else { return false };
        disk.started_commit += 1;
        if writer.switch_area(transaction) {
            disk.in_flight_changes = changes_since;
        } else {
            writer.abort_checkpoint();
            (disk.finished_commit, disk.failed_commit) = (disk.started_commit, disk.started_commit);
            self.restore_dirty(index, &changes_since);
            self.wake_all(WaitKey::Disk(index));
            self.abandon_checkpoint(index, disk);
        }
        true
    }

    fn advance_checkpoint(&mut self, index: usize, disk: &mut Disk, backend: &mut dyn Backend) {
        let (DiskState::Open(writer), Some(checkpoint)) = (&mut disk.state, &mut disk.checkpoint) else { return };
        while writer.can_append_checkpoint() && !checkpoint.is_complete {
            let Some(transaction) = self.next_checkpoint_transaction(index, &mut checkpoint.cursor, backend) else {
                checkpoint.is_complete = true;
                return;
            };
            if !writer.append_checkpoint(transaction) {
                writer.abort_checkpoint();
                return self.abandon_checkpoint(index, disk);
            }
        }
    }

    /// Flushes all volumes for shutdown. Returns whether that has finished.
    pub(crate) fn close_disks(&mut self, backend: &mut dyn Backend) -> bool {
        for index in 0..self.disks.list.len() {
            if !core::mem::replace(&mut self.disks.list[index].is_closing, true) {
                self.request_commit(index);
            }
        }
        self.poll_disks(backend);
        self.disks.list.iter().all(|disk| disk.is_closed || !matches!(disk.state, DiskState::Open(_)))
    }

    /// Reports the volumes whose last commit failed.
    pub(crate) fn report_lost_changes(&mut self) {
        let last_commit_failed = |disk: &Disk| disk.failed_commit > 0 && disk.failed_commit == disk.finished_commit;
        let lost: Vec<usize> =
            (0..self.disks.list.len()).filter(|&i| last_commit_failed(&self.disks.list[i])).collect();
        lost.into_iter().for_each(|index| self.report_volume_error(index, "lost its latest changes: disk I/O error"));
    }
}

/// State of a syscall that waits for durability.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SyncWait {
    /// The volume being awaited. The syscall covers all volumes below `end`.
    pub(crate) volume: usize,
    pub(crate) end: usize,
    /// The awaited commit, once known.
    pub(crate) commit: Option<u64>,
    /// The syscall's return value.
    pub(crate) result: u64,
}

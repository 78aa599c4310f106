//! The disk requests of volumes: loading, cache misses and commits.
//!
//! Requests are issued only during a syscall, fault or tick, never while an input is applied. Replicas thus issue the
//! same requests however inputs are batched. The containers start after all volumes are loaded, and the machine exits
//! after all are flushed.

use super::cache::{PageCache, Read};
use super::compaction::Compaction;
use super::paging::Paging;
use super::volume_of;
use crate::abi::Errno;
use crate::backend::{Backend, TaskId};
use crate::context::{Context, Event};
use crate::fs::FileSystem;
use crate::fs::block_statistics::BlockStatistics;
use crate::ids::Ino;
use crate::vma::PAGE;
use crate::wait_queue::{Alarm, WaitKey};
use crate::{LibosConfig, VolumeConfig};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use pollux_types::{DiskOp, DiskRequest, DiskStatus, Output, RequestId, SlotId, VirtTime};
use pollux_volume::{VolumeReader, VolumeWriter, WriterState};
use serde::{Deserialize, Serialize};

/// Delay before changes are committed without an explicit sync.
const WRITEBACK_DELAY_NS: u64 = 5_000_000_000;
/// The most requests in flight on all disks together.
const MAX_REQUESTS: usize = 128;
/// A commit starts when so many inodes and directory entries have changed. At twice as many, new entries wait.
const MAX_CHANGES: usize = 16 << 10;
/// How many errors of a volume are printed.
const MAX_REPORTS: u32 = 16;

#[derive(Default, Serialize, Deserialize)]
enum DiskState {
    Loading(Box<VolumeReader>),
    Open(Box<VolumeWriter>),
    #[default]
    Closed,
}

/// A new capacity and the length of image that it needs, in bytes.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Resize {
    capacity: u64,
    image_bytes: u64,
}

/// The purpose of a request in flight.
#[derive(Serialize, Deserialize)]
enum Purpose {
    /// The reader needs this many bytes.
    Load(u32),
    Miss(Read),
    Resize(Resize),
    Writer,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Disk {
    slot: SlotId,
    state: DiskState,
    is_mounted: bool,
    requests: BTreeMap<RequestId, Purpose>,
    next_request: RequestId,
    /// Sequence numbers of the latest requested, started, finished and successful commits.
    requested_commit: u64,
    started_commit: u64,
    finished_commit: u64,
    durable_commit: u64,
    /// Why the latest finished commit has failed.
    error: Option<Errno>,
    /// The writer's current failure has been reported.
    awaits_retry: bool,
    /// The capacity that the next compaction sets, in bytes.
    pub(super) new_capacity: Option<u64>,
    pub(super) compaction: Option<Compaction>,
    /// A resize for which the image has yet to be extended.
    extension: Option<Resize>,
    reports: u32,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Disks {
    pub(crate) list: Vec<Disk>,
    pub(crate) cache: PageCache,
    pub(crate) paging: Paging,
    /// Reads whose waiters have yet to be woken.
    finished_reads: Vec<(Read, DiskStatus)>,
    in_flight: usize,
    /// A completion, a timer or a request for a commit has not been processed yet.
    pub(super) needs_poll: bool,
    is_writeback_armed: bool,
    is_writeback_due: bool,
    is_closing: bool,
    /// The last disk is the writable layer.
    #[serde(default)]
    has_layer: bool,
}

impl Disks {
    pub(crate) fn new(config: &LibosConfig) -> Self {
        let disk = |volume: &VolumeConfig| Disk {
            slot: volume.slot,
            state: if volume.is_layer {
                DiskState::Open(Box::new(VolumeWriter::without_log(crate::config::initial_layer_geometry())))
            } else {
                DiskState::Loading(Box::new(VolumeReader::new(volume.bytes)))
            },
            is_mounted: volume.is_layer,
            ..Disk::default()
        };
        Self {
            list: config.volumes.iter().map(disk).collect(),
            cache: PageCache::new(config.max_memory),
            paging: Paging::new(config.max_memory),
            finished_reads: Vec::new(),
            in_flight: 0,
            needs_poll: !config.persistent_volumes().is_empty(),
            is_writeback_armed: false,
            is_writeback_due: false,
            is_closing: false,
            has_layer: config.layer_index().is_some(),
        }
    }

    fn persistent_count(&self) -> usize {
        self.list.len() - usize::from(self.has_layer)
    }

    fn has_room(&self) -> bool {
        self.in_flight < MAX_REQUESTS
    }

    /// Returns the number of dirty pages on one volume at which its writers wait.
    pub(super) fn max_dirty_pages(&self) -> u64 {
        self.cache.max_dirty_pages().div_ceil(self.persistent_count().max(1) as u64)
    }

    pub(crate) fn state_hash(&self) -> u64 {
        self.list.iter().fold(0, |hash: u64, disk| {
            let writer = if let DiskState::Open(writer) = &disk.state { writer.state_hash() } else { 0 };
            hash.rotate_left(9) ^ disk.next_request ^ writer
        })
    }
}

impl Disk {
    /// Returns a commit's result, or `None` if it has not finished.
    pub(crate) fn commit_result(&self, commit: u64) -> Option<Result<(), Errno>> {
        if self.finished_commit < commit {
            return None;
        }
        match self.error {
            Some(error) if self.durable_commit < commit => Some(Err(error)),
            _ => Some(Ok(())),
        }
    }

    /// Returns whether the volume is mounted, and no resize is in progress.
    pub(super) fn can_resize(&self) -> bool {
        let is_extending = || self.requests.values().any(|purpose| matches!(purpose, Purpose::Resize(_)));
        self.is_mounted && self.extension.is_none() && !self.has_compaction() && !is_extending()
    }

    /// Returns whether a compaction is running or requested.
    fn has_compaction(&self) -> bool {
        self.compaction.is_some() || self.new_capacity.is_some()
    }

    pub(super) fn error(&self) -> Option<Errno> {
        self.error
    }
}

impl FileSystem {
    /// See [`crate::Libos::complete_disk_request`].
    pub(crate) fn complete_disk_request(
        &mut self,
        context: &mut Context,
        slot: SlotId,
        request: RequestId,
        status: DiskStatus,
        data: &[u8],
        backend: &mut dyn Backend,
    ) {
        context.now = context.now.max(backend.now());
        self.block_statistics.complete(slot, request, context.now);
        let Some(index) = self.disks.list.iter().position(|disk| disk.slot == slot) else { return };
        let disk = &mut self.disks.list[index];
        let succeeded = status == DiskStatus::Ok;
        let Some(purpose) = disk.requests.remove(&request) else { return };
        self.disks.needs_poll = true;
        self.disks.in_flight -= 1;
        match (purpose, &mut disk.state) {
            (Purpose::Load(len), DiskState::Loading(reader)) => {
                let result = match succeeded && data.len() == len as usize {
                    true => reader.feed(data).map_err(|corruption| corruption.to_string()),
                    false => Err("disk I/O error".into()),
                };
                if let Err(reason) = result {
                    self.fail_volume(context, index, &format!("cannot be read: {reason}"));
                }
            }
            (Purpose::Miss(read), _) => {
                self.disks.cache.fill(read, succeeded.then_some(data), backend);
                self.disks.finished_reads.push((read, status));
            }
            (Purpose::Resize(Resize { capacity, image_bytes }), _) if succeeded => {
                context.config.volumes[index].bytes = context.config.volumes[index].bytes.max(image_bytes);
                self.resize_volume(context, slot, capacity, image_bytes);
            }
            (Purpose::Resize(_), _) => {
                self.set_volume_headroom(context, slot, 0);
                self.report_volume_error(context, index, "keeps its size: disk I/O error");
            }
            (Purpose::Writer, DiskState::Open(writer)) => writer.handle_completion(request, succeeded),
            _ => {}
        }
    }

    /// See [`crate::Libos::resize_volume`].
    pub(crate) fn resize_volume(&mut self, context: &Context, slot: SlotId, capacity: u64, image_bytes: u64) {
        let mut disks = self.disks.list.iter_mut().zip(&context.config.volumes);
        if let Some((disk, config)) = disks.find(|(disk, _)| disk.slot == slot) {
            if image_bytes >= config.bytes + PAGE {
                disk.extension = Some(Resize { capacity, image_bytes });
            } else {
                disk.new_capacity = Some(capacity);
                disk.requested_commit = disk.started_commit + 1;
            }
            self.disks.needs_poll = true;
        }
    }

    /// Shuts the machine down, since it cannot run without the volume.
    fn fail_volume(&mut self, context: &mut Context, index: usize, message: &str) {
        self.disks.list[index].state = DiskState::Closed;
        self.disks.list[index].reports = 0;
        self.report_volume_error(context, index, message);
        context.emit(Event::VolumeFailed);
    }

    pub(super) fn report_volume_error(&mut self, context: &mut Context, index: usize, message: &str) {
        if self.disks.list[index].reports < MAX_REPORTS {
            self.disks.list[index].reports += 1;
            let mount_path = String::from_utf8_lossy(&context.config.volumes[index].mount_path).into_owned();
            let name = if self.vfs.is_layer(index) {
                "the writable layer".into()
            } else {
                format!("the volume at {mount_path}")
            };
            context.write_notice(None, &format!("{name} {message}"));
        }
    }

    fn needs_writeback_timer(&self) -> bool {
        let mut volumes = self.vfs.volumes.iter().zip(&self.disks.list);
        !self.disks.is_writeback_armed
            && volumes
                .any(|(volume, disk)| volume.may_be_dirty() || !volume.resident.is_empty() || disk.error.is_some())
    }

    fn has_many_changes(&self, index: usize) -> bool {
        self.vfs.volumes[index].change_count() >= MAX_CHANGES && self.disks.list[index].error.is_none()
    }

    /// Schedules background write-back if any volume may be dirty, and requests it at once for one with many changes.
    pub(crate) fn arm_writeback_timer(&mut self, context: &mut Context) {
        for index in 0..self.disks.list.len() {
            if self.has_many_changes(index) {
                self.request_commit(index);
            }
        }
        if self.needs_writeback_timer() {
            self.disks.is_writeback_armed = true;
            context.alarms.set(VirtTime(context.now.0 + WRITEBACK_DELAY_NS), Alarm::Writeback);
        }
    }

    /// Returns whether the next syscall has no disk work to do.
    pub(crate) fn disks_are_idle(&self) -> bool {
        !self.disks_need_poll() && !self.needs_writeback_timer()
    }

    pub(crate) fn fire_writeback_timer(&mut self) {
        self.disks.is_writeback_armed = false;
        self.disks.is_writeback_due = true;
        self.disks.needs_poll = true;
    }

    /// Returns the commit that makes all current changes durable, or `None` if they already are.
    pub(crate) fn request_commit(&mut self, index: usize) -> Option<u64> {
        let disk = &mut self.disks.list[index];
        if self.vfs.volumes[index].may_be_dirty() || disk.error.is_some() {
            self.disks.needs_poll |= disk.requested_commit <= disk.started_commit;
            disk.requested_commit = disk.started_commit + 1;
            return Some(disk.requested_commit);
        }
        (disk.finished_commit < disk.started_commit).then_some(disk.started_commit)
    }

    /// Starts a commit when a volume has many dirty pages, and makes the caller wait when it has too many. If they cannot
    /// be written, fails as `fsync` would.
    pub(crate) fn throttle_writes(&mut self, index: usize) -> Result<(), Errno> {
        let dirty = self.vfs.volumes[index].dirty_pages;
        let max = self.disks.max_dirty_pages();
        if dirty > max / 2 {
            self.request_commit(index);
        }
        if dirty > max { Err(self.disks.list[index].error.unwrap_or(Errno::WAIT_FOR_DISK)) } else { Ok(()) }
    }

    /// Makes the caller wait while a file's volume has too many changes for one commit.
    pub(crate) fn throttle_changes(&mut self, ino: Ino) -> Result<(), Errno> {
        let Some(index) = volume_of(ino) else { return Ok(()) };
        if self.vfs.volumes[index].change_count() < 2 * MAX_CHANGES || self.disks.list[index].error.is_some() {
            return Ok(());
        }
        self.request_commit(index);
        Err(Errno::WAIT_FOR_DISK)
    }

    /// Advances each disk's state machine. Must run during a syscall, fault or tick, not while an input is applied.
    pub(crate) fn poll_disks(&mut self, context: &mut Context, backend: &mut dyn Backend) {
        for (read, status) in core::mem::take(&mut self.disks.finished_reads) {
            self.disks.cache.awaited_read.take_if(|id| *id == read.id);
            context.wake_all(WaitKey::DiskRead(read.id));
            context.wake_all(WaitKey::PageCache);
            if let Some(index) = self.vfs.disk_of_stored(read.ino)
                && status != DiskStatus::Ok
                && read.extent.pages == 1
            {
                let name = self.vfs.newest_name(read.ino).unwrap_or_default().1;
                let name = String::from_utf8_lossy(&name);
                let offset = read.extent.page * PAGE;
                self.report_volume_error(
                    context,
                    index,
                    &format!("has a damaged or unreadable block: byte {offset} of {name:?}"),
                );
            }
        }
        if core::mem::take(&mut self.disks.is_writeback_due) {
            self.release_unmapped_files(true, backend);
            for index in 0..self.disks.list.len() {
                _ = self.request_commit(index);
            }
        }
        self.enforce_paging_limit(backend);
        for index in 0..self.disks.list.len() {
            let state = core::mem::take(&mut self.disks.list[index].state);
            match self.advance_disk(context, index, state, backend) {
                Ok(state) => self.disks.list[index].state = state,
                Err(message) => self.fail_volume(context, index, &message),
            }
        }
        self.issue_requests(context);
        self.disks.needs_poll = false;
    }

    pub(crate) fn issue_requests(&mut self, context: &mut Context) {
        // Reads come first, so that each precedes the commit after which its blocks can be reused.
        while self.disks.has_room()
            && let Some(read) = self.disks.cache.reads.pop_front()
        {
            if let Some(index) = self.vfs.disk_of_stored(read.ino) {
                self.issue(context, index, read.extent.read(), Purpose::Miss(read));
            }
        }
        for index in 0..self.disks.list.len() {
            while self.disks.has_room() {
                let disk = &mut self.disks.list[index];
                let next = match &mut disk.state {
                    _ if disk.extension.is_some() => disk.extension.take().map(|resize| {
                        (
                            DiskOp::Zero { offset: resize.image_bytes - PAGE, len: PAGE, unmap: true },
                            Purpose::Resize(resize),
                        )
                    }),
                    DiskState::Loading(reader) if disk.requests.is_empty() => {
                        reader.next_read().map(|(offset, len)| (DiskOp::Read { offset, len }, Purpose::Load(len)))
                    }
                    DiskState::Open(writer) => writer.poll_request(disk.next_request).map(|op| (op, Purpose::Writer)),
                    _ => None,
                };
                let Some((op, purpose)) = next else { break };
                self.issue(context, index, op, purpose);
            }
        }
    }

    fn issue(&mut self, context: &mut Context, index: usize, op: DiskOp, purpose: Purpose) {
        let disk = &mut self.disks.list[index];
        let request = DiskRequest { slot: disk.slot, request: disk.next_request, op };
        self.block_statistics.start(&request, context.now);
        context.outputs.push_back(Output::Disk(request));
        disk.requests.insert(disk.next_request, purpose);
        disk.next_request += 1;
        self.disks.in_flight += 1;
    }

    fn advance_disk(
        &mut self,
        context: &mut Context,
        index: usize,
        state: DiskState,
        backend: &mut dyn Backend,
    ) -> Result<DiskState, String> {
        let mut writer = match state {
            DiskState::Loading(reader) if reader.next_read().is_none() => {
                let (tree, Some(position)) = reader.into_parts() else { return Err("cannot be read".into()) };
                let id = context.config.seed.iter().fold(1, |id: u64, &byte| id.wrapping_mul(257) ^ u64::from(byte));
                let mut writer = Box::new(VolumeWriter::new(position, id.max(1)));
                self.mount_volume(context, index, tree, &mut writer, backend)
                    .map_err(|reason| format!("cannot be mounted: {reason}"))?;
                self.request_commit(index);
                writer
            }
            DiskState::Open(writer) => writer,
            state => return Ok(state),
        };
        loop {
            let disk = &mut self.disks.list[index];
            let is_requested = disk.requested_commit > disk.started_commit;
            match writer.state() {
                WriterState::Failed if !disk.is_mounted => return Err("cannot be mounted: disk I/O error".into()),
                WriterState::Failed if !disk.awaits_retry => {
                    disk.started_commit = disk.requested_commit;
                    disk.awaits_retry = true;
                    self.finish_commit(context, index, Some(Errno::EIO));
                }
                WriterState::Failed if is_requested => {
                    disk.awaits_retry = false;
                    writer.retry();
                }
                WriterState::Failed | WriterState::Busy => break,
                WriterState::Idle if disk.finished_commit < disk.started_commit => {
                    self.end_commit(index, backend);
                    self.finish_commit(context, index, None);
                }
                WriterState::Idle if is_requested => self.commit(context, index, &mut writer, backend)?,
                WriterState::Idle if disk.has_compaction() && disk.error.is_none() => {
                    disk.requested_commit = disk.started_commit + 1;
                }
                WriterState::Idle if self.vfs.volumes[index].is_erased => {
                    self.seed_erased_volume(context, index, &mut writer, backend)
                        .map_err(|reason| format!("cannot be mounted: {reason}"))?;
                    self.request_commit(index);
                }
                WriterState::Idle => {
                    disk.is_mounted = true;
                    if self.disks.is_closing && !self.vfs.is_layer(index) {
                        writer.close();
                    }
                    break;
                }
            }
        }
        Ok(DiskState::Open(writer))
    }

    fn finish_commit(&mut self, context: &mut Context, index: usize, error: Option<Errno>) {
        let disk = &mut self.disks.list[index];
        disk.finished_commit = disk.started_commit;
        disk.error = error;
        if error.is_none() {
            disk.durable_commit = disk.finished_commit;
        }
        context.wake_all(WaitKey::Disk(index));
        context.wake_all(WaitKey::PageCache);
    }

    fn commit(
        &mut self,
        context: &mut Context,
        index: usize,
        writer: &mut VolumeWriter,
        backend: &mut dyn Backend,
    ) -> Result<(), String> {
        // The previous commit may have succeeded only when it was retried.
        self.end_commit(index, backend);
        self.scan_mapped_files(index, backend);
        self.vfs.volumes[index].paged_in_bytes = 0;
        self.disks.list[index].started_commit += 1;
        // Stores into the holes of a mapped file cannot be refused, and may have exceeded the capacity.
        if self.vfs.volumes[index].dirty_pages > writer.free_blocks() {
            self.finish_commit(context, index, Some(Errno::ENOSPC));
            return Ok(());
        }
        let transaction = self.begin_commit(index, writer, backend).ok_or("cannot be written: out of memory")?;
        context.wake_all(WaitKey::PageCache);
        Ok(self.write_metadata(context, index, writer, transaction)?)
    }

    /// Flushes all volumes for shutdown. Returns whether that has finished.
    pub(crate) fn close_disks(&mut self, context: &mut Context, backend: &mut dyn Backend) -> bool {
        if !core::mem::replace(&mut self.disks.is_closing, true) {
            for index in 0..self.disks.persistent_count() {
                _ = self.request_commit(index);
            }
        }
        self.poll_disks(context, backend);
        self.disks.in_flight == 0
    }

    /// Reports the volumes whose last commit failed.
    pub(crate) fn report_lost_changes(&mut self, context: &mut Context) {
        for index in 0..self.disks.persistent_count() {
            let disk = &self.disks.list[index];
            if let Some(Err(errno)) = disk.commit_result(disk.finished_commit) {
                let cause = if errno == Errno::ENOSPC { "it is full" } else { "disk I/O error" };
                self.fail_volume(context, index, &format!("lost its latest changes: {cause}"));
            }
        }
    }

    pub(crate) fn disks_need_poll(&self) -> bool {
        self.disks.needs_poll || (!self.disks.cache.reads.is_empty() && self.disks.has_room())
    }

    /// Returns what a task waits for after [`Errno::WAIT_FOR_DISK`]. If an earlier miss has been ignored, that may be an
    /// unrelated read, after which the task tries again.
    pub(crate) fn take_disk_wait_key(&mut self) -> WaitKey {
        self.disks.cache.awaited_read.take().map_or(WaitKey::PageCache, WaitKey::DiskRead)
    }

    /// Returns whether any volume is still loading.
    pub(crate) fn is_loading_volumes(&self) -> bool {
        self.disks.list.iter().any(|disk| !disk.is_mounted)
    }

    /// Returns how many bytes may be written after one call of [`Self::throttle_writes`].
    pub(crate) fn max_write_bytes(&self) -> u64 {
        (self.disks.cache.max_dirty_pages() * PAGE).min(1 << 20)
    }

    /// See [`crate::Libos::cache_bytes`].
    pub(crate) fn cache_bytes(&self) -> u64 {
        self.disks.cache.bytes() + self.paged_bytes() + self.disks.paging.pinned_bytes
    }

    /// Returns the result of a commit that [`Self::request_commit`] has returned, once it has finished.
    pub(crate) fn commit_result(&self, volume: usize, commit: u64) -> Option<Result<(), Errno>> {
        self.disks.list[volume].commit_result(commit)
    }

    #[inline]
    pub(crate) fn has_disks(&self) -> bool {
        !self.disks.list.is_empty()
    }

    /// Returns the number of volumes without the writable layer.
    pub(crate) fn volume_count(&self) -> usize {
        self.disks.persistent_count()
    }

    pub(crate) fn block_statistics(&self) -> &BlockStatistics {
        &self.block_statistics
    }

    /// Returns the task that has had to wait in the middle of a write to a file on a volume.
    pub(crate) fn unfinished_writer(&self, ino: Ino) -> Option<TaskId> {
        self.vfs.volumes[self.vfs.disk_of_stored(ino)?].writers.get(&ino).copied()
    }

    /// Notes that `task` must wait in the middle of a write to a file on a volume.
    pub(crate) fn suspend_write(&mut self, ino: Ino, task: TaskId) {
        let volume = self.vfs.disk_of(ino).expect("only a write to a volume waits");
        self.vfs.volumes[volume].writers.insert(ino, task);
    }

    /// Notes that a write to a file on a volume has ended, and wakes the writers that have waited for that.
    pub(crate) fn finish_write(&mut self, context: &mut Context, ino: Ino) {
        let Some(volume) = self.vfs.disk_of(ino) else { return };
        if self.vfs.volumes[volume].writers.remove(&ino).is_some() {
            context.wake_all(WaitKey::PageCache);
        }
    }

    /// Makes sure that a file's volume is committed within the write-back delay.
    pub(crate) fn schedule_writeback(&mut self, context: &mut Context, ino: Ino) {
        if let Some(index) = self.vfs.disk_of(ino) {
            self.vfs.volumes[index].change(ino);
        }
        self.arm_writeback_timer(context);
    }
}

//! Tracks a disk's writes for resync and checksum jobs. The disk thread calls the tracker before and after each write.
//!
//! A resync copies the disk as of a snapshot point, a marker in the disk's queue at which all earlier requests are
//! complete. Before that point, a block is marked as pending *after* it is written, so that a concurrent read by the
//! resync is repeated. After that point, the old content of a pending block is saved *before* the block is overwritten.
//! The resync reads one extent at a time under the lock, which bounds the delay of a write.
//!
//! Invariants: a resync never makes a guest write fail. If the resync is too slow or the image is unreadable, the
//! resync is aborted and the write proceeds. Saved content is limited to [`MAX_SAVED_BYTES`].

use super::ResyncError;
use super::blocks::BlockSet;
use super::checksum::{ChecksumCallback, ChecksumJob};
use super::limits::WriteThrottle;
use super::priority_mutex::PriorityMutex;
use crate::commit::DiskFormat;
use crate::image::DiskImage;
use crate::scrub::DamageMap;
use crate::volume::Volume;
use pollux_api::{DiskVersion, Lineage};
use pollux_codec::resync::{BLOCK_BYTES, EXTENT_BLOCKS, FlushCount, ResyncMessage, SyncPoint};
use pollux_types::{DiskOp, DiskRange, SlotId};
use pollux_volume::WrittenLog;
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

/// Maximum amount of saved old content that waits to be sent.
pub(crate) const MAX_SAVED_BYTES: u64 = 256 << 20;

/// A handle through which a resync reads a served disk and follows its writes. It does not keep the image
/// open.
#[derive(Clone, Debug)]
pub struct WriteTracker(Arc<TrackerState>);

#[derive(Debug)]
struct TrackerState {
    slot: SlotId,
    path: PathBuf,
    bytes: AtomicU64,
    image: Weak<DiskImage>,
    /// Set during a resync, so that writes can skip the lock otherwise.
    is_resyncing: AtomicBool,
    resync: PriorityMutex<Option<ResyncState>>,
    /// Set during a checksum job, for the same reason.
    is_checksumming: AtomicBool,
    checksum_job: PriorityMutex<Option<ChecksumJob>>,
    format: DiskFormat,
    is_temporary: bool,
    lineage: Mutex<Lineage>,
    damage: DamageMap,
    written_log: Mutex<WrittenLog>,
    /// Whether the next pass of the scrubber must read all data, and not only the log.
    needs_complete_scrub: AtomicBool,
    /// Wakes the thread that scrubs this volume.
    scrub_requests: OnceLock<SyncSender<()>>,
}

/// The state of a resync in progress.
#[derive(Debug)]
struct ResyncState {
    /// The size that the copy must get. It follows a volume's growth until the snapshot point.
    image_bytes: u64,
    /// The size that the target has been told.
    announced_bytes: u64,
    /// Blocks that need to be sent.
    pending: BlockSet,
    /// Where the search for the next pending block starts.
    cursor: u64,
    /// Number of completed passes over the disk.
    rounds: u32,
    /// The total size of the blocks that have been sent, including zeros.
    copied_bytes: u64,
    /// What writes have added to the pending blocks since the throttle has last been asked.
    added_bytes: u64,
    throttle: WriteThrottle,
    /// The snapshot marker has been processed.
    has_snapshot: bool,
    /// The ID under which both hosts' dirty maps record the snapshot point.
    sync_point: SyncPoint,
    /// The flushes before the snapshot point.
    flushes: FlushCount,
    /// Saved old content that needs to be sent, with the number of its first block.
    saved: VecDeque<(u64, Vec<u8>)>,
    saved_bytes: u64,
    /// The error that aborted the resync.
    error: Option<ResyncError>,
}

/// Returns the blocks that overlap a byte range.
fn overlapping_blocks(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES)
}

/// The progress of the resync of one disk.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskProgress {
    pub(crate) copied_bytes: u64,
    pub(crate) remaining_bytes: u64,
    /// Number of passes over the disk.
    pub(crate) rounds: u32,
    /// Whether the snapshot point has been reached.
    pub(crate) has_snapshot: bool,
}

impl WriteTracker {
    /// Opens or creates the dirty map, so that a host that becomes a backup again receives only the changes.
    pub fn enable_dirty_map(&self) {
        if let Ok(image) = self.image() {
            image.enable_dirty_map();
        }
    }

    /// Starts to count the flushes of a VM's disk, which are its commit number. See [`crate::commit`].
    ///
    /// Fails if the counter's file cannot be opened or initialized.
    pub fn enable_flush_counter(&self) -> io::Result<()> {
        self.image().map_or(Ok(()), |image| image.enable_flush_counter())
    }

    /// Sets the lineage that a resync passes on to its target.
    pub fn set_lineage(&self, lineage: Lineage) {
        *self.0.lineage.lock().unwrap_or_else(PoisonError::into_inner) = lineage;
    }

    /// Returns what the disk holds now, without its generation. Reads the log of a volume.
    pub(crate) fn version(&self) -> Result<DiskVersion, ResyncError> {
        let image = self.image()?;
        let commit = match self.format() {
            DiskFormat::Volume => Volume::open_live(&image, false).ok().and_then(|volume| volume.commit_number()),
            DiskFormat::Raw => Some(image.flushes().count),
        };
        let lineage = self.0.lineage.lock().unwrap_or_else(PoisonError::into_inner).clone();
        Ok(DiskVersion { lineage, commit, ..DiskVersion::default() })
    }

    #[must_use]
    pub fn format(&self) -> DiskFormat {
        self.0.format
    }

    /// See [`DiskImage::temporary`].
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        self.0.is_temporary
    }

    pub(crate) fn damage(&self) -> &DamageMap {
        &self.0.damage
    }

    /// Returns what the log of a volume must contain.
    pub(crate) fn written_log(&self) -> MutexGuard<'_, WrittenLog> {
        self.0.written_log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether [`Self::request_scrub`] was called since the last call.
    pub(crate) fn take_scrub_request(&self) -> bool {
        self.0.needs_complete_scrub.swap(false, Ordering::SeqCst)
    }

    /// Returns the receiver of [`Self::request_log_check`]. A volume has one scrubber.
    pub(crate) fn scrub_requests(&self) -> Receiver<()> {
        let (sender, requests) = sync_channel(1);
        let is_first = self.0.scrub_requests.set(sender).is_ok();
        assert!(is_first, "disk {} has a scrubber already", self.slot());
        requests
    }

    /// Makes the scrubber of a volume start a pass now.
    pub fn request_scrub(&self) {
        self.0.needs_complete_scrub.store(true, Ordering::SeqCst);
        self.request_log_check();
    }

    /// Makes the scrubber of a volume read the log now, and have it written again if it is damaged or ends early.
    pub fn request_log_check(&self) {
        if let Some(requests) = self.0.scrub_requests.get() {
            // If the queue is full, a pass is about to start anyway.
            _ = requests.try_send(());
        }
    }

    /// Replaces the damaged block at byte `offset`, if `data` matches its checksum. Returns whether it has.
    pub(crate) fn repair(&self, offset: u64, data: Vec<u8>) -> bool {
        // The lock keeps the disk thread from reusing the block during the write.
        let mut blocks = self.damage().lock();
        let Some(block) = blocks.get(&offset) else { return false };
        let (Some(file), Ok(image)) = (block.file.clone(), self.image()) else { return false };
        if data.len() as u64 != BLOCK_BYTES || pollux_volume::checksum(&data) as u32 != block.checksum {
            return false;
        }
        let bytes = offset..offset + BLOCK_BYTES;
        self.before_write(&bytes);
        let written = image.perform(&DiskOp::Write { offset, data });
        self.after_write(&bytes);
        let path = self.path().display();
        if let Err(error) = written {
            tracing::error!(%path, offset, %error, "cannot repair a damaged block");
            return false;
        }
        blocks.remove(&offset);
        drop(blocks);
        tracing::warn!(%path, offset, file = %file.display(), "repaired a damaged block from another replica");
        self.damage().repaired_blocks.fetch_add(1, Ordering::Relaxed);
        true
    }

    /// Returns whether the running resync has yet to send any of `bytes`.
    pub(crate) fn is_pending(&self, bytes: &Range<u64>) -> bool {
        let resync = self.0.resync.lock_low();
        resync.as_ref().is_some_and(|state| state.pending.first_run(overlapping_blocks(bytes), 1).is_some())
    }

    /// Returns the flushes before the snapshot point of the running resync.
    pub(crate) fn flushes_at_snapshot(&self) -> FlushCount {
        self.0.resync.lock_low().as_ref().map(|state| state.flushes).unwrap_or_default()
    }

    pub(crate) fn new(slot: SlotId, image: &Arc<DiskImage>) -> Self {
        Self(Arc::new(TrackerState {
            slot,
            path: image.path().into(),
            bytes: image.bytes().into(),
            image: Arc::downgrade(image),
            is_resyncing: AtomicBool::new(false),
            resync: PriorityMutex::default(),
            is_checksumming: AtomicBool::new(false),
            checksum_job: PriorityMutex::default(),
            format: image.format(),
            is_temporary: image.is_temporary(),
            lineage: Mutex::default(),
            damage: DamageMap::default(),
            written_log: Mutex::default(),
            needs_complete_scrub: AtomicBool::new(false),
            scrub_requests: OnceLock::new(),
        }))
    }

    #[must_use]
    pub fn slot(&self) -> SlotId {
        self.0.slot
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Returns the disk's size in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.bytes.load(Ordering::SeqCst)
    }

    pub(crate) fn image(&self) -> Result<Arc<DiskImage>, ResyncError> {
        self.0.image.upgrade().ok_or(ResyncError::DiskClosed)
    }

    fn read_error(&self, offset: u64) -> impl FnOnce(io::Error) -> ResyncError + '_ {
        move |source| ResyncError::Read { path: self.0.path.clone(), offset, source: Arc::new(source) }
    }

    /// Starts tracking writes, with no block pending. `sync_point` will identify the snapshot point. Returns the size
    /// in bytes that the caller must tell the target.
    pub(crate) fn start_resync(&self, sync_point: SyncPoint) -> u64 {
        let mut resync = self.0.resync.lock_low();
        // The flag is set first, so that `after_write` reports any growth beyond this size.
        self.0.is_resyncing.store(true, Ordering::SeqCst);
        let image_bytes = self.bytes();
        *resync = Some(ResyncState {
            image_bytes,
            announced_bytes: image_bytes,
            pending: BlockSet::new(image_bytes.div_ceil(BLOCK_BYTES)),
            cursor: 0,
            rounds: 0,
            copied_bytes: 0,
            added_bytes: 0,
            throttle: WriteThrottle::default(),
            has_snapshot: false,
            sync_point,
            flushes: FlushCount::default(),
            saved: VecDeque::new(),
            saved_bytes: 0,
            error: None,
        });
        image_bytes
    }

    /// Stops tracking writes and discards the resync state.
    pub(crate) fn end_resync(&self) {
        self.0.is_resyncing.store(false, Ordering::SeqCst);
        *self.0.resync.lock_low() = None;
    }

    /// Marks a byte range as needing to be sent.
    pub(crate) fn mark_pending(&self, bytes: &Range<u64>) {
        if let Some(state) = &mut *self.0.resync.lock_low() {
            state.pending.insert(overlapping_blocks(bytes));
        }
    }

    /// Limits how many bytes per second the guest's writes add to those that need to be sent.
    pub(crate) fn set_write_rate(&self, rate: Option<u64>) {
        if let Some(state) = &mut *self.0.resync.lock_low() {
            state.throttle.rate = rate;
        }
    }

    /// Returns how long the disk thread must wait before it completes its request, so that the resync can catch up.
    pub(crate) fn take_write_delay(&self) -> Duration {
        if !self.0.is_resyncing.load(Ordering::SeqCst) {
            return Duration::ZERO;
        }
        let mut resync = self.0.resync.lock_high();
        let Some(state) = resync.as_mut() else { return Duration::ZERO };
        state.throttle.delay(Instant::now(), std::mem::take(&mut state.added_bytes))
    }

    /// Returns the progress of the running resync, or the default if there is none.
    pub(crate) fn progress(&self) -> DiskProgress {
        let resync = self.0.resync.lock_low();
        let Some(state) = resync.as_ref() else { return DiskProgress::default() };
        let remaining_bytes = state.pending.count() * BLOCK_BYTES + state.saved_bytes;
        DiskProgress {
            copied_bytes: state.copied_bytes,
            remaining_bytes: remaining_bytes.min(self.bytes()),
            rounds: state.rounds,
            has_snapshot: state.has_snapshot,
        }
    }

    /// Called by the disk thread when it reaches the snapshot marker.
    pub(crate) fn begin_snapshot(&self) {
        if let Some(state) = &mut *self.0.resync.lock_high() {
            state.has_snapshot = true;
            if let Ok(image) = self.image() {
                state.flushes = image.flushes();
                image.with_dirty_map(|dirty_map| dirty_map.add_sync_point(state.sync_point));
            }
        }
    }

    /// Makes this instant the snapshot point, without a marker in the disk's queue. The copy may get any part of a write
    /// that is in progress, as the disk would in a power failure. It therefore equals no disk, and is no sync point.
    pub(crate) fn begin_snapshot_now(&self) {
        if let Some(state) = &mut *self.0.resync.lock_high() {
            state.has_snapshot = true;
        }
    }

    /// Called by the disk thread to start a checksum job on a background thread. A running job is dropped
    /// without calling its callback.
    pub(crate) fn start_checksum(&self, range: DiskRange, callback: ChecksumCallback) {
        let Ok(image) = self.image() else { return };
        *self.0.checksum_job.lock_high() = Some(ChecksumJob::new(range, &image, callback));
        self.0.is_checksumming.store(true, Ordering::SeqCst);
        drop(image);
        let tracker = self.clone();
        let spawned = std::thread::Builder::new().name("checksum".into()).spawn(move || {
            while let Ok(image) = tracker.image() {
                let mut guard = tracker.0.checksum_job.lock_low();
                if !guard.as_mut().is_some_and(|job| job.step(&image)) {
                    *guard = None;
                    tracker.0.is_checksumming.store(false, Ordering::SeqCst);
                    return;
                }
            }
        });
        if let Err(error) = spawned {
            tracing::warn!(%error, "cannot spawn the checksum thread");
        }
    }

    /// Called by the disk thread before a write.
    pub(crate) fn before_write(&self, bytes: &Range<u64>) {
        if self.0.is_checksumming.load(Ordering::SeqCst)
            && let (Some(job), Ok(image)) = (&mut *self.0.checksum_job.lock_high(), self.image())
        {
            job.before_write(&image, bytes);
        }
        if !self.0.is_resyncing.load(Ordering::SeqCst) {
            return;
        }
        let mut guard = self.0.resync.lock_high();
        let Some(state) = guard.as_mut().filter(|state| state.has_snapshot && state.error.is_none()) else {
            return;
        };
        if let Err(error) = self.save_old_content(state, overlapping_blocks(bytes)) {
            // The resync is aborted, so free the saved content.
            state.saved = VecDeque::new();
            state.saved_bytes = 0;
            state.error = Some(error);
        }
    }

    fn save_old_content(&self, state: &mut ResyncState, blocks: Range<u64>) -> Result<(), ResyncError> {
        let mut position = blocks.start;
        while let Some(run) = state.pending.first_run(position..blocks.end, EXTENT_BLOCKS as u64) {
            let old = self.read(&run)?;
            state.saved_bytes += old.len() as u64;
            if state.saved_bytes > MAX_SAVED_BYTES {
                return Err(ResyncError::TooSlow { path: self.0.path.clone() });
            }
            state.saved.push_back((run.start, old));
            state.pending.remove(run.clone());
            position = run.end;
        }
        Ok(())
    }

    /// Called by the disk thread after a write, even a failed one.
    pub(crate) fn after_write(&self, bytes: &Range<u64>) {
        if bytes.end > self.bytes()
            && let Ok(image) = self.image()
        {
            self.0.bytes.store(image.bytes(), Ordering::SeqCst);
        }
        if self.0.is_resyncing.load(Ordering::SeqCst)
            && let Some(state) = self.0.resync.lock_high().as_mut().filter(|state| !state.has_snapshot)
        {
            state.image_bytes = self.bytes();
            state.pending.grow(state.image_bytes.div_ceil(BLOCK_BYTES));
            let count = state.pending.count();
            state.pending.insert(overlapping_blocks(bytes));
            state.added_bytes += (state.pending.count() - count) * BLOCK_BYTES;
        }
    }

    fn read(&self, run: &Range<u64>) -> Result<Vec<u8>, ResyncError> {
        let offset = run.start * BLOCK_BYTES;
        let len = (run.end * BLOCK_BYTES).min(self.bytes()) - offset;
        self.image()?.read(offset, len as usize).map_err(self.read_error(offset))
    }

    /// Appends the frames for the next pending run, if there is one.
    pub(crate) fn next_frames(&self, frames: &mut VecDeque<Vec<u8>>) -> Result<(), ResyncError> {
        let mut guard = self.0.resync.lock_low();
        let state = guard.as_mut().ok_or(ResyncError::DiskClosed)?;
        if let Some(error) = &state.error {
            return Err(error.clone());
        }
        if state.announced_bytes < state.image_bytes {
            let offset = state.announced_bytes;
            let growth = ResyncMessage::Zero { slot: self.slot(), offset, len: state.image_bytes - offset };
            frames.push_back(growth.encode());
            state.announced_bytes = state.image_bytes;
        }
        let (first, content) = if let Some((first, old)) = state.saved.pop_front() {
            state.saved_bytes -= old.len() as u64;
            (first, old)
        } else {
            let max = EXTENT_BLOCKS as u64;
            let mut run = state.pending.next_run(state.cursor, max);
            if run.is_none() && state.cursor > 0 {
                state.rounds += 1;
                run = state.pending.next_run(0, max);
            }
            let Some(run) = run else {
                state.cursor = 0;
                return Ok(());
            };
            state.cursor = run.end;
            // Remove before reading: a concurrent write marks the blocks again when it completes.
            state.pending.remove(run.clone());
            (run.start, self.read(&run)?)
        };
        state.copied_bytes += content.len() as u64;
        drop(guard);
        self.encode_frames(frames, first * BLOCK_BYTES, &content);
        Ok(())
    }

    /// Encodes `content` as runs of data blocks and runs of zero blocks, so that holes stay holes.
    fn encode_frames(&self, frames: &mut VecDeque<Vec<u8>>, mut offset: u64, content: &[u8]) {
        let is_zero = |block: &&[u8]| block.iter().all(|byte| *byte == 0);
        let blocks: Vec<_> = content.chunks(BLOCK_BYTES as usize).collect();
        for run in blocks.chunk_by(|a, b| is_zero(a) == is_zero(b)) {
            let bytes = run.concat();
            let slot = self.0.slot;
            let len = bytes.len() as u64;
            let zero = run.first().is_some_and(is_zero);
            let frame = if zero {
                ResyncMessage::Zero { slot, offset, len }
            } else {
                ResyncMessage::Data { slot, offset, bytes }
            };
            frames.push_back(frame.encode());
            offset += len;
        }
    }
}

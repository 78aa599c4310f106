//! The threads that scrub a replica's volumes in the background, and that exchange blocks with the other replicas.

use super::{Caching, METADATA, Scan};
use crate::resync::WriteTracker;
use crate::volume::VolumeError;
use pollux_codec::resync::ResyncMessage;
use pollux_types::{Hint, SlotId};
use std::io;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{Builder, sleep};
use std::time::{Duration, Instant};

/// The pause between two passes over a volume is its size divided by this rate, within the next two bounds.
const AVERAGE_BYTES_PER_S: u64 = 256 << 10;
const MIN_INTERVAL: Duration = Duration::from_secs(30);
const MAX_INTERVAL: Duration = Duration::from_secs(7 * 86_400);
/// The longest wait for a process's first pass, so that a workload which often moves is scrubbed too.
const MAX_FIRST_INTERVAL: Duration = Duration::from_secs(3600);
/// The most that a pass reads in a second.
pub const MAX_BYTES_PER_S: u64 = 32 << 20;
/// How often damage that could not be repaired is checked, and requested again.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How many blocks are requested at a time, and how long their responses may take.
const FETCH_BLOCKS: usize = 64;
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);
const FETCH_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Further frames of the other replicas are dropped, and their senders repeat them.
const MAX_QUEUED_FRAMES: usize = 4 * FETCH_BLOCKS;
/// How many damaged files the status lists.
const MAX_REPORTED_FILES: usize = 10;

/// Returns the pause between two passes over a file that takes this many bytes on its disk.
#[must_use]
pub fn interval(allocated_bytes: u64) -> Duration {
    Duration::from_secs(allocated_bytes / AVERAGE_BYTES_PER_S).clamp(MIN_INTERVAL, MAX_INTERVAL)
}

/// What the replica must do for a [`Scrubber`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RepairAction {
    /// Send this frame to the other replicas.
    Send(Vec<u8>),
    /// Make the library OS write the volume's metadata again, or ask the primary for that.
    RewriteMetadata(SlotId),
}

/// A volume, and its files that the last attempt has not repaired.
#[derive(Clone, Debug)]
struct ScrubbedVolume {
    tracker: WriteTracker,
    mount_point: String,
    unrepaired: Arc<Mutex<Vec<String>>>,
}

/// Scrubs the volumes of one replica. Its threads exit after the disks were closed and it was dropped.
#[derive(Debug)]
pub struct Scrubber {
    volumes: Vec<ScrubbedVolume>,
    frames: SyncSender<Vec<u8>>,
    actions: Receiver<RepairAction>,
}

impl Scrubber {
    /// Starts the threads for `volumes`, each of which is given with its mount point.
    ///
    /// Fails if a thread cannot be started.
    pub fn spawn(volumes: Vec<(WriteTracker, String)>) -> io::Result<Self> {
        let (frames, inbox) = sync_channel::<Vec<u8>>(MAX_QUEUED_FRAMES);
        let (outbox, actions) = channel();
        let mut scrubbed = Vec::new();
        for (tracker, mount_point) in volumes {
            let volume = ScrubbedVolume { tracker, mount_point, unrepaired: Arc::default() };
            scrubbed.push(volume.clone());
            let requests = volume.tracker.scrub_requests();
            let outbox = outbox.clone();
            Builder::new().name("scrub".into()).spawn(move || volume.scrub_until_closed(&requests, &outbox))?;
        }
        let trackers: Vec<_> = scrubbed.iter().map(|volume| volume.tracker.clone()).collect();
        Builder::new().name("repair".into()).spawn(move || {
            for frame in inbox {
                if let Some(action) = respond(&trackers, &frame)
                    && outbox.send(action).is_err()
                {
                    return;
                }
            }
        })?;
        Ok(Self { volumes: scrubbed, frames, actions })
    }

    /// Queues a frame of another replica. Does not block.
    pub fn handle_frame(&self, frame: Vec<u8>) {
        if self.frames.try_send(frame).is_err() {
            tracing::debug!("dropped a repair frame");
        }
    }

    /// Returns the next action. Does not block.
    #[must_use]
    pub fn poll_action(&self) -> Option<RepairAction> {
        self.actions.try_recv().ok()
    }

    /// Returns some of the files, as the workload names them, that are damaged and that no replica has repaired.
    #[must_use]
    pub fn damaged_files(&self) -> Vec<String> {
        let mut files = Vec::new();
        for volume in &self.volumes {
            files.extend_from_slice(&volume.unrepaired.lock().unwrap_or_else(PoisonError::into_inner));
        }
        files.truncate(MAX_REPORTED_FILES);
        files
    }

    /// Returns how many blocks were repaired, also by a resync.
    #[must_use]
    pub fn repaired_blocks(&self) -> u64 {
        self.volumes.iter().map(|volume| volume.tracker.damage().repaired_blocks.load(Ordering::Relaxed)).sum()
    }
}

/// Handles a frame of another replica.
fn respond(trackers: &[WriteTracker], frame: &[u8]) -> Option<RepairAction> {
    let tracker = |slot| trackers.iter().find(|tracker| tracker.slot() == slot);
    match ResyncMessage::decode(frame).ok()? {
        ResyncMessage::Fetch { slot, offset } => {
            let bytes = tracker(slot)?.image().ok()?.read_block_or_zeros(offset);
            Some(RepairAction::Send(ResyncMessage::Data { slot, offset, bytes }.encode()))
        }
        ResyncMessage::Data { slot, offset, bytes } => {
            tracker(slot)?.repair(offset, bytes);
            None
        }
        ResyncMessage::Damaged { slot } => Some(RepairAction::RewriteMetadata(tracker(slot)?.slot())),
        _ => None,
    }
}

impl ScrubbedVolume {
    fn scrub_until_closed(&self, requests: &Receiver<()>, outbox: &Sender<RepairAction>) {
        let mut longest = MAX_FIRST_INTERVAL;
        let mut scrubbed_at = Instant::now();
        let mut has_damaged_log = false;
        // The first pass reports a log that cannot be read.
        if let Some(commit) = crate::commit::read(self.tracker.path(), self.tracker.format()) {
            self.tracker.written_log().set_initial_commit(commit);
        }
        while let Ok(bytes) = self.tracker.image().map(|image| image.allocated_bytes()) {
            let interval = interval(bytes).min(longest);
            let is_requested = requests.recv_timeout(RETRY_INTERVAL).is_ok();
            let is_due = self.tracker.take_scrub_request() || has_damaged_log || scrubbed_at.elapsed() >= interval;
            let has_damage = !self.tracker.damage().offsets().is_empty();
            let mut unrepaired = Vec::new();
            if is_requested || is_due || has_damage {
                match self.scan(is_due) {
                    Ok(()) => has_damaged_log = false,
                    Err(error @ VolumeError::Damaged { .. }) => {
                        tracing::error!("rewriting the volume's metadata: {}", error.to_line());
                        // The first rewrite usually repairs it.
                        if std::mem::replace(&mut has_damaged_log, true) {
                            unrepaired.push(format!("{METADATA} of {}", self.mount_point));
                        }
                        _ = outbox.send(RepairAction::RewriteMetadata(self.tracker.slot()));
                    }
                    Err(error) => tracing::warn!("cannot scrub the volume: {}", error.to_line()),
                }
                self.fetch_damaged_blocks(outbox);
            }
            if is_due {
                scrubbed_at = Instant::now();
                longest = MAX_INTERVAL;
            }
            let files = self.tracker.damage().files().into_iter().take(MAX_REPORTED_FILES);
            unrepaired.extend(files.map(|file| format!("{}{file}", self.mount_point.trim_end_matches('/'))));
            let mut reported = self.unrepaired.lock().unwrap_or_else(PoisonError::into_inner);
            if *reported != unrepaired && !unrepaired.is_empty() {
                tracing::error!(files = unrepaired.join(", "), "a volume is damaged, and no replica could repair it");
            }
            *reported = unrepaired;
        }
    }

    /// Checks the log and the blocks that are known to be damaged, and all others too if `is_complete`.
    fn scan(&self, is_complete: bool) -> Result<(), VolumeError> {
        let mut scan = Scan::start(&self.tracker, Caching::Direct, |_| is_complete)?;
        let started = Instant::now();
        let mut total_bytes = 0;
        while let Some(bytes) = scan.step() {
            total_bytes += bytes;
            let due = Duration::from_millis(total_bytes / (MAX_BYTES_PER_S / 1000));
            sleep(due.saturating_sub(started.elapsed()));
        }
        scan.finish()
    }

    /// Requests each damaged block from the other replicas. The repair thread writes the responses.
    fn fetch_damaged_blocks(&self, outbox: &Sender<RepairAction>) {
        let damage = self.tracker.damage();
        let slot = self.tracker.slot();
        for offsets in damage.offsets().chunks(FETCH_BLOCKS) {
            for &offset in offsets {
                // The replica is exiting if this fails.
                _ = outbox.send(RepairAction::Send(ResyncMessage::Fetch { slot, offset }.encode()));
            }
            let requested_at = Instant::now();
            while offsets.iter().any(|offset| damage.lock().contains_key(offset))
                && requested_at.elapsed() < FETCH_TIMEOUT
            {
                sleep(FETCH_POLL_INTERVAL);
            }
        }
    }
}

//! The new backup's side of a resync, which copies a running workload's disks from the primary.
//!
//! Invariants:
//! - When the target reports completion, its images are on stable storage and equal the source's disks at one instant.
//! - A usable image is changed only if the source contains it, and sends no damaged block. Otherwise its label says that
//!   it must be kept.
//! - An image is labeled as unfinished before its first byte changes, so that no workload starts from an incomplete
//!   copy. After an interruption, the images of a usable copy are rolled back together ([`crate::undo`]).
//! - A read-only image is only compared, unless it is blank or left over from an interrupted resync.

use super::{Checksummer, ResyncError, extent_count};
use crate::commit;
#[cfg(any(test, debug_assertions))]
use crate::fault::DiskFaults;
use crate::image::DiskImage;
use crate::label::{self, DiskLabel};
use crate::undo::{self, UndoWriter, crash_point};
use crate::volume::{Volume, VolumeError};
use pollux_api::{Containment, DiskVersion, LabelId};
use pollux_codec::resync::{BLOCK_BYTES, EXTENT_BYTES, FlushCount, ResyncMessage, SourceDisk, SyncPoint, TargetState};
use pollux_types::{DiskOp, Hint, SlotId};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

/// The images are synced after this many bytes, so that no single sync exceeds the source's response timeout.
const SYNC_INTERVAL_BYTES: u64 = 64 << 20;
/// Writes of this total size share one sync of the undo logs.
const MAX_QUEUED_BYTES: u64 = 16 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Waiting,
    Copying,
    Complete,
}

/// Receives a resync. Dropping it before the end rolls the images back, which may block on them.
#[derive(Debug)]
pub struct ResyncTarget {
    disks: Vec<(SlotId, DiskImage)>,
    phase: Phase,
    checksummer: Checksummer,
    outbox: VecDeque<Vec<u8>>,
    label: DiskLabel,
    /// The slot and the content of each disk of the source, in its order.
    source_versions: Vec<(SlotId, DiskVersion)>,
    /// The labels of images that an operator has given up.
    allow_stale: Vec<LabelId>,
    /// The images from which a workload could start before this resync.
    usable_slots: Vec<SlotId>,
    /// The images have been modified, and are labeled as unfinished.
    has_written: bool,
    /// The writers of the images whose old state is kept, until the resync is committed.
    undo_writers: BTreeMap<SlotId, UndoWriter>,
    /// The size of the writes that they have queued.
    queued_bytes: u64,
    /// Bytes written since the last sync.
    unsynced_bytes: u64,
    /// The syncs in progress. The link would be idle if this thread waited for them.
    syncs: BTreeMap<SlotId, JoinHandle<io::Result<()>>>,
    /// Read-only images that were reopened for writing, so that the resync can fill them.
    temporarily_writable: Vec<SlotId>,
    #[cfg(any(test, debug_assertions))]
    faults: Option<DiskFaults>,
}

impl ResyncTarget {
    /// Creates a target for `disks`, which must be opened exclusively. Only a volume may have another size than the
    /// source's disk. `label` is written on completion, with the source's lineage.
    #[must_use]
    pub fn new(disks: Vec<(SlotId, DiskImage)>, label: DiskLabel) -> Self {
        for (_, image) in disks.iter() {
            image.enable_dirty_map();
        }
        Self::without_dirty_maps(disks, label)
    }

    /// Like [`Self::new`], for disks that no replica will use. The source then cannot choose the size of any allocation.
    pub(super) fn without_dirty_maps(disks: Vec<(SlotId, DiskImage)>, label: DiskLabel) -> Self {
        Self {
            disks,
            phase: Phase::Waiting,
            checksummer: Checksummer::new(0),
            outbox: VecDeque::new(),
            label,
            source_versions: Vec::new(),
            allow_stale: Vec::new(),
            usable_slots: Vec::new(),
            has_written: false,
            undo_writers: BTreeMap::new(),
            queued_bytes: 0,
            unsynced_bytes: 0,
            syncs: BTreeMap::new(),
            temporarily_writable: Vec::new(),
            #[cfg(any(test, debug_assertions))]
            faults: DiskFaults::from_env(),
        }
    }

    /// Lets the resync overwrite the images with these labels, whatever they have.
    #[must_use]
    pub fn with_allowed_stale(mut self, allow_stale: &[LabelId]) -> Self {
        self.allow_stale = allow_stale.to_vec();
        self
    }

    #[cfg(test)]
    pub(crate) fn set_faults(&mut self, faults: DiskFaults) {
        self.faults = Some(faults);
    }

    /// Returns the next frame for the source. After an error, this is the frame that reports the error.
    pub fn poll_frame(&mut self) -> Option<Vec<u8>> {
        self.outbox.pop_front()
    }

    /// Returns whether the images equal the source's snapshot.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.phase == Phase::Complete
    }

    /// Returns the images. Fails if the resync is incomplete.
    pub fn into_images(mut self) -> Result<Vec<(SlotId, DiskImage)>, ResyncError> {
        if !self.is_complete() {
            return Err(ResyncError::Protocol("the resync is incomplete"));
        }
        for slot in std::mem::take(&mut self.temporarily_writable) {
            self.reopen(slot, true)?;
        }
        Ok(std::mem::take(&mut self.disks))
    }

    fn reopen(&mut self, slot: SlotId, read_only: bool) -> Result<(), ResyncError> {
        let Some(index) = self.disks.iter().position(|(other, _)| *other == slot) else { return Ok(()) };
        // Close the image first: its lock would make the second open fail.
        let path = self.disks.remove(index).1.path().to_owned();
        let image =
            DiskImage::open(&path, read_only, true).map_err(|error| ResyncError::DiskMismatch(error.to_line()))?;
        self.disks.insert(index, (slot, image));
        Ok(())
    }

    /// Reopens read-only images for writing if they are blank or unfinished.
    fn reopen_fillable_images(&mut self) -> Result<(), ResyncError> {
        let is_unfinished =
            |image: &DiskImage| matches!(label::read(image.path()), Ok(Some(label)) if label.unfinished);
        let may_fill =
            |image: &DiskImage| image.is_read_only() && (image.next_data(0).is_none() || is_unfinished(image));
        let fillable_slots = self.disks.iter().filter(|(_, image)| may_fill(image)).map(|(slot, _)| *slot);
        self.temporarily_writable = fillable_slots.collect();
        for slot in self.temporarily_writable.clone() {
            self.reopen(slot, false)?;
        }
        Ok(())
    }

    fn writable_images(&self) -> Vec<&DiskImage> {
        self.disks.iter().map(|(_, image)| image).filter(|image| keeps_writes(image)).collect()
    }

    /// Rolls back or completes the resync that has written the undo logs.
    fn recover(&self) -> Result<(), ResyncError> {
        undo::recover_open(&self.writable_images()).map_err(|error| ResyncError::Recover(Arc::new(error)))
    }

    /// Creates the undo logs, unless no image has a state to return to. The next attempt then continues this one.
    fn create_undo_logs(&mut self) -> Result<(), ResyncError> {
        // A block device has no log, and the other images must not seem usable without it.
        if self.writable_images().iter().any(|image| !image.path().is_file()) {
            return Ok(());
        }
        let mut old_labels = BTreeMap::new();
        let mut has_old_state = false;
        for (slot, image) in &self.disks {
            if !keeps_writes(image) || self.temporarily_writable.contains(slot) {
                continue;
            }
            let label = label::read(image.path()).map_err(label_error)?;
            if label.as_ref().is_none_or(|label| !label.unfinished) {
                has_old_state |= label.is_some() || !image.is_blank();
                old_labels.insert(*slot, label);
            }
        }
        if !has_old_state {
            return Ok(());
        }
        for (slot, label) in old_labels {
            let image = self.image(slot)?;
            // The source chooses a random seed for each resync.
            let writer = UndoWriter::create(image, label, self.checksummer.seed).map_err(undo_error(image))?;
            self.undo_writers.insert(slot, writer);
        }
        Ok(())
    }

    /// Saves the old labels, and labels the images as unfinished, before the first one changes.
    fn begin_writing(&mut self) -> Result<(), ResyncError> {
        if self.has_written {
            return Ok(());
        }
        self.create_undo_logs()?;
        for (slot, version) in &self.source_versions {
            let image = self.image(*slot)?;
            if keeps_writes(image) {
                write_label(image, &DiskLabel { lineage: version.lineage.clone(), ..self.label.unfinished() })?;
            }
        }
        self.has_written = true;
        Ok(())
    }

    /// Makes the received state the usable one, on all images at once.
    fn commit(&mut self, sync_point: SyncPoint, flushes: Vec<FlushCount>) -> Result<(), ResyncError> {
        self.sync()?;
        // A count of flushes says nothing under the old label.
        self.begin_writing()?;
        for ((slot, _), flushes) in self.source_versions.iter().zip(flushes) {
            let image = self.image(*slot)?;
            image.set_flushes(flushes).map_err(write_error(image, 0))?;
            crash_point(None);
        }
        if let Some((slot, writer)) = self.undo_writers.first_key_value() {
            writer.commit().map_err(undo_error(self.image(*slot)?))?;
            self.recover()?;
        }
        for (slot, version) in &self.source_versions {
            let image = find_image(&self.disks, *slot)?;
            if let Some(writer) = self.undo_writers.remove(slot) {
                writer.unmap_zeros(image).map_err(write_error(image, 0))?;
            } else if self.temporarily_writable.contains(slot) {
                // A read-only image has no label, because it would never be updated.
                label::remove(image.path()).map_err(label_error)?;
            } else if keeps_writes(image) {
                write_label(image, &DiskLabel { lineage: version.lineage.clone(), ..self.label.clone() })?;
            }
            // A rollback would not remove the sync point, so it follows the commit.
            image.with_dirty_map(|dirty_map| dirty_map.add_sync_point(sync_point));
        }
        Ok(())
    }

    /// Returns the label of an image that a workload could start from, unless an operator has given the image up.
    fn usable_label(&self, image: &DiskImage) -> Option<DiskLabel> {
        if image.is_temporary() {
            return None;
        }
        // The caller has refused a label that cannot be read.
        let label = label::read(image.path()).ok()??;
        let is_allowed = self.allow_stale.iter().any(|id| id.vm == label.vm && id.generation == label.generation);
        (!label.unfinished && !is_allowed && !image.is_blank()).then_some(label)
    }

    /// Fails if the source's disk in `slot` is not proved to contain this host's.
    fn check_containment(&self, slot: SlotId, source: &DiskVersion) -> Result<(), ResyncError> {
        let image = self.image(slot)?;
        let Some(label) = self.usable_label(image) else { return Ok(()) };
        let commit = commit::read(image.path(), image.format());
        if commit.is_none() && matches!(Volume::open(image.path()), Err(VolumeError::NewerVersion { .. })) {
            return keep(image, label, "it was written by a newer version of Pollux");
        }
        let own = label.disk_version(commit);
        match own.containment_in(source) {
            Containment::Contained => Ok(()),
            Containment::Unproven => keep(image, label, "the primary's disk may lack some of its writes"),
            _ => keep(image, label, "it has writes that the primary's disk lacks"),
        }
    }

    /// Fails the resync because the source's volume in `slot` is damaged, and records that this host's must be kept.
    fn keep_old_state(&self, slot: SlotId) -> Result<(), ResyncError> {
        const REASON: &str = "the primary's volume is damaged";
        // A volume that was shortened has already made all images unfinished.
        self.recover()?;
        let image = self.image(slot)?;
        match self.usable_label(image) {
            Some(label) => keep(image, label, REASON),
            None => Err(ResyncError::MustKeep { path: image.path().into(), reason: REASON }),
        }
    }

    fn begin(&mut self, source_disks: &[SourceDisk]) -> Result<(), ResyncError> {
        self.recover()?;
        self.reopen_fillable_images()?;
        if source_disks.len() != self.disks.len() {
            let remote = source_disks.len();
            let local = self.disks.len();
            let message = format!("the VM has {remote} replicated disks, but this host has {local}");
            return Err(ResyncError::DiskMismatch(message));
        }
        for SourceDisk { slot, version, .. } in source_disks {
            if self.image(*slot).is_err() {
                let message = format!("this host has no image for the VM's replicated disk {slot}");
                return Err(ResyncError::DiskMismatch(message));
            }
            if self.source_versions.iter().any(|(other, _)| other == slot) {
                return Err(ResyncError::Protocol("duplicate disk slot"));
            }
            let version = serde_json::from_slice(version).map_err(|_| ResyncError::Protocol("invalid lineage"))?;
            self.check_containment(*slot, &version)?;
            self.source_versions.push((*slot, version));
            if self.usable_label(self.image(*slot)?).is_some() {
                self.usable_slots.push(*slot);
            }
        }
        for SourceDisk { slot, bytes, .. } in source_disks {
            self.resize_volume(*slot, *bytes)?;
        }
        let states = self.target_states(source_disks)?;
        self.outbox.push_back(ResyncMessage::TargetStates(states).encode());
        Ok(())
    }

    /// Follows a volume that was resized while this host had no replica, or that grows during the resync.
    fn resize_volume(&mut self, slot: SlotId, bytes: u64) -> Result<(), ResyncError> {
        let image = self.image(slot)?;
        if !image.can_grow() || image.bytes() == bytes {
            return Ok(());
        }
        // A volume stays usable in a longer image.
        if bytes < image.bytes() {
            self.begin_writing()?;
            let image = find_image(&self.disks, slot)?;
            if let Some(writer) = self.undo_writers.get_mut(&slot) {
                writer.save_tail(image, bytes).map_err(undo_error(image))?;
            }
        }
        let image = self.image(slot)?;
        image.set_bytes(bytes).map_err(write_error(image, bytes))
    }

    /// Handles a frame from the source. Writes to the disks, and may block on them.
    ///
    /// Fails with `Peer` if the source reports a failure, with `Frame` or `Protocol` if the frame is invalid or
    /// unexpected, with `DiskMismatch`, `MustKeep` or `NoSpace` if an image cannot take the source's content, or with
    /// the error of an image, its label or its undo log. Every error except `Peer` also queues a frame that tells the
    /// source.
    pub fn handle_frame(&mut self, frame: &[u8]) -> Result<(), ResyncError> {
        let result = ResyncMessage::decode(frame).map_err(ResyncError::from).and_then(|frame| self.handle(frame));
        if let Err(error) = &result
            && !matches!(error, ResyncError::Peer(_))
        {
            self.outbox.push_back(ResyncMessage::Failed { reason: error.to_line() }.encode());
        }
        result
    }

    fn handle(&mut self, frame: ResyncMessage) -> Result<(), ResyncError> {
        match (frame, self.phase) {
            (ResyncMessage::Failed { reason }, _) => return Err(ResyncError::Peer(reason)),
            (ResyncMessage::Begin { seed, disks }, Phase::Waiting) => {
                self.checksummer = Checksummer::new(seed);
                self.begin(&disks)?;
                self.phase = Phase::Copying;
            }
            (ResyncMessage::Fetch { slot, offset }, Phase::Copying) => {
                self.flush()?;
                let bytes = self.image(slot)?.read_block_or_zeros(offset);
                self.outbox.push_back(ResyncMessage::Data { slot, offset, bytes }.encode());
            }
            (ResyncMessage::Damaged { slot }, Phase::Copying) => {
                if self.usable_slots.contains(&slot) {
                    return self.keep_old_state(slot);
                }
            }
            (ResyncMessage::Checksums { slot, checksums }, Phase::Copying) => {
                self.flush()?;
                let image = self.image(slot)?;
                let mut extents = Vec::new();
                for (extent, remote) in checksums {
                    if extent >= extent_count(image.bytes()) {
                        return Err(ResyncError::Protocol("extent is past the end of the disk"));
                    }
                    if self.checksummer.extent_checksum(image, extent)? != remote {
                        extents.push((extent, self.checksummer.block_checksums(image, extent)?));
                    }
                }
                self.outbox.push_back(ResyncMessage::Mismatches { slot, extents }.encode());
            }
            (ResyncMessage::Data { slot, offset, bytes: data }, Phase::Copying) => {
                self.write(slot, offset, data.len() as u64, DiskOp::Write { offset, data })?;
            }
            (ResyncMessage::Zero { slot, offset, len }, Phase::Copying) => {
                let image = self.image(slot)?;
                if image.can_grow() && offset == image.bytes() {
                    self.resize_volume(slot, offset.saturating_add(len))?;
                } else {
                    self.write(slot, offset, len, DiskOp::Zero { offset, len, unmap: true })?;
                }
            }
            (ResyncMessage::End { point: sync_point, flushes }, Phase::Copying) => {
                self.commit(sync_point, flushes)?;
                self.outbox.push_back(ResyncMessage::Complete.encode());
                self.phase = Phase::Complete;
            }
            _ => return Err(ResyncError::Protocol("unexpected frame")),
        }
        Ok(())
    }

    fn image(&self, slot: SlotId) -> Result<&DiskImage, ResyncError> {
        find_image(&self.disks, slot)
    }

    /// Performs the writes that wait for the undo logs.
    fn flush(&mut self) -> Result<(), ResyncError> {
        self.queued_bytes = 0;
        for (slot, writer) in &mut self.undo_writers {
            let image = find_image(&self.disks, *slot)?;
            writer.flush(image).map_err(undo_error(image))?;
        }
        Ok(())
    }

    /// Starts to sync all that was written, after the previous syncs have ended.
    fn start_syncs(&mut self) -> Result<(), ResyncError> {
        self.flush()?;
        self.finish_syncs()?;
        self.unsynced_bytes = 0;
        for (slot, image) in self.disks.iter().filter(|(_, image)| keeps_writes(image)) {
            self.syncs.insert(*slot, image.sync_in_background().map_err(write_error(image, 0))?);
        }
        Ok(())
    }

    fn finish_syncs(&mut self) -> Result<(), ResyncError> {
        while let Some((slot, sync)) = self.syncs.pop_first() {
            sync.join().expect("a sync does not panic").map_err(write_error(self.image(slot)?, 0))?;
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), ResyncError> {
        self.flush()?;
        self.finish_syncs()?;
        for image in self.writable_images() {
            image.sync().map_err(write_error(image, 0))?;
        }
        Ok(())
    }

    fn write(&mut self, slot: SlotId, offset: u64, len: u64, op: DiskOp) -> Result<(), ResyncError> {
        let image = self.image(slot)?;
        if offset.checked_add(len).is_none_or(|end| end > image.bytes()) {
            return Err(ResyncError::Protocol("write is past the end of the disk"));
        }
        if image.is_read_only() {
            return verify_read_only_image(image, offset, len, &op);
        }
        self.begin_writing()?;
        let image = find_image(&self.disks, slot)?;
        #[cfg(any(test, debug_assertions))]
        if let Some(faults) = &self.faults {
            faults.inject(&op, image).map_err(write_error(image, offset))?;
        }
        if let Some(writer) = self.undo_writers.get_mut(&slot) {
            writer.queue(image, op).map_err(undo_error(image))?;
            self.queued_bytes += len.max(BLOCK_BYTES);
        } else {
            image.perform(&op).map_err(write_error(image, offset))?;
        }
        if self.queued_bytes >= MAX_QUEUED_BYTES {
            self.flush()?;
        }
        self.unsynced_bytes += len;
        if self.unsynced_bytes >= SYNC_INTERVAL_BYTES { self.start_syncs() } else { Ok(()) }
    }

    /// Checks the local disks against `source_disks`, and returns the state of each image.
    fn target_states(&self, source_disks: &[SourceDisk]) -> Result<Vec<TargetState>, ResyncError> {
        let mismatch = |message: String| Err(ResyncError::DiskMismatch(message));
        let mut states = Vec::new();
        for SourceDisk { slot, bytes, data_bytes, sync_points, .. } in source_disks {
            let image = self.image(*slot)?;
            let path = image.path().display();
            let local = image.bytes();
            if local != *bytes {
                return mismatch(format!("disk image {path} has {local} bytes, but the VM's disk has {bytes}"));
            }
            let needed_bytes = data_bytes.saturating_sub(image.allocated_bytes());
            let free_bytes = image.free_bytes();
            if needed_bytes > free_bytes && !image.is_read_only() {
                return Err(ResyncError::NoSpace { path: image.path().into(), needed_bytes, free_bytes });
            }
            let state_since = |sync_point: &SyncPoint| {
                let runs = image.with_dirty_map(|dirty_map| Ok(dirty_map.dirty_since(sync_point))).flatten()?;
                Some(TargetState::Since(*sync_point, runs))
            };
            states.push(match sync_points.iter().find_map(state_since) {
                _ if image.next_data(0).is_none() => TargetState::Blank,
                Some(states) => states,
                None => TargetState::Unknown,
            });
        }
        Ok(states)
    }
}

impl Drop for ResyncTarget {
    fn drop(&mut self) {
        // Their descriptors hold the locks of the images.
        while let Err(error) = self.finish_syncs() {
            tracing::warn!("{error}");
        }
        if !self.undo_writers.is_empty()
            && let Err(error) = self.recover()
        {
            tracing::error!("{error}; the next use of the image tries again");
        }
    }
}

/// Returns whether an image is written, and outlives this process.
fn keeps_writes(image: &DiskImage) -> bool {
    !image.is_read_only() && !image.is_temporary()
}

fn find_image(disks: &[(SlotId, DiskImage)], slot: SlotId) -> Result<&DiskImage, ResyncError> {
    let disk = disks.iter().find(|(other, _)| *other == slot);
    disk.map(|(_, image)| image).ok_or(ResyncError::Protocol("unknown disk slot"))
}

fn write_label(image: &DiskImage, label: &DiskLabel) -> Result<(), ResyncError> {
    label::write(image.path(), label).map_err(label_error)?;
    crash_point(None);
    Ok(())
}

fn label_error(error: label::LabelError) -> ResyncError {
    ResyncError::DiskLabel(Arc::new(error))
}

fn undo_error(image: &DiskImage) -> impl FnOnce(io::Error) -> ResyncError + '_ {
    move |source| ResyncError::Undo { path: image.path().into(), source: Arc::new(source) }
}

/// Records in the label that the image must be kept, and fails the resync.
fn keep(image: &DiskImage, label: DiskLabel, reason: &'static str) -> Result<(), ResyncError> {
    write_label(image, &DiskLabel { keep: true, ..label })?;
    Err(ResyncError::MustKeep { path: image.path().into(), reason })
}

/// Checks that a read-only image already contains the data that `op` would write.
fn verify_read_only_image(image: &DiskImage, offset: u64, len: u64, op: &DiskOp) -> Result<(), ResyncError> {
    if len > EXTENT_BYTES {
        return Err(ResyncError::Protocol("range to compare is larger than an extent"));
    }
    let read_error = |source| ResyncError::Read { path: image.path().into(), offset, source: Arc::new(source) };
    let local = image.read(offset, len as usize).map_err(read_error)?;
    let is_equal = match op {
        DiskOp::Write { data, .. } => local == *data,
        _ => local.iter().all(|byte| *byte == 0),
    };
    let path = image.path().display();
    let mismatch_error = || {
        ResyncError::DiskMismatch(format!(
            "disk image {path} is read-only and differs from the VM's disk; \
             give this host a copy of the VM's image, or a blank image for the resync to fill"
        ))
    };
    is_equal.then_some(()).ok_or_else(mismatch_error)
}

fn write_error(image: &DiskImage, offset: u64) -> impl FnOnce(io::Error) -> ResyncError + '_ {
    move |source| ResyncError::Write { path: image.path().into(), offset, source: Arc::new(source) }
}

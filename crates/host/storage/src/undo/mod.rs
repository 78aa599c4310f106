//! Makes a resync atomic across all disks of a replica. The model is SQLite's rollback journal ("Atomic Commit In
//! SQLite").
//!
//! 1. Each image gets an undo log with its old label, and is then labeled as unfinished.
//! 2. A block is overwritten only after its old content is on stable storage in the log.
//! 3. Once all images are on stable storage, one write to one log commits the resync.
//! 4. All labels are finished, and only then are the logs removed.
//!
//! After an interruption, [`recover`] repeats step 4 if a log is committed, and otherwise rolls all images back.
//!
//! Invariants:
//! - After [`recover`], all images have their old state, or all have the new one.
//! - An image that has neither is labeled as unfinished. A log beside any other image is not applied.

mod log;
#[cfg(test)]
mod tests;

use crate::commit::{self, DiskFormat};
use crate::image::{DiskError, DiskImage, written_range};
use crate::label::{self, DiskLabel, sidecar_path};
use crate::resync::blocks::BlockSet;
use log::{LogReader, LogWriter, OldState, is_damage};
use pollux_codec::resync::{BLOCK_BYTES, FlushCount};
use pollux_types::DiskOp;
use std::io;
use std::path::{Path, PathBuf};
#[cfg(test)]
pub(crate) use tests::crash_point;

/// Appended to the image's file name.
const SUFFIX: &str = ".pollux-undo";

/// Marks a state from which the tests recover. The argument is a file that has just reached stable storage.
#[cfg(not(test))]
pub(crate) fn crash_point(_synced: Option<&Path>) {}

/// Writes to one image so that the writes can be rolled back.
#[derive(Debug)]
pub(crate) struct UndoWriter {
    log: LogWriter,
    /// The writes that wait for the next sync of the log.
    queued: Vec<DiskOp>,
    /// Zeroed blocks that keep their space until the commit, so that a rollback works on a full file system.
    to_unmap: BlockSet,
}

impl UndoWriter {
    /// Creates the log of `image`, which has `label`. Fails for a block device.
    pub(crate) fn create(image: &DiskImage, label: Option<DiskLabel>, resync_id: u64) -> io::Result<Self> {
        let path = sidecar_path(image.path(), SUFFIX)?.ok_or(io::ErrorKind::Unsupported)?;
        let flushes = match image.format() {
            DiskFormat::Raw => commit::read(image.path(), DiskFormat::Raw),
            DiskFormat::Volume => None,
        };
        let modified = image.path().metadata()?.modified()?.max(std::time::UNIX_EPOCH);
        let old = OldState { resync_id, image_bytes: image.bytes(), label, flushes, modified };
        let log = LogWriter::create(path, old)?;
        Ok(Self { log, queued: Vec::new(), to_unmap: BlockSet::new(image.bytes() / BLOCK_BYTES) })
    }

    /// Saves what `op` overwrites, and queues it until [`Self::flush`].
    pub(crate) fn queue(&mut self, image: &DiskImage, mut op: DiskOp) -> io::Result<()> {
        let bytes = written_range(&op).expect("a resync only writes");
        self.log.save(image, &bytes)?;
        self.to_unmap.grow(image.bytes() / BLOCK_BYTES);
        self.to_unmap.remove(bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES));
        if let DiskOp::Zero { unmap, .. } = &mut op {
            self.to_unmap.insert(bytes.start.div_ceil(BLOCK_BYTES)..bytes.end / BLOCK_BYTES);
            *unmap = image.next_data_start(bytes.start).is_none_or(|data| data >= bytes.end);
        }
        self.queued.push(op);
        Ok(())
    }

    /// Syncs the log, and performs the queued writes.
    pub(crate) fn flush(&mut self, image: &DiskImage) -> io::Result<()> {
        self.log.sync()?;
        for op in self.queued.drain(..) {
            image.perform(&op)?;
            crash_point(None);
        }
        Ok(())
    }

    /// Saves the data from byte `offset` on durably, so that the image may be truncated there.
    pub(crate) fn save_tail(&mut self, image: &DiskImage, mut offset: u64) -> io::Result<()> {
        // The block at the new end cannot be read completely afterwards.
        self.log.save(image, &(offset..offset + 1))?;
        while let Some(data) = image.next_data(offset) {
            self.log.save(image, &data)?;
            offset = data.end;
        }
        self.log.sync()
    }

    /// Commits the resync for all of its images, which must be on stable storage. Then call [`recover_open`].
    pub(crate) fn commit(&self) -> io::Result<()> {
        assert!(self.queued.is_empty(), "a resync is committed only after its last write");
        self.log.commit()
    }

    /// Frees the space of the zeroed blocks. Call it after the commit.
    pub(crate) fn unmap_zeros(self, image: &DiskImage) -> io::Result<()> {
        let mut position = 0;
        while let Some(run) = self.to_unmap.next_run(position, u64::MAX) {
            let offset = run.start * BLOCK_BYTES;
            image.perform(&DiskOp::Zero { offset, len: run.end * BLOCK_BYTES - offset, unmap: true })?;
            position = run.end;
        }
        Ok(())
    }
}

/// Ends an interrupted resync into `images`, which are all disks of one replica. Without one, it opens no file.
///
/// An image whose log is damaged stays labeled as unfinished. Fails if a process uses the images, if a log has a newer
/// format, or after an I/O error; the call can then be repeated.
pub fn recover(images: &[PathBuf]) -> Result<(), DiskError> {
    let mut opened = Vec::new();
    for path in images {
        if find_log(path).map_err(recovery_error(path))?.is_some() {
            let image = DiskImage::open(path, false, true)?;
            image.enable_dirty_map();
            opened.push(image);
        }
    }
    recover_open(&Vec::from_iter(&opened))
}

/// Returns whether [`recover`] may still give `image` a usable state.
#[must_use]
pub fn is_pending(image: &Path) -> bool {
    !matches!(find_log(image), Ok(None))
}

/// Like [`recover`], for images that the caller has locked.
pub(crate) fn recover_open(images: &[&DiskImage]) -> Result<(), DiskError> {
    let mut committed_ids = Vec::new();
    for image in images {
        match open_log(image) {
            Ok(Some(log)) if log.is_committed => committed_ids.push(log.old.resync_id),
            Err(error) if !is_damage(&error) => return Err(recovery_error(image.path())(error)),
            // The next loop reports damage.
            _ => {}
        }
    }
    for image in images {
        match recover_image(image, &committed_ids) {
            Err(error) if is_damage(&error) => {
                let path = image.path().display();
                tracing::error!(%path, %error, "cannot roll back an interrupted resync: its undo log is damaged");
            }
            result => result.map_err(recovery_error(image.path()))?,
        }
        crash_point(None);
    }
    for image in images {
        remove_log(image).map_err(recovery_error(image.path()))?;
    }
    Ok(())
}

fn recovery_error(image: &Path) -> impl FnOnce(io::Error) -> DiskError + '_ {
    move |source| DiskError::Recover { path: image.into(), source }
}

/// Returns the path of the log of `image`, if both exist.
fn find_log(image: &Path) -> io::Result<Option<PathBuf>> {
    if !image.exists() {
        return Ok(None);
    }
    match sidecar_path(image, SUFFIX)? {
        Some(path) if path.try_exists()? => Ok(Some(path)),
        _ => Ok(None),
    }
}

fn open_log(image: &DiskImage) -> io::Result<Option<LogReader>> {
    let Some(path) = find_log(image.path())? else { return Ok(None) };
    LogReader::open(&path).map(Some)
}

fn remove_log(image: &DiskImage) -> io::Result<()> {
    let Some(path) = find_log(image.path())? else { return Ok(()) };
    std::fs::remove_file(&path)?;
    crash_point(None);
    pollux_fs::sync_parent(&path)
}

fn recover_image(image: &DiskImage, committed_ids: &[u64]) -> io::Result<()> {
    let Some(log) = open_log(image)? else { return Ok(()) };
    let Some(label) = label::read(image.path()).map_err(io::Error::other)? else { return Ok(()) };
    if !label.unfinished {
        return Ok(());
    }
    if !committed_ids.contains(&log.old.resync_id) {
        return roll_back(image, log);
    }
    label::write(image.path(), &DiskLabel { unfinished: false, ..label }).map_err(io::Error::other)?;
    Ok(())
}

/// Restores the old state. The dirty map keeps its sync points, and lists the restored extents as written.
fn roll_back(image: &DiskImage, mut log: LogReader) -> io::Result<()> {
    if image.bytes() != log.old.image_bytes {
        image.set_bytes(log.old.image_bytes)?;
    }
    while let Some(op) = log.next_request()? {
        image.perform(&op)?;
        crash_point(None);
    }
    // An operator chooses among copies by the time of their last write.
    if let Err(error) = image.set_modified(log.old.modified) {
        tracing::warn!(path = %image.path().display(), %error, "cannot restore the modification time");
    }
    image.sync()?;
    if let Some(count) = log.old.flushes {
        image.set_flushes(FlushCount { count, next_request: 0 })?;
    }
    match &log.old.label {
        Some(label) => _ = label::write(image.path(), label).map_err(io::Error::other)?,
        None => label::remove(image.path()).map_err(io::Error::other)?,
    }
    tracing::info!(path = %image.path().display(), "rolled back an interrupted resync");
    Ok(())
}

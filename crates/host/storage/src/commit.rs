//! The commit number of a disk image, by which two copies of one branch are ordered (`pollux_cluster::Lineage`).
//!
//! A volume has the number in its log, so it goes back with the data if the host's disk loses writes. A VM's disk is
//! opaque, so its flushes are counted in the file `IMAGE.pollux-commit`: the count as a little-endian `u64`, followed by
//! its complement.
//!
//! Invariant: a flush is counted durably before it completes, so a primary's count includes every flush that its guest
//! has seen.

use crate::label::{DiskLabel, sidecar_path};
use crate::volume::Volume;
use pollux_api::DiskVersion;
use pollux_codec::resync::FlushCount;
use pollux_types::{Generation, RequestId};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

pub use pollux_api::DiskFormat;

/// Appended to the image's file name.
pub(crate) const SUFFIX: &str = ".pollux-commit";

/// Reads the commit number of an image that no workload writes. Returns `None` if a volume's metadata is damaged.
#[must_use]
pub fn read(image: &Path, format: DiskFormat) -> Option<u64> {
    match format {
        DiskFormat::Volume => Volume::open(image).ok()?.commit_number(),
        DiskFormat::Raw => Some(read_flushes(image).unwrap_or(0)),
    }
}

/// Gives a new copy of a VM's disk the commit number of its source, durably. Fails if the count cannot be written.
pub fn set_flushes(file: &Path, count: u64) -> io::Result<()> {
    let Some(mut counter) = FlushCounter::open(file)? else { return Ok(()) };
    counter.set(FlushCount { count, next_request: 0 })
}

impl DiskLabel {
    /// Returns what the image with this label holds, if it is at `commit`.
    #[must_use]
    pub fn disk_version(&self, commit: Option<u64>) -> DiskVersion {
        DiskVersion { generation: Generation(self.generation), lineage: self.lineage.clone(), commit }
    }
}

fn read_flushes(image: &Path) -> Option<u64> {
    let bytes = fs::read(sidecar_path(image, SUFFIX).ok()??).ok()?;
    let (&[count, complement], []) = bytes.as_chunks() else { return None };
    let count = u64::from_le_bytes(count);
    (u64::from_le_bytes(complement) == !count).then_some(count)
}

/// Counts the flushes of a VM's replicated disk.
#[derive(Debug)]
pub(crate) struct FlushCounter {
    file: File,
    pub(crate) flushes: FlushCount,
}

impl FlushCounter {
    /// Opens or creates the counter of an image. Returns `None` for a block device.
    pub(crate) fn open(image: &Path) -> io::Result<Option<Self>> {
        let Some(path) = sidecar_path(image, SUFFIX)? else { return Ok(None) };
        let stored = read_flushes(image);
        let file = File::options().write(true).create(true).truncate(stored.is_none()).mode(0o600).open(&path)?;
        let mut counter = Self { file, flushes: FlushCount { count: stored.unwrap_or(0), next_request: 0 } };
        if stored.is_none() {
            counter.set(FlushCount::default())?;
            pollux_fs::sync_parent(&path)?;
        }
        Ok(Some(counter))
    }

    /// Replaces the count durably.
    pub(crate) fn set(&mut self, flushes: FlushCount) -> io::Result<()> {
        self.flushes = flushes;
        self.file.write_all_at([flushes.count, !flushes.count].map(u64::to_le_bytes).as_flattened(), 0)?;
        self.file.sync_data()
    }

    /// Counts a flush that is about to be performed.
    pub(crate) fn count(&mut self, request: RequestId) -> io::Result<()> {
        // A new backup repeats the requests that were pending when it joined.
        if request < self.flushes.next_request {
            return Ok(());
        }
        self.set(FlushCount { count: self.flushes.count.saturating_add(1), next_request: request.saturating_add(1) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flushes_are_counted_once_and_across_runs() {
        let directory = tempfile::tempdir().unwrap();
        let image = directory.path().join("disk.img");
        fs::write(&image, [0; 512]).unwrap();
        for run in 1..=2 {
            let mut counter = FlushCounter::open(&image).unwrap().expect("the image is a regular file");
            for request in [3, 7, 3, 7] {
                counter.count(request).unwrap();
            }
            assert_eq!(read(&image, DiskFormat::Raw), Some(2 * run));
        }
        fs::write(directory.path().join("disk.img.pollux-commit"), [9; 16]).unwrap();
        assert_eq!(read(&image, DiskFormat::Raw), Some(0), "a damaged count makes the copy look older");
    }
}

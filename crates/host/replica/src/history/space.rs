//! Makes histories give way before a disk fills.
//!
//! The writers of a history call [`make_room`] while they write. The daemon calls it for all histories on its own file
//! system, also for those that no replica writes any more.
//!
//! Invariant: a history leaves [`FreeSpace::margin_bytes`] free, besides the space that the host has promised. Its oldest
//! data goes first.

use super::parse_name;
use super::snapshot::INDEX_FILE;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

pub(super) const SNAPSHOT_SUFFIX: &str = ".snapshot";
/// The digits of the milliseconds since the Unix epoch, from the year 2001 to 2286.
pub(super) const TIME_DIGITS: usize = 13;

/// Returns the time in the name of a scheduled snapshot. A user's own may have a date or a counter in that place.
pub(super) fn scheduled_time(workload: &str, name: &str) -> Option<u64> {
    let digits = name.strip_prefix(workload)?.strip_prefix('.')?.strip_suffix(SNAPSHOT_SUFFIX)?;
    if digits.len() == TIME_DIGITS { digits.parse().ok() } else { None }
}

/// A history leaves a tenth of its file system free, within these bounds.
const MIN_MARGIN_BYTES: u64 = 128 << 20;
const MAX_MARGIN_BYTES: u64 = 4 << 30;

/// The state of a file system.
#[derive(Clone, Copy, Debug)]
pub struct FreeSpace {
    pub free_bytes: u64,
    /// What a history leaves for logs, records and the growth of volumes.
    pub margin_bytes: u64,
}

impl FreeSpace {
    /// Queries the file system of `directory`.
    pub fn of(directory: &Path) -> io::Result<Self> {
        let stat = rustix::fs::statvfs(directory)?;
        let total_bytes = stat.f_blocks.saturating_mul(stat.f_frsize);
        // On a very small file system, the least margin would leave no history.
        let margin_bytes = (total_bytes / 10).clamp(MIN_MARGIN_BYTES, MAX_MARGIN_BYTES).min(total_bytes / 2);
        Ok(Self { free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize), margin_bytes })
    }

    /// Returns what must stay free if `reserved_bytes` are promised.
    pub(super) fn floor_bytes(self, reserved_bytes: u64) -> u64 {
        self.margin_bytes.saturating_add(reserved_bytes)
    }
}

/// A recording or a scheduled snapshot.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Part {
    /// The last instant that it holds.
    modified: SystemTime,
    pub path: PathBuf,
    /// The space that it takes.
    pub bytes: u64,
}

impl Part {
    pub(super) fn read(path: PathBuf) -> io::Result<Self> {
        let metadata = path.symlink_metadata()?;
        let mut bytes = metadata.blocks().saturating_mul(512);
        if metadata.is_dir() {
            for entry in fs::read_dir(&path)? {
                // A file that was just renamed is counted the next time.
                bytes += Self::read(entry?.path()).map_or(0, |part| part.bytes);
            }
        }
        Ok(Self { modified: metadata.modified()?, path, bytes })
    }

    fn remove(&self) -> io::Result<()> {
        if !self.path.is_dir() {
            return fs::remove_file(&self.path);
        }
        // Without its index, a partly removed snapshot is not listed. An incomplete one has none.
        let _ = fs::remove_file(self.path.join(INDEX_FILE));
        fs::remove_dir_all(&self.path)
    }
}

/// Returns the name of the directory in which a backup receives an earlier snapshot.
pub(super) fn staging_name(workload: &str) -> String {
    format!(".{workload}.incoming")
}

/// Returns the parts of the history of `workload` in `directory`. A directory that cannot be read has none.
#[must_use]
pub fn list_parts(directory: &Path, workload: &str) -> Vec<Part> {
    let mut parts = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let is_recording = parse_name(&name).is_some_and(|(owner, ..)| owner == workload);
        if is_recording || scheduled_time(workload, &name).is_some() || name == staging_name(workload) {
            // Another process may just have removed it.
            parts.extend(Part::read(entry.path()).ok());
        }
    }
    parts
}

/// Returns the space that `parts` take.
#[must_use]
pub fn total_bytes(parts: &[Part]) -> u64 {
    parts.iter().map(|part| part.bytes).sum()
}

/// Removes the oldest of `parts` until `missing_bytes` are freed, and returns how much it has freed.
pub fn make_room(mut parts: Vec<Part>, missing_bytes: u64) -> u64 {
    parts.sort();
    let mut freed_bytes = 0;
    for part in parts {
        if freed_bytes >= missing_bytes {
            break;
        }
        match part.remove() {
            Ok(()) => tracing::debug!(path = %part.path.display(), "removed a part of a history to free its space"),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::debug!(path = %part.path.display(), %error, "cannot remove a part of a history");
                continue;
            }
        }
        freed_bytes += part.bytes;
    }
    freed_bytes
}

/// One workload's history in one directory.
#[derive(Clone, Copy, Debug)]
pub(super) struct HistorySpace<'a> {
    pub(super) directory: &'a Path,
    pub(super) workload: &'a str,
    /// The part of the free space that the host has promised to others.
    pub(super) reserved_bytes: u64,
}

impl HistorySpace<'_> {
    /// Returns how much the whole history may take.
    pub(super) fn allowed_bytes(self) -> io::Result<u64> {
        let space = FreeSpace::of(self.directory)?;
        let own_bytes = total_bytes(&list_parts(self.directory, self.workload));
        Ok(space.free_bytes.saturating_add(own_bytes).saturating_sub(space.floor_bytes(self.reserved_bytes)))
    }

    /// Fails with `StorageFull` if the history has used up its space.
    pub(super) fn require_free_space(self) -> io::Result<()> {
        let space = FreeSpace::of(self.directory)?;
        if space.free_bytes < space.floor_bytes(self.reserved_bytes) { Err(no_space()) } else { Ok(()) }
    }

    /// Makes room for `bytes` more in `current`, the part that is being written. Returns whether that has removed another
    /// part. Fails with `StorageFull` if the others are not enough.
    pub(super) fn prepare_write(self, current: &Path, bytes: u64) -> io::Result<bool> {
        let space = FreeSpace::of(self.directory)?;
        let needed_bytes = space.floor_bytes(self.reserved_bytes).saturating_add(bytes);
        let missing_bytes = needed_bytes.saturating_sub(space.free_bytes);
        if missing_bytes == 0 {
            return Ok(false);
        }
        let mut parts = list_parts(self.directory, self.workload);
        parts.retain(|part| part.path != current);
        if make_room(parts, missing_bytes) < missing_bytes {
            return Err(no_space());
        }
        Ok(true)
    }
}

pub(super) fn no_space() -> io::Error {
    io::Error::new(io::ErrorKind::StorageFull, "the rest of the disk's space is kept for volumes and the host")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn oldest_parts_of_the_workload_go_first_and_other_files_stay() {
        let directory = tempfile::tempdir().unwrap();
        let names =
            ["web.1-a.0.rec", "db.monday.snapshot", "db.1-a.0.rec", "db.1798769010000.snapshot", "db.1-a.9.rec"];
        let paths = names.map(|name| directory.path().join(name));
        for (age_s, path) in (0..).zip(&paths) {
            if path.extension().is_some_and(|extension| extension == "snapshot") {
                fs::create_dir(path).unwrap();
                fs::write(path.join(INDEX_FILE), [1; 8192]).unwrap();
            } else {
                fs::write(path, [1; 8192]).unwrap();
            }
            fs::File::open(path).unwrap().set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(age_s)).unwrap();
        }
        let existing = || paths.each_ref().map(|path| path.exists());
        assert!(make_room(list_parts(directory.path(), "db"), 1) >= 8192);
        assert_eq!(existing(), [true, true, false, true, true]);
        let space = HistorySpace { directory: directory.path(), workload: "db", reserved_bytes: u64::MAX };
        assert_eq!(space.allowed_bytes().unwrap(), 0);
        assert_eq!(space.prepare_write(&paths[4], 1).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(existing(), [true, true, false, false, true]);
    }
}

//! Detects that a file has changed, without reading it. Source: inode(7).

use serde::{Deserialize, Serialize};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

/// Changes when a file is written or replaced, unless its change time is too coarse to show two changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FileVersion {
    device: u64,
    inode: u64,
    bytes: u64,
    /// Since the Unix epoch. No program can set it.
    pub changed_at: Duration,
}

impl FileVersion {
    /// Returns the version of the file at `path`, and follows symbolic links. Fails as `stat(2)` does.
    pub fn of(path: &Path) -> io::Result<Self> {
        let metadata = path.metadata()?;
        let changed_at = Duration::new(metadata.ctime().unsigned_abs(), metadata.ctime_nsec() as u32);
        Ok(Self { device: metadata.dev(), inode: metadata.ino(), bytes: metadata.len(), changed_at })
    }
}

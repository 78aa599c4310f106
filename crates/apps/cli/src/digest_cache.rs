//! Remembers the SHA-256 digests of image files, so that a start does not read an unchanged file again.
//!
//! A file counts as unchanged while its inode, size and change time are the same. No program can set the change time.
//! The cache is only an optimisation, so a failure to read or to write it is ignored.
//!
//! Source: inode(7); Git, `Documentation/technical/racy-git.adoc`.

use pollux_fs::FileVersion;
use pollux_fs::file_digest;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

/// The most files that the cache remembers. It forgets the one that was hashed first.
const MAX_ENTRIES: usize = 256;
/// Two changes within this time can have the same change time: on Linux's own file systems, and on one that stores no
/// fraction of a second.
const FINE_RESOLUTION: Duration = Duration::from_millis(20);
const COARSE_RESOLUTION: Duration = Duration::from_secs(2);

/// Returns whether every change after `now` gives the file another version.
fn is_settled(version: FileVersion, now: SystemTime) -> bool {
    let resolution = if version.changed_at.subsec_nanos() == 0 { COARSE_RESOLUTION } else { FINE_RESOLUTION };
    now.duration_since(SystemTime::UNIX_EPOCH).is_ok_and(|now| now > version.changed_at + resolution)
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    version: FileVersion,
    digest: String,
}

/// The file `digests.json` in a cache directory.
pub struct DigestCache {
    path: PathBuf,
}

impl DigestCache {
    pub fn new(directory: &Path) -> Self {
        Self { path: directory.join("digests.json") }
    }

    /// Returns the SHA-256 digest of `file` in hexadecimal. Fails if the file cannot be read.
    pub fn digest(&self, file: &Path) -> io::Result<String> {
        self.digest_at(file, SystemTime::now())
    }

    fn digest_at(&self, file: &Path, now: SystemTime) -> io::Result<String> {
        let version = FileVersion::of(file)?;
        let mut entries: Vec<Entry> =
            serde_json::from_slice(&fs::read(&self.path).unwrap_or_default()).unwrap_or_default();
        if let Some(entry) = entries.iter().find(|entry| entry.version == version) {
            return Ok(entry.digest.clone());
        }
        let digest = file_digest(file)?;
        if is_settled(version, now) && FileVersion::of(file)? == version {
            entries.push(Entry { version, digest: digest.clone() });
            if let Err(error) = self.store(&entries[entries.len().saturating_sub(MAX_ENTRIES)..]) {
                tracing::debug!(%error, "cannot write {}", self.path.display());
            }
        }
        Ok(digest)
    }

    fn store(&self, entries: &[Entry]) -> io::Result<()> {
        if let Some(directory) = self.path.parent() {
            fs::create_dir_all(directory)?;
        }
        pollux_fs::replace(&self.path, 0o600, &serde_json::to_vec(entries)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_hashed_again_only_after_a_change() {
        let directory = tempfile::tempdir().unwrap();
        let cache = DigestCache::new(&directory.path().join("cache"));
        let file = directory.path().join("root.tar");
        fs::write(&file, "first").unwrap();
        let digest = file_digest(&file).unwrap();
        let changed_at = SystemTime::UNIX_EPOCH + FileVersion::of(&file).unwrap().changed_at;
        assert_eq!(cache.digest_at(&file, changed_at).unwrap(), digest);
        assert!(!cache.path.exists(), "the next write could keep the change time");

        assert_eq!(cache.digest_at(&file, changed_at + 2 * COARSE_RESOLUTION).unwrap(), digest);
        fs::write(&cache.path, fs::read_to_string(&cache.path).unwrap().replace(&digest, "remembered")).unwrap();
        assert_eq!(cache.digest(&file).unwrap(), "remembered");

        let version = FileVersion::of(&file).unwrap();
        while !is_settled(version, SystemTime::now()) {
            std::thread::sleep(FINE_RESOLUTION);
        }
        let modified = file.metadata().unwrap().modified().unwrap();
        fs::write(&file, "other").unwrap();
        fs::File::open(&file).unwrap().set_modified(modified).unwrap();
        assert_eq!(cache.digest(&file).unwrap(), file_digest(&file).unwrap());

        fs::write(&cache.path, "damaged").unwrap();
        assert_eq!(cache.digest(&file).unwrap(), file_digest(&file).unwrap());
    }
}

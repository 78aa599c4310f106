//! The grace period of a witness whose directory was restored from a backup, like that of an NFS server (RFC 8881, 8.4.2).
//!
//! Such a store may have forgotten a takeover, and would grant its generation again to the replica that has lost it. The
//! witness therefore decides no takeover until the daemons have had the time to report, and to kill that replica.
//!
//! A copy of a file has another change time, so an ordinary restart has no grace period. Neither has a restored snapshot of
//! the whole file system.

use crate::directory::DirectoryStore;
use pollux_arbiter::{Claim, Secret, validate_name};
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};
use std::{fs, io};

/// Longer than a daemon waits for a response of the previous witness.
const GRACE_PERIOD: Duration = Duration::from_secs(15);
/// Holds the inode number and the change time that the store's ID file had when a witness last started.
const STAMP_FILE: &str = ".witness";

/// The time in which a witness decides no takeover. The default has ended.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct GracePeriod {
    end: Option<Instant>,
}

impl GracePeriod {
    /// Starts the period at `now`, if the files of `store` were copied since a witness last started with them.
    pub(super) fn start(store: &DirectoryStore, now: Instant) -> io::Result<Self> {
        let earlier = fs::read_to_string(store.id_file().with_file_name(STAMP_FILE)).unwrap_or_default();
        if earlier.is_empty() {
            write_stamp(store);
            return Ok(Self::default());
        }
        if earlier == current_stamp(store)? {
            return Ok(Self::default());
        }
        tracing::warn!("the store's directory is a copy; no takeover is decided for {GRACE_PERIOD:?}");
        Ok(Self { end: Some(now + GRACE_PERIOD) })
    }

    /// Waits for the period's end, and records it. A witness that restarts before that starts a new period.
    pub(super) fn finish(self, store: &DirectoryStore, now: Instant) {
        if let Some(end) = self.end {
            std::thread::sleep(end.saturating_duration_since(now));
            write_stamp(store);
        }
    }

    /// Returns whether `claim` must be repeated later. Starts, exits and recoveries need not.
    pub(super) fn defers(&self, claim: &Claim, now: Instant) -> bool {
        // A start follows a tombstone, whose holder is not a valid name.
        let follows_primary = claim.predecessor.as_ref().is_some_and(|holder| validate_name(holder).is_ok());
        // Only a claim with which a replica runs has a secret.
        let is_takeover = claim.secret != Secret::default() && follows_primary;
        is_takeover && self.end.is_some_and(|end| now < end)
    }
}

fn current_stamp(store: &DirectoryStore) -> io::Result<String> {
    let metadata = store.id_file().metadata()?;
    Ok(format!("{} {}.{:09}\n", metadata.ino(), metadata.ctime(), metadata.ctime_nsec()))
}

/// Only logs an error, because a witness with a full disk still serves reads.
fn write_stamp(store: &DirectoryStore) {
    let path = store.id_file().with_file_name(STAMP_FILE);
    let result = current_stamp(store).and_then(|stamp| pollux_fs::replace(&path, 0o644, stamp.as_bytes()));
    if let Err(error) = result {
        tracing::warn!(%error, "cannot write {}", path.display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_types::Generation;

    #[test]
    fn only_a_copied_store_defers_takeovers() {
        let [original, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        DirectoryStore::init(original.path()).unwrap();
        let now = Instant::now();
        let start = |path| GracePeriod::start(&DirectoryStore::open(path).unwrap(), now).unwrap();
        let exit = Claim::tombstone("db", Generation(1), "a");
        let takeover = Claim { holder: "b".into(), secret: Secret([1; 32]), ..exit.clone() };
        let restart = Claim { predecessor: Some(exit.holder.clone()), ..takeover.clone() };
        for _ in 0..2 {
            assert!(!start(original.path()).defers(&takeover, now));
        }
        for file in fs::read_dir(original.path()).unwrap().flatten() {
            fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
        }
        let grace = start(copy.path());
        assert!(grace.defers(&takeover, now));
        assert!(!grace.defers(&exit, now) && !grace.defers(&restart, now));
        assert!(!grace.defers(&takeover, now + GRACE_PERIOD));
        assert!(start(copy.path()).defers(&takeover, now), "a restart does not end the period");
        grace.finish(&DirectoryStore::open(copy.path()).unwrap(), now + GRACE_PERIOD);
        assert!(!start(copy.path()).defers(&takeover, now));
    }
}

//! The key-value store of the directory back end: one file per version of an entry.
//!
//! An update uses the same test-and-set as the primary election: a complete, synced file is linked to the name of the
//! next version, which fails if that name exists. The writer then removes old versions, oldest first.
//!
//! Invariant: a linked version is valid only if its predecessor still exists or, for a first version, if fewer than
//! [`KEPT_VERSIONS`] newer ones exist. A writer that stalled between reading and linking may reuse a pruned name. It
//! fails this check, removes its file, and reports an unknown outcome.

use super::{DirectoryError, DirectoryStore};
use crate::random::random_bytes;
use pollux_arbiter::kv::{
    Entry, EntryVersion, KvStore, MAX_VALUE_BYTES, Revision, StoreHealth, StoreRevision, WriteOutcome, validate_entry,
    validate_key,
};
use pollux_types::Hint;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

/// Number of versions kept per entry. A listing may miss an entry that is updated this many times while it
/// runs.
const KEPT_VERSIONS: u64 = 8;
/// How often `wait` lists the directory. The interval grows after a change, because another often follows soon.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(125);
/// Maximum size of a version file.
const MAX_FILE_BYTES: u64 = MAX_VALUE_BYTES as u64 + 1024;
/// A listing is retried when a listed file disappears, up to this many attempts.
pub(super) const MAX_LIST_ATTEMPTS: usize = 10;

/// Decoded versions with their inode numbers, by key and revision. Versions are immutable, so they can be
/// cached.
pub(super) type VersionCache = BTreeMap<(String, Revision), (u64, EntryVersion)>;

/// Returns the file name for a version of `key`. It is unambiguous, because keys contain neither `~` nor `@`.
pub(super) fn version_file_name(key: &str, version: impl std::fmt::Display) -> String {
    format!("{}@{version}", file_prefix(key))
}

/// Returns how the names of the version files start whose keys start with `prefix`.
fn file_prefix(prefix: &str) -> String {
    prefix.replace('/', "~")
}

/// Parses the name of a version file into its key and revision.
pub(super) fn parse_version_file_name(name: &str) -> Option<(String, Revision)> {
    let (key, revision) = name.rsplit_once('@')?;
    let key = key.replace('~', "/");
    let revision = revision.parse().ok()?;
    let is_valid = version_file_name(&key, revision) == name && validate_key(&key).is_ok();
    is_valid.then_some((key, Revision(revision)))
}

/// The inode number of each version file, by key and revision.
type Versions = BTreeMap<String, BTreeMap<Revision, u64>>;

impl DirectoryStore {
    fn versions(&self, prefix: &str) -> Result<Versions, DirectoryError> {
        self.check_marker()?;
        self.list_versions(prefix)
    }

    /// Like [`Self::versions`], also for a store that is not active.
    pub(super) fn list_versions(&self, prefix: &str) -> Result<Versions, DirectoryError> {
        let mut versions = Versions::new();
        for (name, inode) in self.list_files(&file_prefix(prefix))? {
            if let Some((key, revision)) = parse_version_file_name(&name).filter(|(key, _)| key.starts_with(prefix)) {
                versions.entry(key).or_default().insert(revision, inode);
            }
        }
        Ok(versions)
    }

    /// Returns a hash of the names and inode numbers of the version files under `prefix`. Every daemon polls this, so it
    /// does not parse the names.
    fn revision(&self, prefix: &str) -> Result<StoreRevision, DirectoryError> {
        self.check_marker()?;
        let mut sum = 0_u64;
        self.visit_files(&file_prefix(prefix), &mut |name, inode| {
            if name.last().is_some_and(u8::is_ascii_digit) && name.contains(&b'@') {
                let mut hasher = DefaultHasher::new();
                (name, inode).hash(&mut hasher);
                sum = sum.wrapping_add(hasher.finish());
            }
        })?;
        Ok(StoreRevision(sum))
    }

    pub(super) fn read_version(&self, key: &str, revision: Revision) -> Result<Option<EntryVersion>, DirectoryError> {
        let name = version_file_name(key, revision.0);
        match self.read_version_file(&name)? {
            Some(version) if (version.key.as_str(), version.revision) != (key, revision) => {
                let reason = format!("it contains version {} of {}", version.revision.0, version.key);
                Err(DirectoryError::Damaged { path: self.path.join(name), reason })
            }
            found => Ok(found),
        }
    }

    fn read_version_file(&self, name: &str) -> Result<Option<EntryVersion>, DirectoryError> {
        let path = || self.path.join(name);
        match self.read_file(name, MAX_FILE_BYTES) {
            Ok(bytes) => match EntryVersion::decode(&bytes) {
                Ok(version) => Ok(Some(version)),
                Err(error) => Err(super::decode_error(path(), error)),
            },
            Err(source) if source.kind() == ErrorKind::NotFound => Ok(None),
            Err(source) => Err(DirectoryError::Io { path: path(), source }),
        }
    }

    /// Lists the directory and reads the newest version of `key`.
    fn newest_version(&self, key: &str) -> Result<Option<EntryVersion>, DirectoryError> {
        for _ in 0..MAX_LIST_ATTEMPTS {
            let versions = self.versions(key)?;
            let newest = versions.get(key).and_then(|versions| versions.keys().next_back());
            let Some(newest) = newest else { return Ok(None) };
            if let Some(version) = self.read_version(key, *newest)? {
                return Ok(Some(version));
            }
        }
        Err(self.contention_error())
    }

    pub(super) fn contention_error(&self) -> DirectoryError {
        let source = io::Error::new(ErrorKind::TimedOut, "files change faster than they can be read");
        DirectoryError::Io { path: self.path.clone(), source }
    }

    /// Replaces `expected` with `new_value`. `writer_id` identifies the request, so a retry after a lost response
    /// returns the original result.
    pub(crate) fn compare_and_swap_as(
        &self,
        writer_id: [u8; 8],
        key: &str,
        expected: Option<&Entry>,
        new_value: Option<&[u8]>,
    ) -> Result<WriteOutcome, DirectoryError> {
        validate_entry(key, new_value.unwrap_or_default())?;
        let newest = self.newest_version(key)?;
        if let Some(own_version) = newest.as_ref().filter(|newest| newest.writer == writer_id) {
            self.sync_directory()?;
            return Ok(WriteOutcome::Committed(own_version.revision));
        }
        if newest.as_ref().and_then(EntryVersion::entry).as_ref() != expected {
            return Ok(self
                .find_own_revision(writer_id, key, expected)?
                .map_or(WriteOutcome::Conflict, WriteOutcome::Committed));
        }
        let revision = Revision(newest.as_ref().map_or(0, |newest| newest.revision.0) + 1);
        let version = EntryVersion { key: key.into(), revision, writer: writer_id, value: new_value.map(Into::into) };
        let name = version_file_name(key, revision.0);
        match self.create_file(&name, &version.encode()) {
            Err(DirectoryError::Io { source, .. }) if source.kind() == ErrorKind::AlreadyExists => {
                // The file may be this very version, if the mount lost the reply and retransmitted the
                // `link`.
                match self.read_version(key, revision)? {
                    Some(found) if found == version => {}
                    Some(_) => return Ok(WriteOutcome::Conflict),
                    None => return Err(self.conflict_error(key)),
                }
            }
            result => result?,
        }
        if !self.is_valid_successor(&version, newest.as_ref())? {
            self.unlink(&name)?;
            return Err(self.conflict_error(key));
        }
        self.check_marker()?;
        self.sync_directory()?;
        self.prune_versions(key, revision);
        Ok(WriteOutcome::Committed(revision))
    }

    /// Returns the revision with which `writer_id` replaced `expected`, in case later updates have already followed it.
    fn find_own_revision(
        &self,
        writer_id: [u8; 8],
        key: &str,
        expected: Option<&Entry>,
    ) -> Result<Option<Revision>, DirectoryError> {
        let kept = self.versions(key)?.remove(key).unwrap_or_default();
        let is_next_revision =
            |revision: &Revision| expected.is_none_or(|expected| revision.0 == expected.revision.0 + 1);
        for revision in kept.into_keys().filter(is_next_revision) {
            if self.read_version(key, revision)?.is_some_and(|version| version.writer == writer_id) {
                return Ok(Some(revision));
            }
        }
        Ok(None)
    }

    /// Returns whether the newly linked `version` really follows `predecessor`, and does not reuse the name of a pruned
    /// version.
    fn is_valid_successor(
        &self,
        version: &EntryVersion,
        predecessor: Option<&EntryVersion>,
    ) -> Result<bool, DirectoryError> {
        if let Some(predecessor) = predecessor {
            return Ok(self.read_version(&predecessor.key, predecessor.revision)?.as_ref() == Some(predecessor));
        }
        let versions = self.versions(&version.key)?;
        let newest = versions.get(&version.key).and_then(|versions| versions.keys().next_back());
        Ok(newest.is_some_and(|newest| newest.0 < version.revision.0 + KEPT_VERSIONS))
    }

    fn conflict_error(&self, key: &str) -> DirectoryError {
        DirectoryError::ConcurrentUpdate { path: self.path.clone(), key: key.into() }
    }

    /// Removes all but the last [`KEPT_VERSIONS`] versions, oldest first. After a failure, the next update
    /// tries again.
    fn prune_versions(&self, key: &str, newest: Revision) {
        let versions = self.versions(key).ok().and_then(|mut versions| versions.remove(key));
        let mut old = versions.unwrap_or_default().into_keys().filter(|old| old.0 + KEPT_VERSIONS <= newest.0);
        if let Err(error) = old.try_for_each(|old| self.unlink(&version_file_name(key, old.0))) {
            tracing::debug!(%error, key, "cannot prune old versions of an entry");
        }
    }

    /// Removes all versions of entries whose deletion has expired.
    pub(super) fn sweep_entries(&self) -> Result<usize, DirectoryError> {
        let mut removed = 0;
        for (key, versions) in self.versions("")? {
            let Some(newest) = versions.keys().next_back() else { continue };
            let is_tombstone = self.read_version(&key, *newest)?.is_some_and(|version| version.value.is_none());
            if is_tombstone && self.is_expired(&version_file_name(&key, newest.0))? {
                versions.keys().try_for_each(|old| self.unlink(&version_file_name(&key, old.0)))?;
                removed += versions.len();
            }
        }
        Ok(removed)
    }
}

impl KvStore for DirectoryStore {
    type Error = DirectoryError;

    fn get(&mut self, key: &str) -> Result<Option<Entry>, DirectoryError> {
        Ok(self.newest_version(key)?.and_then(|version| version.entry()))
    }

    fn list(&mut self, prefix: &str) -> Result<(Vec<Entry>, StoreRevision), DirectoryError> {
        'listing: for _ in 0..MAX_LIST_ATTEMPTS {
            // Read first, so that a change during the listing ends the next wait.
            let store_revision = self.revision(prefix)?;
            let versions = self.versions(prefix)?;
            let mut listed = VersionCache::new();
            for (key, versions) in &versions {
                let Some((revision, inode)) = versions.iter().next_back() else { continue };
                let cache_key = (key.clone(), *revision);
                let cached = self.version_cache.remove(&cache_key).filter(|(cached, _)| cached == inode);
                let version = match cached {
                    Some((_, version)) => version,
                    None => match self.read_version(key, *revision) {
                        Ok(Some(version)) => version,
                        Ok(None) => continue 'listing,
                        // One damaged entry must not hide the others.
                        Err(error @ (DirectoryError::Damaged { .. } | DirectoryError::OtherVersion { .. })) => {
                            tracing::warn!(error = %error.to_line(), "skipping an entry");
                            continue;
                        }
                        Err(error) => return Err(error),
                    },
                };
                listed.insert(cache_key, (*inode, version));
            }
            let entries = listed.values().filter_map(|(_, version)| version.entry()).collect();
            // Keep the cached versions of other prefixes, because callers list several prefixes in turn.
            self.version_cache.retain(|(key, _), _| !key.starts_with(prefix));
            self.version_cache.append(&mut listed);
            return Ok((entries, store_revision));
        }
        Err(self.contention_error())
    }

    fn compare_and_swap(
        &mut self,
        key: &str,
        expected: Option<&Entry>,
        new_value: Option<&[u8]>,
    ) -> Result<WriteOutcome, DirectoryError> {
        let writer_id = random_bytes().map_err(|source| DirectoryError::Io { path: self.path.clone(), source })?;
        self.compare_and_swap_as(writer_id, key, expected, new_value)
    }

    fn wait(&mut self, prefix: &str, last: StoreRevision, timeout: Duration) -> Result<StoreRevision, DirectoryError> {
        let started = Instant::now();
        loop {
            let revision = self.revision(prefix)?;
            let remaining = timeout.saturating_sub(started.elapsed());
            if revision != last {
                self.changed_at = Some(Instant::now());
            }
            if revision != last || remaining.is_zero() {
                return Ok(revision);
            }
            let interval = self.changed_at.map_or(MAX_POLL_INTERVAL, |at| at.elapsed() / 4);
            std::thread::sleep(remaining.min(interval.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)));
        }
    }

    fn compact(&mut self) -> Result<(), DirectoryError> {
        self.sweep().map(drop)
    }

    fn health(&mut self) -> StoreHealth {
        let usage = rustix::fs::fstatvfs(&*self.directory()).ok().map(|stat| {
            let used = stat.f_blocks.saturating_sub(stat.f_bfree);
            (used.saturating_mul(stat.f_frsize), used.saturating_add(stat.f_bavail).saturating_mul(stat.f_frsize))
        });
        StoreHealth { usage, ..StoreHealth::default() }
    }
}

#[cfg(test)]
mod tests;

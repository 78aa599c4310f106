//! The registry in an arbiter's folder: a file for each version of an entry, and one for each who is alive.
//!
//! A change is the same test-and-set as a claim: a complete, synced file is linked to the name of the version after the one
//! that was read, which fails if that name is taken. Whoever writes a version removes the ones far behind it, oldest
//! first. Invariant: a version that was linked counts only if the one before it is still there, or has not been there long
//! enough to have been removed ([`KEPT`]). A writer that slept between reading and linking finds neither, takes its file
//! away, and says that nothing is known.
//!
//! Beats are files that are replaced and not synced. A mount's caches forget a folder when its host writes there, so
//! whoever beats reads the others' beats as they are.

use super::{ArbiterError, FileArbiter, UNFINISHED};
use crate::random::random_bytes;
use pollux_arbiter::registry::{
    Change, Entry, Mark, Registry, Revision, VALUE_BYTES_MAX, Version, validate_entry, validate_key,
};
use pollux_arbiter::validate_name;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

/// Versions of an entry that stay. A listing that takes so long that an entry is written this often meanwhile may miss it.
const KEPT: u64 = 8;
/// What stands in the place of a version's number in the name of a beat.
const BEAT: &str = "beat";
/// How often a folder is listed while somebody waits.
const LIST_EVERY: Duration = Duration::from_millis(100);
/// Longest file of a version.
const FILE_BYTES_MAX: u64 = VALUE_BYTES_MAX as u64 + 1024;
/// A listing is begun again if what it names is gone, this often.
const LISTINGS_MAX: usize = 10;

/// Versions that were read, by file: a version never changes.
pub(super) type Read = BTreeMap<(String, Revision), (u64, Version)>;

/// The file of `key`'s version. No name has `~` or `@` in it.
fn name_of(key: &str, version: impl std::fmt::Display) -> String {
    format!("{}@{version}", key.replace('/', "~"))
}

/// The entry that the file `name` is a version of, and which one.
fn version_of(name: &str) -> Option<(String, Revision)> {
    let (key, revision) = name.rsplit_once('@')?;
    let (key, revision) = (key.replace('~', "/"), revision.parse().ok()?);
    let is_it = name_of(&key, revision) == name && validate_key(&key).is_ok();
    is_it.then_some((key, Revision(revision)))
}

/// The versions in a folder by number, each with its file's inode.
type Versions = BTreeMap<String, BTreeMap<Revision, u64>>;

impl FileArbiter {
    fn versions(&self, prefix: &str) -> Result<Versions, ArbiterError> {
        self.check_marker()?;
        let mut versions = Versions::new();
        for (name, inode) in self.files()? {
            if let Some((key, revision)) = version_of(&name).filter(|(key, _)| key.starts_with(prefix)) {
                versions.entry(key).or_default().insert(revision, inode);
            }
        }
        Ok(versions)
    }

    fn version(&self, key: &str, revision: Revision) -> Result<Option<Version>, ArbiterError> {
        let name = name_of(key, revision.0);
        match self.version_file(&name)? {
            Some(version) if (version.key.as_str(), version.revision) != (key, revision) => {
                let what = format!("it is version {} of {}", version.revision.0, version.key);
                Err(ArbiterError::Damaged { path: self.path.join(name), what })
            }
            found => Ok(found),
        }
    }

    fn version_file(&self, name: &str) -> Result<Option<Version>, ArbiterError> {
        let path = || self.path.join(name);
        match self.bytes(name, FILE_BYTES_MAX) {
            Ok(bytes) => match Version::decode(&bytes) {
                Ok(version) => Ok(Some(version)),
                Err(error) => Err(ArbiterError::Damaged { path: path(), what: error.to_string() }),
            },
            Err(source) if source.kind() == ErrorKind::NotFound => Ok(None),
            Err(source) => Err(ArbiterError::Io { path: path(), source }),
        }
    }

    /// The newest version of an entry, by a listing and then by its file.
    fn newest_version(&self, key: &str) -> Result<Option<Version>, ArbiterError> {
        for _ in 0..LISTINGS_MAX {
            let versions = self.versions(key)?;
            let newest = versions.get(key).and_then(|versions| versions.keys().next_back());
            let Some(newest) = newest else { return Ok(None) };
            if let Some(version) = self.version(key, *newest)? {
                return Ok(Some(version));
            }
        }
        Err(self.restless())
    }

    fn restless(&self) -> ArbiterError {
        let source = io::Error::new(ErrorKind::TimedOut, "its files change faster than they are read");
        ArbiterError::Io { path: self.path.clone(), source }
    }

    /// Compares and writes. `writer`: whoever asks again with the same one, having heard no answer, is told of its own
    /// change.
    pub(crate) fn change_by(
        &self,
        writer: [u8; 8],
        key: &str,
        before: Option<&Entry>,
        after: Option<&[u8]>,
    ) -> Result<Change, ArbiterError> {
        validate_entry(key, after.unwrap_or_default())?;
        let newest = self.newest_version(key)?;
        if let Some(own) = newest.as_ref().filter(|newest| newest.writer == writer) {
            self.sync_folder()?;
            return Ok(Change::Made(own.revision));
        }
        if newest.as_ref().and_then(Version::entry).as_ref() != before {
            return Ok(self.made_by(writer, key, before)?.map_or(Change::Refused, Change::Made));
        }
        let revision = Revision(newest.as_ref().map_or(0, |newest| newest.revision.0) + 1);
        let version = Version { key: key.into(), revision, writer, value: after.map(Into::into) };
        let name = name_of(key, revision.0);
        match self.put(&name, &version.encode()) {
            Err(ArbiterError::Io { source, .. }) if source.kind() == ErrorKind::AlreadyExists => {
                // Perhaps this very version: a mounted folder's answer may be lost, and the question asked again.
                match self.version(key, revision)? {
                    Some(found) if found == version => {}
                    Some(_) => return Ok(Change::Refused),
                    None => return Err(self.overtaken(key)),
                }
            }
            put => put?,
        }
        if !self.counts(&version, newest.as_ref())? {
            self.unlink(&name)?;
            return Err(self.overtaken(key));
        }
        self.sync_folder()?;
        self.forget_versions(key, revision);
        Ok(Change::Made(revision))
    }

    /// Which version of an entry `writer` has made of `before`, if it did so before others made theirs of that.
    fn made_by(
        &self,
        writer: [u8; 8],
        key: &str,
        before: Option<&Entry>,
    ) -> Result<Option<Revision>, ArbiterError> {
        let kept = self.versions(key)?.remove(key).unwrap_or_default();
        let follows = |revision: &Revision| before.is_none_or(|before| revision.0 == before.revision.0 + 1);
        for revision in kept.into_keys().filter(follows) {
            if self.version(key, revision)?.is_some_and(|version| version.writer == writer) {
                return Ok(Some(revision));
            }
        }
        Ok(None)
    }

    /// Whether `version`, which was linked a moment ago, follows `before` and no version that is gone.
    fn counts(&self, version: &Version, before: Option<&Version>) -> Result<bool, ArbiterError> {
        if let Some(before) = before {
            return Ok(self.version(&before.key, before.revision)?.as_ref() == Some(before));
        }
        let versions = self.versions(&version.key)?;
        let newest = versions.get(&version.key).and_then(|versions| versions.keys().next_back());
        Ok(newest.is_some_and(|newest| newest.0 < version.revision.0 + KEPT))
    }

    fn overtaken(&self, key: &str) -> ArbiterError {
        ArbiterError::Overtaken { path: self.path.clone(), key: key.into() }
    }

    /// Removes what is far behind the newest version, oldest first. What stays for now goes with the next change.
    fn forget_versions(&self, key: &str, newest: Revision) {
        let versions = self.versions(key).ok().and_then(|mut versions| versions.remove(key));
        let mut old = versions.unwrap_or_default().into_keys().filter(|old| old.0 + KEPT <= newest.0);
        if let Err(error) = old.try_for_each(|old| self.unlink(&name_of(key, old.0))) {
            tracing::debug!(%error, key, "old versions of an entry stay for now");
        }
    }

    /// Removes what says of an entry that it was removed, and who has not said anything, for a long time.
    pub(super) fn sweep_registry(&self) -> Result<usize, ArbiterError> {
        let mut removed = 0;
        for (name, _) in self.files()? {
            if name.ends_with(&format!("@{BEAT}")) && self.is_old(&name)? {
                self.unlink(&name)?;
                removed += 1;
            }
        }
        for (key, versions) in self.versions("")? {
            let Some(newest) = versions.keys().next_back() else { continue };
            let gone = self.version(&key, *newest)?.is_some_and(|version| version.value.is_none());
            if gone && self.is_old(&name_of(&key, newest.0))? {
                versions.keys().try_for_each(|old| self.unlink(&name_of(&key, old.0)))?;
                removed += versions.len();
            }
        }
        Ok(removed)
    }
}

fn mark_of(versions: &Versions) -> Mark {
    let mut hasher = DefaultHasher::new();
    for (key, versions) in versions {
        (key, versions.iter().next_back()).hash(&mut hasher);
    }
    Mark(hasher.finish())
}

impl Registry for FileArbiter {
    type Error = ArbiterError;

    fn get(&mut self, key: &str) -> Result<Option<Entry>, ArbiterError> {
        Ok(self.newest_version(key)?.and_then(|version| version.entry()))
    }

    fn list(&mut self, prefix: &str) -> Result<(Vec<Entry>, Mark), ArbiterError> {
        'listing: for _ in 0..LISTINGS_MAX {
            let versions = self.versions(prefix)?;
            let mut read = Read::new();
            for (key, versions) in &versions {
                let Some((revision, inode)) = versions.iter().next_back() else { continue };
                let place = (key.clone(), *revision);
                let known = self.read.remove(&place).filter(|(known, _)| known == inode);
                let version = match known {
                    Some((_, version)) => version,
                    None => match self.version(key, *revision) {
                        Ok(Some(version)) => version,
                        Ok(None) => continue 'listing,
                        // The others are as good as they were.
                        Err(error @ ArbiterError::Damaged { .. }) => {
                            tracing::warn!(%error, "an entry is left out");
                            continue;
                        }
                        Err(error) => return Err(error),
                    },
                };
                read.insert(place, (*inode, version));
            }
            let entries = read.values().filter_map(|(_, version)| version.entry()).collect();
            // What was read for other prefixes stays known: whoever lists one lists the others, too.
            self.read.retain(|(key, _), _| !key.starts_with(prefix));
            self.read.append(&mut read);
            return Ok((entries, mark_of(&versions)));
        }
        Err(self.restless())
    }

    fn change(
        &mut self,
        key: &str,
        before: Option<&Entry>,
        after: Option<&[u8]>,
    ) -> Result<Change, ArbiterError> {
        let writer = random_bytes().map_err(|source| ArbiterError::Io { path: self.path.clone(), source })?;
        self.change_by(writer, key, before, after)
    }

    fn wait(&mut self, prefix: &str, seen: Mark, patience: Duration) -> Result<(), ArbiterError> {
        let begun = Instant::now();
        while mark_of(&self.versions(prefix)?) == seen {
            let Some(left) = patience.checked_sub(begun.elapsed()).filter(|left| !left.is_zero()) else {
                break;
            };
            std::thread::sleep(left.min(LIST_EVERY));
        }
        Ok(())
    }

    fn beat(&mut self, who: &str, says: &[u8]) -> Result<(), ArbiterError> {
        validate_name(who).map_err(pollux_arbiter::registry::EntryError::from)?;
        validate_entry(who, says)?;
        self.check_marker()?;
        let (revision, value) = (Revision::default(), Some(says.to_vec()));
        let version = Version { key: who.into(), revision, writer: [0; 8], value };
        self.replace_file(&name_of(who, BEAT), &version.encode())
    }

    fn beats(&mut self) -> Result<Vec<(String, Vec<u8>)>, ArbiterError> {
        self.check_marker()?;
        let mut names: Vec<_> = self.files()?.into_iter().map(|(name, _)| name).collect();
        names.retain(|name| !name.starts_with(UNFINISHED) && name.ends_with(&format!("@{BEAT}")));
        names.sort();
        let mut beats = Vec::new();
        for name in names {
            match self.version_file(&name) {
                Ok(beat) => beats.extend(beat.and_then(|beat| Some((beat.key, beat.value?)))),
                // It was not synced: a power loss of the storage may leave anything. The next one replaces it.
                Err(ArbiterError::Damaged { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(beats)
    }
}

#[cfg(test)]
mod tests;

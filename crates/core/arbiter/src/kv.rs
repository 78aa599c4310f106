//! The cluster's key-value store: small entries that change by compare-and-swap.
//!
//! Invariant: an error means that the outcome is unknown. The write may have been committed, so the caller must read
//! again. Only [`WriteOutcome::Conflict`] guarantees that nothing was written.
//!
//! A read may be stale, because a store such as a network file system has caches, and another host may write
//! immediately afterwards. Only a committed write proves that a condition held, so callers pass the entry that they
//! read to [`KvStore::compare_and_swap`].
//!
//! This interface provides no mutual exclusion: primary election ([`crate::Arbiter`]) decides which host may run a
//! workload.
//!
//! `pollux-cluster` defines the content of the entries.

pub mod conformance;
mod version;

pub use version::EntryVersion;

use crate::{NameError, validate_name};
use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

/// Maximum key length in bytes.
pub const MAX_KEY_BYTES: usize = 200;
/// Maximum length of an entry value in bytes.
pub const MAX_VALUE_BYTES: usize = 256 * 1024;
/// A valid key with which no entry's key starts. Reading it shows at little cost whether the store responds.
pub const ABSENT_KEY: &str = "-";

/// Revision of an entry, assigned by the store. A store restored from an old copy may reuse revisions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Revision(pub u64);

/// Identifies the state of the store at the time of a listing. If two values differ, an entry may have
/// changed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct StoreRevision(pub u64);

/// An entry as it was read.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Entry {
    /// Components joined by `/`. Each component must pass [`validate_name`].
    pub key: String,
    pub value: Vec<u8>,
    /// Revision of the write that produced this value.
    pub revision: Revision,
}

/// The result of a compare-and-swap.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum WriteOutcome {
    /// The write is durable across a power loss of the store. Contains the new revision.
    Committed(Revision),
    /// Nothing was written, because the entry changed after it was read. Read it again.
    Conflict,
}

/// The condition of a store's servers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StoreHealth {
    /// `HOST:PORT` of each server, and whether it responds. A majority is needed. Empty for a directory.
    pub members: Vec<(String, bool)>,
    /// Why the store refuses writes.
    pub fault: Option<String>,
    /// The space that the store uses and its limit in bytes, if known.
    pub usage: Option<(u64, u64)>,
}

/// A store of entries. Implemented for a directory, a witness, etcd and the API server of Kubernetes.
///
/// An operation fails if the store cannot be reached or refuses it. A write that has failed may still have been
/// applied. A lost race is not an error, but [`WriteOutcome::Conflict`].
pub trait KvStore {
    /// A failure that leaves the outcome unknown.
    type Error;

    /// Returns the entry for `key`, if it exists.
    ///
    /// Fails if the entry is corrupt, or as described at [`KvStore`].
    fn get(&mut self, key: &str) -> Result<Option<Entry>, Self::Error>;

    /// Returns the entries whose keys start with `prefix`, sorted by key, and the revision to pass to
    /// [`KvStore::wait`]. Skips corrupt entries, for which [`KvStore::get`] returns an error.
    ///
    /// Fails as described at [`KvStore`].
    fn list(&mut self, prefix: &str) -> Result<(Vec<Entry>, StoreRevision), Self::Error>;

    /// Sets `key` to `new_value` if the entry still equals `expected`. An `expected` of `None` requires that
    /// the entry does not exist. A `new_value` of `None` removes the entry.
    ///
    /// Fails if [`validate_entry`] rejects the key or the value, if the stored entry is corrupt, or as described at
    /// [`KvStore`].
    fn compare_and_swap(
        &mut self,
        key: &str,
        expected: Option<&Entry>,
        new_value: Option<&[u8]>,
    ) -> Result<WriteOutcome, Self::Error>;

    /// Waits up to `timeout` for a change under `prefix` since `revision`, which a listing or an earlier wait has
    /// returned. Returns `revision` if nothing has changed, and otherwise the revision for the next wait.
    ///
    /// Fails as described at [`KvStore`]. The end of `timeout` is not an error.
    fn wait(&mut self, prefix: &str, revision: StoreRevision, timeout: Duration) -> Result<StoreRevision, Self::Error>;

    /// Returns whether each entry burdens a system that others share, so that a log should keep few.
    fn has_costly_entries(&self) -> bool {
        false
    }

    /// Discards history that is no longer needed. Call it every few minutes on the same client.
    ///
    /// Fails as described at [`KvStore`].
    fn compact(&mut self) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Asks the store's servers about their condition.
    fn health(&mut self) -> StoreHealth {
        StoreHealth::default()
    }

    /// Creates an entry if it does not exist.
    ///
    /// Fails as [`KvStore::compare_and_swap`] does.
    fn create(&mut self, key: &str, value: &[u8]) -> Result<WriteOutcome, Self::Error> {
        self.compare_and_swap(key, None, Some(value))
    }

    /// Replaces an entry if it is unchanged since it was read.
    ///
    /// Fails as [`KvStore::compare_and_swap`] does.
    fn replace(&mut self, expected: &Entry, value: &[u8]) -> Result<WriteOutcome, Self::Error> {
        self.compare_and_swap(&expected.key, Some(expected), Some(value))
    }

    /// Removes an entry if it is unchanged since it was read.
    ///
    /// Fails as [`KvStore::compare_and_swap`] does.
    fn remove(&mut self, expected: &Entry) -> Result<WriteOutcome, Self::Error> {
        self.compare_and_swap(&expected.key, Some(expected), None)
    }
}

/// Why an entry is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum EntryError {
    /// The key is too long.
    #[error("key is longer than {MAX_KEY_BYTES} bytes")]
    KeyLength,
    /// A component of the key is not a valid name.
    #[error("cannot use this name in a store key: {0}")]
    Name(#[from] NameError),
    /// The value is too long.
    #[error("value has {0} bytes, but the maximum is {MAX_VALUE_BYTES}")]
    ValueLength(usize),
}

/// Checks the length and the components of a key.
///
/// Fails with `KeyLength` if the key is too long, and with `Name` if a component is not a valid name.
pub fn validate_key(key: &str) -> Result<(), EntryError> {
    if key.len() > MAX_KEY_BYTES {
        return Err(EntryError::KeyLength);
    }
    Ok(key.split('/').try_for_each(validate_name)?)
}

/// Checks a key and the length of its value.
///
/// Fails as [`validate_key`] does, and with `ValueLength` if the value is too long.
pub fn validate_entry(key: &str, value: &[u8]) -> Result<(), EntryError> {
    validate_key(key)?;
    if value.len() > MAX_VALUE_BYTES { Err(EntryError::ValueLength(value.len())) } else { Ok(()) }
}

/// An in-memory key-value store, used by the witness and the simulator. Its `wait` returns immediately.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct MemoryKvStore {
    /// Number of committed writes, over all entries.
    last_revision: Revision,
    entries: BTreeMap<String, Entry>,
}

impl MemoryKvStore {
    /// Restores a store from its saved revision and entries.
    #[must_use]
    pub fn restore(newest: Revision, entries: Vec<Entry>) -> Self {
        let newest = entries.iter().map(|entry| entry.revision).fold(newest, Ord::max);
        let entries = entries.into_iter().map(|entry| (entry.key.clone(), entry)).collect();
        Self { last_revision: newest, entries }
    }

    /// Returns the revision of the last write.
    #[must_use]
    pub fn last_revision(&self) -> Revision {
        self.last_revision
    }

    /// Returns all entries, sorted by key.
    pub fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values()
    }

    /// Returns whether a compare-and-swap with `expected` would succeed.
    #[must_use]
    pub fn is_current(&self, key: &str, expected: Option<&Entry>) -> bool {
        self.entries.get(key) == expected
    }
}

impl KvStore for MemoryKvStore {
    type Error = EntryError;

    fn get(&mut self, key: &str) -> Result<Option<Entry>, EntryError> {
        Ok(self.entries.get(key).cloned())
    }

    fn list(&mut self, prefix: &str) -> Result<(Vec<Entry>, StoreRevision), EntryError> {
        let tail = self.entries.range(prefix.to_string()..);
        let matching = tail.take_while(|(key, _)| key.starts_with(prefix)).map(|(_, entry)| entry.clone());
        Ok((matching.collect(), StoreRevision(self.last_revision.0)))
    }

    fn compare_and_swap(
        &mut self,
        key: &str,
        expected: Option<&Entry>,
        new_value: Option<&[u8]>,
    ) -> Result<WriteOutcome, EntryError> {
        validate_entry(key, new_value.unwrap_or_default())?;
        if !self.is_current(key, expected) {
            return Ok(WriteOutcome::Conflict);
        }
        self.last_revision.0 += 1;
        let revision = self.last_revision;
        match new_value {
            Some(value) => {
                let entry = Entry { key: key.into(), value: value.into(), revision };
                self.entries.insert(key.into(), entry);
            }
            None => drop(self.entries.remove(key)),
        }
        Ok(WriteOutcome::Committed(revision))
    }

    fn wait(&mut self, _: &str, _: StoreRevision, _: Duration) -> Result<StoreRevision, EntryError> {
        Ok(StoreRevision(self.last_revision.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_value_lengths_are_validated() {
        for good in ["a", "workloads/castor", "hosts/a.b/x_1"] {
            assert_eq!(validate_key(good), Ok(()), "{good}");
        }
        for bad in ["", "/", "a/", "/a", "a//b", "a/../b", "a b", "a~b", "a@1", &"x/".repeat(120)] {
            assert!(validate_key(bad).is_err(), "{bad}");
        }
        let oversized_value = alloc::vec![0; MAX_VALUE_BYTES + 1];
        assert_eq!(validate_entry("a", &oversized_value), Err(EntryError::ValueLength(MAX_VALUE_BYTES + 1)));
        assert_eq!(
            MemoryKvStore::default().create("a", &oversized_value[1..]),
            Ok(WriteOutcome::Committed(Revision(1)))
        );
    }

    #[test]
    fn restored_store_continues_revision_count() {
        let mut store = MemoryKvStore::default();
        for key in ["a", "b"] {
            assert!(matches!(store.create(key, b"1"), Ok(WriteOutcome::Committed(_))));
        }
        let [a, b] = ["a", "b"].map(|key| store.get(key).expect("read the entry").expect("the entry exists"));
        assert!(matches!(store.remove(&b), Ok(WriteOutcome::Committed(Revision(3)))));
        let mut restored = MemoryKvStore::restore(store.last_revision(), store.iter().cloned().collect());
        assert_eq!(restored, store);
        assert_eq!(restored.replace(&a, b"2"), Ok(WriteOutcome::Committed(Revision(4))));
    }
}

//! What the hosts of a cluster tell each other, beside the claims: small entries with names, each changed only by who
//! has read it as it is, and beats that say who is alive.
//!
//! Invariant: an error is "nothing is known" and never "no". What was to be written may stand there all the same: whoever
//! gets one reads again. Only [`Change::Refused`] says that nothing was written.
//!
//! A read may be as old as the store's caches are (a mounted folder has some), and another host may write right behind
//! it. Only a change that was made proves anything: what must hold is written with what was read ([`Registry::change`]).
//!
//! Nothing here excludes anybody: who may run a VM is a claim's matter ([`crate::Arbiter`]). A beat is for finding out who
//! is up. It is judged by the own clock of whoever listens, since it saw the last other one; no time stands in it.
//!
//! Not here: storage; what the entries say (`pollux-cluster`).

#[cfg(any(test, feature = "conformance"))]
pub mod conformance;
mod version;

pub use version::Version;

use crate::{NameError, validate_name};
use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

/// Longest key, in bytes.
pub const KEY_BYTES_MAX: usize = 200;
/// Longest value of an entry or a beat, in bytes.
pub const VALUE_BYTES_MAX: usize = 256 * 1024;

/// Which change of an entry this is, as its store counts. A store that was restored from an old copy may count the same
/// numbers again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Revision(pub u64);

/// What stood in a store when it was listed. Two that differ: something may have changed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Mark(pub u64);

/// An entry as it was read.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Entry {
    /// Its name: names as of VMs, joined by `/`.
    pub key: String,
    /// What it says.
    pub value: Vec<u8>,
    /// Which change made it so.
    pub revision: Revision,
}

/// What became of a change.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Change {
    /// It was made, and outlives a power loss of the store. The entry's revision now.
    Made(Revision),
    /// Nothing was written: the entry is not as it was read. Read it again.
    Refused,
}

/// A store of entries and beats: a folder, a witness, a cluster's store.
pub trait Registry {
    /// Why nothing is known.
    type Error;

    /// One entry, if it is there.
    fn get(&mut self, key: &str) -> Result<Option<Entry>, Self::Error>;

    /// All entries whose keys begin like this, by key; and what to wait with. One that is damaged is left out, and asked for
    /// alone it is an error.
    fn list(&mut self, prefix: &str) -> Result<(Vec<Entry>, Mark), Self::Error>;

    /// Compare and write: makes `key` say `after` (`None`: removes it) if it still is as it was read (`None`: not there).
    fn change(
        &mut self,
        key: &str,
        before: Option<&Entry>,
        after: Option<&[u8]>,
    ) -> Result<Change, Self::Error>;

    /// Waits until an entry whose key begins like this may have changed since `seen` was listed, and no longer than
    /// `patience`. It may return early and say nothing of what it knows: whoever waits lists again, each time.
    fn wait(&mut self, prefix: &str, seen: Mark, patience: Duration) -> Result<(), Self::Error>;

    /// `who` is alive, and says this. What it said before is gone. A beat may be forgotten at any time, and is some time
    /// after the last one.
    fn beat(&mut self, who: &str, says: &[u8]) -> Result<(), Self::Error>;

    /// What everybody said last, by name. That somebody is missing is no news of it.
    fn beats(&mut self) -> Result<Vec<(String, Vec<u8>)>, Self::Error>;

    /// Makes an entry that is not there.
    fn create(&mut self, key: &str, value: &[u8]) -> Result<Change, Self::Error> {
        self.change(key, None, Some(value))
    }

    /// Changes an entry that still is as it was read.
    fn replace(&mut self, before: &Entry, value: &[u8]) -> Result<Change, Self::Error> {
        self.change(&before.key, Some(before), Some(value))
    }

    /// Removes an entry that still is as it was read.
    fn remove(&mut self, before: &Entry) -> Result<Change, Self::Error> {
        self.change(&before.key, Some(before), None)
    }
}

/// Why an entry will not do.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum EntryError {
    /// The key is too long.
    #[error("a key has at most {KEY_BYTES_MAX} bytes")]
    KeyLength,
    /// A part of the key is no name.
    #[error("a key is names joined by '/': {0}")]
    Name(#[from] NameError),
    /// The value is too long.
    #[error("a value has at most {VALUE_BYTES_MAX} bytes, not {0}")]
    ValueLength(usize),
}

/// Checks an entry's key.
pub fn validate_key(key: &str) -> Result<(), EntryError> {
    if key.len() > KEY_BYTES_MAX {
        return Err(EntryError::KeyLength);
    }
    Ok(key.split('/').try_for_each(validate_name)?)
}

/// Checks what is to be written.
pub fn validate_entry(key: &str, value: &[u8]) -> Result<(), EntryError> {
    validate_key(key)?;
    if value.len() > VALUE_BYTES_MAX { Err(EntryError::ValueLength(value.len())) } else { Ok(()) }
}

/// A registry in memory: what a witness keeps and a simulator uses. It waits for nothing.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Entries {
    /// Counts the changes of all entries.
    newest: Revision,
    entries: BTreeMap<String, Entry>,
    beats: BTreeMap<String, Vec<u8>>,
}

impl Entries {
    /// What was kept of a registry: its entries, and how often any was changed.
    #[must_use]
    pub fn restore(newest: Revision, entries: Vec<Entry>) -> Self {
        let newest = entries.iter().map(|entry| entry.revision).fold(newest, Ord::max);
        let entries = entries.into_iter().map(|entry| (entry.key.clone(), entry)).collect();
        Self { newest, entries, beats: BTreeMap::new() }
    }

    /// How often any entry was changed.
    #[must_use]
    pub fn newest(&self) -> Revision {
        self.newest
    }

    /// All entries, by key.
    pub fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values()
    }

    /// Whether a change would be made.
    #[must_use]
    pub fn allows(&self, key: &str, before: Option<&Entry>) -> bool {
        self.entries.get(key) == before
    }
}

impl Registry for Entries {
    type Error = EntryError;

    fn get(&mut self, key: &str) -> Result<Option<Entry>, EntryError> {
        Ok(self.entries.get(key).cloned())
    }

    fn list(&mut self, prefix: &str) -> Result<(Vec<Entry>, Mark), EntryError> {
        let from = self.entries.range(prefix.to_string()..);
        let found = from.take_while(|(key, _)| key.starts_with(prefix)).map(|(_, entry)| entry.clone());
        Ok((found.collect(), Mark(self.newest.0)))
    }

    fn change(
        &mut self,
        key: &str,
        before: Option<&Entry>,
        after: Option<&[u8]>,
    ) -> Result<Change, EntryError> {
        validate_entry(key, after.unwrap_or_default())?;
        if !self.allows(key, before) {
            return Ok(Change::Refused);
        }
        self.newest.0 += 1;
        let revision = self.newest;
        match after {
            Some(value) => {
                let entry = Entry { key: key.into(), value: value.into(), revision };
                self.entries.insert(key.into(), entry);
            }
            None => drop(self.entries.remove(key)),
        }
        Ok(Change::Made(revision))
    }

    fn wait(&mut self, _: &str, _: Mark, _: Duration) -> Result<(), EntryError> {
        Ok(())
    }

    fn beat(&mut self, who: &str, says: &[u8]) -> Result<(), EntryError> {
        validate_name(who)?;
        validate_entry(who, says)?;
        self.beats.insert(who.into(), says.into());
        Ok(())
    }

    fn beats(&mut self) -> Result<Vec<(String, Vec<u8>)>, EntryError> {
        Ok(self.beats.iter().map(|(who, says)| (who.clone(), says.clone())).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_names_and_a_value_has_an_end() {
        for good in ["a", "vms/castor", "hosts/a.b/x_1"] {
            assert_eq!(validate_key(good), Ok(()), "{good}");
        }
        for bad in ["", "/", "a/", "/a", "a//b", "a/../b", "a b", "a~b", "a@1", &"x/".repeat(120)] {
            assert!(validate_key(bad).is_err(), "{bad}");
        }
        let long = alloc::vec![0; VALUE_BYTES_MAX + 1];
        assert_eq!(validate_entry("a", &long), Err(EntryError::ValueLength(VALUE_BYTES_MAX + 1)));
        assert_eq!(Entries::default().create("a", &long[1..]), Ok(Change::Made(Revision(1))));
    }

    #[test]
    fn what_was_kept_goes_on_counting_where_it_was() {
        let mut entries = Entries::default();
        for key in ["a", "b"] {
            assert!(matches!(entries.create(key, b"1"), Ok(Change::Made(_))));
        }
        let [a, b] = ["a", "b"].map(|key| entries.get(key).expect("readable").expect("there"));
        assert!(matches!(entries.remove(&b), Ok(Change::Made(Revision(3)))));
        let mut again = Entries::restore(entries.newest(), entries.iter().cloned().collect());
        assert_eq!(again, entries);
        assert_eq!(again.replace(&a, b"2"), Ok(Change::Made(Revision(4))));
    }
}

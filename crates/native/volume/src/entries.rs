//! The entries of a directory, by name and in the order of their creation.
//!
//! Each name is stored once. An entry has a *position*, which it keeps and which no other entry ever gets. The index of
//! the names holds only positions.

use crate::PackedMap;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::Bound::{Included, Unbounded};
use serde::{Deserialize, Serialize};
use serde_bytes::{ByteBuf, Bytes};

/// A longer run of the index is split.
const MAX_RUN_LEN: usize = 64;

/// A name in a directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// Between 1 and [`crate::NAME_MAX`] bytes.
    #[serde(with = "serde_bytes")]
    pub name: Box<[u8]>,
    /// The inode number of the target.
    pub id: u64,
}

/// Maps the names of a directory to inode numbers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Entries {
    by_position: PackedMap<Entry>,
    /// The positions in the order of their names, cut into runs. A run holds the names from its key up to the next key.
    /// `first_run` holds those below all keys, and is the only one that may be empty.
    first_run: Vec<u64>,
    later_runs: BTreeMap<ByteBuf, Vec<u64>>,
    last_position: u64,
}

/// Returns the index of `name` in a run, or else the index at which it belongs.
fn search(by_position: &PackedMap<Entry>, run: &[u64], name: &[u8]) -> Result<usize, usize> {
    run.binary_search_by(|position| (*by_position[position].name).cmp(name))
}

fn up_to(name: &[u8]) -> impl core::ops::RangeBounds<Bytes> {
    (Unbounded, Included(Bytes::new(name)))
}

impl Entries {
    /// Creates the entries of an empty directory.
    #[must_use]
    pub const fn new() -> Self {
        Self { by_position: PackedMap::new(), first_run: Vec::new(), later_runs: BTreeMap::new(), last_position: 0 }
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_position.len()
    }

    /// Returns whether there is no entry.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_position.is_empty()
    }

    /// Returns the position of a name, which is at least 1.
    #[must_use]
    pub fn position_of(&self, name: &[u8]) -> Option<u64> {
        let run = self.later_runs.range(up_to(name)).next_back().map_or(&self.first_run, |(_, run)| run);
        Some(run[search(&self.by_position, run, name).ok()?])
    }

    /// Returns the entry at a position.
    #[must_use]
    pub fn at(&self, position: u64) -> Option<&Entry> {
        self.by_position.get(&position)
    }

    /// Returns the inode number that a name refers to.
    #[must_use]
    pub fn get(&self, name: &[u8]) -> Option<u64> {
        Some(self.at(self.position_of(name)?)?.id)
    }

    /// Adds an entry, or changes the target of an existing one. Returns its position.
    pub fn insert(&mut self, name: &[u8], id: u64) -> u64 {
        let run = self.later_runs.range_mut(up_to(name)).next_back().map_or(&mut self.first_run, |(_, run)| run);
        let entry = Entry { name: name.into(), id };
        let index = match search(&self.by_position, run, name) {
            Ok(index) => {
                self.by_position.insert(run[index], entry);
                return run[index];
            }
            Err(index) => index,
        };
        self.last_position += 1;
        self.by_position.insert(self.last_position, entry);
        if run.len() == run.capacity() {
            run.reserve_exact(MAX_RUN_LEN / 8);
        }
        run.insert(index, self.last_position);
        if run.len() > MAX_RUN_LEN {
            let upper = run.split_off(MAX_RUN_LEN / 2);
            run.shrink_to_fit();
            self.later_runs.insert(ByteBuf::from(&*self.by_position[&upper[0]].name), upper);
        }
        self.last_position
    }

    /// Removes an entry, and returns its inode number.
    pub fn remove(&mut self, name: &[u8]) -> Option<u64> {
        let (key, run) = match self.later_runs.range_mut(up_to(name)).next_back() {
            Some((key, run)) => (Some(key), run),
            None => (None, &mut self.first_run),
        };
        let position = run.remove(search(&self.by_position, run, name).ok()?);
        if run.is_empty()
            && let Some(key) = key.cloned()
        {
            self.later_runs.remove(&key);
        }
        Some(self.by_position.remove(&position)?.id)
    }

    /// Returns the entries in the order of their names.
    #[must_use]
    pub fn iter(&self) -> EntriesByName<'_> {
        EntriesByName { entries: self, run: self.first_run.iter(), later_runs: self.later_runs.values() }
    }

    /// Returns the entries with their positions, from the position `first` on.
    pub fn iter_from(&self, first: u64) -> impl Iterator<Item = (u64, &Entry)> {
        self.by_position.iter_from(first)
    }

    /// Returns the inode numbers in the order of their positions.
    pub fn ids(&self) -> impl Iterator<Item = u64> {
        self.by_position.values().map(|entry| entry.id)
    }

    /// Like [`Self::ids`], for a change of the numbers.
    pub fn ids_mut(&mut self) -> impl Iterator<Item = &mut u64> {
        self.by_position.values_mut().map(|entry| &mut entry.id)
    }
}

/// The iterator of [`Entries::iter`].
#[derive(Debug)]
pub struct EntriesByName<'a> {
    entries: &'a Entries,
    run: core::slice::Iter<'a, u64>,
    later_runs: alloc::collections::btree_map::Values<'a, ByteBuf, Vec<u64>>,
}

impl<'a> Iterator for EntriesByName<'a> {
    type Item = &'a Entry;

    fn next(&mut self) -> Option<&'a Entry> {
        if self.run.len() == 0 {
            self.run = self.later_runs.next()?.iter();
        }
        self.entries.at(*self.run.next()?)
    }
}

impl<'a> IntoIterator for &'a Entries {
    type Item = &'a Entry;
    type IntoIter = EntriesByName<'a>;

    fn into_iter(self) -> EntriesByName<'a> {
        self.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    #[test]
    fn behaves_like_an_ordered_map() {
        let mut entries = Entries::new();
        let mut model = BTreeMap::new();
        for step in 0..4000u64 {
            let name = (step * 7919 % 499).to_string().into_bytes();
            assert_eq!(entries.get(&name), model.get(&name).copied());
            if step % 1100 < 620 {
                let position = entries.insert(&name, step);
                assert_eq!(entries.position_of(&name), Some(position));
                model.insert(name, step);
            } else {
                assert_eq!(entries.remove(&name), model.remove(&name));
            }
            if step % 50 == 0 {
                assert!(entries.iter().map(|entry| (entry.name.to_vec(), entry.id)).eq(model.clone()));
            }
        }
    }

    #[test]
    fn positions_continue_beyond_32_bits() {
        let mut entries = Entries { last_position: u64::from(u32::MAX) - 1, ..Entries::new() };
        entries.insert(b"b", 1);
        entries.insert(b"a", 2);
        assert!(entries.ids().eq([1, 2]));
        assert_eq!(entries.position_of(b"a"), Some(1 << 32));
    }
}

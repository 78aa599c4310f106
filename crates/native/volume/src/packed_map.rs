//! An ordered map for numbers that are assigned in ascending order, such as inode numbers.
//!
//! Values are stored in groups of 64 keys, without their keys and without gaps, so a million of them cost little more
//! than their own size. No operation moves more than one group.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::Index;
use serde::{Deserialize, Serialize};

const GROUP_KEYS: u64 = u64::BITS as u64;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Group<T> {
    /// One bit for each key that has a value. Never zero.
    present: u64,
    /// One value for each of those bits.
    values: Vec<T>,
}

fn bit_of(key: u64) -> u64 {
    1 << (key % GROUP_KEYS)
}

/// Returns the keys that the bits of group `index` stand for.
fn keys_of(index: u64, mut bits: u64) -> impl Iterator<Item = u64> {
    core::iter::from_fn(move || {
        let bit = core::num::NonZero::new(bits)?.trailing_zeros();
        bits &= bits - 1;
        Some(index * GROUP_KEYS + u64::from(bit))
    })
}

impl<T> Group<T> {
    /// Returns how many values precede that of `key`.
    fn rank(&self, key: u64) -> usize {
        (self.present & (bit_of(key) - 1)).count_ones() as usize
    }

    fn find(&self, key: u64) -> Option<usize> {
        (self.present & bit_of(key) != 0).then(|| self.rank(key))
    }

    /// Returns by how many values the capacity may exceed the length.
    fn max_spare(&self) -> usize {
        (self.values.len() / 4 + 4).min(GROUP_KEYS as usize - self.values.len())
    }
}

/// Maps `u64` keys to values, in the order of the keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PackedMap<T> {
    groups: BTreeMap<u64, Group<T>>,
    len: usize,
}

impl<T> Default for PackedMap<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> PackedMap<T> {
    /// Creates an empty map.
    #[must_use]
    pub const fn new() -> Self {
        Self { groups: BTreeMap::new(), len: 0 }
    }

    /// Returns the number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether there is no key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the value of `key`.
    #[must_use]
    pub fn get(&self, key: &u64) -> Option<&T> {
        let group = self.groups.get(&(key / GROUP_KEYS))?;
        group.values.get(group.find(*key)?)
    }

    /// Returns the value of `key`.
    pub fn get_mut(&mut self, key: &u64) -> Option<&mut T> {
        let group = self.groups.get_mut(&(key / GROUP_KEYS))?;
        let index = group.find(*key)?;
        group.values.get_mut(index)
    }

    /// Returns whether `key` has a value.
    #[must_use]
    pub fn contains_key(&self, key: &u64) -> bool {
        self.get(key).is_some()
    }

    /// Sets the value of `key`, and returns the previous one.
    pub fn insert(&mut self, key: u64, value: T) -> Option<T> {
        let group = self.groups.entry(key / GROUP_KEYS).or_insert(Group { present: 0, values: Vec::new() });
        if let Some(index) = group.find(key) {
            return Some(core::mem::replace(&mut group.values[index], value));
        }
        if group.values.len() == group.values.capacity() {
            group.values.reserve_exact(group.max_spare());
        }
        group.values.insert(group.rank(key), value);
        group.present |= bit_of(key);
        self.len += 1;
        None
    }

    /// Removes and returns the value of `key`.
    pub fn remove(&mut self, key: &u64) -> Option<T> {
        let group = self.groups.get_mut(&(key / GROUP_KEYS))?;
        let value = group.values.remove(group.find(*key)?);
        group.present &= !bit_of(*key);
        self.len -= 1;
        if group.present == 0 {
            self.groups.remove(&(key / GROUP_KEYS));
        } else if group.values.capacity() - group.values.len() > group.max_spare() {
            group.values.shrink_to_fit();
        }
        Some(value)
    }

    /// Returns the entries from the key `first` on.
    pub fn iter_from(&self, first: u64) -> impl Iterator<Item = (u64, &T)> {
        let groups = self.groups.range(first / GROUP_KEYS..);
        let entries = groups.flat_map(|(&index, group)| keys_of(index, group.present).zip(&group.values));
        entries.skip_while(move |&(key, _)| key < first)
    }

    /// Returns all entries.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        self.iter_from(0)
    }

    /// Returns all keys.
    pub fn keys(&self) -> impl Iterator<Item = u64> {
        self.groups.iter().flat_map(|(&index, group)| keys_of(index, group.present))
    }

    /// Returns all values.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.groups.values().flat_map(|group| &group.values)
    }

    /// Returns all values.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.groups.values_mut().flat_map(|group| &mut group.values)
    }

    /// Returns all entries, and frees their memory as it proceeds.
    pub fn into_entries(self) -> impl Iterator<Item = (u64, T)> {
        self.groups.into_iter().flat_map(|(index, group)| keys_of(index, group.present).zip(group.values))
    }
}

impl<T> Index<&u64> for PackedMap<T> {
    type Output = T;

    fn index(&self, key: &u64) -> &T {
        self.get(key).expect("the key has a value")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn behaves_like_an_ordered_map() {
        let mut map = PackedMap::new();
        let mut model = BTreeMap::new();
        for step in 0..3000u64 {
            let key = step * 7919 % 211;
            if step % 700 < 400 {
                assert_eq!(map.insert(key, step), model.insert(key, step));
            } else {
                assert_eq!(map.remove(&key), model.remove(&key));
            }
            assert_eq!(map.len(), model.len());
            assert_eq!(map.get(&(key + 1)), model.get(&(key + 1)));
            assert!(map.iter_from(key).eq(model.range(key..).map(|(key, value)| (*key, value))));
            assert!(map.groups.values().all(|group| group.values.capacity() <= group.values.len() / 4 * 5 + 8));
        }
        assert!(map.into_entries().eq(model));
    }
}

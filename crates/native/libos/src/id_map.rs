//! A map for tasks, processes and address spaces, of which a syscall looks the same one up many times.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::cell::Cell;
use serde::{Deserialize, Serialize};

/// A map that is ordered by its keys. Finding the most recently found key takes one comparison. Inserting and removing
/// move two words for each greater key, which costs little because IDs are assigned in ascending order.
#[derive(Debug, Serialize, Deserialize)]
pub struct IdMap<K, V> {
    entries: Vec<(K, Box<V>)>,
    #[serde(skip)]
    last_found: Cell<usize>,
}

impl<K, V> Default for IdMap<K, V> {
    fn default() -> Self {
        Self { entries: Vec::new(), last_found: Cell::new(0) }
    }
}

impl<K: Ord + Copy, V> IdMap<K, V> {
    /// Returns the index of `key`, or else the index at which it belongs.
    #[inline]
    fn find(&self, key: K) -> Result<usize, usize> {
        let index = self.last_found.get();
        if self.entries.get(index).is_some_and(|entry| entry.0 == key) { Ok(index) } else { self.search(key) }
    }

    #[inline(never)]
    fn search(&self, key: K) -> Result<usize, usize> {
        self.entries.binary_search_by_key(&key, |entry| entry.0).inspect(|&index| self.last_found.set(index))
    }

    /// Returns the value of `key`.
    #[inline]
    pub fn get(&self, key: &K) -> Option<&V> {
        Some(&self.entries[self.find(*key).ok()?].1)
    }

    /// Returns the value of `key`.
    #[inline]
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let index = self.find(*key).ok()?;
        Some(&mut self.entries[index].1)
    }

    /// Returns whether `key` has a value.
    pub fn contains_key(&self, key: &K) -> bool {
        self.find(*key).is_ok()
    }

    /// Sets the value of `key`.
    pub fn insert(&mut self, key: K, value: V) {
        match self.find(key) {
            Ok(index) => *self.entries[index].1 = value,
            Err(index) => self.entries.insert(index, (key, Box::new(value))),
        }
    }

    /// Removes and returns the value of `key`.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        Some(*self.entries.remove(self.find(*key).ok()?).1)
    }

    /// Returns the number of keys.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether there is no key.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the entries in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.entries.iter().map(|(key, value)| (key, &**value))
    }

    /// Returns the entries in ascending order.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        self.entries.iter_mut().map(|(key, value)| (&*key, &mut **value))
    }

    /// Returns the keys from `first` on, in ascending order.
    pub fn keys_from(&self, first: K) -> impl Iterator<Item = K> {
        self.entries[self.find(first).unwrap_or_else(|index| index)..].iter().map(|entry| entry.0)
    }

    /// Returns the values in the order of their keys.
    pub fn values(&self) -> impl Iterator<Item = &V> + Clone {
        self.entries.iter().map(|entry| &*entry.1)
    }

    /// Returns the values in the order of their keys.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.entries.iter_mut().map(|entry| &mut *entry.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::collections::BTreeMap;

    #[test]
    fn behaves_like_a_btree_map() {
        let mut map = IdMap::default();
        let mut expected = BTreeMap::new();
        let mut state = 1u64;
        for value in 0..5000 {
            state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            let key = (state >> 40) % 12;
            match state >> 62 {
                0 => (map.insert(key, value), expected.insert(key, value)).0,
                1 => assert_eq!(map.remove(&key), expected.remove(&key)),
                _ => assert_eq!(map.get(&key), expected.get(&key)),
            }
            assert!(map.iter().eq(&expected) && map.keys_from(key).eq(expected.range(key..).map(|entry| *entry.0)));
        }
    }
}

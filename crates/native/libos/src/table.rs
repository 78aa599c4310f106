//! A slab that assigns each entry the lowest free ID, like a descriptor table.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::marker::PhantomData;
use serde::{Deserialize, Serialize};

/// The type of a table's IDs. `u32` serves for those that a guest sees as numbers.
pub(crate) trait Key: Copy {
    fn from_index(index: u32) -> Self;
    fn index(self) -> u32;
}

impl Key for u32 {
    fn from_index(index: u32) -> Self {
        index
    }

    fn index(self) -> u32 {
        self
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Table<T, K = u32> {
    slots: Vec<Option<T>>,
    /// Free IDs below `slots.len()`.
    free: BTreeSet<u32>,
    #[serde(skip)]
    key: PhantomData<K>,
}

impl<T, K> Default for Table<T, K> {
    fn default() -> Self {
        Self { slots: Vec::new(), free: BTreeSet::new(), key: PhantomData }
    }
}

impl<T, K: Key> Table<T, K> {
    pub(crate) fn insert(&mut self, value: T) -> K {
        match self.free.pop_first() {
            Some(id) => {
                self.slots[id as usize] = Some(value);
                K::from_index(id)
            }
            None => {
                self.slots.push(Some(value));
                K::from_index((self.slots.len() - 1) as u32)
            }
        }
    }

    pub(crate) fn get(&self, id: K) -> Option<&T> {
        self.slots.get(id.index() as usize)?.as_ref()
    }

    pub(crate) fn get_mut(&mut self, id: K) -> Option<&mut T> {
        self.slots.get_mut(id.index() as usize)?.as_mut()
    }

    pub(crate) fn remove(&mut self, id: K) -> Option<T> {
        let value = self.slots.get_mut(id.index() as usize)?.take()?;
        self.free.insert(id.index());
        Some(value)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (K, &T)> {
        self.slots.iter().enumerate().filter_map(|(id, slot)| Some((K::from_index(id as u32), slot.as_ref()?)))
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }
}

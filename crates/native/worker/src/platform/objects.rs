//! Shared memory objects: their slots in the memory file, and where they are mapped.
//!
//! Invariant: each region of an object lies within the addresses that the object has recorded for its address space.

use pollux_libos::{AddressSpaceId, SharedMemoryId};
use pollux_runner_interface::memory_file::{MAX_OBJECTS, OBJECT_BYTES, OBJECTS};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct SharedObject {
    pub(super) offset: u64,
    pub(super) len: u64,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct SharedObjects {
    by_id: BTreeMap<SharedMemoryId, SharedObject>,
    /// From the lowest to the highest address at which an address space has mapped an object.
    mapped: BTreeMap<(AddressSpaceId, SharedMemoryId), Range<u64>>,
    /// The keys of `mapped`, by object.
    users: BTreeSet<(SharedMemoryId, AddressSpaceId)>,
    /// The file offsets of destroyed objects, for reuse.
    free_offsets: Vec<u64>,
    slots_used: u64,
}

impl SharedObjects {
    pub(super) fn get(&self, id: SharedMemoryId) -> Option<SharedObject> {
        self.by_id.get(&id).copied()
    }

    /// Sets the length of an object, or creates it. Returns it with its previous length, or `None` if no slot is free.
    pub(super) fn resize(&mut self, id: SharedMemoryId, len: u64) -> Option<SharedObject> {
        let before = match self.get(id) {
            Some(object) => object,
            None => SharedObject { offset: self.allocate_slot()?, len: 0 },
        };
        self.by_id.insert(id, SharedObject { len, ..before });
        Some(before)
    }

    fn allocate_slot(&mut self) -> Option<u64> {
        if let Some(offset) = self.free_offsets.pop() {
            return Some(offset);
        }
        if self.slots_used == MAX_OBJECTS {
            return None;
        }
        self.slots_used += 1;
        Some(OBJECTS + (self.slots_used - 1) * OBJECT_BYTES)
    }

    /// Destroys an object, whose slot must be a hole.
    pub(super) fn remove(&mut self, id: SharedMemoryId) {
        let Some(object) = self.by_id.remove(&id) else { return };
        self.free_offsets.push(object.offset);
        for (space, _) in self.mappings(id) {
            self.mapped.remove(&(space, id));
            self.users.remove(&(id, space));
        }
    }

    /// Records that `space` maps the object at `range`.
    pub(super) fn add_mapping(&mut self, id: SharedMemoryId, space: AddressSpaceId, range: &Range<u64>) {
        let all = self.mapped.entry((space, id)).or_insert(range.clone());
        *all = all.start.min(range.start)..all.end.max(range.end);
        self.users.insert((id, space));
    }

    pub(super) fn remove_space(&mut self, space: AddressSpaceId) {
        let keys = (space, SharedMemoryId(0))..=(space, SharedMemoryId(u32::MAX));
        for ((_, id), _) in self.mapped.extract_if(keys, |_, _| true) {
            self.users.remove(&(id, space));
        }
    }

    /// Returns the address spaces that may map an object, each with the addresses outside which it does not.
    pub(super) fn mappings(&self, id: SharedMemoryId) -> Vec<(AddressSpaceId, Range<u64>)> {
        let users = self.users.range((id, AddressSpaceId(0))..=(id, AddressSpaceId(u32::MAX)));
        users.map(|&(_, space)| (space, self.mapped[&(space, id)].clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_slot_is_reused() {
        let mut objects = SharedObjects { slots_used: MAX_OBJECTS - 1, ..SharedObjects::default() };
        let [first, second] = [1, 2].map(SharedMemoryId);
        let offset = objects.resize(first, 0).expect("one slot is free").offset;
        assert!(objects.resize(second, 0).is_none());
        objects.remove(first);
        assert_eq!(objects.resize(second, 0).map(|object| object.offset), Some(offset));
    }

    #[test]
    fn mappings_end_with_their_object_or_their_address_space() {
        let mut objects = SharedObjects::default();
        let id = SharedMemoryId(1);
        let [parent, child] = [1, 2].map(AddressSpaceId);
        objects.resize(id, 0);
        objects.add_mapping(id, parent, &(30..40));
        objects.add_mapping(id, parent, &(10..20));
        objects.add_mapping(id, child, &(10..20));
        objects.remove_space(child);
        assert_eq!(objects.mappings(id), [(parent, 10..40)]);
        objects.remove(id);
        assert!(objects.mapped.is_empty() && objects.users.is_empty());
    }
}

//! Assigns the IDs of shared memory objects, and counts the shared mappings of each.
//!
//! Mappings are counted in pages, because splitting and merging them leaves that number as it is.

use crate::backend::SharedMemoryId;
use crate::vma::SharedObject;
use alloc::collections::BTreeMap;
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Mappings {
    pages: u64,
    /// How many mappings include the first page.
    attachments: u64,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct ObjectUsage {
    mappings: BTreeMap<SharedMemoryId, Mappings>,
    last_id: u32,
}

impl ObjectUsage {
    /// Returns the next ID that none of `objects` has. IDs wrap around, and skip that of the page cache.
    pub(crate) fn allocate_id(&mut self, objects: &BTreeMap<SharedMemoryId, SharedObject>) -> SharedMemoryId {
        loop {
            self.last_id = self.last_id.wrapping_add(1).max(1);
            if !objects.contains_key(&SharedMemoryId(self.last_id)) {
                return SharedMemoryId(self.last_id);
            }
        }
    }

    pub(crate) fn is_mapped(&self, object: SharedMemoryId) -> bool {
        self.mappings.contains_key(&object)
    }

    /// Returns `shm_nattch`.
    pub(crate) fn attachments(&self, object: SharedMemoryId) -> u64 {
        self.mappings.get(&object).map_or(0, |mappings| mappings.attachments)
    }

    /// Counts a mapping from the byte `offset` on.
    pub(crate) fn add_mapping(&mut self, object: SharedMemoryId, offset: u64, pages: u64) {
        let mappings = self.mappings.entry(object).or_default();
        mappings.pages += pages;
        mappings.attachments += u64::from(offset == 0);
    }

    pub(crate) fn remove_mapping(&mut self, object: SharedMemoryId, offset: u64, pages: u64) {
        let mappings = self.mappings.get_mut(&object).expect("a mapping has been counted");
        mappings.pages = mappings.pages.checked_sub(pages).expect("its pages have been counted");
        mappings.attachments -= u64::from(offset == 0);
        if mappings.pages == 0 {
            self.mappings.remove(&object);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_wrap_around_and_skip_those_in_use() {
        let objects = BTreeMap::from([(SharedMemoryId(1), SharedObject { is_file: false, len: 0 })]);
        let mut usage = ObjectUsage { last_id: u32::MAX - 1, ..ObjectUsage::default() };
        assert_eq!(usage.allocate_id(&objects), SharedMemoryId(u32::MAX));
        assert_eq!(usage.allocate_id(&objects), SharedMemoryId(2));
    }
}

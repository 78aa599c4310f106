//! Assigns the IDs of shared memory objects, and counts the shared mappings of each.
//!
//! Mappings are counted in pages, because splitting and merging them leaves that number as it is.

use crate::backend::{Backend, SharedMemoryId};
use crate::context::{Context, Event};
use crate::errno::Errno;
use crate::fs::FileSystem;
use crate::vma::{Backing, PAGE, SharedObject, Vma};
use alloc::collections::BTreeMap;
use core::ops::Range;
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

impl FileSystem {
    /// Frees an anonymous object if it is no longer mapped. A file's object lives as long as the file.
    pub(crate) fn release_object(&mut self, context: &mut Context, object: SharedMemoryId, backend: &mut dyn Backend) {
        let has_file = self.objects.get(&object).is_none_or(|object| object.is_file);
        if !has_file && !self.object_usage.is_mapped(object) {
            context.emit(Event::ObjectDropped(object));
            self.objects.remove(&object);
            backend.drop_object(object);
        }
    }

    /// Sets whether an object survives without a mapping.
    pub(crate) fn set_object_persistent(&mut self, object: SharedMemoryId, is_persistent: bool) {
        if let Some(object) = self.objects.get_mut(&object) {
            object.is_file = is_persistent;
        }
    }

    #[inline]
    pub(crate) fn objects(&self) -> &BTreeMap<SharedMemoryId, SharedObject> {
        &self.objects
    }

    /// Creates an object of `len` bytes without a file. It ends with its last mapping.
    pub(crate) fn create_object(&mut self, len: u64, backend: &mut dyn Backend) -> Result<SharedMemoryId, Errno> {
        let object = self.object_usage.allocate_id(&self.objects);
        backend.resize_object(object, len).map_err(|_| Errno::ENOMEM)?;
        self.objects.insert(object, SharedObject { is_file: false, len });
        Ok(object)
    }

    /// Returns `shm_nattch`.
    pub(crate) fn attachments(&self, object: SharedMemoryId) -> u64 {
        self.object_usage.mappings.get(&object).map_or(0, |mappings| mappings.attachments)
    }

    /// Counts a new mapping among the users of its file and of its object.
    pub(crate) fn acquire_vma(&mut self, range: &Range<u64>, vma: &Vma) {
        let pages = (range.end - range.start) / PAGE;
        if let Some((ino, _)) = vma.file {
            self.vfs.usage.add_mapping(ino, vma, pages);
        }
        if let Backing::Shared(object, offset) = vma.backing {
            self.object_usage.add_mapping(object, offset, pages);
        }
    }

    /// Frees what only the removed mappings have used. Stores cannot be observed, so a file that could be written
    /// counts as modified.
    pub(crate) fn release_vmas(
        &mut self,
        context: &mut Context,
        removed: impl Iterator<Item = (Range<u64>, Vma)>,
        backend: &mut dyn Backend,
    ) {
        for (range, vma) in removed {
            let pages = (range.end - range.start) / PAGE;
            if let Some(ino) = vma.written_file() {
                self.vfs.touch(ino, context.wall_clock());
            }
            if let Some((ino, _)) = vma.file {
                self.vfs.usage.remove_mapping(ino, &vma, pages);
                self.vfs.queue_if_orphaned(ino);
            }
            if let Backing::Shared(object, offset) = vma.backing {
                self.object_usage.remove_mapping(object, offset, pages);
                self.release_object(context, object, backend);
            }
        }
        self.reap_orphans(context, backend);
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

//! Reads, writes and resizes a regular file on a volume, or on the writable layer.
//!
//! Invariants: a page that is [`Block::DIRTY`] is in memory, and its old block has been released. The bytes of the last
//! page beyond the end of the file are zero.

use super::cache::{PageCache, SlotState};
use super::mapped::Resident;
use super::paging::Paging;
use super::writeback::VolumeState;
use crate::abi::Errno;
use crate::backend::{Backend, PAGE_CACHE, SharedMemoryId};
use crate::fs::FileSystem;
use crate::fs::contents::{FileContents, page_chunks};
use crate::fs::vfs::{InodeData, Vfs};
use crate::ids::Ino;
use crate::vma::{PAGE, SharedObject, page_align_up};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::Range;
use pollux_volume::{Block, BlockMap};
use serde::{Deserialize, Serialize};

pub(super) static ZERO_PAGE: [u8; PAGE as usize] = [0; PAGE as usize];

/// The data of a file on a volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum StoredData {
    Unmapped(BlockMap),
    Resident(Box<Resident>),
}

impl StoredData {
    pub(crate) fn blocks(&self) -> &BlockMap {
        match self {
            Self::Unmapped(blocks) => blocks,
            Self::Resident(resident) => &resident.blocks,
        }
    }

    pub(super) fn blocks_mut(&mut self) -> &mut BlockMap {
        match self {
            Self::Unmapped(blocks) => blocks,
            Self::Resident(resident) => &mut resident.blocks,
        }
    }

    pub(super) fn resident(&self) -> Option<&Resident> {
        if let Self::Resident(resident) = self { Some(resident) } else { None }
    }

    pub(super) fn resident_mut(&mut self) -> Option<&mut Resident> {
        if let Self::Resident(resident) = self { Some(resident) } else { None }
    }

    /// Returns whether a mapping may have put data where `blocks` still has a hole.
    pub(crate) fn has_unseen_writes(&self) -> bool {
        self.resident().is_some_and(|resident| resident.is_writable)
    }

    /// Returns the object of a mapped file, if `page` is in it.
    pub(super) fn object_with(&self, page: u64) -> Option<SharedMemoryId> {
        self.resident().filter(|resident| resident.has_page(page)).map(|resident| resident.object)
    }
}

/// Consecutive bytes of a file in memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Run {
    /// The object and the offset in it, or `None` for a hole.
    pub(crate) place: Option<(SharedMemoryId, u64)>,
    pub(crate) len: usize,
}

fn push_run(runs: &mut Vec<Run>, place: Option<(SharedMemoryId, u64)>, len: usize) {
    match runs.last_mut() {
        Some(last) if last.place.map(|(object, offset)| (object, offset + last.len as u64)) == place => last.len += len,
        _ => runs.push(Run { place, len }),
    }
}

/// A file on a volume, with everything that an operation on it changes.
pub(crate) struct VolumeFile<'a> {
    pub(super) ino: Ino,
    pub(super) size: &'a mut u64,
    pub(super) data: &'a mut StoredData,
    pub(super) volume: &'a mut VolumeState,
    pub(super) cache: &'a mut PageCache,
    pub(super) paging: &'a mut Paging,
    pub(super) objects: &'a mut BTreeMap<SharedMemoryId, SharedObject>,
    pub(super) backend: &'a mut dyn Backend,
}

impl Vfs {
    /// Returns `None` unless `ino` is a regular file on a volume.
    pub(super) fn stored_data(&self, ino: Ino) -> Option<&StoredData> {
        match &self.inodes.get(&ino)?.data {
            InodeData::File(FileContents::OnVolume { data, .. }) => Some(data),
            _ => None,
        }
    }
}

impl FileSystem {
    /// Returns `None` unless `ino` is a regular file on a volume.
    pub(crate) fn volume_file<'a>(&'a mut self, ino: Ino, backend: &'a mut dyn Backend) -> Option<VolumeFile<'a>> {
        let index = self.vfs.disk_of_stored(ino)?;
        let volume = self.vfs.volumes.get_mut(index)?;
        let InodeData::File(FileContents::OnVolume { size, data }) = &mut self.vfs.inodes.get_mut(&ino)?.data else {
            return None;
        };
        let cache = &mut self.disks.cache;
        let paging = &mut self.disks.paging;
        Some(VolumeFile { ino, size, data, volume, cache, paging, objects: &mut self.objects, backend })
    }
}

impl VolumeFile<'_> {
    /// Returns where the `len` bytes at `offset` are, up to the end of the file. A miss requests the data up to `end`.
    /// `len` must be small beside the cache.
    pub(crate) fn locate(&mut self, offset: u64, len: usize, end: u64) -> Result<Vec<Run>, Errno> {
        let mut runs = Vec::new();
        for (at, range) in page_chunks(offset, self.size.saturating_sub(offset).min(len as u64) as usize) {
            let page = at / PAGE;
            let place = if let Some(object) = self.data.object_with(page) {
                Some((object, at))
            } else if let Some((slot, continues_readahead)) = self.cache.find(self.ino, page) {
                if continues_readahead {
                    // An evicted slot keeps its content until a read completes, so the runs stay valid.
                    self.cache.read_ahead(self.ino, self.data, page, self.backend);
                }
                Some((PAGE_CACHE, slot + at % PAGE))
            } else if self.data.blocks().get(page).is_some() {
                return Err(self.cache.miss(self.ino, self.data, page..end.div_ceil(PAGE), self.backend));
            } else {
                None
            };
            push_run(&mut runs, place, range.len());
        }
        Ok(runs)
    }

    /// Returns the number of bytes read.
    pub(crate) fn read(&mut self, offset: u64, to: &mut [u8]) -> Result<usize, Errno> {
        let mut done = 0;
        for Run { place, len } in self.locate(offset, to.len(), offset.saturating_add(to.len() as u64))? {
            let to = &mut to[done..done + len];
            match place {
                Some((object, offset)) => self.backend.read_object(object, offset, to).map_err(|_| Errno::EIO)?,
                None => to.fill(0),
            }
            done += len;
        }
        Ok(done)
    }

    /// Checks that the pages of which a write to `range` keeps a part are in memory.
    pub(crate) fn prepare_write(&mut self, range: Range<u64>) -> Result<(), Errno> {
        let head = (!range.start.is_multiple_of(PAGE)).then_some(range.start / PAGE);
        let tail = (!range.end.is_multiple_of(PAGE) && range.end < *self.size).then_some(range.end / PAGE);
        for page in head.into_iter().chain(tail) {
            let is_stored = self.data.object_with(page).is_none() && self.data.blocks().get(page).is_some();
            if is_stored && self.cache.find(self.ino, page).is_none() {
                return Err(self.cache.miss(self.ino, self.data, page..page + 1, self.backend));
            }
        }
        Ok(())
    }

    /// Writes as much as there is space for, and returns the number of bytes. Fails with `ENOSPC` if that is none.
    pub(crate) fn write(&mut self, offset: u64, from: &[u8]) -> Result<usize, Errno> {
        let mut holes = page_chunks(offset, from.len()).filter(|(at, _)| self.data.blocks().get(at / PAGE).is_none());
        let len = holes.nth(self.volume.free_pages() as usize).map_or(from.len(), |(_, range)| range.start);
        if len == 0 {
            return if from.is_empty() { Ok(0) } else { Err(Errno::ENOSPC) };
        }
        let end = offset + len as u64;
        self.prepare_write(offset..end)?;
        if end > *self.size {
            self.set_size(end)?;
        }
        self.overwrite(offset, &from[..len]).map(|()| len)
    }

    /// Writes within the file, after [`Self::prepare_write`].
    fn overwrite(&mut self, offset: u64, mut from: &[u8]) -> Result<(), Errno> {
        let pages = offset / PAGE..(offset + from.len() as u64).div_ceil(PAGE);
        let mut runs = Vec::new();
        // The slot for one page must not evict another.
        self.cache.change_state(self.ino, pages.clone(), &[SlotState::Clean, SlotState::Writing], SlotState::Dirty);
        for (at, range) in page_chunks(offset, from.len()) {
            let place = match (self.data.object_with(at / PAGE), self.cache.find(self.ino, at / PAGE)) {
                (Some(object), _) => (object, at),
                (None, Some((slot, _))) => (PAGE_CACHE, slot + at % PAGE),
                (None, None) => {
                    let slot = self.cache.insert(self.ino, at / PAGE, SlotState::Dirty, self.backend)?;
                    if range.len() < PAGE as usize {
                        self.backend.write_object(PAGE_CACHE, slot, &ZERO_PAGE).map_err(|_| Errno::ENOMEM)?;
                    }
                    (PAGE_CACHE, slot + at % PAGE)
                }
            };
            push_run(&mut runs, Some(place), range.len());
        }
        self.mark_dirty(pages);
        for ((object, offset), len) in runs.into_iter().filter_map(|run| Some((run.place?, run.len))) {
            self.backend.write_object(object, offset, &from[..len]).map_err(|_| Errno::ENOMEM)?;
            from = &from[len..];
        }
        Ok(())
    }

    pub(super) fn mark_dirty(&mut self, pages: Range<u64>) {
        self.forget_segments();
        let count = pages.end - pages.start;
        self.volume.release(self.data.blocks(), pages.clone());
        self.data.blocks_mut().set(pages.start, core::iter::repeat_n(Block::DIRTY, count as usize));
        self.volume.pages += count;
        self.volume.dirty_pages += count;
        self.volume.change(self.ino).add_pages(pages);
    }

    fn remove_pages(&mut self, pages: Range<u64>) {
        self.forget_segments();
        self.volume.release(self.data.blocks(), pages.clone());
        self.data.blocks_mut().remove(pages.clone());
        if let Some(resident) = self.data.resident_mut() {
            resident.hashes.remove(pages.clone());
        }
        self.cache.remove(self.ino, pages);
    }

    /// Zeroes a range within one page, after [`Self::prepare_write`]. A hole stays a hole.
    fn zero(&mut self, range: Range<u64>) -> Result<(), Errno> {
        let page = range.start / PAGE;
        let zeros = &ZERO_PAGE[..range.end.saturating_sub(range.start) as usize];
        match self.data.object_with(page) {
            _ if zeros.is_empty() => Ok(()),
            _ if self.data.blocks().get(page).is_some() => self.overwrite(range.start, zeros),
            Some(object) => self.backend.write_object(object, range.start, zeros).map_err(|_| Errno::ENOMEM),
            None => Ok(()),
        }
    }

    fn set_size(&mut self, size: u64) -> Result<(), Errno> {
        if let Some(&Resident { object, is_writable, .. }) = self.data.resident() {
            let old_len = page_align_up(*self.size);
            let len = page_align_up(size);
            if is_writable && size > *self.size && self.data.object_with(*self.size / PAGE).is_some() {
                // A mapping can store beyond the end of the file.
                let zeros = &ZERO_PAGE[..(old_len - *self.size) as usize];
                self.backend.write_object(object, *self.size, zeros).map_err(|_| Errno::ENOMEM)?;
            }
            if len != old_len {
                self.backend.resize_object(object, len).map_err(|_| Errno::ENOSPC)?;
                self.objects.insert(object, SharedObject { is_file: true, len });
            }
        }
        if self.is_pinned() {
            self.paging.pinned_bytes = self.paging.pinned_bytes - *self.size + size;
        }
        *self.size = size;
        self.volume.change(self.ino);
        Ok(())
    }

    pub(crate) fn resize(&mut self, size: u64) -> Result<(), Errno> {
        if size < *self.size {
            self.prepare_write(size..page_align_up(size))?;
            self.zero(size..page_align_up(size))?;
            self.remove_pages(size.div_ceil(PAGE)..u64::MAX);
            self.volume.change(self.ino).truncate(size.div_ceil(PAGE));
        }
        self.set_size(size)
    }

    /// Zeroes a range without changing the file's size, and frees the pages that it covers.
    pub(crate) fn punch_hole(&mut self, range: Range<u64>) -> Result<(), Errno> {
        let Range { start, end } =
            range.start..if range.end < *self.size { range.end } else { page_align_up(*self.size) };
        if start >= end {
            return Ok(());
        }
        self.prepare_write(start..end)?;
        let whole = page_align_up(start)..end / PAGE * PAGE;
        self.zero(start..whole.start.min(end))?;
        self.zero(whole.end.max(whole.start)..end)?;
        if !whole.is_empty() {
            if let Some(resident) = self.data.resident() {
                self.backend.clear_object(resident.object, whole.clone()).map_err(|_| Errno::ENOMEM)?;
            }
            self.remove_pages(whole.start / PAGE..whole.end / PAGE);
            self.volume.change(self.ino).add_pages(whole.start / PAGE..whole.end / PAGE);
        }
        Ok(())
    }

    /// Frees the data of a file that is deleted.
    pub(crate) fn delete(&mut self) {
        self.remove_pages(0..u64::MAX);
        self.drop_object();
        // The next commit frees its blocks.
        self.volume.change(self.ino);
        self.volume.writers.remove(&self.ino);
    }

    /// `POSIX_FADV_WILLNEED`. As on Linux, one call reads at most as much as a readahead.
    pub(crate) fn prefetch(&mut self, range: Range<u64>) {
        let pages = range.start / PAGE..range.end.div_ceil(PAGE);
        let _ = self.cache.load(self.ino, self.data, pages, self.backend);
    }

    /// `POSIX_FADV_DONTNEED`.
    pub(crate) fn evict(&mut self, range: Range<u64>) {
        self.cache.evict(self.ino, range.start.div_ceil(PAGE)..range.end / PAGE);
    }

    /// Returns how many pages of a byte range are in memory.
    pub(crate) fn cached_pages(&self, range: Range<u64>) -> u64 {
        let stored = self.data.blocks().range(range.start / PAGE..range.end.div_ceil(PAGE));
        let is_in_memory =
            |page: u64| self.data.object_with(page).is_some() || self.cache.count(self.ino, page..page + 1) > 0;
        stored.filter(|&(page, _)| is_in_memory(page)).count() as u64
    }
}

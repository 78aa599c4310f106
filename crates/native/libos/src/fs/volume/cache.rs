//! The page cache of all volumes: a backend object of bounded size, divided into slots of one page.
//!
//! Replacement follows the CLOCK algorithm (Corbató, 1968). Only syscalls and logged completions change the cache, so
//! all replicas have the same misses. A page stays until its change is durable.

use super::file::StoredData;
use crate::abi::Errno;
use crate::backend::{Backend, PAGE_CACHE};
use crate::ids::Ino;
use crate::vma::PAGE;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::ops::{Range, RangeInclusive};
use pollux_volume::{Extent, PageMap, extents};
use serde::{Deserialize, Serialize};

/// The cache takes this fraction of the machine's memory size, within `SLOTS`.
const MEMORY_DIVISOR: u64 = 4;
const SLOTS: RangeInclusive<u64> = 256..=1 << 28;
/// Reads count as sequential after this many consecutive cached pages.
const SEQUENTIAL_PAGES: u64 = 16;
const MAX_READAHEAD_PAGES: u64 = 256;
/// The most that one commit copies, apart from mapped files. No thread runs meanwhile.
const MAX_DIRTY_PAGES: u64 = 4096;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) enum SlotState {
    #[default]
    Free,
    Clean,
    Dirty,
    /// The running commit writes the page.
    Writing,
    /// The [`Read`] with this ID fills the slot.
    Loading(u32),
    /// A read of several pages has failed, and this one may be intact.
    Suspect,
    /// A read of this page alone has failed.
    Unreadable,
}

impl SlotState {
    fn has_data(self) -> bool {
        matches!(self, Self::Clean | Self::Dirty | Self::Writing)
    }

    fn is_pinned(self) -> bool {
        matches!(self, Self::Dirty | Self::Writing | Self::Loading(_))
    }
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Slot {
    ino: Ino,
    page: u64,
    state: SlotState,
    #[serde(default, skip_serializing_if = "crate::serde_support::is_default")]
    is_referenced: bool,
    /// The first page of a readahead. Its use starts the next one.
    #[serde(default, skip_serializing_if = "crate::serde_support::is_default")]
    continues_readahead: bool,
}

/// A read from the disk into slots.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Read {
    pub(super) id: u32,
    pub(super) ino: Ino,
    pub(super) extent: Extent,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct PageCache {
    /// Longer than `max_slots` only after a core dump, which cannot wait for the disk.
    slots: Vec<Slot>,
    max_slots: usize,
    free: Vec<u32>,
    hand: usize,
    /// No slot could be evicted, and no disk request has completed since.
    is_exhausted: bool,
    files: BTreeMap<Ino, PageMap<u32>>,
    /// Reads that have not been issued.
    pub(super) reads: VecDeque<Read>,
    last_read: u32,
    /// The read that the latest miss needs, until its waiters are woken.
    pub(super) awaited_read: Option<u32>,
    loading_pages: u64,
}

impl PageCache {
    pub(crate) fn new(memory_bytes: u64) -> Self {
        let max_slots = (memory_bytes / MEMORY_DIVISOR / PAGE).clamp(*SLOTS.start(), *SLOTS.end()) as usize;
        Self { max_slots, ..Self::default() }
    }

    /// Returns the memory in use, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.slots.len() as u64 * PAGE
    }

    /// Returns the number of dirty pages at which writers wait. As many again may be in a commit.
    pub(super) fn max_dirty_pages(&self) -> u64 {
        (self.max_slots as u64 / 8).min(MAX_DIRTY_PAGES)
    }

    fn max_readahead_pages(&self) -> u64 {
        (self.max_slots as u64 / 16).min(MAX_READAHEAD_PAGES)
    }

    fn index(&self, ino: Ino, page: u64) -> Option<usize> {
        self.files.get(&ino)?.get(page).map(|index| index as usize)
    }

    /// Returns how many of `pages` are cached.
    pub(super) fn count(&self, ino: Ino, pages: Range<u64>) -> u64 {
        self.files.get(&ino).map_or(0, |slots| slots.range(pages).count() as u64)
    }

    /// Returns the offset of a cached page in [`PAGE_CACHE`], and whether the caller must call [`Self::read_ahead`].
    pub(super) fn find(&mut self, ino: Ino, page: u64) -> Option<(u64, bool)> {
        let index = self.index(ino, page).filter(|&index| self.slots[index].state.has_data())?;
        self.slots[index].is_referenced = true;
        Some((index as u64 * PAGE, core::mem::take(&mut self.slots[index].continues_readahead)))
    }

    /// Gives a page a slot with undefined content, and returns its offset.
    pub(super) fn insert(
        &mut self,
        ino: Ino,
        page: u64,
        state: SlotState,
        backend: &mut dyn Backend,
    ) -> Result<u64, Errno> {
        let index = self.index(ino, page).map_or_else(|| self.allocate(backend), Ok)?;
        self.slots[index] = Slot { ino, page, state, is_referenced: true, continues_readahead: false };
        self.files.entry(ino).or_default().set(page, [index as u32]);
        Ok(index as u64 * PAGE)
    }

    fn allocate(&mut self, backend: &mut dyn Backend) -> Result<usize, Errno> {
        if self.free.is_empty() && self.slots.len() >= self.max_slots && !self.is_exhausted {
            self.is_exhausted = !(0..2 * self.max_slots).any(|_| self.advance_hand());
        }
        if let Some(index) = self.free.pop() {
            return Ok(index as usize);
        }
        if self.slots.is_empty() || self.slots.len() >= self.max_slots {
            let pages = self.max_slots.max(self.slots.len() + 1) as u64;
            backend.resize_object(PAGE_CACHE, pages * PAGE).map_err(|_| Errno::ENOMEM)?;
        }
        self.slots.push(Slot::default());
        Ok(self.slots.len() - 1)
    }

    /// Returns whether the slot under the hand has been freed.
    fn advance_hand(&mut self) -> bool {
        let slot = &mut self.slots[self.hand];
        if slot.state.is_pinned() || core::mem::take(&mut slot.is_referenced) {
            self.hand = (self.hand + 1) % self.max_slots;
            return false;
        }
        let Slot { ino, page, .. } = *slot;
        let count = self.evictable_run();
        self.remove(ino, page..page + count as u64);
        self.hand = (self.hand + count) % self.max_slots;
        true
    }

    /// Returns how many slots from the hand on hold consecutive unused pages. A large read or write needs them all, and
    /// removing them together costs as much as removing one.
    fn evictable_run(&self) -> usize {
        let first = self.slots[self.hand];
        let end = self.max_slots.min(self.hand + self.max_readahead_pages() as usize);
        let mut count = 1;
        for slot in &self.slots[self.hand + 1..end] {
            let is_next = slot.ino == first.ino && slot.page == first.page + count as u64;
            if !is_next || slot.state != SlotState::Clean || slot.is_referenced {
                break;
            }
            count += 1;
        }
        count
    }

    /// Forgets pages, even dirty ones.
    pub(super) fn remove(&mut self, ino: Ino, pages: Range<u64>) {
        let (Some(slots), first) = (self.files.get_mut(&ino), self.free.len()) else { return };
        for (_, index) in slots.range(pages.clone()) {
            self.slots[index as usize] = Slot::default();
            self.free.extend(((index as usize) < self.max_slots).then_some(index));
        }
        // Consecutive pages in consecutive slots are copied at once.
        self.free[first..].reverse();
        slots.remove(pages);
        if slots.is_empty() {
            self.files.remove(&ino);
        }
    }

    /// Forgets the pages that can be read again.
    pub(super) fn evict(&mut self, ino: Ino, pages: Range<u64>) {
        let cached = self.files.get(&ino).into_iter().flat_map(|slots| slots.range(pages.clone()));
        let clean: Vec<_> = cached.filter(|&(_, index)| !self.slots[index as usize].state.is_pinned()).collect();
        for (page, _) in clean.into_iter().rev() {
            self.remove(ino, page..page + 1);
        }
    }

    /// Changes the state of those `pages` that have one of the states `from`.
    pub(super) fn change_state(&mut self, ino: Ino, pages: Range<u64>, from: &[SlotState], to: SlotState) {
        for (_, index) in self.files.get(&ino).into_iter().flat_map(|slots| slots.range(pages.clone())) {
            let state = &mut self.slots[index as usize].state;
            *state = if from.contains(state) { to } else { *state };
        }
    }

    /// Returns to the configured size, after a commit.
    pub(super) fn shrink(&mut self, backend: &mut dyn Backend) {
        let before = self.slots.len();
        while let Some(&last) =
            self.slots.last().filter(|last| self.slots.len() > self.max_slots && !last.state.is_pinned())
        {
            self.remove(last.ino, last.page..last.page + 1);
            self.slots.pop();
        }
        if self.slots.len() < before {
            // A failure only leaves the memory allocated.
            let _ = backend.resize_object(PAGE_CACHE, self.bytes());
        }
        self.is_exhausted = false;
    }

    /// Requests `pages`, the first of which is missing. Returns the error for the operation that needs it.
    pub(super) fn miss(&mut self, ino: Ino, file: &StoredData, pages: Range<u64>, backend: &mut dyn Backend) -> Errno {
        let first = pages.start..pages.start + 1;
        let result = match self.index(ino, pages.start).map(|index| self.slots[index].state) {
            Some(SlotState::Unreadable) => {
                self.remove(ino, first);
                Err(Errno::EIO)
            }
            Some(SlotState::Suspect) => {
                self.remove(ino, first.clone());
                self.load(ino, file, first, backend)
            }
            Some(_) => Ok(()),
            None => {
                let is_sequential = pages.start == 0
                    || self.count(ino, pages.start.saturating_sub(SEQUENTIAL_PAGES)..pages.start) == SEQUENTIAL_PAGES;
                let result = self.load(ino, file, pages.clone(), backend);
                if is_sequential {
                    self.read_ahead(ino, file, pages.start, backend);
                }
                result
            }
        };
        self.awaited_read = match self.index(ino, pages.start).map(|index| self.slots[index].state) {
            Some(SlotState::Loading(id)) => Some(id),
            _ => None,
        };
        result.err().unwrap_or(Errno::WAIT_FOR_DISK)
    }

    /// Returns about how many consecutive pages before `page` are cached.
    fn cached_before(&self, ino: Ino, page: u64) -> u64 {
        let Some(slots) = self.files.get(&ino) else { return 0 };
        let counts = core::iter::successors(Some(MAX_READAHEAD_PAGES.min(page)), |count| Some(count / 2));
        counts.into_iter().find(|count| slots.first_missing(page - count..page) == page).unwrap_or(0)
    }

    /// Requests the next missing pages for a sequential reader at `page`: as many as are cached before them. This needs
    /// no state for each reader, so any number of them can share a file.
    pub(super) fn read_ahead(&mut self, ino: Ino, file: &StoredData, page: u64, backend: &mut dyn Backend) {
        let Some(slots) = self.files.get(&ino) else { return };
        let start = slots.first_missing(page..page + 2 * MAX_READAHEAD_PAGES);
        let pages = start..start + self.cached_before(ino, start).max(SEQUENTIAL_PAGES);
        if self.load(ino, file, pages, backend).is_ok()
            && let Some(index) = self.index(ino, start)
        {
            self.slots[index].continues_readahead = true;
        }
    }

    /// Requests the first missing pages of a range, unless too many are being read.
    pub(super) fn load(
        &mut self,
        ino: Ino,
        file: &StoredData,
        pages: Range<u64>,
        backend: &mut dyn Backend,
    ) -> Result<(), Errno> {
        let max_pages = self.max_readahead_pages();
        if self.loading_pages >= 3 * max_pages {
            return Ok(());
        }
        let stored = file.blocks().range(pages.start..pages.end.min(pages.start + max_pages));
        // The block of a page in the object of a mapped file may be out of date, or not written yet.
        let stored = stored.filter(|&(page, _)| file.object_with(page).is_none());
        for extent in extents(stored.filter(|&(page, _)| self.index(ino, page).is_none())).collect::<Vec<_>>() {
            self.last_read = self.last_read.wrapping_add(1);
            self.reads.push_back(Read { id: self.last_read, ino, extent });
            self.loading_pages += extent.pages;
            self.reserve(ino, extent, backend)?;
        }
        Ok(())
    }

    /// Gives slots to the pages of the latest read, none of which has one.
    fn reserve(&mut self, ino: Ino, extent: Extent, backend: &mut dyn Backend) -> Result<(), Errno> {
        let state = SlotState::Loading(self.last_read);
        let mut indices = Vec::with_capacity(extent.pages as usize);
        let mut result = Ok(());
        for page in extent.page..extent.page + extent.pages {
            match self.allocate(backend) {
                Ok(index) => {
                    self.slots[index] = Slot { ino, page, state, is_referenced: true, continues_readahead: false };
                    indices.push(index as u32);
                }
                Err(errno) => {
                    result = Err(errno);
                    break;
                }
            }
        }
        if !indices.is_empty() {
            self.files.entry(ino).or_default().set(extent.page, indices);
        }
        result
    }

    /// Completes a read, with `None` if it has failed. Pages that were written or removed meanwhile are skipped.
    pub(super) fn fill(&mut self, Read { id, ino, extent }: Read, data: Option<&[u8]>, backend: &mut dyn Backend) {
        self.loading_pages -= extent.pages;
        self.is_exhausted = false;
        let slots =
            self.files.get(&ino).into_iter().flat_map(|slots| slots.range(extent.page..extent.page + extent.pages));
        let slots: Vec<_> =
            slots.filter(|&(_, index)| self.slots[index as usize].state == SlotState::Loading(id)).collect();
        for run in slots.chunk_by(|a, b| (a.0 + 1, a.1 + 1) == *b) {
            let start = ((run[0].0 - extent.page) * PAGE) as usize;
            let bytes = data.and_then(|data| data.get(start..start + run.len() * PAGE as usize));
            let state = match bytes.map(|bytes| backend.write_object(PAGE_CACHE, u64::from(run[0].1) * PAGE, bytes)) {
                Some(Ok(())) => SlotState::Clean,
                _ if extent.pages > 1 => SlotState::Suspect,
                _ => SlotState::Unreadable,
            };
            for &(_, index) in run.iter() {
                self.slots[index as usize].state = state;
            }
        }
    }
}

//! Assigns address spaces to workers, and keeps each worker's host mappings equal to its address space.
//!
//! Only a worker itself can change its mappings. A change to the address space of another worker marks that worker as
//! *stale*, and it catches up before it runs guest code again. Invariant: a worker that is not stale maps nothing that
//! its address space does not allow. It may map less, because the host limits the number of mappings
//! (`vm.max_map_count`); a missing region is mapped when it is accessed. The guest cannot observe any of this, so
//! replicas need not agree on it.

use super::{Platform, Region, clip, to_oom};
use crate::native::sys::memory::GuestMemory;
use crate::native::unfilled::{Part, Source};
use pollux_libos::{AddressSpaceId, OutOfMemory, Protection, RangeMap, Split, USER_ADDRESSES};
use std::ops::Range;

/// Linux allows 65,530 mappings by default, and a worker needs some for its own memory and for the heap.
const MAX_MAPPINGS: usize = 56_000;
/// With more mappings, creating all of them costs more than the faults for those that are used.
const MAX_EAGER_MAPPINGS: usize = 2048;

/// A host mapping of the memory file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Mapping {
    offset: u64,
    protection: Protection,
    /// It shows the host's page of zeros instead, and is read-only.
    is_zeros: bool,
}

/// How the host's mappings of a range differ from the wanted one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Difference {
    None,
    Protection,
    /// A part is unmapped, or shows another part of the file.
    Content,
}

impl Split for Mapping {
    fn skip_bytes(&self, bytes: u64) -> Self {
        Self { offset: self.offset + bytes, ..*self }
    }
}

#[derive(Default)]
struct Worker {
    mappings: RangeMap<Mapping>,
    space: Option<AddressSpaceId>,
    /// The parent of the last address space that it had, whose other children need nearly the same mappings.
    parent: Option<AddressSpaceId>,
    is_stale: bool,
    /// It runs a detached thread, and cannot take the token.
    is_detached: bool,
    last_use: u64,
}

/// What the workers have mapped.
pub(super) struct Workers {
    all: Vec<Worker>,
    /// The worker that holds the token.
    holder: usize,
    uses: u64,
}

impl Default for Workers {
    fn default() -> Self {
        Self { all: vec![Worker::default()], holder: 0, uses: 0 }
    }
}

impl Workers {
    fn holder_mut(&mut self) -> &mut Worker {
        &mut self.all[self.holder]
    }

    fn of(&self, space: AddressSpaceId) -> Option<usize> {
        self.all.iter().position(|worker| worker.space == Some(space))
    }

    /// Returns whether this process maps `space` and is not stale.
    fn is_current(&self, space: AddressSpaceId) -> bool {
        let holder = &self.all[self.holder];
        holder.space == Some(space) && !holder.is_stale
    }

    /// Marks the worker of `space` as stale, or all workers.
    pub(super) fn invalidate(&mut self, space: Option<AddressSpaceId>) {
        for worker in self.all.iter_mut() {
            worker.is_stale |= space.is_none() || worker.space == space;
        }
    }

    /// Frees the worker of a destroyed address space. It keeps its mappings for a similar one.
    pub(super) fn release(&mut self, space: AddressSpaceId) {
        if let Some(index) = self.of(space) {
            self.all[index].space = None;
        }
    }

    /// Returns how many bytes from `addr` on this process can access directly in `space`.
    #[inline]
    pub(super) fn direct_len(&self, space: AddressSpaceId, addr: u64, writes: bool) -> u64 {
        let found = self.all[self.holder].mappings.get_cached(addr).filter(|_| self.is_current(space));
        let is_allowed = |mapping: &Mapping| if writes { mapping.protection.write } else { mapping.protection.read };
        found.filter(|(_, mapping)| is_allowed(mapping)).map_or(0, |(range, _)| range.end - addr)
    }
}

impl Worker {
    fn unmap_all(&mut self) -> Result<(), OutOfMemory> {
        self.mappings = RangeMap::default();
        GuestMemory::unmap(USER_ADDRESSES).map_err(to_oom)
    }

    fn unmap(&mut self, range: Range<u64>) -> Result<(), OutOfMemory> {
        if self.mappings.remove(range.clone()).is_empty() {
            return Ok(());
        }
        GuestMemory::unmap(range).or_else(|_| self.unmap_all())
    }

    /// Compares what `range` shows with `wanted`.
    fn compare(&self, range: &Range<u64>, wanted: Mapping) -> Difference {
        let mut end = range.start;
        let mut difference = Difference::None;
        for (found, mapping) in self.mappings.overlapping(range.clone()) {
            let is_same_extent = mapping.offset.wrapping_sub(found.start) == wanted.offset.wrapping_sub(range.start);
            if found.start > end || !is_same_extent || mapping.is_zeros != wanted.is_zeros {
                return Difference::Content;
            }
            end = found.end;
            if mapping.protection != wanted.protection {
                difference = Difference::Protection;
            }
        }
        if end < range.end { Difference::Content } else { difference }
    }

    /// Makes `range` show `wanted`. Unless `is_needed`, it may be left unmapped instead.
    fn set(&mut self, range: Range<u64>, wanted: Mapping, is_needed: bool) -> Result<(), OutOfMemory> {
        let difference = self.compare(&range, wanted);
        if difference == Difference::None || range.is_empty() {
            return Ok(());
        }
        if self.mappings.len() >= MAX_MAPPINGS {
            self.unmap_all()?;
        } else if difference == Difference::Protection {
            let protected = GuestMemory::protect(range.clone(), wanted.protection);
            if protected.is_ok() {
                self.mappings.insert(range, wanted);
                return Ok(());
            }
        }
        if !is_needed || wanted.protection == Protection::default() {
            return self.unmap(range);
        }
        let map = || match wanted.is_zeros {
            true => GuestMemory::map_zeros(range.clone()).map_err(to_oom),
            false => GuestMemory::map(range.clone(), wanted.offset, wanted.protection).map_err(to_oom),
        };
        map().or_else(|_| self.unmap_all().and_then(|()| map()))?;
        self.mappings.insert(range, wanted);
        Ok(())
    }

    /// Makes `bounds` show `wanted`, which is in ascending order, and nothing else.
    fn set_all(&mut self, bounds: Range<u64>, wanted: Vec<(Range<u64>, Mapping)>) -> Result<(), OutOfMemory> {
        let is_needed = wanted.len() <= MAX_EAGER_MAPPINGS;
        let mut end = bounds.start;
        for (range, mapping) in wanted {
            self.unmap(end..range.start)?;
            end = range.end;
            self.set(range, mapping, is_needed)?;
        }
        self.unmap(end..bounds.end)
    }
}

impl Platform {
    /// Records that the worker `index` has received the token, and that `count` workers have started.
    pub(crate) fn set_workers(&mut self, index: usize, count: usize) {
        self.workers.all.resize_with(count.max(self.workers.all.len()).max(index + 1), Worker::default);
        self.workers.holder = index;
    }

    pub(crate) fn holder(&self) -> usize {
        self.workers.holder
    }

    /// Returns whether another address space would have to take the worker of one that exists.
    pub(crate) fn needs_worker(&self) -> bool {
        self.has_several_spaces && self.workers.all.iter().all(|worker| worker.space.is_some())
    }

    /// Returns the worker that can take the token best, other than `index`.
    pub(crate) fn other_worker(&self, index: usize) -> Option<usize> {
        let others =
            self.workers.all.iter().enumerate().filter(|(other, worker)| *other != index && !worker.is_detached);
        others.max_by_key(|(_, worker)| (worker.space == Some(self.space), worker.last_use)).map(|(other, _)| other)
    }

    /// Returns whether this process has the running address space mapped.
    pub(crate) fn is_mapped_here(&self) -> bool {
        self.workers.is_current(self.space)
    }

    /// Returns whether this process could continue the running thread while another worker takes the token.
    pub(crate) fn can_run_detached(&self) -> bool {
        self.is_mapped_here() && self.other_worker(self.holder()).is_some()
    }

    pub(crate) fn is_worker_available(&self, index: usize) -> bool {
        self.workers.all.get(index).is_some_and(|worker| !worker.is_detached)
    }

    /// Removes this process's mappings, which frees its page tables.
    pub(crate) fn release_mappings(&mut self) {
        let worker = self.workers.holder_mut();
        worker.unmap_all().expect("unmap the address space");
        worker.is_stale = true;
    }

    pub(crate) fn set_worker_detached(&mut self, index: usize, is_detached: bool) {
        self.workers.all[index].is_detached = is_detached;
    }

    /// Returns the worker for the running address space, and assigns one if it has none.
    #[inline]
    pub(crate) fn assign_worker(&mut self) -> usize {
        if self.workers.all[self.workers.holder].space == Some(self.space) {
            return self.workers.holder;
        }
        let index = self.workers.of(self.space).unwrap_or_else(|| self.choose_worker());
        self.workers.uses += 1;
        self.workers.all[index].last_use = self.workers.uses;
        index
    }

    /// Prefers the free worker of a sibling, then an unused one, then any free one, then the least recently used.
    fn choose_worker(&mut self) -> usize {
        let parent = self.spaces.get(&self.space).and_then(|space| space.parent);
        let rank = |worker: &Worker| match worker.space {
            None if worker.last_use != 0 && worker.parent == parent => (0, u64::MAX - worker.last_use),
            None => (1, worker.last_use),
            Some(_) => (2, worker.last_use),
        };
        let candidates = self.workers.all.iter().enumerate().filter(|(_, worker)| !worker.is_detached);
        let index = candidates.min_by_key(|(_, worker)| rank(worker)).map_or(self.workers.holder, |(index, _)| index);
        let worker = &mut self.workers.all[index];
        worker.space = Some(self.space);
        worker.parent = parent;
        worker.is_stale = true;
        index
    }

    /// Brings this process's mappings up to date. It must be the worker of the running address space.
    #[inline]
    pub(crate) fn refresh_mappings(&mut self) {
        if std::mem::take(&mut self.workers.holder_mut().is_stale) {
            self.map_all().expect("map the address space");
        }
    }

    fn map_all(&mut self) -> Result<(), OutOfMemory> {
        let mut wanted = Vec::new();
        for (range, region) in self.regions_of(self.space).ok_or(OutOfMemory)?.iter() {
            self.add_host_mappings(&range, region, self.host_protection(self.space, region), &mut wanted);
        }
        self.workers.holder_mut().set_all(USER_ADDRESSES, wanted)
    }

    /// Appends the host mappings for the parts of a region that lie within its object, and need not be filled first.
    fn add_host_mappings(
        &self,
        range: &Range<u64>,
        region: &Region,
        protection: Protection,
        mappings: &mut Vec<(Range<u64>, Mapping)>,
    ) {
        let backed = region.offset..region.offset + self.backed_len(range, region);
        let mut add = |Part { extent, source }: Part| {
            let start = range.start + (extent.start - region.offset);
            let protection = match source {
                None => protection,
                Some(Source::Zeros) => Protection { read: protection.read, ..Protection::default() },
                Some(Source::Image(_) | Source::Volume) => return,
            };
            let mapping = Mapping { offset: extent.start, protection, is_zeros: source.is_some() };
            mappings.push((start..start + (extent.end - extent.start), mapping));
        };
        if self.ram.unfilled.is_filled(&backed) {
            return add(Part { extent: backed, source: None });
        }
        for part in self.ram.unfilled.parts(backed) {
            add(part);
        }
    }

    /// Returns this process if it can apply a change of `space` at once. Otherwise marks its worker as stale.
    fn worker_for_change(&mut self, space: AddressSpaceId) -> Option<&mut Worker> {
        if !self.workers.is_current(space) {
            self.workers.invalidate(Some(space));
            return None;
        }
        Some(self.workers.holder_mut())
    }

    /// Applies a new or changed region to the host.
    pub(super) fn map_region(
        &mut self,
        space: AddressSpaceId,
        range: &Range<u64>,
        region: &Region,
    ) -> Result<(), OutOfMemory> {
        if self.worker_for_change(space).is_none() {
            return Ok(());
        }
        let mut wanted = Vec::new();
        self.add_host_mappings(range, region, self.host_protection(space, region), &mut wanted);
        self.workers.holder_mut().set_all(range.clone(), wanted)
    }

    pub(super) fn unmap_on_host(&mut self, space: AddressSpaceId, range: Range<u64>) -> Result<(), OutOfMemory> {
        self.worker_for_change(space).map_or(Ok(()), |worker| worker.unmap(range))
    }

    /// Lets the running thread write to `pages` of a write-protected region, which start at `offset` in the file.
    pub(super) fn allow_writes(&mut self, pages: Range<u64>, offset: u64, region: &Region) -> Result<(), OutOfMemory> {
        let mut wanted = Vec::new();
        self.add_host_mappings(&pages, &Region { offset, ..*region }, region.effective_protection(), &mut wanted);
        self.workers.holder_mut().set_all(pages, wanted)
    }

    /// Maps the unmapped pages around `addr` of a region of the running address space. Returns `false` if `addr` is
    /// mapped already, or cannot be.
    pub(super) fn map_unmapped_part(&mut self, addr: u64, range: &Range<u64>, region: &Region) -> bool {
        let mappings = &self.workers.holder_mut().mappings;
        if mappings.get(addr).is_some() {
            return false;
        }
        let start = mappings.overlapping(range.start..addr).next_back().map_or(range.start, |(below, _)| below.end);
        let end = mappings.overlapping(addr..range.end).next().map_or(range.end, |(above, _)| above.start);
        let extent = self.ram.unfilled.part_around(region.offset + (addr - range.start), region.file_range(range));
        let filled = range.start + (extent.start - region.offset)..range.start + (extent.end - region.offset);
        let (part, region) = clip(range, region, &(start.max(filled.start)..end.min(filled.end)));
        self.map_region(self.space, &part, &region).is_ok() && self.workers.holder_mut().mappings.get(addr).is_some()
    }
}

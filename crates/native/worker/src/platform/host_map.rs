//! Keeps each worker's host mappings equal to its address space.
//!
//! Only a worker itself can change its mappings. A change to the address space of another worker marks that worker as
//! *stale*, and it catches up before it runs guest code again. If it is running guest code on another CPU, it is stopped
//! first. Invariant: a worker that is not stale, or that runs guest code for a CPU, maps nothing that
//! its address space does not allow. It may map less, because the host limits the number of mappings
//! (`vm.max_map_count`); a missing region is mapped when it is accessed. The guest cannot observe any of this, so
//! replicas need not agree on it.

use super::assignment::Assignment;
use super::copies::CacheCopy;
use super::{Platform, Region, clip, to_oom};
use crate::peers;
use crate::sys::memory::GuestMemory;
use crate::tracking;
use crate::unfilled::{Part, Source};
use pollux_libos::{AddressSpaceId, OutOfMemory, Protection, RangeMap, Split, TaskId, USER_ADDRESSES};
use pollux_runner_interface::memory_file::PAGE;
use std::ops::Range;

/// Linux allows 65,530 mappings by default, and a worker needs some for its own memory and for the heap.
const MAX_MAPPINGS: usize = 56_000;
/// With more mappings, creating all of them costs more than the faults for those that are used.
const MAX_EAGER_MAPPINGS: usize = 2048;
/// With more stale ranges, a worker checks all its mappings.
const MAX_STALE_RANGES: usize = 32;
/// The worker that serves the requests of a machine with several CPUs. It runs no guest code.
pub(crate) const CONTROL_WORKER: usize = 0;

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
    /// All its mappings may be out of date, or only those in these ranges.
    is_stale: bool,
    stale_ranges: Vec<Range<u64>>,
    /// The task that it has run last without the lock.
    task: Option<TaskId>,
    /// What it may be copying for that task.
    copies: Vec<CacheCopy>,
}

/// What the workers have mapped.
pub(super) struct Workers {
    all: Vec<Worker>,
    /// The worker that holds the token.
    holder: usize,
    assignment: Assignment,
    /// Those that have one of several CPUs, and may be running guest code without the lock.
    with_cpu: Vec<usize>,
    /// Those that run a detached thread, and cannot take the token.
    detached: Vec<usize>,
}

impl Default for Workers {
    fn default() -> Self {
        let assignment = Assignment::default();
        let mut workers = Self { all: Vec::new(), holder: 0, assignment, with_cpu: Vec::new(), detached: Vec::new() };
        workers.resize(1);
        workers
    }
}

impl Workers {
    fn holder_mut(&mut self) -> &mut Worker {
        &mut self.all[self.holder]
    }

    fn resize(&mut self, count: usize) {
        self.all.resize_with(count, Worker::default);
        self.assignment.resize(count);
    }

    /// Returns whether this process maps `space` and is not stale.
    fn is_current(&self, space: AddressSpaceId) -> bool {
        let holder = &self.all[self.holder];
        self.assignment.space_of(self.holder) == Some(space) && !holder.is_stale && holder.stale_ranges.is_empty()
    }

    /// Returns when none of the other workers for which `is_affected` holds runs guest code.
    fn stop(&self, is_affected: impl Fn(usize) -> bool) {
        peers::stop(self.with_cpu.iter().copied().filter(|&index| index != self.holder && is_affected(index)));
    }

    pub(super) fn stop_others(&self) {
        self.stop(|_| true);
    }

    pub(super) fn stop_task(&self, task: TaskId) {
        self.stop(|index| self.all[index].task == Some(task));
    }

    /// Returns when no other worker copies from this range of the page cache.
    pub(super) fn stop_readers(&self, range: &Range<u64>) {
        self.stop(|index| self.all[index].copies.iter().any(|copy| copy.reads(range)));
    }

    /// Records what this process copies after it has released the lock.
    pub(super) fn set_copies(&mut self, copies: Vec<CacheCopy>) {
        self.holder_mut().copies = copies;
    }

    /// Marks the workers of `space` as stale, or all workers.
    pub(super) fn invalidate(&mut self, space: Option<AddressSpaceId>) {
        self.stop(|index| space.is_none() || self.assignment.space_of(index) == space);
        if let Some(space) = space {
            for index in self.assignment.workers_of(space) {
                self.all[index].is_stale = true;
            }
        } else {
            for worker in &mut self.all {
                worker.is_stale = true;
            }
        }
    }

    /// Marks `range` as stale in all workers of `space`.
    pub(super) fn invalidate_range(&mut self, space: AddressSpaceId, range: &Range<u64>) {
        if self.announce_change(space, range) {
            self.holder_mut().mark_stale(range);
        }
    }

    /// Announces a change of `range` in `space`. Returns whether this process can apply it at once. It is stale in all other
    /// workers of `space`.
    fn announce_change(&mut self, space: AddressSpaceId, range: &Range<u64>) -> bool {
        let maps_range = |index: usize| self.all[index].mappings.overlapping(range.clone()).next().is_some();
        self.stop(|index| self.assignment.space_of(index) == Some(space) && maps_range(index));
        let is_current = self.is_current(space);
        for index in self.assignment.workers_of(space) {
            if !is_current || index != self.holder {
                self.all[index].mark_stale(range);
            }
        }
        is_current
    }

    /// Frees the workers of a destroyed address space. They keep their mappings for a similar one.
    pub(super) fn release(&mut self, space: AddressSpaceId) {
        self.assignment.release(space);
    }

    /// Returns how many bytes of `range` this process can write.
    pub(super) fn writable_bytes(&self, range: Range<u64>) -> u64 {
        let mappings = self.all[self.holder].mappings.overlapping(range.clone());
        let writable = mappings.filter(|(_, mapping)| mapping.protection.write);
        writable.map(|(found, _)| found.end.min(range.end) - found.start.max(range.start)).sum()
    }

    /// Returns how many bytes from `addr` on this process can access directly in `space`.
    #[inline]
    pub(super) fn direct_len(&self, space: AddressSpaceId, addr: u64, writes: bool) -> u64 {
        let found = if self.is_current(space) { self.all[self.holder].mappings.get_cached(addr) } else { None };
        let is_allowed = |mapping: &Mapping| if writes { mapping.protection.write } else { mapping.protection.read };
        found.filter(|(_, mapping)| is_allowed(mapping)).map_or(0, |(range, _)| range.end - addr)
    }
}

impl Worker {
    fn mark_stale(&mut self, range: &Range<u64>) {
        if self.stale_ranges.len() >= MAX_STALE_RANGES {
            self.is_stale = true;
        }
        let is_known = self.stale_ranges.last().is_some_and(|last| last.start <= range.start && range.end <= last.end);
        if !self.is_stale && !is_known {
            self.stale_ranges.push(range.clone());
        }
    }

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

    /// Write-protects the pages that a restart of tracking has closed.
    fn close_pages(&mut self) -> Result<(), OutOfMemory> {
        let mut closed = Vec::new();
        for (range, mapping) in self.mappings.overlapping(USER_ADDRESSES) {
            if !mapping.protection.write {
                continue;
            }
            let protection = Protection { write: false, ..mapping.protection };
            tracking::for_each_closed_part(mapping.offset..mapping.offset + (range.end - range.start), |part| {
                let start = range.start + (part.start - mapping.offset);
                let wanted = Mapping { offset: part.start, protection, ..*mapping };
                closed.push((start..start + (part.end - part.start), wanted));
            });
        }
        for (range, wanted) in closed {
            self.set(range.clone(), wanted, false)?;
            // The host has merged its mappings too.
            self.mappings.merge(range, |range, first, second| first.skip_bytes(range.end - range.start) == *second);
        }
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
        let count = count.max(index + 1);
        if count > self.workers.all.len() {
            self.workers.resize(count);
        }
        self.workers.holder = index;
    }

    /// Forgets the workers from `count` on, and gives the token to the first. None may be running guest code.
    pub(crate) fn remove_workers(&mut self, count: usize) {
        assert!(self.workers.with_cpu.is_empty() && self.workers.detached.is_empty(), "no worker runs guest code");
        self.workers.resize(count.clamp(1, self.workers.all.len()));
        self.workers.holder = 0;
    }

    pub(crate) fn holder(&self) -> usize {
        self.workers.holder
    }

    /// Returns whether another address space, or another CPU, would have to take a worker that is in use.
    pub(crate) fn needs_worker(&self) -> bool {
        let unassigned = self.workers.assignment.unassigned();
        if self.is_parallel {
            return unassigned.iter().all(|&index| index == CONTROL_WORKER);
        }
        self.has_several_spaces && unassigned.is_empty()
    }

    /// Returns whether an address space has taken the worker of another since the last call.
    pub(crate) fn take_has_shared_worker(&mut self) -> bool {
        std::mem::take(&mut self.workers.assignment.has_displaced)
    }

    /// Returns the worker that can take the token best, other than `index`.
    pub(crate) fn other_worker(&self, index: usize) -> Option<usize> {
        let Workers { all, assignment, detached, .. } = &self.workers;
        assignment.workers_of(self.space).chain(0..all.len()).find(|other| *other != index && !detached.contains(other))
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
        index < self.workers.all.len() && !self.workers.detached.contains(&index)
    }

    /// Removes this process's mappings, which frees its page tables.
    pub(crate) fn release_mappings(&mut self) {
        let worker = self.workers.holder_mut();
        worker.unmap_all().expect("unmap the address space");
        worker.is_stale = true;
    }

    pub(crate) fn set_worker_detached(&mut self, index: usize, is_detached: bool) {
        self.workers.detached.retain(|&other| other != index);
        if is_detached {
            self.workers.detached.push(index);
        }
    }

    /// Returns the worker for the running address space, and assigns one if it has none.
    #[inline]
    pub(crate) fn assign_worker(&mut self) -> usize {
        if self.workers.assignment.space_of(self.workers.holder) == Some(self.space) {
            return self.workers.holder;
        }
        let mapped = self.workers.assignment.workers_of(self.space).next();
        let index = mapped.or_else(|| self.choose_worker(self.space));
        let index = index.expect("the worker with the token runs no detached thread");
        self.workers.assignment.record_use(index);
        index
    }

    /// Gives a CPU that runs `space` to a worker without one, preferably to this process. Returns `None` if there is none.
    pub(crate) fn claim_worker(&mut self, space: AddressSpaceId) -> Option<usize> {
        let Workers { assignment, with_cpu, holder, .. } = &self.workers;
        let is_free = |index: &usize| *index != CONTROL_WORKER && !with_cpu.contains(index);
        let mut index = *holder;
        if !is_free(&index) || assignment.space_of(index) != Some(space) {
            let mapped = assignment.workers_of(space).filter(is_free).max_by_key(|&index| assignment.last_use(index));
            index = mapped.or_else(|| self.choose_worker(space))?;
            self.workers.assignment.record_use(index);
        }
        self.workers.with_cpu.push(index);
        Some(index)
    }

    /// Takes this process's CPU away.
    pub(crate) fn release_worker(&mut self) {
        let holder = self.workers.holder;
        self.workers.with_cpu.retain(|&index| index != holder);
    }

    /// Prepares this process for running the current task without the lock.
    pub(crate) fn prepare_unlocked_run(&mut self) {
        self.workers.holder_mut().task = self.current_task;
        self.refresh_mappings();
        self.refresh_faulting();
        self.lend_fpstate();
    }

    /// Returns the mapping of this process around `addr` if it is writable, or else an empty range.
    pub(crate) fn writable_mapping(&self, addr: u64) -> Range<u64> {
        let found = self.workers.all[self.workers.holder].mappings.get_cached(addr);
        found.filter(|(_, mapping)| mapping.protection.write).map_or(0..0, |(range, _)| range)
    }

    /// Assigns a worker that runs no guest code to `space`.
    fn choose_worker(&mut self, space: AddressSpaceId) -> Option<usize> {
        let parent = self.spaces.get(&space).and_then(|space| space.parent);
        let Workers { all, assignment, with_cpu, detached, .. } = &mut self.workers;
        let is_control = |index: usize| self.is_parallel && index == CONTROL_WORKER;
        let is_free = |index: usize| !is_control(index) && !with_cpu.contains(&index) && !detached.contains(&index);
        let index = assignment.assign(space, parent, is_free)?;
        all[index].is_stale = true;
        Some(index)
    }

    /// Applies a restart or the end of tracking to this process's mappings.
    pub(crate) fn refresh_tracking(&mut self) {
        let worker = self.workers.holder_mut();
        if tracking::untracked().is_some() {
            worker.close_pages().expect("write-protect the closed pages");
        } else {
            worker.is_stale = true;
        }
    }

    /// Returns whether this process's mapping of `addr` may be out of date.
    pub(crate) fn is_stale_at(&self, addr: u64) -> bool {
        let worker = &self.workers.all[self.workers.holder];
        worker.is_stale || worker.stale_ranges.iter().any(|range| range.contains(&addr))
    }

    /// Brings this process's mappings up to date. It must be a worker of the running address space.
    #[inline]
    pub(crate) fn refresh_mappings(&mut self) {
        let worker = self.workers.holder_mut();
        if std::mem::take(&mut worker.is_stale) {
            worker.stale_ranges.clear();
            self.map_range(USER_ADDRESSES).expect("map the address space");
        }
        while let Some(range) = self.workers.holder_mut().stale_ranges.pop() {
            self.map_range(range).expect("map a part of the address space");
        }
    }

    fn map_range(&mut self, bounds: Range<u64>) -> Result<(), OutOfMemory> {
        let mut wanted = Vec::new();
        for (range, region) in self.regions_of(self.space).ok_or(OutOfMemory)?.overlapping(bounds.clone()) {
            let (range, region) = clip(&range, region, &bounds);
            self.add_host_mappings(&range, &region, self.host_protection(self.space, &region), &mut wanted);
        }
        self.workers.holder_mut().set_all(bounds, wanted)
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
        if protection.write {
            self.ram.mark_changed(backed.clone());
        }
        let mut push = |extent: Range<u64>, protection, is_zeros| {
            let start = range.start + (extent.start - region.offset);
            let mapping = Mapping { offset: extent.start, protection, is_zeros };
            mappings.push((start..start + (extent.end - extent.start), mapping));
        };
        let mut add = |Part { mut extent, source }: Part| {
            let protection = match source {
                None => protection,
                Some(Source::Zeros) => Protection { read: protection.read, ..Protection::default() },
                Some(Source::Image(_) | Source::Volume | Source::Original) => return,
            };
            if protection.execute && self.is_faulting_deferred {
                for &page in self.uncertain_pages.range(extent.clone()) {
                    push(extent.start..page, protection, false);
                    push(page..page + PAGE, Protection { read: true, execute: false, ..protection }, false);
                    extent.start = page + PAGE;
                }
            }
            push(extent, protection, source.is_some());
        };
        if self.ram.unfilled.is_filled(&backed) {
            return add(Part { extent: backed, source: None });
        }
        for part in self.ram.unfilled.parts(backed) {
            add(part);
        }
    }

    /// Makes this process show a region with `protection`.
    fn map_here(&mut self, range: &Range<u64>, region: &Region, protection: Protection) -> Result<(), OutOfMemory> {
        let mut wanted = Vec::new();
        self.add_host_mappings(range, region, protection, &mut wanted);
        self.workers.holder_mut().set_all(range.clone(), wanted)
    }

    /// Applies a new or changed region to the host.
    pub(super) fn map_region(
        &mut self,
        space: AddressSpaceId,
        range: &Range<u64>,
        region: &Region,
    ) -> Result<(), OutOfMemory> {
        if !self.workers.announce_change(space, range) {
            return Ok(());
        }
        self.map_here(range, region, self.host_protection(space, region))
    }

    pub(super) fn unmap_on_host(&mut self, space: AddressSpaceId, range: Range<u64>) -> Result<(), OutOfMemory> {
        if self.workers.announce_change(space, &range) { self.workers.holder_mut().unmap(range) } else { Ok(()) }
    }

    /// Lets the running thread write to `pages` of a write-protected region.
    pub(super) fn allow_writes(&mut self, pages: &Range<u64>, region: &Region) -> Result<(), OutOfMemory> {
        self.map_here(pages, region, region.effective_protection())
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
        let protection = self.host_protection(self.space, &region);
        self.map_here(&part, &region, protection).is_ok() && self.workers.holder_mut().mappings.get(addr).is_some()
    }
}

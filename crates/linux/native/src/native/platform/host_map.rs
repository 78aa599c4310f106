//! Keeps the host's mappings in step with the running address space.
//!
//! Normally every region is mapped. The host limits the number of mappings (`vm.max_map_count`), and a guest can need
//! more, since copy-on-write and write tracking split regions. All mappings are then *evicted*, and each region is mapped
//! again when it is accessed. The guest cannot observe this, so replicas need not agree on it.

use super::{Platform, Region, to_oom};
use crate::native::sys::memory::{GUEST, GuestMemory};
use pollux_libos::{Access, AddressSpaceId, OutOfMemory, Protection};
use std::ops::Range;

/// Linux allows 65,530 mappings by default, and this process needs some for its own memory.
const MAX_MAPPED_REGIONS: usize = 60_000;
/// With more regions, mapping all of them at each context switch costs more than the faults for those that are used.
const MAX_EAGER_REGIONS: usize = 4096;
/// Mapping a range can also split a mapping on each side of it.
const MAX_CHANGES_PER_EVICTION: usize = MAX_MAPPED_REGIONS / 3;

impl Platform {
    /// Returns whether a region of the running address space may lack its host mapping.
    pub(super) fn is_partly_mapped(&self) -> bool {
        self.changes_since_eviction.get().is_some()
    }

    pub(super) fn is_mapped_on_demand(&self, space: AddressSpaceId) -> bool {
        self.spaces.get(&space).is_some_and(|regions| regions.len() > MAX_EAGER_REGIONS)
    }

    pub(super) fn evict(&self) -> Result<(), OutOfMemory> {
        self.changes_since_eviction.set(Some(0));
        GuestMemory::unmap(GUEST).map_err(to_oom)
    }

    /// Evicts all mappings if one more change might exceed the limit.
    fn reserve_mapping(&self) -> Result<(), OutOfMemory> {
        let changes = self.changes_since_eviction.get();
        self.changes_since_eviction.set(changes.map(|changes| changes + 1));
        let is_full = match changes {
            Some(changes) => changes >= MAX_CHANGES_PER_EVICTION,
            None => self.spaces.get(&self.space).is_some_and(|regions| regions.len() > MAX_MAPPED_REGIONS),
        };
        if is_full { self.evict() } else { Ok(()) }
    }

    fn map_on_host(&self, range: Range<u64>, offset: u64, protection: Protection) -> Result<(), OutOfMemory> {
        self.reserve_mapping()?;
        let map = || self.ram.map(range.clone(), offset, protection).map_err(to_oom);
        map().or_else(|_| self.evict().and_then(|()| map()))
    }

    /// Changes the protection of a range, which shows the memory file from `offset` on.
    pub(super) fn protect_on_host(
        &self,
        range: Range<u64>,
        offset: u64,
        protection: Protection,
    ) -> Result<(), OutOfMemory> {
        self.reserve_mapping()?;
        if !self.is_partly_mapped() && GuestMemory::protect(range.clone(), protection).is_ok() {
            return Ok(());
        }
        self.map_on_host(range, offset, protection)
    }

    pub(super) fn unmap_on_host(&self, range: Range<u64>) -> Result<(), OutOfMemory> {
        self.reserve_mapping()?;
        GuestMemory::unmap(range).or_else(|_| self.evict())
    }

    /// Returns the part of a region that needs a host mapping, if there is one.
    fn host_range(&self, space: AddressSpaceId, range: &Range<u64>, region: &Region) -> Option<Range<u64>> {
        let len = self.backed_len(range, region);
        (space == self.space && len > 0).then(|| range.start..range.start + len)
    }

    /// Maps a region in the host, if its address space is running.
    pub(super) fn map_region(
        &self,
        space: AddressSpaceId,
        range: &Range<u64>,
        region: &Region,
    ) -> Result<(), OutOfMemory> {
        let pages = self.host_range(space, range, region);
        pages.map_or(Ok(()), |pages| self.map_on_host(pages, region.offset, self.effective_protection(region)))
    }

    /// Reapplies a region's host protection, if its address space is running.
    pub(super) fn refresh_protection(
        &self,
        space: AddressSpaceId,
        range: &Range<u64>,
        region: &Region,
    ) -> Result<(), OutOfMemory> {
        let pages = self.host_range(space, range, region);
        pages.map_or(Ok(()), |pages| self.protect_on_host(pages, region.offset, self.effective_protection(region)))
    }

    /// Replaces all host mappings with those of the running address space.
    pub(super) fn map_active_space(&self) -> Result<(), OutOfMemory> {
        self.evict()?;
        match self.spaces.get(&self.space).filter(|_| !self.is_mapped_on_demand(self.space)) {
            Some(regions) => {
                self.changes_since_eviction.set(None);
                regions.iter().try_for_each(|(range, region)| self.map_region(self.space, &range, region))
            }
            None => Ok(()),
        }
    }

    /// Resolves a fault in a region that was evicted. Returns `false` for a real fault.
    pub(crate) fn map_evicted(&self, addr: u64, access: Access) -> bool {
        let found = self.spaces.get(&self.space).and_then(|regions| regions.get(addr));
        let Some((range, region)) = found.filter(|_| self.is_partly_mapped()) else { return false };
        let protection = self.effective_protection(region);
        let is_allowed = match access {
            Access::Load => protection.read,
            Access::Store => protection.write,
            Access::Fetch => protection.execute,
        };
        is_allowed && !self.is_beyond_eof(addr) && self.map_region(self.space, &range, region).is_ok()
    }
}

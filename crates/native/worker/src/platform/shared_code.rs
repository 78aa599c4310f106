//! Patches code in shared mappings, whose files must keep their content.
//!
//! A page with a patch becomes a private *copy*, which is dropped as soon as the file can change. If a mapping can already
//! write to the file, a copy would go stale: a file without a name is then patched itself, and any other is not patched.
//!
//! Invariant: all of this happens in steps, because another mapping can change the code between two of them.

use super::{Platform, Region, to_oom};
use crate::code;
use pollux_libos::{OutOfMemory, SharedMemoryId};
use pollux_runner_interface::memory_file::PAGE;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The page of an object that a region is a copy of.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct CopiedPage {
    object: SharedMemoryId,
    /// Its offset in the memory file.
    offset: u64,
}

/// The objects that may have scanned regions, and those that may have copies.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct SharedCode {
    scanned: BTreeSet<SharedMemoryId>,
    copied: BTreeSet<SharedMemoryId>,
}

impl Platform {
    /// Like [`Platform::scan_code`], for a shared mapping. `is_generated` tells that the mapped file has no name.
    pub(crate) fn scan_shared_code(&mut self, addr: u64, pc: u64, is_generated: bool) -> bool {
        let Some((range, region)) = self.unscanned_region_at(addr) else { return false };
        let Some(object) = region.object else { return false };
        let mut sites = self.find_sites(&range, &region, addr, pc);
        // Only what would expose the host is worth a change.
        sites.retain(|site| site.trap != code::PAUSE);
        self.shared_code.scanned.insert(object);
        let to_offset = |site: &code::Site| region.offset + (site.position - range.start);
        if !self.allow_execution(range.clone(), region) {
            return false;
        }
        if sites.is_empty() || !self.has_writable_mapping(object) {
            return sites.iter().all(|site| self.patch_copy(site).is_ok());
        }
        let is_on_disk = self.ram.file_writes.is_tracked(region.offset);
        !is_generated || is_on_disk || sites.iter().all(|site| self.ram.write(to_offset(site), &[site.trap]).is_ok())
    }

    fn has_writable_mapping(&self, object: SharedMemoryId) -> bool {
        let writes = |region: &Region| region.object == Some(object) && region.protection.write && !region.is_cow;
        self.objects.mappings(object).into_iter().any(|(space, addresses)| {
            self.regions_of(space).is_some_and(|regions| regions.overlapping(addresses).any(|(_, it)| writes(it)))
        })
    }

    fn patch_copy(&mut self, site: &code::Site) -> Result<(), OutOfMemory> {
        let (range, region) = self.region_at(site.position).ok_or(OutOfMemory)?;
        let page = site.position / PAGE * PAGE;
        let mut offset = region.offset + (page - range.start);
        if let Some(object) = region.object {
            let copy_of = Some(CopiedPage { object, offset });
            let copy = self.allocate(PAGE)?;
            self.ram.copy_dense(offset..offset + PAGE, copy).map_err(to_oom)?;
            self.insert_region(
                self.space,
                page..page + PAGE,
                Region { offset: copy, object: None, copy_of, ..region },
            )?;
            self.shared_code.copied.insert(object);
            offset = copy;
        }
        self.ram.write(offset + site.position % PAGE, &[site.trap]).map_err(to_oom)
    }

    /// Replaces the regions for which `replacement` returns one, in all address spaces.
    fn replace_regions(&mut self, replacement: impl Fn(&Region) -> Option<Region>) -> Result<(), OutOfMemory> {
        let mut changes = Vec::new();
        for (&space, state) in self.spaces.iter() {
            changes.extend(state.regions.iter().filter_map(|(range, old)| Some((space, range, replacement(old)?))));
        }
        changes.into_iter().try_for_each(|(space, range, region)| self.insert_region(space, range, region))
    }

    /// Maps an object again in place of its copies. Call it before a mapping can write to it.
    pub(super) fn drop_code_copies(&mut self, object: SharedMemoryId) -> Result<(), OutOfMemory> {
        if !self.shared_code.copied.remove(&object) {
            return Ok(());
        }
        self.replace_regions(|region| {
            let original = region.copy_of.filter(|original| original.object == object)?;
            Some(Region { object: Some(object), ..Region::new(original.offset, region.protection) })
        })
    }

    /// Drops the copies of all objects that an address range maps.
    pub(super) fn drop_code_copies_in(
        &mut self,
        space: pollux_libos::AddressSpaceId,
        range: std::ops::Range<u64>,
    ) -> Result<(), OutOfMemory> {
        if self.shared_code.copied.is_empty() {
            return Ok(());
        }
        let regions = self.regions(space)?.overlapping(range);
        let objects = regions.filter_map(|(_, region)| region.object.or(region.copy_of.map(|it| it.object)));
        Vec::from_iter(objects).into_iter().try_for_each(|object| self.drop_code_copies(object))
    }

    /// Has an object's code scanned again at its next fetch. Call it when a syscall changes the object.
    #[inline]
    pub(super) fn forget_shared_code(&mut self, object: SharedMemoryId) -> Result<(), OutOfMemory> {
        if !self.shared_code.scanned.remove(&object) {
            return Ok(());
        }
        self.drop_code_copies(object)?;
        self.replace_regions(|region| {
            (region.object == Some(object) && region.is_scanned).then_some(Region { is_scanned: false, ..*region })
        })
    }
}

//! Replaces non-deterministic instructions (`code`) with traps before they can run.
//!
//! An ELF file is scanned when it is mapped as executable. Any other region is scanned at its first instruction fetch,
//! and again after its protection has changed from writable to executable. Shared mappings are never patched, since that
//! would change their file.

use super::{Platform, Region, to_oom};
use crate::native::code::{self, Site};
use pollux_libos::{AddressSpaceId, Backend, FileReader, OutOfMemory, Protection};
use std::cell::RefCell;
use std::ops::Range;

impl Region {
    /// Changes the protection. Code that may have been rewritten in the meantime must be scanned again.
    pub(super) fn set_protection(&mut self, protection: Protection) {
        let old = std::mem::replace(&mut self.protection, protection);
        self.is_scanned &= old.write == protection.write && (old.execute || !old.write);
    }
}

impl Platform {
    fn needs_patch(&self, site: &Site) -> bool {
        site.trap != code::CPUID || !self.has_cpuid_faulting
    }

    /// Implements [`Backend::prepare_elf_code`].
    pub(super) fn scan_elf(
        &mut self,
        space: AddressSpaceId,
        range: Range<u64>,
        file_offset: u64,
        read_file: &mut FileReader<'_>,
    ) -> Result<(), OutOfMemory> {
        if self.regions(space)?.overlapping(range.clone()).all(|(_, region)| region.is_scanned) {
            return Ok(());
        }
        let to_addr = |offset: u64| range.start + (offset - file_offset);
        let (platform, read_file) = (RefCell::new(&mut *self), RefCell::new(read_file));
        let sites = code::elf::find_sites_in_file(
            &|offset, to| {
                let len = read_file.borrow_mut()(*platform.borrow_mut(), offset, to);
                to[len..].fill(0);
            },
            &|offset, to| platform.borrow_mut().read(space, to_addr(offset), to).unwrap_or_else(|_| to.fill(0)),
            file_offset..file_offset + (range.end - range.start),
        );
        // Anything that the program has put there is scanned when it runs.
        let Some(sites) = sites else { return Ok(()) };
        for site in sites.iter().filter(|site| self.needs_patch(site)) {
            let addr = to_addr(site.position);
            let (found, region) = self.spaces.get(&space).and_then(|regions| regions.get(addr)).ok_or(OutOfMemory)?;
            self.ram.write(region.offset + (addr - found.start), &[site.trap]).map_err(to_oom)?;
        }
        self.regions(space)?.update(range.clone(), |region| region.is_scanned = true);
        let scanned = self.spaces.get(&space).into_iter().flat_map(|regions| regions.overlapping(range.clone()));
        scanned.into_iter().try_for_each(|(range, region)| self.refresh_protection(space, &range, region))
    }

    /// Repeats a scan that the primary made between two steps, with these arguments of [`Platform::scan_code`].
    pub(crate) fn repeat_scan(&mut self, addr: u64, pc: u64) {
        let found = self.spaces.get(&self.space).and_then(|regions| regions.get(addr));
        let Some((range, &region)) = found.filter(|(_, region)| !region.is_scanned) else { return };
        if region.protection.write {
            // The content came from the primary and already contains the traps.
            self.allow_execution(range, region);
        } else {
            self.scan_code(addr, pc);
        }
    }

    /// Scans the region in which a fetch from `addr` has faulted, for the instruction at `pc`. Returns `false` for a real fault.
    pub(crate) fn scan_code(&mut self, addr: u64, pc: u64) -> bool {
        let found = self.spaces.get(&self.space).and_then(|regions| regions.get(addr));
        let Some((range, &region)) = found else { return false };
        // A private mapping still shows its file only where the file has grown since the mapping became executable.
        let shows_file = region.is_cow && region.object.is_some();
        if !region.protection.execute || region.is_scanned || shows_file || self.is_beyond_eof(addr) {
            return false;
        }
        let read = |addr, to: &mut [u8]| {
            self.ram.read(region.offset + (addr - range.start), to).unwrap_or_else(|_| to.fill(0));
        };
        let code = code::overlay(&read, range.clone(), &code::zeros);
        // The fetch may be of the rest of an instruction that began in the previous region.
        let known = if addr == pc { code::straight_line(&code, pc) } else { 0..0 };
        let extents =
            if region.object.is_none() { self.ram.data_ranges(region.file_range(&range)) } else { Vec::new() };
        let to_addr = |offset| range.start + (offset - region.offset);
        let sites = extents.into_iter().flat_map(|extent| {
            code::find_sites(&code, to_addr(extent.start)..to_addr(extent.end), |at| {
                known.contains(&at).then_some(known.start)
            })
        });
        let patch = |site: Site| self.ram.write(region.offset + (site.position - range.start), &[site.trap]).is_ok();
        let is_patched = sites.filter(|site| self.needs_patch(site)).all(patch);
        drop(code);
        self.recent_scans.push((addr, pc));
        is_patched && self.allow_execution(range, region)
    }

    fn allow_execution(&mut self, range: Range<u64>, region: Region) -> bool {
        let region = Region { is_scanned: true, ..region };
        self.regions(self.space).map(|regions| regions.insert(range.clone(), region)).is_ok()
            && self.refresh_protection(self.space, &range, &region).is_ok()
    }
}

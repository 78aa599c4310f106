//! Replaces non-deterministic instructions (`code`) with traps before they can run.
//!
//! An ELF file is scanned when it is mapped as executable. Any other region is scanned at its first instruction fetch,
//! and again after its protection has changed from writable to executable. Shared mappings are in `shared_code`.
//!
//! The CPU can also trap `rdtsc` and `cpuid` itself (*faulting*). The host's kernel then writes a control register at each
//! switch to or from a worker, which in a VM costs several times as much as the switch. Faulting therefore starts only
//! when code runs in which a scan can have missed these instructions. Most such *uncertain* pages of an ELF file are
//! tables, and never run. The guest cannot tell when faulting starts, so replicas need not agree on it.

use super::{Platform, Region, to_oom};
use crate::code::{self, Faulting};
use crate::generator::{self, Generator};
use crate::sys::sandbox;
use pollux_libos::{AddressSpaceId, Backend, FileReader, OutOfMemory, Protection};
use pollux_runner_interface::memory_file::PAGE;
use std::cell::RefCell;
use std::ops::Range;

/// Each uncertain page costs the workers a mapping. With more, faulting starts at once.
const MAX_UNCERTAIN_PAGES: usize = 1024;

impl Region {
    /// Changes the protection. Code that may have been rewritten in the meantime must be scanned again.
    pub(super) fn set_protection(&mut self, protection: Protection) {
        let old = std::mem::replace(&mut self.protection, protection);
        self.is_file_code &= !protection.write;
        self.was_writable = (self.was_writable || old.write) && !protection.write;
        self.is_scanned &= old.write == protection.write && (old.execute || !old.write);
    }
}

impl Platform {
    /// Enables faulting in this process if the machine needs it. Call it before guest code runs.
    #[inline]
    pub(crate) fn refresh_faulting(&self) {
        if self.needs_faulting() {
            sandbox::enable_faulting(self.has_cpuid_faulting);
        }
    }

    /// Returns whether this process may have enabled faulting.
    #[inline]
    pub(crate) fn needs_faulting(&self) -> bool {
        self.needs_faulting && !self.is_faulting_deferred
    }

    /// Starts faulting, and makes the uncertain pages executable.
    fn start_faulting(&mut self) {
        if self.is_faulting_deferred {
            self.workers.invalidate(None);
        }
        self.is_faulting_deferred = false;
        self.needs_faulting = true;
    }

    /// Defers faulting until the page at `offset` in the memory file runs, unless faulting has started.
    fn add_uncertain_page(&mut self, offset: u64) {
        if !self.needs_faulting() {
            self.uncertain_pages.insert(offset);
            self.is_faulting_deferred = true;
            self.needs_faulting = true;
        }
    }

    /// Starts faulting if `extent` has an uncertain page. Call it before the extent is copied.
    pub(super) fn start_faulting_for(&mut self, extent: Range<u64>) {
        if self.uncertain_pages.range(extent).next().is_some() {
            self.start_faulting();
        }
    }

    /// Resolves the fault of a fetch from `addr`, if that is in an uncertain page. Faulting may have started since the fault.
    pub(crate) fn enter_uncertain_page(&mut self, addr: u64) -> bool {
        let Some((range, region)) = self.region_at(addr) else { return false };
        let page = (region.offset + (addr - range.start)) / PAGE * PAGE;
        if !region.effective_protection().execute || !self.uncertain_pages.contains(&page) {
            return false;
        }
        self.start_faulting();
        true
    }

    /// With several CPUs nothing is replayed, and no thread has to give way at `pause`. The other traps hide that the guest
    /// may continue on another host.
    fn needs_trap(&self, site: &code::Site) -> bool {
        self.patches_code() && (!self.is_parallel || !matches!(site.trap, code::PAUSE | code::RANDOM))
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
        if !self.patches_code() {
            return self.mark_elf_scanned(space, range, None);
        }
        let to_addr = |offset: u64| range.start + (offset - file_offset);
        let may_differ = |(_, region): (_, &Region)| region.protection.write || region.was_writable;
        let is_required = self.regions(space)?.overlapping(range.clone()).any(may_differ);
        let faulting = Faulting { covers_cpuid: self.has_cpuid_faulting, is_required };
        let platform = RefCell::new(&mut *self);
        let read_file = RefCell::new(read_file);
        let file = |offset, to: &mut [u8]| {
            let len = read_file.borrow_mut()(*platform.borrow_mut(), offset, to);
            to[len..].fill(0);
        };
        let is_large = range.end - range.start >= generator::MIN_CODE_BYTES;
        let generator = if is_large { Generator::in_file(&file) } else { None };
        let sites = code::elf::find_sites_in_file(
            &file,
            &|offset, to| platform.borrow_mut().read(space, to_addr(offset), to).unwrap_or_else(|_| to.fill(0)),
            file_offset..file_offset + (range.end - range.start),
            faulting,
        );
        // Anything that the program has put there is scanned when it runs.
        let Some(sites) = sites else {
            self.start_faulting();
            return Ok(());
        };
        if is_required || self.uncertain_pages.len() + sites.uncertain_pages.len() > MAX_UNCERTAIN_PAGES {
            self.start_faulting();
        }
        for addr in sites.uncertain_pages.into_iter().map(to_addr) {
            let (found, region) = self.regions_of(space).and_then(|regions| regions.get(addr)).ok_or(OutOfMemory)?;
            self.add_uncertain_page(region.offset + (addr - found.start));
        }
        for site in sites.patches.into_iter().filter(|site| self.needs_trap(site)) {
            let addr = to_addr(site.position);
            let (found, region) = self.regions_of(space).and_then(|regions| regions.get(addr)).ok_or(OutOfMemory)?;
            self.ram.write(region.offset + (addr - found.start), &[site.trap]).map_err(to_oom)?;
        }
        self.mark_elf_scanned(space, range, generator)
    }

    fn mark_elf_scanned(
        &mut self,
        space: AddressSpaceId,
        range: Range<u64>,
        generator: Option<Generator>,
    ) -> Result<(), OutOfMemory> {
        let patches_code = self.patches_code();
        let regions = self.regions(space)?;
        regions.update(range.clone(), |region| {
            region.is_scanned = true;
            region.is_file_code = patches_code && !region.protection.write;
            region.generator = generator;
        });
        let scanned: Vec<_> = regions.overlapping(range).map(|(range, region)| (range, *region)).collect();
        for (range, region) in scanned {
            self.image_cache.mark_scanned(region.file_range(&range), generator);
            self.map_region(space, &range, &region)?;
        }
        Ok(())
    }

    /// Returns whether a scan has changed code since the last step. Other processes may share that code.
    pub(crate) fn has_patched_in_step(&self) -> bool {
        self.patched_at == Some(self.steps)
    }

    /// Returns what the running address space has done between steps, beyond writing pages: the arguments of its recent
    /// scans, and the total that decides how much a write to a private file mapping copies.
    pub(crate) fn side_effects(&self) -> (Vec<(u64, u64)>, u64) {
        self.spaces
            .get(&self.space)
            .map(|space| (space.recent_scans.clone(), space.copied_file_bytes))
            .unwrap_or_default()
    }

    /// Repeats the [`Platform::side_effects`] of the primary.
    pub(crate) fn repeat_side_effects(&mut self, scans: &[(u64, u64)], copied_file_bytes: u64) {
        if let Some(space) = self.spaces.get_mut(&self.space) {
            space.copied_file_bytes = copied_file_bytes;
        }
        for &(addr, pc) in scans.iter() {
            self.repeat_scan(addr, pc);
        }
    }

    fn repeat_scan(&mut self, addr: u64, pc: u64) {
        let Some((range, region)) = self.region_at(addr).filter(|(_, region)| !region.is_scanned) else { return };
        if region.protection.write {
            // The content came from the primary and already contains the traps.
            self.allow_execution(range, region);
        } else {
            self.scan_code(addr, pc);
        }
    }

    /// Returns the region in which a fetch from `addr` has faulted, if that is because it has not been scanned.
    pub(super) fn unscanned_region_at(&self, addr: u64) -> Option<(Range<u64>, Region)> {
        let (range, region) = self.region_at(addr)?;
        // A private mapping still shows its file only where the file has grown since the mapping became executable.
        let shows_file = region.is_cow && region.object.is_some();
        let needs_scan = region.protection.execute && !region.is_scanned && !shows_file && !self.is_beyond_eof(addr);
        needs_scan.then_some((range, region))
    }

    /// Returns the instructions to trap in a region, in which a fetch from `addr` has faulted for the instruction at `pc`.
    pub(super) fn find_sites(&self, range: &Range<u64>, region: &Region, addr: u64, pc: u64) -> Vec<code::Site> {
        if !self.patches_code() {
            return Vec::new();
        }
        // The code must not change between the scan and its patches.
        self.workers.stop_others();
        let backed = range.start..range.start + self.backed_len(range, region);
        let read = |addr, to: &mut [u8]| {
            self.ram.read(region.offset + (addr - range.start), to).unwrap_or_else(|_| to.fill(0));
        };
        let code = code::overlay(&read, backed.clone(), &code::zeros);
        // The fetch may be of the rest of an instruction that began in the previous region.
        let known = if addr == pc { code::straight_line(&code, pc) } else { 0..0 };
        let to_addr = |offset| range.start + (offset - region.offset);
        let faulting = Faulting { covers_cpuid: self.has_cpuid_faulting, is_required: true };
        let sites = self.ram.data_ranges(region.file_range(&backed)).into_iter().flat_map(|extent| {
            code::find_sites(&code, to_addr(extent.start)..to_addr(extent.end), faulting, |at| {
                known.contains(&at).then_some(known.start)
            })
            .patches
        });
        sites.filter(|site| self.needs_trap(site)).collect()
    }

    /// Scans the private region in which a fetch from `addr` has faulted, for the instruction at `pc`. Returns `false` for
    /// another fault.
    pub(crate) fn scan_code(&mut self, addr: u64, pc: u64) -> bool {
        let found = self.unscanned_region_at(addr).filter(|(_, region)| region.object.is_none());
        let Some((range, region)) = found else { return false };
        let sites = self.find_sites(&range, &region, addr, pc);
        let is_patched = sites.iter().all(|site| {
            let offset = region.offset + (site.position - range.start);
            self.patched_at = Some(self.steps);
            self.mark_dirty(offset);
            self.ram.write(offset, &[site.trap]).is_ok()
        });
        if let Some(space) = self.spaces.get_mut(&self.space) {
            space.recent_scans.push((addr, pc));
        }
        is_patched && self.allow_execution(range, region)
    }

    pub(super) fn allow_execution(&mut self, range: Range<u64>, region: Region) -> bool {
        self.start_faulting();
        let region = Region { is_scanned: true, ..region };
        self.regions(self.space).map(|regions| regions.insert(range.clone(), region)).is_ok()
            && self.map_region(self.space, &range, &region).is_ok()
    }
}

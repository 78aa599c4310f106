//! Reads the memory of a process in a VM, including the pages that it has not touched and that its page tables lack.
//!
//! Source: Linux, `include/linux/xarray.h`, `include/asm-generic/memory_model.h`, `include/linux/mmzone.h`.

use crate::kernel::Kernel;
use crate::record::Record;
use alloc::vec::Vec;
use pollux_types::PAGE_BYTES;

const XARRAY_SLOTS: u64 = 64;
const MAX_XARRAY_DEPTH: usize = 11;
/// The low bits of `section_mem_map` are flags.
const SECTION_FLAGS: u64 = 63;
/// The first sections, of which one has memory.
const SEARCHED_SECTIONS: u64 = 64;

/// The content of one page.
enum Page {
    /// It has this physical address.
    Resident(u64),
    Zeros,
}

impl Kernel<'_> {
    /// Returns the oldest process with memory whose `comm` is `name`.
    #[must_use]
    pub fn find_process(&self, name: &str) -> Option<u32> {
        let leaders = self.thread_group_leaders();
        let is_match = |task: &&Record<'_>| task.read_u64("mm") != Some(0) && self.comm(task) == name;
        Some(leaders.iter().find(is_match)?.read_u64("tgid")? as u32)
    }

    /// Returns the bytes at `address` of the task's process, up to the first that is not mapped or not in the guest's
    /// memory.
    #[must_use]
    pub fn read_process(&self, task: &Record<'_>, address: u64, len: u32) -> Vec<u8> {
        let mut bytes = Vec::new();
        let Some(mm) = task.follow("mm", "mm_struct") else { return bytes };
        while bytes.len() < len as usize
            && let Some(at) = address.checked_add(bytes.len() as u64)
            && let Some(page) = self.find_user_page(&mm, at - at % PAGE_BYTES)
        {
            let start = bytes.len();
            bytes.resize((len as usize).min(start + (PAGE_BYTES - at % PAGE_BYTES) as usize), 0);
            if let Page::Resident(physical) = page
                && !self.memory.read(physical.wrapping_add(at % PAGE_BYTES), &mut bytes[start..])
            {
                bytes.truncate(start);
                break;
            }
        }
        bytes
    }

    fn find_user_page(&self, mm: &Record<'_>, address: u64) -> Option<Page> {
        let vma = self.read_record("vm_area_struct", *self.vmas(mm, Some(address)).first()?)?;
        let start = vma.read_u64("vm_start")?;
        if !(start..vma.read_u64("vm_end")?).contains(&address) {
            return None;
        }
        if let Some(physical) = self.space_of(mm)?.translate(&self.memory, address) {
            return Some(Page::Resident(physical));
        }
        let has_swap = self.symbol("total_swap_pages").and_then(|at| self.read_u64(at)).is_some_and(|pages| pages != 0);
        // The process may have a copy of its own there.
        if has_swap && vma.read_u64("anon_vma") != Some(0) {
            return None;
        }
        if vma.read_u64("vm_ops")? == 0 {
            return Some(Page::Zeros);
        }
        let index = vma.read_u64("vm_pgoff")?.checked_add((address - start) / PAGE_BYTES)?;
        let cache = vma.follow("vm_file", "file")?.follow("f_mapping", "address_space")?;
        self.cached_page(cache.read_u64("i_pages.xa_head")?, index).map(Page::Resident)
    }

    /// Returns the physical address of the page `index` in a file's page cache.
    fn cached_page(&self, head: u64, index: u64) -> Option<u64> {
        let address = self.load_from_xarray(head, index)?;
        let folio = self.read_record("folio", address)?;
        let is_current = folio.read_u64("flags")?.checked_shr(self.enumerator("pageflags", "PG_uptodate")?)? & 1 != 0;
        if !is_current {
            return None;
        }
        let frame = address.wrapping_sub(self.memory_map()?).checked_div(self.size_of("page")?)?;
        frame.checked_add(index.checked_sub(folio.read_u64("index")?)?)?.checked_mul(PAGE_BYTES)
    }

    /// Returns the pointer at `index`.
    fn load_from_xarray(&self, head: u64, index: u64) -> Option<u64> {
        let is_internal = |entry: u64| entry & 3 == 2;
        let mut entry = head;
        let mut remaining = index;
        for _ in 0..MAX_XARRAY_DEPTH {
            if !is_internal(entry) {
                break;
            }
            let node = self.read_record("xa_node", entry - 2)?;
            let shift = node.read_u64("shift")? as u32;
            let mut slot = remaining.checked_shr(shift).filter(|slot| *slot < XARRAY_SLOTS)?;
            remaining -= slot << shift;
            entry = node.read_element_u64("slots", slot as u32)?;
            // A large folio takes several slots, which name the first.
            if is_internal(entry) && entry >> 2 < XARRAY_SLOTS {
                slot = entry >> 2;
                entry = node.read_element_u64("slots", slot as u32)?;
            }
        }
        let is_in_range = is_internal(head) || index == 0;
        (entry != 0 && entry & 3 == 0 && is_in_range).then_some(entry)
    }

    /// Returns the address that the `struct page` of the frame 0 has, or would have. With
    /// `CONFIG_SPARSEMEM_VMEMMAP`, every section of memory stores it.
    fn memory_map(&self) -> Option<u64> {
        let sections = self.read_u64(self.info().core_info.symbol("mem_section")?)?;
        let size = self.size_of("mem_section")?;
        let map =
            |index: u64| self.read_field_u64("mem_section", sections.checked_add(index * size)?, "section_mem_map");
        (0..SEARCHED_SECTIONS).filter_map(map).map(|map| map & !SECTION_FLAGS).find(|map| *map != 0)
    }
}

//! Address translation with the guest's Sv39, Sv48, Sv57 or x86-64 page tables. Permissions are ignored.
//!
//! Source: the RISC-V privileged specification, 12.3 to 12.6; the AMD64 manual, volume 2, 5.3.

use crate::view::{MeteredReader, Registers};
use alloc::collections::BTreeMap;
use core::cell::{Cell, RefCell};
use pollux_types::PAGE_BYTES;

/// The translation cache is cleared at this size.
const MAX_CACHED_PAGES: usize = 1 << 16;

const VALID: u64 = 1;
const READ_WRITE_EXECUTE: u64 = 0b1110;
const NAPOT: u64 = 1 << 63;
const X86_ADDRESS: u64 = (1 << 52) - PAGE_BYTES;
const X86_LARGE_PAGE: u64 = 1 << 7;
/// `EFER.LMA`.
const X86_LONG_MODE: u64 = 1 << 10;

/// An address space, with a cache of translations.
pub(crate) struct AddressSpace {
    root: u64,
    levels: u32,
    pub(crate) is_x86: bool,
    pages: RefCell<BTreeMap<u64, Option<u64>>>,
}

impl AddressSpace {
    /// Returns the address space that `satp` selects, or `None` if paging is off.
    pub(crate) fn from_satp(satp: u64) -> Option<Self> {
        let levels = match satp >> 60 {
            8 => 3,
            9 => 4,
            10 => 5,
            _ => return None,
        };
        Some(Self::new((satp & ((1 << 44) - 1)) * PAGE_BYTES, levels))
    }

    /// Returns the address spaces in which a CPU may see the kernel. With page table isolation, the kernel's root table
    /// is one page below that of the running program.
    pub(crate) fn of_cpu(cpu: &Registers) -> impl Iterator<Item = Self> + use<> {
        let cr3 = if cpu.get("efer").is_some_and(|efer| efer & X86_LONG_MODE != 0) { cpu.get("cr3") } else { None };
        let roots = cr3.into_iter().flat_map(|cr3| [cr3 & X86_ADDRESS, cr3 & X86_ADDRESS & !PAGE_BYTES]);
        roots.map(|root| Self::new(root, 4).with_x86(true)).chain(cpu.get("satp").and_then(Self::from_satp))
    }

    /// Selects the format of the entries.
    pub(crate) fn with_x86(self, is_x86: bool) -> Self {
        Self { is_x86, ..self }
    }

    fn walk(&self, addr: u64, entry: impl Fn(u64) -> Option<u64>) -> Option<u64> {
        if self.is_x86 { walk_x86(self.root, addr, entry) } else { walk(self.root, self.levels, addr, entry) }
    }

    fn new(root: u64, levels: u32) -> Self {
        Self { root, levels, is_x86: false, pages: RefCell::default() }
    }

    /// Returns an address space with the same mode and the root table at the physical address `root`.
    pub(crate) fn with_root(&self, root: u64) -> Self {
        Self::new(root, self.levels).with_x86(self.is_x86)
    }

    /// Returns the `satp` value of this address space.
    pub(crate) fn satp(&self) -> u64 {
        (u64::from(self.levels + 5) << 60) | (self.root / PAGE_BYTES)
    }

    /// Returns a copy with an empty cache, for another instant.
    pub(crate) fn without_cache(&self) -> Self {
        self.with_root(self.root)
    }

    pub(crate) fn translate(&self, memory: &MeteredReader<'_>, addr: u64) -> Option<u64> {
        let page = addr / PAGE_BYTES;
        let cached = self.pages.borrow().get(&page).copied();
        let found = cached.unwrap_or_else(|| {
            let found = self.walk(addr, |at| memory.word(at));
            let mut pages = self.pages.borrow_mut();
            if pages.len() >= MAX_CACHED_PAGES {
                pages.clear();
            }
            pages.insert(page, found.map(|to| to & !(PAGE_BYTES - 1)));
            found
        });
        found.map(|to| (to & !(PAGE_BYTES - 1)) | (addr % PAGE_BYTES))
    }

    /// Reads virtual memory. Returns false if any part is unmapped or outside RAM.
    pub(crate) fn read(&self, memory: &MeteredReader<'_>, addr: u64, to: &mut [u8]) -> bool {
        self.read_partial(memory, addr, to) == to.len()
    }

    /// Reads up to the first unreadable byte, and returns the length read.
    pub(crate) fn read_partial(&self, memory: &MeteredReader<'_>, addr: u64, to: &mut [u8]) -> usize {
        let mut done = 0;
        while done < to.len() {
            let Some(at) = addr.checked_add(done as u64) else { break };
            let Some(from) = self.translate(memory, at) else { break };
            let in_page = (PAGE_BYTES - at % PAGE_BYTES) as usize;
            let end = to.len().min(done + in_page);
            if !memory.read(from, &mut to[done..end]) {
                break;
            }
            done = end;
        }
        done
    }
}

/// Prefetches the page table entries for these addresses, level by level, and then the addresses themselves.
pub(crate) fn prefetch(memory: &MeteredReader<'_>, requests: &[(AddressSpace, u64)]) {
    for fetched_levels in 0..=requests.first().map_or(0, |(space, _)| space.levels) {
        let next = |(space, addr): &(AddressSpace, u64)| {
            let remaining_levels = Cell::new(fetched_levels);
            let target = Cell::new(None);
            let entry = |at| {
                target.set(Some(at));
                remaining_levels.set(remaining_levels.get().checked_sub(1)?);
                memory.word(at)
            };
            space.walk(*addr, entry).or(target.get())
        };
        memory.view.prefetch(&mut requests.iter().filter_map(next));
    }
}

/// Walks page tables with `levels` levels (3: Sv39, 4: Sv48, 5: Sv57). `entry` reads a 64-bit word of
/// physical memory.
pub fn walk(root: u64, levels: u32, addr: u64, entry: impl Fn(u64) -> Option<u64>) -> Option<u64> {
    let bits = 12 + 9 * levels;
    // The address must be canonical.
    let upper = (addr as i64) >> (bits - 1);
    if upper != 0 && upper != -1 {
        return None;
    }
    let mut table = root;
    for level in (0..levels).rev() {
        let shift = 12 + 9 * level;
        let pte = entry(table.checked_add((addr >> shift & 0x1ff) * 8)?)?;
        if pte & VALID == 0 {
            return None;
        }
        let page = pte >> 10 & ((1 << 44) - 1);
        if pte & READ_WRITE_EXECUTE == 0 {
            table = page * PAGE_BYTES;
            continue;
        }
        let offset_mask = if level == 0 && pte & NAPOT != 0 {
            // 64 KiB is the only NAPOT size.
            0xffff
        } else {
            (1 << shift) - 1
        };
        return Some((page * PAGE_BYTES) & !offset_mask | addr & offset_mask);
    }
    None
}

/// Like [`walk`], for the four levels of x86-64.
fn walk_x86(mut table: u64, addr: u64, entry: impl Fn(u64) -> Option<u64>) -> Option<u64> {
    if matches!(addr.cast_signed() >> 47, 0 | -1) {
        for shift in [39, 30, 21, 12] {
            let pte = entry(table.checked_add((addr >> shift & 0x1ff) * 8)?).filter(|pte| pte & VALID != 0)?;
            table = pte & X86_ADDRESS;
            if shift == 12 || pte & X86_LARGE_PAGE != 0 {
                return Some(table >> shift << shift | addr & ((1 << shift) - 1));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Memory that has the given entries, and zeros elsewhere.
    fn tables(entries: &[(u64, u64)]) -> impl Fn(u64) -> Option<u64> + '_ {
        |at| Some(entries.iter().find(|(known, _)| *known == at).map_or(0, |(_, pte)| *pte))
    }

    #[test]
    fn translates_all_page_sizes_and_rejects_invalid_addresses() {
        let pte = |page: u64, flags: u64| page << 10 | flags;
        // Sv39 with pages of 1 GiB, 2 MiB, 4 KiB and 64 KiB.
        let entries = [
            (0x1000 + 2 * 8, pte(0x4_0000, 0xf)),
            (0x1000, pte(2, 1)),
            (0x2000 + 8, pte(0x400, 0xf)),
            (0x2000, pte(3, 1)),
            (0x3000 + 8, pte(0x77, 0x3)),
            (0x3000 + 0x13 * 8, pte(0x98, 0x3) | NAPOT),
        ];
        let find = |addr| walk(0x1000, 3, addr, tables(&entries));
        assert_eq!(find(0x8000_1234), Some(0x4000_1234));
        assert_eq!(find(0x20_0567), Some(0x40_0567));
        assert_eq!(find(0x1008), Some(0x7_7008));
        assert_eq!(find(0x1_3009), Some(0x9_3009));
        assert_eq!(find(0x4000), None);
        assert_eq!(find(0x40_0000_0000), None, "not canonical");
    }

    #[test]
    fn translates_all_x86_page_sizes() {
        // Bit 63 forbids execution, and bit 12 of a large page selects its memory type.
        let entries = [
            (0x1000, 0x2001),
            (0x2008, 0x8000_1081),
            (0x2000, 0x3001),
            (0x3008, 0x60_0081),
            (0x3000, 0x4001),
            (0x4008, 1 << 63 | 0x7001),
        ];
        let found = [0x4000_0234, 0x20_0567, 0x1008, 0x2000, 1 << 48 | 0x1008]
            .map(|addr| walk_x86(0x1000, addr, tables(&entries)));
        assert_eq!(found, [Some(0x8000_0234), Some(0x60_0567), Some(0x7008), None, None]);
    }

    #[test]
    fn self_referencing_table_terminates() {
        let recursive = |_| Some(1 << 10 | 1);
        assert_eq!(walk(0x1000, 5, 0, recursive), None);
    }
}

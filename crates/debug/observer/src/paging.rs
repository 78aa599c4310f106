//! Virtual addresses as the guest's page tables have them: Sv39, Sv48 and Sv57.
//!
//! Source: the RISC-V privileged specification, 12.3 to 12.6 (the walk, NAPOT pages). Permissions do not matter here:
//! whoever looks from outside may read all.

use crate::look::Metered;
use alloc::collections::BTreeMap;
use core::cell::{Cell, RefCell};
use pollux_types::PAGE_BYTES;

/// Translations that are remembered before all are forgotten.
const PAGES_MAX: usize = 1 << 16;

const VALID: u64 = 1;
const READ_WRITE_EXECUTE: u64 = 0b1110;
const NAPOT: u64 = 1 << 63;

/// An address space.
pub(crate) struct Space {
    root: u64,
    levels: u32,
    pages: RefCell<BTreeMap<u64, Option<u64>>>,
}

impl Space {
    /// The one that a hart is in; `None` if it translates nothing.
    pub(crate) fn of_satp(satp: u64) -> Option<Self> {
        let levels = match satp >> 60 {
            8 => 3,
            9 => 4,
            10 => 5,
            _ => return None,
        };
        Some(Self::new((satp & ((1 << 44) - 1)) * PAGE_BYTES, levels))
    }

    fn new(root: u64, levels: u32) -> Self {
        Self { root, levels, pages: RefCell::default() }
    }

    /// One of the same kind with another root table, at this physical address.
    pub(crate) fn with_root(&self, root: u64) -> Self {
        Self::new(root, self.levels)
    }

    /// What `satp` says of it.
    pub(crate) fn satp(&self) -> u64 {
        (u64::from(self.levels + 5) << 60) | (self.root / PAGE_BYTES)
    }

    /// The same, for another instant.
    pub(crate) fn anew(&self) -> Self {
        self.with_root(self.root)
    }

    /// The physical address.
    pub(crate) fn translate(&self, memory: &Metered<'_>, addr: u64) -> Option<u64> {
        let page = addr / PAGE_BYTES;
        let known = self.pages.borrow().get(&page).copied();
        let found = known.unwrap_or_else(|| {
            let found = walk(self.root, self.levels, addr, |at| memory.word(at));
            let mut pages = self.pages.borrow_mut();
            if pages.len() >= PAGES_MAX {
                pages.clear();
            }
            pages.insert(page, found.map(|to| to & !(PAGE_BYTES - 1)));
            found
        });
        found.map(|to| (to & !(PAGE_BYTES - 1)) | (addr % PAGE_BYTES))
    }

    /// Copies memory; false if a part is not mapped, or mapped to where no memory is.
    pub(crate) fn read(&self, memory: &Metered<'_>, addr: u64, to: &mut [u8]) -> bool {
        self.read_some(memory, addr, to) == to.len()
    }

    /// The same as far as it goes; returns how many bytes that are.
    pub(crate) fn read_some(&self, memory: &Metered<'_>, addr: u64, to: &mut [u8]) -> usize {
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

/// Announces that these addresses of these spaces are read next, and before that each level of the tables on the way.
pub(crate) fn expect(memory: &Metered<'_>, all: &[(Space, u64)]) {
    for known in 0..=all.first().map_or(0, |(space, _)| space.levels) {
        let next = |(space, addr): &(Space, u64)| {
            let (left, wanted) = (Cell::new(known), Cell::new(None));
            let entry = |at| {
                wanted.set(Some(at));
                left.set(left.get().checked_sub(1)?);
                memory.word(at)
            };
            walk(space.root, space.levels, *addr, entry).or(wanted.get())
        };
        memory.look.expect(&mut all.iter().filter_map(next));
    }
}

/// Walks page tables of so many levels (3: Sv39, 4: Sv48, 5: Sv57). `entry` reads eight bytes of physical memory.
pub fn walk(root: u64, levels: u32, addr: u64, entry: impl Fn(u64) -> Option<u64>) -> Option<u64> {
    let bits = 12 + 9 * levels;
    // The upper bits all equal the highest translated one.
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
        let inside = if level == 0 && pte & NAPOT != 0 {
            // The one size that there is: 64 KiB.
            0xffff
        } else {
            (1 << shift) - 1
        };
        return Some((page * PAGE_BYTES) & !inside | addr & inside);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One entry at each address that is named.
    fn tables(entries: &[(u64, u64)]) -> impl Fn(u64) -> Option<u64> + '_ {
        |at| Some(entries.iter().find(|(known, _)| *known == at).map_or(0, |(_, pte)| *pte))
    }

    #[test]
    fn pages_of_every_size_are_found_and_what_is_no_address_is_not() {
        let pte = |page: u64, flags: u64| page << 10 | flags;
        // Sv39: 1 GiB at 2, and through two tables 2 MiB, 4 KiB and 64 KiB.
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
    fn a_table_that_points_to_itself_ends() {
        let itself = |_| Some(1 << 10 | 1);
        assert_eq!(walk(0x1000, 5, 0, itself), None);
    }
}

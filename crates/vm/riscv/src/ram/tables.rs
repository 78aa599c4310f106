//! Tracks which RAM pages serve as page tables, and which cached translations a store to such a page invalidates.
//!
//! When a page table entry changes, every translation cached from it is dropped before the next instruction. Recording
//! each table's role keeps invalidations narrow. A page without valid entries is no longer tracked.
//!
//! The page table walk and the TLB are in `mmu`.

use super::{PAGE, RAM_BASE, Ram, flag};
use pollux_types::PAGE_BYTES;

/// How walks have used a page table page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TableRole {
    /// A root table.
    Root,
    /// A last-level table mapped at only one place. Holds the virtual address of its first entry.
    LastLevel(u64),
    /// Any other use, or several different ones.
    Other,
}

/// The translations that a store to a page table entry invalidated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum StaleTranslation {
    /// A virtual page, in every address space.
    Page {
        /// Virtual address of the page.
        addr: u64,
        /// Whether the page was executable.
        is_executable: bool,
    },
    /// All address spaces whose root table is at this guest physical address.
    AddressSpace(u64),
}

/// Above this many pending invalidations, all translations are flushed.
const MAX_STALE_PAGES: usize = 64;
/// Interval, in page table writes, between checks that the written page is still a table.
const TABLE_CHECK_WRITES: u32 = 16;
/// After this many writes to flagged tables, all translations and table flags are cleared.
const MAX_TABLE_WRITES: u32 = 8192;

impl Ram {
    /// Records what a write to a page flagged `PAGE_TABLE` or `SHARED_ROOT` invalidates.
    pub(super) fn before_table_write(&mut self, at: usize, new: &[u8]) {
        self.table_writes += 1;
        // Frequent writes suggest that a former table now holds data.
        if self.table_writes >= MAX_TABLE_WRITES {
            return self.record_stale(None);
        }
        let page = at / PAGE;
        if self.flags[page] & flag::SHARED_ROOT != 0 && at % PAGE + new.len() > PAGE / 2 {
            self.flags[page] &= !flag::SHARED_ROOT;
            self.record_stale(Some(StaleTranslation::AddressSpace(RAM_BASE + (page * PAGE) as u64)));
        }
        if self.changes_valid_entry(at, new) {
            self.record_stale(self.affected_translations(at, new.len()));
            if self.table_roles[page] == TableRole::Root {
                // Flushing the address spaces drops everything that was read from this page.
                self.flags[page] &= !(flag::PAGE_TABLE | flag::SHARED_ROOT);
            }
        } else if self.table_writes.is_multiple_of(TABLE_CHECK_WRITES) && !self.stale {
            self.untrack_if_empty(page);
        }
    }

    /// Records a stale translation. `None` marks all translations stale.
    fn record_stale(&mut self, translation: Option<StaleTranslation>) {
        match translation {
            Some(translation) if self.stale_translation_list.len() < MAX_STALE_PAGES => {
                self.stale_translation_list.push(translation)
            }
            _ => self.stale_translations = true,
        }
        self.stale = true;
    }

    /// Clears the table flag of a page without valid entries, on which no cached translation can depend.
    /// Kernels clear a table before they reuse its page.
    fn untrack_if_empty(&mut self, page: usize) {
        if self.has_no_valid_entry(page) {
            self.flags[page] &= !flag::PAGE_TABLE;
        }
    }

    fn has_no_valid_entry(&self, page: usize) -> bool {
        self.bytes[page * PAGE..(page + 1) * PAGE].iter().step_by(8).all(|low| low & 1 == 0)
    }

    /// Returns the translations that depend on the entries at `at`, or `None` if all must be flushed.
    fn affected_translations(&self, at: usize, len: usize) -> Option<StaleTranslation> {
        const EXECUTABLE: u8 = 1 << 3;
        match self.table_roles[at / PAGE] {
            TableRole::Root => Some(StaleTranslation::AddressSpace(RAM_BASE + (at - at % PAGE) as u64)),
            TableRole::LastLevel(first) if len == 8 && at.is_multiple_of(8) => Some(StaleTranslation::Page {
                addr: first | (at % PAGE / 8 * PAGE) as u64,
                is_executable: self.bytes[at] & EXECUTABLE != 0,
            }),
            _ => None,
        }
    }

    /// Returns whether writing `new` at `at` changes a valid page table entry that a cached translation may depend on.
    /// Invalid entries are never cached, so making one valid invalidates nothing.
    fn changes_valid_entry(&self, at: usize, new: &[u8]) -> bool {
        if self.bytes[at..at + new.len()] == *new {
            return false;
        }
        (at & !7..at + new.len())
            .step_by(8)
            .any(|entry| self.bytes[entry] & 1 != 0 && !self.points_to_empty_table(entry))
    }

    /// Returns whether the entry at `at` points to a table without valid entries. Translations through it
    /// were already dropped when those entries were cleared. Kernels empty a table before they unlink it.
    fn points_to_empty_table(&self, at: usize) -> bool {
        const LEAF: u64 = 0xe;
        let entry = u64::from_le_bytes(self.load(at));
        let table = self.offset(entry >> 10 << 12, PAGE_BYTES);
        entry & LEAF == 0 && table.is_some_and(|table| self.has_no_valid_entry(table / PAGE))
    }

    /// Flags the page that contains the entry at `at` as a page table.
    #[inline]
    pub(crate) fn mark_table(&mut self, at: usize, role: TableRole) {
        let page = at / PAGE;
        if self.flags[page] & flag::PAGE_TABLE == 0 {
            self.flags[page] |= flag::PAGE_TABLE;
            self.flag_count += 1;
            self.table_pages.push(page as u32);
            self.table_roles[page] = role;
        } else if self.table_roles[page] != role {
            self.table_roles[page] = TableRole::Other;
        }
    }

    /// Flags a root table whose upper half may share TLB entries with other address spaces. Any write to that half
    /// invalidates the address spaces with this root.
    pub(crate) fn mark_shared_root(&mut self, root: u64) {
        if let Some(at) = self.offset(root, PAGE_BYTES) {
            let page = at / PAGE;
            if self.flags[page] & flag::PAGE_TABLE == 0 {
                self.mark_table(at, TableRole::Root);
            }
            self.flags[page] |= flag::SHARED_ROOT;
        }
    }

    /// Clears all page table flags. The caller must flush all translations.
    pub(crate) fn clear_table_flags(&mut self) {
        for page in self.table_pages.drain(..) {
            self.flags[page as usize] &= !(flag::PAGE_TABLE | flag::SHARED_ROOT);
        }
        self.table_writes = 0;
        self.stale_translations = false;
        self.stale_translation_list.clear();
        self.stale = !self.stale_code.is_empty();
    }

    /// Takes one stale translation. Returns `None` if there is none or if all are stale.
    pub(crate) fn take_stale_translation(&mut self) -> Option<StaleTranslation> {
        if self.stale_translations {
            return None;
        }
        let page = self.stale_translation_list.pop();
        self.stale = !self.stale_translation_list.is_empty() || !self.stale_code.is_empty();
        page
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_types::GuestAddr;

    const BASE: GuestAddr = GuestAddr(RAM_BASE);

    #[test]
    fn only_changing_valid_entry_invalidates_translations() {
        let mut ram = Ram::new(PAGE_BYTES);
        ram.mark_table(0, TableRole::Other);
        ram.write_u64(BASE, 0x11).unwrap();
        assert!(!ram.stale_translations(), "the entry was invalid before");
        ram.write_u64(BASE, 0x11).unwrap();
        assert!(!ram.stale_translations(), "the entry did not change");
        ram.write(GuestAddr(RAM_BASE + 1), &[5]).unwrap();
        assert!(ram.stale_translations(), "one byte of a valid entry changed");
        ram.clear_table_flags();
        assert!(!ram.is_stale());
    }

    #[test]
    fn unlinking_table_invalidates_only_if_not_empty() {
        let pointer = (RAM_BASE + PAGE_BYTES) >> 12 << 10 | 1;
        for (last_entry, is_stale) in [(0, false), (2, false), (1, true)] {
            let mut ram = Ram::new(2 * PAGE_BYTES);
            ram.write_u64(BASE, pointer).unwrap();
            ram.write_u64(GuestAddr(RAM_BASE + 2 * PAGE_BYTES - 8), last_entry).unwrap();
            ram.mark_table(0, TableRole::Other);
            ram.write_u64(BASE, 0).unwrap();
            assert_eq!(ram.stale_translations(), is_stale, "{last_entry}");
        }
        // A leaf entry that maps an empty page must still invalidate.
        let mut ram = Ram::new(2 * PAGE_BYTES);
        ram.write_u64(BASE, pointer | 2).unwrap();
        ram.mark_table(0, TableRole::Other);
        ram.write_u64(BASE, 0).unwrap();
        assert!(ram.stale_translations());
    }

    #[test]
    fn any_write_to_shared_upper_half_invalidates() {
        let mut ram = Ram::new(PAGE_BYTES);
        ram.mark_shared_root(RAM_BASE);
        for _ in 0..TABLE_CHECK_WRITES {
            ram.write_u64(BASE, 2).unwrap();
        }
        assert!(!ram.is_stale(), "writes to invalid entries in the lower half invalidate nothing");
        ram.write_u64(GuestAddr(RAM_BASE + PAGE_BYTES - 8), 1).unwrap();
        assert_eq!(ram.take_stale_translation(), Some(StaleTranslation::AddressSpace(RAM_BASE)));
    }

    #[test]
    fn empty_table_loses_its_flag() {
        let mut ram = Ram::new(PAGE_BYTES);
        ram.mark_table(0, TableRole::Other);
        for _ in 0..TABLE_CHECK_WRITES {
            ram.write_u64(BASE, 2).unwrap();
        }
        ram.write_u64(BASE, 1).unwrap();
        ram.write_u64(BASE, 0).unwrap();
        assert!(!ram.stale_translations(), "the page is no longer a table");
        ram.mark_table(0, TableRole::Other);
        ram.write_u64(BASE, 1).unwrap();
        for _ in 0..TABLE_CHECK_WRITES {
            ram.write_u64(GuestAddr(RAM_BASE + 8), 2).unwrap();
        }
        ram.write_u64(BASE, 0).unwrap();
        assert!(ram.stale_translations(), "a table with a valid entry stays tracked");
    }

    #[test]
    fn last_level_entry_invalidates_only_its_page() {
        const PAGE_3: GuestAddr = GuestAddr(RAM_BASE + 3 * 8);
        let overwrite_entry = |roles: &[TableRole], old: u64, bytes: usize| {
            let mut ram = Ram::new(PAGE_BYTES);
            ram.write_u64(PAGE_3, old).unwrap();
            for &role in roles.iter() {
                ram.mark_table(0, role);
            }
            ram.write(PAGE_3, &[0; 8][..bytes]).unwrap();
            (ram.take_stale_translation(), ram.is_stale())
        };
        let role = TableRole::LastLevel(0x20_0000);
        let page = |is_executable| Some(StaleTranslation::Page { addr: 0x20_3000, is_executable });
        assert_eq!(overwrite_entry(&[role, role], 0x7, 8), (page(false), false));
        assert_eq!(overwrite_entry(&[role], 0xf, 8), (page(true), false));
        let all_stale = (None, true);
        assert_eq!(
            overwrite_entry(&[role, TableRole::LastLevel(0x40_0000)], 0x7, 8),
            all_stale,
            "the table is mapped at two addresses"
        );
        assert_eq!(
            overwrite_entry(&[role, TableRole::Other], 0x7, 8),
            all_stale,
            "the page also serves as a table of another level"
        );
        assert_eq!(overwrite_entry(&[role], 0x7, 4), all_stale, "partial write of the entry");
        let space = (Some(StaleTranslation::AddressSpace(RAM_BASE)), false);
        assert_eq!(overwrite_entry(&[TableRole::Root; 2], 0x7, 4), space);
        assert_eq!(
            overwrite_entry(&[TableRole::Root, role], 0x7, 8),
            all_stale,
            "the page is both a root and a last-level table"
        );
    }
}

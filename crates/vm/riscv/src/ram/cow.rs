//! A copy-on-write snapshot of RAM, readable while the guest keeps running.
//!
//! Until a page is released, reading it returns its contents at the time of the snapshot, even if a reboot replaces the
//! guest's memory.

use super::{PAGE, Ram, flag};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use pollux_machine::Memory;

/// State of the copy-on-write snapshot.
#[derive(Default)]
pub(super) struct CowState {
    is_active: bool,
    /// Original contents of the pages written since the snapshot. `None` is a page that had never been
    /// written.
    copies: BTreeMap<u32, Option<Box<[u8; PAGE]>>>,
    /// After a reboot: the memory that the snapshot refers to, and its bitmap of written pages.
    old_memory: Option<(Memory, Vec<u64>)>,
}

impl CowState {
    /// Keeps the old memory on reboot if the snapshot refers to it. Otherwise returns it.
    pub(super) fn retain_on_reboot(&mut self, memory: Memory, written: Vec<u64>) -> Option<Memory> {
        if !self.is_active || self.old_memory.is_some() {
            return Some(memory);
        }
        self.old_memory = Some((memory, written));
        None
    }
}

impl Ram {
    /// Begins a snapshot. From now on the first write to a page copies it for [`Ram::snapshot_page`]. Costs one pass
    /// over the flags. Any previous snapshot must be discarded first.
    pub(crate) fn begin_snapshot(&mut self) {
        self.cow_snapshot.is_active = true;
        for f in self.flags.iter_mut() {
            *f |= flag::SNAPSHOT_COW;
        }
    }

    /// Copies a page before it is written.
    pub(super) fn copy_snapshot_page(&mut self, page: usize) {
        let content = if self.is_written(page) { self.page(page) } else { None };
        let copy = content.map(|content| Box::new(*content));
        self.cow_snapshot.copies.insert(page as u32, copy);
    }

    /// Returns a page as it was at [`Ram::begin_snapshot`], or `None` if it was never written or is not in RAM.
    pub(crate) fn snapshot_page(&self, page: u32) -> Option<&[u8; PAGE]> {
        if let Some(copy) = self.cow_snapshot.copies.get(&page) {
            return copy.as_deref();
        }
        let page = page as usize;
        match &self.cow_snapshot.old_memory {
            None if self.is_written(page) => self.page(page),
            None => None,
            Some((memory, written)) => {
                let is_written = written.get(page / 64).is_some_and(|word| word >> (page % 64) & 1 != 0);
                let bytes = memory.get(page.checked_mul(PAGE)?..)?;
                if is_written { bytes.first_chunk() } else { None }
            }
        }
    }

    /// Releases one page of the snapshot, so that writes no longer copy it.
    pub(crate) fn release_snapshot_page(&mut self, page: u32) {
        self.cow_snapshot.copies.remove(&page);
        if let (None, Some(flags)) = (&self.cow_snapshot.old_memory, self.flags.get_mut(page as usize)) {
            *flags &= !flag::SNAPSHOT_COW;
        }
    }

    /// Discards the snapshot. Returns the old memory if it was kept only for the snapshot.
    pub(crate) fn discard_snapshot(&mut self) -> Option<Memory> {
        let state = core::mem::take(&mut self.cow_snapshot);
        if state.is_active {
            for f in self.flags.iter_mut() {
                *f &= !flag::SNAPSHOT_COW;
            }
        }
        state.old_memory.map(|(memory, _)| memory)
    }

    fn is_written(&self, page: usize) -> bool {
        self.written.get(page / 64).is_some_and(|word| word >> (page % 64) & 1 != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ram::RAM_BASE;
    use pollux_types::{GuestAddr, PAGE_BYTES};

    const BASE: GuestAddr = GuestAddr(RAM_BASE);

    #[test]
    fn snapshot_is_unaffected_by_later_writes() {
        let mut ram = Ram::new(3 * PAGE_BYTES);
        ram.write_u64(BASE, 1).unwrap();
        ram.begin_snapshot();
        ram.write_u64(BASE, 2).unwrap();
        ram.write_u64(BASE, 3).unwrap();
        ram.write_u64(GuestAddr(RAM_BASE + PAGE_BYTES), 4).unwrap();
        assert_eq!(ram.snapshot_page(0).unwrap()[0], 1);
        assert_eq!(ram.snapshot_page(1), None, "the page had never been written");
        assert_eq!(ram.read_u64(BASE).unwrap(), 3);
        assert_eq!(ram.discard_snapshot().map(|memory| memory.len()), None);
        assert_eq!(ram.snapshot_page(0).unwrap()[0], 3);
    }

    #[test]
    fn released_page_is_not_copied() {
        let mut ram = Ram::new(2 * PAGE_BYTES);
        ram.write_u64(BASE, 1).unwrap();
        ram.begin_snapshot();
        ram.write_u64(BASE, 2).unwrap();
        ram.release_snapshot_page(0);
        ram.release_snapshot_page(1);
        assert!(ram.cow_snapshot.copies.is_empty());
        ram.write_u64(BASE, 3).unwrap();
        ram.write_u64(GuestAddr(RAM_BASE + PAGE_BYTES), 4).unwrap();
        assert!(ram.cow_snapshot.copies.is_empty());
    }

    #[test]
    fn snapshot_survives_reboot() {
        let mut ram = Ram::new(2 * PAGE_BYTES);
        ram.write_u64(BASE, 1).unwrap();
        ram.begin_snapshot();
        ram.write_u64(GuestAddr(RAM_BASE + PAGE_BYTES), 2).unwrap();
        assert!(ram.replace(Ram::new(2 * PAGE_BYTES)).is_none(), "the snapshot keeps the old memory");
        ram.write_u64(BASE, 9).unwrap();
        assert_eq!(ram.snapshot_page(0).unwrap()[0], 1);
        assert_eq!(ram.snapshot_page(1), None);
        assert!(ram.replace(Ram::new(2 * PAGE_BYTES)).is_some(), "no snapshot refers to the second boot's memory");
        assert_eq!(ram.discard_snapshot().map(|memory| memory.len()), Some(2 * PAGE));
        assert!(ram.replace(Ram::new(2 * PAGE_BYTES)).is_some());
    }
}

//! A copy-on-write snapshot of RAM, readable while the guest keeps running.
//!
//! Until it is released, each page reads as it was at the time of the snapshot, even across a reboot into new
//! memory.

use super::{PAGE, Ram, flag};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use pollux_machine::Memory;

/// State of the copy-on-write snapshot.
#[derive(Default)]
pub(super) struct Frozen {
    is_active: bool,
    /// Original contents of the pages written since the snapshot. `None` is a page that had never been
    /// written.
    copies: BTreeMap<u32, Option<Box<[u8; PAGE]>>>,
    /// After a reboot: the memory that the snapshot refers to, and its bitmap of written pages.
    old_memory: Option<(Memory, Vec<u64>)>,
}

impl Frozen {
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
    /// Takes a snapshot. From now on the first write to a page copies it for [`Ram::frozen_page`]. Costs one
    /// pass over the flags. Any previous snapshot must be released first.
    pub(crate) fn freeze(&mut self) {
        self.frozen.is_active = true;
        self.flags.iter_mut().for_each(|f| *f |= flag::FROZEN);
    }

    /// Copies a page before it is written.
    pub(super) fn copy_frozen_page(&mut self, page: usize) {
        let content = if self.is_written(page) { self.page(page) } else { None };
        let copy = content.map(|content| Box::new(*content));
        self.frozen.copies.insert(page as u32, copy);
    }

    /// Returns a page as it was at [`Ram::freeze`], or `None` if it was never written or is not in RAM.
    pub(crate) fn frozen_page(&self, page: u32) -> Option<&[u8; PAGE]> {
        if let Some(copy) = self.frozen.copies.get(&page) {
            return copy.as_deref();
        }
        let page = page as usize;
        match &self.frozen.old_memory {
            None => self.page(page).filter(|_| self.is_written(page)),
            Some((memory, written)) => {
                let is_written = written.get(page / 64).is_some_and(|word| word >> (page % 64) & 1 != 0);
                let bytes = memory.get(page.checked_mul(PAGE)?..)?;
                bytes.first_chunk().filter(|_| is_written)
            }
        }
    }

    /// Releases one page of the snapshot, so that writes no longer copy it.
    pub(crate) fn release_frozen(&mut self, page: u32) {
        self.frozen.copies.remove(&page);
        if let (None, Some(flags)) = (&self.frozen.old_memory, self.flags.get_mut(page as usize)) {
            *flags &= !flag::FROZEN;
        }
    }

    /// Releases the snapshot. Returns the old memory if it was kept only for the snapshot.
    pub(crate) fn thaw(&mut self) -> Option<Memory> {
        let frozen = core::mem::take(&mut self.frozen);
        if frozen.is_active {
            self.flags.iter_mut().for_each(|f| *f &= !flag::FROZEN);
        }
        frozen.old_memory.map(|(memory, _)| memory)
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
        ram.freeze();
        ram.write_u64(BASE, 2).unwrap();
        ram.write_u64(BASE, 3).unwrap();
        ram.write_u64(GuestAddr(RAM_BASE + PAGE_BYTES), 4).unwrap();
        assert_eq!(ram.frozen_page(0).unwrap()[0], 1);
        assert_eq!(ram.frozen_page(1), None, "the page had never been written");
        assert_eq!(ram.read_u64(BASE).unwrap(), 3);
        assert_eq!(ram.thaw().map(|memory| memory.len()), None);
        assert_eq!(ram.frozen_page(0).unwrap()[0], 3);
    }

    #[test]
    fn released_page_is_not_copied() {
        let mut ram = Ram::new(2 * PAGE_BYTES);
        ram.write_u64(BASE, 1).unwrap();
        ram.freeze();
        ram.write_u64(BASE, 2).unwrap();
        ram.release_frozen(0);
        ram.release_frozen(1);
        assert!(ram.frozen.copies.is_empty());
        ram.write_u64(BASE, 3).unwrap();
        ram.write_u64(GuestAddr(RAM_BASE + PAGE_BYTES), 4).unwrap();
        assert!(ram.frozen.copies.is_empty());
    }

    #[test]
    fn snapshot_survives_reboot() {
        let mut ram = Ram::new(2 * PAGE_BYTES);
        ram.write_u64(BASE, 1).unwrap();
        ram.freeze();
        ram.write_u64(GuestAddr(RAM_BASE + PAGE_BYTES), 2).unwrap();
        assert!(ram.replace(Ram::new(2 * PAGE_BYTES)).is_none(), "kept");
        ram.write_u64(BASE, 9).unwrap();
        assert_eq!(ram.frozen_page(0).unwrap()[0], 1);
        assert_eq!(ram.frozen_page(1), None);
        assert!(ram.replace(Ram::new(2 * PAGE_BYTES)).is_some(), "no snapshot refers to the second boot's memory");
        assert_eq!(ram.thaw().map(|memory| memory.len()), Some(2 * PAGE));
        assert!(ram.replace(Ram::new(2 * PAGE_BYTES)).is_some());
    }
}

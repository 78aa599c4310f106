//! What has changed of RAM since one instant, for whoever keeps a copy of it up to date (checkpoints).
//!
//! A write to a page that is clean notes it, once; so pages that are written again and again cost nothing more. What has
//! changed is held at an instant, and read while the guest writes on (copy before write).
//!
//! Invariant: what is read of a held page is what it was at that instant, and no page that has changed is left out,
//! not even if the guest begins again in other memory.

use super::{PAGE, Ram, flag};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// What is noted.
#[derive(Default)]
pub(super) struct Changes {
    is_noted: bool,
    /// Pages written since the last ones were held, each once.
    pub(super) dirty: Vec<u32>,
    /// Pages that are held and not read, the lowest last.
    held: Vec<u32>,
    /// What those of them held that have been written since.
    copies: BTreeMap<u32, Box<[u8; PAGE]>>,
}

impl Ram {
    /// Notes what changes from here on.
    pub(crate) fn note_changes(&mut self) {
        self.changes = Changes { is_noted: true, ..Changes::default() };
        self.flags.iter_mut().for_each(|flags| *flags = *flags & !flag::HELD | flag::CLEAN);
    }

    /// Notes nothing any more, and lets go of what is held.
    pub(crate) fn forget_changes(&mut self) {
        self.changes = Changes::default();
        self.flags.iter_mut().for_each(|flags| *flags &= !(flag::HELD | flag::CLEAN));
    }

    /// How many pages have changed since that began to be noted, or was last held.
    #[must_use]
    pub fn changed_pages(&self) -> usize {
        self.changes.dirty.len()
    }

    /// Holds what has changed since the last time. What was held then and not read is held as it is now.
    pub(crate) fn hold_changes(&mut self) {
        let Changes { dirty, held, copies, .. } = &mut self.changes;
        copies.clear();
        held.append(dirty);
        held.sort_unstable_by(|a, b| b.cmp(a));
        held.dedup();
        for page in held {
            self.flags[*page as usize] |= flag::CLEAN | flag::HELD;
        }
    }

    /// Keeps what a held page holds before it is written.
    pub(super) fn keep_held(&mut self, page: usize) {
        if let Some(content) = self.page(page) {
            let copy = Box::new(*content);
            self.changes.copies.insert(page as u32, copy);
        }
    }

    /// Gives the next held page, and what it held, to `take`. False: there is none.
    pub(crate) fn read_change(&mut self, take: impl FnOnce(u32, &[u8; PAGE])) -> bool {
        let Some(page) = self.changes.held.pop() else { return false };
        self.flags[page as usize] &= !flag::HELD;
        if let Some(copy) = self.changes.copies.remove(&page) {
            take(page, &copy);
        } else if let Some(content) = self.page(page as usize) {
            take(page, content);
        }
        true
    }

    /// The guest has begun again in this memory: all is changed that was ever written in either. What is held is of the old
    /// one, which goes.
    pub(super) fn change_all(&mut self, old: &[u8], old_written: &[u64]) {
        if !self.changes.is_noted {
            return;
        }
        for page in &self.changes.held {
            let content = old.get(*page as usize * PAGE..).and_then(|rest| rest.first_chunk::<PAGE>());
            if let (Some(content), false) = (content, self.changes.copies.contains_key(page)) {
                self.changes.copies.insert(*page, Box::new(*content));
            }
        }
        // What had changed before stays changed: of a life before the old one nobody else knows.
        let mut changed = self.written.clone();
        changed.iter_mut().zip(old_written).for_each(|(word, old)| *word |= old);
        for page in core::mem::take(&mut self.changes.dirty) {
            changed[page as usize / 64] |= 1 << (page % 64);
        }
        for page in 0..self.flags.len() {
            if changed[page / 64] >> (page % 64) & 1 != 0 {
                self.changes.dirty.push(page as u32);
            } else {
                self.flags[page] |= flag::CLEAN;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ram::RAM_BASE;
    use pollux_types::{GuestAddr, PAGE_BYTES};

    fn write(ram: &mut Ram, page: u64, value: u64) {
        ram.write_u64(GuestAddr(RAM_BASE + page * PAGE_BYTES), value).expect("it is RAM");
    }

    /// Pages and the first byte of each.
    fn read(ram: &mut Ram, pages: usize) -> Vec<(u32, u8)> {
        let mut read = Vec::new();
        while read.len() < pages && ram.read_change(|page, content| read.push((page, content[0]))) {}
        read
    }

    #[test]
    fn what_has_changed_is_read_as_it_was_when_it_was_held() {
        let mut ram = Ram::new(8 * PAGE_BYTES);
        write(&mut ram, 0, 1);
        ram.note_changes();
        [3, 1, 3].iter().for_each(|page| write(&mut ram, *page, 2));
        ram.hold_changes();
        [3, 5].iter().for_each(|page| write(&mut ram, *page, 4));
        assert_eq!(read(&mut ram, 9), [(1, 2), (3, 2)]);
        ram.hold_changes();
        assert_eq!(read(&mut ram, 9), [(3, 4), (5, 4)]);
        ram.hold_changes();
        assert_eq!(read(&mut ram, 9), []);
        assert!(ram.changes.copies.is_empty());
    }

    #[test]
    fn what_was_held_and_not_read_is_in_what_is_held_next() {
        let mut ram = Ram::new(8 * PAGE_BYTES);
        ram.note_changes();
        [1, 2, 3].iter().for_each(|page| write(&mut ram, *page, 1));
        ram.hold_changes();
        assert_eq!(read(&mut ram, 1), [(1, 1)]);
        [2, 4].iter().for_each(|page| write(&mut ram, *page, 2));
        ram.hold_changes();
        assert_eq!(read(&mut ram, 9), [(2, 2), (3, 1), (4, 2)]);
    }

    #[test]
    fn a_guest_that_begins_again_has_changed_all_that_it_ever_wrote() {
        let mut ram = Ram::new(8 * PAGE_BYTES);
        write(&mut ram, 0, 1);
        ram.note_changes();
        write(&mut ram, 1, 1);
        ram.hold_changes();
        let mut next = Ram::new(8 * PAGE_BYTES);
        write(&mut next, 6, 9);
        ram.replace(next);
        write(&mut ram, 1, 5);
        assert_eq!(read(&mut ram, 9), [(1, 1)], "of the life before");
        write(&mut ram, 7, 3);
        ram.hold_changes();
        assert_eq!(read(&mut ram, 9), [(0, 0), (1, 5), (6, 9), (7, 3)]);
        // Twice between two checkpoints: of the second life's pages only these notes know.
        ram.replace(Ram::new(8 * PAGE_BYTES));
        ram.replace(Ram::new(8 * PAGE_BYTES));
        ram.hold_changes();
        assert_eq!(read(&mut ram, 9), [(1, 0), (6, 0), (7, 0)]);
        ram.forget_changes();
        write(&mut ram, 1, 1);
        ram.hold_changes();
        assert_eq!(read(&mut ram, 9), []);
    }
}

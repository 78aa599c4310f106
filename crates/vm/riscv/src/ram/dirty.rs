//! Dirty page tracking for checkpoints.
//!
//! Only the first write to a clean page is recorded, so repeated writes cost nothing extra. A checkpoint captures the
//! dirty set at one instant and is read while the guest keeps running (copy-on-write).
//!
//! Reading a captured page returns its contents at the time of the capture. No changed page is omitted, even if a
//! reboot replaces the guest's memory.

use super::{PAGE, Ram, flag};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

#[derive(Default)]
pub(super) struct DirtyTracker {
    is_enabled: bool,
    /// Pages written since the last capture, without duplicates.
    pub(super) dirty: Vec<u32>,
    /// Captured pages that are not read yet, in descending order.
    captured: Vec<u32>,
    /// Original contents of the captured pages that were written after the capture.
    copies: BTreeMap<u32, Box<[u8; PAGE]>>,
}

impl Ram {
    /// Starts dirty tracking.
    pub(crate) fn start_tracking(&mut self) {
        self.dirty_tracker = DirtyTracker { is_enabled: true, ..DirtyTracker::default() };
        for flags in self.flags.iter_mut() {
            *flags = *flags & !flag::CHECKPOINT_COW | flag::CHECKPOINT_CLEAN;
        }
    }

    /// Stops dirty tracking and drops the captured pages.
    pub(crate) fn stop_tracking(&mut self) {
        self.dirty_tracker = DirtyTracker::default();
        for flags in self.flags.iter_mut() {
            *flags &= !(flag::CHECKPOINT_COW | flag::CHECKPOINT_CLEAN);
        }
    }

    /// Returns the number of pages written since the last capture or the start of tracking.
    #[must_use]
    pub fn changed_pages(&self) -> usize {
        self.dirty_tracker.dirty.len()
    }

    /// Adds pages of earlier captures to the next one, which must follow at once.
    pub(crate) fn repeat_pages(&mut self, pages: impl IntoIterator<Item = u32>) {
        self.dirty_tracker.captured.extend(pages);
    }

    /// Captures the dirty pages. Unread pages of the previous capture are included with their current
    /// contents.
    pub(crate) fn capture_dirty_pages(&mut self) {
        let DirtyTracker { dirty, captured, copies, .. } = &mut self.dirty_tracker;
        copies.clear();
        captured.append(dirty);
        captured.sort_unstable_by(|a, b| b.cmp(a));
        captured.dedup();
        for page in captured {
            self.flags[*page as usize] |= flag::CHECKPOINT_CLEAN | flag::CHECKPOINT_COW;
        }
    }

    /// Copies a captured page before it is written.
    pub(super) fn copy_captured_page(&mut self, page: usize) {
        if let Some(content) = self.page(page) {
            let copy = Box::new(*content);
            self.dirty_tracker.copies.insert(page as u32, copy);
        }
    }

    /// Passes the number and contents of the next captured page to `consume`. Returns false if none is left.
    pub(crate) fn read_captured_page(&mut self, consume: impl FnOnce(u32, &[u8; PAGE])) -> bool {
        let Some(page) = self.dirty_tracker.captured.pop() else { return false };
        self.flags[page as usize] &= !flag::CHECKPOINT_COW;
        if let Some(copy) = self.dirty_tracker.copies.remove(&page) {
            consume(page, &copy);
        } else if let Some(content) = self.page(page as usize) {
            consume(page, content);
        }
        true
    }

    /// Handles a reboot that replaced `old` with this memory. Marks every page dirty that was written in the old or the
    /// new memory, and copies captured pages out of the old memory.
    pub(super) fn track_reboot(&mut self, old: &[u8], old_written: &[u64]) {
        if !self.dirty_tracker.is_enabled {
            return;
        }
        for page in &self.dirty_tracker.captured {
            let content = old.get(*page as usize * PAGE..).and_then(|rest| rest.first_chunk::<PAGE>());
            if let (Some(content), false) = (content, self.dirty_tracker.copies.contains_key(page)) {
                self.dirty_tracker.copies.insert(*page, Box::new(*content));
            }
        }
        // Keep existing dirty pages, which may date from an earlier boot and are recorded nowhere else.
        let mut changed = self.written.clone();
        for (word, old) in changed.iter_mut().zip(old_written) {
            *word |= old;
        }
        for page in core::mem::take(&mut self.dirty_tracker.dirty) {
            changed[page as usize / 64] |= 1 << (page % 64);
        }
        for page in 0..self.flags.len() {
            if changed[page / 64] >> (page % 64) & 1 != 0 {
                self.dirty_tracker.dirty.push(page as u32);
            } else {
                self.flags[page] |= flag::CHECKPOINT_CLEAN;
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
        ram.write_u64(GuestAddr(RAM_BASE + page * PAGE_BYTES), value).expect("write to guest RAM");
    }

    /// Reads up to `pages` captured pages as (number, first byte).
    fn read(ram: &mut Ram, pages: usize) -> Vec<(u32, u8)> {
        let mut read = Vec::new();
        while read.len() < pages && ram.read_captured_page(|page, content| read.push((page, content[0]))) {}
        read
    }

    #[test]
    fn captured_pages_keep_their_contents() {
        let mut ram = Ram::new(8 * PAGE_BYTES);
        write(&mut ram, 0, 1);
        ram.start_tracking();
        for page in [3, 1, 3].iter() {
            write(&mut ram, *page, 2);
        }
        ram.capture_dirty_pages();
        for page in [3, 5].iter() {
            write(&mut ram, *page, 4);
        }
        assert_eq!(read(&mut ram, 9), [(1, 2), (3, 2)]);
        ram.capture_dirty_pages();
        assert_eq!(read(&mut ram, 9), [(3, 4), (5, 4)]);
        ram.capture_dirty_pages();
        assert_eq!(read(&mut ram, 9), []);
        assert!(ram.dirty_tracker.copies.is_empty());
    }

    #[test]
    fn unread_pages_carry_over_to_next_checkpoint() {
        let mut ram = Ram::new(8 * PAGE_BYTES);
        ram.start_tracking();
        for page in [1, 2, 3].iter() {
            write(&mut ram, *page, 1);
        }
        ram.capture_dirty_pages();
        assert_eq!(read(&mut ram, 1), [(1, 1)]);
        for page in [2, 4].iter() {
            write(&mut ram, *page, 2);
        }
        ram.capture_dirty_pages();
        assert_eq!(read(&mut ram, 9), [(2, 2), (3, 1), (4, 2)]);
    }

    #[test]
    fn reboot_dirties_all_written_pages() {
        let mut ram = Ram::new(8 * PAGE_BYTES);
        write(&mut ram, 0, 1);
        ram.start_tracking();
        write(&mut ram, 1, 1);
        ram.capture_dirty_pages();
        let mut next = Ram::new(8 * PAGE_BYTES);
        write(&mut next, 6, 9);
        ram.replace(next);
        write(&mut ram, 1, 5);
        assert_eq!(read(&mut ram, 9), [(1, 1)], "the captured page keeps its contents from before the reboot");
        write(&mut ram, 7, 3);
        ram.capture_dirty_pages();
        assert_eq!(read(&mut ram, 9), [(0, 0), (1, 5), (6, 9), (7, 3)]);
        // Reboot twice between checkpoints. The pages written before the first of these reboots are then recorded only
        // in the dirty set.
        ram.replace(Ram::new(8 * PAGE_BYTES));
        ram.replace(Ram::new(8 * PAGE_BYTES));
        ram.capture_dirty_pages();
        assert_eq!(read(&mut ram, 9), [(1, 0), (6, 0), (7, 0)]);
        ram.stop_tracking();
        write(&mut ram, 1, 1);
        ram.capture_dirty_pages();
        assert_eq!(read(&mut ram, 9), []);
    }
}

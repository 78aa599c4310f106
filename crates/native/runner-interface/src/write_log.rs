//! The log in which the workers record what they write in the memory file, for checkpoints.
//!
//! The memory that was in use when tracking last restarted is write-protected. The first write to a page faults, is logged,
//! and *opens* the page: it stays writable, and `change_tracker` examines it at each checkpoint. A restart closes all pages
//! but the *hot* ones, which the host process lists here.
//!
//! Invariants: only the worker with the token or the lock appends. The host process reads the log only while no worker
//! runs, and trusts nothing in it.

use crate::memory_file::{self, CowBounds, PAGE, STATE, UnusedOffsets, WRITE_LOG};
use crate::sys::shared_memory::SharedMemory;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

/// The indices of the 64-bit words. The epoch changes with the bounds.
const EPOCH: usize = 0;
const UNUSED_START: usize = 1;
const UNUSED_END: usize = 2;
const HEAP_BYTES: usize = 3;
const COUNT: usize = 4;
const HOT_COUNT: usize = 5;
/// Each entry has two words: the start of an extent with the kind in its low bits, and the end.
pub const FIRST_ENTRY: usize = PAGE as usize / size_of::<u64>();
pub const MAX_ENTRIES: usize = 1 << 20;
/// Each hot extent has two words, its start and its end. They are in ascending order.
pub const FIRST_HOT: usize = FIRST_ENTRY + 2 * MAX_ENTRIES;
pub const MAX_HOT_EXTENTS: usize = 1 << 14;
const ENTRIES_END: usize = FIRST_HOT * size_of::<u64>();
const LOG_BYTES: usize = (FIRST_HOT + 2 * MAX_HOT_EXTENTS) * size_of::<u64>();
/// The memory of a longer log is freed after it has been read.
const RETAINED_ENTRIES: usize = 1 << 14;

/// What has happened to an extent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteKind {
    /// A worker can write it from now on, without another entry.
    Opened,
    Written,
    /// It has become a hole.
    Cleared,
}

/// An entry of the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LoggedWrite {
    pub kind: WriteKind,
    /// Whole pages of the state.
    pub extent: Range<u64>,
}

#[derive(Debug)]
pub struct WriteLog(SharedMemory);

impl WriteLog {
    pub fn open(file: &File) -> io::Result<Self> {
        SharedMemory::map(file, WRITE_LOG, LOG_BYTES).map(Self)
    }

    #[inline]
    pub fn epoch(&self) -> u64 {
        self.0.wide_word(EPOCH).load(SeqCst)
    }

    /// Returns the memory that is write-protected. All numbers are zero while tracking is off.
    #[inline]
    pub fn bounds(&self) -> CowBounds {
        let [start, end, heap_bytes] =
            [UNUSED_START, UNUSED_END, HEAP_BYTES].map(|index| self.0.wide_word(index).load(SeqCst));
        CowBounds { private: UnusedOffsets { start, end }, heap_bytes }
    }

    /// Makes each worker protect `bounds` before it uses the machine again, except for `hot`: at most
    /// [`MAX_HOT_EXTENTS`] extents of whole pages, in ascending order.
    pub fn restart(&self, bounds: CowBounds, hot: &[Range<u64>]) {
        assert!(hot.len() <= MAX_HOT_EXTENTS, "the hot extents fit");
        for (index, extent) in hot.iter().enumerate() {
            self.0.wide_word(FIRST_HOT + 2 * index).store(extent.start, Relaxed);
            self.0.wide_word(FIRST_HOT + 2 * index + 1).store(extent.end, Relaxed);
        }
        self.0.wide_word(HOT_COUNT).store(hot.len() as u64, SeqCst);
        self.0.wide_word(UNUSED_START).store(bounds.private.start, SeqCst);
        self.0.wide_word(UNUSED_END).store(bounds.private.end, SeqCst);
        self.0.wide_word(HEAP_BYTES).store(bounds.heap_bytes, SeqCst);
        self.0.wide_word(EPOCH).fetch_add(1, SeqCst);
    }

    /// Calls `visit` with each part of `extent` that was not hot at the last restart, in ascending order.
    pub fn for_each_cold_part(&self, extent: Range<u64>, mut visit: impl FnMut(Range<u64>)) {
        let count = MAX_HOT_EXTENTS.min(self.0.wide_word(HOT_COUNT).load(SeqCst) as usize);
        let mut start = extent.start;
        for index in self.first_hot_after(extent.start, count)..count {
            let hot = self.hot_extent(index);
            if hot.start >= extent.end {
                break;
            }
            if start < hot.start {
                visit(start..hot.start);
            }
            start = start.max(hot.end);
        }
        if start < extent.end {
            visit(start..extent.end);
        }
    }

    fn hot_extent(&self, index: usize) -> Range<u64> {
        let word = |offset: usize| self.0.wide_word(FIRST_HOT + 2 * index + offset).load(Relaxed);
        word(0)..word(1)
    }

    /// Returns the index of the first among `count` hot extents that ends after `offset`, or else `count`.
    fn first_hot_after(&self, offset: u64, count: usize) -> usize {
        let mut candidates = 0..count;
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            if self.hot_extent(middle).end <= offset {
                candidates.start = middle + 1;
            } else {
                candidates.end = middle;
            }
        }
        candidates.start
    }

    /// Adds an entry for the pages that `extent` touches. A signal handler may call this.
    #[inline]
    pub fn append(&self, kind: WriteKind, extent: Range<u64>) {
        let start = (extent.start / PAGE * PAGE) | kind as u64;
        let end = extent.end.next_multiple_of(PAGE);
        let count = self.0.wide_word(COUNT).load(Relaxed) as usize;
        if count < MAX_ENTRIES {
            let word = |entry: usize, index: usize| self.0.wide_word(FIRST_ENTRY + 2 * entry + index);
            if count > 0 && word(count - 1, 0).load(Relaxed) == start && word(count - 1, 1).load(Relaxed) == end {
                return;
            }
            word(count, 0).store(start, Relaxed);
            word(count, 1).store(end, Relaxed);
        }
        self.0.wide_word(COUNT).store(count.min(MAX_ENTRIES) as u64 + 1, Relaxed);
    }

    /// Empties the log, and returns its entries. Returns `None` if some are missing or invalid.
    pub fn drain(&self, file: &File) -> io::Result<Option<Vec<LoggedWrite>>> {
        let count = self.0.wide_word(COUNT).swap(0, SeqCst) as usize;
        let entries = if count <= MAX_ENTRIES { (0..count).map(|entry| self.entry(entry)).collect() } else { None };
        if count > RETAINED_ENTRIES {
            memory_file::clear(file, WRITE_LOG + PAGE..WRITE_LOG + ENTRIES_END as u64)?;
        }
        Ok(entries)
    }

    fn entry(&self, entry: usize) -> Option<LoggedWrite> {
        let first = self.0.wide_word(FIRST_ENTRY + 2 * entry).load(Relaxed);
        let extent = first / PAGE * PAGE..self.0.wide_word(FIRST_ENTRY + 2 * entry + 1).load(Relaxed);
        let kind = *[WriteKind::Opened, WriteKind::Written, WriteKind::Cleared].get((first % PAGE) as usize)?;
        let is_valid = extent.start <= extent.end && extent.end <= STATE.end && extent.end.is_multiple_of(PAGE);
        is_valid.then_some(LoggedWrite { kind, extent })
    }

    /// Overwrites the start of the log with `bytes`, as a hostile guest can.
    pub fn corrupt(&self, bytes: &[u8]) {
        let bytes = &bytes[..bytes.len().min(RETAINED_ENTRIES)];
        self.0.wide_word(COUNT).store((bytes.len() / (2 * size_of::<u64>())) as u64, SeqCst);
        self.0.write(PAGE as usize, bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cold_parts_are_exactly_the_pages_that_are_not_hot() {
        const PAGES: u64 = 12;
        let file = memory_file::create().expect("create the memory file");
        let log = WriteLog::open(&file).expect("map the log");
        let hot = [PAGE..2 * PAGE, 3 * PAGE..6 * PAGE, 9 * PAGE..10 * PAGE];
        for count in (0..=hot.len()).rev() {
            log.restart(CowBounds::default(), &hot[..count]);
            for (start, end) in (0..PAGES).flat_map(|start| (start..PAGES).map(move |end| (start * PAGE, end * PAGE))) {
                let mut cold = Vec::new();
                log.for_each_cold_part(start..end, |part| cold.extend(part.step_by(PAGE as usize)));
                let is_cold = |page: &u64| !hot[..count].iter().any(|extent| extent.contains(page));
                assert_eq!(cold, Vec::from_iter((start..end).step_by(PAGE as usize).filter(is_cold)));
            }
        }
    }

    #[test]
    fn entries_are_whole_pages_and_a_full_log_is_noticed() {
        let file = memory_file::create().expect("create the memory file");
        let log = WriteLog::open(&file).expect("map the log");
        log.append(WriteKind::Written, PAGE + 1..PAGE + 9);
        log.append(WriteKind::Written, PAGE + 20..PAGE + 21);
        let entries = log.drain(&file).expect("read the log");
        assert_eq!(entries, Some(vec![LoggedWrite { kind: WriteKind::Written, extent: PAGE..2 * PAGE }]));
        for page in 0..=MAX_ENTRIES as u64 {
            log.append(WriteKind::Opened, page * PAGE..(page + 1) * PAGE);
        }
        assert_eq!(log.drain(&file).expect("read the log"), None);
        log.append(WriteKind::Cleared, STATE.end..STATE.end + PAGE);
        assert_eq!(log.drain(&file).expect("read the log"), None);
    }
}

//! The log in which the workers record what they write in the memory file, for checkpoints.
//!
//! The memory that was in use when tracking last restarted is write-protected. The first write to a page faults, is logged,
//! and *opens* the page: it stays writable until the next restart, and `change_tracker` examines it at each checkpoint.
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
/// Each entry has two words: the start of an extent with the kind in its low bits, and the end.
pub const FIRST_ENTRY: usize = PAGE as usize / size_of::<u64>();
pub const MAX_ENTRIES: usize = 1 << 20;
const LOG_BYTES: usize = (FIRST_ENTRY + 2 * MAX_ENTRIES) * size_of::<u64>();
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

    /// Makes each worker protect `bounds` before it uses the machine again.
    pub fn set_bounds(&self, bounds: CowBounds) {
        self.0.wide_word(UNUSED_START).store(bounds.private.start, SeqCst);
        self.0.wide_word(UNUSED_END).store(bounds.private.end, SeqCst);
        self.0.wide_word(HEAP_BYTES).store(bounds.heap_bytes, SeqCst);
        self.0.wide_word(EPOCH).fetch_add(1, SeqCst);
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
            memory_file::clear(file, WRITE_LOG + PAGE..WRITE_LOG + LOG_BYTES as u64)?;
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

//! Writes to the memory file, without a syscall for the pages that this process writes to again and again.
//!
//! The worker that wakes a thread of another process also completes that thread's syscall, and so stores its result in an
//! address space that it has not mapped. Such results go to the same few pages each time.
//!
//! This state belongs to the process, and not to the machine. A mapping shows whatever the file has at its offset, so it
//! is never out of date.

use super::sys::memory;
use pollux_runner_interface::memory_file::PAGE;
use pollux_runner_interface::sys::shared_memory::SharedMemory;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Mutex, PoisonError};

/// Each page has one possible slot. A prime number spreads pages that have the same place in different processes.
const SLOTS: usize = 251;
/// Mapping and unmapping a page costs about as much as this many writes.
const WRITES_BEFORE_MAPPING: u32 = 8;

struct Slot {
    /// The index of the page in the file.
    page: u64,
    writes: u32,
    mapping: Option<SharedMemory>,
}

static PAGES: Mutex<[Slot; SLOTS]> = Mutex::new([const { Slot { page: 0, writes: 0, mapping: None } }; SLOTS]);

/// Writes `bytes` at `offset` in the memory file.
pub(crate) fn write(offset: u64, bytes: &[u8]) -> io::Result<()> {
    let page = offset / PAGE;
    // A word may be a futex, which a copy would store twice.
    if offset % PAGE + bytes.len() as u64 > PAGE || bytes.len() == size_of::<u32>() {
        return memory::file().write_all_at(bytes, offset);
    }
    let mut slots = PAGES.lock().unwrap_or_else(PoisonError::into_inner);
    let slot = &mut slots[page as usize % SLOTS];
    if slot.page != page {
        *slot = Slot { page, writes: 0, mapping: None };
    }
    slot.writes = slot.writes.saturating_add(1);
    if slot.writes == WRITES_BEFORE_MAPPING {
        slot.mapping = SharedMemory::map(memory::file(), page * PAGE, PAGE as usize).ok();
    }
    let Some(mapping) = &slot.mapping else { return memory::file().write_all_at(bytes, offset) };
    mapping.write((offset % PAGE) as usize, bytes);
    Ok(())
}

//! The host process's access to the pages of a memory file that checkpoints use again and again. A syscall for each would
//! cost several times as much as comparing it.
//!
//! Unlike `pread`, reading a hole in this way allocates a page.

use crate::change_tracker::Page;
use pollux_machine::LINE_BYTES;
use pollux_runner_interface::sys::shared_memory::SharedMemory;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io;

/// What one page table covers.
const WINDOW_BYTES: u64 = 2 << 20;
/// Their page tables take 32 MiB, and Linux allows 65,530 mappings by default.
const MAX_WINDOWS: usize = 8192;

/// Mappings of parts of one file, by their offsets.
#[derive(Default)]
pub(crate) struct MappedPages(BTreeMap<u64, SharedMemory>);

/// A page in one of those.
pub(crate) struct MappedPage<'a> {
    window: &'a SharedMemory,
    offset: usize,
}

impl MappedPages {
    /// Returns the page at `offset`, which must be aligned and within `file`.
    pub(crate) fn page(&mut self, file: &File, offset: u64) -> io::Result<MappedPage<'_>> {
        if self.0.len() > MAX_WINDOWS {
            self.0.clear();
        }
        let start = offset / WINDOW_BYTES * WINDOW_BYTES;
        let window = match self.0.entry(start) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(SharedMemory::map(file, start, WINDOW_BYTES as usize)?),
        };
        Ok(MappedPage { window, offset: (offset - start) as usize })
    }

    /// Returns the page at `offset` if an earlier call has mapped it, and that mapping still exists.
    pub(crate) fn get(&self, offset: u64) -> Option<MappedPage<'_>> {
        let start = offset / WINDOW_BYTES * WINDOW_BYTES;
        Some(MappedPage { window: self.0.get(&start)?, offset: (offset - start) as usize })
    }
}

impl MappedPage<'_> {
    pub(crate) fn equals(&self, content: &Page) -> bool {
        self.window.equals(self.offset, content)
    }

    pub(crate) fn read(&self, content: &mut Page) {
        self.window.read_exact(self.offset, content);
    }

    /// Inverts the bits that are set in `difference`, in the cache line with this index.
    pub(crate) fn xor_line(&self, index: usize, difference: &[u8; LINE_BYTES]) {
        let offset = self.offset + index * LINE_BYTES;
        let mut line = [0; LINE_BYTES];
        self.window.read_exact(offset, &mut line);
        for (byte, inverted) in line.iter_mut().zip(difference) {
            *byte ^= inverted;
        }
        self.window.write(offset, &line);
    }
}

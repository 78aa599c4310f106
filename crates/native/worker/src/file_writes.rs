//! Records which parts of a volume's mapped files have been written, so that a commit need not hash the rest.
//!
//! A tracked object is write-protected, and the first write to each chunk faults.

use pollux_runner_interface::memory_file::{CHUNK, OBJECT_BYTES};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Hashing this many chunks again costs less than protecting them again.
const MAX_KEPT_CHUNKS: usize = 4;

/// The indices of the written chunks of each tracked object, by its offset in the memory file.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct FileWrites(RefCell<BTreeMap<u64, BTreeSet<u64>>>);

impl FileWrites {
    pub(crate) fn start(&mut self, object: u64) {
        self.0.get_mut().entry(object).or_default();
    }

    pub(crate) fn stop(&mut self, object: u64) {
        self.0.get_mut().remove(&object);
    }

    /// Returns whether an offset in the memory file lies in a tracked object.
    pub(crate) fn is_tracked(&self, offset: u64) -> bool {
        self.0.borrow().contains_key(&(offset - offset % OBJECT_BYTES))
    }

    /// Records a write to an extent of the memory file.
    pub(crate) fn record(&self, extent: Range<u64>) {
        let object = extent.start - extent.start % OBJECT_BYTES;
        if let Some(chunks) = self.0.borrow_mut().get_mut(&object) {
            chunks.extend((extent.start - object) / CHUNK..(extent.end - object).div_ceil(CHUNK));
        }
    }

    /// Returns the written byte ranges of an object, and whether they are forgotten, so that the caller must protect the
    /// object again. `must_forget` asks for that.
    pub(crate) fn take(&mut self, object: u64, must_forget: bool) -> (Vec<Range<u64>>, bool) {
        let Some(chunks) = self.0.get_mut().get_mut(&object) else { return Default::default() };
        let ranges = chunks.iter().map(|chunk| chunk * CHUNK..(chunk + 1) * CHUNK).collect();
        let forgets = chunks.len() > if must_forget { 0 } else { MAX_KEPT_CHUNKS };
        if forgets {
            chunks.clear();
        }
        (ranges, forgets)
    }
}

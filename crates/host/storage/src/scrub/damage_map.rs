//! The damaged blocks of one volume.
//!
//! A scan reads blocks while the workload frees and reuses them, so a wrong checksum only makes a block a *suspect*. It
//! is confirmed by a later reading of the log that still names it, unless the workload has written it meanwhile.

use pollux_volume::BLOCK_BYTES;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// A block whose data does not match its checksum.
#[derive(Clone, Debug)]
pub(crate) struct DamagedBlock {
    /// The checksum in the log.
    pub(crate) checksum: u32,
    /// The file that it belongs to. `None` for a suspect.
    pub(crate) file: Option<PathBuf>,
}

/// The suspect and the damaged blocks, by their offset in the image.
#[derive(Debug, Default)]
pub(crate) struct DamageMap {
    blocks: Mutex<BTreeMap<u64, DamagedBlock>>,
    /// Lets a write skip the lock while there is no entry.
    has_entries: AtomicBool,
    /// Held from adding suspects until they are confirmed or removed.
    pub(super) confirmation: Mutex<()>,
    pub(crate) repaired_blocks: AtomicU64,
}

impl DamageMap {
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, DamagedBlock>> {
        self.blocks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds suspects, given by offset and checksum. Returns all entries in that form.
    pub(super) fn add_suspects(&self, suspects: BTreeMap<u64, u32>) -> BTreeMap<u64, u32> {
        let mut blocks = self.lock();
        for (offset, checksum) in suspects {
            blocks.entry(offset).or_insert(DamagedBlock { checksum, file: None });
        }
        self.has_entries.store(!blocks.is_empty(), Ordering::SeqCst);
        blocks.iter().map(|(offset, block)| (*offset, block.checksum)).collect()
    }

    /// Confirms the entries that are in `files`, and removes the others.
    pub(super) fn confirm(&self, mut files: BTreeMap<u64, PathBuf>) {
        let mut blocks = self.lock();
        for (offset, block) in blocks.iter_mut() {
            block.file = files.remove(offset);
        }
        blocks.retain(|_, block| block.file.is_some());
        self.has_entries.store(!blocks.is_empty(), Ordering::SeqCst);
    }

    /// Forgets the blocks that the workload is about to overwrite.
    pub(crate) fn before_write(&self, bytes: &Range<u64>) {
        if self.has_entries.load(Ordering::SeqCst) {
            self.lock().retain(|offset, _| *offset + BLOCK_BYTES <= bytes.start || *offset >= bytes.end);
        }
    }

    /// Returns the offsets of the confirmed blocks.
    pub(crate) fn offsets(&self) -> Vec<u64> {
        self.lock().iter().filter(|(_, block)| block.file.is_some()).map(|(offset, _)| *offset).collect()
    }

    /// Returns the files that have a confirmed block, in order.
    pub(crate) fn files(&self) -> Vec<String> {
        let mut files: Vec<_> = self.lock().values().filter_map(|block| block.file.clone()).collect();
        files.sort();
        files.dedup();
        files.iter().map(|file| file.display().to_string()).collect()
    }
}

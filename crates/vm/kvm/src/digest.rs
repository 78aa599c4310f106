//! The state digest, with which a backup verifies the checkpoints that it has applied.
//!
//! Pages are hashed while the guest runs. A page that changes meanwhile is in the dirty log, and is hashed again.

use crate::config::{PAGE, address_of};
use crate::machine::KvmMachine;
use crate::page_set::PageSet;
use crate::sys::ram::Ram;
use pollux_machine::{Replayable, TrackChanges};
use pollux_types::{Digest, PAGE_BYTES, PageHash};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// If more pages have changed, a digest lists none.
const MAX_LISTED_PAGES: usize = 4096;

pub(crate) struct PageHashes {
    /// A zero page has the hash 0.
    by_page: Vec<u64>,
    sum: u64,
    pub(crate) stale: PageSet,
    /// The pages whose hash has changed since the last digest.
    changed: PageSet,
}

impl PageHashes {
    pub(crate) fn new(pages: usize) -> Self {
        Self { by_page: vec![0; pages], sum: 0, stale: PageSet::new(pages), changed: PageSet::new(pages) }
    }

    /// Hashes up to `max_pages` stale pages. Returns true if none remain.
    fn update(&mut self, ram: &Ram, max_pages: usize) -> bool {
        let pages: Vec<_> = self.stale.iter_from(0).take(max_pages.saturating_add(1)).collect();
        let mut content = [0; PAGE];
        for &page in pages.iter().take(max_pages) {
            self.stale.remove(page);
            ram.read_page(page, &mut content);
            let new = if content == [0; PAGE] { 0 } else { xxh3_64_with_seed(&content, page.into()) };
            let old = std::mem::replace(&mut self.by_page[page as usize], new);
            if new != old {
                self.sum = self.sum.wrapping_sub(old).wrapping_add(new);
                self.changed.insert(page);
            }
        }
        pages.len() <= max_pages
    }

    fn take_changed(&mut self) -> Vec<PageHash> {
        let entry = |page: u32| PageHash {
            page: address_of(u64::from(page) * PAGE_BYTES) / PAGE_BYTES,
            hash: self.by_page[page as usize],
        };
        let changed: Vec<_> = self.changed.iter_from(0).take(MAX_LISTED_PAGES + 1).map(entry).collect();
        self.changed.clear();
        if changed.len() > MAX_LISTED_PAGES { Vec::new() } else { changed }
    }
}

impl Replayable for KvmMachine {
    fn prepare_digest(&mut self, max_pages: usize) -> bool {
        // Reading the dirty log makes the guest fault again, so do it only for the last batch.
        if self.hashes.stale.iter_from(0).nth(max_pages).is_none() {
            self.collect_dirty_pages();
        }
        self.hashes.update(&self.ram, max_pages)
    }

    fn digest(&mut self) -> Digest {
        self.while_suspended(|machine| {
            machine.hashes.update(&machine.ram, usize::MAX);
            let mut devices: Vec<_> = machine.encode_state().iter().map(|part| xxh3_64(part)).collect();
            let harts = devices.split_off(1);
            Digest { harts, devices, ram: machine.hashes.sum, changed: machine.hashes.take_changed() }
        })
    }

    fn change_tracker(&mut self) -> Option<&mut dyn TrackChanges> {
        Some(self)
    }
}

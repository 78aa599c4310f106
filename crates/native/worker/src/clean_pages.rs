//! Records the pages of the memory file that were filled from the root image and have not changed, so that they can be
//! evicted like the clean pages of Linux's page cache.
//!
//! Invariant: no worker can write to a page that is recorded here.

use crate::unfilled::Source;
use pollux_libos::{RangeMap, Split};
use serde::{Deserialize, Serialize};
use std::ops::Range;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct CleanPages {
    sources: RangeMap<Source>,
    bytes: u64,
    /// Where the next eviction starts. The host does not report accesses, so all pages take turns.
    cursor: u64,
}

/// Pages that have left [`CleanPages`], and where their content is.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct EvictedPages {
    pub(crate) extent: Range<u64>,
    pub(crate) source: Source,
}

impl CleanPages {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn insert(&mut self, extent: Range<u64>, source: Source) {
        self.remove(extent.clone());
        self.bytes += extent.end - extent.start;
        self.sources.insert(extent.clone(), source);
        self.sources.merge(extent, |left, first, second| first.skip_bytes(left.end - left.start) == *second);
    }

    /// Forgets the pages in `extent`, because they may change.
    pub(crate) fn remove(&mut self, extent: Range<u64>) {
        if self.sources.overlapping(extent.clone()).next().is_none() {
            return;
        }
        for (removed, _) in self.sources.remove(extent) {
            self.bytes -= removed.end - removed.start;
        }
    }

    /// Removes and returns the next pages, up to `max_bytes`, which is a positive multiple of the page size.
    pub(crate) fn evict(&mut self, max_bytes: u64) -> Option<EvictedPages> {
        if self.sources.overlapping(self.cursor..u64::MAX).next().is_none() {
            self.cursor = 0;
        }
        let (found, source) = self.sources.overlapping(self.cursor..u64::MAX).next()?;
        let start = found.start.max(self.cursor);
        let source = source.skip_bytes(start - found.start);
        let extent = start..found.end.min(start + max_bytes);
        self.remove(extent.clone());
        self.cursor = extent.end;
        Some(EvictedPages { extent, source })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_takes_turns_and_spares_changed_pages() {
        let mut pages = CleanPages::default();
        pages.insert(10..50, Source::Image(1000));
        pages.remove(20..30);
        let evicted = |extent, at| Some(EvictedPages { extent, source: Source::Image(at) });
        assert_eq!(pages.evict(100), evicted(10..20, 1000));
        pages.insert(10..20, Source::Image(1000));
        assert_eq!(pages.evict(5), evicted(30..35, 1020));
        assert_eq!(pages.evict(100), evicted(35..50, 1025));
        assert_eq!(pages.bytes(), 10);
        assert_eq!(pages.evict(100), evicted(10..20, 1000));
        assert_eq!(pages.evict(100), None);
    }
}

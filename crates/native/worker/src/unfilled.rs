//! Records the extents of the memory file that are *unfilled*: their pages are not allocated, and their content is
//! elsewhere. A worker must not map the file there, because a read would allocate a page of zeros.
//!
//! Invariant: an extent loses the source [`Source::Original`] only after the host process has copied it. That process
//! would otherwise overwrite it later.

use crate::original;
use pollux_libos::{RangeMap, Split};
use pollux_runner_interface::memory_file::CHUNK;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::ops::Range;

/// Where the content of an unfilled extent is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Source {
    /// Private memory that has never been written. Workers map the host's page of zeros.
    Zeros,
    /// This offset in the root image. Any access fills the extent. That is no step, so replicas may differ in it.
    Image(u64),
    /// A volume. An access is a step, in which the library OS fills the extent.
    Volume,
    /// The same offset in the file of the machine of which this one is a copy. Any access fills the extent.
    Original,
}

impl Split for Source {
    fn skip_bytes(&self, bytes: u64) -> Self {
        match *self {
            Self::Image(offset) => Self::Image(offset + bytes),
            other => other,
        }
    }
}

/// A part of an extent that has one source, or that is filled.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Part {
    pub(crate) extent: Range<u64>,
    pub(crate) source: Option<Source>,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Unfilled(RefCell<RangeMap<Source>>);

impl Unfilled {
    pub(crate) fn insert(&self, extent: Range<u64>, source: Source) {
        self.fill_from_original(extent.clone());
        let mut sources = self.0.borrow_mut();
        sources.insert(extent.clone(), source);
        sources.merge(extent, |left, first, second| first.skip_bytes(left.end - left.start) == *second);
    }

    pub(crate) fn remove(&self, extent: Range<u64>) {
        self.fill_from_original(extent.clone());
        if !self.is_filled(&extent) {
            self.0.borrow_mut().remove(extent);
        }
    }

    /// Records that the filled parts of `extent` are only in the original.
    pub(crate) fn mark_in_original(&self, extent: Range<u64>) {
        original::set_needed();
        for part in self.parts(extent) {
            if part.source.is_none() {
                self.0.borrow_mut().insert(part.extent, Source::Original);
            }
        }
    }

    /// Fills the parts of `extent` that are only in the original, and the rest of their chunks.
    #[inline]
    pub(crate) fn fill_from_original(&self, extent: Range<u64>) {
        if original::is_needed() && !self.with_source(extent.clone(), Source::Original).is_empty() {
            let copied = original::request(extent.start / CHUNK * CHUNK..extent.end.next_multiple_of(CHUNK));
            for part in self.with_source(copied, Source::Original) {
                self.0.borrow_mut().remove(part);
            }
        }
    }

    fn with_source(&self, extent: Range<u64>, source: Source) -> Vec<Range<u64>> {
        let parts = self.parts(extent).into_iter().filter(|part| part.source == Some(source));
        parts.map(|part| part.extent).collect()
    }

    /// Returns the number of unfilled extents.
    pub(crate) fn count(&self) -> usize {
        self.0.borrow().len()
    }

    pub(crate) fn is_filled(&self, extent: &Range<u64>) -> bool {
        extent.is_empty() || self.0.borrow().overlapping(extent.clone()).next().is_none()
    }

    pub(crate) fn source_at(&self, offset: u64) -> Option<Source> {
        self.0.borrow().get(offset).map(|(extent, source)| source.skip_bytes(offset - extent.start))
    }

    /// Divides `extent` into its parts, in ascending order.
    pub(crate) fn parts(&self, extent: Range<u64>) -> Vec<Part> {
        let mut parts = Vec::new();
        let mut at = extent.start;
        for (found, source) in self.0.borrow().overlapping(extent.clone()) {
            if at < found.start {
                parts.push(Part { extent: at..found.start, source: None });
                at = found.start;
            }
            let end = found.end.min(extent.end);
            if at < end {
                parts.push(Part { extent: at..end, source: Some(source.skip_bytes(at - found.start)) });
                at = end;
            }
        }
        if at < extent.end {
            parts.push(Part { extent: at..extent.end, source: None });
        }
        parts
    }

    /// Returns the extent of the part of `extent` that contains `offset`.
    pub(crate) fn part_around(&self, offset: u64, extent: Range<u64>) -> Range<u64> {
        let sources = self.0.borrow();
        if let Some((found, _)) = sources.get(offset) {
            return found.start.max(extent.start)..found.end.min(extent.end);
        }
        let below = sources.overlapping(extent.start..offset).next_back();
        let above = sources.overlapping(offset..extent.end).next();
        below.map_or(extent.start, |(found, _)| found.end)..above.map_or(extent.end, |(found, _)| found.start)
    }

    /// Returns the first offset in `extent` whose content is in the root image.
    pub(crate) fn next_in_image(&self, extent: Range<u64>) -> Option<u64> {
        let sources = self.0.borrow();
        let (found, _) = sources.overlapping(extent.clone()).find(|(_, source)| matches!(source, Source::Image(_)))?;
        Some(found.start.max(extent.start)).filter(|start| extent.contains(start))
    }

    /// Returns the parts of `extent` whose content is in the root image.
    pub(crate) fn in_image(&self, extent: Range<u64>) -> Vec<Range<u64>> {
        if self.is_filled(&extent) {
            return Vec::new();
        }
        let parts = self.parts(extent).into_iter().filter(|part| matches!(part.source, Some(Source::Image(_))));
        parts.map(|part| part.extent).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_an_extent_and_follow_the_image() {
        let unfilled = Unfilled::default();
        unfilled.insert(10..50, Source::Image(1000));
        unfilled.remove(20..30);
        let part = |extent, source| Part { extent, source };
        let expected =
            [part(15..20, Some(Source::Image(1005))), part(20..30, None), part(30..40, Some(Source::Image(1020)))];
        assert_eq!(unfilled.parts(15..40), expected);
        assert_eq!([unfilled.next_in_image(20..60), unfilled.next_in_image(20..30)], [Some(30), None]);
        unfilled.insert(20..30, Source::Image(1010));
        assert_eq!(unfilled.count(), 1);
    }
}

//! Finds what has changed in a memory file since the last checkpoint, at a cost that depends on the changes and not on the
//! size of memory.
//!
//! The pages that may have changed are those that the [write log](pollux_runner_interface::write_log) names, those that it has opened earlier,
//! and those that were allocated since tracking last restarted. Each is compared with its *shadow*, a copy of what the
//! receivers have, so that only the changed lines are sent. A page that is written often thus costs no fault.
//!
//! Open pages that no longer change waste comparisons, so a restart closes them. It leaves the *hot* pages open, which keep
//! changing: each would cost a fault in every worker that writes it. Tracking restarts when the waste has reached the cost of
//! a restart.

use crate::mapped_pages::{MappedPage, MappedPages};
use pollux_runner_interface::memory_file::{CowBounds, PAGE, STATE, data_ranges};
use pollux_runner_interface::write_log::{LoggedWrite, MAX_HOT_EXTENTS, WriteKind, WriteLog};
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

/// A write fault, and protecting its page again, costs as much as this many comparisons.
const COMPARISONS_PER_FAULT: u64 = 50;
/// The same for the rest of a restart.
const COMPARISONS_PER_RESTART: u64 = 8192;
/// A restart saves none of the comparisons of a hot page. It also takes about this many checkpoints to see which are hot.
const COMPARISONS_PER_HOT_PAGE: u64 = 16;
/// See [`Shadow::changes`]. At the limit, a page stays hot while it changes once between two restarts.
const HOT_CHANGES: u8 = 2;
const MAX_CHANGES: u8 = 3;
/// Another thread shortens the comparison if it gets this many pages.
const MIN_PAGES_PER_THREAD: usize = 384;
/// The pages that a thread takes at a time.
const PAGES_PER_BATCH: usize = 32;
/// The most shadows (64 MiB). A checkpoint with more than half as many pages besides the hot ones creates none, and
/// restarts the tracking.
const MAX_SHADOWS: usize = MAX_HOT_EXTENTS;
/// How much larger than the file the pages of a checkpoint may be, because some of them are holes.
const MAX_HOLE_BYTES: u64 = 64 << 20;

pub(crate) type Page = [u8; PAGE as usize];

fn is_zero(page: &Page) -> bool {
    *page == [0; PAGE as usize]
}

/// Sorts `extents`, and merges those that touch.
fn normalize(extents: &mut Vec<Range<u64>>) {
    extents.retain(|extent| !extent.is_empty());
    extents.sort_by_key(|extent| extent.start);
    extents.dedup_by(|next, previous| {
        let touches = next.start <= previous.end;
        if touches {
            previous.end = previous.end.max(next.end);
        }
        touches
    });
}

fn contains(normalized: &[Range<u64>], offset: u64) -> bool {
    let index = normalized.partition_point(|extent| extent.end <= offset);
    normalized.get(index).is_some_and(|extent| extent.contains(&offset))
}

/// Returns what two normalized lists have in common.
fn intersect(extents: &[Range<u64>], others: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut common = Vec::new();
    for extent in extents {
        let first = others.partition_point(|other| other.end <= extent.start);
        for other in others[first..].iter().take_while(|other| other.start < extent.end) {
            common.push(extent.start.max(other.start)..extent.end.min(other.end));
        }
    }
    common
}

/// The content of a checkpoint: a receiver clears some extents, and then writes the pages of others.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) cleared: Vec<Range<u64>>,
    pub(crate) pages: Vec<Range<u64>>,
}

impl Changes {
    fn add(&mut self, other: &Self) {
        self.cleared.extend_from_slice(&other.cleared);
        self.pages.extend_from_slice(&other.pages);
        self.normalize();
    }

    fn normalize(&mut self) {
        normalize(&mut self.cleared);
        normalize(&mut self.pages);
    }

    /// The extents must be normalized.
    fn page_bytes(&self) -> u64 {
        self.pages.iter().map(|extent| extent.end - extent.start).sum()
    }
}

struct Shadow {
    content: Box<Page>,
    /// The content is zero, and the page is not known to be allocated. Reading it through a mapping would allocate it.
    may_be_hole: bool,
    /// The checkpoints in which it has changed, up to [`MAX_CHANGES`]. A restart halves this number.
    changes: u8,
}

/// A page of the file and its shadow.
struct Comparison<'a> {
    offset: u64,
    page: MappedPage<'a>,
    shadow: &'a Page,
    is_equal: bool,
}

/// Sets the result of each comparison, on up to `max_threads` threads including the caller's.
fn compare_all(comparisons: &mut [Comparison<'_>], max_threads: usize) {
    let threads = max_threads.min(comparisons.len() / MIN_PAGES_PER_THREAD);
    let batches = Mutex::new(comparisons.chunks_mut(PAGES_PER_BATCH));
    let next_batch = || batches.lock().unwrap_or_else(PoisonError::into_inner).next();
    let compare = || {
        while let Some(batch) = next_batch() {
            for comparison in batch {
                comparison.is_equal = comparison.page.equals(comparison.shadow);
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..threads {
            // After an error, the other threads do its part.
            let _ = std::thread::Builder::new().name("compare".into()).spawn_scoped(scope, compare);
        }
        compare();
    });
}

/// Returns normalized `extents` without the pages at `offsets`, which are sorted and lie within them.
fn without_pages(extents: Vec<Range<u64>>, offsets: Vec<u64>) -> Vec<Range<u64>> {
    let mut offsets = offsets.into_iter().peekable();
    let mut remaining = Vec::new();
    for mut extent in extents {
        while let Some(offset) = offsets.next_if(|offset| *offset < extent.end) {
            remaining.push(extent.start..offset);
            extent.start = offset + PAGE;
        }
        remaining.push(extent);
    }
    remaining.retain(|extent| !extent.is_empty());
    remaining
}

/// Tracking ends on drop.
pub(crate) struct ChangeTracker {
    log: WriteLog,
    bounds: CowBounds,
    /// The extents that a worker may write without an entry in the log.
    open: Vec<Range<u64>>,
    /// How many of their pages the last restart has left open.
    hot_pages: u64,
    /// For the next checkpoint.
    pending: Changes,
    /// What earlier checkpoints have had since the snapshot of a joining backup.
    since_join: Option<Changes>,
    /// The log has lost entries, so `open` is incomplete.
    has_overflowed: bool,
    /// By offset.
    shadows: BTreeMap<u64, Shadow>,
    may_add_shadows: bool,
    mapped: MappedPages,
    /// The costs since the last restart, in comparisons: of the pages that had not changed, and of the faults in pages that
    /// it has closed too early.
    waste: u64,
    restart_cost: u64,
}

impl ChangeTracker {
    /// Starts tracking. `bounds` must be from the last request, and no worker may run.
    pub(crate) fn start(file: &File, bounds: CowBounds) -> io::Result<Self> {
        let log = WriteLog::open(file)?;
        log.drain(file)?;
        log.restart(bounds, &[]);
        Ok(Self {
            log,
            bounds,
            open: Vec::new(),
            hot_pages: 0,
            pending: Changes::default(),
            since_join: None,
            has_overflowed: false,
            shadows: BTreeMap::new(),
            may_add_shadows: true,
            mapped: MappedPages::default(),
            waste: 0,
            restart_cost: COMPARISONS_PER_RESTART,
        })
    }

    /// Adds everything that may have changed to the next checkpoint. No worker may run.
    pub(crate) fn collect(&mut self, file: &File) -> io::Result<()> {
        let entries = self.log.drain(file)?;
        self.has_overflowed |= entries.is_none();
        let everything = || vec![LoggedWrite { kind: WriteKind::Written, extent: STATE }];
        let mut opened = Vec::new();
        for LoggedWrite { kind, extent } in entries.unwrap_or_else(everything) {
            match kind {
                WriteKind::Opened => {
                    if self.shadows.contains_key(&extent.start) && !contains(&self.open, extent.start) {
                        self.restart_cost += COMPARISONS_PER_FAULT;
                    }
                    opened.push(extent);
                }
                WriteKind::Written => self.pending.pages.push(extent),
                WriteKind::Cleared => self.pending.cleared.push(extent),
            }
        }
        self.open.append(&mut opened);
        normalize(&mut self.open);
        self.pending.pages.extend_from_slice(&self.open);
        for unprotected in self.bounds.unused() {
            self.pending.pages.extend(data_ranges(file, unprotected));
        }
        self.pending.normalize();
        Ok(())
    }

    /// Adds `part` of the file to the next checkpoint, because the host process has replaced it.
    pub(crate) fn add_replaced(&mut self, file: &File, part: Range<u64>) {
        self.pending.pages.extend(data_ranges(file, part.clone()));
        self.pending.cleared.push(part);
        self.pending.normalize();
    }

    fn is_large(&self, changes: &Changes) -> bool {
        changes.page_bytes() / PAGE > self.hot_pages + MAX_SHADOWS as u64 / 2
    }

    /// Returns whether [`ChangeTracker::restart`] is due. Call [`ChangeTracker::collect`] first.
    pub(crate) fn should_restart(&self) -> bool {
        self.has_overflowed || self.waste > self.restart_cost || self.is_large(&self.pending)
    }

    /// Closes all pages but the hot ones. `bounds` must be from the last request.
    pub(crate) fn restart(&mut self, file: &File, bounds: CowBounds) -> io::Result<()> {
        self.collect(file)?;
        let mut writable = std::mem::take(&mut self.open);
        writable.extend(self.bounds.unused());
        normalize(&mut writable);
        for (&offset, shadow) in &self.shadows {
            if shadow.changes >= HOT_CHANGES && contains(&writable, offset) {
                self.open.push(offset..offset + PAGE);
            }
        }
        self.hot_pages = self.open.len() as u64;
        normalize(&mut self.open);
        self.log.restart(bounds, &self.open);
        self.bounds = bounds;
        self.has_overflowed = false;
        self.shadows.retain(|_, shadow| shadow.changes > 0);
        for shadow in self.shadows.values_mut() {
            shadow.changes /= 2;
        }
        self.waste = 0;
        self.restart_cost = COMPARISONS_PER_RESTART + self.hot_pages * COMPARISONS_PER_HOT_PAGE;
        Ok(())
    }

    /// Starts or ends collecting what a joining backup lacks.
    pub(crate) fn set_join_mark(&mut self, is_set: bool) {
        self.since_join = is_set.then(Changes::default);
    }

    /// Forgets what the receivers have.
    pub(crate) fn forget_shadows(&mut self) {
        self.shadows.clear();
    }

    /// Returns the content of the next checkpoint. If `rewinds`, it also serves the joining backup, and the mark ends.
    pub(crate) fn take_changes(&mut self, file: &File, rewinds: bool) -> io::Result<Changes> {
        let mut changes = std::mem::take(&mut self.pending);
        if rewinds {
            changes.add(&self.since_join.take().unwrap_or_default());
            self.forget_shadows();
        } else if let Some(since_join) = &mut self.since_join {
            since_join.add(&changes);
        }
        // A worker may name any extents, and reading them must not take longer than reading the file.
        if changes.page_bytes() > rustix::fs::fstat(file)?.st_blocks as u64 * 512 + MAX_HOLE_BYTES {
            let named = std::mem::take(&mut changes.pages);
            // A search for each extent would take quadratic time, because `SEEK_HOLE` scans beyond its end.
            changes.pages = intersect(&named, &data_ranges(file, STATE));
            changes.cleared.extend(named);
            changes.normalize();
        }
        for extent in &changes.cleared {
            for _ in self.shadows.extract_if(extent.clone(), |_, _| true) {}
        }
        self.may_add_shadows = !self.is_large(&changes);
        Ok(changes)
    }

    /// Returns normalized `extents` without the pages that equal their shadows. No worker may run. Uses up to `max_threads`
    /// threads, because the guest waits meanwhile.
    pub(crate) fn remove_unchanged(
        &mut self,
        file: &File,
        extents: Vec<Range<u64>>,
        max_threads: usize,
    ) -> io::Result<Vec<Range<u64>>> {
        let mut unchanged = self.find_holes(file, &extents)?;
        let mut comparisons = Vec::new();
        for extent in &extents {
            for (&offset, shadow) in self.shadows.range(extent.clone()) {
                if !shadow.may_be_hole
                    && let Some(page) = self.mapped.get(offset)
                {
                    comparisons.push(Comparison { offset, page, shadow: &shadow.content, is_equal: false });
                }
            }
        }
        compare_all(&mut comparisons, max_threads);
        unchanged.extend(comparisons.iter().filter(|it| it.is_equal).map(|it| it.offset));
        unchanged.sort();
        self.waste += unchanged.len() as u64;
        Ok(without_pages(extents, unchanged))
    }

    /// Returns the offsets of the holes in `extents` whose shadows are zero, and maps the other pages with a shadow.
    fn find_holes(&mut self, file: &File, extents: &[Range<u64>]) -> io::Result<Vec<u64>> {
        let mut holes = Vec::new();
        let mut hole = 0..0;
        for extent in extents {
            for (&offset, shadow) in self.shadows.range_mut(extent.clone()) {
                if shadow.may_be_hole && !hole.contains(&offset) {
                    hole = match rustix::fs::seek(file, SeekFrom::Data(offset)) {
                        Err(Errno::NXIO) => offset..STATE.end,
                        result => offset..result?,
                    };
                }
                shadow.may_be_hole &= hole.contains(&offset);
                if shadow.may_be_hole {
                    holes.push(offset);
                } else {
                    self.mapped.page(file, offset)?;
                }
            }
        }
        Ok(holes)
    }

    /// Returns the page at `offset` if it is mapped, and known to be allocated.
    pub(crate) fn mapped_page(&self, offset: u64) -> Option<MappedPage<'_>> {
        self.shadows.get(&offset).filter(|shadow| !shadow.may_be_hole)?;
        self.mapped.get(offset)
    }

    /// Calls `encode` with what the receivers have of the page at `offset`, if that is known and differs from `content`.
    /// `encode` must update it.
    pub(crate) fn compare(&mut self, offset: u64, content: &Page, encode: impl FnOnce(Option<&mut Page>)) {
        if let Some(shadow) = self.shadows.get_mut(&offset) {
            if *shadow.content == *content {
                self.waste += 1;
            } else {
                shadow.may_be_hole = is_zero(content);
                shadow.changes = MAX_CHANGES.min(shadow.changes + 1);
                encode(Some(&mut shadow.content));
            }
            return;
        }
        encode(None);
        if self.may_add_shadows && self.shadows.len() < MAX_SHADOWS {
            self.shadows
                .insert(offset, Shadow { content: Box::new(*content), may_be_hole: is_zero(content), changes: 1 });
        } else if self.may_add_shadows {
            // It is sent again at each checkpoint.
            self.waste += COMPARISONS_PER_FAULT;
        }
    }
}

impl Drop for ChangeTracker {
    fn drop(&mut self) {
        self.log.restart(CowBounds::default(), &[]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_runner_interface::memory_file::{self, CHUNK};
    use std::os::unix::fs::FileExt;

    #[test]
    fn open_page_is_examined_until_the_waste_pays_for_a_restart() {
        let file = memory_file::create().expect("create the memory file");
        let unused_from = |start| memory_file::UnusedOffsets { start, end: memory_file::OBJECTS };
        let bounds = CowBounds { private: unused_from(CHUNK), heap_bytes: CHUNK };
        let mut tracker = ChangeTracker::start(&file, bounds).expect("start tracking");
        tracker.log.append(WriteKind::Opened, 0..PAGE);
        tracker.log.append(WriteKind::Written, 2 * PAGE..3 * PAGE);
        file.write_all_at(&[1], CHUNK).expect("write to new memory");
        let next_pages = |tracker: &mut ChangeTracker| {
            tracker.collect(&file).expect("read the log");
            tracker.take_changes(&file, false).expect("list the changes").pages
        };
        assert_eq!(next_pages(&mut tracker), [0..PAGE, 2 * PAGE..3 * PAGE, CHUNK..CHUNK + PAGE]);
        assert_eq!(next_pages(&mut tracker), [0..PAGE, CHUNK..CHUNK + PAGE]);
        let mut encoded = 0;
        while !tracker.should_restart() {
            tracker.compare(0, &[7; PAGE as usize], |_| encoded += 1);
        }
        assert_eq!(encoded, 1, "an unchanged page is sent once");
        tracker.restart(&file, CowBounds { private: unused_from(2 * CHUNK), ..bounds }).expect("restart");
        assert_eq!(next_pages(&mut tracker).len(), 2, "the pages were open until the restart");
        assert_eq!(next_pages(&mut tracker), []);
    }

    #[test]
    fn page_stays_open_while_it_keeps_changing() {
        let file = memory_file::create().expect("create the memory file");
        let private = memory_file::UnusedOffsets { start: CHUNK, end: memory_file::OBJECTS };
        let bounds = CowBounds { private, heap_bytes: CHUNK };
        let mut tracker = ChangeTracker::start(&file, bounds).expect("start tracking");
        tracker.log.append(WriteKind::Opened, 0..3 * PAGE);
        let mut content = 0;
        let mut closed_after = |changed_pages: &[u64]| {
            for page in changed_pages {
                content += 1;
                tracker.compare(page * PAGE, &[content; PAGE as usize], |_| {});
            }
            tracker.restart(&file, bounds).expect("restart");
            let mut closed = Vec::new();
            tracker.log.for_each_cold_part(0..3 * PAGE, |part| closed.extend(part.start / PAGE..part.end / PAGE));
            for page in 0..3 {
                assert_ne!(closed.contains(&page), contains(&tracker.open, page * PAGE), "both sides agree on {page}");
            }
            closed
        };
        assert_eq!(closed_after(&[0, 1, 1, 2, 2]), [0]);
        assert_eq!(closed_after(&[0, 0, 1]), [0, 2], "the workers have not opened the first page again");
        assert_eq!(closed_after(&[1]), [0, 2]);
        assert_eq!(closed_after(&[]), [0, 1, 2]);
    }

    #[test]
    fn only_changed_pages_remain_and_holes_stay_holes() {
        const PAGES: u64 = 4 * MIN_PAGES_PER_THREAD as u64;
        let file = memory_file::create().expect("create the memory file");
        let mut tracker = ChangeTracker::start(&file, CowBounds::default()).expect("start tracking");
        // Of each four pages, two have data, one is allocated and zero, and one is a hole. The last has no shadow.
        for page in 0..PAGES - 1 {
            let content = [u8::from(page % 4 < 2); PAGE as usize];
            if page % 4 < 3 {
                file.write_all_at(&content, page * PAGE).expect("write a page");
            }
            tracker.compare(page * PAGE, &content, |_| {});
        }
        let changed = [0, 6, 11, 1001, PAGES - 1].map(|page| page * PAGE..(page + 1) * PAGE);
        for page in &changed {
            file.write_all_at(&[2], page.end - 1).expect("change a page");
        }
        let allocated = data_ranges(&file, STATE);
        for threads in [1, 2] {
            let extents = vec![0..7 * PAGE, 8 * PAGE..PAGES * PAGE];
            assert_eq!(tracker.remove_unchanged(&file, extents, threads).expect("compare the pages"), changed);
        }
        assert_eq!(data_ranges(&file, STATE), allocated);
    }

    #[test]
    fn forged_extents_cost_no_more_than_the_file() {
        let file = memory_file::create().expect("create the memory file");
        let mut tracker = ChangeTracker::start(&file, CowBounds::default()).expect("start tracking");
        file.write_all_at(&[1], 0).expect("write a page");
        tracker.log.append(WriteKind::Opened, STATE);
        tracker.collect(&file).expect("read the log");
        let changes = tracker.take_changes(&file, false).expect("list the changes");
        assert_eq!((changes.cleared.first(), changes.page_bytes()), (Some(&STATE), PAGE));
    }

    #[test]
    fn intersection_has_no_empty_extent() {
        assert_eq!(intersect(&[0..2, 3..4, 5..12, 14..15], &[2..6, 8..9, 11..14]), [3..4, 5..6, 8..9, 11..12]);
    }
}

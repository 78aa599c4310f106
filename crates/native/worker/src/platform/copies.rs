//! With several CPUs, copies from the page cache to the guest wait until the worker has released the lock. The copy, and the
//! host's page faults in the guest's buffer, then delay no other CPU.
//!
//! The worker copies before its thread continues, and counts as running guest code meanwhile. A change of its mappings
//! therefore waits for the copy.
//!
//! Invariants: the library OS finds a deferred copy done when it accesses guest memory. The source of a copy does not change
//! before the copy has ended.

use super::{CONTROL_WORKER, Platform};
use crate::sys::memory;
use pollux_libos::{AddressSpaceId, Backend, PAGE_CACHE, SharedMemoryId, TaskId};
use pollux_runner_interface::memory_file::PAGE;
use std::ops::Range;

/// The most copies of one step. Further ones are made at once. Each page of the cache may need its own.
const MAX_COPIES: usize = 1024;

#[derive(Clone, Copy, Debug)]
pub(super) struct CacheCopy {
    /// In the page cache.
    offset: u64,
    addr: u64,
    len: u64,
}

/// The copies that the current step has deferred.
pub(super) struct PendingCopies {
    task: TaskId,
    space: AddressSpaceId,
    /// The page cache's extent in the memory file.
    cache: Range<u64>,
    copies: Vec<CacheCopy>,
}

/// What a worker copies after it has released the lock. The buffer is outside the machine's heap, and never grows.
pub(crate) struct UnlockedCopies {
    cache: Range<u64>,
    copies: Vec<CacheCopy>,
}

impl CacheCopy {
    /// Returns whether it reads from this range of the page cache.
    pub(super) fn reads(&self, range: &Range<u64>) -> bool {
        self.offset < range.end && range.start < self.offset + self.len
    }

    fn with_source(&self, cache: &Range<u64>, write: impl FnOnce(&[u8])) {
        let copied = memory::with_page_cache(cache.clone(), self.offset..self.offset + self.len, write);
        copied.expect("a copy is deferred only if its source is mapped");
    }
}

impl UnlockedCopies {
    pub(crate) fn new() -> Self {
        Self { cache: 0..0, copies: Vec::with_capacity(MAX_COPIES) }
    }

    /// Makes the copies that [`Platform::hand_over_copies`] has added.
    pub(crate) fn run(&mut self) {
        for copy in self.copies.drain(..) {
            copy.with_source(&self.cache, |bytes| memory::write(copy.addr, bytes));
        }
    }
}

impl Platform {
    /// Defers a copy of `source` in the page cache, which lies at `cache` in the file. Returns `false` if the caller must copy.
    pub(super) fn defer_copy(
        &mut self,
        cache: Range<u64>,
        source: Range<u64>,
        space: AddressSpaceId,
        addr: u64,
    ) -> bool {
        let len = source.end - source.start;
        let is_worthwhile =
            self.is_parallel && (len >= PAGE || self.pending_copies.is_some()) && self.holder() != CONTROL_WORKER;
        let Some(task) = self.current_task else { return false };
        if !is_worthwhile {
            return false;
        }
        if self.pending_copies.as_ref().is_some_and(|pending| pending.task != task || pending.space != space) {
            self.finish_copies();
        }
        if !self.can_write_directly(space, addr..addr + len)
            || memory::with_page_cache(cache.clone(), source.clone(), |_| ()).is_none()
        {
            return false;
        }
        let pending = self.pending_copies.get_or_insert(PendingCopies { task, space, cache, copies: Vec::new() });
        let has_room = pending.copies.len() < MAX_COPIES;
        if has_room {
            pending.copies.push(CacheCopy { offset: source.start, addr, len });
        }
        has_room
    }

    /// A buffer may span several of this process's mappings.
    fn can_write_directly(&self, space: AddressSpaceId, mut range: Range<u64>) -> bool {
        while !range.is_empty() {
            match self.workers.direct_len(space, range.start, true) {
                0 => return false,
                len => range.start += len,
            }
        }
        true
    }

    /// Makes the deferred copies under the lock.
    #[cold]
    pub(super) fn write_pending_copies(&mut self) {
        let Some(PendingCopies { space, cache, copies, .. }) = self.pending_copies.take() else { return };
        for copy in copies {
            // This fails only if the step has also ended the process.
            copy.with_source(&cache, |bytes| _ = self.write(space, copy.addr, bytes));
        }
    }

    /// Moves the deferred copies to `unlocked`, if this worker continues their task and can still make them directly.
    /// Otherwise makes them now.
    pub(crate) fn hand_over_copies(&mut self, unlocked: &mut UnlockedCopies) {
        assert!(unlocked.copies.is_empty(), "the previous copies have been made");
        self.workers.set_copies(Vec::new());
        let Some(pending) = &self.pending_copies else { return };
        let is_direct = |copy: &CacheCopy| self.can_write_directly(pending.space, copy.addr..copy.addr + copy.len);
        if Some(pending.task) != self.current_task || !pending.copies.iter().all(is_direct) {
            self.finish_copies();
        }
        if let Some(PendingCopies { cache, copies, .. }) = self.pending_copies.take() {
            unlocked.cache = cache;
            unlocked.copies.extend_from_slice(&copies);
            self.workers.set_copies(copies);
        }
    }

    /// Precedes a change of `range` in an object.
    pub(super) fn wait_for_copies(&mut self, object: SharedMemoryId, range: Range<u64>) {
        if self.is_parallel && object == PAGE_CACHE {
            self.finish_copies();
            self.workers.stop_readers(&range);
        }
    }
}

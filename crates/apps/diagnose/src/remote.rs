//! Reads the memory of a VM that runs in another process. All reads come from one snapshot, so they can be cached.

use anyhow::{Context, Result};
use pollux_api::Error;
use pollux_observer::{MemoryView, Registers};
use pollux_replica::inspect::{GATHER_BYTES, InspectClient, MAX_GATHER_ADDRESSES, MAX_READ_BYTES};
use pollux_types::Icount;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;

/// The unit of reading and caching.
const CHUNK_BYTES: u64 = 32 << 10;
/// The number of chunks that a sequential reader fetches at once.
const READAHEAD_CHUNKS: u64 = MAX_READ_BYTES as u64 / CHUNK_BYTES;

/// The cache is cleared at this size, because a hostile guest can direct reads anywhere.
const MAX_CHUNKS: usize = 1 << 14;
/// The maximum number of prefetched fragments.
const MAX_FRAGMENTS: usize = 1 << 18;

/// The memory of a running machine, read through an inspection session.
pub(crate) struct RemoteView {
    session: RefCell<InspectClient>,
    chunks: RefCell<BTreeMap<u64, Vec<u8>>>,
    fragments: RefCell<BTreeMap<u64, [u8; GATHER_BYTES]>>,
    /// The end of the last read, and the length of the sequential run up to there.
    sequential_run: Cell<(u64, u64)>,
    error: Cell<Option<Error>>,
}

impl RemoteView {
    pub(crate) fn new(session: InspectClient) -> Self {
        Self {
            session: RefCell::new(session),
            chunks: RefCell::default(),
            fragments: RefCell::default(),
            sequential_run: Cell::default(),
            error: Cell::default(),
        }
    }

    /// Returns the error that made the inspection incomplete, if any.
    pub(crate) fn take_error(&self) -> Result<()> {
        self.error.take().map_or(Ok(()), Err).context("cannot finish the inspection")
    }

    /// Stores an error. The session is unusable afterwards, because responses might no longer match their requests.
    fn record_error<T>(&self, response: Result<T, Error>) -> Option<T> {
        response.map_err(|error| self.error.set(Some(error))).ok()
    }

    fn has_failed(&self) -> bool {
        let error = self.error.take();
        let has_failed = error.is_some();
        self.error.set(error);
        has_failed
    }

    /// Loads the chunk at `start` into the cache.
    fn fetch(&self, start: u64) -> Option<()> {
        if self.chunks.borrow().contains_key(&start) {
            return Some(());
        }
        let is_sequential = self.sequential_run.get().1 >= CHUNK_BYTES;
        let end =
            self.memory().end.min(start + if is_sequential { READAHEAD_CHUNKS * CHUNK_BYTES } else { CHUNK_BYTES });
        let mut bytes = vec![0; end.checked_sub(start)? as usize];
        let is_ram = !self.has_failed() && self.record_error(self.session.borrow_mut().read(start, &mut bytes))?;
        let chunks =
            (start..).step_by(CHUNK_BYTES as usize).zip(bytes.chunks(CHUNK_BYTES as usize).map(<[u8]>::to_vec));
        let mut cache = self.chunks.borrow_mut();
        if cache.len() >= MAX_CHUNKS {
            cache.clear();
        }
        if is_ram {
            cache.extend(chunks);
        }
        is_ram.then_some(())
    }
}

impl MemoryView for RemoteView {
    fn icount(&self) -> Icount {
        Icount(self.session.borrow().state.icount)
    }

    fn memory(&self) -> Range<u64> {
        let (start, end) = self.session.borrow().state.memory;
        start..end
    }

    fn read(&self, addr: u64, to: &mut [u8]) -> bool {
        let memory = self.memory();
        let len = to.len() as u64;
        if addr < memory.start || addr.checked_add(len).is_none_or(|end| end > memory.end) {
            return false;
        }
        let (end, sequential) = self.sequential_run.get();
        self.sequential_run.set((addr + len, len + if end == addr { sequential } else { 0 }));
        if let Some((start, fragment)) = self.fragments.borrow().range(..=addr).next_back()
            && let Some(bytes) = fragment.get((addr - start) as usize..(addr - start + len) as usize)
        {
            to.copy_from_slice(bytes);
            return true;
        }
        let mut done = 0;
        while done < to.len() {
            let at = addr + done as u64;
            let start = at - at % CHUNK_BYTES;
            if self.fetch(start).is_none() {
                return false;
            }
            let chunks = self.chunks.borrow();
            let from = chunks.get(&start).and_then(|chunk| chunk.get((at - start) as usize..)).unwrap_or_default();
            let count = from.len().min(to.len() - done);
            if count == 0 {
                return false;
            }
            to[done..done + count].copy_from_slice(&from[..count]);
            done += count;
        }
        true
    }

    fn prefetch(&self, addrs: &mut dyn Iterator<Item = u64>) {
        let memory = self.memory().start..self.memory().end.saturating_sub(GATHER_BYTES as u64);
        let is_new =
            |addr: &u64| memory.contains(addr) && !self.chunks.borrow().contains_key(&(addr - addr % CHUNK_BYTES));
        let available = MAX_FRAGMENTS.saturating_sub(self.fragments.borrow().len());
        for addrs in addrs.filter(is_new).take(available).collect::<Vec<_>>().chunks(MAX_GATHER_ADDRESSES) {
            let mut fragments = vec![[0; GATHER_BYTES]; addrs.len()];
            if !self.has_failed()
                && self.record_error(self.session.borrow_mut().gather(addrs, &mut fragments)) == Some(true)
            {
                self.fragments.borrow_mut().extend(addrs.iter().copied().zip(fragments));
            }
        }
    }

    fn harts(&self) -> Vec<Registers> {
        self.session.borrow().state.harts.iter().cloned().map(Registers).collect()
    }

    fn is_complete(&self) -> bool {
        !self.has_failed()
    }

    fn find_page(&self, from: u64, prefix: &[u8]) -> Option<u64> {
        if self.has_failed() {
            return None;
        }
        let text = str::from_utf8(prefix).ok()?;
        self.record_error(self.session.borrow_mut().find(from, text))?
    }
}

//! Reads the memory of a VM that runs in another process. All reads come from one snapshot, so they can be cached.
//!
//! A later session compares the hashes of the chunks that it needs with those of its copies, and reads only what has changed.

use anyhow::{Context, Result};
use pollux_api::Error;
use pollux_observer::{MemoryView, Registers};
use pollux_replica::inspect::{
    GATHER_BYTES, HASHED_BYTES, InspectClient, MAX_GATHER_ADDRESSES, MAX_HASHED_ADDRESSES, MAX_READ_BYTES, hash_memory,
};
use pollux_types::Icount;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;

/// The unit of reading and caching.
const CHUNK_BYTES: u64 = HASHED_BYTES as u64;
/// The number of chunks that a sequential reader fetches at once.
const READAHEAD_CHUNKS: u64 = MAX_READ_BYTES as u64 / CHUNK_BYTES;

/// The cache is cleared at this size, because a hostile guest can direct reads anywhere.
const MAX_CHUNKS: usize = 1 << 14;
/// The maximum number of prefetched fragments.
const MAX_FRAGMENTS: usize = 1 << 18;

/// A chunk is kept for this many sessions that do not use it. Some detectors run in every tenth.
const MAX_UNUSED_SESSIONS: u64 = 12;

struct Chunk {
    bytes: Vec<u8>,
    hash: u64,
    /// The numbers of the last session in which the guest had these bytes, and of the last that has used them.
    valid_in: u64,
    used_in: u64,
}

/// The copies of a guest's memory, by address.
pub(crate) struct ChunkCache {
    chunks: BTreeMap<u64, Chunk>,
    /// The number of the current session.
    session: u64,
    seed: u64,
}

impl Default for ChunkCache {
    fn default() -> Self {
        Self { chunks: BTreeMap::new(), session: 0, seed: RandomState::new().hash_one(0) }
    }
}

impl ChunkCache {
    fn is_valid(&self, start: u64) -> bool {
        self.chunks.get(&start).is_some_and(|chunk| chunk.valid_in == self.session)
    }

    /// Returns `start`, and other old copies that were last used together with it, and so will probably be needed too.
    fn old_copies_with(&self, start: u64) -> Vec<u64> {
        let Some(first) = self.chunks.get(&start) else { return Vec::new() };
        let is_related = |chunk: &Chunk| chunk.used_in == first.used_in && chunk.valid_in != self.session;
        let related =
            self.chunks.range(start..).chain(self.chunks.range(..start)).filter(|(_, chunk)| is_related(chunk));
        related.map(|(address, _)| *address).take(MAX_HASHED_ADDRESSES).collect()
    }

    /// Keeps those of the copies at `addresses` that have these `hashes`.
    fn validate(&mut self, addresses: &[u64], hashes: &[u64]) {
        for (index, address) in addresses.iter().enumerate() {
            match self.chunks.get_mut(address) {
                Some(chunk) if hashes.get(index) == Some(&chunk.hash) => chunk.valid_in = self.session,
                _ => _ = self.chunks.remove(address),
            }
        }
    }

    fn insert(&mut self, start: u64, bytes: &[u8]) {
        if self.chunks.len() >= MAX_CHUNKS {
            self.chunks.clear();
        }
        for (address, bytes) in (start..).step_by(HASHED_BYTES).zip(bytes.chunks(HASHED_BYTES)) {
            let hash = hash_memory(bytes, self.seed);
            self.chunks
                .insert(address, Chunk { bytes: bytes.into(), hash, valid_in: self.session, used_in: self.session });
        }
    }
}

/// The memory of a running machine, read through an inspection session.
pub(crate) struct RemoteView<'a> {
    session: RefCell<InspectClient>,
    cache: RefCell<&'a mut ChunkCache>,
    fragments: RefCell<BTreeMap<u64, [u8; GATHER_BYTES]>>,
    /// The end of the last read, and the length of the sequential run up to there.
    sequential_run: Cell<(u64, u64)>,
    error: Cell<Option<Error>>,
}

impl<'a> RemoteView<'a> {
    pub(crate) fn new(session: InspectClient, cache: &'a mut ChunkCache) -> Self {
        cache.session += 1;
        cache.chunks.retain(|_, chunk| chunk.used_in + MAX_UNUSED_SESSIONS > cache.session);
        Self {
            session: RefCell::new(session),
            cache: RefCell::new(cache),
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
        let mut cache = self.cache.borrow_mut();
        if cache.is_valid(start) {
            return Some(());
        }
        let old_copies = cache.old_copies_with(start);
        if !old_copies.is_empty() && !self.has_failed() {
            let hashes = self.record_error(self.session.borrow_mut().hash(cache.seed, &old_copies));
            cache.validate(&old_copies, &hashes.unwrap_or_default());
            if cache.is_valid(start) {
                return Some(());
            }
        }
        let is_sequential = self.sequential_run.get().1 >= CHUNK_BYTES;
        let end =
            self.memory().end.min(start + if is_sequential { READAHEAD_CHUNKS * CHUNK_BYTES } else { CHUNK_BYTES });
        let mut bytes = vec![0; end.checked_sub(start)? as usize];
        let is_ram = !self.has_failed() && self.record_error(self.session.borrow_mut().read(start, &mut bytes))?;
        if is_ram {
            cache.insert(start, &bytes);
        }
        is_ram.then_some(())
    }
}

impl MemoryView for RemoteView<'_> {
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
            let mut cache = self.cache.borrow_mut();
            let session = cache.session;
            let Some(chunk) = cache.chunks.get_mut(&start) else { return false };
            chunk.used_in = session;
            let from = chunk.bytes.get((at - start) as usize..).unwrap_or_default();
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
        let is_new = |addr: &u64| memory.contains(addr) && !self.cache.borrow().is_valid(addr - addr % CHUNK_BYTES);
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

//! Moves the chunks of mapped files between their volumes and their objects (`mapped`).
//!
//! A thread that accesses a chunk outside the object faults, and waits for the page cache. A syscall pages its buffers in
//! before it has an effect, and they stay while it waits for the disk. Above a limit, which the host adapts to the free memory, the oldest stored chunks are paged out.
//!
//! Invariant: chunks move only at a step, and by rules that do not depend on the host. All replicas thus fault at the same
//! instructions.

use super::file::VolumeFile;
use super::mapped::Residence;
use crate::abi::Errno;
use crate::backend::{Access, Backend, TaskId};
use crate::fs::FileSystem;
use crate::ids::Ino;
use crate::task::Tasks;
use crate::vma::{Backing, PAGE, Vma};
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use serde::{Deserialize, Serialize};

/// The unit of paging.
pub(super) const CHUNK_PAGES: u64 = 16;
pub(crate) const CHUNK_BYTES: u64 = CHUNK_PAGES * PAGE;
/// A fault right behind a chunk in the object pages in up to this many more.
const READAHEAD_CHUNKS: u64 = 16;
/// The limit is never lower, so that an instruction and a syscall can have all their chunks at once.
const MIN_LIMIT_BYTES: u64 = 4 << 20;
/// Paging out frees this fraction of the limit more than necessary, because each time costs a change of the mappings.
const BATCH_DIVISOR: u64 = 8;
/// Writable files up to this size stay in memory, within this fraction of the limit. They may hold robust mutexes, and an
/// exit cannot wait for the disk.
const MAX_LOCK_FILE_BYTES: u64 = 1 << 20;
const LOCK_FILE_DIVISOR: u64 = 4;
/// The chunks of so many faults of a thread stay, because one instruction may need all of them.
const FAULTS_IN_USE: usize = 8;

pub(super) fn chunk_pages(index: u64) -> Range<u64> {
    index * CHUNK_PAGES..(index + 1) * CHUNK_PAGES
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
struct Chunk {
    ino: Ino,
    index: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Paging {
    /// The resident files that are not pinned.
    pub(super) files: BTreeSet<Ino>,
    /// The sum of the sizes of the files that are pinned, or being pinned.
    pub(crate) pinned_bytes: u64,
    /// The chunks that may be paged out, by a sequence number that puts the oldest first.
    chunks: BTreeMap<u64, Chunk>,
    /// The sequence number of each of those chunks.
    sequence_numbers: BTreeMap<Chunk, u64>,
    last_sequence: u64,
    /// The chunks that the current syscall or instruction of a thread needs. They stay, or it might never have all.
    in_use: BTreeMap<TaskId, VecDeque<Chunk>>,
    limit_bytes: u64,
}

impl Paging {
    pub(super) fn new(memory_bytes: u64) -> Self {
        Self {
            files: BTreeSet::new(),
            pinned_bytes: 0,
            chunks: BTreeMap::new(),
            sequence_numbers: BTreeMap::new(),
            last_sequence: 0,
            in_use: BTreeMap::new(),
            limit_bytes: MIN_LIMIT_BYTES.max(memory_bytes / 2),
        }
    }

    fn bytes(&self) -> u64 {
        self.chunks.len() as u64 * CHUNK_BYTES
    }

    pub(super) fn is_over_limit(&self) -> bool {
        self.bytes() > self.limit_bytes
    }

    pub(super) fn forget_chunks(&mut self, ino: Ino) {
        let of_file = Chunk { ino, index: 0 }..=Chunk { ino, index: u64::MAX };
        for (_, sequence) in self.sequence_numbers.extract_if(of_file, |_, _| true) {
            self.chunks.remove(&sequence);
        }
    }

    pub(super) fn add_chunk(&mut self, ino: Ino, index: u64) {
        self.push_newest(Chunk { ino, index });
    }

    fn push_newest(&mut self, chunk: Chunk) {
        self.last_sequence += 1;
        self.chunks.insert(self.last_sequence, chunk);
        let old = self.sequence_numbers.insert(chunk, self.last_sequence);
        assert_eq!(old, None, "a chunk is paged in once");
    }

    fn pop_oldest(&mut self) -> Option<Chunk> {
        let (_, chunk) = self.chunks.pop_first()?;
        self.sequence_numbers.remove(&chunk);
        Some(chunk)
    }

    fn begin_use(&mut self, task: Option<TaskId>, chunk: Chunk, max_chunks: usize) {
        let Some(chunks) = task.map(|task| self.in_use.entry(task).or_default()) else { return };
        if chunks.back() != Some(&chunk) {
            chunks.push_back(chunk);
        }
        while chunks.len() > max_chunks {
            chunks.pop_front();
        }
    }
}

impl VolumeFile<'_> {
    /// Moves a chunk from the page cache into the object, unless it is there. Fails as [`VolumeFile::read`] does.
    pub(super) fn load_chunk(&mut self, index: u64) -> Result<(), Errno> {
        let pages = chunk_pages(index);
        if self.data.object_with(pages.start).is_some() {
            return Ok(());
        }
        let object = self.data.resident().ok_or(Errno::EINVAL)?.object;
        let start = pages.start * PAGE;
        if self.data.blocks().range(pages.clone()).next().is_some() {
            let mut bytes = vec![0; CHUNK_BYTES as usize];
            let len = self.read(start, &mut bytes)?.next_multiple_of(PAGE as usize);
            self.backend.write_object(object, start, &bytes[..len]).map_err(|_| Errno::ENOMEM)?;
            self.set_hashes(pages.start, &bytes[..len]);
            self.cache.remove(self.ino, pages);
        }
        self.backend.page_in(object, start..start + CHUNK_BYTES);
        let resident = self.data.resident_mut().ok_or(Errno::EINVAL)?;
        resident.chunks.insert(index);
        if resident.residence == Residence::Paged {
            self.paging.add_chunk(self.ino, index);
            self.volume.paged_in_bytes += if resident.is_writable { CHUNK_BYTES } else { 0 };
        }
        Ok(())
    }

    /// Like [`Self::load_chunk`]. For a sequential reader, also loads or requests the following chunks.
    fn load_with_readahead(&mut self, index: u64) -> Result<(), Errno> {
        let is_sequential = index > 0 && self.data.object_with(chunk_pages(index - 1).start).is_some();
        let end = if is_sequential { index + READAHEAD_CHUNKS } else { index + 1 };
        let end = end.min(self.size.div_ceil(CHUNK_BYTES));
        self.prefetch(index * CHUNK_BYTES..end * CHUNK_BYTES);
        self.load_chunk(index)?;
        for next in index + 1..end {
            if self.load_chunk(next).is_err() {
                break;
            }
        }
        Ok(())
    }

    fn is_lock_file(&self) -> bool {
        self.data.has_unseen_writes() && *self.size <= MAX_LOCK_FILE_BYTES
    }

    /// Removes a chunk from the object's state if the volume has its content. Returns whether it did.
    fn release_chunk(&mut self, index: u64) -> bool {
        let pages = chunk_pages(index);
        let Some(resident) = self.data.resident_mut() else { return false };
        if self.volume.has_unwritten_pages(self.ino, &pages) {
            return false;
        }
        resident.chunks.remove(&index);
        resident.hashes.remove(pages);
        true
    }
}

impl FileSystem {
    /// See [`crate::Libos::paged_bytes`].
    pub(crate) fn paged_bytes(&self) -> u64 {
        self.disks.paging.bytes()
    }

    /// See [`crate::Libos::paging_limit`].
    pub(crate) fn paging_limit(&self) -> u64 {
        self.disks.paging.limit_bytes
    }

    /// See [`crate::Libos::set_paging_limit`].
    pub(crate) fn set_paging_limit(&mut self, bytes: u64) {
        self.disks.paging.limit_bytes = bytes.max(MIN_LIMIT_BYTES);
        self.disks.needs_poll |= self.disks.paging.is_over_limit();
    }

    pub(crate) fn is_paged_in(&self, ino: Ino, index: u64) -> bool {
        let resident = self.vfs.stored_data(ino).and_then(|data| data.resident());
        resident.is_none_or(|resident| resident.has_page(chunk_pages(index).start))
    }

    /// Fails with `WAIT_FOR_DISK` until the chunk is in the object, and with `EIO` if it cannot be read.
    fn page_in(&mut self, ino: Ino, index: u64, backend: &mut dyn Backend) -> Result<(), Errno> {
        let Some(volume) = self.vfs.disk_of(ino) else { return Ok(()) };
        if self.is_paged_in(ino, index) {
            return Ok(());
        }
        // Only a commit finds the stores through a mapping, and it copies all of them at once.
        if self.vfs.volumes[volume].paged_in_bytes > self.disks.max_dirty_pages() * PAGE
            && self.disks.list[volume].error().is_none()
            && self.request_commit(volume).is_some()
        {
            return Err(Errno::WAIT_FOR_DISK);
        }
        self.volume_file(ino, backend).ok_or(Errno::EIO)?.load_with_readahead(index)?;
        self.disks.needs_poll |= self.disks.paging.is_over_limit();
        Ok(())
    }

    /// Pages out the oldest chunks if there are too many. Those with changes follow after their commit.
    pub(crate) fn enforce_paging_limit(&mut self, backend: &mut dyn Backend) {
        if !self.disks.paging.is_over_limit() {
            return;
        }
        for volume in 0..self.vfs.volumes.len() {
            self.scan_mapped_files(volume, backend);
        }
        let target_bytes = self.disks.paging.limit_bytes / BATCH_DIVISOR * (BATCH_DIVISOR - 1);
        let mut released = BTreeMap::<Ino, Vec<Range<u64>>>::new();

        let in_use: BTreeSet<Chunk> = self.disks.paging.in_use.values().flatten().copied().collect();
        let mut lock_file_chunks = self.disks.paging.limit_bytes / LOCK_FILE_DIVISOR / CHUNK_BYTES;
        for _ in 0..self.disks.paging.chunks.len() {
            if self.disks.paging.bytes() <= target_bytes {
                break;
            }
            let Some(chunk @ Chunk { ino, index }) = self.disks.paging.pop_oldest() else { break };
            let Some(mut file) = self.volume_file(ino, backend) else { continue };
            if file.is_lock_file() && lock_file_chunks > 0 {
                lock_file_chunks -= 1;
            } else if !in_use.contains(&chunk) && file.release_chunk(index) {
                released.entry(ino).or_default().push(index * CHUNK_BYTES..(index + 1) * CHUNK_BYTES);
                continue;
            }
            self.disks.paging.push_newest(chunk);
            if let Some(volume) = self.vfs.disk_of(ino)
                && self.vfs.volumes[volume].dirty_pages > 0
                && self.disks.list[volume].error().is_none()
            {
                self.request_commit(volume);
            }
        }
        for (ino, ranges) in released {
            let Some(file) = self.volume_file(ino, backend) else { continue };
            if let Some(resident) = file.data.resident() {
                // A failure leaves the chunks allocated, and they are overwritten when they are paged in.
                let _ = file.backend.page_out(resident.object, &ranges);
            }
        }
    }

    /// Returns whether any mapping may have pages that are not in memory.
    pub(crate) fn has_paged_files(&self) -> bool {
        !self.disks.paging.files.is_empty()
    }

    pub(crate) fn is_paged(&self, ino: Ino) -> bool {
        self.disks.paging.files.contains(&ino)
    }

    /// Lets the chunks that a thread has needed be paged out.
    pub(crate) fn end_paging_use(&mut self, task: TaskId) {
        self.disks.paging.in_use.remove(&task);
    }

    /// Returns the file of a mapping and its offset in that, if the file is paged.
    pub(crate) fn paged_file_of(&self, vma: &Vma) -> Option<(Ino, u64)> {
        let has_object = matches!(vma.backing, Backing::Shared(..) | Backing::CopyOnWrite(..));
        vma.file.filter(|&(ino, _)| has_object && self.is_paged(ino))
    }

    /// Pages in the chunk at which the running task has faulted, and keeps it until that task has made progress.
    pub(crate) fn page_in_for_fault(
        &mut self,
        tasks: &Tasks,
        ino: Ino,
        index: u64,
        access: Access,
        backend: &mut dyn Backend,
    ) -> Result<(), Errno> {
        // Changes that the volume cannot take would fill the memory.
        let error = self.vfs.disk_of(ino).and_then(|volume| self.disks.list[volume].error());
        if let Some(errno) = error
            && access == Access::Store
            && self.disks.paging.is_over_limit()
        {
            return Err(errno);
        }
        self.disks.paging.begin_use(tasks.current_task(), Chunk { ino, index }, FAULTS_IN_USE);
        self.page_in(ino, index, backend)
    }

    /// Pages in a chunk, and keeps it until the running task's syscall has ended.
    pub(crate) fn page_in_for_syscall(
        &mut self,
        tasks: &Tasks,
        ino: Ino,
        index: u64,
        backend: &mut dyn Backend,
    ) -> Result<(), Errno> {
        self.disks.paging.begin_use(tasks.current_task(), Chunk { ino, index }, usize::MAX);
        self.page_in(ino, index, backend)
    }
}

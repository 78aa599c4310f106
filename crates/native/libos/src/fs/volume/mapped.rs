//! Files on volumes that are mapped or executed. Such a file is *resident*: it has a backend object, in which some of its
//! chunks are (`paging`). A program is *pinned*, and has all its data there, because it is copied in one step. So is a
//! library, but a large one only while its code is copied. The backend shares such copies until the file changes.
//!
//! A commit finds the stores through shared mappings by comparing hashes. The backend narrows down which pages to hash.
//! Its answer may differ between replicas, but the pages whose hashes differ are the same.

use super::file::{StoredData, VolumeFile, ZERO_PAGE};
use super::paging::{CHUNK_BYTES, CHUNK_PAGES, chunk_pages};
use crate::abi::Errno;
use crate::backend::{Backend, SharedMemoryId};
use crate::context::Context;
use crate::fs::FileSystem;
use crate::ids::Ino;
use crate::vma::{PAGE, SharedObject, Vma, page_align_up};
use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec;
use alloc::vec::Vec;
use pollux_volume::{Block, BlockMap, PageMap, checksum};
use serde::{Deserialize, Serialize};

/// A smaller library stays pinned.
const MIN_UNPINNED_BYTES: u64 = 2 << 20;

/// Which data of a resident file is in its object.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Residence {
    /// Some chunks, which may be paged out.
    Paged,
    /// Some chunks, which stay while the others are read.
    Pinning,
    /// Everything.
    Pinned,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Resident {
    pub(super) blocks: BlockMap,
    pub(super) object: SharedMemoryId,
    pub(super) residence: Residence,
    /// The indices of the chunks in the object, unless the file is pinned. Other data uses the page cache.
    pub(super) chunks: BTreeSet<u64>,
    /// The hash of each stored page. The checksum of a block is too short to decide whether it has changed.
    pub(super) hashes: PageMap<u64>,
    /// The file has had a writable shared mapping.
    pub(super) is_writable: bool,
    /// A syscall has asked for the file since the last write-back, and has not mapped it yet.
    is_awaited: bool,
    /// The file is pinned only for a copy.
    #[serde(default)]
    may_unpin: bool,
    /// The backend may have segments of the file.
    #[serde(default)]
    has_segments: bool,
}

impl Resident {
    pub(super) fn has_page(&self, page: u64) -> bool {
        self.residence == Residence::Pinned || self.chunks.contains(&(page / CHUNK_PAGES))
    }
}

impl VolumeFile<'_> {
    pub(super) fn is_pinned(&self) -> bool {
        self.data.resident().is_some_and(|resident| resident.residence != Residence::Paged)
    }

    /// Gives the file an object, which has its first `chunk_count` chunks.
    fn make_resident(&mut self, object: SharedMemoryId, chunk_count: u64) -> Result<(), Errno> {
        let rest = chunk_count * CHUNK_BYTES..u64::MAX;
        self.backend.page_out(object, core::slice::from_ref(&rest)).map_err(|_| Errno::ENOMEM)?;
        *self.data = StoredData::Resident(Box::new(Resident {
            blocks: core::mem::take(self.data.blocks_mut()),
            object,
            residence: Residence::Paged,
            chunks: (0..chunk_count).collect(),
            hashes: PageMap::default(),
            is_writable: false,
            is_awaited: true,
            may_unpin: true,
            has_segments: false,
        }));
        for index in 0..chunk_count {
            self.paging.add_chunk(self.ino, index);
        }
        self.volume.resident.insert(self.ino);
        self.paging.files.insert(self.ino);
        Ok(())
    }

    /// Gives a file without blocks the data in `object`, which is mapped. `is_writable` tells that a mapping can change it.
    pub(super) fn adopt_object(&mut self, object: SharedMemoryId, is_writable: bool) -> Result<(), Errno> {
        self.make_resident(object, self.size.div_ceil(CHUNK_BYTES))?;
        if *self.size > 0 {
            self.mark_dirty(0..self.size.div_ceil(PAGE));
        }
        if is_writable {
            self.track_writes();
        }
        Ok(())
    }

    /// Records that a mapping can change the resident file.
    fn track_writes(&mut self) {
        self.forget_segments();
        let Some(resident) = self.data.resident_mut() else { return };
        self.volume.writably_mapped.insert(self.ino);
        if !core::mem::replace(&mut resident.is_writable, true) {
            self.backend.track_writes(resident.object);
        }
    }

    /// Moves the remaining data into the object.
    fn pin(&mut self) -> Result<(), Errno> {
        let resident = self.data.resident_mut().ok_or(Errno::EINVAL)?;
        resident.is_awaited = true;
        match resident.residence {
            Residence::Pinned => return Ok(()),
            Residence::Pinning => {}
            Residence::Paged => {
                self.paging.forget_chunks(self.ino);
                self.paging.pinned_bytes += *self.size;
            }
        }
        resident.residence = Residence::Pinning;
        let mut next_page = 0;
        while let Some((page, _)) = { self.data.blocks().range(next_page..u64::MAX).next() } {
            self.prefetch(page * PAGE..*self.size);
            self.load_chunk(page / CHUNK_PAGES)?;
            next_page = chunk_pages(page / CHUNK_PAGES).end;
        }
        let resident = self.data.resident_mut().ok_or(Errno::EINVAL)?;
        resident.residence = Residence::Pinned;
        resident.chunks.clear();
        self.backend.page_in(resident.object, 0..u64::MAX);
        self.paging.files.remove(&self.ino);
        Ok(())
    }

    /// Undoes [`Self::pin`], and pages out what the disk has.
    fn unpin(&mut self) {
        let Some(resident) = self.data.resident_mut() else { return };
        assert_eq!(resident.residence, Residence::Pinned, "the file was pinned for a copy");
        resident.residence = Residence::Paged;
        self.paging.pinned_bytes -= *self.size;
        self.paging.files.insert(self.ino);
        let mut paged_out = Vec::new();
        let mut start = 0;
        for index in self.volume.unwritten_chunks(self.ino) {
            if index * CHUNK_BYTES < *self.size {
                resident.chunks.insert(index);
                self.paging.add_chunk(self.ino, index);
                paged_out.push(start..index * CHUNK_BYTES);
                start = (index + 1) * CHUNK_BYTES;
            }
        }
        paged_out.push(start..u64::MAX);
        paged_out.retain(|range| !range.is_empty());
        for range in &paged_out {
            resident.hashes.remove(range.start / PAGE..range.end / PAGE);
        }
        // A failure leaves the chunks allocated, and they are overwritten when they are paged in.
        let _ = self.backend.page_out(resident.object, &paged_out);
    }

    /// Returns whether the backend may share copies of the file's data, until [`Self::forget_segments`].
    pub(crate) fn allow_segments(&mut self) -> bool {
        let Some(resident) = self.data.resident_mut() else { return false };
        resident.has_segments |= !resident.is_writable;
        !resident.is_writable
    }

    /// Makes later mappings copy the file again. Call it when the file changes.
    pub(super) fn forget_segments(&mut self) {
        if self.data.resident_mut().is_some_and(|resident| core::mem::take(&mut resident.has_segments)) {
            self.backend.forget_segments(self.ino);
        }
    }

    /// Records the stored content of the pages from `page` on.
    pub(super) fn set_hashes(&mut self, page: u64, bytes: &[u8]) {
        if let Some(it) = self.data.resident_mut() {
            it.hashes.set(page, bytes.chunks(PAGE as usize).map(checksum));
        }
    }

    /// Marks the pages that mappings have changed as dirty.
    fn scan(&mut self, is_periodic: bool) {
        let Some(&Resident { object, is_writable: true, .. }) = self.data.resident() else { return };
        for range in self.backend.written_ranges(object, *self.size, is_periodic) {
            let mut bytes = vec![0; CHUNK_BYTES as usize];
            let zeros = checksum(&ZERO_PAGE);
            for start in (range.start / CHUNK_BYTES * CHUNK_BYTES..range.end).step_by(bytes.len()) {
                if self.data.object_with(start / PAGE).is_none() {
                    continue;
                }
                let len = self.read(start, &mut bytes).unwrap_or(0);
                bytes[len..].fill(0);
                for (page, content) in
                    (start / PAGE..(start + len as u64).div_ceil(PAGE)).zip(bytes.chunks(PAGE as usize))
                {
                    let stored = self.data.resident().and_then(|resident| resident.hashes.get(page));
                    if self.data.blocks().get(page) != Some(Block::DIRTY)
                        && checksum(content) != stored.unwrap_or(zeros)
                    {
                        self.mark_dirty(page..page + 1);
                    }
                }
            }
        }
    }

    pub(super) fn drop_object(&mut self) {
        self.forget_segments();
        if self.is_pinned() {
            self.paging.pinned_bytes -= *self.size;
        }
        if let Some(resident) = self.data.resident_mut() {
            let object = resident.object;
            *self.data = StoredData::Unmapped(core::mem::take(&mut resident.blocks));
            self.paging.forget_chunks(self.ino);
            self.paging.files.remove(&self.ino);
            self.objects.remove(&object);
            self.backend.drop_object(object);
            self.volume.resident.remove(&self.ino);
            self.volume.writably_mapped.remove(&self.ino);
        }
    }
}

impl FileSystem {
    /// Makes a file on a volume resident, and returns its object. Returns `None` for any other file.
    pub(crate) fn volume_object(
        &mut self,
        ino: Ino,
        backend: &mut dyn Backend,
    ) -> Result<Option<SharedMemoryId>, Errno> {
        let Some(data) = self.vfs.stored_data(ino) else { return Ok(None) };
        if let Some(resident) = data.resident() {
            return Ok(Some(resident.object));
        }
        let object = self.object_usage.allocate_id(&self.objects);
        let mut file = self.volume_file(ino, backend).ok_or(Errno::ENOENT)?;
        let len = page_align_up(*file.size);
        file.backend.resize_object(object, len).map_err(|_| Errno::ENOMEM)?;
        file.objects.insert(object, SharedObject { is_file: true, len });
        file.make_resident(object, 0)?;
        Ok(Some(object))
    }

    /// Pins a file if it is on a volume. Fails with `ENOMEM` if the pinned files would exceed the machine's memory size.
    pub(crate) fn pin_file(&mut self, context: &mut Context, ino: Ino, backend: &mut dyn Backend) -> Result<(), Errno> {
        let result = self.pin_for_copy(context, ino, backend);
        if let Some(file) = self.volume_file(ino, backend)
            && let Some(resident) = file.data.resident_mut()
        {
            resident.may_unpin = false;
        }
        result
    }

    /// Unpins a large file after [`Self::pin_for_copy`], unless it must stay pinned.
    pub(crate) fn unpin_after_copy(&mut self, ino: Ino, backend: &mut dyn Backend) {
        let Some(mut file) = self.volume_file(ino, backend) else { return };
        let may_unpin = file.data.resident().is_some_and(|resident| resident.may_unpin && !resident.is_writable);
        if may_unpin && *file.size >= MIN_UNPINNED_BYTES {
            file.unpin();
        }
    }

    /// Like [`Self::pin_file`], until [`Self::unpin_after_copy`].
    pub(crate) fn pin_for_copy(
        &mut self,
        context: &mut Context,
        ino: Ino,
        backend: &mut dyn Backend,
    ) -> Result<(), Errno> {
        let Some(file) = self.volume_file(ino, backend) else { return Ok(()) };
        if !file.is_pinned() {
            let pages = file.data.blocks().len();
            self.reserve_pinned_pages(context, ino, pages, backend)?;
        }
        self.volume_object(ino, backend)?;
        self.volume_file(ino, backend).ok_or(Errno::ENOENT)?.pin()
    }

    fn resident_files(&self) -> Vec<Ino> {
        self.vfs.volumes.iter().flat_map(|volume| &volume.resident).copied().collect()
    }

    fn reserve_pinned_pages(
        &mut self,
        context: &mut Context,
        ino: Ino,
        pages: u64,
        backend: &mut dyn Backend,
    ) -> Result<(), Errno> {
        let fits = |os: &mut Self, backend: &mut dyn Backend| {
            let mut total = pages;
            for ino in os.resident_files() {
                total += os
                    .volume_file(ino, backend)
                    .filter(VolumeFile::is_pinned)
                    .map_or(0, |file| file.data.blocks().len());
            }
            total * PAGE <= context.config.max_memory
        };
        // The sizes include holes, so they are an upper bound.
        if self.disks.paging.pinned_bytes + pages * PAGE <= context.config.max_memory || fits(self, backend) {
            return Ok(());
        }
        let unwritten = self.release_unmapped_files(false, backend);
        if fits(self, backend) {
            return Ok(());
        }
        if let Some(index) = unwritten.filter(|&index| self.disks.list[index].error().is_none()) {
            self.request_commit(index);
            return Err(Errno::WAIT_FOR_DISK);
        }
        if let Some(index) = self.vfs.disk_of(ino) {
            self.report_volume_error(
                context,
                index,
                "cannot map a file: programs and libraries must fit into memory; raise --memory",
            );
        }
        Err(Errno::ENOMEM)
    }

    /// Frees the objects of files that are no longer mapped. Returns a volume on which a commit would free more.
    pub(super) fn release_unmapped_files(&mut self, is_periodic: bool, backend: &mut dyn Backend) -> Option<usize> {
        let mut unwritten = None;
        for ino in self.resident_files() {
            let is_mapped = self.vfs.usage.of(ino).is_mapped();
            let Some(mut file) = self.volume_file(ino, backend) else { continue };
            file.scan(is_periodic);
            let Some(resident) = file.data.resident_mut() else { continue };
            if is_mapped || resident.is_awaited {
                resident.is_awaited &= !is_periodic;
            } else if file.volume.has_unwritten_data(ino) {
                unwritten = self.vfs.disk_of(ino);
            } else {
                file.drop_object();
            }
        }
        unwritten
    }

    /// Records a new mapping or protection, which may be of a file on a volume.
    pub(crate) fn track_mapping(&mut self, vma: &Vma, backend: &mut dyn Backend) {
        let Some(mut file) = vma.file.and_then(|(ino, _)| self.volume_file(ino, backend)) else { return };
        let Some(resident) = file.data.resident_mut() else { return };
        resident.is_awaited = false;
        if vma.written_file().is_some() {
            file.track_writes();
        }
    }

    /// Marks the pages that were modified through shared mappings.
    pub(super) fn scan_mapped_files(&mut self, index: usize, backend: &mut dyn Backend) {
        for ino in self.vfs.volumes[index].writably_mapped.clone() {
            if let Some(mut file) = self.volume_file(ino, backend) {
                file.scan(false);
            }
            if !self.vfs.usage.of(ino).is_mapped_writable() {
                self.vfs.volumes[index].writably_mapped.remove(&ino);
            }
        }
    }
}

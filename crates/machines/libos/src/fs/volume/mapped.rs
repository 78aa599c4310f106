//! Files on volumes that are mapped or executed. Such a file is *resident*: all its data is in a backend object, because
//! a page fault cannot wait for the disk.
//!
//! A commit finds the stores through shared mappings by comparing hashes. The backend narrows down which pages to hash.
//! Its answer may differ between replicas, but the pages whose hashes differ are the same.

use super::file::{VolumeFile, ZERO_PAGE};
use super::volume_of;
use crate::abi::Errno;
use crate::backend::{Backend, SharedMemoryId};
use crate::ids::Ino;
use crate::kernel::Libos;
use crate::mm::address_space::{PAGE, SharedObject, Vma, page_align_up};
use alloc::collections::BTreeSet;
use alloc::vec;
use alloc::vec::Vec;
use pollux_volume::{Block, PageMap, checksum};

/// How many pages are copied or hashed at once.
const CHUNK_PAGES: u64 = 16;

#[derive(Clone, Debug)]
pub(super) struct Resident {
    pub(super) object: SharedMemoryId,
    /// The earlier pages are in the object, and the others use the page cache. `u64::MAX` once the file is loaded.
    pub(super) loaded_pages: u64,
    /// The hash of each stored page. The checksum of a block is too short to decide whether it has changed.
    pub(super) hashes: PageMap<u64>,
    /// The file has had a writable shared mapping.
    pub(super) is_writable: bool,
    /// A syscall has asked for the file since the last write-back, and has not mapped it yet.
    is_awaited: bool,
}

impl VolumeFile<'_> {
    /// Moves the remaining pages into the object.
    fn load(&mut self) -> Result<(), Errno> {
        while let Some(&Resident { object, loaded_pages, .. }) = self.data.resident.as_ref()
            && let Some((start, _)) = { self.data.blocks.range(loaded_pages..u64::MAX).next() }
        {
            let end = self.data.blocks.first_missing(start..start + CHUNK_PAGES);
            self.prefetch(start * PAGE..*self.size);
            let mut bytes = vec![0; ((end - start) * PAGE) as usize];
            self.read(start * PAGE, &mut bytes)?;
            self.backend.write_object(object, start * PAGE, &bytes).map_err(|_| Errno::ENOMEM)?;
            self.cache.remove(self.ino, start..end);
            self.set_hashes(start, &bytes);
            if let Some(resident) = &mut self.data.resident {
                resident.loaded_pages = end;
            }
        }
        if let Some(resident) = &mut self.data.resident {
            resident.loaded_pages = u64::MAX;
        }
        Ok(())
    }

    /// Records the stored content of the pages from `page` on.
    pub(super) fn set_hashes(&mut self, page: u64, bytes: &[u8]) {
        if let Some(it) = &mut self.data.resident {
            it.hashes.set(page, bytes.chunks(PAGE as usize).map(checksum));
        }
    }

    /// Marks the pages that mappings have changed as dirty.
    fn scan(&mut self, is_periodic: bool) {
        let Some(&Resident { object, is_writable: true, .. }) = self.data.resident.as_ref() else { return };
        for range in self.backend.written_ranges(object, *self.size, is_periodic) {
            let mut bytes = vec![0; (CHUNK_PAGES * PAGE) as usize];
            let zeros = checksum(&ZERO_PAGE);
            for start in range.step_by(bytes.len()) {
                let len = self.read(start, &mut bytes).unwrap_or(0);
                bytes[len..].fill(0);
                for (page, content) in
                    (start / PAGE..(start + len as u64).div_ceil(PAGE)).zip(bytes.chunks(PAGE as usize))
                {
                    let stored = self.data.resident.as_ref().and_then(|resident| resident.hashes.get(page));
                    if self.data.blocks.get(page) != Some(Block::DIRTY) && checksum(content) != stored.unwrap_or(zeros)
                    {
                        self.mark_dirty(page..page + 1);
                    }
                }
            }
        }
    }

    pub(super) fn drop_object(&mut self) {
        if let Some(Resident { object, .. }) = self.data.resident.take() {
            self.objects.remove(&object);
            self.backend.drop_object(object);
            self.volume.resident.remove(&self.ino);
            self.volume.writably_mapped.remove(&self.ino);
        }
    }
}

impl Libos {
    /// Makes a file on a volume resident, and returns its object. Returns `None` for any other file. Fails with `ENOMEM`
    /// if the resident files would exceed the machine's memory size.
    pub(crate) fn make_resident(
        &mut self,
        ino: Ino,
        backend: &mut dyn Backend,
    ) -> Result<Option<SharedMemoryId>, Errno> {
        let Some(file) = self.volume_file(ino, backend) else { return Ok(None) };
        let pages = file.data.blocks.len();
        let len = page_align_up(*file.size);
        let object = match &file.data.resident {
            Some(resident) => resident.object,
            None => {
                self.reserve_resident_pages(ino, pages, backend)?;
                let object = SharedMemoryId(self.next_object);
                backend.resize_object(object, len).map_err(|_| Errno::ENOMEM)?;
                self.objects.insert(object, SharedObject { is_file: true, len });
                self.next_object += 1;
                object
            }
        };
        let mut file = self.volume_file(ino, backend).ok_or(Errno::ENOENT)?;
        let new =
            Resident { object, loaded_pages: 0, hashes: PageMap::default(), is_writable: false, is_awaited: true };
        file.data.resident.get_or_insert(new).is_awaited = true;
        file.volume.resident.insert(ino);
        file.load().map(|()| Some(object))
    }

    fn resident_files(&self) -> Vec<Ino> {
        self.vfs.volumes.iter().flat_map(|volume| &volume.resident).copied().collect()
    }

    fn reserve_resident_pages(&mut self, ino: Ino, pages: u64, backend: &mut dyn Backend) -> Result<(), Errno> {
        let fits = |os: &mut Self, backend: &mut dyn Backend| {
            let used =
                os.resident_files().into_iter().filter_map(|ino| Some(os.volume_file(ino, backend)?.data.blocks.len()));
            (used.sum::<u64>() + pages) * PAGE <= os.config.max_memory
        };
        if fits(self, backend) {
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
        if let Some(index) = volume_of(ino) {
            self.report_volume_error(index, "cannot map a file: mapped files must fit into memory; raise --memory");
        }
        Err(Errno::ENOMEM)
    }

    /// Frees the objects of files that are no longer mapped. Returns a volume on which a commit would free more.
    pub(super) fn release_unmapped_files(&mut self, is_periodic: bool, backend: &mut dyn Backend) -> Option<usize> {
        let files = self.resident_files();
        let mut unwritten = None;
        let vmas = self.spaces.values().filter(|_| !files.is_empty()).flat_map(|space| space.vmas.iter());
        let mapped: BTreeSet<Ino> = vmas.filter_map(|(_, vma)| Some(vma.file?.0)).collect();
        for ino in files {
            let Some(mut file) = self.volume_file(ino, backend) else { continue };
            file.scan(is_periodic);
            let Some(resident) = &mut file.data.resident else { continue };
            if mapped.contains(&ino) || resident.is_awaited {
                resident.is_awaited &= !is_periodic;
            } else if file.volume.has_unwritten_data(ino) {
                unwritten = volume_of(ino);
            } else {
                file.drop_object();
            }
        }
        unwritten
    }

    /// Records a new mapping or protection, which may be of a file on a volume.
    pub(crate) fn track_mapping(&mut self, vma: &Vma, backend: &mut dyn Backend) {
        let Some(file) = vma.file.and_then(|(ino, _)| self.volume_file(ino, backend)) else { return };
        let Some(resident) = &mut file.data.resident else { return };
        resident.is_awaited = false;
        if vma.written_file().is_some() && !core::mem::replace(&mut resident.is_writable, true) {
            file.backend.track_writes(resident.object);
            file.volume.writably_mapped.insert(file.ino);
        }
    }

    /// Marks the pages that were modified through shared mappings.
    pub(super) fn scan_mapped_files(&mut self, index: usize, backend: &mut dyn Backend) {
        for ino in self.vfs.volumes[index].writably_mapped.clone() {
            if let Some(mut file) = self.volume_file(ino, backend) {
                file.scan(false);
            }
        }
    }
}

//! File data. A file consists of private pages layered over the root image and zeros. Once it is mapped with
//! `MAP_SHARED`, its data moves to a shared memory object in the backend.
//!
//! Each file has one copy of its data. After the first shared mapping, all reads and writes use the backend's pages.
//! Bytes beyond the end of the file are always zero, so a file that grows again exposes no old data.
//!
//! The operations on a file that is on a volume are in [`super::volume::file`].

use crate::abi::Errno;
use crate::backend::{Backend, SharedMemoryId};
use crate::context::Context;
use crate::fs::FileSystem;
use crate::fs::vfs::InodeData;
use crate::fs::volume::file::StoredData;
use crate::ids::Ino;
use crate::vma::{PAGE, SharedObject, page_align_up};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec;
use core::ops::Range;
use linux_raw_sys::general::{F_SEAL_FUTURE_WRITE, F_SEAL_GROW, F_SEAL_SEAL, F_SEAL_SHRINK, F_SEAL_WRITE, IN_MODIFY};
use pollux_volume::BlockMap;
use serde::{Deserialize, Serialize};

pub(crate) const MAX_FILE_SIZE: u64 = 1 << 43;

/// `F_SEAL_FUTURE_WRITE` does not affect existing mappings.
pub(crate) const SEAL_WRITES: u32 = F_SEAL_WRITE | F_SEAL_FUTURE_WRITE;
const ALL_SEALS: u32 = F_SEAL_SEAL | F_SEAL_SHRINK | F_SEAL_GROW | SEAL_WRITES;
/// The unit of `st_blocks`.
pub(crate) const BLOCK_BYTES: u64 = 512;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum FileContents {
    InMemory(Box<MemoryFile>),
    OnVolume { size: u64, data: StoredData },
}

/// The data of a file that is not on a volume.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct MemoryFile {
    pub(crate) size: u64,
    /// The part of the root image that still backs this file.
    pub(crate) image: Range<usize>,
    #[serde(default, with = "crate::serde_support::pages", skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) pages: BTreeMap<u64, Box<[u8; PAGE as usize]>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    object: Option<SharedMemoryId>,
    /// The active seals, if the file is from `memfd_create`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    seals: Option<u32>,
}

impl Default for FileContents {
    fn default() -> Self {
        Self::InMemory(Box::default())
    }
}

impl FileContents {
    pub(crate) fn from_image(range: Range<usize>) -> Self {
        Self::InMemory(Box::new(MemoryFile { size: range.len() as u64, image: range, ..MemoryFile::default() }))
    }

    pub(crate) fn for_memfd(allows_seals: bool) -> Self {
        let seals = Some(if allows_seals { 0 } else { F_SEAL_SEAL });
        Self::InMemory(Box::new(MemoryFile { seals, ..MemoryFile::default() }))
    }

    pub(crate) fn is_memfd(&self) -> bool {
        matches!(self, Self::InMemory(file) if file.seals.is_some())
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Self {
        let mut contents = MemoryFile { size: bytes.len() as u64, ..MemoryFile::default() };
        for (page, chunk) in bytes.chunks(PAGE as usize).enumerate() {
            let mut page_data = Box::new([0; PAGE as usize]);
            page_data[..chunk.len()].copy_from_slice(chunk);
            contents.pages.insert(page as u64, page_data);
        }
        Self::InMemory(Box::new(contents))
    }

    pub(crate) fn on_volume(size: u64, blocks: BlockMap) -> Self {
        Self::OnVolume { size, data: StoredData::Unmapped(blocks) }
    }

    pub(crate) fn size(&self) -> u64 {
        match self {
            Self::InMemory(file) => file.size,
            Self::OnVolume { size, .. } => *size,
        }
    }

    /// Returns the part of the root image that still backs the file.
    pub(crate) fn image_range(&self) -> Range<usize> {
        if let Self::InMemory(file) = self { file.image.clone() } else { 0..0 }
    }

    /// Returns the number of pages in the heap.
    pub(crate) fn private_pages(&self) -> u64 {
        if let Self::InMemory(file) = self { file.pages.len() as u64 } else { 0 }
    }

    /// Returns the backend's object that holds a file outside the volumes, once that has been mapped.
    pub(crate) fn object(&self) -> Option<SharedMemoryId> {
        if let Self::InMemory(file) = self { file.object } else { None }
    }

    /// Returns whether any page may have data, because stores through a mapping cannot be observed.
    fn is_dense(&self) -> bool {
        match self {
            Self::InMemory(file) => file.object.is_some(),
            Self::OnVolume { data, .. } => data.has_unseen_writes(),
        }
    }

    /// Returns an upper bound on the pages that have data.
    fn page_count(&self) -> u64 {
        match self {
            _ if self.is_dense() => self.size().div_ceil(PAGE),
            Self::OnVolume { data, .. } => data.blocks().len(),
            Self::InMemory(file) => file.pages.len() as u64 + (file.image.len() as u64).div_ceil(PAGE),
        }
    }

    /// Returns the first offset at or after `from` that is not in a hole.
    pub(crate) fn next_data(&self, from: u64) -> Option<u64> {
        let page = match self {
            _ if self.is_dense() || from < page_align_up(self.image_range().len() as u64) => from / PAGE,
            Self::OnVolume { data, .. } => data.blocks().range(from / PAGE..u64::MAX).next()?.0,
            Self::InMemory(file) => *file.pages.range(from / PAGE..).next()?.0,
        };
        Some(from.max(page * PAGE)).filter(|&at| at < self.size())
    }

    /// Returns the first offset in `range` that is in a hole, or the end of the range.
    pub(crate) fn next_hole(&self, range: Range<u64>) -> u64 {
        let start = range.start.max(page_align_up(self.image_range().len() as u64));
        let pages = start / PAGE..range.end.div_ceil(PAGE);
        let page = match self {
            _ if self.is_dense() => pages.end,
            Self::OnVolume { data, .. } => data.blocks().first_missing(pages),
            Self::InMemory(file) => pages.clone().find(|page| !file.pages.contains_key(page)).unwrap_or(pages.end),
        };
        start.max(page * PAGE).min(range.end)
    }

    /// Returns the number of pages within `range` that are not holes. The range must start at a page.
    pub(crate) fn data_pages(&self, range: Range<u64>) -> u64 {
        let mut at = range.start;
        let end = range.end.min(self.size());
        let mut pages = 0;
        while let Some(start) = self.next_data(at).filter(|&start| start < end) {
            at = self.next_hole(start..end);
            pages += (at - start).div_ceil(PAGE);
        }
        pages
    }

    /// Returns `st_blocks`.
    pub(crate) fn block_count(&self) -> u64 {
        self.page_count().min(self.size().div_ceil(PAGE)) * (PAGE / BLOCK_BYTES)
    }
}

impl MemoryFile {
    /// Fails with `EPERM` if the seals forbid resizing to `size` or include `seal`.
    fn check_seals(&self, size: u64, seal: u32) -> Result<(), Errno> {
        let seal =
            seal | if size < self.size { F_SEAL_SHRINK } else { 0 } | if size > self.size { F_SEAL_GROW } else { 0 };
        if self.seals.unwrap_or(0) & seal == 0 { Ok(()) } else { Err(Errno::EPERM) }
    }

    /// Zeroes a range of the private pages, and frees those that it covers. Returns how many it has freed.
    fn clear_pages(&mut self, range: Range<u64>) -> u64 {
        if range.is_empty() {
            return 0;
        }
        let covered = self.pages.extract_if(range.start / PAGE..range.end.div_ceil(PAGE), |index, page| {
            let start = range.start.saturating_sub(index * PAGE);
            let end = (range.end - index * PAGE).min(PAGE);
            page[start as usize..end as usize].fill(0);
            end - start == PAGE
        });
        covered.count() as u64
    }

    /// Reads at `offset`. The range must lie within one page.
    fn read_page(&self, image: &[u8], offset: u64, to: &mut [u8]) {
        let page_offset = (offset % PAGE) as usize;
        if let Some(page) = self.pages.get(&(offset / PAGE)) {
            to.copy_from_slice(&page[page_offset..page_offset + to.len()]);
            return;
        }
        to.fill(0);
        let remaining = (self.image.len() as u64).saturating_sub(offset).min(to.len() as u64) as usize;
        if remaining > 0 {
            let from = self.image.start + offset as usize;
            if let Some(bytes) = image.get(from..from + remaining) {
                to[..remaining].copy_from_slice(bytes);
            }
        }
    }

    /// Truncates or zero-extends the file. Returns the number of pages freed.
    fn resize(&mut self, size: u64) -> u64 {
        let before = self.pages.len();
        if size < self.size {
            self.pages.split_off(&size.div_ceil(PAGE));
            if !size.is_multiple_of(PAGE)
                && let Some(page) = self.pages.get_mut(&(size / PAGE))
            {
                page[(size % PAGE) as usize..].fill(0);
            }
            self.image.end = self.image.end.min(self.image.start + usize::try_from(size).unwrap_or(usize::MAX / 2));
        }
        self.size = size;
        (before - self.pages.len()) as u64
    }
}

/// Splits a byte range at page boundaries.
pub(super) fn page_chunks(offset: u64, len: usize) -> impl Iterator<Item = (u64, Range<usize>)> {
    let mut done = 0;
    core::iter::from_fn(move || {
        let at = offset + done as u64;
        let chunk = (len - done).min((PAGE - at % PAGE) as usize);
        let range = done..done + chunk;
        done += chunk;
        (chunk > 0).then_some((at, range))
    })
}

impl FileSystem {
    pub(crate) fn contents(&mut self, ino: Ino) -> Result<&mut FileContents, Errno> {
        // This does not mark the inode dirty. Callers mark exactly what they change.
        match &mut self.vfs.inodes.get_mut(&ino).ok_or(Errno::ENOENT)?.data {
            InodeData::File(contents) => Ok(contents),
            InodeData::Directory(_) => Err(Errno::EISDIR),
            _ => Err(Errno::EINVAL),
        }
    }

    /// Like [`Self::contents`], and fails with `EINVAL` for a file on a volume.
    pub(crate) fn memory_file(&mut self, ino: Ino) -> Result<&mut MemoryFile, Errno> {
        match self.contents(ino)? {
            FileContents::InMemory(file) => Ok(file),
            FileContents::OnVolume { .. } => Err(Errno::EINVAL),
        }
    }

    pub(crate) fn seals(&mut self, ino: Ino) -> u32 {
        self.memory_file(ino).ok().and_then(|contents| contents.seals).unwrap_or(F_SEAL_SEAL)
    }

    /// `F_ADD_SEALS`.
    pub(crate) fn add_seals(&mut self, ino: Ino, additional: u32) -> Result<(), Errno> {
        let before = self.seals(ino);
        self.contents(ino)?;
        if additional & !ALL_SEALS != 0 {
            return Err(Errno::EINVAL);
        }
        if before & F_SEAL_SEAL != 0 {
            return Err(Errno::EPERM);
        }
        if additional & F_SEAL_WRITE != 0 && self.vfs.usage.of(ino).is_mapped_writable() {
            return Err(Errno::EBUSY);
        }
        self.memory_file(ino)?.seals = Some(before | additional);
        Ok(())
    }

    /// Reads from a file and returns the number of bytes read.
    pub(crate) fn read_file(
        &mut self,
        ino: Ino,
        offset: u64,
        to: &mut [u8],
        backend: &mut dyn Backend,
    ) -> Result<usize, Errno> {
        if let Some(mut file) = self.volume_file(ino, backend) {
            return file.read(offset, to);
        }
        let image = self.vfs.image.clone();
        let contents = self.memory_file(ino)?;
        let len = contents.size.saturating_sub(offset).min(to.len() as u64) as usize;
        let to = &mut to[..len];
        match contents.object {
            _ if len == 0 => {}
            Some(object) => backend.read_object(object, offset, to).map_err(|_| Errno::EIO)?,
            None => {
                let image = (*image).as_ref();
                for (at, range) in page_chunks(offset, len) {
                    contents.read_page(image, at, &mut to[range]);
                }
            }
        }
        Ok(len)
    }

    /// Writes as much as there is space for, and returns the number of bytes. Fails with `ENOSPC` if that is none.
    pub(crate) fn write_file(
        &mut self,
        context: &mut Context,
        ino: Ino,
        offset: u64,
        from: &[u8],
        backend: &mut dyn Backend,
    ) -> Result<usize, Errno> {
        self.notify_file(context, ino, IN_MODIFY);
        let end = offset.checked_add(from.len() as u64).filter(|&end| end <= MAX_FILE_SIZE).ok_or(Errno::EFBIG)?;
        if let Some(mut file) = self.volume_file(ino, backend) {
            return file.write(offset, from);
        }
        self.cancel_move(ino, backend);
        let image = self.vfs.image.clone();
        let space_left = if context.is_memory_short { 0 } else { self.vfs.free_pages(ino) };
        let contents = self.memory_file(ino)?;
        contents.check_seals(end.max(contents.size), SEAL_WRITES)?;
        if let Some(object) = contents.object {
            if end > contents.size {
                self.resize_file(context, ino, end, backend)?;
            }
            return backend.write_object(object, offset, from).map(|()| from.len()).map_err(|_| Errno::ENOSPC);
        }
        let mut new_pages = 0;
        for (at, range) in page_chunks(offset, from.len()) {
            if !contents.pages.contains_key(&(at / PAGE)) {
                if new_pages >= space_left {
                    self.vfs.account_pages(ino, new_pages, 0);
                    return if at > offset { Ok(range.start) } else { Err(Errno::ENOSPC) };
                }
                let mut page = Box::new([0; PAGE as usize]);
                if range.len() < PAGE as usize {
                    contents.read_page((*image).as_ref(), at / PAGE * PAGE, &mut page[..]);
                }
                contents.pages.insert(at / PAGE, page);
                new_pages += 1;
            }
            if let Some(page) = contents.pages.get_mut(&(at / PAGE)) {
                let page_offset = (at % PAGE) as usize;
                page[page_offset..page_offset + range.len()].copy_from_slice(&from[range.clone()]);
            }
            contents.size = contents.size.max(at + range.len() as u64);
        }
        self.vfs.account_pages(ino, new_pages, 0);
        Ok(from.len())
    }

    pub(crate) fn resize_file(
        &mut self,
        context: &mut Context,
        ino: Ino,
        size: u64,
        backend: &mut dyn Backend,
    ) -> Result<(), Errno> {
        self.notify_file(context, ino, IN_MODIFY);
        if size > MAX_FILE_SIZE {
            return Err(Errno::EFBIG);
        }
        if let Some(mut file) = self.volume_file(ino, backend) {
            return file.resize(size);
        }
        self.cancel_move(ino, backend);
        let contents = self.memory_file(ino)?;
        contents.check_seals(size, 0)?;
        let object = contents.object;
        let old_size = contents.size;
        if let Some(object) = object {
            backend.resize_object(object, page_align_up(size)).map_err(|_| Errno::ENOSPC)?;
            self.objects.insert(object, SharedObject { is_file: true, len: page_align_up(size) });
            if size < old_size && !size.is_multiple_of(PAGE) {
                let zero_tail = vec![0; (PAGE - size % PAGE) as usize];
                backend.write_object(object, size, &zero_tail).map_err(|_| Errno::ENOSPC)?;
            }
        }
        let contents = self.memory_file(ino)?;
        let freed = contents.resize(size);
        self.vfs.account_pages(ino, 0, freed);
        Ok(())
    }

    /// Zeroes a range without changing the file's size, and frees the pages that it covers.
    ///
    /// Neither the root image nor a shared object can have holes, so their part of the range is overwritten.
    pub(crate) fn punch_hole(
        &mut self,
        context: &mut Context,
        ino: Ino,
        range: Range<u64>,
        backend: &mut dyn Backend,
    ) -> Result<(), Errno> {
        if let Some(mut file) = self.volume_file(ino, backend) {
            return file.punch_hole(range).inspect(|()| self.notify_file(context, ino, IN_MODIFY));
        }
        self.cancel_move(ino, backend);
        let max_len = context.config.max_memory;
        let contents = self.memory_file(ino)?;
        contents.check_seals(contents.size, SEAL_WRITES)?;
        let dense_len =
            if contents.object.is_some() { contents.size } else { page_align_up(contents.image.len() as u64) };
        let dense = range.start..range.end.min(dense_len).min(contents.size);
        let sparse = range.start.max(dense_len)..range.end;
        let len = dense.end.saturating_sub(dense.start);
        if len > max_len {
            return Err(Errno::EOPNOTSUPP);
        }
        let freed = contents.clear_pages(sparse);
        self.vfs.account_pages(ino, 0, freed);
        let mut page = [0; PAGE as usize];
        for (at, chunk) in page_chunks(dense.start, len as usize) {
            let bytes = &mut page[..chunk.len()];
            self.read_file(ino, at, bytes, backend)?;
            if bytes.iter().any(|&byte| byte != 0) {
                bytes.fill(0);
                self.write_file(context, ino, at, bytes, backend)?;
            }
        }
        self.notify_file(context, ino, IN_MODIFY);
        Ok(())
    }

    /// Moves a file's data into a shared object, unless it is already there.
    pub(crate) fn share_file(&mut self, ino: Ino, backend: &mut dyn Backend) -> Result<SharedMemoryId, Errno> {
        if let Some(object) = self.volume_object(ino, backend)? {
            return Ok(object);
        }
        self.cancel_move(ino, backend);
        let image = self.vfs.image.clone();
        if let Some(object) = self.memory_file(ino)?.object {
            return Ok(object);
        }
        let new_object_id = self.object_usage.allocate_id(&self.objects);
        let contents = self.memory_file(ino)?;
        let len = page_align_up(contents.size);
        backend.resize_object(new_object_id, len).map_err(|_| Errno::ENOMEM)?;
        let from_image = (*image).as_ref().get(contents.image.clone()).unwrap_or_default();
        let mut result = backend.load_object_from_image(new_object_id, contents.image.start as u64, from_image);
        for (index, page) in &contents.pages {
            result = result.and_then(|()| backend.write_object(new_object_id, index * PAGE, &page[..]));
        }
        if result.is_err() {
            backend.drop_object(new_object_id);
            return Err(Errno::ENOMEM);
        }
        let freed = contents.pages.len() as u64;
        contents.pages.clear();
        contents.image = 0..0;
        contents.object = Some(new_object_id);
        self.vfs.account_pages(ino, 0, freed);
        self.objects.insert(new_object_id, SharedObject { is_file: true, len });
        Ok(new_object_id)
    }

    /// Deletes files that are unlinked, closed and unmapped.
    pub(crate) fn reap_orphans(&mut self, context: &mut Context, backend: &mut dyn Backend) {
        if self.vfs.orphans.is_empty() {
            return;
        }
        let orphans = core::mem::take(&mut self.vfs.orphans);
        for ino in orphans {
            let Some(inode) = self.vfs.inodes.get(&ino) else { continue };
            let own_links = u32::from(inode.kind() == crate::fs::vfs::S_IFDIR);
            if inode.refs > 0 || inode.nlink > own_links || self.vfs.usage.of(ino).is_mapped() {
                continue;
            }
            self.notify_deleted(context, ino);
            self.cancel_move(ino, backend);
            self.vfs.linkable.remove(&ino);
            self.vfs.replace_xattrs(ino, BTreeMap::new());
            if let Some(mut file) = self.volume_file(ino, backend) {
                file.delete();
            }
            let pages = self.memory_file(ino).map_or(0, |contents| contents.pages.len() as u64);
            self.vfs.account_pages(ino, 0, pages);
            let Some(inode) = self.vfs.inodes.remove(&ino) else { continue };
            self.vfs.mark_deleted(ino, &inode.data);
            if let InodeData::File(contents) = inode.data
                && let Some(object) = contents.object()
            {
                self.objects.remove(&object);
                backend.drop_object(object);
            }
        }
    }
}

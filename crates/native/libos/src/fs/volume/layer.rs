//! The *writable layer*: a volume without metadata, which holds the data of files in the containers' root file systems.
//!
//! Such a file keeps its inode in memory, and its data stays there too while it is small. A write that makes it large
//! first *moves* the data to the layer. The layer starts blank and ends with the machine, so nothing waits for it to be
//! durable.
//!
//! A large file is moved in parts, into a *copy* without a name, whose blocks it gets at the end. Invariant: a change to
//! the file cancels its move.

use super::file::{VolumeFile, ZERO_PAGE};
use super::volume_of;
use crate::abi::Errno;
use crate::backend::{Backend, SharedMemoryId};
use crate::context::Context;
use crate::fs::FileSystem;
use crate::fs::contents::FileContents;
use crate::fs::vfs::{FIRST_MINOR, InodeData, S_IFREG, Vfs};
use crate::ids::Ino;
use crate::node::Node;
use crate::vma::PAGE;
use alloc::collections::BTreeMap;
use alloc::vec;
use pollux_volume::BlockMap;
use serde::{Deserialize, Serialize};

/// Files up to this size stay in memory, while all files there take less than the smaller of the next two limits.
const MAX_SMALL_FILE_BYTES: u64 = 256 << 10;
const MAX_SMALL_FILES_BYTES: u64 = 16 << 20;
const SMALL_FILES_MEMORY_DIVISOR: u64 = 32;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Move {
    copy: Ino,
    /// The copy has the data before this offset.
    offset: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Layer {
    /// Its index among the volumes.
    pub(crate) index: usize,
    moves: BTreeMap<Ino, Move>,
    /// The sizes of the small files that have been mapped in memory. Their pages cannot be counted.
    mapped_bytes: u64,
}

impl Layer {
    pub(crate) fn new(index: usize) -> Self {
        Self { index, moves: BTreeMap::new(), mapped_bytes: 0 }
    }
}

impl Vfs {
    pub(crate) fn is_layer(&self, index: usize) -> bool {
        self.layer.as_ref().is_some_and(|layer| layer.index == index)
    }

    /// Returns the volume or the layer that holds a file's data, for a file whose data is known not to be in memory.
    pub(super) fn disk_of_stored(&self, ino: Ino) -> Option<usize> {
        volume_of(ino).or(self.layer.as_ref().map(|layer| layer.index))
    }

    /// Returns the index of the volume that holds an inode, or of the layer if that holds its data.
    pub(crate) fn disk_of(&self, ino: Ino) -> Option<usize> {
        volume_of(ino).or_else(|| self.stored_data(ino).and(self.disk_of_stored(ino)))
    }

    /// Returns the index of the layer, if an inode is in a root file system that has one.
    pub(crate) fn layer_of(&self, ino: Ino) -> Option<usize> {
        let index = self.layer.as_ref()?.index;
        let inode = self.inodes.get(&ino)?;
        let is_memfd = matches!(&inode.data, InodeData::File(contents) if contents.is_memfd());
        let has_minor = |container| match self.mounts.root_of(container) {
            Node::File(root, _) => self.inodes.get(&root).is_some_and(|root| root.minor == inode.minor),
            _ => false,
        };
        (!is_memfd && (0..self.mounts.container_count()).any(has_minor)).then_some(index)
    }
}

/// Writes the pages of `bytes` that are not zeros. `offset` is the start of a page.
fn write_sparsely(file: &mut VolumeFile<'_>, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
    for (at, page) in (offset..).step_by(PAGE as usize).zip(bytes.chunks(PAGE as usize)) {
        if page != &ZERO_PAGE[..page.len()] {
            file.write(at, page)?;
        }
    }
    Ok(())
}

fn max_small_files_bytes(context: &Context) -> u64 {
    MAX_SMALL_FILES_BYTES.min(context.config.max_memory / SMALL_FILES_MEMORY_DIVISOR)
}

impl FileSystem {
    /// Like [`Self::move_to_layer`], for a shared mapping up to `end` that can write to the file.
    pub(crate) fn move_before_mapping(
        &mut self,
        context: &Context,
        ino: Ino,
        mut end: u64,
        backend: &mut dyn Backend,
    ) -> Result<(), Errno> {
        let is_first = self.memory_file(ino).is_ok() && self.contents(ino)?.object().is_none();
        if is_first && end <= MAX_SMALL_FILE_BYTES {
            let has_room = self.count_mapped_bytes(context, ino, end);
            end = if has_room { end } else { u64::MAX };
        }
        self.move_to_layer(context, ino, end, backend)
    }

    /// Counts more data in the object of a small file. Returns whether the file may stay in memory.
    fn count_mapped_bytes(&mut self, context: &Context, ino: Ino, bytes: u64) -> bool {
        if self.vfs.layer_of(ino).is_none() {
            return true;
        }
        let Some(layer) = &mut self.vfs.layer else { return true };
        layer.mapped_bytes = layer.mapped_bytes.saturating_add(bytes);
        layer.mapped_bytes <= max_small_files_bytes(context)
    }

    /// Like [`Self::move_before_mapping`], for a mapping that cannot write to the file. It too puts the written pages
    /// into an object, where they are no longer counted. Fails only with `WAIT_FOR_DISK`.
    pub(crate) fn move_written_pages(
        &mut self,
        context: &Context,
        ino: Ino,
        backend: &mut dyn Backend,
    ) -> Result<(), Errno> {
        let bytes = self.contents(ino).map_or(0, |contents| contents.private_pages() * PAGE);
        if bytes == 0 {
            return Ok(());
        }
        match self.move_before_mapping(context, ino, bytes, backend) {
            Err(Errno::WAIT_FOR_DISK) => Err(Errno::WAIT_FOR_DISK),
            // A file can be read even if the layer is full.
            _ => Ok(()),
        }
    }

    /// Moves a file to the layer if it should not be in memory once it has data up to `end`.
    ///
    /// Fails with `WAIT_FOR_DISK` until the move is complete, and as a write to the layer does.
    pub(crate) fn move_to_layer(
        &mut self,
        context: &Context,
        ino: Ino,
        end: u64,
        backend: &mut dyn Backend,
    ) -> Result<(), Errno> {
        let Ok(InodeData::File(contents @ FileContents::InMemory(_))) = self.vfs.get(ino).map(|inode| &inode.data)
        else {
            return Ok(());
        };
        let mut has_room = self.vfs.used_pages * PAGE < max_small_files_bytes(context) && !context.is_memory_short;
        let size = contents.size();
        let object = contents.object();
        let is_small = size.max(end) <= MAX_SMALL_FILE_BYTES;
        if is_small && object.is_some() && end > size {
            has_room &= self.count_mapped_bytes(context, ino, end - size);
        }
        if is_small && has_room {
            return Ok(());
        }
        let Some(index) = self.vfs.layer_of(ino) else { return Ok(()) };
        let mapped_object = if self.vfs.usage.of(ino).is_mapped() { object } else { None };
        if size <= self.max_write_bytes() {
            return self.move_at_once(index, ino, mapped_object, backend);
        }
        // The holes of a file that has been mapped can be found only by reading it.
        if mapped_object.is_some() || (object.is_some() && size > context.config.max_memory) {
            return Ok(());
        }
        self.move_in_parts(index, ino, size, backend)
    }

    /// Waits until the layer can take [`Self::max_write_bytes`] more.
    fn wait_for_room(&mut self, index: usize) -> Result<(), Errno> {
        self.wait_for_disk_growth(index)?;
        self.throttle_writes(index)
    }

    fn move_at_once(
        &mut self,
        index: usize,
        ino: Ino,
        mapped_object: Option<SharedMemoryId>,
        backend: &mut dyn Backend,
    ) -> Result<(), Errno> {
        let size = self.contents(ino)?.size();
        if size > 0 {
            self.wait_for_room(index)?;
        }
        if self.vfs.volumes[index].free_pages() < size.div_ceil(PAGE) {
            return Err(Errno::ENOSPC);
        }
        if let Some(object) = mapped_object {
            *self.contents(ino)? = FileContents::on_volume(size, BlockMap::default());
            let is_writable = self.vfs.usage.of(ino).is_mapped_writable();
            return self.volume_file(ino, backend).ok_or(Errno::EIO)?.adopt_object(object, is_writable);
        }
        let mut bytes = vec![0; size as usize];
        self.read_file(ino, 0, &mut bytes, backend)?;
        self.replace_memory_file(ino, BlockMap::default(), backend)?;
        write_sparsely(&mut self.volume_file(ino, backend).ok_or(Errno::EIO)?, 0, &bytes)
    }

    fn move_in_parts(&mut self, index: usize, ino: Ino, size: u64, backend: &mut dyn Backend) -> Result<(), Errno> {
        let result = self.copy_parts(index, ino, size, backend);
        if result.is_err_and(|errno| errno != Errno::WAIT_FOR_DISK) {
            self.cancel_move(ino, backend);
        }
        let copy = result?;
        let file = self.volume_file(copy, backend).ok_or(Errno::EIO)?;
        let blocks = core::mem::take(file.data.blocks_mut());
        self.cancel_move(ino, backend);
        self.replace_memory_file(ino, blocks, backend)
    }

    /// Continues a move, and returns the copy when all its blocks are on the disk.
    fn copy_parts(&mut self, index: usize, ino: Ino, size: u64, backend: &mut dyn Backend) -> Result<Ino, Errno> {
        let known = self.moves()?.get(&ino).copied();
        let Move { copy, mut offset } = known.unwrap_or_else(|| {
            let data = InodeData::File(FileContents::on_volume(size, BlockMap::default()));
            Move { copy: self.vfs.add(FIRST_MINOR, S_IFREG, data, 0), offset: 0 }
        });
        let mut buffer = vec![0; self.max_write_bytes() as usize];
        loop {
            self.moves()?.insert(ino, Move { copy, offset });
            let Some(start) = self.contents(ino)?.next_data(offset) else { break };
            self.wait_for_room(index)?;
            let len = self.read_file(ino, start, &mut buffer, backend)?;
            write_sparsely(&mut self.volume_file(copy, backend).ok_or(Errno::EIO)?, start, &buffer[..len])?;
            offset = start + len as u64;
        }
        if self.vfs.volumes[index].has_unwritten_data(copy) {
            self.request_commit(index);
            return Err(self.disks.list[index].error().unwrap_or(Errno::WAIT_FOR_DISK));
        }
        Ok(copy)
    }

    fn moves(&mut self) -> Result<&mut BTreeMap<Ino, Move>, Errno> {
        self.vfs.layer.as_mut().map(|layer| &mut layer.moves).ok_or(Errno::EIO)
    }

    /// Frees the memory of a file, which has `blocks` of the layer from now on.
    fn replace_memory_file(&mut self, ino: Ino, blocks: BlockMap, backend: &mut dyn Backend) -> Result<(), Errno> {
        let contents = self.contents(ino)?;
        let old = core::mem::replace(contents, FileContents::on_volume(contents.size(), blocks));
        self.vfs.account_pages(ino, 0, old.private_pages());
        if let Some(object) = old.object() {
            self.objects.remove(&object);
            backend.drop_object(object);
        }
        Ok(())
    }

    /// Deletes the copy of a file that is being moved. Call it before the file's data changes.
    pub(crate) fn cancel_move(&mut self, ino: Ino, backend: &mut dyn Backend) {
        let Some(Move { copy, .. }) = self.moves().ok().and_then(|moves| moves.remove(&ino)) else { return };
        if let Some(mut file) = self.volume_file(copy, backend) {
            file.delete();
        }
        self.vfs.inodes.remove(&copy);
    }
}

//! The changes and the space of a volume, and their encoding for a commit.
//!
//! Every modification marks the file as changed. A commit stores the file's current state, so marking too much is
//! harmless.

use super::cache::SlotState;
use super::paging::CHUNK_PAGES;
use super::{id_of, ino_of, volume_of};
use crate::VolumeConfig;
use crate::backend::{Backend, TaskId};
use crate::fs::FileSystem;
use crate::fs::contents::FileContents;
use crate::fs::vfs::{Inode, InodeData, Vfs};
use crate::ids::Ino;
use crate::vma::PAGE;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use pollux_volume::{Block, BlockMap, FileMetadata, Geometry, MAX_REQUEST_BLOCKS, Record, Transaction, VolumeWriter};
use serde::{Deserialize, Serialize};

/// The unwritten changes of one file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct FileChange {
    /// The fewest pages that the file has had, if it was truncated.
    kept_pages: Option<u64>,
    /// Pages that were written or became holes, from start to exclusive end.
    pages: BTreeMap<u64, u64>,
    /// Changed entries of a directory.
    names: BTreeSet<Vec<u8>>,
    has_new_xattrs: bool,
}

impl FileChange {
    pub(super) fn add_pages(&mut self, mut range: Range<u64>) {
        while let Some((&start, &end)) = self.pages.range(..=range.end).next_back()
            && end >= range.start
        {
            self.pages.remove(&start);
            range = start.min(range.start)..end.max(range.end);
        }
        self.pages.insert(range.start, range.end);
    }

    pub(super) fn truncate(&mut self, pages: u64) {
        self.kept_pages = Some(self.kept_pages.map_or(pages, |kept| kept.min(pages)));
    }

    fn page_ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.pages.iter().map(|(&start, &end)| start..end)
    }
}

/// The in-memory state of one volume.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct VolumeState {
    pub(crate) geometry: Geometry,
    pub(super) next_id: u64,
    /// The changes for the next commit, and those in the running one.
    changes: BTreeMap<Ino, FileChange>,
    committing: BTreeMap<Ino, FileChange>,
    /// The numbers of the blocks that `changes` have replaced or dropped.
    pub(super) released: Vec<Range<u64>>,
    pub(super) dirty_pages: u64,
    /// The number of directory entries in `changes`.
    changed_names: usize,
    /// The log has no inode from this number on.
    pub(super) first_unwritten_id: u64,
    pub(crate) resident: BTreeSet<Ino>,
    /// The files that a mapping may have changed since they were last scanned.
    pub(super) writably_mapped: BTreeSet<Ino>,
    /// How much of those files has been paged in since the last commit has started.
    pub(super) paged_in_bytes: u64,
    /// The tasks that have blocked in the middle of a write, unless they have exited.
    pub(crate) writers: BTreeMap<Ino, TaskId>,
    /// Pages in use, counting one extra page per file.
    pub(super) pages: u64,
    pub(crate) metadata_bytes: u64,
    /// By how many bytes the host lets the capacity grow.
    pub(super) headroom_bytes: u64,
    /// What fills the volume if it is new.
    pub(super) seed: Option<super::mount::Seed>,
    /// The start has erased an ephemeral volume, which has yet to be seeded.
    pub(super) is_erased: bool,
    /// The directory in memory with the host's files, if the volume stands for some.
    pub(super) host_files: Option<Ino>,
}

impl VolumeState {
    pub(crate) fn new(config: &VolumeConfig) -> Self {
        // A persistent volume has its geometry on the disk.
        let geometry = if config.is_layer { crate::config::initial_layer_geometry() } else { Geometry::default() };
        Self { geometry, ..Self::default() }
    }

    pub(super) fn may_be_dirty(&self) -> bool {
        !self.changes.is_empty() || !self.writably_mapped.is_empty()
    }

    /// Returns the number of inodes and directory entries that the next commit writes.
    pub(super) fn change_count(&self) -> usize {
        self.changes.len() + self.changed_names
    }

    pub(super) fn has_unwritten_data(&self, ino: Ino) -> bool {
        [&self.changes, &self.committing].iter().any(|set| set.get(&ino).is_some_and(|change| !change.pages.is_empty()))
    }

    /// Returns whether any of `pages` has a change that is not durable yet.
    pub(super) fn has_unwritten_pages(&self, ino: Ino, pages: &Range<u64>) -> bool {
        let overlaps = |change: &FileChange| {
            change.pages.range(..pages.end).next_back().is_some_and(|(_, &end)| end > pages.start)
        };
        [&self.changes, &self.committing].iter().any(|set| set.get(&ino).is_some_and(overlaps))
    }

    /// Returns the indices of a file's chunks that have such a change.
    pub(super) fn unwritten_chunks(&self, ino: Ino) -> BTreeSet<u64> {
        let changes = [&self.changes, &self.committing].into_iter().filter_map(|set| set.get(&ino));
        let ranges = changes.flat_map(FileChange::page_ranges);
        ranges.flat_map(|pages| pages.start / CHUNK_PAGES..pages.end.div_ceil(CHUNK_PAGES)).collect()
    }

    pub(super) fn free_pages(&self) -> u64 {
        (self.geometry.capacity / PAGE).saturating_sub(self.pages)
    }

    /// Marks a file as changed.
    pub(super) fn change(&mut self, ino: Ino) -> &mut FileChange {
        self.changes.entry(ino).or_default()
    }

    /// Accounts for `pages` that the caller is about to replace or remove.
    pub(super) fn release(&mut self, blocks: &BlockMap, pages: Range<u64>) {
        for (_, block) in blocks.range(pages) {
            let number = u64::from(block.number);
            self.pages -= 1;
            match self.released.last_mut() {
                _ if block == Block::DIRTY => self.dirty_pages -= 1,
                Some(last) if last.end == number => last.end += 1,
                _ => self.released.push(number..number + 1),
            }
        }
    }
}

impl Inode {
    /// Returns the on-disk attributes.
    pub(super) fn file_metadata(&self) -> FileMetadata {
        let size = match &self.data {
            InodeData::File(contents) => contents.size(),
            InodeData::Device(device) => device.number(),
            _ => 0,
        };
        let times = self.times.map(i64::cast_unsigned);
        let target = self.data.link_target().to_vec();
        FileMetadata { mode: self.mode, uid: self.uid, gid: self.gid, times, size, target }
    }
}

impl InodeData {
    fn link_target(&self) -> &[u8] {
        if let Self::Symlink(target) = self { target } else { &[] }
    }

    /// Returns the metadata that an inode with this data takes on a volume, in bytes.
    pub(crate) fn metadata_bytes(&self) -> u64 {
        pollux_volume::inode_bytes(self.link_target())
    }
}

impl Vfs {
    fn volume_mut(&mut self, ino: Ino) -> Option<&mut VolumeState> {
        self.volumes.get_mut(volume_of(ino)?)
    }

    /// Marks a file's attributes as possibly changed.
    pub(crate) fn mark_dirty(&mut self, ino: Ino) {
        if let Some(volume) = self.volume_mut(ino) {
            volume.change(ino);
        }
    }

    /// Records that a directory entry was added or removed.
    pub(crate) fn mark_entry_dirty(&mut self, directory: Ino, name: &[u8], is_added: bool) {
        let Some(volume) = self.volume_mut(directory) else { return };
        if volume.change(directory).names.insert(name.to_vec()) {
            volume.changed_names += 1;
        }
        let used = volume.metadata_bytes;
        let bytes = pollux_volume::name_bytes(name);
        volume.metadata_bytes = if is_added { used + bytes } else { used.saturating_sub(bytes) };
    }

    /// Records that the extended attributes of a file have changed, with their sizes in bytes.
    pub(crate) fn mark_xattrs_dirty(&mut self, ino: Ino, before: u64, after: u64) {
        let Some(volume) = self.volume_mut(ino) else { return };
        volume.change(ino).has_new_xattrs = true;
        volume.metadata_bytes = (volume.metadata_bytes + after).saturating_sub(before);
    }

    /// Records that an inode was deleted.
    pub(crate) fn mark_deleted(&mut self, ino: Ino, data: &InodeData) {
        let Some(volume) = self.volume_mut(ino) else { return };
        volume.change(ino);
        volume.pages -= 1;
        volume.metadata_bytes = volume.metadata_bytes.saturating_sub(data.metadata_bytes());
    }

    /// Returns how many more pages a file may allocate.
    pub(crate) fn free_pages(&self, ino: Ino) -> u64 {
        if let Some(volume) = self.disk_of(ino).and_then(|volume| self.volumes.get(volume)) {
            return volume.free_pages();
        }
        let tmpfs = self.inodes.get(&ino).and_then(|inode| self.mounts.tmpfs.get(&inode.minor));
        let own_limit = tmpfs.map_or(u64::MAX, |tmpfs| tmpfs.max_pages().saturating_sub(tmpfs.used_pages));
        self.max_pages.saturating_sub(self.used_pages).min(own_limit)
    }

    /// Returns the room for inodes, names and extended attributes on a file's volume, in bytes.
    pub(crate) fn free_metadata_bytes(&self, ino: Ino) -> u64 {
        let volume = volume_of(ino).and_then(|volume| self.volumes.get(volume));
        volume.map_or(u64::MAX, |volume| volume.geometry.max_metadata_bytes().saturating_sub(volume.metadata_bytes))
    }

    /// Allocates an inode number on the volume of `other`, if it is on one, and prepares `data` for it.
    pub(crate) fn allocate_ino_on_volume(&mut self, other: Ino, data: &mut InodeData) -> Option<Ino> {
        let volume = self.volume_mut(other)?;
        let ino = ino_of(volume_of(other)?, volume.next_id);
        volume.next_id += 1;
        volume.pages += 1;
        volume.metadata_bytes += data.metadata_bytes();
        volume.change(ino);
        if let InodeData::File(contents @ FileContents::InMemory(_)) = data {
            *contents = FileContents::on_volume(contents.size(), BlockMap::default());
        }
        Some(ino)
    }

    /// The records start with the inode, so they also apply to the log of a compaction that has not reached it.
    fn encode_change(&self, transaction: &mut Transaction, index: usize, ino: Ino, change: &FileChange) {
        let id = id_of(ino);
        let Some(inode) = self.inodes.get(&ino) else {
            if id < self.volumes[index].first_unwritten_id {
                transaction.push(&Record::Delete { id });
            }
            return;
        };
        let kept = change.kept_pages.unwrap_or(u64::MAX);
        transaction.push(&Record::File { id, kept, meta: inode.file_metadata() });
        if change.has_new_xattrs {
            transaction.push(&Record::Xattrs { id, xattrs: self.xattrs(ino).clone() });
        }
        match &inode.data {
            InodeData::Directory(directory) => {
                for name in change.names.iter() {
                    transaction.push(&match directory.entries.get(name) {
                        Some(target) => Record::Link { directory: id, name, id: id_of(target) },
                        None => Record::Unlink { directory: id, name },
                    });
                }
            }
            InodeData::File(FileContents::OnVolume { data, .. }) => {
                for pages in change.page_ranges() {
                    if data.blocks().first_missing(pages.clone()) < pages.end {
                        transaction.push(&Record::Hole { id, pages: pages.clone() });
                    }
                    transaction.push_blocks(id, data.blocks(), pages);
                }
            }
            _ => {}
        }
    }
}

impl FileSystem {
    /// Passes the dirty pages to `writer`, which must have blocks for them, and returns the transaction for all changes.
    /// Returns `None` if the backend has lost a page.
    pub(super) fn begin_commit(
        &mut self,
        index: usize,
        writer: &mut VolumeWriter,
        backend: &mut dyn Backend,
    ) -> Option<Transaction> {
        let changes = core::mem::take(&mut self.vfs.volumes[index].changes);
        let mut dirty = Vec::new();
        for (&ino, change) in &changes {
            let Some(file) = self.volume_file(ino, backend) else { continue };
            let blocks = change.page_ranges().flat_map(|pages| file.data.blocks().range(pages));
            dirty.extend(blocks.filter(|(_, block)| *block == Block::DIRTY).map(|(page, _)| (ino, page)));
        }
        // Scattered pages go to consecutive blocks, with one request.
        for pages in dirty.chunks(MAX_REQUEST_BLOCKS as usize) {
            let runs = || pages.chunk_by(|a, b| (a.0, a.1 + 1) == *b).map(|run| (run[0].0, run[0].1, run.len()));
            let mut data = vec![0; pages.len() * PAGE as usize];
            let mut rest = &mut data[..];
            for (ino, page, count) in runs() {
                let mut file = self.volume_file(ino, backend)?;
                let bytes = rest.split_off_mut(..count * PAGE as usize)?;
                file.read(page * PAGE, bytes).ok()?;
                file.set_hashes(page, bytes);
                file.cache.change_state(ino, page..page + count as u64, &[SlotState::Dirty], SlotState::Writing);
            }
            let mut blocks = writer.store(data).into_iter();
            for (ino, page, count) in runs() {
                self.volume_file(ino, backend)?.data.blocks_mut().set(page, blocks.by_ref().take(count));
            }
        }
        let mut transaction = Transaction::default();
        if !self.vfs.is_layer(index) {
            for (&ino, change) in changes.iter() {
                self.vfs.encode_change(&mut transaction, index, ino, change);
            }
        }
        let volume = &mut self.vfs.volumes[index];
        volume.committing = changes;
        volume.dirty_pages = 0;
        volume.changed_names = 0;
        volume.first_unwritten_id = volume.next_id;
        Some(transaction)
    }

    /// Lets the cache evict the pages of a commit that has succeeded.
    pub(super) fn end_commit(&mut self, index: usize, backend: &mut dyn Backend) {
        for (ino, change) in core::mem::take(&mut self.vfs.volumes[index].committing) {
            for pages in change.page_ranges() {
                self.disks.cache.change_state(ino, pages, &[SlotState::Writing], SlotState::Clean);
            }
        }
        self.disks.cache.shrink(backend);
    }
}

//! Dirty tracking for files on volumes.
//!
//! Every modification marks the file as dirty. Write-back stores the file's current state, so marking too much is
//! harmless. Writes through shared mappings cannot be observed, so those files are compared by page checksums
//! ([`Libos::scan_mapped_files`]).
//!
//! The high bits of an inode number identify its volume. [`super::volume`] schedules the writes. A *checkpoint* is a
//! full copy of a volume's files, written to compact its log.

use crate::backend::Backend;
use crate::fs::contents::FileContents;
use crate::fs::vfs::{Device, Directory, Inode, InodeData, ROOT, S_IFDIR, S_IFMT, S_IFSOCK, Vfs};
use crate::fs::xattr;
use crate::ids::Ino;
use crate::mm::address_space::{Backing, PAGE};
use crate::{Libos, VolumeConfig};
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use pollux_volume::{FileMetadata, Record, Transaction, VolumeTree};

/// Bit position of the volume index in an inode number.
const VOLUME_SHIFT: u32 = 48;
/// Maximum size of one data record.
const DATA_BYTES: usize = 256 << 10;
/// Approximate size of one checkpoint transaction.
const CHECKPOINT_TRANSACTION_BYTES: usize = 1 << 20;

/// Returns the index of the volume that holds an inode.
pub(crate) fn volume_of(ino: Ino) -> Option<usize> {
    ((ino >> VOLUME_SHIFT) as usize).checked_sub(1)
}

/// Returns an inode number without its volume bits.
pub(crate) fn id_of(ino: Ino) -> u64 {
    ino & ((1 << VOLUME_SHIFT) - 1)
}

pub(super) fn ino_of(volume: usize, id: u64) -> Ino {
    (volume as u64 + 1) << VOLUME_SHIFT | id
}

/// Returns the `st_dev` of a volume.
pub(crate) fn device(volume: usize) -> u64 {
    volume as u64 + 16
}

pub(crate) fn is_mount_point(ino: Ino) -> bool {
    volume_of(ino).is_some() && id_of(ino) == pollux_volume::ROOT
}

/// The unwritten changes of one file.
#[derive(Clone, Debug)]
struct DirtyFile {
    /// The smallest size since the last write-back.
    min_size: u64,
    /// Written byte ranges, from start to exclusive end.
    data: BTreeMap<u64, u64>,
    /// Changed entries of a directory.
    names: BTreeSet<Vec<u8>>,
    has_new_xattrs: bool,
}

impl Default for DirtyFile {
    fn default() -> Self {
        Self { min_size: u64::MAX, data: BTreeMap::new(), names: BTreeSet::new(), has_new_xattrs: false }
    }
}

impl DirtyFile {
    fn add_range(&mut self, mut range: Range<u64>) {
        while let Some((&start, &end)) = self.data.range(..=range.end).next_back()
            && end >= range.start
        {
            self.data.remove(&start);
            range = start.min(range.start)..end.max(range.end);
        }
        if !range.is_empty() {
            self.data.insert(range.start, range.end);
        }
    }
}

/// The unwritten changes of one volume.
#[derive(Clone, Debug, Default)]
pub(crate) struct DirtySet {
    files: BTreeMap<u64, DirtyFile>,
    /// Approximate number of dirty bytes.
    bytes: u64,
}

impl DirtySet {
    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.bytes += other.bytes;
        for (&id, change) in &other.files {
            let file = self.files.entry(id).or_default();
            file.min_size = file.min_size.min(change.min_size);
            change.data.iter().for_each(|(&start, &end)| file.add_range(start..end));
            file.has_new_xattrs |= change.has_new_xattrs;
            file.names.extend(change.names.iter().cloned());
        }
    }
}

/// The in-memory state of one volume.
#[derive(Debug, Default)]
pub(crate) struct VolumeState {
    next_id: u64,
    pub(crate) changes: DirtySet,
    /// The attributes last written for each file.
    on_disk: BTreeMap<u64, FileMetadata>,
    /// Page checksums of files with writable shared mappings.
    mapped_checksums: BTreeMap<u64, Vec<u64>>,
    /// Pages in use, counting one extra page per file.
    pub(crate) pages: u64,
    pub(crate) max_pages: u64,
    /// The root image's directory under the mount point, which seeds a new volume.
    covered_dir: Ino,
}

impl VolumeState {
    pub(crate) fn may_be_dirty(&self) -> bool {
        !self.changes.is_empty() || !self.mapped_checksums.is_empty()
    }

    /// Returns whether writers must wait for write-back.
    pub(crate) fn is_over_dirty_limit(&self) -> bool {
        self.changes.bytes > crate::fs::volume::MAX_DIRTY_BYTES
    }
}

/// Progress of a checkpoint.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CheckpointCursor {
    id: u64,
    /// `Some` once the inode is written, with the data offset reached.
    data_offset: Option<u64>,
}

impl Vfs {
    /// Mounts `volume` at `path`, which has no symbolic links.
    pub(crate) fn create_mount_point(&mut self, volume: &VolumeConfig, path: &[Vec<u8>], now_ns: u64) -> Option<()> {
        let (index, parts) = (self.volumes.len(), Vec::from_iter(path.iter().map(Vec::as_slice)));
        let covered_dir = crate::fs::image::create_directories(self, &parts, now_ns).ok()?;
        let ino = ino_of(index, pollux_volume::ROOT);
        let (name, parent) = parts.split_last()?;
        let parent = crate::fs::image::create_directories(self, parent, now_ns).ok()?;
        let old = self.inodes.get(&covered_dir)?;
        let inode_data = InodeData::Directory(Directory { parent, ..Directory::default() });
        let mount_point =
            Inode { nlink: 2, refs: 0, data: inode_data, times: old.times, xattrs: old.xattrs.clone(), ..*old };
        self.inodes.insert(ino, mount_point);
        self.directory_mut(parent).ok()?.entries.get_mut(*name)?.ino = ino;
        let max_pages = pollux_volume::capacity(volume.bytes) / PAGE;
        self.volumes.push(VolumeState { next_id: 2, pages: 1, max_pages, covered_dir, ..VolumeState::default() });
        Some(())
    }

    /// Marks a file dirty and returns its entry, or `None` if it is not on a volume.
    fn dirty_entry(&mut self, ino: Ino) -> Option<&mut DirtyFile> {
        let state = self.volumes.get_mut(volume_of(ino)?)?;
        Some(state.changes.files.entry(id_of(ino)).or_default())
    }

    /// Marks a file's attributes as possibly changed.
    pub(crate) fn mark_dirty(&mut self, ino: Ino) {
        let _ = self.dirty_entry(ino);
    }

    pub(crate) fn mark_entry_dirty(&mut self, directory: Ino, name: &[u8]) {
        if let Some(change) = self.dirty_entry(directory) {
            change.names.insert(name.to_vec());
        }
    }

    pub(crate) fn mark_data_dirty(&mut self, ino: Ino, range: Range<u64>) {
        if volume_of(ino).is_some() {
            let bytes = range.end - range.start;
            self.dirty_entry(ino).into_iter().for_each(|change| change.add_range(range.clone()));
            let state = volume_of(ino).and_then(|volume| self.volumes.get_mut(volume));
            state.into_iter().for_each(|state| state.changes.bytes += bytes);
        }
    }

    /// Marks a range that has become a hole. It adds no dirty bytes.
    pub(crate) fn mark_hole(&mut self, ino: Ino, range: Range<u64>) {
        if let Some(change) = self.dirty_entry(ino) {
            change.add_range(range);
        }
    }

    pub(crate) fn mark_xattrs_dirty(&mut self, ino: Ino) {
        if let Some(change) = self.dirty_entry(ino) {
            change.has_new_xattrs = true;
        }
    }

    pub(crate) fn mark_resized(&mut self, ino: Ino, size: u64) {
        if let Some(change) = self.dirty_entry(ino) {
            change.min_size = change.min_size.min(size);
        }
    }

    pub(crate) fn account_pages(&mut self, ino: Ino, before: u64, after: u64) {
        if let Some(state) = volume_of(ino).and_then(|volume| self.volumes.get_mut(volume)) {
            state.pages = (state.pages + after).saturating_sub(before);
        }
    }

    /// Returns how many more pages a file may allocate.
    pub(crate) fn free_pages(&self, ino: Ino) -> u64 {
        let remaining = |max: u64, pages: u64| max.saturating_sub(pages);
        let volume = volume_of(ino).and_then(|volume| self.volumes.get(volume));
        remaining(self.max_pages, self.used_pages)
            .min(volume.map_or(u64::MAX, |state| remaining(state.max_pages, state.pages)))
    }

    /// Allocates an inode number on the volume of `other`, if it is on one.
    pub(crate) fn allocate_ino_on_volume(&mut self, other: Ino) -> Option<Ino> {
        let index = volume_of(other)?;
        let state = self.volumes.get_mut(index)?;
        state.next_id += 1;
        state.pages += 1;
        Some(ino_of(index, state.next_id - 1))
    }

    /// Mounts a volume's files in the tree. Fails if they do not fit.
    pub(crate) fn load_volume(&mut self, index: usize, tree: VolumeTree) -> Result<(), &'static str> {
        let Some(state) = self.volumes.get_mut(index) else { return Err("no such volume") };
        if tree.nodes.is_empty() {
            return self.seed_from_image(index);
        }
        state.next_id = tree.next_id;
        state.on_disk = tree.nodes.iter().map(|(&id, node)| (id, node.meta.clone())).collect();
        let pages = tree.pages + tree.nodes.values().map(|node| xattr::page_count(&node.xattrs)).sum::<u64>();
        state.pages = pages + tree.nodes.len() as u64;
        self.used_pages += pages;
        if self.used_pages > self.max_pages {
            return Err("content exceeds the limit of half the machine's memory");
        }
        let mut names = Vec::new();
        for (id, node) in tree.nodes {
            let FileMetadata { mode, uid, gid, times, size, target } = node.meta;
            let inode_data = match mode & S_IFMT {
                S_IFDIR => InodeData::Directory(Directory::default()),
                crate::fs::vfs::S_IFREG => InodeData::File(FileContents::from_pages(size, node.pages)),
                crate::fs::vfs::S_IFLNK => InodeData::Symlink(target),
                crate::fs::vfs::S_IFIFO => InodeData::Pipe(None),
                S_IFSOCK => InodeData::Socket,
                _ => InodeData::Device(Device::from_number(size)),
            };
            names.extend(node.entries.into_iter().map(|(name, to)| (id, name, to)));
            self.install_inode(
                index,
                id,
                Inode {
                    mode,
                    uid,
                    gid,
                    nlink: 0,
                    refs: 0,
                    was_mapped: false,
                    times: times.map(u64::cast_signed),
                    birth_ns: None,
                    latest_entry: (0, 0),
                    xattrs: node.xattrs,
                    data: inode_data,
                },
            );
        }
        self.link_entries(index, names);
        Ok(())
    }

    /// Installs a volume's inode. The mount point keeps its existing links and references.
    fn install_inode(&mut self, index: usize, id: u64, mut inode: Inode) {
        let ino = ino_of(index, id);
        inode.nlink = u32::from(inode.kind() == S_IFDIR);
        if let (Some(mount_point), InodeData::Directory(directory)) = (self.inodes.get(&ino), &mut inode.data) {
            (inode.nlink, inode.refs) = (mount_point.nlink, mount_point.refs);
            directory.parent = self.directory(ino).map_or(ROOT, |mount_point| mount_point.parent);
        }
        self.inodes.insert(ino, inode);
    }

    fn link_entries(&mut self, index: usize, names: Vec<(u64, Vec<u8>, u64)>) {
        for (directory, name, id) in names {
            let (directory, ino) = (ino_of(index, directory), ino_of(index, id));
            let Some(child) = self.inodes.get_mut(&ino) else { continue };
            child.nlink += 1;
            if let InodeData::Directory(child) = &mut child.data {
                child.parent = directory;
                self.inodes.get_mut(&directory).into_iter().for_each(|directory| directory.nlink += 1);
            }
            if let Some(Inode { data: InodeData::Directory(parent_dir), .. }) = self.inodes.get_mut(&directory) {
                parent_dir.add(name, ino);
                let entry_position = (directory, parent_dir.last_position);
                self.inodes.entry(ino).and_modify(|child| child.latest_entry = entry_position);
            }
        }
    }

    /// Makes the workload's user the owner of each new, empty volume, so that the workload can write to it.
    pub(crate) fn chown_new_volumes(&mut self, uid: u32, gid: u32) {
        for covered_dir in self.volumes.iter().map(|state| state.covered_dir) {
            let Some(inode) = self.inodes.get_mut(&covered_dir) else { continue };
            let is_empty = matches!(&inode.data, InodeData::Directory(directory) if directory.entries.is_empty());
            if is_empty && inode.uid == 0 {
                (inode.uid, inode.gid) = (uid, gid);
            }
        }
    }

    /// Fills a new volume with the root image's files at its mount point.
    fn seed_from_image(&mut self, index: usize) -> Result<(), &'static str> {
        let covered_dir = self.volumes[index].covered_dir;
        let (mut ids, mut queue) =
            (BTreeMap::from([(covered_dir, pollux_volume::ROOT)]), VecDeque::from([covered_dir]));
        let (mut names, mut next, mut pages) = (Vec::new(), pollux_volume::ROOT + 1, 0);
        while let Some(old) = queue.pop_front() {
            let Some(mut inode) = self.inodes.remove(&old) else { continue };
            let id = ids[&old];
            match &mut inode.data {
                InodeData::Directory(directory) => {
                    for (name, entry) in core::mem::take(directory).entries {
                        let to = *ids.entry(entry.ino).or_insert_with(|| {
                            queue.push_back(entry.ino);
                            next += 1;
                            next - 1
                        });
                        self.mark_entry_dirty(ino_of(index, id), &name);
                        names.push((id, name, to));
                    }
                }
                InodeData::File(contents) => {
                    let size = contents.size;
                    pages += contents.page_count();
                    self.mark_data_dirty(ino_of(index, id), 0..size);
                }
                _ => {}
            }
            if !inode.xattrs.is_empty() {
                pages += xattr::page_count(&inode.xattrs);
                self.mark_xattrs_dirty(ino_of(index, id));
            }
            self.install_inode(index, id, inode);
            self.mark_dirty(ino_of(index, id));
        }
        self.link_entries(index, names);
        let state = &mut self.volumes[index];
        (state.next_id, state.pages) = (next, pages + ids.len() as u64);
        if state.pages > state.max_pages {
            Err("too small for the root image's files at the mount point")
        } else {
            Ok(())
        }
    }

    /// Returns the on-disk attributes of an inode.
    fn file_metadata(inode: &Inode) -> FileMetadata {
        let (size, target) = match &inode.data {
            InodeData::File(contents) => (contents.size, Vec::new()),
            InodeData::Symlink(target) => (0, target.clone()),
            InodeData::Device(device) => (device.number(), Vec::new()),
            _ => (0, Vec::new()),
        };
        FileMetadata {
            mode: inode.mode,
            uid: inode.uid,
            gid: inode.gid,
            times: inode.times.map(i64::cast_unsigned),
            size,
            target,
        }
    }
}

impl Libos {
    /// Encodes the current state of the dirty files. With `force_metadata`, includes unchanged attributes
    /// too.
    pub(crate) fn encode_changes(
        &mut self,
        index: usize,
        changes: &DirtySet,
        force_metadata: bool,
        backend: &mut dyn Backend,
    ) -> Transaction {
        let mut transaction = Transaction::default();
        for (&id, change) in &changes.files {
            let ino = ino_of(index, id);
            let Some(inode) = self.vfs.inodes.get(&ino) else {
                transaction.push(&Record::Delete { id });
                self.vfs.volumes[index].on_disk.remove(&id);
                continue;
            };
            let meta = Vfs::file_metadata(inode);
            let on_disk = &mut self.vfs.volumes[index].on_disk;
            if force_metadata || change.min_size != u64::MAX || on_disk.get(&id) != Some(&meta) {
                transaction.push(&Record::File { id, kept: change.min_size, meta: meta.clone() });
                on_disk.insert(id, meta.clone());
            }
            if change.has_new_xattrs {
                transaction.push(&Record::Xattrs { id, xattrs: inode.xattrs.clone() });
            }
            if let InodeData::Directory(directory) = &inode.data {
                for name in &change.names {
                    transaction.push(&match directory.entries.get(name) {
                        Some(entry) => Record::Link { directory: id, name, id: id_of(entry.ino) },
                        None => Record::Unlink { directory: id, name },
                    });
                }
            }
            for (&start, &end) in &change.data {
                self.encode_range(&mut transaction, ino, start..end.min(meta.size), backend);
            }
        }
        transaction
    }

    /// Encodes the data and the holes in a range of a file.
    fn encode_range(&mut self, transaction: &mut Transaction, ino: Ino, range: Range<u64>, backend: &mut dyn Backend) {
        let (id, mut offset) = (id_of(ino), range.start);
        while offset < range.end
            && let Ok(contents) = self.contents(ino)
        {
            let data_start = contents.next_data(offset).unwrap_or(range.end).min(range.end);
            if data_start > offset {
                transaction.push(&Record::Hole { id, offset, len: data_start - offset });
                offset = data_start;
                continue;
            }
            let data_end = contents.next_hole(offset..range.end.min(offset + DATA_BYTES as u64));
            let bytes = self.read_chunk(ino, offset, data_end, backend);
            transaction.push(&Record::Data { id, offset, bytes: &bytes });
            offset = data_end;
        }
    }

    /// Reads one data record's worth of a file, up to `end`.
    fn read_chunk(&mut self, ino: Ino, offset: u64, end: u64, backend: &mut dyn Backend) -> Vec<u8> {
        let mut bytes = vec![0; DATA_BYTES.min((end - offset) as usize)];
        // Unreadable data is stored as zeros.
        let _ = self.read_file(ino, offset, &mut bytes, backend);
        bytes
    }

    /// Marks changes as dirty again after a failed write.
    pub(crate) fn restore_dirty(&mut self, index: usize, changes: &DirtySet) {
        let state = &mut self.vfs.volumes[index];
        state.changes.merge(changes);
        changes.files.keys().for_each(|id| drop(state.on_disk.remove(id)));
        // The on-disk content of mapped files is now unknown.
        state.mapped_checksums.values_mut().for_each(Vec::clear);
    }

    /// Returns the next transaction of a checkpoint, or `None` when it is complete.
    pub(crate) fn next_checkpoint_transaction(
        &mut self,
        index: usize,
        cursor: &mut CheckpointCursor,
        backend: &mut dyn Backend,
    ) -> Option<Transaction> {
        let mut transaction = Transaction::default();
        while transaction.len() < CHECKPOINT_TRANSACTION_BYTES {
            let rest = ino_of(index, cursor.id)..ino_of(index + 1, 0);
            let Some((&ino, inode)) = self.vfs.inodes.range(rest).next() else { break };
            if cursor.id != id_of(ino) {
                *cursor = CheckpointCursor { id: id_of(ino), data_offset: None };
            }
            let Some(done) = cursor.data_offset else {
                transaction.push(&Record::File { id: cursor.id, kept: 0, meta: Vfs::file_metadata(inode) });
                if !inode.xattrs.is_empty() {
                    transaction.push(&Record::Xattrs { id: cursor.id, xattrs: inode.xattrs.clone() });
                }
                if let InodeData::Directory(directory) = &inode.data {
                    for (name, entry) in &directory.entries {
                        transaction.push(&Record::Link { directory: cursor.id, name, id: id_of(entry.ino) });
                    }
                }
                cursor.data_offset = Some(0);
                continue;
            };
            let next = match &inode.data {
                InodeData::File(contents) => contents.next_data(done).map(|at| (at, contents.size)),
                _ => None,
            };
            *cursor = match next {
                Some((at, size)) => {
                    let bytes = self.read_chunk(ino, at, size, backend);
                    // Skip zero pages to preserve holes.
                    for (offset, page) in (at..).step_by(PAGE as usize).zip(bytes.chunks(PAGE as usize)) {
                        if page.iter().any(|&byte| byte != 0) {
                            transaction.push(&Record::Data { id: cursor.id, offset, bytes: page });
                        }
                    }
                    CheckpointCursor { data_offset: Some(at + bytes.len() as u64), ..*cursor }
                }
                None => CheckpointCursor { id: cursor.id + 1, data_offset: None },
            };
        }
        (!transaction.is_empty()).then_some(transaction)
    }

    /// Starts tracking a file that has a writable shared mapping.
    pub(crate) fn track_mapped_file(&mut self, ino: Ino, backend: &mut dyn Backend) {
        let Some(state) = volume_of(ino).and_then(|index| self.vfs.volumes.get(index)) else { return };
        if !state.mapped_checksums.contains_key(&id_of(ino)) {
            let checksums = self.checksums(ino, backend);
            volume_of(ino).and_then(|index| self.vfs.volumes[index].mapped_checksums.insert(id_of(ino), checksums));
        }
    }

    fn checksums(&mut self, ino: Ino, backend: &mut dyn Backend) -> Vec<u64> {
        let size = self.vfs.stat(ino).map_or(0, |stat| stat.size);
        let mut page = [0; PAGE as usize];
        let mut checksums = Vec::with_capacity(size.div_ceil(PAGE) as usize);
        for at in (0..size).step_by(PAGE as usize) {
            let read = self.read_file(ino, at, &mut page, backend).unwrap_or(0);
            page[read..].fill(0);
            checksums.push(pollux_volume::checksum(&page));
        }
        checksums
    }

    /// Marks the pages that were modified through shared mappings.
    pub(crate) fn scan_mapped_files(&mut self, index: usize, backend: &mut dyn Backend) {
        let ids: Vec<u64> = self.vfs.volumes[index].mapped_checksums.keys().copied().collect();
        for id in ids {
            let ino = ino_of(index, id);
            let after = self.checksums(ino, backend);
            let before = self.vfs.volumes[index].mapped_checksums.get(&id).cloned().unwrap_or_default();
            for (page, checksum) in after.iter().enumerate() {
                if before.get(page) != Some(checksum) {
                    self.vfs.mark_data_dirty(ino, page as u64 * PAGE..(page as u64 + 1) * PAGE);
                }
            }
            let may_write = |space: &crate::mm::address_space::AddressSpace| {
                space.vmas.iter().any(|(_, vma)| {
                    let is_same_file = vma.file.is_some_and(|(file, _)| file == ino);
                    is_same_file && vma.protection.write && matches!(vma.backing, Backing::Shared(..))
                })
            };
            if self.spaces.values().any(may_write) {
                self.vfs.volumes[index].mapped_checksums.insert(id, after);
            } else {
                self.vfs.volumes[index].mapped_checksums.remove(&id);
            }
        }
    }
}

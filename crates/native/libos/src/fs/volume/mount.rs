//! Loads a volume's files into memory, and seeds a new volume from the root image, as Docker does.
//!
//! An ephemeral volume is erased in one commit and seeded in the next, because only then are its old blocks free.

use super::{ino_of, minor};
use crate::backend::Backend;
use crate::context::Context;
use crate::fs::FileSystem;
use crate::fs::contents::FileContents;
use crate::fs::vfs::{Device, FIRST_MINOR, Inode, InodeData, S_IFDIR, S_IFMT, S_IFSOCK, Vfs};
use crate::ids::Ino;
use crate::vma::{PAGE, page_align_up};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use linux_raw_sys::general::S_ISGID;
use pollux_volume::{BlockMap, Entries, FileMetadata, MAX_REQUEST_BLOCKS, VolumeTree, VolumeWriter};
use serde::{Deserialize, Serialize};

const TOO_SMALL: &str = "too small for the root image's files at the mount point";
/// The permissions of an ephemeral volume that no image fills, which are those of Kubernetes' `emptyDir`.
const EPHEMERAL_MODE: u32 = 0o777;

/// A mount from which a new volume gets its first content and its owner.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Seed {
    container: usize,
    /// The directory of the container's image that the mount covers.
    directory: Option<Ino>,
}

impl Vfs {
    fn has_entries(&self, directory: Option<Ino>) -> bool {
        directory.and_then(|ino| self.directory(ino).ok()).is_some_and(|directory| !directory.entries.is_empty())
    }

    /// Proposes a mount as the seed of a volume. The first that covers any files wins, or else the first of all.
    pub(crate) fn offer_seed(&mut self, index: usize, container: usize, directory: Option<Ino>) {
        let is_better = |old: Seed| !self.has_entries(old.directory) && self.has_entries(directory);
        if self.volumes[index].seed.is_none_or(is_better) {
            self.volumes[index].seed = Some(Seed { container, directory });
        }
    }

    fn load_volume(&mut self, index: usize, tree: VolumeTree) {
        let volume = &mut self.volumes[index];
        volume.next_id = tree.next_id;
        volume.first_unwritten_id = tree.next_id;
        volume.pages = tree.used_pages();
        volume.metadata_bytes = tree.metadata_bytes();
        let mut directories = Vec::new();
        for (id, mut node) in tree.nodes.into_entries() {
            let ino = ino_of(index, id);
            if !node.xattrs().is_empty() {
                self.xattrs.insert(ino, node.take_xattrs());
            }
            if node.is_directory() {
                directories.push((ino, node.take_entries()));
            }
            let FileMetadata { mode, uid, gid, times, size, target } = node.meta;
            let inode_data = match mode & S_IFMT {
                S_IFDIR => InodeData::empty_directory(),
                crate::fs::vfs::S_IFREG => InodeData::File(FileContents::on_volume(size, node.blocks)),
                crate::fs::vfs::S_IFLNK => InodeData::Symlink(target.into()),
                crate::fs::vfs::S_IFIFO => InodeData::Pipe(None),
                S_IFSOCK => InodeData::Socket,
                _ => InodeData::Device(Device::from_number(size)),
            };
            self.install_inode(
                index,
                id,
                Inode {
                    mode,
                    uid,
                    gid,
                    nlink: 0,
                    minor: minor(index),
                    refs: 0,
                    times: times.map(u64::cast_signed),
                    birth_ns: None,
                    latest_entry: (0, 0),
                    data: inode_data,
                },
            );
        }
        for (directory, entries) in directories {
            self.install_entries(index, directory, entries);
        }
    }

    /// Installs a volume's inode, without any entry that leads to it.
    fn install_inode(&mut self, index: usize, id: u64, mut inode: Inode) {
        let ino = ino_of(index, id);
        inode.nlink = u32::from(inode.kind() == S_IFDIR);
        inode.minor = minor(index);
        inode.refs = 0;
        inode.latest_entry = (0, 0);
        if let (pollux_volume::ROOT, InodeData::Directory(directory)) = (id, &mut inode.data) {
            inode.nlink = 2;
            directory.parent = ino;
        }
        self.inodes.insert(ino, inode);
    }

    /// Fills an empty directory with `entries`, which have the inode numbers of the volume's log.
    fn install_entries(&mut self, index: usize, directory: Ino, mut entries: Entries) {
        for id in entries.ids_mut() {
            *id = ino_of(index, *id);
        }
        let mut subdirectories = 0;
        for (position, entry) in entries.iter_from(0) {
            let Some(child) = self.inodes.get_mut(&entry.id) else { continue };
            child.nlink += 1;
            child.latest_entry = (directory, position);
            if let InodeData::Directory(child) = &mut child.data {
                child.parent = directory;
                subdirectories += 1;
            }
        }
        if let Some(Inode { data: InodeData::Directory(parent), nlink, .. }) = self.inodes.get_mut(&directory) {
            parent.entries = entries;
            *nlink += subdirectories;
        }
    }
}

impl FileSystem {
    /// Loads `tree`, and applies the changes of the host's files. New files can be read only after the next commit.
    pub(super) fn mount_volume(
        &mut self,
        context: &mut Context,
        index: usize,
        tree: VolumeTree,
        writer: &mut VolumeWriter,
        backend: &mut dyn Backend,
    ) -> Result<(), String> {
        self.vfs.volumes[index].geometry = writer.geometry();
        if tree.nodes.is_empty() {
            self.seed_volume(context, index, writer, backend)?;
        } else if context.config.volumes[index].is_ephemeral {
            self.vfs.load_volume(index, tree);
            self.erase_volume(context, index, backend);
            return Ok(());
        } else {
            self.vfs.load_volume(index, tree);
        }
        self.apply_host_files(context, index, writer, backend)
    }

    /// Removes all files but the root. [`Self::seed_erased_volume`] must follow the next commit.
    fn erase_volume(&mut self, context: &mut Context, index: usize, backend: &mut dyn Backend) {
        let root = ino_of(index, pollux_volume::ROOT);
        self.vfs.remove_files_below(root, context.wall_clock());
        self.vfs.replace_xattrs(root, BTreeMap::new());
        self.reap_orphans(context, backend);
        self.vfs.volumes[index].is_erased = true;
    }

    /// Makes a volume whose erasure is durable like a new one.
    pub(super) fn seed_erased_volume(
        &mut self,
        context: &mut Context,
        index: usize,
        writer: &mut VolumeWriter,
        backend: &mut dyn Backend,
    ) -> Result<(), String> {
        let volume = &mut self.vfs.volumes[index];
        volume.is_erased = false;
        // The seed replaces the root, and counts it again.
        volume.pages = 0;
        volume.metadata_bytes = 0;
        self.seed_volume(context, index, writer, backend)?;
        self.apply_host_files(context, index, writer, backend)
    }

    /// Gives a volume without files its root, and the image's files at its mount point.
    fn seed_volume(
        &mut self,
        context: &Context,
        index: usize,
        writer: &mut VolumeWriter,
        backend: &mut dyn Backend,
    ) -> Result<(), &'static str> {
        let in_image = self.vfs.volumes[index].seed.and_then(|seed| seed.directory);
        let directory = in_image.unwrap_or_else(|| self.vfs.add_root(FIRST_MINOR, context.wall_clock()));
        self.seed_from_image(index, directory, writer, backend)?;
        if in_image.is_some() || !context.config.volumes[index].is_ephemeral {
            self.set_owner_of_new_volume(index);
        } else if let Ok(root) = self.vfs.get_mut(ino_of(index, pollux_volume::ROOT)) {
            root.mode = S_IFDIR | EPHEMERAL_MODE;
        }
        Ok(())
    }

    /// Gives a new volume the owner and the mode of the host's directory, if it stands for one. If it is empty, the
    /// container's user must be able to write to it.
    fn set_owner_of_new_volume(&mut self, index: usize) {
        let root = ino_of(index, pollux_volume::ROOT);
        let volume = &self.vfs.volumes[index];
        let user = volume.seed.and_then(|seed| self.container_owners.get(&seed.container)).copied().unwrap_or((0, 0));
        let is_empty = !self.vfs.has_entries(Some(root)) && !self.vfs.has_entries(volume.host_files);
        let on_host = volume.host_files.and_then(|ino| self.permissions(ino).ok());
        let Ok(inode) = self.vfs.get_mut(root) else { return };
        if let Some(on_host) = on_host {
            inode.mode = on_host.mode;
            inode.uid = on_host.uid;
            inode.gid = on_host.gid;
        }
        if is_empty && (inode.uid == 0 || (on_host.is_some() && user.0 != 0)) {
            inode.uid = user.0;
            // A set-group-ID directory is meant to be shared through its group, as with Kubernetes' `fsGroup`.
            if inode.mode & S_ISGID == 0 {
                inode.gid = user.1;
            }
        }
    }

    /// Fills a new volume with the files in `covered_dir`.
    fn seed_from_image(
        &mut self,
        index: usize,
        covered_dir: Ino,
        writer: &mut VolumeWriter,
        backend: &mut dyn Backend,
    ) -> Result<(), &'static str> {
        let mut ids = BTreeMap::from([(covered_dir, pollux_volume::ROOT)]);
        let mut queue = VecDeque::from([covered_dir]);
        let mut directories = Vec::new();
        let mut next = pollux_volume::ROOT + 1;
        while let Some(old) = queue.pop_front() {
            let id = ids[&old];
            let blocks = self.store_image_file(old, writer, backend)?;
            let Some(mut inode) = self.vfs.inodes.get(&old).cloned() else { continue };
            let ino = ino_of(index, id);
            let volume = &mut self.vfs.volumes[index];
            volume.pages += blocks.len() + 1;
            volume.metadata_bytes += inode.data.metadata_bytes();
            volume.change(ino).add_pages(0..blocks.len());
            if volume.pages * PAGE > volume.geometry.capacity || self.vfs.free_metadata_bytes(ino) == 0 {
                return Err(TOO_SMALL);
            }
            match &mut inode.data {
                InodeData::Directory(directory) => {
                    let mut entries = Entries::new();
                    for entry in &core::mem::take(directory).entries {
                        let to = *ids.entry(entry.id).or_insert_with(|| {
                            queue.push_back(entry.id);
                            next += 1;
                            next - 1
                        });
                        self.vfs.mark_entry_dirty(ino, &entry.name, true);
                        entries.insert(&entry.name, to);
                    }
                    directories.push((ino, entries));
                }
                InodeData::File(contents) => *contents = FileContents::on_volume(contents.size(), blocks),
                _ => {}
            }
            self.vfs.install_inode(index, id, inode);
            self.vfs.replace_xattrs(ino, self.vfs.xattrs(old).clone());
        }
        for (directory, entries) in directories {
            self.vfs.install_entries(index, directory, entries);
        }
        self.vfs.volumes[index].next_id = next;
        Ok(())
    }

    /// Copies the data of a file in memory to new blocks.
    pub(super) fn store_image_file(
        &mut self,
        ino: Ino,
        writer: &mut VolumeWriter,
        backend: &mut dyn Backend,
    ) -> Result<BlockMap, &'static str> {
        let mut blocks = BlockMap::default();
        let len = self.contents(ino).map_or(0, |contents| page_align_up(contents.size()));
        if len / PAGE > writer.free_blocks() {
            return Err(TOO_SMALL);
        }
        for offset in (0..len).step_by((MAX_REQUEST_BLOCKS * PAGE) as usize) {
            let mut data = vec![0; (len - offset).min(MAX_REQUEST_BLOCKS * PAGE) as usize];
            self.read_file(ino, offset, &mut data, backend).map_err(|_| "a file of the root image cannot be read")?;
            blocks.set(offset / PAGE, writer.store(data));
        }
        Ok(blocks)
    }
}

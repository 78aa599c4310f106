//! Mounts a volume's files in the tree, and seeds a new volume from the root image, as Docker does.

use super::ino_of;
use super::writeback::VolumeState;
use crate::Libos;
use crate::backend::Backend;
use crate::fs::contents::FileContents;
use crate::fs::vfs::{Device, Directory, Inode, InodeData, ROOT, S_IFDIR, S_IFMT, S_IFSOCK, Vfs};
use crate::ids::Ino;
use crate::mm::address_space::{PAGE, page_align_up};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec;
use alloc::vec::Vec;
use pollux_volume::{BlockMap, FileMetadata, MAX_REQUEST_BLOCKS, VolumeTree, VolumeWriter, xattr_bytes};

const TOO_SMALL: &str = "too small for the root image's files at the mount point";

impl Vfs {
    /// Creates the mount point of the next volume at `path`, which has no symbolic links.
    pub(crate) fn create_mount_point(&mut self, path: &[Vec<u8>], now_ns: u64) -> Option<()> {
        let index = self.volumes.len();
        let parts = Vec::from_iter(path.iter().map(Vec::as_slice));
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
        let mut volume = VolumeState::default();
        volume.covered_dir = covered_dir;
        self.volumes.push(volume);
        Some(())
    }

    fn load_volume(&mut self, index: usize, tree: VolumeTree) {
        let volume = &mut self.volumes[index];
        volume.next_id = tree.next_id;
        volume.pages = tree.used_pages();
        volume.metadata_bytes = tree.metadata_bytes();
        volume.on_disk = tree.nodes.iter().map(|(&id, node)| (ino_of(index, id), node.meta.clone())).collect();
        let mut names = Vec::new();
        for (id, node) in tree.nodes {
            let FileMetadata { mode, uid, gid, times, size, target } = node.meta;
            let inode_data = match mode & S_IFMT {
                S_IFDIR => InodeData::Directory(Directory::default()),
                crate::fs::vfs::S_IFREG => InodeData::File(FileContents::on_volume(size, node.blocks)),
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
    }

    /// Installs a volume's inode. The mount point keeps its existing links and references.
    fn install_inode(&mut self, index: usize, id: u64, mut inode: Inode) {
        let ino = ino_of(index, id);
        inode.nlink = u32::from(inode.kind() == S_IFDIR);
        if let (Some(mount_point), InodeData::Directory(directory)) = (self.inodes.get(&ino), &mut inode.data) {
            inode.nlink = mount_point.nlink;
            inode.refs = mount_point.refs;
            directory.parent = self.directory(ino).map_or(ROOT, |mount_point| mount_point.parent);
        }
        self.inodes.insert(ino, inode);
    }

    fn link_entries(&mut self, index: usize, names: Vec<(u64, Vec<u8>, u64)>) {
        for (directory, name, id) in names {
            let directory = ino_of(index, directory);
            let ino = ino_of(index, id);
            let Some(child) = self.inodes.get_mut(&ino) else { continue };
            child.nlink += 1;
            if let InodeData::Directory(child) = &mut child.data {
                child.parent = directory;
                if let Some(directory) = self.inodes.get_mut(&directory) {
                    directory.nlink += 1;
                }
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
                inode.uid = uid;
                inode.gid = gid;
            }
        }
    }
}

impl Libos {
    /// Mounts `tree`. If the volume is new, its files can be read only after the next commit.
    pub(super) fn mount_volume(
        &mut self,
        index: usize,
        tree: VolumeTree,
        writer: &mut VolumeWriter,
        backend: &mut dyn Backend,
    ) -> Result<(), &'static str> {
        self.vfs.volumes[index].geometry = writer.geometry();
        if tree.nodes.is_empty() {
            return self.seed_from_image(index, writer, backend);
        }
        self.vfs.load_volume(index, tree);
        Ok(())
    }

    /// Fills a new volume with the root image's files at its mount point.
    fn seed_from_image(
        &mut self,
        index: usize,
        writer: &mut VolumeWriter,
        backend: &mut dyn Backend,
    ) -> Result<(), &'static str> {
        let covered_dir = self.vfs.volumes[index].covered_dir;
        let mut ids = BTreeMap::from([(covered_dir, pollux_volume::ROOT)]);
        let mut queue = VecDeque::from([covered_dir]);
        let mut names = Vec::new();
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
                    for (name, entry) in core::mem::take(directory).entries {
                        let to = *ids.entry(entry.ino).or_insert_with(|| {
                            queue.push_back(entry.ino);
                            next += 1;
                            next - 1
                        });
                        self.vfs.mark_entry_dirty(ino, &name, true);
                        names.push((id, name, to));
                    }
                }
                InodeData::File(contents) => *contents = FileContents::on_volume(contents.size, blocks),
                _ => {}
            }
            if !inode.xattrs.is_empty() {
                self.vfs.mark_xattrs_dirty(ino, 0, xattr_bytes(&inode.xattrs));
            }
            self.vfs.install_inode(index, id, inode);
        }
        self.vfs.link_entries(index, names);
        self.vfs.volumes[index].next_id = next;
        Ok(())
    }

    fn store_image_file(
        &mut self,
        ino: Ino,
        writer: &mut VolumeWriter,
        backend: &mut dyn Backend,
    ) -> Result<BlockMap, &'static str> {
        let mut blocks = BlockMap::default();
        let len = self.contents(ino).map_or(0, |contents| page_align_up(contents.size));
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

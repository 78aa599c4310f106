//! The file system, open files, pipes and readiness notification.

mod acl;
pub(crate) mod attributes;
pub(crate) mod block_statistics;
pub(crate) mod contents;
pub(crate) mod directory;
pub(crate) mod dnotify;
pub(crate) mod elf;
pub(crate) mod epoll;
pub(crate) mod file;
pub(crate) mod image;
pub(crate) mod inotify;
pub(crate) mod lease;
pub(crate) mod locks;
pub(crate) mod mount;
mod namespace;
pub(crate) mod objects;
pub(crate) mod open;
pub(crate) mod orbit_port;
pub(crate) mod path;
pub(crate) mod permission;
pub(crate) mod pipe;
pub(crate) mod populate;
mod proc;
pub(crate) mod sigio;
pub(crate) mod stat;
pub(crate) mod tree;
pub(crate) mod usage;
pub(crate) mod user;
pub(crate) mod vfs;
pub(crate) mod volume;
pub(crate) mod xattr;

use crate::backend::{Backend, SharedMemoryId};
use crate::config::{LibosConfig, RootImage};
use crate::context::Context;
use crate::fs::block_statistics::BlockStatistics;
use crate::fs::epoll::Epolls;
use crate::fs::file::OpenFiles;
use crate::fs::image::RootImageError;
use crate::fs::inotify::Inotify;
use crate::fs::locks::Locks;
use crate::fs::objects::ObjectUsage;
use crate::fs::pipe::Pipe;
use crate::fs::populate::SystemEntry;
use crate::fs::vfs::Vfs;
use crate::fs::volume::disk::Disks;
use crate::ids::{Ino, PipeId};
use crate::node::Node;
use crate::table::Table;
use crate::vma::SharedObject;
use alloc::collections::{BTreeMap, VecDeque};
use serde::{Deserialize, Serialize};

/// All inodes, volumes and open files. As on Linux, shared memory belongs to the file system too.
#[derive(Serialize, Deserialize)]
pub(crate) struct FileSystem {
    vfs: Vfs,
    disks: Disks,
    block_statistics: BlockStatistics,
    /// Shared memory objects.
    objects: BTreeMap<SharedMemoryId, SharedObject>,
    object_usage: ObjectUsage,
    files: OpenFiles,
    locks: Locks,
    pipes: Table<Pipe, PipeId>,
    epolls: Epolls,
    inotify: Inotify,
    #[serde(with = "crate::serde_support::byte_queue")]
    orbit_input: VecDeque<u8>,
    /// The user and the group of each container whose user has been looked up.
    container_owners: BTreeMap<usize, (u32, u32)>,
}

impl FileSystem {
    /// Builds the file system of each container. Fails if an archive cannot be loaded, or a mount cannot be attached.
    pub(crate) fn new(config: &LibosConfig, system_files: &[SystemEntry<'_>]) -> Result<Self, RootImageError> {
        Ok(Self {
            vfs: Vfs::new(config, system_files)?,
            disks: Disks::new(config),
            block_statistics: BlockStatistics::new(&config.volumes),
            objects: BTreeMap::new(),
            object_usage: ObjectUsage::default(),
            files: OpenFiles::default(),
            locks: Locks::default(),
            pipes: Table::default(),
            epolls: Epolls::default(),
            inotify: Inotify::default(),
            orbit_input: VecDeque::new(),
            container_owners: BTreeMap::new(),
        })
    }

    /// Returns the inodes, directories and mounts.
    #[inline]
    pub(crate) fn vfs(&self) -> &Vfs {
        &self.vfs
    }

    /// Keeps a node's inode until [`Self::release_node`], even if it loses its last name.
    pub(crate) fn acquire_node(&mut self, node: Node) {
        self.vfs.acquire(node);
    }

    pub(crate) fn release_node(&mut self, node: Node) {
        self.vfs.release(node);
    }

    /// Keeps an inode until [`Self::release_inode`], even if it loses its last name.
    pub(crate) fn acquire_inode(&mut self, ino: Ino) {
        self.vfs.acquire_inode(ino);
    }

    pub(crate) fn release_inode(&mut self, ino: Ino) {
        self.vfs.release_inode(ino);
    }

    /// Sets the times of a file's last modification and change to now.
    pub(crate) fn touch(&mut self, context: &Context, ino: Ino) {
        self.vfs.touch(ino, context.wall_clock());
    }

    /// Lets the host write through read-only mounts, or ends that.
    pub(crate) fn set_host_writing(&mut self, is_writing: bool) {
        self.vfs.mounts.is_host_writing = is_writing;
    }

    /// Notes the user and the group of a container, who own the new volumes that it mounts.
    pub(crate) fn set_container_owner(&mut self, container: usize, owner: (u32, u32)) {
        self.container_owners.insert(container, owner);
    }

    /// Mounts the volumes of a container, once they have been loaded.
    pub(crate) fn attach_volumes(&mut self, context: &Context, container: usize) -> Result<(), RootImageError> {
        self.vfs.attach_volumes(container, context.wall_clock())
    }

    /// Empties the tmpfs mounts of a container that starts again.
    pub(crate) fn clear_tmpfs(&mut self, context: &mut Context, container: usize, backend: &mut dyn Backend) {
        self.vfs.clear_tmpfs(container, context.wall_clock());
        self.reap_orphans(context, backend);
    }

    /// Supplies the root image, which a serialized state lacks.
    pub(crate) fn set_root_image(&mut self, root: RootImage) {
        self.vfs.image = root;
    }

    /// Hashes the number of pages in memory, and the progress of each volume.
    pub(crate) fn hash_files(&self) -> u64 {
        self.vfs.used_pages ^ self.disks.state_hash().rotate_left(32)
    }
}

#[cfg(test)]
mod tests {
    use crate::abi::Errno;
    use crate::context::Event;
    use crate::fs::file::{FileKind, O_RDONLY, O_WRONLY};
    use crate::fs::locks::{END_OF_FILE, Lock, LockOwner};
    use crate::testing::{context, events, file_system, tasks};
    use crate::wait_queue::{Readiness, WaitKey};
    use alloc::vec::Vec;

    #[test]
    fn pipe_announces_data_and_the_end_of_its_last_writer() {
        let mut context = context();
        let mut fs = file_system(&context);
        let id = fs.new_pipe(&tasks(0)).unwrap();
        fs.open_pipe(&mut context, id, O_RDONLY).unwrap();
        let writer = fs.open_pipe(&mut context, id, O_WRONLY).unwrap();
        events(&mut context);
        assert_eq!(fs.take_from_pipe(&mut context, id, 8), Ok(None));
        assert_eq!(fs.put_into_pipe(&mut context, id, b"ab", false), Ok(2));
        fs.release_own_object(&mut context, &writer);
        let key = WaitKey::Pipe(id);
        assert_eq!(events(&mut context), [Event::Ready(key, Readiness::IN), Event::Ready(key, Readiness::ALL)]);
        assert_eq!(fs.take_from_pipe(&mut context, id, 8), Ok(Some(b"ab".to_vec())));
        assert_eq!(fs.take_from_pipe(&mut context, id, 8), Ok(Some(Vec::new())));
    }

    #[test]
    fn only_the_last_reference_closes_a_file_and_drops_its_lock() {
        let mut context = context();
        let tasks = tasks(0);
        let mut fs = file_system(&context);
        let file = fs.open_memfd(&mut context, &tasks, b"m", false).unwrap();
        let target = fs.lock_target(&context, &tasks, file).unwrap();
        let held = Lock { owner: LockOwner::OpenFile(file), is_write: true, range: 0..END_OF_FILE };
        let other = Lock { owner: LockOwner::Process(1), ..held.clone() };
        fs.set_lock(&mut context, &tasks, target, &held, true).unwrap();
        fs.hold_file(file);
        assert_eq!(fs.drop_reference(&mut context, &tasks, file), None);
        assert!(fs.conflicting_lock(target, &other).is_some());
        assert!(matches!(fs.drop_reference(&mut context, &tasks, file), Some(FileKind::File(_))));
        assert!(fs.conflicting_lock(target, &other).is_none());
        assert_eq!(fs.lock_target(&context, &tasks, file), Err(Errno::EBADF));
    }
}

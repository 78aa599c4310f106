//! The mount table, and the paths that lead through it. Mounts do not change once the containers have started.
//!
//! A mount shows an inode, and what lies below it, in place of a directory entry of another mount. Several mounts can
//! show the same inodes, so a [`Node`] names both.
//!
//! Source: mount(2), "Creating a bind mount"; mount_namespaces(7); path_resolution(7).

use crate::abi::Errno;
use crate::container::TmpfsConfig;
use crate::fs::namespace::Namespace;
use crate::fs::vfs::Vfs;
use crate::ids::Ino;
use crate::node::{MountId, Node};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use linux_raw_sys::general::{
    CGROUP2_SUPER_MAGIC, DEVPTS_SUPER_MAGIC, PATH_MAX, PROC_SUPER_MAGIC, SYSFS_MAGIC, TMPFS_MAGIC,
};
use serde::{Deserialize, Serialize};

/// The mount of the files from `memfd_create`. No container lists it.
pub(crate) const INTERNAL_MOUNT: MountId = MountId(0);
/// Marks the mount point of a volume that has not been loaded yet.
pub(super) const PENDING_MOUNT: MountId = MountId(u16::MAX);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum FileSystemType {
    Tmpfs,
    Volume,
    Proc,
    Sysfs,
    Cgroup,
    Devpts,
}

impl FileSystemType {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Tmpfs => "tmpfs",
            Self::Volume => "volume",
            Self::Proc => "proc",
            Self::Sysfs => "sysfs",
            Self::Cgroup => "cgroup2",
            Self::Devpts => "devpts",
        }
    }

    /// Returns `f_type` of statfs(2).
    pub(crate) fn magic(self) -> u32 {
        match self {
            Self::Tmpfs | Self::Volume => TMPFS_MAGIC,
            Self::Proc => PROC_SUPER_MAGIC,
            Self::Sysfs => SYSFS_MAGIC,
            Self::Cgroup => CGROUP2_SUPER_MAGIC,
            Self::Devpts => DEVPTS_SUPER_MAGIC,
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Mount {
    pub(crate) root: Ino,
    /// What the mount covers. `None` for the root of a container.
    pub(crate) point: Option<Node>,
    pub(crate) kind: FileSystemType,
    /// The path of `root` in its volume, without a leading slash.
    #[serde(with = "serde_bytes")]
    pub(crate) subpath: Vec<u8>,
    pub(crate) is_read_only: bool,
    /// See [`crate::container::MountSource::Copy`].
    pub(super) is_updated_by_host: bool,
    pub(crate) allows_exec: bool,
}

impl Mount {
    pub(super) fn new(root: Ino, kind: FileSystemType) -> Self {
        Self {
            root,
            point: None,
            kind,
            subpath: Vec::new(),
            is_read_only: false,
            is_updated_by_host: false,
            allows_exec: true,
        }
    }
}

/// A file system in memory that is emptied when its container starts again.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Tmpfs {
    pub(super) container: usize,
    pub(super) root: Ino,
    pub(crate) config: TmpfsConfig,
    pub(crate) used_pages: u64,
}

impl Tmpfs {
    pub(crate) fn max_pages(&self) -> u64 {
        self.config.max_bytes.map_or(u64::MAX, |bytes| bytes.div_ceil(4096))
    }
}

/// The mounts of all containers.
#[derive(Serialize, Deserialize)]
pub(crate) struct Mounts {
    /// By [`MountId`].
    pub(super) table: Vec<Mount>,
    /// The mount that covers each mount point.
    pub(super) covering: BTreeMap<Node, MountId>,
    /// By container.
    pub(super) namespaces: Vec<Namespace>,
    /// By minor device number.
    pub(crate) tmpfs: BTreeMap<u16, Tmpfs>,
    next_minor: u16,
    /// Set during one step of a file transfer, in which no program makes a syscall.
    pub(crate) is_host_writing: bool,
}

impl Mounts {
    pub(super) fn new(volume_count: usize) -> Self {
        Self {
            table: Vec::from([Mount::new(0, FileSystemType::Tmpfs)]),
            covering: BTreeMap::new(),
            namespaces: Vec::new(),
            tmpfs: BTreeMap::new(),
            is_host_writing: false,
            next_minor: super::volume::minor(volume_count),
        }
    }

    /// Returns the device number of a new file system in memory.
    pub(super) fn allocate_minor(&mut self) -> u16 {
        let minor = self.next_minor;
        self.next_minor = minor.saturating_add(1);
        minor
    }

    pub(crate) fn get(&self, id: MountId) -> &Mount {
        &self.table[usize::from(id.0)]
    }

    /// Returns the mounts of a container. Each follows the one that it lies in.
    pub(crate) fn of_container(&self, container: usize) -> impl Iterator<Item = (MountId, &Mount)> {
        self.namespaces.get(container).into_iter().flat_map(|namespace| &namespace.mounts).map(|&id| (id, self.get(id)))
    }

    pub(crate) fn container_count(&self) -> usize {
        self.namespaces.len()
    }

    pub(crate) fn root_of(&self, container: usize) -> Node {
        self.namespaces[container].root
    }

    /// Returns the root of a container's `/proc`, unless its image has a file there.
    pub(crate) fn proc_of(&self, container: usize) -> Option<Node> {
        let (id, mount) = self.of_container(container).find(|(_, mount)| mount.kind == FileSystemType::Proc)?;
        Some(Node::File(mount.root, id))
    }

    /// Fails with `EROFS` if the node is on a read-only mount.
    pub(crate) fn check_writable(&self, node: Node) -> Result<(), Errno> {
        let Node::File(_, id) = node else { return Ok(()) };
        let mount = self.get(id);
        let is_exempt = mount.is_updated_by_host && self.is_host_writing;
        if mount.is_read_only && !is_exempt { Err(Errno::EROFS) } else { Ok(()) }
    }

    /// Returns the root of the topmost mount on `node`, or else `node`.
    fn enter(&self, mut node: Node) -> Result<Node, Errno> {
        while let Some(&id) = self.covering.get(&node) {
            if id == PENDING_MOUNT {
                return Err(Errno::WAIT_FOR_DISK);
            }
            node = Node::File(self.get(id).root, id);
        }
        Ok(node)
    }

    /// Returns what `node` covers if it is the root of a mount, and otherwise `node`.
    fn leave(&self, mut node: Node) -> Node {
        while let Node::File(ino, id) = node
            && let Some(point) = self.get(id).point
            && self.get(id).root == ino
        {
            node = point;
        }
        node
    }
}

impl super::vfs::Directory {
    /// Returns what a path finds under `name`, if it has reached the directory through `mount`.
    #[inline]
    pub(super) fn lookup(&self, name: &[u8], mount: MountId, mounts: &Mounts) -> Result<Option<Node>, Errno> {
        let Some(ino) = self.entries.get(name) else { return Ok(None) };
        let node = Node::File(ino, mount);
        if self.has_mount_point(name) { mounts.enter(node).map(Some) } else { Ok(Some(node)) }
    }
}

impl Vfs {
    /// Returns where `..` leads from a directory.
    pub(super) fn parent_of(&self, directory: Node) -> Result<Node, Errno> {
        match self.mounts.leave(directory) {
            Node::File(ino, mount) => Ok(Node::File(self.directory(ino)?.parent, mount)),
            _ => Err(Errno::ENOTDIR),
        }
    }

    /// Returns the path of a node in its container. Returns `None` if it has no name there, or if the path is longer
    /// than `PATH_MAX`.
    pub(crate) fn path_of(&self, mut node: Node) -> Option<Vec<u8>> {
        let mut parts = Vec::new();
        let mut len = 0;
        while let Node::File(ino, mount) = self.mounts.leave(node)
            && ino != self.mounts.get(mount).root
        {
            let (directory, name) = self.newest_name(ino)?;
            len += name.len() + 1;
            if len >= PATH_MAX as usize {
                return None;
            }
            parts.push(name);
            node = Node::File(directory, mount);
        }
        let path: Vec<u8> = parts.iter().rev().flat_map(|part| [b"/", &part[..]].concat()).collect();
        Some(if path.is_empty() { b"/".to_vec() } else { path })
    }

    /// Like [`Self::path_of`], through the nearest mount of a container that shows the inode.
    pub(crate) fn path_in(&self, container: usize, ino: Ino) -> Option<Vec<u8>> {
        let ancestors = core::iter::successors(Some(ino), |&at| Some(self.newest_name(at)?.0));
        let is_mounted = |at| self.mounts.of_container(container).find(|(_, mount)| mount.root == at);
        let (mount, _) = ancestors.take(PATH_MAX as usize).find_map(is_mounted)?;
        self.path_of(Node::File(ino, mount))
    }
}

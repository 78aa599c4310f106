//! Builds the mounts of a container, as Docker does: from the shortest path to the longest, through symbolic links, and
//! with any missing mount points and their parents.
//!
//! Mounts of volumes, and those within them, wait until the volumes are loaded. Until then, a path that leads into a volume
//! fails with [`Errno::WAIT_FOR_DISK`], so every other error of a container's first program is known at once.

use crate::LibosConfig;
use crate::abi::Errno;
use crate::container::{ContainerConfig, MountConfig, MountSource, TmpfsConfig};
use crate::fs::contents::FileContents;
use crate::fs::image::{self, RootImageError};
use crate::fs::mount::{FileSystemType, Mount, PENDING_MOUNT, Tmpfs};
use crate::fs::path::MAX_SYMLINKS;
use crate::fs::permission::MODE_BITS;
use crate::fs::populate::SystemEntry;
use crate::fs::stat::PROC_MINOR;
use crate::fs::vfs::{FIRST_MINOR, Inode, InodeData, NAME_MAX, S_IFDIR, S_IFREG, Vfs};
use crate::fs::volume::ino_of;
use crate::ids::Ino;
use crate::node::{MountId, Node};
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The mounts of every container. Each shows the directory that it covers, and so keeps the image's files there.
const BUILT_IN: [(&str, FileSystemType); 6] = [
    ("/proc", FileSystemType::Proc),
    ("/sys", FileSystemType::Sysfs),
    ("/sys/fs/cgroup", FileSystemType::Cgroup),
    ("/dev", FileSystemType::Tmpfs),
    ("/dev/pts", FileSystemType::Devpts),
    (SHM_PATH, FileSystemType::Tmpfs),
];
const SHM_PATH: &str = "/dev/shm";
const SHM: TmpfsConfig = TmpfsConfig { max_bytes: None, mode: 0o1777, uid: 0, gid: 0, allows_exec: true };

/// The mounts of one container.
#[derive(Serialize, Deserialize)]
pub(super) struct Namespace {
    pub(super) root: Node,
    pub(super) mounts: Vec<MountId>,
    /// The file that gets the name servers from DHCP.
    pub(super) resolv_conf: Option<Ino>,
    /// The mounts that wait for the volumes, in order.
    deferred: Vec<PlannedMount>,
    #[serde(with = "serde_bytes")]
    working_dir: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct PlannedMount {
    #[serde(with = "serde_bytes")]
    target: Vec<u8>,
    /// The number of components of the target in the image, after its symbolic links.
    depth: usize,
    /// For a volume, `root` is still the root of the whole volume.
    mount: Mount,
}

/// A component of a path, with its node if it exists.
struct Component {
    name: Vec<u8>,
    node: Option<Node>,
}

fn mount_error(target: &[u8], errno: Errno) -> RootImageError {
    let reason = match errno {
        Errno::EISDIR => "cannot mount a file on the directory",
        Errno::ENOTDIR => "the mount point, or a parent of it or of the subpath, is a file",
        _ => "invalid mount point",
    };
    RootImageError { offset: None, reason, name: String::from_utf8_lossy(target).into_owned() }
}

impl Vfs {
    /// Loads the next container's root file system, and attaches the mounts that need no volume.
    pub(super) fn add_namespace(
        &mut self,
        config: &LibosConfig,
        container: &ContainerConfig,
        system_files: &[SystemEntry<'_>],
    ) -> Result<(), RootImageError> {
        let index = self.mounts.namespaces.len();
        let now = config.epoch_ns;
        let minor = if index == 0 { FIRST_MINOR } else { self.mounts.allocate_minor() };
        let root = self.add_root(minor, now);
        image::load(self, root, container.root.clone(), now)?;
        let id = MountId(self.mounts.table.len() as u16);
        self.mounts
            .table
            .push(Mount { is_read_only: container.is_read_only, ..Mount::new(root, FileSystemType::Tmpfs) });
        self.mounts.namespaces.push(Namespace {
            root: Node::File(root, id),
            mounts: Vec::from([id]),
            resolv_conf: None,
            deferred: Vec::new(),
            working_dir: container.working_dir.clone(),
        });
        let mut planned = self.plan_built_in_mounts(index, container, now);
        super::populate::add_builtin_files(self, root, config, system_files);
        self.mounts.namespaces[index].resolv_conf = super::populate::add_resolver_files(self, root, config);
        planned.extend(self.plan_resolver_mounts(root, container));
        for mount in &container.mounts {
            planned.push(self.plan_mount(index, mount, now)?);
        }
        planned.sort_by_key(|mount| mount.depth);
        for plan in planned {
            match self.attach_unless_on_volume(index, &plan, now) {
                Ok(()) => {}
                Err(Errno::WAIT_FOR_DISK) => self.mounts.namespaces[index].deferred.push(plan),
                Err(errno) => return Err(mount_error(&plan.target, errno)),
            }
        }
        self.create_working_directory(index, now);
        Ok(())
    }

    /// Attaches the mounts that have waited for the volumes.
    pub(crate) fn attach_volumes(&mut self, container: usize, now: u64) -> Result<(), RootImageError> {
        self.mounts.covering.retain(|_, id| *id != PENDING_MOUNT);
        for PlannedMount { target, mut mount, .. } in core::mem::take(&mut self.mounts.namespaces[container].deferred) {
            let root = self.open_subpath(mount.root, &mount.subpath, now);
            mount.root = root.map_err(|errno| mount_error(&target, errno))?;
            self.attach(container, &target, mount, now).map_err(|errno| mount_error(&target, errno))?;
        }
        self.create_working_directory(container, now);
        Ok(())
    }

    fn plan_built_in_mounts(&mut self, index: usize, container: &ContainerConfig, now: u64) -> Vec<PlannedMount> {
        let root = self.mounts.get(self.mounts.namespaces[index].mounts[0]).root;
        let mut planned = Vec::new();
        for (path, kind) in BUILT_IN {
            let components = super::populate::components(path);
            // If the image has a file where the directory is needed, keep that file.
            let Ok(directory) = image::create_directories(self, root, &components, now) else { continue };
            if container.mounts.iter().any(|mount| mount.target == path.as_bytes()) {
                continue;
            }
            let minor = if kind == FileSystemType::Proc { PROC_MINOR } else { self.mounts.allocate_minor() };
            if let Some(inode) = self.inodes.get_mut(&directory) {
                inode.minor = minor;
            }
            if path == SHM_PATH {
                self.mounts
                    .tmpfs
                    .insert(minor, Tmpfs { container: index, root: directory, config: SHM, used_pages: 0 });
            }
            let is_read_only = matches!(kind, FileSystemType::Sysfs | FileSystemType::Cgroup);
            let mount = Mount { is_read_only, ..Mount::new(directory, kind) };
            planned.push(PlannedMount { target: path.into(), depth: components.len(), mount });
        }
        planned
    }

    /// Keeps the files of the resolver visible above a mount on `/etc`.
    fn plan_resolver_mounts(&self, root: Ino, container: &ContainerConfig) -> Vec<PlannedMount> {
        let etc =
            if container.mounts.iter().any(|mount| mount.target == b"/etc") { self.child(root, b"etc") } else { None };
        let plan = |name: &[u8]| {
            let file = self.child(etc?, name).filter(|&ino| self.get(ino).is_ok_and(|file| file.kind() == S_IFREG))?;
            Some(PlannedMount {
                target: [b"/etc/", name].concat(),
                depth: 2,
                mount: Mount::new(file, FileSystemType::Tmpfs),
            })
        };
        [&b"hosts"[..], b"resolv.conf"].into_iter().filter_map(plan).collect()
    }

    /// Creates the files of a mount. Nothing may be mounted in the container yet.
    fn plan_mount(&mut self, container: usize, config: &MountConfig, now: u64) -> Result<PlannedMount, RootImageError> {
        let invalid = |errno| mount_error(&config.target, errno);
        let in_image = self.resolve(container, &config.target).map_err(invalid)?;
        let mut mount = Mount { is_read_only: config.is_read_only, ..Mount::new(0, FileSystemType::Tmpfs) };
        match &config.source {
            MountSource::Volume { index, subpath, seeds } => {
                let covered = match in_image.last().and_then(|last| last.node) {
                    Some(Node::File(ino, _)) if self.directory(ino).is_ok() => Some(ino),
                    _ => None,
                };
                if self.volumes.get(*index).is_none() || self.is_layer(*index) {
                    return Err(invalid(Errno::ENODEV));
                }
                let seed = if *seeds && subpath.is_empty() { covered } else { None };
                self.offer_seed(*index, container, seed);
                mount.root = ino_of(*index, pollux_volume::ROOT);
                mount.kind = FileSystemType::Volume;
                mount.subpath = subpath.clone();
            }
            MountSource::Tmpfs(tmpfs) => {
                let minor = self.mounts.allocate_minor();
                mount.root = self.add_root(minor, now);
                mount.allows_exec = tmpfs.allows_exec;
                self.set_tmpfs_attributes(mount.root, *tmpfs);
                self.mounts.tmpfs.insert(minor, Tmpfs { container, root: mount.root, config: *tmpfs, used_pages: 0 });
            }
            MountSource::Archive(range) => {
                mount.root = self.add_archive(|vfs, root| image::load(vfs, root, range.clone(), now), now)?;
            }
            MountSource::Copy(archive) => {
                mount.root = self.add_archive(|vfs, root| image::load_copy(vfs, root, archive, now), now)?;
                mount.is_updated_by_host = true;
            }
            MountSource::File(range) => {
                let minor = self.mounts.allocate_minor();
                mount.root =
                    self.add(minor, S_IFREG | 0o444, InodeData::File(FileContents::from_image(range.clone())), now);
                if let Some(file) = self.inodes.get_mut(&mount.root) {
                    file.nlink = 1;
                }
            }
        }
        Ok(PlannedMount { target: config.target.clone(), depth: in_image.len(), mount })
    }

    /// Creates a file system that `load` fills from an archive. Returns its root, or the only file of an archive that
    /// is no directory.
    fn add_archive(
        &mut self,
        load: impl FnOnce(&mut Self, Ino) -> Result<bool, RootImageError>,
        now: u64,
    ) -> Result<Ino, RootImageError> {
        let minor = self.mounts.allocate_minor();
        let root = self.add_root(minor, now);
        let is_directory = load(self, root)?;
        let file = self.directory(root).ok().and_then(|root| root.entries.iter().next()).map(|entry| entry.id);
        Ok(if is_directory { root } else { file.unwrap_or(root) })
    }

    fn set_tmpfs_attributes(&mut self, root: Ino, config: TmpfsConfig) {
        if let Some(inode) = self.inodes.get_mut(&root) {
            inode.mode = S_IFDIR | config.mode & MODE_BITS;
            inode.uid = config.uid;
            inode.gid = config.gid;
        }
    }

    /// Fails with `WAIT_FOR_DISK` if the mount is a volume or lies in one.
    fn attach_unless_on_volume(&mut self, container: usize, plan: &PlannedMount, now: u64) -> Result<(), Errno> {
        if plan.mount.kind != FileSystemType::Volume {
            return self.attach(container, &plan.target, plan.mount.clone(), now);
        }
        // Only the volume tells whether a subpath is a file.
        let is_on_file =
            matches!(self.find(container, &plan.target), Ok(Node::File(ino, _)) if self.directory(ino).is_err());
        let point =
            self.create_mount_point(container, &plan.target, plan.mount.subpath.is_empty() || !is_on_file, now)?;
        self.mounts.covering.insert(point, PENDING_MOUNT);
        Err(Errno::WAIT_FOR_DISK)
    }

    fn attach(&mut self, container: usize, target: &[u8], mut mount: Mount, now: u64) -> Result<(), Errno> {
        let point = self.create_mount_point(container, target, self.directory(mount.root).is_ok(), now)?;
        let id = u16::try_from(self.mounts.table.len()).ok().map(MountId).filter(|&id| id != PENDING_MOUNT);
        let id = id.ok_or(Errno::ENOSPC)?;
        // The root of a subpath can be removed through another mount.
        self.acquire_inode(mount.root);
        mount.point = Some(point);
        self.mounts.table.push(mount);
        self.mounts.covering.insert(point, id);
        self.mounts.namespaces[container].mounts.push(id);
        Ok(())
    }

    /// Returns the directory or file at `target`, which is created if needed, and marks its entry as a mount point.
    fn create_mount_point(
        &mut self,
        container: usize,
        target: &[u8],
        is_directory: bool,
        now: u64,
    ) -> Result<Node, Errno> {
        let mut parents = self.resolve(container, target)?;
        let Component { name, node } = parents.pop().ok_or(Errno::EINVAL)?;
        let Node::File(directory, mount) = self.create_missing(container, parents, now)? else {
            return Err(Errno::ENOTDIR);
        };
        let point = match node {
            Some(point @ Node::File(ino, _)) if self.directory(ino).is_ok() == is_directory => point,
            _ => {
                if node.is_some() {
                    self.remove_unused_mount_point(directory, &name, now)?;
                }
                Node::File(self.create_entry(directory, &name, is_directory, now)?, mount)
            }
        };
        if let Some(InodeData::Directory(parent)) = self.inodes.get_mut(&directory).map(|inode| &mut inode.data) {
            parent.mount_points.extend(parent.entries.position_of(&name));
        }
        Ok(point)
    }

    /// Removes an empty file or directory, such as the mount point that an earlier configuration has left in a volume.
    fn remove_unused_mount_point(&mut self, directory: Ino, name: &[u8], now: u64) -> Result<(), Errno> {
        let ino = self.child(directory, name).ok_or(Errno::ENOENT)?;
        let is_covered =
            self.mounts.covering.keys().any(|point| matches!(point, Node::File(other, _) if *other == ino));
        match &self.get(ino)?.data {
            InodeData::Directory(old) if old.entries.is_empty() && !is_covered => {}
            InodeData::File(old) if old.size() == 0 && !is_covered => {}
            InodeData::Directory(_) => return Err(Errno::EISDIR),
            _ => return Err(Errno::ENOTDIR),
        }
        self.unlink(directory, name, now)?;
        self.queue_if_orphaned(ino);
        Ok(())
    }

    /// Creates an empty directory or file of root under an unused name.
    pub(super) fn create_entry(
        &mut self,
        directory: Ino,
        name: &[u8],
        is_directory: bool,
        now: u64,
    ) -> Result<Ino, Errno> {
        self.directory(directory)?;
        if name.len() > NAME_MAX || name.contains(&0) {
            return Err(Errno::ENAMETOOLONG);
        }
        let ino = match is_directory {
            true => self.add_beside(directory, S_IFDIR | 0o755, InodeData::empty_directory(), now),
            false => self.add_beside(directory, S_IFREG | 0o644, InodeData::File(FileContents::default()), now),
        };
        self.link(directory, name, ino, now)?;
        Ok(ino)
    }

    /// Creates the missing components as directories, and returns the last one.
    fn create_missing(&mut self, container: usize, components: Vec<Component>, now: u64) -> Result<Node, Errno> {
        let mut at = self.mounts.root_of(container);
        for Component { name, node } in components {
            at = match (node, at) {
                (Some(node), _) => node,
                (None, Node::File(ino, mount)) => Node::File(self.create_entry(ino, &name, true, now)?, mount),
                (None, _) => return Err(Errno::ENOTDIR),
            };
        }
        Ok(at)
    }

    /// Returns the inode at a path below `root`. A missing directory is created with the mode, the owner and the group
    /// of its parent. A symbolic link is not followed, because it could lead out of the volume.
    fn open_subpath(&mut self, root: Ino, subpath: &[u8], now: u64) -> Result<Ino, Errno> {
        let mut at = root;
        for name in image::components(subpath).map_err(|_| Errno::EINVAL)? {
            at = match self.child(at, name) {
                Some(ino) if matches!(self.get(ino)?.data, InodeData::Symlink(_)) => return Err(Errno::ELOOP),
                Some(ino) => ino,
                None => {
                    let ino = self.create_entry(at, name, true, now)?;
                    let Inode { mode, uid, gid, .. } = *self.get(at)?;
                    let inode = self.get_mut(ino)?;
                    inode.mode = mode;
                    inode.uid = uid;
                    inode.gid = gid;
                    ino
                }
            };
        }
        Ok(at)
    }

    fn create_working_directory(&mut self, container: usize, now: u64) {
        if let Ok(components) = self.resolve(container, &self.mounts.namespaces[container].working_dir) {
            // The start of the program reports a failure.
            let _ = self.create_missing(container, components, now);
        }
    }

    /// Returns the components of `path` without symbolic links, like `realpath -m`. It checks no permissions.
    fn resolve(&self, container: usize, path: &[u8]) -> Result<Vec<Component>, Errno> {
        let reversed = |path: &[u8]| Vec::from_iter(path.rsplit(|&byte| byte == b'/').map(<[u8]>::to_vec));
        let mut rest = reversed(path);
        let mut resolved = Vec::<Component>::new();
        let mut links = 0;
        while let Some(name) = rest.pop() {
            let node = match resolved.last().map_or(Some(self.mounts.root_of(container)), |parent| parent.node) {
                Some(Node::File(parent, mount)) => {
                    self.directory(parent).map_or(Ok(None), |parent| parent.lookup(&name, mount, &self.mounts))?
                }
                _ => None,
            };
            let data = if let Some(Node::File(ino, _)) = node { Some(&self.get(ino)?.data) } else { None };
            match (&name[..], data) {
                (b"" | b".", _) => {}
                (b"..", _) => _ = resolved.pop(),
                (_, Some(InodeData::Symlink(_))) if links == MAX_SYMLINKS => return Err(Errno::ELOOP),
                (_, Some(InodeData::Symlink(target))) => {
                    links += 1;
                    if target.starts_with(b"/") {
                        resolved.clear();
                    }
                    rest.extend(reversed(target));
                }
                _ => resolved.push(Component { name, node }),
            }
        }
        Ok(resolved)
    }

    /// Finds a file for the library OS itself, from the root of a container and regardless of permissions.
    pub(crate) fn find(&self, container: usize, path: &[u8]) -> Result<Node, Errno> {
        let last = self.resolve(container, path)?.pop();
        last.map_or(Ok(self.mounts.root_of(container)), |last| last.node.ok_or(Errno::ENOENT))
    }

    /// Like [`Self::find`], and fails with `ENOTDIR` unless the file is a directory.
    pub(crate) fn find_directory(&self, container: usize, path: &[u8]) -> Result<Node, Errno> {
        let node = self.find(container, path)?;
        if matches!(node, Node::File(ino, _) if self.directory(ino).is_ok()) { Ok(node) } else { Err(Errno::ENOTDIR) }
    }

    /// Removes all files from the container's tmpfs mounts, except mount points and their parents.
    pub(crate) fn clear_tmpfs(&mut self, container: usize, now: u64) {
        let own = self.mounts.tmpfs.values().filter(|tmpfs| tmpfs.container == container);
        for (root, config) in own.map(|tmpfs| (tmpfs.root, tmpfs.config)).collect::<Vec<_>>() {
            self.remove_files_below(root, now);
            self.set_tmpfs_attributes(root, config);
        }
        self.create_working_directory(container, now);
    }

    /// Unlinks all files below the directory `root`, except mount points and their parents.
    pub(super) fn remove_files_below(&mut self, root: Ino, now: u64) {
        let mut directories = Vec::from([root]);
        let mut entries = Vec::new();
        while let Some(directory) = directories.pop() {
            let Ok(listed) = self.directory(directory) else { continue };
            for entry in listed.entries.iter().filter(|entry| !listed.has_mount_point(&entry.name)) {
                entries.push((directory, entry.name.clone(), entry.id));
                directories.push(entry.id);
            }
        }
        for (directory, name, ino) in entries.into_iter().rev() {
            let is_needed = self.directory(ino).is_ok_and(|parent| !parent.entries.is_empty());
            if !is_needed && self.unlink(directory, &name, now).is_ok() {
                self.queue_if_orphaned(ino);
            }
        }
    }
}

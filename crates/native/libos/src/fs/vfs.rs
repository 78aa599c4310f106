//! The virtual file system: in-memory trees over the read-only root image, which `mount` connects.
//!
//! Unmodified data is read from the image and uses no memory. Pages are copied on write, and large files move
//! to the writable layer. Directories list entries in
//! creation order, so a reader misses no entry during concurrent deletes. An unlinked file lives while it is open or
//! mapped.
//!
//! Source: inode(7), tmpfs(5).

use crate::abi::{Errno, Stat};
use crate::fs::contents::FileContents;
use crate::fs::image::RootImageError;
use crate::fs::mount::Mounts;
use crate::fs::populate::SystemEntry;
use crate::fs::usage::FileUsage;
use crate::fs::volume::layer::Layer;
use crate::fs::volume::writeback::VolumeState;
use crate::ids::{Ino, PipeId};
use crate::node::Node;
use crate::serde_support::is_default;
use crate::{LibosConfig, RootImage};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::num::NonZeroI64;
use pollux_volume::{Entries, PackedMap, Xattrs};
use serde::{Deserialize, Serialize};

pub(crate) use linux_raw_sys::general::{S_IFBLK, S_IFCHR, S_IFDIR, S_IFIFO, S_IFLNK, S_IFMT, S_IFREG, S_IFSOCK};

pub(crate) const NAME_MAX: usize = 255;
pub(crate) const MAX_FILES: usize = 1 << 22;
/// An access time older than this is updated by the next access (`relatime` in mount(8)).
const MAX_ATIME_AGE_NS: i64 = 24 * 3600 * 1_000_000_000;
/// The minor device number of the first container's root file system, and of the files from `memfd_create`.
pub(crate) const FIRST_MINOR: u16 = 1;

/// Returns the `st_dev` of a file system without a block device, whose major number is 0.
pub(crate) fn anonymous_device(minor: u16) -> u64 {
    u64::from(minor & 0xff) | u64::from(minor & !0xff) << 12
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Device {
    Null,
    Zero,
    Full,
    Random,
    Console,
    /// `/dev/tty`.
    ControllingTerminal,
    /// `/dev/ptmx`.
    Ptmx,
    /// A pseudo-terminal slave, by terminal ID.
    Pty(u32),
    /// It has no device number, so `mknod` cannot create it.
    OrbitPort,
    /// A device number without a driver.
    Unknown(u64),
}

const fn device_number(major: u64, minor: u64) -> u64 {
    // See makedev(3).
    (minor & !0xff) << 12 | major << 8 | minor & 0xff
}

/// Source: Linux, `Documentation/admin-guide/devices.txt`.
const DEVICE_NUMBERS: [(Device, u64); 8] = [
    (Device::Null, device_number(1, 3)),
    (Device::Zero, device_number(1, 5)),
    (Device::Full, device_number(1, 7)),
    (Device::Random, device_number(1, 9)),
    (Device::Random, device_number(1, 8)),
    (Device::ControllingTerminal, device_number(5, 0)),
    (Device::Console, device_number(5, 1)),
    (Device::Ptmx, device_number(5, 2)),
];
const PTY_MAJOR: u64 = 136;

impl Device {
    /// Returns the device number as in `st_rdev`.
    pub(crate) fn number(self) -> u64 {
        match self {
            Self::Pty(id) => device_number(PTY_MAJOR, u64::from(id.saturating_sub(1))),
            Self::Unknown(number) => number,
            _ => DEVICE_NUMBERS.iter().find(|entry| entry.0 == self).map_or(0, |entry| entry.1),
        }
    }

    /// Returns the outcome of a write to a device that is not a terminal. The data is discarded.
    pub(crate) fn check_write(self) -> Result<(), Errno> {
        match self {
            Self::Null | Self::Zero | Self::Random => Ok(()),
            Self::Full => Err(Errno::ENOSPC),
            _ => Err(Errno::ENXIO),
        }
    }

    pub(crate) fn from_number(number: u64) -> Self {
        DEVICE_NUMBERS.iter().find(|entry| entry.1 == number).map_or(Self::Unknown(number), |entry| entry.0)
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Directory {
    /// Their `id` is an [`Ino`].
    pub(crate) entries: Entries,
    /// The positions of the entries that a mount of some container covers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) mount_points: BTreeSet<u64>,
    /// The root of a file system is its own parent.
    pub(crate) parent: Ino,
    /// Whether this is `/proc`, which also lists processes.
    pub(crate) is_proc_root: bool,
}

impl Directory {
    pub(super) fn has_mount_point(&self, name: &[u8]) -> bool {
        !self.mount_points.is_empty()
            && self.entries.position_of(name).is_some_and(|position| self.mount_points.contains(&position))
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum InodeData {
    File(FileContents),
    Directory(Box<Directory>),
    Symlink(#[serde(with = "serde_bytes")] Box<[u8]>),
    Device(Device),
    /// A FIFO, with its pipe while it is open.
    Pipe(Option<PipeId>),
    /// A UNIX socket file.
    Socket,
    Synthetic(Box<str>),
}

impl InodeData {
    pub(crate) fn empty_directory() -> Self {
        Self::Directory(Box::default())
    }
}

/// All inodes of a volume stay in memory, so whatever most of them lack is boxed or stored elsewhere.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Inode {
    /// File type and permissions.
    pub(crate) mode: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) uid: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) gid: u32,
    pub(crate) nlink: u32,
    /// The minor device number of its file system.
    pub(crate) minor: u16,
    /// References from open files and working directories.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) refs: u32,
    /// atime, mtime and ctime, in nanoseconds since the Unix epoch.
    pub(crate) times: [i64; 3],
    /// The creation time. A volume does not store it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) birth_ns: Option<NonZeroI64>,
    /// Directory and position of the most recently created link.
    pub(crate) latest_entry: (Ino, u64),
    pub(crate) data: InodeData,
}

const _: () = assert!(size_of::<Inode>() <= 96, "the size decides how many files fit into memory");

impl Inode {
    pub(crate) fn kind(&self) -> u32 {
        self.mode & S_IFMT
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Vfs {
    pub(crate) inodes: PackedMap<Inode>,
    /// The extended attributes of the inodes that have any.
    pub(super) xattrs: BTreeMap<Ino, Xattrs>,
    next_ino: Ino,
    #[serde(skip, default = "crate::empty_root_image")]
    pub(crate) image: RootImage,
    pub(crate) usage: FileUsage,
    /// Inodes that have lost a user since the last [`crate::Libos::reap_orphans`], and may have none left.
    pub(crate) orphans: BTreeSet<Ino>,
    /// Files from `O_TMPFILE` that may still get their first link.
    pub(crate) linkable: BTreeSet<Ino>,
    /// Pages of the files that are not on a volume.
    pub(crate) used_pages: u64,
    pub(crate) max_pages: u64,
    /// Write-back state of each volume.
    pub(crate) volumes: Vec<VolumeState>,
    #[serde(default)]
    pub(crate) layer: Option<Layer>,
    pub(crate) mounts: Mounts,
}

impl Vfs {
    pub(crate) fn new(config: &LibosConfig, system_files: &[SystemEntry<'_>]) -> Result<Self, RootImageError> {
        let mut vfs = Self {
            inodes: PackedMap::new(),
            xattrs: BTreeMap::new(),
            next_ino: 1,
            image: config.root.clone(),
            usage: FileUsage::default(),
            orphans: BTreeSet::new(),
            linkable: BTreeSet::new(),
            used_pages: 0,
            max_pages: config.max_memory / 4096 / 2,
            volumes: config.volumes.iter().map(VolumeState::new).collect(),
            layer: config.layer_index().map(Layer::new),
            mounts: Mounts::new(config.persistent_volumes().len()),
        };
        for container in &config.containers {
            vfs.add_namespace(config, container, system_files)?;
        }
        vfs.load_host_files(config)?;
        Ok(vfs)
    }

    /// Creates an unlinked inode in memory.
    pub(crate) fn add(&mut self, minor: u16, mode: u32, data: InodeData, now_ns: u64) -> Ino {
        let ino = self.next_ino;
        self.next_ino += 1;
        self.insert_inode(ino, minor, mode, data, now_ns)
    }

    /// Creates the root directory of a file system in memory.
    pub(crate) fn add_root(&mut self, minor: u16, now_ns: u64) -> Ino {
        let root = Directory { parent: self.next_ino, ..Directory::default() };
        let ino = self.add(minor, S_IFDIR | 0o755, InodeData::Directory(Box::new(root)), now_ns);
        if let Some(root) = self.inodes.get_mut(&ino) {
            root.nlink = 2;
        }
        ino
    }

    /// Creates an unlinked inode on the file system of `other`.
    pub(crate) fn add_beside(&mut self, other: Ino, mode: u32, mut data: InodeData, now_ns: u64) -> Ino {
        let minor = self.inodes.get(&other).map_or(FIRST_MINOR, |other| other.minor);
        match self.allocate_ino_on_volume(other, &mut data) {
            Some(ino) => self.insert_inode(ino, minor, mode, data, now_ns),
            None => self.add(minor, mode, data, now_ns),
        }
    }

    /// Returns the inode of a directory entry, whatever is mounted on it.
    pub(crate) fn child(&self, directory: Ino, name: &[u8]) -> Option<Ino> {
        self.directory(directory).ok()?.entries.get(name)
    }

    /// Records that a file outside the volumes has gained and lost pages.
    pub(crate) fn account_pages(&mut self, ino: Ino, added: u64, freed: u64) {
        self.used_pages = (self.used_pages + added).saturating_sub(freed);
        if added != freed
            && !self.mounts.tmpfs.is_empty()
            && let Some(tmpfs) = self.inodes.get(&ino).and_then(|inode| self.mounts.tmpfs.get_mut(&inode.minor))
        {
            tmpfs.used_pages = (tmpfs.used_pages + added).saturating_sub(freed);
        }
    }

    fn insert_inode(&mut self, ino: Ino, minor: u16, mode: u32, data: InodeData, now_ns: u64) -> Ino {
        let nlink = if mode & S_IFMT == S_IFDIR { 1 } else { 0 };
        self.inodes.insert(
            ino,
            Inode {
                mode,
                uid: 0,
                gid: 0,
                nlink,
                minor,
                refs: 0,
                times: [now_ns as i64; 3],
                birth_ns: NonZeroI64::new(now_ns as i64),
                latest_entry: (0, 0),
                data,
            },
        );
        ino
    }

    pub(crate) fn is_full(&self) -> bool {
        self.inodes.len() >= MAX_FILES
    }

    pub(crate) fn get(&self, ino: Ino) -> Result<&Inode, Errno> {
        self.inodes.get(&ino).ok_or(Errno::ENOENT)
    }

    /// Returns an inode for modification and marks it dirty.
    pub(crate) fn get_mut(&mut self, ino: Ino) -> Result<&mut Inode, Errno> {
        self.mark_dirty(ino);
        self.inodes.get_mut(&ino).ok_or(Errno::ENOENT)
    }

    pub(crate) fn directory(&self, ino: Ino) -> Result<&Directory, Errno> {
        match &self.get(ino)?.data {
            InodeData::Directory(directory) => Ok(directory),
            _ => Err(Errno::ENOTDIR),
        }
    }

    pub(crate) fn directory_mut(&mut self, ino: Ino) -> Result<&mut Directory, Errno> {
        match &mut self.get_mut(ino)?.data {
            InodeData::Directory(directory) => Ok(directory),
            _ => Err(Errno::ENOTDIR),
        }
    }

    /// Adds a directory entry. The name must be unused.
    pub(crate) fn link(&mut self, directory: Ino, name: &[u8], ino: Ino, now_ns: u64) -> Result<(), Errno> {
        let position = self.directory_mut(directory)?.entries.insert(name, ino);
        self.mark_entry_dirty(directory, name, true);
        let inode = self.get_mut(ino)?;
        inode.latest_entry = (directory, position);
        inode.nlink += 1;
        inode.times[2] = now_ns as i64;
        if let InodeData::Directory(child) = &mut inode.data {
            child.parent = directory;
            self.get_mut(directory)?.nlink += 1;
        }
        self.touch(directory, now_ns);
        Ok(())
    }

    /// Returns the directory and name of the most recent link, if it still exists.
    pub(crate) fn newest_name(&self, ino: Ino) -> Option<(Ino, Vec<u8>)> {
        let (directory, position) = self.get(ino).ok()?.latest_entry;
        Some((directory, self.directory(directory).ok()?.entries.at(position)?.name.to_vec()))
    }

    /// Removes a directory entry but keeps the inode. See [`Vfs::queue_if_orphaned`].
    pub(crate) fn unlink(&mut self, directory: Ino, name: &[u8], now_ns: u64) -> Result<Ino, Errno> {
        let ino = self.directory_mut(directory)?.entries.remove(name).ok_or(Errno::ENOENT)?;
        self.mark_entry_dirty(directory, name, false);
        let inode = self.get_mut(ino)?;
        inode.nlink = inode.nlink.saturating_sub(1);
        inode.times[2] = now_ns as i64;
        if inode.kind() == S_IFDIR {
            let directory = self.get_mut(directory)?;
            directory.nlink = directory.nlink.saturating_sub(1);
        }
        self.touch(directory, now_ns);
        Ok(ino)
    }

    /// Updates mtime and ctime.
    pub(crate) fn touch(&mut self, ino: Ino, now_ns: u64) {
        self.mark_dirty(ino);
        if let Some(inode) = self.inodes.get_mut(&ino) {
            inode.times[1] = now_ns as i64;
            inode.times[2] = now_ns as i64;
        }
    }

    /// Updates atime if it is not later than the last change, or is a day old.
    pub(crate) fn record_access(&mut self, ino: Ino, now_ns: u64) {
        let Some(Inode { times: [atime, mtime, ctime], .. }) = self.inodes.get_mut(&ino) else { return };
        if *atime <= *mtime.max(ctime) || (now_ns as i64).saturating_sub(*atime) >= MAX_ATIME_AGE_NS {
            *atime = now_ns as i64;
            self.mark_dirty(ino);
        }
    }

    pub(crate) fn acquire(&mut self, node: Node) {
        if let Node::File(ino, _) = node {
            self.acquire_inode(ino);
        }
    }

    pub(crate) fn acquire_inode(&mut self, ino: Ino) {
        if let Some(inode) = self.inodes.get_mut(&ino) {
            inode.refs += 1;
        }
    }

    pub(crate) fn release(&mut self, node: Node) {
        if let Node::File(ino, _) = node {
            self.release_inode(ino);
        }
    }

    pub(crate) fn release_inode(&mut self, ino: Ino) {
        if let Some(inode) = self.inodes.get_mut(&ino) {
            inode.refs = inode.refs.saturating_sub(1);
        }
        self.queue_if_orphaned(ino);
    }

    /// Queues an inode for deletion if it has no links or references.
    pub(crate) fn queue_if_orphaned(&mut self, ino: Ino) {
        let Some(inode) = self.inodes.get(&ino) else { return };
        let min_links = if inode.kind() == S_IFDIR { 1 } else { 0 };
        if inode.nlink <= min_links && inode.refs == 0 {
            self.orphans.insert(ino);
        }
    }

    pub(crate) fn stat(&self, ino: Ino) -> Result<Stat, Errno> {
        let inode = self.get(ino)?;
        let (size, blocks, rdev) = match &inode.data {
            InodeData::File(contents) => (contents.size(), contents.block_count(), 0),
            InodeData::Directory(directory) => (directory.entries.len() as u64 * 20 + 40, 0, 0),
            InodeData::Symlink(target) => (target.len() as u64, 0, 0),
            InodeData::Device(device) => (0, 0, device.number()),
            InodeData::Pipe(_) | InodeData::Socket | InodeData::Synthetic(_) => (0, 0, 0),
        };
        Ok(Stat {
            dev: anonymous_device(inode.minor),
            ino: super::volume::id_of(ino),
            mode: inode.mode,
            // A removed directory keeps its link to itself, which Linux does not count.
            nlink: if inode.kind() == S_IFDIR && inode.nlink < 2 { 0 } else { inode.nlink },
            uid: inode.uid,
            gid: inode.gid,
            rdev,
            size,
            blocks,
            times: inode.times,
        })
    }
}

//! The file system: one tree in memory, over the read-only image that the machine was made of.
//!
//! Invariant: what nobody has changed is read from the image and takes no memory; a page that is written is the tree's own
//! from then on. Folders list their entries in the order in which they were made, so that who lists while others delete
//! misses none. A file that is gone from the tree lives as long as it is open or mapped.
//!
//! Map: `path` finds things by name; `contents` a file's bytes; `image` reads the archive; `proc` what the kernel says of
//! itself and of processes; `saved` what is on volumes; `calls` and `names` the calls; `start` what is there besides the image.

pub(crate) mod calls;
pub(crate) mod contents;
mod image;
mod names;
mod open;
pub(crate) mod path;
pub(crate) mod proc;
pub(crate) mod saved;
mod start;
mod stat;

use crate::arch::Stat;
use crate::errno::Errno;
use crate::kernel::{Image, Setup};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use contents::Contents;
pub use image::BadImage;
use proc::Proc;

/// A file's number; none is given twice.
pub(crate) type Ino = u64;

pub(crate) const S_IFMT: u32 = 0o170_000;
pub(crate) const S_IFSOCK: u32 = 0o140_000;
pub(crate) const S_IFLNK: u32 = 0o120_000;
pub(crate) const S_IFREG: u32 = 0o100_000;
pub(crate) const S_IFBLK: u32 = 0o060_000;
pub(crate) const S_IFDIR: u32 = 0o040_000;
pub(crate) const S_IFCHR: u32 = 0o020_000;
pub(crate) const S_IFIFO: u32 = 0o010_000;

/// Longest name in a folder.
pub(crate) const NAME_MAX: usize = 255;
/// Most files of a machine.
const FILES_MAX: usize = 1 << 22;
/// The folder that everything is in.
pub(crate) const ROOT: Ino = 1;

/// Something that a path leads to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Node {
    /// In the tree.
    File(Ino),
    /// What the kernel says of a process.
    Proc(Proc),
    /// What a descriptor is of, by the number of its description.
    Open(u32),
}

/// A device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Device {
    Null,
    Zero,
    Full,
    Random,
    Console,
    /// `/dev/tty`.
    OwnTerminal,
    /// `/dev/ptmx`.
    Master,
    /// A pseudo-terminal, by its number among terminals.
    Pty(u32),
    /// A number that nothing stands for.
    None(u64),
}

impl Device {
    /// Major and minor number, as `stat` has them.
    pub(crate) fn number(self) -> u64 {
        match self {
            Self::Null => 0x103,
            Self::Zero => 0x105,
            Self::Full => 0x107,
            Self::Random => 0x109,
            Self::OwnTerminal => 0x500,
            Self::Console => 0x501,
            Self::Master => 0x502,
            Self::Pty(id) => 0x8800 + u64::from(id) - 1,
            Self::None(number) => number,
        }
    }

    pub(crate) fn of(number: u64) -> Self {
        match number {
            0x103 => Self::Null,
            0x105 => Self::Zero,
            0x107 => Self::Full,
            0x108 | 0x109 => Self::Random,
            0x500 => Self::OwnTerminal,
            0x501 => Self::Console,
            0x502 => Self::Master,
            _ => Self::None(number),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) ino: Ino,
    /// Its place in the list.
    pub(crate) place: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Folder {
    pub(crate) entries: BTreeMap<Vec<u8>, Entry>,
    pub(crate) order: BTreeMap<u64, Vec<u8>>,
    next: u64,
    pub(crate) parent: Ino,
    /// `/proc`: processes are in it, too.
    pub(crate) has_processes: bool,
}

impl Folder {
    fn add(&mut self, name: Vec<u8>, ino: Ino) {
        self.next += 1;
        self.order.insert(self.next, name.clone());
        self.entries.insert(name, Entry { ino, place: self.next });
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Body {
    File(Contents),
    Folder(Folder),
    Link(Vec<u8>),
    Device(Device),
    /// A named pipe; its pipe while it is open.
    Pipe(Option<u32>),
    /// A UNIX socket that is bound here, or was.
    Socket,
    /// What the kernel says, made when it is read.
    Text(proc::Text),
}

#[derive(Clone, Debug)]
pub(crate) struct Inode {
    /// Kind and permissions.
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) nlink: u32,
    /// Descriptions and current folders that hold it.
    pub(crate) holds: u32,
    /// Accessed, modified, changed: nanoseconds since 1970.
    pub(crate) times: [u64; 3],
    /// The folder of its newest name, and that name's place there.
    named: (Ino, u64),
    pub(crate) body: Body,
}

impl Inode {
    pub(crate) fn kind(&self) -> u32 {
        self.mode & S_IFMT
    }
}

/// The tree.
pub(crate) struct Vfs {
    pub(crate) inodes: BTreeMap<Ino, Inode>,
    next: Ino,
    pub(crate) image: Image,
    /// Gone from the tree and not open, but perhaps mapped.
    pub(crate) orphans: BTreeSet<Ino>,
    /// Pages that files have in memory, and how many they may.
    pub(crate) pages: u64,
    pub(crate) pages_max: u64,
    /// What is on volumes.
    pub(crate) volumes: Vec<saved::Saved>,
}

impl Vfs {
    pub(crate) fn new(setup: &Setup) -> Result<Self, BadImage> {
        let mut vfs = Self {
            inodes: BTreeMap::new(),
            next: ROOT,
            image: setup.root.clone(),
            orphans: BTreeSet::new(),
            pages: 0,
            pages_max: setup.memory_max / 4096 / 2,
            volumes: Vec::new(),
        };
        let root = Folder { parent: ROOT, ..Folder::default() };
        vfs.add(S_IFDIR | 0o755, Body::Folder(root), setup.epoch_ns);
        image::load(&mut vfs, setup.epoch_ns)?;
        start::furnish(&mut vfs, setup);
        for volume in &setup.volumes {
            vfs.prepare(volume, setup.epoch_ns).ok_or_else(|| BadImage {
                at: 0,
                what: "there is a file, or another volume, where a volume belongs",
                name: String::from_utf8_lossy(&volume.at).into_owned(),
            })?;
        }
        Ok(vfs)
    }

    /// A file that is in no folder yet.
    pub(crate) fn add(&mut self, mode: u32, body: Body, now_ns: u64) -> Ino {
        let ino = self.next;
        self.next += 1;
        self.put(ino, mode, body, now_ns)
    }

    /// The same, on the volume that another file is on, if it is on one.
    pub(crate) fn add_beside(&mut self, other: Ino, mode: u32, body: Body, now_ns: u64) -> Ino {
        match self.number_beside(other) {
            Some(ino) => {
                self.mark(ino);
                self.put(ino, mode, body, now_ns)
            }
            None => self.add(mode, body, now_ns),
        }
    }

    fn put(&mut self, ino: Ino, mode: u32, body: Body, now_ns: u64) -> Ino {
        let nlink = if mode & S_IFMT == S_IFDIR { 1 } else { 0 };
        self.inodes.insert(
            ino,
            Inode { mode, uid: 0, gid: 0, nlink, holds: 0, times: [now_ns; 3], named: (0, 0), body },
        );
        ino
    }

    pub(crate) fn is_full(&self) -> bool {
        self.inodes.len() >= FILES_MAX
    }

    pub(crate) fn get(&self, ino: Ino) -> Result<&Inode, Errno> {
        self.inodes.get(&ino).ok_or(Errno::ENOENT)
    }

    /// For who changes it.
    pub(crate) fn get_mut(&mut self, ino: Ino) -> Result<&mut Inode, Errno> {
        self.mark(ino);
        self.inodes.get_mut(&ino).ok_or(Errno::ENOENT)
    }

    pub(crate) fn folder(&self, ino: Ino) -> Result<&Folder, Errno> {
        match &self.get(ino)?.body {
            Body::Folder(folder) => Ok(folder),
            _ => Err(Errno::ENOTDIR),
        }
    }

    pub(crate) fn folder_mut(&mut self, ino: Ino) -> Result<&mut Folder, Errno> {
        match &mut self.get_mut(ino)?.body {
            Body::Folder(folder) => Ok(folder),
            _ => Err(Errno::ENOTDIR),
        }
    }

    /// Puts a file into a folder under a name that is free.
    pub(crate) fn link(&mut self, folder: Ino, name: &[u8], ino: Ino, now_ns: u64) -> Result<(), Errno> {
        let into = self.folder_mut(folder)?;
        into.add(name.to_vec(), ino);
        let place = into.next;
        self.mark_name(folder, name);
        let inode = self.get_mut(ino)?;
        inode.named = (folder, place);
        inode.nlink += 1;
        inode.times[2] = now_ns;
        if let Body::Folder(child) = &mut inode.body {
            child.parent = folder;
            self.get_mut(folder)?.nlink += 1;
        }
        self.touch(folder, now_ns);
        Ok(())
    }

    /// The name that a file was last given, with its folder, if it still has it.
    pub(crate) fn newest_name(&self, ino: Ino) -> Option<(Ino, Vec<u8>)> {
        let (folder, place) = self.get(ino).ok()?.named;
        Some((folder, self.folder(folder).ok()?.order.get(&place)?.clone()))
    }

    /// Takes a name out of a folder. The file is still there: see [`Vfs::settle`].
    pub(crate) fn unlink(&mut self, folder: Ino, name: &[u8], now_ns: u64) -> Result<Ino, Errno> {
        let from = self.folder_mut(folder)?;
        let entry = from.entries.remove(name).ok_or(Errno::ENOENT)?;
        from.order.remove(&entry.place);
        self.mark_name(folder, name);
        let inode = self.get_mut(entry.ino)?;
        inode.nlink = inode.nlink.saturating_sub(1);
        inode.times[2] = now_ns;
        if inode.kind() == S_IFDIR {
            let folder = self.get_mut(folder)?;
            folder.nlink = folder.nlink.saturating_sub(1);
        }
        self.touch(folder, now_ns);
        Ok(entry.ino)
    }

    /// A folder or file was modified.
    pub(crate) fn touch(&mut self, ino: Ino, now_ns: u64) {
        self.mark(ino);
        if let Some(inode) = self.inodes.get_mut(&ino) {
            (inode.times[1], inode.times[2]) = (now_ns, now_ns);
        }
    }

    pub(crate) fn hold(&mut self, node: Node) {
        if let Node::File(ino) = node
            && let Some(inode) = self.inodes.get_mut(&ino)
        {
            inode.holds += 1;
        }
    }

    pub(crate) fn let_go(&mut self, node: Node) {
        if let Node::File(ino) = node {
            if let Some(inode) = self.inodes.get_mut(&ino) {
                inode.holds = inode.holds.saturating_sub(1);
            }
            self.settle(ino);
        }
    }

    /// A file may have lost its last name or user.
    pub(crate) fn settle(&mut self, ino: Ino) {
        let Some(inode) = self.inodes.get(&ino) else { return };
        let left = if inode.kind() == S_IFDIR { 1 } else { 0 };
        if inode.nlink <= left && inode.holds == 0 && ino != ROOT {
            self.orphans.insert(ino);
        }
    }

    /// What `stat` says of a file in the tree.
    pub(crate) fn stat(&self, ino: Ino) -> Result<Stat, Errno> {
        let inode = self.get(ino)?;
        let (size, blocks, rdev) = match &inode.body {
            Body::File(contents) => (contents.size, contents.size.div_ceil(512), 0),
            Body::Folder(folder) => (folder.entries.len() as u64 * 20 + 40, 0, 0),
            Body::Link(target) => (target.len() as u64, 0, 0),
            Body::Device(device) => (0, 0, device.number()),
            Body::Pipe(_) | Body::Socket | Body::Text(_) => (0, 0, 0),
        };
        Ok(Stat {
            dev: saved::volume_of(ino).map_or(1, saved::device),
            ino: saved::id_of(ino),
            mode: inode.mode,
            nlink: inode.nlink,
            uid: inode.uid,
            gid: inode.gid,
            rdev,
            size,
            blocks,
            times: inode.times,
        })
    }
}

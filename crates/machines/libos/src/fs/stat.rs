//! The attributes of files and of the file systems that they appear to be on.
//!
//! Source: stat(2), statfs(2).

use crate::abi::stat::{BLOCK_SIZE, Statfs};
use crate::abi::{Errno, Stat};
use crate::fs::file::FileKind;
use crate::fs::vfs::{MAX_FILES, NAME_MAX, Node, ROOT, S_IFCHR, S_IFIFO, S_IFSOCK};
use crate::fs::volume::{device, ino_of, volume_of};
use crate::ids::FileId;
use crate::kernel::Libos;
use crate::table::Key;
use linux_raw_sys::general::{
    ANON_INODE_FS_MAGIC, CGROUP2_SUPER_MAGIC, DEVPTS_SUPER_MAGIC, PIPEFS_MAGIC, PROC_SUPER_MAGIC, SOCKFS_MAGIC,
    SYSFS_MAGIC, TMPFS_MAGIC,
};

/// `st_dev` of the files in `/proc/PID`.
pub(crate) const PROC_DEVICE: u64 = 2;
/// `st_dev` of the files that have no name.
const PIPE_DEVICE: u64 = 3;
const SOCKET_DEVICE: u64 = 4;
const ANONYMOUS_DEVICE: u64 = 5;
const ST_VALID: u64 = 0x20;
const ST_RELATIME: u64 = 0x1000;

/// Directories that appear as file systems of their own. A directory precedes its ancestors.
const PSEUDO_FILE_SYSTEMS: [(&[u8], u32); 4] = [
    (b"/proc", PROC_SUPER_MAGIC),
    (b"/sys/fs/cgroup", CGROUP2_SUPER_MAGIC),
    (b"/sys", SYSFS_MAGIC),
    (b"/dev/pts", DEVPTS_SUPER_MAGIC),
];

/// The type of a file system, and the volume that holds it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FileSystem {
    magic: u32,
    volume: Option<usize>,
}

impl FileSystem {
    /// Returns the number in `/proc/self/mountinfo`. As on Linux, that file omits the file systems of unnamed files.
    pub(crate) fn mount_id(self) -> u32 {
        const FIRST_VOLUME: u32 = 6;
        const UNLISTED: u32 = 1 << 16;
        match (self.volume, self.magic) {
            (Some(index), _) => FIRST_VOLUME + index as u32,
            (_, TMPFS_MAGIC | DEVPTS_SUPER_MAGIC) => 1,
            (_, PROC_SUPER_MAGIC) => 2,
            (_, SYSFS_MAGIC) => 3,
            (_, CGROUP2_SUPER_MAGIC) => 4,
            _ => UNLISTED,
        }
    }

    /// Returns whether the file system stores files, and does not generate them.
    pub(crate) fn is_stored(self) -> bool {
        self.magic == TMPFS_MAGIC
    }
}

impl Libos {
    pub(crate) fn stat(&self, node: Node) -> Result<Stat, Errno> {
        match self.underlying_node(node).unwrap_or(node) {
            Node::File(ino) => self.vfs.stat(ino),
            Node::Proc(at) => Ok(self.proc_stat(at)),
            Node::Open(file) => self.stat_unnamed(file),
        }
    }

    fn stat_unnamed(&self, file: FileId) -> Result<Stat, Errno> {
        let description = self.files.get(file).ok_or(Errno::EBADF)?;
        let (dev, id, mode, (uid, gid)) = match description.kind {
            FileKind::PipeReader(id) | FileKind::PipeWriter(id) | FileKind::PipeReadWrite(id) => {
                let pipe = self.pipes.get(id).ok_or(Errno::EBADF)?;
                (PIPE_DEVICE, id.index(), S_IFIFO | pipe.mode, pipe.owner)
            }
            FileKind::Socket(id) => (SOCKET_DEVICE, id.index(), S_IFSOCK | self.socket(id)?.mode, description.owner),
            FileKind::Device(_) | FileKind::Terminal(_) => {
                (ANONYMOUS_DEVICE, file.index() + 1, S_IFCHR | 0o620, description.owner)
            }
            // As on Linux, all other files share one inode.
            _ => (ANONYMOUS_DEVICE, 0, 0o600, (0, 0)),
        };
        Ok(Stat {
            dev,
            ino: u64::from(id) + 1,
            mode,
            nlink: 1,
            uid,
            gid,
            times: [self.config.epoch_ns as i64; 3],
            ..Stat::default()
        })
    }

    pub(crate) fn file_system(&self, node: Node) -> FileSystem {
        let magic = match self.underlying_node(node) {
            Some(Node::File(ino)) => {
                let path = self.file_path(ino).unwrap_or_default();
                let is_below = |top| path.strip_prefix(top).is_some_and(|rest: &[u8]| matches!(rest, [] | [b'/', ..]));
                PSEUDO_FILE_SYSTEMS.iter().find(|(top, _)| is_below(*top)).map_or(TMPFS_MAGIC, |found| found.1)
            }
            Some(_) => PROC_SUPER_MAGIC,
            None => match self.stat(node).map(|stat| stat.dev) {
                Ok(PIPE_DEVICE) => PIPEFS_MAGIC,
                Ok(SOCKET_DEVICE) => SOCKFS_MAGIC,
                _ => ANON_INODE_FS_MAGIC,
            },
        };
        FileSystem { magic, volume: self.ino_of(node).and_then(volume_of) }
    }

    pub(crate) fn statfs(&self, node: Node) -> Statfs {
        self.usage_of(self.file_system(node))
    }

    /// Like [`Self::statfs`], for the file system whose files have the device number `number`.
    pub(crate) fn statfs_of_device(&self, number: u64) -> Option<Statfs> {
        let volume = (0..self.vfs.volumes.len()).find(|&volume| device(volume) == number);
        let magic = match number {
            _ if volume.is_some() || number == self.vfs.stat(ROOT).ok()?.dev => TMPFS_MAGIC,
            PROC_DEVICE => PROC_SUPER_MAGIC,
            PIPE_DEVICE => PIPEFS_MAGIC,
            SOCKET_DEVICE => SOCKFS_MAGIC,
            ANONYMOUS_DEVICE => ANON_INODE_FS_MAGIC,
            _ => return None,
        };
        Some(self.usage_of(FileSystem { magic, volume }))
    }

    fn usage_of(&self, FileSystem { magic, volume }: FileSystem) -> Statfs {
        let empty = Statfs {
            magic: magic.into(),
            block_size: BLOCK_SIZE,
            fragment_size: BLOCK_SIZE,
            id: volume.map_or(magic.into(), device),
            max_name_len: NAME_MAX as u64,
            flags: ST_VALID | ST_RELATIME,
            ..Statfs::default()
        };
        if magic != TMPFS_MAGIC {
            return empty;
        }
        let root = volume.map_or(ROOT, |volume| ino_of(volume, pollux_volume::ROOT));
        let geometry = volume.and_then(|volume| self.vfs.volumes.get(volume)).map(|state| state.geometry);
        let blocks = geometry.map_or(self.vfs.max_pages, |geometry| geometry.capacity / pollux_volume::BLOCK_BYTES);
        // Files with short names.
        let to_files = |bytes: u64| bytes / (pollux_volume::inode_bytes(&[]) + pollux_volume::name_bytes(&[0; 16]));
        let files = to_files(geometry.map_or(u64::MAX, |geometry| geometry.max_metadata_bytes())).min(MAX_FILES as u64);
        let free_files =
            to_files(self.vfs.free_metadata_bytes(root)).min(MAX_FILES.saturating_sub(self.vfs.inodes.len()) as u64);
        let free_blocks = self.vfs.free_pages(root);
        Statfs { blocks, free_blocks, available_blocks: free_blocks, files, free_files, ..empty }
    }
}

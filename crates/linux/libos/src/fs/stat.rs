//! The attributes of files and of the file systems that they appear to be on.
//!
//! Source: stat(2), statfs(2).

use crate::abi::stat::{BLOCK_SIZE, Statfs};
use crate::abi::{Errno, Stat};
use crate::fs::file::FileKind;
use crate::fs::vfs::{MAX_FILES, NAME_MAX, Node, ROOT, S_IFCHR, S_IFIFO, S_IFSOCK};
use crate::fs::writeback::{device, volume_of};
use crate::ids::FileId;
use crate::kernel::Libos;
use crate::table::Key;
use linux_raw_sys::general::{
    ANON_INODE_FS_MAGIC, CGROUP2_SUPER_MAGIC, DEVPTS_SUPER_MAGIC, PIPEFS_MAGIC, PROC_SUPER_MAGIC, SOCKFS_MAGIC,
    SYSFS_MAGIC, TMPFS_MAGIC,
};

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
        let FileSystem { magic, volume } = self.file_system(node);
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
        let free_blocks = self.vfs.free_pages(self.ino_of(node).unwrap_or(ROOT));
        let blocks =
            volume.and_then(|volume| self.vfs.volumes.get(volume)).map_or(self.vfs.max_pages, |state| state.max_pages);
        let free_files = MAX_FILES.saturating_sub(self.vfs.inodes.len()) as u64;
        Statfs { blocks, free_blocks, available_blocks: free_blocks, files: MAX_FILES as u64, free_files, ..empty }
    }
}

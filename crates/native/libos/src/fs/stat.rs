//! The attributes of files and of the file systems that they appear to be on.
//!
//! Source: stat(2), statfs(2).

use crate::abi::stat::{BLOCK_SIZE, Statfs};
use crate::abi::{Errno, Stat};
use crate::context::Context;
use crate::fs::FileSystem;
use crate::fs::file::FileKind;
use crate::fs::mount::{FileSystemType, INTERNAL_MOUNT};
use crate::fs::vfs::{MAX_FILES, NAME_MAX, S_IFCHR, S_IFIFO, S_IFSOCK, anonymous_device};
use crate::fs::volume::volume_of;
use crate::ids::{FileId, container_of};
use crate::node::{MountId, Node};
use crate::table::Key;
use crate::task::Tasks;
use linux_raw_sys::general::{ANON_INODE_FS_MAGIC, PIPEFS_MAGIC, PROC_SUPER_MAGIC, SOCKFS_MAGIC, TMPFS_MAGIC};

/// The minor device number of the files in `/proc`.
pub(crate) const PROC_MINOR: u16 = 2;
/// `st_dev` of the files that have no name.
const PIPE_DEVICE: u64 = 3;
const SOCKET_DEVICE: u64 = 4;
const ANONYMOUS_DEVICE: u64 = 5;
const ST_RDONLY: u64 = 1;
const ST_NOEXEC: u64 = 8;
const ST_VALID: u64 = 0x20;
const ST_RELATIME: u64 = 0x1000;

/// The type of a file system, and the mount through which a file is seen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FileSystemId {
    magic: u32,
    mount: MountId,
}

impl FileSystemId {
    /// Returns the number in `/proc/self/mountinfo`. As on Linux, that file omits the file systems of unnamed files.
    pub(crate) fn mount_id(self) -> u32 {
        const UNLISTED: u32 = 1 << 16;
        if self.mount == INTERNAL_MOUNT { UNLISTED } else { self.mount.0.into() }
    }

    /// Returns whether the file system stores files, and does not generate them.
    pub(crate) fn is_stored(self) -> bool {
        self.magic == TMPFS_MAGIC
    }
}

impl FileSystem {
    pub(crate) fn stat(&self, context: &Context, tasks: &Tasks, node: Node) -> Result<Stat, Errno> {
        match self.underlying_node(node).unwrap_or(node) {
            Node::File(ino, _) => self.vfs.stat(ino),
            Node::Proc(at) => Ok(self.proc_stat(context, tasks, at)),
            Node::Open(file) => self.stat_unnamed(context, file),
        }
    }

    fn stat_unnamed(&self, context: &Context, file: FileId) -> Result<Stat, Errno> {
        let description = self.files.get(file).ok_or(Errno::EBADF)?;
        let (dev, ino, mode, (uid, gid)) = match description.kind {
            FileKind::PipeReader(id) | FileKind::PipeWriter(id) | FileKind::PipeReadWrite(id) => {
                let pipe = self.pipes.get(id).ok_or(Errno::EBADF)?;
                (PIPE_DEVICE, u64::from(id.index()) + 1, S_IFIFO | pipe.mode, pipe.owner)
            }
            FileKind::Socket(id) => (SOCKET_DEVICE, id.inode(), S_IFSOCK | self.socket_mode(id), description.owner),
            FileKind::Device(_) | FileKind::Terminal(_) => {
                (ANONYMOUS_DEVICE, u64::from(file.index()) + 2, S_IFCHR | 0o620, description.owner)
            }
            // As on Linux, all other files share one inode.
            _ => (ANONYMOUS_DEVICE, 1, 0o600, (0, 0)),
        };
        Ok(Stat { dev, ino, mode, nlink: 1, uid, gid, times: [context.config.epoch_ns as i64; 3], ..Stat::default() })
    }

    pub(crate) fn file_system(&self, context: &Context, tasks: &Tasks, node: Node) -> FileSystemId {
        let magic = match self.underlying_node(node) {
            Some(Node::File(_, mount)) => {
                return FileSystemId { magic: self.vfs.mounts.get(mount).kind.magic(), mount };
            }
            Some(Node::Proc(at)) => match self.vfs.mounts.proc_of(container_of(at.pid())) {
                Some(root) => return self.file_system(context, tasks, root),
                None => PROC_SUPER_MAGIC,
            },
            _ => match self.stat(context, tasks, node).map(|stat| stat.dev) {
                Ok(PIPE_DEVICE) => PIPEFS_MAGIC,
                Ok(SOCKET_DEVICE) => SOCKFS_MAGIC,
                _ => ANON_INODE_FS_MAGIC,
            },
        };
        FileSystemId { magic, mount: INTERNAL_MOUNT }
    }

    pub(crate) fn statfs(&self, context: &Context, tasks: &Tasks, node: Node) -> Statfs {
        self.usage_of(self.file_system(context, tasks, node))
    }

    /// Like [`Self::statfs`], for the file system whose files have the device number `number`.
    pub(crate) fn statfs_of_device(&self, context: &Context, tasks: &Tasks, number: u64) -> Option<Statfs> {
        let magic = match number {
            PIPE_DEVICE => PIPEFS_MAGIC,
            SOCKET_DEVICE => SOCKFS_MAGIC,
            ANONYMOUS_DEVICE => ANON_INODE_FS_MAGIC,
            _ => {
                let mut mounts = self.vfs.mounts.of_container(tasks.current_container());
                let (id, mount) =
                    mounts.find(|(_, mount)| self.vfs.stat(mount.root).is_ok_and(|root| root.dev == number))?;
                return Some(self.statfs(context, tasks, Node::File(mount.root, id)));
            }
        };
        Some(self.usage_of(FileSystemId { magic, mount: INTERNAL_MOUNT }))
    }

    /// A volume that grows as needed reports the size that it could reach.
    fn usage_of(&self, FileSystemId { magic, mount }: FileSystemId) -> Statfs {
        let mount = self.vfs.mounts.get(mount);
        let root = mount.root;
        let minor = self.vfs.get(root).ok().map(|root| root.minor);
        let read_only = if mount.is_read_only { ST_RDONLY } else { 0 };
        let no_exec = if mount.allows_exec { 0 } else { ST_NOEXEC };
        let empty = Statfs {
            magic: magic.into(),
            block_size: BLOCK_SIZE,
            fragment_size: BLOCK_SIZE,
            id: minor.map_or(magic.into(), anonymous_device),
            max_name_len: NAME_MAX as u64,
            flags: ST_VALID | ST_RELATIME | read_only | no_exec,
            ..Statfs::default()
        };
        if magic != FileSystemType::Tmpfs.magic() {
            return empty;
        }
        let volume = volume_of(root).and_then(|volume| self.vfs.volumes.get(volume));
        let tmpfs = minor.and_then(|minor| self.vfs.mounts.tmpfs.get(&minor));
        let layer = self.vfs.layer_of(root).and_then(|index| self.vfs.volumes.get(index));
        let blocks = match volume.or(layer) {
            Some(volume) => volume.max_geometry().capacity / pollux_volume::BLOCK_BYTES,
            None => tmpfs.map_or(u64::MAX, |tmpfs| tmpfs.max_pages()).min(self.vfs.max_pages),
        };
        // Files with short names.
        let to_files = |bytes: u64| bytes / (pollux_volume::inode_bytes(&[]) + pollux_volume::name_bytes(&[0; 16]));
        let metadata_bytes = volume.map_or(u64::MAX, |volume| volume.max_geometry().max_metadata_bytes());
        let free_metadata_bytes = metadata_bytes.saturating_sub(volume.map_or(0, |volume| volume.metadata_bytes));
        let files = to_files(metadata_bytes).min(MAX_FILES as u64);
        let free_files = to_files(free_metadata_bytes).min(MAX_FILES.saturating_sub(self.vfs.inodes.len()) as u64);
        let free_blocks = self.vfs.obtainable_pages(root);
        Statfs { blocks, free_blocks, available_blocks: free_blocks, files, free_files, ..empty }
    }
}

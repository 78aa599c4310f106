//! Syscalls that create, rename and remove directory entries, or change file attributes.

use super::{
    Device, Directory, Ino, Inode, InodeData, Node, S_IFCHR, S_IFDIR, S_IFIFO, S_IFLNK, S_IFMT, S_IFREG, S_IFSOCK, Vfs,
};
use crate::context::{SyscallContext, SyscallResult};
use crate::errno::Errno;
use crate::file::{FileKind, O_PATH};
use crate::inotify;
use crate::vfs::contents::FileContents;
use crate::vfs::writeback::{is_mount_point, volume_of};
use alloc::vec::Vec;

const AT_REMOVEDIR: u64 = 0x200;
const AT_SYMLINK_FOLLOW: u64 = 0x400;
const S_ISVTX: u32 = 0o1000;
const S_ISGID: u32 = 0o2000;

/// A directory and a name in it.
type EntryName<'a> = (Ino, &'a [u8]);

impl Vfs {
    /// Detaches the pipe of a FIFO after its last close.
    pub(crate) fn detach_pipe(&mut self, ino: Ino) {
        if let Some(Inode { data: InodeData::Pipe(pipe), .. }) = self.inodes.get_mut(&ino) {
            *pipe = None;
        }
    }

    /// Returns whether `directory` is `ancestor` or lies below it.
    fn is_within(&self, mut directory: Ino, ancestor: Ino) -> bool {
        while directory != ancestor {
            match self.directory(directory) {
                Ok(current) if current.parent != directory => directory = current.parent,
                _ => return false,
            }
        }
        true
    }
}

impl SyscallContext<'_> {
    /// Creates a file under an unused name, applying the umask.
    pub(crate) fn create_node(
        &mut self,
        directory: Ino,
        name: &[u8],
        mode: u32,
        data: InodeData,
    ) -> Result<Ino, Errno> {
        if self.os.vfs.is_full() || volume_of(directory).is_some() && self.os.vfs.free_pages(directory) == 0 {
            return Err(Errno::ENOSPC);
        }
        self.os.check_permission(self.pid, directory, 3)?;
        let process = self.process();
        let (uid, gid, umask) = (process.uid[1], process.gid[1], process.umask);
        let now = self.os.wall_clock();
        let parent = self.os.vfs.get(directory)?;
        if parent.nlink < 2 {
            return Err(Errno::ENOENT);
        }
        let (parent_mode, parent_gid) = (parent.mode, parent.gid);
        let mode = if mode & S_IFMT == S_IFLNK { mode } else { mode & !umask };
        let ino = self.os.vfs.add_on_same_volume(directory, mode, data, now);
        let inode = self.os.vfs.get_mut(ino)?;
        (inode.uid, inode.gid) = (uid, gid);
        if parent_mode & S_ISGID != 0 {
            inode.gid = parent_gid;
            inode.mode |= if mode & S_IFMT == S_IFDIR { S_ISGID } else { 0 };
        }
        if let Err(errno) = self.os.vfs.link(directory, name, ino, now) {
            self.os.vfs.inodes.remove(&ino);
            return Err(errno);
        }
        self.os.notify_entry((directory, name), ino, inotify::CREATE);
        Ok(ino)
    }

    pub(crate) fn mkdirat(&mut self, fd: u64, path: u64, mode: u64) -> SyscallResult {
        let lookup = self.resolve(fd, path, false)?;
        if lookup.node.is_some() {
            return Err(Errno::EEXIST.into());
        }
        let (directory, name) = lookup.parent_and_name()?;
        self.create_node(directory, name, S_IFDIR | mode as u32 & 0o1777, InodeData::Directory(Directory::default()))?;
        Ok(0)
    }

    pub(crate) fn mknodat(&mut self, fd: u64, path: u64, mode: u64, device: u64) -> SyscallResult {
        let mode = mode as u32;
        let (kind, data) = match mode & S_IFMT {
            0 | S_IFREG => (S_IFREG, InodeData::File(FileContents::default())),
            S_IFIFO => (S_IFIFO, InodeData::Pipe(None)),
            S_IFSOCK => (S_IFSOCK, InodeData::Socket),
            S_IFCHR => (S_IFCHR, InodeData::Device(Device::from_number(device))),
            super::S_IFBLK => (super::S_IFBLK, InodeData::Device(Device::Unknown(device))),
            S_IFDIR => return Err(Errno::EPERM.into()),
            _ => return Err(Errno::EINVAL.into()),
        };
        let lookup = self.resolve(fd, path, false)?;
        if lookup.node.is_some() {
            return Err(Errno::EEXIST.into());
        }
        let (directory, name) = lookup.parent_and_name()?;
        self.create_node(directory, name, kind | mode & 0o7777, data)?;
        Ok(0)
    }

    pub(crate) fn symlinkat(&mut self, target: u64, fd: u64, path: u64) -> SyscallResult {
        let target = self.read_path(target)?;
        if target.is_empty() {
            return Err(Errno::ENOENT.into());
        }
        let lookup = self.resolve(fd, path, false)?;
        if lookup.node.is_some() {
            return Err(Errno::EEXIST.into());
        }
        let (directory, name) = lookup.parent_and_name()?;
        self.create_node(directory, name, S_IFLNK | 0o777, InodeData::Symlink(target))?;
        Ok(0)
    }

    pub(crate) fn linkat(&mut self, from: u64, path: u64, to: u64, new: u64, flags: u64) -> SyscallResult {
        if flags & !(AT_SYMLINK_FOLLOW | 0x1000) != 0 {
            return Err(Errno::EINVAL.into());
        }
        let flags = if flags & AT_SYMLINK_FOLLOW == 0 { flags | 0x100 } else { flags };
        let mut node = self.resolve_at(from, path, flags)?;
        if let Node::Open(file) = node {
            node = self.os.files.get(file).and_then(|file| file.node).ok_or(Errno::EXDEV)?;
        }
        let Node::File(ino) = node else { return Err(Errno::EXDEV.into()) };
        let lookup = self.resolve(to, new, false)?;
        if lookup.node.is_some() {
            return Err(Errno::EEXIST.into());
        }
        if self.os.vfs.get(ino)?.kind() == S_IFDIR {
            return Err(Errno::EPERM.into());
        }
        let (directory, name) = lookup.parent_and_name()?;
        if volume_of(directory) != volume_of(ino) {
            return Err(Errno::EXDEV.into());
        }
        self.os.check_permission(self.pid, directory, 3)?;
        let now = self.os.wall_clock();
        self.os.vfs.link(directory, name, ino, now)?;
        self.os.notify_link_count(ino);
        self.os.notify_entry((directory, name), ino, inotify::CREATE);
        Ok(0)
    }

    /// Checks that the process may remove or rename `ino` in `directory`.
    fn check_remove_permission(&mut self, directory: Ino, ino: Ino) -> Result<(), Errno> {
        self.os.check_permission(self.pid, directory, 3)?;
        let uid = self.process().uid[1];
        let parent = self.os.vfs.get(directory)?;
        if parent.mode & S_ISVTX != 0 && uid != 0 && uid != parent.uid && uid != self.os.vfs.get(ino)?.uid {
            return Err(Errno::EPERM);
        }
        Ok(())
    }

    pub(crate) fn unlinkat(&mut self, fd: u64, path: u64, flags: u64) -> SyscallResult {
        if flags & !AT_REMOVEDIR != 0 {
            return Err(Errno::EINVAL.into());
        }
        let must_be_directory = flags & AT_REMOVEDIR != 0;
        let lookup = self.resolve(fd, path, false)?;
        let Node::File(ino) = lookup.existing_node()? else { return Err(Errno::EPERM.into()) };
        if lookup.name.is_empty() {
            return Err(if must_be_directory { Errno::EINVAL } else { Errno::EISDIR }.into());
        }
        let (directory, name) = lookup.parent_and_name()?;
        match &self.os.vfs.get(ino)?.data {
            InodeData::Directory(entries) if must_be_directory && !entries.entries.is_empty() => {
                return Err(Errno::ENOTEMPTY.into());
            }
            InodeData::Directory(_) if must_be_directory => {}
            InodeData::Directory(_) => return Err(Errno::EISDIR.into()),
            _ if must_be_directory || lookup.must_be_directory => return Err(Errno::ENOTDIR.into()),
            _ => {}
        }
        if is_mount_point(ino) {
            return Err(Errno::EBUSY.into());
        }
        self.check_remove_permission(directory, ino)?;
        self.os.notify_entry((directory, name), ino, inotify::DELETE);
        self.remove_entry(directory, name)?;
        Ok(0)
    }

    fn remove_entry(&mut self, directory: Ino, name: &[u8]) -> Result<(), Errno> {
        let now = self.os.wall_clock();
        let ino = self.os.vfs.unlink(directory, name, now)?;
        self.os.notify_link_count(ino);
        self.os.vfs.queue_if_orphaned(ino);
        self.os.reap_orphans(self.backend);
        Ok(())
    }

    pub(crate) fn renameat(&mut self, from: u64, old: u64, to: u64, new: u64, flags: u64) -> SyscallResult {
        const NOREPLACE: u64 = 1;
        const EXCHANGE: u64 = 2;
        if flags & !(NOREPLACE | EXCHANGE) != 0 || flags == NOREPLACE | EXCHANGE {
            return Err(Errno::EINVAL.into());
        }
        let (source, target) = (self.resolve(from, old, false)?, self.resolve(to, new, false)?);
        if source.name.is_empty() || target.name.is_empty() {
            let exists = flags & NOREPLACE != 0 && !source.name.is_empty();
            return Err(if exists { Errno::EEXIST } else { Errno::EBUSY }.into());
        }
        let Node::File(ino) = source.existing_node()? else { return Err(Errno::EXDEV.into()) };
        let (old @ (old_dir, _), new @ (new_dir, new_name)) = (source.parent_and_name()?, target.parent_and_name()?);
        if volume_of(old_dir) != volume_of(new_dir) {
            return Err(Errno::EXDEV.into());
        }
        let is_busy = |node| matches!(node, Some(Node::File(ino)) if is_mount_point(ino));
        if is_busy(source.node) || is_busy(target.node) {
            return Err(Errno::EBUSY.into());
        }
        match (flags, target.node) {
            (NOREPLACE, Some(_)) => return Err(Errno::EEXIST.into()),
            (EXCHANGE, None) => return Err(Errno::ENOENT.into()),
            _ => {}
        }
        let is_directory = self.os.vfs.directory(ino).is_ok();
        if !is_directory && (source.must_be_directory || target.must_be_directory) {
            return Err(Errno::ENOTDIR.into());
        }
        if is_directory && self.os.vfs.is_within(new_dir, ino) {
            return Err(Errno::EINVAL.into());
        }
        if let Some(Node::File(existing)) = target.node
            && self.os.vfs.directory(existing).is_ok()
            && self.os.vfs.is_within(old_dir, existing)
        {
            return Err(if flags & EXCHANGE != 0 { Errno::EINVAL } else { Errno::ENOTEMPTY }.into());
        }
        self.check_remove_permission(old_dir, ino)?;
        self.os.check_permission(self.pid, new_dir, 3)?;
        if let Some(Node::File(existing)) = target.node {
            if existing == ino {
                return Ok(0);
            }
            self.check_remove_permission(new_dir, existing)?;
            if flags & EXCHANGE != 0 {
                return self.move_entries(&[(ino, old, new), (existing, new, old)]);
            }
            match (&self.os.vfs.get(existing)?.data, is_directory) {
                (InodeData::Directory(entries), true) if !entries.entries.is_empty() => {
                    return Err(Errno::ENOTEMPTY.into());
                }
                (InodeData::Directory(_), true) => {}
                (InodeData::Directory(_), false) => return Err(Errno::EISDIR.into()),
                (_, true) => return Err(Errno::ENOTDIR.into()),
                _ => {}
            }
            self.remove_entry(new_dir, new_name)?;
        }
        self.move_entries(&[(ino, old, new)])
    }

    /// Removes all old entries before it adds the new ones, so that entries can be exchanged.
    fn move_entries(&mut self, moves: &[(Ino, EntryName<'_>, EntryName<'_>)]) -> SyscallResult {
        let now = self.os.wall_clock();
        for &(_, (directory, name), _) in moves {
            self.os.vfs.unlink(directory, name, now)?;
        }
        for &(ino, old, new @ (directory, name)) in moves {
            self.os.vfs.link(directory, name, ino, now)?;
            self.os.notify_move(old, new, ino);
        }
        Ok(0)
    }

    /// Returns the inode behind a node.
    fn ino_of(&mut self, node: Node) -> Result<Ino, Errno> {
        match node {
            Node::File(ino) => Ok(ino),
            Node::Open(file) => match self.os.files.get(file).and_then(|file| file.node) {
                Some(Node::File(ino)) => Ok(ino),
                _ => Err(Errno::EINVAL),
            },
            Node::Proc(_) => Err(Errno::EPERM),
        }
    }

    pub(crate) fn chmod(&mut self, node: Node, mode: u64) -> SyscallResult {
        if let Node::Open(file) = node
            && let Some(description) = self.os.files.get(file)
        {
            let mode = mode as u32 & 0o7777;
            match description.kind {
                _ if description.flags & O_PATH != 0 => return Err(Errno::EBADF.into()),
                FileKind::PipeReader(id) | FileKind::PipeWriter(id) if description.node.is_none() => {
                    self.os.pipes.get_mut(id).ok_or(Errno::EBADF)?.mode = mode;
                    return Ok(0);
                }
                FileKind::Socket(id) => {
                    self.os.socket_mut(id)?.mode = mode;
                    return Ok(0);
                }
                _ if description.node.is_none() => return Err(Errno::EOPNOTSUPP.into()),
                _ => {}
            }
        }
        let ino = self.ino_of(node)?;
        let (uid, now) = (self.process().uid[1], self.os.wall_clock());
        let inode = self.os.vfs.get_mut(ino)?;
        if uid != 0 && uid != inode.uid {
            return Err(Errno::EPERM.into());
        }
        inode.mode = inode.mode & S_IFMT | mode as u32 & 0o7777;
        inode.times[2] = now;
        self.os.notify_file(ino, inotify::ATTRIB);
        Ok(0)
    }

    pub(crate) fn chown(&mut self, node: Node, new_uid: u64, new_gid: u64) -> SyscallResult {
        let ino = self.ino_of(node)?;
        let (uid, now) = (self.process().uid[1], self.os.wall_clock());
        let process = self.process();
        let groups: Vec<u32> = process.groups.iter().copied().chain([process.gid[1]]).collect();
        let inode = self.os.vfs.get_mut(ino)?;
        let (new_uid, new_gid) = (new_uid as u32, new_gid as u32);
        let changes_owner = new_uid != u32::MAX && new_uid != inode.uid;
        let changes_group = new_gid != u32::MAX && new_gid != inode.gid;
        if uid != 0 && (changes_owner || changes_group && (uid != inode.uid || !groups.contains(&new_gid))) {
            return Err(Errno::EPERM.into());
        }
        if new_uid != u32::MAX {
            inode.uid = new_uid;
        }
        if new_gid != u32::MAX {
            inode.gid = new_gid;
        }
        if inode.kind() != S_IFDIR {
            inode.mode &= !0o6000;
        }
        inode.times[2] = now;
        self.os.notify_file(ino, inotify::ATTRIB);
        Ok(0)
    }

    pub(crate) fn utimensat(&mut self, fd: u64, path: u64, times: u64, flags: u64) -> SyscallResult {
        const NOW: u64 = 0x3fff_ffff;
        const OMIT: u64 = 0x3fff_fffe;
        let node = if path == 0 { Node::Open(self.file(fd)?) } else { self.resolve_at(fd, path, flags)? };
        let now = self.os.wall_clock();
        let mut new = [Some(now); 2];
        if times != 0 {
            let bytes = self.read(times, 32)?;
            for (i, new) in new.iter_mut().enumerate() {
                let (seconds, ns) = (crate::arch::get_u64(&bytes, i * 16), crate::arch::get_u64(&bytes, i * 16 + 8));
                *new = match ns {
                    NOW => Some(now),
                    OMIT => None,
                    0..1_000_000_000 => Some(seconds.saturating_mul(1_000_000_000).saturating_add(ns)),
                    _ => return Err(Errno::EINVAL.into()),
                };
            }
        }
        let ino = self.ino_of(node)?;
        let uid = self.process().uid[1];
        let inode = self.os.vfs.get_mut(ino)?;
        if uid != 0 && uid != inode.uid && times != 0 {
            return Err(Errno::EPERM.into());
        }
        inode.times = [new[0].unwrap_or(inode.times[0]), new[1].unwrap_or(inode.times[1]), now];
        self.os.notify_file(ino, inotify::ATTRIB);
        Ok(0)
    }
}

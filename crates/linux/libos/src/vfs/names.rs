//! Calls that make, move and delete names, and change what `stat` says of a file.

use super::{
    Body, Device, Folder, Ino, Inode, Node, S_IFCHR, S_IFDIR, S_IFIFO, S_IFLNK, S_IFMT, S_IFREG, S_IFSOCK,
    Vfs,
};
use crate::errno::Errno;
use crate::file::{Kind, O_PATH};
use crate::inotify;
use crate::turn::{Answer, Turn};
use crate::vfs::contents::Contents;
use crate::vfs::saved::{is_mount_point, volume_of};
use alloc::vec::Vec;

const AT_REMOVEDIR: u64 = 0x200;
const AT_SYMLINK_FOLLOW: u64 = 0x400;
const S_ISVTX: u32 = 0o1000;
const S_ISGID: u32 = 0o2000;

/// A folder, and a name in it.
type Name<'a> = (Ino, &'a [u8]);

impl Vfs {
    /// A named pipe that nobody has open has no pipe.
    pub(crate) fn forget_pipe(&mut self, ino: Ino) {
        if let Some(Inode { body: Body::Pipe(pipe), .. }) = self.inodes.get_mut(&ino) {
            *pipe = None;
        }
    }

    /// Whether `folder` is `above` or lies in it.
    fn is_within(&self, mut folder: Ino, above: Ino) -> bool {
        while folder != above {
            match self.folder(folder) {
                Ok(at) if at.parent != folder => folder = at.parent,
                _ => return false,
            }
        }
        true
    }
}

impl Turn<'_> {
    /// A new file under a free name, with the mode that the process's mask leaves.
    pub(crate) fn make(&mut self, folder: Ino, name: &[u8], mode: u32, body: Body) -> Result<Ino, Errno> {
        if self.os.vfs.is_full() || volume_of(folder).is_some() && self.os.vfs.room(folder) == 0 {
            return Err(Errno::ENOSPC);
        }
        self.os.may(self.pid, folder, 3)?;
        let process = self.process();
        let (uid, gid, umask) = (process.uid[1], process.gid[1], process.umask);
        let now = self.os.wall_clock();
        let above = self.os.vfs.get(folder)?;
        if above.nlink < 2 {
            return Err(Errno::ENOENT);
        }
        let (above_mode, above_gid) = (above.mode, above.gid);
        let mode = if mode & S_IFMT == S_IFLNK { mode } else { mode & !umask };
        let ino = self.os.vfs.add_beside(folder, mode, body, now);
        let inode = self.os.vfs.get_mut(ino)?;
        (inode.uid, inode.gid) = (uid, gid);
        if above_mode & S_ISGID != 0 {
            inode.gid = above_gid;
            inode.mode |= if mode & S_IFMT == S_IFDIR { S_ISGID } else { 0 };
        }
        if let Err(errno) = self.os.vfs.link(folder, name, ino, now) {
            self.os.vfs.inodes.remove(&ino);
            return Err(errno);
        }
        self.os.tell_name((folder, name), ino, inotify::CREATE);
        Ok(ino)
    }

    pub(crate) fn mkdirat(&mut self, fd: u64, path: u64, mode: u64) -> Answer {
        let place = self.find(fd, path, false)?;
        if place.node.is_some() {
            return Err(Errno::EEXIST.into());
        }
        let (folder, name) = place.entry()?;
        self.make(folder, name, S_IFDIR | mode as u32 & 0o1777, Body::Folder(Folder::default()))?;
        Ok(0)
    }

    pub(crate) fn mknodat(&mut self, fd: u64, path: u64, mode: u64, device: u64) -> Answer {
        let mode = mode as u32;
        let (kind, body) = match mode & S_IFMT {
            0 | S_IFREG => (S_IFREG, Body::File(Contents::default())),
            S_IFIFO => (S_IFIFO, Body::Pipe(None)),
            S_IFSOCK => (S_IFSOCK, Body::Socket),
            S_IFCHR => (S_IFCHR, Body::Device(Device::of(device))),
            super::S_IFBLK => (super::S_IFBLK, Body::Device(Device::None(device))),
            S_IFDIR => return Err(Errno::EPERM.into()),
            _ => return Err(Errno::EINVAL.into()),
        };
        let place = self.find(fd, path, false)?;
        if place.node.is_some() {
            return Err(Errno::EEXIST.into());
        }
        let (folder, name) = place.entry()?;
        self.make(folder, name, kind | mode & 0o7777, body)?;
        Ok(0)
    }

    pub(crate) fn symlinkat(&mut self, target: u64, fd: u64, path: u64) -> Answer {
        let target = self.read_path(target)?;
        if target.is_empty() {
            return Err(Errno::ENOENT.into());
        }
        let place = self.find(fd, path, false)?;
        if place.node.is_some() {
            return Err(Errno::EEXIST.into());
        }
        let (folder, name) = place.entry()?;
        self.make(folder, name, S_IFLNK | 0o777, Body::Link(target))?;
        Ok(0)
    }

    pub(crate) fn linkat(&mut self, from: u64, path: u64, to: u64, new: u64, flags: u64) -> Answer {
        if flags & !(AT_SYMLINK_FOLLOW | 0x1000) != 0 {
            return Err(Errno::EINVAL.into());
        }
        let flags = if flags & AT_SYMLINK_FOLLOW == 0 { flags | 0x100 } else { flags };
        let mut node = self.find_at(from, path, flags)?;
        if let Node::Open(file) = node {
            node = self.os.files.get(file).and_then(|file| file.node).ok_or(Errno::EXDEV)?;
        }
        let Node::File(ino) = node else { return Err(Errno::EXDEV.into()) };
        let place = self.find(to, new, false)?;
        if place.node.is_some() {
            return Err(Errno::EEXIST.into());
        }
        if self.os.vfs.get(ino)?.kind() == S_IFDIR {
            return Err(Errno::EPERM.into());
        }
        let (folder, name) = place.entry()?;
        if volume_of(folder) != volume_of(ino) {
            return Err(Errno::EXDEV.into());
        }
        self.os.may(self.pid, folder, 3)?;
        let now = self.os.wall_clock();
        self.os.vfs.link(folder, name, ino, now)?;
        self.os.tell_links(ino);
        self.os.tell_name((folder, name), ino, inotify::CREATE);
        Ok(0)
    }

    /// Whether the process may delete or rename `ino` in `folder`.
    fn may_remove(&mut self, folder: Ino, ino: Ino) -> Result<(), Errno> {
        self.os.may(self.pid, folder, 3)?;
        let uid = self.process().uid[1];
        let above = self.os.vfs.get(folder)?;
        if above.mode & S_ISVTX != 0 && uid != 0 && uid != above.uid && uid != self.os.vfs.get(ino)?.uid {
            return Err(Errno::EPERM);
        }
        Ok(())
    }

    pub(crate) fn unlinkat(&mut self, fd: u64, path: u64, flags: u64) -> Answer {
        if flags & !AT_REMOVEDIR != 0 {
            return Err(Errno::EINVAL.into());
        }
        let wants_folder = flags & AT_REMOVEDIR != 0;
        let place = self.find(fd, path, false)?;
        let Node::File(ino) = place.found()? else { return Err(Errno::EPERM.into()) };
        if place.name.is_empty() {
            return Err(if wants_folder { Errno::EINVAL } else { Errno::EISDIR }.into());
        }
        let (folder, name) = place.entry()?;
        match &self.os.vfs.get(ino)?.body {
            Body::Folder(entries) if wants_folder && !entries.entries.is_empty() => {
                return Err(Errno::ENOTEMPTY.into());
            }
            Body::Folder(_) if wants_folder => {}
            Body::Folder(_) => return Err(Errno::EISDIR.into()),
            _ if wants_folder || place.wants_folder => return Err(Errno::ENOTDIR.into()),
            _ => {}
        }
        if is_mount_point(ino) {
            return Err(Errno::EBUSY.into());
        }
        self.may_remove(folder, ino)?;
        self.os.tell_name((folder, name), ino, inotify::DELETE);
        self.take_name(folder, name)?;
        Ok(0)
    }

    fn take_name(&mut self, folder: Ino, name: &[u8]) -> Result<(), Errno> {
        let now = self.os.wall_clock();
        let ino = self.os.vfs.unlink(folder, name, now)?;
        self.os.tell_links(ino);
        self.os.vfs.settle(ino);
        self.os.sweep(self.back);
        Ok(())
    }

    pub(crate) fn renameat(&mut self, from: u64, old: u64, to: u64, new: u64, flags: u64) -> Answer {
        const NOREPLACE: u64 = 1;
        const EXCHANGE: u64 = 2;
        if flags & !(NOREPLACE | EXCHANGE) != 0 || flags == NOREPLACE | EXCHANGE {
            return Err(Errno::EINVAL.into());
        }
        let (source, target) = (self.find(from, old, false)?, self.find(to, new, false)?);
        if source.name.is_empty() || target.name.is_empty() {
            let exists = flags & NOREPLACE != 0 && !source.name.is_empty();
            return Err(if exists { Errno::EEXIST } else { Errno::EBUSY }.into());
        }
        let Node::File(ino) = source.found()? else { return Err(Errno::EXDEV.into()) };
        let (old @ (old_folder, _), new @ (new_folder, new_name)) = (source.entry()?, target.entry()?);
        if volume_of(old_folder) != volume_of(new_folder) {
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
        let is_folder = self.os.vfs.folder(ino).is_ok();
        if !is_folder && (source.wants_folder || target.wants_folder) {
            return Err(Errno::ENOTDIR.into());
        }
        if is_folder && self.os.vfs.is_within(new_folder, ino) {
            return Err(Errno::EINVAL.into());
        }
        if let Some(Node::File(there)) = target.node
            && self.os.vfs.folder(there).is_ok()
            && self.os.vfs.is_within(old_folder, there)
        {
            return Err(if flags & EXCHANGE != 0 { Errno::EINVAL } else { Errno::ENOTEMPTY }.into());
        }
        self.may_remove(old_folder, ino)?;
        self.os.may(self.pid, new_folder, 3)?;
        if let Some(Node::File(there)) = target.node {
            if there == ino {
                return Ok(0);
            }
            self.may_remove(new_folder, there)?;
            if flags & EXCHANGE != 0 {
                return self.move_names(&[(ino, old, new), (there, new, old)]);
            }
            match (&self.os.vfs.get(there)?.body, is_folder) {
                (Body::Folder(entries), true) if !entries.entries.is_empty() => {
                    return Err(Errno::ENOTEMPTY.into());
                }
                (Body::Folder(_), true) => {}
                (Body::Folder(_), false) => return Err(Errno::EISDIR.into()),
                (_, true) => return Err(Errno::ENOTDIR.into()),
                _ => {}
            }
            self.take_name(new_folder, new_name)?;
        }
        self.move_names(&[(ino, old, new)])
    }

    /// Files lose their old names, all of them, and then get their new ones.
    fn move_names(&mut self, moves: &[(Ino, Name<'_>, Name<'_>)]) -> Answer {
        let now = self.os.wall_clock();
        for &(_, (folder, name), _) in moves {
            self.os.vfs.unlink(folder, name, now)?;
        }
        for &(ino, old, new @ (folder, name)) in moves {
            self.os.vfs.link(folder, name, ino, now)?;
            self.os.tell_move(old, new, ino);
        }
        Ok(0)
    }

    /// The file in the tree behind anything.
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

    pub(crate) fn chmod(&mut self, node: Node, mode: u64) -> Answer {
        if let Node::Open(file) = node
            && let Some(description) = self.os.files.get(file)
        {
            let mode = mode as u32 & 0o7777;
            match description.kind {
                _ if description.flags & O_PATH != 0 => return Err(Errno::EBADF.into()),
                Kind::PipeIn(id) | Kind::PipeOut(id) if description.node.is_none() => {
                    self.os.pipes.get_mut(id).ok_or(Errno::EBADF)?.mode = mode;
                    return Ok(0);
                }
                Kind::Socket(id) => {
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
        self.os.tell_file(ino, inotify::ATTRIB);
        Ok(0)
    }

    pub(crate) fn chown(&mut self, node: Node, new_uid: u64, new_gid: u64) -> Answer {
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
        self.os.tell_file(ino, inotify::ATTRIB);
        Ok(0)
    }

    pub(crate) fn utimensat(&mut self, fd: u64, path: u64, times: u64, flags: u64) -> Answer {
        const NOW: u64 = 0x3fff_ffff;
        const OMIT: u64 = 0x3fff_fffe;
        let node = if path == 0 { Node::Open(self.file(fd)?) } else { self.find_at(fd, path, flags)? };
        let now = self.os.wall_clock();
        let mut new = [Some(now); 2];
        if times != 0 {
            let bytes = self.read(times, 32)?;
            for (i, new) in new.iter_mut().enumerate() {
                let (seconds, ns) =
                    (crate::arch::get_u64(&bytes, i * 16), crate::arch::get_u64(&bytes, i * 16 + 8));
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
        self.os.tell_file(ino, inotify::ATTRIB);
        Ok(0)
    }
}

//! Syscalls on open files and directories: `lseek`, `getdents64`, `fcntl`, `ioctl` and others.

use super::proc;
use super::{Device, Ino, Node, S_IFCHR, S_IFDIR, S_IFIFO, S_IFMT, S_IFSOCK};
use crate::arch::{Stat, put_u64};
use crate::context::{SyscallContext, SyscallResult};
use crate::errno::Errno;
use crate::file::{FileKind, O_APPEND, O_ASYNC, O_DIRECT, O_LARGEFILE, O_NOATIME, O_NONBLOCK, is_writable};
use crate::kernel::Libos;
use crate::vfs::contents::MAX_FILE_SIZE;
use crate::vfs::writeback::id_of;

use alloc::format;
use alloc::vec;
use alloc::vec::Vec;

/// The flags that `F_SETFL` can change.
const SETFL_MASK: u32 = O_APPEND | O_NONBLOCK | O_ASYNC | O_DIRECT | O_NOATIME;

/// A directory entry: next offset, inode number, type and name.
type ListedEntry = (u64, u64, u8, Vec<u8>);

fn dirent_type(mode: u32) -> u8 {
    (mode >> 12) as u8
}

impl Libos {
    pub(crate) fn stat(&self, node: Node) -> Result<Stat, Errno> {
        match node {
            Node::File(ino) => self.vfs.stat(ino),
            Node::Proc(at) => Ok(proc::stat(self, at)),
            Node::Open(file) => {
                let description = self.files.get(file).ok_or(Errno::EBADF)?;
                if let Some(node) = description.node.filter(|node| !matches!(node, Node::Open(_))) {
                    return self.stat(node);
                }
                let mode = match description.kind {
                    FileKind::PipeReader(id) | FileKind::PipeWriter(id) | FileKind::PipeReadWrite(id) => {
                        S_IFIFO | self.pipes.get(id).map_or(0, |pipe| pipe.mode)
                    }
                    FileKind::Socket(id) => S_IFSOCK | self.socket(id)?.mode,
                    FileKind::Device(_) | FileKind::Terminal(_) => S_IFCHR | 0o620,
                    _ => 0o600,
                };
                Ok(Stat { dev: 3, ino: u64::from(file) + 1, mode, nlink: 1, ..Stat::default() })
            }
        }
    }
}

impl SyscallContext<'_> {
    /// Returns the inode to map for `fd`, or `None` for `/dev/zero`.
    pub(crate) fn mapped_file(&mut self, fd: u64) -> Result<Option<Ino>, Errno> {
        match self.file_description(fd)?.kind {
            FileKind::File(ino) => Ok(Some(ino)),
            FileKind::Device(Device::Zero) => Ok(None),
            _ => Err(Errno::ENODEV),
        }
    }

    pub(crate) fn lseek(&mut self, fd: u64, offset: u64, whence: u64) -> SyscallResult {
        let file = self.file(fd)?;
        let description = self.file_description(fd)?;
        let (kind, at) = (description.kind.clone(), description.offset);
        if whence > 4 {
            return Err(Errno::EINVAL.into());
        }
        let size = match &kind {
            // Seeking these files succeeds and has no effect.
            FileKind::EventFd(_)
            | FileKind::TimerFd(_)
            | FileKind::Epoll(_)
            | FileKind::SignalFd(_)
            | FileKind::Device(_) => {
                return Ok(0);
            }
            FileKind::File(ino) => self.os.vfs.stat(*ino)?.size,
            FileKind::Synthetic(text) => text.len() as u64,
            FileKind::Directory(_) if whence == 2 => return Err(Errno::EINVAL.into()),
            FileKind::Directory(_) => 0,
            FileKind::Path => return Err(Errno::EBADF.into()),
            _ => return Err(Errno::ESPIPE.into()),
        };
        let base = match whence {
            0 => 0,
            1 => at,
            2 => size,
            // `SEEK_DATA` and `SEEK_HOLE` treat the whole file as data.
            3 if offset < size => 0,
            4 if offset < size => size.wrapping_sub(offset),
            3 | 4 => return Err(Errno::ENXIO.into()),
            _ => return Err(Errno::EINVAL.into()),
        };
        let new = (base as i64).checked_add(offset as i64).filter(|&new| new >= 0).ok_or(Errno::EINVAL)?;
        if let Some(description) = self.os.files.get_mut(file) {
            description.offset = new as u64;
        }
        Ok(new as u64)
    }

    pub(crate) fn getdents(&mut self, fd: u64, to: u64, len: u64) -> SyscallResult {
        let file = self.file(fd)?;
        let description = self.file_description(fd)?;
        let (FileKind::Directory(node), offset) = (description.kind.clone(), description.offset) else {
            return Err(Errno::ENOTDIR.into());
        };
        // A deleted directory has no entries, not even `.`.
        if let Node::File(ino) = node
            && self.os.vfs.get(ino)?.nlink < 2
        {
            return Err(Errno::ENOENT.into());
        }
        let len = self.accessible_len(to, len.min(1 << 20), true) as usize;
        let mut bytes = Vec::new();
        let mut last = offset;
        for (position, ino, kind, name) in self.list_directory(node, offset, len / 24 + 1)? {
            let size = (19 + name.len() + 1).next_multiple_of(8);
            if bytes.len() + size > len {
                if bytes.is_empty() {
                    return Err(Errno::EINVAL.into());
                }
                break;
            }
            let at = bytes.len();
            bytes.resize(at + size, 0);
            put_u64(&mut bytes, at, ino);
            put_u64(&mut bytes, at + 8, position);
            bytes[at + 16..at + 18].copy_from_slice(&(size as u16).to_le_bytes());
            bytes[at + 18] = kind;
            bytes[at + 19..at + 19 + name.len()].copy_from_slice(&name);
            last = position;
        }
        self.write(to, &bytes)?;
        if let Some(description) = self.os.files.get_mut(file) {
            description.offset = last;
        }
        Ok(bytes.len() as u64)
    }

    /// Returns the directory entries after offset `from`.
    fn list_directory(&mut self, node: Node, from: u64, max: usize) -> Result<Vec<ListedEntry>, Errno> {
        let os = &*self.os;
        let mut listing = Vec::new();
        let own_ino = os.stat(node)?.ino;
        let dots = [(1, own_ino, 4, b".".to_vec()), (2, own_ino, 4, b"..".to_vec())];
        listing.extend(dots.into_iter().filter(|dot| dot.0 > from));
        match node {
            Node::File(ino) => {
                let directory = os.vfs.directory(ino)?;
                // Processes are listed last, at offsets that no file reaches.
                const FIRST_PID_POSITION: u64 = 1 << 62;
                for (&position, name) in directory.order.range(from.saturating_sub(1).max(1)..).take(max) {
                    let entry = directory.entries.get(name).map_or(0, |entry| entry.ino);
                    if position + 2 > from {
                        listing.push((position + 2, id_of(entry), dirent_type(os.vfs.get(entry)?.mode), name.clone()));
                    }
                }
                if directory.is_proc_root && listing.len() < max {
                    let first = from.saturating_sub(FIRST_PID_POSITION);
                    let pids = os.processes.range(first as u32 + u32::from(from >= FIRST_PID_POSITION)..);
                    listing.extend(pids.map(|(&pid, _)| {
                        (FIRST_PID_POSITION + u64::from(pid), u64::from(pid), 4, format!("{pid}").into_bytes())
                    }));
                }
            }
            Node::Proc(at) => {
                // Derive offsets from numeric names, so they stay stable while descriptors close during a
                // listing.
                let parse_number = |name: &[u8]| core::str::from_utf8(name).ok()?.parse::<u64>().ok();
                let entries = proc::entries(os, at).into_iter().enumerate().map(|(index, (name, kind))| {
                    let position = parse_number(&name).unwrap_or(index as u64) + 3;
                    (position, position, kind, name)
                });
                let first = listing.len();
                listing.extend(entries.filter(|entry| entry.0 > from));
                listing[first..].sort_unstable_by_key(|entry| entry.0);
            }
            Node::Open(_) => return Err(Errno::ENOTDIR),
        }
        Ok(listing)
    }

    pub(crate) fn fcntl(&mut self, fd: u64, command: u64, arg: u64) -> SyscallResult {
        let file = if matches!(command, 0..=3 | 1030) { self.file_or_path(fd)? } else { self.file(fd)? };
        let description = self.os.files.get(file).ok_or(Errno::EBADF)?;
        let (kind, flags) = (description.kind.clone(), description.flags);
        match command {
            0 => self.dup(fd, arg, false),
            1030 => self.dup(fd, arg, true),
            1 | 2 => {
                let slot = self.process().fds[fd as u32 as usize].as_mut().ok_or(Errno::EBADF)?;
                if command == 1 {
                    return Ok(u64::from(slot.close_on_exec));
                }
                slot.close_on_exec = arg & 1 != 0;
                Ok(0)
            }
            3 => Ok(u64::from(flags | if matches!(kind, FileKind::File(_)) { O_LARGEFILE } else { 0 })),
            4 => {
                if let Some(description) = self.os.files.get_mut(file) {
                    description.flags = flags & !SETFL_MASK | arg as u32 & SETFL_MASK;
                }
                Ok(0)
            }
            5..=7 | 36..=38 => self.record_lock(fd, file, command, arg),
            // `F_SETOWN`, `F_SETSIG` and their getters are accepted but have no effect.
            8 | 10 => Ok(0),
            9 | 11 => Ok(0),
            // Leases and directory notifications are accepted but never signal.
            1024 | 1026 => {
                self.report_unsupported(format!("fcntl({command})"), [fd, command, arg, 0, 0, 0]);
                Ok(0)
            }
            1031 => self.pipe_capacity(&kind, Some(arg)),
            1032 => self.pipe_capacity(&kind, None),
            1033 if !is_writable(flags) => Err(Errno::EPERM.into()),
            1033 | 1034 => {
                let FileKind::File(ino) = kind else { return Err(Errno::EINVAL.into()) };
                Ok(u64::from(if command == 1033 {
                    self.os.add_seals(ino, arg as u32).map(|()| 0)?
                } else {
                    self.os.seals(ino)
                }))
            }
            _ => {
                self.report_unsupported(format!("fcntl({command})"), [fd, command, arg, 0, 0, 0]);
                Err(Errno::EINVAL.into())
            }
        }
    }

    pub(crate) fn ioctl(&mut self, fd: u64, request: u64, arg: u64) -> SyscallResult {
        const FIONREAD: u64 = 0x541b;
        const FIONBIO: u64 = 0x5421;
        const FIOASYNC: u64 = 0x5452;
        const FIONCLEX: u64 = 0x5450;
        const FIOCLEX: u64 = 0x5451;
        let file = self.file(fd)?;
        let kind = self.file_description(fd)?.kind.clone();
        let request = request & 0xffff_ffff;
        if let FileKind::Terminal(end) = kind
            && ![FIONREAD, FIONBIO, FIOASYNC, FIONCLEX, FIOCLEX].contains(&request)
        {
            return self.terminal_ioctl(end, request, arg);
        }
        match request {
            FIONBIO | FIOASYNC => {
                let (flag, enabled) = (if request == FIONBIO { O_NONBLOCK } else { O_ASYNC }, self.read_u32(arg)? != 0);
                if let Some(description) = self.os.files.get_mut(file) {
                    description.flags = description.flags & !flag | if enabled { flag } else { 0 };
                }
                Ok(0)
            }
            FIOCLEX | FIONCLEX => self.fcntl(fd, 2, u64::from(request == FIOCLEX)),
            FIONREAD => {
                let len = match kind {
                    FileKind::PipeReader(id) | FileKind::PipeWriter(id) | FileKind::PipeReadWrite(id) => {
                        self.os.pipe_len(id)
                    }
                    FileKind::Terminal(end) => self.os.terminal_readable_bytes(end),
                    FileKind::Socket(id) => self.os.socket_readable_bytes(id),
                    FileKind::Inotify(id) => self.os.inotify.queued_bytes(id),
                    FileKind::File(ino) => {
                        // The result is negative if the offset is beyond the end of the file.
                        let offset = self.file_description(fd)?.offset;
                        self.os.vfs.stat(ino)?.size.wrapping_sub(offset) as usize
                    }
                    _ => return Err(Errno::ENOTTY.into()),
                };
                self.write_u32(arg, len as u32)?;
                Ok(0)
            }

            request @ 0x8910..=0x8942 if matches!(kind, FileKind::Socket(_)) => self.interface_ioctl(request, arg),
            // `cp` tries `FICLONE` first. Reject it, as most file systems do.
            0x4004_9409 => Err(Errno::EOPNOTSUPP.into()),
            // Terminal probes such as `isatty` are not worth reporting.
            _ if request & 0xff00 == 0x5400 => Err(Errno::ENOTTY.into()),
            other => {
                self.report_unsupported(format!("ioctl({other:#x})"), [fd, request, arg, 0, 0, 0]);
                Err(Errno::ENOTTY.into())
            }
        }
    }

    pub(crate) fn ftruncate(&mut self, fd: u64, size: u64) -> SyscallResult {
        if size > i64::MAX as u64 {
            return Err(Errno::EINVAL.into());
        }
        let description = self.file_description(fd)?;
        let (kind, flags) = (description.kind.clone(), description.flags);
        match kind {
            FileKind::File(ino) if is_writable(flags) => self.resize(ino, size),
            _ => Err(Errno::EINVAL.into()),
        }
    }

    fn resize(&mut self, ino: Ino, size: u64) -> SyscallResult {
        if size > self.os.vfs.stat(ino)?.size {
            self.check_file_size_limit(size - 1)?;
        }
        self.os.resize_file(ino, size, self.backend)?;
        let now = self.os.wall_clock();
        self.os.vfs.touch(ino, now);
        Ok(0)
    }

    pub(crate) fn truncate(&mut self, path: u64, size: u64) -> SyscallResult {
        const AT_FDCWD: u64 = -100i64 as u64;
        if size > i64::MAX as u64 {
            return Err(Errno::EINVAL.into());
        }
        let node = self.resolve_at(AT_FDCWD, path, 0)?;
        if self.os.is_directory(node) {
            return Err(Errno::EISDIR.into());
        }
        match self.underlying_node(node) {
            Some(Node::File(ino)) => {
                self.os.check_permission(self.pid, ino, 2)?;
                self.resize(ino, size)
            }
            _ => Err(Errno::EINVAL.into()),
        }
    }

    pub(crate) fn fallocate(&mut self, fd: u64, mode: u64, offset: u64, len: u64) -> SyscallResult {
        const KEEP_SIZE: u64 = 1;
        const PUNCH_HOLE: u64 = 2;
        const ZERO_RANGE: u64 = 0x10;
        let description = self.file_description(fd)?;
        let (kind, flags) = (description.kind.clone(), description.flags);
        if len == 0 || offset > i64::MAX as u64 || len > i64::MAX as u64 {
            return Err(Errno::EINVAL.into());
        }
        // `PUNCH_HOLE` requires `KEEP_SIZE` and excludes `ZERO_RANGE`.
        let is_invalid = mode & (KEEP_SIZE | PUNCH_HOLE) == PUNCH_HOLE
            || mode & (PUNCH_HOLE | ZERO_RANGE) == PUNCH_HOLE | ZERO_RANGE;
        if mode & !(KEEP_SIZE | PUNCH_HOLE | ZERO_RANGE) != 0 || is_invalid {
            return Err(Errno::EOPNOTSUPP.into());
        }
        if !is_writable(flags) {
            return Err(Errno::EBADF.into());
        }
        let ino = match kind {
            FileKind::File(ino) => ino,
            FileKind::PipeReader(_) | FileKind::PipeWriter(_) | FileKind::PipeReadWrite(_) => {
                return Err(Errno::ESPIPE.into());
            }
            _ => return Err(Errno::ENODEV.into()),
        };
        let end = offset.checked_add(len).filter(|&end| end <= MAX_FILE_SIZE).ok_or(Errno::EFBIG)?;
        let size = self.os.vfs.stat(ino)?.size;
        if mode & (PUNCH_HOLE | ZERO_RANGE) != 0 {
            let zeros = vec![0; 64 << 10];
            let mut at = offset;
            while at < end.min(size) {
                let chunk = (end.min(size) - at).min(zeros.len() as u64);
                self.os.write_file(ino, at, &zeros[..chunk as usize], self.backend)?;
                at += chunk;
            }
        }
        if mode & KEEP_SIZE == 0 && end > size {
            self.resize(ino, end)?;
        }
        Ok(0)
    }

    /// Waits until a file on a volume is durable. Other files exist only in replicated memory, so this is a
    /// no-op for them.
    pub(crate) fn fsync(&mut self, fd: u64) -> SyscallResult {
        match self.file_description(fd)?.kind {
            FileKind::File(ino) | FileKind::Directory(Node::File(ino)) => self.sync_volume(ino, 0),
            FileKind::Directory(_) | FileKind::Synthetic(_) => Ok(0),
            FileKind::Path => Err(Errno::EBADF.into()),
            _ => Err(Errno::EINVAL.into()),
        }
    }

    pub(crate) fn getcwd(&mut self, to: u64, len: u64) -> SyscallResult {
        let directory = self.process().cwd;
        let mut path = self.os.path_of(directory);
        if !path.starts_with(b"/") {
            return Err(Errno::ENOENT.into());
        }
        let root = self.process().root;
        if root != super::ROOT
            && let Some(relative) = path.strip_prefix(&self.os.path_of(Node::File(root))[..])
            && relative.first().is_none_or(|&byte| byte == b'/')
        {
            path = if relative.is_empty() { b"/" } else { relative }.to_vec();
        }
        path.push(0);
        if path.len() as u64 > len {
            return Err(Errno::ERANGE.into());
        }
        self.write(to, &path)?;
        Ok(path.len() as u64)
    }

    /// Implements `chdir` and `fchdir`.
    pub(crate) fn change_directory(&mut self, node: Node) -> SyscallResult {
        let node = match node {
            Node::Open(file) => match self.os.files.get(file).map(|file| file.kind.clone()) {
                Some(FileKind::Directory(node)) => node,
                _ => return Err(Errno::ENOTDIR.into()),
            },
            node => node,
        };
        if !self.os.is_directory(node) {
            return Err(Errno::ENOTDIR.into());
        }
        if let Node::File(ino) = node {
            self.os.check_permission(self.pid, ino, 1)?;
        }
        self.os.vfs.acquire(node);
        let old_cwd = core::mem::replace(&mut self.process().cwd, node);
        self.os.vfs.release(old_cwd);
        Ok(0)
    }

    pub(crate) fn chroot(&mut self, node: Node) -> SyscallResult {
        let Node::File(ino) = node else { return Err(Errno::ENOTDIR.into()) };
        self.os.vfs.directory(ino)?;
        if !self.process().is_privileged() {
            return Err(Errno::EPERM.into());
        }
        self.process().root = ino;
        Ok(0)
    }

    pub(crate) fn readlinkat(&mut self, fd: u64, path: u64, to: u64, len: u64) -> SyscallResult {
        if len as i32 <= 0 {
            return Err(Errno::EINVAL.into());
        }
        let node = match self.read_path(path)?.is_empty() {
            true => match self.file_or_path(fd).ok().and_then(|file| self.os.files.get(file)?.node) {
                Some(node) => node,
                None => return Err(Errno::ENOENT.into()),
            },
            false => self.resolve(fd, path, false)?.existing_node()?,
        };
        let target = self.os.link_target(node).ok_or(Errno::EINVAL)?;
        let target = &target[..target.len().min(len as usize)];
        self.write(to, target)?;
        Ok(target.len() as u64)
    }

    pub(crate) fn faccessat(&mut self, fd: u64, path: u64, mode: u64, flags: u64) -> SyscallResult {
        if mode & !7 != 0 || flags as u32 & !0x1300 != 0 {
            return Err(Errno::EINVAL.into());
        }
        let node = self.resolve_at(fd, path, flags)?;
        if let Node::File(ino) = node {
            self.os.check_permission(self.pid, ino, mode as u32)?;
        } else if mode & 2 != 0 && self.os.stat(node)?.mode & S_IFMT == S_IFDIR {
            return Err(Errno::EACCES.into());
        }
        Ok(0)
    }
}

//! Syscalls that create, read, rename and remove directory entries.
//!
//! Source: mkdir(2), mknod(2), symlink(2), readlink(2), link(2), unlink(2), rename(2).

use super::path::AtFlags;
use crate::abi::Errno;
use crate::fs::contents::FileContents;
use crate::fs::permission::MODE_BITS;
use crate::fs::tree::RenameFlags;
use crate::fs::vfs::{Device, InodeData};
use crate::syscall::context::{SyscallContext, SyscallResult};
use linux_raw_sys::general::{
    AT_EMPTY_PATH, AT_FDCWD, AT_REMOVEDIR, AT_SYMLINK_FOLLOW, RENAME_WHITEOUT, S_IFBLK, S_IFCHR, S_IFDIR, S_IFIFO,
    S_IFLNK, S_IFMT, S_IFREG, S_IFSOCK, S_ISGID, S_ISUID,
};

impl SyscallContext<'_> {
    fn create_at(&mut self, fd: i32, path: u64, mode: u32, data: InodeData) -> SyscallResult {
        let lookup = self.lookup_entry(fd, path)?;
        self.os.fs.create_file(&mut self.os.context, &self.os.tasks, self.pid, &lookup, mode, data)?;
        Ok(0)
    }

    pub(crate) fn sys_mkdir(&mut self, path: u64, mode: u32) -> SyscallResult {
        self.sys_mkdirat(AT_FDCWD, path, mode)
    }

    pub(crate) fn sys_mkdirat(&mut self, fd: i32, path: u64, mode: u32) -> SyscallResult {
        self.create_at(fd, path, S_IFDIR | mode & MODE_BITS & !(S_ISUID | S_ISGID), InodeData::empty_directory())
    }

    pub(crate) fn sys_mknod(&mut self, path: u64, mode: u32, device: u32) -> SyscallResult {
        self.sys_mknodat(AT_FDCWD, path, mode, device)
    }

    pub(crate) fn sys_mknodat(&mut self, fd: i32, path: u64, mode: u32, device: u32) -> SyscallResult {
        let kind = if mode & S_IFMT == 0 { S_IFREG } else { mode & S_IFMT };
        let data = match kind {
            S_IFREG => InodeData::File(FileContents::default()),
            S_IFIFO => InodeData::Pipe(None),
            S_IFSOCK => InodeData::Socket,
            S_IFCHR => InodeData::Device(Device::from_number(device.into())),
            S_IFBLK => InodeData::Device(Device::Unknown(device.into())),
            S_IFDIR => return Err(Errno::EPERM.into()),
            _ => return Err(Errno::EINVAL.into()),
        };
        self.create_at(fd, path, kind | mode & MODE_BITS, data)
    }

    pub(crate) fn sys_symlink(&mut self, target: u64, path: u64) -> SyscallResult {
        self.sys_symlinkat(target, AT_FDCWD, path)
    }

    pub(crate) fn sys_symlinkat(&mut self, target: u64, fd: i32, path: u64) -> SyscallResult {
        let target = self.read_path(target)?;
        if target.is_empty() {
            return Err(Errno::ENOENT.into());
        }
        self.create_at(fd, path, S_IFLNK | 0o777, InodeData::Symlink(target.into()))
    }

    pub(crate) fn sys_readlink(&mut self, path: u64, addr: u64, len: i32) -> SyscallResult {
        self.sys_readlinkat(AT_FDCWD, path, addr, len)
    }

    pub(crate) fn sys_readlinkat(&mut self, fd: i32, path: u64, addr: u64, len: i32) -> SyscallResult {
        if len <= 0 {
            return Err(Errno::EINVAL.into());
        }
        let if_no_link = if self.read_value::<u8>(path)? == 0 { Errno::ENOENT } else { Errno::EINVAL };
        let node = self.lookup_at(fd, path, AtFlags::all())?;
        let mut target = self
            .os
            .fs
            .underlying_node(node)
            .and_then(|node| self.os.fs.link_target(&self.os.tasks, node))
            .ok_or(if_no_link)?;
        target.truncate(len as usize);
        self.write(addr, &target)?;
        Ok(target.len() as u64)
    }

    pub(crate) fn sys_link(&mut self, old: u64, new: u64) -> SyscallResult {
        self.sys_linkat(AT_FDCWD, old, AT_FDCWD, new, 0)
    }

    pub(crate) fn sys_linkat(&mut self, old_fd: i32, old: u64, new_fd: i32, new: u64, flags: u32) -> SyscallResult {
        if flags & !(AT_SYMLINK_FOLLOW | AT_EMPTY_PATH) != 0 {
            return Err(Errno::EINVAL.into());
        }
        let mut at_flags = AtFlags::from_bits_truncate(flags);
        at_flags.set(AtFlags::AT_SYMLINK_NOFOLLOW, flags & AT_SYMLINK_FOLLOW == 0);
        let source = self.lookup_at(old_fd, old, at_flags)?;
        let target = self.lookup_entry(new_fd, new)?;
        self.os.fs.link(&mut self.os.context, &self.os.tasks, self.pid, source, &target)?;
        Ok(0)
    }

    pub(crate) fn sys_unlink(&mut self, path: u64) -> SyscallResult {
        self.sys_unlinkat(AT_FDCWD, path, 0)
    }

    pub(crate) fn sys_rmdir(&mut self, path: u64) -> SyscallResult {
        self.sys_unlinkat(AT_FDCWD, path, AT_REMOVEDIR)
    }

    pub(crate) fn sys_unlinkat(&mut self, fd: i32, path: u64, flags: u32) -> SyscallResult {
        if flags & !AT_REMOVEDIR != 0 {
            return Err(Errno::EINVAL.into());
        }
        let lookup = self.lookup_entry(fd, path)?;
        self.os.fs.remove(&mut self.os.context, &self.os.tasks, self.pid, &lookup, flags == AT_REMOVEDIR)?;
        self.os.fs.reap_orphans(&mut self.os.context, self.backend);
        Ok(0)
    }

    pub(crate) fn sys_rename(&mut self, old: u64, new: u64) -> SyscallResult {
        self.sys_renameat(AT_FDCWD, old, AT_FDCWD, new)
    }

    pub(crate) fn sys_renameat(&mut self, old_fd: i32, old: u64, new_fd: i32, new: u64) -> SyscallResult {
        self.sys_renameat2(old_fd, old, new_fd, new, 0)
    }

    pub(crate) fn sys_renameat2(&mut self, old_fd: i32, old: u64, new_fd: i32, new: u64, flags: u32) -> SyscallResult {
        if flags == RENAME_WHITEOUT {
            return Err(self.refuse("RENAME_WHITEOUT", Errno::EINVAL).into());
        }
        let flags = RenameFlags::from_bits(flags).filter(|flags| !flags.is_all()).ok_or(Errno::EINVAL)?;
        let source = self.lookup_entry(old_fd, old)?;
        let target = self.lookup_entry(new_fd, new)?;
        self.os.fs.rename(&mut self.os.context, &self.os.tasks, self.pid, &source, &target, flags)?;
        self.os.fs.reap_orphans(&mut self.os.context, self.backend);
        Ok(0)
    }
}

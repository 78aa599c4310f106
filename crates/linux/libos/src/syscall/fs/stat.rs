//! The `stat` and `statfs` syscalls.
//!
//! Source: stat(2), statx(2), statfs(2).

use super::path::AtFlags;
use crate::abi::Errno;
use crate::abi::stat::{KernelStat, Statx};
use crate::fs::vfs::Node;
use crate::syscall::context::{SyscallContext, SyscallResult};
use linux_raw_sys::general::{AT_FDCWD, AT_NO_AUTOMOUNT, AT_STATX_SYNC_TYPE, AT_SYMLINK_NOFOLLOW, STATX__RESERVED};

/// Flags that concern only automounts and network file systems.
const IGNORED_FLAGS: u32 = AT_NO_AUTOMOUNT | AT_STATX_SYNC_TYPE;

impl SyscallContext<'_> {
    pub(crate) fn sys_stat(&mut self, path: u64, addr: u64) -> SyscallResult {
        self.sys_newfstatat(AT_FDCWD, path, addr, 0)
    }

    pub(crate) fn sys_lstat(&mut self, path: u64, addr: u64) -> SyscallResult {
        self.sys_newfstatat(AT_FDCWD, path, addr, AT_SYMLINK_NOFOLLOW)
    }

    pub(crate) fn sys_fstat(&mut self, fd: i32, addr: u64) -> SyscallResult {
        let file = self.file_or_path(fd)?;
        self.write_value(addr, &KernelStat::from(self.os.stat(Node::Open(file))?))?;
        Ok(0)
    }

    pub(crate) fn sys_newfstatat(&mut self, fd: i32, path: u64, addr: u64, flags: u32) -> SyscallResult {
        let node = self.lookup_at(fd, path, AtFlags::parse(flags & !IGNORED_FLAGS)?)?;
        self.write_value(addr, &KernelStat::from(self.os.stat(node)?))?;
        Ok(0)
    }

    pub(crate) fn sys_statx(&mut self, fd: i32, path: u64, flags: u32, mask: u32, addr: u64) -> SyscallResult {
        if mask & STATX__RESERVED != 0 || flags & AT_STATX_SYNC_TYPE == AT_STATX_SYNC_TYPE {
            return Err(Errno::EINVAL.into());
        }
        let node = self.lookup_at(fd, path, AtFlags::parse(flags & !IGNORED_FLAGS)?)?;
        self.write_value(addr, &Statx::from(self.os.stat(node)?))?;
        Ok(0)
    }

    pub(crate) fn sys_statfs(&mut self, path: u64, addr: u64) -> SyscallResult {
        let node = self.lookup_at(AT_FDCWD, path, AtFlags::empty())?;
        self.write_value(addr, &self.os.statfs(node))?;
        Ok(0)
    }

    pub(crate) fn sys_fstatfs(&mut self, fd: i32, addr: u64) -> SyscallResult {
        let file = self.file_or_path(fd)?;
        self.write_value(addr, &self.os.statfs(Node::Open(file)))?;
        Ok(0)
    }
}

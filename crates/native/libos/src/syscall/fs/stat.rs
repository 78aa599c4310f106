//! Syscalls that describe files and file systems.
//!
//! Source: stat(2), statx(2), statfs(2), ustat(2), sysfs(2), name_to_handle_at(2), cachestat(2).

use super::path::AtFlags;
use crate::abi::stat::{KernelStat, Statx};
use crate::abi::{Errno, abi_structs};
use crate::fs::file::is_writable;
use crate::fs::permission::Permissions;
use crate::node::Node;
use crate::procfs::FILE_SYSTEM_TYPES;
use crate::syscall::context::{SyscallContext, SyscallResult};
use crate::vma::PAGE;
use linux_raw_sys::general::{
    self, AT_EMPTY_PATH, AT_FDCWD, AT_NO_AUTOMOUNT, AT_STATX_SYNC_TYPE, AT_SYMLINK_FOLLOW, AT_SYMLINK_NOFOLLOW,
    STATX__RESERVED, W_OK,
};
use zerocopy::IntoBytes;

/// Flags that concern only automounts and network file systems.
const IGNORED_FLAGS: u32 = AT_NO_AUTOMOUNT | AT_STATX_SYNC_TYPE;
// From `linux/fcntl.h` and `linux/exportfs.h`, which `linux-raw-sys` lacks.
const AT_HANDLE_CONNECTABLE: u32 = 2;
const AT_HANDLE_FID: u32 = 0x200;
const MAX_HANDLE_SZ: u32 = 128;
const FILEID_INO64_GEN: u32 = 0x81;
const FILEID_INVALID: u32 = 0xff;

abi_structs! {
    /// `struct ustat`.
    struct FreeSpace {
        blocks: u32,
        padding: u32,
        files: u64,
        names: [u8; 16],
    }

    /// `struct file_handle`, without the handle that follows it.
    struct HandleHeader {
        len: u32,
        kind: u32,
    }

    struct CacheState = general::cachestat {
        cached: u64,
        dirty_and_evicted: [u64; 4],
    }
}

impl SyscallContext<'_> {
    pub(crate) fn sys_stat(&mut self, path: u64, addr: u64) -> SyscallResult {
        self.sys_newfstatat(AT_FDCWD, path, addr, 0)
    }

    pub(crate) fn sys_lstat(&mut self, path: u64, addr: u64) -> SyscallResult {
        self.sys_newfstatat(AT_FDCWD, path, addr, AT_SYMLINK_NOFOLLOW)
    }

    pub(crate) fn sys_fstat(&mut self, fd: i32, addr: u64) -> SyscallResult {
        let file = self.file_or_path(fd)?;
        self.write_value(
            addr,
            &KernelStat::from(self.os.fs.stat(&self.os.context, &self.os.tasks, Node::Open(file))?),
        )?;
        Ok(0)
    }

    pub(crate) fn sys_newfstatat(&mut self, fd: i32, path: u64, addr: u64, flags: u32) -> SyscallResult {
        let node = self.lookup_at(fd, path, AtFlags::parse(flags & !IGNORED_FLAGS)?)?;
        self.write_value(addr, &KernelStat::from(self.os.fs.stat(&self.os.context, &self.os.tasks, node)?))?;
        Ok(0)
    }

    pub(crate) fn sys_statx(&mut self, fd: i32, path: u64, flags: u32, mask: u32, addr: u64) -> SyscallResult {
        if mask & STATX__RESERVED != 0 || flags & AT_STATX_SYNC_TYPE == AT_STATX_SYNC_TYPE {
            return Err(Errno::EINVAL.into());
        }
        let node = self.lookup_at(fd, path, AtFlags::parse(flags & !IGNORED_FLAGS)?)?;
        let file_system = self.os.fs.file_system(&self.os.context, &self.os.tasks, node);
        let ino = if file_system.is_stored() { self.os.fs.ino_of(node) } else { None };
        let birth_ns = ino.and_then(|ino| self.os.fs.vfs().get(ino).ok()?.birth_ns).map(i64::from);
        self.write_value(
            addr,
            &Statx::new(self.os.fs.stat(&self.os.context, &self.os.tasks, node)?, birth_ns, file_system.mount_id()),
        )?;
        Ok(0)
    }

    pub(crate) fn sys_statfs(&mut self, path: u64, addr: u64) -> SyscallResult {
        let node = self.lookup_at(AT_FDCWD, path, AtFlags::empty())?;
        self.write_value(addr, &self.os.fs.statfs(&self.os.context, &self.os.tasks, node))?;
        Ok(0)
    }

    pub(crate) fn sys_fstatfs(&mut self, fd: i32, addr: u64) -> SyscallResult {
        let file = self.file_or_path(fd)?;
        self.write_value(addr, &self.os.fs.statfs(&self.os.context, &self.os.tasks, Node::Open(file)))?;
        Ok(0)
    }

    pub(crate) fn sys_ustat(&mut self, device: u32, addr: u64) -> SyscallResult {
        let usage =
            self.os.fs.statfs_of_device(&self.os.context, &self.os.tasks, device.into()).ok_or(Errno::EINVAL)?;
        let free = FreeSpace { blocks: usage.free_blocks as u32, files: usage.free_files, ..FreeSpace::default() };
        self.write_value(addr, &free)?;
        Ok(0)
    }

    pub(crate) fn sys_sysfs(&mut self, option: u32, arg: u64, to: u64) -> SyscallResult {
        const INDEX_OF_NAME: u32 = 1;
        const NAME_OF_INDEX: u32 = 2;
        const COUNT: u32 = 3;
        match option {
            INDEX_OF_NAME => {
                let name = Some(self.read_path(arg)?).filter(|name| !name.is_empty()).ok_or(Errno::ENOENT)?;
                Ok(FILE_SYSTEM_TYPES.iter().position(|known| known.as_bytes() == name).ok_or(Errno::EINVAL)? as u64)
            }
            NAME_OF_INDEX => {
                let name = FILE_SYSTEM_TYPES.get(arg as u32 as usize).ok_or(Errno::EINVAL)?;
                self.write(to, &[name.as_bytes(), b"\0"].concat())?;
                Ok(0)
            }
            COUNT => Ok(FILE_SYSTEM_TYPES.len() as u64),
            _ => Err(Errno::EINVAL.into()),
        }
    }

    /// A handle is an inode number, which is never reused, and the generation 0.
    pub(crate) fn sys_name_to_handle_at(
        &mut self,
        fd: i32,
        path: u64,
        addr: u64,
        mount_addr: u64,
        flags: u32,
    ) -> SyscallResult {
        let is_connectable = flags & AT_HANDLE_CONNECTABLE != 0;
        let allowed = if is_connectable { AT_HANDLE_CONNECTABLE } else { AT_HANDLE_FID | AT_EMPTY_PATH };
        if flags & !(allowed | AT_SYMLINK_FOLLOW) != 0 {
            return Err(Errno::EINVAL.into());
        }
        let no_follow = if flags & AT_SYMLINK_FOLLOW == 0 { AT_SYMLINK_NOFOLLOW } else { 0 };
        let node = self.lookup_at(fd, path, AtFlags::from_bits_truncate(flags | no_follow))?;
        let file_system = self.os.fs.file_system(&self.os.context, &self.os.tasks, node);
        if is_connectable || (!file_system.is_stored() && flags & AT_HANDLE_FID == 0) {
            return Err(Errno::EOPNOTSUPP.into());
        }
        let capacity = self.read_value::<HandleHeader>(addr)?.len;
        if capacity > MAX_HANDLE_SZ {
            return Err(Errno::EINVAL.into());
        }
        let handle =
            [self.os.fs.stat(&self.os.context, &self.os.tasks, node)?.ino.as_bytes(), 0u32.as_bytes()].concat();
        let len = handle.len() as u32;
        self.write_value(mount_addr, &file_system.mount_id())?;
        if capacity < len {
            self.write_value(addr, &HandleHeader { len, kind: FILEID_INVALID })?;
            return Err(Errno::EOVERFLOW.into());
        }
        self.write(addr, &[HandleHeader { len, kind: FILEID_INO64_GEN }.as_bytes(), &handle].concat())?;
        Ok(0)
    }

    /// All file data is in memory.
    pub(crate) fn sys_cachestat(&mut self, fd: i32, range: u64, to: u64, flags: u32) -> SyscallResult {
        let node = Node::Open(self.file(fd)?);
        let open_flags = self.file_description(fd)?.flags;
        let [offset, len] = self.read_value::<[u64; 2]>(range)?;
        let ino = self.os.fs.ino_of(node);
        if !is_writable(open_flags)
            && ino.is_some_and(|ino| self.os.fs.check_permission(&self.os.tasks, self.pid, ino, W_OK).is_err())
        {
            Permissions::from(self.os.fs.stat(&self.os.context, &self.os.tasks, node)?)
                .require_owner(&self.credentials())?;
        }
        if flags != 0 {
            return Err(Errno::EINVAL.into());
        }
        let range = offset / PAGE * PAGE..if len == 0 { u64::MAX } else { offset.saturating_add(len) };
        let cached = match ino.and_then(|ino| self.os.fs.volume_file(ino, self.backend)) {
            Some(file) => file.cached_pages(range),
            None => ino.and_then(|ino| self.os.fs.contents(ino).ok()).map_or(0, |contents| contents.data_pages(range)),
        };
        self.write_value(to, &CacheState { cached, ..CacheState::default() })?;
        Ok(0)
    }
}

//! The `inotify` syscalls.
//!
//! Source: inotify_init(2), inotify_add_watch(2), inotify_rm_watch(2).

use super::path::AtFlags;
use crate::abi::Errno;
use crate::fs::file::FileKind;
use crate::ids::InotifyId;
use crate::syscall::context::{SyscallContext, SyscallResult};
use linux_raw_sys::general::{
    AT_FDCWD, IN_CLOEXEC, IN_DONT_FOLLOW, IN_MASK_ADD, IN_MASK_CREATE, IN_NONBLOCK, IN_ONLYDIR, R_OK,
};

impl SyscallContext<'_> {
    pub(crate) fn sys_inotify_init(&mut self) -> SyscallResult {
        self.sys_inotify_init1(0)
    }

    pub(crate) fn sys_inotify_init1(&mut self, flags: u32) -> SyscallResult {
        if flags & !(IN_CLOEXEC | IN_NONBLOCK) != 0 {
            return Err(Errno::EINVAL.into());
        }
        let id = self.os.fs.create_inotify()?;
        Ok(self.open_anonymous(FileKind::Inotify(id), flags, b"anon_inode:inotify")?)
    }

    fn inotify_of(&mut self, fd: i32) -> Result<InotifyId, Errno> {
        if let FileKind::Inotify(id) = self.file_description(fd)?.kind { Ok(id) } else { Err(Errno::EINVAL) }
    }

    pub(crate) fn sys_inotify_add_watch(&mut self, fd: i32, path: u64, mask: u32) -> SyscallResult {
        let id = self.inotify_of(fd)?;
        if mask == 0 || mask & (IN_MASK_ADD | IN_MASK_CREATE) == IN_MASK_ADD | IN_MASK_CREATE {
            return Err(Errno::EINVAL.into());
        }
        let node = self.lookup_at(
            AT_FDCWD,
            path,
            if mask & IN_DONT_FOLLOW == 0 { AtFlags::empty() } else { AtFlags::AT_SYMLINK_NOFOLLOW },
        )?;
        if mask & IN_ONLYDIR != 0 && !self.os.fs.is_directory(node) {
            return Err(Errno::ENOTDIR.into());
        }
        let ino = self.os.fs.ino_of(node);
        ino.map_or(Ok(()), |ino| self.os.fs.check_permission(&self.os.tasks, self.pid, ino, R_OK))?;
        // Files outside the tree produce no events. Inode 0 matches no file.
        Ok(self.os.fs.add_inotify_watch(id, ino.unwrap_or(0), mask)?.into())
    }

    pub(crate) fn sys_inotify_rm_watch(&mut self, fd: i32, wd: u32) -> SyscallResult {
        let id = self.inotify_of(fd)?;
        self.os.fs.remove_watch(&mut self.os.context, id, wd).ok_or(Errno::EINVAL)?;
        Ok(0)
    }
}

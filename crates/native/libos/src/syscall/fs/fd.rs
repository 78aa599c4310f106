//! The descriptor table: lookups, `close` and `dup`.
//!
//! Source: close(2), close_range(2), dup(2).

use crate::abi::Errno;
use crate::fs::file::{FileKind, O_CLOEXEC, O_PATH, OpenFile};
use crate::ids::FileId;
use crate::syscall::context::{SyscallContext, SyscallResult};
use crate::task::descriptors::{Fd, ResolvedFd};
use crate::task::sharing::Resource;
use linux_raw_sys::general::RLIMIT_NOFILE;

const CLOSE_RANGE_UNSHARE: u32 = 2;
const CLOSE_RANGE_CLOEXEC: u32 = 4;

impl SyscallContext<'_> {
    /// Returns the open file of a descriptor. `O_PATH` descriptors fail with `EBADF`.
    pub(crate) fn file(&mut self, fd: i32) -> Result<FileId, Errno> {
        let file = self.file_or_path(fd)?;
        self.unless_path(file)
    }

    fn unless_path(&self, file: FileId) -> Result<FileId, Errno> {
        let is_path = self.os.fs.file(file).is_none_or(|file| file.flags & O_PATH != 0);
        if is_path { Err(Errno::EBADF) } else { Ok(file) }
    }

    /// Returns the open file of any descriptor, including `O_PATH` descriptors.
    pub(crate) fn file_or_path(&mut self, fd: i32) -> Result<FileId, Errno> {
        if let Some(entry) = self.os.fs.pinned_files().iter().find(|entry| entry.fd == fd) {
            return Ok(entry.file);
        }
        let file = self.installed_file(fd)?;
        self.os.fs.note_resolved(ResolvedFd { fd, file });
        Ok(file)
    }

    /// Returns the open file currently in the descriptor table, ignoring pinned files.
    pub(crate) fn installed_file(&mut self, fd: i32) -> Result<FileId, Errno> {
        self.process().fds.get(fd as usize).copied().flatten().map(|fd| fd.file).ok_or(Errno::EBADF)
    }

    /// Keeps references to all resolved files while the syscall blocks.
    pub(crate) fn pin_files(&mut self) {
        self.os.fs.pin_resolved();
        self.task().pinned_files = self.os.fs.take_pinned();
    }

    /// Returns whether the syscall has already blocked on a descriptor.
    pub(crate) fn is_retry(&self) -> bool {
        !self.os.fs.pinned_files().is_empty()
    }

    /// Like [`Self::file`], for `poll` and `select`. They keep their files open while they wait, but look the
    /// descriptors up again at every wake-up.
    pub(super) fn polled_file(&mut self, fd: i32) -> Result<FileId, Errno> {
        if !self.is_retry() {
            return self.file(fd);
        }
        let file = self.installed_file(fd)?;
        self.unless_path(file)
    }

    pub(crate) fn file_description(&mut self, fd: i32) -> Result<&mut OpenFile, Errno> {
        let file = self.file(fd)?;
        self.os.fs.file_mut(file).ok_or(Errno::EBADF)
    }

    /// Returns the lowest free descriptor that is at least `min`.
    pub(crate) fn lowest_free_fd(&mut self, min: usize) -> Result<usize, Errno> {
        let process = self.process();
        let fd = process.fds.lowest_free(min);
        if fd < process.limits.soft(RLIMIT_NOFILE) as usize { Ok(fd) } else { Err(Errno::EMFILE) }
    }

    /// Assigns a descriptor to an open file. Closes the file if no descriptor is free.
    pub(crate) fn install_fd(&mut self, file: FileId, close_on_exec: bool, min: usize) -> Result<u64, Errno> {
        let fd = self.lowest_free_fd(min).inspect_err(|_| self.os.close_file(file))?;
        self.process().fds.replace(fd, Some(Fd { file, close_on_exec }));
        Ok(fd as u64)
    }

    /// Opens an anonymous file, honoring `O_NONBLOCK` and `O_CLOEXEC` in `flags`.
    pub(crate) fn open_anonymous(&mut self, kind: FileKind, flags: u32, path: &[u8]) -> Result<u64, Errno> {
        let file = self
            .os
            .fs
            .open_file(&mut self.os.context, &self.os.tasks, kind.clone(), flags & !O_CLOEXEC, None, path.to_vec())
            .inspect_err(|_| self.os.release_object_of(&kind))?;
        self.install_fd(file, flags & O_CLOEXEC != 0, 0)
    }

    pub(crate) fn close(&mut self, fd: i32) -> SyscallResult {
        let file = self.installed_file(fd)?;
        self.process().fds.replace(fd as usize, None);
        if self.os.fs.file(file).is_some_and(|file| file.flags & O_PATH == 0) {
            self.os.fs.drop_record_locks(&mut self.os.context, &self.os.tasks, self.pid, file);
        }
        self.os.close_file(file);
        self.os.fs.reap_orphans(&mut self.os.context, self.backend);
        Ok(0)
    }

    pub(crate) fn sys_close(&mut self, fd: i32) -> SyscallResult {
        self.close(fd)
    }

    pub(crate) fn sys_close_range(&mut self, first: u32, last: u32, flags: u32) -> SyscallResult {
        if first > last || flags & !(CLOSE_RANGE_UNSHARE | CLOSE_RANGE_CLOEXEC) != 0 {
            return Err(Errno::EINVAL.into());
        }
        if flags & CLOSE_RANGE_UNSHARE != 0 && self.process().tasks.len() > 1 {
            return Err(self.refuse("CLOSE_RANGE_UNSHARE", Errno::EINVAL).into());
        }
        if flags & CLOSE_RANGE_UNSHARE != 0 {
            self.os.tasks.unshare(Resource::Descriptors, self.pid);
        }
        for fd in u64::from(first)..(self.process().fds.len() as u64).min(u64::from(last) + 1) {
            if flags & CLOSE_RANGE_CLOEXEC == 0 {
                let _ = self.close(fd as i32);
            } else if let Ok(fd) = self.descriptor(fd as i32) {
                fd.close_on_exec = true;
            }
        }
        Ok(0)
    }

    pub(super) fn descriptor(&mut self, fd: i32) -> Result<&mut Fd, Errno> {
        self.process().fds.entry_mut(fd as usize).ok_or(Errno::EBADF)
    }

    pub(super) fn descriptor_limit(&mut self) -> u64 {
        self.process().limits.soft(RLIMIT_NOFILE)
    }

    /// Assigns another descriptor, at least `min`, to an open file.
    pub(super) fn duplicate(&mut self, file: FileId, min: u32, close_on_exec: bool) -> SyscallResult {
        self.os.fs.hold_file(file);
        Ok(self.install_fd(file, close_on_exec, min as usize)?)
    }

    pub(crate) fn sys_dup(&mut self, fd: i32) -> SyscallResult {
        let file = self.file_or_path(fd)?;
        self.duplicate(file, 0, false)
    }

    pub(crate) fn sys_dup2(&mut self, fd: i32, new_fd: i32) -> SyscallResult {
        if fd != new_fd {
            return self.sys_dup3(fd, new_fd, 0);
        }
        self.file_or_path(fd)?;
        Ok(fd as u64)
    }

    pub(crate) fn sys_dup3(&mut self, fd: i32, new_fd: i32, flags: u32) -> SyscallResult {
        if fd == new_fd || flags & !O_CLOEXEC != 0 {
            return Err(Errno::EINVAL.into());
        }
        let file = self.file_or_path(fd)?;
        if u64::from(new_fd as u32) >= self.descriptor_limit() {
            return Err(Errno::EBADF.into());
        }
        let _ = self.close(new_fd);
        self.duplicate(file, new_fd as u32, flags != 0)
    }
}

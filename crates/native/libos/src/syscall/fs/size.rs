//! Syscalls that change a file's size or allocation, and hints about access patterns.
//!
//! Source: truncate(2), fallocate(2), posix_fadvise(2), readahead(2).

use super::io::Direction;
use super::path::AtFlags;
use crate::abi::Errno;
use crate::fs::contents::MAX_FILE_SIZE;
use crate::fs::file::{FileKind, is_writable};
use crate::ids::Ino;
use crate::syscall::context::{SyscallContext, SyscallResult};
use crate::vma::PAGE;
use linux_raw_sys::general::{
    AT_FDCWD, F_SEAL_GROW, FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE, FALLOC_FL_ZERO_RANGE, O_TRUNC,
    POSIX_FADV_DONTNEED, POSIX_FADV_NOREUSE, POSIX_FADV_WILLNEED, W_OK,
};

impl SyscallContext<'_> {
    pub(crate) fn sys_truncate(&mut self, path: u64, size: i64) -> SyscallResult {
        let size = u64::try_from(size).map_err(|_| Errno::EINVAL)?;
        let node = self.lookup_at(AT_FDCWD, path, AtFlags::empty())?;
        let ino =
            self.os.fs.ino_of(node).ok_or(if self.os.fs.is_directory(node) { Errno::EISDIR } else { Errno::EINVAL })?;
        self.os.fs.contents(ino)?;
        self.os.fs.check_writable(node)?;
        self.os.fs.check_permission(&self.os.tasks, self.pid, ino, W_OK)?;
        self.os.fs.check_not_executing(&self.os.tasks, ino)?;
        self.wait_for_leases(ino, O_TRUNC)?;
        self.resize(ino, size)
    }

    pub(crate) fn sys_ftruncate(&mut self, fd: i32, size: i64) -> SyscallResult {
        let size = u64::try_from(size).map_err(|_| Errno::EINVAL)?;
        let description = self.file_description(fd)?;
        match description.kind {
            FileKind::File(ino) if is_writable(description.flags) => self.resize(ino, size),
            _ => Err(Errno::EINVAL.into()),
        }
    }

    pub(super) fn resize(&mut self, ino: Ino, size: u64) -> SyscallResult {
        if size > self.os.fs.contents(ino)?.size() {
            self.check_file_size_limit(size - 1)?;
            self.move_to_layer(ino, size)?;
        }
        // A cut within a page makes it dirty.
        if !size.is_multiple_of(PAGE) {
            self.wait_to_write(ino)?;
        }
        self.os.fs.resize_file(&mut self.os.context, ino, size, self.backend)?;
        self.os.fs.record_write(&self.os.context, &self.os.tasks, self.pid, ino)?;
        Ok(0)
    }

    pub(crate) fn sys_fallocate(&mut self, fd: i32, mode: u32, offset: i64, len: i64) -> SyscallResult {
        self.file(fd)?;
        if offset < 0 || len <= 0 {
            return Err(Errno::EINVAL.into());
        }
        let operation = mode & !FALLOC_FL_KEEP_SIZE;
        let keeps_size = mode & FALLOC_FL_KEEP_SIZE != 0;
        if !matches!((operation, keeps_size), (0 | FALLOC_FL_ZERO_RANGE, _) | (FALLOC_FL_PUNCH_HOLE, true)) {
            return Err(Errno::EOPNOTSUPP.into());
        }
        let ino = match self.begin_transfer(fd, Direction::Write, None)?.kind {
            FileKind::File(ino) => ino,
            kind => return Err(if kind.pipe().is_some() { Errno::ESPIPE } else { Errno::ENODEV }.into()),
        };
        let end = offset.checked_add(len).ok_or(Errno::EFBIG)? as u64;
        if end > MAX_FILE_SIZE && operation != FALLOC_FL_PUNCH_HOLE {
            return Err(Errno::EFBIG.into());
        }
        if operation != FALLOC_FL_PUNCH_HOLE
            && end > self.os.fs.contents(ino)?.size()
            && self.os.fs.seals(ino) & F_SEAL_GROW != 0
        {
            return Err(Errno::EPERM.into());
        }
        self.move_to_layer(ino, end)?;
        self.wait_to_write(ino)?;
        let pages = offset as u64 / PAGE..end.div_ceil(PAGE);
        let allocated = self.os.fs.contents(ino)?.data_pages(pages.start * PAGE..end);
        if operation != FALLOC_FL_PUNCH_HOLE
            && pages.end - pages.start - allocated > self.os.fs.vfs().obtainable_pages(ino)
        {
            return Err(Errno::ENOSPC.into());
        }
        if !keeps_size && end > self.os.fs.contents(ino)?.size() {
            self.resize(ino, end)?;
        }
        if operation != 0 {
            self.os.fs.punch_hole(&mut self.os.context, ino, offset as u64..end, self.backend)?;
        }
        self.os.fs.record_write(&self.os.context, &self.os.tasks, self.pid, ino)?;
        Ok(0)
    }

    /// Only files on volumes have a cache that advice can affect.
    pub(crate) fn sys_fadvise64(&mut self, fd: i32, offset: i64, len: i64, advice: u32) -> SyscallResult {
        let kind = &self.file_description(fd)?.kind;
        if kind.pipe().is_some() {
            return Err(Errno::ESPIPE.into());
        }
        if len < 0 || advice > POSIX_FADV_NOREUSE {
            return Err(Errno::EINVAL.into());
        }
        if let (&FileKind::File(ino), Ok(start)) = (kind, u64::try_from(offset))
            && let Some(mut file) = self.os.fs.volume_file(ino, self.backend)
        {
            let range = start..if len == 0 { u64::MAX } else { start + len as u64 };
            match advice {
                POSIX_FADV_WILLNEED => file.prefetch(range),
                POSIX_FADV_DONTNEED => file.evict(range),
                _ => {}
            }
        }
        Ok(0)
    }

    pub(crate) fn sys_readahead(&mut self, fd: i32, offset: i64, len: i64) -> SyscallResult {
        match self.begin_transfer(fd, Direction::Read, None)?.kind {
            FileKind::File(_) | FileKind::Synthetic(_) => self.sys_fadvise64(fd, offset, len, POSIX_FADV_WILLNEED),
            _ => Err(Errno::EINVAL.into()),
        }
    }
}

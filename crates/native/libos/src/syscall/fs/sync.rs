//! Waiting for volumes: `fsync` and `sync`.
//!
//! Files outside volumes end with the machine, so there is nothing to wait for.
//!
//! Source: fsync(2), sync(2), sync_file_range(2).

use crate::abi::Errno;
use crate::fs::file::FileKind;
use crate::fs::volume::volume_of;
use crate::ids::Ino;
use crate::node::Node;
use crate::syscall::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::task::thread::SyncWait;
use crate::wait_queue::WaitKey;
use linux_raw_sys::general::{SYNC_FILE_RANGE_WAIT_AFTER, SYNC_FILE_RANGE_WRITE_AND_WAIT};

impl SyscallContext<'_> {
    /// Returns `result` once all changes on the file's volume are durable.
    pub(crate) fn sync_volume(&mut self, ino: Ino, result: u64) -> SyscallResult {
        match volume_of(ino) {
            Some(volume) => self.continue_sync(SyncWait { volume, end: volume + 1, commit: None, result }),
            None => Ok(result),
        }
    }

    /// Returns the inode that `fsync` of a descriptor waits for, if any.
    pub(super) fn sync_target(&mut self, fd: i32) -> Result<Option<Ino>, Errno> {
        match self.file_description(fd)?.kind {
            FileKind::File(ino) | FileKind::Directory(Node::File(ino, _)) => Ok(Some(ino)),
            FileKind::Directory(_) | FileKind::Synthetic(_) => Ok(None),
            _ => Err(Errno::EINVAL),
        }
    }

    pub(crate) fn sys_fsync(&mut self, fd: i32) -> SyscallResult {
        self.sync_target(fd)?.map_or(Ok(0), |ino| self.sync_volume(ino, 0))
    }

    pub(crate) fn sys_syncfs(&mut self, fd: i32) -> SyscallResult {
        let file = self.file(fd)?;
        self.os.fs.ino_of(Node::Open(file)).map_or(Ok(0), |ino| self.sync_volume(ino, 0))
    }

    pub(crate) fn sys_sync_file_range(&mut self, fd: i32, offset: i64, len: i64, flags: u32) -> SyscallResult {
        self.file(fd)?;
        if flags & !SYNC_FILE_RANGE_WRITE_AND_WAIT != 0 || offset < 0 || len < 0 || offset.checked_add(len).is_none() {
            return Err(Errno::EINVAL.into());
        }
        match self.sync_target(fd).map_err(|_| Errno::ESPIPE)? {
            Some(ino) if flags & SYNC_FILE_RANGE_WAIT_AFTER != 0 => self.sync_volume(ino, 0),
            _ => Ok(0),
        }
    }

    pub(crate) fn sync_all(&mut self) -> SyscallResult {
        self.continue_sync(SyncWait { volume: 0, end: self.os.fs.volume_count(), commit: None, result: 0 })
    }

    /// `sync` ignores errors.
    pub(crate) fn sys_sync(&mut self) -> SyscallResult {
        match self.sync_all() {
            Err(SyscallExit::Error(_)) => Ok(0),
            result => result,
        }
    }

    pub(crate) fn continue_sync(&mut self, mut sync_wait: SyncWait) -> SyscallResult {
        while sync_wait.volume < sync_wait.end {
            let index = sync_wait.volume;
            let commit = sync_wait.commit.or_else(|| self.os.fs.request_commit(index));
            self.os.fs.poll_disks(&mut self.os.context, self.backend);
            match commit.map(|commit| self.os.fs.commit_result(index, commit)) {
                None | Some(Some(Ok(()))) => sync_wait = SyncWait { volume: index + 1, commit: None, ..sync_wait },
                Some(Some(Err(errno))) => return Err(errno.into()),
                Some(None) => {
                    self.task().progress.sync_wait = Some(SyncWait { commit, ..sync_wait });
                    self.enqueue_waiter(WaitKey::Disk(index));
                    return Err(SyscallExit::Block(Restart::Uninterruptible));
                }
            }
        }
        Ok(sync_wait.result)
    }
}

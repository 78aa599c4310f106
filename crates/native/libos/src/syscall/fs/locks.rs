//! `flock`, the record locks of `fcntl`, and waiting for leases.
//!
//! Source: flock(2), fcntl_locking(2).

use crate::abi::{Errno, abi_structs};
use crate::fs::file::{is_readable, is_writable};
use crate::fs::locks::{END_OF_FILE, Lock, LockOwner, LockTarget};
use crate::ids::{FileId, Ino};
use crate::node::Node;
use crate::syscall::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::wait_queue::{WaitKey, WaitMode};
use core::ops::Range;
use linux_raw_sys::general::{
    self, F_GETLK, F_OFD_GETLK, F_OFD_SETLK, F_OFD_SETLKW, F_RDLCK, F_SETLKW, F_UNLCK, F_WRLCK, LOCK_EX, LOCK_NB,
    LOCK_SH, LOCK_UN, O_ACCMODE, O_NONBLOCK, O_TRUNC, SEEK_CUR, SEEK_END, SEEK_SET,
};

abi_structs! {
    struct Flock = general::flock {
        kind: u16,
        whence: u16,
        padding: u32,
        start: i64,
        len: i64,
        pid: i32,
        end_padding: u32,
    }
}

impl Flock {
    /// Returns the answer of `F_GETLK` to this query of the process `viewer`.
    fn describe(self, viewer: u32, conflict: Option<&Lock>) -> Self {
        let Some(Lock { owner, is_write, range }) = conflict else { return Self { kind: F_UNLCK as u16, ..self } };
        Self {
            kind: if *is_write { F_WRLCK } else { F_RDLCK } as u16,
            whence: SEEK_SET as u16,
            start: range.start as i64,
            len: if range.end == END_OF_FILE { 0 } else { (range.end - range.start) as i64 },
            pid: if let LockOwner::Process(pid) = *owner { crate::ids::visible_id(viewer, pid) as i32 } else { -1 },
            ..self
        }
    }
}

impl SyscallContext<'_> {
    pub(crate) fn sys_flock(&mut self, fd: i32, operation: u32) -> SyscallResult {
        let kind = operation & !LOCK_NB;
        if !matches!(kind, LOCK_SH | LOCK_EX | LOCK_UN) {
            return Err(Errno::EINVAL.into());
        }
        let file = self.file(fd)?;
        let target = self.os.fs.lock_target(&self.os.context, &self.os.tasks, file)?;
        let owner = LockOwner::Flock(file);
        let requested = Lock { owner, is_write: kind == LOCK_EX, range: 0..END_OF_FILE };
        // A conversion gives up the old lock first, so two holders that both convert do not wait for each other.
        self.os.fs.unlock(&mut self.os.context, &self.os.tasks, target, owner);
        if kind != LOCK_UN {
            self.wait_for_conflicts(target, &requested, operation & LOCK_NB == 0)?;
            self.os.fs.set_lock(&mut self.os.context, &self.os.tasks, target, &requested, true)?;
        }
        Ok(0)
    }

    fn wait_for_conflicts(&mut self, target: LockTarget, requested: &Lock, may_block: bool) -> Result<(), SyscallExit> {
        let Some(holder) = self.os.fs.conflicting_lock(target, requested).map(|lock| lock.owner) else { return Ok(()) };
        if !may_block {
            return Err(Errno::EAGAIN.into());
        }
        let key = self.os.fs.begin_lock_wait(&self.os.context, &self.os.tasks, self.tid, target, requested, holder)?;
        self.enqueue_waiter_as(key, if requested.is_write { WaitMode::Consumer } else { WaitMode::Shared });
        Err(SyscallExit::Block(Restart::IfRequested))
    }

    /// Waits until no lease conflicts with opening a file with `flags`.
    pub(super) fn wait_for_leases(&mut self, ino: Ino, flags: u32) -> Result<(), SyscallExit> {
        let writes = flags & (O_ACCMODE | O_TRUNC) != 0;
        self.wait_for_detached(writes && self.os.tasks.is_mapped_by_detached(ino))?;
        let Some(deadline) = self.os.fs.break_leases(&mut self.os.context, ino, writes) else { return Ok(()) };
        if flags & O_NONBLOCK != 0 {
            return Err(Errno::EAGAIN.into());
        }
        // Another break may have moved the deadline since the last attempt.
        self.task().progress.deadline = None;
        self.set_wait_deadline(deadline);
        Err(self.block_on(WaitKey::Lease(ino)))
    }

    fn lock_range(&self, file: FileId, request: Flock) -> Result<Range<u64>, Errno> {
        let base = match u32::from(request.whence) {
            SEEK_SET => 0,
            SEEK_CUR => self.os.fs.file(file).ok_or(Errno::EBADF)?.offset,
            SEEK_END => self.os.fs.stat(&self.os.context, &self.os.tasks, Node::Open(file))?.size,
            _ => return Err(Errno::EINVAL),
        };
        let start = (base as i64).checked_add(request.start).ok_or(Errno::EOVERFLOW)?;
        let start = u64::try_from(start).map_err(|_| Errno::EINVAL)?;
        match (request.len, start.checked_add_signed(request.len).ok_or(Errno::EINVAL)?) {
            (0, _) => Ok(start..END_OF_FILE),
            (..0, first) => Ok(first..start),
            (_, end @ ..=END_OF_FILE) => Ok(start..end),
            _ => Err(Errno::EOVERFLOW),
        }
    }

    /// Implements `F_GETLK`, `F_SETLK`, `F_SETLKW` and their `F_OFD_*` variants.
    pub(super) fn record_lock(&mut self, fd: i32, command: u32, addr: u64) -> SyscallResult {
        let file = self.file(fd)?;
        let flags = self.file_description(fd)?.flags;
        let request = self.read_value::<Flock>(addr)?;
        let kind = u32::from(request.kind);
        let is_ofd = matches!(command, F_OFD_GETLK | F_OFD_SETLK | F_OFD_SETLKW);
        if command == F_GETLK && kind >= F_UNLCK {
            return Err(Errno::EINVAL.into());
        }
        let owner = if is_ofd { LockOwner::OpenFile(file) } else { LockOwner::Process(self.pid) };
        let requested = Lock { owner, is_write: kind == F_WRLCK, range: self.lock_range(file, request)? };
        let is_query = matches!(command, F_GETLK | F_OFD_GETLK);
        match kind {
            F_RDLCK if !is_query && !is_readable(flags) => return Err(Errno::EBADF.into()),
            F_WRLCK if !is_query && !is_writable(flags) => return Err(Errno::EBADF.into()),
            _ if kind > F_UNLCK || (is_ofd && request.pid != 0) => return Err(Errno::EINVAL.into()),
            _ => {}
        }
        let target = self.os.fs.lock_target(&self.os.context, &self.os.tasks, file)?;
        if is_query {
            self.write_value(addr, &request.describe(self.pid, self.os.fs.conflicting_lock(target, &requested)))?;
            return Ok(0);
        }
        if kind != F_UNLCK {
            self.wait_for_conflicts(target, &requested, matches!(command, F_SETLKW | F_OFD_SETLKW))?;
        }
        // Another thread may have closed the descriptor, which drops the process's locks. A lock granted after that
        // would never be released.
        if !is_ofd && self.installed_file(fd) != Ok(file) {
            return Err(Errno::EBADF.into());
        }
        self.os.fs.set_lock(&mut self.os.context, &self.os.tasks, target, &requested, kind != F_UNLCK)?;
        Ok(0)
    }
}

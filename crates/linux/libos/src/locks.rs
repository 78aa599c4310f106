//! File locks: `flock`, POSIX record locks and open file description (OFD) locks.
//!
//! A lock is released with its owning process or open file. Unlike on Linux there is no deadlock detection,
//! so a cycle of waiters blocks forever.

use crate::arch::{get_u32, get_u64, put_u32, put_u64};
use crate::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::errno::Errno;
use crate::file::{FileKind, Readiness, is_readable, is_writable};
use crate::kernel::Libos;
use crate::vfs::{Ino, Node};
use crate::wait_queue::WaitKey;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;

const F_RDLCK: u16 = 0;
const F_WRLCK: u16 = 1;
const F_UNLCK: u16 = 2;
const MAX_LOCKS: usize = 1 << 16;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LockOwner {
    Process(u32),
    /// An OFD record lock.
    OpenFile(u32),
    Flock(u32),
}

#[derive(Clone, Debug)]
pub(crate) struct Lock {
    ino: Ino,
    owner: LockOwner,
    is_write: bool,
    range: Range<u64>,
    pid: u32,
}

impl Lock {
    /// `flock` locks and record locks never conflict with each other.
    fn conflicts_with(&self, other: &Lock) -> bool {
        let is_flock = |owner| matches!(owner, LockOwner::Flock(_));
        self.ino == other.ino
            && self.owner != other.owner
            && is_flock(self.owner) == is_flock(other.owner)
            && (self.is_write || other.is_write)
            && self.range.start < other.range.end
            && other.range.start < self.range.end
    }
}

impl Libos {
    fn drop_locks_where(&mut self, should_drop: impl Fn(&Lock) -> bool) {
        let before = self.locks.len();
        self.locks.retain(|lock| !should_drop(lock));
        if self.locks.len() < before {
            self.notify(WaitKey::Lock, Readiness::ALL);
        }
    }

    /// Releases the locks owned by an open file.
    pub(crate) fn drop_locks(&mut self, file: u32) {
        self.drop_locks_where(|lock| lock.owner == LockOwner::OpenFile(file) || lock.owner == LockOwner::Flock(file));
    }

    /// Releases a process's record locks on a file, when it closes any descriptor of that file.
    pub(crate) fn drop_record_locks(&mut self, pid: u32, ino: Ino) {
        self.drop_locks_where(|lock| lock.owner == LockOwner::Process(pid) && lock.ino == ino);
    }

    pub(crate) fn drop_process_locks(&mut self, pid: u32) {
        self.drop_locks_where(|lock| lock.owner == LockOwner::Process(pid));
    }

    /// Replaces the owner's locks in a range, or only unlocks the range if `acquire` is false.
    fn set_lock(&mut self, requested: Lock, acquire: bool) -> Result<(), Errno> {
        let (own, others): (Vec<Lock>, Vec<Lock>) = core::mem::take(&mut self.locks)
            .into_iter()
            .partition(|l| l.owner == requested.owner && l.ino == requested.ino);
        self.locks = others;
        for lock in own {
            let (before, after) = (lock.range.start..requested.range.start, requested.range.end..lock.range.end);
            if lock.range.end <= requested.range.start || lock.range.start >= requested.range.end {
                self.locks.push(lock);
                continue;
            }
            let rest = [before, after].into_iter().filter(|range| !range.is_empty());
            self.locks.extend(rest.map(|range| Lock { range, ..lock.clone() }));
        }
        if acquire {
            if self.locks.len() >= MAX_LOCKS {
                return Err(Errno::ENOBUFS);
            }
            self.locks.push(requested);
        }
        self.notify(WaitKey::Lock, Readiness::ALL);
        Ok(())
    }
}

impl SyscallContext<'_> {
    fn locked_ino(&mut self, file: u32) -> Result<Ino, Errno> {
        match self.os.files.get(file).and_then(|file| file.node) {
            Some(Node::File(ino)) => Ok(ino),
            _ => Err(Errno::EBADF),
        }
    }

    pub(crate) fn flock(&mut self, fd: u64, operation: u64) -> SyscallResult {
        const SHARED: u64 = 1;
        const EXCLUSIVE: u64 = 2;
        const NONBLOCK: u64 = 4;
        const UNLOCK: u64 = 8;
        const ANONYMOUS_INO_BASE: u64 = 1 << 60;
        let file = self.file(fd)?;
        // Anonymous files can be locked too. Both ends of a pipe share an inode, as do all anonymous files
        // other than pipes and sockets.
        let ino = match (self.locked_ino(file), &self.file_description(fd)?.kind) {
            (Ok(ino), _) => ino,
            (_, FileKind::PipeReader(id) | FileKind::PipeWriter(id) | FileKind::PipeReadWrite(id)) => {
                ANONYMOUS_INO_BASE + 1 + u64::from(*id)
            }
            (_, FileKind::Socket(id)) => 2 * ANONYMOUS_INO_BASE + u64::from(*id),
            _ => ANONYMOUS_INO_BASE,
        };
        let kind = operation & !NONBLOCK;
        if !matches!(kind, SHARED | EXCLUSIVE | UNLOCK) {
            return Err(Errno::EINVAL.into());
        }
        let requested =
            Lock { ino, owner: LockOwner::Flock(file), is_write: kind == EXCLUSIVE, range: 0..u64::MAX, pid: self.pid };
        if kind != UNLOCK && self.os.locks.iter().any(|lock| lock.conflicts_with(&requested)) {
            return Err(if operation & NONBLOCK != 0 { Errno::EAGAIN.into() } else { self.block_on(WaitKey::Lock) });
        }
        self.os.set_lock(requested, kind != UNLOCK)?;
        Ok(0)
    }

    /// Implements `F_GETLK`, `F_SETLK`, `F_SETLKW` and their `F_OFD_*` variants.
    pub(crate) fn record_lock(&mut self, fd: u64, file: u32, command: u64, user_addr: u64) -> SyscallResult {
        let (is_ofd, operation) = (command >= 36, if command >= 36 { command - 36 } else { command - 5 });
        let description = self.os.files.get(file).ok_or(Errno::EBADF)?;
        let (kind, offset, flags) = (description.kind.clone(), description.offset, description.flags);
        let ino = self.locked_ino(file)?;
        let bytes = self.read(user_addr, 32)?;
        let (lock_kind, whence) = (get_u32(&bytes, 0) as u16, get_u32(&bytes, 0) >> 16);
        let (start, len) = (get_u64(&bytes, 8) as i64, get_u64(&bytes, 16) as i64);
        let base = match (whence, kind) {
            (0, _) => 0,
            (1, _) => offset as i64,
            (2, FileKind::File(ino)) => self.os.vfs.stat(ino)?.size as i64,
            _ => return Err(Errno::EINVAL.into()),
        };
        let start = base.checked_add(start).ok_or(Errno::EOVERFLOW)?;
        let (start, end) = match len {
            0 => (start, i64::MAX),
            1.. => (start, start.checked_add(len).ok_or(Errno::EOVERFLOW)?),
            _ => (start.checked_add(len).ok_or(Errno::EINVAL)?, start),
        };
        if start < 0 || lock_kind > F_UNLCK || is_ofd && get_u32(&bytes, 24) != 0 {
            return Err(Errno::EINVAL.into());
        }
        let owner = if is_ofd { LockOwner::OpenFile(file) } else { LockOwner::Process(self.pid) };
        let range = start as u64..if len == 0 { u64::MAX } else { end as u64 };
        let requested = Lock { ino, owner, is_write: lock_kind == F_WRLCK, range, pid: self.pid };
        let conflict = self.os.locks.iter().find(|lock| lock.conflicts_with(&requested)).cloned();
        if operation == 0 {
            let mut reply = vec![0; 32];
            reply.copy_from_slice(&bytes);
            match conflict {
                None => reply[..2].copy_from_slice(&F_UNLCK.to_le_bytes()),
                Some(lock) => {
                    put_u32(&mut reply, 0, u32::from(if lock.is_write { F_WRLCK } else { F_RDLCK }));
                    put_u64(&mut reply, 8, lock.range.start);
                    let extends_to_eof = lock.range.end == u64::MAX;
                    put_u64(&mut reply, 16, if extends_to_eof { 0 } else { lock.range.end - lock.range.start });
                    let pid = if matches!(lock.owner, LockOwner::Process(_)) { lock.pid } else { u32::MAX };
                    put_u32(&mut reply, 24, pid);
                }
            }
            self.write(user_addr, &reply)?;
            return Ok(0);
        }
        let is_allowed = match lock_kind {
            F_RDLCK => is_readable(flags),
            F_WRLCK => is_writable(flags),
            _ => true,
        };
        if !is_allowed {
            return Err(Errno::EBADF.into());
        }
        if lock_kind != F_UNLCK && conflict.is_some() {
            if operation == 1 {
                return Err(Errno::EAGAIN.into());
            }
            self.enqueue_waiter(WaitKey::Lock);
            return Err(SyscallExit::Block(Restart::IfRequested));
        }
        // Another thread may have closed the descriptor, which drops the process's locks. A lock granted after that
        // would never be released.
        if !is_ofd && self.installed_file(fd) != Ok(file) {
            return Err(Errno::EBADF.into());
        }
        self.os.set_lock(requested, lock_kind != F_UNLCK)?;
        Ok(0)
    }
}

//! Locks of files: `flock`, and records by process or by open file (`fcntl`).
//!
//! Invariant: a lock ends with its owner: the process, or the open file. Linux finds a ring of waiting processes; here they
//! wait for ever, as with `flock`.

use crate::arch::{get_u32, get_u64, put_u32, put_u64};
use crate::errno::Errno;
use crate::file::{Kind, Ready, is_readable, is_writable};
use crate::kernel::Libos;
use crate::turn::{Answer, Halt, Interrupted, Turn};
use crate::vfs::{Ino, Node};
use crate::waits::Key;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;

const F_RDLCK: u16 = 0;
const F_WRLCK: u16 = 1;
const F_UNLCK: u16 = 2;
/// Most locks of a machine.
const LOCKS_MAX: usize = 1 << 16;

/// Who has a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Owner {
    Process(u32),
    /// By record, and by `flock`.
    File(u32),
    Whole(u32),
}

#[derive(Clone, Debug)]
pub(crate) struct Lock {
    ino: Ino,
    owner: Owner,
    is_write: bool,
    range: Range<u64>,
    pid: u32,
}

impl Lock {
    /// `flock` and records do not know of each other.
    fn clashes(&self, other: &Lock) -> bool {
        let is_whole = |owner| matches!(owner, Owner::Whole(_));
        self.ino == other.ino
            && self.owner != other.owner
            && is_whole(self.owner) == is_whole(other.owner)
            && (self.is_write || other.is_write)
            && self.range.start < other.range.end
            && other.range.start < self.range.end
    }
}

impl Libos {
    fn drop_locks_of(&mut self, is_gone: impl Fn(&Lock) -> bool) {
        let before = self.locks.len();
        self.locks.retain(|lock| !is_gone(lock));
        if self.locks.len() < before {
            self.notify(Key::Lock, Ready::ALL);
        }
    }

    /// Those of an open file.
    pub(crate) fn drop_locks(&mut self, file: u32) {
        self.drop_locks_of(|lock| lock.owner == Owner::File(file) || lock.owner == Owner::Whole(file));
    }

    /// Those of a process that has closed a descriptor of this file.
    pub(crate) fn drop_record_locks(&mut self, pid: u32, ino: Ino) {
        self.drop_locks_of(|lock| lock.owner == Owner::Process(pid) && lock.ino == ino);
    }

    pub(crate) fn drop_process_locks(&mut self, pid: u32) {
        self.drop_locks_of(|lock| lock.owner == Owner::Process(pid));
    }

    /// Puts a lock in place of what its owner had there; `None` for the lock is none.
    fn put_lock(&mut self, wanted: Lock, is_lock: bool) -> Result<(), Errno> {
        let (own, others): (Vec<Lock>, Vec<Lock>) = core::mem::take(&mut self.locks)
            .into_iter()
            .partition(|l| l.owner == wanted.owner && l.ino == wanted.ino);
        self.locks = others;
        for lock in own {
            let (before, behind) = (lock.range.start..wanted.range.start, wanted.range.end..lock.range.end);
            if lock.range.end <= wanted.range.start || lock.range.start >= wanted.range.end {
                self.locks.push(lock);
                continue;
            }
            let rest = [before, behind].into_iter().filter(|range| !range.is_empty());
            self.locks.extend(rest.map(|range| Lock { range, ..lock.clone() }));
        }
        if is_lock {
            if self.locks.len() >= LOCKS_MAX {
                return Err(Errno::ENOBUFS);
            }
            self.locks.push(wanted);
        }
        self.notify(Key::Lock, Ready::ALL);
        Ok(())
    }
}

impl Turn<'_> {
    fn locked_ino(&mut self, file: u32) -> Result<Ino, Errno> {
        match self.os.files.get(file).and_then(|file| file.node) {
            Some(Node::File(ino)) => Ok(ino),
            _ => Err(Errno::EBADF),
        }
    }

    pub(crate) fn flock(&mut self, fd: u64, operation: u64) -> Answer {
        const SHARED: u64 = 1;
        const EXCLUSIVE: u64 = 2;
        const NONBLOCK: u64 = 4;
        const UNLOCK: u64 = 8;
        const NAMELESS: u64 = 1 << 60;
        let file = self.file(fd)?;
        // What is in no tree can be locked, too: both ends of a pipe are one file, and so is all that has none.
        let ino = match (self.locked_ino(file), &self.description(fd)?.kind) {
            (Ok(ino), _) => ino,
            (_, Kind::PipeIn(id) | Kind::PipeOut(id) | Kind::PipeBoth(id)) => NAMELESS + 1 + u64::from(*id),
            (_, Kind::Socket(id)) => 2 * NAMELESS + u64::from(*id),
            _ => NAMELESS,
        };
        let kind = operation & !NONBLOCK;
        if !matches!(kind, SHARED | EXCLUSIVE | UNLOCK) {
            return Err(Errno::EINVAL.into());
        }
        let wanted = Lock {
            ino,
            owner: Owner::Whole(file),
            is_write: kind == EXCLUSIVE,
            range: 0..u64::MAX,
            pid: self.pid,
        };
        if kind != UNLOCK && self.os.locks.iter().any(|lock| lock.clashes(&wanted)) {
            return Err(if operation & NONBLOCK != 0 { Errno::EAGAIN.into() } else { self.wait(Key::Lock) });
        }
        self.os.put_lock(wanted, kind != UNLOCK)?;
        Ok(0)
    }

    /// `F_GETLK` to `F_SETLKW`, and the same for open files (`F_OFD_...`).
    pub(crate) fn record_lock(&mut self, fd: u64, file: u32, command: u64, place: u64) -> Answer {
        let (is_open_file, which) = (command >= 36, if command >= 36 { command - 36 } else { command - 5 });
        let description = self.os.files.get(file).ok_or(Errno::EBADF)?;
        let (kind, offset, flags) = (description.kind.clone(), description.offset, description.flags);
        let ino = self.locked_ino(file)?;
        let bytes = self.read(place, 32)?;
        let (lock_kind, whence) = (get_u32(&bytes, 0) as u16, get_u32(&bytes, 0) >> 16);
        let (start, len) = (get_u64(&bytes, 8) as i64, get_u64(&bytes, 16) as i64);
        let base = match (whence, kind) {
            (0, _) => 0,
            (1, _) => offset as i64,
            (2, Kind::File(ino)) => self.os.vfs.stat(ino)?.size as i64,
            _ => return Err(Errno::EINVAL.into()),
        };
        let start = base.checked_add(start).ok_or(Errno::EOVERFLOW)?;
        let (start, end) = match len {
            0 => (start, i64::MAX),
            1.. => (start, start.checked_add(len).ok_or(Errno::EOVERFLOW)?),
            _ => (start.checked_add(len).ok_or(Errno::EINVAL)?, start),
        };
        if start < 0 || lock_kind > F_UNLCK || is_open_file && get_u32(&bytes, 24) != 0 {
            return Err(Errno::EINVAL.into());
        }
        let owner = if is_open_file { Owner::File(file) } else { Owner::Process(self.pid) };
        let range = start as u64..if len == 0 { u64::MAX } else { end as u64 };
        let wanted = Lock { ino, owner, is_write: lock_kind == F_WRLCK, range, pid: self.pid };
        let clash = self.os.locks.iter().find(|lock| lock.clashes(&wanted)).cloned();
        if which == 0 {
            let mut told = vec![0; 32];
            told.copy_from_slice(&bytes);
            match clash {
                None => told[..2].copy_from_slice(&F_UNLCK.to_le_bytes()),
                Some(lock) => {
                    put_u32(&mut told, 0, u32::from(if lock.is_write { F_WRLCK } else { F_RDLCK }));
                    put_u64(&mut told, 8, lock.range.start);
                    let is_open = lock.range.end == u64::MAX;
                    put_u64(&mut told, 16, if is_open { 0 } else { lock.range.end - lock.range.start });
                    let pid = if matches!(lock.owner, Owner::Process(_)) { lock.pid } else { u32::MAX };
                    put_u32(&mut told, 24, pid);
                }
            }
            self.write(place, &told)?;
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
        if lock_kind != F_UNLCK && clash.is_some() {
            if which == 1 {
                return Err(Errno::EAGAIN.into());
            }
            self.wait_for(Key::Lock);
            return Err(Halt::Wait(Interrupted::Again));
        }
        // Closing the descriptor has dropped the process's locks; one granted now would never be dropped.
        if !is_open_file && self.installed_file(fd) != Ok(file) {
            return Err(Errno::EBADF.into());
        }
        self.os.put_lock(wanted, lock_kind != F_UNLCK)?;
        Ok(0)
    }
}

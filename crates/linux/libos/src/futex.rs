//! Futexes: words of memory that tasks wait at.
//!
//! Invariant: looking at the word and going to sleep are one step, for one task runs at a time. Who came first is woken
//! first. A word in shared memory is the same word wherever it is mapped.
//!
//! Not here: requeueing to a lock that inherits priorities. Such a lock is a plain one, for there are no priorities.

use crate::errno::Errno;
use crate::map::Kind;
use crate::turn::{Answer, Halt, Interrupted, Turn};
use crate::waits::Key;
use alloc::format;
use pollux_types::VirtTime;

const PRIVATE: u64 = 128;
const CLOCK_REALTIME: u64 = 256;
const WAIT: u64 = 0;
const WAKE: u64 = 1;
const REQUEUE: u64 = 3;
const CMP_REQUEUE: u64 = 4;
const WAKE_OP: u64 = 5;
const LOCK_PI: u64 = 6;
const UNLOCK_PI: u64 = 7;
const TRYLOCK_PI: u64 = 8;
const WAIT_BITSET: u64 = 9;
const WAKE_BITSET: u64 = 10;
const LOCK_PI2: u64 = 13;

/// The parts of a lock's word that the kernel knows.
pub(crate) const FUTEX_WAITERS: u32 = 0x8000_0000;
pub(crate) const FUTEX_OWNER_DIED: u32 = 0x4000_0000;
pub(crate) const FUTEX_ID: u32 = 0x3fff_ffff;

impl Turn<'_> {
    /// What stands for a word.
    fn word(&mut self, addr: u64) -> Result<Key, Errno> {
        if !addr.is_multiple_of(4) {
            return Err(Errno::EINVAL);
        }
        let space = self.space;
        match self.map().areas.at(addr) {
            Some((range, area)) => Ok(match area.kind {
                Kind::Shared(object, offset) => Key::Shared(object, offset + (addr - range.start)),
                Kind::Private | Kind::Beyond => Key::Private(space, addr),
            }),
            None => Err(Errno::EFAULT),
        }
    }

    /// Wakes up to `count` of those who wait at a word.
    pub(crate) fn wake_word(&mut self, addr: u64, count: usize) {
        if let Ok(key) = self.word(addr) {
            self.os.wake(key, u32::MAX, count);
        }
    }

    pub(crate) fn futex(&mut self, [addr, op, value, time, addr2, value3]: [u64; 6]) -> Answer {
        let value = value as u32;
        let count = |count: u64| if count as i32 <= 0 { 0 } else { count as usize & 0x7fff_ffff };
        match op & !(PRIVATE | CLOCK_REALTIME) & 0xffff_ffff {
            WAIT => {
                let deadline = self.read_timeout(time)?;
                self.wait_at(addr, value, u32::MAX, deadline)
            }
            WAIT_BITSET => {
                let deadline = self.read_instant(time, op & CLOCK_REALTIME != 0)?;
                self.wait_at(addr, value, value3 as u32, deadline)
            }
            WAKE => {
                let key = self.word(addr)?;
                Ok(self.os.wake(key, u32::MAX, count(u64::from(value)).max(1)))
            }
            WAKE_BITSET if value3 as u32 == 0 => Err(Errno::EINVAL.into()),
            WAKE_BITSET => {
                let key = self.word(addr)?;
                Ok(self.os.wake(key, value3 as u32, count(u64::from(value)).max(1)))
            }
            op @ (REQUEUE | CMP_REQUEUE) => {
                let (from, to) = (self.word(addr)?, self.word(addr2)?);
                if op == CMP_REQUEUE && self.read_u32(addr)? != value3 as u32 {
                    return Err(Errno::EAGAIN.into());
                }
                if value as i32 <= -1 || time as i32 <= -1 {
                    return Err(Errno::EINVAL.into());
                }
                let woken = self.os.wake(from, u32::MAX, count(u64::from(value)));
                let moved = self.os.waits.requeue(from, to, count(time));
                for (id, old, new) in &moved {
                    if let Some(task) = self.os.tasks.get_mut(id) {
                        task.tickets
                            .iter_mut()
                            .filter(|ticket| *ticket == old)
                            .for_each(|ticket| *ticket = *new);
                    }
                }
                Ok(if op == CMP_REQUEUE { woken + moved.len() as u64 } else { woken })
            }
            WAKE_OP => self.wake_op(addr, count(u64::from(value)), addr2, count(time), value3 as u32),
            lock @ (LOCK_PI | LOCK_PI2) => {
                let deadline = self.read_instant(time, lock == LOCK_PI || op & CLOCK_REALTIME != 0)?;
                self.lock_word(addr, true, deadline)
            }
            TRYLOCK_PI => self.lock_word(addr, false, None),
            UNLOCK_PI if self.read_u32(addr)? & FUTEX_ID != self.id.0 => Err(Errno::EPERM.into()),
            UNLOCK_PI => {
                self.write_u32(addr, 0)?;
                self.wake_word(addr, usize::MAX);
                Ok(0)
            }
            other => {
                self.miss(format!("futex({other})"), [addr, op, u64::from(value), time, addr2, value3]);
                Err(Errno::ENOSYS.into())
            }
        }
    }

    /// A `timespec` of either clock, or none for no pointer.
    fn read_instant(&mut self, addr: u64, is_realtime: bool) -> Result<Option<VirtTime>, Errno> {
        let epoch = if is_realtime { self.os.setup.epoch_ns } else { 0 };
        Ok(if addr == 0 { None } else { Some(VirtTime(self.read_time(addr)?.saturating_sub(epoch))) })
    }

    /// Takes a lock whose word names its owner.
    fn lock_word(&mut self, addr: u64, waits: bool, deadline: Option<VirtTime>) -> Answer {
        let (key, value) = (self.word(addr)?, self.read_u32(addr)?);
        match value & FUTEX_ID {
            0 => Ok(self.write_u32(addr, value | self.id.0).map(|()| 0)?),
            owner if owner == self.id.0 => Err(Errno::EDEADLK.into()),
            _ if !waits => Err(Errno::EAGAIN.into()),
            _ if self.task().progress.is_late => Err(Errno::ETIMEDOUT.into()),
            _ => {
                self.write_u32(addr, value | FUTEX_WAITERS)?;
                deadline.into_iter().for_each(|deadline| self.wait_until(deadline));
                self.wait_for(key);
                Err(Halt::Wait(Interrupted::Always))
            }
        }
    }

    fn wait_at(&mut self, addr: u64, value: u32, bits: u32, deadline: Option<VirtTime>) -> Answer {
        if bits == 0 {
            return Err(Errno::EINVAL.into());
        }
        let progress = self.task().progress;
        if progress.is_woken {
            return Ok(0);
        }
        if progress.is_late {
            return Err(Errno::ETIMEDOUT.into());
        }
        let key = self.word(addr)?;
        if self.read_u32(addr)? != value {
            return Err(Errno::EAGAIN.into());
        }
        if let Some(deadline) = deadline {
            if deadline <= self.os.now {
                return Err(Errno::ETIMEDOUT.into());
            }
            self.wait_until(deadline);
        }
        self.wait_for_bits(key, bits);
        // With a time limit Linux goes on by `restart_syscall`, which a handler makes `EINTR`.
        Err(Halt::Wait(if deadline.is_some() { Interrupted::Never } else { Interrupted::Again }))
    }

    /// Changes a second word, wakes at the first, and at the second if its old value compares.
    fn wake_op(&mut self, addr: u64, count: usize, addr2: u64, count2: usize, op: u32) -> Answer {
        let (first, second) = (self.word(addr)?, self.word(addr2)?);
        let extend = |value: u32| ((value << 20) as i32) >> 20;
        let (mut operand, comparand) = (extend(op >> 12 & 0xfff), extend(op & 0xfff));
        if op >> 28 & 8 != 0 {
            operand = 1i32.wrapping_shl(operand as u32);
        }
        let old = self.read_u32(addr2)? as i32;
        let new = match op >> 28 & 7 {
            0 => operand,
            1 => old.wrapping_add(operand),
            2 => old | operand,
            3 => old & !operand,
            4 => old ^ operand,
            _ => return Err(Errno::ENOSYS.into()),
        };
        let holds = match op >> 24 & 0xf {
            0 => old == comparand,
            1 => old != comparand,
            2 => old < comparand,
            3 => old <= comparand,
            4 => old > comparand,
            5 => old >= comparand,
            _ => return Err(Errno::ENOSYS.into()),
        };
        self.write_u32(addr2, new as u32)?;
        let mut woken = self.os.wake(first, u32::MAX, count.max(1));
        if holds {
            woken += self.os.wake(second, u32::MAX, count2.max(1));
        }
        Ok(woken)
    }
}

//! The futex syscall, see futex(2).
//!
//! Checking the futex word and blocking are atomic, because only one task runs at a time. Waiters wake in
//! FIFO order. A futex in shared memory has the same key in every mapping.
//!
//! PI futexes are plain locks, because tasks have no priorities. Requeueing to a PI futex is unsupported.

use crate::address_space::Backing;
use crate::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::errno::Errno;
use crate::wait_queue::WaitKey;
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

/// Bits of a PI or robust futex word.
pub(crate) const FUTEX_WAITERS: u32 = 0x8000_0000;
pub(crate) const FUTEX_OWNER_DIED: u32 = 0x4000_0000;
pub(crate) const FUTEX_TID_MASK: u32 = 0x3fff_ffff;

impl SyscallContext<'_> {
    /// Returns the wait key of the futex at `addr`.
    fn futex_key(&mut self, addr: u64) -> Result<WaitKey, Errno> {
        if !addr.is_multiple_of(4) {
            return Err(Errno::EINVAL);
        }
        let space = self.space;
        match self.address_space().vmas.get(addr) {
            Some((range, vma)) => Ok(match vma.backing {
                Backing::Shared(object, offset) => WaitKey::SharedFutex(object, offset + (addr - range.start)),
                Backing::Private | Backing::BeyondEof => WaitKey::PrivateFutex(space, addr),
            }),
            None => Err(Errno::EFAULT),
        }
    }

    /// Wakes up to `count` waiters.
    pub(crate) fn futex_wake(&mut self, addr: u64, count: usize) {
        if let Ok(key) = self.futex_key(addr) {
            self.os.wake(key, u32::MAX, count);
        }
    }

    pub(crate) fn futex(&mut self, [addr, op, value, time, addr2, value3]: [u64; 6]) -> SyscallResult {
        let value = value as u32;
        let count = |count: u64| if count as i32 <= 0 { 0 } else { count as usize & 0x7fff_ffff };
        match op & !(PRIVATE | CLOCK_REALTIME) & 0xffff_ffff {
            WAIT => {
                let deadline = self.read_timeout(time)?;
                self.futex_wait(addr, value, u32::MAX, deadline)
            }
            WAIT_BITSET => {
                let deadline = self.read_deadline(time, op & CLOCK_REALTIME != 0)?;
                self.futex_wait(addr, value, value3 as u32, deadline)
            }
            WAKE => {
                let key = self.futex_key(addr)?;
                Ok(self.os.wake(key, u32::MAX, count(u64::from(value)).max(1)))
            }
            WAKE_BITSET if value3 as u32 == 0 => Err(Errno::EINVAL.into()),
            WAKE_BITSET => {
                let key = self.futex_key(addr)?;
                Ok(self.os.wake(key, value3 as u32, count(u64::from(value)).max(1)))
            }
            op @ (REQUEUE | CMP_REQUEUE) => {
                let (from, to) = (self.futex_key(addr)?, self.futex_key(addr2)?);
                if op == CMP_REQUEUE && self.read_u32(addr)? != value3 as u32 {
                    return Err(Errno::EAGAIN.into());
                }
                if value as i32 <= -1 || time as i32 <= -1 {
                    return Err(Errno::EINVAL.into());
                }
                let woken = self.os.wake(from, u32::MAX, count(u64::from(value)));
                let moved = self.os.wait_queues.requeue(from, to, count(time));
                for (id, old, new) in &moved {
                    if let Some(task) = self.os.tasks.get_mut(id) {
                        task.wait_entries
                            .iter_mut()
                            .filter(|wait_entry| *wait_entry == old)
                            .for_each(|wait_entry| *wait_entry = *new);
                    }
                }
                Ok(if op == CMP_REQUEUE { woken + moved.len() as u64 } else { woken })
            }
            WAKE_OP => self.wake_op(addr, count(u64::from(value)), addr2, count(time), value3 as u32),
            lock @ (LOCK_PI | LOCK_PI2) => {
                let deadline = self.read_deadline(time, lock == LOCK_PI || op & CLOCK_REALTIME != 0)?;
                self.futex_lock_pi(addr, true, deadline)
            }
            TRYLOCK_PI => self.futex_lock_pi(addr, false, None),
            UNLOCK_PI if self.read_u32(addr)? & FUTEX_TID_MASK != self.tid.0 => Err(Errno::EPERM.into()),
            UNLOCK_PI => {
                self.write_u32(addr, 0)?;
                self.futex_wake(addr, usize::MAX);
                Ok(0)
            }
            other => {
                self.report_unsupported(format!("futex({other})"), [addr, op, u64::from(value), time, addr2, value3]);
                Err(Errno::ENOSYS.into())
            }
        }
    }

    /// Reads an absolute `timespec`. A null pointer means no deadline.
    fn read_deadline(&mut self, addr: u64, is_realtime: bool) -> Result<Option<VirtTime>, Errno> {
        let epoch = if is_realtime { self.os.config.epoch_ns } else { 0 };
        Ok(if addr == 0 { None } else { Some(VirtTime(self.read_timespec(addr)?.saturating_sub(epoch))) })
    }

    /// Acquires a PI futex, whose word holds the owner's thread ID.
    fn futex_lock_pi(&mut self, addr: u64, blocking: bool, deadline: Option<VirtTime>) -> SyscallResult {
        let (key, value) = (self.futex_key(addr)?, self.read_u32(addr)?);
        match value & FUTEX_TID_MASK {
            0 => Ok(self.write_u32(addr, value | self.tid.0).map(|()| 0)?),
            owner if owner == self.tid.0 => Err(Errno::EDEADLK.into()),
            _ if !blocking => Err(Errno::EAGAIN.into()),
            _ if self.task().progress.timed_out => Err(Errno::ETIMEDOUT.into()),
            _ => {
                self.write_u32(addr, value | FUTEX_WAITERS)?;
                deadline.into_iter().for_each(|deadline| self.set_wait_deadline(deadline));
                self.enqueue_waiter(key);
                Err(SyscallExit::Block(Restart::Always))
            }
        }
    }

    fn futex_wait(&mut self, addr: u64, value: u32, bits: u32, deadline: Option<VirtTime>) -> SyscallResult {
        if bits == 0 {
            return Err(Errno::EINVAL.into());
        }
        let progress = self.task().progress;
        if progress.is_woken {
            return Ok(0);
        }
        if progress.timed_out {
            return Err(Errno::ETIMEDOUT.into());
        }
        let key = self.futex_key(addr)?;
        if self.read_u32(addr)? != value {
            return Err(Errno::EAGAIN.into());
        }
        if let Some(deadline) = deadline {
            if deadline <= self.os.now {
                return Err(Errno::ETIMEDOUT.into());
            }
            self.set_wait_deadline(deadline);
        }
        self.enqueue_waiter_with_bits(key, bits);
        // Linux resumes a timed wait through `restart_syscall`, which a signal handler turns into `EINTR`.
        Err(SyscallExit::Block(if deadline.is_some() { Restart::Eintr } else { Restart::IfRequested }))
    }

    /// Implements `FUTEX_WAKE_OP`.
    fn wake_op(&mut self, addr: u64, count: usize, addr2: u64, count2: usize, op: u32) -> SyscallResult {
        let (first, second) = (self.futex_key(addr)?, self.futex_key(addr2)?);
        let sign_extend = |value: u32| ((value << 20) as i32) >> 20;
        let (mut operand, comparand) = (sign_extend(op >> 12 & 0xfff), sign_extend(op & 0xfff));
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
        let condition_met = match op >> 24 & 0xf {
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
        if condition_met {
            woken += self.os.wake(second, u32::MAX, count2.max(1));
        }
        Ok(woken)
    }
}

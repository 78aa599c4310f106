//! Futexes: threads wait on a word of memory, and others wake them.
//!
//! Checking the futex word and blocking are atomic with respect to a wake, because only one task at a time is in the library
//! OS. The rare operations that change the word stop the other CPUs. Waiters wake in FIFO order.
//! A futex in shared memory has the same key in every mapping. Futexes with priority inheritance (PI) are
//! plain locks, because tasks have no priorities.
//!
//! Source: futex(2); Linux's `Documentation/userspace-api/futex2.rst`.

use crate::abi::{Errno, USER_ADDRESSES, abi_structs};
use crate::backend::TaskId;
use crate::ids::local_id;
use crate::syscall::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::vma::Backing;
use crate::wait_queue::{WaitKey, WaitMode};
use alloc::vec::Vec;
use linux_raw_sys::general::*;
use pollux_types::VirtTime;

abi_structs! {
    struct FutexWaiter = futex_waitv {
        value: u64,
        addr: u64,
        flags: u32,
        reserved: u32,
    }
}

/// The address of a futex word, and whether only this address space uses it.
#[derive(Clone, Copy)]
struct Futex {
    addr: u64,
    is_private: bool,
}

/// Applies an operation that `FUTEX_OP` has encoded. Returns the new value, and the result of the comparison.
fn apply_operation(encoded: u32, old: i32) -> Result<(i32, bool), Errno> {
    // Four bits each of operation and comparison, then two signed arguments of twelve bits.
    let operation = encoded >> 28;
    let comparison = encoded >> 24 & 0xf;
    let operand = (encoded << 8) as i32 >> 20;
    let comparand = (encoded << 20) as i32 >> 20;
    let operand = if operation & FUTEX_OP_OPARG_SHIFT != 0 { 1i32.wrapping_shl(operand as u32) } else { operand };
    let new = match operation & !FUTEX_OP_OPARG_SHIFT {
        FUTEX_OP_SET => operand,
        FUTEX_OP_ADD => old.wrapping_add(operand),
        FUTEX_OP_OR => old | operand,
        FUTEX_OP_ANDN => old & !operand,
        FUTEX_OP_XOR => old ^ operand,
        _ => return Err(Errno::ENOSYS),
    };
    let is_met = match comparison {
        FUTEX_OP_CMP_EQ => old == comparand,
        FUTEX_OP_CMP_NE => old != comparand,
        FUTEX_OP_CMP_LT => old < comparand,
        FUTEX_OP_CMP_LE => old <= comparand,
        FUTEX_OP_CMP_GT => old > comparand,
        FUTEX_OP_CMP_GE => old >= comparand,
        _ => return Err(Errno::ENOSYS),
    };
    Ok((new, is_met))
}

impl SyscallContext<'_> {
    fn futex_key(&mut self, Futex { addr, is_private }: Futex) -> Result<WaitKey, Errno> {
        if !addr.is_multiple_of(size_of::<u32>() as u64) {
            return Err(Errno::EINVAL);
        }
        let private = WaitKey::PrivateFutex(self.space, addr);
        if is_private && addr < USER_ADDRESSES.end {
            return Ok(private);
        }
        if self.accessible_len(addr, 1, false) == 0 {
            return Err(Errno::EFAULT);
        }
        let (range, vma) = self.address_space().vmas.get(addr).ok_or(Errno::EFAULT)?;
        Ok(match vma.backing {
            Backing::Shared(object, offset) => WaitKey::SharedFutex(object, offset + (addr - range.start)),
            _ => private,
        })
    }

    /// Wakes up to `count` waiters, on behalf of a thread that exits.
    pub(crate) fn futex_wake(&mut self, addr: u64, count: usize) {
        if let Ok(key) = self.futex_key(Futex { addr, is_private: false }) {
            self.wake_futex(key, FUTEX_BITSET_MATCH_ANY, count);
        }
    }

    /// Wakes up to `count` waiters. Stores the index of the woken futex in each waiter's `progress.done`, which
    /// `futex_waitv` returns.
    fn wake_futex(&mut self, key: WaitKey, bits: u32, count: usize) -> u64 {
        let woken = self.os.context.wait_queues.take(key, bits, count);
        for &id in &woken {
            if let Some(task) = self.os.tasks.task_mut(id).filter(|task| !task.wait_entries.is_empty()) {
                task.progress.is_woken = true;
                task.progress.done = task.wait_entries.iter().position(|entry| entry.0 == key).unwrap_or(0) as u64;
            }
            self.os.tasks.wake_task(&mut self.os.context, id);
        }
        woken.len() as u64
    }

    /// Depending on the operation, `time` is either a pointer to a timeout or a number of waiters (`val2` in futex(2)).
    pub(crate) fn sys_futex(
        &mut self,
        addr: u64,
        op: u32,
        value: u32,
        time: u64,
        addr2: u64,
        value3: u32,
    ) -> SyscallResult {
        let is_private = op & FUTEX_PRIVATE_FLAG != 0;
        let is_realtime = op & FUTEX_CLOCK_REALTIME != 0;
        let futex = Futex { addr, is_private };
        let second = Futex { addr: addr2, is_private };
        let command = op & FUTEX_CMD_MASK as u32;
        let at_least_one = |count: u32| (count as i32).max(1) as usize;
        match command {
            _ if is_realtime && !matches!(command, FUTEX_WAIT_BITSET | FUTEX_WAIT_REQUEUE_PI | FUTEX_LOCK_PI2) => {
                Err(Errno::ENOSYS.into())
            }
            FUTEX_WAIT_BITSET | FUTEX_WAKE_BITSET if value3 == 0 => Err(Errno::EINVAL.into()),
            FUTEX_WAIT_REQUEUE_PI | FUTEX_CMP_REQUEUE_PI if addr == addr2 => Err(Errno::EINVAL.into()),
            FUTEX_WAIT | FUTEX_WAIT_BITSET if self.task().progress.is_woken => Ok(0),
            FUTEX_WAIT => {
                let deadline = self.read_timeout(time)?;
                self.wait_on_futex(futex, value, FUTEX_BITSET_MATCH_ANY, deadline)
            }
            FUTEX_WAIT_BITSET | FUTEX_WAIT_REQUEUE_PI => {
                let deadline = self.read_absolute_timeout(time, is_realtime)?;
                match command {
                    FUTEX_WAIT_BITSET => self.wait_on_futex(futex, value, value3, deadline),
                    _ if self.task().progress.is_woken => self.lock_pi(second, true, deadline),
                    _ => self.wait_on_futex(futex, value, FUTEX_BITSET_MATCH_ANY, deadline),
                }
            }
            FUTEX_WAKE | FUTEX_WAKE_BITSET => {
                let key = self.futex_key(futex)?;
                let bits = if command == FUTEX_WAKE { FUTEX_BITSET_MATCH_ANY } else { value3 };
                Ok(self.wake_futex(key, bits, at_least_one(value)))
            }
            FUTEX_REQUEUE | FUTEX_CMP_REQUEUE | FUTEX_CMP_REQUEUE_PI => {
                self.requeue(command, [futex, second], [value as i32, time as i32], value3)
            }
            FUTEX_WAKE_OP => {
                let first_key = self.futex_key(futex)?;
                let second_key = self.futex_key(second)?;
                self.backend.stop_other_cpus();
                let (new, is_met) = apply_operation(value3, self.read_value(addr2)?)?;
                self.write_value(addr2, &new)?;
                let woken = self.wake_futex(first_key, FUTEX_BITSET_MATCH_ANY, at_least_one(value));
                let count = if is_met { at_least_one(time as u32) } else { 0 };
                Ok(woken + self.wake_futex(second_key, FUTEX_BITSET_MATCH_ANY, count))
            }
            FUTEX_LOCK_PI | FUTEX_LOCK_PI2 => {
                let deadline = self.read_absolute_timeout(time, command == FUTEX_LOCK_PI || is_realtime)?;
                self.lock_pi(futex, true, deadline)
            }
            FUTEX_TRYLOCK_PI => self.lock_pi(futex, false, None),
            FUTEX_UNLOCK_PI if self.read_value::<u32>(addr)? & FUTEX_TID_MASK != local_id(self.tid.0) => {
                Err(Errno::EPERM.into())
            }
            FUTEX_UNLOCK_PI => {
                let key = self.futex_key(futex)?;
                self.backend.stop_other_cpus();
                self.write_value(addr, &0u32)?;
                self.os.context.wake_one(key, WaitMode::Consumer);
                Ok(0)
            }
            _ => Err(Errno::ENOSYS.into()),
        }
    }

    /// Reads a time on the real-time or monotonic clock. A null pointer means no deadline.
    pub(super) fn read_absolute_timeout(&mut self, addr: u64, is_realtime: bool) -> Result<Option<VirtTime>, Errno> {
        let epoch = if is_realtime { self.os.context.wall_clock() - self.os.context.now.0 } else { 0 };
        Ok(if addr == 0 { None } else { Some(VirtTime(self.read_timespec(addr)?.saturating_sub(epoch))) })
    }

    /// Sets the deadline of a wait. Fails with `ETIMEDOUT` if it has passed.
    pub(super) fn arm_deadline(&mut self, deadline: Option<VirtTime>) -> Result<(), Errno> {
        match deadline {
            Some(deadline) if deadline <= self.os.context.now || self.task().progress.timed_out => {
                return Err(Errno::ETIMEDOUT);
            }
            Some(deadline) => self.set_wait_deadline(deadline),
            None => {}
        }
        Ok(())
    }

    fn wait_on_futex(&mut self, futex: Futex, value: u32, bits: u32, deadline: Option<VirtTime>) -> SyscallResult {
        let key = self.futex_key(futex)?;
        if !self.task().progress.timed_out && self.read_value::<u32>(futex.addr)? != value {
            return Err(Errno::EAGAIN.into());
        }
        self.arm_deadline(deadline)?;
        self.enqueue_waiter_with_value(key, WaitMode::Shared, bits);
        // Linux resumes a timed wait through `restart_syscall`, which a signal handler turns into `EINTR`.
        Err(SyscallExit::Block(if deadline.is_some() { Restart::Eintr } else { Restart::IfRequested }))
    }

    fn requeue(&mut self, command: u32, [from, to]: [Futex; 2], counts: [i32; 2], expected: u32) -> SyscallResult {
        let [Ok(wakes), Ok(moves)] = counts.map(usize::try_from) else { return Err(Errno::EINVAL.into()) };
        let from_key = self.futex_key(from)?;
        let to_key = self.futex_key(to)?;
        if command == FUTEX_CMP_REQUEUE_PI && wakes != 1 {
            return Err(Errno::EINVAL.into());
        }
        if command != FUTEX_REQUEUE && self.read_value::<u32>(from.addr)? != expected {
            return Err(Errno::EAGAIN.into());
        }
        if command == FUTEX_CMP_REQUEUE_PI {
            // Each waiter goes on to take the lock itself.
            return Ok(self.wake_futex(from_key, FUTEX_BITSET_MATCH_ANY, wakes + moves));
        }
        let woken = self.wake_futex(from_key, FUTEX_BITSET_MATCH_ANY, wakes);
        let moved = self.os.context.wait_queues.requeue(from_key, to_key, moves);
        for (id, old, new) in &moved {
            let entries = self.os.tasks.task_mut(*id).into_iter().flat_map(|task| &mut task.wait_entries);
            for entry in entries.filter(|entry| *entry == old) {
                *entry = *new;
            }
        }
        Ok(woken + moved.len() as u64)
    }

    /// Acquires a PI futex, whose word holds the owner's thread ID.
    fn lock_pi(&mut self, futex: Futex, may_wait: bool, deadline: Option<VirtTime>) -> SyscallResult {
        let key = self.futex_key(futex)?;
        self.backend.stop_other_cpus();
        let value = self.read_value::<u32>(futex.addr)?;
        match TaskId(self.global_id(value & FUTEX_TID_MASK)) {
            TaskId(0) => {
                // The flag makes the new owner unlock with a syscall, which wakes the next waiter.
                let waiters = if self.os.context.wait_queues.has_waiter(key) { FUTEX_WAITERS } else { 0 };
                self.write_value(futex.addr, &(value | waiters | local_id(self.tid.0)))?;
                self.task().wakeup = None;
                Ok(0)
            }
            owner if owner == self.tid => Err(Errno::EDEADLK.into()),
            owner if !self.os.tasks.has_task(owner) => Err(Errno::ESRCH.into()),
            _ if !may_wait => Err(Errno::EAGAIN.into()),
            _ => {
                self.write_value(futex.addr, &(value | FUTEX_WAITERS))?;
                self.arm_deadline(deadline)?;
                self.enqueue_waiter_as(key, WaitMode::Consumer);
                Err(SyscallExit::Block(Restart::Always))
            }
        }
    }

    pub(crate) fn sys_futex_waitv(
        &mut self,
        addr: u64,
        count: u32,
        flags: u32,
        timeout: u64,
        clock: u32,
    ) -> SyscallResult {
        let progress = self.task().progress;
        if progress.is_woken {
            return Ok(progress.done);
        }
        let is_bad_clock = timeout != 0 && !matches!(clock, CLOCK_MONOTONIC | CLOCK_REALTIME);
        if flags != 0 || addr == 0 || !(1..=FUTEX_WAITV_MAX).contains(&count) || is_bad_clock {
            return Err(Errno::EINVAL.into());
        }
        let deadline = self.read_absolute_timeout(timeout, clock == CLOCK_REALTIME)?;
        let waiters = self.read_array::<FutexWaiter>(addr, count as usize)?;
        let mut keys = Vec::new();
        for &FutexWaiter { value, addr, flags, reserved } in &waiters {
            if flags & !FUTEX2_PRIVATE != FUTEX2_SIZE_U32 || reserved != 0 || value > u32::MAX.into() {
                return Err(Errno::EINVAL.into());
            }
            keys.push(self.futex_key(Futex { addr, is_private: flags & FUTEX2_PRIVATE != 0 })?);
        }
        for waiter in waiters {
            if !progress.timed_out && u64::from(self.read_value::<u32>(waiter.addr)?) != waiter.value {
                return Err(Errno::EAGAIN.into());
            }
        }
        self.arm_deadline(deadline)?;
        for key in keys {
            self.enqueue_waiter(key);
        }
        Err(SyscallExit::Block(Restart::AbsoluteTimeout))
    }
}

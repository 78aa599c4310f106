//! `poll` and `select`, and the timeouts and signal masks that all waiting syscalls of this kind share.
//!
//! Source: poll(2), select(2), pause(2), sched_yield(2).

use crate::abi::time::{Timespec, Timeval};
use crate::abi::{Errno, abi_structs};
use crate::fs::epoll::ALWAYS_REPORTED;
use crate::syscall::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::wait_queue::{Readiness, WaitKey, WaitMode};
use alloc::vec;
use alloc::vec::Vec;
use linux_raw_sys::general::{self, __FD_SETSIZE, POLLERR, POLLHUP, POLLIN, POLLNVAL, POLLOUT, POLLPRI};
use pollux_types::VirtTime;
use zerocopy::{Immutable, IntoBytes};

/// The events that put a descriptor in each of the three sets of `select`.
const SET_EVENTS: [u32; 3] = [POLLIN | POLLHUP | POLLERR, POLLOUT | POLLERR, POLLPRI];
const FDS_PER_WORD: usize = u64::BITS as usize;

abi_structs! {
    struct PollFd = general::pollfd {
        fd: i32,
        events: u16,
        revents: u16,
    }
}

impl SyscallContext<'_> {
    pub(crate) fn sys_poll(&mut self, fds: u64, count: u32, timeout_ms: i32) -> SyscallResult {
        self.poll(fds, count, self.deadline_after_ms(timeout_ms))
    }

    pub(crate) fn sys_ppoll(&mut self, fds: u64, count: u32, timeout: u64, mask: u64, mask_size: u64) -> SyscallResult {
        let deadline = self.read_wait_deadline(timeout)?;
        self.install_wait_mask(mask, mask_size)?;
        let result = self.poll(fds, count, deadline);
        self.write_time_left(result, timeout, Timespec::from_ns)
    }

    pub(crate) fn sys_select(&mut self, count: i32, read: u64, write: u64, except: u64, timeout: u64) -> SyscallResult {
        const US_PER_SECOND: i64 = 1_000_000;
        // Unlike other syscalls, `select` accepts a second or more in the fraction.
        let normalize = |time: Timeval| Timeval {
            seconds: time.seconds.saturating_add(time.microseconds / US_PER_SECOND),
            microseconds: time.microseconds % US_PER_SECOND,
        };
        let timeout_ns = self.read_optional(timeout)?.map(|time| normalize(time).to_ns()).transpose()?;
        let result = self.select(count, [read, write, except], timeout_ns.map(|ns| self.deadline_after_ns(ns)));
        self.write_time_left(result, timeout, Timeval::from_ns)
    }

    pub(crate) fn sys_pselect6(
        &mut self,
        count: i32,
        read: u64,
        write: u64,
        except: u64,
        timeout: u64,
        mask: u64,
    ) -> SyscallResult {
        let deadline = self.read_wait_deadline(timeout)?;
        self.install_indirect_wait_mask(mask)?;
        let result = self.select(count, [read, write, except], deadline);
        self.write_time_left(result, timeout, Timespec::from_ns)
    }

    fn deadline_after_ns(&self, ns: u64) -> VirtTime {
        VirtTime(self.os.context.now.0.saturating_add(ns))
    }

    /// A negative timeout means no deadline.
    pub(super) fn deadline_after_ms(&self, ms: i32) -> Option<VirtTime> {
        u64::try_from(ms).ok().map(|ms| self.deadline_after_ns(ms * 1_000_000))
    }

    /// Reads a relative `timespec`. A null pointer means no deadline.
    pub(super) fn read_wait_deadline(&mut self, addr: u64) -> Result<Option<VirtTime>, Errno> {
        Ok(self.read_optional(addr)?.map(Timespec::to_ns).transpose()?.map(|ns| self.deadline_after_ns(ns)))
    }

    /// Stores the time that is left, if the syscall has waited and now returns or is interrupted.
    fn write_time_left<T: IntoBytes + Immutable>(
        &mut self,
        result: SyscallResult,
        addr: u64,
        encode: fn(u64) -> T,
    ) -> SyscallResult {
        let returns = !matches!(result, Err(SyscallExit::Block(_))) || self.has_signal();
        if let Some(deadline) = self.task().progress.deadline
            && returns
            && !self.process().personality.has_sticky_timeouts()
        {
            // As on Linux, a read-only timeout is not an error.
            let _ = self.write_value(addr, &encode(deadline.0.saturating_sub(self.os.context.now.0)));
        }
        result
    }

    /// Installs a signal mask for the duration of the syscall, unless `mask` is null.
    pub(super) fn install_wait_mask(&mut self, mask: u64, size: u64) -> Result<(), Errno> {
        if mask != 0 {
            let mask = self.read_sigset(mask, size)?;
            self.set_temporary_mask(mask);
        }
        Ok(())
    }

    /// Like [`Self::install_wait_mask`], with the address and size of the mask stored at `addr`.
    pub(super) fn install_indirect_wait_mask(&mut self, addr: u64) -> Result<(), Errno> {
        self.read_optional::<[u64; 2]>(addr)?.map_or(Ok(()), |[mask, size]| self.install_wait_mask(mask, size))
    }

    /// Blocks on any of `keys`, or returns 0 if the deadline has passed.
    pub(super) fn block_or_time_out(&mut self, keys: &[WaitKey], deadline: Option<VirtTime>) -> SyscallResult {
        self.block_or_time_out_as(keys, WaitMode::Shared, deadline)
    }

    pub(super) fn block_or_time_out_as(
        &mut self,
        keys: &[WaitKey],
        mode: WaitMode,
        deadline: Option<VirtTime>,
    ) -> SyscallResult {
        if self.task().progress.timed_out || deadline.is_some_and(|deadline| deadline <= self.os.context.now) {
            return Ok(0);
        }
        for &key in keys.iter() {
            self.enqueue_waiter_as(key, mode);
        }
        if let Some(deadline) = deadline {
            self.set_wait_deadline(deadline);
        }
        Err(SyscallExit::Block(Restart::Eintr))
    }

    /// Like [`Self::block_or_time_out`], but a signal that the temporary mask unblocks also interrupts a timeout of
    /// zero.
    fn wait_for_descriptors(&mut self, keys: &[WaitKey], deadline: Option<VirtTime>) -> SyscallResult {
        let result = self.block_or_time_out(keys, deadline);
        if self.task().saved_signal_mask.is_some() && self.has_signal() {
            Err(SyscallExit::Block(Restart::Eintr))
        } else {
            result
        }
    }

    fn poll(&mut self, addr: u64, count: u32, deadline: Option<VirtTime>) -> SyscallResult {
        if u64::from(count) > self.descriptor_limit() {
            return Err(Errno::EINVAL.into());
        }
        let mut entries = self.read_array::<PollFd>(addr, count as usize)?;
        let mut keys = Vec::new();
        for entry in &mut entries {
            entry.revents = match self.polled_file(entry.fd) {
                _ if entry.fd < 0 => 0,
                Err(_) => POLLNVAL,
                Ok(file) => {
                    let (ready, key) = self.os.poll_events(file);
                    keys.extend(key);
                    ready.0 & (u32::from(entry.events) | ALWAYS_REPORTED)
                }
            } as u16;
        }
        self.write_value(addr, &entries[..])?;
        match entries.iter().filter(|entry| entry.revents != 0).count() {
            0 => self.wait_for_descriptors(&keys, deadline),
            ready_count => Ok(ready_count as u64),
        }
    }

    fn select(&mut self, count: i32, addrs: [u64; 3], deadline: Option<VirtTime>) -> SyscallResult {
        let count =
            usize::try_from(count).map_err(|_| Errno::EINVAL)?.min(self.process().fds.len().max(__FD_SETSIZE as usize));
        let words = count.div_ceil(FDS_PER_WORD);
        let mut requested = [(); 3].map(|()| vec![0u64; words]);
        let mut ready_sets = requested.clone();
        for (set, addr) in requested.iter_mut().zip(addrs).filter(|(_, addr)| *addr != 0) {
            *set = self.read_array(addr, words)?;
        }
        let mut keys = Vec::new();
        let mut ready_count = 0;
        for fd in 0..count {
            let word = fd / FDS_PER_WORD;
            let bit = 1 << (fd % FDS_PER_WORD);
            if requested.iter().all(|set| set[word] & bit == 0) {
                continue;
            }
            let (ready, key) = match self.polled_file(fd as i32) {
                Ok(file) => self.os.poll_file(file),
                // Another thread has closed the descriptor during the wait.
                Err(_) if self.is_retry() => (Readiness::ALL, None),
                Err(errno) => return Err(errno.into()),
            };
            keys.extend(key);
            for set in (0..3).filter(|&set| requested[set][word] & bit != 0 && ready.0 & SET_EVENTS[set] != 0) {
                ready_sets[set][word] |= bit;
                ready_count += 1;
            }
        }
        if ready_count == 0 {
            self.wait_for_descriptors(&keys, deadline)?;
        }
        for (set, addr) in ready_sets.iter().zip(addrs) {
            self.write_optional(addr, set.as_bytes())?;
        }
        Ok(ready_count)
    }
}

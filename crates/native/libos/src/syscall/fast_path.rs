//! The fast path for syscalls that only return an ID or the time, comparable to Linux's vDSO.
//!
//! A syscall handled here leaves exactly the state that [`Libos::syscall`] would. This module never
//! allocates.
#![allow(non_upper_case_globals, reason = "Linux's names for syscall numbers")]

use crate::abi::Regs;
use crate::abi::time::{Timespec, Timeval};
use crate::ids::local_id;
use crate::kernel::Libos;
use crate::task::seccomp::Seccomp;
use linux_raw_sys::general::{
    __NR_clock_gettime, __NR_getpid, __NR_getppid, __NR_getrusage, __NR_gettid, __NR_gettimeofday,
};
use linux_raw_sys::general::{CLOCK_MONOTONIC, CLOCK_MONOTONIC_COARSE, CLOCK_REALTIME, CLOCK_REALTIME_COARSE};
use pollux_types::VirtTime;
use zerocopy::transmute;

/// Cached task state, valid while the task makes only fast-path syscalls and no input arrives.
#[derive(Clone, Copy, Debug)]
pub struct FastPathState {
    tid: u32,
    pid: u32,
    parent: u32,
    /// Seccomp filters see the syscalls for IDs, and not those for the time.
    has_filter: bool,
    next_alarm: VirtTime,
}

impl Libos {
    /// Returns whether the syscall in `regs` reports the time, or the CPU time, with a resolution below a millisecond.
    #[must_use]
    #[inline(always)]
    pub fn reads_clock(regs: &Regs) -> bool {
        matches!(regs.syscall_number() as u32, __NR_clock_gettime | __NR_gettimeofday | __NR_getrusage)
    }

    /// Returns `None` if pending work requires the slow path.
    fn fast_path_state(&self) -> Option<FastPathState> {
        let task = self.tasks.task(self.tasks.current_task()?)?;
        let process = self.tasks.process(task.process)?;
        let has_signal = (task.pending_signals.set() | process.pending.set()) & !task.signal_mask != 0;
        let is_eligible =
            !has_signal && !self.is_traced() && self.fs.disks_are_idle() && !matches!(task.seccomp, Seccomp::Strict);
        let next_alarm = self.context.alarms.next_deadline().unwrap_or(VirtTime(u64::MAX));
        is_eligible.then_some(FastPathState {
            tid: local_id(task.id.0),
            pid: local_id(task.process),
            parent: process.visible_parent(),
            has_filter: !task.seccomp.filters().is_empty(),
            next_alarm,
        })
    }

    /// Handles the running task's syscall at time `now` if it qualifies. Returns `false`, with no effect,
    /// otherwise.
    ///
    /// `state` must be `None` at the start of a sequence of fast-path syscalls. `store` writes to the task's
    /// memory if the task has write access.
    #[inline(always)]
    pub fn try_fast_syscall(
        &mut self,
        state: &mut Option<FastPathState>,
        regs: &mut Regs,
        now: VirtTime,
        store: impl FnOnce(u64, [u8; 16]) -> bool,
    ) -> bool {
        let Ok(sys @ (__NR_getpid | __NR_gettid | __NR_getppid | __NR_clock_gettime | __NR_gettimeofday)) =
            u32::try_from(regs.syscall_number())
        else {
            return false;
        };
        if state.is_none() {
            *state = self.fast_path_state();
        }
        let now = self.context.now.max(now);
        let Some(state) = state.filter(|state| now < state.next_alarm) else { return false };
        let result = match sys {
            __NR_getpid | __NR_gettid | __NR_getppid if state.has_filter => return false,
            __NR_getpid => state.pid,
            __NR_gettid => state.tid,
            __NR_getppid => state.parent,
            _ if (ClockSyscalls { epoch_ns: self.context.config.epoch_ns }).try_syscall(regs, now, store) => 0,
            _ => return false,
        };
        self.context.now = now;
        self.context.syscall_count += 1;
        regs.set_result(u64::from(result));
        true
    }

    /// Does what [`Libos::poll`] would at time `now`, if only the time advances. Returns `false`, with no effect,
    /// otherwise. `state` is as for [`Libos::try_fast_syscall`].
    #[inline(always)]
    pub fn try_fast_poll(&mut self, state: &mut Option<FastPathState>, now: VirtTime) -> bool {
        if state.is_none() {
            *state = self.fast_path_state();
        }
        let now = self.context.now.max(now);
        state.filter(|state| now < state.next_alarm).map(|_| self.context.now = now).is_some()
    }

    /// Returns what lets the running task read the clocks without a call into the library OS, if it may. The result is
    /// valid until its CPU is interrupted.
    #[must_use]
    pub fn clock_syscalls(&self) -> Option<ClockSyscalls> {
        let task = self.tasks.task(self.tasks.current_task()?)?;
        let is_eligible = !self.is_traced() && !matches!(task.seccomp, Seccomp::Strict);
        is_eligible.then_some(ClockSyscalls { epoch_ns: self.context.config.epoch_ns })
    }
}

/// The syscalls that read the wall clock or the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct ClockSyscalls {
    epoch_ns: u64,
}

impl ClockSyscalls {
    /// Returns the address of the result, if `regs` hold such a syscall.
    #[must_use]
    #[inline]
    pub fn destination(regs: &Regs) -> Option<u64> {
        let [first, second, ..] = regs.arguments();
        match (u32::try_from(regs.syscall_number()).ok()?, first as u32) {
            (__NR_clock_gettime, CLOCK_REALTIME | CLOCK_REALTIME_COARSE | CLOCK_MONOTONIC | CLOCK_MONOTONIC_COARSE) => {
                Some(second)
            }
            (__NR_gettimeofday, _) if second == 0 => Some(first),
            _ => None,
        }
    }

    /// Handles the syscall in `regs` at time `now`. Returns `false`, with no effect, for any other syscall, and if `store`
    /// cannot write the result to its address.
    #[inline(always)]
    pub fn try_syscall(self, regs: &mut Regs, now: VirtTime, store: impl FnOnce(u64, [u8; 16]) -> bool) -> bool {
        let Some(addr) = Self::destination(regs) else { return false };
        let wall_ns = self.epoch_ns.saturating_add(now.0);
        let bytes = match (regs.syscall_number() as u32, regs.arguments()[0] as u32) {
            (__NR_gettimeofday, _) => transmute!(Timeval::from_ns(wall_ns)),
            (_, CLOCK_REALTIME | CLOCK_REALTIME_COARSE) => transmute!(Timespec::from_ns(wall_ns)),
            _ => transmute!(Timespec::from_ns(now.0)),
        };
        let is_stored = store(addr, bytes);
        if is_stored {
            regs.set_result(0);
        }
        is_stored
    }
}

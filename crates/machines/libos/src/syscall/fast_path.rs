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
        let task = self.tasks.get(&self.current?)?;
        let process = self.processes.get(&task.process)?;
        let has_signal = (task.pending_signals.set() | process.pending.set()) & !task.signal_mask != 0;
        let is_eligible =
            !has_signal && self.trace.is_none() && self.disks_are_idle() && !matches!(task.seccomp, Seccomp::Strict);
        let next_alarm = self.alarms.next_deadline().unwrap_or(VirtTime(u64::MAX));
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
        let now = self.now.max(now);
        let Some(state) = state.filter(|state| now < state.next_alarm) else { return false };
        let result = match sys {
            __NR_getpid | __NR_gettid | __NR_getppid if state.has_filter => return false,
            __NR_getpid => state.pid,
            __NR_gettid => state.tid,
            __NR_getppid => state.parent,
            _ if self.encode_time_result(sys, regs, now).is_some_and(|(to, bytes)| store(to, bytes)) => 0,
            _ => return false,
        };
        self.now = now;
        self.syscall_count += 1;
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
        let now = self.now.max(now);
        state.filter(|state| now < state.next_alarm).map(|_| self.now = now).is_some()
    }

    /// Returns the destination address and the encoded time.
    #[inline]
    fn encode_time_result(&self, sys: u32, regs: &Regs, now: VirtTime) -> Option<(u64, [u8; 16])> {
        let [a, b, ..] = regs.arguments();
        let wall_ns = self.wall_clock().saturating_add(now.0 - self.now.0);
        match (sys, a as u32) {
            (__NR_clock_gettime, CLOCK_REALTIME | CLOCK_REALTIME_COARSE) => {
                Some((b, transmute!(Timespec::from_ns(wall_ns))))
            }
            (__NR_clock_gettime, CLOCK_MONOTONIC | CLOCK_MONOTONIC_COARSE) => {
                Some((b, transmute!(Timespec::from_ns(now.0))))
            }
            (__NR_gettimeofday, _) if b == 0 => Some((a, transmute!(Timeval::from_ns(wall_ns)))),
            _ => None,
        }
    }
}

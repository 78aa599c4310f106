//! Calls that only ask for an id or the time: what a vDSO is for on Linux.
//!
//! Invariant: a call that is answered here leaves the machine as [`Libos::syscall`] would have left it. Nothing here allocates.

use crate::arch::{Regs, Sys};
use crate::kernel::Libos;
use crate::turn::time_bytes;
use pollux_types::VirtTime;

/// `CLOCK_REALTIME` and `CLOCK_MONOTONIC`, and their coarse forms.
const WALL_CLOCKS: [u64; 2] = [0, 5];
const STEADY_CLOCKS: [u64; 2] = [1, 6];

/// What stays true of the running task as long as it makes quick calls only, and no input comes.
#[derive(Clone, Copy, Debug)]
pub struct Quick {
    tid: u32,
    pid: u32,
    parent: u32,
    /// When the next alarm is due.
    until: VirtTime,
}

impl Libos {
    /// `None`: something has to be seen to at the next call.
    fn begin_quick(&self) -> Option<Quick> {
        let task = self.tasks.get(&self.current?)?;
        let process = self.processes.get(&task.process)?;
        let has_signal = (task.pending.set | process.pending.set) & !task.mask != 0;
        let is_calm = !has_signal && self.trace.is_none() && self.disks_rest();
        let until = self.alarms.first().unwrap_or(VirtTime(u64::MAX));
        is_calm.then_some(Quick { tid: task.id.0, pid: task.process, parent: process.parent, until })
    }

    /// Answers the running task's call at the time `now`, if it is a quick one; `false`: nothing has changed.
    ///
    /// `known` is `None` for the first of a row of them. `store` writes to the task's memory, if the task itself could.
    #[inline(always)]
    pub fn quick(
        &mut self,
        known: &mut Option<Quick>,
        regs: &mut Regs,
        now: VirtTime,
        store: impl FnOnce(u64, [u8; 16]) -> bool,
    ) -> bool {
        let Some(sys @ (Sys::Getpid | Sys::Gettid | Sys::Getppid | Sys::ClockGettime | Sys::Gettimeofday)) =
            Sys::from_number(regs.syscall_number())
        else {
            return false;
        };
        if known.is_none() {
            *known = self.begin_quick();
        }
        let now = self.now.max(now);
        let Some(known) = known.filter(|known| now < known.until) else { return false };
        let result = match sys {
            Sys::Getpid => known.pid,
            Sys::Gettid => known.tid,
            Sys::Getppid => known.parent,
            _ if self.time_asked(sys, regs, now).is_some_and(|(to, bytes)| store(to, bytes)) => 0,
            _ => return false,
        };
        (self.now, self.calls) = (now, self.calls + 1);
        regs.set_result(u64::from(result));
        true
    }

    /// Where the time goes, and in which form.
    #[inline]
    fn time_asked(&self, sys: Sys, regs: &Regs, now: VirtTime) -> Option<(u64, [u8; 16])> {
        let [a, b, ..] = regs.arguments();
        let wall = self.wall_clock().saturating_add(now.0 - self.now.0);
        let in_us = wall - wall % 1_000_000_000 + wall % 1_000_000_000 / 1000;
        match sys {
            Sys::ClockGettime if WALL_CLOCKS.contains(&a) => Some((b, time_bytes(wall))),
            Sys::ClockGettime if STEADY_CLOCKS.contains(&a) => Some((b, time_bytes(now.0))),
            Sys::Gettimeofday if b == 0 => Some((a, time_bytes(in_us))),
            _ => None,
        }
    }
}

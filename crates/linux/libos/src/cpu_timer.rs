//! `ITIMER_VIRTUAL` and `ITIMER_PROF`: timers that count how long a process runs, and not how long it sleeps.
//!
//! The machine's time says when one may be due at the earliest; then it is looked at whether the process has run for so long.
//! What the kernel does for a program counts as the program's own time, so both count the same.

use crate::kernel::Libos;
use crate::signal::{self, Info};
use crate::turn::Turn;
use crate::waits::{Alarm, AlarmId};
use pollux_types::VirtTime;

/// The signals: `SIGVTALRM`, `SIGPROF`.
const SIGNALS: [u32; 2] = [26, 27];
/// How often it is looked, at most, and how much more seldom, in powers of two, while a process sleeps.
const LOOK_NS: u64 = 10_000_000;
const SELDOM_MAX: u32 = 7;

/// One that runs has an alarm.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CpuTimer {
    pub(crate) alarm: Option<AlarmId>,
    /// How long the process had run when it was last looked, and how often that has been the same.
    looked: (u64, u32),
    /// When it is due, in nanoseconds that the process has run.
    due_ns: u64,
    pub(crate) interval_ns: u64,
}

impl Libos {
    /// How long a process has run.
    pub(crate) fn process_ran_ns(&self, pid: u32) -> u64 {
        let Some(process) = self.processes.get(&pid) else { return 0 };
        let tasks = process.tasks.iter().filter_map(|id| self.tasks.get(id));
        let is_its = self.current.is_some_and(|id| process.tasks.contains(&id));
        let turn = if is_its { self.now.0.saturating_sub(self.turn_began.0) } else { 0 };
        process.ran_ns[0] + tasks.map(|task| task.ran_ns).sum::<u64>() + turn
    }

    /// One of the two may be due.
    pub(crate) fn cpu_timer_due(&mut self, pid: u32, which: usize) {
        let ran_ns = self.process_ran_ns(pid);
        let Some(timer) = self.processes.get_mut(&pid).and_then(|process| process.cpu_timers.get_mut(which))
        else {
            return;
        };
        let is_due = ran_ns >= timer.due_ns;
        if is_due {
            timer.due_ns = ran_ns.saturating_add(timer.interval_ns);
        }
        let (before_ns, times) = timer.looked;
        timer.looked = (ran_ns, if ran_ns == before_ns { (times + 1).min(SELDOM_MAX) } else { 0 });
        let left_ns = timer.due_ns.saturating_sub(ran_ns).max(LOOK_NS << timer.looked.1);
        let at = VirtTime(self.now.0.saturating_add(left_ns));
        let goes_on = !is_due || timer.interval_ns > 0;
        timer.alarm = goes_on.then(|| self.alarms.set(at, Alarm::Cpu(pid, which)));
        if is_due {
            signal::send_process(self, pid, Info::kernel(SIGNALS[which % 2]));
        }
    }
}

impl Turn<'_> {
    /// How much is left of one, and its interval.
    pub(crate) fn cpu_timer(&mut self, which: usize) -> (u64, u64) {
        let (ran_ns, timer) = (self.ran_ns(false), self.process().cpu_timers[which]);
        let left_ns = timer.alarm.map_or(0, |_| timer.due_ns.saturating_sub(ran_ns).max(1000));
        (left_ns, timer.interval_ns)
    }

    pub(crate) fn set_cpu_timer(&mut self, which: usize, first_ns: u64, interval_ns: u64) {
        let (ran_ns, pid, now) = (self.ran_ns(false), self.pid, self.os.now.0);
        if let Some(alarm) = self.process().cpu_timers[which].alarm {
            self.os.alarms.cancel(alarm);
        }
        let at = VirtTime(now.saturating_add(first_ns));
        let alarm = (first_ns > 0).then(|| self.os.alarms.set(at, Alarm::Cpu(pid, which)));
        let due_ns = ran_ns.saturating_add(first_ns);
        self.process().cpu_timers[which] = CpuTimer { alarm, looked: (ran_ns, 0), due_ns, interval_ns };
    }
}

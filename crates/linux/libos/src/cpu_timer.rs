//! `ITIMER_VIRTUAL` and `ITIMER_PROF`: timers that count the CPU time of a process.
//!
//! An alarm (an entry in the library OS's deadline queue) fires at the earliest possible expiry, and its handler checks
//! the CPU time. Kernel time counts as user time, so both timers advance equally.

use crate::context::SyscallContext;
use crate::kernel::Libos;
use crate::signal::{self, SigInfo};
use crate::wait_queue::{Alarm, AlarmId};
use pollux_types::VirtTime;

/// `SIGVTALRM` and `SIGPROF`.
const SIGNALS: [u32; 2] = [26, 27];
/// Minimum polling interval. It doubles while the process sleeps, up to `MAX_BACKOFF_SHIFT` times.
const MIN_POLL_INTERVAL_NS: u64 = 10_000_000;
const MAX_BACKOFF_SHIFT: u32 = 7;

/// A CPU timer, which is armed if it has an alarm.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CpuTimer {
    pub(crate) alarm: Option<AlarmId>,
    /// CPU time at the last poll, and the number of consecutive polls without progress.
    last_poll: (u64, u32),
    /// CPU time at which the timer expires.
    due_ns: u64,
    pub(crate) interval_ns: u64,
}

impl Libos {
    pub(crate) fn process_cpu_time_ns(&self, pid: u32) -> u64 {
        let Some(process) = self.processes.get(&pid) else { return 0 };
        let tasks = process.tasks.iter().filter_map(|id| self.tasks.get(id));
        let is_running = self.current.is_some_and(|id| process.tasks.contains(&id));
        let quantum_ns = if is_running { self.now.0.saturating_sub(self.quantum_start.0) } else { 0 };
        process.cpu_time_ns[0] + tasks.map(|task| task.cpu_time_ns).sum::<u64>() + quantum_ns
    }

    /// Handles the alarm of a CPU timer, which may not have expired yet.
    pub(crate) fn handle_cpu_timer_alarm(&mut self, pid: u32, which: usize) {
        let cpu_time_ns = self.process_cpu_time_ns(pid);
        let Some(timer) = self.processes.get_mut(&pid).and_then(|process| process.cpu_timers.get_mut(which)) else {
            return;
        };
        let is_due = cpu_time_ns >= timer.due_ns;
        if is_due {
            timer.due_ns = cpu_time_ns.saturating_add(timer.interval_ns);
        }
        let (before_ns, idle_polls) = timer.last_poll;
        timer.last_poll =
            (cpu_time_ns, if cpu_time_ns == before_ns { (idle_polls + 1).min(MAX_BACKOFF_SHIFT) } else { 0 });
        let remaining_ns = timer.due_ns.saturating_sub(cpu_time_ns).max(MIN_POLL_INTERVAL_NS << timer.last_poll.1);
        let at = VirtTime(self.now.0.saturating_add(remaining_ns));
        let rearm = !is_due || timer.interval_ns > 0;
        timer.alarm = rearm.then(|| self.alarms.set(at, Alarm::Cpu(pid, which)));
        if is_due {
            signal::send_to_process(self, pid, SigInfo::kernel(SIGNALS[which % 2]));
        }
    }
}

impl SyscallContext<'_> {
    /// Returns the remaining time and the interval, in nanoseconds.
    pub(crate) fn cpu_timer(&mut self, which: usize) -> (u64, u64) {
        let (cpu_time_ns, timer) = (self.cpu_time_ns(false), self.process().cpu_timers[which]);
        let remaining_ns = timer.alarm.map_or(0, |_| timer.due_ns.saturating_sub(cpu_time_ns).max(1000));
        (remaining_ns, timer.interval_ns)
    }

    pub(crate) fn set_cpu_timer(&mut self, which: usize, first_ns: u64, interval_ns: u64) {
        let (cpu_time_ns, pid, now) = (self.cpu_time_ns(false), self.pid, self.os.now.0);
        if let Some(alarm) = self.process().cpu_timers[which].alarm {
            self.os.alarms.cancel(alarm);
        }
        let at = VirtTime(now.saturating_add(first_ns));
        let alarm = (first_ns > 0).then(|| self.os.alarms.set(at, Alarm::Cpu(pid, which)));
        let due_ns = cpu_time_ns.saturating_add(first_ns);
        self.process().cpu_timers[which] = CpuTimer { alarm, last_poll: (cpu_time_ns, 0), due_ns, interval_ns };
    }
}

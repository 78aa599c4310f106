//! Interval timers: one implementation behind `setitimer`, POSIX timers, timerfds and `RLIMIT_CPU`.
//!
//! An armed timer has an alarm at the earliest virtual time at which it can expire. CPU time is slower than virtual
//! time, so a timer on a CPU clock may find that it is not due yet. It is then *parked* until its process runs again.
//!
//! Source: timer_create(2), timer_getoverrun(2), setitimer(2), timerfd_create(2), getrlimit(2).

use crate::abi::Errno;
use crate::abi::time::NS_PER_SECOND;
use crate::backend::TaskId;
use crate::context::Context;
use crate::ids::TimerId;
use crate::table::Table;
use crate::task::Tasks;
use crate::task::clock::Clock;
use crate::task::signal::{self, SigInfo};
use crate::wait_queue::{Alarm, AlarmId, Readiness, WaitKey};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use linux_raw_sys::general::{RLIMIT_CPU, SIGKILL, SIGXCPU};
use pollux_types::VirtTime;
use serde::{Deserialize, Serialize};

/// The most timers of a machine.
const MAX_TIMERS: usize = 1 << 17;
/// The shortest time between two alarms of one timer. Expirations in between are counted as overruns.
const MIN_ALARM_INTERVAL_NS: u64 = 10_000;
/// The same for a timer whose last expiry has not been consumed, and so would only keep the machine busy.
const UNCONSUMED_ALARM_INTERVAL_NS: u64 = 100_000_000;

/// What a timer does when it expires.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum TimerAction {
    /// `SIGEV_NONE`.
    Nothing,
    /// Makes a timerfd readable.
    Count,
    /// Signals a process, for `setitimer`.
    Signal { pid: u32, signal: u32 },
    /// Queues the signal of a POSIX timer for a process or one of its threads. `number` is the timer's `timer_t`.
    Queue { pid: u32, thread: Option<TaskId>, signal: u32, number: u32, value: u64 },
    /// Enforces a process's `RLIMIT_CPU`.
    CpuLimit { pid: u32 },
}

/// The time until a timer's next expiry, or 0 if it is disarmed, and its period, or 0 if it expires once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct TimerSetting {
    pub(crate) value_ns: u64,
    pub(crate) interval_ns: u64,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Timer {
    clock: Clock,
    action: TimerAction,
    /// The clock's value at the next expiry that has not been counted.
    due_ns: Option<u64>,
    /// It was set to a reading of its clock, and not to a duration.
    is_absolute: bool,
    interval_ns: u64,
    /// Expirations since the last read or delivered signal.
    expirations: u64,
    /// The overrun count of the last delivered signal.
    overrun: u32,
    alarm: Option<AlarmId>,
}

impl Timer {
    /// Counts the expirations up to the clock's value `now_ns`, and returns whether there were any.
    fn catch_up(&mut self, now_ns: u64) -> bool {
        let Some(due_ns) = self.due_ns.filter(|&due_ns| due_ns <= now_ns) else { return false };
        let count = (now_ns - due_ns).checked_div(self.interval_ns).unwrap_or(0).saturating_add(1);
        self.expirations = self.expirations.saturating_add(count);
        self.due_ns = (self.interval_ns > 0).then(|| due_ns.saturating_add(count.saturating_mul(self.interval_ns)));
        true
    }
}

/// All timers of a machine.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Timers {
    table: Table<Timer, TimerId>,
    /// Timers on CPU clocks, by the PID that they wait for.
    parked: BTreeSet<(u32, TimerId)>,
}

impl Timers {
    /// Creates a disarmed timer. Fails with `EAGAIN` if there are too many.
    pub(crate) fn create_timer(&mut self, clock: Clock, action: TimerAction) -> Result<TimerId, Errno> {
        if self.table.len() >= MAX_TIMERS {
            return Err(Errno::EAGAIN);
        }
        let timer = Timer {
            clock,
            action,
            due_ns: None,
            is_absolute: false,
            interval_ns: 0,
            expirations: 0,
            overrun: 0,
            alarm: None,
        };
        Ok(self.table.insert(timer))
    }

    pub(crate) fn delete_timer(&mut self, context: &mut Context, tasks: &mut Tasks, id: TimerId) {
        self.set_timer(context, tasks, id, TimerSetting::default(), false);
        self.table.remove(id);
    }

    pub(crate) fn timer_setting(&self, context: &Context, tasks: &Tasks, id: TimerId) -> TimerSetting {
        let Some(&(mut timer)) = self.table.get(id) else { return TimerSetting::default() };
        let Some(now_ns) = tasks.read_clock(context, timer.clock) else { return TimerSetting::default() };
        // A one-shot timer whose signal has not been sent yet still counts as armed.
        let is_late = timer.catch_up(now_ns) && timer.action != TimerAction::Nothing;
        let value_ns = timer.due_ns.map_or(u64::from(is_late), |due_ns| due_ns - now_ns);
        TimerSetting { value_ns, interval_ns: timer.interval_ns }
    }

    /// Arms or disarms a timer, and returns its previous setting. `is_absolute` means that the value is a reading of
    /// the timer's clock.
    pub(crate) fn set_timer(
        &mut self,
        context: &mut Context,
        tasks: &mut Tasks,
        id: TimerId,
        setting: TimerSetting,
        is_absolute: bool,
    ) -> TimerSetting {
        let previous = self.timer_setting(context, tasks, id);
        let now_ns = self.table.get(id).and_then(|timer| tasks.read_clock(context, timer.clock)).unwrap_or(0);
        let Some(timer) = self.table.get_mut(id) else { return previous };
        let origin_ns = if is_absolute { 0 } else { now_ns };
        timer.due_ns = (setting.value_ns > 0).then(|| origin_ns.saturating_add(setting.value_ns));
        timer.is_absolute = is_absolute;
        timer.interval_ns = setting.interval_ns;
        timer.expirations = 0;
        timer.overrun = 0;
        if let TimerAction::Queue { pid, thread, signal, number, .. } = timer.action
            && let Some(pending) = tasks.pending_signals_mut(pid, thread)
        {
            pending.retain(signal::bit(signal), |info| info.timer() != Some(number));
        }
        self.schedule_timer(context, tasks, id, 0);
        self.fire_timer_if_due(context, tasks, id);
        previous
    }

    /// Updates the timers on the wall clock, which has just been stepped from `before_ns`.
    pub(super) fn adjust_realtime_timers(&mut self, context: &mut Context, tasks: &Tasks, before_ns: u64) {
        let now_ns = context.wall_clock();
        let timers = self.table.iter().filter(|(_, timer)| timer.clock == Clock::Realtime);
        for id in timers.map(|(id, _)| id).collect::<Vec<_>>() {
            if let Some(timer) = self.table.get_mut(id).filter(|timer| !timer.is_absolute) {
                timer.due_ns = timer.due_ns.map(|due_ns| now_ns.saturating_add(due_ns.saturating_sub(before_ns)));
            }
            self.schedule_timer(context, tasks, id, 0);
        }
    }

    /// Replaces the timer's alarm with one that is at least `min_delay_ns` from now.
    fn schedule_timer(&mut self, context: &mut Context, tasks: &Tasks, id: TimerId, min_delay_ns: u64) {
        let now_ns = self.table.get(id).and_then(|timer| tasks.read_clock(context, timer.clock));
        let Some(timer) = self.table.get_mut(id) else { return };
        if let Some(alarm) = timer.alarm {
            context.alarms.cancel(alarm);
        }
        let due_ns = if timer.action != TimerAction::Nothing { timer.due_ns } else { None };
        // All CPUs may advance the clock of a process at once.
        let speed = if matches!(timer.clock, Clock::Process(_)) { context.config.cpus.into() } else { 1 };
        let delay_ns =
            due_ns.zip(now_ns).map(|(due_ns, now_ns)| (due_ns.saturating_sub(now_ns) / speed).max(min_delay_ns));
        timer.alarm =
            delay_ns.map(|ns| context.alarms.set(VirtTime(context.now.0.saturating_add(ns)), Alarm::Timer(id)));
    }

    /// Handles a timer's alarm.
    pub(crate) fn handle_timer_alarm(&mut self, context: &mut Context, tasks: &mut Tasks, id: TimerId) {
        if self.fire_timer_if_due(context, tasks, id) {
            return;
        }
        let Some(timer) = self.table.get(id) else { return };
        let pid = match timer.clock {
            Clock::Process(pid) => Some(pid),
            Clock::Thread(thread) => Some(tasks.process_of(thread.0)),
            Clock::Realtime | Clock::Monotonic => None,
        };
        match pid.filter(|&pid| tasks.running_tasks().all(|task| tasks.process_of(task.id.0) != pid)) {
            Some(pid) => _ = self.parked.insert((pid, id)),
            None => self.schedule_timer(context, tasks, id, MIN_ALARM_INTERVAL_NS),
        }
    }

    /// Gives the parked timers of a process that starts to run new alarms.
    pub(crate) fn resume_cpu_timers(&mut self, context: &mut Context, tasks: &Tasks, pid: u32) {
        while let Some(&entry) = self.parked.range((pid, TimerId::MIN)..=(pid, TimerId::MAX)).next() {
            self.parked.remove(&entry);
            self.schedule_timer(context, tasks, entry.1, MIN_ALARM_INTERVAL_NS);
        }
    }

    fn fire_timer_if_due(&mut self, context: &mut Context, tasks: &mut Tasks, id: TimerId) -> bool {
        let now_ns = self.table.get(id).and_then(|timer| tasks.read_clock(context, timer.clock));
        let Some((timer, now_ns)) = self.table.get_mut(id).zip(now_ns) else { return false };
        let action = timer.action;
        let was_consumed = timer.expirations == 0;
        if !timer.catch_up(now_ns) {
            return false;
        }
        let is_consumed = match action {
            TimerAction::Nothing => true,
            TimerAction::Count => {
                context.notify(WaitKey::Timer(id), Readiness::IN);
                was_consumed
            }
            TimerAction::Signal { pid, signal } => tasks.send_to_process(context, pid, SigInfo::kernel(signal)),
            TimerAction::Queue { pid, thread, signal, number, value } => {
                let pending = tasks.pending_signals_mut(pid, thread);
                let info = SigInfo::from_timer(signal, number, 0, value);
                match thread {
                    _ if pending.is_none_or(|pending| pending.has_timer_signal(signal, number)) => false,
                    Some(thread) => tasks.send_to_task(context, thread, info) && was_consumed,
                    None => tasks.send_to_process(context, pid, info) && was_consumed,
                }
            }
            TimerAction::CpuLimit { pid } => {
                let hard = tasks.process(pid).map_or(u64::MAX, |process| process.limits.get(RLIMIT_CPU).hard);
                let signal = if now_ns / NS_PER_SECOND >= hard { SIGKILL } else { SIGXCPU };
                tasks.send_to_process(context, pid, SigInfo::kernel(signal))
            }
        };
        self.schedule_timer(
            context,
            tasks,
            id,
            if is_consumed { MIN_ALARM_INTERVAL_NS } else { UNCONSUMED_ALARM_INTERVAL_NS },
        );
        true
    }

    /// Returns and resets the number of expirations up to now.
    fn take_expirations(&mut self, context: &mut Context, tasks: &Tasks, id: TimerId) -> u64 {
        let now_ns = self.table.get(id).and_then(|timer| tasks.read_clock(context, timer.clock));
        let Some(timer) = self.table.get_mut(id) else { return 0 };
        timer.catch_up(now_ns.unwrap_or(0));
        let count = core::mem::take(&mut timer.expirations);
        self.schedule_timer(context, tasks, id, MIN_ALARM_INTERVAL_NS);
        count
    }

    /// Records that the signal of a process's POSIX timer was dequeued. Returns that signal with its overrun count.
    pub(crate) fn acknowledge_timer_signal(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        pid: u32,
        number: u32,
    ) -> Option<SigInfo> {
        let id = *tasks.process(pid)?.timers.posix.get(&number)?;
        let timer = self.table.get(id).filter(|timer| timer.expirations > 0)?;
        let TimerAction::Queue { signal, value, .. } = timer.action else { return None };
        let overrun = (self.take_expirations(context, tasks, id) - 1).min(i32::MAX as u64) as u32;
        self.table.get_mut(id)?.overrun = overrun;
        Some(SigInfo::from_timer(signal, number, overrun, value))
    }

    pub(crate) fn timer_overrun(&self, id: TimerId) -> u32 {
        self.table.get(id).map_or(0, |timer| timer.overrun)
    }

    /// Arms the timer that enforces a process's `RLIMIT_CPU`. It signals once per second from the soft limit on.
    pub(crate) fn apply_cpu_limit(&mut self, context: &mut Context, tasks: &mut Tasks, pid: u32) {
        let Some(process) = tasks.process_mut(pid) else { return };
        let seconds = process.limits.soft(RLIMIT_CPU);
        let old = process.timers.cpu_limit.take();
        if let Some(id) = old {
            self.delete_timer(context, tasks, id);
        }
        let Some(value_ns) = seconds.checked_mul(NS_PER_SECOND) else { return };
        let Ok(id) = self.create_timer(Clock::Process(pid), TimerAction::CpuLimit { pid }) else { return };
        if let Some(process) = tasks.process_mut(pid) {
            process.timers.cpu_limit = Some(id);
        }
        self.set_timer(
            context,
            tasks,
            id,
            TimerSetting { value_ns: value_ns.max(1), interval_ns: NS_PER_SECOND },
            true,
        );
    }

    /// Reads a timerfd. Returns `None` if it has not expired.
    pub(crate) fn read_timerfd(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        id: TimerId,
        max: usize,
    ) -> Result<Option<Vec<u8>>, Errno> {
        if max < size_of::<u64>() {
            return Err(Errno::EINVAL);
        }
        let count = self.take_expirations(context, tasks, id);
        Ok((count > 0).then(|| count.to_le_bytes().to_vec()))
    }

    pub(crate) fn timerfd_ready(&self, id: TimerId) -> Readiness {
        Readiness::IN.when(self.table.get(id).is_some_and(|timer| timer.expirations > 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_periodic_timer_counts_every_expiration_and_keeps_its_phase() {
        let clock = Clock::Monotonic;
        let action = TimerAction::Count;
        let mut timer = Timer {
            clock,
            action,
            due_ns: Some(5),
            is_absolute: false,
            interval_ns: 10,
            expirations: 0,
            overrun: 0,
            alarm: None,
        };
        assert!(!timer.catch_up(4) && timer.catch_up(37));
        assert_eq!((timer.expirations, timer.due_ns), (4, Some(45)));
    }

    #[test]
    fn timerfd_counts_every_period_although_its_alarm_fires_once() {
        let mut context = crate::testing::context();
        let mut tasks = crate::testing::tasks(0);
        let mut timers = Timers::default();
        let id = timers.create_timer(Clock::Monotonic, TimerAction::Count).unwrap();
        let setting = TimerSetting { value_ns: NS_PER_SECOND, interval_ns: NS_PER_SECOND };
        timers.set_timer(&mut context, &mut tasks, id, setting, false);
        context.now = VirtTime(3 * NS_PER_SECOND);
        assert_eq!(context.alarms.take_due(context.now), Some(Alarm::Timer(id)));
        timers.handle_timer_alarm(&mut context, &mut tasks, id);
        assert_eq!(context.take_event(), Some(crate::context::Event::Ready(WaitKey::Timer(id), Readiness::IN)));
        assert_eq!(timers.read_timerfd(&mut context, &tasks, id, 8), Ok(Some(3u64.to_le_bytes().to_vec())));
        timers.delete_timer(&mut context, &mut tasks, id);
        assert_eq!(context.alarms.next_deadline(), None);
    }
}

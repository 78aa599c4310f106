//! Syscalls for interval timers, POSIX timers and timerfds.
//!
//! Source: setitimer(2), alarm(2), timer_create(2), timer_settime(2), timerfd_create(2).

use crate::abi::time::{NS_PER_SECOND, Timespec, Timeval};
use crate::abi::{Errno, abi_flags, abi_structs};
use crate::backend::TaskId;
use crate::fs::file::{FileKind, O_RDWR};
use crate::ids::TimerId;
use crate::syscall::context::{SyscallContext, SyscallResult};
use crate::task::clock::Clock;
use crate::task::signal::bit;
use crate::timers::{TimerAction, TimerSetting};
use linux_raw_sys::general::{
    CAP_WAKE_ALARM, CLOCK_BOOTTIME, CLOCK_BOOTTIME_ALARM, CLOCK_MONOTONIC, CLOCK_MONOTONIC_COARSE, CLOCK_MONOTONIC_RAW,
    CLOCK_REALTIME, CLOCK_REALTIME_ALARM, CLOCK_REALTIME_COARSE, ITIMER_PROF, ITIMER_REAL, ITIMER_VIRTUAL,
    RLIMIT_SIGPENDING, SIGALRM, SIGEV_NONE, SIGEV_SIGNAL, SIGEV_THREAD, SIGEV_THREAD_ID, SIGPROF, SIGVTALRM,
    TIMER_ABSTIME, itimerspec, itimerval, sigevent,
};
use zerocopy::IntoBytes;

abi_structs! {
    struct Itimerspec = itimerspec {
        interval: Timespec,
        value: Timespec,
    }

    struct Itimerval = itimerval {
        interval: Timeval,
        value: Timeval,
    }

    struct SigEvent = sigevent {
        value: u64,
        signal: u32,
        notify: u32,
        thread: u32,
        unused: [u32; 11],
    }
}

abi_flags! {
    struct TimerFdFlags: general { TFD_CLOEXEC TFD_NONBLOCK }

    /// The wall clock is never set, so `TFD_TIMER_CANCEL_ON_SET` has nothing to report.
    struct TimerFdSetFlags: general { TFD_TIMER_ABSTIME TFD_TIMER_CANCEL_ON_SET }
}

impl From<TimerSetting> for Itimerspec {
    fn from(setting: TimerSetting) -> Self {
        Self { interval: Timespec::from_ns(setting.interval_ns), value: Timespec::from_ns(setting.value_ns) }
    }
}

impl From<TimerSetting> for Itimerval {
    fn from(setting: TimerSetting) -> Self {
        // An armed timer must not appear as 0.
        let value_ns = if setting.value_ns == 0 { 0 } else { setting.value_ns.max(1000) };
        Self { interval: Timeval::from_ns(setting.interval_ns), value: Timeval::from_ns(value_ns) }
    }
}

impl SyscallContext<'_> {
    /// Returns one of the process's three interval timers, which is created on first use.
    fn interval_timer(&mut self, which: u32) -> Result<TimerId, Errno> {
        let pid = self.pid;
        let (clock, signal) = match which {
            ITIMER_REAL => (Clock::Monotonic, SIGALRM),
            ITIMER_VIRTUAL => (Clock::Process(pid), SIGVTALRM),
            ITIMER_PROF => (Clock::Process(pid), SIGPROF),
            _ => return Err(Errno::EINVAL),
        };
        if let Some(id) = self.process().timers.interval[which as usize] {
            return Ok(id);
        }
        let id = self.os.timers.create_timer(clock, TimerAction::Signal { pid, signal })?;
        Ok(*self.process().timers.interval[which as usize].insert(id))
    }

    pub(crate) fn sys_getitimer(&mut self, which: u32, to: u64) -> SyscallResult {
        let id = self.interval_timer(which)?;
        self.write_value(to, &Itimerval::from(self.os.timers.timer_setting(&self.os.context, &self.os.tasks, id)))?;
        Ok(0)
    }

    pub(crate) fn sys_setitimer(&mut self, which: u32, new: u64, old: u64) -> SyscallResult {
        let new = self.read_optional::<Itimerval>(new)?.unwrap_or_default();
        let value_ns = new.value.to_ns()?;
        let interval_ns = new.interval.to_ns()?;
        let interval_ns = if value_ns == 0 && which == ITIMER_REAL { 0 } else { interval_ns };
        let id = self.interval_timer(which)?;
        let previous = self.os.timers.set_timer(
            &mut self.os.context,
            &mut self.os.tasks,
            id,
            TimerSetting { value_ns, interval_ns },
            false,
        );
        self.write_optional(old, Itimerval::from(previous).as_bytes())?;
        Ok(0)
    }

    pub(crate) fn sys_alarm(&mut self, seconds: u32) -> SyscallResult {
        let id = self.interval_timer(ITIMER_REAL)?;
        let setting = TimerSetting { value_ns: u64::from(seconds) * NS_PER_SECOND, interval_ns: 0 };
        Ok(match self.os.timers.set_timer(&mut self.os.context, &mut self.os.tasks, id, setting, false).value_ns {
            0 => 0,
            remaining_ns => (remaining_ns.saturating_add(NS_PER_SECOND / 2) / NS_PER_SECOND).max(1),
        })
    }

    /// Resolves the clock of a new POSIX timer.
    fn timer_clock(&mut self, id: i32) -> Result<Clock, Errno> {
        match id as u32 {
            CLOCK_MONOTONIC_RAW | CLOCK_REALTIME_COARSE | CLOCK_MONOTONIC_COARSE => return Err(Errno::EOPNOTSUPP),
            // As on a machine without a real-time clock.
            CLOCK_REALTIME_ALARM | CLOCK_BOOTTIME_ALARM => return Err(self.refuse("alarm clocks", Errno::EOPNOTSUPP)),
            _ => {}
        }
        self.os.tasks.find_clock(&self.os.context, id, self.tid)
    }

    pub(crate) fn sys_timer_create(&mut self, clock: i32, event: u64, to: u64) -> SyscallResult {
        let event = self.read_optional(event)?;
        let clock = self.timer_clock(clock)?;
        let pid = self.pid;
        let process = self.process();
        if process.timers.posix.len() as u64 >= process.limits.soft(RLIMIT_SIGPENDING) {
            return Err(Errno::EAGAIN.into());
        }
        let number = process.timers.allocate_number();
        let default = SigEvent { value: number.into(), signal: SIGALRM, notify: SIGEV_SIGNAL, ..SigEvent::default() };
        let SigEvent { value, signal, notify, thread, .. } = event.unwrap_or(default);
        let thread = crate::ids::global_id(pid, thread);
        let queue = |thread| TimerAction::Queue { pid, thread, signal, number, value };
        let action = match notify {
            SIGEV_NONE => TimerAction::Nothing,
            _ if bit(signal) == 0 => return Err(Errno::EINVAL.into()),
            SIGEV_SIGNAL | SIGEV_THREAD => queue(None),
            SIGEV_THREAD_ID if process.tasks.contains(&TaskId(thread)) => queue(Some(TaskId(thread))),
            _ => return Err(Errno::EINVAL.into()),
        };
        self.write_value(to, &number)?;
        let id = self.os.timers.create_timer(clock, action)?;
        self.process().timers.posix.insert(number, id);
        Ok(0)
    }

    fn posix_timer(&mut self, number: u32) -> Result<TimerId, Errno> {
        self.process().timers.posix.get(&number).copied().ok_or(Errno::EINVAL)
    }

    fn read_timer_setting(&mut self, addr: u64) -> Result<TimerSetting, Errno> {
        let setting: Itimerspec = self.read_value(addr)?;
        Ok(TimerSetting { value_ns: setting.value.to_ns()?, interval_ns: setting.interval.to_ns()? })
    }

    pub(crate) fn sys_timer_settime(&mut self, number: u32, flags: u32, new: u64, old: u64) -> SyscallResult {
        if new == 0 {
            return Err(Errno::EINVAL.into());
        }
        let setting = self.read_timer_setting(new)?;
        let id = self.posix_timer(number)?;
        let setting = if setting.value_ns == 0 { TimerSetting::default() } else { setting };
        let previous =
            self.os.timers.set_timer(&mut self.os.context, &mut self.os.tasks, id, setting, flags & TIMER_ABSTIME != 0);
        self.write_optional(old, Itimerspec::from(previous).as_bytes())?;
        Ok(0)
    }

    pub(crate) fn sys_timer_gettime(&mut self, number: u32, to: u64) -> SyscallResult {
        let id = self.posix_timer(number)?;
        self.write_value(to, &Itimerspec::from(self.os.timers.timer_setting(&self.os.context, &self.os.tasks, id)))?;
        Ok(0)
    }

    pub(crate) fn sys_timer_getoverrun(&mut self, number: u32) -> SyscallResult {
        let id = self.posix_timer(number)?;
        Ok(self.os.timers.timer_overrun(id).into())
    }

    pub(crate) fn sys_timer_delete(&mut self, number: u32) -> SyscallResult {
        let id = self.process().timers.posix.remove(&number).ok_or(Errno::EINVAL)?;
        self.os.timers.delete_timer(&mut self.os.context, &mut self.os.tasks, id);
        Ok(0)
    }

    pub(crate) fn sys_timerfd_create(&mut self, clock: i32, flags: u32) -> SyscallResult {
        let flags = TimerFdFlags::parse(flags)?;
        let clocks = [CLOCK_REALTIME, CLOCK_MONOTONIC, CLOCK_BOOTTIME, CLOCK_REALTIME_ALARM, CLOCK_BOOTTIME_ALARM];
        if !clocks.contains(&(clock as u32)) {
            return Err(Errno::EINVAL.into());
        }
        if matches!(clock as u32, CLOCK_REALTIME_ALARM | CLOCK_BOOTTIME_ALARM) {
            self.credentials().require(CAP_WAKE_ALARM)?;
        }
        let clock = self.os.tasks.find_clock(&self.os.context, clock, self.tid)?;
        let id = self.os.timers.create_timer(clock, TimerAction::Count).map_err(|_| Errno::ENFILE)?;
        Ok(self.open_anonymous(FileKind::TimerFd(id), flags.bits() | O_RDWR, b"anon_inode:[timerfd]")?)
    }

    fn timer_of(&mut self, fd: i32) -> Result<TimerId, Errno> {
        if let FileKind::TimerFd(id) = self.file_description(fd)?.kind { Ok(id) } else { Err(Errno::EINVAL) }
    }

    pub(crate) fn sys_timerfd_settime(&mut self, fd: i32, flags: u32, new: u64, old: u64) -> SyscallResult {
        let setting = self.read_timer_setting(new)?;
        let flags = TimerFdSetFlags::parse(flags)?;
        let id = self.timer_of(fd)?;
        let previous = self.os.timers.set_timer(
            &mut self.os.context,
            &mut self.os.tasks,
            id,
            setting,
            flags.contains(TimerFdSetFlags::TFD_TIMER_ABSTIME),
        );
        self.write_optional(old, Itimerspec::from(previous).as_bytes())?;
        Ok(0)
    }

    pub(crate) fn sys_timerfd_gettime(&mut self, fd: i32, to: u64) -> SyscallResult {
        let id = self.timer_of(fd)?;
        self.write_value(to, &Itimerspec::from(self.os.timers.timer_setting(&self.os.context, &self.os.tasks, id)))?;
        Ok(0)
    }
}

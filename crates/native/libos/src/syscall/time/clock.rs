//! Syscalls that read clocks and sleep.
//!
//! Source: clock_gettime(2), gettimeofday(2), adjtimex(2), times(2), clock_nanosleep(2).

use crate::abi::time::{NS_PER_SECOND, NS_PER_TICK, Timespec, Timeval};
use crate::abi::{Errno, abi_structs};
use crate::syscall::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::task::clock::Clock;
use linux_raw_sys::general::{
    CLOCK_MONOTONIC, CLOCK_MONOTONIC_COARSE, CLOCK_MONOTONIC_RAW, CLOCK_REALTIME, CLOCK_REALTIME_COARSE,
    CLOCK_THREAD_CPUTIME_ID, TIMER_ABSTIME, timezone,
};
use pollux_types::VirtTime;
use zerocopy::IntoBytes;

/// The resolution of the coarse clocks on a kernel with `HZ` 250.
const COARSE_RESOLUTION_NS: u64 = 4_000_000;
/// How often a sleep on a CPU clock checks that clock, at most.
const CPU_SLEEP_POLL_NS: u64 = 1_000_000;
// From `linux/timex.h`, which `linux-raw-sys` lacks.
const ADJ_OFFSET: u32 = 1;
const ADJ_ADJTIME: u32 = 0x8000;
const ADJ_OFFSET_SS_READ: u32 = 0xa001;
const STA_UNSYNC: i32 = 0x40;
const TIME_ERROR: u64 = 5;
const MAX_CLOCK_ERROR_US: i64 = 16_000_000;

abi_structs! {
    /// `struct timex`.
    struct ClockStatus {
        modes: u32,
        padding: u32,
        offset: i64,
        frequency: i64,
        max_error_us: i64,
        estimated_error_us: i64,
        status: i32,
        status_padding: u32,
        time_constant: i64,
        precision_us: i64,
        tolerance: i64,
        time: Timeval,
        tick_us: i64,
        pulse_per_second: [u64; 14],
    }
}

impl SyscallContext<'_> {
    fn read_clock_id(&self, id: i32) -> Result<u64, Errno> {
        self.os
            .tasks
            .read_clock(&self.os.context, self.os.tasks.find_clock(&self.os.context, id, self.tid)?)
            .ok_or(Errno::EINVAL)
    }

    pub(crate) fn sys_clock_gettime(&mut self, clock: i32, to: u64) -> SyscallResult {
        self.write_value(to, &Timespec::from_ns(self.read_clock_id(clock)?))?;
        Ok(0)
    }

    pub(crate) fn sys_clock_getres(&mut self, clock: i32, to: u64) -> SyscallResult {
        self.read_clock_id(clock)?;
        let is_coarse = matches!(clock as u32, CLOCK_REALTIME_COARSE | CLOCK_MONOTONIC_COARSE);
        self.write_optional(to, Timespec::from_ns(if is_coarse { COARSE_RESOLUTION_NS } else { 1 }).as_bytes())?;
        Ok(0)
    }

    pub(crate) fn sys_gettimeofday(&mut self, to: u64, zone: u64) -> SyscallResult {
        self.write_optional(to, Timeval::from_ns(self.os.context.wall_clock()).as_bytes())?;
        self.write_optional(zone, &[0; size_of::<timezone>()])?;
        Ok(0)
    }

    pub(crate) fn sys_time(&mut self, to: u64) -> SyscallResult {
        let seconds = self.os.context.wall_clock() / NS_PER_SECOND;
        self.write_optional(to, seconds.as_bytes())?;
        Ok(seconds)
    }

    pub(crate) fn sys_clock_settime(&mut self, clock: u32, time: u64) -> SyscallResult {
        if clock != CLOCK_REALTIME {
            return Err(Errno::EINVAL.into());
        }
        self.read_timespec(time)?;
        Err(self.refuse("", Errno::EPERM).into())
    }

    pub(crate) fn sys_settimeofday(&mut self, time: u64) -> SyscallResult {
        self.read_optional(time)?.map(Timeval::to_ns).transpose()?;
        Err(self.refuse("", Errno::EPERM).into())
    }

    pub(crate) fn sys_adjtimex(&mut self, addr: u64) -> SyscallResult {
        self.sys_clock_adjtime(CLOCK_REALTIME as i32, addr)
    }

    /// Reports the clock as unsynchronised, because the library OS does not know the error of the host's clock.
    pub(crate) fn sys_clock_adjtime(&mut self, clock: i32, addr: u64) -> SyscallResult {
        let modes = self.read_value::<ClockStatus>(addr)?.modes;
        self.read_clock_id(clock)?;
        if clock != CLOCK_REALTIME as i32 {
            return Err(Errno::EOPNOTSUPP.into());
        }
        if modes & (ADJ_ADJTIME | ADJ_OFFSET) == ADJ_ADJTIME {
            return Err(Errno::EINVAL.into());
        }
        if modes != 0 && modes != ADJ_OFFSET_SS_READ {
            return Err(self.refuse("adjustments", Errno::EPERM).into());
        }
        let status = ClockStatus {
            modes,
            max_error_us: MAX_CLOCK_ERROR_US,
            estimated_error_us: MAX_CLOCK_ERROR_US,
            status: STA_UNSYNC,
            precision_us: 1,
            time: Timeval::from_ns(self.os.context.wall_clock()),
            tick_us: (NS_PER_TICK / 1000) as i64,
            ..ClockStatus::default()
        };
        self.write_value(addr, &status)?;
        Ok(TIME_ERROR)
    }

    pub(crate) fn sys_times(&mut self, to: u64) -> SyscallResult {
        let own_ns = self.os.tasks.read_clock(&self.os.context, Clock::Process(self.pid)).unwrap_or(0);
        let ticks = [own_ns, 0, self.process().children_usage.cpu_ns, 0].map(|ns| ns / NS_PER_TICK);
        self.write_optional(to, ticks.as_bytes())?;
        Ok(self.os.context.now.0 / NS_PER_TICK)
    }

    pub(crate) fn sys_nanosleep(&mut self, duration: u64, remaining: u64) -> SyscallResult {
        self.sys_clock_nanosleep(CLOCK_MONOTONIC as i32, 0, duration, remaining)
    }

    pub(crate) fn sys_clock_nanosleep(&mut self, id: i32, flags: u32, time: u64, remaining: u64) -> SyscallResult {
        let clock = self.os.tasks.find_clock(&self.os.context, id, self.tid)?;
        if matches!(
            id as u32,
            CLOCK_MONOTONIC_RAW | CLOCK_REALTIME_COARSE | CLOCK_MONOTONIC_COARSE | CLOCK_THREAD_CPUTIME_ID
        ) {
            return Err(Errno::EOPNOTSUPP.into());
        }
        let is_relative = flags & TIMER_ABSTIME == 0;
        // A step of the wall clock does not change a duration.
        let now_ns =
            if is_relative && clock == Clock::Realtime { self.os.context.now.0 } else { self.read_clock_id(id)? };
        // `done` keeps the clock's value at the end of the sleep. Another thread may overwrite the argument.
        if self.task().progress.done == 0 {
            let ns = self.read_timespec(time)?;
            self.task().progress.done = if is_relative { now_ns.saturating_add(ns) } else { ns };
        }
        let remaining_ns = self.task().progress.done.saturating_sub(now_ns);
        let delay_ns = match clock {
            _ if clock == Clock::Thread(self.tid) => return Err(Errno::EINVAL.into()),
            _ if remaining_ns == 0 => return Ok(0),
            Clock::Realtime | Clock::Monotonic => remaining_ns,
            Clock::Process(_) | Clock::Thread(_) => remaining_ns.max(CPU_SLEEP_POLL_NS),
        };
        if is_relative && self.has_signal() {
            self.write_optional(remaining, Timespec::from_ns(remaining_ns).as_bytes())?;
        }
        self.task().progress.deadline = None;
        self.set_wait_deadline(VirtTime(self.os.context.now.0.saturating_add(delay_ns)));
        Err(SyscallExit::Block(Restart::Eintr))
    }
}

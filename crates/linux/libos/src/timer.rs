//! Clocks, sleeps, timers, `timerfd`, `eventfd` and `signalfd`.
//!
//! Every clock is a function of virtual time and the machine config. The realtime clock is the monotonic
//! clock plus the boot time, and cannot be set.

use crate::arch::{get_u32, get_u64, put_u64};
use crate::backend::TaskId;
use crate::context::{Restart, SyscallContext, SyscallExit, SyscallResult, encode_timespec};
use crate::errno::Errno;
use crate::file::{FileKind, O_CLOEXEC, O_NONBLOCK, O_RDWR, Readiness};
use crate::kernel::Libos;
use crate::process::PosixTimer;
use crate::signal::{self, MAX_SIGNAL, SIGALRM, SigInfo};
use crate::table::Table;
use crate::wait_queue::{Alarm, AlarmId, WaitKey};
use alloc::vec;
use alloc::vec::Vec;
use pollux_types::VirtTime;

const REALTIME: u64 = 0;
const MONOTONIC: u64 = 1;
const PROCESS: u64 = 2;
const THREAD: u64 = 3;
const BOOTTIME: u64 = 7;
const TIMER_ABSTIME: u64 = 1;
const EFD_SEMAPHORE: u32 = 1;
const SIGEV_SIGNAL: u32 = 0;
const SIGEV_NONE: u32 = 1;
const SIGEV_THREAD_ID: u32 = 4;
/// Limit per process.
const MAX_TIMERS: usize = 4096;
/// Shorter intervals are rounded up, since they would keep the machine busy.
const MIN_INTERVAL_NS: u64 = 1000;

#[derive(Clone, Copy, Debug)]
pub(crate) struct EventFd {
    count: u64,
    is_semaphore: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct TimerFd {
    clock: u64,
    interval_ns: u64,
    expirations: u64,
    alarm: Option<AlarmId>,
}

/// All eventfd and timerfd objects.
#[derive(Default)]
pub(crate) struct TimerTables {
    pub(crate) eventfds: Table<EventFd>,
    pub(crate) timerfds: Table<TimerFd>,
}

/// Returns the number of expirations up to `now`, and the next expiry.
fn next_expiry(due: VirtTime, interval_ns: u64, now: VirtTime) -> (u64, Option<VirtTime>) {
    if interval_ns == 0 {
        return (1, None);
    }
    let interval = interval_ns.max(MIN_INTERVAL_NS);
    let expirations = now.0.saturating_sub(due.0) / interval + 1;
    (expirations, Some(VirtTime(due.0.saturating_add(expirations.saturating_mul(interval)))))
}

impl Libos {
    /// Returns nanoseconds since the Unix epoch.
    pub(crate) fn wall_clock(&self) -> u64 {
        self.config.epoch_ns.saturating_add(self.now.0)
    }

    pub(crate) fn read_eventfd(&mut self, id: u32, max: usize) -> Result<Option<Vec<u8>>, Errno> {
        let event = self.timer_tables.eventfds.get_mut(id).ok_or(Errno::EBADF)?;
        if max < 8 {
            return Err(Errno::EINVAL);
        }
        if event.count == 0 {
            return Ok(None);
        }
        let taken = if event.is_semaphore { 1 } else { event.count };
        event.count -= taken;
        self.notify(WaitKey::Event(id), Readiness::OUT);
        Ok(Some(taken.to_le_bytes().to_vec()))
    }

    pub(crate) fn write_eventfd(&mut self, id: u32, bytes: &[u8]) -> Result<usize, Errno> {
        let event = self.timer_tables.eventfds.get_mut(id).ok_or(Errno::EBADF)?;
        let added = u64::from_le_bytes(bytes.try_into().map_err(|_| Errno::EINVAL)?);
        if added == u64::MAX {
            return Err(Errno::EINVAL);
        }
        match event.count.checked_add(added).filter(|&count| count < u64::MAX) {
            None => Ok(0),
            Some(count) => {
                event.count = count;
                self.notify(WaitKey::Event(id), Readiness::IN);
                Ok(bytes.len())
            }
        }
    }

    pub(crate) fn eventfd_ready(&self, id: u32) -> Readiness {
        let Some(event) = self.timer_tables.eventfds.get(id) else { return Readiness::ERR };
        Readiness::IN.when(event.count > 0).union(Readiness::OUT.when(event.count < u64::MAX - 1))
    }

    pub(crate) fn read_timerfd(&mut self, id: u32, max: usize) -> Result<Option<Vec<u8>>, Errno> {
        let timer = self.timer_tables.timerfds.get_mut(id).ok_or(Errno::EBADF)?;
        if max < 8 {
            return Err(Errno::EINVAL);
        }
        let expired = core::mem::take(&mut timer.expirations);
        Ok((expired > 0).then(|| expired.to_le_bytes().to_vec()))
    }

    pub(crate) fn timerfd_ready(&self, id: u32) -> Readiness {
        Readiness::IN.when(self.timer_tables.timerfds.get(id).is_some_and(|timer| timer.expirations > 0))
    }

    pub(crate) fn close_timerfd(&mut self, id: u32) {
        if let Some(alarm) = self.timer_tables.timerfds.remove(id).and_then(|timer| timer.alarm) {
            self.alarms.cancel(alarm);
        }
    }

    pub(crate) fn fire_timerfd(&mut self, id: u32) {
        let now = self.now;
        let Some(timer) = self.timer_tables.timerfds.get_mut(id) else { return };
        let due = timer.alarm.take().map_or(now, |(due, _)| due);
        let (expirations, next) = next_expiry(due, timer.interval_ns, now);
        timer.expirations = timer.expirations.saturating_add(expirations);
        timer.alarm = next.map(|next| self.alarms.set(next, Alarm::TimerFd(id)));
        self.notify(WaitKey::Timer(id), Readiness::IN);
    }

    pub(crate) fn fire_real_timer(&mut self, pid: u32) {
        let now = self.now;
        let Some(process) = self.processes.get_mut(&pid) else { return };
        let (alarm, interval) = process.real_timer;
        let (_, next) = next_expiry(alarm.map_or(now, |(due, _)| due), interval, now);
        process.real_timer.0 = next.map(|next| self.alarms.set(next, Alarm::RealTimer(pid)));
        signal::send_to_process(self, pid, SigInfo::kernel(SIGALRM));
    }

    pub(crate) fn fire_posix_timer(&mut self, pid: u32, timer_id: u32) {
        let now = self.now;
        let Some(timer) = self.processes.get_mut(&pid).and_then(|process| process.timers.get_mut(&timer_id)) else {
            return;
        };
        let due = timer.alarm.take().map_or(now, |(due, _)| due);
        let (expirations, next) = next_expiry(due, timer.interval_ns, now);
        timer.overrun = expirations - 1;
        timer.alarm = next.map(|next| self.alarms.set(next, Alarm::Posix(pid, timer_id)));
        let PosixTimer { signal, value, task, overrun, .. } = *timer;
        // `SI_TIMER` carries the timer ID, the overrun count and the user value.
        let words = [u64::from(timer_id) | overrun.min(i32::MAX as u64) << 32, value, 0, 0];
        let info = SigInfo { signal, code: -2, words, fault: [0; 3] };
        match task {
            _ if signal == 0 => true,
            Some(id) => signal::send_to_task(self, id, info),
            None => signal::send_to_process(self, pid, info),
        };
    }
}

impl SyscallContext<'_> {
    /// Returns a clock's value in nanoseconds.
    fn read_clock(&mut self, clock: u64) -> Result<u64, Errno> {
        let now = self.os.now.0;
        match clock {
            REALTIME | 5 | 8 | 11 => Ok(self.os.wall_clock()),
            MONOTONIC | 4 | 6 | BOOTTIME | 9 => Ok(now),
            PROCESS | THREAD => Ok(self.cpu_time_ns(clock == THREAD)),
            // Negative IDs name the CPU clock of a process or thread. The caller's own clock is used.
            _ if clock as i32 <= -2 => Ok(self.cpu_time_ns(clock & 4 != 0)),
            _ => Err(Errno::EINVAL),
        }
    }

    /// Returns the CPU time of the task, or of the whole process.
    pub(crate) fn cpu_time_ns(&mut self, is_task: bool) -> u64 {
        let quantum_ns = self.os.now.0.saturating_sub(self.os.quantum_start.0);
        if is_task {
            return self.task().cpu_time_ns + quantum_ns;
        }
        let (exited_threads_ns, tasks) = (self.process().cpu_time_ns[0], self.process().tasks.clone());
        let live_ns: u64 = tasks.iter().filter_map(|id| self.os.tasks.get(id)).map(|task| task.cpu_time_ns).sum();
        exited_threads_ns + live_ns + quantum_ns
    }

    pub(crate) fn clock_gettime(&mut self, clock: u64, to: u64) -> SyscallResult {
        let time = self.read_clock(clock)?;
        self.write_timespec(to, time)?;
        Ok(0)
    }

    pub(crate) fn clock_getres(&mut self, clock: u64, to: u64) -> SyscallResult {
        self.read_clock(clock)?;
        let is_coarse = clock == 5 || clock == 6;
        self.write_optional(to, &encode_timespec(if is_coarse { 4_000_000 } else { 1 }))?;
        Ok(0)
    }

    pub(crate) fn gettimeofday(&mut self, to: u64, zone: u64) -> SyscallResult {
        let now = self.os.wall_clock();
        let mut bytes = encode_timespec(now);
        put_u64(&mut bytes, 8, now % 1_000_000_000 / 1000);
        self.write_optional(to, &bytes)?;
        self.write_optional(zone, &[0; 8])?;
        Ok(0)
    }

    pub(crate) fn time(&mut self, to: u64) -> SyscallResult {
        let seconds = self.os.wall_clock() / 1_000_000_000;
        self.write_optional(to, &seconds.to_le_bytes())?;
        Ok(seconds)
    }

    pub(crate) fn times(&mut self, to: u64) -> SyscallResult {
        let (own, children) = (self.cpu_time_ns(false), self.process().cpu_time_ns[1]);
        let words = [own / 10_000_000, 0, children / 10_000_000, 0];
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        self.write_optional(to, &bytes)?;
        Ok(self.os.now.0 / 10_000_000)
    }

    /// Implements `clock_nanosleep` and `nanosleep`.
    pub(crate) fn sleep(&mut self, clock: u64, flags: u64, time: u64, remaining: u64) -> SyscallResult {
        let ns = self.read_timespec(time)?;
        let progress = self.task().progress;
        if progress.timed_out {
            return Ok(0);
        }
        let now = self.os.now;
        let deadline = match (progress.deadline, flags & TIMER_ABSTIME) {
            (Some(deadline), _) => deadline,
            (None, 0) => VirtTime(now.0.saturating_add(ns)),
            (None, _) => VirtTime(now.0.saturating_add(ns.saturating_sub(self.read_clock(clock)?))),
        };
        if clock == THREAD || self.read_clock(clock).is_err() {
            return Err(Errno::EINVAL.into());
        }
        if deadline <= now {
            return Ok(0);
        }
        if flags & TIMER_ABSTIME == 0 && self.has_signal() {
            self.write_optional(remaining, &encode_timespec(deadline.0 - now.0))?;
        }
        self.set_wait_deadline(deadline);
        Err(SyscallExit::Block(Restart::Eintr))
    }

    /// Writes back the remaining `select` timeout. Programs that retry after each signal rely on this.
    pub(crate) fn write_remaining_timeout(
        &mut self,
        result: SyscallResult,
        user_addr: u64,
        unit_ns: u64,
    ) -> SyscallResult {
        let returns = !matches!(result, Err(SyscallExit::Block(_))) || self.has_signal();
        if let Some(deadline) = self.task().progress.deadline.filter(|_| returns) {
            let remaining_ns = deadline.0.saturating_sub(self.os.now.0);
            let mut bytes = encode_timespec(remaining_ns);
            put_u64(&mut bytes, 8, remaining_ns % 1_000_000_000 / unit_ns);
            // As on Linux, a read-only timeout is not an error.
            let _ = self.write(user_addr, &bytes);
        }
        result
    }

    pub(crate) fn setitimer(&mut self, which: u64, new: u64, old: u64) -> SyscallResult {
        let now = self.os.now;
        let (alarm, mut interval) = self.process().real_timer;
        let cpu_timer_index = match which {
            0 => None,
            1 | 2 => Some(which as usize - 1),
            _ => return Err(Errno::EINVAL.into()),
        };
        let parse_timeval_ns = |bytes: &[u8], at| {
            let (seconds, us) = (get_u64(bytes, at), get_u64(bytes, at + 8));
            (us < 1_000_000 && seconds <= i64::MAX as u64)
                .then(|| seconds.saturating_mul(1_000_000).saturating_add(us).saturating_mul(1000))
        };
        let requested = match new {
            0 => None,
            _ => {
                let bytes = self.read(new, 32)?;
                let (interval, first) = (parse_timeval_ns(&bytes, 0), parse_timeval_ns(&bytes, 16));
                Some((interval.ok_or(Errno::EINVAL)?, first.ok_or(Errno::EINVAL)?))
            }
        };
        if old != 0 {
            let mut remaining = alarm.map_or(0, |(due, _)| due.0.saturating_sub(now.0).max(1000));
            if let Some(cpu_timer_index) = cpu_timer_index {
                (remaining, interval) = self.cpu_timer(cpu_timer_index);
            }
            let words = [
                interval / 1_000_000_000,
                interval % 1_000_000_000 / 1000,
                remaining / 1_000_000_000,
                remaining % 1_000_000_000 / 1000,
            ];
            let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
            self.write(old, &bytes)?;
        }
        if let (Some(cpu_timer_index), Some((interval, first))) = (cpu_timer_index, requested) {
            self.set_cpu_timer(cpu_timer_index, first, interval);
        } else if let Some((interval, first)) = requested {
            if let Some(alarm) = alarm {
                self.os.alarms.cancel(alarm);
            }
            let pid = self.pid;
            let alarm =
                (first > 0).then(|| self.os.alarms.set(VirtTime(now.0.saturating_add(first)), Alarm::RealTimer(pid)));
            self.process().real_timer = (alarm, interval);
        }
        Ok(0)
    }

    pub(crate) fn alarm(&mut self, seconds: u64) -> SyscallResult {
        let (now, pid) = (self.os.now, self.pid);
        let (alarm, _) = self.process().real_timer;
        if let Some(alarm) = alarm {
            self.os.alarms.cancel(alarm);
        }
        let due = VirtTime(now.0.saturating_add(u64::from(seconds as u32) * 1_000_000_000));
        let new = (seconds as u32 > 0).then(|| self.os.alarms.set(due, Alarm::RealTimer(pid)));
        self.process().real_timer = (new, 0);
        Ok(alarm.map_or(0, |(due, _)| due.0.saturating_sub(now.0).div_ceil(1_000_000_000)))
    }

    pub(crate) fn timer_create(&mut self, clock: u64, event: u64, to: u64) -> SyscallResult {
        if !matches!(clock, REALTIME | MONOTONIC | BOOTTIME) {
            return Err(Errno::EINVAL.into());
        }
        let mut timer = PosixTimer { signal: SIGALRM, ..PosixTimer::default() };
        let timers = &self.process().timers;
        let timer_id = (0..).find(|timer_id| !timers.contains_key(timer_id)).unwrap_or(0);
        if timers.len() >= MAX_TIMERS {
            return Err(Errno::EAGAIN.into());
        }
        timer.value = u64::from(timer_id);
        timer.epoch_ns = if clock == REALTIME { self.os.config.epoch_ns } else { 0 };
        if event != 0 {
            let bytes = self.read(event, 64)?;
            let notify = get_u32(&bytes, 12);
            (timer.value, timer.signal) = (get_u64(&bytes, 0), get_u32(&bytes, 8));
            let id = TaskId(get_u32(&bytes, 16));
            match notify {
                SIGEV_SIGNAL => {}
                SIGEV_NONE => timer.signal = 0,
                SIGEV_THREAD_ID if self.process().tasks.contains(&id) => timer.task = Some(id),
                _ => return Err(Errno::EINVAL.into()),
            }
            if notify != SIGEV_NONE && !(1..=MAX_SIGNAL).contains(&timer.signal) {
                return Err(Errno::EINVAL.into());
            }
        }
        self.write_u32(to, timer_id)?;
        self.process().timers.insert(timer_id, timer);
        Ok(0)
    }

    fn posix_timer(&mut self, timer_id: u64) -> Result<&mut PosixTimer, Errno> {
        self.process().timers.get_mut(&(timer_id as u32)).ok_or(Errno::EINVAL)
    }

    pub(crate) fn timer_settime(&mut self, timer_id: u64, flags: u64, new: u64, old: u64) -> SyscallResult {
        let (now, pid) = (self.os.now, self.pid);
        let before = *self.posix_timer(timer_id)?;
        let (interval_ns, first) = (self.read_timespec(new)?, self.read_timespec(new.wrapping_add(16))?);
        if old != 0 {
            self.write_itimerspec(old, before.interval_ns, before.alarm)?;
        }
        if let Some(alarm) = before.alarm {
            self.os.alarms.cancel(alarm);
        }
        let due = if flags & TIMER_ABSTIME != 0 {
            first.saturating_sub(before.epoch_ns)
        } else {
            now.0.saturating_add(first)
        };
        let alarm = (first > 0).then(|| self.os.alarms.set(VirtTime(due), Alarm::Posix(pid, timer_id as u32)));
        let timer = self.posix_timer(timer_id)?;
        (timer.interval_ns, timer.alarm, timer.overrun) = (interval_ns, alarm, 0);
        Ok(0)
    }

    /// Writes the interval and the remaining time.
    fn write_itimerspec(&mut self, to: u64, interval_ns: u64, alarm: Option<AlarmId>) -> Result<(), Errno> {
        let remaining = alarm.map_or(0, |(due, _)| due.0.saturating_sub(self.os.now.0).max(1));
        self.write(to, &[encode_timespec(interval_ns), encode_timespec(remaining)].concat())
    }

    pub(crate) fn timer_gettime(&mut self, timer_id: u64, to: u64) -> SyscallResult {
        let timer = *self.posix_timer(timer_id)?;
        self.write_itimerspec(to, timer.interval_ns, timer.alarm)?;
        Ok(0)
    }

    pub(crate) fn timer_getoverrun(&mut self, timer_id: u64) -> SyscallResult {
        Ok(self.posix_timer(timer_id)?.overrun)
    }

    pub(crate) fn timer_delete(&mut self, timer_id: u64) -> SyscallResult {
        let timer = self.process().timers.remove(&(timer_id as u32)).ok_or(Errno::EINVAL)?;
        if let Some(alarm) = timer.alarm {
            self.os.alarms.cancel(alarm);
        }
        Ok(0)
    }

    pub(crate) fn eventfd(&mut self, count: u64, flags: u64) -> SyscallResult {
        let flags = flags as u32;
        if flags & !(O_CLOEXEC | O_NONBLOCK | EFD_SEMAPHORE) != 0 {
            return Err(Errno::EINVAL.into());
        }
        let event = EventFd { count: u64::from(count as u32), is_semaphore: flags & EFD_SEMAPHORE != 0 };
        let event = self.os.timer_tables.eventfds.insert(event);
        Ok(self.open_anonymous(FileKind::EventFd(event), flags & !EFD_SEMAPHORE | O_RDWR, b"anon_inode:[eventfd]")?)
    }

    pub(crate) fn timerfd_create(&mut self, clock: u64, flags: u64) -> SyscallResult {
        let flags = flags as u32;
        if flags & !(O_CLOEXEC | O_NONBLOCK) != 0 || !matches!(clock, REALTIME | MONOTONIC | BOOTTIME | 8 | 9) {
            return Err(Errno::EINVAL.into());
        }
        let timer =
            self.os.timer_tables.timerfds.insert(TimerFd { clock, interval_ns: 0, expirations: 0, alarm: None });
        Ok(self.open_anonymous(FileKind::TimerFd(timer), flags | O_RDWR, b"anon_inode:[timerfd]")?)
    }

    fn timer_of(&mut self, fd: u64) -> Result<u32, Errno> {
        match self.file_description(fd)?.kind {
            FileKind::TimerFd(timer) => Ok(timer),
            _ => Err(Errno::EINVAL),
        }
    }

    pub(crate) fn timerfd_settime(&mut self, fd: u64, flags: u64, new: u64, old: u64) -> SyscallResult {
        if flags & !3 != 0 {
            return Err(Errno::EINVAL.into());
        }
        let id = self.timer_of(fd)?;
        let before = *self.os.timer_tables.timerfds.get(id).ok_or(Errno::EBADF)?;
        let (interval_ns, first) = (self.read_timespec(new)?, self.read_timespec(new.wrapping_add(16))?);
        if old != 0 {
            self.write_itimerspec(old, before.interval_ns, before.alarm)?;
        }
        if let Some(alarm) = before.alarm {
            self.os.alarms.cancel(alarm);
        }
        let epoch = if matches!(before.clock, REALTIME | 8) { self.os.config.epoch_ns } else { 0 };
        let due = if flags & 1 != 0 { first.saturating_sub(epoch) } else { self.os.now.0.saturating_add(first) };
        let alarm = (first > 0).then(|| self.os.alarms.set(VirtTime(due), Alarm::TimerFd(id)));
        if let Some(timer) = self.os.timer_tables.timerfds.get_mut(id) {
            *timer = TimerFd { interval_ns, alarm, expirations: 0, ..before };
        }
        Ok(0)
    }

    pub(crate) fn timerfd_gettime(&mut self, fd: u64, to: u64) -> SyscallResult {
        let id = self.timer_of(fd)?;
        let timer = *self.os.timer_tables.timerfds.get(id).ok_or(Errno::EBADF)?;
        self.write_itimerspec(to, timer.interval_ns, timer.alarm)?;
        Ok(0)
    }

    /// Implements `signalfd4`: creates a descriptor or updates its mask.
    pub(crate) fn signalfd(&mut self, fd: u64, mask: u64, size: u64, flags: u64) -> SyscallResult {
        let mask = self.read_sigset(mask, size)? & !signal::UNBLOCKABLE;
        let flags = flags as u32;
        if flags & !(O_CLOEXEC | O_NONBLOCK) != 0 {
            return Err(Errno::EINVAL.into());
        }
        if fd as i32 == -1 {
            return Ok(self.open_anonymous(FileKind::SignalFd(mask), flags | O_RDWR, b"anon_inode:[signalfd]")?);
        }
        match &mut self.file_description(fd)?.kind {
            FileKind::SignalFd(before) => *before = mask,
            _ => return Err(Errno::EINVAL.into()),
        }
        Ok(fd)
    }

    /// Dequeues as many signals as fit, as `signalfd_siginfo` records.
    pub(crate) fn take_signals(&mut self, mask: u64, max: usize) -> Result<Option<Vec<u8>>, Errno> {
        const RECORD_BYTES: usize = 128;
        if max < RECORD_BYTES {
            return Err(Errno::EINVAL);
        }
        let mut records = Vec::new();
        while records.len() + RECORD_BYTES <= max {
            let task_signal = self.task().pending_signals.take(mask);
            let Some(info) = task_signal.or_else(|| self.process().pending.take(mask)) else { break };
            let mut record = vec![0; RECORD_BYTES];
            let words = [u64::from(info.signal), info.code as u32 as u64, info.words[0] >> 32];
            put_u64(&mut record, 0, words[0]);
            put_u64(&mut record, 8, words[1] | info.words[0] << 32);
            put_u64(&mut record, 16, words[2]);
            put_u64(&mut record, 40, info.words[1] & 0xffff_ffff | info.words[1] << 32);
            put_u64(&mut record, 48, info.words[1]);
            records.extend_from_slice(&record);
        }
        Ok((!records.is_empty()).then_some(records))
    }
}

//! Clocks and timers, by call, by signal and by descriptor; and `eventfd`, which is a timer that somebody else winds.
//!
//! Invariant: every clock is a function of the machine's time and the build sheet. The realtime clock is the monotonic one
//! plus the epoch; nobody can set it.

use crate::arch::{get_u32, get_u64, put_u64};
use crate::backend::TaskId;
use crate::errno::Errno;
use crate::file::{Kind, O_CLOEXEC, O_NONBLOCK, O_RDWR, Ready};
use crate::kernel::Libos;
use crate::process::PosixTimer;
use crate::signal::{self, Info, SIGALRM, SIGNALS};
use crate::table::Table;
use crate::turn::{Answer, Halt, Interrupted, Turn, time_bytes};
use crate::waits::{Alarm, AlarmId, Key};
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
/// Most timers of a process.
const TIMERS_MAX: usize = 4096;
/// The shortest interval: a shorter one would keep the machine busy with it.
const INTERVAL_MIN_NS: u64 = 1000;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Event {
    count: u64,
    is_semaphore: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Timer {
    clock: u64,
    interval_ns: u64,
    expired: u64,
    alarm: Option<AlarmId>,
}

/// What descriptors stand for that count.
#[derive(Default)]
pub(crate) struct Clockwork {
    pub(crate) events: Table<Event>,
    pub(crate) timers: Table<Timer>,
}

/// How often an interval has gone by at `now`, and when it does next.
fn next_of(due: VirtTime, interval_ns: u64, now: VirtTime) -> (u64, Option<VirtTime>) {
    if interval_ns == 0 {
        return (1, None);
    }
    let interval = interval_ns.max(INTERVAL_MIN_NS);
    let times = now.0.saturating_sub(due.0) / interval + 1;
    (times, Some(VirtTime(due.0.saturating_add(times.saturating_mul(interval)))))
}

impl Libos {
    /// Nanoseconds since 1970.
    pub(crate) fn wall_clock(&self) -> u64 {
        self.setup.epoch_ns.saturating_add(self.now.0)
    }

    pub(crate) fn read_event(&mut self, id: u32, max: usize) -> Result<Option<Vec<u8>>, Errno> {
        let event = self.clocks.events.get_mut(id).ok_or(Errno::EBADF)?;
        if max < 8 {
            return Err(Errno::EINVAL);
        }
        if event.count == 0 {
            return Ok(None);
        }
        let taken = if event.is_semaphore { 1 } else { event.count };
        event.count -= taken;
        self.notify(Key::Event(id), Ready::OUT);
        Ok(Some(taken.to_le_bytes().to_vec()))
    }

    pub(crate) fn write_event(&mut self, id: u32, bytes: &[u8]) -> Result<usize, Errno> {
        let event = self.clocks.events.get_mut(id).ok_or(Errno::EBADF)?;
        let added = u64::from_le_bytes(bytes.try_into().map_err(|_| Errno::EINVAL)?);
        if added == u64::MAX {
            return Err(Errno::EINVAL);
        }
        match event.count.checked_add(added).filter(|&count| count < u64::MAX) {
            None => Ok(0),
            Some(count) => {
                event.count = count;
                self.notify(Key::Event(id), Ready::IN);
                Ok(bytes.len())
            }
        }
    }

    pub(crate) fn event_ready(&self, id: u32) -> Ready {
        let Some(event) = self.clocks.events.get(id) else { return Ready::ERR };
        Ready::IN.when(event.count > 0).and(Ready::OUT.when(event.count < u64::MAX - 1))
    }

    pub(crate) fn read_timer(&mut self, id: u32, max: usize) -> Result<Option<Vec<u8>>, Errno> {
        let timer = self.clocks.timers.get_mut(id).ok_or(Errno::EBADF)?;
        if max < 8 {
            return Err(Errno::EINVAL);
        }
        let expired = core::mem::take(&mut timer.expired);
        Ok((expired > 0).then(|| expired.to_le_bytes().to_vec()))
    }

    pub(crate) fn timer_ready(&self, id: u32) -> Ready {
        Ready::IN.when(self.clocks.timers.get(id).is_some_and(|timer| timer.expired > 0))
    }

    pub(crate) fn close_timer(&mut self, id: u32) {
        if let Some(alarm) = self.clocks.timers.remove(id).and_then(|timer| timer.alarm) {
            self.alarms.cancel(alarm);
        }
    }

    /// A descriptor's timer goes off.
    pub(crate) fn timer_due(&mut self, id: u32) {
        let now = self.now;
        let Some(timer) = self.clocks.timers.get_mut(id) else { return };
        let due = timer.alarm.take().map_or(now, |(due, _)| due);
        let (times, next) = next_of(due, timer.interval_ns, now);
        timer.expired = timer.expired.saturating_add(times);
        timer.alarm = next.map(|next| self.alarms.set(next, Alarm::Descriptor(id)));
        self.notify(Key::Timer(id), Ready::IN);
    }

    /// `ITIMER_REAL` of a process goes off.
    pub(crate) fn interval_due(&mut self, pid: u32) {
        let now = self.now;
        let Some(process) = self.processes.get_mut(&pid) else { return };
        let (alarm, interval) = process.interval;
        let (_, next) = next_of(alarm.map_or(now, |(due, _)| due), interval, now);
        process.interval.0 = next.map(|next| self.alarms.set(next, Alarm::Interval(pid)));
        signal::send_process(self, pid, Info::kernel(SIGALRM));
    }

    /// A timer of `timer_create` goes off.
    pub(crate) fn posix_due(&mut self, pid: u32, number: u32) {
        let now = self.now;
        let Some(timer) = self.processes.get_mut(&pid).and_then(|process| process.timers.get_mut(&number))
        else {
            return;
        };
        let due = timer.alarm.take().map_or(now, |(due, _)| due);
        let (times, next) = next_of(due, timer.interval_ns, now);
        timer.overrun = times - 1;
        timer.alarm = next.map(|next| self.alarms.set(next, Alarm::Posix(pid, number)));
        let PosixTimer { signal, value, task, overrun, .. } = *timer;
        // `SI_TIMER`: the timer's number, how often it was missed, the program's value.
        let words = [u64::from(number) | overrun.min(i32::MAX as u64) << 32, value, 0, 0];
        let info = Info { signal, code: -2, words, fault: [0; 3] };
        match task {
            _ if signal == 0 => true,
            Some(id) => signal::send_task(self, id, info),
            None => signal::send_process(self, pid, info),
        };
    }
}

impl Turn<'_> {
    /// What a clock says.
    fn clock(&mut self, clock: u64) -> Result<u64, Errno> {
        let now = self.os.now.0;
        match clock {
            REALTIME | 5 | 8 | 11 => Ok(self.os.wall_clock()),
            MONOTONIC | 4 | 6 | BOOTTIME | 9 => Ok(now),
            PROCESS | THREAD => Ok(self.ran_ns(clock == THREAD)),
            // A clock of a process or thread by its number: the running one's, or nothing.
            _ if clock as i32 <= -2 => Ok(self.ran_ns(clock & 4 != 0)),
            _ => Err(Errno::EINVAL),
        }
    }

    /// How long the process has run, or the task alone.
    pub(crate) fn ran_ns(&mut self, is_task: bool) -> u64 {
        let turn = self.os.now.0.saturating_sub(self.os.turn_began.0);
        if is_task {
            return self.task().ran_ns + turn;
        }
        let (ended, tasks) = (self.process().ran_ns[0], self.process().tasks.clone());
        let ran: u64 = tasks.iter().filter_map(|id| self.os.tasks.get(id)).map(|task| task.ran_ns).sum();
        ended + ran + turn
    }

    pub(crate) fn clock_gettime(&mut self, clock: u64, to: u64) -> Answer {
        let time = self.clock(clock)?;
        self.write_time(to, time)?;
        Ok(0)
    }

    pub(crate) fn clock_getres(&mut self, clock: u64, to: u64) -> Answer {
        self.clock(clock)?;
        let is_coarse = clock == 5 || clock == 6;
        self.write_if(to, &time_bytes(if is_coarse { 4_000_000 } else { 1 }))?;
        Ok(0)
    }

    pub(crate) fn gettimeofday(&mut self, to: u64, zone: u64) -> Answer {
        let now = self.os.wall_clock();
        let mut bytes = time_bytes(now);
        put_u64(&mut bytes, 8, now % 1_000_000_000 / 1000);
        self.write_if(to, &bytes)?;
        self.write_if(zone, &[0; 8])?;
        Ok(0)
    }

    pub(crate) fn time(&mut self, to: u64) -> Answer {
        let seconds = self.os.wall_clock() / 1_000_000_000;
        self.write_if(to, &seconds.to_le_bytes())?;
        Ok(seconds)
    }

    pub(crate) fn times(&mut self, to: u64) -> Answer {
        let (own, children) = (self.ran_ns(false), self.process().ran_ns[1]);
        let words = [own / 10_000_000, 0, children / 10_000_000, 0];
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        self.write_if(to, &bytes)?;
        Ok(self.os.now.0 / 10_000_000)
    }

    /// `clock_nanosleep`; `nanosleep` is the same on the monotonic clock.
    pub(crate) fn sleep(&mut self, clock: u64, flags: u64, time: u64, left: u64) -> Answer {
        let ns = self.read_time(time)?;
        let progress = self.task().progress;
        if progress.is_late {
            return Ok(0);
        }
        let now = self.os.now;
        let deadline = match (progress.deadline, flags & TIMER_ABSTIME) {
            (Some(deadline), _) => deadline,
            (None, 0) => VirtTime(now.0.saturating_add(ns)),
            (None, _) => VirtTime(now.0.saturating_add(ns.saturating_sub(self.clock(clock)?))),
        };
        if clock == THREAD || self.clock(clock).is_err() {
            return Err(Errno::EINVAL.into());
        }
        if deadline <= now {
            return Ok(0);
        }
        if flags & TIMER_ABSTIME == 0 && self.has_signal() {
            self.write_if(left, &time_bytes(deadline.0 - now.0))?;
        }
        self.wait_until(deadline);
        Err(Halt::Wait(Interrupted::Never))
    }

    /// `select` says how much of its time is left: who makes it again after each signal counts on that.
    pub(crate) fn tell_time_left(&mut self, answer: Answer, place: u64, unit_ns: u64) -> Answer {
        let ends = !matches!(answer, Err(Halt::Wait(_))) || self.has_signal();
        if let Some(deadline) = self.task().progress.deadline.filter(|_| ends) {
            let left_ns = deadline.0.saturating_sub(self.os.now.0);
            let mut bytes = time_bytes(left_ns);
            put_u64(&mut bytes, 8, left_ns % 1_000_000_000 / unit_ns);
            // As Linux: it may be in memory that cannot be written.
            let _ = self.write(place, &bytes);
        }
        answer
    }

    pub(crate) fn setitimer(&mut self, which: u64, new: u64, old: u64) -> Answer {
        let now = self.os.now;
        let (alarm, mut interval) = self.process().interval;
        let cpu = match which {
            0 => None,
            1 | 2 => Some(which as usize - 1),
            _ => return Err(Errno::EINVAL.into()),
        };
        let microseconds = |bytes: &[u8], at| {
            let (seconds, us) = (get_u64(bytes, at), get_u64(bytes, at + 8));
            (us < 1_000_000 && seconds <= i64::MAX as u64)
                .then(|| seconds.saturating_mul(1_000_000).saturating_add(us).saturating_mul(1000))
        };
        let wanted = match new {
            0 => None,
            _ => {
                let bytes = self.read(new, 32)?;
                let (interval, first) = (microseconds(&bytes, 0), microseconds(&bytes, 16));
                Some((interval.ok_or(Errno::EINVAL)?, first.ok_or(Errno::EINVAL)?))
            }
        };
        if old != 0 {
            let mut left = alarm.map_or(0, |(due, _)| due.0.saturating_sub(now.0).max(1000));
            if let Some(cpu) = cpu {
                (left, interval) = self.cpu_timer(cpu);
            }
            let words = [
                interval / 1_000_000_000,
                interval % 1_000_000_000 / 1000,
                left / 1_000_000_000,
                left % 1_000_000_000 / 1000,
            ];
            let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
            self.write(old, &bytes)?;
        }
        if let (Some(cpu), Some((interval, first))) = (cpu, wanted) {
            self.set_cpu_timer(cpu, first, interval);
        } else if let Some((interval, first)) = wanted {
            if let Some(alarm) = alarm {
                self.os.alarms.cancel(alarm);
            }
            let pid = self.pid;
            let alarm = (first > 0)
                .then(|| self.os.alarms.set(VirtTime(now.0.saturating_add(first)), Alarm::Interval(pid)));
            self.process().interval = (alarm, interval);
        }
        Ok(0)
    }

    pub(crate) fn alarm(&mut self, seconds: u64) -> Answer {
        let (now, pid) = (self.os.now, self.pid);
        let (alarm, _) = self.process().interval;
        if let Some(alarm) = alarm {
            self.os.alarms.cancel(alarm);
        }
        let due = VirtTime(now.0.saturating_add(u64::from(seconds as u32) * 1_000_000_000));
        let new = (seconds as u32 > 0).then(|| self.os.alarms.set(due, Alarm::Interval(pid)));
        self.process().interval = (new, 0);
        Ok(alarm.map_or(0, |(due, _)| due.0.saturating_sub(now.0).div_ceil(1_000_000_000)))
    }

    pub(crate) fn timer_create(&mut self, clock: u64, event: u64, to: u64) -> Answer {
        if !matches!(clock, REALTIME | MONOTONIC | BOOTTIME) {
            return Err(Errno::EINVAL.into());
        }
        let mut timer = PosixTimer { signal: SIGALRM, ..PosixTimer::default() };
        let timers = &self.process().timers;
        let number = (0..).find(|number| !timers.contains_key(number)).unwrap_or(0);
        if timers.len() >= TIMERS_MAX {
            return Err(Errno::EAGAIN.into());
        }
        timer.value = u64::from(number);
        timer.epoch_ns = if clock == REALTIME { self.os.setup.epoch_ns } else { 0 };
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
            if notify != SIGEV_NONE && !(1..=SIGNALS).contains(&timer.signal) {
                return Err(Errno::EINVAL.into());
            }
        }
        self.write_u32(to, number)?;
        self.process().timers.insert(number, timer);
        Ok(0)
    }

    fn posix_timer(&mut self, number: u64) -> Result<&mut PosixTimer, Errno> {
        self.process().timers.get_mut(&(number as u32)).ok_or(Errno::EINVAL)
    }

    pub(crate) fn timer_settime(&mut self, number: u64, flags: u64, new: u64, old: u64) -> Answer {
        let (now, pid) = (self.os.now, self.pid);
        let before = *self.posix_timer(number)?;
        let (interval_ns, first) = (self.read_time(new)?, self.read_time(new.wrapping_add(16))?);
        if old != 0 {
            self.write_setting(old, before.interval_ns, before.alarm)?;
        }
        if let Some(alarm) = before.alarm {
            self.os.alarms.cancel(alarm);
        }
        let due = if flags & TIMER_ABSTIME != 0 {
            first.saturating_sub(before.epoch_ns)
        } else {
            now.0.saturating_add(first)
        };
        let alarm = (first > 0).then(|| self.os.alarms.set(VirtTime(due), Alarm::Posix(pid, number as u32)));
        let timer = self.posix_timer(number)?;
        (timer.interval_ns, timer.alarm, timer.overrun) = (interval_ns, alarm, 0);
        Ok(0)
    }

    /// `struct itimerspec`: the interval, and what is left.
    fn write_setting(&mut self, to: u64, interval_ns: u64, alarm: Option<AlarmId>) -> Result<(), Errno> {
        let left = alarm.map_or(0, |(due, _)| due.0.saturating_sub(self.os.now.0).max(1));
        self.write(to, &[time_bytes(interval_ns), time_bytes(left)].concat())
    }

    pub(crate) fn timer_gettime(&mut self, number: u64, to: u64) -> Answer {
        let timer = *self.posix_timer(number)?;
        self.write_setting(to, timer.interval_ns, timer.alarm)?;
        Ok(0)
    }

    pub(crate) fn timer_getoverrun(&mut self, number: u64) -> Answer {
        Ok(self.posix_timer(number)?.overrun)
    }

    pub(crate) fn timer_delete(&mut self, number: u64) -> Answer {
        let timer = self.process().timers.remove(&(number as u32)).ok_or(Errno::EINVAL)?;
        if let Some(alarm) = timer.alarm {
            self.os.alarms.cancel(alarm);
        }
        Ok(0)
    }

    pub(crate) fn eventfd(&mut self, count: u64, flags: u64) -> Answer {
        let flags = flags as u32;
        if flags & !(O_CLOEXEC | O_NONBLOCK | EFD_SEMAPHORE) != 0 {
            return Err(Errno::EINVAL.into());
        }
        let event = Event { count: u64::from(count as u32), is_semaphore: flags & EFD_SEMAPHORE != 0 };
        let event = self.os.clocks.events.insert(event);
        Ok(self.open_new(Kind::Event(event), flags & !EFD_SEMAPHORE | O_RDWR, b"anon_inode:[eventfd]")?)
    }

    pub(crate) fn timerfd_create(&mut self, clock: u64, flags: u64) -> Answer {
        let flags = flags as u32;
        if flags & !(O_CLOEXEC | O_NONBLOCK) != 0 || !matches!(clock, REALTIME | MONOTONIC | BOOTTIME | 8 | 9)
        {
            return Err(Errno::EINVAL.into());
        }
        let timer = self.os.clocks.timers.insert(Timer { clock, interval_ns: 0, expired: 0, alarm: None });
        Ok(self.open_new(Kind::Timer(timer), flags | O_RDWR, b"anon_inode:[timerfd]")?)
    }

    fn timer_of(&mut self, fd: u64) -> Result<u32, Errno> {
        match self.description(fd)?.kind {
            Kind::Timer(timer) => Ok(timer),
            _ => Err(Errno::EINVAL),
        }
    }

    pub(crate) fn timerfd_settime(&mut self, fd: u64, flags: u64, new: u64, old: u64) -> Answer {
        if flags & !3 != 0 {
            return Err(Errno::EINVAL.into());
        }
        let id = self.timer_of(fd)?;
        let before = *self.os.clocks.timers.get(id).ok_or(Errno::EBADF)?;
        let (interval_ns, first) = (self.read_time(new)?, self.read_time(new.wrapping_add(16))?);
        if old != 0 {
            self.write_setting(old, before.interval_ns, before.alarm)?;
        }
        if let Some(alarm) = before.alarm {
            self.os.alarms.cancel(alarm);
        }
        let epoch = if matches!(before.clock, REALTIME | 8) { self.os.setup.epoch_ns } else { 0 };
        let due =
            if flags & 1 != 0 { first.saturating_sub(epoch) } else { self.os.now.0.saturating_add(first) };
        let alarm = (first > 0).then(|| self.os.alarms.set(VirtTime(due), Alarm::Descriptor(id)));
        if let Some(timer) = self.os.clocks.timers.get_mut(id) {
            *timer = Timer { interval_ns, alarm, expired: 0, ..before };
        }
        Ok(0)
    }

    pub(crate) fn timerfd_gettime(&mut self, fd: u64, to: u64) -> Answer {
        let id = self.timer_of(fd)?;
        let timer = *self.os.clocks.timers.get(id).ok_or(Errno::EBADF)?;
        self.write_setting(to, timer.interval_ns, timer.alarm)?;
        Ok(0)
    }

    /// `signalfd4`: a new descriptor, or another mask for one.
    pub(crate) fn signalfd(&mut self, fd: u64, mask: u64, size: u64, flags: u64) -> Answer {
        let mask = self.read_mask(mask, size)? & !signal::UNBLOCKABLE;
        let flags = flags as u32;
        if flags & !(O_CLOEXEC | O_NONBLOCK) != 0 {
            return Err(Errno::EINVAL.into());
        }
        if fd as i32 == -1 {
            return Ok(self.open_new(Kind::Signals(mask), flags | O_RDWR, b"anon_inode:[signalfd]")?);
        }
        match &mut self.description(fd)?.kind {
            Kind::Signals(before) => *before = mask,
            _ => return Err(Errno::EINVAL.into()),
        }
        Ok(fd)
    }

    /// What `signalfd` reads: as many as there are and fit.
    pub(crate) fn take_signals(&mut self, mask: u64, max: usize) -> Result<Option<Vec<u8>>, Errno> {
        const RECORD: usize = 128;
        if max < RECORD {
            return Err(Errno::EINVAL);
        }
        let mut taken = Vec::new();
        while taken.len() + RECORD <= max {
            let own = self.task().pending.take(mask);
            let Some(info) = own.or_else(|| self.process().pending.take(mask)) else { break };
            let mut record = vec![0; RECORD];
            let words = [u64::from(info.signal), info.code as u32 as u64, info.words[0] >> 32];
            put_u64(&mut record, 0, words[0]);
            put_u64(&mut record, 8, words[1] | info.words[0] << 32);
            put_u64(&mut record, 16, words[2]);
            put_u64(&mut record, 40, info.words[1] & 0xffff_ffff | info.words[1] << 32);
            put_u64(&mut record, 48, info.words[1]);
            taken.extend_from_slice(&record);
        }
        Ok((!taken.is_empty()).then_some(taken))
    }
}

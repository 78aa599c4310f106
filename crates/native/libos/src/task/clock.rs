//! Clocks, and the accounting of CPU time.
//!
//! Every clock is a function of virtual time. The wall clock is virtual time plus the time of boot, and only the host
//! can step it. All CPU time counts as user time.
//!
//! Source: clock_gettime(2), proc_loadavg(5).

use crate::abi::Errno;
use crate::abi::time::NS_PER_SECOND;
use crate::backend::TaskId;
use crate::context::Context;
use crate::task::Tasks;
use linux_raw_sys::general::{
    CLOCK_BOOTTIME, CLOCK_BOOTTIME_ALARM, CLOCK_MONOTONIC, CLOCK_MONOTONIC_COARSE, CLOCK_MONOTONIC_RAW,
    CLOCK_PROCESS_CPUTIME_ID, CLOCK_REALTIME, CLOCK_REALTIME_ALARM, CLOCK_REALTIME_COARSE, CLOCK_TAI,
    CLOCK_THREAD_CPUTIME_ID,
};
use pollux_types::VirtTime;
use serde::{Deserialize, Serialize};

/// A negative clock ID is `!pid << 3`, plus this bit for a thread, plus one of three kinds of CPU time.
const CPU_CLOCK_PER_THREAD: i32 = 4;
const CPU_CLOCK_KINDS: i32 = 3;
const CPU_CLOCK_ID_SHIFT: u32 = 3;
const LOAD_INTERVAL_NS: u64 = 5 * NS_PER_SECOND;
/// The fixed-point representation of 1 in a load average.
pub(crate) const LOAD_ONE: u64 = 1 << 16;
/// `exp(-5 s / period)` for periods of 1, 5 and 15 minutes, in units of [`LOAD_ONE`].
const LOAD_DECAY: [u64; 3] = [60_296, 64_453, 65_173];
/// After this many intervals without load, every average is 0.
const MAX_LOAD_INTERVALS: u64 = 4096;

/// A source of time in nanoseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Clock {
    Realtime,
    Monotonic,
    /// The CPU time of all threads of a process.
    Process(u32),
    Thread(TaskId),
}

/// The resources that a thread or a group of threads has used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub(crate) cpu_ns: u64,
    /// How often a thread blocked.
    pub(crate) voluntary_switches: u64,
    /// How often a runnable thread gave way to another.
    pub(crate) involuntary_switches: u64,
    /// The largest resident size that was measured.
    pub(crate) peak_resident_bytes: u64,
    pub(crate) io: IoCounts,
}

/// The calls of `read` and `write` and their variants, and the bytes that they moved. Reads are at index 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct IoCounts {
    pub(crate) calls: [u64; 2],
    pub(crate) bytes: [u64; 2],
}

impl Usage {
    pub(crate) fn add(&mut self, other: Self) {
        self.cpu_ns = self.cpu_ns.saturating_add(other.cpu_ns);
        self.voluntary_switches += other.voluntary_switches;
        self.involuntary_switches += other.involuntary_switches;
        self.peak_resident_bytes = self.peak_resident_bytes.max(other.peak_resident_bytes);
        for direction in 0..2 {
            self.io.calls[direction] += other.io.calls[direction];
            self.io.bytes[direction] = self.io.bytes[direction].wrapping_add(other.io.bytes[direction]);
        }
    }
}

/// The number of runnable threads, averaged over 1, 5 and 15 minutes.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct LoadAverage {
    averages: [u64; 3],
    sampled_at: VirtTime,
}

impl LoadAverage {
    #[inline]
    pub(crate) fn is_due(&self, now: VirtTime) -> bool {
        now.0.saturating_sub(self.sampled_at.0) >= LOAD_INTERVAL_NS
    }

    /// Adds a sample for each interval that has ended by `now`.
    pub(crate) fn update(&mut self, now: VirtTime, runnable: usize) {
        let intervals = now.0.saturating_sub(self.sampled_at.0) / LOAD_INTERVAL_NS;
        self.sampled_at.0 += intervals * LOAD_INTERVAL_NS;
        for _ in 0..intervals.min(MAX_LOAD_INTERVALS) {
            for (average, decay) in self.averages.iter_mut().zip(LOAD_DECAY) {
                *average = *average * decay / LOAD_ONE + runnable as u64 * (LOAD_ONE - decay);
            }
        }
    }

    /// Returns the averages in units of [`LOAD_ONE`].
    pub(crate) fn get(&self) -> [u64; 3] {
        self.averages
    }
}

impl Tasks {
    /// Resolves a `clockid_t` for the thread `caller`. Fails with `EINVAL`.
    pub(crate) fn find_clock(&self, context: &Context, id: i32, caller: TaskId) -> Result<Clock, Errno> {
        let own_process = self.process_of(caller.0);
        let target = crate::ids::global_id(own_process, !(id >> CPU_CLOCK_ID_SHIFT) as u32);
        let clock = match id as u32 {
            CLOCK_REALTIME | CLOCK_REALTIME_COARSE | CLOCK_REALTIME_ALARM | CLOCK_TAI => Clock::Realtime,
            CLOCK_MONOTONIC | CLOCK_MONOTONIC_RAW | CLOCK_MONOTONIC_COARSE | CLOCK_BOOTTIME | CLOCK_BOOTTIME_ALARM => {
                Clock::Monotonic
            }
            CLOCK_PROCESS_CPUTIME_ID => Clock::Process(own_process),
            CLOCK_THREAD_CPUTIME_ID => Clock::Thread(caller),
            _ if id >= 0 || id & CPU_CLOCK_KINDS == CPU_CLOCK_KINDS => return Err(Errno::EINVAL),
            _ if id & CPU_CLOCK_PER_THREAD == 0 => Clock::Process(if target == 0 { own_process } else { target }),
            _ if target == 0 => Clock::Thread(caller),
            _ if self.process_of(target) == own_process => Clock::Thread(TaskId(target)),
            _ => return Err(Errno::EINVAL),
        };
        self.read_clock(context, clock).map(|_| clock).ok_or(Errno::EINVAL)
    }

    /// Returns `None` if the clock's process or thread no longer exists.
    pub(crate) fn read_clock(&self, context: &Context, clock: Clock) -> Option<u64> {
        Some(match clock {
            Clock::Realtime => context.wall_clock(),
            Clock::Monotonic => context.now.0,
            Clock::Process(pid) => {
                self.processes.get(&pid)?.usage.cpu_ns
                    + self.uncharged_ns(context.now, |id| self.process_of(id.0) == pid)
            }
            Clock::Thread(own) => self.by_id.get(&own)?.usage.cpu_ns + self.uncharged_ns(context.now, |id| id == own),
        })
    }

    /// Adds `usage`, and the CPU time and I/O since the last call, to the running thread, its process and the machine.
    pub(crate) fn charge(&mut self, context: &Context, usage: Usage) {
        let cpu_ns = context.now.0 - core::mem::replace(&mut self.quantum_start, context.now).0;
        let usage = Usage { cpu_ns, io: core::mem::take(&mut self.uncharged_io), ..usage };
        let Some(task) = self.current.and_then(|id| self.by_id.get_mut(&id)) else { return };
        task.usage.add(usage);
        if let Some(process) = self.processes.get_mut(&task.process) {
            process.usage.add(usage);
        }
        self.usage.add(usage);
    }

    /// Returns what all threads have used, excluding the CPU time since they were last charged.
    pub(crate) fn total_usage(&self) -> Usage {
        self.usage
    }

    /// Returns the load averages over 1, 5 and 15 minutes, in units of [`LOAD_ONE`].
    pub(crate) fn load_averages(&self) -> [u64; 3] {
        self.load.get()
    }

    #[inline]
    pub(crate) fn update_load(&mut self, context: &Context) {
        if self.load.is_due(context.now) {
            self.load.update(context.now, self.runnable_count());
        }
    }

    /// Counts a read (`direction` 0) or a write (1) of the running task.
    #[inline]
    pub(crate) fn count_io(&mut self, direction: usize, bytes: u64) {
        self.uncharged_io.calls[direction] += 1;
        self.uncharged_io.bytes[direction] = self.uncharged_io.bytes[direction].wrapping_add(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_average_rises_and_decays() {
        let mut load = LoadAverage::default();
        load.update(VirtTime(60 * NS_PER_SECOND), 1);
        assert_eq!(load.get().map(|average| average * 100 / LOAD_ONE), [63, 18, 6]);
        load.update(VirtTime(u64::MAX), 0);
        assert_eq!(load.get(), [0; 3]);
    }
}

//! The `unsafe` code that the host process runs too.

pub mod file_mapping;
pub mod shared_memory;

use std::time::Duration;

/// Returns the CPU time of the process `pid`, or of the calling thread. Returns zero for a process that has exited.
pub fn cpu_time(pid: Option<u32>) -> Duration {
    // This is Linux's `MAKE_PROCESS_CPUCLOCK(pid, CPUCLOCK_SCHED)`. clock_getcpuclockid(3) would add a syscall.
    let clock = pid.map_or(libc::CLOCK_THREAD_CPUTIME_ID, |pid| (!pid << 3 | 2).cast_signed());
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the function only writes to its last argument.
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Returns `CLOCK_MONOTONIC`, which all processes of a replica share, in nanoseconds.
#[inline]
pub fn monotonic_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the function only writes to its last argument.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut time) };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// How the host's scheduler treats a thread.
#[derive(Clone, Copy, Debug)]
pub enum SchedulingHint {
    /// A short time slice. Since Linux 6.12, such a thread preempts others when it wakes.
    Urgent,
    /// `SCHED_BATCH`: the thread never preempts the one that has woken it.
    Batch,
    /// Like `Batch`, with a long time slice. Since Linux 6.12, other threads preempt such a thread when they wake. Its
    /// share of the CPU stays the same.
    Background,
}

/// Applies a hint to the process `pid` or to the calling thread, unless the operator has chosen a policy. Source:
/// sched_setattr(2).
pub fn set_scheduling_hint(pid: Option<u32>, hint: SchedulingHint) {
    const MIN_SLICE_NS: u64 = 100_000;
    // The default is at most 3 ms.
    const LONG_SLICE_NS: u64 = 10_000_000;
    let pid = pid.unwrap_or(0);
    // SAFETY: zero is valid for all fields, and the kernel accesses at most `size` bytes.
    unsafe {
        let mut attributes = std::mem::zeroed::<libc::sched_attr>();
        let size = size_of::<libc::sched_attr>();
        // The policy of this thread is the operator's. A worker has changed its own.
        if libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size, 0) == 0
            && attributes.sched_policy == libc::SCHED_OTHER as u32
        {
            (attributes.sched_policy, attributes.sched_runtime) = match hint {
                SchedulingHint::Urgent => (libc::SCHED_OTHER as u32, MIN_SLICE_NS),
                SchedulingHint::Batch => (libc::SCHED_BATCH as u32, 0),
                SchedulingHint::Background => (libc::SCHED_BATCH as u32, LONG_SLICE_NS),
            };
            libc::syscall(libc::SYS_sched_setattr, pid, &raw const attributes, 0);
        }
    }
}

/// Returns the time slice of the process `pid`, with which tests check [`set_scheduling_hint`].
pub fn time_slice(pid: u32) -> Duration {
    // SAFETY: as in `set_scheduling_hint`.
    unsafe {
        let mut attributes = std::mem::zeroed::<libc::sched_attr>();
        let size = size_of::<libc::sched_attr>();
        let result = libc::syscall(libc::SYS_sched_getattr, pid, &raw mut attributes, size, 0);
        assert_eq!(result, 0, "cannot read the scheduling attributes of process {pid}");
        Duration::from_nanos(attributes.sched_runtime)
    }
}

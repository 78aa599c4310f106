//! The host's clock. The replication loop gets its time only from this module.
//!
//! The clock keeps running while the host is suspended. A replica therefore notices the gap after a resume, and checks
//! with the shared store that it is still the primary before it releases any output.

use pollux_replication::HostTime;
use rustix::time::{ClockId, clock_gettime};

/// Converts `at` to milliseconds since the Unix epoch, using the current setting of the host's wall clock.
#[must_use]
pub fn wall_ms(at: HostTime) -> u64 {
    let t = clock_gettime(ClockId::Realtime);
    let wall_ns = i128::from(t.tv_sec) * 1_000_000_000 + i128::from(t.tv_nsec);
    let then_ns = wall_ns - i128::from(now().0) + i128::from(at.0);
    u64::try_from(then_ns / 1_000_000).unwrap_or(0)
}

/// Returns `CLOCK_BOOTTIME` in nanoseconds. Values are comparable between processes on one host.
#[must_use]
pub fn now() -> HostTime {
    let t = clock_gettime(ClockId::Boottime);
    HostTime((t.tv_sec as u64) * 1_000_000_000 + t.tv_nsec as u64)
}

/// Returns the CPU time of this process, in nanoseconds.
pub fn process_cpu_time_ns() -> u64 {
    let t = clock_gettime(ClockId::ProcessCPUTime);
    (t.tv_sec as u64) * 1_000_000_000 + t.tv_nsec as u64
}

/// Returns the CPU time of the calling thread, in nanoseconds.
pub fn thread_cpu_time_ns() -> u64 {
    let t = clock_gettime(ClockId::ThreadCPUTime);
    (t.tv_sec as u64) * 1_000_000_000 + t.tv_nsec as u64
}

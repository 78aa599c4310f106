//! Tells from another thread whether the guest process is stalled: stopped by a signal or a debugger, frozen by its
//! cgroup, or blocked in the host's kernel. The thread that drives the machine cannot tell, because it may be blocked
//! too.
//!
//! Invariant: a guest that is idle, that computes, or that waits for a CPU is never reported as stalled.
//!
//! Source: proc_pid_stat(5).

use rustix::process::{Pid, Signal, kill_process};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// The exchanges with the guest process, as the thread that drives the machine counts them.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    pub(crate) responses: AtomicU64,
    /// Waits for a response that have timed out.
    pub(crate) timeouts: AtomicU64,
    /// The worker that holds the token, or 0.
    pub(crate) pid: AtomicU32,
}

#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    /// The state letter of the process.
    state: char,
    cpu_ticks: u64,
    responses: u64,
    timeouts: u64,
}

impl Sample {
    fn is_stalled_since(&self, previous: &Self) -> bool {
        let is_awaited = self.timeouts > previous.timeouts;
        let has_progressed = self.responses > previous.responses || self.cpu_ticks != previous.cpu_ticks;
        !has_progressed && (matches!(self.state, 'T' | 't') || (is_awaited && self.state != 'R'))
    }
}

/// Samples the progress of a guest process.
#[derive(Debug)]
pub struct ProgressProbe {
    activity: Arc<Activity>,
    previous: Sample,
}

impl ProgressProbe {
    pub(crate) fn new(activity: Arc<Activity>) -> Self {
        Self { activity, previous: Sample::default() }
    }

    /// Returns whether the process has been stalled since the previous call. Calls must be at least 100 ms apart,
    /// because the kernel counts CPU time in units of 10 ms.
    pub fn poll_stalled(&mut self) -> bool {
        let Some(sample) = self.sample() else { return false };
        sample.is_stalled_since(&std::mem::replace(&mut self.previous, sample))
    }

    /// Kills the process. A stalled one would not notice that its host process has exited.
    pub fn kill(&self) {
        if let Some(pid) = self.pid() {
            _ = kill_process(pid, Signal::KILL);
        }
    }

    fn pid(&self) -> Option<Pid> {
        Pid::from_raw(self.activity.pid.load(Ordering::Relaxed) as i32)
    }

    fn sample(&self) -> Option<Sample> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.pid()?.as_raw_nonzero())).ok()?;
        // The fields after the name, which may contain any character: state is the first, utime and stime the 12th and 13th.
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
        Some(Sample {
            state: fields.next()?.chars().next()?,
            cpu_ticks: fields.skip(10).take(2).filter_map(|ticks| ticks.parse::<u64>().ok()).sum(),
            responses: self.activity.responses.load(Ordering::Relaxed),
            timeouts: self.activity.timeouts.load(Ordering::Relaxed),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stopped_or_blocked_process_is_stalled() {
        let idle = Sample { state: 'S', ..Sample::default() };
        let awaited = Sample { timeouts: 20, ..idle };
        for (description, sample, is_stalled) in [
            ("idle", idle, false),
            ("stopped while idle", Sample { state: 'T', ..idle }, true),
            ("frozen", awaited, true),
            ("computing", Sample { cpu_ticks: 1, ..awaited }, false),
            ("waiting for a CPU", Sample { state: 'R', ..awaited }, false),
            ("slow", Sample { responses: 1, ..awaited }, false),
        ] {
            assert_eq!(sample.is_stalled_since(&idle), is_stalled, "{description}");
        }
    }
}

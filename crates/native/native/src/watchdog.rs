//! Warns about a thread that runs without a syscall while other work waits. No other thread runs until that thread
//! makes a syscall or is preempted.

use pollux_runner_interface::ipc::BusyThread;
use pollux_types::Icount;
use std::fmt;
use std::time::{Duration, Instant};

/// Delay before the first warning. It doubles for each later warning.
const FIRST_WARNING_DELAY: Duration = Duration::from_secs(2);

#[derive(PartialEq, Eq, Debug)]
pub(crate) struct StallWarning {
    busy_thread: BusyThread,
    duration: Duration,
}

impl fmt::Display for StallWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BusyThread { thread, name, pc } = &self.busy_thread;
        let name: String = name.chars().filter(|character| !character.is_control()).take(16).collect();
        let seconds = self.duration.as_secs();
        write!(
            f,
            "thread {thread} ({name}) has run for {seconds} s without a syscall, at {pc:#x}, and is \
             blocking other work; see docs/internals/native.md"
        )
    }
}

/// Detects stalls in one machine.
#[derive(Debug, Default)]
pub(crate) struct Watchdog {
    /// The step (syscall and trap count) at which the stall began, its start time, and the duration that triggers the
    /// next warning.
    stall: Option<(Icount, Instant, Duration)>,
}

impl Watchdog {
    /// Records the end of a run, and returns a warning if one is due.
    pub(crate) fn observe(
        &mut self,
        step: Icount,
        busy_thread: Option<BusyThread>,
        now: Instant,
    ) -> Option<StallWarning> {
        let Some(busy_thread) = busy_thread else {
            self.stall = None;
            return None;
        };
        match &mut self.stall {
            Some((at, started, next)) if *at == step => {
                let duration = now.saturating_duration_since(*started);
                (duration >= *next).then(|| {
                    *next = duration * 2;
                    StallWarning { busy_thread, duration }
                })
            }
            stall => {
                *stall = Some((step, now, FIRST_WARNING_DELAY));
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_back_off_exponentially() {
        let busy_thread = BusyThread { thread: 7, name: "spin\n".into(), pc: 0x40_1000 };
        let mut watchdog = Watchdog::default();
        let started = Instant::now();
        let mut observe = |step, seconds, busy_thread| {
            watchdog.observe(Icount(step), busy_thread, started + Duration::from_secs(seconds))
        };
        let warning: Vec<u64> = (0..20).filter(|&at| observe(5, at, Some(busy_thread.clone())).is_some()).collect();
        assert_eq!(warning, [2, 4, 8, 16]);
        // A new step, or the end of contention, resets the timer.
        assert_eq!(observe(6, 40, Some(busy_thread.clone())), None);
        assert_eq!(observe(6, 41, None), None);
        assert_eq!(observe(6, 60, Some(busy_thread.clone())), None);
        let warning = observe(6, 63, Some(busy_thread)).expect("warn after three seconds").to_string();
        assert!(warning.starts_with("thread 7 (spin) has run for 3 s without a syscall, at 0x401000"));
    }
}

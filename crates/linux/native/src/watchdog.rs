//! Names a thread that computes, without a system call, while others wait: nobody else of its machine runs until it makes one.

use pollux_types::Icount;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::{Duration, Instant};

/// When it is first said. After that, each time twice as late.
const FIRST: Duration = Duration::from_secs(2);

/// A thread that was interrupted amid its work.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Computing {
    /// Its number, and its name.
    pub(crate) thread: u32,
    pub(crate) name: String,
    /// Where it was.
    pub(crate) pc: u64,
}

/// What is said.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Told {
    computing: Computing,
    since: Duration,
}

impl fmt::Display for Told {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Computing { thread, name, pc } = &self.computing;
        let name: String = name.chars().filter(|letter| !letter.is_control()).take(16).collect();
        let seconds = self.since.as_secs();
        write!(
            f,
            "thread {thread} ({name}) has computed for {seconds} s without a system call, at {pc:#x}, and others wait: docs/native.md, \"A thread that computes\""
        )
    }
}

/// Looks at one machine.
#[derive(Debug, Default)]
pub(crate) struct Watchdog {
    /// The step behind which somebody computes, since when, and when that is said next.
    found: Option<(Icount, Instant, Duration)>,
}

impl Watchdog {
    /// A run has ended. `computing`: amid somebody's work, for whom others wait.
    pub(crate) fn look(&mut self, step: Icount, computing: Option<Computing>, now: Instant) -> Option<Told> {
        let Some(computing) = computing else {
            self.found = None;
            return None;
        };
        match &mut self.found {
            Some((at, begun, next)) if *at == step => {
                let since = now.saturating_duration_since(*begun);
                (since >= *next).then(|| {
                    *next = since * 2;
                    Told { computing, since }
                })
            }
            found => {
                *found = Some((step, now, FIRST));
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_computes_while_others_wait_is_named_ever_more_seldom() {
        let computing = Computing { thread: 7, name: "spin\n".into(), pc: 0x40_1000 };
        let (mut dog, begun) = (Watchdog::default(), Instant::now());
        let mut look = |step, seconds, computing| {
            dog.look(Icount(step), computing, begun + Duration::from_secs(seconds))
        };
        let told: Vec<u64> = (0..20).filter(|&at| look(5, at, Some(computing.clone())).is_some()).collect();
        assert_eq!(told, [2, 4, 8, 16]);
        // A step, or nobody who waits, and it begins anew.
        assert_eq!(look(6, 40, Some(computing.clone())), None);
        assert_eq!(look(6, 41, None), None);
        assert_eq!(look(6, 60, Some(computing.clone())), None);
        let told = look(6, 63, Some(computing)).expect("three seconds").to_string();
        assert!(told.starts_with("thread 7 (spin) has computed for 3 s without a system call, at 0x401000"));
    }
}

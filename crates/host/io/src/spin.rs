//! Polls for a short time before the replication loop sleeps, while that has lately paid.
//!
//! Waking an idle core takes longer than a nearby client or backup needs to respond. If no core is free, the response
//! does not come in time, and the loop stops polling. Source: Linux's `Documentation/virt/kvm/halt-polling.rst`.

use std::time::{Duration, Instant};

/// How long a wait polls before it sleeps.
const SPIN_TIME: Duration = Duration::from_micros(50);
/// After a miss, so many waits sleep at once as two to the power of the recent misses, which have this limit.
const MAX_MISSES: u32 = 10;

/// The recent success of the polling.
#[derive(Debug, Default)]
pub(crate) struct Spinner {
    /// Rises with each spin that found no input in time, and falls with each that did.
    misses: u32,
    waits_to_skip: u32,
}

impl Spinner {
    /// Calls `poll`, which must not block, until it returns true or the time is up. Returns whether it has; if not, the
    /// caller sleeps for `timeout`.
    pub(crate) fn spin(&mut self, timeout: Duration, mut poll: impl FnMut() -> bool) -> bool {
        if self.waits_to_skip > 0 || timeout < 4 * SPIN_TIME {
            self.waits_to_skip = self.waits_to_skip.saturating_sub(1);
            return false;
        }
        let start = Instant::now();
        let mut has_input = false;
        while !has_input && start.elapsed() < SPIN_TIME {
            has_input = poll();
        }
        // Input that is found much later means that another thread has needed this core.
        if has_input && start.elapsed() < 4 * SPIN_TIME {
            self.misses = self.misses.saturating_sub(1);
        } else {
            self.misses = (self.misses + 2).min(MAX_MISSES);
            self.waits_to_skip = 1 << self.misses;
        }
        has_input
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loop_without_input_rarely_spins() {
        let mut spinner = Spinner::default();
        let mut has_polled = || {
            let mut polls = 0;
            spinner.spin(Duration::MAX, || {
                polls += 1;
                false
            });
            polls > 0
        };
        let polled: u32 = (0..10_000).map(|_| u32::from(has_polled())).sum();
        assert!((1..15).contains(&polled));
    }
}

//! Decides whether a checkpoint waits for further responses, as a database's commit waits for further transactions.
//!
//! Clients that wait for each response form two groups: one is in the checkpoint in flight, and the other waits for the
//! next. Each request then takes two checkpoints. If the next checkpoint waits until the first group has sent its requests
//! again, the groups merge, and each request takes one. Waiting only delays clients that send at their own pace. They
//! are recognised by the responses that still arise during a checkpoint, and are delayed exponentially less often.
//!
//! Invariant: a wait ends at most [`MAX_WAIT`] after the previous checkpoint, and never outlasts that one's duration.
//!
//! Source: DeWitt et al., "Implementation Techniques for Main Memory Database Systems" (1984), 5.2.

use core::time::Duration;
use pollux_protocol::HostTime;

const MAX_WAIT: Duration = Duration::from_millis(8);
/// One client alone can cause fewer frames.
const MIN_GROUP_FRAMES: usize = 3;
/// A wait has failed if the frames that arise during its checkpoint exceed this fraction of those in it.
const LATE_FRAMES_DIVISOR: usize = 3;
/// After a failure, so many checkpoints do not wait as two to the power of the failures in a row, which have this limit.
const MAX_FAILURES: u32 = 8;

#[derive(Clone, Copy, Debug)]
struct Wait {
    /// The wait ends when the guest has sent so many frames since the previous checkpoint began.
    frames: usize,
    /// It also ends when the guest has sent none for `max_gap` since `active_at`, and at `deadline`.
    active_at: HostTime,
    max_gap: Duration,
    deadline: HostTime,
}

/// The frames of the last checkpoint and of the next one.
#[derive(Debug, Default)]
pub(crate) struct GroupCommit {
    /// The frames since the last checkpoint began, and those in it.
    waiting_frames: usize,
    carried_frames: usize,
    /// Set from one commit to the next, if the checkpoint between them waits.
    wait: Option<Wait>,
    failures: u32,
    checkpoints_to_skip: u32,
}

impl GroupCommit {
    /// Records that the guest has sent `count` frames.
    pub(crate) fn handle_frames(&mut self, now: HostTime, count: usize) {
        self.waiting_frames += count;
        if let Some(wait) = &mut self.wait {
            wait.active_at = now;
        }
    }

    /// Records that a checkpoint has begun.
    pub(crate) fn handle_begin(&mut self) {
        self.carried_frames = core::mem::take(&mut self.waiting_frames);
    }

    /// Records that the backups have acknowledged a checkpoint, `duration` after it began.
    pub(crate) fn handle_commit(&mut self, now: HostTime, duration: Duration) {
        if self.wait.take().is_some() {
            if self.waiting_frames * LATE_FRAMES_DIVISOR > self.carried_frames {
                self.checkpoints_to_skip = (1 << self.failures) - 1;
                self.failures = MAX_FAILURES.min(self.failures + 1);
            } else {
                self.failures = 0;
            }
        }
        let frames = self.carried_frames + self.waiting_frames;
        if self.checkpoints_to_skip > 0 {
            self.checkpoints_to_skip -= 1;
        } else if frames >= MIN_GROUP_FRAMES {
            let max_wait = duration.min(MAX_WAIT);
            self.wait = Some(Wait { frames, active_at: now, max_gap: max_wait / 2, deadline: now.after(max_wait) });
        }
    }

    /// Returns the time before which the next checkpoint should not begin, if there is one. No checkpoint may be in flight.
    pub(crate) fn wait_end(&self) -> Option<HostTime> {
        let wait = self.wait.filter(|wait| self.waiting_frames < wait.frames)?;
        Some(wait.deadline.min(wait.active_at.after(wait.max_gap)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::collections::VecDeque;

    const CHECKPOINT_US: u64 = 2000;
    /// The time that the guest needs for a request.
    const SERVICE_US: u64 = 50;
    const SIMULATED_US: u64 = 4_000_000;

    #[derive(Debug, Default)]
    struct Counts {
        responses: usize,
        checkpoints: usize,
        /// The checkpoints that have begun later than they could have.
        delayed: usize,
    }

    /// Serves requests that arrive at the times in `requests`, in microseconds. With `is_closed_loop`, each response causes
    /// another request.
    fn simulate(mut requests: VecDeque<u64>, is_closed_loop: bool) -> Counts {
        let mut group = GroupCommit::default();
        let mut counts = Counts::default();
        let mut commit_at = None;
        let mut is_delayed = false;
        for us in (0..SIMULATED_US).step_by(SERVICE_US as usize) {
            let now = HostTime(us * 1000);
            if requests.pop_front_if(|at| *at <= us).is_some() {
                group.handle_frames(now, 1);
            }
            if commit_at.take_if(|at| *at <= us).is_some() {
                counts.responses += group.carried_frames;
                if is_closed_loop {
                    requests.extend(core::iter::repeat_n(us + 4 * SERVICE_US, group.carried_frames));
                }
                group.handle_commit(now, Duration::from_micros(CHECKPOINT_US));
            }
            if commit_at.is_some() || group.waiting_frames == 0 {
                continue;
            }
            if group.wait_end().is_some_and(|end| now < end) {
                is_delayed = true;
                continue;
            }
            group.handle_begin();
            commit_at = Some(us + CHECKPOINT_US);
            counts.checkpoints += 1;
            counts.delayed += usize::from(core::mem::take(&mut is_delayed));
        }
        counts
    }

    #[test]
    fn clients_that_wait_for_responses_share_one_checkpoint() {
        for clients in [3, 4, 16] {
            let counts = simulate(core::iter::repeat_n(0, clients).collect(), true);
            assert!(counts.responses * 100 >= counts.checkpoints * clients * 99, "{clients} clients: {counts:?}");
        }
    }

    #[test]
    fn single_client_is_never_delayed() {
        let counts = simulate([0].into(), true);
        assert!(counts.checkpoints > 1000 && counts.delayed == 0, "{counts:?}");
    }

    #[test]
    fn clients_with_their_own_pace_are_rarely_delayed() {
        for interval_us in [100, 500, 1000, 1500, 5000] {
            let counts = simulate((0..SIMULATED_US).step_by(interval_us).collect(), false);
            assert!(counts.delayed * 100 <= counts.checkpoints, "a request each {interval_us} µs: {counts:?}");
        }
    }

    #[test]
    fn wait_is_bounded_while_frames_continue() {
        let mut group = GroupCommit::default();
        group.handle_frames(HostTime(0), 1000);
        group.handle_begin();
        group.handle_commit(HostTime(0), Duration::from_secs(1));
        assert_eq!(group.wait_end(), Some(HostTime(0).after(MAX_WAIT / 2)));
        group.handle_frames(HostTime(0).after(MAX_WAIT), 1);
        assert_eq!(group.wait_end(), Some(HostTime(0).after(MAX_WAIT)));
    }
}

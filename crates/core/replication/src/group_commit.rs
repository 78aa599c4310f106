//! Decides whether a checkpoint waits for further responses, as a database's commit waits for further transactions.
//!
//! The first response would start a checkpoint while the guest still has the other clients' requests. Each response would
//! then cost one pause, however many clients there are. A busy guest therefore runs for a multiple of its last pause first.
//!
//! A guest with several CPUs also waits for frames. Clients that wait for each response form two groups: one is in the
//! checkpoint in flight, and the other waits for the next. Each request then takes two checkpoints. If the next checkpoint
//! waits until the first group has sent its requests again, the groups merge, and each request takes one. A wait *fails* if
//! it gains no frame, as with a single client, or if many frames still arise during its checkpoint, as with open-loop
//! clients. Failures make waits exponentially rarer.
//!
//! Invariant: a wait for frames ends at most [`MAX_WAIT`] after the previous checkpoint, and never outlasts that one's
//! duration. A wait for a busy guest ends at most [`MAX_BUSY_WAIT`] after the previous pause.
//!
//! Source: DeWitt et al., "Implementation Techniques for Main Memory Database Systems" (1984), 5.2.

use core::time::Duration;
use pollux_protocol::HostTime;

const MAX_WAIT: Duration = Duration::from_millis(8);
/// A busy guest runs for this multiple of its last pause before the next one, up to a limit.
const BUSY_FACTOR: u32 = 3;
const MAX_BUSY_WAIT: Duration = Duration::from_millis(50);
/// Fewer frames are usually the response and the acknowledgement for one client.
const MIN_GROUP_FRAMES: usize = 3;
/// A wait has failed if the frames that arise during its checkpoint exceed this fraction of those in it.
const LATE_FRAMES_DIVISOR: usize = 3;
/// With n recent failures, another one makes the next 2^n - 1 checkpoints begin at once. This is the limit of n.
const MAX_FAILURES: u32 = 8;

#[derive(Clone, Copy, Debug)]
struct Wait {
    /// The wait ends when the guest has sent so many frames since the previous checkpoint began.
    frames: usize,
    /// The frames with which the checkpoint would have begun without the wait, or 0 until there are any.
    initial_frames: usize,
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
    /// Rises with each wait that fails, and falls with each that succeeds.
    failures: u32,
    checkpoints_to_skip: u32,
    /// See [`BUSY_FACTOR`].
    busy_wait_end: HostTime,
}

impl GroupCommit {
    /// Records that the guest has sent `count` frames.
    pub(crate) fn handle_frames(&mut self, now: HostTime, count: usize) {
        self.waiting_frames += count;
        let Some(wait) = &mut self.wait else { return };
        wait.active_at = now;
        if wait.initial_frames > 0 {
            return;
        }
        wait.initial_frames = count;
        if count >= wait.frames || now >= wait.deadline {
            // Nothing is delayed, so this is neither a success nor a failure.
            self.wait = None;
        }
    }

    /// Records that a checkpoint has begun.
    pub(crate) fn handle_begin(&mut self) {
        self.carried_frames = core::mem::take(&mut self.waiting_frames);
    }

    /// Records that the guest continues after a checkpoint's `pause`.
    pub(crate) fn handle_resume(&mut self, now: HostTime, pause: Duration) {
        self.busy_wait_end = now.after((pause * BUSY_FACTOR).min(MAX_BUSY_WAIT));
    }

    /// Records that the backups have acknowledged a checkpoint, `duration` after it began.
    pub(crate) fn handle_commit(&mut self, now: HostTime, duration: Duration) {
        if let Some(wait) = self.wait.take()
            && self.carried_frames > 0
        {
            let has_gained = self.carried_frames > wait.initial_frames;
            if !has_gained || self.waiting_frames * LATE_FRAMES_DIVISOR > self.carried_frames {
                self.checkpoints_to_skip = (1 << self.failures) - 1;
                self.failures = MAX_FAILURES.min(self.failures + 1);
            } else {
                self.failures = self.failures.saturating_sub(1);
            }
        }
        let frames = self.carried_frames + self.waiting_frames;
        if self.checkpoints_to_skip > 0 {
            self.checkpoints_to_skip -= 1;
        } else if frames >= MIN_GROUP_FRAMES && self.carried_frames > 0 {
            let max_wait = duration.min(MAX_WAIT);
            self.wait = Some(Wait {
                frames,
                initial_frames: self.waiting_frames,
                active_at: now,
                max_gap: max_wait / 2,
                deadline: now.after(max_wait),
            });
        }
    }

    /// Returns the time before which the next checkpoint should not begin, if there is one. No checkpoint may be in flight.
    pub(crate) fn wait_end(&self) -> Option<HostTime> {
        let wait = self.wait.filter(|wait| self.waiting_frames < wait.frames)?;
        Some(wait.deadline.min(wait.active_at.after(wait.max_gap)))
    }

    /// The same while the guest has work.
    pub(crate) fn busy_wait_end(&self) -> HostTime {
        self.busy_wait_end.max(self.wait_end().unwrap_or_default())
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
            if requests.front().is_some_and(|at| *at <= us) {
                requests.pop_front();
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
    fn single_client_with_responses_of_different_sizes_is_rarely_delayed() {
        let mut group = GroupCommit::default();
        let mut now = HostTime(0);
        let mut delayed = 0;
        for frames in [3, 3, 1].repeat(2000) {
            group.handle_frames(now, frames);
            delayed += usize::from(group.wait_end().is_some_and(|end| now < end));
            group.handle_begin();
            now = now.after(Duration::from_micros(CHECKPOINT_US));
            group.handle_commit(now, Duration::from_micros(CHECKPOINT_US));
        }
        assert!(delayed <= 60, "{delayed} of 6,000 checkpoints");
    }

    #[test]
    fn open_loop_clients_are_rarely_delayed() {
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
        group.handle_frames(HostTime(0).after(MAX_WAIT * 3 / 4), 1);
        assert_eq!(group.wait_end(), Some(HostTime(0).after(MAX_WAIT)));
    }
}

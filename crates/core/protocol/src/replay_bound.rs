//! Bounds the time that a backup needs to finish its log, and so the pause of a takeover.
//!
//! [`crate::lag`] limits the primary's CPU time. That is not enough for a backup with a slow disk: a guest that syncs
//! each request needs almost no CPU time to outrun it. The primary therefore also counts the disk requests that the guest
//! has seen complete and the backup has not performed. The backup measures how long one request takes. The product of
//! both is the *disk backlog*.
//!
//! Rule: while the disk backlog exceeds its budget, the guest gets one completion for every two that the backup performs.
//! The guest is thus never stopped for longer than two requests take, and the backlog shrinks.
//!
//! A disk that suddenly becomes a thousand times slower leaves a backlog far above the budget. The backup is then
//! [`BackupPace::Behind`] until it has caught up, and the cluster does not call the workload protected.

use crate::types::HostTime;
use alloc::collections::VecDeque;
use core::hash::{Hash, Hasher};
use core::time::Duration;
use pollux_types::Lsn;

/// How many requests the backup must perform for each one that the guest gets beyond the budget.
const REQUESTS_PER_COMPLETION: u32 = 2;
/// A backup is behind once it has exceeded the bound for this multiple of the bound, and until it has kept the bound for
/// the second multiple.
const BEHIND_AFTER: u32 = 1;
const RECOVERED_AFTER: u32 = 3;
/// A backup limits the workload once the budget has been exceeded again and again for this multiple of the bound, with no
/// break longer than [`RECOVERED_AFTER`].
const LIMITING_AFTER: u32 = 10;

/// The average covers between half of this many requests and all of them.
const MAX_SAMPLES: u32 = 64;
/// Two slow groups of this many requests in a row show that the disk has become slow, long before the average does.
const GROUP_SIZE: u32 = 4;
/// A longer time between two observations is a pause of the process, and says nothing about the disk.
const MAX_OBSERVATION_INTERVAL: Duration = Duration::from_millis(100);
/// A disk that is faster than this is reported as needing no time.
const MIN_REPORTED_LATENCY: Duration = Duration::from_micros(100);
/// The shortest time between two reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(20);

/// How a backup fails to keep up with its primary.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum BackupPace {
    /// It keeps the bound only because the guest's disk requests are persistently delayed.
    Limiting,
    /// A takeover would replay for longer than [`crate::ProtocolConfig::max_replay`].
    Behind,
}

/// Measures on a backup how long its disks need for one request: their busy time divided by their completions.
#[derive(Clone, Debug, Default)]
pub struct DiskTimer {
    busy_time: Duration,
    completions: u32,
    /// The busy time of the incomplete group of requests, and of the two groups before it.
    group_time: Duration,
    last_groups: [Duration; 2],
    /// The busy time since the last completion.
    wait: Duration,
    /// The time of the last observation, if a request was in progress then.
    busy_at: Option<HostTime>,
    reported: Duration,
    reported_at: HostTime,
}

impl DiskTimer {
    /// Records whether a request is in progress. Call this at the end of each iteration.
    pub fn observe(&mut self, now: HostTime, is_busy: bool) {
        if let Some(busy_at) = self.busy_at {
            let elapsed = now.since(busy_at).min(MAX_OBSERVATION_INTERVAL);
            self.busy_time += elapsed;
            self.group_time += elapsed;
            self.wait += elapsed;
        }
        self.busy_at = is_busy.then_some(now);
    }

    /// Records that a request has completed.
    pub fn handle_completion(&mut self) {
        self.wait = Duration::ZERO;
        self.completions += 1;
        if self.completions.is_multiple_of(GROUP_SIZE) {
            self.last_groups = [self.last_groups[1], self.group_time];
            self.group_time = Duration::ZERO;
        }
        if self.completions >= MAX_SAMPLES {
            self.completions /= 2;
            self.busy_time /= 2;
        }
    }

    /// Returns for how long the disks have been busy without a completion.
    #[must_use]
    pub fn wait(&self) -> Duration {
        self.wait
    }

    /// Returns the time for one request, if it differs by more than half from what the primary knows.
    pub fn poll_report(&mut self, now: HostTime) -> Option<Duration> {
        if now.since(self.reported_at) < REPORT_INTERVAL {
            return None;
        }
        let average = self.busy_time / self.completions.max(1);
        let recent = self.last_groups[0].min(self.last_groups[1]) / GROUP_SIZE;
        let mut latency = average.max(recent);
        if latency < MIN_REPORTED_LATENCY {
            latency = Duration::ZERO;
        }
        let is_slower = latency > self.reported * 5 / 4;
        let is_faster = latency < self.reported / 2;
        if !is_slower && !is_faster {
            return None;
        }
        self.reported = latency;
        self.reported_at = now;
        Some(latency)
    }

    /// Makes the next report happen, for a new primary.
    pub fn forget_report(&mut self) {
        self.reported = Duration::ZERO;
    }
}

/// A condition that has been seen again and again.
#[derive(Clone, Copy, Debug)]
struct Episode {
    first_at: HostTime,
    last_at: HostTime,
}

impl Episode {
    fn extended(episode: Option<Self>, now: HostTime) -> Self {
        Self { first_at: episode.map_or(now, |episode| episode.first_at), last_at: now }
    }

    fn duration(self) -> Duration {
        self.last_at.since(self.first_at)
    }
}

/// What the primary knows about the rest of one backup's replay.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReplayBacklog {
    /// For each completion that the backup has not performed, the first record that includes it.
    completions: VecDeque<Lsn>,
    request_time: Duration,
    /// The requests that the backup has performed since the guest last got a completion.
    performed: u32,
    /// When the guest was last entitled to a completion beyond the budget.
    entitled_at: HostTime,
    /// Since when the backup has lacked requests without performing any.
    waiting_since: Option<HostTime>,
    over_bound: Option<Episode>,
    over_budget: Option<Episode>,
}

impl Hash for ReplayBacklog {
    /// Ignores the measurements. The model checker has no disks.
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl ReplayBacklog {
    pub(crate) fn set_request_time(&mut self, request_time: Duration) {
        self.request_time = request_time;
    }

    /// Records that the guest gets a completion, which the backup has performed once it has executed `lsn`.
    pub(crate) fn handle_completion(&mut self, lsn: Lsn) {
        self.completions.push_back(lsn);
        self.performed = self.performed.saturating_sub(REQUESTS_PER_COMPLETION);
    }

    pub(crate) fn handle_executed(&mut self, executed: Lsn) {
        while self.completions.front().is_some_and(|lsn| *lsn <= executed) {
            self.completions.pop_front();
            self.waiting_since = None;
            // A long time within the budget must not allow a burst beyond it.
            self.performed = (self.performed + 1).min(REQUESTS_PER_COMPLETION);
        }
    }

    /// Assumes that the backup performs requests at its measured speed. One that installs a checkpoint reports its
    /// progress only at the end.
    pub(crate) fn estimate_progress(&mut self, now: HostTime) {
        if now.since(self.entitled_at) >= self.request_time.saturating_mul(REQUESTS_PER_COMPLETION) {
            self.performed = REQUESTS_PER_COMPLETION;
        }
        if self.performed == REQUESTS_PER_COMPLETION {
            self.entitled_at = now;
        }
    }

    /// Returns for how long the backup has lacked requests without performing any, as of the last [`Self::observe`].
    pub(crate) fn waiting_time(&self, now: HostTime) -> Duration {
        self.waiting_since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Returns how long the backup's disks need for the requests that they lack.
    pub(crate) fn disk_time(&self) -> Duration {
        self.request_time.saturating_mul(u32::try_from(self.completions.len()).unwrap_or(u32::MAX))
    }

    /// Returns whether the guest may get another completion.
    pub(crate) fn admits_completion(&self, budget: Duration) -> bool {
        self.disk_time() <= budget || self.performed >= REQUESTS_PER_COMPLETION
    }

    /// Returns whether `count` more completions are all within the budget.
    pub(crate) fn has_budget_for(&self, count: usize, budget: Duration) -> bool {
        let added = self.request_time.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
        self.disk_time().saturating_add(added) <= budget
    }

    /// Updates the verdict. `excess` is the rest of the replay, without what the strategy itself leaves to a takeover.
    pub(crate) fn observe(&mut self, now: HostTime, excess: Duration, is_over_budget: bool, bound: Duration) {
        if !self.completions.is_empty() {
            self.waiting_since.get_or_insert(now);
        }
        if excess > bound {
            self.over_bound = Some(Episode::extended(self.over_bound, now));
        } else if self.pace(bound) != Some(BackupPace::Behind) {
            self.over_bound = None;
        }
        if is_over_budget {
            self.over_budget = Some(Episode::extended(self.over_budget, now));
        }
        let has_ended = |episode: &mut Episode| now.since(episode.last_at) > bound * RECOVERED_AFTER;
        self.over_bound.take_if(has_ended);
        self.over_budget.take_if(has_ended);
    }

    /// Returns `None` if the backup keeps up.
    pub(crate) fn pace(&self, bound: Duration) -> Option<BackupPace> {
        if self.over_bound.is_some_and(|episode| episode.duration() >= bound * BEHIND_AFTER) {
            Some(BackupPace::Behind)
        } else if self.over_budget.is_some_and(|episode| episode.duration() >= bound * LIMITING_AFTER) {
            Some(BackupPace::Limiting)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUND: Duration = Duration::from_secs(1);
    const BUDGET: Duration = Duration::from_millis(500);

    /// A guest that wants a completion every millisecond, and a backup that performs one request at a time.
    #[derive(Default)]
    struct Pair {
        now_ms: u64,
        backlog: ReplayBacklog,
        timer: DiskTimer,
        delivered: u64,
        performed: u64,
        busy_ms: u64,
        delivered_at_ms: u64,
        longest_wait_ms: u64,
    }

    impl Pair {
        fn run(&mut self, seconds: u64, request_ms: u64) {
            for _ in 0..seconds * 1000 {
                self.now_ms += 1;
                let now = HostTime(self.now_ms * 1_000_000);
                if self.backlog.admits_completion(BUDGET) {
                    self.delivered += 1;
                    self.backlog.handle_completion(Lsn(self.delivered));
                    self.longest_wait_ms = self.longest_wait_ms.max(self.now_ms - self.delivered_at_ms);
                    self.delivered_at_ms = self.now_ms;
                }
                self.timer.observe(now, self.performed < self.delivered);
                self.busy_ms += u64::from(self.performed < self.delivered);
                if self.busy_ms >= request_ms {
                    self.busy_ms = 0;
                    self.performed += 1;
                    self.timer.handle_completion();
                    self.backlog.handle_executed(Lsn(self.performed));
                }
                if let Some(latency) = self.timer.poll_report(now) {
                    self.backlog.set_request_time(latency);
                }
                let disk_time = self.backlog.disk_time();
                self.backlog.observe(now, disk_time, disk_time > BUDGET, BOUND);
            }
        }

        fn replay_ms(&self, request_ms: u64) -> u64 {
            (self.delivered - self.performed) * request_ms
        }
    }

    #[test]
    fn backup_that_keeps_up_delays_nothing() {
        let mut pair = Pair::default();
        pair.run(20, 1);
        assert_eq!((pair.delivered, pair.backlog.pace(BOUND)), (20_000, None));
    }

    #[test]
    fn slow_disk_sets_the_pace_and_keeps_the_bound() {
        for request_ms in [2, 5, 20] {
            let mut pair = Pair::default();
            pair.run(5, 1);
            pair.run(20, request_ms);
            assert!(pair.replay_ms(request_ms) <= 1000, "{request_ms}: {}", pair.replay_ms(request_ms));
            assert!(pair.performed >= 5_000 + 20_000 / request_ms * 9 / 10, "the backup's disk stays busy");
            assert_eq!(pair.backlog.pace(BOUND), Some(BackupPace::Limiting), "{request_ms}");
            pair.run(5, 1);
            pair.backlog.set_request_time(Duration::ZERO);
            pair.run(5, 0);
            assert_eq!(pair.backlog.pace(BOUND), None, "{request_ms}");
        }
    }

    #[test]
    fn guest_continues_while_a_long_checkpoint_is_installed() {
        let mut backlog = ReplayBacklog::default();
        for lsn in 0..1000 {
            backlog.handle_completion(Lsn(lsn));
        }
        backlog.set_request_time(Duration::from_millis(25));
        for now_ms in 0..1000 {
            backlog.estimate_progress(HostTime(now_ms * 1_000_000));
            if backlog.admits_completion(BUDGET) {
                backlog.handle_completion(Lsn(1000));
            }
        }
        assert_eq!(backlog.completions.len(), 1019);
    }

    #[test]
    fn slowdown_is_known_after_a_few_requests() {
        let mut pair = Pair::default();
        pair.run(5, 1);
        pair.run(1, 80);
        assert!(pair.timer.reported >= Duration::from_millis(64), "{:?}", pair.timer.reported);
    }

    #[test]
    fn sudden_slowdown_is_reported_and_never_stops_the_guest() {
        let mut pair = Pair::default();
        pair.run(5, 1);
        pair.run(3, 500);
        assert_eq!(pair.backlog.pace(BOUND), Some(BackupPace::Behind));
        pair.run(300, 500);
        assert!(pair.replay_ms(500) <= 1000, "{}", pair.replay_ms(500));
        assert!(pair.longest_wait_ms <= 1000, "{}", pair.longest_wait_ms);
        assert_eq!(pair.backlog.pace(BOUND), Some(BackupPace::Limiting));
    }
}

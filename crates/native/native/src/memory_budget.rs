//! The decisions about a machine's memory limit. `machine::memory_limit` measures, and carries them out.

use std::time::{Duration, Instant};

const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// The workers' own memory grows by less than this between two checks. Far below the limit, up to `MAX_SKIPPED_CHECKS`
/// in a row therefore need not measure it, which takes several syscalls for each worker.
const WORKER_BYTES_PER_CHECK: u64 = 32 << 20;
const MAX_SKIPPED_CHECKS: u64 = 20;
/// After this many kills within `KILL_WINDOW`, as in a fork bomb, the whole workload is killed.
const MAX_KILLS: usize = 64;
const KILL_WINDOW: Duration = Duration::from_secs(60);
/// The caches may use this much beyond the limit, and a quarter of the limit.
const BASE_CACHE_BYTES: u64 = 32 << 20;
/// The workers may use this much beyond the limit.
const BASE_WORKER_BYTES: u64 = 16 << 20;
/// The workers' private pages may always take that and this fraction of the limit. Beyond it, the pool grows only while
/// as much stays free, and shrinks before a process is killed.
const WORKER_DIVISOR: u64 = 8;
/// Clean pages are evicted when less than this fraction of the limit is free, until a quarter more is free.
const EVICTION_DIVISOR: u64 = 8;
/// One step may allocate this much beyond the limit, and half the limit.
const BASE_STEP_BYTES: u64 = 64 << 20;
/// Mapped files may always use this fraction of the limit, and at least `MIN_PAGING_BYTES`. They leave as much free.
const PAGING_DIVISOR: u64 = 8;
const MIN_PAGING_BYTES: u64 = 4 << 20;
const SHORTAGE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The memory limit of one machine, and what the recent checks have found. All sizes are in bytes.
pub(crate) struct MemoryBudget {
    limit: u64,
    /// The part of the caches that does not count against the limit, or `u64::MAX` before the first report.
    cache_bytes: u64,
    /// The size of the library OS's objects, and the memory in use, at the last check.
    checked_kernel_bytes: u64,
    checked_used_bytes: u64,
    next_check: Instant,
    is_exceeded: bool,
    /// The checks since the workers were last measured.
    skipped_checks: u64,
    shortage_logged_at: Option<Instant>,
    /// The memory in use when the current run first failed to stop in time.
    overdue_run_bytes: Option<u64>,
    /// When processes were recently killed for lack of memory.
    kill_times: Vec<Instant>,
}

impl MemoryBudget {
    pub(crate) fn new(limit: u64, now: Instant) -> Self {
        Self {
            limit,
            cache_bytes: u64::MAX,
            checked_kernel_bytes: 0,
            checked_used_bytes: 0,
            next_check: now,
            is_exceeded: false,
            skipped_checks: 0,
            shortage_logged_at: None,
            overdue_run_bytes: None,
            kill_times: Vec::new(),
        }
    }

    /// Records the size of the caches that a worker reports, as far as they are exempt from the limit.
    pub(crate) fn set_cache_bytes(&mut self, bytes: u64) {
        self.cache_bytes = bytes.min(self.limit / 4 + BASE_CACHE_BYTES);
    }

    /// Exempts the whole memory file until the next report, because a checkpoint has replaced its content.
    pub(crate) fn forget_cache_bytes(&mut self) {
        self.cache_bytes = u64::MAX;
    }

    /// Returns how much of the memory file and of the workers' own memory counts against the limit.
    pub(crate) fn used_bytes(&self, file_bytes: u64, worker_bytes: u64) -> u64 {
        file_bytes.saturating_sub(self.cache_bytes) + worker_bytes.saturating_sub(BASE_WORKER_BYTES)
    }

    /// Returns the limit for [`Self::used_bytes`]. A snapshot in progress retains overwritten and unmapped pages.
    pub(crate) fn limit_bytes(&self, retains_pages: bool) -> u64 {
        self.limit.saturating_mul(if retains_pages { 3 } else { 1 })
    }

    /// Returns the size of the private pages that the workers may have even if memory is short.
    pub(crate) fn assured_worker_bytes(&self) -> u64 {
        BASE_WORKER_BYTES + self.limit / WORKER_DIVISOR
    }

    /// Returns whether a pool whose private pages take `private_bytes` may grow.
    pub(crate) fn can_afford_worker(&self, private_bytes: u64) -> bool {
        private_bytes < self.assured_worker_bytes()
            || self.checked_used_bytes < self.limit - self.limit / WORKER_DIVISOR
    }

    /// Returns whether the interval since the last check has passed.
    pub(crate) fn is_check_due(&self, now: Instant) -> bool {
        now >= self.next_check
    }

    /// Returns whether the library OS's objects have changed so much that the next check cannot wait.
    pub(crate) fn has_kernel_size_changed(&self, kernel_bytes: u64) -> bool {
        kernel_bytes.abs_diff(self.checked_kernel_bytes) > self.limit / 128
    }

    /// Records the result of a check, and starts the interval until the next one.
    pub(crate) fn record_check(&mut self, kernel_bytes: u64, used_bytes: u64, now: Instant) {
        self.checked_kernel_bytes = kernel_bytes;
        self.checked_used_bytes = used_bytes;
        self.next_check = now + CHECK_INTERVAL;
    }

    /// Makes the next check due at `now`, because an input is only the first step of a decision.
    pub(crate) fn check_again(&mut self, now: Instant) {
        self.next_check = now;
    }

    /// Returns whether this check may leave the workers unmeasured, and counts it if so.
    pub(crate) fn skip_workers(&mut self, used_bytes: u64, are_all_measured: bool) -> bool {
        let headroom = (self.limit / 8 * 7).saturating_sub(used_bytes);
        let max_skipped = (headroom / WORKER_BYTES_PER_CHECK).min(MAX_SKIPPED_CHECKS);
        let skips = are_all_measured && self.skipped_checks < max_skipped;
        self.skipped_checks = if skips { self.skipped_checks + 1 } else { 0 };
        skips
    }

    /// Compares the result of the last check with the limit. Returns [`Self::is_exceeded`].
    pub(crate) fn compare_with_limit(&mut self, retains_pages: bool) -> bool {
        self.is_exceeded = self.checked_used_bytes > self.limit_bytes(retains_pages);
        self.is_exceeded
    }

    /// Returns whether this machine, as the primary, has last found that it uses too much.
    pub(crate) fn is_exceeded(&self) -> bool {
        self.is_exceeded
    }

    /// Leaves the limit to the primary whose log the machine replays from now on.
    pub(crate) fn begin_replay(&mut self) {
        self.is_exceeded = false;
    }

    pub(crate) fn begin_run(&mut self) {
        self.overdue_run_bytes = None;
    }

    /// Returns whether a run that should have ended has allocated so much that the machine must be aborted.
    pub(crate) fn is_run_far_over_limit(&mut self, used_bytes: u64, retains_pages: bool) -> bool {
        let limit = self.limit_bytes(retains_pages);
        // Only growth counts, because the run may still be freeing the pages of a snapshot.
        let before_bytes = *self.overdue_run_bytes.get_or_insert(used_bytes);
        used_bytes > before_bytes.max(limit + limit / 2) + BASE_STEP_BYTES
    }

    /// Returns whether the library OS should refuse new objects. Where programs use nearly all memory, a refusal would
    /// not help. The objects never get all of it, because killing a process need not free any.
    pub(crate) fn is_short(&self, used_bytes: u64, kernel_bytes: u64) -> bool {
        if kernel_bytes > self.limit / 4 * 3 {
            return true;
        }
        kernel_bytes > self.limit / 8 && used_bytes > self.limit / 16 * 15
    }

    /// Returns whether a shortage that starts now should be logged, and notes that it is.
    pub(crate) fn should_log_shortage(&mut self, now: Instant) -> bool {
        if self.shortage_logged_at.is_some_and(|time| now - time < SHORTAGE_LOG_INTERVAL) {
            return false;
        }
        self.shortage_logged_at = Some(now);
        true
    }

    /// Returns a new limit for the memory of mapped files, if the `current` one is far from what is free and that matters.
    pub(crate) fn paging_limit(&self, used_bytes: u64, paged_bytes: u64, current: u64) -> Option<u64> {
        let limit = self.limit;
        let reserve = (limit / PAGING_DIVISOR).max(MIN_PAGING_BYTES);
        let wanted = (paged_bytes.min(limit) + limit).saturating_sub(used_bytes + reserve).min(limit).max(reserve);
        let matters = paged_bytes.saturating_add(reserve) > wanted.min(current);
        (paged_bytes > 0 && matters && wanted.abs_diff(current) > reserve / 4).then_some(wanted)
    }

    /// Returns whether the excess is so small that paging mapped files out may end it.
    pub(crate) fn may_paging_suffice(&self, used_bytes: u64, retains_pages: bool) -> bool {
        let limit = self.limit_bytes(retains_pages);
        used_bytes <= limit + limit / PAGING_DIVISOR
    }

    /// Returns how many bytes of clean pages to evict.
    pub(crate) fn eviction_bytes(&self, used_bytes: u64) -> u64 {
        let reserve = self.limit / EVICTION_DIVISOR;
        match used_bytes.saturating_sub(self.limit - reserve) {
            0 => 0,
            excess => excess + reserve / 4,
        }
    }

    pub(crate) fn record_kill(&mut self, now: Instant) {
        assert!(self.kill_times.len() < MAX_KILLS, "after so many kills, all processes are killed at once");
        self.kill_times.push(now);
        // Choosing a victim is slow, so the replication loop gets to send heartbeats before the next one.
        self.next_check = now + CHECK_INTERVAL;
    }

    /// Returns whether killing single processes has not helped, as in a fork bomb.
    pub(crate) fn has_killed_too_often(&mut self, now: Instant) -> bool {
        self.kill_times.retain(|&time| now - time < KILL_WINDOW);
        self.kill_times.len() >= MAX_KILLS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 1 << 30;

    #[test]
    fn worker_cannot_exempt_more_than_the_share_of_the_caches() {
        let mut budget = MemoryBudget::new(LIMIT, Instant::now());
        budget.set_cache_bytes(u64::MAX);
        assert_eq!(budget.used_bytes(2 * LIMIT, BASE_WORKER_BYTES), 2 * LIMIT - LIMIT / 4 - BASE_CACHE_BYTES);
    }

    #[test]
    fn workers_are_measured_more_often_near_the_limit() {
        let mut budget = MemoryBudget::new(LIMIT, Instant::now());
        let mut skipped = |used_bytes| (0..).take_while(|_| budget.skip_workers(used_bytes, true)).count() as u64;
        assert_eq!(skipped(0), MAX_SKIPPED_CHECKS);
        assert_eq!(skipped(LIMIT / 8 * 7 - WORKER_BYTES_PER_CHECK), 1);
        assert_eq!(skipped(LIMIT), 0);
    }

    #[test]
    fn overdue_run_is_aborted_only_for_what_it_has_allocated() {
        let mut budget = MemoryBudget::new(LIMIT, Instant::now());
        assert!(!budget.is_run_far_over_limit(3 * LIMIT, false));
        assert!(budget.is_run_far_over_limit(4 * LIMIT, false));
        budget.begin_run();
        assert!(!budget.is_run_far_over_limit(4 * LIMIT, false));
    }

    #[test]
    fn only_recent_kills_count() {
        let now = Instant::now();
        let mut budget = MemoryBudget::new(LIMIT, now);
        for _ in 0..MAX_KILLS {
            assert!(!budget.has_killed_too_often(now));
            budget.record_kill(now);
        }
        assert!(budget.has_killed_too_often(now));
        assert!(!budget.has_killed_too_often(now + KILL_WINDOW));
    }
}

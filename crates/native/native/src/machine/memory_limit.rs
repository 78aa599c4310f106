//! The memory limit. It applies to what the host has allocated for the machine, so no kind of object can escape it: the
//! memory file, which contains the library OS, and the workers' page tables and private pages.
//!
//! The primary measures, and logs each decision that the guest can observe. As the usage grows,
//!
//! 1. clean pages of the root image are evicted, and the library OS pages mapped files out, and refuses new objects if they
//!    are a large part of it;
//! 2. the pool of workers shrinks, they free their page tables, and the library OS frees its unused slabs;
//! 3. the largest process is killed;
//! 4. the machine is aborted, if it does not get to the end of a step.
//!
//! Source: Linux, `Documentation/admin-guide/cgroup-v2.rst`, `memory.max`.

use super::*;
use pollux_runner_interface::memory_usage::Victim;
use pollux_runner_interface::preemption::max_state_bytes;

/// Page tables are freed only if they take more than this fraction of the limit.
const PAGE_TABLE_DIVISOR: u64 = 16;
/// Smaller page tables are mostly those of the runner itself.
const MIN_RELEASED_BYTES: u64 = 256 << 10;

impl NativeMachine {
    /// Returns the memory that counts against the limit.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.budget.used_bytes(self.allocated_bytes(), self.pool.worker_memory.total_bytes())
    }

    pub(super) fn can_afford_worker(&self) -> bool {
        self.pool.lacks_workers() || self.budget.can_afford_worker(self.pool.worker_memory.private_bytes())
    }

    /// Ends the workers that the pool has only because memory was free. The guest cannot observe that.
    fn shrink_pool(&mut self) {
        let count = self.pool.worker_count() as u64;
        let private_bytes = self.pool.worker_memory.private_bytes().max(1);
        self.keep_workers((count * self.budget.assured_worker_bytes()).div_ceil(private_bytes) as usize);
    }

    /// Ends the workers beyond `count`, unless the CPUs or a detached thread may need them.
    fn keep_workers(&mut self, count: usize) {
        let kept = count.max(self.libos_config.cpus as usize + 1);
        if kept >= self.pool.worker_count() || self.has_background_threads() {
            return;
        }
        if !matches!(self.round_trip(&GuestRequest::RemoveWorkers { count: kept as u16 }), GuestResponse::Done) {
            self.pool.abort("unexpected response");
        }
        self.pool.remove_workers(kept);
    }

    /// Evicts clean pages if little memory is free. Returns the memory in use, which was `used_bytes` before.
    fn evict_clean_pages(&mut self, used_bytes: u64) -> u64 {
        let bytes = self.budget.eviction_bytes(used_bytes).min(self.report.evictable_bytes);
        if bytes == 0 || self.has_background_threads() {
            return used_bytes;
        }
        let GuestResponse::Evicted { cache_bytes, evictable_bytes } =
            self.round_trip(&GuestRequest::EvictCleanPages { bytes })
        else {
            self.pool.abort("unexpected response")
        };
        self.budget.set_cache_bytes(cache_bytes);
        self.report.evictable_bytes = evictable_bytes;
        self.used_bytes()
    }

    /// Frees the workers' page tables if they are large. The guest cannot observe that.
    fn release_page_tables(&mut self) {
        let sizes = Vec::from_iter(self.pool.worker_memory.page_table_bytes());
        if sizes.iter().sum::<u64>() <= self.libos_config.max_memory / PAGE_TABLE_DIVISOR {
            return;
        }
        for (worker, _) in sizes.into_iter().enumerate().filter(|&(_, bytes)| bytes >= MIN_RELEASED_BYTES) {
            let request = GuestRequest::ReleaseMappings { worker: worker as u16, holder: self.pool.holder() as u16 };
            if !matches!(self.round_trip(&request), GuestResponse::Done) {
                self.pool.abort("unexpected response");
            }
            self.pool.worker_memory.invalidate(worker);
        }
        self.pool.measure_workers();
    }

    /// Checks that the workers run and measures them, unless they cannot have brought the machine near its limit.
    /// Returns the memory in use, which was `used_bytes` before.
    fn check_workers(&mut self, used_bytes: u64) -> u64 {
        if self.budget.skip_workers(used_bytes, self.pool.has_measured_all_workers()) {
            return used_bytes;
        }
        self.pool.check();
        self.keep_workers(self.pool.max_workers());
        self.pool.measure_workers();
        self.used_bytes()
    }

    /// Bounds the workers and the clean pages of a machine that replays a log. The primary has bounded everything else.
    pub(super) fn limit_replay_memory(&mut self) {
        if self.readers.is_some() {
            return;
        }
        let now = Instant::now();
        if !self.budget.is_check_due(now) {
            return;
        }
        let used_bytes = self.check_workers(self.used_bytes());
        let used_bytes = self.evict_clean_pages(used_bytes);
        self.budget.record_check(self.report.kernel_bytes, used_bytes, now);
        if used_bytes > self.libos_config.max_memory {
            self.shrink_pool();
            self.release_page_tables();
        }
    }

    /// Ends a primary whose library OS keeps allocating in a run that should have ended.
    pub(super) fn abort_if_far_over_limit(&mut self) {
        if self.readers.is_none() {
            return;
        }
        self.pool.measure_workers();
        if self.budget.is_run_far_over_limit(self.used_bytes(), self.pool.cow.is_some()) {
            self.log_kill("all processes");
            self.pool.abort("out of memory in a syscall");
        }
    }

    /// Returns the input that starts or ends the refusal of new objects, if one is due.
    fn update_pressure(&mut self, used_bytes: u64, now: Instant) -> Option<Input> {
        let limit = self.libos_config.max_memory;
        // The pages that a snapshot retains are no reason to refuse anything.
        let used_bytes = if self.pool.cow.is_some() { 0 } else { used_bytes };
        let is_short = self.budget.is_short(used_bytes, self.report.kernel_bytes);
        if is_short == self.report.is_memory_short {
            return None;
        }
        if is_short && self.budget.should_log_shortage(now) {
            tracing::warn!(
                "memory is short: refusing new files, pipes and sockets, which use {} MiB; the limit is {} MiB, and \
                 --memory raises it",
                self.report.kernel_bytes >> 20,
                limit >> 20
            );
        }
        Some(MemoryEvent::Pressure { is_short }.into_input())
    }

    /// Returns the input that adapts the memory of mapped files to what is free, if one is due.
    fn update_paging_limit(&mut self) -> Option<Input> {
        // The pages that a snapshot retains make the usage look larger, and paging out would retain more.
        if self.report.paged_bytes == 0 || self.has_cow_reader() {
            return None;
        }
        let bytes = self.budget.paging_limit(self.used_bytes(), self.report.paged_bytes, self.report.paging_limit)?;
        Some(MemoryEvent::PagingLimit { bytes }.into_input())
    }

    /// Returns the measurement that the guest waits for, if any.
    pub(super) fn measure_memory(&mut self) -> Option<Input> {
        let resident_bytes = self.report.memory_request?.space.map_or(0, |space| self.resident_bytes(space));
        Some(MemoryEvent::Measured { used_bytes: self.used_bytes(), resident_bytes }.into_input())
    }

    fn resident_bytes(&mut self, space: u32) -> u64 {
        let started = Instant::now();
        if let Some(bytes) = self.resident_sizes.get(space, started) {
            return bytes;
        }
        let GuestResponse::ResidentSize(bytes) = self.round_trip(&GuestRequest::ResidentSize { space }) else {
            self.pool.abort("unexpected response")
        };
        // A busy host makes a small measurement slow too, so the size bounds the estimate.
        let cost = started.elapsed().min(Duration::from_nanos(bytes / 64));
        self.resident_sizes.insert(space, bytes, cost, Instant::now());
        bytes
    }

    /// Returns the next input that brings the guest back under its memory limit, if it exceeds the limit.
    pub(super) fn enforce_memory_limit(&mut self, now: Instant) -> Option<Input> {
        let kernel_bytes = self.report.kernel_bytes;
        let is_due = self.budget.is_check_due(now) || self.budget.has_kernel_size_changed(kernel_bytes);
        if !is_due || self.report.reason == RunnerStop::Halted {
            return None;
        }
        let used_bytes = self.used_bytes();
        if let Some(input) = self.update_pressure(used_bytes, now) {
            return Some(input);
        }

        let used_bytes = self.check_workers(used_bytes);
        let used_bytes = self.evict_clean_pages(used_bytes);
        self.budget.record_check(kernel_bytes, used_bytes, now);
        if let Some(input) = self.update_paging_limit() {
            self.budget.check_again(now);
            return Some(input);
        }
        let retains_pages = self.pool.cow.is_some();
        let limit = self.budget.limit_bytes(retains_pages);
        if !self.budget.compare_with_limit(retains_pages) {
            return None;
        }
        // The victim may be detached, and must have stopped before its memory is freed.
        if self.has_background_threads() || self.inputs.last() == Some(&MemoryEvent::KillAll.into_input()) {
            return None;
        }
        if self.report.paged_bytes > self.report.paging_limit
            && self.budget.may_paging_suffice(self.used_bytes(), retains_pages)
        {
            // The next step pages files out.
            self.report.computation.as_ref()?;
            return self
                .begin_preemption(false, max_state_bytes(self.computations.time))
                .map(PreemptionEvent::into_input);
        }
        self.shrink_pool();
        if self.used_bytes() > limit {
            self.release_page_tables();
        }
        if self.used_bytes() <= limit {
            return None;
        }
        let inputs = self.take_inputs();
        let GuestResponse::Victim { victim, cache_bytes } = self.round_trip(&GuestRequest::ChooseVictim { inputs })
        else {
            self.pool.abort("unexpected response")
        };
        // The inputs may have killed a process already, and the library OS has freed its unused slabs.
        self.budget.set_cache_bytes(cache_bytes);
        let used_bytes = self.used_bytes();
        if used_bytes <= limit {
            return None;
        }
        let is_hopeless = self.budget.has_killed_too_often(now);
        if !is_hopeless && let Some(input) = victim.and_then(|victim| self.kill(&victim)) {
            return Some(input);
        }
        // A running thread whose state is too large to log gets some room to reach its next syscall.
        (is_hopeless || used_bytes > limit + limit / 2).then(|| {
            self.log_kill("all processes");
            MemoryEvent::KillAll.into_input()
        })
    }

    /// Returns the first input that kills `victim`, or `None` if the running thread cannot be preempted.
    fn kill(&mut self, victim: &Victim) -> Option<Input> {
        let max_bytes = max_state_bytes(self.computations.time);
        if self.report.computation.is_some() && !victim.is_running {
            // Kill at the step boundary that follows.
            let event = self.begin_preemption(false, max_bytes)?;
            self.budget.check_again(Instant::now());
            return Some(event.into_input());
        }
        let input = match victim.is_running {
            true => self.begin_preemption(true, max_bytes)?.into_input(),
            false => MemoryEvent::Kill { space: victim.space }.into_input(),
        };
        self.budget.record_kill(Instant::now());
        let name: String = victim.name.chars().filter(|character| !character.is_control()).take(16).collect();
        self.log_kill(&format!("process {} ({name})", victim.pid));
        Some(input)
    }

    fn log_kill(&self, what: &str) {
        let mib = self.libos_config.max_memory >> 20;
        tracing::error!("out of memory: killing {what}; the limit is {mib} MiB, and --memory raises it");
    }
}

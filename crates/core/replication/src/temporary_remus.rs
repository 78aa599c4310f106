//! Changes to checkpoints while a replay cannot preempt a computation, and back afterwards.
//!
//! ```text
//!  configured strategy ── the waits have cost as much as a first checkpoint would ──► TemporaryRemus
//!          ▲                                                                                │
//!          └────────── no thread has computed for 5 s; twice as long after each relapse ────┘
//! ```
//!
//! With a replay, a thread that takes no steps is preempted by logging the memory that it has changed, so other threads
//! wait the longer the more it changes. With `remus`, a preemption costs nothing. The rule needs no knowledge of the code
//! that computes.
//!
//! Invariant: a workload whose threads take a step every few milliseconds keeps its strategy, however busy it is.

use crate::primary_loop::PrimaryLoop;
use core::time::Duration;
use pollux_machine::{ComputationTimes, Preempt, Replayable};
use pollux_protocol::{HostTime, Strategy};

/// Waits that take less than this fraction of the time are forgotten.
const TOLERATED_DIVISOR: u32 = 10;
/// The estimated cost of a change: a fixed part, and one for each byte of the first checkpoint.
const FIXED_COST: Duration = Duration::from_millis(300);
const COST_NS_PER_BYTE: u64 = 2;
/// For how long no thread must have computed before the configured strategy returns.
const MIN_QUIET_TIME: Duration = Duration::from_secs(5);
const MAX_QUIET_TIME: Duration = Duration::from_secs(300);
/// A change within this time after a return doubles the next quiet time. So does one within four quiet times.
const RELAPSE_TIME: Duration = Duration::from_secs(60);
/// Computations that take less than this fraction of the quiet time do not restart it.
const QUIET_DIVISOR: u32 = 20;
/// A backup joins by checkpoints if a step has just lasted this long, and the state has at least this size. A join
/// cannot change its strategy, and a large one lasts long.
const LONG_STEP: Duration = Duration::from_millis(500);
const LARGE_STATE_BYTES: u64 = 64 << 20;

/// Decides when [`Strategy::TemporaryRemus`] begins and ends.
#[derive(Debug)]
pub(crate) struct ComputationRule {
    observed_at: HostTime,
    times: ComputationTimes,
    /// The recent waits, less the tolerated share of the time since.
    excess_delay: Duration,
    /// When the current quiet period has begun, and [`ComputationTimes::total`] then.
    quiet_since: HostTime,
    total_before_quiet: Duration,
    quiet_time: Duration,
    returned_at: Option<HostTime>,
    long_step_at: Option<HostTime>,
}

impl ComputationRule {
    pub(crate) fn new(now: HostTime, times: Option<ComputationTimes>) -> Self {
        let times = times.unwrap_or_default();
        Self {
            observed_at: now,
            times,
            excess_delay: Duration::ZERO,
            quiet_since: now,
            total_before_quiet: times.total,
            quiet_time: MIN_QUIET_TIME,
            returned_at: None,
            long_step_at: None,
        }
    }

    fn observe(&mut self, now: HostTime, times: ComputationTimes) {
        let tolerated = now.since(self.observed_at) / TOLERATED_DIVISOR;
        let new_delay = times.delay.saturating_sub(self.times.delay);
        self.excess_delay = (self.excess_delay + new_delay).saturating_sub(tolerated);
        self.observed_at = now;
        self.times = times;
        if times.total.saturating_sub(self.total_before_quiet) > self.quiet_time / QUIET_DIVISOR {
            self.restart_quiet_period();
        }
        if times.current >= LONG_STEP {
            self.long_step_at = Some(now);
        }
    }

    fn restart_quiet_period(&mut self) {
        self.quiet_since = self.observed_at;
        self.total_before_quiet = self.times.total;
    }

    /// Returns whether the waits have cost more than a change would. `state_bytes` is called only if they may have.
    fn should_change(&self, state_bytes: impl FnOnce() -> u64) -> bool {
        let Some(beyond_fixed_cost) = self.excess_delay.checked_sub(FIXED_COST) else { return false };
        beyond_fixed_cost >= Duration::from_nanos(state_bytes().saturating_mul(COST_NS_PER_BYTE))
    }

    fn has_recent_long_step(&self, now: HostTime) -> bool {
        self.long_step_at.is_some_and(|at| now.since(at) < LONG_STEP)
    }

    fn should_return(&self) -> bool {
        self.observed_at.since(self.quiet_since) >= self.quiet_time
    }

    fn handle_change(&mut self) {
        let relapse_time = RELAPSE_TIME.max(4 * self.quiet_time);
        let is_relapse = self.returned_at.is_some_and(|at| self.observed_at.since(at) < relapse_time);
        self.quiet_time = if is_relapse { (2 * self.quiet_time).min(MAX_QUIET_TIME) } else { MIN_QUIET_TIME };
        self.restart_quiet_period();
    }

    fn handle_return(&mut self) {
        self.returned_at = Some(self.observed_at);
        self.excess_delay = Duration::ZERO;
    }
}

impl<M: Replayable> PrimaryLoop<M> {
    /// Handles the operator's choice of a strategy. During a computation, it takes effect afterwards.
    pub(crate) fn configure_strategy(&mut self, strategy: Strategy) {
        self.config.configured_strategy = strategy;
        let next = self.inbox.strategy.unwrap_or(self.protocol.strategy());
        if next != Strategy::TemporaryRemus || strategy.is_speculative() {
            self.inbox.push_strategy(strategy);
        }
    }

    /// Requests the change to [`Strategy::TemporaryRemus`], or the return from it, if one is due.
    pub(crate) fn adapt_strategy(&mut self, now: HostTime) {
        let Some(preemption) = self.machine.preemption() else { return };
        self.computations.observe(now, preemption.computation_times());
        if !self.may_adapt_strategy() {
            return;
        }
        if self.protocol.strategy() == Strategy::TemporaryRemus {
            if self.computations.should_return() {
                self.computations.handle_return();
                self.inbox.push_strategy(self.config.configured_strategy);
            }
        } else if self.protocol.backups().next().is_some() && self.computations.should_change(|| self.state_bytes()) {
            self.request_temporary_remus();
        }
    }

    /// Requests the change before a join that would otherwise delay the other threads for as long as it lasts.
    pub(crate) fn adapt_strategy_to_join(&mut self, now: HostTime) {
        if self.may_adapt_strategy()
            && self.computations.has_recent_long_step(now)
            && self.state_bytes() >= LARGE_STATE_BYTES
        {
            self.request_temporary_remus();
        }
    }

    fn may_adapt_strategy(&self) -> bool {
        let is_joining = self.protocol.join_backlog_bytes().is_some();
        self.inbox.strategy.is_none() && !is_joining && !self.handover.is_pending()
    }

    fn state_bytes(&self) -> u64 {
        self.machine.preemption().map_or(0, Preempt::state_bytes)
    }

    fn request_temporary_remus(&mut self) {
        if !self.config.allows_temporary_remus || self.protocol.strategy().is_speculative() {
            return;
        }
        // A backup refuses a larger checkpoint.
        if self.state_bytes() < self.config.protocol.max_checkpoint_bytes {
            self.computations.handle_change();
            self.inbox.push_strategy(Strategy::TemporaryRemus);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    const TICK: Duration = Duration::from_millis(10);

    /// Runs the rule for an hour, in which a replay cannot preempt whenever `is_computing(ms)`. Returns the times of the
    /// changes and the returns, in seconds.
    fn changes(state_bytes: u64, is_computing: impl Fn(u64) -> bool) -> Vec<u64> {
        let mut rule = ComputationRule::new(HostTime(0), None);
        let mut times = ComputationTimes::default();
        let mut changes = Vec::new();
        for ms in (0..3_600_000).step_by(10) {
            let uses_remus = changes.len() % 2 == 1;
            if is_computing(ms) {
                times.total += TICK;
                times.delay += if uses_remus { Duration::ZERO } else { TICK };
            }
            rule.observe(HostTime(ms * 1_000_000), times);
            if uses_remus && rule.should_return() {
                rule.handle_return();
                changes.push(ms / 1000);
            } else if !uses_remus && rule.should_change(|| state_bytes) {
                rule.handle_change();
                changes.push(ms / 1000);
            }
        }
        changes
    }

    #[test]
    fn one_computation_causes_one_change_and_one_return() {
        assert_eq!(changes(100 << 20, |ms| (10_000..100_500).contains(&ms)), [10, 105]);
    }

    #[test]
    fn larger_state_waits_longer_before_the_change() {
        assert_eq!(changes(4 << 30, |ms| ms < 60_500), [9, 65]);
        assert_eq!(changes(4 << 30, |ms| ms % 600_000 < 5_000), []);
    }

    #[test]
    fn rare_short_waits_cause_no_change() {
        assert_eq!(changes(0, |ms| ms % 3_000 < 250), []);
    }

    #[test]
    fn no_period_of_computations_makes_the_rule_flap() {
        for period_s in [2, 5, 7, 10, 15, 30, 45, 60] {
            for length_ms in [600, 1_000, 1_900, period_s * 500] {
                let count = changes(0, |ms| ms % (period_s * 1000) < length_ms).len();
                // Six doublings, and then a change and a return in each of the longest quiet times.
                assert!(count <= 2 * (6 + 12), "{count} changes for {length_ms} ms in {period_s} s");
            }
        }
    }
}

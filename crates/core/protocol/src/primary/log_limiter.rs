//! Slows a workload whose log grows faster than a join can carry it, as QEMU's *auto-converge* does.
//!
//! The *backlog* is the log since the snapshot that the joining backup has not executed.
//!
//! - While the snapshot is sent, a quarter of the budget is free. The rest is spread over the time that the copy still
//!   needs, so the backlog approaches the budget more and more slowly.
//! - If the backup then does not catch up within a grace period, the workload may add half of what the backup executes.
//!
//! The workload waits after each iteration until the limit covers what it has logged.
//!
//! Invariant: no wait is longer than the failure timeout, so the workload always makes progress. The backlog can exceed
//! the budget by one iteration's log for each such wait.

use crate::types::{HostTime, ProtocolConfig};
use core::hash::{Hash, Hasher};
use core::time::Duration;
use pollux_types::nanos;

/// The workload may log this long's worth of its limit at once.
const BURST: Duration = Duration::from_millis(10);
/// The status reports a limit for this long after the workload has waited for it.
const REPORT_TIME: Duration = Duration::from_secs(2);
/// A catch-up is limited if the backlog exceeds the first of these parts of the budget, or if the log on the link exceeds
/// the second. Otherwise the backup lacks CPU time, and less input would not help.
const LONG_BACKLOG_DIVISOR: u64 = 64;
const LONG_QUEUE_DIVISOR: u64 = 2048;
/// A limited catch-up fails if its backlog has had no new minimum for this long.
const STAGNATION_TIMEOUT: Duration = Duration::from_secs(120);
const NS_PER_S: u128 = 1_000_000_000;

/// Where the log is that the joining backup has not executed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backlog {
    pub(super) unsent_bytes: u64,
    pub(super) in_flight_bytes: u64,
    /// As reported by the backup.
    pub(super) received_bytes: u64,
}

impl Backlog {
    fn bytes(self) -> u64 {
        (self.unsent_bytes + self.in_flight_bytes).saturating_add(self.received_bytes)
    }
}

/// The progress of the log of a join.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JoinLogStatus {
    /// The log that the joining backup has not executed.
    pub backlog_bytes: u64,
    /// The estimated rest of the catch-up. `None` before it, and while the backlog has not shrunk.
    pub time_left: Option<Duration>,
    /// The limit of the workload's log, if the workload has recently waited for it.
    pub limit_bytes_per_s: Option<u64>,
    /// Whether the log waits for the link, and not for the backup's replay.
    pub is_link_bound: bool,
}

/// The size of the backlog at one moment.
#[derive(Clone, Copy, Debug)]
struct Sample {
    at: HostTime,
    bytes: u64,
}

/// The part of a join in which the backup executes the log.
#[derive(Clone, Debug)]
struct CatchUp {
    start: Sample,
    /// What the workload has logged since the start.
    added_bytes: u64,
    /// The smallest backlog since the workload is limited to half of the backup's rate. `None` before that.
    minimum: Option<Sample>,
}

impl CatchUp {
    fn update(&mut self, config: &ProtocolConfig, now: HostTime, backlog: Backlog) {
        let is_late = now.since(self.start.at) >= config.join_grace_period;
        let is_long = backlog.bytes() > config.join_log_budget_bytes / LONG_BACKLOG_DIVISOR
            || backlog.in_flight_bytes > config.join_log_budget_bytes / LONG_QUEUE_DIVISOR;
        let is_minimum = match self.minimum {
            Some(minimum) => backlog.bytes() < minimum.bytes,
            None => is_late && is_long,
        };
        if is_minimum {
            self.minimum = Some(Sample { at: now, bytes: backlog.bytes() });
        }
    }

    /// Returns the average rate at which the backup has executed the log, in bytes per second.
    fn execution_rate(&self, now: HostTime, backlog: Backlog) -> u64 {
        let executed_bytes = self.start.bytes.saturating_add(self.added_bytes).saturating_sub(backlog.bytes());
        bytes_per_s(executed_bytes, now.since(self.start.at))
    }

    fn time_left(&self, now: HostTime, backlog: Backlog) -> Option<Duration> {
        let mut shrink_rate = bytes_per_s(self.start.bytes.saturating_sub(backlog.bytes()), now.since(self.start.at));
        if self.minimum.is_some() {
            shrink_rate = shrink_rate.max(self.execution_rate(now, backlog) / 2);
        }
        (shrink_rate > 0).then(|| time_for(backlog.bytes(), shrink_rate))
    }
}

/// Limits the rate of the log during one join.
#[derive(Clone, Debug, Default)]
pub(super) struct LogLimiter {
    snapshot_at: HostTime,
    /// The caller's estimate of how long the snapshot still needs.
    pub(super) copy_time_left: Option<Duration>,
    catch_up: Option<CatchUp>,
    limit_bytes_per_s: Option<u64>,
    /// What the workload has logged, and not yet waited for.
    new_bytes: u64,
    /// When the limit covers the rest of the log.
    resume_at: HostTime,
    waited_at: Option<HostTime>,
}

impl Hash for LogLimiter {
    /// Ignores the measurements, which have no effect on the short logs of the model checker.
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.limit_bytes_per_s.hash(hasher);
        self.resume_at.hash(hasher);
    }
}

impl LogLimiter {
    pub(super) fn new(snapshot_at: HostTime) -> Self {
        Self { snapshot_at, ..Self::default() }
    }

    pub(super) fn handle_logged(&mut self, bytes: u64) {
        self.new_bytes += bytes;
        if let Some(catch_up) = &mut self.catch_up {
            catch_up.added_bytes += bytes;
        }
    }

    /// Starts the grace period, because the backup has restored its machine.
    pub(super) fn begin_catch_up(&mut self, now: HostTime, backlog: Backlog) {
        let start = Sample { at: now, bytes: backlog.bytes() };
        self.catch_up = Some(CatchUp { start, added_bytes: 0, minimum: None });
    }

    /// Chooses the limit, and starts the wait for what the workload has logged since the last call.
    pub(super) fn update(&mut self, config: &ProtocolConfig, now: HostTime, backlog: Backlog) {
        // The heartbeats for another backup are records too, and must not prolong a wait.
        if now < self.resume_at {
            return;
        }
        if let Some(catch_up) = &mut self.catch_up {
            catch_up.update(config, now, backlog);
        }
        self.limit_bytes_per_s = self.choose_limit(config, now, backlog);
        let new_bytes = core::mem::take(&mut self.new_bytes);
        let Some(limit) = self.limit_bytes_per_s else { return };
        let start = self.resume_at.max(HostTime(now.0.saturating_sub(nanos(BURST))));
        self.resume_at = start.after(time_for(new_bytes, limit)).min(now.after(config.failure_timeout));
        if self.resume_at > now {
            self.waited_at = Some(now);
        }
    }

    fn choose_limit(&self, config: &ProtocolConfig, now: HostTime, backlog: Backlog) -> Option<u64> {
        let is_short = backlog.bytes() <= config.join_log_budget_bytes / 4;
        let free_bytes = config.join_log_budget_bytes.saturating_sub(backlog.bytes());
        match &self.catch_up {
            Some(catch_up) if catch_up.minimum.is_some() => Some(catch_up.execution_rate(now, backlog) / 2),
            _ if is_short => None,
            Some(catch_up) => {
                let rate_within_budget = bytes_per_s(free_bytes, config.join_grace_period);
                Some(rate_within_budget.max(catch_up.execution_rate(now, backlog) / 2))
            }
            None => {
                let elapsed = now.since(self.snapshot_at);
                // The backup also has to restore the machine, which takes longer after a longer copy.
                let margin = config.join_grace_period.max(elapsed / 4);
                Some(bytes_per_s(free_bytes, self.copy_time_left.unwrap_or(elapsed).saturating_add(margin)))
            }
        }
    }

    pub(super) fn wait_end(&self, now: HostTime) -> Option<HostTime> {
        (now < self.resume_at).then_some(self.resume_at)
    }

    /// Returns how much input one iteration may log, if there is a limit. The result is at least 1.
    pub(super) fn burst_bytes(&self) -> Option<u64> {
        let bytes = u128::from(self.limit_bytes_per_s?) * BURST.as_nanos() / NS_PER_S;
        Some((bytes as u64).max(1))
    }

    /// Returns whether the workload is limited to half of the backup's rate, and that still shortens the backlog.
    pub(super) fn is_converging(&self, now: HostTime) -> bool {
        let minimum = self.catch_up.as_ref().and_then(|catch_up| catch_up.minimum);
        minimum.is_some_and(|minimum| now.since(minimum.at) < STAGNATION_TIMEOUT)
    }

    pub(super) fn status(&self, now: HostTime, backlog: Backlog) -> JoinLogStatus {
        let has_waited = self.waited_at.is_some_and(|waited_at| now.since(waited_at) < REPORT_TIME);
        JoinLogStatus {
            backlog_bytes: backlog.bytes(),
            time_left: self.catch_up.as_ref().and_then(|catch_up| catch_up.time_left(now, backlog)),
            limit_bytes_per_s: if has_waited { self.limit_bytes_per_s } else { None },
            is_link_bound: backlog.in_flight_bytes >= backlog.received_bytes,
        }
    }
}

fn bytes_per_s(bytes: u64, time: Duration) -> u64 {
    u64::try_from(u128::from(bytes) * NS_PER_S / time.as_nanos().max(1)).unwrap_or(u64::MAX)
}

fn time_for(bytes: u64, bytes_per_s: u64) -> Duration {
    let time_ns = u128::from(bytes) * NS_PER_S / u128::from(bytes_per_s.max(1));
    Duration::from_nanos(u64::try_from(time_ns).unwrap_or(u64::MAX))
}

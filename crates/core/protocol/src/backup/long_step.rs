//! Tells a backup that replays a long step from one that hangs, and from one that has diverged into an endless loop.
//!
//! One step of a native workload can be a computation of many seconds, during which the icount stands still. The CPU time
//! of that step then counts as progress, here and on the primary. The log bounds that time: the primary has kept the
//! virtual clock in step with its host's while it computed.
//!
//! Invariant: a replica that takes over is never stopped by this bound, because it may be the last one.

use super::Backup;
use crate::types::Message;
use core::time::Duration;
use pollux_types::VirtTime;

/// The CPU time that counts as one unit of progress.
const REPORT_INTERVAL: Duration = Duration::from_millis(20);
/// A backup's CPU may be slower than the primary's by this factor.
const MAX_SLOWDOWN: u32 = 4;

/// The step that the backup executes.
#[derive(Clone, Hash, Debug, Default)]
pub(super) struct LongStep {
    /// A virtual time at which the step had not begun.
    began_after: VirtTime,
    /// Its CPU time at the last report.
    reported_time: Duration,
    /// The number of reports for all steps.
    pub(super) reports: u64,
}

impl LongStep {
    pub(super) fn begin(&mut self, earlier_time: VirtTime) {
        self.began_after = earlier_time;
        self.reported_time = Duration::ZERO;
    }
}

/// A step that lasts far longer on the backup than it did on the primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("this replica has computed for {local:.1?} in a step for which the primary needed at most {remote:.1?}")]
pub struct EndlessStep {
    pub local: Duration,
    pub remote: Duration,
}

impl Backup {
    /// Records that the machine has used `cpu_time` since its last step. Call [`Backup::handle_executed`] first.
    ///
    /// Fails if the replicas must have diverged. The caller must then call [`Backup::handle_divergence`].
    pub fn handle_computation(&mut self, cpu_time: Duration) -> Result<(), EndlessStep> {
        if !self.accepts_records() || cpu_time < self.long_step.reported_time + REPORT_INTERVAL {
            return Ok(());
        }
        let remote = self.time.since(self.long_step.began_after);
        if cpu_time > remote.saturating_mul(MAX_SLOWDOWN).max(self.config.stall_timeout) {
            return Err(EndlessStep { local: cpu_time, remote });
        }
        self.long_step.reported_time = cpu_time;
        self.long_step.reports += 1;
        let message = Message::Computing { generation: self.generation };
        if !self.messages.contains(&message) {
            self.messages.push_back(message);
        }
        Ok(())
    }
}

//! Checks that a takeover replays for no longer than the bound, however slow the backup's disk has been.

use super::Failure;
use pollux_replica::ReplicaEvent;

/// Measures the time between a backup's won claim and its takeover.
#[derive(Debug, Default)]
pub(crate) struct ReplayChecker {
    /// `None` if the plan has faults that may delay a replay while it runs.
    pub(crate) bound_ns: Option<u64>,
    /// Whether the primary's last verdict was that its backup is behind, so that the workload was not `protected`.
    pub(crate) is_reported_behind: bool,
    /// Whether the backup uses its disk only for checkpoints. A long backlog can then precede the first measurement.
    pub(crate) uses_checkpoints: bool,
    won_at_ns: u64,
    pub(crate) ended_at_ns: u64,
    pub(crate) checked: u64,
}

impl ReplayChecker {
    pub(crate) fn new(bound_ns: Option<u64>, uses_checkpoints: bool) -> Self {
        Self { bound_ns, uses_checkpoints, ..Self::default() }
    }

    pub(crate) fn handle_event(&mut self, now_ns: u64, event: &ReplicaEvent) -> Result<(), Failure> {
        let Some(bound_ns) = self.bound_ns else { return Ok(()) };
        match event {
            ReplicaEvent::ClaimWon(_) => self.won_at_ns = now_ns,
            ReplicaEvent::TookOver(_) => {
                self.ended_at_ns = now_ns;
                if self.uses_checkpoints && self.is_reported_behind {
                    return Ok(());
                }
                self.checked += 1;
                let replay_ns = now_ns - self.won_at_ns;
                if replay_ns > bound_ns {
                    let description = format!("the replay took {replay_ns} ns, and the bound is {bound_ns} ns");
                    return Err(Failure("a takeover replays for no longer than the bound", description));
                }
            }
            _ => {}
        }
        Ok(())
    }
}

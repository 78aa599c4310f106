//! Checks that a takeover replays for no longer than the bound, however slow the backup's disk has been.

use super::Failure;
use pollux_replication::ReplicaEvent;

/// A backlog that arises as soon as the disk becomes slow is reported before this time. A later one means that the
/// primary has outrun a disk whose speed it knew.
const EARLY_VERDICT_NS: u64 = 1_500_000_000;

/// Measures the time between a backup's won claim and its takeover.
#[derive(Debug, Default)]
pub(crate) struct ReplayChecker {
    /// `None` if the plan has faults that may delay a replay while it runs.
    pub(crate) bound_ns: Option<u64>,
    /// Since when the primary has reported that its backup is behind, so that the workload was not `protected`.
    behind_since_ns: Option<u64>,
    /// Whether the backup uses its disk only for checkpoints. A long backlog can then precede the first measurement.
    uses_checkpoints: bool,
    won_at_ns: u64,
    pub(crate) ended_at_ns: u64,
    pub(crate) checked: u64,
}

impl ReplayChecker {
    pub(crate) fn new(bound_ns: Option<u64>, uses_checkpoints: bool) -> Self {
        Self { bound_ns, uses_checkpoints, ..Self::default() }
    }

    /// Records whether the primary reports that its backup is behind.
    pub(crate) fn handle_verdict(&mut self, now_ns: u64, is_behind: bool) {
        if is_behind {
            self.behind_since_ns.get_or_insert(now_ns);
        } else {
            self.behind_since_ns = None;
        }
    }

    /// Returns whether the backlog was reported, and arose before the primary could know that the disk is slow.
    fn is_backlog_excused(&self) -> bool {
        self.behind_since_ns.is_some_and(|since_ns| self.uses_checkpoints || since_ns < EARLY_VERDICT_NS)
    }

    pub(crate) fn handle_event(&mut self, now_ns: u64, event: &ReplicaEvent) -> Result<(), Failure> {
        let Some(bound_ns) = self.bound_ns else { return Ok(()) };
        match event {
            ReplicaEvent::ClaimWon(_) => self.won_at_ns = now_ns,
            ReplicaEvent::TookOver(_) => {
                self.ended_at_ns = now_ns;
                if self.is_backlog_excused() {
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

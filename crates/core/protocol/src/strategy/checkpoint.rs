//! The checkpoint strategy: checkpoints (Cully et al. 2008) combined with a log. The backup does not execute. It holds
//! the newest checkpoint and all inputs since, and replays those inputs when it takes over.
//!
//! In the paper, an output waits until the next *checkpoint* is acknowledged, which takes half an interval on average.
//! Here the machine is deterministic, so the log suffices to reproduce an output. Outputs therefore wait only for the
//! log, as in lockstep, and the checkpoint interval determines only how much a takeover must replay. See
//! `docs/internals/decisions/` for the rationale.
//!
//! `primary/checkpoints` schedules checkpoints and `backup/checkpoints` receives them.

use core::time::Duration;
use pollux_types::CheckpointConfig;

/// The backup does not execute during normal operation.
pub(super) fn backup_executes() -> bool {
    false
}

/// Returns the execution time between two checkpoints.
pub(super) fn interval(checkpoints: CheckpointConfig) -> Duration {
    Duration::from_millis(checkpoints.every_ms.get().into())
}

#[cfg(test)]
mod tests {
    use crate::Strategy;
    use core::time::Duration;
    use pollux_types::{CheckpointConfig, Icount};

    #[test]
    fn behaves_like_lockstep_without_backup_execution() {
        let every_ms = 25.try_into().expect("value is non-zero");
        let strategy = Strategy::Checkpoint(CheckpointConfig { every_ms, cold: false });
        assert!(strategy.can_deliver_at(Icount(7)) && !strategy.waits_at(Icount(7)) && !strategy.backup_executes());
        assert_eq!(strategy.barrier_record(Icount(7)), Strategy::Lockstep.barrier_record(Icount(7)));
        assert_eq!(strategy.checkpoint_interval(), Some(Duration::from_millis(25)));
        assert_eq!(Strategy::from_control(&strategy.control_record()), Some(strategy));
    }
}

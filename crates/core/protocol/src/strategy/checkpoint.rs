//! Checkpoints (Cully et al. 2008), with the log behind them: the backup executes nothing. It holds the VM as it was at the
//! newest checkpoint, and all that has entered it since; when it takes over it executes that, and goes on.
//!
//! What differs from the paper: there an output waits until the *checkpoint* that covers it has been acknowledged, half an
//! interval on average. Here the machine is deterministic, and the log is enough to come to the same output again; so it
//! waits for the log, as in lockstep, and how often a checkpoint is made says only how much a takeover has to execute.
//! `docs/decisions/` has why.
//!
//! Not here: when a checkpoint is made (`primary/checkpoints`), and when it takes the log's place (`backup/checkpoints`).

use pollux_types::Checkpoints;

/// A backup executes nothing before it has won.
pub(super) fn executes() -> bool {
    false
}

/// How long the VM may execute between two checkpoints.
pub(super) fn every_ns(checkpoints: Checkpoints) -> u64 {
    u64::from(checkpoints.every_ms.get()) * 1_000_000
}

#[cfg(test)]
mod tests {
    use crate::Strategy;
    use pollux_types::{Checkpoints, Icount};

    #[test]
    fn events_come_anywhere_outputs_wait_for_the_log_and_the_backup_executes_nothing() {
        let every_ms = 25.try_into().expect("not zero");
        let strategy = Strategy::Checkpoint(Checkpoints { every_ms, cold: false });
        assert!(strategy.delivers_at(Icount(7)) && !strategy.waits(Icount(7)) && !strategy.executes());
        assert_eq!(strategy.seal(Icount(7)), Strategy::Lockstep.seal(Icount(7)));
        assert_eq!(strategy.checkpoint_every_ns(), Some(25_000_000));
        assert_eq!(Strategy::of(&strategy.control()), Some(strategy));
    }
}

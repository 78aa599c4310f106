//! The replication strategy of a round. The VM switches to it while the clients run.

use clap::ValueEnum;
use pollux_api::spec::{self, StrategyKind};
use pollux_api::{Interval, ReplicaRequest};
use pollux_sim::Rng;
use serde::Serialize;

/// Checkpoint intervals of the checkpoint and journal strategies.
const CHECKPOINT_MS: u32 = 50;
const JOURNAL_MS: u32 = 1000;
/// The VM is throttled when it is this many checkpoint intervals ahead of the backup's last checkpoint. A takeover must
/// replay the log of these intervals, which takes time on a busy host.
const MAX_LAG_INTERVALS: u64 = 3;

/// A replication strategy. Bressoud and Schneider's original epoch protocol is omitted, because it stalls the VM on a
/// slow link.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Strategy {
    /// The backup replays the primary's execution with a small lag
    Lockstep,
    /// Like lockstep, but inputs are delivered only at epoch boundaries
    Epoch,
    /// The backup executes nothing until it takes over
    Checkpoint,
    /// Like checkpoint, but the checkpoint may be seconds old
    Journal,
    /// The backup holds only a checkpoint, for which outputs wait
    Remus,
}

impl Strategy {
    /// Returns the strategy for a round.
    pub fn generate(seed: u64, round: u64) -> Self {
        Rng::new(seed, &format!("chaos strategy {round}")).pick(Self::value_variants())
    }

    /// Returns the name used on the command line and the scoreboard.
    pub fn name(self) -> &'static str {
        match self {
            Self::Lockstep => "lockstep",
            Self::Epoch => "epoch",
            Self::Checkpoint => "checkpoint",
            Self::Journal => "journal",
            Self::Remus => "remus",
        }
    }

    /// Returns the request that selects this strategy on the primary.
    pub fn request(self) -> ReplicaRequest {
        let (kind, ms) = match self {
            Self::Lockstep => (StrategyKind::Lockstep, None),
            Self::Epoch => (StrategyKind::Epoch, None),
            Self::Checkpoint => (StrategyKind::Checkpoint, Some(CHECKPOINT_MS)),
            Self::Journal => (StrategyKind::Journal, Some(JOURNAL_MS)),
            Self::Remus => (StrategyKind::Remus, None),
        };
        let checkpoint_interval = ms.map(|ms| Interval::millis(ms.into()));
        ReplicaRequest::SetStrategy { strategy: spec::Strategy { kind, epoch_length: None, checkpoint_interval } }
    }

    /// Returns the maximum replay time of a takeover.
    pub fn max_replay_ms(self) -> u64 {
        match self {
            Self::Lockstep | Self::Epoch | Self::Remus => 0,
            Self::Checkpoint => MAX_LAG_INTERVALS * u64::from(CHECKPOINT_MS),
            Self::Journal => MAX_LAG_INTERVALS * u64::from(JOURNAL_MS),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_strategies_are_generated() {
        for strategy in Strategy::value_variants() {
            assert!((0..60).any(|round| Strategy::generate(7, round) == *strategy), "{strategy:?}");
        }
    }
}

//! How the two sides of a round are kept one VM. Every strategy has its turn; the VM changes to it while clients work.

use clap::ValueEnum;
use pollux_api::spec::{self, StrategyKind};
use pollux_api::{Interval, ReplicaRequest};
use pollux_sim::Random;
use serde::Serialize;

/// Milliseconds that a VM executes between two checkpoints, and between two of a journal.
const CHECKPOINT_MS: u32 = 50;
const JOURNAL_MS: u32 = 1000;
/// A VM that is so many intervals ahead of its checkpoints is slowed; a takeover executes them, and on a busy host not at once.
const INTERVALS: u64 = 3;

/// One of them. The original protocol of epochs is left out: a VM that waits at each epoch's end stands still on a slow link.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Strategy {
    /// The backup executes what the primary does, right behind it
    Lockstep,
    /// The same, and events come at the ends of epochs alone
    Epoch,
    /// The backup executes nothing until it takes over
    Checkpoint,
    /// The same, from a checkpoint that may be seconds old
    Journal,
}

impl Strategy {
    /// That of a round.
    pub fn draw(seed: u64, round: u64) -> Self {
        Random::new(seed, &format!("chaos strategy {round}")).pick(Self::value_variants())
    }

    /// What takes its place for a program without a kernel, whose machine makes no checkpoints.
    pub fn for_programs(self) -> Self {
        match self {
            Self::Lockstep | Self::Checkpoint => Self::Lockstep,
            Self::Epoch | Self::Journal => Self::Epoch,
        }
    }

    /// The stable name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Lockstep => "lockstep",
            Self::Epoch => "epoch",
            Self::Checkpoint => "checkpoint",
            Self::Journal => "journal",
        }
    }

    /// The request that selects it on the primary.
    pub fn request(self) -> ReplicaRequest {
        let (kind, ms) = match self {
            Self::Lockstep => (StrategyKind::Lockstep, None),
            Self::Epoch => (StrategyKind::Epoch, None),
            Self::Checkpoint => (StrategyKind::Checkpoint, Some(CHECKPOINT_MS)),
            Self::Journal => (StrategyKind::Journal, Some(JOURNAL_MS)),
        };
        let checkpoint_interval = ms.map(|ms| Interval::millis(ms.into()));
        ReplicaRequest::SetStrategy {
            strategy: spec::Strategy { kind, epoch_length: None, checkpoint_interval },
        }
    }

    /// What a takeover may have to execute again, milliseconds.
    pub fn allowed_ms(self) -> u64 {
        match self {
            Self::Lockstep | Self::Epoch => 0,
            Self::Checkpoint => INTERVALS * u64::from(CHECKPOINT_MS),
            Self::Journal => INTERVALS * u64::from(JOURNAL_MS),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_strategy_has_its_turn() {
        for strategy in Strategy::value_variants() {
            assert!((0..60).any(|round| Strategy::draw(7, round) == *strategy), "{strategy:?}");
        }
    }
}

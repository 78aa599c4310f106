//! Chooses the replication strategy of a run.

use pollux_protocol::Strategy;
use pollux_types::{CheckpointConfig, EpochConfig};
use std::num::NonZeroU32;

const fn at_least_one(number: u32) -> NonZeroU32 {
    match NonZeroU32::new(number) {
        Some(number) => number,
        None => NonZeroU32::MIN,
    }
}

/// A replication strategy that overrides the seed's choice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StrategyKind {
    /// The backup replays the primary's execution.
    Lockstep,
    /// The backup replays the primary's execution, and inputs are delivered only at fixed instruction intervals
    /// (epochs).
    Epoch,
    /// The backup applies checkpoints.
    Checkpoint,
    /// Outputs wait for checkpoints, and the model machine is not deterministic.
    Remus,
}

/// Returns the seed's strategy: epochs for 2 of 16 seeds, checkpoints for 3, `remus` for 2, and lockstep for the rest.
pub(super) fn for_seed(seed: u64) -> Strategy {
    match seed % 16 {
        7 => epoch_strategy(false),
        11 => epoch_strategy(true),
        3 | 9 | 14 => checkpoint_strategy(seed),
        5 | 12 => for_kind(StrategyKind::Remus, seed),
        _ => Strategy::Lockstep,
    }
}

/// Returns the strategy of the given kind, with parameters derived from `seed`.
pub(super) fn for_kind(kind: StrategyKind, seed: u64) -> Strategy {
    match kind {
        StrategyKind::Lockstep => Strategy::Lockstep,
        StrategyKind::Epoch => epoch_strategy(seed.is_multiple_of(2)),
        StrategyKind::Checkpoint => checkpoint_strategy(seed),
        StrategyKind::Remus => Strategy::Remus { every_ms: at_least_one([5, 25, 200][(seed / 16 % 3) as usize]) },
    }
}

/// Uses epochs of about 1 ms, or 10 ms if the VM waits at each boundary.
fn epoch_strategy(wait: bool) -> Strategy {
    let steps = at_least_one(if wait { 1_000_000 } else { 100_000 });
    Strategy::Epoch(EpochConfig { steps, wait })
}

/// Uses a very short, a short or a long interval. The long one leaves much to replay at a takeover.
fn checkpoint_strategy(seed: u64) -> Strategy {
    let every_ms = [2, 20, 200][(seed / 16 % 3) as usize];
    Strategy::Checkpoint(CheckpointConfig { every_ms: at_least_one(every_ms), cold: false })
}

//! How the replicas of a run are kept one VM.

use pollux_protocol::Strategy;
use pollux_types::{Checkpoints, Epochs};
use std::num::NonZeroU32;

const fn not_zero(number: u32) -> NonZeroU32 {
    match NonZeroU32::new(number) {
        Some(number) => number,
        None => NonZeroU32::MIN,
    }
}

/// How the replicas are kept one VM in every run, if the seed does not say.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeptBy {
    /// The backup executes what the primary does.
    Lockstep,
    /// Events come at the ends of epochs.
    Epoch,
    /// The backup executes nothing.
    Checkpoint,
}

/// Two seeds in sixteen are kept one in epochs, three by checkpoints.
pub(super) fn strategy(seed: u64) -> Strategy {
    match seed % 16 {
        7 => epochs(false),
        11 => epochs(true),
        3 | 9 | 14 => checkpoints(seed),
        _ => Strategy::Lockstep,
    }
}

/// What a way means for this seed.
pub(super) fn by(way: KeptBy, seed: u64) -> Strategy {
    match way {
        KeptBy::Lockstep => Strategy::Lockstep,
        KeptBy::Epoch => epochs(seed.is_multiple_of(2)),
        KeptBy::Checkpoint => checkpoints(seed),
    }
}

/// Of about a millisecond, or, where the VM waits at each end, of ten.
fn epochs(wait: bool) -> Strategy {
    let steps = not_zero(if wait { 1_000_000 } else { 100_000 });
    Strategy::Epoch(Epochs { steps, wait })
}

/// Far more often than anybody wants them, often, or so seldom that a takeover finds much to execute.
fn checkpoints(seed: u64) -> Strategy {
    let every_ms = [2, 20, 200][(seed / 16 % 3) as usize];
    Strategy::Checkpoint(Checkpoints { every_ms: not_zero(every_ms), cold: false })
}

impl super::Plan {
    /// Whether a backup that lives on checkpoints has time to execute: in every other seed, for one spell in three. The spells
    /// fit no interval, so that checkpoints find it anywhere on the way to them, and beyond.
    pub(crate) fn has_time_at(&self, at_ns: u64) -> bool {
        let spell_ns = [700_000, 13_000_000][(self.seed / 96 % 2) as usize];
        self.seed / 48 % 2 == 1 && (at_ns / spell_ns).is_multiple_of(3)
    }
}

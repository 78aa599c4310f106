//! What a VM's flags and file choose between, each a word of its own.

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use pollux_protocol::Strategy;
use pollux_types::{Checkpoints, Epochs};
use serde::Deserialize;
use std::num::NonZeroU32;

/// What a signal that ends this process does to the VM.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OnTerm {
    /// Give it to the backup; if there is none, or it does not take it, end it
    #[default]
    Handover,
    /// End it, on both sides
    Stop,
}

/// What a primary does that clients do not reach any more.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OnNetLoss {
    /// Gives the VM to the backup
    #[default]
    Handover,
    /// Keeps it
    Stay,
}

/// How the two sides are kept one VM.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Way {
    /// Events come at any instruction; only outputs wait for the backup
    #[default]
    Lockstep,
    /// Lockstep while the backup keeps up, checkpoints while it does not
    Auto,
    /// Events come at the ends of epochs; only outputs wait for the backup
    Epoch,
    /// The same, and the VM waits for its backup at the end of each
    EpochOriginal,
    /// The backup executes nothing: it is sent what has changed, often, and keeps the log since
    Checkpoint,
    /// The same, seldom, and the backup keeps the machine on its disk
    Journal,
}

/// How many instructions an epoch may have.
const EPOCH_STEPS: std::ops::RangeInclusive<u32> = 1_000..=10_000_000;
/// How many it has if nobody says: the length that Bressoud and Schneider measured most with.
const EPOCH_STEPS_USUAL: u32 = 32_768;

/// Milliseconds that a VM may execute between two checkpoints.
const CHECKPOINT_MS: std::ops::RangeInclusive<u32> = 1..=60_000;
/// How many it does if nobody says: a takeover executes that, and is to be about as quick as in lockstep; or, of a VM that
/// is meant to cost its backup's host next to nothing, to take a few seconds.
const CHECKPOINT_MS_USUAL: u32 = 50;
const JOURNAL_MS_USUAL: u32 = 2_000;

/// What `--strategy`, `--epoch` and `--checkpoint-ms` say together.
pub fn strategy(way: Option<Way>, epoch: Option<u32>, checkpoint_ms: Option<u32>) -> Result<Strategy> {
    let way = way.unwrap_or_default();
    let (in_epochs, by_checkpoints) =
        (matches!(way, Way::Epoch | Way::EpochOriginal), matches!(way, Way::Checkpoint | Way::Journal));
    ensure!(in_epochs || epoch.is_none(), "--epoch is for --strategy epoch and epoch-original");
    ensure!(
        by_checkpoints || checkpoint_ms.is_none(),
        "--checkpoint-ms is for --strategy checkpoint and journal"
    );
    let wait = match way {
        Way::Lockstep => return Ok(Strategy::Lockstep),
        Way::Auto => return Ok(Strategy::Chosen(None)),
        Way::Checkpoint => return checkpoints(checkpoint_ms.unwrap_or(CHECKPOINT_MS_USUAL), false),
        Way::Journal => return checkpoints(checkpoint_ms.unwrap_or(JOURNAL_MS_USUAL), true),
        Way::Epoch => false,
        Way::EpochOriginal => true,
    };
    let steps = epoch.unwrap_or(EPOCH_STEPS_USUAL);
    ensure!(
        EPOCH_STEPS.contains(&steps),
        "--epoch must be {} to {} instructions, not {steps}",
        EPOCH_STEPS.start(),
        EPOCH_STEPS.end()
    );
    let steps = NonZeroU32::new(steps).context("--epoch 0")?;
    Ok(Strategy::Epoch(Epochs { steps, wait }))
}

fn checkpoints(every_ms: u32, cold: bool) -> Result<Strategy> {
    ensure!(
        CHECKPOINT_MS.contains(&every_ms),
        "--checkpoint-ms must be {} to {}, not {every_ms}",
        CHECKPOINT_MS.start(),
        CHECKPOINT_MS.end()
    );
    let every_ms = NonZeroU32::new(every_ms).context("--checkpoint-ms 0")?;
    Ok(Strategy::Checkpoint(Checkpoints { every_ms, cold }))
}

/// How the guest's clock goes.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClockMode {
    /// With the host's
    Real,
    /// At a fixed rate of the instruction count, jumping over idle waits
    Virtual,
}

/// What becomes of a VM whose guest has come to an end.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OnEnd {
    /// It begins again, in place, and stays protected
    Restart,
    /// It ends, on both sides
    Stop,
}

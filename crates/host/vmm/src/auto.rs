//! `--strategy auto`: uses lockstep while the backup keeps up, and checkpoints while it does not.
//!
//! In lockstep the backup repeats all of the workload's computation. If its host lacks the CPU time, the primary is
//! throttled to the backup's speed; this module samples the throttling once per second. With checkpoints the backup
//! only applies copies of the primary's state, so its speed is unknown. Lockstep is therefore retried after a minute,
//! with exponential backoff. Measurements are in `docs/explanation/strategies.md`.
//!
//! The `auto` setting is recorded in the replication log, so it survives a takeover. The strategies themselves are in
//! `pollux_protocol::strategy`.

use crate::status::SharedStatus;
use pollux_api::spec::StrategyKind;
use pollux_api::{ReplicaStatus, Role};
use pollux_io::events::EventSender;
use pollux_protocol::Strategy;
use pollux_replica::Event;
use pollux_types::CheckpointConfig;
use std::collections::VecDeque;
use std::io;
use std::num::NonZeroU32;
use std::time::Duration;

/// The size of the sliding window, and the number of throttled samples in it that triggers checkpoints.
const WINDOW_SAMPLES: usize = 15;
const THROTTLED_SAMPLES: usize = 10;
/// A workload whose CPU share is below this value counts as throttled.
const THROTTLED_BELOW_PERMILLE: u16 = 900;
/// Initial and maximum number of samples before lockstep is retried.
const BACKOFF_SAMPLES: [u32; 2] = [60, 3600];
/// The backoff is reset after lockstep has lasted this many samples.
const STABLE_SAMPLES: u32 = 600;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const CHECKPOINT_CONFIG: CheckpointConfig = CheckpointConfig { every_ms: NonZeroU32::new(50).unwrap(), cold: false };

/// One observation of the replica's status.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Sample {
    /// This replica is the primary and has a backup.
    pub is_protected: bool,
    /// The backup executes the log, instead of applying checkpoints.
    pub backup_executes: bool,
    /// The workload's CPU share after throttling for the backup, in 1/1000.
    pub share_permille: u16,
}

/// Chooses the strategy from recent samples.
#[derive(Debug, Default)]
pub(crate) struct StrategySelector {
    throttled: VecDeque<bool>,
    samples_since_switch: u32,
    /// Number of samples for which checkpoints are used before lockstep is retried.
    backoff: u32,
}

impl StrategySelector {
    /// Adds a sample. Returns `Some(Some(_))` to switch to checkpoints, `Some(None)` to switch to lockstep,
    /// and `None` to keep the strategy.
    pub(crate) fn update(&mut self, sample: Sample) -> Option<Option<CheckpointConfig>> {
        if !sample.is_protected {
            self.throttled.clear();
            return None;
        }
        self.samples_since_switch = self.samples_since_switch.saturating_add(1);
        let next = if sample.backup_executes {
            self.throttled.push_back(sample.share_permille < THROTTLED_BELOW_PERMILLE);
            self.throttled.drain(..self.throttled.len().saturating_sub(WINDOW_SAMPLES));
            let throttled = self.throttled.iter().filter(|throttled| **throttled).count();
            (throttled >= THROTTLED_SAMPLES).then_some(Some(CHECKPOINT_CONFIG))
        } else {
            (self.samples_since_switch >= self.backoff.max(BACKOFF_SAMPLES[0])).then_some(None)
        };
        if next.is_some() {
            if sample.backup_executes {
                let next_backoff =
                    if self.samples_since_switch >= STABLE_SAMPLES { 0 } else { self.backoff.saturating_mul(2) };
                self.backoff = next_backoff.clamp(BACKOFF_SAMPLES[0], BACKOFF_SAMPLES[1]);
            }
            self.throttled.clear();
            self.samples_since_switch = 0;
        }
        next
    }
}

/// Spawns a thread that selects the strategy whenever it is set to `auto`. The thread runs until the process
/// exits.
pub(crate) fn spawn(status: SharedStatus, events: EventSender) -> io::Result<()> {
    let serve = move || {
        let mut selector = StrategySelector::default();
        loop {
            std::thread::sleep(SAMPLE_INTERVAL);
            let current = latest_sample(&status.lock());
            let Some(sample) = current else {
                selector = StrategySelector::default();
                continue;
            };
            if let Some(chosen) = selector.update(sample) {
                let reason = if sample.backup_executes { "cannot keep up" } else { "may keep up again" };
                tracing::info!("the backup {reason}; switching to {}", Strategy::Auto(chosen));
                if events.send(Event::AutoSelect(chosen)).is_err() {
                    return;
                }
            }
        }
    };
    std::thread::Builder::new().name("strategy".into()).spawn(serve).map(drop)
}

/// Samples the status. Returns `None` if the operator has chosen a fixed strategy.
fn latest_sample(status: &ReplicaStatus) -> Option<Sample> {
    let (is_protected, share_permille) = (status.role == Role::Primary, status.log.share_permille);
    let sample = Sample { is_protected, backup_executes: !status.checkpointing, share_permille };
    (status.strategy.kind == StrategyKind::Auto).then_some(sample)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds identical samples until the strategy changes, and returns their number.
    fn samples_until_switch(
        selector: &mut StrategySelector,
        backup_executes: bool,
        share_permille: u16,
        max_samples: u32,
    ) -> Option<u32> {
        (1..=max_samples)
            .find(|_| selector.update(Sample { is_protected: true, backup_executes, share_permille }).is_some())
    }

    #[test]
    fn slow_backup_switches_to_checkpoints_with_backoff() {
        let mut selector = StrategySelector::default();
        assert_eq!(samples_until_switch(&mut selector, true, 1000, 5000), None, "a fast backup must stay in lockstep");
        for backoff in [60, 120, 240, 480, 960, 1920, 3600, 3600] {
            assert_eq!(samples_until_switch(&mut selector, true, 500, 100), Some(10));
            assert_eq!(samples_until_switch(&mut selector, false, 1000, 10_000), Some(backoff));
        }
        assert_eq!(samples_until_switch(&mut selector, true, 1000, 700), None);
        assert_eq!(samples_until_switch(&mut selector, true, 500, 100), Some(10));
        assert_eq!(
            samples_until_switch(&mut selector, false, 1000, 10_000),
            Some(60),
            "a long lockstep phase must reset the backoff"
        );
    }

    #[test]
    fn short_burst_or_missing_backup_keeps_strategy() {
        let mut selector = StrategySelector::default();
        for _ in 0..50 {
            assert_eq!(samples_until_switch(&mut selector, true, 300, 8), None);
            assert_eq!(samples_until_switch(&mut selector, true, 1000, 8), None);
        }
        let unprotected = Sample { is_protected: false, backup_executes: true, share_permille: 100 };
        assert!((0..100).all(|_| selector.update(unprotected).is_none()));
    }
}

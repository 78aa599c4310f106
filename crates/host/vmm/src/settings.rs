//! Conversions between the types of the API and those of the replication core.

use pollux_api::spec::{Clock, DiskMode, OnNetLoss, Strategy, StrategyKind};
use pollux_api::{Interval, Role, Spec};
use pollux_protocol as protocol;
use pollux_replica::{Pacing, Settings};
use pollux_types::{Checkpoints, Epochs, SlotId};
use std::num::NonZeroU32;

/// The settings of either replica. Both compute them from the same specification.
pub(crate) fn settings(spec: &Spec) -> Settings {
    let (protection, default) = (&spec.protection, protocol::Settings::default());
    let (disks, failure_ns) = (spec.machine.disks(), protection.failure_timeout.nanos());
    let protocol = protocol::Settings {
        strategy: to_protocol(protection.strategy()),
        heartbeat_every_ns: protection.heartbeat_interval.nanos(),
        failure_after_ns: failure_ns,
        stall_after_ns: protection
            .stall_timeout
            .map_or(default.stall_after_ns.max(failure_ns), Interval::nanos),
        // Longer than the peer needs to detect the failure and to claim.
        net_wait_ns: default.net_wait_ns.max(failure_ns.saturating_mul(3)),
        net_loss_ns: default.net_loss_ns.filter(|_| protection.on_net_loss == OnNetLoss::Handover),
        outlasts_lease: disks.iter().any(|disk| disk.mode == DiskMode::Shared),
        ..default
    };
    let modes = disks.iter().map(|disk| match disk.mode {
        DiskMode::Replicated => pollux_replica::DiskMode::Replicated,
        DiskMode::Shared => pollux_replica::DiskMode::Shared,
    });
    Settings {
        protocol,
        pacing: match spec.clock {
            Clock::Real => Pacing::RealTime,
            Clock::Virtual => Pacing::Virtual,
        },
        disk_modes: (0..=SlotId::MAX).zip(modes).collect(),
        digest_every_ns: protection.digest_interval.nanos(),
        digest_every_steps: 0,
    }
}

/// Converts a strategy that has passed `Strategy::validate`.
pub(crate) fn to_protocol(strategy: Strategy) -> protocol::Strategy {
    let Strategy { kind, epoch_length, checkpoint_interval } = strategy.with_defaults();
    let positive = |value: Option<u32>| value.and_then(NonZeroU32::new).unwrap_or(NonZeroU32::MIN);
    let steps = positive(epoch_length);
    let every_ms = positive(checkpoint_interval.map(|interval| interval.0.as_millis() as u32));
    match kind {
        StrategyKind::Lockstep => protocol::Strategy::Lockstep,
        StrategyKind::Auto => protocol::Strategy::Chosen(None),
        StrategyKind::Epoch => protocol::Strategy::Epoch(Epochs { steps, wait: false }),
        StrategyKind::EpochOriginal => protocol::Strategy::Epoch(Epochs { steps, wait: true }),
        StrategyKind::Checkpoint => protocol::Strategy::Checkpoint(Checkpoints { every_ms, cold: false }),
        StrategyKind::Journal => protocol::Strategy::Checkpoint(Checkpoints { every_ms, cold: true }),
    }
}

/// The inverse of [`to_protocol`].
pub(crate) fn from_protocol(strategy: protocol::Strategy) -> Strategy {
    let none = Strategy::default();
    match strategy {
        protocol::Strategy::Lockstep => none,
        protocol::Strategy::Chosen(_) => Strategy { kind: StrategyKind::Auto, ..none },
        protocol::Strategy::Epoch(Epochs { steps, wait }) => {
            let kind = if wait { StrategyKind::EpochOriginal } else { StrategyKind::Epoch };
            Strategy { kind, epoch_length: Some(steps.get()), ..none }
        }
        protocol::Strategy::Checkpoint(Checkpoints { every_ms, cold }) => {
            let kind = if cold { StrategyKind::Journal } else { StrategyKind::Checkpoint };
            Strategy { kind, checkpoint_interval: Some(Interval::millis(every_ms.get().into())), ..none }
        }
    }
}

pub(crate) fn role(role: protocol::Role) -> Role {
    match role {
        protocol::Role::Solo => Role::Solo,
        protocol::Role::Primary => Role::Primary,
        protocol::Role::HandingOver => Role::HandingOver,
        protocol::Role::Claiming => Role::Claiming,
        protocol::Role::Joining => Role::Joining,
        protocol::Role::Backup => Role::Backup,
        protocol::Role::Draining => Role::Draining,
        protocol::Role::Halted => Role::Halted,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_of_the_specification_are_those_of_the_protocol() {
        assert_eq!(settings(&Spec::default()).protocol, protocol::Settings::default());
    }

    #[test]
    fn every_strategy_survives_the_conversion() {
        use StrategyKind::{Auto, Checkpoint, Epoch, EpochOriginal, Journal, Lockstep};
        for kind in [Lockstep, Auto, Epoch, EpochOriginal, Checkpoint, Journal] {
            let strategy = Strategy { kind, ..Strategy::default() };
            assert_eq!(from_protocol(to_protocol(strategy)), strategy.with_defaults());
        }
    }
}

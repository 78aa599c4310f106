//! Conversions between the types of the API and those of the replication core.

use pollux_api::spec::{Clock, DiskMode, OnNetLoss, Strategy, StrategyKind};
use pollux_api::{Interval, Role, Spec};
use pollux_protocol as protocol;
use pollux_replication::{Pacing, ReplicaConfig};
use pollux_types::{CheckpointConfig, EpochConfig, SlotId};
use std::num::NonZeroU32;

/// Derives the replication settings. Both replicas compute them from the same specification.
pub(crate) fn settings(spec: &Spec) -> ReplicaConfig {
    let protection = &spec.protection;
    let default = protocol::ProtocolConfig::default();
    let disks = spec.machine.disks();
    let failure_timeout = protection.failure_timeout.0;
    let protocol = protocol::ProtocolConfig {
        strategy: to_protocol(protection.strategy()),
        heartbeat_interval: protection.heartbeat_interval.0,
        failure_timeout,
        stall_timeout: protection.stall_timeout.map_or(default.stall_timeout.max(failure_timeout), |timeout| timeout.0),
        handover_timeout: default.handover_timeout.max(failure_timeout),
        // Longer than the peer needs to detect the failure and to request the primary role.
        isolated_claim_delay: default.isolated_claim_delay.max(failure_timeout.saturating_mul(3)),
        network_loss_timeout: if protection.on_net_loss == OnNetLoss::Handover {
            default.network_loss_timeout
        } else {
            None
        },
        wait_for_lease_expiry: disks.iter().any(|disk| disk.mode == DiskMode::Shared),
        ..default
    };
    let modes = disks.iter().map(|disk| match disk.mode {
        DiskMode::Replicated => pollux_replication::DiskMode::Replicated,
        DiskMode::Shared => pollux_replication::DiskMode::Shared,
    });
    let layer = crate::layer::slot(spec).map(|slot| (slot, pollux_replication::DiskMode::Replicated));
    ReplicaConfig {
        configured_strategy: protocol.strategy,
        allows_temporary_remus: spec.validate_strategy(StrategyKind::Remus).is_ok(),
        protocol,
        pacing: match spec.clock {
            Clock::Real => Pacing::RealTime,
            Clock::Virtual => Pacing::Virtual,
        },
        follow_wall_clock: spec.boot_time.is_none(),
        disk_modes: (0..=SlotId::MAX).zip(modes).chain(layer).collect(),
        digest_interval: protection.digest_interval.0,
        digest_interval_steps: 0,
    }
}

/// Converts a strategy that has passed `Strategy::validate`.
pub(crate) fn to_protocol(strategy: Strategy) -> protocol::Strategy {
    let Strategy { kind, epoch_length, checkpoint_interval } = strategy.with_defaults();
    let nonzero = |value: Option<u32>| value.and_then(NonZeroU32::new).unwrap_or(NonZeroU32::MIN);
    let steps = nonzero(epoch_length);
    let every_ms = nonzero(checkpoint_interval.map(|interval| interval.0.as_millis() as u32));
    match kind {
        StrategyKind::Lockstep => protocol::Strategy::Lockstep,
        StrategyKind::Epoch => protocol::Strategy::Epoch(EpochConfig { steps, wait: false }),
        StrategyKind::EpochOriginal => protocol::Strategy::Epoch(EpochConfig { steps, wait: true }),
        StrategyKind::Checkpoint => protocol::Strategy::Checkpoint(CheckpointConfig { every_ms, cold: false }),
        StrategyKind::Journal => protocol::Strategy::Checkpoint(CheckpointConfig { every_ms, cold: true }),
        StrategyKind::Remus => protocol::Strategy::Remus { every_ms },
    }
}

/// The inverse of [`to_protocol`].
pub(crate) fn from_protocol(strategy: protocol::Strategy) -> Strategy {
    let defaults = Strategy::default();
    match strategy {
        protocol::Strategy::Lockstep => defaults,
        protocol::Strategy::Epoch(EpochConfig { steps, wait }) => {
            let kind = if wait { StrategyKind::EpochOriginal } else { StrategyKind::Epoch };
            Strategy { kind, epoch_length: Some(steps.get()), ..defaults }
        }
        protocol::Strategy::Remus { every_ms } => {
            let checkpoint_interval = Some(Interval::millis(every_ms.get().into()));
            Strategy { kind: StrategyKind::Remus, checkpoint_interval, ..defaults }
        }
        protocol::Strategy::TemporaryRemus => Strategy { kind: StrategyKind::Remus, ..defaults }.with_defaults(),
        protocol::Strategy::Checkpoint(CheckpointConfig { every_ms, cold }) => {
            let kind = if cold { StrategyKind::Journal } else { StrategyKind::Checkpoint };
            Strategy { kind, checkpoint_interval: Some(Interval::millis(every_ms.get().into())), ..defaults }
        }
    }
}

pub(crate) fn role(role: protocol::Role) -> Role {
    match role {
        protocol::Role::Unprotected => Role::Unprotected,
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
    fn spec_defaults_match_protocol_defaults() {
        assert_eq!(settings(&Spec::default()).protocol, protocol::ProtocolConfig::default());
    }

    #[test]
    fn strategy_round_trips() {
        use StrategyKind::{Checkpoint, Epoch, EpochOriginal, Journal, Lockstep, Remus};
        for kind in [Lockstep, Epoch, EpochOriginal, Checkpoint, Journal, Remus] {
            let strategy = Strategy { kind, ..Strategy::default() };
            assert_eq!(from_protocol(to_protocol(strategy)), strategy.with_defaults());
        }
    }
}

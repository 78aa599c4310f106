//! The table `[protection]`: whether a workload has a backup, and how the two replicas cooperate.

use crate::units::{ByteSize, Interval};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Both replicas use the primary's values, so nothing changes at a failover.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct Protection {
    /// Whether the cluster keeps a backup. The default is true if the cluster has several hosts at creation.
    pub enabled: Option<bool>,
    /// The number of backups, 1 or 2. With two, any two hosts may fail at the same moment.
    pub backups: u8,
    /// Hosts for backups, best first.
    pub prefer: Vec<String>,
    /// How the backup is kept identical. For `[machine.kvm]`, and for a native workload with `parallel-threads` or
    /// `no-code-patches`, `remus` is the default and the only choice.
    pub strategy: StrategyKind,
    /// For `epoch` and `epoch-original`: instructions per epoch, 1,000 to 10,000,000. The default is 32,768.
    pub epoch_length: Option<u32>,
    /// For `checkpoint` (default 50ms), `journal` (2s) and `remus` (25ms): the time between checkpoints, 1ms to 60s.
    pub checkpoint_interval: Option<Interval>,
    /// How long the other replica's process may be silent before it counts as failed. At least twice `heartbeat-interval`.
    pub failure_timeout: Interval,
    /// The time between heartbeats on an idle link.
    pub heartbeat_interval: Interval,
    /// How long a live replica may make no progress before it is replaced. The default is 5 s, or `failure-timeout` if longer.
    pub stall_timeout: Option<Interval>,
    /// How long one disk request may take before the disk counts as hung.
    pub disk_timeout: Interval,
    /// The time between two comparisons of the replicas' state; `0s` disables them.
    pub digest_interval: Interval,
    /// What SIGTERM and SIGHUP do to the primary.
    pub on_term: OnTerm,
    /// What the primary does if it loses the service network and the backup does not.
    pub on_net_loss: OnNetLoss,
    /// The most bytes per second that are sent to a joining backup. The default is no limit.
    pub join_bandwidth: Option<ByteSize>,
}

impl Default for Protection {
    fn default() -> Self {
        Self {
            enabled: None,
            backups: 1,
            prefer: Vec::new(),
            strategy: StrategyKind::default(),
            epoch_length: None,
            checkpoint_interval: None,
            failure_timeout: Interval::millis(300),
            heartbeat_interval: Interval::millis(50),
            stall_timeout: None,
            disk_timeout: Interval::millis(5000),
            digest_interval: Interval::millis(1000),
            on_term: OnTerm::default(),
            on_net_loss: OnNetLoss::default(),
            join_bandwidth: None,
        }
    }
}

impl Protection {
    /// Returns the strategy that the keys `strategy`, `epoch-length` and `checkpoint-interval` describe.
    #[must_use]
    pub fn strategy(&self) -> Strategy {
        let Self { strategy: kind, epoch_length, checkpoint_interval, .. } = *self;
        Strategy { kind, epoch_length, checkpoint_interval }
    }

    /// Sets the strategy and its parameters.
    pub fn set_strategy(&mut self, strategy: Strategy) {
        self.strategy = strategy.kind;
        self.epoch_length = strategy.epoch_length;
        self.checkpoint_interval = strategy.checkpoint_interval;
    }
}

/// How the backup is kept identical to the primary.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum StrategyKind {
    /// The backup replays the log; events arrive at any instruction (VMware FT)
    #[default]
    Lockstep,
    /// The backup replays the log; events arrive at epoch boundaries (Bressoud and Schneider)
    #[value(hide = true)]
    Epoch,
    /// Like epoch, and the primary waits for the backup at each boundary
    #[value(hide = true)]
    EpochOriginal,
    /// The backup holds frequent checkpoints and the log since the last one
    Checkpoint,
    /// Like checkpoint, with rare checkpoints, which a VM's backup keeps on disk
    Journal,
    /// The backup holds one checkpoint and no log; outputs wait for the next checkpoint (Remus)
    Remus,
}

/// A replication strategy with its parameter.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Strategy {
    pub kind: StrategyKind,
    /// See [`Protection::epoch_length`].
    pub epoch_length: Option<u32>,
    /// See [`Protection::checkpoint_interval`].
    pub checkpoint_interval: Option<Interval>,
}

impl Strategy {
    /// The same strategy with the default of its parameter filled in.
    #[must_use]
    pub fn with_defaults(mut self) -> Self {
        match self.kind {
            StrategyKind::Lockstep => {}
            // The epoch length that Bressoud and Schneider used in most of their measurements.
            StrategyKind::Epoch | StrategyKind::EpochOriginal => _ = self.epoch_length.get_or_insert(32_768),
            StrategyKind::Checkpoint => _ = self.checkpoint_interval.get_or_insert(Interval::millis(50)),
            StrategyKind::Journal => _ = self.checkpoint_interval.get_or_insert(Interval::millis(2000)),
            // The highest rate in the paper.
            StrategyKind::Remus => _ = self.checkpoint_interval.get_or_insert(Interval::millis(25)),
        }
        self
    }
}

impl fmt::Display for Strategy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.kind.to_possible_value().iter().try_for_each(|kind| f.write_str(kind.get_name()))?;
        self.epoch_length.iter().try_for_each(|length| write!(f, " ({length} instructions)"))?;
        self.checkpoint_interval.iter().try_for_each(|interval| write!(f, " (every {interval})"))
    }
}

/// What SIGTERM and SIGHUP do to a primary.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum OnTerm {
    /// Hand the workload over to the backup; stop it if there is none
    #[default]
    Handover,
    /// Stop the workload on both hosts
    Stop,
}

/// What a primary does when it loses its service network and the backup does not.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum OnNetLoss {
    /// Hand the workload over to the backup
    #[default]
    Handover,
    /// Keep running
    Stay,
}

//! The command-line flags that set the keys of the table `[protection]`.

use crate::spec_args::{override_key, override_list};
use clap::Args;
use pollux_api::spec::{OnNetLoss, OnTerm, Protection, Strategy, StrategyKind};
use pollux_api::{ByteSize, Interval};

#[derive(Args, Clone, Copy, Debug, Default)]
pub struct StrategyArgs {
    /// How the backup is kept identical [default: lockstep; remus with parallel threads or on KVM]
    #[arg(long)]
    strategy: Option<StrategyKind>,
    /// Instructions per epoch of the strategies epoch and epoch-original, which exist for comparison [default: 32768]
    #[arg(long, value_name = "N")]
    epoch_length: Option<u32>,
    /// Time between checkpoints [default: 50ms; 2s for journal; 25ms for remus]
    #[arg(long, value_name = "DURATION")]
    checkpoint_interval: Option<Interval>,
}

#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Protection")]
pub struct ProtectionArgs {
    /// Require a backup [default with -d, if the cluster has several hosts]
    #[arg(long)]
    protect: bool,
    /// Run without a backup
    #[arg(long, conflicts_with = "protect")]
    no_protect: bool,
    /// The number of backups; with 2, two hosts may fail at once [default: 1]
    #[arg(long, value_name = "N", conflicts_with = "no_protect")]
    backups: Option<u8>,
    /// Hosts for the backup, best first
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    prefer: Vec<String>,
    #[command(flatten)]
    strategy: StrategyArgs,
    /// How long the other replica's process may be silent before it counts as failed [default: 300ms]
    #[arg(long, value_name = "DURATION")]
    failure_timeout: Option<Interval>,
    /// The time between heartbeats [default: 50ms]
    #[arg(long, value_name = "DURATION")]
    heartbeat_interval: Option<Interval>,
    /// How long a live replica may make no progress before it is replaced [default: 5s]
    #[arg(long, value_name = "DURATION")]
    stall_timeout: Option<Interval>,
    /// How long a disk request may take before the disk counts as hung [default: 5s]
    #[arg(long, value_name = "DURATION")]
    disk_timeout: Option<Interval>,
    /// The time between comparisons of the replicas' state; 0s for none [default: 1s]
    #[arg(long, value_name = "DURATION")]
    digest_interval: Option<Interval>,
    /// What SIGTERM and SIGHUP do to the primary [default: handover]
    #[arg(long)]
    on_term: Option<OnTerm>,
    /// What the primary does when only it loses the service network [default: handover]
    #[arg(long)]
    on_net_loss: Option<OnNetLoss>,
    /// The bandwidth limit for creating a backup, in bytes per second [default: no limit]
    #[arg(long, value_name = "SIZE")]
    join_bandwidth: Option<ByteSize>,
}

impl StrategyArgs {
    /// Returns `current` with these flags applied, or `None` if that changes nothing. A new strategy drops the
    /// parameter of the old one.
    pub fn applied_to(self, current: Strategy) -> Option<Strategy> {
        let new_kind = self.strategy.filter(|kind| *kind != current.kind);
        let mut strategy = new_kind.map_or(current, |kind| Strategy { kind, ..Strategy::default() });
        override_key(&mut strategy.epoch_length, self.epoch_length);
        override_key(&mut strategy.checkpoint_interval, self.checkpoint_interval);
        (strategy != current).then_some(strategy)
    }
}

impl ProtectionArgs {
    pub fn apply(self, protection: &mut Protection) {
        override_key(&mut protection.enabled, (self.protect || self.no_protect).then_some(self.protect));
        override_key(&mut protection.backups, self.backups);
        override_list(&mut protection.prefer, self.prefer);
        if let Some(strategy) = self.strategy.applied_to(protection.strategy()) {
            protection.set_strategy(strategy);
        }
        override_key(&mut protection.failure_timeout, self.failure_timeout);
        override_key(&mut protection.heartbeat_interval, self.heartbeat_interval);
        override_key(&mut protection.stall_timeout, self.stall_timeout);
        override_key(&mut protection.disk_timeout, self.disk_timeout);
        override_key(&mut protection.digest_interval, self.digest_interval);
        override_key(&mut protection.on_term, self.on_term);
        override_key(&mut protection.on_net_loss, self.on_net_loss);
        override_key(&mut protection.join_bandwidth, self.join_bandwidth);
    }
}

//! Limits on the number of events that the model checker explores, and the protocol settings in model time units.
//!
//! See `configs` for the configurations.

use pollux_protocol::ProtocolConfig;
use std::time::Duration;

/// Heartbeat interval.
pub const HEARTBEAT_UNITS: u64 = 1;
/// Failure timeout.
pub const FAILURE_TIMEOUT_UNITS: u64 = 2;

/// A backup that executes nothing for this long counts as lost. The backup exits by itself after three quarters of this
/// time.
pub const STALL_TIMEOUT_UNITS: u64 = 4;
/// Delay before a host that clients cannot reach tries to become primary.
pub const ISOLATED_CLAIM_DELAY_UNITS: u64 = 1;
/// A primary hands over after this long without the client network.
pub const NETWORK_LOSS_TIMEOUT_UNITS: u64 = 1;

pub const MAX_HOSTS: usize = 4;

/// Remaining budget for each kind of event, and model options. Counters decrease to 0.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Bounds {
    /// Time slices that a machine may run, with one output each.
    pub slices: u8,
    /// External inputs.
    pub inputs: u8,
    /// Time units on each host.
    pub ticks: [u8; MAX_HOSTS],
    /// Process pauses that exceed the failure timeout.
    pub long_pauses: u8,
    /// Process pauses shorter than the failure timeout.
    pub short_pauses: u8,
    /// Host crashes, between any two steps or between an output and the following message.
    pub crashes: u8,
    /// Process starts on a crashed or spare host.
    pub starts: u8,
    /// Messages that are lost.
    pub message_losses: u8,
    /// Messages that arrive twice.
    pub duplicates: u8,
    /// Messages that overtake others.
    pub reorderings: u8,
    /// One-way partitions.
    pub cuts: u8,
    /// Link loss notifications, real or spurious.
    pub link_losses: u8,
    /// Primary-election requests that fail or whose response is lost.
    pub arbiter_failures: u8,
    /// Removals of the backup by an operator.
    pub backup_removals: u8,
    /// Handover requests.
    pub handovers: u8,
    /// Permanent hangs of a backup's disk.
    pub disk_hangs: u8,
    /// Permanent losses of the client network.
    pub net_losses: u8,
    /// Deliveries of an incomplete message.
    pub partial_deliveries: u8,
    /// Backups that are added to a running VM.
    pub joins: u8,
    /// A new backup may replace an existing one.
    pub allow_replacement: bool,
    /// With more backups than this, the oldest one counts as replaced.
    pub wanted_backups: usize,
    /// A new backup may join beside an existing one.
    pub allow_second_backup: bool,
    /// Requests to continue without one backup.
    pub dismissals: u8,
    /// Use the checkpoint strategy, with at most `checkpoints` checkpoints.
    pub use_checkpoints: bool,
    pub checkpoints: u8,
    /// Use `remus`. A checkpoint that an output or a join waits for does not count towards `checkpoints`.
    pub use_remus: bool,
    /// Changes between `remus` and lockstep.
    pub strategy_changes: u8,
    /// The backup also replays between checkpoints.
    pub replay_ahead: bool,
    /// Time units that pass on all hosts together.
    pub global_ticks: u8,
    /// Both replicas share a disk, so late outputs do harm. Time then passes only on all hosts together, because the
    /// primary's lease on the disk assumes equal clock rates.
    pub shared_disk: bool,
    /// A process exit closes its links. Peers see the close after all earlier messages.
    pub exit_closes_links: bool,
    /// A host that cannot reach the store finds, at the same path, another pair's store for a VM of the same name,
    /// instead of an empty store.
    pub foreign_store: bool,
    /// Maximum messages in flight per direction. The sender blocks at the limit.
    pub link_capacity: u8,
    /// The primary's send window in log records; 0 selects the default.
    pub window_records: u8,
}

impl Bounds {
    /// Clears the counters that only limit the explored actions, and that no fault-free round reads.
    #[must_use]
    pub fn without_faults(self) -> Self {
        Self {
            ticks: [0; MAX_HOSTS],
            long_pauses: 0,
            short_pauses: 0,
            crashes: 0,
            message_losses: 0,
            duplicates: 0,
            reorderings: 0,
            cuts: 0,
            link_losses: 0,
            arbiter_failures: 0,
            backup_removals: 0,
            handovers: 0,
            partial_deliveries: 0,
            dismissals: 0,
            ..self
        }
    }
}

/// Returns the default protocol settings converted to model time. Throttling by backup lag works in units of 10 ms and
/// is inactive here.
#[must_use]
pub fn protocol_config(bounds: &Bounds) -> ProtocolConfig {
    let defaults = ProtocolConfig::default();
    let window = match bounds.window_records {
        0 => defaults.send_window_bytes,
        records => u64::from(records) * 65,
    };
    ProtocolConfig {
        strategy: if bounds.use_remus { super::checkpoints::REMUS } else { defaults.strategy },
        heartbeat_interval: Duration::from_nanos(HEARTBEAT_UNITS),
        failure_timeout: Duration::from_nanos(FAILURE_TIMEOUT_UNITS),
        claim_retry: Duration::from_nanos(1),
        max_claim_retry: Duration::from_nanos(1),
        handover_timeout: Duration::from_nanos(FAILURE_TIMEOUT_UNITS),
        stall_timeout: Duration::from_nanos(STALL_TIMEOUT_UNITS),
        isolated_claim_delay: Duration::from_nanos(ISOLATED_CLAIM_DELAY_UNITS),
        network_loss_timeout: Some(Duration::from_nanos(NETWORK_LOSS_TIMEOUT_UNITS)),
        progress_interval: Duration::from_nanos(u64::MAX),
        send_window_bytes: window,
        wait_for_lease_expiry: bounds.shared_disk,
        ..defaults
    }
}

//! Configuration, results and status types of the protocol.
//!
//! A *generation* is the workload's failover number. A *claim* is a replica's attempt to become primary for a
//! generation, and the *arbiter* is the shared store's interface that decides it. A *join* makes a new
//! backup. An LSN is a log sequence number, and an icount is the machine's logical clock in steps (instructions or
//! syscalls).

use crate::strategy::Strategy;
use alloc::string::String;
use core::fmt;
use core::time::Duration;
use pollux_types::{
    CheckpointPart, DiskAction, DiskOp, DiskRequest, Generation, Hint, Input, Lsn, Output, Record, RecordBody, nanos,
};
pub use pollux_types::{GoodbyeReason, Message};

/// The default of [`ProtocolConfig::join_log_budget_bytes`].
pub const JOIN_LOG_BUDGET_BYTES: u64 = 512 << 20;

/// Monotonic host time in nanoseconds. Only differences are meaningful.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct HostTime(pub u64);

impl HostTime {
    /// Returns the time `duration` later, saturating.
    #[must_use]
    pub const fn after(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(nanos(duration)))
    }
    /// Returns the time since `earlier`, or zero if `earlier` is later.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// Timeouts and limits. Both replicas of a pair use the same values.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct ProtocolConfig {
    /// The replication strategy.
    pub strategy: Strategy,
    /// Interval between heartbeats when there is no other traffic.
    pub heartbeat_interval: Duration,
    /// Time without traffic after which the peer counts as failed.
    pub failure_timeout: Duration,
    /// Maximum bytes of unacknowledged or unexecuted log. The primary pauses above this limit.
    pub send_window_bytes: u64,
    /// Upper target for the execution lag. The primary is throttled from half of this value. The default is
    /// below the design limit of 100 ms, because measurements arrive late.
    pub lag_target: Duration,
    /// The longest that a takeover should replay, beyond two intervals of a strategy with checkpoints. The primary delays
    /// the guest's disk requests from half of this value.
    pub max_replay: Duration,
    /// Maximum interval between Progress records while the workload executes.
    pub progress_interval: Duration,
    /// Initial delay before retrying an unreachable arbiter. Doubles up to `max_claim_retry`.
    pub claim_retry: Duration,
    /// Maximum delay between claim attempts.
    pub max_claim_retry: Duration,
    /// How long the primary waits after a handover before it tries to win the primary role back.
    pub handover_timeout: Duration,
    /// Time after which a peer that is alive counts as failed: without a complete message, or for a backup also without
    /// execution progress or with a full window.
    pub stall_timeout: Duration,
    /// Whether a backup whose link broke waits until the old primary can no longer release outputs (its lease has
    /// expired). Needed when a late output is harmful rather than a duplicate, such as a write to a shared disk.
    pub wait_for_lease_expiry: bool,
    /// Delay before a replica claims if its host could not serve clients: it lacks their network (the service network),
    /// or its link or its disk is faulty.
    pub isolated_claim_delay: Duration,
    /// Bytes of log that may wait for a joining backup. The workload is slowed down to stay below this size.
    pub join_log_budget_bytes: u64,
    /// How long a joining backup may catch up before the workload's log is limited to half of the backup's rate.
    pub join_grace_period: Duration,
    /// Maximum bytes of disk writes buffered for a backup that joins with `remus`. Above this limit the join fails.
    pub max_join_disk_bytes: u64,
    /// Maximum size of a checkpoint in bytes, including memory and disk writes.
    pub max_checkpoint_bytes: u64,
    /// Time without the service network after which the primary hands over to a backup that can reach it.
    /// `None` disables this.
    pub network_loss_timeout: Option<Duration>,
}

impl Default for ProtocolConfig {
    fn default() -> Self {
        Self {
            strategy: Strategy::default(),
            heartbeat_interval: Duration::from_millis(50),
            failure_timeout: Duration::from_millis(300),
            send_window_bytes: 64 << 20,
            lag_target: Duration::from_millis(80),
            max_replay: Duration::from_secs(1),
            progress_interval: Duration::from_millis(1),
            claim_retry: Duration::from_millis(100),
            max_claim_retry: Duration::from_secs(1),
            handover_timeout: Duration::from_secs(2),
            stall_timeout: Duration::from_secs(5),
            wait_for_lease_expiry: false,
            isolated_claim_delay: Duration::from_secs(2),
            join_log_budget_bytes: JOIN_LOG_BUDGET_BYTES,
            join_grace_period: Duration::from_secs(5),
            max_join_disk_bytes: 512 << 20,
            max_checkpoint_bytes: 8 << 30,
            network_loss_timeout: Some(Duration::from_secs(1)),
        }
    }
}

/// The result of a claim.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum ClaimResult {
    /// This replica holds the generation.
    Won,
    /// Another replica holds the generation.
    Lost,
    /// Another replica holds the generation, and it is the one that held the previous generation.
    LostToPrimary,
    /// Another replica holds the generation, and it is this replica's [`crate::Successor`].
    LostToSuccessor,
    /// The outcome is unknown; retry the claim.
    Unreachable,
}

impl ClaimResult {
    /// Returns the result of a claim that named `predecessor` as the previous holder, and that `holder` has won.
    /// `successor` is the holder that has last offered to count this replica as its backup.
    #[must_use]
    pub fn lost_to(holder: &str, predecessor: Option<&str>, successor: Option<&str>) -> Self {
        if predecessor == Some(holder) {
            Self::LostToPrimary
        } else if successor == Some(holder) {
            Self::LostToSuccessor
        } else {
            Self::Lost
        }
    }
}

/// Why a replica must stop.
#[derive(Clone, PartialEq, Eq, Hash, Debug, thiserror::Error)]
pub enum HaltReason {
    /// The arbiter granted the generation to the other replica.
    #[error("generation {0} belongs to the other replica, which now runs the VM")]
    LostClaim(Generation),
    /// This replica handed the primary role over.
    #[error("the VM was handed over to the other replica in generation {0}")]
    HandedOver(Generation),
    /// The primary failed before it sent any message.
    #[error("cannot take over: the primary failed before it sent any message and may never have started the VM")]
    NoMessageFromPrimary,
    /// The primary failed or cancelled the join before this replica became its backup.
    #[error("the copy of the running VM was interrupted before this replica became its backup")]
    NotJoined,
    /// The workload has exited on the primary.
    #[error("the VM has exited on the primary")]
    WorkloadExited,
    /// The primary dismissed this backup.
    #[error("this backup is no longer needed; the VM continues without it")]
    Dismissed,
    /// This replica made no progress on its log.
    #[error(
        "this replica left the pair because it neither computed nor advanced in its log; the VM continues without it"
    )]
    Stalled,
    /// This replica was asked to leave the pair.
    #[error("this replica has left the pair; the VM continues without it")]
    Left,
    /// This replica was asked to leave during a claim that it may have won.
    #[error(
        "this replica was stopped while claiming generation {0}; if the other replica has failed, \
         the VM is not running anywhere"
    )]
    LeftDuringClaim(Generation),
    /// The peer violated the protocol.
    #[error("this backup left the pair after a protocol violation by the primary: {0}")]
    ProtocolViolation(String),
}

impl Hint for HaltReason {
    fn hint(&self) -> Option<String> {
        match self {
            Self::NoMessageFromPrimary => Some("start the pair again".into()),
            Self::Stalled => Some("check this host for a hung disk or a stopped guest process".into()),
            _ => None,
        }
    }
}

/// Why a joining backup did not become a full backup.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum JoinFailure {
    /// The backup timed out.
    Timeout,
    /// The link to the backup was lost.
    LinkLost,
    /// The backup left.
    Left,
    /// The backup's machine diverged.
    Diverged,
    /// The backup violated the protocol.
    ProtocolViolation,
    /// The backup made no progress on its log.
    Stalled,
    /// With `remus`, the buffered disk writes exceeded their limit.
    TooFarBehind,
    /// The caller cancelled the join.
    Cancelled,
    /// The backup did not catch up, although the VM was throttled.
    TooSlow,
    /// The primary's host has too little memory for the snapshot.
    NoMemory,
    /// The workload has exited.
    Ended,
    /// The workload has moved to another host.
    NoLongerPrimary,
    /// The workload has the maximum number of backups.
    TooManyBackups,
}

impl fmt::Display for JoinFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Timeout => "the backup timed out",
            Self::LinkLost => "the link to the backup was lost",
            Self::Left => "the backup left",
            Self::Diverged => "the backup's machine diverged",
            Self::ProtocolViolation => "the backup violated the protocol",
            Self::Stalled => "the backup's replay stalled",
            Self::TooFarBehind => "the buffered disk writes grew faster than the backup could receive them",
            Self::Cancelled => "the join was cancelled",
            Self::TooSlow => "the backup did not catch up, although the VM was throttled to 40%",
            Self::NoMemory => "the primary's host has too little memory for a snapshot",
            Self::Ended => "the VM has exited",
            Self::TooManyBackups => "the workload has the maximum number of backups",
            Self::NoLongerPrimary => "the workload has moved to another host",
        })
    }
}

/// Whether the primary may execute.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum RunMode {
    /// Run with the given CPU share in permille. The share is below 1000 while the backup lags.
    Run { share_permille: u16 },
    /// Pause until the protocol state changes.
    Pause,
}

/// The current role of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Role {
    /// Runs the workload without a backup.
    #[default]
    Unprotected,
    /// Runs the workload with a backup.
    Primary,
    /// Has handed the workload over to its backup and no longer executes.
    HandingOver,
    /// Has lost its peer and is waiting for the arbiter.
    Claiming,
    /// Replays the log, but is not yet a full backup and may not claim.
    Joining,
    /// Replays the log.
    Backup,
    /// Replays the rest of the log after winning the claim, or after the workload has exited.
    Draining,
    /// Must not run.
    Halted,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unprotected => "unprotected",
            Self::Primary => "primary",
            Self::HandingOver => "handing-over",
            Self::Claiming => "claiming",
            Self::Joining => "joining",
            Self::Backup => "backup",
            Self::Draining => "draining",
            Self::Halted => "halted",
        })
    }
}

/// The status of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ProtocolStatus {
    pub role: Role,
    pub generation: Generation,
    /// Newest record.
    pub lsn: Lsn,
    /// Newest record that all backups have acknowledged (primary), or that has been executed (backup).
    pub acked: Lsn,
    /// Number of outputs that wait for the backup's acknowledgement.
    pub held_outputs: usize,
    /// Number of outputs released so far.
    pub released_outputs: u64,
    /// Execution lag of the backup, as defined in [`crate::lag`].
    pub lag: Duration,
    /// Lag of the backup in steps, according to its last acknowledgement.
    pub lag_steps: u64,
    /// The primary's CPU share in permille.
    pub share_permille: u16,
    /// Log bytes not yet acknowledged (primary) or not yet executed (backup).
    pub buffered_bytes: u64,
}

/// Estimates the buffer space of a record in bytes: its payload plus a fixed overhead. This is not its
/// encoded size.
#[must_use]
pub fn record_buffer_bytes(record: &Record) -> u64 {
    const OVERHEAD_BYTES: u64 = 64;
    let payload = match &record.body {
        RecordBody::Input(Input::Packet { frame, .. }) => frame.len(),
        RecordBody::Input(Input::Frames { frames, .. }) => frames.as_bytes().len(),
        RecordBody::Input(Input::DiskDone { data, .. }) => data.len(),
        RecordBody::Input(
            Input::Console { bytes, .. } | Input::Entropy { bytes, .. } | Input::ControlEvent { bytes },
        ) => bytes.len(),
        RecordBody::Digest(digest) => 16 * digest.changed.len(),
        _ => 0,
    };
    OVERHEAD_BYTES + payload as u64
}

/// Estimates the buffer space of a held output in bytes.
#[must_use]
pub fn output_buffer_bytes(output: &Output) -> u64 {
    const OVERHEAD_BYTES: u64 = 64;
    let payload = match output {
        Output::Packet { frame, .. } => frame.len(),
        Output::Frames { frames, .. } => frames.as_bytes().len(),
        Output::Console { bytes, .. } => bytes.len(),
        Output::Disk(request) => match &request.op {
            DiskOp::Write { data, .. } => data.len(),
            DiskOp::Read { .. } | DiskOp::ReadChecked { .. } | DiskOp::Flush | DiskOp::Zero { .. } => 0,
        },
        _ => 0,
    };
    OVERHEAD_BYTES + payload as u64
}

/// Estimates the buffer space of a checkpoint part in bytes.
#[must_use]
pub fn part_buffer_bytes(part: &CheckpointPart) -> u64 {
    let data_bytes = |data_bytes: &DiskAction| match data_bytes {
        DiskAction::Request(DiskRequest { op: DiskOp::Write { data, .. }, .. }) => data.len() as u64,
        _ => 0,
    };
    let content = match part {
        CheckpointPart::Disks(actions) => actions.iter().map(|action| 64 + data_bytes(action)).sum(),
        CheckpointPart::Machine(bytes) => bytes.len() as u64,
        CheckpointPart::Outputs(outputs) => outputs.iter().map(output_buffer_bytes).sum(),
        CheckpointPart::End => 0,
    };
    64 + content
}

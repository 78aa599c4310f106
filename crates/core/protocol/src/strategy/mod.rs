//! Replication strategies. They differ in four decisions:
//!
//! 1. When may an event be delivered? [`Strategy::can_deliver_at`], [`Strategy::run_limit`].
//! 2. Which record must the backup acknowledge before an output is released (its *output barrier*), and does the
//!    workload wait? [`Strategy::barrier_record`], [`Strategy::waits_at`].
//! 3. What does the backup do with received records? [`Strategy::needs_immediate_ack`], [`Strategy::backup_executes`].
//! 4. When may the backup take over? [`Strategy::may_take_over`].
//!
//! Each strategy consists of a module, an arm in each `match` here, and a `Control` record that selects it in the log.
//! All strategies share the log, the holding of outputs, acknowledgements, failure detection and primary election. The
//! decisions depend only on the log and on the icount (the machine's logical clock), so both replicas and a replay
//! agree on them.
//!
//! In every strategy, the clock record that ends an idle wait is delivered at the icount where the machine is waiting.
//!
//! The *journal* strategy is checkpointing with long intervals and a backup that keeps guest memory on disk.

pub mod checkpoint;
pub mod epoch;
pub mod lockstep;

use core::fmt;
use core::num::NonZeroU32;
use core::time::Duration;
use pollux_types::{CheckpointConfig, Control, EpochConfig, Icount, Record, RecordBody};

/// The replication strategy of a pair. Both replicas use the same one.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Strategy {
    /// The backup executes closely behind the primary ([`lockstep`]).
    #[default]
    Lockstep,
    /// Like lockstep, but events are delivered only at epoch boundaries ([`epoch`]).
    Epoch(EpochConfig),
    /// The backup does not execute. It holds the newest checkpoint and the log that follows it
    /// ([`checkpoint`]).
    Checkpoint(CheckpointConfig),
    /// The backup holds only the newest checkpoint, and outputs wait for it, so the machine need not be deterministic
    /// (`primary/remus.rs`). A machine that changes gets a checkpoint at least every `every_ms` milliseconds.
    Remus { every_ms: NonZeroU32 },
    /// `Remus`, which the primary has chosen for the duration of a computation that a replay cannot preempt.
    TemporaryRemus,
}

/// The longest execution time between two checkpoints of [`Strategy::TemporaryRemus`].
const TEMPORARY_REMUS_INTERVAL: Duration = Duration::from_millis(25);

impl Strategy {
    /// Returns whether the primary executes speculatively: a takeover discards what followed the last checkpoint.
    #[must_use]
    pub fn is_speculative(self) -> bool {
        matches!(self, Self::Remus { .. } | Self::TemporaryRemus)
    }

    /// Returns the control record that selects this strategy.
    #[must_use]
    pub fn control_record(self) -> Control {
        match self {
            Self::Lockstep => Control::Epochs(None),
            Self::Epoch(epochs) => Control::Epochs(Some(epochs)),
            Self::Checkpoint(checkpoints) => Control::Checkpoints(checkpoints),
            Self::Remus { every_ms } => Control::Remus { every_ms },
            Self::TemporaryRemus => Control::TemporaryRemus,
        }
    }

    /// Returns the strategy that `control` selects, if any.
    #[must_use]
    pub fn from_control(control: &Control) -> Option<Self> {
        match control {
            Control::Epochs(None) => Some(Self::Lockstep),
            Control::Epochs(Some(epochs)) => Some(Self::Epoch(*epochs)),
            Control::Checkpoints(checkpoints) => Some(Self::Checkpoint(*checkpoints)),
            &Control::Remus { every_ms } => Some(Self::Remus { every_ms }),
            Control::TemporaryRemus => Some(Self::TemporaryRemus),
            Control::Stop | Control::ChecksumDisk(_) => None,
        }
    }

    /// Returns the execution time between two checkpoints, or `None` without checkpoints.
    #[must_use]
    pub fn checkpoint_interval(self) -> Option<Duration> {
        match self {
            Self::Lockstep | Self::Epoch(_) => None,
            Self::Remus { every_ms } => Some(Duration::from_millis(every_ms.get().into())),
            Self::TemporaryRemus => Some(TEMPORARY_REMUS_INTERVAL),
            Self::Checkpoint(checkpoints) => Some(checkpoint::interval(checkpoints)),
        }
    }

    /// Returns whether the strategy needs a control record. Backups assume lockstep by default.
    #[must_use]
    pub fn must_be_logged(&self) -> bool {
        *self != Self::Lockstep
    }

    /// Returns whether the primary may deliver events at `icount`.
    #[must_use]
    pub fn can_deliver_at(self, icount: Icount) -> bool {
        match self {
            Self::Lockstep | Self::Checkpoint(_) | Self::Remus { .. } | Self::TemporaryRemus => {
                lockstep::can_deliver_at(icount)
            }
            Self::Epoch(epochs) => epoch::can_deliver_at(epochs, icount),
        }
    }

    /// Returns how far the primary may run from `icount` towards `until` before it must check for events.
    #[must_use]
    pub fn run_limit(self, icount: Icount, until: Icount) -> Icount {
        match self {
            Self::Lockstep | Self::Checkpoint(_) | Self::Remus { .. } | Self::TemporaryRemus => {
                lockstep::run_limit(icount, until)
            }
            Self::Epoch(epochs) => epoch::run_limit(epochs, icount, until),
        }
    }

    /// Returns the record to write at `icount` as the barrier for all outputs so far, or `None` if they must wait for a
    /// later record.
    #[must_use]
    pub fn barrier_record(self, icount: Icount) -> Option<RecordBody> {
        match self {
            Self::Lockstep | Self::Epoch(_) | Self::Checkpoint(_) | Self::Remus { .. } | Self::TemporaryRemus => {
                lockstep::barrier_record(icount)
            }
        }
    }

    /// Returns whether the workload must pause at `icount` until the backups acknowledge an output barrier written
    /// there.
    #[must_use]
    pub fn waits_at(self, icount: Icount) -> bool {
        match self {
            Self::Lockstep | Self::Checkpoint(_) | Self::Remus { .. } | Self::TemporaryRemus => false,
            Self::Epoch(epochs) => epoch::waits_at(epochs, icount),
        }
    }

    /// Returns whether the primary is waiting for these records to be acknowledged. If not, the
    /// acknowledgement can be delayed.
    #[must_use]
    pub fn needs_immediate_ack(self, received: &[Record]) -> bool {
        match self {
            Self::Lockstep | Self::Epoch(_) | Self::Checkpoint(_) | Self::Remus { .. } | Self::TemporaryRemus => {
                lockstep::needs_immediate_ack(received)
            }
        }
    }

    /// Returns whether a backup executes the log during normal operation.
    #[must_use]
    pub fn backup_executes(self) -> bool {
        match self {
            Self::Lockstep | Self::Epoch(_) => lockstep::backup_executes(),
            Self::Checkpoint(_) | Self::Remus { .. } | Self::TemporaryRemus => checkpoint::backup_executes(),
        }
    }

    /// Returns whether a backup that has won the primary election may take over with `unexecuted` records left.
    #[must_use]
    pub fn may_take_over(self, unexecuted: usize) -> bool {
        match self {
            Self::Lockstep | Self::Epoch(_) | Self::Checkpoint(_) | Self::Remus { .. } | Self::TemporaryRemus => {
                lockstep::may_take_over(unexecuted)
            }
        }
    }
}

impl fmt::Display for Strategy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lockstep => f.write_str("lockstep"),
            Self::Epoch(EpochConfig { steps, wait: false }) => write!(f, "epochs of {steps}"),
            Self::Epoch(EpochConfig { steps, wait: true }) => write!(f, "epochs of {steps}, original protocol"),
            Self::Checkpoint(CheckpointConfig { every_ms, cold: false }) => {
                write!(f, "a checkpoint every {every_ms} ms")
            }
            Self::Checkpoint(CheckpointConfig { every_ms, cold: true }) => {
                write!(f, "journal, a checkpoint every {every_ms} ms")
            }
            Self::Remus { every_ms } => write!(f, "remus, a checkpoint at least every {every_ms} ms"),
            Self::TemporaryRemus => f.write_str("remus, during a computation"),
        }
    }
}

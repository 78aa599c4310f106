//! Log records. The same log serves as replication stream, recording and audit trail.
//!
//! Each record has a log sequence number (LSN) and an *icount*, the number of steps (instructions or syscalls) that the
//! machine had executed.

use crate::checkpoint::CheckpointConfig;
use crate::digest::{Digest, OutputHash};
use crate::io::{DiskStatus, Input, RequestId, SlotId};
use crate::units::{Icount, Lsn};
use core::num::NonZeroU32;
use serde::{Deserialize, Serialize};

/// One entry of the log. Records are totally ordered by `lsn`, and their `icount`s never decrease.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Record {
    /// Position in the log.
    pub lsn: Lsn,
    /// Replay runs the machine to exactly this icount and then applies the record.
    pub icount: Icount,
    pub body: RecordBody,
}

/// The content of a [`Record`].
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum RecordBody {
    /// An event to apply to the machine.
    Input(Input),
    /// Completion of a request to a replicated disk. Each replica performs the request on its own image and
    /// applies its own data. Shared disks use [`Input::DiskDone`], which carries the data. So does a success without
    /// data, if the backup executes the log.
    DiskDoneWithoutData {
        slot: SlotId,
        request: RequestId,
        /// The result on the primary.
        status: DiskStatus,
    },
    /// The primary releases the outputs produced up to this icount once the backup has acknowledged this record. A
    /// backup replays through its last barrier before it takes over (Scales et al. 2010, 2.2).
    OutputBarrier,
    /// No input occurred up to this icount, so the backup may run this far.
    Progress,
    /// An operator action.
    Control(Control),
    /// The state digest at this icount.
    Digest(Digest),
    /// The hash of the outputs so far. It precedes the barrier that releases them.
    OutputHash(OutputHash),
    /// The time on the primary's host, in nanoseconds since 1970. It has no effect on the machine. Up to the next such
    /// record, every input is logged and every time slice starts within [`WALL_CLOCK_PERIOD_NS`] of it.
    WallClock { ns: u64 },
}

/// The resolution of [`RecordBody::WallClock`].
pub const WALL_CLOCK_PERIOD_NS: u64 = 10_000_000;

/// An operation that both replicas perform at the same icount.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Control {
    /// Stop the workload on both replicas.
    Stop,
    /// Checksum a range of a replicated disk on both replicas, for comparison.
    ChecksumDisk(DiskRange),
    /// From this record on, events are delivered only at epoch boundaries. `None` allows delivery at any
    /// icount.
    Epochs(Option<EpochConfig>),
    /// From this record on, backups stop executing and receive checkpoints of the changes since this record.
    Checkpoints(CheckpointConfig),
    /// From this record on, the log has no inputs, and outputs wait for checkpoints, which are at most `every_ms`
    /// milliseconds apart.
    Remus { every_ms: NonZeroU32 },
    /// Like `Remus`, until the primary returns to the configured strategy by itself.
    TemporaryRemus,
}

/// Settings for epochs: fixed-length intervals of execution, with events delivered only between them
/// (Bressoud and Schneider 1995).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct EpochConfig {
    /// Steps per epoch. An epoch ends at every multiple of this value, and when the machine becomes idle.
    pub steps: NonZeroU32,
    /// If true (original protocol), the workload waits at each boundary until its backups have the complete log. If
    /// false (revised protocol), only its outputs wait.
    pub wait: bool,
}

/// A disk range that both replicas checksum.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct DiskRange {
    /// Identifies the request and seeds the checksums.
    pub id: u64,
    pub slot: SlotId,
    /// Start of the range in bytes.
    pub offset: u64,
    /// Length of the range in bytes.
    pub len: u64,
}

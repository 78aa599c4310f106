//! Checkpoints (Cully et al. 2008): state updates for a backup that does not execute the log.

use crate::io::{DiskRequest, SlotId};
use alloc::vec::Vec;
use core::num::NonZeroU32;
use serde::{Deserialize, Serialize};

/// Settings for checkpoint replication, in which the backup holds the latest checkpoint and the log that
/// follows it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct CheckpointConfig {
    /// Execution time between two checkpoints in milliseconds, excluding idle time.
    pub every_ms: NonZeroU32,
    /// Whether the backup keeps guest memory on disk.
    pub cold: bool,
}

/// One part of a checkpoint. Applying all parts in order advances a replica from the previous checkpoint to
/// this one.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum CheckpointPart {
    /// Operations on replicated disks since the previous checkpoint, in order.
    Disks(Vec<DiskAction>),
    /// The next chunk of the machine's state changes, in a machine-specific format.
    Machine(Vec<u8>),
    /// Outputs that the primary has not released, oldest first, without disk and entropy requests. Only with `remus`.
    Outputs(Vec<crate::Output>),
    /// Marks the end of the checkpoint.
    End,
}

/// An operation on a replicated disk, as recorded in a checkpoint.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum DiskAction {
    /// A guest request. Its data is identical on all hosts.
    Request(DiskRequest),
    /// A failed write, which leaves the range with undefined content.
    FailedWrite {
        slot: SlotId,
        /// Start of the range in bytes.
        offset: u64,
        /// Length of the range in bytes.
        len: u64,
    },
    /// Both replicas checksum this range after all earlier requests have completed.
    Checksum(crate::DiskRange),
}

//! Checkpoints (Cully et al. 2008): what a backup that executes nothing is sent instead.

use crate::io::{DiskRequest, SlotId};
use alloc::vec::Vec;
use core::num::NonZeroU32;
use serde::{Deserialize, Serialize};

/// How a VM is kept one by checkpoints: its backup holds the newest, and the log since.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Checkpoints {
    /// Milliseconds that the VM executes between two of them; idle ones do not count.
    pub every_ms: NonZeroU32,
    /// The backup keeps the machine's memory on its disk.
    pub cold: bool,
}

/// A part of a checkpoint. All parts of one, in order, make a copy that stands at the one before into one of this.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum CheckpointPart {
    /// What replicated disks were asked for since the checkpoint before, in order.
    Disks(Vec<DiskStep>),
    /// The next bytes of what has changed of the machine; what they mean is the machine's to know.
    Machine(Vec<u8>),
    /// That was all of it.
    End,
}

/// Something that a replicated disk was asked for.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum DiskStep {
    /// A request, whose data is the same on all hosts.
    Request(DiskRequest),
    /// A write that failed, and may have left anything there.
    Unknown {
        /// The disk.
        slot: SlotId,
        /// Where it was to write, in bytes.
        offset: u64,
        /// How much, in bytes.
        len: u64,
    },
    /// Both sides sum this part as all requests before leave it.
    Sum(crate::DiskRange),
}

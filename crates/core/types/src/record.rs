//! The log's entries (DESIGN 4): at once replication stream, recording and audit trail.

use crate::checkpoint::Checkpoints;
use crate::digest::Digest;
use crate::io::{DiskStatus, Input, RequestId, SlotId};
use crate::units::{Icount, Lsn};
use core::num::NonZeroU32;
use serde::{Deserialize, Serialize};

/// One entry of the log. Records are totally ordered by `lsn`, and their `icount`s never decrease.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Record {
    /// Its place in the log.
    pub lsn: Lsn,
    /// The instant it belongs to: a replayer runs to exactly here, then applies it.
    pub icount: Icount,
    /// What happens there.
    pub body: RecordBody,
}

/// What a [`Record`] says.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum RecordBody {
    /// An event to apply to the machine.
    Input(Input),
    /// A disk request finished; every replica performs it on its own image and applies its own data
    /// (replicated disks, DESIGN 6). With shared disks the data travels in an [`Input::DiskDone`] instead.
    DiskDoneLocal {
        /// The disk.
        slot: SlotId,
        /// The request.
        request: RequestId,
        /// How it went on the primary.
        status: DiskStatus,
    },
    /// Output mark: outputs were made up to this icount. Whoever goes live replays through the last mark it
    /// holds, first (Scales et al. 2010, 2.2).
    Mark,
    /// Nothing happened up to here: the backup may run this far.
    Progress,
    /// Something an operator did.
    Control(Control),
    /// What the state was here.
    Digest(Digest),
}

/// Operations on the VM that both sides do at the same instant.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Control {
    /// End the VM here, on both sides.
    Stop,
    /// Sum a range of a replicated disk as it is here, on both sides: they are to be equal.
    SumDisk(DiskRange),
    /// From here on events come at the ends of epochs alone; `None`: at any instant.
    Epochs(Option<Epochs>),
    /// From here on backups execute nothing: they are sent checkpoints of what has changed since here.
    Checkpoints(Checkpoints),
    /// From here on Pollux chooses, and this is what it has chosen: these checkpoints, or `None`: lockstep.
    Chosen(Option<Checkpoints>),
}

/// Epochs: an execution in pieces of equal length, between which events come (Bressoud and Schneider 1995).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Epochs {
    /// Steps in each. One ends at every multiple of it, and where the machine is idle.
    pub steps: NonZeroU32,
    /// The original protocol: at each end the VM waits until its backups have all of the log. Else, in the revised one,
    /// its outputs do.
    pub wait: bool,
}

/// A part of a disk that both sides sum.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct DiskRange {
    /// Names the request, and seeds the sums.
    pub id: u64,
    /// The disk.
    pub slot: SlotId,
    /// Where it begins, in bytes.
    pub offset: u64,
    /// How long it is, in bytes.
    pub len: u64,
}

//! Shared types: machine inputs and outputs, log records, and their units.
//!
//! This crate depends on no other Pollux crate. A guest machine is a pure function of its initial state and of the
//! [`Input`]s applied to it, each at an exact value of its logical clock ([`Icount`]). Its only effect on the outside
//! is a sequence of [`Output`]s. The log, a sequence of [`Record`]s, stores the inputs.
//!
//! `pollux-codec` encodes these types, and `pollux-protocol` implements the replication rules.
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;

mod checkpoint;
mod cpu;
mod digest;
mod frames;
mod hint;
mod io;
mod message;
mod record;
mod units;

pub use checkpoint::{CheckpointConfig, CheckpointPart, DiskAction};
pub use cpu::{CpuFeatures, FEATURE_WORDS, FeatureWord};
pub use digest::{Digest, OutputHash, PageHash};
pub use frames::{Frame, Frames};
pub use hint::Hint;
pub use io::{ConsoleId, DiskOp, DiskRequest, DiskStatus, Input, Output, RequestId, SlotId};
pub use message::{GoodbyeReason, LinkToken, Message, PrimaryIdentity};
pub use record::{Control, DiskRange, EpochConfig, Record, RecordBody, WALL_CLOCK_PERIOD_NS};
pub use units::{Clock, ClockRate, Generation, GuestAddr, Icount, Lsn, VirtTime, nanos};

/// Version of guest-visible machine behaviour. Increment it for every change that makes a machine react
/// differently to the same input, including a change to a device limit. Builds with different revisions
/// refuse to pair.
pub const MACHINE_REVISION: u32 = 6;

/// Size of a guest physical page in bytes. Page flags, digests and snapshots all use this size.
pub const PAGE_BYTES: u64 = 4096;
/// Size of a virtio-blk sector in bytes (virtio 1.2, 5.2.4), independent of the image's block size.
pub const SECTOR_BYTES: u64 = 512;

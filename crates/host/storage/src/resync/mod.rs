//! Resync: copies the replicated disks of a running workload to a new backup.
//!
//! The primary runs a [`ResyncSource`] and the backup a [`ResyncTarget`]. They exchange frames of `ResyncMessage`s,
//! which the caller must deliver reliably and in order.
//!
//! ```text
//!   SystemIo::disk_trackers ──► ResyncSource::new                   ResyncTarget::new(images)
//!                               poll ─► SourceAction::Send(frame) ► handle_frame
//!                               handle_frame ◄────────────────────  poll_frame
//!    rounds, while the guest writes, until has_converged
//!   DiskServer::begin_snapshot  in the loop iteration that snapshots the machine
//!                               poll until SourceAction::Done       until is_complete; then into_images
//! ```
//!
//! 1. The target checks that the source contains its copy, and reports the state of its images. Unless an image is
//!    blank, extents that may differ are compared by checksum. The source checks the differing blocks of a volume
//!    against its log, repairs damaged ones from the target, and sends them.
//! 2. Blocks that the guest has rewritten are sent again, in rounds, until few remain. If the guest is as fast as the
//!    copy, its writes are delayed (`limits`).
//! 3. A snapshot marker passes through each disk's queue. The copy includes exactly the requests before the marker.
//!    After the marker, the old content of an unsent block is saved before the block is overwritten ([`tracker`]).
//! 4. The target reports completion once its images are on stable storage and identical to the source's snapshot. From
//!    then on both machines issue the same requests.
//!
//! Invariant: a resync adds at most a second to each write, and its failure does not affect the workload. Errors are
//! returned by [`ResyncSource`] or [`ResyncTarget`], and dropping them releases all state.
//!
//! Invariant: a usable copy is overwritten only if the source is proved to contain it, and what it sends is intact.
//! An interruption restores that copy ([`crate::undo`]).
//!
//! If a volume grows before the marker, the source extends the copy. After it, the target's own machine does.
//!
//! [`session`] copies a single volume in the same way, to a client or to another host.
//!
//! Holes are not sent, and zero blocks become holes. Shared disks need no resync.

pub(crate) mod blocks;
pub mod checksum;
mod limits;
mod priority_mutex;
#[cfg(test)]
#[path = "../../../../../tests/prng.rs"]
mod prng;
pub mod session;
mod source;
mod target;
#[cfg(test)]
pub(crate) mod tests;
pub mod tracker;
mod verification;

pub use source::{ResyncProgress, ResyncSource, SourceAction};
pub use target::ResyncTarget;
pub use tracker::WriteTracker;

use crate::image::{DiskError, DiskImage};
use crate::label::LabelError;
use pollux_codec::resync::{BLOCK_BYTES, EXTENT_BLOCKS, EXTENT_BYTES, ResyncDecodeError};
use pollux_types::Hint;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A failure of a resync.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ResyncError {
    /// An image cannot be read.
    #[error("cannot read disk image {path} at byte {offset}: {source}")]
    Read { path: PathBuf, offset: u64, source: Arc<io::Error> },
    /// The target cannot write to an image.
    #[error("cannot write disk image {path} at byte {offset}: {source}")]
    Write { path: PathBuf, offset: u64, source: Arc<io::Error> },
    /// The target's file system has too little free space.
    #[error("cannot resync disk image {path}: it needs {needed_bytes} more bytes, but only {free_bytes} are free")]
    NoSpace {
        path: PathBuf,
        /// Space needed in addition to what the image already occupies.
        needed_bytes: u64,
        /// Free space of the file system.
        free_bytes: u64,
    },
    /// The target cannot write to an image while it keeps the old content.
    #[error("cannot update disk image {path} and keep its old blocks until the resync is complete: {source}")]
    Undo { path: PathBuf, source: Arc<io::Error> },
    /// The target cannot apply or remove its undo logs.
    #[error(transparent)]
    Recover(Arc<DiskError>),
    /// The target's disks do not match the source's.
    #[error("{0}")]
    DiskMismatch(String),
    /// The target's copy has data that the resync would destroy.
    #[error("cannot overwrite disk image {path}: {reason}")]
    MustKeep { path: PathBuf, reason: &'static str },
    /// The disk thread has exited.
    #[error("the disk was closed; the workload may have exited")]
    DiskClosed,
    /// The snapshot was started too early.
    #[error("the disk snapshot was started before the resync converged")]
    NotConverged,
    /// The guest writes faster than the resync can send.
    #[error("the guest writes to {path} faster than the resync can copy")]
    TooSlow { path: PathBuf },
    /// The peer did not respond in time.
    #[error("timed out waiting for the peer; its disk or the network may be stalled")]
    PeerTimeout,
    /// A label cannot be updated, so an incomplete image could later be booted.
    #[error("cannot record the resync state in the disk label: {0}")]
    DiskLabel(Arc<LabelError>),
    /// A frame cannot be decoded.
    #[error(transparent)]
    Frame(#[from] ResyncDecodeError),
    /// The peer violated the protocol.
    #[error("resync protocol error: {0}")]
    Protocol(&'static str),
    /// The peer aborted with this error.
    #[error("{0}")]
    Peer(String),
}

impl Hint for ResyncError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::NoSpace { .. } => Some("free up space, or move the image to another file system".into()),
            Self::Undo { source, .. } if source.kind() == io::ErrorKind::StorageFull => {
                Some("free up as much space as the changed data needs; the old copy stays until then".into())
            }
            Self::MustKeep { .. } => Some("a cluster sets the image aside, and tries again".into()),
            Self::TooSlow { .. } => Some("increase join-bandwidth, or retry when the guest writes less".into()),
            Self::DiskLabel(error) => error.hint(),
            _ => None,
        }
    }
}

/// Returns the number of extents in a disk of `bytes` bytes.
const fn extent_count(bytes: u64) -> u64 {
    bytes.div_ceil(EXTENT_BYTES)
}

/// Computes the seeded checksums by which two images are compared.
#[derive(Clone, Debug)]
struct Checksummer {
    seed: u64,
    /// The checksum of an all-zero extent, cached so that holes need not be read.
    zero_checksum: u64,
}

impl Checksummer {
    fn new(seed: u64) -> Self {
        Self { seed, zero_checksum: xxh3_64_with_seed(&[0; EXTENT_BYTES as usize], seed) }
    }

    fn read_extent(image: &DiskImage, extent: u64) -> Result<Vec<u8>, ResyncError> {
        let offset = extent * EXTENT_BYTES;
        let len = EXTENT_BYTES.min(image.bytes().saturating_sub(offset)) as usize;
        let read_error = |source| ResyncError::Read { path: image.path().into(), offset, source: Arc::new(source) };
        image.read(offset, len).map_err(read_error)
    }

    fn extent_checksum(&self, image: &DiskImage, extent: u64) -> Result<u64, ResyncError> {
        let start = extent * EXTENT_BYTES;
        let end = (extent + 1) * EXTENT_BYTES;
        if end <= image.bytes() && image.next_data_start(start).is_none_or(|data| data >= end) {
            return Ok(self.zero_checksum);
        }
        Ok(xxh3_64_with_seed(&Self::read_extent(image, extent)?, self.seed))
    }

    /// Returns the checksum of each block in `extent`. Blocks past the end of the disk have checksum 0.
    fn block_checksums(&self, image: &DiskImage, extent: u64) -> Result<[u64; EXTENT_BLOCKS], ResyncError> {
        let mut checksums = [0; EXTENT_BLOCKS];
        let content = Self::read_extent(image, extent)?;
        for (checksum, block) in checksums.iter_mut().zip(content.chunks(BLOCK_BYTES as usize)) {
            *checksum = xxh3_64_with_seed(block, self.seed);
        }
        Ok(checksums)
    }
}

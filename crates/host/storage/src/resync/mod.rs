//! Copies of replicated disks, made while their VM runs.
//!
//! Whoever adds a backup to a running VM has a [`Source`] beside the VM; the new backup has a [`Target`]. They talk in
//! frames (`pollux_codec::mirror`), which somebody else carries: in order, whole, none lost, in both directions.
//!
//! ```text
//!   HostPorts::watch_disks ─► Source::new                           Target::new(images)
//!                             poll ─► Next::Send(frame) ──────────► handle_frame
//!                             handle_frame ◄──────────────────────  poll_frame
//!    rounds, while the guest writes, until is_settled
//!   HostPorts::freeze_disks   in the turn of the loop in which the machine is frozen: the instant that is copied
//!                             poll ... until Next::Done             ... until is_whole; then into_images, to be served
//! ```
//!
//! 1. The target says what it has. If it is not blank, extents that may differ are compared by sums, and only blocks
//!    that differ are sent.
//! 2. Rounds: what the guest has written since it was sent is sent again, until little is left.
//! 3. The instant: a marker goes through each disk's queue. What was asked before it is in the copy; from then on a write
//!    to a block that is still to be sent has its old content put aside first ([`watch`]).
//! 4. The target has all of it on stable storage when it says so, and the images are those of that instant, byte for
//!    byte. The machine of the same instant then makes the same requests on both.
//!
//! Invariant: the VM never waits for a copy, and never learns of one that fails: whatever goes wrong is an error of
//! [`Source`] or [`Target`], and dropping them leaves nothing behind.
//!
//! Holes are not sent, and what is zero becomes a hole. Not here: who carries the frames, compresses them, and when a
//! backup is added; shared disks, which need no copy.

mod blocks;
mod limits;
mod source;
pub mod summing;
mod target;
#[cfg(test)]
mod tests;
mod turns;
pub mod watch;

pub use source::{Next, Progress, Source};
pub use target::Target;
pub use watch::Watch;

use crate::image::Image;
use crate::label::LabelError;
use pollux_codec::mirror::{BLOCK_BYTES, EXTENT_BLOCKS, EXTENT_BYTES, MirrorFrameError};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Why a copy cannot be made, or not be ended.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ResyncError {
    /// This host cannot read what is to be copied.
    #[error("cannot read disk image {path} at byte {offset}: {source}")]
    Read {
        /// The image.
        path: PathBuf,
        /// Where.
        offset: u64,
        /// The host's answer.
        source: Arc<io::Error>,
    },
    /// The new backup cannot write.
    #[error("cannot write disk image {path} at byte {offset}: {source}")]
    Write {
        /// The image.
        path: PathBuf,
        /// Where.
        offset: u64,
        /// The host's answer.
        source: Arc<io::Error>,
    },
    /// The new backup's file system is too small.
    #[error(
        "disk image {path} needs {needed_bytes} bytes more, and its file system has {free_bytes}: make room, or put it elsewhere"
    )]
    NoRoom {
        /// The image.
        path: PathBuf,
        /// What the content takes beyond what the image has.
        needed_bytes: u64,
        /// What there is.
        free_bytes: u64,
    },
    /// The disks are not the same.
    #[error("{0}")]
    Disks(String),
    /// The VM has ended, or does not have the disk any more.
    #[error("the disk is not served any more: has the VM ended?")]
    Ended,
    /// The instant came before it was wanted.
    #[error("the disks were frozen before their copy was settled")]
    NotSettled,
    /// The guest overwrites more than can be put aside.
    #[error(
        "the guest writes to {path} faster than the copy gets on: allow it more bandwidth, or try when the guest writes less"
    )]
    TooSlow {
        /// The image.
        path: PathBuf,
    },
    /// The other side says nothing.
    #[error("the other side has not answered for too long; is its disk, or the network, stuck?")]
    Silent,
    /// An image that is half of a copy would not say so.
    #[error("{0}; without a mark a VM could be started from half a copy")]
    DiskLabel(Arc<LabelError>),
    /// The other side makes no sense.
    #[error(transparent)]
    Frame(#[from] MirrorFrameError),
    /// The other side says something that does not belong there.
    #[error("the other side breaks the order of a copy: {0}")]
    Unexpected(&'static str),
    /// The other side has given up.
    #[error("{0}")]
    OtherSide(String),
}

/// How many extents a disk of this size has.
const fn extents_of(bytes: u64) -> u64 {
    bytes.div_ceil(EXTENT_BYTES)
}

/// How two images are compared.
#[derive(Clone, Debug)]
struct Sums {
    seed: u64,
    /// The sum of a whole extent of zeros, which need not be read where there is a hole.
    zero: u64,
}

impl Sums {
    fn new(seed: u64) -> Self {
        Self { seed, zero: xxh3_64_with_seed(&[0; EXTENT_BYTES as usize], seed) }
    }

    fn read(image: &Image, extent: u64) -> Result<Vec<u8>, ResyncError> {
        let offset = extent * EXTENT_BYTES;
        let len = EXTENT_BYTES.min(image.bytes().saturating_sub(offset)) as usize;
        let fault =
            |source| ResyncError::Read { path: image.path().into(), offset, source: Arc::new(source) };
        image.read(offset, len).map_err(fault)
    }

    fn extent(&self, image: &Image, extent: u64) -> Result<u64, ResyncError> {
        let (start, end) = (extent * EXTENT_BYTES, (extent + 1) * EXTENT_BYTES);
        if end <= image.bytes() && image.next_data_start(start).is_none_or(|data| data >= end) {
            return Ok(self.zero);
        }
        Ok(xxh3_64_with_seed(&Self::read(image, extent)?, self.seed))
    }

    /// Of each block; 0 behind the end of the disk.
    fn blocks(&self, image: &Image, extent: u64) -> Result<[u64; EXTENT_BLOCKS], ResyncError> {
        let mut sums = [0; EXTENT_BLOCKS];
        let content = Self::read(image, extent)?;
        for (sum, block) in sums.iter_mut().zip(content.chunks(BLOCK_BYTES as usize)) {
            *sum = xxh3_64_with_seed(block, self.seed);
        }
        Ok(sums)
    }
}

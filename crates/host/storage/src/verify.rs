//! Whether both sides of a pair have the same disks, while the VM runs (`pollux volume verify`).
//!
//! A record of the log names a part of a disk, and each side sums it as it is there ([`crate::resync::summing`]). The sums
//! meet here: this host's own, and the other's, which come over the pair's link. The first piece that differs becomes the
//! part that is asked for next, until it is one block.
//!
//! Invariant: nothing depends on this. A side that does not answer is told of, and no VM waits.

use crate::resync::summing::piece_bytes;
use pollux_api::DiskReport;
use pollux_codec::mirror::BLOCK_BYTES;
use pollux_io::events::EventSender;
use pollux_replica::Event;
use pollux_types::{DiskRange, SlotId};
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How often one who waits for sums looks whether the pair is still one.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Where the sums of both sides meet. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Verifier(Arc<(Mutex<Sums>, Condvar)>);

#[derive(Debug, Default)]
struct Sums {
    /// Replicated disks: slot, image, size in bytes.
    disks: Vec<(SlotId, PathBuf, u64)>,
    /// Somebody compares; what was asked last.
    asked: Option<u64>,
    ours: Option<Vec<u64>>,
    theirs: Option<Vec<u64>>,
}

/// Whose sums they are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Whose {
    /// This host's.
    Ours,
    /// The other replica's.
    Theirs,
}

/// Why disks cannot be compared.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum VerifyError {
    /// There is nothing to compare with.
    #[error("this side is no primary: only a pair has two images to compare, and its primary is asked")]
    NoPair,
    /// Somebody else does it.
    #[error("the disks are being compared already")]
    Busy,
    /// One side cannot read.
    #[error("{} cannot read disk {slot}; its log says why", if *.here { "this host" } else { "the backup's host" })]
    Unread {
        /// The disk.
        slot: SlotId,
        /// Which side.
        here: bool,
    },
}

impl Verifier {
    fn lock(&self) -> MutexGuard<'_, Sums> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// There is a replicated disk.
    pub fn add_disk(&self, slot: SlotId, image: PathBuf, bytes: u64) {
        self.lock().disks.push((slot, image, bytes));
    }

    /// One side has summed what was asked with this number.
    pub fn take_sums(&self, whose: Whose, id: u64, sums: Vec<u64>) {
        let mut state = self.lock();
        if state.asked == Some(id) {
            *(if whose == Whose::Ours { &mut state.ours } else { &mut state.theirs }) = Some(sums);
            self.0.1.notify_all();
        }
    }

    /// Compares all replicated disks. `is_pair`: whether this side is a primary.
    pub fn verify(
        &self,
        events: &EventSender,
        is_pair: impl Fn() -> bool,
    ) -> Result<Vec<DiskReport>, VerifyError> {
        let disks = {
            let mut state = self.lock();
            if state.asked.is_some() {
                return Err(VerifyError::Busy);
            }
            state.asked = Some(0);
            state.disks.clone()
        };
        let compare = |(slot, image, bytes)| {
            let differs_at = self.first_difference(events, &is_pair, slot, bytes)?;
            Ok(DiskReport { slot, image, bytes, differs_at })
        };
        let reports = disks.into_iter().map(compare).collect();
        self.lock().asked = None;
        reports
    }

    fn first_difference(
        &self,
        events: &EventSender,
        is_pair: &impl Fn() -> bool,
        slot: SlotId,
        bytes: u64,
    ) -> Result<Option<u64>, VerifyError> {
        let (mut offset, mut len) = (0, bytes);
        loop {
            let id = pollux_store::random::random_bytes().map_or(1, u64::from_le_bytes).max(1);
            let (ours, theirs) = self.sums(events, is_pair, DiskRange { id, slot, offset, len })?;
            let differing = ours.iter().zip(&theirs).position(|(ours, theirs)| ours != theirs);
            // A difference that is gone when one looks closer was written over meanwhile.
            let Some(number) = differing else { return Ok(None) };
            let piece = piece_bytes(len);
            let start = number as u64 * piece;
            (offset, len) = (offset + start, piece.min(len - start));
            if len <= BLOCK_BYTES {
                return Ok(Some(offset));
            }
        }
    }

    /// The sums of a part on both sides.
    fn sums(
        &self,
        events: &EventSender,
        is_pair: &impl Fn() -> bool,
        part: DiskRange,
    ) -> Result<(Vec<u64>, Vec<u64>), VerifyError> {
        let mut state = self.lock();
        (state.asked, state.ours, state.theirs) = (Some(part.id), None, None);
        if events.send(Event::SumDisk(part)).is_err() {
            return Err(VerifyError::NoPair);
        }
        loop {
            if let (Some(ours), Some(theirs)) = (&state.ours, &state.theirs) {
                let unread = |here| Err(VerifyError::Unread { slot: part.slot, here });
                return match (ours.is_empty(), theirs.is_empty()) {
                    (true, _) => unread(true),
                    (_, true) => unread(false),
                    _ => Ok((ours.clone(), theirs.clone())),
                };
            }
            if !is_pair() {
                return Err(VerifyError::NoPair);
            }
            let waited = self.0.1.wait_timeout(state, LOOK_EVERY);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

//! Checks the blocks of a volume that a resync is about to send, and repairs damaged ones from the target.
//!
//! Invariant: the target is told about damage that remains before it receives any data, so that it can keep its copy.
//! A blank target has nothing to keep or to repair from, so its blocks are checked during the copy.

use super::{ResyncError, WriteTracker};
use crate::scrub::{Caching, Scan};
use crate::volume::VolumeError;
use pollux_codec::resync::{BLOCK_BYTES, ResyncMessage};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long the source reads before it sends a frame, so that the target does not time out.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(200);

/// The verification of one volume.
pub(super) struct Verification {
    tracker: WriteTracker,
    /// `None` once all blocks were read.
    scan: Option<Scan>,
    /// The offsets of the damaged blocks that were not requested yet.
    unrequested: Vec<u64>,
    is_log_damaged: bool,
    /// The bytes that [`Verification::advance_to`] has checked.
    checked_bytes: u64,
}

impl std::fmt::Debug for Verification {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Verification").field("slot", &self.tracker.slot()).finish_non_exhaustive()
    }
}

impl Verification {
    /// Starts to verify the blocks that are pending in `tracker`.
    pub(super) fn start(tracker: &WriteTracker) -> Result<Self, ResyncError> {
        let mut verification = Self {
            tracker: tracker.clone(),
            scan: None,
            unrequested: Vec::new(),
            is_log_damaged: false,
            checked_bytes: 0,
        };
        match Scan::start(tracker, Caching::Cached, |bytes| tracker.is_pending(bytes)) {
            Ok(scan) => verification.scan = Some(scan),
            Err(error) => verification.handle_error(error)?,
        }
        Ok(verification)
    }

    fn handle_error(&mut self, error: VolumeError) -> Result<(), ResyncError> {
        if !matches!(error, VolumeError::Damaged { .. }) {
            let source = Arc::new(io::Error::other(error));
            return Err(ResyncError::Read { path: self.tracker.path().into(), offset: 0, source });
        }
        self.is_log_damaged = true;
        self.tracker.request_scrub();
        Ok(())
    }

    /// Reads for a while, and returns the next request. The target responds to each. Returns `None` after the last one.
    pub(super) fn next_request(&mut self) -> Result<Option<ResyncMessage>, ResyncError> {
        let slot = self.tracker.slot();
        if let Some(mut scan) = self.scan.take() {
            let started = Instant::now();
            while scan.step().is_some() {
                if started.elapsed() > KEEPALIVE_INTERVAL {
                    self.scan = Some(scan);
                    return Ok(Some(ResyncMessage::Checksums { slot, checksums: Vec::new() }));
                }
            }
            if let Err(error) = scan.finish() {
                self.handle_error(error)?;
            }
            self.unrequested = self.tracker.damage().offsets();
        }
        Ok(self.unrequested.pop().map(|offset| ResyncMessage::Fetch { slot, offset }))
    }

    /// Reads until a total of `bytes` is checked, for a blank target. Damage is left to the scrubber.
    pub(super) fn advance_to(&mut self, bytes: u64) -> Result<(), ResyncError> {
        while self.checked_bytes < bytes
            && let Some(mut scan) = self.scan.take()
        {
            if let Some(extent_bytes) = scan.step() {
                self.checked_bytes += extent_bytes;
                self.scan = Some(scan);
            } else if let Err(error) = scan.finish() {
                self.handle_error(error)?;
            } else if !self.tracker.damage().offsets().is_empty() {
                self.tracker.request_scrub();
            }
        }
        Ok(())
    }

    /// Returns the message that reports the damage which the copy would carry. Call it after the last response.
    pub(super) fn finish(self) -> Option<ResyncMessage> {
        let offsets = self.tracker.damage().offsets();
        if !offsets.is_empty() {
            self.tracker.request_scrub();
        }
        // Any other damaged block is equal on the target, or is not sent.
        let is_sent = offsets.into_iter().any(|offset| self.tracker.is_pending(&(offset..offset + BLOCK_BYTES)));
        (is_sent || self.is_log_damaged).then_some(ResyncMessage::Damaged { slot: self.tracker.slot() })
    }
}

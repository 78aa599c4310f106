//! Online comparison of the primary's and the backup's disks (`pollux volume verify`).
//!
//! A record in the replication log names a disk range, and each replica checksums the range when it reaches that record
//! ([`crate::resync::checksum`]). The backup sends its checksums to the primary. The first differing chunk becomes the
//! next range, until the difference is narrowed down to one block.
//!
//! Invariant: replication does not depend on a comparison, and the workload never waits for one.

use crate::resync::checksum::chunk_bytes;
use pollux_api::DiskReport;
use pollux_codec::resync::BLOCK_BYTES;
use pollux_io::events::EventSender;
use pollux_replica::Event;
use pollux_types::{DiskRange, SlotId};
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How often a wait for checksums checks that this replica is still the primary.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Collects and compares the checksums of both replicas. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Verifier(Arc<(Mutex<VerifierState>, Condvar)>);

#[derive(Debug, Default)]
struct VerifierState {
    /// The replicated disks: slot, image path, size in bytes.
    disks: Vec<(SlotId, PathBuf, u64)>,
    /// The ID of the latest request, while a comparison is running.
    request_id: Option<u64>,
    local: Option<Vec<u64>>,
    remote: Option<Vec<u64>>,
}

/// The replica that computed a set of checksums.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChecksumOrigin {
    /// This replica.
    Local,
    /// The peer.
    Remote,
}

/// A failure to compare the disks.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum VerifyError {
    /// This replica is not a primary with a backup.
    #[error("this replica is not a primary with a backup")]
    NotPrimary,
    /// Another comparison is running.
    #[error("verification of the backup's disk is already running")]
    Busy,
    /// One replica cannot read its disk.
    #[error("{} cannot read disk {slot}; see its log for the cause", if *.is_local { "this host" } else { "the backup's host" })]
    ReadFailed {
        slot: SlotId,
        /// True if the read failed on this host.
        is_local: bool,
    },
}

impl Verifier {
    fn lock(&self) -> MutexGuard<'_, VerifierState> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a replicated disk.
    pub fn add_disk(&self, slot: SlotId, image: PathBuf, bytes: u64) {
        self.lock().disks.push((slot, image, bytes));
    }

    /// Delivers one replica's checksums for request `id`. Results of other requests are ignored.
    pub fn submit_checksums(&self, origin: ChecksumOrigin, id: u64, checksums: Vec<u64>) {
        let mut state = self.lock();
        if state.request_id == Some(id) {
            *(if origin == ChecksumOrigin::Local { &mut state.local } else { &mut state.remote }) = Some(checksums);
            self.0.1.notify_all();
        }
    }

    /// Compares all replicated disks. Fails once `is_primary` returns false.
    pub fn verify(&self, events: &EventSender, is_primary: impl Fn() -> bool) -> Result<Vec<DiskReport>, VerifyError> {
        let disks = {
            let mut state = self.lock();
            if state.request_id.is_some() {
                return Err(VerifyError::Busy);
            }
            state.request_id = Some(0);
            state.disks.clone()
        };
        let compare = |(slot, image, bytes)| {
            let differs_at = self.first_difference(events, &is_primary, slot, bytes)?;
            Ok(DiskReport { slot, image, bytes, differs_at })
        };
        let reports = disks.into_iter().map(compare).collect();
        self.lock().request_id = None;
        reports
    }

    fn first_difference(
        &self,
        events: &EventSender,
        is_primary: &impl Fn() -> bool,
        slot: SlotId,
        bytes: u64,
    ) -> Result<Option<u64>, VerifyError> {
        let (mut offset, mut len) = (0, bytes);
        loop {
            let id = pollux_store::random::random_bytes().map_or(1, u64::from_le_bytes).max(1);
            let (local, remote) = self.fetch_checksums(events, is_primary, DiskRange { id, slot, offset, len })?;
            let differing = local.iter().zip(&remote).position(|(local, remote)| local != remote);
            // If a difference disappears while it is narrowed down, the guest has overwritten it.
            let Some(index) = differing else { return Ok(None) };
            let chunk = chunk_bytes(len);
            let start = index as u64 * chunk;
            (offset, len) = (offset + start, chunk.min(len - start));
            if len <= BLOCK_BYTES {
                return Ok(Some(offset));
            }
        }
    }

    /// Requests the checksums of `range` and waits for both replicas. Returns (local, remote).
    fn fetch_checksums(
        &self,
        events: &EventSender,
        is_primary: &impl Fn() -> bool,
        range: DiskRange,
    ) -> Result<(Vec<u64>, Vec<u64>), VerifyError> {
        let mut state = self.lock();
        (state.request_id, state.local, state.remote) = (Some(range.id), None, None);
        if events.send(Event::ChecksumDisk(range)).is_err() {
            return Err(VerifyError::NotPrimary);
        }
        loop {
            if let (Some(local), Some(remote)) = (&state.local, &state.remote) {
                let read_failed = |is_local| Err(VerifyError::ReadFailed { slot: range.slot, is_local });
                return match (local.is_empty(), remote.is_empty()) {
                    (true, _) => read_failed(true),
                    (_, true) => read_failed(false),
                    _ => Ok((local.clone(), remote.clone())),
                };
            }
            if !is_primary() {
                return Err(VerifyError::NotPrimary);
            }
            let result = self.0.1.wait_timeout(state, POLL_INTERVAL);
            state = result.unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

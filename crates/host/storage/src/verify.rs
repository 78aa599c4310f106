//! Online comparison of the primary's and the backups' disks (`pollux volume verify`).
//!
//! A record in the replication log names a disk range, and each replica checksums the range when it reaches that record
//! ([`crate::resync::checksum`]). Each backup sends its checksums to the primary. The first differing chunk becomes the
//! next range, until the difference is narrowed down to one block.
//!
//! The primary also checks a volume's data against its checksums, since two copies can be equal and both damaged.
//!
//! Invariant: replication does not depend on a comparison, and the workload never waits for one.

use crate::commit::DiskFormat;
use crate::resync::WriteTracker;
use crate::resync::checksum::chunk_bytes;
use crate::scrub::{Caching, Scan};
use crate::volume::VolumeError;
use pollux_api::DiskReport;
use pollux_codec::resync::BLOCK_BYTES;
use pollux_io::events::EventSender;
use pollux_replication::{Event, PeerId};
use pollux_types::{DiskRange, Hint, SlotId};
use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How often a wait for checksums checks that the backups are still there.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Collects and compares the checksums of all replicas. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Verifier(Arc<(Mutex<VerifierState>, Condvar)>);

#[derive(Debug, Default)]
struct VerifierState {
    /// The replicated disks.
    disks: Vec<WriteTracker>,
    /// The ID of the latest request, while a comparison is running.
    request_id: Option<u64>,
    checksums: BTreeMap<ChecksumOrigin, Vec<u64>>,
}

/// The replica that computed a set of checksums.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ChecksumOrigin {
    /// This replica.
    Local,
    /// A peer.
    Remote(PeerId),
}

/// A failure to compare the disks.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum VerifyError {
    /// This replica has lost a backup or the primary role.
    #[error("a replica has left during the comparison")]
    ReplicaLeft,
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
    /// Returns the replicated disk in `slot`, once the replica serves it.
    #[must_use]
    pub fn disk(&self, slot: SlotId) -> Option<WriteTracker> {
        let state = self.0.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.disks.iter().find(|disk| disk.slot() == slot).cloned()
    }

    fn lock(&self) -> MutexGuard<'_, VerifierState> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a replicated disk.
    pub fn add_disk(&self, disk: WriteTracker) {
        self.lock().disks.push(disk);
    }

    /// Delivers one replica's checksums for request `id`. Results of other requests are ignored.
    pub fn submit_checksums(&self, origin: ChecksumOrigin, id: u64, checksums: Vec<u64>) {
        let mut state = self.lock();
        if state.request_id == Some(id) {
            state.checksums.insert(origin, checksums);
            self.0.1.notify_all();
        }
    }

    /// Compares all replicated disks with those of `backups`, which are given with their addresses. Fails once
    /// `has_backups` returns false.
    pub fn verify(
        &self,
        events: &EventSender,
        backups: &[(PeerId, String)],
        has_backups: impl Fn() -> bool,
    ) -> Result<Vec<DiskReport>, VerifyError> {
        let disks = {
            let mut state = self.lock();
            if state.request_id.is_some() {
                return Err(VerifyError::Busy);
            }
            state.request_id = Some(0);
            state.disks.clone()
        };
        let compare = |disk: WriteTracker| {
            let slot = disk.slot();
            let image = disk.path().into();
            let bytes = disk.bytes();
            let fetch = |range| self.fetch_checksums(events, backups, &has_backups, range);
            let difference = first_difference(fetch, slot, bytes)?;
            let damaged_files = find_damage(&disk)?;
            let (differs_at, differs_on) = difference.map(|(at, index)| (at, backups[index].1.clone())).unzip();
            Ok(DiskReport { slot, image, bytes, differs_at, differs_on, damaged_files })
        };
        let reports = disks.into_iter().map(compare).collect();
        self.lock().request_id = None;
        reports
    }

    /// Requests the checksums of `range` and waits for all replicas.
    fn fetch_checksums(
        &self,
        events: &EventSender,
        backups: &[(PeerId, String)],
        has_backups: &impl Fn() -> bool,
        range: DiskRange,
    ) -> Result<RangeChecksums, VerifyError> {
        let mut state = self.lock();
        state.request_id = Some(range.id);
        state.checksums = BTreeMap::new();
        if events.send(Event::ChecksumDisk(range)).is_err() {
            return Err(VerifyError::ReplicaLeft);
        }
        loop {
            let get = |origin| state.checksums.get(&origin).cloned();
            let remote: Option<Vec<_>> = backups.iter().map(|(id, _)| get(ChecksumOrigin::Remote(*id))).collect();
            if let Some((local, remote)) = get(ChecksumOrigin::Local).zip(remote) {
                if local.is_empty() || remote.iter().any(Vec::is_empty) {
                    return Err(VerifyError::ReadFailed { slot: range.slot, is_local: local.is_empty() });
                }
                return Ok(RangeChecksums { local, remote });
            }
            if !has_backups() {
                return Err(VerifyError::ReplicaLeft);
            }
            let result = self.0.1.wait_timeout(state, POLL_INTERVAL);
            state = result.unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

/// Returns the damaged files of a volume, and makes its scrubber repair them.
fn find_damage(disk: &WriteTracker) -> Result<Vec<String>, VerifyError> {
    if disk.format() != DiskFormat::Volume {
        return Ok(Vec::new());
    }
    let files = match Scan::start(disk, Caching::Direct, |_| true).and_then(Scan::run) {
        Ok(()) => disk.damage().files(),
        Err(VolumeError::Damaged { .. }) => vec![crate::scrub::METADATA.into()],
        Err(error) => {
            tracing::error!("{}", error.to_line());
            return Err(VerifyError::ReadFailed { slot: disk.slot(), is_local: true });
        }
    };
    if !files.is_empty() {
        disk.request_scrub();
    }
    Ok(files)
}

/// The checksums of a range's chunks, on this host and on each backup.
struct RangeChecksums {
    local: Vec<u64>,
    remote: Vec<Vec<u64>>,
}

/// Returns the offset of the first block that differs, and the index of a backup on which it does.
fn first_difference(
    fetch: impl Fn(DiskRange) -> Result<RangeChecksums, VerifyError>,
    slot: SlotId,
    bytes: u64,
) -> Result<Option<(u64, usize)>, VerifyError> {
    let mut offset = 0;
    let mut len = bytes;
    loop {
        let id = pollux_store::random::random_bytes().map_or(1, u64::from_le_bytes).max(1);
        let RangeChecksums { local, remote } = fetch(DiskRange { id, slot, offset, len })?;
        let first_chunk = |remote: &Vec<u64>| local.iter().zip(remote).position(|(local, remote)| local != remote);
        let differing = remote.iter().enumerate().filter_map(|(backup, remote)| Some((first_chunk(remote)?, backup)));
        // If a difference disappears while it is narrowed down, the guest has overwritten it.
        let Some((index, backup)) = differing.min() else { return Ok(None) };
        let chunk = chunk_bytes(len);
        let start = index as u64 * chunk;
        offset += start;
        len = chunk.min(len - start);
        if len <= BLOCK_BYTES {
            return Ok(Some((offset, backup)));
        }
    }
}

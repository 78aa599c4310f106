//! The shared state of a join: copying the running workload to a new backup or to a snapshot. The guest's thread, the
//! sender thread and the API server share it.

use crate::election::probe::StoreProbe;
use pollux_arbiter::Secret;
use pollux_protocol::{JoinFailure, PeerId};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

/// A request to copy the workload to another process.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct JoinRequest {
    /// The receiver's listening address, as `HOST:PORT`.
    pub(crate) address: String,
    /// Whether the receiver has the files from which this run has started.
    pub(crate) has_boot_files: bool,
    /// Overrides `join-bandwidth`.
    pub(crate) bytes_per_s: Option<u64>,
    /// Set if the receiver takes a snapshot and does not join. It authenticates the primary by this secret.
    pub(crate) snapshot_secret: Option<Secret>,
}

/// A replica that has restored its copy, and joins as a backup.
#[derive(Clone, Debug)]
pub(crate) struct NewBackup {
    pub(crate) id: PeerId,
    pub(crate) address: String,
}

/// The shared state of the current join. Clones refer to the same state.
#[derive(Clone, Debug, Default)]
pub(crate) struct JoinState {
    /// The join in progress has been cancelled.
    pub(crate) cancelled: Arc<AtomicBool>,
    /// The last peer ID that was assigned. ID 0 is that of this replica's first primary.
    last_peer: Arc<Mutex<u16>>,
    probe: Arc<OnceLock<StoreProbe>>,
    outcome: Arc<Mutex<Option<Result<(), JoinFailure>>>>,
    resync: Arc<Mutex<()>>,
}

impl JoinState {
    /// Locks the outcome of the join, which the guest's thread sets.
    pub(crate) fn outcome(&self) -> MutexGuard<'_, Option<Result<(), JoinFailure>>> {
        self.outcome.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Held during a resync, because a disk can track the writes for only one.
    pub(crate) fn lock_resync(&self) -> MutexGuard<'_, ()> {
        self.resync.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Chooses the ID of a new peer. IDs wrap around, so this skips those that are in use.
    pub(crate) fn next_peer_id(&self, is_used: impl Fn(PeerId) -> bool) -> PeerId {
        let mut last = self.last_peer.lock().unwrap_or_else(PoisonError::into_inner);
        *last = (*last..=u16::MAX).skip(1).chain(1..=u16::MAX).find(|id| !is_used(PeerId(*id))).unwrap_or(1);
        PeerId(*last)
    }

    pub(crate) fn set_probe(&self, probe: StoreProbe) {
        self.probe.set(probe).expect("a replica has one store");
    }

    /// Returns the probe of the store, if the replica has a store and a machine.
    pub(crate) fn probe(&self) -> Option<&StoreProbe> {
        self.probe.get()
    }

    /// Checks that the store accepts a write within `timeout`. A primary that releases its backup holds all output until
    /// the store has confirmed it as primary.
    pub(crate) fn probe_arbiter(&self, timeout: Duration) -> Result<(), String> {
        self.probe().map_or(Ok(()), |probe| probe.clone().check(timeout))
    }
}

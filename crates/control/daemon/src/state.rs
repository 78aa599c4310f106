//! The latest cluster state that the reconcile loop has read, shared with the threads that serve requests.

use crate::records::WorkloadRecord;
use pollux_api::Error;
use pollux_cluster::{ClusterView, WorkloadName};
use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How long a request waits for the reconcile loop to read the store again.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterSnapshot {
    pub(crate) view: ClusterView,
    pub(crate) records: BTreeMap<WorkloadName, WorkloadRecord>,
    /// Why the last read of the store failed. The other fields are then out of date.
    pub(crate) error: Option<Error>,
    /// When the last read of the store started.
    pub(crate) started_at: Option<Instant>,
}

/// A handle to the latest cluster state. All clones refer to the same state.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterStateCache(Arc<(Mutex<ClusterSnapshot>, Condvar)>);

impl ClusterStateCache {
    fn lock(&self) -> MutexGuard<'_, ClusterSnapshot> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut ClusterSnapshot)) {
        change(&mut self.lock());
        self.0.1.notify_all();
    }

    /// Waits for a read of the store that started after this call, so that the result includes every earlier change on
    /// any host. After [`READ_TIMEOUT`], returns the previous state with `error` set.
    pub(crate) fn wait_fresh_or_stale(&self) -> ClusterSnapshot {
        let called_at = Instant::now();
        let is_stale = |snapshot: &mut ClusterSnapshot| snapshot.started_at.is_none_or(|at| at < called_at);
        let wait_result = self.0.1.wait_timeout_while(self.lock(), READ_TIMEOUT, is_stale);
        let (snapshot, wait) = wait_result.unwrap_or_else(PoisonError::into_inner);
        let timeout_error = wait.timed_out().then(|| crate::records::store_unavailable("timed out"));
        ClusterSnapshot { error: snapshot.error.clone().or(timeout_error), ..snapshot.clone() }
    }

    /// Like [`ClusterStateCache::wait_fresh_or_stale`], but fails instead of returning stale state.
    pub(crate) fn wait_fresh(&self) -> Result<ClusterSnapshot, Error> {
        let snapshot = self.wait_fresh_or_stale();
        snapshot.error.clone().map_or(Ok(snapshot), Err)
    }
}

//! The reconcile loop's last reading of the cluster, shared with the threads that serve requests.

use crate::records::Record;
use pollux_api::Error;
use pollux_cluster::{ClusterView, WorkloadName};
use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How long a request waits for a new reading of the store.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterReading {
    pub(crate) view: ClusterView,
    pub(crate) records: BTreeMap<WorkloadName, Record>,
    /// Why the last attempt has failed. The other fields are then out of date.
    pub(crate) error: Option<Error>,
    /// When the last attempt started.
    pub(crate) started_at: Option<Instant>,
}

/// Clones share the reading.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shared(Arc<(Mutex<ClusterReading>, Condvar)>);

impl Shared {
    fn lock(&self) -> MutexGuard<'_, ClusterReading> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut ClusterReading)) {
        change(&mut self.lock());
        self.0.1.notify_all();
    }

    /// Waits for a reading that started after this call, so that it shows every earlier change on any host. Returns the
    /// previous one after [`READ_TIMEOUT`].
    pub(crate) fn next(&self) -> ClusterReading {
        let called_at = Instant::now();
        let is_old = |reading: &mut ClusterReading| reading.started_at.is_none_or(|at| at < called_at);
        let waited = self.0.1.wait_timeout_while(self.lock(), READ_TIMEOUT, is_old);
        let (reading, wait) = waited.unwrap_or_else(PoisonError::into_inner);
        let timed_out = wait.timed_out().then(|| crate::records::unavailable("timed out"));
        ClusterReading { error: reading.error.clone().or(timed_out), ..reading.clone() }
    }

    /// Like [`Shared::next`], but fails instead of returning an old reading.
    pub(crate) fn current(&self) -> Result<ClusterReading, Error> {
        let reading = self.next();
        reading.error.clone().map_or(Ok(reading), Err)
    }
}

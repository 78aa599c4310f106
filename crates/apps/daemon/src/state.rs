//! What the daemon's threads share: the latest cluster state that the reconcile loop has read, and the reasons to wake
//! that loop.
//!
//! Lock order: the mutexes of [`HostLocks`], and then that of [`Inner`].

use crate::host::config::HostDir;
use crate::host::disk_probe::DiskProbes;
use crate::host::liveness::Liveness;
use crate::host::locks::HostLocks;
use crate::host::space::HostSpace;
use crate::store::records::{ClusterRecords, TokenRecord, store_unavailable_because};
use pollux_api::{Error, Heartbeat, Histogram};
use pollux_arbiter::Epoch;
use pollux_cluster::{ClusterView, Defect, DiskCondition, Evidence, HostEvidence, HostName, WorkloadName};
use pollux_io::rate::TokenBucket;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How long a request waits for the reconcile loop to read the store again.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterSnapshot {
    pub(crate) view: Arc<ClusterView>,
    pub(crate) records: Arc<ClusterRecords>,
    /// Why the store has last failed. The other fields are then out of date.
    pub(crate) error: Option<Error>,
    /// When the last read of the store started.
    pub(crate) started_at: Option<Instant>,
}

/// What has happened since the reconcile loop has last woken up.
#[derive(Debug, Default)]
pub(crate) struct Wakeup {
    /// The store has changed, or a client waits for a fresh state.
    pub(crate) must_read_store: bool,
    /// The local replicas whose state may have changed.
    pub(crate) replicas: BTreeSet<WorkloadName>,
    /// The other hosts that are up, if that set has changed.
    pub(crate) alive: Option<BTreeSet<HostName>>,
}

#[derive(Clone, Debug)]
pub(crate) struct FailedStoreMove {
    pub(crate) to: HostName,
    pub(crate) error: Error,
    pub(crate) at: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct Inner {
    pub(crate) snapshot: ClusterSnapshot,
    /// The API's valid tokens. Unlike the snapshot, they follow every read of the store, whatever fails afterwards.
    pub(crate) tokens: Vec<Arc<TokenRecord>>,
    pub(crate) wakeup: Wakeup,
    /// When the store last had this host's current report.
    pub(crate) reported_at: Option<Instant>,
    pub(crate) liveness: Liveness,
    /// The epoch of the store's location that this host has saved.
    pub(crate) store_epoch: Epoch,
    /// The webhook's record as it was last read, for a forced move.
    pub(crate) webhook: Option<crate::store::webhook::WebhookRecord>,
    /// The last attempt to move the built-in store off this host, if it has failed.
    pub(crate) failed_store_move: Option<FailedStoreMove>,
    /// When this host has last agreed to take the built-in store, unless that move has ended.
    pub(crate) store_accepted_at: Option<Instant>,
    /// Whether the shutdown is past the point at which it could pass the built-in store on.
    pub(crate) refuses_store: bool,
    pub(crate) disk: DiskProbes,
    /// See [`pollux_cluster::HostReport::is_leaving`].
    pub(crate) is_leaving: bool,
    pub(crate) is_shutting_down: bool,
    /// What the shutdown has waited for, and what it has given up.
    pub(crate) shutdown_progress: Vec<String>,
    /// Where this daemon serves the HTTP API on TCP.
    pub(crate) api_url: Option<String>,
    /// The gaps of each workload's failovers, and of its switchovers, to this host.
    pub(crate) takeover_gaps: BTreeMap<WorkloadName, [Histogram; 2]>,
    /// The reader of the workload whose memory the API has last read.
    pub(crate) memory_reader: Option<(String, pollux_diagnose::MemoryReader)>,
    /// The restarts that this host's observers may still cause. Each restart ends the observer that has requested it.
    pub(crate) restart_budgets: BTreeMap<WorkloadName, TokenBucket>,
    /// When the last successful read of the store started.
    pub(crate) read_at: Option<Instant>,
}

impl Inner {
    pub(crate) fn own_evidence(&self) -> HostEvidence {
        HostEvidence { disk: self.disk.condition(Instant::now()), bad_links: self.liveness.bad_links() }
    }

    /// Returns the evidence of this host, and of the hosts that it hears.
    pub(crate) fn evidence(&self, local_host: &HostName) -> Evidence {
        let mut evidence = self.liveness.heard(Instant::now());
        evidence.0.insert(local_host.clone(), self.own_evidence());
        evidence
    }

    /// Returns why this host is faulty. That needs neither the store nor the reconcile loop, unless it hears no other host.
    pub(crate) fn own_defect(&self, local_host: &HostName) -> Option<Defect> {
        let mut evidence = self.evidence(local_host);
        if self.snapshot.error.is_none() {
            let view = &self.snapshot.view;
            for (host, report) in view.reports.iter().filter(|(host, _)| view.is_alive(host)) {
                evidence.0.entry(host.clone()).or_insert_with(|| report.evidence.clone());
            }
        }
        evidence.judge(local_host).defect()
    }

    pub(crate) fn is_disk_hung(&self) -> bool {
        self.disk.condition(Instant::now()) == DiskCondition::Hung
    }

    /// Returns this host's heartbeat for a receiver that has `asked` about these hosts.
    pub(crate) fn heartbeat(&self, local_host: &HostName, asked: &[HostName]) -> Heartbeat {
        let liveness = self.liveness.heartbeat(local_host, asked, Instant::now());
        Heartbeat { evidence: self.own_evidence(), store_epoch: self.store_epoch.0, ..liveness }
    }
}

/// A handle to the shared state. All clones refer to the same state.
#[derive(Clone, Debug)]
pub(crate) struct SharedState {
    inner: Arc<Mutex<Inner>>,
    changed: Arc<Condvar>,
    pub(crate) locks: Arc<HostLocks>,
    pub(crate) space: Arc<HostSpace>,
}

impl SharedState {
    pub(crate) fn new(dir: &HostDir, host: &HostName) -> Self {
        Self {
            inner: Arc::default(),
            changed: Arc::default(),
            locks: Arc::new(HostLocks::new(dir)),
            space: Arc::new(HostSpace::new(dir.clone(), host.clone())),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut Inner)) {
        change(&mut self.lock());
        self.changed.notify_all();
    }

    pub(crate) fn notify_store_changed(&self) {
        self.update(|state| state.wakeup.must_read_store = true);
    }

    pub(crate) fn notify_replica_changed(&self, name: &WorkloadName) {
        self.update(|state| _ = state.wakeup.replicas.insert(name.clone()));
    }

    /// Wakes the reconcile loop if a host has come up or gone down.
    pub(crate) fn update_alive(&self) {
        let mut state = self.lock();
        if let Some(alive) = state.liveness.poll_change(Instant::now()) {
            state.wakeup.alive = Some(alive);
            self.changed.notify_all();
        }
    }

    /// Processes a heartbeat. Returns false if its sender is not a member.
    pub(crate) fn handle_heartbeat(&self, heartbeat: &Heartbeat) -> bool {
        let is_member = self.lock().liveness.handle_heartbeat(heartbeat, Instant::now());
        self.update_alive();
        is_member
    }

    /// Waits up to `timeout` for a reason to reconcile.
    pub(crate) fn wait_for_wakeup(&self, timeout: Duration) -> Wakeup {
        let is_idle = |Inner { wakeup, .. }: &mut Inner| {
            !wakeup.must_read_store && wakeup.replicas.is_empty() && wakeup.alive.is_none()
        };
        let (mut state, _) =
            self.changed.wait_timeout_while(self.lock(), timeout, is_idle).unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut state.wakeup)
    }

    /// Waits for a read of the store that started after this call, so that the result includes every earlier change on
    /// any host. After [`READ_TIMEOUT`], returns the previous state with `error` set.
    pub(crate) fn wait_fresh_or_stale(&self) -> ClusterSnapshot {
        let called_at = Instant::now();
        self.notify_store_changed();
        let is_stale = |state: &mut Inner| state.snapshot.started_at.is_none_or(|at| at < called_at);
        let wait_result = self.changed.wait_timeout_while(self.lock(), READ_TIMEOUT, is_stale);
        let (state, wait) = wait_result.unwrap_or_else(PoisonError::into_inner);
        let timeout_error = wait.timed_out().then(|| store_unavailable_because("timed out"));
        ClusterSnapshot { error: state.snapshot.error.clone().or(timeout_error), ..state.snapshot.clone() }
    }

    /// Like [`SharedState::wait_fresh_or_stale`], but fails instead of returning stale state.
    pub(crate) fn wait_fresh(&self) -> Result<ClusterSnapshot, Error> {
        let snapshot = self.wait_fresh_or_stale();
        snapshot.error.clone().map_or(Ok(snapshot), Err)
    }
}

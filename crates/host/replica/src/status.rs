//! The status and the specification of a replica, shared between its threads.

use pollux_api::{ReplicaStatus, Role, SpaceLimits, Spec};
use pollux_io::clock;
use pollux_replication::{GuestState, HostTime, PeerId};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Guest problems (findings) older than this are not reported, because the observer process that detected them has
/// stopped.
const FINDINGS_MAX_AGE: Duration = Duration::from_secs(30);

/// A handle to the replica's status and specification. Clones share the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedStatus {
    status: Arc<Mutex<ReplicaStatus>>,
    spec: Arc<Mutex<Spec>>,
    /// The backups that count, with their addresses, oldest first.
    backups: Arc<Mutex<Vec<(PeerId, String)>>>,
    guest_state: Arc<Mutex<GuestState>>,
    findings_at: Arc<Mutex<Option<Instant>>>,
    space_limits: Arc<Mutex<Option<SpaceLimits>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SharedStatus {
    pub(crate) fn lock(&self) -> MutexGuard<'_, ReplicaStatus> {
        lock(&self.status)
    }

    /// Returns the status to send to a client.
    pub(crate) fn report(&self) -> ReplicaStatus {
        let elapsed = lock(&self.findings_at).map(|at| at.elapsed()).filter(|elapsed| *elapsed < FINDINGS_MAX_AGE);
        let mut status = self.lock().clone();
        status.findings = elapsed.and(status.findings);
        status.findings_age_ms = status
            .findings_age_ms
            .zip(elapsed)
            .map(|(age_ms, elapsed)| age_ms.saturating_add(elapsed.as_millis() as u64));
        status.clock_origin_ms = clock::wall_ms(HostTime(0));
        status
    }

    pub(crate) fn backups(&self) -> Vec<(PeerId, String)> {
        lock(&self.backups).clone()
    }

    /// Returns the backup that was added with `address`, if it still counts.
    pub(crate) fn find_backup(&self, address: &str) -> Option<PeerId> {
        lock(&self.backups).iter().find(|(_, other)| other == address).map(|(id, _)| *id)
    }

    /// Sets the backups that count. Clients see them after [`SharedStatus::set_role`].
    pub(crate) fn set_backups(&self, backups: Vec<(PeerId, String)>) {
        *lock(&self.backups) = backups;
    }

    /// Publishes `role`, the backups and the effects of `change` together. A client that waits for one of them relies on
    /// the others: the handshake with a new backup, for example, needs the generation.
    pub(crate) fn set_role(&self, role: Role, change: impl FnOnce(&mut ReplicaStatus)) {
        let backups = self.backups().into_iter().map(|(_, address)| address).collect();
        let mut status = self.lock();
        status.role = role;
        status.backups = backups;
        change(&mut status);
    }

    pub(crate) fn guest_state(&self) -> GuestState {
        *lock(&self.guest_state)
    }

    pub(crate) fn set_guest_state(&self, state: GuestState) {
        *lock(&self.guest_state) = state;
    }

    pub(crate) fn set_findings(&self, findings: Vec<String>, age_ms: u64) {
        *lock(&self.findings_at) = Some(Instant::now());
        let mut status = self.lock();
        status.findings = Some(findings);
        status.findings_age_ms = Some(age_ms);
    }

    /// Returns the limits of the volumes, once a daemon has sent them.
    pub(crate) fn space_limits(&self) -> Option<SpaceLimits> {
        lock(&self.space_limits).clone()
    }

    pub(crate) fn set_space_limits(&self, limits: SpaceLimits) {
        *lock(&self.space_limits) = Some(limits);
    }

    pub(crate) fn set_spec(&self, spec: &Spec) {
        lock(&self.spec).clone_from(spec);
        let mut status = self.lock();
        status.name = spec.name.clone();
        status.kind = spec.machine.kind();
        status.strategy = spec.protection.strategy().with_defaults();
    }

    /// Returns the specification with the current strategy, which may have changed since the start.
    pub(crate) fn spec(&self) -> Spec {
        let mut spec = lock(&self.spec).clone();
        let strategy = self.lock().strategy;
        spec.protection.set_strategy(strategy);
        spec
    }
}

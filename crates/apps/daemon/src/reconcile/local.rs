//! What the daemon knows about each workload that has a directory on this host. It is refreshed when a watch reports a
//! change, when the workload's record changes, and twice a minute.

use crate::host::files::{self, CommitCache};
use crate::host::process::ReplicaProcess;
use crate::observer::ObserverHandle;
use crate::reconcile::Daemon;
use crate::reconcile::boot_scrub::BootScrub;
use crate::reconcile::health::{self, HealthMonitor};
use crate::reconcile::watch::ReplicaWatch;
use crate::store::records::{ClusterRecords, Store, WorkloadRecord, store_unavailable};
use crate::store::replica_id::ReplicaId;
use pollux_api::{Error, ReplicaRequest, ReplicaStatus, SpaceLimits, StoreFault};
use pollux_cluster::{
    ClusterView, DesiredState, HostName, ObserverReport, OperationNumber, ReplicaFault, ReplicaReport, ReplicaState,
    WorkloadName,
};
use pollux_replica::error_line;
use pollux_types::Generation;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How long to wait after no host could supply a file.
const FETCH_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A process that could not be started.
#[derive(Clone, Debug)]
pub(crate) struct StartFailure {
    pub(crate) number: OperationNumber,
    pub(crate) cause: String,
}

/// The result of comparing a primary's claim with the store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClaimCheck {
    number: OperationNumber,
    generation: Generation,
    pub(crate) fault: Option<ReplicaFault>,
}

impl ClaimCheck {
    /// Whether the check was made for process `number` as the primary of `generation`.
    pub(crate) fn applies_to(&self, number: OperationNumber, generation: Generation) -> bool {
        self.number == number && self.generation == generation
    }
}

/// Process `number` has received the settings of the record with the change time `changed_ms`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct AppliedSettings {
    number: OperationNumber,
    changed_ms: u64,
}

/// One workload on this host.
#[derive(Debug, Default)]
pub(crate) struct LocalReplica {
    /// The host's own copy of the record that the directory belongs to.
    pub(crate) saved: Option<WorkloadRecord>,
    /// Whether the store had that record at the last observation.
    pub(crate) has_seen_record: bool,
    pub(crate) report: ReplicaReport,
    pub(crate) status: Option<ReplicaStatus>,
    /// The last start that has failed. It is not on disk, because the disk may be full.
    pub(crate) start_failure: Option<StartFailure>,
    pub(crate) claim_check: Option<ClaimCheck>,
    pub(crate) boot_scrub: BootScrub,
    /// The value of [`ReplicaStatus::uses_temporary_remus`] that the events cover.
    pub(crate) has_reported_remus: bool,
    pub(crate) observer: Option<ObserverHandle>,
    /// For [`ReplicaReport::observer`].
    pub(crate) observer_report: Option<ObserverReport>,
    commits: CommitCache,
    applied: Option<AppliedSettings>,
    /// The number of the process, and the space that it was last told of.
    reported_space: Option<(OperationNumber, SpaceLimits)>,
    missing_files: Vec<(PathBuf, u64)>,
    fetch: Option<(JoinHandle<()>, Instant)>,
    /// Set once no host could supply a boot file, until this host has them all.
    has_fetch_failed: Arc<AtomicBool>,
    watch: Option<ReplicaWatch>,
    health: Vec<HealthMonitor>,
}

impl LocalReplica {
    /// Whether the last observation may be out of date although no watch will say so.
    pub(crate) fn needs_observation(&self) -> bool {
        let is_watched = self.watch.as_ref().is_some_and(|watch| !watch.is_finished());
        let has_responded = self.watch.as_ref().is_some_and(ReplicaWatch::is_connected);
        self.report.state.has_process() && (!is_watched || (has_responded && self.status.is_none()))
    }

    /// Replaces the host's copy of the record by the store's `record`, if that is newer.
    fn save_record(&mut self, process: &ReplicaProcess, record: &WorkloadRecord) -> std::io::Result<()> {
        let is_older = |saved: &&WorkloadRecord| saved.id == record.id && record.state.supersedes(&saved.state);
        let Some(saved) = self.saved.as_ref().filter(is_older) else { return Ok(()) };
        let has_lost_volume = saved.state.attached.iter().any(|attachment| !record.state.attached.contains(attachment));
        // Only the old record says which volumes the process uses.
        if has_lost_volume && self.report.state.has_process() {
            return Ok(());
        }
        process.save_record(record)?;
        self.saved = Some(record.clone());
        Ok(())
    }

    /// Reads the directory and asks the process.
    fn observe(&mut self, process: &ReplicaProcess, records: &ClusterRecords) {
        let record = records.known_workload(process.name()).map(|record| &**record);
        self.saved = process.saved_record();
        (self.report, self.status) = process.observe();
        self.report.record_id = self.saved.as_ref().map(|saved| saved.id);
        if let Some(saved) = &self.saved
            && !self.report.state.has_process()
        {
            process.recover_disks(saved);
        }
        if let Some(record) = record
            && let Err(error) = self.save_record(process, record)
        {
            tracing::warn!(workload = %process.name(), %error, "cannot save a copy of the record");
        }
        let is_dead = !self.report.state.has_process();
        if let Some(failure) = &self.start_failure
            && is_dead
            && failure.number >= self.report.number
        {
            self.report.number = failure.number;
            self.report.state = ReplicaState::Failed { cause: failure.cause.clone() };
            self.report.exit = None;
        }
        files::rotate_log(&process.directory().join("log"));
        self.report.copy = self.saved.as_ref().and_then(|saved| match is_dead {
            true => process.read_idle_copy(saved, &mut self.commits),
            false => process.read_copy(saved, false),
        });
        let has_data = self.saved.as_ref().is_some_and(|saved| !saved.state.attached.is_empty());
        let uses_disks = matches!(self.report.state, ReplicaState::Primary { .. } | ReplicaState::Backup { .. });
        if has_data && uses_disks && self.report.copy.is_none() {
            self.report.faults.push(ReplicaFault::DiskMissing);
        }
        let matching = record.zip(self.saved.as_ref()).filter(|(record, saved)| record.id == saved.id);
        self.has_seen_record = matching.is_some();
        let Some((record, _)) = matching else {
            return self.missing_files.clear();
        };
        process.remove_old_run_logs(record);
        self.missing_files = record.shared_files();
        self.missing_files.retain(|(file, bytes)| {
            !process.directory().join(file).metadata().is_ok_and(|metadata| metadata.len() == *bytes)
        });
        // Only the first start, on the host that has created the workload, uses a snapshot.
        self.missing_files.retain(|(file, _)| record.spec.machine.snapshot() != Some(file));
        self.report.lacks_boot_files = self.missing_files.iter().any(|(file, _)| record.files.contains_key(file));
        let has_failed = self.has_fetch_failed.fetch_and(self.report.lacks_boot_files, Ordering::AcqRel);
        self.report.is_fetching = self.report.lacks_boot_files && !has_failed;
    }
}

/// Returns what is wrong with the claim by which process `own` is the primary of `generation`.
fn claim_fault(
    store: &mut impl Store,
    name: &WorkloadName,
    own: &ReplicaId,
    generation: Generation,
) -> Result<Option<ReplicaFault>, Error> {
    let is_own = |claim: &pollux_arbiter::Claim| ReplicaId::from_claim(claim).as_ref() == Some(own);
    let latest = store.latest_claim(&name.0).map_err(store_unavailable)?;
    let Some(latest) = latest.filter(|latest| latest.generation >= generation) else {
        return Ok(Some(ReplicaFault::ClaimMissing));
    };
    if is_own(&latest) {
        return Ok(None);
    }
    let claim = store.get_claim(&name.0, generation).map_err(store_unavailable)?;
    if claim.as_ref().is_some_and(is_own) || pollux_arbiter::is_expired(generation, latest.generation) {
        Ok(Some(ReplicaFault::ClaimSuperseded))
    } else {
        Ok(Some(ReplicaFault::ClaimMissing))
    }
}

fn has_growing_volume(spec: &pollux_api::Spec) -> bool {
    matches!(&spec.machine, pollux_api::spec::Machine::Native(native) if native.volumes.iter().any(|volume| volume.size.is_none()))
}

impl<S: Store> Daemon<S> {
    /// Observes the given workloads in parallel, so that a replica that hangs delays no other.
    pub(crate) fn observe_replicas(&mut self, names: &BTreeSet<WorkloadName>) {
        for name in names.iter() {
            _ = self.replicas.entry(name.clone()).or_default();
        }
        let dir = &self.dir;
        let records = &self.records;
        std::thread::scope(|scope| {
            for (name, local) in self.replicas.iter_mut().filter(|(name, _)| names.contains(name)) {
                let observe = move || local.observe(&dir.replica(name), records);
                if let Err(error) = std::thread::Builder::new().name("observe".into()).spawn_scoped(scope, observe) {
                    tracing::warn!(workload = %name, error = %error_line(&error), "cannot observe a replica");
                }
            }
        });
        for name in names {
            let is_assigned = |record: &WorkloadRecord| {
                record.state.backup_on(&self.config.name).is_some() || record.state.phase.start().is_some()
            };
            let is_needed = self.records.known_workload(name).is_some_and(|record| is_assigned(record));
            if !is_needed && !self.dir.replica(name).directory().exists() {
                self.replicas.remove(name);
            } else if let Err(error) = self.update_threads(name) {
                tracing::warn!(workload = %name, %error, "cannot start a thread");
            }
        }
    }

    /// Starts and ends the watch and the health check of a replica.
    fn update_threads(&mut self, name: &WorkloadName) -> std::io::Result<()> {
        let Some(local) = self.replicas.get_mut(name) else { return Ok(()) };
        let process = self.dir.replica(name);
        let ReplicaReport { number, state, .. } = &local.report;
        if state.has_process() && local.watch.as_ref().is_none_or(ReplicaWatch::is_finished) {
            local.watch = Some(ReplicaWatch::spawn(process.clone(), self.shared.clone())?);
        }
        let record = if state.has_process() { self.records.known_workload(name) } else { None };
        let states = local.status.as_ref().map_or(&[][..], |status| &status.containers);
        let subjects = record.map(|record| health::subjects(*number, &record.spec, states)).unwrap_or_default();
        // A replica that does not respond has not restarted its containers.
        let is_unknown = local.status.is_none() && record.is_some_and(|record| !record.spec.containers().is_empty());
        local.health.retain(|monitor| is_unknown || subjects.contains(&monitor.subject));
        // The results of a former primary say nothing about its next term.
        if matches!(state, ReplicaState::Joining | ReplicaState::Backup { .. }) {
            local.health.clear();
        }
        let record = if matches!(state, ReplicaState::Primary { .. }) { record } else { None };
        let Some(record) = record else {
            local.report.health = None;
            return Ok(());
        };
        for subject in subjects {
            if local.health.iter().all(|monitor| monitor.subject != subject) {
                let network = self.network.clone();
                let record = record.clone();
                let dial = Box::new(move |port, timeout| network.dial(&record, port, timeout));
                local.health.push(HealthMonitor::spawn(subject, process.clone(), dial, self.shared.clone())?);
            }
        }
        local.report.health = health::workload_health(&record.spec, states, &local.health);
        Ok(())
    }

    /// Checks that the store has the claim of each local primary, once per generation and whenever there is a doubt. Without
    /// that claim, the store would decide no failover.
    pub(crate) fn check_claims(&mut self) -> Result<(), Error> {
        for (name, local) in &mut self.replicas {
            let ReplicaState::Primary { generation, .. } = local.report.state else { continue };
            let number = local.report.number;
            let own = ReplicaId { host: self.config.name.clone(), number };
            let has_rival = self
                .view
                .replicas(name)
                .any(|(host, other)| *host != own.host && matches!(other.state, ReplicaState::Primary { .. }));
            let is_handing_over = local.status.as_ref().is_some_and(|status| !status.role.is_primary());
            let is_valid = |check: ClaimCheck| check.applies_to(number, generation) && check.fault.is_none();
            let probe_fault = local.status.as_ref().and_then(|status| status.store_fault.as_ref());
            let is_doubtful = has_rival || probe_fault == Some(&StoreFault::ClaimMissing);
            if is_handing_over || (local.claim_check.is_some_and(is_valid) && !is_doubtful) {
                continue;
            }
            let fault = claim_fault(&mut self.store, name, &own, generation)?;
            // The replica may have handed over since it was observed, and is then about to be the backup.
            if fault == Some(ReplicaFault::ClaimSuperseded)
                && self
                    .dir
                    .replica(name)
                    .status()
                    .is_ok_and(|status| !status.role.is_primary() || status.generation != generation.0)
            {
                continue;
            }
            local.claim_check = Some(ClaimCheck { number, generation, fault });
            if fault.is_none()
                && let Some(copy) = &mut local.report.copy
            {
                match self.dir.replica(name).set_predates_restore(false) {
                    Ok(()) => copy.predates_restore = false,
                    Err(error) => {
                        tracing::warn!(workload = %name, %error, "cannot remove the mark of a restored store")
                    }
                }
            }
        }
        Ok(())
    }

    /// Fetches missing files in the background, because any host with a workload's disks may have to start it later.
    pub(crate) fn fetch_files(&mut self) {
        for (name, local) in self.replicas.iter_mut().filter(|(_, local)| !local.missing_files.is_empty()) {
            let is_due = local
                .fetch
                .as_ref()
                .is_none_or(|(thread, at)| thread.is_finished() && at.elapsed() > FETCH_RETRY_INTERVAL);
            if !is_due
                || self.view.workloads.get(name).is_none_or(|state| state.requested.desired == DesiredState::Deleted)
            {
                continue;
            }
            let mut sources: Vec<_> = self
                .view
                .hosts
                .values()
                .filter(|host| host.name != self.config.name && self.view.is_alive(&host.name))
                .collect();
            sources.retain(|host| local.report.lacks_boot_files || self.view.replica(&host.name, name).is_some());
            // The host of a replica that was just lost still counts as alive, and would cost a timeout.
            let primary = self.view.primary_host(name);
            sources.sort_by_key(|host| (Some(&host.name) != primary, self.view.replica(&host.name, name).is_none()));
            let sources: Vec<_> = sources.into_iter().map(|host| host.address.clone()).collect();
            let dir = self.dir.clone();
            let shared = self.shared.clone();
            let workload = name.clone();
            let missing = local.missing_files.clone();
            let record = self.records.known_workload(name).cloned().unwrap_or_default();
            let has_failed = local.has_fetch_failed.clone();
            let fetch = move || {
                for (file, bytes) in missing {
                    let digest = record.all_digests().get(&file).map(|digest| digest.as_str());
                    if !dir.link_image(&record, dir.replica(&workload).directory(), &file)
                        && let Err(error) = files::fetch(&dir, &sources, &workload, &record, &file, bytes)
                    {
                        if digest.is_some() && !has_failed.swap(true, Ordering::AcqRel) {
                            let error = error_line(&error);
                            tracing::warn!(%workload, ?file, %error, "cannot fetch a file; retrying");
                        } else {
                            tracing::debug!(%workload, ?file, %error, "cannot fetch a file");
                        }
                    }
                    // A join waits for the boot files, but not for the logs that follow them.
                    shared.notify_replica_changed(&workload);
                }
            };
            local.fetch = std::thread::Builder::new()
                .name("fetch".into())
                .spawn(fetch)
                .ok()
                .map(|thread| (thread, Instant::now()));
        }
        for local in self.replicas.values_mut().filter(|local| local.missing_files.is_empty()) {
            local.fetch.take_if(|(thread, _)| thread.is_finished());
        }
    }

    /// Sends the replicas the settings that can change at run time. A refused request is repeated later.
    pub(crate) fn apply_settings(&mut self) {
        self.shared.space.watch_histories(self.replicas.values().filter_map(|local| local.saved.as_ref()));
        for (name, local) in &mut self.replicas {
            let record = self.records.known_workload(name);
            let Some((WorkloadRecord { spec, state, .. }, status)) =
                record.map(|record| &**record).zip(local.status.as_ref())
            else {
                continue;
            };
            let strategy = spec.protection.strategy().with_defaults();
            let current = AppliedSettings { number: local.report.number, changed_ms: state.requested.changed_ms };
            if let Some(limits) = record.and_then(|record| space_limits(&self.view, record, &self.config.name))
                && local.reported_space != Some((current.number, limits.clone()))
                && self.dir.replica(name).call(ReplicaRequest::SetSpaceLimits { limits: limits.clone() }).is_ok()
            {
                local.reported_space = Some((current.number, limits));
            }
            let bytes = self.shared.space.histories().reserved_bytes(name);
            if status.history.reserved_bytes != bytes
                && let Err(error) = self.dir.replica(name).call(ReplicaRequest::SetHistoryReserve { bytes })
            {
                tracing::debug!(workload = %name, "{}", error.message);
            }
            let new_address = status.listen.as_ref().and_then(|listen| with_host_address(listen, &self.config.address));
            let request = if !status.role.is_primary() {
                continue;
            } else if let Some(address) = new_address {
                ReplicaRequest::SetAddress { address }
            } else if local.applied != Some(current) {
                ReplicaRequest::SetStopPolicy { signal: spec.stop_signal, timeout: spec.stop_timeout }
            } else if status.strategy != strategy {
                ReplicaRequest::SetStrategy { strategy }
            } else {
                continue;
            };
            match self.dir.replica(name).call(request.clone()) {
                Ok(()) if matches!(request, ReplicaRequest::SetStopPolicy { .. }) => local.applied = Some(current),
                Ok(()) => {}
                Err(error) => tracing::debug!(workload = status.name, "{}", error.message),
            }
        }
    }
}

/// Returns the address of a replica that has started before its host got `host_address`.
fn with_host_address(listen: &str, host_address: &str) -> Option<String> {
    let (old, name) = listen.split_once('/')?;
    (old != host_address).then(|| format!("{host_address}/{name}"))
}

/// Returns the limits for the replica on `local`, if it has a volume without a size.
fn space_limits(view: &ClusterView, record: &WorkloadRecord, local: &HostName) -> Option<SpaceLimits> {
    if !has_growing_volume(&record.spec) {
        return None;
    }
    let max_bytes = pollux_cluster::space::growth_limit(view, &record.state, local)?;
    let volumes = record.spec.machine.volumes().iter();
    let min_capacities = volumes.map(|volume| record.capacity_of(volume, None).minimum()).collect();
    Some(SpaceLimits { max_bytes, min_capacities })
}

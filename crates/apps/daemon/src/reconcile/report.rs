//! Writes this host's report to the store, and recognises a store that was restored from a backup.
//!
//! Each report has a sequence number, which the host also keeps in `store.json`. A store with a lower number is older
//! than what this host has seen. The host then marks its disks, so that a start waits for all hosts, and writes back what
//! it knows about hosts and workloads. A host with a lower number than it has once kept was restored itself, and its
//! disks may lack writes. If another daemon writes reports under this host's name, the one that started later stops.
//!
//! [`StoreEvidence::age`] decides from what this file compares.

use crate::host::config::HostDir;
use crate::host::config::Space;
use crate::host::process::ReplicaProcess;
use crate::reconcile::Daemon;
use crate::reconcile::local::StartFailure;
use crate::store::records::{
    self, Store, StoredWorkload, WorkloadRecord, store_unavailable, store_unavailable_because,
};
use crate::store::{events, sizes, volumes};
use pollux_api::{Error, ErrorCode, ReplicaStatus};
use pollux_arbiter::kv::{Entry, WriteOutcome};
use pollux_cluster::{
    CpuFeatures, DesiredState, Event, EventKind, Host, HostFault, HostName, HostReport, RecordName, ReplicaReport,
    SeenRecords, StoreAge, StoreEvidence, WorkloadName,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

const WRITTEN_FILE: &str = "store.json";

/// What this host has last written to the store, and read from it.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Written {
    store_id: String,
    sequence: u64,
    hosts: Vec<Host>,
    /// See [`HostReport::restore_found_ms`].
    restore_found_ms: Option<u64>,
    #[serde(default)]
    seen: SeenRecords,
    /// Whether `hosts` has changed since the last report.
    #[serde(skip)]
    has_new_hosts: bool,
    /// The sequence number in the file, which is behind while the disk is full.
    #[serde(skip)]
    saved_sequence: u64,
    /// Whether the last write of the file has failed, so that a lasting fault is logged once.
    #[serde(skip)]
    has_save_failed: bool,
    /// The sequence number of this process's first report.
    #[serde(skip)]
    first_sequence: Option<u64>,
    /// Another daemon with this host's name has run for longer.
    #[serde(skip)]
    is_clone: bool,
}

impl Written {
    /// Reads `store.json`, unless it describes another store.
    pub(crate) fn load(dir: &HostDir, store_id: String) -> Self {
        let written = std::fs::read(dir.path().join(WRITTEN_FILE))
            .ok()
            .and_then(|bytes| serde_json::from_slice::<Self>(&bytes).ok());
        let own = written.filter(|written| written.store_id == store_id);
        own.map_or(Self { store_id, ..Self::default() }, |saved| Self { saved_sequence: saved.sequence, ..saved })
    }

    /// Writes `store.json`. A full disk must not keep the host from reporting.
    fn save(&mut self, dir: &HostDir) {
        let bytes = serde_json::to_vec(self).unwrap_or_default();
        let result = pollux_fs::replace(&dir.path().join(WRITTEN_FILE), 0o600, &bytes);
        match &result {
            Ok(()) => self.saved_sequence = self.sequence,
            Err(_) if self.has_save_failed => {}
            Err(error) => tracing::warn!(%error, "cannot record the state of the store"),
        }
        self.has_save_failed = result.is_err();
    }

    /// Returns the `stored` records of the hosts, sorted by name, with the members, removals and changes of keys that
    /// this host has seen and they lack.
    pub(crate) fn correct_hosts(&self, stored: &[Host]) -> Vec<Host> {
        let mut hosts = stored.to_vec();
        for known in &self.hosts {
            match hosts.iter_mut().find(|host| host.name == known.name) {
                Some(host) => host.restore_revocations(known),
                None => hosts.push(known.clone()),
            }
        }
        hosts.sort_by(|a, b| a.name.cmp(&b.name));
        hosts
    }

    /// Like [`Self::correct_hosts`], and remembers the result. The next report saves it.
    pub(crate) fn accept_hosts(&mut self, stored: &[Host]) -> Vec<Host> {
        let hosts = self.correct_hosts(stored);
        self.has_new_hosts |= hosts != self.hosts;
        self.hosts.clone_from(&hosts);
        hosts
    }

    /// Returns the hosts that [`Self::correct_hosts`] adds or changes.
    fn outdated_hosts(&self, stored: &[Host]) -> Vec<Host> {
        self.correct_hosts(stored).into_iter().filter(|host| !stored.contains(host)).collect()
    }
}

/// Bounds the size of a report.
const MAX_CAUSE_CHARS: usize = 200;

/// Returns a fault if a history cannot be written, or has scheduled snapshots and cannot restore the present.
/// It is a fault of the host, because
/// the replica can still take over.
fn history_fault(record: &WorkloadRecord, status: &ReplicaStatus, host: &HostName) -> Option<HostFault> {
    let has_snapshots = record.spec.history.as_ref()?.snapshot_interval.is_some();
    let name = &record.state.name;
    let fault = |cause: &str, hint: String| {
        Some(HostFault::new(Some(name.clone()), format!("the history of {name} {cause}"), hint))
    };
    let history = &status.history;
    if let Some(cause) = &history.error {
        fault(
            &format!("cannot be written: {cause:.MAX_CAUSE_CHARS$}"),
            format!("check the history's directory and its disk on {host}"),
        )
    } else if !has_snapshots {
        None
    } else if let Some(cause) = &history.snapshot_error {
        fault(
            &format!("lacks a scheduled snapshot: {cause:.MAX_CAUSE_CHARS$}"),
            format!("read the replica's log on {host}"),
        )
    } else if history.gap_ms.is_some() && status.role.is_primary() {
        fault("has a gap until the next snapshot", format!("if this persists, check the history's disk on {host}"))
    } else if history.is_truncated {
        fault(
            "has lost the recordings after its last snapshot",
            "raise --history-keep, free some space, or shorten --snapshot-interval".into(),
        )
    } else if history.lacks_earlier_snapshot {
        fault("lacks a copy of an earlier snapshot", format!("the replica's log on {host} has the cause"))
    } else {
        None
    }
}

impl<S: Store> Daemon<S> {
    fn report_key(&self) -> String {
        format!("reports/{}", self.config.name)
    }

    fn stored_sequence(&self) -> u64 {
        self.records.reports.get(&self.config.name).map_or(0, |(_, report)| report.sequence)
    }

    fn stored_saved_sequence(&self) -> u64 {
        self.records.reports.get(&self.config.name).map_or(0, |(_, report)| report.saved_sequence)
    }

    /// Labels the disks as a backup's if this host's state directory is older than its last report.
    pub(crate) fn check_rollback(&self) -> Result<(), Error> {
        let has_reported = self.written.first_sequence.is_some();
        if has_reported || !(1..self.stored_saved_sequence()).contains(&self.written.sequence) {
            return Ok(());
        }
        tracing::warn!("this host's state directory was restored from an older copy");
        let processes = self.dir.list_workloads().unwrap_or_default().into_iter().map(|name| self.dir.replica(&name));
        processes.filter(ReplicaProcess::is_dead).try_for_each(|process| process.label_as_backup())
    }

    /// Fails for good once a daemon that has started earlier has replaced this one's report. Both would otherwise start
    /// the same workloads.
    pub(crate) fn check_clone(&mut self) -> Result<(), Error> {
        let name = &self.config.name;
        if let Some(own_start) = self.written.first_sequence
            && let Some((_, stored)) = self.records.reports.get(name)
            && stored.sequence > self.written.sequence
            && stored.first_sequence != own_start
        {
            self.written.is_clone |= stored.first_sequence < own_start;
            if !self.written.is_clone {
                let text = format!("a second daemon has started as {name}, and is ignored; that host was cloned");
                events::log(&mut self.store, &name.0, &Event::new(EventKind::HostCloned, text))?;
            }
        }
        if self.written.is_clone {
            let message = format!("cannot act as {name}: another daemon with this name is running");
            let hint =
                "this host is a clone; stop its daemon, delete its state directory, and join it under a new name";
            return Err(Error::new(ErrorCode::AlreadyExists, message).hint(hint));
        }
        Ok(())
    }

    fn build_report(&self) -> HostReport {
        let saved = self.replicas.values().filter_map(|local| local.saved.as_ref());
        let budget = self.shared.space.budget_of(saved).unwrap_or_default();
        // The directory of an earlier workload with the same name says nothing about the current one.
        let replicas = self.replicas.iter().filter_map(|(name, local)| {
            let id = self.records.known_workload(name).map(|record| record.id);
            let is_current = local.saved.as_ref().is_some_and(|saved| id.is_none_or(|id| id == saved.id));
            let mut report = match &local.start_failure {
                _ if is_current => ReplicaReport {
                    failures: self.reconciler.failed_attempts(name),
                    observer: local.observer_report.clone(),
                    ..local.report.clone()
                },
                Some(StartFailure { number, cause }) => {
                    let state = pollux_cluster::ReplicaState::Failed { cause: cause.clone() };
                    ReplicaReport { number: *number, state, ..ReplicaReport::default() }
                }
                None => return None,
            };
            if let pollux_cluster::ReplicaState::Primary { generation, .. } = report.state
                && let Some(check) = local.claim_check
                && check.applies_to(report.number, generation)
            {
                report.faults.extend(check.fault);
            }
            report.promised_bytes = budget.promises.get(name).map_or(0, |promise| promise.total_bytes);
            Some((name.clone(), report))
        });
        let mut replicas = replicas.collect();
        let guest_cpus = self.add_guest_cpus(&mut replicas);
        let mut faults = self.network.faults(&self.view, &self.records);
        faults.extend(budget.faults(&self.config.name, &replicas));
        for local in self.replicas.values() {
            if let Some(record) = &local.saved
                && let Some(status) = &local.status
            {
                faults.extend(history_fault(record, status, &self.config.name));
            }
        }
        faults.extend(self.replicas.iter().filter_map(|(name, local)| local.boot_scrub.fault(name, &local.report)));
        let state = self.shared.lock();
        let is_leaving = state.is_leaving;
        let is_shutting_down = state.is_shutting_down;
        let api_url = state.api_url.clone();
        let evidence = state.own_evidence();
        drop(state);
        HostReport {
            sequence: self.stored_sequence(),
            saved_sequence: self.stored_saved_sequence(),
            first_sequence: self.written.first_sequence.unwrap_or(u64::MAX),
            restore_found_ms: self.written.restore_found_ms,
            is_disk_full: self.dir.space().is_ok_and(Space::is_full),
            evidence,
            is_leaving,
            is_shutting_down,
            api_url,
            addresses: self.network.local_addresses(),
            local_networks: self.network.local_networks(),
            unpromised_bytes: budget.rounded_unpromised_bytes(),
            faults,
            replicas,
            guest_cpus,
            ..self.facts.clone()
        }
    }

    /// Returns the distinct CPUs of the primaries among `replicas`, and gives each the index of its own. A copy for each
    /// workload would not fit into the report.
    fn add_guest_cpus(&self, replicas: &mut BTreeMap<WorkloadName, ReplicaReport>) -> Vec<CpuFeatures> {
        let mut cpus = Vec::new();
        for (name, report) in replicas {
            if matches!(report.state, pollux_cluster::ReplicaState::Primary { .. })
                && let Some(cpu) = self.replicas.get(name).and_then(|local| local.status.as_ref()?.cpu.as_ref())
            {
                if !cpus.contains(cpu) {
                    cpus.push(cpu.clone());
                }
                report.guest_cpu = cpus.iter().position(|known| known == cpu);
            }
        }
        cpus
    }

    /// Writes this host's report if it has changed, or if `is_forced`. Returns whether it has written one.
    pub(crate) fn write_report(&mut self, is_forced: bool) -> Result<bool, Error> {
        if !self.view.hosts.is_empty() && self.reconciler.have_all_hosts_reported(&self.view) {
            self.written.restore_found_ms = None;
        }
        let mut report = self.build_report();
        sizes::fit_report(&mut report);
        let key = self.report_key();
        let stored = self.records.reports.get(&self.config.name);
        let is_current = !self.written.has_new_hosts && report.sequence >= self.written.sequence;
        let must_write = is_forced || !is_current || stored.is_none_or(|(_, stored)| **stored != report);
        if must_write {
            report.sequence = report.sequence.max(self.written.sequence).saturating_add(1);
            report.saved_sequence = self.written.saved_sequence;
            report.first_sequence = self.written.first_sequence.unwrap_or(report.sequence);
            let value = serde_json::to_vec(&report).unwrap_or_default();
            // A stored report that cannot be decoded is replaced.
            let expected = match stored {
                Some((entry, _)) => Some(entry.clone()),
                None => self.store.get(&key).map_err(store_unavailable)?,
            };
            let outcome =
                self.store.compare_and_swap(&key, expected.as_ref(), Some(&value)).map_err(store_unavailable)?;
            let WriteOutcome::Committed(revision) = outcome else {
                return Err(store_unavailable_because("another daemon has written this host's report"));
            };
            self.written.sequence = report.sequence;
            self.written.first_sequence = Some(report.first_sequence);
            self.written.has_new_hosts = false;
            self.written.save(&self.dir);
            let entry = Entry { key, value, revision };
            self.records.reports.insert(self.config.name.clone(), (entry, Arc::new(report)));
        }
        let mut state = self.shared.lock();
        state.reported_at = Some(Instant::now());
        if must_write {
            state.liveness.record_own_report(Instant::now());
        }
        Ok(must_write)
    }

    /// Compares the store with what this host knows, and writes back what the store lacks.
    pub(crate) fn repair_store(&mut self) -> Result<StoreAge, Error> {
        let seen = self.read_seen_records()?;
        let altered_host = self.written.outdated_hosts(&self.records.hosts).into_iter().next();
        let altered_workloads = self.find_altered_workloads()?;
        let evidence = StoreEvidence {
            written_sequence: self.written.sequence,
            stored_sequence: self.confirm_stored_sequence()?,
            has_older_record: !seen.older_than(&self.written.seen).is_empty(),
            lacks_saved_record: altered_host.is_some() || !altered_workloads.is_empty(),
        };
        let age = evidence.age();
        if age >= StoreAge::BeforeVolumeChange {
            tracing::warn!(?evidence, "the store is older than what this host has read before");
            self.written.restore_found_ms = Some(records::now_ms());
        }
        if age == StoreAge::BeforeReport {
            self.repair_restored_store()?;
        } else {
            self.repair_altered_records(altered_host, &altered_workloads)?;
        }
        if seen != self.written.seen {
            self.written.seen = seen;
            self.written.save(&self.dir);
        }
        Ok(age)
    }

    /// Returns the sequence number of this host's report in the store. A listing may be stale.
    fn confirm_stored_sequence(&mut self) -> Result<u64, Error> {
        if self.stored_sequence() >= self.written.sequence {
            return Ok(self.stored_sequence());
        }
        let Some(entry) = self.store.get(&self.report_key()).map_err(store_unavailable)? else { return Ok(0) };
        // A damaged report shows no restore.
        Ok(records::decode(&entry).map_or(self.written.sequence, |report: HostReport| report.sequence))
    }

    /// Marks this host's disks, and writes back all its records.
    fn repair_restored_store(&mut self) -> Result<(), Error> {
        for name in self.dir.list_workloads().unwrap_or_default() {
            let process = self.dir.replica(&name);
            process.set_predates_restore(true).map_err(|error| {
                Error::new(
                    ErrorCode::Failed,
                    format!("cannot mark the disks of {name} after a restore of the store: {error}"),
                )
            })?;
            if let Some(saved) = process.saved_record() {
                self.repair_record(&saved)?;
            }
        }
        self.repair_members()?;
        crate::http::restore_authority(&mut self.store, &self.key, &self.dir)?;
        for local in self.replicas.values_mut() {
            local.claim_check = None;
        }
        let text = format!("{} has found that the store was restored or replaced", self.config.name);
        events::log(&mut self.store, &self.config.name.0, &Event::new(EventKind::StoreRestored, text))
    }

    /// Returns how new the records in the store are.
    fn read_seen_records(&mut self) -> Result<SeenRecords, Error> {
        let mut seen = SeenRecords::default();
        for (_, volume) in self.records.volumes.values() {
            seen.set_volume(volume);
        }
        for record in self.records.workloads.values().filter_map(|(_, stored)| stored.known()) {
            seen.set_workload(&record.state);
        }
        // A listing may be stale.
        for name in seen.older_than(&self.written.seen) {
            match name {
                RecordName::Volume(name) => {
                    if let Some(volume) = volumes::get(&mut self.store, &self.key, &name)? {
                        seen.set_volume(&volume);
                    }
                }
                RecordName::Workload(name) => {
                    seen.set_workload(&records::get_known(&mut self.store, &self.key, &name.0)?.state);
                }
            }
        }
        Ok(seen)
    }

    /// Writes back the members that this host knows, and its gateway.
    fn repair_members(&mut self) -> Result<(), Error> {
        for known in self.written.outdated_hosts(&self.records.hosts) {
            let key = format!("hosts/{}", known.name);
            records::remove_if_forged(&mut self.store, &key)?;
            let is_created = records::create(&mut self.store, &key, &known)?;
            if !is_created {
                records::modify_host(&mut self.store, &known.name, |host| host.restore_revocations(&known))?;
            }
        }
        self.repair_gateway()
    }

    fn repair_gateway(&mut self) -> Result<(), Error> {
        match self.config.network.gateway {
            Some(address) => crate::network::restore_gateway(&mut self.store, &self.config.name, address),
            None => Ok(()),
        }
    }

    /// Returns this host's copies of the records that the store lacks, or has in a forged or older form.
    fn find_altered_workloads(&mut self) -> Result<Vec<Arc<WorkloadRecord>>, Error> {
        let mut altered = Vec::new();
        let stored_report = self.records.reports.get(&self.config.name).map(|(_, report)| report.clone());
        for name in self.replicas.keys().cloned().collect::<Vec<_>>() {
            let local = &self.replicas[&name];
            let Some(saved) = local.saved.clone() else { continue };
            let is_tampered = match self.records.workload(&name) {
                Some(StoredWorkload::Newer { .. }) => false,
                Some(StoredWorkload::Known(stored)) if stored.id == saved.id => {
                    stored.state.requested.changed_ms < saved.state.requested.changed_ms
                }
                Some(StoredWorkload::Known(stored)) => local.has_seen_record && stored.created_ms < saved.created_ms,
                // A record is deleted only after every host has stopped reporting the workload.
                None => {
                    let is_running =
                        local.report.state.has_process() && saved.state.requested.desired == DesiredState::Running;
                    let is_reported = stored_report.as_ref().is_some_and(|report| report.replicas.contains_key(&name));
                    // The directory of a new workload exists before its record.
                    let is_kept =
                        is_reported && local.has_seen_record && saved.state.requested.desired != DesiredState::Deleted;
                    records::remove_if_forged(&mut self.store, &format!("workloads/{name}"))? || is_running || is_kept
                }
            };
            // A listing may be stale.
            let is_confirmed = |stored: StoredWorkload| match stored {
                StoredWorkload::Known(stored) => stored.state.requested.changed_ms >= saved.state.requested.changed_ms,
                StoredWorkload::Newer { .. } => true,
            };
            if is_tampered && !records::get(&mut self.store, &self.key, &name.0).is_ok_and(is_confirmed) {
                altered.push(saved.into());
            }
        }
        Ok(altered)
    }

    /// Writes back single records, without a restore of the whole store.
    fn repair_altered_records(&mut self, host: Option<Host>, workloads: &[Arc<WorkloadRecord>]) -> Result<(), Error> {
        let mut tampered = Vec::new();
        if let Some(known) = host {
            tampered.push(known.name.0);
            self.repair_members()?;
        }
        // The address of a removed host may have been given to another one.
        if self.records.hosts.iter().any(|host| host.name == self.config.name && !host.is_removed) {
            self.repair_gateway()?;
        }
        for saved in workloads {
            self.repair_record(saved)?;
            tampered.push(saved.state.name.0.clone());
        }
        for subject in &tampered {
            let host = &self.config.name;
            let text = format!("the record of {subject} was changed outside the cluster; {host} has written it back");
            events::log(&mut self.store, subject, &Event::new(EventKind::RecordRepaired, text))?;
        }
        Ok(())
    }

    /// Writes back this host's copy of a record, if the store has lost the record or an operator's change to it.
    fn repair_record(&mut self, saved: &WorkloadRecord) -> Result<(), Error> {
        let name = &saved.state.name;
        let is_outdated = |stored: &WorkloadRecord| {
            stored.id == saved.id && stored.state.requested.changed_ms < saved.state.requested.changed_ms
        };
        match self.records.workload(name) {
            None => records::create_workload(&mut self.store, &self.key, saved).map(drop),
            Some(StoredWorkload::Newer { .. }) => Ok(()),
            // The stored workload was removed, and its name was used again.
            Some(StoredWorkload::Known(stored)) if stored.id != saved.id && stored.created_ms < saved.created_ms => {
                let entry = self.records.workloads[name].0.clone();
                self.replace_record(&entry, saved)
            }
            Some(StoredWorkload::Known(stored)) if is_outdated(stored) => {
                let entry = self.records.workloads[name].0.clone();
                let mut repaired = WorkloadRecord { state: stored.state.clone(), ..saved.clone() };
                repaired.state.restore_requests(&saved.state);
                self.replace_record(&entry, &repaired)
            }
            Some(_) => Ok(()),
        }
    }

    fn replace_record(&mut self, entry: &Entry, record: &WorkloadRecord) -> Result<(), Error> {
        let is_replaced = records::replace(&mut self.store, entry, &record.encode(&self.key)?)?;
        if !is_replaced {
            return Err(store_unavailable_because("another host is repairing it"));
        }
        Ok(())
    }
}

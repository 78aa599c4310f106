//! The reconcile loop: observes the local replicas, reads the cluster's shared store, and executes the steps that the
//! reconciler returns.
//!
//! A *claim* is the record in the store that makes a process the primary of a workload.
//!
//! A running workload does not depend on this loop, so a daemon can hang or restart at any time.

use crate::config::{Config, HostDir};
use crate::findings::FindingEvents;
use crate::network::{Attachment, Network};
use crate::process::ReplicaProcess;
use crate::records::{self, ClusterRecords, Store, WorkloadRecord, store_unavailable};
use crate::replica_id::{self, ReplicaId};
use crate::state::{ClusterSnapshot, ClusterStateCache, READ_TIMEOUT};
use crate::{members, remote};
use pollux_api::{Error, ErrorCode, Interval, ProtectionState, ReplicaRequest, ReplicaStatus, Request, Response, Spec};
use pollux_arbiter::Decision;
use pollux_arbiter::kv::{Entry, StoreRevision as Revision};
use pollux_cluster::{
    ClaimState, ClusterView, Event, EventKind, HOST_TIMEOUT, Host, HostName, HostReport, RECORD_FORMAT, Reconciler,
    ReplicaReport, SUPPORTED_VERSIONS, Step, WorkloadName,
};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, BufReader, Read};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How often a host sends a report that has not changed.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// How long the loop waits for a change in the store before it observes its replicas again.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait after no host could supply a boot file.
const FETCH_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The memory that is not offered to workloads by default, in percent.
const MEMORY_RESERVED_PERCENT: u64 = 10;

#[derive(Debug)]
pub(crate) struct Daemon<S> {
    config: Config,
    dir: HostDir,
    store: S,
    state_cache: ClusterStateCache,
    reconciler: Reconciler,
    started: Instant,
    /// The last report, and when it was sent.
    last_report: Option<(HostReport, Instant)>,
    /// The threads that fetch boot files.
    fetches: BTreeMap<WorkloadName, JoinHandle<()>>,
    /// The host records whose keys are in the trust directory.
    trusted_hosts: Vec<Host>,
    /// Why the trust directory could not be updated, so that it is logged once.
    trust_error: Option<String>,
    /// The hosts that were up in the last iteration.
    alive_hosts: Option<BTreeSet<HostName>>,
    findings: FindingEvents,
    network: Network,
}

fn to_api_error(error: io::Error) -> Error {
    Error::from_chain(&error)
}

impl<S: Store> Daemon<S> {
    pub(crate) fn new(
        config: Config,
        dir: HostDir,
        store: S,
        state_cache: ClusterStateCache,
        network: Network,
    ) -> Self {
        let (reconciler, started) = (Reconciler::new(config.name.clone()), Instant::now());
        let (sent, fetches, trusted, trust_error, alive, findings) = Default::default();
        Self {
            config,
            dir,
            store,
            state_cache,
            reconciler,
            started,
            last_report: sent,
            fetches,
            trusted_hosts: trusted,
            trust_error,
            alive_hosts: alive,
            findings,
            network,
        }
    }

    pub(crate) fn run(mut self) -> ! {
        let mut last_error = None;
        loop {
            let started_at = Some(Instant::now());
            match self.reconcile(started_at) {
                Ok(revision) => {
                    last_error = None;
                    if self.store.wait("vms/", revision, POLL_INTERVAL).is_ok() {
                        continue;
                    }
                }
                Err(error) => {
                    if last_error.replace(error.clone()).as_ref() != Some(&error) {
                        tracing::warn!("{error}; the workloads on this host keep running");
                    }
                    self.state_cache
                        .update(|snapshot| (snapshot.error, snapshot.started_at) = (Some(error), started_at));
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn reconcile(&mut self, started_at: Option<Instant>) -> Result<Revision, Error> {
        let (replicas, statuses): (Vec<ReplicaReport>, Vec<Option<ReplicaStatus>>) =
            self.observe_replicas().into_iter().unzip();
        let ClusterRecords { hosts, workloads, entries, reports, revision } = records::read(&mut self.store)?;
        self.update_trust(&hosts);
        self.network.reconcile(&hosts, workloads.values());
        let hosts = hosts.into_iter().filter(|host| !host.is_removed).map(|host| (host.name.clone(), host)).collect();
        let states = workloads.iter().map(|(name, record)| (name.clone(), record.state.clone())).collect();
        let mut view = ClusterView { hosts, workloads: states, reports, ..ClusterView::default() };
        view.reports.insert(self.config.name.clone(), self.build_report(replicas.clone()));
        self.reconciler.observe(self.started.elapsed(), &mut view);
        self.send_report(&view)?;
        view.claims = self.read_claim_states(&view)?;
        self.state_cache.update(|snapshot| {
            *snapshot = ClusterSnapshot { view: view.clone(), records: workloads.clone(), error: None, started_at };
        });
        // A removed host must not start a workload from disks that the cluster has abandoned.
        if !view.hosts.contains_key(&self.config.name) {
            return Ok(revision);
        }
        self.log_host_changes(&view)?;
        for (name, record) in &workloads {
            let Some(step) = self.reconciler.next_step(&view, &record.state) else { continue };
            tracing::debug!(?step, "executing a step");
            match self.execute(record, &entries[name], step) {
                Err(error) if error.code == ErrorCode::StoreUnavailable => return Err(error),
                Err(error) => tracing::warn!(workload = %name, "{}", error.message),
                Ok(()) => {}
            }
        }
        for (ReplicaReport { vm: name, .. }, status) in replicas.iter().zip(&statuses) {
            let Some(record) = workloads.get(name).filter(|record| record.state.format <= RECORD_FORMAT) else {
                continue;
            };
            self.fetch_boot_files(&view, record);
            let Some(status) = status else { continue };
            apply_settings(&self.dir.replica(name), &record.spec, status);
            if let Some(findings) = &status.findings {
                let log = |event| records::log_event(&mut self.store, &name.0, &event);
                self.findings.update(name, findings, self.started.elapsed(), log)?;
            }
        }
        Ok(revision)
    }

    /// Publishes this host's key and trusts the members' keys. A failure here does not stop the loop.
    fn update_trust(&mut self, hosts: &[Host]) {
        let trust = self.dir.trust();
        let local_record = hosts.iter().find(|host| host.name == self.config.name);
        if let Some(Err(error)) =
            local_record.map(|local_record| members::publish_key(&trust, &mut self.store, local_record))
        {
            tracing::warn!(%error, "cannot publish this host's new key");
        }
        if self.trusted_hosts == hosts {
            return;
        }
        let error = members::trust_hosts(&trust, hosts).err().map(|error| error.to_string());
        match &error {
            None => self.trusted_hosts = hosts.to_vec(),
            Some(cause) if self.trust_error != error => {
                tracing::warn!(cause, "cannot store the other hosts' keys")
            }
            Some(_) => {}
        }
        self.trust_error = error;
    }

    /// Observes all local replicas in parallel, so that one that hangs delays no other.
    fn observe_replicas(&self) -> Vec<(ReplicaReport, Option<ReplicaStatus>)> {
        let dir = &self.dir;
        std::thread::scope(|scope| {
            let names = dir.list_workloads().unwrap_or_default().into_iter();
            let threads: Vec<_> = names.map(|name| scope.spawn(move || dir.replica(&name).observe())).collect();
            threads.into_iter().filter_map(|thread| thread.join().ok()?).collect()
        })
    }

    fn build_report(&self, replicas: Vec<ReplicaReport>) -> HostReport {
        let info = rustix::system::sysinfo();
        let total_bytes = u64::from(info.mem_unit).saturating_mul(info.totalram as _);
        HostReport {
            host: self.config.name.clone(),
            heartbeat: self.last_report.as_ref().map_or(0, |(report, _)| report.heartbeat),
            boot: fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().into(),
            software: format!("pollux {}", env!("CARGO_PKG_VERSION")),
            versions: SUPPORTED_VERSIONS,
            memory_bytes: self.config.memory_bytes.unwrap_or(total_bytes / 100 * (100 - MEMORY_RESERVED_PERCENT)),
            cpus: std::thread::available_parallelism().map_or(1, |cpus| cpus.get() as u32),
            replicas,
        }
    }

    /// Sends this host's report if it has changed, or if a heartbeat is due.
    fn send_report(&mut self, view: &ClusterView) -> Result<(), Error> {
        let report = &view.reports[&self.config.name];
        if self.last_report.as_ref().is_some_and(|(old, at)| old == report && at.elapsed() < HEARTBEAT_INTERVAL) {
            return Ok(());
        }
        // A restarted daemon must not repeat a value that its host has sent before.
        let heartbeat = self.started.elapsed().as_nanos() as u64 ^ u64::from(std::process::id()) << 48;
        let report = HostReport { heartbeat, ..report.clone() };
        self.store
            .heartbeat(&self.config.name.0, &serde_json::to_vec(&report).unwrap_or_default())
            .map_err(store_unavailable)?;
        self.last_report = Some((report, Instant::now()));
        Ok(())
    }

    /// Fetches missing boot files in the background, because any host with a workload's disks may have to start it
    /// later.
    fn fetch_boot_files(&mut self, view: &ClusterView, record: &WorkloadRecord) {
        self.fetches.retain(|_, thread| !thread.is_finished());
        let (name, mut machine) = (&record.state.name, record.spec.machine.clone());
        machine.clear_snapshot();
        let directory = self.dir.replica(name).directory().to_owned();
        let files = machine.boot_files().into_iter().filter(|file| !record.has_file(&directory, file));
        let missing: Vec<(PathBuf, u64)> =
            files.filter_map(|file| Some((file.into(), *record.files.get(file)?))).collect();
        if missing.is_empty()
            || !self.dir.replica(name).belongs_to(record.id)
            || self.fetches.contains_key(name)
            || record.state.desired == pollux_cluster::DesiredState::Deleted
        {
            return;
        }
        let has_workload = |host: &&Host| host.name != self.config.name && view.replica(&host.name, name).is_some();
        let sources: Vec<String> = view.hosts.values().filter(has_workload).map(|host| host.address.clone()).collect();
        let (dir, workload) = (self.dir.clone(), name.clone());
        let spawned = std::thread::Builder::new().name("fetch".into()).spawn(move || {
            for (file, bytes) in missing {
                let attempts = sources.iter().map(|from| fetch_boot_file(&dir, from, &workload, &file, bytes));
                let errors: Vec<_> = attempts.map_while(Result::err).collect();
                if errors.len() == sources.len() {
                    tracing::warn!(%workload, ?file, ?errors, "cannot fetch a boot file; a start on this host needs it");
                    return std::thread::sleep(FETCH_RETRY_INTERVAL);
                }
            }
        });
        match spawned {
            Ok(thread) => drop(self.fetches.insert(name.clone(), thread)),
            Err(error) => tracing::warn!(%error, "cannot start a thread to fetch boot files"),
        }
    }

    /// Logs events for hosts that go down or come up. Only the live host whose name sorts first does this.
    fn log_host_changes(&mut self, view: &ClusterView) -> Result<(), Error> {
        let alive: BTreeSet<_> = view.hosts.keys().filter(|host| view.is_alive(host)).cloned().collect();
        let Some(previously_alive) = self.alive_hosts.replace(alive.clone()) else { return Ok(()) };
        // A daemon that has just started sees every host for the first time.
        if alive.first() != Some(&self.config.name) || self.started.elapsed() < HOST_TIMEOUT {
            return Ok(());
        }
        let down = previously_alive.difference(&alive).map(|host| (host, EventKind::HostDown, "down"));
        for (host, kind, state) in
            down.chain(alive.difference(&previously_alive).map(|host| (host, EventKind::HostUp, "up")))
        {
            records::log_event(&mut self.store, &host.0, &Event::new(kind, format!("{host} is {state}")))?;
        }
        Ok(())
    }

    /// Reads the newest claim of each workload that has no visible primary.
    fn read_claim_states(&mut self, view: &ClusterView) -> Result<BTreeMap<WorkloadName, ClaimState>, Error> {
        let mut claims = BTreeMap::new();
        for state in view.workloads.values().filter(|state| view.primary_host(&state.name).is_none()) {
            let started = Instant::now();
            match self.store.latest_claim(&state.name.0) {
                Ok(latest_claim) => {
                    let is_dead = || self.dir.replica(&state.name).is_dead();
                    claims.insert(
                        state.name.clone(),
                        replica_id::claim_state(latest_claim.as_ref(), state, &self.config.name, is_dead),
                    );
                }
                // An unreadable claim affects one workload; a store that hangs affects all.
                Err(error) if started.elapsed() < READ_TIMEOUT => {
                    tracing::debug!(workload = %state.name, %error, "cannot read the newest claim");
                }
                Err(error) => return Err(store_unavailable(error)),
            }
        }
        Ok(claims)
    }

    fn execute(&mut self, record: &WorkloadRecord, entry: &Entry, step: Step) -> Result<(), Error> {
        let (state, process) = (&record.state, self.dir.replica(&record.state.name));
        match step {
            Step::Update(new_state, event) => {
                if records::replace(&mut self.store, entry, &WorkloadRecord { state: *new_state, ..record.clone() })?
                    && let Some(event) = event
                {
                    tracing::info!("{}", event.text);
                    records::log_event(&mut self.store, &state.name.0, &event)?;
                }
            }
            Step::DeleteRecord(_) => drop(self.store.remove(entry).map_err(store_unavailable)?),
            Step::Start(_, number) => self.start_primary(record, &process, number)?,
            Step::StartBackup(_, number) => {
                process.prepare_directory(record.id, None).map_err(to_api_error)?;
                let ip = self.config.address.rsplit_once(':').map_or("127.0.0.1", |(ip, _)| ip);
                self.spawn(record, record.spec.clone(), &process, number, &["backup", "--listen", &format!("{ip}:0")])?;
            }
            Step::Protect(_, address) => {
                if let (Err(error), Some(backup)) = (process.call(ReplicaRequest::AddBackup { address }), &state.backup)
                {
                    self.reconciler.record_failure(&state.name, &backup.host, error.message);
                }
            }
            Step::Unprotect(_) => process.call(ReplicaRequest::Unprotect)?,
            Step::SwitchOver(_) => process.call(ReplicaRequest::Switchover)?,
            // Ignore errors: either the replica has already exited, or the step is repeated.
            Step::Stop(_) => {
                _ = process.call(ReplicaRequest::Stop { timeout: Interval::millis(state.stop_timeout_ms) })
            }
            Step::StopReplica(_, number) => process.request_exit(number),
            Step::Kill(_, number) => process.kill(number),
            Step::RemoveFiles(_) if process.is_dead() => {
                fs::remove_dir_all(process.directory()).map_err(to_api_error)?
            }
            Step::RemoveFiles(_) => {}
        }
        Ok(())
    }

    fn start_primary(&mut self, record: &WorkloadRecord, process: &ReplicaProcess, number: u64) -> Result<(), Error> {
        let (state, mut spec) = (&record.state, record.spec.clone());
        let latest_claim = self.store.latest_claim(&state.name.0).map_err(store_unavailable)?;
        if replica_id::claim_state(latest_claim.as_ref(), state, &self.config.name, || false) != ClaimState::Unclaimed {
            spec.machine.clear_snapshot();
        }
        process.prepare_directory(record.id, None).map_err(to_api_error)?;
        // Refuse to start if a file is missing, because the replica would create an empty volume in its place.
        if let Some(file) = records::local_files(&spec).iter().find(|file| !record.has_file(process.directory(), file))
        {
            let cause = format!("{} is missing or has the wrong size", process.directory().join(file).display());
            return process.record_start_failure(number, cause).map_err(to_api_error);
        }
        // Release a claim held by a dead process of this host or by a removed workload. No backup can take over after
        // that.
        if let Some(claim) = latest_claim.filter(|claim| !claim.is_tombstone()) {
            let is_dead = |id: ReplicaId| {
                id.belongs_to_removed_workload(state) || id.host == self.config.name && process.is_dead()
            };
            if !ReplicaId::from_claim(&claim).is_some_and(is_dead)
                || self.store.retire(&state.name.0, claim.generation, &claim.holder).map_err(store_unavailable)?
                    != Decision::Won
            {
                return Ok(());
            }
        }
        let role: &[&str] = if state.awaits_backup && state.requirements.needs_backup {
            &["primary", "--await-backup"]
        } else {
            &["primary"]
        };
        self.spawn(record, spec, process, number, role)
    }

    /// Starts `pollux replica`. `role` is the value of `--role` and the flags of that role.
    fn spawn(
        &self,
        record: &WorkloadRecord,
        spec: Spec,
        process: &ReplicaProcess,
        number: u64,
        role: &[&str],
    ) -> Result<(), Error> {
        let Attachment { mut spec, args } = match self.network.attach(record, spec) {
            Ok(attachment) => attachment,
            Err(error) => return process.record_start_failure(number, error.message).map_err(to_api_error),
        };
        // Add the host's name, because several hosts may share the history directory.
        spec.history.iter_mut().for_each(|history| history.dir.push(&self.config.name.0));
        let (directory, text) = (process.directory(), spec.to_toml()?);
        let file = directory.join("spec.toml");
        // The binary may have been replaced by an upgrade; this path still names the running build.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("pollux").args(["replica", "--role"]).args(role).args(args).arg("--spec").arg(&file);
        command.args([
            "--store",
            &self.config.store,
            "--id",
            &ReplicaId { host: self.config.name.clone(), number }.to_string(),
        ]);
        command.arg("--socket").arg(process.socket()).arg("--state-dir").arg(directory);
        command.arg("--trust").arg(self.dir.trust().directory());
        pollux_fs::replace(&file, 0o600, text.as_bytes())
            .and_then(|()| process.start(number, command))
            .map(drop)
            .map_err(|error| Error::new(ErrorCode::Failed, format!("cannot start a replica: {error}")))
    }
}

/// Sends a primary the settings that can change at run time. A refused request is repeated in the next iteration.
fn apply_settings(process: &ReplicaProcess, spec: &Spec, status: &ReplicaStatus) {
    let strategy = spec.protection.strategy().with_defaults();
    let request = match status.protection {
        ProtectionState::AwaitingBackup if spec.protection.enabled != Some(true) => ReplicaRequest::Unprotect,
        _ if status.strategy != strategy => ReplicaRequest::SetStrategy { strategy },
        _ => return,
    };
    if status.role.is_primary()
        && let Err(error) = process.call(request)
    {
        tracing::debug!(workload = status.name, "{}", error.message);
    }
}

/// Fetches a boot file of `bytes` bytes from the daemon at `from`. A partial file is never visible.
fn fetch_boot_file(dir: &HostDir, from: &str, name: &WorkloadName, file: &Path, bytes: u64) -> io::Result<()> {
    let request = Request::File { name: name.0.clone(), file: file.to_string_lossy().into_owned() };
    let mut reader = BufReader::new(remote::send(dir, from, &request)?);
    let wrong_size = || io::Error::new(io::ErrorKind::InvalidData, format!("{from} has not sent {bytes} bytes"));
    if remote::receive(&mut reader)? != (Response::File { bytes }) {
        return Err(wrong_size());
    }
    pollux_fs::replace_with(&dir.replica(name).directory().join(file), 0o600, |copy| {
        if io::copy(&mut reader.take(bytes), copy)? == bytes { Ok(()) } else { Err(wrong_size()) }
    })
}

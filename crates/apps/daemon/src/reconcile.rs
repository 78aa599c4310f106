//! The reconcile loop: observes the local replicas, reads the cluster's shared store, writes this host's report, and
//! executes the steps that the reconciler returns.
//!
//! A *claim* is the record in the store that makes a process the primary of a workload.
//!
//! A running workload does not depend on this loop, so a daemon can hang or restart at any time.

mod boot_scrub;
mod fallback;
pub(crate) mod fitness;
pub(crate) mod health;
pub(crate) mod heartbeats;
mod http_check;
mod limit_events;
mod local;
mod observers;
pub(crate) mod report;
mod steps;
mod volume_steps;
pub(crate) mod watch;

use crate::host::config::{Config, HostDir};
use crate::host::facts::host_facts;
use crate::host::liveness::HEARTBEAT_TIMEOUT;
use crate::host::revocations::Revocations;
use crate::host::{files, members};
use crate::network::Network;
use crate::state::{ClusterSnapshot, FailedStoreMove, READ_TIMEOUT, SharedState, Wakeup};
use crate::store::record_key::RecordKey;
use crate::store::records::{self, ClusterRecords, Store, WorkloadRecord, store_unavailable};
use crate::store::{events, replica_id};
use crate::store_mover::{self, StoreMover};
use heartbeats::Heartbeats;
use limit_events::LimitEvents;
use local::LocalReplica;
use pollux_api::{Error, ErrorCode};
use pollux_arbiter::kv::Revision;
use pollux_cluster::{
    ClaimState, ClusterView, DesiredState, Event, EventKind, Host, HostName, HostReport, OperationNumber, Reconciler,
    ReplicaState, StoreAge, WorkloadName,
};
use pollux_replica::error_line;
use report::Written;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use volume_steps::VolumeWork;

/// How often the reconciler's timers are checked: for [`BUSY_PERIOD`] after a change, and otherwise.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const BUSY_PERIOD: Duration = Duration::from_secs(3);
/// The pause after each iteration, per member. It keeps the load on the store independent of the cluster's size.
const PAUSE_PER_HOST: Duration = Duration::from_millis(5);
/// How much of these pauses a quiet period makes up for, so that the few steps of one request follow each other at once.
const MAX_PAUSE_CREDIT: Duration = Duration::from_millis(250);
const ERROR_PAUSE: Duration = Duration::from_millis(200);
/// How often the store and all directories are read even if no change was reported.
const RESCAN_INTERVAL: Duration = Duration::from_secs(30);
/// How long the claim of a workload that should run is cached. No record or report shows that an operator has released
/// it.
const CLAIM_MAX_AGE: Duration = Duration::from_secs(2);
/// The pause between two attempts to move the store to the same host.
const STORE_MOVE_PAUSE: Duration = Duration::from_secs(5);

/// The parts of the daemon that have threads of their own, and that the loop instructs.
pub(crate) struct Services {
    pub(crate) network: Network,
    pub(crate) heartbeats: Heartbeats,
    pub(crate) store_mover: StoreMover,
}

/// A claim, with the revision of the record and the state of the replicas at the time at which it was read.
#[derive(Debug)]
struct CachedClaim {
    claim: ClaimState,
    context: (Revision, Vec<(OperationNumber, ReplicaState)>),
    read_at: Instant,
}

#[derive(Debug)]
pub(crate) struct Daemon<S> {
    pub(crate) config: Config,
    pub(crate) dir: HostDir,
    pub(crate) store: S,
    pub(crate) key: RecordKey,
    pub(crate) shared: SharedState,
    revocations: Revocations,
    pub(crate) network: Network,
    heartbeats: Heartbeats,
    store_mover: StoreMover,
    pub(crate) reconciler: Reconciler,
    pub(crate) records: ClusterRecords,
    pub(crate) view: ClusterView,
    pub(crate) replicas: BTreeMap<WorkloadName, LocalReplica>,
    /// The parts of this host's report that rarely change.
    pub(crate) facts: HostReport,
    pub(crate) written: Written,
    started: Instant,
    alive: BTreeSet<HostName>,
    claims: BTreeMap<WorkloadName, CachedClaim>,
    /// The host records whose keys are in the trust directory.
    trusted_hosts: Vec<Host>,
    /// Why the trust directory could not be updated, so that it is logged once.
    trust_error: Option<String>,
    limit_events: LimitEvents,
    volume_work: VolumeWork,
}

impl<S: Store> Daemon<S> {
    pub(crate) fn new(
        config: Config,
        dir: HostDir,
        store: S,
        key: RecordKey,
        shared: SharedState,
        Services { network, heartbeats, store_mover }: Services,
    ) -> Self {
        Self {
            revocations: Revocations::load(&dir),
            reconciler: Reconciler::new(config.name.clone()),
            facts: host_facts(&config),
            written: Written::load(&dir, store.id().to_string()),
            started: Instant::now(),
            alive: BTreeSet::from([config.name.clone()]),
            config,
            dir,
            store,
            key,
            shared,
            network,
            heartbeats,
            store_mover,
            records: Default::default(),
            view: Default::default(),
            replicas: Default::default(),
            claims: Default::default(),
            trusted_hosts: Default::default(),
            trust_error: Default::default(),
            limit_events: Default::default(),
            volume_work: Default::default(),
        }
    }

    pub(crate) fn run(mut self) -> ! {
        let mut last_error = None;
        let mut changed_at = Instant::now();
        let mut rescanned_at = None::<Instant>;
        let mut credit = Duration::ZERO;
        loop {
            let interval = if changed_at.elapsed() < BUSY_PERIOD { BUSY_INTERVAL } else { IDLE_INTERVAL };
            let idle_since = Instant::now();
            let mut wakeup =
                self.shared.wait_for_wakeup(if rescanned_at.is_some() { interval } else { Duration::ZERO });
            let started_at = Instant::now();
            let runners = pollux_native::runner::RunnerStore::get().list();
            wakeup.must_read_store |= runners != self.facts.runners;
            self.facts.runners = runners;
            // `pollux volume rm` may have deleted one.
            self.facts.set_aside.retain(|copy| std::path::Path::new(&copy.directory).exists());
            if wakeup.must_read_store || !wakeup.replicas.is_empty() {
                changed_at = started_at;
            }
            if rescanned_at.is_none_or(|at| at.elapsed() > RESCAN_INTERVAL) {
                rescanned_at = Some(started_at);
                wakeup.must_read_store = true;
                wakeup.replicas.extend(self.replicas.keys().cloned());
                self.facts.set_aside = self.dir.list_set_aside();
                self.dir.remove_unused_images(&self.shared.space);
                files::rotate_log(&self.dir.path().join("log"));
            }
            match self.reconcile(wakeup, started_at) {
                Ok(()) => last_error = None,
                Err(error) => {
                    if last_error.as_ref() != Some(&error) {
                        tracing::warn!("{}; the workloads on this host keep running", error.to_line());
                    }
                    last_error = Some(error.clone());
                    self.shared.update(|state| {
                        state.snapshot.error = Some(error);
                        state.snapshot.started_at = Some(started_at);
                    });
                    // The store may be restored before it responds again.
                    self.reconciler = Reconciler::new(self.config.name.clone());
                    rescanned_at = None;
                    self.claims.clear();
                    for local in self.replicas.values_mut() {
                        local.claim_check = None;
                    }
                    self.stop_refused_programs();
                    std::thread::sleep(ERROR_PAUSE);
                }
            }
            let pause = PAUSE_PER_HOST * self.view.hosts.len().min(100) as u32;
            credit = MAX_PAUSE_CREDIT.min(credit + (started_at - idle_since));
            std::thread::sleep(pause.saturating_sub(credit));
            credit = credit.saturating_sub(pause);
        }
    }

    fn reconcile(&mut self, mut wakeup: Wakeup, started_at: Instant) -> Result<(), Error> {
        let mut previously_alive = None;
        if let Some(mut alive) = wakeup.alive {
            alive.insert(self.config.name.clone());
            previously_alive = Some(std::mem::replace(&mut self.alive, alive));
        }
        let is_report_due = self.shared.lock().liveness.is_report_due(started_at);
        // A report that is written into a restored store would hide the restore.
        let must_read =
            wakeup.must_read_store || !wakeup.replicas.is_empty() || previously_alive.is_some() || is_report_due;
        if must_read {
            wakeup.replicas.extend(self.read_store()?);
        }
        let unwatched = self.replicas.iter().filter(|(_, local)| local.needs_observation());
        wakeup.replicas.extend(unwatched.map(|(name, _)| name.clone()));
        self.observe_replicas(&wakeup.replicas);
        if must_read {
            self.check_claims()?;
        }
        let has_written = self.write_report(is_report_due)?;
        if has_written || must_read {
            self.view = self.records.to_view();
            self.view.alive.clone_from(&self.alive);
            self.view.heard = self.shared.lock().evidence(&self.config.name);
            self.view.store_host = self.store_mover.store_host();
            self.view.index();
        }
        self.read_claims()?;
        if must_read {
            let view = Arc::new(self.view.clone());
            let records = Arc::new(self.records.clone());
            self.shared.update(|state| {
                state.snapshot = ClusterSnapshot { view, records, error: None, started_at: Some(started_at) };
                state.read_at = Some(started_at);
            });
        }
        // A removed host must not start a workload from disks that the cluster has abandoned.
        if !self.view.hosts.contains_key(&self.config.name) {
            return Ok(());
        }
        if let Some(previous) = previously_alive {
            self.log_host_changes(&previous)?;
        }
        if self.hand_over_store() {
            return Ok(());
        }
        self.apply_settings();
        self.enable_default_protection()?;
        self.reconciler.observe(self.started.elapsed(), &self.view);
        self.execute_volume_steps(must_read || !wakeup.replicas.is_empty())?;
        self.execute_steps()?;
        self.fetch_files();
        self.scrub_boot_files();
        self.fall_back_after_divergence()?;
        self.log_adapted_strategies()?;
        self.update_observers();
        self.log_limits()
    }

    /// Moves the built-in store away before any replica, if this host is about to go down. Returns whether it has moved.
    fn hand_over_store(&mut self) -> bool {
        if self.view.store_host.as_ref() != Some(&self.config.name) {
            return false;
        }
        let Some(successor) = self.view.store_successor() else { return false };
        let failure = self.shared.lock().failed_store_move.clone();
        if failure.is_some_and(|failure| failure.to == *successor && failure.at.elapsed() < STORE_MOVE_PAUSE) {
            return false;
        }
        let url = store_mover::built_in_url(successor, &self.view.hosts[successor].address);
        let Err(error) = url.and_then(|url| self.store_mover.move_to(&url)) else {
            self.shared.lock().failed_store_move = None;
            return true;
        };
        tracing::warn!("{}", error.to_line());
        let failure = FailedStoreMove { to: successor.clone(), error, at: Instant::now() };
        self.shared.lock().failed_store_move = Some(failure);
        false
    }

    /// Protects the workloads that were created while this host was the only one, unless an operator has decided.
    fn enable_default_protection(&mut self) -> Result<(), Error> {
        if self.view.hosts.keys().filter(|host| self.view.is_alive(host)).count() < 2 {
            return Ok(());
        }
        let is_undecided = |record: &&WorkloadRecord| record.spec.protection.enabled.is_none();
        for record in self.records.known_workloads().filter(is_undecided) {
            if record.state.home != self.config.name || record.state.requested.desired == DesiredState::Deleted {
                continue;
            }
            records::modify_workload(&mut self.store, &self.key, &record.state.name.0, |record| {
                let previous = record.previous.as_mut().map(|previous| &mut previous.spec);
                for spec in previous.into_iter().chain([&mut record.spec]) {
                    if spec.protection.enabled.is_none() {
                        spec.protection.enabled = Some(true);
                        spec.protection.enabled = Some(spec.validate_managed().is_ok());
                    }
                }
                Ok(())
            })?;
            self.shared.notify_store_changed();
        }
        Ok(())
    }

    fn refresh_records(&mut self) -> Result<(), Error> {
        if let Err(error) = self.records.refresh(&mut self.store, &self.key) {
            self.revocations.filter(&mut self.records);
            self.shared.lock().tokens.retain(|token| self.records.tokens.contains_key(&token.info.name));
            return Err(error);
        }
        self.revocations.reconcile(&mut self.records, &mut self.store, &self.key);
        self.shared.lock().tokens = self.records.tokens.values().map(|(_, token)| token.clone()).collect();
        Ok(())
    }

    /// Reads the records. Returns the local workloads that must be observed again.
    fn read_store(&mut self) -> Result<BTreeSet<WorkloadName>, Error> {
        let version =
            |daemon: &Self, name: &WorkloadName| daemon.records.workloads.get(name).map(|(entry, _)| entry.revision);
        let before: BTreeMap<_, _> = self.replicas.keys().map(|name| (name.clone(), version(self, name))).collect();
        let reports = self.records.reports.iter();
        let sequences: BTreeMap<_, _> = reports.map(|(host, (_, report))| (host.clone(), report.sequence)).collect();
        self.refresh_records()?;
        for (host, (_, report)) in &self.records.reports {
            if sequences.get(host).is_some_and(|old| *old < report.sequence) {
                self.shared.lock().liveness.record_report(host, Instant::now());
            }
        }
        self.check_clone()?;
        self.check_rollback()?;
        let age = self.repair_store()?;
        let is_restored = age == StoreAge::BeforeReport;
        if age != StoreAge::Current {
            self.refresh_records()?;
            self.reconciler = Reconciler::new(self.config.name.clone());
            self.claims.clear();
        }
        // An attacker may have replaced a record again since the repair.
        self.records.hosts = self.written.accept_hosts(&self.records.hosts);
        self.update_trust(&self.records.hosts.clone());
        let is_leaving = self.shared.lock().is_leaving;
        // With the report of its last shutdown, this host must not seem up. Another host that shuts down now would take it
        // for one that does so too, and not wait for it.
        if !is_leaving && self.records.reports.get(&self.config.name).is_some_and(|(_, report)| report.is_leaving) {
            self.shared.notify_store_changed();
        } else {
            self.heartbeats.set_members(&self.records.hosts);
        }
        self.network.reconcile(&self.records, &self.alive, is_leaving);
        let names = self.dir.list_workloads().unwrap_or_default().into_iter().chain(self.replicas.keys().cloned());
        Ok(names.filter(|name| is_restored || before.get(name) != Some(&version(self, name))).collect())
    }

    fn execute_steps(&mut self) -> Result<(), Error> {
        for name in self.view.workloads.keys().cloned().collect::<Vec<_>>() {
            let Some(step) = self.reconciler.next_step(&self.view, &self.view.workloads[&name]) else { continue };
            tracing::debug!(workload = %name, ?step, "executing a step");
            match self.execute(&name, step) {
                Err(error) if error.code == ErrorCode::StoreUnavailable => return Err(error),
                Err(error) => tracing::warn!(workload = %name, "{}", error.to_line()),
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Makes the next iteration read the claim of `name` again.
    pub(crate) fn forget_claim(&mut self, name: &WorkloadName) {
        self.claims.remove(name);
        self.shared.notify_store_changed();
    }

    /// Publishes this host's key and address, and trusts the members' keys. A failure here does not stop the loop.
    fn update_trust(&mut self, hosts: &[Host]) {
        let trust = self.dir.trust();
        let local_record = hosts.iter().find(|host| host.name == self.config.name);
        if let Some(local_record) = local_record
            && let Err(error) = members::update_own_record(
                &trust,
                &self.config.address,
                self.config.rack.as_deref(),
                &mut self.store,
                local_record,
            )
        {
            tracing::warn!(error = %error_line(&error), "cannot publish this host's key and address");
        }
        if self.trusted_hosts == hosts {
            return;
        }
        let error = members::trust_hosts(&trust, hosts).err().map(|error| error_line(&error));
        match &error {
            None => self.trusted_hosts = hosts.to_vec(),
            Some(cause) if self.trust_error != error => {
                tracing::warn!(cause, "cannot store the other hosts' keys")
            }
            Some(_) => {}
        }
        self.trust_error = error;
    }

    /// Logs events for hosts that go down or come up. Only the first host that was up before and after does this.
    fn log_host_changes(&mut self, previously_alive: &BTreeSet<HostName>) -> Result<(), Error> {
        let first_host = self.alive.intersection(previously_alive).next();
        // A daemon that has just started sees every host for the first time.
        if first_host != Some(&self.config.name) || self.started.elapsed() < HEARTBEAT_TIMEOUT {
            return Ok(());
        }
        let down = previously_alive.difference(&self.alive).map(|host| (host, EventKind::HostDown, "down"));
        let up = self.alive.difference(previously_alive).map(|host| (host, EventKind::HostUp, "up"));
        for (host, kind, state) in down.chain(up).filter(|(host, ..)| self.view.hosts.contains_key(host)) {
            events::log(&mut self.store, &host.0, &Event::new(kind, format!("{host} is {state}")))?;
        }
        Ok(())
    }

    fn log_limits(&mut self) -> Result<(), Error> {
        self.limit_events.retain(|name| self.replicas.contains_key(name));
        for (name, local) in &self.replicas {
            if let Some(status) = &local.status {
                let log = |event| events::log(&mut self.store, &name.0, &event);
                self.limit_events.update(name, status, self.started.elapsed(), log)?;
            }
        }
        Ok(())
    }

    /// Reads the newest claim of each workload that has no visible primary, unless nothing about it has changed.
    fn read_claims(&mut self) -> Result<(), Error> {
        let mut previous = std::mem::take(&mut self.claims);
        for (name, (entry, stored)) in
            self.records.workloads.iter().filter(|(name, _)| self.view.primary_host(name).is_none())
        {
            let state = stored.view_state();
            let replicas = self.view.last_reports(name).map(|(_, replica)| (replica.number, replica.state.clone()));
            let context = (entry.revision, replicas.collect());
            let read_at = Instant::now();
            let is_settled = |cached: &CachedClaim| {
                // A recovery writes the record before the claim.
                let is_recovering = cached.claim.generation < state.recovered_generation;
                state.requested.desired != DesiredState::Running && !cached.claim.is_held && !is_recovering
            };
            let is_current = |cached: &CachedClaim| {
                cached.context == context && (is_settled(cached) || cached.read_at.elapsed() < CLAIM_MAX_AGE)
            };
            let cached = match previous.remove(name).filter(is_current) {
                Some(cached) => cached,
                None => match self.store.latest_claim(&name.0) {
                    Ok(latest) => {
                        CachedClaim { claim: replica_id::claim_state(latest.as_ref(), &state), context, read_at }
                    }
                    // An unreadable claim affects one workload; a store that hangs affects all.
                    Err(error) if read_at.elapsed() < READ_TIMEOUT / 2 => {
                        tracing::debug!(workload = %name, %error, "cannot read the newest claim");
                        continue;
                    }
                    Err(error) => return Err(store_unavailable(error)),
                },
            };
            self.claims.insert(name.clone(), cached);
        }
        self.view.claims = self.claims.iter().map(|(name, cached)| (name.clone(), cached.claim.clone())).collect();
        Ok(())
    }
}

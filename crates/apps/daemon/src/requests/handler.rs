//! What the requests of the HTTP API do.
//!
//! A request that changes something writes the desired state to the store and returns. The hosts then converge on it, so
//! every request is safe at any moment, and a client that wants the result waits for its job.

use crate::host::cleanup::warn_unless_missing;
use crate::host::config::{Config, HostDir};
use crate::host::space::SpaceRequest;
use crate::requests::info;
use crate::requests::jobs::{Goal, Jobs, Undo};
use crate::requests::upload::{Upload, missing_file_error};
use crate::state::{ClusterSnapshot, SharedState};
use crate::store::events;
use crate::store::record_key::RecordKey;
use crate::store::records::{self, Store, StoredWorkload, WorkloadRecord};
use crate::store::replica_id::ReplicaId;
use crate::store::sizes;
use crate::store::volumes;
use crate::store_mover::{StoreMover, built_in_url};
use pollux_api::spec::{Console, Machine, Strategy};
use pollux_api::{Error, ErrorCode, HostList, Interval, Job, Side, Spec, StoreMoveRequest, Task};
use pollux_cluster::{
    ClusterView, DesiredState, DiskVersion, Event, EventKind, HostName, OperationNumber, RECORD_FORMAT, Requested,
    StoreStatus, TaskKind, WorkloadState,
};
use pollux_replica::ErrorExt;
use pollux_store::StoreUrl;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The longest path of a Unix socket, in bytes (unix(7)).
const SOCKET_PATH_MAX: usize = 107;
/// How long the condition of the store's servers is cached. Asking a server that is down takes most of a second.
const STORE_STATUS_MAX_AGE: Duration = Duration::from_secs(2);
/// How long a request waits until the volumes of a stopped workload are attached, and its hosts have reported them.
const VOLUME_TIMEOUT: Duration = Duration::from_secs(5);
const VOLUME_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Debug)]
pub(crate) struct Handler<S> {
    pub(crate) config: Config,
    pub(crate) dir: HostDir,
    pub(crate) store: S,
    pub(crate) key: RecordKey,
    pub(crate) shared: SharedState,
    pub(crate) jobs: Jobs,
    pub(crate) store_mover: StoreMover,
    /// The last known condition of the store's servers, and when it was requested.
    pub(crate) store_status: Arc<Mutex<Option<(Instant, StoreStatus)>>>,
}

/// What a start does to a workload that already runs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum IfRunning {
    Keep,
    /// It is stopped first. Without a timeout, that of its specification applies.
    Restart {
        stop_timeout: Option<Interval>,
    },
}

pub(crate) fn wrong_state(message: String) -> Error {
    Error::new(ErrorCode::WrongState, message)
}

/// Returns a workload's record. Fails with `Unsupported` if a newer version has written it.
pub(crate) fn find_record<'a>(snapshot: &'a ClusterSnapshot, name: &str) -> Result<&'a WorkloadRecord, Error> {
    find_record_of_any_version(snapshot, name)?.require_known("use")
}

pub(crate) fn find_record_of_any_version<'a>(
    snapshot: &'a ClusterSnapshot,
    name: &str,
) -> Result<&'a StoredWorkload, Error> {
    snapshot.records.workload(&records::name(name)?).ok_or_else(|| records::not_found(name))
}

pub(crate) fn require_known_host(view: &ClusterView, host: &HostName) -> Result<(), Error> {
    let unknown = || {
        Error::new(ErrorCode::NotFound, format!("cannot find host {:?}", host.0))
            .hint("`pollux cluster hosts` lists the hosts")
    };
    view.hosts.get(host).map(drop).ok_or_else(unknown)
}

impl<S: Store> Handler<S> {
    pub(crate) fn hosts(&mut self) -> HostList {
        let view = self.current_view().map(|(view, _)| view);
        let stale = view.as_ref().map_or_else(|error| Some(error.to_line()), |view| view.store.fault.clone());
        let hosts = view.iter().flat_map(|view| view.hosts.values().map(|host| info::host(view, host))).collect();
        let age_ms = self.shared.lock().read_at.map_or(0, |at| at.elapsed().as_millis() as u64);
        HostList { local: self.config.name.clone(), hosts, stale, age_ms }
    }

    pub(crate) fn set_draining(&mut self, host: &HostName, is_draining: bool) -> Result<(), Error> {
        require_known_host(&self.shared.wait_fresh()?.view, host)?;
        records::modify_host(&mut self.store, host, |host| host.draining = is_draining)
    }

    pub(crate) fn remove_host(&mut self, host: &HostName, force: bool) -> Result<(), Error> {
        let snapshot = self.shared.wait_fresh()?;
        check_removable(&snapshot.view, host, force)?;
        records::modify_host(&mut self.store, host, |host| host.is_removed = true)
    }

    /// Moves the store, and returns its URL.
    pub(crate) fn move_store(&mut self, request: &StoreMoveRequest) -> Result<String, Error> {
        let url = request.to.as_deref().map(|to| self.store_target(to)).transpose()?;
        match (&request.off_hosts, url) {
            (Some(off_hosts), url) => self.store_mover.force_to(url.as_ref(), off_hosts)?,
            (None, Some(url)) => self.store_mover.move_to(&url)?,
            (None, None) => self.store_mover.move_to(&built_in_url(&self.config.name, &self.config.address)?)?,
        }
        *self.store_status.lock().unwrap_or_else(PoisonError::into_inner) = None;
        Ok(self.store_mover.location().url)
    }

    /// Returns the URL that [`StoreMoveRequest::to`] stands for.
    fn store_target(&self, to: &str) -> Result<StoreUrl, Error> {
        let host = HostName(to.into());
        if host == self.config.name {
            return built_in_url(&host, &self.config.address);
        }
        let invalid = |cause: String| Error::new(ErrorCode::InvalidArgument, format!("cannot move the store: {cause}"));
        match to.parse().map_err(|error| invalid(format!("{error}")))? {
            StoreUrl::Directory(path) if path.is_relative() => {
                let view = self.shared.wait_fresh_or_stale().view;
                let hint = "`pollux cluster hosts` lists the hosts; a directory needs a slash";
                require_known_host(&view, &host).map_err(|error| error.hint(hint))?;
                if view.is_draining(&host) {
                    let error = wrong_state(format!("cannot move the store: {host} is drained"));
                    return Err(error.hint(format!("run `pollux cluster drain {host} --undo` first")));
                }
                built_in_url(&host, &view.hosts[&host].address)
            }
            StoreUrl::Host { name, .. } => Err(invalid(format!("name the host as {name}"))),
            url => Ok(url),
        }
    }

    /// Returns the current view, with the condition of the store. If the store fails, the view is the last one that was
    /// read, and says so.
    pub(crate) fn current_view(&mut self) -> Result<(ClusterView, ClusterSnapshot), Error> {
        let snapshot = self.shared.wait_fresh_or_stale();
        let mut view = ClusterView::clone(&snapshot.view);
        view.store_host = self.store_mover.store_host();
        if let Some(error) = snapshot.error.clone()
            && snapshot.records.hosts.is_empty()
        {
            return Err(Error { hint: error.hint.clone().or(Some(self.store_mover.hint())), ..error });
        }
        // The reconcile loop may be blocked, or unable to read the store.
        let heard = self.shared.lock().evidence(&self.config.name);
        if heard != view.heard {
            view.heard = heard;
            view.index();
        }
        let mut cached = self.store_status.lock().unwrap_or_else(PoisonError::into_inner);
        cached.take_if(|(at, _)| at.elapsed() > STORE_STATUS_MAX_AGE);
        view.store = match &snapshot.error {
            Some(error) => StoreStatus { fault: Some(error.message.clone()), members: Vec::new() },
            None => {
                cached.get_or_insert_with(|| (Instant::now(), info::store_status(&view, self.store.health()))).1.clone()
            }
        };
        Ok((view, snapshot))
    }

    /// Applies an operator's change to the state of a workload that is not being removed.
    pub(crate) fn change_state<O>(
        &mut self,
        name: &str,
        snapshot: &ClusterSnapshot,
        mut change: impl FnMut(&mut WorkloadState) -> Result<O, Error>,
    ) -> Result<O, Error> {
        records::modify_workload(&mut self.store, &self.key, name, |WorkloadRecord { state, .. }| {
            if state.requested.desired == DesiredState::Deleted {
                return Err(wrong_state(format!("cannot change {name}: it is being removed")));
            }
            *state = snapshot.view.with_current_number(state);
            change(state)
        })
    }

    /// Starts or restarts a workload.
    pub(crate) fn start(&mut self, name: &str, if_running: IfRunning) -> Result<Job, Error> {
        let is_restart = matches!(if_running, IfRunning::Restart { .. });
        let snapshot = self.shared.wait_fresh()?;
        let is_running = snapshot.view.primary_host(&records::name(name)?).is_some();
        if let Some(record) = snapshot.records.known_workload(&records::name(name)?)
            && record.state.requested.desired == DesiredState::Stopped
        {
            self.check_stopped_ports(&record.spec).map_err(|error| error.context(format!("cannot start {name}")))?;
        }
        let was_stopped = self.change_state(name, &snapshot, |state| {
            let was_stopped = state.requested.desired == DesiredState::Stopped;
            // A start also ends the back-off of a pending restart.
            let is_delayed = !is_running && state.phase.start().is_some() && state.recent_failures > 0;
            if is_restart || was_stopped || is_delayed {
                state.request_start();
            }
            if let IfRunning::Restart { stop_timeout } = if_running {
                state.requested.stop_timeout_ms = stop_timeout.map(|timeout| timeout.0.as_millis() as u64);
            }
            Ok(was_stopped)
        })?;
        let action = if is_restart { "restart" } else { "start" };
        Ok(self.jobs.submit(action, name, Goal::Started, was_stopped.then_some(Undo::Start)))
    }

    pub(crate) fn stop(&mut self, name: &str, timeout: Option<Interval>) -> Result<Job, Error> {
        records::modify_workload(&mut self.store, &self.key, name, |record| {
            record.state.requested.stop_timeout_ms = timeout.map(|timeout| timeout.0.as_millis() as u64);
            record.state.request_stop();
            Ok(())
        })?;
        Ok(self.jobs.submit("stop", name, Goal::Stopped, None))
    }

    /// Returns a current snapshot. If the workload is stopped and its volumes are being exchanged, first waits a moment
    /// for that.
    pub(crate) fn wait_for_volumes(&mut self, name: &str) -> Result<ClusterSnapshot, Error> {
        let started = Instant::now();
        loop {
            let snapshot = self.shared.wait_fresh()?;
            let record = find_record(&snapshot, name)?;
            let host = snapshot.view.disk_host(&record.state);
            let copy = snapshot.view.replica(host, &record.state.name).and_then(|replica| replica.copy.as_ref());
            let versions = copy.map_or(&[][..], |copy| &copy.versions);
            let lacks_volume = !record.state.attached.is_empty() && versions.iter().any(DiskVersion::is_missing);
            let is_reported = versions.len() == record.state.attached.len() && !lacks_volume;
            let is_settled = is_reported && !record.state.needs_volume_exchange();
            let may_settle = record.state.requested.desired == DesiredState::Stopped && snapshot.view.is_alive(host);
            if is_settled || !may_settle || started.elapsed() > VOLUME_TIMEOUT {
                return Ok(snapshot);
            }
            std::thread::sleep(VOLUME_POLL_INTERVAL);
        }
    }

    pub(crate) fn remove(&mut self, name: &str, delete_data: bool) -> Result<Job, Error> {
        let snapshot = self.wait_for_volumes(name)?;
        let state = &find_record(&snapshot, name)?.state;
        let is_running = snapshot.view.primary_host(&state.name).is_some();
        let claim = self.current_claim(state)?;
        let removed = records::modify_workload(&mut self.store, &self.key, name, |record| {
            if is_running || record.state.requested.desired == DesiredState::Running {
                let error = wrong_state(format!("cannot remove {name}: it is not stopped"));
                return Err(error.hint(format!("run `pollux stop {name}` first, or use `pollux rm --force`")));
            }
            if let Err(problem) = snapshot.view.request_removal(&mut record.state, &claim, delete_data) {
                return Err(wrong_state(problem.cause).hint(problem.hint));
            }
            Ok(record.clone())
        })?;
        if delete_data {
            volumes::delete_anonymous(&mut self.store, &self.key, &removed)?;
        }
        Ok(self.jobs.submit("remove", name, Goal::Removed(removed.id), None))
    }

    /// Whether the workload was removed, and only hosts that are down or have a broken disk still have its files.
    /// Its name is then free.
    pub(crate) fn is_gone(&mut self, view: &ClusterView, state: &WorkloadState) -> Result<bool, Error> {
        let mut replicas = view.replicas(&state.name);
        let has_no_replica = replicas.all(|(host, replica)| view.has_broken_disk(host) && !replica.state.has_process());
        let is_removed = state.requested.desired == DesiredState::Deleted && has_no_replica;
        Ok(is_removed && !self.current_claim(state)?.is_held)
    }

    pub(crate) fn protect(&mut self, name: &str, enabled: bool, strategy: Option<Strategy>) -> Result<Job, Error> {
        if strategy.is_some() && self.replica_status(name, Side::Primary).is_ok_and(|status| status.paused) {
            let error = wrong_state(format!("cannot change the strategy of {name}: it is paused"));
            return Err(error.hint("use `pollux unpause`"));
        }
        let was_enabled =
            records::modify_workload(&mut self.store, &self.key, name, |WorkloadRecord { spec, previous, .. }| {
                let was_enabled = spec.protection.enabled.replace(enabled) == Some(true);
                if let Some(strategy) = strategy {
                    spec.protection.set_strategy(strategy);
                }
                // A rollback undoes the last `apply`, and not this command.
                if let Some(previous) = previous {
                    previous.spec.protection.enabled = Some(enabled);
                    if let Some(strategy) = strategy {
                        previous.spec.protection.set_strategy(strategy);
                    }
                }
                Ok(spec.validate_managed().map(|()| was_enabled)?)
            })?;
        let action = if enabled { "protect" } else { "unprotect" };
        let undo = (enabled && !was_enabled).then_some(Undo::Protect);
        Ok(self.jobs.submit(action, name, Goal::Configured, undo))
    }

    /// Fills in the cluster's defaults, and checks the specification against the cluster.
    pub(crate) fn complete_spec(&mut self, snapshot: &ClusterSnapshot, spec: &mut Spec) -> Result<(), Error> {
        // Otherwise the daemon enables it when a second host has joined.
        if snapshot.view.hosts.len() > 1 || spec.protection.backups > 1 {
            spec.protection.enabled.get_or_insert(true);
        }
        spec.console.get_or_insert(Console::Attach);
        spec.add_default_net();
        spec.validate_managed()?;
        if let Machine::Native(native) = &spec.machine {
            // A replica would read these paths on its own host.
            for container in native.all_containers() {
                if let Some(bind) = container.binds.iter().find(|bind| bind.host.archive.is_none()) {
                    return Err(missing_file_error(&bind.host.path));
                }
                let has_program = !container.entrypoint.is_empty() || !container.command.is_empty();
                if has_program && container.rootfs.is_none() {
                    return Err(missing_file_error("rootfs.tar".as_ref()));
                }
            }
        }
        let name = records::name(&spec.name)?;
        let old =
            snapshot.records.known_workload(&name).filter(|old| old.state.requested.desired != DesiredState::Deleted);
        sizes::check_record(spec)?;
        if old.is_none() {
            sizes::check_report(&snapshot.view, &self.config.name, spec)?;
        }
        crate::network::check_health_path(&self.config, spec)?;
        spec.protection.prefer.iter().try_for_each(|host| require_known_host(&snapshot.view, &HostName(host.clone())))
    }

    pub(crate) fn create(&mut self, mut upload: Upload) -> Result<(), Error> {
        upload.spec.validate_managed()?;
        let snapshot = self.shared.wait_fresh()?;
        let name = records::name(&upload.spec.name)?;
        let create_error = |code, cause: &str| Error::new(code, format!("cannot create {name}: {cause}"));
        let is_free = match snapshot.records.workload(&name) {
            Some(StoredWorkload::Known(old)) => self.is_gone(&snapshot.view, &old.state)?,
            Some(StoredWorkload::Newer { .. }) => false,
            None => true,
        };
        if !is_free {
            let error = create_error(ErrorCode::AlreadyExists, "a workload has this name");
            return Err(error.hint("choose another --name, or change the workload with `pollux apply`"));
        }
        self.complete_spec(&snapshot, &mut upload.spec)?;
        let replica = self.dir.replica(&name);
        if replica.socket().with_extension("ports").as_os_str().len() > SOCKET_PATH_MAX {
            let cause = format!("the path {} is too long for a socket", replica.socket().display());
            return Err(create_error(ErrorCode::InvalidSpec, &cause).hint("choose a shorter --name"));
        }
        upload.check_complete()?;
        self.check_new_ports(&snapshot, &upload.spec)
            .map_err(|error| error.context(format!("cannot create {name}")))?;
        let mut spec = upload.spec.clone();
        let volumes = self.plan_volumes(&snapshot, None, &mut spec, Some(&upload))?;
        upload.spec = spec;
        let _space = self.shared.space.reserve(SpaceRequest::new(volumes.gained_bytes), &name.0)?;
        let removed = snapshot.records.known_workload(&name).map(Arc::as_ref);
        self.with_new_volumes(&volumes, |handler| handler.import_workload(upload, volumes.disk_sizes(), removed))?;
        let text = format!("{name} was created on {}", self.config.name);
        events::log(&mut self.store, &name.0, &Event::new(EventKind::Created, text))
    }

    /// Creates the directory and the record of a workload. `removed` is the record that an earlier one has left.
    fn import_workload(
        &mut self,
        upload: Upload,
        disk_sizes: impl Iterator<Item = (std::path::PathBuf, u64)>,
        removed: Option<&WorkloadRecord>,
    ) -> Result<(), Error> {
        let Upload { spec, directory: staged, digests, contents, .. } = upload;
        let name = &spec.name.clone();
        let create_error = |cause: String| Error::new(ErrorCode::Failed, format!("cannot create {name}: {cause}"));
        // Process numbers continue after those of a removed workload with this name, because its primary-election
        // records are still in the store.
        let latest_claim =
            self.store.latest_claim(name).map_err(|error| create_error(error.to_string()).with_hint_of(&error))?;
        let base_number =
            latest_claim.as_ref().and_then(ReplicaId::from_claim).map_or(OperationNumber(0), |id| id.number);
        let base_number = base_number.max(removed.map_or(OperationNumber(0), |removed| removed.state.last_number));
        let state = WorkloadState {
            format: RECORD_FORMAT,
            name: records::name(name)?,
            home: self.config.name.clone(),
            base_number,
            last_number: base_number,
            ended_number: base_number,
            requested: Requested { changed_ms: records::now_ms(), ..Requested::default() },
            ..WorkloadState::default()
        };
        let replica = self.dir.replica(&state.name);
        let io_error = |error: std::io::Error| create_error(error.to_string());
        let mut record = WorkloadRecord::new(state, spec, staged.path(), digests).map_err(io_error)?;
        record.contents = contents;
        record.files.extend(disk_sizes);
        for file in record.digests.keys() {
            _ = self.dir.link_image(&record, staged.path(), file);
        }
        // This lock keeps a concurrent request from mistaking the new directory for that of an earlier workload.
        let _creation = self.shared.locks.creation();
        let is_free = match records::get(&mut self.store, &self.key, name) {
            Ok(StoredWorkload::Known(stored)) => removed.is_some_and(|removed| removed.id == stored.id),
            Ok(StoredWorkload::Newer { .. }) => false,
            Err(error) => error.code == ErrorCode::NotFound,
        };
        if is_free {
            let reservation = crate::network::reserve(&self.store, &self.key, &mut record.spec)?;
            record.address = reservation.address;
            self.dir.add_images(&record, staged.path());
            self.shared.locks.directories().prepare(&record, Some(staged.path())).map_err(io_error)?;
            // On a store error the record may still have been created, so the files must stay.
            if records::create_or_replace_removed(&mut self.store, &self.key, &record)? {
                return Ok(());
            }
            if replica.belongs_to(record.id) {
                warn_unless_missing("remove", replica.directory(), std::fs::remove_dir_all(replica.directory()));
            }
        }
        records::get(&mut self.store, &self.key, name)?;
        Err(Error::new(ErrorCode::AlreadyExists, format!("cannot create {name}: another command has just created it")))
    }

    pub(crate) fn queue_task(&mut self, name: &str, task: &Task) -> Result<Job, Error> {
        let snapshot = self.shared.wait_fresh()?;
        let view = &snapshot.view;
        let workload = &find_record(&snapshot, name)?.state;
        let diagnosis = view.diagnose(workload);
        let wrong_state_error = || Error {
            hint: diagnosis.hint.clone(),
            ..wrong_state(format!("cannot move {name}: it is {}: {}", diagnosis.state, diagnosis.cause))
        };
        let from = view.primary_host(&workload.name).cloned().ok_or_else(wrong_state_error)?;
        match task {
            Task::Migrate { side: Side::Backup, .. } if workload.requirements.backups == 0 => {
                return Err(wrong_state_error());
            }
            Task::Migrate { side: Side::Backup, to } if view.would_undo_backup_move(workload, to) => {
                let error = wrong_state(format!("cannot move the backup of {name} to {to}: it has the store"));
                return Err(error.hint("choose another host, or first run `pollux cluster store move HOST`"));
            }
            Task::Migrate { to, .. } => {
                require_known_host(view, to)?;
                // A migration needs a temporary backup, so the specification must be valid with protection enabled.
                let mut spec = find_record(&snapshot, name)?.spec.clone();
                spec.protection.enabled = Some(true);
                spec.validate_managed()?;
            }
            _ if view.backup_hosts(workload).is_empty() => return Err(wrong_state_error()),
            _ => {}
        }
        let number = self.change_state(name, &snapshot, |state| {
            if let Some(other) = &state.task {
                return Err(wrong_state(format!("cannot move {name}: task {} is in progress", other.number)));
            }
            let from = from.clone();
            let backup_number = state.backups.first().map_or(OperationNumber(0), |backup| backup.number);
            let kind = match task.clone() {
                Task::Switchover => TaskKind::SwitchOver { from },
                Task::Migrate { side: Side::Primary, to } => TaskKind::MovePrimary { to },
                Task::Migrate { side: Side::Backup, to } => TaskKind::MoveBackup { to },
                Task::Kill { side: Side::Primary } => TaskKind::TestFailover { from },
                Task::Kill { side: Side::Backup } => TaskKind::TestBackupLoss { number: backup_number },
            };
            state.is_pinned |= matches!(task, Task::Switchover | Task::Migrate { side: Side::Primary, .. });
            let number = state.allocate_number();
            state.task = Some(pollux_cluster::Task { number, kind });
            Ok(number)
        })?;
        let (action, undo) = match task {
            Task::Switchover => ("switch over", None),
            Task::Migrate { .. } => ("migrate", Some(Undo::Task(number))),
            Task::Kill { .. } => ("test", None),
        };
        Ok(self.jobs.submit(action, name, Goal::Task(number), undo))
    }
}

/// Checks that removing `host` loses no replica or disk. `force` declares that the host will never return.
fn check_removable(view: &ClusterView, host: &HostName, force: bool) -> Result<(), Error> {
    require_known_host(view, host)?;
    let refuse = |cause: String, hint: String| Err(wrong_state(format!("cannot remove {host}: {cause}")).hint(hint));
    let drain_hint = format!("`pollux cluster drain {host}` moves its replicas without loss");
    if view.store_host.as_ref() == Some(host) && view.hosts.len() > 1 {
        return refuse("it has the store".into(), drain_hint.replace("its replicas", "the store and its replicas"));
    }
    if force {
        return if view.is_alive(host) { refuse("it is up".into(), drain_hint) } else { Ok(()) };
    }
    for workload in view.workloads.values().filter(|workload| workload.has_other_format()) {
        // Only the record says whether the workload needs what the host has.
        if view.last_reports(&workload.name).any(|(reporter, _)| reporter == host) {
            return Err(records::newer_record(&format!("remove {host}"), &workload.name.0));
        }
    }
    view.check_host_removal(host).or_else(|problem| refuse(problem.cause, problem.hint))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_cluster::{BackupAssignment, Host, HostReport, ReplicaReport, ReplicaState, WorkloadName};

    fn host(name: &str) -> HostName {
        HostName(name.into())
    }

    /// Returns a cluster in which the workload runs on `a` and is still protected by `b`, while `c` has been chosen for
    /// its next backup.
    fn sample_cluster() -> (ClusterView, WorkloadRecord) {
        let backups = vec![BackupAssignment { host: host("c"), number: OperationNumber(3), address: None }];
        let workload = WorkloadState {
            name: WorkloadName("vm".into()),
            requested: Requested { desired: DesiredState::Running, ..Requested::default() },
            home: host("a"),
            backups,
            ..WorkloadState::default()
        };
        let mut view = ClusterView::default();
        let primary = ReplicaState::Primary {
            slow_backups: Vec::new(),
            generation: pollux_types::Generation(1),
            backups: vec!["b:1".into()],
            join: None,
            failure: None,
        };
        for (name, state) in [
            ("a", primary),
            ("b", ReplicaState::Backup { generation: pollux_types::Generation(1) }),
            ("c", ReplicaState::Absent),
        ] {
            let replica = (workload.name.clone(), ReplicaReport { state, ..ReplicaReport::default() });
            view.hosts.insert(host(name), Host { name: host(name), ..Host::default() });
            view.reports.insert(host(name), HostReport { replicas: [replica].into(), ..HostReport::default() });
            view.alive.insert(host(name));
        }
        view.workloads.insert(workload.name.clone(), workload.clone());
        view.index();
        (view, WorkloadRecord { state: workload, ..WorkloadRecord::default() })
    }

    #[test]
    fn workload_is_on_a_host_until_its_process_exits() {
        let (view, record) = sample_cluster();
        let info = info::workload_info(&view, &record);
        assert_eq!(["a", "b", "c", "d"].map(|name| info.uses_host(&host(name))), [true, true, true, false]);
    }

    #[test]
    fn host_with_newest_disks_needs_force_and_must_be_down() {
        let (mut view, _) = sample_cluster();
        let is_removable =
            |view: &ClusterView| [false, true].map(|force| check_removable(view, &host("a"), force).is_ok());
        assert_eq!(is_removable(&view), [false, false]);
        view.alive.remove(&host("a"));
        assert_eq!(is_removable(&view), [false, true]);
    }
}

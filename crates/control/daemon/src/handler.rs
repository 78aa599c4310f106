//! The requests that a daemon serves on its own socket.
//!
//! A request that changes something writes the desired state to the store and returns. The hosts then converge on it, so
//! every request is safe at any moment, and a client that wants the result polls the workload.

use crate::config::{Config, HostDir};
use crate::forward::{self, Duplex};
use crate::info;
use crate::records::{self, Store, WorkloadRecord};
use crate::replica_id::ReplicaId;
use crate::state::{ClusterSnapshot, ClusterStateCache};
use pollux_api::server::HandlerResult;
use pollux_api::spec::{Console, Strategy};
use pollux_api::{Error, ErrorCode, Interval, ReplicaRequest, Request, Response, Side, Spec, Task};
use pollux_cluster::{
    ClusterView, DesiredState, Event, EventKind, Host, HostName, RECORD_FORMAT, State, TaskKind, WorkloadState,
};
use std::os::unix::net::UnixStream;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The longest path of a Unix socket, in bytes (unix(7)).
const SOCKET_PATH_MAX: usize = 107;

#[derive(Clone, Debug)]
pub(crate) struct Handler<S> {
    pub(crate) config: Config,
    pub(crate) dir: HostDir,
    pub(crate) store: S,
    pub(crate) state_cache: ClusterStateCache,
}

fn wrong_state(message: String) -> Error {
    Error::new(ErrorCode::WrongState, message)
}

fn find_record<'a>(snapshot: &'a ClusterSnapshot, name: &str) -> Result<&'a WorkloadRecord, Error> {
    snapshot.records.get(&records::name(name)?).ok_or_else(|| records::not_found(name))
}

fn require_known_host(view: &ClusterView, host: &HostName) -> Result<(), Error> {
    let unknown = || {
        Error::new(ErrorCode::NotFound, format!("cannot find host {:?}", host.0))
            .hint("`pollux cluster hosts` lists the hosts")
    };
    view.hosts.get(host).map(drop).ok_or_else(unknown)
}

impl<S: Store> Handler<S> {
    pub(crate) fn handle(&mut self, request: Request, client: &UnixStream) -> HandlerResult {
        Ok(Some(match request {
            Request::Replica { ref name, side, .. } => {
                return self.forward(name, side, &request, client).map(|()| None);
            }
            Request::List => {
                let ClusterSnapshot { view, records, .. } = self.state_cache.wait_fresh()?;
                Response::Workloads(records.values().map(|record| info::workload_info(&view, record)).collect())
            }
            Request::Get { name } => {
                let snapshot = self.state_cache.wait_fresh()?;
                Response::Workload(Box::new(info::workload_info(&snapshot.view, find_record(&snapshot, &name)?)))
            }
            Request::Hosts => {
                let ClusterSnapshot { view, error, .. } = self.state_cache.wait_fresh_or_stale();
                let hosts = view.hosts.values().map(|host| info::host(&view, host)).collect();
                Response::Hosts { hosts, stale: error.map(|error| error.message) }
            }
            Request::Events { after } => Response::Events(records::events(&mut self.store, after)?),
            Request::Task { name, task } => Response::Task(self.queue_task(&name, &task)?),
            other => self.handle_mutation(other).map(|()| Response::Ok)?,
        }))
    }

    fn handle_mutation(&mut self, request: Request) -> Result<(), Error> {
        match request {
            Request::Create { spec } => self.create(*spec),
            Request::Start { name } => self.start(&name),
            Request::Stop { name, timeout } => self.stop(&name, timeout),
            Request::Remove { name } => self.remove(&name),
            Request::Protect { name, enabled, strategy } => self.protect(&name, enabled, strategy),
            Request::Drain { host, enabled } => {
                require_known_host(&self.state_cache.wait_fresh()?.view, &host)?;
                records::modify_host(&mut self.store, &host, |host| host.draining = enabled)
            }
            Request::RemoveHost { host, force } => {
                check_removable(&self.state_cache.wait_fresh()?.view, &host, force)?;
                records::modify_host(&mut self.store, &host, |host| host.is_removed = true)
            }
            Request::Shutdown => {
                // Delay the exit so that the response can be sent first. Correctness does not depend on the delay.
                std::thread::spawn(|| {
                    std::thread::sleep(Duration::from_millis(50));
                    std::process::exit(0);
                });
                Ok(())
            }
            _ => Err(Error::new(ErrorCode::InvalidRequest, "a daemon does not serve this request on its socket")),
        }
    }

    fn forward(&self, name: &str, side: Side, request: &Request, client: &dyn Duplex) -> Result<(), Error> {
        let workload = records::name(name)?;
        // A local replica is reached without the store, which may be slow or down.
        let is_local = self.dir.replica(&workload).status().is_ok_and(|status| match side {
            Side::Primary => status.role.is_primary(),
            Side::Backup => status.role == pollux_api::Role::Backup,
        });
        if is_local {
            return forward::to_local(&self.dir, &workload, request, client);
        }
        let snapshot = self.state_cache.wait_fresh_or_stale();
        let state = &find_record(&snapshot, name).map_err(|error| snapshot.error.clone().unwrap_or(error))?.state;
        let is_logs = matches!(request, Request::Replica { request: ReplicaRequest::Logs { .. }, .. });
        let (host, role) = match side {
            Side::Primary => (snapshot.view.primary_host(&workload).or(is_logs.then_some(&state.home)), "primary"),
            Side::Backup => (state.backup.as_ref().map(|backup| &backup.host), "backup"),
        };
        match host.and_then(|host| snapshot.view.hosts.get(host)) {
            Some(Host { name, .. }) if *name == self.config.name => {
                forward::to_local(&self.dir, &workload, request, client)
            }
            Some(host) => forward::to_host(&self.dir, host, request, client),
            None => {
                let diagnosis = snapshot.view.diagnose(state);
                let error = wrong_state(format!(
                    "cannot reach the {role} of {name}: it is {}: {}",
                    diagnosis.state, diagnosis.cause
                ));
                Err(Error { hint: diagnosis.hint, ..error })
            }
        }
    }

    fn start(&mut self, name: &str) -> Result<(), Error> {
        records::modify_workload(&mut self.store, name, |WorkloadRecord { state, .. }| {
            match state.desired {
                DesiredState::Deleted => {
                    return Err(wrong_state(format!("cannot start {name}: it is being removed")));
                }
                DesiredState::Running => {}
                DesiredState::Stopped => {
                    (state.desired, state.note, state.awaits_backup) = (DesiredState::Running, None, true);
                    state.start = Some(state.allocate_number());
                }
            }
            Ok(())
        })
    }

    fn stop(&mut self, name: &str, timeout: Interval) -> Result<(), Error> {
        records::modify_workload(&mut self.store, name, |WorkloadRecord { state, .. }| {
            if state.desired == DesiredState::Running {
                (state.desired, state.note) = (DesiredState::Stopped, Some("an operator has stopped it".into()));
            }
            state.stop_timeout_ms = timeout.0.as_millis() as u64;
            Ok(())
        })
    }

    fn remove(&mut self, name: &str) -> Result<(), Error> {
        let is_running = self.state_cache.wait_fresh()?.view.primary_host(&records::name(name)?).is_some();
        records::modify_workload(&mut self.store, name, |WorkloadRecord { state, .. }| {
            if is_running || state.desired == DesiredState::Running {
                let error = wrong_state(format!("cannot remove {name}: it is not stopped"));
                return Err(error.hint(format!("run `pollux stop {name}` first, or add --force")));
            }
            state.desired = DesiredState::Deleted;
            Ok(())
        })
    }

    fn protect(&mut self, name: &str, enabled: bool, strategy: Option<Strategy>) -> Result<(), Error> {
        records::modify_workload(&mut self.store, name, |WorkloadRecord { spec, .. }| {
            spec.protection.enabled = Some(enabled);
            strategy.into_iter().for_each(|strategy| spec.protection.set_strategy(strategy));
            Ok(spec.validate_managed()?)
        })
    }

    fn create(&mut self, mut spec: Spec) -> Result<(), Error> {
        let ClusterSnapshot { view, records, .. } = self.state_cache.wait_fresh()?;
        spec.protection.enabled.get_or_insert(view.hosts.len() > 1);
        spec.console.get_or_insert(Console::Attach);
        spec.add_default_net();
        spec.validate_managed()?;
        spec.protection.prefer.iter().try_for_each(|host| require_known_host(&view, &HostName(host.clone())))?;
        let name = records::name(&spec.name)?;
        let create_error = |code, cause: &str| Error::new(code, format!("cannot create {name}: {cause}"));
        if records.contains_key(&name) {
            let error = create_error(ErrorCode::AlreadyExists, "a workload has this name");
            return Err(error.hint(format!("choose another --name, or remove the workload with `pollux rm {name}`")));
        }
        let replica = self.dir.replica(&name);
        if replica.socket().with_extension("ports").as_os_str().len() > SOCKET_PATH_MAX {
            let cause = format!("the path {} is too long for a socket", replica.socket().display());
            return Err(create_error(ErrorCode::InvalidSpec, &cause).hint("choose a shorter --name"));
        }
        self.import_workload(&spec)?;
        let text = format!("{name} was created on {}", self.config.name);
        records::log_event(&mut self.store, &name.0, &Event::new(EventKind::Created, text))
    }

    fn import_workload(&mut self, spec: &Spec) -> Result<(), Error> {
        let name = &spec.name;
        let create_error = |cause: String| Error::new(ErrorCode::Failed, format!("cannot create {name}: {cause}"));
        // Process numbers continue after those of a removed workload with this name, because its primary-election
        // records are still in the store.
        let latest_claim = self.store.latest_claim(name).map_err(|error| create_error(error.to_string()))?;
        let base_number = latest_claim.as_ref().and_then(ReplicaId::from_claim).map_or(0, |id| id.number);
        let state = WorkloadState {
            format: RECORD_FORMAT,
            name: records::name(name)?,
            home: self.config.name.clone(),
            base_number,
            last_number: base_number,
            ..WorkloadState::default()
        };
        let (replica, io_error) =
            (self.dir.replica(&state.name), |error: std::io::Error| create_error(error.to_string()));
        let staged = self.dir.create_staging_dir().map_err(io_error)?;
        let spec = pollux_vmm::export_files(spec, staged.path()).map_err(|error| {
            let error = Error::from_chain(error.as_ref());
            Error { message: create_error(error.message).message, ..error }
        })?;
        let mut record = WorkloadRecord::new(state, spec, staged.path()).map_err(io_error)?;
        // Serialise creation. Otherwise a concurrent request would mistake this request's directory for that of an
        // earlier workload.
        static CREATING: Mutex<()> = Mutex::new(());
        let _creating = CREATING.lock().unwrap_or_else(PoisonError::into_inner);
        if records::get(&mut self.store, name).err().map(|error| error.code) == Some(ErrorCode::NotFound) {
            let reservation = crate::network::reserve(&self.store, &mut record.spec)?;
            record.address = reservation.address;
            replica.prepare_directory(record.id, Some(staged.path())).map_err(io_error)?;
            // On a store error the record may still have been created, so the files must stay.
            if records::create_workload(&mut self.store, &record)? {
                return Ok(());
            }
            if replica.belongs_to(record.id) {
                let _ = std::fs::remove_dir_all(replica.directory());
            }
        }
        records::get(&mut self.store, name)?;
        Err(Error::new(ErrorCode::AlreadyExists, format!("cannot create {name}: another command has just created it")))
    }

    fn queue_task(&mut self, name: &str, task: &Task) -> Result<u64, Error> {
        let snapshot = self.state_cache.wait_fresh()?;
        let (view, workload) = (&snapshot.view, &find_record(&snapshot, name)?.state);
        let diagnosis = view.diagnose(workload);
        let wrong_state_error = || Error {
            hint: diagnosis.hint.clone(),
            ..wrong_state(format!("cannot move {name}: it is {}: {}", diagnosis.state, diagnosis.cause))
        };
        let from = view.primary_host(&workload.name).cloned().ok_or_else(wrong_state_error)?;
        match task {
            Task::Migrate { side: Side::Backup, .. } if !workload.requirements.needs_backup => {
                return Err(wrong_state_error());
            }
            Task::Migrate { to, .. } => {
                require_known_host(view, to)?;
                // A migration needs a temporary backup, so the specification must be valid with protection enabled.
                let mut spec = find_record(&snapshot, name)?.spec.clone();
                spec.protection.enabled = Some(true);
                spec.validate_managed()?;
            }
            _ if diagnosis.state != State::Protected => return Err(wrong_state_error()),
            _ => {}
        }
        records::modify_workload(&mut self.store, name, |WorkloadRecord { state, .. }| {
            if let Some(other) = &state.task {
                return Err(wrong_state(format!("cannot move {name}: task {} is in progress", other.number)));
            }
            let (from, backup_number) =
                (from.clone(), state.backup.as_ref().map_or(0, |backup_number| backup_number.number));
            let kind = match task.clone() {
                Task::Switchover => TaskKind::SwitchOver { from },
                Task::Migrate { side: Side::Primary, to } => TaskKind::MovePrimary { to },
                Task::Migrate { side: Side::Backup, to } => TaskKind::MoveBackup { to },
                Task::Kill { side: Side::Primary } => TaskKind::TestFailover { from },
                Task::Kill { side: Side::Backup } => TaskKind::TestBackupLoss { number: backup_number },
            };
            let number = state.allocate_number();
            state.task = Some(pollux_cluster::Task { number, kind });
            Ok(number)
        })
    }
}

/// Checks that removing `host` loses no replica or disk. `force` declares that the host will never return.
fn check_removable(view: &ClusterView, host: &HostName, force: bool) -> Result<(), Error> {
    require_known_host(view, host)?;
    let refuse = |cause: String, hint: String| Err(wrong_state(format!("cannot remove {host}: {cause}")).hint(hint));
    let drain_hint = format!("`pollux cluster drain {host}` moves its replicas without loss");
    if force {
        return if view.is_alive(host) { refuse("it is up".into(), drain_hint) } else { Ok(()) };
    }
    let has_replica = |workload: &&WorkloadState| {
        workload.backup.as_ref().is_some_and(|backup| backup.host == *host)
            || view.primary_host(&workload.name) == Some(host)
    };
    if let Some(workload) = view.workloads.values().find(has_replica) {
        return refuse(format!("{} has a replica there", workload.name), drain_hint);
    }
    match view.workloads.values().find(|workload| workload.home == *host) {
        Some(WorkloadState { name, .. }) => refuse(
            format!("it has the newest disks of {name}"),
            format!(
                "start {name} and drain {host}; if {host} never returns, --force removes it and these disks are lost"
            ),
        ),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_cluster::{BackupAssignment, HostReport, ReplicaReport, ReplicaState, WorkloadName};

    fn host(name: &str) -> HostName {
        HostName(name.into())
    }

    /// Returns a cluster in which the workload runs on `a` and is still protected by `b`, while `c` has been chosen for
    /// its next backup.
    fn sample_cluster() -> (ClusterView, WorkloadRecord) {
        let backup = Some(BackupAssignment { host: host("c"), number: 3, address: None });
        let workload = WorkloadState {
            name: WorkloadName("vm".into()),
            desired: DesiredState::Running,
            home: host("a"),
            backup,
            ..WorkloadState::default()
        };
        let mut view = ClusterView::default();
        let primary = ReplicaState::Primary { generation: 1, backup: Some("b:1".into()), clone: None, failure: None };
        for (name, state) in
            [("a", primary), ("b", ReplicaState::Backup { generation: 1 }), ("c", ReplicaState::Absent)]
        {
            let replica = ReplicaReport { vm: workload.name.clone(), state, ..ReplicaReport::default() };
            view.hosts.insert(host(name), Host { name: host(name), ..Host::default() });
            view.reports.insert(host(name), HostReport { replicas: vec![replica], ..HostReport::default() });
            view.heartbeat_age.insert(host(name), Duration::ZERO);
        }
        view.workloads.insert(workload.name.clone(), workload.clone());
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
        view.heartbeat_age.remove(&host("a"));
        assert_eq!(is_removable(&view), [false, true]);
    }
}

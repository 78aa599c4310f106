//! Routes and serves [`VolumeRequest`]s.
//!
//! | The volume's workload | The request goes to |
//! |---|---|
//! | runs | its primary |
//! | does not run | the host whose copy the next start would use |
//! | does not exist | the host with the best copy of the content |
//!
//! Invariant: a read is of one instant, or fails. [`super::volume_changes`] has the invariants of the changes.

use crate::host::space::SpaceRequest;
use crate::host::volume_copies::{FileId, VOLUME_FILE, create_empty};
use crate::requests::forward::{self, ClientLink, Destination, Duplex};
use crate::requests::handler::{Handler, find_record, require_known_host, wrong_state};
use crate::state::ClusterSnapshot;
use crate::store::records::{self, Store, WorkloadRecord};
use crate::store::{recovery, volumes};
use pollux_api::{
    ChunkWriter, Error, ErrorCode, ReplicaRequest, Request, Response, Side, VolumeRequest, VolumeUsage, wire,
};
use pollux_cluster::{ClusterView, DesiredState, DiskFormat, HostName, VolumeRecord};
use pollux_replica::ErrorExt;
use pollux_storage::resync::session;
use pollux_storage::volume::{Volume, VolumeError};
use pollux_types::Generation;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long the records may take to show a change, and how often that is checked.
pub(super) const RECORD_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const RECORD_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An error of the API, of a volume or of the host. [`Error::from_chain`] keeps its code and its hint.
pub(super) type Result<T, E = Box<dyn std::error::Error>> = std::result::Result<T, E>;

/// A volume of a workload that runs.
struct RunningVolume<'a> {
    workload: &'a str,
    slot: u8,
}

impl<'a> RunningVolume<'a> {
    fn find(snapshot: &'a ClusterSnapshot, name: &str) -> Option<Self> {
        let user = snapshot.records.volume_users().get(name)?.known()?;
        snapshot.view.primary_host(&user.state.name)?;
        // A workload that is being stopped has yet to write its last changes.
        if user.state.requested.desired != DesiredState::Running {
            return None;
        }
        let slot = user.state.attached.iter().position(|attachment| attachment.name == name)?;
        Some(Self { workload: &user.spec.name, slot: slot.try_into().ok()? })
    }

    fn destination(&self, request: VolumeRequest) -> Destination {
        Destination::Replica(Side::Primary, ReplicaRequest::Volume { slot: self.slot, request })
    }
}

/// A volume with which no workload runs.
pub(super) struct IdleVolume {
    pub(super) record: VolumeRecord,
    /// The workload that has it.
    pub(super) user: Option<WorkloadRecord>,
    /// The host that serves the request.
    host: HostName,
}

impl<S: Store> Handler<S> {
    /// Serves `request` for the volume `name`, or relays it.
    pub(crate) fn route_volume(
        &mut self,
        name: &str,
        request: VolumeRequest,
        link: ClientLink,
        client: &dyn Duplex,
    ) -> Result<(), Error> {
        // A primary is reached while the store is down.
        let snapshot = self.shared.wait_fresh_or_stale();
        if snapshot.records.volume(name).is_some_and(|volume| volume.format == DiskFormat::Raw) {
            let error =
                Error::new(ErrorCode::Unsupported, format!("cannot use the files of {name}: it is the disk of a VM"));
            return Err(error.hint("name the VM to `pollux cp`, `pollux snapshot create` or `pollux volume verify`"));
        }
        if let Some(running) = RunningVolume::find(&snapshot, name) {
            return self.serve_running(name, &running, request, link, client);
        }
        let host = self.locate_idle(name, &request)?.host;
        if host == self.config.name {
            return self.serve_idle(name, &request, client);
        }
        let view = self.shared.wait_fresh_or_stale().view;
        require_known_host(&view, &host)?;
        forward::to_host(&self.dir, &view.hosts[&host], &Request::Volume { name: name.into(), request }, client)
    }

    /// Asks the replica or the host that has the volume `name` how full it is.
    pub(crate) fn volume_usage(&self, snapshot: &ClusterSnapshot, name: &str) -> Option<VolumeUsage> {
        let usage = match RunningVolume::find(snapshot, name) {
            Some(running) => {
                self.query(running.workload.into(), |returns| running.destination(VolumeRequest::Usage(returns)))
            }
            None => {
                self.query(name.into(), |returns| Destination::Volume(VolumeRequest::Usage(returns), ClientLink::Local))
            }
        };
        usage.ok()
    }

    fn serve_running(
        &mut self,
        name: &str,
        running: &RunningVolume<'_>,
        request: VolumeRequest,
        link: ClientLink,
        client: &dyn Duplex,
    ) -> Result<(), Error> {
        let needs_copy = match request {
            VolumeRequest::Replace | VolumeRequest::Import { .. } => return Err(not_stopped(name, running.workload)),
            VolumeRequest::Export { .. } => true,
            VolumeRequest::Read => link == ClientLink::Network,
            VolumeRequest::Usage(_) | VolumeRequest::List { .. } | VolumeRequest::Resize { .. } => false,
        };
        if needs_copy {
            return self.serve_from_copy(name, running, &request, client).map_err(|error| storage_error(&*error));
        }
        self.forward(running.workload, Side::Primary, ReplicaRequest::Volume { slot: running.slot, request }, client)
    }

    /// Copies the volume from its primary to this host, and serves `request` from that copy.
    fn serve_from_copy(
        &self,
        name: &str,
        running: &RunningVolume<'_>,
        request: &VolumeRequest,
        client: &dyn Duplex,
    ) -> Result<()> {
        client.disable_timeouts()?;
        let staging = self.dir.create_staging_dir()?;
        let file = staging.path().join(VOLUME_FILE);
        let bytes = self.volume_usage(&self.shared.wait_fresh_or_stale(), name).map_or(0, |usage| usage.on_disk);
        let space = SpaceRequest { bytes, file: Some(file.clone()), workload: None };
        let space = self.shared.space.reserve(space, &format!("a copy of the volume {name}"))?;
        let mut primary = self.open(running.workload.into(), running.destination(VolumeRequest::Read))?;
        wire::send(client, &(), &[])?;
        let to_primary = primary.stream().try_clone()?;
        to_primary.set_read_timeout(None)?;
        session::receive(&file, None, || primary.receive(), &to_primary)?;
        drop(space);
        send_data(name, &file, request, client)
    }

    /// Finds the host that serves `request`. Fails if a workload runs with the volume, or if its newest copy is unknown.
    pub(super) fn locate_idle(&mut self, name: &str, request: &VolumeRequest) -> Result<IdleVolume, Error> {
        let snapshot = self.shared.wait_fresh()?;
        let view = &snapshot.view;
        if let Some(user) = snapshot.records.volume_users().get(name) {
            return self.locate_in_workload(name, &user.name().0, request.is_write());
        }
        let record = volumes::require(&mut self.store, &self.key, name)?;
        require_up_to_date(view, name)?;
        if let Some(owner) = &record.owner {
            let message =
                format!("cannot use the volume {name}: {} was using it, and the store lacks that", owner.workload);
            return Err(
                wrong_state(message).hint("run a workload with it; `pollux cluster recover` then lists the copies")
            );
        }
        let needs_no_copy =
            record.is_empty() || matches!(request, VolumeRequest::Replace | VolumeRequest::Import { .. });
        let host = if needs_no_copy { Some(&self.config.name) } else { view.best_source(&record, &self.config.name) };
        let Some(host) = host.cloned() else {
            let error = wrong_state(format!("cannot read the volume {name}: no host with its data is up"));
            return Err(Error { hint: view.diagnose_volume(&record).map(|problem| problem.hint), ..error });
        };
        Ok(IdleVolume { record, user: None, host })
    }

    /// Finds the host whose disks the next start of `workload` would use.
    fn locate_in_workload(&mut self, name: &str, workload: &str, is_write: bool) -> Result<IdleVolume, Error> {
        self.leave_lost_host(workload)?;
        let snapshot = self.wait_for_volumes(workload)?;
        let user = records::get_known(&mut self.store, &self.key, workload)?;
        let claim = self.current_claim(&user.state)?;
        let refusal = |cause: &str| wrong_state(format!("cannot use the volume {name} of {workload}: {cause}"));
        if is_write && user.state.requested.desired != DesiredState::Stopped {
            return Err(not_stopped(name, workload));
        }
        if is_write && claim.generation == Generation(0) && user.spec.machine.snapshot().is_some() {
            return Err(refusal("it will start from a snapshot, whose memory must match the volume"));
        }
        if user.state.needs_volume_exchange() {
            return Err(refusal("its volumes are being exchanged").hint("try again; the daemon's log has any error"));
        }
        if user.attachment(name).is_none() {
            return Err(volumes::in_use(name, &user.state.name));
        }
        for attachment in &user.state.attached {
            require_up_to_date(&snapshot.view, &attachment.name)?;
        }
        let hint = format!("`pollux cluster recover {workload}` lists the copies");
        let host =
            snapshot.view.idle_disk_host(&user.state, &claim).map_err(|cause| refusal(&cause).hint(hint))?.clone();
        Ok(IdleVolume { record: volumes::require(&mut self.store, &self.key, name)?, user: Some(user), host })
    }

    /// Makes an equal copy that of the next start, if the workload is stopped and its last host cannot serve its own.
    fn leave_lost_host(&mut self, name: &str) -> Result<(), Error> {
        let snapshot = self.shared.wait_fresh()?;
        let state = &find_record(&snapshot, name)?.state;
        if state.requested.desired != DesiredState::Stopped
            || snapshot.view.can_start_on(snapshot.view.disk_host(state))
        {
            return Ok(());
        }
        let claim = self.current_claim(state)?;
        let Some(plan) = snapshot.view.equal_copy_recovery(state, &claim) else { return Ok(()) };
        recovery::execute(&mut self.store, &self.key, state, &claim, &plan)?;
        self.shared.notify_store_changed();
        let started = Instant::now();
        while self.shared.wait_fresh()?.view.disk_host(state) != &plan.host && started.elapsed() < RECORD_TIMEOUT {
            std::thread::sleep(RECORD_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Serves `request` from this host's copy. The caller sends an error to `client`.
    pub(crate) fn serve_idle(&mut self, name: &str, request: &VolumeRequest, client: &dyn Duplex) -> Result<(), Error> {
        self.respond_idle(name, request, client).map_err(|error| storage_error(&*error))
    }

    fn respond_idle(&mut self, name: &str, request: &VolumeRequest, client: &dyn Duplex) -> Result<()> {
        client.disable_timeouts()?;
        let volume = self.locate_idle(name, request)?;
        let staging = self.dir.create_staging_dir()?;
        let staged = staging.path().join(VOLUME_FILE);
        let response = match request {
            VolumeRequest::Usage(returns) => {
                returns.respond(&Volume::open(&self.readable_file(&volume, staged)?)?.usage())?
            }
            VolumeRequest::List { path, after, returns } => {
                let entries = Volume::open(&self.readable_file(&volume, staged)?)?.list_part(path, after.as_ref());
                // A volume that was never mounted has no root directory yet.
                let entries = entries.or_else(|| path.is_empty().then(Vec::new));
                returns.respond(&entries.ok_or_else(|| not_found(name, "no such file"))?)?
            }
            VolumeRequest::Read | VolumeRequest::Export { .. } => {
                let file = self.readable_file(&volume, staged)?;
                wire::send(client, &(), &[])?;
                return send_data(name, &file, request, client);
            }
            VolumeRequest::Resize { capacity } => {
                self.resize_idle(&volume, *capacity, &staged).map(|()| Response::done())?
            }
            VolumeRequest::Replace | VolumeRequest::Import { .. } => {
                self.replace_idle(&volume, request, &staged, client).map(|()| Response::done())?
            }
        };
        Ok(response.send(client)?)
    }

    /// Serves [`Request::VolumeContent`]. The caller sends an error to `client`.
    pub(crate) fn serve_content(
        &mut self,
        name: &str,
        version: &pollux_api::DiskVersion,
        client: &dyn Duplex,
    ) -> Result<(), Error> {
        let record = volumes::require(&mut self.store, &self.key, name)?;
        if !record.is_current(version) {
            return Err(was_used(name));
        }
        let file = self.local_file(&IdleVolume { record, user: None, host: self.config.name.clone() })?;
        let started = client.disable_timeouts().and_then(|()| wire::send(client, &(), &[]));
        started.map_err(|error| Error::from_chain(&error))?;
        send_data(name, &file, &VolumeRequest::Read, client).map_err(|error| storage_error(&*error))
    }

    /// Like [`Self::local_file`]. A volume without a write and without a workload has no file, and gets `staged`.
    fn readable_file(&self, volume: &IdleVolume, staged: PathBuf) -> Result<PathBuf> {
        if volume.user.is_none() && volume.record.is_empty() {
            create_empty(&volume.record, &staged)?;
            return Ok(staged);
        }
        Ok(self.local_file(volume)?)
    }

    /// Returns this host's file of `volume`, if that has the newest data.
    pub(super) fn local_file(&self, volume: &IdleVolume) -> Result<PathBuf, Error> {
        let name = &volume.record.name;
        let file = match &volume.user {
            None => self.shared.locks.volume_copies().current_file(&volume.record),
            Some(user) => {
                let replica = self.dir.replica(&user.state.name);
                if volume.host != self.config.name || !replica.belongs_to(user.id) || !replica.is_dead() {
                    return Err(was_used(name));
                }
                user.attachment(name).and_then(|attachment| replica.volume_file(attachment))
            }
        };
        file.ok_or_else(|| not_found(name, "this host has no copy"))
    }
}

/// Sends the idle `file` of the volume `name`, as an archive if `request` is an export.
///
/// This takes no lock, so that a slow client cannot delay a start. The transfer stays incomplete instead, if the file is
/// written or replaced.
fn send_data(name: &str, file: &Path, request: &VolumeRequest, client: &dyn Duplex) -> Result<()> {
    let id = FileId::of(file)?;
    let check = || if FileId::of(file)? == id { Ok(()) } else { Err(io::Error::other(was_used(name))) };
    let VolumeRequest::Export { path, file_name } = request else {
        return Ok(session::send_idle(file, &mut BufReader::new(client), client, check)?);
    };
    let volume = Volume::open(file)?;
    let mut chunks = ChunkWriter::new(client);
    match volume.tree.lookup(path.as_bytes()) {
        Some(id) => {
            let entry_name = if volume.tree.nodes[&id].is_directory() { None } else { file_name.as_deref() };
            let exported = volume.export(id, Path::new(entry_name.unwrap_or(".")), &mut chunks);
            // What a workload has overwritten meanwhile seems damaged.
            check()?;
            exported?;
        }
        // A volume that was never mounted has no root directory, and its archive has no entry.
        None if path.is_empty() => check()?,
        None => return Err(not_found(name, "no such file").into()),
    }
    Ok(chunks.finish()?)
}

/// Fails while a host may be about to write back a newer record of the volume.
fn require_up_to_date(view: &ClusterView, name: &str) -> Result<(), Error> {
    if !view.volumes.get(name).is_some_and(|volume| view.may_be_outdated(volume)) {
        return Ok(());
    }
    let error = wrong_state(format!("cannot use the volume {name}: the store was restored, and may name an old copy"));
    Err(error.hint("try again when all hosts have been up for some seconds, or were removed"))
}

/// Converts the error of a request for a volume's files.
pub(super) fn storage_error(error: &(dyn std::error::Error + 'static)) -> Error {
    let found = Error::from_chain(error);
    // The error's own hint names a path, which may be on another host.
    let hint = "`pollux volume cp --damaged` copies what is left; `volume import --size` replaces it";
    match error.downcast_ref() {
        Some(VolumeError::Damaged { .. }) => Error { code: ErrorCode::DiskError, ..found.hint(hint) },
        Some(_) => Error { code: ErrorCode::DiskError, ..found },
        None => found,
    }
}

fn not_found(name: &str, cause: &str) -> Error {
    Error::new(ErrorCode::NotFound, format!("cannot read the volume {name}: {cause}"))
}

fn not_stopped(name: &str, workload: &str) -> Error {
    let error = wrong_state(format!("cannot change the volume {name}: {workload} is not stopped"));
    error.hint(format!("run `pollux stop {workload}` first, or add files with `pollux cp`"))
}

pub(super) fn was_used(name: &str) -> Error {
    wrong_state(format!("cannot use the volume {name}: it was used or changed meanwhile")).hint("try again")
}

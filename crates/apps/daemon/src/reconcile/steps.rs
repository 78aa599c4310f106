//! Executes the steps of the reconciler. A step that fails is returned again, so none needs to be retried here.

use crate::host::cleanup::warn_unless_missing;
use crate::host::process::ReplicaProcess;
use crate::network::Attachment;
use crate::reconcile::Daemon;
use crate::reconcile::local::StartFailure;
use crate::store::records::{self, Store, WorkloadRecord, store_unavailable};
use crate::store::replica_id::{self, ReplicaId};
use crate::store::{events, recovery, volumes};
use pollux_api::shared_port;
use pollux_api::spec::DiskMode;
use pollux_api::{Error, ErrorCode, Interval, LabelId, Launch, LaunchHost, LaunchRole, ReplicaRequest, Spec, Takeover};
use pollux_arbiter::Claim;
use pollux_cluster::{Event, EventKind, OperationNumber, Step, VolumeRecord, WorkloadName, WorkloadState};
use pollux_replica::ErrorExt;
use pollux_storage::label;
use pollux_types::Generation;
use std::path::Path;
use std::{fs, io};

fn to_api_error(error: io::Error) -> Error {
    Error::from_chain(&error)
}

/// The name under which a workload's backup accepts connections. Its own name could be too long for a socket's path.
fn peer_name(record: &WorkloadRecord) -> String {
    format!("{:x}", record.id.0)
}

impl<S: Store> Daemon<S> {
    pub(crate) fn execute(&mut self, name: &WorkloadName, step: Step) -> Result<(), Error> {
        let Some((entry, stored)) = self.records.workloads.get(name).cloned() else { return Ok(()) };
        let Some(record) = stored.known().cloned() else { return Ok(()) };
        let state = &record.state;
        let process = self.dir.replica(name);
        match step {
            Step::Update(new_state, event) => {
                self.shared.notify_store_changed();
                let mut updated = WorkloadRecord { state: *new_state, ..WorkloadRecord::clone(&record) };
                if state.is_reverted_by(&updated.state) {
                    updated = updated.reverted().unwrap_or(updated);
                }
                let attached = Vec::from_iter(updated.state.attached.iter().map(|attachment| attachment.id));
                updated.capacities.retain(|id, _| attached.contains(id));
                if records::replace(&mut self.store, &entry, &updated.encode(&self.key)?)? {
                    self.view.set_workload(updated.state);
                    if let Some(event) = event {
                        self.log_event(name, &event)?;
                    }
                }
                return Ok(());
            }
            Step::DeleteRecord => {
                self.shared.notify_store_changed();
                return self.store.remove(&entry).map(drop).map_err(store_unavailable);
            }
            Step::ReleaseClaim => _ = self.release_claim(state, &process)?,
            Step::Recover(recovery) => {
                let claim = self.view.claims.get(name).cloned().unwrap_or_default();
                self.forget_claim(name);
                recovery::execute(&mut self.store, &self.key, state, &claim, &recovery)?;
            }
            Step::UpdateVolumes(volumes) => return self.update_volumes(&record, volumes),
            Step::FailStart { number, cause } => {
                self.record_start(name, number, Err(Error::new(ErrorCode::DiskError, cause)));
            }
            Step::Start(number) => {
                let local = self.replicas.get(name).filter(|local| local.has_seen_record);
                if local.is_some_and(|local| !local.boot_scrub.allows_start(&record, number)) {
                    return Ok(());
                }
                let is_released = self.release_claim(state, &process)?;
                if is_released && self.owns_volumes(state)? {
                    let result = self.start_primary(&record, &process, number);
                    self.record_start(name, number, result);
                }
            }
            Step::StartBackup(number) => {
                // A stale listing can show a removed workload, whose backup would take the directory of its successor.
                if records::get_known(&mut self.store, &self.key, &name.0)?.id != record.id {
                    return Ok(());
                }
                let result = self.start_backup(&record, &process, number);
                self.record_start(name, number, result);
            }
            Step::SetAside(reason) => self.set_aside(&record, &process, &reason)?,
            Step::DeleteCopy => {
                if process.is_dead() && process.belongs_to(record.id) {
                    process.delete_copy(&record).map_err(to_api_error)?;
                    tracing::info!(workload = %name, "deleted this host's old copy, which two newer ones contain");
                }
            }
            Step::RestoreClaim { generation } => {
                let number = self.replicas.get(name).map_or(OperationNumber(0), |local| local.report.number);
                // No process has the ID 0, so no replica takes this holder for its predecessor.
                let placeholder = format!("{}-0-0", ReplicaId { host: self.config.name.clone(), number });
                self.forget_claim(name);
                call(&process, ReplicaRequest::RestoreClaim { generation: generation.0, placeholder })?;
            }
            Step::AddBackup { address, has_boot_files } => {
                self.write_report(true)?;
                // A workload that runs from a snapshot has no image.
                let has_boot_files = has_boot_files && !record.spec.machine.image_files().is_empty();
                let result = process.call(ReplicaRequest::AddBackup { address, has_boot_files });
                if let Err(error) = result
                    && let Some(backup) = state.pending_backup()
                {
                    self.reconciler.record_failure(name, &backup.host, error.message);
                }
            }
            Step::RunWithoutBackup => call(&process, ReplicaRequest::RunWithoutBackup)?,
            Step::CancelJoin => return call(&process, ReplicaRequest::CancelJoin),
            Step::RemoveBackup(address) => call(&process, ReplicaRequest::RemoveBackup { address })?,
            Step::Unprotect => call(&process, ReplicaRequest::Unprotect)?,
            Step::SwitchOver(address) => call(&process, ReplicaRequest::Switchover { to: Some(address) })?,
            Step::Stop => {
                // After an error, either the replica has already exited, or the step is repeated.
                if let Err(error) = process.call(ReplicaRequest::Stop { timeout: Interval(state.stop_timeout()) }) {
                    tracing::debug!(workload = %name, "{}", error.message);
                }
                return Ok(());
            }
            Step::StopReplica(number) => process.request_exit(number),
            Step::Kill(number) => process.kill(number),
            Step::KillPredecessor => {
                if !process.belongs_to(record.id) {
                    process.signal(None, rustix::process::Signal::KILL);
                }
            }
            Step::RemoveFiles => self.remove_files(&record, &process)?,
        }
        self.shared.notify_replica_changed(name);
        Ok(())
    }

    fn update_volumes(&mut self, record: &WorkloadRecord, volumes: Vec<VolumeRecord>) -> Result<(), Error> {
        for mut volume in volumes {
            // A project's directory may have moved.
            let specified =
                record.spec.machine.volumes().iter().find(|specified| specified.name.as_ref() == Some(&volume.name));
            if let Some(host) = specified.and_then(|specified| specified.host.as_ref()) {
                volume.host_path = Some(host.path.display().to_string());
            }
            self.replace_volume(&volume.name, Some(&volume))?;
        }
        Ok(())
    }

    /// Returns whether the store still gives the workload all its volumes. A listing may be stale.
    fn owns_volumes(&mut self, state: &WorkloadState) -> Result<bool, Error> {
        for attachment in &state.attached {
            let volume = volumes::get(&mut self.store, &self.key, &attachment.name)?;
            if volume.is_none_or(|volume| !volume.matches(attachment)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Logs an event of the reconciler. If a local backup has taken over, also records how long that took.
    fn log_event(&mut self, name: &WorkloadName, event: &Event) -> Result<(), Error> {
        let is_requested = event.kind == EventKind::SwitchedOver;
        let status = if is_requested || event.kind == EventKind::FailedOver {
            self.replicas.get(name).and_then(|local| local.status.as_ref())
        } else {
            None
        };
        let takeover = status.and_then(|status| Takeover::from_timeline(&status.timeline, is_requested));
        if let Some(takeover) = takeover {
            self.shared.lock().takeover_gaps.entry(name.clone()).or_default()[usize::from(is_requested)]
                .observe(takeover.gap_ns());
        }
        events::log_with_takeover(&mut self.store, &name.0, event, takeover)
    }

    fn remove_files(&mut self, record: &WorkloadRecord, process: &ReplicaProcess) -> Result<(), Error> {
        if process.is_dead() && process.belongs_to(record.id) {
            // One rename, so that a crash leaves no directory with only some of the files.
            let moved = self.dir.create_staging_dir().and_then(|trash| fs::rename(process.directory(), trash.path()));
            if moved.is_err() {
                fs::remove_dir_all(process.directory()).map_err(to_api_error)?;
            }
        }
        let socket = shared_port::socket_path(self.dir.path(), &peer_name(record));
        warn_unless_missing("remove", &socket, fs::remove_file(&socket));
        self.replicas.remove(process.name());
        Ok(())
    }

    /// Releases the newest claim if a dead process of this host, or a removed workload, holds it. Returns whether the
    /// claim is released, and is the one that the reconciler has seen.
    fn release_claim(&mut self, state: &WorkloadState, process: &ReplicaProcess) -> Result<bool, Error> {
        let name = &state.name;
        let seen = self.view.claims.get(&state.name).cloned();
        self.forget_claim(name);
        let latest = self.store.latest_claim(&name.0).map_err(store_unavailable)?;
        if seen != Some(replica_id::claim_state(latest.as_ref(), state)) {
            return Ok(false);
        }
        let Some(claim @ Claim { generation, holder, .. }) = latest.as_ref().filter(|claim| !claim.is_tombstone())
        else {
            return Ok(true);
        };
        let is_dead = |id: ReplicaId| {
            let has_exited_here = id.host == self.config.name && process.is_dead();
            id.belongs_to_removed_workload(state) || has_exited_here
        };
        if !ReplicaId::from_claim(claim).is_some_and(is_dead) {
            return Ok(false);
        }
        let decision = self.store.retire(&name.0, *generation, holder).map_err(store_unavailable)?;
        Ok(decision == pollux_arbiter::Decision::Won)
    }

    fn record_start(&mut self, name: &WorkloadName, number: OperationNumber, result: Result<(), Error>) {
        let failure = result.err().map(|error| StartFailure { number, cause: error.to_line() });
        if let Some(failure) = &failure {
            tracing::warn!(workload = %name, "{}", failure.cause);
        }
        self.replicas.entry(name.clone()).or_default().start_failure = failure;
    }

    fn set_aside(&mut self, record: &WorkloadRecord, process: &ReplicaProcess, reason: &str) -> Result<(), Error> {
        if !process.is_dead() || !process.belongs_to(record.id) {
            return Ok(());
        }
        let Some(directory) = process.set_aside(record).map_err(to_api_error)? else { return Ok(()) };
        self.report_set_aside(&record.state.name.0, &directory, reason)
    }

    /// Reports that the copy of the workload or volume `name` is now in `directory`.
    pub(crate) fn report_set_aside(&mut self, name: &str, directory: &Path, reason: &str) -> Result<(), Error> {
        self.facts.set_aside = self.dir.list_set_aside();
        events::log_set_aside(&mut self.store, &self.config.name, name, directory, reason)
    }

    fn start_backup(
        &mut self,
        record: &WorkloadRecord,
        process: &ReplicaProcess,
        number: OperationNumber,
    ) -> Result<(), Error> {
        let _space = self.shared.space.reserve_backup(&self.view, record)?;
        self.shared.locks.directories().prepare(record, None).map_err(to_api_error)?;
        // The reconciler cannot judge disks of which some are missing, or have another size.
        if process.read_copy(record, true).is_none() && !process.has_only_labeled_volumes(record) {
            self.set_aside(record, process, "a disk is missing, or has another size")?;
        }
        process.set_predates_restore(false).map_err(to_api_error)?;
        let spec = record.launch_spec(&self.dir)?;
        let mut copies = self.shared.locks.volume_copies();
        for attachment in &record.state.attached {
            process.require_saved(attachment).map_err(to_api_error)?;
            copies.prepare_backup(process.name(), attachment).map_err(to_api_error)?;
        }
        let role = LaunchRole::Backup { listen: self.replica_address(record, number) };
        self.launch(record, spec, number, role, Vec::new())
    }

    fn start_primary(
        &mut self,
        record: &WorkloadRecord,
        process: &ReplicaProcess,
        number: OperationNumber,
    ) -> Result<(), Error> {
        let state = &record.state;
        let mut spec = record.launch_spec(&self.dir)?;
        let generation = self.view.claims.get(&state.name).map_or(Generation(0), |claim| claim.generation);
        if generation > Generation(0) {
            spec.machine.clear_snapshot();
        }
        self.shared.locks.directories().prepare(record, None).map_err(to_api_error)?;
        let missing = |file: &Path| {
            Error::new(ErrorCode::DiskError, format!("{} is missing or has the wrong size", file.display()))
        };
        for file in records::directory_files(&spec) {
            if !record.has_file(process.directory(), &file) {
                return Err(missing(&process.directory().join(file)));
            }
        }
        // The replica would create an empty volume in the place of a missing one.
        for attachment in &state.attached {
            if process.complete_volume_file(record, attachment).is_none() {
                return Err(missing(&self.dir.volume_file(&attachment.key())));
            }
        }
        // The reconciler has compared this copy with all others, so its labels may be older than the claim. The label of
        // a shared disk is accepted only after a recovery.
        let reported = self.view.replica(&self.config.name, &state.name).and_then(|replica| replica.copy.as_ref());
        let is_compared =
            process.read_copy(record, true).map(|copy| copy.generation) == reported.map(|copy| copy.generation);
        let is_recovered = generation > Generation(0) && generation == state.recovered_generation;
        let disks = spec.machine.disks().into_iter().filter(|disk| match disk.mode {
            DiskMode::Replicated => is_recovered || is_compared,
            DiskMode::Shared => is_recovered,
        });
        let labels = disks.filter_map(|disk| label::read(&process.directory().join(disk.path)).ok()?);
        let is_unusual = |label: &label::DiskLabel| label.generation != generation.0 || label.unfinished;
        let allowed = labels
            .filter(is_unusual)
            .map(|label| LabelId { vm: state.name.to_string(), generation: label.generation })
            .collect();
        let await_backup = state.phase.awaits_backup();
        let role = LaunchRole::Primary { await_backup, listen: Some(self.replica_address(record, number)) };
        self.launch(record, spec, number, role, allowed)
    }

    fn replica_address(&self, record: &WorkloadRecord, number: OperationNumber) -> String {
        format!("{}/{}.{number}", self.config.address, peer_name(record))
    }

    /// Sets up this host's network for replica `number` of a workload, and starts the replica.
    fn launch(
        &self,
        record: &WorkloadRecord,
        spec: Spec,
        number: OperationNumber,
        role: LaunchRole,
        allow_stale_disks: Vec<LabelId>,
    ) -> Result<(), Error> {
        let Attachment { mut spec, gateway_socket, floating, reservation } = self.network.attach(record, spec)?;
        self.config.add_mounts(&mut spec);
        if let Some(history) = &mut spec.history {
            // Several hosts may share the history directory.
            history.dir.push(&self.config.name.0);
        }
        let process = self.dir.replica(&record.state.name);
        let host = LaunchHost {
            socket: process.socket().into(),
            store: self.store_mover.location().url,
            host_dir: self.dir.path().into(),
            trust_dir: Some(self.dir.trust().directory().into()),
            id: Some(ReplicaId { host: self.config.name.clone(), number }.to_string()),
            state_dir: Some(process.directory().into()),
            allow_stale_disks,
            gateway_socket: Some(gateway_socket),
            floating,
            common_cpu: self.view.common_cpu(&self.config.name, spec.memory_bytes()),
        };
        let result = process.launch(number, &Launch { spec, role, host });
        drop(reservation);
        result
    }
}

/// Sends a request to a replica. Its own failure to reach the store is not a failure of this daemon's store client.
fn call(process: &ReplicaProcess, request: ReplicaRequest) -> Result<(), Error> {
    match process.call(request) {
        // A step repeats until the view shows its effect, by which time the replica may have another role, or have exited.
        Err(error) if matches!(error.code, ErrorCode::WrongState | ErrorCode::Unreachable) => {
            tracing::debug!(workload = %process.name(), "{}", error.message);
            Ok(())
        }
        result => result.map_err(|error| Error { code: ErrorCode::Failed, ..error }),
    }
}

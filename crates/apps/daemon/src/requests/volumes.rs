//! The requests about volumes as objects of the cluster, and the volumes that a new specification names.

use crate::requests::handler::{Handler, wrong_state};
use crate::requests::upload::Upload;
use crate::requests::volume_changes::prepare_import;
use crate::state::ClusterSnapshot;
use crate::store::records::{self, Store, StoredWorkload, WorkloadRecord};
use crate::store::volumes;
use pollux_api::spec::{Disk, Machine, Volume};
use pollux_api::{ByteSize, Error, ErrorCode, Spec, VolumeInfo, VolumeSettings, VolumeUsage};
use pollux_cluster::space::{bytes_to_take, volume_bytes};
use pollux_cluster::{ClusterView, DesiredState, DiskFormat, Integrity, VolumeRecord};
use pollux_replica::ErrorExt;
use std::path::{Path, PathBuf};

/// The most bytes of a workload's name in the name of its anonymous volume.
const MAX_NAME_PREFIX_BYTES: usize = 80;
/// How many volumes are asked for their usage at once.
const MAX_PARALLEL_REQUESTS: usize = 16;

/// What a new specification needs of the cluster's volumes.
#[derive(Debug, Default)]
pub(crate) struct VolumePlan {
    new: Vec<NewVolume>,
    /// The space that each host with a replica must promise to the volumes that the workload gains.
    pub(crate) gained_bytes: u64,
}

#[derive(Debug)]
struct NewVolume {
    record: VolumeRecord,
    /// The uploaded file with its first content.
    file: Option<PathBuf>,
}

impl VolumePlan {
    /// Returns the path in the specification, and the size in bytes, of each new disk of a VM.
    pub(crate) fn disk_sizes(&self) -> impl Iterator<Item = (PathBuf, u64)> {
        let disks = self.new.iter().map(|new| &new.record).filter(|record| record.format == DiskFormat::Raw);
        disks.map(|record| (PathBuf::from(&record.name), record.content.image_bytes))
    }
}

/// Names a new volume after `workload`.
fn make_anonymous(record: &mut VolumeRecord, workload: &str) {
    record.name = format!("{workload:.MAX_NAME_PREFIX_BYTES$}-{:08x}", record.id as u32);
    record.is_anonymous = true;
}

fn spec_error(name: &str, cause: impl std::fmt::Display) -> Error {
    Error::new(ErrorCode::InvalidSpec, format!("cannot use the volume {name}: {cause}"))
}

/// Checks that the workload with the record `old` may have the existing volume `stored` as `volume` describes it.
fn check_existing(volume: &Volume, stored: &VolumeRecord, old: Option<&WorkloadRecord>) -> Result<(), Error> {
    let name = &stored.name;
    if stored.format == DiskFormat::Raw {
        return Err(spec_error(name, "it is the disk of a VM"));
    }
    if !volume.has_no_source() {
        let hint = format!("leave out `source`; `pollux volume import {name}` replaces the data");
        return Err(spec_error(name, "it exists, and would not get the data of `source`").hint(hint));
    }
    let earlier = old.and_then(|old| old.spec.machine.volumes().iter().find(|earlier| earlier.name == volume.name));
    if volume.size.is_some()
        && volume.size != stored.size.map(ByteSize)
        && earlier.is_none_or(|earlier| earlier.size != volume.size)
    {
        let hint = format!("leave out the size; `pollux volume resize {name} SIZE` changes it");
        return Err(spec_error(name, "it exists with another size").hint(hint));
    }
    Ok(())
}

fn volume_info(view: &ClusterView, volume: &VolumeRecord, stored: Option<&StoredWorkload>) -> VolumeInfo {
    let user = stored.and_then(StoredWorkload::known);
    let specified = user.and_then(|user| {
        user.spec.machine.volumes().iter().find(|specified| specified.name.as_ref() == Some(&volume.name))
    });
    let current =
        volume.copies.iter().filter(|(host, copy)| view.hosts.contains_key(host) && volume.is_current(&copy.version));
    let mut hosts = Vec::from_iter(current.map(|(host, _)| host.clone()));
    let content = &volume.content;
    let mut usage = Some(VolumeUsage {
        capacity: content.capacity_bytes,
        used: content.used_bytes,
        on_disk: content.allocated_bytes,
    });
    if let Some(user) = user.filter(|user| user.attachment(&volume.name).is_some()) {
        let disk_host = view.disk_host(&user.state);
        if !view.is_final(volume) {
            hosts = view.backup_hosts(&user.state).into_iter().cloned().collect();
        }
        hosts.retain(|host| host != disk_host);
        hosts.insert(0, disk_host.clone());
        // A VM cannot say more than its record does.
        if volume.format == DiskFormat::Volume {
            usage = None;
        }
    }
    VolumeInfo {
        name: volume.name.clone(),
        workload: stored.map(|stored| stored.name().0.clone()),
        targets: specified.iter().flat_map(|volume| volume.all_mounts()).map(|mount| mount.target).collect(),
        down_hosts: hosts.iter().filter(|host| !view.is_alive(host)).cloned().collect(),
        hosts,
        missing_copies: view.missing_copies(volume),
        labels: volume.labels.clone(),
        created_ms: volume.created_ms,
        is_anonymous: volume.is_anonymous,
        host_path: volume.host_path.clone(),
        is_copied_once: volume.is_copied_once,
        size: volume.size.map(ByteSize),
        usage,
    }
}

impl<S: Store> Handler<S> {
    /// Gives each volume of `spec` a name and no source, and checks that the workload may have it. `old` is the
    /// workload's record, if it exists. Nothing is written.
    pub(crate) fn plan_volumes(
        &self,
        snapshot: &ClusterSnapshot,
        old: Option<&WorkloadRecord>,
        spec: &mut Spec,
        upload: Option<&Upload>,
    ) -> Result<VolumePlan, Error> {
        let mut plan = VolumePlan::default();
        let native = match &mut spec.machine {
            Machine::Native(native) => native,
            Machine::Riscv(vm) | Machine::Kvm(vm) => {
                // A VM keeps the disks with which it was created.
                let (None, Some(upload)) = (old, upload) else { return Ok(plan) };
                return self.plan_disks(&spec.name, &mut vm.disks, upload);
            }
        };
        let users = snapshot.records.volume_users();
        for volume in &mut native.volumes {
            let stored = volume.name.as_ref().and_then(|name| snapshot.records.volume(name));
            if let Some((name, user)) = volume.name.as_deref().and_then(|name| users.get_key_value(name))
                && user.name().0 != spec.name
            {
                return Err(volumes::in_use(name, user.name()));
            }
            let is_attached = old.zip(volume.name.as_ref()).is_some_and(|(old, name)| old.attachment(name).is_some());
            // A host is about to write the lost record back.
            if is_attached && stored.is_none() {
                continue;
            }
            if let Some(stored) = stored.filter(|stored| !stored.is_deleted) {
                check_existing(volume, stored, old)?;
                let earlier =
                    old.and_then(|old| old.spec.machine.volumes().iter().find(|earlier| earlier.name == volume.name));
                volume.size = volume.size.or(earlier.map_or(stored.size.map(ByteSize), |earlier| earlier.size));
                if !is_attached {
                    if !stored.is_empty() && !stored.copies.keys().any(|host| snapshot.view.is_alive(host)) {
                        let name = &stored.name;
                        let hint = format!("bring back one of the hosts that `pollux volume inspect {name}` lists");
                        return Err(wrong_state(format!("cannot use the volume {name}: no host with its data is up"))
                            .hint(hint));
                    }
                    let host = old.map_or(&self.config.name, |old| snapshot.view.disk_host(&old.state));
                    plan.gained_bytes = plan.gained_bytes.saturating_add(bytes_to_take(stored, host));
                }
                continue;
            }
            let mut record =
                volumes::new_record(volume.name.as_deref().unwrap_or_default(), volume.size.map(|size| size.0))?;
            if volume.name.is_none() {
                make_anonymous(&mut record, &spec.name);
                volume.name = Some(record.name.clone());
            }
            record.host_path = volume.host.as_ref().map(|host| host.path.display().to_string());
            let source = std::mem::take(&mut volume.source);
            let upload = if source.as_os_str().is_empty() { None } else { upload };
            let file = upload.map(|upload| upload.volume_file(&source)).transpose()?;
            if let Some(file) = &file {
                self.set_first_content(&mut record, file)?;
                record.is_copied_once = volume.host.as_ref().is_some_and(|host| host.archive.is_none());
            }
            plan.gained_bytes = plan.gained_bytes.saturating_add(volume_bytes(record.content.capacity_bytes));
            plan.new.push(NewVolume { record, file });
        }
        Ok(plan)
    }

    /// Plans a volume for each writable, replicated disk of the new VM `name`, and makes that disk name it.
    fn plan_disks(&self, name: &str, disks: &mut [Disk], upload: &Upload) -> Result<VolumePlan, Error> {
        let mut plan = VolumePlan::default();
        for disk in disks.iter_mut().filter(|disk| records::is_volume(disk)) {
            let file = upload.volume_file(&disk.path)?;
            let mut record = VolumeRecord { format: DiskFormat::Raw, ..volumes::new_record("", None)? };
            make_anonymous(&mut record, name);
            self.set_first_content(&mut record, &file)?;
            record.size = Some(record.content.capacity_bytes);
            disk.path = PathBuf::from(&record.name);
            let unallocated_bytes = record.content.image_bytes.saturating_sub(record.content.allocated_bytes);
            plan.gained_bytes = plan.gained_bytes.saturating_add(unallocated_bytes);
            plan.new.push(NewVolume { record, file: Some(file) });
        }
        Ok(plan)
    }

    /// Makes the uploaded `file` the content of the new volume `record`.
    fn set_first_content(&self, record: &mut VolumeRecord, file: &Path) -> Result<(), Error> {
        let invalid = |error: Box<dyn std::error::Error>| Error {
            code: ErrorCode::DiskError,
            ..spec_error(&record.name, &error).with_hint_of(&*error)
        };
        let content = prepare_import(record, file).map_err(invalid)?;
        record.set_content(&self.config.name, content, Integrity::Intact);
        Ok(())
    }

    /// Creates the new volumes of `plan`, and then calls `write_workload`. If that refuses, deletes them again.
    pub(crate) fn with_new_volumes<T>(
        &mut self,
        plan: &VolumePlan,
        write_workload: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut created = Vec::new();
        let mut result = Ok(());
        for new in &plan.new {
            result = self.create_planned(new);
            if result.is_err() {
                break;
            }
            created.push(&new.record.name);
        }
        let result = result.and_then(|()| write_workload(self));
        // After an error of the store, the workload's record may have been written.
        if result.as_ref().is_err_and(|error| error.code != ErrorCode::StoreUnavailable) {
            for name in created {
                if let Err(error) = volumes::delete(&mut self.store, &self.key, name, None) {
                    tracing::warn!(volume = name, "{}", error.message);
                }
            }
        }
        result
    }

    fn create_planned(&mut self, NewVolume { record, file }: &NewVolume) -> Result<(), Error> {
        let mut copies = self.shared.locks.volume_copies();
        let stored = volumes::create(&mut self.store, &self.key, record)?;
        if let Some(file) = file
            && let Err(error) = copies.install(&self.config.name, &stored, file, Integrity::Intact)
        {
            volumes::delete(&mut self.store, &self.key, &record.name, None)?;
            return Err(Error::from_chain(&error));
        }
        Ok(())
    }

    pub(crate) fn create_volume(&mut self, settings: VolumeSettings) -> Result<(), Error> {
        let VolumeSettings { name, size, labels } = settings;
        if let Err(error) = pollux_arbiter::validate_name(&name) {
            let error = Error::new(ErrorCode::InvalidSpec, format!("cannot create the volume {name:?}: {error}"));
            return Err(error.hint("use letters, digits, '-', '_' and '.'"));
        }
        let record = VolumeRecord { labels, ..volumes::new_record(&name, size.map(|size| size.0))? };
        volumes::create(&mut self.store, &self.key, &record).map(drop)
    }

    /// Lists the volume `only`, or all. `with_usage` asks the hosts of the attached ones.
    pub(crate) fn list_volumes(&mut self, only: Option<&str>, with_usage: bool) -> Result<Vec<VolumeInfo>, Error> {
        let (view, snapshot) = self.current_view()?;
        let users = snapshot.records.volume_users();
        let mut infos = Vec::new();
        for (name, (_, volume)) in &snapshot.records.volumes {
            if !volume.is_deleted && only.is_none_or(|only| only == name) {
                infos.push(volume_info(&view, volume, users.get(&**name).copied()));
            }
        }
        let mut unknown = Vec::from_iter(infos.iter_mut().filter(|info| with_usage && info.usage.is_none()));
        for batch in unknown.chunks_mut(MAX_PARALLEL_REQUESTS) {
            std::thread::scope(|scope| {
                for info in batch {
                    let handler = self.clone();
                    let snapshot = &snapshot;
                    let request = move || info.usage = handler.volume_usage(snapshot, &info.name);
                    // Without a thread, the usage stays unknown.
                    let _ = std::thread::Builder::new().name("usage".into()).spawn_scoped(scope, request);
                }
            });
        }
        Ok(infos)
    }

    /// Deletes a volume. With `abandon`, a stopped workload may have it, and gets an empty one.
    pub(crate) fn remove_volume(&mut self, name: &str, abandon: bool) -> Result<(), Error> {
        let snapshot = self.shared.wait_fresh()?;
        let Some(user) = snapshot.records.volume_users().get(name).map(|user| user.name().clone()) else {
            return volumes::delete(&mut self.store, &self.key, name, None);
        };
        if !abandon {
            return Err(volumes::in_use(name, &user));
        }
        let require_stopped = |record: &WorkloadRecord| {
            if record.state.requested.desired == DesiredState::Running || snapshot.view.primary_host(&user).is_some() {
                let error = wrong_state(format!("cannot abandon the volume {name}: {user} is not stopped"));
                return Err(error.hint(format!("run `pollux stop {user}` first")));
            }
            Ok(())
        };
        require_stopped(&records::get_known(&mut self.store, &self.key, &user.0)?)?;
        volumes::delete(&mut self.store, &self.key, name, Some(&user))?;
        records::modify_workload(&mut self.store, &self.key, &user.0, |record| {
            require_stopped(record)?;
            record.state.attached.retain(|attachment| attachment.name != name);
            record.state.requested.is_removal_requested = false;
            Ok(())
        })
    }
}

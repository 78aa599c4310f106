//! Makes the disks of a workload that does not run the volumes that it should have.
//!
//! The host with the newest copy does that. It links each lost image into its copies of detached volumes, and each gained
//! image into the workload's directory. One write of the workload's record then commits the exchange. The other hosts
//! release their images of the lost volumes when they see that record.
//!
//! Invariant: an interruption at any point loses no data, and the next attempt starts over.

use crate::host::config::HostDir;
use crate::host::locks::HostLocks;
use crate::host::space::SpaceAccount;
use crate::host::volume_copies::describe_image;
use crate::store::record_key::RecordKey;
use crate::store::records::{self, Store, WorkloadRecord};
use crate::store::volume_record::{AttachedVolume, VolumeRecord};
use crate::store::volumes;
use pollux_api::{Error, ErrorCode};
use pollux_cluster::{ClusterView, DesiredState, HostName};
use pollux_vmm::{ErrorExt, error_line};
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

/// One attempt. The caller keeps a replica from starting on this host until it has ended.
pub(super) struct VolumeExchange<S> {
    pub(super) local_host: HostName,
    pub(super) dir: HostDir,
    pub(super) store: S,
    pub(super) key: RecordKey,
    pub(super) locks: Arc<HostLocks>,
    /// The view in which this host has the newest copy of `record`'s disks.
    pub(super) view: ClusterView,
    pub(super) record: WorkloadRecord,
}

/// A volume whose image has been staged.
struct GainedVolume {
    volume: VolumeRecord,
    image: PathBuf,
}

fn disk_error(error: io::Error) -> Error {
    Error::from_chain(&error)
}

impl<S: Store> VolumeExchange<S> {
    pub(super) fn run(mut self) -> Result<(), Error> {
        let record = self.record.clone();
        if !self.is_current(&records::get_known(&mut self.store.clone(), &self.key, &record.spec.name)?) {
            return Ok(());
        }
        let directory = self.dir.replica(&record.state.name).directory().to_owned();
        let present = Vec::from_iter(record.attached.iter().filter(|attached| directory.join(&attached.file).exists()));
        let wanted = record.wanted_volumes();
        let staging = self.dir.create_staging_dir().map_err(disk_error)?;
        let mut gained = Vec::new();
        for name in wanted.iter().filter(|name| present.iter().all(|attached| attached.volume.name != **name)) {
            let volume = self.take(name)?;
            let image = staging.path().join(name);
            self.dir.obtain_volume(&volume, &self.view, &self.local_host, &image)?;
            gained.push(GainedVolume { volume, image });
        }
        for lost in present.iter().filter(|attached| !wanted.contains(&&*attached.volume.name)) {
            self.detach(lost)?;
        }
        let locks = self.locks.clone();
        let space = locks.space();
        let mut attached = self.link(&space, &gained)?;
        attached.extend(present.into_iter().filter(|attached| wanted.contains(&&*attached.volume.name)).cloned());
        attached.sort_by_key(|attached| wanted.iter().position(|name| *name == attached.volume.name));
        let committed = self.commit(&attached)?;
        for GainedVolume { volume, .. } in &gained {
            // The copy may be another name of the image that the workload is going to change.
            locks.volume_copies().remove(volume).map_err(disk_error)?;
        }
        if committed.state.desired == DesiredState::Deleted && !committed.state.keeps_data {
            volumes::delete_anonymous(&mut self.store, &self.key, &committed)?;
        }
        Ok(())
    }

    /// Whether `stored` still asks for this exchange, on this host.
    fn is_current(&self, stored: &WorkloadRecord) -> bool {
        stored.id == self.record.id
            && stored.attached == self.record.attached
            && stored.wanted_volumes() == self.record.wanted_volumes()
            && stored.state.recovered_generation == self.record.state.recovered_generation
            && stored.state.desired != DesiredState::Deleted
    }

    /// The workload's last generation.
    fn generation(&self) -> u64 {
        self.view.claims.get(&self.record.state.name).map_or(0, |claim| claim.generation)
    }

    /// Keeps all other workloads from attaching the volume `name`, and returns its record.
    fn take(&mut self, name: &str) -> Result<VolumeRecord, Error> {
        let workload = &self.record.state.name;
        let key = &self.key;
        volumes::modify(&mut self.store, key, name, |store, record| {
            // A missing record may have been lost with the store, and a host with the data then writes it back.
            let volume = record.as_mut().ok_or_else(|| volumes::not_found(name))?;
            if volume.is_deleted {
                let VolumeRecord { id, labels, size, is_anonymous, host_path, .. } = volume.clone();
                let empty = volumes::new_record(name)?;
                *volume = VolumeRecord { replaced_id: Some(id), labels, size, is_anonymous, host_path, ..empty };
            }
            if let Some(other) = volumes::current_user(store, key, volume)?.filter(|other| other != workload) {
                return Err(volumes::in_use(name, &other));
            }
            volume.taken_by = Some(workload.clone());
            // A project's directory may have moved.
            let mut specified =
                self.record.spec.machine.volumes().iter().filter(|volume| volume.name.as_deref() == Some(name));
            if let Some(host) = specified.find_map(|volume| volume.host.as_ref()) {
                volume.host_path = Some(host.path.clone());
            }
            Ok(volume.clone())
        })
    }

    /// Makes this host's image of `lost` the volume's current content.
    fn detach(&mut self, lost: &AttachedVolume) -> Result<(), Error> {
        let name = &lost.volume.name;
        let workload = &self.record.state.name;
        let image = self.dir.replica(workload).directory().join(&lost.file);
        let content = match describe_image(&image) {
            Ok(content) => content,
            // The volume can still be removed, replaced, or copied with `--damaged`.
            Err(error) => {
                tracing::warn!(volume = name, error = %error_line(&error), "detaching a damaged volume");
                Default::default()
            }
        };
        let mut copies = self.locks.volume_copies();
        volumes::modify(&mut self.store, &self.key, name, |_, record| {
            let volume = record.get_or_insert_with(|| lost.volume.clone());
            if volume.id != lost.volume.id || volume.is_deleted {
                return Ok(());
            }
            volume.serial = volume.serial.max(lost.volume.serial.saturating_add(1)).saturating_add(1);
            volume.content = content.clone();
            volume.hosts = vec![self.local_host.clone()];
            volume.changed_ms = records::now_ms();
            volume.taken_by = Some(workload.clone());
            copies.add(volume, &image).map_err(disk_error)
        })
    }

    /// Moves the staged images into the workload's directory.
    fn link(&mut self, space: &SpaceAccount, gained: &[GainedVolume]) -> Result<Vec<AttachedVolume>, Error> {
        if gained.is_empty() {
            return Ok(Vec::new());
        }
        let name = &self.record.spec.name;
        let process = self.dir.replica(&self.record.state.name);
        let outstanding =
            |gained: &GainedVolume| gained.volume.promised_bytes().saturating_sub(gained.volume.content.usage.on_disk);
        let needed = gained.iter().map(outstanding).fold(0, u64::saturating_add);
        space.require(needed, name)?;
        // The names are used up first. An image that an interrupted attempt leaves behind may be another name of a
        // detached copy, which no resync must overwrite.
        let first_number = records::modify_workload(&mut self.store, &self.key, name, |record| {
            let first_number = record.volume_files;
            record.volume_files = first_number.saturating_add(gained.len() as u64);
            Ok(first_number)
        })?;
        let mut attached = Vec::new();
        for (number, GainedVolume { volume, image }) in (first_number..=u64::MAX).zip(gained) {
            let file = PathBuf::from(format!("volume{number}.img"));
            let target = process.directory().join(&file);
            fs::rename(image, &target).and_then(|()| pollux_fs::sync_parent(&target)).map_err(disk_error)?;
            let image_bytes = target.metadata().map_err(disk_error)?.len();
            let after_generation = self.generation();
            attached.push(AttachedVolume { file, image_bytes, after_generation, volume: volume.clone() });
        }
        Ok(attached)
    }

    /// Writes the workload's new disks to its record, which it returns.
    fn commit(&mut self, attached: &[AttachedVolume]) -> Result<WorkloadRecord, Error> {
        let name = &self.record.spec.name;
        records::modify_workload(&mut self.store.clone(), &self.key, name, |record| {
            if !self.is_current(record) {
                let message = format!("cannot exchange the volumes of {name}: another command has just changed it");
                return Err(Error::new(ErrorCode::WrongState, message));
            }
            record.attached = attached.to_vec();
            record.grown.retain(|file, _| attached.iter().any(|volume| volume.file == *file));
            // The other hosts' reports describe other disks, and this host's copy is known to be the newest.
            record.state.recovered_generation = record.state.recovered_generation.max(self.generation());
            if record.state.is_removal_requested {
                record.state.desired = DesiredState::Deleted;
            }
            Ok(record.clone())
        })
    }
}

//! This host's copies of detached volumes: `volumes/NAME@ID-SERIAL/`, with the image and the volume's record.
//!
//! Invariant: a copy appears and vanishes in one step. It is deleted only if its volume was deleted or has a later
//! content, and is otherwise set aside.

use crate::host::config::HostDir;
use crate::host::files::{COPY_FILE, with_sidecars};
use crate::host::process::ReplicaProcess;
use crate::host::remote;
use crate::store::records::{ClusterRecords, WorkloadRecord};
use crate::store::volume_record::{VolumeContent, VolumeRecord};
use pollux_api::{DetachedRequest, Error, ErrorCode, Request, Response, receive_file, wire};
use pollux_cluster::{ClusterView, Containment, DiskCopy, DiskVersion, HostName, WorkloadName};
use pollux_storage::label;
use pollux_storage::volume::Volume;
use pollux_vmm::{ErrorExt, error_line};
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufReader};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const IMAGE_FILE: &str = "volume.img";
const RECORD_FILE: &str = "volume.json";

/// Reads the metadata and the label of an image that no workload writes.
pub(crate) fn describe_image(image: &Path) -> io::Result<VolumeContent> {
    let volume = Volume::open(image).map_err(io::Error::other)?;
    let commit = volume.commit_number();
    let version = match label::read(image).map_err(io::Error::other)? {
        Some(label) => label.disk_version(commit),
        None => DiskVersion { commit, ..DiskVersion::default() },
    };
    Ok(VolumeContent { version, image_bytes: image.metadata()?.len(), usage: volume.usage() })
}

/// Fails unless `image` has all commits of the volume's current content.
fn check_image(image: &Path, volume: &VolumeRecord) -> io::Result<()> {
    let commit = Volume::open(image).map_err(io::Error::other)?.commit_number();
    if commit < volume.content.version.commit {
        return Err(io::Error::other("its copy lacks the last commits"));
    }
    Ok(())
}

impl HostDir {
    fn volume_copies(&self) -> PathBuf {
        self.path().join("volumes")
    }

    fn volume_copy(&self, volume: &VolumeRecord) -> PathBuf {
        self.volume_copies().join(format!("{}@{:016x}-{}", volume.name, volume.id, volume.serial))
    }

    /// Returns the image of this host's copy of the content that `volume` describes, if it has one.
    pub(crate) fn volume_image(&self, volume: &VolumeRecord) -> Option<PathBuf> {
        Some(self.volume_copy(volume).join(IMAGE_FILE)).filter(|image| image.exists())
    }

    /// Returns the records that this host's copies were made for.
    pub(crate) fn list_volume_copies(&self) -> Vec<VolumeRecord> {
        let mut copies = Vec::new();
        for entry in fs::read_dir(self.volume_copies()).into_iter().flatten().flatten() {
            let bytes = fs::read(entry.path().join(RECORD_FILE)).unwrap_or_default();
            let record = serde_json::from_slice::<VolumeRecord>(&bytes).ok();
            copies.extend(record.filter(|record| self.volume_copy(record) == entry.path()));
        }
        copies
    }

    /// Creates `image` with the current content of `volume`: as a link to this host's copy, or from another host.
    pub(crate) fn obtain_volume(
        &self,
        volume: &VolumeRecord,
        view: &ClusterView,
        local_host: &HostName,
        image: &Path,
    ) -> Result<(), Error> {
        if volume.serial == 0 {
            let created = pollux_storage::volume::create(image, volume.initial_capacity(), None);
            return created.map_err(|error| Error { code: ErrorCode::DiskError, ..Error::from_chain(&error) });
        }
        let mut causes = Vec::new();
        if let Some(own) = self.volume_image(volume) {
            match check_image(&own, volume).and_then(|()| fs::hard_link(&own, image)) {
                Ok(()) => return Ok(()),
                Err(error) => causes.push(format!("{local_host}: {}", error_line(&error))),
            }
        }
        for name in volume.hosts.iter().filter(|name| *name != local_host) {
            let host = if view.is_alive(name) { view.hosts.get(name) } else { None };
            let Some(host) = host else {
                causes.push(format!("{name} is down"));
                continue;
            };
            match self.fetch_volume(&host.address, volume, image) {
                Ok(()) => return Ok(()),
                Err(error) => causes.push(format!("{name}: {}", error_line(&error))),
            }
        }
        let cause = if causes.is_empty() { "no host has a copy".into() } else { causes.join("; ") };
        let name = &volume.name;
        let error = Error::new(ErrorCode::Unreachable, format!("cannot get the data of the volume {name}: {cause}"));
        Err(error.hint(format!("bring such a host back; `pollux volume rm --abandon {name}` gives the data up")))
    }

    fn fetch_volume(&self, address: &str, volume: &VolumeRecord, image: &Path) -> io::Result<()> {
        let request = Request::Volume { name: volume.name.clone(), request: DetachedRequest::Read };
        let mut reader = BufReader::new(remote::send(self, address, &request)?);
        if remote::receive(&mut reader)? != Response::Attached {
            return Err(io::Error::other("unexpected response"));
        }
        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(image)?;
        let next = || wire::receive(&mut reader).map_err(|error| Error::from_chain(&error));
        receive_file(&file, next).map_err(io::Error::other)?;
        file.sync_all()?;
        check_image(image, volume)
    }
}

/// Adds and removes the copies.
#[derive(Debug)]
pub(crate) struct VolumeCopies {
    pub(super) dir: HostDir,
}

impl VolumeCopies {
    /// Makes `image`, which is on the same file system, the copy of the content that `volume` describes. The image keeps
    /// its other name.
    pub(crate) fn add(&mut self, volume: &VolumeRecord, image: &Path) -> io::Result<()> {
        self.remove(volume)?;
        let staged = self.dir.create_staging_dir()?;
        File::open(image)?.sync_all()?;
        fs::hard_link(image, staged.path().join(IMAGE_FILE))?;
        pollux_fs::replace(&staged.path().join(RECORD_FILE), 0o600, &serde_json::to_vec(volume)?)?;
        DirBuilder::new().recursive(true).mode(0o700).create(self.dir.volume_copies())?;
        pollux_fs::sync_parent(&self.dir.volume_copies())?;
        fs::rename(staged.path(), self.dir.volume_copy(volume))?;
        pollux_fs::sync_parent(&self.dir.volume_copy(volume))
    }

    /// Deletes this host's copy of the content that `volume` describes, if it has one.
    pub(crate) fn remove(&mut self, volume: &VolumeRecord) -> io::Result<()> {
        let copy = self.dir.volume_copy(volume);
        if !copy.exists() {
            return Ok(());
        }
        // A full disk may have no space for the directory through which a copy vanishes in one step.
        let moved = self.dir.create_staging_dir().and_then(|trash| fs::rename(&copy, trash.path()));
        moved.or_else(|_| fs::remove_dir_all(&copy))
    }

    /// Sets this host's copy aside, under the volume's name. Returns its new directory.
    pub(crate) fn set_aside(&mut self, volume: &VolumeRecord) -> io::Result<PathBuf> {
        let copy = self.dir.volume_copy(volume);
        pollux_fs::replace(&copy.join(COPY_FILE), 0o600, &serde_json::to_vec(&DiskCopy::default())?)?;
        let target = self.dir.new_set_aside_path(&WorkloadName(volume.name.clone()))?;
        fs::rename(copy, &target)?;
        pollux_fs::sync_parent(&target)?;
        Ok(target)
    }
}

/// What becomes of a host's image of a volume that its workload has lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fate {
    /// It equals the detached content, and becomes one of its copies.
    Adopt,
    Delete,
    SetAside,
}

fn choose_fate(image: &Path, id: u64, stored: Option<&VolumeRecord>) -> Fate {
    // The last primary's host has linked its image already.
    let has_other_name = image.metadata().is_ok_and(|found| found.nlink() > 1);
    let is_incomplete = matches!(label::read(image), Ok(Some(label)) if label.unfinished);
    let is_deleted =
        stored.is_some_and(|volume| volume.id == id && volume.is_deleted || volume.replaced_id == Some(id));
    if has_other_name || is_incomplete || is_deleted {
        return Fate::Delete;
    }
    let (Some(stored), Ok(own)) = (stored.filter(|stored| stored.id == id), describe_image(image)) else {
        return Fate::SetAside;
    };
    let own = own.version;
    let detached = &stored.content.version;
    if own.generation > 0
        && own.lineage == detached.lineage
        && own.commit == detached.commit
        && !stored.hosts.is_empty()
    {
        return Fate::Adopt;
    }
    if own.containment_in(detached) == Containment::Contained { Fate::Delete } else { Fate::SetAside }
}

impl ReplicaProcess {
    /// Removes the images that `old` has and `new` lacks from the workload's directory. No process may be running.
    /// `adopt` makes an image a copy of a detached volume.
    pub(crate) fn release_lost_volumes(
        &self,
        dir: &HostDir,
        mut adopt: impl FnMut(&VolumeRecord, &Path) -> io::Result<()>,
        old: &WorkloadRecord,
        new: &WorkloadRecord,
        records: &ClusterRecords,
    ) -> io::Result<()> {
        for lost in old.attached.iter().filter(|attached| new.attached_at(&attached.file).is_none()) {
            let image = self.directory().join(&lost.file);
            if !image.exists() {
                continue;
            }
            let stored = records.volume(&lost.volume.name);
            match (choose_fate(&image, lost.volume.id, stored), stored) {
                (Fate::Adopt, Some(stored)) => adopt(stored, &image)?,
                (Fate::Delete, _) => {}
                _ => {
                    let target = self.move_aside(dir, &[&lost.file], &DiskCopy::default())?;
                    tracing::warn!(volume = lost.volume.name, directory = %target.display(), "keeping an old copy");
                }
            }
            for file in with_sidecars(self.directory(), &[&lost.file])? {
                fs::remove_file(self.directory().join(file))?;
            }
        }
        Ok(())
    }
}

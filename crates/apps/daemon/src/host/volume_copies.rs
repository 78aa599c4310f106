//! This host's copies of volumes. `pollux-cluster` decides what happens to them.
//!
//! ```text
//!  volumes/NAME@ID/volume.json     the host's own copy of the record
//!  volumes/NAME@ID/volume.img      the image, while no workload has it
//!  volumes/NAME@ID/incoming.img    an image that has just arrived
//!  workloads/WORKLOAD/volumeN.img        the image, while that workload has it
//! ```
//!
//! Invariant: an image moves with one rename, overwrites no other, and has its label before and afterwards.

use crate::host::config::HostDir;
use crate::host::files::{COPY_FILE, move_image, remove_sidecars};
use crate::store::records::volume_file;
use pollux_cluster::{
    DiskCopy, DiskVersion, ImageLocation, Integrity, Lineage, LocalImage, LocalVolume, VolumeContent, VolumeKey,
    VolumeRecord, WorkloadName, WorkloadState,
};
use pollux_storage::label::{self, LabelError};
use pollux_storage::volume::{Volume, VolumeError};
use pollux_storage::{scrub, undo};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Instant, SystemTime};

const DETACHED_FILE: &str = "volume.img";
const INCOMING_FILE: &str = "incoming.img";
const RECORD_FILE: &str = "volume.json";

/// Changes whenever an image is written or replaced, but not when it is moved.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ImageId {
    inode: u64,
    modified: SystemTime,
}

impl ImageId {
    pub(crate) fn of(image: &Path) -> io::Result<Self> {
        let metadata = image.metadata()?;
        Ok(Self { inode: metadata.ino(), modified: metadata.modified()? })
    }
}

/// Reads the metadata of an image that no workload writes. The version has only its commit number.
pub(crate) fn read_content(image: &Path) -> Result<VolumeContent, VolumeError> {
    let volume = Volume::open(image)?;
    let usage = volume.usage();
    Ok(VolumeContent {
        version: DiskVersion { commit: volume.commit_number(), ..DiskVersion::default() },
        image_bytes: image.metadata().map_err(|source| VolumeError::File { path: image.into(), source })?.len(),
        capacity_bytes: usage.capacity,
        used_bytes: usage.used,
        allocated_bytes: usage.on_disk,
    })
}

impl HostDir {
    fn volume_directory(&self, key: &VolumeKey) -> PathBuf {
        self.path().join(format!("volumes/{}@{:016x}", key.name, key.id))
    }

    /// Returns the path of an image of the volume `key`.
    pub(crate) fn volume_image(&self, key: &VolumeKey, location: &ImageLocation) -> PathBuf {
        match location {
            ImageLocation::Incoming => self.volume_directory(key).join(INCOMING_FILE),
            ImageLocation::Detached => self.volume_directory(key).join(DETACHED_FILE),
            ImageLocation::Workload { name, attachment, .. } => {
                self.replica(name).directory().join(volume_file(attachment))
            }
        }
    }

    fn list_volume_directories(&self) -> Vec<VolumeKey> {
        let mut keys = Vec::new();
        for entry in fs::read_dir(self.path().join("volumes")).into_iter().flatten().flatten() {
            if let Some((name, id)) = entry.file_name().to_str().and_then(|name| name.split_once('@'))
                && let Ok(id) = u64::from_str_radix(id, 16)
                && pollux_arbiter::validate_name(name).is_ok()
            {
                keys.push(VolumeKey { name: name.into(), id });
            }
        }
        keys
    }
}

/// A workload's directory on this host.
pub(crate) struct WorkloadDirectory<'a> {
    /// The host's own copy of the record.
    pub(crate) saved: &'a WorkloadState,
    pub(crate) has_process: bool,
}

#[derive(Clone, Copy, Debug)]
struct ScrubResult {
    integrity: Integrity,
    at: Instant,
}

/// Reads, adds, moves and removes the images.
#[derive(Debug)]
pub(crate) struct VolumeCopies {
    dir: HostDir,
    /// The result of the last [`Self::refresh`].
    volumes: BTreeMap<VolumeKey, LocalVolume>,
    /// Reading the metadata of a large volume takes seconds.
    contents: BTreeMap<ImageId, VolumeContent>,
    scrubs: BTreeMap<ImageId, ScrubResult>,
    /// The images that the last refresh has found.
    found: BTreeSet<ImageId>,
}

impl VolumeCopies {
    pub(super) fn new(dir: HostDir) -> Self {
        Self {
            dir,
            volumes: BTreeMap::new(),
            contents: BTreeMap::new(),
            scrubs: BTreeMap::new(),
            found: BTreeSet::new(),
        }
    }

    /// Returns what the last [`Self::refresh`] has found.
    pub(crate) fn volumes(&self) -> &BTreeMap<VolumeKey, LocalVolume> {
        &self.volumes
    }

    /// Looks for the images among the detached copies, and in `workloads`.
    pub(crate) fn refresh(&mut self, workloads: &[WorkloadDirectory<'_>]) {
        let previous = std::mem::take(&mut self.volumes);
        self.found.clear();
        for (key, local) in previous {
            if local.saved.is_some() {
                self.volumes.entry(key).or_default().saved = local.saved;
            }
        }
        for key in self.dir.list_volume_directories() {
            if !self.volumes.contains_key(&key) {
                let bytes = fs::read(self.dir.volume_directory(&key).join(RECORD_FILE)).unwrap_or_default();
                let saved = serde_json::from_slice(&bytes).ok().filter(|saved: &VolumeRecord| saved.key() == key);
                self.volumes.entry(key.clone()).or_default().saved = saved;
            }
            self.add_image(&key, ImageLocation::Detached, false);
            self.add_image(&key, ImageLocation::Incoming, false);
        }
        for WorkloadDirectory { saved, has_process } in workloads {
            for attachment in &saved.attached {
                let name = saved.name.clone();
                let location = ImageLocation::Workload {
                    name,
                    changed_ms: saved.requested.changed_ms,
                    attachment: attachment.clone(),
                };
                self.add_image(&attachment.key(), location, *has_process);
            }
        }
        self.contents.retain(|id, _| self.found.contains(id));
        self.scrubs.retain(|id, _| self.found.contains(id));
    }

    fn add_image(&mut self, key: &VolumeKey, location: ImageLocation, is_open: bool) {
        let path = self.dir.volume_image(key, &location);
        let Ok(id) = ImageId::of(&path) else { return };
        let mut image =
            LocalImage { location, is_open, content: None, integrity: Integrity::Unverified, is_scrub_due: true };
        if !is_open {
            self.found.insert(id);
            image.content = self.describe(&path, id);
        }
        if let Some(content) = &image.content
            && let Some(scrub) = self.scrubs.get(&id)
        {
            image.integrity = scrub.integrity;
            image.is_scrub_due = scrub.at.elapsed() > scrub::interval(content.allocated_bytes);
        }
        self.volumes.entry(key.clone()).or_default().images.push(image);
    }

    /// Like [`read_content`]. The version has no commit number if the metadata cannot be read.
    fn cached_content(&mut self, image: &Path, id: ImageId) -> VolumeContent {
        if let Some(content) = self.contents.get(&id) {
            return content.clone();
        }
        let content = match read_content(image) {
            // Such an error may not last.
            Err(VolumeError::File { .. }) => return VolumeContent::default(),
            result => result.unwrap_or_default(),
        };
        self.contents.insert(id, content.clone());
        content
    }

    /// Returns `None` if the image is known to have no usable data.
    fn describe(&mut self, image: &Path, id: ImageId) -> Option<VolumeContent> {
        let label = label::read(image);
        let is_blank = image.metadata().is_ok_and(|metadata| metadata.blocks() == 0);
        if matches!(&label, Ok(Some(label)) if label.unfinished) {
            // After a failed rollback it counts as damaged, and is so never deleted.
            return undo::is_pending(image).then(VolumeContent::default);
        }
        let mut content = self.cached_content(image, id);
        match label {
            Ok(Some(label)) => content.version = label.disk_version(content.version.commit),
            // A backup creates its image before it labels it.
            Ok(None) if is_blank && content.version.commit.is_none() => return None,
            Err(LabelError::NewerVersion { .. }) => content.version.commit = None,
            Ok(None) | Err(_) => {}
        }
        Some(content)
    }

    /// Returns the image that has the content of `volume` now, or else one whose metadata is damaged.
    pub(crate) fn current_image(&mut self, volume: &VolumeRecord) -> Option<PathBuf> {
        let key = volume.key();
        let mut locations = vec![ImageLocation::Incoming, ImageLocation::Detached];
        let known = self.volumes.get(&key).into_iter().flat_map(|local| &local.images);
        locations.extend(known.filter(|image| !image.is_open).map(|image| image.location.clone()));
        let mut damaged = None;
        for location in locations {
            let image = self.dir.volume_image(&key, &location);
            let Some(content) = ImageId::of(&image).ok().and_then(|id| self.describe(&image, id)) else { continue };
            if volume.is_current(&content.version) {
                return Some(image);
            }
            if content.version.commit.is_none() {
                damaged = Some(image);
            }
        }
        damaged
    }

    /// Remembers the result of a scrub for as long as the image is unchanged.
    pub(crate) fn record_scrub(&mut self, id: ImageId, integrity: Integrity) {
        self.scrubs.insert(id, ScrubResult { integrity, at: Instant::now() });
        if integrity == Integrity::Damaged {
            // The damage may be in the metadata.
            self.contents.remove(&id);
        }
    }

    fn create_directory(&self, key: &VolumeKey) -> io::Result<()> {
        let directory = self.dir.volume_directory(key);
        if directory.exists() {
            return Ok(());
        }
        DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        pollux_fs::sync_parent(&self.dir.path().join("volumes"))?;
        pollux_fs::sync_parent(&directory)
    }

    /// Replaces the host's own copy of the record. After an error it is only in memory, so that a full disk delays no
    /// other step.
    pub(crate) fn save_record(&mut self, volume: &VolumeRecord) -> io::Result<()> {
        let key = volume.key();
        self.volumes.entry(key.clone()).or_default().saved = Some(volume.clone());
        self.create_directory(&key)?;
        pollux_fs::replace(&self.dir.volume_directory(&key).join(RECORD_FILE), 0o600, &serde_json::to_vec(volume)?)
    }

    /// Removes the volume's directory. Fails if it has an image.
    pub(crate) fn forget(&mut self, key: &VolumeKey) -> io::Result<()> {
        let directory = self.dir.volume_directory(key);
        if directory.join(DETACHED_FILE).try_exists()? || directory.join(INCOMING_FILE).try_exists()? {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        self.volumes.remove(key);
        if directory.exists() { fs::remove_dir_all(directory) } else { Ok(()) }
    }

    /// Makes the synced and labeled `image`, which is on the same file system, the incoming image of `volume`.
    pub(crate) fn add_incoming(&mut self, volume: &VolumeRecord, image: &Path, integrity: Integrity) -> io::Result<()> {
        self.save_record(volume)?;
        let id = ImageId::of(image)?;
        move_image(image, &self.dir.volume_image(&volume.key(), &ImageLocation::Incoming))?;
        self.record_scrub(id, integrity);
        Ok(())
    }

    /// Moves an image with its label and its dirty map. Fails if the target exists.
    pub(crate) fn relocate(&mut self, key: &VolumeKey, from: &ImageLocation, to: &ImageLocation) -> io::Result<()> {
        self.create_directory(key)?;
        move_image(&self.dir.volume_image(key, from), &self.dir.volume_image(key, to))?;
        // Another host may request the image before the next refresh.
        let mut images = self.volumes.get_mut(key).into_iter().flat_map(|local| &mut local.images);
        if let Some(image) = images.find(|image| image.location == *from) {
            image.location = to.clone();
        }
        Ok(())
    }

    /// Deletes an image. Fails if it has changed since the last refresh.
    pub(crate) fn delete(&mut self, key: &VolumeKey, location: &ImageLocation) -> io::Result<()> {
        let image = self.dir.volume_image(key, location);
        if !self.found.contains(&ImageId::of(&image)?) {
            return Err(io::Error::other("the image has just changed"));
        }
        fs::remove_file(&image)?;
        remove_sidecars(&image)
    }

    /// Sets an image aside, under the volume's name. Returns its new directory.
    pub(crate) fn set_aside(&mut self, key: &VolumeKey, location: &ImageLocation) -> io::Result<PathBuf> {
        let image = self.dir.volume_image(key, location);
        let content = self.describe(&image, ImageId::of(&image)?).unwrap_or_default();
        // A host reports many such copies.
        let version = DiskVersion { lineage: Lineage::default(), ..content.version };
        let copy = idle_copy(version, &image);
        let target = self.dir.new_set_aside_path(&WorkloadName(key.name.clone()))?;
        DirBuilder::new().mode(0o700).create(&target)?;
        pollux_fs::sync_parent(&target)?;
        pollux_fs::replace(&target.join(COPY_FILE), 0o600, &serde_json::to_vec(&copy)?)?;
        move_image(&image, &target.join(DETACHED_FILE))?;
        Ok(target)
    }
}

fn idle_copy(version: DiskVersion, image: &Path) -> DiskCopy {
    let written_ms = image.metadata().ok().map(|metadata| metadata.mtime().unsigned_abs().saturating_mul(1000));
    DiskCopy { generation: version.generation, versions: vec![version], written_ms, ..DiskCopy::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_image_has_the_empty_content() {
        let directory = tempfile::tempdir().unwrap();
        let image = directory.path().join("volume.img");
        let volume = crate::store::volumes::new_record("data", Some(1 << 20)).unwrap();
        pollux_storage::volume::create(&image, volume.content.capacity_bytes, None).unwrap();
        let content = read_content(&image).unwrap();
        assert_eq!(content.version.commit, volume.empty_version().commit);
        assert_eq!(content.image_bytes, volume.content.image_bytes);
    }
}

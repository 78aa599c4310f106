//! This host's copies of volumes. `pollux-cluster` decides what happens to them.
//!
//! ```text
//!  volumes/NAME@ID/volume.json        the host's own copy of the record
//!  volumes/NAME@ID/user.json          the workload for which the copy is labeled
//!  volumes/NAME@ID/data/volume.img    the copy, with its label and its dirty map
//! ```
//!
//! The replica of that workload gets `data/`, and nothing else of this directory.
//!
//! Invariant: `user.json` exists only while the copy is missing, or its label has a generation of that workload.

use crate::host::config::HostDir;
use crate::host::files::{move_volume_file, remove_volume_file, replace_volume_file};
use pollux_cluster::{
    Attachment, DiskCopy, DiskFormat, HostName, Integrity, LocalCopy, LocalVolume, VolumeContent, VolumeKey,
    VolumeRecord, VolumeUser, WorkloadName, WorkloadState,
};
use pollux_storage::label::{self, DiskLabel, LabelError};
use pollux_storage::volume::{Volume, VolumeError};
use pollux_storage::{commit, scrub, undo};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Instant, SystemTime};

const RECORD_FILE: &str = "volume.json";
const USER_FILE: &str = "user.json";
const DATA_DIRECTORY: &str = "data";
/// The name of a copy, also in a staging directory.
pub(crate) const VOLUME_FILE: &str = "volume.img";

/// Changes whenever a file is written or replaced, but not when it is moved.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct FileId {
    inode: u64,
    modified: SystemTime,
}

impl FileId {
    pub(crate) fn of(file: &Path) -> io::Result<Self> {
        let metadata = file.metadata()?;
        Ok(Self { inode: metadata.ino(), modified: metadata.modified()? })
    }
}

/// The content of [`USER_FILE`].
#[derive(PartialEq, Eq, Debug, Serialize, Deserialize)]
struct UserRecord {
    workload: WorkloadName,
    /// See [`Attachment::since_ms`].
    since_ms: u64,
}

impl UserRecord {
    fn new(workload: &WorkloadName, attachment: &Attachment) -> Self {
        Self { workload: workload.clone(), since_ms: attachment.since_ms }
    }

    /// Returns this ownership of the volume `key`, if the record `saved` of the workload lists it.
    fn attachment_in<'a>(&self, saved: &'a WorkloadState, key: &VolumeKey) -> Option<&'a Attachment> {
        saved.attached.iter().find(|attachment| attachment.id == key.id && attachment.since_ms == self.since_ms)
    }
}

/// Reads the metadata of a volume file that no workload writes. The version has only its commit number.
pub(crate) fn read_content(file: &Path, format: DiskFormat) -> Result<VolumeContent, VolumeError> {
    let metadata = file.metadata().map_err(|source| VolumeError::File { path: file.into(), source })?;
    let mut content = VolumeContent { image_bytes: metadata.len(), ..VolumeContent::default() };
    match format {
        DiskFormat::Raw => {
            content.version.commit = commit::read(file, format);
            content.capacity_bytes = metadata.len();
            content.allocated_bytes = metadata.blocks().saturating_mul(512);
            content.used_bytes = content.allocated_bytes.min(metadata.len());
        }
        DiskFormat::Volume => {
            let volume = Volume::open(file)?;
            let usage = volume.usage();
            content.version.commit = volume.commit_number();
            content.capacity_bytes = usage.capacity;
            content.allocated_bytes = usage.on_disk;
            content.used_bytes = usage.used;
        }
    }
    Ok(content)
}

/// Creates and syncs `file` with the content that `volume` has before its first write.
pub(crate) fn create_empty(volume: &VolumeRecord, file: &Path) -> Result<(), VolumeError> {
    let bytes = volume.content.capacity_bytes;
    match volume.format {
        DiskFormat::Raw => pollux_fs::replace_with(file, 0o600, |file| file.set_len(bytes))
            .map_err(|source| VolumeError::File { path: file.into(), source }),
        DiskFormat::Volume => pollux_storage::volume::create(file, bytes, None),
    }
}

impl HostDir {
    fn volume_directory(&self, key: &VolumeKey) -> PathBuf {
        self.path().join(format!("volumes/{}@{:016x}", key.name, key.id))
    }

    /// Returns the path of this host's copy of the volume `key`. It need not exist.
    pub(crate) fn volume_file(&self, key: &VolumeKey) -> PathBuf {
        self.volume_directory(key).join(DATA_DIRECTORY).join(VOLUME_FILE)
    }

    fn read_user(&self, key: &VolumeKey) -> Option<UserRecord> {
        serde_json::from_slice(&fs::read(self.volume_directory(key).join(USER_FILE)).ok()?).ok()
    }

    /// Returns whether the volume file of `attachment` is a disk of `workload`, or would be one if it existed.
    pub(crate) fn is_labeled_for(&self, workload: &WorkloadName, attachment: &Attachment) -> bool {
        self.read_user(&attachment.key()) == Some(UserRecord::new(workload, attachment))
    }

    /// Keeps the workload for which the copy of `key` is labeled from starting, until the file is closed. Fails with
    /// `ResourceBusy` if its process may be using the copy.
    pub(crate) fn lock_volume(&self, key: &VolumeKey) -> io::Result<Option<File>> {
        let Some(user) = self.read_user(key) else { return Ok(None) };
        let process = self.replica(&user.workload);
        if !process.directory().try_exists()? {
            return Ok(None);
        }
        // The host keeps the record with which a process has started, until that process ends.
        if process.saved_record().is_some_and(|saved| user.attachment_in(&saved.state, key).is_none()) {
            return Ok(None);
        }
        let cause = format!("a replica of {} uses this host's copy of {}", user.workload, key.name);
        process.prevent_start()?.map(Some).ok_or_else(|| io::Error::new(io::ErrorKind::ResourceBusy, cause))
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

/// A copy that a new one has not overwritten.
#[derive(Debug)]
pub(crate) struct KeptCopy {
    pub(crate) directory: PathBuf,
    pub(crate) reason: String,
}

/// Reads, labels, replaces and removes the copies.
#[derive(Debug)]
pub(crate) struct VolumeCopies {
    dir: HostDir,
    /// The result of the last [`Self::refresh`].
    volumes: BTreeMap<VolumeKey, LocalVolume>,
    /// Reading the metadata of a large volume takes seconds.
    contents: BTreeMap<FileId, VolumeContent>,
    scrubs: BTreeMap<FileId, ScrubResult>,
    /// The idle files that the last refresh has found.
    found: BTreeSet<FileId>,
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

    /// Reads the directories of the volumes. `workloads` says which copies are disks, and which are in use.
    pub(crate) fn refresh(&mut self, workloads: &BTreeMap<&WorkloadName, WorkloadDirectory<'_>>) {
        let previous = std::mem::take(&mut self.volumes);
        self.found.clear();
        for (key, local) in previous {
            if local.saved.is_some() {
                self.volumes.entry(key).or_default().saved = local.saved;
            }
        }
        for key in self.dir.list_volume_directories() {
            let mut local = self.volumes.remove(&key).unwrap_or_default();
            if local.saved.is_none() {
                let bytes = fs::read(self.dir.volume_directory(&key).join(RECORD_FILE)).unwrap_or_default();
                local.saved = serde_json::from_slice(&bytes).ok().filter(|saved: &VolumeRecord| saved.key() == key);
            }
            if let Some(user) = self.dir.read_user(&key) {
                match workloads.get(&user.workload) {
                    Some(directory) => {
                        let attachment = user.attachment_in(directory.saved, &key).cloned();
                        local.user = attachment.map(|attachment| VolumeUser { workload: user.workload, attachment });
                        local.is_open = local.user.is_some() && directory.has_process;
                    }
                    // Without its record, a process may be using any copy that is labeled for it.
                    None => local.is_open = !self.dir.replica(&user.workload).is_dead(),
                }
            }
            self.add_volume(key, local);
        }
        self.contents.retain(|id, _| self.found.contains(id));
        self.scrubs.retain(|id, _| self.found.contains(id));
    }

    fn add_volume(&mut self, key: VolumeKey, mut local: LocalVolume) {
        let format = local.saved.as_ref().map_or(DiskFormat::Volume, |saved| saved.format);
        local.copy = self.read_copy(&key, format, local.is_open);
        self.volumes.insert(key, local);
    }

    fn read_copy(&mut self, key: &VolumeKey, format: DiskFormat, is_open: bool) -> Option<LocalCopy> {
        let file = self.dir.volume_file(key);
        let id = FileId::of(&file).ok()?;
        let mut copy = LocalCopy { content: None, integrity: Integrity::Unverified, is_scrub_due: true };
        if !is_open {
            self.found.insert(id);
            copy.content = self.describe(&file, id, format);
        }
        if let Some(content) = &copy.content
            && let Some(scrub) = self.scrubs.get(&id)
        {
            copy.integrity = scrub.integrity;
            copy.is_scrub_due = scrub.at.elapsed() > scrub::interval(content.allocated_bytes);
        }
        Some(copy)
    }

    /// Like [`read_content`]. The version has no commit number if the metadata cannot be read.
    fn cached_content(&mut self, file: &Path, id: FileId, format: DiskFormat) -> VolumeContent {
        // The commit number of a raw file can change without the file.
        if format == DiskFormat::Raw {
            return read_content(file, format).unwrap_or_default();
        }
        if let Some(content) = self.contents.get(&id) {
            return content.clone();
        }
        let content = match read_content(file, format) {
            // Such an error may not last.
            Err(VolumeError::File { .. }) => return VolumeContent::default(),
            result => result.unwrap_or_default(),
        };
        self.contents.insert(id, content.clone());
        content
    }

    /// Returns `None` if the file is known to have no usable data.
    fn describe(&mut self, file: &Path, id: FileId, format: DiskFormat) -> Option<VolumeContent> {
        let label = label::read(file);
        let is_blank = file.metadata().is_ok_and(|metadata| metadata.blocks() == 0);
        if matches!(&label, Ok(Some(label)) if label.unfinished) {
            // After a failed rollback it counts as damaged, and is so never deleted.
            return undo::is_pending(file).then(VolumeContent::default);
        }
        let mut content = self.cached_content(file, id, format);
        let has_no_metadata = format == DiskFormat::Raw || content.version.commit.is_none();
        match label {
            Ok(Some(label)) => content.version = label.disk_version(content.version.commit),
            // A backup creates its file before it labels it.
            Ok(None) if is_blank && has_no_metadata => return None,
            Err(LabelError::NewerVersion { .. }) => content.version.commit = None,
            Ok(None) | Err(_) => {}
        }
        Some(content)
    }

    /// Returns the file of this host's copy, if that is idle and has the content of `volume` now, or damaged metadata.
    pub(crate) fn current_file(&mut self, volume: &VolumeRecord) -> Option<PathBuf> {
        let key = volume.key();
        if self.volumes.get(&key).is_some_and(|local| local.is_open) {
            return None;
        }
        let version = self.read_copy(&key, volume.format, false)?.content?.version;
        // A raw file has no metadata by which its reader could tell that it has other data.
        let is_damaged = version.commit.is_none() && volume.format == DiskFormat::Volume;
        (volume.is_current(&version) || is_damaged).then(|| self.dir.volume_file(&key))
    }

    /// Remembers the result of a scrub for as long as the file is unchanged.
    pub(crate) fn record_scrub(&mut self, id: FileId, integrity: Integrity) {
        self.scrubs.insert(id, ScrubResult { integrity, at: Instant::now() });
        if integrity == Integrity::Damaged {
            // The damage may be in the metadata.
            self.contents.remove(&id);
        }
    }

    fn create_directories(&self, key: &VolumeKey) -> io::Result<()> {
        let directory = self.dir.volume_directory(key);
        let data = directory.join(DATA_DIRECTORY);
        if data.exists() {
            return Ok(());
        }
        DirBuilder::new().recursive(true).mode(0o700).create(&data)?;
        pollux_fs::sync_parent(&self.dir.path().join("volumes"))?;
        pollux_fs::sync_parent(&directory)?;
        pollux_fs::sync_parent(&data)
    }

    /// Replaces the host's own copy of the record. After an error it is only in memory, so that a full disk delays no
    /// other step.
    pub(crate) fn save_record(&mut self, volume: &VolumeRecord) -> io::Result<()> {
        let key = volume.key();
        let local = self.volumes.remove(&key).unwrap_or_default();
        // Only the record has the format in which the copy must be read.
        self.add_volume(key.clone(), LocalVolume { saved: Some(volume.clone()), ..local });
        self.create_directories(&key)?;
        pollux_fs::replace(&self.dir.volume_directory(&key).join(RECORD_FILE), 0o600, &serde_json::to_vec(volume)?)
    }

    /// Removes the volume's directory. Fails if it has a copy.
    pub(crate) fn forget(&mut self, key: &VolumeKey) -> io::Result<()> {
        let _no_start = self.dir.lock_volume(key)?;
        if self.dir.volume_file(key).try_exists()? {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        self.volumes.remove(key);
        let directory = self.dir.volume_directory(key);
        if directory.exists() { fs::remove_dir_all(directory) } else { Ok(()) }
    }

    fn write_user(&self, workload: &WorkloadName, attachment: &Attachment) -> io::Result<()> {
        let key = attachment.key();
        self.create_directories(&key)?;
        let json = serde_json::to_vec(&UserRecord::new(workload, attachment))?;
        pollux_fs::replace(&self.dir.volume_directory(&key).join(USER_FILE), 0o600, &json)
    }

    fn remove_user(&self, key: &VolumeKey) -> io::Result<()> {
        let path = self.dir.volume_directory(key).join(USER_FILE);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.and_then(|()| pollux_fs::sync_parent(&path)),
        }
    }

    /// Makes the copy a disk of `workload`, with the label `new` and its own lineage.
    pub(crate) fn relabel(
        &mut self,
        workload: &WorkloadName,
        attachment: &Attachment,
        mut new: DiskLabel,
    ) -> io::Result<()> {
        let key = attachment.key();
        let file = self.dir.volume_file(&key);
        let _no_start = self.dir.lock_volume(&key)?;
        self.remove_user(&key)?;
        // An operator may have chosen a copy whose label is damaged.
        new.lineage = label::read(&file).ok().flatten().map(|old| old.lineage).unwrap_or_default();
        label::write(&file, &new).map_err(io::Error::other)?;
        let saved = self.volumes.get(&key).and_then(|local| local.saved.as_ref());
        let can_grow = saved.is_some_and(|saved| saved.format == DiskFormat::Volume);
        // An older copy may be shorter, which would count as a truncation.
        if can_grow && file.metadata()?.len() < attachment.image_bytes {
            let file = File::options().write(true).open(&file)?;
            file.set_len(attachment.image_bytes)?;
            file.sync_all()?;
        }
        self.write_user(workload, attachment)
    }

    /// Lets a backup of `workload` use the copy of `attachment`, or create it. Fails if the host has a copy that is not
    /// labeled for the workload.
    pub(crate) fn prepare_backup(&mut self, workload: &WorkloadName, attachment: &Attachment) -> io::Result<()> {
        let key = attachment.key();
        if self.dir.is_labeled_for(workload, attachment) {
            return self.create_directories(&key);
        }
        let _no_start = self.dir.lock_volume(&key)?;
        if self.dir.volume_file(&key).try_exists()? {
            return Err(io::Error::other(format!("this host's copy of {} is not labeled for it yet", key.name)));
        }
        self.write_user(workload, attachment)
    }

    /// Makes the synced and labeled `file`, which is on the same file system and has the content of `volume`, the copy
    /// of `host`. Fails with `ResourceBusy` if a process uses the old copy.
    pub(crate) fn install(
        &mut self,
        host: &HostName,
        volume: &VolumeRecord,
        file: &Path,
        integrity: Integrity,
    ) -> io::Result<Option<KeptCopy>> {
        let key = volume.key();
        let _no_start = self.dir.lock_volume(&key)?;
        self.save_record(volume)?;
        self.remove_user(&key)?;
        let target = self.dir.volume_file(&key);
        let mut kept = None;
        if target.try_exists()? {
            let old = self.read_copy(&key, volume.format, false);
            let old = old.ok_or_else(|| io::Error::other("cannot read the old copy"))?;
            if let Some(reason) = old.reason_to_keep(host, volume, integrity) {
                kept = Some(KeptCopy { directory: self.move_aside(&key, old)?, reason });
            }
        }
        let id = FileId::of(file)?;
        replace_volume_file(file, &target)?;
        self.record_scrub(id, integrity);
        self.add_volume(key, LocalVolume { saved: Some(volume.clone()), ..LocalVolume::default() });
        Ok(kept)
    }

    /// Deletes the copy. Fails if it has changed since the last refresh.
    pub(crate) fn delete(&mut self, key: &VolumeKey) -> io::Result<()> {
        let _no_start = self.dir.lock_volume(key)?;
        let file = self.dir.volume_file(key);
        if !self.found.contains(&FileId::of(&file)?) {
            return Err(io::Error::other("the copy has just changed"));
        }
        remove_volume_file(&file)
    }

    /// Sets the copy aside, under the volume's name. Returns its new directory.
    pub(crate) fn set_aside(&mut self, key: &VolumeKey) -> io::Result<PathBuf> {
        let _no_start = self.dir.lock_volume(key)?;
        let copy = self.volumes.get(key).and_then(|local| local.copy.clone()).ok_or(io::ErrorKind::NotFound)?;
        self.move_aside(key, copy)
    }

    fn move_aside(&self, key: &VolumeKey, copy: LocalCopy) -> io::Result<PathBuf> {
        let file = self.dir.volume_file(key);
        let version = copy.content.unwrap_or_default().version;
        let written_ms = Some(file.metadata()?.mtime().unsigned_abs().saturating_mul(1000));
        let copy =
            DiskCopy { generation: version.generation, versions: vec![version], written_ms, ..DiskCopy::default() };
        let target = self.dir.create_set_aside_dir(&WorkloadName(key.name.clone()), copy)?;
        move_volume_file(&file, &target.join(format!("{}.img", key.name)))?;
        Ok(target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_file_has_the_empty_content() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(VOLUME_FILE);
        let volume = crate::store::volumes::new_record("data", Some(1 << 20)).unwrap();
        create_empty(&volume, &file).unwrap();
        let content = read_content(&file, volume.format).unwrap();
        assert_eq!(content.version.commit, volume.empty_version().commit);
        assert_eq!(content.image_bytes, volume.content.image_bytes);
    }
}

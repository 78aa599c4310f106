//! The files of a workload on this host: its boot files, the output of earlier runs, and its volumes as one set of disks.
//!
//! Invariant: disks are deleted only at an operator's request, or if two other copies contain them. In every other
//! case they are *set aside*: moved to a directory of their own, which only `pollux volume rm` deletes.

use crate::host::cleanup::warn_unless_missing;
use crate::host::config::HostDir;
use crate::host::process::{ReplicaProcess, run_log_name};
use crate::host::remote;
use crate::store::record_key::RecordKey;
use crate::store::records::{self, WorkloadRecord};
use pollux_api::spec::Machine;
use pollux_api::{Error, ErrorCode, Request, Spec};
use pollux_cluster::{Attachment, DiskCopy, Lineage, OperationNumber, RecordId, SetAsideCopy, WorkloadName};
use pollux_fs::FileVersion;
use pollux_fs::copy_with_digest;
use pollux_replica::ErrorExt;
use pollux_storage::commit::{self, DiskFormat};
use pollux_storage::image::DiskImage;
use pollux_storage::{label, undo};
use pollux_types::Generation;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The host's own copy of the workload's record, from which a restored store is repaired. A replica can write to the
/// directory, so the file has a second line: a tag under the host's `state.key`.
const RECORD_FILE: &str = "record.json";
/// Exists while the disks may have a generation that a restored store does not know.
const RESTORE_MARKER: &str = "predates-restore";
/// Describes the disks in a directory that was set aside.
const COPY_FILE: &str = "copy.json";
/// How many copies that were set aside a host reports.
const MAX_REPORTED_COPIES: usize = 200;
/// A log file is rotated at this size. One old file is kept.
const MAX_LOG_BYTES: u64 = 8 << 20;

/// Copies a large log to `NAME.1`, and empties it. Its writer must have opened it for appending.
pub(crate) fn rotate_log(path: &Path) {
    if path.metadata().is_ok_and(|metadata| metadata.len() > MAX_LOG_BYTES) {
        // The log is emptied even if the copy fails, because the disk may be full.
        warn_unless_missing("copy", path, fs::copy(path, path.with_extension("1")).map(drop));
        warn_unless_missing("empty", path, File::options().write(true).truncate(true).open(path).map(drop));
    }
}

/// The commit numbers of volumes that have not changed since their logs were read.
#[derive(Debug, Default)]
pub(crate) struct CommitCache(BTreeMap<PathBuf, (FileVersion, u64)>);

impl CommitCache {
    fn read(&mut self, image: PathBuf, format: DiskFormat) -> Option<u64> {
        let version = FileVersion::of(&image).ok()?;
        if let Some((cached, number)) = self.0.get(&image)
            && *cached == version
            && format == DiskFormat::Volume
        {
            return Some(*number);
        }
        let number = commit::read(&image, format)?;
        self.0.insert(image, (version, number));
        Some(number)
    }
}

impl WorkloadRecord {
    /// Returns the specification for a replica on the host `dir`, in which each volume names its file.
    pub(crate) fn launch_spec(&self, dir: &HostDir) -> Result<Spec, Error> {
        if self.state.needs_volume_exchange() {
            return Err(Error::new(ErrorCode::WrongState, "its volumes are being exchanged"));
        }
        let mut spec = self.spec.clone();
        let paths: Vec<_> = match &mut spec.machine {
            Machine::Native(native) => native.volumes.iter_mut().map(|volume| &mut volume.source).collect(),
            Machine::Riscv(vm) | Machine::Kvm(vm) => {
                vm.disks.iter_mut().filter(|disk| records::is_volume(disk)).map(|disk| &mut disk.path).collect()
            }
        };
        for (path, attachment) in paths.into_iter().zip(&self.state.attached) {
            let file = std::path::absolute(dir.volume_file(&attachment.key()));
            *path = file.map_err(|error| Error::from_chain(&error))?;
        }
        Ok(spec)
    }

    /// The files that every host with the workload's directory keeps, apart from the disks, with their sizes.
    pub(crate) fn shared_files(&self) -> Vec<(PathBuf, u64)> {
        let boot_files = self.spec.machine.boot_files().into_iter();
        let logs =
            self.state.runs.iter().filter_map(|run| Some((run_log_name(run.number).into(), run.exit?.log_bytes)));
        let boot_files = boot_files.filter_map(|file| Some((file.clone(), *self.files.get(&file)?)));
        let mut files: Vec<_> = boot_files.chain(logs.filter(|(_, bytes)| *bytes > 0)).collect();
        if let Some(previous) = &self.previous {
            let only_previous = previous.files.iter().filter(|(file, _)| !self.files.contains_key(*file));
            files.extend(only_previous.map(|(file, bytes)| (file.clone(), *bytes)));
        }
        files
    }
}

impl ReplicaProcess {
    /// The host's own copy of the record that the directory belongs to.
    pub(crate) fn saved_record(&self) -> Option<WorkloadRecord> {
        let bytes = self.read_file(RECORD_FILE).ok()?;
        let mut lines = bytes.split(|byte| *byte == b'\n');
        let json = lines.next()?;
        let tag = lines.next()?;
        if !RecordKey::read(&self.host.state_key_path()).ok()?.verify(&self.name().0, json, tag) {
            return None;
        }
        serde_json::from_slice(json).ok()
    }

    /// Writes the copy of the record to `directory`, which is this workload's or will become it.
    fn write_record(&self, directory: &Path, record: &WorkloadRecord) -> io::Result<()> {
        let json = serde_json::to_string(record)?;
        let tag = RecordKey::read(&self.host.state_key_path())?.sign(&self.name().0, json.as_bytes());
        pollux_fs::replace(&directory.join(RECORD_FILE), 0o600, format!("{json}\n{tag}\n").as_bytes())
    }

    /// Whether the directory belongs to the record with this `id`.
    pub(crate) fn belongs_to(&self, id: RecordId) -> bool {
        self.saved_record().is_some_and(|record| record.id == id)
    }

    /// Fails unless the host's copy of the record lists `attachment`. Only that makes a volume one of the disks.
    pub(crate) fn require_saved(&self, attachment: &Attachment) -> io::Result<()> {
        if self.saved_record().is_none_or(|saved| !saved.state.attached.contains(attachment)) {
            return Err(io::Error::other(format!("cannot save the record of {}", self.name())));
        }
        Ok(())
    }

    /// Replaces the host's copy of the record, and removes the boot files that only the old one names.
    pub(crate) fn save_record(&self, record: &WorkloadRecord) -> io::Result<()> {
        let old = self.saved_record().unwrap_or_default();
        self.write_record(self.directory(), record)?;
        let used = record.all_digests();
        let unused =
            old.all_digests().into_keys().filter(|file| !used.contains_key(file) && !record.files.contains_key(*file));
        for file in unused.filter_map(|file| file.file_name()) {
            let path = self.directory().join(file);
            warn_unless_missing("remove", &path, fs::remove_file(&path));
        }
        Ok(())
    }

    /// Removes the output of the runs that the record no longer lists.
    pub(crate) fn remove_old_run_logs(&self, record: &WorkloadRecord) {
        let oldest = record.state.runs.first().map_or(OperationNumber(0), |run| run.number);
        for entry in fs::read_dir(self.directory()).into_iter().flatten().flatten() {
            let number = |name: &str| name.strip_prefix("run-")?.strip_suffix(".log")?.parse::<u64>().ok();
            if entry.file_name().to_str().and_then(number).is_some_and(|number| OperationNumber(number) < oldest) {
                warn_unless_missing("remove", &entry.path(), fs::remove_file(entry.path()));
            }
        }
    }

    /// Returns the file of this host's copy of a volume, if it exists and is labeled for the workload.
    pub(crate) fn volume_file(&self, attachment: &Attachment) -> Option<PathBuf> {
        let file = self.host.volume_file(&attachment.key());
        (self.host.is_labeled_for(self.name(), attachment) && file.exists()).then_some(file)
    }

    /// Like [`Self::volume_file`], if the file has the right length.
    pub(crate) fn complete_volume_file(&self, record: &WorkloadRecord, attachment: &Attachment) -> Option<PathBuf> {
        let file = self.volume_file(attachment)?;
        let bytes = file.metadata().ok()?.len();
        let is_complete = match record.spec.machine.disk_format() {
            DiskFormat::Raw => bytes == attachment.image_bytes,
            // A resize extends the file.
            DiskFormat::Volume => bytes >= attachment.image_bytes,
        };
        is_complete.then_some(file)
    }

    /// Returns the results of [`Self::volume_file`] for all volumes of `record`.
    pub(crate) fn volume_files(&self, record: &WorkloadRecord) -> Vec<PathBuf> {
        record.state.attached.iter().filter_map(|attachment| self.volume_file(attachment)).collect()
    }

    /// Reads the labels of the disks. Returns `None` if the workload has no data, or if a disk is missing.
    pub(crate) fn read_copy(&self, record: &WorkloadRecord, is_dead: bool) -> Option<DiskCopy> {
        let predates_restore = self.directory().join(RESTORE_MARKER).exists();
        let read = |attachment: &Attachment| {
            let path = self.complete_volume_file(record, attachment)?;
            let modified = path.metadata().ok()?.modified().ok()?;
            let written_ms = modified.duration_since(SystemTime::UNIX_EPOCH).ok().map(|since| since.as_millis() as u64);
            let written_ms = if is_dead { written_ms } else { None };
            let unlabeled = DiskCopy { predates_restore, written_ms, ..DiskCopy::default() };
            Some(match label::read(&path) {
                Ok(Some(label)) => DiskCopy {
                    generation: Generation(label.generation),
                    is_from_primary: label.primary,
                    is_incomplete: label.unfinished,
                    must_be_kept: label.keep,
                    versions: vec![label.disk_version(None)],
                    ..unlabeled
                },
                Err(label::LabelError::NewerVersion { .. }) => {
                    DiskCopy { must_be_kept: true, versions: vec![Default::default()], ..unlabeled }
                }
                // A backup creates an empty image before it labels it.
                _ => DiskCopy { is_incomplete: self.was_backup(), versions: vec![Default::default()], ..unlabeled },
            })
        };
        let disks = Vec::from_iter(record.state.attached.iter().map(read));
        let labeled =
            disks.iter().flatten().filter(|disk| disk.generation > Generation(0)).min_by_key(|disk| disk.generation);
        let mut copies = Vec::new();
        for (attachment, disk) in record.state.attached.iter().zip(&disks) {
            let has_label = disk.as_ref().is_some_and(|disk| disk.generation > Generation(0));
            // A copy is complete without a volume that was attached after its last run.
            match labeled.filter(|labeled| !has_label && labeled.generation <= attachment.after_generation) {
                Some(labeled) => {
                    let version = disk.as_ref().map(|disk| disk.versions[0].clone()).unwrap_or_default();
                    let must_be_kept = disk.as_ref().is_some_and(|disk| disk.must_be_kept);
                    copies.push(DiskCopy { versions: vec![version], must_be_kept, ..labeled.clone() });
                }
                None => copies.push(disk.clone()?),
            }
        }
        copies.into_iter().reduce(|a, b| DiskCopy {
            generation: a.generation.min(b.generation),
            is_from_primary: a.is_from_primary && b.is_from_primary,
            is_incomplete: a.is_incomplete || b.is_incomplete,
            must_be_kept: a.must_be_kept || b.must_be_kept,
            written_ms: a.written_ms.max(b.written_ms),
            versions: [a.versions, b.versions].concat(),
            ..a
        })
    }

    /// Ends a resync that the last process has left unfinished. No process may be running. Call it before the disks are
    /// judged, relabeled or moved.
    pub(crate) fn recover_disks(&self, record: &WorkloadRecord) {
        let files = self.volume_files(record);
        if let Err(error) = undo::recover(&files) {
            tracing::warn!(workload = %self.name(), "{error}");
        }
        let is_usable = |file: &PathBuf| matches!(label::read(file), Ok(Some(label)) if !label.unfinished);
        if !self.was_backup() || !files.iter().any(is_usable) {
            return;
        }
        // A backup creates a blank file for a volume that its copy lacks. That file would count as damaged.
        for file in files {
            let is_unlabeled = matches!(label::read(&file), Ok(None));
            if is_unlabeled && DiskImage::open(&file, true, true).is_ok_and(|disk| disk.is_blank()) {
                warn_unless_missing("remove", &file, fs::remove_file(&file));
            }
        }
    }

    /// Like [`Self::read_copy`], with the commit numbers. No process may be running.
    pub(crate) fn read_idle_copy(&self, record: &WorkloadRecord, cache: &mut CommitCache) -> Option<DiskCopy> {
        let mut copy = self.read_copy(record, true)?;
        if copy.is_incomplete {
            return Some(copy);
        }
        let format = record.spec.machine.disk_format();
        for (attachment, version) in record.state.attached.iter().zip(&mut copy.versions) {
            version.commit = self.volume_file(attachment).map_or(Some(0), |file| cache.read(file, format));
            copy.is_damaged |= version.commit.is_none();
        }
        Some(copy)
    }

    /// Returns whether a resync can judge each volume file that exists by its own label.
    pub(crate) fn has_only_labeled_volumes(&self, record: &WorkloadRecord) -> bool {
        for attachment in &record.state.attached {
            let Some(file) = self.volume_file(attachment) else { continue };
            let is_labeled = matches!(label::read(&file), Ok(Some(label)) if !label.keep);
            if !is_labeled || self.complete_volume_file(record, attachment).is_none() {
                return false;
            }
        }
        true
    }

    /// Records that the disks may lack the last writes of their generation, so that no cold start uses them.
    pub(crate) fn label_as_backup(&self) -> Result<(), Error> {
        let Some(record) = self.saved_record() else { return Ok(()) };
        self.recover_disks(&record);
        for file in self.volume_files(&record) {
            if let Ok(Some(mut label)) = label::read(&file) {
                label.primary = false;
                label::write(&file, &label).map_err(|error| Error::from_chain(&error))?;
            }
        }
        Ok(())
    }

    /// Records whether the disks may have a generation that the store does not know.
    pub(crate) fn set_predates_restore(&self, predates_restore: bool) -> io::Result<()> {
        let path = self.directory().join(RESTORE_MARKER);
        if predates_restore {
            pollux_fs::replace(&path, 0o600, b"")?;
        } else if path.exists() {
            fs::remove_file(&path)?;
            pollux_fs::sync_parent(&path)?;
        }
        Ok(())
    }

    /// Sets the disks aside with their labels, unless they are an incomplete join. Returns their new directory.
    pub(crate) fn set_aside(&self, record: &WorkloadRecord) -> io::Result<Option<PathBuf>> {
        self.recover_disks(record);
        let copy = self.read_idle_copy(record, &mut CommitCache::default());
        let is_useless = |copy: &DiskCopy| copy.is_incomplete && !copy.is_from_primary && !copy.must_be_kept;
        if self.volume_files(record).is_empty() || copy.as_ref().is_some_and(is_useless) {
            return Ok(None);
        }
        let target = self.host.create_set_aside_dir(self.name(), copy.unwrap_or_default())?;
        for attachment in &record.state.attached {
            if let Some(file) = self.volume_file(attachment) {
                move_volume_file(&file, &target.join(format!("{}.img", attachment.name)))?;
            }
        }
        self.set_predates_restore(false)?;
        Ok(Some(target))
    }

    /// Deletes the disks and their labels. No process may be running.
    pub(crate) fn delete_copy(&self, record: &WorkloadRecord) -> io::Result<()> {
        for file in self.volume_files(record) {
            remove_volume_file(&file)?;
        }
        Ok(())
    }
}

/// Returns the label, the dirty map and the other files that belong to the volume `file`.
fn sidecars(file: &Path) -> io::Result<Vec<PathBuf>> {
    let prefix = file.with_added_extension("pollux");
    let mut paths = Vec::new();
    for entry in fs::read_dir(file.parent().expect("a volume file is in a directory"))? {
        let path = entry?.path();
        if path.as_os_str().as_encoded_bytes().starts_with(prefix.as_os_str().as_encoded_bytes()) {
            paths.push(path);
        }
    }
    // The label comes first, so that it is gone before the files on which its meaning depends.
    paths.sort();
    Ok(paths)
}

fn remove_sidecars(file: &Path) -> io::Result<()> {
    for sidecar in sidecars(file)? {
        fs::remove_file(sidecar)?;
    }
    pollux_fs::sync_parent(file)
}

/// Gives the volume file `to` the sidecars of `from`. It gets the label last.
fn link_sidecars(from: &Path, to: &Path) -> io::Result<()> {
    for sidecar in sidecars(from)?.into_iter().rev() {
        let suffix = &sidecar.as_os_str().as_encoded_bytes()[from.as_os_str().len()..];
        let mut target = to.as_os_str().to_owned();
        target.push(&*String::from_utf8_lossy(suffix));
        fs::hard_link(&sidecar, target)?;
        pollux_fs::sync_parent(to)?;
    }
    Ok(())
}

/// Deletes a volume file, which never remains without its label.
pub(crate) fn remove_volume_file(file: &Path) -> io::Result<()> {
    fs::remove_file(file)?;
    remove_sidecars(file)
}

/// Replaces the volume file `to` with `from`. After a crash, `to` is one of the two, and has its own label or none.
pub(crate) fn replace_volume_file(from: &Path, to: &Path) -> io::Result<()> {
    if !to.try_exists()? {
        return move_volume_file(from, to);
    }
    remove_sidecars(to)?;
    fs::rename(from, to)?;
    pollux_fs::sync_parent(to)?;
    link_sidecars(from, to)?;
    remove_sidecars(from)
}

/// Moves a volume file with one rename. It has its label before and afterwards. Fails if `to` exists.
pub(crate) fn move_volume_file(from: &Path, to: &Path) -> io::Result<()> {
    if to.try_exists()? {
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, format!("{} exists", to.display())));
    }
    // An interrupted move or deletion may have left some.
    remove_sidecars(to)?;
    link_sidecars(from, to)?;
    fs::rename(from, to)?;
    pollux_fs::sync_parent(to)?;
    remove_sidecars(from)
}

/// Creates the directories of workloads. Without its mutex, a request and the reconciler could both find no directory,
/// and the second would set aside that of the first.
#[derive(Debug)]
pub(crate) struct WorkloadDirectories {
    pub(super) dir: HostDir,
}

impl WorkloadDirectories {
    /// Makes the directory belong to `record`. A new directory gets the files in `staged`. The directory of an earlier
    /// workload is set aside, because it may hold the only copy of a boot file or a history.
    pub(crate) fn prepare(&mut self, record: &WorkloadRecord, staged: Option<&Path>) -> io::Result<()> {
        let process = self.dir.replica(&record.state.name);
        if process.belongs_to(record.id) {
            return Ok(());
        }
        if !process.is_dead() {
            return Err(io::Error::other("a replica of an earlier workload with this name is still running"));
        }
        let empty = self.dir.create_staging_dir()?;
        let staged = staged.unwrap_or(empty.path());
        if !self.dir.state_key_path().try_exists()? {
            pollux_fs::replace(&self.dir.state_key_path(), 0o600, &RecordKey::generate()?.0)?;
        }
        process.write_record(staged, record)?;
        if process.directory().exists() {
            if let Some(old) = process.saved_record() {
                // Only that record says which volumes must be rolled back together.
                process.recover_disks(&old);
            }
            process.write_json(COPY_FILE, &DiskCopy::default())?;
            let target = self.dir.new_set_aside_path(process.name())?;
            tracing::warn!(directory = %target.display(), "keeping the files of an earlier workload");
            fs::rename(process.directory(), &target)?;
            pollux_fs::sync_parent(&target)?;
        }
        fs::rename(staged, process.directory())?;
        pollux_fs::sync_parent(process.directory())
    }
}

/// Changes the volumes of workloads that do not run.
#[derive(Debug)]
pub(crate) struct IdleVolumes {
    pub(super) dir: HostDir,
}

impl IdleVolumes {
    /// Calls `change` while no replica of `name` can start on this host. Returns `None` if one runs.
    pub(crate) fn change<T>(&mut self, name: &WorkloadName, change: impl FnOnce() -> T) -> io::Result<Option<T>> {
        let Some(_no_start) = self.dir.replica(name).prevent_start()? else { return Ok(None) };
        Ok(Some(change()))
    }
}

impl HostDir {
    /// Returns the unused path `set-aside/NAME@TIME`.
    fn new_set_aside_path(&self, name: &WorkloadName) -> io::Result<PathBuf> {
        DirBuilder::new().recursive(true).mode(0o700).create(self.path().join("set-aside"))?;
        let mut time_ms = records::now_ms();
        while self.set_aside_path(name, time_ms).exists() {
            time_ms += 1;
        }
        Ok(self.set_aside_path(name, time_ms))
    }

    /// Creates and returns a directory in `set-aside/`, for the volume files that `copy` describes.
    pub(crate) fn create_set_aside_dir(&self, name: &WorkloadName, mut copy: DiskCopy) -> io::Result<PathBuf> {
        // A host reports many such copies.
        for version in &mut copy.versions {
            version.lineage = Lineage::default();
        }
        let target = self.new_set_aside_path(name)?;
        DirBuilder::new().mode(0o700).create(&target)?;
        pollux_fs::sync_parent(&target)?;
        pollux_fs::replace(&target.join(COPY_FILE), 0o600, &serde_json::to_vec(&copy)?)?;
        Ok(target)
    }

    pub(crate) fn set_aside_path(&self, name: &WorkloadName, time_ms: u64) -> PathBuf {
        self.path().join(format!("set-aside/{name}@{time_ms}"))
    }

    /// The newest copies that were set aside.
    pub(crate) fn list_set_aside(&self) -> Vec<SetAsideCopy> {
        let read = |path: PathBuf| {
            let (workload, time) = path.file_name()?.to_str()?.split_once('@')?;
            let copy = serde_json::from_slice(&fs::read(path.join(COPY_FILE)).ok()?).ok()?;
            let workload = WorkloadName(workload.into());
            let directory = path.display().to_string();
            Some((time.parse::<u64>().ok()?, SetAsideCopy { workload, directory, copy }))
        };
        let entries = fs::read_dir(self.path().join("set-aside")).into_iter().flatten().flatten();
        let mut copies: Vec<_> = entries.filter_map(|entry| read(entry.path())).collect();
        copies.sort_by(|(a, a_copy), (b, b_copy)| (b, &b_copy.directory).cmp(&(a, &a_copy.directory)));
        copies.into_iter().take(MAX_REPORTED_COPIES).map(|(_, copy)| copy).collect()
    }
}

/// Requests a shared file of `bytes` bytes from the daemon at `from`, and returns a reader for it.
pub(crate) fn request(
    dir: &HostDir,
    from: &str,
    name: &WorkloadName,
    file: &Path,
    bytes: u64,
) -> io::Result<impl Read + use<>> {
    let request = |returns| Request::File { name: name.0.clone(), file: file.to_string_lossy().into_owned(), returns };
    let (size, reader) = remote::query(dir, from, request)?;
    if size != bytes {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("the file on {from} has another size")));
    }
    Ok(reader.take(bytes))
}

/// Copies a shared file of `record` from the first of the daemons at `sources` that has it with the right digest. A
/// partial file is never visible.
pub(crate) fn fetch(
    dir: &HostDir,
    sources: &[String],
    name: &WorkloadName,
    record: &WorkloadRecord,
    file: &Path,
    bytes: u64,
) -> io::Result<()> {
    let digest = record.all_digests().get(&file.to_path_buf()).map(|digest| digest.as_str());
    let staging = dir.create_staging_dir()?;
    let staged = staging.path().join(file);
    let mut result = Err(io::Error::other("no other host is up"));
    for from in sources {
        result = request(dir, from, name, file, bytes).and_then(|reader| {
            pollux_fs::replace_with(&staged, 0o600, |copy| {
                let found = copy_with_digest(reader, &mut *copy)?;
                let is_intact = copy.metadata()?.len() == bytes && digest.is_none_or(|digest| digest == found);
                if !is_intact {
                    return Err(io::Error::other(format!("the file from {from} is damaged")));
                }
                if digest.is_some() {
                    crate::host::images::mark_verified(copy);
                }
                Ok(())
            })
        });
        if result.is_ok() {
            break;
        }
    }
    result?;
    dir.add_images(record, staging.path());
    let target = dir.replica(name).directory().join(file);
    fs::rename(staged, &target)?;
    pollux_fs::sync_parent(&target)
}

#[cfg(test)]
mod tests {
    use super::*;

    struct InterruptedOnce(bool);

    impl Read for InterruptedOnce {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            if std::mem::take(&mut self.0) { Err(io::ErrorKind::Interrupted.into()) } else { Ok(0) }
        }
    }

    #[test]
    fn concurrent_preparations_set_nothing_aside() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = HostDir(temporary.path().into());
        dir.create().unwrap();
        let mut record = WorkloadRecord { id: RecordId(7), ..WorkloadRecord::default() };
        record.state.name = WorkloadName("web".into());
        let replica = dir.replica(&record.state.name);
        let locks = crate::host::locks::HostLocks::new(&dir);
        let add_file = &|index: u8| {
            locks.directories().prepare(&record, None).unwrap();
            fs::write(replica.directory().join(index.to_string()), "").unwrap();
        };
        std::thread::scope(|scope| {
            for index in 0..8 {
                scope.spawn(move || add_file(index));
            }
        });
        assert!((0..8).all(|index| replica.directory().join(index.to_string()).exists()));
    }

    #[test]
    fn replica_cannot_forge_the_copy_of_a_record() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = HostDir(temporary.path().into());
        dir.create().unwrap();
        let locks = crate::host::locks::HostLocks::new(&dir);
        let [web, db] = ["web", "db"].map(|name| {
            let mut record = WorkloadRecord { id: RecordId(7), ..WorkloadRecord::default() };
            record.state.name = WorkloadName(name.into());
            locks.directories().prepare(&record, None).unwrap();
            dir.replica(&record.state.name)
        });
        assert!(web.belongs_to(RecordId(7)));
        let [own, other] =
            [&web, &db].map(|replica| fs::read_to_string(replica.directory().join(RECORD_FILE)).unwrap());
        for forged in [own.replace("web", "db"), own.lines().next().unwrap().into(), other] {
            fs::write(web.directory().join(RECORD_FILE), forged).unwrap();
            assert!(web.saved_record().is_none());
        }
    }

    #[test]
    fn copy_continues_after_a_partial_tls_record() {
        let mut copy = Vec::new();
        let digest = copy_with_digest(b"ima".chain(InterruptedOnce(true)).chain(&b"ge"[..]), &mut copy).unwrap();
        assert_eq!((&copy[..], digest), (&b"image"[..], copy_with_digest(&b"image"[..], io::sink()).unwrap()));
    }

    #[test]
    fn volume_file_moves_with_its_own_sidecars_and_overwrites_another_only_on_request() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        for name in ["a.img", "a.img.pollux", "b.img.pollux", "b.img.pollux-changes", "c.img"] {
            fs::write(path(name), name).unwrap();
        }
        assert!(move_volume_file(&path("a.img"), &path("c.img")).is_err());
        move_volume_file(&path("a.img"), &path("b.img")).unwrap();
        assert_eq!(fs::read_to_string(path("b.img.pollux")).unwrap(), "a.img.pollux");
        assert_eq!(fs::read_to_string(path("c.img")).unwrap(), "c.img");
        assert_eq!(directory.path().read_dir().unwrap().count(), 3);
        fs::write(path("c.img.pollux-changes"), "").unwrap();
        replace_volume_file(&path("b.img"), &path("c.img")).unwrap();
        assert_eq!(fs::read_to_string(path("c.img")).unwrap(), "a.img");
        assert_eq!(fs::read_to_string(path("c.img.pollux")).unwrap(), "a.img.pollux");
        assert_eq!(directory.path().read_dir().unwrap().count(), 2);
    }
}

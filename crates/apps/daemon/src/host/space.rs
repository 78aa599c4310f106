//! Owns this host's space: measures what is promised, and grants reservations. [`pollux_cluster::space`] has the rules.
//!
//! Invariant: no space is granted twice. A caller keeps its [`Reservation`] until the host's files show the promise. The
//! lock is held only while local files are read, so no thread waits for the holder of a reservation.

use crate::host::config::HostDir;
use crate::host::process::ReplicaProcess;
use crate::store::records::{self, WorkloadRecord};
use pollux_api::spec::Volume;
use pollux_api::{Error, ErrorCode};
use pollux_cluster::space::{Budget, Promise, VolumeCapacity, bytes_for_backup, volume_bytes};
use pollux_cluster::{ClusterView, DesiredState, HostName, WorkloadName};
use pollux_replica::ErrorExt;
use pollux_storage::volume::read_capacity;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

pub(crate) const SPACE_HINT: &str =
    "choose a smaller size, or free some space; `pollux volume ls` lists the old copies";

/// Returns what a file takes on the host, or 0 if it is missing.
pub(crate) fn allocated_bytes(file: &Path) -> u64 {
    file.metadata().map_or(0, |metadata| metadata.blocks().saturating_mul(512))
}

impl WorkloadRecord {
    /// Returns the length in bytes with which `file` was created, or 0 if it is unknown.
    pub(crate) fn file_bytes(&self, file: &Path) -> u64 {
        self.files.get(file).copied().unwrap_or(0)
    }

    /// Returns the file of the volume `name`, if it is one of the disks of `process`.
    fn local_file(&self, name: Option<&str>, process: Option<&ReplicaProcess>) -> Option<PathBuf> {
        process?.volume_file(self.attachment(name?)?)
    }

    /// Returns what is known about the capacity of `volume`, from this record and from the copy of `process`.
    pub(crate) fn capacity_of(&self, volume: &Volume, process: Option<&ReplicaProcess>) -> VolumeCapacity {
        let attachment = volume.name.as_deref().and_then(|name| self.attachment(name));
        VolumeCapacity {
            initial: volume.capacity(),
            requested: attachment.and_then(|attachment| self.capacities.get(&attachment.id).copied()),
            stored: self.local_file(volume.name.as_deref(), process).and_then(|file| read_capacity(&file)),
            grows: volume.size.is_none(),
        }
    }

    fn promise(&self, process: &ReplicaProcess, is_idle: bool) -> Promise {
        let allocated = |name| self.local_file(name, Some(process)).map_or(0, |file| allocated_bytes(&file));
        let mut promise = Promise::default();
        for disk in records::vm_volumes(&self.spec) {
            promise.add_disk(self.file_bytes(disk), allocated(disk.to_str()));
        }
        for volume in self.spec.machine.volumes() {
            let capacity = self.capacity_of(volume, Some(process)).promised(is_idle);
            promise.add_disk(volume_bytes(capacity), allocated(volume.name.as_deref()));
        }
        promise
    }
}

/// The space that an operation needs.
#[derive(Debug, Default)]
pub(crate) struct SpaceRequest {
    pub(crate) bytes: u64,
    /// The file that takes this space while it is written.
    pub(crate) file: Option<PathBuf>,
    /// The workload whose promise the operation may use.
    pub(crate) workload: Option<WorkloadName>,
}

impl SpaceRequest {
    pub(crate) fn new(bytes: u64) -> Self {
        Self { bytes, ..Self::default() }
    }

    fn outstanding_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.file.as_deref().map_or(0, allocated_bytes))
    }
}

/// Space that no other operation gets until this is dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct Reservation {
    _request: Arc<SpaceRequest>,
}

fn reserved_bytes(granted: &[Weak<SpaceRequest>]) -> u64 {
    granted.iter().filter_map(Weak::upgrade).map(|request| request.outstanding_bytes()).fold(0, u64::saturating_add)
}

/// The replicas learn of the promised space in steps of this size.
const RESERVE_STEP_BYTES: u64 = 8 << 20;

/// The histories on the host's own file system, at the last check.
#[derive(Clone, Debug, Default)]
pub(crate) struct LocalHistories {
    pub(super) workloads: BTreeSet<WorkloadName>,
    pub(super) promised_bytes: u64,
    pub(super) history_bytes: u64,
    pub(super) free_bytes: u64,
}

impl LocalHistories {
    /// Returns the space that the history of `workload` must leave free.
    pub(crate) fn reserved_bytes(&self, workload: &WorkloadName) -> u64 {
        if self.workloads.contains(workload) {
            self.promised_bytes.div_ceil(RESERVE_STEP_BYTES).saturating_mul(RESERVE_STEP_BYTES)
        } else {
            0
        }
    }

    /// Returns the space that can be promised if `free_bytes` are free now: histories give way.
    pub(crate) fn available_bytes(&self, free_bytes: u64) -> u64 {
        // A part that was removed since the check must not count twice.
        free_bytes.min(self.free_bytes).saturating_add(self.history_bytes).max(free_bytes)
    }
}

#[derive(Debug)]
pub(crate) struct HostSpace {
    dir: HostDir,
    host: HostName,
    granted: Mutex<Vec<Weak<SpaceRequest>>>,
    /// The directory of each workload's history on this host.
    history_directories: Mutex<BTreeMap<WorkloadName, PathBuf>>,
    histories: Mutex<LocalHistories>,
}

impl HostSpace {
    pub(crate) fn new(dir: HostDir, host: HostName) -> Self {
        Self {
            dir,
            host,
            granted: Mutex::default(),
            history_directories: Mutex::default(),
            histories: Mutex::default(),
        }
    }

    /// Notes the histories in `saved`, this host's own copies of the records.
    pub(crate) fn watch_histories<'a>(&self, saved: impl Iterator<Item = &'a WorkloadRecord>) {
        let mut directories = BTreeMap::new();
        for record in saved {
            if let Some(history) = &record.spec.history {
                let name = &record.state.name;
                directories
                    .insert(name.clone(), self.dir.replica(name).directory().join(&history.dir).join(&self.host.0));
            }
        }
        *self.history_directories.lock().unwrap_or_else(PoisonError::into_inner) = directories;
    }

    pub(crate) fn history_directories(&self) -> BTreeMap<WorkloadName, PathBuf> {
        self.history_directories.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn histories(&self) -> MutexGuard<'_, LocalHistories> {
        self.histories.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the part of the free space that is promised or reserved.
    pub(crate) fn promised_bytes(&self) -> io::Result<u64> {
        let reserved_bytes = reserved_bytes(&self.granted.lock().unwrap_or_else(PoisonError::into_inner));
        Ok(Budget { reserved_bytes, ..self.budget()? }.promised_bytes())
    }

    /// Returns the budget without reservations, given this host's own copies of the records.
    pub(crate) fn budget_of<'a>(&self, saved: impl Iterator<Item = &'a WorkloadRecord>) -> io::Result<Budget> {
        let mut budget = Budget::default();
        for record in saved {
            let state = &record.state;
            if state.attached.is_empty() && records::volume_names(&record.spec).is_empty() {
                continue;
            }
            let process = self.dir.replica(&state.name);
            let is_home = state.home == self.host && state.requested.desired != DesiredState::Deleted;
            let should_run_here = is_home && state.requested.desired == DesiredState::Running;
            let is_in_use = should_run_here || !process.is_dead();
            // A new workload or a new backup has no copy yet.
            if is_home || is_in_use || !process.volume_files(record).is_empty() {
                budget.promises.insert(state.name.clone(), record.promise(&process, !is_in_use));
            }
        }
        let free_bytes = self.dir.space()?.free.0;
        budget.free_bytes = self.histories().available_bytes(free_bytes);
        Ok(budget)
    }

    /// Like [`Self::budget_of`], and reads the records.
    pub(crate) fn budget(&self) -> io::Result<Budget> {
        let names = self.dir.list_workloads()?;
        let saved = Vec::from_iter(names.iter().filter_map(|name| self.dir.replica(name).saved_record()));
        self.budget_of(saved.iter())
    }

    /// Fails with `NoSpace` unless the space is free, and neither promised nor reserved. The error names `subject`.
    pub(crate) fn reserve(&self, request: SpaceRequest, subject: &str) -> Result<Reservation, Error> {
        let request = Arc::new(request);
        let needed_bytes = request.outstanding_bytes();
        if needed_bytes == 0 {
            return Ok(Reservation { _request: request });
        }
        let mut granted = self.granted.lock().unwrap_or_else(PoisonError::into_inner);
        granted.retain(|other| other.strong_count() > 0);
        // Reservations are read first, so that one which becomes a promise meanwhile is not missed.
        let reserved_bytes = reserved_bytes(&granted);
        let mut budget = Budget { reserved_bytes, ..self.budget().map_err(|error| Error::from_chain(&error))? };
        if let Some(workload) = &request.workload {
            budget.promises.remove(workload);
        }
        if !budget.admits(needed_bytes) {
            let message = format!(
                "cannot find space for {subject}: it needs {} MiB more; {} MiB are free, and {} MiB are promised to others",
                needed_bytes >> 20,
                budget.free_bytes >> 20,
                budget.promised_bytes() >> 20
            );
            return Err(Error::new(ErrorCode::NoSpace, message).hint(SPACE_HINT));
        }
        granted.push(Arc::downgrade(&request));
        Ok(Reservation { _request: request })
    }

    /// Reserves the space for what this host lacks of a backup: boot files, disks, and the capacity that the primary's
    /// volumes have gained.
    pub(crate) fn reserve_backup(&self, view: &ClusterView, record: &WorkloadRecord) -> Result<Reservation, Error> {
        let name = &record.state.name;
        let process = self.dir.replica(name);
        let local = process.belongs_to(record.id).then_some(&process);
        let mut wanted = Promise::default();
        let mut present = Promise::default();
        for disk in records::vm_volumes(&record.spec) {
            wanted.add_disk(record.file_bytes(disk), 0);
            if record.local_file(disk.to_str(), local).is_some() {
                present.add_disk(record.file_bytes(disk), 0);
            }
        }
        for volume in record.spec.machine.volumes() {
            let mut capacity = record.capacity_of(volume, local);
            if let Some(stored) = volume.name.as_ref().and_then(|name| view.volumes.get(name))
                && stored.copies.contains_key(&self.host)
            {
                capacity.stored.get_or_insert(stored.content.capacity_bytes);
            }
            wanted.add_disk(volume_bytes(capacity.promised(true)), 0);
            present.add_disk(volume_bytes(capacity.stored.unwrap_or(0)), 0);
        }
        let mut request =
            SpaceRequest::new(bytes_for_backup(view, &record.state, wanted.total_bytes, present.total_bytes));
        if present.total_bytes == 0 {
            request.workload = Some(name.clone());
        }
        let images = self.dir.list_images();
        for (file, digest) in &record.digests {
            if !images.contains(digest) && !record.has_file(process.directory(), file) {
                request.bytes = request.bytes.saturating_add(record.file_bytes(file));
            }
        }
        self.reserve(request, "a backup")
    }
}

/// The space of a file that is being received, and whose final size is unknown.
#[derive(Debug)]
pub(crate) struct GrowingFile<'a> {
    space: &'a HostSpace,
    pub(crate) path: &'a Path,
    /// The workload whose promise the file may use.
    workload: Option<WorkloadName>,
    written_bytes: u64,
    reserved_bytes: u64,
    reservation: Option<Reservation>,
}

impl<'a> GrowingFile<'a> {
    pub(crate) fn new(space: &'a HostSpace, path: &'a Path, workload: Option<WorkloadName>) -> Self {
        Self { space, path, workload, written_bytes: 0, reserved_bytes: 0, reservation: None }
    }

    /// Reserves the space for a write of `bytes` more. Fails as [`HostSpace::reserve`] does.
    pub(crate) fn prepare_write(&mut self, bytes: u64) -> Result<(), Error> {
        let needed_bytes = self.written_bytes.saturating_add(bytes);
        if needed_bytes > self.reserved_bytes {
            // Each reservation reads all records, so it covers some later writes too, if they fit.
            let preferred_bytes = needed_bytes.saturating_add(self.written_bytes / 32);
            if self.reserve(preferred_bytes).is_err() {
                self.reserve(needed_bytes)?;
            }
        }
        self.written_bytes = needed_bytes;
        Ok(())
    }

    /// Replaces the reservation by one for a file of `bytes`.
    fn reserve(&mut self, bytes: u64) -> Result<(), Error> {
        self.reservation = None;
        self.reserved_bytes = 0;
        let request = SpaceRequest { bytes, file: Some(self.path.into()), workload: self.workload.clone() };
        self.reservation = Some(self.space.reserve(request, "the rest of the upload")?);
        self.reserved_bytes = bytes;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_space_is_not_granted_again_until_it_is_released() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let dir = HostDir(directory.path().into());
        std::fs::create_dir_all(dir.replica(&WorkloadName("db".into())).directory()).expect("create a directory");
        let bytes = dir.space().expect("query the file system").free.0 / 3 * 2;
        let space = HostSpace::new(dir, HostName::default());
        let reserve = || space.reserve(SpaceRequest::new(bytes), "a test");
        let first = reserve().expect("the space is free");
        assert_eq!(reserve().expect_err("the space is reserved").code, ErrorCode::NoSpace);
        drop(first);
        assert!(reserve().is_ok());
    }

    #[test]
    fn growing_file_and_other_operations_do_not_share_space() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let dir = HostDir(directory.path().into());
        std::fs::create_dir_all(dir.replica(&WorkloadName("db".into())).directory()).expect("create a directory");
        let bytes = dir.space().expect("query the file system").free.0 / 3 * 2;
        let space = HostSpace::new(dir, HostName::default());
        let reserve = || space.reserve(SpaceRequest::new(bytes), "a test");
        let path = directory.path().join("upload");
        let mut file = GrowingFile::new(&space, &path, None);

        let other = reserve().expect("the space is free");
        file.prepare_write(1).expect("some space is left");
        assert_eq!(file.prepare_write(bytes).expect_err("the space is reserved").code, ErrorCode::NoSpace);
        drop(other);
        file.prepare_write(bytes).expect("the space is free again");
        file.prepare_write(1).expect("its own reservation does not count");
        assert_eq!(reserve().expect_err("the file has the space").code, ErrorCode::NoSpace);
    }

    #[test]
    fn upload_that_only_just_fits_is_accepted() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let dir = HostDir(directory.path().into());
        std::fs::create_dir_all(dir.replica(&WorkloadName("db".into())).directory()).expect("create a directory");
        let space = HostSpace::new(dir, HostName::default());
        let path = directory.path().join("upload");
        let mut file = GrowingFile::new(&space, &path, None);
        // Less than 1/32 is left, but enough for what other programs write during the test.
        let bytes = space.budget().expect("query the file system").free_bytes / 64 * 63;
        file.prepare_write(bytes).expect("the space is free");
        file.prepare_write(1).expect("this write fits, although the preferred reservation does not");
        assert_eq!(file.prepare_write(bytes).expect_err("the space is used up").code, ErrorCode::NoSpace);
    }

    #[test]
    fn space_of_histories_can_be_promised_once() {
        let histories = LocalHistories { history_bytes: 500, free_bytes: 100, ..LocalHistories::default() };
        assert_eq!([40, 100, 400, 700].map(|free_bytes| histories.available_bytes(free_bytes)), [540, 600, 600, 700]);
    }
}

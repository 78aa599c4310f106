//! Resizes and replaces a volume with which no workload runs.
//!
//! Invariants:
//! - If a stopped workload has the volume, only the copy that its next start would use is changed, and the change excludes
//!   that start. The copy keeps its label and loses its dirty map, so the next backup compares all its data with it.
//! - Otherwise a change starts a new branch of the lineage, and fails if a workload has taken the volume meanwhile.

use crate::host::space::{GrowingFile, HostSpace, SpaceRequest};
use crate::host::volume_copies::{FileId, read_content};
use crate::requests::forward::Duplex;
use crate::requests::handler::Handler;
use crate::requests::volume_files::{IdleVolume, RECORD_POLL_INTERVAL, RECORD_TIMEOUT, Result, was_used};
use crate::store::records::{self, Store, WorkloadRecord};
use crate::store::{events, volumes};
use pollux_api::{ChunkReader, Error, ErrorCode, VolumeRequest, receive_file, wire};
use pollux_cluster::{
    BranchId, DiskFormat, DiskVersion, Integrity, Lineage, VolumeContent, VolumeRecord, WorkloadName,
};
use pollux_replica::ErrorExt;
use pollux_storage::label::{self, DiskLabel};
use pollux_storage::volume::{self, Capacity, Volume};
use std::fs::File;
use std::io::BufReader;
use std::ops::ControlFlow;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Instant;

/// How much space an import reserves at a time. Each reservation reads all records.
const ARCHIVE_PART_BYTES: u64 = 32 << 20;

fn new_branch() -> std::io::Result<BranchId> {
    Ok(BranchId(u32::from_le_bytes(pollux_store::random::random_bytes()?).max(1)))
}

/// Gives `file` this lineage, and returns what it has.
fn label_content(file: &Path, format: DiskFormat, lineage: Lineage) -> Result<VolumeContent> {
    let mut content = read_content(file, format)?;
    label::write(file, &DiskLabel::unused(lineage.clone()))?;
    content.version.lineage = lineage;
    Ok(content)
}

/// Verifies and labels a client's `file`, which is to replace the content of `volume`. Returns what it has.
pub(super) fn prepare_import(volume: &VolumeRecord, file: &Path) -> Result<VolumeContent> {
    File::open(file)?.sync_all()?;
    if volume.format == DiskFormat::Volume {
        verify_upload(file)?;
    }
    label_content(file, volume.format, volume.content.version.lineage.after_import(new_branch()?))
}

/// Returns the capacity for an archive that is imported into `volume`.
fn import_capacity(volume: &VolumeRecord, requested_bytes: Option<u64>) -> Capacity {
    let kept_bytes = volume.size.and(Some(volume.content.capacity_bytes));
    requested_bytes
        .or(kept_bytes)
        .map_or(Capacity::AtLeast(pollux_api::spec::Volume::INITIAL_CAPACITY), Capacity::Fixed)
}

impl<S: Store> Handler<S> {
    /// Gives `volume` a new capacity in bytes. `staged` is a free path for a file.
    pub(super) fn resize_idle(&mut self, volume: &IdleVolume, capacity: u64, staged: &Path) -> Result<()> {
        let record = &volume.record;
        if let Some(user) = &volume.user {
            self.prepare_resize(user, &record.name, capacity)?;
            return self.change_disk(user, &record.name, |file| Ok(volume::resize(file, capacity)?));
        }
        if record.is_empty() {
            volume::create(staged, capacity, None)?;
            return self.import(record, staged);
        }
        self.resize(record, capacity)
    }

    /// Receives the new content of `volume` from `client` at the free path `staged`, and replaces the old one.
    pub(super) fn replace_idle(
        &mut self,
        volume: &IdleVolume,
        request: &VolumeRequest,
        staged: &Path,
        client: &dyn Duplex,
    ) -> Result<()> {
        let IdleVolume { record, user, .. } = volume;
        let confirmed = if user.is_some() { Some(FileId::of(&self.local_file(volume)?)?) } else { None };
        let space = &self.shared.space;
        let workload = user.as_ref().map(|user| user.state.name.clone());
        match request {
            VolumeRequest::Import { capacity } => {
                receive_archive(client, space, workload, staged, import_capacity(record, *capacity))?;
            }
            _ => receive_volume_file(client, GrowingFile::new(space, staged, workload))?,
        }
        let Some(user) = user else { return self.import(record, staged) };
        let new = File::options().write(true).open(staged)?;
        // A start takes a file that is shorter than the one which the workload has got for a truncated one.
        let min_bytes = user.attachment(&record.name).map_or(0, |attachment| attachment.image_bytes);
        new.set_len(new.metadata()?.len().max(min_bytes))?;
        new.sync_all()?;
        verify_upload(staged)?;
        let usage = Volume::open(staged)?.usage();
        let _space = self.reserve_capacity(user, &record.name, usage.capacity, usage.on_disk)?;
        self.change_disk(user, &record.name, |file| {
            // The operator has not agreed to lose what was written during the upload.
            if Some(FileId::of(file)?) != confirmed {
                return Err(was_used(&record.name).into());
            }
            Ok(volume::replace(file, staged)?)
        })
    }

    /// Calls `change` with the file of the volume `name` of the stopped `user`, while no replica can start on this host.
    fn change_disk(
        &mut self,
        user: &WorkloadRecord,
        name: &str,
        change: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<()> {
        let locks = self.shared.locks.clone();
        let result = locks.idle_volumes().change(&user.state.name, || {
            let volume = self.locate_idle(name, &VolumeRequest::Replace)?;
            if volume.user.as_ref().is_none_or(|current| current.id != user.id) {
                return Err(was_used(name).into());
            }
            let file = self.local_file(&volume)?;
            // The reconciler must not seal or repair a copy that is half changed.
            let _copies = locks.volume_copies();
            change(&file).map(|()| file)
        })?;
        self.shared.notify_replica_changed(&user.state.name);
        let file = result.ok_or_else(|| was_used(name))??;
        self.wait_until_recorded(name, &file)
    }

    /// Waits until the store has the content of `file`, the volume `name`. Until then, the loss of this host would let the
    /// workload continue from a copy without the change.
    fn wait_until_recorded(&mut self, name: &str, file: &Path) -> Result<()> {
        let commit = Volume::open(file)?.commit_number();
        // An imported file has a branch of its own, and may have fewer commits than the one that it replaces.
        let branch = label::read(file)?.map(|label| label.lineage.branch).unwrap_or_default();
        let has_change = |version: &DiskVersion| version.lineage.branch == branch && version.commit >= commit;
        let started = Instant::now();
        while !self
            .shared
            .wait_fresh()?
            .view
            .volumes
            .get(name)
            .is_some_and(|volume| has_change(&volume.content.version))
        {
            if started.elapsed() > RECORD_TIMEOUT {
                let message = format!("cannot record the change of the volume {name}: only this host knows it");
                return Err(Error::new(ErrorCode::StateNotReached, message).hint("run the command again").into());
            }
            std::thread::sleep(RECORD_POLL_INTERVAL);
        }
        Ok(())
    }

    fn import(&mut self, old: &VolumeRecord, file: &Path) -> Result<()> {
        let content = prepare_import(old, file)?;
        let locks = self.shared.locks.clone();
        let mut copies = locks.volume_copies();
        let _no_start = self.dir.lock_volume(&old.key())?;
        // Until the new content has a verified copy, the other hosts keep those of the old one.
        let new = self.replace_content(old, content, Integrity::Intact)?;
        if let Some(kept) = copies.install(&self.config.name, &new, file, Integrity::Intact)? {
            events::log_set_aside(&mut self.store, &self.config.name, &new.name, &kept.directory, &kept.reason)?;
        }
        self.shared.notify_store_changed();
        Ok(())
    }

    fn resize(&mut self, old: &VolumeRecord, capacity: u64) -> Result<()> {
        let locks = self.shared.locks.clone();
        let mut copies = locks.volume_copies();
        if volumes::require(&mut self.store, &self.key, &old.name)?.changed_ms != old.changed_ms || old.owner.is_some()
        {
            return Err(was_used(&old.name).into());
        }
        let file = copies.current_file(old).ok_or_else(|| was_used(&old.name))?;
        volume::resize(&file, capacity)?;
        let DiskVersion { generation, lineage, commit } = &old.content.version;
        let content =
            label_content(&file, old.format, lineage.after_start(new_branch()?, *generation, commit.unwrap_or(0)))?;
        self.shared.notify_store_changed();
        self.replace_content(old, content, Integrity::Unverified)?;
        Ok(())
    }

    /// Makes this host's `content` that of the volume whose record was `old`. Returns the new record.
    fn replace_content(
        &mut self,
        old: &VolumeRecord,
        content: VolumeContent,
        integrity: Integrity,
    ) -> Result<VolumeRecord, Error> {
        volumes::modify(&mut self.store, &self.key, &old.name, |_, record| {
            let is_unchanged =
                |stored: &&mut VolumeRecord| stored.changed_ms == old.changed_ms && stored.owner.is_none();
            let stored = record.as_mut().filter(is_unchanged).ok_or_else(|| was_used(&old.name))?;
            stored.size = stored.size.and(Some(content.capacity_bytes));
            stored.set_content(&self.config.name, content.clone(), integrity);
            stored.mark_changed(records::now_ms());
            Ok(stored.clone())
        })
    }
}

/// Asks `client` for a tar archive, and creates `file` with its files. It may use the space that is promised to `workload`.
/// Fails with `NoSpace` as [`receive_volume_file`] does.
fn receive_archive(
    client: &dyn Duplex,
    space: &HostSpace,
    workload: Option<WorkloadName>,
    file: &Path,
    capacity: Capacity,
) -> Result<()> {
    let mut reservation = None;
    let mut reserved_bytes = 0;
    let mut reader = BufReader::new(client);
    wire::send(client, &(), &[])?;
    let mut chunks = ChunkReader::new(|| {
        let (response, data) = wire::receive(&mut reader).map_err(|error| Error::from_chain(&error))?;
        // What has been written is no longer free, so only the next part needs a reservation.
        if reserved_bytes < data.len() as u64 {
            drop(reservation.take());
            reserved_bytes = ARCHIVE_PART_BYTES.max(data.len() as u64);
            reservation = Some(space.reserve(
                SpaceRequest { workload: workload.clone(), ..SpaceRequest::new(reserved_bytes) },
                "the rest of the archive",
            )?);
        }
        reserved_bytes -= data.len() as u64;
        Ok((response, data))
    });
    volume::import(file, capacity, &mut chunks, Path::new("the archive"))?;
    Ok(chunks.finish()?)
}

/// Asks `client` for a volume file, and writes it to `new`. Fails with `NoSpace` before
/// that takes space which is promised to others.
fn receive_volume_file(client: &dyn Duplex, mut new: GrowingFile<'_>) -> Result<()> {
    let file = File::options().write(true).create_new(true).mode(0o600).open(new.path)?;
    let mut reader = BufReader::new(client);
    wire::send(client, &(), &[])?;
    receive_file(&file, || {
        let (response, data) = wire::receive(&mut reader).map_err(|error| Error::from_chain(&error))?;
        new.prepare_write(data.len() as u64)?;
        Ok((response, data))
    })?;
    Volume::open(new.path)?;
    Ok(())
}

/// Fails unless all data of a client's `file`, which is on stable storage, matches its checksums.
fn verify_upload(file: &Path) -> Result<()> {
    if !Volume::open_uncached(file)?.find_bad_blocks(|_| ControlFlow::Continue(()))?.is_empty() {
        let error = Error::new(ErrorCode::DiskError, "the volume file has damaged data");
        return Err(error.hint("`pollux volume verify ./FILE` lists the damaged files").into());
    }
    Ok(())
}

//! Serves [`StorageRequest`]s: the volumes of a workload that does not run, the disks that were set aside, and this
//! host's part of a history.
//!
//! Invariant: only the copy that the next start would use is read or changed, and a change excludes that start. The copy
//! keeps its label and loses its dirty map, so the next backup compares its whole image with it.

use crate::host::space::{GrowingFile, HostSpace, SpaceRequest};
use crate::requests::forward::{self, Duplex};
use crate::requests::handler::{Handler, find_record, require_known_host, wrong_state};
use crate::store::records::{self, Store, WorkloadRecord};
use crate::store::recovery;
use pollux_api::{
    ChunkReader, ChunkWriter, Error, ErrorCode, Request, Response, StorageRequest, VolumeRequest, receive_file,
    send_file, wire,
};
use pollux_cluster::{ClusterView, DesiredState, DiskVersion, HostName};
use pollux_replica::ErrorExt;
use pollux_replica::history::restore::cluster;
use pollux_replica::history::snapshot::{self, PrimaryRoute};
use pollux_storage::label;
use pollux_storage::volume::{self, Capacity, Volume, VolumeError};
use std::fs::{self, File};
use std::io::{self, BufReader};
use std::ops::ControlFlow;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How much space an import reserves at a time. Each reservation reads all records.
const ARCHIVE_PART_BYTES: u64 = 32 << 20;
/// How long the records may take to show a change, and how often that is checked.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);
const RECORD_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An error of the API, of a volume or of the host. [`Error::from_chain`] keeps its code and its hint.
type Result<T, E = Box<dyn std::error::Error>> = std::result::Result<T, E>;

/// How a volume is sent to a client.
#[derive(Clone, Copy, Debug)]
pub(super) enum Format {
    Image,
    /// What the client's older copy lacks.
    Changes {
        seed: u64,
    },
    /// A tar archive of its files.
    Archive,
}

impl<S: Store> Handler<S> {
    /// Serves `request`, or relays it to the host that has the files.
    pub(crate) fn forward_storage(
        &mut self,
        name: &str,
        request: StorageRequest,
        client: &dyn Duplex,
    ) -> Result<(), Error> {
        let host = match &request {
            StorageRequest::RemoveSetAside { host, .. }
            | StorageRequest::ListHistory { host }
            | StorageRequest::ReadHistory { host, .. } => host.clone(),
            StorageRequest::SnapshotVolume { .. } => self.config.name.clone(),
            _ => self.locate_volumes(name, request.is_write())?.0,
        };
        if host == self.config.name {
            return self.serve_storage(name, &request, client);
        }
        let view = self.shared.wait_fresh_or_stale().view;
        require_known_host(&view, &host)?;
        forward::to_host(&self.dir, &view.hosts[&host], &Request::Storage { name: name.into(), request }, client)
    }

    /// Serves `request` from this host's files. The caller sends an error to `client`.
    pub(crate) fn serve_storage(
        &mut self,
        name: &str,
        request: &StorageRequest,
        client: &dyn Duplex,
    ) -> Result<(), Error> {
        self.respond(name, request, client).map_err(|error| storage_error(&*error))
    }

    fn respond(&mut self, name: &str, request: &StorageRequest, client: &dyn Duplex) -> Result<()> {
        client.disable_timeouts()?;
        let response = match *request {
            StorageRequest::Volume { slot, request: VolumeRequest::Usage } => {
                Response::Volume(Volume::open(&self.local_volume(name, slot, false)?.0)?.usage())
            }
            StorageRequest::Volume { slot, request: VolumeRequest::List { ref path, ref after } } => {
                let entries = Volume::open(&self.local_volume(name, slot, false)?.0)?.list_part(path, after.as_ref());
                Response::Entries(entries.ok_or_else(|| not_found(name, "no such file"))?)
            }
            StorageRequest::Volume { slot, request: VolumeRequest::Resize { capacity } } => {
                self.prepare_resize(name, slot, capacity)?;
                self.change_volume(name, slot, |image, _| Ok(volume::resize(image, capacity)?))?
            }
            StorageRequest::ReadVolume { slot } => return self.send_volume(name, slot, Format::Image, client),
            StorageRequest::ExportVolume { slot } => return self.send_volume(name, slot, Format::Archive, client),
            StorageRequest::SnapshotVolume { slot } => return self.send_running_volume(name, slot, client),
            StorageRequest::ReplaceVolume { slot } => self.replace_volume(name, slot, client)?,
            StorageRequest::RemoveSetAside { time_ms, .. } => {
                fs::remove_dir_all(self.dir.set_aside_path(&records::name(name)?, time_ms))?;
                Response::Ok
            }
            StorageRequest::ListHistory { .. } => {
                Response::History(cluster::list_part(&self.history_dir(name)?, name)?)
            }
            StorageRequest::ReadHistory { ref path, .. } => {
                let file = cluster::open_file(&self.history_dir(name)?, name, path)?;
                wire::send(client, &Response::Attached, &[])?;
                return Ok(send_file(&file, client, || Ok(()))?);
            }
        };
        Ok(wire::send(client, &response, &[])?)
    }

    fn history_dir(&self, name: &str) -> Result<PathBuf, Error> {
        let snapshot = self.shared.wait_fresh_or_stale();
        let record = find_record(&snapshot, name)?;
        let history = record.spec.history.as_ref();
        let history =
            history.ok_or_else(|| wrong_state(format!("cannot read the history of {name}: it keeps none")))?;
        Ok(self.dir.replica(&record.state.name).directory().join(&history.dir).join(&self.config.name.0))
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

    /// Waits until the store has the content of `image`, the volume in `slot`. Until then, the loss of this host would let
    /// the workload continue from a copy without the change.
    fn wait_until_recorded(&mut self, name: &str, slot: u8, image: &Path) -> Result<()> {
        let commit = Volume::open(image)?.commit_number();
        // An imported image has a branch of its own, and may have fewer commits than the one that it replaces.
        let branch = label::read(image)?.map(|label| label.lineage.branch).unwrap_or_default();
        let has_change = |version: &DiskVersion| version.lineage.branch == branch && version.commit >= commit;
        let started = Instant::now();
        loop {
            let snapshot = self.shared.wait_fresh()?;
            let attachment = find_record(&snapshot, name)?.state.attached.get(usize::from(slot));
            let volume = attachment.and_then(|attachment| snapshot.view.volumes.get(&attachment.name));
            if volume.is_some_and(|volume| has_change(&volume.content.version)) {
                return Ok(());
            }
            if started.elapsed() > RECORD_TIMEOUT {
                let message = format!("cannot record the change of a volume of {name}: only this host knows it");
                return Err(Error::new(ErrorCode::StateNotReached, message).hint("run the command again").into());
            }
            std::thread::sleep(RECORD_POLL_INTERVAL);
        }
    }

    /// Returns the host whose disks the next start would use.
    fn locate_volumes(&mut self, name: &str, is_write: bool) -> Result<(HostName, WorkloadRecord), Error> {
        self.leave_lost_host(name)?;
        let snapshot = self.wait_for_volumes(name)?;
        let record = records::get_known(&mut self.store, &self.key, name)?;
        let claim = self.current_claim(&record.state)?;
        let refusal = |cause: &str| wrong_state(format!("cannot use a volume of {name}: {cause}"));
        if is_write && record.state.requested.desired != DesiredState::Stopped {
            return Err(refusal("it is not stopped").hint(format!("run `pollux stop {name}` first")));
        }
        if is_write && claim.generation == 0 && record.spec.machine.snapshot().is_some() {
            return Err(refusal("it will start from a snapshot, whose memory must match the volume"));
        }
        if record.state.needs_volume_exchange() {
            return Err(refusal("its volumes are being exchanged").hint("try again; the daemon's log has any error"));
        }
        for attachment in &record.state.attached {
            require_up_to_date(&snapshot.view, &attachment.name)?;
        }
        let host = snapshot.view.idle_disk_host(&record.state, &claim).cloned();
        let hint = format!("`pollux cluster recover {name}` lists the copies");
        Ok((host.map_err(|cause| refusal(&cause).hint(hint))?, record))
    }

    /// Returns the image of a volume, and the least length in bytes that a start accepts for it.
    fn local_volume(&mut self, name: &str, slot: u8, is_write: bool) -> Result<(PathBuf, u64), Error> {
        let (host, record) = self.locate_volumes(name, is_write)?;
        let replica = self.dir.replica(&record.state.name);
        if host != self.config.name || !replica.belongs_to(record.id) || !replica.is_dead() {
            return Err(has_started(name));
        }
        let attached = record.state.attached.get(usize::from(slot));
        let found = attached.and_then(|attached| Some((replica.volume_file(attached)?, attached.image_bytes)));
        found.ok_or_else(|| not_found(name, "no such volume"))
    }

    /// Takes no lock, so that a slow client cannot delay a start. The transfer fails instead.
    fn send_volume(&mut self, name: &str, slot: u8, format: Format, client: &dyn Duplex) -> Result<()> {
        let (image, _) = self.local_volume(name, slot, false)?;
        let replica = self.dir.replica(&records::name(name)?);
        send_image(&image, format, client, || replica.is_dead(), &has_started(name))
    }

    fn send_running_volume(&self, name: &str, slot: u8, client: &dyn Duplex) -> Result<()> {
        let cluster = self.shared.wait_fresh_or_stale();
        let record = find_record(&cluster, name)?;
        if usize::from(slot) >= record.state.attached.len() {
            return Err(not_found(name, "no such volume").into());
        }
        let mut bytes = record.spec.memory_bytes();
        for attachment in &record.state.attached {
            let usage = self.attached_usage(record, &attachment.name, true);
            bytes = bytes.saturating_add(usage.map_or(0, |usage| usage.on_disk));
        }
        let space = self.shared.space.reserve(SpaceRequest::new(bytes), &format!("a snapshot of {name}"))?;
        let staging = self.dir.create_staging_dir()?;
        let directory = staging.path().join("snapshot");
        wire::send(client, &Response::Attached, &[])?;
        snapshot::create_in_child(PrimaryRoute::Daemon { host_dir: self.dir.path() }, name, &directory, || Ok(()))?;
        let file = File::open(directory.join(snapshot::disk_name(slot)))?;
        // A slow client holds only the space of this file.
        drop(staging);
        drop(space);
        Ok(send_file(&file, client, || Ok(()))?)
    }

    fn replace_volume(&mut self, name: &str, slot: u8, client: &dyn Duplex) -> Result<Response> {
        let identify = |image: &Path| image.metadata()?.modified();
        let confirmed = identify(&self.local_volume(name, slot, true)?.0)?;
        let staging = self.dir.create_staging_dir()?;
        let new = staging.path().join("volume.img");
        let file = receive_image(client, GrowingFile::new(&self.shared.space, &new, Some(records::name(name)?)))?;
        verify_upload(&new)?;
        let usage = Volume::open(&new)?.usage();
        let _space = self.reserve_capacity(name, slot, usage.capacity, usage.on_disk)?;
        self.change_volume(name, slot, |image, min_bytes| {
            // The operator has not agreed to lose what was written during the upload.
            if identify(image)? != confirmed {
                return Err(has_started(name).into());
            }
            file.set_len(file.metadata()?.len().max(min_bytes)).and_then(|()| file.sync_all())?;
            Ok(volume::replace(image, &new)?)
        })
    }

    /// Calls `change` with the result of [`Self::local_volume`], while no replica can start on this host.
    fn change_volume(
        &mut self,
        name: &str,
        slot: u8,
        change: impl FnOnce(&Path, u64) -> Result<()>,
    ) -> Result<Response> {
        let locks = self.shared.locks.clone();
        let workload = records::name(name)?;
        let result = locks.idle_volumes().change(&workload, || {
            let (image, min_bytes) = self.local_volume(name, slot, true)?;
            // The reconciler must not seal or repair an image that is half changed.
            let _copies = locks.volume_copies();
            change(&image, min_bytes).map(|()| image)
        })?;
        self.shared.notify_replica_changed(&workload);
        let image = result.ok_or_else(|| has_started(name))??;
        self.wait_until_recorded(name, slot, &image)?;
        Ok(Response::Ok)
    }
}

/// Fails while a host may be about to write back a newer record of the volume.
pub(super) fn require_up_to_date(view: &ClusterView, name: &str) -> Result<(), Error> {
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

/// Sends `image` to `client`.
///
/// A workload that starts meanwhile writes to the same file. The transfer therefore stays incomplete, and fails with
/// `conflict`, unless at its end the file is unchanged and `is_unused` holds.
pub(super) fn send_image(
    image: &Path,
    format: Format,
    client: &dyn Duplex,
    is_unused: impl Fn() -> bool,
    conflict: &Error,
) -> Result<()> {
    let file = File::open(image)?;
    let modified = file.metadata()?.modified()?;
    let check = || {
        if !is_unused() || file.metadata()?.modified()? != modified {
            return Err(io::Error::other(conflict.clone()));
        }
        Ok(())
    };
    wire::send(client, &Response::Attached, &[])?;
    match format {
        Format::Changes { seed } => volume::send_changes(&file, seed, &mut BufReader::new(client), client, check)?,
        Format::Image => send_file(&file, client, check)?,
        Format::Archive => send_archive(image, client, check)?,
    }
    Ok(())
}

/// Sends the files of `image` as a tar archive. `check` runs at the end, and its error leaves the transfer incomplete.
fn send_archive(image: &Path, client: &dyn Duplex, check: impl Fn() -> io::Result<()>) -> Result<()> {
    let volume = Volume::open(image)?;
    let mut chunks = ChunkWriter::new(client);
    // A volume that was never mounted has no root directory, and its archive has no entry.
    if let Some(root) = volume.tree.lookup(b"") {
        volume.export(root, Path::new("."), &mut chunks)?;
    }
    check()?;
    Ok(chunks.finish()?)
}

/// Asks `client` for a tar archive, and creates `image` with its files. Fails with `NoSpace` as [`receive_image`] does.
pub(super) fn receive_archive(client: &dyn Duplex, space: &HostSpace, image: &Path, capacity: Capacity) -> Result<()> {
    let mut reservation = None;
    let mut reserved_bytes = 0;
    let mut reader = BufReader::new(client);
    wire::send(client, &Response::Attached, &[])?;
    let mut chunks = ChunkReader::new(|| {
        let (response, data) = wire::receive(&mut reader).map_err(|error| Error::from_chain(&error))?;
        // What has been written is no longer free, so only the next part needs a reservation.
        if reserved_bytes < data.len() as u64 {
            drop(reservation.take());
            reserved_bytes = ARCHIVE_PART_BYTES.max(data.len() as u64);
            reservation = Some(space.reserve(SpaceRequest::new(reserved_bytes), "the rest of the archive")?);
        }
        reserved_bytes -= data.len() as u64;
        Ok((response, data))
    });
    volume::import(image, capacity, &mut chunks, Path::new("the archive"))?;
    Ok(chunks.finish()?)
}

/// Asks `client` for the image of a volume, and writes it to the new file `image`. Fails with `NoSpace` before
/// that takes space which is promised to others.
pub(super) fn receive_image(client: &dyn Duplex, mut image: GrowingFile<'_>) -> Result<File> {
    let file = File::options().write(true).create_new(true).mode(0o600).open(image.path)?;
    let mut reader = BufReader::new(client);
    wire::send(client, &Response::Attached, &[])?;
    receive_file(&file, || {
        let (response, data) = wire::receive(&mut reader).map_err(|error| Error::from_chain(&error))?;
        image.prepare_write(data.len() as u64)?;
        Ok((response, data))
    })?;
    Volume::open(image.path)?;
    file.sync_all()?;
    Ok(file)
}

/// Fails unless all data of a client's `image`, which is on stable storage, matches its checksums.
pub(super) fn verify_upload(image: &Path) -> Result<()> {
    if !Volume::open_uncached(image)?.find_bad_blocks(|_| ControlFlow::Continue(()))?.is_empty() {
        let error = Error::new(ErrorCode::DiskError, "the image has damaged data");
        return Err(error.hint("`pollux volume verify ./FILE` lists the damaged files").into());
    }
    Ok(())
}

fn not_found(name: &str, cause: &str) -> Error {
    Error::new(ErrorCode::NotFound, format!("cannot read a volume of {name}: {cause}"))
}

fn has_started(name: &str) -> Error {
    wrong_state(format!("cannot use a volume of {name}: it has started or changed meanwhile")).hint("try again")
}

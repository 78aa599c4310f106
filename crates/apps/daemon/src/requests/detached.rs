//! Serves [`DetachedRequest`]s: reads, resizes and replaces a volume that no workload has.
//!
//! Invariant: a change starts a new branch of the volume's lineage, and fails if a workload has taken the volume meanwhile.

use crate::host::space::GrowingFile;
use crate::host::volume_copies::read_content;
use crate::requests::forward::{self, Duplex};
use crate::requests::handler::{Handler, wrong_state};
use crate::requests::storage::{
    Format, receive_archive, receive_image, require_up_to_date, send_image, storage_error, verify_upload,
};
use crate::store::records::{self, Store};
use crate::store::{events, volumes};
use pollux_api::{DetachedRequest, Error, ErrorCode, Request, Response, VolumeRequest, wire};
use pollux_cluster::{BranchId, DiskFormat, DiskVersion, Integrity, Lineage, VolumeContent, VolumeRecord};
use pollux_storage::label::{self, DiskLabel};
use pollux_storage::volume::{self, Capacity, Volume};
use std::fs::{self, File};
use std::path::Path;

/// An error of the API, of a volume or of the host.
type Result<T, E = Box<dyn std::error::Error>> = std::result::Result<T, E>;

fn new_branch() -> std::io::Result<BranchId> {
    Ok(BranchId(u32::from_le_bytes(pollux_store::random::random_bytes()?).max(1)))
}

/// Gives `image` this lineage, and returns what it has.
fn label_content(image: &Path, format: DiskFormat, lineage: Lineage) -> Result<VolumeContent> {
    let mut content = read_content(image, format)?;
    label::write(image, &DiskLabel::unused(lineage.clone()))?;
    content.version.lineage = lineage;
    Ok(content)
}

/// Verifies and labels a client's `image`, which is to replace the content of `volume`. Returns what it has.
pub(super) fn prepare_import(volume: &VolumeRecord, image: &Path) -> Result<VolumeContent> {
    File::open(image)?.sync_all()?;
    if volume.format == DiskFormat::Volume {
        verify_upload(image)?;
    }
    label_content(image, volume.format, volume.content.version.lineage.after_import(new_branch()?))
}

fn was_used(name: &str) -> Error {
    wrong_state(format!("cannot change the volume {name}: it was used meanwhile")).hint("try again")
}

impl<S: Store> Handler<S> {
    /// Serves `request`, or relays it to the host with the best copy.
    pub(crate) fn forward_detached(
        &mut self,
        name: &str,
        request: DetachedRequest,
        client: &dyn Duplex,
    ) -> Result<(), Error> {
        let snapshot = self.shared.wait_fresh()?;
        let view = &snapshot.view;
        let volume = volumes::require(&mut self.store, &self.key, name)?;
        if let Some(user) = snapshot.records.volume_users().get(name) {
            return Err(volumes::in_use(name, user.name()));
        }
        require_up_to_date(view, name)?;
        if let Some(owner) = &volume.owner {
            let message =
                format!("cannot use the volume {name}: {} was using it, and the store lacks that", owner.workload);
            return Err(
                wrong_state(message).hint("run a workload with it; `pollux cluster recover` then lists the copies")
            );
        }
        if volume.is_empty() || matches!(request, DetachedRequest::Replace | DetachedRequest::Import) {
            return self.serve_detached(name, &request, client);
        }
        let Some(holder) = view.best_source(&volume, &self.config.name) else {
            let error = wrong_state(format!("cannot read the volume {name}: no host with its data is up"));
            return Err(Error { hint: view.diagnose_volume(&volume).map(|problem| problem.hint), ..error });
        };
        if *holder == self.config.name {
            return self.serve_detached(name, &request, client);
        }
        forward::to_host(&self.dir, &view.hosts[holder], &Request::Volume { name: name.into(), request }, client)
    }

    /// Serves `request` from this host's copy. The caller sends an error to `client`.
    pub(crate) fn serve_detached(
        &mut self,
        name: &str,
        request: &DetachedRequest,
        client: &dyn Duplex,
    ) -> Result<(), Error> {
        self.respond_detached(name, request, client).map_err(|error| storage_error(&*error))
    }

    /// Serves [`Request::VolumeChanges`]. The caller sends an error to `client`.
    pub(crate) fn serve_changes(&mut self, name: &str, seed: u64, client: &dyn Duplex) -> Result<(), Error> {
        self.send_changes(name, seed, client).map_err(|error| storage_error(&*error))
    }

    fn send_changes(&mut self, name: &str, seed: u64, client: &dyn Duplex) -> Result<()> {
        client.disable_timeouts()?;
        let record = volumes::require(&mut self.store, &self.key, name)?;
        let staging = self.dir.create_staging_dir()?;
        let image = staging.path().join("volume.img");
        self.link_content(&record, &image)?;
        send_detached(name, &image, Format::Changes { seed }, client)
    }

    fn respond_detached(&mut self, name: &str, request: &DetachedRequest, client: &dyn Duplex) -> Result<()> {
        client.disable_timeouts()?;
        let record = volumes::require(&mut self.store, &self.key, name)?;
        let staging = self.dir.create_staging_dir()?;
        let image = staging.path().join("volume.img");
        let response = match request {
            DetachedRequest::Volume(VolumeRequest::Usage) => {
                self.link_content(&record, &image)?;
                Response::Volume(Volume::open(&image)?.usage())
            }
            DetachedRequest::Volume(VolumeRequest::List { path, after }) => {
                self.link_content(&record, &image)?;
                let entries = Volume::open(&image)?.list_part(path, after.as_ref());
                // A volume that was never mounted has no root directory yet.
                let entries = entries.or_else(|| path.is_empty().then(Vec::new));
                Response::Entries(entries.ok_or_else(|| not_found(name, "no such file"))?)
            }
            DetachedRequest::Volume(VolumeRequest::Resize { capacity }) if record.is_empty() => {
                volume::create(&image, *capacity, None)?;
                self.import(&record, &image)?
            }
            DetachedRequest::Volume(VolumeRequest::Resize { capacity }) => self.resize(&record, *capacity)?,
            DetachedRequest::Read => {
                self.link_content(&record, &image)?;
                return send_detached(name, &image, Format::Image, client);
            }
            DetachedRequest::Export => {
                self.link_content(&record, &image)?;
                return send_detached(name, &image, Format::Archive, client);
            }
            DetachedRequest::Import => {
                let growing = Capacity::AtLeast(pollux_api::spec::Volume::INITIAL_CAPACITY);
                receive_archive(client, &self.shared.space, &image, record.size.map_or(growing, Capacity::Fixed))?;
                self.import(&record, &image)?
            }
            DetachedRequest::Replace => {
                receive_image(client, GrowingFile::new(&self.shared.space, &image, None))?;
                self.import(&record, &image)?
            }
        };
        Ok(wire::send(client, &response, &[])?)
    }

    /// Makes `link` a name of the volume's content, which stays valid if the image is moved.
    fn link_content(&self, volume: &VolumeRecord, link: &Path) -> Result<()> {
        if volume.is_empty() {
            return Ok(volume::create(link, volume.content.capacity_bytes, None)?);
        }
        let mut copies = self.shared.locks.volume_copies();
        let image = copies.current_file(volume).ok_or_else(|| not_found(&volume.name, "this host has no copy"))?;
        Ok(fs::hard_link(image, link)?)
    }

    fn import(&mut self, old: &VolumeRecord, image: &Path) -> Result<Response> {
        let content = prepare_import(old, image)?;
        let locks = self.shared.locks.clone();
        let mut copies = locks.volume_copies();
        let _no_start = self.dir.lock_volume(&old.key())?;
        // Until the new content has a verified copy, the other hosts keep those of the old one.
        let new = self.replace_content(old, content, Integrity::Intact)?;
        if let Some(kept) = copies.install(&self.config.name, &new, image, Integrity::Intact)? {
            events::log_set_aside(&mut self.store, &self.config.name, &new.name, &kept.directory, &kept.reason)?;
        }
        self.shared.notify_store_changed();
        Ok(Response::Ok)
    }

    fn resize(&mut self, old: &VolumeRecord, capacity: u64) -> Result<Response> {
        let locks = self.shared.locks.clone();
        let mut copies = locks.volume_copies();
        if volumes::require(&mut self.store, &self.key, &old.name)?.changed_ms != old.changed_ms || old.owner.is_some()
        {
            return Err(was_used(&old.name).into());
        }
        let image = copies.current_file(old).ok_or_else(|| not_found(&old.name, "this host has no copy"))?;
        volume::resize(&image, capacity)?;
        let DiskVersion { generation, lineage, commit } = &old.content.version;
        let content =
            label_content(&image, old.format, lineage.after_start(new_branch()?, *generation, commit.unwrap_or(0)))?;
        self.shared.notify_store_changed();
        self.replace_content(old, content, Integrity::Unverified)?;
        Ok(Response::Ok)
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

fn send_detached(name: &str, image: &Path, format: Format, client: &dyn Duplex) -> Result<()> {
    let conflict = wrong_state(format!("a workload has changed the volume {name}"));
    send_image(image, format, client, || true, &conflict)
}

fn not_found(name: &str, cause: &str) -> Error {
    Error::new(ErrorCode::NotFound, format!("cannot read the volume {name}: {cause}"))
}

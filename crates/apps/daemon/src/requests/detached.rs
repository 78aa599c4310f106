//! Serves [`DetachedRequest`]s: reads, resizes and replaces a volume that no workload has.
//!
//! Invariant: a change gives the volume a new serial number, and fails if a workload has taken the volume meanwhile.

use crate::host::volume_copies::describe_image;
use crate::requests::forward::{self, Duplex};
use crate::requests::handler::{Handler, wrong_state};
use crate::requests::storage::{receive_image, storage_error};
use crate::store::records::{self, Store};
use crate::store::volume_record::VolumeRecord;
use crate::store::volumes;
use pollux_api::{ByteSize, DetachedRequest, Error, ErrorCode, Request, Response, VolumeRequest, send_file, wire};
use pollux_storage::volume::{self, Volume};
use std::fs::{self, File};
use std::path::Path;

/// An error of the API, of a volume or of the host.
type Result<T, E = Box<dyn std::error::Error>> = std::result::Result<T, E>;

impl<S: Store> Handler<S> {
    /// Serves `request`, or relays it to a host that has a copy.
    pub(crate) fn forward_detached(
        &mut self,
        name: &str,
        request: DetachedRequest,
        client: &dyn Duplex,
    ) -> Result<(), Error> {
        let snapshot = self.shared.wait_fresh()?;
        let volume = volumes::require(&mut self.store, &self.key, name)?;
        if let Some(user) = snapshot.records.volume_users().get(name) {
            return Err(volumes::in_use(name, user.name()));
        }
        if volume.serial == 0 || request == DetachedRequest::Replace || self.dir.volume_image(&volume).is_some() {
            return self.serve_detached(name, &request, client);
        }
        let holder = volume.hosts.iter().find(|host| **host != self.config.name && snapshot.view.is_alive(host));
        let holder = holder.and_then(|host| snapshot.view.hosts.get(host));
        let holder =
            holder.ok_or_else(|| wrong_state(format!("cannot read the volume {name}: no host with its data is up")))?;
        forward::to_host(&self.dir, holder, &Request::Volume { name: name.into(), request }, client)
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

    fn respond_detached(&mut self, name: &str, request: &DetachedRequest, client: &dyn Duplex) -> Result<()> {
        client.disable_timeouts()?;
        let record = volumes::require(&mut self.store, &self.key, name)?;
        let staging = self.dir.create_staging_dir()?;
        let image = staging.path().join(name);
        let not_found = |cause| Error::new(ErrorCode::NotFound, format!("cannot read the volume {name}: {cause}"));
        if *request == DetachedRequest::Replace {
            receive_image(client, &image)?;
        } else if record.serial == 0 {
            volume::create(&image, record.initial_capacity(), None)?;
        } else {
            fs::hard_link(self.dir.volume_image(&record).ok_or_else(|| not_found("this host has no copy"))?, &image)?;
        }
        let response = match request {
            DetachedRequest::Volume(VolumeRequest::Usage) => Response::Volume(Volume::open(&image)?.usage()),
            DetachedRequest::Volume(VolumeRequest::List { path, after }) => {
                let entries = Volume::open(&image)?.list_part(path, after.as_ref());
                // A volume that was never mounted has no root directory yet.
                let entries = entries.or_else(|| path.is_empty().then(Vec::new));
                Response::Entries(entries.ok_or_else(|| not_found("no such file"))?)
            }
            DetachedRequest::Volume(VolumeRequest::Resize { capacity }) => {
                volume::resize(&image, *capacity)?;
                self.replace_content(&record, &image, record.size.and(Some(ByteSize(*capacity))))?
            }
            DetachedRequest::Read => {
                // A workload that takes the volume meanwhile writes to the same file.
                let file = File::open(&image)?;
                let modified = file.metadata()?.modified()?;
                let check = || match file.metadata()?.modified()? == modified {
                    true => Ok(()),
                    false => {
                        Err(std::io::Error::other(wrong_state(format!("a workload has changed the volume {name}"))))
                    }
                };
                wire::send(client, &Response::Attached, &[])?;
                return Ok(send_file(&file, client, check)?);
            }
            DetachedRequest::Replace => {
                let capacity = Volume::open(&image)?.usage().capacity;
                self.replace_content(&record, &image, record.size.and(Some(ByteSize(capacity))))?
            }
        };
        Ok(wire::send(client, &response, &[])?)
    }

    /// Makes `image` the content of the volume whose record was `old`.
    fn replace_content(&mut self, old: &VolumeRecord, image: &Path, size: Option<ByteSize>) -> Result<Response> {
        let name = &old.name;
        let new = VolumeRecord {
            size,
            serial: old.serial.saturating_add(1),
            content: describe_image(image)?,
            hosts: vec![self.config.name.clone()],
            changed_ms: records::now_ms(),
            ..old.clone()
        };
        let mut copies = self.shared.locks.volume_copies();
        let changed =
            || wrong_state(format!("cannot change the volume {name}: it was used meanwhile")).hint("try again");
        if self.dir.volume_image(&new).is_some() {
            return Err(changed().into());
        }
        copies.add(&new, image)?;
        let key = &self.key;
        let result = volumes::modify(&mut self.store, key, name, |store, record| {
            let is_same =
                |stored: &&mut VolumeRecord| stored.id == old.id && stored.serial == old.serial && !stored.is_deleted;
            let stored = record.as_mut().filter(is_same).ok_or_else(changed)?;
            if volumes::current_user(store, key, stored)?.is_some() {
                return Err(changed());
            }
            *stored = new.clone();
            Ok(Response::Ok)
        });
        // After an error of the store, the record may have been written.
        if result.as_ref().is_err_and(|error| error.code != ErrorCode::StoreUnavailable) {
            copies.remove(&new)?;
        }
        Ok(result?)
    }
}

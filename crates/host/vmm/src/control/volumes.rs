//! Requests about the volumes of a native workload. They read this replica's image, and so see the last commit.

use super::RequestHandler;
use pollux_api::spec::Machine;
use pollux_api::{Error, ErrorCode, Response, VolumeRequest};
use pollux_native::VolumeResize;
use pollux_replica::Event;
use pollux_storage::volume::{Volume, VolumeError};
use pollux_types::SlotId;
use std::time::{Duration, Instant};

/// How long a resize may take, and how often the image is checked.
const RESIZE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Keeps a response below the size limit of a message, even if JSON escapes every character.
const MAX_LISTED_BYTES: usize = 2 << 20;

fn disk_error(error: VolumeError) -> Error {
    Error { code: ErrorCode::DiskError, ..Error::from_chain(&error) }
}

impl RequestHandler {
    pub(super) fn serve_volume(&self, slot: SlotId, request: VolumeRequest) -> Result<Response, Error> {
        let missing = |cause: &str| self.error(ErrorCode::NotFound, "read a volume of", cause);
        let Machine::Native(native) = self.status.spec().machine else { return Err(missing("it is a VM")) };
        let image = native.volumes.get(usize::from(slot)).ok_or_else(|| missing("no such volume"))?.image_path();
        let open = || Volume::open(&image).map_err(disk_error);
        let capacity = match request {
            VolumeRequest::Usage => return Ok(Response::Volume(open()?.usage())),
            VolumeRequest::List { path, after } => {
                let (mut entries, mut bytes) = (open()?.list(&path).ok_or_else(|| missing("no such file"))?, 0);
                entries.retain(|entry| Some(&entry.name) > after.as_ref());
                entries.sort_by(|a, b| a.name.cmp(&b.name));
                entries.retain(|entry| {
                    bytes += 32 + entry.name.len() + entry.target.as_ref().map_or(0, String::len);
                    bytes <= MAX_LISTED_BYTES
                });
                return Ok(Response::Entries(entries));
            }
            VolumeRequest::Resize { capacity } => capacity,
        };
        let (verb, started) = ("resize a volume of", Instant::now());
        self.require_executing(verb)?;
        let geometry = open()?.resized(capacity).map_err(disk_error)?;
        let resize = VolumeResize { slot, capacity, image_bytes: geometry.image_bytes };
        self.send(Event::Console { console: VolumeResize::CONSOLE, bytes: resize.encode() })?;
        while started.elapsed() < RESIZE_TIMEOUT {
            std::thread::sleep(POLL_INTERVAL);
            self.require_running(verb)?;
            let usage = open()?.usage();
            if usage.capacity == geometry.capacity {
                return Ok(Response::Volume(usage));
            }
        }
        Err(self.error(ErrorCode::StateNotReached, verb, &format!("timed out after {RESIZE_TIMEOUT:?}")))
    }
}

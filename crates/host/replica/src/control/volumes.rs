//! Requests about the volumes of a native workload. They read this replica's image, and so see the last commit.

use super::RequestHandler;
use crate::errors::ErrorExt;
use pollux_api::spec::Machine;
use pollux_api::{Error, ErrorCode, Response, VolumeRequest};
use pollux_native::{ControlEvent, VolumeResize};
use pollux_replication::Event;
use pollux_storage::volume::{Volume, VolumeError};
use pollux_types::SlotId;
use std::time::{Duration, Instant};

/// How long a resize may take, and how often the image is checked.
const RESIZE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

fn disk_error(error: VolumeError) -> Error {
    Error { code: ErrorCode::DiskError, ..Error::from_chain(&error) }
}

impl RequestHandler {
    pub(super) fn serve_volume(&self, slot: SlotId, request: VolumeRequest) -> Result<Response, Error> {
        let missing = |cause: &str| self.error(ErrorCode::NotFound, "read a volume of", cause);
        let Machine::Native(native) = self.status.spec().machine else { return Err(missing("it is a VM")) };
        let image = native.volumes.get(usize::from(slot)).ok_or_else(|| missing("no such volume"))?.source.clone();
        let open = || Volume::open(&image).map_err(disk_error);
        let capacity = match request {
            VolumeRequest::Usage => return Ok(Response::Volume(open()?.usage())),
            VolumeRequest::List { path, after } => {
                let entries = open()?.list_part(&path, after.as_ref()).ok_or_else(|| missing("no such file"))?;
                return Ok(Response::Entries(entries));
            }
            VolumeRequest::Resize { capacity } => capacity,
        };
        let verb = "resize a volume of";
        let started = Instant::now();
        self.require_executing(verb)?;
        let geometry = open()?.resized(capacity).map_err(disk_error)?;
        let resize = VolumeResize { slot, capacity, image_bytes: geometry.image_bytes };
        self.send(Event::Control { bytes: ControlEvent::ResizeVolume(resize).encode() })?;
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

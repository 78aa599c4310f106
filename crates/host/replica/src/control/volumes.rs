//! Requests about the volumes of a native workload. They read this replica's copy, and so see the last commit.

use super::RequestHandler;
use crate::errors::ErrorExt;
use crate::join::throttle::Throttle;
use pollux_api::server::HandlerResult;
use pollux_api::spec::Machine;
use pollux_api::{Error, ErrorCode, JoinProgress, Response, VolumeRequest, wire};
use pollux_native::{ControlEvent, VolumeResize};
use pollux_protocol::pairing::HANDSHAKE_TIMEOUT;
use pollux_replication::Event;
use pollux_storage::resync::{WriteTracker, session};
use pollux_storage::volume::{Volume, VolumeError};
use pollux_types::SlotId;
use std::io::{self, BufReader};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// How long a resize may take, and how often the copy is checked.
const RESIZE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The receiver that the status names while a volume is copied.
const READER: &str = "a reader of a volume";

fn disk_error(error: VolumeError) -> Error {
    Error { code: ErrorCode::DiskError, ..Error::from_chain(&error) }
}

impl RequestHandler {
    pub(super) fn serve_volume(
        &self,
        slot: SlotId,
        request: VolumeRequest,
        connection: &mut BufReader<&UnixStream>,
    ) -> HandlerResult {
        let missing = |cause: &str| self.error(ErrorCode::NotFound, "read a volume of", cause);
        let Machine::Native(native) = self.status.spec().machine else { return Err(missing("it is a VM")) };
        let file = &native.volumes.get(usize::from(slot)).ok_or_else(|| missing("no such volume"))?.source;
        let response = match request {
            VolumeRequest::Usage(returns) => returns.respond(&Volume::open(file).map_err(disk_error)?.usage())?,
            VolumeRequest::List { path, after, returns } => {
                let entries = Volume::open(file).map_err(disk_error)?.list_part(&path, after.as_ref());
                returns.respond(&entries.ok_or_else(|| missing("no such file"))?)?
            }
            VolumeRequest::Resize { capacity } => {
                self.resize_volume(slot, file, capacity).map(|()| Response::done())?
            }
            VolumeRequest::Read => return self.send_volume(slot, connection).map(|()| None),
            VolumeRequest::Export { .. } | VolumeRequest::Replace | VolumeRequest::Import { .. } => {
                return Err(self.error(ErrorCode::InvalidRequest, "use a volume of", "only a daemon serves this"));
            }
        };
        Ok(Some(response))
    }

    /// Copies one volume to the client. Like a snapshot, that waits for other copies, and gives way to a new backup.
    fn send_volume(&self, slot: SlotId, connection: &mut BufReader<&UnixStream>) -> Result<(), Error> {
        let verb = "read a volume of";
        let failed = |error: io::Error| self.error(ErrorCode::Failed, verb, &error.to_string());
        let stream = *connection.get_ref();
        self.require_running(verb)?;
        let disk = self.verifier.disk(slot).ok_or_else(|| self.error(ErrorCode::WrongState, verb, "it is starting"))?;
        wire::send(stream, &(), &[]).map_err(failed)?;
        let join = JoinProgress { backup: READER.into(), for_snapshot: true, ..JoinProgress::default() };
        while self.reserve_join(verb, join.clone()).is_err() {
            wire::send(stream, &(), &[]).map_err(failed)?;
            std::thread::sleep(POLL_INTERVAL);
        }
        let result = self.send_until_cancelled(&disk, connection);
        self.status.lock().join.take_if(|current| current.backup == READER);
        result.map_err(failed)
    }

    fn send_until_cancelled(&self, disk: &WriteTracker, connection: &mut BufReader<&UnixStream>) -> io::Result<()> {
        let stream = *connection.get_ref();
        stream.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
        stream.set_write_timeout(Some(HANDSHAKE_TIMEOUT))?;
        let cancelled = &self.join.cancelled;
        let bandwidth = self.status.spec().protection.join_bandwidth;
        let mut throttle = Throttle::new(Instant::now(), bandwidth.map(|size| size.0));
        let wait_for_bandwidth = |bytes| {
            throttle.record(Instant::now(), bytes);
            while let Some(delay) = throttle.delay(Instant::now())
                && !cancelled.load(Ordering::Acquire)
            {
                std::thread::sleep(delay.min(POLL_INTERVAL));
            }
            if cancelled.load(Ordering::Acquire) {
                return Err(io::Error::other("the copy was cancelled, as for a new backup"));
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let (_is_sending, ended) = channel::<()>();
            // A client that hangs must not delay a new backup.
            std::thread::Builder::new().name("watchdog".into()).spawn_scoped(scope, move || {
                let mut was_cancelled = false;
                while ended.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    if was_cancelled {
                        // The client may have closed the socket already.
                        let _ = stream.shutdown(Shutdown::Both);
                    }
                    was_cancelled = cancelled.load(Ordering::Acquire);
                }
            })?;
            let _resync = self.join.lock_resync();
            session::send(disk, connection, stream, wait_for_bandwidth)
        })
    }

    fn resize_volume(&self, slot: SlotId, file: &Path, capacity: u64) -> Result<(), Error> {
        let open = || Volume::open(file).map_err(disk_error);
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
                return Ok(());
            }
        }
        Err(self.error(ErrorCode::StateNotReached, verb, &format!("timed out after {RESIZE_TIMEOUT:?}")))
    }
}

//! Copies the volumes from and to the claims of a plain workload. The agent only relays each tar archive between the
//! transfer pod and the daemon, so no pod needs space or memory for a second copy.
//!
//! Invariants:
//! - An import is complete only once two pods have each volume.
//! - The workload is removed only once the claims have its last data. Until then, its record keeps an import from
//!   replacing the volumes with the content of a claim that is half written.

use crate::claims::{ClaimConnection, ClaimRequest};
use crate::observation::read_workload;
use crate::set::{self, ProtectedSet};
use crate::{POLL_INTERVAL, Pod, lock, read_record_key, steps};
use anyhow::{Context, Result, bail, ensure};
use pollux_api::{Connection, Error, ErrorCode, FilePart, State, VolumeRequest, VolumeSettings, WorkloadInfo, wire};
use pollux_kubernetes::pod::{TEMP_DIR, TRANSFER_PORT};
use pollux_kubernetes::{DataPhase, SetStatus, Transfer};
use std::io::Write;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// How long a transfer pod that has just started may take to listen.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How many pods must have an imported volume.
const DURABLE_COPIES: usize = 2;
/// The copy to a second pod may take this long, and [`COPY_TIME_FACTOR`] times as long as the import.
const MIN_COPY_TIMEOUT: Duration = Duration::from_secs(120);
const COPY_TIME_FACTOR: u32 = 10;
/// How often the completion is written while other writers change the status.
const MAX_WRITE_ATTEMPTS: usize = 20;
const CANCELLED: &str = "the operator has ended the transfer";

/// A transfer in progress.
struct Job<'a> {
    pod: &'a Pod,
    phase: DataPhase,
    transfer: &'a Transfer,
}

/// Replaces each volume of `transfer` with the content of its claim, and completes the transfer. Fails for a volume that
/// a workload has.
pub(crate) fn import(pod: &Pod, transfer: &Transfer) -> Result<()> {
    let job = Job { pod, phase: DataPhase::Importing, transfer };
    let started = Instant::now();
    for volume in &transfer.volumes {
        job.import_volume(volume).with_context(|| format!("cannot import the volume {volume}"))?;
    }
    let deadline = Instant::now() + MIN_COPY_TIMEOUT + started.elapsed() * COPY_TIME_FACTOR;
    for volume in &transfer.volumes {
        job.wait_for_copies(volume, deadline)?;
    }
    job.complete()
}

/// Replaces the content of each claim with its volume, removes the stopped workload, and completes the transfer. Fails
/// if the newest copy of a volume is unavailable.
pub(crate) fn export(pod: &Pod, transfer: &Transfer) -> Result<()> {
    let job = Job { pod, phase: DataPhase::Exporting, transfer };
    let workload = read_stopped_workload(pod)?;
    for volume in &transfer.volumes {
        job.export_volume(volume, workload.as_ref()).with_context(|| format!("cannot export the volume {volume}"))?;
    }
    job.read_set()?;
    if let Some(info) = read_stopped_workload(pod)? {
        ensure!(workload.as_ref().map(last_run) == Some(last_run(&info)), "the workload has run during the export");
        steps::remove(pod)?;
    }
    job.complete()
}

fn read_stopped_workload(pod: &Pod) -> Result<Option<WorkloadInfo>> {
    let workload = read_workload(pod)?;
    ensure!(workload.as_ref().is_none_or(|info| info.diagnosis.state == State::Stopped), "the workload is not stopped");
    Ok(workload)
}

/// Returns the number of the last run that has ended, or 0.
fn last_run(info: &WorkloadInfo) -> u64 {
    info.runs.last().map_or(0, |run| run.number.0)
}

/// Passes the messages of one archive from `next` to `to`. Fails only if `next` does. The receiver's response says
/// whether it has got them all: one that stops reading has sent the reason.
pub(crate) fn relay(
    mut next: impl FnMut() -> Result<(FilePart, Vec<u8>), Error>,
    mut to: impl Write,
) -> Result<(), Error> {
    loop {
        let (message, payload) = next()?;
        let is_sent = wire::send(&mut to, &message, &payload).is_ok();
        if !is_sent || !matches!(message, FilePart::Chunk { .. }) {
            return Ok(());
        }
    }
}

impl Job<'_> {
    fn is_pending_in(&self, set: &ProtectedSet) -> bool {
        set.owns(&self.pod.config) && set.pending_transfer(self.phase) == Some(self.transfer)
    }

    /// Whether the watch shows that the transfer has ended. An outage of the API server does not end it.
    fn is_cancelled(&self) -> bool {
        lock(&self.pod.set).as_ref().is_some_and(|set| !self.is_pending_in(set))
    }

    /// Reads the set from the API server. Fails unless the transfer is still pending.
    fn read_set(&self) -> Result<ProtectedSet> {
        set::read(self.pod)?.filter(|set| self.is_pending_in(set)).context(CANCELLED)
    }

    fn connect(&self) -> Result<TcpStream> {
        let ip = self.transfer.ip.parse().context("the transfer pod has no valid address")?;
        let address = SocketAddr::new(ip, TRANSFER_PORT);
        let started = Instant::now();
        loop {
            match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
                Ok(socket) => return Ok(socket),
                Err(_) if started.elapsed() < CONNECT_TIMEOUT => std::thread::sleep(RETRY_INTERVAL),
                Err(error) => {
                    let message = format!("cannot reach the transfer pod at {address}: {error}");
                    let hint = "read that pod's log, and check that no NetworkPolicy keeps the set's pods from it";
                    bail!(Error::new(ErrorCode::Unreachable, message).hint(hint));
                }
            }
        }
    }

    /// Sends `request` to the transfer pod, and calls `work` with the connection. A cancellation closes that.
    fn with_claim(&self, request: &ClaimRequest, work: impl FnOnce(ClaimConnection) -> Result<()>) -> Result<()> {
        self.read_set()?;
        let socket = self.connect()?;
        let watched = socket.try_clone()?;
        let connection = ClaimConnection::open(socket, read_record_key()?, Path::new(TEMP_DIR), request)?;
        std::thread::scope(|scope| {
            let (_working, finished) = channel::<()>();
            scope.spawn(move || {
                while finished.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    if self.is_cancelled() {
                        // This fails only if the connection is closed already.
                        let _ = watched.shutdown(Shutdown::Both);
                    }
                }
            });
            work(connection)
        })
    }

    fn import_volume(&self, name: &str) -> Result<()> {
        tracing::info!("importing the volume {name}");
        let daemon = self.pod.daemon.clone().with_timeout(None);
        let specified =
            self.pod.config.spec.machine.volumes().iter().find(|volume| volume.name.as_deref() == Some(name));
        let size = specified.and_then(|volume| volume.size);
        self.with_claim(&ClaimRequest::Read { volume: name.into() }, |mut claim| {
            claim.receive::<()>()?;
            match daemon.create_volume(&VolumeSettings { name: name.into(), size, ..VolumeSettings::default() }) {
                Err(error) if error.code == ErrorCode::AlreadyExists => {}
                result => result?,
            }
            let mut volume = daemon.open_volume(name, &VolumeRequest::Import { capacity: None })?;

            relay(|| claim.receive(), volume.stream())?;
            volume.receive::<()>()?;
            Ok(())
        })
    }

    fn wait_for_copies(&self, name: &str, deadline: Instant) -> Result<()> {
        let needed = DURABLE_COPIES.min(self.pod.config.pods.into());
        loop {
            let volume = self.pod.daemon.volume(name)?;
            if volume.hosts.len() - volume.down_hosts.len() >= needed && volume.missing_copies == 0 {
                return Ok(());
            }
            ensure!(!self.is_cancelled(), CANCELLED);
            if Instant::now() > deadline {
                let message = format!("cannot import the volume {name}: no second pod has copied it");
                bail!(Error::new(ErrorCode::StateNotReached, message).hint("read the logs of the other pods"));
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }

    fn export_volume(&self, name: &str, workload: Option<&WorkloadInfo>) -> Result<()> {
        let is_named = |volume: &pollux_api::spec::Volume| volume.name.as_deref() == Some(name);
        let is_mounted = workload.is_some_and(|info| info.spec.machine.volumes().iter().any(is_named));
        if !is_mounted && !self.pod.daemon.volumes(false)?.iter().any(|volume| volume.name == name) {
            tracing::info!("the volume {name} does not exist, so its claim stays as it is");
            return Ok(());
        }
        tracing::info!("exporting the volume {name}");
        self.with_claim(&ClaimRequest::Write { volume: name.into(), run: workload.map(last_run) }, |mut claim| {
            if let (crate::claims::WriteStart::AlreadyWritten, _) = claim.receive()? {
                return Ok(());
            }
            let mut volume = self.open_export(name)?;
            relay(|| volume.receive(), claim.stream())?;
            claim.receive::<()>()?;
            Ok(())
        })
    }

    /// The daemon serves only the newest data.
    fn open_export(&self, name: &str) -> Result<Connection> {
        let daemon = self.pod.daemon.clone().with_timeout(None);
        Ok(daemon.open_volume(name, &VolumeRequest::Export { path: String::new(), file_name: None })?)
    }

    fn complete(&self) -> Result<()> {
        for _ in 0..MAX_WRITE_ATTEMPTS {
            let set = self.read_set()?;
            let status = SetStatus { completed_transfer: Some(self.transfer.id.clone()), ..set.status.clone() };
            if set::write_status(self.pod, &set, status)? {
                tracing::info!("the transfer is complete");
                return Ok(());
            }
        }
        bail!("cannot complete the transfer: other writers keep changing the status")
    }
}

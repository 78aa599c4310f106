//! Copies a running workload to a new backup (a *join*), or to a snapshot.
//!
//! ```text
//!  preflight ──► disks ──► snapshot ──► stream ──► catch-up ──► protected
//!      └──────────── fails, or is cancelled ───────────┴──► the workload continues as before
//! ```
//!
//! Invariant: the guest never waits for this thread. The thread requests a copy of the machine from the guest's thread
//! ([`crate::join::machine_copy`]), sends it, and releases all resources on failure. `pollux-protocol` decides when the new
//! replica counts as the backup.

mod handshake;

use crate::election::claim::ElectionState;
use crate::errors::error_line;
use crate::host_io::SystemIo;
use crate::host_io::join_state::{JoinRequest, JoinState, NewBackup};
use crate::join::machine_copy::{CopyHandle, CopyMessage, CopyReceiver, CopyStream};
use crate::join::pairing::{self, Offer, StateSource};
use crate::join::progress::{MAX_ESTIMATE_S, describe_slowdown, unsent_bytes};
use crate::join::throttle::Throttle;
use crate::memory::max_snapshot_bytes;
use crate::status::SharedStatus;
use handshake::Handshake;
use pollux_api::spec::DiskMode;
use pollux_api::{JoinProgress, JoinStage, Spec};
use pollux_arbiter::Secret;
use pollux_codec::message::{DiskInfo, Greet, Hello, WireMessage, machine_name};
use pollux_codec::resync::ResyncMessage;
use pollux_io::clock;
use pollux_io::events::EventSender;
use pollux_io::link::{Deadline, LinkError, LinkReader, LinkSender};
use pollux_machine::MachineLayout;
use pollux_protocol::pairing::HANDSHAKE_TIMEOUT;
use pollux_replication::JoinSnapshot;
use pollux_storage::resync::{ResyncProgress, ResyncSource, SourceAction, WriteTracker};
use pollux_trust::Policy;
use pollux_types::{Digest, Generation, Hint};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// How often a wait checks for completion or cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A receiver that only wants a snapshot ends the handshake with a `Refuse` message. This reason means that it
/// succeeded.
pub(crate) const SNAPSHOT_RECEIVED: &str = "the snapshot has been received";

/// The credentials with which a primary authenticates to a backup.
pub(crate) struct Identity {
    /// Template of the first handshake message. Its `generation` (failover number) is overwritten with the current one
    /// before each handshake.
    greet: Greet,
    /// `None` without a store; then only snapshots are possible.
    secret: Option<Secret>,
}

impl Identity {
    pub(crate) fn from_claim(claim: &ElectionState) -> Self {
        Self { greet: claim.greet(), secret: Some(claim.secret) }
    }

    pub(crate) fn without_store(name: &str, holder: String) -> Self {
        let greet = Greet { vm: name.into(), generation: Generation(0), arbiter: [0; 16], holder, nonce: [0; 32] };
        Self { greet, secret: None }
    }
}

/// Starts the thread that serves `requests`. The disks must be attached to `io`.
pub(crate) fn spawn(
    io: &SystemIo,
    identity: Identity,
    layout: MachineLayout,
    requests: Receiver<JoinRequest>,
    copy_handle: CopyHandle,
    policy: Policy,
) -> io::Result<()> {
    let status = io.status.clone();
    let join = io.join.clone();
    let disks = io.disk_trackers();
    let worker = Worker { identity, layout, policy, disks, status, copy_handle, join };
    let serve = move || {
        for request in requests.iter() {
            worker.serve(&request);
        }
    };
    std::thread::Builder::new().name("join-sender".into()).spawn(serve).map(drop)
}

struct Worker {
    identity: Identity,
    layout: MachineLayout,
    policy: Policy,
    /// The replicated disks.
    disks: Vec<WriteTracker>,
    status: SharedStatus,
    copy_handle: CopyHandle,
    join: JoinState,
}

impl Worker {
    fn serve(&self, request: &JoinRequest) {
        let address = &request.address;
        let history = self.status.lock().history.clone();
        let mut error = self.copy(request).err();
        if request.snapshot_secret.is_some() && error.take_if(|cause| cause.ends_with(SNAPSHOT_RECEIVED)).is_some() {
            tracing::info!("the workload has been copied for a snapshot");
            self.status.lock().history.gap_ms.take_if(|gap_ms| history.is_recording && history.gap_ms == Some(*gap_ms));
        }
        if let Some(cause) = &error {
            tracing::info!(%address, "the copy has failed: {cause}");
        }
        let mut status = self.status.lock();
        // The guest's thread may already have ended this join, and the next request may have arrived.
        if status.join.take_if(|join| join.backup == *address).is_some() || status.join.is_none() {
            status.join_error = error.map(|cause| format!("{address}: {cause}"));
        }
    }

    fn hello(&self, spec: &Spec, generation: Generation) -> Result<Hello, String> {
        // The writable layer is not in the specification.
        let specified = spec.machine.disks();
        let disks = self.layout.disks.iter().map(|disk_layout| DiskInfo {
            slot: disk_layout.slot,
            shared: specified.get(usize::from(disk_layout.slot)).is_some_and(|disk| disk.mode == DiskMode::Shared),
            // A volume may have been resized.
            bytes: self
                .disks
                .iter()
                .find(|disk| disk.slot() == disk_layout.slot)
                .map_or(disk_layout.bytes, WriteTracker::bytes),
            content_hash: None,
        });
        let hello = Hello {
            software: format!("pollux {}", env!("CARGO_PKG_VERSION")),
            vm: spec.name.clone(),
            generation,
            harts: self.layout.harts,
            ram_bytes: self.layout.memory_bytes,
            disks: disks.collect(),
            heartbeat_ns: spec.protection.heartbeat_interval.nanos(),
            failure_ns: spec.protection.failure_timeout.nanos(),
            snapshot_bytes: 0,
            machine: machine_name(&spec.machine.kind().to_string()),
            spec: spec.to_json().map_err(|error| error.to_string())?,
        };
        Ok(Hello { snapshot_bytes: max_snapshot_bytes(&hello), ..hello })
    }

    fn copy(&self, request: &JoinRequest) -> Result<(), String> {
        let JoinRequest { address, has_boot_files, bytes_per_s, snapshot_secret } = request;
        let secret = snapshot_secret.or(self.identity.secret).ok_or("the workload has no store")?;
        let spec = self.status.spec();
        let generation = Generation(self.status.lock().generation);
        let backup = address.clone();
        let total_bytes = self.layout.memory_bytes;
        let for_snapshot = snapshot_secret.is_some();
        self.status.lock().join = Some(JoinProgress {
            backup,
            total_bytes,
            since_ns: clock::now().0,
            for_snapshot,
            ..JoinProgress::default()
        });
        *self.join.outcome() = None;
        let greet = Greet { generation, ..self.identity.greet.clone() };
        let hello = self.hello(&spec, generation)?;
        let backups = self.status.backups();
        let id = self.join.next_peer_id(|id| backups.iter().any(|(backup, _)| *backup == id));
        let copy_handle = &self.copy_handle;
        let status = self.status.clone();
        let disks = self.disks.clone();
        let backup = (!for_snapshot).then(|| NewBackup { id, address: address.clone() });
        let stop = &copy_handle.events().with_cancellation(&self.join.cancelled);
        let mut host = Handshake { policy: &self.policy, address, copy_handle, stop, backup, connect_error: None };
        let throttle = Throttle::new(Instant::now(), bytes_per_s.or(spec.protection.join_bandwidth.map(|size| size.0)));
        let receiver = CopyReceiver { is_backup: !for_snapshot, has_boot_files: *has_boot_files };
        let source =
            &mut LiveSource { copy_handle, disks, status, stop, throttle, generation, receiver, snapshot: None };
        let resync = self.join.lock_resync();
        let pairing_result =
            pairing::start((&greet, secret), Some(Offer { hello, is_running: true, source }), &mut host, stop);
        drop(resync);
        if let Err((cause, host_error)) = pairing_result {
            let outcome = *self.join.outcome();
            copy_handle.cancel();
            return Err(match (outcome, host.connect_error, host_error) {
                _ if stop.is_stopping() => "cancelled".into(),
                (Some(Err(cause)), ..) => cause.to_string(),
                (_, Some(cause), _) => format!("cannot connect: {}", error_line(&cause)),
                (_, _, Some(cause)) => error_line(&cause),
                _ => cause.to_line(),
            });
        }
        self.wait_for_catch_up(stop)
    }

    /// Waits until the guest's thread has made the replica its backup, or has dropped it.
    fn wait_for_catch_up(&self, stop: &EventSender) -> Result<(), String> {
        set_stage(&self.status, JoinStage::CatchUp);
        loop {
            std::thread::sleep(POLL_INTERVAL);
            let outcome = *self.join.outcome();
            let error = match outcome {
                Some(Ok(())) => return Ok(()),
                Some(Err(cause)) => cause.to_string(),
                None if stop.is_stopping() => "cancelled".into(),
                None => continue,
            };
            // The outcome may belong to the previous join. Cancel the current one, so that it cannot block
            // the next.
            self.copy_handle.cancel();
            return Err(error);
        }
    }
}

fn set_stage(status: &SharedStatus, stage: JoinStage) {
    if let Some(join) = &mut status.lock().join {
        join.stage = stage;
        join.left_s = None;
        join.slowdown = None;
    }
}

/// Sends the disks and the machine of a running workload.
struct LiveSource<'a> {
    copy_handle: &'a CopyHandle,
    disks: Vec<WriteTracker>,
    status: SharedStatus,
    /// Reports cancellation or a stop request.
    stop: &'a EventSender,
    /// One bandwidth limit for the machine and its disks together.
    throttle: Throttle,
    generation: Generation,
    receiver: CopyReceiver,
    snapshot: Option<JoinSnapshot>,
}

impl LiveSource<'_> {
    fn send_message(&self, link: &mut LinkSender, message: &WireMessage) -> Result<(), LinkError> {
        let timeout = HANDSHAKE_TIMEOUT;
        link.send_within(message, &Deadline::new(timeout, Some(self.stop)))
    }

    fn check_stop(&self) -> Result<(), LinkError> {
        if self.stop.is_stopping() { Err(LinkError::Stopped) } else { Ok(()) }
    }

    /// Waits until the throttle allows more data.
    fn wait_for_bandwidth(&self) -> Result<(), LinkError> {
        while let Some(wait) = self.throttle.delay(Instant::now()) {
            self.check_stop()?;
            std::thread::sleep(wait.min(POLL_INTERVAL));
        }
        Ok(())
    }

    /// Updates the join's progress in the status, at the throttle's sampling interval.
    fn update_progress(&mut self, disks: Option<&ResyncSource>, machine: Option<&MachineTransfer>) {
        let Some(bytes_per_s) = self.throttle.sample_rate(Instant::now()) else { return };
        let disks = disks.map(ResyncSource::progress);
        if let Some(join) = &mut self.status.lock().join {
            join.bytes_per_s = bytes_per_s;
            if let Some(machine) = machine {
                join.sent_bytes = machine.sent;
                join.total_bytes = machine.bytes.unwrap_or(join.total_bytes);
            }
            if let Some(ResyncProgress { sent_bytes, remaining_bytes, write_limit_bytes_per_s, .. }) = disks {
                join.disk_sent_bytes = sent_bytes;
                join.disk_left_bytes = remaining_bytes;
                if machine.is_none() {
                    join.slowdown = write_limit_bytes_per_s.map(|limit| describe_slowdown("the link", "writes", limit));
                }
            }
            let remaining_bytes = unsent_bytes(join).saturating_add(join.log_left_bytes);
            let is_known = bytes_per_s > 0 && disks.is_none_or(|disks| disks.is_compared);
            join.left_s =
                is_known.then(|| remaining_bytes.div_ceil(bytes_per_s)).filter(|left_s| *left_s < MAX_ESTIMATE_S);
        }
    }
}

/// The resync, if the workload has replicated disks, and the peer's frames for it.
struct DiskTransfer<'a> {
    source: Option<ResyncSource>,
    responses: &'a Receiver<Result<Vec<u8>, LinkError>>,
}

/// The progress of the machine snapshot's transfer.
struct MachineTransfer {
    messages: CopyStream,
    /// The total size, once it is known.
    bytes: Option<u64>,
    sent: u64,
    is_complete: bool,
}

impl LiveSource<'_> {
    /// Sends the disks and the machine. `responses` delivers the peer's resync frames.
    fn send_all(
        &mut self,
        link: &mut LinkSender,
        disks: Option<ResyncSource>,
        responses: &Receiver<Result<Vec<u8>, LinkError>>,
    ) -> Result<(), LinkError> {
        let mut disks = DiskTransfer { source: disks, responses };
        self.send_disks_until_converged(link, &mut disks)?;
        set_stage(&self.status, JoinStage::Snapshot);
        let messages = self.copy_handle.start_copy(self.receiver);
        let mut machine = MachineTransfer { messages, bytes: None, sent: 0, is_complete: false };
        while !machine.is_complete {
            self.check_stop()?;
            let mut wait = Some(POLL_INTERVAL);
            if !self.gets_later_disks() {
                wait = self.send_disks(link, &mut disks)?;
            } else if let Some(source) = &mut disks.source {
                source.pause();
            }
            self.update_progress(disks.source.as_ref(), Some(&machine));
            self.send_machine(link, &mut machine, wait)?;
        }
        if self.gets_later_disks() {
            self.send_disks_until_converged(link, &mut disks)?;
            self.copy_handle.snapshot_disks();
        }
        loop {
            self.check_stop()?;
            self.update_progress(disks.source.as_ref(), Some(&machine));
            match self.send_disks(link, &mut disks)? {
                Some(Duration::ZERO) => return self.send_message(link, &WireMessage::StateEnd { total: machine.sent }),
                wait => std::thread::sleep(wait.unwrap_or_default()),
            }
        }
    }

    fn gets_later_disks(&self) -> bool {
        self.snapshot.as_ref().is_some_and(|snapshot| self.receiver.gets_later_disks(snapshot))
    }

    /// Sends blocks until so few remain that the snapshot of the disks may begin.
    fn send_disks_until_converged(&mut self, link: &mut LinkSender, disks: &mut DiskTransfer) -> Result<(), LinkError> {
        while disks.source.as_ref().is_some_and(|source| !source.has_converged()) {
            self.check_stop()?;
            let wait = self.send_disks(link, disks)?;
            self.update_progress(disks.source.as_ref(), None);
            std::thread::sleep(wait.unwrap_or_default());
        }
        Ok(())
    }

    /// Sends the next resync frame. Returns `None` if a frame was sent, a zero duration if the resync is
    /// complete, and otherwise the time to wait.
    fn send_disks(&mut self, link: &mut LinkSender, disks: &mut DiskTransfer) -> Result<Option<Duration>, LinkError> {
        let Some(source) = &mut disks.source else { return Ok(Some(Duration::ZERO)) };
        while let Ok(response) = disks.responses.try_recv() {
            source.handle_frame(&response?).map_err(io::Error::other)?;
        }
        if let Some(wait) = self.throttle.delay(Instant::now()) {
            return Ok(Some(wait.min(POLL_INTERVAL)));
        }
        match source.poll().map_err(io::Error::other)? {
            SourceAction::Send(frame) => {
                self.throttle.record(Instant::now(), frame.len());
                self.send_message(link, &WireMessage::Disks { frame })?;
                Ok(None)
            }
            SourceAction::Wait(wait) => Ok(Some(wait.max(Duration::from_micros(100)))),
            SourceAction::Done => Ok(Some(Duration::ZERO)),
        }
    }

    /// Sends the next part of the machine snapshot, if one arrives within `wait`.
    fn send_machine(
        &mut self,
        link: &mut LinkSender,
        machine: &mut MachineTransfer,
        wait: Option<Duration>,
    ) -> Result<(), LinkError> {
        let wait = wait.map_or(Duration::ZERO, |wait| if wait.is_zero() { POLL_INTERVAL } else { wait });
        let Some(message) = machine.messages.next(wait)? else { return Ok(()) };
        match message {
            CopyMessage::SnapshotStarted(snapshot) => {
                if snapshot.generation != self.generation {
                    return Err(io::Error::other(
                        "a failover or backup loss changed the workload's generation during the copy",
                    )
                    .into());
                }
                self.send_message(link, &WireMessage::SnapshotLsn { lsn: snapshot.lsn })?;
                self.snapshot = Some(snapshot);
                set_stage(&self.status, JoinStage::Stream);
            }
            CopyMessage::Size(bytes) => machine.bytes = Some(bytes),
            CopyMessage::Bytes(bytes) => {
                self.wait_for_bandwidth()?;
                let len = bytes.len();
                self.throttle.record(Instant::now(), len);
                self.send_message(link, &WireMessage::State { offset: machine.sent, bytes })?;
                machine.sent += len as u64;
                // Wait here, so that bandwidth is available for the disks. They would starve if the machine
                // always used it first.
                self.wait_for_bandwidth()?;
            }
            CopyMessage::End => machine.is_complete = true,
        }
        Ok(())
    }
}

/// Forwards the peer's resync frames until the last one arrives, an error occurs, or `is_done` is set.
fn receive_resync_frames(
    reader: &mut LinkReader,
    is_done: &AtomicBool,
    responses: &Sender<Result<Vec<u8>, LinkError>>,
) {
    while !is_done.load(Ordering::Acquire) {
        let result = match reader.receive_within(&Deadline::new(POLL_INTERVAL, None)) {
            Ok(WireMessage::Disks { frame }) => Ok(frame),
            Ok(WireMessage::Refuse { reason }) => Err(io::Error::other(reason).into()),
            Ok(other) => Err(LinkError::Protocol(format!("unexpected {} during the disk resync", other.name()))),
            Err(LinkError::TimedOut) => continue,
            Err(error) => Err(error),
        };
        let is_last = result.as_ref().map_or(true, |frame| {
            matches!(ResyncMessage::decode(frame), Ok(ResyncMessage::Complete | ResyncMessage::Failed { .. }) | Err(_))
        });
        if responses.send(result).is_err() || is_last {
            return;
        }
    }
}

impl StateSource for LiveSource<'_> {
    fn send(&mut self, link: &mut LinkSender, reader: &mut LinkReader, _: &Deadline) -> Result<(), LinkError> {
        let (sender, responses) = channel();
        if self.disks.is_empty() {
            return self.send_all(link, None, &responses);
        }
        set_stage(&self.status, JoinStage::Disks);
        let source = ResyncSource::new(self.disks.clone()).map_err(io::Error::other)?;
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| receive_resync_frames(reader, &is_done, &sender));
            let sent = self.send_all(link, Some(source), &responses);
            is_done.store(true, Ordering::Release);
            sent
        })
    }

    fn compare(&mut self, remote: &Digest) -> Option<String> {
        let local = &self.snapshot.as_ref()?.digest;
        pollux_replication::divergence::compare(local, remote).map(|difference| difference.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_protocol::JoinFailure;
    use pollux_replication::HostIo;

    #[test]
    fn cancelled_join_does_not_end_next_join() {
        let mut io = SystemIo::new().expect("create the poller");
        let next = || Some(JoinProgress { backup: "b:1".into(), ..JoinProgress::default() });
        io.status.lock().join = next();
        io.finish_join(Err(JoinFailure::Cancelled));
        assert_eq!(*io.join.outcome(), None);
        assert_eq!(io.status.lock().join, next(), "the next join must be unaffected");
        io.finish_join(Err(JoinFailure::Left));
        assert_eq!(*io.join.outcome(), Some(Err(JoinFailure::Left)));
    }
}

//! Copies a running workload to a new backup, or to a snapshot.
//!
//! ```text
//!  preflight ──► disks ──► snapshot ──► stream ──► catch-up ──► protected
//!      └──────────── fails, or is cancelled ───────────┴──► the workload continues as before
//! ```
//!
//! Invariant: the guest never waits for this thread. The thread asks the guest's thread for a copy of the machine
//! ([`crate::copying`]), sends it, and leaves nothing behind if that fails. `pollux-protocol` decides when the new replica
//! counts as the backup.

mod handshake;

use crate::claim::Claim;
use crate::copying::{Asker, Part};
use crate::join::{JoinRequest, JoinState};
use crate::memory::snapshot_bytes_max;
use crate::pairing::{self, Offer, Origin};
use crate::ports::HostPorts;
use crate::status::SharedStatus;
use crate::throttle::Pace;
use handshake::Handshake;
use pollux_api::spec::DiskMode;
use pollux_api::{Join, JoinStage, Spec};
use pollux_arbiter::Secret;
use pollux_codec::message::{DiskHello, Greet, Hello, Wire, machine_name};
use pollux_codec::mirror::Mirror;
use pollux_io::clock;
use pollux_io::events::EventSender;
use pollux_io::link::{LinkError, LinkReader, LinkSender, Patience};
use pollux_machine::Parts;
use pollux_protocol::pairing::HANDSHAKE_PATIENCE_NS;
use pollux_replica::{Copied, Event, PeerId};
use pollux_storage::resync::{Next, Progress, Source, Watch};
use pollux_trust::Policy;
use pollux_types::{Digest, Generation};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

/// How often a wait checks for its end.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// How long the arbiter may take to respond before an old backup is released.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The refusal with which the receiver of a snapshot ends the handshake.
pub(crate) const SNAPSHOT_RECEIVED: &str = "the snapshot has been received";

/// How a primary authenticates itself to a backup.
pub(crate) struct Identity {
    /// The generation is replaced by the current one.
    greet: Greet,
    /// `None` without a store; then only snapshots are possible.
    secret: Option<Secret>,
}

impl Identity {
    pub(crate) fn of_claim(claim: &Claim) -> Self {
        Self { greet: claim.greet(), secret: Some(claim.secret) }
    }

    pub(crate) fn unclaimed(name: &str, holder: String) -> Self {
        let greet =
            Greet { vm: name.into(), generation: Generation(0), arbiter: [0; 16], holder, nonce: [0; 32] };
        Self { greet, secret: None }
    }
}

/// Starts the thread that serves `requests`. The disks must be attached to `ports`.
pub(crate) fn spawn(
    ports: &HostPorts,
    identity: Identity,
    parts: Parts,
    requests: Receiver<JoinRequest>,
    asker: Asker,
    policy: Policy,
) -> io::Result<()> {
    let (status, join, disks) = (ports.status.clone(), ports.join.clone(), ports.watch_disks());
    let mut worker = Worker { identity, parts, policy, disks, status, asker, join, last_peer: 0 };
    let serve = move || requests.iter().for_each(|request| worker.serve(&request));
    std::thread::Builder::new().name("reprotect".into()).spawn(serve).map(drop)
}

struct Worker {
    identity: Identity,
    parts: Parts,
    policy: Policy,
    /// The replicated disks.
    disks: Vec<Watch>,
    status: SharedStatus,
    asker: Asker,
    join: JoinState,
    /// Number 0 is this replica's own former primary.
    last_peer: u16,
}

impl Worker {
    fn serve(&mut self, request: &JoinRequest) {
        let address = &request.address;
        let mut error = self.copy(request).err();
        if request.snapshot.is_some() && error.take_if(|cause| cause.ends_with(SNAPSHOT_RECEIVED)).is_some() {
            tracing::info!("the workload has been copied for a snapshot");
        }
        error.iter().for_each(|cause| tracing::info!(%address, "the copy has failed: {cause}"));
        let mut status = self.status.lock();
        // The guest's thread may have ended the join before, and the next request may be there already.
        if status.join.take_if(|join| join.backup == *address).is_some() || status.join.is_none() {
            status.join_error = error.map(|cause| format!("{address}: {cause}"));
        }
    }

    fn hello(&self, spec: &Spec, generation: Generation) -> Result<Hello, String> {
        let disks = self.parts.disks.iter().zip(spec.machine.disks()).map(|(part, disk)| DiskHello {
            slot: part.slot,
            shared: disk.mode == DiskMode::Shared,
            bytes: part.bytes,
            content_hash: None,
        });
        Ok(Hello {
            software: format!("pollux {}", env!("CARGO_PKG_VERSION")),
            vm: spec.name.clone(),
            generation,
            harts: self.parts.harts,
            ram_bytes: self.parts.memory_bytes,
            disks: disks.collect(),
            heartbeat_ns: spec.protection.heartbeat_interval.nanos(),
            failure_ns: spec.protection.failure_timeout.nanos(),
            snapshot_bytes: snapshot_bytes_max(self.parts.memory_bytes),
            machine: machine_name(&spec.machine.kind().to_string()),
            spec: serde_json::to_vec(spec).map_err(|error| error.to_string())?,
        })
    }

    fn copy(&mut self, request: &JoinRequest) -> Result<(), String> {
        let JoinRequest { address, bytes_per_s, snapshot } = request;
        let secret = snapshot.or(self.identity.secret).ok_or("the workload has no store")?;
        let (spec, generation) = (self.status.spec(), Generation(self.status.lock().generation));
        let (backup, total_bytes, for_snapshot) =
            (address.clone(), self.parts.memory_bytes, snapshot.is_some());
        self.status.lock().join =
            Some(Join { backup, total_bytes, since_ns: clock::now().0, for_snapshot, ..Join::default() });
        *self.join.outcome() = None;
        let greet = Greet { generation, ..self.identity.greet.clone() };
        let hello = self.hello(&spec, generation)?;
        self.last_peer = self.last_peer.checked_add(1).unwrap_or(1);
        let (asker, status, disks) = (&self.asker, self.status.clone(), self.disks.clone());
        let mut host = Handshake {
            policy: &self.policy,
            address,
            asker,
            peer: PeerId(self.last_peer),
            connect_error: None,
        };
        let stop = &asker.events().unless(&self.join.cancelled);
        let pace =
            Pace::new(Instant::now(), bytes_per_s.or(spec.protection.clone_bandwidth.map(|size| size.0)));
        let origin = &mut Running { asker, disks, status, stop, pace, generation, copied: None };
        let started =
            pairing::start((&greet, secret), Some(Offer { hello, runs: true, origin }), &mut host, stop);
        if let Err((cause, host_error)) = started {
            let outcome = *self.join.outcome();
            asker.cancel();
            return Err(match (outcome, host.connect_error, host_error) {
                _ if stop.is_stopping() => "cancelled".into(),
                (Some(Err(cause)), ..) => cause.to_string(),
                (_, Some(cause), _) => format!("cannot connect: {cause}"),
                (_, _, Some(cause)) => cause.to_string(),
                _ => cause.to_string(),
            });
        }
        // The receiver of a snapshot has not proven that it uses the same arbiter, so it must never become the backup.
        if for_snapshot {
            asker.cancel();
            return Err("the receiver of a snapshot tries to join".into());
        }
        self.catch_up(stop)
    }

    /// Waits until the guest's thread has made the replica its backup, or has dropped it.
    fn catch_up(&self, stop: &EventSender) -> Result<(), String> {
        stage(&self.status, JoinStage::CatchUp);
        loop {
            std::thread::sleep(LOOK_EVERY);
            let outcome = *self.join.outcome();
            let error = match outcome {
                Some(Ok(())) => return Ok(()),
                Some(Err(cause)) => cause.to_string(),
                None if stop.is_stopping() => "cancelled".into(),
                None => {
                    self.replace_backup_if_ready();
                    continue;
                }
            };
            // The outcome may belong to the previous join; the current one must not block the next.
            self.asker.cancel();
            return Err(error);
        }
    }

    /// The old backup is released only while the arbiter responds, because all output is held until it does.
    fn replace_backup_if_ready(&self) {
        if !self.join.is_waiting.load(Ordering::Acquire) {
            return;
        }
        match self.join.probe_arbiter(PROBE_TIMEOUT) {
            Ok(()) => _ = self.asker.events().send(Event::MakeRoom),
            Err(cause) => {
                tracing::debug!(cause, "the new backup waits until the arbiter responds");
                stage(&self.status, JoinStage::Arbiter);
            }
        }
    }
}

fn stage(status: &SharedStatus, stage: JoinStage) {
    if let Some(join) = &mut status.lock().join {
        (join.stage, join.left_s) = (stage, None);
    }
}

/// The machine of a VM that runs.
struct Running<'a> {
    asker: &'a Asker,
    disks: Vec<Watch>,
    status: SharedStatus,
    /// Says when all of this is not wanted any more.
    stop: &'a EventSender,
    /// Of the machine and its disks together.
    pace: Pace,
    generation: Generation,
    copied: Option<Copied>,
}

impl Running<'_> {
    fn say(&self, link: &mut LinkSender, wire: &Wire) -> Result<(), LinkError> {
        let patience = Duration::from_nanos(HANDSHAKE_PATIENCE_NS);
        link.send_within(wire, &Patience::new(patience, Some(self.stop)))
    }

    fn check(&self) -> Result<(), LinkError> {
        if self.stop.is_stopping() { Err(LinkError::Stopped) } else { Ok(()) }
    }

    /// Waits until more may be sent.
    fn wait_for_room(&self) -> Result<(), LinkError> {
        while let Some(wait) = self.pace.wait(Instant::now()) {
            self.check()?;
            std::thread::sleep(wait.min(LOOK_EVERY));
        }
        Ok(())
    }

    /// Says now and then how far it is.
    fn tell(&mut self, disks: Option<&Source>, machine: Option<&Machine>) {
        let Some(bytes_per_s) = self.pace.look(Instant::now()) else { return };
        let disks = disks.map(Source::progress);
        if let Some(join) = &mut self.status.lock().join {
            join.bytes_per_s = bytes_per_s;
            if let Some(machine) = machine {
                join.sent_bytes = machine.sent;
                join.total_bytes = machine.bytes.unwrap_or(join.total_bytes);
            }
            if let Some(Progress { sent_bytes, left_bytes, .. }) = disks {
                (join.disk_sent_bytes, join.disk_left_bytes) = (sent_bytes, left_bytes);
            }
            let left_bytes = join.total_bytes.saturating_sub(join.sent_bytes) + join.disk_left_bytes;
            let is_known = bytes_per_s > 0 && disks.is_none_or(|disks| disks.is_compared);
            join.left_s = is_known.then(|| left_bytes.div_ceil(bytes_per_s));
        }
    }
}

/// How far the copy of a machine is.
struct Machine {
    parts: Receiver<Part>,
    /// How many bytes there are, once that is known.
    bytes: Option<u64>,
    sent: u64,
    is_whole: bool,
}

impl Running<'_> {
    /// Sends all of it; `answers`: what the other side says about its disks.
    fn send_all(
        &mut self,
        link: &mut LinkSender,
        mut disks: Option<Source>,
        answers: &Receiver<Result<Vec<u8>, LinkError>>,
    ) -> Result<(), LinkError> {
        let mut machine = None;
        loop {
            self.check()?;
            let wait = match &mut disks {
                Some(source) => self.send_disks(link, source, answers)?,
                None => Some(LOOK_EVERY),
            };
            let is_settled = disks.as_ref().is_none_or(Source::is_settled);
            if machine.is_none() && is_settled {
                stage(&self.status, JoinStage::Snapshot);
                let parts = self.asker.copy();
                machine = Some(Machine { parts, bytes: None, sent: 0, is_whole: false });
            }
            self.tell(disks.as_ref(), machine.as_ref());
            let has_disks = wait.is_none_or(|wait| !wait.is_zero());
            match &mut machine {
                Some(machine) if !machine.is_whole => self.send_machine(link, machine, wait)?,
                Some(machine) if disks.is_none() || !has_disks => {
                    return self.say(link, &Wire::StateEnd { total: machine.sent });
                }
                _ => std::thread::sleep(wait.unwrap_or_default()),
            }
        }
    }

    /// The next frame about the disks. Returns how long to wait for the next one; no time at all: they are whole.
    fn send_disks(
        &mut self,
        link: &mut LinkSender,
        source: &mut Source,
        answers: &Receiver<Result<Vec<u8>, LinkError>>,
    ) -> Result<Option<Duration>, LinkError> {
        while let Ok(answer) = answers.try_recv() {
            source.handle_frame(&answer?).map_err(io::Error::other)?;
        }
        if let Some(wait) = self.pace.wait(Instant::now()) {
            return Ok(Some(wait.min(LOOK_EVERY)));
        }
        match source.poll().map_err(io::Error::other)? {
            Next::Send(frame) => {
                self.pace.count(Instant::now(), frame.len());
                self.say(link, &Wire::Disks { frame })?;
                Ok(None)
            }
            Next::Wait(wait) => Ok(Some(wait.max(Duration::from_micros(100)))),
            Next::Done => Ok(Some(Duration::ZERO)),
        }
    }

    /// The next part of the machine, if there is one within `wait`.
    fn send_machine(
        &mut self,
        link: &mut LinkSender,
        machine: &mut Machine,
        wait: Option<Duration>,
    ) -> Result<(), LinkError> {
        let wait = wait.map_or(Duration::ZERO, |wait| if wait.is_zero() { LOOK_EVERY } else { wait });
        match machine.parts.recv_timeout(wait) {
            Ok(Part::Instant(copied)) => {
                if copied.generation != self.generation {
                    return Err(io::Error::other("the VM's generation has changed meanwhile").into());
                }
                self.say(link, &Wire::Instant { lsn: copied.lsn })?;
                self.copied = Some(copied);
                stage(&self.status, JoinStage::Stream);
            }
            Ok(Part::Size(bytes)) => machine.bytes = Some(bytes),
            Ok(Part::Bytes(bytes)) => {
                self.wait_for_room()?;
                let len = bytes.len();
                self.pace.count(Instant::now(), len);
                self.say(link, &Wire::State { offset: machine.sent, bytes })?;
                machine.sent += len as u64;
                // The disks are next: they would never find room that a part of the machine has taken before.
                self.wait_for_room()?;
            }
            Ok(Part::End) => machine.is_whole = true,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                return Err(io::Error::other("the VM takes no backup now").into());
            }
        }
        Ok(())
    }
}

/// Hears what the other side says about its disks, until that was all.
fn hear_disks(reader: &mut LinkReader, is_over: &AtomicBool, answers: &Sender<Result<Vec<u8>, LinkError>>) {
    while !is_over.load(Ordering::Acquire) {
        let heard = match reader.receive_within(&Patience::new(LOOK_EVERY, None)) {
            Ok(Wire::Disks { frame }) => Ok(frame),
            Ok(Wire::Refuse { reason }) => Err(io::Error::other(reason).into()),
            Ok(other) => Err(LinkError::Garbage(format!("{} while disks are copied", other.name()))),
            Err(LinkError::TooLate) => continue,
            Err(error) => Err(error),
        };
        let is_last = heard.as_ref().map_or(true, |frame| {
            matches!(Mirror::decode(frame), Ok(Mirror::Whole | Mirror::Failed { .. }) | Err(_))
        });
        if answers.send(heard).is_err() || is_last {
            return;
        }
    }
}

impl Origin for Running<'_> {
    fn send(
        &mut self,
        link: &mut LinkSender,
        reader: &mut LinkReader,
        _: &Patience,
    ) -> Result<(), LinkError> {
        let (told, answers) = channel();
        if self.disks.is_empty() {
            return self.send_all(link, None, &answers);
        }
        stage(&self.status, JoinStage::Disks);
        let source = Source::new(self.disks.clone()).map_err(io::Error::other)?;
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| hear_disks(reader, &is_over, &told));
            let sent = self.send_all(link, Some(source), &answers);
            is_over.store(true, Ordering::Release);
            sent
        })
    }

    fn compare(&mut self, theirs: &Digest) -> Option<String> {
        let ours = &self.copied.as_ref()?.digest;
        pollux_replica::divergence::compare(ours, theirs).map(|difference| difference.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_protocol::JoinEnd;
    use pollux_replica::Ports;

    #[test]
    fn the_end_of_a_backup_that_was_cancelled_is_not_that_of_the_next_one() {
        let mut ports = HostPorts::default();
        let next = || Some(Join { backup: "b:1".into(), ..Join::default() });
        ports.status.lock().join = next();
        ports.end_join(Err(JoinEnd::Cancelled));
        assert_eq!(*ports.join.outcome(), None);
        assert_eq!(ports.status.lock().join, next(), "whoever is being added now");
        ports.end_join(Err(JoinEnd::Left));
        assert_eq!(*ports.join.outcome(), Some(Err(JoinEnd::Left)));
    }
}

//! The backup's side of the simulated pairing handshake: a listener, and one session per connecting primary (client).
//! See `primary` for the other side.

use super::{ArbiterRequest, AuthRole, Channel, PairingStep, auth_tag, sync_point_id};
use crate::check::Failure;
use crate::check::rules::{CONSISTENT_DISK_COPY, NO_LEAK_BEFORE_AUTH, READY_AFTER_ATTACH, WAIT_HAS_DEADLINE};
use crate::fault::{Direction, HOST_NAMES, HostId, INTRUDER, peer_of};
use crate::machines::{DISK_SLOT, MachineTrace, TracedMachine};
use crate::simulation::Simulation;
use pollux_arbiter::Secret;
use pollux_codec::message::WireMessage;
use pollux_codec::resync::ResyncMessage;
use pollux_machine::Replayable;
use pollux_protocol::pairing::backup::BUSY_REASON;
use pollux_protocol::pairing::{
    BackupAction, BackupInput, BackupPairing, BackupRequirements, HandshakeMessage, LocalDisk, PeerIdentity,
};
use pollux_replication::Event;
use pollux_replication::handshake::{from_wire, to_wire};
use pollux_types::{ClockRate, Input, VirtTime};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use xxhash_rust::xxh3::xxh3_64;

/// Time to open and read the disks.
const OPEN_DISKS_NS: u64 = 500_000;

/// Accepts connections from primaries.
#[derive(Default)]
pub(crate) struct Listener {
    sessions: BTreeMap<HostId, Session>,
}

/// A handshake with one client.
pub(crate) struct Session {
    pairing: BackupPairing,
    started_ns: u64,
    channel: Channel,
    identity: Option<PeerIdentity>,
    /// Secret that the primary wrote to the store when it won the election, or a random one if the lookup found none.
    secret: Option<Secret>,
    nonce: [u8; 32],
    /// Payload of the last state or disk message.
    last_payload: Vec<u8>,
    snapshot: Vec<u8>,
    machine: Option<TracedMachine>,
    trace: Rc<RefCell<MachineTrace>>,
    /// The primary's machine trace and digest count at the time of the copy.
    primary_trace: (MachineTrace, usize),
    /// Checksum of the primary's disk at the time of the copy.
    disk_checksum: Option<u64>,
    /// The client has proven that it uses the same store.
    is_authenticated: bool,
    is_admitted: bool,
    is_attached: bool,
}

impl Listener {
    /// Returns whether a session has progressed so far that its client's messages are queued for the replica that is
    /// about to start.
    pub(crate) fn is_attached(&self) -> bool {
        self.sessions.values().any(|session| session.is_attached)
    }

    /// Returns the channel of a client that is still in the handshake.
    pub(super) fn channel(&mut self, client: HostId) -> Option<&mut Channel> {
        let session = self.sessions.get_mut(&client).filter(|session| !session.is_attached)?;
        Some(&mut session.channel)
    }

    fn is_busy(&self) -> bool {
        self.sessions.values().any(|session| session.is_admitted)
    }

    /// Returns whether an admitted session started at or before `ns`.
    pub(crate) fn is_busy_since(&self, ns: u64) -> bool {
        self.sessions.values().any(|session| session.is_admitted && session.started_ns <= ns)
    }
}

impl Session {
    pub(super) fn set_secret(&mut self, secret: Option<Secret>) {
        self.secret = secret;
    }

    /// Answers the authentication challenge. If the store does not know the primary, uses a random secret so that
    /// authentication fails.
    fn prove(&mut self, identity: &PeerIdentity, known: bool, random: u64) -> BackupInput {
        let random_secret = Secret([random as u8; 32]);
        let secret = if known { self.secret.unwrap_or(random_secret) } else { random_secret };
        self.secret = Some(secret);
        self.nonce[..8].copy_from_slice(&random.to_le_bytes());
        let nonce = self.nonce;
        BackupInput::ProofComputed { nonce, proof: auth_tag(&secret, AuthRole::Backup, identity, &nonce) }
    }

    fn verify_proof(&mut self, proof: &[u8; 32]) -> BackupInput {
        let credentials = self.secret.zip(self.identity.as_ref());
        let expected_proof =
            credentials.map(|(secret, identity)| auth_tag(&secret, AuthRole::Primary, identity, &self.nonce));
        self.is_authenticated = expected_proof.as_ref() == Some(proof);
        BackupInput::ProofVerified(self.is_authenticated)
    }

    fn request_admission(&mut self, is_busy: bool) -> Result<BackupInput, &'static str> {
        if !self.is_authenticated {
            return Err("admitted an unauthenticated client");
        }
        self.is_admitted = !is_busy;
        Ok(if is_busy { BackupInput::Busy } else { BackupInput::Admitted })
    }

    fn receive(&mut self, wire: WireMessage) -> HandshakeMessage {
        let message = from_wire(&wire);
        if let WireMessage::State { bytes, .. } | WireMessage::Disks { frame: bytes } = wire {
            self.last_payload = bytes;
        }
        message
    }
}

impl Simulation {
    pub(super) fn session(&mut self, host: HostId, client: HostId, session_id: u64) -> Option<&mut Session> {
        let session = self.hosts[host].listener.as_mut()?.sessions.get_mut(&client)?;
        (session.channel.session_id == session_id).then_some(session)
    }

    /// Records the trace of the client's machine at the time of the copy.
    pub(super) fn inherit_execution_trace(
        &mut self,
        host: HostId,
        client: HostId,
        primary_trace: (MachineTrace, usize),
    ) {
        let sessions = self.hosts[host].listener.as_mut().map(|listener| &mut listener.sessions);
        if let Some(session) = sessions.and_then(|sessions| sessions.get_mut(&client)) {
            session.primary_trace = primary_trace;
        }
    }

    /// Records the checksum of the client's disk at the time of the copy.
    pub(super) fn set_disk_checksum(&mut self, host: HostId, client: HostId, checksum: u64) {
        let sessions = self.hosts[host].listener.as_mut().map(|listener| &mut listener.sessions);
        if let Some(session) = sessions.and_then(|sessions| sessions.get_mut(&client)) {
            session.disk_checksum = Some(checksum);
        }
    }

    /// Connects a primary to the waiting backup on `to`. Returns false if the connection fails.
    pub(super) fn connect_to_backup(&mut self, from: HostId, to: HostId) -> bool {
        let direction = Direction { from, to };
        let is_cut =
            [direction, direction.reverse()].iter().any(|direction| self.links[*direction].cut_until_ns > self.now);
        if is_cut || self.hosts[to].listener.as_ref().is_none_or(Listener::is_attached) {
            return false;
        }
        self.links.connect(direction);
        self.accept_client(to, from, Vec::new());
        true
    }

    /// Opens a session for a client that has sent `messages`.
    pub(crate) fn accept_client(&mut self, host: HostId, client: HostId, messages: Vec<WireMessage>) {
        let now = self.hosts[host].clock.read(self.now);
        let channel = Channel { inbox: messages.into(), ..self.new_channel() };
        let session_id = channel.session_id;
        let started_ns = self.now;
        let Some(listener) = &mut self.hosts[host].listener else { return };
        let session = Session {
            pairing: BackupPairing::new(BackupRequirements::default(), now),
            started_ns,
            channel,
            identity: None,
            secret: None,
            nonce: [0; 32],
            last_payload: Vec::new(),
            snapshot: Vec::new(),
            machine: None,
            trace: Rc::default(),
            primary_trace: (MachineTrace::default(), 0),
            disk_checksum: None,
            is_authenticated: false,
            is_admitted: false,
            is_attached: false,
        };
        listener.sessions.insert(client, session);
        self.schedule_step(1, host, session_id, PairingStep::Backup(client, None));
    }

    /// Stops the waiting backup on `host`.
    pub(crate) fn close_listener(&mut self, host: HostId) {
        let sessions = self.hosts[host].listener.iter_mut().flat_map(|listener| &mut listener.sessions);
        let session_ids: Vec<_> = sessions
            .map(|(client, session)| {
                session.channel.stop_requested = true;
                (*client, session.channel.session_id)
            })
            .collect();
        if session_ids.is_empty() {
            self.hosts[host].listener = None;
        }
        for (client, session_id) in session_ids {
            self.schedule_step(0, host, session_id, PairingStep::Backup(client, None));
        }
    }

    pub(super) fn resume_session(
        &mut self,
        host_id: HostId,
        client: HostId,
        session_id: u64,
        input: Option<BackupInput>,
    ) -> Result<(), Failure> {
        let now = self.hosts[host_id].clock.read(self.now);
        let Some(session) = self.session(host_id, client, session_id) else { return Ok(()) };
        match input {
            Some(BackupInput::Tick) | None if session.channel.busy => return Ok(()),
            Some(input) => {
                session.channel.busy = false;
                session.pairing.handle(now, input);
            }
            None => {}
        }
        while let Some(session) = self.session(host_id, client, session_id).filter(|session| !session.channel.busy) {
            let next = if std::mem::take(&mut session.channel.stop_requested) {
                Some(BackupInput::Stop)
            } else if let Some(action) = session.pairing.poll_action() {
                self.perform_session_action(host_id, client, session_id, action)?
            } else if let Some(wire) = session.channel.inbox.pop_front() {
                Some(BackupInput::Received(session.receive(wire)))
            } else if std::mem::take(&mut session.channel.peer_closed) {
                Some(BackupInput::Failed)
            } else {
                return self.schedule_session_timeout(host_id, client, session_id);
            };
            if let (Some(input), Some(session)) = (next, self.session(host_id, client, session_id)) {
                session.pairing.handle(now, input);
            }
        }
        Ok(())
    }

    fn schedule_session_timeout(&mut self, host_id: HostId, client: HostId, session_id: u64) -> Result<(), Failure> {
        let Some(session) = self.session(host_id, client, session_id) else { return Ok(()) };
        let Some(deadline) = session.pairing.deadline() else {
            return Err(Failure(
                WAIT_HAS_DEADLINE,
                format!("{} waits for {}", HOST_NAMES[host_id], HOST_NAMES[client]),
            ));
        };
        let at = self.hosts[host_id].clock.sim_time_of(deadline).max(self.now + 1);
        self.schedule_step(at - self.now, host_id, session_id, PairingStep::Backup(client, Some(BackupInput::Tick)));
        Ok(())
    }

    /// Performs a handshake action. Returns its result if it completes immediately.
    fn perform_session_action(
        &mut self,
        host_id: HostId,
        client: HostId,
        session_id: u64,
        action: BackupAction,
    ) -> Result<Option<BackupInput>, Failure> {
        use BackupAction as Do;
        let is_setup = matches!(action, Do::OpenDisks | Do::CheckCapacity(_) | Do::Build | Do::AttachDevices);
        if is_setup && std::mem::take(&mut self.hosts[host_id].fail_next_setup) {
            return Ok(Some(BackupInput::Rejected("injected setup failure".into())));
        }
        let is_busy = self.hosts[host_id].listener.as_ref().is_none_or(Listener::is_busy);
        let random = self.hosts[host_id].random.next();
        let Some(session) = self.session(host_id, client, session_id) else { return Ok(None) };
        Ok(match action {
            Do::LookUpClaim(identity) => {
                let generation = identity.generation;
                session.channel.busy = true;
                session.identity = Some(identity);
                self.send_to_arbiter(host_id, ArbiterRequest::LookUp { client, generation, session_id });
                None
            }
            Do::ComputeProof { identity, use_claim_secret } => Some(session.prove(&identity, use_claim_secret, random)),
            Do::Send(message) => self.send_to_client(host_id, client, session_id, message)?,
            Do::VerifyProof(proof) => Some(session.verify_proof(&proof)),
            Do::RequestAdmission => Some(session.request_admission(is_busy).map_err(|description| {
                Failure(NO_LEAK_BEFORE_AUTH, format!("{} {description}", HOST_NAMES[host_id]))
            })?),
            Do::OpenDisks => {
                session.channel.busy = true;
                // The primary of a running VM sends its disks.
                let vm_running = session.pairing.vm_running();
                let disks = BackupInput::DisksOpened(vec![self.describe_local_disk(host_id, vm_running)]);
                self.schedule_step(OPEN_DISKS_NS, host_id, session_id, PairingStep::Backup(client, Some(disks)));
                None
            }
            Do::CheckCapacity(_) => Some(BackupInput::CapacityChecked(Ok(()))),
            Do::StoreChunk => {
                session.snapshot.append(&mut session.last_payload);
                None
            }
            Do::ApplyResync => {
                let frame = std::mem::take(&mut session.last_payload);
                let checksum = session.disk_checksum;
                self.apply_resync_frame(host_id, &frame, checksum)?
            }
            Do::Build => Some(self.build_machine(host_id, client, session_id)),
            Do::AttachDevices => {
                session.is_attached = true;
                Some(BackupInput::DevicesAttached)
            }
            Do::ComputeDigest => {
                let digest = session.machine.as_mut().map(Replayable::digest);
                Some(digest.map_or(BackupInput::Failed, BackupInput::DigestComputed))
            }
            Do::StartBackup => {
                self.complete_session(host_id, client);
                None
            }
            Do::Abort(reason) => {
                let entry = format_args!("disconnects {}: {reason}", HOST_NAMES[client]);
                self.timeline.log(self.now, HOST_NAMES[host_id], entry);
                self.close_session(host_id, client);
                None
            }
        })
    }

    fn describe_local_disk(&self, host_id: HostId, vm_running: bool) -> LocalDisk {
        let shared = self.plan.shared_disk;
        let image = self.image(host_id);
        LocalDisk {
            slot: DISK_SLOT,
            shared,
            read_only: false,
            bytes: image.len() as u64,
            content_hash: (!shared && !vm_running).then(|| xxh3_64(image)),
        }
    }

    fn apply_resync_frame(
        &mut self,
        host_id: HostId,
        frame: &[u8],
        checksum: Option<u64>,
    ) -> Result<Option<BackupInput>, Failure> {
        match ResyncMessage::decode(frame) {
            Ok(ResyncMessage::Data { offset, bytes, .. }) => self.images[host_id].write(offset, &bytes),
            Ok(ResyncMessage::End { point, .. }) => {
                self.images[host_id].add_sync_point(point);
                if checksum.is_some_and(|checksum| checksum != xxh3_64(self.image(host_id))) {
                    return Err(Failure(
                        CONSISTENT_DISK_COPY,
                        format!("the disk copy on {} differs from its source", HOST_NAMES[host_id]),
                    ));
                }
            }
            other => return Ok(Some(BackupInput::Rejected(format!("{other:?}")))),
        }
        Ok(None)
    }

    fn build_machine(&mut self, host_id: HostId, client: HostId, session_id: u64) -> BackupInput {
        let should_corrupt = std::mem::take(&mut self.hosts[host_id].corrupt_next_machine);
        let pipeline_seed = self.process_config.pipeline_seed;
        let noise = self.plan.strategy.is_speculative().then_some((host_id as u64 + 1) << 32);
        let kind = self.plan.machine;
        let Some(session) = self.session(host_id, client, session_id) else { return BackupInput::Failed };
        match kind.restore(&std::mem::take(&mut session.snapshot)) {
            Ok(mut machine) => {
                if should_corrupt {
                    let time = VirtTime(machine.time().0 + 1);
                    machine.apply(&Input::Clock { time, rate: ClockRate::default() });
                }
                *session.trace.borrow_mut() = MachineTrace { steps: 0, ..session.primary_trace.0.clone() };
                let machine = TracedMachine::new(machine, session.trace.clone(), noise);
                session.machine = Some(machine.with_pipeline(pipeline_seed));
                BackupInput::Built { ram_bytes: kind.ram_bytes(), read_only: vec![(DISK_SLOT, false)] }
            }
            Err(reason) => BackupInput::Rejected(reason),
        }
    }

    fn send_to_client(
        &mut self,
        host_id: HostId,
        client: HostId,
        session_id: u64,
        message: HandshakeMessage,
    ) -> Result<Option<BackupInput>, Failure> {
        let Some(session) = self.session(host_id, client, session_id) else { return Ok(None) };
        let is_authenticated = session.is_authenticated;
        let is_attached = session.is_attached;
        let name = message.name();
        let is_ready = matches!(message, HandshakeMessage::Ready(_));
        if !is_authenticated && !matches!(message, HandshakeMessage::Challenge { .. }) {
            let description =
                format!("{} sent {name} to {}, which is not authenticated", HOST_NAMES[host_id], HOST_NAMES[client]);
            return Err(Failure(NO_LEAK_BEFORE_AUTH, description));
        }
        if is_ready && !is_attached {
            return Err(Failure(
                READY_AFTER_ATTACH,
                format!("{} reported ready before attaching its devices", HOST_NAMES[host_id]),
            ));
        }
        if !self.begin_effect(host_id) {
            return Ok(None);
        }
        self.timeline.log(self.now, HOST_NAMES[host_id], format_args!("sends {name} to {}", HOST_NAMES[client]));
        let sent = client == INTRUDER
            || to_wire(message, None)
                .is_some_and(|wire| self.send_wire(self.now, Direction { from: host_id, to: client }, &wire));
        Ok(match (sent, is_ready) {
            (true, true) => Some(BackupInput::Sent),
            (true, false) => None,
            (false, _) => Some(BackupInput::Failed),
        })
    }

    fn close_session(&mut self, host_id: HostId, client: HostId) {
        if client != INTRUDER {
            self.close_link(Direction { from: host_id, to: client });
        }
        let Some(listener) = &mut self.hosts[host_id].listener else { return };
        listener.sessions.remove(&client);
        if self.hosts[host_id].history.stop_requested {
            self.close_listener(host_id);
        }
    }

    /// Turns the process into the backup of `client` and rejects all other clients.
    fn complete_session(&mut self, host_id: HostId, client: HostId) {
        let Some(mut listener) = self.hosts[host_id].listener.take() else { return };
        let Some(session) = listener.sessions.remove(&client) else { return };
        for (other, session) in listener.sessions {
            if other != INTRUDER {
                if session.is_authenticated {
                    self.send_wire(
                        self.now,
                        Direction { from: host_id, to: other },
                        &WireMessage::Refuse { reason: BUSY_REASON.into() },
                    );
                }
                self.close_link(Direction { from: host_id, to: other });
            }
        }
        let Session { pairing, identity, machine, trace, primary_trace, channel, .. } = session;
        let (Some(machine), Some(identity)) = (machine, identity) else { return };
        if !pairing.vm_running() && !self.plan.shared_disk {
            // The handshake verified that the disks are equal, so record a sync point.
            for host in [host_id, client] {
                self.images[host].add_sync_point(sync_point_id(channel.session_id));
            }
        }
        self.hosts[host_id].known_holders.insert(identity.generation.0, identity.holder.clone());
        self.start_backup(
            (host_id, client),
            identity.generation,
            pairing.snapshot_lsn(),
            (machine, trace),
            primary_trace.1,
        );
        if channel.peer_closed {
            self.deliver_event(host_id, Event::LinkLost(peer_of(client)));
        }
    }
}

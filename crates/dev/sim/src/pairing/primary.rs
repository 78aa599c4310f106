//! The primary's side of the simulated pairing handshake, at VM start or when a backup is added to a running VM (a
//! *join*). See `backup` for the other side.

use super::live_copy::LiveCopy;
use super::{ArbiterRequest, AuthRole, Channel, PairingStep, auth_tag};
use crate::check::Failure;
use crate::check::rules::{
    FAILED_START_RETIRES, IDENTICAL_MACHINES, NO_LEAK_BEFORE_AUTH, WAIT_HAS_DEADLINE, WIN_BEFORE_HANDSHAKE,
};
use crate::deploy::InitialMachine;
use crate::fault::{Direction, HOST_NAMES, HostId, peer_of};
use crate::machines::DISK_SLOT;
use crate::simulation::Simulation;
use crate::store::{ProcessId, VM_NAME};
use pollux_codec::message::{DiskInfo, Hello, WireMessage};
use pollux_machine::{Replayable, SnapshotChunks};
use pollux_protocol::ClaimResult;
use pollux_protocol::pairing::{
    HandshakeMessage, PairingFailure, PeerIdentity, PrimaryAction, PrimaryInput, PrimaryPairing, WorkloadOffer,
};
use pollux_replication::Event;
use pollux_replication::divergence::compare;
use pollux_replication::handshake::{from_wire, to_offer, to_wire};
use pollux_types::{Digest, Generation, nanos};
use xxhash_rust::xxh3::xxh3_64;

/// Duration of one setup step.
const SETUP_NS: u64 = 100_000;

/// The machine that is sent to the backup.
pub(super) enum MachineSource {
    /// A machine that has not run yet.
    Initial(Box<InitialMachine>),
    /// The VM that runs on this host.
    Running(LiveCopy),
}

/// A handshake in progress.
pub(crate) struct PrimarySession {
    pairing: PrimaryPairing,
    /// Host of the backup.
    pub(crate) backup: HostId,
    pub(crate) started_ns: u64,
    pub(super) channel: Channel,
    pub(super) source: MachineSource,
    hello: Hello,
    process: ProcessId,
    /// The previous primary, which the election request names.
    predecessor: Option<String>,
    /// The primary has won the election for its generation (failover number).
    has_won: bool,
    /// The backup has authenticated.
    is_authenticated: bool,
    /// The backup's machine differs.
    digest_mismatch: bool,
    /// The primary tried to record in the store that the VM has stopped, but got no confirmation.
    retire_unconfirmed: bool,
}

impl PrimarySession {
    pub(super) fn session_id(&self) -> u64 {
        self.channel.session_id
    }

    /// Returns whether the VM is already running.
    pub(crate) fn is_join(&self) -> bool {
        matches!(self.source, MachineSource::Running(_))
    }

    pub(super) fn handle_retired(&mut self, confirmed: bool) {
        self.retire_unconfirmed = !confirmed;
    }
}

impl Simulation {
    /// Builds the message that describes the machine on `host` to a backup.
    pub(crate) fn hello(&self, host: HostId, generation: Generation, snapshot_bytes: u64, vm_running: bool) -> Hello {
        let settings = self.process_config.protocol();
        let image = self.image(host);
        let shared = self.plan.shared_disk;
        let content_hash = (!shared && !vm_running).then(|| xxh3_64(image));
        Hello {
            software: "pollux".into(),
            vm: VM_NAME.into(),
            generation,
            harts: 1,
            ram_bytes: self.plan.machine.ram_bytes(),
            disks: vec![DiskInfo { slot: DISK_SLOT, shared, bytes: image.len() as u64, content_hash }],
            heartbeat_ns: nanos(settings.heartbeat_interval),
            failure_ns: nanos(settings.failure_timeout),
            snapshot_bytes,
            machine: format!("{:?}", self.plan.machine),
            spec: Vec::new(),
        }
    }

    /// Starts the VM on `host_id` with the given backup, in a generation that appeared free.
    pub(crate) fn begin_start(
        &mut self,
        (host_id, backup): (HostId, HostId),
        (generation, predecessor): (Generation, Option<String>),
        mut initial: InitialMachine,
    ) {
        let bytes = SnapshotChunks::new(&mut initial.machine).bytes();
        let hello = self.hello(host_id, generation, bytes, false);
        self.open_primary_session((host_id, backup), hello, predecessor, MachineSource::Initial(Box::new(initial)));
    }

    /// Starts adding `backup` to the VM that runs on `host_id`, beside its backups.
    pub(crate) fn begin_join(&mut self, host_id: HostId, backup: HostId) {
        let generation = Generation(self.hosts[host_id].generation);
        // Upper bound on the snapshot size.
        let hello = self.hello(host_id, generation, 2 * self.plan.machine.ram_bytes(), true);
        self.open_primary_session((host_id, backup), hello, None, MachineSource::Running(LiveCopy::default()));
    }

    fn open_primary_session(
        &mut self,
        (host_id, backup): (HostId, HostId),
        hello: Hello,
        predecessor: Option<String>,
        source: MachineSource,
    ) {
        let process = self.hosts[host_id].process_id(host_id);
        let vm = VM_NAME.into();
        let generation = hello.generation;
        let arbiter = self.store.id();
        let identity = PeerIdentity { vm, generation, arbiter, holder: process.name(), nonce: [0; 32] };
        let vm_running = matches!(source, MachineSource::Running(_));
        let offer = Some(WorkloadOffer { running: vm_running, ..to_offer(&hello) });
        let pairing = PrimaryPairing::new(identity, offer, self.hosts[host_id].clock.read(self.now));
        let channel = self.new_channel();
        let session_id = channel.session_id;
        self.hosts[host_id].primary_session = Some(PrimarySession {
            pairing,
            backup,
            started_ns: self.now,
            channel,
            source,
            hello,
            process,
            predecessor,
            has_won: vm_running,
            is_authenticated: false,
            digest_mismatch: false,
            retire_unconfirmed: false,
        });
        self.schedule_step(SETUP_NS, host_id, session_id, PairingStep::Primary(None));
    }

    pub(super) fn resume_primary(
        &mut self,
        host_id: HostId,
        session_id: u64,
        input: Option<PrimaryInput>,
    ) -> Result<(), Failure> {
        let now = self.hosts[host_id].clock.read(self.now);
        let Some(session) =
            self.hosts[host_id].primary_session.as_mut().filter(|session| session.channel.session_id == session_id)
        else {
            return Ok(());
        };
        match input {
            // Timeouts are not checked while an action is in progress.
            Some(PrimaryInput::Tick) | None if session.channel.busy => return Ok(()),
            Some(input) => {
                session.channel.busy = false;
                session.has_won |= input == PrimaryInput::Claimed(ClaimResult::Won);
                session.pairing.handle(now, input);
            }
            None => {}
        }
        while let Some(session) = self.hosts[host_id].primary_session.as_mut().filter(|session| !session.channel.busy) {
            let channel = &mut session.channel;
            let next = if std::mem::take(&mut channel.stop_requested) {
                Some(PrimaryInput::Stop)
            } else if let Some(action) = session.pairing.poll_action() {
                self.perform_primary_action(host_id, action)?
            } else if let Some(wire) = channel.inbox.pop_front() {
                Some(PrimaryInput::Received(from_wire(&wire)))
            } else if std::mem::take(&mut channel.peer_closed) {
                Some(PrimaryInput::Failed)
            } else {
                return self.schedule_primary_timeout(host_id);
            };
            if let (Some(input), Some(session)) = (next, &mut self.hosts[host_id].primary_session) {
                session.pairing.handle(now, input);
            }
        }
        Ok(())
    }

    /// Schedules the deadline for the backup's response.
    fn schedule_primary_timeout(&mut self, host_id: HostId) -> Result<(), Failure> {
        let Some(session) = &self.hosts[host_id].primary_session else { return Ok(()) };
        let Some(deadline) = session.pairing.deadline() else {
            return Err(Failure(
                WAIT_HAS_DEADLINE,
                format!("{} waits for {}", HOST_NAMES[host_id], HOST_NAMES[session.backup]),
            ));
        };
        let at = self.hosts[host_id].clock.sim_time_of(deadline).max(self.now + 1);
        let session_id = session.channel.session_id;
        self.schedule_step(at - self.now, host_id, session_id, PairingStep::Primary(Some(PrimaryInput::Tick)));
        Ok(())
    }

    /// Performs a handshake action. Returns its result if it completes immediately.
    fn perform_primary_action(
        &mut self,
        host_id: HostId,
        action: PrimaryAction,
    ) -> Result<Option<PrimaryInput>, Failure> {
        use PrimaryAction as Do;
        let is_setup = matches!(action, Do::LabelDisks | Do::GenerateNonce | Do::Attach);
        if is_setup && std::mem::take(&mut self.hosts[host_id].fail_next_setup) {
            return Ok(Some(PrimaryInput::Failed));
        }
        let Some(session) = &mut self.hosts[host_id].primary_session else { return Ok(None) };
        let backup = session.backup;
        let session_id = session.channel.session_id;
        Ok(match action {
            Do::Connect => {
                session.channel.busy = true;
                let connected = self.connect_to_backup(host_id, backup);
                let input = if connected { PrimaryInput::Connected } else { PrimaryInput::NotConnected };
                let round_trip_ns = 2 * self.plan.link_delay_ns.1;
                self.schedule_step(round_trip_ns, host_id, session_id, PairingStep::Primary(Some(input)));
                None
            }
            Do::Claim(generation) => {
                session.channel.busy = true;
                let predecessor = session.predecessor.clone();
                self.send_to_arbiter(host_id, ArbiterRequest::Claim { generation, predecessor, is_start: true });
                None
            }
            Do::LabelDisks => {
                session.channel.busy = true;
                let step = PairingStep::Primary(Some(PrimaryInput::DisksLabeled));
                self.schedule_step(SETUP_NS, host_id, session_id, step);
                None
            }
            Do::GenerateNonce => {
                let mut nonce = [session_id as u8; 32];
                nonce[..8].copy_from_slice(&self.hosts[host_id].random.next().to_le_bytes());
                Some(PrimaryInput::Nonce(nonce))
            }
            Do::Send(message) => self.send_to_backup(host_id, message)?,
            Do::VerifyProof { identity, nonce, proof } => {
                let secret = session.process.secret();
                session.is_authenticated = proof == auth_tag(&secret, AuthRole::Backup, &identity, &nonce);
                let local = session.is_authenticated.then(|| auth_tag(&secret, AuthRole::Primary, &identity, &nonce));
                Some(PrimaryInput::ProofVerified(local))
            }
            Do::SendSnapshot => self.send_state(host_id),
            Do::CompareDigests(remote) => {
                let difference =
                    self.hosts[host_id].primary_session.as_mut().and_then(|session| session.compare_digest(&remote));
                Some(PrimaryInput::DigestsCompared(difference))
            }
            Do::Attach => {
                let now = self.hosts[host_id].clock.read(self.now);
                if let Some(replicator) = &mut self.hosts[host_id].replicator {
                    replicator.handle_joining_backup_ready(now, peer_of(backup));
                    self.wake(host_id, self.now);
                }
                Some(PrimaryInput::Attached)
            }
            Do::Retire(generation) => {
                // The request stays unconfirmed until the store responds.
                session.channel.busy = true;
                session.retire_unconfirmed = true;
                self.send_to_arbiter(host_id, ArbiterRequest::Retire { generation, session_id });
                None
            }
            Do::Run => {
                self.complete_pairing(host_id)?;
                None
            }
            Do::Abort(reason) => {
                self.fail_pairing(host_id, &reason)?;
                None
            }
        })
    }

    fn send_to_backup(&mut self, host_id: HostId, message: HandshakeMessage) -> Result<Option<PrimaryInput>, Failure> {
        let Some(session) = &self.hosts[host_id].primary_session else { return Ok(None) };
        let is_first_message = matches!(message, HandshakeMessage::Greet(_));
        let name = message.name();
        let backup = session.backup;
        if is_first_message && !session.has_won {
            let description = format!(
                "{} started a handshake with {} in a generation that it has not won",
                HOST_NAMES[host_id], HOST_NAMES[backup]
            );
            return Err(Failure(WIN_BEFORE_HANDSHAKE, description));
        }
        if !is_first_message && !session.is_authenticated {
            let description =
                format!("{} sent {name} to {}, which is not authenticated", HOST_NAMES[host_id], HOST_NAMES[backup]);
            return Err(Failure(NO_LEAK_BEFORE_AUTH, description));
        }
        let wire = to_wire(message, Some(&session.hello));
        if !self.begin_effect(host_id) {
            return Ok(None);
        }
        self.timeline.log(self.now, HOST_NAMES[host_id], format_args!("sends {name} to {}", HOST_NAMES[backup]));
        let sent = wire.is_some_and(|wire| self.send_wire(self.now, Direction { from: host_id, to: backup }, &wire));
        Ok((!sent).then_some(PrimaryInput::Failed))
    }

    fn send_state(&mut self, host_id: HostId) -> Option<PrimaryInput> {
        let now = self.hosts[host_id].clock.read(self.now);
        let session = self.hosts[host_id].primary_session.as_mut()?;
        let direction = Direction { from: host_id, to: session.backup };
        let session_id = session.channel.session_id;
        session.channel.busy = true;
        let chunks: Vec<_> = match &mut session.source {
            MachineSource::Initial(initial) => SnapshotChunks::new(&mut initial.machine).collect(),
            MachineSource::Running(live_copy) => {
                live_copy.request(now);
                self.wake(host_id, self.now);
                return None;
            }
        };
        let mut offset = 0;
        for bytes in chunks {
            let len = bytes.len() as u64;
            self.send_wire(self.now, direction, &WireMessage::State { offset, bytes });
            offset += len;
        }
        self.send_wire(self.now, direction, &WireMessage::StateEnd { total: offset });
        self.schedule_step(SETUP_NS, host_id, session_id, PairingStep::Primary(Some(PrimaryInput::Sent)));
        None
    }

    /// Completes the handshake. A new VM starts running; a joining backup starts catching up.
    fn complete_pairing(&mut self, host_id: HostId) -> Result<(), Failure> {
        let Some(session) = self.hosts[host_id].primary_session.take() else { return Ok(()) };
        if session.digest_mismatch {
            let description =
                format!("{} paired with {}, whose machine differs", HOST_NAMES[host_id], HOST_NAMES[session.backup]);
            return Err(Failure(IDENTICAL_MACHINES, description));
        }
        if let MachineSource::Initial(initial) = session.source {
            self.start_primary((host_id, session.backup), session.hello.generation, *initial);
        }
        let mut link_closed = session.channel.peer_closed;
        for wire in session.channel.inbox {
            match wire {
                WireMessage::Protocol(message) => {
                    self.deliver_event(host_id, Event::Message(peer_of(session.backup), message))
                }
                _ => link_closed = true,
            }
        }
        if link_closed {
            self.deliver_event(host_id, Event::LinkLost(peer_of(session.backup)));
        }
        Ok(())
    }

    fn fail_pairing(&mut self, host_id: HostId, reason: &PairingFailure) -> Result<(), Failure> {
        let Some(session) = self.hosts[host_id].primary_session.take() else { return Ok(()) };
        let entry = format_args!("cannot pair with {}: {reason}", HOST_NAMES[session.backup]);
        self.timeline.log(self.now, HOST_NAMES[host_id], entry);
        self.close_link(Direction { from: host_id, to: session.backup });
        if session.is_join() {
            self.cancel_join(host_id);
            return Ok(());
        }
        // A failed start must retire its generation in the store, so that the VM can be started again.
        if self.store.newest_holder() == Some(session.process) && !session.retire_unconfirmed {
            let description =
                format!("{} failed to start the VM, but the store still names it as the primary", HOST_NAMES[host_id]);
            return Err(Failure(FAILED_START_RETIRES, description));
        }
        Ok(())
    }
}

impl PrimarySession {
    /// Returns how the backup's digest differs from the local one, if it does.
    fn compare_digest(&mut self, remote: &Digest) -> Option<String> {
        let local = match &mut self.source {
            MachineSource::Initial(initial) => initial.machine.digest(),
            MachineSource::Running(live_copy) => live_copy.digest()?.clone(),
        };
        let difference_text = compare(&local, remote).map(|difference| difference.to_string());
        self.digest_mismatch = difference_text.is_some();
        difference_text
    }
}

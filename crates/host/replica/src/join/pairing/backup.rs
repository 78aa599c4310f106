//! Drives the backup's side of pairing (the handshake between a primary and a new backup) for one connecting peer.

use super::transport::{self, Transfer};
use super::{PairingError, REFUSAL_TIMEOUT};
use crate::join::auth::{Side, bind_secret, prove, verify_proof};
use crate::memory::{self, check_snapshot};
use pollux_arbiter::Secret;
use pollux_codec::message::{Greet, Hello, WireMessage, machine_name};
use pollux_io::clock;
use pollux_io::events::EventSender;
use pollux_io::link::{LinkError, LinkReader, LinkSender};
use pollux_machine::{DiskLayout, MachineLayout, Replayable, RestoreBuilder};
use pollux_protocol::pairing::backup::BUSY_REASON;
use pollux_protocol::pairing::{
    BackupAction, BackupInput, BackupPairing, BackupRequirements, ClaimLookup, HandshakeMessage, LocalDisk,
};
use pollux_store::random::random_bytes;
use pollux_types::Lsn;

/// The host operations that the backup's side of pairing needs. Errors are human-readable, and are also sent
/// to the primary.
pub(crate) trait BackupHost {
    /// Opens the local disks, and hashes them if they are to be compared.
    fn open_disks(&mut self) -> Result<Vec<LocalDisk>, String>;
    /// Checks that this host can run the offered machine.
    fn check_offer(&mut self, greet: &Greet, hello: &Hello) -> Result<(), String>;
    /// Handles a disk resync frame from a running primary, and returns the response frames.
    fn handle_resync_frame(&mut self, frame: &[u8]) -> Result<Vec<Vec<u8>>, String>;
}

/// A connection from a primary that has authenticated and sent its offer.
#[derive(Debug)]
pub(crate) struct PairingSession {
    /// The primary's description of the workload.
    pub hello: Hello,
    /// Identifies the claim (election record) with which the peer has proven to be the primary.
    pub greet: Greet,
    handshake: Handshake,
}

/// The pairing state machine and its link.
#[derive(Debug)]
struct Handshake {
    state: BackupPairing,
    link: LinkSender,
    reader: Option<LinkReader>,
    greet: Option<Greet>,
    hello: Option<Hello>,
    /// The most recently received snapshot chunk or resync frame.
    payload: Vec<u8>,
    link_error: Option<LinkError>,
}

/// Runs the handshake until the peer has authenticated and sent its `Hello`.
///
/// `lookup` returns the peer's claim and its secret from the local store. The peer is not told whether the
/// claim exists.
pub(crate) fn authenticate(
    link: LinkSender,
    mut reader: LinkReader,
    requirements: BackupRequirements,
    lookup: impl FnOnce(&Greet) -> Result<(ClaimLookup, Option<Secret>), String>,
) -> Result<PairingSession, PairingError> {
    let state_machine = BackupPairing::new(requirements, clock::now());
    let binding = link.channel_binding();
    // Without fast keepalive, a peer that loses power would occupy this backup until the step times out.
    reader.set_fast_keepalive(true);
    let greet = None;
    let hello = None;
    let payload = Vec::new();
    let link_error = None;
    let mut handshake =
        Handshake { state: state_machine, link, reader: Some(reader), greet, hello, payload, link_error };
    let mut lookup = Some(lookup);
    let mut claim_secret = None;
    let mut nonce = [0; 32];
    loop {
        let input = match (handshake.next_action(None)?, handshake.greet.clone(), handshake.hello.clone()) {
            (BackupAction::RequestAdmission, Some(greet), Some(hello)) => {
                return Ok(PairingSession { hello, greet, handshake });
            }
            (BackupAction::LookUpClaim(_), Some(greet), _) => {
                let result = lookup.take().map(|lookup| lookup(&greet));
                let result = result.unwrap_or_else(|| Err("the claim was already looked up".into()));
                BackupInput::ClaimLookedUp(result.map(|(found, secret)| {
                    claim_secret = secret.map(|secret| bind_secret(&secret, &binding));
                    found
                }))
            }
            (BackupAction::ComputeProof { use_claim_secret, .. }, Some(greet), _) => {
                // If the claim is unknown, use a random secret so that authentication fails.
                let secret = match claim_secret {
                    Some(secret) if use_claim_secret => secret,
                    _ => Secret(random_bytes()?),
                };
                nonce = random_bytes()?;
                claim_secret = Some(secret);
                BackupInput::ProofComputed { nonce, proof: prove(&secret, Side::Backup, &greet, &nonce) }
            }
            (BackupAction::VerifyProof(proof), Some(greet), _) => {
                let is_valid = |secret| verify_proof(&secret, Side::Primary, &greet, &nonce, &proof);
                BackupInput::ProofVerified(claim_secret.is_some_and(is_valid))
            }
            _ => BackupInput::Failed,
        };
        handshake.handle(input);
    }
}

/// Tells a peer that this backup is busy, and gives it time to read the response.
pub(crate) fn reject_busy(mut link: LinkSender, mut reader: LinkReader) {
    transport::send_refusal(&mut link, BUSY_REASON);
    link.close(&mut reader, REFUSAL_TIMEOUT);
}

impl PairingSession {
    /// Validates the offer, and receives the disks and the machine. Call [`PairingSession::ready`] after the
    /// remaining setup.
    pub(crate) fn receive_machine<B: RestoreBuilder>(
        &mut self,
        host: &mut impl BackupHost,
        (builder, kind, layout_of): (B, &str, impl Fn(&B::Machine) -> MachineLayout + Copy),
        stop: &EventSender,
    ) -> Result<B::Machine, PairingError> {
        let mut builder = Some(builder);
        let mut machine = None;
        let handshake = &mut self.handshake;
        handshake.handle(BackupInput::Admitted);
        loop {
            let input = match handshake.next_action(Some(stop))? {
                BackupAction::OpenDisks => {
                    host.open_disks().map_or_else(BackupInput::Rejected, BackupInput::DisksOpened)
                }
                BackupAction::CheckCapacity(terms) => {
                    let result =
                        host.check_offer(&self.greet, &self.hello).and_then(|()| check_kind(&self.hello, kind));
                    BackupInput::CapacityChecked(
                        result.and_then(|()| check_snapshot(&self.hello, terms.running, memory::available())),
                    )
                }
                BackupAction::StoreChunk => match builder.as_mut().map(|builder| builder.push(&handshake.payload)) {
                    Some(Ok(())) => BackupInput::Stored,
                    Some(Err(error)) => BackupInput::Rejected(error.to_string()),
                    None => BackupInput::Failed,
                },
                BackupAction::ApplyResync => match host.handle_resync_frame(&handshake.payload) {
                    Ok(responses) => {
                        handshake.handle(BackupInput::Stored);
                        for frame in responses {
                            handshake.send(&WireMessage::Disks { frame }, Some(stop));
                        }
                        continue;
                    }
                    Err(reason) => BackupInput::Rejected(reason),
                },
                BackupAction::Build => match builder.take().map(RestoreBuilder::finish) {
                    Some(Ok(built)) => {
                        let layout = layout_of(&built);
                        let disk = |disk: &DiskLayout| (disk.slot, disk.read_only);
                        let read_only = layout.disks.iter().map(disk).collect();
                        machine = Some(built);
                        BackupInput::Built { ram_bytes: layout.memory_bytes, read_only }
                    }
                    Some(Err(error)) => BackupInput::Rejected(error.to_string()),
                    None => BackupInput::Failed,
                },
                BackupAction::AttachDevices => match machine.take() {
                    Some(machine) => return Ok(machine),
                    None => BackupInput::Failed,
                },
                _ => BackupInput::Failed,
            };
            handshake.handle(input);
        }
    }

    /// Returns whether the offered workload is already running.
    #[must_use]
    pub(crate) fn is_running(&self) -> bool {
        self.handshake.state.vm_running()
    }

    /// Returns the log sequence number of the last record that a running workload's snapshot includes.
    #[must_use]
    pub(crate) fn snapshot_lsn(&self) -> Option<Lsn> {
        self.handshake.state.snapshot_lsn()
    }

    /// Takes the receiving half of the link, for the replication protocol to use after pairing.
    pub(crate) fn take_reader(&mut self) -> Option<LinkReader> {
        let mut reader = self.handshake.reader.take()?;
        reader.set_fast_keepalive(false);
        Some(reader)
    }

    /// Completes pairing, after which this replica is the backup of `machine`. If `setup_result` is an error,
    /// it is sent to the primary as a refusal.
    pub(crate) fn ready(
        mut self,
        machine: &mut impl Replayable,
        setup_result: Result<(), String>,
        stop: &EventSender,
    ) -> Result<LinkSender, PairingError> {
        let handshake = &mut self.handshake;
        handshake.handle(setup_result.map_or_else(BackupInput::Rejected, |()| BackupInput::DevicesAttached));
        loop {
            let input = match handshake.next_action(Some(stop))? {
                BackupAction::ComputeDigest => BackupInput::DigestComputed(machine.digest()),
                BackupAction::StartBackup => return Ok(self.handshake.link),
                _ => BackupInput::Failed,
            };
            handshake.handle(input);
        }
    }

    /// Tells the peer that this backup is busy, and gives it time to read the response.
    pub(crate) fn reject_busy(self) {
        let mut handshake = self.handshake;
        handshake.handle(BackupInput::Busy);
        let _ = handshake.next_action(None);
        if let Some(mut reader) = handshake.reader {
            handshake.link.close(&mut reader, REFUSAL_TIMEOUT);
        }
    }
}

impl Handshake {
    /// Sends and receives messages until the state machine requests an action that the caller must perform.
    fn next_action(&mut self, stop: Option<&EventSender>) -> Result<BackupAction, PairingError> {
        loop {
            match self.state.poll_action() {
                Some(BackupAction::Send(HandshakeMessage::Refuse(reason))) => {
                    transport::send_refusal(&mut self.link, &reason)
                }
                Some(BackupAction::Send(message)) => self.send_message(message, stop),
                Some(BackupAction::Abort(reason)) => {
                    return Err(PairingError::from_refusal(reason, self.link_error.take()));
                }
                Some(action) => return Ok(action),
                None => self.receive(stop),
            }
        }
    }

    fn send(&mut self, wire: &WireMessage, stop: Option<&EventSender>) {
        let deadline = transport::deadline_at(self.state.deadline(), stop);
        let sent = transport::send(&mut self.link, wire, &deadline);
        self.handle_failure(sent);
    }

    fn send_message(&mut self, message: HandshakeMessage, stop: Option<&EventSender>) {
        let is_last = matches!(message, HandshakeMessage::Ready(_));
        let deadline = transport::deadline_at(self.state.deadline(), stop);
        let sent = match transport::to_wire(message, None) {
            Some(wire) => transport::send(&mut self.link, &wire, &deadline),
            None => Transfer::Failed(LinkError::Closed),
        };
        match sent {
            Transfer::Done(()) if is_last => self.handle(BackupInput::Sent),
            Transfer::Done(()) => {}
            other => self.handle_failure(other),
        }
    }

    fn receive(&mut self, stop: Option<&EventSender>) {
        let deadline = transport::deadline_at(self.state.deadline(), stop);
        let received = match &mut self.reader {
            Some(reader) => transport::receive(reader, &deadline),
            None => Transfer::Failed(LinkError::Closed),
        };
        let Transfer::Done(wire) = received else { return self.handle_failure(received) };
        let message = transport::from_wire(&wire);
        match wire {
            WireMessage::Greet(greet) => self.greet = Some(greet),
            WireMessage::Hello(hello) => self.hello = Some(hello),
            WireMessage::State { bytes, .. } | WireMessage::Disks { frame: bytes } => self.payload = bytes,
            _ => {}
        }
        self.handle(BackupInput::Received(message));
    }

    fn handle_failure<T>(&mut self, result: Transfer<T>) {
        let input = match result {
            Transfer::Done(_) => return,
            Transfer::TimedOut => BackupInput::Tick,
            Transfer::Stopped => BackupInput::Stop,
            Transfer::Failed(error) => {
                self.link_error = Some(error);
                BackupInput::Failed
            }
        };
        self.handle(input);
    }

    fn handle(&mut self, input: BackupInput) {
        self.state.handle(clock::now(), input);
    }
}

/// Checks that the peer's machine is of the kind that this backup runs.
fn check_kind(hello: &Hello, local: &str) -> Result<(), String> {
    let remote = &hello.machine;
    let local = machine_name(local);
    if *remote == local {
        return Ok(());
    }
    let software = &hello.software;
    Err(format!(
        "the VM's machine kind is {remote:?} ({software}), but this backup runs {local:?}; \
         start a backup of the same kind, with the same version of Pollux"
    ))
}

//! Drives the primary's state machine for startup and pairing (the handshake with a new backup).

use super::PairingError;
use super::transport::{self, Transfer};
use crate::join::auth::{Side, bind_secret, prove, verify_proof};
use pollux_arbiter::Secret;
use pollux_codec::message::{Greet, Hello};
use pollux_io::clock;
use pollux_io::events::EventSender;
use pollux_io::link::{Deadline, LinkError, LinkReader, LinkSender};
use pollux_protocol::ClaimResult;
use pollux_protocol::pairing::{HandshakeMessage, PrimaryAction, PrimaryInput, PrimaryPairing, WorkloadOffer};
use pollux_store::random::random_bytes;
use pollux_types::{Digest, Generation};
use std::time::Duration;

/// How often a wait without a link checks for a stop request.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The host operations that the primary's side of pairing needs.
pub(crate) trait PrimaryHost {
    type Error;
    /// Makes one attempt to connect to the backup. Returns `None` if it is not listening yet.
    fn connect(&mut self) -> Result<Option<(LinkSender, LinkReader)>, Self::Error>;
    /// Tries to become primary for `generation` (the failover number) in the shared store.
    fn claim(&mut self, generation: Generation) -> Result<ClaimResult, Self::Error>;
    /// Records the generation in the disk labels.
    fn write_labels(&mut self) -> Result<(), Self::Error>;
    /// Connects the link to the replication loop.
    fn attach_link(&mut self, link: LinkSender, reader: LinkReader) -> Result<(), Self::Error>;
    /// Records in the store, if it is reachable, that the primary of `generation` has stopped.
    fn retire(&mut self, generation: Generation);
}

/// The source of the initial state of both replicas.
pub(crate) trait StateSource {
    /// Sends the complete state.
    fn send(&mut self, link: &mut LinkSender, reader: &mut LinkReader, deadline: &Deadline) -> Result<(), LinkError>;
    /// Compares the backup's digest with the local one, and describes any difference.
    fn compare(&mut self, remote: &Digest) -> Option<String>;
}

/// The machine that is offered to a backup.
pub(crate) struct Offer<'a> {
    /// The machine's description, including the size of its snapshot.
    pub hello: Hello,
    /// The machine is already running, and the backup joins it.
    pub is_running: bool,
    /// Supplies the state that the backup receives.
    pub source: &'a mut dyn StateSource,
}

/// The state of a startup in progress.
struct Startup<'a, 'o, H: PrimaryHost> {
    state: PrimaryPairing,
    host: &'a mut H,
    offer: Option<Offer<'o>>,
    secret: Secret,
    stop: &'a EventSender,
    link: Option<LinkSender>,
    reader: Option<LinkReader>,
    link_error: Option<LinkError>,
    host_error: Option<H::Error>,
}

/// Starts a workload in the generation of `greet`, whose election record contains `secret`, and pairs it with a
/// backup if `offer` is given. The error includes the host's error if that was the cause.
pub(crate) fn start<H: PrimaryHost>(
    (greet, secret): (&Greet, Secret),
    offer: Option<Offer<'_>>,
    host: &mut H,
    stop: &EventSender,
) -> Result<(), (PairingError, Option<H::Error>)> {
    let vm_offer =
        offer.as_ref().map(|offer| WorkloadOffer { running: offer.is_running, ..transport::to_offer(&offer.hello) });
    let state_machine = PrimaryPairing::new(transport::to_identity(greet), vm_offer, clock::now());
    let link = None;
    let reader = None;
    let link_error = None;
    let host_error = None;
    Startup { state: state_machine, host, offer, secret, stop, link, reader, link_error, host_error }.run()
}

impl<H: PrimaryHost> Startup<'_, '_, H> {
    fn run(mut self) -> Result<(), (PairingError, Option<H::Error>)> {
        loop {
            let input = match self.state.poll_action() {
                Some(PrimaryAction::Run) => return Ok(()),
                Some(PrimaryAction::Abort(reason)) => {
                    return Err((PairingError::from_refusal(reason, self.link_error), self.host_error));
                }
                Some(action) => self.perform_action(action),
                None => Some(self.receive()),
            };
            if let Some(input) = input {
                self.state.handle(clock::now(), input);
            }
        }
    }

    fn perform_action(&mut self, action: PrimaryAction) -> Option<PrimaryInput> {
        Some(match action {
            PrimaryAction::Connect => match self.host.connect() {
                Ok(Some((link, reader))) => {
                    self.link = Some(link);
                    self.reader = Some(reader);
                    PrimaryInput::Connected
                }
                Ok(None) => PrimaryInput::NotConnected,
                Err(error) => self.fail(error),
            },
            PrimaryAction::Claim(generation) => {
                let result = self.host.claim(generation).unwrap_or_else(|error| {
                    self.host_error = Some(error);
                    ClaimResult::Unreachable
                });
                PrimaryInput::Claimed(result)
            }
            PrimaryAction::LabelDisks => match self.host.write_labels() {
                Ok(()) => PrimaryInput::DisksLabeled,
                Err(error) => self.fail(error),
            },
            PrimaryAction::GenerateNonce => match random_bytes() {
                Ok(nonce) => PrimaryInput::Nonce(nonce),
                Err(error) => self.link_failed(error.into()),
            },
            PrimaryAction::Send(message) => return self.send(message),
            PrimaryAction::VerifyProof { identity, nonce, proof } => {
                let binding = self.link.as_ref().map(LinkSender::channel_binding).unwrap_or_default();
                let greet = transport::to_greet(identity);
                let secret = &bind_secret(&self.secret, &binding);
                let is_valid = verify_proof(secret, Side::Backup, &greet, &nonce, &proof);
                PrimaryInput::ProofVerified(is_valid.then(|| prove(secret, Side::Primary, &greet, &nonce)))
            }
            PrimaryAction::SendSnapshot => self.send_state(),
            PrimaryAction::CompareDigests(remote) => {
                let difference = self.offer.as_mut().and_then(|offer| offer.source.compare(&remote));
                PrimaryInput::DigestsCompared(difference)
            }
            PrimaryAction::Attach => match (self.link.take(), self.reader.take()) {
                (Some(link), Some(reader)) => match self.host.attach_link(link, reader) {
                    Ok(()) => PrimaryInput::Attached,
                    Err(error) => self.fail(error),
                },
                _ => self.link_failed(LinkError::Closed),
            },
            PrimaryAction::Retire(generation) => {
                self.host.retire(generation);
                PrimaryInput::Retired
            }
            PrimaryAction::Run | PrimaryAction::Abort(_) => return None,
        })
    }

    fn fail(&mut self, error: H::Error) -> PrimaryInput {
        self.host_error = Some(error);
        PrimaryInput::Failed
    }

    fn link_failed(&mut self, error: LinkError) -> PrimaryInput {
        self.link_error = Some(error);
        PrimaryInput::Failed
    }

    fn send(&mut self, message: HandshakeMessage) -> Option<PrimaryInput> {
        let wire = transport::to_wire(message, self.offer.as_ref().map(|offer| &offer.hello));
        let deadline = transport::deadline_at(self.state.deadline(), Some(self.stop));
        let sent = match (wire, &mut self.link) {
            (Some(wire), Some(link)) => transport::send(link, &wire, &deadline),
            _ => Transfer::Failed(LinkError::Closed),
        };
        self.check_transfer(sent).err()
    }

    fn send_state(&mut self) -> PrimaryInput {
        let deadline = transport::deadline_at(self.state.deadline(), Some(self.stop));
        let (Some(offer), Some(link), Some(reader)) = (&mut self.offer, &mut self.link, &mut self.reader) else {
            return self.link_failed(LinkError::Closed);
        };
        match offer.source.send(link, reader, &deadline) {
            Ok(()) => PrimaryInput::Sent,
            Err(LinkError::Stopped) => PrimaryInput::Stop,
            // A timeout is fatal too, because a partly sent state cannot be resumed.
            Err(error) => self.link_failed(error),
        }
    }

    fn receive(&mut self) -> PrimaryInput {
        let deadline = transport::deadline_at(self.state.deadline(), Some(self.stop));
        let received = match &mut self.reader {
            Some(reader) => transport::receive(reader, &deadline),
            None => {
                std::thread::sleep(POLL_INTERVAL);
                if self.stop.is_stopping() { Transfer::Stopped } else { Transfer::TimedOut }
            }
        };
        match self.check_transfer(received) {
            Ok(wire) => PrimaryInput::Received(transport::from_wire(&wire)),
            Err(input) => input,
        }
    }

    fn check_transfer<T>(&mut self, transfer: Transfer<T>) -> Result<T, PrimaryInput> {
        match transfer {
            Transfer::Done(value) => Ok(value),
            Transfer::TimedOut => Err(PrimaryInput::Tick),
            Transfer::Stopped => Err(PrimaryInput::Stop),
            Transfer::Failed(error) => Err(self.link_failed(error)),
        }
    }
}

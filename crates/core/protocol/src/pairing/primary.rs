//! The primary's side of the pairing handshake: connect to the backup if there is one, win the first generation, pair
//! and run. A running workload pairs with a new backup in the same way, but has already won its generation.
//!
//! A *generation* is the workload's failover number. The primary *claims* it from the arbiter, the shared store's
//! election interface. To *retire* a generation is to record in the store that it has ended, so that the workload can
//! be started again.
//!
//! Invariants: the primary sends nothing and runs nothing before it has won the generation. A start that fails after
//! claiming retires the generation before it aborts. [`super::backup`] is the other side.

use super::types::{HandshakeMessage, PairingFailure, PeerIdentity, PeerRole, WorkloadOffer};
use super::{CONNECT_RETRY_INTERVAL, CONNECT_TIMEOUT, HANDSHAKE_TIMEOUT, step_deadline};
use crate::types::{ClaimResult, HostTime};
use alloc::collections::VecDeque;
use alloc::string::String;
use pollux_types::{Digest, Generation};

/// An action for the caller. The caller reports the result with the named [`PrimaryInput`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum PrimaryAction {
    /// Make one attempt to connect to the backup. Report `Connected` or `NotConnected`.
    Connect,
    /// Claim this generation from the arbiter. Report `Claimed`.
    Claim(Generation),
    /// Write the generation to the disk labels, which identify stale disks. Report `DisksLabeled`.
    LabelDisks,
    /// Generate a random nonce. Report `Nonce`.
    GenerateNonce,
    /// Send this message to the backup.
    Send(HandshakeMessage),
    /// Verify the backup's proof and compute the primary's own. Report `ProofVerified`.
    VerifyProof {
        /// The identity that the primary sent.
        identity: PeerIdentity,
        /// The backup's nonce.
        nonce: [u8; 32],
        /// The backup's proof.
        proof: [u8; 32],
    },
    /// Send the snapshot in chunks, followed by StateEnd. Report `Sent`.
    SendSnapshot,
    /// Compare the machine's state digest with this digest from the backup. Report `DigestsCompared`.
    CompareDigests(Digest),
    /// Retire this generation if this process holds it. Report `Retired`, whatever the result.
    Retire(Generation),
    /// Attach the link and the store to the running workload. Report `Attached`.
    Attach,
    /// Final action: run the workload.
    Run,
    /// Final action: do not run the workload.
    Abort(PairingFailure),
}

/// An event for [`PrimaryPairing::handle`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum PrimaryInput {
    /// The connection attempt succeeded.
    Connected,
    /// The connection attempt failed.
    NotConnected,
    /// The result of the claim.
    Claimed(ClaimResult),
    /// The disk labels are written.
    DisksLabeled,
    /// A random nonce.
    Nonce([u8; 32]),
    /// A message from the backup.
    Received(HandshakeMessage),
    /// The primary's proof if the backup's proof is valid; otherwise `None`.
    ProofVerified(Option<[u8; 32]>),
    /// The snapshot is sent.
    Sent,
    /// A description of how the machines differ, or `None` if they are identical.
    DigestsCompared(Option<String>),
    /// The link and the store are attached.
    Attached,
    /// The attempt to retire the generation has finished, successfully or not.
    Retired,
    /// The action failed, or the link closed.
    Failed,
    /// A request to stop.
    Stop,
    /// Time has passed.
    Tick,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum State {
    /// `deadline_at` is the overall deadline. `retry_at` is set after a failed attempt.
    Connecting {
        deadline_at: HostTime,
        retry_at: Option<HostTime>,
    },
    Claiming,
    LabelingDisks,
    GeneratingNonce,
    AwaitingChallenge(PeerIdentity),
    Verifying,
    AwaitingWelcome,
    SendingSnapshot,
    AwaitingReady,
    Comparing,
    Attaching,
    Retiring(PairingFailure),
    Finished,
}

/// The primary's state machine for starting a workload and pairing with a backup.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct PrimaryPairing {
    state: State,
    identity: PeerIdentity,
    /// The description to send to the backup; `None` if the workload starts without a backup.
    offer: Option<WorkloadOffer>,
    /// Whether a claim was sent and is not known to have lost.
    may_hold_generation: bool,
    deadline: Option<HostTime>,
    actions: VecDeque<PrimaryAction>,
}

impl PrimaryPairing {
    /// Starts the handshake for the workload, generation and replica in `identity`. The nonce in `identity` is replaced
    /// later. Pass an `offer` to pair with a backup.
    #[must_use]
    pub fn new(identity: PeerIdentity, offer: Option<WorkloadOffer>, now: HostTime) -> Self {
        let mut pairing = Self {
            state: State::Finished,
            identity,
            offer,
            may_hold_generation: false,
            deadline: None,
            actions: VecDeque::new(),
        };
        if pairing.offer.is_some() {
            let deadline_at = now.after(CONNECT_TIMEOUT);
            pairing.enter(State::Connecting { deadline_at, retry_at: None }, None, PrimaryAction::Connect);
        } else {
            pairing.claim();
        }
        pairing
    }

    /// Returns when the current step times out. Send a `Tick` at that time.
    #[must_use]
    pub fn deadline(&self) -> Option<HostTime> {
        self.deadline
    }

    /// Returns the next action.
    pub fn poll_action(&mut self) -> Option<PrimaryAction> {
        self.actions.pop_front()
    }

    /// Returns whether the final action has been queued.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.state == State::Finished
    }

    /// Handles one input.
    pub fn handle(&mut self, now: HostTime, input: PrimaryInput) {
        use PrimaryInput as In;
        match (self.state.clone(), input) {
            (State::Finished, _) => {}
            (State::Retiring(reason), In::Retired | In::Failed) => self.finish(PrimaryAction::Abort(reason)),
            (State::Retiring(_), _) => {}
            (_, In::Stop) => self.fail(PairingFailure::Stopped),
            (_, In::Failed) => self.fail(PairingFailure::Failed),
            // A running workload already holds its generation, and a failure to pair must not retire it.
            (State::Connecting { .. }, In::Connected) if self.vm_running() => {
                self.enter(State::GeneratingNonce, None, PrimaryAction::GenerateNonce);
            }
            (State::Connecting { .. }, In::NotConnected) if self.vm_running() => self.fail(PairingFailure::Unreachable),
            (State::Connecting { .. }, In::Connected) => self.claim(),
            (State::Connecting { deadline_at, .. }, In::NotConnected) if now > deadline_at => {
                self.fail(PairingFailure::Unreachable);
            }
            (State::Connecting { deadline_at, .. }, In::NotConnected) => {
                let retry_at = now.after(CONNECT_RETRY_INTERVAL);
                self.state = State::Connecting { deadline_at, retry_at: Some(retry_at) };
                self.deadline = Some(retry_at);
            }
            (State::Connecting { deadline_at, retry_at: Some(retry_at) }, In::Tick) if now >= retry_at => {
                self.enter(State::Connecting { deadline_at, retry_at: None }, None, PrimaryAction::Connect);
            }
            (State::Connecting { .. }, In::Tick) => {}
            (_, In::Tick) if self.deadline.is_some_and(|deadline| now >= deadline) => {
                self.fail(PairingFailure::Timeout);
            }
            (State::Claiming, In::Claimed(result)) => self.handle_claim_result(result),
            (State::LabelingDisks, In::DisksLabeled) if self.offer.is_none() => self.finish(PrimaryAction::Run),
            (State::LabelingDisks, In::DisksLabeled) => {
                self.enter(State::GeneratingNonce, None, PrimaryAction::GenerateNonce)
            }
            (State::GeneratingNonce, In::Nonce(nonce)) => self.send_greet(now, nonce),
            (State::Verifying, In::ProofVerified(Some(proof))) => self.send_offer(now, proof),
            (State::Verifying, In::ProofVerified(None)) => {
                self.fail(PairingFailure::Unauthenticated(PeerRole::Backup, None))
            }
            (State::SendingSnapshot, In::Sent) => {
                self.state = State::AwaitingReady;
                if self.vm_running() {
                    self.deadline = Some(now.after(HANDSHAKE_TIMEOUT));
                }
            }
            (State::Comparing, In::DigestsCompared(None)) => {
                self.enter(State::Attaching, None, PrimaryAction::Attach);
            }
            (State::Attaching, In::Attached) => self.finish(PrimaryAction::Run),
            (State::Comparing, In::DigestsCompared(Some(difference))) => {
                self.fail(PairingFailure::DigestMismatch(difference))
            }
            (state, In::Received(message)) => self.handle_message(now, state, message),
            // Ignore the result of an action that was not requested.
            (_, _) => {}
        }
    }

    fn handle_message(&mut self, now: HostTime, state: State, message: HandshakeMessage) {
        match (state, message) {
            (_, HandshakeMessage::Refuse(reason)) => self.fail(PairingFailure::Refused(reason)),
            (State::AwaitingChallenge(identity), HandshakeMessage::Challenge { nonce, proof }) => {
                let action = PrimaryAction::VerifyProof { identity, nonce, proof };
                self.enter(State::Verifying, self.deadline, action);
            }
            (State::AwaitingWelcome, HandshakeMessage::Welcome) => {
                let bytes = self.offer.as_ref().map_or(0, |offer| offer.snapshot_bytes);
                // Copying a running workload has no deadline, because the workload does not wait for the copy.
                let deadline_at = (!self.vm_running()).then(|| step_deadline(now, bytes));
                self.enter(State::SendingSnapshot, deadline_at, PrimaryAction::SendSnapshot);
            }
            (State::AwaitingReady, HandshakeMessage::Ready(digest)) => {
                self.enter(State::Comparing, None, PrimaryAction::CompareDigests(digest));
            }
            (state, message) => {
                let expected = match state {
                    State::AwaitingChallenge(_) => "Challenge",
                    State::AwaitingWelcome => "Welcome",
                    State::AwaitingReady => "Ready",
                    _ => "nothing",
                };
                self.fail(PairingFailure::UnexpectedMessage { expected, got: message.name() });
            }
        }
    }

    fn vm_running(&self) -> bool {
        self.offer.as_ref().is_some_and(|offer| offer.running)
    }

    /// Claims the generation. This must succeed before the backup learns of it, or the backup could take over a
    /// workload that never started.
    fn claim(&mut self) {
        self.may_hold_generation = true;
        self.enter(State::Claiming, None, PrimaryAction::Claim(self.identity.generation));
    }

    fn handle_claim_result(&mut self, result: ClaimResult) {
        match result {
            ClaimResult::Won => self.enter(State::LabelingDisks, None, PrimaryAction::LabelDisks),
            ClaimResult::Lost | ClaimResult::LostToPrimary | ClaimResult::LostToSuccessor => {
                self.may_hold_generation = false;
                self.fail(PairingFailure::ClaimLost);
            }
            // The claim may have been recorded and its response lost.
            ClaimResult::Unreachable => self.fail(PairingFailure::ClaimUndecided),
        }
    }

    fn send_greet(&mut self, now: HostTime, nonce: [u8; 32]) {
        let identity = PeerIdentity { nonce, ..self.identity.clone() };
        let deadline_at = now.after(HANDSHAKE_TIMEOUT);
        self.enter(
            State::AwaitingChallenge(identity.clone()),
            Some(deadline_at),
            PrimaryAction::Send(HandshakeMessage::Greet(identity)),
        );
    }

    fn send_offer(&mut self, now: HostTime, proof: [u8; 32]) {
        let Some(offer) = self.offer.clone() else { return };
        // The disks of a running workload are copied later, so the backup does not hash them now.
        let hashed_disks = if offer.running { [].iter() } else { offer.disks.iter() };
        let bytes = hashed_disks.map(|disk| disk.bytes).fold(0, u64::saturating_add);
        self.actions.push_back(PrimaryAction::Send(HandshakeMessage::Proof(proof)));
        if offer.running {
            self.actions.push_back(PrimaryAction::Send(HandshakeMessage::Running));
        }
        self.enter(
            State::AwaitingWelcome,
            Some(step_deadline(now, bytes)),
            PrimaryAction::Send(HandshakeMessage::Hello(offer)),
        );
    }

    /// Aborts the start. If the generation was claimed, retires it first so that the workload can be started again.
    fn fail(&mut self, reason: PairingFailure) {
        self.actions.clear();
        if self.may_hold_generation {
            let action = PrimaryAction::Retire(self.identity.generation);
            self.enter(State::Retiring(reason), None, action);
        } else {
            self.finish(PrimaryAction::Abort(reason));
        }
    }

    fn enter(&mut self, state: State, deadline: Option<HostTime>, action: PrimaryAction) {
        self.state = state;
        self.deadline = deadline;
        self.actions.push_back(action);
    }

    fn finish(&mut self, final_action: PrimaryAction) {
        self.enter(State::Finished, None, final_action);
    }
}

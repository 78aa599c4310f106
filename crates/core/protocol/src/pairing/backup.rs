//! The backup's side of the pairing handshake: authenticate the primary, check the workload that it offers, restore its
//! machine and report readiness.
//!
//! Authentication uses the secret in the primary's *claim*, the record in the shared store with which it won its
//! generation (failover number).
//!
//! Invariant: an unauthenticated peer receives only a challenge, which looks the same whatever the peer sent. It learns
//! neither whether the workload is known nor why authentication failed. [`super::primary`] is the other side.

use super::disks::{check_disks, check_read_only};
use super::types::{
    BackupRequirements, ClaimLookup, HandshakeMessage, LocalDisk, PairingFailure, PeerIdentity, PeerRole, WorkloadOffer,
};
use super::{AUTH_TIMEOUT, HANDSHAKE_TIMEOUT, step_deadline};
use crate::types::HostTime;
use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use pollux_types::{Digest, Lsn, SlotId};

/// An action for the caller. The caller reports the result with the named [`BackupInput`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum BackupAction {
    /// Look up the peer's claim in this host's store. Report `ClaimLookedUp`.
    LookUpClaim(PeerIdentity),
    /// Generate a nonce and a proof. Report `ProofComputed`.
    ComputeProof {
        /// The identity that the peer presented.
        identity: PeerIdentity,
        /// Whether to use the claim's secret. If false, use a random one.
        use_claim_secret: bool,
    },
    /// Send this message to the primary. After Ready, report `Sent`.
    Send(HandshakeMessage),
    /// Verify that the primary's proof matches the claim's secret. Report `ProofVerified`.
    VerifyProof([u8; 32]),
    /// Decide whether this host can serve the authenticated peer now. Report `Admitted` or `Busy`.
    RequestAdmission,
    /// Open the local disks, and hash those that must be compared. Report `DisksOpened`.
    OpenDisks,
    /// Check this host's capacity and disk labels against the offer. Report `CapacityChecked`.
    CheckCapacity(WorkloadOffer),
    /// Store the last received snapshot chunk. Report `Stored`, or `Failed` if there is no space.
    StoreChunk,
    /// Apply the last disk resync message, report `Stored` and send the response. Report `Failed` on error.
    ApplyResync,
    /// Build the machine from the snapshot. Report `Built`.
    Build,
    /// Attach disks, network, console and store. Report `DevicesAttached`.
    AttachDevices,
    /// Compute the machine's state digest. Report `DigestComputed`.
    ComputeDigest,
    /// Final action: run as the backup.
    StartBackup,
    /// Final action: close the connection.
    Abort(PairingFailure),
}

/// An event for [`BackupPairing::handle`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum BackupInput {
    /// A message from the peer.
    Received(HandshakeMessage),
    /// The result of the lookup in this host's store, or why the lookup failed.
    ClaimLookedUp(Result<ClaimLookup, String>),
    /// The backup's nonce and proof.
    ProofComputed {
        /// Random value, unique to this connection.
        nonce: [u8; 32],
        /// Computed with the secret.
        proof: [u8; 32],
    },
    /// Whether the peer's proof is valid.
    ProofVerified(bool),
    /// This host can serve the peer.
    Admitted,
    /// This host cannot serve the peer now.
    Busy,
    /// The opened local disks.
    DisksOpened(Vec<LocalDisk>),
    /// Whether this host can accept the machine, with the reason if not.
    CapacityChecked(Result<(), String>),
    /// The last received data is stored.
    Stored,
    /// The machine is built.
    Built {
        /// Size of RAM in bytes.
        ram_bytes: u64,
        /// Each slot that has a disk, and whether that disk is read-only.
        read_only: Vec<(SlotId, bool)>,
    },
    /// All devices are attached.
    DevicesAttached,
    /// The digest of the machine.
    DigestComputed(Digest),
    /// Ready has been sent.
    Sent,
    /// This host cannot accept the workload, for the given reason.
    Rejected(String),
    /// The link closed, or a local operation failed.
    Failed,
    /// A request to stop.
    Stop,
    /// Time has passed.
    Tick,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum State {
    AwaitingGreet,
    LookingUp(PeerIdentity),
    /// Contains the reason if authentication is going to fail.
    ComputingProof(PeerIdentity, Option<String>),
    Challenging(PeerIdentity, Option<String>),
    Verifying(PeerIdentity),
    Authenticated(PeerIdentity),
    Queued(WorkloadOffer),
    OpeningDisks(WorkloadOffer),
    CheckingCapacity(WorkloadOffer, Vec<LocalDisk>),
    Receiving(WorkloadOffer, Vec<LocalDisk>, u64),
    Building(WorkloadOffer, Vec<LocalDisk>),
    Attaching,
    ComputingDigest,
    SendingReady,
    Finished,
}

/// The backup's state machine for the handshake with one peer.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct BackupPairing {
    state: State,
    requirements: BackupRequirements,
    /// Whether the offered workload is already running.
    vm_running: bool,
    /// For a running workload, the log sequence number (LSN) of the last record that the snapshot includes.
    snapshot_lsn: Option<Lsn>,
    deadline: Option<HostTime>,
    actions: VecDeque<BackupAction>,
}

impl BackupPairing {
    /// Starts the handshake with a peer that has just connected.
    #[must_use]
    pub fn new(requirements: BackupRequirements, now: HostTime) -> Self {
        let deadline = Some(now.after(AUTH_TIMEOUT));
        let actions = VecDeque::new();
        Self { state: State::AwaitingGreet, requirements, vm_running: false, snapshot_lsn: None, deadline, actions }
    }

    /// Returns whether the offered workload is already running.
    #[must_use]
    pub fn vm_running(&self) -> bool {
        self.vm_running
    }

    /// Returns the LSN of the last record that the snapshot of a running workload includes.
    #[must_use]
    pub fn snapshot_lsn(&self) -> Option<Lsn> {
        self.snapshot_lsn
    }

    /// Returns when the current step times out. Send a `Tick` at that time.
    #[must_use]
    pub fn deadline(&self) -> Option<HostTime> {
        self.deadline
    }

    /// Returns the next action.
    pub fn poll_action(&mut self) -> Option<BackupAction> {
        self.actions.pop_front()
    }

    /// Returns whether the final action has been queued.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.state == State::Finished
    }

    /// Handles one input.
    pub fn handle(&mut self, now: HostTime, input: BackupInput) {
        use BackupInput as In;
        match (self.state.clone(), input) {
            (State::Finished, _) => {}
            (_, In::Stop) => self.fail(PairingFailure::Stopped),
            (_, In::Failed) => self.fail(PairingFailure::Failed),
            (_, In::Rejected(reason)) => self.fail(PairingFailure::Rejected(reason)),
            (_, In::Tick) if self.deadline.is_some_and(|deadline| now >= deadline) => {
                self.fail(PairingFailure::Timeout);
            }
            (State::LookingUp(identity), In::ClaimLookedUp(lookup)) => {
                let auth_error = lookup.and_then(|lookup| verify_claim(&identity, &lookup)).err();
                let prove =
                    BackupAction::ComputeProof { identity: identity.clone(), use_claim_secret: auth_error.is_none() };
                self.enter(State::ComputingProof(identity, auth_error), self.deadline, prove);
            }
            (State::ComputingProof(identity, auth_error), In::ProofComputed { nonce, proof }) => {
                let challenge = BackupAction::Send(HandshakeMessage::Challenge { nonce, proof });
                self.enter(State::Challenging(identity, auth_error), self.deadline, challenge);
            }
            (State::Verifying(identity), In::ProofVerified(true)) => {
                self.state = State::Authenticated(identity);
                self.deadline = Some(now.after(HANDSHAKE_TIMEOUT));
            }
            (State::Verifying(_), In::ProofVerified(false)) => {
                self.fail(PairingFailure::Unauthenticated(PeerRole::Primary, None))
            }
            (State::Queued(offer), In::Admitted) => {
                self.enter(State::OpeningDisks(offer), None, BackupAction::OpenDisks);
            }
            (State::Queued(_), In::Busy) => self.fail(PairingFailure::Rejected(BUSY_REASON.into())),
            (State::OpeningDisks(offer), In::DisksOpened(disks)) => {
                match check_offer(&offer, &self.requirements, &disks) {
                    Ok(()) => {
                        let action = BackupAction::CheckCapacity(offer.clone());
                        self.enter(State::CheckingCapacity(offer, disks), None, action);
                    }
                    Err(reason) => self.fail(PairingFailure::Rejected(reason)),
                }
            }
            (State::CheckingCapacity(_, _), In::CapacityChecked(Err(reason))) => {
                self.fail(PairingFailure::Rejected(reason))
            }
            (State::CheckingCapacity(offer, disks), In::CapacityChecked(Ok(()))) => {
                let deadline = step_deadline(now, offer.snapshot_bytes);
                let welcome = BackupAction::Send(HandshakeMessage::Welcome);
                self.enter(State::Receiving(offer, disks, 0), Some(deadline), welcome);
            }
            (State::Building(offer, disks), In::Built { ram_bytes, read_only }) => {
                self.handle_built(&offer, &disks, ram_bytes, &read_only);
            }
            (State::Attaching, In::DevicesAttached) => {
                self.enter(State::ComputingDigest, None, BackupAction::ComputeDigest)
            }
            (State::ComputingDigest, In::DigestComputed(digest)) => {
                // Ready is the last message. Everything that can fail on this host has already succeeded.
                let deadline = Some(now.after(HANDSHAKE_TIMEOUT));
                self.enter(State::SendingReady, deadline, BackupAction::Send(HandshakeMessage::Ready(digest)));
            }
            (State::SendingReady, In::Sent) => self.enter(State::Finished, None, BackupAction::StartBackup),
            (state, In::Received(message)) => {
                self.extend_deadline(now);
                self.handle_message(state, message);
            }
            (_, In::Stored) => self.extend_deadline(now),
            // Ignore the result of an action that was not requested.
            (_, _) => {}
        }
    }

    /// Restarts the timeout while a running workload is copied. The copy has no overall deadline, only one per message.
    /// Local processing time is excluded, because a disk can be slow.
    fn extend_deadline(&mut self, now: HostTime) {
        if self.vm_running && matches!(self.state, State::Receiving(..)) {
            self.deadline = Some(now.after(HANDSHAKE_TIMEOUT));
        }
    }

    fn handle_message(&mut self, state: State, message: HandshakeMessage) {
        match (state, message) {
            (State::AwaitingGreet, HandshakeMessage::Greet(identity)) => {
                let action = BackupAction::LookUpClaim(identity.clone());
                self.enter(State::LookingUp(identity), self.deadline, action);
            }
            // An unknown peer is challenged like any other, and is not told why its proof fails.
            (State::Challenging(_, Some(reason)), HandshakeMessage::Proof(_)) => {
                self.fail(PairingFailure::Unauthenticated(PeerRole::Primary, Some(reason)));
            }
            (State::Challenging(identity, None), HandshakeMessage::Proof(proof)) => {
                self.enter(State::Verifying(identity), self.deadline, BackupAction::VerifyProof(proof));
            }
            (State::Authenticated(_), HandshakeMessage::Running) if !self.vm_running => self.vm_running = true,
            (State::Authenticated(identity), HandshakeMessage::Hello(offer)) => {
                let offer = WorkloadOffer { running: self.vm_running, ..offer };
                if (&offer.vm, offer.generation) == (&identity.vm, identity.generation) {
                    // No deadline: while queued, the peer is waiting for this host.
                    self.enter(State::Queued(offer), None, BackupAction::RequestAdmission);
                } else {
                    self.abort(PairingFailure::Rejected(
                        "Hello names a different VM or generation than the peer authenticated for".into(),
                    ));
                }
            }
            (State::Receiving(offer, _, 0), HandshakeMessage::SnapshotLsn(lsn))
                if offer.running && self.snapshot_lsn.is_none() =>
            {
                self.snapshot_lsn = Some(lsn);
            }
            (State::Receiving(offer, ..), HandshakeMessage::Disks) if offer.running => {
                self.actions.push_back(BackupAction::ApplyResync);
            }
            // For a running workload, the snapshot LSN must arrive before the snapshot.
            (State::Receiving(offer, disks, received), HandshakeMessage::State { offset, bytes })
                if offer.running == self.snapshot_lsn.is_some() =>
            {
                if offset != received || bytes > offer.snapshot_bytes.saturating_sub(received) {
                    let reason = format!("unexpected snapshot chunk at byte {offset}");
                    return self.fail(PairingFailure::Rejected(reason));
                }
                self.enter(State::Receiving(offer, disks, received + bytes), self.deadline, BackupAction::StoreChunk);
            }
            (State::Receiving(offer, disks, received), HandshakeMessage::StateEnd(total)) if total == received => {
                self.enter(State::Building(offer, disks), None, BackupAction::Build);
            }
            (State::Receiving(_, _, received), HandshakeMessage::StateEnd(total)) => {
                self.fail(PairingFailure::Rejected(format!("snapshot is truncated at {received} of {total} bytes")));
            }
            (state, message) => {
                let expected = match state {
                    State::AwaitingGreet => "Greet",
                    State::Challenging(..) => "Proof",
                    State::Authenticated(_) => "Hello",
                    State::Receiving(..) => "State",
                    _ => "nothing",
                };
                self.abort(PairingFailure::UnexpectedMessage { expected, got: message.name() });
            }
        }
    }

    fn handle_built(
        &mut self,
        offer: &WorkloadOffer,
        disks: &[LocalDisk],
        ram_bytes: u64,
        read_only: &[(SlotId, bool)],
    ) {
        let result = if ram_bytes == offer.ram_bytes {
            check_read_only(read_only, disks)
        } else {
            Err("the snapshot's RAM size does not match the Hello".into())
        };
        match result {
            Ok(()) => self.enter(State::Attaching, None, BackupAction::AttachDevices),
            Err(reason) => self.fail(PairingFailure::Rejected(reason)),
        }
    }

    /// Aborts the handshake. Sends the reason only to an authenticated peer that is waiting for a response.
    fn fail(&mut self, failure: PairingFailure) {
        self.actions.clear();
        let peer_is_waiting = matches!(
            self.state,
            State::Queued(_)
                | State::OpeningDisks(_)
                | State::CheckingCapacity(..)
                | State::Receiving(..)
                | State::Building(..)
                | State::Attaching
                | State::ComputingDigest
        );
        let reply = match &failure {
            PairingFailure::Rejected(reason) => Some(reason.clone()),
            PairingFailure::Stopped => Some("the backup is shutting down".to_string()),
            _ => None,
        };
        if let Some(reason) = reply
            && peer_is_waiting
        {
            self.actions.push_back(BackupAction::Send(HandshakeMessage::Refuse(reason)));
        }
        self.abort(failure);
    }

    fn abort(&mut self, reason: PairingFailure) {
        self.enter(State::Finished, None, BackupAction::Abort(reason));
    }

    fn enter(&mut self, state: State, deadline: Option<HostTime>, action: BackupAction) {
        self.state = state;
        self.deadline = deadline;
        self.actions.push_back(action);
    }
}

/// The refusal sent to a peer that this host cannot serve now.
pub const BUSY_REASON: &str = "the backup is busy with another primary or with too many peers; try again later";

/// Checks that both hosts use the same store, that the peer won its generation there, and that the next generation is
/// unclaimed.
fn verify_claim(identity: &PeerIdentity, lookup: &ClaimLookup) -> Result<(), String> {
    let PeerIdentity { vm, generation, holder, .. } = identity;
    if identity.arbiter != lookup.arbiter {
        return Err("the primary uses another store than this backup; use the same --store on both".into());
    }
    if lookup.holder.as_ref() != Some(holder) {
        return Err(format!("generation {generation} of {vm} is not held by {holder} in this backup's store"));
    }
    if lookup.is_superseded {
        return Err(format!("generation {generation} of {vm} is retired: the next one has been claimed"));
    }
    Ok(())
}

/// Checks that the offer has the expected RAM size, valid timeouts, and disks that match the local ones.
fn check_offer(offer: &WorkloadOffer, requirements: &BackupRequirements, disks: &[LocalDisk]) -> Result<(), String> {
    let WorkloadOffer { ram_bytes, heartbeat_ns, failure_ns, .. } = offer;
    if let Some((expected, option_text)) = &requirements.ram
        && expected != ram_bytes
    {
        return Err(format!(
            "the VM has {ram_bytes} bytes of RAM, but this backup was started with --memory \
             {option_text}; use the same size on both sides"
        ));
    }
    if *heartbeat_ns == 0 || heartbeat_ns.saturating_mul(2) > *failure_ns {
        return Err(format!(
            "invalid timeouts from the primary: heartbeat interval {heartbeat_ns} ns, failure \
             timeout {failure_ns} ns"
        ));
    }
    check_disks(&offer.disks, disks)
}

//! Stub implementations of the actions that startup, shutdown and the replicas request.

use super::step::StepOutcome;
use super::world::{ARBITER, ExitReason, Failure, INTRUDER, Proc, ProcessState, SNAPSHOT_BYTES, Sent, VM, World};
use crate::fault::peer_of;
use pollux_arbiter::Arbiter;
use pollux_protocol::pairing::backup::BUSY_REASON;
use pollux_protocol::pairing::{
    BackupAction, BackupInput, ClaimLookup, HandshakeMessage, PeerIdentity, PrimaryAction, PrimaryInput,
};
use pollux_protocol::{Backup, Primary};
use pollux_types::{Generation, Lsn};

/// Stands for a random secret that no other process knows.
const UNKNOWN_SECRET: u8 = 0xee;

/// Returns a stub authentication tag that contains the secret, the role and both nonces.
fn auth_tag(secret: u8, side: u8, handshake: &PeerIdentity, nonce: &[u8; 32]) -> [u8; 32] {
    let mut auth_tag = [secret; 32];
    auth_tag[1..4].copy_from_slice(&[side, handshake.nonce[0], nonce[0]]);
    auth_tag
}

impl World {
    /// Performs the next action of a process.
    pub(super) fn act(&mut self, process: usize, outcome: StepOutcome) {
        if let ProcessState::Retiring(own) = self.procs[process].state {
            self.retire(process, own, outcome);
            return self.terminate(process, ExitReason::Ended);
        }
        if let Some(generation) = self.procs[process].pending_claim.take() {
            return self.answer_claim(process, generation, outcome);
        }
        let ProcessState::Starting(start) = &mut self.procs[process].state else { return };
        let Some(action) = start.poll_action() else { return };
        let input = if outcome == StepOutcome::Fails {
            Some(PrimaryInput::Failed)
        } else {
            self.perform(process, action, outcome)
        };
        let at = &mut self.procs[process];
        if let (ProcessState::Starting(start), Some(input)) = (&mut at.state, input) {
            start.handle(at.now, input);
        }
    }

    /// Delivers the arbiter's verdict to a replica.
    fn answer_claim(&mut self, process: usize, generation: Generation, outcome: StepOutcome) {
        if matches!(&self.procs[process].state, ProcessState::BackingUp(..))
            && !generation.0.checked_sub(1).is_some_and(|before| self.ran.contains(&Generation(before)))
        {
            self.failure = Some(Failure::ClaimedUnstartedVm(process));
        }
        let after = Some(self.procs[process].holder.clone());
        let claim = self.claim(process, generation, after);
        let verdict = self.submit_claim(&claim, outcome);
        let at = &mut self.procs[process];
        match &mut at.state {
            ProcessState::Running(primary) => primary.handle_claim_result(at.now, generation, verdict),
            ProcessState::BackingUp(backup, _) => backup.handle_claim_result(at.now, generation, verdict),
            _ => {}
        }
        self.pump(process);
    }

    fn perform(&mut self, process: usize, action: PrimaryAction, outcome: StepOutcome) -> Option<PrimaryInput> {
        let own = self.secret(process);
        Some(match action {
            PrimaryAction::Connect => self.connect(process),
            PrimaryAction::Claim(generation) => {
                let claim = self.claim(process, generation, self.procs[process].after.clone());
                PrimaryInput::Claimed(self.submit_claim(&claim, outcome))
            }
            PrimaryAction::LabelDisks => PrimaryInput::DisksLabeled,
            PrimaryAction::GenerateNonce => PrimaryInput::Nonce([own; 32]),
            PrimaryAction::Send(message) => {
                self.send_to_backup(process, message);
                return None;
            }
            PrimaryAction::VerifyProof { identity: handshake, nonce, proof: remote } => {
                let is_authentic = remote == auth_tag(own, 0, &handshake, &nonce);
                PrimaryInput::ProofVerified(is_authentic.then(|| auth_tag(own, 1, &handshake, &nonce)))
            }
            PrimaryAction::SendSnapshot => {
                (0..SNAPSHOT_BYTES)
                    .for_each(|at| self.send_to_backup(process, HandshakeMessage::State { offset: at, bytes: 1 }));
                self.send_to_backup(process, HandshakeMessage::StateEnd(SNAPSHOT_BYTES));
                PrimaryInput::Sent
            }
            PrimaryAction::CompareDigests(remote) => {
                let equal = remote == Self::digest(true);
                PrimaryInput::DigestsCompared((!equal).then(|| "a page".into()))
            }
            PrimaryAction::Attach => PrimaryInput::Attached,
            PrimaryAction::Retire(generation) => {
                self.retire(process, generation, outcome);
                PrimaryInput::Retired
            }
            PrimaryAction::Run => {
                self.run(process);
                return None;
            }
            PrimaryAction::Abort(reason) => {
                self.terminate(process, ExitReason::GaveUp(reason));
                return None;
            }
        })
    }

    fn connect(&mut self, process: usize) -> PrimaryInput {
        let Some(to) = self.procs[process].backup else { return PrimaryInput::Failed };
        let Proc { now, state, .. } = &mut self.procs[to];
        let now = *now;
        let is_open = match state {
            ProcessState::Listening(sessions) => {
                sessions.insert(process, Self::new_session(now));
                true
            }
            ProcessState::ExitReason(_) => return PrimaryInput::NotConnected,
            _ => false,
        };
        self.pipes.insert((process, to), std::collections::VecDeque::new());
        self.pipes.insert((to, process), std::collections::VecDeque::new());
        if !is_open {
            self.enqueue(to, process, Sent::Handshake(HandshakeMessage::Refuse(BUSY_REASON.into())));
            self.enqueue(to, process, Sent::Close);
        }
        PrimaryInput::Connected
    }

    /// Starts running the VM, with the backup that sent `Ready` if one is configured.
    fn run(&mut self, process: usize) {
        let at = &mut self.procs[process];
        let Some(newest) = self.ledger.latest_claim(VM) else {
            self.failure = Some(Failure::RunsWithoutWin(process));
            return;
        };
        let generation = newest.generation;
        let primary = match at.backup {
            Some(to) => Primary::new_protected(Self::settings(), generation, at.now, peer_of(to)),
            None => Primary::new_unprotected(Self::settings(), generation, at.now, Lsn(1)),
        };
        at.state = ProcessState::Running(primary);
        self.ran.insert(generation);
        if self.mismatched.contains(&process) {
            self.failure = Some(Failure::MachineMismatch);
        }
    }

    fn send_to_backup(&mut self, process: usize, message: HandshakeMessage) {
        let holder = self.name(process);
        let holds = self.ledger.latest_claim(VM).is_some_and(|claim| claim.holder == holder);
        if !holds && matches!(message, HandshakeMessage::Greet(_)) {
            self.failure = Some(Failure::HandshakeBeforeWin(process));
        }
        if self.foreign_arbiter && !matches!(message, HandshakeMessage::Greet(_)) {
            self.failure = Some(Failure::LeakedToIntruder(message.name().into()));
        }
        if let Some(to) = self.procs[process].backup {
            self.enqueue(process, to, Sent::Handshake(message));
        }
    }

    /// Performs the next action of a backup's handshake with `client`.
    pub(super) fn serve(&mut self, process: usize, client: usize, outcome: StepOutcome) {
        let at = &mut self.procs[process];
        let ProcessState::Listening(sessions) = &mut at.state else { return };
        let Some(session) = sessions.get_mut(&client) else { return };
        let Some(action) = session.start.poll_action() else { return };
        let input = match (outcome, action) {
            (StepOutcome::Fails, BackupAction::LookUpClaim(_)) => {
                Some(BackupInput::ClaimLookedUp(Err("unreachable".into())))
            }
            (StepOutcome::Fails, BackupAction::Send(_)) => Some(BackupInput::Failed),
            (StepOutcome::Fails, BackupAction::Abort(_) | BackupAction::StartBackup) => {
                return self.terminate(process, ExitReason::Crashed);
            }
            (StepOutcome::Fails, _) => Some(BackupInput::Rejected("this host".into())),
            (outcome, action) => self.perform_backup(process, client, action, outcome),
        };
        let at = &mut self.procs[process];
        if let (ProcessState::Listening(sessions), Some(input)) = (&mut at.state, input)
            && let Some(session) = sessions.get_mut(&client)
        {
            session.start.handle(at.now, input);
        }
    }

    fn perform_backup(
        &mut self,
        process: usize,
        client: usize,
        action: BackupAction,
        outcome: StepOutcome,
    ) -> Option<BackupInput> {
        let lookup = match &action {
            BackupAction::LookUpClaim(handshake) => Some(self.look_up_claim(handshake)),
            BackupAction::Send(message) => return self.send_to_client(process, client, message.clone()),
            BackupAction::StartBackup => {
                self.become_backup(process, client);
                return None;
            }
            BackupAction::Abort(_) => {
                self.disconnect(process, client);
                return None;
            }
            _ => None,
        };
        let ProcessState::Listening(sessions) = &mut self.procs[process].state else { return None };
        let session = sessions.get_mut(&client)?;
        Some(match action {
            BackupAction::LookUpClaim(handshake) => {
                let (found, secret) = lookup?;
                (session.handshake, session.secret) = (Some(handshake), secret);
                BackupInput::ClaimLookedUp(Ok(found))
            }
            BackupAction::ComputeProof { identity: handshake, use_claim_secret } => {
                if !use_claim_secret {
                    session.secret = UNKNOWN_SECRET;
                }
                let nonce = [client as u8 + 100; 32];
                BackupInput::ProofComputed { nonce, proof: auth_tag(session.secret, 0, &handshake, &nonce) }
            }
            BackupAction::VerifyProof(remote) => {
                let nonce = [client as u8 + 100; 32];
                let local = session.handshake.as_ref().map(|handshake| auth_tag(session.secret, 1, handshake, &nonce));
                BackupInput::ProofVerified(local == Some(remote))
            }
            BackupAction::RequestAdmission => {
                session.awaits_admission = true;
                return None;
            }
            BackupAction::OpenDisks => BackupInput::DisksOpened(Vec::new()),
            BackupAction::CheckCapacity(_) => BackupInput::CapacityChecked(Ok(())),
            BackupAction::StoreChunk => return None,
            BackupAction::Build => {
                session.equal = outcome != StepOutcome::BitFlip;
                BackupInput::Built { ram_bytes: 1, read_only: Vec::new() }
            }
            BackupAction::AttachDevices => {
                session.attached = true;
                BackupInput::DevicesAttached
            }
            BackupAction::ComputeDigest => BackupInput::DigestComputed(Self::digest(session.equal)),
            BackupAction::Send(_) | BackupAction::ApplyResync | BackupAction::StartBackup | BackupAction::Abort(_) => {
                return None;
            }
        })
    }

    /// Returns the claim at the backup's arbiter, and its secret.
    fn look_up_claim(&mut self, handshake: &PeerIdentity) -> (ClaimLookup, u8) {
        let Ok(held) = self.ledger.get_claim(VM, handshake.generation);
        let Ok(next) = self.ledger.get_claim(VM, handshake.generation.next());
        let held = held.filter(|claim| !claim.is_tombstone());
        // A different arbiter can hold a claim with the same names, but its secret differs.
        let arbiter = if self.foreign_arbiter { [9; 16] } else { ARBITER };
        let secret = held.as_ref().map_or(UNKNOWN_SECRET, |claim| claim.secret.0[0]);
        let secret = if self.foreign_arbiter { UNKNOWN_SECRET } else { secret };
        (ClaimLookup { arbiter, holder: held.map(|claim| claim.holder), is_superseded: next.is_some() }, secret)
    }

    fn send_to_client(&mut self, process: usize, client: usize, message: HandshakeMessage) -> Option<BackupInput> {
        let ProcessState::Listening(sessions) = &mut self.procs[process].state else { return None };
        let session = sessions.get(&client)?;
        let is_ready = matches!(message, HandshakeMessage::Ready(_));
        if is_ready && !session.attached {
            self.failure = Some(Failure::ReadyTooEarly);
        }
        if is_ready && !session.equal {
            self.mismatched.insert(client);
        }
        let is_intruder = client == INTRUDER || self.foreign_arbiter;
        if is_intruder && !matches!(message, HandshakeMessage::Challenge { .. }) {
            self.failure = Some(Failure::LeakedToIntruder(message.name().into()));
        }
        self.enqueue(process, client, Sent::Handshake(message));
        is_ready.then_some(BackupInput::Sent)
    }

    fn become_backup(&mut self, process: usize, client: usize) {
        let holder_name = self.procs.get(client).map(|_| self.name(client)).unwrap_or_default();
        let at = &mut self.procs[process];
        let ProcessState::Listening(sessions) = &mut at.state else { return };
        let generation = sessions.get(&client).and_then(|session| session.handshake.as_ref());
        let generation = generation.map_or(Generation(0), |handshake| handshake.generation);
        let others: Vec<_> = sessions.keys().copied().filter(|other| *other != client).collect();
        let backup = Backup::new(Self::settings(), generation, at.now, peer_of(client));
        at.state = ProcessState::BackingUp(backup, client);
        at.holder = holder_name;
        at.backup = Some(client);
        for other in others {
            self.enqueue(process, other, Sent::Handshake(HandshakeMessage::Refuse(BUSY_REASON.into())));
            self.enqueue(process, other, Sent::Close);
        }
    }

    fn disconnect(&mut self, process: usize, client: usize) {
        if let ProcessState::Listening(sessions) = &mut self.procs[process].state {
            sessions.remove(&client);
        }
        self.enqueue(process, client, Sent::Close);
        self.intruder_disconnected |= client == INTRUDER;
        if let Some(pipe) = self.pipes.get_mut(&(client, process)) {
            pipe.clear();
        }
    }
}

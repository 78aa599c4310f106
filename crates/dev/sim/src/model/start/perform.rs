//! Stub implementations of the host operations that the handshake, the shutdown logic and the replicas request in the
//! startup model.
//!
//! A *claim* is a process's request to the arbiter (the store's primary-election interface) to become primary for a
//! generation (failover number). It contains a secret with which the primary and the backup authenticate each other.

use super::state::{
    ARBITER_ID, ExitReason, Failure, INTRUDER, InFlight, Process, ProcessState, SNAPSHOT_BYTES, StartupState, VM_NAME,
};
use super::step::StepOutcome;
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
fn auth_tag(secret: u8, role: u8, identity: &PeerIdentity, nonce: &[u8; 32]) -> [u8; 32] {
    let mut tag = [secret; 32];
    tag[1..4].copy_from_slice(&[role, identity.nonce[0], nonce[0]]);
    tag
}

impl StartupState {
    /// Performs the next action of a process.
    pub(super) fn perform_next_action(&mut self, process: usize, outcome: StepOutcome) {
        if let ProcessState::Retiring(generation) = self.processes[process].state {
            self.retire(process, generation, outcome);
            return self.terminate(process, ExitReason::VmExited);
        }
        if let Some(generation) = self.processes[process].pending_claim.take() {
            return self.resolve_claim(process, generation, outcome);
        }
        let ProcessState::Starting(pairing) = &mut self.processes[process].state else { return };
        let Some(action) = pairing.poll_action() else { return };
        let input = if outcome == StepOutcome::HostFailure {
            Some(PrimaryInput::Failed)
        } else {
            self.perform_start_action(process, action, outcome)
        };
        let process_state = &mut self.processes[process];
        if let (ProcessState::Starting(pairing), Some(input)) = (&mut process_state.state, input) {
            pairing.handle(process_state.now, input);
        }
    }

    /// Submits a replica's claim and delivers the result to the replica.
    fn resolve_claim(&mut self, process: usize, generation: Generation, outcome: StepOutcome) {
        if matches!(&self.processes[process].state, ProcessState::BackingUp(..))
            && !generation.0.checked_sub(1).is_some_and(|before| self.ran_generations.contains(&Generation(before)))
        {
            self.failure = Some(Failure::ClaimedUnstartedVm(process));
        }
        let predecessor = Some(self.processes[process].holder.clone());
        let claim = self.make_claim(process, generation, predecessor);
        let claim_result = self.submit_claim(&claim, outcome);
        let process_state = &mut self.processes[process];
        match &mut process_state.state {
            ProcessState::Running(primary) => primary.handle_claim_result(process_state.now, generation, claim_result),
            ProcessState::BackingUp(backup, _) => {
                backup.handle_claim_result(process_state.now, generation, claim_result)
            }
            _ => {}
        }
        self.drive_replica(process);
    }

    fn perform_start_action(
        &mut self,
        process: usize,
        action: PrimaryAction,
        outcome: StepOutcome,
    ) -> Option<PrimaryInput> {
        let secret = self.secret(process);
        Some(match action {
            PrimaryAction::Connect => self.connect(process),
            PrimaryAction::Claim(generation) => {
                let claim = self.make_claim(process, generation, self.processes[process].predecessor.clone());
                PrimaryInput::Claimed(self.submit_claim(&claim, outcome))
            }
            PrimaryAction::LabelDisks => PrimaryInput::DisksLabeled,
            PrimaryAction::GenerateNonce => PrimaryInput::Nonce([secret; 32]),
            PrimaryAction::Send(message) => {
                self.send_to_backup(process, message);
                return None;
            }
            PrimaryAction::VerifyProof { identity, nonce, proof: remote } => {
                let is_authentic = remote == auth_tag(secret, 0, &identity, &nonce);
                PrimaryInput::ProofVerified(is_authentic.then(|| auth_tag(secret, 1, &identity, &nonce)))
            }
            PrimaryAction::SendSnapshot => {
                for offset in 0..SNAPSHOT_BYTES {
                    self.send_to_backup(process, HandshakeMessage::State { offset, bytes: 1 });
                }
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
                self.run_vm(process);
                return None;
            }
            PrimaryAction::Abort(reason) => {
                self.terminate(process, ExitReason::StartFailed(reason));
                return None;
            }
        })
    }

    fn connect(&mut self, process: usize) -> PrimaryInput {
        let Some(to) = self.processes[process].backup else { return PrimaryInput::Failed };
        let Process { now, state, .. } = &mut self.processes[to];
        let now = *now;
        let is_open = match state {
            ProcessState::Listening(sessions) => {
                sessions.insert(process, Self::new_session(now));
                true
            }
            ProcessState::Exited(_) => return PrimaryInput::NotConnected,
            _ => false,
        };
        self.pipes.insert((process, to), std::collections::VecDeque::new());
        self.pipes.insert((to, process), std::collections::VecDeque::new());
        if !is_open {
            self.enqueue(to, process, InFlight::Handshake(HandshakeMessage::Refuse(BUSY_REASON.into())));
            self.enqueue(to, process, InFlight::Close);
        }
        PrimaryInput::Connected
    }

    /// Starts running the VM, with the backup that sent `Ready` if one is configured.
    fn run_vm(&mut self, process: usize) {
        let process_state = &mut self.processes[process];
        let Some(newest) = self.arbiter.latest_claim(VM_NAME) else {
            self.failure = Some(Failure::RunsWithoutWin(process));
            return;
        };
        let generation = newest.generation;
        let primary = match process_state.backup {
            Some(to) => Primary::new_protected(Self::protocol_config(), generation, process_state.now, peer_of(to)),
            None => Primary::new_unprotected(Self::protocol_config(), generation, process_state.now, Lsn(1)),
        };
        process_state.state = ProcessState::Running(primary);
        self.ran_generations.insert(generation);
        if self.mismatched_primaries.contains(&process) {
            self.failure = Some(Failure::MachineMismatch);
        }
    }

    fn send_to_backup(&mut self, process: usize, message: HandshakeMessage) {
        let holder = self.holder_name(process);
        let is_holder = self.arbiter.latest_claim(VM_NAME).is_some_and(|claim| claim.holder == holder);
        if !is_holder && matches!(message, HandshakeMessage::Greet(_)) {
            self.failure = Some(Failure::HandshakeBeforeWin(process));
        }
        if self.foreign_arbiter && !matches!(message, HandshakeMessage::Greet(_)) {
            self.failure = Some(Failure::LeakedToIntruder(message.name().into()));
        }
        if let Some(to) = self.processes[process].backup {
            self.enqueue(process, to, InFlight::Handshake(message));
        }
    }

    /// Performs the next action of a backup's handshake with `client`.
    pub(super) fn perform_next_session_action(&mut self, process: usize, client: usize, outcome: StepOutcome) {
        let process_state = &mut self.processes[process];
        let ProcessState::Listening(sessions) = &mut process_state.state else { return };
        let Some(session) = sessions.get_mut(&client) else { return };
        let Some(action) = session.pairing.poll_action() else { return };
        let input = match (outcome, action) {
            (StepOutcome::HostFailure, BackupAction::LookUpClaim(_)) => {
                Some(BackupInput::ClaimLookedUp(Err("unreachable".into())))
            }
            (StepOutcome::HostFailure, BackupAction::Send(_)) => Some(BackupInput::Failed),
            (StepOutcome::HostFailure, BackupAction::Abort(_) | BackupAction::StartBackup) => {
                return self.terminate(process, ExitReason::Crashed);
            }
            (StepOutcome::HostFailure, _) => Some(BackupInput::Rejected("this host".into())),
            (outcome, action) => self.perform_backup_action(process, client, action, outcome),
        };
        let process_state = &mut self.processes[process];
        if let (ProcessState::Listening(sessions), Some(input)) = (&mut process_state.state, input)
            && let Some(session) = sessions.get_mut(&client)
        {
            session.pairing.handle(process_state.now, input);
        }
    }

    fn perform_backup_action(
        &mut self,
        process: usize,
        client: usize,
        action: BackupAction,
        outcome: StepOutcome,
    ) -> Option<BackupInput> {
        let lookup = match &action {
            BackupAction::LookUpClaim(identity) => Some(self.look_up_claim(identity)),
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
        let ProcessState::Listening(sessions) = &mut self.processes[process].state else { return None };
        let session = sessions.get_mut(&client)?;
        Some(match action {
            BackupAction::LookUpClaim(identity) => {
                let (found, secret) = lookup?;
                session.identity = Some(identity);
                session.secret = secret;
                BackupInput::ClaimLookedUp(Ok(found))
            }
            BackupAction::ComputeProof { identity, use_claim_secret } => {
                if !use_claim_secret {
                    session.secret = UNKNOWN_SECRET;
                }
                let nonce = [client as u8 + 100; 32];
                BackupInput::ProofComputed { nonce, proof: auth_tag(session.secret, 0, &identity, &nonce) }
            }
            BackupAction::VerifyProof(remote) => {
                let nonce = [client as u8 + 100; 32];
                let expected_proof =
                    session.identity.as_ref().map(|identity| auth_tag(session.secret, 1, identity, &nonce));
                BackupInput::ProofVerified(expected_proof == Some(remote))
            }
            BackupAction::RequestAdmission => {
                session.awaits_admission = true;
                return None;
            }
            BackupAction::OpenDisks => BackupInput::DisksOpened(Vec::new()),
            BackupAction::CheckCapacity(_) => BackupInput::CapacityChecked(Ok(())),
            BackupAction::StoreChunk => return None,
            BackupAction::Build => {
                session.machine_matches = outcome != StepOutcome::BitFlip;
                BackupInput::Built { ram_bytes: 1, read_only: Vec::new() }
            }
            BackupAction::AttachDevices => {
                session.attached = true;
                BackupInput::DevicesAttached
            }
            BackupAction::ComputeDigest => BackupInput::DigestComputed(Self::digest(session.machine_matches)),
            BackupAction::Send(_) | BackupAction::ApplyResync | BackupAction::StartBackup | BackupAction::Abort(_) => {
                return None;
            }
        })
    }

    /// Returns the claim at the backup's arbiter, and its secret.
    fn look_up_claim(&mut self, identity: &PeerIdentity) -> (ClaimLookup, u8) {
        let Ok(claim_record) = self.arbiter.get_claim(VM_NAME, identity.generation);
        let Ok(next_claim) = self.arbiter.get_claim(VM_NAME, identity.generation.next());
        let claim_record = claim_record.filter(|claim| !claim.is_tombstone());
        // A different arbiter can hold a claim with the same names, but its secret differs.
        let arbiter = if self.foreign_arbiter { [9; 16] } else { ARBITER_ID };
        let secret = claim_record.as_ref().map_or(UNKNOWN_SECRET, |claim| claim.secret.0[0]);
        let secret = if self.foreign_arbiter { UNKNOWN_SECRET } else { secret };
        (
            ClaimLookup {
                arbiter,
                holder: claim_record.map(|claim| claim.holder),
                is_superseded: next_claim.is_some(),
            },
            secret,
        )
    }

    fn send_to_client(&mut self, process: usize, client: usize, message: HandshakeMessage) -> Option<BackupInput> {
        let ProcessState::Listening(sessions) = &mut self.processes[process].state else { return None };
        let session = sessions.get(&client)?;
        let is_ready = matches!(message, HandshakeMessage::Ready(_));
        if is_ready && !session.attached {
            self.failure = Some(Failure::ReadyTooEarly);
        }
        if is_ready && !session.machine_matches {
            self.mismatched_primaries.insert(client);
        }
        let is_intruder = client == INTRUDER || self.foreign_arbiter;
        if is_intruder && !matches!(message, HandshakeMessage::Challenge { .. }) {
            self.failure = Some(Failure::LeakedToIntruder(message.name().into()));
        }
        self.enqueue(process, client, InFlight::Handshake(message));
        is_ready.then_some(BackupInput::Sent)
    }

    fn become_backup(&mut self, process: usize, client: usize) {
        let holder_name = self.processes.get(client).map(|_| self.holder_name(client)).unwrap_or_default();
        let process_state = &mut self.processes[process];
        let ProcessState::Listening(sessions) = &mut process_state.state else { return };
        let generation = sessions.get(&client).and_then(|session| session.identity.as_ref());
        let generation = generation.map_or(Generation(0), |identity| identity.generation);
        let others: Vec<_> = sessions.keys().copied().filter(|other| *other != client).collect();
        let backup = Backup::new(Self::protocol_config(), generation, process_state.now, peer_of(client));
        process_state.state = ProcessState::BackingUp(backup, client);
        process_state.holder = holder_name;
        process_state.backup = Some(client);
        for other in others {
            self.enqueue(process, other, InFlight::Handshake(HandshakeMessage::Refuse(BUSY_REASON.into())));
            self.enqueue(process, other, InFlight::Close);
        }
    }

    fn disconnect(&mut self, process: usize, client: usize) {
        if let ProcessState::Listening(sessions) = &mut self.processes[process].state {
            sessions.remove(&client);
        }
        self.enqueue(process, client, InFlight::Close);
        self.intruder_disconnected |= client == INTRUDER;
        if let Some(pipe) = self.pipes.get_mut(&(client, process)) {
            pipe.clear();
        }
    }
}

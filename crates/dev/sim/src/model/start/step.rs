//! Enumerates and applies the actions and faults of the startup model.
//!
//! A *claim* is a process's request to the arbiter (the store's primary-election interface) to become primary for a
//! generation (failover number).

use super::state::{ARBITER_ID, ExitReason, INTRUDER, InFlight, ProcessState, StartupState, VM_NAME};
use crate::fault::peer_of;
use pollux_arbiter::{Arbiter, Claim, Decision};
use pollux_protocol::pairing::{
    BackupInput, BackupPairing, HandshakeMessage, PeerIdentity, PrimaryInput, PrimaryPairing, WorkloadOffer,
};
use pollux_protocol::shutdown::{ExitKind, ReplicaRole, generation_to_retire};
use pollux_protocol::{Backup, BackupCommand, ClaimResult, HostTime, Primary, PrimaryCommand, Role};
use pollux_types::{Generation, Lsn};
use std::collections::VecDeque;

/// Outcome of an action.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum StepOutcome {
    /// The action succeeds.
    Success,
    /// The host operation fails.
    HostFailure,
    /// The arbiter is unreachable.
    Unreachable,
    /// The arbiter decides, but its response is lost.
    ResponseLost,
    /// The backup's machine is restored with a flipped bit.
    BitFlip,
}

/// A transition. The fields are process indices unless noted otherwise.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Action {
    /// A process performs its next action.
    Step(usize, StepOutcome),
    /// A backup performs the next action of its handshake with a client.
    StepSession(usize, usize, StepOutcome),
    /// A backup admits a client or rejects it as busy.
    Admit(usize, usize),
    /// A message from the first process reaches the second.
    Deliver(usize, usize),
    /// A deadline expires or a heartbeat is due.
    Tick(usize),
    /// The deadline of a backup's handshake with a client expires.
    TickSession(usize, usize),
    /// A process receives a stop request.
    Stop(usize),
    /// The VM powers off.
    PowerOff(usize),
    /// A process crashes.
    Crash(usize),
    /// The link between two processes fails.
    Cut(usize, usize),
    /// An unauthenticated peer sends the message with this index.
    Intruder(u8),
    /// A process is started again.
    Start(usize),
}

/// Number of different messages that an intruder can send.
const INTRUDER_MESSAGE_KINDS: u8 = 4;

impl StartupState {
    /// Appends all enabled actions to `actions`.
    pub fn actions(&self, actions: &mut Vec<Action>) {
        self.fault_free_actions(actions);
        let fault_free = actions.clone();
        for action in fault_free {
            let outcomes: &[StepOutcome] = match action {
                Action::Step(process, _) if self.contacts_arbiter(process) => {
                    &[StepOutcome::Unreachable, StepOutcome::ResponseLost]
                }
                Action::Step(..) | Action::StepSession(..) => &[StepOutcome::HostFailure, StepOutcome::BitFlip],
                _ => &[],
            };
            for outcome in outcomes {
                let budget_left = match outcome {
                    StepOutcome::Unreachable | StepOutcome::ResponseLost => self.budget.arbiter_failures,
                    StepOutcome::BitFlip if matches!(action, Action::StepSession(..)) => self.budget.bit_flips,
                    StepOutcome::HostFailure => self.budget.host_failures,
                    StepOutcome::Success | StepOutcome::BitFlip => 0,
                };
                match action {
                    Action::Step(process, _) if budget_left > 0 => actions.push(Action::Step(process, *outcome)),
                    Action::StepSession(process, client, _) if budget_left > 0 => {
                        actions.push(Action::StepSession(process, client, *outcome));
                    }
                    _ => {}
                }
            }
        }
        self.fault_actions(actions);
    }

    fn fault_actions(&self, actions: &mut Vec<Action>) {
        for (process, process_state) in self.processes.iter().enumerate() {
            let is_up = !matches!(process_state.state, ProcessState::Exited(_));
            if is_up && self.budget.crashes > 0 {
                actions.push(Action::Crash(process));
            }
            if self.budget.stops > 0
                && matches!(process_state.state, ProcessState::Starting(_) | ProcessState::Listening(_))
            {
                actions.push(Action::Stop(process));
            }
            if self.budget.ticks > 0 {
                self.tick_actions(process, actions);
            }
            // Includes a primary with a pending claim, which may have won without knowing it.
            let is_claiming = |primary: &Primary| primary.status().role == Role::Claiming;
            let can_power_off = matches!(&process_state.state, ProcessState::Running(primary) if is_primary(primary) || is_claiming(primary));
            let can_power_off = can_power_off && process_state.pending_claim.is_none();
            if can_power_off && self.budget.power_offs > 0 {
                actions.push(Action::PowerOff(process));
            }
            if !is_up && !process_state.is_backup && self.budget.starts > 0 {
                actions.push(Action::Start(process));
            }
        }
        if self.budget.cuts > 0 {
            let links = self.pipes.keys().filter(|(a, b)| a < b);
            actions.extend(links.map(|(a, b)| Action::Cut(*a, *b)));
        }
        if self.budget.intruder_messages > 0 {
            actions.extend((0..INTRUDER_MESSAGE_KINDS).map(Action::Intruder));
        }
    }

    pub(super) fn tick_actions(&self, process: usize, actions: &mut Vec<Action>) {
        match &self.processes[process].state {
            ProcessState::Starting(pairing) if primary_is_waiting(pairing) => actions.push(Action::Tick(process)),
            ProcessState::Running(_) | ProcessState::BackingUp(..) => actions.push(Action::Tick(process)),
            ProcessState::Listening(sessions) => actions.extend(
                sessions
                    .iter()
                    .filter(|(_, session)| backup_is_waiting(&session.pairing))
                    .map(|(client, _)| Action::TickSession(process, *client)),
            ),
            _ => {}
        }
    }

    /// Appends the enabled actions other than faults and timeouts.
    pub(super) fn fault_free_actions(&self, actions: &mut Vec<Action>) {
        for (process, process_state) in self.processes.iter().enumerate() {
            match &process_state.state {
                ProcessState::Starting(pairing) if pairing.clone().poll_action().is_some() => {
                    actions.push(Action::Step(process, StepOutcome::Success));
                }
                ProcessState::Retiring(_) => actions.push(Action::Step(process, StepOutcome::Success)),
                ProcessState::Running(_) | ProcessState::BackingUp(..) if process_state.pending_claim.is_some() => {
                    actions.push(Action::Step(process, StepOutcome::Success));
                }
                ProcessState::Listening(sessions) => {
                    for (client, session) in sessions {
                        if session.awaits_admission {
                            actions.push(Action::Admit(process, *client));
                        } else if session.pairing.clone().poll_action().is_some() {
                            actions.push(Action::StepSession(process, *client, StepOutcome::Success));
                        }
                    }
                }
                _ => {}
            }
        }
        let in_flight = self.pipes.iter().filter(|(_, pipe)| !pipe.is_empty()).map(|(link, _)| *link);
        actions
            .extend(in_flight.filter(|(from, to)| self.is_receiving(*from, *to)).map(|(f, t)| Action::Deliver(f, t)));
    }

    /// Returns whether `to` is reading. A handshake reads only while it waits for its peer.
    fn is_receiving(&self, from: usize, to: usize) -> bool {
        match self.processes.get(to).map(|process_state| &process_state.state) {
            Some(ProcessState::Starting(pairing)) => primary_is_waiting(pairing),
            Some(ProcessState::Listening(sessions)) => {
                sessions.get(&from).is_some_and(|session| backup_is_waiting(&session.pairing))
            }
            Some(_) => true,
            None => true,
        }
    }

    /// Returns whether the next action of the process is an arbiter request.
    fn contacts_arbiter(&self, process: usize) -> bool {
        use pollux_protocol::pairing::PrimaryAction;
        match &self.processes[process].state {
            ProcessState::Starting(pairing) => {
                matches!(pairing.clone().poll_action(), Some(PrimaryAction::Claim(_) | PrimaryAction::Retire(_)))
            }
            ProcessState::Retiring(_) => true,
            ProcessState::Running(_) | ProcessState::BackingUp(..) => true,
            _ => false,
        }
    }

    /// Applies `action`.
    pub fn apply_action(&mut self, action: Action) {
        match action {
            Action::Step(process, outcome) => {
                self.charge_budget(outcome);
                self.perform_next_action(process, outcome);
            }
            Action::StepSession(process, client, outcome) => {
                self.charge_budget(outcome);
                self.perform_next_session_action(process, client, outcome);
            }
            Action::Admit(process, client) => self.admit(process, client),
            Action::Deliver(from, to) => self.deliver(from, to),
            Action::Tick(process) => {
                self.budget.ticks = self.budget.ticks.saturating_sub(1);
                self.tick(process);
            }
            Action::TickSession(process, client) => {
                self.budget.ticks = self.budget.ticks.saturating_sub(1);
                self.tick_session(process, client);
            }
            Action::Stop(process) => {
                self.budget.stops -= 1;
                self.stop(process);
            }
            Action::PowerOff(process) => {
                self.budget.power_offs -= 1;
                self.power_off(process);
            }
            Action::Crash(process) => {
                self.budget.crashes -= 1;
                self.terminate(process, ExitReason::Crashed);
            }
            Action::Cut(a, b) => {
                self.budget.cuts -= 1;
                self.pipes.insert((a, b), VecDeque::from([InFlight::Close]));
                self.pipes.insert((b, a), VecDeque::from([InFlight::Close]));
            }
            Action::Intruder(message_index) => {
                self.budget.intruder_messages -= 1;
                self.send_as_intruder(message_index);
            }
            Action::Start(process) => {
                self.budget.starts -= 1;
                self.processes[process].incarnation += 1;
                self.pipes.retain(|(a, b), _| *a != process && *b != process);
                self.spawn_primary(process);
            }
        }
    }

    fn charge_budget(&mut self, outcome: StepOutcome) {
        match outcome {
            StepOutcome::Success => {}
            StepOutcome::HostFailure => self.budget.host_failures -= 1,
            StepOutcome::Unreachable | StepOutcome::ResponseLost => self.budget.arbiter_failures -= 1,
            StepOutcome::BitFlip => self.budget.bit_flips -= 1,
        }
    }

    /// Terminates a process. Its sent messages still arrive, followed by a close.
    pub(super) fn terminate(&mut self, process: usize, reason: ExitReason) {
        self.processes[process].state = ProcessState::Exited(reason);
        self.processes[process].pending_claim = None;
        for ((from, to), pipe) in &mut self.pipes {
            if *from == process {
                pipe.push_back(InFlight::Close);
            } else if *to == process {
                pipe.clear();
            }
        }
    }

    pub(super) fn enqueue(&mut self, from: usize, to: usize, message: InFlight) {
        if let Some(pipe) = self.pipes.get_mut(&(from, to))
            && pipe.back() != Some(&InFlight::Close)
        {
            pipe.push_back(message);
        }
    }

    fn deliver(&mut self, from: usize, to: usize) {
        let Some(message) = self.pipes.get_mut(&(from, to)).and_then(VecDeque::pop_front) else { return };
        if message == InFlight::Close {
            self.pipes.remove(&(from, to));
        }
        let Some(process_state) = self.processes.get_mut(to) else { return };
        let now = process_state.now;
        match (&mut process_state.state, message) {
            (ProcessState::Starting(pairing), message) => pairing.handle(
                now,
                match message {
                    InFlight::Handshake(handshake_message) => PrimaryInput::Received(handshake_message),
                    InFlight::Message(_) => PrimaryInput::Received(HandshakeMessage::Other("message")),
                    InFlight::Close => PrimaryInput::Failed,
                },
            ),
            (ProcessState::Listening(sessions), message) => {
                if let Some(session) = sessions.get_mut(&from) {
                    session.pairing.handle(
                        now,
                        match message {
                            InFlight::Handshake(handshake_message) => BackupInput::Received(handshake_message),
                            InFlight::Message(_) => BackupInput::Received(HandshakeMessage::Other("message")),
                            InFlight::Close => BackupInput::Failed,
                        },
                    );
                }
            }
            (ProcessState::Running(primary), InFlight::Message(message)) => {
                primary.handle_message(now, peer_of(from), message)
            }
            (ProcessState::Running(primary), _) => primary.handle_link_lost(now, peer_of(from)),
            (ProcessState::BackingUp(backup, peer), InFlight::Message(message)) if *peer == from => {
                backup.handle_message(now, peer_of(from), message);
            }
            (ProcessState::BackingUp(backup, peer), _) if *peer == from => backup.handle_link_lost(now, peer_of(from)),
            _ => {}
        }
        self.drive_replica(to);
    }

    fn tick(&mut self, process: usize) {
        let process_state = &mut self.processes[process];
        match &mut process_state.state {
            ProcessState::Starting(pairing) => {
                process_state.now = pairing.deadline().unwrap_or(process_state.now);
                pairing.handle(process_state.now, PrimaryInput::Tick);
            }
            ProcessState::Running(primary) => {
                process_state.now = HostTime(process_state.now.0 + 1);
                primary.handle_tick(process_state.now);
            }
            ProcessState::BackingUp(backup, _) => {
                process_state.now = HostTime(process_state.now.0 + 1);
                backup.handle_tick(process_state.now);
            }
            _ => {}
        }
        self.drive_replica(process);
    }

    fn tick_session(&mut self, process: usize, client: usize) {
        let ProcessState::Listening(sessions) = &mut self.processes[process].state else { return };
        if let Some(session) = sessions.get_mut(&client) {
            // In production each session has its own thread, so sessions time out independently.
            let now = session.pairing.deadline().unwrap_or_default();
            session.pairing.handle(now, BackupInput::Tick);
        }
    }

    fn stop(&mut self, process: usize) {
        let process_state = &mut self.processes[process];
        match &mut process_state.state {
            ProcessState::Starting(pairing) => pairing.handle(process_state.now, PrimaryInput::Stop),
            ProcessState::Listening(sessions) => {
                for session in sessions.values_mut() {
                    session.awaits_admission = false;
                    session.pairing.handle(process_state.now, BackupInput::Stop);
                }
            }
            _ => {}
        }
    }

    fn admit(&mut self, process: usize, client: usize) {
        let now = self.processes[process].now;
        let ProcessState::Listening(sessions) = &mut self.processes[process].state else { return };
        let has_other_client = sessions.iter().any(|(other, session)| *other != client && is_admitted(session));
        if let Some(session) = sessions.get_mut(&client) {
            session.awaits_admission = false;
            session.admitted = !has_other_client;
            session.pairing.handle(now, if has_other_client { BackupInput::Busy } else { BackupInput::Admitted });
        }
    }

    /// Powers the VM off, notifying first the backup and then the arbiter.
    fn power_off(&mut self, process: usize) {
        let process_state = &mut self.processes[process];
        let ProcessState::Running(primary) = &mut process_state.state else { return };
        let generation = primary.status().generation;
        primary.queue_goodbye();
        self.ended_generations.insert(generation);
        self.send_pending_messages(process);
        let role = ReplicaRole::Primary;
        match generation_to_retire(role, ExitKind::Clean, generation) {
            Some(generation) => self.processes[process].state = ProcessState::Retiring(generation),
            None => self.terminate(process, ExitReason::VmExited),
        }
    }

    /// Sends a running replica's messages and executes its commands.
    pub(super) fn drive_replica(&mut self, process: usize) {
        self.send_pending_messages(process);
        let name = self.holder_name(process);
        loop {
            let process_state = &mut self.processes[process];
            match &mut process_state.state {
                ProcessState::Running(primary) => match primary.poll_command() {
                    Some(PrimaryCommand::Claim(generation)) => process_state.pending_claim = Some(generation),
                    Some(PrimaryCommand::Halt(reason)) => self.terminate(process, ExitReason::Halted(reason)),
                    Some(_) => {}
                    None => return,
                },
                ProcessState::BackingUp(backup, _) => match drain_records(backup).poll_command() {
                    Some(BackupCommand::Claim(generation)) => process_state.pending_claim = Some(generation),
                    Some(BackupCommand::Halt(reason)) => self.terminate(process, ExitReason::Halted(reason)),
                    Some(BackupCommand::Joined(_) | BackupCommand::Retained(_) | BackupCommand::Follow { .. }) => {}
                    Some(BackupCommand::TakeOver { generation, .. }) => {
                        let settings = Self::protocol_config();
                        let now = process_state.now;
                        let primary = Primary::from_backup(backup, settings, generation, now, Lsn(1));
                        process_state.state = ProcessState::Running(primary);
                        process_state.holder.clone_from(&name);
                        self.ran_generations.insert(generation);
                    }
                    None => return,
                },
                _ => return,
            }
        }
    }

    fn send_pending_messages(&mut self, process: usize) {
        loop {
            let process_state = &mut self.processes[process];
            let message = match &mut process_state.state {
                ProcessState::Running(primary) => primary.poll_message(),
                ProcessState::BackingUp(backup, _) => backup.poll_message(),
                _ => return,
            };
            let Some((to, message)) = message else { return };
            self.enqueue(process, usize::from(to.0), InFlight::Message(message));
        }
    }

    /// Performs the arbiter's test-and-set and returns the result that the claimant sees.
    pub(super) fn submit_claim(&mut self, claim: &Claim, outcome: StepOutcome) -> ClaimResult {
        if outcome == StepOutcome::Unreachable {
            return ClaimResult::Unreachable;
        }
        let Ok(decision) = self.arbiter.claim(claim);
        match decision {
            _ if outcome == StepOutcome::ResponseLost => ClaimResult::Unreachable,
            Decision::Won => ClaimResult::Won,
            Decision::Lost { .. } => ClaimResult::Lost,
            Decision::WrongStore => ClaimResult::Unreachable,
        }
    }

    /// Writes a tombstone after `generation` to record that the VM has stopped, if the arbiter is reachable.
    pub(super) fn retire(&mut self, process: usize, generation: Generation, outcome: StepOutcome) {
        self.processes[process].retire_failed |= outcome == StepOutcome::Unreachable;
        if outcome != StepOutcome::Unreachable {
            let holder = self.holder_name(process);
            let Ok(_) = self.arbiter.retire(VM_NAME, generation, &holder);
        }
    }

    fn send_as_intruder(&mut self, message_index: u8) {
        let Some(to) = self.processes.iter().position(|process_state| process_state.is_backup) else { return };
        let now = self.processes[to].now;
        let ProcessState::Listening(sessions) = &mut self.processes[to].state else { return };
        sessions.entry(INTRUDER).or_insert_with(|| Self::new_session(now));
        self.pipes.entry((INTRUDER, to)).or_default();
        self.pipes.entry((to, INTRUDER)).or_default();
        let vm = VM_NAME.into();
        let generation = Generation(1);
        // Uses only public information: names, generation numbers and the arbiter ID.
        let holder = "p0-1".into();
        let nonce = [3; 32];
        let message = match message_index {
            0 => HandshakeMessage::Greet(PeerIdentity { vm, generation, arbiter: ARBITER_ID, holder, nonce }),
            1 => HandshakeMessage::Greet(PeerIdentity {
                vm,
                generation,
                arbiter: ARBITER_ID,
                holder: "p9-1".into(),
                nonce,
            }),
            2 => HandshakeMessage::Proof([0; 32]),
            _ => {
                let disks = Vec::new();
                let snapshot_bytes = 2;
                let ram_bytes = 1;
                let heartbeat_ns = 1;
                let failure_ns = 2;
                HandshakeMessage::Hello(WorkloadOffer {
                    vm,
                    generation,
                    ram_bytes,
                    disks,
                    heartbeat_ns,
                    failure_ns,
                    snapshot_bytes,
                    running: false,
                })
            }
        };
        self.enqueue(INTRUDER, to, InFlight::Handshake(message));
    }
}

/// Returns whether the primary believes that it runs the VM.
pub(super) fn is_primary(primary: &Primary) -> bool {
    matches!(primary.status().role, Role::Unprotected | Role::Primary)
}

/// Returns whether a primary's handshake is blocked on input.
pub(super) fn primary_is_waiting(pairing: &PrimaryPairing) -> bool {
    pairing.deadline().is_some() && pairing.clone().poll_action().is_none()
}

/// Returns whether a backup's handshake is blocked on input.
pub(super) fn backup_is_waiting(pairing: &BackupPairing) -> bool {
    pairing.deadline().is_some() && pairing.clone().poll_action().is_none()
}

fn is_admitted(session: &super::state::Session) -> bool {
    session.admitted
}

/// Discards the backup's log, which contains only heartbeats in this model.
fn drain_records(backup: &mut Backup) -> &mut Backup {
    while backup.pop_record().is_some() {}
    backup
}

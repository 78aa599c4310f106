//! Enumerates and applies the actions and faults of the startup model.

use super::world::{ARBITER, ExitReason, INTRUDER, ProcessState, Sent, VM, World};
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
    Fails,
    /// The arbiter is unreachable.
    Unreachable,
    /// The arbiter decides, but its verdict is lost.
    VerdictLost,
    /// The machine is built with a flipped bit.
    BitFlip,
}

/// A transition. The fields are process indices unless noted otherwise.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Action {
    /// A process performs its next action.
    Act(usize, StepOutcome),
    /// A backup performs the next action of its handshake with a client.
    Serve(usize, usize, StepOutcome),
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
    /// An intruder sends the message with this index.
    Intruder(u8),
    /// A process is started again.
    Start(usize),
}

/// Number of different messages that an intruder can send.
const INTRUDER_MESSAGE_KINDS: u8 = 4;

impl World {
    /// Appends all enabled actions to `actions`.
    pub fn actions(&self, actions: &mut Vec<Action>) {
        self.fault_free_actions(actions);
        let fault_free = actions.clone();
        for action in fault_free {
            let outcomes: &[StepOutcome] = match action {
                Action::Act(process, _) if self.contacts_arbiter(process) => {
                    &[StepOutcome::Unreachable, StepOutcome::VerdictLost]
                }
                Action::Act(..) | Action::Serve(..) => &[StepOutcome::Fails, StepOutcome::BitFlip],
                _ => &[],
            };
            for outcome in outcomes {
                let left = match outcome {
                    StepOutcome::Unreachable | StepOutcome::VerdictLost => self.budget.unreachable,
                    StepOutcome::BitFlip if matches!(action, Action::Serve(..)) => self.budget.bit_flips,
                    StepOutcome::Fails => self.budget.faults,
                    StepOutcome::Success | StepOutcome::BitFlip => 0,
                };
                match action {
                    Action::Act(process, _) if left > 0 => actions.push(Action::Act(process, *outcome)),
                    Action::Serve(process, client, _) if left > 0 => {
                        actions.push(Action::Serve(process, client, *outcome));
                    }
                    _ => {}
                }
            }
        }
        self.faults(actions);
    }

    fn faults(&self, actions: &mut Vec<Action>) {
        for (process, state) in self.procs.iter().enumerate() {
            let is_up = !matches!(state.state, ProcessState::ExitReason(_));
            if is_up && self.budget.crashes > 0 {
                actions.push(Action::Crash(process));
            }
            if self.budget.stops > 0 && matches!(state.state, ProcessState::Starting(_) | ProcessState::Listening(_)) {
                actions.push(Action::Stop(process));
            }
            if self.budget.ticks > 0 {
                self.ticks(process, actions);
            }
            // Includes a primary with a pending claim, which may have won without knowing it.
            let asks = |primary: &Primary| primary.status().role == Role::Claiming;
            let ends = matches!(&state.state, ProcessState::Running(primary) if is_running(primary) || asks(primary));
            let ends = ends && state.pending_claim.is_none();
            if ends && self.budget.power_offs > 0 {
                actions.push(Action::PowerOff(process));
            }
            if !is_up && !state.is_backup && self.budget.starts > 0 {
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

    pub(super) fn ticks(&self, process: usize, actions: &mut Vec<Action>) {
        match &self.procs[process].state {
            ProcessState::Starting(start) if primary_is_waiting(start) => actions.push(Action::Tick(process)),
            ProcessState::Running(_) | ProcessState::BackingUp(..) => actions.push(Action::Tick(process)),
            ProcessState::Listening(sessions) => actions.extend(
                sessions
                    .iter()
                    .filter(|(_, v)| backup_is_waiting(&v.start))
                    .map(|(i, _)| Action::TickSession(process, *i)),
            ),
            _ => {}
        }
    }

    /// Appends the enabled actions other than faults and timeouts.
    pub(super) fn fault_free_actions(&self, actions: &mut Vec<Action>) {
        for (process, state) in self.procs.iter().enumerate() {
            match &state.state {
                ProcessState::Starting(start) if start.clone().poll_action().is_some() => {
                    actions.push(Action::Act(process, StepOutcome::Success));
                }
                ProcessState::Retiring(_) => actions.push(Action::Act(process, StepOutcome::Success)),
                ProcessState::Running(_) | ProcessState::BackingUp(..) if state.pending_claim.is_some() => {
                    actions.push(Action::Act(process, StepOutcome::Success));
                }
                ProcessState::Listening(sessions) => {
                    for (client, session) in sessions {
                        if session.awaits_admission {
                            actions.push(Action::Admit(process, *client));
                        } else if session.start.clone().poll_action().is_some() {
                            actions.push(Action::Serve(process, *client, StepOutcome::Success));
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
        match self.procs.get(to).map(|state| &state.state) {
            Some(ProcessState::Starting(start)) => primary_is_waiting(start),
            Some(ProcessState::Listening(sessions)) => {
                sessions.get(&from).is_some_and(|session| backup_is_waiting(&session.start))
            }
            Some(_) => true,
            None => true,
        }
    }

    /// Returns whether the next action of the process is an arbiter request.
    fn contacts_arbiter(&self, process: usize) -> bool {
        use pollux_protocol::pairing::PrimaryAction;
        match &self.procs[process].state {
            ProcessState::Starting(start) => {
                matches!(start.clone().poll_action(), Some(PrimaryAction::Claim(_) | PrimaryAction::Retire(_)))
            }
            ProcessState::Retiring(_) => true,
            ProcessState::Running(_) | ProcessState::BackingUp(..) => true,
            _ => false,
        }
    }

    /// Applies `action`.
    pub fn apply_action(&mut self, action: Action) {
        match action {
            Action::Act(process, outcome) => {
                self.charge_budget(outcome);
                self.act(process, outcome);
            }
            Action::Serve(process, client, outcome) => {
                self.charge_budget(outcome);
                self.serve(process, client, outcome);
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
                self.pipes.insert((a, b), VecDeque::from([Sent::Close]));
                self.pipes.insert((b, a), VecDeque::from([Sent::Close]));
            }
            Action::Intruder(word) => {
                self.budget.intruder_messages -= 1;
                self.send_as_intruder(word);
            }
            Action::Start(process) => {
                self.budget.starts -= 1;
                self.procs[process].boot += 1;
                self.pipes.retain(|(a, b), _| *a != process && *b != process);
                self.start(process);
            }
        }
    }

    fn charge_budget(&mut self, outcome: StepOutcome) {
        match outcome {
            StepOutcome::Success => {}
            StepOutcome::Fails => self.budget.faults -= 1,
            StepOutcome::Unreachable | StepOutcome::VerdictLost => self.budget.unreachable -= 1,
            StepOutcome::BitFlip => self.budget.bit_flips -= 1,
        }
    }

    /// Terminates a process. Its sent messages still arrive, followed by a close.
    pub(super) fn terminate(&mut self, process: usize, reason: ExitReason) {
        self.procs[process].state = ProcessState::ExitReason(reason);
        self.procs[process].pending_claim = None;
        for ((from, to), pipe) in &mut self.pipes {
            if *from == process {
                pipe.push_back(Sent::Close);
            } else if *to == process {
                pipe.clear();
            }
        }
    }

    pub(super) fn enqueue(&mut self, from: usize, to: usize, message: Sent) {
        if let Some(pipe) = self.pipes.get_mut(&(from, to))
            && pipe.back() != Some(&Sent::Close)
        {
            pipe.push_back(message);
        }
    }

    fn deliver(&mut self, from: usize, to: usize) {
        let Some(message) = self.pipes.get_mut(&(from, to)).and_then(VecDeque::pop_front) else { return };
        if message == Sent::Close {
            self.pipes.remove(&(from, to));
        }
        let Some(state) = self.procs.get_mut(to) else { return };
        let now = state.now;
        match (&mut state.state, message) {
            (ProcessState::Starting(start), message) => start.handle(
                now,
                match message {
                    Sent::Handshake(word) => PrimaryInput::Received(word),
                    Sent::Message(_) => PrimaryInput::Received(HandshakeMessage::Other("message")),
                    Sent::Close => PrimaryInput::Failed,
                },
            ),
            (ProcessState::Listening(sessions), message) => {
                if let Some(session) = sessions.get_mut(&from) {
                    session.start.handle(
                        now,
                        match message {
                            Sent::Handshake(word) => BackupInput::Received(word),
                            Sent::Message(_) => BackupInput::Received(HandshakeMessage::Other("message")),
                            Sent::Close => BackupInput::Failed,
                        },
                    );
                }
            }
            (ProcessState::Running(primary), Sent::Message(message)) => {
                primary.handle_message(now, peer_of(from), message)
            }
            (ProcessState::Running(primary), _) => primary.handle_link_lost(now, peer_of(from)),
            (ProcessState::BackingUp(backup, peer), Sent::Message(message)) if *peer == from => {
                backup.handle_message(now, peer_of(from), message);
            }
            (ProcessState::BackingUp(backup, peer), _) if *peer == from => backup.handle_link_lost(now, peer_of(from)),
            _ => {}
        }
        self.pump(to);
    }

    fn tick(&mut self, process: usize) {
        let state = &mut self.procs[process];
        match &mut state.state {
            ProcessState::Starting(start) => {
                state.now = start.deadline().unwrap_or(state.now);
                start.handle(state.now, PrimaryInput::Tick);
            }
            ProcessState::Running(primary) => {
                state.now = HostTime(state.now.0 + 1);
                primary.handle_tick(state.now);
            }
            ProcessState::BackingUp(backup, _) => {
                state.now = HostTime(state.now.0 + 1);
                backup.handle_tick(state.now);
            }
            _ => {}
        }
        self.pump(process);
    }

    fn tick_session(&mut self, process: usize, client: usize) {
        let ProcessState::Listening(sessions) = &mut self.procs[process].state else { return };
        if let Some(session) = sessions.get_mut(&client) {
            // Each session has its own thread and an independent clock.
            let now = session.start.deadline().unwrap_or_default();
            session.start.handle(now, BackupInput::Tick);
        }
    }

    fn stop(&mut self, process: usize) {
        let state = &mut self.procs[process];
        match &mut state.state {
            ProcessState::Starting(start) => start.handle(state.now, PrimaryInput::Stop),
            ProcessState::Listening(sessions) => {
                sessions.values_mut().for_each(|session| {
                    session.awaits_admission = false;
                    session.start.handle(state.now, BackupInput::Stop);
                });
            }
            _ => {}
        }
    }

    fn admit(&mut self, process: usize, client: usize) {
        let now = self.procs[process].now;
        let ProcessState::Listening(sessions) = &mut self.procs[process].state else { return };
        let taken = sessions.iter().any(|(other, session)| *other != client && is_admitted(session));
        if let Some(session) = sessions.get_mut(&client) {
            (session.awaits_admission, session.admitted) = (false, !taken);
            session.start.handle(now, if taken { BackupInput::Busy } else { BackupInput::Admitted });
        }
    }

    /// Powers the VM off, notifying first the backup and then the arbiter.
    fn power_off(&mut self, process: usize) {
        let state = &mut self.procs[process];
        let ProcessState::Running(primary) = &mut state.state else { return };
        let own = primary.status().generation;
        primary.queue_goodbye();
        self.ended.insert(own);
        self.pump_messages(process);
        let part = ReplicaRole::Active;
        match generation_to_retire(part, ExitKind::Clean, own) {
            Some(own) => self.procs[process].state = ProcessState::Retiring(own),
            None => self.terminate(process, ExitReason::Ended),
        }
    }

    /// Sends a running replica's messages and executes its commands.
    pub(super) fn pump(&mut self, process: usize) {
        self.pump_messages(process);
        let name = self.name(process);
        loop {
            let state = &mut self.procs[process];
            match &mut state.state {
                ProcessState::Running(primary) => match primary.poll_command() {
                    Some(PrimaryCommand::Claim(generation)) => state.pending_claim = Some(generation),
                    Some(PrimaryCommand::Halt(reason)) => self.terminate(process, ExitReason::Halted(reason)),
                    Some(_) => {}
                    None => return,
                },
                ProcessState::BackingUp(backup, _) => match drain_records(backup).poll_command() {
                    Some(BackupCommand::Claim(generation)) => state.pending_claim = Some(generation),
                    Some(BackupCommand::Halt(reason)) => self.terminate(process, ExitReason::Halted(reason)),
                    Some(BackupCommand::Joined(_)) => {}
                    Some(BackupCommand::TakeOver { generation, .. }) => {
                        let (settings, now) = (Self::settings(), state.now);
                        let solo = Primary::from_backup(backup, settings, generation, now, Lsn(1));
                        state.state = ProcessState::Running(solo);
                        state.holder.clone_from(&name);
                        self.ran.insert(generation);
                    }
                    None => return,
                },
                _ => return,
            }
        }
    }

    fn pump_messages(&mut self, process: usize) {
        loop {
            let state = &mut self.procs[process];
            let message = match &mut state.state {
                ProcessState::Running(primary) => primary.poll_message(),
                ProcessState::BackingUp(backup, _) => backup.poll_message(),
                _ => return,
            };
            let Some((to, message)) = message else { return };
            self.enqueue(process, usize::from(to.0), Sent::Message(message));
        }
    }

    /// Performs the arbiter's test-and-set and returns the verdict that the claimant sees.
    pub(super) fn submit_claim(&mut self, claim: &Claim, outcome: StepOutcome) -> ClaimResult {
        if outcome == StepOutcome::Unreachable {
            return ClaimResult::Unreachable;
        }
        let Ok(decision) = self.ledger.claim(claim);
        match decision {
            _ if outcome == StepOutcome::VerdictLost => ClaimResult::Unreachable,
            Decision::Won => ClaimResult::Won,
            Decision::Lost { .. } => ClaimResult::Lost,
            Decision::WrongStore => ClaimResult::Unreachable,
        }
    }

    /// Writes the end marker after generation `own`, if the arbiter is reachable.
    pub(super) fn retire(&mut self, process: usize, own: Generation, outcome: StepOutcome) {
        self.procs[process].retire_failed |= outcome == StepOutcome::Unreachable;
        if outcome != StepOutcome::Unreachable {
            let holder = self.name(process);
            let Ok(_) = self.ledger.retire(VM, own, &holder);
        }
    }

    fn send_as_intruder(&mut self, word: u8) {
        let Some(to) = self.procs.iter().position(|state| state.is_backup) else { return };
        let now = self.procs[to].now;
        let ProcessState::Listening(sessions) = &mut self.procs[to].state else { return };
        sessions.entry(INTRUDER).or_insert_with(|| Self::new_session(now));
        self.pipes.entry((INTRUDER, to)).or_default();
        self.pipes.entry((to, INTRUDER)).or_default();
        let (vm, generation) = (VM.into(), Generation(1));
        // Uses only public information: names, generation numbers and the arbiter ID.
        let (holder, nonce) = ("p0-1".into(), [3; 32]);
        let message = match word {
            0 => HandshakeMessage::Greet(PeerIdentity { vm, generation, arbiter: ARBITER, holder, nonce }),
            1 => {
                HandshakeMessage::Greet(PeerIdentity { vm, generation, arbiter: ARBITER, holder: "p9-1".into(), nonce })
            }
            2 => HandshakeMessage::Proof([0; 32]),
            _ => {
                let (disks, snapshot_bytes) = (Vec::new(), 2);
                let (ram_bytes, heartbeat_ns, failure_ns) = (1, 1, 2);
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
        self.enqueue(INTRUDER, to, Sent::Handshake(message));
    }
}

/// Returns whether the primary believes that it runs the VM.
pub(super) fn is_running(primary: &Primary) -> bool {
    matches!(primary.status().role, Role::Unprotected | Role::Primary)
}

/// Returns whether a primary's handshake is blocked on input.
pub(super) fn primary_is_waiting(start: &PrimaryPairing) -> bool {
    start.deadline().is_some() && start.clone().poll_action().is_none()
}

/// Returns whether a backup's handshake is blocked on input.
pub(super) fn backup_is_waiting(start: &BackupPairing) -> bool {
    start.deadline().is_some() && start.clone().poll_action().is_none()
}

fn is_admitted(session: &super::world::Session) -> bool {
    session.admitted
}

/// Discards the backup's log, which contains only heartbeats in this model.
fn drain_records(backup: &mut Backup) -> &mut Backup {
    while backup.pop_record().is_some() {}
    backup
}

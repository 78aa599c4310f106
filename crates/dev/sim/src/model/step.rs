//! Applies actions: drives the production state machines as `pollux-replica` does, and moves messages between
//! them.
//!
//! Effects occur in the same order as in the replication loop: releases, then messages, then commands.
//! Releases and messages form a separate action, so that a crash, a pause or a complete takeover can occur
//! between a replica's input and its output.
//!
//! `actions` enumerates the actions and `properties` checks the results.

use super::actions::Action;
use super::bounds::{FAILURE_UNITS, NET_WAIT_UNITS, settings};
use super::toy::{self, SLICE_STEPS, ToyOutput};
use super::world::{DownReason, Failure, ProcessState, Unconfirmed, VM, World};
use crate::fault::{host_of, peer_of};
use pollux_arbiter::first_generation;
use pollux_protocol::{BackupCommand, ClaimResult, GoodbyeReason, Message, PeerId, Primary, PrimaryCommand, Role};
use pollux_types::{Generation, Icount, Lsn, RecordBody, VirtTime};
use std::sync::Arc;

/// Virtual time is constant in the model. Only lag control reads it.
pub(super) const NO_TIME: VirtTime = VirtTime(0);

impl World {
    /// Returns the state after `action`, or `None` if nothing changes.
    #[must_use]
    pub fn after(&self, action: Action) -> Option<Self> {
        let mut next = self.clone();
        next.apply(action).then_some(next)
    }

    fn apply(&mut self, action: Action) -> bool {
        match action {
            Action::Slice { host, input } => self.run_slice(host, input),
            Action::Effects { host } => {
                let acted = self.emit_effects(host, true);
                self.run_commands(host);
                return acted;
            }
            Action::Tick { host } => self.tick(host),
            Action::Deliver { wire, position: state } => {
                let wire = &mut self.wires[wire];
                if state > 0 {
                    self.budget.reorderings -= 1;
                    wire.damaged = true;
                }
                let (from, to, message) = (wire.from, wire.to, wire.messages.remove(state));
                self.deliver(from, to, (*message).clone());
            }
            Action::PartialDelivery { wire } => self.deliver_partial(wire),
            Action::Replay { host } => return self.replay(host),
            Action::Decide { host } => self.decide(host),
            Action::DeliverVerdict { host } => {
                if let Some((generation, verdict)) = self.hosts[host].pending_verdict.take() {
                    self.deliver_verdict(host, generation, verdict);
                }
            }
            Action::Start { host } => self.start(host),
            Action::CheckHolder { host } => self.check_holder(host),
            Action::Copy { host, to } => return self.copy(host, to),
            Action::Build { host } => self.build_joiner(host),
            Action::FeedJoiner { host } => self.flush(host),
            Action::Checkpoint { host } => return self.take_checkpoint(host),
            Action::ReplaceBackup { host } => self.update_primary(host, Primary::replace_backup),
            Action::Release { host } => {
                self.budget.releases -= 1;
                self.update_primary(host, Primary::dismiss_backup);
            }
            Action::Hang { host } => {
                self.budget.hangs -= 1;
                self.hosts[host].disk_hangs = true;
            }
            Action::LoseNetwork { host } => {
                self.budget.net_losses -= 1;
                let state = &mut self.hosts[host];
                state.has_network = false;
                let now = state.now();
                match &mut state.side {
                    ProcessState::Active(primary) => Arc::make_mut(primary).handle_network(now, false),
                    ProcessState::Standby(backup) => Arc::make_mut(backup).handle_network(now, false),
                    ProcessState::Starting { .. } | ProcessState::DownReason(_) => {}
                }
                self.run_commands(host);
            }
            Action::HandOver { host } => {
                if !self.hosts[host].wants_handover() {
                    self.budget.handovers -= 1;
                }
                self.hand_over(host);
            }
            Action::Leave { host } => {
                self.budget.leaves -= 1;
                if let ProcessState::Standby(backup) = &mut self.hosts[host].side {
                    Arc::make_mut(backup).leave();
                }
                self.run_commands(host);
            }
            fault => return self.apply_fault(fault),
        }
        true
    }

    /// Applies a fault action.
    fn apply_fault(&mut self, fault: Action) -> bool {
        match fault {
            Action::CrashBetween { host } => {
                if !self.emit_effects(host, false) {
                    return false;
                }
                self.crash(host);
            }
            Action::Crash { host } => self.crash(host),
            Action::LongPause { host } => {
                self.budget.long_pauses -= 1;
                let state = &mut self.hosts[host];
                state.clock += FAILURE_UNITS;
                state.paused = true;
            }
            Action::ShortPause { host } => {
                self.budget.short_pauses -= 1;
                let state = &mut self.hosts[host];
                state.clock += 1;
                state.paused = true;
            }
            Action::Duplicate { wire } => {
                self.budget.duplicates -= 1;
                let wire = &self.wires[wire];
                let (from, to, message) = (wire.from, wire.to, (*wire.messages[0]).clone());
                self.deliver(from, to, message);
            }
            Action::Lose { wire, at: state } => {
                self.budget.losses -= 1;
                self.wires[wire].damaged = true;
                self.wires[wire].messages.remove(state);
            }
            Action::Unreachable { host } => self.unreachable(host),
            Action::LinkLost { wire } => {
                let is_real_close = self.wires[wire].has_pending_close(&self.budget);
                self.budget.link_losses -= u8::from(!is_real_close);
                self.notify_link_lost(wire);
            }
            Action::AbortJoin { host } => {
                self.budget.crashes -= 1;
                self.abort_join(host);
            }
            Action::TickAll => {
                self.budget.global_ticks -= 1;
                self.tick_all();
            }
            Action::Cut { wire } => {
                self.budget.cuts -= 1;
                let wire = &mut self.wires[wire];
                wire.cut = true;
                wire.damaged |= !wire.messages.is_empty();
                wire.messages.clear();
            }
            Action::Restore { wire } => self.wires[wire].cut = false,
            _ => return false,
        }
        true
    }

    /// Runs one time slice, optionally preceded by an input.
    pub(super) fn run_slice(&mut self, host: usize, input: bool) {
        if input {
            self.budget.inputs -= 1;
        }
        let state = &mut self.hosts[host];
        let now = state.now();
        let ProcessState::Active(primary) = &mut state.side else { return };
        let primary = Arc::make_mut(primary);
        if input {
            let value = host as u8 + 1;
            primary.append_record(icount(state.toy.icount), RecordBody::Input(toy::to_input(value)));
            state.toy.apply_input(value);
        }
        for output_value in state.toy.run(state.toy.icount + SLICE_STEPS) {
            primary.hold_output(now, icount(output_value.icount), output_value.to_output());
        }
        primary.flush(now, icount(state.toy.icount), NO_TIME);
        self.run_commands(host);
    }

    /// Releases eligible outputs, then sends messages if `with_messages` is set. Returns whether anything
    /// happened.
    pub(super) fn emit_effects(&mut self, host: usize, with_messages: bool) -> bool {
        let now = self.hosts[host].now();
        let mut acted = false;
        while let ProcessState::Active(primary) = &mut self.hosts[host].side {
            let Some(output) = Arc::make_mut(primary).poll_release(now) else { break };
            acted = true;
            if let Some(output_value) = ToyOutput::from_output(&output) {
                self.observe_output(host, output_value);
            }
        }
        self.check_solo(host);
        self.queue_parts(host);
        if with_messages {
            while self.has_room(host) {
                let Some((peer, message)) = self.poll_message(host) else { break };
                let state = &mut self.hosts[host];
                if let Message::Handover { generation, .. } = &message {
                    // The host may have won the VM back in a later generation.
                    state.handed_over |= state.role().is_some_and(|(_, own)| own == *generation);
                }
                if let Message::Records { records, .. } = &message {
                    state.sent.extend(records.last().map(|newest| (newest.lsn.0, state.clock)));
                }
                self.send(host, host_of(peer), message);
                acted = true;
            }
        }
        acted
    }

    fn poll_message(&mut self, host: usize) -> Option<(PeerId, Message)> {
        match &mut self.hosts[host].side {
            ProcessState::Active(primary) => Arc::make_mut(primary).poll_message(),
            ProcessState::Standby(backup) => Arc::make_mut(backup).poll_message(),
            ProcessState::Starting { .. } | ProcessState::DownReason(_) => None,
        }
    }

    /// Records and checks an output released by `host`.
    fn observe_output(&mut self, host: usize, output_value: ToyOutput) {
        let state = &self.hosts[host];
        let Some((role, generation)) = state.role() else { return };
        let holder = self.holder(host);
        if role == Role::Claiming
            || role != Role::Unprotected && state.handed_over
            || role == Role::Primary && state.lease_expired()
        {
            self.failure.get_or_insert(Failure::ReleasedWithoutLease);
        }
        if self.budget.shared && self.hosts.iter().any(|other| other.is_active_after(generation)) {
            self.failure.get_or_insert(Failure::ReleasedAfterTakeover);
        }
        match self.owners.iter().find(|(owned, _)| *owned == generation) {
            Some((_, owner)) if *owner != holder => {
                self.failure.get_or_insert(Failure::TwoReleased(generation));
            }
            Some(_) => {}
            None => self.owners.push((generation, holder)),
        }
        match self.released_outputs.iter().find(|observed| observed.icount == output_value.icount) {
            Some(observed) if *observed != output_value => {
                self.failure.get_or_insert(Failure::Contradicted(output_value));
            }
            Some(_) => {}
            None => self.released_outputs.push(output_value),
        }
    }

    pub(super) fn hand_over(&mut self, host: usize) {
        let state = &mut self.hosts[host];
        let (now, toy) = (state.now(), icount(state.toy.icount));
        if let ProcessState::Active(primary) = &mut state.side {
            Arc::make_mut(primary).hand_over(now, toy, NO_TIME);
        }
        self.run_commands(host);
    }

    /// Advances all clocks by one unit, before any process reads its clock.
    pub(super) fn tick_all(&mut self) {
        for state in &mut self.hosts {
            state.clock += 1;
            state.paused |= state.is_up();
        }
    }

    pub(super) fn tick(&mut self, host: usize) {
        let state = &mut self.hosts[host];
        if !state.paused {
            state.clock += 1;
            self.budget.ticks[host] = self.budget.ticks[host].saturating_sub(1);
        }
        state.paused = false;
        let now = state.now();
        match &mut state.side {
            ProcessState::Active(primary) => Arc::make_mut(primary).handle_tick(now),
            ProcessState::Standby(backup) => Arc::make_mut(backup).handle_tick(now),
            ProcessState::Starting { .. } | ProcessState::DownReason(_) => {}
        }
        self.run_commands(host);
    }

    /// Delivers part of a message.
    fn deliver_partial(&mut self, wire: usize) {
        self.budget.partial_deliveries -= 1;
        let from = peer_of(self.wires[wire].from);
        let state = &mut self.hosts[self.wires[wire].to];
        let now = state.now();
        match &mut state.side {
            ProcessState::Active(primary) => Arc::make_mut(primary).handle_bytes(now, from),
            ProcessState::Standby(backup) => Arc::make_mut(backup).handle_bytes(now, from),
            ProcessState::Starting { .. } | ProcessState::DownReason(_) => {}
        }
    }

    pub(super) fn deliver(&mut self, from: usize, to: usize, message: Message) {
        let from = peer_of(from);
        let state = &mut self.hosts[to];
        state.handover_received |= matches!(message, Message::Handover { .. });
        if let Message::Goodbye { generation, reason: GoodbyeReason::Leaving } = &message {
            let has_claimed = state.pending_claim.is_some() || state.pending_verdict.is_some();
            state.released |= match state.role() {
                Some((Role::Backup, own)) => own == *generation,
                Some((Role::Claiming, own)) => own == *generation && state.must_delay_claim && !has_claimed,
                _ => false,
            };
        }
        let now = state.now();
        if let Message::Ack { generation, received, .. } = &message
            && state.role() == Some((Role::Primary, *generation))
        {
            let confirmed = state.sent.iter().take_while(|(lsn, _)| *lsn <= received.0).count();
            state.confirmed_at =
                state.sent.drain(..confirmed).next_back().map_or(state.confirmed_at, |(_, sent_at)| sent_at);
        }
        match &mut state.side {
            ProcessState::Active(primary) => Arc::make_mut(primary).handle_message(now, from, message),
            ProcessState::Standby(backup) => Arc::make_mut(backup).handle_message(now, from, message),
            ProcessState::Starting { .. } | ProcessState::DownReason(_) => {}
        }
        self.run_commands(to);
    }

    /// Runs the backup's machine to the next record and applies it.
    pub(super) fn replay(&mut self, host: usize) -> bool {
        let state = &mut self.hosts[host];
        let now = state.now();
        if state.disk_hangs {
            return false;
        }
        if self.install_checkpoint(host) {
            return true;
        }
        let state = &mut self.hosts[host];
        let ProcessState::Standby(backup) = &mut state.side else { return false };
        let Some(record) = backup.next_record().cloned() else { return false };
        let backup = Arc::make_mut(backup);
        let outputs = state.toy.run(u8::try_from(record.icount.0).unwrap_or(u8::MAX));
        state
            .unconfirmed
            .extend(outputs.into_iter().map(|output_value| Unconfirmed { covering: None, output: output_value }));
        match &record.body {
            RecordBody::Input(input) => {
                if let Some(value) = toy::from_input(input) {
                    state.toy.apply_input(value);
                }
            }
            RecordBody::OutputBarrier => {
                let uncovered = state.unconfirmed.iter_mut().filter(|output| output.covering.is_none());
                uncovered.for_each(|output| output.covering = Some(record.lsn));
            }
            _ => {}
        }
        backup.pop_record();
        let released = backup.released_lsn();
        state.unconfirmed.retain(|output| output.covering.is_none_or(|mark| mark > released));
        backup.handle_executed(now, icount(state.toy.icount), NO_TIME);
        self.run_commands(host);
        true
    }

    /// Decides a pending claim. The claimant may have crashed in the meantime.
    pub(super) fn decide(&mut self, host: usize) {
        if let Some(request) = self.hosts[host].pending_claim.take() {
            let verdict = self.grant(&request);
            let state = &mut self.hosts[host];
            if state.is_up() && state.boot == request.holder.boot {
                state.pending_verdict = Some((request.generation, verdict));
            }
        }
    }

    /// Loses the claim, routes it to another store, or loses the verdict.
    fn unreachable(&mut self, host: usize) {
        self.budget.unreachable -= 1;
        let state = &mut self.hosts[host];
        let request = state.pending_claim.take();
        let answered = state.pending_verdict.take().map(|(generation, _)| (generation, ClaimResult::Unreachable));
        let decided =
            answered.or_else(|| request.map(|request| (request.generation, self.grant_at_foreign_store(&request))));
        if let Some((generation, verdict)) = decided {
            self.deliver_verdict(host, generation, verdict);
        }
    }

    pub(super) fn deliver_verdict(&mut self, host: usize, generation: Generation, verdict: ClaimResult) {
        let state = &mut self.hosts[host];
        let now = state.now();
        match &mut state.side {
            ProcessState::Active(primary) => Arc::make_mut(primary).handle_claim_result(now, generation, verdict),
            ProcessState::Standby(backup) => Arc::make_mut(backup).handle_claim_result(now, generation, verdict),
            ProcessState::Starting { protected, .. } => {
                let protected = *protected;
                self.finish_start(host, generation, verdict, protected);
            }
            ProcessState::DownReason(_) => {}
        }
        self.run_commands(host);
    }

    /// Delivers the verdict on its first claim to a starting process.
    pub(super) fn finish_start(&mut self, host: usize, generation: Generation, verdict: ClaimResult, protected: bool) {
        let settings = settings(&self.budget);
        let has_other_owner =
            self.owners.iter().any(|(_, owner)| usize::from(owner.host) != host || owner.boot != self.hosts[host].boot);
        if let (ClaimResult::Won, true, Some(backup)) = (verdict, protected, self.hosts[host].peer) {
            self.backups.push(self.holder(backup));
        }
        let state = &mut self.hosts[host];
        state.confirmed_at = state.clock;
        state.side = match verdict {
            ClaimResult::Won if protected => {
                let backup = peer_of(state.peer.expect("a protected start has a backup"));
                ProcessState::Active(Arc::new(Primary::new_protected(settings, generation, state.now(), backup)))
            }
            ClaimResult::Won => {
                ProcessState::Active(Arc::new(Primary::new_unprotected(settings, generation, state.now(), Lsn(1))))
            }
            ClaimResult::Lost | ClaimResult::Unreachable => ProcessState::DownReason(DownReason::Refused),
        };
        if protected {
            self.log_strategy(host);
        }
        if verdict == ClaimResult::Won && has_other_owner {
            self.failure.get_or_insert(Failure::StartedTwice);
        }
    }

    /// Simulates a power failure. Messages from the host stay in flight; messages to it are dropped.
    fn crash(&mut self, host: usize) {
        self.budget.crashes -= 1;
        let state = &mut self.hosts[host];
        state.side = ProcessState::DownReason(DownReason::Crashed);
        (state.paused, state.handed_over, state.copied) = (false, false, None);
        state.unconfirmed.clear();
        state.pending_verdict = None;
        state.reset_lease();
        self.unlink(host);
    }

    /// Starts a process that boots the VM from reset.
    fn start(&mut self, host: usize) {
        self.budget.starts -= 1;
        let state = &mut self.hosts[host];
        state.boot += 1;
        state.primary_holder = None;
        state.toy = toy::ToyMachine::default();
        state.side = ProcessState::Starting { protected: false, found: None };
    }

    /// Checks whether the VM is free and claims it if so.
    pub(super) fn check_holder(&mut self, host: usize) {
        let free = first_generation(self.ledger.latest_claim(VM));
        let request = free.as_ref().ok().map(|generation| self.claim_request(host, *generation));
        let state = &mut self.hosts[host];
        let ProcessState::Starting { found, .. } = &mut state.side else { return };
        match free {
            Ok(generation) => (*found, state.pending_claim) = (Some(generation), request),
            Err(_) => state.side = ProcessState::DownReason(DownReason::Refused),
        }
    }

    /// Notifies the receiver on `wire` that the link is down.
    fn notify_link_lost(&mut self, wire: usize) {
        let wire = &mut self.wires[wire];
        wire.close();
        let (from, host) = (peer_of(wire.from), wire.to);
        let state = &mut self.hosts[host];
        let now = state.now();
        match &mut state.side {
            ProcessState::Active(primary) => Arc::make_mut(primary).handle_link_lost(now, from),
            ProcessState::Standby(backup) => Arc::make_mut(backup).handle_link_lost(now, from),
            ProcessState::Starting { .. } | ProcessState::DownReason(_) => {}
        }
        self.run_commands(host);
    }

    /// Updates whether a claim at this time would be too early.
    fn update_claim_delay(&mut self, host: usize) {
        let state = &mut self.hosts[host];
        let claims = matches!(state.role(), Some((Role::Claiming, _)));
        state.claims_since = claims.then(|| state.claims_since.unwrap_or(state.clock));
        let waited = state.claims_since.is_some_and(|since| state.clock - since >= NET_WAIT_UNITS);
        state.must_delay_claim = claims && !state.has_network && !waited && !state.handover_received;
    }

    /// Executes the protocol's pending commands.
    pub(super) fn run_commands(&mut self, host: usize) {
        self.update_claim_delay(host);
        if !matches!(self.hosts[host].role(), Some((Role::Primary, _))) {
            self.hosts[host].reset_lease();
        }
        loop {
            let state = &mut self.hosts[host];
            let halt = match &mut state.side {
                ProcessState::Active(primary) => match Arc::make_mut(primary).poll_command() {
                    None => return,
                    Some(PrimaryCommand::Claim(generation)) => {
                        self.submit_claim(host, generation);
                        continue;
                    }
                    Some(PrimaryCommand::BecameUnprotected { .. }) => {
                        state.handed_over = false;
                        continue;
                    }
                    Some(PrimaryCommand::Joined(backup)) => {
                        self.admit_backup(host, host_of(backup));
                        self.log_strategy(host);
                        continue;
                    }
                    Some(PrimaryCommand::JoinFailed(_)) => {
                        state.copied = None;
                        continue;
                    }
                    Some(PrimaryCommand::BackupLost | PrimaryCommand::BackupStalled) => continue,
                    Some(PrimaryCommand::Halt(reason)) => reason,
                },
                ProcessState::Standby(backup) => match Arc::make_mut(backup).poll_command() {
                    None => return,
                    Some(BackupCommand::Claim(generation)) => {
                        self.submit_claim(host, generation);
                        continue;
                    }
                    Some(BackupCommand::Joined(_)) => continue,
                    Some(BackupCommand::TakeOver { generation, next_lsn }) => {
                        self.take_over(host, generation, next_lsn);
                        continue;
                    }
                    Some(BackupCommand::Halt(reason)) => reason,
                },
                ProcessState::Starting { .. } | ProcessState::DownReason(_) => return,
            };
            // Send the final messages before the process exits.
            self.emit_effects(host, true);
            let state = &mut self.hosts[host];
            state.side = ProcessState::DownReason(DownReason::Halted(halt));
            (state.paused, state.handed_over, state.copied) = (false, false, None);
            state.unconfirmed.clear();
            self.unlink(host);
        }
    }

    /// Submits a claim and checks that it is allowed.
    fn submit_claim(&mut self, host: usize, generation: Generation) {
        self.hosts[host].pending_claim = Some(self.claim_request(host, generation));
        if self.hosts[host].must_delay_claim {
            self.failure.get_or_insert(Failure::ClaimedWithoutNetwork);
        }
        if self.hosts[host].released {
            self.failure.get_or_insert(Failure::ClaimedAfterRelease);
        }
        self.check_solo(host);
    }

    /// Takes over like `Standby::take_over`, repeating the outputs that may not have been released.
    fn take_over(&mut self, host: usize, generation: Generation, next_lsn: Lsn) {
        let settings = settings(&self.budget);
        let state = &mut self.hosts[host];
        let now = state.now();
        let ProcessState::Standby(backup) = &state.side else { return };
        let released = backup.released_lsn();
        let mut primary = Primary::from_backup(backup, settings, generation, now, next_lsn);
        for output in state.unconfirmed.drain(..) {
            if output.covering.is_none_or(|mark| mark > released) {
                primary.hold_output(now, icount(output.output.icount), output.output.to_output());
            }
        }
        primary.flush(now, icount(state.toy.icount), NO_TIME);
        state.side = ProcessState::Active(Arc::new(primary));
    }
}

pub(super) fn icount(steps: u8) -> Icount {
    Icount(u64::from(steps))
}

//! Applies the actions of the protocol model: drives the production state machines as `pollux-replication` does, and moves
//! messages between them.
//!
//! Effects occur in the same order as in the replication loop: outputs are released, then messages are sent, then
//! commands are executed. Outputs and messages form a separate action, so that a crash, a pause or a complete takeover
//! can occur between a replica's input and its output.
//!
//! A *claim* is a replica's request to the arbiter (the store's primary-election interface) to become primary for a
//! generation (failover number). `actions` enumerates the actions and `properties` checks the results.

use super::actions::Action;
use super::bounds::{FAILURE_TIMEOUT_UNITS, ISOLATED_CLAIM_DELAY_UNITS, protocol_config};
use super::state::{ClaimRequest, DownReason, Failure, ModelState, ProcessState, UnconfirmedOutput, VM_NAME};
use super::stub_machine::{self, SLICE_STEPS, StubOutput};
use crate::fault::{host_of, peer_of};
use pollux_arbiter::first_generation;
use pollux_protocol::{BackupCommand, ClaimResult, GoodbyeReason, Message, PeerId, Primary, PrimaryCommand, Role};
use pollux_types::{Generation, Icount, Lsn, RecordBody, VirtTime};
use std::sync::Arc;

/// Virtual time is constant in the model. Only the throttling by backup lag reads it.
pub(super) const NO_TIME: VirtTime = VirtTime(0);

impl ModelState {
    /// Returns the state after `action`, or `None` if nothing changes.
    #[must_use]
    pub fn next_state(&self, action: Action) -> Option<Self> {
        let mut next = self.clone();
        next.apply(action).then_some(next)
    }

    fn apply(&mut self, action: Action) -> bool {
        match action {
            Action::RunSlice { host, input } => self.run_slice(host, input),
            Action::EmitEffects { host } => {
                let acted = self.emit_effects(host, true);
                self.run_commands(host);
                return acted;
            }
            Action::Tick { host } => self.tick(host),
            Action::Deliver { wire, position } => {
                let wire = &mut self.wires[wire];
                if position > 0 {
                    self.budget.reorderings -= 1;
                    wire.has_gap = true;
                }
                let from = wire.from;
                let to = wire.to;
                let message = wire.messages.remove(position);
                self.deliver(from, to, (*message).clone());
            }
            Action::PartialDelivery { wire } => self.deliver_partial(wire),
            Action::Replay { host } => return self.replay(host),
            Action::DecideClaim { host } => self.decide_claim(host),
            Action::DeliverClaimResult { host } => {
                if let Some((generation, claim_result)) = self.hosts[host].pending_claim_result.take() {
                    self.deliver_claim_result(host, generation, claim_result);
                }
            }
            Action::Start { host } => self.start_process(host),
            Action::CheckHolder { host } => self.check_holder(host),
            Action::SnapshotForJoin { host, to } => return self.copy_machine(host, to),
            Action::BuildJoiningBackup { host } => self.build_joining_backup(host),
            Action::FlushToJoiningBackup { host } => self.flush_log(host),
            Action::Checkpoint { host } => return self.take_checkpoint(host),
            Action::ChangeStrategy { host } => return self.change_strategy(host),
            Action::ReplaceBackup { host } => self.dismiss_replaced_backup(host),
            Action::DismissBackup { host, backup } => {
                self.budget.dismissals -= 1;
                self.update_primary(host, |primary, now| primary.dismiss_backup(now, peer_of(backup)));
            }
            Action::LoseNetwork { host } => {
                self.budget.net_losses -= 1;
                let host_state = &mut self.hosts[host];
                host_state.has_network = false;
                let now = host_state.now();
                match &mut host_state.process {
                    ProcessState::Primary(primary) => Arc::make_mut(primary).handle_network(now, false),
                    ProcessState::Backup(backup) => Arc::make_mut(backup).handle_network(now, false),
                    ProcessState::Starting { .. } | ProcessState::Down(_) => {}
                }
                self.run_commands(host);
            }
            Action::HandOver { host } => {
                if !self.hosts[host].wants_handover() {
                    self.budget.handovers -= 1;
                }
                self.hand_over(host);
            }
            Action::RemoveBackup { host } => {
                self.budget.backup_removals -= 1;
                if let ProcessState::Backup(backup) = &mut self.hosts[host].process {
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
            Action::CrashAfterRelease { host } => {
                if !self.emit_effects(host, false) {
                    return false;
                }
                self.crash(host);
            }
            Action::Crash { host } => self.crash(host),
            Action::HangDisk { host } => {
                self.budget.disk_hangs -= 1;
                self.hosts[host].disk_hangs = true;
            }
            Action::LongPause { host } => {
                self.budget.long_pauses -= 1;
                let host_state = &mut self.hosts[host];
                host_state.clock += FAILURE_TIMEOUT_UNITS;
                host_state.paused = true;
            }
            Action::ShortPause { host } => {
                self.budget.short_pauses -= 1;
                let host_state = &mut self.hosts[host];
                host_state.clock += 1;
                host_state.paused = true;
            }
            Action::Duplicate { wire } => {
                self.budget.duplicates -= 1;
                let wire = &self.wires[wire];
                let from = wire.from;
                let to = wire.to;
                let message = (*wire.messages[0]).clone();
                self.deliver(from, to, message);
            }
            Action::Lose { wire, position } => {
                self.budget.message_losses -= 1;
                self.wires[wire].has_gap = true;
                self.wires[wire].messages.remove(position);
            }
            Action::ArbiterUnreachable { host } => self.fail_claim(host),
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
            Action::CutWire { wire } => {
                self.budget.cuts -= 1;
                let wire = &mut self.wires[wire];
                wire.cut = true;
                wire.has_gap |= !wire.messages.is_empty();
                wire.messages.clear();
            }
            Action::RestoreWire { wire } => self.wires[wire].cut = false,
            _ => return false,
        }
        true
    }

    /// Runs one time slice, optionally preceded by an input.
    pub(super) fn run_slice(&mut self, host: usize, input: bool) {
        if input {
            self.budget.inputs -= 1;
        }
        let host_state = &mut self.hosts[host];
        let now = host_state.now();
        let ProcessState::Primary(primary) = &mut host_state.process else { return };
        let primary = Arc::make_mut(primary);
        if input {
            let value = host as u8 + 1;
            primary.append_record(icount(host_state.machine.icount), RecordBody::Input(stub_machine::to_input(value)));
            host_state.machine.apply_input(value);
        }
        for stub_output in host_state.machine.run(host_state.machine.icount + SLICE_STEPS) {
            primary.hold_output(now, icount(stub_output.icount), stub_output.to_output());
        }
        primary.flush(now, icount(host_state.machine.icount), NO_TIME);
        self.run_commands(host);
    }

    /// Releases eligible outputs, then sends messages if `with_messages` is set. Returns whether anything
    /// happened.
    pub(super) fn emit_effects(&mut self, host: usize, with_messages: bool) -> bool {
        let now = self.hosts[host].now();
        let mut acted = false;
        while let ProcessState::Primary(primary) = &mut self.hosts[host].process {
            let Some(output) = Arc::make_mut(primary).poll_release(now) else { break };
            acted = true;
            if let Some(stub_output) = StubOutput::from_output(&output) {
                self.observe_output(host, stub_output);
            }
        }
        self.check_unprotected(host);
        self.queue_checkpoint_parts(host);
        if with_messages {
            while self.link_has_capacity(host) {
                let Some((peer, message)) = self.poll_message(host) else { break };
                let host_state = &mut self.hosts[host];
                if let Message::Handover { generation, .. } = &message {
                    // The host may have become primary again in a later generation.
                    host_state.handed_over |=
                        host_state.role().is_some_and(|(_, own_generation)| own_generation == *generation);
                }
                host_state.update_lease(host_of(peer), &message);
                self.send(host, host_of(peer), message);
                acted = true;
            }
        }
        acted
    }

    fn poll_message(&mut self, host: usize) -> Option<(PeerId, Message)> {
        match &mut self.hosts[host].process {
            ProcessState::Primary(primary) => Arc::make_mut(primary).poll_message(),
            ProcessState::Backup(backup) => Arc::make_mut(backup).poll_message(),
            ProcessState::Starting { .. } | ProcessState::Down(_) => None,
        }
    }

    /// Records and checks an output released by `host`.
    fn observe_output(&mut self, host: usize, stub_output: StubOutput) {
        let host_state = &self.hosts[host];
        let Some((role, generation)) = host_state.role() else { return };
        let holder = self.holder(host);
        if role == Role::Claiming
            || (role != Role::Unprotected && host_state.handed_over)
            || (role == Role::Primary && host_state.lease_expired())
        {
            self.failure.get_or_insert(Failure::ReleasedWithoutLease);
        }
        self.check_backups_have_log(host, &stub_output);
        if self.budget.shared_disk && self.hosts.iter().any(|other| other.is_active_after(generation)) {
            self.failure.get_or_insert(Failure::ReleasedAfterTakeover);
        }
        match self.releasers.iter().find(|(owner_generation, _)| *owner_generation == generation) {
            Some((_, owner)) if *owner != holder => {
                self.failure.get_or_insert(Failure::TwoPrimariesReleased(generation));
            }
            Some(_) => {}
            None => self.releasers.push((generation, holder)),
        }
        match self.released_outputs.iter().find(|observed| observed.icount == stub_output.icount) {
            Some(observed) if *observed != stub_output => {
                self.failure.get_or_insert(Failure::InconsistentOutput(stub_output));
            }
            Some(_) => {}
            None => self.released_outputs.push(stub_output),
        }
    }

    pub(super) fn hand_over(&mut self, host: usize) {
        let host_state = &mut self.hosts[host];
        let now = host_state.now();
        let position = icount(host_state.machine.icount);
        let backups = host_state.backup_hosts();
        let is_isolated = host_state.wants_handover();
        if let ProcessState::Primary(primary) = &mut host_state.process {
            Arc::make_mut(primary).hand_over(now, position, NO_TIME, None);
        }
        self.check_successor(host, &backups, is_isolated);
        self.run_commands(host);
    }

    /// Advances all clocks by one unit, before any process reads its clock.
    pub(super) fn tick_all(&mut self) {
        for host_state in &mut self.hosts {
            host_state.clock += 1;
            host_state.paused |= host_state.is_up();
        }
    }

    pub(super) fn tick(&mut self, host: usize) {
        let host_state = &mut self.hosts[host];
        if !host_state.paused {
            host_state.clock += 1;
            self.budget.ticks[host] = self.budget.ticks[host].saturating_sub(1);
        }
        host_state.paused = false;
        let now = host_state.now();
        match &mut host_state.process {
            ProcessState::Primary(primary) => Arc::make_mut(primary).handle_tick(now),
            ProcessState::Backup(backup) => Arc::make_mut(backup).handle_tick(now),
            ProcessState::Starting { .. } | ProcessState::Down(_) => {}
        }
        self.run_commands(host);
    }

    /// Delivers part of a message.
    fn deliver_partial(&mut self, wire: usize) {
        self.budget.partial_deliveries -= 1;
        let from = peer_of(self.wires[wire].from);
        let host_state = &mut self.hosts[self.wires[wire].to];
        let now = host_state.now();
        match &mut host_state.process {
            ProcessState::Primary(primary) => Arc::make_mut(primary).handle_sign_of_life(now, from),
            ProcessState::Backup(backup) => Arc::make_mut(backup).handle_sign_of_life(now, from),
            ProcessState::Starting { .. } | ProcessState::Down(_) => {}
        }
    }

    pub(super) fn deliver(&mut self, from: usize, to: usize, message: Message) {
        self.hosts[to].update_lease(from, &message);
        self.hosts[from].is_reported_isolated |= matches!(message, Message::Network { reachable: false, .. })
            && self.hosts[to].backup_hosts().contains(&from);
        let from = peer_of(from);
        let host_state = &mut self.hosts[to];
        host_state.handover_received |= matches!(message, Message::Handover { .. });
        if let Message::Goodbye { generation, reason: GoodbyeReason::Leaving } = &message {
            let has_claimed = host_state.pending_claim.is_some() || host_state.pending_claim_result.is_some();
            host_state.was_dismissed |= match host_state.role() {
                Some((Role::Backup, own_generation)) => own_generation == *generation,
                Some((Role::Claiming, own_generation)) => {
                    own_generation == *generation && host_state.must_delay_claim && !has_claimed
                }
                _ => false,
            };
        }
        let now = host_state.now();
        match &mut host_state.process {
            ProcessState::Primary(primary) => Arc::make_mut(primary).handle_message(now, from, message),
            ProcessState::Backup(backup) => Arc::make_mut(backup).handle_message(now, from, message),
            ProcessState::Starting { .. } | ProcessState::Down(_) => {}
        }
        self.run_commands(to);
    }

    /// Runs the backup's machine to the next log record and applies it.
    pub(super) fn replay(&mut self, host: usize) -> bool {
        let host_state = &mut self.hosts[host];
        let now = host_state.now();
        if host_state.disk_hangs {
            return false;
        }
        if self.install_checkpoint(host) {
            return true;
        }
        let host_state = &mut self.hosts[host];
        let ProcessState::Backup(backup) = &mut host_state.process else { return false };
        let Some(record) = backup.next_record().cloned() else { return false };
        let backup = Arc::make_mut(backup);
        let outputs = host_state.machine.run(u8::try_from(record.icount.0).unwrap_or(u8::MAX));
        host_state.unconfirmed.extend(
            outputs.into_iter().map(|stub_output| UnconfirmedOutput { barrier_lsn: None, output: stub_output }),
        );
        match &record.body {
            RecordBody::Input(input) => {
                if let Some(value) = stub_machine::from_input(input) {
                    host_state.machine.apply_input(value);
                }
            }
            RecordBody::OutputBarrier => {
                let uncovered = host_state.unconfirmed.iter_mut().filter(|output| output.barrier_lsn.is_none());
                for output in uncovered {
                    output.barrier_lsn = Some(record.lsn);
                }
            }
            _ => {}
        }
        backup.pop_record();
        let released = backup.released_lsn();
        host_state.unconfirmed.retain(|output| output.barrier_lsn.is_none_or(|barrier| barrier > released));
        backup.handle_executed(now, icount(host_state.machine.icount), NO_TIME);
        self.run_commands(host);
        true
    }

    /// Decides a pending claim. The claimant may have crashed in the meantime.
    pub(super) fn decide_claim(&mut self, host: usize) {
        if let Some(request) = self.hosts[host].pending_claim.take() {
            let claim_result = self.submit_to_arbiter(&request);
            let host_state = &mut self.hosts[host];
            if host_state.is_up() && host_state.incarnation == request.holder.incarnation {
                host_state.pending_claim_result = Some((request.generation, claim_result));
            }
        }
    }

    /// Loses the claim, routes it to another store, or loses the response.
    fn fail_claim(&mut self, host: usize) {
        self.budget.arbiter_failures -= 1;
        let host_state = &mut self.hosts[host];
        let request = host_state.pending_claim.take();
        let lost_result =
            host_state.pending_claim_result.take().map(|(generation, _)| (generation, ClaimResult::Unreachable));
        let result =
            lost_result.or_else(|| request.map(|request| (request.generation, self.submit_to_foreign_store(&request))));
        if let Some((generation, claim_result)) = result {
            self.deliver_claim_result(host, generation, claim_result);
        }
    }

    pub(super) fn deliver_claim_result(&mut self, host: usize, generation: Generation, claim_result: ClaimResult) {
        let host_state = &mut self.hosts[host];
        let now = host_state.now();
        match &mut host_state.process {
            ProcessState::Primary(primary) => Arc::make_mut(primary).handle_claim_result(now, generation, claim_result),
            ProcessState::Backup(backup) => Arc::make_mut(backup).handle_claim_result(now, generation, claim_result),
            ProcessState::Starting { has_backup, .. } => {
                let has_backup = *has_backup;
                self.finish_start(host, generation, claim_result, has_backup);
            }
            ProcessState::Down(_) => {}
        }
        self.run_commands(host);
    }

    /// Delivers the result of its first claim to a starting process.
    pub(super) fn finish_start(
        &mut self,
        host: usize,
        generation: Generation,
        claim_result: ClaimResult,
        has_backup: bool,
    ) {
        let config = protocol_config(&self.budget);
        let has_other_owner = self
            .releasers
            .iter()
            .any(|(_, owner)| usize::from(owner.host) != host || owner.incarnation != self.hosts[host].incarnation);
        if let (ClaimResult::Won, true, Some(backup)) = (claim_result, has_backup, self.hosts[host].peer) {
            self.admit_backup(host, backup);
        }
        let host_state = &mut self.hosts[host];
        host_state.process = match claim_result {
            ClaimResult::Won if has_backup => {
                let backup = peer_of(host_state.peer.expect("a protected start has a backup"));
                ProcessState::Primary(Arc::new(Primary::new_protected(config, generation, host_state.now(), backup)))
            }
            ClaimResult::Won => {
                ProcessState::Primary(Arc::new(Primary::new_unprotected(config, generation, host_state.now(), Lsn(1))))
            }
            _ => ProcessState::Down(DownReason::AlreadyRunning),
        };
        if has_backup {
            self.log_strategy(host);
        }
        if claim_result == ClaimResult::Won && has_other_owner {
            self.failure.get_or_insert(Failure::StartedTwice);
        }
    }

    /// Simulates a power failure. Messages from the host stay in flight; messages to it are dropped.
    fn crash(&mut self, host: usize) {
        self.budget.crashes -= 1;
        let host_state = &mut self.hosts[host];
        host_state.process = ProcessState::Down(DownReason::Crashed);
        host_state.paused = false;
        host_state.handed_over = false;
        host_state.machine_copy = None;
        host_state.unconfirmed.clear();
        host_state.pending_claim_result = None;
        host_state.leases.clear();
        self.close_links(host);
    }

    /// Starts a process that boots the VM from reset.
    fn start_process(&mut self, host: usize) {
        self.budget.starts -= 1;
        let host_state = &mut self.hosts[host];
        host_state.incarnation += 1;
        host_state.primary_holder = None;
        host_state.machine = stub_machine::StubMachine::default();
        host_state.process = ProcessState::Starting { has_backup: false, claimed_generation: None };
    }

    /// Checks whether the VM has a primary, and submits a claim if it has none.
    pub(super) fn check_holder(&mut self, host: usize) {
        let free_generation = first_generation(self.arbiter.latest_claim(VM_NAME));
        let holder = self.holder(host);
        // Like a real process, it names the holder that it has read as its predecessor.
        let primary = self.newest.map(|(_, newest_holder)| newest_holder);
        let host_state = &mut self.hosts[host];
        let ProcessState::Starting { claimed_generation, .. } = &mut host_state.process else { return };
        match free_generation {
            Ok(generation) => {
                *claimed_generation = Some(generation);
                host_state.pending_claim = Some(ClaimRequest { generation, holder, primary });
            }
            Err(_) => host_state.process = ProcessState::Down(DownReason::AlreadyRunning),
        }
    }

    /// Notifies the receiver on `wire` that the link is down.
    fn notify_link_lost(&mut self, wire: usize) {
        let wire = &mut self.wires[wire];
        wire.close();
        let from = peer_of(wire.from);
        let host = wire.to;
        let host_state = &mut self.hosts[host];
        let now = host_state.now();
        match &mut host_state.process {
            ProcessState::Primary(primary) => Arc::make_mut(primary).handle_link_lost(now, from),
            ProcessState::Backup(backup) => Arc::make_mut(backup).handle_link_lost(now, from),
            ProcessState::Starting { .. } | ProcessState::Down(_) => {}
        }
        self.run_commands(host);
    }

    /// Updates whether a claim at this time would be too early.
    fn update_claim_delay(&mut self, host: usize) {
        let host_state = &mut self.hosts[host];
        let is_claiming = matches!(host_state.role(), Some((Role::Claiming, _)));
        host_state.claiming_since = is_claiming.then(|| host_state.claiming_since.unwrap_or(host_state.clock));
        let waited =
            host_state.claiming_since.is_some_and(|since| host_state.clock - since >= ISOLATED_CLAIM_DELAY_UNITS);
        host_state.must_delay_claim =
            is_claiming && !host_state.has_network && !waited && !host_state.handover_received;
    }

    /// Executes the protocol's pending commands.
    pub(super) fn run_commands(&mut self, host: usize) {
        self.update_claim_delay(host);
        self.track_backups(host);
        loop {
            let host_state = &mut self.hosts[host];
            let halt = match &mut host_state.process {
                ProcessState::Primary(primary) => match Arc::make_mut(primary).poll_command() {
                    None => return,
                    Some(PrimaryCommand::Claim(generation)) => {
                        self.submit_claim(host, generation);
                        continue;
                    }
                    Some(PrimaryCommand::BecameUnprotected { .. } | PrimaryCommand::KeptBackups { .. }) => {
                        host_state.handed_over = false;
                        continue;
                    }
                    Some(PrimaryCommand::Joined(backup)) => {
                        self.admit_backup(host, host_of(backup));
                        self.log_strategy(host);
                        continue;
                    }
                    Some(PrimaryCommand::JoinFailed(_)) => {
                        host_state.machine_copy = None;
                        continue;
                    }
                    Some(PrimaryCommand::BackupLost | PrimaryCommand::BackupStalled) => continue,
                    Some(PrimaryCommand::ExpectSuccessor(_)) => unreachable!("the model has no exchange of roles"),
                    Some(PrimaryCommand::Halt(reason)) => reason,
                },
                ProcessState::Backup(backup) => match Arc::make_mut(backup).poll_command() {
                    None => return,
                    Some(BackupCommand::Claim(generation)) => {
                        self.submit_claim(host, generation);
                        continue;
                    }
                    Some(BackupCommand::Joined(_) | BackupCommand::Retained(_)) => continue,
                    Some(BackupCommand::Follow { .. }) => unreachable!("the model has no exchange of roles"),
                    Some(BackupCommand::TakeOver { generation, next_lsn }) => {
                        self.take_over(host, generation, next_lsn);
                        continue;
                    }
                    Some(BackupCommand::Halt(reason)) => reason,
                },
                ProcessState::Starting { .. } | ProcessState::Down(_) => return,
            };
            // Send the final messages before the process exits.
            self.emit_effects(host, true);
            let host_state = &mut self.hosts[host];
            host_state.process = ProcessState::Down(DownReason::Halted(halt));
            host_state.paused = false;
            host_state.handed_over = false;
            host_state.machine_copy = None;
            host_state.unconfirmed.clear();
            self.close_links(host);
        }
    }

    /// Submits a claim and checks that it is allowed.
    fn submit_claim(&mut self, host: usize, generation: Generation) {
        self.hosts[host].pending_claim = Some(self.claim_request(host, generation));
        self.track_submitted_claim(host);
        if self.hosts[host].must_delay_claim {
            self.failure.get_or_insert(Failure::ClaimedWithoutNetwork);
        }
        if self.hosts[host].was_dismissed {
            self.failure.get_or_insert(Failure::ClaimedAfterDismissal);
        }
        self.check_unprotected(host);
    }

    /// Takes over like `BackupLoop::take_over`, repeating the outputs that may not have been released.
    fn take_over(&mut self, host: usize, generation: Generation, next_lsn: Lsn) {
        let config = protocol_config(&self.budget);
        let host_state = &mut self.hosts[host];
        let now = host_state.now();
        let ProcessState::Backup(backup) = &host_state.process else { return };
        let released = backup.released_lsn();
        let mut primary = Primary::from_backup(backup, config, generation, now, next_lsn);
        for output in host_state.unconfirmed.drain(..) {
            if output.barrier_lsn.is_none_or(|barrier| barrier > released) {
                primary.hold_output(now, icount(output.output.icount), output.output.to_output());
            }
        }
        primary.flush(now, icount(host_state.machine.icount), NO_TIME);
        host_state.process = ProcessState::Primary(Arc::new(primary));
    }
}

pub(super) fn icount(steps: u8) -> Icount {
    Icount(u64::from(steps))
}

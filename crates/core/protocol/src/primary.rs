//! The primary's state machine: logs inputs, holds outputs until the backup has acknowledged the log, and handles the
//! loss of the backup.
//!
//! ```text
//!  Unprotected ── a new backup has caught up (joined) ──► Primary
//!
//!  Primary ── backup timed out or stalled, link lost, goodbye, ──────► Claiming ── Won ──► Unprotected
//!     │ │     newer generation seen, backup dismissed                     ▲   │ Lost
//!     │ └── handover requested ──► HandingOver ── timeout, link lost, ────┘   ▼
//!     │                                           backup has taken over     Halted
//!     └── workload exited (also in Unprotected and Claiming) ───────────────►
//! ```
//!
//! If another backup remains, `Won` leads back to `Primary`. After an [exchange](crate::exchange), this replica
//! continues as a [`crate::Backup`] instead of halting.
//!
//! To continue without a backup, the primary must *claim* the next generation (failover number) from the arbiter, the
//! shared store's election interface. An LSN is a log sequence number, and an icount is the number of steps
//! (instructions or syscalls) that the machine has executed. An *output barrier* is the record that the backup must
//! acknowledge before earlier outputs are released. The *lease* is the period in which the backup cannot have taken
//! over.
//!
//! Invariants: every input enters through [`Primary::append_record`] and gets the next LSN. Every output leaves through
//! the [`OutputGate`]. While the primary claims or hands over, no output is released until the arbiter has decided.
//!
//! See `joining` for adding a backup, `backups` for dropping one, `peer` for per-backup state, `claim` for arbiter
//! requests, `failure_detector` for timeouts and `lag` for throttling.

mod backups;
mod checkpoints;
mod command;
mod handover;
mod joining;
mod log_limiter;
mod network;
mod remus;
mod replay;
mod status;

use self::backups::DroppedBackup;
pub use self::backups::MAX_BACKUPS;
use self::checkpoints::CheckpointState;
use self::command::MAX_COMMANDS;
pub use self::command::PrimaryCommand;
use self::handover::PendingHandover;
use self::joining::JoiningBackup;
pub use self::log_limiter::JoinLogStatus;
use self::network::NetworkState;
pub use self::remus::Recipients;
use crate::claim::{ClaimOutcome, PendingClaim};
use crate::exchange::Successor;
use crate::hold_stats::HoldStats;
use crate::lag::LagController;
use crate::output_gate::OutputGate;
use crate::peer::{Peer, PeerId, Retention};
use crate::timer::Timer;
use crate::types::{
    ClaimResult, GoodbyeReason, HaltReason, HostTime, JoinFailure, Message, ProtocolConfig, output_buffer_bytes,
    record_buffer_bytes,
};
use alloc::collections::{BTreeSet, VecDeque};
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};
use core::time::Duration;
use pollux_types::{Generation, Icount, Lsn, Output, Record, RecordBody, VirtTime};

/// Maximum number of held outputs. The workload pauses above this limit.
pub const MAX_HELD_OUTPUTS: usize = 65_536;
/// Maximum total size of held outputs in bytes. The workload pauses above this limit.
pub const MAX_HELD_BYTES: u64 = 256 << 20;

#[derive(Clone, Hash, Debug)]
enum State {
    Unprotected,
    Primary,
    /// Waiting for a backup to take over.
    HandingOver(PendingHandover),
    Claiming(PendingClaim),
    Halted,
}

/// An event that can trigger a state transition.
enum Trigger {
    /// A backup has been dropped.
    BackupGone(HostTime),
    /// The wait for the backup is over, and the arbiter must tell whether it took over.
    HandoverWaitEnded(HostTime),
    /// The arbiter granted the next generation to this replica.
    Won(HostTime),
    /// The arbiter granted the next generation to another replica.
    Lost,
    /// The workload exited cleanly.
    WorkloadExited,
}

/// An output and the time at which it entered the gate.
#[derive(Clone, Debug)]
struct HeldOutput {
    output: Output,
    held_since: HostTime,
}

impl Hash for HeldOutput {
    /// Ignores `held_since`, which is used only for statistics.
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.output.hash(hasher);
    }
}

/// The state machine of a primary, with or without a backup.
///
/// Report external events with `handle_*`, and the machine's activity with [`Primary::append_record`],
/// [`Primary::hold_output`] and [`Primary::flush`]. After every input, poll releases, then messages, then commands,
/// until each returns `None`.
#[derive(Clone, Hash, Debug)]
pub struct Primary {
    config: ProtocolConfig,
    state: State,
    generation: Generation,
    /// LSN of the newest record.
    lsn: Lsn,
    /// Icount of the newest record or held output.
    icount: Icount,
    /// The newest record that every backup has acknowledged.
    acked_lsn: Lsn,
    gate: OutputGate<HeldOutput>,
    held_bytes: u64,
    unsent: Vec<Record>,
    /// The backups that receive the log, oldest first.
    peers: Vec<Peer>,
    /// The backups that no longer receive the log, but may still win the next generation.
    dropped: Vec<DroppedBackup>,
    joining: Option<JoiningBackup>,
    /// Peers that need a Heartbeat message: a joining backup, or a stale replica that must learn the current
    /// generation.
    heartbeats_due: BTreeSet<PeerId>,
    progress_at: HostTime,
    progress_icount: Icount,
    /// Icount and LSN of the last output barrier for which the workload itself had to wait.
    awaited_barrier: (Icount, Lsn),
    /// Whether this replica has handed over and has not won the primary role back.
    handed_over: bool,
    /// The backup that has offered to count this replica in the next generation.
    successor: Option<Successor>,
    checkpoints: CheckpointState,
    network: NetworkState,
    lag: LagController,
    lag_steps: u64,
    hold_stats: HoldStats,
    messages: VecDeque<(PeerId, Message)>,
    commands: VecDeque<PrimaryCommand>,
}

impl Primary {
    /// Creates an unprotected primary whose next record gets `next_lsn`.
    #[must_use]
    pub fn new_unprotected(config: ProtocolConfig, generation: Generation, now: HostTime, next_lsn: Lsn) -> Self {
        Self::new(config, generation, now, next_lsn, State::Unprotected)
    }

    /// Creates a primary whose backup has the same machine state. The log starts at LSN 1.
    #[must_use]
    pub fn new_protected(config: ProtocolConfig, generation: Generation, now: HostTime, backup: PeerId) -> Self {
        let peer = Peer::new(backup, &config, now, Lsn(0));
        Self { peers: [peer].into(), ..Self::new(config, generation, now, Lsn(1), State::Primary) }
    }

    fn new(config: ProtocolConfig, generation: Generation, now: HostTime, next_lsn: Lsn, state: State) -> Self {
        let lsn = Lsn(next_lsn.0.saturating_sub(1));
        Self {
            lag: LagController::new(config.lag_target),
            config,
            state,
            generation,
            lsn,
            icount: Icount(0),
            acked_lsn: lsn,
            gate: OutputGate::default(),
            held_bytes: 0,
            unsent: Vec::new(),
            peers: Vec::new(),
            dropped: Vec::new(),
            joining: None,
            heartbeats_due: BTreeSet::new(),
            progress_at: now,
            progress_icount: Icount(0),
            awaited_barrier: (Icount(0), Lsn(0)),
            handed_over: false,
            successor: None,
            checkpoints: CheckpointState::default(),
            network: NetworkState::new(now),
            lag_steps: 0,
            hold_stats: HoldStats::default(),
            messages: VecDeque::new(),
            commands: VecDeque::new(),
        }
    }

    /// Handles a message from another replica.
    pub fn handle_message(&mut self, now: HostTime, from: PeerId, message: Message) {
        let is_from_retained = self.peers.iter().any(|peer| peer.id == from && peer.was_retained);
        if self.confirms_takeover(from, &message) {
            self.step_down();
        } else if message.generation() > self.generation {
            self.handle_newer_generation(now, from);
        } else if self.is_joining_peer(from) && matches!(message, Message::CheckpointAck { .. }) {
            // It is not repeated in the next generation.
            self.handle_joining_message(now, &message);
        } else if message.generation() < self.generation && !is_from_retained {
            self.handle_stale_message(from, &message);
        } else if self.is_joining_peer(from) {
            self.handle_joining_message(now, &message);
        } else if matches!(message, Message::Goodbye { .. }) {
            self.handle_backup_gone(now, from);
        } else if let Message::ExchangeOffer { successor, counts_other, .. } = message {
            self.handle_exchange_offer(Successor { id: from, identity: successor }, counts_other);
        } else if matches!(message, Message::Following { .. }) {
            self.stop_awaiting_follower(from);
        } else {
            self.handle_backup_message(now, from, &message);
        }
        self.check_invariants();
    }

    fn handle_backup_message(&mut self, now: HostTime, from: PeerId, message: &Message) {
        let Some(peer) = find_peer(&mut self.peers, from) else { return };
        peer.handle_received(now);
        match *message {
            Message::Ack { received, executed, icount, time, buffered_bytes, .. } => {
                peer.handle_position(icount, time, buffered_bytes);
                if peer.handle_ack(now, received, executed) {
                    self.update_acked();
                    self.finish_checkpoint_if_installed();
                } else {
                    self.handle_backup_gone(now, from);
                }
            }
            Message::Network { reachable, .. } => peer.has_network = reachable,
            Message::DiskLatency { request_ns, .. } => peer.replay.set_request_time(Duration::from_nanos(request_ns)),
            Message::Computing { .. } => peer.handle_computing(),
            Message::Retain { generation } if generation == self.generation && peer.retention != Retention::None => {
                peer.retention = Retention::Confirmed;
                self.claim_if_due(now);
            }
            // Stop trusting a backup that acknowledges parts that were never sent.
            Message::CheckpointAck { parts, .. } if !peer.handle_checkpoint_ack(parts) => {
                self.handle_backup_gone(now, from);
            }
            Message::CheckpointAck { .. } => self.commit_if_received(),
            Message::Retain { .. }
            | Message::Goodbye { .. }
            | Message::Heartbeat { .. }
            | Message::Checkpoint { .. }
            | Message::Records { .. }
            | Message::Joined { .. }
            | Message::ExchangeRequest { .. }
            | Message::ExchangeOffer { .. }
            | Message::Follow { .. }
            | Message::Following { .. }
            | Message::Handover { .. } => {}
        }
    }

    /// Handles a keepalive or a part of a message from a backup.
    pub fn handle_sign_of_life(&mut self, now: HostTime, from: PeerId) {
        let joining_peer = self.joining.as_mut().and_then(|joining| joining.peer.as_mut());
        if let Some(peer) = self.peers.iter_mut().chain(joining_peer).find(|peer| peer.id == from) {
            peer.handle_sign_of_life(now);
        }
        self.check_invariants();
    }

    /// Ignores a message from an older generation, but tells a stale primary the current generation.
    fn handle_stale_message(&mut self, from: PeerId, message: &Message) {
        if matches!(message, Message::Records { .. }) && !matches!(self.state, State::Halted) {
            self.heartbeats_due.insert(from);
        }
    }

    /// Advances the gate to the lowest LSN that all backups have acknowledged.
    fn update_acked(&mut self) {
        let acked = self.peers.iter().map(|peer| peer.acked_lsn).min();
        self.acked_lsn = self.acked_lsn.max(acked.unwrap_or(self.acked_lsn));
        self.gate.ack(self.recoverable_lsn());
    }

    /// Handles the permanent loss of the link to a backup.
    pub fn handle_link_lost(&mut self, now: HostTime, from: PeerId) {
        if self.is_joining_peer(from) {
            self.drop_joining_backup(JoinFailure::LinkLost);
        }
        self.handle_backup_gone(now, from);
        self.check_invariants();
    }

    /// Handles the arbiter's response to a claim.
    pub fn handle_claim_result(&mut self, now: HostTime, generation: Generation, result: ClaimResult) {
        let State::Claiming(claim) = &mut self.state else { return };
        match claim.handle_result(now, generation, result) {
            Some(ClaimOutcome::Won) => self.transition(Trigger::Won(now)),
            Some(ClaimOutcome::Lost) if result == ClaimResult::LostToSuccessor && self.successor.is_some() => {
                self.step_down();
            }
            Some(ClaimOutcome::Lost) => self.transition(Trigger::Lost),
            None => {}
        }
        self.check_invariants();
    }

    /// Advances the timers. Call this before passing in received messages, so that a process that was
    /// suspended detects the pause first.
    pub fn handle_tick(&mut self, now: HostTime) {
        for peer in self.peers.iter_mut() {
            peer.handle_tick(now);
        }
        self.tick_joining_backup(now);
        self.drop_failed_backups(now);
        let timers = self.timers();
        if timers.is_expired(Timer::Heartbeat, now) {
            self.write_heartbeat(now);
        }
        match &self.state {
            // If the backup does not take over in time, try to win the primary role back.
            State::HandingOver(_) if timers.is_expired(Timer::Handover, now) => {
                self.transition(Trigger::HandoverWaitEnded(now));
            }
            State::Claiming(_) => self.claim_if_due(now),
            State::Primary | State::HandingOver(_) | State::Unprotected | State::Halted => {}
        }
        self.check_invariants();
    }

    /// Sends a Progress record as the heartbeat, so that its acknowledgement renews the lease.
    fn write_heartbeat(&mut self, now: HostTime) {
        if self.handed_over {
            // The successor continues the log after its last record.
            return self.queue_for_all(now, Message::Heartbeat { generation: self.generation });
        }
        self.append_record(self.icount, RecordBody::Progress);
        self.send_records(now, self.icount);
    }

    /// Performs all state transitions. Ignores a trigger that does not apply to the current state.
    fn transition(&mut self, trigger: Trigger) {
        match (&self.state, trigger) {
            (State::Primary, Trigger::BackupGone(now)) => self.handle_backup_lost(now),
            (State::Claiming(_), Trigger::BackupGone(now)) => {
                self.commands.push_back(PrimaryCommand::BackupLost);
                self.claim_if_due(now);
            }
            (State::HandingOver(_), Trigger::HandoverWaitEnded(now)) => self.start_claim(now),
            (State::Claiming(_), Trigger::Won(now)) => self.enter_next_generation(now),
            // The loser of a claim must halt.
            (State::Claiming(_), Trigger::Lost) if self.handed_over => {
                self.halt(HaltReason::HandedOver(self.generation.next()));
            }
            (State::Claiming(_), Trigger::Lost) => self.halt(HaltReason::LostClaim(self.generation.next())),
            (State::Primary | State::Claiming(_), Trigger::WorkloadExited) => {
                self.drop_joining_backup(JoinFailure::Ended);
                let generation = self.generation;
                let reason = GoodbyeReason::Ended;
                self.remove_peers(|_| true);
                let goodbye = |backup: &DroppedBackup| (backup.id, Message::Goodbye { generation, reason });
                self.messages.extend(self.dropped.iter().map(goodbye));
                self.state = State::Halted;
            }
            (State::Unprotected, Trigger::WorkloadExited) => {
                self.drop_joining_backup(JoinFailure::Ended);
                self.state = State::Halted;
            }
            (
                State::Unprotected | State::Primary | State::HandingOver(_) | State::Halted,
                Trigger::Won(_) | Trigger::Lost,
            )
            | (State::Unprotected | State::HandingOver(_) | State::Halted, Trigger::BackupGone(_))
            | (
                State::Unprotected | State::Primary | State::Claiming(_) | State::Halted,
                Trigger::HandoverWaitEnded(_),
            )
            | (State::HandingOver(_) | State::Halted, Trigger::WorkloadExited) => {}
        }
    }

    /// Reports the lost backup and starts a claim. No output is released until the claim is won.
    fn handle_backup_lost(&mut self, now: HostTime) {
        self.commands.push_back(PrimaryCommand::BackupLost);
        self.start_claim(now);
    }

    fn start_claim(&mut self, now: HostTime) {
        let next = self.generation.next();
        self.state = State::Claiming(PendingClaim::new(&self.config, now, next, self.network.reachable));
        self.heartbeats_due.clear();
        self.retain_backups(now);
        self.claim_if_due(now);
    }

    fn claim_if_due(&mut self, now: HostTime) {
        if !self.is_retention_confirmed() {
            return;
        }
        let State::Claiming(claim) = &mut self.state else { return };
        if let Some(claim) = claim.poll_request(now).map(PrimaryCommand::Claim)
            && !self.commands.contains(&claim)
        {
            self.commands.push_back(claim);
        }
    }

    /// Makes all currently held outputs releasable, because there is no backup to wait for. Later outputs need another
    /// call.
    fn open_gate(&mut self) {
        self.gate.assign_barrier(self.lsn);
        self.gate.ack(self.lsn);
    }

    fn halt(&mut self, reason: HaltReason) {
        self.state = State::Halted;
        self.successor = None;
        self.messages.clear();
        // The remaining backups cannot win either.
        self.queue_for_all(
            HostTime(0),
            Message::Goodbye { generation: self.generation, reason: GoodbyeReason::Leaving },
        );
        self.remove_peers(|_| true);
        self.heartbeats_due.clear();
        self.drop_joining_backup(JoinFailure::NoLongerPrimary);
        self.commands.push_back(PrimaryCommand::Halt(reason));
    }

    /// Appends a record to the log. This is the only way for an event to enter the machine. `icount` is the
    /// current icount, and the caller must apply the event there.
    pub fn append_record(&mut self, icount: Icount, body: RecordBody) -> Record {
        self.advance_icount(icount);
        if self.omit_from_log(&body) {
            return Record { lsn: self.lsn, icount, body };
        }
        self.lsn = self.lsn.next();
        let record = Record { lsn: self.lsn, icount, body };
        if let RecordBody::Control(control) = &record.body {
            self.handle_control(control);
        }
        if let Some(joining) = &mut self.joining {
            joining.push_record(&record);
        }
        if !self.peers.is_empty() {
            let bytes = record_buffer_bytes(&record);
            for peer in self.peers.iter_mut() {
                peer.handle_record_logged(record.lsn, bytes);
            }
            self.unsent.push(record.clone());
        }
        record
    }

    /// Puts an output that the machine produced at `icount` into the gate. `icount` must not exceed that of
    /// the next flush.
    pub fn hold_output(&mut self, now: HostTime, icount: Icount, output: Output) {
        self.advance_icount(icount);
        self.checkpoints.has_changes |= self.is_speculating();
        self.held_bytes += output_buffer_bytes(&output);
        self.gate.hold(HeldOutput { output, held_since: now });
    }

    /// Tells a successor where its machine is, after it has held the outputs that it repeats. A heartbeat may be due
    /// before its first flush, and the followers are at that icount already.
    pub fn resume_at(&mut self, icount: Icount) {
        self.advance_icount(icount);
    }

    /// Enforces a monotonic icount, which ensures that an output barrier follows every output that waits for it.
    fn advance_icount(&mut self, icount: Icount) {
        assert!(icount >= self.icount, "icount moves back from {} to {icount}", self.icount);
        self.checkpoints.has_changes |= icount > self.icount && self.is_speculating();
        self.icount = icount;
    }

    /// Writes an output barrier for the held outputs if the replication strategy allows one at this icount (the epoch
    /// strategy does only at the end of an epoch), and sends pending records. All inputs and outputs up to `icount`
    /// must have been logged and held. If there are no other records, logs progress periodically.
    pub fn flush(&mut self, now: HostTime, icount: Icount, time: VirtTime) {
        self.advance_icount(icount);
        match self.state {
            State::Unprotected => {
                if self.joining.is_some() {
                    self.log_barrier_or_progress(now, icount);
                }
                self.open_gate();
                self.send_log_to_joining_backup(now, icount, time);
            }
            State::Primary => {
                self.log_barrier_or_progress(now, icount);
                self.measure_lag(now, time);
                self.send_records(now, icount);
                self.send_log_to_joining_backup(now, icount, time);
            }
            // A remaining backup keeps receiving the log, or it would suspect the primary.
            State::Claiming(_) if !self.peers.is_empty() && !self.handed_over => {
                self.log_barrier_or_progress(now, icount);
                self.send_records(now, icount);
            }
            State::HandingOver(_) | State::Claiming(_) | State::Halted => {}
        }
        self.limit_join_log(now);
        self.check_invariants();
    }

    /// Writes an output barrier if one is needed, or else a Progress record if one is due.
    fn log_barrier_or_progress(&mut self, now: HostTime, icount: Icount) {
        if self.is_speculating() {
            return;
        }
        let must_wait = icount > self.awaited_barrier.0 && self.config.strategy.waits_at(icount);
        if (must_wait || self.gate.has_unassigned())
            && let Some(body) = self.config.strategy.barrier_record(icount)
        {
            let barrier = self.append_record(icount, body);
            self.gate.assign_barrier(barrier.lsn);
            if must_wait {
                self.awaited_barrier = (icount, barrier.lsn);
            }
        } else if self.unsent.is_empty()
            && icount > self.progress_icount
            && now.since(self.progress_at) >= self.config.progress_interval
        {
            self.append_record(icount, RecordBody::Progress);
        }
    }

    fn send_records(&mut self, now: HostTime, icount: Icount) {
        if self.unsent.is_empty() || self.can_defer_send(now) {
            return;
        }
        let records = core::mem::take(&mut self.unsent);
        self.progress_at = now;
        self.progress_icount = icount;
        for peer in self.peers.iter_mut() {
            peer.handle_records_queued(now, self.lsn);
        }
        // `poll_message` fills in `released`.
        self.queue_for_all(now, Message::Records { generation: self.generation, released: Lsn(0), records });
    }

    /// Queues `message` for every backup, which also counts as a heartbeat.
    fn queue_for_all(&mut self, now: HostTime, message: Message) {
        let copies = core::iter::repeat_n(message, self.peers.len());
        for (peer, copy) in self.peers.iter_mut().zip(copies) {
            peer.handle_queued(now);
            self.heartbeats_due.remove(&peer.id);
            self.messages.push_back((peer.id, copy));
        }
    }

    /// Tells the backups that the workload exited cleanly, so that they do not take over.
    pub fn queue_goodbye(&mut self) {
        self.transition(Trigger::WorkloadExited);
        self.check_invariants();
    }

    /// Returns the next releasable output. Emit it before sending the next message, because that message
    /// reports it as released.
    pub fn poll_release(&mut self, now: HostTime) -> Option<Output> {
        let may_release = match self.state {
            State::Unprotected => true,
            // After the lease expires, the backup may have taken over. Wait for an acknowledgement to renew
            // the lease, or for the arbiter.
            State::Primary => now < self.lease_expiry(),
            State::HandingOver(_) => false,
            State::Claiming(_) | State::Halted => false,
        };
        if !may_release {
            return None;
        }
        let HeldOutput { output, held_since } = self.gate.release()?;
        self.held_bytes -= output_buffer_bytes(&output);
        self.hold_stats.add_sample(now.since(held_since));
        Some(output)
    }

    /// Returns the next message to send, with its recipient.
    pub fn poll_message(&mut self) -> Option<(PeerId, Message)> {
        let (to, mut message) = match self.messages.pop_front() {
            Some(queued) => queued,
            None => (self.heartbeats_due.pop_first()?, Message::Heartbeat { generation: self.generation }),
        };
        if let Message::Records { released, .. } = &mut message {
            *released = self.gate.released_lsn();
        }
        Some((to, message))
    }

    /// Returns the next command.
    pub fn poll_command(&mut self) -> Option<PrimaryCommand> {
        self.commands.pop_front()
    }

    /// Returns whether the strategy requires the workload to pause until the backups have acknowledged the log.
    #[must_use]
    pub fn is_waiting_for_ack(&self) -> bool {
        matches!(self.state, State::Primary)
            && self.awaited_barrier.1 > self.acked_lsn
            && self.awaited_barrier.0 == self.icount
    }

    /// Returns the lease expiry: the local time before which no backup can have taken over because of a
    /// failure timeout. Released outputs that are still queued may leave the host only before this time.
    #[must_use]
    pub fn lease_expiry(&self) -> HostTime {
        match self.state {
            State::Unprotected => HostTime(u64::MAX),
            State::Primary => self.peers.iter().map(Peer::lease_expiry).min().unwrap_or(HostTime(0)),
            State::HandingOver(_) | State::Claiming(_) | State::Halted => HostTime(0),
        }
    }
}

fn find_peer(peers: &mut [Peer], id: PeerId) -> Option<&mut Peer> {
    peers.iter_mut().find(|peer| peer.id == id)
}

//! The backup's state machine: receives and acknowledges the log, detects the primary's failure, and takes over.
//!
//! ```text
//!  Joining ── Joined ──► Backup     Joining ── timeout, link lost, goodbye, newer generation ──► Halted
//!
//!  Backup ── timeout, link lost, ──► Claiming ── Won ──► Draining ── log empty ──► Active (new Primary)
//!     │      handover,                  │ Lost, goodbye,    │ divergence
//!     │      newer generation           │ leave requested   │
//!     ├── protocol violation, ─────────►└─── Halted ◄───────┘
//!     │   no message ever received             ▲
//!     └── goodbye (also in Claiming) ► Ending ─┘ log empty
//! ```
//!
//! To take over, the backup *claims* the next generation (failover number) from the arbiter, the shared store's
//! election interface. It then *drains* (replays) the rest of its log. An LSN is a log sequence number, and an icount
//! is a value of the machine's logical clock.
//!
//! Invariants: the backup acknowledges a record on receipt and replays every acknowledged record before it takes over,
//! so its state is consistent with every output that clients have seen. Once it starts to claim, it accepts and
//! acknowledges nothing more, and the records that it holds become the final log.
//!
//! See `joining` for joining a running primary, `retention` for following it into a new generation,
//! `exchange` for a planned handover, `claim`
//! for arbiter requests and `failure_detector` for timeouts. `pollux-replication` applies the records.

mod checkpoints;
mod exchange;
mod joining;
mod long_step;
mod retention;
mod status;

pub use self::checkpoints::Checkpoint;
use self::checkpoints::IncomingCheckpoints;
pub use self::long_step::EndlessStep;
use self::long_step::LongStep;
use crate::claim::{ClaimOutcome, PendingClaim};
use crate::exchange::Successor;
use crate::failure_detector::FailureDetector;
use crate::peer::PeerId;
use crate::stall::StallDetector;
use crate::strategy::Strategy;
use crate::timer::Timer;
use crate::types::{ClaimResult, GoodbyeReason, HaltReason, HostTime, Message, ProtocolConfig, record_buffer_bytes};
use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;
use pollux_types::{Generation, Icount, Lsn, Record, VirtTime, nanos};

/// Maximum interval between acknowledgements while the backup makes progress.
const PROGRESS_ACK_INTERVAL: Duration = Duration::from_millis(5);
/// Limit on buffered log, as a multiple of the send window. The primary can exceed the window by the inputs
/// of one time slice.
const MAX_BUFFERED_WINDOWS: u64 = 2;
/// Upper bound on queued commands: no state is entered twice, and no other command is queued twice.
const MAX_COMMANDS: usize = 6;

/// An action for the replication loop.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum BackupCommand {
    /// Claim this generation from the arbiter.
    Claim(Generation),
    /// The join is complete. This replica's disks are now a valid copy for this generation.
    Joined(Generation),
    /// The primary has kept this backup in a new generation, for which its disks are now a valid copy.
    Retained(Generation),
    /// The primary has handed over, and this replica is now a backup of `successor` in `generation`.
    Follow { generation: Generation, successor: Successor },
    /// Become the primary: the claim is won and the log is fully replayed.
    TakeOver {
        /// The generation that was won.
        generation: Generation,
        /// LSN of the next record to write.
        next_lsn: Lsn,
    },
    /// Stop running.
    Halt(HaltReason),
}

#[derive(Clone, Hash, Debug)]
enum State {
    /// This backup is joining a running primary, and may not take over ([`joining`]).
    Joining,
    Backup,
    Claiming(PendingClaim),
    Draining(Generation),
    /// The workload has exited, and this replica is replaying the rest of the log.
    Ending,
    Active,
    Halted,
}

/// An event that can trigger a state transition.
enum Trigger {
    /// The primary has accepted this replica as its backup.
    Joined(HostTime),
    /// The primary timed out, the link was lost, or a newer generation was seen.
    PrimaryGone(HostTime),
    /// The primary has handed its role over to this replica.
    HandedOver(HostTime),
    /// The arbiter granted the next generation to this replica.
    Won,
    /// The arbiter granted the next generation to another replica.
    Lost,
    /// The log may now be fully replayed.
    Replayed,
    /// The workload exited cleanly.
    WorkloadExited,
    /// The primary continues without this backup.
    Dismissed,
    /// The primary violated the protocol.
    ProtocolViolation(String),
    /// This replica has pending records but makes no progress.
    Stalled,
    /// The caller asked this replica to leave the pair.
    LeaveRequested,
    /// This replica's state differs from the primary's.
    Diverged,
}

/// The backup's state machine.
///
/// Report external events with `handle_*`, and execution progress with [`Backup::pop_record`] and
/// [`Backup::handle_executed`]. After every input, poll messages and then commands until each returns `None`.
#[derive(Clone, Hash, Debug)]
pub struct Backup {
    config: ProtocolConfig,
    state: State,
    generation: Generation,
    primary: PeerId,
    log: VecDeque<Record>,
    log_bytes: u64,
    checkpoints: IncomingCheckpoints,
    received_lsn: Lsn,
    received_icount: Icount,
    executed_lsn: Lsn,
    /// See [`Backup::set_awaited_completion`].
    awaited_completion: Option<Lsn>,
    icount: Icount,
    time: VirtTime,
    /// The primary has reported that it has sent all outputs up to this LSN.
    released_lsn: Lsn,
    ack_due: bool,
    /// Whether the backup has received or executed more than its last acknowledgement reported.
    has_unreported_progress: bool,
    /// When the last acknowledgement was queued.
    ack_queued_at: HostTime,
    /// Whether the primary has sent a message in this generation, which proves that it holds the generation.
    has_heard_from_primary: bool,
    /// Whether the primary has announced that this backup also counts in the next generation.
    is_retained: bool,
    /// The replicas that this one has offered to count if it wins the next generation.
    followers: Vec<PeerId>,
    /// The replica that has offered that to this one.
    successor: Option<Successor>,
    detector: FailureDetector,
    stall_detector: StallDetector<(Lsn, u64)>,
    long_step: LongStep,
    /// Earliest time at which this replica may take over.
    takeover_not_before: HostTime,
    /// Whether this host can reach the network on which the workload serves clients (the service network).
    has_network: bool,
    /// Whether this host's disks have completed no request for a failure timeout, although one is in progress.
    is_disk_stalled: bool,
    messages: VecDeque<Message>,
    commands: VecDeque<BackupCommand>,
}

impl Backup {
    /// Creates a backup of `primary` in `generation`. Its machine must be in the state that precedes LSN 1.
    #[must_use]
    pub fn new(config: ProtocolConfig, generation: Generation, now: HostTime, primary: PeerId) -> Self {
        // Detect a stall earlier than the primary does, so that the backup can leave with a goodbye message.
        let stall_timeout = config.stall_timeout / 4 * 3;
        let stall_detector = StallDetector::new(stall_timeout, config.heartbeat_interval.saturating_mul(2), now);
        Self {
            detector: FailureDetector::new(&config, now),
            // A control record in the log sets the actual strategy.
            config: ProtocolConfig { strategy: Strategy::Lockstep, ..config },
            state: State::Backup,
            generation,
            primary,
            log: VecDeque::new(),
            log_bytes: 0,
            checkpoints: IncomingCheckpoints::default(),
            received_lsn: Lsn(0),
            received_icount: Icount(0),
            executed_lsn: Lsn(0),
            awaited_completion: None,
            icount: Icount(0),
            time: VirtTime(0),
            released_lsn: Lsn(0),
            ack_due: false,
            has_unreported_progress: false,
            ack_queued_at: now,
            has_heard_from_primary: false,
            is_retained: false,
            followers: Vec::new(),
            successor: None,
            stall_detector,
            long_step: LongStep::default(),
            takeover_not_before: HostTime(0),
            has_network: true,
            is_disk_stalled: false,
            messages: VecDeque::new(),
            commands: VecDeque::new(),
        }
    }

    /// Handles a message from another replica.
    pub fn handle_message(&mut self, now: HostTime, from: PeerId, message: Message) {
        self.adopt_generation(from, message.generation());
        let is_next_generation = message.generation().0.checked_sub(1) == Some(self.generation.0);
        if is_next_generation && self.is_successor(from) {
            self.follow_successor(now);
        } else if is_next_generation && from == self.primary {
            self.follow_primary(now);
        }
        // Checkpoint parts are compressed in the background, so messages of the next generation can overtake them.
        let is_current = message.generation() == self.generation || matches!(message, Message::Checkpoint { .. });
        if message.generation() > self.generation {
            // A newer generation counts only once the arbiter confirms it. In either case, expect no more
            // messages from the current primary.
            self.transition(Trigger::PrimaryGone(now));
        } else if is_current && from == self.primary {
            self.has_heard_from_primary = true;
            self.detector.handle_received(now);
            match message {
                Message::Records { released, records, .. } => self.handle_records(now, released, records),
                Message::Goodbye { reason: GoodbyeReason::Leaving, .. } => self.transition(Trigger::Dismissed),
                Message::Goodbye { .. } => self.transition(Trigger::WorkloadExited),
                Message::Joined { last, .. } => self.handle_joined(now, last),
                Message::Retain { .. } => self.handle_retain(),
                Message::Checkpoint { lsn, number, part, .. } => self.handle_checkpoint_part(lsn, number, part),
                // Act on a handover only when the log is complete. Missing records may still arrive; if they
                // do not, the failure timeout triggers the takeover.
                Message::Handover { last, .. } if last <= self.received_lsn => {
                    self.transition(Trigger::HandedOver(now));
                }
                Message::Heartbeat { .. }
                | Message::Ack { .. }
                | Message::Network { .. }
                | Message::CheckpointAck { .. }
                | Message::DiskLatency { .. }
                | Message::Computing { .. }
                | Message::ExchangeRequest { .. }
                | Message::ExchangeOffer { .. }
                | Message::Follow { .. }
                | Message::Following { .. }
                | Message::Handover { .. } => {}
            }
        }
        self.check_invariants();
    }

    /// Handles a keepalive or a part of a message. Neither proves that the primary ever ran.
    pub fn handle_sign_of_life(&mut self, now: HostTime, from: PeerId) {
        if self.accepts_records() && from == self.primary {
            self.detector.handle_sign_of_life(now);
        }
        self.check_invariants();
    }

    fn handle_records(&mut self, now: HostTime, released: Lsn, records: Vec<Record>) {
        // Accept and acknowledge nothing after the claim starts. Otherwise the primary could release the output of a
        // record that is acknowledged but never replayed, and clients would see state roll back.
        if !self.accepts_records() {
            return;
        }
        let is_urgent = self.config.strategy.needs_immediate_ack(&records);
        for record in records {
            if let Err(reason) = self.receive(record) {
                self.transition(Trigger::ProtocolViolation(reason));
                return;
            }
        }
        self.released_lsn = self.released_lsn.max(released.min(self.received_lsn));
        // Acknowledge on receipt, not on execution.
        if is_urgent {
            self.queue_ack(now);
        } else {
            self.has_unreported_progress = true;
        }
    }

    fn receive(&mut self, record: Record) -> Result<(), String> {
        if record.lsn <= self.received_lsn {
            return Ok(());
        }
        if record.lsn != self.received_lsn.next() {
            return Err(format!("gap in the log: record {} follows record {}", record.lsn, self.received_lsn));
        }
        if record.icount < self.received_icount {
            return Err(format!(
                "record {} moves the icount back from {} to {}",
                record.lsn, self.received_icount, record.icount
            ));
        }
        if !self.followers.is_empty() || self.successor.is_some() {
            return Err(format!("record {} follows the end of the log", record.lsn));
        }
        self.received_lsn = record.lsn;
        self.received_icount = record.icount;
        self.log_bytes = self.log_bytes.saturating_add(record_buffer_bytes(&record));
        self.on_record_received(&record);
        self.log.push_back(record);
        if self.log_bytes > self.max_log_bytes() {
            return Err(format!("{} bytes of buffered log exceed the send window", self.log_bytes));
        }
        Ok(())
    }

    fn max_log_bytes(&self) -> u64 {
        self.config.send_window_bytes.saturating_mul(MAX_BUFFERED_WINDOWS)
    }

    /// Handles the permanent loss of the link. Records already received are kept.
    pub fn handle_link_lost(&mut self, now: HostTime, from: PeerId) {
        // A primary that has become a backup closes the link, possibly before the successor's first message arrives.
        if from == self.primary && self.successor.is_none() {
            self.transition(Trigger::PrimaryGone(now));
        }
        self.check_invariants();
    }

    /// Handles the arbiter's response to a claim.
    pub fn handle_claim_result(&mut self, now: HostTime, generation: Generation, result: ClaimResult) {
        if result == ClaimResult::LostToPrimary && generation == self.generation.next() {
            self.follow_primary(now);
            self.claim_if_due(now);
        }
        if result == ClaimResult::LostToSuccessor && generation == self.generation.next() {
            self.follow_successor(now);
        }
        let State::Claiming(claim) = &mut self.state else { return };
        match claim.handle_result(now, generation, result) {
            Some(ClaimOutcome::Won) => self.transition(Trigger::Won),
            Some(ClaimOutcome::Lost) => self.transition(Trigger::Lost),
            None => {}
        }
        self.check_invariants();
    }

    /// Advances the timers. Call this before passing in received messages.
    pub fn handle_tick(&mut self, now: HostTime) {
        self.detector.handle_tick(now);
        let timers = self.timers();
        match &self.state {
            State::Joining | State::Backup => {
                let has_records = !self.log.is_empty() && self.should_execute() && !self.checkpoints.is_installing;
                let has_work = has_records || self.awaited_completion.is_some();
                let progress = self.icount.0.wrapping_add(self.long_step.reports);
                let position = has_work.then_some((self.confirmed_lsn(), progress)).or(self.awaited_install());
                let stalled = self.stall_detector.check(now, position);
                if stalled {
                    self.transition(Trigger::Stalled);
                } else if timers.is_expired(Timer::Failure, now) {
                    self.transition(Trigger::PrimaryGone(now));
                } else if timers.is_expired(Timer::Heartbeat, now) {
                    self.queue_ack(now);
                }
            }
            State::Claiming(_) => self.claim_if_due(now),
            State::Draining(_) => self.transition(Trigger::Replayed),
            State::Ending | State::Active | State::Halted => {}
        }
        self.check_invariants();
    }

    fn queue_ack(&mut self, now: HostTime) {
        self.ack_due = true;
        self.ack_queued_at = now;
    }

    /// Returns when the next unsolicited acknowledgement is due: soon after progress, otherwise after about the
    /// heartbeat interval.
    fn next_ack_at(&self) -> HostTime {
        let interval = self.config.heartbeat_interval;
        self.ack_queued_at.after(if self.has_unreported_progress {
            interval.min(PROGRESS_ACK_INTERVAL)
        } else {
            // The margin lets an idle primary's next record arrive first, so that one wakeup serves both.
            interval.saturating_add(interval / 16)
        })
    }

    /// Performs all state transitions. Ignores a trigger that does not apply to the current state.
    fn transition(&mut self, trigger: Trigger) {
        match (&self.state, trigger) {
            (State::Joining, trigger) => self.transition_while_joining(trigger),
            // A primary that never sent a message may never have won its generation, so do not take over from
            // it.
            (State::Backup, Trigger::PrimaryGone(_)) if !self.has_heard_from_primary => self.halt(HaltReason::NoMessageFromPrimary),
            (State::Backup, Trigger::PrimaryGone(now)) => {
                self.defer_takeover_until_lease_expiry();
                self.start_claim(now, self.has_network && !self.is_disk_stalled);
            }
            // Claim immediately, even without the service network: the primary does not compete after a
            // handover.
            (State::Backup, Trigger::HandedOver(now)) => self.start_claim(now, true),
            (State::Backup, Trigger::Stalled) => self.leave_with(HaltReason::Stalled),
            (State::Claiming(_), Trigger::Won) => {
                self.state = State::Draining(self.generation.next());
                self.take_over_if_replayed();
            }
            // The loser of a claim must halt.
            (State::Claiming(_), Trigger::Lost) => self.halt(HaltReason::LostClaim(self.generation.next())),
            (State::Draining(_), Trigger::Replayed) => self.take_over_if_replayed(),
            (State::Ending, Trigger::Replayed) => self.halt_if_replayed(),
            // A clean exit is not a failure, even if the backup already suspected one. Replay the rest of the
            // log, so that both replicas end with identical disks.
            (State::Backup | State::Claiming(_), Trigger::WorkloadExited) => {
                self.state = State::Ending;
                self.ack_due = false;
                self.halt_if_replayed();
            }
            (State::Backup, Trigger::ProtocolViolation(reason)) => self.leave_with(HaltReason::ProtocolViolation(reason)),
            (State::Backup, Trigger::LeaveRequested) => self.leave_with(HaltReason::Left),
            (State::Ending, Trigger::LeaveRequested) => self.halt(HaltReason::Left),
            // A backup that the primary has dismissed must not claim.
            (State::Backup, Trigger::Dismissed) => self.halt(HaltReason::Dismissed),
            // The same applies while the claim is delayed for lack of the service network. A claim that was
            // already sent may have won.
            (State::Claiming(claim), Trigger::Dismissed) if !claim.is_sent() => {
                self.commands.clear();
                self.halt(HaltReason::Dismissed);
            }
            // The arbiter may already have granted the claim, so it is unknown whether the workload continues
            // elsewhere.
            (State::Claiming(_), Trigger::LeaveRequested) => {
                self.halt(HaltReason::LeftDuringClaim(self.generation.next()));
            }
            (State::Backup | State::Claiming(_) | State::Draining(_) | State::Ending, Trigger::Diverged) => {
                self.halt_diverged();
            }
            (State::Active | State::Halted, _)
            | (State::Backup | State::Draining(_) | State::Ending, Trigger::Won | Trigger::Lost)
            | (State::Backup | State::Claiming(_) | State::Draining(_) | State::Ending, Trigger::Joined(_))
            | (
                State::Claiming(_) | State::Draining(_) | State::Ending,
                Trigger::PrimaryGone(_) | Trigger::HandedOver(_) | Trigger::ProtocolViolation(_) | Trigger::Stalled,
            )
            | (State::Backup | State::Claiming(_), Trigger::Replayed)
            | (State::Ending, Trigger::WorkloadExited)
            | (State::Claiming(_) | State::Draining(_) | State::Ending, Trigger::Dismissed)
            // The winner is responsible for the workload and cannot leave. It can only stop the workload after the
            // takeover.
            | (State::Draining(_), Trigger::WorkloadExited | Trigger::LeaveRequested) => {}
        }
    }

    /// If configured, delays the takeover until the old primary can no longer send outputs (its lease has expired).
    /// After a failure timeout the lease has already expired. After a lost link, the primary may not have noticed and
    /// may still hold the lease.
    fn defer_takeover_until_lease_expiry(&mut self) {
        if self.config.wait_for_lease_expiry {
            self.takeover_not_before = self.detector.peer_lease_expiry();
        }
    }

    /// Starts to claim the next generation, which a takeover requires. Stops all acknowledgements.
    fn start_claim(&mut self, now: HostTime, has_network: bool) {
        let next = self.generation.next();
        self.state = State::Claiming(PendingClaim::new(&self.config, now, next, has_network));
        self.ack_due = false;
        self.claim_if_due(now);
    }

    /// Records whether this host can reach the service network, and reports a change to the primary.
    pub fn handle_network(&mut self, now: HostTime, reachable: bool) {
        if self.has_network != reachable {
            self.has_network = reachable;
            match &mut self.state {
                State::Joining | State::Backup => {
                    let generation = self.generation;
                    self.messages.retain(|message| !matches!(message, Message::Network { .. }));
                    self.messages.push_back(Message::Network { generation, reachable });
                }
                State::Claiming(claim) if reachable => claim.end_delay(now),
                State::Claiming(_) | State::Draining(_) | State::Ending | State::Active | State::Halted => {}
            }
        }
        self.check_invariants();
    }

    /// Records for how long this host's disks have been busy without a completion. After a failure timeout, a claim is
    /// delayed as without the service network, so that a primary whose disks work wins.
    pub fn handle_disk_wait(&mut self, now: HostTime, wait: Duration) {
        let was_stalled = self.is_disk_stalled;
        self.is_disk_stalled = wait >= self.config.failure_timeout;
        let has_recovered = was_stalled && !self.is_disk_stalled;
        if let State::Claiming(claim) = &mut self.state
            && has_recovered
            && self.has_network
        {
            claim.end_delay(now);
        }
    }

    /// Tells the primary how long this host's disks need for one request ([`crate::DiskTimer`]).
    pub fn report_disk_latency(&mut self, request_time: Duration) {
        if self.accepts_records() {
            self.messages
                .push_back(Message::DiskLatency { generation: self.generation, request_ns: nanos(request_time) });
        }
    }

    fn claim_if_due(&mut self, now: HostTime) {
        let State::Claiming(claim) = &mut self.state else { return };
        if let Some(claim) = claim.poll_request(now).map(BackupCommand::Claim)
            && !self.commands.contains(&claim)
        {
            self.commands.push_back(claim);
        }
    }

    /// Takes over if the claim is won, the lease delay has passed and the log is replayed as far as the
    /// strategy requires.
    fn take_over_if_replayed(&mut self) {
        self.discard_speculation();
        if let State::Draining(generation) = self.state
            && self.detector.last_tick_at() >= self.takeover_not_before
            && self.config.strategy.may_take_over(self.log.len())
            && self.awaited_completion.is_none()
        {
            self.state = State::Active;
            self.commands.push_back(BackupCommand::TakeOver { generation, next_lsn: self.received_lsn.next() });
        }
    }

    /// Halts once the log of an exited workload is fully replayed.
    fn halt_if_replayed(&mut self) {
        self.discard_speculation();
        if self.log.is_empty() && self.awaited_completion.is_none() {
            self.halt(HaltReason::WorkloadExited);
        }
    }

    fn halt(&mut self, reason: HaltReason) {
        self.state = State::Halted;
        self.ack_due = false;
        self.commands.push_back(BackupCommand::Halt(reason));
    }

    /// Tells the primary that this backup is leaving, and halts.
    fn leave_with(&mut self, reason: HaltReason) {
        self.queue_goodbye(GoodbyeReason::Leaving);
        self.halt(reason);
    }

    /// Reports a divergence to the primary and halts. Queues no command, because the caller detected the
    /// divergence and has the details.
    fn halt_diverged(&mut self) {
        self.queue_goodbye(GoodbyeReason::Diverged);
        self.state = State::Halted;
        self.ack_due = false;
    }

    fn queue_goodbye(&mut self, reason: GoodbyeReason) {
        self.messages.push_back(Message::Goodbye { generation: self.generation, reason });
    }

    /// Returns the oldest unexecuted record, if the backup should execute now. The machine must not run past
    /// its icount.
    #[must_use]
    pub fn next_record(&self) -> Option<&Record> {
        if self.should_execute() { self.log.front() } else { None }
    }

    /// Returns the records that have been received and not executed, oldest first.
    pub fn unexecuted_records(&self) -> impl Iterator<Item = &Record> {
        self.log.iter()
    }

    /// Removes the oldest record after the machine has applied it.
    pub fn pop_record(&mut self) -> Option<Record> {
        if matches!(self.state, State::Active | State::Halted) {
            return None;
        }
        let record = self.log.pop_front()?;
        self.log_bytes = self.log_bytes.saturating_sub(record_buffer_bytes(&record));
        self.executed_lsn = record.lsn;
        self.on_record_executed(&record);
        self.has_unreported_progress = true;
        self.transition(Trigger::Replayed);
        self.check_invariants();
        Some(record)
    }

    /// Sets the oldest record that leaves the log before this host's disk has performed the request that it completes.
    /// It and all later records count as unexecuted for acknowledgements, stall detection, a takeover and an exit. Call
    /// this before the log becomes empty.
    pub fn set_awaited_completion(&mut self, lsn: Option<Lsn>) {
        self.has_unreported_progress |= self.awaited_completion != lsn;
        self.awaited_completion = lsn;
        self.transition(Trigger::Replayed);
        self.check_invariants();
    }

    /// Returns the last record that both the machine and the disks have executed.
    fn confirmed_lsn(&self) -> Lsn {
        match self.awaited_completion {
            Some(lsn) => Lsn(lsn.0.saturating_sub(1)),
            None => self.executed_lsn,
        }
    }

    /// Records the machine's current icount and virtual time.
    pub fn handle_executed(&mut self, now: HostTime, icount: Icount, time: VirtTime) {
        self.has_unreported_progress |= icount > self.icount || time > self.time;
        if icount != self.icount {
            self.long_step.begin(self.time);
        }
        self.icount = icount;
        self.time = time;
        if self.accepts_records() && self.has_unreported_progress && now >= self.next_ack_at() {
            self.queue_ack(now);
        }
        self.check_invariants();
    }

    /// Leaves the pair, at an operator's request or after a local disk fault. Has no effect once the claim is won: the
    /// caller must then stop the workload after the takeover.
    pub fn leave(&mut self) {
        self.transition(Trigger::LeaveRequested);
        self.check_invariants();
    }

    /// Like [`Self::leave`], but has no effect once the primary is suspected or has handed over.
    pub fn leave_unless_claiming(&mut self) {
        if !matches!(self.state, State::Claiming(_)) {
            self.leave();
        }
    }

    /// Leaves the pair because the machine makes no progress. Has no effect once the primary is suspected, because this
    /// replica may then be the last one.
    pub fn handle_stall(&mut self) {
        self.transition(Trigger::Stalled);
        self.check_invariants();
    }

    /// Leaves the pair because this replica has diverged from the primary.
    pub fn handle_divergence(&mut self) {
        self.transition(Trigger::Diverged);
        self.check_invariants();
    }

    /// Returns the next message to send, with its recipient.
    pub fn poll_message(&mut self) -> Option<(PeerId, Message)> {
        let message = if core::mem::take(&mut self.ack_due) {
            self.has_unreported_progress = false;
            Message::Ack {
                generation: self.generation,
                received: self.received_lsn,
                executed: self.confirmed_lsn(),
                icount: self.icount,
                time: self.time,
                buffered_bytes: self.log_bytes,
            }
        } else if core::mem::take(&mut self.checkpoints.ack_due) {
            Message::CheckpointAck { generation: self.generation, parts: self.checkpoints.parts_received }
        } else {
            self.messages.pop_front()?
        };
        Some((self.primary, message))
    }

    /// Returns the next command.
    pub fn poll_command(&mut self) -> Option<BackupCommand> {
        let command = self.commands.pop_front()?;
        if let (BackupCommand::Claim(_), State::Claiming(claim)) = (&command, &mut self.state) {
            claim.handle_sent();
        }
        Some(command)
    }
}

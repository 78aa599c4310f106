//! The primary's side of a *join*, which adds a backup to a running workload, beside its other backups.
//!
//! ```text
//!  none ── snapshot at record S ──► buffering ── restored ──► sending log ── caught up ──► backup
//!   ▲                           (log since S)  │                 │
//!   └── dropped: timeout, link lost, left, too slow, handover, lost claim, workload exit
//! ```
//!
//! A *claim* is a replica's attempt to become primary for the next generation (failover number), decided by the shared
//! store. A joining backup survives any claim that the primary wins, so the join continues if another backup fails.
//!
//! To replace a backup, the caller adds the new one and then dismisses the old one, so the workload never has fewer.
//!
//! Invariants: no output waits for a joining backup, and a joining backup may not claim. It becomes a full backup when
//! [`Message::Joined`] is queued after all records so far. From then on, new outputs wait for its acknowledgements.
//! Joining needs no claim, because the current primary decides which replica may claim the next generation.
//!
//! The size of the log fails no join: `log_limiter.rs` slows the workload down instead.
//!
//! With the `remus` strategy, the new backup catches up by checkpoints: see `remus.rs`.
//!
//! `backup/joining.rs` is the other side. `pollux-replication` copies the machine, and the host selects the new backup.

use super::checkpoints::CheckpointState;
use super::log_limiter::{Backlog, JoinLogStatus, LogLimiter};
use super::remus::Rounds;
use super::{MAX_BACKUPS, Primary, PrimaryCommand, State};
use crate::peer::{Peer, PeerId};
use crate::timer::{Timer, TimerTable};
use crate::types::{GoodbyeReason, HostTime, JoinFailure, Message, ProtocolConfig, record_buffer_bytes};
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;
use pollux_types::{Icount, Lsn, Record, RecordBody, VirtTime};

/// Maximum bytes of log sent to a joining backup per flush, because queued records delay later messages.
const MAX_SEND_BYTES_PER_FLUSH: u64 = 4 << 20;
/// Interval between adjustments of the workload's CPU share during a join.
const THROTTLE_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum CPU share of the workload during a join, in permille.
const MIN_SHARE_PERMILLE: u16 = 400;
const SHARE_STEP_PERMILLE: u16 = 100;
/// Interval between checks that the backup catches up at the minimum CPU share. The projected catch-up time
/// may be at most [`MAX_CONVERGENCE_INTERVALS`] such intervals.
const CONVERGENCE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const MAX_CONVERGENCE_INTERVALS: u32 = 24;

/// The primary's state for a joining backup.
#[derive(Clone, Hash, Debug)]
pub(super) struct JoiningBackup {
    /// Log sequence number (LSN) of the last record that the snapshot includes.
    snapshot_lsn: Lsn,
    /// Set once the backup has restored its machine.
    pub(super) peer: Option<Peer>,
    /// `Some` if it catches up by checkpoints, and not by the log.
    pub(super) rounds: Option<Rounds>,
    /// Records not yet sent.
    pub(super) log: VecDeque<Record>,
    log_bytes: u64,
    /// False if the receiver only takes a snapshot.
    needs_log: bool,
    limiter: LogLimiter,
    /// Records up to this LSN were buffered instead of being sent when they were written.
    backlog_end: Lsn,
    throttle: JoinThrottle,
}

/// Throttles the workload so that a joining backup can catch up.
#[derive(Clone, Hash, Debug)]
struct JoinThrottle {
    share_permille: u16,
    adjusted_at: HostTime,
    lag: Duration,
    /// When the share reached its minimum.
    throttled_at: Option<HostTime>,
    /// Time and lag of the last convergence check.
    last_check: Option<(HostTime, Duration)>,
}

impl JoinThrottle {
    fn full_speed(now: HostTime) -> Self {
        Self { share_permille: 1000, adjusted_at: now, lag: Duration::ZERO, throttled_at: None, last_check: None }
    }

    /// Lowers the CPU share by one step, to no less than 40 %, unless the lag shrank by at least a quarter of
    /// the elapsed time.
    fn adjust(&mut self, now: HostTime, lag: Duration) {
        let elapsed = now.since(self.adjusted_at);
        if elapsed >= THROTTLE_INTERVAL {
            let is_catching_up = lag.saturating_add(elapsed / 4) <= self.lag;
            if !is_catching_up && !self.lag.is_zero() {
                self.share_permille = self.share_permille.saturating_sub(SHARE_STEP_PERMILLE).max(MIN_SHARE_PERMILLE);
            }
            self.adjusted_at = now;
            self.lag = lag;
        }
    }

    /// Returns whether the backup would need more than two minutes to catch up, even at the minimum CPU
    /// share.
    fn check_not_converging(&mut self, now: HostTime) -> bool {
        if self.share_permille > MIN_SHARE_PERMILLE {
            return false;
        }
        // Throttling cannot reduce the lag while the backup still replays what the workload has done at full speed.
        let throttled = now.since(*self.throttled_at.get_or_insert(now));
        if throttled < self.lag.min(MAX_CONVERGENCE_INTERVALS * CONVERGENCE_CHECK_INTERVAL) {
            return false;
        }
        let (since, previous_lag) = *self.last_check.get_or_insert((now, self.lag));
        let elapsed = now.since(since);
        if elapsed < CONVERGENCE_CHECK_INTERVAL {
            return false;
        }
        self.last_check = Some((now, self.lag));
        previous_lag.saturating_sub(self.lag) < self.lag / MAX_CONVERGENCE_INTERVALS
    }
}

impl JoiningBackup {
    /// Buffers a record for the joining backup.
    pub(super) fn push_record(&mut self, record: &Record) {
        if !self.needs_log {
            return;
        }
        let body = self.rounds.as_mut().and_then(Rounds::replace_record).unwrap_or_else(|| record.body.clone());
        let record = Record { body, ..*record };
        let bytes = record_buffer_bytes(&record);
        self.log_bytes += bytes;
        self.limiter.handle_logged(bytes);
        self.log.push_back(record);
    }

    fn backlog(&self) -> Backlog {
        let mut backlog = Backlog { unsent_bytes: self.log_bytes, ..Backlog::default() };
        if let Some(peer) = &self.peer {
            backlog.in_flight_bytes = peer.in_flight_bytes();
            backlog.received_bytes = peer.backlog_bytes() - peer.in_flight_bytes();
        }
        backlog
    }

    /// Removes as many buffered records as may be sent now.
    fn take_records(&mut self, config: &ProtocolConfig) -> Vec<Record> {
        let mut records = Vec::new();
        let Some(peer) = &mut self.peer else { return records };
        let mut bytes = 0;
        // Use only half of the window, because a full window counts as a stall. Only a checkpoint frees the window
        // of a backup that executes nothing, and that follows the records.
        while bytes < MAX_SEND_BYTES_PER_FLUSH
            && (self.rounds.is_some() || !peer.is_window_full(config.send_window_bytes / 2))
            && let Some(record) = self.log.pop_front()
        {
            let record_bytes = record_buffer_bytes(&record);
            bytes += record_bytes;
            self.log_bytes -= record_bytes;
            peer.handle_record_logged(record.lsn, record_bytes);
            records.push(record);
        }
        records
    }
}

impl Primary {
    /// Starts to buffer the log for a joining backup. Call this after a flush, at the moment of the snapshot.
    /// Returns the LSN of the last record that the snapshot includes, or `None` if no backup can join now.
    /// Only one backup joins at a time.
    ///
    /// Outputs produced before the snapshot must be released before the join completes, because the new
    /// backup cannot reproduce them.
    pub fn begin_join(&mut self, now: HostTime) -> Option<Lsn> {
        let may_copy = match self.state {
            State::Unprotected | State::Primary if self.config.strategy.is_speculative() => true,
            State::Unprotected => self.gate.is_empty(),
            // Outputs that the current backup has not acknowledged are released later, and the join waits for
            // that.
            State::Primary => !self.gate.has_unassigned(),
            _ => false,
        };
        if !may_copy || self.joining.is_some() {
            return None;
        }
        let snapshot_lsn = self.lsn;
        let throttle = JoinThrottle::full_speed(now);
        let log = VecDeque::new();
        let backlog_end = snapshot_lsn;
        self.joining = Some(JoiningBackup {
            snapshot_lsn,
            peer: None,
            rounds: Rounds::new(self.config.strategy),
            log,
            log_bytes: 0,
            needs_log: true,
            limiter: LogLimiter::new(now),
            backlog_end,
            throttle,
        });
        if self.is_speculating() {
            // For the new backup, this record selects the strategy.
            self.append_record(self.icount, RecordBody::Progress);
        }
        Some(snapshot_lsn)
    }

    /// Buffers no log for the join in progress, whose receiver only takes a snapshot and never becomes ready.
    pub fn discard_join_log(&mut self) {
        if let Some(joining) = &mut self.joining {
            assert!(joining.peer.is_none(), "a backup needs the whole log");
            joining.needs_log = false;
            joining.log.clear();
            joining.log_bytes = 0;
        }
    }

    /// Sets the estimated time until the snapshot has been sent. Without one, the copy is assumed to be half done.
    pub fn set_copy_time_left(&mut self, time_left: Option<Duration>) {
        if let Some(joining) = &mut self.joining {
            joining.limiter.copy_time_left = time_left;
        }
    }

    /// Returns until when the workload must wait because its log grows too fast for the join. Keep calling
    /// [`Primary::flush`] meanwhile, which sends that log.
    #[must_use]
    pub fn join_wait_end(&self, now: HostTime) -> Option<HostTime> {
        self.joining.as_ref()?.limiter.wait_end(now)
    }

    /// Returns the bytes of input from one source after which the rest must wait for the next flush; at least 1.
    #[must_use]
    pub fn input_burst_bytes(&self) -> u64 {
        self.joining.as_ref().and_then(|joining| joining.limiter.burst_bytes()).unwrap_or(u64::MAX)
    }

    /// Returns `None` unless a backup joins by replaying the log.
    #[must_use]
    pub fn join_log_status(&self, now: HostTime) -> Option<JoinLogStatus> {
        let joining = self.joining.as_ref().filter(|joining| joining.needs_log && joining.rounds.is_none())?;
        Some(joining.limiter.status(now, joining.backlog()))
    }

    pub(super) fn limit_join_log(&mut self, now: HostTime) {
        // With `remus`, the log has no inputs.
        if let Some(joining) = &mut self.joining
            && joining.rounds.is_none()
        {
            joining.limiter.update(&self.config, now, joining.backlog());
        }
    }

    /// Records that the joining backup has restored its machine and can receive the log.
    /// The join fails if it would exceed [`MAX_BACKUPS`].
    pub fn handle_joining_backup_ready(&mut self, now: HostTime, id: PeerId) {
        // Nothing depends on a joining backup, so use the longer stall timeout for failure detection. With
        // `remus`, the workload can come to wait for it.
        let mut config = self.config.clone();
        if !self.is_speculating() {
            config.failure_timeout = config.stall_timeout;
        }
        if let Some(joining) = &mut self.joining {
            assert!(joining.needs_log, "a backup needs the whole log");
            // A backup accepts parts of older generations, so it must not get those for an earlier peer with its ID.
            self.messages.retain(|(to, message)| *to != id || !matches!(message, Message::Checkpoint { .. }));
            joining.peer = Some(Peer::new(id, &config, now, joining.snapshot_lsn));
            joining.backlog_end = self.lsn;
            joining.limiter.begin_catch_up(now, joining.backlog());
        }
        if self.peers.len() >= MAX_BACKUPS {
            self.drop_joining_backup(JoinFailure::TooManyBackups);
        }
        self.check_invariants();
    }

    /// Cancels the join in progress.
    pub fn cancel_join(&mut self) {
        self.abort_join(JoinFailure::Cancelled);
    }

    /// Aborts the join in progress with the caller's `reason`.
    pub fn abort_join(&mut self, reason: JoinFailure) {
        self.drop_joining_backup(reason);
        self.check_invariants();
    }

    /// Returns the bytes of log that the joining backup has not acknowledged, or `None` if no join is in
    /// progress.
    #[must_use]
    pub fn join_backlog_bytes(&self) -> Option<u64> {
        let in_flight = |joining: &JoiningBackup| joining.peer.as_ref().map_or(0, Peer::in_flight_bytes);
        self.joining.as_ref().map(|joining| joining.log_bytes + in_flight(joining))
    }

    pub(super) fn is_joining_peer(&self, id: PeerId) -> bool {
        self.joining_peer().is_some_and(|peer| peer.id == id)
    }

    fn joining_peer(&self) -> Option<&Peer> {
        self.joining.as_ref()?.peer.as_ref()
    }

    /// Handles a message of the current generation from the joining backup.
    pub(super) fn handle_joining_message(&mut self, now: HostTime, message: &Message) {
        let Some(peer) = self.joining.as_mut().and_then(|joining| joining.peer.as_mut()) else { return };
        peer.handle_received(now);
        match *message {
            Message::Ack { received, executed, icount, time, buffered_bytes, .. } => {
                peer.handle_position(icount, time, buffered_bytes);
                if !peer.handle_ack(now, received, executed) {
                    self.drop_joining_backup(JoinFailure::ProtocolViolation);
                }
                self.finish_checkpoint_if_installed();
            }
            Message::CheckpointAck { parts, .. } if !peer.handle_checkpoint_ack(parts) => {
                self.drop_joining_backup(JoinFailure::ProtocolViolation);
            }
            Message::Network { reachable, .. } => peer.has_network = reachable,
            Message::DiskLatency { request_ns, .. } => peer.replay.set_request_time(Duration::from_nanos(request_ns)),
            Message::Computing { .. } => peer.handle_computing(),
            Message::Goodbye { reason: GoodbyeReason::Diverged, .. } => self.drop_joining_backup(JoinFailure::Diverged),
            Message::Goodbye { .. } => self.drop_joining_backup(JoinFailure::Left),
            Message::Records { .. }
            | Message::Heartbeat { .. }
            | Message::ExchangeRequest { .. }
            | Message::ExchangeOffer { .. }
            | Message::Follow { .. }
            | Message::Following { .. }
            | Message::Handover { .. }
            | Message::Retain { .. }
            | Message::Checkpoint { .. }
            | Message::CheckpointAck { .. }
            | Message::Joined { .. } => {}
        }
    }

    /// Drops the joining backup. This needs no claim and no new generation.
    pub(super) fn drop_joining_backup(&mut self, reason: JoinFailure) {
        let Some(joining) = self.joining.take() else { return };
        let id = joining.peer.map(|peer| peer.id);
        if let Some(id) = id {
            self.heartbeats_due.remove(&id);
            self.messages.retain(|(to, _)| *to != id);
            let reason = if reason == JoinFailure::Ended { GoodbyeReason::Ended } else { GoodbyeReason::Leaving };
            self.messages.push_back((id, Message::Goodbye { generation: self.generation, reason }));
        }
        self.finish_checkpoint_if_installed();
        self.commands.push_back(PrimaryCommand::JoinFailed(reason));
    }

    pub(super) fn tick_joining_backup(&mut self, now: HostTime) {
        let Some(JoiningBackup { peer: Some(peer), .. }) = &mut self.joining else { return };
        peer.handle_tick(now);
        if now >= peer.failure_deadline() {
            self.drop_joining_backup(JoinFailure::Timeout);
        } else if peer.check_stalled(now, self.config.send_window_bytes, !self.config.strategy.is_speculative()) {
            self.drop_joining_backup(JoinFailure::Stalled);
        } else if now >= peer.next_heartbeat_at(&self.config) {
            peer.handle_queued(now);
            self.heartbeats_due.insert(peer.id);
        }
    }

    pub(super) fn join_timers(&self, table: TimerTable) -> TimerTable {
        self.joining_peer().map_or(table, |peer| {
            let at = peer.next_heartbeat_at(&self.config).min(peer.failure_deadline());
            table.with(Timer::Join, at)
        })
    }

    pub(super) fn join_share_permille(&self) -> u16 {
        self.joining.as_ref().map_or(1000, |joining| joining.throttle.share_permille)
    }

    /// Sends buffered records to the joining backup, and completes the join once it has caught up. Called
    /// after a flush at `icount`.
    pub(super) fn send_log_to_joining_backup(&mut self, now: HostTime, icount: Icount, time: VirtTime) {
        let Some(joining) = &mut self.joining else { return };
        if icount > self.progress_icount && now.since(self.progress_at) >= self.config.progress_interval {
            // The flush has just logged this progress.
            self.progress_at = now;
            self.progress_icount = icount;
        }
        let records = joining.take_records(&self.config);
        let Some(peer) = &mut joining.peer else { return };
        if let Some(newest) = records.last().map(|record| record.lsn) {
            peer.handle_records_queued(now, newest);
            peer.handle_queued(now);
            self.heartbeats_due.remove(&peer.id);
            let generation = self.generation;
            let released = Lsn(0);
            self.messages.push_back((peer.id, Message::Records { generation, released, records }));
        }
        if !joining.log.is_empty() {
            joining.backlog_end = self.lsn;
        }
        if joining.rounds.is_some() {
            if self.is_in_last_round() && self.is_synchronized() {
                self.complete_join(now, icount);
            }
            return;
        }
        // The backup has caught up when its lag is within the normal range. The lag measurement is valid only
        // for records that were sent without buffering.
        let has_caught_up =
            peer.executed_lsn >= joining.backlog_end && peer.lag(now, time) <= self.config.lag_target / 2;
        let outputs_released = self.gate.released_lsn() >= joining.snapshot_lsn;
        if joining.log.is_empty() && has_caught_up && outputs_released {
            return self.complete_join(now, icount);
        }
        joining.throttle.adjust(now, peer.virtual_lag(time));
        if joining.throttle.check_not_converging(now) && !joining.limiter.is_converging(now) {
            self.drop_joining_backup(JoinFailure::TooSlow);
        }
    }

    /// Makes the joining backup a full backup. First sends the log up to the machine's current position, so that the
    /// backup can reproduce every released output.
    fn complete_join(&mut self, now: HostTime, icount: Icount) {
        self.append_record(icount, RecordBody::Progress);
        if self.peers.is_empty() {
            self.open_gate();
        }
        self.send_records(now, icount);
        // The new backup lacks the base of the next checkpoint. The caller logs the strategy again, which sets a new base.
        self.checkpoints = CheckpointState::default();
        let Some(mut joining) = self.joining.take() else { return };
        let records: Vec<_> = joining.log.drain(..).collect();
        let Some(mut peer) = joining.peer else { return };
        let id = peer.id;
        let generation = self.generation;
        let last = self.lsn;
        if !records.is_empty() {
            for record in records.iter() {
                peer.handle_record_logged(record.lsn, record_buffer_bytes(record));
            }
            peer.handle_records_queued(now, last);
            self.messages.push_back((id, Message::Records { generation, released: Lsn(0), records }));
        }
        self.heartbeats_due.remove(&id);
        self.messages.push_back((id, Message::Joined { generation, last }));
        // The backup's failure timeout starts no earlier than this message.
        peer.start_failure_detection(&self.config, now);
        self.peers.push(peer);
        if self.is_speculating() {
            self.begin_speculation();
        }
        self.state = State::Primary;
        self.progress_at = now;
        self.progress_icount = icount;
        self.commands.push_back(PrimaryCommand::Joined(id));
    }
}

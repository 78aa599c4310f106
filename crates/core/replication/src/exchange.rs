//! The exchange of roles in the replication loop: what the primary does before it, and how a primary becomes a backup.
//! [`pollux_protocol::exchange`] has the messages and their rules.
//!
//! ```text
//!  Preparing ── the successor's host ──► Approaching ── step boundary ──► Paused ── the backups have ──► exchange
//!               could take over          (the guest runs)                           executed everything
//! ```
//!
//! Invariant: nothing is given up before the last arrow. If a stage fails or times out, the primary continues with all its
//! backups. After that arrow the successor has nothing left to replay, so only its claim separates it from serving.

use crate::backup_loop::BackupLoop;
use crate::host_io::{Event, HandoverCause, HostIo, ReplicaEvent};
use crate::joining::is_between_steps;
use crate::primary_loop::PrimaryLoop;
use core::time::Duration;
use pollux_machine::Replayable;
use pollux_protocol::{Backup, HostTime, LinkedBackup, PeerId};
use pollux_types::{LinkToken, Lsn, Output, RecordBody};

/// How long the successor's host may take for its checks, and the guest to reach a step boundary. It runs meanwhile.
const RUNNING_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the guest runs in the hope of a small last checkpoint.
const SMALL_CHECKPOINT_TIMEOUT: Duration = Duration::from_millis(500);
/// A checkpoint that covers at most this much execution time counts as small.
pub(crate) const SMALL_CHECKPOINT: Duration = Duration::from_millis(5);

/// An exchange that the primary prepares.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExchangeAttempt {
    successor: PeerId,
    /// Whether the exchange must fail if the successor cannot reach the other backup.
    must_keep_other: bool,
    /// How many backups the primary had when the attempt began.
    backup_count: usize,
    stage: Stage,
    stage_began_at: HostTime,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// Waits for [`Event::TakeoverPrepared`].
    Preparing {
        other: Option<PeerId>,
    },
    /// The successor's host has reported that it could not take over.
    Refused,
    Approaching {
        other: Option<LinkedBackup>,
    },
    /// The guest has stopped after the record `lsn`.
    Paused {
        other: Option<LinkedBackup>,
        lsn: Lsn,
    },
}

/// What an iteration has achieved for an [`ExchangeAttempt`].
pub(crate) enum ExchangeProgress {
    /// The guest may run in this iteration.
    Running,
    /// The guest must not run. The pause times out at `deadline`.
    Stopped { deadline: HostTime },
    /// The successor could not take over.
    Refused,
    /// The replicas have not reached the same state in time.
    TimedOut,
}

impl ExchangeAttempt {
    /// Handles the result of [`HostIo::prepare_takeover`].
    pub(crate) fn handle_prepared(&mut self, now: HostTime, is_ready: bool, link: Option<LinkToken>) {
        let Stage::Preparing { other } = self.stage else { return };
        let linked = other.zip(link).map(|(id, link)| LinkedBackup { id, link });
        let would_lose_backup = self.must_keep_other && linked.is_none();
        self.stage = if is_ready && !would_lose_backup { Stage::Approaching { other: linked } } else { Stage::Refused };
        self.stage_began_at = now;
    }

    pub(crate) fn successor(&self) -> PeerId {
        self.successor
    }
}

impl<M: Replayable> PrimaryLoop<M> {
    /// Asks the host of `successor` to show that it could take over.
    pub(crate) fn begin_exchange(
        &mut self,
        io: &mut impl HostIo,
        now: HostTime,
        successor: PeerId,
        cause: HandoverCause,
    ) -> ExchangeAttempt {
        let other = self.protocol.backups().filter(|backup| *backup != successor).last();
        io.prepare_takeover(successor, other);
        let is_sound = other.is_some_and(|other| !self.protocol.would_lose_network(Some(other)));
        let must_keep_other = is_sound && matches!(cause, HandoverCause::Operator(_));
        let backup_count = self.protocol.backups().count();
        ExchangeAttempt {
            successor,
            must_keep_other,
            backup_count,
            stage: Stage::Preparing { other },
            stage_began_at: now,
        }
    }

    pub(crate) fn advance_exchange(
        &mut self,
        io: &mut impl HostIo,
        now: HostTime,
        attempt: &mut ExchangeAttempt,
        cause: HandoverCause,
    ) -> ExchangeProgress {
        let elapsed = now.since(attempt.stage_began_at);
        match attempt.stage {
            Stage::Preparing { .. } if elapsed < RUNNING_TIMEOUT => ExchangeProgress::Running,
            Stage::Preparing { .. } | Stage::Refused => ExchangeProgress::Refused,
            Stage::Approaching { .. } if elapsed >= RUNNING_TIMEOUT => ExchangeProgress::TimedOut,
            Stage::Approaching { other } => {
                if !self.can_pause_for_exchange(io, now, elapsed) {
                    return ExchangeProgress::Running;
                }
                self.suspend(io);
                let lsn = self.protocol.append_record(self.machine.icount(), RecordBody::Progress).lsn;
                attempt.stage = Stage::Paused { other, lsn };
                attempt.stage_began_at = now;
                self.advance_exchange(io, now, attempt, cause)
            }
            Stage::Paused { other, lsn } => {
                let deadline = attempt.stage_began_at.after(self.max_exchange_pause());
                let is_level = self.are_backups_level(io, now, lsn);
                // That call flushes the log, which can complete a join. The attempt then restarts with the new backup.
                let has_new_backup = self.protocol.backups().count() > attempt.backup_count;
                if has_new_backup {
                    return ExchangeProgress::Stopped { deadline };
                }
                if is_level && !self.handover.has_shared_requests() {
                    let icount = self.machine.icount();
                    if self.protocol.exchange_roles(now, icount, self.machine.time(), attempt.successor, other) {
                        // Block queued I/O before the message is sent, because the backup may take over soon after it.
                        io.hold_fences();
                        io.report_event(ReplicaEvent::HandingOver(cause));
                    }
                } else if now >= deadline {
                    return ExchangeProgress::TimedOut;
                }
                ExchangeProgress::Stopped { deadline }
            }
        }
    }

    /// Returns whether the guest should stop now. If not, brings that moment closer.
    fn can_pause_for_exchange(&mut self, io: &mut impl HostIo, now: HostTime, elapsed: Duration) -> bool {
        // A backup learns the strategy only from the log, and would continue with another one.
        if self.inbox.strategy == Some(self.protocol.strategy()) && !self.is_paused {
            return false;
        }
        if !self.protocol.is_checkpointed_within(SMALL_CHECKPOINT) && elapsed < SMALL_CHECKPOINT_TIMEOUT {
            self.advance_checkpoint(io, now, true);
            return false;
        }
        // The successor stops at the last step, and could not follow a thread that has computed beyond it.
        if is_between_steps(&self.machine) {
            self.wants_step_boundary = true;
            self.force_step_boundary = true;
            return false;
        }
        true
    }

    /// A last checkpoint takes as long as the guest would wait for any other.
    fn max_exchange_pause(&self) -> Duration {
        let config = &self.config.protocol;
        if self.protocol.is_checkpointing() { config.stall_timeout } else { config.max_replay }
    }

    /// Returns whether all backups have the state of the stopped guest, whose log reaches `lsn`. If not, sends it.
    fn are_backups_level(&mut self, io: &mut impl HostIo, now: HostTime, lsn: Lsn) -> bool {
        self.protocol.flush(now, self.machine.icount(), self.machine.time());
        let is_level = self.protocol.have_backups_executed(lsn) && !self.protocol.has_speculative_changes();
        if is_level && !self.protocol.has_checkpoint_in_flight() {
            return true;
        }
        self.advance_checkpoint(io, now, !is_level);
        false
    }

    /// Makes this host follow the successor that has won. Returns false if it cannot, and the replica must halt.
    pub(crate) fn follow_successor(&mut self, io: &mut impl HostIo) -> bool {
        let successor = self.protocol.new_primary().expect("the successor has won");
        io.follow_successor(self.protocol.status().generation.next(), successor)
    }

    /// Turns this replica into a backup of its successor. Its pending inputs are dropped, as in a failover.
    pub(crate) fn into_backup(mut self, io: &mut impl HostIo) -> BackupLoop<M> {
        self.stop_checkpointing();
        let now = io.now();
        let protocol = Backup::from_primary(&self.protocol, self.config.protocol.clone(), now);
        let mut backup_loop = BackupLoop::new(self.machine, protocol, self.config);
        backup_loop.adopt_requests(self.inbox.take_completions());
        // A takeover issues the requests to shared disks again.
        let outputs = self.protocol.take_held_outputs().into_iter().filter(|output| !matches!(output, Output::Disk(_)));
        backup_loop.adopt_outputs(outputs);
        if let Some((from, message)) = self.successor_message {
            backup_loop.handle_event(io, now, Event::Message(from, message));
        }
        // These requests have arrived too late to prevent the exchange.
        if self.shutdown.is_stop_requested() || self.handover.is_terminating() {
            backup_loop.handle_event(io, now, Event::Stop);
        } else if self.handover.must_exit {
            backup_loop.handle_event(io, now, Event::Leave);
        }
        backup_loop
    }
}

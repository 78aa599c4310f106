//! Checkpoint handling on the backup. The newest complete checkpoint replaces the log records that it includes.
//!
//! Invariants: a checkpoint is applied completely or not at all. It is applied only after the primary has sent every
//! output produced before it, because the backup can no longer reproduce those outputs. Once the backup starts to claim
//! the primary role, it accepts no more checkpoint data, so it resumes from one checkpoint plus all later records.
//!
//! With the `remus` strategy, a checkpoint carries the outputs instead, and a takeover discards the later records.
//!
//! `primary/checkpoints.rs` is the sending side. `pollux-replication` applies a checkpoint to the machine and disks.

use super::{Backup, State, Trigger};
use crate::strategy::Strategy;
use crate::types::part_buffer_bytes;
use alloc::format;
use alloc::vec::Vec;
use pollux_types::{CheckpointPart, DiskAction, Lsn, Output, Record, RecordBody};

/// A fully received checkpoint.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Checkpoint {
    /// Log sequence number (LSN) of the last record that the checkpoint includes.
    pub lsn: Lsn,
    /// Operations to perform on the disks, in order.
    pub disk_actions: Vec<DiskAction>,
    /// The outputs that the primary had not released, oldest first. They replace all earlier unconfirmed outputs.
    pub outputs: Vec<Output>,
    /// The machine's state changes.
    pub machine: Vec<u8>,
}

/// State of checkpoint reception.
#[derive(Clone, Hash, Debug, Default)]
pub(super) struct IncomingCheckpoints {
    partial: Checkpoint,
    partial_bytes: u64,
    /// A complete checkpoint that has not been installed yet.
    complete: Option<Checkpoint>,
    /// Total number of parts received.
    pub(super) parts_received: u64,
    pub(super) ack_due: bool,
    /// Number of unexecuted records that change the strategy.
    pending_strategy_changes: usize,
    /// Whether a checkpoint is being installed. Execution pauses meanwhile, and the duration depends on the
    /// disks.
    pub(super) is_installing: bool,
    /// Counts the progress of installations.
    install_steps: u64,
    /// Whether the host has spare CPU time to execute ahead of the next checkpoint.
    replay_ahead: bool,
}

impl IncomingCheckpoints {
    /// Expects the first part of a new primary.
    pub(super) fn restart_parts(&mut self) {
        self.partial = Checkpoint::default();
        self.partial_bytes = 0;
        self.parts_received = 0;
        self.ack_due = false;
    }
}

/// Returns the strategy that `record` selects, if any.
fn strategy_set_by(record: &Record) -> Option<Strategy> {
    match &record.body {
        RecordBody::Control(control) => Strategy::from_control(control),
        _ => None,
    }
}

impl Backup {
    /// Returns the strategy in effect at the last executed record.
    #[must_use]
    pub fn strategy(&self) -> Strategy {
        self.config.strategy
    }

    /// Returns whether this replica should execute its log now.
    ///
    /// With a checkpoint strategy, a backup normally executes only after it suspects that the primary has failed. There
    /// are two exceptions. It executes up to the record that selects the strategy, because changes are relative to that
    /// record. It also executes while `replay_ahead` is set.
    pub(super) fn should_execute(&self) -> bool {
        match self.state {
            State::Active | State::Halted => false,
            // The primary changes this strategy only while its machine equals the last checkpoint.
            _ if self.config.strategy.is_speculative() => self.checkpoints.pending_strategy_changes > 0,
            State::Backup => {
                self.config.strategy.backup_executes()
                    || self.checkpoints.pending_strategy_changes > 0
                    || self.checkpoints.replay_ahead
            }
            State::Joining | State::Claiming(_) | State::Draining(_) | State::Ending => true,
        }
    }

    /// Sets whether the backup executes between checkpoints. The primary need not know this setting,
    /// because a checkpoint applies to a machine at any point since the previous checkpoint.
    pub fn set_replay_ahead(&mut self, replay_ahead: bool) {
        self.checkpoints.replay_ahead = replay_ahead;
    }

    pub(super) fn on_record_received(&mut self, record: &Record) {
        self.checkpoints.pending_strategy_changes += usize::from(strategy_set_by(record).is_some());
    }

    pub(super) fn on_record_executed(&mut self, record: &Record) {
        if let Some(strategy) = strategy_set_by(record) {
            self.checkpoints.pending_strategy_changes -= 1;
            self.config.strategy = strategy;
        }
    }

    /// Handles a checkpoint part. Ignores duplicates, and all parts after the claim has started.
    pub(super) fn handle_checkpoint_part(&mut self, lsn: Lsn, number: u64, part: CheckpointPart) {
        let is_accepted = self.accepts_records();
        let incoming = &mut self.checkpoints;
        if !is_accepted || number <= incoming.parts_received {
            return;
        }
        if number != incoming.parts_received + 1 {
            let last_received = incoming.parts_received;
            return self.transition(Trigger::ProtocolViolation(format!(
                "checkpoint part {number} follows part {last_received}"
            )));
        }
        incoming.parts_received = number;
        incoming.ack_due = true;
        if incoming.partial.lsn != lsn {
            incoming.partial = Checkpoint { lsn, ..Checkpoint::default() };
            incoming.partial_bytes = 0;
        }
        incoming.partial_bytes = incoming.partial_bytes.saturating_add(part_buffer_bytes(&part));
        if lsn > self.received_lsn {
            let last_received = self.received_lsn;
            self.transition(Trigger::ProtocolViolation(format!(
                "checkpoint includes record {lsn}, but the log ends at record {last_received}"
            )));
        } else if incoming.partial_bytes > self.config.max_checkpoint_bytes {
            self.transition(Trigger::ProtocolViolation(format!(
                "checkpoint exceeds the size limit at {} bytes",
                self.checkpoints.partial_bytes
            )));
        } else {
            match part {
                CheckpointPart::Disks(disk_actions) => incoming.partial.disk_actions.extend(disk_actions),
                CheckpointPart::Machine(bytes) => incoming.partial.machine.extend(bytes),
                CheckpointPart::Outputs(outputs) => incoming.partial.outputs.extend(outputs),
                CheckpointPart::End => {
                    // The primary has released all earlier outputs that the checkpoint does not carry.
                    if incoming.partial.outputs.is_empty() {
                        self.released_lsn = self.released_lsn.max(lsn);
                    }
                    incoming.complete = Some(core::mem::take(&mut incoming.partial));
                }
            }
        }
    }

    /// Returns the newest complete checkpoint, unless this replica has already executed past it. The caller
    /// must install it into the machine and disks, and then call [`Backup::skip_to`].
    ///
    /// Changes are relative to the last record that set the strategy, so no checkpoint is returned until that
    /// record has been executed.
    pub fn poll_checkpoint(&mut self) -> Option<Checkpoint> {
        let complete = self.checkpoints.complete.take_if(|_| self.checkpoints.pending_strategy_changes == 0)?;
        let is_usable = complete.lsn > self.executed_lsn && !matches!(self.state, State::Active | State::Halted);
        self.checkpoints.is_installing = is_usable;
        is_usable.then_some(complete)
    }

    /// Records that the installation has applied more pages, or completed a disk request.
    pub fn handle_install_progress(&mut self) {
        self.checkpoints.install_steps += 1;
    }

    /// With `remus`, new outputs wait for an installation, so it must not stall. Returns its progress.
    pub(super) fn awaited_install(&self) -> Option<(Lsn, u64)> {
        let is_awaited = self.checkpoints.is_installing && self.config.strategy.is_speculative();
        is_awaited.then_some((self.executed_lsn, self.checkpoints.install_steps))
    }

    /// With `remus`, discards the records after the last complete checkpoint, once that is installed.
    pub(super) fn discard_speculation(&mut self) {
        let IncomingCheckpoints { complete, is_installing, pending_strategy_changes, .. } = &self.checkpoints;
        let is_behind = *is_installing || complete.as_ref().is_some_and(|complete| complete.lsn > self.executed_lsn);
        if self.config.strategy.is_speculative() && *pending_strategy_changes == 0 && !is_behind {
            self.log = [].into();
            self.log_bytes = 0;
            self.executed_lsn = self.received_lsn;
        }
    }

    /// Returns the record with this LSN, if it is received and not yet executed.
    #[must_use]
    pub fn record(&self, lsn: Lsn) -> Option<&Record> {
        let index = lsn.0.checked_sub(self.log.front()?.lsn.0)?;
        self.log.get(usize::try_from(index).ok()?)
    }

    /// Discards the log up to and including `lsn`, after a checkpoint has brought the machine to that record.
    pub fn skip_to(&mut self, lsn: Lsn) {
        self.checkpoints.is_installing = false;
        while self.log.front().is_some_and(|first| first.lsn <= lsn) && self.pop_record().is_some() {}
        // The primary waits for this acknowledgement before it starts the next checkpoint.
        self.ack_due |= self.accepts_records();
    }
}

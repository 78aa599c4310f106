//! Checkpoint handling on the backup. The newest complete checkpoint replaces the log records that it
//! includes.
//!
//! Invariants: a checkpoint is applied completely or not at all. It is applied only after the primary has
//! released every output that it covers, because the backup can no longer reproduce those outputs. After its
//! claim starts the backup accepts no more parts, so it resumes from one checkpoint plus all later records.
//!
//! `primary/checkpoints.rs` is the sending side. `pollux-replica` applies a checkpoint to the machine and
//! disks.

use super::{Backup, Cause, State};
use crate::strategy::Strategy;
use crate::types::part_weight;
use alloc::format;
use alloc::vec::Vec;
use pollux_types::{CheckpointPart, DiskAction, Lsn, Record, RecordBody};

/// A fully received checkpoint.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Checkpoint {
    /// LSN of the last record that the checkpoint includes.
    pub lsn: Lsn,
    /// Operations to perform on the disks, in order.
    pub disk_actions: Vec<DiskAction>,
    /// The machine's state changes.
    pub machine: Vec<u8>,
}

/// State of checkpoint reception.
#[derive(Clone, Hash, Debug, Default)]
pub(super) struct IncomingCheckpoints {
    partial: Checkpoint,
    bytes: u64,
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
    /// Whether the host has spare CPU time to execute ahead of the next checkpoint.
    is_warm: bool,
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
        self.settings.strategy
    }

    /// Returns whether this replica should execute its log now.
    ///
    /// With a checkpoint strategy, a backup executes only after it suspects the primary. There are two
    /// exceptions: it executes up to the record that selects the strategy, because changes are relative to
    /// that record, and a warm backup executes whenever its host has spare time.
    pub(super) fn should_execute(&self) -> bool {
        match self.state {
            State::Active | State::Halted => false,
            State::Backup => {
                self.settings.strategy.backup_executes()
                    || self.incoming.pending_strategy_changes > 0
                    || self.incoming.is_warm
            }
            State::Joining | State::Claiming(_) | State::Draining(_) | State::Ending => true,
        }
    }

    /// Sets whether the backup executes between checkpoints, which shortens a takeover. This can change at
    /// any time without the primary's knowledge, because a checkpoint applies to a machine at any point since
    /// the previous one.
    pub fn set_warm(&mut self, is_warm: bool) {
        self.incoming.is_warm = is_warm;
    }

    /// Returns the number of steps that a takeover would have to execute.
    #[must_use]
    pub fn steps_behind(&self) -> u64 {
        self.log.back().map_or(0, |newest| newest.icount.0.saturating_sub(self.icount.0))
    }

    pub(super) fn on_record_received(&mut self, record: &Record) {
        self.incoming.pending_strategy_changes += usize::from(strategy_set_by(record).is_some());
    }

    pub(super) fn on_record_executed(&mut self, record: &Record) {
        if let Some(strategy) = strategy_set_by(record) {
            self.incoming.pending_strategy_changes -= 1;
            self.settings.strategy = strategy;
        }
    }

    /// Handles a checkpoint part. Ignores duplicates, and all parts after the claim has started.
    pub(super) fn handle_part(&mut self, lsn: Lsn, number: u64, part: CheckpointPart) {
        let incoming = &mut self.incoming;
        if !matches!(self.state, State::Backup) || number <= incoming.parts_received {
            return;
        }
        if number != incoming.parts_received + 1 {
            let last_received = incoming.parts_received;
            return self.transition(Cause::Fault(format!("checkpoint part {number} follows part {last_received}")));
        }
        (incoming.parts_received, incoming.ack_due) = (number, true);
        if incoming.partial.lsn != lsn {
            (incoming.partial, incoming.bytes) = (Checkpoint { lsn, ..Checkpoint::default() }, 0);
        }
        incoming.bytes = incoming.bytes.saturating_add(part_weight(&part));
        if lsn > self.received {
            let last_received = self.received;
            self.transition(Cause::Fault(format!(
                "checkpoint includes record {lsn}, but the log ends at record {last_received}"
            )));
        } else if incoming.bytes > self.settings.max_checkpoint_bytes {
            self.transition(Cause::Fault(format!(
                "checkpoint exceeds the size limit at {} bytes",
                self.incoming.bytes
            )));
        } else {
            match part {
                CheckpointPart::Disks(disk_actions) => incoming.partial.disk_actions.extend(disk_actions),
                CheckpointPart::Machine(bytes) => incoming.partial.machine.extend(bytes),
                CheckpointPart::End => {
                    incoming.complete = Some(core::mem::take(&mut incoming.partial));
                    // The primary sends End only after it has released all outputs that the checkpoint
                    // covers.
                    self.released = self.released.max(lsn);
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
        let complete = self.incoming.complete.take_if(|_| self.incoming.pending_strategy_changes == 0)?;
        let is_usable = complete.lsn > self.executed && !matches!(self.state, State::Active | State::Halted);
        self.incoming.is_installing = is_usable;
        is_usable.then_some(complete)
    }

    /// Returns the record with this LSN, if it is received and not yet executed.
    #[must_use]
    pub fn record(&self, lsn: Lsn) -> Option<&Record> {
        let index = lsn.0.checked_sub(self.log.front()?.lsn.0)?;
        self.log.get(usize::try_from(index).ok()?)
    }

    /// Discards the log up to and including `lsn`, after a checkpoint has brought the machine to that record.
    pub fn skip_to(&mut self, lsn: Lsn) {
        self.incoming.is_installing = false;
        while self.log.front().is_some_and(|first| first.lsn <= lsn) && self.pop_record().is_some() {}
        // The primary waits for this acknowledgement before it starts the next checkpoint.
        self.ack_due |= self.accepts_records();
    }
}

//! Checkpoints, from the side that holds them: the newest whole one takes the place of the log that it has seen.
//!
//! Invariants: a checkpoint is used whole or not at all; and only once every output that it covers has left the primary,
//! for this side could not come to those outputs again, to repeat them. From its claim on this side takes no more in, so
//! what it goes on from is a checkpoint and all of the log behind it.
//!
//! Mirrored by `primary/checkpoints.rs`. Not here: how the machine and the disks take one (`pollux-replica`).

use super::{Backup, Cause, State};
use crate::strategy::Strategy;
use crate::types::part_weight;
use alloc::format;
use alloc::vec::Vec;
use pollux_types::{CheckpointPart, DiskStep, Lsn, Record, RecordBody};

/// All that a checkpoint says.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Checkpoint {
    /// The newest record that it has seen.
    pub lsn: Lsn,
    /// What the disks are to be asked for, in order.
    pub steps: Vec<DiskStep>,
    /// What has changed of the machine.
    pub machine: Vec<u8>,
}

/// What has come.
#[derive(Clone, Hash, Debug, Default)]
pub(super) struct Incoming {
    next: Checkpoint,
    bytes: u64,
    /// Not in use yet.
    whole: Option<Checkpoint>,
    /// Parts that have come, and whether that is still to be said.
    pub(super) taken: u64,
    pub(super) tells: bool,
    /// Records that wait and that say how the VM is kept one.
    told: usize,
    /// One is being taken: the disks have their part in that, and nothing is executed meanwhile.
    pub(super) is_in_use: bool,
    /// Its host has time to execute ahead of the next checkpoint.
    is_warm: bool,
}

/// How the VM is kept one from this record on, if it says so.
fn told_by(record: &Record) -> Option<Strategy> {
    match &record.body {
        RecordBody::Control(control) => Strategy::of(control),
        _ => None,
    }
}

impl Backup {
    /// How the VM is kept one, where this side has executed to.
    #[must_use]
    pub fn strategy(&self) -> Strategy {
        self.settings.strategy
    }

    /// Whether this side executes what it holds.
    ///
    /// Rule: one that lives on checkpoints executes nothing before its primary seems to be gone; but first it executes to where
    /// the log says so, for changes count from there. A warm one executes whenever its host has time.
    pub(super) fn executes(&self) -> bool {
        match self.state {
            State::Live | State::Halted => false,
            State::Backup => {
                self.settings.strategy.executes() || self.incoming.told > 0 || self.incoming.is_warm
            }
            State::Joining | State::Claiming(_) | State::Draining(_) | State::Ending => true,
        }
    }

    /// Whether this side executes though it lives on checkpoints, so that a takeover has little left. It may change at any time,
    /// and the primary need not know: a checkpoint fits a machine anywhere on the way to it.
    pub fn set_warm(&mut self, is_warm: bool) {
        self.incoming.is_warm = is_warm;
    }

    /// Steps that a takeover would have to execute.
    #[must_use]
    pub fn steps_behind(&self) -> u64 {
        self.log.back().map_or(0, |newest| newest.icount.0.saturating_sub(self.icount.0))
    }

    pub(super) fn note_received(&mut self, record: &Record) {
        self.incoming.told += usize::from(told_by(record).is_some());
    }

    pub(super) fn note_executed(&mut self, record: &Record) {
        if let Some(strategy) = told_by(record) {
            self.incoming.told -= 1;
            self.settings.strategy = strategy;
        }
    }

    /// Rule: from the claim on, nothing is taken in.
    pub(super) fn handle_part(&mut self, lsn: Lsn, number: u64, part: CheckpointPart) {
        let incoming = &mut self.incoming;
        if !matches!(self.state, State::Backup) || number <= incoming.taken {
            return;
        }
        if number != incoming.taken + 1 {
            let held = incoming.taken;
            return self
                .move_on(Cause::Fault(format!("part {number} of its checkpoints follows part {held}")));
        }
        (incoming.taken, incoming.tells) = (number, true);
        if incoming.next.lsn != lsn {
            (incoming.next, incoming.bytes) = (Checkpoint { lsn, ..Checkpoint::default() }, 0);
        }
        incoming.bytes = incoming.bytes.saturating_add(part_weight(&part));
        if lsn > self.received {
            let held = self.received;
            self.move_on(Cause::Fault(format!(
                "a checkpoint has seen record {lsn}, and it has sent up to {held}"
            )));
        } else if incoming.bytes > self.settings.checkpoint_bytes_max {
            self.move_on(Cause::Fault(format!("a checkpoint has {} bytes and goes on", self.incoming.bytes)));
        } else {
            match part {
                CheckpointPart::Disks(steps) => incoming.next.steps.extend(steps),
                CheckpointPart::Machine(bytes) => incoming.next.machine.extend(bytes),
                CheckpointPart::End => {
                    incoming.whole = Some(core::mem::take(&mut incoming.next));
                    // Its end says so.
                    self.released = self.released.max(lsn);
                }
            }
        }
    }

    /// The newest checkpoint, if it is whole and this side is not beyond it: from here on the machine must be as it says, and
    /// its disks. Call [`Backup::pass_over`] when that is done.
    ///
    /// Rule: changes count from the newest record that says how the VM is kept one: who has not executed that cannot use them.
    pub fn poll_checkpoint(&mut self) -> Option<Checkpoint> {
        let whole = self.incoming.whole.take_if(|_| self.incoming.told == 0)?;
        let is_of_use = whole.lsn > self.executed && !matches!(self.state, State::Live | State::Halted);
        self.incoming.is_in_use = is_of_use;
        is_of_use.then_some(whole)
    }

    /// A record that is not executed yet.
    #[must_use]
    pub fn record(&self, lsn: Lsn) -> Option<&Record> {
        let index = lsn.0.checked_sub(self.log.front()?.lsn.0)?;
        self.log.get(usize::try_from(index).ok()?)
    }

    /// The machine is as it was behind this record: the log to there is done with.
    pub fn pass_over(&mut self, lsn: Lsn) {
        self.incoming.is_in_use = false;
        while self.log.front().is_some_and(|first| first.lsn <= lsn) && self.pop_record().is_some() {}
        // The next one waits for this news.
        self.ack_due |= self.takes_log();
    }
}

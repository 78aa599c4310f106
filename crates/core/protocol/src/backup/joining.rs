//! The backup's side of a *join*, in which a copy of a running workload catches up and becomes the
//! backup.
//!
//! Invariant: a joining backup never tries to become primary (never *claims*) before it receives [`Message::Joined`],
//! which the primary sends after all records written so far. A replica that claims can therefore reproduce every
//! released output.
//!
//! `primary/joining.rs` is the other side. `pollux-replication` copies the machine.

use super::{Backup, BackupCommand, State, Trigger};
use crate::failure_detector::FailureDetector;
use crate::peer::PeerId;
use crate::types::{HaltReason, HostTime, ProtocolConfig};
use alloc::format;
use pollux_types::{Generation, Lsn};

#[cfg(doc)]
use crate::types::Message;

impl Backup {
    /// Creates a joining backup whose machine is a copy of `primary`'s after record `snapshot_lsn`, in
    /// `generation`.
    #[must_use]
    pub fn new_joining(
        config: ProtocolConfig,
        generation: Generation,
        now: HostTime,
        primary: PeerId,
        snapshot_lsn: Lsn,
    ) -> Self {
        // Nothing depends on a joining backup, so it can use the longer stall timeout for failure detection.
        let joining_config = ProtocolConfig { failure_timeout: config.stall_timeout, ..config.clone() };
        let detector = FailureDetector::new(&joining_config, now);
        let backup = Self::new(config, generation, now, primary);
        Self {
            state: State::Joining,
            detector,
            received_lsn: snapshot_lsn,
            executed_lsn: snapshot_lsn,
            released_lsn: snapshot_lsn,
            ..backup
        }
    }

    /// Performs the state transitions of a joining backup.
    pub(super) fn transition_while_joining(&mut self, cause: Trigger) {
        match cause {
            Trigger::Joined(now) => self.become_backup(now),
            // A joining backup must not claim, because it may be unable to reproduce released outputs.
            Trigger::PrimaryGone(_) | Trigger::HandedOver(_) | Trigger::WorkloadExited | Trigger::Dismissed => {
                self.halt(HaltReason::NotJoined);
            }
            Trigger::Stalled => self.leave_with(HaltReason::Stalled),
            Trigger::ProtocolViolation(reason) => self.leave_with(HaltReason::ProtocolViolation(reason)),
            Trigger::LeaveRequested => self.leave_with(HaltReason::Left),
            Trigger::Diverged => self.halt_diverged(),
            Trigger::Won | Trigger::Lost | Trigger::Replayed => {}
        }
    }

    /// Adopts the primary's generation (failover number) while joining. No check with the store is needed: a joining
    /// backup does not claim, and the store validates a later claim against the primary of that generation.
    pub(super) fn adopt_generation(&mut self, from: PeerId, generation: Generation) {
        if matches!(self.state, State::Joining) && from == self.primary {
            self.generation = self.generation.max(generation);
        }
    }

    /// Returns whether this replica accepts and acknowledges records.
    pub(super) fn accepts_records(&self) -> bool {
        matches!(self.state, State::Joining | State::Backup)
    }

    /// Handles `Joined`. The received log must end exactly at `last`.
    pub(super) fn handle_joined(&mut self, now: HostTime, last: Lsn) {
        if last == self.received_lsn {
            self.transition(Trigger::Joined(now));
        } else {
            let last_received = self.received_lsn;
            self.transition(Trigger::ProtocolViolation(format!(
                "Joined refers to record {last}, but the log ends at record {last_received}"
            )));
        }
    }

    pub(super) fn become_backup(&mut self, now: HostTime) {
        self.detector = FailureDetector::new(&self.config, now);
        self.state = State::Backup;
        self.commands.push_back(BackupCommand::Joined(self.generation));
        // The primary's failure timeout starts now too, so acknowledge immediately.
        self.queue_ack(now);
    }
}

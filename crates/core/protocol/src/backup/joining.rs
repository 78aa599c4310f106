//! A replica copied from a running VM, from its creation until it becomes the backup.
//!
//! Invariant: a joining backup never claims before it receives [`Message::Joined`], which the primary sends
//! after all records written so far. A replica that claims can therefore reproduce every released output.
//!
//! `primary/joining.rs` is the other side. `pollux-replica` copies the machine.

use super::{Backup, BackupCommand, Cause, State};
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
        settings: ProtocolConfig,
        generation: Generation,
        now: HostTime,
        primary: PeerId,
        snapshot_lsn: Lsn,
    ) -> Self {
        // Nothing depends on a joining backup, so it can use the longer stall timeout for failure detection.
        let detector = FailureDetector::new(settings.stall_timeout_ns, settings.stall_timeout_ns, now);
        let new = Self::new(settings, generation, now, primary);
        Self {
            state: State::Joining,
            detector,
            received: snapshot_lsn,
            executed: snapshot_lsn,
            released: snapshot_lsn,
            ..new
        }
    }

    /// Performs the state transitions of a joining backup.
    pub(super) fn transition_while_joining(&mut self, cause: Cause) {
        match cause {
            Cause::Joined(now) => self.become_backup(now),
            // A joining backup must not claim, because it may be unable to reproduce released outputs.
            Cause::PrimaryGone(_) | Cause::HandedOver(_) | Cause::Ended | Cause::Released => {
                self.halt(HaltReason::NotJoined);
            }
            Cause::Stalled => self.leave_with(HaltReason::Stalled),
            Cause::Fault(reason) => self.leave_with(HaltReason::PeerFault(reason)),
            Cause::LeaveRequested => self.leave_with(HaltReason::Left),
            Cause::Diverged => self.halt_diverged(),
            Cause::Won | Cause::Lost | Cause::Replayed => {}
        }
    }

    /// Adopts the primary's generation while joining. No check with the arbiter is needed: a joining backup
    /// does not claim, and a later claim is validated against the holder of that generation.
    pub(super) fn follow_generation(&mut self, from: PeerId, generation: Generation) {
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
        if last == self.received {
            self.transition(Cause::Joined(now));
        } else {
            let last_received = self.received;
            self.transition(Cause::Fault(format!(
                "Joined refers to record {last}, but the log ends at record {last_received}"
            )));
        }
    }

    pub(super) fn become_backup(&mut self, now: HostTime) {
        let ProtocolConfig { failure_timeout_ns, stall_timeout_ns, .. } = self.settings;
        self.detector = FailureDetector::new(failure_timeout_ns, stall_timeout_ns, now);
        self.state = State::Backup;
        self.commands.push_back(BackupCommand::Joined(self.generation));
        // The primary's failure timeout starts now too, so acknowledge immediately.
        self.queue_ack(now);
    }
}

//! Planned handover of the primary role to the backup.
//!
//! Invariant: after [`Primary::hand_over`], the primary executes nothing and releases no output unless it wins the next
//! primary election.

use super::{Primary, State, Trigger};
use crate::backup::Backup;
use crate::types::{HostTime, Message, ProtocolConfig};
use pollux_types::{Generation, Icount, Lsn, RecordBody, VirtTime};

impl Primary {
    /// Hands the primary role over to the backup. Returns false if there is no healthy backup. All inputs and outputs
    /// up to the logical time `icount` must have been logged and held, and no request to a shared disk may be in
    /// flight.
    ///
    /// If this returns true, the primary executes and releases nothing unless it wins the next election.
    pub fn hand_over(&mut self, now: HostTime, icount: Icount, time: VirtTime) -> bool {
        if matches!(self.state, State::Primary) {
            // Extend the log to the current icount, so that the backup resumes there. This also forces
            // deferred records out.
            self.append_record(icount, RecordBody::Progress);
        }
        self.flush(now, icount, time);
        self.transition(Trigger::HandoverRequested(now));
        self.check_invariants();
        matches!(self.state, State::HandingOver(_))
    }

    /// Creates the primary that a backup becomes after it has won `generation` (the failover number) and replayed its
    /// log. Keeps the backup's network state. Notifies the old primary, which waits for that message after a handover.
    #[must_use]
    pub fn from_backup(
        backup: &Backup,
        config: ProtocolConfig,
        generation: Generation,
        now: HostTime,
        next_lsn: Lsn,
    ) -> Self {
        let mut primary = Self::new_unprotected(config, generation, now, next_lsn);
        primary.handle_network(now, backup.has_network());
        primary.heartbeats_due.insert(backup.primary());
        primary
    }

    /// Handles a message during a handover. Acknowledgements are ignored. A goodbye or a newer generation ends the
    /// wait, and the election result then shows whether the backup took over.
    pub(super) fn handle_while_handing_over(&mut self, now: HostTime, message: &Message) {
        let backup_leaves = message.generation() == self.generation && matches!(message, Message::Goodbye { .. });
        if backup_leaves || message.generation() > self.generation {
            self.transition(Trigger::HandoverWaitEnded(now));
        }
    }
}

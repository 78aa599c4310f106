//! Planned handover of the VM to the backup.
//!
//! Invariant: after [`Primary::hand_over`], the primary executes nothing and releases nothing unless it wins
//! a new generation.

use super::{Cause, Primary, State};
use crate::backup::Backup;
use crate::types::{HostTime, Message, ProtocolConfig};
use pollux_types::{Generation, Icount, Lsn, RecordBody, VirtTime};

impl Primary {
    /// Hands the VM over to the backup. Returns false if there is no healthy backup. All inputs and outputs
    /// up to `icount` must have been admitted and held, and no request to a shared disk may be in flight.
    ///
    /// After a return of true, the primary executes and releases nothing unless it reclaims the VM from the
    /// arbiter.
    pub fn hand_over(&mut self, now: HostTime, icount: Icount, time: VirtTime) -> bool {
        if matches!(self.state, State::Primary) {
            // Extend the log to the current icount, so that the backup resumes there. This also forces
            // deferred records out.
            self.admit(icount, RecordBody::Progress);
        }
        self.flush(now, icount, time);
        self.transition(Cause::HandOver(now));
        self.check_invariants();
        matches!(self.state, State::HandingOver(_))
    }

    /// Creates the primary that a backup becomes after it has won `generation` and replayed its log. Keeps
    /// the backup's network state. Notifies the old primary, which waits for that message after a handover.
    #[must_use]
    pub fn from_backup(
        backup: &Backup,
        settings: ProtocolConfig,
        generation: Generation,
        now: HostTime,
        next_lsn: Lsn,
    ) -> Self {
        let mut new = Self::new_solo(settings, generation, now, next_lsn);
        new.handle_network(now, backup.reaches_network());
        new.heartbeats_due.insert(backup.primary());
        new
    }

    /// Handles a message during a handover. Acknowledgements are ignored. A goodbye or a newer generation
    /// ends the wait, and the arbiter then tells whether the backup took over.
    pub(super) fn handle_while_handing_over(&mut self, now: HostTime, message: &Message) {
        let leaves = message.generation() == self.generation && matches!(message, Message::Goodbye { .. });
        if leaves || message.generation() > self.generation {
            self.transition(Cause::HandedOver(now));
        }
    }
}

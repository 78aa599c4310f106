//! Giving the VM to the backup in good order.
//!
//! Invariant: from [`Primary::hand_over`] on nothing is executed and nothing leaves, until this side has won a
//! generation.

use super::{Cause, Primary, State};
use crate::backup::Backup;
use crate::types::{HostTime, Message, Settings};
use pollux_types::{Generation, Icount, Lsn, RecordBody, VirtTime};

impl Primary {
    /// Gives the VM to the backup, if there is one that counts as alive. The machine stands at `icount`, and everything
    /// up to there has been admitted and held. True: from here on nothing is executed and nothing leaves, until the
    /// arbiter gives the VM back; call this only when no request to a shared disk is under way.
    pub fn hand_over(&mut self, now: HostTime, icount: Icount, time: VirtTime) -> bool {
        if matches!(self.state, State::Primary) {
            // The log reaches to where the VM stops, so that the backup goes on from there; and nothing of it waits.
            self.admit(icount, RecordBody::Progress);
        }
        self.flush(now, icount, time);
        self.move_on(Cause::HandOver(now));
        self.invariants();
        matches!(self.state, State::HandingOver(_))
    }

    /// What a backup becomes that has won `generation` and replayed its log. It goes on knowing whether clients reach it. The
    /// primary from before is told, for one that has handed the VM over waits for that.
    #[must_use]
    pub fn new_taken_over(
        before: &Backup,
        settings: Settings,
        generation: Generation,
        now: HostTime,
        next_lsn: Lsn,
    ) -> Self {
        let mut new = Self::new_solo(settings, generation, now, next_lsn);
        new.handle_network(now, before.reaches_network());
        new.heartbeats.insert(before.primary());
        new
    }

    /// Acknowledgements come too late now. A backup that leaves, or whose message is a live side's, ends the wait;
    /// whether it is live only the arbiter knows.
    pub(super) fn handle_while_handing_over(&mut self, now: HostTime, message: &Message) {
        let leaves = message.generation() == self.generation && matches!(message, Message::Goodbye { .. });
        if leaves || message.generation() > self.generation {
            self.move_on(Cause::HandedOver(now));
        }
    }
}

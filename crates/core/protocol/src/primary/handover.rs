//! Planned handover of the primary role to a backup. Another backup keeps receiving heartbeats, so that it does
//! not compete.
//!
//! Invariant: after [`Primary::hand_over`], the primary executes nothing and releases no output unless it wins the next
//! primary election.

use super::{Primary, State, Trigger};
use crate::backup::Backup;
use crate::peer::PeerId;
use crate::types::{HostTime, JoinFailure, Message, ProtocolConfig};
use pollux_types::{Generation, Icount, Lsn, RecordBody, VirtTime};

/// A handover that waits for the backup to take over.
#[derive(Clone, Hash, Debug)]
pub(super) struct PendingHandover {
    to: PeerId,
    /// When the primary claims the next generation itself.
    pub(super) deadline: HostTime,
}

impl Primary {
    /// Hands the primary role over to the backup `to`, or to the most suitable one. Returns false if there is no such
    /// backup. All inputs and outputs up to the logical time `icount` must have been logged and held, and no request to
    /// a shared disk may be in flight.
    ///
    /// If this returns true, the primary executes and releases nothing unless it wins the next election.
    pub fn hand_over(&mut self, now: HostTime, icount: Icount, time: VirtTime, to: Option<PeerId>) -> bool {
        let successor = self.choose_successor(to);
        if matches!(self.state, State::Primary) {
            // Extend the log to the current icount, so that the backup resumes there. This also forces
            // deferred records out.
            self.append_record(icount, RecordBody::Progress);
        }
        self.flush(now, icount, time);
        if let Some(successor) = successor {
            self.transition(Trigger::HandoverRequested(now, successor));
        }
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

    /// Prefers a backup that clients can reach, and then the one with the least log to replay.
    fn choose_successor(&self, to: Option<PeerId>) -> Option<PeerId> {
        let candidates = self.peers.iter().filter(|peer| to.is_none_or(|to| peer.id == to));
        candidates.max_by_key(|peer| (peer.has_network, peer.executed_lsn)).map(|peer| peer.id)
    }

    /// Sends `Handover` to one backup, and ignores its acknowledgements from now on.
    pub(super) fn begin_handover(&mut self, now: HostTime, to: PeerId) {
        let handover = Message::Handover { generation: self.generation, last: self.lsn };
        self.drop_joining_backup(JoinFailure::NoLongerPrimary);
        self.remove_peers(|peer| peer.id == to);
        self.heartbeats_due.remove(&to);
        self.messages.push_back((to, handover));
        self.handed_over = true;
        self.state = State::HandingOver(PendingHandover { to, deadline: now.after(self.config.handover_timeout) });
    }

    pub(super) fn is_handing_over_to(&self, id: PeerId) -> bool {
        matches!(&self.state, State::HandingOver(handover) if handover.to == id)
    }
}

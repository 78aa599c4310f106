//! Planned handover of the primary role to a backup. Another backup keeps receiving heartbeats, so that it does
//! not compete. In an [exchange](crate::exchange), both then follow the successor.
//!
//! Invariant: after a handover has begun, the primary logs nothing, executes nothing and releases no output unless it wins
//! the next primary election.

use super::{HeldOutput, Primary, PrimaryCommand, State};
use crate::backup::Backup;
use crate::exchange::{LinkedBackup, Successor};
use crate::peer::{Peer, PeerId};
use crate::types::{HostTime, JoinFailure, Message, ProtocolConfig};
use alloc::vec::Vec;
use pollux_types::{Generation, Icount, Lsn, Output, RecordBody, VirtTime};

/// A handover that waits for the backup to take over.
#[derive(Clone, Hash, Debug)]
pub(super) struct PendingHandover {
    to: PeerId,
    /// When the primary claims the next generation itself.
    pub(super) deadline: HostTime,
    stage: Stage,
}

/// The last message that was sent.
#[derive(Clone, Copy, Hash, Debug)]
enum Stage {
    /// The successor has not responded to `ExchangeRequest` yet.
    Request { other: Option<LinkedBackup> },
    /// `Follow` was sent to this backup. It must have it before the successor wins, or it could not continue if this
    /// replica and the successor both failed.
    Follow(PeerId),
    /// The successor may claim.
    Handover,
}

impl Primary {
    /// Hands the primary role over to the backup `to`, or to the most suitable one. This replica then halts, and so does
    /// any other backup. Returns false if there is no such backup. All inputs and outputs up to the logical time `icount`
    /// must have been logged and held, and no request to a shared disk may be in flight.
    ///
    /// If this returns true, the primary executes and releases nothing unless it wins the next election.
    pub fn hand_over(&mut self, now: HostTime, icount: Icount, time: VirtTime, to: Option<PeerId>) -> bool {
        let successor = self.choose_successor(to);
        self.begin_handover(now, icount, time, successor, Stage::Handover)
    }

    /// Like [`Self::hand_over`], and this replica and `other` become backups of `to`. The machine must be at a step
    /// boundary, and with a strategy of checkpoints, the backups must have installed its state.
    pub fn exchange_roles(
        &mut self,
        now: HostTime,
        icount: Icount,
        time: VirtTime,
        to: PeerId,
        other: Option<LinkedBackup>,
    ) -> bool {
        let successor = self.choose_successor(Some(to));
        let other = other.filter(|other| self.backups().any(|backup| backup == other.id));
        self.begin_handover(now, icount, time, successor, Stage::Request { other })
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
        for follower in backup.followers() {
            primary.peers.push(Peer::new_follower(*follower, &primary.config, now, primary.lsn));
            primary.heartbeats_due.insert(*follower);
            primary.state = State::Primary;
        }
        primary.handle_network(now, backup.has_network());
        primary.heartbeats_due.insert(backup.primary());
        primary
    }

    /// Returns the backup `to`. Without one, prefers a backup that could serve clients, and then the one with the least
    /// log to replay.
    #[must_use]
    pub fn choose_successor(&self, to: Option<PeerId>) -> Option<PeerId> {
        let candidates = self.peers.iter().filter(|peer| to.is_none_or(|to| peer.id == to));
        candidates.max_by_key(|peer| (peer.has_network, peer.executed_lsn)).map(|peer| peer.id)
    }

    /// Returns whether the machines and the disks of all backups have executed the log up to `lsn`.
    #[must_use]
    pub fn have_backups_executed(&self, lsn: Lsn) -> bool {
        self.peers.iter().all(|peer| peer.executed_lsn >= lsn)
    }

    /// Ends the log, tells `to` so, and ignores its acknowledgements from now on. Returns whether a handover is in progress.
    fn begin_handover(
        &mut self,
        now: HostTime,
        icount: Icount,
        time: VirtTime,
        to: Option<PeerId>,
        stage: Stage,
    ) -> bool {
        let is_primary = matches!(self.state, State::Primary);
        if is_primary {
            // Extend the log to the current icount, so that the backup resumes there. This also forces
            // deferred records out.
            self.append_record(icount, RecordBody::Progress);
        }
        self.flush(now, icount, time);
        if is_primary && let Some(to) = to {
            let generation = self.generation;
            let last = self.lsn;
            let message = match stage {
                Stage::Request { other } => {
                    Message::ExchangeRequest { generation, last, other: other.map(|other| other.link) }
                }
                Stage::Follow(_) | Stage::Handover => Message::Handover { generation, last },
            };
            self.drop_joining_backup(JoinFailure::NoLongerPrimary);
            self.remove_peers(|peer| peer.id == to);
            self.heartbeats_due.remove(&to);
            self.messages.push_back((to, message));
            self.handed_over = true;
            let deadline = now.after(self.config.handover_timeout);
            self.state = State::HandingOver(PendingHandover { to, deadline, stage });
        }
        self.check_invariants();
        matches!(self.state, State::HandingOver(_))
    }

    /// Passes the offer on to the other backup. Without one, tells the successor to take over.
    pub(super) fn handle_exchange_offer(&mut self, successor: Successor, counts_other: bool) {
        let State::HandingOver(handover) = &mut self.state else { return };
        let Stage::Request { other } = handover.stage else { return };
        if successor.id != handover.to {
            return;
        }
        let generation = self.generation;
        let last = self.lsn;
        let follower = other.filter(|other| counts_other && self.peers.iter().any(|peer| peer.id == other.id));
        if let Some(LinkedBackup { id, link }) = follower {
            handover.stage = Stage::Follow(id);
            self.messages
                .push_back((id, Message::Follow { generation, last, link, successor: successor.identity.clone() }));
        } else {
            handover.stage = Stage::Handover;
            self.messages.push_back((successor.id, Message::Handover { generation, last }));
        }
        self.commands.push_back(PrimaryCommand::ExpectSuccessor(successor.identity.clone()));
        self.successor = Some(successor);
    }

    pub(super) fn awaited_follower(&self) -> Option<PeerId> {
        match self.state {
            State::HandingOver(PendingHandover { stage: Stage::Follow(id), .. }) => Some(id),
            _ => None,
        }
    }

    /// Tells the successor to take over, because `follower` has responded or is lost.
    pub(super) fn stop_awaiting_follower(&mut self, follower: PeerId) {
        if self.awaited_follower() == Some(follower)
            && let State::HandingOver(handover) = &mut self.state
        {
            handover.stage = Stage::Handover;
            self.messages.push_back((handover.to, Message::Handover { generation: self.generation, last: self.lsn }));
        }
    }

    /// Returns whether `message` shows that the successor has won the next generation. It is then a message for the
    /// [`Backup`] that this replica becomes.
    #[must_use]
    pub fn confirms_takeover(&self, from: PeerId, message: &Message) -> bool {
        let is_from_successor = self.successor.as_ref().is_some_and(|successor| successor.id == from);
        is_from_successor && message.generation() == self.generation.next()
    }

    /// Ends this state machine, because the successor has won. The other backup gets no goodbye: it follows too, or it
    /// loses its claim.
    pub(super) fn step_down(&mut self) {
        assert!(self.handed_over && self.successor.is_some(), "only a follower becomes a backup");
        self.state = State::Halted;
        self.remove_peers(|_| true);
        self.messages.clear();
        self.heartbeats_due.clear();
        self.commands.clear();
    }

    /// Returns the successor once it has won. The caller must then continue with [`Backup::from_primary`], or halt.
    #[must_use]
    pub fn new_primary(&self) -> Option<&Successor> {
        if matches!(self.state, State::Halted) { self.successor.as_ref() } else { None }
    }

    /// Removes the outputs that this replica has not released, oldest first.
    pub fn take_held_outputs(&mut self) -> Vec<Output> {
        assert!(matches!(self.state, State::Halted), "a primary's outputs leave only through the gate");
        let held = self.gate.iter().map(|HeldOutput { output, .. }| output.clone()).collect();
        self.gate = Default::default();
        self.held_bytes = 0;
        held
    }

    /// Returns whether a handover has begun, and this replica has not won an election since.
    #[must_use]
    pub fn has_handed_over(&self) -> bool {
        self.handed_over
    }

    pub(super) fn is_handing_over_to(&self, id: PeerId) -> bool {
        matches!(&self.state, State::HandingOver(handover) if handover.to == id)
    }
}

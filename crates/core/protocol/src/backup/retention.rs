//! How a backup follows its primary into the next generation (failover number), after the primary has lost its other
//! backup.
//!
//! Invariant: a backup advances its generation only after [`Message::Retain`], and only if its own primary has won that
//! generation. That primary releases no output without this backup's acknowledgement, so the backup may claim the
//! generation after it.
//!
//! `primary/backups.rs` is the other side.

use super::{Backup, BackupCommand, State};
use crate::types::{HostTime, Message};

impl Backup {
    /// Confirms `Retain`.
    pub(super) fn handle_retain(&mut self) {
        if matches!(self.state, State::Backup) && !self.is_retained {
            self.is_retained = true;
            self.messages.push_back(Message::Retain { generation: self.generation });
        }
    }

    /// Handles the news that the primary has won the next generation, from the primary or from the arbiter.
    pub(super) fn follow_primary(&mut self, now: HostTime) {
        if !core::mem::take(&mut self.is_retained) {
            return;
        }
        let next = self.generation.next();
        match &mut self.state {
            State::Backup => {
                self.commands.retain(|command| !matches!(command, BackupCommand::Retained(_)));
                self.commands.push_back(BackupCommand::Retained(next));
            }
            State::Claiming(claim) => claim.advance(now),
            State::Joining | State::Draining(_) | State::Ending | State::Active | State::Halted => return,
        }
        self.generation = next;
        self.successor = None;
    }
}

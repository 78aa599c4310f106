//! The backups' sides of an [exchange](crate::exchange): the successor, and the other backup that follows it.

use super::{Backup, BackupCommand, State};
use crate::exchange::Successor;
use crate::failure_detector::FailureDetector;
use crate::peer::PeerId;
use crate::primary::Primary;
use crate::types::{HostTime, Message, ProtocolConfig};
use pollux_types::{Generation, Lsn, PrimaryIdentity};

impl Backup {
    /// Creates the backup that `primary` becomes once [`Primary::new_primary`] returns its successor.
    #[must_use]
    pub fn from_primary(primary: &Primary, config: ProtocolConfig, now: HostTime) -> Self {
        let successor = primary.new_primary().expect("the successor has won");
        let status = primary.status();
        let mut backup = Self::new(config, status.generation.next(), now, successor.id);
        backup.config.strategy = primary.strategy();
        backup.received_lsn = status.lsn;
        backup.executed_lsn = status.lsn;
        backup.has_heard_from_primary = true;
        backup.handle_network(now, primary.has_network());
        backup
    }

    /// Returns whether an `ExchangeRequest` or a `Follow` with these fields applies: it is from this replica's primary,
    /// and this replica has the whole log.
    #[must_use]
    pub fn can_exchange(&self, from: PeerId, generation: Generation, last: Lsn) -> bool {
        let is_current = from == self.primary && generation == self.generation;
        let is_first = self.followers.is_empty() && self.successor.is_none();
        matches!(self.state, State::Backup) && is_current && is_first && last == self.received_lsn
    }

    /// Accepts an `ExchangeRequest` that [`Self::can_exchange`]. `own` is this replica's identity, and `other` is the link
    /// to the primary's other backup.
    pub fn offer_exchange(&mut self, own: PrimaryIdentity, other: Option<PeerId>) {
        assert!(self.followers.is_empty(), "a backup makes one offer");
        self.followers.push(self.primary);
        self.followers.extend(other);
        let generation = self.generation;
        self.messages.push_back(Message::ExchangeOffer { generation, successor: own, counts_other: other.is_some() });
    }

    /// Accepts a `Follow` that [`Self::can_exchange`]. `successor` is `None` if the link to it has failed.
    pub fn expect_successor(&mut self, successor: Option<Successor>) {
        self.successor = successor;
        self.messages.push_back(Message::Following { generation: self.generation });
    }

    /// Returns the replicas that are this one's backups once it has won the next generation.
    pub(crate) fn followers(&self) -> &[PeerId] {
        &self.followers
    }

    pub(super) fn is_successor(&self, peer: PeerId) -> bool {
        self.successor.as_ref().is_some_and(|successor| successor.id == peer)
    }

    /// Handles the news that the successor has won the next generation, from the successor or from the arbiter. A claim
    /// of this replica can then only lose.
    pub(super) fn follow_successor(&mut self, now: HostTime) {
        let Some(successor) = self.successor.take() else { return };
        if !matches!(self.state, State::Backup | State::Claiming(_)) {
            return;
        }
        self.state = State::Backup;
        self.generation = self.generation.next();
        self.primary = successor.id;
        self.detector = FailureDetector::new(&self.config, now);
        self.is_retained = false;
        self.checkpoints.restart_parts();
        self.messages.clear();
        if !self.has_network {
            self.messages.push_back(Message::Network { generation: self.generation, reachable: false });
        }
        self.commands.clear();
        self.commands.push_back(BackupCommand::Follow { generation: self.generation, successor });
    }
}

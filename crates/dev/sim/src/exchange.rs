//! The hosts' part in an exchange of roles: the successor's check of its disk and of the store, and the link between two
//! backups, which is not read until its replica adopts it.

use crate::fault::{Direction, HostId, host_of, peer_of};
use crate::links::Connection;
use crate::simulation::{SimEvent, Simulation};
use pollux_replication::{Event, PeerId, Replicator};
use pollux_types::LinkToken;
use std::num::NonZeroU64;

/// One end of a link between two backups.
#[derive(Debug)]
pub(crate) struct SpareLink {
    token: LinkToken,
    /// From the other end to this one.
    connection: Connection,
    /// Whether this end has opened the link.
    is_successor: bool,
    unread: Vec<Event>,
}

/// A primary's request that its backup show that it could take over.
#[derive(Debug)]
pub(crate) struct TakeoverCheck {
    /// From the primary to the successor.
    pub(crate) connection: Connection,
    pub(crate) other: Option<HostId>,
}

impl Simulation {
    fn is_backup_of(&self, host: HostId, primary: HostId) -> bool {
        matches!(self.hosts[host].replicator, Some(Replicator::Backup(_))) && self.hosts[host].peer == Some(primary)
    }

    /// Performs the check on the successor's host, and schedules the response.
    pub(crate) fn check_takeover(&mut self, TakeoverCheck { connection, other }: TakeoverCheck) {
        let Direction { from: primary, to: successor } = connection.direction;
        if !self.links.is_current(connection) || !self.is_backup_of(successor, primary) {
            return;
        }
        let disk = &self.hosts[successor].disk;
        let is_ready = disk.takes_writes(self.now) && self.store.is_reachable(self.now, successor);
        let done_ns = self.now + self.plan.disk_latency_ns.1 + disk.extra_latency_ns(self.now);
        let mut link = None;
        if let Some(other) = other.filter(|other| is_ready && self.is_backup_of(*other, primary)) {
            link = self.open_spare_link(Direction { from: successor, to: other });
        }
        let arrival_ns =
            done_ns.max(self.links[connection.direction.reverse()].cut_until_ns) + self.plan.link_delay_ns.1;
        self.schedule(arrival_ns, SimEvent::Deliver(primary, Event::TakeoverPrepared { is_ready, link }));
    }

    fn open_spare_link(&mut self, direction: Direction) -> Option<LinkToken> {
        if [direction, direction.reverse()].iter().any(|direction| self.links[*direction].cut_until_ns > self.now) {
            return None;
        }
        self.links.connect(direction);
        self.session_count += 1;
        let token = LinkToken(NonZeroU64::new(self.session_count)?);
        for (inbound, is_successor) in [(direction, false), (direction.reverse(), true)] {
            let connection = self.links.connection(inbound);
            self.hosts[inbound.to].spare_links.push(SpareLink { token, connection, is_successor, unread: Vec::new() });
        }
        Some(token)
    }

    /// Keeps `event` if it comes from a spare link. Returns it otherwise.
    pub(crate) fn hold_if_spare(&mut self, host: HostId, event: Event) -> Option<Event> {
        let (Event::Message(from, _) | Event::SignOfLife(from) | Event::LinkLost(from)) = event else {
            return Some(event);
        };
        let current = self.links.connection(Direction { from: host_of(from), to: host });
        match self.hosts[host].spare_links.iter_mut().find(|link| link.connection == current) {
            Some(link) => link.unread.push(event),
            None => return Some(event),
        }
        None
    }

    /// Implements [`pollux_replication::HostIo::adopt_link`].
    pub(crate) fn adopt_spare_link(&mut self, host: HostId, token: LinkToken) -> Option<PeerId> {
        let host = &mut self.hosts[host];
        let index = host.spare_links.iter().position(|link| link.token == token)?;
        let link = host.spare_links.remove(index);
        // Two hosts have one connection here, and one peer ID.
        if !self.links.is_current(link.connection) {
            return None;
        }
        let peer = peer_of(link.connection.direction.from);
        if link.is_successor {
            host.lease_checker.add_follower(peer, pollux_types::Generation(host.generation + 1));
        }
        host.inbox.extend(link.unread);
        Some(peer)
    }
}

//! A live side takes a new backup, and lets one go: what `pollux-replica` and the driver do around the shipped rules.
//!
//! ```text
//!  Copy ──► the log since then is kept ──► Build ──► Feed (or a slice) … ──► it counts
//!              └── Spoil: it comes to nothing
//! ```
//!
//! A copy takes as long as it likes: anything may happen between `Copy` and `Build`. The replica is built and its link
//! plugged in at once; a live side that dies between the two is one that dies right behind them.
//!
//! Not here: when a replica counts (`pollux-protocol`), how its machine travels (`pollux-host`).

use super::step::{NO_TIME, icount};
use super::toy::Toy;
use super::world::{Broken, Down, Holder, Host, Side, Wire, World};
use crate::fault::peer_of;
use pollux_protocol::{Backup, HostTime, Primary, Role};
use pollux_types::{Generation, Lsn};
use std::sync::Arc;

/// A machine at one instant, on its way to another host.
#[derive(Clone, Hash, Debug)]
pub struct Copied {
    /// Where a replica is made of it.
    pub to: usize,
    toy: Toy,
    /// The newest record that it has seen.
    since: Lsn,
    generation: Generation,
}

impl World {
    /// Where a replica could be made: on any host without a process. Of those on which there never was one, which are
    /// alike, the first.
    pub(super) fn places(&self) -> impl Iterator<Item = usize> {
        let is_new = |at: &Host| matches!(at.side, Side::Down(Down::NotStarted));
        let first = self.hosts.iter().position(is_new);
        let free = move |(host, at): &(usize, &Host)| !at.is_up() && (!is_new(at) || Some(*host) == first);
        self.hosts.iter().enumerate().filter(free).map(|(host, _)| host)
    }

    /// The live machine is copied, between two steps and behind a flush. False: this side takes no backup now.
    pub(super) fn copy(&mut self, host: usize, to: usize) -> bool {
        self.flush(host);
        let has_one = !self.takes_backup(host);
        if !self.may_go_to(host, to) {
            return false;
        }
        let at = &mut self.hosts[host];
        let now = at.now();
        let Side::Live(primary) = &mut at.side else { return false };
        let generation = primary.report().generation;
        let Some(since) = Arc::make_mut(primary).begin_join(now) else { return false };
        at.copied = Some(Arc::new(Copied { to, toy: at.toy.clone(), since, generation }));
        self.left.joins -= 1;
        if has_one {
            self.broken.get_or_insert(Broken::TwoJoin);
        }
        true
    }

    /// A host's processes have one number here, so a backup is not replaced by another one on its host.
    pub(super) fn may_go_to(&self, host: usize, to: usize) -> bool {
        self.hosts[host].runs_alone() || self.left.replaces && self.hosts[host].peer != Some(to)
    }

    /// Whether this side runs the VM, and nobody joins it.
    fn takes_backup(&self, host: usize) -> bool {
        let joins = |primary: &Primary| primary.joiner_log_bytes().is_some();
        self.runs_vm(host) && !matches!(&self.hosts[host].side, Side::Live(primary) if joins(primary))
    }

    /// Alone, or with a backup.
    fn runs_vm(&self, host: usize) -> bool {
        self.hosts[host].runs_alone() || self.hosts[host].is(Role::Primary)
    }

    /// Whether a replica that joins is built, so that a flush may bring it nearer.
    pub(super) fn feeds(&self, host: usize) -> bool {
        let at = &self.hosts[host];
        at.copied.is_none() && self.runs_vm(host) && !self.takes_backup(host)
    }

    /// A replica is built of the copy, and has a new link with the live side.
    pub(super) fn build(&mut self, host: usize) {
        let backs = self.holder(host);
        let Some(copied) = self.hosts[host].copied.take() else { return };
        let Copied { to, toy, since, generation } = Arc::unwrap_or_clone(copied);
        if self.hosts[to].is_up() {
            return self.spoil(host);
        }
        for wire in &mut self.wires {
            if (wire.from, wire.to) == (host, to) || (wire.from, wire.to) == (to, host) {
                *wire = Wire::new(wire.from, wire.to);
            }
        }
        let settings = super::bounds::settings(&self.left);
        let (life, clock, reaches) = (self.hosts[to].life + 1, self.hosts[to].clock, self.hosts[to].reaches);
        let new = Host::new(Side::Down(Down::NotStarted));
        let new =
            Host { peer: Some(host), backs: Some(backs), joined: true, life, clock, reaches, toy, ..new };
        let mut joiner = Backup::new_joining(settings, generation, new.now(), peer_of(host), since);
        joiner.handle_network(new.now(), reaches);
        self.hosts[to] = Host { side: Side::Standby(Arc::new(joiner)), ..new };
        let at = &mut self.hosts[host];
        let now = at.now();
        if let Side::Live(primary) = &mut at.side {
            Arc::make_mut(primary).handle_joiner_built(now, peer_of(to));
        }
        self.obey(host);
    }

    /// No replica comes of the copy.
    pub(super) fn spoil(&mut self, host: usize) {
        let at = &mut self.hosts[host];
        at.copied = None;
        if let Side::Live(primary) = &mut at.side {
            Arc::make_mut(primary).cancel_join();
        }
        self.obey(host);
    }

    /// The live machine stands, and the log is closed and sent as far as it goes.
    pub(super) fn flush(&mut self, host: usize) {
        let at = &mut self.hosts[host];
        let (now, stands) = (at.now(), icount(at.toy.icount));
        if let Side::Live(primary) = &mut at.side {
            Arc::make_mut(primary).flush(now, stands, NO_TIME);
        }
        self.obey(host);
    }

    /// The live side counts `to` as its backup from here on, and its lease from now.
    pub(super) fn count(&mut self, host: usize, to: usize) {
        self.backups.push(self.holder(to));
        let at = &mut self.hosts[host];
        at.peer = Some(to);
        at.sent.clear();
        at.confirmed_at = at.clock;
    }

    /// Something is wanted of a live side, at once.
    pub(super) fn change_live(&mut self, host: usize, change: fn(&mut Primary, HostTime)) {
        let at = &mut self.hosts[host];
        let now = at.now();
        if let Side::Live(primary) = &mut at.side {
            change(Arc::make_mut(primary), now);
        }
        self.obey(host);
    }

    /// Somebody has won `generation` for the first time: whether it had the one before, or was counted in it.
    pub(super) fn judge_winner(&mut self, winner: Holder, holder_before: bool) {
        if !holder_before && !self.backups.contains(&winner) {
            self.broken.get_or_insert(Broken::Uncounted(winner));
        }
        self.backups.clear();
    }

    /// Rule: who runs alone holds nothing back, whoever joins, and does not ask for a place that nobody can have taken.
    pub(super) fn watch_alone(&mut self, host: usize) {
        let Side::Live(primary) = &self.hosts[host].side else { return };
        let report = primary.report();
        let newest = self.newest.map(|(generation, _)| generation);
        let is_broken = match report.state {
            Role::Solo => report.held > 0,
            Role::Claiming => newest == Some(report.generation) && self.backups.is_empty(),
            _ => false,
        };
        if is_broken {
            self.broken.get_or_insert(Broken::NotAlone);
        }
    }
}

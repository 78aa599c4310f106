//! Models how `pollux-replica` and its caller add and release a backup.
//!
//! ```text
//!  Copy ──► log is retained ──► Build ──► FeedJoiner (or a slice) … ──► joined
//!              └── AbortJoin
//! ```
//!
//! Any action can occur between `Copy` and `Build`. Building the replica and connecting its link are one
//! step, because a primary crash between the two is equivalent to a crash just after them.
//!
//! `pollux-protocol` decides when a join completes, and `pollux-host` transfers the machine.

use super::step::{NO_TIME, icount};
use super::toy::ToyMachine;
use super::world::{DownReason, Failure, Holder, Host, ProcessState, Wire, World};
use crate::fault::peer_of;
use pollux_protocol::{Backup, HostTime, Primary, Role};
use pollux_types::{Generation, Lsn};
use std::sync::Arc;

/// A machine snapshot in transit to another host.
#[derive(Clone, Hash, Debug)]
pub struct MachineCopy {
    /// Destination host.
    pub to: usize,
    toy: ToyMachine,
    /// Last record that the machine has seen.
    since: Lsn,
    generation: Generation,
}

impl World {
    /// Returns the hosts without a process. Unused hosts are symmetric, so only the first is included.
    pub(super) fn free_hosts(&self) -> impl Iterator<Item = usize> {
        let is_new = |state: &Host| matches!(state.side, ProcessState::DownReason(DownReason::NotStarted));
        let first = self.hosts.iter().position(is_new);
        let free = move |(host, state): &(usize, &Host)| !state.is_up() && (!is_new(state) || Some(*host) == first);
        self.hosts.iter().enumerate().filter(free).map(|(host, _)| host)
    }

    /// Flushes the log and copies the primary's machine. Returns false if the primary cannot accept a backup
    /// now.
    pub(super) fn copy(&mut self, host: usize, to: usize) -> bool {
        self.flush(host);
        let join_in_progress = !self.accepts_joiner(host);
        if !self.can_join_on(host, to) {
            return false;
        }
        let state = &mut self.hosts[host];
        let now = state.now();
        let ProcessState::Active(primary) = &mut state.side else { return false };
        let generation = primary.status().generation;
        let Some(since) = Arc::make_mut(primary).begin_join(now) else { return false };
        state.copied = Some(Arc::new(MachineCopy { to, toy: state.toy.clone(), since, generation }));
        self.budget.joins -= 1;
        if join_in_progress {
            self.failure.get_or_insert(Failure::ConcurrentJoins);
        }
        true
    }

    /// Returns whether a backup may join on `to`. Processes on one host share a peer ID here, so a
    /// replacement needs a different host.
    pub(super) fn can_join_on(&self, host: usize, to: usize) -> bool {
        self.hosts[host].is_solo() || self.budget.replaces && self.hosts[host].peer != Some(to)
    }

    /// Returns whether `host` runs the VM and has no join in progress.
    fn accepts_joiner(&self, host: usize) -> bool {
        let joins = |primary: &Primary| primary.join_backlog_bytes().is_some();
        self.runs_vm(host) && !matches!(&self.hosts[host].side, ProcessState::Active(primary) if joins(primary))
    }

    /// Returns whether `host` runs the VM, protected or not.
    fn runs_vm(&self, host: usize) -> bool {
        self.hosts[host].is_solo() || self.hosts[host].has_role(Role::Primary)
    }

    /// Returns whether the joining backup is built, so that a flush can advance it.
    pub(super) fn has_built_joiner(&self, host: usize) -> bool {
        let state = &self.hosts[host];
        state.copied.is_none() && self.runs_vm(host) && !self.accepts_joiner(host)
    }

    /// Builds the joining backup from the copy and connects it to the primary.
    pub(super) fn build_joiner(&mut self, host: usize) {
        let backs = self.holder(host);
        let Some(copied) = self.hosts[host].copied.take() else { return };
        let MachineCopy { to, toy, since, generation } = Arc::unwrap_or_clone(copied);
        if self.hosts[to].is_up() {
            return self.abort_join(host);
        }
        for wire in &mut self.wires {
            if (wire.from, wire.to) == (host, to) || (wire.from, wire.to) == (to, host) {
                *wire = Wire::new(wire.from, wire.to);
            }
        }
        let settings = super::bounds::settings(&self.budget);
        let (boot, clock, reaches) = (self.hosts[to].boot + 1, self.hosts[to].clock, self.hosts[to].has_network);
        let new = Host::new(ProcessState::DownReason(DownReason::NotStarted));
        let new = Host {
            peer: Some(host),
            primary_holder: Some(backs),
            joined: true,
            boot,
            clock,
            has_network: reaches,
            toy,
            ..new
        };
        let mut joiner = Backup::new_joining(settings, generation, new.now(), peer_of(host), since);
        joiner.handle_network(new.now(), reaches);
        self.hosts[to] = Host { side: ProcessState::Standby(Arc::new(joiner)), ..new };
        let state = &mut self.hosts[host];
        let now = state.now();
        if let ProcessState::Active(primary) = &mut state.side {
            Arc::make_mut(primary).handle_joining_backup_ready(now, peer_of(to));
        }
        self.run_commands(host);
    }

    /// Discards the copy and cancels the join.
    pub(super) fn abort_join(&mut self, host: usize) {
        let state = &mut self.hosts[host];
        state.copied = None;
        if let ProcessState::Active(primary) = &mut state.side {
            Arc::make_mut(primary).cancel_join();
        }
        self.run_commands(host);
    }

    /// Flushes the primary's log without running the machine.
    pub(super) fn flush(&mut self, host: usize) {
        let state = &mut self.hosts[host];
        let (now, position) = (state.now(), icount(state.toy.icount));
        if let ProcessState::Active(primary) = &mut state.side {
            Arc::make_mut(primary).flush(now, position, NO_TIME);
        }
        self.run_commands(host);
    }

    /// Makes `to` the primary's backup and restarts the lease.
    pub(super) fn admit_backup(&mut self, host: usize, to: usize) {
        self.backups.push(self.holder(to));
        let state = &mut self.hosts[host];
        state.peer = Some(to);
        state.sent.clear();
        state.confirmed_at = state.clock;
    }

    /// Applies `change` to the primary on `host` and executes the resulting commands.
    pub(super) fn update_primary(&mut self, host: usize, change: fn(&mut Primary, HostTime)) {
        let state = &mut self.hosts[host];
        let now = state.now();
        if let ProcessState::Active(primary) = &mut state.side {
            change(Arc::make_mut(primary), now);
        }
        self.run_commands(host);
    }

    /// Checks that the winner of a new generation was the previous holder or its backup.
    pub(super) fn check_winner(&mut self, winner: Holder, was_holder: bool) {
        if !was_holder && !self.backups.contains(&winner) {
            self.failure.get_or_insert(Failure::IneligibleWinner(winner));
        }
        self.backups.clear();
    }

    /// Checks that an unprotected primary holds no outputs, even during a join, and does not claim when no
    /// backup could have taken over.
    pub(super) fn check_solo(&mut self, host: usize) {
        let ProcessState::Active(primary) = &self.hosts[host].side else { return };
        let report = primary.status();
        let newest = self.newest.map(|(generation, _)| generation);
        let is_violated = match report.role {
            Role::Unprotected => report.held_outputs > 0,
            Role::Claiming => newest == Some(report.generation) && self.backups.is_empty(),
            _ => false,
        };
        if is_violated {
            self.failure.get_or_insert(Failure::SoloWaited);
        }
    }
}

//! Models how `pollux-replication` and its caller add a backup to a running VM (a *join*), and how they remove one.
//!
//! A join has three stages: the primary copies its machine and starts retaining the log, the backup is built from the
//! copy, and the backup catches up with the log. The model checker may interleave any other event, including an abort,
//! between the first two stages. Building the backup and connecting its link are one step, because a primary crash
//! between the two is equivalent to a crash just after them.
//!
//! `pollux-protocol` decides when a join completes, and `pollux-host` transfers the machine.

use super::bounds::Bounds;
use super::state::{DownReason, Failure, Host, InitialRoles, ModelState, ProcessState, Wire};
use super::step::{NO_TIME, icount};
use super::stub_machine::StubMachine;
use crate::fault::peer_of;
use pollux_protocol::{Backup, HostTime, Primary, Role};
use pollux_types::{Generation, Lsn};
use std::sync::Arc;

/// A machine snapshot in transit to another host.
#[derive(Clone, Hash, Debug)]
pub struct MachineCopy {
    /// Destination host.
    pub to: usize,
    machine: StubMachine,
    /// Sequence number of the last log record that the machine has seen.
    last_lsn: Lsn,
    generation: Generation,
}

impl ModelState {
    /// Creates a pair, and joins a second backup to it without faults.
    pub(super) fn with_two_backups(bounds: Bounds) -> Self {
        let setup = Bounds {
            joins: bounds.joins + 1,
            allow_second_backup: true,
            allow_replacement: false,
            use_checkpoints: false,
            use_remus: false,
            ..bounds
        };
        let mut state = Self::new(InitialRoles::Pair, setup);
        state.copy_machine(0, 2);
        state.build_joining_backup(0);
        state.flush_log(0);
        state.exchange_messages();
        while state.replay(1) | state.replay(2) {}
        state.exchange_messages();
        assert_eq!(state.hosts[0].backup_hosts(), [1, 2], "the second backup has joined");
        state.budget = bounds;
        state.log_strategy(0);
        state
    }
    /// Returns the hosts without a process. Unused hosts are symmetric, so only the first is included.
    pub(super) fn free_hosts(&self) -> impl Iterator<Item = usize> {
        let is_unused = |host_state: &Host| matches!(host_state.process, ProcessState::Down(DownReason::NotStarted));
        let first = self.hosts.iter().position(is_unused);
        let is_free = move |(host, host_state): &(usize, &Host)| {
            !host_state.is_up() && (!is_unused(host_state) || Some(*host) == first)
        };
        self.hosts.iter().enumerate().filter(is_free).map(|(host, _)| host)
    }

    /// Flushes the log and copies the primary's machine. Returns false if the primary cannot accept a backup
    /// now.
    pub(super) fn copy_machine(&mut self, host: usize, to: usize) -> bool {
        self.flush_log(host);
        let join_in_progress = !self.can_start_join(host);
        if !self.can_join_on(host, to) {
            return false;
        }
        let host_state = &mut self.hosts[host];
        let now = host_state.now();
        let ProcessState::Primary(primary) = &mut host_state.process else { return false };
        let generation = primary.status().generation;
        let Some(last_lsn) = Arc::make_mut(primary).begin_join(now) else { return false };
        host_state.machine_copy =
            Some(Arc::new(MachineCopy { to, machine: host_state.machine.clone(), last_lsn, generation }));
        self.budget.joins -= 1;
        if join_in_progress {
            self.failure.get_or_insert(Failure::ConcurrentJoins);
        }
        true
    }

    /// Returns whether a backup may join on `to`. Processes on one host share a peer ID here, so a
    /// replacement needs a different host.
    pub(super) fn can_join_on(&self, host: usize, to: usize) -> bool {
        let may_have_backup = self.budget.allow_replacement || self.budget.allow_second_backup;
        self.hosts[host].runs_unprotected() || (may_have_backup && !self.hosts[host].backup_hosts().contains(&to))
    }

    /// Returns the backup that a new one has replaced, and that is still to be dismissed.
    pub(super) fn replaced_backup(&self, host: usize) -> Option<usize> {
        let backups = self.hosts[host].backup_hosts();
        let is_replaced = self.budget.allow_replacement && backups.len() > self.budget.wanted_backups;
        if is_replaced && self.hosts[host].has_role(Role::Primary) { backups.first().copied() } else { None }
    }

    pub(super) fn dismiss_replaced_backup(&mut self, host: usize) {
        if let Some(backup) = self.replaced_backup(host) {
            self.update_primary(host, |primary, now| primary.dismiss_backup(now, peer_of(backup)));
        }
    }

    /// Returns whether `host` runs the VM and has no join in progress.
    fn can_start_join(&self, host: usize) -> bool {
        let has_join_in_progress = |primary: &Primary| primary.join_backlog_bytes().is_some();
        self.runs_vm(host)
            && !matches!(&self.hosts[host].process, ProcessState::Primary(primary) if has_join_in_progress(primary))
    }

    /// Returns whether `host` runs the VM, protected or not.
    fn runs_vm(&self, host: usize) -> bool {
        self.hosts[host].runs_unprotected() || self.hosts[host].has_role(Role::Primary)
    }

    /// Returns whether the joining backup is built, so that a flush can advance it.
    pub(super) fn has_built_joining_backup(&self, host: usize) -> bool {
        let host_state = &self.hosts[host];
        host_state.machine_copy.is_none() && self.runs_vm(host) && !self.can_start_join(host)
    }

    /// Builds the joining backup from the copy and connects it to the primary.
    pub(super) fn build_joining_backup(&mut self, host: usize) {
        let primary_id = self.holder(host);
        let Some(machine_copy) = self.hosts[host].machine_copy.take() else { return };
        let MachineCopy { to, machine, last_lsn, generation } = Arc::unwrap_or_clone(machine_copy);
        if self.hosts[to].is_up() {
            return self.abort_join(host);
        }
        for wire in &mut self.wires {
            if (wire.from, wire.to) == (host, to) || (wire.from, wire.to) == (to, host) {
                *wire = Wire::new(wire.from, wire.to);
            }
        }
        let settings = super::bounds::protocol_config(&self.budget);
        let incarnation = self.hosts[to].incarnation + 1;
        let clock = self.hosts[to].clock;
        let has_network = self.hosts[to].has_network;
        let new_host = Host::new(ProcessState::Down(DownReason::NotStarted));
        let new_host = Host {
            peer: Some(host),
            primary_holder: Some(primary_id),
            joined: true,
            incarnation,
            clock,
            has_network,
            machine,
            ..new_host
        };
        let mut backup = Backup::new_joining(settings, generation, new_host.now(), peer_of(host), last_lsn);
        backup.handle_network(new_host.now(), has_network);
        self.hosts[to] = Host { process: ProcessState::Backup(Arc::new(backup)), ..new_host };
        let host_state = &mut self.hosts[host];
        let now = host_state.now();
        if let ProcessState::Primary(primary) = &mut host_state.process {
            Arc::make_mut(primary).handle_joining_backup_ready(now, peer_of(to));
        }
        self.run_commands(host);
    }

    /// Discards the copy and cancels the join.
    pub(super) fn abort_join(&mut self, host: usize) {
        let host_state = &mut self.hosts[host];
        host_state.machine_copy = None;
        if let ProcessState::Primary(primary) = &mut host_state.process {
            Arc::make_mut(primary).cancel_join();
        }
        self.run_commands(host);
    }

    /// Flushes the primary's log without running the machine.
    pub(super) fn flush_log(&mut self, host: usize) {
        let host_state = &mut self.hosts[host];
        let now = host_state.now();
        let position = icount(host_state.machine.icount);
        if let ProcessState::Primary(primary) = &mut host_state.process {
            Arc::make_mut(primary).flush(now, position, NO_TIME);
        }
        self.run_commands(host);
    }

    /// Makes `to` the primary's backup and restarts the primary's lease (the time during which that backup cannot have
    /// taken over).
    pub(super) fn admit_backup(&mut self, host: usize, to: usize) {
        self.backups.push(self.holder(to));
        let host_state = &mut self.hosts[host];
        host_state.peer = Some(to);
        host_state.start_lease(to);
    }

    /// Applies `change` to the primary on `host` and executes the resulting commands.
    pub(super) fn update_primary(&mut self, host: usize, change: impl FnOnce(&mut Primary, HostTime)) {
        let host_state = &mut self.hosts[host];
        let now = host_state.now();
        if let ProcessState::Primary(primary) = &mut host_state.process {
            change(Arc::make_mut(primary), now);
        }
        self.run_commands(host);
    }

    /// Checks that a primary without a backup holds back no outputs, even during a join, and does not start an election
    /// when no backup could have taken over.
    pub(super) fn check_unprotected(&mut self, host: usize) {
        let ProcessState::Primary(primary) = &self.hosts[host].process else { return };
        let status = primary.status();
        let newest = self.newest.map(|(generation, _)| generation);
        let is_violated = match status.role {
            Role::Unprotected => status.held_outputs > 0,
            Role::Claiming => newest == Some(status.generation) && self.backups.is_empty(),
            _ => false,
        };
        if is_violated {
            self.failure.get_or_insert(Failure::UnprotectedPrimaryWaited);
        }
    }
}

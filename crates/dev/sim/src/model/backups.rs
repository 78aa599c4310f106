//! What the model knows about a primary's backups, independently of the protocol: their leases, and which of them count
//! in the next generation (failover number).
//!
//! The *lease* is the time during which a backup's failure timeout cannot have expired.

use super::bounds::FAILURE_TIMEOUT_UNITS;
use super::state::{Failure, Holder, Host, ModelState, ProcessState};
use super::stub_machine::StubOutput;
use crate::fault::host_of;
use pollux_protocol::{HostTime, Message, Role};
use pollux_types::Generation;

/// The lease that one backup has granted.
#[derive(Clone, Hash, Debug)]
pub struct Lease {
    backup: usize,
    /// Last log sequence number and local send time of each unacknowledged message.
    unacked_messages: Vec<(u64, u64)>,
    /// Local send time of the newest acknowledged message.
    acked_send_time: u64,
}

/// The backups that a primary had while it claimed a generation.
#[derive(Clone, Hash, Debug)]
pub struct KeptBackups {
    generation: Generation,
    /// Those at the start of the claim. They may win the generation after the claimed one.
    initial: Vec<Holder>,
    /// Those at the time of the request. They must continue the VM if the primary wins and crashes.
    submitted: Vec<Holder>,
}

impl Host {
    /// Returns the hosts that receive this primary's log.
    pub(super) fn backup_hosts(&self) -> Vec<usize> {
        match &self.process {
            ProcessState::Primary(primary) => primary.backups().map(host_of).collect(),
            _ => Vec::new(),
        }
    }

    pub(super) fn start_lease(&mut self, backup: usize) {
        self.leases.push(Lease { backup, unacked_messages: Vec::new(), acked_send_time: self.clock });
    }

    /// Updates the lease after this host has sent `message` to `peer`, or has received it from `peer`.
    pub(super) fn update_lease(&mut self, peer: usize, message: &Message) {
        let Some(lease) = self.leases.iter_mut().find(|lease| lease.backup == peer) else { return };
        match message {
            Message::Records { records, .. } => {
                lease.unacked_messages.extend(records.last().map(|newest| (newest.lsn.0, self.clock)));
            }
            Message::Ack { received, .. } => {
                let count = lease.unacked_messages.iter().take_while(|(lsn, _)| *lsn <= received.0).count();
                let newest = lease.unacked_messages.drain(..count).next_back();
                lease.acked_send_time = newest.map_or(lease.acked_send_time, |(_, sent_at)| sent_at);
            }
            _ => {}
        }
    }

    fn lease_expiry(&self) -> u64 {
        let earliest = self.leases.iter().map(|lease| lease.acked_send_time + FAILURE_TIMEOUT_UNITS).min();
        if self.handed_over { 0 } else { earliest.unwrap_or(0) }
    }

    /// Returns whether a backup may have taken over, as far as this host knows.
    pub(super) fn lease_expired(&self) -> bool {
        self.clock >= self.lease_expiry()
    }

    /// Returns whether the protocol's lease extends past the time at which a backup may take over.
    pub(super) fn overestimates_lease(&self) -> bool {
        matches!(&self.process, ProcessState::Primary(primary) if !self.runs_unprotected() && primary.lease_expiry() > HostTime(self.lease_expiry()))
    }
}

impl ModelState {
    /// Discards the leases of dropped backups, and records the backups of a claim that has just started.
    pub(super) fn track_backups(&mut self, host: usize) {
        let backups = self.hosts[host].backup_hosts();
        self.hosts[host].leases.retain(|lease| backups.contains(&lease.backup));
        let ProcessState::Primary(_) = self.hosts[host].process else { return };
        let Some((Role::Claiming, current)) = self.hosts[host].role() else { return self.hosts[host].kept = None };
        let generation = current.next();
        if self.hosts[host].kept.as_ref().is_none_or(|kept| kept.generation != generation) {
            let initial = self.backup_processes(host);
            self.hosts[host].kept = Some(KeptBackups { generation, initial, submitted: Vec::new() });
        }
    }

    /// Records the backups at the time of a primary's request to the arbiter.
    pub(super) fn track_submitted_claim(&mut self, host: usize) {
        let submitted = self.backup_processes(host);
        if let Some(kept) = &mut self.hosts[host].kept {
            kept.submitted = submitted;
        }
    }

    fn backup_processes(&self, host: usize) -> Vec<Holder> {
        self.hosts[host].backup_hosts().into_iter().map(|backup| self.holder(backup)).collect()
    }

    /// Returns the backups of the claim with which the newest generation's holder won it.
    fn kept_in_newest_generation(&self) -> Option<&KeptBackups> {
        let (generation, holder) = self.newest?;
        self.hosts[usize::from(holder.host)].kept.as_ref().filter(|kept| kept.generation == generation)
    }

    /// Returns whether the holder of the newest generation relied on the backup on `host` when it claimed.
    pub(super) fn was_kept(&self, host: usize) -> bool {
        self.kept_in_newest_generation().is_some_and(|kept| kept.submitted.contains(&self.holder(host)))
    }

    /// Checks that the winner of a new generation was the previous primary or one of its backups.
    pub(super) fn check_winner(&mut self, winner: Holder, was_previous_primary: bool) {
        if !was_previous_primary && !self.backups.contains(&winner) {
            self.failure.get_or_insert(Failure::IneligibleWinner(winner));
        }
        self.backups = self.kept_in_newest_generation().map(|kept| kept.initial.clone()).unwrap_or_default();
    }

    /// Checks that every backup that may take over from `host` has received the log up to `output`.
    pub(super) fn check_backups_have_log(&mut self, host: usize, output: &StubOutput) {
        let lacks_log = |backup: &Host| match &backup.process {
            ProcessState::Backup(protocol) if backup.has_role(Role::Backup) => {
                let received = protocol.record(protocol.status().lsn).map_or(0, |newest| newest.icount.0);
                received.max(backup.machine.icount.into()) < output.icount.into()
            }
            _ => false,
        };
        if self.hosts[host].backup_hosts().into_iter().any(|backup| lacks_log(&self.hosts[backup])) {
            self.failure.get_or_insert(Failure::MissingFromBackup(output.clone()));
        }
    }

    /// Checks that a handover goes to one backup, and not to one without the client network if another has it.
    pub(super) fn check_successor(&mut self, host: usize, backups_before: &[usize], was_isolated: bool) {
        let remaining = self.hosts[host].backup_hosts();
        let chosen: Vec<_> = backups_before.iter().filter(|backup| !remaining.contains(backup)).collect();
        // The primary knows only what a backup has reported.
        let is_known_isolated = |backup: usize| self.hosts[backup].is_reported_isolated;
        if chosen.len() > 1 || (was_isolated && chosen.iter().any(|backup| is_known_isolated(**backup))) {
            self.failure.get_or_insert(Failure::WrongSuccessor);
        }
    }
}

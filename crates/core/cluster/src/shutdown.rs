//! Decides for how long a host that shuts down waits for its replicas to move.
//!
//! Such a host reports [`crate::HostReport::is_leaving`], which has the effect of a drain. Unlike a drain, the shutdown
//! waits only while the cluster can make progress, so that all hosts can shut down together.

use crate::desired::{DesiredState, HostName, WorkloadName, WorkloadState};
use crate::diagnosis::format_reasons;
use crate::placement::{RejectReason, Replicas, choose_host};
use crate::report::ReplicaState;
use crate::view::ClusterView;
use alloc::format;
use alloc::string::String;
use core::time::Duration;

/// How long a replica waits for a host that may be eligible soon, such as one that has just been rebooted.
pub const RETURN_TIMEOUT: Duration = Duration::from_secs(15);

/// How far a replica is in leaving a host that is drained or shuts down.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Departure {
    /// The workload does not depend on the host.
    Done,
    Moving,
    /// The replica cannot move, for this reason.
    Blocked(String),
}

impl ClusterView {
    /// Returns a workload for which the shutdown of `host` should go on waiting, after it has `waited` for so long.
    #[must_use]
    pub fn delays_shutdown(&self, host: &HostName, waited: Duration) -> Option<&WorkloadName> {
        let mut workloads = self.workloads.values();
        workloads.find(|workload| self.departure(workload, host, waited) == Departure::Moving).map(|found| &found.name)
    }

    /// Says what `workload` loses if `host` goes down now.
    #[must_use]
    pub fn shutdown_loss(&self, workload: &WorkloadState, host: &HostName) -> String {
        let name = &workload.name;
        let mut others = self.backup_hosts(workload);
        others.retain(|backup| *backup != host);
        let remaining = match self.primary_host(name) == Some(host) {
            true => others.len().checked_sub(1),
            false => Some(others.len()),
        };
        match remaining {
            None => format!("{name} stops until this host returns"),
            Some(0) => format!("{name} continues without a backup"),
            Some(_) => format!("{name} continues with one backup fewer"),
        }
    }

    /// Returns whether the replica of `workload` can leave `host`, which has `waited` for so long.
    #[must_use]
    pub fn departure(&self, workload: &WorkloadState, host: &HostName, waited: Duration) -> Departure {
        let name = &workload.name;
        let is_primary = match self.replica(host, name).map(|replica| &replica.state) {
            _ if workload.requested.desired != DesiredState::Running => return Departure::Done,
            Some(ReplicaState::Primary { .. }) => true,
            Some(ReplicaState::Backup { .. }) => false,
            Some(ReplicaState::TakingOver { .. }) => return Departure::Moving,
            Some(ReplicaState::Unresponsive) => return Departure::Blocked("its replica does not respond".into()),
            _ => return Departure::Done,
        };
        let is_working = |other: &HostName| self.is_alive(other) && !self.reports[other].is_shutting_down;
        let Some(primary) = self.primary(name) else {
            // During a handover, each host may report a backup.
            let mut others = self.replicas(name).filter(|(other, _)| *other != host && is_working(other));
            let has_successor = others.any(|(_, replica)| replica.state.may_become_primary());
            return match has_successor && self.is_alive(&workload.home) {
                true => Departure::Moving,
                false => Departure::Blocked("no daemon reports its primary".into()),
            };
        };
        // Only the daemon of a primary that has its claim moves replicas.
        if primary.replica.lacks_claim() || !is_working(primary.host) || workload.has_other_format() {
            return Departure::Blocked(format!("the daemon on {} cannot move it now", primary.host));
        }
        let backups = self.backup_hosts(workload);
        let staying = backups.iter().filter(|backup| self.check_successor(backup, workload).is_ok()).count();
        if !is_primary && staying >= workload.requirements.backups {
            return Departure::Done;
        }
        let is_staying = |other: &HostName| self.is_alive(other) && !self.is_draining(other);
        let has_surplus = backups.len() > workload.requirements.backups.max(1);
        let can_hand_over = is_primary && staying > 0;
        let awaits_release = has_surplus && waited < RETURN_TIMEOUT;
        let awaits_join = workload.pending_backup().is_some_and(|backup| is_staying(&backup.host));
        if can_hand_over || awaits_release || awaits_join {
            return Departure::Moving;
        }
        let replaced = if is_primary { backups.last().copied() } else { Some(host) };
        let Err(reasons) = choose_host(self, workload, Replicas { primary_host: primary.host, replaced }) else {
            return Departure::Moving;
        };
        let would_stop = is_primary && workload.requirements.backups > 0;
        let may_become_eligible = reasons.iter().any(|(_, reason)| match reason {
            RejectReason::Busy | RejectReason::Failed(_) => true,
            RejectReason::HasProcess => would_stop || waited < RETURN_TIMEOUT,
            RejectReason::Down => would_stop && waited < RETURN_TIMEOUT,
            _ => false,
        });
        match may_become_eligible {
            true => Departure::Moving,
            false => Departure::Blocked(format!("no host is eligible for its replica: {}", format_reasons(&reasons))),
        }
    }
}

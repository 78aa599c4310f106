//! Decides for how long a host that shuts down waits for its replicas to move.
//!
//! Such a host reports [`crate::HostReport::is_leaving`], which has the effect of a drain. Unlike a drain, the shutdown
//! waits only while the cluster can make progress, so that all hosts can shut down together.

use crate::backups::has_fault;
use crate::desired::{DesiredState, HostName, WorkloadName, WorkloadState};
use crate::placement::{RejectReason, Replicas, choose_host};
use crate::report::ReplicaState;
use crate::view::ClusterView;
use core::time::Duration;

/// How long a primary without a backup waits for a host that is down. That host may just have been rebooted.
pub const RETURN_TIMEOUT: Duration = Duration::from_secs(15);

impl ClusterView {
    /// Returns a workload for which the shutdown of `host` should go on waiting, after it has `waited` for so long.
    #[must_use]
    pub fn delays_shutdown(&self, host: &HostName, waited: Duration) -> Option<&WorkloadName> {
        let mut running =
            self.workloads.values().filter(|workload| workload.requested.desired == DesiredState::Running);
        running.find(|workload| self.is_moving_off(workload, host, waited)).map(|workload| &workload.name)
    }

    fn is_moving_off(&self, workload: &WorkloadState, host: &HostName, waited: Duration) -> bool {
        let is_primary = match self.replica(host, &workload.name).map(|replica| &replica.state) {
            Some(ReplicaState::Primary { .. }) => true,
            Some(ReplicaState::Backup { .. }) => false,
            Some(ReplicaState::TakingOver { .. }) => return true,
            _ => return false,
        };
        // Only the daemon of a primary that has its claim moves replicas.
        let Some(primary) = self.primary(&workload.name) else { return false };
        if primary.replica.lacks_claim() || self.reports[primary.host].is_shutting_down || workload.has_other_format() {
            return false;
        }
        let is_staying = |other: &HostName| self.is_alive(other) && !self.is_draining(other);
        let backups = self.backup_hosts(workload);
        let staying = backups.iter().filter(|backup| is_staying(backup) && !has_fault(self, workload, backup)).count();
        if is_primary && staying > 0 {
            return true;
        }
        if !is_primary && staying >= workload.requirements.backups.max(1) {
            return false;
        }
        if workload.pending_backup().is_some_and(|backup| is_staying(&backup.host)) {
            return true;
        }
        let replaced = if is_primary { backups.last().copied() } else { Some(host) };
        let Err(reasons) = choose_host(self, workload, Replicas { primary_host: primary.host, replaced }) else {
            return true;
        };
        // Without a backup, the workload would stop. That is worth waiting for another attempt.
        let would_stop = is_primary && workload.requirements.backups > 0;
        reasons.iter().any(|(_, reason)| match reason {
            RejectReason::Busy => true,
            RejectReason::Failed(_) | RejectReason::HasProcess => would_stop,
            RejectReason::Down => would_stop && waited < RETURN_TIMEOUT,
            _ => false,
        })
    }
}

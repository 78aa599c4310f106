//! Chooses the backup to which a primary hands over, and ends the attempts that cannot succeed.
//!
//! A handover exchanges the roles, so it never changes the number of backups. The primary continues if it fails.

use crate::desired::{BackupAssignment, HostName, WorkloadState};
use crate::fitness::{Defect, Fitness};
use crate::reconciler::{Reconciler, Step, Timer};
use crate::task::PlacementTarget;
use crate::view::{ClusterView, PrimaryInfo};
use alloc::format;
use alloc::string::{String, ToString};
use core::time::Duration;

/// How long a request is repeated at once. The primary refuses it while it is busy.
const REQUEST_PERIOD: Duration = Duration::from_secs(1);
/// The pause between later attempts, each of which may delay the clients by a second.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// How long one backup is tried.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a task waits for a backup that may not take over. One that has just joined may still be catching up.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(3);

impl ClusterView {
    /// Returns whether the replica of `workload` must leave `host` although it works.
    pub(crate) fn must_leave(&self, host: &HostName, workload: &WorkloadState) -> bool {
        let lacks_memory =
            self.reports.get(host).is_some_and(|report| report.memory_bytes < workload.requirements.memory_bytes);
        self.is_draining(host) || lacks_memory
    }

    /// Checks whether the backup on `host` may receive a handover. Fails with a phrase about that host.
    pub(crate) fn check_successor(&self, host: &HostName, workload: &WorkloadState) -> Result<(), String> {
        let primary = self.primary(&workload.name).map(|primary| primary.replica);
        match self.judge(host, &workload.name).defect() {
            // The workload is no worse off there.
            Some(Defect::Replica(fault)) if primary.is_some_and(|primary| primary.faults.contains(&fault)) => {}
            Some(defect) => return Err(defect.to_string()),
            None => {}
        }
        if let Some(failure) =
            primary.iter().flat_map(|primary| &primary.failures).find(|failure| failure.host == *host)
        {
            return Err(failure.cause.clone());
        }
        if self.is_draining(host) {
            return Err("it is being drained".into());
        }
        if self.must_leave(host, workload) {
            return Err("it has too little memory".into());
        }
        Ok(())
    }
}

/// Returns the backups among which `target` lets the primary choose its successor.
fn candidates<'a>(
    workload: &'a WorkloadState,
    target: &'a PlacementTarget,
) -> impl Iterator<Item = &'a BackupAssignment> {
    let working = workload.backups.iter().filter(|backup| backup.address.is_some());
    working.filter(|backup| target.backup_host.as_ref().is_none_or(|host| backup.host == *host))
}

/// Returns the best backup that may receive the handover.
pub(crate) fn choose_successor<'a>(
    view: &ClusterView,
    workload: &'a WorkloadState,
    target: &'a PlacementTarget,
) -> Option<&'a BackupAssignment> {
    let allowed = candidates(workload, target).filter(|backup| view.check_successor(&backup.host, workload).is_ok());
    allowed.min_by_key(|backup| view.judge(&backup.host, &workload.name) != Fitness::Sound)
}

impl Reconciler {
    /// Returns the request to hand over to `successor` if one is due, or the failure of the task.
    pub(crate) fn hand_over(&mut self, workload: &WorkloadState, successor: &BackupAssignment) -> Option<Step> {
        let BackupAssignment { host, number, address } = successor;
        self.stop_timer(workload, Timer::HandoverRefused);
        let tried_for = self.elapsed(workload, Timer::Handover, *number);
        if tried_for > HANDOVER_TIMEOUT {
            let cause = format!("its backup has not taken over within {} s", HANDOVER_TIMEOUT.as_secs());
            if workload.has_handover_task() {
                self.stop_timer(workload, Timer::Handover);
                return Some(self.fail_task_step(workload, format!("cannot hand over to {host}: {cause}")));
            }
            self.avoid_faulty_host(workload, host, cause);
            return None;
        }
        if tried_for > REQUEST_PERIOD && self.elapsed(workload, Timer::HandoverRetry, *number) < RETRY_INTERVAL {
            return None;
        }
        self.stop_timer(workload, Timer::HandoverRetry);
        address.clone().map(Step::SwitchOver)
    }

    /// Fails a task that has no successor, unless a backup that is only leaving is about to be replaced.
    pub(crate) fn refuse_handover(
        &mut self,
        view: &ClusterView,
        workload: &WorkloadState,
        primary: PrimaryInfo<'_>,
        target: &PlacementTarget,
    ) -> Option<Step> {
        let task = workload.task.as_ref().filter(|task| task.kind.is_handover())?;
        let host = &candidates(workload, target).next()?.host;
        let cause = view.check_successor(host, workload).err()?;
        let is_leaving = target.backup_host.is_none() && view.must_leave(host, workload);
        if is_leaving && view.is_backup_expected(workload, primary, Some(host)) {
            self.stop_timer(workload, Timer::HandoverRefused);
            return None;
        }
        let is_overdue = self.elapsed(workload, Timer::HandoverRefused, task.number) > REFUSAL_TIMEOUT;
        is_overdue.then(|| self.fail_task_step(workload, format!("cannot hand over to {host}: {cause}")))
    }
}

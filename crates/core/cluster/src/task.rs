//! Operator tasks (switchover, migration and failover tests): the placement that each one requires, and when it is
//! complete.

use crate::desired::{Event, EventKind, HostName, Task, TaskKind, TaskResult, WorkloadState};
use crate::reconciler::{Reconciler, Step, update_step};
use crate::view::{ClusterView, PrimaryInfo};
use alloc::format;
use alloc::string::String;

/// Where a task, a drain or a faulty host requires a workload's replicas to be.
#[derive(Clone, Debug, Default)]
pub(crate) struct PlacementTarget {
    /// The host that must run a backup.
    pub(crate) backup_host: Option<HostName>,
    /// Whether the primary must hand over to a backup.
    pub(crate) switch_over: bool,
}

impl TaskKind {
    /// Returns whether the task moves the primary without a failure.
    pub(crate) fn is_handover(&self) -> bool {
        matches!(self, Self::SwitchOver { .. } | Self::MovePrimary { .. })
    }
}

impl WorkloadState {
    pub(crate) fn has_handover_task(&self) -> bool {
        self.task.as_ref().is_some_and(|task| task.kind.is_handover())
    }
}

impl Reconciler {
    /// Returns the hosts on which the replicas must run, for a workload whose primary is on this host. `Err` is a step
    /// that the task requires immediately.
    pub(crate) fn placement_target(
        &self,
        view: &ClusterView,
        workload: &WorkloadState,
        primary: PrimaryInfo<'_>,
    ) -> Result<PlacementTarget, Step> {
        let local_host = &self.local_host;
        let is_faulty = workload.requirements.backups > 0 && view.host_defect(local_host).is_some();
        let switch_over = is_faulty || view.must_leave(local_host, workload);
        let current_placement = PlacementTarget { switch_over, backup_host: None };
        let Some(task) = &workload.task else { return Ok(current_placement) };
        let is_protected = !primary.backups.is_empty();
        let has_surplus = primary.backups.len() > workload.requirements.backups;
        let switch_to = |host: Option<&HostName>| PlacementTarget { backup_host: host.cloned(), switch_over: true };
        match &task.kind {
            TaskKind::SwitchOver { from } if from == local_host => Ok(switch_to(None)),
            TaskKind::MovePrimary { to } if to != local_host => Ok(switch_to(Some(to))),
            TaskKind::MoveBackup { to } if to == local_host => {
                Err(self.fail_task_step(workload, format!("the primary runs on {to}")))
            }
            TaskKind::MoveBackup { .. } | TaskKind::TestFailover { .. } | TaskKind::TestBackupLoss { .. }
                if workload.requirements.backups == 0 =>
            {
                Err(self.fail_task_step(workload, "protection was disabled".into()))
            }
            // The task lasts until the replaced backup has left, so that the new one is not chosen to leave.
            TaskKind::MoveBackup { to } if has_surplus || !view.backup_hosts(workload).contains(&to) => {
                Ok(PlacementTarget { backup_host: Some(to.clone()), switch_over: false })
            }
            TaskKind::TestFailover { from } if from == local_host && is_protected => {
                Err(Step::Kill(primary.replica.number))
            }
            TaskKind::TestFailover { from } if from == local_host || !is_protected => Ok(current_placement),
            TaskKind::TestBackupLoss { number }
                if !is_protected || workload.backups.iter().any(|backup| backup.number == *number) =>
            {
                Ok(current_placement)
            }
            _ => Err(finish_task_step(workload, task, None)),
        }
    }

    /// Returns the step that records the failure of the workload's task.
    pub(crate) fn fail_task_step(&self, workload: &WorkloadState, cause: String) -> Step {
        match &workload.task {
            Some(task) => finish_task_step(workload, task, Some(cause)),
            None => update_step(workload.clone(), None),
        }
    }
}

fn finish_task_step(workload: &WorkloadState, task: &Task, failure: Option<String>) -> Step {
    let (kind, text) = match &failure {
        None => (EventKind::TaskDone, format!("task {} of {} is done", task.number, workload.name)),
        Some(cause) => {
            (EventKind::TaskFailed, format!("task {} of {} has failed: {cause}", task.number, workload.name))
        }
    };
    let done = Some(TaskResult { task: task.number, failure });
    update_step(WorkloadState { task: None, done, ..workload.clone() }, Some(Event::new(kind, text)))
}

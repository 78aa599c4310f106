//! Operator tasks (switchover, migration and failover tests): the placement that each one requires, and when it is
//! complete.

use crate::desired::{Event, EventKind, HostName, Task, TaskKind, TaskResult, WorkloadState};
use crate::reconciler::{Reconciler, Step, update_step};
use crate::view::{ClusterView, PrimaryInfo};
use alloc::format;
use alloc::string::String;

/// Where a task or a drain requires a workload's replicas to be.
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
    /// Returns the host whose primary may become a backup in the pending handover. The new primary's host replaces `home`
    /// and assigns that backup in one update.
    pub(crate) fn rejoining_host(&self) -> Option<&HostName> {
        self.task.as_ref()?.kind.is_handover().then_some(&self.home)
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
        let is_draining = view.is_draining(local_host);
        let current_placement = PlacementTarget { switch_over: is_draining, backup_host: None };
        let Some(task) = &workload.task else { return Ok(current_placement) };
        let is_protected = !primary.backups.is_empty();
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
            TaskKind::MoveBackup { to } if !view.backup_hosts(workload).contains(&to) => {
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

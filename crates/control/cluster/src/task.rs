//! Operator tasks (switchover, migration and failover tests): the placement that each one requires, and when it is
//! complete.

use crate::desired::{Event, EventKind, HostName, Task, TaskKind, TaskResult, WorkloadState};
use crate::reconciler::{PlacementTarget, Reconciler, Step, update_step};
use crate::view::{ClusterView, PrimaryInfo};
use alloc::format;
use alloc::string::String;

impl Reconciler {
    /// Returns the hosts on which the replicas must run, for a workload whose primary is on this host. `Err` is a step
    /// that the task requires immediately.
    pub(crate) fn placement_target(
        &self,
        view: &ClusterView,
        workload: &WorkloadState,
        primary: PrimaryInfo<'_>,
    ) -> Result<PlacementTarget, Step> {
        let is_draining = view.hosts.get(self.local_host()).is_some_and(|host| host.draining);
        let Some(task) = &workload.task else {
            return Ok(PlacementTarget { switch_over: is_draining, ..PlacementTarget::default() });
        };
        let is_protected = primary.backup.is_some();
        // The assigned backup, if it is the one that protects the workload.
        let current_backup =
            workload.backup.as_ref().filter(|backup| is_protected && backup.address.as_deref() == primary.backup);
        let current_placement = PlacementTarget { switch_over: is_draining, ..PlacementTarget::default() };
        let switch_to = |host: Option<&HostName>| PlacementTarget { backup_host: host.cloned(), switch_over: true };
        match &task.kind {
            TaskKind::SwitchOver { from } if from == self.local_host() => Ok(switch_to(None)),
            TaskKind::MovePrimary { to } if to != self.local_host() => Ok(switch_to(Some(to))),
            TaskKind::MoveBackup { to } if to == self.local_host() => {
                Err(self.fail_task_step(workload, format!("the primary runs on {to}")))
            }
            TaskKind::MoveBackup { to } => {
                if current_backup.is_some_and(|backup| backup.host == *to) {
                    return Err(finish_task_step(workload, task, None));
                }
                Ok(PlacementTarget { backup_host: Some(to.clone()), switch_over: false })
            }
            TaskKind::TestFailover { from } if from == self.local_host() && is_protected => {
                Err(Step::Kill(workload.name.clone(), primary.replica.number))
            }
            TaskKind::TestFailover { from } if from == self.local_host() || !is_protected => Ok(current_placement),
            TaskKind::TestBackupLoss { number } if current_backup.is_none_or(|backup| backup.number <= *number) => {
                Ok(current_placement)
            }
            TaskKind::SwitchOver { .. }
            | TaskKind::MovePrimary { .. }
            | TaskKind::TestFailover { .. }
            | TaskKind::TestBackupLoss { .. } => Err(finish_task_step(workload, task, None)),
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

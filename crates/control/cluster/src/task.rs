//! Tasks: the placement that each one requires, and when it is complete.

use crate::desired::{Event, EventKind, HostName, Task, TaskKind, TaskResult, WorkloadState};
use crate::reconciler::{PlacementTarget, Reconciler, Step, update};
use crate::view::{ClusterView, PrimaryInfo};
use alloc::format;
use alloc::string::String;

impl Reconciler {
    /// Returns where the replicas of a local primary must be. `Err` is a step that the task requires
    /// immediately.
    pub(crate) fn placement_target(
        &self,
        view: &ClusterView,
        vm: &WorkloadState,
        primary: PrimaryInfo<'_>,
    ) -> Result<PlacementTarget, Step> {
        let is_draining = view.hosts.get(self.local_host()).is_some_and(|host| host.draining);
        let Some(task) = &vm.task else {
            return Ok(PlacementTarget { switch_over: is_draining, ..PlacementTarget::default() });
        };
        let is_protected = primary.backup.is_some();
        // The assigned backup, if it is the one that protects the workload.
        let current_backup = vm.backup.as_ref().filter(|b| is_protected && b.address.as_deref() == primary.backup);
        let stay = PlacementTarget { switch_over: is_draining, ..PlacementTarget::default() };
        let switch_to = |host: Option<&HostName>| PlacementTarget { backup_host: host.cloned(), switch_over: true };
        match &task.kind {
            TaskKind::SwitchOver { from } if from == self.local_host() => Ok(switch_to(None)),
            TaskKind::MovePrimary { to } if to != self.local_host() => Ok(switch_to(Some(to))),
            TaskKind::MoveBackup { to } if to == self.local_host() => {
                Err(self.fail_task(vm, format!("the primary runs on {to}")))
            }
            TaskKind::MoveBackup { to } => {
                if current_backup.is_some_and(|backup| backup.host == *to) {
                    return Err(finish_task(vm, task, None));
                }
                Ok(PlacementTarget { backup_host: Some(to.clone()), switch_over: false })
            }
            TaskKind::TestFailover { from } if from == self.local_host() && is_protected => {
                Err(Step::Kill(vm.name.clone(), primary.replica.number))
            }
            TaskKind::TestFailover { from } if from == self.local_host() || !is_protected => Ok(stay),
            TaskKind::TestBackupLoss { number } if current_backup.is_none_or(|backup| backup.number <= *number) => {
                Ok(stay)
            }
            TaskKind::SwitchOver { .. }
            | TaskKind::MovePrimary { .. }
            | TaskKind::TestFailover { .. }
            | TaskKind::TestBackupLoss { .. } => Err(finish_task(vm, task, None)),
        }
    }

    /// Returns the step that records the failure of the workload's task.
    pub(crate) fn fail_task(&self, vm: &WorkloadState, cause: String) -> Step {
        match &vm.task {
            Some(task) => finish_task(vm, task, Some(cause)),
            None => update(vm.clone(), None),
        }
    }
}

fn finish_task(vm: &WorkloadState, task: &Task, failure: Option<String>) -> Step {
    let (kind, text) = match &failure {
        None => (EventKind::TaskDone, format!("task {} of {} is done", task.number, vm.name)),
        Some(cause) => (EventKind::TaskFailed, format!("task {} of {} has failed: {cause}", task.number, vm.name)),
    };
    let done = Some(TaskResult { task: task.number, failure });
    update(WorkloadState { task: None, done, ..vm.clone() }, Some(Event::new(kind, text)))
}

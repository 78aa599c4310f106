//! What is to be done once: where each task wants the replicas, and when it is done.

use crate::desired::{Done, Event, EventKind, HostName, Task, TaskKind, Vm};
use crate::reconciler::{Aim, Reconciler, Step, record};
use crate::view::{Live, View};
use alloc::format;
use alloc::string::String;

impl Reconciler {
    /// Where the VM that runs here is to be; or the step that a task asks for at once.
    pub(crate) fn aim(&self, view: &View, vm: &Vm, live: Live<'_>) -> Result<Aim, Step> {
        let leaves = view.hosts.get(self.me()).is_some_and(|host| host.drains);
        let Some(task) = &vm.task else { return Ok(Aim { goes: leaves, ..Aim::default() }) };
        let is_protected = live.backup.is_some();
        // The backup that was asked for last, if it is the one that protects the VM.
        let settled = vm.backup.as_ref().filter(|b| is_protected && b.address.as_deref() == live.backup);
        let stay = Aim { goes: leaves, ..Aim::default() };
        let go_to = |host: Option<&HostName>| Aim { backup_at: host.cloned(), goes: true };
        match &task.kind {
            TaskKind::SwitchOver { from } if from == self.me() => Ok(go_to(None)),
            TaskKind::MovePrimary { to } if to != self.me() => Ok(go_to(Some(to))),
            TaskKind::MoveBackup { to } if to == self.me() => {
                Err(self.failed_task(vm, format!("the VM itself runs on {to}")))
            }
            TaskKind::MoveBackup { to } => {
                if settled.is_some_and(|backup| backup.host == *to) {
                    return Err(ended_task(vm, task, None));
                }
                Ok(Aim { backup_at: Some(to.clone()), goes: false })
            }
            TaskKind::TestFailover { from } if from == self.me() && is_protected => {
                Err(Step::Kill(vm.name.clone(), live.replica.number))
            }
            TaskKind::TestFailover { from } if from == self.me() || !is_protected => Ok(stay),
            TaskKind::TestBackupLoss { number } if settled.is_none_or(|backup| backup.number <= *number) => {
                Ok(stay)
            }
            TaskKind::SwitchOver { .. }
            | TaskKind::MovePrimary { .. }
            | TaskKind::TestFailover { .. }
            | TaskKind::TestBackupLoss { .. } => Err(ended_task(vm, task, None)),
        }
    }

    /// The record of a VM whose task cannot be done.
    pub(crate) fn failed_task(&self, vm: &Vm, why: String) -> Step {
        match &vm.task {
            Some(task) => ended_task(vm, task, Some(why)),
            None => record(vm.clone(), None),
        }
    }
}

fn ended_task(vm: &Vm, task: &Task, failure: Option<String>) -> Step {
    let (what, text) = match &failure {
        None => (EventKind::TaskDone, format!("task {} of {} is done", task.number, vm.name)),
        Some(why) => {
            (EventKind::TaskFailed, format!("task {} of {} cannot be done: {why}", task.number, vm.name))
        }
    };
    let done = Some(Done { task: task.number, failure });
    record(Vm { task: None, done, ..vm.clone() }, Some(Event::new(what, text)))
}

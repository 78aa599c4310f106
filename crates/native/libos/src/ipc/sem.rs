//! System V semaphores.
//!
//! The operations of one syscall apply atomically. A change to a set also completes the operations that wait on it,
//! so a waiter cannot miss a value that lasts only briefly. `SEM_UNDO` operations are reverted when the process exits.
//! A task waits for the value that its first blocked operation needs, so a change visits only waiters that it can help.
//!
//! Source: semget(2), semop(2), semctl(2); `linux/sem.h`.

use crate::abi::{Errno, abi_structs};
use crate::backend::TaskId;
use crate::context::Context;
use crate::credentials::Credentials;
use crate::ipc::proc::{proc_line, proc_table};
use crate::ipc::sysv::{IPC_NOWAIT, IpcId, IpcTable};
use crate::sysctl::{MAX_SEMAPHORES, SemaphoreLimits};
use crate::task::Tasks;
use crate::wait_queue::{WaitKey, WaitMode};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use serde::{Deserialize, Serialize};

const SEM_UNDO: u32 = 0x1000;

abi_structs! {
    /// `sembuf`.
    #[derive(Serialize, Deserialize)]
    struct Operation {
        index: u16,
        delta: i16,
        flags: u16,
    }
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Semaphore {
    pub(crate) value: i16,
    /// The process that last operated on it.
    pub(crate) pid: u32,
}

#[derive(Serialize, Deserialize)]
struct Waiter {
    pid: u32,
    operations: Vec<Operation>,
}

/// What a blocked operation waits for.
#[derive(Clone, Copy)]
struct Condition {
    key: WaitKey,
    /// The least value of the semaphore that helps, if the key names no exact one.
    min_value: u32,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SemaphoreSet {
    pub(crate) semaphores: Vec<Semaphore>,
    pub(crate) operation_time: u64,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Semaphores {
    pub(crate) sets: IpcTable<SemaphoreSet>,
    total: usize,
    /// Adjustments to apply at exit, by PID, set and index.
    undo: BTreeMap<(u32, IpcId, u16), i16>,
    /// The keys of `undo`, by set, index and PID.
    undo_by_set: BTreeSet<(IpcId, u16, u32)>,
    /// The tasks that are in the wait queue of a semaphore.
    waiters: BTreeMap<TaskId, Waiter>,
}

impl Semaphores {
    pub(crate) fn total(&self) -> usize {
        self.total
    }

    pub(crate) fn forget_waiter(&mut self, task: TaskId) {
        self.waiters.remove(&task);
    }

    /// Forgets the adjustments of all processes for some semaphores of a set.
    fn clear_undo(&mut self, id: IpcId, first: u16, last: u16) {
        for (_, index, pid) in self.undo_by_set.extract_if((id, first, 0)..=(id, last, u32::MAX), |_| true) {
            self.undo.remove(&(pid, id, index));
        }
        assert_eq!(self.undo.len(), self.undo_by_set.len(), "both indices have every adjustment");
    }

    /// `semget`.
    pub(crate) fn open(
        &mut self,
        (key, flags): (i32, u32),
        count: usize,
        limits: SemaphoreLimits,
        caller: &Credentials,
        now: u64,
    ) -> Result<IpcId, Errno> {
        if count > limits.semmsl {
            return Err(Errno::EINVAL);
        }
        match self.sets.find(key, flags, caller)?.map(|set| (set.id, set.body.semaphores.len())) {
            Some((id, len)) if count <= len => Ok(id),
            None if count > 0 && (self.total + count > limits.semmns || self.sets.len() >= limits.semmni) => {
                Err(Errno::ENOSPC)
            }
            None if count > 0 => {
                self.total += count;
                let semaphores = vec![Semaphore::default(); count];
                Ok(self.sets.add((key, flags), caller, now, SemaphoreSet { semaphores, operation_time: 0 }))
            }
            _ => Err(Errno::EINVAL),
        }
    }

    /// Applies all operations or none. Returns what they must wait for, if anything.
    fn apply(&mut self, id: IpcId, pid: u32, operations: &[Operation], now: u64) -> Result<Option<Condition>, Errno> {
        let set = &mut self.sets.get(id)?.body;
        let mut values = BTreeMap::new();
        let mut undo = BTreeMap::new();
        for &Operation { index, delta, flags } in operations {
            let initial = set.semaphores.get(usize::from(index)).ok_or(Errno::EFBIG)?.value;
            let value = values.entry(index).or_insert(initial);
            *value = value.checked_add(delta).ok_or(Errno::ERANGE)?;
            if *value < 0 || (delta == 0 && *value != 0) {
                if u32::from(flags) & IPC_NOWAIT != 0 {
                    return Err(Errno::EAGAIN);
                }
                // With this initial value, the operation would result in 0.
                let needed = i32::from(initial) - i32::from(*value);
                let key = WaitKey::Semaphore { set: id, index, exactly: (delta == 0).then_some(needed as i16) };
                return Ok(Some(Condition { key, min_value: needed.max(0) as u32 }));
            }
            if u32::from(flags) & SEM_UNDO != 0 {
                let key = (pid, id, index);
                let sum = undo.entry(key).or_insert(self.undo.get(&key).copied().unwrap_or(0));
                *sum = sum.checked_sub(delta).ok_or(Errno::ERANGE)?;
            }
        }
        if self.undo.len() + undo.keys().filter(|key| !self.undo.contains_key(key)).count() > MAX_SEMAPHORES as usize {
            return Err(Errno::ENOMEM);
        }
        for (index, value) in values {
            set.semaphores[usize::from(index)] = Semaphore { value, pid };
        }
        self.undo_by_set.extend(undo.keys().map(|&(pid, id, index)| (id, index, pid)));
        self.undo.extend(undo);
        set.operation_time = now;
        Ok(None)
    }
}

fn changed_indices(operations: &[Operation]) -> impl Iterator<Item = u16> {
    operations.iter().filter(|operation| operation.delta != 0).map(|operation| operation.index)
}

impl Semaphores {
    /// Returns whether the operations were applied. If not, `task` is in a wait queue. They are then applied once they
    /// can be, and the task wakes with the result in `progress.outcome`.
    pub(crate) fn operate_semaphores(
        &mut self,
        context: &mut Context,
        tasks: &mut Tasks,
        id: IpcId,
        (task, pid): (TaskId, u32),
        operations: Vec<Operation>,
    ) -> Result<bool, Errno> {
        let Some(condition) = self.apply(id, pid, &operations, context.wall_clock_seconds())? else {
            self.complete_semaphore_waiters(context, tasks, id, changed_indices(&operations).collect());
            return Ok(true);
        };
        self.enqueue_semaphore_waiter(context, tasks, task, Waiter { pid, operations }, condition);
        Ok(false)
    }

    /// Makes `condition` the only one that a task waits for.
    fn enqueue_semaphore_waiter(
        &mut self,
        context: &mut Context,
        tasks: &mut Tasks,
        id: TaskId,
        waiter: Waiter,
        condition: Condition,
    ) {
        let Some(task) = tasks.task_mut(id) else { return };
        for entry in task.wait_entries.drain(..) {
            context.wait_queues.remove(entry);
        }
        task.wait_entries.push(context.wait_queues.enqueue(condition.key, WaitMode::Shared, id, condition.min_value));
        self.waiters.insert(id, waiter);
    }

    fn finish_semaphore_wait(
        &mut self,
        context: &mut Context,
        tasks: &mut Tasks,
        id: TaskId,
        outcome: Result<(), Errno>,
    ) {
        if let Some(task) = tasks.task_mut(id) {
            task.progress.outcome = Some(outcome);
        }
        tasks.wake_task(context, id);
        tasks.leave_wait_queues(context, id);
    }

    /// Returns a waiter whose condition on a semaphore holds. Those that need an exact value come first, because the
    /// others change it.
    fn next_semaphore_waiter(&mut self, context: &Context, set: IpcId, index: u16) -> Option<TaskId> {
        let value = self.sets.get(set).ok()?.body.semaphores.get(usize::from(index))?.value;
        let key = |exactly| WaitKey::Semaphore { set, index, exactly };
        match context.wait_queues.find(key(Some(value)), WaitMode::Shared, |_| true) {
            None if value > 0 => context.wait_queues.find(key(None), WaitMode::Shared, |min| min <= value as u32),
            found => found,
        }
    }

    /// Applies the operations that the semaphores at the `changed` indices no longer block.
    fn complete_semaphore_waiters(
        &mut self,
        context: &mut Context,
        tasks: &mut Tasks,
        id: IpcId,
        mut changed: Vec<u16>,
    ) {
        while let Some(&index) = changed.last() {
            let Some(task) = self.next_semaphore_waiter(context, id, index) else {
                changed.pop();
                continue;
            };
            let waiter = self.waiters.remove(&task).expect("a task in the wait queue has operations");
            match self.apply(id, waiter.pid, &waiter.operations, context.wall_clock_seconds()) {
                Ok(Some(condition)) => self.enqueue_semaphore_waiter(context, tasks, task, waiter, condition),
                result => {
                    changed.extend(changed_indices(&waiter.operations));
                    self.finish_semaphore_wait(context, tasks, task, result.map(drop));
                }
            }
        }
    }

    /// `GETZCNT` and `GETNCNT`.
    pub(crate) fn count_semaphore_waiters(&self, context: &Context, set: IpcId, index: u16, for_zero: bool) -> usize {
        let key = |exactly| WaitKey::Semaphore { set, index, exactly };
        let keys = if for_zero { key(Some(i16::MIN))..=key(Some(i16::MAX)) } else { key(None)..=key(None) };
        context.wait_queues.tasks_in(keys).count()
    }

    /// `SETVAL` and `SETALL`, which also clear the undo entries.
    pub(crate) fn set_semaphores(
        &mut self,
        context: &mut Context,
        tasks: &mut Tasks,
        id: IpcId,
        indices: Range<usize>,
        values: &[i16],
        pid: u32,
    ) -> Result<(), Errno> {
        let now = context.wall_clock_seconds();
        let set = self.sets.get(id)?;
        let semaphores = set.body.semaphores.get_mut(indices.clone()).ok_or(Errno::EINVAL)?;
        if values.iter().any(|&value| value < 0) {
            return Err(Errno::ERANGE);
        }
        for (semaphore, &value) in semaphores.iter_mut().zip(values) {
            *semaphore = Semaphore { value, pid };
        }
        set.change_time = now;
        let changed: Vec<u16> = indices.map(|index| index as u16).collect();
        if let (Some(&first), Some(&last)) = (changed.first(), changed.last()) {
            self.clear_undo(id, first, last);
        }
        self.complete_semaphore_waiters(context, tasks, id, changed);
        Ok(())
    }

    pub(crate) fn remove_semaphores(&mut self, context: &mut Context, tasks: &mut Tasks, id: IpcId) {
        let key = |index, exactly| WaitKey::Semaphore { set: id, index, exactly };
        let waiters: Vec<TaskId> = context.wait_queues.tasks_in(key(0, None)..=key(u16::MAX, Some(i16::MAX))).collect();
        for task in waiters {
            self.finish_semaphore_wait(context, tasks, task, Err(Errno::EIDRM));
        }
        self.total -= self.sets.remove(id).map_or(0, |set| set.semaphores.len());
        self.clear_undo(id, 0, u16::MAX);
    }

    /// Applies the `SEM_UNDO` adjustments of an exited process.
    pub(crate) fn undo_semaphores(&mut self, context: &mut Context, tasks: &mut Tasks, pid: u32) {
        let mut changed: BTreeMap<IpcId, Vec<u16>> = BTreeMap::new();
        while let Some((&key @ (_, id, index), &delta)) = self.undo.range((pid, 0, 0)..(pid + 1, 0, 0)).next() {
            self.undo.remove(&key);
            self.undo_by_set.remove(&(id, index, pid));
            if let Ok(set) = self.sets.get(id)
                && delta != 0
            {
                let semaphore = &mut set.body.semaphores[usize::from(index)];
                *semaphore = Semaphore { value: semaphore.value.saturating_add(delta).max(0), pid };
                changed.entry(id).or_default().push(index);
            }
        }
        for (id, indices) in changed {
            self.complete_semaphore_waiters(context, tasks, id, indices);
        }
    }

    pub(crate) fn list_semaphore_sets(&mut self) -> String {
        let sets = self.sets.iter();
        let lines =
            sets.map(|it| proc_line(it, &[it.body.semaphores.len() as u64], &[it.body.operation_time, it.change_time]));
        proc_table("semid perms nsems uid gid cuid cgid otime ctime", lines)
    }
}

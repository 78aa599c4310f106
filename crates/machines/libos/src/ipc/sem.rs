//! System V semaphores.
//!
//! The operations of one syscall apply atomically. A change to a set also completes the operations that wait on it,
//! so a waiter cannot miss a value that lasts only briefly. `SEM_UNDO` operations are reverted when the process exits.
//!
//! Source: semget(2), semop(2), semctl(2); `linux/sem.h`.

use crate::abi::{Errno, abi_structs};
use crate::backend::TaskId;
use crate::credentials::Credentials;
use crate::ipc::sysv::{IPC_NOWAIT, IpcId, IpcTable};
use crate::kernel::Libos;
use crate::sysctl::{MAX_SEMAPHORES, SemaphoreLimits};
use crate::wait_queue::WaitKey;
use alloc::collections::BTreeMap;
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
    task: TaskId,
    pid: u32,
    operations: Vec<Operation>,
    blocked_at: Operation,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SemaphoreSet {
    pub(crate) semaphores: Vec<Semaphore>,
    pub(crate) operation_time: u64,
    /// In order of arrival. Some may have stopped waiting.
    waiters: Vec<Waiter>,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Semaphores {
    pub(crate) sets: IpcTable<SemaphoreSet>,
    total: usize,
    /// Adjustments to apply at exit, by PID, set and index.
    undo: BTreeMap<(u32, IpcId, u16), i16>,
}

impl Semaphores {
    pub(crate) fn total(&self) -> usize {
        self.total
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
                Ok(self.sets.add(
                    (key, flags),
                    caller,
                    now,
                    SemaphoreSet { semaphores, operation_time: 0, waiters: vec![] },
                ))
            }
            _ => Err(Errno::EINVAL),
        }
    }

    /// Applies all operations or none. Returns the one that must wait, if any.
    fn apply(&mut self, id: IpcId, pid: u32, operations: &[Operation], now: u64) -> Result<Option<Operation>, Errno> {
        let set = &mut self.sets.get(id)?.body;
        let mut values = BTreeMap::new();
        let mut undo = BTreeMap::new();
        for &operation @ Operation { index, delta, flags } in operations {
            let value =
                values.entry(index).or_insert(set.semaphores.get(usize::from(index)).ok_or(Errno::EFBIG)?.value);
            *value = value.checked_add(delta).ok_or(Errno::ERANGE)?;
            if *value < 0 || delta == 0 && *value != 0 {
                return if u32::from(flags) & IPC_NOWAIT != 0 { Err(Errno::EAGAIN) } else { Ok(Some(operation)) };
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
        self.undo.extend(undo);
        set.operation_time = now;
        Ok(None)
    }
}

impl Libos {
    /// Returns whether the operations were applied. If not and `task` blocks on the set, they are applied once they can
    /// be, and the task wakes with the result in `progress.outcome`.
    pub(crate) fn operate_semaphores(
        &mut self,
        id: IpcId,
        (task, pid): (TaskId, u32),
        operations: Vec<Operation>,
    ) -> Result<bool, Errno> {
        let Some(blocked_at) = self.semaphores.apply(id, pid, &operations, self.ipc_time())? else {
            self.complete_semaphore_waiters(id);
            return Ok(true);
        };
        let mut waiters = self.take_semaphore_waiters(id);
        waiters.push(Waiter { task, pid, operations, blocked_at });
        self.semaphores.sets.get(id)?.body.waiters = waiters;
        Ok(false)
    }

    fn is_waiting_on_set(&self, task: TaskId, id: IpcId) -> bool {
        self.tasks
            .get(&task)
            .is_some_and(|task| task.wait_entries.iter().any(|entry| entry.0 == WaitKey::Semaphores(id)))
    }

    fn take_semaphore_waiters(&mut self, id: IpcId) -> Vec<Waiter> {
        let mut waiters = self.semaphores.sets.get(id).map_or(Vec::new(), |set| core::mem::take(&mut set.body.waiters));
        waiters.retain(|waiter| self.is_waiting_on_set(waiter.task, id));
        waiters
    }

    fn finish_semaphore_wait(&mut self, id: TaskId, outcome: Result<(), Errno>) {
        if let Some(task) = self.tasks.get_mut(&id) {
            task.progress.outcome = Some(outcome);
        }
        self.wake_task(id);
    }

    fn complete_semaphore_waiters(&mut self, id: IpcId) {
        let mut waiters = self.take_semaphore_waiters(id);
        let mut before = 0;
        // A completed waiter may have changed the values for one that was tried before it.
        while core::mem::replace(&mut before, waiters.len()) != waiters.len() {
            waiters.retain_mut(|waiter| {
                let result = self.semaphores.apply(id, waiter.pid, &waiter.operations, self.ipc_time());
                match result {
                    Ok(Some(blocked_at)) => waiter.blocked_at = blocked_at,
                    _ => self.finish_semaphore_wait(waiter.task, result.map(drop)),
                }
                matches!(result, Ok(Some(_)))
            });
        }
        if let Ok(set) = self.semaphores.sets.get(id) {
            set.body.waiters = core::mem::take(&mut waiters);
        }
    }

    /// `GETZCNT` and `GETNCNT`.
    pub(crate) fn count_semaphore_waiters(&mut self, id: IpcId, index: usize, for_zero: bool) -> Result<usize, Errno> {
        let waiters = self.take_semaphore_waiters(id);
        let blocked = waiters.iter().map(|waiter| waiter.blocked_at);
        let count = blocked.filter(|it| usize::from(it.index) == index && (it.delta == 0) == for_zero).count();
        self.semaphores.sets.get(id)?.body.waiters = waiters;
        Ok(count)
    }

    /// `SETVAL` and `SETALL`, which also clear the undo entries.
    pub(crate) fn set_semaphores(
        &mut self,
        id: IpcId,
        indices: Range<usize>,
        values: &[i16],
        pid: u32,
    ) -> Result<(), Errno> {
        let now = self.ipc_time();
        let set = self.semaphores.sets.get(id)?;
        let semaphores = set.body.semaphores.get_mut(indices.clone()).ok_or(Errno::EINVAL)?;
        if values.iter().any(|&value| value < 0) {
            return Err(Errno::ERANGE);
        }
        for (semaphore, &value) in semaphores.iter_mut().zip(values) {
            *semaphore = Semaphore { value, pid };
        }
        set.change_time = now;
        self.semaphores.undo.retain(|key, _| key.1 != id || !indices.contains(&key.2.into()));
        self.complete_semaphore_waiters(id);
        Ok(())
    }

    pub(crate) fn remove_semaphores(&mut self, id: IpcId) {
        for waiter in self.take_semaphore_waiters(id) {
            self.finish_semaphore_wait(waiter.task, Err(Errno::EIDRM));
        }
        self.semaphores.total -= self.semaphores.sets.remove(id).map_or(0, |set| set.semaphores.len());
        self.semaphores.undo.retain(|key, _| key.1 != id);
    }

    /// Applies the `SEM_UNDO` adjustments of an exited process.
    pub(crate) fn undo_semaphores(&mut self, pid: u32) {
        let mut changed = Vec::new();
        while let Some((&key @ (_, id, index), &delta)) =
            self.semaphores.undo.range((pid, 0, 0)..(pid + 1, 0, 0)).next()
        {
            self.semaphores.undo.remove(&key);
            if let Ok(set) = self.semaphores.sets.get(id)
                && delta != 0
            {
                let semaphore = &mut set.body.semaphores[usize::from(index)];
                *semaphore = Semaphore { value: semaphore.value.saturating_add(delta).max(0), pid };
                changed.push(id);
            }
        }
        changed.dedup();
        for id in changed {
            self.complete_semaphore_waiters(id);
        }
    }
}

//! The scheduling policy: when a quantum ends, and which threads may compute in parallel.
//!
//! All CPUs share one run queue, which is FIFO. A thread that has run for a while without blocking lets the others go first, and gives way as
//! soon as one wakes, so that a computation does not delay requests. It still gets a third of the time.
//!
//! With one CPU, a thread that computes can be *detached*: other processes run while it is somewhere between two syscalls.
//! Invariant: from then until its next syscall, no result depends on its registers or its memory, and nothing that it
//! can read changes. Its progress therefore need not be the same on all replicas.

use crate::abi::Regs;
use crate::backend::{AddressSpaceId, Backend, TaskId};
use crate::ids::Ino;
use crate::kernel::{Libos, NextAction};
use crate::task::clock::Usage;
use crate::task::thread::{Runtime, Task, TaskState};
use crate::vma::{Backing, Vma};
use crate::wait_queue::WaitKey;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use pollux_types::VirtTime;
use serde::{Deserialize, Serialize};

/// The longest quantum while other threads are runnable.
pub(crate) const QUANTUM_NS: u64 = 5_000_000;
/// A thread that has run this long since it last blocked is *CPU-bound*.
const CPU_BOUND_NS: u64 = 2_000_000;

/// A CPU-bound thread goes first when it is owed this much. The clock is too coarse to measure less.
const MIN_OWED_NS: u64 = 1_000_000;

impl Runtime {
    pub(crate) fn is_cpu_bound(self) -> bool {
        self.run_ns >= CPU_BOUND_NS
    }

    fn owed_ns(self, now: VirtTime) -> u64 {
        (self.owed_ns + now.0.saturating_sub(self.preempted_at.0) / 2).min(CPU_BOUND_NS)
    }

    /// Returns how long the thread may run before it gives way to one that is not CPU-bound.
    fn minimum_ns(self, now: VirtTime) -> u64 {
        match CPU_BOUND_NS.saturating_sub(self.run_ns) {
            0 => Some(self.owed_ns(now)).filter(|&ns| ns >= MIN_OWED_NS).unwrap_or(0),
            remaining_ns => remaining_ns,
        }
    }
}

/// A thread whose position is unknown.
#[derive(Serialize, Deserialize)]
struct DetachedThread {
    task: TaskId,
    since: VirtTime,
    /// The runnable threads of its address space.
    parked: Vec<TaskId>,
    /// The files that its address space maps.
    files: Vec<Ino>,
}

/// The turn of a running thread.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Quantum {
    started_at: VirtTime,
    /// When the thread has to give way to one that is not CPU-bound.
    yields_at: VirtTime,
}

/// The end of a CPU's quantum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Preemption {
    /// The CPU that must then call [`Libos::tick`].
    pub cpu: usize,
    /// It may be in the past.
    pub time: VirtTime,
}

impl Quantum {
    fn end(self, is_full_length: bool) -> VirtTime {
        if is_full_length { VirtTime(self.started_at.0.saturating_add(QUANTUM_NS)) } else { self.yields_at }
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Scheduler {
    pub(crate) quantum: Quantum,
    detached: BTreeMap<AddressSpaceId, DetachedThread>,
}

impl Scheduler {
    pub(crate) fn start_quantum(&mut self, runtime: Runtime, now: VirtTime) {
        self.quantum = Quantum { started_at: now, yields_at: VirtTime(now.0.saturating_add(runtime.minimum_ns(now))) };
    }

    pub(crate) fn end_quantum(&self, task: &mut Task, now: VirtTime) {
        let runtime = task.runtime;
        let ran_ns = now.0.saturating_sub(self.quantum.started_at.0);
        let owed_ns = if runtime.run_ns < CPU_BOUND_NS { 0 } else { runtime.owed_ns(self.quantum.started_at) };
        task.runtime = match task.state {
            TaskState::Blocked => Runtime::default(),
            _ => Runtime {
                run_ns: runtime.run_ns.saturating_add(ran_ns),
                preempted_at: now,
                owed_ns: owed_ns.saturating_sub(ran_ns),
            },
        };
    }

    /// Sets `task` aside if another thread of `space` is detached. Returns whether it did.
    pub(crate) fn park(&mut self, task: TaskId, space: AddressSpaceId) -> bool {
        let detached = self.detached.get_mut(&space).filter(|detached| detached.task != task);
        detached.map(|detached| detached.parked.push(task)).is_some()
    }

    /// Returns whether a detached thread can read this file through a mapping.
    pub(crate) fn is_mapped_by_detached(&self, ino: Ino) -> bool {
        self.detached.values().any(|detached| detached.files.contains(&ino))
    }
}

impl Libos {
    /// Removes the next thread that may use the selected CPU from the run queue.
    pub(crate) fn pop_runnable(&mut self) -> Option<TaskId> {
        let cpu = 1 << self.cpus.selected?;
        let mut chosen = None;
        for (index, id) in self.run_queue.iter().enumerate() {
            let task = self.tasks.get(&id);
            if task.is_some_and(|task| task.scheduling.affinity & cpu == 0) {
                continue;
            }
            if task.is_none_or(|task| task.runtime.minimum_ns(self.now) > 0) {
                chosen = Some(index);
                break;
            }
            chosen = chosen.or(Some(index));
        }
        self.run_queue.remove(chosen?)
    }

    /// Returns when the running thread must give way, or `None` if no other work waits.
    #[must_use]
    pub fn quantum_end(&self) -> Option<VirtTime> {
        self.has_pending_work().then(|| self.scheduler.quantum.end(self.run_queue.has_only_cpu_bound()))
    }

    /// Returns the CPU whose quantum ends first, or `None` if no work waits.
    #[must_use]
    pub fn next_preemption(&self) -> Option<Preemption> {
        if !self.has_pending_work() {
            return None;
        }
        let is_full_length = self.run_queue.has_only_cpu_bound();
        let ends =
            self.running_tasks().map(|task| Preemption { cpu: task.cpu, time: task.quantum.end(is_full_length) });
        ends.min_by_key(|end| end.time)
    }

    /// Returns whether the running thread has not blocked for some milliseconds.
    #[must_use]
    pub fn is_cpu_bound(&self, now: VirtTime) -> bool {
        let run_ns = self.current.and_then(|id| self.tasks.get(&id)).map(|task| task.runtime.run_ns);
        run_ns.is_some_and(|ns| {
            ns.saturating_add(now.0.saturating_sub(self.scheduler.quantum.started_at.0)) >= CPU_BOUND_NS
        })
    }

    /// Returns whether `task` has an unblocked signal, or is detached and keeps another thread waiting.
    #[must_use]
    pub fn is_awaited(&self, task: TaskId) -> bool {
        let Some(task) = self.tasks.get(&task) else { return false };
        let Some(process) = self.processes.get(&task.process) else { return false };
        let blocks_others =
            |detached: &DetachedThread| !detached.parked.is_empty() || self.wait_queues.has_waiter(WaitKey::Detached);
        (task.pending_signals.set() | process.pending.set()) & !task.signal_mask != 0
            || self.scheduler.detached.get(&process.space).is_some_and(blocks_others)
    }

    /// Returns whether a thread of `space` has been detached since its last syscall. The memory of that address space
    /// differs between replicas.
    #[must_use]
    pub fn is_detached(&self, space: AddressSpaceId) -> bool {
        self.scheduler.detached.contains_key(&space)
    }

    /// Returns whether the running thread has been detached since its last syscall.
    #[must_use]
    #[inline]
    pub fn is_current_detached(&self) -> bool {
        self.scheduler.detached.values().any(|detached| Some(detached.task) == self.current)
    }

    /// Returns the files that `space` maps, or `None` if any of its memory can change without its own threads.
    fn unchanging_files(&self, space: AddressSpaceId) -> Option<Vec<Ino>> {
        let is_object = |vma: &&Vma| matches!(vma.backing, Backing::Shared(..) | Backing::CopyOnWrite(..));
        let objects = self.spaces.get(&space)?.vmas.iter().map(|(_, vma)| vma).filter(is_object);
        let files: Vec<Ino> = objects.map(|vma| vma.file.map(|(ino, _)| ino)).collect::<Option<_>>()?;
        if files.iter().any(|&ino| self.disks.paging.is_paged(ino)) || self.aio.may_write_to(space) {
            return None;
        }
        let is_writable = files.iter().any(|&ino| self.vfs.usage.of(ino).may_write());
        (!is_writable).then_some(files)
    }

    /// Returns whether [`Libos::detach`] would let another thread run.
    #[must_use]
    pub fn should_detach(&self, now: VirtTime) -> bool {
        let Some((task, space)) = self.current.and_then(|task| Some((task, self.space_of_task(task)?))) else {
            return false;
        };
        // An alarm may be for another thread of the same process.
        let is_only_thread =
            self.processes.get(&self.process_of(task.0)).is_some_and(|process| process.tasks.len() == 1);
        let is_alarm_due = self.wake_time().is_some_and(|time| time <= now);
        (!self.run_queue.is_empty() || is_alarm_due && is_only_thread)
            && !self.is_awaited(task)
            && self.run_queue.iter().all(|other| self.space_of_task(other) != Some(space))
            && self.unchanging_files(space).is_some()
    }

    /// Detaches the running thread, and schedules another. The backend keeps the thread's registers. Returns `None`,
    /// and changes nothing, if the thread shares memory that can change.
    pub fn detach(&mut self, regs: &mut Regs, backend: &mut dyn Backend) -> Option<NextAction> {
        let (task, space) = self.current.and_then(|task| Some((task, self.space_of_task(task)?)))?;
        let files = self.unchanging_files(space)?;
        self.now = self.now.max(backend.now());
        let detached = DetachedThread { task, since: self.now, parked: Vec::new(), files };
        self.scheduler.detached.entry(space).or_insert(detached).since = self.now;
        *regs = Regs::default();
        self.deschedule(regs, TaskState::Detached);
        Some(self.tick(regs, backend))
    }

    /// Makes a detached thread runnable at virtual time `now`. When it runs, the backend supplies its registers.
    pub fn attach(&mut self, id: TaskId, now: VirtTime) {
        let since = self.scheduler.detached.values().find(|detached| detached.task == id).map(|thread| thread.since);
        let task = self.tasks.get_mut(&id).filter(|task| task.state == TaskState::Detached);
        let Some((task, since)) = task.zip(since) else { return };
        let usage = Usage { cpu_ns: now.0.saturating_sub(since.0), ..Usage::default() };
        // It waits for a syscall, like a thread that has woken.
        task.state = TaskState::Ready;
        task.runtime = Runtime::default();
        task.usage.add(usage);
        if let Some(process) = self.processes.get_mut(&task.process) {
            process.usage.add(usage);
        }
        self.usage.add(usage);
        self.run_queue.push_back(id);
    }

    /// Records that the position of `task` is known again: it has made a syscall, was preempted or is destroyed.
    pub fn end_detachment(&mut self, task: TaskId) {
        let space = self.scheduler.detached.iter().find(|(_, detached)| detached.task == task).map(|(space, _)| *space);
        if let Some(detached) = space.and_then(|space| self.scheduler.detached.remove(&space)) {
            for task in detached.parked {
                self.run_queue.push_back(task);
            }
            self.wake_all(WaitKey::Detached);
        }
    }
}

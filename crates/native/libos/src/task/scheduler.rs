//! The scheduling policy: when a quantum ends, and which threads may compute in parallel.
//!
//! All CPUs share one run queue, which is FIFO. A thread that has run for a while without blocking lets the others go first, and gives way as
//! soon as one wakes, so that a computation does not delay requests. It still gets a third of the time.
//!
//! Once a thread has set a priority, a thread is also passed over while its *weighted time* is far ahead of another's in the
//! queue. Busy threads then share a CPU as on Linux.
//!
//! With one CPU, a thread that computes can be *detached*: other processes run while it is somewhere between two syscalls.
//! Invariant: from then until its next syscall, no result depends on its registers or its memory, and nothing that it
//! can read changes. Its progress therefore need not be the same on all replicas.

use crate::abi::Regs;
use crate::backend::{AddressSpaceId, TaskId};
use crate::context::Context;
use crate::cpu_mask::CpuMask;
use crate::ids::Ino;
use crate::task::Tasks;
use crate::task::clock::Usage;
use crate::task::thread::{Runtime, Task, TaskState};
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

/// A longer turn has had no competition for most of its time.
const MAX_CHARGED_NS: u64 = 4 * QUANTUM_NS;
/// How far a thread's weighted time may be ahead. Threads of one priority that take turns stay within it.
const MAX_LEAD_NS: u64 = 2 * QUANTUM_NS;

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
    /// The CPU that must then call [`crate::Libos::tick`].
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
    /// A thread has changed its nice value, or chosen `SCHED_IDLE`.
    #[serde(default)]
    has_priorities: bool,
    /// The least weighted time that counts, so that a thread saves nothing while it sleeps.
    #[serde(default)]
    min_weighted_ns: u64,
}

impl Scheduler {
    pub(crate) fn start_quantum(&mut self, runtime: Runtime, now: VirtTime) {
        self.quantum = Quantum { started_at: now, yields_at: VirtTime(now.0.saturating_add(runtime.minimum_ns(now))) };
    }

    pub(crate) fn end_quantum(&self, task: &mut Task, now: VirtTime) {
        let runtime = task.runtime;
        let ran_ns = now.0.saturating_sub(self.quantum.started_at.0);
        if self.has_priorities {
            let scheduling = &mut task.scheduling;
            let before_ns = scheduling.weighted_ns.max(self.min_weighted_ns);
            scheduling.weighted_ns = before_ns.saturating_add(scheduling.weigh(ran_ns.min(MAX_CHARGED_NS)));
        }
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
}

impl Tasks {
    /// Makes the scheduler weigh the threads from now on.
    pub(crate) fn enable_priorities(&mut self) {
        self.scheduler.has_priorities = true;
    }

    /// Returns the weighted time up to which a thread may get one of `cpus`.
    fn update_weighted_limit(&mut self, cpus: CpuMask) -> u64 {
        if !self.scheduler.has_priorities {
            return u64::MAX;
        }
        let waiting = self.run_queue.iter().filter_map(|id| self.by_id.get(&id)).map(|task| &task.scheduling);
        let least_ns = waiting.filter(|it| it.affinity & cpus != 0).map(|it| it.weighted_ns).min().unwrap_or(0);
        self.scheduler.min_weighted_ns = self.scheduler.min_weighted_ns.max(least_ns);
        self.scheduler.min_weighted_ns.saturating_add(MAX_LEAD_NS)
    }

    /// Removes the next thread that may use the selected CPU from the run queue.
    pub(crate) fn pop_runnable(&mut self, context: &Context) -> Option<TaskId> {
        let cpu = 1 << self.cpus.selected?;
        let max_weighted_ns = self.update_weighted_limit(cpu);
        let mut chosen = None;
        for index in 0..self.run_queue.len() {
            let task = self.run_queue.get(index).and_then(|id| self.by_id.get(&id));
            if task.is_some_and(|task| task.scheduling.affinity & cpu == 0) {
                continue;
            }
            if task.is_some_and(|task| task.scheduling.weighted_ns > max_weighted_ns) {
                self.run_queue.mark_cpu_bound(index);
                continue;
            }
            if task.is_none_or(|task| task.runtime.minimum_ns(context.now) > 0) {
                chosen = Some(index);
                break;
            }
            chosen = chosen.or(Some(index));
        }
        self.run_queue.remove(chosen?)
    }

    /// See [`crate::Libos::is_cpu_bound`].
    pub(crate) fn is_cpu_bound(&self, now: VirtTime) -> bool {
        let run_ns = self.current.and_then(|id| self.by_id.get(&id)).map(|task| task.runtime.run_ns);
        run_ns.is_some_and(|ns| {
            ns.saturating_add(now.0.saturating_sub(self.scheduler.quantum.started_at.0)) >= CPU_BOUND_NS
        })
    }

    /// See [`crate::Libos::is_awaited`].
    pub(crate) fn is_awaited(&self, context: &Context, task: TaskId) -> bool {
        let Some(task) = self.by_id.get(&task) else { return false };
        let Some(process) = self.processes.get(&task.process) else { return false };
        let blocks_others = |detached: &DetachedThread| {
            !detached.parked.is_empty() || context.wait_queues.has_waiter(WaitKey::Detached)
        };
        (task.pending_signals.set() | process.pending.set()) & !task.signal_mask != 0
            || self.scheduler.detached.get(&process.space).is_some_and(blocks_others)
            || (task.state == TaskState::Detached && self.competes_with_other_priority(task.id))
    }

    /// Returns whether a busy thread has another priority than `id`. The host would give detached threads equal shares.
    pub(crate) fn competes_with_other_priority(&self, id: TaskId) -> bool {
        if !self.scheduler.has_priorities {
            return false;
        }
        let level = |id| self.by_id.get(&id).map(|task| task.scheduling.level());
        let is_busy = |id: &TaskId| self.by_id.get(id).is_some_and(|task| task.runtime.is_cpu_bound());
        let detached = self.scheduler.detached.values().map(|detached| detached.task);
        let ready = self.run_queue.iter().chain(self.current).filter(is_busy);
        ready.chain(detached).any(|other| level(other) != level(id))
    }

    /// See [`crate::Libos::is_detached`].
    pub(crate) fn is_detached(&self, space: AddressSpaceId) -> bool {
        self.scheduler.detached.contains_key(&space)
    }

    /// See [`crate::Libos::is_current_detached`].
    #[inline]
    pub(crate) fn is_current_detached(&self) -> bool {
        self.scheduler.detached.values().any(|detached| Some(detached.task) == self.current)
    }

    /// See [`crate::Libos::attach`].
    pub(crate) fn attach(&mut self, id: TaskId, now: VirtTime) {
        let since = self.scheduler.detached.values().find(|detached| detached.task == id).map(|thread| thread.since);
        let task = self.by_id.get_mut(&id).filter(|task| task.state == TaskState::Detached);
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

    /// See [`crate::Libos::end_detachment`].
    pub(crate) fn end_detachment(&mut self, context: &mut Context, task: TaskId) {
        let space = self.scheduler.detached.iter().find(|(_, detached)| detached.task == task).map(|(space, _)| *space);
        if let Some(detached) = space.and_then(|space| self.scheduler.detached.remove(&space)) {
            for task in detached.parked {
                self.run_queue.push_back(task);
            }
            context.wake_all(WaitKey::Detached);
        }
    }

    /// Saves the running task's registers, gives it `state`, and leaves no task running.
    pub(crate) fn deschedule(&mut self, context: &Context, regs: &Regs, state: TaskState) {
        let is_ready = state == TaskState::Ready;
        self.charge(
            context,
            Usage { voluntary_switches: (!is_ready).into(), involuntary_switches: is_ready.into(), ..Usage::default() },
        );
        if let Some(task) = self.current.take().and_then(|id| self.by_id.get_mut(&id)) {
            task.regs = *regs;
            task.state = state;
            self.scheduler.end_quantum(task, context.now);
            if is_ready {
                self.run_queue.push_preempted(task.id, task.runtime.is_cpu_bound());
            }
        }
    }

    /// Returns the number of tasks that have a CPU or wait for one.
    pub(crate) fn runnable_count(&self) -> usize {
        self.run_queue.len() + self.running_tasks().count()
    }

    /// Gives the selected CPU, which must be idle, to the next runnable task.
    pub(crate) fn dispatch_next(&mut self, context: &mut Context) -> Dispatch {
        let Some(id) = self.pop_runnable(context) else { return Dispatch::Idle };
        let Some(task) = self.by_id.get_mut(&id).filter(|task| task.state == TaskState::Ready) else {
            return Dispatch::Skipped;
        };
        let process = self.processes.get(&task.process).expect("a task has a process");
        let space = process.space;
        // The task was woken while its process is stopped.
        if process.is_stopped {
            task.state = TaskState::Stopped;
            self.abandon_wakeup(context, id);
            return Dispatch::Skipped;
        }
        if self.scheduler.park(id, space) {
            self.abandon_wakeup(context, id);
            return Dispatch::Skipped;
        }
        task.state = TaskState::Running;
        task.scheduling.last_cpu = self.cpus.selected.unwrap_or(0);
        self.scheduler.start_quantum(task.runtime, context.now);
        self.current = Some(id);
        self.quantum_start = context.now;
        Dispatch::Started { id, space }
    }

    /// Returns whether the running task's affinity excludes the selected CPU.
    #[inline]
    pub(crate) fn must_migrate(&self) -> bool {
        let task = self.current.and_then(|id| self.by_id.get(&id));
        task.is_some_and(|task| task.scheduling.affinity & self.cpus.selected_mask() == 0)
    }

    /// Returns whether a task waits for a CPU.
    #[inline]
    pub(crate) fn has_runnable(&self) -> bool {
        !self.run_queue.is_empty()
    }

    pub(crate) fn has_runnable_in(&self, space: AddressSpaceId) -> bool {
        self.run_queue.iter().any(|id| self.space_of_task(id) == Some(space))
    }

    /// Returns when the running task must give way to other work.
    pub(crate) fn end_of_quantum(&self) -> VirtTime {
        self.scheduler.quantum.end(self.run_queue.has_only_cpu_bound())
    }

    /// Returns the CPU whose task must give way first.
    pub(crate) fn first_preemption(&self) -> Option<Preemption> {
        let is_full_length = self.run_queue.has_only_cpu_bound();
        let ends =
            self.running_tasks().map(|task| Preemption { cpu: task.cpu, time: task.quantum.end(is_full_length) });
        ends.min_by_key(|end| end.time)
    }

    /// Notes that `task` computes outside the scheduler from now on, and has mapped `files`.
    pub(crate) fn mark_detached(&mut self, context: &Context, task: TaskId, space: AddressSpaceId, files: Vec<Ino>) {
        let detached = DetachedThread { task, since: context.now, parked: Vec::new(), files };
        self.scheduler.detached.entry(space).or_insert(detached).since = context.now;
    }

    pub(crate) fn is_mapped_by_detached(&self, ino: Ino) -> bool {
        self.scheduler.detached.values().any(|detached| detached.files.contains(&ino))
    }
}

/// The outcome of [`Tasks::dispatch_next`].
pub(crate) enum Dispatch {
    /// No task is runnable on the selected CPU.
    Idle,
    /// The first task may not run now, and has left the run queue.
    Skipped,
    /// This task is now the running one.
    Started { id: TaskId, space: AddressSpaceId },
}

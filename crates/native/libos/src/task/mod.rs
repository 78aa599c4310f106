//! Threads and processes: their signals, clocks and wake-ups, and the scheduler.

pub(crate) mod bpf;
pub(crate) mod clock;
pub(crate) mod cpus;
pub(crate) mod descriptors;
mod exit;
pub(crate) mod limits;
pub(crate) mod personality;
pub(crate) mod pidfd;
pub(crate) mod process;
pub(crate) mod process_table;
mod run_queue;
pub(crate) mod scheduler;
pub(crate) mod seccomp;
pub(crate) mod sharing;
pub(crate) mod signal;
pub(crate) mod start_error;
pub(crate) mod thread;
mod wakeup;

use crate::backend::TaskId;
use crate::context::Context;
use crate::id_map::IdMap;
use crate::task::clock::{IoCounts, LoadAverage, Usage};
use crate::task::cpus::Cpus;
use crate::task::process::{Process, ProgramInfo};
use crate::task::process_table::ProcessTable;
use crate::task::run_queue::RunQueue;
use crate::task::scheduler::Scheduler;
use crate::task::sharing::Sharing;
use crate::task::thread::Task;
use pollux_types::VirtTime;
use serde::{Deserialize, Serialize};

/// All threads and processes, and which of them run.
#[derive(Serialize, Deserialize)]
pub(crate) struct Tasks {
    by_id: IdMap<TaskId, Task>,
    processes: ProcessTable,
    sharing: Sharing,
    run_queue: RunQueue,
    /// The task of the selected CPU.
    current: Option<TaskId>,
    cpus: Cpus,
    scheduler: Scheduler,
    quantum_start: VirtTime,
    /// What all threads have used, excluding the CPU time since `quantum_start`.
    usage: Usage,
    /// What the running thread has read and written since it was last charged.
    uncharged_io: IoCounts,
    load: LoadAverage,
}

impl Tasks {
    pub(crate) fn new(cpus: u32) -> Self {
        Self {
            by_id: IdMap::default(),
            processes: ProcessTable::default(),
            sharing: Sharing::default(),
            run_queue: RunQueue::default(),
            current: None,
            cpus: Cpus::new(cpus),
            scheduler: Scheduler::default(),
            quantum_start: VirtTime(0),
            usage: Usage::default(),
            uncharged_io: IoCounts::default(),
            load: LoadAverage::default(),
        }
    }

    /// See [`crate::Libos::task_name`].
    pub(crate) fn task_name(&self, task: TaskId) -> &[u8] {
        self.by_id.get(&task).map_or(&[], Task::name)
    }

    #[inline]
    pub(crate) fn task(&self, id: TaskId) -> Option<&Task> {
        self.by_id.get(&id)
    }

    #[inline]
    pub(crate) fn task_mut(&mut self, id: TaskId) -> Option<&mut Task> {
        self.by_id.get_mut(&id)
    }

    pub(crate) fn all_tasks(&self) -> impl Iterator<Item = &Task> {
        self.by_id.values()
    }

    /// See [`crate::Libos::thread_count`].
    pub(crate) fn thread_count(&self) -> usize {
        self.by_id.len()
    }

    /// See [`crate::Libos::current_task`].
    #[inline]
    pub(crate) fn current_task(&self) -> Option<TaskId> {
        self.current
    }

    #[inline]
    pub(crate) fn process(&self, pid: u32) -> Option<&Process> {
        self.processes.get(&pid)
    }

    #[inline]
    pub(crate) fn process_mut(&mut self, pid: u32) -> Option<&mut Process> {
        self.processes.get_mut(&pid)
    }

    pub(crate) fn processes(&self) -> &ProcessTable {
        &self.processes
    }

    /// Adds a process, which has no task yet.
    pub(crate) fn insert_process(&mut self, process: Process) {
        assert!(process.tasks.is_empty(), "`insert_task` adds the tasks");
        self.processes.insert(process);
    }

    /// Forgets a process, which has no task any more.
    pub(crate) fn remove_process(&mut self, pid: u32) -> Option<Process> {
        let process = self.processes.remove(&pid)?;
        assert!(process.tasks.is_empty(), "the tasks of process {pid} have exited");
        Some(process)
    }

    /// Adds a task to its process, at the end of the run queue.
    pub(crate) fn insert_task(&mut self, task: Task) {
        let id = task.id;
        assert!(!self.by_id.contains_key(&id), "a thread ID is assigned once");
        self.processes.get_mut(&task.process).expect("a task has a process").tasks.insert(id);
        self.by_id.insert(id, task);
        self.run_queue.push_back(id);
    }

    /// Removes a task from its CPU, its wait queues and its process.
    pub(crate) fn take_task(&mut self, context: &mut Context, id: TaskId) -> Option<Task> {
        self.remove_from_cpu(context, id);
        self.leave_wait_queues(context, id);
        self.end_detachment(context, id);
        let task = self.by_id.remove(&id)?;
        if let Some(process) = self.processes.get_mut(&task.process) {
            process.tasks.remove(&id);
            if id.0 == process.id {
                process.last_name = task.name;
            }
        }
        Some(task)
    }

    /// Makes a new task the running one without a switch of the backend, for checks that run none of its code.
    pub(crate) fn impersonate(&mut self, id: TaskId) {
        assert!(self.current.is_none(), "no task runs yet");
        self.run_queue.remove_task(id);
        self.current = Some(id);
    }

    /// Gives the running task, the only one of its process, the ID of that process.
    pub(crate) fn make_leader(&mut self, id: TaskId) {
        assert_eq!(self.current, Some(id), "only the running task calls `execve`");
        let task = self.by_id.remove(&id).expect("the running task exists");
        let leader = TaskId(task.process);
        self.processes.get_mut(&task.process).expect("a task has a process").tasks = [leader].into();
        self.by_id.insert(leader, Task { id: leader, ..task });
        self.run_queue.remove_task(leader);
        self.current = Some(leader);
    }

    pub(crate) fn set_process_group(&mut self, pid: u32, group: u32) {
        self.processes.set_group(pid, group);
    }

    pub(crate) fn start_session(&mut self, pid: u32) {
        self.processes.start_session(pid);
    }

    pub(crate) fn set_program(&mut self, pid: u32, program: ProgramInfo) {
        self.processes.set_program(pid, program);
    }

    /// Hashes the state and some registers of each task, and the length of the run queue.
    pub(crate) fn hash_tasks(&self) -> u64 {
        let mut hash = self.run_queue.len() as u64;
        for task in self.by_id.values() {
            let state = task.state as u64 | u64::from(task.id.0) << 8;
            hash = hash.wrapping_mul(0x100_0000_01b3) ^ state ^ task.regs.pc ^ task.regs.general[10] << 1;
        }
        hash
    }

    pub(crate) fn has_task(&self, id: TaskId) -> bool {
        self.by_id.contains_key(&id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::Event;
    use crate::task::signal::{SIGCONT, SIGSTOP, SIGTERM, SigInfo};
    use crate::task::thread::TaskState;
    use crate::testing::{block_next, context, events, tasks};
    use crate::wait_queue::{Readiness, WaitKey, WaitMode};

    const KEY: WaitKey = WaitKey::OrbitPort;

    fn state(tasks: &Tasks, id: TaskId) -> TaskState {
        tasks.task(id).unwrap().state
    }

    #[test]
    fn data_wakes_the_first_exclusive_waiter_and_a_hang_up_wakes_all() {
        let mut context = context();
        let mut tasks = tasks(3);
        let ids = [(); 3].map(|()| block_next(&mut context, &mut tasks, KEY, WaitMode::Consumer));
        tasks.wake_for_event(&mut context, KEY, Readiness::IN);
        assert_eq!(ids.map(|id| state(&tasks, id)), [TaskState::Ready, TaskState::Blocked, TaskState::Blocked]);
        tasks.wake_for_event(&mut context, KEY, Readiness::HUP);
        assert_eq!(tasks.runnable_count(), 3);
        assert!(!context.wait_queues.has_waiter(KEY));
    }

    #[test]
    fn task_that_is_removed_passes_its_wake_up_on() {
        let mut context = context();
        let mut tasks = tasks(2);
        let first = block_next(&mut context, &mut tasks, KEY, WaitMode::Consumer);
        block_next(&mut context, &mut tasks, KEY, WaitMode::Consumer);
        tasks.wake_for_event(&mut context, KEY, Readiness::IN);
        assert_eq!(events(&mut context), []);
        tasks.take_task(&mut context, first);
        assert_eq!(events(&mut context), [Event::WakeupAbandoned(KEY, WaitMode::Consumer)]);
    }

    #[test]
    fn signal_ends_a_wait_unless_it_is_blocked() {
        let mut context = context();
        let mut tasks = tasks(1);
        let id = block_next(&mut context, &mut tasks, KEY, WaitMode::Shared);
        tasks.task_mut(id).unwrap().signal_mask = signal::bit(SIGTERM);
        tasks.send_to_process(&mut context, id.0, SigInfo::kernel(SIGTERM));
        assert_eq!(state(&tasks, id), TaskState::Blocked);
        assert_eq!(events(&mut context), [Event::Ready(WaitKey::Signal(id.0), Readiness::IN)], "a signalfd reads it");
        tasks.send_to_process(&mut context, id.0, SigInfo::kernel(SIGSTOP));
        assert_eq!(state(&tasks, id), TaskState::Ready);
    }

    #[test]
    fn stopped_process_gets_no_cpu_until_it_continues() {
        let mut context = context();
        let mut tasks = tasks(1);
        tasks.stop_process(&mut context, 1, SIGSTOP);
        tasks.dispatch_next(&mut context);
        assert_eq!(tasks.current_task(), None);
        assert!(!tasks.has_runnable());
        tasks.send_to_process(&mut context, 1, SigInfo::kernel(SIGCONT));
        tasks.dispatch_next(&mut context);
        assert_eq!(tasks.current_task(), Some(TaskId(1)));
    }
}

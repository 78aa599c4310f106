//! Processes, process groups and job control.
//!
//! All threads of a process share its descriptors, working directory, signal actions and address space.
//!
//! Source: fork(2), credentials(7), signal(7).

use crate::abi::Errno;
use crate::abi::time::NS_PER_TICK;
use crate::backend::{AddressSpaceId, TaskId};
use crate::context::Context;
use crate::credentials::Credentials;
use crate::ids::{Ino, TimerId, container_of, first_pid, local_id};
use crate::node::Node;
use crate::task::Tasks;
use crate::task::clock::Usage;
use crate::task::descriptors::FdTable;
use crate::task::limits::Limits;
use crate::task::personality::Personality;
use crate::task::signal::{MAX_SIGNAL, PendingSignals, SIGCHLD, SIGCONT, SigAction, SigInfo};
use crate::task::thread::TaskState;
use crate::wait_queue::WaitKey;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Range;
use linux_raw_sys::general::{CLD_CONTINUED, CLD_DUMPED, CLD_EXITED, CLD_KILLED, CLD_STOPPED, SA_NOCLDSTOP};
use serde::{Deserialize, Serialize};

/// Anonymous memory, ELF headers and private huge pages.
const DEFAULT_CORE_FILTER: u32 = 0x33;
/// The bit of a wait status that `WCOREDUMP` tests.
pub(crate) const CORE_DUMPED: i32 = 0x80;

/// The timers that belong to a process.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct ProcessTimers {
    /// Indexed by `ITIMER_*`.
    pub(crate) interval: [Option<TimerId>; 3],
    /// By `timer_t`.
    pub(crate) posix: BTreeMap<u32, TimerId>,
    next_number: u32,
    pub(crate) cpu_limit: Option<TimerId>,
}

impl ProcessTimers {
    /// Returns an unused `timer_t`. Numbers are not reused soon, so that a pending signal does not name a new timer.
    pub(crate) fn allocate_number(&mut self) -> u32 {
        loop {
            let number = self.next_number;
            self.next_number = (number + 1) & i32::MAX as u32;
            if !self.posix.contains_key(&number) {
                return number;
            }
        }
    }
}

/// The program that a process runs.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct ProgramInfo {
    /// The file, which cannot be written while it runs.
    pub(crate) ino: Option<Ino>,
    #[serde(with = "serde_bytes")]
    pub(crate) path: Vec<u8>,
    /// Where the argument strings and the environment strings are in the process's memory.
    pub(crate) args: Range<u64>,
    pub(crate) env: Range<u64>,
    /// The initial stack pointer.
    pub(crate) stack: u64,
    pub(crate) auxv: Vec<u64>,
}

/// A change of a child's state that `wait` can report.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ChildEvent {
    /// With the wait status: the exit code times 256, or the fatal signal and possibly [`CORE_DUMPED`].
    Exited(i32),
    Stopped(u32),
    Continued,
}

impl ChildEvent {
    /// Returns the status that `wait4` reports.
    pub(crate) fn wait_status(self) -> i32 {
        match self {
            Self::Exited(status) => status,
            Self::Stopped(signal) => (signal as i32) << 8 | 0x7f,
            Self::Continued => 0xffff,
        }
    }

    /// Returns the signal information that reports this event of `child`.
    pub(crate) fn info(self, signal: u32, child: &Process) -> SigInfo {
        let (code, status) = match self {
            Self::Exited(status) if status & 0x7f == 0 => (CLD_EXITED, status as u32 >> 8),
            Self::Exited(status) if status & CORE_DUMPED != 0 => (CLD_DUMPED, (status & !CORE_DUMPED) as u32),
            Self::Exited(signal) => (CLD_KILLED, signal as u32),
            Self::Stopped(signal) => (CLD_STOPPED, signal),
            Self::Continued => (CLD_CONTINUED, SIGCONT),
        };
        let sender = (child.id, child.credentials.uid().real);
        let mut info = SigInfo::from_process(signal, code as i32, sender, status.into());
        info.words[2] = child.usage.cpu_ns / NS_PER_TICK;
        info
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Process {
    pub(crate) id: u32,
    /// 0 for a process that the host has started, and for an orphan that the library OS reaps.
    pub(crate) parent: u32,
    pub(crate) is_orphan: bool,
    /// The thread that created the process.
    pub(crate) parent_thread: TaskId,
    pub(crate) group: u32,
    pub(crate) session: u32,
    /// Empty for a zombie.
    pub(crate) tasks: BTreeSet<TaskId>,
    /// The main thread's name, once that thread has exited.
    pub(crate) last_name: [u8; 16],
    pub(crate) space: AddressSpaceId,
    pub(crate) fds: FdTable,
    pub(crate) cwd: Node,
    /// The root directory (`chroot`).
    pub(crate) root: Node,
    pub(crate) umask: u32,
    /// The credentials of the main thread, which other processes see. They outlive that thread.
    pub(crate) credentials: Arc<Credentials>,
    /// Whether its own user may inspect the process (`PR_SET_DUMPABLE`).
    pub(crate) is_dumpable: bool,
    #[serde(with = "crate::serde_support::long_array")]
    pub(crate) actions: [SigAction; MAX_SIGNAL as usize],
    pub(crate) pending: PendingSignals,
    pub(crate) limits: Limits,
    pub(crate) program: ProgramInfo,
    /// The wait status, once the process has exited.
    pub(crate) exit_status: Option<i32>,
    /// The signal that the parent receives at the exit.
    pub(crate) exit_signal: u32,
    pub(crate) is_stopped: bool,
    /// The stop or continuation that the parent has not waited for yet.
    pub(crate) unreported: Option<ChildEvent>,
    /// How often the process has called `execve`. The first call releases a `vfork` parent.
    pub(crate) exec_count: u64,
    pub(crate) timers: ProcessTimers,
    pub(crate) oom_score_adj: i16,
    pub(crate) usage: Usage,
    /// The usage of all children that were waited for.
    pub(crate) children_usage: Usage,
    pub(crate) started_ns: u64,
    pub(crate) parent_death_signal: u32,
    pub(crate) is_subreaper: bool,
    pub(crate) personality: Personality,
    /// The kinds of mappings that a core dump contains (`/proc/PID/coredump_filter`).
    pub(crate) core_filter: u32,
    /// `PR_SET_THP_DISABLE`, which changes nothing because there are no huge pages.
    pub(crate) disables_huge_pages: bool,
}

impl Process {
    /// Creates a process without a parent, which leads a new session.
    pub(crate) fn new(id: u32, space: AddressSpaceId, cwd: Node, credentials: Arc<Credentials>, now_ns: u64) -> Self {
        Self {
            id,
            parent: 0,
            is_orphan: false,
            parent_thread: TaskId(0),
            group: id,
            session: id,
            tasks: BTreeSet::new(),
            last_name: [0; 16],
            space,
            fds: FdTable::default(),
            cwd,
            root: cwd,
            umask: 0o22,
            credentials,
            is_dumpable: true,
            actions: [SigAction::default(); MAX_SIGNAL as usize],
            pending: PendingSignals::default(),
            limits: Limits::default(),
            program: ProgramInfo::default(),
            exit_status: None,
            exit_signal: SIGCHLD,
            is_stopped: false,
            unreported: None,
            exec_count: 0,
            timers: ProcessTimers::default(),
            oom_score_adj: 0,
            usage: Usage::default(),
            children_usage: Usage::default(),
            started_ns: now_ns,
            parent_death_signal: 0,
            is_subreaper: false,
            personality: Personality::default(),
            core_filter: DEFAULT_CORE_FILTER,
            disables_huge_pages: false,
        }
    }

    /// Returns `child` with the attributes that it inherits from this process.
    pub(crate) fn fork(&self, child: Self) -> Self {
        Self {
            parent: self.id,
            group: self.group,
            session: self.session,
            fds: self.fds.clone(),
            root: self.root,
            umask: self.umask,
            is_dumpable: self.is_dumpable,
            actions: self.actions,
            limits: self.limits,
            program: self.program.clone(),
            oom_score_adj: self.oom_score_adj,
            personality: self.personality,
            core_filter: self.core_filter,
            disables_huge_pages: self.disables_huge_pages,
            ..child
        }
    }

    /// Returns the result of `getppid`.
    pub(crate) fn visible_parent(&self) -> u32 {
        if self.parent == 0 { self.is_orphan.into() } else { local_id(self.parent) }
    }

    pub(crate) fn action(&self, signal: u32) -> SigAction {
        self.actions.get(signal.wrapping_sub(1) as usize).copied().unwrap_or_default()
    }

    /// Returns `None` for an invalid signal number.
    pub(crate) fn action_mut(&mut self, signal: u32) -> Option<&mut SigAction> {
        self.actions.get_mut(signal.wrapping_sub(1) as usize)
    }

    /// Returns the mask of the signals whose action matches `predicate`.
    pub(crate) fn signals_with(&self, predicate: impl Fn(&SigAction) -> bool) -> u64 {
        self.actions.iter().rev().fold(0, |set, action| set << 1 | u64::from(predicate(action)))
    }

    /// Resets all signal actions, except that ignored signals stay ignored.
    pub(crate) fn reset_handlers(&mut self) {
        for action in &mut self.actions {
            *action =
                SigAction { handler: if action.has_handler() { 0 } else { action.handler }, ..SigAction::default() };
        }
    }
}

impl Tasks {
    /// Returns the PID of the process that has the thread `id`, or `id` itself if there is no such thread.
    pub(crate) fn process_of(&self, id: u32) -> u32 {
        self.by_id.get(&TaskId(id)).map_or(id, |task| task.process)
    }

    /// Returns the credentials of the running thread if it belongs to process `pid`, and else those of that process.
    pub(crate) fn credentials_of(&self, pid: u32) -> Result<&Credentials, Errno> {
        match self.current.and_then(|id| self.by_id.get(&id)) {
            Some(task) if task.process == pid => Ok(&task.credentials),
            _ => Ok(&self.processes.get(&pid).ok_or(Errno::ESRCH)?.credentials),
        }
    }

    /// Replaces a thread's credentials. A change of identity also protects the process from inspection.
    pub(crate) fn set_credentials(&mut self, id: TaskId, new: Credentials) {
        let Some(task) = self.by_id.get_mut(&id) else { return };
        let Some(process) = self.processes.get_mut(&task.process) else { return };
        let identity = |of: &Credentials| [of.uid().effective, of.uid().fs, of.gid().effective, of.gid().fs];
        if identity(&new) != identity(&task.credentials) {
            process.is_dumpable = false;
            process.parent_death_signal = 0;
        }
        task.credentials = Arc::new(new);
        if process.tasks.first() == Some(&id) || id.0 == process.id {
            process.credentials = task.credentials.clone();
        }
    }

    /// Returns the process `target` if the process `caller` may read its memory and descriptors. Fails with `ESRCH` or
    /// `EPERM`.
    pub(crate) fn inspect_process(&self, caller: u32, target: u32) -> Result<&Process, Errno> {
        let process = self.processes.get(&target).ok_or(Errno::ESRCH)?;
        let may_inspect = self.credentials_of(caller)?.may_inspect(&process.credentials, process.is_dumpable);
        if caller == target || may_inspect { Ok(process) } else { Err(Errno::EPERM) }
    }

    /// Returns whether a process runs this file as its program.
    pub(crate) fn is_executing(&self, ino: Ino) -> bool {
        self.processes.is_executing(ino)
    }

    /// Returns the pending signals of a thread, or else of the process `pid`.
    pub(crate) fn pending_signals_mut(&mut self, pid: u32, thread: Option<TaskId>) -> Option<&mut PendingSignals> {
        match thread {
            Some(id) => Some(&mut self.by_id.get_mut(&id)?.pending_signals),
            None => Some(&mut self.processes.get_mut(&pid)?.pending),
        }
    }

    /// Returns whether no member of the group has a parent in another group of its session. The host, which can
    /// continue the processes that it has started, counts as such a parent.
    pub(crate) fn is_orphaned_group(&self, group: u32) -> bool {
        !self.processes.members_of(group).filter(|member| member.exit_status.is_none()).any(|member| {
            self.processes
                .get(&member.parent)
                .is_none_or(|parent| parent.group != group && parent.session == member.session)
        })
    }

    /// Stops a process. Each of its threads stops when it would next run guest code.
    pub(crate) fn stop_process(&mut self, context: &mut Context, pid: u32, signal: u32) {
        if self.processes.get_mut(&pid).is_some_and(|process| !core::mem::replace(&mut process.is_stopped, true)) {
            self.interrupt_other_cpus();
            self.report_job_control(context, pid, ChildEvent::Stopped(signal));
        }
    }

    /// Resumes a stopped process. `reports` selects whether its parent learns of that.
    pub(crate) fn continue_process(&mut self, context: &mut Context, pid: u32, reports: bool) {
        let Some(process) = self.processes.get_mut(&pid).filter(|process| process.is_stopped) else { return };
        process.is_stopped = false;
        process.unreported = None;
        for id in &process.tasks {
            if let Some(task) = self.by_id.get_mut(id).filter(|task| task.state == TaskState::Stopped) {
                task.state = TaskState::Ready;
                self.run_queue.push_back(*id);
            }
        }
        // A syscall that a terminal's job control has stopped checks its condition again.
        context.wake_all(WaitKey::Signal(pid));
        if reports {
            self.report_job_control(context, pid, ChildEvent::Continued);
        }
    }

    fn report_job_control(&mut self, context: &mut Context, pid: u32, event: ChildEvent) {
        let Some(process) = self.processes.get_mut(&pid) else { return };
        process.unreported = Some(event);
        let parent = process.parent;
        let info = event.info(SIGCHLD, process);
        if self.processes.get(&parent).is_some_and(|parent| !parent.action(SIGCHLD).has_flag(SA_NOCLDSTOP)) {
            self.send_to_process(context, parent, info);
        }
        context.wake_all(WaitKey::Child(parent));
    }

    /// Returns the container of the running thread, or the first one.
    pub(crate) fn current_container(&self) -> usize {
        self.current.map_or(0, |id| container_of(id.0))
    }

    pub(crate) fn processes_in(&self, container: usize) -> impl Iterator<Item = &Process> {
        let pids =
            self.processes.keys_from(first_pid(container)).take_while(move |&pid| container_of(pid) == container);
        pids.filter_map(|pid| self.processes.get(&pid))
    }

    /// Returns the number of threads in a container. A zombie counts as one.
    pub(crate) fn task_count(&self, container: usize) -> usize {
        self.processes_in(container).map(|process| process.tasks.len().max(1)).sum()
    }

    /// Returns the user and group that own what the running task creates.
    pub(crate) fn current_owner(&self) -> (u32, u32) {
        let task = self.current.and_then(|id| self.by_id.get(&id));
        task.map_or((0, 0), |task| (task.credentials.uid().fs, task.credentials.gid().fs))
    }

    /// Fails with `EACCES` unless the running process may inspect the process `pid`.
    pub(crate) fn check_inspectable(&self, pid: u32) -> Result<(), Errno> {
        let caller = self.current.map_or(pid, |id| self.process_of(id.0));
        self.inspect_process(caller, pid)
            .map(drop)
            .map_err(|errno| if errno == Errno::EPERM { Errno::EACCES } else { Errno::ENOENT })
    }
}

//! Processes and the `clone` syscall family.
//!
//! All tasks of a process share its files, working directory, signal actions and address space. `clone`
//! supports the flag combinations of threads, `fork` and `vfork`. Other combinations fail with `EINVAL` and
//! are reported as unsupported.

use crate::arch::{get_u64, put_u64};
use crate::backend::{AddressSpaceId, TaskId};
use crate::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::cpu_timer::CpuTimer;
use crate::errno::Errno;
use crate::file::Fd;
use crate::kernel::Libos;
use crate::signal::{MAX_SIGNAL, PendingSignals, SIGCHLD, SS_DISABLE, SigAction, SigInfo};
use crate::task::{Task, TaskState};
use crate::vfs::{Ino, Node, ROOT};
use crate::wait_queue::{AlarmId, WaitKey};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::vec::Vec;

const CLONE_VM: u64 = 0x100;
const CLONE_FS: u64 = 0x200;
const CLONE_FILES: u64 = 0x400;
const CLONE_SIGHAND: u64 = 0x800;
const CLONE_PIDFD: u64 = 0x1000;
const CLONE_VFORK: u64 = 0x4000;
const CLONE_THREAD: u64 = 0x1_0000;
const CLONE_SETTLS: u64 = 0x8_0000;
const CLONE_PARENT_SETTID: u64 = 0x10_0000;
const CLONE_CHILD_CLEARTID: u64 = 0x20_0000;
const CLONE_CHILD_SETTID: u64 = 0x100_0000;
/// Namespaces, and `CLONE_PTRACE`, `CLONE_PARENT`, `CLONE_INTO_CGROUP`.
const CLONE_UNSUPPORTED: u64 = 0x7e02_8000 | 0x2_0000_0000 | 0x80;
const CLONE_CLEAR_SIGHAND: u64 = 0x1_0000_0000;
/// The flags required to create a thread.
const THREAD_FLAGS: u64 = CLONE_VM | CLONE_FS | CLONE_FILES | CLONE_SIGHAND | CLONE_THREAD;

const MAX_TASKS: usize = 32 << 10;

/// A timer created by `timer_create`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PosixTimer {
    /// The value of the timer's clock at boot.
    pub(crate) epoch_ns: u64,
    pub(crate) signal: u32,
    pub(crate) value: u64,
    /// The thread to signal, or `None` for the process.
    pub(crate) task: Option<TaskId>,
    pub(crate) interval_ns: u64,
    pub(crate) alarm: Option<AlarmId>,
    pub(crate) overrun: u64,
}

pub(crate) struct Process {
    pub(crate) id: u32,
    pub(crate) parent: u32,
    pub(crate) group: u32,
    pub(crate) session: u32,
    /// Empty for a zombie.
    pub(crate) tasks: BTreeSet<TaskId>,
    pub(crate) space: AddressSpaceId,
    pub(crate) fds: Vec<Option<Fd>>,
    pub(crate) cwd: Node,
    /// Root directory (`chroot`).
    pub(crate) root: Ino,
    pub(crate) umask: u32,
    /// Real, effective and saved user IDs.
    pub(crate) uid: [u32; 3],
    pub(crate) gid: [u32; 3],
    pub(crate) groups: Vec<u32>,
    pub(crate) actions: [SigAction; MAX_SIGNAL as usize],
    pub(crate) pending: PendingSignals,
    /// Soft and hard resource limits.
    pub(crate) limits: [[u64; 2]; 16],
    pub(crate) exe: Vec<u8>,
    pub(crate) command_line: Vec<u8>,
    pub(crate) command_line_at: u64,
    pub(crate) environment: Vec<u8>,
    /// Wait status, once the process has exited.
    pub(crate) exit_status: Option<i32>,
    /// The signal sent to the parent on exit.
    pub(crate) exit_signal: u32,
    /// The signal that stopped the process, and whether the stop was reported to the parent.
    pub(crate) stopped: Option<(u32, bool)>,
    /// The process was continued, and this was not yet reported to the parent.
    pub(crate) has_continued: bool,
    /// The process has called `execve`, which releases a `vfork` parent.
    pub(crate) has_execed: bool,
    /// The alarm and interval of `ITIMER_REAL`.
    pub(crate) real_timer: (Option<AlarmId>, u64),
    /// `ITIMER_VIRTUAL` and `ITIMER_PROF`.
    pub(crate) cpu_timers: [CpuTimer; 2],
    pub(crate) timers: BTreeMap<u32, PosixTimer>,
    /// Stored but has no effect.
    pub(crate) nice: i32,
    /// Stored but has no effect.
    pub(crate) oom_score_adj: i16,
    /// CPU time of exited threads, and of reaped children.
    pub(crate) cpu_time_ns: [u64; 2],
    pub(crate) started_ns: u64,
    pub(crate) auxv: Vec<u8>,
    pub(crate) parent_death_signal: u32,
    pub(crate) no_new_privileges: bool,
    pub(crate) is_subreaper: bool,
    /// `PR_SET_KEEPCAPS`. `has_kept_caps` records that a privileged process changed its UID with it set.
    pub(crate) keep_caps: bool,
    pub(crate) has_kept_caps: bool,
}

const RLIM_INFINITY: u64 = u64::MAX;
pub(crate) const RLIMIT_FSIZE: usize = 1;
pub(crate) const RLIMIT_STACK: usize = 3;
const RLIMIT_NPROC: usize = 6;
pub(crate) const RLIMIT_NOFILE: usize = 7;
pub(crate) const MAX_FDS: u64 = 1 << 16;

impl Process {
    /// Creates the initial process.
    pub(crate) fn new_init(space: AddressSpaceId, directory: Node) -> Self {
        let mut limits = [[RLIM_INFINITY; 2]; 16];
        limits[RLIMIT_STACK] = [crate::address_space::STACK_BYTES, RLIM_INFINITY];
        limits[RLIMIT_NOFILE] = [1024, MAX_FDS];
        // Core files, processes, locked memory, pending signals, message queues, niceness, real-time priority.
        limits[4] = [0, RLIM_INFINITY];
        limits[RLIMIT_NPROC] = [MAX_TASKS as u64; 2];
        limits[8] = [8 << 20; 2];
        limits[11] = [1024; 2];
        limits[12] = [819_200; 2];
        limits[13] = [0; 2];
        limits[14] = [0; 2];
        Self {
            id: 1,
            parent: 0,
            group: 1,
            session: 1,
            tasks: BTreeSet::new(),
            space,
            fds: Vec::new(),
            cwd: directory,
            root: ROOT,
            umask: 0o22,
            uid: [0; 3],
            gid: [0; 3],
            groups: Vec::new(),
            actions: [SigAction::default(); MAX_SIGNAL as usize],
            pending: PendingSignals::default(),
            limits,
            exe: Vec::new(),
            command_line: Vec::new(),
            environment: Vec::new(),
            exit_status: None,
            exit_signal: SIGCHLD,
            stopped: None,
            has_continued: false,
            has_execed: false,
            real_timer: (None, 0),
            cpu_timers: Default::default(),
            timers: BTreeMap::new(),
            nice: 0,
            oom_score_adj: 0,
            command_line_at: 0,
            cpu_time_ns: [0; 2],
            started_ns: 0,
            auxv: Vec::new(),
            parent_death_signal: 0,
            no_new_privileges: false,
            keep_caps: false,
            has_kept_caps: false,
            is_subreaper: false,
        }
    }

    pub(crate) fn action(&self, signal: u32) -> SigAction {
        self.actions.get(signal.wrapping_sub(1) as usize).copied().unwrap_or_default()
    }

    /// Returns the mask of signals whose handler matches `predicate`.
    pub(crate) fn signals_with(&self, predicate: impl Fn(u64) -> bool) -> u64 {
        self.actions.iter().rev().fold(0, |set, action| set << 1 | u64::from(predicate(action.handler)))
    }

    /// Returns whether the process may change its user and group IDs.
    pub(crate) fn is_privileged(&self) -> bool {
        self.uid[1] == 0 || self.has_kept_caps
    }

    /// Returns a child process, as `fork` creates it.
    fn fork(&self, id: u32, space: AddressSpaceId) -> Self {
        Self {
            id,
            parent: self.id,
            group: self.group,
            session: self.session,
            tasks: BTreeSet::new(),
            space,
            fds: self.fds.clone(),
            cwd: self.cwd,
            root: self.root,
            umask: self.umask,
            uid: self.uid,
            gid: self.gid,
            groups: self.groups.clone(),
            actions: self.actions,
            pending: PendingSignals::default(),
            limits: self.limits,
            exe: self.exe.clone(),
            command_line: self.command_line.clone(),
            environment: self.environment.clone(),
            exit_status: None,
            exit_signal: SIGCHLD,
            stopped: None,
            has_continued: false,
            has_execed: false,
            real_timer: (None, 0),
            cpu_timers: Default::default(),
            timers: BTreeMap::new(),
            nice: self.nice,
            oom_score_adj: self.oom_score_adj,
            command_line_at: self.command_line_at,
            cpu_time_ns: [0; 2],
            started_ns: 0,
            auxv: self.auxv.clone(),
            parent_death_signal: 0,
            no_new_privileges: self.no_new_privileges,
            keep_caps: self.keep_caps,
            has_kept_caps: self.has_kept_caps,
            is_subreaper: false,
        }
    }
}

/// Arguments common to `clone`, `clone3`, `fork` and `vfork`.
#[derive(Clone, Copy, Default)]
struct CloneArgs {
    flags: u64,
    exit_signal: u32,
    /// The child's stack pointer, or 0 to inherit the parent's.
    stack: u64,
    parent_tid_addr: u64,
    child_tid_addr: u64,
    pidfd_addr: u64,
    thread_pointer: u64,
}

impl Libos {
    pub(crate) fn allocate_pid(&mut self) -> u32 {
        loop {
            let id = self.next_pid;
            self.next_pid = if id >= 4 << 20 { 300 } else { id + 1 };
            if !self.tasks.contains_key(&TaskId(id)) && !self.processes.contains_key(&id) {
                return id;
            }
        }
    }

    /// Wakes the signalfd waiters of a process after a signal arrives.
    pub(crate) fn notify_signal_waiters(&mut self, pid: u32) {
        let tasks: Vec<TaskId> = self.processes.get(&pid).map_or(Vec::new(), |p| p.tasks.iter().copied().collect());
        for id in tasks {
            self.notify(WaitKey::Signal(id), crate::file::Readiness::IN);
        }
    }

    /// Stops a process and notifies its parent.
    pub(crate) fn stop_process(&mut self, pid: u32, signal: u32, regs: &crate::arch::Regs) {
        let Some(process) = self.processes.get_mut(&pid) else { return };
        process.stopped = Some((signal, false));
        let (parent, tasks) = (process.parent, process.tasks.clone());
        for id in tasks {
            let Some(task) = self.tasks.get_mut(&id) else { continue };
            if self.current == Some(id) {
                task.regs = *regs;
                self.current = None;
                task.state = TaskState::Stopped;
            } else if task.state == TaskState::Ready {
                task.state = TaskState::Stopped;
            }
        }
        let notify_parent =
            self.processes.get(&parent).is_some_and(|p| SyscallContext::wants_stop_notification(&p.action(SIGCHLD)));
        if notify_parent {
            crate::signal::send_to_process(self, parent, SigInfo::user(SIGCHLD, 5, pid, u64::from(signal)));
        }
        self.wake_all(WaitKey::Child(parent));
    }

    pub(crate) fn continue_process(&mut self, pid: u32) {
        let Some(process) = self.processes.get_mut(&pid) else { return };
        if process.stopped.take().is_none() {
            return;
        }
        process.has_continued = true;
        let (parent, tasks) = (process.parent, process.tasks.clone());
        for id in tasks {
            if let Some(task) = self.tasks.get_mut(&id).filter(|task| task.state == TaskState::Stopped) {
                task.state = TaskState::Ready;
                self.run_queue.push_back(id);
            }
        }
        self.wake_all(WaitKey::Child(parent));
    }
}

impl SyscallContext<'_> {
    pub(crate) fn sys_clone(&mut self, args: [u64; 6]) -> SyscallResult {
        let [flags, stack, parent_tid_addr, child_tid_addr, thread_pointer, _] = args;
        let (flags, exit_signal) = (flags & !0xff, (flags & 0xff) as u32);
        self.do_clone(CloneArgs {
            flags,
            exit_signal,
            stack,
            parent_tid_addr,
            child_tid_addr,
            pidfd_addr: parent_tid_addr,
            thread_pointer,
        })
    }

    pub(crate) fn sys_clone3(&mut self, args: u64, size: u64) -> SyscallResult {
        if size > 4096 {
            return Err(Errno::E2BIG.into());
        }
        if size < 64 {
            return Err(Errno::EINVAL.into());
        }
        let bytes = self.read(args, size as usize)?;
        if bytes.iter().skip(88).any(|&byte| byte != 0) {
            return Err(Errno::E2BIG.into());
        }
        let word = |i: usize| get_u64(&bytes, i * 8);
        let (stack, stack_size) = (word(5), word(6));
        if word(4) > u64::from(MAX_SIGNAL) || (stack == 0) != (stack_size == 0) || word(8) != 0 || word(0) & 0xff != 0 {
            return Err(Errno::EINVAL.into());
        }
        self.do_clone(CloneArgs {
            flags: word(0),
            pidfd_addr: word(1),
            child_tid_addr: word(2),
            parent_tid_addr: word(3),
            exit_signal: word(4) as u32,
            stack: stack.wrapping_add(stack_size),
            thread_pointer: word(7),
        })
    }

    pub(crate) fn sys_fork(&mut self) -> SyscallResult {
        self.do_clone(CloneArgs { exit_signal: SIGCHLD, ..CloneArgs::default() })
    }

    pub(crate) fn sys_vfork(&mut self) -> SyscallResult {
        self.do_clone(CloneArgs { flags: CLONE_VM | CLONE_VFORK, exit_signal: SIGCHLD, ..CloneArgs::default() })
    }

    /// Creates a thread or process.
    fn do_clone(&mut self, clone_args: CloneArgs) -> SyscallResult {
        let flags = clone_args.flags;
        // A `vfork` parent retries this syscall until the child releases the address space.
        if self.task().progress.done != 0 {
            let child = self.task().progress.done;
            return self.wait_for_vfork_child(child as u32);
        }
        let is_thread = flags & CLONE_THREAD != 0;
        let is_valid = flags & CLONE_SIGHAND == 0 || flags & CLONE_VM != 0;
        if !is_valid || is_thread && flags & CLONE_SIGHAND == 0 {
            return Err(Errno::EINVAL.into());
        }
        let is_supported = match is_thread {
            true => flags & (THREAD_FLAGS | CLONE_PIDFD) == THREAD_FLAGS,
            false => flags & (CLONE_FILES | CLONE_SIGHAND | CLONE_FS) == 0,
        };
        if !is_supported || flags & CLONE_UNSUPPORTED != 0 {
            self.report_unsupported(format!("clone({flags:#x})"), [flags, 0, 0, 0, 0, 0]);
            return Err(Errno::EINVAL.into());
        }
        if self.os.tasks.len() >= MAX_TASKS || self.is_at_task_limit() {
            return Err(Errno::EAGAIN.into());
        }
        let id = self.os.allocate_pid();
        let (pid, space) =
            if is_thread { (self.pid, self.space) } else { (id, self.create_process_with_pidfd(id, &clone_args)?) };
        self.create_task(TaskId(id), pid, space, &clone_args)?;
        if flags & CLONE_VFORK != 0 {
            self.task().progress.done = u64::from(id);
            return self.wait_for_vfork_child(id);
        }
        Ok(u64::from(id))
    }

    /// Returns whether the user has reached `RLIMIT_NPROC`.
    fn is_at_task_limit(&mut self) -> bool {
        let (uid, limit) = (self.process().uid, self.process().limits[RLIMIT_NPROC][0]);
        let user_processes = self.os.processes.values().filter(|process| process.uid[0] == uid[0]);
        uid[0] != 0
            && uid[1] != 0
            && self.os.tasks.len() as u64 >= limit
            && user_processes.map(|process| process.tasks.len() as u64).sum::<u64>() >= limit
    }

    fn wait_for_vfork_child(&mut self, child: u32) -> SyscallResult {
        // Check the child's state rather than the wake-up flag: a task woken by a signal is briefly in no
        // queue.
        if self.os.processes.get(&child).is_none_or(|child| child.has_execed || child.exit_status.is_some()) {
            return Ok(u64::from(child));
        }
        self.enqueue_waiter(WaitKey::VforkDone(child));
        // Signals must wait too, because the child uses the parent's stack.
        Err(SyscallExit::Block(Restart::Uninterruptible))
    }

    fn create_task(
        &mut self,
        id: TaskId,
        pid: u32,
        space: AddressSpaceId,
        clone_args: &CloneArgs,
    ) -> Result<(), Errno> {
        let mut regs = *self.regs;
        regs.set_result(0);
        if clone_args.stack != 0 {
            regs.set_stack_pointer(clone_args.stack);
        }
        if clone_args.flags & CLONE_SETTLS != 0 {
            regs.set_thread_pointer(clone_args.thread_pointer);
        }
        let mut task = Task::new(id, pid, regs);
        let parent = self.task();
        (task.signal_mask, task.name, task.policy) = (parent.signal_mask, parent.name, parent.policy);
        if clone_args.flags & (CLONE_VM | CLONE_VFORK) != CLONE_VM {
            task.alt_stack = parent.alt_stack;
        }
        if clone_args.flags & CLONE_CHILD_CLEARTID != 0 {
            task.clear_child_tid = clone_args.child_tid_addr;
        }
        let tid_bytes = id.0.to_le_bytes();
        if clone_args.flags & CLONE_PARENT_SETTID != 0 {
            // As on Linux, a bad pointer does not undo the clone.
            let _ = self.write(clone_args.parent_tid_addr, &tid_bytes);
        }
        if clone_args.flags & CLONE_CHILD_SETTID != 0 && self.accessible_len(clone_args.child_tid_addr, 4, true) == 4 {
            let _ = self.backend.write(space, clone_args.child_tid_addr, &tid_bytes);
        }
        self.backend.copy_fpstate_to(id);
        self.os.tasks.insert(id, task);
        if let Some(process) = self.os.processes.get_mut(&pid) {
            process.tasks.insert(id);
        }
        self.os.run_queue.push_back(id);
        Ok(())
    }

    /// Creates a process and, if requested, its pidfd. Either both succeed or neither does.
    fn create_process_with_pidfd(&mut self, pid: u32, clone_args: &CloneArgs) -> Result<AddressSpaceId, Errno> {
        if clone_args.flags & CLONE_PIDFD == 0 {
            return self.create_process(pid, clone_args);
        }
        let fd = self.open_pidfd(crate::pidfd::ProcessHandle { pid, started_ns: self.os.now.0 }, 0)?;
        // The child must not inherit the pidfd.
        let pidfd_entry = self.process().fds[fd as usize].take();
        let result =
            self.write_u32(clone_args.pidfd_addr, fd as u32).and_then(|()| self.create_process(pid, clone_args));
        self.process().fds[fd as usize] = pidfd_entry;
        if result.is_err() {
            let _ = self.close(fd);
        }
        result
    }

    fn create_process(&mut self, id: u32, clone_args: &CloneArgs) -> Result<AddressSpaceId, Errno> {
        let space = if clone_args.flags & CLONE_VM != 0 {
            self.address_space().ref_count += 1;
            self.space
        } else {
            let space = AddressSpaceId(self.os.next_space);
            if self.backend.create_space(space, Some(self.space)).is_err() {
                self.report_unsupported("fork".into(), [0; 6]);
                return Err(Errno::ENOSYS);
            }
            self.os.next_space += 1;
            let mut map = self.address_space().clone();
            map.ref_count = 1;
            self.os.spaces.insert(space, map);
            space
        };
        let now = self.os.now.0;
        let mut child = self.process().fork(id, space);
        child.exit_signal = clone_args.exit_signal;
        child.started_ns = now;
        if clone_args.flags & CLONE_CLEAR_SIGHAND != 0 {
            child
                .actions
                .iter_mut()
                .filter(|a| a.handler > crate::signal::SIG_IGN)
                .for_each(|a| *a = SigAction::default());
        }
        for fd in child.fds.iter().flatten() {
            self.os.files.add_ref(fd.file);
        }
        self.os.vfs.acquire(child.cwd);
        self.os.processes.insert(id, child);
        Ok(space)
    }

    pub(crate) fn set_robust_list(&mut self, list: u64, size: u64) -> SyscallResult {
        if size != 24 {
            return Err(Errno::EINVAL.into());
        }
        self.task().robust_list = list;
        Ok(0)
    }

    pub(crate) fn get_robust_list(&mut self, id: u64, list: u64, size: u64) -> SyscallResult {
        let id = if id == 0 { self.tid } else { TaskId(id as u32) };
        let head = self.os.tasks.get(&id).ok_or(Errno::ESRCH)?.robust_list;
        self.write_u64(size, 24)?;
        self.write_u64(list, head)?;
        Ok(0)
    }

    /// Resets the task state that does not survive `execve`.
    pub(crate) fn reset_task_for_exec(&mut self) {
        let task = self.task();
        task.alt_stack = [0, SS_DISABLE, 0];
        (task.clear_child_tid, task.robust_list) = (0, 0);
        self.process().has_execed = true;
        // The thread that calls `execve` becomes the thread group leader.
        let (old_tid, leader) = (self.tid, TaskId(self.pid));
        if old_tid != leader
            && let Some(task) = self.os.tasks.remove(&old_tid)
        {
            self.os.tasks.insert(leader, Task { id: leader, ..task });
            self.process().tasks = BTreeSet::from([leader]);
            self.os.run_queue.retain(|&id| id != leader);
            (self.tid, self.os.current) = (leader, Some(leader));
            self.backend.copy_fpstate_to(leader);
            self.backend.switch(leader, self.space);
            self.backend.drop_task(old_tid);
        }
    }
}

/// Encodes the `siginfo_t` for `waitid`.
pub(crate) fn child_info(pid: u32, uid: u32, code: i32, status: i32) -> [u8; 128] {
    let mut bytes = SigInfo { signal: SIGCHLD, code, words: [0; 4], fault: [0; 3] }.encode();
    put_u64(&mut bytes, 16, u64::from(pid) | u64::from(uid) << 32);
    put_u64(&mut bytes, 24, u64::from(status as u32));
    bytes
}

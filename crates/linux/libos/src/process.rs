//! Processes, and how tasks begin: `clone` and its kin.
//!
//! Invariant: a process's tasks share its files, folder, actions and address space. `clone` with some of that shared and
//! some not, other than for threads, `fork` and `vfork`, is answered `EINVAL` and reported.
//!
//! Not here: how they end (`exit`), how one becomes another program (`exec`).

use crate::arch::{get_u64, put_u64};
use crate::backend::{SpaceId, TaskId};
use crate::cpu_timer::CpuTimer;
use crate::errno::Errno;
use crate::file::Fd;
use crate::kernel::Libos;
use crate::signal::{Action, Info, Pending, SIGCHLD, SIGNALS, SS_DISABLE};
use crate::task::{State, Task};
use crate::turn::{Answer, Halt, Interrupted, Turn};
use crate::vfs::{Ino, Node, ROOT};
use crate::waits::{AlarmId, Key};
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
const CLONE_OTHER: u64 = 0x7e02_8000 | 0x2_0000_0000 | 0x80;
const CLONE_CLEAR_SIGHAND: u64 = 0x1_0000_0000;
/// What threads share.
const THREAD: u64 = CLONE_VM | CLONE_FS | CLONE_FILES | CLONE_SIGHAND | CLONE_THREAD;

/// Most tasks of a machine.
const TASKS_MAX: usize = 32 << 10;

/// A timer of `timer_create`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PosixTimer {
    /// What its clock said when the machine began.
    pub(crate) epoch_ns: u64,
    pub(crate) signal: u32,
    pub(crate) value: u64,
    /// The task that is told; the process if there is none.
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
    /// None are left of one that has ended and whose parent has not heard of it.
    pub(crate) tasks: BTreeSet<TaskId>,
    pub(crate) space: SpaceId,
    pub(crate) fds: Vec<Option<Fd>>,
    pub(crate) folder: Node,
    /// Where its paths begin (`chroot`).
    pub(crate) root: Ino,
    pub(crate) umask: u32,
    /// Real, effective and saved.
    pub(crate) uid: [u32; 3],
    pub(crate) gid: [u32; 3],
    pub(crate) groups: Vec<u32>,
    pub(crate) actions: [Action; SIGNALS as usize],
    pub(crate) pending: Pending,
    /// Soft and hard.
    pub(crate) limits: [[u64; 2]; 16],
    pub(crate) exe: Vec<u8>,
    pub(crate) command_line: Vec<u8>,
    pub(crate) command_line_at: u64,
    pub(crate) environment: Vec<u8>,
    /// What `wait4` says, once it has ended.
    pub(crate) ended: Option<i32>,
    /// The signal that its parent gets then.
    pub(crate) exit_signal: u32,
    /// The signal that stopped it, and whether its parent has heard of it.
    pub(crate) stopped: Option<(u32, bool)>,
    /// It goes on, and its parent has not heard of it.
    pub(crate) has_continued: bool,
    /// It has begun a program of its own, which a parent that has `vfork`ed waits for.
    pub(crate) has_begun: bool,
    /// `ITIMER_REAL`: its alarm, and how often.
    pub(crate) interval: (Option<AlarmId>, u64),
    /// `ITIMER_VIRTUAL` and `ITIMER_PROF`.
    pub(crate) cpu_timers: [CpuTimer; 2],
    pub(crate) timers: BTreeMap<u32, PosixTimer>,
    /// Its niceness, which changes nothing.
    pub(crate) nice: i32,
    /// Nor does `oom_score_adj`.
    pub(crate) oom_score: i16,
    /// Nanoseconds that ended tasks have run, and ended children.
    pub(crate) ran_ns: [u64; 2],
    pub(crate) started_ns: u64,
    pub(crate) auxv: Vec<u8>,
    pub(crate) parent_death_signal: u32,
    pub(crate) no_new_privileges: bool,
    pub(crate) is_subreaper: bool,
    /// `PR_SET_KEEPCAPS`; and it has been the superuser with that set.
    pub(crate) keeps_privilege: bool,
    pub(crate) has_kept_privilege: bool,
}

const INFINITE: u64 = u64::MAX;
pub(crate) const LIMIT_FILE_SIZE: usize = 1;
pub(crate) const LIMIT_STACK: usize = 3;
const LIMIT_TASKS: usize = 6;
pub(crate) const LIMIT_FILES: usize = 7;
/// Most descriptors of a process.
pub(crate) const FILES_MAX: u64 = 1 << 16;

impl Process {
    /// The first one.
    pub(crate) fn first(space: SpaceId, folder: Node) -> Self {
        let mut limits = [[INFINITE; 2]; 16];
        limits[LIMIT_STACK] = [crate::map::STACK_BYTES, INFINITE];
        limits[LIMIT_FILES] = [1024, FILES_MAX];
        // Core files, processes, locked memory, pending signals, message queues, niceness, real-time priority.
        limits[4] = [0, INFINITE];
        limits[LIMIT_TASKS] = [TASKS_MAX as u64; 2];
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
            folder,
            root: ROOT,
            umask: 0o22,
            uid: [0; 3],
            gid: [0; 3],
            groups: Vec::new(),
            actions: [Action::default(); SIGNALS as usize],
            pending: Pending::default(),
            limits,
            exe: Vec::new(),
            command_line: Vec::new(),
            environment: Vec::new(),
            ended: None,
            exit_signal: SIGCHLD,
            stopped: None,
            has_continued: false,
            has_begun: false,
            interval: (None, 0),
            cpu_timers: Default::default(),
            timers: BTreeMap::new(),
            nice: 0,
            oom_score: 0,
            command_line_at: 0,
            ran_ns: [0; 2],
            started_ns: 0,
            auxv: Vec::new(),
            parent_death_signal: 0,
            no_new_privileges: false,
            keeps_privilege: false,
            has_kept_privilege: false,
            is_subreaper: false,
        }
    }

    /// What it does about a signal.
    pub(crate) fn action(&self, signal: u32) -> Action {
        self.actions.get(signal.wrapping_sub(1) as usize).copied().unwrap_or_default()
    }

    /// The mask of the signals that have such a handler.
    pub(crate) fn signals_with(&self, is_meant: impl Fn(u64) -> bool) -> u64 {
        self.actions.iter().rev().fold(0, |set, action| set << 1 | u64::from(is_meant(action.handler)))
    }

    /// Whether it may change who it is.
    pub(crate) fn is_privileged(&self) -> bool {
        self.uid[1] == 0 || self.has_kept_privilege
    }

    /// A child, as `fork` makes it.
    fn child(&self, id: u32, space: SpaceId) -> Self {
        Self {
            id,
            parent: self.id,
            group: self.group,
            session: self.session,
            tasks: BTreeSet::new(),
            space,
            fds: self.fds.clone(),
            folder: self.folder,
            root: self.root,
            umask: self.umask,
            uid: self.uid,
            gid: self.gid,
            groups: self.groups.clone(),
            actions: self.actions,
            pending: Pending::default(),
            limits: self.limits,
            exe: self.exe.clone(),
            command_line: self.command_line.clone(),
            environment: self.environment.clone(),
            ended: None,
            exit_signal: SIGCHLD,
            stopped: None,
            has_continued: false,
            has_begun: false,
            interval: (None, 0),
            cpu_timers: Default::default(),
            timers: BTreeMap::new(),
            nice: self.nice,
            oom_score: self.oom_score,
            command_line_at: self.command_line_at,
            ran_ns: [0; 2],
            started_ns: 0,
            auxv: self.auxv.clone(),
            parent_death_signal: 0,
            no_new_privileges: self.no_new_privileges,
            keeps_privilege: self.keeps_privilege,
            has_kept_privilege: self.has_kept_privilege,
            is_subreaper: false,
        }
    }
}

/// `clone`'s arguments, whichever call they came by.
#[derive(Clone, Copy, Default)]
struct Wanted {
    flags: u64,
    exit_signal: u32,
    /// The stack pointer; 0 for the parent's.
    stack: u64,
    parent_place: u64,
    child_place: u64,
    pidfd_place: u64,
    thread_pointer: u64,
}

impl Libos {
    pub(crate) fn new_id(&mut self) -> u32 {
        loop {
            let id = self.next_id;
            self.next_id = if id >= 4 << 20 { 300 } else { id + 1 };
            if !self.tasks.contains_key(&TaskId(id)) && !self.processes.contains_key(&id) {
                return id;
            }
        }
    }

    /// A signal that is not blocked has come for a process; those who wait for signals by descriptor look.
    pub(crate) fn signal_came(&mut self, pid: u32) {
        let tasks: Vec<TaskId> =
            self.processes.get(&pid).map_or(Vec::new(), |p| p.tasks.iter().copied().collect());
        for id in tasks {
            self.notify(Key::Signal(id), crate::file::Ready::IN);
        }
    }

    /// A signal stops a process.
    pub(crate) fn stop_process(&mut self, pid: u32, signal: u32, regs: &crate::arch::Regs) {
        let Some(process) = self.processes.get_mut(&pid) else { return };
        process.stopped = Some((signal, false));
        let (parent, tasks) = (process.parent, process.tasks.clone());
        for id in tasks {
            let Some(task) = self.tasks.get_mut(&id) else { continue };
            if self.current == Some(id) {
                task.regs = *regs;
                self.current = None;
                task.state = State::Stopped;
            } else if task.state == State::Ready {
                task.state = State::Stopped;
            }
        }
        let hears = self.processes.get(&parent).is_some_and(|p| Turn::hears_stops(&p.action(SIGCHLD)));
        if hears {
            crate::signal::send_process(self, parent, Info::user(SIGCHLD, 5, pid, u64::from(signal)));
        }
        self.wake_all(Key::Child(parent));
    }

    /// A stopped process goes on.
    pub(crate) fn continue_process(&mut self, pid: u32) {
        let Some(process) = self.processes.get_mut(&pid) else { return };
        if process.stopped.take().is_none() {
            return;
        }
        process.has_continued = true;
        let (parent, tasks) = (process.parent, process.tasks.clone());
        for id in tasks {
            if let Some(task) = self.tasks.get_mut(&id).filter(|task| task.state == State::Stopped) {
                task.state = State::Ready;
                self.ready.push_back(id);
            }
        }
        self.wake_all(Key::Child(parent));
    }
}

impl Turn<'_> {
    pub(crate) fn sys_clone(&mut self, args: [u64; 6]) -> Answer {
        let [flags, stack, parent_place, child_place, thread_pointer, _] = args;
        let (flags, exit_signal) = (flags & !0xff, (flags & 0xff) as u32);
        self.begin(Wanted {
            flags,
            exit_signal,
            stack,
            parent_place,
            child_place,
            pidfd_place: parent_place,
            thread_pointer,
        })
    }

    pub(crate) fn sys_clone3(&mut self, args: u64, size: u64) -> Answer {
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
        if word(4) > u64::from(SIGNALS)
            || (stack == 0) != (stack_size == 0)
            || word(8) != 0
            || word(0) & 0xff != 0
        {
            return Err(Errno::EINVAL.into());
        }
        self.begin(Wanted {
            flags: word(0),
            pidfd_place: word(1),
            child_place: word(2),
            parent_place: word(3),
            exit_signal: word(4) as u32,
            stack: stack.wrapping_add(stack_size),
            thread_pointer: word(7),
        })
    }

    pub(crate) fn sys_fork(&mut self) -> Answer {
        self.begin(Wanted { exit_signal: SIGCHLD, ..Wanted::default() })
    }

    pub(crate) fn sys_vfork(&mut self) -> Answer {
        self.begin(Wanted { flags: CLONE_VM | CLONE_VFORK, exit_signal: SIGCHLD, ..Wanted::default() })
    }

    /// Begins a task.
    fn begin(&mut self, wanted: Wanted) -> Answer {
        let flags = wanted.flags;
        // Who has `vfork`ed waits in this call until its child needs its memory no more.
        if self.task().progress.done != 0 {
            let child = self.task().progress.done;
            return self.await_begun(child as u32);
        }
        let is_thread = flags & CLONE_THREAD != 0;
        let is_sound = flags & CLONE_SIGHAND == 0 || flags & CLONE_VM != 0;
        if !is_sound || is_thread && flags & CLONE_SIGHAND == 0 {
            return Err(Errno::EINVAL.into());
        }
        let is_there = match is_thread {
            true => flags & (THREAD | CLONE_PIDFD) == THREAD,
            false => flags & (CLONE_FILES | CLONE_SIGHAND | CLONE_FS) == 0,
        };
        if !is_there || flags & CLONE_OTHER != 0 {
            self.miss(format!("clone({flags:#x})"), [flags, 0, 0, 0, 0, 0]);
            return Err(Errno::EINVAL.into());
        }
        if self.os.tasks.len() >= TASKS_MAX || self.has_all_tasks() {
            return Err(Errno::EAGAIN.into());
        }
        let id = self.os.new_id();
        let (pid, space) =
            if is_thread { (self.pid, self.space) } else { (id, self.begin_with_pidfd(id, &wanted)?) };
        self.begin_task(TaskId(id), pid, space, &wanted)?;
        if flags & CLONE_VFORK != 0 {
            self.task().progress.done = u64::from(id);
            return self.await_begun(id);
        }
        Ok(u64::from(id))
    }

    /// Whether the user has as many tasks as `RLIMIT_NPROC` allows.
    fn has_all_tasks(&mut self) -> bool {
        let (uid, limit) = (self.process().uid, self.process().limits[LIMIT_TASKS][0]);
        let own = self.os.processes.values().filter(|process| process.uid[0] == uid[0]);
        uid[0] != 0
            && uid[1] != 0
            && self.os.tasks.len() as u64 >= limit
            && own.map(|process| process.tasks.len() as u64).sum::<u64>() >= limit
    }

    fn await_begun(&mut self, child: u32) -> Answer {
        // Not by having been woken: who is roused by a signal is in no queue for a while.
        if self.os.processes.get(&child).is_none_or(|child| child.has_begun || child.ended.is_some()) {
            return Ok(u64::from(child));
        }
        self.wait_for(Key::Begun(child));
        // Signals wait, too: its child has its stack.
        Err(Halt::Wait(Interrupted::Late))
    }

    fn begin_task(&mut self, id: TaskId, pid: u32, space: SpaceId, wanted: &Wanted) -> Result<(), Errno> {
        let mut regs = *self.regs;
        regs.set_result(0);
        if wanted.stack != 0 {
            regs.set_stack(wanted.stack);
        }
        if wanted.flags & CLONE_SETTLS != 0 {
            regs.set_thread_pointer(wanted.thread_pointer);
        }
        let mut task = Task::new(id, pid, regs);
        let parent = self.task();
        (task.mask, task.name, task.policy) = (parent.mask, parent.name, parent.policy);
        if wanted.flags & (CLONE_VM | CLONE_VFORK) != CLONE_VM {
            task.stack = parent.stack;
        }
        if wanted.flags & CLONE_CHILD_CLEARTID != 0 {
            task.clear_id = wanted.child_place;
        }
        let number = id.0.to_le_bytes();
        if wanted.flags & CLONE_PARENT_SETTID != 0 {
            // Like Linux: a wrong pointer does not undo what has begun.
            let _ = self.write(wanted.parent_place, &number);
        }
        if wanted.flags & CLONE_CHILD_SETTID != 0 && self.accessible(wanted.child_place, 4, true) == 4 {
            let _ = self.back.write(space, wanted.child_place, &number);
        }
        self.back.copy_task(id);
        self.os.tasks.insert(id, task);
        if let Some(process) = self.os.processes.get_mut(&pid) {
            process.tasks.insert(id);
        }
        self.os.ready.push_back(id);
        Ok(())
    }

    /// Begins a process, and gives its parent a descriptor of it if that is wanted: both, or neither.
    fn begin_with_pidfd(&mut self, pid: u32, wanted: &Wanted) -> Result<SpaceId, Errno> {
        if wanted.flags & CLONE_PIDFD == 0 {
            return self.begin_process(pid, wanted);
        }
        let fd = self.open_handle(crate::pidfd::Handle { pid, started_ns: self.os.now.0 }, 0)?;
        // The child does not inherit it.
        let kept = self.process().fds[fd as usize].take();
        let begun =
            self.write_u32(wanted.pidfd_place, fd as u32).and_then(|()| self.begin_process(pid, wanted));
        self.process().fds[fd as usize] = kept;
        if begun.is_err() {
            let _ = self.close(fd);
        }
        begun
    }

    fn begin_process(&mut self, id: u32, wanted: &Wanted) -> Result<SpaceId, Errno> {
        let space = if wanted.flags & CLONE_VM != 0 {
            self.map().users += 1;
            self.space
        } else {
            let space = SpaceId(self.os.next_space);
            if self.back.make_space(space, Some(self.space)).is_err() {
                self.miss("fork".into(), [0; 6]);
                return Err(Errno::ENOSYS);
            }
            self.os.next_space += 1;
            let mut map = self.map().clone();
            map.users = 1;
            self.os.spaces.insert(space, map);
            space
        };
        let now = self.os.now.0;
        let mut child = self.process().child(id, space);
        child.exit_signal = wanted.exit_signal;
        child.started_ns = now;
        if wanted.flags & CLONE_CLEAR_SIGHAND != 0 {
            child
                .actions
                .iter_mut()
                .filter(|a| a.handler > crate::signal::IGNORE)
                .for_each(|a| *a = Action::default());
        }
        for fd in child.fds.iter().flatten() {
            self.os.files.share(fd.file);
        }
        self.os.vfs.hold(child.folder);
        self.os.processes.insert(id, child);
        Ok(space)
    }

    /// `set_robust_list`, `set_tid_address`.
    pub(crate) fn set_robust_list(&mut self, list: u64, size: u64) -> Answer {
        if size != 24 {
            return Err(Errno::EINVAL.into());
        }
        self.task().robust_list = list;
        Ok(0)
    }

    pub(crate) fn get_robust_list(&mut self, id: u64, list: u64, size: u64) -> Answer {
        let id = if id == 0 { self.id } else { TaskId(id as u32) };
        let head = self.os.tasks.get(&id).ok_or(Errno::ESRCH)?.robust_list;
        self.write_u64(size, 24)?;
        self.write_u64(list, head)?;
        Ok(0)
    }

    /// Takes what a program that begins does not have of the one before it.
    pub(crate) fn forget_task_state(&mut self) {
        let task = self.task();
        task.stack = [0, SS_DISABLE, 0];
        (task.clear_id, task.robust_list) = (0, 0);
        self.process().has_begun = true;
        // Whichever thread has begun it, it is the first one.
        let (before, first) = (self.id, TaskId(self.pid));
        if before != first
            && let Some(task) = self.os.tasks.remove(&before)
        {
            self.os.tasks.insert(first, Task { id: first, ..task });
            self.process().tasks = BTreeSet::from([first]);
            self.os.ready.retain(|&id| id != first);
            (self.id, self.os.current) = (first, Some(first));
            self.back.copy_task(first);
            self.back.switch(first, self.space);
            self.back.drop_task(before);
        }
    }
}

/// A `siginfo_t` for `waitid`.
pub(crate) fn child_info(pid: u32, uid: u32, code: i32, status: i32) -> [u8; 128] {
    let mut bytes = Info { signal: SIGCHLD, code, words: [0; 4], fault: [0; 3] }.bytes();
    put_u64(&mut bytes, 16, u64::from(pid) | u64::from(uid) << 32);
    put_u64(&mut bytes, 24, u64::from(status as u32));
    bytes
}

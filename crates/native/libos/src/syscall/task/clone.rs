//! Syscalls that create threads and processes.
//!
//! A thread shares everything with its process.
//!
//! Source: clone(2), unshare(2), fork(2), vfork(2).

use crate::abi::{Errno, abi_flags, abi_structs};
use crate::backend::{AddressSpaceId, TaskId};
use crate::ids::{ProcessHandle, container_of, local_id};
use crate::syscall::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::task::limits::MAX_TASKS;
use crate::task::process::Process;
use crate::task::sharing::Resource;
use crate::task::signal::{MAX_SIGNAL, SIGCHLD};
use crate::task::thread::Task;
use crate::wait_queue::WaitKey;
use linux_raw_sys::general::{
    CAP_SYS_ADMIN, CAP_SYS_RESOURCE, CLONE_ARGS_SIZE_VER0, CLONE_CLEAR_SIGHAND, CLONE_INTO_CGROUP, CLONE_NEWTIME,
    CLONE_VFORK, CLONE_VM, CSIGNAL, RLIMIT_NPROC, clone_args,
};
use zerocopy::IntoBytes;

abi_flags! {
    struct CloneFlags: general {
        CLONE_VM CLONE_FS CLONE_FILES CLONE_SIGHAND CLONE_PIDFD CLONE_PTRACE CLONE_VFORK CLONE_PARENT CLONE_THREAD
        CLONE_SYSVSEM CLONE_SETTLS CLONE_PARENT_SETTID CLONE_CHILD_CLEARTID CLONE_DETACHED CLONE_UNTRACED
        CLONE_CHILD_SETTID CLONE_IO CLONE_NEWNS CLONE_NEWCGROUP CLONE_NEWUTS CLONE_NEWIPC CLONE_NEWUSER CLONE_NEWPID
        CLONE_NEWNET CLONE_NEWTIME
    }
}

impl CloneFlags {
    const SHARED_BY_THREADS: Self = Self::CLONE_FS.union(Self::CLONE_FILES).union(Self::CLONE_SIGHAND);
    const NAMESPACES: Self = Self::CLONE_NEWNS
        .union(Self::CLONE_NEWCGROUP)
        .union(Self::CLONE_NEWUTS)
        .union(Self::CLONE_NEWIPC)
        .union(Self::CLONE_NEWUSER)
        .union(Self::CLONE_NEWPID)
        .union(Self::CLONE_NEWNET)
        .union(Self::CLONE_NEWTIME);

    fn resources(self) -> impl Iterator<Item = Resource> {
        let all = [
            (Self::CLONE_FILES, Resource::Descriptors),
            (Self::CLONE_FS, Resource::Directories),
            (Self::CLONE_SIGHAND, Resource::SignalActions),
        ];
        all.into_iter().filter(move |(flag, _)| self.contains(*flag)).map(|(_, resource)| resource)
    }

    fn is_consistent(self) -> bool {
        let needs = |flag, other| !self.contains(flag) || self.contains(other);
        needs(Self::CLONE_THREAD, Self::CLONE_SIGHAND)
            && needs(Self::CLONE_SIGHAND, Self::CLONE_VM)
            && !self.contains(Self::CLONE_NEWNS | Self::CLONE_FS)
            && !self.contains(Self::CLONE_PIDFD | Self::CLONE_THREAD)
            && !self.contains(Self::CLONE_PIDFD | Self::CLONE_DETACHED)
    }
}

abi_structs! {
    struct CloneArgs = clone_args {
        flags: u64,
        pidfd_addr: u64,
        child_tid_addr: u64,
        parent_tid_addr: u64,
        exit_signal: u64,
        stack: u64,
        stack_size: u64,
        thread_pointer: u64,
        set_tid: u64,
        set_tid_count: u64,
        cgroup: u64,
    }
}

impl CloneArgs {
    fn has(&self, flag: CloneFlags) -> bool {
        self.flags & u64::from(flag.bits()) != 0
    }
}

impl SyscallContext<'_> {
    pub(crate) fn sys_clone(
        &mut self,
        flags: u32,
        stack: u64,
        parent_tid_addr: u64,
        child_tid_addr: u64,
        thread_pointer: u64,
    ) -> SyscallResult {
        let exit_signal = (flags & CSIGNAL).into();
        let flags = (flags & !CSIGNAL).into();
        let args = CloneArgs { flags, exit_signal, stack, thread_pointer, ..CloneArgs::default() };
        if args.has(CloneFlags::CLONE_PIDFD) && args.has(CloneFlags::CLONE_PARENT_SETTID) {
            return Err(Errno::EINVAL.into());
        }
        self.clone_task(&CloneArgs { parent_tid_addr, child_tid_addr, pidfd_addr: parent_tid_addr, ..args })
    }

    pub(crate) fn sys_clone3(&mut self, addr: u64, size: u64) -> SyscallResult {
        if size < CLONE_ARGS_SIZE_VER0.into() {
            return Err(Errno::EINVAL.into());
        }
        // A `vfork` child may have overwritten the arguments.
        if self.task().progress.done != 0 {
            return self.wait_for_vfork_child();
        }
        let args: CloneArgs = self.read_extensible(addr, size)?;
        let known = u64::from(!CSIGNAL | CLONE_NEWTIME) | CLONE_CLEAR_SIGHAND | CLONE_INTO_CGROUP;
        if args.flags & !known != 0
            || args.has(CloneFlags::CLONE_DETACHED)
            || (args.has(CloneFlags::CLONE_SIGHAND) && args.flags & CLONE_CLEAR_SIGHAND != 0)
            || args.exit_signal > MAX_SIGNAL.into()
            || (args.exit_signal != 0 && args.has(CloneFlags::CLONE_THREAD | CloneFlags::CLONE_PARENT))
            || (args.stack == 0) != (args.stack_size == 0)
            || (args.set_tid == 0) != (args.set_tid_count == 0)
        {
            return Err(Errno::EINVAL.into());
        }
        match (args.set_tid, args.flags & CLONE_INTO_CGROUP) {
            (0, 0) => self.clone_task(&args),
            (0, _) => Err(self.refuse("CLONE_INTO_CGROUP", Errno::EINVAL).into()),
            _ => Err(self.refuse("set_tid", Errno::EPERM).into()),
        }
    }

    pub(crate) fn sys_unshare(&mut self, flags: u64) -> SyscallResult {
        let own = CloneFlags::SHARED_BY_THREADS | CloneFlags::CLONE_THREAD | CloneFlags::CLONE_VM;
        let flags = u32::try_from(flags).ok().and_then(CloneFlags::from_bits);
        let flags = flags.filter(|flags| (own | CloneFlags::NAMESPACES | CloneFlags::CLONE_SYSVSEM).contains(*flags));
        let flags = flags.ok_or(Errno::EINVAL)?;
        self.refuse_namespaces(flags)?;
        if flags.intersects(own) && self.process().tasks.len() > 1 {
            return Err(self.refuse("in a process with threads", Errno::EINVAL).into());
        }
        let shares_memory = flags.contains(CloneFlags::CLONE_VM) && self.address_space().extra_users > 0;
        if shares_memory
            || (flags.contains(CloneFlags::CLONE_SIGHAND)
                && self.os.tasks.sharing().is_shared(Resource::SignalActions, self.pid))
        {
            return Err(Errno::EINVAL.into());
        }
        for resource in flags.resources() {
            self.os.tasks.unshare(resource, self.pid);
        }
        Ok(0)
    }

    fn refuse_namespaces(&mut self, flags: CloneFlags) -> Result<(), Errno> {
        (flags & CloneFlags::NAMESPACES)
            .iter_names()
            .next()
            .map_or(Ok(()), |(name, _)| Err(self.refuse(name, Errno::EPERM)))
    }

    pub(crate) fn sys_fork(&mut self) -> SyscallResult {
        self.sys_clone(SIGCHLD, 0, 0, 0, 0)
    }

    pub(crate) fn sys_vfork(&mut self) -> SyscallResult {
        self.sys_clone(CLONE_VM | CLONE_VFORK | SIGCHLD, 0, 0, 0, 0)
    }

    fn check_clone_flags(&mut self, flags: CloneFlags) -> Result<(), Errno> {
        if !flags.is_consistent() || (flags.contains(CloneFlags::CLONE_PARENT) && self.process().visible_parent() == 0)
        {
            return Err(Errno::EINVAL);
        }
        self.refuse_namespaces(flags)?;
        match (!flags & CloneFlags::SHARED_BY_THREADS).iter_names().next() {
            Some((name, _)) if flags.contains(CloneFlags::CLONE_THREAD) => {
                Err(self.refuse(&["CLONE_THREAD without ", name].concat(), Errno::EINVAL))
            }
            _ => Ok(()),
        }
    }

    fn clone_task(&mut self, args: &CloneArgs) -> SyscallResult {
        if self.task().progress.done != 0 {
            return self.wait_for_vfork_child();
        }
        self.check_clone_flags(CloneFlags::from_bits_truncate(args.flags as u32))?;
        let container = container_of(self.pid);
        let max_tasks = self.os.context.config.containers[container].max_tasks;
        let upper_bound = self.os.tasks.thread_count() + self.os.tasks.processes().len();
        if self.os.tasks.thread_count().max(self.os.tasks.processes().len()) as u64 >= MAX_TASKS
            || max_tasks
                .is_some_and(|max| upper_bound >= max as usize && self.os.tasks.task_count(container) >= max as usize)
            || self.is_at_task_limit()
        {
            return Err(Errno::EAGAIN.into());
        }
        let id = self.os.containers.allocate_pid(&self.os.tasks, container);
        if args.has(CloneFlags::CLONE_THREAD) {
            self.create_task(TaskId(id), self.pid, self.space, args);
        } else {
            let space = self.create_process_with_pidfd(id, args)?;
            self.create_task(TaskId(id), id, space, args);
        }
        if args.has(CloneFlags::CLONE_VFORK) {
            self.task().progress.done = id.into();
            return self.wait_for_vfork_child();
        }
        Ok(local_id(id).into())
    }

    /// Returns whether the user has reached `RLIMIT_NPROC`. A zombie counts as one thread.
    fn is_at_task_limit(&mut self) -> bool {
        let own = self.credentials();
        let limit = self.process().limits.soft(RLIMIT_NPROC);
        let processes =
            self.os.tasks.processes().values().filter(|process| process.credentials.uid().real == own.uid().real);
        !(own.uid().real == 0 || own.has(CAP_SYS_RESOURCE) || own.has(CAP_SYS_ADMIN))
            && (self.os.tasks.thread_count() + self.os.tasks.processes().len()) as u64 >= limit
            && processes.map(|process| process.tasks.len().max(1) as u64).sum::<u64>() >= limit
    }

    fn wait_for_vfork_child(&mut self) -> SyscallResult {
        let child = self.task().progress.done as u32;
        if self.os.tasks.process(child).is_none_or(|child| child.exec_count > 0 || child.exit_status.is_some()) {
            return Ok(local_id(child).into());
        }
        self.enqueue_waiter(WaitKey::VforkDone(child));
        // Signals must wait too, because the child uses the parent's stack.
        Err(SyscallExit::Block(Restart::Uninterruptible))
    }

    fn create_task(&mut self, id: TaskId, pid: u32, space: AddressSpaceId, args: &CloneArgs) {
        let mut regs = *self.regs;
        regs.set_result(0);
        if args.stack != 0 {
            regs.set_stack_pointer(args.stack.wrapping_add(args.stack_size));
        }
        if args.has(CloneFlags::CLONE_SETTLS) {
            regs.set_thread_pointer(args.thread_pointer);
        }
        let mut task = Task::new(id, pid, regs, self.credentials());
        let parent = self.task();
        task.signal_mask = parent.signal_mask;
        task.name = parent.name;
        task.seccomp = parent.seccomp.clone();
        task.scheduling = parent.scheduling.for_child();
        if args.has(CloneFlags::CLONE_VFORK) || !args.has(CloneFlags::CLONE_VM) {
            task.alt_stack = parent.alt_stack;
        }
        if args.has(CloneFlags::CLONE_CHILD_CLEARTID) {
            task.clear_child_tid = args.child_tid_addr;
        }
        // As on Linux, a bad pointer does not undo the clone.
        if args.has(CloneFlags::CLONE_PARENT_SETTID) {
            let _ = self.write_value(args.parent_tid_addr, &local_id(id.0));
        }
        if args.has(CloneFlags::CLONE_CHILD_SETTID) {
            let _ = self.os.memory.write_memory(
                &self.os.fs,
                space,
                args.child_tid_addr,
                local_id(id.0).as_bytes(),
                self.backend,
            );
        }
        self.backend.copy_fpstate_to(id);
        self.os.tasks.insert_task(task);
    }

    /// Creates a process and, if requested, its pidfd. Either both succeed or neither does.
    fn create_process_with_pidfd(&mut self, pid: u32, args: &CloneArgs) -> Result<AddressSpaceId, Errno> {
        if !args.has(CloneFlags::CLONE_PIDFD) {
            return self.create_process(pid, args);
        }
        let fd = self.open_pidfd(ProcessHandle { pid, started_ns: self.os.context.now.0 }, 0)?;
        // The child must not inherit the pidfd.
        let entry = self.process().fds.replace(fd as usize, None);
        let result = self.write_value(args.pidfd_addr, &(fd as u32)).and_then(|()| self.create_process(pid, args));
        self.process().fds.replace(fd as usize, entry);
        if result.is_err() {
            let _ = self.close(fd as i32);
        }
        result
    }

    fn create_process(&mut self, id: u32, args: &CloneArgs) -> Result<AddressSpaceId, Errno> {
        let space = match args.has(CloneFlags::CLONE_VM) {
            true => self.os.memory.share_space(self.space),
            false => self.os.memory.fork_space(&mut self.os.context, &mut self.os.fs, self.space, self.backend)?,
        };
        let credentials = self.credentials();
        let now_ns = self.os.context.now.0;
        let tid = self.tid;
        let parent = self.process();
        let mut child = parent.fork(Process::new(id, space, parent.cwd, credentials, now_ns));
        (child.parent, child.parent_thread, child.exit_signal) = match args.has(CloneFlags::CLONE_PARENT) {
            true => (parent.parent, parent.parent_thread, parent.exit_signal),
            false => (parent.id, tid, args.exit_signal as u32),
        };
        child.is_orphan = child.parent == 0;
        if args.flags & CLONE_CLEAR_SIGHAND != 0 {
            child.reset_handlers();
        }
        for fd in child.fds.iter().flatten() {
            self.os.fs.hold_file(fd.file);
        }
        self.os.fs.acquire_node(child.cwd);
        self.os.tasks.insert_process(child);
        self.os.timers.apply_cpu_limit(&mut self.os.context, &mut self.os.tasks, id);
        for resource in CloneFlags::from_bits_truncate(args.flags as u32).resources() {
            self.os.tasks.share(resource, self.pid, id);
        }
        Ok(space)
    }
}

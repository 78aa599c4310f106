//! The entry points that a backend calls, and the scheduler.
//!
//! One task runs at a time, in FIFO order. A blocked task keeps its syscall number and arguments. When the
//! task wakes, the syscall runs again from the start and either completes or blocks again. Each syscall is
//! therefore one function, with no suspended stack.

use crate::address_space::{AddressSpace, Backing, SharedObject};
use crate::arch::Regs;
use crate::backend::{AddressSpaceId, Backend, Fault, FaultKind, SharedMemoryId, TaskId};
use crate::context::{Restart, SyscallContext, SyscallExit};
use crate::epoll::Epolls;
use crate::exec_agent::{AGENT_CONSOLE, ExecAgent};
use crate::file::OpenFiles;
use crate::inotify::Inotify;
use crate::locks::Lock;
use crate::pipe::Pipe;
use crate::process::Process;
use crate::random::ChaChaRng;
use crate::report::UnsupportedReport;
use crate::sem::Semaphores;
use crate::shm::Segments;
use crate::signal::{self, SigInfo};
use crate::socket::Sockets;
use crate::table::Table;
use crate::task::{Task, TaskState};
use crate::terminal::Terminal;
use crate::timer::TimerTables;
use crate::vfs::Vfs;
use crate::volume::Disks;
use crate::wait_queue::{Alarm, AlarmQueue, WaitKey, WaitQueues};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use pollux_types::{ConsoleId, Input, Output, SlotId, VirtTime};

/// The read-only bytes of a root file system archive.
pub type RootImage = Arc<dyn AsRef<[u8]> + Send + Sync>;

/// A persistent volume and its mount point.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeConfig {
    /// Device slot of the disk.
    pub slot: SlotId,
    /// Size of the disk.
    pub bytes: u64,
    /// Absolute path of the mount point.
    pub mount_path: Vec<u8>,
}

/// The machine config. Equal configs produce identical initial states.
#[derive(Clone)]
pub struct LibosConfig {
    /// The root file system as a read-only `tar` archive. Changes are kept in memory.
    pub root: RootImage,
    /// The program and its arguments. The program is searched in `PATH`.
    pub args: Vec<Vec<u8>>,
    /// Environment entries as `NAME=value`.
    pub env: Vec<Vec<u8>>,
    /// Initial working directory.
    pub working_dir: Vec<u8>,
    /// `USER[:GROUP]`, by name or number. Empty means root.
    pub user: Vec<u8>,
    /// Wall-clock time at boot, in nanoseconds since the Unix epoch.
    pub epoch_ns: u64,
    /// Seed for all randomness.
    pub seed: [u8; 32],
    /// `uname -n`.
    pub hostname: Vec<u8>,
    /// Memory size in bytes as reported to the guest. It also bounds in-memory files.
    pub max_memory: u64,
    /// The network interface, if any.
    pub net: Option<crate::net::NicConfig>,
    /// Whether the console is a terminal rather than a pipe.
    pub is_terminal: bool,
    /// Persistent volumes. Their mount points must not nest.
    pub volumes: Vec<VolumeConfig>,
}

impl core::fmt::Debug for LibosConfig {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let args: Vec<_> = self.args.iter().map(|arg| String::from_utf8_lossy(arg)).collect();
        f.debug_struct("LibosConfig").field("args", &args).finish_non_exhaustive()
    }
}

/// What the backend must do next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NextAction {
    /// Resume the same task. Only the syscall result register has changed.
    Return,
    /// Resume after reloading all registers, because the task changed or a signal is being handled.
    Switch,
    /// All tasks are blocked. Call [`Libos::tick`] after an input or at [`Libos::wake_time`].
    Blocked,
    /// The initial process has exited. The last output carries the same status.
    Exit {
        /// The exit code, or 128 plus the number of the fatal signal.
        status: i32,
    },
}

/// The library OS of one machine.
pub struct Libos {
    pub(crate) config: LibosConfig,
    pub(crate) now: VirtTime,
    pub(crate) tasks: BTreeMap<TaskId, Task>,
    pub(crate) processes: BTreeMap<u32, Process>,
    pub(crate) spaces: BTreeMap<AddressSpaceId, AddressSpace>,
    /// Runnable tasks in FIFO order.
    pub(crate) run_queue: VecDeque<TaskId>,
    pub(crate) current: Option<TaskId>,
    pub(crate) quantum_start: VirtTime,
    pub(crate) next_pid: u32,
    pub(crate) next_space: u32,
    pub(crate) next_object: u32,
    /// Shared memory objects.
    pub(crate) objects: BTreeMap<SharedMemoryId, SharedObject>,
    pub(crate) wait_queues: WaitQueues,
    pub(crate) alarms: AlarmQueue,
    pub(crate) vfs: Vfs,
    pub(crate) disks: Disks,
    pub(crate) files: OpenFiles,
    pub(crate) locks: Vec<Lock>,
    pub(crate) pipes: Table<Pipe>,
    pub(crate) sockets: Sockets,
    pub(crate) epolls: Epolls,
    pub(crate) inotify: Inotify,
    pub(crate) timer_tables: TimerTables,
    pub(crate) terminals: Table<Terminal>,
    pub(crate) semaphores: Semaphores,
    pub(crate) exec_agent: ExecAgent,
    pub(crate) shm_segments: Segments,
    pub(crate) random: ChaChaRng,
    pub(crate) outputs: VecDeque<Output>,
    pub(crate) report: UnsupportedReport,
    pub(crate) trace: Option<VecDeque<String>>,
    /// Exit status of the initial process.
    pub(crate) exit_status: Option<i32>,
    is_powered_off: bool,
    pub(crate) syscall_count: u64,
}

/// The console behind the guest's standard streams.
pub(crate) const CONSOLE: ConsoleId = ConsoleId::Uart;
const MAX_TRACE_LINES: usize = 1 << 16;

impl Libos {
    /// Builds the file system. No program is loaded until [`Libos::start`].
    pub fn new(config: LibosConfig) -> Result<Self, crate::vfs::RootImageError> {
        let vfs = Vfs::new(&config)?;
        Ok(Self {
            now: VirtTime(0),
            tasks: BTreeMap::new(),
            processes: BTreeMap::new(),
            spaces: BTreeMap::new(),
            run_queue: VecDeque::new(),
            current: None,
            quantum_start: VirtTime(0),
            next_pid: 1,
            next_space: 1,
            next_object: 1,
            objects: BTreeMap::new(),
            wait_queues: WaitQueues::default(),
            alarms: AlarmQueue::default(),
            disks: Disks::new(&config.volumes, vfs.max_pages),
            vfs,
            files: OpenFiles::default(),
            locks: Vec::new(),
            pipes: Table::default(),
            sockets: Sockets::new(config.net.as_ref(), &config.seed),
            epolls: Epolls::default(),
            inotify: Inotify::default(),
            timer_tables: TimerTables::default(),
            terminals: crate::console::initial_terminals(config.is_terminal),
            semaphores: Semaphores::default(),
            exec_agent: ExecAgent::default(),
            shm_segments: Segments::default(),
            random: ChaChaRng::new(&config.seed),
            outputs: VecDeque::new(),
            report: UnsupportedReport::default(),
            trace: None,
            exit_status: None,
            is_powered_off: false,
            syscall_count: 0,
            config,
        })
    }

    /// Executes the running task's syscall.
    pub fn syscall(&mut self, regs: &mut Regs, backend: &mut dyn Backend) -> NextAction {
        self.syscall_count += 1;
        self.advance_time(backend);
        let Some(mut ctx) = SyscallContext::new(self, regs, backend) else { return self.schedule(regs, backend) };
        let (number, args) = (ctx.regs.syscall_number(), ctx.regs.arguments());
        ctx.task().progress = Default::default();
        let result = ctx.dispatch(number, args);
        if let Ok(value) = result
            && !ctx.has_signal()
        {
            ctx.regs.set_result(value);
            return NextAction::Return;
        }
        self.finish_syscall(result, (number, args), regs, backend);
        self.schedule(regs, backend)
    }

    /// Delivers a fault of the running task as a signal.
    pub fn fault(&mut self, mut fault: Fault, regs: &mut Regs, backend: &mut dyn Backend) -> NextAction {
        self.advance_time(backend);
        let mapped = self.mapped_at(fault.addr).filter(|_| matches!(fault.kind, FaultKind::Page(_)));
        if mapped == Some(Backing::BeyondEof) {
            fault.kind = FaultKind::BeyondEof;
        }
        if let Some(id) = self.current {
            signal::force_signal(self, id, SigInfo::fault(fault, mapped.is_some()));
        }
        self.schedule(regs, backend)
    }

    /// Returns the backing of the running task's mapping at `addr`.
    fn mapped_at(&self, addr: u64) -> Option<Backing> {
        let process = self.current.and_then(|id| self.tasks.get(&id)).map(|task| task.process);
        let space = process.and_then(|pid| self.processes.get(&pid)).and_then(|p| self.spaces.get(&p.space));
        space.and_then(|space| space.vmas.get(addr)).map(|(_, vma)| vma.backing)
    }

    /// Fires due alarms and reschedules. Call it when a quantum ends, an alarm is due, or an input may have
    /// woken a task.
    pub fn tick(&mut self, regs: &mut Regs, backend: &mut dyn Backend) -> NextAction {
        self.advance_time(backend);
        if self.exit_status.is_none() && !self.disks.is_loading() {
            self.spawn_pending_execs(backend);
        }
        if let Some(id) = self.current.filter(|_| !self.run_queue.is_empty()) {
            self.deschedule(regs);
            self.run_queue.push_back(id);
        }
        self.schedule(regs, backend)
    }

    /// Returns when the next alarm is due and [`Libos::tick`] must be called.
    #[must_use]
    pub fn wake_time(&self) -> Option<VirtTime> {
        self.alarms.next_deadline().filter(|_| self.exit_status.is_none())
    }

    /// Returns whether another task is runnable, or an exec request or disk completion awaits the next syscall or tick.
    #[must_use]
    pub fn has_pending_work(&self) -> bool {
        let may_run = self.exit_status.is_none() && !self.disks.is_loading();
        self.disks.needs_poll() || may_run && (!self.run_queue.is_empty() || self.exec_agent.has_pending_exec())
    }

    /// Returns the outstanding disk requests, oldest first.
    #[must_use]
    pub fn pending_disk_requests(&self) -> Vec<Output> {
        self.disks.pending()
    }

    /// Applies an external input at virtual time `now`.
    pub fn apply(&mut self, input: &Input, now: VirtTime) {
        self.now = self.now.max(now);
        match input {
            Input::Packet { frame, .. } => self.receive_frame(frame),
            Input::Console { console: AGENT_CONSOLE, bytes } => self.handle_agent_input(bytes),
            Input::Console { bytes, .. } => self.push_console_input(bytes),
            Input::PowerButton => {
                signal::send_to_process(self, 1, SigInfo::kernel(signal::SIGTERM));
            }
            Input::DiskDone { slot, request, status, data } => {
                self.handle_disk_completion(*slot, *request, *status, data)
            }
            Input::Entropy { .. } | Input::Clock { .. } => {}
        }
    }

    /// Takes the oldest queued output.
    pub fn take_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Hashes counters and queues. Diverged replicas soon differ in this hash or in memory.
    #[must_use]
    pub fn state_hash(&self) -> u64 {
        let tasks = self.tasks.values().fold(0u64, |hash, task| {
            let state = task.state as u64 | u64::from(task.id.0) << 8;
            hash.wrapping_mul(0x100_0000_01b3) ^ state ^ task.regs.pc ^ task.regs.general[10] << 1
        });
        let counts =
            [self.syscall_count, self.now.0, self.vfs.used_pages, self.run_queue.len() as u64, self.random.position()];
        let tasks = tasks ^ self.disks.state_hash();
        counts.iter().fold(tasks, |hash, count| hash.wrapping_mul(0x100_0000_01b3) ^ count)
    }

    /// Returns whether an output is queued.
    #[must_use]
    pub fn has_output(&self) -> bool {
        !self.outputs.is_empty()
    }

    /// Returns the total size of the files whose pages the backend holds.
    #[must_use]
    pub fn mapped_file_bytes(&self) -> u64 {
        self.objects.values().filter(|object| object.is_file).fold(0, |total, object| total.saturating_add(object.len))
    }

    /// Returns the machine config.
    #[must_use]
    pub fn config(&self) -> &LibosConfig {
        &self.config
    }

    /// Returns the unsupported features that the guest has used.
    #[must_use]
    pub fn report(&self) -> &UnsupportedReport {
        &self.report
    }

    /// Returns the running task.
    #[must_use]
    pub fn current_task(&self) -> Option<TaskId> {
        self.current
    }

    /// Returns a task's name (`comm`).
    #[must_use]
    pub fn task_name(&self, task: TaskId) -> &[u8] {
        self.tasks.get(&task).map_or(&[], Task::name)
    }

    /// Enables or disables `strace`-style syscall tracing.
    pub fn trace(&mut self, enabled: bool) {
        self.trace = enabled.then(VecDeque::new);
    }

    /// Returns whether tracing is enabled.
    #[must_use]
    pub fn is_traced(&self) -> bool {
        self.trace.is_some()
    }

    /// Takes the oldest trace line.
    pub fn take_trace(&mut self) -> Option<String> {
        self.trace.as_mut()?.pop_front()
    }

    /// Returns the next bytes of the deterministic random stream.
    pub fn random_bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = alloc::vec![0; len];
        self.random.fill(&mut bytes);
        bytes
    }

    pub(crate) fn push_trace(&mut self, line: String) {
        if let Some(trace) = &mut self.trace
            && trace.len() < MAX_TRACE_LINES
        {
            trace.push_back(line);
        }
    }

    /// Updates the time, fires due alarms and runs pending disk work.
    fn advance_time(&mut self, backend: &mut dyn Backend) {
        self.now = self.now.max(backend.now());
        while let Some(alarm) = self.alarms.take_due(self.now) {
            self.fire_alarm(alarm);
        }
        if !self.vfs.volumes.is_empty() {
            self.arm_writeback_timer();
            if self.disks.needs_poll() {
                self.poll_disks(backend);
            }
        }
    }

    fn fire_alarm(&mut self, alarm: Alarm) {
        match alarm {
            Alarm::Task(id) => {
                if let Some(task) = self.tasks.get_mut(&id) {
                    task.alarm = None;
                    task.progress.timed_out = true;
                }
                self.wake_task(id);
            }
            Alarm::RealTimer(process) => self.fire_real_timer(process),
            Alarm::Cpu(process, which) => self.handle_cpu_timer_alarm(process, which),
            Alarm::Posix(process, number) => self.fire_posix_timer(process, number),
            Alarm::TimerFd(timer) => self.fire_timerfd(timer),
            Alarm::Net => self.poll_net(None),
            Alarm::Tcp(id) => self.poll_connection(id, None),
            Alarm::Writeback => self.fire_writeback_timer(),
        }
    }

    /// Makes a blocked task runnable, so that its syscall is retried.
    pub(crate) fn wake_task(&mut self, id: TaskId) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        if task.state != TaskState::Blocked {
            return;
        }
        task.state = TaskState::Ready;
        let (wait_entries, alarm) = (core::mem::take(&mut task.wait_entries), task.alarm.take());
        wait_entries.into_iter().for_each(|wait_entry| self.wait_queues.remove(wait_entry));
        if let Some(alarm) = alarm {
            self.alarms.cancel(alarm);
        }
        self.run_queue.push_back(id);
    }

    /// Wakes up to `count` waiters of `key` that match `bits`. Returns how many were woken.
    pub(crate) fn wake(&mut self, key: WaitKey, bits: u32, count: usize) -> u64 {
        let woken = self.wait_queues.take(key, bits, count);
        let woken_count = woken.len() as u64;
        for id in woken {
            if let Some(task) = self.tasks.get_mut(&id) {
                task.progress.is_woken = true;
            }
            self.wake_task(id);
        }
        woken_count
    }

    pub(crate) fn wake_all(&mut self, key: WaitKey) {
        self.wake(key, u32::MAX, usize::MAX);
    }

    /// Saves the running task's registers and leaves no task running.
    pub(crate) fn deschedule(&mut self, regs: &Regs) {
        let cpu_time_ns = self.now.0.saturating_sub(self.quantum_start.0);
        if let Some(task) = self.current.take().and_then(|id| self.tasks.get_mut(&id)) {
            task.cpu_time_ns += cpu_time_ns;
            task.regs = *regs;
            task.state = TaskState::Ready;
        }
    }

    /// Applies a syscall's outcome: sets the result register, yields the CPU, interrupts the syscall for a signal, or
    /// blocks the task.
    fn finish_syscall(
        &mut self,
        result: Result<u64, SyscallExit>,
        (number, args): (u64, [u64; 6]),
        regs: &mut Regs,
        backend: &mut dyn Backend,
    ) {
        let Some(mut ctx) = SyscallContext::new(self, regs, backend) else { return };
        let id = ctx.tid;
        match result {
            Ok(value) => regs.set_result(value),
            Err(SyscallExit::Error(errno)) => regs.set_result(u64::from(errno.0).wrapping_neg()),
            Err(SyscallExit::NoReturn) => {}
            Err(SyscallExit::Yield) => {
                regs.set_result(0);
                self.deschedule(regs);
                self.run_queue.push_back(id);
            }
            Err(SyscallExit::Block(kind))
                if ctx.has_signal() && (kind != Restart::Uninterruptible || ctx.os.is_killed(ctx.pid)) =>
            {
                ctx.interrupt(kind);
            }
            Err(SyscallExit::Block(_)) => {
                ctx.task().blocked_syscall = Some((number, args));
                self.deschedule(regs);
                if let Some(task) = self.tasks.get_mut(&id) {
                    task.state = TaskState::Blocked;
                }
            }
        }
    }

    /// Powers off after the initial process has exited, once all volumes are flushed.
    fn shut_down(&mut self, status: i32, backend: &mut dyn Backend) -> NextAction {
        if !self.close_disks(backend) {
            return NextAction::Blocked;
        }
        if !core::mem::replace(&mut self.is_powered_off, true) {
            self.report_lost_changes();
            self.outputs.push_back(Output::PowerOff { status });
        }
        NextAction::Exit { status }
    }

    /// Delivers pending signals and resumes the running task, or picks the next runnable one.
    fn schedule(&mut self, regs: &mut Regs, backend: &mut dyn Backend) -> NextAction {
        loop {
            if let Some(status) = self.exit_status {
                return self.shut_down(status, backend);
            }
            if let Some(mut ctx) = SyscallContext::new(self, regs, backend) {
                ctx.deliver_signals();
                if self.current.is_some() && self.exit_status.is_none() {
                    return NextAction::Switch;
                }
                continue;
            }
            if self.disks.is_loading() {
                return NextAction::Blocked;
            }
            let Some(id) = self.run_queue.pop_front() else { return NextAction::Blocked };
            let Some(task) = self.tasks.get_mut(&id).filter(|task| task.state == TaskState::Ready) else {
                continue;
            };
            // The task was woken while its process is stopped.
            if self.processes.get(&task.process).is_some_and(|process| process.stopped.is_some()) {
                task.state = TaskState::Stopped;
                continue;
            }
            task.state = TaskState::Running;
            *regs = task.regs;
            let call = task.blocked_syscall.take();
            let space = self.processes.get(&task.process).map_or(AddressSpaceId(0), |process| process.space);
            self.current = Some(id);
            self.quantum_start = self.now;
            backend.switch(id, space);
            let Some((number, args)) = call else { continue };
            let result = match SyscallContext::new(self, regs, backend) {
                Some(mut ctx) => ctx.dispatch(number, args),
                None => continue,
            };
            self.finish_syscall(result, (number, args), regs, backend);
        }
    }
}

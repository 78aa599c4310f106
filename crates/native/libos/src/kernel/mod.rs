//! The entry points that a backend calls, and the scheduler.
//!
//! One task at a time is in the library OS (`cpus`, `scheduler`). A blocked task keeps its syscall number and arguments. When the
//! task wakes, the syscall runs again from the start and either completes or blocks again. Each syscall is
//! therefore one function, with no suspended stack.

pub(crate) mod aio;
pub(crate) mod exec_sessions;
mod exit;
mod files;
mod start;

use crate::abi::{Errno, Regs};
use crate::backend::{AddressSpaceId, Backend, Fault, FaultKind, SharedMemoryId, TaskId};
use crate::config::{LibosConfig, ORBIT_CONSOLE};
use crate::exec_agent::AGENT_CONSOLE;
use crate::fs::block_statistics::BlockStatistics;
use crate::fs::epoll::Epolls;
use crate::fs::file::OpenFiles;
use crate::fs::inotify::Inotify;
use crate::fs::locks::Locks;
use crate::fs::objects::ObjectUsage;
use crate::fs::pipe::Pipe;
use crate::fs::vfs::Vfs;
use crate::fs::volume::disk::Disks;
use crate::id_map::IdMap;
use crate::ids::{EventFdId, PipeId};
use crate::ipc::eventfd::EventFd;
use crate::ipc::mqueue::PosixQueues;
use crate::ipc::msg::MessageQueues;
use crate::ipc::sem::Semaphores;
use crate::ipc::shm::Segments;
use crate::kernel::exec_sessions::ExecAgent;
use crate::limit_counts::{LimitCounts, LimitKind};
use crate::mm::address_space::AddressSpace;
use crate::mm::libraries::LibraryAddresses;
use crate::mm::usage::MemoryState;
use crate::net::socket::Sockets;
use crate::procfs::{all_cache_files, random_uuid, system_files};
use crate::random::ChaChaRng;
use crate::report::UnsupportedReport;
use crate::supervisor::Containers;
use crate::syscall::context::{SyscallContext, SyscallExit};
use crate::sysctl::Sysctls;
use crate::table::Table;
use crate::task::clock::{IoCounts, LoadAverage, Usage};
use crate::task::cpus::Cpus;
use crate::task::process_table::ProcessTable;
use crate::task::run_queue::RunQueue;
use crate::task::scheduler::Scheduler;
use crate::task::seccomp::Seccomp;
use crate::task::sharing::Sharing;
use crate::task::signal::{self, SigInfo};
use crate::task::thread::{Task, TaskState};
use crate::timers::Timers;
use crate::tty::terminal::Terminal;
use crate::vma::{Backing, SharedObject};
use crate::wait_queue::{Alarm, AlarmQueue, WaitKey, WaitQueues};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;
use linux_raw_sys::general::RLIMIT_STACK;
use pollux_types::{ConsoleId, Input, Output, VirtTime};
use pollux_view::OutputStream;
use serde::{Deserialize, Serialize};

/// What the backend must do next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NextAction {
    /// Resume the same task. Only the syscall result register has changed.
    Return,
    /// Resume after reloading all registers, because the task changed or a signal is being handled.
    Switch,
    /// All tasks are blocked. Call [`Libos::tick`] after an input or at [`Libos::wake_time`].
    Blocked,
    /// All containers have exited. The last output carries the same status.
    Exit {
        /// The exit code, or 128 plus the number of the fatal signal.
        status: i32,
    },
}

/// The library OS of one machine.
#[derive(Serialize, Deserialize)]
pub struct Libos {
    pub(crate) config: LibosConfig,
    pub(crate) now: VirtTime,
    pub(crate) tasks: IdMap<TaskId, Task>,
    pub(crate) processes: ProcessTable,
    pub(crate) sharing: Sharing,
    pub(crate) spaces: IdMap<AddressSpaceId, AddressSpace>,
    pub(crate) run_queue: RunQueue,
    /// The task of the selected CPU.
    pub(crate) current: Option<TaskId>,
    pub(crate) cpus: Cpus,
    pub(crate) scheduler: Scheduler,
    pub(crate) quantum_start: VirtTime,
    pub(crate) containers: Containers,
    pub(crate) next_space: u32,
    pub(crate) object_usage: ObjectUsage,
    /// Shared memory objects.
    pub(crate) objects: BTreeMap<SharedMemoryId, SharedObject>,
    pub(crate) wait_queues: WaitQueues,
    pub(crate) alarms: AlarmQueue,
    pub(crate) vfs: Vfs,
    pub(crate) disks: Disks,
    pub(crate) block_statistics: BlockStatistics,
    pub(crate) files: OpenFiles,
    pub(crate) locks: Locks,
    pub(crate) aio: crate::kernel::aio::AioContexts,
    pub(crate) pipes: Table<Pipe, PipeId>,
    pub(crate) sockets: Sockets,
    pub(crate) epolls: Epolls,
    pub(crate) inotify: Inotify,
    pub(crate) timers: Timers,
    pub(crate) eventfds: Table<EventFd, EventFdId>,
    pub(crate) memory: MemoryState,
    pub(crate) libraries: LibraryAddresses,
    /// What all threads have used, excluding the CPU time since `quantum_start`.
    pub(crate) usage: Usage,
    /// What the running thread has read and written since it was last charged.
    pub(crate) uncharged_io: IoCounts,
    pub(crate) load: LoadAverage,
    #[serde(with = "serde_bytes")]
    pub(crate) hostname: Vec<u8>,
    #[serde(with = "serde_bytes")]
    pub(crate) domain_name: Vec<u8>,
    pub(crate) boot_id: String,
    /// The text of `/proc/cpuinfo`.
    pub(crate) cpu_info: String,
    pub(crate) sysctls: Sysctls,
    pub(crate) terminals: Table<Terminal>,
    /// The container and the stream whose last output has not ended its line.
    pub(crate) unfinished_line: Option<(usize, OutputStream)>,
    pub(crate) semaphores: Semaphores,
    pub(crate) exec_agent: ExecAgent,
    #[serde(with = "crate::serde_support::byte_queue")]
    pub(crate) orbit_input: VecDeque<u8>,
    pub(crate) shm_segments: Segments,
    /// The IDs of those segments by their objects.
    pub(crate) segment_ids: BTreeMap<SharedMemoryId, crate::ipc::sysv::IpcId>,
    pub(crate) message_queues: MessageQueues,
    pub(crate) posix_queues: PosixQueues,
    pub(crate) random: ChaChaRng,
    pub(crate) outputs: VecDeque<Output>,
    pub(crate) report: UnsupportedReport,
    pub(crate) limit_counts: LimitCounts,
    /// The most recent crashes of programs and actions of seccomp filters, oldest first. Only observers read it.
    pub(crate) kernel_log: VecDeque<pollux_view::LogRecord>,
    pub(crate) trace: Option<VecDeque<String>>,
    /// The status with which the machine exits, once it is known.
    pub(crate) exit_status: Option<i32>,
    is_powered_off: bool,
    pub(crate) syscall_count: u64,
}

/// The console behind the guest's standard streams.
pub(crate) const CONSOLE: ConsoleId = ConsoleId::Uart;
const MAX_TRACE_LINES: usize = 1 << 16;

impl Libos {
    /// Builds the file system. No program is loaded until [`Libos::start`].
    ///
    /// Fails if a root image or an archive of host files cannot be loaded, or if a mount cannot be attached. Panics
    /// if there is no container, or too many.
    pub fn new(config: LibosConfig) -> Result<Self, crate::fs::image::RootImageError> {
        assert!(
            (1..=crate::container::MAX_CONTAINERS).contains(&config.containers.len()),
            "invalid number of containers"
        );
        let sysctls = Sysctls::new(&config);
        let vfs = Vfs::new(&config, &system_files(&config))?;
        let mut random = ChaChaRng::new(&config.seed);
        Ok(Self {
            now: VirtTime(0),
            tasks: IdMap::default(),
            processes: ProcessTable::default(),
            sharing: Sharing::default(),
            spaces: IdMap::default(),
            run_queue: RunQueue::default(),
            current: None,
            cpus: Cpus::new(config.cpus),
            scheduler: Scheduler::default(),
            quantum_start: VirtTime(0),
            containers: Containers::new(config.containers.len()),
            next_space: 1,
            object_usage: ObjectUsage::default(),
            objects: BTreeMap::new(),
            wait_queues: WaitQueues::default(),
            alarms: AlarmQueue::default(),
            disks: Disks::new(&config),
            block_statistics: BlockStatistics::new(&config.volumes),
            vfs,
            files: OpenFiles::default(),
            locks: Locks::default(),
            aio: Default::default(),
            pipes: Table::default(),
            sockets: Sockets::new(config.net.as_ref(), &sysctls, &config.seed),
            epolls: Epolls::default(),
            inotify: Inotify::default(),
            timers: Timers::default(),
            eventfds: Table::default(),
            memory: MemoryState::default(),
            libraries: LibraryAddresses::default(),
            usage: Usage::default(),
            uncharged_io: IoCounts::default(),
            load: LoadAverage::default(),
            hostname: config.hostname.clone(),
            domain_name: sysctls.domain_name.clone(),
            boot_id: random_uuid(&mut random),
            cpu_info: String::new(),
            sysctls,
            terminals: crate::tty::console::initial_terminals(&config.containers),
            unfinished_line: None,
            semaphores: Semaphores::default(),
            exec_agent: ExecAgent::new(config.log_bytes as usize, &config.containers),
            orbit_input: VecDeque::new(),
            shm_segments: Segments::default(),
            segment_ids: BTreeMap::new(),
            random,
            message_queues: MessageQueues::default(),
            posix_queues: PosixQueues::default(),
            outputs: VecDeque::new(),
            report: UnsupportedReport::default(),
            limit_counts: LimitCounts::default(),
            kernel_log: VecDeque::new(),
            trace: None,
            exit_status: None,
            is_powered_off: false,
            syscall_count: 0,
            config,
        })
    }

    /// Completes a state that was deserialized, which lacks everything that points into a program. `root` must have the
    /// original content, and `cpuid` is as for [`Libos::describe_cpu`].
    pub fn finish_import(&mut self, root: crate::RootImage, cpuid: impl Fn(u32, u32) -> [u32; 4]) {
        self.config.root = root.clone();
        self.vfs.image = root;
        let mut files = system_files(&self.config);
        files.extend(all_cache_files(self.config.cpus, cpuid));
        self.restore_inodes(files);
    }

    /// Executes the running task's syscall.
    pub fn syscall(&mut self, regs: &mut Regs, backend: &mut dyn Backend) -> NextAction {
        self.syscall_count += 1;
        self.advance_time(backend);
        let Some(mut ctx) = SyscallContext::new(self, regs, backend) else { return self.schedule(regs, backend) };
        let number = ctx.regs.syscall_number();
        let args = ctx.regs.arguments();
        let task = ctx.task();
        task.progress = Default::default();
        let denial = if matches!(task.seccomp, Seccomp::Disabled) { None } else { ctx.check_seccomp(number, args) };
        let result = denial.unwrap_or_else(|| ctx.execute(number, args));
        if let Ok(value) = result
            && !ctx.has_signal()
        {
            ctx.regs.set_result(value);
            return NextAction::Return;
        }
        self.finish_syscall(result, (number, args), regs, backend);
        self.schedule(regs, backend)
    }

    /// Handles a fault of the running task: grows its stack, pages a file in, or delivers a signal.
    pub fn fault(&mut self, mut fault: Fault, regs: &mut Regs, backend: &mut dyn Backend) -> NextAction {
        self.advance_time(backend);
        let process = self.current.and_then(|id| self.processes.get(&self.process_of(id.0)));
        if let (FaultKind::Page(access), Some(process)) = (fault.kind, process) {
            let space = process.space;
            if self.grow_down(space, fault.addr, process.limits.soft(RLIMIT_STACK), backend) {
                return self.schedule(regs, backend);
            }
            match self.page_in_after_fault(space, fault.addr, access, backend) {
                None => {}
                Some(Ok(())) => return self.schedule(regs, backend),
                Some(Err(Errno::WAIT_FOR_DISK)) => return self.wait_for_page(regs, backend),
                Some(Err(_)) => fault.kind = FaultKind::BeyondEof,
            }
        }
        let mapped = if matches!(fault.kind, FaultKind::Page(_)) { self.mapped_at(fault.addr) } else { None };
        if mapped == Some(Backing::BeyondEof) {
            fault.kind = FaultKind::BeyondEof;
        }
        if let Some(id) = self.current {
            signal::force_signal(self, id, SigInfo::from_fault(fault, mapped.is_some()));
        }
        self.schedule(regs, backend)
    }

    /// Blocks the running task until the page cache has changed. It then repeats the instruction that has faulted.
    fn wait_for_page(&mut self, regs: &mut Regs, backend: &mut dyn Backend) -> NextAction {
        if let Some(mut ctx) = SyscallContext::new(self, regs, backend)
            && !ctx.has_signal()
        {
            let key = ctx.os.disks.take_wait_key();
            ctx.enqueue_waiter(key);
            self.deschedule(regs, TaskState::Blocked);
        }
        self.issue_requests();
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
        if self.may_run() && self.containers.needs_poll() {
            self.poll_containers(backend);
        }
        if self.may_run() {
            self.spawn_pending_execs(backend);
        }
        if !self.run_queue.is_empty() {
            self.deschedule(regs, TaskState::Ready);
        }
        self.schedule(regs, backend)
    }

    /// Fires due alarms and delivers signals, after an instruction that the backend has emulated. With `yields`, other
    /// runnable tasks run first.
    pub fn poll(&mut self, yields: bool, regs: &mut Regs, backend: &mut dyn Backend) -> NextAction {
        if yields {
            return self.tick(regs, backend);
        }
        self.advance_time(backend);
        self.schedule(regs, backend)
    }

    /// Returns when the next alarm is due and [`Libos::tick`] must be called.
    #[must_use]
    pub fn wake_time(&self) -> Option<VirtTime> {
        if self.exit_status.is_none() { self.alarms.next_deadline() } else { None }
    }

    /// Returns whether another task is runnable, or a request or a disk completion awaits the next syscall or tick.
    #[must_use]
    pub fn has_pending_work(&self) -> bool {
        let has_work = !self.run_queue.is_empty() || self.exec_agent.has_pending_exec() || self.containers.needs_poll();
        self.disks.needs_poll() || self.aio.has_woken_polls() || has_work && self.may_run()
    }

    /// Returns whether the machine has booted and is not exiting.
    fn may_run(&self) -> bool {
        self.exit_status.is_none() && !self.disks.is_loading() && !self.containers.is_waiting_for_network()
    }

    /// Applies an external input at virtual time `now`. A disk completion needs [`Libos::complete_disk_request`].
    pub fn apply(&mut self, input: &Input, now: VirtTime) {
        self.now = self.now.max(now);
        match input {
            Input::Packet { frame, .. } => self.receive_frame(frame),
            Input::Frames { frames, .. } => {
                for frame in frames.iter() {
                    self.receive_frame(frame.bytes);
                }
            }
            Input::Console { console: AGENT_CONSOLE, bytes } => self.handle_agent_input(bytes),
            Input::Console { console: ORBIT_CONSOLE, bytes } => self.push_orbit_input(bytes),
            Input::Console { bytes, .. } => self.push_console_input(bytes),
            Input::PowerButton if self.config.containers[0].name.is_empty() => {
                self.signal_container(0, signal::SIGTERM)
            }
            Input::PowerButton => self.shut_containers_down(None),
            Input::Entropy { bytes, .. } => self.reseed(bytes),
            Input::LinkUp { .. } => self.handle_link_up(),
            Input::Clock { .. } | Input::DiskDone { .. } | Input::ControlEvent { .. } => {}
        }
    }

    /// Makes a copy of a machine differ from the others: replaces the random seed and the boot ID. The library OS never
    /// asks for entropy, so this is the only use of that input.
    fn reseed(&mut self, seed: &[u8]) {
        if let Ok(seed) = seed.try_into() {
            self.random = ChaChaRng::new(seed);
            self.boot_id = random_uuid(&mut self.random);
            self.reseed_network(seed);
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

    /// Returns an upper bound on the memory that holds data of volumes: the page cache, and the mapped files.
    #[must_use]
    pub fn cache_bytes(&self) -> u64 {
        self.disks.cache.bytes() + self.paged_bytes() + self.disks.paging.pinned_bytes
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

    /// Returns how often the guest has reached each limit.
    #[must_use]
    pub fn limit_counts(&self) -> &LimitCounts {
        &self.limit_counts
    }

    /// Counts that the guest has reached a limit of the backend.
    pub fn record_limit(&mut self, kind: LimitKind) {
        self.limit_counts.record(kind);
    }

    /// Returns the number of threads in all processes.
    #[must_use]
    pub fn thread_count(&self) -> usize {
        self.tasks.len()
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

    /// Returns the next byte of that stream, without allocating.
    #[inline]
    pub fn random_byte(&mut self) -> u8 {
        let mut byte = [0];
        self.random.fill(&mut byte);
        byte[0]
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
        if self.load.is_due(self.now) {
            self.load.update(self.now, self.runnable_count());
        }
        while let Some(alarm) = self.alarms.take_due(self.now) {
            self.fire_alarm(alarm);
        }
        if !self.vfs.volumes.is_empty() {
            self.arm_writeback_timer();
            if self.disks.needs_poll() {
                self.poll_disks(backend);
            }
        }
        self.complete_aio_polls(backend);
    }

    /// Returns the number of tasks that have a CPU or wait for one.
    pub(crate) fn runnable_count(&self) -> usize {
        self.run_queue.len() + self.running_tasks().count()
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
            Alarm::Timer(id) => self.handle_timer_alarm(id),
            Alarm::Net => self.handle_network_alarm(),
            Alarm::Tcp(id) => self.handle_tcp_alarm(id),
            Alarm::Pacing(id) => self.end_pacing_pause(id),
            Alarm::Containers => self.containers.handle_alarm(),
            Alarm::Writeback => self.fire_writeback_timer(),
        }
    }

    /// Makes a blocked task runnable, so that its syscall is retried. Interrupts one that runs on another CPU.
    pub(crate) fn wake_task(&mut self, id: TaskId) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        if task.state == TaskState::Running {
            self.cpus.interrupt_task(id);
        }
        if task.state != TaskState::Blocked {
            return;
        }
        task.state = TaskState::Ready;
        self.leave_wait_queues(id);
        self.run_queue.push_back(id);
    }

    /// Removes a task from all wait queues, cancels its timeout, and passes on its exclusive wake-up.
    pub(crate) fn leave_wait_queues(&mut self, id: TaskId) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        for entry in task.wait_entries.drain(..) {
            self.wait_queues.remove(entry);
            if matches!(entry.0, WaitKey::Semaphore { .. }) {
                self.semaphores.forget_waiter(id);
            }
        }
        if let Some(alarm) = task.alarm.take() {
            self.alarms.cancel(alarm);
        }
        if task.wakeup.is_some() {
            self.abandon_wakeup(id);
        }
    }

    /// Wakes the waiters of `key` in all modes.
    pub(crate) fn wake_all(&mut self, key: WaitKey) {
        for id in self.wait_queues.take(key, u32::MAX, usize::MAX) {
            if let Some(task) = self.tasks.get_mut(&id) {
                task.progress.is_woken = true;
            }
            self.wake_task(id);
        }
    }

    /// Saves the running task's registers, gives it `state`, and leaves no task running.
    pub(crate) fn deschedule(&mut self, regs: &Regs, state: TaskState) {
        let is_ready = state == TaskState::Ready;
        self.charge(Usage {
            voluntary_switches: (!is_ready).into(),
            involuntary_switches: is_ready.into(),
            ..Usage::default()
        });
        if let Some(task) = self.current.take().and_then(|id| self.tasks.get_mut(&id)) {
            task.regs = *regs;
            task.state = state;
            self.scheduler.end_quantum(task, self.now);
            if is_ready {
                self.run_queue.push_preempted(task.id, task.runtime.is_cpu_bound());
            }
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
        match result {
            Ok(value) => regs.set_result(value),
            Err(SyscallExit::Error(errno)) => regs.set_result(u64::from(errno.0).wrapping_neg()),
            // `dispatch` has replaced the latter.
            Err(SyscallExit::NoReturn | SyscallExit::WaitForDisk) => {}
            Err(SyscallExit::Yield) => {
                regs.set_result(0);
                self.deschedule(regs, TaskState::Ready);
            }
            Err(SyscallExit::Block(restart)) => {
                if !ctx.interrupt_wait(restart) {
                    ctx.task().blocked_syscall = Some((number, args));
                    self.deschedule(regs, TaskState::Blocked);
                }
            }
        }
    }

    /// Powers off after the containers have exited, once all volumes are flushed.
    fn shut_down(&mut self, mut status: i32, backend: &mut dyn Backend) -> NextAction {
        if !self.close_disks(backend) {
            return NextAction::Blocked;
        }
        if !core::mem::replace(&mut self.is_powered_off, true) {
            self.report_lost_changes();
            status = self.exit_status.unwrap_or(status);
            self.outputs.push_back(Output::PowerOff { status });
        }
        NextAction::Exit { status }
    }

    /// Delivers pending signals and resumes the running task, or picks the next runnable one.
    pub(crate) fn schedule(&mut self, regs: &mut Regs, backend: &mut dyn Backend) -> NextAction {
        loop {
            self.cpus.acknowledge_interrupt();
            if let Some(status) = self.exit_status {
                return self.shut_down(status, backend);
            }
            if self.is_current_detached() {
                return NextAction::Switch;
            }
            if let Some(mut ctx) = SyscallContext::new(self, regs, backend) {
                ctx.deliver_signals();
                let affinity = self.current.and_then(|id| self.tasks.get(&id)).map(|task| task.scheduling.affinity);
                if affinity.is_some_and(|cpus| cpus & self.cpus.selected_mask() == 0) {
                    self.deschedule(regs, TaskState::Ready);
                } else if self.current.is_some() && self.exit_status.is_none() {
                    return NextAction::Switch;
                }
                continue;
            }
            if self.disks.is_loading() || self.memory_request().is_some() {
                return NextAction::Blocked;
            }
            if self.containers.needs_poll() {
                self.poll_containers(backend);
                continue;
            }
            let Some(id) = self.pop_runnable() else { return NextAction::Blocked };
            let Some(task) = self.tasks.get_mut(&id).filter(|task| task.state == TaskState::Ready) else {
                continue;
            };
            // The task was woken while its process is stopped.
            if self.processes.get(&task.process).is_some_and(|process| process.is_stopped) {
                task.state = TaskState::Stopped;
                self.abandon_wakeup(id);
                continue;
            }
            let space = self.processes.get(&task.process).map_or(AddressSpaceId(0), |process| process.space);
            if self.scheduler.park(id, space) {
                self.abandon_wakeup(id);
                continue;
            }
            task.state = TaskState::Running;
            task.scheduling.last_cpu = self.cpus.selected.unwrap_or(0);
            *regs = task.regs;
            let call = task.blocked_syscall.take();
            self.scheduler.start_quantum(task.runtime, self.now);
            let pid = task.process;
            self.current = Some(id);
            self.quantum_start = self.now;
            self.resume_cpu_timers(pid);
            backend.switch(id, space);
            let Some((number, args)) = call else { continue };
            let result = match SyscallContext::new(self, regs, backend) {
                Some(mut ctx) => ctx.execute(number, args),
                None => continue,
            };
            self.finish_wakeup(id);
            self.finish_syscall(result, (number, args), regs, backend);
        }
    }
}

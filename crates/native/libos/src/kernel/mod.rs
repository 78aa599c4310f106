//! The entry points that a backend calls, and the operations that span subsystems.
//!
//! One task at a time is in the library OS. A blocked task keeps its syscall number and arguments. When the task wakes,
//! the syscall runs again from the start and either completes or blocks again. Each syscall is
//! therefore one function, with no suspended stack.

pub(crate) mod aio;
mod events;
pub(crate) mod exec_sessions;
mod exit;
mod files;
mod host;
mod start;
pub(crate) mod system;

use crate::abi::{Errno, Regs};
use crate::backend::{Backend, Fault, FaultKind};
use crate::config::{LibosConfig, ORBIT_CONSOLE};
use crate::context::Context;
use crate::diagnostics::Diagnostics;
use crate::exec_agent::AGENT_CONSOLE;
use crate::fs::FileSystem;
use crate::fs::image::RootImageError;
use crate::ipc::Ipc;
use crate::kernel::aio::AioContexts;
use crate::kernel::exec_sessions::ExecAgent;
use crate::kernel::system::System;
use crate::mm::Memory;
use crate::net::Network;
use crate::procfs::{all_cache_files, system_entries, system_files};
use crate::supervisor::Containers;
use crate::syscall::context::{SyscallContext, SyscallExit};
use crate::task::Tasks;
use crate::task::scheduler::Dispatch;
use crate::task::seccomp::Seccomp;
use crate::task::signal::{self, SigInfo};
use crate::task::thread::TaskState;
use crate::timers::Timers;
use crate::tty::Terminals;
use crate::vma::Backing;
use crate::wait_queue::Alarm;
use linux_raw_sys::general::RLIMIT_STACK;
use pollux_types::{Input, Output, VirtTime};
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
///
/// Each subsystem owns its state, and may use those before it here. `Libos` itself has the entry points, and the operations
/// that span subsystems.
#[derive(Serialize, Deserialize)]
pub struct Libos {
    pub(crate) context: Context,
    pub(crate) tasks: Tasks,
    pub(crate) timers: Timers,
    pub(crate) fs: FileSystem,
    pub(crate) memory: Memory,
    pub(crate) ipc: Ipc,
    pub(crate) terminals: Terminals,
    pub(crate) network: Network,
    pub(crate) containers: Containers,
    pub(crate) aio: AioContexts,
    pub(crate) exec_agent: ExecAgent,
    pub(crate) system: System,
    pub(crate) diagnostics: Diagnostics,
}

impl Libos {
    /// Builds the file system. No program is loaded until [`Libos::start`].
    ///
    /// Fails if a root image or an archive of host files cannot be loaded, or if a mount cannot be attached. Panics
    /// if there is no container, or too many.
    pub fn new(config: LibosConfig) -> Result<Self, RootImageError> {
        let count = config.containers.len();
        assert!((1..=crate::container::MAX_CONTAINERS).contains(&count), "invalid number of containers");
        let context = Context::new(config);
        let config = &context.config;
        let files = system_files(config);
        Ok(Self {
            tasks: Tasks::new(config.cpus),
            timers: Timers::default(),
            fs: FileSystem::new(config, &system_entries(&files))?,
            memory: Memory::default(),
            ipc: Ipc::default(),
            terminals: Terminals::new(&config.containers),
            network: Network::new(config.net.as_ref(), &context.sysctls, &config.seed),
            containers: Containers::new(count),
            aio: AioContexts::default(),
            exec_agent: ExecAgent::new(config.log_bytes as usize, &config.containers),
            system: System::new(&context, files),
            diagnostics: Diagnostics::default(),
            context,
        })
    }

    /// Completes a state that was deserialized, which lacks everything that points into a program. `root` must have the
    /// original content, and `cpuid` is as for [`Libos::describe_cpu`].
    pub fn finish_import(&mut self, root: crate::RootImage, cpuid: impl Fn(u32, u32) -> [u32; 4]) {
        self.context.config.root = root.clone();
        self.fs.set_root_image(root);
        self.system.add_files(system_files(&self.context.config));
        self.system.add_files(all_cache_files(self.context.config.cpus, cpuid));
    }

    /// Executes the running task's syscall.
    pub fn syscall(&mut self, regs: &mut Regs, backend: &mut dyn Backend) -> NextAction {
        debug_assert!(!self.context.has_events(), "each entry point handles its events");
        self.context.syscall_count += 1;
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
        let process = self.tasks.current_task().and_then(|id| self.tasks.process(self.tasks.process_of(id.0)));
        if let (FaultKind::Page(access), Some(process)) = (fault.kind, process) {
            let space = process.space;
            if self.memory.grow_down(
                &mut self.context,
                &mut self.fs,
                space,
                fault.addr,
                process.limits.soft(RLIMIT_STACK),
                backend,
            ) {
                return self.schedule(regs, backend);
            }
            match self.memory.page_in_after_fault(&self.tasks, &mut self.fs, space, fault.addr, access, backend) {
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
        if let Some(id) = self.tasks.current_task() {
            self.tasks.force_signal(id, SigInfo::from_fault(fault, mapped.is_some()));
        }
        self.schedule(regs, backend)
    }

    /// Blocks the running task until the page cache has changed. It then repeats the instruction that has faulted.
    fn wait_for_page(&mut self, regs: &mut Regs, backend: &mut dyn Backend) -> NextAction {
        if let Some(mut ctx) = SyscallContext::new(self, regs, backend)
            && !ctx.has_signal()
        {
            let key = ctx.os.fs.take_disk_wait_key();
            ctx.enqueue_waiter(key);
            self.tasks.deschedule(&self.context, regs, TaskState::Blocked);
        }
        self.fs.issue_requests(&mut self.context);
        self.schedule(regs, backend)
    }

    /// Returns the backing of the running task's mapping at `addr`.
    fn mapped_at(&self, addr: u64) -> Option<Backing> {
        let process = self.tasks.current_task().and_then(|id| self.tasks.task(id)).map(|task| task.process);
        let space = process.and_then(|pid| self.tasks.process(pid)).and_then(|p| self.memory.space(p.space));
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
        self.handle_events();
        if self.tasks.has_runnable() {
            self.tasks.deschedule(&self.context, regs, TaskState::Ready);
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
        if self.containers.exit_status().is_none() { self.context.alarms.next_deadline() } else { None }
    }

    /// Returns whether another task is runnable, or a request or a disk completion awaits the next syscall or tick.
    #[must_use]
    pub fn has_pending_work(&self) -> bool {
        let has_work = self.tasks.has_runnable() || self.exec_agent.has_pending_exec() || self.containers.needs_poll();
        self.fs.disks_need_poll() || self.aio.has_woken_polls() || (has_work && self.may_run())
    }

    /// Returns whether the machine has booted and is not exiting.
    fn may_run(&self) -> bool {
        self.containers.exit_status().is_none()
            && !self.fs.is_loading_volumes()
            && !self.containers.is_waiting_for_network()
    }

    /// Applies an external input at virtual time `now`. A disk completion needs [`Libos::complete_disk_request`].
    pub fn apply(&mut self, input: &Input, now: VirtTime) {
        self.context.now = self.context.now.max(now);
        match input {
            Input::Packet { frame, .. } => self.handle_frame(frame),
            Input::Frames { frames, .. } => {
                for frame in frames.iter() {
                    self.handle_frame(frame.bytes);
                }
            }
            Input::Console { console: AGENT_CONSOLE, bytes } => self.handle_agent_input(bytes),
            Input::Console { console: ORBIT_CONSOLE, bytes } => self.fs.push_orbit_input(&mut self.context, bytes),
            Input::Console { bytes, .. } => {
                self.terminals.push_console_input(&mut self.context, &mut self.tasks, bytes)
            }
            Input::PowerButton if self.context.config.containers[0].name.is_empty() => {
                self.containers.signal_container(&mut self.context, &mut self.tasks, 0, signal::SIGTERM)
            }
            Input::PowerButton => self.containers.shut_containers_down(&mut self.context, &mut self.tasks, None),
            Input::Entropy { bytes, .. } => self.reseed(bytes),
            Input::LinkUp { .. } => self.network.handle_link_up(&mut self.context),
            Input::Clock { .. } | Input::DiskDone { .. } | Input::ControlEvent { .. } => {}
        }
        self.handle_events();
    }

    /// Makes a copy of a machine differ from the others: replaces the random seed and the boot ID. The library OS never
    /// asks for entropy, so this is the only use of that input.
    fn reseed(&mut self, seed: &[u8]) {
        if let Ok(seed) = seed.try_into() {
            self.system.reseed(seed);
            self.network.reseed_network(seed);
        }
    }

    /// Takes the oldest queued output.
    pub fn take_output(&mut self) -> Option<Output> {
        debug_assert!(!self.context.has_events(), "each entry point handles its events");
        self.context.outputs.pop_front()
    }

    /// Returns whether an output is queued.
    #[must_use]
    pub fn has_output(&self) -> bool {
        !self.context.outputs.is_empty()
    }

    /// Updates the time, fires due alarms and runs pending disk work.
    fn advance_time(&mut self, backend: &mut dyn Backend) {
        self.context.now = self.context.now.max(backend.now());
        self.tasks.update_load(&self.context);
        while let Some(alarm) = self.context.alarms.take_due(self.context.now) {
            self.fire_alarm(alarm);
            self.handle_events();
        }
        if self.fs.has_disks() {
            self.fs.arm_writeback_timer(&mut self.context);
            if self.fs.disks_need_poll() {
                self.fs.poll_disks(&mut self.context, backend);
                self.complete_durable_requests(backend);
            }
        }
        self.complete_aio_polls(backend);
    }

    fn fire_alarm(&mut self, alarm: Alarm) {
        match alarm {
            Alarm::Task(id) => self.tasks.time_out(&mut self.context, id),
            Alarm::Timer(id) => self.timers.handle_timer_alarm(&mut self.context, &mut self.tasks, id),
            Alarm::Net => self.network.handle_network_alarm(&mut self.context),
            Alarm::Tcp(id) => self.network.handle_tcp_alarm(&mut self.context, id),
            Alarm::Pacing(id) => self.network.end_pacing_pause(&mut self.context, id),
            Alarm::Containers => self.containers.handle_alarm(),
            Alarm::Writeback => self.fs.fire_writeback_timer(),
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
                self.tasks.deschedule(&self.context, regs, TaskState::Ready);
            }
            Err(SyscallExit::Block(restart)) => {
                if !ctx.interrupt_wait(restart) {
                    ctx.task().blocked_syscall = Some((number, args));
                    self.tasks.deschedule(&self.context, regs, TaskState::Blocked);
                }
            }
        }
    }

    /// Powers off after the containers have exited, once all volumes are flushed.
    fn shut_down(&mut self, mut status: i32, backend: &mut dyn Backend) -> NextAction {
        let is_flushed = self.fs.close_disks(&mut self.context, backend);
        self.complete_durable_requests(backend);
        self.handle_events();
        if !is_flushed {
            return NextAction::Blocked;
        }
        if self.containers.mark_powered_off() {
            self.fs.report_lost_changes(&mut self.context);
            self.handle_events();
            status = self.containers.exit_status().unwrap_or(status);
            self.context.outputs.push_back(Output::PowerOff { status });
        }
        NextAction::Exit { status }
    }

    /// Delivers pending signals and resumes the running task, or picks the next runnable one.
    pub(crate) fn schedule(&mut self, regs: &mut Regs, backend: &mut dyn Backend) -> NextAction {
        loop {
            self.handle_events();
            self.tasks.acknowledge_interrupt();
            if let Some(status) = self.containers.exit_status() {
                return self.shut_down(status, backend);
            }
            if self.tasks.is_current_detached() {
                return NextAction::Switch;
            }
            if let Some(mut ctx) = SyscallContext::new(self, regs, backend) {
                ctx.deliver_signals();
                self.handle_events();
                if self.tasks.must_migrate() {
                    self.tasks.deschedule(&self.context, regs, TaskState::Ready);
                } else if self.tasks.current_task().is_some() && self.containers.exit_status().is_none() {
                    return NextAction::Switch;
                }
                continue;
            }
            if self.fs.is_loading_volumes() || self.memory.memory_request().is_some() {
                return NextAction::Blocked;
            }
            if self.containers.needs_poll() {
                self.poll_containers(backend);
                continue;
            }
            let (id, space) = match self.tasks.dispatch_next(&mut self.context) {
                Dispatch::Idle => return NextAction::Blocked,
                Dispatch::Skipped => continue,
                Dispatch::Started { id, space } => (id, space),
            };
            let task = self.tasks.task_mut(id).expect("the running task exists");
            *regs = task.regs;
            let call = task.blocked_syscall.take();
            let pid = task.process;
            self.timers.resume_cpu_timers(&mut self.context, &self.tasks, pid);
            backend.switch(id, space);
            let Some((number, args)) = call else { continue };
            let result = match SyscallContext::new(self, regs, backend) {
                Some(mut ctx) => ctx.execute(number, args),
                None => continue,
            };
            self.tasks.finish_wakeup(&mut self.context, id);
            self.handle_events();
            self.finish_syscall(result, (number, args), regs, backend);
        }
    }

    fn handle_frame(&mut self, frame: &[u8]) {
        self.network.receive_frame(&mut self.context, frame);
        self.handle_events();
        if self.tasks.runnable_count() == 0 {
            self.network.send_urgent_acks(&mut self.context);
        }
    }
}

//! Starts the first process of each container.
//!
//! The process loads its program in a pseudo-syscall, which can wait for a volume like any other.

use crate::abi::{Errno, Regs};
use crate::backend::{AddressSpaceId, Backend, TaskId};
use crate::container::{RestartPolicy, StartFailure};
use crate::credentials::Credentials;
use crate::exec_agent::ExecSpec;
use crate::fs::file::{FileKind, O_RDWR};
use crate::fs::vfs::Device;
use crate::ids::{TerminalEnd, container_of, first_pid};
use crate::kernel::{Libos, NextAction};
use crate::node::Node;
use crate::supervisor::Start;
use crate::syscall::START_PSEUDO_SYSCALL;
use crate::syscall::context::SyscallContext;
use crate::task::descriptors::Fd;
use crate::task::limits::Limits;
use crate::task::process::Process;
use crate::task::start_error::StartError;
use crate::task::thread::Task;
use crate::tty::console::console_end;
use alloc::string::ToString;
use alloc::sync::Arc;
use alloc::vec::Vec;

/// The exit status of a container whose mounts or first process cannot be created, as with `docker run`.
const EXIT_CANNOT_CREATE: i32 = 125;

impl Libos {
    /// Starts the containers that wait for nothing. Call it once, before any other entry point.
    ///
    /// # Errors
    ///
    /// Fails if a container's program cannot start, unless that depends on a volume or the container has a restart
    /// policy. Such a container reports the error on its console later, and exits with status 126 or 127.
    pub fn start(&mut self, regs: &mut Regs, backend: &mut dyn Backend) -> Result<NextAction, StartError> {
        for container in 0..self.context.config.containers.len() {
            match self.check_first_program(container, regs, backend) {
                Ok(()) | Err(Errno::WAIT_FOR_DISK) => {}
                Err(_) if self.context.config.containers[container].restart != RestartPolicy::No => {}
                Err(errno) => return Err(StartError::of_container(&self.context.config.containers[container], errno)),
            }
        }
        self.network.start_network(&mut self.context);
        if self.network.routes().is_some_and(|routes| routes.v4.is_none()) {
            self.containers.wait_for_network(&mut self.context);
        }
        match (self.schedule(regs, backend), self.context.config.containers.first()) {
            (NextAction::Exit { .. }, Some(first)) => Err(StartError::of_container(first, Errno::ENOMEM)),
            (next, _) => Ok(next),
        }
    }

    /// Looks up a container's user and program in a process that has no memory and is then removed.
    fn check_first_program(
        &mut self,
        container: usize,
        regs: &mut Regs,
        backend: &mut dyn Backend,
    ) -> Result<(), Errno> {
        let pid = first_pid(container);
        self.add_process(pid, AddressSpaceId(0), self.fs.vfs().mounts.root_of(container), root_credentials(), None);
        self.tasks.impersonate(TaskId(pid));
        let result =
            SyscallContext::new(self, regs, backend).ok_or(Errno::ESRCH).and_then(|mut ctx| ctx.check_first_program());
        self.tasks.take_task(&mut self.context, TaskId(pid));
        if let Some(process) = self.tasks.remove_process(pid) {
            self.fs.release_node(process.cwd);
        }
        result
    }

    /// Adds a process without a parent, with the root and the limits of its container. With `pseudo_syscall`, its thread
    /// becomes runnable and executes that first.
    pub(crate) fn add_process(
        &mut self,
        pid: u32,
        space: AddressSpaceId,
        cwd: Node,
        credentials: Arc<Credentials>,
        pseudo_syscall: Option<u64>,
    ) {
        let container = container_of(pid);
        let id = TaskId(pid);
        let mut process = Process::new(pid, space, cwd, credentials.clone(), self.context.now.0);
        process.root = self.fs.vfs().mounts.root_of(container);
        process.limits = Limits::with(&self.context.config.containers[container].limits);

        self.fs.acquire_node(cwd);
        self.tasks.insert_process(process);
        let blocked_syscall = pseudo_syscall.map(|number| (number, [0; 6]));
        self.tasks.insert_task(Task { blocked_syscall, ..Task::new(id, pid, Regs::default(), credentials) });
        if pseudo_syscall.is_some() {
            self.timers.apply_cpu_limit(&mut self.context, &mut self.tasks, pid);
        }
    }

    /// Starts and stops containers. The volumes must be loaded.
    pub(crate) fn poll_containers(&mut self, backend: &mut dyn Backend) {
        if self.containers.mark_volumes_attached() {
            for container in 0..self.context.config.containers.len() {
                if let Err(error) = self.fs.attach_volumes(&self.context, container) {
                    self.context.write_notice(Some(container), &error.to_string());
                    self.containers.abort(EXIT_CANNOT_CREATE);
                    return;
                }
            }
        }
        for start in self.containers.advance_containers(&mut self.context, &mut self.tasks) {
            match start {
                Start::Container(container) => self.start_container(container, backend),
                Start::Hook { container, kind, args } => {
                    let pid = self.spawn_hook(container, args, backend);
                    self.containers.mark_hook_spawned(&mut self.context, &mut self.tasks, container, kind, pid);
                }
            }
        }
    }

    fn start_container(&mut self, container: usize, backend: &mut dyn Backend) {
        if self.containers.has_run_before(container) {
            self.fs.clear_tmpfs(&mut self.context, container, backend);
        }
        self.containers.mark_container_started(&self.context, container);
        if let Err(errno) = self.spawn_first_process(container, backend) {
            let error = StartError::of_container(&self.context.config.containers[container], errno);
            self.context.write_notice(Some(container), &error.to_string());
            self.containers.mark_start_failed(container, StartFailure::Program(errno));
            self.containers.mark_container_exited(&self.context, container, EXIT_CANNOT_CREATE);
        }
    }

    fn spawn_first_process(&mut self, container: usize, backend: &mut dyn Backend) -> Result<(), Errno> {
        let pid = first_pid(container);
        let path = b"/dev/console";
        let node = self.fs.vfs().find(container, path).ok();
        let end = console_end(container);
        // A terminal does not tell standard error from standard output.
        let error_end = TerminalEnd { is_stderr: !self.context.config.containers[container].is_terminal, ..end };
        let open = |os: &mut Self, end| {
            os.fs.open_file(&mut os.context, &os.tasks, FileKind::Terminal(end), O_RDWR, node, path.to_vec())
        };
        let file = open(self, end)?;
        let error_file = open(self, error_end).inspect_err(|_| self.close_file(file))?;
        let space = self.memory.create_space(&mut self.fs, None, backend).inspect_err(|_| {
            self.close_file(file);
            self.close_file(error_file);
        })?;
        let root = self.fs.vfs().mounts.root_of(container);
        self.add_process(pid, space, root, root_credentials(), Some(START_PSEUDO_SYSCALL));
        if let Some(process) = self.tasks.process_mut(pid) {
            process.fds = [file, file, error_file].into_iter().map(|file| Fd { file, close_on_exec: false }).collect();
            self.fs.hold_file(file);
        }
        self.terminals.attach_console(&self.context, container);
        Ok(())
    }

    /// Creates a process whose standard streams are `/dev/null`, and returns its PID.
    fn spawn_hook(&mut self, container: usize, args: Vec<Vec<u8>>, backend: &mut dyn Backend) -> Result<u32, Errno> {
        let path = b"/dev/null";
        // The stream also works if the container has removed the file.
        let node = self.fs.vfs().find(container, path).ok();
        let file = self.fs.open_file(
            &mut self.context,
            &self.tasks,
            FileKind::Device(Device::Null),
            O_RDWR,
            node,
            path.to_vec(),
        )?;
        let spec = ExecSpec { container, args, ..ExecSpec::default() };
        let pid = self.spawn_agent_process(spec, false, backend).inspect_err(|_| self.close_file(file))?;
        if let Some(process) = self.tasks.process_mut(pid) {
            process.fds = [Fd { file, close_on_exec: false }; 3].into_iter().collect();
            self.fs.hold_file(file);
            self.fs.hold_file(file);
        }
        Ok(pid)
    }
}

fn root_credentials() -> Arc<Credentials> {
    Arc::new(Credentials::new(0, 0, Vec::new()))
}

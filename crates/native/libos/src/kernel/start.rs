//! Starts the first process of each container.
//!
//! The process loads its program in a pseudo-syscall, which can wait for a volume like any other.

use crate::abi::{Errno, Regs};
use crate::backend::{AddressSpaceId, Backend, TaskId};
use crate::container::{RestartPolicy, StartFailure};
use crate::credentials::Credentials;
use crate::fs::file::{FileKind, O_RDWR};
use crate::ids::{TerminalEnd, container_of, first_pid};
use crate::kernel::{Libos, NextAction};
use crate::node::Node;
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
        for container in 0..self.config.containers.len() {
            match self.check_first_program(container, regs, backend) {
                Ok(()) | Err(Errno::WAIT_FOR_DISK) => {}
                Err(_) if self.config.containers[container].restart != RestartPolicy::No => {}
                Err(errno) => return Err(StartError::of_container(&self.config.containers[container], errno)),
            }
        }
        self.start_network();
        if self.routes().is_some_and(|routes| routes.v4.is_none()) {
            self.wait_for_network();
        }
        match (self.schedule(regs, backend), self.config.containers.first()) {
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
        self.add_process(pid, AddressSpaceId(0), self.vfs.mounts.root_of(container), root_credentials(), None);
        self.current = Some(TaskId(pid));
        let result =
            SyscallContext::new(self, regs, backend).ok_or(Errno::ESRCH).and_then(|mut ctx| ctx.check_first_program());
        self.current = None;
        self.tasks.remove(&TaskId(pid));
        if let Some(process) = self.processes.remove(&pid) {
            self.vfs.release(process.cwd);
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
        let mut process = Process::new(pid, space, cwd, credentials.clone(), self.now.0);
        process.root = self.vfs.mounts.root_of(container);
        process.limits = Limits::with(&self.config.containers[container].limits);
        process.tasks.insert(id);
        self.vfs.acquire(cwd);
        self.processes.insert(process);
        let blocked_syscall = pseudo_syscall.map(|number| (number, [0; 6]));
        self.tasks.insert(id, Task { blocked_syscall, ..Task::new(id, pid, Regs::default(), credentials) });
        if pseudo_syscall.is_some() {
            self.apply_cpu_limit(pid);
            self.run_queue.push_back(id);
        }
    }

    /// Starts and stops containers. The volumes must be loaded.
    pub(crate) fn poll_containers(&mut self, backend: &mut dyn Backend) {
        if !core::mem::replace(&mut self.containers.has_volumes, true) {
            for container in 0..self.config.containers.len() {
                if let Err(error) = self.vfs.attach_volumes(container, self.wall_clock()) {
                    self.write_notice(Some(container), &error.to_string());
                    self.exit_status = Some(EXIT_CANNOT_CREATE);
                    return;
                }
            }
        }
        for container in self.advance_containers(backend) {
            if self.containers.list[container].has_run_before() {
                self.vfs.clear_tmpfs(container, self.wall_clock());
                self.reap_orphans(backend);
            }
            self.mark_container_started(container);
            if let Err(errno) = self.spawn_first_process(container, backend) {
                let error = StartError::of_container(&self.config.containers[container], errno);
                self.write_notice(Some(container), &error.to_string());
                self.mark_start_failed(container, StartFailure::Program(errno));
                self.mark_container_exited(container, EXIT_CANNOT_CREATE);
            }
        }
    }

    fn spawn_first_process(&mut self, container: usize, backend: &mut dyn Backend) -> Result<(), Errno> {
        let pid = first_pid(container);
        let path = b"/dev/console";
        let node = self.vfs.find(container, path).ok();
        let end = console_end(container);
        // A terminal does not tell standard error from standard output.
        let error_end = TerminalEnd { is_stderr: !self.config.containers[container].is_terminal, ..end };
        let open = |os: &mut Self, end| os.open_file(FileKind::Terminal(end), O_RDWR, node, path.to_vec());
        let file = open(self, end)?;
        let error_file = open(self, error_end).inspect_err(|_| self.close_file(file))?;
        let space = self.create_space(None, backend).inspect_err(|_| {
            self.close_file(file);
            self.close_file(error_file);
        })?;
        let root = self.vfs.mounts.root_of(container);
        self.add_process(pid, space, root, root_credentials(), Some(START_PSEUDO_SYSCALL));
        if let Some(process) = self.processes.get_mut(&pid) {
            process.fds = [file, file, error_file].into_iter().map(|file| Fd { file, close_on_exec: false }).collect();
            self.files.add_ref(file);
        }
        self.attach_console(container);
        Ok(())
    }
}

fn root_credentials() -> Arc<Credentials> {
    Arc::new(Credentials::new(0, 0, Vec::new()))
}

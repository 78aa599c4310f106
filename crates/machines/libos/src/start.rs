//! Starts the initial process.

use crate::abi::{Errno, Regs};
use crate::backend::{Backend, TaskId};
use crate::credentials::Credentials;
use crate::fs::file::{Fd, FileKind, O_RDWR};
use crate::fs::vfs::{Node, ROOT};
use crate::ids::TerminalEnd;
use crate::kernel::{Libos, NextAction};
use crate::syscall::context::SyscallContext;
use crate::task::process::Process;
use crate::task::start_error::StartError;
use crate::task::thread::{Task, TaskState};
use crate::tty::console::CONSOLE_END;
use crate::wait_queue::{Alarm, WaitKey};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use pollux_types::VirtTime;

/// How long the initial process waits for a network address.
const DHCP_TIMEOUT_NS: u64 = 5_000_000_000;

impl Libos {
    /// Creates the initial process and loads its program. Call it once, before any other entry point.
    pub fn start(&mut self, regs: &mut Regs, backend: &mut dyn Backend) -> Result<NextAction, StartError> {
        let program = self.config.args.first().cloned().unwrap_or_default();
        let error = |errno| StartError { program: String::from_utf8_lossy(&program).into_owned(), errno };
        let id = TaskId(1);
        let space = self.create_space(None, backend).map_err(error)?;
        self.next_pid = 2;
        let mut process = Process::new(1, space, Node::File(ROOT), Arc::new(Credentials::new(0, 0, Vec::new())), 0);
        process.tasks.insert(id);
        process.fds = self.open_standard_streams().map_err(error)?;
        self.processes.insert(1, process);
        let directory = self.resolve_directory(&self.config.working_dir).map_err(error)?;
        self.vfs.acquire(directory);
        let user = self.lookup_user(&self.config.user.clone(), backend).map_err(error)?;
        if let Some(process) = self.processes.get_mut(&1) {
            process.cwd = directory;
            process.credentials = user.credentials();
            self.vfs.chown_new_volumes(process.credentials.uid().real, process.credentials.gid().real);
        }
        self.tasks
            .insert(id, Task { state: TaskState::Running, ..Task::new(id, 1, Regs::default(), user.credentials()) });
        self.current = Some(id);
        backend.switch(id, space);
        let Some(mut ctx) = SyscallContext::new(self, regs, backend) else { return Err(error(Errno::ENOEXEC)) };
        let args = ctx.os.config.args.clone();
        let mut env = ctx.os.config.env.clone();
        user.add_default_home(&mut env);
        let (ino, path) = ctx.search_path(&program, &env).map_err(error)?;
        let program = ctx.prepare_program(ino, path, args, env).map_err(error)?;
        ctx.exec_program(program).map_err(|_| error(Errno::ENOMEM))?;
        self.start_network();
        if self.routes().is_some_and(|routes| routes.v4.is_none()) {
            self.wait_for_network(id, regs);
            return Ok(NextAction::Blocked);
        }
        if self.disks.is_loading() {
            self.deschedule(regs, TaskState::Ready);
            return Ok(NextAction::Blocked);
        }
        Ok(NextAction::Switch)
    }

    /// Resolves a directory relative to the machine's root. An empty path is the root.
    pub(crate) fn resolve_directory(&self, path: &[u8]) -> Result<Node, Errno> {
        let path = &[b"./", path].concat();
        let node = self.walk(1, Node::File(ROOT), path, true)?.existing_node()?;
        if let Node::File(ino) = node {
            self.vfs.directory(ino)?;
        }
        Ok(node)
    }

    /// Opens the console as descriptors 0 to 2. A terminal does not tell standard error from standard output.
    fn open_standard_streams(&mut self) -> Result<Vec<Option<Fd>>, Errno> {
        let error_end = TerminalEnd { is_stderr: !self.config.is_terminal, ..CONSOLE_END };
        let mut open =
            |end| self.open_file(FileKind::Terminal(end), O_RDWR, self.console_node(), b"/dev/console".into());
        let file = open(CONSOLE_END)?;
        let error_file = open(error_end)?;
        self.files.add_ref(file);
        Ok([file, file, error_file].map(|file| Some(Fd { file, close_on_exec: false })).into())
    }

    fn console_node(&self) -> Option<Node> {
        let dev = self.vfs.directory(ROOT).ok()?.entries.get(&b"dev"[..])?.ino;
        self.vfs.directory(dev).ok()?.entries.get(&b"console"[..]).map(|entry| Node::File(entry.ino))
    }

    /// Blocks the initial task until DHCP assigns an address or times out.
    fn wait_for_network(&mut self, id: TaskId, regs: &Regs) {
        let wait_entry = self.wait_queues.enqueue(WaitKey::Network, id, u32::MAX);
        let alarm = self.alarms.set(VirtTime(self.now.0 + DHCP_TIMEOUT_NS), Alarm::Task(id));
        if let Some(task) = self.tasks.get_mut(&id) {
            task.regs = *regs;
            task.state = TaskState::Blocked;
            task.wait_entries.push(wait_entry);
            task.alarm = Some(alarm);
        }
        self.current = None;
    }
}

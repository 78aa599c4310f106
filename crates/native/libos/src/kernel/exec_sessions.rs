//! Serves the requests of [`crate::exec_agent`]: starts programs, and relays their streams.

use crate::abi::Errno;
use crate::backend::{Backend, TaskId};
use crate::container::ContainerConfig;
use crate::exec_agent::{
    AgentRequest, AgentResponse, ExecSpec, INPUT_WINDOW, MessageDecoder, OUTPUT_CHUNK_BYTES, OUTPUT_WINDOW,
    TerminalSize, response_output,
};
use crate::fs::file::{FileKind, O_RDWR, O_WRONLY};
use crate::fs::mount::INTERNAL_MOUNT;
use crate::ids::{PipeId, TerminalEnd};
use crate::kernel::Libos;
use crate::log_sessions::ContainerLog;
use crate::node::Node;
use crate::syscall::EXEC_PSEUDO_SYSCALL;
use crate::syscall::task::agent_exec::AgentTask;
use crate::table::Key;
use crate::task::descriptors::Fd;
use crate::task::signal::{MAX_SIGNAL, SIGHUP, SigInfo};
use crate::task::start_error::StartError;
use crate::tty::terminal::WindowSize;
use crate::wait_queue::{Readiness, WaitKey};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use pollux_view::OutputStream;
use serde::{Deserialize, Serialize};

/// For programs and for readers of the log each, so that readers cannot make a health check fail.
const MAX_SESSIONS: usize = 64;

#[derive(Default, Serialize, Deserialize)]
struct Session {
    /// PID of the program, or 0 if there is none.
    pid: u32,
    /// Pipes for stdin, stdout and stderr, while the agent's end is open.
    pipes: [Option<PipeId>; 3],
    /// The pseudo-terminal that replaces the pipes. The agent holds its master.
    terminal: Option<u32>,
    /// Standard input not yet written to the program.
    #[serde(with = "crate::serde_support::byte_queue")]
    input: VecDeque<u8>,
    stdin_closed: bool,
    /// Output bytes that may be sent before the next acknowledgement.
    output_credit: u64,
    exit_status: Option<i32>,
    /// See [`ExecSpec::is_detached`].
    detaches: bool,
    /// The program runs without a client.
    is_detached: bool,
}

/// A request whose process does not exist yet.
#[derive(Serialize, Deserialize)]
struct PendingExec {
    session: u64,
    spec: ExecSpec,
    transfers_files: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ExecAgent {
    decoder: MessageDecoder,
    sessions: BTreeMap<u64, Session>,
    pending_execs: VecDeque<PendingExec>,
    /// The tasks that run no program yet.
    pub(crate) tasks: BTreeMap<TaskId, AgentTask>,
    /// The output of the whole workload, followed by that of each container if they have names.
    logs: Vec<ContainerLog>,
}

impl ExecAgent {
    pub(crate) fn new(log_bytes: usize, containers: &[ContainerConfig]) -> Self {
        let named = containers.iter().filter(|container| !container.name.is_empty()).count();
        Self {
            decoder: MessageDecoder::default(),
            sessions: BTreeMap::new(),
            pending_execs: VecDeque::new(),
            tasks: BTreeMap::new(),
            logs: (0..=named).map(|_| ContainerLog::new(log_bytes)).collect(),
        }
    }

    pub(crate) fn has_pending_exec(&self) -> bool {
        !self.pending_execs.is_empty()
    }

    fn session_of(&mut self, pid: u32) -> Option<(u64, &mut Session)> {
        self.sessions.iter_mut().find(|(_, session)| session.pid == pid).map(|(id, session)| (*id, session))
    }
}

impl Libos {
    pub(crate) fn handle_agent_input(&mut self, bytes: &[u8]) {
        self.exec_agent.decoder.push(bytes);
        while let Some((id, request)) = self.exec_agent.decoder.next_message() {
            self.handle_agent_request(id, request);
        }
    }

    fn send_response(&mut self, id: u64, response: &AgentResponse) {
        self.context.outputs.push_back(response_output(id, response));
    }

    fn reject_session(&mut self, id: u64) {
        self.send_response(id, &AgentResponse::Rejected(format!("too many sessions (the limit is {MAX_SESSIONS})")));
    }

    fn handle_agent_request(&mut self, id: u64, request: AgentRequest) {
        match request {
            AgentRequest::Exec(spec) => self.open_session(PendingExec { session: id, spec, transfers_files: false }),
            AgentRequest::TransferFiles(spec) => {
                self.open_session(PendingExec { session: id, spec, transfers_files: true });
            }
            AgentRequest::Log { follow, container } => self.open_log_session(id, follow, container),
            AgentRequest::Unsupported => {
                let features = self.report().features();
                self.send_response(id, &AgentResponse::Unsupported(features));
            }
            AgentRequest::Detach => {
                for log in &mut self.exec_agent.logs {
                    log.remove_reader(id);
                }
                self.detach_session(id);
            }
            AgentRequest::DetachAll => {
                for log in &mut self.exec_agent.logs {
                    log.remove_all_readers();
                }
                for id in Vec::from_iter(self.exec_agent.sessions.keys().copied()) {
                    self.detach_session(id);
                }
            }
            AgentRequest::CloseConsoleInput => self.terminals.close_console_input(&mut self.context),
            AgentRequest::Signal(number) if (1..=MAX_SIGNAL).contains(&number) => {
                let pid = self.exec_agent.sessions.get(&id).map_or(0, |session| session.pid);
                self.tasks.send_to_process(&mut self.context, pid, SigInfo::kernel(number));
            }
            AgentRequest::SignalContainer { container, signal: number @ 1..=MAX_SIGNAL } => {
                self.containers.signal_container(&mut self.context, &mut self.tasks, container, number)
            }
            AgentRequest::Signal(_) | AgentRequest::SignalContainer { .. } => {}
            AgentRequest::Container { container, action, timeout_ns } => {
                self.containers.control_container(&mut self.context, &mut self.tasks, container, action, timeout_ns)
            }
            AgentRequest::Shutdown { timeout_ns } => {
                self.containers.shut_containers_down(&mut self.context, &mut self.tasks, Some(timeout_ns))
            }
            AgentRequest::Resize(size) => self.resize_session(id, size),
            AgentRequest::Ack(bytes) => {
                for log in &mut self.exec_agent.logs {
                    log.acknowledge(id, bytes, &mut self.context.outputs);
                }
                let Some(session) = self.exec_agent.sessions.get_mut(&id) else { return };
                session.output_credit = session.output_credit.saturating_add(bytes).min(OUTPUT_WINDOW);
                self.forward_output(id);
            }
            AgentRequest::Input(bytes) => {
                let Some(session) = self.exec_agent.sessions.get_mut(&id) else { return };
                let room = (2 * INPUT_WINDOW).saturating_sub(session.input.len());
                session.input.extend(&bytes[..bytes.len().min(room)]);
                self.forward_stdin(id);
            }
            AgentRequest::CloseStdin => {
                let Some(session) = self.exec_agent.sessions.get_mut(&id) else { return };
                session.stdin_closed = true;
                self.forward_stdin(id);
            }
        }
    }

    fn open_session(&mut self, exec: PendingExec) {
        let sessions = &mut self.exec_agent.sessions;
        let clients = sessions.values().filter(|session| !session.is_detached).count();
        if clients >= MAX_SESSIONS || sessions.contains_key(&exec.session) {
            return self.reject_session(exec.session);
        }
        let detaches = exec.spec.is_detached;
        let session = Session { output_credit: OUTPUT_WINDOW, detaches, stdin_closed: detaches, ..Session::default() };
        sessions.insert(exec.session, session);
        self.exec_agent.pending_execs.push_back(exec);
    }

    fn open_log_session(&mut self, id: u64, follows: bool, container: Option<usize>) {
        let logs = &mut self.exec_agent.logs;
        if logs.iter().map(ContainerLog::reader_count).sum::<usize>() >= MAX_SESSIONS {
            return self.reject_session(id);
        }
        match logs.get_mut(container.map_or(0, |container| container.saturating_add(1))) {
            Some(log) => log.add_reader(id, follows, &mut self.context.outputs),
            None => self.send_response(id, &AgentResponse::Rejected("the container has no log of its own".into())),
        }
    }

    fn resize_session(&mut self, id: u64, size: TerminalSize) {
        if let Some(exec) = self.exec_agent.pending_execs.iter_mut().find(|exec| exec.session == id) {
            exec.spec.terminal = exec.spec.terminal.and(Some(size));
        }
        if let Some(terminal) = self.exec_agent.sessions.get(&id).and_then(|session| session.terminal) {
            self.terminals.resize_terminal(
                &mut self.context,
                &mut self.tasks,
                terminal,
                WindowSize { rows: size.rows, columns: size.columns, pixels: [0; 2] },
            );
        }
    }

    /// Closes the session of a disconnected client and sends `SIGHUP` to its program.
    fn detach_session(&mut self, id: u64) {
        self.exec_agent.pending_execs.retain(|exec| exec.session != id);
        let Some(session) = self.exec_agent.sessions.get(&id).filter(|session| !session.is_detached) else { return };
        let pid = session.pid;
        self.close_session(id);
        if pid != 0 {
            self.tasks.send_to_process(&mut self.context, pid, SigInfo::kernel(SIGHUP));
        }
    }

    fn close_session(&mut self, id: u64) {
        let Some(session) = self.exec_agent.sessions.remove(&id) else { return };
        for (fd_number, pipe) in session.pipes.into_iter().enumerate() {
            if let Some(pipe) = pipe {
                self.fs.close_pipe(&mut self.context, pipe, fd_number != 0, fd_number == 0);
            }
        }
        if let Some(terminal) = session.terminal {
            self.terminals.close_terminal(
                &mut self.context,
                &mut self.tasks,
                &mut self.fs,
                TerminalEnd::master(terminal),
            );
        }
    }

    /// Moves as much buffered input as fits into the program's stdin pipe or terminal. A terminal has no end of input.
    pub(crate) fn forward_stdin(&mut self, id: u64) {
        let Some(session) = self.exec_agent.sessions.get_mut(&id) else { return };
        let mut input = core::mem::take(&mut session.input);
        let result = match (session.terminal, session.pipes[0]) {
            _ if input.is_empty() => Ok(0),
            (Some(terminal), _) => self.write_terminal(TerminalEnd::master(terminal), input.make_contiguous()),
            (None, Some(pipe)) => self.write_pipe(pipe, input.make_contiguous()),
            (None, None) => Ok(0),
        };
        // Discard the input if the program has closed its stdin.
        let written = result.unwrap_or(input.len());
        input.drain(..written);
        let Some(session) = self.exec_agent.sessions.get_mut(&id) else { return };
        let is_at_end = session.stdin_closed && input.is_empty();
        session.input = input;
        if let Some(pipe) = session.pipes[0].take_if(|_| is_at_end) {
            self.fs.close_pipe(&mut self.context, pipe, false, true);
        }
        if written > 0 {
            self.send_response(id, &AgentResponse::Ack(written as u64));
            // A terminal echoes.
            self.forward_output(id);
        }
    }

    /// Returns whether the program of a session has written anything that was not sent yet.
    fn has_unsent_output(&self, session: &Session) -> bool {
        let terminal = session.terminal.and_then(|id| self.terminals.find_terminal(id));
        terminal.is_some_and(|terminal| !terminal.output.is_empty())
            || session.pipes[1..].iter().flatten().any(|&pipe| self.fs.pipe_len(pipe) > 0)
    }

    /// Takes up to `max` bytes of a program's output, where `max` is not 0.
    fn take_session_output(&mut self, id: u64, max: usize) -> Option<(OutputStream, Vec<u8>)> {
        let session = self.exec_agent.sessions.get(&id)?;
        if let Some(terminal) = session.terminal {
            let bytes = self.terminals.terminal(terminal).ok()?.take_output(max)?;
            self.context.notify(WaitKey::Terminal(terminal), Readiness::OUT);
            return Some((OutputStream::Stdout, bytes));
        }
        let (stream, pipe) = match session.pipes {
            [_, Some(pipe), _] if self.fs.pipe_len(pipe) > 0 => (OutputStream::Stdout, pipe),
            [_, _, pipe] => (OutputStream::Stderr, pipe?),
        };
        Some((stream, self.read_pipe(pipe, max).ok()??))
    }

    /// Forwards program output within the session's credit, followed by the exit status.
    pub(crate) fn forward_output(&mut self, id: u64) {
        while let Some(session) = self.exec_agent.sessions.get(&id) {
            let is_detached = session.is_detached;
            if !self.has_unsent_output(session) {
                let Some(status) = session.exit_status else { return };
                if !is_detached {
                    self.send_response(id, &AgentResponse::Exited(status));
                }
                return self.close_session(id);
            }
            let max = session.output_credit.min(OUTPUT_CHUNK_BYTES) as usize;
            if max == 0 {
                return;
            }
            let Some((stream, bytes)) = self.take_session_output(id, max) else { return };
            if !is_detached && let Some(session) = self.exec_agent.sessions.get_mut(&id) {
                session.output_credit -= bytes.len() as u64;
                self.send_response(id, &AgentResponse::Output { is_stderr: stream == OutputStream::Stderr, bytes });
            }
        }
    }

    /// Notes that a process that the agent started has loaded its program.
    pub(crate) fn report_exec_start(&mut self, pid: u32) {
        if let Some((id, session)) = self.exec_agent.session_of(pid)
            && session.detaches
        {
            session.is_detached = true;
            self.send_response(id, &AgentResponse::Exited(0));
        }
    }

    /// Reports the shell-style exit status of a process that the agent started.
    pub(crate) fn report_exec_exit(&mut self, pid: u32, status: i32) {
        self.exec_agent.tasks.remove(&TaskId(pid));
        let Some((id, session)) = self.exec_agent.session_of(pid) else { return };
        session.exit_status = Some(status);
        // The session may wait for its client, while another process gets the PID.
        session.pid = 0;
        self.forward_output(id);
    }

    /// Returns the logs of the workload and of its containers, for [`pollux_view::OutputRecord::decode_log`].
    #[must_use]
    pub fn recent_output(&self) -> Vec<u8> {
        let mut saved = self.exec_agent.logs[0].output().save();
        for (log, container) in self.exec_agent.logs[1..].iter().zip(&self.context.config.containers) {
            saved.extend(log.output().save_as(&container.name));
        }
        saved
    }

    /// Adds to the log of a container with a name, or else to that of the workload.
    pub(crate) fn append_log(&mut self, container: Option<usize>, stream: OutputStream, bytes: &[u8]) {
        let time_ns = self.context.wall_clock();
        if let Some(log) = self.exec_agent.logs.get_mut(container.map_or(0, |container| container + 1)) {
            log.append(stream, time_ns, bytes, &mut self.context.outputs);
        }
    }

    /// Spawns the requested programs, each as a process without a parent.
    pub(crate) fn spawn_pending_execs(&mut self, backend: &mut dyn Backend) {
        while let Some(exec) = self.exec_agent.pending_execs.pop_front() {
            let id = exec.session;
            let name = String::from_utf8_lossy(exec.spec.args.first().map_or(&b""[..], Vec::as_slice)).into_owned();
            if !self.containers.is_container_running(exec.spec.container) {
                self.send_response(id, &AgentResponse::Rejected("the container is not running".into()));
                self.close_session(id);
            } else if let Err(errno) = self.spawn_exec(exec, backend) {
                let reason = StartError { program: name, errno }.to_string();
                self.send_response(id, &AgentResponse::Rejected(reason));
                self.close_session(id);
            }
        }
    }

    fn spawn_exec(&mut self, exec: PendingExec, backend: &mut dyn Backend) -> Result<(), Errno> {
        let PendingExec { session: id, spec, transfers_files } = exec;
        let terminal = spec.terminal;
        let pid = self.spawn_agent_process(spec, transfers_files, backend)?;
        match terminal {
            Some(size) => self.create_session_terminal(id, pid, size),
            None => self.create_session_pipes(id, pid),
        }
    }

    /// Creates a process without a parent and without open files in a running container, and returns its PID.
    pub(crate) fn spawn_agent_process(
        &mut self,
        spec: ExecSpec,
        transfers_files: bool,
        backend: &mut dyn Backend,
    ) -> Result<u32, Errno> {
        let container = spec.container;
        let user = match self.containers.user_of(container).cloned() {
            Some(user) if spec.user.is_empty() => user,
            None if spec.user.is_empty() => self.fs.lookup_user(
                &self.context,
                container,
                &self.context.config.containers[container].user.clone(),
                backend,
            )?,
            _ => self.fs.lookup_user(&self.context, container, &spec.user, backend)?,
        };
        let config = &self.context.config.containers[container];
        let credentials = if transfers_files { user.unrestricted_credentials() } else { user.credentials(config) };
        let directory = if spec.directory.is_empty() { &config.working_dir } else { &spec.directory };
        let directory = self.fs.vfs().find_directory(container, directory)?;
        let mut env = config.env.clone();
        let name = |entry: &[u8]| entry.split(|&byte| byte == b'=').next().unwrap_or(&[]).to_vec();
        env.retain(|old| !spec.env.iter().any(|new| name(new) == name(old)));
        env.extend(spec.env);
        user.add_default_home(&mut env);
        let space = self.memory.create_space(&mut self.fs, None, backend)?;
        let pid = self.containers.allocate_pid(&self.tasks, container);
        self.add_process(pid, space, directory, credentials, Some(EXEC_PSEUDO_SYSCALL));
        let work =
            if transfers_files { AgentTask::ServeFiles(Default::default()) } else { AgentTask::Load(spec.args, env) };
        self.exec_agent.tasks.insert(TaskId(pid), work);
        Ok(pid)
    }

    /// Creates the controlling terminal of a session, and opens it as stdin, stdout and stderr.
    fn create_session_terminal(&mut self, id: u64, pid: u32, size: TerminalSize) -> Result<(), Errno> {
        let number = self.terminals.create_pty(&self.context, &self.tasks, &mut self.fs, pid)?;
        if let Some(session) = self.exec_agent.sessions.get_mut(&id) {
            session.pid = pid;
            session.terminal = Some(number);
        }
        self.resize_session(id, size);
        let node = Node::File(self.terminals.terminal(number)?.ino, INTERNAL_MOUNT);
        let kind = FileKind::Terminal(TerminalEnd::slave(number));
        let file = self.fs.open_file(
            &mut self.context,
            &self.tasks,
            kind,
            O_RDWR,
            Some(node),
            crate::tty::pty::path(number),
        )?;
        self.fs.hold_file(file);
        self.fs.hold_file(file);
        if let Some(process) = self.tasks.process_mut(pid) {
            process.fds = [Fd { file, close_on_exec: false }; 3].into_iter().collect();
        }
        let terminal = self.terminals.terminal(number)?;
        terminal.is_locked = false;
        terminal.open_count = Some(1);
        terminal.session = pid;
        terminal.foreground_group = pid;
        terminal.exec_session = Some(id);
        self.forward_stdin(id);
        Ok(())
    }

    /// Creates the stdin, stdout and stderr pipes of a session.
    fn create_session_pipes(&mut self, id: u64, pid: u32) -> Result<(), Errno> {
        for fd_number in 0..3 {
            let pipe = self.fs.new_session_pipe(&self.tasks, id, fd_number == 0)?;
            let path = format!("pipe:[{}]", pipe.index() + 1).into_bytes();
            let (kind, flags) = match fd_number {
                0 => (FileKind::PipeReader(pipe), 0),
                _ => (FileKind::PipeWriter(pipe), O_WRONLY),
            };
            let file = self.fs.open_file(&mut self.context, &self.tasks, kind, flags, None, path)?;
            if let Some(session) = self.exec_agent.sessions.get_mut(&id) {
                session.pid = pid;
                session.pipes[fd_number] = Some(pipe);
            }
            if let Some(process) = self.tasks.process_mut(pid) {
                process.fds.replace(fd_number, Some(Fd { file, close_on_exec: false }));
            }
        }
        self.forward_stdin(id);
        Ok(())
    }
}

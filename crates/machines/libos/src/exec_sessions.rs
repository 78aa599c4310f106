//! Serves the requests of [`crate::exec_agent`]: starts programs, relays their streams, and keeps the console log.

use crate::abi::Errno;
use crate::backend::{Backend, TaskId};
use crate::exec_agent::{
    AGENT_CONSOLE, AgentRequest, AgentResponse, ExecSpec, INPUT_WINDOW, MessageDecoder, OUTPUT_WINDOW, encode_message,
};
use crate::fs::file::{Fd, FileKind, O_WRONLY};
use crate::ids::PipeId;
use crate::kernel::Libos;
use crate::signal;
use crate::signal::{MAX_SIGNAL, SIGHUP, SigInfo};
use crate::syscall::EXEC_PSEUDO_SYSCALL;
use crate::table::Key;
use crate::task::process::Process;
use crate::task::start_error::StartError;
use crate::task::thread::Task;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::string::String;
use alloc::string::ToString;
use alloc::vec::Vec;
use pollux_types::Output;

/// For programs and for readers of the log each, so that readers cannot make a health check fail.
const MAX_SESSIONS: usize = 64;
/// Size of the buffer of recent console output.
const MAX_LOG_BYTES: usize = 256 << 10;
/// Maximum output bytes per response.
const OUTPUT_CHUNK_BYTES: u64 = 16 << 10;

#[derive(Default)]
struct Session {
    /// PID of the program, or 0 if there is none.
    pid: u32,
    /// Pipes for stdin, stdout and stderr, while the agent's end is open.
    pipes: [Option<PipeId>; 3],
    /// Standard input not yet written to the pipe.
    input: VecDeque<u8>,
    stdin_closed: bool,
    /// Output bytes that may be sent before the next acknowledgement.
    output_credit: u64,
    exit_status: Option<i32>,
    /// The next log offset to send, and whether to follow the log.
    log: Option<(u64, bool)>,
}

/// Arguments and environment of a program that has a task but is not loaded yet.
type ArgsAndEnv = (Vec<Vec<u8>>, Vec<Vec<u8>>);

#[derive(Default)]
pub(crate) struct ExecAgent {
    decoder: MessageDecoder,
    sessions: BTreeMap<u64, Session>,
    pending_execs: VecDeque<(u64, ExecSpec)>,
    pub(crate) programs: BTreeMap<TaskId, ArgsAndEnv>,
    /// Recent console output. `log_end` counts all bytes ever written.
    log: VecDeque<u8>,
    log_end: u64,
}

impl ExecAgent {
    pub(crate) fn has_pending_exec(&self) -> bool {
        !self.pending_execs.is_empty()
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
        self.outputs.push_back(Output::Console { console: AGENT_CONSOLE, bytes: encode_message(id, response) });
    }

    fn handle_agent_request(&mut self, id: u64, request: AgentRequest) {
        let is_new = !self.exec_agent.sessions.contains_key(&id);
        let is_log = matches!(request, AgentRequest::Log { .. });
        let count = || self.exec_agent.sessions.values().filter(|session| session.log.is_some() == is_log).count();
        match request {
            AgentRequest::Exec(_) | AgentRequest::Log { .. } if count() >= MAX_SESSIONS || !is_new => {
                self.send_response(
                    id,
                    &AgentResponse::Rejected(format!("too many sessions (the limit is {MAX_SESSIONS})")),
                );
            }
            AgentRequest::Exec(spec) => {
                self.exec_agent.sessions.insert(id, Session { output_credit: OUTPUT_WINDOW, ..Session::default() });
                self.exec_agent.pending_execs.push_back((id, spec));
            }
            AgentRequest::Log { follow } => {
                let log = Some((0, follow));
                self.exec_agent
                    .sessions
                    .insert(id, Session { output_credit: OUTPUT_WINDOW, log, ..Session::default() });
                self.stream_log(id);
            }
            AgentRequest::Unsupported => {
                let features = self.report.features();
                self.send_response(id, &AgentResponse::Unsupported(features));
            }
            AgentRequest::Detach => self.detach_session(id),
            AgentRequest::CloseConsoleInput => self.close_console_input(),
            AgentRequest::Signal(number) if (1..=MAX_SIGNAL).contains(&number) => {
                let pid = if id == 0 { 1 } else { self.exec_agent.sessions.get(&id).map_or(0, |session| session.pid) };
                signal::send_to_process(self, pid, SigInfo::kernel(number));
            }
            AgentRequest::Signal(_) => {}
            AgentRequest::Input(_) | AgentRequest::CloseStdin | AgentRequest::Ack(_) => {
                let Some(session) = self.exec_agent.sessions.get_mut(&id) else { return };
                match request {
                    AgentRequest::Input(bytes) => {
                        let output_credit = (2 * INPUT_WINDOW).saturating_sub(session.input.len());
                        session.input.extend(bytes.into_iter().take(output_credit));
                    }
                    AgentRequest::Ack(bytes) => {
                        session.output_credit = session.output_credit.saturating_add(bytes).min(OUTPUT_WINDOW)
                    }
                    _ => session.stdin_closed = true,
                }
                self.forward_stdin(id);
                self.forward_output(id);
                self.stream_log(id);
            }
        }
    }

    /// Closes the session of a disconnected client and sends `SIGHUP` to its program.
    fn detach_session(&mut self, id: u64) {
        self.exec_agent.pending_execs.retain(|(session_id, _)| *session_id != id);
        let pid = self.exec_agent.sessions.get(&id).map_or(0, |session| session.pid);
        self.close_session(id);
        if pid != 0 {
            signal::send_to_process(self, pid, SigInfo::kernel(SIGHUP));
        }
    }

    fn close_session(&mut self, id: u64) {
        let Some(session) = self.exec_agent.sessions.remove(&id) else { return };
        for (fd_number, pipe) in session.pipes.into_iter().enumerate() {
            if let Some(pipe) = pipe {
                self.close_pipe(pipe, fd_number != 0, fd_number == 0);
            }
        }
    }

    /// Moves as much buffered input as fits into the program's stdin pipe.
    pub(crate) fn forward_stdin(&mut self, id: u64) {
        let Some(session) = self.exec_agent.sessions.get_mut(&id) else { return };
        let Some(pipe) = session.pipes[0] else { return };
        let input: Vec<u8> = session.input.iter().copied().collect();
        let written = match input.len() {
            0 => 0,
            // Discard the input if the program has closed its stdin.
            len => self.write_pipe(pipe, &input).unwrap_or(len),
        };
        let Some(session) = self.exec_agent.sessions.get_mut(&id) else { return };
        session.input.drain(..written);
        if session.stdin_closed && session.input.is_empty() {
            session.pipes[0] = None;
            self.close_pipe(pipe, false, true);
        }
        if written > 0 {
            self.send_response(id, &AgentResponse::Ack(written as u64));
        }
    }

    /// Forwards program output within the session's credit, followed by the exit status.
    pub(crate) fn forward_output(&mut self, id: u64) {
        loop {
            let Some(session) = self.exec_agent.sessions.get(&id) else { return };
            let pipes = session.pipes;
            let output_credit = session.output_credit.min(OUTPUT_CHUNK_BYTES);
            let exit_status = session.exit_status;
            let has_output = |fd_number: &usize| pipes[*fd_number].is_some_and(|pipe| self.pipe_len(pipe) > 0);
            match [1, 2].into_iter().find(has_output) {
                None => {
                    if let Some(status) = exit_status {
                        self.send_response(id, &AgentResponse::Exited(status));
                        self.close_session(id);
                    }
                    return;
                }
                Some(_) if output_credit == 0 => return,
                Some(fd_number) => {
                    let read = pipes[fd_number].map(|pipe| self.read_pipe(pipe, output_credit as usize));
                    let Some(Ok(Some(bytes))) = read else { return };
                    if let Some(session) = self.exec_agent.sessions.get_mut(&id) {
                        session.output_credit -= bytes.len() as u64;
                    }
                    self.send_response(id, &AgentResponse::Output { is_stderr: fd_number == 2, bytes });
                }
            }
        }
    }

    /// Reports the shell-style exit status of a process that the agent started.
    pub(crate) fn report_exec_exit(&mut self, pid: u32, status: i32) {
        let session = self.exec_agent.sessions.iter_mut().find(|(_, session)| session.pid == pid);
        let Some((&id, session)) = session else { return };
        session.exit_status = Some(status);
        self.forward_output(id);
    }

    /// Returns the last 256 KiB of the workload's output.
    #[must_use]
    pub fn recent_output(&self) -> Vec<u8> {
        self.exec_agent.log.iter().copied().collect()
    }

    pub(crate) fn append_log(&mut self, bytes: &[u8]) {
        let agent = &mut self.exec_agent;
        agent.log.extend(&bytes[bytes.len().saturating_sub(MAX_LOG_BYTES)..]);
        let excess = agent.log.len().saturating_sub(MAX_LOG_BYTES);
        agent.log.drain(..excess);
        agent.log_end += bytes.len() as u64;
        let readers: Vec<u64> = agent.sessions.iter().filter(|(_, s)| s.log.is_some()).map(|s| *s.0).collect();
        for id in readers {
            self.stream_log(id);
        }
    }

    /// Sends new log data. A slow reader misses data that has left the buffer.
    fn stream_log(&mut self, id: u64) {
        loop {
            let agent = &mut self.exec_agent;
            let Some(session) = agent.sessions.get_mut(&id) else { return };
            let Some((at, follow)) = session.log else { return };
            let first = agent.log_end - agent.log.len() as u64;
            let from = at.max(first) - first;
            let len = (agent.log.len() as u64 - from).min(session.output_credit).min(OUTPUT_CHUNK_BYTES);
            session.log = Some((first + from + len, follow));
            session.output_credit -= len;
            if len == 0 {
                if from == agent.log.len() as u64 && !follow {
                    self.send_response(id, &AgentResponse::Exited(0));
                    self.close_session(id);
                }
                return;
            }
            let bytes = agent.log.range(from as usize..(from + len) as usize).copied().collect();
            self.send_response(id, &AgentResponse::Output { is_stderr: false, bytes });
        }
    }

    /// Spawns the requested programs, each as a process without a parent.
    pub(crate) fn spawn_pending_execs(&mut self, backend: &mut dyn Backend) {
        while let Some((id, spec)) = self.exec_agent.pending_execs.pop_front() {
            let name = String::from_utf8_lossy(spec.args.first().map_or(&b""[..], Vec::as_slice)).into_owned();
            if let Err(errno) = self.spawn_exec(id, spec, backend) {
                let reason = StartError { program: name, errno }.to_string();
                self.send_response(id, &AgentResponse::Rejected(reason));
                self.close_session(id);
            }
        }
    }

    fn spawn_exec(&mut self, id: u64, spec: ExecSpec, backend: &mut dyn Backend) -> Result<(), Errno> {
        let user = if spec.user.is_empty() { self.config.user.clone() } else { spec.user };
        let user = self.lookup_user(&user, backend)?;
        let directory = if spec.directory.is_empty() { self.config.working_dir.clone() } else { spec.directory };
        let directory = self.resolve_directory(&directory)?;
        let mut env = self.config.env.clone();
        let name = |entry: &[u8]| entry.split(|&byte| byte == b'=').next().unwrap_or(&[]).to_vec();
        env.retain(|old| !spec.env.iter().any(|new| name(new) == name(old)));
        env.extend(spec.env);
        user.add_default_home(&mut env);
        let space = self.create_space(None, backend)?;
        let pid = self.allocate_pid();
        let task = TaskId(pid);
        let mut process = Process::new(pid, space, directory, user.credentials(), self.now.0);
        process.tasks.insert(task);
        self.vfs.acquire(directory);
        self.processes.insert(pid, process);
        let result = self.create_session_pipes(id, pid);
        self.exec_agent.programs.insert(task, (spec.args, env));
        let call = Some((EXEC_PSEUDO_SYSCALL, [0; 6]));
        self.tasks.insert(
            task,
            Task { blocked_syscall: call, ..Task::new(task, pid, crate::abi::Regs::default(), user.credentials()) },
        );
        self.run_queue.push_back(task);
        result
    }

    /// Creates the stdin, stdout and stderr pipes of a session.
    fn create_session_pipes(&mut self, id: u64, pid: u32) -> Result<(), Errno> {
        for fd_number in 0..3 {
            let pipe = self.new_pipe()?;
            if let Some(pipe) = self.pipes.get_mut(pipe) {
                pipe.readers = 1;
                pipe.writers = 1;
                pipe.exec_session = Some((id, fd_number == 0));
            }
            let path = format!("pipe:[{}]", pipe.index() + 1).into_bytes();
            let (kind, flags) = match fd_number {
                0 => (FileKind::PipeReader(pipe), 0),
                _ => (FileKind::PipeWriter(pipe), O_WRONLY),
            };
            let file = self.open_file(kind, flags, None, path)?;
            if let Some(session) = self.exec_agent.sessions.get_mut(&id) {
                session.pid = pid;
                session.pipes[fd_number] = Some(pipe);
            }
            if let Some(process) = self.processes.get_mut(&pid) {
                process.fds.push(Some(Fd { file, close_on_exec: false }));
            }
        }
        self.forward_stdin(id);
        Ok(())
    }
}

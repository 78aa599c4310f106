//! The exec agent: starts programs in a running workload (`pollux exec`) and serves its console log (`pollux logs`).
//!
//! The agent uses a dedicated console, [`AGENT_CONSOLE`]. Requests are logged and replayed like any other input, so
//! every replica processes them identically. Responses are console output. Each client has a session with a unique ID.
//!
//! A session has at most [`OUTPUT_WINDOW`] unacknowledged output bytes. Malformed requests are dropped. The number of
//! sessions and their buffers are bounded. The host is responsible for access control.

use crate::address_space::AddressSpace;
use crate::backend::{AddressSpaceId, Backend, TaskId};
use crate::context::{SyscallContext, SyscallExit, SyscallResult};
use crate::errno::Errno;
use crate::exec::StartError;
use crate::file::{Fd, FileKind, O_WRONLY};
use crate::kernel::Libos;
use crate::process::Process;
use crate::signal::{self, MAX_SIGNAL, SIGHUP, SigInfo};
use crate::task::Task;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use pollux_types::{ConsoleId, Output};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The console that carries agent messages.
pub const AGENT_CONSOLE: ConsoleId = ConsoleId::Virtio(9);
/// Bytes that the agent accepts in one input.
pub const AGENT_INPUT_BYTES: usize = 64 << 10;
/// Maximum unacknowledged output per session, in bytes.
pub const OUTPUT_WINDOW: u64 = 256 << 10;
/// Maximum unacknowledged standard input per session, in bytes.
pub const INPUT_WINDOW: usize = 4096;
/// Maximum message size, which also limits the command line.
pub const MAX_MESSAGE_BYTES: usize = 32 << 10;
const MAX_SESSIONS: usize = 64;
/// Size of the buffer of recent console output.
const MAX_LOG_BYTES: usize = 256 << 10;
/// Maximum output bytes per response.
const OUTPUT_CHUNK_BYTES: u64 = 16 << 10;

/// Pseudo-syscall that loads the program of an exec session. Guest code cannot invoke it.
pub(crate) const EXEC_PSEUDO_SYSCALL: u64 = u64::MAX;

/// A program to start.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ExecSpec {
    /// The program and its arguments.
    pub args: Vec<Vec<u8>>,
    /// `NAME=value` entries added to the environment of the initial process.
    pub env: Vec<Vec<u8>>,
    /// Working directory. If empty, that of the initial process.
    pub directory: Vec<u8>,
    /// `USER[:GROUP]`. If empty, that of the initial process.
    pub user: Vec<u8>,
}

/// A request from a client to the agent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AgentRequest {
    /// Starts a program with its standard streams attached to the session.
    Exec(ExecSpec),
    /// Data for the program's standard input.
    Input(Vec<u8>),
    /// Closes the program's standard input.
    CloseStdin,
    /// Acknowledges this many output bytes.
    Ack(u64),
    /// Sends a signal to the program.
    Signal(u32),
    /// The client has disconnected.
    Detach,
    /// Requests the buffered console output.
    Log {
        /// Keep streaming new output until the machine exits.
        follow: bool,
    },
    /// Requests the list of unsupported features that the guest has used.
    Unsupported,
    /// Signals end of input on a console that is not a terminal.
    CloseConsoleInput,
}

/// A response from the agent to a client.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AgentResponse {
    /// Program or log output.
    Output {
        /// Whether the data comes from standard error.
        is_stderr: bool,
        /// Output data.
        bytes: Vec<u8>,
    },
    /// Acknowledges this many input bytes.
    Ack(u64),
    /// Ends the session with the exit code, or 128 plus the number of the fatal signal.
    Exited(i32),
    /// The request failed for this reason.
    Rejected(String),
    /// The unsupported features that the guest has used.
    Unsupported(Vec<crate::UnsupportedFeature>),
}

/// Encodes a length-prefixed message for a session.
#[must_use]
pub fn encode_message(session: u64, payload: &impl Serialize) -> Vec<u8> {
    let mut bytes = postcard::to_extend(&(session, payload), Vec::from([0; 4])).unwrap_or_default();
    let len = bytes.len().saturating_sub(4) as u32;
    if let Some(length) = bytes.first_chunk_mut::<4>() {
        *length = len.to_le_bytes();
    }
    bytes
}

/// Splits a byte stream into messages.
#[derive(Clone, Debug, Default)]
pub struct MessageDecoder {
    bytes: Vec<u8>,
}

impl MessageDecoder {
    /// Appends received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the next complete message and its session ID, skipping malformed messages.
    pub fn next_message<T: DeserializeOwned>(&mut self) -> Option<(u64, T)> {
        loop {
            let (length, rest) = self.bytes.split_first_chunk::<4>()?;
            let len = u32::from_le_bytes(*length) as usize;
            if len > MAX_MESSAGE_BYTES {
                self.bytes.clear();
                return None;
            }
            let message = postcard::from_bytes(rest.get(..len)?).ok();
            self.bytes.drain(..4 + len);
            if message.is_some() {
                return message;
            }
        }
    }
}

#[derive(Default)]
struct Session {
    /// PID of the program, or 0 if there is none.
    pid: u32,
    /// Pipes for stdin, stdout and stderr, while the agent's end is open.
    pipes: [Option<u32>; 3],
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
    programs: BTreeMap<TaskId, ArgsAndEnv>,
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
        match request {
            AgentRequest::Exec(_) | AgentRequest::Log { .. }
                if self.exec_agent.sessions.len() >= MAX_SESSIONS || !is_new =>
            {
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
                let pid = self.exec_agent.sessions.get(&id).map_or(0, |session| session.pid);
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
            let (pipes, output_credit, exit_status) =
                (session.pipes, session.output_credit.min(OUTPUT_CHUNK_BYTES), session.exit_status);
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

    pub(crate) fn append_log(&mut self, bytes: &[u8]) {
        let agent = &mut self.exec_agent;
        agent.log.extend(&bytes[bytes.len().saturating_sub(MAX_LOG_BYTES)..]);
        let excess = agent.log.len().saturating_sub(MAX_LOG_BYTES);
        agent.log.drain(..excess);
        agent.log_end += bytes.len() as u64;
        let readers: Vec<u64> = agent.sessions.iter().filter(|(_, s)| s.log.is_some()).map(|s| *s.0).collect();
        readers.into_iter().for_each(|id| self.stream_log(id));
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
        let space = AddressSpaceId(self.next_space);
        backend.create_space(space, None).map_err(|_| Errno::ENOMEM)?;
        self.next_space += 1;
        self.spaces.insert(space, AddressSpace::new());
        let pid = self.allocate_pid();
        let task = TaskId(pid);
        let mut process = Process::new_init(space, directory);
        (process.id, process.group, process.session, process.started_ns) = (pid, pid, pid, self.now.0);
        user.apply_to(&mut process);
        process.tasks.insert(task);
        self.vfs.acquire(directory);
        self.processes.insert(pid, process);
        let result = self.create_session_pipes(id, pid);
        self.exec_agent.programs.insert(task, (spec.args, env));
        let call = Some((EXEC_PSEUDO_SYSCALL, [0; 6]));
        self.tasks.insert(task, Task { blocked_syscall: call, ..Task::new(task, pid, crate::arch::Regs::default()) });
        self.run_queue.push_back(task);
        result
    }

    /// Creates the stdin, stdout and stderr pipes of a session.
    fn create_session_pipes(&mut self, id: u64, pid: u32) -> Result<(), Errno> {
        for fd_number in 0..3 {
            let pipe = self.new_pipe()?;
            if let Some(pipe) = self.pipes.get_mut(pipe) {
                (pipe.readers, pipe.writers, pipe.exec_session) = (1, 1, Some((id, fd_number == 0)));
            }
            let path = format!("pipe:[{pipe}]").into_bytes();
            let (kind, flags) = match fd_number {
                0 => (FileKind::PipeReader(pipe), 0),
                _ => (FileKind::PipeWriter(pipe), O_WRONLY),
            };
            let file = self.open_file(kind, flags, None, path)?;
            if let Some(session) = self.exec_agent.sessions.get_mut(&id) {
                (session.pid, session.pipes[fd_number]) = (pid, Some(pipe));
            }
            if let Some(process) = self.processes.get_mut(&pid) {
                process.fds.push(Some(Fd { file, close_on_exec: false }));
            }
        }
        self.forward_stdin(id);
        Ok(())
    }
}

impl SyscallContext<'_> {
    /// Loads the program of an exec session when its task first runs. Returns `None` for any other task.
    pub(crate) fn run_pending_exec(&mut self) -> Option<SyscallResult> {
        let (args, env) = self.os.exec_agent.programs.remove(&self.tid)?;
        let name = args.first().cloned().unwrap_or_default();
        let found = self.search_path(&name, &env);
        let found = found.and_then(|(ino, path)| self.prepare_program(ino, path, args, env));
        let errno = match found {
            Ok(program) => return Some(self.exec_program(program).and(Err(SyscallExit::NoReturn))),
            Err(errno) => errno,
        };
        let program = String::from_utf8_lossy(&name).into_owned();
        let reason = format!("{}\n", StartError { program, errno });
        let stderr_file = self.process().fds.get(2).copied().flatten().and_then(|fd| self.os.files.get(fd.file));
        if let Some(FileKind::PipeWriter(pipe)) = stderr_file.map(|file| file.kind.clone()) {
            let _ = self.os.write_pipe(pipe, reason.as_bytes());
        }
        // Use the shell's exit codes.
        self.exit_process(if errno == Errno::ENOENT { 127 } else { 126 } << 8);
        Some(Err(SyscallExit::NoReturn))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoder_reassembles_messages_and_skips_invalid_ones() {
        let requests = [AgentRequest::Unsupported, AgentRequest::Input(Vec::from(*b"abc")), AgentRequest::Ack(7)];
        let mut stream: Vec<u8> = requests.iter().flat_map(|request| encode_message(5, request)).collect();
        stream.splice(..0, [2, 0, 0, 0, 0xff, 0xff]);
        let mut messages = MessageDecoder::default();
        let mut found = Vec::new();
        for byte in stream {
            messages.push(&[byte]);
            found.extend(messages.next_message::<AgentRequest>());
        }
        assert_eq!(found, requests.map(|request| (5, request)));
        messages.push(&[0xff; 64]);
        assert_eq!(messages.next_message::<AgentRequest>(), None);
        assert!(messages.bytes.is_empty(), "an oversized length must discard the buffer");
    }
}

//! Connects API clients to the exec agent, the service inside the library OS that implements `pollux exec`, `pollux
//! logs`, `pollux cp` and the list of unsupported syscalls.
//!
//! The agent is attached as a console of the machine, so its sessions are replicated like any other input. Each session
//! has an ID that its client cannot choose, and its own queue, so a client that stops reading blocks no other.

use crate::host_io::SystemIo;
use pollux_api::server::HandlerResult;
use pollux_api::spec::check_env;
use pollux_api::{
    Error, ErrorCode, ExecEvent, ExecRequest, LogEvent, LogStart, MAX_STDIN_BYTES, STDIN_WINDOW, StreamRequest,
    UnsupportedSyscall, WindowSize, wire,
};
use pollux_io::console::Console;
use pollux_io::events::EventSender;
use pollux_io::queue::{ItemKind, OutputQueue};
use pollux_libos::UnsupportedFeature;
use pollux_libos::container::ContainerAction;
use pollux_libos::exec_agent::{
    AGENT_CONSOLE as AGENT, AgentRequest, AgentResponse, ExecSpec, INPUT_WINDOW, MAX_MESSAGE_BYTES, MessageDecoder,
    OUTPUT_WINDOW, TerminalSize, encode_message,
};
use pollux_replication::Event;
use pollux_store::random::random_bytes;
use pollux_trust::ConnectionLimit;
use pollux_types::nanos;
use std::collections::BTreeMap;
use std::io::{self, BufReader};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const _: () = assert!(STDIN_WINDOW == INPUT_WINDOW && MAX_STDIN_BYTES <= MAX_MESSAGE_BYTES / 2);

/// Clients that may only read must leave some of the replica's connections to the others.
const MAX_LOG_SESSIONS: usize = 64;
/// How many of the guest's bytes are decoded at a time. The decoder moves its whole buffer after each message, so a
/// large output of tiny messages would otherwise take quadratic time.
const DECODE_BYTES: usize = 4096;

/// The open sessions. Clones share them.
#[derive(Clone)]
pub(crate) struct ExecSessions {
    queues: Arc<Mutex<BTreeMap<u64, OutputQueue>>>,
    events: EventSender,
    /// Whether the agent has only the sessions of this replica.
    has_detached_all: Arc<Mutex<bool>>,
    log_limit: ConnectionLimit,
}

impl ExecSessions {
    pub(crate) fn new(events: EventSender) -> Self {
        let log_limit = ConnectionLimit::new(MAX_LOG_SESSIONS);
        Self { queues: Arc::default(), events, has_detached_all: Arc::default(), log_limit }
    }

    /// Attaches to the agent's console. Returns the event that closes the workload's standard input.
    pub(crate) fn connect(&self, io: &mut SystemIo) -> io::Result<Event> {
        let sessions = self.clone();
        let mut messages = MessageDecoder::default();
        let queue = OutputQueue::spawn("exec-agent".into(), ItemKind::Frames, move |batch| {
            for bytes in batch.iter().flat_map(|output| output.chunks(DECODE_BYTES)) {
                messages.push(bytes);
                while let Some((id, response)) = messages.next_message::<AgentResponse>() {
                    sessions.dispatch(id, &response);
                }
            }
            true
        })?;
        io.add_console(AGENT, Console::from_queue(queue));
        Ok(Event::Console { console: AGENT, bytes: encode_message(0, &AgentRequest::CloseConsoleInput) })
    }

    /// Notes that another replica is the primary now, and opens sessions of its own.
    pub(super) fn expect_foreign_sessions(&self) {
        *self.has_detached_all.lock().unwrap_or_else(PoisonError::into_inner) = false;
    }

    fn queues(&self) -> MutexGuard<'_, BTreeMap<u64, OutputQueue>> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn dispatch(&self, id: u64, response: &AgentResponse) {
        if let Some(queue) = self.queues().get(&id) {
            queue.try_push(encode_message(id, response));
        } else if !matches!(response, AgentResponse::Exited(_)) {
            // This session's client was connected to the previous primary. Close the session, so that its
            // program does not block on output.
            self.send(id, &AgentRequest::Detach);
        }
    }

    fn send(&self, id: u64, request: &AgentRequest) -> bool {
        self.events.send(Event::Console { console: AGENT, bytes: encode_message(id, request) }).is_ok()
    }

    /// Sends a signal to a container's first process. Returns false if the replica is exiting.
    pub(crate) fn signal_first_process(&self, container: usize, signal: u32) -> bool {
        self.send(0, &AgentRequest::SignalContainer { container, signal })
    }

    /// Returns false if the replica is exiting. A first process that is asked to exit is killed after `timeout`.
    pub(crate) fn control_container(&self, container: usize, action: ContainerAction, timeout: Duration) -> bool {
        self.send(0, &AgentRequest::Container { container, action, timeout_ns: nanos(timeout) })
    }

    /// Stops several containers in the order of their dependencies, within `timeout`.
    pub(crate) fn shut_containers_down(&self, timeout: Duration) {
        self.send(0, &AgentRequest::Shutdown { timeout_ns: nanos(timeout) });
    }

    pub(crate) fn exec(
        &self,
        container: usize,
        exec: ExecRequest,
        connection: &mut BufReader<&UnixStream>,
    ) -> HandlerResult {
        self.run(&AgentRequest::Exec(to_exec_spec(container, exec)?), connection)
    }

    pub(crate) fn transfer_files(
        &self,
        container: usize,
        exec: ExecRequest,
        connection: &mut BufReader<&UnixStream>,
    ) -> HandlerResult {
        self.run(&AgentRequest::TransferFiles(to_exec_spec(container, exec)?), connection)
    }

    pub(crate) fn logs(
        &self,
        follow: bool,
        container: Option<usize>,
        connection: &mut BufReader<&UnixStream>,
    ) -> HandlerResult {
        let Some(_permit) = self.log_limit.try_acquire() else {
            let message = format!("cannot read the log: it has {MAX_LOG_SESSIONS} readers already");
            return Err(Error::new(ErrorCode::Failed, message));
        };
        self.run(&AgentRequest::Log { follow, container }, connection)
    }

    pub(crate) fn list_unsupported(&self, connection: &mut BufReader<&UnixStream>) -> HandlerResult {
        self.run(&AgentRequest::Unsupported, connection)
    }

    /// Runs a session until the client closes the connection.
    fn run(&self, first_request: &AgentRequest, connection: &mut BufReader<&UnixStream>) -> HandlerResult {
        let stream = *connection.get_ref();
        // An idle session of an earlier primary would otherwise count against the limit for ever.
        let mut has_detached_all = self.has_detached_all.lock().unwrap_or_else(PoisonError::into_inner);
        if !*has_detached_all {
            *has_detached_all = self.send(0, &AgentRequest::DetachAll);
        }
        drop(has_detached_all);
        let id = self.open(first_request, stream);
        let id = id.map_err(|error| Error::new(ErrorCode::Failed, format!("cannot open a session: {error}")))?;
        let mut is_open = self.send(id, first_request);
        if is_open && matches!(first_request, AgentRequest::Log { .. }) {
            wait_for_log_reader(connection);
            is_open = false;
        }
        while is_open {
            is_open = match wire::receive(connection) {
                Ok((StreamRequest::Stdin, bytes)) if bytes.len() <= MAX_STDIN_BYTES => {
                    self.send(id, &AgentRequest::Input(bytes))
                }
                Ok((StreamRequest::CloseStdin, _)) => self.send(id, &AgentRequest::CloseStdin),
                Ok((StreamRequest::Signal(signal), _)) => self.send(id, &AgentRequest::Signal(signal)),
                Ok((StreamRequest::Resize(size), _)) => self.send(id, &AgentRequest::Resize(to_terminal_size(size))),
                _ => false,
            };
        }
        self.send(id, &AgentRequest::Detach);
        // Interrupts a write that the queue's thread may be blocked in. Dropping the queue waits for that
        // thread.
        let _ = stream.shutdown(Shutdown::Both);
        let queue = self.queues().remove(&id);
        drop(queue);
        Ok(None)
    }

    fn open(&self, first_request: &AgentRequest, stream: &UnixStream) -> io::Result<u64> {
        let id = u64::from_le_bytes(random_bytes()?);
        let writer = stream.try_clone()?;
        writer.set_write_timeout(None)?;
        if *first_request != AgentRequest::Unsupported {
            wire::send(stream, &(), &[])?;
        }
        let sessions = self.clone();
        let mut messages = MessageDecoder::default();
        let mut unacknowledged = 0;
        let is_log = matches!(first_request, AgentRequest::Log { .. });
        let queue = OutputQueue::spawn("exec-out".into(), ItemKind::Frames, move |batch| {
            for bytes in batch.iter() {
                messages.push(bytes);
            }
            while let Some((_, response)) = messages.next_message() {
                // The agent sends at most one window of unacknowledged output, which slows the program down
                // to the client's speed.
                unacknowledged += output_bytes(&response) as u64;
                if send_response(&writer, response, is_log).is_err() {
                    return false;
                }
                if unacknowledged >= OUTPUT_WINDOW / 4 {
                    sessions.send(id, &AgentRequest::Ack(std::mem::take(&mut unacknowledged)));
                }
            }
            true
        })?;
        self.queues().insert(id, queue);
        Ok(id)
    }
}

fn to_terminal_size(size: WindowSize) -> TerminalSize {
    TerminalSize { rows: size.rows, columns: size.columns }
}

fn to_exec_spec(container: usize, exec: ExecRequest) -> Result<ExecSpec, Error> {
    let invalid = |cause| Error::new(ErrorCode::InvalidRequest, format!("cannot run the program: {cause}"));
    check_env(&exec.env).map_err(invalid)?;
    let spec = ExecSpec {
        args: exec.command.into_iter().map(String::into_bytes).collect(),
        env: exec.env.into_iter().map(String::into_bytes).collect(),
        directory: exec.workdir.unwrap_or_default().into_bytes(),
        user: exec.user.unwrap_or_default().into_bytes(),
        terminal: exec.terminal.map(to_terminal_size),
        is_detached: exec.detach,
        container,
    };
    if encode_message(u64::MAX, &AgentRequest::Exec(spec.clone())).len() > MAX_MESSAGE_BYTES {
        return Err(invalid(format!("the command line is longer than {MAX_MESSAGE_BYTES} bytes")));
    }
    Ok(spec)
}

/// Waits until the reader of a log closes its connection, or sends anything. It may have no other right, so none of its
/// messages is buffered.
pub(super) fn wait_for_log_reader(connection: &mut impl io::Read) {
    let _ = connection.read_exact(&mut [0]);
}

/// Returns how much of the agent's output window a response takes.
fn output_bytes(response: &AgentResponse) -> usize {
    match response {
        AgentResponse::Output { bytes, .. } => bytes.len(),
        AgentResponse::Log(records) => records.iter().map(pollux_api::OutputRecord::encoded_bytes).sum(),
        _ => 0,
    }
}

fn send_response(client: &UnixStream, response: AgentResponse, is_log: bool) -> io::Result<()> {
    let syscall = |UnsupportedFeature { feature, program, args, count }| UnsupportedSyscall {
        syscall: feature,
        program,
        args,
        count,
    };
    match response {
        AgentResponse::Output { is_stderr: false, bytes } => wire::send(client, &ExecEvent::Stdout, &bytes),
        AgentResponse::Output { is_stderr: true, bytes } => wire::send(client, &ExecEvent::Stderr, &bytes),
        AgentResponse::Log(records) => {
            for record in records {
                wire::send(client, &LogEvent::Part(record.header), &record.bytes)?;
            }
            Ok(())
        }
        AgentResponse::LogStart { end } => wire::send(client, &LogStart { end, run: None }, &[]),
        AgentResponse::Ack(bytes) => wire::send(client, &ExecEvent::StdinConsumed(bytes), &[]),
        AgentResponse::Exited(_) if is_log => wire::send(client, &LogEvent::End, &[]),
        AgentResponse::Exited(status) => wire::send(client, &ExecEvent::Exited(status), &[]),
        AgentResponse::Rejected(cause) => wire::send_error(client, Error::new(ErrorCode::Failed, cause)),
        AgentResponse::Unsupported(features) => {
            wire::send(client, &Vec::from_iter(features.into_iter().map(syscall)), &[])
        }
    }
}

//! Connects API clients to the exec agent of the library OS: `pollux exec`, `logs`, and the unsupported syscalls.
//!
//! The agent is a console of the machine, so its sessions are replicated like any other input. Each session has an id that
//! its client cannot choose, and its own queue, so a client that stops reading blocks no other.

use crate::ports::HostPorts;
use pollux_api::server::Outcome;
use pollux_api::spec::check_env;
use pollux_api::{
    Error, ErrorCode, ExecRequest, Response, STDIN_WINDOW, StreamRequest, UnsupportedSyscall, wire,
};
use pollux_io::console::Console;
use pollux_io::events::EventSender;
use pollux_io::queue::{OutputQueue, Unit};
use pollux_libos::Missing;
use pollux_libos::desk::{
    Ask, Begin, DESK as AGENT, INPUT_WINDOW, MESSAGE_MAX, Messages, Say, WINDOW, message,
};
use pollux_replica::Event;
use pollux_store::random::random_bytes;
use std::collections::BTreeMap;
use std::io::{self, BufReader};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

const _: () = assert!(STDIN_WINDOW == INPUT_WINDOW);

/// The open sessions. Clones share them.
#[derive(Clone)]
pub(crate) struct ExecSessions {
    queues: Arc<Mutex<BTreeMap<u64, OutputQueue>>>,
    events: EventSender,
}

impl ExecSessions {
    pub(crate) fn new(events: EventSender) -> Self {
        Self { queues: Arc::default(), events }
    }

    /// Attaches to the agent's console. Returns the event that closes the workload's standard input.
    pub(crate) fn connect(&self, ports: &mut HostPorts) -> io::Result<Event> {
        let (sessions, mut messages) = (self.clone(), Messages::default());
        let queue = OutputQueue::spawn("exec-agent".into(), Unit::Frames, move |batch| {
            batch.iter().for_each(|bytes| messages.push(bytes));
            while let Some((id, response)) = messages.take::<Say>() {
                sessions.dispatch(id, &response);
            }
            true
        })?;
        ports.add_console(AGENT, Console::through(queue));
        Ok(Event::Console { console: AGENT, bytes: message(0, &Ask::ConsoleEnds) })
    }

    fn queues(&self) -> MutexGuard<'_, BTreeMap<u64, OutputQueue>> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn dispatch(&self, id: u64, response: &Say) {
        if let Some(queue) = self.queues().get(&id) {
            queue.offer(message(id, response));
        } else if !matches!(response, Say::Ended(_)) {
            // The client was connected to the previous primary. Its program must not block on it.
            self.send(id, &Ask::Leave);
        }
    }

    fn send(&self, id: u64, request: &Ask) -> bool {
        self.events.send(Event::Console { console: AGENT, bytes: message(id, request) }).is_ok()
    }

    pub(crate) fn exec(&self, exec: ExecRequest, connection: &mut BufReader<&UnixStream>) -> Outcome {
        let invalid =
            |cause| Error::new(ErrorCode::InvalidRequest, format!("cannot run the program: {cause}"));
        check_env(&exec.env).map_err(invalid)?;
        let request = Ask::Begin(Begin {
            args: exec.command.into_iter().map(String::into_bytes).collect(),
            env: exec.env.into_iter().map(String::into_bytes).collect(),
            folder: exec.workdir.unwrap_or_default().into_bytes(),
            user: exec.user.unwrap_or_default().into_bytes(),
        });
        if message(u64::MAX, &request).len() > MESSAGE_MAX {
            return Err(invalid(format!("the command line is longer than {MESSAGE_MAX} bytes")));
        }
        self.run(&request, connection)
    }

    pub(crate) fn logs(&self, follow: bool, connection: &mut BufReader<&UnixStream>) -> Outcome {
        self.run(&Ask::Log { follows: follow }, connection)
    }

    pub(crate) fn unsupported(&self, connection: &mut BufReader<&UnixStream>) -> Outcome {
        self.run(&Ask::Missing, connection)
    }

    /// Runs a session until the client closes the connection.
    fn run(&self, first: &Ask, connection: &mut BufReader<&UnixStream>) -> Outcome {
        let stream = *connection.get_ref();
        let id = self.open(first, stream);
        let id =
            id.map_err(|error| Error::new(ErrorCode::Failed, format!("cannot open a session: {error}")))?;
        let mut is_open = self.send(id, first);
        while is_open {
            is_open = match wire::receive(connection) {
                Ok((StreamRequest::Stdin, bytes)) if bytes.len() <= STDIN_WINDOW => {
                    self.send(id, &Ask::Input(bytes))
                }
                Ok((StreamRequest::CloseStdin, _)) => self.send(id, &Ask::InputEnds),
                Ok((StreamRequest::Signal(signal), _)) => self.send(id, &Ask::Signal(signal)),
                _ => false,
            };
        }
        self.send(id, &Ask::Leave);
        // Ends a write that the queue's thread may be blocked in. Dropping the queue waits for that thread.
        let _ = stream.shutdown(Shutdown::Both);
        let queue = self.queues().remove(&id);
        drop(queue);
        Ok(None)
    }

    fn open(&self, first: &Ask, stream: &UnixStream) -> io::Result<u64> {
        let (id, writer) = (u64::from_le_bytes(random_bytes()?), stream.try_clone()?);
        writer.set_write_timeout(None)?;
        if *first != Ask::Missing {
            wire::send(stream, &Response::Attached, &[])?;
        }
        let (sessions, mut messages, mut unacknowledged) = (self.clone(), Messages::default(), 0);
        let queue = OutputQueue::spawn("exec-out".into(), Unit::Frames, move |batch| {
            batch.iter().for_each(|bytes| messages.push(bytes));
            std::iter::from_fn(|| messages.take()).all(|(_, response)| {
                let (response, payload) = translate(response);
                let is_written = wire::send(&writer, &response, &payload).is_ok();
                // The agent sends no more than a window ahead, which slows the program down to the client's speed.
                unacknowledged += payload.len() as u64;
                if unacknowledged >= WINDOW / 4 {
                    sessions.send(id, &Ask::Taken(std::mem::take(&mut unacknowledged)));
                }
                is_written
            })
        })?;
        self.queues().insert(id, queue);
        Ok(id)
    }
}

fn translate(response: Say) -> (Response, Vec<u8>) {
    let syscall =
        |Missing { what, program, args, count }| UnsupportedSyscall { syscall: what, program, args, count };
    let response = match response {
        Say::Output { is_error: false, bytes } => return (Response::Stdout, bytes),
        Say::Output { is_error: true, bytes } => return (Response::Stderr, bytes),
        Say::Taken(bytes) => Response::StdinConsumed(bytes),
        Say::Ended(status) => Response::Exited(status),
        Say::Refused(cause) => Response::Error(Error::new(ErrorCode::Failed, cause)),
        Say::Missing(missing) => Response::Unsupported(missing.into_iter().map(syscall).collect()),
    };
    (response, Vec::new())
}

//! Tracks the guest's open calls to orbits (guest functions that run in a forked copy of the VM). Each call is a forked
//! child that is waiting or running, or a result that the guest is fetching.
//!
//! Invariants: the calls of one orbit run one at a time, in order, each on the machine state at the time of the call. A
//! guest can have at most [`MAX_CALLS`] open calls, and twice as many processes including those that are exiting. Only
//! a small part of a result is sent unrequested, so a guest that reads late loses nothing.

use crate::memory;
use crate::sys::fork::fork;
use pollux_codec::orbit::{GuestMessage, MAX_RESULT_BYTES, TaskLimits, TaskOutcome, TaskStatus, part_line};
use pollux_io::events::EventSender;
use pollux_io::rate::RateLimiter;
use pollux_replication::Event;
use rustix::process::{getpriority_process, setpriority_pgrp};
use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::fd::RawFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

/// Maximum number of open calls.
const MAX_CALLS: usize = 16;
/// Upper bound on the time limit that a call may request.
const MAX_CALL_MS: u64 = 600_000;
/// Upper bound on the pages that a call may write: 1 GiB.
const MAX_CALL_PAGES: u64 = 262_144;
/// How often the host's available memory is checked. A child's memory use also grows with the parent VM's
/// writes.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Bytes of a result that are sent unrequested, and bytes sent per fetch.
const FIRST_CHUNK_BYTES: usize = 512;
const CHUNK_BYTES: usize = 16 << 10;
/// A task's nice increment, which gives the replica priority.
const NICE: i32 = 10;

/// The work of a forked child. [`crate::sys::fork`] lists the restrictions that apply there.
pub struct Job<'a> {
    pub(crate) kept_fds: Vec<RawFd>,
    /// Copies what the child still shares with the replica, waits for its turn, and runs the task.
    pub(crate) run: Box<dyn FnOnce(Turn<'_>) -> anyhow::Result<TaskOutcome> + 'a>,
}

/// A child's place in the queue of its orbit.
pub(crate) struct Turn<'a> {
    socket: &'a UnixStream,
    limits: TaskLimits,
    /// An earlier call of the orbit had not ended at the time of this one.
    pub(crate) is_queued: bool,
}

impl Turn<'_> {
    /// Returns when the earlier calls have ended. Fails if this one is cancelled.
    pub(crate) fn wait(mut self) -> io::Result<TaskLimits> {
        self.socket.read_exact(&mut [0]).map(|()| self.limits)
    }
}

/// Gives the replica priority over the calling child and its process group. A failure costs only speed.
pub(crate) fn lower_priority() {
    if let Ok(priority) = getpriority_process(None) {
        let _ = setpriority_pgrp(None, priority + NICE);
    }
}

/// A child process, and the thread that waits for it and kills it.
struct Task {
    socket: Arc<UnixStream>,
    outcome: Receiver<TaskOutcome>,
    is_running: bool,
}

impl Drop for Task {
    fn drop(&mut self) {
        // Wakes the waiting thread.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

enum Stage {
    Task(Task),
    /// The task's result, and the number of bytes already sent to the guest.
    Result(Vec<u8>, usize),
}

struct Call {
    id: u64,
    orbit: u64,
    stage: Stage,
}

impl Call {
    fn send(&mut self, max_bytes: usize, lines: &mut Vec<u8>) {
        if let Stage::Result(data, sent) = &mut self.stage
            && let Some(next) = data[*sent..].chunks(max_bytes).next()
        {
            lines.extend(part_line(self.id, next));
            *sent += next.len();
        }
    }
}

/// The open calls, oldest first.
pub(super) struct Calls {
    open: Vec<Call>,
    /// Each waiting thread holds a clone until its child exits, so the reference count bounds the processes.
    events: Arc<EventSender>,
    /// The machine's memory is a private mapping, so a forked child gets its own copy.
    is_private: bool,
    log_limiter: RateLimiter,
}

impl Calls {
    pub(super) fn new(events: EventSender, is_private: bool) -> Self {
        Self { open: Vec::new(), events: Arc::new(events), is_private, log_limiter: RateLimiter::default() }
    }

    pub(super) fn clear(&mut self) {
        self.open.clear();
    }

    /// Handles the guest's requests from one loop iteration, and appends the responses to `lines`.
    pub(super) fn handle_requests<'a>(
        &mut self,
        requests: Vec<GuestMessage>,
        prepare: impl FnOnce() -> io::Result<Job<'a>>,
        lines: &mut Vec<u8>,
    ) {
        // A well-behaved program sends one request per iteration, so allow only one call and one fetch.
        let mut prepare = Some(prepare);
        let mut may_fetch = true;
        for request in requests {
            match request {
                GuestMessage::Open => self.clear(),
                GuestMessage::Call { id, orbit, limits } => match self.spawn_task(orbit, limits, prepare.take()) {
                    Ok(task) => self.open.push(Call { id, orbit, stage: Stage::Task(task) }),
                    Err(error) => {
                        if let Some(suppressed) = self.log_limiter.try_acquire() {
                            tracing::warn!(suppressed, "Orbit task rejected: {error}");
                        }
                        lines.extend(TaskOutcome::from(TaskStatus::Refused).done_line(id));
                    }
                },
                GuestMessage::Cancel(id) => self.open.retain(|call| call.id != id),
                GuestMessage::Fetch(id) if std::mem::take(&mut may_fetch) => {
                    if let Some(call) = self.open.iter_mut().find(|call| call.id == id) {
                        call.send(CHUNK_BYTES, lines);
                    }
                }
                GuestMessage::Fetch(_)
                | GuestMessage::Data(_)
                | GuestMessage::Returned(_)
                | GuestMessage::Crashed(_) => {}
            }
        }
        self.advance(lines);
    }

    /// Reports finished tasks, and starts the next task of each orbit.
    fn advance(&mut self, lines: &mut Vec<u8>) {
        let mut busy_orbits = Vec::new();
        for call in &mut self.open {
            let Stage::Task(task) = &mut call.stage else { continue };
            if let Ok(outcome) = task.outcome.try_recv() {
                lines.extend(outcome.done_line(call.id));
                call.stage = Stage::Result(outcome.data, 0);
                call.send(FIRST_CHUNK_BYTES, lines);
            } else if !busy_orbits.contains(&call.orbit) {
                busy_orbits.push(call.orbit);
                if !std::mem::replace(&mut task.is_running, true) {
                    // Writing one byte to an empty socket never blocks. A dead child is reported through its
                    // outcome.
                    let _ = (&*task.socket).write(&[0]);
                }
            }
        }
        self.open.retain(|call| !matches!(&call.stage, Stage::Result(data, sent) if *sent == data.len()));
    }

    fn spawn_task<'a>(
        &self,
        orbit: u64,
        limits: TaskLimits,
        prepare: Option<impl FnOnce() -> io::Result<Job<'a>>>,
    ) -> io::Result<Task> {
        let refuse = |reason: &str| Err(io::Error::other(reason));
        let Some(prepare) = prepare else { return refuse("only one call per write is allowed") };
        if !self.is_private {
            return refuse("cannot fork the file-backed memory that the `journal` strategy uses");
        } else if self.open.len() >= MAX_CALLS || Arc::strong_count(&self.events) > 2 * MAX_CALLS {
            return refuse("too many calls are open");
        } else if memory::is_low() {
            return refuse("this host is short of memory");
        }
        let Job { kept_fds, run } = prepare()?;
        let limits = TaskLimits { pages: limits.pages.min(MAX_CALL_PAGES), ..limits };
        let is_queued = self.open.iter().any(|call| call.orbit == orbit && matches!(call.stage, Stage::Task(_)));
        let (child, socket) = fork(kept_fds, |mut socket| {
            let outcome = run(Turn { socket: &socket, limits, is_queued });
            let _ = socket.write_all(&outcome.unwrap_or_else(|_| TaskStatus::Refused.into()).encode());
        })?;
        let timeout = Duration::from_millis(limits.timeout_ms.clamp(1, MAX_CALL_MS));
        socket.set_read_timeout(Some(timeout.min(MEMORY_CHECK_INTERVAL)))?;
        let socket = Arc::new(socket);
        let (sender, outcome) = channel();
        let reader = socket.clone();
        let events = self.events.clone();
        std::thread::Builder::new().name("orbit".into()).spawn(move || {
            let _ = sender.send(wait_for_outcome(&reader, timeout, memory::is_low));
            let _ = events.send(Event::Wakeup);
            drop(child);
        })?;
        Ok(Task { socket, outcome, is_running: false })
    }
}

fn wait_for_outcome(socket: &UnixStream, timeout: Duration, is_memory_low: fn() -> bool) -> TaskOutcome {
    let started = Instant::now();
    let mut bytes = Vec::new();
    let mut reader = socket.take((TaskOutcome::HEADER_BYTES + MAX_RESULT_BYTES) as u64);
    while reader.read_to_end(&mut bytes).is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
        if started.elapsed() >= timeout {
            return TaskStatus::Timeout.into();
        } else if is_memory_low() {
            return TaskStatus::PageLimit.into();
        }
    }
    TaskOutcome::decode(&bytes).unwrap_or_else(|| TaskStatus::Lost.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unresponsive_task_ends_on_timeout_or_low_memory() {
        let (parent, child) = UnixStream::pair().expect("create a socket pair");
        parent.set_read_timeout(Some(Duration::from_millis(1))).expect("set the read timeout");
        assert_eq!(wait_for_outcome(&parent, Duration::from_millis(5), || false).status, TaskStatus::Timeout);
        assert_eq!(wait_for_outcome(&parent, Duration::MAX, || true).status, TaskStatus::PageLimit);
        drop(child);
        assert_eq!(wait_for_outcome(&parent, Duration::MAX, || false).status, TaskStatus::Lost);
    }

    #[test]
    fn call_and_fetch_limits_are_enforced() {
        let mut calls = Calls::new(pollux_io::events::inbox().0, true);
        let result = |id| Call { id, orbit: 0, stage: Stage::Result(vec![0; 1 << 20], 0) };
        calls.open.extend((0..MAX_CALLS as u64).map(result));
        let call = GuestMessage::Call { id: 99, orbit: 0, limits: TaskLimits { steps: 1, pages: 1, timeout_ms: 1 } };
        let mut lines = Vec::new();
        calls.handle_requests(
            vec![call, GuestMessage::Fetch(1), GuestMessage::Fetch(2)],
            || unreachable!("no task may be started"),
            &mut lines,
        );
        assert!(
            lines == [TaskOutcome::from(TaskStatus::Refused).done_line(99), part_line(1, &[0; CHUNK_BYTES])].concat()
        );
    }
}

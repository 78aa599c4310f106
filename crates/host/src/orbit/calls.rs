//! The calls that are open: each is a copy of this process that waits for its turn or runs, or a result that is being fetched.
//!
//! Invariants: calls of one orbit run one at a time, in order, each on the state of its own instant. Whatever a guest says,
//! there are at most [`CALLS_MAX`] calls, and twice as many processes with those that are ending. A guest is sent little that it
//! has not asked for, so that nothing is dropped on the way to one that reads late.

use crate::events::EventSender;
use crate::memory;
use crate::rate::Rate;
use crate::sys::fork::fork;
use pollux_codec::orbit::{Ending, Limits, Outcome, RESULT_BYTES_MAX, Said, part};
use pollux_node::Event;
use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

/// Calls that may be open.
const CALLS_MAX: usize = 16;
/// The longest that one may take, whatever it asks for.
const CALL_MS_MAX: u64 = 600_000;
/// Bytes of a result that come unasked, and with each fetch.
const FIRST_BYTES: usize = 512;
const PART_BYTES: usize = 16 << 10;

/// A process, and the thread that waits for it and ends it.
struct Task {
    socket: Arc<UnixStream>,
    outcome: Receiver<Outcome>,
    runs: bool,
}

impl Drop for Task {
    fn drop(&mut self) {
        // That wakes the thread.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

enum Stage {
    Task(Task),
    /// What it has sent, and how much of that the guest has.
    Result(Vec<u8>, usize),
}

struct Call {
    id: u64,
    orbit: u64,
    stage: Stage,
}

impl Call {
    fn send(&mut self, bytes_max: usize, lines: &mut Vec<u8>) {
        if let Stage::Result(data, sent) = &mut self.stage
            && let Some(next) = data[*sent..].chunks(bytes_max).next()
        {
            lines.extend(part(self.id, next));
            *sent += next.len();
        }
    }
}

/// Oldest first.
pub(super) struct Calls {
    open: Vec<Call>,
    /// Each thread holds one until its process is gone.
    events: Arc<EventSender>,
    /// The machine's memory is this process's own, so that a copy has its own, too.
    is_private: bool,
    refusals: Rate,
}

impl Calls {
    pub(super) fn new(events: EventSender, is_private: bool) -> Self {
        Self { open: Vec::new(), events: Arc::new(events), is_private, refusals: Rate::default() }
    }

    pub(super) fn clear(&mut self) {
        self.open.clear();
    }

    /// Does what the guest has said in one step, and appends what it is to hear. `run` is called in a copy of this process.
    pub(super) fn work(
        &mut self,
        heard: Vec<Said>,
        run: impl FnOnce(Limits) -> Outcome,
        lines: &mut Vec<u8>,
    ) {
        let mut run = Some(run);
        for said in heard {
            match said {
                Said::Open => self.clear(),
                Said::Call { id, orbit, limits } => match self.begin(limits, run.take()) {
                    Ok(task) => self.open.push(Call { id, orbit, stage: Stage::Task(task) }),
                    Err(error) => {
                        if let Some(left_out) = self.refusals.take() {
                            tracing::warn!(left_out, "a task of the guest's is refused: {error}");
                        }
                        lines.extend(Outcome::from(Ending::Refused).line(id));
                    }
                },
                Said::Cancel(id) => self.open.retain(|call| call.id != id),
                Said::Fetch(id) => {
                    if let Some(call) = self.open.iter_mut().find(|call| call.id == id) {
                        call.send(PART_BYTES, lines);
                    }
                }
                Said::Data(_) | Said::Returned(_) | Said::Crashed(_) => {}
            }
        }
        self.move_on(lines);
    }

    /// Tells of those that have ended, and lets the next of each orbit run.
    fn move_on(&mut self, lines: &mut Vec<u8>) {
        let mut busy = Vec::new();
        for call in &mut self.open {
            let Stage::Task(task) = &mut call.stage else { continue };
            if let Ok(outcome) = task.outcome.try_recv() {
                lines.extend(outcome.line(call.id));
                call.stage = Stage::Result(outcome.data, 0);
                call.send(FIRST_BYTES, lines);
            } else if !busy.contains(&call.orbit) {
                busy.push(call.orbit);
                if !std::mem::replace(&mut task.runs, true) {
                    // One byte into an empty socket never waits; a copy that is gone shows in its outcome.
                    let _ = (&*task.socket).write(&[0]);
                }
            }
        }
        self.open.retain(|call| !matches!(&call.stage, Stage::Result(data, sent) if *sent == data.len()));
    }

    fn begin(&self, limits: Limits, run: Option<impl FnOnce(Limits) -> Outcome>) -> io::Result<Task> {
        let refuse = |why: &str| Err(io::Error::other(why));
        let Some(run) = run else { return refuse("one write may make one call") };
        if !self.is_private {
            return refuse("memory in a file cannot be copied; start this side without --memory-folder");
        } else if self.open.len() >= CALLS_MAX || Arc::strong_count(&self.events) > 2 * CALLS_MAX {
            return refuse("too many calls are open");
        } else if memory::is_short() {
            return refuse("this host is short of memory");
        }
        let (child, socket) = fork(|mut socket| {
            if socket.read_exact(&mut [0]).is_ok() {
                let _ = socket.write_all(&run(limits).encode());
            }
        })?;
        socket.set_read_timeout(Some(Duration::from_millis(limits.ms.clamp(1, CALL_MS_MAX))))?;
        let (socket, (tell, outcome)) = (Arc::new(socket), channel());
        let (from, events) = (socket.clone(), self.events.clone());
        std::thread::Builder::new().name("orbit".into()).spawn(move || {
            let _ = tell.send(outcome_of(&from));
            let _ = events.send(Event::Turn);
            drop(child);
        })?;
        Ok(Task { socket, outcome, runs: false })
    }
}

/// A copy says nothing before its task has ended.
fn outcome_of(socket: &UnixStream) -> Outcome {
    let mut bytes = Vec::new();
    match socket.take((Outcome::HEAD_BYTES + RESULT_BYTES_MAX) as u64).read_to_end(&mut bytes) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ending::Time.into(),
        _ => Outcome::decode(&bytes).unwrap_or_else(|| Ending::Lost.into()),
    }
}

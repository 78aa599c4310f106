//! The calls that are open: each is a copy of this process that waits for its turn or runs, or a result that is being fetched.
//!
//! Invariants: calls of one orbit run one at a time, in order, each on the state of its own instant. Whatever a guest says,
//! there are at most [`CALLS_MAX`] calls, and twice as many processes with those that are ending. A guest is sent little that it
//! has not asked for, so that nothing is dropped on the way to one that reads late.

use crate::memory;
use crate::sys::fork::fork;
use pollux_codec::orbit::{Ending, Limits, Outcome, RESULT_BYTES_MAX, Said, part};
use pollux_io::events::EventSender;
use pollux_io::rate::Rate;
use pollux_replica::Event;
use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

/// Calls that may be open.
const CALLS_MAX: usize = 16;
/// The longest that one may take, whatever it asks for.
const CALL_MS_MAX: u64 = 600_000;
/// The most that one may write: 1 GiB.
const CALL_PAGES_MAX: u64 = 262_144;
/// How often the host is asked how much memory it has left: a copy grows with what the VM writes, too.
const ASK_MEMORY_EVERY: Duration = Duration::from_millis(50);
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
        // A program says one line in a step; who says more gets no more for it.
        let (mut run, mut may_fetch) = (Some(run), true);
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
                Said::Fetch(id) if std::mem::take(&mut may_fetch) => {
                    if let Some(call) = self.open.iter_mut().find(|call| call.id == id) {
                        call.send(PART_BYTES, lines);
                    }
                }
                Said::Fetch(_) | Said::Data(_) | Said::Returned(_) | Said::Crashed(_) => {}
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
            return refuse("memory in a file cannot be copied; the strategy `journal` keeps it there");
        } else if self.open.len() >= CALLS_MAX || Arc::strong_count(&self.events) > 2 * CALLS_MAX {
            return refuse("too many calls are open");
        } else if memory::is_short() {
            return refuse("this host is short of memory");
        }
        let (child, socket) = fork(|mut socket| {
            if socket.read_exact(&mut [0]).is_ok() {
                let _ = socket
                    .write_all(&run(Limits { pages: limits.pages.min(CALL_PAGES_MAX), ..limits }).encode());
            }
        })?;
        let time = Duration::from_millis(limits.ms.clamp(1, CALL_MS_MAX));
        socket.set_read_timeout(Some(time.min(ASK_MEMORY_EVERY)))?;
        let (socket, (tell, outcome)) = (Arc::new(socket), channel());
        let (from, events) = (socket.clone(), self.events.clone());
        std::thread::Builder::new().name("orbit".into()).spawn(move || {
            let _ = tell.send(outcome_of(&from, time, memory::is_short));
            let _ = events.send(Event::Turn);
            drop(child);
        })?;
        Ok(Task { socket, outcome, runs: false })
    }
}

fn outcome_of(socket: &UnixStream, time: Duration, is_short: fn() -> bool) -> Outcome {
    let (begun, mut bytes) = (Instant::now(), Vec::new());
    let mut said = socket.take((Outcome::HEAD_BYTES + RESULT_BYTES_MAX) as u64);
    while said.read_to_end(&mut bytes).is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
        if begun.elapsed() >= time {
            return Ending::Time.into();
        } else if is_short() {
            return Ending::Pages.into();
        }
    }
    Outcome::decode(&bytes).unwrap_or_else(|| Ending::Lost.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_that_says_nothing_ends_with_its_time_or_the_hosts_memory() {
        let (ours, theirs) = UnixStream::pair().expect("sockets");
        ours.set_read_timeout(Some(Duration::from_millis(1))).expect("a timeout");
        assert_eq!(outcome_of(&ours, Duration::from_millis(5), || false).ending, Ending::Time);
        assert_eq!(outcome_of(&ours, Duration::MAX, || true).ending, Ending::Pages);
        drop(theirs);
        assert_eq!(outcome_of(&ours, Duration::MAX, || false).ending, Ending::Lost);
    }

    #[test]
    fn a_guest_without_the_library_gets_no_more_calls_and_no_more_at_once() {
        let mut calls = Calls::new(pollux_io::events::inbox().0, true);
        let result = |id| Call { id, orbit: 0, stage: Stage::Result(vec![0; 1 << 20], 0) };
        calls.open.extend((0..CALLS_MAX as u64).map(result));
        let call = Said::Call { id: 99, orbit: 0, limits: Limits { steps: 1, pages: 1, ms: 1 } };
        let mut lines = Vec::new();
        calls.work(
            vec![call, Said::Fetch(1), Said::Fetch(2)],
            |_| unreachable!("no copy is made"),
            &mut lines,
        );
        assert!(lines == [Outcome::from(Ending::Refused).line(99), part(1, &[0; PART_BYTES])].concat());
    }
}

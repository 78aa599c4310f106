//! Inspection sessions: an observer reads the machine as it was at one instant, while the guest continues.
//!
//! ```text
//!  observer (another process)          a thread of the API server           the guest's thread, between two steps
//!     Inspect ────────────────────────► InspectSession ───────────────────► freezes an image
//!     ◄── Frozen
//!     Read { address, length } ───────► request ──────────────────────────► copies from the image
//!     ◄── Memory, and the bytes
//! ```
//!
//! Invariants: the VM never waits for an observer, and works for one only a little between two turns; an observer that
//! hangs, dies or talks nonsense costs an image that is kept for [`SITTING_MAX`] at most, and never when this host is
//! short of memory or a new backup is made, which needs the one image that there is.
//!
//! Not here: what the memory means (`pollux-observer`), how an image is kept while the guest writes (`pollux-riscv`).

use crate::memory;
use pollux_api::server::Outcome;
use pollux_api::{
    Connection, Error, ErrorCode, FrozenState, ReplicaRequest, Response, StreamRequest, Workload, wire,
};
use pollux_io::clock;
use pollux_io::events::EventSender;
use pollux_machine::{Freeze, Inspect};
use pollux_replica::{Event, HostTime, Node};
use pollux_types::{GuestAddr, Icount, PAGE_BYTES};
use std::io::BufReader;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Receiver, Sender, SyncSender, TryRecvError, channel, sync_channel};
use std::time::Duration;

/// How long an observer may look at one instant.
pub const SITTING_MAX: Duration = Duration::from_secs(10);
/// How long one may sit there without a question.
pub const SILENCE_MAX: Duration = Duration::from_secs(2);
/// Bytes of one answer.
pub const READ_BYTES_MAX: u32 = 256 << 10;
/// Bytes of a scrap of memory.
pub const SCRAP_BYTES: usize = 256;
/// Scraps that are gathered at once: their addresses fit into one request.
pub const SCRAPS_MAX: usize = 160;
/// Time between two turns that goes into answers while the guest executes, in nanoseconds.
const PORTION_NS: u64 = 50_000;
/// Pages that are looked at between two looks at the clock.
const PAGES: u64 = 64;
/// How long an instant is waited for at which no hart is in the midst of the kernel's work, in nanoseconds.
const QUIET_WITHIN_NS: u64 = 20_000_000;
/// How often the host is asked how much memory it has left.
const ASK_MEMORY_EVERY_NS: u64 = 50_000_000;

/// What the VM's thread answers.
#[derive(Debug)]
enum Answer {
    Moment(FrozenState),
    /// `None`: not all of it is memory.
    Bytes(Option<Vec<u8>>),
    Page(Option<u64>),
    Not(ErrorCode, &'static str),
}

/// An observer, as the VM's thread sees it: one question at a time.
#[derive(Debug)]
pub(crate) struct InspectSession {
    questions: Receiver<StreamRequest>,
    answers: SyncSender<Answer>,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Empty,
    /// An instant is waited for.
    Wanted(InspectSession, HostTime),
    Taken(Sitting),
    /// The same, and a page is searched for that begins so, from there on.
    Searching(Sitting, u64, String),
}

/// An observer who looks at an image.
#[derive(Debug)]
struct Sitting {
    session: InspectSession,
    /// The image's instant.
    at: Icount,
    begun: HostTime,
    asked: HostTime,
}

impl Sitting {
    /// Also says whether there is more to do at once.
    fn hear<M: Freeze>(self, question: StreamRequest, machine: &mut M, now: HostTime) -> (Stage, bool) {
        let bytes = match question {
            StreamRequest::Find { from, text } if text.len() <= PAGE_BYTES as usize => {
                return (Stage::Searching(self, from, text), true);
            }
            StreamRequest::Read { address: addr, length: len } => {
                machine.inspector().and_then(|image| gather(image, &[addr], len.min(READ_BYTES_MAX) as usize))
            }
            StreamRequest::Gather(addrs) => {
                machine.inspector().and_then(|image| gather(image, &addrs, SCRAP_BYTES))
            }
            StreamRequest::Snapshot => next_piece(machine),
            _ => None,
        };
        (self.answer(Answer::Bytes(bytes), now), false)
    }

    fn answer(self, answer: Answer, now: HostTime) -> Stage {
        let _ = self.session.answers.try_send(answer);
        Stage::Taken(Self { asked: now, ..self })
    }

    /// When it is over, whatever the observer does, and if it does nothing.
    fn ends(&self) -> HostTime {
        let after = |time: HostTime, most: Duration| time.after(most.as_nanos() as u64);
        after(self.begun, SITTING_MAX).min(after(self.asked, SILENCE_MAX))
    }
}

/// The guest thread's half.
#[derive(Debug)]
pub(crate) struct Inspector {
    sessions: Receiver<InspectSession>,
    stage: Stage,
    memory_at: HostTime,
}

impl Inspector {
    pub(crate) fn new(events: EventSender) -> (Self, InspectSessions) {
        let (sender, sessions) = channel();
        (
            Self { sessions, stage: Stage::Empty, memory_at: HostTime(0) },
            InspectSessions { sessions: sender, events },
        )
    }

    /// Between two turns. `is_copied`: the image is another one's, or soon will be. Returns until when to come back at the
    /// latest, if there is more to do.
    pub(crate) fn work<M: Freeze>(&mut self, node: &mut Node<M>, is_copied: bool) -> Option<HostTime> {
        let now = clock::now();
        let (stage, again) = match std::mem::take(&mut self.stage) {
            Stage::Empty => match self.sessions.try_recv().ok() {
                Some(session) => (Stage::Wanted(session, now), true),
                None => return None,
            },
            Stage::Wanted(session, _) if is_copied => {
                let _ = session.answers.try_send(Answer::Not(
                    ErrorCode::WrongState,
                    "it is being copied for a backup, a snapshot or the history; try again",
                ));
                (Stage::Empty, true)
            }
            Stage::Wanted(session, since) => {
                let machine = node.machine();
                // A backup that has taken half a checkpoint is of no instant. Who cannot look at all is told at once.
                let is_time = machine.inspector().is_none_or(|image| {
                    !machine.is_amid() && (image.is_quiet() || now.since(since) > QUIET_WITHIN_NS)
                });
                (if is_time { begin(session, machine, now) } else { Stage::Wanted(session, since) }, true)
            }
            Stage::Taken(sitting) | Stage::Searching(sitting, ..)
                if is_copied
                    || now > sitting.ends()
                    || node.machine().inspector().and_then(|image| image.frozen_at()) != Some(sitting.at)
                    || self.is_short(now) =>
            {
                if !is_copied {
                    node.machine().thaw();
                }
                (Stage::Empty, true)
            }
            Stage::Taken(sitting) => match sitting.session.questions.try_recv() {
                Ok(question) => sitting.hear(question, node.machine(), now),
                Err(TryRecvError::Empty) => (Stage::Taken(sitting), false),
                Err(TryRecvError::Disconnected) => {
                    node.machine().thaw();
                    (Stage::Empty, true)
                }
            },
            Stage::Searching(sitting, from, text) => {
                let find = |image| search(image, from, text.as_bytes(), now.after(PORTION_NS));
                match node.machine().inspector().map_or(Ok(None), find) {
                    Ok(found) => (sitting.answer(Answer::Page(found), now), false),
                    // Whoever waits for an answer is not silent.
                    Err(next) => (Stage::Searching(Sitting { asked: now, ..sitting }, next, text), true),
                }
            }
        };
        self.stage = stage;
        // Somebody who asks wakes this thread; who hangs does not.
        match &self.stage {
            Stage::Taken(sitting) if !again => Some(sitting.ends().after(1)),
            _ => Some(now),
        }
    }

    /// Whether the machine's image is an observer's.
    pub(crate) fn is_taken(&self) -> bool {
        matches!(self.stage, Stage::Taken(_) | Stage::Searching(..))
    }

    fn is_short(&mut self, now: HostTime) -> bool {
        let is_due = now >= self.memory_at;
        if is_due {
            self.memory_at = now.after(ASK_MEMORY_EVERY_NS);
        }
        is_due && memory::is_short()
    }
}

/// Freezes an image and tells the session of which instant.
fn begin<M: Freeze>(session: InspectSession, machine: &mut M, now: HostTime) -> Stage {
    let Some(memory) = machine.inspector().map(|image| image.inspect_range()) else {
        let why = "native workloads do not support this; use `pollux exec` or `pollux logs`";
        let _ = session.answers.try_send(Answer::Not(ErrorCode::Unsupported, why));
        return Stage::Empty;
    };
    machine.freeze();
    let Some(image) = machine.inspector() else { return Stage::Empty };
    let at = image.frozen_at().unwrap_or_default();
    let moment =
        FrozenState { icount: at.0, memory: (memory.start, memory.end), harts: image.inspect_harts() };
    let _ = session.answers.try_send(Answer::Moment(moment));
    Stage::Taken(Sitting { session, at, begun: now, asked: now })
}

/// Memory at these addresses, so many bytes at each.
fn gather(machine: &dyn Inspect, addrs: &[u64], each: usize) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    for addr in addrs.iter().take(SCRAPS_MAX) {
        let from = bytes.len();
        bytes.resize(from + each, 0);
        machine.inspect_memory(GuestAddr(*addr), &mut bytes[from..]).then_some(())?;
    }
    Some(bytes)
}

/// Empty while the image is measured; `None` behind the last.
fn next_piece<M: Freeze>(machine: &mut M) -> Option<Vec<u8>> {
    let mut piece = Vec::new();
    let is_measured = machine.measure_frozen(8 * PAGES as usize).is_some();
    (!is_measured || machine.read_frozen(PAGES as usize, &mut piece)).then_some(piece)
}

/// Looks for a page that begins so. `Err`: not yet, go on from there.
fn search(machine: &dyn Inspect, from: u64, first: &[u8], until: HostTime) -> Result<Option<u64>, u64> {
    let memory = machine.inspect_range();
    let mut found = vec![0; first.len()];
    let Some(mut page) = from.max(memory.start).checked_next_multiple_of(PAGE_BYTES) else { return Ok(None) };
    loop {
        for _ in 0..PAGES {
            if page >= memory.end {
                return Ok(None);
            }
            if machine.inspect_memory(GuestAddr(page), &mut found) && found == first {
                return Ok(Some(page));
            }
            page += PAGE_BYTES;
        }
        if clock::now() > until {
            return Err(page);
        }
    }
}

/// Opens sessions with the guest's thread.
#[derive(Clone, Debug)]
pub(crate) struct InspectSessions {
    sessions: Sender<InspectSession>,
    events: EventSender,
}

impl InspectSessions {
    /// Serves an observer until it disconnects or its image has been released.
    pub(crate) fn serve(&self, connection: &mut BufReader<&UnixStream>) -> Outcome {
        let (requests, questions) = sync_channel(1);
        let (answers, responses) = sync_channel(1);
        let refuse = |code, cause: &str| Error::new(code, format!("cannot inspect the machine: {cause}"));
        let _ = self.sessions.send(InspectSession { questions, answers });
        let stream = *connection.get_ref();
        let _ = stream.set_read_timeout(Some(SITTING_MAX));
        while self.events.send(Event::Turn).is_ok() {
            // Another observer may hold the image for one whole session.
            let (response, payload) = match responses.recv_timeout(SITTING_MAX * 2) {
                Ok(Answer::Moment(state)) => (Response::Frozen(state), Vec::new()),
                Ok(Answer::Bytes(bytes)) => {
                    (Response::Memory { present: bytes.is_some() }, bytes.unwrap_or_default())
                }
                Ok(Answer::Page(page)) => (Response::Page(page), Vec::new()),
                Ok(Answer::Not(code, cause)) => return Err(refuse(code, cause)),
                Err(_) => return Err(refuse(ErrorCode::WrongState, "the image has been released")),
            };
            let Ok((request, _)) =
                wire::send(stream, &response, &payload).and_then(|()| wire::receive(connection))
            else {
                break;
            };
            let _ = requests.send(request);
        }
        Ok(None)
    }
}

/// The observer's end of a session.
#[derive(Debug)]
pub struct Window {
    connection: Connection,
    /// The instant that the session shows.
    pub moment: FrozenState,
}

impl Window {
    /// Freezes an image of `workload`. Fails with `Unsupported` for a native workload.
    pub fn open(workload: &Workload) -> Result<Self, Error> {
        match workload.open(ReplicaRequest::Inspect)? {
            (Response::Frozen(moment), connection) => Ok(Self { connection, moment }),
            (other, _) => Err(other.unexpected()),
        }
    }

    fn bytes(&mut self, request: &StreamRequest) -> Result<Option<Vec<u8>>, Error> {
        self.connection.send(request, &[])?;
        match self.connection.receive()? {
            (Response::Memory { present }, bytes) => Ok(present.then_some(bytes)),
            (other, _) => Err(other.unexpected()),
        }
    }

    fn fill(&mut self, request: &StreamRequest, to: &mut [u8]) -> Result<bool, Error> {
        Ok(self
            .bytes(request)?
            .filter(|bytes| bytes.len() == to.len())
            .map(|bytes| to.copy_from_slice(&bytes))
            .is_some())
    }

    /// Copies at most [`READ_BYTES_MAX`] bytes of guest physical memory. Returns false if the range is not all memory.
    pub fn read(&mut self, address: u64, to: &mut [u8]) -> Result<bool, Error> {
        self.fill(&StreamRequest::Read { address, length: to.len() as u32 }, to)
    }

    /// Like [`Window::read`], for up to [`SCRAPS_MAX`] small ranges.
    pub fn gather(&mut self, addresses: &[u64], to: &mut [[u8; SCRAP_BYTES]]) -> Result<bool, Error> {
        self.fill(&StreamRequest::Gather(addresses.into()), to.as_flattened_mut())
    }

    /// The next part of the machine's snapshot, which may be empty; `None` after the last one.
    pub fn next_piece(&mut self) -> Result<Option<Vec<u8>>, Error> {
        self.bytes(&StreamRequest::Snapshot)
    }

    /// The first page at or after `from` that starts with `text`.
    pub fn find(&mut self, from: u64, text: &str) -> Result<Option<u64>, Error> {
        self.connection.send(&StreamRequest::Find { from, text: text.into() }, &[])?;
        match self.connection.receive()?.0 {
            Response::Page(page) => Ok(page),
            other => Err(other.unexpected()),
        }
    }
}

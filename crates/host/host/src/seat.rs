//! A seat for whoever observes the VM: a look into it as it was at one instant, while it runs on.
//!
//! ```text
//!  observer (a process of its own)     a thread of the control socket       the VM's thread, between two turns
//!     {"op":"observe"} ───────────────► Visitor ──────────────────────────► freezes an image
//!     ◄── {"icount":…,"memory":…,"harts":…}
//!     {"read":[ADDRESS,LENGTH]} ──────► Question ─────────────────────────► copies from the image
//!     ◄── {"bytes":LENGTH}, and those bytes
//! ```
//!
//! Invariants: the VM never waits for an observer, and works for one only a little between two turns; an observer that
//! hangs, dies or talks nonsense costs an image that is kept for [`SITTING_MAX`] at most, and never when this host is
//! short of memory or a new backup is made, which needs the one image that there is.
//!
//! Not here: what the memory means (`pollux-observer`), how an image is kept while the guest writes (`pollux-riscv`).

use crate::clock;
use crate::control::request_line;
use crate::events::EventSender;
use crate::memory;
use crate::ports::HostPorts;
use pollux_machine::{Freeze, Inspect};
use pollux_replica::{Event, HostTime, Node};
use pollux_types::{GuestAddr, Icount, PAGE_BYTES};
use serde::{Deserialize, Serialize};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Receiver, Sender, SyncSender, TryRecvError, sync_channel};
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
/// The longest line of an answer: eight harts' registers.
const ANSWER_BYTES_MAX: u64 = 1 << 20;

/// An instant of the VM.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Moment {
    /// Which.
    pub icount: u64,
    /// Where its memory begins and ends.
    pub memory: (u64, u64),
    /// Every hart's registers by name.
    pub harts: Vec<Vec<(String, u64)>>,
}

/// What an observer may ask.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Question {
    /// Memory: where, and how much.
    Read(u64, u32),
    /// A scrap from each of these addresses on.
    Gather(Vec<u64>),
    /// The first page at or behind an address that begins with this text.
    Find(u64, String),
    /// The next bytes of the image's snapshot. What is in them can be read no more.
    Snapshot,
}

/// What the VM's thread answers.
#[derive(Debug)]
enum Answer {
    Moment(Moment),
    /// `None`: not all of it is memory.
    Bytes(Option<Vec<u8>>),
    Page(Option<u64>),
    Not(&'static str),
}

/// An observer, as the VM's thread sees it: one question at a time.
#[derive(Debug)]
pub(crate) struct Visitor {
    questions: Receiver<Question>,
    answers: SyncSender<Answer>,
}

/// Where visitors go in.
pub(crate) type Door = Sender<Visitor>;

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Empty,
    /// An instant is waited for.
    Wanted(Visitor, HostTime),
    Taken(Sitting),
    /// The same, and a page is searched for that begins so, from there on.
    Searching(Sitting, u64, String),
}

/// An observer who looks at an image.
#[derive(Debug)]
struct Sitting {
    visitor: Visitor,
    /// The image's instant.
    at: Icount,
    begun: HostTime,
    asked: HostTime,
}

impl Sitting {
    /// Also says whether there is more to do at once.
    fn hear<M: Freeze>(self, question: Question, machine: &mut M, now: HostTime) -> (Stage, bool) {
        let bytes = match question {
            Question::Find(from, text) => return (Stage::Searching(self, from, text), true),
            Question::Read(addr, len) => {
                machine.inspector().and_then(|image| gather(image, &[addr], len.min(READ_BYTES_MAX) as usize))
            }
            Question::Gather(addrs) => {
                machine.inspector().and_then(|image| gather(image, &addrs, SCRAP_BYTES))
            }
            Question::Snapshot => next_piece(machine),
        };
        (self.answer(Answer::Bytes(bytes), now), false)
    }

    fn answer(self, answer: Answer, now: HostTime) -> Stage {
        let _ = self.visitor.answers.try_send(answer);
        Stage::Taken(Self { asked: now, ..self })
    }

    /// When it is over, whatever the observer does, and if it does nothing.
    fn ends(&self) -> HostTime {
        let after = |time: HostTime, most: Duration| time.after(most.as_nanos() as u64);
        after(self.begun, SITTING_MAX).min(after(self.asked, SILENCE_MAX))
    }
}

/// The seat, as the VM's thread has it.
#[derive(Debug, Default)]
pub(crate) struct Seat {
    stage: Stage,
    memory_at: HostTime,
}

impl Seat {
    /// Between two turns. `is_copied`: the image is another one's, or soon will be. Returns until when to come back at the
    /// latest, if there is more to do.
    pub(crate) fn work<M: Freeze>(
        &mut self,
        node: &mut Node<M>,
        ports: &HostPorts,
        is_copied: bool,
    ) -> Option<HostTime> {
        let now = clock::now();
        let (stage, again) = match std::mem::take(&mut self.stage) {
            Stage::Empty => match ports.next_visitor() {
                Some(visitor) => (Stage::Wanted(visitor, now), true),
                None => return None,
            },
            Stage::Wanted(visitor, _) if is_copied => {
                let _ = visitor.answers.try_send(Answer::Not(
                    "the machine is being copied, for a backup, a snapshot or the journal; look again soon",
                ));
                (Stage::Empty, true)
            }
            Stage::Wanted(visitor, since) => {
                let machine = node.machine();
                // A backup that has taken half a checkpoint is of no instant. Who cannot look at all is told at once.
                let is_time = machine.inspector().is_none_or(|image| {
                    !machine.is_amid() && (image.is_quiet() || now.since(since) > QUIET_WITHIN_NS)
                });
                (if is_time { begin(visitor, machine, now) } else { Stage::Wanted(visitor, since) }, true)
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
            Stage::Taken(sitting) => match sitting.visitor.questions.try_recv() {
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

/// Freezes an image and tells the visitor of which instant.
fn begin<M: Freeze>(visitor: Visitor, machine: &mut M, now: HostTime) -> Stage {
    let Some(memory) = machine.inspector().map(|image| image.inspect_range()) else {
        let why = "it runs programs without a kernel: see `pollux logs`";
        let _ = visitor.answers.try_send(Answer::Not(why));
        return Stage::Empty;
    };
    machine.freeze();
    let Some(image) = machine.inspector() else { return Stage::Empty };
    let at = image.frozen_at().unwrap_or_default();
    let moment = Moment { icount: at.0, memory: (memory.start, memory.end), harts: image.inspect_harts() };
    let _ = visitor.answers.try_send(Answer::Moment(moment));
    Stage::Taken(Sitting { visitor, at, begun: now, asked: now })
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

/// Serves an observer on the connection that it has asked on, until it has gone or has looked for long enough.
pub(crate) fn serve(stream: &UnixStream, events: &EventSender) -> io::Result<()> {
    let (ask, questions) = sync_channel(1);
    let (answers, answer) = sync_channel(1);
    // One write each: whoever is woken by the first of two may keep this thread from the second.
    let send = |line: serde_json::Value, bytes: &[u8]| {
        (&*stream).write_all(&[line.to_string().as_bytes(), b"\n", bytes].concat())
    };
    let say = |line| send(line, &[]);
    let wake = || events.send(Event::Turn).map_err(|_| io::ErrorKind::BrokenPipe);
    events.door().send(Visitor { questions, answers }).map_err(|_| io::ErrorKind::BrokenPipe)?;
    wake()?;
    loop {
        // Another observer may sit there.
        match answer.recv_timeout(SITTING_MAX * 2) {
            Ok(Answer::Moment(moment)) => say(serde_json::to_value(moment)?)?,
            Ok(Answer::Bytes(None)) => say(serde_json::json!({ "bytes": null }))?,
            Ok(Answer::Bytes(Some(bytes))) => send(serde_json::json!({ "bytes": bytes.len() }), &bytes)?,
            Ok(Answer::Page(page)) => say(serde_json::json!({ "page": page }))?,
            Ok(Answer::Not(why)) => return say(serde_json::json!({ "error": why })),
            Err(_) => return say(serde_json::json!({ "error": "the image has been let go" })),
        }
        let Some(line) = request_line(stream).filter(|line| !line.is_empty()) else { return Ok(()) };
        let question = match serde_json::from_str::<Question>(&line) {
            Ok(question) => question,
            Err(error) => return say(serde_json::json!({ "error": format!("not a question: {error}") })),
        };
        // Whose image has been let go finds no answer, and says so.
        let _ = ask.send(question);
        wake()?;
    }
}

/// An observer's end: a look at one instant of a VM in another process.
#[derive(Debug)]
pub struct Window {
    stream: BufReader<UnixStream>,
    /// Which instant.
    pub moment: Moment,
}

/// An answer's line, whichever it is.
#[derive(Deserialize)]
struct Reply<T> {
    error: Option<String>,
    #[serde(flatten)]
    answer: Option<T>,
}

#[derive(Deserialize)]
struct Bytes {
    bytes: Option<usize>,
}

#[derive(Deserialize)]
struct Page {
    page: Option<u64>,
}

impl Window {
    /// Of a connection on which `{"op":"observe"}` has been asked.
    pub(crate) fn open(stream: UnixStream) -> io::Result<Self> {
        stream.set_read_timeout(Some(SITTING_MAX * 2))?;
        let mut window = Self { stream: BufReader::new(stream), moment: Moment::default() };
        window.moment = window.reply()?;
        Ok(window)
    }

    fn reply<T: for<'a> Deserialize<'a>>(&mut self) -> io::Result<T> {
        let mut line = String::new();
        if (&mut self.stream).take(ANSWER_BYTES_MAX).read_line(&mut line)? == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the instance hung up"));
        }
        let reply: Reply<T> = serde_json::from_str(&line)?;
        match (reply.error, reply.answer) {
            (Some(error), _) => Err(io::Error::other(error)),
            (None, Some(answer)) => Ok(answer),
            (None, None) => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    fn ask(&mut self, question: &Question) -> io::Result<()> {
        let line = serde_json::to_string(question)? + "\n";
        self.stream.get_mut().write_all(line.as_bytes())
    }

    /// Copies memory, at most [`READ_BYTES_MAX`] bytes. False: not all of it is memory.
    pub fn read(&mut self, addr: u64, to: &mut [u8]) -> io::Result<bool> {
        self.ask(&Question::Read(addr, to.len() as u32))?;
        self.receive(to)
    }

    /// The same for up to [`SCRAPS_MAX`] scraps.
    pub fn gather(&mut self, addrs: &[u64], to: &mut [[u8; SCRAP_BYTES]]) -> io::Result<bool> {
        self.ask(&Question::Gather(addrs.into()))?;
        self.receive(to.as_flattened_mut())
    }

    fn receive(&mut self, to: &mut [u8]) -> io::Result<bool> {
        match self.reply::<Bytes>()?.bytes {
            None => Ok(false),
            Some(bytes) if bytes == to.len() => self.stream.read_exact(to).map(|()| true),
            Some(_) => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// The next bytes of the machine's snapshot, which may be none; `None`: that was all.
    pub fn next_piece(&mut self) -> io::Result<Option<Vec<u8>>> {
        self.ask(&Question::Snapshot)?;
        let Some(bytes) = self.reply::<Bytes>()?.bytes else { return Ok(None) };
        let mut piece = Vec::new();
        (&mut self.stream).take(bytes as u64).read_to_end(&mut piece)?;
        Ok(Some(piece))
    }

    /// The first page at or behind an address that begins with this text.
    pub fn find(&mut self, from: u64, text: &str) -> io::Result<Option<u64>> {
        self.ask(&Question::Find(from, text.into()))?;
        Ok(self.reply::<Page>()?.page)
    }
}

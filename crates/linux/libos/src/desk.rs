//! The desk: where programs are begun in a machine that runs (`pollux exec`), and where what its programs have said is read
//! again (`pollux logs`).
//!
//! It is a console of its own, [`DESK`]. What is asked there is an input as typed words are, so that every replica does the
//! same, and what is answered is an output. Who comes has a *session*, by a number that nobody else has. Invariants: a
//! session is told no more than [`WINDOW`] bytes that it has not taken; what makes no sense is dropped; how many sessions
//! there are, and what each holds, is bounded.
//!
//! Not here: who may come to the desk, and how (the host's business).

use crate::backend::{Backend, SpaceId, TaskId};
use crate::errno::Errno;
use crate::exec::BadStart;
use crate::file::{Fd, Kind, O_WRONLY};
use crate::kernel::Libos;
use crate::map::Space;
use crate::process::Process;
use crate::signal::{self, Info, SIGHUP, SIGNALS};
use crate::task::Task;
use crate::turn::{Answer, Halt, Turn};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use pollux_types::{ConsoleId, Output};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The console that the desk is.
pub const DESK: ConsoleId = ConsoleId::Virtio(9);
/// Bytes that the desk takes at a time.
pub const DESK_ROOM: usize = 64 << 10;
/// Bytes that are said to a session before it has taken any.
pub const WINDOW: u64 = 256 << 10;
/// Bytes for a program's standard input that may be under way.
pub const INPUT_WINDOW: usize = 4096;
/// The longest message; a command line is no longer.
pub const MESSAGE_MAX: usize = 32 << 10;
/// Most sessions at a time.
const SESSIONS_MAX: usize = 64;
/// What programs have said last is kept, up to so many bytes.
const LOG_MAX: usize = 256 << 10;
/// Bytes that are said at once.
const PIECE: u64 = 16 << 10;

/// The number of the pseudo-call in which a program begins. No program can make it.
pub(crate) const BEGIN: u64 = u64::MAX;

/// A program that is to begin.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Begin {
    /// It, and its arguments.
    pub args: Vec<Vec<u8>>,
    /// `NAME=value`, besides what the machine's first program was given.
    pub env: Vec<Vec<u8>>,
    /// Where; empty: where the first program began.
    pub folder: Vec<u8>,
    /// As whom, `USER[:GROUP]`; empty: as the first program.
    pub user: Vec<u8>,
}

/// What a session asks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Ask {
    /// Begin a program; the session is its terminal.
    Begin(Begin),
    /// For its standard input.
    Input(Vec<u8>),
    /// There will be no more of that.
    InputEnds,
    /// So many bytes of what was said have been taken.
    Taken(u64),
    /// A signal for the program.
    Signal(u32),
    /// Nobody is there any more.
    Leave,
    /// Say again what programs have said on the console; and go on with that.
    Log {
        /// Until the machine ends.
        follows: bool,
    },
    /// What has been asked for that is not there?
    Missing,
    /// Nobody will type anything more on the console, which is no terminal: its readers come to the end.
    ConsoleEnds,
}

/// What a session is told.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Say {
    /// A program's words.
    Output {
        /// On its standard error.
        is_error: bool,
        /// What.
        bytes: Vec<u8>,
    },
    /// So many bytes of input have been taken.
    Taken(u64),
    /// That was all. As a shell has it: the program's status, or 128 and the signal that ended it.
    Ended(i32),
    /// It cannot be.
    Refused(String),
    /// What programs have asked for in vain.
    Missing(Vec<crate::Missing>),
}

/// A message of a session, as bytes.
#[must_use]
pub fn message(session: u64, what: &impl Serialize) -> Vec<u8> {
    let mut bytes = postcard::to_extend(&(session, what), Vec::from([0; 4])).unwrap_or_default();
    let len = bytes.len().saturating_sub(4) as u32;
    if let Some(length) = bytes.first_chunk_mut::<4>() {
        *length = len.to_le_bytes();
    }
    bytes
}

/// Finds messages in a stream of bytes.
#[derive(Clone, Debug, Default)]
pub struct Messages {
    bytes: Vec<u8>,
}

impl Messages {
    /// More of the stream.
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// The oldest message that is whole, and whose it is. What is none is passed over.
    pub fn take<T: DeserializeOwned>(&mut self) -> Option<(u64, T)> {
        loop {
            let (length, rest) = self.bytes.split_first_chunk::<4>()?;
            let len = u32::from_le_bytes(*length) as usize;
            if len > MESSAGE_MAX {
                self.bytes.clear();
                return None;
            }
            let read = postcard::from_bytes(rest.get(..len)?).ok();
            self.bytes.drain(..4 + len);
            if read.is_some() {
                return read;
            }
        }
    }
}

#[derive(Default)]
struct Session {
    /// Its program's process; 0 for one who has none.
    pid: u32,
    /// The program's standard files, as far as this end is open.
    pipes: [Option<u32>; 3],
    /// For its standard input, and not in the pipe yet.
    input: VecDeque<u8>,
    input_ends: bool,
    /// Bytes that may be said.
    room: u64,
    ended: Option<i32>,
    /// The next byte of the log that is to be said, and whether it is to go on.
    log: Option<(u64, bool)>,
}

/// Words and environment of a program whose task is there.
type Words = (Vec<Vec<u8>>, Vec<Vec<u8>>);

#[derive(Default)]
pub(crate) struct Desk {
    asked: Messages,
    sessions: BTreeMap<u64, Session>,
    wanted: VecDeque<(u64, Begin)>,
    programs: BTreeMap<TaskId, Words>,
    /// What programs have said last, and how much they have said in all.
    log: VecDeque<u8>,
    log_end: u64,
}

impl Desk {
    /// Whether a program is to begin.
    pub(crate) fn is_wanted(&self) -> bool {
        !self.wanted.is_empty()
    }
}

impl Libos {
    /// Somebody asks for something at the desk.
    pub(crate) fn ask_desk(&mut self, bytes: &[u8]) {
        self.desk.asked.push(bytes);
        while let Some((id, ask)) = self.desk.asked.take() {
            self.answer_desk(id, ask);
        }
    }

    fn tell(&mut self, id: u64, say: &Say) {
        self.outputs.push_back(Output::Console { console: DESK, bytes: message(id, say) });
    }

    fn answer_desk(&mut self, id: u64, ask: Ask) {
        let is_new = !self.desk.sessions.contains_key(&id);
        match ask {
            Ask::Begin(_) | Ask::Log { .. } if self.desk.sessions.len() >= SESSIONS_MAX || !is_new => {
                self.tell(
                    id,
                    &Say::Refused(format!("{SESSIONS_MAX} sessions are open in this machine already")),
                );
            }
            Ask::Begin(begin) => {
                self.desk.sessions.insert(id, Session { room: WINDOW, ..Session::default() });
                self.desk.wanted.push_back((id, begin));
            }
            Ask::Log { follows } => {
                let log = Some((0, follows));
                self.desk.sessions.insert(id, Session { room: WINDOW, log, ..Session::default() });
                self.tell_log(id);
            }
            Ask::Missing => {
                let missing = self.report.missing();
                self.tell(id, &Say::Missing(missing));
            }
            Ask::Leave => self.leave_desk(id),
            Ask::ConsoleEnds => self.end_typing(),
            Ask::Signal(number) if (1..=SIGNALS).contains(&number) => {
                let pid = self.desk.sessions.get(&id).map_or(0, |session| session.pid);
                signal::send_process(self, pid, Info::kernel(number));
            }
            Ask::Signal(_) => {}
            Ask::Input(_) | Ask::InputEnds | Ask::Taken(_) => {
                let Some(session) = self.desk.sessions.get_mut(&id) else { return };
                match ask {
                    Ask::Input(bytes) => {
                        let room = (2 * INPUT_WINDOW).saturating_sub(session.input.len());
                        session.input.extend(bytes.into_iter().take(room));
                    }
                    Ask::Taken(bytes) => session.room = session.room.saturating_add(bytes).min(WINDOW),
                    _ => session.input_ends = true,
                }
                self.feed(id);
                self.listen_to(id);
                self.tell_log(id);
            }
        }
    }

    /// Nobody listens to a session any more: its program hears of it, and speaks into nothing.
    fn leave_desk(&mut self, id: u64) {
        self.desk.wanted.retain(|(wanted, _)| *wanted != id);
        let pid = self.desk.sessions.get(&id).map_or(0, |session| session.pid);
        self.end_session(id);
        if pid != 0 {
            signal::send_process(self, pid, Info::kernel(SIGHUP));
        }
    }

    fn end_session(&mut self, id: u64) {
        let Some(session) = self.desk.sessions.remove(&id) else { return };
        for (number, pipe) in session.pipes.into_iter().enumerate() {
            if let Some(pipe) = pipe {
                self.close_pipe(pipe, number != 0, number == 0);
            }
        }
    }

    /// Gives a program what there is for its standard input, as far as it has room.
    pub(crate) fn feed(&mut self, id: u64) {
        let Some(session) = self.desk.sessions.get_mut(&id) else { return };
        let Some(pipe) = session.pipes[0] else { return };
        let input: Vec<u8> = session.input.iter().copied().collect();
        let taken = match input.len() {
            0 => 0,
            // Who does not read any more has had enough.
            len => self.write_pipe(pipe, &input).unwrap_or(len),
        };
        let Some(session) = self.desk.sessions.get_mut(&id) else { return };
        session.input.drain(..taken);
        if session.input_ends && session.input.is_empty() {
            session.pipes[0] = None;
            self.close_pipe(pipe, false, true);
        }
        if taken > 0 {
            self.tell(id, &Say::Taken(taken as u64));
        }
    }

    /// Says what a session's program has said, as far as the session has room; and that it has ended, last of all.
    pub(crate) fn listen_to(&mut self, id: u64) {
        loop {
            let Some(session) = self.desk.sessions.get(&id) else { return };
            let (pipes, room, ended) = (session.pipes, session.room.min(PIECE), session.ended);
            let talks = |number: &usize| pipes[*number].is_some_and(|pipe| self.pipe_len(pipe) > 0);
            match [1, 2].into_iter().find(talks) {
                None => {
                    if let Some(status) = ended {
                        self.tell(id, &Say::Ended(status));
                        self.end_session(id);
                    }
                    return;
                }
                Some(_) if room == 0 => return,
                Some(number) => {
                    let read = pipes[number].map(|pipe| self.read_pipe(pipe, room as usize));
                    let Some(Ok(Some(bytes))) = read else { return };
                    if let Some(session) = self.desk.sessions.get_mut(&id) {
                        session.room -= bytes.len() as u64;
                    }
                    self.tell(id, &Say::Output { is_error: number == 2, bytes });
                }
            }
        }
    }

    /// A process that nobody in the machine has begun has ended, with a status as a shell has it.
    pub(crate) fn program_ended(&mut self, pid: u32, status: i32) {
        let session = self.desk.sessions.iter_mut().find(|(_, session)| session.pid == pid);
        let Some((&id, session)) = session else { return };
        session.ended = Some(status);
        self.listen_to(id);
    }

    /// Programs write on the console.
    pub(crate) fn note_log(&mut self, bytes: &[u8]) {
        let desk = &mut self.desk;
        desk.log.extend(&bytes[bytes.len().saturating_sub(LOG_MAX)..]);
        let excess = desk.log.len().saturating_sub(LOG_MAX);
        desk.log.drain(..excess);
        desk.log_end += bytes.len() as u64;
        let readers: Vec<u64> = desk.sessions.iter().filter(|(_, s)| s.log.is_some()).map(|s| *s.0).collect();
        readers.into_iter().for_each(|id| self.tell_log(id));
    }

    /// Says what is new in the log. Who reads too slowly misses what is kept no more.
    fn tell_log(&mut self, id: u64) {
        loop {
            let desk = &mut self.desk;
            let Some(session) = desk.sessions.get_mut(&id) else { return };
            let Some((at, follows)) = session.log else { return };
            let first = desk.log_end - desk.log.len() as u64;
            let from = at.max(first) - first;
            let len = (desk.log.len() as u64 - from).min(session.room).min(PIECE);
            session.log = Some((first + from + len, follows));
            session.room -= len;
            if len == 0 {
                if from == desk.log.len() as u64 && !follows {
                    self.tell(id, &Say::Ended(0));
                    self.end_session(id);
                }
                return;
            }
            let bytes = desk.log.range(from as usize..(from + len) as usize).copied().collect();
            self.tell(id, &Say::Output { is_error: false, bytes });
        }
    }

    /// Begins the programs that have been asked for: each has a process that is nobody's child.
    pub(crate) fn begin_wanted(&mut self, back: &mut dyn Backend) {
        while let Some((id, begin)) = self.desk.wanted.pop_front() {
            let name =
                String::from_utf8_lossy(begin.args.first().map_or(&b""[..], Vec::as_slice)).into_owned();
            if let Err(errno) = self.begin_program(id, begin, back) {
                let why = BadStart { program: name, errno }.to_string();
                self.tell(id, &Say::Refused(why));
                self.end_session(id);
            }
        }
    }

    fn begin_program(&mut self, id: u64, begin: Begin, back: &mut dyn Backend) -> Result<(), Errno> {
        let user = if begin.user.is_empty() { self.setup.user.clone() } else { begin.user };
        let user = self.user(&user, back)?;
        let folder = if begin.folder.is_empty() { self.setup.folder.clone() } else { begin.folder };
        let folder = self.folder_named(&folder)?;
        let mut env = self.setup.env.clone();
        let name = |entry: &[u8]| entry.split(|&byte| byte == b'=').next().unwrap_or(&[]).to_vec();
        env.retain(|old| !begin.env.iter().any(|new| name(new) == name(old)));
        env.extend(begin.env);
        user.complete(&mut env);
        let space = SpaceId(self.next_space);
        back.make_space(space, None).map_err(|_| Errno::ENOMEM)?;
        self.next_space += 1;
        self.spaces.insert(space, Space::new());
        let pid = self.new_id();
        let task = TaskId(pid);
        let mut process = Process::first(space, folder);
        (process.id, process.group, process.session, process.started_ns) = (pid, pid, pid, self.now.0);
        user.own(&mut process);
        process.tasks.insert(task);
        self.vfs.hold(folder);
        self.processes.insert(pid, process);
        let begun = self.open_session(id, pid);
        self.desk.programs.insert(task, (begin.args, env));
        let call = Some((BEGIN, [0; 6]));
        self.tasks.insert(task, Task { call, ..Task::new(task, pid, crate::arch::Regs::default()) });
        self.ready.push_back(task);
        begun
    }

    /// Three pipes between a session and its program.
    fn open_session(&mut self, id: u64, pid: u32) -> Result<(), Errno> {
        for number in 0..3 {
            let pipe = self.new_pipe()?;
            if let Some(pipe) = self.pipes.get_mut(pipe) {
                (pipe.readers, pipe.writers, pipe.desk) = (1, 1, Some((id, number == 0)));
            }
            let path = format!("pipe:[{pipe}]").into_bytes();
            let (kind, flags) = match number {
                0 => (Kind::PipeIn(pipe), 0),
                _ => (Kind::PipeOut(pipe), O_WRONLY),
            };
            let file = self.open_file(kind, flags, None, path)?;
            if let Some(session) = self.desk.sessions.get_mut(&id) {
                (session.pid, session.pipes[number]) = (pid, Some(pipe));
            }
            if let Some(process) = self.processes.get_mut(&pid) {
                process.fds.push(Some(Fd { file, closes_on_exec: false }));
            }
        }
        self.feed(id);
        Ok(())
    }
}

impl Turn<'_> {
    /// The first turn of a program that was asked for at the desk. `None`: this task is none.
    pub(crate) fn begin_asked(&mut self) -> Option<Answer> {
        let (args, env) = self.os.desk.programs.remove(&self.id)?;
        let name = args.first().cloned().unwrap_or_default();
        let found = self.look_in_path(&name, &env);
        let found = found.and_then(|(ino, path)| self.find_program(ino, path, args, env));
        let errno = match found {
            Ok(program) => return Some(self.become_program(program).and(Err(Halt::Done))),
            Err(errno) => errno,
        };
        let program = String::from_utf8_lossy(&name).into_owned();
        let why = format!("{}\n", BadStart { program, errno });
        let out = self.process().fds.get(2).copied().flatten().and_then(|fd| self.os.files.get(fd.file));
        if let Some(Kind::PipeOut(pipe)) = out.map(|file| file.kind.clone()) {
            let _ = self.os.write_pipe(pipe, why.as_bytes());
        }
        // As a shell has it.
        self.end_process(if errno == Errno::ENOENT { 127 } else { 126 } << 8);
        Some(Err(Halt::Done))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_come_out_as_they_went_in_whatever_the_pieces_and_nonsense_is_passed_over() {
        let asks = [Ask::Missing, Ask::Input(Vec::from(*b"abc")), Ask::Taken(7)];
        let mut stream: Vec<u8> = asks.iter().flat_map(|ask| message(5, ask)).collect();
        stream.splice(..0, [2, 0, 0, 0, 0xff, 0xff]);
        let mut messages = Messages::default();
        let mut found = Vec::new();
        for byte in stream {
            messages.push(&[byte]);
            found.extend(messages.take::<Ask>());
        }
        assert_eq!(found, asks.map(|ask| (5, ask)));
        messages.push(&[0xff; 64]);
        assert_eq!(messages.take::<Ask>(), None);
        assert!(messages.bytes.is_empty(), "there is no telling where the next one begins");
    }
}

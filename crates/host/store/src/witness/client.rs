//! A witness as its hosts use it.
//!
//! Invariant: no question waits longer than it is told to, and one without an answer is *unknown*. Every question may be
//! asked twice: a claim that stands is won again, and a change is known by who made it. A connection that was idle may be
//! gone, so a question that finds it so is asked once more over a new one.

use super::message::{ANSWER_BYTES_MAX, Answer, GREETING, Question, receive, send};
use super::server::{Duplex, WAIT_MAX};
use crate::random::random_bytes;
use pollux_arbiter::registry::{
    Change, Entry, EntryError, Mark, Registry, Revision, validate_entry, validate_key,
};
use pollux_arbiter::{Arbiter, ArbiterId, Claim, ClaimError, Decision, decode, encode, validate_name};
use pollux_types::Generation;
use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// How long each address may take to accept a connection.
const CONNECT_PATIENCE: Duration = Duration::from_secs(2);
/// How long an answer may take: a disk that syncs slowly is waited for.
const ANSWER_PATIENCE: Duration = Duration::from_secs(10);

/// Makes a connection to a witness fit to talk over: as it is, or after both sides have proven who they are.
pub trait Dial: Send + Sync + fmt::Debug {
    /// What is then spoken over.
    fn dial(&self, stream: TcpStream) -> io::Result<Box<dyn Duplex>>;
}

/// Talks in the open.
#[derive(Clone, Copy, Debug)]
pub struct Plain;

impl Dial for Plain {
    fn dial(&self, stream: TcpStream) -> io::Result<Box<dyn Duplex>> {
        Ok(Box::new(stream))
    }
}

/// An open connection.
struct Line {
    stream: Box<dyn Duplex>,
    /// The same connection, for its deadlines.
    socket: TcpStream,
}

/// A witness that holds an arbiter.
pub struct WitnessArbiter {
    address: String,
    dial: Arc<dyn Dial>,
    id: ArbiterId,
    /// Only its owner speaks over it; the lock lets a shared reference be held by several threads.
    line: Mutex<Option<Line>>,
}

impl Clone for WitnessArbiter {
    /// Another way to the same witness, with a connection of its own.
    fn clone(&self) -> Self {
        Self {
            address: self.address.clone(),
            dial: Arc::clone(&self.dial),
            id: self.id,
            line: Mutex::default(),
        }
    }
}

impl fmt::Debug for WitnessArbiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WitnessArbiter").field("address", &self.address).field("id", &self.id).finish()
    }
}

/// Why nothing is known of a witness's claims or entries.
#[derive(Debug, thiserror::Error)]
pub enum WitnessError {
    /// No connection, or no answer in time.
    #[error("cannot reach the witness {address}: {source}; is \"pollux serve witness\" running there?")]
    Reach {
        /// The witness.
        address: String,
        /// What happened.
        source: io::Error,
    },
    /// It has another marker than at first.
    #[error(
        "the witness {address} is no longer the arbiter that it was: its marker says {found}, not {wanted}"
    )]
    AnotherArbiter {
        /// The witness.
        address: String,
        /// What its marker says.
        found: ArbiterId,
        /// What it said.
        wanted: ArbiterId,
    },
    /// It answers, and does not know.
    #[error("the witness {address} says: {what}")]
    Unknown {
        /// The witness.
        address: String,
        /// In its words.
        what: String,
    },
    /// A claim in its answer makes no sense.
    #[error("the witness {address} answers with a claim that is none: {source}")]
    Claim {
        /// The witness.
        address: String,
        /// What is wrong.
        source: ClaimError,
    },
    /// What is to be written will not do.
    #[error(transparent)]
    Entry(#[from] EntryError),
}

impl WitnessArbiter {
    /// Uses the witness at `address` (`HOST:PORT`).
    pub fn open(address: &str, dial: Arc<dyn Dial>) -> Result<Self, WitnessError> {
        let mut witness =
            Self { address: address.into(), dial, id: ArbiterId::default(), line: Mutex::default() };
        let (line, id) = witness.connect().map_err(|source| witness.unreached(source))?;
        (witness.line, witness.id) = (Mutex::new(Some(line)), id);
        Ok(witness)
    }

    /// The same arbiter, found elsewhere.
    #[cfg(test)]
    pub(super) fn reached_at(self, address: &str) -> Self {
        Self { address: address.into(), line: Mutex::default(), ..self }
    }

    fn unreached(&self, source: io::Error) -> WitnessError {
        WitnessError::Reach { address: self.address.clone(), source }
    }

    fn connect(&self) -> io::Result<(Line, ArbiterId)> {
        crate::fault::strike()?;
        let mut last = io::Error::new(ErrorKind::NotFound, "its name has no address");
        for address in self.address.to_socket_addrs()? {
            match TcpStream::connect_timeout(&address, CONNECT_PATIENCE) {
                Ok(socket) => return self.greet(socket),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    fn greet(&self, socket: TcpStream) -> io::Result<(Line, ArbiterId)> {
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(ANSWER_PATIENCE))?;
        socket.set_write_timeout(Some(ANSWER_PATIENCE))?;
        let mut stream = self.dial.dial(socket.try_clone()?)?;
        stream.write_all(&GREETING)?;
        stream.flush()?;
        let (mut greeting, mut id) = ([0; GREETING.len()], ArbiterId::default());
        stream.read_exact(&mut greeting)?;
        if greeting != GREETING {
            let is_witness = greeting[..GREETING.len() - 1] == GREETING[..GREETING.len() - 1];
            let what = if is_witness {
                "it is a witness of another version of Pollux"
            } else {
                "whoever answers there is no witness"
            };
            return Err(io::Error::new(ErrorKind::InvalidData, what));
        }
        stream.read_exact(&mut id.0)?;
        Ok((Line { stream, socket }, id))
    }

    fn ask(&mut self, question: &Question) -> Result<Answer, WitnessError> {
        self.ask_for(question, ANSWER_PATIENCE)
    }

    fn ask_for(&mut self, question: &Question, patience: Duration) -> Result<Answer, WitnessError> {
        crate::fault::strike().map_err(|error| self.unreached(error))?;
        if let Some(mut line) = self.line.get_mut().unwrap_or_else(PoisonError::into_inner).take()
            && let Ok(answer) = converse(&mut line, question, patience)
        {
            return self.heard(line, answer);
        }
        let (mut line, found) = self.connect().map_err(|source| self.unreached(source))?;
        if found != self.id {
            let (address, wanted) = (self.address.clone(), self.id);
            return Err(WitnessError::AnotherArbiter { address, found, wanted });
        }
        let answer = converse(&mut line, question, patience).map_err(|source| self.unreached(source))?;
        self.heard(line, answer)
    }

    fn heard(&mut self, line: Line, answer: Answer) -> Result<Answer, WitnessError> {
        self.line = Mutex::new(Some(line));
        match answer {
            Answer::Unknown(what) => Err(WitnessError::Unknown { address: self.address.clone(), what }),
            answer => Ok(answer),
        }
    }

    fn nonsense(&self) -> WitnessError {
        self.unreached(io::Error::new(ErrorKind::InvalidData, "it answers another question"))
    }

    fn claim_in(&self, answer: Answer) -> Result<Option<Claim>, WitnessError> {
        let Answer::Claim(bytes) = answer else { return Err(self.nonsense()) };
        let claim = bytes.map(|bytes| decode(&bytes)).transpose();
        claim.map_err(|source| WitnessError::Claim { address: self.address.clone(), source })
    }

    /// Forgets every generation of `vm`. Only for a VM that runs nowhere: the caller asks a person first.
    pub fn forget(&mut self, vm: &str) -> Result<usize, WitnessError> {
        match self.ask(&Question::Forget { vm: vm.into() })? {
            Answer::Forgotten(claims) => Ok(claims as usize),
            _ => Err(self.nonsense()),
        }
    }
}

fn converse(line: &mut Line, question: &Question, patience: Duration) -> io::Result<Answer> {
    line.socket.set_read_timeout(Some(patience))?;
    send(&mut line.stream, question)?;
    receive(&mut line.stream, ANSWER_BYTES_MAX)
}

impl Arbiter for WitnessArbiter {
    type Error = WitnessError;

    fn id(&self) -> ArbiterId {
        self.id
    }

    fn claim(&mut self, wanted: &Claim) -> Result<Decision, WitnessError> {
        match self.ask(&Question::Claim(encode(wanted)))? {
            Answer::Won => Ok(Decision::Won),
            Answer::Lost { holder } => Ok(Decision::Lost { holder }),
            Answer::Elsewhere => Ok(Decision::Elsewhere),
            _ => Err(self.nonsense()),
        }
    }

    fn newest(&mut self, vm: &str) -> Result<Option<Claim>, WitnessError> {
        let answer = self.ask(&Question::Newest { vm: vm.into() })?;
        self.claim_in(answer)
    }

    fn standing(&mut self, vm: &str, generation: Generation) -> Result<Option<Claim>, WitnessError> {
        let answer = self.ask(&Question::Standing { vm: vm.into(), generation: generation.0 })?;
        self.claim_in(answer)
    }
}

impl Registry for WitnessArbiter {
    type Error = WitnessError;

    fn get(&mut self, key: &str) -> Result<Option<Entry>, WitnessError> {
        validate_key(key)?;
        match self.ask(&Question::Get { key: key.into() })? {
            Answer::Entry(entry) => Ok(entry.map(Into::into)),
            _ => Err(self.nonsense()),
        }
    }

    fn list(&mut self, prefix: &str) -> Result<(Vec<Entry>, Mark), WitnessError> {
        match self.ask(&Question::List { prefix: prefix.into() })? {
            Answer::Entries { entries, mark } => {
                Ok((entries.into_iter().map(Into::into).collect(), Mark(mark)))
            }
            _ => Err(self.nonsense()),
        }
    }

    fn change(
        &mut self,
        key: &str,
        before: Option<&Entry>,
        after: Option<&[u8]>,
    ) -> Result<Change, WitnessError> {
        validate_entry(key, after.unwrap_or_default())?;
        let writer = random_bytes().map_err(|source| self.unreached(source))?;
        let before = before.cloned().map(Into::into);
        let question = Question::Change { writer, key: key.into(), before, after: after.map(Into::into) };
        match self.ask(&question)? {
            Answer::Made { revision } => Ok(Change::Made(Revision(revision))),
            Answer::Refused => Ok(Change::Refused),
            _ => Err(self.nonsense()),
        }
    }

    fn wait(&mut self, prefix: &str, Mark(seen): Mark, patience: Duration) -> Result<(), WitnessError> {
        let patience = patience.min(WAIT_MAX);
        let patience_ms = patience.as_millis() as u32;
        let question = Question::Wait { prefix: prefix.into(), seen, patience_ms };
        match self.ask_for(&question, patience + ANSWER_PATIENCE)? {
            Answer::Done => Ok(()),
            _ => Err(self.nonsense()),
        }
    }

    fn beat(&mut self, who: &str, says: &[u8]) -> Result<(), WitnessError> {
        validate_name(who).map_err(EntryError::from)?;
        validate_entry(who, says)?;
        match self.ask(&Question::Beat { who: who.into(), says: says.into() })? {
            Answer::Done => Ok(()),
            _ => Err(self.nonsense()),
        }
    }

    fn beats(&mut self) -> Result<Vec<(String, Vec<u8>)>, WitnessError> {
        match self.ask(&Question::Beats)? {
            Answer::Beats(beats) => Ok(beats),
            _ => Err(self.nonsense()),
        }
    }
}

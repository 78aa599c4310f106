//! The witness itself: a folder of its own disk, reached over the network.
//!
//! Invariant: what it says stands on its disk. Claims and entries are the folder's ([`FileArbiter`]), with all its rules:
//! every file is whole and synced before it has its name, a folder without its marker decides nothing, and a claim is
//! decided only where the one before it stands. So it may be killed at any instant, run out of disk, and be started again.
//!
//! Each connection has a thread and a deadline; there are at most [`CONNECTIONS_MAX`].
//!
//! Not here: who may connect ([`Guard`] decides), what is said ([`super::message`]).

use super::message::{Answer, GREETING, QUESTION_BYTES_MAX, Question, receive, send};
use crate::folder::{ArbiterError, FileArbiter};
use pollux_arbiter::registry::{Change, Mark, Registry, validate_key};
use pollux_arbiter::{Arbiter, Decision, decode, encode, validate_name};
use pollux_trust::Places;
use pollux_types::Generation;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Connections at once: far more than hosts of a cluster have, and few enough for one process.
pub const CONNECTIONS_MAX: usize = 1024;
/// A connection on which nobody asks anything for so long is closed; who has another question connects again.
const IDLE_PATIENCE: Duration = Duration::from_secs(60);
/// How long somebody may take to read an answer.
const WRITE_PATIENCE: Duration = Duration::from_secs(10);
/// For how long whoever was let in is answered, before it has to connect again.
const ADMITTED_FOR: Duration = Duration::from_secs(60);
/// Longest wait for a change that one question may ask for.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(30);

/// How often the folder is cleared of what has been gone for long.
const SWEEP_EVERY: Duration = Duration::from_secs(600);

/// Two ways over one connection.
pub trait Duplex: Read + Write + Send {}

impl<T: Read + Write + Send> Duplex for T {}

/// Lets a connection in, or not: plain, or after both sides have proven who they are.
pub trait Guard: Send + Sync {
    /// What is then spoken over.
    fn admit(&self, stream: TcpStream) -> io::Result<Box<dyn Duplex>>;

    /// For how long that counts. Who asks something later connects again, and may have been removed since.
    fn lasts(&self) -> Duration {
        ADMITTED_FOR
    }
}

/// Lets everybody in, unencrypted.
#[derive(Clone, Copy, Debug)]
pub struct Open;

impl Guard for Open {
    fn admit(&self, stream: TcpStream) -> io::Result<Box<dyn Duplex>> {
        Ok(Box::new(stream))
    }
}

/// Serves a folder to whoever `guard` lets in, until the process ends.
pub fn serve(listener: &TcpListener, folder: &FileArbiter, guard: Arc<dyn Guard>) -> io::Result<()> {
    let swept = folder.clone();
    std::thread::Builder::new().name("sweeper".into()).spawn(move || {
        loop {
            if let Err(error) = swept.sweep() {
                tracing::warn!(%error, "cannot look for what has been gone for long");
            }
            std::thread::sleep(SWEEP_EVERY);
        }
    })?;
    let places = Places::new(CONNECTIONS_MAX);
    loop {
        let (stream, peer) = match listener.accept() {
            Ok(accepted) => accepted,
            Err(error) => {
                // A connection that ended before it was accepted, or no descriptor left: both pass.
                tracing::warn!(%error, "cannot accept a connection");
                std::thread::sleep(Duration::from_millis(100));
                continue;
            }
        };
        let Some(place) = places.take() else {
            tracing::warn!(%peer, "{CONNECTIONS_MAX} connections are open: this one is refused");
            continue;
        };
        let (guard, mut folder) = (Arc::clone(&guard), folder.clone());
        let spawned = std::thread::Builder::new().name("witness".into()).spawn(move || {
            let _place = place;
            if let Err(error) = attend(stream, &*guard, &mut folder) {
                tracing::debug!(%peer, %error, "a connection has ended");
            }
        });
        // Who finds no thread is hung up on, and asks again; all others are served on.
        if let Err(error) = spawned {
            tracing::warn!(%peer, %error, "there is no thread for a connection: it is refused");
        }
    }
}

fn attend(stream: TcpStream, guard: &dyn Guard, folder: &mut FileArbiter) -> io::Result<()> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(IDLE_PATIENCE))?;
    stream.set_write_timeout(Some(WRITE_PATIENCE))?;
    let mut stream = guard.admit(stream)?;
    let admitted = Instant::now();
    let mut greeting = [0; GREETING.len()];
    stream.read_exact(&mut greeting)?;
    stream.write_all(&[&GREETING[..], &folder.id().0].concat())?;
    stream.flush()?;
    if greeting != GREETING {
        // It has been told what is spoken here.
        return Err(io::Error::new(io::ErrorKind::InvalidData, "it speaks something else"));
    }
    loop {
        let question = receive(&mut stream, QUESTION_BYTES_MAX)?;
        // It has no answer, and is asked again over a new connection.
        if admitted.elapsed() >= guard.lasts() {
            return Ok(());
        }
        let answer = answer(folder, question).unwrap_or_else(|error| {
            tracing::warn!(%error, "a question has no answer");
            Answer::Unknown(error.to_string())
        });
        send(&mut stream, &answer)?;
    }
}

/// Answers the bytes of one question, whatever they are. For fuzzing.
#[doc(hidden)]
pub fn answer_bytes(folder: &mut FileArbiter, bytes: &[u8]) -> io::Result<Vec<u8>> {
    let question: Question = receive(&mut &bytes[..], QUESTION_BYTES_MAX)?;
    // A fuzzer has no time.
    if let Question::Wait { .. } = question {
        return Ok(Vec::new());
    }
    let answer = answer(folder, question).unwrap_or_else(|error| Answer::Unknown(error.to_string()));
    let mut bytes = Vec::new();
    send(&mut bytes, &answer)?;
    Ok(bytes)
}

fn answer(folder: &mut FileArbiter, question: Question) -> Result<Answer, ArbiterError> {
    let claim = |found: Option<_>| Answer::Claim(found.map(|claim| encode(&claim)));
    Ok(match question {
        Question::Claim(bytes) => {
            let wanted = decode(&bytes).map_err(ArbiterError::Asked)?;
            match folder.claim(&wanted)? {
                Decision::Won => Answer::Won,
                Decision::Lost { holder } => Answer::Lost { holder },
                Decision::Elsewhere => Answer::Elsewhere,
            }
        }
        Question::Newest { vm } => claim(folder.newest(name(&vm)?)?),
        Question::Standing { vm, generation } => claim(folder.standing(name(&vm)?, Generation(generation))?),
        Question::Forget { vm } => Answer::Forgotten(folder.forget(name(&vm)?)? as u64),
        Question::Get { key } => {
            validate_key(&key)?;
            Answer::Entry(folder.get(&key)?.map(Into::into))
        }
        Question::List { prefix } => {
            let (entries, Mark(mark)) = folder.list(&prefix)?;
            Answer::Entries { entries: entries.into_iter().map(Into::into).collect(), mark }
        }
        Question::Change { writer, key, before, after } => {
            let before = before.map(Into::into);
            match folder.change_by(writer, &key, before.as_ref(), after.as_deref())? {
                Change::Made(revision) => Answer::Made { revision: revision.0 },
                Change::Refused => Answer::Refused,
            }
        }
        Question::Wait { prefix, seen, patience_ms } => {
            let patience = Duration::from_millis(patience_ms.into()).min(WAIT_MAX);
            folder.wait(&prefix, Mark(seen), patience)?;
            Answer::Done
        }
        Question::Beat { who, says } => {
            folder.beat(&who, &says)?;
            Answer::Done
        }
        Question::Beats => Answer::Beats(folder.beats()?),
    })
}

/// A VM's name, before it becomes a part of a file's.
fn name(vm: &str) -> Result<&str, ArbiterError> {
    validate_name(vm).map_err(pollux_arbiter::registry::EntryError::from)?;
    Ok(vm)
}

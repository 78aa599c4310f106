//! The responses to requests, and the messages that a server sends during a session.
//!
//! A request that yields a value has a [`Returns`] with the type of that value. The client gets its result's type from
//! there, and the server needs it to build the [`Response`], so the compiler checks both against the request. Any other
//! request returns `()`, once it is done or its session has started. An [`Error`] may replace any message.

use crate::error::Error;
use crate::wire;
use pollux_view::OutputHeader;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::io::{self, Write};
use std::marker::PhantomData;

/// The part of a request that names the type of its response. It has no content.
#[derive(Serialize, Deserialize)]
#[serde(bound = "")]
pub struct Returns<T>(PhantomData<fn() -> T>);

impl<T: Serialize> Returns<T> {
    /// Encodes the response. Fails if `value` contains a path that is not UTF-8.
    pub fn respond(self, value: &T) -> Result<Response, Error> {
        wire::encode(value, &[]).map(Response).map_err(|error| Error::without_hint(&error))
    }
}

// The derived implementations would require the same of `T`.
impl<T> Default for Returns<T> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T> Clone for Returns<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Returns<T> {}

impl<T> PartialEq for Returns<T> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<T> Eq for Returns<T> {}

impl<T> fmt::Debug for Returns<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("_")
    }
}

/// An encoded response.
#[derive(Debug)]
pub struct Response(Vec<u8>);

impl Response {
    /// The response to a request without a [`Returns`].
    #[must_use]
    pub fn done() -> Self {
        Returns::default().respond(&()).expect("`()` can be encoded")
    }

    /// Writes the response with a single `write_all`.
    pub fn send(&self, mut writer: impl Write) -> io::Result<()> {
        writer.write_all(&self.0)?;
        writer.flush()
    }
}

/// A message from a program or a console.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ExecEvent {
    /// The payload is standard output, or console output.
    Stdout,
    /// The payload is standard error.
    Stderr,
    /// The program has read this many more bytes of its input.
    StdinConsumed(u64),
    /// The session is over: the exit status, or 128 plus the signal number.
    Exited(i32),
}

/// The first message of a session for a log. [`LogEvent`]s follow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogStart {
    /// The offset after the output so far.
    pub end: u64,
    /// The number of the run, if it has ended. 0 stands for the messages of a replica that could not start.
    pub run: Option<u64>,
}

/// A message after a [`LogStart`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LogEvent {
    /// The payload is a part of the log. A failover keeps the offsets of a native workload, and resets those of a VM.
    Part(OutputHeader),
    End,
}

/// A message of a session that watches a replica's status.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WatchEvent {
    Changed,
    /// The replica still responds.
    Unchanged,
}

/// A message that carries a file or an archive, in either direction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FilePart {
    /// The payload is the content from byte `offset` on.
    Chunk { offset: u64 },
    /// All chunks of a file of this length have been sent.
    End { bytes: u64 },
}

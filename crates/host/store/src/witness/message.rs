//! What is said to a witness and by it.
//!
//! A connection begins with [`GREETING`] from who asks; the witness answers with the same and the arbiter's id. Then each
//! question gets one answer, in order, both as a frame: its length (u32, little-endian) and a postcard message.
//!
//! Invariant: nothing that comes in is believed: lengths are bounded before anything is allocated, claims are read by
//! `pollux_arbiter::decode`, and names are checked before they reach a file system.

use pollux_arbiter::registry::{Entry, Revision, VALUE_BYTES_MAX};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind, Read, Write};

/// What both sides say first; its last byte is the version of what follows.
pub(super) const GREETING: [u8; 8] = *b"PLXWITN\x01";
/// Longest question: an entry as it was and as it is to be, and their names.
pub const QUESTION_BYTES_MAX: usize = 2 * VALUE_BYTES_MAX + 4096;
/// Longest answer: a thousand entries as long as they may be.
pub const ANSWER_BYTES_MAX: usize = 1000 * VALUE_BYTES_MAX;

/// An [`Entry`] on its way.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub(super) struct WireEntry {
    key: String,
    value: Vec<u8>,
    revision: u64,
}

impl From<Entry> for WireEntry {
    fn from(Entry { key, value, revision: Revision(revision) }: Entry) -> Self {
        Self { key, value, revision }
    }
}

impl From<WireEntry> for Entry {
    fn from(WireEntry { key, value, revision }: WireEntry) -> Self {
        Self { key, value, revision: Revision(revision) }
    }
}

/// What a host asks. Each may be asked again when no answer came.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub(super) enum Question {
    /// A claim as at rest.
    Claim(Vec<u8>),
    Newest {
        vm: String,
    },
    Standing {
        vm: String,
        generation: u64,
    },
    Forget {
        vm: String,
    },
    Get {
        key: String,
    },
    List {
        prefix: String,
    },
    Change {
        /// Random: the same again when it is asked again.
        writer: [u8; 8],
        key: String,
        before: Option<WireEntry>,
        after: Option<Vec<u8>>,
    },
    Wait {
        prefix: String,
        seen: u64,
        patience_ms: u32,
    },
    Beat {
        who: String,
        says: Vec<u8>,
    },
    Beats,
}

/// What the witness says.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub(super) enum Answer {
    /// Nothing is known, and why.
    Unknown(String),
    Done,
    Won,
    Lost {
        holder: String,
    },
    Elsewhere,
    /// A claim as at rest.
    Claim(Option<Vec<u8>>),
    Forgotten(u64),
    Entry(Option<WireEntry>),
    Entries {
        entries: Vec<WireEntry>,
        mark: u64,
    },
    Made {
        revision: u64,
    },
    Refused,
    Beats(Vec<(String, Vec<u8>)>),
}

/// Writes a frame.
pub(super) fn send(to: &mut impl Write, message: &impl Serialize) -> io::Result<()> {
    let mut frame = postcard::to_extend(message, vec![0; 4]).map_err(io::Error::other)?;
    let length = u32::try_from(frame.len() - 4).map_err(io::Error::other)?;
    frame[..4].copy_from_slice(&length.to_le_bytes());
    to.write_all(&frame)?;
    to.flush()
}

/// Reads a frame of at most `bytes_max` bytes.
pub(super) fn receive<T: DeserializeOwned>(from: &mut impl Read, bytes_max: usize) -> io::Result<T> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > bytes_max {
        let what = format!("a message of {length} bytes, more than the {bytes_max} allowed");
        return Err(io::Error::new(ErrorKind::InvalidData, what));
    }
    // Grows with what comes, and not with what is announced.
    let mut bytes = Vec::new();
    if from.take(length as u64).read_to_end(&mut bytes)? < length {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    postcard::from_bytes(&bytes).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_read_as_it_was_sent_and_no_longer_one_than_allowed() {
        let question = Question::Beat { who: "a".into(), says: vec![7; 300] };
        let mut bytes = Vec::new();
        send(&mut bytes, &question).expect("room");
        assert_eq!(receive::<Question>(&mut &bytes[..], 400).expect("whole"), question);
        let long = receive::<Question>(&mut &bytes[..], 100).expect_err("too long");
        assert_eq!(long.kind(), ErrorKind::InvalidData);
        for length in 0..bytes.len() {
            assert!(receive::<Question>(&mut &bytes[..length], 400).is_err(), "{length} bytes");
        }
    }
}

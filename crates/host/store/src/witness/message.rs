//! The wire protocol of the witness, the tie-breaker service that elects primaries and stores key-value entries.
//!
//! The client sends [`PREAMBLE`], and the witness responds with the same bytes and the store's ID. Each request then
//! gets one response, in order. Both are frames: a little-endian `u32` length followed by a postcard message.
//!
//! Invariant: all input is untrusted. Lengths are checked before allocation, claims (requests to become primary) are
//! parsed by `pollux_arbiter::decode`, and names are validated before they reach the file system.

use pollux_arbiter::kv::{Entry, MAX_VALUE_BYTES, Revision};
use pollux_arbiter::relocation::Item;
use pollux_arbiter::{ClaimError, decode, encode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind, Read, Write};

/// The first bytes in each direction. The last byte is the protocol version.
pub(super) const PREAMBLE: [u8; 8] = *b"PLXWITN\x07";
/// Large enough for the old and new value of an entry with their keys, and for a batch of a move with its markers.
pub const MAX_REQUEST_BYTES: usize = 2 * MAX_VALUE_BYTES + 4096;
/// Large enough for a thousand entries of maximum size.
pub const MAX_RESPONSE_BYTES: usize = 1000 * MAX_VALUE_BYTES;

/// The wire form of an [`Entry`].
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

/// The wire form of an [`Item`].
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub(super) enum WireItem {
    /// A claim in its storage encoding.
    Claim(Vec<u8>),
    Entry {
        key: String,
        value: Vec<u8>,
    },
}

impl From<&Item> for WireItem {
    fn from(item: &Item) -> Self {
        match item {
            Item::Claim(claim) => Self::Claim(encode(claim)),
            Item::Entry { key, value } => Self::Entry { key: key.clone(), value: value.clone() },
        }
    }
}

impl TryFrom<WireItem> for Item {
    type Error = ClaimError;

    fn try_from(item: WireItem) -> Result<Self, ClaimError> {
        match item {
            WireItem::Claim(bytes) => decode(&bytes).map(Self::Claim),
            WireItem::Entry { key, value } => Ok(Self::Entry { key, value }),
        }
    }
}

/// The wire form of a [`pollux_arbiter::relocation::Change`].
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub(super) enum WireChange {
    None,
    Add(Vec<WireItem>),
    Clear,
}

/// A request to the witness. Every request may be retried.
///
/// `Newest` reads a workload's latest claim, `Forget` deletes its claims before the generation `end`, and `Change` is a compare-and-swap.
/// `Wait` returns `Changed` with the current revision, once the entries differ from revision `seen`.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub(super) enum Request {
    /// A claim in its storage encoding.
    Claim(Vec<u8>),
    Newest {
        vm: String,
    },
    GetClaim {
        vm: String,
        generation: u64,
    },
    Forget {
        vm: String,
        end: u64,
    },
    Get {
        key: String,
    },
    List {
        prefix: String,
    },
    Change {
        /// A random ID that stays the same across retries.
        writer: [u8; 8],
        key: String,
        before: Option<WireEntry>,
        after: Option<Vec<u8>>,
    },
    Wait {
        prefix: String,
        seen: u64,
        timeout_ms: u32,
    },
    /// Writes and removes a file as a claim of `vm` would.
    Probe {
        vm: String,
    },
    /// Returns the bytes, which shows that the path carries full frames in both directions.
    Echo(Vec<u8>),
    /// Returns `Uptime`.
    Uptime,
    /// Returns `Marker`. This request and the next two also work while the store is not active.
    Marker,
    /// Returns `Done`, or `Refused` if the marker is not `expected`. Both markers are in their storage encoding.
    Write {
        expected: Option<Vec<u8>>,
        change: WireChange,
        new: Vec<u8>,
    },
    /// Returns `Items`.
    Export,
}

/// A response from the witness.
///
/// A claim results in `Won`, `Lost`, or `Elsewhere` if the store lacks the preceding claim. A compare-and-swap results
/// in `Changed`, or `Refused` on a conflict. `Forgotten` has the number of deleted claims.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub(super) enum Response {
    /// The request failed with this message. Its outcome is unknown.
    Error(String),
    Done,
    Won,
    Lost {
        holder: String,
    },
    Elsewhere,
    /// A claim in its storage encoding.
    Claim(Option<Vec<u8>>),
    Forgotten(u64),
    Entry(Option<WireEntry>),
    Entries {
        entries: Vec<WireEntry>,
        revision: u64,
    },
    Changed {
        revision: u64,
    },
    Refused,
    Echo(Vec<u8>),
    /// How long the witness has served these files.
    Uptime {
        ms: u64,
    },
    Marker(Option<Vec<u8>>),
    Items(Vec<WireItem>),
    /// The request failed, because the store has this marker. The outcome of a write is unknown.
    Inactive(Vec<u8>),
}

/// Writes a frame.
pub(super) fn send(writer: &mut impl Write, message: &impl Serialize) -> io::Result<()> {
    let mut frame = postcard::to_extend(message, vec![0; 4]).map_err(io::Error::other)?;
    let length = u32::try_from(frame.len() - 4).map_err(io::Error::other)?;
    frame[..4].copy_from_slice(&length.to_le_bytes());
    writer.write_all(&frame)?;
    writer.flush()
}

/// Reads a frame of at most `max_bytes` bytes.
pub(super) fn receive<T: DeserializeOwned>(reader: &mut impl Read, max_bytes: usize) -> io::Result<T> {
    let mut length = [0; 4];
    reader.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > max_bytes {
        let reason = format!("message of {length} bytes exceeds the limit of {max_bytes}");
        return Err(io::Error::new(ErrorKind::InvalidData, reason));
    }
    // Grow the buffer as data arrives, instead of trusting the announced length.
    let mut bytes = Vec::new();
    if reader.take(length as u64).read_to_end(&mut bytes)? < length {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    postcard::from_bytes(&bytes).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_round_trips_and_length_is_limited() {
        let request = Request::Claim(vec![7; 300]);
        let mut bytes = Vec::new();
        send(&mut bytes, &request).expect("send the message");
        assert_eq!(receive::<Request>(&mut &bytes[..], 400).expect("receive the message"), request);
        let error = receive::<Request>(&mut &bytes[..], 100).expect_err("an oversized message must be rejected");
        assert_eq!(error.kind(), ErrorKind::InvalidData);
        for length in 0..bytes.len() {
            assert!(receive::<Request>(&mut &bytes[..length], 400).is_err(), "{length} bytes");
        }
    }

    /// In a value that continues with ones, every option is present and every list has an element, so it shows all fields.
    fn samples<T: DeserializeOwned + std::fmt::Debug>() -> String {
        let mut text = String::new();
        for tag in 0..128 {
            let bytes = [&[tag][..], &[1; 256]].concat();
            if let Ok((value, rest)) = postcard::take_from_bytes::<T>(&bytes) {
                text += &format!("{tag} {} {value:?}\n", bytes.len() - rest.len());
            }
        }
        text
    }

    #[test]
    fn messages_match_their_golden_file() {
        let text = samples::<Request>() + &samples::<Response>();
        pollux_testing::assert_golden!(format!("witness/v{}/messages.txt", PREAMBLE[7]), text.as_bytes());
    }
}

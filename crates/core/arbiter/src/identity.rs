//! The ID of a store, the *marker* record that holds this ID, and the secret with which replicas authenticate each
//! other.
//!
//! Invariant: a store is identified by its ID, not by its path. `pollux cluster store init` generates the random ID
//! once. Both replicas compare the ID when they pair, and every primary election checks it again. The ID stays the same
//! when the store [moves](crate::relocation).

use crate::{CRC32C, ClaimError};
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;

/// First line of a stored marker.
const HEADER: &str = "pollux-arbiter 1";

/// Random ID of a store, generated once. It is not secret.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct ArbiterId(pub [u8; 16]);

impl fmt::Display for ArbiterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&encode_hex(&self.0))
    }
}

impl ArbiterId {
    /// Parses the 32 hexadecimal digits that `Display` writes.
    #[must_use]
    pub fn from_hex(text: &str) -> Option<Self> {
        decode_hex(text).map(Self)
    }
}

/// A secret that the primary writes to the store with its claim. A peer that knows the secret has read access to the
/// same store.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Secret(pub [u8; 32]);

impl fmt::Debug for Secret {
    /// Omits the bytes, to keep them out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// Orders the locations that a store has had. The upper 32 bits count its moves. The lower 32 bits are random, so that two
/// moves which do not know of each other get different epochs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Epoch(pub u64);

impl Epoch {
    /// Returns an epoch that is greater than every epoch with as many moves as this one.
    #[must_use]
    pub fn next(self, random: u32) -> Self {
        Self(u64::from(self.moves().saturating_add(1)) << 32 | u64::from(random))
    }

    /// The upper 32 bits.
    #[must_use]
    pub fn moves(self) -> u32 {
        (self.0 >> 32) as u32
    }
}

/// Where a store is in one epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Location {
    pub epoch: Epoch,
    /// The store's URL, without a line break.
    pub url: String,
}

/// The record that says which store a directory, a witness or a prefix in etcd has, and whether that decides there.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Marker {
    pub id: ArbiterId,
    /// If the state names another URL, this is the epoch of the store at that URL.
    pub epoch: Epoch,
    pub state: MarkerState,
}

/// Only an `Active` store grants claims, or reads and writes entries.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MarkerState {
    Active,
    /// The store is being copied to here. `step` starts at a random number, and changes with each write.
    Receiving {
        step: u64,
    },
    /// The store is sealed. Its content is final, and belongs at `url`.
    Moved {
        url: String,
    },
    /// The cluster has continued at `url` without this content.
    Replaced {
        url: String,
    },
}

impl Marker {
    /// The marker of a store that has never moved.
    #[must_use]
    pub fn new(id: ArbiterId) -> Self {
        Self { id, epoch: Epoch::default(), state: MarkerState::Active }
    }

    /// Returns where the store has gone.
    #[must_use]
    pub fn successor(&self) -> Option<Location> {
        match &self.state {
            MarkerState::Moved { url } | MarkerState::Replaced { url } => {
                Some(Location { epoch: self.epoch, url: url.clone() })
            }
            MarkerState::Active | MarkerState::Receiving { .. } => None,
        }
    }
}

impl fmt::Display for MarkerState {
    /// Writes a phrase about the store.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Active => f.write_str("is in use"),
            Self::Receiving { .. } => f.write_str("has not received all its content yet"),
            Self::Moved { url } => write!(f, "has moved to {url}"),
            Self::Replaced { url } => write!(f, "was replaced by {url}"),
        }
    }
}

/// Encodes a marker as text. A store that has never moved has no line `epoch`, and an active one has no line for its
/// state. The last line is the CRC32C of the other lines.
#[must_use]
pub fn encode_marker(marker: &Marker) -> Vec<u8> {
    let mut text = alloc::format!("{HEADER}\nid {}\n", marker.id);
    if marker.epoch != Epoch::default() {
        text += &alloc::format!("epoch {:016x}\n", marker.epoch.0);
    }
    match &marker.state {
        MarkerState::Active => {}
        MarkerState::Receiving { step } => text += &alloc::format!("receiving {step:016x}\n"),
        MarkerState::Moved { url } => text += &alloc::format!("moved {url}\n"),
        MarkerState::Replaced { url } => text += &alloc::format!("replaced {url}\n"),
    }
    let checksum = CRC32C.checksum(text.as_bytes());
    alloc::format!("{text}check {checksum:08x}\n").into_bytes()
}

/// Decodes a stored marker. Accepts only the exact output of [`encode_marker`].
///
/// Fails with `Version` for another version's header, with `Malformed` if the header, the ID or a number cannot be
/// parsed, and with `Corrupt` for any other difference.
pub fn decode_marker(bytes: &[u8]) -> Result<Marker, ClaimError> {
    let text = core::str::from_utf8(bytes).map_err(|_| ClaimError::Malformed("not valid UTF-8"))?;
    let mut lines = text.split_terminator('\n');
    match lines.next() {
        Some(HEADER) => {}
        Some(other) if other.starts_with("pollux-arbiter ") => {
            return Err(ClaimError::Version(other.to_string()));
        }
        _ => return Err(ClaimError::Malformed("missing arbiter marker header")),
    }
    let id = lines.next().and_then(|line| line.strip_prefix("id ")).and_then(decode_hex);
    let mut marker = Marker::new(ArbiterId(id.ok_or(ClaimError::Malformed("invalid arbiter ID"))?));
    let number = |digits| u64::from_str_radix(digits, 16).map_err(|_| ClaimError::Malformed("invalid number"));
    for line in lines {
        match line.split_once(' ') {
            Some(("epoch", digits)) => marker.epoch = Epoch(number(digits)?),
            Some(("receiving", digits)) => marker.state = MarkerState::Receiving { step: number(digits)? },
            Some(("moved", url)) => marker.state = MarkerState::Moved { url: url.into() },
            Some(("replaced", url)) => marker.state = MarkerState::Replaced { url: url.into() },
            _ => {}
        }
    }
    if encode_marker(&marker) != bytes {
        return Err(ClaimError::Corrupt);
    }
    Ok(marker)
}

pub(crate) fn encode_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| alloc::format!("{byte:02x}")).collect()
}

pub(crate) fn decode_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    if text.len() != 2 * N || !text.is_ascii() {
        return None;
    }
    let mut bytes = [0; N];
    for (byte, index) in bytes.iter_mut().zip((0..).step_by(2)) {
        *byte = u8::from_str_radix(text.get(index..index + 2)?, 16).ok()?;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_round_trips_and_detects_corruption() {
        let id = ArbiterId(core::array::from_fn(|i| i as u8 * 17));
        let url = || "etcd:a:1/b c".into();
        let states = [
            MarkerState::Active,
            MarkerState::Receiving { step: 7 },
            MarkerState::Moved { url: url() },
            MarkerState::Replaced { url: url() },
        ];
        let moved = states.map(|state| Marker { id, epoch: Epoch::default().next(9), state });
        for marker in moved.into_iter().chain([Marker::new(id)]) {
            let bytes = encode_marker(&marker);
            assert_eq!(decode_marker(&bytes), Ok(marker));
            for index in 0..bytes.len() {
                let mut corrupted = bytes.clone();
                corrupted[index] ^= 4;
                assert!(decode_marker(&corrupted).is_err(), "byte {index}");
                assert!(decode_marker(&bytes[..index]).is_err(), "{index} bytes");
            }
            assert!(decode_marker(&[&bytes[..], b"x"].concat()).is_err());
        }
    }

    #[test]
    fn secret_is_redacted_in_debug_output() {
        assert_eq!(alloc::format!("{:?}", Secret([7; 32])), "Secret(..)");
    }
}

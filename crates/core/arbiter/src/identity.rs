//! The ID of a store, the *marker* record that holds this ID, and the secret with which replicas authenticate each
//! other.
//!
//! Invariant: a store is identified by its ID, not by its path. `pollux cluster store init` generates the random ID
//! once. Both replicas compare the ID when they pair, and every primary election checks it again.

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

/// Encodes the record that holds a store's ID as text. The last line is the CRC32C of the other lines.
#[must_use]
pub fn encode_marker(id: ArbiterId) -> Vec<u8> {
    let text = alloc::format!("{HEADER}\nid {id}\n");
    let checksum = CRC32C.checksum(text.as_bytes());
    alloc::format!("{text}check {checksum:08x}\n").into_bytes()
}

/// Decodes a stored marker. Accepts only the exact output of [`encode_marker`].
///
/// Fails with `Version` for another version's header, with `Malformed` if the header or the ID cannot be parsed, and
/// with `Corrupt` for any other difference.
pub fn decode_marker(bytes: &[u8]) -> Result<ArbiterId, ClaimError> {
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
    let id = ArbiterId(id.ok_or(ClaimError::Malformed("invalid arbiter ID"))?);
    if encode_marker(id) != bytes {
        return Err(ClaimError::Corrupt);
    }
    Ok(id)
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
        let bytes = encode_marker(id);
        assert_eq!(decode_marker(&bytes), Ok(id));
        for index in 0..bytes.len() {
            let mut corrupted = bytes.clone();
            corrupted[index] ^= 4;
            assert!(decode_marker(&corrupted).is_err(), "byte {index}");
            assert!(decode_marker(&bytes[..index]).is_err(), "{index} bytes");
        }
        assert!(decode_marker(&[&bytes[..], b"x"].concat()).is_err());
    }

    #[test]
    fn secret_is_redacted_in_debug_output() {
        assert_eq!(alloc::format!("{:?}", Secret([7; 32])), "Secret(..)");
    }
}

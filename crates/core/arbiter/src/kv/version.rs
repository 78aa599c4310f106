//! Stored format of one version of an entry. The directory store keeps one file per version.
//!
//! Invariants: only the exact output of [`EntryVersion::encode`] is accepted. No two writers produce the same
//! bytes, so a writer can recognise its own version after a lost response.

use super::{Entry, Revision, validate_key};
use crate::CRC32C;
use crate::{ClaimError, identity};
use alloc::string::{String, ToString};
use alloc::vec::Vec;

/// First line of a stored version.
const HEADER: &str = "pollux-entry 1";
/// Stored in place of the value length if the entry was removed.
const REMOVED: &str = "removed";

/// The state of an entry after one write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EntryVersion {
    pub key: String,
    pub revision: Revision,
    /// Random ID of the writer.
    pub writer: [u8; 8],
    /// `None` if the entry was removed.
    pub value: Option<Vec<u8>>,
}

impl EntryVersion {
    /// Returns the entry, or `None` if it was removed.
    #[must_use]
    pub fn entry(&self) -> Option<Entry> {
        let key = self.key.clone();
        let revision = self.revision;
        self.value.clone().map(|value| Entry { key, value, revision })
    }

    /// Encodes a text header with one field per line, followed by the value. The last header line is the
    /// CRC32C of the other lines and the value.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let length = self.value.as_ref().map_or(REMOVED.into(), |value| value.len().to_string());
        let key = &self.key;
        let Revision(revision) = self.revision;
        let writer = identity::encode_hex(&self.writer);
        let text = alloc::format!("{HEADER}\nkey {key}\nrevision {revision}\nwriter {writer}\nbytes {length}\n");
        let mut digest = CRC32C.digest();
        let value = self.value.as_deref().unwrap_or_default();
        digest.update(text.as_bytes());
        digest.update(value);
        let mut bytes = alloc::format!("{text}check {:08x}\n", digest.finalize()).into_bytes();
        bytes.extend(value);
        bytes
    }

    /// Decodes the output of [`EntryVersion::encode`].
    ///
    /// Fails with `Version` for another version's header, with `Malformed` if a line is missing or cannot be parsed,
    /// and with `Corrupt` for an invalid key or any other difference.
    pub fn decode(bytes: &[u8]) -> Result<Self, ClaimError> {
        let mut rest = bytes;
        let mut line = || {
            let end = rest.iter().position(|byte| *byte == b'\n')?;
            let line = core::str::from_utf8(&rest[..end]).ok()?;
            rest = &rest[end + 1..];
            Some(line)
        };
        match line() {
            Some(HEADER) => {}
            Some(other) if other.starts_with("pollux-entry ") => {
                return Err(ClaimError::Version(other.to_string()));
            }
            _ => return Err(ClaimError::Malformed("missing entry header")),
        }
        let mut field = |name: &str| line()?.strip_prefix(name)?.strip_prefix(' ');
        let missing = ClaimError::Malformed("missing line");
        let fields = [field("key"), field("revision"), field("writer"), field("bytes"), field("check")];
        let [Some(key), Some(revision), Some(writer), Some(length), Some(_)] = fields else {
            return Err(missing);
        };
        let revision = revision.parse().map_err(|_| ClaimError::Malformed("invalid revision"))?;
        let writer = identity::decode_hex(writer).ok_or(ClaimError::Malformed("invalid writer ID"))?;
        let value = (length != REMOVED).then(|| rest.to_vec());
        let version = Self { key: key.into(), revision: Revision(revision), writer, value };
        // Re-encoding detects truncation, corruption, trailing bytes and non-canonical forms.
        if version.encode() != bytes || validate_key(&version.key).is_err() {
            return Err(ClaimError::Corrupt);
        }
        Ok(version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_round_trips_and_detects_corruption() {
        for value in [None, Some(b"".to_vec()), Some(b"two\nlines".to_vec())] {
            let version = EntryVersion { key: "workloads/a".into(), revision: Revision(7), writer: [0xa5; 8], value };
            let bytes = version.encode();
            assert_eq!(EntryVersion::decode(&bytes), Ok(version));
            for index in 0..bytes.len() {
                let mut corrupted = bytes.clone();
                corrupted[index] ^= 4;
                assert!(EntryVersion::decode(&corrupted).is_err(), "byte {index}");
                assert!(EntryVersion::decode(&bytes[..index]).is_err(), "{index} bytes");
            }
            assert!(EntryVersion::decode(&[&bytes[..], b"x"].concat()).is_err());
        }
    }
}

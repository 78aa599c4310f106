//! One version of an entry at rest: what a folder keeps of it, a file each.
//!
//! Invariant: whatever [`Version::encode`] does not write is refused, and no two writers write the same bytes, so that
//! one whose answer was lost knows its own.

use super::{Entry, Revision, validate_key};
use crate::{ClaimError, identity};
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use crc::{CRC_32_ISCSI, Crc};

/// How a version at rest begins.
const HEADER: &str = "pollux-entry 1";
/// The length of a value that is none: the entry was removed.
const REMOVED: &str = "removed";

/// What a change has made of an entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Version {
    /// Which entry.
    pub key: String,
    /// Which of its versions.
    pub revision: Revision,
    /// Random: who wrote it.
    pub writer: [u8; 8],
    /// What the entry says; `None`: it was removed.
    pub value: Option<Vec<u8>>,
}

impl Version {
    /// The entry, if this does not say that it was removed.
    #[must_use]
    pub fn entry(&self) -> Option<Entry> {
        let (key, revision) = (self.key.clone(), self.revision);
        self.value.clone().map(|value| Entry { key, value, revision })
    }

    /// Its bytes: lines of text, one fact each, the last of which is the CRC32C of the others and the value; then the
    /// value.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let length = self.value.as_ref().map_or(REMOVED.into(), |value| value.len().to_string());
        let (key, Revision(revision)) = (&self.key, self.revision);
        let writer = identity::hex(&self.writer);
        let text =
            alloc::format!("{HEADER}\nkey {key}\nrevision {revision}\nwriter {writer}\nbytes {length}\n");
        let crc = Crc::<u32>::new(&CRC_32_ISCSI);
        let mut digest = crc.digest();
        let value = self.value.as_deref().unwrap_or_default();
        digest.update(text.as_bytes());
        digest.update(value);
        let mut bytes = alloc::format!("{text}check {:08x}\n", digest.finalize()).into_bytes();
        bytes.extend(value);
        bytes
    }

    /// Reads what [`Version::encode`] wrote.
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
            _ => return Err(ClaimError::NotAClaim("it does not start like an entry")),
        }
        let mut field = |name: &str| line()?.strip_prefix(name)?.strip_prefix(' ');
        let missing = ClaimError::NotAClaim("a line is missing");
        let fields = [field("key"), field("revision"), field("writer"), field("bytes"), field("check")];
        let [Some(key), Some(revision), Some(writer), Some(length), Some(_)] = fields else {
            return Err(missing);
        };
        let revision = revision.parse().map_err(|_| ClaimError::NotAClaim("the revision is no number"))?;
        let writer = identity::unhex(writer).ok_or(ClaimError::NotAClaim("the writer is none"))?;
        let value = (length != REMOVED).then(|| rest.to_vec());
        let version = Self { key: key.into(), revision: Revision(revision), writer, value };
        // Whole, unharmed, nothing behind it, and spelt in the one way there is.
        if version.encode() != bytes || validate_key(&version.key).is_err() {
            return Err(ClaimError::Damaged);
        }
        Ok(version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_survives_being_written_down_and_every_damaged_byte_is_noticed() {
        for value in [None, Some(b"".to_vec()), Some(b"two\nlines".to_vec())] {
            let version = Version { key: "vms/a".into(), revision: Revision(7), writer: [0xa5; 8], value };
            let bytes = version.encode();
            assert_eq!(Version::decode(&bytes), Ok(version));
            for at in 0..bytes.len() {
                let mut damaged = bytes.clone();
                damaged[at] ^= 4;
                assert!(Version::decode(&damaged).is_err(), "byte {at}");
                assert!(Version::decode(&bytes[..at]).is_err(), "{at} bytes");
            }
            assert!(Version::decode(&[&bytes[..], b"x"].concat()).is_err());
        }
    }
}

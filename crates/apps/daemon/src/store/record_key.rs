//! Encrypts the specifications of workloads in the store, because environment variables and arguments often are secrets,
//! and authenticates all records.
//!
//! The cluster has one key. A host receives it when it joins, and keeps it in its state directory, so the store and its
//! backups never contain it. The cipher is ChaCha20-Poly1305 (RFC 8439) with a random nonce, and the workload's name is
//! authenticated too.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use pollux_store::random::random_bytes;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use std::path::Path;
use std::{fmt, io};

/// The key for the workloads' records.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct RecordKey(pub [u8; 32]);

impl fmt::Debug for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RecordKey")
    }
}

/// A key contains no newline, so the result is unambiguous.
fn signed_bytes(key: &str, value: &[u8]) -> Vec<u8> {
    [key.as_bytes(), b"\n", value].concat()
}

impl RecordKey {
    /// Returns 64 bits that identify `message`, and reveal nothing about it without this key (RFC 2104).
    pub(crate) fn tag(&self, message: &[u8]) -> u64 {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), message);
        tag.as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes)
    }

    /// The key for tags, which differs from the one that [`RecordKey::tag`] uses.
    fn signing_key(&self) -> hmac::Key {
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), b"pollux record authentication");
        hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())
    }

    /// Returns the tag of the entry `key` with `value`, in base64.
    pub(crate) fn sign(&self, key: &str, value: &[u8]) -> String {
        STANDARD.encode(hmac::sign(&self.signing_key(), &signed_bytes(key, value)))
    }

    /// Checks a result of [`RecordKey::sign`] in constant time.
    pub(crate) fn verify(&self, key: &str, value: &[u8], tag: &[u8]) -> bool {
        let Ok(tag) = STANDARD.decode(tag) else { return false };
        hmac::verify(&self.signing_key(), &signed_bytes(key, value), &tag).is_ok()
    }

    /// Returns a random key.
    ///
    /// Fails as `getrandom(2)` does.
    pub fn generate() -> io::Result<Self> {
        random_bytes().map(Self)
    }

    /// Reads a file that has only the key. Fails with `InvalidData` if it has another length.
    pub(crate) fn read(path: &Path) -> io::Result<Self> {
        std::fs::read(path)?.try_into().map(Self).map_err(|_| io::ErrorKind::InvalidData.into())
    }

    fn cipher(&self) -> Option<LessSafeKey> {
        UnboundKey::new(&CHACHA20_POLY1305, &self.0).ok().map(LessSafeKey::new)
    }

    /// Returns the nonce and the ciphertext in base64.
    pub(crate) fn encrypt(&self, name: &str, mut text: Vec<u8>) -> io::Result<String> {
        let nonce: [u8; NONCE_LEN] = random_bytes()?;
        let seal = |cipher: LessSafeKey| {
            cipher.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(name), &mut text).ok()
        };
        self.cipher().and_then(seal).ok_or_else(|| io::Error::other("cannot encrypt the record"))?;
        Ok(STANDARD.encode([&nonce[..], &text].concat()))
    }

    /// Returns `None` if the text is damaged, or was encrypted with another key or name.
    pub(crate) fn decrypt(&self, name: &str, encrypted: &str) -> Option<Vec<u8>> {
        let mut bytes = STANDARD.decode(encrypted).ok()?;
        let (nonce, text) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
        Some(self.cipher()?.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(name), text).ok()?.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decryption_needs_the_same_key_and_name() {
        let key = RecordKey([1; 32]);
        let other = RecordKey([2; 32]);
        let encrypted = key.encrypt("db", b"secret".to_vec()).unwrap();
        assert_eq!(key.decrypt("db", &encrypted), Some(b"secret".to_vec()));
        assert_ne!(key.encrypt("db", b"secret".to_vec()).unwrap(), encrypted);
        assert_eq!(
            [other.decrypt("db", &encrypted), key.decrypt("web", &encrypted), key.decrypt("db", "")],
            [None, None, None]
        );
    }
}

//! Ed25519 keys: a host is whoever can prove that it has the private half.
//!
//! Invariant: a private key is never shown, and stands in no file that others may read (`trust` sees to that).
//!
//! The file is the usual one (PKCS #8 in PEM, RFC 5958 and 7468), so that `openssl genpkey -algorithm ed25519` makes one
//! as well.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use std::fmt;
use std::str::FromStr;

/// What the text of a public key begins with.
const PREFIX: &str = "ed25519:";
/// What precedes the 32 bytes in a `SubjectPublicKeyInfo` (RFC 8410, section 4).
const PUBLIC_HEAD: [u8; 12] = [0x30, 0x2a, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 3, 0x21, 0];
/// What precedes the 32 bytes in a private key without attributes (RFC 8410, section 7).
const PRIVATE_HEAD: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// Why a text or a file is no key.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum KeyError {
    /// not a public key
    #[error("{0:?} is no key: one looks like {PREFIX}, and 43 letters and digits")]
    Public(String),
    /// not a private key
    #[error("there is no Ed25519 key in it (PEM, PKCS #8): {0}")]
    Private(String),
    /// no random numbers
    #[error("this host gives no random numbers")]
    Random,
}

/// The public half: what a peer is known by.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PublicKey(pub [u8; 32]);

impl PublicKey {
    /// The key in a `SubjectPublicKeyInfo`, if it is of this kind.
    pub(crate) fn from_spki(spki: &[u8]) -> Option<Self> {
        Some(Self(spki.strip_prefix(&PUBLIC_HEAD)?.try_into().ok()?))
    }

    pub(crate) fn to_spki(self) -> Vec<u8> {
        [&PUBLIC_HEAD[..], &self.0].concat()
    }

    /// Whether the private half has signed `message`.
    pub(crate) fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(&ED25519, &self.0).verify(message, signature).is_ok()
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", URL_SAFE_NO_PAD.encode(self.0))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for PublicKey {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let bytes = text.strip_prefix(PREFIX).and_then(|text| URL_SAFE_NO_PAD.decode(text).ok());
        let key = bytes.and_then(|bytes| bytes.try_into().ok());
        key.map(Self).ok_or_else(|| KeyError::Public(text.chars().take(80).collect()))
    }
}

/// Both halves.
pub(crate) struct HostKey {
    pair: Ed25519KeyPair,
    der: PrivatePkcs8KeyDer<'static>,
}

impl fmt::Debug for HostKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HostKey({})", self.public())
    }
}

impl HostKey {
    /// A new key, and the text of its file.
    pub(crate) fn generate() -> Result<(Self, String), KeyError> {
        let der = [&PRIVATE_HEAD[..], &random::<32>()?].concat();
        let body = STANDARD.encode(&der);
        let text = format!("-----BEGIN PRIVATE KEY-----\n{body}\n-----END PRIVATE KEY-----\n");
        Ok((Self::from_der(der.into())?, text))
    }

    /// The key in a file.
    pub(crate) fn parse(text: &str) -> Result<Self, KeyError> {
        let der = PrivatePkcs8KeyDer::from_pem_slice(text.as_bytes());
        Self::from_der(der.map_err(|error| KeyError::Private(error.to_string()))?)
    }

    fn from_der(der: PrivatePkcs8KeyDer<'static>) -> Result<Self, KeyError> {
        let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der.secret_pkcs8_der())
            .map_err(|error| KeyError::Private(error.to_string()))?;
        Ok(Self { pair, der })
    }

    pub(crate) fn public(&self) -> PublicKey {
        let mut key = [0; 32];
        key.copy_from_slice(self.pair.public_key().as_ref());
        PublicKey(key)
    }

    pub(crate) fn sign(&self, message: &[u8]) -> Vec<u8> {
        self.pair.sign(message).as_ref().to_vec()
    }

    pub(crate) fn for_tls(&self) -> PrivateKeyDer<'static> {
        self.der.clone_key().into()
    }
}

/// Random bytes that nobody can guess.
pub(crate) fn random<const N: usize>() -> Result<[u8; N], KeyError> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| KeyError::Random)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_reads_as_it_prints_and_nothing_else_is_one() {
        let (key, text) = HostKey::generate().expect("random numbers");
        assert_eq!(HostKey::parse(&text).expect("its own text").public(), key.public());
        let public = key.public().to_string();
        assert_eq!(public.parse(), Ok(key.public()));
        assert_eq!(PublicKey::from_spki(&key.public().to_spki()), Some(key.public()));
        for wrong in ["", "ed25519:", &public[1..], &public[..50], &format!("{public}A"), "ed25519:*"] {
            assert!(wrong.parse::<PublicKey>().is_err(), "{wrong}");
        }
        assert!(HostKey::parse("-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n").is_err());
        assert!(!format!("{key:?}").contains(&text[28..60]), "a private key is not shown");
    }

    #[test]
    fn a_key_that_openssl_has_made_is_one() {
        // `openssl genpkey -algorithm ed25519`, and its public half by `openssl pkey -pubout`: RFC 8410, section 10.3.
        let text = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEINTuctv5E1hK1bbY8fdp+K06/nwoy/HU++CXqI9EdVhC\n-----END PRIVATE KEY-----\n";
        let key = HostKey::parse(text).expect("a key").public();
        assert_eq!(
            STANDARD.encode(key.to_spki()),
            "MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE="
        );
    }

    #[test]
    fn a_signature_is_good_for_one_key_and_one_message() {
        let [(a, _), (b, _)] = [(); 2].map(|()| HostKey::generate().expect("random numbers"));
        let signature = a.sign(b"this");
        assert!(a.public().has_signed(b"this", &signature));
        assert!(!a.public().has_signed(b"that", &signature) && !b.public().has_signed(b"this", &signature));
    }
}

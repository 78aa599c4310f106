//! Join tokens: one line of text that an operator copies from the issuer to the joining host.
//!
//! A token contains the issuer's addresses and key. The secret is sent only to that key, so a man in the
//! middle cannot capture it.
//!
//! The issuer tracks validity (see `invite`).

use crate::key::PublicKey;
use crate::known::{self, KnownPeersError, Role};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use pollux_types::Hint;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// Token prefix. The digit is the format version.
const PREFIX: &str = "pollux1-";
const MAX_TOKEN_BYTES: usize = 8192;
/// Length of the trailing checksum, which distinguishes a truncated token from an unknown one.
const CHECKSUM_BYTES: usize = 4;

/// An error from parsing a token.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TokenError {
    /// The prefix is missing.
    #[error("invalid token: expected the prefix {PREFIX}")]
    Prefix,
    /// The token is truncated or corrupt.
    #[error("token is truncated or corrupt")]
    Damaged,
    /// The content is invalid despite a correct checksum.
    #[error("token is from an incompatible Pollux version: {0}")]
    Content(String),
}

impl Hint for TokenError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Damaged => Some("copy the entire line without line breaks".into()),
            _ => None,
        }
    }
}

/// A decoded join token.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// The issuer's name.
    pub name: String,
    /// The issuer's role.
    pub role: Role,
    /// The issuer's key.
    pub key: PublicKey,
    /// The issuer's addresses as `HOST:PORT`, most likely first.
    pub addresses: Vec<String>,
    /// The issuer's cluster, if any.
    pub cluster: Option<String>,
    /// Expiry in Unix seconds, by the issuer's clock.
    pub expires_s: u64,
    /// The single-use secret.
    pub(crate) secret: [u8; 32],
}

/// The serialized form of a token.
#[derive(Serialize, Deserialize)]
struct Content<'a> {
    name: &'a str,
    role: u8,
    key: [u8; 32],
    #[serde(borrow)]
    addresses: Vec<&'a str>,
    #[serde(borrow)]
    cluster: Option<&'a str>,
    expires_s: u64,
    secret: [u8; 32],
}

impl Token {
    /// Returns whether `text` looks like a token rather than an address.
    #[must_use]
    pub fn looks_like_token(text: &str) -> bool {
        text.trim().starts_with("pollux") && !text.contains(':')
    }
}

/// Omits the secret.
impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token of {} at {}", self.name, self.addresses.join(","))
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let content = Content {
            name: &self.name,
            role: self.role as u8,
            key: self.key.0,
            addresses: self.addresses.iter().map(String::as_str).collect(),
            cluster: self.cluster.as_deref(),
            expires_s: self.expires_s,
            secret: self.secret,
        };
        let mut bytes = postcard::to_allocvec(&content).map_err(|_| fmt::Error)?;
        bytes.extend(checksum(&bytes));
        write!(f, "{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for Token {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        let body = text.strip_prefix(PREFIX).ok_or(TokenError::Prefix)?;
        if text.len() > MAX_TOKEN_BYTES {
            return Err(TokenError::Damaged);
        }
        let bytes = URL_SAFE_NO_PAD.decode(body).map_err(|_| TokenError::Damaged)?;
        let (bytes, stored_checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>().ok_or(TokenError::Damaged)?;
        if *stored_checksum != checksum(bytes) {
            return Err(TokenError::Damaged);
        }
        let invalid = |error: &dyn fmt::Display| TokenError::Content(error.to_string());
        let content: Content<'_> = postcard::from_bytes(bytes).map_err(|error| invalid(&error))?;
        let role = Role::ALL.into_iter().find(|role| *role as u8 == content.role);
        known::check_name(content.name).map_err(|error| invalid(&error))?;
        let addresses = content.addresses;
        let checked: Result<(), KnownPeersError> =
            addresses.iter().try_for_each(|address| known::check_address(address));
        checked.map_err(|error| invalid(&error))?;
        if addresses.len() > known::MAX_ADDRESSES {
            return Err(invalid(&"too many addresses"));
        }
        Ok(Self {
            name: content.name.into(),
            role: role.ok_or_else(|| invalid(&"unknown role"))?,
            key: PublicKey(content.key),
            addresses: addresses.into_iter().map(str::to_owned).collect(),
            cluster: content.cluster.map(str::to_owned),
            expires_s: content.expires_s,
            secret: content.secret,
        })
    }
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    digest.as_ref().first_chunk().copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> Token {
        Token {
            name: "host-b".into(),
            role: Role::Host,
            key: PublicKey([7; 32]),
            addresses: vec!["10.1.0.2:7878".into(), "[fe80::1]:7878".into()],
            cluster: None,
            expires_s: 1_800_000_000,
            secret: [9; 32],
        }
    }

    #[test]
    fn token_round_trips_and_detects_corruption() {
        let text = token().to_string();
        assert_eq!(text.parse(), Ok(token()));
        assert_eq!(format!(" {text}\n").parse(), Ok(token()), "surrounding whitespace is ignored");
        assert!(
            Token::looks_like_token(&text)
                && !Token::looks_like_token("pollux-host:7878")
                && !Token::looks_like_token("h:1")
        );
        for end in PREFIX.len()..text.len() {
            assert_eq!(text[..end].parse::<Token>(), Err(TokenError::Damaged), "truncated at {end}");
        }
        for position in PREFIX.len()..text.len() {
            let mut changed = text.clone().into_bytes();
            changed[position] = if changed[position] == b'A' { b'B' } else { b'A' };
            let changed = String::from_utf8(changed).expect("the token is ASCII");
            assert_eq!(changed.parse::<Token>(), Err(TokenError::Damaged), "changed at {position}");
        }
        assert_eq!("10.1.0.2:7878".parse::<Token>(), Err(TokenError::Prefix));
    }

    #[test]
    fn debug_output_omits_secret() {
        let text = token().to_string();
        assert!(!text.contains(&format!("{:?}", token())) && !format!("{:?}", token()).contains('9'));
    }
}

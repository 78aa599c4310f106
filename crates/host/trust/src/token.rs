//! A token: one line of text that a person carries from a host that waits to one that is to join it.
//!
//! Invariant: whoever reads a token knows where to call and which key must answer, so nobody between can take the
//! secret: it is shown to that key alone.
//!
//! Not here: which tokens are still good; only who gave them out knows (`invite`).

use crate::key::PublicKey;
use crate::known::{self, KnownError, Role};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// What a token begins with. The digit is the version of what follows.
const PREFIX: &str = "pollux1-";
/// The longest token that is looked at, in bytes.
const TOKEN_BYTES_MAX: usize = 8192;
/// Bytes of the checksum at the end: a line that was cut off when it was copied is told from a wrong one.
const SUM_BYTES: usize = 4;

/// Why a text is no token.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TokenError {
    /// not a token at all
    #[error("this is no token: one begins with {PREFIX}")]
    Prefix,
    /// incomplete
    #[error("the token is damaged or not whole: copy the whole line, without a break in it")]
    Damaged,
    /// made by another version
    #[error("the token is of another version of Pollux: {0}")]
    Content(String),
}

/// What a token says.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// Who gave it out.
    pub name: String,
    /// What that peer is.
    pub role: Role,
    /// The key that will answer.
    pub key: PublicKey,
    /// Where: `HOST:PORT`, the likeliest first.
    pub addresses: Vec<String>,
    /// The cluster that one joins with it, if it is one.
    pub cluster: Option<String>,
    /// Until when it is good, in seconds since 1970, by the clock of who gave it out.
    pub expires_s: u64,
    /// What lets its holder in, once.
    pub(crate) secret: [u8; 32],
}

/// What stands in the text.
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
    /// Whether a text is meant to be one. An address never is.
    #[must_use]
    pub fn is_meant(text: &str) -> bool {
        text.trim().starts_with("pollux") && !text.contains(':')
    }
}

/// A secret is not for logs.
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
        bytes.extend(sum(&bytes));
        write!(f, "{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for Token {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        let body = text.strip_prefix(PREFIX).ok_or(TokenError::Prefix)?;
        if text.len() > TOKEN_BYTES_MAX {
            return Err(TokenError::Damaged);
        }
        let bytes = URL_SAFE_NO_PAD.decode(body).map_err(|_| TokenError::Damaged)?;
        let (bytes, said) = bytes.split_last_chunk::<SUM_BYTES>().ok_or(TokenError::Damaged)?;
        if *said != sum(bytes) {
            return Err(TokenError::Damaged);
        }
        let wrong = |error: &dyn fmt::Display| TokenError::Content(error.to_string());
        let content: Content<'_> = postcard::from_bytes(bytes).map_err(|error| wrong(&error))?;
        let role = Role::ALL.into_iter().find(|role| *role as u8 == content.role);
        known::check_name(content.name).map_err(|error| wrong(&error))?;
        let addresses = content.addresses;
        let checked: Result<(), KnownError> = addresses.iter().try_for_each(|at| known::check_address(at));
        checked.map_err(|error| wrong(&error))?;
        if addresses.len() > known::ADDRESSES_MAX {
            return Err(wrong(&"it has too many addresses"));
        }
        Ok(Self {
            name: content.name.into(),
            role: role.ok_or_else(|| wrong(&"an unknown role"))?,
            key: PublicKey(content.key),
            addresses: addresses.into_iter().map(str::to_owned).collect(),
            cluster: content.cluster.map(str::to_owned),
            expires_s: content.expires_s,
            secret: content.secret,
        })
    }
}

fn sum(bytes: &[u8]) -> [u8; SUM_BYTES] {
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
    fn a_token_reads_as_it_prints_and_one_that_was_cut_or_changed_says_so() {
        let text = token().to_string();
        assert_eq!(text.parse(), Ok(token()));
        assert_eq!(format!(" {text}\n").parse(), Ok(token()), "spaces come along when a line is copied");
        assert!(Token::is_meant(&text) && !Token::is_meant("pollux-host:7878") && !Token::is_meant("h:1"));
        for end in PREFIX.len()..text.len() {
            assert_eq!(text[..end].parse::<Token>(), Err(TokenError::Damaged), "cut off at {end}");
        }
        for at in PREFIX.len()..text.len() {
            let mut changed = text.clone().into_bytes();
            changed[at] = if changed[at] == b'A' { b'B' } else { b'A' };
            let changed = String::from_utf8(changed).expect("ASCII");
            assert_eq!(changed.parse::<Token>(), Err(TokenError::Damaged), "changed at {at}");
        }
        assert_eq!("10.1.0.2:7878".parse::<Token>(), Err(TokenError::Prefix));
    }

    #[test]
    fn a_token_never_shows_its_secret_in_a_log() {
        let text = token().to_string();
        assert!(!text.contains(&format!("{:?}", token())) && !format!("{:?}", token()).contains('9'));
    }
}

//! Issuing and redeeming join tokens.
//!
//! A token admits one key. That key may present it again until it expires, because the response may have been
//! lost, unless the peer has been removed since. Only hashes of secrets are stored, in a file that only the
//! owner can read.
//!
//! Each line of the file has: hash, expiry (Unix seconds), assigned name or `-`, role, and the redeeming key
//! or `-`.

use crate::handshake::{JoinRequest, TokenRejection};
use crate::key::{KeyError, PublicKey, random};
use crate::known::{KnownPeersError, MAX_ADDRESSES, Peer, Role, check_address, check_name};
use crate::token::Token;
use crate::trust::{Trust, TrustError};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How long an expired token is kept, so that a client gets an accurate rejection reason.
const RETENTION_S: u64 = 7 * 24 * 3600;
/// The oldest tokens are dropped beyond this count.
const MAX_ISSUED_TOKENS: usize = 256;

/// Parameters for a new join token.
#[derive(Clone, Debug)]
pub struct Invitation {
    /// The name assigned to the joining host. With `None`, it chooses its own.
    pub name: Option<String>,
    /// The role of the joining host.
    pub joiner_role: Role,
    /// This host's role, as the joining host will record it.
    pub issuer_role: Role,
    /// This host's addresses, as `HOST:PORT`.
    pub addresses: Vec<String>,
    /// The token's lifetime.
    pub validity: Duration,
}

impl Invitation {
    /// The default token lifetime.
    pub const DEFAULT_VALIDITY: Duration = Duration::from_secs(3600);
}

/// The stored record of an issued token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IssuedToken {
    hash: String,
    /// Expiry in Unix seconds.
    pub expires_s: u64,
    /// The name assigned to the joining host, if any.
    pub name: Option<String>,
    /// The role of the joining host.
    pub joiner_role: Role,
    /// The key that redeemed the token.
    pub used_by: Option<PublicKey>,
}

impl IssuedToken {
    fn parse(line: &str) -> Option<Self> {
        let [hash, expires, name, joiner_role, used] = line.split_ascii_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        let optional = |word: &str| (word != "-").then(|| word.to_owned());
        let used_by = optional(used).map(|key| key.parse()).transpose().ok()?;
        let expires_s = expires.parse().ok()?;
        let joiner_role = joiner_role.parse().ok()?;
        Some(Self { hash: hash.into(), expires_s, name: optional(name), joiner_role, used_by })
    }

    /// Returns whether the token is unused and has not expired.
    #[must_use]
    pub fn is_redeemable(&self) -> bool {
        self.used_by.is_none() && now_s() < self.expires_s
    }
}

impl fmt::Display for IssuedToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name.as_deref().unwrap_or("-");
        let used = self.used_by.map_or_else(|| "-".into(), |key| key.to_string());
        write!(f, "{} {} {name} {} {used}", self.hash, self.expires_s, self.joiner_role)
    }
}

/// Returns the wall-clock time in Unix seconds. Only token expiry depends on it.
fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

fn hash(secret: &[u8; 32]) -> String {
    URL_SAFE_NO_PAD.encode(ring::digest::digest(&ring::digest::SHA256, secret))
}

impl Trust {
    /// Issues a token. Any of this host's [`crate::Service`] listeners at the given addresses can redeem it.
    ///
    /// Fails with `Refused` if the name or an address is invalid, as [`Trust::key`] does, or as described at
    /// [`Trust`].
    pub fn invite(&self, invitation: &Invitation) -> Result<Token, TrustError> {
        let Invitation { name, joiner_role, issuer_role, addresses, validity } = invitation.clone();
        name.as_deref().map_or(Ok(()), check_name)?;
        addresses.iter().try_for_each(|address| check_address(address))?;
        let rng_error = |source: KeyError| TrustError::Key { path: self.directory().into(), source };
        let secret = random().map_err(rng_error)?;
        let key = self.key()?;
        let cluster = self.cluster()?;
        let expires_s = now_s().saturating_add(validity.as_secs());
        let issued = IssuedToken { hash: hash(&secret), expires_s, name, joiner_role, used_by: None };
        self.with_lock(|| {
            let mut tokens = self.issued_tokens()?;
            tokens.retain(|issued| issued.expires_s.saturating_add(RETENTION_S) > now_s());
            tokens.push(issued);
            let first = tokens.len().saturating_sub(MAX_ISSUED_TOKENS);
            self.write_issued(&tokens[first..])
        })?;
        let addresses = addresses.into_iter().take(MAX_ADDRESSES).collect();
        Ok(Token { name: self.name(), role: issuer_role, key, addresses, cluster, expires_s, secret })
    }

    /// Returns the stored records of issued tokens.
    ///
    /// Fails with `File` if the file cannot be read. A malformed line is skipped.
    pub fn issued_tokens(&self) -> Result<Vec<IssuedToken>, TrustError> {
        Ok(self.read("tokens")?.unwrap_or_default().lines().filter_map(IssuedToken::parse).collect())
    }

    fn write_issued(&self, tokens: &[IssuedToken]) -> Result<(), TrustError> {
        self.write("tokens", &tokens.iter().map(|issued| format!("{issued}\n")).collect::<String>())
    }

    /// Reassigns the tokens that `old` redeemed to `new`, or expires them if `new` is `None`. Call it under
    /// the lock.
    pub(crate) fn reassign_tokens(&self, old: &PublicKey, new: Option<PublicKey>) -> Result<(), TrustError> {
        let mut tokens = self.issued_tokens()?;
        let used: Vec<_> = tokens.iter_mut().filter(|issued| issued.used_by == Some(*old)).collect();
        if used.is_empty() {
            return Ok(());
        }
        for issued in used {
            match new {
                Some(_) => issued.used_by = new,
                None => issued.expires_s = issued.expires_s.min(now_s()),
            }
        }
        self.write_issued(&tokens)
    }

    /// Redeems a token for the client authenticated as `key`. The inner error is the reason for a rejection.
    pub(crate) fn redeem(&self, key: PublicKey, join: JoinRequest) -> Result<Result<Peer, TokenRejection>, TrustError> {
        let presented_hash = hash(&join.secret);
        let found = self.with_lock(|| {
            let mut tokens = self.issued_tokens()?;
            // Comparing hashes leaks no timing information about the secret.
            let Some(issued) = tokens.iter_mut().find(|issued| issued.hash == presented_hash) else {
                return Ok(Err(TokenRejection::Unknown));
            };
            match issued.used_by {
                Some(redeemer) if redeemer != key => return Ok(Err(TokenRejection::Used)),
                _ if now_s() >= issued.expires_s => {
                    return Ok(Err(TokenRejection::Expired { ago_s: now_s() - issued.expires_s }));
                }
                _ => issued.used_by = Some(key),
            }
            // Reveal the cluster name only to holders of a valid token.
            if let (Some(local), Some(remote)) = (self.cluster()?, &join.cluster)
                && local != *remote
            {
                return Ok(Err(TokenRejection::ClusterMismatch { local }));
            }
            let mut known = self.known_peers()?;
            // An assigned name must be unique. A self-chosen name gets a suffix if it is taken.
            let name = issued.name.clone().unwrap_or_else(|| known.unique_name(&join.name, &key));
            let peer = Peer { name, roles: vec![issued.joiner_role], key, addresses: join.addresses };
            match known.add(peer) {
                Ok(()) => {}
                Err(KnownPeersError::KeyChanged { name, .. }) => return Ok(Err(TokenRejection::NameTaken { name })),
                Err(error) => return Ok(Err(TokenRejection::Other(error.to_string()))),
            }
            // Write the token first: after a crash between the writes, the same key can retry.
            self.write_issued(&tokens)?;
            self.write("known", &known.to_string())?;
            Ok(Ok(known.by_key(&key).cloned()))
        })?;
        Ok(found.and_then(|peer| peer.ok_or(TokenRejection::Unknown)))
    }
}

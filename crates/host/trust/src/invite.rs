//! Tokens that this host has given out, and what became of them.
//!
//! Invariants: a token lets one key in; whoever shows it again with that key before its end is told the same (its answer
//! may have been lost), but not who has been forgotten since. Only hashes of secrets are kept, in a file that is this
//! user's alone.
//!
//! A line of the file: hash, end in seconds since 1970, the joiner's name or `-`, its role, and who has used it or `-`.

use crate::greeting::{Join, Refusal};
use crate::key::{KeyError, PublicKey, random};
use crate::known::{ADDRESSES_MAX, KnownError, Peer, Role, check_address, check_name};
use crate::token::Token;
use crate::trust::{Trust, TrustError};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How long a token that is of no use any more is remembered, so that who tries it hears why it is refused.
const REMEMBERED_S: u64 = 7 * 24 * 3600;
/// The most tokens that are remembered; the oldest go first.
const ISSUED_MAX: usize = 256;

/// Whom a token is to let in, and where.
#[derive(Clone, Debug)]
pub struct Invitation {
    /// The name that the joiner gets; `None`: the one that it gives itself.
    pub name: Option<String>,
    /// What it will be to this host.
    pub joiner: Role,
    /// What this host will be to it.
    pub own: Role,
    /// Where to call: `HOST:PORT`.
    pub addresses: Vec<String>,
    /// For how long.
    pub valid: Duration,
}

impl Invitation {
    /// How long a token is good if nothing else is said.
    pub const VALID: Duration = Duration::from_secs(3600);
}

/// A token that was given out.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Issued {
    hash: String,
    /// When it ends, or ended, in seconds since 1970.
    pub expires_s: u64,
    /// For whom, if that was said.
    pub name: Option<String>,
    /// What its joiner is to be.
    pub joiner: Role,
    /// Who has used it.
    pub used_by: Option<PublicKey>,
}

impl Issued {
    fn parse(line: &str) -> Option<Self> {
        let [hash, expires, name, joiner, used] = line.split_ascii_whitespace().collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let given = |word: &str| (word != "-").then(|| word.to_owned());
        let used_by = given(used).map(|key| key.parse()).transpose().ok()?;
        let (expires_s, joiner) = (expires.parse().ok()?, joiner.parse().ok()?);
        Some(Self { hash: hash.into(), expires_s, name: given(name), joiner, used_by })
    }

    /// Whether it still lets somebody in.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.used_by.is_none() && now_s() < self.expires_s
    }
}

impl fmt::Display for Issued {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name.as_deref().unwrap_or("-");
        let used = self.used_by.map_or_else(|| "-".into(), |key| key.to_string());
        write!(f, "{} {} {name} {} {used}", self.hash, self.expires_s, self.joiner)
    }
}

/// The host's wall clock. It judges tokens, and nothing else here.
fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

fn hash(secret: &[u8; 32]) -> String {
    URL_SAFE_NO_PAD.encode(ring::digest::digest(&ring::digest::SHA256, secret))
}

impl Trust {
    /// Gives a token out. Whatever of this host accepts connections for a [`crate::Service`] at its addresses lets its
    /// holder in.
    pub fn invite(&self, invitation: &Invitation) -> Result<Token, TrustError> {
        let Invitation { name, joiner, own, addresses, valid } = invitation.clone();
        name.as_deref().map_or(Ok(()), check_name)?;
        addresses.iter().try_for_each(|address| check_address(address))?;
        let no_random = |source: KeyError| TrustError::Key { path: self.folder().into(), source };
        let secret = random().map_err(no_random)?;
        let (key, cluster) = (self.key()?, self.cluster()?);
        let expires_s = now_s().saturating_add(valid.as_secs());
        let issued = Issued { hash: hash(&secret), expires_s, name, joiner, used_by: None };
        self.locked(|| {
            let mut all = self.issued()?;
            all.retain(|issued| issued.expires_s.saturating_add(REMEMBERED_S) > now_s());
            all.push(issued);
            let first = all.len().saturating_sub(ISSUED_MAX);
            self.write_issued(&all[first..])
        })?;
        let addresses = addresses.into_iter().take(ADDRESSES_MAX).collect();
        Ok(Token { name: self.name(), role: own, key, addresses, cluster, expires_s, secret })
    }

    /// The tokens that were given out and are remembered.
    pub fn issued(&self) -> Result<Vec<Issued>, TrustError> {
        Ok(self.read("tokens")?.unwrap_or_default().lines().filter_map(Issued::parse).collect())
    }

    fn write_issued(&self, all: &[Issued]) -> Result<(), TrustError> {
        self.write("tokens", &all.iter().map(|issued| format!("{issued}\n")).collect::<String>())
    }

    /// The tokens that `old` has used are `new`'s from now on; `None`: they let nobody in any more. Call it under the lock.
    pub(crate) fn pass_tokens(&self, old: &PublicKey, new: Option<PublicKey>) -> Result<(), TrustError> {
        let mut all = self.issued()?;
        let used: Vec<_> = all.iter_mut().filter(|issued| issued.used_by == Some(*old)).collect();
        if used.is_empty() {
            return Ok(());
        }
        for issued in used {
            match new {
                Some(_) => issued.used_by = new,
                None => issued.expires_s = issued.expires_s.min(now_s()),
            }
        }
        self.write_issued(&all)
    }

    /// Lets in who has proven to have `key` and shows a token, or says why not.
    pub(crate) fn redeem(&self, key: PublicKey, join: Join) -> Result<Result<Peer, Refusal>, TrustError> {
        let shown = hash(&join.secret);
        let found = self.locked(|| {
            let mut all = self.issued()?;
            // What is compared is a hash: the time that this takes tells nothing of a secret.
            let Some(issued) = all.iter_mut().find(|issued| issued.hash == shown) else {
                return Ok(Err(Refusal::Unknown));
            };
            match issued.used_by {
                Some(by) if by != key => return Ok(Err(Refusal::Used)),
                _ if now_s() >= issued.expires_s => {
                    return Ok(Err(Refusal::Expired { ago_s: now_s() - issued.expires_s }));
                }
                _ => issued.used_by = Some(key),
            }
            // Which cluster this is hears only who has a token of it.
            if let (Some(ours), Some(theirs)) = (self.cluster()?, &join.cluster)
                && ours != *theirs
            {
                return Ok(Err(Refusal::Cluster { ours }));
            }
            let mut known = self.known()?;
            // A name that was given to it is its alone; one that it gives itself may be another host's, too.
            let name = issued.name.clone().unwrap_or_else(|| known.free_name(&join.name, &key));
            let peer = Peer { name, roles: vec![issued.joiner], key, addresses: join.addresses };
            match known.add(peer) {
                Ok(()) => {}
                Err(KnownError::KeyChanged { name, .. }) => return Ok(Err(Refusal::Name { name })),
                Err(error) => return Ok(Err(Refusal::Said(error.to_string()))),
            }
            // The token first: if this is cut off in between, the same key may come again.
            self.write_issued(&all)?;
            self.write("known", &known.to_string())?;
            Ok(Ok(known.by_key(&key).cloned()))
        })?;
        Ok(found.and_then(|peer| peer.ok_or(Refusal::Unknown)))
    }
}

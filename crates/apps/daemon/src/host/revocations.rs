//! Makes the revocation of an API token final.
//!
//! A revocation is a record in the store, and each host keeps a copy. A host whose copy has more than the store, as
//! after the store was restored, writes the records again.
//!
//! Invariant: a host never accepts a token whose revocation it has read, nor one that descends from such a token.

use crate::host::config::HostDir;
use crate::store::record_key::RecordKey;
use crate::store::records::{self, ClusterRecords, Store, TOKEN_PREFIX, TokenId, TokenRecord, store_unavailable};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use pollux_api::{Error, TokenInfo, TokenRole};
use pollux_replica::{ErrorExt, error_line};
use std::io;

const FILE: &str = "revoked-tokens.json";

/// Writes the revocation of `token` to the store, unless it is there.
pub(crate) fn publish(store: &mut impl Store, key: &RecordKey, token: &TokenRecord) -> Result<(), Error> {
    let name = format!("{TOKEN_PREFIX}revoked.{}", URL_SAFE_NO_PAD.encode(&token.digest));
    records::create_encrypted(store, key, &name, &TokenRecord { is_revoked: true, ..token.clone() })?;
    Ok(())
}

/// Revokes all tokens that have had this name so far. Someone who can write to the store may be hiding their records.
pub(crate) fn publish_name(store: &mut impl Store, key: &RecordKey, name: &str) -> Result<(), Error> {
    let created_ms = records::now_ms();
    let info = TokenInfo { name: name.into(), role: TokenRole::Read, expires_s: None };
    let digest = pollux_store::random::random_bytes::<32>().map_err(|cause| Error::from_chain(&cause))?.into();
    publish(
        store,
        key,
        &TokenRecord { info, digest, is_revoked: true, created_ms, covers_name: true, ancestors: Vec::new() },
    )
}

/// The revocations that this host knows.
#[derive(Debug)]
pub(crate) struct Revocations {
    dir: HostDir,
    tokens: Vec<TokenRecord>,
    /// How many of them are in the file.
    saved: usize,
}

impl Revocations {
    pub(crate) fn load(dir: &HostDir) -> Self {
        let tokens: Vec<TokenRecord> = match std::fs::read(dir.path().join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            result => result.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)).unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot read {FILE}; using the revocations in the store");
                Vec::new()
            }),
        };
        Self { dir: dir.clone(), saved: tokens.len(), tokens }
    }

    fn contains(&self, digest: &[u8]) -> bool {
        self.tokens.iter().any(|token| token.digest == digest)
    }

    fn covers(&self, token: &TokenRecord) -> bool {
        token.chain().iter().any(|id| self.is_revoked(id))
    }

    fn is_revoked(&self, token: &TokenId) -> bool {
        let covers_name = |revocation: &TokenRecord| {
            revocation.covers_name && revocation.info.name == token.name && token.created_ms <= revocation.created_ms
        };
        self.contains(&token.digest) || self.tokens.iter().any(covers_name)
    }

    /// Removes the revoked tokens from `records`, which a failed read may have changed in part.
    pub(crate) fn filter(&self, records: &mut ClusterRecords) {
        records.tokens.retain(|_, (_, token)| !token.is_revoked && !self.covers(token));
    }

    /// Exchanges revocations with the store, and leaves only the other tokens in `records`, which were just read.
    pub(crate) fn reconcile(&mut self, records: &mut ClusterRecords, store: &mut impl Store, key: &RecordKey) {
        let stored = std::mem::take(&mut records.tokens);
        let published = Vec::from_iter(stored.values().map(|(_, token)| token).filter(|token| token.is_revoked));
        for token in &published {
            if !self.contains(&token.digest) {
                self.tokens.push(TokenRecord::clone(token));
            }
        }
        // The next call repeats whatever fails here.
        let mut result = self.save().map_err(|error| Error::from_chain(&error));
        for token in self.tokens.iter().filter(|token| !published.iter().any(|other| other.digest == token.digest)) {
            result = result.and(publish(store, key, token));
        }
        for (name, (entry, token)) in stored.into_iter().filter(|(_, (_, token))| !token.is_revoked) {
            if self.covers(&token) {
                result = result.and(store.remove(&entry).map(drop).map_err(store_unavailable));
            } else {
                records.tokens.insert(name, (entry, token));
            }
        }
        if let Err(error) = result {
            tracing::warn!(error = %error_line(&error), "cannot record the revocation of a token");
        }
    }

    fn save(&mut self) -> io::Result<()> {
        if self.saved < self.tokens.len() {
            pollux_fs::replace(&self.dir.path().join(FILE), 0o600, &serde_json::to_vec(&self.tokens)?)?;
            self.saved = self.tokens.len();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(name: &str, created_ms: u64, creator: Option<&TokenRecord>) -> TokenRecord {
        let info = TokenInfo { name: name.into(), role: TokenRole::Admin, expires_s: None };
        let ancestors = creator.map(TokenRecord::chain).unwrap_or_default();
        let digest = created_ms.to_le_bytes().into();
        TokenRecord { info, digest, is_revoked: false, created_ms, covers_name: false, ancestors }
    }

    #[test]
    fn revocation_covers_all_descendants_and_no_other_token() {
        let root = token("root", 1, None);
        let alice = token("alice", 2, Some(&root));
        let child = token("child", 3, Some(&alice));
        let grandchild = token("grandchild", 4, Some(&child));
        let by_name = TokenRecord { covers_name: true, ..token("alice", 5, None) };
        let later = token("later", 7, Some(&token("alice", 6, Some(&root))));
        for revocation in [alice, by_name] {
            let revocations = Revocations { dir: HostDir("unused".into()), tokens: vec![revocation], saved: 0 };
            assert!(revocations.covers(&child) && revocations.covers(&grandchild));
            assert!(!revocations.covers(&root) && !revocations.covers(&later));
        }
    }
}

//! The tokens of the HTTP API: the entries `tokens/NAME` in the store.
//!
//! An entry has only the digest of its token. It is encrypted with the cluster's key, so write access to the store is
//! not enough to add one.

use crate::host::revocations;
use crate::requests::handler::Handler;
use crate::state::SharedState;
use crate::store::records::{self, Store, TOKEN_PREFIX, TokenId, TokenRecord, store_unavailable};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use pollux_api::{Error, ErrorCode, NewToken, TokenInfo};
use pollux_replica::ErrorExt;

/// Bounds the size of a record.
const MAX_ANCESTORS: usize = 16;

pub(crate) fn digest(token: &[u8]) -> Vec<u8> {
    ring::digest::digest(&ring::digest::SHA256, token).as_ref().into()
}

impl SharedState {
    /// Finds a token that has not expired among those that were last read from the store, so that it also works while
    /// the store is down.
    pub(crate) fn find_token(&self, digest: &[u8]) -> Option<TokenInfo> {
        let state = self.lock();
        let record = state.tokens.iter().find(|record| record.digest == digest && !record.is_revoked)?;
        let has_expired = record.info.expires_s.is_some_and(|seconds| u64::from(seconds) <= records::now_ms() / 1000);
        (!has_expired).then(|| record.info.clone())
    }
}

impl<S: Store> Handler<S> {
    /// Returns the token with this digest and its ancestors. A caller on the Unix socket has none.
    fn token_chain(&self, digest: Option<&[u8]>) -> Result<Vec<TokenId>, Error> {
        let Some(digest) = digest else { return Ok(Vec::new()) };
        let chain =
            self.shared.lock().tokens.iter().find(|record| record.digest == digest).map(|record| record.chain());
        chain.ok_or_else(|| Error::new(ErrorCode::Unauthenticated, "cannot serve the request: its token was revoked"))
    }

    /// `caller` is the digest of the request's token.
    pub(crate) fn create_token(&mut self, info: TokenInfo, caller: Option<&[u8]>) -> Result<NewToken, Error> {
        let error = |code, cause: String| Error::new(code, format!("cannot create the token {:?}: {cause}", info.name));
        pollux_arbiter::validate_name(&info.name).map_err(|cause| error(ErrorCode::InvalidSpec, cause.to_string()))?;
        let ancestors = self.token_chain(caller)?;
        if ancestors.len() > MAX_ANCESTORS {
            let cause = format!("it would descend from more than {MAX_ANCESTORS} tokens");
            return Err(error(ErrorCode::PermissionDenied, cause).hint("run the command on a host"));
        }
        let secret: [u8; 32] = pollux_store::random::random_bytes().map_err(|cause| Error::from_chain(&cause))?;
        let token = format!("pollux_{}", URL_SAFE_NO_PAD.encode(secret));
        let digest = digest(token.as_bytes());
        let created_ms = records::now_ms();
        let record =
            TokenRecord { info: info.clone(), digest, is_revoked: false, created_ms, covers_name: false, ancestors };
        if !records::create_encrypted(&mut self.store, &self.key, &format!("{TOKEN_PREFIX}{}", info.name), &record)? {
            return Err(error(ErrorCode::AlreadyExists, "a token has this name".into()).hint("revoke it first"));
        }
        self.shared.wait_fresh_or_stale();
        Ok(NewToken { token })
    }

    pub(crate) fn revoke_token(&mut self, name: &str, caller: Option<&[u8]>) -> Result<(), Error> {
        if self.token_chain(caller)?.iter().any(|token| token.name == name) {
            let message = format!("cannot revoke the token {name}: the request uses it, or one that descends from it");
            return Err(
                Error::new(ErrorCode::WrongState, message).hint("use another token, or run the command on a host")
            );
        }
        let not_found = || {
            Error::new(ErrorCode::NotFound, format!("cannot find the token {name:?}"))
                .hint("`pollux api tokens` lists them")
        };
        pollux_arbiter::validate_name(name).map_err(|_| not_found())?;
        let entry = self.store.get(&format!("{TOKEN_PREFIX}{name}")).map_err(store_unavailable)?;
        match entry.as_ref().and_then(|entry| records::decode_encrypted::<TokenRecord>(entry, &self.key).ok()) {
            Some(token) => revocations::publish(&mut self.store, &self.key, &token)?,
            None => revocations::publish_name(&mut self.store, &self.key, name)?,
        }
        let entry = entry.ok_or_else(not_found)?;
        self.store.remove(&entry).map_err(store_unavailable)?;
        self.shared.wait_fresh_or_stale();
        Ok(())
    }
}

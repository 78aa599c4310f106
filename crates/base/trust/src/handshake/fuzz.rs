//! Fuzzing entry point for handshake messages. It bypasses TLS, which a fuzzer cannot complete.

use super::{ClientHello, HandshakeResponse, ServerHello, Service, Session, Trust};
use crate::delegation::KeySource;
use crate::key::PublicKey;
use crate::known::Peer;
use crate::token::Token;
use std::net::SocketAddr;

/// Handles `bytes` as each kind of handshake message from a peer authenticated as `key`. If `token` is given,
/// its secret replaces the one in a join request. Returns the peers that were accepted.
#[doc(hidden)]
#[must_use]
pub fn fuzz_messages(trust: &Trust, key: PublicKey, token: Option<&Token>, bytes: &[u8]) -> Vec<Peer> {
    let mut accepted = Vec::new();
    let source = KeySource::Directory(trust);
    let session = Session { peer_key: key, binding: [0; 32] };
    if let Ok(ClientHello { credentials, join }) = postcard::from_bytes(bytes) {
        accepted.extend(source.verify_client(Service::Replication, session, &credentials, None));
        if let Some(mut join) = join {
            join.secret = token.map_or(join.secret, |token| token.secret);
            accepted.extend(trust.validate_and_redeem(key, join).ok().and_then(Result::ok));
        }
    }
    if let Ok(ServerHello { credentials }) = postcard::from_bytes(bytes) {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        accepted.extend(source.verify_server(address, Service::Replication, session, &credentials, None));
    }
    if let Ok(HandshakeResponse::Refused(reason)) = postcard::from_bytes(bytes) {
        let _ = reason.to_string();
    }
    accepted
}
